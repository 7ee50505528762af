//! Tests what may run on a machine whose Node was deleted.

use super::*;

/// Returns a run in which n1 loses power at 10 s, is removed at 15 s, boots unplugged at 30 s, is plugged in from 60 s
/// to 80 s, and joins again at 120 s. The successor `b` starts on n2 meanwhile.
fn removal(application: Application, later: &[(u64, &str)]) -> Run {
    let samples = [&[(0, "a@n1"), (11, ""), (20, "b@n2")], later].concat();
    let mut run = Run::new(application, &samples).only("n1", Fault::PowerLoss, 30);
    for (start, end, event) in [
        (15, 120, Event::Removal("n1".into())),
        (30, 60, Event::Fault("n1".into(), Fault::Cut)),
        (60, 80, Event::Contact("n1".into())),
    ] {
        run.history.spans.push(Span { start: Duration::from_secs(start), end: Duration::from_secs(end), event });
    }
    run
}

#[test]
fn a_writer_never_starts_on_a_removed_machine() {
    let writer = || Application { storage: Storage::Elsewhere, ..Application::new("web") };
    assert_eq!(removal(writer(), &[]).broken_strictly(), NONE);
    assert_eq!(removal(writer(), &[(40, "a@n1 b@n2"), (62, "b@n2")]).broken_strictly(), [DATA, REMOVED]);

    let local = Application { storage: Storage::EmptyDir, ..writer() };
    assert_eq!(removal(local, &[]).broken_strictly(), NONE, "the operator has given up its records");
}

#[test]
fn a_stateless_pod_runs_only_until_its_machine_has_reached_a_master() {
    let running = |start: u64, end: u64| removal(web(), &[(start, "a@n1 b@n2"), (end, "b@n2")]);
    assert_eq!(running(40, 62).broken_strictly(), NONE);
    assert_eq!(running(40, 110).broken_strictly(), [REMOVED]);
    assert_eq!(running(100, 110).broken_strictly(), [REMOVED]);
    assert_eq!(running(40, 110).with(Event::Fault("m1".into(), Fault::Cut), 100).broken_strictly(), NONE);
}
