//! Checks that an application's endpoints follow what really serves, and that it leaves a dead machine in time.

use std::time::Duration;

use super::Judge;
use super::faults::REACTION_TIME;
use crate::generator::history::{Event, Sample, Span};
use crate::generator::{Application, Instance, PodView};

/// The interval at which a lasting condition is evaluated.
const STEP: Duration = Duration::from_millis(500);
/// The view of the API counts as stale for this long before and after an observation without one.
const STALE_TIME: Duration = Duration::from_secs(2);

impl Judge<'_> {
    pub(super) fn find_missing_traffic(&self) -> Option<String> {
        let limit = self.reaction_time();
        let since = self.find_lasting(limit, |sample, at| {
            let mut serving = self.instances(sample);
            serving.retain(|one| one.serves() && self.is_sound(&one.machine, at, at));
            serving.iter().any(|one| active_pod(sample, one).is_some())
                && !serving.iter().any(|one| sample.api.endpoints.contains_key(&one.uid))
        })?;
        let name = &self.application.name;
        Some(format!("{name} serves, but at none of its ready endpoints, for {limit:.1?} from {since:.1?}"))
    }

    pub(super) fn find_late_failover(&self) -> Option<String> {
        // Only a pod without a request certainly has room elsewhere.
        if !self.may_overlap() || self.application.cpu_percent > 0 {
            return None;
        }
        self.history.spans.iter().find_map(|span| self.find_delay(span))
    }

    fn find_delay(&self, span: &Span) -> Option<String> {
        let Event::Fault(machine, _) = &span.event else { return None };
        let limit = if self.plan.is_master(machine) { self.reaction_time() } else { REACTION_TIME + self.margins.load };
        let deadline = span.start + limit;
        let victim = self.lone_victim(span, deadline)?;
        if span.end < deadline || self.is_rolled_out(self.application, deadline) {
            return None;
        }

        let before = self.sample_at(span.start)?;
        let mut lost = self.instances(before);
        lost.retain(|instance| instance.machine == victim);
        if lost.is_empty() || before.api.nodes.iter().any(|node| !node.is_ready) {
            return None;
        }

        let Application { name, replicas, .. } = self.application;
        let find_defect = |sample: &Sample| {
            let started = self.instances(sample).iter().filter(|instance| instance.machine != victim).count();
            if started < *replicas {
                return Some(format!("{name} runs {started} of {replicas} pods outside {victim}"));
            }
            let dead = lost.iter().find(|instance| sample.api.endpoints.contains_key(&instance.uid))?;
            self.is_api_current(deadline).then(|| format!("{} on {victim} is a ready endpoint", dead.pod))
        };

        // A real machine can be back before its span ends, so any earlier success counts.
        let mut timely = self.history.samples.iter().filter(|sample| (span.start..=deadline).contains(&sample.at));
        if timely.any(|sample| find_defect(sample).is_none()) {
            return None;
        }
        find_defect(self.sample_at(deadline)?).map(|defect| format!("{defect} at {deadline:.1?}"))
    }

    /// Returns from when a condition holds for longer than `limit`, while nothing keeps the masters from ending it.
    fn find_lasting(&self, limit: Duration, holds: impl Fn(&Sample, Duration) -> bool) -> Option<Duration> {
        let mut since = None;
        let mut at = Duration::ZERO;
        while at <= self.history.end {
            if holds(self.sample_at(at)?, at) && self.is_calm(at) && self.is_api_current(at) {
                let start = *since.get_or_insert(at);
                if at > start + limit {
                    return Some(start);
                }
            } else {
                since = None;
            }
            at += STEP;
        }
        None
    }

    /// Returns whether all machines are sound, except for one that is plainly dead.
    fn is_calm(&self, at: Duration) -> bool {
        let mut active = self.history.spans.iter().filter(|span| span.overlaps(at, at));
        active.all(|span| {
            matches!(span.event, Event::Rollout(_) | Event::Drain(_) | Event::ForceDelete(_))
                || self.lone_victim(span, at).is_some()
        })
    }

    fn is_api_current(&self, at: Duration) -> bool {
        self.history.api_gaps.iter().all(|gap| gap.abs_diff(at) > STALE_TIME)
    }

    pub(super) fn sample_at(&self, at: Duration) -> Option<&Sample> {
        let samples = &self.history.samples;
        samples[..samples.partition_point(|sample| sample.at <= at)].last()
    }
}

/// Returns the pod of an instance, unless it is deleted or has ended.
pub(super) fn active_pod<'s>(sample: &'s Sample, instance: &Instance) -> Option<&'s PodView> {
    sample.api.pods.iter().find(|pod| pod.uid == instance.uid && !pod.is_deleted && pod.end_reason.is_none())
}
