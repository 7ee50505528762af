//! Deterministic simulation of the control plane on one thread in virtual time. The real consensus, log, snapshot,
//! recovery and apply code runs on simulated disks and a simulated network, under faults that one seed determines.
//!
//! ```text
//!   seed ──▶ schedule ──▶ faults ─┐
//!        └─▶ workloads ───────────┴─▶ cluster (machines, disks, network) ──observers──▶ checkers
//!            … then: heal ─▶ the cluster converges in time ─▶ the whole history is checked
//! ```
//!
//! Real processes, sockets and disks are tested by the `run` module.
//!
//! **Invariant:** one process runs one simulation, which depends only on its options: the same seed gives the same
//! trace, byte for byte.

mod absence;
pub(crate) mod checkers;
mod cluster;
pub mod command;
mod control_plane;
pub mod drills;
pub mod entropy;
pub mod failover;
pub mod faults;
mod hostile;
mod liveness;
mod master_drills;
pub mod mutants;
mod network;
mod nodes;
mod observe;
mod stability;
mod trace;
pub mod workloads;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use state::{Command, Resource, StoreTransactionOp};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::SeededRng;
use crate::generator::{Plan, Tally};
use checkers::SimulationChecker;
use cluster::SimCluster;
use faults::SimFault;
use trace::SimulationTrace;

/// Timeout after healing for the replicas to be equal and for every master to serve reads and writes.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout after the workloads stop for every pod to run on the node that it is bound to.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between two checks of the whole state while the cluster settles.
const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Factors for the pauses of clients and between faults; each seed picks one. Some bugs need high concurrency, and
/// others long quiet periods.
const PACES: [u64; 4] = [1, 1, 4, 16];
/// Mean time between the starts of two faults at the fastest pace, in milliseconds.
const MEAN_FAULT_INTERVAL_MS: u64 = 1_500;
const MIN_FAULT_MS: u64 = 50;
const MAX_FAULT_MS: u64 = 6_000;
/// Maximum number of panics that are reported in full.
const MAX_REPORTED_PANICS: usize = 3;
/// Timeout after healing for all faults to finish. Some of them wait for a quorum.
const FAULT_COMPLETION_TIMEOUT: Duration = Duration::from_secs(120);

/// The parameters of one simulation. They determine its result completely.
#[derive(Clone, Debug)]
pub struct SimulationOptions {
    /// The seed that determines all random choices of the simulation.
    pub seed: u64,
    /// Number of masters in the cluster.
    pub masters: u64,
    /// Number of nodes in the cluster.
    pub nodes: u64,
    /// Duration of the fault phase, in virtual time.
    pub duration: Duration,
    /// Factor for all pauses, overriding the one that the seed picks.
    pub pace: Option<u64>,
    /// Factor for the heartbeat interval and the election timeouts, which an operator can configure too.
    pub timings: u64,
    /// Names of the faults to choose from. Empty means the default ones.
    pub kinds: Vec<String>,
    /// Names of the workloads to leave out.
    pub without: Vec<String>,
    /// Indexes of the scheduled faults to inject. `None` means all.
    pub only: Option<Vec<usize>>,
    /// The name of a drill that runs instead of the random faults and most client workloads.
    pub drill: Option<String>,
    /// A plan that decides the machines, applications and faults. No client workloads run then.
    pub plan: Option<Plan>,
    /// Whether to keep the text of the trace.
    pub trace: bool,
}

/// The result of one simulation: its statistics and invariant violations.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SimulationReport {
    /// The seed that determines all random choices of the simulation.
    pub seed: u64,
    /// Virtual time that the simulation covered, in seconds.
    pub virtual_seconds: f64,
    /// CPU time that the simulation used, in seconds.
    pub cpu_seconds: f64,
    /// The size of the failover plan, if one ran instead of faults and clients.
    pub plan: Option<String>,
    /// The steps of that plan that were carried out.
    pub steps: Tally,
    /// The injected faults, each as its index and name, such as `3:kill`.
    pub faults: Vec<String>,
    /// The injected faults that had an effect.
    pub effective: Vec<String>,
    /// Number of writes that were rejected because the store was over its quota.
    pub over_quota: u64,
    /// Number of client operations with a known outcome.
    pub answered: u64,
    /// Number of client operations whose outcome is unknown.
    pub unknown: u64,
    /// Number of messages on the simulated network.
    pub messages: u64,
    /// A hash of the trace in hexadecimal, which is equal for equal runs.
    pub digest: String,
    /// Descriptions of the invariant violations. Empty if the simulation passed.
    #[serde(rename = "broken")]
    pub violations: Vec<String>,
    /// The text of the trace, if it was recorded.
    #[serde(skip)]
    pub trace: String,
}

/// A simulated fault with its start time, duration and seed.
struct ScheduledFault {
    fault: &'static SimFault,
    at: Duration,
    duration: Duration,
    seed: u64,
}

/// Returns the schedule of faults that a seed determines.
fn schedule(random: &mut SeededRng, pace: u64, options: &SimulationOptions) -> Vec<ScheduledFault> {
    let kinds = &options.kinds;
    let of_kind =
        |fault: &&SimFault| (kinds.is_empty() && fault.is_default) || kinds.iter().any(|kind| kind == fault.name);
    let applies = |fault: &&SimFault| options.nodes > 0 || !fault.on_nodes;
    let all: Vec<&'static SimFault> = faults::ALL.iter().filter(of_kind).filter(applies).collect();
    let weights: u64 = all.iter().map(|fault| fault.weight).sum();
    let end = options.duration.as_millis() as u64;
    let mut planned = Vec::new();
    let mut at = random.between(0, MEAN_FAULT_INTERVAL_MS * pace);
    while at < end {
        let mut drawn = random.between(0, weights);
        let fault = all.iter().find(|fault| {
            let hit = drawn < fault.weight;
            drawn = drawn.saturating_sub(fault.weight);
            hit
        });
        // Short faults are more likely: one that ends while its effects are still in progress finds more bugs.
        let most = random.between(MIN_FAULT_MS, MAX_FAULT_MS);
        let duration = random.between(MIN_FAULT_MS, most + 1).min(end - at);
        let seed = random.next_u64();
        if let Some(fault) = fault {
            planned.push(ScheduledFault {
                fault,
                at: Duration::from_millis(at),
                duration: Duration::from_millis(duration),
                seed,
            });
        }
        at += random.between(0, MEAN_FAULT_INTERVAL_MS * 2 * pace);
    }
    planned
}

/// Runs one simulation. Afterwards all randomness in this process still derives from the seed.
pub fn run(options: &SimulationOptions) -> SimulationReport {
    entropy::begin(options.seed);
    let options = options.clone();
    // Use a new thread, which has not drawn any random values yet.
    let thread = std::thread::Builder::new().name("simulation".into()).stack_size(64 << 20);
    let thread = thread.spawn(move || {
        consensus::seed_thread(options.seed);
        let panics: Arc<Mutex<Vec<String>>> = Arc::default();
        let recorded = panics.clone();
        std::panic::set_hook(Box::new(move |panic| {
            recorded.lock().push(panic.to_string());
        }));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        let mut report = runtime.expect("a runtime").block_on(simulate(&options));
        let panics = panics.lock();
        let more = panics.len().saturating_sub(MAX_REPORTED_PANICS);
        report
            .violations
            .extend(panics.iter().take(MAX_REPORTED_PANICS).map(|panic| format!("nothing panics: {panic}")));
        if more > 0 {
            report.violations.push(format!("nothing panics: {more} times more"));
        }
        report
    });
    thread.expect("a thread").join().unwrap_or_else(|panic| {
        let message = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
        let violation = format!("nothing panics: the simulation panicked: {}", message.unwrap_or("no message"));
        SimulationReport { violations: vec![violation], ..SimulationReport::default() }
    })
}

async fn simulate(options: &SimulationOptions) -> SimulationReport {
    let began = entropy::cpu_seconds();
    entropy::use_virtual_wall_clock();
    let trace = Arc::new(SimulationTrace::new(options.trace));
    let checker = SimulationChecker::new(trace.clone());
    let mut random = SeededRng::new(options.seed);
    let drawn = random.pick(&PACES).copied().unwrap_or(1);
    let pace = options.pace.unwrap_or(drawn);
    let planned = schedule(&mut random.fork(), pace, options);
    let cluster = SimCluster::new(random.fork(), pace, options.timings.max(1), trace.clone(), checker.clone());
    let mut fault_log = InjectedFaultLog::default();
    tokio::select! {
        biased;
        () = checker.violated.cancelled() => {}
        () = run_phases(&cluster, random, planned, options, &mut fault_log) => {}
    }
    cluster.nodes.clean_up();
    let broken = checker.check_history();
    let (answered, unknown) = checker.operation_counts();
    let virtual_seconds = trace.now().as_secs_f64();
    let (text, digest, messages) = trace.end();
    SimulationReport {
        seed: options.seed,
        virtual_seconds,
        cpu_seconds: entropy::cpu_seconds() - began,
        plan: options.plan.as_ref().map(Plan::summary),
        steps: fault_log.steps,
        faults: fault_log.all,
        effective: fault_log.effective,
        over_quota: cluster.over_quota(),
        answered,
        unknown,
        messages,
        digest: format!("{digest:016x}"),
        violations: broken,
        trace: text,
    }
}

/// The faults that a simulation injected, and those of them that had an effect.
#[derive(Default)]
struct InjectedFaultLog {
    all: Vec<String>,
    effective: Vec<String>,
    /// The steps of a plan, which has no other faults.
    steps: Tally,
}

/// Runs the simulation from the creation of the cluster until it has converged after the faults.
async fn run_phases(
    cluster: &Arc<SimCluster>,
    mut random: SeededRng,
    planned: Vec<ScheduledFault>,
    options: &SimulationOptions,
    fault_log: &mut InjectedFaultLog,
) {
    if let Some(plan) = &options.plan {
        return run_plan(cluster, plan, fault_log).await;
    }

    let drill = drills::ALL.iter().find(|drill| options.drill.as_deref() == Some(drill.name));
    cluster.bootstrap(options.masters, drill.is_some()).await;
    cluster.add_nodes(options.nodes).await;
    if options.nodes > 0
        && let Err(reason) = workloads::steady::deploy(cluster).await
    {
        return cluster.checker.report_violation("the cluster becomes what was asked for", reason);
    }

    let mut workloads = JoinSet::new();
    let is_chosen = |name: &str| {
        drill.is_none_or(|drill| drill.has_workload(name)) && !options.without.iter().any(|omitted| omitted == name)
    };
    for workload in workloads::ALL.iter().filter(|workload| is_chosen(workload.name)) {
        workloads.spawn((workload.run)(cluster.clone(), random.fork()));
    }
    workloads.spawn(observe::roam(cluster.clone()));
    // It keeps checking while the cluster settles, and ends with the simulation.
    tokio::spawn(observe::check_containers(cluster.clone()));

    if let Some(drill) = drill {
        let ran = async {
            wait_for_version_upgrade(cluster).await?;
            drill.run(cluster, random.fork()).await
        };
        if let Err(reason) = ran.await {
            return cluster.checker.report_violation(drill.name, reason);
        }
        cluster.heal().await;
    } else {
        inject_faults(cluster, planned, options, fault_log).await;
    }
    if let Err(reason) = converge(cluster).await {
        cluster.checker.report_violation("a healed cluster converges", reason);
    }
    cluster.stop_workloads.cancel();
    if tokio::time::timeout(CONVERGENCE_TIMEOUT, workloads.join_all()).await.is_err() {
        cluster.checker.report_violation("calls end", "a client still waits after everything was healed".into());
    }
    if let Err(reason) = wait_for_version_upgrade(cluster).await {
        cluster.checker.report_violation("the state version is raised when all masters support it", reason);
    }
    if let Err(reason) = wait_until_quiescent(cluster).await {
        cluster.checker.report_violation("the cluster becomes what was asked for", reason);
    }
    if let Err(reason) = check_final_state(cluster).await {
        cluster.checker.report_violation("replicas become equal", reason);
    }
}

/// Runs a failover plan, and then checks the masters.
async fn run_plan(cluster: &Arc<SimCluster>, plan: &Plan, fault_log: &mut InjectedFaultLog) {
    match failover::run(cluster, plan).await {
        Ok(steps) => fault_log.steps = steps,
        Err(error) => return cluster.checker.report_violation("a plan can be carried out", format!("{error:#}")),
    }
    if let Err(reason) = converge(cluster).await {
        return cluster.checker.report_violation("a healed cluster converges", reason);
    }
    if let Err(reason) = check_final_state(cluster).await {
        cluster.checker.report_violation("replicas become equal", reason);
    }
}

/// Injects the scheduled faults, and then heals the cluster.
async fn inject_faults(
    cluster: &Arc<SimCluster>,
    planned: Vec<ScheduledFault>,
    options: &SimulationOptions,
    fault_log: &mut InjectedFaultLog,
) {
    let began = Instant::now();
    let mut in_flight = JoinSet::new();
    for (number, ScheduledFault { fault, at, duration, seed }) in planned.into_iter().enumerate() {
        if options.only.as_ref().is_some_and(|only| !only.contains(&number)) {
            continue;
        }
        fault_log.all.push(format!("{number}:{}", fault.name));
        let cluster = cluster.clone();
        in_flight.spawn(async move {
            tokio::time::sleep_until(began + at).await;
            cluster.trace.log(format_args!("fault {number} {} for {} ms", fault.name, duration.as_millis()));
            let effect = (fault.run)(cluster.clone(), SeededRng::new(seed), duration).await;
            let without = if effect { "" } else { ", without effect" };
            cluster.trace.log(format_args!("fault {number} {} ends{without}", fault.name));
            effect.then_some((number, fault.name))
        });
    }
    tokio::time::sleep_until(began + options.duration).await;
    cluster.heal().await;
    let Ok(ended) = tokio::time::timeout(FAULT_COMPLETION_TIMEOUT, in_flight.join_all()).await else {
        cluster.checker.report_violation(
            "a healed cluster converges",
            "a membership change hangs although all masters are healthy".into(),
        );
        return;
    };
    let mut effective: Vec<(usize, &str)> = ended.into_iter().flatten().collect();
    effective.sort_unstable();
    fault_log.effective = effective.iter().map(|(number, name)| format!("{number}:{name}")).collect();
}

/// Waits until every master serves, accepts a write and reads it back.
async fn converge(cluster: &Arc<SimCluster>) -> Result<(), String> {
    let until = Instant::now() + CONVERGENCE_TIMEOUT;
    let mut reason = String::new();
    while Instant::now() < until {
        match tokio::time::timeout_at(until, check_masters_healthy(cluster)).await {
            Ok(Ok(())) => {
                cluster.trace.log("converged");
                return Ok(());
            }
            Ok(Err(not)) => reason = not,
            Err(_) => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(format!("not within {} s: {reason}", CONVERGENCE_TIMEOUT.as_secs()))
}

async fn check_masters_healthy(cluster: &Arc<SimCluster>) -> Result<(), String> {
    let processes = cluster.processes();
    if let Some(id) = cluster.master_ids().into_iter().find(|id| !processes.iter().any(|(running, _)| running == id)) {
        return Err(format!("m{id} does not run"));
    }
    for (id, process) in processes {
        if !process.replica.leadership().borrow().serving {
            return Err(format!("m{id} does not serve"));
        }
        let name = format!("after-{id}");
        let value = format!("well-{}", cluster.random().next_u64());
        let written = process.replica.propose(workloads::put(&name, &value)).await;
        written.map_err(|error| format!("m{id} takes no write: {error}"))?;
        let state = process.replica.read().await.map_err(|error| format!("m{id} takes no read: {error}"))?;
        let actual = state.get(&workloads::key(&name)).map(|record| workloads::value(record));
        if actual.as_deref() != Some(&value) {
            return Err(format!("m{id} wrote {value} and read {actual:?}"));
        }
    }
    Ok(())
}

/// Waits until the state is at the newest version that all masters support.
async fn wait_for_version_upgrade(cluster: &Arc<SimCluster>) -> Result<(), String> {
    let known = || cluster.processes().iter().map(|(_, process)| process.version).min();
    let actual = || cluster.processes().first().map(|(_, process)| process.replica.local_state().version());
    let reached = async {
        while actual() != known() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let reached = tokio::time::timeout(CONVERGENCE_TIMEOUT, reached).await;
    reached.map_err(|_| {
        format!("version {:?} after {} s, all know {:?}", actual(), CONVERGENCE_TIMEOUT.as_secs(), known())
    })
}

/// Waits until every node runs the pods bound to it and the invariants of a quiescent cluster hold.
async fn wait_until_quiescent(cluster: &Arc<SimCluster>) -> Result<(), String> {
    if cluster.nodes.ids().is_empty() {
        return Ok(());
    }
    let until = Instant::now() + SETTLE_TIMEOUT;
    loop {
        let reason = match cluster.processes().into_iter().next() {
            None => "nobody runs".to_owned(),
            Some((_, process)) => {
                let state = process.replica.local_state();
                match ::control::invariants::check_quiescent(&state).first() {
                    Some(broken) => broken.to_string(),
                    None => {
                        match cluster.check_nodes_converged(&state).await.and_then(|()| check_controllers(&state)) {
                            Ok(()) => return Ok(()),
                            Err(reason) => reason,
                        }
                    }
                }
            }
        };
        if Instant::now() >= until {
            return Err(format!("not within {} s: {reason}", SETTLE_TIMEOUT.as_secs()));
        }
        tokio::time::sleep(SETTLE_POLL_INTERVAL).await;
    }
}

/// Checks that every ReplicaSet, StatefulSet, DaemonSet and Job has the right pods and status.
fn check_controllers(state: &state::State) -> Result<(), String> {
    let all = |group: &str, resource: &str| {
        Vec::from_iter(
            state
                .list(Resource::new(group, resource), None)
                .map(|(_, record)| ::control::object::record::parse(record).expect("readable")),
        )
    };
    let pods = all("", "pods");
    let nodes = all("", "nodes");
    for (group, resource) in crate::controllers::RESOURCES {
        for object in all(group, resource) {
            crate::controllers::check_converged(resource, &object, &pods, &nodes)?;
        }
    }
    Ok(())
}

/// Waits until all replicas have applied the same log, and then checks their invariants.
async fn check_final_state(cluster: &Arc<SimCluster>) -> Result<(), String> {
    // Propose one entry that all replicas must reach.
    let (_, first) = cluster.processes().into_iter().next().ok_or("nobody runs")?;
    let last = Command { ops: vec![StoreTransactionOp::delete(workloads::key("after-1"))], ..Command::default() };
    first.replica.propose(last).await.map_err(|error| error.to_string())?;
    let target = first.replica.local_state().applied().index;
    for (id, process) in cluster.processes() {
        let reached = async {
            while process.replica.local_state().applied().index < target {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let reached = tokio::time::timeout(CONVERGENCE_TIMEOUT, reached).await;
        reached.map_err(|_| format!("m{id} does not reach entry {target}"))?;
        cluster.checker.record_state(&process.replica.local_state());
        for broken in ::control::invariants::check(&process.replica.local_state()) {
            cluster.checker.report_violation(broken.invariant, format!("m{id}: {}", broken.details));
        }
    }
    // Let the watchers run once more, so that they see the last changes.
    tokio::time::sleep(POLL_INTERVAL).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_faults_are_scheduled_only_if_there_are_nodes() {
        let drawn = |nodes| {
            let options = SimulationOptions {
                seed: 1,
                masters: 3,
                nodes,
                duration: Duration::from_secs(3600),
                pace: None,
                timings: 1,
                kinds: Vec::new(),
                without: Vec::new(),
                only: None,
                drill: None,
                plan: None,
                trace: false,
            };
            let planned = schedule(&mut SeededRng::new(1), 1, &options);
            let mut names: Vec<&str> = planned.iter().map(|planned| planned.fault.name).collect();
            names.sort_unstable();
            names.dedup();
            names
        };
        let every = |nodes: bool| {
            let all = faults::ALL.iter().filter(|fault| fault.is_default && (nodes || !fault.on_nodes));
            let mut names: Vec<&str> = all.map(|fault| fault.name).collect();
            names.sort_unstable();
            names
        };
        assert_eq!(drawn(3), every(true));
        assert_eq!(drawn(0), every(false));
        assert!(every(false).len() < every(true).len());
    }
}
