//! After a machine is powered off, its stateless and at-most-once pods run elsewhere within the limit, and a default
//! StatefulSet pod only once the operator has released it. No StatefulSet pod is started twice.

use super::record::{PodRole, PowerOffObservations};
use crate::run::report::format_micros;

/// Returns the violations in the failover of the three test pods, based on the container starts that Docker reported.
pub fn check_failover(record: &PowerOffObservations) -> Vec<String> {
    let finding = |role: PodRole| Some(format!("{} {}", role.description(), violation(record, role)?));
    PodRole::ALL.into_iter().filter_map(finding).collect()
}

fn violation(record: &PowerOffObservations, role: PodRole) -> Option<String> {
    let machines: Vec<&str> =
        record.starts.iter().filter(|start| start.role == role).map(|start| start.machine.as_str()).collect();
    if role != PodRole::Stateless && machines.len() > 1 {
        return Some(format!("was started more than once, on {machines:?}"));
    }
    let Some(moved) = record.moved(role) else { return Some("never ran on another machine".to_owned()) };
    match record.free_to_move(role).and_then(|free| moved.checked_sub(free)) {
        None => Some("ran on another machine before it was known to have stopped".to_owned()),
        Some(took) if took > record.limit => {
            Some(format!("moved after {}; the limit is {}", format_micros(took), format_micros(record.limit)))
        }
        Some(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::stability::record::ContainerStartEvent;

    /// Returns the violations after a change to a good history, in which `c` is powered off at 100 and the pod is
    /// released at 130.
    fn broken(change: impl FnOnce(&mut PowerOffObservations)) -> String {
        let starts = PodRole::ALL.into_iter().zip([111, 115, 132]);
        let starts = starts.map(|(role, at)| ContainerStartEvent { at, machine: "a".into(), role }).collect();
        let mut failover =
            PowerOffObservations { machine: "c".into(), powered_off: 100, limit: 15, released: Some(130), starts };
        change(&mut failover);
        check_failover(&failover).join("; ")
    }

    #[test]
    fn pods_that_move_in_time_pass() {
        assert_eq!(broken(|_| {}), "");
    }

    #[test]
    fn a_late_or_missing_pod_is_found() {
        assert!(broken(|all| all.starts[0].at = 116).starts_with("the stateless pod moved after"));
        assert!(broken(|all| all.starts[2].at = 146).starts_with("the default StatefulSet pod moved after"));
        assert!(broken(|all| drop(all.starts.remove(1))).starts_with("the at-most-once pod never ran"));
    }

    #[test]
    fn a_pod_that_does_not_wait_is_found() {
        assert!(broken(|all| all.starts[2].at = 112).contains("before it was known to have stopped"));
        assert!(broken(|all| all.released = None).contains("before it was known to have stopped"));
    }

    #[test]
    fn a_stateful_pod_that_the_rebooted_machine_starts_again_is_found() {
        let again = |role| broken(|all| all.starts.push(ContainerStartEvent { at: 150, machine: "c".into(), role }));
        assert!(again(PodRole::AtMostOnce).contains("more than once"));
        assert!(again(PodRole::DefaultStateful).contains("more than once"));
        assert_eq!(again(PodRole::Stateless), "");
    }
}
