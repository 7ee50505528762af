//! Tests of members that respond but make no progress, in virtual time and with the default timers.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::cluster::{accepted, put};
use super::{RaftTestCluster, TestDisk};
use crate::Config;
use crate::storage::RaftDatabaseKind;

pub const MAX_PAUSE: Duration = Duration::from_secs(5);
const MINUTE: Duration = Duration::from_secs(60);

/// Starts this many voters, of which member 1 leads.
pub async fn voters(count: u64) -> RaftTestCluster {
    tuned_voters(count, use_default_timers).await
}

fn use_default_timers(config: &mut Config) {
    (config.heartbeat_ms, config.election_ms_min, config.election_ms_max) = (75, 150, 200);
}

async fn tuned_voters(count: u64, tune: fn(&mut Config)) -> RaftTestCluster {
    let mut cluster = RaftTestCluster::new(TestDisk::Tasks);
    cluster.tune = tune;
    cluster.start(1).await.expect("starts");
    cluster.members[&1].initialize().await.expect("the first member");
    for id in 2..=count {
        cluster.join(id).await;
    }

    sleep(MAX_PAUSE).await;
    assert_eq!(cluster.leader().await, 1);
    cluster
}

/// Writes through member 2 for at least 10 s, enough to fill the queue of a hung state database. Returns the duration
/// of the slowest write.
pub async fn load(cluster: &RaftTestCluster) -> Duration {
    let value = "x".repeat(70_000);
    let mut slowest = Duration::ZERO;
    for round in 0..40 {
        let started = Instant::now();
        accepted(cluster.replica(2).propose(put(&format!("thing-{round}"), &value)).await);
        slowest = slowest.max(started.elapsed());
        if round >= 20 {
            sleep(Duration::from_millis(500)).await;
        }
    }
    slowest
}

pub fn term(cluster: &RaftTestCluster) -> u64 {
    cluster.replica(2).leadership().borrow().term
}

#[tokio::test(start_paused = true)]
async fn a_leader_with_a_hung_disk_hands_over_and_leads_again_only_after_recovery() {
    let cluster = voters(3).await;
    cluster.sims[&1].set_hung(true);
    let pause = load(&cluster).await;
    assert!(pause < Duration::from_secs(3), "{pause:?}");
    assert_ne!(cluster.leader().await, 1);
    cluster.members[&1].status().await.expect("it still responds");
    cluster.members[&2].request_leader_transfer(1).await.expect_err("its disk hangs");

    cluster.sims[&1].set_hung(false);
    cluster.catch_up(1, 2).await;
    sleep(MAX_PAUSE).await;
    cluster.members[&2].request_leader_transfer(1).await.expect("it has recovered");
}

#[tokio::test(start_paused = true)]
async fn an_idle_member_syncs_about_once_a_minute() {
    let cluster = voters(3).await;
    let before = Vec::from_iter(cluster.sims.values().map(|disk| disk.syncs()));
    sleep(10 * MINUTE).await;
    for (disk, before) in cluster.sims.values().zip(before) {
        let syncs = disk.syncs() - before;
        assert!(syncs <= 15, "{syncs} syncs");
    }
}

#[tokio::test(start_paused = true)]
async fn one_write_makes_a_leader_with_a_hung_disk_hand_over() {
    let cluster = voters(3).await;
    cluster.sims[&1].set_hung(true);
    let started = Instant::now();
    accepted(cluster.replica(2).propose(put("thing", "value")).await);

    tokio::time::sleep_until(started + MAX_PAUSE).await;
    assert_ne!(cluster.leader().await, 1);
    assert!(started.elapsed() <= MAX_PAUSE + Duration::from_millis(100), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn an_idle_leader_finds_its_hung_slow_or_failed_disk() {
    for fault in ["hung", "slow", "failed"] {
        let cluster = voters(3).await;
        match fault {
            "hung" => cluster.sims[&1].set_hung(true),
            "slow" => cluster.sims[&1].set_sync_latency(Duration::from_secs(2)),
            _ => cluster.sims[&1].fail_syncs(RaftDatabaseKind::Log),
        }

        sleep(MINUTE + MAX_PAUSE).await;
        assert_ne!(cluster.leader().await, 1, "{fault}");
        let health = cluster.members[&1].health();
        assert_eq!(health.is_disk_slow, fault == "slow", "{fault}");
        assert_eq!(health.disk_problem.is_some(), fault == "failed", "{fault}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_with_a_hung_disk_delays_no_write_and_stops_taking_entries() {
    let cluster = voters(3).await;
    let before = term(&cluster);
    let last_index = async || cluster.members[&3].status().await.expect("status").last_log_index;
    cluster.sims[&3].set_hung(true);
    assert!(load(&cluster).await < Duration::from_secs(1));

    let taken = last_index().await;
    assert!(load(&cluster).await < Duration::from_secs(1));
    assert_eq!(last_index().await, taken);

    cluster.sims[&3].set_hung(false);
    cluster.catch_up(3, 1).await;
    assert_eq!(term(&cluster), before);
}

#[tokio::test(start_paused = true)]
async fn purging_the_log_on_slow_disks_delays_no_heartbeat() {
    let cluster = tuned_voters(3, |config| {
        use_default_timers(config);
        (config.snapshot_entries, config.keep_entries) = (4, 2);
    })
    .await;
    let before = term(&cluster);
    let snapshot_index = async || cluster.members[&1].status().await.expect("status").snapshot_index;
    let snapshot_before = snapshot_index().await;
    cluster.sims.values().for_each(|disk| disk.set_sync_latency(Duration::from_millis(900)));

    let mut leadership = cluster.replica(1).leadership();
    leadership.mark_unchanged();
    load(&cluster).await;

    assert!(snapshot_index().await > snapshot_before, "no snapshot was taken");
    assert_eq!(term(&cluster), before);
    assert!(!leadership.has_changed().expect("it runs"), "the lease lapsed");
}

#[tokio::test(start_paused = true)]
async fn disks_that_are_all_slow_or_all_hung_cause_no_election() {
    let cluster = voters(3).await;
    let before = term(&cluster);

    cluster.sims.values().for_each(|disk| disk.set_hung(true));
    sleep(4 * MAX_PAUSE).await;
    cluster.sims.values().for_each(|disk| disk.set_hung(false));

    for latency_ms in [500, 2000] {
        cluster.sims.values().for_each(|disk| disk.set_sync_latency(Duration::from_millis(latency_ms)));
        load(&cluster).await;
        sleep(4 * MAX_PAUSE).await;
    }
    assert_eq!(term(&cluster), before);
}

/// Starts one voter for each sync latency, in milliseconds. Member 1 leads.
async fn with_sync_latencies(seed: u64, latencies: &[u64]) -> RaftTestCluster {
    crate::seed_thread(seed);
    let cluster = voters(latencies.len() as u64).await;
    for (id, latency) in (1..).zip(latencies) {
        cluster.sims[&id].set_sync_latency(Duration::from_millis(*latency));
    }

    // Each seed meets the probes of the disks in another phase.
    sleep(MAX_PAUSE + Duration::from_millis(seed * 700)).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn a_failover_between_slow_disks_takes_one_election() {
    let cases: [&[u64]; 7] = [&[100; 3], &[300; 3], &[900; 3], &[2000; 3], &[1, 1, 600], &[1, 900, 200], &[300; 5]];
    for latencies in cases {
        for seed in 0..4 {
            let case = format!("{latencies:?}, seed {seed}");
            let mut cluster = with_sync_latencies(seed, latencies).await;
            let slowest = Duration::from_millis(*latencies.iter().max().expect("a member"));

            cluster.kill(1).await;
            let killed_at = Instant::now();
            cluster.leader().await;
            let took = killed_at.elapsed();
            assert!(took < Duration::from_secs(1) + 5 * slowest, "{case}: {took:?}");

            accepted(cluster.replica(2).propose(put("thing", "x")).await);
            sleep(MAX_PAUSE).await;
            assert_eq!(term(&cluster), 2, "{case}");
            for id in 2..=latencies.len() as u64 {
                cluster.kill(id).await;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_finished_election_on_slow_disks_does_not_delay_the_next() {
    let mut cluster = with_sync_latencies(0, &[1, 1, 900]).await;
    cluster.members[&1].transfer_leader(2).await.expect("a transfer");
    cluster.wait_for_leadership(3, "follows member 2", |leadership| leadership.leader == Some(2)).await;
    sleep(Duration::from_secs(1)).await;

    cluster.kill(2).await;
    let killed_at = Instant::now();
    cluster.wait_for_leadership(1, "a new term begins", |leadership| leadership.term > 2).await;
    assert!(killed_at.elapsed() < Duration::from_secs(2), "{:?}", killed_at.elapsed());
}

#[tokio::test(start_paused = true)]
async fn members_with_slow_disks_elect_a_leader_after_all_have_restarted() {
    for seed in 0..4 {
        let mut cluster = with_sync_latencies(seed, &[400; 3]).await;
        for id in 1..=3 {
            cluster.kill(id).await;
        }
        for id in 1..=3 {
            cluster.start(id).await.expect("starts");
        }

        let started = Instant::now();
        cluster.leader().await;
        assert!(started.elapsed() < MAX_PAUSE, "seed {seed}: {:?}", started.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_transfer_between_slow_disks_takes_one_election() {
    for (seed, latency) in (0..).zip([100, 200, 400, 600]) {
        let cluster = with_sync_latencies(seed, &[latency; 3]).await;
        for (to, is_writing) in [(2, false), (3, true), (1, false), (3, true)] {
            let case = format!("{latency} ms, to member {to}");
            let before = term(&cluster);
            let replica = cluster.replica(to);
            let write = is_writing.then(|| tokio::spawn(async move { replica.propose(put("thing", "x")).await }));
            sleep(Duration::from_millis(10)).await;

            cluster.members[&2].request_leader_transfer(to).await.expect(&case);
            sleep(MAX_PAUSE).await;
            assert_eq!((cluster.leader().await, term(&cluster)), (to, before + 1), "{case}");
            if let Some(write) = write {
                accepted(write.await.expect("no panic"));
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_peer_port_that_is_blocked_in_one_direction_does_not_stop_writes() {
    for (sick, is_inbound) in [(1, true), (1, false), (3, true), (3, false)] {
        let case = format!("member {sick}, inbound: {is_inbound}");
        let cluster = voters(3).await;
        let others = (1..=3).filter(|id| *id != sick);
        cluster.net.set_blocked(others.map(|id| if is_inbound { (id, sick) } else { (sick, id) }).collect());

        assert!(load(&cluster).await < MAX_PAUSE, "{case}");
        assert_eq!(cluster.leader().await == 1, sick != 1, "{case}");
        let health = cluster.members[&sick].health();
        assert_eq!(health.cut_off.is_some(), is_inbound, "{case}");
        assert_eq!(health.unreachable_leader.is_some(), !is_inbound, "{case}");

        cluster.net.set_blocked(Default::default());
        sleep(2 * MAX_PAUSE).await;
        assert_eq!(cluster.members[&sick].health(), crate::MemberHealth::default(), "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_that_may_not_lead_does_so_only_if_no_other_can() {
    let mut cluster = voters(3).await;
    cluster.members[&1].set_may_lead(false);
    cluster.members[&2].set_may_lead(false);
    sleep(MAX_PAUSE).await;
    assert_eq!(cluster.leader().await, 3);
    cluster.members[&3].transfer_leader(2).await.expect_err("it may not lead");

    cluster.kill(3).await;
    cluster.leader().await;
    let elected = term(&cluster);
    load(&cluster).await;
    assert_eq!(term(&cluster), elected);
}
