//! The single loop that drives all controllers: it maps events to keys, runs the pure reconcile functions and proposes
//! their admitted writes concurrently. A key whose write is rejected is reconciled again with the rejection.
//!
//! The loop itself only manages the work queue. Controller code runs in batches on a few blocking threads (see
//! `worker`), so a slow reconcile delays neither other namespaces nor the tasks that serve heartbeats. Nor does
//! the loop wait for a `resync`: a new leader handles changes from its first moment.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::limit::{Limiter, Permit, Share};
use control::Controller;
use control::admission::{AdmittedPlan, WriteAdmissionRejection};
use control::context::PodIndexCache;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use replica::{Error, Term};
use state::Revision;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::clock_steps::{self, ClockSteps};
use super::panic_isolation::{block_in_place, offload, panic_event};
use super::queue::{ControllerWorkQueue, ResyncPriority, WorkItem};
use super::term_status::{StartPhase, TermStatus};
use super::worker::{self, ReconcileResult};
use super::{LeaderContext, count_rejection, resync};

/// Maximum number of reconcile batches that run at the same time.
const MAX_WORKERS: usize = 4;
/// Maximum total size of the plans that wait for admission webhooks, in KiB. They do not count towards the work queue's
/// limits, which would hold up other keys.
const MAX_WAITING_KIB: usize = 128 << 10;
/// The least that a waiting plan counts towards [`MAX_WAITING_KIB`].
const MIN_WAITING_PLAN_KIB: usize = 32;
/// Delay before a key is reconciled again if there was no room for its plan to wait.
const NO_ROOM_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The result of proposing the commands of one reconcile.
struct PlanOutcome {
    item: WorkItem,
    requeue_after: Option<Duration>,
    rejection: Option<WriteAdmissionRejection>,
    failed: bool,
}

/// Runs the given controllers until the term ends. While `status` is paused, changes are only queued.
pub async fn run(
    controllers: &'static [Controller],
    leader: LeaderContext,
    term: Term,
    status: TermStatus,
    term_ended: CancellationToken,
) {
    let mut applied = leader.replica.applied_rate_limited();
    let mut settings = leader.settings.clone();
    let mut known_settings = settings.borrow().clone();
    let mut queue = ControllerWorkQueue::new(controllers);
    let mut batches = FuturesUnordered::new();
    let mut proposals = FuturesUnordered::new();
    let mut warnings = FuturesUnordered::new();
    // The revision up to which events are queued.
    let mut position = leader.replica.local_state().revision();
    // At most one listing runs at a time.
    let mut listings =
        FuturesUnordered::from_iter([resync::list(controllers, &leader, &status, ResyncPriority::Early)]);
    let mut is_resync_due = true;
    let mut clock = ClockSteps::default();
    // The rejected writes that have yet to be handed to their keys.
    let mut rejections: BTreeMap<WorkItem, WriteAdmissionRejection> = BTreeMap::new();
    let waiting_room = Limiter::new(MAX_WAITING_KIB, Share::Half);
    let index_cache = Arc::new(PodIndexCache::default());
    if !known_settings.unready_masters.is_empty()
        && let Some(item) = api_endpoints_item(controllers)
    {
        queue.enqueue(item);
    }

    loop {
        is_resync_due |= !queue_events(&leader, &mut position, &mut queue);
        is_resync_due |= clock.check((leader.now)().as_millisecond());
        if listings.is_empty() {
            if std::mem::take(&mut is_resync_due) {
                listings.push(resync::list(controllers, &leader, &status, ResyncPriority::Normal));
            } else if !queue.has_backlog() {
                status.finish(StartPhase::Resync);
            }
        }

        queue.tick(Instant::now());
        let is_paused = status.is_paused();
        while !is_paused
            && batches.len() < MAX_WORKERS
            && let Some(batch) = queue.take()
        {
            let leader = leader.clone();
            let index_cache = index_cache.clone();
            let rejected = batch.items.iter().filter_map(|item| Some((item.clone(), rejections.get(item)?.clone())));
            let rejected = rejected.collect();
            let step = clock.last;
            batches.push(offload(move || {
                let _pending = leader.progress.begin();
                worker::run(controllers, &leader, &index_cache, step, batch, rejected)
            }));
        }
        metrics::gauge!("hactl_controller_queue").set(queue.ready_count() as f64);
        let timer = queue.next_timer();
        tokio::select! {
            () = term_ended.cancelled() => return,
            () = status.wait_until_resumed(), if is_paused => {}
            Some((priority, items)) = listings.next() => {
                block_in_place(|| items.into_iter().for_each(|item| queue.enqueue_resync(item, priority)));
                status.finish(match priority {
                    ResyncPriority::Early => StartPhase::EarlyKeys,
                    ResyncPriority::Normal => StartPhase::AllKeys,
                });
            }
            Some(result) = batches.next() => {
                for mut reconciled in result.reconciled {
                    rejections.remove(&reconciled.item);
                    let room = reserve_capacity(&mut reconciled, &mut queue, &waiting_room);
                    proposals.push(execute_plan(&leader, term, controllers[reconciled.item.0].name, reconciled, room));
                }
                if !result.warnings.is_empty() {
                    warnings.push(leader.write_all(term, "controller-manager", result.warnings));
                }
                let flow = result.unfinished.flow.clone();
                queue.finish(result.unfinished, result.elapsed);
                if let Some(revision) = result.resynced_at {
                    queue.forget_events(flow, revision);
                }
                result.to_enqueue.into_iter().for_each(|item| queue.enqueue(item));
            }
            Some(done) = proposals.next() => {
                if done.failed {
                    let name = controllers[done.item.0].name;
                    metrics::counter!("hactl_controller_retries_total", "controller" => name).increment(1);
                    metrics::counter!("workqueue_retries_total", "name" => name).increment(1);
                }
                if let Some(rejection) = done.rejection {
                    count_rejection(controllers[done.item.0].name, &rejection);
                    rejections.insert(done.item.clone(), rejection);
                    queue.repeat(done.item, Instant::now());
                } else {
                    queue.done(done.item, done.failed, done.requeue_after, Instant::now());
                }
            }
            // An Event that could not be written is retried after the object's next panic.
            Some(_) = warnings.next() => {}
            changed = applied.changed() => {
                if changed.is_err() {
                    return;
                }
            }
            changed = settings.changed() => {
                if changed.is_err() {
                    return;
                }
                let previous = std::mem::replace(&mut known_settings, settings.borrow_and_update().clone());
                match readiness_item(controllers, &previous, &known_settings) {
                    Some(item) => queue.enqueue(item),
                    None => is_resync_due = true,
                }
            }
            () = sleep_until(timer) => {}
            () = tokio::time::sleep(clock_steps::CHECK_INTERVAL) => {}
        }
    }
}

/// Returns the one item to reconcile if only the masters' readiness has changed. The failure of a master must not
/// cause a resync of all objects.
fn readiness_item(controllers: &[Controller], old: &control::Settings, new: &control::Settings) -> Option<WorkItem> {
    let expected = control::Settings { unready_masters: new.unready_masters.clone(), ..old.clone() };
    let is_only_change = old.unready_masters != new.unready_masters && expected == *new;
    if is_only_change { api_endpoints_item(controllers) } else { None }
}

/// Returns the item that publishes the masters as the endpoints of the Service `kubernetes`.
fn api_endpoints_item(controllers: &[Controller]) -> Option<WorkItem> {
    let bootstrap = controllers.iter().position(|controller| controller.name == "bootstrap")?;
    Some((bootstrap, state::Key::namespace("default")))
}

/// Charges a plan to the work queue, or to `waiting_room` if it waits for a webhook. A plan for which there is no room
/// is replaced with a requeue.
fn reserve_capacity(
    reconciled: &mut ReconcileResult,
    queue: &mut ControllerWorkQueue,
    waiting_room: &Limiter,
) -> Option<Permit> {
    if !reconciled.is_waiting {
        queue.charge(&reconciled.item, reconciled.commands, reconciled.bytes);
        return None;
    }
    let kib = (reconciled.bytes as usize >> 10).max(MIN_WAITING_PLAN_KIB);
    let room = waiting_room.try_acquire_many(&reconciled.item.1.namespace, kib).ok();
    if room.is_none() {
        let requeue = AdmittedPlan { requeue_after: Some(NO_ROOM_RETRY_DELAY), ..Default::default() };
        reconciled.plan = Box::pin(std::future::ready(Some(requeue)));
        reconciled.not_before = Some(Instant::now() + NO_ROOM_RETRY_DELAY);
    }
    room
}

/// Sleeps until `time`, or forever if it is `None`.
async fn sleep_until(time: Option<Instant>) {
    match time {
        Some(time) => tokio::time::sleep_until(time).await,
        None => std::future::pending().await,
    }
}

/// Queues the events after `position`, and advances it. Returns `false` if they have been compacted.
fn queue_events(leader: &LeaderContext, position: &mut Revision, queue: &mut ControllerWorkQueue) -> bool {
    let state = leader.replica.local_state();
    let previous = *position;
    *position = state.revision().max(previous);
    let Ok(events) = state.events_after(previous) else { return false };
    events.for_each(|event| queue.add_event(&event.key.namespace, event.revision));
    true
}

/// Waits until a plan is admitted, proposes its commands concurrently and in order, then waits for every outcome and
/// for the key's rate-limit delay.
async fn execute_plan(
    leader: &LeaderContext,
    term: Term,
    name: &'static str,
    reconciled: ReconcileResult,
    _room: Option<Permit>,
) -> PlanOutcome {
    let ReconcileResult { item, plan, not_before, .. } = reconciled;
    let Some(plan) = leader.while_leading(term, plan).await else {
        return PlanOutcome { item, requeue_after: None, rejection: None, failed: true };
    };
    let Some(AdmittedPlan { commands, requeue_after, rejection }) = plan else {
        let state = leader.replica.local_state();
        let mut context = leader.context();
        let event = block_in_place(|| panic_event(&state, &item.1, name, &mut context));
        drop(state);
        // An Event that could not be written is retried after the object's next panic.
        leader.write_all(term, name, Vec::from_iter(event)).await;
        tokio::time::sleep(worker::MAX_COOLDOWN).await;
        return PlanOutcome { item, requeue_after: None, rejection: None, failed: true };
    };
    let outcomes = leader.propose_all(term, commands).await;
    let mut failed = false;
    for outcome in outcomes {
        match outcome {
            Ok(outcome) => {
                if let Some(refusal) = outcome.rejection {
                    tracing::debug!(controller = name, key = %item.1, ?refusal, "command rejected; requeuing");
                    failed = true;
                }
            }
            Err(Error::Deposed(_)) => failed = true,
            Err(error) => {
                tracing::warn!(controller = name, key = %item.1, %error, "proposal failed; requeuing");
                failed = true;
            }
        }
    }
    futures::future::OptionFuture::from(not_before.map(tokio::time::sleep_until)).await;
    PlanOutcome { item, requeue_after, rejection, failed }
}

#[cfg(test)]
mod tests {
    use control::ReconcilePlan;
    use control::object::record;
    use parking_lot::Mutex;
    use replica::{Replica, memory};
    use serde_json::json;
    use state::resource::{CONFIG_MAPS, EVENTS, PODS, REPLICA_SETS, SERVICE_ACCOUNTS};
    use state::{Command, State};

    use super::super::tests::leader;
    use super::*;

    /// A reconcile of the ConfigMap `slow` blocks while a test holds this lock.
    static SLOW: Mutex<()> = Mutex::new(());

    fn create(resource: &str, namespace: &str, name: &str) -> Command {
        let uid = format!("{resource}/{namespace}/{name}");
        let object = json!({ "metadata": { "name": name, "namespace": namespace, "uid": uid } });
        let kind = objects::ServedKindSet::builtin().by_resource("", resource).expect("a kind");
        Command {
            ops: vec![state::StoreTransactionOp::put(record::put(kind, &object).expect("a record"))],
            ..Command::default()
        }
    }

    /// A test controller that creates a ServiceAccount for each ConfigMap.
    static CONTROLLERS: [Controller; 1] = [Controller {
        name: "for-test",
        watches: &[CONFIG_MAPS],
        keys: |_, event| {
            assert!(event.key.name != "breaks-keys", "a bug");
            vec![event.key.clone()]
        },
        reconcile: |_, key, cx| {
            assert!(key.name != "breaks-plan", "a bug");
            if key.name == "slow" {
                drop(SLOW.lock());
            }
            let mut plan = ReconcilePlan::default();
            let account = json!({ "metadata": { "name": key.name, "namespace": key.namespace } });
            plan.create(SERVICE_ACCOUNTS, account, cx);
            Ok(plan)
        },
        resync: |root| {
            let keys = Vec::from_iter(root.list(CONFIG_MAPS, None).map(|(key, _)| key.clone()));
            assert!(keys.iter().all(|key| key.name != "breaks-resync"), "a bug");
            keys
        },
    }];

    /// Creates the given ConfigMaps and their namespaces.
    async fn write(replica: &Replica, config_maps: &[(&str, &str)]) {
        for (namespace, name) in config_maps {
            for command in [create("namespaces", "", namespace), create("configmaps", namespace, name)] {
                assert_eq!(replica.propose(command).await.expect("an outcome").rejection, None);
            }
        }
    }

    async fn wait_for(replica: &Replica, holds: impl Fn(&State) -> bool) {
        let mut applied = replica.applied();
        let waited =
            tokio::time::timeout(Duration::from_secs(60), applied.wait_for(|_| holds(&replica.local_state()))).await;
        waited.expect("in time").expect("the replica lives");
    }

    async fn wait_until_reconciled(replica: &Replica, namespace: &str, name: &str) {
        wait_for(replica, |state| state.get(&SERVICE_ACCOUNTS.key(namespace, name)).is_some()).await;
    }

    fn without_scheduler() -> TermStatus {
        let status = TermStatus::new();
        status.finish(StartPhase::Scheduler);
        status
    }

    fn start(replica: &Replica) -> tokio_util::task::AbortOnDropHandle<()> {
        let (choices, settings) = tokio::sync::watch::channel(Arc::default());
        let leader = LeaderContext { settings, ..leader(replica.clone()) };
        tokio_util::task::AbortOnDropHandle::new(tokio::spawn(async move {
            run(&CONTROLLERS, leader, 1, without_scheduler(), CancellationToken::new()).await;
            drop(choices);
        }))
    }

    #[tokio::test(start_paused = true)]
    async fn a_panic_in_a_reconcile_a_mapping_or_a_resync_fails_one_object_with_an_event() {
        let counted = || {
            let text = crate::server::metrics::render();
            let series = "hactl_panics_total{component=\"controller\"} ";
            let count = text.lines().find_map(|line| line.strip_prefix(series));
            count.map_or(0, |count| count.parse::<u64>().expect("a count"))
        };
        let before = counted();
        let replica = memory::start();
        write(&replica, &[("a", "breaks-plan"), ("a", "breaks-resync"), ("a", "earlier")]).await;
        let running = start(&replica);
        wait_until_reconciled(&replica, "a", "earlier").await;
        write(&replica, &[("a", "breaks-keys"), ("a", "later")]).await;
        wait_until_reconciled(&replica, "a", "later").await;
        for name in ["breaks-plan", "breaks-keys"] {
            wait_for(&replica, |state| {
                let mut events =
                    state.list(EVENTS, Some("a")).map(|(_, event)| record::parse(event).expect("readable"));
                events.any(|event| event["involvedObject"]["name"] == name && event["reason"] == "InternalError")
            })
            .await;
        }
        assert!(!running.is_finished(), "the loop goes on");
        assert!(counted() >= before + 2, "the panics are counted");
    }

    #[tokio::test(start_paused = true)]
    async fn the_loop_awaits_webhooks_and_hands_a_rejection_to_the_next_reconcile() {
        let replica = memory::start();
        write(&replica, &[("a", "any")]).await;
        replica.propose(crate::test_webhooks::configurations()).await.expect("applied");
        // The plan that hangs is large enough to fill the queue's share for its controller and namespace.
        for (name, replicas) in [("a-hanging", 400), ("web", 1), ("forbidden", 1)] {
            let labels = json!({ "app": name });
            let containers = json!([{ "name": "c", "image": "i" }]);
            let template = json!({ "metadata": { "labels": labels }, "spec": { "containers": containers } });
            let set = json!({
                "metadata": { "name": name, "namespace": "a", "uid": name },
                "spec": { "replicas": replicas, "selector": { "matchLabels": labels }, "template": template },
            });
            let put = record::put(&objects::kinds::builtin::REPLICA_SET, &set).expect("a record");
            let command = Command { ops: vec![state::StoreTransactionOp::put(put)], ..Command::default() };
            assert_eq!(replica.propose(command).await.expect("an outcome").rejection, None);
        }
        let all = control::controllers::ALL;
        let at = all.iter().position(|controller| controller.name == "replicaset").expect("a controller");
        let services = Arc::new(crate::test_webhooks::PodWebhooks { waits: true }.services());
        let (_sender, settings) = tokio::sync::watch::channel(Arc::default());
        let leader = LeaderContext { settings, services, ..leader(replica.clone()) };
        let running = tokio::spawn(run(&all[at..=at], leader, 1, without_scheduler(), CancellationToken::new()));
        let any = |state: &State, resource, text| {
            state
                .list(resource, Some("a"))
                .any(|(_, one)| record::parse(one).expect("readable").to_string().contains(text))
        };
        wait_for(&replica, |state| {
            any(state, PODS, "system:kube-controller-manager")
                && any(state, REPLICA_SETS, "ReplicaFailure")
                && any(state, EVENTS, "denied the request: not this pod")
        })
        .await;
        assert!(!any(&replica.local_state(), PODS, "forbidden"));
        running.abort();
    }

    #[test]
    fn a_reconcile_that_blocks_holds_up_neither_other_namespaces_nor_the_runtime() {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.expect("a runtime");
        let blocked = SLOW.lock();
        let (replica, _running) = runtime.block_on(async {
            let replica = memory::start();
            write(&replica, &[("a", "slow"), ("b", "earlier")]).await;
            let running = start(&replica);
            wait_until_reconciled(&replica, "b", "earlier").await;
            write(&replica, &[("b", "later")]).await;
            wait_until_reconciled(&replica, "b", "later").await;
            (replica, running)
        });
        drop(blocked);
        runtime.block_on(wait_until_reconciled(&replica, "a", "slow"));
    }
}
