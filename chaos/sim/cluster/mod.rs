//! The simulated cluster. Each master's machine has a disk that outlives its processes.
//!
//! ```text
//!   machine ── disk (simulated)
//!        └─── process: consensus, observers; ends by stop, kill or power cut, and is started again
//! ```
//! A dead process cannot be removed from the runtime at once, so it is fenced: its disk handles fail and its messages
//! are dropped. Its tasks then end by themselves.
//!
//! **Invariant:** at most one living process per machine.

mod epochs;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use consensus::storage::StorageBackend as _;
use consensus::storage::sim::SimulatedDisk;
use consensus::{Config, Error, RaftMember, RaftMemberHandle, recovery};
use epochs::data_dir;
use parking_lot::{Mutex, MutexGuard};
use replica::Replica;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::checkers::SimulationChecker;
use super::control_plane::SimControlPlane;
use super::entropy;
use super::failover::SimMachines;
use super::network::SimNetwork;
use super::nodes::SimNodes;
use super::observe;
use super::stability::StaticStabilityChecker;
use super::trace::SimulationTrace;
use crate::SeededRng;

/// The state version of the simulated next release, to which masters are upgraded. It changes no rule.
pub const NEXT_VERSION: u32 = state::VERSION + 1;
/// Delay before a process that failed to start is started again.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// One in this many simulations has a store quota that is small enough for a workload to fill.
const QUOTA_ONE_IN: u64 = 6;
const SMALL_QUOTA_BYTES: u64 = 4 << 20;
/// Timeout for a graceful stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay between two attempts at a membership change.
const MEMBERSHIP_RETRY_DELAY: Duration = Duration::from_millis(500);
/// How often [`SimCluster::wait_until`] checks its condition.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A whole simulated cluster: masters, nodes, network, clocks and checkers.
pub struct SimCluster {
    pub net: Arc<SimNetwork>,
    pub trace: Arc<SimulationTrace>,
    pub checker: Arc<SimulationChecker>,
    /// Cancelled to stop all workloads.
    pub stop_workloads: CancellationToken,
    /// Cancelled when the fault phase is over.
    pub healed: CancellationToken,
    pub nodes: SimNodes,
    /// The names of the hostile nodes, which have stopped responding to the probes of `nodes`.
    pub hostile_nodes: Mutex<Vec<String>>,
    pub stability: StaticStabilityChecker,
    /// The machines of a plan, which the masters can reboot and upgrade.
    pub plan_machines: OnceLock<Arc<SimMachines>>,
    machines: Mutex<BTreeMap<u64, SimMasterMachine>>,
    /// The clock errors of masters, by member id.
    clocks: Mutex<BTreeMap<u64, ClockSkew>>,
    random: Mutex<SeededRng>,
    /// Number of log entries after which a member takes a snapshot.
    snapshot_entries: u64,
    keep_entries: u64,
    /// Factor by which all pauses are multiplied.
    pace: u64,
    /// Factor by which the heartbeat interval and the election timeouts are multiplied.
    pub timings: u64,
    /// The store quota in bytes if it is small enough to be reached, and 0 otherwise.
    quota: u64,
    /// Number of writes rejected because of the quota.
    over_quota: AtomicU64,
    /// The newest state version that the initial masters support.
    first_version: u32,
    /// Whether a member is being replaced. Only one is at a time, so that enough voters remain.
    replacing: AtomicBool,
}

/// The offset and drift of a simulated machine's clock.
#[derive(Clone, Copy, Default)]
struct ClockSkew {
    offset_ms: i64,
    /// Rate by which the clock runs fast, in parts per million.
    drift_ppm: i64,
    /// The virtual time at which the drift began.
    since: Duration,
}

struct SimMasterMachine {
    disk: SimulatedDisk,
    /// The newest state version that the installed hactl supports.
    version: u32,
    /// Counts the restores and recoveries before the member's creation, from 1.
    epoch: u64,
    process: Option<SimMasterProcess>,
    /// Whether a process is being started.
    starting: bool,
    /// Whether a fault corrupted the disk, so that the master may legitimately refuse to start.
    damaged: bool,
    /// Whether the machine has been removed from the cluster.
    retired: bool,
    /// Number of faults that keep the machine down.
    holds: u32,
}

/// A running master process in the simulation.
#[derive(Clone)]
pub struct SimMasterProcess {
    pub consensus: Arc<RaftMemberHandle>,
    pub replica: Replica,
    pub control_plane: Arc<SimControlPlane>,
    /// The newest state version that this process supports.
    pub version: u32,
    pub shutdown: CancellationToken,
}

/// Returns the Raft member with the given id, with its simulated addresses.
pub fn member(id: u64) -> RaftMember {
    RaftMember { id, name: format!("m{id}"), peer_address: format!("m{id}:6444"), api_address: format!("m{id}:6443") }
}

impl SimCluster {
    /// Creates a cluster without machines. Its snapshot settings, state version and quota are chosen from `random`.
    pub fn new(
        mut random: SeededRng,
        pace: u64,
        timings: u64,
        trace: Arc<SimulationTrace>,
        checker: Arc<SimulationChecker>,
    ) -> Arc<Self> {
        let snapshot_entries = random.between(40, 600);
        let keep_entries = random.between(1, snapshot_entries);
        // About half of the clusters start at the newest version; the others can be upgraded.
        let is_upgradable = random.between(1, 16) < 8;
        let first_version = if is_upgradable { state::OLDEST_VERSION } else { NEXT_VERSION };
        let quota = if random.between(0, QUOTA_ONE_IN) == 0 { SMALL_QUOTA_BYTES } else { 0 };
        Arc::new(Self {
            net: SimNetwork::new(random.fork(), trace.clone()),
            trace,
            checker,
            stop_workloads: CancellationToken::new(),
            healed: CancellationToken::new(),
            nodes: SimNodes::default(),
            hostile_nodes: Mutex::default(),
            stability: StaticStabilityChecker::default(),
            plan_machines: OnceLock::new(),
            machines: Mutex::default(),
            clocks: Mutex::default(),
            snapshot_entries,
            keep_entries,
            pace,
            timings,
            first_version,
            quota,
            over_quota: AtomicU64::new(0),
            random: Mutex::new(random),
            replacing: AtomicBool::new(false),
        })
    }

    /// Creates a cluster of `masters` voters. They run the newest version if `is_newest`, and otherwise one that the
    /// seed decides.
    pub async fn bootstrap(self: &Arc<Self>, masters: u64, is_newest: bool) {
        let version = if is_newest { NEXT_VERSION } else { self.first_version };
        self.bootstrap_version(masters, version).await;
    }

    /// Creates a cluster of `masters` voters that support this state version.
    pub async fn bootstrap_version(self: &Arc<Self>, masters: u64, version: u32) {
        self.add_machine(1, version);
        self.start(1).await;
        let first = self.process(1).expect("the first master starts");
        first.consensus.initialize().await.expect("the first member");
        for id in 2..=masters {
            self.add_machine(id, version);
            self.start(id).await;
            self.join(id).await;
        }
    }

    fn machines(&self) -> MutexGuard<'_, BTreeMap<u64, SimMasterMachine>> {
        self.machines.lock()
    }

    /// Returns the current time on a master's wall clock.
    pub fn wall_clock(&self, id: u64) -> jiff::Timestamp {
        let now = self.trace.now();
        let clock = self.clock(id);
        let drifted_ms = now.saturating_sub(clock.since).as_millis() as i64 * clock.drift_ppm / 1_000_000;
        let since = jiff::SignedDuration::try_from(now).unwrap_or_default();
        let wrong = jiff::SignedDuration::from_millis(clock.offset_ms + drifted_ms);
        entropy::start_time().saturating_add(since + wrong).unwrap_or_default()
    }

    fn clocks(&self) -> MutexGuard<'_, BTreeMap<u64, ClockSkew>> {
        self.clocks.lock()
    }

    fn clock(&self, id: u64) -> ClockSkew {
        self.clocks().get(&id).copied().unwrap_or_default()
    }

    /// Offsets a master's wall clock by `seconds`.
    pub fn set_clock_offset(&self, id: u64, seconds: i64) {
        self.trace.log(format_args!("m{id}'s clock is wrong by {seconds} s"));
        self.clocks().entry(id).or_default().offset_ms = seconds * 1000;
    }

    /// Makes a master's clock run fast, or slow if the drift is negative. This affects its wall clock at once, and its
    /// timers from the next start of its process.
    pub fn set_drift(&self, id: u64, drift_ppm: i64) {
        self.trace.log(format_args!("m{id}'s clock is fast by {drift_ppm} ppm"));
        let since = self.trace.now();
        let mut clocks = self.clocks();
        let clock = clocks.entry(id).or_default();
        (clock.drift_ppm, clock.since) = (drift_ppm, since);
    }

    /// Returns the store quota in bytes if it is small enough to be reached, and 0 otherwise.
    pub fn quota(&self) -> u64 {
        self.quota
    }

    /// Counts a write that was rejected because the store is over its quota.
    pub fn record_over_quota(&self) {
        self.over_quota.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of writes rejected because the store was over its quota.
    pub fn over_quota(&self) -> u64 {
        self.over_quota.load(Ordering::Relaxed)
    }

    /// Sleeps for a client's think time, scaled by the pace. Returns early when the workloads are stopped.
    pub async fn think(&self, ms: u64) {
        tokio::select! {
            () = self.stop_workloads.cancelled() => {}
            () = tokio::time::sleep(Duration::from_millis(ms * self.pace)) => {}
        }
    }

    /// Waits until `holds` returns true, and traces how long that took.
    ///
    /// # Errors
    /// A message that names the `condition`, after `timeout`.
    pub async fn wait_until(&self, condition: &str, timeout: Duration, holds: impl Fn() -> bool) -> Result<(), String> {
        let start = Instant::now();
        while !holds() {
            if start.elapsed() >= timeout {
                return Err(format!("not within {} s: {condition}", timeout.as_secs()));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.trace.log(format_args!("after {:.2} s: {condition}", start.elapsed().as_secs_f64()));
        Ok(())
    }

    /// Returns a new generator forked from the cluster's generator.
    pub fn random(&self) -> SeededRng {
        self.random.lock().fork()
    }

    fn next_member_id(&self) -> u64 {
        self.machines().keys().max().map_or(1, |id| id + 1)
    }

    fn add_machine(&self, id: u64, version: u32) {
        let machine = SimMasterMachine {
            disk: SimulatedDisk::non_blocking(),
            version,
            epoch: self.newest_epoch(),
            process: None,
            starting: false,
            damaged: false,
            retired: false,
            holds: 0,
        };
        self.machines().insert(id, machine);
    }

    /// Returns the newest state version that the hactl on a machine supports.
    pub fn version(&self, id: u64) -> u32 {
        self.machines().get(&id).map_or(0, |machine| machine.version)
    }

    /// Installs a newer hactl on a machine, which takes effect at its next start.
    pub fn install(&self, id: u64, version: u32) {
        if let Some(machine) = self.machines().get_mut(&id) {
            self.trace.log(format_args!("m{id} is upgraded from version {} to {version}", machine.version));
            machine.version = version;
        }
    }

    /// Returns the ids of the masters that are members or are about to join.
    pub fn master_ids(&self) -> Vec<u64> {
        self.machines().iter().filter(|(_, machine)| !machine.retired).map(|(id, _)| *id).collect()
    }

    /// Returns the API addresses of those masters.
    pub fn master_addresses(&self) -> Vec<String> {
        self.master_ids().into_iter().map(|id| super::control_plane::address(self.net.machine(id))).collect()
    }

    /// Returns the running process of a master, if there is one.
    pub fn process(&self, id: u64) -> Option<SimMasterProcess> {
        self.machines().get(&id)?.process.clone()
    }

    /// Returns the running processes of all members, with their ids.
    pub fn processes(&self) -> Vec<(u64, SimMasterProcess)> {
        let machines = self.machines();
        let members = machines.iter().filter(|(_, machine)| !machine.retired);
        members.filter_map(|(id, machine)| Some((*id, machine.process.clone()?))).collect()
    }

    /// Returns the simulated disk of a master.
    pub fn disk(&self, id: u64) -> Option<SimulatedDisk> {
        self.machines().get(&id).map(|machine| machine.disk.clone())
    }

    /// Returns the id of the master that reports leading in the highest term.
    pub fn leader(&self) -> Option<u64> {
        let leads = |process: &SimMasterProcess| process.replica.leadership().borrow().leading;
        let leaders = self.processes().into_iter().filter_map(|(id, process)| Some((leads(&process)?, id)));
        leaders.max().map(|(_, id)| id)
    }

    /// Prevents a master from starting until [`Self::release`] is called.
    pub fn hold(&self, id: u64) {
        if let Some(machine) = self.machines().get_mut(&id) {
            machine.holds += 1;
        }
    }

    /// Undoes one `hold`, and starts the master if no other fault holds it.
    pub async fn release(self: &Arc<Self>, id: u64) {
        if let Some(machine) = self.machines().get_mut(&id) {
            machine.holds = machine.holds.saturating_sub(1);
        }
        self.start(id).await;
    }

    /// Starts a master's process unless it is running, retrying after failures as a service manager would.
    pub async fn start(self: &Arc<Self>, id: u64) {
        loop {
            let Some((disk, version)) = self.begin_start(id) else { return };
            let shutdown = CancellationToken::new();
            let started = self.launch(id, disk.clone(), version, &shutdown).await;
            let failed = match started {
                // The machine lost power during the start, so the process is dead.
                Ok(process) if !disk.is_mounted() => {
                    shutdown.cancel();
                    self.trace.log(format_args!("m{id} dies before it runs"));
                    if let Some(machine) = self.machines().get_mut(&id) {
                        machine.starting = false;
                    }
                    tokio::spawn(async move { process.consensus.kill().await });
                    continue;
                }
                Ok(process) => {
                    self.trace.log(format_args!("m{id} runs"));
                    self.net.listen(id, process.consensus.peers(), shutdown);
                    if let Some(machine) = self.machines().get_mut(&id) {
                        (machine.process, machine.starting) = (Some(process.clone()), false);
                        if !machine.damaged
                            && let Ok(Some(reason)) = recovery::damage_on(&disk, &data_dir(id))
                        {
                            self.checker.report_violation("a sound disk is never refused", format!("m{id}: {reason}"));
                        }
                    }
                    observe::spawn_observers(self.clone(), id, process);
                    return;
                }
                Err(error) => error,
            };
            shutdown.cancel();
            self.trace.log(format_args!("m{id} does not start: {failed}"));
            let rejected = matches!(failed, Error::Corrupt(_) | Error::Mismatch(_));
            {
                let mut machines = self.machines();
                let Some(machine) = machines.get_mut(&id) else { return };
                machine.starting = false;
                if rejected && !machine.damaged {
                    self.checker.report_violation("a sound disk is never refused", format!("m{id}: {failed}"));
                }
            }
            if rejected {
                return;
            }
            tokio::time::sleep(RESTART_DELAY).await;
        }
    }

    fn begin_start(&self, id: u64) -> Option<(SimulatedDisk, u32)> {
        let mut machines = self.machines();
        let machine = machines.get_mut(&id)?;
        if machine.process.is_some() || machine.starting || machine.retired || machine.holds > 0 {
            return None;
        }
        machine.starting = true;
        Some((machine.disk.mount(), machine.version))
    }

    async fn launch(
        self: &Arc<Self>,
        id: u64,
        disk: SimulatedDisk,
        version: u32,
        shutdown: &CancellationToken,
    ) -> Result<SimMasterProcess, Error> {
        let seed = self.random().next_u64();
        let usual = Config::new(data_dir(id), super::control_plane::CLUSTER_ID, member(id), seed);
        // All consensus timers are measured by the machine's own, possibly drifting, clock.
        let million = 1_000_000;
        let speed = million + self.clock(id).drift_ppm;
        let measured = |ms: u64| ms * self.timings * million as u64 / speed.max(1) as u64;
        let config = Config {
            heartbeat_ms: measured(usual.heartbeat_ms),
            election_ms_min: measured(usual.election_ms_min),
            election_ms_max: measured(usual.election_ms_max),
            snapshot_entries: self.snapshot_entries,
            keep_entries: self.keep_entries,
            disk_reserve: 64 << 20,
            newest_version: version,
            ..usual
        };
        let consensus =
            consensus::start_on_current_runtime(config, self.net.link(id, shutdown.clone()), Arc::new(disk)).await?;
        let consensus = Arc::new(consensus);
        let control = SimControlPlane::start(self, id, &consensus, version, shutdown);
        Ok(SimMasterProcess {
            replica: consensus.replica(),
            consensus,
            control_plane: control,
            version,
            shutdown: shutdown.clone(),
        })
    }

    /// Detaches the process from its machine. Its remaining tasks end by themselves.
    fn end_process(&self, id: u64, machine: &mut SimMasterMachine) {
        self.net.close(id);
        if let Some(process) = machine.process.take() {
            process.shutdown.cancel();
            tokio::spawn(async move { process.consensus.kill().await });
        }
    }

    /// Kills a master as with SIGKILL. Returns whether it was running.
    pub fn kill(&self, id: u64) -> bool {
        let mut random = self.random();
        let mut machines = self.machines();
        let Some(machine) = machines.get_mut(&id).filter(|machine| machine.process.is_some()) else { return false };
        self.trace.log(format_args!("m{id} is killed"));
        machine.disk.kill(|most| random.between(0, most as u64 + 1) as usize);
        self.end_process(id, machine);
        true
    }

    /// Cuts a master's power, which loses unsynced writes. Returns whether it was running or starting.
    pub fn cut_power(&self, id: u64) -> bool {
        let mut random = self.random();
        let mut machines = self.machines();
        let Some(machine) = machines.get_mut(&id) else { return false };
        let ran = machine.process.is_some() || machine.starting;
        self.trace.log(format_args!("m{id} loses power"));
        machine.disk.crash_keeping(|most| random.between(0, most as u64 + 1) as usize);
        for path in machine.disk.torn() {
            // A snapshot counts as complete once there is `meta` beside its files.
            let meta = path.parent().and_then(|data| data.parent()).map(|snapshot| snapshot.join("meta"));
            if meta.is_some_and(|meta| matches!(machine.disk.read(&meta), Ok(Some(_)))) {
                self.checker
                    .report_violation("a complete snapshot is synced", format!("m{id}: {} was not", path.display()));
            }
        }
        self.end_process(id, machine);
        ran
    }

    /// Cuts a master's power and starts it on `image`, an earlier [`SimulatedDisk::image`] of its disk.
    pub async fn roll_back(self: &Arc<Self>, id: u64, image: SimulatedDisk) {
        self.cut_power(id);
        self.trace.log(format_args!("m{id}'s disk is rolled back"));
        if let Some(machine) = self.machines().get_mut(&id) {
            machine.disk = image;
        }
        self.start(id).await;
    }

    /// Stops a master gracefully. Returns whether it was running.
    pub async fn stop(&self, id: u64) -> bool {
        let Some(process) = self.process(id) else { return false };
        self.trace.log(format_args!("m{id} is stopped"));
        let _ = tokio::time::timeout(STOP_TIMEOUT, process.consensus.shutdown()).await;
        let mut machines = self.machines();
        let Some(machine) = machines.get_mut(&id) else { return false };
        if machine.process.as_ref().is_some_and(|current| Arc::ptr_eq(&current.consensus, &process.consensus)) {
            machine.disk.kill(|_| 0);
            self.end_process(id, machine);
        }
        true
    }

    /// Acquires the exclusive right to replace a member, if all masters are healthy. [`Self::replace`] releases it.
    pub fn begin_replacing(&self) -> bool {
        self.is_healthy() && !self.replacing.swap(true, Ordering::Relaxed)
    }

    /// Returns whether every member has an intact disk and a running process.
    pub fn is_healthy(&self) -> bool {
        let machines = self.machines();
        machines
            .values()
            .filter(|machine| !machine.retired)
            .all(|machine| machine.process.is_some() && !machine.damaged)
    }

    /// Marks a master's disk as deliberately corrupted, so that rejecting it is no violation.
    pub fn expect_damage(&self, id: u64) {
        if let Some(machine) = self.machines().get_mut(&id) {
            machine.damaged = true;
        }
    }

    /// Waits until a master runs without a damaged log. Call [`Self::begin_replacing`] before damaging it.
    pub async fn wait_until_repaired(&self, id: u64) {
        loop {
            tokio::time::sleep(MEMBERSHIP_RETRY_DELAY).await;
            let mut machines = self.machines();
            let Some(machine) = machines.get_mut(&id).filter(|machine| !machine.retired) else { break };
            if machine.process.is_some() && matches!(recovery::damage_on(&machine.disk, &data_dir(id)), Ok(None)) {
                machine.damaged = false;
                break;
            }
        }
        self.trace.log(format_args!("m{id} is repaired"));
        self.replacing.store(false, Ordering::Relaxed);
    }

    /// Removes a master and then adds a new machine and member in its place.
    pub async fn replace(self: &Arc<Self>, id: u64) {
        let fresh = self.next_member_id();
        self.retire(id);
        self.trace.log(format_args!("m{fresh} takes the place of m{id}"));
        self.change_membership(id, "remove", |consensus| async move { consensus.remove(id).await }).await;
        self.add_machine(fresh, NEXT_VERSION);
        self.start(fresh).await;
        self.join(fresh).await;
        self.replacing.store(false, Ordering::Relaxed);
    }

    /// Adds a new machine and member, and only then removes the master `id`. Call [`Self::begin_replacing`] first.
    pub async fn add_then_remove(self: &Arc<Self>, id: u64) {
        let fresh = self.next_member_id();
        self.trace.log(format_args!("m{fresh} relieves m{id}"));
        self.add_machine(fresh, NEXT_VERSION);
        self.start(fresh).await;
        self.join(fresh).await;
        self.change_membership(id, "remove", |consensus| async move { consensus.remove(id).await }).await;
        self.retire(id);
        self.replacing.store(false, Ordering::Relaxed);
    }

    /// Ends a member for good, and erases its disk.
    fn retire(&self, id: u64) {
        if let Some(machine) = self.machines().get_mut(&id) {
            machine.retired = true;
            machine.disk.discard();
            self.end_process(id, machine);
        }
    }

    /// Adds a started master as a learner and promotes it to voter.
    async fn join(self: &Arc<Self>, id: u64) {
        self.change_membership(id, "add", |consensus| async move { consensus.add_learner(member(id)).await }).await;
        self.change_membership(id, "promote", |consensus| async move { consensus.promote(id).await }).await;
    }

    /// Requests a membership change at random masters other than `about` until it succeeds.
    async fn change_membership<F>(&self, about: u64, what: &str, change: impl Fn(Arc<RaftMemberHandle>) -> F)
    where
        F: Future<Output = Result<(), Error>>,
    {
        let mut random = self.random();
        loop {
            let mut processes = self.processes();
            processes.retain(|(id, _)| *id != about && self.epoch(*id) == self.newest_epoch());
            if let Some((id, process)) = random.pick(&processes) {
                let changed = tokio::select! {
                    () = process.shutdown.cancelled() => None,
                    changed = change(process.consensus.clone()) => Some(changed),
                };
                match changed {
                    Some(Ok(())) => {
                        self.trace.log(format_args!("m{id}: {what} is done"));
                        return;
                    }
                    Some(Err(error)) => self.trace.log(format_args!("m{id}: {what}: {error}")),
                    None => {}
                }
            }
            tokio::time::sleep(MEMBERSHIP_RETRY_DELAY).await;
        }
    }

    /// Ends a process that detected corruption while running. It is a violation unless a fault corrupted its disk.
    pub fn handle_fatal_error(&self, id: u64, reason: &str) {
        let mut machines = self.machines();
        let Some(machine) = machines.get_mut(&id) else { return };
        self.trace.log(format_args!("m{id} fails: {reason}"));
        if !machine.damaged {
            self.checker.report_violation("a sound disk is never refused", format!("m{id}: {reason}"));
        }
        machine.disk.kill(|_| 0);
        self.end_process(id, machine);
    }

    /// Heals all faults and starts all machines.
    pub async fn heal(self: &Arc<Self>) {
        self.trace.log("healed");
        self.healed.cancel();
        self.net.heal();
        self.clocks().clear();
        self.heal_nodes();
        let ids: Vec<u64> = {
            let mut machines = self.machines();
            for machine in machines.values_mut() {
                machine.holds = 0;
                machine.disk.set_sync_latency(Duration::ZERO);
                machine.disk.fail_syncs(None);
                machine.disk.set_out_of_space(false);
                machine.disk.set_free(u64::MAX);
                machine.disk.cancel_power_cut();
            }
            machines.keys().copied().collect()
        };
        for id in ids {
            let cluster = self.clone();
            tokio::spawn(async move { cluster.start(id).await });
        }
    }
}
