//! From the state to the items of the feed, at the cost of what changed. Pure.
//!
//! Every object is compiled within a budget of its own and of its namespace; docs/network.md lists the limits.
//!
//! **Invariant:** following events gives the same items as beginning anew.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use control::network::{self, GROUP, SYSTEM};
use control::{Settings, emit, record, seal};
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use prost::Message as _;
use rpc::pb::{self, feed_item::Item};
use rpc::service_cost::{MAX_SERVICE_ENTRIES, ServiceCost};
use state::{Event, Key, Record, Revision, State};

use super::budget::{self, Budget, Charge, ITEM_OVERHEAD_BYTES};
use super::hosts::{Claimant, Hosts, Resolution};
use super::items;
use super::policies::{MAX_POD_GROUPS, Policies};

/// Each path and TLS entry of an Ingress costs this many bytes beside its encoding.
const ROUTE_OVERHEAD_BYTES: usize = 64;
/// This many bytes of a Service's item cost as much as one nftables entry.
const BYTES_PER_ENTRY: usize = 32;
/// The Events for one namespace that wait to be written. Further ones are not raised.
const MAX_NAMESPACE_WARNINGS: usize = 16;

const SOURCES: [(&str, &str); 5] = [
    ("", "nodes"),
    ("", "services"),
    ("discovery.k8s.io", "endpointslices"),
    (GROUP, "networkpolicies"),
    (GROUP, "ingresses"),
];

/// All items, encoded. `Clone` is O(1).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Items {
    pub by_key: OrdMap<Arc<str>, Bytes>,
    pub digest: u64,
}

pub fn digest(key: &str, bytes: &[u8]) -> u64 {
    let digest = ring::digest::digest(&ring::digest::SHA256, &[key.as_bytes(), b"\0", bytes].concat());
    digest.as_ref().first_chunk().map_or(0, |first| u64::from_le_bytes(*first))
}

impl Items {
    fn set(&mut self, key: &str, item: Option<Item>) {
        let new = item.map(|item| Bytes::from(pb::FeedItem { item: Some(item) }.encode_to_vec()));
        let old = self.by_key.get(key);
        if old == new.as_ref() {
            return;
        }
        self.digest = old.into_iter().chain(&new).fold(self.digest, |all, bytes| all ^ digest(key, bytes));
        match new {
            Some(new) => self.by_key.insert(key.into(), new),
            None => self.by_key.remove(key),
        };
    }

    /// What whoever holds `old` lacks.
    pub fn since(&self, old: &Items) -> Vec<pb::FeedEntry> {
        let entries = old.by_key.diff(&self.by_key).map(|change| match change {
            DiffItem::Add(key, item) | DiffItem::Update { new: (key, item), .. } => (key, item.clone()),
            DiffItem::Remove(key, _) => (key, Bytes::new()),
        });
        entries.map(|(key, item)| pb::FeedEntry { key: key.to_string(), item }).collect()
    }
}

/// A Warning Event about an object that is not served as written.
#[derive(Debug)]
pub struct Warning {
    pub key: Key,
    pub reason: &'static str,
    pub message: String,
}

/// The part of a Service's charge that does not depend on its endpoints.
#[derive(Clone, Copy)]
struct ServiceSize {
    item: Charge,
    rules: ServiceCost,
}

#[derive(Default)]
pub struct Compiler {
    pub items: Items,
    pub revision: Revision,
    /// By namespace, until the caller takes them.
    pub warnings: BTreeMap<String, Vec<Warning>>,
    settings: Arc<Settings>,
    budget: Budget,
    policies: Policies,
    hosts: Hosts,
    services: BTreeMap<Key, ServiceSize>,
    /// The Service of each EndpointSlice, and its number of endpoints.
    slices: BTreeMap<Key, (Key, usize)>,
    /// The number of endpoints of each Service that has some.
    endpoints: BTreeMap<Key, usize>,
    /// The Secrets that each Ingress names.
    tls_secrets: BTreeMap<Key, BTreeSet<Key>>,
    /// The number of Ingresses that name each Secret.
    secret_users: BTreeMap<Key, usize>,
}

fn item_key(kind: &str, key: &Key) -> String {
    format!("{kind}/{}/{}", key.namespace, key.name)
}

fn slice_key(key: &Key, service: &Key) -> String {
    format!("slice/{}/{}/{}", key.namespace, service.name, key.name)
}

/// Changes a count, which is absent while it is 0. Returns whether it came or went.
fn recount(counts: &mut BTreeMap<Key, usize>, key: &Key, change: impl FnOnce(usize) -> usize) -> bool {
    let old = counts.remove(key).unwrap_or(0);
    let new = change(old);
    counts.extend((new > 0).then(|| (key.clone(), new)));
    (old == 0) != (new == 0)
}

fn byte_charge(present: &Record, bytes: usize) -> Charge {
    Charge { created: present.created, cost: bytes + ITEM_OVERHEAD_BYTES }
}

/// Between commas; none of a pod that has ended or has its node's.
fn addresses(pod: &Record) -> &str {
    match emit::field(pod, "status.podIPs") {
        _ if emit::is_finished(pod) || emit::field(pod, "spec.hostNetwork") == "true" => "",
        "" => emit::field(pod, "status.podIP"),
        all => all,
    }
}

/// Whether this change can change an item.
pub fn depends_on(event: &Event) -> bool {
    match (event.key.group.as_str(), event.key.resource.as_str()) {
        ("", "pods") => {
            event.old.iter().chain(&event.new).any(|pod| !addresses(pod).is_empty())
                && emit::changes(event, |pod| (addresses(pod), &pod.header.labels))
        }
        ("", "namespaces") => emit::changes(event, |namespace| &namespace.header.labels),
        ("", "secrets") | (GROUP, "ingressclasses") => true,
        other => SOURCES.contains(&other),
    }
}

impl Compiler {
    pub fn new(root: &State, settings: Arc<Settings>) -> Self {
        let mut compiler = Self { revision: root.revision(), settings, ..Self::default() };
        compiler.items.set("cluster", Some(Item::Cluster(items::cluster(&compiler.settings))));
        for source in SOURCES {
            compiler.compile_all(root, source, None);
        }
        compiler.settle(root);
        compiler
    }

    pub fn follow(&mut self, root: &State) {
        let Ok(events) = root.events_after(self.revision) else {
            *self = Self::new(root, self.settings.clone());
            return;
        };
        for key in BTreeSet::from_iter(events.filter(|event| depends_on(event)).map(|event| &event.key)) {
            self.compile(root, key);
        }
        self.settle(root);
        self.revision = root.revision();
    }

    /// Decides what depends on several objects: budgets, the owners of hosts and the groups of pods.
    fn settle(&mut self, root: &State) {
        // An Ingress that is admitted or rejected changes the account of the Secrets, hence the second round.
        for _ in 0..2 {
            for key in self.budget.settle() {
                self.compile(root, &key);
            }
        }
        for Resolution { key, item, conflict } in self.hosts.resolve() {
            self.items.set(&item_key("ingress", &key), Some(Item::Ingress(item)));
            if let Some(message) = conflict {
                self.warn(&key, "HostAlreadyClaimed", message);
            }
        }
        let changes = self.policies.settle(root);
        for (key, item) in changes.items {
            self.items.set(&item_key("policy", &key), item.map(Item::Policy));
        }
        for (key, message) in changes.warnings {
            self.warn(&key, "PolicyTooLarge", message);
        }
        for pod in &changes.pods {
            self.compile(root, pod);
        }
    }

    fn warn(&mut self, key: &Key, reason: &'static str, message: String) {
        let warnings = self.warnings.entry(key.namespace.clone()).or_default();
        if warnings.len() < MAX_NAMESPACE_WARNINGS {
            warnings.push(Warning { key: key.clone(), reason, message });
        }
    }

    /// Charges an object to its namespace. Returns whether it is admitted.
    fn admit(&mut self, key: &Key, charge: Option<Charge>) -> bool {
        let is_admitted = self.budget.charge(key, charge);
        if !is_admitted {
            let (resource, (limit, unit)) = (&key.resource, budget::limit(&key.resource));
            let message = format!("it is not served, because the {resource} of its namespace exceed {limit} {unit}");
            self.warn(key, "NetworkLimitExceeded", message);
        }
        is_admitted
    }

    fn compile_all(&mut self, root: &State, (group, resource): (&str, &str), namespace: Option<&str>) {
        for (key, _) in root.list(group, resource, namespace) {
            self.compile(root, key);
        }
    }

    /// Compiles one object. After a panic it counts as absent, except for a policy, which then allows nothing.
    fn compile(&mut self, root: &State, key: &Key) {
        let present = root.get(key).map(|present| &**present);
        if super::contain(key, || self.compile_version(root, key, present)).is_none() {
            if key.resource != "networkpolicies" {
                self.compile_version(root, key, None);
            }
            self.warn(key, "InternalError", "an internal error keeps it out of the nodes' network rules".to_owned());
        }
    }

    fn compile_version(&mut self, root: &State, key: &Key, present: Option<&Record>) {
        match key.resource.as_str() {
            "nodes" => {
                let node = present.map(|node| Item::Node(items::node(&record::parse(node))));
                self.items.set(&format!("node/{}", key.name), node);
            }
            "services" => self.service(key, present),
            "endpointslices" => self.slice(key, present),
            "networkpolicies" => {
                self.policies.set(root, key, present);
                if present.is_none() {
                    self.items.set(&item_key("policy", key), None);
                }
            }
            "pods" => self.pod(root, key, present),
            "ingresses" => self.ingress(root, key, present),
            "secrets" => self.secret(key, present),
            "ingressclasses" => self.compile_all(root, (GROUP, "ingresses"), None),
            "namespaces" => {
                if key.name == SYSTEM {
                    self.compile_all(root, (GROUP, "networkpolicies"), None);
                }
                self.compile_all(root, ("", "pods"), Some(&key.name));
            }
            _ => {}
        }
    }

    fn service(&mut self, key: &Key, present: Option<&Record>) {
        self.services.remove(key);
        let item = present.and_then(|present| {
            let item = items::service(&record::parse(present), &self.settings.network);
            let rules = ServiceCost::of(&item);
            if rules.max_endpoints() == 0 {
                let message = format!(
                    "it is not served, because spec.ports with its addresses and source ranges need more than \
                     {MAX_SERVICE_ENTRIES} nftables entries"
                );
                self.warn(key, "NetworkLimitExceeded", message);
                return None;
            }
            let cost = (item.encoded_len() + ITEM_OVERHEAD_BYTES) / BYTES_PER_ENTRY;
            self.services.insert(key.clone(), ServiceSize { item: Charge { created: present.created, cost }, rules });
            Some(Item::Service(item))
        });
        let is_admitted = self.charge_service(key);
        self.items.set(&item_key("service", key), item.filter(|_| is_admitted));
    }

    fn charge_service(&mut self, key: &Key) -> bool {
        let (size, endpoints) = (self.services.get(key).copied(), self.endpoints.get(key).copied().unwrap_or(0));
        if let Some(limit) = size.map(|size| size.rules.max_endpoints()).filter(|limit| endpoints > *limit) {
            let message = format!(
                "only {limit} endpoints get traffic, because more would need over {MAX_SERVICE_ENTRIES} nftables \
                 entries for spec.ports"
            );
            self.warn(key, "NetworkLimitExceeded", message);
        }
        self.admit(key, size.map(|size| Charge { cost: size.item.cost + size.rules.entries(endpoints), ..size.item }))
    }

    fn slice(&mut self, key: &Key, present: Option<&Record>) {
        let new = present.and_then(|present| {
            let name = present.header.labels.get("kubernetes.io/service-name")?;
            Some((Key::new("", "services", &key.namespace, name), items::slice(&record::parse(present))))
        });
        let charge = present.zip(new.as_ref()).map(|(present, (_, item))| byte_charge(present, item.encoded_len()));
        let is_admitted = self.admit(key, charge);
        // It may belong to another Service now.
        let old = self.slices.remove(key);
        if let Some((service, count)) = &old {
            recount(&mut self.endpoints, service, |total| total - count);
            self.items.set(&slice_key(key, service), None);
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

    fn pod(&mut self, root: &State, key: &Key, present: Option<&Record>) {
        let present = present.filter(|pod| !addresses(pod).is_empty());
        let (groups, is_truncated) = self.policies.groups_of(root, key, present);
        if is_truncated {
            let message = format!(
                "the pod matches more than {MAX_POD_GROUPS} distinct peers and named ports of its namespace's \
                 policies; the others allow nothing"
            );
            self.warn(key, "PolicyTooLarge", message);
        }
        let peer = present
            .filter(|_| !groups.is_empty())
            .map(|pod| pb::PolicyPeer { addresses: addresses(pod).split(',').map(Into::into).collect(), groups });
        self.items.set(&item_key("pod", key), peer.map(Item::Pod));
    }

    fn ingress(&mut self, root: &State, key: &Key, present: Option<&Record>) {
        let object = present.map(record::parse).filter(|ingress| network::serves(root, ingress));
        let item = object.as_ref().map(items::ingress);
        let charge = present.zip(item.as_ref()).map(|(present, item)| {
            let hosts = object.as_ref().map_or(0, |object| control::json::items(object, "spec.rules").len())
                + item.tls.iter().map(|tls| 1 + tls.hosts.len()).sum::<usize>();
            byte_charge(present, item.encoded_len() + (item.paths.len() + hosts) * ROUTE_OVERHEAD_BYTES)
        });
        let is_admitted = self.admit(key, charge);
        let item = item.filter(|_| is_admitted);
        self.name_secrets(root, key, item.as_ref());
        let claimant = match (present, object, item) {
            (Some(present), Some(object), Some(item)) => Some(Claimant::new(&object, item, present.created)),
            _ => {
                self.items.set(&item_key("ingress", key), None);
                None
            }
        };
        self.hosts.set(key, claimant);
    }

    fn name_secrets(&mut self, root: &State, key: &Key, ingress: Option<&pb::Ingress>) {
        let named = ingress.iter().flat_map(|ingress| &ingress.tls);
        let now = BTreeSet::from_iter(named.map(|tls| Key::new("", "secrets", &key.namespace, &tls.secret)));
        let before = self.tls_secrets.remove(key).unwrap_or_default();
        for secret in now.symmetric_difference(&before) {
            let change = |users: usize| if now.contains(secret) { users + 1 } else { users - 1 };
            if recount(&mut self.secret_users, secret, change) {
                self.compile(root, secret);
            }
        }
        self.tls_secrets.extend((!now.is_empty()).then(|| (key.clone(), now)));
    }

    fn secret(&mut self, key: &Key, present: Option<&Record>) {
        let item = present.filter(|_| self.secret_users.contains_key(key)).and_then(|secret| {
            let opened = seal::open(secret, self.settings.sealer.as_deref());
            let opened =
                opened.inspect_err(|why| tracing::error!(%key, why, "a Secret cannot be sent to the proxies")).ok()?;
            items::key_pair(&record::parse(&opened))
        });
        let charge = present.zip(item.as_ref()).map(|(present, item)| byte_charge(present, item.encoded_len()));
        let is_admitted = self.admit(key, charge);
        self.items.set(&item_key("secret", key), item.filter(|_| is_admitted).map(Item::Secret));
    }
}

#[cfg(test)]
mod tests {
    use rand::{Rng as _, SeedableRng as _};
    use serde_json::json;
    use state::{Command, EntryId, Op};

    use super::*;

    /// One change of one of few objects that all refer to each other.
    fn change(random: &mut rand::rngs::StdRng) -> Op {
        let [namespace, name, one, other] = [(); 4].map(|()| ["a", SYSTEM][random.random_range(0..2)]);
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
        let kind = emit::kind(group, resource).expect("a kind");
        let (uid, labels) =
            (record::key(kind, namespace, name).to_string(), json!({"is": one, "kubernetes.io/service-name": one}));
        object["metadata"] = json!({"namespace": namespace, "name": name, "uid": uid, "labels": labels});
        let put = record::put(kind, &object).expect("complete");
        if resource != "namespaces" && random.random_ratio(1, 3) { Op::delete(put.key) } else { Op::put(put) }
    }

    #[test]
    fn following_gives_what_beginning_anew_gives_and_so_do_the_differences() {
        let (mut root, mut random) = (State::default(), rand::rngs::StdRng::seed_from_u64(1));
        let mut compiler = Compiler::new(&root, Arc::default());
        let mut kinds = BTreeSet::new();
        for index in 1..3000 {
            root.apply(EntryId { term: 1, index }, &Command { ops: vec![change(&mut random)], ..Command::default() });
            if random.random_ratio(2, 3) {
                continue;
            }
            let mut held = compiler.items.clone();
            compiler.follow(&root);
            assert_eq!(compiler.items, Compiler::new(&root, Arc::default()).items, "at {index}");
            for entry in compiler.items.since(&held) {
                held.set(&entry.key, pb::FeedItem::decode(entry.item).expect("an item").item);
                kinds.extend(entry.key.split('/').next().map(str::to_owned));
            }
            assert_eq!(held, compiler.items);
        }
        assert_eq!(Vec::from_iter(kinds), ["ingress", "pod", "policy", "secret", "slice"]);
    }
}
