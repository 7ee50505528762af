//! Incrementally compiles the cluster state into the items of the network feed. This module does no I/O.
//!
//! Every object is compiled within its own limit and its namespace's budget (`docs/reference/networking.md`).
//!
//! **Invariant:** incremental updates produce the same items as a full compilation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use control::Services;
use control::network::dns_records::{self, DnsRecords};
use control::network::ingress::hosts::{CompiledIngress, ConflictResolvedIngress, HostClaims};
use control::network::ingress::{self, Translation};
use control::network::{self, GROUP, SYSTEM_NAMESPACE};
use control::object::header::PodHeader;
use control::object::{encryption, record};
use control::object::{quarantine, query};
use k8s_openapi::api::networking::v1::Ingress;
use prost::Message as _;
use routing::pattern::Pattern;
use routing::{PathMatch, Route};
use rpc::pb::{self, feed_item::Item};
use rpc::service_cost::{MAX_SERVICE_ENTRIES, ServiceCost};
use state::{ChangeEvent, Key, Record, Revision, State};

use super::budget::{self, FeedBudget, FeedCost, ITEM_OVERHEAD_BYTES};
use super::items;
use super::policies::{MAX_POD_GROUPS, NetworkPolicyIndex};
use super::snapshot::FeedSnapshot;
use crate::leader::catch_panic;

/// Fixed cost of each path and TLS entry of an Ingress in addition to its encoded size, in bytes.
const ROUTE_OVERHEAD_BYTES: usize = 64;
/// This many bytes of a compiled regular expression cost as much as one byte of the feed.
const PATTERN_BYTES_PER_BYTE: usize = 4;
/// This many bytes of a Service's item cost as much as one nftables entry.
const BYTES_PER_ENTRY: usize = 32;
/// Maximum number of pending Warning Events per namespace. Further ones are dropped.
const MAX_NAMESPACE_WARNINGS: usize = 16;

const SOURCES: [(&str, &str); 5] = [
    ("", "nodes"),
    ("", "services"),
    ("discovery.k8s.io", "endpointslices"),
    (GROUP, "networkpolicies"),
    (GROUP, "ingresses"),
];

/// A Warning Event about an object that the network feed does not serve as written.
#[derive(Debug)]
pub struct FeedWarning {
    /// The object that the Event is about.
    pub key: Key,
    /// The Event's machine-readable `reason`.
    pub reason: &'static str,
    /// The Event's human-readable `message`.
    pub message: String,
}

/// The part of a Service's feed cost that does not depend on its endpoints.
#[derive(Clone, Copy)]
struct BaseCost {
    item: FeedCost,
    rules: ServiceCost,
}

/// Compiles Nodes, Services, EndpointSlices, NetworkPolicies and Ingresses into network feed items, and updates them
/// incrementally.
#[derive(Default)]
pub struct FeedCompiler {
    /// The current items of the network feed.
    pub items: FeedSnapshot,
    /// The store revision that the items reflect.
    pub revision: Revision,
    /// Warnings that the caller has not taken yet, by namespace.
    pub warnings: BTreeMap<String, Vec<FeedWarning>>,
    settings: Arc<Services>,
    budget: FeedBudget,
    policies: NetworkPolicyIndex,
    hosts: HostClaims,
    services: BTreeMap<Key, BaseCost>,
    /// The Service of each EndpointSlice, and its number of endpoints.
    slices: BTreeMap<Key, (Key, usize)>,
    /// The number of endpoints of each Service that has some.
    endpoints: BTreeMap<Key, usize>,
    /// The Secrets that each Ingress names.
    secrets: BTreeMap<Key, BTreeSet<Key>>,
    /// The number of Ingresses that name each Secret.
    secret_users: BTreeMap<Key, usize>,
    /// The objects on which the `auth-url` of each Ingress depends.
    auth_dependencies: BTreeMap<Key, Vec<Key>>,
    /// The same pairs, ordered by the dependency.
    auth_dependents: BTreeSet<(Key, Key)>,
}

fn item_key(kind: &str, key: &Key) -> String {
    format!("{kind}/{}/{}", key.namespace, key.name)
}

fn slice_key(key: &Key, service: &Key) -> String {
    format!("slice/{}/{}/{}", key.namespace, service.name, key.name)
}

/// Updates a reference count, removing the entry when it is 0. Returns whether the entry was added or removed.
fn recount(counts: &mut BTreeMap<Key, usize>, key: &Key, change: impl FnOnce(usize) -> usize) -> bool {
    let old = counts.remove(key).unwrap_or(0);
    let new = change(old);
    counts.extend((new > 0).then(|| (key.clone(), new)));
    (old == 0) != (new == 0)
}

fn byte_charge(current: &Record, bytes: usize) -> FeedCost {
    FeedCost { created: current.created, cost: bytes + ITEM_OVERHEAD_BYTES }
}

fn ingress_charge(current: &Record, ingress: &Ingress, route: &Route) -> FeedCost {
    let hosts = ingress.spec.as_ref().and_then(|spec| spec.rules.as_ref()).map_or(0, Vec::len)
        + route.listeners.iter().map(|listener| 1 + listener.hosts.len()).sum::<usize>();
    let patterns = route.rules.iter().filter(|rule| matches!(rule.path, PathMatch::Regex(_)));
    let compiled_bytes: usize = patterns.flat_map(|rule| Pattern::new(rule.path.text())).map(|one| one.memory()).sum();
    let overhead = (route.rules.len() + hosts) * ROUTE_OVERHEAD_BYTES + compiled_bytes / PATTERN_BYTES_PER_BYTE;

    let mut charge = byte_charge(current, rpc::routes::encode(route).encoded_len() + overhead);
    // Protected routes are admitted first, because a broader route would serve the requests of an omitted one.
    if route.is_protected() {
        charge.created = 0;
    }
    charge
}

/// Returns a pod's IP addresses, separated by commas. The result is empty for a terminated or host-network pod.
fn addresses(pod: &Record) -> &str {
    match PodHeader::new(pod).pod_ips() {
        _ if PodHeader::new(pod).is_finished() || PodHeader::new(pod).uses_host_network() => "",
        "" => PodHeader::new(pod).pod_ip(),
        all => all,
    }
}

/// Returns whether a store event can change a network feed item.
pub fn depends_on(event: &ChangeEvent) -> bool {
    match (event.key.group.as_str(), event.key.resource.as_str()) {
        ("", "pods") => {
            event.old.iter().chain(&event.new).any(|pod| !addresses(pod).is_empty())
                && query::changes(event, |pod| (addresses(pod), &pod.header.labels))
        }
        ("", "namespaces") => query::changes(event, |namespace| &namespace.header.labels),
        ("", "configmaps") => dns_records::is_source(&event.key.namespace, &event.key.name),
        ("", "secrets") | (GROUP, "ingressclasses") => true,
        other => SOURCES.contains(&other),
    }
}

impl FeedCompiler {
    /// Compiles the whole network feed from the given state.
    pub fn new(state: &State, settings: Arc<Services>) -> Self {
        let mut compiler = Self { revision: state.revision(), settings, ..Self::default() };
        compiler.compile(state, &Key::new("", "configmaps", SYSTEM_NAMESPACE, dns_records::CONFIG_MAP));
        for source in SOURCES {
            compiler.compile_all(state, source, None);
        }
        compiler.resolve_dependencies(state);
        compiler
    }

    /// Applies the store events since the last compiled revision, or recompiles everything if they have been compacted.
    pub fn update(&mut self, state: &State) {
        let Ok(events) = state.events_after(self.revision) else {
            *self = Self::new(state, self.settings.clone());
            return;
        };
        let changed = BTreeSet::from_iter(events.filter(|event| depends_on(event)).map(|event| &event.key));
        let dependents = BTreeSet::from_iter(changed.iter().flat_map(|key| self.dependents_of(key)));
        for key in changed.into_iter().chain(&dependents) {
            self.compile(state, key);
        }
        self.resolve_dependencies(state);
        self.revision = state.revision();
    }

    /// Returns the Ingresses whose `auth-url` must be checked again after a change of the object `key`.
    fn dependents_of(&self, key: &Key) -> impl Iterator<Item = Key> {
        let key = if key.resource == "networkpolicies" { Key::namespace(&key.namespace) } else { key.clone() };
        let pairs = self.auth_dependents.range((key.clone(), Key::default())..);
        pairs.take_while(move |(dependency, _)| *dependency == key).map(|(_, ingress)| ingress.clone())
    }

    /// Resolves everything that depends on several objects: budgets, ownership of Ingress hosts and pod groups.
    fn resolve_dependencies(&mut self, state: &State) {
        // Admitting or rejecting an Ingress changes the cost of Secrets, hence the second round.
        for _ in 0..2 {
            for key in self.budget.reevaluate() {
                self.compile(state, &key);
            }
        }
        for ConflictResolvedIngress { key, route, conflict } in self.hosts.resolve() {
            self.items.set(&item_key("ingress", &key), Some(Item::Ingress(rpc::routes::encode(&route))));
            if let Some(message) = conflict {
                self.warn(&key, "HostAlreadyClaimed", message);
            }
        }
        let changes = self.policies.apply_budgets(state);
        for (key, item) in changes.items {
            self.items.set(&item_key("policy", &key), item.map(Item::Policy));
        }
        for (key, message) in changes.warnings {
            self.warn(&key, "PolicyTooLarge", message);
        }
        for pod in &changes.pods {
            self.compile(state, pod);
        }
    }

    fn warn(&mut self, key: &Key, reason: &'static str, message: String) {
        let warnings = self.warnings.entry(key.namespace.clone()).or_default();
        if warnings.len() < MAX_NAMESPACE_WARNINGS {
            warnings.push(FeedWarning { key: key.clone(), reason, message });
        }
    }

    /// Charges an object to its namespace. Returns whether it is admitted.
    fn admit(&mut self, key: &Key, charge: Option<FeedCost>) -> bool {
        let is_admitted = self.budget.charge(key, charge);
        if !is_admitted {
            let resource = &key.resource;
            let (limit, unit) = budget::limit(&key.resource);
            let message = format!("it is not served, because the {resource} of its namespace exceed {limit} {unit}");
            self.warn(key, "NetworkLimitExceeded", message);
        }
        is_admitted
    }

    fn compile_all(&mut self, state: &State, (group, resource): (&str, &str), namespace: Option<&str>) {
        for (key, _) in state.list(group, resource, namespace) {
            self.compile(state, key);
        }
    }

    /// Compiles one object. After a panic it counts as absent, except for a policy, which then allows nothing.
    /// So does a quarantined or damaged object, unless its header is enough to compile it.
    fn compile(&mut self, state: &State, key: &Key) {
        let mut current = state.get(key).map(|current| &**current);
        if current.is_some_and(quarantine::contains) && !matches!(key.resource.as_str(), "pods" | "networkpolicies") {
            current = None;
        }

        let _scope = current.map(|current| quarantine::suspect(current).enter());
        if catch_panic("network", key, || self.compile_version(state, key, current)).is_none() {
            if key.resource != "networkpolicies" {
                self.compile_version(state, key, None);
            }
            self.warn(key, "InternalError", "an internal error keeps it out of the nodes' network rules".to_owned());
        }
    }

    fn compile_version(&mut self, state: &State, key: &Key, current: Option<&Record>) {
        match key.resource.as_str() {
            "nodes" => {
                let node = current.and_then(|node| Some(Item::Node(items::node(&record::parse(node).ok()?))));
                self.items.set(&format!("node/{}", key.name), node);
            }
            "configmaps" => self.compile_cluster(key, current),
            "services" => self.compile_service(key, current),
            "endpointslices" => self.compile_slice(key, current),
            "networkpolicies" => {
                self.policies.set(state, key, current);
                if current.is_none() {
                    self.items.set(&item_key("policy", key), None);
                }
            }
            "pods" => self.compile_pod(state, key, current),
            "ingresses" => self.compile_ingress(state, key, current),
            "secrets" => self.compile_secret(key, current),
            "ingressclasses" => self.compile_all(state, (GROUP, "ingresses"), None),
            "namespaces" => {
                if key.name == SYSTEM_NAMESPACE {
                    self.compile_all(state, (GROUP, "networkpolicies"), None);
                }
                self.compile_all(state, ("", "pods"), Some(&key.name));
            }
            _ => {}
        }
    }

    /// Compiles the cluster's item from the settings, and from the ConfigMap of DNS records if that exists.
    fn compile_cluster(&mut self, key: &Key, current: Option<&Record>) {
        let config_map = current.and_then(|current| record::parse(current).ok());
        let records = config_map.as_ref().map(DnsRecords::parse).unwrap_or_default();
        if !records.errors.is_empty() {
            self.warn(key, "InvalidDNSRecords", objects::aggregate(&records.errors));
        }
        self.items.set("cluster", Some(Item::Cluster(items::cluster(&self.settings, records))));
    }

    fn compile_service(&mut self, key: &Key, current: Option<&Record>) {
        self.services.remove(key);
        let item = current.and_then(|current| {
            let item = items::service(&record::parse(current).ok()?, &self.settings.network);
            let rules = ServiceCost::estimate(&item);
            if rules.max_endpoints() == 0 {
                let message = format!(
                    "it is not served, because spec.ports with its addresses and source ranges need more than \
                     {MAX_SERVICE_ENTRIES} nftables entries"
                );
                self.warn(key, "NetworkLimitExceeded", message);
                return None;
            }
            let cost = (item.encoded_len() + ITEM_OVERHEAD_BYTES) / BYTES_PER_ENTRY;
            self.services.insert(key.clone(), BaseCost { item: FeedCost { created: current.created, cost }, rules });
            Some(Item::Service(item))
        });
        let is_admitted = self.charge_service(key);
        self.items.set(&item_key("service", key), item.filter(|_| is_admitted));
    }

    fn charge_service(&mut self, key: &Key) -> bool {
        let size = self.services.get(key).copied();
        let endpoints = self.endpoints.get(key).copied().unwrap_or(0);
        if let Some(limit) = size.map(|size| size.rules.max_endpoints()).filter(|limit| endpoints > *limit) {
            let message = format!(
                "only {limit} endpoints get traffic, because more would need over {MAX_SERVICE_ENTRIES} nftables \
                 entries for spec.ports"
            );
            self.warn(key, "NetworkLimitExceeded", message);
        }
        self.admit(key, size.map(|size| FeedCost { cost: size.item.cost + size.rules.entries(endpoints), ..size.item }))
    }

    fn compile_slice(&mut self, key: &Key, current: Option<&Record>) {
        let new = current.and_then(|current| {
            let name = current.header.labels.get("kubernetes.io/service-name")?;
            let item = items::slice(&record::parse(current).ok()?, &self.settings);
            Some((Key::new("", "services", &key.namespace, name), item))
        });
        let charge = current.zip(new.as_ref()).map(|(current, (_, item))| byte_charge(current, item.encoded_len()));
        let is_admitted = self.admit(key, charge);
        // It may belong to another Service now.
        let old = self.slices.remove(key);
        if let Some((service, count)) = &old {
            recount(&mut self.endpoints, service, |total| total - count);
            if new.as_ref().is_none_or(|(owner, _)| owner != service) {
                self.items.set(&slice_key(key, service), None);
            }
        }
        if let Some((service, item)) = new {
            recount(&mut self.endpoints, &service, |total| total + item.endpoints.len());
            self.slices.insert(key.clone(), (service.clone(), item.endpoints.len()));
            self.items.set(&slice_key(key, &service), is_admitted.then_some(Item::Slice(item)));
            self.charge_service(&service);
        }
        if let Some((service, _)) = &old {
            self.charge_service(service);
        }
    }

    fn compile_pod(&mut self, state: &State, key: &Key, current: Option<&Record>) {
        let current = current.filter(|pod| !addresses(pod).is_empty());
        let (groups, is_truncated) = self.policies.groups_of(state, key, current);
        if is_truncated {
            let message = format!(
                "the pod matches more than {MAX_POD_GROUPS} distinct peers and named ports of its namespace's \
                 policies; the others allow nothing"
            );
            self.warn(key, "PolicyTooLarge", message);
        }
        let peer = current
            .filter(|_| !groups.is_empty())
            .map(|pod| pb::PolicyPeer { addresses: addresses(pod).split(',').map(Into::into).collect(), groups });
        self.items.set(&item_key("pod", key), peer.map(Item::Pod));
    }

    fn compile_ingress(&mut self, state: &State, key: &Key, current: Option<&Record>) {
        // A damaged Ingress gets no routes. The Ingress controller reports it.
        let object = current.and_then(|current| record::read::<Ingress>(current).ok());
        let object = object.filter(|ingress| network::is_builtin_ingress(state, ingress));
        self.update_auth_dependencies(key, object.as_deref());

        let route = object.as_deref().map(|ingress| self.translate(state, key, ingress));
        let compiled = current.zip(object.as_deref()).zip(route);
        let charge = compiled.as_ref().map(|((current, ingress), route)| ingress_charge(current, ingress, route));
        let is_admitted = self.admit(key, charge);
        let compiled = compiled.filter(|_| is_admitted);

        self.update_secret_references(state, key, compiled.as_ref().map(|(_, route)| route));
        if compiled.is_none() {
            self.items.set(&item_key("ingress", key), None);
        }
        let claimant =
            compiled.map(|((current, ingress), route)| CompiledIngress::new(ingress, route, current.created));
        self.hosts.set(key, claimant);
    }

    fn translate(&mut self, state: &State, key: &Key, ingress: &Ingress) -> Route {
        let Translation { route, errors, warnings } = ingress::translate(state, ingress);
        if !errors.is_empty() {
            self.warn(key, "NotServed", errors.join("; "));
        } else if !warnings.is_empty() {
            self.warn(key, "AnnotationIgnored", warnings.join("; "));
        }
        route
    }

    fn update_auth_dependencies(&mut self, key: &Key, ingress: Option<&Ingress>) {
        for dependency in self.auth_dependencies.remove(key).unwrap_or_default() {
            self.auth_dependents.remove(&(dependency, key.clone()));
        }

        let dependencies = ingress.map(ingress::dependencies).unwrap_or_default();
        if !dependencies.is_empty() {
            self.auth_dependents.extend(dependencies.iter().map(|dependency| (dependency.clone(), key.clone())));
            self.auth_dependencies.insert(key.clone(), dependencies);
        }
    }

    fn update_secret_references(&mut self, state: &State, key: &Key, route: Option<&Route>) {
        let names = route.into_iter().flat_map(Route::secrets);
        let now = BTreeSet::from_iter(names.map(|name| Key::new("", "secrets", &key.namespace, name)));
        let before = self.secrets.remove(key).unwrap_or_default();
        for secret in now.symmetric_difference(&before) {
            let change = |users: usize| if now.contains(secret) { users + 1 } else { users - 1 };
            if recount(&mut self.secret_users, secret, change) {
                self.compile(state, secret);
            }
        }
        self.secrets.extend((!now.is_empty()).then(|| (key.clone(), now)));
    }

    fn compile_secret(&mut self, key: &Key, current: Option<&Record>) {
        let item = current.filter(|_| self.secret_users.contains_key(key)).and_then(|secret| {
            let decrypted = encryption::decrypt_record(secret, self.settings.encryptor.as_deref());
            let decrypted = decrypted
                .inspect_err(|reason| tracing::error!(%key, %reason, "failed to decrypt the Secret of an Ingress"))
                .ok()?;
            Some(items::secret(&record::parse(&decrypted).ok()?))
        });
        let charge = current.zip(item.as_ref()).map(|(current, item)| byte_charge(current, item.encoded_len()));
        let is_admitted = self.admit(key, charge);
        self.items.set(&item_key("secret", key), item.filter(|_| is_admitted).map(Item::Secret));
    }
}

#[cfg(test)]
mod tests {
    use rand::{Rng as _, SeedableRng as _};
    use serde_json::json;
    use state::{Command, RaftEntryId, StoreTransactionOp};

    use super::*;

    /// Generates a random write to one of a few objects that all refer to each other.
    fn change(random: &mut rand::rngs::StdRng) -> StoreTransactionOp {
        let [namespace, name, one, other] = [(); 4].map(|()| ["a", SYSTEM_NAMESPACE][random.random_range(0..2)]);
        let (group, resource, mut object) = match random.random_range(0..7) {
            0 => ("", "namespaces", json!({})),
            1 => {
                let spec = json!({"containers": [{"ports": [{"name": name, "containerPort": 80}]}]});
                ("", "pods", json!({"spec": spec, "status": {"podIP": format!("10.0.0.{}", other.len())}}))
            }
            2 => {
                let by = ["podSelector", "namespaceSelector"][random.random_range(0..2)];
                let rule = json!({"to": [{by: {"matchLabels": {"is": other}}}], "ports": [{"port": one}]});
                (GROUP, "networkpolicies", json!({"spec": {"policyTypes": ["Egress"], "egress": [rule]}}))
            }
            3 => ("discovery.k8s.io", "endpointslices", json!({"endpoints": [{"addresses": ["10.0.0.1"]}]})),
            4 => (GROUP, "ingresses", json!({"spec": {"ingressClassName": one, "tls": [{"secretName": other}]}})),
            5 => (GROUP, "ingressclasses", json!({"spec": {"controller": network::INGRESS_CONTROLLER}})),
            _ => ("", "secrets", json!({"data": {"tls.crt": "YQ==", "tls.key": "Yg=="}})),
        };
        let kind = objects::ServedKindSet::builtin().by_resource(group, resource).expect("a kind");
        let uid = record::key(kind, namespace, name).to_string();
        let labels = json!({"is": one, "kubernetes.io/service-name": one});
        object["metadata"] = json!({"namespace": namespace, "name": name, "uid": uid, "labels": labels});
        let put = record::put(kind, &object).expect("complete");
        if resource != "namespaces" && random.random_ratio(1, 3) {
            StoreTransactionOp::delete(put.key)
        } else {
            StoreTransactionOp::put(put)
        }
    }

    #[test]
    fn incremental_updates_and_diffs_match_a_full_compilation() {
        let mut state = State::default();
        let mut random = rand::rngs::StdRng::seed_from_u64(1);
        let mut compiler = FeedCompiler::new(&state, Arc::default());
        let mut kinds = BTreeSet::new();
        for index in 1..3000 {
            state.apply(
                RaftEntryId { term: 1, index },
                &Command { ops: vec![change(&mut random)], ..Command::default() },
            );
            if random.random_ratio(2, 3) {
                continue;
            }
            let mut previous = compiler.items.clone();
            compiler.update(&state);
            assert_eq!(compiler.items, FeedCompiler::new(&state, Arc::default()).items, "at {index}");
            for entry in compiler.items.diff_from(&previous) {
                previous.set(&entry.key, pb::FeedItem::decode(entry.item).expect("an item").item);
                kinds.extend(entry.key.split('/').next().map(str::to_owned));
            }
            assert_eq!(previous, compiler.items);
        }
        assert_eq!(Vec::from_iter(kinds), ["ingress", "pod", "policy", "secret", "slice"]);
    }
}
