//! Whole upgrades of simulated machines, driven by the real leader task in paused time.

use std::sync::Arc;
use std::time::Duration;

use control::{SeedGenerator, Settings};
use futures::FutureExt as _;
use objects::kinds::builtin;
use replica::memory::{self, TestControls};
use rpc::pb;
use serde_json::json;
use state::resource::EVENTS;
use state::{Command, Key, PutObjectOp, State, StoreTransactionOp};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::fake::{FakeCluster, FakeMachine, FakeWorld, Fault, NewBinary, STATE_VERSION};
use super::{cluster, request};
use crate::leader::LeaderContext;
use crate::operations::rolling::cluster::skipped_state_versions;
use crate::operations::rolling::driver::RollingDriver;
use crate::operations::rolling::service::RollingOperations;
use crate::operations::rolling::versions::StateVersionUpgrader;
use crate::status::rolling as report;
use crate::storage::rolling::{self as record, MachineState, OperationPhase, OperationRecord};

const TICK: Duration = Duration::from_millis(200);

/// A simulated cluster with its replicated state, its elections and its leader's task.
struct UpgradeSimulation {
    cluster: FakeCluster,
    operations: RollingOperations,
    controls: TestControls,
    term: u64,
    /// The leader's name and task.
    driver: Option<(String, JoinHandle<()>)>,
    /// Whether leadership moves after every write of the record and every call that changes a machine.
    unstable: bool,
    progress: (u64, u64),
}

impl UpgradeSimulation {
    async fn new(masters: u64) -> Self {
        let (replica, controls) = memory::start_controlled(State::default());
        let mut namespace = PutObjectOp { key: Key::namespace("default"), ..PutObjectOp::default() };
        namespace.header.uid = "default".into();
        let command = Command { ops: vec![StoreTransactionOp::put(namespace)], ..Command::default() };
        assert_eq!(replica.propose(command).await.expect("applies").rejection, None);
        let cluster = cluster(masters);
        let now = Arc::new(|| jiff::Timestamp::UNIX_EPOCH);
        let operations = RollingOperations { cluster: Arc::new(cluster.clone()), replica, now };
        Self { cluster, operations, controls, term: 1, driver: None, unstable: false, progress: (0, 0) }
    }

    fn state(&self) -> Arc<State> {
        self.operations.replica.local_state()
    }

    fn record(&self) -> OperationRecord {
        OperationRecord::load(&self.state()).expect("a record")
    }

    fn change(&self, change: impl FnOnce(&mut FakeWorld)) {
        change(&mut self.cluster.world());
    }

    fn restarts(&self) -> String {
        self.cluster.world().restarts.join(" ")
    }

    fn upgraded(&self) -> String {
        let world = self.cluster.world();
        let upgraded = world.machines.iter().filter(|(_, machine)| machine.runs_new);
        upgraded.map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(" ")
    }

    fn has_staged_files(&self) -> bool {
        self.cluster.world().machines.values().any(|machine| !machine.staged.is_empty())
    }

    async fn start(&self) {
        self.operations.start(&request(&["amd64"]), "admin").await.expect("starts");
    }

    async fn reboot(&self) {
        let request = pb::UpgradeRequest { reboot: true, ..Default::default() };
        self.operations.start(&request, "admin").await.expect("starts");
    }

    /// Stores settings of which one needs a restart, and waits until that has begun.
    async fn change_settings(&mut self) {
        let mut namespace = PutObjectOp { key: Key::namespace("kube-system"), ..PutObjectOp::default() };
        namespace.header.uid = "kube-system".into();
        let texts = [("log", "trace"), ("event-ttl", "2h")].map(|(name, text)| (name.to_owned(), text.to_owned()));
        for command in [
            Command { ops: vec![StoreTransactionOp::put(namespace)], ..Command::default() },
            crate::settings::seed::command(&self.state(), &texts.into(), jiff::Timestamp::UNIX_EPOCH).expect("valid"),
        ] {
            assert_eq!(self.operations.replica.propose(command).await.expect("applies").rejection, None);
        }
        self.run_until(|simulation| record::revision(&simulation.state()) != 0).await;
    }

    /// Lets the machines act, and runs the leader's task on the master that leads, if there is a quorum.
    fn tick(&mut self) {
        let revision = record::revision(&self.state());
        let mut world = self.cluster.world();
        world.machines.values_mut().for_each(FakeMachine::tick);
        let running = world.running_masters();
        let progress = (revision, world.changes);
        let is_deposed = self.unstable && std::mem::replace(&mut self.progress, progress) != progress;
        if is_deposed || !running.contains(&world.leader) {
            let next = running.iter().find(|name| **name > world.leader).or(running.first()).cloned();
            world.leader = next.unwrap_or_default();
        }
        let leader = (running.len() > world.masters() / 2).then(|| world.leader.clone());
        if let Some((_, task)) = self.driver.take_if(|(name, _)| is_deposed || Some(&*name) != leader.as_ref()) {
            task.abort();
        }
        if let (None, Some(leader)) = (&self.driver, leader) {
            self.term += 1;
            self.controls.lead(self.term);
            let context = LeaderContext {
                progress: Default::default(),
                usages: Arc::new(()),
                aggregation: Arc::new(()),
                replica: self.operations.replica.clone(),
                settings: tokio::sync::watch::channel(Arc::new(Settings::default())).1,
                services: Arc::default(),
                heartbeats: Default::default(),
                now: self.operations.now.clone(),
                seeds: Arc::new(SeedGenerator::new(self.term)),
                store_limits: Arc::new(crate::StoreLimits::default),
            };
            let driver = RollingDriver::new(self.operations.cluster.clone(), context, self.term);
            self.driver = Some((leader, tokio::spawn(driver.run())));
        }
    }

    async fn run_until(&mut self, done: impl Fn(&Self) -> bool) {
        let deadline = Instant::now() + Duration::from_secs(400);
        while !done(self) {
            assert!(Instant::now() < deadline, "stuck after {}: {:#?}", self.restarts(), self.record());
            self.tick();
            tokio::time::sleep(TICK).await;
        }
    }

    fn phase(&self) -> OperationPhase {
        record::header(&self.state()).expect("a record").phase
    }

    async fn finish(&mut self) -> OperationPhase {
        self.run_until(|simulation| !simulation.phase().is_running()).await;
        self.phase()
    }

    async fn run_until_restarted(&mut self, name: &str) {
        self.run_until(|simulation| simulation.restarts().ends_with(name)).await;
    }

    fn event_reasons(&self) -> Vec<String> {
        let state = self.state();
        let events =
            state.list(EVENTS, None).map(|(_, event)| control::object::record::parse(event).expect("readable"));
        let mut reasons: Vec<_> = events.map(|event| event["reason"].as_str().unwrap_or_default().to_owned()).collect();
        reasons.sort();
        reasons.dedup();
        reasons
    }
}

#[tokio::test(start_paused = true)]
async fn nodes_then_followers_then_the_leader_are_upgraded_once() {
    for (masters, restarts) in [(3, "+n1 +n2 +m2 +m3 +m1"), (1, "+n1 +n2 +m1")] {
        let mut simulation = UpgradeSimulation::new(masters).await;
        let started = Instant::now();
        simulation.start().await;
        assert_eq!(simulation.finish().await, OperationPhase::Succeeded);
        assert!(started.elapsed() < Duration::from_secs(50), "{:?}", started.elapsed());
        assert!(!simulation.has_staged_files() && !record::holds_state_version(&simulation.state()));
        assert_eq!(report::summary(&simulation.record()), format!("upgraded {} machines to hactl 2.0", masters + 2));
        assert_eq!(simulation.event_reasons(), ["MachineUpgraded", "UpgradeStarted", "UpgradeSucceeded"]);

        simulation.start().await;
        assert_eq!(simulation.finish().await, OperationPhase::Succeeded);
        assert!(report::summary(&simulation.record()).starts_with("no machine needed an upgrade"));
        assert_eq!(simulation.restarts(), restarts);
    }
}

#[tokio::test(start_paused = true)]
async fn an_upgrade_and_its_rollback_survive_a_change_of_leader_at_every_step() {
    for (on_m3, phase, upgraded) in [
        (NewBinary::Works, OperationPhase::Succeeded, "m1 m2 m3 n1 n2"),
        (NewBinary::CrashesAtOnce, OperationPhase::RolledBack, ""),
    ] {
        let mut simulation = UpgradeSimulation::new(3).await;
        simulation.unstable = true;
        simulation.change(|world| world.machine("m3").new_binary = on_m3);
        simulation.start().await;
        assert_eq!((simulation.finish().await, simulation.upgraded().as_str()), (phase, upgraded));
        let restarts = simulation.restarts();
        assert!(restarts.split(' ').all(|restart| restarts.matches(restart).count() == 1), "{restarts}");
        assert!(simulation.term > 15 && !simulation.has_staged_files());
    }
}

#[tokio::test(start_paused = true)]
async fn a_faulty_binary_is_rolled_back_everywhere() {
    for (masters, machine, behaviour, restarts, failure) in [
        (3, "n1", NewBinary::CrashesAtOnce, "+n1", "failed on n1: it crashed twice"),
        (3, "m3", NewBinary::CrashesAtOnce, "+n1 +n2 +m2 +m3 -m2 -n2 -n1", "failed on m3"),
        (3, "m1", NewBinary::CrashesAtOnce, "+n1 +n2 +m2 +m3 +m1 -m3 -m2 -n2 -n1", "failed on m1"),
        (1, "m1", NewBinary::CrashesAtOnce, "+n1 +n2 +m1 -n2 -n1", "failed on m1"),
        (1, "m1", NewBinary::NeverReady, "+n1 +n2 +m1 -m1 -n2 -n1", "m1 is not Ready (waited 50 s)"),
        (3, "n1", NewBinary::StartsNoPod, "+n1 -n1", "n1 cannot run a test pod: no sandbox"),
        (3, "m2", NewBinary::Hangs, "+n1 +n2 +m2 -n2 -n1", "m2 is not back after its restart (waited 50 s)"),
        (3, "n2", NewBinary::MissesConfirmation, "+n1 +n2 -n1", "failed on n2: it was not confirmed"),
        (3, "n1", NewBinary::CrashesLater, "", "keeps restarting on n1"),
    ] {
        let mut simulation = UpgradeSimulation::new(masters).await;
        simulation.change(|world| world.machine(machine).new_binary = behaviour);
        simulation.start().await;
        assert_eq!(simulation.finish().await, OperationPhase::RolledBack, "{failure}");
        let summary = report::summary(&simulation.record());
        assert!(summary.contains(failure), "{summary}");
        assert!(restarts.is_empty() || simulation.restarts() == restarts, "{failure}: {}", simulation.restarts());
        assert!(simulation.upgraded().is_empty() && !simulation.has_staged_files(), "{failure}");
    }
}

#[tokio::test(start_paused = true)]
async fn masters_that_are_not_nodes_are_rolled_back_when_the_first_node_starts_no_pod() {
    for (node, restarts) in [("m3", "+m3 -m3"), ("m1", "+m2 +m3 +m1 -m1 -m3 -m2")] {
        let mut simulation = UpgradeSimulation::new(3).await;
        simulation.change(|world| {
            world.machines.retain(|_, machine| machine.member_id.is_some());
            for (name, machine) in &mut world.machines {
                machine.is_master_only = name != node;
                machine.new_binary = NewBinary::StartsNoPod;
            }
        });
        simulation.start().await;
        assert_eq!(simulation.finish().await, OperationPhase::RolledBack);
        assert_eq!((simulation.restarts().as_str(), simulation.upgraded().as_str()), (restarts, ""));
    }
}

#[tokio::test(start_paused = true)]
async fn a_cluster_without_a_ready_node_is_upgraded_whether_or_not_that_repairs_it() {
    for (masters, is_repairable, new_binary) in
        [(1, true, NewBinary::Works), (3, true, NewBinary::HasNoPodTest), (3, false, NewBinary::Works)]
    {
        let mut simulation = UpgradeSimulation::new(masters).await;
        simulation.unstable = true;
        for machine in simulation.cluster.world().machines.values_mut() {
            machine.fault = Some(Fault::Node);
            machine.is_repairable = is_repairable;
            machine.new_binary = new_binary;
        }
        simulation.start().await;
        assert_eq!(simulation.finish().await, OperationPhase::Succeeded);
        assert!(simulation.cluster.world().machines.values().all(|machine| machine.runs_new));
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_broken_before_does_not_vouch_for_the_binary() {
    let mut simulation = UpgradeSimulation::new(3).await;
    simulation.change(|world| {
        world.machine("n1").fault = Some(Fault::Node);
        world.machines.values_mut().for_each(|machine| machine.new_binary = NewBinary::StartsNoPod);
    });
    simulation.start().await;
    assert_eq!(simulation.finish().await, OperationPhase::RolledBack);
    assert_eq!(simulation.restarts(), "+n1 +n2 -n2 -n1");
}

#[tokio::test(start_paused = true)]
async fn an_unhealthy_master_is_the_first_and_the_others_follow_if_the_quorum_allows_it() {
    for (masters, is_repairable, restarts) in
        [(3, true, "+n1 +n2 +m3 +m2 +m1"), (3, false, "+n1 +n2 +m3"), (5, false, "+n1 +n2 +m3 +m2 +m4 +m5 +m1")]
    {
        let mut simulation = UpgradeSimulation::new(masters).await;
        simulation.change(|world| {
            world.machine("m3").fault = Some(Fault::Master);
            world.machine("m3").is_repairable = is_repairable;
        });
        simulation.start().await;
        assert_eq!(simulation.finish().await, OperationPhase::Succeeded);
        assert_eq!(simulation.restarts(), restarts);
    }
}

#[tokio::test(start_paused = true)]
async fn a_failure_while_staging_restarts_nothing() {
    type Change = fn(&mut FakeWorld);
    let cases: [(Change, &str); 4] = [
        (|world| world.machine("m2").disk_fills = true, "cannot copy the binary to m2: No space left"),
        (|world| world.machine("m1").disk_fills = true, "the leader, m1, cannot get it: No space left"),
        (|world| world.machine("n2").down = true, "cannot copy the binary to n2: no connection (waited 30 s)"),
        (|world| world.new_state_version = STATE_VERSION - 1, "a downgrade past a change of the stored format"),
    ];
    for (change, failure) in cases {
        let mut simulation = UpgradeSimulation::new(3).await;
        simulation.start().await;
        simulation.change(change);
        assert_eq!(simulation.finish().await, OperationPhase::RolledBack);
        let summary = report::summary(&simulation.record());
        assert!(summary.contains("before any machine was restarted") && summary.contains(failure), "{summary}");
        assert!(simulation.restarts().is_empty() && !simulation.has_staged_files());
    }
}

#[tokio::test(start_paused = true)]
async fn a_rollback_that_would_lose_the_quorum_continues_when_the_master_is_back() {
    let mut simulation = UpgradeSimulation::new(3).await;
    simulation.start().await;
    simulation.run_until_restarted("+m3").await;
    simulation.change(|world| world.machine("m3").down = true);
    assert_eq!(simulation.finish().await, OperationPhase::Failed);
    assert_eq!(simulation.upgraded(), "m2 m3");
    let mut status = pb::ClusterStatusResponse::default();
    report::add_to_cluster_status(&mut status, &simulation.state());
    assert_eq!(status.problems[0].code, problem::Code::UpgradeFailed.as_str());
    assert!(status.problems[0].message.contains("m2, m3 may still run the new binary"), "{status:?}");

    simulation.change(|world| world.machine("m3").down = false);
    simulation.run_until(|simulation| simulation.phase() == OperationPhase::RolledBack).await;
    assert!(simulation.upgraded().is_empty() && !simulation.has_staged_files());
}

#[tokio::test(start_paused = true)]
async fn one_upgrade_runs_at_a_time_and_holds_the_state_version_until_it_is_dismissed() {
    let mut simulation = UpgradeSimulation::new(3).await;
    simulation.operations.cancel("admin").await.expect_err("nothing to cancel");
    simulation.start().await;
    let upgrader = StateVersionUpgrader {
        replica: simulation.operations.replica.clone(),
        newest: state::VERSION,
        query_members: Box::new(|| async { Vec::new() }.boxed()),
        now: simulation.operations.now.clone(),
    };
    tokio::spawn(Arc::new(upgrader).run());
    simulation.run_until_restarted("+m2").await;
    let again = simulation.operations.start(&request(&["amd64"]), "other").await.expect("attaches");
    assert_eq!(again.header.user, "admin");
    let rejected = simulation.operations.start(&request(&["arm64"]), "other").await.expect_err("another binary");
    assert!(rejected.message().contains("an upgrade to hactl 2.0 is running"), "{rejected}");

    simulation.operations.cancel("admin").await.expect("cancels");
    assert_eq!(simulation.finish().await, OperationPhase::RolledBack);
    assert_eq!(simulation.restarts(), "+n1 +n2 +m2 -m2 -n2 -n1");
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(simulation.state().version() < state::VERSION);
    simulation.operations.cancel("admin").await.expect("dismisses");
    simulation.run_until(|simulation| simulation.state().version() == state::VERSION).await;
}

#[tokio::test(start_paused = true)]
async fn machines_that_cannot_be_upgraded_are_skipped_and_hold_the_state_version() {
    let mut simulation = UpgradeSimulation::new(5).await;
    simulation.change(|world| {
        world.machine("m1").blocker = "remote-upgrade is false";
        world.machine("m2").down = true;
        world.machine("m3").architecture = "arm64";
        world.machine("n1").down = true;
        world.machine("n2").blocker = "it is not run by systemd";
    });
    let mut request = request(&["amd64", "arm64"]);
    request.skip.push("n1".into());
    simulation.operations.start(&request, "admin").await.expect("starts");
    assert_eq!(simulation.finish().await, OperationPhase::Succeeded);
    assert_eq!((simulation.restarts().as_str(), simulation.has_staged_files()), ("+m3 +m4 +m5", false));

    let upgrade = simulation.record();
    for (present, want) in [("n1", Some(None)), ("n2", Some(Some(STATE_VERSION))), ("m3", None)] {
        let versions = skipped_state_versions(&simulation.cluster, &upgrade, &[present.to_owned()].into()).await;
        assert_eq!(versions, Vec::from_iter(want), "{present}");
    }
}

#[tokio::test(start_paused = true)]
async fn machines_may_join_leave_and_restart_once_meanwhile() {
    let mut simulation = UpgradeSimulation::new(3).await;
    simulation.start().await;
    simulation.run_until_restarted("+n2").await;
    simulation.change(|world| {
        world.machines.remove("n2");
        world.machines.insert("n3".into(), FakeMachine::new(None));
        world.machine("n1").restart(true);
    });
    assert_eq!(simulation.finish().await, OperationPhase::Succeeded);
    let upgrade = simulation.record();
    let skipped: Vec<_> = upgrade.in_state(MachineState::Skipped).map(|one| one.name.as_str()).collect();
    assert_eq!((skipped, simulation.upgraded().as_str()), (vec!["n2", "n3"], "m1 m2 m3 n1"));

    let missing = simulation.operations.start(&request(&["amd64"]), "admin").await.expect_err("not uploaded");
    assert_eq!(missing.code(), tonic::Code::NotFound);
}

#[tokio::test(start_paused = true)]
async fn a_restored_snapshot_does_not_continue_its_upgrade() {
    let mut simulation = UpgradeSimulation::new(3).await;
    simulation.start().await;
    simulation.run_until_restarted("+n2").await;
    simulation.change(|world| world.epoch += 1);
    assert_eq!(simulation.finish().await, OperationPhase::Failed);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!((simulation.phase(), simulation.restarts().as_str()), (OperationPhase::Failed, "+n1 +n2"));
    assert!(simulation.record().header.failure.contains("restored"));
}

#[tokio::test(start_paused = true)]
async fn an_operation_is_a_notice_while_it_runs() {
    let notices = |simulation: &UpgradeSimulation| {
        let mut status = pb::ClusterStatusResponse::default();
        report::add_to_cluster_status(&mut status, &simulation.state());
        assert!(status.problems.is_empty(), "{status:?}");
        Vec::from_iter(rpc::problem::decode(&status.notices).iter().map(|notice| notice.code))
    };

    for (is_upgrade, code) in [(true, problem::Code::UpgradeRunning), (false, problem::Code::RestartRunning)] {
        let mut simulation = UpgradeSimulation::new(1).await;
        if is_upgrade {
            simulation.start().await;
        } else {
            simulation.reboot().await;
        }
        assert_eq!(notices(&simulation), [code]);

        assert_eq!(simulation.finish().await, OperationPhase::Succeeded);
        assert_eq!(notices(&simulation), []);
    }
}

#[tokio::test(start_paused = true)]
async fn each_machine_reboots_once_whoever_leads() {
    for (masters, unstable) in [(1, false), (3, false), (3, true)] {
        let mut simulation = UpgradeSimulation::new(masters).await;
        simulation.unstable = unstable;
        simulation.reboot().await;
        simulation.operations.start(&request(&["amd64"]), "admin").await.expect_err("one operation at a time");
        assert_eq!(simulation.finish().await, OperationPhase::Succeeded);

        let mut restarts = simulation.cluster.world().restarts.clone();
        restarts.sort();
        assert_eq!(restarts.join(" "), if masters == 1 { "*m1 *n1 *n2" } else { "*m1 *m2 *m3 *n1 *n2" });
    }
}

#[tokio::test(start_paused = true)]
async fn a_reboot_stops_at_a_machine_that_does_not_return_in_a_new_boot() {
    for is_down in [true, false] {
        let mut simulation = UpgradeSimulation::new(3).await;
        simulation.change(|world| world.machine("n1").ignores_reboots = !is_down);
        simulation.reboot().await;
        simulation.run_until_restarted("n1").await;
        simulation.change(|world| world.machine("n1").down = is_down);
        tokio::time::advance(Duration::from_secs(14 * 60)).await;

        assert_eq!(simulation.finish().await, OperationPhase::Failed);
        assert!(simulation.restarts().split(' ').all(|restart| restart == "*n1"));
        assert!(simulation.record().machines[0].cleaned, "it is uncordoned");
        let mut status = pb::ClusterStatusResponse::default();
        report::add_to_cluster_status(&mut status, &simulation.state());
        assert_eq!(status.problems[0].code, problem::Code::RestartFailed.as_str());
    }
}

impl UpgradeSimulation {
    async fn store(&self, kind: &objects::Kind, object: &serde_json::Value) {
        let put = control::object::record::put(kind, object).expect("valid");
        let command = Command { ops: vec![StoreTransactionOp::put(put)], ..Command::default() };
        assert_eq!(self.operations.replica.propose(command).await.expect("applies").rejection, None);
    }

    /// Stores the Node `n1`, and a pod there that needs an hour to stop and is Ready since the given time.
    async fn store_slow_pod(&self, ready_since: &str) {
        if self.state().get(&Key::node("n1")).is_none() {
            let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
            let node = json!({"metadata": {"name": "n1", "uid": "n1"}, "spec": {}, "status": status});
            self.store(&builtin::NODE, &node).await;
        }
        let containers = json!([{"name": "c", "image": "db"}]);
        let ready = json!({"type": "Ready", "status": "True", "lastTransitionTime": ready_since});
        let pod = json!({
            "metadata": {"name": "db", "namespace": "default", "uid": "db"},
            "spec": {"nodeName": "n1", "terminationGracePeriodSeconds": 3600, "containers": containers},
            "status": {"phase": "Running", "conditions": [ready]},
        });
        self.store(&builtin::POD, &pod).await;
    }

    /// Lets `minutes` pass at once, and then gives the leader time to act.
    async fn skip_minutes(&mut self, minutes: u64) {
        tokio::time::advance(Duration::from_secs(minutes * 60)).await;
        let skipped = Instant::now();
        self.run_until(|_| skipped.elapsed() > Duration::from_secs(5)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_reboot_waits_for_a_slow_pod_to_stop_and_to_serve_again() {
    for returns in [true, false] {
        let mut simulation = UpgradeSimulation::new(1).await;
        simulation.store_slow_pod("2026-01-01T00:00:00Z").await;
        let request = pb::UpgradeRequest { reboot: true, ..Default::default() };
        let plan = simulation.operations.plan(&request).await.expect("a plan");
        assert_eq!(plan.machines[0].detail, "down until the boot: default/db");

        let stopped_at = Instant::now() + Duration::from_secs(3600);
        simulation.change(|world| world.machine("n1").stopping_until = Some(stopped_at));
        simulation.reboot().await;
        simulation.run_until(|simulation| !simulation.record().machines[0].boot.is_empty()).await;
        for minutes in [0, 58] {
            simulation.skip_minutes(minutes).await;
            assert_eq!((simulation.phase(), simulation.restarts().as_str()), (OperationPhase::Rebooting, ""));
        }

        simulation.run_until(|simulation| simulation.record().header.waiting_for.contains("default/db")).await;
        assert_eq!(simulation.restarts(), "*n1", "the pod's status is from before the reboot");
        if returns {
            simulation.store_slow_pod("2026-01-01T01:00:00Z").await;
            assert_eq!(simulation.finish().await, OperationPhase::Succeeded);
        } else {
            simulation.skip_minutes(15).await;
            assert_eq!((simulation.finish().await, simulation.restarts().as_str()), (OperationPhase::Failed, "*n1"));
        }
        let node = control::object::record::parse(simulation.state().get(&Key::node("n1")).expect("a Node"));
        assert_ne!(node.expect("readable")["spec"]["unschedulable"], true);
    }
}

#[tokio::test(start_paused = true)]
async fn a_changed_setting_restarts_each_machine_even_one_that_was_down() {
    let mut simulation = UpgradeSimulation::new(3).await;
    simulation.change(|world| world.machine("n2").down = true);
    simulation.change_settings().await;
    assert_eq!(simulation.finish().await, OperationPhase::Succeeded);

    simulation.change(|world| world.machine("n2").down = false);
    simulation.run_until_restarted("n2").await;
    assert_eq!(simulation.finish().await, OperationPhase::Succeeded);
    assert_eq!(simulation.restarts(), "+n1 +m2 +m3 +m1 +n2");
}

#[tokio::test(start_paused = true)]
async fn a_setting_with_which_a_machine_does_not_return_is_undone() {
    let mut simulation = UpgradeSimulation::new(3).await;
    simulation.change(|world| world.machine("m3").rejects_settings = true);
    simulation.change_settings().await;
    assert_eq!(simulation.finish().await, OperationPhase::RolledBack);

    let ended = Instant::now();
    simulation.run_until(|_| ended.elapsed() > Duration::from_secs(60)).await;
    assert_eq!(simulation.restarts(), "+n1 +n2 +m2 +m3 -m2 -n2 -n1");
    let stored = crate::settings::read(&simulation.state()).expect("settings");
    assert_eq!(Vec::from_iter(stored.texts().keys().map(String::as_str)), ["event-ttl"]);
}

#[tokio::test(start_paused = true)]
async fn a_reboot_that_has_applied_a_setting_keeps_its_report() {
    let mut simulation = UpgradeSimulation::new(1).await;
    simulation.reboot().await;
    simulation.change_settings().await;
    for machine in simulation.cluster.world().machines.values_mut() {
        machine.log = Some("trace".to_owned());
    }

    simulation.run_until(|simulation| simulation.record().header.settings.contains_key("log")).await;
    assert_eq!(report::summary(&simulation.record()), "3 of 3 machines rebooted");
}
