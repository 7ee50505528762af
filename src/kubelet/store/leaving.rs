//! The pods that must stop but may still run, and the rule by which other pods wait for them. The masters forget such a
//! pod after a forced deletion or a restore, so only the node can keep its successor from running beside it.
//!
//! **Invariant:** a pod waits only for leaving pods, and a leaving pod waits for nothing, so there is no deadlock. Pods
//! that should all run share what the masters have let them share.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1 as core;
use objects::sharing::SharingMode;
use objects::typed::{TypedJson, items, text};
use rpc::pb;
use serde::{Deserialize, Serialize};

use super::Store;
use super::checkpoint::{CachedObject, PodCheckpoint};
use super::shared_storage::SharedWrites;
use crate::spec::{podspec, security};

/// Why a pod must stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Departure {
    /// The pod is being deleted.
    Deleted,
    /// The pod was deleted without a grace period.
    ForceDeleted,
    /// The state of a new epoch lacks the pod, or the Node was deleted. No controller has ordered the pod's end and its
    /// successor's start.
    Lost,
}

/// A pod that must stop, and whose worker has not yet seen that it has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeavingPod {
    /// Namespace of the pod.
    pub namespace: String,
    /// Name of the pod.
    pub name: String,
    /// What no starting pod may use, each as a phrase such as `the claim default/data`. It is `None` if the pod's spec
    /// is not known, and then all pods of its namespace wait.
    pub held: Option<BTreeSet<String>>,
    /// What a pod on another node could write too.
    #[serde(default, skip_serializing_if = "SharedWrites::is_empty")]
    pub shared_writes: SharedWrites,
}

/// What a pod uses that its successor would use too.
#[derive(Debug, Default)]
struct Footprint {
    /// Its name, and the single-writer claims that it can write, with the storage behind them.
    exclusive: BTreeSet<String>,
    /// The other storage that it can write, its host ports and its workload.
    shared: BTreeSet<String>,
}

/// The assigned objects, and those that the current assignment has just removed.
pub(super) struct Objects<'a> {
    pub store: &'a Store,
    pub removed: &'a [CachedObject],
}

impl Objects<'_> {
    pub fn get<T: TypedJson>(&self, resource: &str, namespace: &str, name: &str) -> Option<T> {
        let is_named = |one: &&CachedObject| one.resource == resource && one.namespace == namespace && one.name == name;
        match self.removed.iter().find(is_named) {
            Some(object) => object.decode().ok(),
            None => self.store.object(resource, namespace, name),
        }
    }
}

impl Footprint {
    fn new(pod: &core::Pod, objects: &Objects<'_>) -> Self {
        let namespace = podspec::namespace(pod);
        let mut footprint = Self::default();
        footprint.exclusive.insert(format!("the name {namespace}/{}", podspec::name(pod)));
        footprint.shared.extend(workload(pod).map(|name| format!("the workload {namespace}/{name}")));
        for port in podspec::host_ports(pod) {
            footprint.shared.insert(format!("the host port {}/{}", port.host, port.protocol));
        }

        let written = written_volumes(pod);
        for volume in pod.spec.iter().flat_map(|spec| items(&spec.volumes)) {
            let is_written = written.contains(volume.name.as_str());
            if let Some(source) = &volume.persistent_volume_claim {
                let is_written = is_written && source.read_only != Some(true);
                footprint.add_claim(namespace, &source.claim_name, is_written, objects);
            } else if is_written {
                footprint.shared.extend(volume.host_path.as_ref().map(|host| host_path(&host.path)));
                footprint.shared.extend(volume.nfs.as_ref().map(nfs_export));
            }
        }
        footprint
    }

    fn add_claim(&mut self, namespace: &str, name: &str, is_written: bool, objects: &Objects<'_>) {
        let claim: Option<core::PersistentVolumeClaim> = objects.get("persistentvolumeclaims", namespace, name);
        // As on the masters, a claim that is missing counts as ReadWriteOnce.
        let target = match claim.as_ref().map_or(SharingMode::OneNode, SharingMode::from_claim) {
            SharingMode::OnePod => &mut self.exclusive,
            _ if !is_written => return,
            SharingMode::OneNode => &mut self.exclusive,
            SharingMode::Any => &mut self.shared,
        };
        target.insert(format!("the claim {namespace}/{name}"));

        let Some(volume_name) = claim.and_then(|claim| claim.spec?.volume_name) else { return };
        let volume: Option<core::PersistentVolume> = objects.get("persistentvolumes", "", &volume_name);
        let Some(spec) = volume.and_then(|volume| volume.spec) else { return };
        target.extend(spec.csi.map(|csi| format!("the volume {} of {}", csi.volume_handle, csi.driver)));
        target.extend(spec.host_path.map(|host| host_path(&host.path)));
        target.extend(spec.local.map(|local| host_path(&local.path)));
        target.extend(spec.nfs.as_ref().map(nfs_export));
    }

    fn into_all(mut self) -> BTreeSet<String> {
        self.exclusive.append(&mut self.shared);
        self.exclusive
    }
}

fn host_path(path: &str) -> String {
    format!("the host path {}", path.trim_end_matches('/'))
}

fn nfs_export(source: &core::NFSVolumeSource) -> String {
    format!("the export {}:{}", source.server, source.path.trim_end_matches('/'))
}

/// Returns the names of the volumes that a container mounts writable or uses as a device.
pub(super) fn written_volumes(pod: &core::Pod) -> BTreeSet<&str> {
    let mut names = BTreeSet::new();
    for container in security::containers(pod) {
        let mounts = items(&container.volume_mounts).iter().filter(|mount| mount.read_only != Some(true));
        names.extend(mounts.map(|mount| mount.name.as_str()));
        names.extend(items(&container.volume_devices).iter().map(|device| device.name.as_str()));
    }
    names
}

/// Returns the name of the pod's controller, or of its Deployment. A StatefulSet's pods replace each other by name.
fn workload(pod: &core::Pod) -> Option<&str> {
    let owner = items(&pod.metadata.owner_references).iter().find(|owner| owner.controller == Some(true))?;
    if owner.kind == "StatefulSet" {
        return None;
    }
    let hash = pod.metadata.labels.as_ref().and_then(|labels| labels.get("pod-template-hash"));
    let deployment = hash.and_then(|hash| owner.name.strip_suffix(hash.as_str())?.strip_suffix('-'));
    Some(deployment.unwrap_or(&owner.name))
}

impl LeavingPod {
    /// Describes a pod that must stop. `removed` holds the objects that have left the assignment together with it.
    pub fn new(pod: &core::Pod, departure: Departure, store: &Store, removed: &[CachedObject]) -> Self {
        let footprint = Footprint::new(pod, &Objects { store, removed });
        let held = match departure {
            Departure::Deleted | Departure::ForceDeleted => footprint.exclusive,
            Departure::Lost => footprint.into_all(),
        };
        let shared_writes = SharedWrites::new(pod, store, removed);
        Self { held: Some(held), shared_writes, ..Self::unknown(podspec::namespace(pod), text(&pod.metadata.name)) }
    }

    /// Describes a pod whose spec is not known.
    pub fn unknown(namespace: &str, name: &str) -> Self {
        Self {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            held: None,
            shared_writes: SharedWrites::default(),
        }
    }

    /// Returns what this pod holds of that which a pod of `namespace` would use.
    fn conflict<'a>(&self, namespace: &str, used: &'a BTreeSet<String>) -> Option<&'a str> {
        match &self.held {
            Some(held) => used.iter().find(|one| held.contains(*one)).map(String::as_str),
            None if self.namespace == namespace => Some("the same volumes"),
            None => None,
        }
    }
}

impl Store {
    /// Returns a message that names the leaving pod for which `pod` must wait, if there is one.
    pub fn predecessor(&self, pod: &core::Pod) -> Option<String> {
        let has_leaving_pods = self.read_checkpoint(|checkpoint| !checkpoint.leaving.is_empty());
        if !has_leaving_pods || state::mutants::is_chosen("no-wait-for-predecessor") {
            return None;
        }

        let used = Footprint::new(pod, &Objects { store: self, removed: &[] }).into_all();
        self.read_checkpoint(|checkpoint| {
            let mut others = checkpoint.leaving.iter().filter(|(uid, _)| *uid != podspec::uid(pod));
            others.find_map(|(uid, other)| {
                let held = other.conflict(podspec::namespace(pod), &used)?;
                let LeavingPod { namespace, name, .. } = other;
                Some(format!("Waiting for the earlier pod {namespace}/{name} (UID {uid}) to stop; it may use {held}"))
            })
        })
    }

    /// Returns the leaving pods that the assignment lacks, and of which the masters therefore know nothing.
    pub fn stray_pods(&self) -> pb::StrayPods {
        let state = self.state();
        let mut pods = Vec::new();
        for (uid, pod) in &state.checkpoint.leaving {
            let key = ("pods".to_owned(), pod.namespace.clone(), pod.name.clone());
            let is_assigned = state.objects.get(&key).is_some_and(|object| object.uid == *uid);
            let has_ended = state.checkpoint.pods.get(uid).is_some_and(PodCheckpoint::is_terminated);
            if is_assigned || has_ended {
                continue;
            }
            pods.push(pb::StrayPod {
                namespace: pod.namespace.clone(),
                name: pod.name.clone(),
                uid: uid.clone(),
                writes_shared_storage: pod.held.is_none() || !pod.shared_writes.is_empty(),
                claims: pod.shared_writes.claims.iter().cloned().collect(),
            });
        }
        pb::StrayPods { epoch: state.checkpoint.epoch, pods }
    }

    /// Records that a pod has stopped or should run after all, and wakes the pods that wait.
    pub fn clear_leaving(&self, uid: &str) {
        let was_leaving = self.state().checkpoint.leaving.remove(uid).is_some();
        if was_leaving {
            self.checkpoint_dirty.notify_one();
            self.pod_left.send_replace(());
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::Departure::{Deleted, ForceDeleted, Lost};
    use super::*;
    use crate::store::checkpoint::KubeletCheckpoint;

    fn object(resource: &str, namespace: &str, name: &str, spec: Value) -> CachedObject {
        CachedObject {
            resource: resource.into(),
            namespace: namespace.into(),
            name: name.into(),
            uid: name.into(),
            revision: 1,
            json: (&json!({"metadata": {"name": name}, "spec": spec})).into(),
            node_fit: None,
            proof: String::new(),
        }
    }

    fn store() -> Store {
        let claim = |name: &str, mode: &str, volume: &str| {
            object("persistentvolumeclaims", "default", name, json!({"accessModes": [mode], "volumeName": volume}))
        };
        let objects = vec![
            claim("once", "ReadWriteOnce", "disk"),
            claim("rebound", "ReadWriteOnce", "disk"),
            claim("once-pod", "ReadWriteOncePod", "other"),
            claim("many", "ReadWriteMany", "share"),
            object("persistentvolumes", "", "disk", json!({"local": {"path": "/disk"}})),
        ];
        Store::new(KubeletCheckpoint { objects, ..Default::default() }, "n", Default::default(), 1)
    }

    fn named(name: &str) -> Value {
        json!({"metadata": {"name": name, "namespace": "default"}, "spec": {"containers": [{"name": "c"}]}})
    }

    fn mounting(mut volume: Value, read_only: bool) -> Value {
        let mut pod = named("");
        volume["name"] = "v".into();
        pod["spec"]["volumes"] = json!([volume]);
        pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v", "readOnly": read_only}]);
        pod
    }

    fn owned(kind: &str, owner: &str, hash: &str) -> Value {
        let mut pod = named("");
        let owner = json!({"apiVersion": "apps/v1", "kind": kind, "name": owner, "uid": owner, "controller": true});
        pod["metadata"]["ownerReferences"] = json!([owner]);
        pod["metadata"]["labels"] = json!({"pod-template-hash": hash});
        pod
    }

    /// Gives the pod a UID, which is also its name unless it has one.
    fn decode(mut pod: Value, uid: &str) -> core::Pod {
        pod["metadata"]["uid"] = uid.into();
        if pod["metadata"]["name"] == "" {
            pod["metadata"]["name"] = uid.into();
        }
        serde_json::from_value(pod).expect("a pod")
    }

    #[test]
    fn a_pod_waits_for_the_leaving_pods_whose_place_it_takes() {
        let writer = |claim: &str| mounting(json!({"persistentVolumeClaim": {"claimName": claim}}), false);
        let reader = |claim: &str| mounting(json!({"persistentVolumeClaim": {"claimName": claim}}), true);
        let host = |path: &str, read_only: bool| mounting(json!({"hostPath": {"path": path}}), read_only);
        let mut port = named("");
        port["spec"]["containers"][0]["ports"] = json!([{"containerPort": 1, "hostPort": 80}]);
        let mut elsewhere = named("db-0");
        elsewhere["metadata"]["namespace"] = "other".into();

        let always: &[Departure] = &[Deleted, ForceDeleted, Lost];
        let after_restore: &[Departure] = &[Lost];
        let never: &[Departure] = &[];
        for (old, new, expected) in [
            (named("db-0"), named("db-0"), always),
            (named("db-0"), named("db-1"), never),
            (named("db-0"), elsewhere, never),
            (writer("once"), writer("once"), always),
            (writer("once"), writer("rebound"), always),
            (writer("once"), host("/disk/", false), always),
            (writer("missing"), writer("missing"), always),
            (writer("once"), writer("once-pod"), never),
            (writer("once"), reader("once"), never),
            (reader("once"), writer("once"), never),
            (reader("once-pod"), reader("once-pod"), always),
            (writer("many"), writer("many"), after_restore),
            (host("/data", false), host("/data", false), after_restore),
            (host("/etc/localtime", true), host("/etc/localtime", true), never),
            (port.clone(), port, after_restore),
            (owned("ReplicaSet", "web-1", "1"), owned("ReplicaSet", "web-2", "2"), after_restore),
            (owned("ReplicaSet", "web-1", "1"), owned("ReplicaSet", "api-1", "1"), never),
            (owned("StatefulSet", "db", "1"), owned("StatefulSet", "db", "1"), never),
        ] {
            for &departure in always {
                let store = store();
                let leaving = LeavingPod::new(&decode(old.clone(), "old"), departure, &store, &[]);
                store.update_checkpoint(|checkpoint, _| checkpoint.leaving.insert("old".into(), leaving));
                let waits = store.predecessor(&decode(new.clone(), "new")).is_some();
                assert_eq!(waits, expected.contains(&departure), "{departure:?}: {old} and {new}");
                assert_eq!(store.predecessor(&decode(old.clone(), "old")), None, "no pod waits for itself");
            }
        }
    }
}
