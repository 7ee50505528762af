//! Tests the invariants of planned work.

use super::*;
use crate::generator::{Command, Outcome};

fn writer() -> Application {
    Application {
        strategy: Strategy::Stateful,
        storage: Storage::ClaimTemplate,
        stop_seconds: 40,
        ..Application::new("web")
    }
}

pub(super) fn done(command: Command) -> Event {
    Event::Command(command, Outcome::Done)
}

/// Returns a run without faults, whose only event lasts from second 10 to second `end`.
pub(super) fn run(application: Application, samples: &[(u64, &str)], event: Event, end: u64) -> Run {
    let mut run = Run::new(application, samples);
    run.history.spans.clear();
    run.with(event, end)
}

/// Returns a run in which the user deletes the pod `a1` for its successor `a2`, and restores a snapshot that has `a1`.
pub(super) fn restore(application: Application, after: &[(u64, &str)]) -> Run {
    let before = [(0, "a1@n1"), (11, "a1@n1~"), (51, "a2@n1")];
    let mut run = run(application, &[&before, after].concat(), Event::NewEpoch, 70);
    let restore = done(Command::Restore { master: "m1".into(), is_snapshot_only: true });
    run.history.spans.push(Span { start: Duration::from_secs(60), end: Duration::from_secs(70), event: restore });
    run.history.evicted.insert("a1".into());
    run
}

#[test]
fn a_restored_pod_waits_for_the_one_that_runs_on_its_node() {
    let broken = |pods: &str| restore(writer(), &[(62, pods), (102, "a1@n1")]).broken_strictly();
    assert_eq!(broken("a2@n1~"), NONE);
    assert_eq!(broken("a1@n1 a2@n1~"), [WRITER, DATA, ONCE]);

    let elsewhere =
        restore(Application { storage: Storage::Stateless, ..writer() }, &[(62, "a2@n1~ a1@n2"), (102, "a1@n2")]);
    assert_eq!(elsewhere.broken_strictly(), NONE);
}

#[test]
fn only_a_rolling_update_puts_two_pods_on_one_claim() {
    let has_two_writers = |strategy: Strategy, successor: &str| {
        let both = format!("a@n1~ {successor}");
        let application = Application { strategy, storage: Storage::Claim, ..Application::new("web") };
        Run::new(application, &[(0, "a@n1"), (20, &both), (40, successor)]).broken().contains(&WRITER)
    };
    assert!(has_two_writers(Strategy::Recreate, "b@n1"));
    assert!(has_two_writers(Strategy::Recreate, "new@n1"));
    assert!(has_two_writers(Strategy::Surge, "b@n1"));
    assert!(!has_two_writers(Strategy::Surge, "new@n1"));
}

#[test]
fn a_restore_does_not_stop_a_pod_of_its_snapshot() {
    let run = run(web(), &[(0, "a@n1"), (20, ""), (30, "a@n1")], Event::NewEpoch, 25);
    assert_eq!(
        run.with(done(Command::Restore { master: "m1".into(), is_snapshot_only: true }), 25).broken_strictly(),
        [SERVING]
    );
}

#[test]
fn the_status_does_not_hide_a_second_writer() {
    let broken = |second: u64| {
        let mut run = restore(writer(), &[(62, "a1@n1 a2@n1~"), (102, "a1@n1")]);
        run.history.ok_statuses.push(Duration::from_secs(second));
        run.broken_strictly()
    };
    assert_eq!(broken(90), [WRITER, DATA, ONCE, STATUS]);
    assert_eq!(broken(110), [WRITER, DATA, ONCE]);
}

#[test]
fn only_a_shutdown_or_the_loss_of_power_shortens_a_grace_period() {
    let broken = |event: Event, killed: u64| {
        run(writer(), &[(0, "a@n1"), (20, "a@n1~"), (killed, ""), (90, "a@n1")], event, 90).broken_strictly()
    };
    let fault = |fault: Fault| Event::Fault("n1".into(), fault);
    assert_eq!(broken(done(Command::Reboot), 60), NONE);
    assert_eq!(broken(done(Command::Reboot), 50), [GRACE]);
    assert_eq!(broken(fault(Fault::Reboot), 50), NONE);
    assert_eq!(broken(fault(Fault::Reboot), 33), [GRACE]);
    assert_eq!(broken(fault(Fault::PowerLoss), 21), NONE);

    assert_eq!(restore(writer(), &[(62, "a1@n1")]).broken_strictly(), [GRACE]);
}

#[test]
fn a_busy_machine_may_spend_part_of_a_shutdown_before_sigterm() {
    let shutdown = |killed: u64| {
        let samples = [(0, "a@n1"), (20, "a@n1~"), (killed, ""), (90, "a@n1")];
        run(writer(), &samples, Event::Fault("n1".into(), Fault::Reboot), 90)
    };
    assert_eq!(shutdown(40).broken(), NONE);
    assert_eq!(shutdown(40).broken_strictly(), [GRACE]);
    assert_eq!(shutdown(33).broken(), [GRACE]);
}

#[test]
fn a_forced_deletion_ends_a_pod_at_once() {
    let run = |gone: u64| {
        let samples = [(0, "a1@n1"), (11, "a1@n1~"), (gone, "a2@n1")];
        let mut run = run(writer(), &samples, Event::ForceDelete("a1".into()), 10);
        run.history.evicted.insert("a1".into());
        run.history.forced.insert("a1".into());
        run
    };
    assert_eq!(run(13).broken_strictly(), NONE);
    assert_eq!(run(51).broken_strictly(), [FORCED]);
    assert_eq!(run(51).with(Event::Fault("n1".into(), Fault::Cut), 50).broken_strictly(), NONE);
}

#[test]
fn members_that_deadlock_after_a_shutdown_have_not_returned() {
    let members = Application { replicas: 2, stop_seconds: 0, ..writer() };
    let samples = [(0, "a1@n1 b1@n1"), (12, ""), (40, "a2@n1?")];
    let mut run = run(members, &samples, Event::Fault("n1".into(), Fault::Reboot), 35);
    assert_eq!(run.broken_strictly(), [RETURNS, SETTLES]);

    run.history.ok_statuses.push(Duration::from_secs(500));
    assert_eq!(run.broken_strictly(), [RETURNS, STATUS, SETTLES]);
}

#[test]
fn a_reboot_waits_for_the_pods_of_the_last_machine() {
    let broken = |pods: &str| {
        let samples = [(0, "a@n1 b@n2"), (20, "b@n2"), (40, "a@n1? b@n2"), (60, pods), (80, "a@n1 b@n2")];
        let daemon = Application { strategy: Strategy::Daemon, replicas: 2, ..web() };
        let mut run = run(daemon, &samples, done(Command::Reboot), 90);
        for sample in &mut run.history.samples {
            let boot = |second: u64| u64::from(sample.at >= Duration::from_secs(second));
            sample.boots = [("n1".to_owned(), boot(20)), ("n2".to_owned(), boot(60))].into();
        }
        run.broken_strictly()
    };
    assert_eq!(broken("a@n1"), NONE);
    assert_eq!(broken("a@n1?"), [ORDER]);
}

#[test]
fn a_reboot_keeps_data_and_moves_a_stateless_pod_without_a_gap() {
    let broken = |application: Application, samples| run(application, samples, done(Command::Reboot), 90).broken();
    assert_eq!(broken(web(), MOVE), NONE);
    assert_eq!(broken(web(), HASTY_MOVE), [SERVING]);
    assert_eq!(broken(Application { has_probe: false, ..web() }, HASTY_MOVE), NONE);

    let recreated = &[(0, "a@n1"), (20, ""), (40, "b@n2")];
    assert_eq!(broken(Application { strategy: Strategy::Recreate, ..web() }, recreated), NONE);
    assert_eq!(broken(Application { storage: Storage::EmptyDir, ..Application::new("web") }, recreated), [DATA]);
}

#[test]
fn only_a_disturbance_explains_a_refusal() {
    let refusal = Event::Command(Command::Reboot, Outcome::Refused("no".into()));
    let refused = || run(web(), &[(0, "a@n2")], refusal.clone(), 11);
    assert_eq!(refused().broken_strictly(), [ACCEPTS]);
    assert_eq!(refused().with(refusal.clone(), 12).broken_strictly(), [ACCEPTS]);
    assert_eq!(refused().with(Event::Fault("n1".into(), Fault::Cut), 20).broken_strictly(), NONE);
}
