//! Tests which losses of acknowledged records are violations.

use super::planned::{done, restore, run};
use super::*;
use crate::generator::{AccessMode, Command};

const SHARED: Storage = Storage::SharedClaim(AccessMode::ReadWriteMany);
/// A successor starts one second before its predecessor has stopped.
const BRIEF_OVERLAP: &[(u64, &str)] = &[(0, "a@n1"), (20, "a@n1~"), (25, "a@n1~ b@n2"), (26, "b@n2")];
const NO_OVERLAP: &[(u64, &str)] = &[(0, "a@n1"), (20, "a@n1~"), (25, ""), (26, "b@n2")];

fn keeping(storage: Storage) -> Application {
    Application { storage, ..Application::new("web") }
}

#[test]
fn a_stand_in_loses_records_wherever_they_are_and_whichever_pod_stays() {
    for storage in
        [Storage::EmptyDir, Storage::HostPath, SHARED, Storage::ImageVolume, Storage::Layer, Storage::Elsewhere]
    {
        assert_eq!(Run::new(keeping(storage), RETURN).broken(), [DATA, ONCE], "{storage:?}");
        assert_eq!(Run::new(keeping(storage), MOVE).broken(), [DATA, ONCE], "{storage:?}");
        assert_eq!(Run::new(keeping(storage), &[(0, "a@n1")]).broken_strictly(), NONE, "{storage:?}");
    }
}

#[test]
fn replicas_keep_their_own_records_and_a_declared_cache_has_none() {
    let samples = [(0, "a@n1 c@m1"), (20, "a@n1 b@n2 c@m1"), (40, "a@n1 c@m1")];
    let replicas = Application { replicas: 2, ..keeping(Storage::EmptyDir) };
    assert_eq!(Run::new(replicas.clone(), &samples).broken(), [DATA, ONCE]);
    assert_eq!(Run::new(Application { is_declared_stateless: true, ..replicas }, &samples).broken(), NONE);
}

#[test]
fn only_a_long_absence_may_cost_the_records_of_a_pod() {
    for storage in [Storage::EmptyDir, Storage::Layer, SHARED] {
        let loses = |end: u64| {
            let run = Run::new(keeping(storage), &[(0, "a@n1"), (330, "a@n1 b@n2"), (340, "b@n2")]);
            run.only("n1", Fault::Cut, end).broken().contains(&DATA)
        };
        assert!(loses(280), "{storage:?}");
        assert!(!loses(340), "{storage:?}");
    }
}

#[test]
fn a_restart_costs_only_the_records_of_the_container() {
    let loses = |storage: Storage, fault: Fault, successor: &str| {
        let run = Run::new(keeping(storage), &[(0, "a@n1"), (11, ""), (40, successor)]);
        run.only("n1", fault, 35).broken().contains(&DATA)
    };
    for storage in [Storage::Layer, Storage::ImageVolume] {
        assert!(!loses(storage, Fault::PowerLoss, "a@n1"));
        assert!(!loses(storage, Fault::Reboot, "b@n2"));
        assert!(loses(storage, Fault::Cut, "a@n1"));
    }
    assert!(!loses(Storage::EmptyDir, Fault::Reboot, "a@n1"));
    assert!(loses(Storage::EmptyDir, Fault::Reboot, "b@n2"));
    assert!(!loses(SHARED, Fault::Reboot, "b@n2"));
}

#[test]
fn the_users_drain_may_overlap_and_that_of_a_reboot_may_not() {
    let rebooted = |samples| run(keeping(SHARED), samples, done(Command::Reboot), 90).broken_strictly();
    assert_eq!(rebooted(NO_OVERLAP), NONE);
    assert_eq!(rebooted(BRIEF_OVERLAP), [DATA]);

    let drained = |application: Application| {
        let mut run = run(application, BRIEF_OVERLAP, Event::Drain("n1".into()), 90);
        run.history.evicted.insert("a".into());
        run.broken_strictly()
    };
    assert_eq!(drained(keeping(SHARED)), NONE);
    assert_eq!(drained(keeping(Storage::EmptyDir)), NONE);
    assert_eq!(drained(Application { strategy: Strategy::Stateful, ..keeping(SHARED) }), [DATA]);
    assert_eq!(drained(keeping(Storage::Claim)), [DATA], "the claim is empty on another node");
}

#[test]
fn a_restore_waits_for_a_writer_on_shared_storage() {
    let broken = |storage: Storage, pods: &str| {
        let application = Application { strategy: Strategy::Stateful, ..keeping(storage) };
        restore(application, &[(62, pods), (102, "a1@n2")]).broken_strictly()
    };
    assert_eq!(broken(SHARED, "a2@n1~"), NONE);
    assert_eq!(broken(SHARED, "a2@n1~ a1@n2"), [DATA, ONCE]);
    assert_eq!(broken(Storage::Elsewhere, "a2@n1~ a1@n2"), NONE);
}
