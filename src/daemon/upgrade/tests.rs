//! Tests of the agent and the watchdog on real files, with a fake systemd. The agent is called through the frames of
//! `rpc::machine`, as a master calls it.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::{Mutex, MutexGuard};
use rpc::link::DataplaneHealth;
use rpc::machine::{
    BinaryError, FrameSender, FrameStream, MachineAgent, MachineDialer, MachineError, MachineErrorKind,
    RemoteMachineAgent, VersionInfo,
};
use rpc::pb::{self, upgrade_attempt::Phase};
use tokio::sync::{mpsc, watch};

use super::agent::{AgentContext, InstalledBinary, LocalMachineAgent};
use super::attempt::LeaderCall;
use super::directory::{STATE, Step, UpgradeDirectory};
use super::host::{ServiceStatus, UpgradeHost};
use super::{staging, watchdog};
use crate::error::Result;
use crate::settings::SettingFlags;

/// Returns a file with an ELF header. Its `behaviour` tells the fake systemd what it does.
fn binary_for(architecture: &str, behaviour: &str) -> Vec<u8> {
    let machine = if architecture == "amd64" { 62 } else { 183 };
    [&b"\x7fELF\x02\x01"[..], &[0; 10], &[2, 0, machine, 0], behaviour.as_bytes()].concat()
}

fn binary(behaviour: &str) -> Vec<u8> {
    binary_for(rpc::machine::local_architecture(), behaviour)
}

fn foreign_binary() -> Vec<u8> {
    binary_for(if rpc::machine::local_architecture() == "amd64" { "arm64" } else { "amd64" }, &"x".repeat(200_000))
}

fn behaviour_of(path: &Path) -> String {
    String::from_utf8_lossy(&fs::read(path).expect("a binary")[20..]).into_owned()
}

fn sha256(content: &[u8]) -> String {
    staging::hash(content).expect("hashed")
}

fn fence(upgrade_id: &str, term: u64) -> pb::UpgradeFence {
    pb::UpgradeFence { upgrade_id: upgrade_id.into(), epoch: 1, term }
}

#[derive(Debug, Default)]
struct FakeHostState {
    /// The behaviour of the running binary.
    running: String,
    restarts: u32,
    reboots: u32,
    /// Whether the unit runs another process than the agent's.
    is_guest: bool,
    seconds: u64,
    has_unit: bool,
    /// The number of operations after which the power fails.
    operations_left: Option<u32>,
}

/// A systemd whose hactl behaves as its binary says, and a leader that confirms those that start with `good`.
#[derive(Debug)]
struct FakeHost {
    program: PathBuf,
    state: Mutex<FakeHostState>,
}

impl FakeHost {
    fn state(&self) -> MutexGuard<'_, FakeHostState> {
        self.state.lock()
    }

    fn maybe_lose_power(&self) {
        let left = self.state().operations_left;
        self.state().operations_left = left.and_then(|left| left.checked_sub(1));
        if left == Some(0) {
            resume_unwind(Box::new(()));
        }
    }
}

impl UpgradeHost for FakeHost {
    fn status(&self) -> Result<ServiceStatus> {
        let pid = std::process::id() + u32::from(self.state().is_guest);
        let status = ServiceStatus { pid, program: self.program.clone(), ..Default::default() };
        let exit = Some("signal SIGABRT".to_owned());
        Ok(match self.state().running.as_str() {
            "crashes" => ServiceStatus { exits: 2, exit, ..status },
            "hits the start limit" => ServiceStatus { has_failed: true, ..status },
            "good, then crashes" => ServiceStatus { exits: 4, exit, ..status },
            "crashes once" => ServiceStatus { exits: 1, exit, ..status },
            _ => status,
        })
    }

    fn restart(&self, _: Duration) -> Result<()> {
        self.maybe_lose_power();
        self.state().running = behaviour_of(&self.program);
        self.state().restarts += 1;
        self.maybe_lose_power();
        Ok(())
    }

    fn boot(&self) -> Result<String> {
        Ok(self.state().reboots.to_string())
    }

    fn reboot(&self) -> Result<()> {
        self.state().reboots += 1;
        Ok(())
    }

    fn last_log_lines(&self) -> Vec<String> {
        self.maybe_lose_power();
        vec![format!("hactl {}", self.state().running)]
    }

    fn install_watchdog(&self, _: &Path) -> Result<()> {
        self.state().has_unit = true;
        Ok(())
    }

    fn start_watchdog(&self, _: bool) -> Result<()> {
        assert!(self.state().has_unit);
        Ok(())
    }

    fn remove_watchdog(&self) -> Result<()> {
        self.state().has_unit = false;
        Ok(())
    }

    fn pause(&self) -> Duration {
        self.maybe_lose_power();
        if self.state().running.starts_with("good") {
            let directory = UpgradeDirectory::beside(&self.program);
            let fence = fence("a", 2);
            let call = LeaderCall::begin(&directory, self, "cluster", &fence).expect("begun").expect("staged");
            call.confirm(|_| Ok(())).expect("confirmed");
        }
        self.maybe_lose_power();
        let mut state = self.state();
        state.seconds += if state.running == "good" { 600 } else { 20 };
        Duration::from_secs(state.seconds)
    }

    fn query_version(&self, program: PathBuf) -> BoxFuture<'static, Result<VersionInfo, BinaryError>> {
        Box::pin(async move {
            match behaviour_of(&program).as_str() {
                "not hactl" => Err(BinaryError::InvalidOutput("hello".into())),
                version => Ok(VersionInfo::local(version, "", 1)),
            }
        })
    }
}

/// Serves each call in a task.
#[derive(Debug)]
struct LoopbackDialer(LocalMachineAgent);

#[async_trait::async_trait]
impl MachineDialer for LoopbackDialer {
    async fn dial(&self, request: pb::MachineRequest) -> Result<(FrameSender, FrameStream), MachineError> {
        let (to_agent, mut input) = mpsc::channel(1);
        let (output, mut frames) = mpsc::channel(1);
        let agent = self.0.clone();
        tokio::spawn(async move {
            let input = stream::poll_fn(move |cx| input.poll_recv(cx)).boxed();
            let last = rpc::machine::serve(Some(&agent), request, input, &output).await;
            let _ = output.send(last).await;
        });
        Ok((to_agent, stream::poll_fn(move |cx| frames.poll_recv(cx)).map(Ok).boxed()))
    }
}

/// A machine on which the binary `old` is installed and running.
struct TestMachine {
    root: tempfile::TempDir,
    host: Arc<FakeHost>,
    directory: UpgradeDirectory,
    dataplane: watch::Sender<DataplaneHealth>,
    is_node: bool,
}

impl TestMachine {
    fn new() -> Self {
        let root = tempfile::tempdir().expect("dir");
        let program = root.path().join("hactl");
        fs::write(&program, binary("old")).expect("written");
        let state = Mutex::new(FakeHostState { running: "old".into(), ..Default::default() });
        let directory = UpgradeDirectory::beside(&program);
        let host = Arc::new(FakeHost { program, state });
        Self { root, host, directory, dataplane: Default::default(), is_node: true }
    }

    /// Returns the agent of a process that starts now.
    fn local_agent(&self, setting: (&str, &str)) -> LocalMachineAgent {
        let recorded = [("disk-reserve", "1KiB"), setting].map(|(name, value)| (name.to_owned(), value.to_owned()));
        LocalMachineAgent::new(AgentContext {
            data_dir: self.root.path().to_owned(),
            cluster_id: "cluster".into(),
            build: VersionInfo::local("1", "", 1),
            settings: SettingFlags::default().resolve(&recorded.into_iter().collect()).expect("valid"),
            settings_report: Default::default(),
            host: self.host.clone(),
            binary: InstalledBinary::open(self.host.program.clone()).map_err(Into::into),
            dataplane: self.dataplane.subscribe(),
            is_node: self.is_node,
        })
    }

    fn agent_with(&self, setting: (&str, &str)) -> RemoteMachineAgent {
        RemoteMachineAgent(Box::new(LoopbackDialer(self.local_agent(setting))))
    }

    fn agent(&self) -> RemoteMachineAgent {
        self.agent_with(("log", "info"))
    }

    /// Stages and activates a binary for the upgrade `a`.
    async fn activate(&self, behaviour: &str) {
        let agent = self.agent();
        let content = binary(behaviour);
        let staged = stage(&agent, &content, false).await.expect("staged");
        assert_eq!(staged.build.expect("executed").version, behaviour);
        for _ in 0..2 {
            let attempt = agent.activate(fence("a", 2), sha256(&content)).await.expect("activated");
            assert_eq!(attempt.phase(), Phase::Activating);
        }
    }

    /// Runs the watchdog. Returns false if the power failed after `operations`, and the machine has rebooted.
    fn run_watchdog(&self, operations: Option<u32>) -> bool {
        self.host.state().operations_left = operations;
        let ended = catch_unwind(AssertUnwindSafe(|| watchdog::run(&self.directory, &*self.host)));
        self.host.state().operations_left = None;
        if ended.is_err() {
            self.host.state().running = behaviour_of(&self.host.program);
        }
        ended.map(|result| result.expect("no error")).is_ok()
    }

    /// Lets the watchdog start the new binary, and stops it before it verifies anything.
    fn start_new_binary(&self) {
        assert!(!self.run_watchdog(Some(2)));
        assert_eq!(self.directory.load().expect("record").attempt.expect("attempt").step, Step::Verify);
    }

    async fn attempt(&self) -> pb::UpgradeAttempt {
        self.agent().describe().await.expect("described").attempt.expect("an attempt")
    }

    fn files(&self) -> Vec<String> {
        let entries = fs::read_dir(self.directory.path()).into_iter().flatten();
        entries.map(|entry| entry.expect("entry").file_name().to_string_lossy().into_owned()).collect()
    }
}

async fn stage(agent: &dyn MachineAgent, content: &[u8], distribute: bool) -> Result<pb::StagedBinary, MachineError> {
    let request =
        pb::StageBinaryRequest { sha256: sha256(content), size: content.len() as u64, for_distribution: distribute };
    agent.stage(request, stream::iter([Ok(content.to_vec().into())]).boxed()).await
}

/// Activates a binary with a power failure at each possible point, and checks that the result is always the same.
async fn check_outcome(behaviour: &str, phase: Phase, installed: &str, failure: &str) {
    for operations in 0.. {
        let machine = TestMachine::new();
        let inode = || fs::metadata(&machine.host.program).expect("installed").ino();
        let previous = inode();
        machine.activate(behaviour).await;
        let was_uninterrupted = machine.run_watchdog(Some(operations));
        assert!(machine.run_watchdog(None));
        let attempt = machine.attempt().await;
        let case = format!("{behaviour}, power failure after {operations}");
        assert_eq!((attempt.phase(), attempt.failure.as_str()), (phase, failure), "{case}");
        assert_eq!(behaviour_of(&machine.host.program), installed, "{case}");
        assert_eq!(machine.host.state().running, installed, "{case}");
        if phase == Phase::RolledBack {
            assert_eq!((inode(), attempt.log), (previous, vec![format!("hactl {behaviour}")]), "{case}");
        }
        if was_uninterrupted {
            assert_eq!(machine.host.state().restarts, if phase == Phase::Confirmed { 1 } else { 2 }, "{case}");
            return;
        }
    }
}

#[tokio::test]
async fn a_confirmed_binary_stays_despite_a_power_failure() {
    check_outcome("good", Phase::Confirmed, "good", "").await;
}

#[tokio::test]
async fn a_crashing_binary_is_rolled_back_despite_a_power_failure() {
    let failure = "the new binary crashed repeatedly, last with signal SIGABRT";
    check_outcome("crashes", Phase::RolledBack, "old", failure).await;
}

#[tokio::test]
async fn a_hanging_binary_is_rolled_back_despite_a_power_failure() {
    let failure = "no master confirmed within 60 s that the new binary is healthy";
    check_outcome("hangs", Phase::RolledBack, "old", failure).await;
}

#[tokio::test]
async fn a_rollback_records_its_reason() {
    for (behaviour, reboots, reason) in [
        ("hits the start limit", 0, "crashed repeatedly"),
        ("crashes once", 0, "is healthy; it ended once with signal SIGABRT"),
        ("good, then crashes", 0, "crashed repeatedly, last with signal SIGABRT"),
        ("hangs", 3, "restarted 3 times"),
    ] {
        let machine = TestMachine::new();
        machine.activate(behaviour).await;
        (0..reboots).for_each(|_| machine.start_new_binary());
        assert!(machine.run_watchdog(None));
        let attempt = machine.attempt().await;
        assert!(attempt.phase() == Phase::RolledBack && attempt.failure.ends_with(reason), "{attempt:?}");
        assert_eq!(machine.host.state().running, "old");
    }
}

#[tokio::test]
async fn a_confirmed_binary_can_be_rolled_back_until_the_upgrade_is_discarded() {
    for rolls_back in [true, false] {
        let machine = TestMachine::new();
        machine.activate("good").await;
        let busy = machine.agent().discard(fence("a", 2)).await.expect_err("in progress");
        assert_eq!(busy.kind, MachineErrorKind::Unavailable);
        machine.run_watchdog(None);
        let agent = machine.agent();
        if rolls_back {
            assert_eq!(agent.roll_back(fence("a", 2)).await.expect("begun").phase(), Phase::RollingBack);
            assert_eq!(agent.confirm(fence("a", 2)).await.expect("too late").phase(), Phase::RollingBack);
            machine.run_watchdog(None);
            assert_eq!(agent.roll_back(fence("a", 2)).await.expect("repeated").phase(), Phase::RolledBack);
        }
        agent.discard(fence("a", 2)).await.expect("discarded");
        assert_eq!(machine.files(), [STATE]);
        assert!(!machine.host.state().has_unit);
        assert_eq!(behaviour_of(&machine.host.program), if rolls_back { "old" } else { "good" });
        assert_eq!(agent.roll_back(fence("a", 2)).await.is_ok(), rolls_back);
    }
}

#[tokio::test]
async fn only_the_new_binary_with_a_working_dataplane_is_confirmed() {
    let machine = TestMachine::new();
    let old = machine.agent();
    machine.activate("hangs").await;
    machine.start_new_binary();
    assert_eq!(old.confirm(fence("a", 2)).await.expect_err("the old process").kind, MachineErrorKind::Unavailable);
    machine.dataplane.send_replace(DataplaneHealth { is_pending: true, failures: 1 });
    let new = machine.local_agent(("log", "info"));
    assert!(new.check_trial().await.expect("checked"));
    assert_eq!(new.confirm(fence("a", 2)).await.expect_err("pending").kind, MachineErrorKind::Unavailable);
    machine.dataplane.send_replace(DataplaneHealth { is_pending: false, failures: 2 });
    new.check_trial().await.expect("checked");
    machine.run_watchdog(None);
    let attempt = machine.attempt().await;
    assert!(attempt.phase() == Phase::RolledBack && attempt.failure.contains("dataplane"), "{attempt:?}");
    assert_eq!(attempt.log, ["hactl hangs"]);
}

#[tokio::test]
async fn a_node_runs_a_test_pod_with_the_old_and_with_the_unconfirmed_binary() {
    let is_testing = async |agent: &RemoteMachineAgent| agent.describe().await.expect("described").pod_test.is_some();
    for is_node in [true, false] {
        let machine = TestMachine { is_node, ..TestMachine::new() };
        let old = machine.agent();
        stage(&old, &binary("good"), true).await.expect("uploaded");
        assert!(!is_testing(&old).await, "an upload starts no upgrade");
        stage(&old, &binary("good"), false).await.expect("staged");
        assert_eq!(is_testing(&old).await, is_node);

        machine.activate("good").await;
        machine.start_new_binary();
        assert_eq!(is_testing(&machine.agent()).await, is_node);
        machine.run_watchdog(None);
        assert!(!is_testing(&machine.agent()).await, "a confirmed binary has nothing to prove");
    }
}

#[tokio::test]
async fn late_calls_change_nothing() {
    let machine = TestMachine::new();
    let good = binary("good");
    let agent = machine.agent();
    stage(&agent, &good, false).await.expect("staged");
    assert!(machine.directory.file(STATE).exists(), "a rollback must need no disk space");
    // A rollback overtakes the activation.
    agent.roll_back(fence("earlier", 2)).await.expect("nothing to do");
    assert_eq!(agent.activate(fence("earlier", 2), sha256(&good)).await.expect("ended").phase(), Phase::RolledBack);
    agent.discard(fence("earlier", 2)).await.expect("discarded");

    machine.activate("good").await;
    machine.run_watchdog(None);
    let agent = machine.agent();
    assert_eq!(agent.roll_back(fence("a", 1)).await.expect_err("deposed").kind, MachineErrorKind::StaleLeader);
    agent.roll_back(fence("earlier", 2)).await.expect("nothing to do");
    agent.discard(fence("earlier", 2)).await.expect("nothing to do");
    let description = agent.describe().await.expect("described");
    assert_eq!((description.sha256, description.staged), (sha256(&good), vec![sha256(&good)]));
    assert_eq!(machine.attempt().await.phase(), Phase::Confirmed);
    // A recovered cluster has a higher epoch, whatever its term is.
    let recovered = pb::UpgradeFence { epoch: 2, ..fence("a", 1) };
    assert_eq!(agent.roll_back(recovered).await.expect("begun").phase(), Phase::RollingBack);
}

#[tokio::test]
async fn hactl_is_not_restarted_needlessly() {
    let machine = TestMachine::new();
    let same = machine.agent().activate(fence("same", 2), sha256(&binary("old"))).await.expect("activated");
    assert_eq!(same.phase(), Phase::Confirmed);
    machine.activate("good").await;
    assert_eq!(machine.agent().roll_back(fence("a", 2)).await.expect("ended").phase(), Phase::RolledBack);
    machine.run_watchdog(None);
    assert_eq!((machine.host.state().restarts, behaviour_of(&machine.host.program).as_str()), (0, "old"));
}

#[tokio::test]
async fn a_wrong_binary_is_rejected_and_leaves_nothing_behind() {
    let good = binary("good");
    let size = binary("good").len() as u64;
    let default = ("log", "info");
    let whole = |content: Vec<u8>| (sha256(&content), content.len() as u64, content);
    for (setting, (sha256, size, content), message) in [
        (default, (sha256(&good), size + 1, good.clone()), "truncated"),
        (default, (sha256(&good), size - 1, good.clone()), "larger than the announced"),
        (default, (sha256(&good), u64::MAX, good.clone()), "larger than 2048 MiB"),
        (default, (sha256(b"other"), size, good.clone()), "has the checksum"),
        (default, ("../../etc/passwd".to_owned(), size, good.clone()), "hexadecimal"),
        (default, whole(b"#!/bin/sh\n".to_vec()), "not a 64-bit Linux executable"),
        (default, whole(foreign_binary()), "use hactl-linux-"),
        (default, whole(binary("not hactl")), "is not hactl"),
        (("disk-reserve", "1000000GiB"), whole(good.clone()), "not enough disk space"),
        (("remote-upgrade", "false"), whole(good.clone()), "remote-upgrade: false"),
    ] {
        let machine = TestMachine::new();
        let request = pb::StageBinaryRequest { sha256, size, for_distribution: false };
        let staged = machine.agent_with(setting).stage(request, stream::iter([Ok(content.into())]).boxed()).await;
        let error = staged.expect_err(message);
        assert!(error.message.contains(message), "{error}");
        assert!(!machine.directory.path().exists(), "{message}: {:?}", machine.files());
    }
}

#[tokio::test]
async fn a_master_passes_on_binaries_that_it_does_not_execute() {
    for (setting, content) in [(("log", "info"), foreign_binary()), (("remote-upgrade", "false"), binary("good"))] {
        let machine = TestMachine::new();
        let agent = machine.agent_with(setting);
        for _ in 0..2 {
            assert_eq!(stage(&agent, &content, true).await.expect("staged").build, None);
        }
        let chunks: Vec<_> =
            agent.read_binary(sha256(&content)).await.expect("open").try_collect().await.expect("read");
        assert_eq!(chunks.concat(), content);
        let error = agent.activate(fence("a", 2), sha256(&content)).await.expect_err("not for this machine");
        assert_eq!(error.kind, MachineErrorKind::Rejected);
    }
}

#[tokio::test]
async fn a_binary_that_was_replaced_by_hand_blocks_the_upgrade() {
    let machine = TestMachine::new();
    let agent = machine.agent();
    assert_eq!(agent.describe().await.expect("described").upgrade_blocker, "");
    fs::remove_file(&machine.host.program).expect("removed");
    fs::write(&machine.host.program, binary("other")).expect("written");
    let blocker = agent.describe().await.expect("described").upgrade_blocker;
    assert!(blocker.contains("systemctl restart hactl"), "{blocker}");
}

#[test]
fn the_record_is_overwritten_in_place_and_survives_a_torn_write() {
    let machine = TestMachine::new();
    let directory = &machine.directory;
    let path = machine.directory.file(STATE);
    directory.create().expect("created");
    let mut record = directory.load().expect("empty");
    let allocation = || fs::metadata(&path).map(|file| (file.ino(), file.len())).expect("written");
    directory.save(&mut record).expect("saved");
    let first = record.clone();
    let allocated = allocation();
    record.closed.push("a".into());
    directory.save(&mut record).expect("saved");
    assert_eq!((directory.load().expect("read"), allocation()), (record, allocated));
    let mut content = fs::read(&path).expect("read");
    content[1000] ^= 1;
    fs::write(&path, content).expect("written");
    assert_eq!(directory.load().expect("the older slot"), first);
}

#[tokio::test]
async fn only_the_unit_reboots_its_machine_and_only_once() {
    let machine = TestMachine::new();
    for (is_guest, remote_upgrade) in [(true, "true"), (false, "false")] {
        machine.host.state().is_guest = is_guest;
        let agent = machine.agent_with(("remote-upgrade", remote_upgrade));
        assert_eq!(agent.describe().await.expect("described").boot, "");
        assert_eq!(agent.reboot("0".into()).await.expect_err("rejected").kind, MachineErrorKind::Rejected);
    }

    let agent = machine.agent();
    let boot = agent.describe().await.expect("described").boot;
    agent.reboot(boot.clone()).await.expect("rebooting");
    assert_eq!(agent.describe().await.expect_err("down").kind, MachineErrorKind::Unavailable);
    machine.agent().reboot(boot).await.expect("ignored");
    assert_eq!(machine.host.state().reboots, 1);
}

#[tokio::test]
async fn the_settings_are_reported_without_reading_the_binary() {
    let machine = TestMachine::new();
    fs::remove_file(&machine.host.program).expect("removed");
    fs::create_dir(&machine.host.program).expect("created");
    let agent = machine.agent();
    agent.describe().await.expect_err("a directory has no checksum");
    agent.settings().await.expect("reported");
}
