//! Decides what changes in a Node, from the findings about it and from what it records. Pure.
//!
//! | Observation | Node |
//! |---|---|
//! | silent after announcing a restart, and its pods are not down | stays Ready for `timing::RESTART_GRACE` |
//! | silent for longer than the grace period | all kubelet conditions are Unknown, as in Kubernetes |
//! | the same, while `storage_grace` lasts | Ready stays `True` for others, with the reason `NodeStatusLate` |
//! | the same, and not seen since all masters started | also gets the annotation `hactl.io/awaiting-boot` |
//! | not Ready, and its pods do not respond | also gets the annotation `hactl.io/pods-unreachable` |
//! | Unknown, and its pods are not unreachable | also gets the annotation `hactl.io/evidence`, once there is any |
//! | sends heartbeats again | gets back the conditions that the leader has replaced |
//!
//! **Invariant:** a lack of results changes nothing. A silent node keeps the reachability and evidence that it records.

use crate::failover::health::evidence::Evidence;
use crate::failover::health::suspects::Reachability;

/// Whether a node's heartbeats arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Heartbeat {
    /// The last one is within the grace period.
    Current,
    /// It is older, but the kubelet has announced a restart and still has time for that.
    Restarting,
    /// It is older, and nothing excuses that.
    Silent,
}

/// The Ready condition that a Node records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ready {
    True,
    False,
    /// The Node has no valid Ready condition.
    Missing,
    /// It is Unknown, and is not to be restored: the node is still silent, or the leader did not write it.
    Unknown,
    /// It is Unknown because the leader has replaced it, and has saved what the kubelet reported.
    Saved {
        was_ready: bool,
    },
}

/// The inputs of one decision.
#[derive(Clone, Copy, Debug)]
pub(super) struct Facts {
    pub heartbeat: Heartbeat,
    pub pods: Reachability,
    /// What the probes of other nodes show now.
    pub evidence: Option<Evidence>,
    /// Whether the node has sent no heartbeat since all masters started.
    pub is_unseen: bool,
    /// Whether storage systems are not yet to learn that the node is silent.
    pub has_storage_grace: bool,

    pub ready: Ready,
    /// Whether other clients still read an Unknown Ready condition as `True`.
    pub is_status_late: bool,
    /// Whether the Node records that its pods are unreachable.
    pub was_unreachable: bool,
    pub recorded_evidence: Option<Evidence>,
}

/// One write of a Node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Step {
    pub transition: Transition,
    pub unreachable: Change,
    /// The evidence that the Node records afterwards.
    pub evidence: Option<Evidence>,
}

/// What happens to the conditions of a Node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transition {
    Keep,
    /// Save the kubelet's conditions, and make them Unknown.
    MarkUnknown {
        has_storage_grace: bool,
        awaits_boot: bool,
    },
    /// Show other clients too that the Ready condition is Unknown.
    EndStorageGrace,
    /// Bring back the saved conditions.
    Restore {
        is_ready: bool,
    },
}

/// What happens to the annotation that says since when a Node's pods are unreachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Keep,
    Add,
    Remove,
}

/// Returns what changes in the Node, or `None` if it is up to date.
pub(super) fn decide(facts: &Facts) -> Option<Step> {
    let transition = facts.transition();
    let is_ready = match transition {
        Transition::Keep => facts.ready == Ready::True,
        Transition::MarkUnknown { .. } | Transition::EndStorageGrace => false,
        Transition::Restore { is_ready } => is_ready,
    };
    let is_down = !is_ready && facts.are_pods_unreachable();
    let unreachable = match (facts.was_unreachable, is_down) {
        (false, true) => Change::Add,
        (true, false) => Change::Remove,
        (false, false) | (true, true) => Change::Keep,
    };

    let step = Step { transition, unreachable, evidence: facts.next_evidence() };
    let unchanged = Step { transition: Transition::Keep, unreachable: Change::Keep, evidence: facts.recorded_evidence };
    if step == unchanged { None } else { Some(step) }
}

impl Facts {
    /// Returns whether the node's silence must be recorded. A restart excuses it only while the pods may still serve.
    pub(super) fn is_overdue(&self) -> bool {
        match self.heartbeat {
            Heartbeat::Current => false,
            Heartbeat::Restarting => self.pods == Reachability::Unreachable || self.evidence == Some(Evidence::Frozen),
            Heartbeat::Silent => true,
        }
    }

    fn transition(&self) -> Transition {
        match self.ready {
            Ready::True | Ready::False | Ready::Missing if self.is_overdue() => Transition::MarkUnknown {
                has_storage_grace: self.ready == Ready::True && self.has_storage_grace,
                awaits_boot: self.is_unseen,
            },
            Ready::Saved { was_ready } if self.heartbeat == Heartbeat::Current => {
                Transition::Restore { is_ready: was_ready }
            }
            Ready::Unknown | Ready::Saved { .. } if self.is_status_late && !self.has_storage_grace => {
                Transition::EndStorageGrace
            }
            Ready::True | Ready::False | Ready::Missing | Ready::Unknown | Ready::Saved { .. } => Transition::Keep,
        }
    }

    fn are_pods_unreachable(&self) -> bool {
        match self.pods {
            Reachability::Reachable => false,
            Reachability::Unreachable => true,
            Reachability::Inconclusive => self.was_unreachable,
        }
    }

    /// Returns the evidence to record. Only a silent node that is Unknown and not down has any.
    fn next_evidence(&self) -> Option<Evidence> {
        let is_silent_and_unknown = match self.ready {
            Ready::True | Ready::False => self.is_overdue(),
            Ready::Missing | Ready::Unknown | Ready::Saved { .. } => self.heartbeat != Heartbeat::Current,
        };
        if !is_silent_and_unknown || self.are_pods_unreachable() {
            return None;
        }
        // A frozen pod stops accepting connections when its listen queue is full.
        if self.recorded_evidence == Some(Evidence::Frozen) && self.evidence == Some(Evidence::Missing) {
            return Some(Evidence::Frozen);
        }
        self.evidence.or(self.recorded_evidence)
    }
}

#[cfg(test)]
mod tests {
    use super::Evidence::{Frozen, Missing, Serving};
    use super::Reachability::{Inconclusive, Reachable, Unreachable};
    use super::*;

    const HEALTHY: Facts = Facts {
        heartbeat: Heartbeat::Current,
        pods: Inconclusive,
        evidence: None,
        is_unseen: false,
        has_storage_grace: false,
        ready: Ready::True,
        is_status_late: false,
        was_unreachable: false,
        recorded_evidence: None,
    };
    const RESTARTING: Facts = Facts { heartbeat: Heartbeat::Restarting, ..HEALTHY };
    const SILENT: Facts = Facts { heartbeat: Heartbeat::Silent, ..HEALTHY };
    const UNKNOWN: Facts = Facts { ready: Ready::Unknown, ..SILENT };
    const LATE: Facts = Facts { is_status_late: true, ..UNKNOWN };
    const DOWN: Facts = Facts { was_unreachable: true, ..UNKNOWN };
    const FROZEN: Facts = Facts { recorded_evidence: Some(Frozen), ..UNKNOWN };
    const RETURNED: Facts = Facts { ready: Ready::Saved { was_ready: true }, ..HEALTHY };

    const KEEP: Step = Step { transition: Transition::Keep, unreachable: Change::Keep, evidence: None };
    const MARK: Step = mark(false, false);

    const fn mark(has_storage_grace: bool, awaits_boot: bool) -> Step {
        Step { transition: Transition::MarkUnknown { has_storage_grace, awaits_boot }, ..KEEP }
    }

    fn restore(is_ready: bool) -> Step {
        Step { transition: Transition::Restore { is_ready }, ..KEEP }
    }

    #[test]
    fn each_observation_leads_to_its_step() {
        let add = |step: Step| Some(Step { unreachable: Change::Add, ..step });
        let remove = |step: Step| Some(Step { unreachable: Change::Remove, ..step });
        let record = |evidence: Evidence, step: Step| Some(Step { evidence: Some(evidence), ..step });
        let not_ready = Facts { ready: Ready::False, ..HEALTHY };
        let stored = Facts { has_storage_grace: true, ..SILENT };
        let was_not_ready = Facts { ready: Ready::Saved { was_ready: false }, ..HEALTHY };
        for (case, facts, expected) in [
            ("healthy", HEALTHY, None),
            ("a Ready node is never down", Facts { pods: Unreachable, ..HEALTHY }, None),
            ("a restart", RESTARTING, None),
            ("a restart with serving pods", Facts { evidence: Some(Serving), ..RESTARTING }, None),
            ("a restart with dead pods", Facts { pods: Unreachable, ..RESTARTING }, add(MARK)),
            ("a restart that freezes", Facts { evidence: Some(Frozen), ..RESTARTING }, record(Frozen, MARK)),
            ("silent", SILENT, Some(MARK)),
            ("silent without a condition", Facts { ready: Ready::Missing, ..SILENT }, Some(MARK)),
            ("still silent", UNKNOWN, None),
            ("the storage grace begins", stored, Some(mark(true, false))),
            ("it needs a Ready node", Facts { ready: Ready::False, ..stored }, Some(MARK)),
            ("it lasts", Facts { has_storage_grace: true, ..LATE }, None),
            ("it ends", LATE, Some(Step { transition: Transition::EndStorageGrace, ..KEEP })),
            ("perhaps booting", Facts { is_unseen: true, ..SILENT }, Some(mark(false, true))),
            ("dead", Facts { pods: Unreachable, ..SILENT }, add(MARK)),
            ("not Ready with dead pods", Facts { pods: Unreachable, ..not_ready }, add(KEEP)),
            ("down without new results", DOWN, None),
            ("the pods answer again", Facts { pods: Reachable, ..DOWN }, remove(KEEP)),
            ("the first evidence", Facts { evidence: Some(Serving), ..UNKNOWN }, record(Serving, KEEP)),
            ("no new evidence", FROZEN, None),
            ("missing evidence ends no freeze", Facts { evidence: Some(Missing), ..FROZEN }, None),
            ("a response does", Facts { evidence: Some(Serving), ..FROZEN }, record(Serving, KEEP)),
            ("down needs no evidence", Facts { pods: Unreachable, ..FROZEN }, add(KEEP)),
            ("a return", RETURNED, Some(restore(true))),
            ("a return in the storage grace", Facts { is_status_late: true, ..RETURNED }, Some(restore(true))),
            ("a return from down", Facts { was_unreachable: true, ..RETURNED }, remove(restore(true))),
            ("a return to not Ready", Facts { was_unreachable: true, ..was_not_ready }, Some(restore(false))),
            ("a restart is no return", Facts { heartbeat: Heartbeat::Restarting, ..RETURNED }, None),
            ("another client wrote Unknown", Facts { ready: Ready::Unknown, ..HEALTHY }, None),
        ] {
            assert_eq!(decide(&facts), expected, "{case}");
        }
    }
}
