//! Table tests of the plan, of single decisions, and of the record's format.

use std::time::Duration;

use rpc::machine::MachineError;
use rpc::pb;
use rpc::pb::upgrade_attempt::Phase;
use serde_json::json;

use super::fake::{FakeWorld, Fault, NewBinary, STATE_VERSION, checksum};
use super::{cluster, request};
use crate::operations::rolling::cluster::{ClusterView, MachineView, NO_SESSION};
use crate::operations::rolling::decide::{Decision, Step, machines_to_describe};
use crate::operations::rolling::plan::plan;
use crate::status::rolling as report;
use crate::storage::rolling::MachineState::{self, Done, Restarting, Restoring, Staged, Unknown};
use crate::storage::rolling::{MachineRecord, OperationHeader, OperationPhase, OperationRecord, TargetBinary};

fn described(world: &FakeWorld) -> ClusterView {
    let mut view = world.view();
    for (name, machine) in &mut view.machines {
        machine.description = Some(world.describe(name));
    }
    view
}

fn with_build(request: &mut pb::UpgradeRequest, state_version: u32, wire_version: u32, oldest_wire_version: u32) {
    let binary = request.binaries[0].clone();
    request.binaries[0] = pb::UpgradeBinary { state_version, wire_version, oldest_wire_version, ..binary };
}

#[test]
fn a_plan_names_every_unmet_precondition() {
    type Change = fn(&mut FakeWorld, &mut pb::UpgradeRequest);
    let skip_m2: Change = |world, request| {
        world.machine("m2").down = true;
        request.skip.push("m2".into());
    };
    let cases: &[(u64, Change, &str, &str)] = &[
        (3, |_, _| {}, "", ""),
        (1, |_, _| {}, "", "the API pauses"),
        (1, |_, _| {}, "", "at-most-once pods there stop"),
        (2, |_, _| {}, "2 of 2 masters are healthy, so restarting one would lose the quorum; add a third", ""),
        (3, |world, _| world.machine("n1").down = true, "", "n1 is not upgraded: it does not respond"),
        (3, |world, _| world.machine("n1").fault = Some(Fault::Node), "", "n1 is not Ready, so it need not be"),
        (3, |world, _| world.machine("m2").fault = Some(Fault::Master), "", "so it need not be healthy"),
        (3, |world, _| world.machine("m2").down = true, "and upgrade them by hand", "m2 is not upgraded"),
        (5, |world, _| world.machine("m2").down = true, "", "m2 is not upgraded: it does not respond"),
        (3, |world, _| world.is_cloud = true, "", "still install the earlier binary"),
        (3, skip_m2, "2 of 3 masters are healthy", "m2 is not upgraded"),
        (5, skip_m2, "", "m2 is not upgraded: it was named with --skip"),
        (3, |_, request| request.skip.push("x".into()), "there is no machine \"x\"", ""),
        (3, |world, _| world.machine("n2").architecture = "arm64", "n2 needs a binary for the architecture arm64", ""),
        (3, |_, request| request.binaries[0].size_bytes = 3 << 29, "", "n1 is not upgraded: it has 1024 MiB of"),
        (3, |_, request| request.binaries[0].sha256 = "../x".into(), "invalid checksum or size", ""),
        (3, |_, request| request.binaries.extend_from_within(..), "two binaries for amd64", ""),
        (3, |_, request| request.binaries.clear(), "no binary was given", ""),
        (3, |_, request| with_build(request, STATE_VERSION, 2, 1), "", ""),
        (3, |_, request| with_build(request, STATE_VERSION - 1, 2, 1), "a downgrade past a change", ""),
        (3, |_, request| with_build(request, STATE_VERSION, 4, 3), "a release in between", ""),
        (3, |_, request| with_build(request, STATE_VERSION, 0, 0), "need at least version 1", ""),
        (3, |world, _| world.machine("n1").blocker = "opted out", "", "n1 is not upgraded: opted out"),
        (1, |world, _| world.machines.values_mut().for_each(|one| one.blocker = "no systemd"), "no machine can", "m1"),
    ];
    for (masters, change, error, warning) in cases {
        let cluster = cluster(*masters);
        let mut request = request(&["amd64"]);
        change(&mut cluster.world(), &mut request);
        let plan = plan(&request, &described(&cluster.world()));
        for (messages, want) in [(&plan.errors, error), (&plan.warnings, warning)] {
            assert!(messages.is_empty() == want.is_empty() && messages.join("\n").contains(want), "{want}: {plan:?}");
        }
    }
}

/// Describes the next step for the machines `n1 n2 m2 m3 m1` in the given states, of which `m1` leads.
fn decide(
    phase: OperationPhase,
    states: [MachineState; 5],
    change: fn(&mut FakeWorld),
    waited_seconds: u64,
    last_error: Option<MachineError>,
) -> String {
    let cluster = cluster(3);
    let mut world = cluster.world();
    let mut machines = plan(&request(&["amd64"]), &described(&world)).machines;
    for (record, state) in machines.iter_mut().zip(states) {
        record.state = state;
        if matches!(state, Done | Restoring) {
            activated(&mut world, &record.name, Phase::Confirmed);
        }
    }
    change(&mut world);
    let binary = TargetBinary { sha256: checksum("amd64", true), architecture: "amd64".into(), ..Default::default() };
    let header = OperationHeader { id: "id".into(), epoch: 1, phase, binaries: vec![binary], ..Default::default() };
    let upgrade = OperationRecord { header, machines };
    let mut view = world.view();
    for name in machines_to_describe(&upgrade, "m1") {
        view.machines.get_mut(&name).expect("a machine").description = Some(world.describe(&name));
    }
    let waited = Duration::from_secs(waited_seconds);
    match (Decision { record: &upgrade, view: &view, waited, last_error: last_error.as_ref() }).next_step() {
        Step::Write(update) => {
            let machines: Vec<_> = update.machines.iter().map(|one| format!("{} {:?}", one.name, one.state)).collect();
            format!("{:?}: {}{}", update.header.phase, machines.join(", "), update.header.failure)
        }
        step => format!("{step:?}"),
    }
}

fn activated(world: &mut FakeWorld, name: &str, phase: Phase) {
    let machine = world.machine(name);
    machine.runs_new = phase != Phase::RolledBack;
    machine.attempt = Some(pb::UpgradeAttempt { upgrade_id: "id".into(), phase: phase.into(), ..Default::default() });
}

#[test]
fn each_state_has_one_next_step() {
    use OperationPhase::{RollingBack, Upgrading};
    let first = [Restarting, Staged, Staged, Staged, Staged];
    let follower = [Done, Done, Staged, Staged, Staged];
    let leader = [Done, Done, Done, Done, Staged];
    let nothing: fn(&mut FakeWorld) = |_| {};
    let m3_down: fn(&mut FakeWorld) = |world| world.machine("m3").down = true;
    let m2_unhealthy: fn(&mut FakeWorld) = |world| world.machine("m2").fault = Some(Fault::Master);
    let starts_no_pod: fn(&mut FakeWorld) = |world| {
        activated(world, "n1", Phase::Activating);
        world.machine("n1").new_binary = NewBinary::StartsNoPod;
    };
    type Case = (OperationPhase, [MachineState; 5], fn(&mut FakeWorld), u64, &'static str);
    let cases: &[Case] = &[
        (Upgrading, [Staged; 5], nothing, 0, "Upgrading: n1 Restarting"),
        (Upgrading, first, nothing, 0, "Activate { machine: \"n1\""),
        (Upgrading, first, |world| activated(world, "n1", Phase::Activating), 0, "Confirm(\"n1\")"),
        // A confirmation whose response was lost counts, however late it is seen.
        (Upgrading, first, |world| activated(world, "n1", Phase::Confirmed), 999, "Upgrading: n1 Done"),
        (Upgrading, first, |world| activated(world, "n1", Phase::RolledBack), 0, "RollingBack: the new binary failed"),
        (Upgrading, first, |world| world.machine("n1").down = true, 49, "Wait(\"n1 is not back"),
        (Upgrading, first, |world| world.machine("n1").down = true, 50, "RollingBack: n1 is not back"),
        (Upgrading, follower, m3_down, 29, "Wait(\"restarting m2 would lose the quorum"),
        (Upgrading, follower, m3_down, 30, "RollingBack: restarting m2 would lose the quorum"),
        (Upgrading, [Staged; 5], |world| world.machine("n1").down = true, 30, "RollingBack: n1 does not respond"),
        (Upgrading, [Staged; 5], |world| world.machine("n1").fault = Some(Fault::Node), 0, "Upgrading: n1 Restarting"),
        (Upgrading, follower, m2_unhealthy, 29, "Wait(\"m2 does not respond as a master"),
        (Upgrading, follower, m2_unhealthy, 30, "Upgrading: m2 Restarting"),
        (Upgrading, first, starts_no_pod, 0, "RollingBack: n1 cannot run a test pod: no sandbox"),
        (Upgrading, follower, |world| world.machine("n1").runs_new = false, 0, "RollingBack: n1 no longer runs"),
        (Upgrading, leader, nothing, 0, "TransferLeadership(2)"),
        (Upgrading, [Done; 5], nothing, 0, "CleaningUp: "),
        (Upgrading, [Done; 5], m3_down, 0, "Wait("),
        (Upgrading, [Unknown, Staged, Staged, Staged, Staged], nothing, 0, "Idle"),
        (OperationPhase::Unknown, [Staged; 5], nothing, 0, "Idle"),
        (RollingBack, [Done; 5], nothing, 0, "RollingBack: m3 Restoring"),
        (RollingBack, [Done, Done, Staged, Staged, Restoring], nothing, 0, "TransferLeadership(2)"),
        (RollingBack, [Done, Done, Done, Staged, Staged], m3_down, 0, "Wait(\"restarting m2 would lose"),
        (RollingBack, [Done, Done, Done, Staged, Staged], m3_down, 30, "RollingBack: m2 RollbackFailed"),
        (RollingBack, [Staged; 5], nothing, 0, "CleaningUp: "),
    ];
    for (phase, states, change, waited, want) in cases {
        let step = decide(*phase, *states, *change, *waited, None);
        assert!(step.starts_with(want), "{phase:?} {states:?}: {step}, not {want}");
    }
    let after = |error| decide(Upgrading, first, nothing, 0, Some(error));
    assert!(after(MachineError::unavailable("busy")).starts_with("Activate"));
    assert_eq!(after(MachineError::failed("read-only")), "RollingBack: cannot upgrade n1: read-only");
}

#[test]
fn a_restarted_machine_must_be_no_worse_than_before() {
    use pb::pod_test::Phase::{Failed, Passed, Running};
    let machine = |master_problem, node_problem, test: Option<pb::pod_test::Phase>| {
        let pod_test = test.map(|phase| pb::PodTest { phase: phase.into(), failure: String::new() });
        let description = Some(Ok(pb::MachineDescription { pod_test, ..Default::default() }));
        MachineView { master_problem, node_problem, description, ..Default::default() }
    };
    let healthy = machine(None, None, Some(Passed));
    let untested = machine(None, None, None);
    let testing = machine(None, None, Some(Running));
    let starts_no_pod = machine(None, None, Some(Failed));
    let not_ready = machine(None, Some("is not Ready"), Some(Passed));
    let silent = machine(None, Some(NO_SESSION), Some(Passed));
    let full = machine(Some("has a full disk"), None, Some(Passed));
    let down = MachineView::default();

    for (before, after, is_worse) in [
        (&healthy, &healthy, false),
        (&healthy, &untested, false),
        (&healthy, &testing, true),
        (&healthy, &starts_no_pod, true),
        (&healthy, &not_ready, true),
        (&healthy, &full, true),
        (&untested, &starts_no_pod, true),
        (&testing, &starts_no_pod, false),
        (&starts_no_pod, &not_ready, false),
        (&not_ready, &starts_no_pod, false),
        (&not_ready, &silent, true),
        (&not_ready, &full, true),
        (&not_ready, &down, true),
        (&silent, &silent, false),
        (&full, &full, false),
        (&full, &starts_no_pod, true),
    ] {
        let record = before.with_problems(MachineRecord::default());
        assert_eq!(after.regression(&record).is_some(), is_worse, "{before:?}, then {after:?}");
    }
}

#[test]
fn records_of_other_builds_are_read_and_their_fields_are_kept() {
    let header: OperationHeader = serde_json::from_value(json!({"phase": "Upgrading", "later": [1]})).expect("parses");
    assert_eq!(header.phase, OperationPhase::Upgrading);
    assert_eq!(serde_json::to_value(&header).expect("JSON")["later"], json!([1]));
    let header: OperationHeader = serde_json::from_value(json!({"phase": "Paused"})).expect("parses");
    assert!(header.phase == OperationPhase::Unknown && header.phase.is_running());

    let stored = json!({
        "name": "a", "position": 1, "master": true, "node": true, "architecture": "amd64", "from_version": "1.0",
        "state": "Upgraded", "detail": "", "skip_requested": false, "instance": u64::MAX, "restarts": 1,
        "resumable": false, "cleaned": false, "later": "kept",
    });
    let machine: MachineRecord = serde_json::from_value(stored.clone()).expect("parses");
    assert_eq!(serde_json::to_value(machine.with_state(Done, "")).expect("JSON"), stored);
    for (state, stored) in [(MachineState::Preparing, json!("Draining")), (Done, json!("Upgraded"))] {
        assert_eq!(serde_json::to_value(state).expect("JSON"), stored);
        assert_eq!(serde_json::from_value::<MachineState>(stored).expect("parses"), state);
    }
}

#[test]
fn cluster_status_notes_different_versions() {
    let notices = |versions: [&str; 2]| {
        let node = |name: &str, version| pb::NodeSummary {
            name: name.into(),
            version: format!("v1.36.0+hactl.{version}"),
            ..Default::default()
        };
        let nodes = vec![node("a", versions[0]), node("b", versions[1])];
        let mut response = pb::ClusterStatusResponse { nodes, ..Default::default() };
        report::add_to_cluster_status(&mut response, &state::State::default());
        rpc::problem::decode(&response.notices)
    };
    assert!(notices(["1.0", "1.0"]).is_empty());
    let skew = notices(["2.0", "1.0"]).remove(0);
    assert_eq!(skew.code, problem::Code::VersionSkew);
    assert!(skew.message.contains("different versions of hactl (1.0 on b; 2.0 on a)"));
}
