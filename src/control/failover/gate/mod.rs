//! The gate for everything that stops a healthy pod of hactl's own accord. It asks for a second witness and a real
//! gain, and limits the disruption of the whole cluster. The rule itself is `problem::disruption`.
//!
//! | Disruption | Check |
//! |---|---|
//! | the release of a failed node for replacement and eviction | `Census::check_release` |
//! | the eviction of a pod that still serves there | `EvictionGate::check` |
//! | the end of a move, to a stand-in or for rebalancing | [`check_move`] |
//! | descheduling without overlap, and the drain of an idle cloud machine | `check_optimization` |
//! | the next node for a pod that has exhausted one | `back_off` |
//!
//! What users order does not pass it: a drain, their own `NoExecute` taints, preemption and a pod's own limits.

pub(crate) mod back_off;
mod census;
pub(crate) mod serving;
#[cfg(test)]
mod tests;

use problem::disruption::Proposal;
pub use problem::disruption::Refusal;
use state::{Key, Record, State};

pub(crate) use self::census::{Census, FAILURE_RETENTION_MS, check_optimization, is_mass_failure};
use crate::failover::health::{Health, Verdict};
use crate::object::header::PodHeader;

/// Decides whether the pod `original` may be stopped because the pod `successor` serves in its place. Such a move takes
/// no capacity away, so it counts against no limit. The cost is constant.
///
/// # Errors
/// Fails unless both the successor and its node are Ready, and that node is steady and no worse than the original's.
pub fn check_move(state: &State, original: &Record, successor: &Record) -> Result<(), Refusal> {
    let header = PodHeader::new(successor);
    let target = verdict(state, &successor.header.node);
    decide(Proposal {
        is_confirmed: header.is_active() && header.is_ready() && target.health <= Health::Degraded,
        helps: is_no_worse(target, verdict(state, &original.header.node)),
        is_within_limit: true,
    })
}

/// Returns whether a pod could gain by a move between the named nodes, as far as their health is concerned.
pub(crate) fn may_gain(state: &State, from: &str, to: &str) -> bool {
    is_no_worse(verdict(state, to), verdict(state, from))
}

fn decide(proposal: Proposal) -> Result<(), Refusal> {
    if state::mutants::is_chosen("gate-is-open") { Ok(()) } else { proposal.check() }
}

/// Returns the verdict on a node. One without a Node object is down.
fn verdict(state: &State, node: &str) -> Verdict {
    let missing = Verdict { health: Health::Down, is_unsteady: false };
    state.get(&Key::node(node)).map_or(missing, |node| Verdict::of(node))
}

fn is_no_worse(target: Verdict, source: Verdict) -> bool {
    !target.is_unsteady && (source.is_unsteady || target.health <= source.health)
}
