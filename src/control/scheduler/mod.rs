//! The scheduler, which assigns pods to nodes. Filters decide which nodes can run a pod and why the others cannot, and
//! scores select the best one. Counterpart of `pkg/scheduler`.
//!
//! Controllers create the pods, and the state machine guarantees that a bound pod never moves.
//!
//! ```text
//! events ─▶ SchedulerCache (nodes, their pods, topology counts) and SchedulingQueue
//! each queued pod: its cached candidate nodes ──▶ FILTERS ─▶ feasible nodes ─▶ scores ─▶ binding, assumed at once
//!                                                    └─▶ none: preempt and nominate a node, or mark unschedulable
//! ```
//!
//! **Invariant:** a binding has a precondition on the pod revision that was scheduled, and a pass accounts for its own
//! bindings, so no pass overcommits a node.

pub(crate) mod better_node;
pub(crate) mod cache;
mod estimate;
mod explain;
mod fair_queue;
mod filters;
mod images;
mod message;
pub(crate) mod node;
pub(crate) mod pod;
mod preemption;
mod queue;
pub(crate) mod scores;
mod simulation;
#[cfg(test)]
mod tests;
mod topology;
mod volumes;
mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::Value;
use state::resource::{
    CLAIMS, CSI_CAPACITIES, CSI_DRIVERS, CSI_NODES, NAMESPACES, NODES, PODS, STORAGE_CLASSES, VOLUME_ATTACHMENTS,
    VOLUMES,
};
use state::{ChangeEvent, Key, Precondition, Record, Resource, Revision, State};

use crate::failover::fence::opt_in;
use crate::node::placement;
use crate::object::conditions::{self, ConditionStatus, StatusConditionFields};
use crate::object::event::{self, EventSpec, EventType};
use crate::object::header::PodHeader;
use crate::object::{budget, pod_edit, quarantine, query, record, write};
use crate::{ReconcileContext, WriteBatch, eviction, storage};
use cache::{EquallyPreferredNodes, SchedulerCache};
use explain::UnschedulableSummary;
pub use explain::{SchedulingExplanation, explain};
pub(crate) use message::UnschedulableMessage;
use node::PodInfo;
pub(crate) use pod::MAX_CLAIMS;
use pod::PodBeingScheduled;
use preemption::{PreemptionCandidate, PreemptionState};
use queue::{PodPlacementChanges, QueuedPod, SchedulingQueue};
use scores::FeasibleNode;
pub use simulation::AutoscalerSchedulingSimulator;
use topology::NamespacedPodSelector;
pub(crate) use volumes::is_in_zone;
pub(crate) use workload::WorkloadView;

/// Maximum number of pods that one scheduling pass writes. The rest wait for the next pass.
const MAX_PODS_PER_PASS: usize = 1000;
/// Maximum total `attempt_cost` that one namespace may use in a pass, so that pods that arrive in the meantime are not
/// starved.
pub(crate) const MAX_PASS_COST: u64 = 8 << 20;
/// The cost of a scheduling attempt in addition to the pod's bytes.
const BASE_ATTEMPT_COST: u64 = 2 << 10;
/// Maximum number of pods per scheduling pass that get an Event, which costs as much as the binding.
const MAX_EVENTS_PER_PASS: usize = 100;
/// Maximum number of feasible nodes that are scored for one pod. The search for the next pod continues after them.
const MAX_NODES_TO_SCORE: usize = 100;
/// The type of the pod condition that reports the result of scheduling.
pub(crate) const POD_SCHEDULED: &str = "PodScheduled";
/// The reason of that condition if no node can take the pod.
pub(crate) const UNSCHEDULABLE_REASON: &str = "Unschedulable";

/// The pod of one scheduling attempt.
struct Attempt<'a> {
    queued: &'a QueuedPod,
    current: &'a Record,
    info: Arc<PodInfo>,
    /// The pod's JSON, which is edited and written back.
    object: Value,
}

impl Attempt<'_> {
    fn equivalence_class(&self) -> String {
        pod::equivalence_class(&self.info, &self.object)
    }
}

/// The scheduler's decision for one pending pod.
#[derive(Clone, Debug, PartialEq)]
pub enum SchedulingDecision {
    /// The pod is bound to the named node.
    Bind(String),
    /// The pod has capacity reserved on the named node, and is bound once its volumes are provisioned.
    WaitForVolumes(String),
    /// No node can run the pod now. Contains the message for its Event and its PodScheduled condition.
    Unschedulable(String),
}

/// The result of one scheduling attempt for a pod.
#[derive(Clone, Debug, PartialEq)]
pub struct PodSchedulingOutcome {
    /// The key of the pod that the scheduler attempted to place.
    pub pod: Key,
    /// The node that was chosen for the pod, or the reason why there is none.
    pub decision: SchedulingDecision,
    /// The writes of the binding, or of the changed PodScheduled condition and any preemptions, together with the
    /// Event.
    pub writes: Vec<WriteBatch>,
}

/// The resources whose changes can affect scheduling.
const RESOURCES: &[Resource<'static>] = &[
    PODS,
    NODES,
    NAMESPACES,
    CLAIMS,
    VOLUMES,
    STORAGE_CLASSES,
    VOLUME_ATTACHMENTS,
    CSI_CAPACITIES,
    CSI_DRIVERS,
    CSI_NODES,
];

/// Returns whether a change can affect scheduling. Most changes to pods cannot: those to pods that wait for another
/// scheduler, and the status updates of running pods.
fn is_relevant(ChangeEvent { key, old, new, .. }: &ChangeEvent) -> bool {
    if Resource::of(key) == PODS {
        let pods = [old.as_deref(), new.as_deref()];
        return match pods.map(|pod| pod.filter(|pod| cache::occupies(pod))) {
            [None, None] => pods.into_iter().flatten().any(queue::is_waiting),
            [Some(old), Some(new)] => {
                old.header.node != new.header.node || PodInfo::from_record(key, old) != PodInfo::from_record(key, new)
            }
            _ => true,
        };
    }
    RESOURCES.contains(&Resource::of(key))
}

/// The pod scheduler, with the cache and queue that it has derived from earlier states. A new instance schedules
/// equally well, only more slowly.
#[derive(Debug, Default)]
pub struct Scheduler {
    pub(crate) cache: SchedulerCache,
    queue: SchedulingQueue,
    revision: Option<Revision>,
    /// Number of deleted nodes, whose slots in the cache stay unused until it is rebuilt.
    deleted_nodes: usize,
    /// Indexes of nodes that a pod has left, where the change affects no other node.
    freed_nodes: BTreeSet<usize>,
    /// The pods that wait for their volumes, each with the index of the node on which the cache counts it.
    reservations: BTreeMap<Key, usize>,
    /// Whether the last pass ended before it had tried every pod in the active queue.
    has_backlog: bool,
    pub(crate) progress: SchedulerPanicTracker,
    images: images::ImageQueue,
}

/// Lets the caller contain a panic: it learns which object was being processed, and starts a scheduler that excludes
/// it.
#[derive(Debug, Default)]
pub(crate) struct SchedulerPanicTracker {
    pub(crate) current: Option<Key>,
    excluded: BTreeSet<Key>,
}

impl SchedulerPanicTracker {
    /// Notes that this object is processed next. Returns false if it is excluded.
    pub(crate) fn enter(&mut self, key: &Key) -> bool {
        self.current = Some(key.clone());
        !self.excluded.contains(key)
    }

    fn may_schedule(&self, pod: &Key) -> bool {
        self.excluded.is_empty()
            || !(self.excluded.contains(pod) || self.excluded.contains(&Key::namespace(&pod.namespace)))
    }
}

/// Returns whether a pod must preempt nothing, because the pod for which it stands in may stay.
fn is_stand_in(state: &State, pod: &PodBeingScheduled<'_>, current: &Record) -> bool {
    crate::failover::replica::original_of(state, &pod.info.namespace, current).is_some()
        && !state::mutants::is_chosen("stand-in-preempts")
}

/// An estimate of the work of one scheduling attempt, which grows with the bytes of the pod and its claims.
pub(crate) fn attempt_cost(state: &State, key: &Key) -> u64 {
    let Some(pod) = state.get(key) else { return 0 };
    let claims = storage::claims_of(&key.namespace, pod).take(MAX_CLAIMS).filter_map(|claim| state.get(&claim));
    BASE_ATTEMPT_COST + pod.stored_bytes() + claims.map(|claim| claim.stored_bytes()).sum::<u64>()
}

#[derive(Default)]
struct SchedulerBatchState {
    preemptions: PreemptionState,
    /// The Unschedulable message and the required selectors of each equivalence class that has failed in this pass.
    unschedulable: BTreeMap<String, (String, Arc<[NamespacedPodSelector]>)>,
    written: usize,
}

enum SchedulingAttemptResult {
    /// The pod fits on the node with this index, and its claims are bound there.
    Fits(usize, volumes::VolumeBindings),
    Nominated(PreemptionCandidate, String),
    /// The message, and the selectors of the pods whose placement can change the result.
    Unschedulable(String, Arc<[NamespacedPodSelector]>),
}

impl Scheduler {
    /// A fresh scheduler that ignores these pods and nodes, and the pending pods of these Namespaces.
    pub fn excluding(excluded: BTreeSet<Key>) -> Self {
        Self { progress: SchedulerPanicTracker { current: None, excluded }, ..Self::default() }
    }

    /// After a panic, the object that was being processed. The scheduler must not be used again.
    pub fn current_object(&self) -> Option<&Key> {
        self.progress.current.as_ref()
    }

    /// Whether the last pass ran out of budget, so that another is due even if nothing changes.
    pub fn has_backlog(&self) -> bool {
        self.has_backlog
    }

    /// Returns whether no event after the revision `position` can affect scheduling. The next pass then starts after
    /// these events, and does not need the history to keep them.
    pub fn skip_irrelevant_events(&mut self, state: &State, position: Revision) -> bool {
        let events = query::events_of(state, RESOURCES, position);
        let is_quiet = events.is_ok_and(|mut events| !events.any(|event| is_relevant(event)));
        if is_quiet && self.revision.is_some_and(|revision| (position..state.revision()).contains(&revision)) {
            self.revision = Some(state.revision());
        }
        is_quiet
    }

    /// Runs one scheduling pass over the pending pods. The state must include the outcomes of all writes of the
    /// previous pass. Unschedulable pods are skipped unless something relevant has changed.
    pub fn schedule(&mut self, state: &State, cx: &mut ReconcileContext) -> Vec<PodSchedulingOutcome> {
        self.schedule_except(state, &BTreeMap::new(), cx)
    }

    /// Like [`Self::schedule`], but leaves the `held` pods in the queue, because admission has delayed or rejected
    /// their last write. A pod whose binding may still be applied maps to its node, on which it keeps its capacity.
    pub fn schedule_except(
        &mut self,
        state: &State,
        held: &BTreeMap<Key, Option<String>>,
        cx: &mut ReconcileContext,
    ) -> Vec<PodSchedulingOutcome> {
        self.sync_cache(state);
        for (key, node) in held {
            let node = node.as_deref().and_then(|node| self.cache.by_name.get(node)).copied();
            if let Some(node) = node
                && let Some(pod) = state.get(key)
                && pod.header.node.is_empty()
            {
                self.cache.assume(state, node, Arc::new(PodInfo::from_record(key, pod)));
            }
        }

        let mut pass = SchedulerBatchState::default();
        let mut placements = Vec::new();
        let mut to_retry = Vec::new();
        let mut bytes = 0;
        self.cache.cost = 0;
        self.queue.active.begin_pass();

        while pass.written < MAX_PODS_PER_PASS
            && bytes < budget::MAX_PLAN_BYTES
            && let Some(queued) = self.queue.active.pop()
        {
            let Some(current) = state.get(&queued.key) else { continue };
            if !self.progress.may_schedule(&queued.key) || quarantine::contains(current) {
                continue;
            }
            if held.contains_key(&queued.key) {
                to_retry.push(queued);
                continue;
            }

            self.progress.enter(&queued.key);
            let _scope = quarantine::suspect(current).enter();
            // A damaged pod cannot be bound. It is queued again if its record changes.
            let Some(object) = record::parse_or_skip(current) else { continue };
            let info = Arc::new(PodInfo::from_record(&queued.key, current));
            let attempt = Attempt { queued: &queued, current, info, object };
            let (placement, is_parked) = self.schedule_one(state, attempt, &mut pass, cx);

            // A pod that waits for its victims is not charged for itself, because every pass must reserve its capacity
            // again.
            let is_free = !is_parked && placement.writes.is_empty();
            let cost =
                std::mem::take(&mut self.cache.cost) + if is_free { 0 } else { attempt_cost(state, &queued.key) };
            self.queue.active.charge(&queued.key.namespace, cost);
            pass.written += placement.writes.len();
            bytes += placement.writes.iter().map(WriteBatch::bytes).sum::<u64>();

            placements.push(placement);
            // The pod is queued again, in case its write fails.
            if !is_parked {
                to_retry.push(queued);
            }
        }

        self.progress.current = None;
        self.has_backlog = !self.queue.active.is_empty();
        self.queue.active.extend(to_retry);
        self.cache.forget_assumed();
        placements
    }

    /// Returns the number of pods that are currently unschedulable.
    pub fn unschedulable(&self) -> usize {
        self.queue.unschedulable_count()
    }

    /// Updates the cache and queue to the given state: from its events if they are still in the history, otherwise by
    /// rebuilding.
    pub(crate) fn sync_cache(&mut self, state: &State) {
        let known = self
            .revision
            .filter(|revision| *revision <= state.revision() && self.deleted_nodes <= self.cache.nodes.len() / 2);
        if let Some(Ok(events)) = known.map(|revision| query::events_of(state, RESOURCES, revision)) {
            let mut changes = PodPlacementChanges::default();
            let mut concerns_all = false;
            for event in events.filter(|event| is_relevant(event)) {
                concerns_all |= self.handle_event(state, event, &mut changes);
            }

            let freed = std::mem::take(&mut self.freed_nodes);
            if concerns_all {
                for (equivalence_class, _) in self.queue.unschedulable_classes() {
                    self.queue.activate_next(&equivalence_class, true);
                }
            } else {
                self.queue.activate_for_placements(state, &changes);
                self.activate_for_freed_nodes(state, &freed);
            }
        } else {
            let images = std::mem::take(&mut self.images);
            *self = Self { images, ..Self::excluding(std::mem::take(&mut self.progress.excluded)) };
            let enqueue = |key: &Key, pod: &Record| self.queue.active.extend(QueuedPod::from_record(key, pod));
            self.cache = SchedulerCache::from_state_filtered(state, |key| self.progress.enter(key), enqueue);
        }
        self.progress.current = None;
        self.revision = Some(state.revision());
    }

    /// Reactivates unschedulable pods if they fit on a freed node, possibly by preemption. Only those nodes are
    /// checked, so a departing pod does not cause a search of the whole cluster.
    fn activate_for_freed_nodes(&mut self, state: &State, freed: &BTreeSet<usize>) {
        if freed.is_empty() {
            return;
        }

        let mut cost = 0;
        let mut preemptions = PreemptionState::default();
        for (equivalence_class, key) in self.queue.unschedulable_classes() {
            // The rest are tried from the queue, which is fair between namespaces.
            if cost >= MAX_PASS_COST {
                self.queue.activate_next(&equivalence_class, true);
                continue;
            }

            cost += attempt_cost(state, &key);
            self.progress.enter(&key);
            let Some(current) = state.get(&key) else { continue };
            // A pod that no node can take does not benefit from free capacity.
            let Ok(pod) = PodBeingScheduled::from_record(state, &mut self.cache, &key, current) else { continue };
            cost += std::mem::take(&mut self.cache.cost);

            let preempts = self.may_preempt(&pod) && !is_stand_in(state, &pod, current);
            let cluster = &mut self.cache;
            let fits = |&node: &usize| {
                filters::check_node(&pod.spec, &cluster.nodes[node]).is_none()
                    && (filters::check_against_pods(&pod, cluster, node).is_none()
                        || (preempts && preemptions.select_victims_on_node(state, cluster, &pod, node).is_some()))
            };
            if freed.iter().any(fits) {
                self.queue.activate_next(&equivalence_class, true);
            }
        }
    }

    fn may_preempt(&self, pod: &PodBeingScheduled<'_>) -> bool {
        pod.spec.preemption_policy.as_deref() != Some("Never")
            && self.cache.priorities.range(..pod.info.priority).next().is_some()
    }

    /// Applies an event. Returns whether it may help any unschedulable pod on any node, as a change to a node, a
    /// namespace, a volume or a reservation does.
    fn handle_event(&mut self, state: &State, event: &ChangeEvent, changes: &mut PodPlacementChanges) -> bool {
        if !self.progress.enter(&event.key) {
            return false;
        }
        match event.key.resource.as_str() {
            "pods" => return self.pod_changed(state, event, changes),
            "nodes" if !self.cache.set_node(&event.key.name, event.new.as_deref()) => return false,
            "nodes" => self.deleted_nodes += usize::from(event.new.is_none()),
            "namespaces" => self.cache.namespaces_changed(state),
            // Only a detachment makes room for another volume.
            "volumeattachments" if event.new.is_some() => return false,
            _ => {}
        }
        true
    }

    fn pod_changed(
        &mut self,
        state: &State,
        ChangeEvent { key, old, new, .. }: &ChangeEvent,
        changes: &mut PodPlacementChanges,
    ) -> bool {
        let [waited, waits] = [old, new].map(|pod| QueuedPod::from_record(key, pod.as_ref()?));
        let [had, has] = [old, new].map(|pod| {
            pod.as_ref()
                .filter(|pod| cache::occupies(pod))
                .map(|pod| (&pod.header.node, PodInfo::from_record(key, pod)))
        });

        // The pod may have had capacity reserved, or may have been activated on behalf of its equivalence class.
        let released_reservation = waited.is_some()
            && waits != waited
            && (has.is_none() || old.iter().any(|old| PodHeader::new(old).nominated_node().is_some()));
        if waits.is_none()
            && let Some(node) = self.release_reservation(key)
        {
            self.freed_nodes.insert(node);
        }

        if let Some(queued) = &waited {
            self.queue.remove(queued);
        }
        self.queue.active.extend(waits);
        if self.queue.has_unschedulable() {
            for (_, pod) in had.iter().chain(&has) {
                changes.record(pod, || self.cache.affinity_terms(state, pod));
            }
        }

        // The replacement of such a pod may now preempt.
        let was_awaited = had.as_ref().is_some_and(|(_, pod)| pod.awaited || pod.moving);
        let released_claims = had.as_ref().is_some_and(|(_, pod)| !pod.request.claims.is_empty());
        if let Some((node, _)) = &had {
            let node = self.cache.node_index(node);
            self.freed_nodes.insert(node);
            self.cache.remove(node, key);
        }
        if let Some((node, pod)) = has {
            let node = self.cache.node_index(node);
            self.cache.add(state, node, pod.into());
        }
        released_claims || released_reservation || was_awaited
    }

    /// Frees the capacity of a pod that has waited for its volumes, and returns the index of its node.
    fn release_reservation(&mut self, pod: &Key) -> Option<usize> {
        let node = self.reservations.remove(pod)?;
        self.cache.remove(node, pod);
        Some(node)
    }

    /// Reserves capacity for a pod while its volumes are provisioned. Once the writes to its claims are applied, the
    /// pod waits in the unschedulable queue until an event reactivates it.
    fn wait_for_volumes(
        &mut self,
        state: &State,
        attempt: Attempt<'_>,
        node: usize,
        writes: WriteBatch,
    ) -> (PodSchedulingOutcome, bool) {
        let key = &attempt.queued.key;
        let is_parked = writes.is_empty();
        if is_parked {
            let equivalence_class = attempt.equivalence_class();
            self.queue.add_unschedulable(attempt.queued.clone(), &equivalence_class, Arc::default());
        }

        self.cache.add(state, node, attempt.info);
        self.reservations.insert(key.clone(), node);

        let decision = SchedulingDecision::WaitForVolumes(self.cache.nodes[node].name.clone());
        let writes = if is_parked { Vec::new() } else { vec![writes.if_unchanged(key, attempt.current)] };
        (PodSchedulingOutcome { pod: key.clone(), decision, writes }, is_parked)
    }

    /// Attempts to schedule one pod. Also returns whether the pod moved to the unschedulable queue.
    fn schedule_one(
        &mut self,
        state: &State,
        mut attempt: Attempt<'_>,
        pass: &mut SchedulerBatchState,
        cx: &mut ReconcileContext,
    ) -> (PodSchedulingOutcome, bool) {
        let queued = attempt.queued;
        let key = &queued.key;
        let has_unschedulable = self.queue.has_unschedulable() || !pass.unschedulable.is_empty();
        let equivalence_class = if has_unschedulable { Some(attempt.equivalence_class()) } else { None };

        let reserved = self.release_reservation(key);
        let result =
            match equivalence_class.as_ref().and_then(|equivalence_class| pass.unschedulable.get(equivalence_class)) {
                Some((why, selectors)) => SchedulingAttemptResult::Unschedulable(why.clone(), selectors.clone()),
                None => self.select_node(state, &attempt, reserved, &mut pass.preemptions, cx),
            };
        if let Some(node) = reserved
            && !matches!(result, SchedulingAttemptResult::Fits(chosen, _) if chosen == node)
        {
            self.freed_nodes.insert(node);
        }
        let result = match result {
            SchedulingAttemptResult::Fits(node, claims) if claims.is_pending => {
                return self.wait_for_volumes(state, attempt, node, claims.writes);
            }
            result => result,
        };

        let (decision, intent) =
            self.build_intent(state, &mut attempt, &result, pass.written < MAX_EVENTS_PER_PASS, cx);
        let is_parked = intent.is_none() && matches!(result, SchedulingAttemptResult::Unschedulable(..));

        match result {
            SchedulingAttemptResult::Fits(node, _)
            | SchedulingAttemptResult::Nominated(PreemptionCandidate { node, .. }, _) => {
                self.cache.assume(state, node, attempt.info);
                if intent.is_some()
                    && let Some(equivalence_class) = &equivalence_class
                {
                    self.queue.activate_next(equivalence_class, true);
                }
            }
            SchedulingAttemptResult::Unschedulable(why, selectors) => {
                let equivalence_class = equivalence_class.unwrap_or_else(|| attempt.equivalence_class());
                if is_parked {
                    self.queue.add_unschedulable(queued.clone(), &equivalence_class, selectors.clone());
                } else {
                    self.queue.activate_next(&equivalence_class, false);
                }
                pass.unschedulable.insert(equivalence_class, (why, selectors));
            }
        }
        (PodSchedulingOutcome { pod: key.clone(), decision, writes: Vec::from_iter(intent) }, is_parked)
    }

    fn select_node(
        &mut self,
        state: &State,
        attempt: &Attempt<'_>,
        reserved: Option<usize>,
        preemptions: &mut PreemptionState,
        cx: &ReconcileContext,
    ) -> SchedulingAttemptResult {
        let Attempt { current, info, object, .. } = attempt;
        let pod = match PodBeingScheduled::read(state, &mut self.cache, info.clone(), current, object) {
            Ok(pod) => pod,
            Err(why) => {
                // kube-scheduler appends these words to every failure that precedes its filters.
                let message = format!("0/{} nodes are available: {why}. not found", self.cache.existing().count());
                return SchedulingAttemptResult::Unschedulable(message, Arc::default());
            }
        };

        let nominated = PodHeader::new(current).nominated_node().and_then(|node| self.cache.by_name.get(node)).copied();
        let is_eligible = |node: &usize| filters::check_node(&pod.spec, &self.cache.nodes[*node]).is_none();
        let nominated = reserved.or(nominated).filter(is_eligible);
        let chosen = if let Some(node) = nominated.or(pod.image_hints.move_target.filter(is_eligible))
            && filters::check_against_pods(&pod, &self.cache, node).is_none()
        {
            Some(node)
        } else {
            let replaced = self.moving_replica(&pod);
            self.best_node(&pod, replaced)
        };
        if let Some(node) = chosen {
            return SchedulingAttemptResult::Fits(node, volumes::bind(&pod.claims, &self.cache, node, cx));
        }

        let pending_preemption =
            nominated.and_then(|node| preemptions.select_victims_on_node(state, &mut self.cache, &pod, node));
        if let Some(preemption) = pending_preemption
            && preemption.victims.is_empty()
            && let Some(recorded) = conditions::find_on_pod(object, POD_SCHEDULED)
        {
            return SchedulingAttemptResult::Nominated(preemption, recorded.message.unwrap_or_default());
        }

        let why = UnschedulableSummary::new(&pod, &self.cache);
        if !self.may_preempt(&pod) || self.moving_replica(&pod).is_some() {
            return SchedulingAttemptResult::Unschedulable(why.message(false), pod.required_selectors(&self.cache));
        }
        if is_stand_in(state, &pod, current) {
            let message = why.for_stand_in().message(false);
            return SchedulingAttemptResult::Unschedulable(message, pod.required_selectors(&self.cache));
        }
        let nodes = self.with_candidates(&pod, |_, tiers| tiers.iter().flat_map(|tier| tier.nodes.clone()).collect());
        match preemptions.select_candidate(state, &mut self.cache, &pod, nodes) {
            Some(preemption) => SchedulingAttemptResult::Nominated(preemption, why.message(true)),
            None => SchedulingAttemptResult::Unschedulable(why.message(false), pod.required_selectors(&self.cache)),
        }
    }

    fn with_candidates<T>(
        &mut self,
        pod: &PodBeingScheduled<'_>,
        work: impl FnOnce(&SchedulerCache, &mut [EquallyPreferredNodes]) -> T,
    ) -> T {
        let cluster = &mut self.cache;
        if let Some(name) = placement::named_node(&pod.spec) {
            return work(cluster, &mut cluster.tiers(&pod.spec, cluster.by_name.get(name).copied().into_iter()));
        }

        let known = cluster.shared.candidates.remove_entry(&pod.node_constraints_key);
        let (cache_key, mut tiers) =
            known.unwrap_or_else(|| (pod.node_constraints_key.clone(), cluster.tiers(&pod.spec, cluster.existing())));
        let done = work(cluster, &mut tiers);
        cluster.shared.candidates.insert(cache_key, tiers);
        done
    }

    /// Returns feasible nodes for a pod, the most preferred first. The number is limited, unless the pod is bin-packed
    /// or has a positive affinity that few nodes may satisfy. Last choices are returned only if no other node fits.
    pub(crate) fn find_feasible_nodes(&mut self, pod: &PodBeingScheduled<'_>) -> Vec<FeasibleNode> {
        let searches_all =
            pod.profile.bin_packs || pod.inter_pod.preferred_affinity.iter().any(|(_, worth)| *worth > 0);
        self.with_candidates(pod, |cluster, tiers| {
            let mut fits = Vec::<FeasibleNode>::with_capacity(MAX_NODES_TO_SCORE);
            for EquallyPreferredNodes { preference, nodes, next } in tiers {
                if !preference.is_sound && fits.first().is_some_and(|best| best.preference.is_sound) {
                    break;
                }
                for at in (*next..nodes.len()).chain(0..*next) {
                    if fits.len() == MAX_NODES_TO_SCORE && !searches_all {
                        *next = at;
                        // The node with the spare copy may be beyond the limit.
                        let spare = pod.image_hints.spare.and_then(|node| images::feasible(pod, cluster, node));
                        fits.extend(spare.filter(|spare| spare.preference.is_sound));
                        return fits;
                    }
                    if filters::check_against_pods(pod, cluster, nodes[at]).is_none() {
                        fits.push(FeasibleNode { node: nodes[at], preference: *preference });
                    }
                }
                // Rotate the start, so that equally good nodes take turns.
                *next = (*next + usize::from(!pod.profile.bin_packs)) % nodes.len();
            }
            fits
        })
    }

    /// Converts the result of an attempt to a decision and an intent. There is no intent if the pod already reflects
    /// the result.
    fn build_intent(
        &self,
        state: &State,
        attempt: &mut Attempt<'_>,
        result: &SchedulingAttemptResult,
        records_event: bool,
        cx: &mut ReconcileContext,
    ) -> (SchedulingDecision, Option<WriteBatch>) {
        let key = &attempt.queued.key;
        let current = attempt.current;
        let object = &mut attempt.object;
        let component = PodHeader::new(current).scheduler_name();
        pod_edit::set_nominated_node(object, None);
        let (decision, extra) = match result {
            SchedulingAttemptResult::Unschedulable(why, _) => {
                (SchedulingDecision::Unschedulable(why.clone()), WriteBatch::default())
            }
            SchedulingAttemptResult::Fits(node, claims) => {
                let node = &self.cache.nodes[*node].name;
                pod_edit::set_node_name(object, node);
                pod_edit::copy_topology_labels(object, node, state);
                opt_in::apply(object, state, &cx.settings);
                pod_edit::set_nominated_node(object, PodHeader::new(current).nominated_node().filter(|at| at == node));
                (
                    SchedulingDecision::Bind(node.clone()),
                    claims.writes.clone().require(Precondition::exists(Key::node(node))),
                )
            }
            SchedulingAttemptResult::Nominated(preemption, why) => {
                pod_edit::set_nominated_node(object, Some(&self.cache.nodes[preemption.node].name));
                // Victims beyond the budget are preempted in the next pass.
                let victims = preemption.victims.iter().filter_map(|victim| preempt(state, &victim.key(), current, cx));
                let all = budget::LimitedWrites::from_iter(victims).into_iter();
                (SchedulingDecision::Unschedulable(why.clone()), all.fold(WriteBatch::default(), WriteBatch::and))
            }
        };

        let (status, reason, message) = match &decision {
            SchedulingDecision::WaitForVolumes(_) => return (decision, None),
            SchedulingDecision::Bind(_) => (ConditionStatus::True, "", ""),
            SchedulingDecision::Unschedulable(why) => (ConditionStatus::False, UNSCHEDULABLE_REASON, why.as_str()),
        };
        let condition = StatusConditionFields { kind: POD_SCHEDULED, status, reason, message };
        let update = match decision {
            SchedulingDecision::Bind(_) => {
                conditions::set_on_pod(object, &condition, cx.now);
                write::bind(key, current, object, cx)
            }
            _ => {
                conditions::set_observed_on_pod(object, &condition, current.header.generation, cx.now);
                write::update_status(key, current, object, cx)
            }
        };
        if update.is_none() && extra.is_empty() {
            return (decision, None);
        }

        let recorded = match &decision {
            _ if !records_event => None,
            SchedulingDecision::WaitForVolumes(_) => None,
            SchedulingDecision::Bind(node) => {
                let message = format!("Successfully assigned {}/{} to {node}", key.namespace, key.name);
                let spec =
                    EventSpec { component, event_type: EventType::Normal, reason: "Scheduled", message: &message };
                event::record_action(state, object, &spec, "Binding", cx)
            }
            _ => {
                let spec = EventSpec { component, event_type: EventType::Warning, reason: "FailedScheduling", message };
                event::record_action(state, object, &spec, "Scheduling", cx)
            }
        };
        (decision, Some(update.unwrap_or_default().and(extra).and(recorded)))
    }
}

/// Returns the intent that deletes a victim of `preemptor`, together with its Event.
fn preempt(state: &State, victim: &Key, preemptor: &Record, cx: &mut ReconcileContext) -> Option<WriteBatch> {
    let current = state.get(victim)?;
    let scheduler = PodHeader::new(preemptor).scheduler_name();
    let message = format!("{scheduler}: preempting to accommodate a higher priority pod");
    let condition = eviction::disruption_target("PreemptionByScheduler", &message);
    let mark = |pod: &mut Value| conditions::set_observed_on_pod(pod, &condition, current.header.generation, cx.now);
    let deleted = write::delete_with(victim, current, cx, mark)?;

    let message = format!("Preempted by pod {} on node {}", preemptor.header.uid, current.header.node);
    let spec =
        EventSpec { component: scheduler, event_type: EventType::Normal, reason: "Preempted", message: &message };
    let event =
        event::subject(victim, current, cx).and_then(|pod| event::record_action(state, &pod, &spec, "Preempting", cx));
    Some(deleted.and(event))
}
