//! Decides whether another node may run a pod's successor, and whether the pod must therefore wait before it starts.
//!
//! **Invariant:** the rules apply only to a pod without a running container, so they never stop one.

use k8s_openapi::api::core::v1 as core;
use objects::local_data::{self, LocalData};
use objects::typed::items;

use crate::spec::env::ObjectSource;
use crate::spec::podspec;
use crate::store::Store;
use crate::store::shared_storage::SharedWrites;

const WAITING_FOR_MASTER: &str = "Waiting for a master to confirm that no other node runs this pod's replacement";

/// Returns why a pod must not start, if it must not. `is_confirmed` says whether it is known to be this node's since
/// the kubelet started: a master has sent an assignment, or the pod was found running.
pub fn reason_to_wait(store: &Store, pod: &core::Pod, is_confirmed: bool) -> Option<String> {
    let hold = store.writer_hold(podspec::namespace(pod));
    if is_confirmed && hold.is_none() {
        return None;
    }
    if podspec::is_static(pod) || controller_kind(pod) == Some("DaemonSet") || store.may_overlap(pod) {
        return None;
    }

    let is_shared_writer = !SharedWrites::new(pod, store, &[]).is_empty();
    if is_shared_writer && hold.is_some() {
        return hold;
    }
    let data = local_data_of(store, pod);
    if is_confirmed || matches!(data, Some(LocalData::Claim(_))) {
        return None;
    }
    // A user can replace any pod by hand, which does harm only on shared storage.
    if is_shared_writer || is_replaceable(pod, data.as_ref(), &store.node_name) {
        return Some(WAITING_FOR_MASTER.to_owned());
    }
    None
}

/// Returns the first of the local data that a pod would still have after a reboot.
pub fn local_data_of(store: &Store, pod: &core::Pod) -> Option<LocalData> {
    let objects = store.source(podspec::namespace(pod));
    let node = &store.node_name;
    let is_local_claim =
        |claim: &str| objects.volume(claim).is_some_and(|one| local_data::is_on_node(&one, node, node));
    local_data::list(pod, is_local_claim).into_iter().find(LocalData::outlasts_reboot)
}

/// Returns whether a controller can replace the pod by one that does not run on `node`. `data` is its
/// [`local_data_of`].
pub fn is_replaceable(pod: &core::Pod, data: Option<&LocalData>, node: &str) -> bool {
    let has_controller = controller_kind(pod).is_some_and(|kind| kind != "DaemonSet");
    has_controller && !matches!(data, Some(LocalData::Claim(_))) && !selects_only(pod, node)
}

fn controller_kind(pod: &core::Pod) -> Option<&str> {
    let owner = items(&pod.metadata.owner_references).iter().find(|owner| owner.controller == Some(true))?;
    Some(&owner.kind)
}

/// Returns whether the node selector or the required node affinity of a pod names only this node.
fn selects_only(pod: &core::Pod, node: &str) -> bool {
    let Some(spec) = &pod.spec else { return false };
    let affinity = spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
    let required = affinity.and_then(|one| one.required_during_scheduling_ignored_during_execution.as_ref());
    spec.node_selector.as_ref().is_some_and(|labels| labels.contains_key("kubernetes.io/hostname"))
        || required.is_some_and(|selector| local_data::selects_only_node(selector, node, node))
}

#[cfg(test)]
mod tests {
    use rpc::markers;
    use serde_json::{Value, json};

    use super::*;
    use crate::store::checkpoint::{CachedObject, KubeletCheckpoint};

    /// Returns an object whose UID is its name.
    fn object(resource: &str, namespace: &str, name: &str, json: Value) -> CachedObject {
        let resource = resource.into();
        let namespace = namespace.into();
        let json = (&json).into();
        CachedObject {
            resource,
            namespace,
            name: name.into(),
            uid: name.into(),
            revision: 1,
            json,
            node_fit: None,
            proof: String::new(),
        }
    }

    /// Returns a store with the claims `local`, `once` and `many`, in which only the pod `replica` may overlap.
    fn store(has_hold: bool) -> Store {
        let field = json!({"key": "metadata.name", "operator": "In", "values": ["n"]});
        let affinity = json!({"required": {"nodeSelectorTerms": [{"matchFields": [field]}]}});
        let mut objects = vec![object(markers::OVERLAP, "default", "replica", json!(true))];
        for (name, mode, affinity) in [
            ("local", "ReadWriteOnce", affinity),
            ("once", "ReadWriteOnce", Value::Null),
            ("many", "ReadWriteMany", Value::Null),
        ] {
            let claim = json!({"metadata": {"uid": name}, "spec": {"accessModes": [mode], "volumeName": name}});
            objects.push(object("persistentvolumeclaims", "default", name, claim));
            let volume = json!({"spec": {"claimRef": {"uid": name}, "nodeAffinity": affinity}});
            objects.push(object("persistentvolumes", "", name, volume));
        }
        if has_hold {
            objects.push(object(markers::WRITER_HOLD, "default", "default", json!("a restore")));
        }
        Store::new(KubeletCheckpoint { objects, ..Default::default() }, "n", Default::default(), 1)
    }

    fn pod(kind: &str, mut volume: Value) -> Value {
        volume["name"] = "v".into();
        let owner = json!({"apiVersion": "v", "kind": kind, "name": "o", "uid": "o", "controller": !kind.is_empty()});
        let container = json!({"name": "c", "volumeMounts": [{"name": "v", "mountPath": "/v"}]});
        json!({"metadata": {"namespace": "default", "name": "p", "uid": "p", "ownerReferences": [owner]},
            "spec": {"volumes": [volume], "containers": [container]}})
    }

    #[test]
    fn a_pod_waits_for_a_master_or_after_a_restore_only_if_it_could_run_twice() {
        let claim = |name: &str| json!({"persistentVolumeClaim": {"claimName": name}});
        let named = |mut pod: Value, uid: &str| {
            pod["metadata"]["name"] = "replica".into();
            pod["metadata"]["uid"] = uid.into();
            pod
        };
        let pinned = |mut pod: Value| {
            pod["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": "n"});
            pod
        };
        let read_only = json!({"persistentVolumeClaim": {"claimName": "many", "readOnly": true}});
        let nfs = json!({"nfs": {"server": "s", "path": "/"}});
        let mut static_pod = pod("", nfs.clone());
        static_pod["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "hash"});

        // Whether the pod waits without a master, and whether it waits after a restore.
        for (pod, expected) in [
            (pod("ReplicaSet", json!({})), (true, false)),
            (pod("Job", json!({})), (true, false)),
            (pod("ReplicaSet", json!({"hostPath": {"path": "/srv"}})), (true, false)),
            (pod("ReplicaSet", read_only.clone()), (true, false)),
            (pod("ReplicaSet", claim("once")), (true, true)),
            (pod("ReplicaSet", claim("many")), (true, true)),
            (pod("StatefulSet", claim("once")), (true, true)),
            (pod("StatefulSet", claim("many")), (true, true)),
            (pod("StatefulSet", claim("unknown")), (true, true)),
            (pod("StatefulSet", claim("local")), (false, false)),
            (named(pod("ReplicaSet", claim("many")), "replica"), (false, false)),
            (named(pod("ReplicaSet", claim("many")), "another"), (true, true)),
            (pinned(pod("ReplicaSet", json!({}))), (false, false)),
            (pinned(pod("ReplicaSet", claim("many"))), (true, true)),
            (pod("DaemonSet", claim("many")), (false, false)),
            (pod("", json!({})), (false, false)),
            (pod("", read_only), (false, false)),
            (pod("", nfs), (true, true)),
            (static_pod, (false, false)),
        ] {
            let decoded = serde_json::from_value(pod.clone()).expect("a pod");
            let waits = |has_hold, is_confirmed| reason_to_wait(&store(has_hold), &decoded, is_confirmed).is_some();
            assert_eq!((waits(false, false), waits(true, true)), expected, "{pod}");
            assert!(!waits(false, true), "{pod}");
        }
    }
}
