//! The controllers' work queue. It tracks, per controller, which keys are ready, in flight or waiting for a requeue
//! timer.
//!
//! Work is divided into flows: one for each namespace, and one for each controller's cluster-scoped keys. A flow runs
//! one [`ReconcileBatch`] at a time, so a slow namespace occupies one worker. Of the flows that have work, the one that
//! has cost least goes next (start-time fair queueing). A flow with many or large proposals in flight waits for them.
//!
//! **Invariant:** a key is in flight at most once, and is reconciled again only after it was marked done. A key that is
//! enqueued while in flight becomes ready at that point.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use base::backoff;
use control::Controller;
use control::budget::MAX_PLAN_BYTES;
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
}

impl Flow {
    /// Returns the position in `controllers` of the next controller that may reconcile.
    fn next_controller(&self) -> Option<usize> {
        let may_plan =
            |controller: &usize| self.commands.get(controller).is_none_or(|commands| *commands < MAX_INFLIGHT_COMMANDS);
        self.controllers.iter().position(may_plan).filter(|_| self.bytes < MAX_FLOW_BYTES)
    }

    fn is_runnable(&self) -> bool {
        !self.is_running && (!self.events.is_empty() || self.next_controller().is_some())
    }

    fn is_idle(&self) -> bool {
        !self.is_running && self.events.is_empty() && self.controllers.is_empty() && self.commands.is_empty()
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
            virtual_time: Duration::ZERO,
            ready_count: 0,
            bytes: 0,
            entries: BTreeMap::new(),
            timers: BTreeMap::new(),
        }
    }

    /// Changes a flow, and keeps `runnable` up to date.
    fn update_flow<T>(&mut self, id: FlowId, change: impl FnOnce(&mut Flow) -> T) -> T {
        let mut flow = self.flows.remove(&id).unwrap_or_default();
        self.runnable.remove(&(flow.cost, id.clone()));
        flow.cost = flow.cost.max(self.virtual_time);
        let result = change(&mut flow);
        if flow.is_runnable() {
            self.runnable.insert((flow.cost, id.clone()));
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

    /// Marks a key as ready to be reconciled, or as dirty if it is in flight.
    pub fn enqueue(&mut self, item: WorkItem) {
        let entry = self.entries.entry(item.clone()).or_default();
        if entry.in_flight {
            entry.dirty = true;
        } else if !entry.queued {
            entry.queued = true;
            entry.ready_since = Some(Instant::now());
            self.ready_count += 1;
            self.metrics[item.0].adds.increment(1);
            self.metrics[item.0].depth.increment(1.0);
            self.update_flow(FlowId::for_item(&item), |flow| flow.keys_of(item.0).push_back(item.1));
        }
    }

    /// Takes the next batch and marks its keys as in flight. Its flow runs no other batch until [`Self::finish`].
    pub fn take(&mut self) -> Option<ReconcileBatch> {
        let (cost, id) = self.runnable.first().filter(|_| self.bytes < MAX_TOTAL_BYTES)?.clone();
        self.virtual_time = self.virtual_time.max(cost);
        let batch = self.update_flow(id.clone(), |flow| {
            flow.is_running = true;
            let events = flow.events.drain(..flow.events.len().min(MAX_BATCH_EVENTS)).collect();
            ReconcileBatch { flow: id, events, items: std::iter::from_fn(|| flow.pop()).take(MAX_BATCH_KEYS).collect() }
        });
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
        self.ready_count += items.len();
        for item in &items {
            self.metrics[item.0].depth.increment(1.0);
            if let Some(entry) = self.entries.get_mut(item) {
                (entry.queued, entry.in_flight, entry.dirty) = (true, false, false);
            }
        }
        self.update_flow(flow, |flow| {
            flow.is_running = false;
            flow.cost += BATCH_COST + elapsed;
            events.into_iter().rev().for_each(|revision| flow.events.push_front(revision));
            items.into_iter().rev().for_each(|(controller, key)| flow.keys_of(controller).push_front(key));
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

    /// Enqueues the keys whose requeue timer has expired.
    pub fn tick(&mut self, now: Instant) {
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

    /// Returns the time at which the next requeue timer expires.
    pub fn next_timer(&self) -> Option<Instant> {
        self.timers.first_key_value().map(|((at, _), ())| *at)
    }

    /// Returns the number of keys that are ready to be reconciled.
    pub fn ready_count(&self) -> usize {
        self.ready_count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(name: &str) -> WorkItem {
        (0, Key::new("", "pods", "default", name))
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
        (0, Key::new("", "pods", namespace, number.to_string()))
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
}
