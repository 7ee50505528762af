//! The gate for everything that stops a healthy pod of hactl's own accord. It asks for a second witness and a real
//! gain, and limits the disruption of the whole cluster. **Its rules are in `rules.rs`.** The rest reads their facts.
//!
//! | Disruption | Check |
//! |---|---|
//! | the release of a failed node for replacement and eviction | `Limiter`, in `release.rs` |
//! | the eviction of a pod that still serves there | `check_eviction` |
//! | the end of a move, to a stand-in or for rebalancing | [`check_move`] |
//! | the choice between an original and a stand-in that has a node | `is_proven_alive` |
//! | descheduling without overlap | `check_optimization` |
//! | the next node for a pod that has exhausted one | `back_off` |
//!
//! What users order does not pass it: a drain, a scale-down, their own `NoExecute` taints, preemption and a pod's own
//! limits.

pub(crate) mod back_off;
mod release;
mod rules;
#[cfg(test)]
mod tests;

pub use problem::disruption::Refusal;
use state::{Key, Record, State};

pub(crate) use self::release::{Failures, Limiter, booting_since_ms, released_since_ms};
pub(crate) use self::rules::{Release, ReleaseStep, is_mass_failure};
use crate::ReconcileContext;
use crate::failover::clock::Clock;
use crate::failover::fence::lease;
use crate::failover::health::evidence::Evidence;
use crate::failover::health::{Health, Verdict, taints};
use crate::failover::timing::{self, FAILURE_RETENTION};
use crate::object::header::PodHeader;
use crate::object::query;

/// The message of the Event about a pod that [`check_eviction`] keeps.
pub(crate) const KEPT_MESSAGE: &str = "The pod is not evicted: it still serves, and nothing could take its place";

/// Decides whether a pod is evicted whose toleration of its node's failure has ended. `reserve` is called only for a
/// pod that serves, and returns whether it has reserved room for the pod on another node.
///
/// # Errors
/// Fails if the pod is known to serve, and has no controller or fits on no other node.
pub(crate) fn check_eviction(node: &Record, pod: &Record, reserve: impl FnOnce() -> bool) -> Result<(), Refusal> {
    let eviction = rules::Eviction {
        is_ordered: taints::is_out_of_service(node) || lease::duration(pod).is_some(),
        is_serving: is_serving(node, pod),
        has_controller: query::controller_of(pod).is_some(),
    };
    eviction.check(reserve)
}

/// Returns whether a pod of a failed node is known to serve, by its kubelet's report or the probes of other nodes.
pub(crate) fn is_serving(node: &Record, pod: &Record) -> bool {
    is_ready(pod) && rules::is_observed(Verdict::of(node).health, Evidence::of(node))
}

/// Decides whether the pod `original` may be stopped because the pod `successor` serves in its place. The cost is
/// constant.
///
/// # Errors
/// Fails unless both the successor and its node are Ready, and that node is steady and no worse than the original's.
pub fn check_move(state: &State, original: &Record, successor: &Record) -> Result<(), Refusal> {
    let from = verdict(state, &original.header.node);
    let to = verdict(state, &successor.header.node);
    rules::check_move(from, to, is_ready(successor))
}

/// Returns whether a pod could gain by a move between the named nodes, as far as their health is concerned.
pub(crate) fn may_gain(state: &State, from: &str, to: &str) -> bool {
    rules::may_gain(verdict(state, from), verdict(state, to))
}

/// Returns whether the named node has just sent a heartbeat. Its Node stays Ready for the grace period after a failure,
/// which is too stale for a step that cannot be undone.
pub(crate) fn is_proven_alive(node: &str, cx: &ReconcileContext, clock: &mut Clock) -> bool {
    rules::is_proven_alive(cx.heartbeats.heartbeat_age(node), clock)
}

/// Decides whether pods may be stopped before their replacements exist, only to improve their placement or the cost.
/// The caller has simulated the gain and has waited for it to last. `now_ms` is in Unix milliseconds. This reads all
/// Nodes, so it is for periodic work.
///
/// # Errors
/// Fails while a failover may need the capacity.
pub(crate) fn check_optimization(state: &State, now_ms: i64) -> Result<(), Refusal> {
    let retention_ms = timing::millis(FAILURE_RETENTION).unsigned_abs();
    Failures::count(state, |_, since_ms| now_ms.abs_diff(since_ms) < retention_ms).census.check_optimization()
}

fn is_ready(pod: &Record) -> bool {
    let header = PodHeader::new(pod);
    header.is_active() && header.is_ready()
}

/// Returns the verdict on a node. One without a Node object is down.
fn verdict(state: &State, node: &str) -> Verdict {
    let missing = Verdict { health: Health::Down, is_unsteady: false };
    state.get(&Key::node(node)).map_or(missing, |node| Verdict::of(node))
}
