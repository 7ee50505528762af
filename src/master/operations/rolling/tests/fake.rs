//! A cluster of simulated machines for the upgrade's tests. Each has an agent and a watchdog that follow the contract
//! of `rpc::machine`, in Tokio's paused time. The fake panics if a restart is unsafe.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures::StreamExt as _;
use rpc::machine::{ByteStream, FileStream, MachineAgent, MachineError};
use rpc::pb;
use rpc::pb::apply_settings_request::Action;
use rpc::pb::upgrade_attempt::Phase;
use tokio::time::Instant;

use crate::operations::rolling::cluster::{ClusterView, MachineView, RollingTarget};

/// The state version of the fake cluster and of its old binary.
pub const STATE_VERSION: u32 = 5;
const RESTART_TIME: Duration = Duration::from_secs(1);
const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(60);
/// Time that a slow machine needs to stop a binary that hangs.
const KILL_TIME: Duration = Duration::from_secs(25);
const POD_TEST_TIMEOUT: Duration = Duration::from_secs(40);
const CRASH_INTERVAL: Duration = Duration::from_secs(12);

/// Returns the checksum of the old or the new binary of an architecture.
pub fn checksum(architecture: &str, new: bool) -> String {
    (u8::from(architecture == "arm64") * 2 + u8::from(new)).to_string().repeat(64)
}

/// The behaviour of the new binary on one machine.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum NewBinary {
    #[default]
    Works,
    CrashesAtOnce,
    /// It crashes again and again, but each time only after it has settled.
    CrashesLater,
    /// It runs but never responds.
    Hangs,
    NeverReady,
    /// Its node is Ready, but its test pod fails.
    StartsNoPod,
    /// It is an older build, which runs no test pod.
    HasNoPodTest,
    /// The watchdog times out at the moment of the confirmation.
    MissesConfirmation,
}

/// What is wrong with a machine before the upgrade.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    /// The node is not Ready, and its test pod fails.
    Node,
    /// The master has stopped replicating.
    Master,
}

/// One simulated machine.
#[derive(Debug, Default)]
pub struct FakeMachine {
    pub member_id: Option<u64>,
    pub architecture: &'static str,
    pub runs_new: bool,
    pub new_binary: NewBinary,
    pub down: bool,
    pub is_master_only: bool,
    pub fault: Option<Fault>,
    /// Whether the new binary ends the fault.
    pub is_repairable: bool,
    pub blocker: &'static str,
    /// Whether staging fails although the description reports free space.
    pub disk_fills: bool,
    pub staged: BTreeSet<String>,
    pub attempt: Option<pb::UpgradeAttempt>,
    /// The time at which the current process started or will start; `None` for long ago.
    started: Option<Instant>,
    instance: u64,
    boots: u64,
    /// The value of the setting `log`; `None` for the default.
    pub log: Option<String>,
    /// Whether hactl crashes with new settings, and starts again with the previous ones.
    pub rejects_settings: bool,
    /// Whether the machine accepts a reboot, but only hactl restarts.
    pub ignores_reboots: bool,
    /// The time until which the machine's pods are stopping, so that a call does not reboot it yet.
    pub stopping_until: Option<Instant>,
}

impl FakeMachine {
    /// Creates a healthy amd64 machine, which is a master if it has a member ID.
    pub fn new(member_id: Option<u64>) -> Self {
        Self { member_id, architecture: "amd64", ..Self::default() }
    }

    fn uptime(&self) -> Duration {
        self.started.map_or(Duration::from_secs(3600), |started| started.elapsed())
    }

    fn has(&self, behaviour: NewBinary) -> bool {
        self.runs_new && self.new_binary == behaviour
    }

    fn suffers(&self, fault: Fault) -> bool {
        self.fault == Some(fault) && !(self.runs_new && self.is_repairable)
    }

    fn pod_test(&self) -> Option<pb::PodTest> {
        if self.is_master_only || self.has(NewBinary::HasNoPodTest) {
            return None;
        }
        let fails = self.has(NewBinary::StartsNoPod) || self.suffers(Fault::Node);
        let phase = match self.uptime() {
            uptime if uptime < POD_TEST_TIMEOUT && fails => pb::pod_test::Phase::Running,
            _ if fails => pb::pod_test::Phase::Failed,
            _ => pb::pod_test::Phase::Passed,
        };
        Some(pb::PodTest { phase: phase.into(), failure: if fails { "no sandbox" } else { "" }.into() })
    }

    /// Returns whether hactl is running.
    pub fn is_up(&self) -> bool {
        let is_broken = self.has(NewBinary::CrashesAtOnce) || self.has(NewBinary::Hangs);
        !self.down && !is_broken && self.started.is_none_or(|at| at <= Instant::now())
    }

    /// Restarts hactl with the new or the old binary.
    pub fn restart(&mut self, new: bool) {
        (self.runs_new, self.started, self.instance) = (new, Some(Instant::now() + RESTART_TIME), self.instance + 1);
    }

    fn phase(&self) -> Option<Phase> {
        self.attempt.as_ref().map(pb::UpgradeAttempt::phase)
    }

    fn restore(&mut self, failure: &str) {
        self.restart(false);
        let attempt = self.attempt.as_mut().expect("an attempt");
        attempt.set_phase(Phase::RolledBack);
        attempt.failure = failure.into();
    }

    /// Lets the process and the watchdog act.
    pub fn tick(&mut self) {
        let is_watched = !self.down && self.phase() == Some(Phase::Activating);
        if is_watched && self.has(NewBinary::CrashesAtOnce) && self.uptime() > RESTART_TIME {
            self.restore("it crashed twice");
        } else if is_watched && self.uptime() > WATCHDOG_TIMEOUT + KILL_TIME {
            self.restore("it was not confirmed");
        } else if self.has(NewBinary::CrashesLater) && self.uptime() > CRASH_INTERVAL {
            self.restart(true);
        }
    }

    fn own_attempt(&self, fence: &pb::UpgradeFence) -> Option<pb::UpgradeAttempt> {
        self.attempt.clone().filter(|attempt| attempt.upgrade_id == fence.upgrade_id)
    }
}

/// The state of all simulated machines.
#[derive(Debug, Default)]
pub struct FakeWorld {
    pub machines: BTreeMap<String, FakeMachine>,
    pub leader: String,
    pub epoch: u64,
    pub is_cloud: bool,
    /// The state version that the new binary supports.
    pub new_state_version: u32,
    /// The restarts that the leader has caused: `+name` for an activation, `-name` for a rollback, and `*name` for a
    /// reboot.
    pub restarts: Vec<String>,
    /// The number of calls that have changed a machine.
    pub changes: u64,
}

impl FakeWorld {
    /// Returns a machine by name.
    pub fn machine(&mut self, name: &str) -> &mut FakeMachine {
        self.machines.get_mut(name).expect("a machine")
    }

    /// Returns the names of the masters that are running.
    pub fn running_masters(&self) -> Vec<String> {
        let running = self.machines.iter().filter(|(_, machine)| machine.member_id.is_some() && machine.is_up());
        let running = running.filter(|(_, machine)| !machine.suffers(Fault::Master));
        running.map(|(name, _)| name.clone()).collect()
    }

    /// Returns the number of masters.
    pub fn masters(&self) -> usize {
        self.machines.values().filter(|machine| machine.member_id.is_some()).count()
    }

    fn build(&self, architecture: &str, new: bool) -> pb::BinaryBuild {
        pb::BinaryBuild {
            version: if new { "2.0" } else { "1.0" }.into(),
            architecture: architecture.into(),
            state_version: if new { self.new_state_version } else { STATE_VERSION },
            wire_version: 2,
            oldest_wire_version: 1,
            ..Default::default()
        }
    }

    /// Returns the description that a machine's agent gives.
    pub fn describe(&self, name: &str) -> Result<pb::MachineDescription, MachineError> {
        let machine = self.machines.get(name).filter(|machine| machine.is_up());
        let machine = machine.ok_or_else(|| MachineError::unavailable("no connection"))?;
        Ok(pb::MachineDescription {
            build: Some(self.build(machine.architecture, machine.runs_new)),
            sha256: checksum(machine.architecture, machine.runs_new),
            upgrade_blocker: machine.blocker.into(),
            free_bytes: 1 << 30,
            staged: machine.staged.iter().cloned().collect(),
            attempt: machine.attempt.clone(),
            uptime_ms: machine.uptime().as_millis().try_into().expect("fits"),
            instance: machine.instance,
            settings: vec![pb::SettingReport {
                name: "log".into(),
                value: machine.log.as_deref().or(::settings::setting!(log).default).expect("a default").into(),
                ..Default::default()
            }],
            boot: machine.boots.to_string(),
            pod_test: machine.pod_test(),
            ..Default::default()
        })
    }

    /// Returns the cluster as a survey finds it.
    pub fn view(&self) -> ClusterView {
        let machines = self.machines.iter().map(|(name, machine)| {
            let is_master = machine.member_id.is_some();
            let is_replicating = machine.is_up() && !machine.suffers(Fault::Master);
            let is_ready = !machine.has(NewBinary::NeverReady) && !machine.suffers(Fault::Node);
            let view = MachineView {
                member_id: machine.member_id,
                voter: is_master,
                node: !machine.is_master_only,
                master_problem: (is_master && !is_replicating).then_some("does not respond as a master"),
                node_problem: (!is_ready).then_some("is not Ready"),
                restart_pending: machine.phase() == Some(Phase::Activating),
                description: None,
            };
            (name.clone(), view)
        });
        let epoch = self.epoch;
        let leader = self.leader.clone();
        let machines = machines.collect();
        ClusterView { epoch, state_version: STATE_VERSION, leader, is_cloud: self.is_cloud, machines }
    }

    fn record_restart(&mut self, sign: char, name: &str) {
        if self.machine(name).member_id.is_some() && self.masters() > 1 {
            assert_ne!(self.leader, name, "the leader must hand over first");
            let others = self.running_masters().iter().filter(|other| *other != name).count();
            assert!(others > self.masters() / 2, "restarting {name} loses the quorum");
        }
        self.restarts.push(format!("{sign}{name}"));
        self.changes += 1;
    }
}

/// A handle to the simulated cluster. Its mutex must poison, so that a failed assertion in a task fails the test.
#[derive(Clone, Debug)]
pub struct FakeCluster(pub Arc<Mutex<FakeWorld>>);

impl FakeCluster {
    /// Locks the state of the machines.
    pub fn world(&self) -> MutexGuard<'_, FakeWorld> {
        self.0.lock().expect("no invariant was violated")
    }
}

#[async_trait::async_trait]
impl RollingTarget for FakeCluster {
    async fn survey(&self) -> ClusterView {
        self.world().view()
    }

    fn agent(&self, name: &str) -> Arc<dyn MachineAgent> {
        Arc::new(FakeAgent { cluster: self.clone(), name: name.into() })
    }

    async fn transfer_leadership(&self, to: u64) -> Result<(), MachineError> {
        {
            let mut world = self.world();
            let successor = world.machines.iter().find(|(_, machine)| machine.member_id == Some(to));
            let successor = successor.expect("a member").0.clone();
            world.leader = successor;
        }
        // The task of the former leader ends here.
        std::future::pending().await
    }
}

#[derive(Debug)]
struct FakeAgent {
    cluster: FakeCluster,
    name: String,
}

impl FakeAgent {
    fn connect(&self) -> Result<MutexGuard<'_, FakeWorld>, MachineError> {
        let world = self.cluster.world();
        world.describe(&self.name)?;
        Ok(world)
    }
}

#[async_trait::async_trait]
impl MachineAgent for FakeAgent {
    async fn describe(&self) -> Result<pb::MachineDescription, MachineError> {
        self.cluster.world().describe(&self.name)
    }

    async fn settings(&self) -> Result<Vec<pb::SettingReport>, MachineError> {
        Ok(self.describe().await?.settings)
    }

    async fn stage(&self, request: pb::StageBinaryRequest, _: ByteStream) -> Result<pb::StagedBinary, MachineError> {
        let mut world = self.connect()?;
        let machine = world.machine(&self.name);
        if machine.disk_fills {
            return Err(MachineError::failed("No space left on device"));
        }
        let architecture = machine.architecture;
        let runs_it = machine.blocker.is_empty() && request.sha256 == checksum(architecture, true);
        assert!(runs_it || request.for_distribution, "{} got a binary that it cannot run", self.name);
        machine.staged.insert(request.sha256);
        Ok(pb::StagedBinary { build: runs_it.then(|| world.build(architecture, true)), ..Default::default() })
    }

    async fn read_binary(&self, sha256: String) -> Result<ByteStream, MachineError> {
        assert!(self.connect()?.machine(&self.name).staged.contains(&sha256));
        Ok(futures::stream::empty().boxed())
    }

    async fn activate(&self, fence: pb::UpgradeFence, sha256: String) -> Result<pb::UpgradeAttempt, MachineError> {
        let mut world = self.connect()?;
        if let Some(attempt) = world.machine(&self.name).own_attempt(&fence) {
            return Ok(attempt);
        }
        assert!(world.machines.values().all(|other| other.phase() != Some(Phase::Activating)), "one at a time");
        world.record_restart('+', &self.name);
        let machine = world.machine(&self.name);
        assert!(machine.staged.contains(&sha256));
        machine.restart(true);
        let attempt = pb::UpgradeAttempt {
            upgrade_id: fence.upgrade_id,
            phase: Phase::Activating.into(),
            sha256,
            previous_sha256: checksum(machine.architecture, false),
            ..Default::default()
        };
        Ok(machine.attempt.insert(attempt).clone())
    }

    async fn confirm(&self, fence: pb::UpgradeFence) -> Result<pb::UpgradeAttempt, MachineError> {
        let mut world = self.connect()?;
        world.changes += 1;
        let machine = world.machine(&self.name);
        if machine.has(NewBinary::MissesConfirmation) {
            machine.restore("it was not confirmed");
        } else if let Some(attempt) = machine.attempt.as_mut().filter(|attempt| attempt.phase() == Phase::Activating) {
            attempt.set_phase(Phase::Confirmed);
        }
        Ok(machine.own_attempt(&fence).expect("an attempt"))
    }

    async fn roll_back(&self, fence: pb::UpgradeFence) -> Result<pb::UpgradeAttempt, MachineError> {
        let mut world = self.connect()?;
        match world.machine(&self.name).own_attempt(&fence).map(|attempt| attempt.phase()) {
            Some(Phase::RolledBack) => {}
            Some(_) => {
                world.record_restart('-', &self.name);
                let machine = world.machine(&self.name);
                assert!(!machine.staged.is_empty(), "the previous binary was discarded");
                machine.restore("the leader rolled it back");
            }
            None => {
                let upgrade_id = fence.upgrade_id.clone();
                let phase = Phase::RolledBack.into();
                return Ok(pb::UpgradeAttempt { upgrade_id, phase, ..Default::default() });
            }
        }
        Ok(world.machine(&self.name).own_attempt(&fence).expect("an attempt"))
    }

    async fn discard(&self, _: pb::UpgradeFence) -> Result<(), MachineError> {
        self.connect()?.machine(&self.name).staged.clear();
        Ok(())
    }

    async fn reboot(&self, boot: String) -> Result<(), MachineError> {
        let mut world = self.connect()?;
        assert!(world.machines.values().all(FakeMachine::is_up), "one at a time");
        if world.machine(&self.name).stopping_until.is_some_and(|until| Instant::now() < until) {
            return Ok(());
        }
        world.record_restart('*', &self.name);
        let machine = world.machine(&self.name);
        assert_eq!(boot, machine.boots.to_string());
        machine.boots += u64::from(!machine.ignores_reboots);
        machine.restart(false);
        Ok(())
    }

    async fn apply_settings(&self, request: pb::ApplySettingsRequest) -> Result<(), MachineError> {
        let mut world = self.connect()?;
        assert_eq!(request.instance, world.machine(&self.name).instance);
        match request.action() {
            Action::Keep => return Ok(()),
            Action::Try => world.record_restart('+', &self.name),
            Action::Restore => world.record_restart('-', &self.name),
        }
        let machine = world.machine(&self.name);
        if !machine.rejects_settings {
            machine.log = request.values.iter().find_map(|pair| pair.strip_prefix("log=")).map(str::to_owned);
        }
        machine.restart(false);
        Ok(())
    }

    async fn import_images(&self, _: u64, _: ByteStream) -> Result<pb::ImportedImages, MachineError> {
        Err(MachineError::rejected("a fake machine has no images"))
    }

    async fn collect(&self, _: pb::CollectDiagnosticsRequest) -> Result<FileStream, MachineError> {
        Err(MachineError::rejected("a fake machine has no diagnostics"))
    }
}
