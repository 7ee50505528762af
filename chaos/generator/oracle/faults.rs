//! What the faults of a run mean for a machine at a given time.

use std::time::Duration;

use super::Judge;
use crate::generator::history::{Event, Span};
use crate::generator::{Command, Fault};

/// The time in which the masters must act on the failure or return of a machine, without margins.
pub(super) const REACTION_TIME: Duration = Duration::from_secs(15);
/// The time after which a machine without heartbeats must no longer be relied on for a deletion, without margins.
const PROOF_TIME: Duration = Duration::from_secs(2);
/// Kubernetes' 300 s, less the time that a machine needs to report back.
const LONG_ABSENCE: Duration = Duration::from_secs(285);
/// Faults with less time between them may look like one absence.
const RETURN_TIME: Duration = Duration::from_secs(10);
/// A link that loses at most this percentage of its frames is sound.
const HARMLESS_LOSS_PERCENT: u64 = 2;

impl Span {
    pub(super) fn overlaps(&self, start: Duration, end: Duration) -> bool {
        self.start <= end && start <= self.end
    }

    /// Returns whether it is a fault of this machine, or may restart it or its hactl.
    pub(super) fn hits(&self, name: &str) -> bool {
        match &self.event {
            Event::Fault(machine, Fault::CutPair(other)) => machine == name || other == name,
            Event::Fault(machine, _) | Event::Restart(machine) | Event::Removal(machine) => machine == name,
            Event::Command(Command::SaveSnapshot(_), _) => false,
            Event::Command(command, _) => command.machine().is_none_or(|machine| machine == name),
            // Each node may still follow the old epoch.
            Event::NewEpoch => true,
            _ => false,
        }
    }
}

impl Judge<'_> {
    /// Returns [`REACTION_TIME`] with all margins.
    pub(super) fn reaction_time(&self) -> Duration {
        REACTION_TIME + self.margins.load + self.margins.election
    }

    /// Returns whether a machine has no fault or restart between two times.
    pub(super) fn is_sound(&self, machine: &str, start: Duration, end: Duration) -> bool {
        !self.history.spans.iter().any(|span| span.overlaps(start, end) && span.hits(machine))
    }

    fn has_quorum(&self, start: Duration, end: Duration) -> bool {
        let sound = self.plan.masters().filter(|master| self.is_sound(&master.name, start, end));
        2 * sound.count() > self.plan.masters().count()
    }

    /// Returns whether no client reaches a machine, and a quorum has had the time to notice that.
    pub(super) fn is_known_unreachable(&self, machine: &str, at: Duration) -> bool {
        let isolates = |span: &Span| {
            matches!(span.event, Event::Fault(_, Fault::Cut | Fault::CutInbound | Fault::CutOutbound | Fault::Freeze))
        };
        let mut lasting = self.history.spans.iter().filter(|span| span.hits(machine) && at < span.end);
        lasting.any(|span| isolates(span) && span.start + self.notice_time(span) <= at)
            && self.has_quorum(at.saturating_sub(self.reaction_time()), at)
    }

    /// Returns for how long after the start of a fault the masters may delete a pod in favour of one on its machine.
    pub(super) fn notice_time(&self, span: &Span) -> Duration {
        let Event::Fault(machine, Fault::Cut | Fault::CutOutbound | Fault::Freeze | Fault::PowerLoss) = &span.event
        else {
            return self.reaction_time();
        };
        let election = if self.plan.is_master(machine) { self.margins.election } else { Duration::ZERO };
        PROOF_TIME + self.margins.load + election
    }

    /// Returns the machine that is dead in this span, if the others have a quorum and are undisturbed until `end`.
    pub(super) fn lone_victim<'s>(&self, span: &'s Span, end: Duration) -> Option<&'s str> {
        let Event::Fault(machine, Fault::Cut | Fault::PowerLoss) = &span.event else { return None };
        let start = span.start.saturating_sub(self.reaction_time());
        let events = self.history.spans.iter().filter(|other| match other.event {
            Event::Rollout(_) => false,
            // A node's pressure outlasts its cause by minutes.
            Event::Exhaust(_) => other.start <= end,
            _ => other.overlaps(start, end),
        });
        let is_alone = events.count() == 1 && self.plan.nodes().any(|node| node.name != *machine);
        (is_alone && self.has_quorum(start, end)).then_some(machine.as_str())
    }

    /// Returns whether a node may have seemed absent for long enough to lose its pods, by `at`.
    pub(super) fn had_long_absence(&self, node: &str, at: Duration) -> bool {
        let mut period: Option<(Duration, Duration)> = None;
        for span in self.history.spans.iter().filter(|span| self.may_silence(span, node)) {
            let (start, end) = match period {
                Some((start, end)) if span.start < end + RETURN_TIME => (start, end.max(span.end)),
                _ => (span.start, span.end),
            };
            if start + LONG_ABSENCE <= end.min(at) {
                return true;
            }
            period = Some((start, end));
        }
        false
    }

    /// Returns whether a fault can keep a node from reporting: its own, or that of a master that the quorum needs.
    fn may_silence(&self, span: &Span, node: &str) -> bool {
        let hits_master = self.plan.masters().any(|master| span.hits(&master.name));
        match span.event {
            Event::Fault(_, Fault::Loss(percent)) if percent <= HARMLESS_LOSS_PERCENT => false,
            Event::Fault(_, Fault::CutPair(_)) if !hits_master => false,
            Event::Fault(..) => span.hits(node) || (hits_master && !self.has_quorum(span.start, span.end)),
            _ => false,
        }
    }
}
