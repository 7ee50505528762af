//! One row for each decision and refusal, and a test of moving a database aside.

use std::path::PathBuf;

use jiff::Timestamp;
use master::snapshot::SnapshotFileHeader;
use rpc::pb;
use serde_json::json;
use state::{Command, RaftEntryId, State, StoreTransactionOp};

use super::Refusal;
use super::aside::{DATABASE_ENTRIES, move_aside};
use super::decide::{
    self, Facts, KnownState, OtherMember, RecoveryCause, ReplaceRequest, Replacement, SnapshotFacts, Survivor,
};
use super::masters::Answer;

fn dir() -> PathBuf {
    "/data".into()
}

/// Returns the facts of the stopped master `m1`, member 1 of epoch 5, which reaches no other.
fn master() -> Facts {
    let installation = json!({
        "format": state::DATA_FORMAT, "cluster_id": "c", "epoch": 5, "name": "m1",
        "master": {"member_id": 1, "advertise_api": "m1:6443", "advertise_peer": "m1:6444"},
    });
    let installation = serde_json::from_value(installation).expect("valid");
    Facts { data_dir: dir(), installation: Some(installation), known_epoch: 5, ..Facts::default() }
}

fn only_node() -> Facts {
    let mut facts = master();
    facts.installation.as_mut().expect("installed").master = None;
    facts
}

/// Returns the answer of the master `m<from>` of `epoch`, whose members are healthy voters. Leader 0 is none.
fn answer(from: u64, epoch: u64, members: &[u64], leader: u64) -> Answer {
    let member = |&id: &u64| pb::MemberStatus {
        member: Some(pb::MemberInfo { id, name: format!("m{id}"), ..Default::default() }),
        voter: true,
        reachable: true,
        status: Some(Default::default()),
        lag: 0,
    };
    let status = pb::ClusterStatusResponse {
        epoch,
        leader,
        members: members.iter().map(member).collect(),
        ..Default::default()
    };
    Answer { address: format!("m{from}:6443"), status }
}

fn asking(answer: Answer, facts: Facts) -> Facts {
    Facts { answers: vec![answer], ..facts }
}

fn running(facts: Facts) -> Facts {
    Facts { is_running: true, ..facts }
}

fn state_of_version(version: u32) -> State {
    let raise = StoreTransactionOp { kind: Some(state::op::OpKind::RaiseVersion(state::RaiseVersionOp { version })) };
    let mut state = State::default();
    state.apply(RaftEntryId::default(), &Command { ops: vec![raise], ..Command::default() });
    state
}

#[test]
fn a_restore_goes_ahead_unless_two_clusters_would_result() {
    let saved = state_of_version(state::VERSION);
    let header = SnapshotFileHeader { cluster_id: "c".into(), epoch: 5, ..Default::default() };
    let known = |epoch| Some(KnownState { state: saved.clone(), epoch, is_latest: true });
    let others = || vec!["m2:6443".to_owned()];
    let none = SnapshotFacts::default;
    let rotated = |known| SnapshotFacts { has_other_issuers: true, running: others(), known, ..none() };
    let serving = || SnapshotFacts { serving: others(), ..none() };
    let interrupted = || Facts { is_restore_interrupted: true, ..master() };
    let served = Refusal::ServedSinceInterruption { leader: "m2".into(), dir: dir() };

    // The result says whether the changes are known, and whether the issuers go back.
    for (case, facts, snapshot, is_rehearsal, expected) in [
        ("an empty machine", Facts::default(), none(), false, Ok((false, false))),
        (
            "a serving master",
            asking(answer(2, 5, &[1, 2], 2), master()),
            SnapshotFacts { known: known(5), ..none() },
            false,
            Ok((true, false)),
        ),
        (
            "a master that is older than the snapshot",
            master(),
            SnapshotFacts { known: known(4), ..none() },
            false,
            Ok((false, false)),
        ),
        ("rotated issuers that stay", master(), rotated(known(5)), false, Ok((true, false))),
        (
            "rotated issuers that are lost",
            master(),
            SnapshotFacts { has_other_issuers: true, ..none() },
            false,
            Ok((false, true)),
        ),
        ("masters with other issuers", master(), rotated(None), false, Err(Refusal::WouldNotNotice("m2:6443".into()))),
        ("beside a serving cluster", only_node(), serving(), false, Err(Refusal::StillServes("m2:6443".into()))),
        ("a rehearsal beside it", Facts::default(), serving(), true, Ok((false, false))),
        ("a rehearsal on a member", master(), none(), true, Err(Refusal::RehearsalInPlace)),
        (
            "after another restore",
            asking(answer(2, 9, &[2], 2), master()),
            none(),
            false,
            Err(Refusal::AlreadyRestored("m2:6443".into())),
        ),
        ("an interrupted one", interrupted(), none(), false, Ok((false, false))),
        (
            "an interrupted one while others serve",
            asking(answer(2, 5, &[1, 2], 2), interrupted()),
            none(),
            false,
            Err(served),
        ),
    ] {
        let plan = decide::restore(&facts, (&header, &saved), &snapshot, is_rehearsal, Timestamp::UNIX_EPOCH);
        assert_eq!(plan.map(|plan| (plan.changes.is_some(), plan.reverts_issuers)), expected, "{case}");
    }

    let refusal =
        |header, saved| decide::restore(&master(), (header, saved), &none(), false, Timestamp::UNIX_EPOCH).err();
    let newer = state_of_version(state::VERSION + 1);
    assert_eq!(refusal(&header, &newer), Some(Refusal::StateVersion(state::VERSION + 1)));
    let foreign = SnapshotFileHeader { cluster_id: "other".into(), ..header.clone() };
    assert!(matches!(refusal(&foreign, &saved), Some(Refusal::SnapshotOfOtherCluster { .. })));
}

#[test]
fn a_recovery_stops_only_a_master_without_a_leader() {
    let superseded = || Facts { known_epoch: 9, ..master() };
    let leads = Refusal::AnotherLeads { leader: "m2".into(), dir: dir() };
    for (case, facts, discarded, expected) in [
        ("a stopped master", master(), None, Ok(())),
        ("no master", only_node(), None, Err(Refusal::NoSurvivor)),
        ("no leader", asking(answer(1, 5, &[1, 2, 3], 0), running(master())), None, Ok(())),
        (
            "a leader",
            asking(answer(1, 5, &[1, 2, 3], 2), running(master())),
            None,
            Err(Refusal::HasLeader("m2".into())),
        ),
        ("a silent master", running(master()), None, Err(Refusal::NotResponding(dir()))),
        ("a failed master", Facts { has_master_failed: true, ..running(master()) }, None, Ok(())),
        ("a later epoch", superseded(), Some(8), Err(Refusal::Superseded { epoch: 9, dir: dir() })),
        ("one that is given up", superseded(), Some(9), Ok(())),
        ("one that serves", asking(answer(2, 9, &[2], 2), superseded()), Some(9), Err(leads)),
    ] {
        assert_eq!(decide::begin_recovery(&facts, discarded), expected, "{case}");
    }
}

#[test]
fn a_recovery_needs_a_lost_quorum() {
    let other =
        |name: &str, is_alive, is_intact| OtherMember { name: name.into(), is_voter: true, is_alive, is_intact };
    let of_three = |second| Survivor {
        voters: 3,
        is_intact: true,
        others: vec![second, other("m3", false, true)],
        ..Survivor::default()
    };
    let alone = Survivor { voters: 1, is_intact: true, ..Survivor::default() };
    let damaged = Survivor { is_damaged: true, is_intact: false, ..alone.clone() };
    let interrupted = || Facts { is_recovery_interrupted: true, ..master() };
    let led = |facts| asking(answer(2, 5, &[2], 2), facts);
    let reachable = Refusal::QuorumReachable { alive: "m2".into(), voters: 3, is_intact: true };

    for (case, facts, survivor, expected) in [
        ("two are lost", master(), of_three(other("m2", false, true)), Ok(RecoveryCause::QuorumLost)),
        ("one lives", master(), of_three(other("m2", true, true)), Err(reachable)),
        ("one lives, but has lost data", master(), of_three(other("m2", true, false)), Ok(RecoveryCause::QuorumLost)),
        ("the only master", master(), alone.clone(), Err(Refusal::OnlyMaster)),
        ("a damaged one", master(), damaged.clone(), Ok(RecoveryCause::QuorumLost)),
        (
            "one that has lost a join",
            led(master()),
            damaged,
            Err(Refusal::AnotherLeads { leader: "m2".into(), dir: dir() }),
        ),
        ("a rollback", master(), Survivor { is_rolled_back: true, ..alone.clone() }, Ok(RecoveryCause::RolledBack)),
        ("an interruption", interrupted(), alone.clone(), Ok(RecoveryCause::Interrupted)),
        (
            "others serve since",
            led(interrupted()),
            alone,
            Err(Refusal::ServedSinceInterruption { leader: "m2".into(), dir: dir() }),
        ),
    ] {
        assert_eq!(decide::recover(&facts, &survivor), expected, "{case}");
    }
}

#[test]
fn a_master_rejoins_by_itself_only_where_it_is_wanted() {
    let manual = ReplaceRequest::default;
    let automatic = || ReplaceRequest { is_automatic: true, ..manual() };
    let superseded = |answer| asking(answer, Facts { known_epoch: 9, has_master_failed: true, ..running(master()) });
    let join = |replaces: Option<&str>| {
        Ok(Replacement::Join { address: "m2:6443".into(), replaces: replaces.map(Into::into) })
    };
    let without_m1 = |epoch| {
        let mut answer = answer(2, epoch, &[2], 2);
        answer.status.removed_masters.push("m1".into());
        answer
    };
    let healthy = || asking(answer(2, 5, &[1, 2], 2), running(master()));
    let given = ReplaceRequest { from: Some("m2:6443".into()), has_token: true, ..manual() };

    for (case, facts, request, expected) in [
        ("a later epoch", superseded(answer(2, 9, &[2], 2)), automatic(), join(None)),
        ("only its own epoch answers", superseded(answer(2, 5, &[1, 2], 2)), automatic(), Err(Refusal::NoMaster)),
        ("no leader yet", superseded(answer(2, 9, &[2], 0)), automatic(), Err(Refusal::NoLeader)),
        ("it was given up", superseded(without_m1(9)), automatic(), Err(Refusal::Removed("m1".into()))),
        ("an operator brings it back", superseded(without_m1(9)), manual(), join(None)),
        ("its name is taken", superseded(answer(2, 9, &[1, 2], 2)), automatic(), Err(Refusal::NameTaken("m1".into()))),
        ("a damaged member", asking(answer(2, 5, &[1, 2], 2), master()), manual(), join(Some("1"))),
        ("a removed one that runs", asking(without_m1(5), running(master())), manual(), join(Some("1"))),
        ("no credentials", master(), given, join(Some("1"))),
        ("a healthy one", healthy(), manual(), Ok(Replacement::AlreadyMember)),
        (
            "one that has just rejoined",
            asking(answer(2, 5, &[2], 2), running(master())),
            manual(),
            Ok(Replacement::AlreadyMember),
        ),
        (
            "a healthy one for another",
            healthy(),
            ReplaceRequest { dead: Some("m3".into()), ..manual() },
            Err(Refusal::Healthy(dir())),
        ),
        ("a node", only_node(), manual(), Err(Refusal::OnlyNode(dir()))),
    ] {
        assert_eq!(decide::replace(&facts, &request), expected, "{case}");
    }
}

#[test]
fn the_old_database_is_moved_aside_once() {
    let dir = tempfile::tempdir().expect("dir");
    let current = master().installation.expect("installed");
    let move_database = || move_aside(dir.path(), &current, &DATABASE_ENTRIES).expect("moved");
    assert_eq!(move_database(), None);

    std::fs::create_dir_all(dir.path().join("log")).expect("log");
    std::fs::write(dir.path().join("log/000001.log"), "old").expect("write");
    std::fs::write(dir.path().join("log.synced"), "7").expect("write");
    std::fs::create_dir(dir.path().join("pki")).expect("pki");
    std::os::unix::fs::symlink("/lost-disk/state", dir.path().join("state")).expect("link");
    let aside = move_database().expect("somewhere");
    assert_eq!(std::fs::read_to_string(aside.dir.join("log/000001.log")).expect("there"), "old");
    assert!(!dir.path().join("log").exists() && !dir.path().join("log.synced").exists());
    assert!(dir.path().join("pki").exists() && !dir.path().join("state").is_symlink());
    assert_eq!(move_database(), Some(aside));
}
