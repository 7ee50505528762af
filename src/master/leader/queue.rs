//! The work queue of the controllers: which key of which row is due, in flight, or waiting for its time.
//!
//! Work is divided into flows: one for each namespace, and one for each controller's cluster-scoped keys. A flow runs
//! one [`Batch`] at a time, so a slow namespace occupies one worker. Of the flows that have work, the one that has cost
//! least goes next (start-time fair queueing). A flow with many or large proposals in flight waits for them.
//!
//! **Invariant:** a key is in flight at most once, and is planned again only after it was marked done; what wakes it
//! meanwhile makes it due right then.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use control::Row;
use control::budget::{Commands, PLAN_BYTES_MAX};
use state::{Key, Revision};
use tokio::time::Instant;

/// A key of the row with this index.
pub type Item = (usize, Key);

/// The shortest and longest wait after a failure; doubled for each failure in a row.
const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// A controller with this many commands in flight for one flow plans no more for it: they would go stale in line.
pub const COMMANDS_MAX: usize = 256;
/// A flow with this many bytes of commands in flight plans no more: other writes wait behind them.
const FLOW_BYTES_MAX: u64 = 2 * PLAN_BYTES_MAX;
/// No batch starts while all flows together have this many bytes of commands in flight.
const TOTAL_BYTES_MAX: u64 = 8 * PLAN_BYTES_MAX;
/// The number of keys, and of events, in one batch.
const BATCH_KEYS_MAX: usize = 32;
const BATCH_EVENTS_MAX: usize = 1024;
/// The cost of a batch in addition to its time, which is zero in the simulation.
const BATCH_COST: Duration = Duration::from_micros(100);
/// The cost of proposing one byte, in nanoseconds: roughly what the log and `apply` take.
const BYTE_COST_NS: u64 = 20;

/// Names a flow.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FlowId {
    /// The keys and events of a namespace. With the empty name, the events of cluster-scoped objects.
    Namespace(String),
    /// The cluster-scoped keys of the row with this index.
    Controller(usize),
}

impl FlowId {
    fn of((row, key): &Item) -> Self {
        if key.namespace.is_empty() { Self::Controller(*row) } else { Self::Namespace(key.namespace.clone()) }
    }
}

/// Work of one flow for one worker. What the worker leaves in it goes back to the front of the flow.
#[derive(Debug)]
pub struct Batch {
    pub flow: FlowId,
    /// The revisions of events that have yet to be mapped to keys.
    pub events: VecDeque<Revision>,
    pub items: VecDeque<Item>,
}

#[derive(Debug, Default)]
struct Flow {
    events: VecDeque<Revision>,
    /// The due keys by row. The rows take turns in the order of `rows`.
    ready: BTreeMap<usize, VecDeque<Key>>,
    rows: VecDeque<usize>,
    /// The commands in flight by row; no entry for none.
    commands: BTreeMap<usize, usize>,
    bytes: u64,
    is_running: bool,
    /// The accumulated cost, on the scale of [`Queue::virtual_time`].
    cost: Duration,
}

impl Flow {
    /// The position in `rows` of the next row that may plan.
    fn next_row(&self) -> Option<usize> {
        let may_plan = |row: &usize| self.commands.get(row).is_none_or(|commands| *commands < COMMANDS_MAX);
        self.rows.iter().position(may_plan).filter(|_| self.bytes < FLOW_BYTES_MAX)
    }

    fn is_runnable(&self) -> bool {
        !self.is_running && (!self.events.is_empty() || self.next_row().is_some())
    }

    fn is_idle(&self) -> bool {
        !self.is_running && self.events.is_empty() && self.rows.is_empty() && self.commands.is_empty()
    }

    fn keys_of(&mut self, row: usize) -> &mut VecDeque<Key> {
        self.ready.entry(row).or_insert_with(|| {
            self.rows.push_back(row);
            VecDeque::new()
        })
    }

    fn pop(&mut self) -> Option<Item> {
        let row = self.rows.remove(self.next_row()?)?;
        let keys = self.ready.get_mut(&row)?;
        let key = keys.pop_front()?;
        if keys.is_empty() {
            self.ready.remove(&row);
        } else {
            self.rows.push_back(row);
        }
        Some((row, key))
    }
}

#[derive(Debug, Default)]
struct Entry {
    /// Of its plan in flight.
    commands: usize,
    bytes: u64,
    queued: bool,
    in_flight: bool,
    /// Woken while in flight.
    dirty: bool,
    failures: u32,
    /// When it becomes due by itself.
    timer: Option<Instant>,
    /// Since when it is due.
    due_since: Option<Instant>,
}

pub struct Queue {
    rows: &'static [Row],
    /// Only the flows that are not idle.
    flows: BTreeMap<FlowId, Flow>,
    /// The flows that can run a batch now, by cost.
    runnable: BTreeSet<(Duration, FlowId)>,
    /// The cost of the flow that was served last. No flow is behind it, so that being idle earns no credit.
    virtual_time: Duration,
    due: usize,
    /// The bytes of all commands in flight.
    bytes: u64,
    entries: BTreeMap<Item, Entry>,
    timers: BTreeMap<(Instant, Item), ()>,
}

impl Queue {
    /// For the keys of these rows.
    pub fn new(rows: &'static [Row]) -> Self {
        Self {
            rows,
            flows: BTreeMap::new(),
            runnable: BTreeSet::new(),
            virtual_time: Duration::ZERO,
            due: 0,
            bytes: 0,
            entries: BTreeMap::new(),
            timers: BTreeMap::new(),
        }
    }

    /// Changes a flow, and keeps `runnable` up to date.
    fn change<T>(&mut self, id: FlowId, change: impl FnOnce(&mut Flow) -> T) -> T {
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
        self.change(FlowId::Namespace(namespace.to_owned()), |flow| flow.events.push_back(revision));
    }

    /// Drops the events of a flow that a resync at this revision has covered.
    pub fn forget_events(&mut self, flow: FlowId, revision: Revision) {
        self.change(flow, |flow| flow.events.retain(|event| *event > revision));
    }

    /// Something about the key may have changed: it is due.
    pub fn wake(&mut self, item: Item) {
        let entry = self.entries.entry(item.clone()).or_default();
        if entry.in_flight {
            entry.dirty = true;
        } else if !entry.queued {
            entry.queued = true;
            entry.due_since = Some(Instant::now());
            self.due += 1;
            self.change(FlowId::of(&item), |flow| flow.keys_of(item.0).push_back(item.1));
        }
    }

    /// The next batch, whose keys are in flight from now on. Its flow runs no other until [`Self::finish`].
    pub fn take(&mut self) -> Option<Batch> {
        let (cost, id) = self.runnable.first().filter(|_| self.bytes < TOTAL_BYTES_MAX)?.clone();
        self.virtual_time = self.virtual_time.max(cost);
        let batch = self.change(id.clone(), |flow| {
            flow.is_running = true;
            let events = flow.events.drain(..flow.events.len().min(BATCH_EVENTS_MAX)).collect();
            Batch { flow: id, events, items: std::iter::from_fn(|| flow.pop()).take(BATCH_KEYS_MAX).collect() }
        });
        self.due -= batch.items.len();
        for item in &batch.items {
            let Some(entry) = self.entries.get_mut(item) else { continue };
            (entry.queued, entry.in_flight) = (false, true);
            if let Some(since) = entry.due_since.take() {
                metrics::histogram!("hactl_controller_queue_seconds", "controller" => self.rows[item.0].name)
                    .record(since.elapsed().as_secs_f64());
            }
            if let Some(at) = entry.timer.take() {
                self.timers.remove(&(at, item.clone()));
            }
        }
        Some(batch)
    }

    /// Ends a batch that took this long, and queues the work that is left in it again.
    pub fn finish(&mut self, Batch { flow, events, items }: Batch, elapsed: Duration) {
        self.due += items.len();
        for item in &items {
            if let Some(entry) = self.entries.get_mut(item) {
                (entry.queued, entry.in_flight, entry.dirty) = (true, false, false);
            }
        }
        self.change(flow, |flow| {
            flow.is_running = false;
            flow.cost += BATCH_COST + elapsed;
            events.into_iter().rev().for_each(|revision| flow.events.push_front(revision));
            items.into_iter().rev().for_each(|(row, key)| flow.keys_of(row).push_front(key));
        });
    }

    /// Notes the commands of a key in flight, until [`Self::done`].
    pub fn charge(&mut self, item: &Item, commands: &Commands) {
        let Some(entry) = self.entries.get_mut(item).filter(|_| !commands.is_empty()) else { return };
        (entry.commands, entry.bytes) = (commands.len(), commands.bytes());
        self.bytes += commands.bytes();
        self.change(FlowId::of(item), |flow| {
            *flow.commands.entry(item.0).or_default() += commands.len();
            flow.bytes += commands.bytes();
            flow.cost += Duration::from_nanos(commands.bytes() * BYTE_COST_NS);
        });
    }

    /// Every outcome of the key's plan is known and applied. `again` is the plan's own wish.
    pub fn done(&mut self, item: Item, failed: bool, again: Option<Duration>, now: Instant) {
        let Some(entry) = self.entries.get_mut(&item) else { return };
        entry.in_flight = false;
        let (commands, bytes) = (std::mem::take(&mut entry.commands), std::mem::take(&mut entry.bytes));
        entry.failures = if failed { entry.failures.saturating_add(1) } else { 0 };
        let dirty = std::mem::take(&mut entry.dirty);
        let backoff = failed.then(|| BACKOFF_MAX.min(BACKOFF_MIN * 2u32.saturating_pow(entry.failures.min(16) - 1)));
        let wait = match (backoff, again) {
            (Some(backoff), Some(again)) => Some(backoff.min(again.max(Duration::from_secs(1)))),
            (one, other) => one.or(other),
        };
        if let Some(wait) = wait {
            let at = now + wait;
            entry.timer = Some(at);
            self.timers.insert((at, item.clone()), ());
        }
        if commands > 0 {
            self.bytes -= bytes;
            self.change(FlowId::of(&item), |flow| {
                flow.bytes -= bytes;
                *flow.commands.entry(item.0).or_default() -= commands;
                flow.commands.retain(|_, commands| *commands > 0);
            });
        }
        // A failed key waits its back-off even when something woke it: its own conflict may have been that something.
        if dirty && !failed {
            self.wake(item);
        } else if wait.is_none() {
            self.entries.remove(&item);
        }
    }

    /// Makes the keys due whose time has come.
    pub fn tick(&mut self, now: Instant) {
        while let Some(((at, item), ())) = self.timers.first_key_value() {
            if *at > now {
                return;
            }
            let (at, item) = (*at, item.clone());
            self.timers.remove(&(at, item.clone()));
            if let Some(entry) = self.entries.get_mut(&item) {
                entry.timer = None;
            }
            self.wake(item);
        }
    }

    /// When the next key becomes due by itself.
    pub fn next_timer(&self) -> Option<Instant> {
        self.timers.first_key_value().map(|((at, _), ())| *at)
    }

    pub fn due(&self) -> usize {
        self.due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(name: &str) -> Item {
        (0, Key::new("", "pods", "default", name))
    }

    /// Takes a batch, and gives all but its first key back after this time.
    fn next_taking(queue: &mut Queue, elapsed: Duration) -> Option<Item> {
        let mut batch = queue.take()?;
        let item = batch.items.pop_front();
        queue.finish(batch, elapsed);
        item
    }

    fn next(queue: &mut Queue) -> Option<Item> {
        next_taking(queue, Duration::ZERO)
    }

    fn key_in(namespace: &str, number: usize) -> Item {
        (0, Key::new("", "pods", namespace, number.to_string()))
    }

    #[test]
    fn commands_in_flight_hold_up_only_their_controller_in_their_namespace() {
        let mut queue = Queue::new(control::controllers::ALL);
        let other_row = (1, key_in("a", 0).1);
        for item in [key_in("a", 0), key_in("a", 1), other_row.clone(), key_in("b", 0)] {
            queue.wake(item);
        }
        let large = next(&mut queue).expect("due");
        queue.charge(&large, &std::iter::repeat_n(state::Command::default(), COMMANDS_MAX).collect());
        assert_eq!(Vec::from_iter(std::iter::from_fn(|| next(&mut queue))), [key_in("b", 0), other_row]);
        queue.done(large, false, None, Instant::now());
        assert_eq!(next(&mut queue), Some(key_in("a", 1)));
    }

    #[test]
    fn namespaces_get_equal_time_however_slow_their_keys_are() {
        let mut queue = Queue::new(control::controllers::ALL);
        (0..50).for_each(|number| ["a-slow", "b-fast"].into_iter().for_each(|name| queue.wake(key_in(name, number))));
        assert_eq!(next_taking(&mut queue, Duration::from_secs(1)), Some(key_in("a-slow", 0)));
        for number in 0..50 {
            assert_eq!(next_taking(&mut queue, Duration::from_millis(1)), Some(key_in("b-fast", number)));
        }
        assert_eq!(next(&mut queue), Some(key_in("a-slow", 1)));
    }

    #[test]
    fn a_namespace_occupies_one_worker_and_keeps_the_events_that_it_had_no_time_for() {
        let mut queue = Queue::new(control::controllers::ALL);
        queue.add_event("a", 1);
        let running = queue.take().expect("due");
        queue.add_event("a", 2);
        assert!(queue.take().is_none());
        queue.finish(running, Duration::ZERO);
        assert_eq!(queue.take().expect("due").events, [1, 2]);
    }

    #[test]
    fn a_key_is_due_once_however_often_it_is_woken() {
        let mut queue = Queue::new(control::controllers::ALL);
        queue.wake(item("a"));
        queue.wake(item("a"));
        assert_eq!(next(&mut queue), Some(item("a")));
        assert_eq!(next(&mut queue), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_woken_in_flight_is_due_when_done_and_not_before() {
        let mut queue = Queue::new(control::controllers::ALL);
        queue.wake(item("a"));
        next(&mut queue);
        queue.wake(item("a"));
        assert_eq!(next(&mut queue), None);
        queue.done(item("a"), false, None, Instant::now());
        assert_eq!(next(&mut queue), Some(item("a")));
        queue.done(item("a"), false, None, Instant::now());
        assert_eq!(next(&mut queue), None);
        assert!(queue.entries.is_empty() && queue.flows.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_key_backs_off_twice_as_long_each_time_and_a_success_resets_it() {
        let mut queue = Queue::new(control::controllers::ALL);
        let start = Instant::now();
        queue.wake(item("a"));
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
    async fn a_plan_that_asks_to_look_again_is_due_at_its_time_and_an_event_comes_first() {
        let mut queue = Queue::new(control::controllers::ALL);
        let start = Instant::now();
        queue.wake(item("a"));
        next(&mut queue);
        queue.done(item("a"), false, Some(Duration::from_secs(5)), start);
        queue.tick(start + Duration::from_secs(4));
        assert_eq!(next(&mut queue), None);
        queue.wake(item("a"));
        assert_eq!(next(&mut queue), Some(item("a")));
        assert_eq!(queue.next_timer(), None, "taken: the timer is no longer needed");
    }
}
