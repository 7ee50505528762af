//! The ConfigMaps and Secrets in `kube-system` that configure hactl, or that it publishes for others to trust.
//!
//! Whole prefixes of names are reserved, so an object is protected before the version that first reads it is installed.
//!
//! **Invariant:** every [`ReservedObject`] has a reserved name, or it does not compile. Only a cluster administrator
//! writes an object with such a name, and no controller creates or collects one on a user's behalf.

use settings::NAMESPACE;
use state::resource::{CONFIG_MAPS, SECRETS};
use state::{Key, Resource};

/// The cluster's settings.
pub const SETTINGS: ReservedObject = ReservedObject::new(CONFIG_MAPS, settings::NAME);
/// The desired machines in a cloud, and what is installed on them.
pub const CLOUD: ReservedObject = ReservedObject::new(CONFIG_MAPS, "hactl-cloud");
/// The cloud controller's status. Its keys `machines` and `problems` hold one line per item, and `ready` tells whether
/// every group has reached its minimum.
pub const CLOUD_STATUS: ReservedObject = ReservedObject::new(CONFIG_MAPS, "hactl-cloud-status");
/// The operator's DNS records.
pub const DNS_RECORDS: ReservedObject = ReservedObject::new(CONFIG_MAPS, "hactl-dns");
/// The certificate authorities that aggregated API servers trust.
pub const EXTENSION_AUTHENTICATION: ReservedObject = ReservedObject::new(CONFIG_MAPS, EXTENSION_PREFIX);
/// The registry logins of all nodes.
pub const REGISTRY_LOGINS: ReservedObject = ReservedObject::new(SECRETS, objects::registries::SECRET);
/// The `AWS_…` variables for `snapshot-dir`.
pub const SNAPSHOT_S3: ReservedObject = ReservedObject::new(SECRETS, "hactl-snapshot-s3");
/// The console's client secret at its OpenID Connect provider.
pub const CONSOLE_OIDC: ReservedObject = ReservedObject::new(SECRETS, "hactl-console-oidc");
/// The ACME accounts, by the ID of their directory.
pub const ACME_ACCOUNTS: ReservedPrefix = ReservedPrefix(ReservedObject::new(SECRETS, "hactl-acme-account-"));
/// The ACME orders, by namespace.
pub const ACME_ORDERS: ReservedPrefix = ReservedPrefix(ReservedObject::new(SECRETS, "hactl-acme-orders-"));
/// The bootstrap tokens, by ID.
pub const BOOTSTRAP_TOKENS: ReservedPrefix = ReservedPrefix(ReservedObject::new(SECRETS, BOOTSTRAP_PREFIX));

const HACTL_PREFIX: &str = "hactl-";
const BOOTSTRAP_PREFIX: &str = "bootstrap-token-";
const EXTENSION_PREFIX: &str = "extension-apiserver-authentication";

/// A ConfigMap or Secret in `kube-system` that only a cluster administrator can write.
#[derive(Clone, Copy, Debug)]
pub struct ReservedObject {
    resource: Resource<'static>,
    name: &'static str,
}

impl ReservedObject {
    const fn new(resource: Resource<'static>, name: &'static str) -> Self {
        assert!(is_reserved_name(name), "the name must begin with `hactl-`");
        Self { resource, name }
    }

    /// Returns the object's name.
    pub const fn name(self) -> &'static str {
        self.name
    }

    /// Returns the object's storage key.
    pub fn key(self) -> Key {
        self.resource.key(NAMESPACE, self.name)
    }
}

/// The reserved objects whose names are one prefix followed by an ID.
#[derive(Clone, Copy, Debug)]
pub struct ReservedPrefix(ReservedObject);

impl ReservedPrefix {
    /// Returns the storage key of the object with this ID.
    pub fn key(self, id: &str) -> Key {
        self.0.resource.key(NAMESPACE, [self.0.name, id].concat())
    }

    /// Returns the ID in `key`, or `None` if it is the key of any other object.
    pub fn id(self, key: &Key) -> Option<&str> {
        if key.namespace != NAMESPACE || Resource::of(key) != self.0.resource {
            return None;
        }
        key.name.strip_prefix(self.0.name)
    }
}

/// Returns whether `key` is that of a reserved object, which need not exist or be known to this version.
pub fn contains(key: &Key) -> bool {
    key.namespace == NAMESPACE && matches!(Resource::of(key), CONFIG_MAPS | SECRETS) && is_reserved_name(&key.name)
}

const fn is_reserved_name(name: &str) -> bool {
    has_prefix(name, HACTL_PREFIX) || has_prefix(name, BOOTSTRAP_PREFIX) || has_prefix(name, EXTENSION_PREFIX)
}

/// Stands in for `str::starts_with`, which is not `const`. The names of objects have no upper case.
const fn has_prefix(name: &str, prefix: &str) -> bool {
    match name.as_bytes().split_at_checked(prefix.len()) {
        Some((start, _)) => start.eq_ignore_ascii_case(prefix.as_bytes()),
        None => false,
    }
}
