//! Lifeguard's rule: an observer that has lost most of the others is more likely at fault than they are.

use std::time::Duration;

/// How long a silent machine keeps its endpoints while its observers doubt themselves. It is Kubernetes'
/// `node-monitor-grace-period`.
pub const DOUBT_PERIOD: Duration = Duration::from_secs(50);

/// Returns whether an observer that has lost `lost` of the `others` that it watches must doubt itself first.
pub fn doubts_itself(lost: usize, others: usize) -> bool {
    if state::mutants::is_chosen("observer-never-doubts") {
        return false;
    }
    problem::damping::is_most(lost, others)
}
