//! Tests of links that drop large messages and of the choice of a leader, in virtual time and with the default timers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::cluster::{accepted, put};
use super::progress::{MAX_PAUSE, load, term, voters};
use crate::MemberHealth;

const SMALL_MTU: usize = 1400;
/// Lets the probes pass, so that only the age of entries reveals the fault.
const ABOVE_PROBES: usize = 20_000;

/// Returns `limit` for each direction between five members that `is_narrow` selects by sender and receiver.
fn limits(limit: usize, is_narrow: impl Fn(u64, u64) -> bool) -> BTreeMap<(u64, u64), usize> {
    let directions = (1..=5).flat_map(|from| (1..=5).map(move |to| (from, to)));
    directions.filter(|(from, to)| is_narrow(*from, *to)).map(|direction| (direction, limit)).collect()
}

#[tokio::test(start_paused = true)]
async fn a_member_whose_link_drops_large_messages_neither_leads_nor_serves() {
    for (count, sick) in [(3, 1), (3, 3), (5, 1)] {
        for (outbound, inbound) in [(true, true), (true, false), (false, true)] {
            let case = format!("member {sick} of {count}, outbound: {outbound}, inbound: {inbound}");
            let cluster = voters(count).await;
            let is_narrow = |from: u64, to: u64| (outbound && from == sick) || (inbound && to == sick);
            cluster.net.set_size_limits(limits(SMALL_MTU, is_narrow));

            assert!(load(&cluster).await < MAX_PAUSE, "{case}");
            assert_ne!(cluster.leader().await, sick, "{case}");
            assert_eq!(term(&cluster), 1 + u64::from(sick == 1), "{case}");
            for (id, member) in &cluster.members {
                assert_eq!(member.health().is_disconnected(), *id == sick, "{case}: member {id}");
            }

            cluster.net.set_size_limits(BTreeMap::new());
            sleep(MAX_PAUSE).await;
            assert_eq!(cluster.members[&sick].health(), MemberHealth::default(), "{case}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_age_of_entries_reveals_what_probes_miss() {
    let cluster = voters(3).await;
    cluster.net.set_size_limits(limits(ABOVE_PROBES, |from, _| from == 1));
    assert!(load(&cluster).await < Duration::from_secs(3));
    assert_ne!(cluster.leader().await, 1);

    cluster.net.set_size_limits(limits(ABOVE_PROBES, |_, to| to == 1));
    load(&cluster).await;
    assert_eq!(cluster.members[&1].health(), MemberHealth { is_behind: true, ..MemberHealth::default() });
}

#[tokio::test(start_paused = true)]
async fn a_lossy_leader_hands_over_although_the_reports_of_its_followers_have_gaps() {
    const PERIOD: Duration = Duration::from_secs(2);
    for lost_percent in [20, 30, 40] {
        let cluster = voters(3).await;
        // Under heavy loss, TCP's bulk transfers stall, and its other connections pause until a retransmission arrives.
        cluster.net.set_size_limits(limits(ABOVE_PROBES, |from, _| from == 1));
        let gap = PERIOD * lost_percent / 100;
        let lose_heartbeats = async {
            for _ in 0..5 {
                cluster.net.set_blocked(BTreeSet::from([(1, 3)]));
                sleep(gap).await;
                cluster.net.set_blocked(BTreeSet::new());
                sleep(PERIOD - gap).await;
            }
        };

        let (pause, ()) = tokio::join!(load(&cluster), lose_heartbeats);
        assert!(pause < MAX_PAUSE, "{lost_percent}%: {pause:?}");
        assert_ne!(cluster.leader().await, 1, "{lost_percent}%");
    }
}

#[tokio::test(start_paused = true)]
async fn echoes_are_rare_until_a_write_waits() {
    for idle_seconds in [0, 2, 4, 6] {
        let cluster = voters(3).await;
        *cluster.net.echoed_bytes.lock() = 0;
        sleep(Duration::from_secs(30)).await;
        let bytes_per_follower = *cluster.net.echoed_bytes.lock() / 2;
        assert!(bytes_per_follower <= 30 * 2400, "{bytes_per_follower}");

        // Only member 2 has work that waits, at any time between two echoes.
        sleep(Duration::from_secs(idle_seconds)).await;
        cluster.net.set_size_limits(limits(SMALL_MTU, |_, to| to == 1));
        assert!(load(&cluster).await < MAX_PAUSE, "after {idle_seconds} s");
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_with_a_broken_link_does_not_win_the_election() {
    for sick in 2..=5 {
        crate::seed_thread(sick);
        let mut cluster = voters(5).await;
        cluster.net.set_size_limits(limits(SMALL_MTU, |from, _| from == sick));
        sleep(3 * MAX_PAUSE).await;
        cluster.kill(1).await;
        assert_ne!(cluster.leader().await, sick);
    }
}

#[tokio::test(start_paused = true)]
async fn leadership_stops_circling_among_machines_that_leading_degrades() {
    let cluster = voters(3).await;
    for _ in 0..12 {
        let leader = cluster.leader().await;
        for (id, member) in &cluster.members {
            member.set_last_choice(*id == leader);
        }
        sleep(2 * MAX_PAUSE).await;
    }
    assert!(term(&cluster) <= 1 + 3 * 3, "each member yields at most three times");
}

#[tokio::test(start_paused = true)]
async fn a_stalled_leader_stays_if_no_majority_would_do_better() {
    for (count, is_shared, dead) in [(3, true, None), (2, false, None), (3, false, Some(3))] {
        let mut cluster = voters(count).await;
        if let Some(dead) = dead {
            cluster.kill(dead).await;
        }
        cluster.net.set_size_limits(limits(SMALL_MTU, |from, _| is_shared || from == 1));
        cluster.replica(1).propose(put("large", &"x".repeat(4000))).await.expect_err("no follower gets it");
        sleep(4 * MAX_PAUSE).await;
        assert_eq!((cluster.leader().await, term(&cluster)), (1, 1), "{count} {is_shared}");

        cluster.net.set_size_limits(BTreeMap::new());
        accepted(cluster.replica(2).propose(put("small", "x")).await);
    }
}

#[tokio::test(start_paused = true)]
async fn a_last_choice_hands_over_to_a_steady_member_unless_it_was_asked_to_lead() {
    let cluster = voters(3).await;
    cluster.members.values().for_each(|member| member.set_last_choice(true));
    sleep(2 * MAX_PAUSE).await;
    assert_eq!(term(&cluster), 1);

    cluster.members[&3].set_last_choice(false);
    sleep(2 * MAX_PAUSE).await;
    assert_eq!((cluster.leader().await, term(&cluster)), (3, 2));

    cluster.members[&3].transfer_leader(2).await.expect("a transfer");
    sleep(2 * MAX_PAUSE).await;
    assert_eq!(cluster.leader().await, 2);
}

#[tokio::test(start_paused = true)]
async fn a_steady_member_wins_the_election_and_no_failover_is_delayed() {
    for (seed, steady) in (0..).zip([Some(2), Some(3), Some(2), Some(3), None]) {
        crate::seed_thread(seed);
        let mut cluster = voters(3).await;
        for id in [2, 3] {
            cluster.members[&id].set_last_choice(steady != Some(id));
        }
        sleep(Duration::from_secs(1)).await;

        cluster.kill(1).await;
        let killed_at = Instant::now();
        let leader = cluster.leader().await;
        assert!(steady.is_none_or(|steady| steady == leader), "seed {seed}");
        assert!(killed_at.elapsed() < Duration::from_millis(450), "seed {seed}: {:?}", killed_at.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_that_was_cut_off_repeatedly_is_not_the_successor() {
    for (flapping, steady) in [(2, 3), (3, 2)] {
        let cluster = voters(3).await;
        for is_cut in [true, false].repeat(3) {
            cluster.net.set_cut(flapping, is_cut);
            sleep(MAX_PAUSE).await;
        }
        cluster.members[&1].transfer_leader(0).await.expect("a transfer");
        assert_eq!(cluster.leader().await, steady);
    }
}
