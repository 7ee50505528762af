//! What the feed's compiler has found out, for the other tasks of its master.
//!
//! The maps are persistent. A reader keeps its last copy and takes the difference, so nothing is queued for it, and one
//! that starts from an empty copy, as after a failover, sees everything.

use std::collections::{BTreeMap, BTreeSet};

use imbl::OrdMap;
use rpc::pki::{CertificateValidity, inspect};
use state::{Key, Revision};

use super::desired_status::DesiredStatus;

/// The results of one compilation other than the items. `Clone` is O(1).
#[derive(Clone, Default)]
pub struct FeedResults {
    /// The store revision that they reflect, or 0 until the first ones are published.
    pub revision: Revision,
    /// The served Ingresses and Gateways that name a TLS Secret of their own namespace.
    pub certificates: OrdMap<Key, CertificateUser>,
    /// The validity period of the first certificate of each Secret in the feed.
    pub expiries: OrdMap<Key, CertificateValidity>,
    /// The names of the same certificates, in lower case. A change notifies no reader.
    pub names: OrdMap<Key, BTreeSet<String>>,
    /// The readable objects of Gateway API that have a status.
    pub statuses: OrdMap<Key, DesiredStatus>,
}

/// The certificates that an Ingress or a Gateway needs.
#[derive(Clone, Debug, PartialEq)]
pub struct CertificateUser {
    /// The revision of the object.
    pub revision: Revision,
    /// Its Secrets, which may be missing or invalid, each with the hosts that its namespace may use.
    pub secrets: BTreeMap<Key, BTreeSet<String>>,
}

impl FeedResults {
    /// Returns the first host that a served certificate lacks, by the keys of its user and its Secret.
    pub fn missing_hosts(&self) -> BTreeMap<(Key, Key), String> {
        let mut missing = BTreeMap::new();
        for (key, user) in &self.certificates {
            for (secret, hosts) in &user.secrets {
                let Some(names) = self.names.get(secret) else { continue };
                let mut hosts = hosts.iter().filter(|host| !host.is_empty() && !host.starts_with('*'));
                if let Some(host) = hosts.find(|host| !inspect::covers(names, host)) {
                    missing.insert((key.clone(), secret.clone()), host.clone());
                }
            }
        }
        missing
    }

    /// Returns whether a reader of `old` must be notified of these results.
    pub(super) fn differ_from(&self, old: &Self) -> bool {
        old.revision == 0
            || old.certificates.diff(&self.certificates).next().is_some()
            || old.expiries.diff(&self.expiries).next().is_some()
            || old.statuses.diff(&self.statuses).next().is_some()
    }
}
