//! Passes assignments, container runtime events and timers to the pod manager, like the kubelet's `syncLoop`.
//!
//! **Invariant:** no handler waits. Calls to the container runtime may hang, so they are polled beside the assignments.

use std::collections::BTreeSet;
use std::future::pending;
use std::net::IpAddr;
use std::pin::Pin;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use rpc::node_problems::watch_loop;
use rpc::pb;
use tokio::sync::{mpsc, watch};
use tokio::time::{Interval, MissedTickBehavior, Sleep, sleep};

use super::PodManager;
use crate::network::bridge_manager::BridgeState;
use crate::runtime::{self, ContainerRuntimeEvent, RuntimeContainer};
use crate::store::checkpoint::CachedObject;
use crate::util::blocking;
use crate::volumes;

/// Interval at which all pods are synced even without an event.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
/// Time that a restarted node waits for an assignment before it starts pods from its checkpoint.
pub const CHECKPOINT_START_DELAY: Duration = Duration::from_secs(10);
const RUNTIME_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between health checks of the container runtime.
const RUNTIME_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Delay before subscribing again after the runtime's event stream has ended.
const RESUBSCRIBE_DELAY: Duration = Duration::from_millis(100);
/// The longest round of the loop. An idle one takes [`RUNTIME_CHECK_INTERVAL`].
const STALL_LIMIT: Duration = Duration::from_secs(25);

type EventStream = BoxStream<'static, ContainerRuntimeEvent>;
/// A call to the container runtime, if one is in flight.
type Call<T> = Option<BoxFuture<'static, runtime::Result<T>>>;
/// The node's containers, and the UIDs of the pods that have a directory.
type Inventory = (Vec<RuntimeContainer>, Vec<String>);
/// A timer, if it is set.
type Timer = Option<Pin<Box<Sleep>>>;

/// The pod manager and the sources of its events.
pub(super) struct SyncLoop {
    manager: PodManager,
    assignments: mpsc::Receiver<pb::Assignment>,
    static_pods: watch::Receiver<Vec<CachedObject>>,
    bridge: watch::Receiver<BridgeState>,
    host_ips: watch::Receiver<Vec<IpAddr>>,
    removals: watch::Receiver<Option<u64>>,
    departures: watch::Receiver<()>,
    /// `None` while the container runtime is not connected.
    events: Option<EventStream>,
    /// Set while the checkpointed pods wait for an assignment.
    startup_timer: Timer,
    subscribe_timer: Timer,
    resync_ticker: Interval,
    health_ticker: Interval,
    subscription: Call<EventStream>,
    orphan_search: Call<Inventory>,
    health_check: Call<()>,
}

impl SyncLoop {
    pub(super) fn new(
        manager: PodManager,
        assignments: mpsc::Receiver<pb::Assignment>,
        static_pods: watch::Receiver<Vec<CachedObject>>,
        startup_delay: Duration,
    ) -> Self {
        let mut removals = manager.context.store.removed_in_epoch.subscribe();
        // The session may have started first.
        removals.mark_changed();
        Self {
            assignments,
            static_pods,
            bridge: manager.context.bridge.state.subscribe(),
            host_ips: manager.context.host_ips.clone(),
            removals,
            departures: manager.context.store.pod_left.subscribe(),
            events: None,
            startup_timer: timer(startup_delay),
            subscribe_timer: timer(Duration::ZERO),
            resync_ticker: ticker(RESYNC_INTERVAL),
            health_ticker: ticker(RUNTIME_CHECK_INTERVAL),
            subscription: None,
            orphan_search: None,
            health_check: None,
            manager,
        }
    }

    /// Handles events until the future is dropped.
    pub(super) async fn run(&mut self) {
        let rounds = watch_loop(&self.manager.context.problems, "pod-manager", STALL_LIMIT);
        loop {
            let _pending = rounds.begin();
            tokio::select! {
                Some(assignment) = self.assignments.recv() => self.on_assignment(assignment),
                Ok(()) = self.removals.changed() => self.on_removal(),
                Ok(()) = self.departures.changed() => self.manager.report_stray_pods(),
                () = finish(&mut self.startup_timer) => self.on_startup_timeout(),
                Ok(()) = self.host_ips.changed() => self.on_address_change(),
                () = finish(&mut self.subscribe_timer) => self.subscribe(),
                result = finish(&mut self.subscription) => self.on_subscribed(result),
                event = next_event(&mut self.events) => self.on_runtime_event(event),
                result = finish(&mut self.orphan_search) => self.on_containers_listed(result),
                _ = self.health_ticker.tick() => self.check_health(),
                health = finish(&mut self.health_check) => self.on_health_checked(health),
                _ = self.resync_ticker.tick() => self.resync(),
                () = self.manager.context.store.pod_failed.notified() => self.manager.wake_all(),
                () = self.manager.context.leases.fenced.notified() => self.manager.wake_all(),
                Ok(()) = self.static_pods.changed() => self.on_static_pods_change(),
                Ok(()) = self.bridge.changed() => self.on_bridge_change(),
            }

            // While the container runtime is unavailable, postpone the search for orphaned pods.
            if self.manager.needs_orphan_cleanup && self.orphan_search.is_none() && self.events.is_some() {
                self.search_orphans();
            }
        }
    }

    fn on_assignment(&mut self, assignment: pb::Assignment) {
        let was_applied = self.manager.apply_assignment(assignment);
        // The assignment has confirmed which pods should run, so the checkpointed pods need not wait any longer.
        if was_applied && self.startup_timer.is_some() {
            self.startup_timer = None;
            self.manager.start_workers(|_| true);
        }
    }

    fn on_removal(&mut self) {
        let Some(epoch) = *self.removals.borrow_and_update() else { return };
        // The assignments of the last session must not bring the pods back.
        while let Ok(assignment) = self.assignments.try_recv() {
            self.on_assignment(assignment);
        }
        self.manager.apply_removal(epoch);
    }

    fn on_startup_timeout(&mut self) {
        if self.manager.claim.is_blocked() {
            self.startup_timer = timer(CHECKPOINT_START_DELAY);
        } else {
            self.manager.start_workers(|_| true);
        }
    }

    fn on_address_change(&mut self) {
        self.manager.objects_changed(None);
        self.manager.wake_all();
    }

    fn subscribe(&mut self) {
        let runtime = self.manager.context.runtime.clone();
        let call = runtime.profile().with_timeout(async move { runtime.get_container_events().await });
        self.subscription = Some(Box::pin(call));
    }

    fn on_subscribed(&mut self, result: runtime::Result<EventStream>) {
        match result {
            Ok(events) => {
                self.events = Some(events);
                self.manager.set_runtime_health(Ok(()));
                self.manager.wake_all();
            }
            Err(error) => {
                self.manager.set_runtime_health(Err(error));
                self.subscribe_timer = timer(RUNTIME_RETRY_INTERVAL);
            }
        }
    }

    fn on_runtime_event(&mut self, event: Option<ContainerRuntimeEvent>) {
        let Some(event) = event else {
            self.events = None;
            self.subscribe_timer = timer(RESUBSCRIBE_DELAY);
            return;
        };
        if let Some(worker) = self.manager.workers.get(&event.pod_uid) {
            worker.wake.notify_one();
        }
    }

    fn search_orphans(&mut self) {
        self.manager.needs_orphan_cleanup = false;
        let runtime = self.manager.context.runtime.clone();
        let data_dir = self.manager.context.volumes.data_dir.clone();
        self.orphan_search = Some(Box::pin(async move {
            let containers = runtime.list_containers(None).await?;
            let uids = blocking::call(move || volumes::pod_uids_on_disk(&data_dir)).await;
            uids.map(|uids| (containers, uids)).map_err(|panic| runtime::Error::Rejected(panic.to_string()))
        }));
    }

    fn on_containers_listed(&mut self, result: runtime::Result<Inventory>) {
        match result {
            Ok((containers, uids_on_disk)) => self.manager.stop_orphans(&containers, uids_on_disk),
            // Retry: a pod that may be running elsewhere by now must not stay.
            Err(error) => {
                self.manager.needs_orphan_cleanup = true;
                tracing::warn!(%error, "failed to list the containers of orphaned pods");
            }
        }
    }

    fn check_health(&mut self) {
        if self.events.is_none() || self.health_check.is_some() {
            return;
        }

        let runtime = self.manager.context.runtime.clone();
        let call = runtime.profile().with_timeout(async move { runtime.status().await });
        self.health_check = Some(Box::pin(call));
    }

    fn on_health_checked(&self, health: runtime::Health) {
        let is_healthy = health.is_ok();
        let has_changed = self.manager.set_runtime_health(health);
        if has_changed && is_healthy {
            self.manager.wake_all();
        }
    }

    fn resync(&mut self) {
        let manager = &mut self.manager;
        manager.workers.retain(|_, worker| !worker.task.is_finished());
        if self.startup_timer.is_none() {
            // Restart workers that have failed.
            let known: BTreeSet<String> = manager.workers.keys().cloned().collect();
            manager.start_workers(|uid| !known.contains(uid));
        }
        metrics::gauge!("hactl_kubelet_pods").set(manager.workers.len() as f64);

        for worker in manager.workers.values() {
            if manager.context.options.resyncs_ready_pods || !worker.is_ready() {
                worker.wake.notify_one();
            }
        }
    }

    fn on_static_pods_change(&mut self) {
        let pods = self.static_pods.borrow_and_update().clone();
        self.manager.set_static_pods(pods);
    }

    fn on_bridge_change(&mut self) {
        let is_ready = self.bridge.borrow_and_update().is_ok();
        if is_ready {
            self.manager.objects_changed(None);
        }
    }
}

fn timer(delay: Duration) -> Timer {
    Some(Box::pin(sleep(delay)))
}

fn ticker(period: Duration) -> Interval {
    let mut ticker = tokio::time::interval(period);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticker
}

/// Waits for a call or timer, and clears it. Never completes if there is none. This function is cancel-safe.
async fn finish<F: Future + Unpin>(slot: &mut Option<F>) -> F::Output {
    let Some(future) = slot else { return pending().await };
    let output = future.await;
    *slot = None;
    output
}

async fn next_event(events: &mut Option<EventStream>) -> Option<ContainerRuntimeEvent> {
    match events {
        Some(events) => events.next().await,
        None => pending().await,
    }
}
