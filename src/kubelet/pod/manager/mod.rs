//! The pod manager: applies assignments, runs one worker per pod, and forwards container runtime events to the workers.
//!
//! **Invariants:** assignments older than the last applied one are ignored. A pod that is not marked deleted is stopped
//! only because an assignment removed it, a full assignment omits it, or the Node was deleted. Containers of unknown
//! pods are left alone until a full assignment has arrived. A pod is recorded as leaving before any pod of the same
//! assignment starts, and before the masters learn that the node follows that assignment.

mod sync_loop;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use objects::quarantine::Suspect;
use rpc::{markers, pb};
use tokio::sync::{Notify, mpsc, watch};

use crate::node::ownership::NodeOwnership;
use crate::plan::{self, PodGoal};
use crate::pod::worker::{DesiredState, PodWorkerContext, has_status, supervise};
use crate::runtime::{self, RuntimeContainer, RuntimeContainerState, label};
use crate::spec::roles;
use crate::store::checkpoint::{CachedObject, STATIC_PODS};
use crate::store::leaving::{Departure, LeavingPod};
use crate::store::successor;
use crate::store::{Store, key};
use crate::util::json_text::JsonText;
pub use sync_loop::CHECKPOINT_START_DELAY;
use sync_loop::SyncLoop;

/// The shortest grace period of a deletion, in seconds. As in Kubernetes, a preStop hook gets it even if it is forced.
const MIN_GRACE_SECONDS: i64 = 1;
/// The limit of a grace period that leaves the pod its own.
const NO_GRACE_LIMIT: i64 = i64::MAX;

struct PodWorkerHandle {
    desired: watch::Sender<DesiredState>,
    wake: Arc<Notify>,
    task: tokio::task::JoinHandle<()>,
    namespace: String,
    stopping: Option<Timestamp>,
}

impl PodWorkerHandle {
    /// Returns whether the worker's pod has the same spec, labels and annotations, so that an update to `pod` affects
    /// neither its containers nor its volumes.
    fn has_same_config(&self, pod: &core::Pod) -> bool {
        self.desired.borrow().pod.as_ref().is_some_and(|known| {
            known.spec == pod.spec
                && known.metadata.labels == pod.metadata.labels
                && known.metadata.annotations == pod.metadata.annotations
        })
    }

    /// Returns whether `desired` only brings back the status that the worker of a running pod has generated last.
    fn is_echo(&self, desired: &DesiredState, store: &Store, uid: &str) -> bool {
        let known = self.desired.borrow().clone();
        let is_running = known.assigned && known.desired_state == PodGoal::Run && desired.desired_state == PodGoal::Run;
        if !is_running || known.generation != desired.generation || known.node_fit != desired.node_fit {
            return false;
        }
        if known.reason_to_wait != desired.reason_to_wait {
            return false;
        }

        let status = store.read_checkpoint(|checkpoint| checkpoint.pods.get(uid)?.status.clone());
        let Some((pod, status)) = desired.pod.as_ref().zip(status) else { return false };
        !plan::is_reported_finished(pod, PodGoal::Run) && has_status(pod, &status)
    }

    /// Returns whether the masters' copy of the pod is Ready and not being deleted.
    fn is_ready(&self) -> bool {
        let desired = self.desired.borrow();
        let conditions = desired.pod.as_ref().and_then(|pod| pod.status.as_ref()?.conditions.as_deref());
        self.stopping.is_none()
            && conditions.unwrap_or_default().iter().any(|one| one.type_ == "Ready" && one.status == "True")
    }
}

/// Applies the masters' assignments and runs one worker task for each pod on the node.
pub struct PodManager {
    context: Arc<PodWorkerContext>,
    claim: Arc<NodeOwnership>,
    workers: BTreeMap<String, PodWorkerHandle>,
    cidr: watch::Sender<String>,
    runtime_health: watch::Sender<runtime::Health>,
    generation: u64,
    /// Whether a full assignment has arrived since the last search for orphaned pods.
    needs_orphan_cleanup: bool,
    /// The UIDs of the pods that ran when the kubelet started. `None` once an assignment has confirmed all pods.
    adopted: Option<BTreeSet<String>>,
}

impl PodManager {
    /// Creates a manager that publishes the assigned pod CIDR and the container runtime's health on the given channels.
    pub fn new(
        context: Arc<PodWorkerContext>,
        claim: Arc<NodeOwnership>,
        cidr: watch::Sender<String>,
        runtime_health: watch::Sender<runtime::Health>,
    ) -> PodManager {
        PodManager {
            context,
            claim,
            workers: BTreeMap::new(),
            cidr,
            runtime_health,
            generation: 0,
            needs_orphan_cleanup: false,
            adopted: Some(BTreeSet::new()),
        }
    }

    /// Manages the node's pods until the future is dropped.
    ///
    /// The checkpointed pods in `alive`, whose sandbox is running, get a worker at once. The others wait up to
    /// `startup_delay` for an assignment, because they may have been rescheduled while the machine was down. Those
    /// that may have a successor elsewhere get a worker then, but do not start without an assignment.
    pub async fn run(
        mut self,
        assignments: mpsc::Receiver<pb::Assignment>,
        static_pods: watch::Receiver<Vec<CachedObject>>,
        alive: BTreeSet<String>,
        startup_delay: Duration,
    ) {
        self.adopted = Some(alive.clone());
        self.stop_removed_pods();
        self.start_workers(|uid| alive.contains(uid));
        self.set_static_pods(self.context.store.objects_of(STATIC_PODS));

        SyncLoop::new(self, assignments, static_pods, startup_delay).run().await;
    }

    /// Continues to stop the pods that were removed before the kubelet restarted.
    fn stop_removed_pods(&mut self) {
        let removed = self.context.store.read_checkpoint(|checkpoint| {
            let leaving = checkpoint.leaving.iter().filter(|(_, pod)| pod.held.is_some()).map(|(uid, _)| uid);
            BTreeSet::from_iter(checkpoint.pods.keys().chain(leaving).cloned())
        });
        for uid in removed.difference(&self.assigned()) {
            self.stop_orphan(uid, NO_GRACE_LIMIT);
        }
    }

    /// Publishes the result of a check of the container runtime. Returns whether it differs from the last one.
    fn set_runtime_health(&self, health: runtime::Health) -> bool {
        self.runtime_health.send_if_modified(|known| {
            if *known == health {
                return false;
            }
            if let Err(error) = &health {
                tracing::error!("{error}");
            }
            *known = health;
            true
        })
    }

    fn wake_all(&self) {
        for handle in self.workers.values() {
            handle.wake.notify_one();
        }
    }

    /// Makes the workers of the given namespaces, or of all, read their referenced objects again.
    fn objects_changed(&mut self, namespaces: Option<&BTreeSet<String>>) {
        self.generation += 1;
        let generation = self.generation;
        for handle in self.workers.values() {
            if namespaces.is_none_or(|some| some.contains(&handle.namespace)) {
                handle.desired.send_modify(|desired| desired.generation = generation);
            }
        }
    }

    /// Starts workers for the pods of the current assignment whose UID matches `which`.
    fn start_workers(&mut self, which: impl Fn(&str) -> bool) {
        let pods = self.context.store.pods();
        self.update_pods(pods.iter().filter(|object| which(&object.uid)).collect());
    }

    /// Updates the deleted pods first, so that their successors find them leaving.
    fn update_pods(&mut self, mut pods: Vec<&CachedObject>) {
        pods.sort_by_cached_key(|object| object.metadata().deletion_timestamp.is_none());
        for object in pods {
            self.update_pod(object);
        }
    }

    /// Replaces the set of static pods.
    fn set_static_pods(&mut self, pods: Vec<CachedObject>) {
        for old in
            self.context.store.objects_of(STATIC_PODS).iter().filter(|old| pods.iter().all(|new| new.uid != old.uid))
        {
            self.context.store.update_checkpoint(|_, objects| objects.remove(&key(old)));
            self.remove_pod(old, Departure::Deleted, &[]);
            self.context.store.objects_changed.send_replace(());
        }
        for pod in pods {
            self.context.store.update_checkpoint(|_, objects| objects.insert(key(&pod), pod.clone()));
            self.update_pod(&pod);
        }
    }

    /// Applies an assignment. Returns false if it was ignored because it is older than the last applied one.
    pub fn apply_assignment(&mut self, assignment: pb::Assignment) -> bool {
        let position = (assignment.epoch, assignment.revision);
        if position < self.context.store.position() {
            tracing::warn!(?position, followed = ?self.context.store.position(), "ignoring an older assignment");
            return false;
        }

        // After a start in a new epoch, the revision is 0 and the objects are those of the old one.
        let (epoch, revision) = self.context.store.position();
        let is_new_epoch = epoch < assignment.epoch || revision == 0;
        self.follow(assignment, is_new_epoch);
        true
    }

    /// Stops and forgets all assigned pods, each with its own grace period, because the Node was deleted in `epoch`.
    /// A later epoch may have restored the Node, so a node that follows one does nothing.
    fn apply_removal(&mut self, epoch: u64) {
        let (followed, revision) = self.context.store.position();
        if epoch < followed {
            return;
        }

        tracing::warn!("this node was removed from the cluster; stopping its pods");
        let revision_proof = self.context.store.read_checkpoint(|checkpoint| checkpoint.revision_proof.clone());
        let nothing = pb::Assignment { epoch: followed, revision, revision_proof, full: true, ..Default::default() };
        self.follow(nothing, true);
    }

    /// Makes the pods follow an assignment. Those that it removes are [`Departure::Lost`] if `loses_pods`.
    fn follow(&mut self, assignment: pb::Assignment, loses_pods: bool) {
        if !assignment.pod_cidr.is_empty() {
            self.cidr.send_if_modified(|cidr| {
                let changed = *cidr != assignment.pod_cidr;
                cidr.clone_from(&assignment.pod_cidr);
                changed
            });
        }
        self.context.proxy.assignment_applied();
        let full = assignment.full;
        if full {
            self.context.proxy.session_opened(assignment.revision);
        }
        self.adopted = None;
        let was_awaited = self.context.store.read_checkpoint(|checkpoint| checkpoint.awaits_assignment);
        let (fresh, removed) = self.context.store.update_checkpoint(|checkpoint, objects| {
            // Only a restore from a snapshot can take the IPv6 range away.
            if !assignment.secondary_pod_cidr.is_empty() || checkpoint.epoch < assignment.epoch {
                checkpoint.secondary_pod_cidr.clone_from(&assignment.secondary_pod_cidr);
            }
            checkpoint.epoch = assignment.epoch;
            checkpoint.revision = assignment.revision;
            checkpoint.revision_proof.clone_from(&assignment.revision_proof);
            checkpoint.awaits_assignment = false;
            if !assignment.pod_cidr.is_empty() {
                checkpoint.pod_cidr.clone_from(&assignment.pod_cidr);
            }
            merge_assignment(objects, assignment)
        });
        let mut namespaces = BTreeSet::new();
        for object in fresh.iter().chain(&removed) {
            let resource = object.resource.as_str();
            if matches!(resource, "configmaps" | "secrets" | "persistentvolumeclaims" | markers::OVER_BUDGET) {
                namespaces.insert(object.namespace.clone());
            }
        }
        for object in removed.iter().filter(|object| object.resource == "pods") {
            self.remove_pod(object, departure(object, loses_pods, &removed), &removed);
        }
        self.update_pods(fresh.iter().filter(|object| object.resource == "pods").collect());
        if fresh.iter().any(|object| object.resource == "persistentvolumes") {
            self.context.store.volumes_changed.notify_one();
        }
        if !fresh.is_empty() || !removed.is_empty() {
            self.context.store.objects_changed.send_replace(());
        }
        if fresh.iter().any(|object| object.resource == "volumeattachments") {
            self.wake_all();
        }
        if was_awaited {
            self.objects_changed(None);
        } else if !namespaces.is_empty() {
            self.objects_changed(Some(&namespaces));
        }
        if full {
            self.needs_orphan_cleanup = true;
        }
        self.update_reasons_to_wait();
        self.report_stray_pods();
    }

    fn reason_to_wait(&self, uid: &str, pod: &core::Pod) -> Option<String> {
        let is_confirmed = self.adopted.as_ref().is_none_or(|adopted| adopted.contains(uid));
        successor::reason_to_wait(&self.context.store, pod, is_confirmed)
    }

    /// Tells each worker whose pod may start now, or must wait for another reason.
    fn update_reasons_to_wait(&self) {
        for (uid, handle) in self.workers.iter().filter(|(_, handle)| handle.stopping.is_none()) {
            let Some(pod) = handle.desired.borrow().pod.clone() else { continue };
            let reason = self.reason_to_wait(uid, &pod);
            if handle.desired.borrow().reason_to_wait != reason {
                handle.desired.send_modify(|desired| desired.reason_to_wait = reason);
            }
        }
    }

    /// Tells the masters which pods may still run here without their knowledge. That is not known before an assignment.
    fn report_stray_pods(&self) {
        if self.adopted.is_none() {
            self.context.outbox.push_stray_pods(self.context.store.stray_pods());
        }
    }

    /// Stops a pod that is no longer assigned, or is quarantined. `removed` holds the objects that left with it.
    fn remove_pod(&mut self, object: &CachedObject, departure: Departure, removed: &[CachedObject]) {
        let leaving = match object.decode() {
            Ok(pod) => LeavingPod::new(&pod, departure, &self.context.store, removed),
            Err(_) => LeavingPod::unknown(&object.namespace, &object.name),
        };
        self.mark_leaving(&object.uid, leaving);
        self.context.outbox.forget(&object.uid);

        let limit = match departure {
            Departure::ForceDeleted => MIN_GRACE_SECONDS,
            Departure::Deleted | Departure::Lost => {
                object.metadata().deletion_grace_period_seconds.unwrap_or(NO_GRACE_LIMIT)
            }
        };
        let Some(handle) = self.workers.get_mut(&object.uid).filter(|handle| !handle.task.is_finished()) else {
            return self.stop_orphan(&object.uid, limit);
        };
        let since = *handle.stopping.get_or_insert_with(Timestamp::now);
        handle.desired.send_modify(|desired| {
            let grace = match (desired.desired_state, &desired.pod) {
                (PodGoal::Stop { grace_seconds, .. }, _) => grace_seconds,
                (PodGoal::Run, Some(pod)) => roles::grace_seconds(pod),
                (PodGoal::Run, None) => limit,
            };
            desired.desired_state = PodGoal::Stop { grace_seconds: grace.min(limit).max(MIN_GRACE_SECONDS), since };
            desired.assigned = false;
        });
    }

    /// Records a pod as leaving, unless its worker has already seen it stop. The worker must be told afterwards.
    fn mark_leaving(&self, uid: &str, pod: LeavingPod) {
        let was_told = self.workers.get(uid).is_some_and(|one| one.stopping.is_some() && !one.task.is_finished());
        self.context.store.update_checkpoint(|checkpoint, _| {
            if !was_told || checkpoint.leaving.contains_key(uid) {
                checkpoint.leaving.insert(uid.to_owned(), pod);
            }
        });
    }

    /// Passes the newest pod object to the pod's worker, starting the worker if needed.
    fn update_pod(&mut self, object: &CachedObject) {
        let deleted = object.metadata().deletion_timestamp.is_some();
        if !deleted {
            self.context.store.clear_leaving(&object.uid);
        }
        if object.is_quarantined() {
            if deleted {
                self.remove_pod(object, Departure::Deleted, &[]);
            }
            return;
        }

        let _scope = object.suspect().enter();
        let mut pod: core::Pod = match object.decode() {
            Ok(pod) => pod,
            Err(error) => {
                tracing::error!(pod = object.name, %error, "failed to parse an assigned pod");
                return;
            }
        };
        (self.context.options.adapt_pod)(&mut pod);
        // The worker keeps the pod, and parsing has reserved room for four of these large items.
        pod.status.iter_mut().flat_map(|status| &mut status.container_statuses).for_each(Vec::shrink_to_fit);
        pod.spec.iter_mut().for_each(|spec| spec.containers.shrink_to_fit());
        // The kubelet does not read these, and they take more memory than the rest of a parsed pod.
        pod.metadata.managed_fields = None;
        let ended =
            matches!(pod.status.as_ref().and_then(|status| status.phase.as_deref()), Some("Succeeded" | "Failed"));
        // Skip a pod that is being deleted: it may have been released already, and must not get a new checkpoint.
        if ended && !deleted && !self.context.store.pod_checkpoint(&object.uid).finished {
            let mut record = self.context.store.pod_checkpoint(&object.uid);
            record.finished = true;
            self.context.store.set_pod_checkpoint(&object.uid, record);
        }
        if deleted {
            self.mark_leaving(&object.uid, LeavingPod::new(&pod, Departure::Deleted, &self.context.store, &[]));
        }
        let grace = pod.metadata.deletion_grace_period_seconds.unwrap_or_else(|| roles::grace_seconds(&pod));
        let grace = grace.max(MIN_GRACE_SECONDS);
        let earlier = self.workers.get(&object.uid).filter(|handle| !handle.task.is_finished());
        let stopping = deleted.then(|| earlier.and_then(|handle| handle.stopping).unwrap_or_else(Timestamp::now));
        let changed = earlier.is_none_or(|handle| !handle.has_same_config(&pod));
        if changed {
            self.generation += 1;
        }
        let mut desired = DesiredState {
            reason_to_wait: self.reason_to_wait(&object.uid, &pod),
            pod: Some(Arc::new(pod)),
            desired_state: stopping.map_or(PodGoal::Run, |since| PodGoal::Stop { grace_seconds: grace, since }),
            assigned: true,
            node_fit: object.node_fit.clone().unwrap_or_default(),
            generation: self.generation,
        };
        match self.workers.get_mut(&object.uid).filter(|handle| !handle.task.is_finished()) {
            Some(handle) => {
                if !changed {
                    desired.generation = handle.desired.borrow().generation;
                }
                handle.stopping = stopping;
                // The worker of an orphaned pod has none.
                handle.namespace.clone_from(&object.namespace);
                let needs_sync = !handle.is_echo(&desired, &self.context.store, &object.uid);
                handle.desired.send_if_modified(|known| {
                    *known = desired;
                    needs_sync
                });
            }
            None => self.spawn(&object.uid, &object.namespace, stopping, desired),
        }
    }

    fn spawn(&mut self, uid: &str, namespace: &str, stopping: Option<Timestamp>, desired: DesiredState) {
        let (sender, receiver) = watch::channel(desired);
        let wake = Arc::new(Notify::new());
        let worker = supervise(self.context.clone(), uid.to_owned(), receiver, wake.clone());
        let task = base::task::spawn("pod-worker", Suspect::current().attach(worker));
        let handle = PodWorkerHandle { desired: sender, wake, task, namespace: namespace.to_owned(), stopping };
        self.workers.insert(uid.to_owned(), handle);
    }

    /// Returns the UIDs of the pods that are not orphans. The test pod has a worker of its own.
    fn assigned(&self) -> BTreeSet<String> {
        let pods = self.context.store.pods().into_iter().map(|object| object.uid);
        pods.chain([self.context.test_pod_uid.clone()]).collect()
    }

    /// Stops pods that have containers, files or a checkpoint on this node, but neither an assignment nor a worker.
    fn stop_orphans(&mut self, containers: &[RuntimeContainer], uids_on_disk: Vec<String>) {
        let assigned = self.assigned();
        let mut orphans = BTreeSet::from_iter(uids_on_disk);
        // A record holds an address or delays a successor even if the pod has neither files nor containers.
        self.context.store.read_checkpoint(|checkpoint| {
            orphans.extend(checkpoint.pods.keys().chain(checkpoint.leaving.keys()).cloned())
        });
        orphans.extend(containers.iter().map(|container| container.label(label::POD_UID).to_owned()));
        orphans.retain(|uid| !assigned.contains(uid) && !self.workers.contains_key(uid));
        for uid in orphans {
            tracing::info!(pod = uid, "removing a pod that no master assigns to this node");
            self.stop_orphan(&uid, NO_GRACE_LIMIT);
        }
    }

    /// Stops a pod from the labels of its containers, with its own grace period or `grace_seconds` if that is shorter.
    fn stop_orphan(&mut self, uid: &str, grace_seconds: i64) {
        let since = Timestamp::now();
        let order = PodGoal::Stop { grace_seconds, since };
        let desired = DesiredState {
            pod: None,
            desired_state: order,
            assigned: false,
            node_fit: Default::default(),
            reason_to_wait: None,
            generation: 0,
        };
        self.spawn(uid, "", Some(since), desired);
    }
}

/// Returns why a pod has left the assignment, together with the objects in `removed`.
///
/// Within an epoch, the masters remove an unfinished pod only when its grace period is zero: by the user's choice, or
/// because this node has reported its end. So the removal is all that a node needs to learn, however late.
fn departure(pod: &CachedObject, is_lost: bool, removed: &[CachedObject]) -> Departure {
    if is_lost {
        return Departure::Lost;
    }

    // Any deletion removes a finished pod at once, and so it does a quarantined one, whose objects are withheld.
    let is_withheld = removed.iter().any(|object| object.resource == markers::OVER_BUDGET && object.uid == pod.uid);
    let Ok(core::Pod { status, .. }) = pod.decode() else { return Departure::Deleted };
    let is_finished = matches!(status.and_then(|status| status.phase).as_deref(), Some("Succeeded" | "Failed"));
    if is_withheld || is_finished { Departure::Deleted } else { Departure::ForceDeleted }
}

type ObjectsByKey = BTreeMap<(String, String, String), CachedObject>;

/// Merges an assignment into `objects`. Returns the new or changed objects, and the removed ones.
fn merge_assignment(objects: &mut ObjectsByKey, assignment: pb::Assignment) -> (Vec<CachedObject>, Vec<CachedObject>) {
    let mut fresh = Vec::new();
    let mut gone = Vec::new();
    for name in assignment.removed {
        let key = (name.resource, name.namespace, name.name);
        if objects.get(&key).is_some_and(|known| known.uid == name.uid) {
            gone.extend(objects.remove(&key));
        }
    }
    let mut named = BTreeSet::new();
    for assigned in assignment.objects {
        let Some(name) = assigned.name else { continue };
        let object_key = (name.resource.clone(), name.namespace.clone(), name.name.clone());
        // A full assignment mostly repeats known objects, whose text need not be checked and copied again.
        let json = match objects.get(&object_key) {
            Some(known) if known.json.get().as_bytes() == assigned.json => Ok(known.json.clone()),
            _ => JsonText::from_slice(&assigned.json),
        };
        let Ok(json) = json else {
            tracing::error!(resource = name.resource, name = name.name, "an assigned object is not valid JSON");
            continue;
        };
        let object = CachedObject {
            resource: name.resource,
            namespace: name.namespace,
            name: name.name,
            uid: name.uid,
            revision: assigned.revision,
            json,
            node_fit: assigned.node_fit.map(Into::into),
            proof: assigned.proof,
        };
        named.insert(object_key);
        match objects.insert(key(&object), object.clone()) {
            Some(old) if old.uid == object.uid && old.revision == object.revision => continue,
            Some(old) if old.uid != object.uid => gone.push(old),
            _ => {}
        }
        fresh.push(object);
    }
    if assignment.full {
        let absent: Vec<_> =
            objects.keys().filter(|key| !named.contains(*key) && key.0 != STATIC_PODS).cloned().collect();
        gone.extend(absent.iter().filter_map(|key| objects.remove(key)));
    }
    (fresh, gone)
}

/// Reserves the IP addresses of running sandboxes before any new address is allocated. Returns the UIDs of their pods.
///
/// A running pod that the checkpoint lacks counts as leaving until it is assigned or has stopped.
pub fn adopt(store: &Store, containers: &[RuntimeContainer]) -> BTreeSet<String> {
    let assigned = BTreeSet::from_iter(store.pods().into_iter().map(|object| object.uid));
    let mut alive = BTreeSet::new();
    for sandbox in containers.iter().filter(|container| container.is_sandbox()) {
        let uid = sandbox.label(label::POD_UID);
        // The address of a stopped sandbox may belong to another pod by now.
        if sandbox.state != RuntimeContainerState::Running {
            continue;
        }
        if let Ok(address) = sandbox.label(label::ADDRESS).parse::<Ipv4Addr>() {
            store.reserve_address(uid, address);
        }
        if !assigned.contains(uid) {
            let unknown = LeavingPod::unknown(sandbox.label(label::POD_NAMESPACE), sandbox.label(label::POD_NAME));
            store.update_checkpoint(|checkpoint, _| {
                checkpoint.leaving.entry(uid.to_owned()).or_insert(unknown);
            });
        }
        alive.insert(uid.to_owned());
    }
    alive
}

#[cfg(test)]
mod tests;
