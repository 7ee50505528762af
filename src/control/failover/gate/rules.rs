//! The rules of the gate. They are pure, and each fills in a [`Proposal`], which passes only if all three answers are
//! yes. A node under pressure applies the same type alone.
//!
//! | Disruption | Is it confirmed? | Does it help? | Is it within the limit? |
//! |---|---|---|---|
//! | release for evictions | it is no mass failure | a node is Ready | by default 5 nodes in 10 s |
//! | release for stand-ins only | the node is Down | a node is Ready | the same |
//! | eviction of a serving pod | by the release | a replacement would fit | by the release |
//! | end of a move | the successor and its node are Ready | see [`may_gain`] | it frees capacity |
//! | optimization | by the caller | by the caller | at most 10 % of the nodes have failed |
//!
//! In a *mass failure*, at least 55 % of the nodes have failed, for at least three causes. A whole zone is one cause.

use std::time::Duration;

use problem::disruption::{Proposal, Refusal};

use crate::failover::clock::Clock;
use crate::failover::health::evidence::Evidence;
use crate::failover::health::{Health, Verdict};
use crate::failover::timing::{LATE_AFTER, MAX_PROOF_AGE, PROOF_POLL};

/// This many independent failures with this share of the nodes suggest that the observer is cut off. Upstream:
/// `--unhealthy-zone-threshold`.
const MASS_FAILURES: usize = 3;
const MASS_FAILURE_PERCENT: usize = 55;
/// Disruptions that can wait do so while more than this share of the nodes is failing over.
const CALM_PERCENT: usize = 10;

fn decide(proposal: Proposal) -> Result<(), Refusal> {
    if state::mutants::is_chosen("gate-is-open") { Ok(()) } else { proposal.check() }
}

/// Returns whether so many nodes have `failed`, beside the `ready` ones, that the network is more likely at fault.
/// Among the `causes`, a whole zone counts once.
pub(crate) fn is_mass_failure(causes: usize, failed: usize, ready: usize) -> bool {
    causes >= MASS_FAILURES && failed * 100 >= (failed + ready) * MASS_FAILURE_PERCENT
}

/// What the gate allows for the pods of a failed node. The Node stores it until it is Ready again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Release {
    /// Nothing: the node's taint has no effect.
    Held,
    /// Stand-ins, while evictions are halted. The Node has the taint `hactl.io/replaceable`.
    StandIns,
    /// Stand-ins and evictions. The Node has an annotation with the time from which tolerations count.
    Evictions,
}

/// A change of a node's [`Release`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReleaseStep {
    AllowStandIns,
    AllowEvictions,
    /// Withdraw the release for evictions. If they resume, each pod gets its whole toleration again.
    HaltEvictions,
}

/// The numbers of nodes in the whole cluster. Zones only explain why several nodes fail together.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Census {
    pub ready: usize,
    /// Those that are not Ready and still have pods, or were released for evictions recently.
    pub failed: usize,
    /// The number of failures, in which a zone that is down as a whole counts once.
    pub causes: usize,
}

impl Census {
    /// Decides whether pods may be evicted from failed nodes at all.
    ///
    /// # Errors
    /// Fails if no node is Ready, or if so many have failed that the observer may be at fault.
    pub fn check_evictions(self) -> Result<(), Refusal> {
        self.check_release(!is_mass_failure(self.causes, self.failed, self.ready), true)
    }

    fn check_release(self, is_confirmed: bool, is_within_limit: bool) -> Result<(), Refusal> {
        decide(Proposal { is_confirmed, helps: self.ready > 0, is_within_limit })
    }

    /// Returns how the release of a failed node changes, if it does.
    pub fn release(self, current: Release, health: Health, is_within_rate: bool) -> Option<ReleaseStep> {
        let is_halted = self.check_evictions().is_err();
        // Stand-ins displace nothing, so the number of failures does not matter for them.
        let is_confirmed = !is_halted || health == Health::Down;
        let is_allowed = self.check_release(is_confirmed, is_within_rate).is_ok();
        match current {
            Release::Evictions if is_halted => Some(ReleaseStep::HaltEvictions),
            Release::Held | Release::StandIns if is_allowed && !is_halted => Some(ReleaseStep::AllowEvictions),
            Release::Held if is_allowed => Some(ReleaseStep::AllowStandIns),
            Release::Held | Release::StandIns | Release::Evictions => None,
        }
    }

    /// Decides whether pods may be stopped only to improve their placement or the cost.
    ///
    /// # Errors
    /// Fails while a failover may need the capacity.
    pub fn check_optimization(self) -> Result<(), Refusal> {
        let failed_percent = self.failed * 100 / (self.ready + self.failed).max(1);
        decide(Proposal { is_confirmed: true, helps: true, is_within_limit: failed_percent <= CALM_PERCENT })
    }
}

/// A pod of a released node whose toleration has ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct Eviction {
    /// Whether a user has asked for it: by the taint `out-of-service`, or by opting in to a fencing lease.
    pub is_ordered: bool,
    pub is_serving: bool,
    pub has_controller: bool,
}

impl Eviction {
    /// Decides whether the pod is evicted. `reserve` returns whether it has reserved room for a replacement.
    ///
    /// # Errors
    /// Fails if the pod serves, and nothing could take its place.
    pub fn check(self, reserve: impl FnOnce() -> bool) -> Result<(), Refusal> {
        if self.is_ordered || !self.is_serving {
            return Ok(());
        }
        decide(Proposal { is_confirmed: true, helps: self.has_controller && reserve(), is_within_limit: true })
    }
}

/// Returns whether the readiness of a node's pods is current, by its kubelet's report or the probes of other nodes.
pub(super) fn is_observed(health: Health, evidence: Option<Evidence>) -> bool {
    match health {
        Health::Healthy | Health::Degraded | Health::NotReady => true,
        Health::Silent => evidence == Some(Evidence::Serving),
        Health::Down => false,
    }
}

/// Decides whether a pod on the machine `from` may be stopped for its successor on the machine `to`.
///
/// # Errors
/// Fails unless both the successor and its node are Ready, and the move may gain something.
pub(super) fn check_move(from: Verdict, to: Verdict, is_successor_ready: bool) -> Result<(), Refusal> {
    let is_confirmed = is_successor_ready && to.health <= Health::Degraded;
    decide(Proposal { is_confirmed, helps: may_gain(from, to), is_within_limit: true })
}

/// Returns whether the machine `to` is steady, and the machine `from` is unsteady or no healthier.
pub(super) fn may_gain(from: Verdict, to: Verdict) -> bool {
    !to.is_unsteady && (from.is_unsteady || to.health <= from.health)
}

/// Returns whether a heartbeat of this age proves that its machine is alive now.
pub(super) fn is_proven_alive(age: Option<Duration>, clock: &mut Clock) -> bool {
    match age {
        Some(age) if age <= MAX_PROOF_AGE => return true,
        Some(age) if age <= LATE_AFTER => clock.wake_after(PROOF_POLL),
        Some(_) | None => clock.wake_after(MAX_PROOF_AGE),
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn census(ready: usize, failed: usize) -> Census {
        Census { ready, failed, causes: failed }
    }

    #[test]
    fn evictions_halt_when_the_observer_may_be_at_fault() {
        for (census, expected) in [
            (census(1, 2), Ok(())),
            (census(2, 3), Err(Refusal::Unconfirmed)),
            (census(3, 3), Ok(())),
            (census(46, 54), Ok(())),
            (census(45, 55), Err(Refusal::Unconfirmed)),
            (Census { causes: 2, ..census(1, 9) }, Ok(())),
            (census(0, 1), Err(Refusal::NoGain)),
        ] {
            assert_eq!(census.check_evictions(), expected, "{census:?}");
        }
    }

    #[test]
    fn a_node_is_released_as_far_as_the_census_and_the_rate_allow() {
        use Release::{Evictions, Held, StandIns};
        use ReleaseStep::{AllowEvictions, AllowStandIns, HaltEvictions};

        let calm = census(9, 1);
        let halted = census(1, 9);
        for (census, current, health, is_within_rate, expected) in [
            (calm, Held, Health::Silent, true, Some(AllowEvictions)),
            (calm, Held, Health::Down, false, None),
            (calm, StandIns, Health::Down, true, Some(AllowEvictions)),
            (calm, Evictions, Health::Down, false, None),
            (halted, Held, Health::Down, true, Some(AllowStandIns)),
            (halted, Held, Health::Down, false, None),
            (halted, Held, Health::Silent, true, None),
            (halted, StandIns, Health::Down, true, None),
            (halted, Evictions, Health::Down, false, Some(HaltEvictions)),
            (census(0, 1), Held, Health::Down, true, None),
        ] {
            assert_eq!(census.release(current, health, is_within_rate), expected, "{census:?} {current:?} {health:?}");
        }
    }

    #[test]
    fn optimizations_wait_for_a_calm_cluster() {
        assert_eq!(census(0, 0).check_optimization(), Ok(()));
        assert_eq!(census(18, 2).check_optimization(), Ok(()));
        assert_eq!(census(16, 2).check_optimization(), Err(Refusal::OverLimit));
    }

    #[test]
    fn a_serving_pod_is_evicted_only_by_order_or_for_a_replacement() {
        let serving = Eviction { is_ordered: false, is_serving: true, has_controller: true };
        let never = || unreachable!("no room is needed");
        assert_eq!(serving.check(|| true), Ok(()));
        assert_eq!(serving.check(|| false), Err(Refusal::NoGain));
        assert_eq!(Eviction { has_controller: false, ..serving }.check(never), Err(Refusal::NoGain));
        assert_eq!(Eviction { is_ordered: true, ..serving }.check(never), Ok(()));
        assert_eq!(Eviction { is_serving: false, ..serving }.check(never), Ok(()));

        assert!(is_observed(Health::NotReady, None));
        assert!(is_observed(Health::Silent, Some(Evidence::Serving)));
        assert!(!is_observed(Health::Silent, Some(Evidence::Missing)));
        assert!(!is_observed(Health::Down, Some(Evidence::Serving)));
    }

    #[test]
    fn a_move_ends_only_on_a_machine_that_is_no_worse() {
        let steady = |health| Verdict { health, is_unsteady: false };
        let healthy = steady(Health::Healthy);
        let unsteady = Verdict { is_unsteady: true, ..healthy };
        for (from, to, is_ready, expected) in [
            (healthy, healthy, true, Ok(())),
            (healthy, healthy, false, Err(Refusal::Unconfirmed)),
            (healthy, steady(Health::Degraded), true, Err(Refusal::NoGain)),
            (unsteady, steady(Health::Degraded), true, Ok(())),
            (unsteady, unsteady, true, Err(Refusal::NoGain)),
            (steady(Health::Down), steady(Health::NotReady), true, Err(Refusal::Unconfirmed)),
        ] {
            assert_eq!(check_move(from, to, is_ready), expected, "{from:?} {to:?}");
        }
    }

    #[test]
    fn only_a_fresh_heartbeat_proves_life() {
        for (age_ms, wait_ms) in [
            (Some(1250), None),
            (Some(1251), Some(200)),
            (Some(3000), Some(200)),
            (Some(3001), Some(1250)),
            (None, Some(1250)),
        ] {
            let mut clock = Clock::at(0);
            assert_eq!(is_proven_alive(age_ms.map(Duration::from_millis), &mut clock), wait_ms.is_none());
            assert_eq!(clock.wait(), wait_ms.map(Duration::from_millis), "{age_ms:?}");
        }
    }
}
