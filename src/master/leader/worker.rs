//! Runs the controllers' code for one batch: maps events to keys, reconciles keys and admits their plans. Every call
//! is isolated against panics.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use base::task::report_panic;
use control::admission::{self, AdmittedPlan, WriteAdmissionRejection};
use control::context::{ClockStep, PodIndexCache};
use control::object::budget::{self, MAX_PLAN_BYTES};
use control::object::quarantine;
use control::{Controller, WriteBatch};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use state::{Key, Resource, Revision};
use tokio::time::Instant;

use super::panic_isolation::{catch_panic, panic_event, poll_in_place};
use super::queue::{FlowId, MAX_INFLIGHT_COMMANDS, ReconcileBatch, WorkItem};
use super::{LeaderContext, resync};

/// Time that one batch may spend mapping events, and separately the time that it may spend reconciling keys.
const TIME_SLICE: Duration = Duration::from_millis(10);
/// A key whose reconcile took longer than this is delayed by `COOLDOWN_FACTOR` times that duration. The events of a
/// large workload accumulate meanwhile, and cost one pass over its pods instead of one each.
const SLOW_RECONCILE_THRESHOLD: Duration = Duration::from_millis(2);
const COOLDOWN_FACTOR: u32 = 8;
/// Maximum delay between two reconciles of a slow key. It is also the delay after a reconcile panicked.
pub const MAX_COOLDOWN: Duration = Duration::from_secs(1);

/// The result of one reconcile.
pub struct ReconcileResult {
    /// The key that was reconciled, with its controller's index.
    pub item: WorkItem,
    /// The admitted plan, or `None` after a panic. It is ready unless admission waits for a webhook.
    pub plan: BoxFuture<'static, Option<AdmittedPlan>>,
    /// Whether admission waits for a webhook.
    pub is_waiting: bool,
    /// The number of commands of the plan; an estimate while a webhook is awaited.
    pub commands: usize,
    /// The size of those commands, in bytes.
    pub bytes: u64,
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
    /// The Warning Events for objects whose event-to-key mapping panicked.
    pub warnings: Vec<WriteBatch>,
    /// The revision of a resync that has replaced the flow's events, because they had been compacted.
    pub resynced_at: Option<Revision>,
}

/// Processes a batch until it is done or its time slice or command budget is used up. `rejections` has the
/// rejected writes that are handed to its keys.
pub fn run(
    controllers: &[Controller],
    leader: &LeaderContext,
    index_cache: &Arc<PodIndexCache>,
    clock_step: ClockStep,
    batch: ReconcileBatch,
    mut rejections: BTreeMap<WorkItem, WriteAdmissionRejection>,
) -> ReconcileBatchResult {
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
    let mapped = Instant::now();
    let mut commands = 0;
    let mut bytes = 0;
    while let Some(item) = result.unfinished.items.pop_front() {
        // This reconcile sees the events that were just mapped.
        result.to_enqueue.remove(&item);
        let rejection = rejections.remove(&item);
        let reconciled = reconcile(controllers[item.0], leader, index_cache, clock_step, item, rejection);
        commands += reconciled.commands;
        bytes += reconciled.bytes;
        result.reconciled.push(reconciled);
        if mapped.elapsed() >= TIME_SLICE || commands >= MAX_INFLIGHT_COMMANDS || bytes >= MAX_PLAN_BYTES {
            break;
        }
    }
    result.elapsed = started.elapsed();
    result
}

fn map_events(controllers: &[Controller], leader: &LeaderContext, result: &mut ReconcileBatchResult) {
    let started = Instant::now();
    let state = leader.replica.local_state();
    while let Some(revision) = result.unfinished.events.pop_front() {
        let Some(event) = state.event(revision) else {
            let flow = &result.unfinished.flow;
            let items = resync::all_keys(controllers, &state);
            result.to_enqueue.extend(items.into_iter().filter(|(_, key)| may_affect(flow, key)));
            result.resynced_at = Some(state.revision());
            return;
        };
        let changed = event.new.as_ref().or(event.old.as_ref());
        let _scope = changed.map(|record| quarantine::suspect(record).enter());
        for (index, controller) in
            controllers.iter().enumerate().filter(|(_, controller)| controller.watches(Resource::of(&event.key)))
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
fn may_affect(flow: &FlowId, key: &Key) -> bool {
    match flow {
        FlowId::Namespace(name) if !matches!(name.as_str(), "" | "kube-system") => {
            key.namespace.is_empty() || key.namespace == *name
        }
        _ => true,
    }
}

fn reconcile(
    controller: Controller,
    leader: &LeaderContext,
    index_cache: &Arc<PodIndexCache>,
    clock_step: ClockStep,
    item: WorkItem,
    rejection: Option<WriteAdmissionRejection>,
) -> ReconcileResult {
    let started = Instant::now();
    let state = leader.replica.local_state();
    let mut context = leader.context();
    let name = controller.name;
    let key = item.1.clone();
    let suspect = quarantine::suspect_at(&state, &key);
    let _scope = suspect.enter();
    context.rejection = rejection;
    context.clock_step = clock_step;
    context.index_cache = Some(index_cache.clone());
    let plan = catch_panic("controller", format_args!("{name} {key}"), || {
        controller.reconcile_within_budget(&state, &key, &mut context)
    });
    let Some(plan) = plan else {
        let plan = async { None }.boxed();
        return ReconcileResult { item, plan, is_waiting: false, commands: 0, bytes: 0, not_before: None };
    };
    let mut commands = plan.writes.len();
    let mut bytes = plan.writes.bytes();
    let services = leader.services.clone();
    let mut admitting = Box::pin(async move {
        let admitted = admission::admit_plan(plan, name, &key, &state, &mut context, &services);
        let admitted = AssertUnwindSafe(admitted).catch_unwind().await;
        admitted.map_err(|_| report_panic("controller", &format!("{name} {key}"))).ok()
    });
    // Unless a webhook matches, admission finishes here, on the worker's thread.
    let admitted = admission::poll_once(&mut admitting);
    let is_waiting = admitted.is_none();
    let plan = match admitted {
        Some(admitted) => {
            let all = admitted.as_ref().map_or(&[][..], |admitted| &admitted.commands);
            (commands, bytes) = (all.len(), all.iter().map(budget::command_bytes).sum());
            std::future::ready(admitted).boxed()
        }
        None => poll_in_place(suspect.attach(admitting)).boxed(),
    };
    metrics::histogram!("hactl_controller_plan_seconds", "controller" => name).record(started.elapsed().as_secs_f64());
    metrics::histogram!("workqueue_work_duration_seconds", "name" => name).record(started.elapsed());
    // Discount the time of a reconcile that produced many commands, because it went into useful work.
    let scan_time = started.elapsed() / (1 + commands as u32 / 50);
    let not_before =
        (scan_time > SLOW_RECONCILE_THRESHOLD).then(|| Instant::now() + MAX_COOLDOWN.min(scan_time * COOLDOWN_FACTOR));
    ReconcileResult { item, plan, is_waiting, commands, bytes, not_before }
}
