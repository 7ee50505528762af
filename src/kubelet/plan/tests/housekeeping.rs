//! Tests the steps for the pod as a whole, and the delay until the next sync.

use std::time::Duration;

use super::*;
use crate::plan::allocation::InsufficientResource;
use crate::store::pod_failure::PodFailure;

const EXPIRING: LeaseState = LeaseState::Expiring { left: Duration::from_secs(3) };

/// Asserts the steps, in the order in which the worker takes them.
#[track_caller]
fn check(case: TestCase, expect: &str) {
    let steps = case.plan().housekeeping;
    let all = [
        ("address", steps.releases_address),
        ("writes", steps.finishes_writes),
        ("successor", steps.admits_successor),
        ("status", steps.reports_status),
        ("alias", steps.aliases == AliasGoal::Mounted),
        ("unalias", steps.aliases == AliasGoal::Removed),
        ("unmount", steps.drops_stale_mounts),
    ];
    let taken: Vec<&str> = all.into_iter().filter(|(_, is_taken)| *is_taken).map(|(word, _)| word).collect();
    assert_eq!(taken.join(", "), expect);
}

fn running() -> TestCase {
    TestCase::with_sandbox(vec![container("web", 0, Running)])
}

fn stopped() -> TestCase {
    TestCase::new(vec![container("S", 0, Exited), exited("web", 0, 0)])
}

fn leased(case: TestCase, lease: LeaseState) -> TestCase {
    case.with_state(|memory| memory.lease = lease)
}

#[test]
fn aliases_are_mounted_once_the_pod_has_a_container() {
    check(TestCase::new(vec![]), "status, unalias");
    check(TestCase::with_sandbox(vec![]), "status");
    check(running(), "status, alias");
}

#[test]
fn a_finished_pod_keeps_its_address_until_its_sandbox_has_stopped() {
    check(TestCase::with_sandbox(vec![exited("web", 0, 0)]).policy("Never"), "writes, status, unalias");
    check(stopped().policy("Never"), "address, writes, status, unalias");
    check(stopped(), "status, unalias");
}

#[test]
fn a_deleted_pod_admits_its_successor_when_everything_has_exited() {
    check(running().stopping(30, NOW), "status, alias");
    check(TestCase::with_sandbox(vec![exited("web", 0, 0)]).stopping(30, NOW), "writes, status, unalias");
    check(TestCase::new(vec![container("web", 0, Created)]).stopping(30, NOW), "writes, status, unalias");
    check(stopped().stopping(30, NOW), "writes, successor, status, unalias");
}

#[test]
fn a_terminal_status_is_kept_after_the_containers_are_removed() {
    let failed = |checkpoint: &mut PodCheckpoint| {
        checkpoint.status.get_or_insert_default().phase = Some("Failed".to_owned());
    };
    let removed = || TestCase::new(vec![]).stopping(30, NOW);
    check(removed(), "writes, successor, status, unalias");
    check(removed().with_checkpoint(failed), "writes, successor, unalias");
    check(stopped().stopping(30, NOW).with_checkpoint(failed), "writes, successor, status, unalias");
}

#[test]
fn an_eviction_is_reported_after_the_containers_have_stopped() {
    let evicted = |case: TestCase| {
        case.with_checkpoint(|checkpoint| checkpoint.finished = true)
            .with_checkpoint(|checkpoint| checkpoint.failure = Some(PodFailure::evicted(String::new())))
            .with_state(|memory| memory.failed_by_node = Some((at(NOW), 1)))
    };
    check(evicted(running()), "alias");
    check(evicted(TestCase::with_sandbox(vec![exited("web", 0, 137)])), "writes, status, unalias");
}

#[test]
fn stale_mounts_are_dropped_while_a_stopped_pod_is_held_back() {
    check(leased(running(), LeaseState::Held), "status, alias");
    check(leased(running(), EXPIRING), "status");
    check(leased(running(), LeaseState::Missing), "status");
    check(leased(stopped(), LeaseState::Held), "status, unalias");
    check(leased(stopped(), LeaseState::Missing), "status, unalias, unmount");
    check(leased(stopped(), LeaseState::Missing).stopping(30, NOW), "writes, successor, status, unalias");
    check(stopped().with_state(|memory| memory.suspended = Some((at(NOW), 30))), "status, unalias, unmount");
}

#[test]
fn the_next_sync_is_the_earliest_that_anything_needs() {
    let resizing = |is_infeasible| {
        let insufficient = InsufficientResource { resource: "cpu", is_infeasible, message: String::new() };
        running().with_state(|memory| memory.pending_resize = Some(insufficient))
    };
    // The delays in milliseconds after a success and after a failure.
    for (name, case, expected) in [
        ("idle", running(), [None, Some(1_000)]),
        ("pull", TestCase::with_sandbox(vec![]), [None, Some(1_000)]),
        ("sandbox", TestCase::new(vec![]), [Some(0), Some(1_000)]),
        ("kill", leased(running(), LeaseState::Missing), [Some(1_000), Some(1_000)]),
        ("grace period", running().stopping(30, NOW), [Some(30_005), Some(1_000)]),
        ("expiring lease", leased(running(), EXPIRING), [Some(3_000), Some(1_000)]),
        ("deferred resize", resizing(false), [Some(5_000), Some(1_000)]),
        ("infeasible resize", resizing(true), [None, Some(1_000)]),
    ] {
        let plan = case.plan();
        let delays = [false, true].map(|has_failed| plan.next_sync(has_failed, at(NOW)).map(|delay| delay.as_millis()));
        assert_eq!(delays, expected, "{name}");
    }

    let overdue = running().stopping(30, NOW).plan();
    assert_eq!(overdue.next_sync(true, at(NOW + 60)), Some(Duration::from_millis(5)));
}
