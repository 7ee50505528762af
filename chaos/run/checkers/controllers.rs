//! Reports the verdicts of `crate::controllers::check_converged` on the workloads in the final state, and on the Jobs
//! that completed earlier.

use super::Findings;
use crate::run::history::History;

/// Checks the objects of one resource, such as `daemonsets`.
pub fn check_resource(record: &History, resource: &str) -> Findings {
    let at_end = record.final_state.workloads.get(resource).into_iter().flatten();
    let verdicts = Vec::from_iter(at_end.chain(record.completed_jobs.values().filter(|_| resource == "jobs")));
    let violations = verdicts.iter().copied().flatten().cloned().collect();
    Findings { checked: verdicts.len(), violations, ..Findings::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdicts_count_for_their_own_resource() {
        let mut record = History::default();
        record.final_state.workloads.insert("daemonsets", vec![None, Some("wrong".into())]);
        record.completed_jobs.insert("task".into(), Some("wrong".into()));
        for (resource, expected) in [("daemonsets", (2, 1)), ("jobs", (1, 1)), ("statefulsets", (0, 0))] {
            let found = check_resource(&record, resource);
            assert_eq!((found.checked, found.violations.len()), expected, "{resource}");
        }
    }
}
