//! Finds harm to an application that neither the fault itself nor Kubernetes would have done.
//!
//! A hog excuses nothing, so a pod that is evicted for one counts as stopped needlessly.

use std::collections::BTreeSet;
use std::time::Duration;

use super::Judge;
use super::faults::REACTION_TIME;
use crate::generator::draw::LARGE_PERCENT;
use crate::generator::history::{Event, Sample, Span};
use crate::generator::{Application, Fault, Instance, PodView, Strategy};

/// The parts of an observation may differ in age by this much.
pub(super) const OBSERVATION_SKEW: Duration = Duration::from_secs(2);
/// From this many replicas on, the default rolling update may stop a pod before it starts one.
const MIN_REPLICAS_WITH_UNAVAILABILITY: usize = 4;

impl Judge<'_> {
    pub fn find_overlap(&self) -> Option<String> {
        let (sample, _) = self.lasting(|sample| self.overlaps(sample)).into_iter().next()?;
        Some(format!("{} run together at {:.1?}", names(&self.instances(sample)), sample.at))
    }

    /// Returns the first sample and the end of each period in which a condition certainly held.
    pub(super) fn lasting(&self, holds: impl Fn(&Sample) -> bool) -> Vec<(&Sample, Duration)> {
        let mut periods = Vec::new();
        let mut first = None;
        for sample in &self.history.samples {
            if holds(sample) {
                first.get_or_insert(sample);
            } else if let Some(first) = first.take() {
                periods.push((first, sample.at));
            }
        }
        periods.extend(first.map(|first| (first, self.history.end)));
        periods.retain(|(first, end)| *end > first.at + OBSERVATION_SKEW);
        periods
    }

    pub fn find_needless_stop(&self) -> Option<String> {
        let samples = &self.history.samples;
        for (before, after) in samples.iter().zip(samples.iter().skip(1)) {
            for instance in self.instances(before) {
                if instance.serves() && !serves(after, instance) && !self.may_stop(instance, after) {
                    return Some(format!("{} was stopped at {:.1?}", names(&[instance]), after.at));
                }
            }
        }
        None
    }

    pub(super) fn instances<'s>(&self, sample: &'s Sample) -> Vec<&'s Instance> {
        sample.instances.iter().filter(|instance| self.application.owns(&instance.pod)).collect()
    }

    /// Returns the application's instances in every sample up to `at`.
    fn instances_until(&self, at: Duration) -> Vec<&Instance> {
        let samples = self.history.samples.iter().take_while(|sample| sample.at <= at);
        samples.flat_map(|sample| self.instances(sample)).collect()
    }

    fn pods(&self) -> impl Iterator<Item = &PodView> {
        self.history.samples.iter().flat_map(|sample| &sample.api.pods)
    }

    fn overlaps(&self, sample: &Sample) -> bool {
        let Application { strategy, replicas, .. } = *self.application;
        let mut all = self.instances(sample);
        all.retain(|one| !self.is_forgotten(one, sample.at));
        if BTreeSet::from_iter(all.iter().map(|instance| &instance.pod)).len() < all.len() {
            return true;
        }
        if strategy == Strategy::Recreate
            && all.windows(2).any(|two| self.is_updated(two[0]) != self.is_updated(two[1]))
        {
            return true;
        }

        all.retain(|one| !self.is_released(one, sample.at));
        self.is_exclusive() && all.len() > replicas
    }

    /// Returns whether the masters need not wait for a pod that they no longer know. Its own node must, which `planned`
    /// checks. After a restore, the writer of a claim is waited for on any node.
    pub(super) fn is_forgotten(&self, instance: &Instance, at: Duration) -> bool {
        let storage = self.application.storage;
        let is_lost = self.is_lost_with_epoch(instance, at) && !storage.is_shared_claim() && !storage.is_local_claim();
        is_lost || self.history.forced.contains(&instance.uid)
    }

    /// Returns whether a second copy of a pod would do harm, or is forbidden.
    pub(super) fn is_exclusive(&self) -> bool {
        self.application.strategy != Strategy::Surge || self.application.keeps_records()
    }

    /// Returns whether its owner has declared that a pod may overlap with its replacement.
    pub(super) fn may_overlap(&self) -> bool {
        !self.is_exclusive() && (self.application.replicas > 1 || self.application.is_declared_stateless)
    }

    fn may_stop(&self, instance: &Instance, after: &Sample) -> bool {
        let at = after.at;
        if self.outages(&instance.machine).any(|span| span.start <= at && at <= span.end + OBSERVATION_SKEW)
            || self.is_evictable(instance, at)
            || self.may_stop_for_reboot(instance, at)
            || (self.is_outdated(instance, at) && self.may_roll(at))
        {
            return true;
        }

        // Node pressure waits for no successor, even if a quick one serves by the next observation.
        if self.pods().any(|pod| pod.uid == instance.uid && pod.end_reason.as_deref() == Some("Evicted")) {
            return false;
        }

        // A machine that is cut off learns of a deletion long after the decision.
        let is_deleted = |pod: &PodView| pod.uid == instance.uid && pod.is_deleted;
        let decision =
            self.history.samples.iter().find(|sample| sample.at < at && sample.api.pods.iter().any(is_deleted));
        decision.into_iter().chain([after]).any(|sample| self.is_replaced(instance, sample))
    }

    /// Returns whether the application can do without an instance.
    fn is_replaced(&self, stopped: &Instance, sample: &Sample) -> bool {
        let Application { replicas, has_probe, .. } = *self.application;
        let at = sample.at;
        let mut others = self.instances(sample);
        others.retain(|other| other.uid != stopped.uid && other.serves());

        // A pod that clients reach must not give way to pods that they do not reach.
        let is_unreachable = |other: &&Instance| self.is_known_unreachable(&other.machine, at);
        if !others.is_empty() && others.iter().all(is_unreachable) && self.is_sound(&stopped.machine, at, at) {
            return false;
        }

        // Pods that a fault or the user has stopped would be missing on Kubernetes too.
        let mut missing = self.instances_until(at);
        missing.sort_by(|left, right| left.uid.cmp(&right.uid));
        missing.dedup_by(|left, right| left.uid == right.uid);
        missing.retain(|pod| pod.uid != stopped.uid && others.iter().all(|other| other.uid != pod.uid));
        missing
            .retain(|pod| self.is_released(pod, at) || self.has_crashed(pod, at) || self.may_stop_for_reboot(pod, at));
        if others.len() + missing.len() < replicas {
            return false;
        }

        // The last serving pod may go only if the masters cannot know that it is the last.
        let is_recent = |span: &Span| span.start <= at && at <= span.start + self.notice_time(span).min(REACTION_TIME);
        let is_unnoticed = missing.iter().any(|pod| self.outages(&pod.machine).any(is_recent));
        !others.is_empty() || !has_probe || is_unnoticed
    }

    /// Returns the times for which a fault kept a machine off.
    pub(super) fn outages(&self, name: &str) -> impl Iterator<Item = &Span> {
        self.history.spans.iter().filter(move |span| match &span.event {
            Event::Fault(machine, Fault::PowerLoss | Fault::Reboot) => machine == name,
            _ => false,
        })
    }

    /// Returns whether an instance ran when its machine went off, before `at`.
    fn has_crashed(&self, instance: &Instance, at: Duration) -> bool {
        self.outages(&instance.machine).filter(|span| span.start <= at).any(|span| {
            let before = self.history.samples.iter().rfind(|sample| sample.at <= span.start);
            before.is_some_and(|sample| sample.instances.iter().any(|one| one.uid == instance.uid))
        })
    }

    /// Returns whether Kubernetes may have begun to replace a pod by `at`.
    pub(super) fn is_released(&self, instance: &Instance, at: Duration) -> bool {
        self.is_outdated(instance, at) || self.is_evictable(instance, at)
    }

    pub(super) fn is_updated(&self, instance: &Instance) -> bool {
        self.pods().any(|pod| pod.uid == instance.uid && pod.is_updated)
    }

    pub(super) fn is_outdated(&self, instance: &Instance, at: Duration) -> bool {
        self.is_rolled_out(self.application, at) && !self.is_updated(instance)
    }

    pub(super) fn is_rolled_out(&self, application: &Application, at: Duration) -> bool {
        let rollout = Event::Rollout(application.name.clone());
        self.history.spans.iter().any(|span| span.start <= at && span.event == rollout)
    }

    /// Returns whether a rollout may stop old pods. One that allows no unavailable pod waits for a new one to serve.
    fn may_roll(&self, at: Duration) -> bool {
        let Application { strategy, has_probe, replicas, .. } = *self.application;
        let waits = strategy == Strategy::Surge && has_probe && replicas < MIN_REPLICAS_WITH_UNAVAILABILITY;
        !waits || self.instances_until(at + OBSERVATION_SKEW).iter().any(|new| new.is_serving && self.is_updated(new))
    }

    fn is_evictable(&self, instance: &Instance, at: Duration) -> bool {
        self.history.evicted.contains(&instance.uid)
            || self.is_lost_with_epoch(instance, at)
            || self.is_removed(instance, at)
            || self.is_preemptible(at)
            || (self.had_long_absence(&instance.machine, at) && !self.is_eviction_useless())
    }

    /// Returns whether the pods visibly serve throughout, because only one worker's hactl fails, and fit nowhere else.
    fn is_eviction_useless(&self) -> bool {
        let [Span { event: Event::Fault(victim, Fault::Kill), .. }] = self.history.spans.as_slice() else {
            return false;
        };
        let large = self.plan.applications.iter().filter(|application| application.cpu_percent >= LARGE_PERCENT);
        let is_full = large.map(|application| application.replicas).sum::<usize>() >= self.plan.nodes().count();
        is_full && self.application.cpu_percent >= LARGE_PERCENT && !self.plan.is_master(victim)
    }

    /// Returns whether the user or a long absence has made a pod of higher priority look for room.
    fn is_preemptible(&self, at: Duration) -> bool {
        let competes = |other: &&Application| other.cpu_percent > 0 && other.priority > self.application.priority;
        let needs_room = |other: &Application| {
            let is_gone = |name: &str| self.had_long_absence(name, at) || self.was_removed(name, at);
            let mut absent = self.plan.nodes().filter(|node| is_gone(&node.name));
            let was_absent = absent.any(|node| self.pods().any(|pod| pod.node == node.name && other.owns(&pod.name)));
            self.is_rolled_out(other, at)
                || (was_absent && !self.is_eviction_useless())
                || self.pods().any(|pod| other.owns(&pod.name) && self.history.evicted.contains(&pod.uid))
        };
        self.application.cpu_percent > 0 && self.plan.applications.iter().filter(competes).any(needs_room)
    }
}

fn serves(sample: &Sample, instance: &Instance) -> bool {
    sample.instances.iter().any(|one| one.uid == instance.uid && one.serves())
}

pub(super) fn names(instances: &[&Instance]) -> String {
    Vec::from_iter(instances.iter().map(|instance| format!("{} on {}", instance.pod, instance.machine))).join(" and ")
}
