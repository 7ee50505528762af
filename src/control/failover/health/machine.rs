//! The rules about one machine. From the [`Facts`] of one check, they answer three questions:
//!
//! | Question | Rule | Answer |
//! |---|---|---|
//! | Is it unsteady or degraded? | [`Machine::remember`] | [`Marks`] |
//! | Are its pods down? | [`Machine::judge_pods`] | [`Reachability`] |
//! | Does the age of its last heartbeat count? | [`Machine::judge_silence`] | [`Silence`] |

use std::time::Duration;

use state::Record;

use super::evidence::Evidence;
use super::marks::{Degradation, Marks};
use super::memory::{Memory, Now, Symptoms};
use super::paths::PathFault;
use super::probation::Probation;
use super::suspects::Reachability;
use super::verdict;
use crate::failover::timing::DOUBT_PERIOD;
use crate::object::header::NodeHeader;

/// The time for which a node has sent no heartbeat.
#[derive(Clone, Copy, Debug, Default)]
pub struct NodeSilence {
    /// The time since the last heartbeat, or since the start of the initial grace period.
    pub age: Duration,
    /// The part of `age` during which a master could not have seen a heartbeat.
    pub stalled: Duration,
    /// Whether no heartbeat has been received yet. If the initial grace period counted as one, a new leader would
    /// consider every dead node alive.
    pub assumed: bool,
    /// Whether the node has sent no heartbeat since all masters started.
    pub unseen: bool,
}

/// What a Node says about its machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Trouble {
    pub is_not_ready: bool,
    pub is_unknown: bool,
    pub is_restarting: bool,
    pub is_shutting_down: bool,
    pub is_stalled: bool,
    pub has_slow_disk: bool,
    pub has_unreachable_pods: bool,
}

impl Trouble {
    pub(super) fn of(node: &Record) -> Self {
        let header = NodeHeader::new(node);
        Self {
            is_not_ready: !header.is_ready(),
            is_unknown: header.is_unknown(),
            is_restarting: header.restarting_instance().is_some(),
            is_shutting_down: verdict::is_shutting_down(node),
            is_stalled: verdict::is_machine_stalled(node),
            has_slow_disk: header.has_slow_disk() && !header.is_unknown(),
            has_unreachable_pods: header.pods_unreachable_since_ms().is_some(),
        }
    }
}

/// What holds for all machines in one check.
#[derive(Clone, Copy, Debug)]
pub(super) struct Circumstances {
    /// The setting `node-monitor-grace-period`.
    pub grace: Duration,
    /// The most that overload may add to it now.
    pub max_extension: Duration,
    /// Whether heartbeats may be waiting in busy masters.
    pub is_overloaded: bool,
    /// Whether the leader may be the one that is cut off.
    pub is_in_doubt: bool,
    /// Whether faults earn no penalty now, because most machines have them or the observer may cause them.
    pub are_faults_shared: bool,
}

/// What one check observes about one machine.
#[derive(Clone, Copy, Debug)]
pub(super) struct Facts {
    pub cluster: Circumstances,
    pub silence: NodeSilence,
    /// Whether its silence is long enough to suspect it, which is sooner than the grace period ends.
    pub is_late: bool,
    /// The fault of its paths that enough witnesses confirm.
    pub path: Option<PathFault>,
    /// What the pings of its pods show.
    pub pings: Reachability,
    /// What the probes of its processes show.
    pub evidence: Option<Evidence>,
    /// Whether it is suspected, and has no pod to ping.
    pub runs_nothing: bool,
    /// While only one machine observes its loss: whether that machine's own link is known to work.
    pub is_witnessed: Option<bool>,
}

impl Facts {
    fn is_silent(&self) -> bool {
        self.silence.age > self.cluster.grace
    }
}

/// How the age of a machine's last heartbeat counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Silence {
    /// This leader has had no heartbeat yet, and the initial grace period has not ended. The Node stays as it is.
    Unobserved,
    /// The grace period has ended, but the masters may have missed a heartbeat. The Node stays as it is.
    Postponed,
    /// A heartbeat has arrived, but the machine has relapsed before, so it still counts as silent.
    Continues,
    /// The age counts as it is.
    Measured,
}

/// What the model keeps about one machine between checks.
#[derive(Debug, Default)]
pub(super) struct Machine {
    pub trouble: Trouble,
    pub memory: Memory,
    probation: Probation,
}

impl Machine {
    /// Returns whether the machine must be checked even while its heartbeats arrive.
    pub(super) fn needs_watching(&self) -> bool {
        self.trouble != Trouble::default() || !self.memory.is_empty() || self.probation.is_running()
    }

    /// Records one check, before the machine is judged. Returns the marks that its Node should store.
    pub(super) fn remember(&mut self, facts: &Facts, now: Now) -> Marks {
        let symptoms = self.symptoms(facts);
        self.memory.observe(&symptoms, now.monotonic);
        if !facts.silence.assumed && (self.trouble.is_unknown || self.probation.is_running()) {
            self.probation.observe(facts.is_late, now.monotonic, facts.cluster.grace);
        }
        let cause = self.degradation(facts);
        self.memory.update_marks(cause, now)
    }

    /// Returns what counts towards the machine's penalty, and what excuses it.
    fn symptoms(&self, facts: &Facts) -> Symptoms {
        let trouble = self.trouble;
        let is_silent = facts.is_silent();
        let has_path_fault = facts.path.is_some_and(|fault| fault != PathFault::Frozen);
        let have_pings_failed = is_silent && facts.pings == Reachability::Unreachable;
        let is_frozen = facts.evidence == Some(Evidence::Frozen);
        let is_planned = trouble.is_restarting || trouble.is_shutting_down;
        Symptoms {
            has_trouble: trouble.is_not_ready || trouble.is_restarting || facts.is_late,
            is_silent,
            has_fault: trouble.is_stalled || has_path_fault || have_pings_failed || is_frozen,
            looks_frozen: is_silent && facts.path == Some(PathFault::Frozen),
            is_serving: facts.evidence == Some(Evidence::Serving),
            is_excused: facts.cluster.are_faults_shared || is_planned || facts.silence.unseen,
            is_witnessed: facts.is_witnessed,
        }
    }

    /// Returns why the machine works badly now, if it does.
    fn degradation(&self, facts: &Facts) -> Option<Degradation> {
        let is_heard = !facts.is_silent() && !self.trouble.is_unknown;
        match facts.path {
            Some(PathFault::LargePackets) => Some(Degradation::LargePackets),
            Some(PathFault::Loss) => Some(Degradation::Loss),
            // A silent machine is down instead, and is not degraded on its return.
            Some(PathFault::Unreachable) if is_heard => Some(Degradation::Unreachable),
            Some(PathFault::Unreachable | PathFault::Frozen) | None => {
                if self.trouble.has_slow_disk {
                    Some(Degradation::SlowDisk)
                } else {
                    None
                }
            }
        }
    }

    /// Returns whether the machine's pods count as reachable.
    pub(super) fn judge_pods(&self, facts: &Facts) -> Reachability {
        let pods = if !facts.runs_nothing {
            self.witnessed(facts)
        } else if self.trouble.is_restarting && !self.trouble.is_not_ready {
            // The kubelet is about to return, and to start the pods.
            Reachability::Inconclusive
        } else {
            // Pods that have not started may move.
            Reachability::Unreachable
        };

        let is_doubted = facts.cluster.is_in_doubt && facts.silence.age <= DOUBT_PERIOD;
        if pods == Reachability::Unreachable && is_doubted { Reachability::Inconclusive } else { pods }
    }

    /// Returns what other nodes see of the machine: by their pings, or else by their mesh.
    fn witnessed(&self, facts: &Facts) -> Reachability {
        let drops_large_packets = self.memory.stored().degradation == Some(Degradation::LargePackets);
        let is_absent = self.trouble.is_unknown || (facts.is_silent() && !self.trouble.is_restarting);
        if drops_large_packets && is_absent {
            // Pings are small, so their replies prove nothing.
            return Reachability::Unreachable;
        }

        let is_cut_off = facts.is_silent() && facts.path == Some(PathFault::Unreachable);
        if facts.pings == Reachability::Inconclusive && is_cut_off { Reachability::Unreachable } else { facts.pings }
    }

    /// Returns how the age of the machine's last heartbeat counts.
    pub(super) fn judge_silence(&self, facts: &Facts) -> Silence {
        let Facts { cluster, silence, .. } = facts;
        let witnessed = self.witnessed(facts);
        if facts.is_silent() {
            // What witnesses see does not depend on the masters' load.
            let may_be_overload = cluster.is_overloaded && witnessed != Reachability::Unreachable;
            let is_conclusive = silence.age > cluster.grace + silence.stalled && !may_be_overload;
            let is_due = is_conclusive || silence.age > cluster.grace + cluster.max_extension;
            return if is_due || self.trouble.is_unknown { Silence::Measured } else { Silence::Postponed };
        }

        let has_relapsed = self.trouble.is_unknown && self.probation.has_relapsed();
        if has_relapsed && witnessed != Reachability::Reachable && !cluster.is_overloaded {
            Silence::Continues
        } else if silence.assumed {
            Silence::Unobserved
        } else {
            Silence::Measured
        }
    }
}
