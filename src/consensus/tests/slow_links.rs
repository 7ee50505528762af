//! Members with the default timers on slow links, on a paused clock.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::cluster::{accepted, put};
use super::{RaftTestCluster, TestDisk};

const LAN_FAILOVER: Duration = Duration::from_millis(500);

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Sets the round trips, in milliseconds, between members 1 and 2, and between each of them and member 3.
fn set_links(cluster: &RaftTestCluster, near: u64, far: u64) {
    for (a, b, round_trip) in [(1, 2, near), (1, 3, far), (2, 3, far)] {
        cluster.net.set_round_trip(a, b, millis(round_trip));
    }
}

/// Starts three members that join over links with the given round-trip times. Member 1 is the leader.
async fn cluster(seed: u64, near: u64, far: u64) -> RaftTestCluster {
    crate::seed_thread(seed);
    let mut cluster = RaftTestCluster::new(TestDisk::Tasks);
    cluster.tune = |config| {
        let defaults = crate::Config::new("/", "", config.member.clone(), 0);
        config.heartbeat_ms = defaults.heartbeat_ms;
        (config.election_ms_min, config.election_ms_max) = (defaults.election_ms_min, defaults.election_ms_max);
    };
    set_links(&cluster, near, far);
    cluster.start(1).await.expect("starts");
    cluster.members[&1].initialize().await.expect("the first member");
    cluster.join(2).await;
    cluster.join(3).await;
    cluster
}

/// Writes and reads through every member, and returns the term.
async fn use_every_member(cluster: &RaftTestCluster) -> u64 {
    for id in cluster.members.keys() {
        let replica = cluster.replica(*id);
        accepted(replica.propose(put("thing", &format!("{id} {:?}", Instant::now()))).await);
        replica.read().await.expect("a read");
    }
    cluster.members.values().map(|member| member.replica().leadership().borrow().term).max().expect("a member")
}

/// Checks that the leader holds its lease without a lapse.
async fn assert_stable(cluster: &RaftTestCluster) {
    let mut leadership = cluster.replica(cluster.leader().await).leadership();
    leadership.mark_unchanged();
    assert!(tokio::time::timeout(millis(10_000), leadership.changed()).await.is_err(), "{:?}", *leadership.borrow());
}

/// Partitions the leader and returns the time until another member leads. The two must never lead simultaneously.
async fn fail_over(cluster: &mut RaftTestCluster) -> Duration {
    let old = cluster.leader().await;
    let start = Instant::now();
    cluster.net.set_cut(old, true);
    cluster.leader().await;
    let took = start.elapsed();
    assert_eq!(cluster.replica(old).leadership().borrow().leading, None, "two leaders");
    cluster.kill(old).await;
    took
}

#[tokio::test(start_paused = true)]
async fn members_join_restart_and_fail_over_on_slow_links() {
    for (seed, (near, far)) in (0..).zip([(60, 60), (200, 200), (600, 600), (2, 300), (300, 2)]) {
        let mut cluster = cluster(seed, near, far).await;
        assert_eq!(use_every_member(&cluster).await, 1, "{near} and {far} ms");
        sleep(millis(3000)).await;
        assert_stable(&cluster).await;
        let timing = cluster.members[&1].timing();
        assert!(timing.raised && timing.round_trips[&3].abs_diff(millis(far)) < millis(10), "{timing:?}");

        for id in 1..=3 {
            cluster.kill(id).await;
        }
        for id in 1..=3 {
            cluster.start(id).await.expect("starts");
        }
        cluster.leader().await;
        sleep(millis(3000)).await;
        let term = use_every_member(&cluster).await;
        assert_stable(&cluster).await;

        let took = fail_over(&mut cluster).await;
        assert!(took < millis(30 * near.max(far)), "{near} and {far} ms: {took:?}");
        assert!(use_every_member(&cluster).await > term);
    }
}

#[tokio::test(start_paused = true)]
async fn a_changing_round_trip_causes_no_election() {
    let cluster = cluster(0, 2, 2).await;
    for (near, far) in [(40, 40), (80, 80), (160, 160), (2, 2), (400, 400), (800, 800), (2, 2), (2, 600), (2, 2)] {
        set_links(&cluster, near, far);
        assert_eq!(use_every_member(&cluster).await, 1, "{near} and {far} ms");
        sleep(millis(10_000)).await;
        assert_stable(&cluster).await;
    }
}

#[tokio::test(start_paused = true)]
async fn leadership_is_transferred_on_slow_links() {
    let cluster = cluster(0, 300, 300).await;
    sleep(millis(3000)).await;
    cluster.members[&1].transfer_leader(3).await.expect("transferred");
    assert_eq!(cluster.leader().await, 3);
    assert_stable(&cluster).await;
    assert_eq!(use_every_member(&cluster).await, 2);
}

#[tokio::test(start_paused = true)]
async fn failover_on_a_lan_is_fast_also_after_a_slow_period() {
    let mut times = Vec::new();
    for seed in 0..10 {
        let mut cluster = cluster(seed, 2, 2).await;
        if seed % 2 == 1 {
            set_links(&cluster, 300, 300);
            sleep(millis(5000)).await;
            assert!(cluster.members.values().all(|member| member.timing().raised));
            set_links(&cluster, 2, 2);
        }
        sleep(millis(4000)).await;
        assert!(cluster.members.values().all(|member| !member.timing().raised));
        times.push(fail_over(&mut cluster).await);
    }
    // A split vote costs one more round.
    assert!(times.iter().filter(|took| **took > LAN_FAILOVER).count() <= 1, "{times:?}");
}

#[tokio::test(start_paused = true)]
async fn two_members_never_lead_at_once_while_the_timers_change() {
    for (before, after) in [(2, 300), (300, 2)] {
        for step in 0..12 {
            let cluster = cluster(step, before, before).await;
            sleep(millis(3000)).await;
            // The followers are near each other, so they elect as early as their timers allow.
            for (a, b, round_trip) in [(1, 2, after), (1, 3, after), (2, 3, 2)] {
                cluster.net.set_round_trip(a, b, millis(round_trip));
            }
            sleep(millis(150 * step)).await;
            cluster.net.set_cut(1, true);
            cluster.leader().await;
            assert_eq!(cluster.replica(1).leadership().borrow().leading, None, "{before} to {after} ms, step {step}");
        }
    }
}
