//! Selects the Gateway for a host on the ports that Gateways without their own address share with the Ingresses.
//!
//! **Invariant:** only those who have the most specific name for a host can serve it, on both ports. The masters have
//! removed the names of other namespaces, and a Gateway with a broader name needs their grant.

use std::collections::{BTreeMap, BTreeSet};

use imbl::{HashMap, OrdSet};
use routing::gateway::{HTTP_PORT, HTTPS_PORT, ListenerProtocol};

use super::{Frontend, Gateways};
use crate::table::Table;

/// Maximum number of Gateways with one name that are searched for a listener.
const MAX_CANDIDATES: usize = 32;

/// A Gateway that has a name. The least one with a suitable listener wins.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Candidate {
    /// Whether a route has the name, and not a listener.
    is_from_route: bool,
    created_ms: i64,
    gateway: String,
}

/// The sharing Gateways by name. A wildcard has no `*`; the empty name is any host. No set is empty.
pub type Names = HashMap<String, OrdSet<Candidate>>;

/// Keeps the entries of each Gateway in [`Names`].
#[derive(Default)]
pub struct Indexer(BTreeMap<String, BTreeSet<(String, Candidate)>>);

impl Indexer {
    /// Replaces the entries of one Gateway.
    pub fn update(&mut self, gateways: &mut Gateways, gateway: String, is_sharing: bool) {
        let old = self.0.remove(&gateway).unwrap_or_default();
        let new = if is_sharing { entries(gateways, &gateway) } else { BTreeSet::new() };
        for (name, candidate) in old.difference(&new) {
            let candidates = gateways.shared.entry(name.clone()).or_default();
            candidates.remove(candidate);
            if candidates.is_empty() {
                gateways.shared.remove(name);
            }
        }
        for (name, candidate) in new.difference(&old) {
            gateways.shared.entry(name.clone()).or_default().insert(candidate.clone());
        }
        if !new.is_empty() {
            self.0.insert(gateway, new);
        }
    }
}

fn entries(gateways: &Gateways, gateway: &str) -> BTreeSet<(String, Candidate)> {
    let Some(model) = gateways.models.get(gateway) else { return BTreeSet::new() };
    let candidate = |is_from_route| Candidate { is_from_route, created_ms: model.created_ms, gateway: gateway.into() };
    // The host of a closed listener may belong to another namespace.
    let open = model.listeners.iter().filter(|one| one.protocol != ListenerProtocol::Closed && !one.host.is_empty());
    let listened = open.map(|listener| (listener.host.trim_start_matches('*').to_owned(), candidate(false)));
    let routed = gateways.hosts.get(gateway).into_iter().flat_map(|hosts| hosts.keys());
    listened.chain(routed.map(|name| (name.clone(), candidate(true)))).collect()
}

impl Table {
    /// Returns the Gateway that serves `host` on a port of the Ingresses, or `None` if they do. `server_name` is `None`
    /// for plain HTTP. If both have the same name, `ingress_serves` decides.
    pub fn shared_frontend(
        &self,
        host: &str,
        server_name: Option<&str>,
        ingress_serves: impl Fn() -> bool,
    ) -> Option<Frontend> {
        if self.gateways.shared.is_empty() {
            return None;
        }
        let wildcards = host.match_indices('.').map(|(dot, _)| &host[dot..]);
        for (depth, name) in [host].into_iter().chain(wildcards).chain([""]).enumerate() {
            // The wildcard of an Ingress covers one label.
            let has_ingress = name.is_empty() || (depth <= 1 && self.has_ingress_name(name));
            let chosen = self.gateways.shared.get(name).and_then(|all| self.choose_gateway(all, host, server_name));
            match chosen {
                Some(_) if has_ingress && ingress_serves() => return None,
                Some(frontend) => return Some(frontend),
                None if has_ingress => return None,
                None => {}
            }
        }
        None
    }

    fn has_ingress_name(&self, name: &str) -> bool {
        self.hosts.get(name).is_some_and(|entry| !entry.namespaces.is_empty())
    }

    /// Without a suitable listener, the first candidate that may serve the host gets the request and rejects it.
    fn choose_gateway(
        &self,
        candidates: &OrdSet<Candidate>,
        host: &str,
        server_name: Option<&str>,
    ) -> Option<Frontend> {
        let is_tls = server_name.is_some();
        let port = if is_tls { HTTPS_PORT } else { HTTP_PORT };
        let has_listener = |candidate: &&Candidate| {
            self.gateways
                .listeners(&candidate.gateway, port)
                .any(|listener| routing::host::covers(&listener.host, host))
        };
        let access = self.grants.access(host);
        let allowed = || candidates.iter().take(MAX_CANDIDATES).filter(move |one| access.allows_gateway(&one.gateway));
        let chosen = allowed().find(has_listener).or_else(|| allowed().next())?;
        let server_name = server_name.unwrap_or_default().to_owned();
        Some(Frontend { gateway: chosen.gateway.clone(), port, is_tls, server_name })
    }
}
