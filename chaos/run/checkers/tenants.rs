//! Checks that a hostile tenant does not harm others: their pods start in time, and no hactl process exits.

use super::Findings;
use crate::run::history::{History, Micros};

/// Maximum time from the first attempt to create a pod until it is Ready, in microseconds.
const MAX_POD_STARTUP_US: Micros = 10_000_000;

/// Checks the startup time of every bystander pod except the first, which starts before the attacks.
pub fn pods_start_in_time(record: &History) -> Findings {
    let mut result = Findings::default();
    for start in record.tenants.pod_starts.iter().skip(1) {
        // The end of the run may have cut the wait short.
        result.checked += usize::from(start.is_ready);
        if start.waited > MAX_POD_STARTUP_US {
            let outcome = if start.is_ready { "became Ready only" } else { "was still not Ready" };
            let [begun, waited] = [start.begun, start.waited].map(|time| time as f64 / 1e6);
            result.violations.push(format!("{}, created at {begun:.1} s, {outcome} after {waited:.1} s", start.name));
        }
    }
    if result.checked > 0 && record.tenants.hostile_objects == 0 {
        result.inconclusive.push("the API accepted no object of the hostile tenant".to_owned());
    }
    result
}

/// Compares each machine's process before and after the attacks.
pub fn no_process_restarts(record: &History) -> Findings {
    let mut result = Findings::default();
    for (machine, before) in &record.tenants.processes_before {
        // A run that is in progress has no second observation yet.
        let Some(after) = record.tenants.processes_after.get(machine) else { continue };
        result.checked += 1;
        match (before, after) {
            (None, _) => result.inconclusive.push(format!("the process of {machine} was not found before the attacks")),
            (Some(_), None) => result.violations.push(format!("the process of {machine} has ended")),
            (Some(before), Some(after)) if before != after => {
                result.violations.push(format!("{machine} has restarted"))
            }
            _ => {}
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::history::{StartupSample, TenantObservations};

    fn counts(judge: fn(&History) -> Findings, tenants: TenantObservations) -> [usize; 3] {
        let result = judge(&History { tenants, ..History::default() });
        [result.checked, result.violations.len(), result.inconclusive.len()]
    }

    #[test]
    fn a_slow_or_missing_start_is_found() {
        let check = |hostile_objects, starts: &[(u64, bool)]| {
            let start = |&(seconds, is_ready): &(u64, bool)| StartupSample {
                waited: seconds * 1_000_000,
                is_ready,
                ..StartupSample::default()
            };
            let pod_starts = starts.iter().map(start).collect();
            counts(
                pods_start_in_time,
                TenantObservations { hostile_objects, pod_starts, ..TenantObservations::default() },
            )
        };
        assert_eq!(check(1, &[(30, true), (10, true), (2, false)]), [1, 0, 0]);
        assert_eq!(check(1, &[(1, true), (11, true), (60, false)]), [1, 2, 0]);
        assert_eq!(check(0, &[(1, true), (1, true)]), [1, 0, 1]);
    }

    #[test]
    fn a_process_that_ended_or_restarted_is_found() {
        let check = |before: Option<&str>, after: Option<&str>| {
            let [processes_before, processes_after] =
                [before, after].map(|process| [("node-1".to_owned(), process.map(str::to_owned))].into());
            counts(
                no_process_restarts,
                TenantObservations { processes_before, processes_after, ..TenantObservations::default() },
            )
        };
        assert_eq!(check(Some("7 100"), Some("7 100")), [1, 0, 0]);
        assert_eq!(check(Some("7 100"), Some("7 900")), [1, 1, 0]);
        assert_eq!(check(Some("7 100"), None), [1, 1, 0]);
        assert_eq!(check(None, None), [1, 0, 1]);
    }

    #[test]
    fn processes_are_not_compared_before_the_run_ends() {
        let processes_before = [("node-1".to_owned(), Some("7 100".to_owned()))].into();
        let tenants = TenantObservations { processes_before, ..TenantObservations::default() };
        assert_eq!(counts(no_process_restarts, tenants), [0, 0, 0]);
    }
}
