//! What one node shall run, as the difference between what was sent and what a root says. Level, not edge: a wake-up only
//! means "compare again".
//!
//! **Invariant:** after every message the node knows exactly the pods bound to it and the objects that
//! those name, each at the version of the message's revision.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use control::seal::{self, Sealer};
use control::storage;
use rpc::pb;
use state::{Key, Pairs, Record, Revision, State};

use super::node_fit;

/// What the node was sent, and what its pods refer to.
#[derive(Default)]
pub struct Assigned {
    sent: BTreeMap<Key, Sent>,
    /// Per pod: the revision its references were read at, and the references.
    references: BTreeMap<Key, (Revision, BTreeSet<Key>)>,
    /// Of the claims among the references.
    volumes: BTreeSet<Key>,
    pod_cidr: String,
    sealer: Option<Arc<dyn Sealer>>,
    /// The labels that the kubelet reported when it opened the session.
    pub reported_labels: Pairs,
}

struct Sent {
    name: pb::ObjectName,
    revision: Revision,
}

impl Assigned {
    /// `sealer` opens the Secrets.
    pub fn new(sealer: Option<Arc<dyn Sealer>>) -> Self {
        Self { sealer, ..Self::default() }
    }

    /// The complete assignment of `node` at this root.
    pub fn full(&mut self, root: &State, node: &str, epoch: u64) -> pb::Assignment {
        *self = Self { reported_labels: std::mem::take(&mut self.reported_labels), ..Self::new(self.sealer.take()) };
        let mut assignment = self.difference(root, node);
        assignment.epoch = epoch;
        assignment.full = true;
        assignment
    }

    /// What changed since the last call; `None` when nothing did.
    pub fn changes(&mut self, root: &State, node: &str, epoch: u64) -> Option<pb::Assignment> {
        let cidr = self.pod_cidr.clone();
        let mut assignment = self.difference(root, node);
        if assignment.objects.is_empty() && assignment.removed.is_empty() && assignment.pod_cidr == cidr {
            return None;
        }
        assignment.epoch = epoch;
        Some(assignment)
    }

    /// What the node's pods refer to, present or not.
    pub fn referred(&self) -> BTreeSet<Key> {
        self.references.values().flat_map(|(_, keys)| keys).chain(&self.volumes).cloned().collect()
    }

    fn difference(&mut self, root: &State, node: &str) -> pb::Assignment {
        let mut wanted: BTreeSet<Key> = root.on_node(node).cloned().collect();
        self.references.retain(|pod, _| wanted.contains(pod));
        let mut namespaces = BTreeSet::new();
        for pod in &wanted {
            namespaces.insert(pod.namespace.clone());
            let Some(record) = root.get(pod) else { continue };
            if self.references.get(pod).is_none_or(|(revision, _)| *revision != record.revision) {
                self.references.insert(pod.clone(), (record.revision, references(pod, record)));
            }
        }
        let claims = self.references.values().flat_map(|(_, keys)| keys).filter(|key| key.resource == storage::CLAIMS);
        self.volumes = claims.filter_map(|claim| storage::volume_of(root.get(claim)?)).collect();
        wanted.extend(self.referred());
        wanted.extend(storage::to_reclaim(root, node).into_iter().map(|(key, _)| key.clone()));
        for namespace in &namespaces {
            wanted.extend(root.list("", "services", Some(namespace)).map(|(key, _)| key.clone()));
        }
        if !namespaces.is_empty() {
            // Pods of every namespace are told where the API is.
            wanted.insert(Key::new("", "services", "default", "kubernetes"));
        }

        let mut assignment = pb::Assignment { revision: root.revision(), ..Default::default() };
        for key in &wanted {
            let Some(record) = root.get(key) else { continue };
            let sent = self.sent.get(key);
            if sent.is_some_and(|sent| sent.revision == record.revision) {
                continue;
            }
            // Another object under the same name: the old one is gone.
            if let Some(old) = sent.filter(|sent| sent.name.uid != record.header.uid) {
                assignment.removed.push(old.name.clone());
            }
            let opened = match seal::open(record, self.sealer.as_deref()) {
                Ok(opened) => opened,
                // The pods that need it wait, here or at a master that can open it.
                Err(why) => {
                    tracing::error!(%key, why, "a Secret cannot be sent to a node");
                    continue;
                }
            };
            let node_of_pod = if key.resource == "pods" { root.get(&Key::node(node)) } else { None };
            assignment.objects.push(pb::AssignedObject {
                node_fit: node_of_pod.and_then(|own| node_fit::check(record, node, own, &self.reported_labels)),
                name: Some(name_of(key, record)),
                revision: record.revision,
                json: opened.json().into(),
            });
            self.sent.insert(key.clone(), Sent { name: name_of(key, record), revision: record.revision });
        }
        self.sent.retain(|key, sent| {
            let stays = wanted.contains(key) && root.get(key).is_some();
            if !stays {
                assignment.removed.push(sent.name.clone());
            }
            stays
        });
        self.pod_cidr = pod_cidr(root, node);
        assignment.pod_cidr = self.pod_cidr.clone();
        assignment
    }
}

/// The CIDR that the leader allotted to the node; empty until then.
pub fn pod_cidr(root: &State, node: &str) -> String {
    root.get(&Key::node(node)).map(|record| control::emit::field(record, "spec.podCIDR").to_owned()).unwrap_or_default()
}

fn name_of(key: &Key, record: &Record) -> pb::ObjectName {
    pb::ObjectName {
        // A mirror is shown, not run.
        resource: if control::emit::is_mirror(record) { "mirrorpods".to_owned() } else { key.resource.clone() },
        namespace: key.namespace.clone(),
        name: key.name.clone(),
        uid: record.header.uid.clone(),
    }
}

/// The ConfigMaps, Secrets, claims and RuntimeClass that a pod names.
fn references(pod: &Key, record: &Record) -> BTreeSet<Key> {
    let found = objects::kinds::pod_references(&control::record::parse(record));
    let key = |resource: &'static str| move |name: String| Key::new("", resource, &pod.namespace, name);
    let config_maps = found.config_maps.into_iter().map(key("configmaps"));
    let class = found.runtime_class.map(|name| Key::new("node.k8s.io", "runtimeclasses", "", name));
    let claims = found.claims.into_iter().map(key(storage::CLAIMS));
    config_maps.chain(claims).chain(found.secrets.into_iter().map(key("secrets"))).chain(class).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use objects::Kinds;
    use serde_json::{Value, json};
    use state::{Command, EntryId, Op};

    fn put(root: &mut State, resource: &str, object: Value) {
        let group = if resource == "runtimeclasses" { "node.k8s.io" } else { "" };
        let kind = Kinds::builtin().by_resource(group, resource).unwrap();
        let put = control::record::put(kind, &object).unwrap();
        let command = Command { ops: vec![Op::put(put)], ..Command::default() };
        let applied = root.apply(EntryId { term: 1, index: root.revision() + 1 }, &command);
        assert_eq!(applied.outcome.refusal, None);
    }

    fn pod(name: &str, uid: &str, node: &str) -> Value {
        json!({"metadata": {"name": name, "namespace": "default", "uid": uid}, "spec": {
            "nodeName": node,
            "containers": [{"name": "c", "envFrom": [{"configMapRef": {"name": "settings"}}]}],
            "imagePullSecrets": [{"name": "key"}],
        }})
    }

    fn base() -> State {
        let mut root = State::default();
        put(&mut root, "namespaces", json!({"metadata": {"name": "default", "uid": "ns"}}));
        put(&mut root, "nodes", json!({"metadata": {"name": "n1", "uid": "n1"}, "spec": {"podCIDR": "10.244.1.0/24"}}));
        put(&mut root, "nodes", json!({"metadata": {"name": "n2", "uid": "n2"}}));
        root
    }

    fn names(assignment: &pb::Assignment) -> (Vec<String>, Vec<String>) {
        let text = |name: &pb::ObjectName| format!("{}/{}", name.resource, name.name);
        (
            assignment.objects.iter().filter_map(|object| object.name.as_ref()).map(text).collect(),
            assignment.removed.iter().map(text).collect(),
        )
    }

    #[test]
    fn a_node_gets_its_pods_with_what_they_refer_to_and_then_only_changes() {
        let mut root = base();
        put(
            &mut root,
            "configmaps",
            json!({"metadata": {"name": "settings", "namespace": "default", "uid": "cm"}, "data": {"a": "1"}}),
        );
        put(&mut root, "configmaps", json!({"metadata": {"name": "other", "namespace": "default", "uid": "cm2"}}));
        put(&mut root, "pods", pod("a", "a", "n1"));
        put(&mut root, "pods", pod("b", "b", "n2"));
        let mut assigned = Assigned::default();
        let full = assigned.full(&root, "n1", 3);
        assert_eq!(names(&full), (vec!["configmaps/settings".into(), "pods/a".into()], vec![]));
        assert_eq!(
            (full.full, full.epoch, full.revision, full.pod_cidr.as_str()),
            (true, 3, root.revision(), "10.244.1.0/24")
        );
        assert_eq!(assigned.changes(&root, "n1", 3), None);

        // A Secret that comes into being later, and a changed ConfigMap.
        put(&mut root, "secrets", json!({"metadata": {"name": "key", "namespace": "default", "uid": "s"}}));
        put(
            &mut root,
            "configmaps",
            json!({"metadata": {"name": "settings", "namespace": "default", "uid": "cm"}, "data": {"a": "2"}}),
        );
        let changes = assigned.changes(&root, "n1", 3).unwrap();
        assert_eq!(names(&changes), (vec!["configmaps/settings".into(), "secrets/key".into()], vec![]));
        assert!(!changes.full);

        // The pod goes, and so does what only it referred to.
        let delete = Command { ops: vec![Op::delete(Key::new("", "pods", "default", "a"))], ..Command::default() };
        root.apply(EntryId { term: 1, index: 99 }, &delete);
        let changes = assigned.changes(&root, "n1", 3).unwrap();
        assert_eq!(
            names(&changes),
            (vec![], vec!["configmaps/settings".into(), "pods/a".into(), "secrets/key".into()])
        );
    }

    #[test]
    fn a_pending_pod_is_checked_against_the_labels_and_taints_of_its_node() {
        let mut root = base();
        let taint = |key: &str, effect: &str| json!({"key": key, "effect": effect});
        let taints = [
            taint("dedicated", "NoExecute"),
            taint("cordoned", "NoSchedule"),
            taint("node.kubernetes.io/unreachable", "NoExecute"),
        ];
        let metadata = json!({"name": "n3", "uid": "n3", "labels": {"disk": "ssd"}});
        put(&mut root, "nodes", json!({"metadata": metadata, "spec": {"taints": taints}}));
        let cases = [
            ("a", json!({"disk": "ssd"}), "dedicated", "Pending", Some("")),
            ("b", json!({"disk": "hdd"}), "dedicated", "Pending", Some("NodeAffinity")),
            ("c", json!({"disk": "ssd", "kubernetes.io/arch": "arm64"}), "dedicated", "Pending", Some("")),
            ("d", json!({}), "other", "Pending", Some("TaintToleration")),
            ("e", json!({"disk": "hdd"}), "other", "Running", None),
        ];
        for (name, selector, tolerated, phase, _) in &cases {
            let mut pod = pod(name, name, "n3");
            pod["spec"]["nodeSelector"] = selector.clone();
            pod["spec"]["tolerations"] = json!([{"key": tolerated, "operator": "Exists"}]);
            pod["status"] = json!({"phase": phase});
            put(&mut root, "pods", pod);
        }
        let hello = json!({"metadata": {"labels": {"kubernetes.io/arch": "arm64"}}}).to_string();
        let mut assigned =
            Assigned { reported_labels: node_fit::reported_labels(hello.as_bytes()), ..Assigned::default() };
        let full = assigned.full(&root, "n3", 1);
        let reasons = full.objects.iter().map(|object| object.node_fit.as_ref().map(|fit| fit.reason.as_str()));
        assert_eq!(Vec::from_iter(reasons), cases.map(|case| case.4));
    }

    #[test]
    fn a_runtime_class_comes_with_its_pods() {
        let mut root = base();
        put(&mut root, "runtimeclasses", json!({"metadata": {"name": "sealed", "uid": "rc"}, "handler": "runsc"}));
        let mut sealed = pod("a", "a", "n1");
        sealed["spec"]["runtimeClassName"] = "sealed".into();
        put(&mut root, "pods", sealed);
        let full = Assigned::default().full(&root, "n1", 1);
        assert_eq!(names(&full).0, ["pods/a", "runtimeclasses/sealed"]);
    }

    #[test]
    fn a_pod_replaced_under_its_name_is_removed_and_sent() {
        let mut root = base();
        put(&mut root, "pods", pod("a", "old", "n1"));
        let mut assigned = Assigned::default();
        assigned.full(&root, "n1", 1);
        let key = Key::new("", "pods", "default", "a");
        root.apply(EntryId { term: 1, index: 98 }, &Command { ops: vec![Op::delete(key)], ..Command::default() });
        put(&mut root, "pods", pod("a", "new", "n1"));
        let changes = assigned.changes(&root, "n1", 1).unwrap();
        assert_eq!(changes.removed[0].uid, "old");
        assert_eq!(changes.objects[0].name.as_ref().unwrap().uid, "new");
    }
}
