//! Tests of members whose disk went back in time or whose log is damaged, in virtual time.

use std::time::Duration;

use openraft::raft::VoteRequest;
use problem::Code;
use tokio::time::{Instant, sleep};

use super::cluster::{TEST_TIMEOUT, accepted, key, put};
use super::{RaftTestCluster, TestDisk};
use crate::raft::timers::RESPONSE_TIMEOUT;
use crate::raft::types::{RaftTypes, RaftVote, log_id};
use crate::raft::wire;
use crate::rollback::report::{Acknowledged, Report};
use crate::storage::RaftDatabaseKind;

/// Long enough for several elections, and for every member to save its table.
const SETTLE: Duration = Duration::from_secs(10);

impl RaftTestCluster {
    async fn power_off(&mut self, id: u64) {
        self.kill(id).await;
        self.sims[&id].crash();
    }

    async fn write_and_settle(&self, name: &str) {
        accepted(self.replica(self.leader().await).propose(put(name, "1")).await);
        sleep(SETTLE).await;
    }

    /// Cuts a member's power, and makes the log entry `index` unreadable.
    async fn damage_log(&mut self, id: u64, index: u64) {
        self.power_off(id).await;
        assert!(self.sims[&id].damage(RaftDatabaseKind::Log, |_| index as usize));
    }

    fn is_rolled_back(&self, id: u64) -> bool {
        !self.members[&id].inner().rollback.is_intact()
    }

    /// Waits until every running member is intact, serves and has the object `name`.
    async fn heals_with(&self, name: &str) {
        let deadline = Instant::now() + TEST_TIMEOUT;
        let is_healthy = |id: u64| {
            let serves = self.replica(id).leadership().borrow().serving;
            serves && !self.is_rolled_back(id) && self.state(id).get(&key(name)).is_some()
        };
        while !self.members.keys().copied().all(is_healthy) {
            assert!(Instant::now() < deadline, "the cluster does not heal");
            sleep(Duration::from_millis(100)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_rolled_back_member_catches_up_and_leads_again() {
    // Member 1 is the leader.
    for (voters, victim) in [(2, 1), (2, 2), (3, 1), (3, 3), (5, 1)] {
        let mut cluster = RaftTestCluster::with_voters(voters, TestDisk::Tasks).await;
        cluster.write_and_settle("early").await;
        let image = cluster.sims[&victim].image();
        cluster.write_and_settle("late").await;

        cluster.power_off(victim).await;
        cluster.sims.insert(victim, image);
        cluster.start(victim).await.expect("starts");

        cluster.heals_with("late").await;
        for (id, member) in &cluster.members {
            assert_eq!(member.rollback_notice().is_some(), *id == victim, "member {id}");
        }
        cluster.members[&victim].request_leader_transfer(victim).await.expect("leads");
    }
}

#[tokio::test(start_paused = true)]
async fn a_rolled_back_member_outwaits_the_campaign_of_a_silent_voter() {
    let mut cluster = RaftTestCluster::with_voters(5, TestDisk::Tasks).await;
    cluster.write_and_settle("early").await;
    let image = cluster.sims[&2].image();
    cluster.write_and_settle("late").await;

    cluster.kill(5).await;
    cluster.power_off(2).await;
    cluster.sims.insert(2, image);
    let started = Instant::now();
    cluster.start(2).await.expect("starts");

    cluster.heals_with("late").await;
    assert!(started.elapsed() >= RESPONSE_TIMEOUT, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_rolled_back_member_elects_nobody_who_lacks_what_it_forgot() {
    for (victim, witness, restarts_witness) in [(3, 1, false), (3, 1, true), (1, 3, false), (1, 3, true)] {
        let mut cluster = RaftTestCluster::with_voters(3, TestDisk::Tasks).await;
        cluster.write_and_settle("early").await;
        let image = cluster.sims[&victim].image();
        cluster.power_off(2).await;
        cluster.write_and_settle("late").await;

        cluster.power_off(victim).await;
        cluster.sims.insert(victim, image);
        if restarts_witness {
            cluster.power_off(witness).await;
            cluster.start(witness).await.expect("starts");
        }
        cluster.start(victim).await.expect("starts");
        sleep(SETTLE).await;
        let problem = cluster.members[&victim].status().await.expect("a status").problem;
        assert_eq!(problem.map(|problem| problem.code), Some(Code::MasterRolledBack), "member {victim}");

        // Now only the member's own disk knows of the rollback.
        cluster.power_off(witness).await;
        cluster.power_off(victim).await;
        cluster.start(victim).await.expect("starts");
        cluster.start(2).await.expect("starts");
        sleep(SETTLE).await;
        assert!(cluster.is_rolled_back(victim));
        assert!(cluster.replica(2).propose(put("lost", "1")).await.is_err());

        cluster.start(witness).await.expect("starts");
        cluster.heals_with("late").await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_image_from_before_a_change_of_members_catches_up() {
    let mut cluster = RaftTestCluster::with_voters(3, TestDisk::Tasks).await;
    cluster.write_and_settle("early").await;
    let image = cluster.sims[&3].image();
    cluster.join(4).await;
    cluster.members[&1].remove(2).await.expect("removed");
    cluster.power_off(2).await;
    cluster.write_and_settle("late").await;

    cluster.power_off(3).await;
    cluster.sims.insert(3, image);
    cluster.start(3).await.expect("starts");

    cluster.heals_with("late").await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_resumed_with_its_memory_discards_its_uncommitted_entries() {
    let cluster = RaftTestCluster::with_voters(3, TestDisk::Tasks).await;
    cluster.write_and_settle("early").await;
    let before = cluster.members[&1].status().await.expect("a status");
    cluster.net.set_cut(1, true);
    assert!(cluster.replica(1).propose(put("reuses-an-id", "1")).await.is_err());

    // Another member knows the next entry as committed, so this leader has created it twice.
    let entry = Some(log_id(before.term, before.last_log_index + 1).into());
    let report =
        Report { acknowledged: vec![Acknowledged { member: 1, term: before.term, entry }], ..Report::default() };
    let request = wire::encode_vote(&VoteRequest::<RaftTypes>::new(RaftVote::new(0, 2), None), true);
    cluster.members[&1].peers().vote(report.append_to(&request)).await.expect("a response");
    sleep(SETTLE).await;
    assert!(cluster.is_rolled_back(1));
    assert_eq!(cluster.members[&1].status().await.expect("a status").last_log_index, before.last_log_index);

    cluster.write_and_settle("late").await;
    cluster.net.set_cut(1, false);
    cluster.heals_with("late").await;
}

#[tokio::test(start_paused = true)]
async fn damaged_members_catch_up_with_an_intact_majority_and_are_elected() {
    // Member 1 is the leader, and was the only voter at first.
    for (voters, victims) in [(2, &[2][..]), (3, &[1]), (3, &[3]), (5, &[1, 2])] {
        let mut cluster = RaftTestCluster::with_voters(voters, TestDisk::Tasks).await;
        cluster.write_and_settle("late").await;
        for id in victims {
            cluster.damage_log(*id, 2).await;
        }
        for id in victims {
            cluster.start(*id).await.expect("starts");
            assert!(cluster.is_rolled_back(*id));
        }
        cluster.heals_with("late").await;

        // It campaigns by itself again, and a restart finds no damage.
        let victim = victims[0];
        assert!(cluster.members[&victim].inner().raft.runtime_config().is_elect_enabled());
        cluster.power_off(victim).await;
        cluster.start(victim).await.expect("starts");
        assert!(!cluster.is_rolled_back(victim));
    }
}

#[tokio::test(start_paused = true)]
async fn without_an_intact_majority_damaged_members_wait_and_report_what_they_hold() {
    for (voters, victims) in [(1, &[1][..]), (3, &[1, 2]), (3, &[1, 2, 3])] {
        let mut cluster = RaftTestCluster::with_voters(voters, TestDisk::Tasks).await;
        cluster.write_and_settle("early").await;
        // Member 3 is intact in one case, but lacks a committed write.
        cluster.net.set_cut(3, true);
        cluster.write_and_settle("late").await;
        for id in victims {
            cluster.damage_log(*id, id + 1).await;
        }
        cluster.net.set_cut(3, false);

        for start in ["first", "second"] {
            for id in victims {
                cluster.start(*id).await.expect("starts");
            }
            sleep(3 * SETTLE).await;
            for id in 1..=voters {
                assert_eq!(cluster.replica(id).leadership().borrow().leading, None, "{victims:?}, {start} start");
            }
            for id in victims {
                let status = cluster.members[id].status().await.expect("a status");
                assert_eq!(status.problem.map(|problem| problem.code), Some(Code::MasterDamaged));
                assert_eq!((status.last_readable.index, status.members.len() as u64), (*id, voters));
                assert_eq!(status.term, 0, "member {id} has voted");
            }
            for id in victims {
                cluster.power_off(*id).await;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_damaged_member_whose_state_knows_only_itself_remembers_the_others() {
    let mut cluster = RaftTestCluster::with_voters(1, TestDisk::Tasks).await;
    cluster.members[&1].snapshot().await.expect("flushes the state");
    sleep(SETTLE).await;
    cluster.join(2).await;
    cluster.join(3).await;
    cluster.write_and_settle("late").await;
    cluster.net.set_cut(1, true);
    cluster.damage_log(1, 2).await;

    for _ in 0..2 {
        cluster.power_off(1).await;
        cluster.start(1).await.expect("starts");
        sleep(SETTLE).await;
        let status = cluster.members[&1].status().await.expect("a status");
        assert_eq!((status.members.len(), status.term), (3, 0));
    }
    cluster.net.set_cut(1, false);
    cluster.heals_with("late").await;
}

#[tokio::test(start_paused = true)]
async fn a_damaged_member_elects_nobody_who_lacks_what_it_lost() {
    let mut cluster = RaftTestCluster::with_voters(3, TestDisk::Tasks).await;
    cluster.power_off(2).await;
    cluster.write_and_settle("late").await;
    cluster.power_off(1).await;
    cluster.damage_log(3, 2).await;

    for id in [2, 3] {
        cluster.start(id).await.expect("starts");
    }
    sleep(SETTLE).await;
    assert!(cluster.replica(2).propose(put("lost", "1")).await.is_err());

    cluster.start(1).await.expect("starts");
    cluster.heals_with("late").await;
}

#[tokio::test(start_paused = true)]
async fn truncation_and_power_cuts_are_no_rollback() {
    let mut cluster = RaftTestCluster::with_voters(3, TestDisk::Tasks).await;
    cluster.write_and_settle("early").await;
    cluster.net.set_cut(1, true);
    assert!(cluster.replica(1).propose(put("truncated", "1")).await.is_err());
    cluster.write_and_settle("late").await;
    cluster.net.set_cut(1, false);

    // With one member missing, a false finding could not heal.
    for running in [[1, 2], [1, 3], [2, 3]] {
        for id in 1..=3 {
            cluster.power_off(id).await;
        }
        for id in running {
            cluster.start(id).await.expect("starts");
        }
        cluster.heals_with("late").await;
    }
}
