//! Runs the leader's part of a failover on a copy of the state: node health, fencing, the controllers that evict and
//! replace pods, admission and the scheduler. The clock jumps from one requeue time to the next, and the kubelets of
//! surviving nodes start and stop pods at once.
//!
//! **Invariant:** no rule of eviction or placement is repeated here. This module only observes the changes to pods.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use state::resource::{LEASES, NODES, PODS};
use state::{ChangeEvent, Command, Key, RaftEntryId, Record, Resource, State};

use super::webhooks::SimulatedWebhooks;
use super::{AffectedPod, ReplacementProgress, counts_as_replica};
use crate::admission::{self, AdmissionOperation};
use crate::context::{Heartbeats, TimerClock};
use crate::controllers::apps::{replicaset, statefulset};
use crate::controllers::batch::job;
use crate::controllers::core::resource_quota;
use crate::controllers::node::{eviction_limiter, node_lifecycle};
use crate::controllers::storage::{ephemeral, persistent_volume};
use crate::failover::fence;
use crate::failover::fence::lease::{self, LeaseExpiryTracker};
use crate::failover::health::{self, NodeLivenessObservations, taints};
use crate::failover::replica::pod_deletion;
use crate::failover::timing;
use crate::object::conditions::{self, ConditionStatus, StatusConditionFields};
use crate::object::header::{LeaseHeader, NodeHeader, PodHeader};
use crate::object::{budget, json, query, record, write};
use crate::scheduler::{Scheduler, SchedulingDecision};
use crate::{Controller, ReconcileContext, SeedGenerator, Services, Settings, WriteBatch};

/// The simulated time after the failure, in milliseconds.
pub const HORIZON_MS: i64 = 3_600_000;
/// Maximum number of failed nodes whose pods are evicted in the simulation.
const MAX_SIMULATED_NODES: usize = 100;
/// No further node is simulated once the simulated nodes have this many pods.
const MAX_SIMULATED_PODS: usize = 1000;
/// The work after which the simulation stops. A unit is roughly a microsecond.
const MAX_WORK: u64 = 5_000_000;
/// The work of one reconciliation, command or scheduling attempt, in addition to that for its size.
const BASE_WORK: u64 = 100;
/// Time in milliseconds between two checks of fencing leases, and before a rejected command is retried.
const TICK_MS: i64 = 1000;
/// The labels that give a pod an identity, which its replacement inherits.
const IDENTITY_LABELS: [&str; 2] = ["statefulset.kubernetes.io/pod-name", "batch.kubernetes.io/job-completion-index"];

/// The controllers that take part in a failover, in the order in which their keys are reconciled.
const CONTROLLERS: &[Controller] = &[
    eviction_limiter::CONTROLLER,
    node_lifecycle::CONTROLLER,
    replicaset::CONTROLLER,
    persistent_volume::CONTROLLER,
    replicaset::REPLICATION_CONTROLLER,
    statefulset::CONTROLLER,
    job::CONTROLLER,
    ephemeral::CONTROLLER,
    resource_quota::CONTROLLER,
];
const EVICTION_LIMITER: usize = 0;
const NODE_LIFECYCLE: usize = 1;

/// The index of a controller in `CONTROLLERS`, and a key for it to reconcile.
type WorkItem = (usize, Key);

/// A copy of the cluster in which nodes have failed.
pub struct FailureSimulation<'a, 'b> {
    before: &'a State,
    failed: &'b BTreeSet<&'a str>,
    /// The failed nodes for which the node lifecycle controller runs: those that the eviction limiter releases first.
    simulated_nodes: BTreeSet<&'a str>,
    affected: &'b mut Vec<AffectedPod<'a>>,
    state: State,
    settings: Arc<Settings>,
    services: Services,
    /// Responds in place of the admission webhooks.
    pub webhooks: Arc<SimulatedWebhooks>,
    seeds: SeedGenerator,
    scheduler: Scheduler,
    /// The time of the failure, in Unix milliseconds.
    start_ms: i64,
    elapsed_ms: i64,
    /// The value of `elapsed_ms` at the last change of a pod.
    changed_ms: i64,
    work: u64,
    /// The work of checking a pod against all nodes.
    search_work: u64,
    queue: BTreeSet<WorkItem>,
    /// The value of `elapsed_ms` at which each item is requeued.
    timers: BTreeMap<WorkItem, i64>,
    /// The pods that the kubelets of surviving nodes must start or stop.
    kubelet_queue: BTreeSet<Key>,
    /// The index in `affected` by the UID of the pod, or of its latest replacement.
    tracked: BTreeMap<String, usize>,
    /// The indexes in `affected` of the pods that await a replacement, by [`replica_identity`].
    vacancies: BTreeMap<(String, String), VecDeque<usize>>,
    /// The workloads that are no longer reconciled, because they would create pods on a failed node without end.
    looping: BTreeSet<Key>,
    /// The latest reason for which admission has rejected a new object of each workload.
    rejections: BTreeMap<Key, String>,
}

/// Returns what a pod and its replacement have in common: the UID of the controller, and an ordinal if there is one.
fn replica_identity(pod: &Record) -> (String, String) {
    let ordinal = IDENTITY_LABELS.iter().find_map(|label| pod.header.labels.get(label));
    (query::controller_of(pod).unwrap_or("").to_owned(), ordinal.unwrap_or("").to_owned())
}

impl<'a, 'b> FailureSimulation<'a, 'b> {
    /// Prepares a simulation that records its results in `affected`, which must be ordered by node.
    pub fn new(
        before: &'a State,
        failed: &'b BTreeSet<&'a str>,
        affected: &'b mut Vec<AffectedPod<'a>>,
        settings: &Settings,
        services: &Services,
    ) -> Self {
        let mut simulated_nodes = BTreeSet::new();
        let mut tracked = BTreeMap::new();
        for (at, pod) in affected.iter_mut().enumerate() {
            let record: &'a Record = pod.record;
            let is_full = at >= MAX_SIMULATED_PODS || simulated_nodes.len() >= MAX_SIMULATED_NODES;
            if is_full && !simulated_nodes.contains(record.header.node.as_str()) {
                break;
            }
            simulated_nodes.insert(record.header.node.as_str());
            tracked.insert(record.header.uid.clone(), at);
            pod.replacement = ReplacementProgress::NotCreated;
        }
        // The state has no clock, but the Leases of nodes are renewed every few seconds.
        let leases = before.list(LEASES, Some("kube-node-lease"));
        let mut latest_ms = leases.filter_map(|(_, lease)| LeaseHeader::new(lease).renewed_ms()).max().unwrap_or(0);
        let mut kubelet_queue = BTreeSet::new();
        for (key, pod) in before.list(PODS, None) {
            latest_ms = latest_ms.max(pod.header.creation_ms);
            if pod.header.deletion_ms != 0 {
                kubelet_queue.insert(key.clone());
            }
        }
        let webhooks = Arc::new(SimulatedWebhooks::new(before, failed));
        Self {
            before,
            failed,
            simulated_nodes,
            affected,
            state: before.clone(),
            settings: Arc::new(settings.clone()),
            services: webhooks.services(services),
            webhooks,
            seeds: SeedGenerator::new(1),
            scheduler: Scheduler::default(),
            // Timestamps are stored in whole seconds.
            start_ms: latest_ms / 1000 * 1000,
            elapsed_ms: 0,
            changed_ms: 0,
            work: 0,
            search_work: before.list(NODES, None).count() as u64 / 16,
            queue: BTreeSet::new(),
            timers: BTreeMap::new(),
            kubelet_queue,
            tracked,
            vacancies: BTreeMap::new(),
            looping: BTreeSet::new(),
            rejections: BTreeMap::new(),
        }
    }

    /// Fails the nodes, and runs until nothing is left to do within `HORIZON_MS`, or `MAX_WORK` is used up.
    /// `has_remote_master` tells whether several masters remain, or one that is no node.
    pub fn run(&mut self, has_remote_master: bool) {
        let mut doubt_ends_ms = self.fail_nodes(has_remote_master);
        let fenced = self.affected.iter().filter(|pod| {
            pod.replacement != ReplacementProgress::NotSimulated && lease::duration(pod.record).is_some()
        });
        let fenced = Vec::from_iter(fenced.map(|pod| pod.key));
        let mut tracker = LeaseExpiryTracker::default();
        loop {
            if doubt_ends_ms.take_if(|ms| *ms <= self.elapsed_ms).is_some() {
                self.report_silence(true);
            }
            self.settle();
            if !fenced.is_empty() {
                let now = Duration::from_millis(self.elapsed_ms.unsigned_abs());
                let mut cx = self.context();
                self.work += fenced.len() as u64;
                for intent in tracker.reconcile(&self.state, now, &mut cx) {
                    self.write(intent, &cx, false);
                }
                for key in &fenced {
                    self.detach_volumes(key, &cx);
                }
                self.settle();
            }
            let mut pods = fenced.iter().filter_map(|key| self.state.get(key));
            let awaits_lease = pods.any(|pod| {
                pod.header.deletion_ms != 0 && lease::duration(pod).is_some() && !PodHeader::new(pod).is_fenced()
            });
            let next_ms = self
                .timers
                .values()
                .copied()
                .chain(awaits_lease.then_some(self.elapsed_ms + TICK_MS))
                .chain(doubt_ends_ms)
                .min();
            let Some(next_ms) = next_ms.filter(|ms| *ms <= HORIZON_MS && self.work < MAX_WORK) else { return };
            self.elapsed_ms = next_ms;
            self.work += self.timers.len() as u64;
            self.timers.retain(|item, due_ms| {
                if *due_ms <= next_ms {
                    self.queue.insert(item.clone());
                }
                *due_ms > next_ms
            });
        }
    }

    /// Returns whether the eviction limiter has released none of the failed nodes for eviction.
    pub fn are_evictions_halted(&self) -> bool {
        let mut nodes = self.failed.iter().filter_map(|node| self.state.get(&Key::node(*node)));
        nodes.all(|node| NodeHeader::new(node).evictable_since_ms().is_none())
    }

    /// Returns whether the eviction limiter has released none of the failed nodes, even for stand-ins.
    pub fn are_stand_ins_halted(&self) -> bool {
        !self.failed.iter().any(|node| self.is_released(node))
    }

    /// Completes the results, and returns the final state with its scheduler.
    pub fn finish(self) -> (State, Scheduler) {
        let is_cut_short = self.work >= MAX_WORK;
        for pod in self.affected.iter_mut() {
            let owner = query::controller_of(pod.record).and_then(|uid| self.before.by_uid(uid));
            let rejection = owner.and_then(|owner| self.rejections.get(owner));
            pod.replacement = match (&pod.replacement, rejection) {
                (ReplacementProgress::NotCreated, _) if owner.is_some_and(|owner| self.looping.contains(owner)) => {
                    ReplacementProgress::Bound { node: pod.record.header.node.clone(), after_seconds: None }
                }
                (ReplacementProgress::NotCreated, Some(why)) => ReplacementProgress::Rejected(why.clone()),
                (ReplacementProgress::NotCreated | ReplacementProgress::Pending, _) if is_cut_short => {
                    ReplacementProgress::NotSimulated
                }
                _ => continue,
            };
        }
        (self.state, self.scheduler)
    }

    fn context(&self) -> ReconcileContext {
        let now = Timestamp::from_millisecond(self.start_ms.saturating_add(self.elapsed_ms)).unwrap_or(Timestamp::MAX);
        let cx = self.services.context(&self.state, now, self.seeds.next_seed(), self.settings.clone());
        // No further machine fails, and the simulated clock never steps.
        ReconcileContext { heartbeats: Heartbeats::AssumedFresh, timers: TimerClock::Wall, ..cx }
    }

    fn is_released(&self, node: &str) -> bool {
        self.state.get(&Key::node(node)).is_some_and(|node| {
            NodeHeader::new(node).evictable_since_ms().is_some() || taints::replaceable_since_ms(node).is_some()
        })
    }

    /// Reports that the failed nodes are silent, and perhaps that their pods are down. It does not count as work.
    fn report_silence(&mut self, are_pods_down: bool) {
        let work = self.work;
        let mut observed = NodeLivenessObservations::default();
        for node in self.failed {
            observed.silence_ms.insert((*node).to_owned(), self.elapsed_ms.unsigned_abs() + 1);
            if are_pods_down {
                observed.pods_reachable.insert((*node).to_owned(), false);
            }
        }
        let mut cx = self.context();
        for intent in health::reconcile(&self.state, &observed, &mut cx) {
            self.write(intent, &cx, false);
        }
        self.work = work;
    }

    /// Lets the grace period pass, and reports the failure. If the leader would doubt itself, returns the value of
    /// `elapsed_ms` at which it believes that the pods are down.
    fn fail_nodes(&mut self, has_remote_master: bool) -> Option<i64> {
        self.elapsed_ms = self.settings.node_monitor_grace_period.as_millis() as i64;
        let heard =
            Vec::from_iter(self.before.list(NODES, None).filter(|(_, node)| !NodeHeader::new(node).is_unknown()));
        let names = heard.iter().map(|(key, _)| key.name.as_str());
        let lost = BTreeSet::from_iter(names.filter(|name| self.failed.contains(*name)));
        let witnesses = heard.len() - lost.len();
        let is_in_doubt = health::Loss { lost, witnesses, has_remote_master }.is_doubtful(self.before);
        self.report_silence(!is_in_doubt);
        // A node that has failed already causes no event.
        self.queue.insert((EVICTION_LIMITER, Key::default()));
        self.queue.extend(self.simulated_nodes.iter().map(|node| (NODE_LIFECYCLE, Key::node(*node))));
        self.work = 0;
        is_in_doubt.then_some(timing::millis(timing::DOUBT_PERIOD))
    }

    /// Runs controllers, the scheduler and kubelets until none has anything to do at this time.
    fn settle(&mut self) {
        while self.work < MAX_WORK {
            if let Some(item) = self.queue.pop_first() {
                self.reconcile(item);
            } else if !self.schedule() {
                if self.kubelet_queue.is_empty() {
                    return;
                }
                self.run_kubelets();
            }
        }
    }

    fn reconcile(&mut self, item: WorkItem) {
        let index = item.0;
        let key = &item.1;
        let is_skipped = match index {
            // It would go on to release the nodes that are not simulated.
            EVICTION_LIMITER => {
                self.simulated_nodes.len() < self.failed.len()
                    && self.simulated_nodes.iter().all(|node| self.is_released(node))
            }
            NODE_LIFECYCLE => !self.simulated_nodes.contains(key.name.as_str()),
            _ => self.looping.contains(key),
        };
        if is_skipped {
            return;
        }
        let controller = &CONTROLLERS[index];
        let revision = self.state.revision();
        let dependents = self.state.get(key).map_or(0, |owner| self.state.owned_by(&owner.header.uid).count());
        self.work += BASE_WORK + 4 * dependents as u64;
        let mut rejection = None;
        let mut delay_ms = None;
        // As on the leader, a rejection is handed to a second reconciliation.
        for _ in 0..2 {
            let mut cx = ReconcileContext { rejection: rejection.take(), ..self.context() };
            let plan = controller.reconcile_within_budget(&self.state, key, &mut cx);
            let admitted = admission::admit_plan(plan, controller.name, key, &self.state, &mut cx, &self.services);
            // Only webhooks make admission wait, and the simulated ones respond at once.
            let Some(admitted) = admission::poll_once(admitted) else { return };
            delay_ms = admitted.requeue_after.map(|delay| delay.as_millis() as i64);
            for command in admitted.commands {
                if !self.apply(command, false) {
                    delay_ms = Some(TICK_MS);
                }
            }
            let Some(rejected) = admitted.rejection else { break };
            if rejected.operation == AdmissionOperation::Create {
                self.rejections.insert(key.clone(), rejected.error.to_string());
            }
            rejection = Some(rejected);
        }
        let Some(mut delay_ms) = delay_ms else { return };
        // A workload that only polls would otherwise be reconciled thousands of times before the horizon.
        if index > NODE_LIFECYCLE && self.state.revision() == revision {
            delay_ms = delay_ms.max((self.elapsed_ms - self.changed_ms) / 8);
        }
        let due_ms = self.timers.entry(item).or_insert(i64::MAX);
        *due_ms = (*due_ms).min(self.elapsed_ms + delay_ms);
    }

    /// Runs one scheduling pass, and returns whether another is due.
    fn schedule(&mut self) -> bool {
        let mut cx = self.context();
        let revision = self.state.revision();
        for outcome in self.scheduler.schedule(&self.state, &mut cx) {
            self.work += BASE_WORK;
            let progress = match outcome.decision {
                // The change of the pod reports it.
                SchedulingDecision::Bind(_) => None,
                // The external provisioner is assumed to succeed.
                SchedulingDecision::WaitForVolumes(node) => Some(self.bound_now(node)),
                SchedulingDecision::Unschedulable(why) => {
                    self.work += self.search_work;
                    Some(ReplacementProgress::Unschedulable(why))
                }
            };
            let at = self.state.get(&outcome.pod).and_then(|pod| self.tracked.get(&pod.header.uid).copied());
            if let Some((at, progress)) = at.zip(progress) {
                self.affected[at].replacement = progress;
            }
            outcome.writes.into_iter().for_each(|intent| self.write(intent, &cx, true));
        }
        self.state.revision() != revision || self.scheduler.has_backlog()
    }

    fn bound_now(&self, node: String) -> ReplacementProgress {
        ReplacementProgress::Bound { node, after_seconds: Some(self.elapsed_ms.unsigned_abs().div_ceil(1000)) }
    }

    /// Removes a fenced pod as if its storage system had detached its volumes at once, unless another pod keeps one.
    fn detach_volumes(&mut self, key: &Key, cx: &ReconcileContext) {
        let Some(pod) = self.state.get(key).filter(|pod| lease::awaits_removal(pod)) else { return };
        self.work += BASE_WORK;
        if !fence::is_detach_blocked(&self.state, key, pod)
            && let Some(removal) = lease::remove(key, pod, cx)
        {
            self.write(removal, cx, false);
        }
    }

    fn run_kubelets(&mut self) {
        let cx = self.context();
        while self.work < MAX_WORK
            && let Some(key) = self.kubelet_queue.pop_first()
        {
            let Some(pod) = self.state.get(&key) else { continue };
            if !self.state.get(&Key::node(&pod.header.node)).is_some_and(|node| NodeHeader::new(node).is_ready()) {
                continue;
            }
            let intent = if pod.header.deletion_ms != 0 {
                pod_deletion::force_delete(&key, pod, &cx)
            } else {
                // The status of an unreadable pod is never updated.
                let Some(mut object) = record::parse_or_skip(pod) else { continue };
                json::set(&mut object, "status.phase", "Running".into());
                let ready =
                    StatusConditionFields { kind: "Ready", status: ConditionStatus::True, reason: "", message: "" };
                conditions::set_on_pod(&mut object, &ready, cx.now);
                write::update_status(&key, pod, &object, &cx)
            };
            intent.into_iter().for_each(|intent| self.write(intent, &cx, false));
        }
    }

    /// Admits and applies an intent. One that is rejected changes nothing, as on the leader.
    fn write(&mut self, intent: WriteBatch, cx: &ReconcileContext, is_from_scheduler: bool) {
        if let Ok(command) = admission::admit_now(intent, &self.state, cx, &self.services) {
            self.apply(command, is_from_scheduler);
        }
    }

    /// Applies a command and enqueues the affected keys. Returns false if the state machine rejects it.
    fn apply(&mut self, mut command: Command, is_from_scheduler: bool) -> bool {
        self.work += BASE_WORK + budget::command_bytes(&command) / 16;
        // A command with a term is the leader's own, and may use the headroom of a full store.
        command.term = 1;
        let applied = self.state.apply(RaftEntryId { term: 1, index: 0 }, &command);
        for event in &applied.events {
            for (index, controller) in CONTROLLERS.iter().enumerate() {
                if controller.watches(Resource::of(&event.key)) {
                    self.queue.extend((controller.keys)(&self.state, event).into_iter().map(|key| (index, key)));
                }
            }
            if Resource::of(&event.key) == PODS {
                self.changed_ms = self.elapsed_ms;
                self.observe_pod(event, is_from_scheduler);
            }
        }
        applied.outcome.rejection.is_none()
    }

    fn observe_pod(&mut self, event: &ChangeEvent, is_from_scheduler: bool) {
        let old = event.old.as_deref();
        let new = event.new.as_deref();
        let Some(new) = new.filter(|pod| counts_as_replica(pod)) else {
            if let Some(old) = old.filter(|pod| counts_as_replica(pod)) {
                self.kubelet_queue.insert(event.key.clone());
                self.pod_ended(old, is_from_scheduler);
            }
            return;
        };
        if PodHeader::new(new).is_ready() && !self.failed.contains(new.header.node.as_str()) {
            self.webhooks.pod_started(&event.key, new);
        }
        if old.is_none()
            && let Some(at) = self.vacancies.get_mut(&replica_identity(new)).and_then(VecDeque::pop_front)
        {
            self.tracked.insert(new.header.uid.clone(), at);
            self.affected[at].replacement = ReplacementProgress::Pending;
        }
        if new.header.node.is_empty() || old.is_some_and(|old| !old.header.node.is_empty()) {
            return;
        }
        self.kubelet_queue.insert(event.key.clone());
        let tracked = self.tracked.get(&new.header.uid).copied();
        if let Some(at) = tracked {
            self.affected[at].replacement = self.bound_now(new.header.node.clone());
        }
        // The scheduler stops choosing a failed node once it is full, but a template that names the node does not.
        if (old.is_none() || tracked.is_none()) && self.failed.contains(new.header.node.as_str()) {
            self.looping.extend(query::controller_of(new).and_then(|uid| self.before.by_uid(uid)).cloned());
        }
    }

    /// Notes that a pod was deleted or lost, so that the next pod with its identity counts as its replacement.
    fn pod_ended(&mut self, pod: &Record, is_preempted: bool) {
        let is_displaced = is_preempted || self.failed.contains(pod.header.node.as_str());
        let at = match self.tracked.remove(&pod.header.uid) {
            // A replacement that ends for another reason, such as the deadline of its Job, has still been placed.
            Some(at) if !is_displaced && matches!(self.affected[at].replacement, ReplacementProgress::Bound { .. }) => {
                return;
            }
            Some(at) => at,
            None if is_preempted && !self.failed.contains(pod.header.node.as_str()) => {
                let before = self.before;
                let found = before.by_uid(&pod.header.uid).and_then(|key| Some((key, &**before.get(key)?)));
                let Some((key, record)) = found.filter(|(_, pod)| !pod.header.node.is_empty()) else { return };
                let replacement = ReplacementProgress::NotCreated;
                self.affected.push(AffectedPod { key, record, is_preempted, replacement });
                self.affected.len() - 1
            }
            None => return,
        };
        self.affected[at].replacement = ReplacementProgress::NotCreated;
        self.vacancies.entry(replica_identity(pod)).or_default().push_back(at);
    }
}
