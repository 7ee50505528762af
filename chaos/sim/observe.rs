//! Observers inside every simulated master process. They pass leadership, the state at each revision and every change
//! to the checkers.

use std::sync::Arc;
use std::time::Duration;

use replica::watch::WatchFilter;
use state::{ChangeEvent, Resource};

use super::checkers::SimWatchEvent;
use super::cluster::{SimCluster, SimMasterProcess};
use super::stability;
use super::workloads::{configs, value};

/// API group of the objects that workloads write directly to the store.
pub const GROUP: &str = "";
/// Resource name of the objects that workloads write directly to the store.
pub const RESOURCE: &str = "things";
/// How long the roaming watcher stays with one master.
const ROAM_INTERVAL: Duration = Duration::from_secs(2);

/// Number of characters of each value that are recorded.
pub const VALUE_CHARS: usize = 64;
/// Interval between inspections of the container runtimes.
const CONTAINER_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Periodically checks the containers that run on all nodes, until the simulation ends. A check is skipped if nothing
/// that it depends on has changed, because it would be the largest cost of a quiet simulation.
pub async fn check_containers(cluster: Arc<SimCluster>) {
    let runtimes = cluster.nodes.ids().into_iter().filter_map(|id| cluster.nodes.runtime(id));
    let mut events = Vec::from_iter(runtimes.map(|runtime| runtime.subscribe()));
    while !events.is_empty() {
        if let Some(twice) = cluster.nodes.find_duplicate_container() {
            cluster.checker.report_violation("a pod's containers run once", twice);
            return;
        }
        // The state comes first: a container may have been stopped for a deletion that was committed at this very
        // instant.
        for (_, process) in cluster.processes() {
            report_instability(&cluster, cluster.stability.check_state(&process.replica.local_state()));
        }
        let running = Vec::from_iter(cluster.nodes.ids().into_iter().flat_map(|id| cluster.nodes.running_on(id)));
        report_instability(&cluster, cluster.stability.check_containers(&running));
        events.iter_mut().for_each(|receiver| *receiver = receiver.resubscribe());
        while events.iter().all(|receiver| receiver.is_empty()) && !cluster.stability.is_outdated() {
            tokio::time::sleep(CONTAINER_POLL_INTERVAL).await;
        }
    }
}

fn report_instability(cluster: &SimCluster, violations: Vec<String>) {
    violations.into_iter().for_each(|violation| cluster.checker.report_violation(stability::INVARIANT, violation));
}

/// Starts the observers of one master process. They stop when it ends.
pub fn spawn_observers(cluster: Arc<SimCluster>, id: u64, process: SimMasterProcess) {
    let shutdown = process.shutdown.clone();
    let follower = format!("m{id}");
    let of_configs = format!("{}{follower}", configs::SCOPE);
    tokio::spawn(async move {
        tokio::select! {
            () = shutdown.cancelled() => {}
            () = observe_leadership(&cluster, id, &process) => {}
            () = observe_states(&cluster, &process) => {}
            () = follow(&cluster, &follower, &process, RESOURCE) => {}
            () = follow(&cluster, &of_configs, &process, configs::RESOURCE) => {}
            reason = process.consensus.failed() => cluster.handle_fatal_error(id, &reason),
        }
    });
}

async fn observe_leadership(cluster: &SimCluster, id: u64, process: &SimMasterProcess) {
    let mut leadership = process.replica.leadership();
    loop {
        let now = leadership.borrow_and_update().clone();
        cluster.trace.log(format_args!(
            "m{id} sees leader {} term {}{}{}",
            now.leader.map_or("none".into(), |leader| format!("m{leader}")),
            now.term,
            if now.leading.is_some() { ", leads" } else { "" },
            if now.serving { "" } else { ", does not serve" },
        ));
        if let Some(term) = now.leading {
            cluster.checker.record_leader(term, id);
        }
        if leadership.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// Checks every state that this process publishes against the other masters' states and the invariants.
async fn observe_states(cluster: &SimCluster, process: &SimMasterProcess) {
    let mut applied = process.replica.applied();
    let mut position = process.replica.local_state().revision();
    loop {
        applied.borrow_and_update();
        let state = process.replica.local_state();
        cluster.checker.record_state(&state);
        report_instability(cluster, cluster.stability.check_state(&state));
        for broken in ::control::invariants::check_history(&state, position) {
            cluster.checker.report_violation(broken.invariant, broken.details);
        }
        // Events that were compacted before this process saw them were checked by other processes.
        for event in state.events_after(position).into_iter().flatten() {
            for broken in ::control::invariants::check_event(event) {
                cluster.checker.report_violation(broken.invariant, broken.details);
            }
        }
        position = state.revision();
        drop(state);
        if applied.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// Watches a resource through one process, resuming from the watcher's previous position.
async fn follow(cluster: &SimCluster, follower: &str, process: &SimMasterProcess, resource: &str) {
    let mut watcher = process
        .replica
        .watch(WatchFilter::resource(Resource::new(GROUP, resource)), cluster.checker.watch_position(follower));
    loop {
        match watcher.next().await {
            Ok(batch) => {
                let seen = batch.events.iter().filter_map(|event| to_observed_change(event)).collect();
                cluster.checker.record_watch_events(follower, seen, batch.revision);
            }
            Err(_) => {
                let compacted = process.replica.local_state().complete_after();
                cluster.checker.record_watch_gap(follower, compacted);
                watcher = process.replica.watch(WatchFilter::resource(Resource::new(GROUP, resource)), compacted);
            }
        }
    }
}

/// Runs a watcher that moves from master to master.
pub async fn roam(cluster: Arc<SimCluster>) {
    let mut random = cluster.random();
    while !cluster.stop_workloads.is_cancelled() {
        let processes = cluster.processes();
        let Some((_, process)) = random.pick(&processes) else {
            tokio::time::sleep(ROAM_INTERVAL).await;
            continue;
        };
        tokio::select! {
            () = process.shutdown.cancelled() => {}
            () = cluster.stop_workloads.cancelled() => {}
            () = follow(&cluster, "roamer", process, RESOURCE) => {}
            () = tokio::time::sleep(ROAM_INTERVAL) => {}
        }
    }
}

/// Converts a watch event for the checkers. Returns `None` if the object does not belong to a checked workload.
fn to_observed_change(event: &ChangeEvent) -> Option<SimWatchEvent> {
    let name = &event.key.name;
    let (name, value) = if event.key.resource == configs::RESOURCE {
        let value = event
            .new
            .as_ref()
            .map(|record| configs::value(&::control::object::record::parse(record).expect("readable")));
        (configs::is_workload_config_map(name).then(|| format!("{}{name}", configs::SCOPE))?, value)
    } else {
        // The start of a value is enough to identify it.
        (name.clone(), event.new.as_ref().map(|record| value(record).chars().take(VALUE_CHARS).collect()))
    };
    let broken = ::control::invariants::check_event(event).iter().map(ToString::to_string).collect();
    Some(SimWatchEvent { revision: event.revision, name, value, violations: broken })
}
