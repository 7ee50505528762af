//! Judges a run: a failover is no worse than doing nothing ([`harm`]), and the cluster settles ([`settling`]).

mod harm;
pub(super) mod settling;
#[cfg(test)]
mod tests;

use std::fmt;

use super::{History, Plan};

const DATA: &str = "a pod keeps its local data";
const ONCE: &str = "nothing runs twice that must not";
const SERVING: &str = "a serving pod is stopped only when another serves in its place";
const CHURN: &str = "the number of new pods is bounded";
const MEMORY: &str = "a flapping machine is judged unsteady";
const BLAME: &str = "a sound machine is not judged unsteady";
const SETTLES: &str = "the cluster settles";

/// A broken invariant.
#[derive(Clone, Debug, PartialEq)]
pub struct Violation {
    /// The name of the invariant, which has no colon.
    pub invariant: &'static str,
    /// What broke it, and when.
    pub details: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}: {}", self.invariant, self.details)
    }
}

/// Returns the violations in a run of the plan: the first of each invariant and application.
pub fn check(plan: &Plan, history: &History) -> Vec<Violation> {
    let mut found = Vec::new();
    for application in &plan.applications {
        if application.hog.is_none() {
            let judge = harm::Judge { plan, history, application };
            found.push((DATA, judge.find_lost_data()));
            found.push((ONCE, judge.find_overlap()));
            found.push((SERVING, judge.find_needless_stop()));
        }
        found.push((CHURN, settling::find_churn(plan, history, application)));
    }
    found.push((MEMORY, settling::find_forgotten_flapping(plan, history)));
    found.push((BLAME, settling::find_false_blame(plan, history)));
    found.push((SETTLES, settling::find_unrest(plan, history)));
    found.into_iter().filter_map(|(invariant, details)| Some(Violation { invariant, details: details? })).collect()
}
