//! Decides whether a pod that was lost, the *original*, or its stand-in stays. It is pure; `facts` reads its input.
//!
//! Either may be deleted, because `overlap` allows no other pair. The original *should leave* if its machine is
//! unsteady, and the stand-in's is not. The first row that applies counts.
//!
//! | Situation | Step |
//! |---|---|
//! | the original should leave, and the stand-in serves | keep the stand-in |
//! | its machine is away | wait, until `fate` evicts the original |
//! | it returned 300 s ago, is not Ready, and the stand-in serves | keep the stand-in |
//! | it returned 300 s ago | keep the original, whatever a PodDisruptionBudget says |
//! | the stand-in has no node, or the original is Ready and no Service selects it | keep the original |
//! | the original should leave | wait |
//! | the original has served for 10 s, and needs no more time to warm up | keep the original |
//! | any other | wait |
//!
//! A container without a probe is Ready at once, so it counts as serving only after 60 s of warming up. An original
//! needs that time only if it has restarted since its stand-in was created, and the stand-in is Ready.
//!
//! If the stand-in has a node, `Replica::resolve` also needs a fresh heartbeat from the machine of the pod that stays.

use std::fmt;
use std::time::Duration;

use crate::failover::clock::Clock;
use crate::failover::health::{Health, Verdict};
use crate::failover::timing::{MAX_OVERLAP, SETTLE_TIME, WARM_UP_TIME};

/// An original, its stand-in, and their workload. Times are in Unix milliseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Facts {
    /// The verdict on the original's machine.
    pub home: Verdict,
    /// When the original was marked as returned, or `None` while it is lost.
    pub returned_ms: Option<i64>,
    pub original: Readiness,
    pub stand_in: StandIn,
    /// Whether a Service selects the original.
    pub has_service: bool,
    /// The workload's `minReadySeconds`.
    pub min_ready: Duration,
}

/// The stand-in of an original.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StandIn {
    pub created_ms: i64,
    pub has_node: bool,
    pub is_on_unsteady_node: bool,
    /// Whether the gate allows the move to it, and its probes are known where they matter.
    pub may_take_over: bool,
    pub readiness: Readiness,
}

/// How far a pod has started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Readiness {
    pub is_ready: bool,
    /// The transition time of its Ready condition, if that is true and has one.
    pub since_ms: Option<i64>,
    /// When its last container without a readiness or startup probe started, or `None` if all have such a probe.
    pub unprobed_start_ms: Option<i64>,
}

impl Readiness {
    /// Returns whether the pod has been Ready for `min_ready`. Upstream: `IsPodAvailable`.
    fn is_available(self, min_ready: Duration, clock: &mut Clock) -> bool {
        self.is_ready && (min_ready.is_zero() || clock.has_passed(min_ready, self.since_ms.unwrap_or(0)))
    }

    /// Returns whether the containers that have no probe can be taken to serve.
    fn is_warm(self, clock: &mut Clock) -> bool {
        self.unprobed_start_ms.is_none_or(|start_ms| clock.has_passed(WARM_UP_TIME, start_ms))
    }
}

/// The pod that remains. Its ReplicaSet deletes the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Survivor {
    /// The original, once a PodDisruptionBudget can do without the stand-in.
    Original,
    /// The original, even if a PodDisruptionBudget still needs the stand-in.
    OverdueOriginal,
    StandIn,
}

/// Why both pods stay for now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    Away,
    Leaving,
    Settling,
    WarmingUp,
    Unreadable,
}

/// Formats the reason as a clause about the original.
impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Away => f.write_str("its node is not Ready"),
            Self::Leaving => f.write_str("its node is unsteady, so it is deleted once the stand-in serves"),
            Self::Settling => write!(f, "it has not yet served for {} s", SETTLE_TIME.as_secs()),
            Self::WarmingUp => {
                write!(f, "a container without a readiness probe has not yet run for {} s", WARM_UP_TIME.as_secs())
            }
            Self::Unreadable => f.write_str("it is unreadable"),
        }
    }
}

/// Returns the pod that remains.
///
/// # Errors
/// Returns why both stay for now.
pub(crate) fn decide(facts: &Facts, clock: &mut Clock) -> Result<Survivor, Wait> {
    let Facts { home, original, stand_in, .. } = *facts;
    let should_leave = home.is_unsteady && !stand_in.is_on_unsteady_node;
    if should_leave && stand_in_serves(facts, clock) {
        return Ok(Survivor::StandIn);
    }

    let Some(returned_ms) = facts.returned_ms else { return Err(Wait::Away) };
    let is_home_ready = home.health <= Health::Degraded;
    if !is_home_ready && !original.is_ready {
        return Err(Wait::Away);
    }

    if clock.has_passed(MAX_OVERLAP, returned_ms) {
        if !original.is_ready && stand_in_serves(facts, clock) {
            return Ok(Survivor::StandIn);
        }
        return Ok(Survivor::OverdueOriginal);
    }
    // An overlap protects only the clients of a Service. Any other pod would do its work twice.
    if !stand_in.has_node || (original.is_ready && !facts.has_service) {
        return Ok(Survivor::Original);
    }
    if should_leave {
        return Err(Wait::Leaving);
    }

    let has_settled = is_home_ready
        && original.is_available(facts.min_ready, clock)
        && clock.has_passed(SETTLE_TIME, returned_ms)
        && clock.has_passed(SETTLE_TIME, original.since_ms.unwrap_or(returned_ms));
    let has_restarted = original.unprobed_start_ms.is_some_and(|start_ms| start_ms >= stand_in.created_ms);
    let is_colder = has_restarted && stand_in.readiness.is_ready && !original.is_warm(clock);
    if !has_settled {
        return Err(Wait::Settling);
    }
    if is_colder {
        return Err(Wait::WarmingUp);
    }
    Ok(Survivor::Original)
}

/// Returns whether the stand-in can take the original's place for good. Only the clients of a Service need it warm.
fn stand_in_serves(facts: &Facts, clock: &mut Clock) -> bool {
    let StandIn { readiness, may_take_over, .. } = facts.stand_in;
    readiness.is_available(facts.min_ready, clock) && may_take_over && (!facts.has_service || readiness.is_warm(clock))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVING: Readiness = Readiness { is_ready: true, since_ms: Some(-500_000), unprobed_start_ms: None };
    const STARTING: Readiness = Readiness { is_ready: false, since_ms: None, unprobed_start_ms: None };
    const STAND_IN: StandIn = StandIn {
        created_ms: -100_000,
        has_node: true,
        is_on_unsteady_node: false,
        may_take_over: true,
        readiness: SERVING,
    };
    /// A serving pod whose machine returned at time 0.
    const RETURNED: Facts = Facts {
        home: Verdict { health: Health::Degraded, is_unsteady: false },
        returned_ms: Some(0),
        original: SERVING,
        stand_in: STAND_IN,
        has_service: true,
        min_ready: Duration::ZERO,
    };
    const UNSTEADY: Facts = Facts { home: Verdict { health: Health::Healthy, is_unsteady: true }, ..RETURNED };
    const BROKEN: Facts = Facts { original: STARTING, ..RETURNED };

    fn with_stand_in(readiness: Readiness, facts: Facts) -> Facts {
        Facts { stand_in: StandIn { readiness, ..facts.stand_in }, ..facts }
    }

    fn started_at(seconds: i64) -> Readiness {
        Readiness { unprobed_start_ms: Some(seconds * 1000), ..SERVING }
    }

    #[track_caller]
    fn check(facts: Facts, seconds: i64, expected: Result<Survivor, Wait>) {
        assert_eq!(decide(&facts, &mut Clock::at(seconds * 1000)), expected);
    }

    /// Checks that both pods stay until exactly this time, and that the clock asks to be woken then.
    #[track_caller]
    fn check_change(facts: Facts, seconds: i64, before: Wait, after: Survivor) {
        let mut clock = Clock::at(seconds * 1000 - 1);
        assert_eq!(decide(&facts, &mut clock), Err(before));
        assert_eq!(clock.wait(), Some(Duration::from_millis(1)));
        check(facts, seconds, Ok(after));
    }

    #[test]
    fn a_pod_leaves_an_unsteady_machine_once_its_stand_in_serves() {
        check(UNSTEADY, 0, Ok(Survivor::StandIn));
        check(Facts { returned_ms: None, ..UNSTEADY }, 0, Ok(Survivor::StandIn));
        check(with_stand_in(STARTING, UNSTEADY), 20, Err(Wait::Leaving));
        check(Facts { stand_in: StandIn { may_take_over: false, ..STAND_IN }, ..UNSTEADY }, 20, Err(Wait::Leaving));
        check_change(with_stand_in(started_at(0), UNSTEADY), 60, Wait::Leaving, Survivor::StandIn);
        check(with_stand_in(started_at(0), Facts { has_service: false, ..UNSTEADY }), 0, Ok(Survivor::StandIn));

        let no_better = StandIn { is_on_unsteady_node: true, ..STAND_IN };
        check(Facts { stand_in: no_better, ..UNSTEADY }, 20, Ok(Survivor::Original));
    }

    #[test]
    fn both_pods_stay_while_the_machine_is_away() {
        let silent = Verdict { health: Health::Silent, is_unsteady: false };
        check(Facts { returned_ms: None, ..RETURNED }, 1000, Err(Wait::Away));
        check(Facts { home: silent, ..BROKEN }, 1000, Err(Wait::Away));
        check(Facts { home: silent, ..RETURNED }, 20, Err(Wait::Settling));
    }

    #[test]
    fn an_overlap_ends_five_minutes_after_the_return() {
        check_change(BROKEN, 300, Wait::Settling, Survivor::StandIn);
        check(with_stand_in(STARTING, BROKEN), 300, Ok(Survivor::OverdueOriginal));
        check(RETURNED, 300, Ok(Survivor::OverdueOriginal));
    }

    #[test]
    fn a_stand_in_that_protects_no_client_goes_at_once() {
        check(Facts { stand_in: StandIn { has_node: false, ..STAND_IN }, ..BROKEN }, 0, Ok(Survivor::Original));
        check(Facts { has_service: false, ..RETURNED }, 0, Ok(Survivor::Original));
        check(Facts { has_service: false, ..BROKEN }, 0, Err(Wait::Settling));
    }

    #[test]
    fn a_stand_in_stays_until_its_original_serves() {
        let ready_later = Facts { original: Readiness { since_ms: Some(5_000), ..SERVING }, ..RETURNED };
        check_change(RETURNED, 10, Wait::Settling, Survivor::Original);
        check_change(ready_later, 15, Wait::Settling, Survivor::Original);
        check_change(
            Facts { min_ready: Duration::from_secs(20), ..ready_later },
            25,
            Wait::Settling,
            Survivor::Original,
        );

        let rebooted = Facts { original: started_at(0), ..RETURNED };
        check_change(rebooted, 60, Wait::WarmingUp, Survivor::Original);
        check(with_stand_in(STARTING, rebooted), 10, Ok(Survivor::Original));
        check(Facts { stand_in: StandIn { created_ms: 1, ..STAND_IN }, ..rebooted }, 10, Ok(Survivor::Original));
        assert_eq!(Wait::Settling.to_string(), "it has not yet served for 10 s");
    }
}
