//! Gives each host to the namespace that [claimed](super::claims) it first, and removes it from the others.
//!
//! Claims are granted in order. The owner of the most specific name that covers a claim decides on it. Proxies receive
//! what remains, and a [`Grant`] for each host, which keeps the broader routes of other namespaces from serving it.
//!
//! A lost claim is *overtaken* when a later one for its name is granted. The leader then moves it behind that one.
//! Otherwise it would take the host from a running site as soon as its own obstacle went away.
//!
//! **Invariant:** deciding only on the names that a change affects has the same result as deciding on all.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::networking::v1::Ingress;
use objects::{meta, typed};
use routing::gateway::Attachment;
use routing::host::Grant;
use routing::{Listener, Route};
use serde_json::Value;
use state::{Key, Revision, State};

use super::claims::{self, Claims, DEEP_WILDCARD_LABELS, PENDING, SHARE_ANNOTATION, UNRECORDED};
use super::gateway::cache::Cache;
use super::gateway::{self, listeners};
use super::ingress::names::{self, CERTIFICATE_PREFIX, DEFAULT_BACKEND};
use crate::index_cache::IndexChange;

/// The objects that have lost one name. One that is overtaken has the revision of the granted claim.
type Losers = BTreeMap<Key, Option<Revision>>;
/// For each name of a listener, the number of routes that it admits, by its Gateway and their namespace.
type Admitted = BTreeMap<String, BTreeMap<(Key, String), usize>>;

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
    /// The objects that claim each name. No set is empty.
    by_name: BTreeMap<String, BTreeSet<Key>>,
    /// The claimed names, each after its [`sort_key`].
    sorted: BTreeSet<(String, String)>,
    admitted: Admitted,
    /// The names that each object has lost to another namespace. No set is empty.
    lost: BTreeMap<Key, BTreeSet<String>>,
    /// By name. No entry is empty.
    losers: BTreeMap<String, Losers>,
    /// By host name or wildcard.
    grants: BTreeMap<String, Grant>,
    /// The names whose grants have changed since [`Self::take_changed_grants`].
    changed_grants: BTreeSet<String>,
    /// The names whose claims or admitted namespaces have changed since [`Self::resolve`].
    changed_names: BTreeSet<String>,
}

/// The result of all claims of one name.
#[derive(Default)]
struct Decision {
    grant: Option<Grant>,
    losers: Losers,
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

/// Returns a text by which the paths below a path, and the hosts of a domain, have a common prefix.
fn sort_key(name: &str) -> String {
    if name.starts_with('/') { name.to_owned() } else { name.trim_start_matches('*').chars().rev().collect() }
}

/// Adds a member to the set of `key`, or removes it. The map has no empty sets.
fn update_sets<K: Ord, V: Ord>(sets: &mut BTreeMap<K, BTreeSet<V>>, key: K, member: V, change: IndexChange) {
    let mut set = sets.remove(&key).unwrap_or_default();
    change.update_set(&mut set, member);
    if !set.is_empty() {
        sets.insert(key, set);
    }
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
            let key = gateway::GATEWAYS.key(namespace, name);
            // An unreadable Gateway shares nothing.
            let object = cache.object(state, &key);
            if object.is_null() {
                continue;
            }

            let names = self.gateways.entry(key).or_default();
            for listener in listeners::declared(&object).take(listeners::MAX_LISTENERS) {
                if group.iter().any(|attachment| attachment.listener == listener.name) {
                    names.extend(claims::host_names(listener.hostname));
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

    /// Adds the namespaces with which listeners share `name` to its grant.
    fn add_admitted(&self, admitted: &Admitted, name: &str, grant: &mut Grant) {
        let Some(counts) = admitted.get(name) else { return };
        for (gateway, namespace) in counts.keys() {
            if self.may_use(&gateway.namespace, name) {
                grant.gateways.entry(qualified_name(gateway)).or_default().insert(namespace.clone());
            }
        }
    }

    /// Returns whether the object `key` may use `name`.
    fn permit(&self, admitted: &Admitted, key: &Key, claimant: &Claimant, name: &str) -> bool {
        let covering = covering_names(name);
        let Some((&owned, &owner)) = covering.iter().find_map(|name| self.namespaces.get_key_value(name.as_str()))
        else {
            return true;
        };

        let shares = self.shares.get(&(owner, owned));
        let may_use = |namespace: &str| self.may_use(namespace, owned);
        let is_admitted = |gateway: &Key| {
            admitted.get(owned).is_some_and(|counts| counts.contains_key(&(gateway.clone(), key.namespace.clone())))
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

        // In this order, a namespace that stays admitted does not count as a change of the listener's name.
        if let Some(new) = &claimant {
            self.count_admitted(key, new, IndexChange::Add);
        }
        if let Some(old) = self.claimants.remove(key) {
            self.count_admitted(key, &old, IndexChange::Remove);
            self.index_names(key, &old, IndexChange::Remove);
        }
        if let Some(new) = claimant {
            self.index_names(key, &new, IndexChange::Add);
            self.claimants.insert(key.clone(), new);
        }
    }

    fn count_admitted(&mut self, key: &Key, claimant: &Claimant, change: IndexChange) {
        for (gateway, names) in &claimant.gateways {
            for name in names {
                let mut counts = self.admitted.remove(name).unwrap_or_default();
                let before = counts.len();
                change.count_in(&mut counts, (gateway.clone(), key.namespace.clone()));
                if counts.len() != before {
                    self.changed_names.insert(name.clone());
                }
                if !counts.is_empty() {
                    self.admitted.insert(name.clone(), counts);
                }
            }
        }
    }

    fn index_names(&mut self, key: &Key, claimant: &Claimant, change: IndexChange) {
        for name in claimant.claims.keys() {
            update_sets(&mut self.by_name, name.clone(), key.clone(), change);
            if change == IndexChange::Add || !self.by_name.contains_key(name) {
                change.update_set(&mut self.sorted, (sort_key(name), name.clone()));
            }
            self.changed_names.insert(name.clone());
        }
    }

    /// Returns the objects whose lost or overtaken names have changed. It reads the claims of the changed names, and
    /// of those above and below them.
    pub fn resolve(&mut self) -> BTreeSet<Key> {
        let decisions = self.decide(&self.affected_names());
        self.changed_names.clear();

        let mut changed = BTreeSet::new();
        for (name, Decision { grant, losers }) in decisions {
            if self.grants.remove(&name) != grant {
                self.changed_grants.insert(name.clone());
            }
            self.grants.extend(grant.map(|grant| (name.clone(), grant)));

            let old = self.losers.remove(&name).unwrap_or_default();
            for key in old.keys().chain(losers.keys()).filter(|key| old.get(*key) != losers.get(*key)) {
                let change = if losers.contains_key(key) { IndexChange::Add } else { IndexChange::Remove };
                update_sets(&mut self.lost, key.clone(), name.clone(), change);
                changed.insert(key.clone());
            }
            if !losers.is_empty() {
                self.losers.insert(name, losers);
            }
        }
        changed
    }

    /// Returns the names on which the changes may lead to another decision, and all names below them.
    fn affected_names(&self) -> BTreeSet<String> {
        let mut affected = self.with_covered(&self.changed_names);
        // Any claim below a lost one may overtake it.
        let mut contested = self.with_covering(&affected);
        contested.retain(|name| self.losers.contains_key(name));
        affected.extend(self.with_covered(&contested));
        affected
    }

    /// Returns `names` and the claimed names that begin with one of their paths or are in the domain of a wildcard.
    fn with_covered(&self, names: &BTreeSet<String>) -> BTreeSet<String> {
        let mut all = names.clone();
        for name in names.iter().filter(|name| ["/", "*.", "**."].iter().any(|start| name.starts_with(*start))) {
            let prefix = sort_key(name);
            let following = self.sorted.range((prefix.clone(), String::new())..);
            let covered = following.take_while(|(sorted, _)| sorted.starts_with(prefix.as_str()));
            all.extend(covered.map(|(_, name)| name.clone()));
        }
        all
    }

    /// Returns `names` and the claimed names that cover them, directly or through others.
    fn with_covering(&self, names: &BTreeSet<String>) -> BTreeSet<String> {
        let mut all = names.clone();
        let mut pending = Vec::from_iter(names.iter().cloned());
        while let Some(name) = pending.pop() {
            for covering in covering_names(&name) {
                if self.by_name.contains_key(&covering) && all.insert(covering.clone()) {
                    pending.push(covering);
                }
            }
        }
        all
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
        let overtaken = |name: &String| {
            let revision = self.losers.get(name)?.get(key).copied().flatten()?;
            Some((name.clone(), revision))
        };
        self.lost.get(key).into_iter().flatten().filter_map(overtaken).collect()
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

    /// Decides on the claims of `names`, which include all claimed names below them.
    fn decide(&self, names: &BTreeSet<String>) -> BTreeMap<String, Decision> {
        let relevant = self.with_covering(names);
        let mut claims = Vec::new();
        let mut owners = Owners::default();
        for name in &relevant {
            for key in self.by_name.get(name).into_iter().flatten() {
                let claimant = &self.claimants[key];
                claims.push((claimant.claims[name], claimant.created, key, name.as_str()));
                if !claimant.shared_with.is_empty() || !claimant.gateways.is_empty() {
                    let shares = owners.shares.entry((key.namespace.as_str(), name.as_str())).or_default();
                    shares.namespaces.extend(Some(&claimant.shared_with).filter(|list| !list.is_empty()));
                    shares.gateways.extend(claimant.gateways.keys());
                }
            }
        }
        claims.sort_unstable();

        let mut decisions: BTreeMap<String, Decision> =
            names.iter().map(|name| (name.clone(), Decision::default())).collect();
        let mut waiting = BTreeMap::<&str, Vec<&Key>>::new();
        for (revision, _, key, name) in claims {
            let decision = decisions.entry(name.to_owned()).or_default();
            if revision != UNRECORDED && !owners.permit(&self.admitted, key, &self.claimants[key], name) {
                decision.losers.insert(key.clone(), None);
                waiting.entry(name).or_default().push(key);
                continue;
            }

            owners.namespaces.entry(name).or_insert(&key.namespace);
            if is_host(name) {
                let grant = decision.grant.get_or_insert_default();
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
                    decisions.entry(covering.clone()).or_default().losers.insert(loser.clone(), Some(revision));
                }
            }
        }

        decisions.retain(|name, _| names.contains(name));
        for (name, decision) in &mut decisions {
            if let Some(grant) = &mut decision.grant {
                owners.add_admitted(&self.admitted, name, grant);
            }
        }
        decisions
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;

    use super::*;

    const HOSTS: [&str; 9] = ["a.b.c", "d.b.c", "e.a.b.c", "*.b.c", "*.a.b.c", "*.c", "/", "/a", "/a/b"];

    fn key(index: u64) -> Key {
        Key::new("", "claimants", (index % 3).to_string(), index.to_string())
    }

    /// Variant 0 is absent, 1 shares its names, and 2 is admitted by a listener for `*.b.c` of the first object.
    fn claimant(host: &str, revision: Revision, variant: u8) -> Option<Claimant> {
        let claims = claims::host_names(host).map(|name| (name, revision)).collect();
        let mut claimant = Claimant::new(claims, if variant == 1 { "*" } else { "" }, 1);
        if variant == 2 {
            claimant.gateways.insert(key(0), claims::host_names("*.b.c").collect());
        }
        (variant != 0).then_some(claimant)
    }

    proptest::proptest! {
        #[test]
        fn changes_lead_to_the_result_of_one_pass(steps in vec((0..8_u64, 0..HOSTS.len(), 0..9_u64, 0..5_u8), 1..24)) {
            let mut stepwise = HostClaims::default();
            let mut last = BTreeMap::new();
            for (index, host, revision, variant) in steps {
                stepwise.set(&key(index), claimant(HOSTS[host], revision, variant));
                stepwise.resolve();
                last.insert(key(index), claimant(HOSTS[host], revision, variant));
            }

            let mut at_once = HostClaims::default();
            for (key, claimant) in last {
                at_once.set(&key, claimant);
            }
            at_once.resolve();
            assert_eq!(stepwise.grants, at_once.grants);
            assert_eq!(stepwise.losers, at_once.losers);
            assert_eq!(stepwise.lost, at_once.lost);
            assert_eq!(stepwise.sorted, at_once.sorted);
        }
    }

    #[test]
    fn a_changed_route_affects_no_other_host_of_its_listener() {
        let mut hosts = HostClaims::default();
        hosts.set(&key(0), claimant("*.b.c", 1, 3));
        for index in 1..4 {
            hosts.set(&key(index), claimant(&format!("{index}.b.c"), 2, 2));
        }
        assert!(hosts.resolve().is_empty());

        hosts.set(&key(1), claimant("new.b.c", 3, 2));
        assert_eq!(Vec::from_iter(hosts.affected_names()), ["1.b.c", "new.b.c"]);
    }
}
