//! From the state to the items of the feed, at the cost of what changed. Pure.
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
use state::{Event, Key, Record, Revision, State};

use super::groups::{self, Group, Groups};
use super::items;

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

pub struct Compiler {
    pub items: Items,
    pub revision: Revision,
    settings: Arc<Settings>,
    policies: BTreeMap<Key, Groups>,
    /// By their namespace ("" for several) and id, with how many policies name them.
    groups: BTreeMap<(String, u64), (Group, usize)>,
    /// Secrets, each with an Ingress that names it.
    secrets: BTreeSet<(Key, Key)>,
}

fn item_key(kind: &str, key: &Key) -> String {
    format!("{kind}/{}/{}", key.namespace, key.name)
}

fn slice_key(key: &Key, slice: &Record) -> Option<String> {
    Some(format!("slice/{}/{}/{}", key.namespace, slice.header.labels.get("kubernetes.io/service-name")?, key.name))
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
        let (items, policies, groups, secrets) = Default::default();
        let mut compiler = Self { items, revision: root.revision(), settings, policies, groups, secrets };
        compiler.items.set("cluster", Some(Item::Cluster(items::cluster(&compiler.settings))));
        for source in SOURCES {
            compiler.compile_all(root, source, None);
        }
        compiler
    }

    pub fn follow(&mut self, root: &State) {
        let Ok(events) = root.events_after(self.revision) else {
            *self = Self::new(root, self.settings.clone());
            return;
        };
        let mut changed = BTreeSet::new();
        for event in events.filter(|event| depends_on(event)) {
            // It may be another Service's now.
            let slice = event.old.as_ref().filter(|_| event.key.resource == "endpointslices");
            if let Some(key) = slice.and_then(|slice| slice_key(&event.key, slice)) {
                self.items.set(&key, None);
            }
            changed.insert(&event.key);
        }
        for key in changed {
            self.compile(root, key);
        }
        self.revision = root.revision();
    }

    fn compile_all(&mut self, root: &State, (group, resource): (&str, &str), namespace: Option<&str>) {
        for (key, _) in root.list(group, resource, namespace) {
            self.compile(root, key);
        }
    }

    fn compile(&mut self, root: &State, key: &Key) {
        let present = root.get(key);
        let object = || present.map(|present| record::parse(present));
        let (key, item) = match key.resource.as_str() {
            "nodes" => (format!("node/{}", key.name), object().map(|node| Item::Node(items::node(&node)))),
            "services" => {
                let service = object().map(|service| items::service(&service, &self.settings.network));
                (item_key("service", key), service.map(Item::Service))
            }
            "endpointslices" => {
                let Some(key) = present.and_then(|slice| slice_key(key, slice)) else { return };
                (key, object().map(|slice| Item::Slice(items::slice(&slice))))
            }
            "networkpolicies" => {
                let (policy, groups) = object().map(|policy| groups::policy(root, &policy)).unzip();
                self.regroup(root, key, groups);
                (item_key("policy", key), policy.map(Item::Policy))
            }
            "pods" => (item_key("pod", key), present.and_then(|pod| self.peer(root, key, pod)).map(Item::Pod)),
            "ingresses" => {
                let ingress = object().filter(|one| network::serves(root, one)).map(|one| items::ingress(&one));
                self.name_secrets(root, key, ingress.as_ref());
                (item_key("ingress", key), ingress.map(Item::Ingress))
            }
            "secrets" => (item_key("secret", key), present.and_then(|one| self.key_pair(key, one)).map(Item::Secret)),
            "ingressclasses" => return self.compile_all(root, (GROUP, "ingresses"), None),
            "namespaces" => {
                if key.name == SYSTEM {
                    self.compile_all(root, (GROUP, "networkpolicies"), None);
                }
                return self.compile_all(root, ("", "pods"), Some(&key.name));
            }
            _ => return,
        };
        self.items.set(&key, item);
    }

    /// The policy names these groups from now on.
    fn regroup(&mut self, root: &State, policy: &Key, named: Option<Groups>) {
        let mut pods = BTreeSet::new();
        for (id, group) in named.iter().flatten() {
            let (_, users) = self.groups.entry((group.namespace.clone(), *id)).or_insert_with(|| {
                pods.extend(group.candidates(root));
                (group.clone(), 0)
            });
            *users += 1;
        }
        for (id, group) in self.policies.remove(policy).unwrap_or_default() {
            let place = (group.namespace.clone(), id);
            match self.groups.get_mut(&place) {
                Some((_, users)) if *users > 1 => *users -= 1,
                _ => {
                    self.groups.remove(&place);
                    pods.extend(group.candidates(root));
                }
            }
        }
        self.policies.extend(named.map(|named| (policy.clone(), named)));
        for pod in pods {
            self.compile(root, &pod);
        }
    }

    fn peer(&self, root: &State, key: &Key, pod: &Record) -> Option<pb::PolicyPeer> {
        let addresses = Some(addresses(pod)).filter(|all| !all.is_empty())?;
        let within = |namespace: &str| self.groups.range((namespace.to_owned(), 0)..=(namespace.to_owned(), u64::MAX));
        let groups = within("").chain(within(&key.namespace)).filter_map(|((_, id), (group, _))| {
            Some(pb::InGroup { group: *id, port: group.holds(root, &key.namespace, pod)? })
        });
        let peer =
            pb::PolicyPeer { addresses: addresses.split(',').map(Into::into).collect(), groups: groups.collect() };
        (!peer.groups.is_empty()).then_some(peer)
    }

    fn name_secrets(&mut self, root: &State, key: &Key, ingress: Option<&pb::Ingress>) {
        let secret = |name: &str| Key::new("", "secrets", &key.namespace, name);
        let beside =
            self.secrets.range((secret(""), Key::default())..).take_while(|(one, _)| one.namespace == key.namespace);
        let before = Vec::from_iter(beside.filter(|(_, by)| by == key).cloned());
        let now = Vec::from_iter(ingress.iter().flat_map(|one| &one.tls).map(|tls| (secret(&tls.secret), key.clone())));
        for pair in &before {
            self.secrets.remove(pair);
        }
        self.secrets.extend(now.clone());
        for (secret, _) in before.iter().chain(&now) {
            self.compile(root, secret);
        }
    }

    fn key_pair(&self, key: &Key, secret: &Record) -> Option<pb::KeyPair> {
        self.secrets.range((key.clone(), Key::default())..).next().filter(|(named, _)| named == key)?;
        let opened = seal::open(secret, self.settings.sealer.as_deref());
        let opened =
            opened.inspect_err(|why| tracing::error!(%key, why, "a Secret cannot be sent to the proxies")).ok()?;
        items::key_pair(&record::parse(&opened))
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
