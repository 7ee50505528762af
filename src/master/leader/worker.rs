//! Runs the controllers' code for one batch: maps events to keys and reconciles keys. Every call is isolated against
//! panics.

use std::collections::BTreeSet;
use std::time::Duration;

use control::budget::MAX_PLAN_BYTES;
use control::object::emit;
use control::{Controller, Plan};
use state::{ChangeEvent, Command, Key, Revision, State};
use tokio::time::Instant;

use super::LeaderContext;
use super::panic_isolation::{catch_panic, panic_event};
use super::queue::{MAX_INFLIGHT_COMMANDS, ReconcileBatch, WorkItem, WorkQueueFlowId};

/// Time that one batch may spend mapping events, and separately the time that it may spend reconciling keys.
const TIME_SLICE: Duration = Duration::from_millis(10);
/// A key whose reconcile took longer than this is delayed by `COOLDOWN_FACTOR` times that duration. The events of a
/// large workload accumulate meanwhile, and cost one pass over its pods instead of one each.
const SLOW_RECONCILE_THRESHOLD: Duration = Duration::from_millis(2);
const COOLDOWN_FACTOR: u32 = 8;
/// Maximum delay between two reconciles of a slow key. It is also the delay after a reconcile panicked.
const MAX_COOLDOWN: Duration = Duration::from_secs(1);

/// The result of one reconcile.
pub struct ReconcileResult {
    /// The key that was reconciled, with its controller's index.
    pub item: WorkItem,
    /// The reconcile's plan. After a panic it holds only the command that records a Warning Event.
    pub plan: Plan,
    /// Whether the controller's reconcile function panicked.
    pub panicked: bool,
    /// The earliest time at which the key may be reconciled again, even if it is enqueued.
    pub not_before: Option<Instant>,
}

/// The result of processing one batch of controller events and keys.
pub struct ReconcileBatchResult {
    /// The events and keys for which no time or budget was left.
    pub unfinished: ReconcileBatch,
    /// The time that the batch took, which is charged to its flow.
    pub elapsed: Duration,
    /// The keys to enqueue as a result of the batch's events.
    pub to_enqueue: BTreeSet<WorkItem>,
    /// The results of the keys that were reconciled.
    pub reconciled: Vec<ReconcileResult>,
    /// Commands that record Warning Events for objects whose event-to-key mapping panicked.
    pub warnings: Vec<Command>,
    /// The revision of a resync that has replaced the flow's events, because they had been compacted.
    pub resynced_at: Option<Revision>,
}

/// Processes a batch until it is done or its time slice or command budget is used up.
pub fn run(controllers: &[Controller], leader: &LeaderContext, batch: ReconcileBatch) -> ReconcileBatchResult {
    let started = Instant::now();
    let mut result = ReconcileBatchResult {
        unfinished: batch,
        elapsed: Duration::ZERO,
        to_enqueue: BTreeSet::new(),
        reconciled: Vec::new(),
        warnings: Vec::new(),
        resynced_at: None,
    };
    map_events(controllers, leader, &mut result);
    let (mapped, mut commands, mut bytes) = (Instant::now(), 0, 0);
    while let Some(item) = result.unfinished.items.pop_front() {
        // This reconcile sees the events that were just mapped.
        result.to_enqueue.remove(&item);
        let reconciled = reconcile(&controllers[item.0], leader, item);
        commands += reconciled.plan.commands.len();
        bytes += reconciled.plan.commands.bytes();
        result.reconciled.push(reconciled);
        if mapped.elapsed() >= TIME_SLICE || commands >= MAX_INFLIGHT_COMMANDS || bytes >= MAX_PLAN_BYTES {
            break;
        }
    }
    result.elapsed = started.elapsed();
    result
}

fn map_events(controllers: &[Controller], leader: &LeaderContext, result: &mut ReconcileBatchResult) {
    let (started, state) = (Instant::now(), leader.replica.local_state());
    while let Some(revision) = result.unfinished.events.pop_front() {
        let Some(event) = state.events_after(revision - 1).ok().and_then(|mut events| events.next()) else {
            let flow = &result.unfinished.flow;
            result.to_enqueue.extend(resync(controllers, &state).into_iter().filter(|(_, key)| may_affect(flow, key)));
            result.resynced_at = Some(state.revision());
            return;
        };
        for (index, controller) in controllers
            .iter()
            .enumerate()
            .filter(|(_, controller)| controller.watches(&event.key.group, &event.key.resource))
        {
            match catch_panic("controller", format_args!("{} {}", controller.name, event.key), || {
                (controller.keys)(&state, event)
            }) {
                Some(keys) => result.to_enqueue.extend(keys.into_iter().map(|key| (index, key))),
                None => result.warnings.extend(panic_event(&state, &event.key, controller.name, &mut leader.context())),
            }
        }
        if started.elapsed() >= TIME_SLICE {
            return;
        }
    }
}

/// Returns whether an event of this flow can affect the key. A tenant's events never affect another namespace.
fn may_affect(flow: &WorkQueueFlowId, key: &Key) -> bool {
    match flow {
        WorkQueueFlowId::Namespace(name) if !matches!(name.as_str(), "" | "kube-system") => {
            key.namespace.is_empty() || key.namespace == *name
        }
        _ => true,
    }
}

fn reconcile(controller: &Controller, leader: &LeaderContext, item: WorkItem) -> ReconcileResult {
    let (started, state, mut context) = (Instant::now(), leader.replica.local_state(), leader.context());
    let key = &item.1;
    let plan = catch_panic("controller", format_args!("{} {key}", controller.name), || {
        controller.reconcile_within_budget(&state, key, &mut context)
    });
    let Some(plan) = plan else {
        let commands = panic_event(&state, key, controller.name, &mut context).into_iter().collect();
        let not_before = Some(Instant::now() + MAX_COOLDOWN);
        return ReconcileResult { item, plan: Plan { commands, requeue_after: None }, panicked: true, not_before };
    };
    metrics::histogram!("hactl_controller_plan_seconds", "controller" => controller.name)
        .record(started.elapsed().as_secs_f64());
    // Discount the time of a reconcile that produced many commands, because it went into useful work.
    let scan_time = started.elapsed() / (1 + plan.commands.len() as u32 / 50);
    let not_before =
        (scan_time > SLOW_RECONCILE_THRESHOLD).then(|| Instant::now() + MAX_COOLDOWN.min(scan_time * COOLDOWN_FACTOR));
    ReconcileResult { item, plan, panicked: false, not_before }
}

/// Returns all keys of all controllers, for a full resync.
pub fn resync(controllers: &[Controller], state: &State) -> Vec<WorkItem> {
    let keys = |controller: &Controller| {
        catch_panic("controller", format_args!("{} resync", controller.name), || (controller.resync)(state))
            .unwrap_or_else(|| resync_one_by_one(controller, state))
    };
    controllers
        .iter()
        .enumerate()
        .flat_map(|(index, controller)| keys(controller).into_iter().map(move |key| (index, key)))
        .collect()
}

/// Maps each watched object to keys as if it had just been created. Otherwise one object that makes a controller's
/// resync panic would hide all of that controller's keys from every new leader.
fn resync_one_by_one(controller: &Controller, state: &State) -> Vec<Key> {
    let watched = emit::all_objects(state).filter(|(key, _)| controller.watches(&key.group, &key.resource));
    let keys = watched.filter_map(|(key, record)| {
        let event = ChangeEvent { revision: record.revision, key: key.clone(), old: None, new: Some(record.clone()) };
        catch_panic("controller", format_args!("{} {key}", controller.name), || (controller.keys)(state, &event))
    });
    BTreeSet::from_iter(keys.flatten()).into_iter().collect()
}
