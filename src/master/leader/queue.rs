//! The controllers' work queue. It tracks, per controller, which keys are ready, in flight or waiting for a requeue
//! timer.
//!
//! Work is divided into flows: one for each namespace, and one for each controller's cluster-scoped keys. A flow runs
//! one [`ReconcileBatch`] at a time, so a slow namespace occupies one worker. Of the flows that have work, the one that
//! has cost least goes next (start-time fair queueing). A flow with many or large proposals in flight waits for them.
//!
//! The keys of a resync wait in their flow's backlog, behind the keys of changes. A change moves its key out of the
//! backlog. One worker serves the backlogs of the flows that have nothing else to do, and a flow that is always busy
//! gives every fifth batch to its backlog, so a resync ends under any load.
//!
//! **Invariant:** a key is in flight at most once, and is reconciled again only after it was marked done. A key that is
//! enqueued while in flight becomes ready at that point.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use base::backoff;
use control::Controller;
use control::object::budget::MAX_PLAN_BYTES;
use state::{Key, Revision};
use tokio::time::Instant;

/// A key to reconcile, paired with the index of its controller.
pub type WorkItem = (usize, Key);

/// Initial requeue delay after a failed reconcile. It doubles with each consecutive failure.
const INITIAL_BACKOFF: Duration = Duration::from_millis(10);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// A controller with this many commands in flight for one flow stops reconciling that flow, because further commands
/// would become stale while queued.
pub const MAX_INFLIGHT_COMMANDS: usize = 256;
/// A flow with this many bytes of commands in flight stops reconciling, because other writes queue behind them.
const MAX_FLOW_BYTES: u64 = 2 * MAX_PLAN_BYTES;
/// No batch starts while all flows together have this many bytes of commands in flight.
const MAX_TOTAL_BYTES: u64 = 8 * MAX_PLAN_BYTES;
/// Maximum number of keys in one reconcile batch.
const MAX_BATCH_KEYS: usize = 32;
const MAX_BATCH_EVENTS: usize = 1024;
/// Fixed cost charged for each batch in addition to its run time, which is zero in the simulation.
const BATCH_COST: Duration = Duration::from_micros(100);
/// The cost of proposing one byte, in nanoseconds: roughly what the log and `apply` take.
const BYTE_COST_NS: u64 = 20;
/// Number of batches of changes after which a flow runs a batch from its backlog.
const MAX_BATCHES_AHEAD_OF_BACKLOG: usize = 4;
/// Time after which a slow batch from one backlog no longer holds up the other backlogs.
const SLOW_BACKLOG_BATCH: Duration = Duration::from_secs(1);
/// The run time by which a flow's early keys may get ahead of the other flows' backlogs.
const EARLY_KEYS_CREDIT: Duration = Duration::from_secs(1);

/// The order of the keys of a resync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ResyncPriority {
    /// The key probably has work left.
    Early,
    /// Nothing is known about the key.
    Normal,
}

/// The position of a key in a backlog: its priority and a sequence number.
type BacklogPosition = (ResyncPriority, u64);

/// Identifies a flow, the unit of fairness in the controllers' work queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FlowId {
    /// The keys and events of a namespace. The empty name stands for the events of cluster-scoped objects.
    Namespace(String),
    /// The cluster-scoped keys of the controller with this index.
    Controller(usize),
}

impl FlowId {
    fn for_item((controller, key): &WorkItem) -> Self {
        if key.namespace.is_empty() { Self::Controller(*controller) } else { Self::Namespace(key.namespace.clone()) }
    }
}

/// The events and keys of one flow that one worker processes. Unprocessed work returns to the front of the flow.
#[derive(Debug)]
pub struct ReconcileBatch {
    /// The flow from which the batch was taken.
    pub flow: FlowId,
    /// The revisions of events that have yet to be mapped to keys.
    pub events: VecDeque<Revision>,
    /// The keys to reconcile, each with its controller's index.
    pub items: VecDeque<WorkItem>,
}

#[derive(Debug, Default)]
struct Flow {
    events: VecDeque<Revision>,
    /// The ready keys, by controller index. Controllers take turns in the order of `controllers`.
    ready: BTreeMap<usize, VecDeque<Key>>,
    controllers: VecDeque<usize>,
    /// The number of commands in flight, by controller index. Controllers with none have no entry.
    commands: BTreeMap<usize, usize>,
    bytes: u64,
    is_running: bool,
    /// The flow's accumulated cost, on the scale of the queue's `virtual_time`.
    cost: Duration,
    /// The keys that are ready only because of a resync.
    backlog: BTreeMap<BacklogPosition, WorkItem>,
    /// The accumulated cost of the backlog. It is separate from `cost`, so that changes do not pay for a resync.
    backlog_cost: Duration,
    /// The number of batches since the last one from the backlog; zero while that one runs.
    batches_since_backlog: usize,
}

impl Flow {
    fn may_plan(&self, controller: usize) -> bool {
        let commands = self.commands.get(&controller).copied().unwrap_or(0);
        commands < MAX_INFLIGHT_COMMANDS && self.bytes < MAX_FLOW_BYTES
    }

    /// Returns the position in `controllers` of the next controller that may reconcile.
    fn next_controller(&self) -> Option<usize> {
        self.controllers.iter().position(|controller| self.may_plan(*controller))
    }

    /// Returns the priority of the first key of the backlog, if it may be reconciled.
    fn backlog_priority(&self) -> Option<ResyncPriority> {
        let ((priority, _), (controller, _)) = self.backlog.first_key_value()?;
        self.may_plan(*controller).then_some(*priority)
    }

    /// Returns the flow's rank among those that can run only a batch from their backlog, if it is one of them.
    fn backlog_rank(&self) -> Option<Duration> {
        match self.backlog_priority()? {
            _ if self.is_running || self.is_runnable() => None,
            ResyncPriority::Early => Some(self.backlog_cost),
            ResyncPriority::Normal => Some(self.backlog_cost + EARLY_KEYS_CREDIT),
        }
    }

    /// Takes either events and the keys of changes, or keys of one priority from the backlog.
    fn start_batch(&mut self, id: FlowId) -> ReconcileBatch {
        let is_backlog_due = !self.is_runnable() || self.batches_since_backlog >= MAX_BATCHES_AHEAD_OF_BACKLOG;
        let mut batch = ReconcileBatch { flow: id, events: VecDeque::new(), items: VecDeque::new() };
        self.is_running = true;

        if is_backlog_due && let Some(priority) = self.backlog_priority() {
            self.batches_since_backlog = 0;
            while batch.items.len() < MAX_BATCH_KEYS && self.backlog_priority() == Some(priority) {
                batch.items.extend(self.backlog.pop_first().map(|(_, item)| item));
            }
        } else {
            self.batches_since_backlog += 1;
            batch.events.extend(self.events.drain(..self.events.len().min(MAX_BATCH_EVENTS)));
            batch.items.extend(std::iter::from_fn(|| self.pop()).take(MAX_BATCH_KEYS));
        }
        batch
    }

    fn is_runnable(&self) -> bool {
        !self.is_running && (!self.events.is_empty() || self.next_controller().is_some())
    }

    fn is_idle(&self) -> bool {
        let has_keys = !self.controllers.is_empty() || !self.backlog.is_empty();
        !self.is_running && self.events.is_empty() && !has_keys && self.commands.is_empty()
    }

    fn keys_of(&mut self, controller: usize) -> &mut VecDeque<Key> {
        self.ready.entry(controller).or_insert_with(|| {
            self.controllers.push_back(controller);
            VecDeque::new()
        })
    }

    fn pop(&mut self) -> Option<WorkItem> {
        let controller = self.controllers.remove(self.next_controller()?)?;
        let keys = self.ready.get_mut(&controller)?;
        let key = keys.pop_front()?;
        if keys.is_empty() {
            self.ready.remove(&controller);
        } else {
            self.controllers.push_back(controller);
        }
        Some((controller, key))
    }
}

#[derive(Debug, Default)]
struct WorkItemState {
    /// The number of commands of this key's plan that are in flight.
    commands: usize,
    bytes: u64,
    queued: bool,
    in_flight: bool,
    /// Whether the key was enqueued again while in flight.
    dirty: bool,
    failures: u32,
    /// The time at which the key is requeued.
    timer: Option<Instant>,
    /// The time at which the key became ready.
    ready_since: Option<Instant>,
    /// Set while the key is queued or in flight only because of a resync.
    backlog_position: Option<BacklogPosition>,
}

/// The `workqueue_*` metrics of one controller.
struct WorkQueueMetrics {
    adds: metrics::Counter,
    depth: metrics::Gauge,
    waiting_time: metrics::Histogram,
}

impl WorkQueueMetrics {
    fn new(controller: &Controller) -> Self {
        Self {
            adds: metrics::counter!("workqueue_adds_total", "name" => controller.name),
            depth: metrics::gauge!("workqueue_depth", "name" => controller.name),
            waiting_time: metrics::histogram!("workqueue_queue_duration_seconds", "name" => controller.name),
        }
    }
}

impl Drop for WorkQueueMetrics {
    /// The keys of a former leader no longer wait.
    fn drop(&mut self) {
        self.depth.set(0.0);
    }
}

/// The work queue shared by all controllers, with fair queueing between namespaces and exponential back-off per key.
pub struct ControllerWorkQueue {
    controllers: &'static [Controller],
    /// The metrics of each controller, in the order of `controllers`.
    metrics: Vec<WorkQueueMetrics>,
    /// The flows that have queued, running or in-flight work.
    flows: BTreeMap<FlowId, Flow>,
    /// The flows that can run a batch now, ordered by cost.
    runnable: BTreeSet<(Duration, FlowId)>,
    /// The flows that can run only a batch from their backlog, ordered by [`Flow::backlog_rank`].
    backlogged: BTreeSet<(Duration, FlowId)>,
    /// The running flow that was taken from `backlogged`, and the time until which the others wait for it.
    running_backlog: Option<(FlowId, Instant)>,
    /// Whether `backlogged` goes before `runnable`. They take turns, in case only one worker is free.
    is_backlog_next: bool,
    /// The number of keys that have a backlog position.
    backlog_count: usize,
    backlog_sequence: u64,
    /// The cost of the flow that was served last. No flow's cost is lower, so that being idle earns no credit.
    virtual_time: Duration,
    ready_count: usize,
    /// The total size of all commands in flight, in bytes.
    bytes: u64,
    entries: BTreeMap<WorkItem, WorkItemState>,
    timers: BTreeMap<(Instant, WorkItem), ()>,
}

impl ControllerWorkQueue {
    /// Creates an empty work queue for the given controllers.
    pub fn new(controllers: &'static [Controller]) -> Self {
        Self {
            controllers,
            metrics: controllers.iter().map(WorkQueueMetrics::new).collect(),
            flows: BTreeMap::new(),
            runnable: BTreeSet::new(),
            backlogged: BTreeSet::new(),
            running_backlog: None,
            is_backlog_next: false,
            backlog_count: 0,
            backlog_sequence: 0,
            virtual_time: Duration::ZERO,
            ready_count: 0,
            bytes: 0,
            entries: BTreeMap::new(),
            timers: BTreeMap::new(),
        }
    }

    /// Changes a flow, and keeps `runnable` and `backlogged` up to date.
    fn update_flow<T>(&mut self, id: FlowId, change: impl FnOnce(&mut Flow) -> T) -> T {
        let mut flow = self.flows.remove(&id).unwrap_or_default();
        self.runnable.remove(&(flow.cost, id.clone()));
        if let Some(rank) = flow.backlog_rank() {
            self.backlogged.remove(&(rank, id.clone()));
        }
        flow.cost = flow.cost.max(self.virtual_time);
        let result = change(&mut flow);
        if flow.is_runnable() {
            self.runnable.insert((flow.cost, id.clone()));
        }
        if let Some(rank) = flow.backlog_rank() {
            self.backlogged.insert((rank, id.clone()));
        }
        if !flow.is_idle() {
            self.flows.insert(id, flow);
        }
        result
    }

    /// Queues an event of this namespace, to be mapped to keys at the namespace's cost.
    pub fn add_event(&mut self, namespace: &str, revision: Revision) {
        self.update_flow(FlowId::Namespace(namespace.to_owned()), |flow| flow.events.push_back(revision));
    }

    /// Drops the events of a flow that a resync at `revision` has covered.
    pub fn forget_events(&mut self, flow: FlowId, revision: Revision) {
        self.update_flow(flow, |flow| flow.events.retain(|event| *event > revision));
    }

    /// Marks a key as ready to be reconciled ahead of the backlog, or as dirty if it is in flight.
    pub fn enqueue(&mut self, item: WorkItem) {
        let is_new = self.mark_ready(&item);
        let Some(entry) = self.entries.get_mut(&item) else { return };
        let position = entry.backlog_position.take();
        self.backlog_count -= usize::from(position.is_some());

        if is_new || (entry.queued && position.is_some()) {
            self.update_flow(FlowId::for_item(&item), |flow| {
                if let Some(position) = position {
                    flow.backlog.remove(&position);
                }
                flow.keys_of(item.0).push_back(item.1);
            });
        }
    }

    /// Adds a key of a resync to its flow's backlog. A key that is ready keeps its place, and one that is in flight is
    /// marked as dirty.
    pub fn enqueue_resync(&mut self, item: WorkItem, priority: ResyncPriority) {
        if self.mark_ready(&item)
            && let Some(entry) = self.entries.get_mut(&item)
        {
            let position = (priority, self.backlog_sequence);
            entry.backlog_position = Some(position);
            self.backlog_sequence += 1;
            self.backlog_count += 1;
            self.update_flow(FlowId::for_item(&item), |flow| flow.backlog.insert(position, item));
        }
    }

    /// Marks a key as queued, or as dirty if it is in flight. Returns whether the caller must add it to its flow.
    fn mark_ready(&mut self, item: &WorkItem) -> bool {
        let entry = self.entries.entry(item.clone()).or_default();
        entry.dirty |= entry.in_flight;
        if entry.in_flight || entry.queued {
            return false;
        }
        entry.queued = true;
        entry.ready_since = Some(Instant::now());
        self.ready_count += 1;
        self.metrics[item.0].adds.increment(1);
        self.metrics[item.0].depth.increment(1.0);
        true
    }

    /// Chooses the flow that runs the next batch.
    fn next_flow(&mut self) -> Option<FlowId> {
        if self.running_backlog.is_none()
            && (self.is_backlog_next || self.runnable.is_empty())
            && let Some((_, id)) = self.backlogged.first()
        {
            self.running_backlog = Some((id.clone(), Instant::now() + SLOW_BACKLOG_BATCH));
            self.is_backlog_next = false;
            return Some(id.clone());
        }
        let (cost, id) = self.runnable.first()?;
        self.virtual_time = self.virtual_time.max(*cost);
        self.is_backlog_next = true;
        Some(id.clone())
    }

    /// Takes the next batch and marks its keys as in flight. Its flow runs no other batch until [`Self::finish`].
    pub fn take(&mut self) -> Option<ReconcileBatch> {
        if self.bytes >= MAX_TOTAL_BYTES {
            return None;
        }
        let id = self.next_flow()?;
        let batch = self.update_flow(id.clone(), |flow| flow.start_batch(id));
        self.ready_count -= batch.items.len();
        for item in &batch.items {
            self.metrics[item.0].depth.decrement(1.0);
            let Some(entry) = self.entries.get_mut(item) else { continue };
            (entry.queued, entry.in_flight) = (false, true);
            if let Some(since) = entry.ready_since.take() {
                self.metrics[item.0].waiting_time.record(since.elapsed());
                metrics::histogram!("hactl_controller_queue_seconds", "controller" => self.controllers[item.0].name)
                    .record(since.elapsed().as_secs_f64());
            }
            if let Some(at) = entry.timer.take() {
                self.timers.remove(&(at, item.clone()));
            }
        }
        Some(batch)
    }

    /// Completes a batch that ran for `elapsed`, and requeues its unprocessed work.
    pub fn finish(&mut self, ReconcileBatch { flow, events, items }: ReconcileBatch, elapsed: Duration) {
        self.running_backlog.take_if(|(running, _)| *running == flow);
        self.ready_count += items.len();
        let mut changed = Vec::new();
        let mut backlog = Vec::new();
        for item in items {
            self.metrics[item.0].depth.increment(1.0);
            let Some(entry) = self.entries.get_mut(&item) else { continue };
            (entry.queued, entry.in_flight, entry.dirty) = (true, false, false);
            match entry.backlog_position {
                Some(position) => backlog.push((position, item)),
                None => changed.push(item),
            }
        }

        self.update_flow(flow, |flow| {
            flow.is_running = false;
            let cost = if flow.batches_since_backlog == 0 { &mut flow.backlog_cost } else { &mut flow.cost };
            *cost += BATCH_COST + elapsed;
            events.into_iter().rev().for_each(|revision| flow.events.push_front(revision));
            changed.into_iter().rev().for_each(|(controller, key)| flow.keys_of(controller).push_front(key));
            flow.backlog.extend(backlog);
        });
    }

    /// Accounts for a key's commands and their bytes as in flight, until [`Self::done`].
    pub fn charge(&mut self, item: &WorkItem, commands: usize, bytes: u64) {
        let Some(entry) = self.entries.get_mut(item).filter(|_| commands > 0) else { return };
        (entry.commands, entry.bytes) = (commands, bytes);
        self.bytes += bytes;
        self.update_flow(FlowId::for_item(item), |flow| {
            *flow.commands.entry(item.0).or_default() += commands;
            flow.bytes += bytes;
            flow.cost += Duration::from_nanos(bytes * BYTE_COST_NS);
        });
    }

    /// Marks a key as done and due at once, because a write of its plan was rejected. Its back-off is not reset.
    pub fn repeat(&mut self, item: WorkItem, now: Instant) {
        let failures = self.entries.get(&item).map_or(0, |entry| entry.failures);
        self.done(item.clone(), false, Some(Duration::ZERO), now);
        self.entries.entry(item).and_modify(|entry| entry.failures = failures);
    }

    /// Marks a key as done once every outcome of its plan is known and applied. Requeues it after a failure or after
    /// `requeue_after`.
    pub fn done(&mut self, item: WorkItem, failed: bool, requeue_after: Option<Duration>, now: Instant) {
        let Some(entry) = self.entries.get_mut(&item) else { return };
        entry.in_flight = false;
        self.backlog_count -= usize::from(entry.backlog_position.take().is_some());
        let commands = std::mem::take(&mut entry.commands);
        let bytes = std::mem::take(&mut entry.bytes);
        entry.failures = if failed { entry.failures.saturating_add(1) } else { 0 };
        let dirty = std::mem::take(&mut entry.dirty);
        let backoff = failed.then(|| backoff::delay_after(entry.failures, INITIAL_BACKOFF, MAX_BACKOFF));
        let wait = match (backoff, requeue_after) {
            (Some(backoff), Some(requeue_after)) => Some(backoff.min(requeue_after.max(Duration::from_secs(1)))),
            (one, other) => one.or(other),
        };
        if let Some(wait) = wait {
            let at = now + wait;
            entry.timer = Some(at);
            self.timers.insert((at, item.clone()), ());
        }
        if commands > 0 {
            self.bytes -= bytes;
            self.update_flow(FlowId::for_item(&item), |flow| {
                flow.bytes -= bytes;
                *flow.commands.entry(item.0).or_default() -= commands;
                flow.commands.retain(|_, commands| *commands > 0);
            });
        }
        // A failed key waits for its back-off even if it is dirty, because the write that it conflicted with may have
        // made it dirty.
        if dirty && !failed {
            self.enqueue(item);
        } else if wait.is_none() {
            self.entries.remove(&item);
        }
    }

    /// Enqueues the keys whose requeue timer has expired, and stops waiting for a slow batch from a backlog.
    pub fn tick(&mut self, now: Instant) {
        self.running_backlog.take_if(|(_, until)| *until <= now);
        while let Some(((at, item), ())) = self.timers.first_key_value() {
            if *at > now {
                return;
            }
            let at = *at;
            let item = item.clone();
            self.timers.remove(&(at, item.clone()));
            if let Some(entry) = self.entries.get_mut(&item) {
                entry.timer = None;
            }
            self.enqueue(item);
        }
    }

    /// Returns the time at which [`Self::tick`] is due.
    pub fn next_timer(&self) -> Option<Instant> {
        let requeue_at = self.timers.first_key_value().map(|((at, _), ())| *at);
        let slow_at = self.running_backlog.as_ref().map(|(_, until)| *until);
        requeue_at.into_iter().chain(slow_at).min()
    }

    /// Returns whether any key of a resync has yet to be reconciled.
    pub fn has_backlog(&self) -> bool {
        self.backlog_count > 0
    }

    /// Returns the number of keys that are ready to be reconciled.
    pub fn ready_count(&self) -> usize {
        self.ready_count
    }
}

#[cfg(test)]
mod tests {
    use state::resource::PODS;

    use super::*;

    fn item(name: &str) -> WorkItem {
        (0, PODS.key("default", name))
    }

    /// Takes a batch, finishes it after `elapsed` with all but its first key unprocessed, and returns that key.
    fn next_taking(queue: &mut ControllerWorkQueue, elapsed: Duration) -> Option<WorkItem> {
        let mut batch = queue.take()?;
        let item = batch.items.pop_front();
        queue.finish(batch, elapsed);
        item
    }

    fn next(queue: &mut ControllerWorkQueue) -> Option<WorkItem> {
        next_taking(queue, Duration::ZERO)
    }

    fn key_in(namespace: &str, number: usize) -> WorkItem {
        (0, PODS.key(namespace, number.to_string()))
    }

    #[test]
    fn commands_in_flight_hold_up_only_their_controller_in_their_namespace() {
        let mut queue = ControllerWorkQueue::new(control::controllers::ALL);
        let other_controller = (1, key_in("a", 0).1);
        for item in [key_in("a", 0), key_in("a", 1), other_controller.clone(), key_in("b", 0)] {
            queue.enqueue(item);
        }
        let large = next(&mut queue).expect("due");
        queue.charge(&large, MAX_INFLIGHT_COMMANDS, 0);
        assert_eq!(Vec::from_iter(std::iter::from_fn(|| next(&mut queue))), [key_in("b", 0), other_controller]);
        queue.done(large, false, None, Instant::now());
        assert_eq!(next(&mut queue), Some(key_in("a", 1)));
    }

    #[test]
    fn namespaces_get_equal_time_however_slow_their_keys_are() {
        let mut queue = ControllerWorkQueue::new(control::controllers::ALL);
        (0..50)
            .for_each(|number| ["a-slow", "b-fast"].into_iter().for_each(|name| queue.enqueue(key_in(name, number))));
        assert_eq!(next_taking(&mut queue, Duration::from_secs(1)), Some(key_in("a-slow", 0)));
        for number in 0..50 {
            assert_eq!(next_taking(&mut queue, Duration::from_millis(1)), Some(key_in("b-fast", number)));
        }
        assert_eq!(next(&mut queue), Some(key_in("a-slow", 1)));
    }

    #[test]
    fn a_namespace_occupies_one_worker_and_keeps_the_events_that_it_had_no_time_for() {
        let mut queue = ControllerWorkQueue::new(control::controllers::ALL);
        queue.add_event("a", 1);
        let running = queue.take().expect("due");
        queue.add_event("a", 2);
        assert!(queue.take().is_none());
        queue.finish(running, Duration::ZERO);
        assert_eq!(queue.take().expect("due").events, [1, 2]);
    }

    #[test]
    fn a_key_enqueued_twice_is_ready_once() {
        let mut queue = ControllerWorkQueue::new(control::controllers::ALL);
        queue.enqueue(item("a"));
        queue.enqueue(item("a"));
        assert_eq!(next(&mut queue), Some(item("a")));
        assert_eq!(next(&mut queue), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_enqueued_in_flight_becomes_ready_when_done() {
        let mut queue = ControllerWorkQueue::new(control::controllers::ALL);
        queue.enqueue(item("a"));
        next(&mut queue);
        queue.enqueue(item("a"));
        assert_eq!(next(&mut queue), None);
        queue.done(item("a"), false, None, Instant::now());
        assert_eq!(next(&mut queue), Some(item("a")));
        queue.done(item("a"), false, None, Instant::now());
        assert_eq!(next(&mut queue), None);
        assert!(queue.entries.is_empty() && queue.flows.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_key_backs_off_twice_as_long_each_time_and_a_success_resets_it() {
        let mut queue = ControllerWorkQueue::new(control::controllers::ALL);
        let start = Instant::now();
        queue.enqueue(item("a"));
        for wait in [10, 20, 40] {
            next(&mut queue).unwrap();
            queue.done(item("a"), true, None, start);
            assert_eq!(queue.next_timer(), Some(start + Duration::from_millis(wait)));
            queue.tick(start + Duration::from_millis(wait));
        }
        next(&mut queue).unwrap();
        queue.done(item("a"), false, None, start);
        assert_eq!(queue.next_timer(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn an_event_cancels_the_requeue_timer() {
        let mut queue = ControllerWorkQueue::new(control::controllers::ALL);
        let start = Instant::now();
        queue.enqueue(item("a"));
        next(&mut queue);
        queue.done(item("a"), false, Some(Duration::from_secs(5)), start);
        queue.tick(start + Duration::from_secs(4));
        assert_eq!(next(&mut queue), None);
        queue.enqueue(item("a"));
        assert_eq!(next(&mut queue), Some(item("a")));
        assert_eq!(queue.next_timer(), None, "taken: the timer is no longer needed");
    }

    /// Returns a queue with 100 keys in the backlog of each namespace.
    fn resyncing(namespaces: &[&str]) -> ControllerWorkQueue {
        let mut queue = ControllerWorkQueue::new(control::controllers::ALL);
        for namespace in namespaces {
            (0..100).for_each(|number| queue.enqueue_resync(key_in(namespace, number), ResyncPriority::Normal));
        }
        queue
    }

    #[test]
    fn changes_go_ahead_of_a_resync_and_each_key_is_reconciled_once() {
        let mut queue = resyncing(&["a"]);
        let running = queue.take().expect("due");
        // One key is in the running batch, one in the backlog, and one is new.
        let changed = [5, 99, 100].map(|number| key_in("a", number));
        changed.iter().for_each(|item| queue.enqueue(item.clone()));
        queue.finish(running, Duration::ZERO);

        let order = Vec::from_iter(std::iter::from_fn(|| next(&mut queue)));
        assert_eq!(order[..3], changed);
        assert_eq!(order.len(), 101);
        assert!(queue.has_backlog());
        order.into_iter().for_each(|item| queue.done(item, false, None, Instant::now()));
        assert!(!queue.has_backlog() && queue.entries.is_empty() && queue.flows.is_empty());
        assert_eq!(queue.ready_count(), 0);
    }

    #[test]
    fn endless_changes_do_not_starve_a_resync() {
        let mut queue = resyncing(&["busy", "quiet"]);
        for _ in 0..100 * (MAX_BATCHES_AHEAD_OF_BACKLOG + 2) {
            queue.enqueue(key_in("busy", 100));
            let item = next(&mut queue).expect("due");
            queue.done(item, false, None, Instant::now());
        }
        assert!(!queue.has_backlog());
    }

    #[test]
    fn a_resync_occupies_one_worker_unless_its_batch_is_slow() {
        let mut queue = resyncing(&["a", "b"]);
        assert_eq!(queue.take().expect("due").items[0], key_in("a", 0));
        assert!(queue.take().is_none());
        queue.enqueue(key_in("b", 50));
        assert_eq!(next(&mut queue), Some(key_in("b", 50)));
        queue.tick(queue.next_timer().expect("a timer"));
        assert_eq!(next(&mut queue), Some(key_in("b", 0)));
    }

    #[test]
    fn early_keys_go_ahead_of_other_namespaces_for_a_limited_time() {
        let mut queue = resyncing(&["a", "b"]);
        (100..110).for_each(|number| queue.enqueue_resync(key_in("b", number), ResyncPriority::Early));
        for expected in [key_in("b", 100), key_in("b", 101), key_in("a", 0)] {
            assert_eq!(next_taking(&mut queue, EARLY_KEYS_CREDIT / 2), Some(expected));
        }
    }
}
