//! Gives each host to the namespace that [claimed](super::claims) it first, and removes it from the others.
//!
//! Claims are granted in order. The owner of the most specific name that covers a claim decides on it. Proxies receive
//! what remains, and a [`Grant`] for each host, which keeps the broader routes of other namespaces from serving it.
//!
//! A lost claim is *overtaken* when a later one for its name is granted. The leader then moves it behind that one.
//! Otherwise it would take the host from a running site as soon as its own obstacle went away.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::networking::v1::Ingress;
use objects::{meta, typed};
use routing::gateway::Attachment;
use routing::host::Grant;
use routing::{Listener, Route};
use serde_json::Value;
use state::{Key, Revision, State};

use super::claims::{self, Claims, DEEP_WILDCARD_LABELS, PENDING, SHARE_ANNOTATION, UNRECORDED};
use super::gateway;
use super::gateway::cache::Cache;
use super::ingress::names::{self, CERTIFICATE_PREFIX, DEFAULT_BACKEND};
use crate::object::json;

/// The names that an object claims, and with whom it shares them. The default claims nothing.
#[derive(Default, PartialEq)]
pub struct Claimant {
    created: Revision,
    claims: Claims,
    shared_with: BTreeSet<String>,
    /// For a route, its Gateways, each with the names of the listeners that admit it.
    gateways: BTreeMap<Key, BTreeSet<String>>,
}

/// An Ingress after the routes that other namespaces own have been removed.
pub struct ResolvedIngress {
    /// The Ingress as it is sent to the proxies.
    pub route: Route,
    /// The message of a Warning Event, if the Ingress lost a route to another namespace.
    pub conflict: Option<String>,
}

/// Tracks the claims of hactl's Ingresses, Gateways and routes, and resolves conflicts between namespaces.
#[derive(Default)]
pub struct HostClaims {
    claimants: BTreeMap<Key, Claimant>,
    /// The names that each object has lost to another namespace. No set is empty.
    lost: BTreeMap<Key, BTreeSet<String>>,
    /// The lost names of each object that are overtaken, with the revision of the granted claim.
    overtaken: BTreeMap<Key, Claims>,
    /// By host name or wildcard.
    grants: BTreeMap<String, Grant>,
    /// The names whose grants have changed since [`Self::take_changed_grants`].
    changed_grants: BTreeSet<String>,
    has_changed: bool,
}

/// Who else may use one name of one namespace.
#[derive(Default)]
struct Shares<'a> {
    /// The lists of the annotations.
    namespaces: Vec<&'a BTreeSet<String>>,
    /// The Gateways that serve a route with the name. They may add a listener for it.
    gateways: BTreeSet<&'a Key>,
}

/// The claims that have been granted so far.
#[derive(Default)]
struct Owners<'a> {
    /// The namespace that owns each name.
    namespaces: BTreeMap<&'a str, &'a str>,
    /// Keyed by namespace and name.
    shares: BTreeMap<(&'a str, &'a str), Shares<'a>>,
    /// For a Gateway and a namespace, the names claimed by the listeners that admit one of the namespace's routes.
    admitted: BTreeMap<(&'a Key, &'a str), BTreeSet<&'a str>>,
}

/// Returns the message of the Event about a name that belongs to another namespace.
pub fn conflict_message(name: &str) -> String {
    format!(
        "{name:.253} is not served, because another namespace claimed it first; that namespace can share it with the \
         annotation {SHARE_ANNOTATION}"
    )
}

/// Returns whether a claimed name is a host or a wildcard, and not a path, a certificate or the default backend.
fn is_host(name: &str) -> bool {
    !(name.starts_with('/') || name.starts_with(CERTIFICATE_PREFIX) || name == DEFAULT_BACKEND)
}

fn qualified_name(key: &Key) -> String {
    format!("{}/{}", key.namespace, key.name)
}

fn wildcard(host: &str) -> Option<String> {
    host.split_once('.').map(|(_, domain)| format!("*.{domain}"))
}

/// Returns `name` and the broader names whose traffic a claim of `name` would divert, the most specific first.
fn covering_names(name: &str) -> Vec<String> {
    let mut names = vec![name.to_owned()];
    if name.starts_with('/') {
        names.extend(name.rmatch_indices('/').map(|(at, _)| name[..at.max(1)].to_owned()));
    } else if name != DEFAULT_BACKEND {
        names.extend(wildcard(name));
        let skipped = name.matches('.').count().saturating_sub(*DEEP_WILDCARD_LABELS.end());
        names.extend(name.match_indices('.').skip(skipped).map(|(at, _)| format!("**{}", &name[at..])));
    }
    names
}

impl Claimant {
    /// Reads the claims of an Ingress of hactl's class. `created` is the revision of its creation.
    pub fn of_ingress(ingress: &Ingress, created: Revision) -> Self {
        let shared_with = typed::annotation(&ingress.metadata, SHARE_ANNOTATION).unwrap_or_default();
        Self::new(claims::of_ingress(ingress), shared_with, created)
    }

    /// Reads the claims of the Gateway or route that is stored at `key`. Returns `None` if it has none.
    pub fn of_gateway_api(state: &State, cache: &Cache, key: &Key, object: &Value) -> Option<Self> {
        let claims = claims::of_gateway_api(state, cache, key, object);
        if claims.is_empty() {
            return None;
        }
        Some(Self::new(claims, meta::annotation(object, SHARE_ANNOTATION), state.get(key)?.created))
    }

    fn new(claims: Claims, shared_with: &str, created: Revision) -> Self {
        let shared_with = shared_with.split_terminator(',').map(|namespace| namespace.trim().to_owned()).collect();
        Self { created, claims, shared_with, gateways: BTreeMap::new() }
    }

    /// Records the listeners that admit this route.
    pub fn attach(&mut self, state: &State, cache: &Cache, attachments: &[Attachment]) {
        for group in attachments.chunk_by(|one, other| one.gateway == other.gateway) {
            let (namespace, name) = group[0].gateway.split_once('/').unwrap_or_default();
            let key = gateway::key(gateway::GATEWAYS, namespace, name);
            // An unreadable Gateway shares nothing.
            let object = cache.object(state, &key);
            if object.is_null() {
                continue;
            }

            let names = self.gateways.entry(key).or_default();
            for listener in json::items(&object, "spec.listeners").iter().take(gateway::listeners::MAX_LISTENERS) {
                if group.iter().any(|attachment| attachment.listener == json::text(listener, "name")) {
                    names.extend(claims::host_names(json::text(listener, "hostname")));
                }
            }
        }
    }

    /// Iterates over the claimed names.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.claims.keys().map(String::as_str)
    }

    fn restrict(&self, mut route: Route, lost: &BTreeSet<String>) -> Route {
        route.rules.retain(|rule| {
            let name = names::route_name(&rule.host, &rule.path);
            self.claims.contains_key(&name) && !lost.contains(&name)
        });
        // The Secrets of the wildcard and default certificates that were lost, by host.
        let mut shadowed = BTreeMap::new();
        route.listeners.retain_mut(|tls| {
            let mut is_kept = |host: &str| {
                let name = names::certificate_name(host);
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

impl Owners<'_> {
    /// Returns whether `namespace` owns exactly `name`, or the owner's annotation shares it.
    fn may_use(&self, namespace: &str, name: &str) -> bool {
        let Some((&owned, &owner)) = self.namespaces.get_key_value(name) else { return false };
        let mut lists = self.shares.get(&(owner, owned)).into_iter().flat_map(|shares| &shares.namespaces);
        namespace == owner || lists.any(|list| list.contains(namespace) || list.contains("*"))
    }

    /// Adds the namespaces with which listeners share their names to `grants`.
    fn add_admitted(&self, grants: &mut BTreeMap<String, Grant>) {
        for (&(gateway, namespace), names) in &self.admitted {
            for &name in names {
                if self.may_use(&gateway.namespace, name)
                    && let Some(grant) = grants.get_mut(name)
                {
                    grant.gateways.entry(qualified_name(gateway)).or_default().insert(namespace.to_owned());
                }
            }
        }
    }

    /// Returns whether the object `key` may use `name`.
    fn permit(&self, key: &Key, claimant: &Claimant, name: &str) -> bool {
        let covering = covering_names(name);
        let Some((&owned, &owner)) = covering.iter().find_map(|name| self.namespaces.get_key_value(name.as_str()))
        else {
            return true;
        };

        let shares = self.shares.get(&(owner, owned));
        let may_use = |namespace: &str| self.may_use(namespace, owned);
        let is_admitted = |gateway: &Key| {
            self.admitted.get(&(gateway, key.namespace.as_str())).is_some_and(|names| names.contains(owned))
        };
        may_use(&key.namespace)
            || claimant.gateways.keys().any(|gateway| is_admitted(gateway) && may_use(&gateway.namespace))
            || shares.is_some_and(|shares| shares.gateways.contains(key))
    }
}

impl HostClaims {
    /// Replaces or removes the claims of an object. They take effect at the next [`Self::resolve`].
    pub fn set(&mut self, key: &Key, claimant: Option<Claimant>) {
        if self.claimants.get(key) == claimant.as_ref() {
            return;
        }
        match claimant {
            Some(claimant) => self.claimants.insert(key.clone(), claimant),
            None => self.claimants.remove(key),
        };
        self.has_changed = true;
    }

    /// Returns the objects whose lost or overtaken names have changed. After a change it reads all claims once.
    pub fn resolve(&mut self) -> BTreeSet<Key> {
        if !std::mem::take(&mut self.has_changed) {
            return BTreeSet::new();
        }

        let lost = std::mem::take(&mut self.lost);
        let overtaken = std::mem::take(&mut self.overtaken);
        let grants = std::mem::take(&mut self.grants);
        self.grant();

        let names = grants.keys().chain(self.grants.keys());
        self.changed_grants.extend(names.filter(|name| grants.get(*name) != self.grants.get(*name)).cloned());
        let differs =
            |key: &&Key| lost.get(*key) != self.lost.get(*key) || overtaken.get(*key) != self.overtaken.get(*key);
        lost.keys().chain(self.lost.keys()).filter(differs).cloned().collect()
    }

    /// Returns the grants that [`Self::resolve`] has changed since the last call, by name. `None`: it is released.
    pub fn take_changed_grants(&mut self) -> Vec<(String, Option<&Grant>)> {
        let mut changed = Vec::new();
        for name in std::mem::take(&mut self.changed_grants) {
            let grant = self.grants.get(&name);
            changed.push((name, grant));
        }
        changed
    }

    /// Returns the overtaken claims of an object, for [`claims::postpone`].
    pub fn overtaken(&self, key: &Key) -> Claims {
        self.overtaken.get(key).cloned().unwrap_or_default()
    }

    /// Returns the host names of a Gateway or a route, as it spells them, that belong to another namespace.
    pub fn lost_hosts(&self, key: &Key) -> BTreeSet<String> {
        self.lost.get(key).into_iter().flatten().map(|name| name.replacen("**.", "*.", 1)).collect()
    }

    /// Returns whether another namespace owns a host for which the object `key` names a certificate.
    pub fn has_lost_certificate(&self, key: &Key, host: &str) -> bool {
        let mut all = claims::host_names(host).chain([names::certificate_name(host)]);
        self.lost.get(key).is_some_and(|lost| all.any(|name| lost.contains(&name)))
    }

    /// Removes from the translated Ingress `key` what other namespaces own. Returns `None` if it has not been set.
    pub fn resolve_ingress(&self, key: &Key, route: &Route) -> Option<ResolvedIngress> {
        let nothing = BTreeSet::new();
        let lost = self.lost.get(key).unwrap_or(&nothing);
        let route = self.claimants.get(key)?.restrict(route.clone(), lost);

        let has_hosts = route.rules.iter().any(|rule| !rule.host.is_empty());
        let is_noticeable =
            |name: &&String| !(name.starts_with(CERTIFICATE_PREFIX) || (*name == DEFAULT_BACKEND && has_hosts));
        let conflict = lost.iter().find(is_noticeable).map(|name| conflict_message(name));
        Some(ResolvedIngress { route, conflict })
    }

    /// Decides on all claims, and records those that are granted, lost or overtaken.
    fn grant(&mut self) {
        let mut claims = Vec::new();
        let mut owners = Owners::default();
        for (key, claimant) in &self.claimants {
            for (gateway, names) in &claimant.gateways {
                let admitted = owners.admitted.entry((gateway, key.namespace.as_str())).or_default();
                admitted.extend(names.iter().map(String::as_str));
            }
            for (name, revision) in &claimant.claims {
                claims.push(((*revision, claimant.created), (key, name.as_str())));
                if !claimant.shared_with.is_empty() || !claimant.gateways.is_empty() {
                    let shares = owners.shares.entry((key.namespace.as_str(), name.as_str())).or_default();
                    shares.namespaces.extend(Some(&claimant.shared_with).filter(|list| !list.is_empty()));
                    shares.gateways.extend(claimant.gateways.keys());
                }
            }
        }
        claims.sort_by_key(|(order, _)| *order);

        let mut waiting = BTreeMap::<&str, Vec<&Key>>::new();
        for ((revision, _), (key, name)) in claims {
            if revision != UNRECORDED && !owners.permit(key, &self.claimants[key], name) {
                self.lost.entry(key.clone()).or_default().insert(name.to_owned());
                waiting.entry(name).or_default().push(key);
                continue;
            }

            owners.namespaces.entry(name).or_insert(&key.namespace);
            if is_host(name) {
                let grant = self.grants.entry(name.to_owned()).or_default();
                grant.namespaces.insert(key.namespace.clone());
                for gateway in self.claimants[key].gateways.keys() {
                    grant.gateways.entry(qualified_name(gateway)).or_default();
                }
            }
            if waiting.is_empty() || revision == PENDING {
                continue;
            }
            for covering in covering_names(name) {
                for loser in waiting.remove(covering.as_str()).unwrap_or_default() {
                    self.overtaken.entry(loser.clone()).or_default().insert(covering.clone(), revision);
                }
            }
        }
        owners.add_admitted(&mut self.grants);
    }
}
