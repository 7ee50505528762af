//! Queues the kubelet's writes to the masters: pod statuses, pod and volume removals, mirror pods, the Node status, the
//! state of CSI volumes and Events.
//!
//! `session` sends them. **Invariants:** only the newest status of each pod is queued. Nothing is lost while no master
//! responds, except the oldest Events beyond `MAX_QUEUED_EVENTS`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use parking_lot::Mutex;
use rpc::pb;
use tokio::sync::Notify;

/// Maximum number of Events queued for the masters. The oldest is dropped first.
pub const MAX_QUEUED_EVENTS: usize = 512;
/// Maximum size of a pod status, in bytes. Masters store no larger object, and a much larger message would break every
/// session.
const MAX_STATUS_BYTES: usize = 1536 * 1024;

/// Identifies a queued or in-flight write to the masters. A newer write with the same key replaces a queued one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum UpdateKey {
    /// The status of this Node.
    Node,
    /// The status of the pod with this UID.
    Status(String),
    /// The report that the pod with this UID has been removed from the node.
    PodRemoved(String),
    /// The mirror pod with this `namespace/name`.
    Mirror(String),
    /// The report that the data of the volume with this UID has been deleted.
    Volume(String),
    /// The report that the storage of the volume with this UID exists.
    VolumeCreated(String),
    /// The list of this node's CSI drivers.
    CsiDrivers,
    /// The list of the attachable volumes that this node uses.
    VolumesInUse,
    /// The list of the pods that may run on this node although its assignment lacks them.
    StrayPods,
    /// The list of the folders of this node's local volumes.
    VolumeFolders,
    /// The progress of expanding the volume of the claim with this UID.
    ClaimExpansion(String),
    /// The state of the spare copy for the workload with this UID.
    SpareCopy(String),
    /// The Event object with this name.
    Event(String),
}

#[derive(Debug, Default)]
struct PendingUpdates {
    node: Option<Bytes>,
    statuses: BTreeMap<String, pb::PodStatus>,
    removed_pods: BTreeMap<String, pb::PodGone>,
    mirrors: BTreeMap<String, pb::Mirror>,
    volumes: BTreeSet<String>,
    storage: BTreeMap<UpdateKey, pb::write::Write>,
    /// The newest lists of CSI drivers, volumes in use, stray pods and volume folders, which every session sends.
    storage_lists: BTreeMap<UpdateKey, pb::write::Write>,
    events: VecDeque<(String, Bytes)>,
}

/// Queue of status updates and Events that the kubelet has yet to send to a master.
#[derive(Debug, Default)]
pub struct Outbox {
    queues: Mutex<PendingUpdates>,
    changed: Notify,
}

/// A write to the masters, with the key that identifies it in the outbox.
pub type OutboxEntry = (UpdateKey, pb::write::Write);

impl Outbox {
    fn with<T>(&self, change: impl FnOnce(&mut PendingUpdates) -> T) -> T {
        change(&mut self.queues.lock())
    }

    /// Queues the Node object, replacing a queued one.
    pub fn push_node_status(&self, json: Bytes) {
        self.with(|queues| queues.node = Some(json));
        self.changed.notify_one();
    }

    /// Queues a pod's status, unless it is too large to be stored.
    pub fn push_pod_status(&self, status: pb::PodStatus) {
        if status.status_json.len() > MAX_STATUS_BYTES {
            let namespace = &status.namespace;
            let pod = &status.name;
            tracing::warn!(namespace, pod, limit_bytes = MAX_STATUS_BYTES, "the pod's status is too large to report");
            return;
        }
        self.with(|queues| queues.statuses.insert(status.uid.clone(), status));
        self.changed.notify_one();
    }

    /// Queues the report that a pod has been removed from the node.
    pub fn push_pod_removed(&self, gone: pb::PodGone) {
        self.with(|queues| queues.removed_pods.insert(gone.uid.clone(), gone));
        self.changed.notify_one();
    }

    /// Queues the report that a volume's data was deleted. It is not requeued on failure, because the reclaim loop
    /// repeats it while the volume is assigned.
    pub fn push_volume_removed(&self, uid: String) {
        self.with(|queues| queues.volumes.insert(uid));
        self.changed.notify_one();
    }

    /// Queues the report that a volume's storage exists. It is not requeued on failure, because the volume monitor
    /// repeats it while it is true.
    pub fn push_volume_created(&self, volume: pb::VolumeCreated) {
        let key = UpdateKey::VolumeCreated(volume.uid.clone());
        self.with(|queues| queues.storage.insert(key, pb::write::Write::VolumeCreated(volume)));
        self.changed.notify_one();
    }

    /// Queues the state of a spare copy. It is not requeued on failure, because it is repeated until the masters agree.
    pub fn push_spare_copy(&self, copy: pb::SpareCopy) {
        let key = UpdateKey::SpareCopy(copy.workload.clone());
        self.with(|queues| queues.storage.insert(key, pb::write::Write::SpareCopy(copy)));
        self.changed.notify_one();
    }

    /// Queues the complete list of the node's CSI drivers, if it has changed.
    pub fn push_csi_drivers(&self, drivers: Vec<pb::CsiDriver>) {
        let write = pb::write::Write::CsiDrivers(pb::CsiDrivers { drivers });
        self.push_storage_list(UpdateKey::CsiDrivers, write);
    }

    /// Queues the complete list of the attachable volumes that the node uses, if it has changed.
    pub fn push_volumes_in_use(&self, names: Vec<String>) {
        let write = pb::write::Write::VolumesInUse(pb::VolumesInUse { names });
        self.push_storage_list(UpdateKey::VolumesInUse, write);
    }

    /// Queues the complete list of the node's stray pods, if it or its epoch has changed.
    pub fn push_stray_pods(&self, pods: pb::StrayPods) {
        self.push_storage_list(UpdateKey::StrayPods, pb::write::Write::StrayPods(pods));
    }

    /// Queues the complete list of the folders of local volumes, if it has changed.
    pub fn push_volume_folders(&self, folders: Vec<pb::VolumeFolder>) {
        self.push_storage_list(
            UpdateKey::VolumeFolders,
            pb::write::Write::VolumeFolders(pb::VolumeFolders { folders }),
        );
    }

    fn push_storage_list(&self, key: UpdateKey, write: pb::write::Write) {
        self.with(|queues| {
            if queues.storage_lists.insert(key.clone(), write.clone()).as_ref() != Some(&write) {
                queues.storage.insert(key, write);
            }
        });
        self.changed.notify_one();
    }

    /// Queues all complete lists again. The next master may have been restored from a snapshot.
    pub fn repeat_storage_lists(&self) {
        self.with(|queues| queues.storage.extend(queues.storage_lists.clone()));
        self.changed.notify_one();
    }

    /// Queues the progress of a volume's expansion, replacing a queued report for the same claim.
    pub fn push_claim_expansion(&self, expansion: pb::ClaimExpansion) {
        let key = UpdateKey::ClaimExpansion(expansion.uid.clone());
        self.with(|queues| queues.storage.insert(key, pb::write::Write::ClaimExpansion(expansion)));
        self.changed.notify_one();
    }

    /// Queues an update of a static pod's mirror pod.
    pub fn push_mirror_pod(&self, mirror: pb::Mirror) {
        self.with(|queues| queues.mirrors.insert(format!("{}/{}", mirror.namespace, mirror.name), mirror));
        self.changed.notify_one();
    }

    /// Drops the queued writes for a pod that no longer exists on the masters.
    pub fn forget(&self, uid: &str) {
        self.with(|queues| {
            queues.statuses.remove(uid);
            queues.removed_pods.remove(uid);
        });
    }

    /// Queues an Event, replacing a queued one with the same name. Drops the oldest Event if the queue is full.
    pub fn push_event(&self, name: String, json: Bytes) {
        self.with(|queues| {
            queues.events.retain(|(known, _)| *known != name);
            if queues.events.len() >= MAX_QUEUED_EVENTS {
                queues.events.pop_front();
            }
            queues.events.push_back((name, json));
        });
        self.changed.notify_one();
    }

    /// Removes and returns the next write whose key is not in flight, because a master may apply concurrent writes in
    /// any order. Statuses are sent before Events, and a pod's last status before its removal.
    pub fn take(&self, in_flight: &BTreeSet<UpdateKey>) -> Option<OutboxEntry> {
        use pb::write::Write as W;
        self.with(|queues| {
            if !in_flight.contains(&UpdateKey::Node)
                && let Some(json) = queues.node.take()
            {
                return Some((UpdateKey::Node, W::NodeStatus(json)));
            }
            if let Some(key) = queues.storage.keys().find(|key| !in_flight.contains(*key)).cloned() {
                return queues.storage.remove_entry(&key);
            }
            let free = |uid: &&String| !in_flight.contains(&UpdateKey::Status((*uid).clone()));
            let status = queues.statuses.keys().find(free).cloned();
            if let Some((uid, status)) = status.and_then(|uid| queues.statuses.remove_entry(&uid)) {
                return Some((UpdateKey::Status(uid), W::PodStatus(status)));
            }
            let gone = queues
                .removed_pods
                .keys()
                .find(|uid| free(uid) && !in_flight.contains(&UpdateKey::PodRemoved((*uid).clone())))
                .cloned();
            if let Some((uid, gone)) = gone.and_then(|uid| queues.removed_pods.remove_entry(&uid)) {
                return Some((UpdateKey::PodRemoved(uid), W::PodGone(gone)));
            }
            let mirror =
                queues.mirrors.keys().find(|name| !in_flight.contains(&UpdateKey::Mirror((*name).clone()))).cloned();
            if let Some((name, mirror)) = mirror.and_then(|name| queues.mirrors.remove_entry(&name)) {
                return Some((UpdateKey::Mirror(name), W::Mirror(mirror)));
            }
            if let Some(uid) = queues.volumes.pop_first() {
                return Some((UpdateKey::Volume(uid.clone()), W::VolumeGone(uid)));
            }
            let at = queues.events.iter().position(|(name, _)| !in_flight.contains(&UpdateKey::Event(name.clone())))?;
            let (name, json) = queues.events.remove(at)?;
            Some((UpdateKey::Event(name), W::Event(json)))
        })
    }

    /// Requeues a write that could not be delivered, unless a newer one is queued.
    pub fn requeue(&self, (key, write): OutboxEntry) {
        use pb::write::Write as W;
        self.with(|queues| match (key, write) {
            (UpdateKey::Node, W::NodeStatus(json)) => {
                queues.node.get_or_insert(json);
            }
            (UpdateKey::Status(uid), W::PodStatus(status)) => {
                queues.statuses.entry(uid).or_insert(status);
            }
            (UpdateKey::Mirror(name), W::Mirror(mirror)) => {
                queues.mirrors.entry(name).or_insert(mirror);
            }
            (UpdateKey::PodRemoved(uid), W::PodGone(gone)) => {
                queues.removed_pods.entry(uid).or_insert(gone);
            }
            (
                key,
                write @ (W::CsiDrivers(_)
                | W::VolumesInUse(_)
                | W::StrayPods(_)
                | W::VolumeFolders(_)
                | W::ClaimExpansion(_)),
            ) => {
                queues.storage.entry(key).or_insert(write);
            }
            (UpdateKey::Event(name), W::Event(json))
                if queues.events.len() < MAX_QUEUED_EVENTS
                    && !queues.events.iter().any(|(known, _)| *known == name) =>
            {
                queues.events.push_front((name, json));
            }
            _ => {}
        });
    }

    /// Waits until a write is queued or `wake` is called.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Wakes the session so that it checks the outbox again.
    pub fn wake(&self) {
        self.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(uid: &str, text: &str) -> pb::PodStatus {
        pb::PodStatus { uid: uid.to_owned(), status_json: text.to_owned().into_bytes().into(), ..Default::default() }
    }

    #[test]
    fn newest_status_wins_and_is_sent_before_the_removal() {
        let outbox = Outbox::default();
        outbox.push_pod_removed(pb::PodGone { uid: "a".to_owned(), ..Default::default() });
        outbox.push_pod_status(status("a", "1"));
        let first = outbox.take(&BTreeSet::new()).expect("a status");
        assert_eq!(first.0, UpdateKey::Status("a".to_owned()));
        outbox.push_pod_status(status("a", "2"));
        outbox.requeue(first);
        match outbox.take(&BTreeSet::new()) {
            Some((_, pb::write::Write::PodStatus(status))) => assert_eq!(status.status_json, b"2".to_vec()),
            other => panic!("{other:?}"),
        }
        assert_eq!(outbox.take(&BTreeSet::new()).map(|(key, _)| key), Some(UpdateKey::PodRemoved("a".to_owned())));
        assert!(outbox.take(&BTreeSet::new()).is_none());
        outbox.push_pod_status(status("a", "3"));
        assert!(outbox.take(&BTreeSet::from([UpdateKey::Status("a".to_owned())])).is_none());
    }

    #[test]
    fn a_status_that_no_master_accepts_is_not_sent() {
        let outbox = Outbox::default();
        outbox.push_pod_status(status("a", &"x".repeat(MAX_STATUS_BYTES + 1)));
        outbox.push_pod_status(status("b", "1"));
        assert_eq!(outbox.take(&BTreeSet::new()).map(|(key, _)| key), Some(UpdateKey::Status("b".to_owned())));
    }

    #[test]
    fn events_are_bounded() {
        let outbox = Outbox::default();
        for at in 0..MAX_QUEUED_EVENTS + 3 {
            outbox.push_event(format!("e{at}"), Bytes::new());
        }
        assert_eq!(outbox.take(&BTreeSet::new()).map(|(key, _)| key), Some(UpdateKey::Event("e3".to_owned())));
    }
}
