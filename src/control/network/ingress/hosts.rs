//! Gives each Ingress host to the namespace that [claimed](super::claims) it first, and removes it from the others.
//!
//! Proxies receive only the remaining routes and know nothing about claims.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::networking::v1::Ingress;
use objects::typed;
use routing::{Listener, Route};
use state::{Key, Revision};

use super::claims::{self, CERTIFICATE_PREFIX, DEFAULT_BACKEND, IngressClaims, SHARE_ANNOTATION, UNRECORDED};

/// A compiled Ingress with the hosts and paths that it claims and the namespaces that it shares them with.
#[derive(PartialEq)]
pub struct CompiledIngress {
    route: Route,
    created: Revision,
    claims: IngressClaims,
    shared_with: BTreeSet<String>,
}

/// An Ingress after the routes that other namespaces own have been removed.
pub struct ConflictResolvedIngress {
    /// The storage key of the Ingress.
    pub key: Key,
    /// The Ingress as it is sent to the proxies.
    pub route: Route,
    /// The message of a Warning Event, if the Ingress lost a route to another namespace.
    pub conflict: Option<String>,
}

/// Tracks the host claims of all Ingresses of hactl's class, and resolves conflicts between namespaces.
#[derive(Default)]
pub struct HostClaims {
    claimants: BTreeMap<Key, CompiledIngress>,
    /// The host and path names that each Ingress has lost to another namespace. No set is empty.
    lost: BTreeMap<Key, BTreeSet<String>>,
    changed: BTreeSet<Key>,
}

fn wildcard(host: &str) -> Option<String> {
    host.split_once('.').map(|(_, domain)| format!("*.{domain}"))
}

/// Returns `name` and the broader names whose traffic a claim of `name` would divert.
fn covering_names(name: &str) -> Vec<String> {
    let mut names = vec![name.to_owned()];
    if name.starts_with('/') {
        names.extend(name.match_indices('/').map(|(at, _)| name[..at.max(1)].to_owned()));
    } else if name != DEFAULT_BACKEND {
        names.extend(wildcard(name));
    }
    names
}

impl CompiledIngress {
    /// Reads the claims of an Ingress. `route` is its compiled form, and `created` the revision of its creation.
    pub fn new(ingress: &Ingress, route: Route, created: Revision) -> Self {
        let namespaces =
            typed::annotation(&ingress.metadata, SHARE_ANNOTATION).unwrap_or_default().split_terminator(',');
        let shared_with = namespaces.map(|namespace| namespace.trim().to_owned()).collect();
        Self { route, created, claims: claims::claims(ingress), shared_with }
    }

    fn without(&self, lost: &BTreeSet<String>) -> Route {
        let mut route = self.route.clone();
        route.rules.retain(|rule| {
            let name = claims::route_name(&rule.host, &rule.path);
            self.claims.contains_key(&name) && !lost.contains(&name)
        });
        // The Secrets of the wildcard and default certificates that were lost, by host.
        let mut shadowed = BTreeMap::new();
        route.listeners.retain_mut(|tls| {
            let mut is_kept = |host: &str| {
                let name = claims::certificate_name(host);
                if lost.contains(&name) && name.starts_with(CERTIFICATE_PREFIX) {
                    shadowed.entry(host.to_owned()).or_insert_with(|| tls.secret.clone());
                }
                !lost.contains(&name)
            };
            if tls.hosts.is_empty() {
                return is_kept("");
            }
            tls.hosts.retain(|host| is_kept(host));
            !tls.hosts.is_empty()
        });
        // These certificates still serve the hosts of this Ingress.
        let hosts = BTreeSet::from_iter(route.rules.iter().map(|rule| &rule.host).filter(|host| !host.is_empty()));
        for host in hosts {
            let secret = wildcard(host).and_then(|name| shadowed.get(&name)).or(shadowed.get(""));
            route.listeners.extend(secret.map(|secret| Listener { hosts: vec![host.clone()], secret: secret.clone() }));
        }
        route
    }
}

impl HostClaims {
    /// Replaces or removes an Ingress. [`Self::resolve`] returns its route.
    pub fn set(&mut self, key: &Key, claimant: Option<CompiledIngress>) {
        if self.claimants.get(key) == claimant.as_ref() {
            return;
        }
        match claimant {
            Some(claimant) => self.claimants.insert(key.clone(), claimant),
            None => self.claimants.remove(key),
        };
        self.changed.insert(key.clone());
    }

    /// Returns the Ingresses that changed, or have lost or regained a name. After a change it reads all claims once.
    pub fn resolve(&mut self) -> Vec<ConflictResolvedIngress> {
        let mut changed = std::mem::take(&mut self.changed);
        if changed.is_empty() {
            return Vec::new();
        }
        let lost = self.find_lost();
        let differs = |key: &&Key| lost.get(*key) != self.lost.get(*key);
        changed.extend(lost.keys().chain(self.lost.keys()).filter(differs).cloned());
        self.lost = lost;
        let nothing = BTreeSet::new();
        let resolution = |key: Key| {
            let lost = self.lost.get(&key).unwrap_or(&nothing);
            let route = self.claimants.get(&key)?.without(lost);
            let has_hosts = route.rules.iter().any(|rule| !rule.host.is_empty());
            let is_noticeable =
                |name: &&String| !(name.starts_with(CERTIFICATE_PREFIX) || (*name == DEFAULT_BACKEND && has_hosts));
            let conflict = lost.iter().find(is_noticeable).map(|name| {
                format!(
                    "{name:.253} is not served, because another namespace claimed it first; that namespace can share \
                     it with the annotation {SHARE_ANNOTATION}"
                )
            });
            Some(ConflictResolvedIngress { key, route, conflict })
        };
        changed.into_iter().filter_map(resolution).collect()
    }

    fn find_lost(&self) -> BTreeMap<Key, BTreeSet<String>> {
        let mut claims = Vec::new();
        let mut shares = BTreeMap::<(&str, &str), Vec<&BTreeSet<String>>>::new();
        for (key, claimant) in &self.claimants {
            for (name, revision) in &claimant.claims {
                claims.push(((*revision, claimant.created), key, name.as_str()));
                if !claimant.shared_with.is_empty() {
                    shares.entry((key.namespace.as_str(), name.as_str())).or_default().push(&claimant.shared_with);
                }
            }
        }
        claims.sort_by_key(|(order, ..)| *order);
        let mut owners = BTreeMap::<&str, &str>::new();
        let mut lost = BTreeMap::<Key, BTreeSet<String>>::new();
        for ((revision, _), key, name) in claims {
            let namespace = key.namespace.as_str();
            let permits = |covering: &String| {
                owners.get_key_value(covering.as_str()).is_none_or(|(owned, owner)| {
                    let mut lists = shares.get(&(*owner, *owned)).into_iter().flatten();
                    *owner == namespace || lists.any(|list| list.contains(namespace) || list.contains("*"))
                })
            };
            let is_owner = owners.get(name) == Some(&namespace);
            if revision == UNRECORDED || is_owner || covering_names(name).iter().all(permits) {
                owners.entry(name).or_insert(namespace);
            } else {
                lost.entry(key.clone()).or_default().insert(name.to_owned());
            }
        }
        lost
    }
}
