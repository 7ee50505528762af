//! Who may serve each host. The masters decide that.
//!
//! **Invariant:** a missing grant opens no named host. That stays with the routes for it that the masters have sent.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::HashMap;
use routing::host::Grant;

use super::host::SYSTEM_NAMESPACE;
use super::namespace_of;

/// The grants of all claimed names. A wildcard has no `*`, so that it is a suffix of its hosts. `Clone` is O(1).
#[derive(Clone, Default)]
pub struct Grants {
    /// Host names, and wildcards for one label.
    names: HashMap<String, Arc<Grant>>,
    /// Wildcards for any number of labels.
    domains: HashMap<String, Arc<Grant>>,
}

impl Grants {
    /// Replaces or removes the grant of a name, which is spelled as in the feed.
    pub fn set(&mut self, name: &str, grant: Option<Grant>) {
        let grants = if name.starts_with("**") { &mut self.domains } else { &mut self.names };
        let name = name.trim_start_matches('*');
        match grant {
            Some(grant) => grants.insert(name.to_owned(), Arc::new(grant)),
            None => grants.remove(name),
        };
    }

    /// Returns who may serve `host`, according to the most specific name that covers it.
    pub fn access(&self, host: &str) -> Access<'_> {
        let mut suffixes = host.match_indices('.').map(|(dot, _)| &host[dot..]);
        let named = self.names.get(host).or_else(|| self.names.get(&host[host.find('.')?..]));
        let grant = named.or_else(|| suffixes.find_map(|suffix| self.domains.get(suffix)));
        Access { owners: grant.map(|grant| &grant.namespaces), grant: grant.map(Arc::as_ref) }
    }
}

/// Who may serve one host. Anyone may serve an unclaimed one. Gateways are named `NAMESPACE/NAME`.
#[derive(Clone, Copy)]
pub struct Access<'a> {
    owners: Option<&'a BTreeSet<String>>,
    grant: Option<&'a Grant>,
}

impl<'a> Access<'a> {
    /// Limits a host that is open to anyone to the `namespaces` whose routes name it, if there are any.
    pub fn or_named_by(mut self, namespaces: &'a BTreeSet<String>) -> Self {
        if self.owners.is_none() && !namespaces.is_empty() {
            self.owners = Some(namespaces);
        }
        self
    }

    /// Returns whether `namespace` holds a claim of the host.
    pub fn is_owner(self, namespace: &str) -> bool {
        self.owners.is_some_and(|owners| owners.contains(namespace))
    }

    /// Returns whether any Ingress or route of `namespace` may serve the host.
    pub fn allows(self, namespace: &str) -> bool {
        self.owners.is_none() || namespace == SYSTEM_NAMESPACE || self.is_owner(namespace)
    }

    /// Returns whether `gateway` may get the host's traffic on the ports that it shares with others.
    pub fn allows_gateway(self, gateway: &str) -> bool {
        self.allows(namespace_of(gateway)) || self.grant.is_some_and(|grant| grant.gateways.contains_key(gateway))
    }

    /// Returns whether a route of `namespace` may serve what has reached `gateway`. The Gateway's own routes always
    /// may, so that no claim takes down a site at another namespace's address.
    pub fn allows_route(self, gateway: &str, namespace: &str) -> bool {
        let is_admitted = |grant: &Grant| grant.gateways.get(gateway).is_some_and(|all| all.contains(namespace));
        self.allows(namespace) || namespace == namespace_of(gateway) || self.grant.is_some_and(is_admitted)
    }
}
