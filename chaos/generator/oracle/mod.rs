//! Judges a run: no acknowledged record is lost ([`records`]), a failover is no worse than doing nothing ([`harm`]), it
//! is quick and moves the traffic ([`traffic`]), planned work is no worse than a power cut ([`planned`]), a removed
//! machine stays idle ([`removal`]), and the cluster settles ([`settling`]).

mod faults;
mod harm;
mod planned;
mod records;
mod removal;
pub(super) mod settling;
#[cfg(test)]
mod tests;
mod traffic;

use std::fmt;
use std::time::Duration;

use super::{Application, History, Plan};

const DATA: &str = "no acknowledged record is lost";
const ONCE: &str = "nothing runs twice that must not";
const REMOVED: &str = "a removed machine runs nothing that was given to another";
const SERVING: &str = "a serving pod is stopped only when another serves in its place";
const TRAFFIC: &str = "an application that serves gets traffic";
const FAILOVER: &str = "pods leave a dead machine in time";
const CHURN: &str = "the number of new pods is bounded";
const MEMORY: &str = "a flapping machine is judged unsteady";
const BLAME: &str = "a sound machine is not judged unsteady";
const SETTLES: &str = "the cluster settles";
const WRITER: &str = "two pods with one name or claim never run at once on a node";
const GRACE: &str = "a pod gets its own grace period";
const FORCED: &str = "a pod that is deleted by force is gone in seconds";
const RETURNS: &str = "what would return after a power cut returns";
const ORDER: &str = "a reboot goes on only when the last machine serves";
const STATUS: &str = "the status shows what is wrong";
const ACCEPTS: &str = "a command succeeds on a sound cluster";

/// What a runner adds to the time limits, which are those of idle machines with default settings.
#[derive(Clone, Copy, Debug, Default)]
pub struct Margins {
    /// For busy cores and slow observations. It is always added.
    pub load: Duration,
    /// For elections. It is added wherever the leader may have changed.
    pub election: Duration,
}

/// Judges one application. Each `find_` method describes the first violation of its invariant.
struct Judge<'a> {
    plan: &'a Plan,
    history: &'a History,
    application: &'a Application,
    margins: Margins,
}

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
pub fn check(plan: &Plan, history: &History, margins: Margins) -> Vec<Violation> {
    let mut found = Vec::new();
    for application in &plan.applications {
        if application.hog.is_none() {
            let judge = Judge { plan, history, application, margins };
            found.push((WRITER, judge.find_second_writer()));
            found.push((DATA, judge.find_lost_records()));
            found.push((ONCE, judge.find_overlap()));
            found.push((REMOVED, judge.find_pod_on_removed_machine()));
            found.push((SERVING, judge.find_needless_stop()));
            found.push((TRAFFIC, judge.find_missing_traffic()));
            found.push((FAILOVER, judge.find_late_failover()));
            found.push((GRACE, judge.find_early_kill()));
            found.push((FORCED, judge.find_late_kill()));
            found.push((RETURNS, judge.find_missing_return()));
            found.push((ORDER, judge.find_hasty_reboot()));
            found.push((STATUS, judge.find_false_status()));
        }
        found.push((CHURN, settling::find_churn(plan, history, application)));
    }
    found.push((ACCEPTS, planned::find_needless_refusal(history)));
    found.push((MEMORY, settling::find_forgotten_flapping(plan, history)));
    found.push((BLAME, settling::find_false_blame(plan, history)));
    found.push((SETTLES, settling::find_unrest(plan, history)));
    found.into_iter().filter_map(|(invariant, details)| Some(Violation { invariant, details: details? })).collect()
}
