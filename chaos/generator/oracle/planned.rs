//! Finds what makes planned work worse than a power cut, and says which stops such work excuses.

use std::collections::BTreeSet;
use std::time::Duration;

use super::Judge;
use super::harm::{OBSERVATION_SKEW, names};
use super::traffic::active_pod;
use crate::generator::history::{Event, Sample, Span};
use crate::generator::{AccessMode, Command, Fault, History, Instance, Outcome, Storage, Strategy};

/// The default of the setting `shutdown-grace-period`, of which each priority gets an equal share.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(30);
/// The time in which a pod that is deleted by force must be gone, without margins.
const FORCED_STOP_TIME: Duration = Duration::from_secs(5);
/// The time for which a fault or command may be the reason for a delay or refusal after its end.
const AFTERMATH: Duration = Duration::from_secs(60);

/// The time for which a machine was off.
struct Downtime<'a> {
    machine: &'a str,
    /// The first sample without its old boot.
    start: &'a Sample,
}

impl Span {
    pub(super) fn is_reboot(&self) -> bool {
        matches!(self.event, Event::Command(Command::Reboot, _))
    }

    /// Returns whether it is a fault, or a command that restarts something.
    fn is_disturbance(&self) -> bool {
        match &self.event {
            Event::Command(Command::SaveSnapshot(_), _) => false,
            Event::Fault(..) | Event::Restart(_) | Event::Command(..) | Event::Exhaust(_) => true,
            Event::Removal(_) | Event::Contact(_) => true,
            Event::Drain(_) | Event::Rollout(_) | Event::ForceDelete(_) | Event::NewEpoch => false,
        }
    }
}

impl Judge<'_> {
    pub(super) fn find_second_writer(&self) -> Option<String> {
        let (sample, _) = self.lasting(|sample| self.has_second_writer(sample)).into_iter().next()?;
        Some(format!("{} run together at {:.1?}", names(&self.instances(sample)), sample.at))
    }

    fn has_second_writer(&self, sample: &Sample) -> bool {
        let all = self.instances(sample);
        let has_exclusive_claim = matches!(
            self.application.storage,
            Storage::Claim | Storage::SharedClaim(AccessMode::ReadWriteOnce | AccessMode::ReadWriteOncePod)
        );
        let conflict = |one: &Instance, other: &Instance| {
            // A rolling update asks for two pods on the claim.
            let surges = self.application.strategy == Strategy::Surge && self.is_updated(one) != self.is_updated(other);
            let share_claim = has_exclusive_claim && !surges;
            one.machine == other.machine && (one.pod == other.pod || share_claim)
        };
        all.iter().enumerate().any(|(index, one)| all[..index].iter().any(|other| conflict(one, other)))
    }

    /// Describes a container that was gone before it can have stopped by itself.
    pub(super) fn find_early_kill(&self) -> Option<String> {
        let samples = &self.history.samples;
        for (index, (before, next)) in samples.iter().zip(samples.iter().skip(1)).enumerate() {
            for instance in self.instances(before).into_iter().filter(|instance| !instance.is_stopping) {
                let later = |sample: &'_ Sample| {
                    sample.instances.iter().find(|one| one.uid == instance.uid).map(|one| one.is_stopping)
                };
                if later(next) == Some(false) {
                    continue;
                }
                let Some(gone) = samples[index + 1..].iter().find(|sample| later(sample) != Some(true)) else {
                    continue;
                };

                let owed = self.owed_time(instance, next.after, gone.at);
                let at_most = gone.at - next.after;
                if at_most < owed {
                    let name = names(&[instance]);
                    return Some(format!("{name} was killed at {:.1?}, within {at_most:.1?} of {owed:.1?}", gone.at));
                }
            }
        }
        None
    }

    /// Returns the time that a container must get for a stop between two times.
    fn owed_time(&self, instance: &Instance, start: Duration, end: Duration) -> Duration {
        let find = |fault: Fault| {
            let event = Event::Fault(instance.machine.clone(), fault);
            self.history.spans.iter().find(|span| span.event == event && span.overlaps(start, end))
        };
        if self.history.forced.contains(&instance.uid) || find(Fault::PowerLoss).is_some() {
            return Duration::ZERO;
        }

        let mut owed = Duration::from_secs(self.application.stop_seconds);
        if let Some(shutdown) = find(Fault::Reboot) {
            let priorities = BTreeSet::from_iter(self.plan.applications.iter().map(|one| one.priority));
            // A share counts from the start of the shutdown, and a busy machine sends SIGTERM later.
            let delay = start.saturating_sub(shutdown.start).min(self.margins.load);
            owed = owed.min((SHUTDOWN_GRACE / priorities.len() as u32).saturating_sub(delay));
        }
        owed.saturating_sub(OBSERVATION_SKEW)
    }

    pub(super) fn find_late_kill(&self) -> Option<String> {
        self.history.spans.iter().find_map(|span| {
            let Event::ForceDelete(uid) = &span.event else { return None };
            let deadline = span.end + FORCED_STOP_TIME + self.margins.load;
            let start = span.start.saturating_sub(AFTERMATH);
            if self.history.spans.iter().any(|other| other.is_disturbance() && other.overlaps(start, deadline)) {
                return None;
            }
            let instance = self.instances(self.sample_at(deadline)?).into_iter().find(|one| one.uid == *uid)?;
            Some(format!("{} still runs at {deadline:.1?}", names(&[instance])))
        })
    }

    pub(super) fn find_missing_return(&self) -> Option<String> {
        let is_planned = |span: &Span| {
            matches!(span.event, Event::Fault(_, Fault::Reboot) | Event::Command(..) | Event::ForceDelete(_))
        };
        let serving = self.instances(self.history.samples.last()?).iter().filter(|one| one.serves()).count();
        let replicas = self.application.replicas;
        if serving >= replicas || !self.history.spans.iter().any(is_planned) {
            return None;
        }
        Some(format!("{serving} of {replicas} pods of {} serve at the end", self.application.name))
    }

    pub(super) fn find_false_status(&self) -> Option<String> {
        let mut periods = self.lasting(|sample| self.has_second_writer(sample));
        if self.find_missing_return().is_some() {
            periods.push((self.history.samples.last()?, self.history.end));
        }
        // The masters may need as long to notice it as to notice a failure.
        let at = self
            .history
            .ok_statuses
            .iter()
            .find(|at| periods.iter().any(|(first, end)| (first.at + self.reaction_time()..=*end).contains(*at)))?;
        Some(format!("it says that nothing is wrong at {at:.1?}, in spite of {}", self.application.name))
    }

    /// Describes a pod that had stayed on a rebooted machine, and did not serve again before the next one went down.
    pub(super) fn find_hasty_reboot(&self) -> Option<String> {
        // Without a probe nobody knows when it serves.
        if !self.application.has_probe {
            return None;
        }
        self.history.spans.iter().filter(|span| span.is_reboot()).find_map(|reboot| {
            let downtimes = self.downtimes(reboot);
            downtimes.windows(2).find_map(|two| {
                let pod = self.find_absent_pod(reboot, &two[0], two[1].start)?;
                Some(format!("{} goes down at {:.1?}, before {pod} serves", two[1].machine, two[1].start.at))
            })
        })
    }

    /// Returns when machines went down for a reboot, and not for a fault.
    fn downtimes(&self, reboot: &Span) -> Vec<Downtime<'_>> {
        let samples = &self.history.samples;
        let mut downtimes = Vec::new();
        for (before, start) in samples.iter().zip(samples.iter().skip(1)) {
            for (machine, boot) in &before.boots {
                if start.boots.get(machine) != Some(boot)
                    && reboot.overlaps(start.at, start.at)
                    && !self.outages(machine).any(|span| span.overlaps(start.after, start.at))
                {
                    downtimes.push(Downtime { machine, start });
                }
            }
        }
        downtimes
    }

    /// Names a pod of a machine that served when the reboot began, still exists at `next`, and has not served again.
    fn find_absent_pod(&self, reboot: &Span, last: &Downtime<'_>, next: &Sample) -> Option<String> {
        let mut stayed = self.instances(self.sample_at(reboot.start)?);
        stayed.retain(|one| one.machine == last.machine && one.serves());
        stayed.retain(|one| active_pod(next, one).is_some());

        let since = || self.history.samples.iter().filter(|sample| (last.start.at..=next.at).contains(&sample.at));
        let has_returned =
            |pod: &Instance| since().flat_map(|sample| &sample.instances).any(|one| one.uid == pod.uid && one.serves());
        stayed.into_iter().find(|pod| !has_returned(pod)).map(|pod| names(&[pod]))
    }

    /// Returns whether a reboot of the cluster may stop an instance although no other serves in its place.
    pub(super) fn may_stop_for_reboot(&self, instance: &Instance, at: Duration) -> bool {
        let application = self.application;
        let can_move = self.may_overlap() && !application.storage.has_data() && application.cpu_percent == 0;
        // As in a rollout, a replacement without a probe counts as available before it serves.
        let needs_successor = can_move && application.has_probe;
        let is_alone = |reboot: &Span| {
            let start = reboot.start.saturating_sub(AFTERMATH);
            self.history.spans.iter().filter(|span| span.overlaps(start, at)).count() == 1
        };
        let mut reboots = self.history.spans.iter().filter(|span| span.is_reboot() && span.start <= at);
        reboots.any(|reboot| {
            let is_during = at <= reboot.end + OBSERVATION_SKEW || self.is_moved_by_reboot(instance, at);
            is_during && !(needs_successor && is_alone(reboot))
        })
    }

    /// Returns whether a pod's deletion began during a reboot of the cluster, and by `at`.
    pub(super) fn is_moved_by_reboot(&self, instance: &Instance, at: Duration) -> bool {
        let is_deleted = |sample: &&Sample| sample.api.pods.iter().any(|pod| pod.uid == instance.uid && pod.is_deleted);
        let Some(first) = self.history.samples.iter().find(is_deleted) else { return false };
        first.at <= at + OBSERVATION_SKEW
            && self.history.spans.iter().any(|span| span.is_reboot() && span.overlaps(first.after, first.at))
    }

    /// Returns whether a restore or recovery, which had begun by `at`, may have taken a state that lacks a pod.
    pub(super) fn is_lost_with_epoch(&self, instance: &Instance, at: Duration) -> bool {
        let mut epochs = self.history.spans.iter().filter(|span| span.event == Event::NewEpoch);
        epochs.any(|epoch| {
            let is_begun = self.history.spans.iter().any(|span| {
                matches!(span.event, Event::Command(Command::Restore { .. } | Command::Recover(_), _))
                    && (epoch.start..=at.min(epoch.end)).contains(&span.start)
            });
            let first = self.first_sample_with(instance);
            is_begun && first.is_some_and(|first| epoch.start < first.at && first.after <= epoch.end)
        })
    }

    /// Returns the first sample that has an instance's pod, in the API or on a machine.
    pub(super) fn first_sample_with(&self, instance: &Instance) -> Option<&Sample> {
        self.history.samples.iter().find(|sample| {
            sample.api.pods.iter().any(|pod| pod.uid == instance.uid)
                || sample.instances.iter().any(|one| one.uid == instance.uid)
        })
    }
}

/// Describes a command that hactl refused although no fault, hog, drain or other command explains it.
pub(super) fn find_needless_refusal(history: &History) -> Option<String> {
    history.spans.iter().find_map(|span| {
        let Event::Command(command, Outcome::Refused(reason)) = &span.event else { return None };
        let explains = |other: &Span| match &other.event {
            Event::Command(_, Outcome::Refused(_)) => false,
            // A node's pressure outlasts its cause by minutes.
            Event::Exhaust(_) => other.start <= span.end,
            Event::Drain(_) => other.overlaps(span.start, span.end),
            _ => other.is_disturbance() && other.overlaps(span.start.saturating_sub(AFTERMATH), span.end),
        };
        if history.spans.iter().any(explains) {
            return None;
        }
        Some(format!("{command:?} failed at {:.1?}: {reason}", span.end))
    })
}
