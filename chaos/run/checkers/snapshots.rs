//! Checks that a run with a small Raft log has tested what it is for: masters that catch up by a snapshot.

use super::Findings;
use crate::run::history::History;

/// Counts the snapshots that masters installed after the first fault. Masters that join at the start do not count.
pub fn count_installed_snapshots(record: &History) -> Findings {
    let installed = record.installed_snapshots.iter().filter(|at| **at >= record.faults_from);
    Findings { checked: installed.count(), ..Findings::default() }
}

#[cfg(test)]
mod tests {
    use super::super::check_all;
    use super::*;
    use crate::run::history::RunConfig;
    use crate::run::nemeses::LAG;

    #[test]
    fn a_run_with_a_small_log_needs_a_snapshot_after_its_first_fault() {
        for (nemesis, installed_snapshots, passes) in
            [(LAG, vec![5, 15], true), (LAG, vec![5], false), (LAG, vec![], false), ("kill", vec![], true)]
        {
            let intended = RunConfig { nemeses: vec![nemesis], ..RunConfig::default() };
            let record = History { intended, installed_snapshots, faults_from: 10, ..History::default() };
            let verdict =
                check_all(&record).into_iter().find(|verdict| verdict.unit == "snapshots").expect("a verdict");
            assert_eq!(verdict.passed(), passes, "{nemesis}: {:?}", record.installed_snapshots);
        }
    }
}
