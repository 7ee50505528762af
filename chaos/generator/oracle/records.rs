//! Finds records that an application has acknowledged and lost, unless Kubernetes would have lost them too.

use std::time::Duration;

use super::Judge;
use super::harm::{OBSERVATION_SKEW, names};
use crate::generator::history::Writer;
use crate::generator::{Storage, Strategy};

impl Judge<'_> {
    pub(super) fn find_lost_records(&self) -> Option<String> {
        let last = self.instances(self.history.samples.last()?);
        // The records of a pod that does not serve are unknown, and that is a violation of its own.
        if last.iter().filter(|instance| instance.is_serving).count() < self.application.replicas {
            return None;
        }

        let end = self.writers().map(|writer| writer.last).max()?;
        let remaining = Vec::from_iter(self.writers().filter(|writer| writer.last == end));
        self.writers().find_map(|writer| {
            let acknowledged = writer.journal.count(&writer.id)?;
            let kept = remaining.iter().filter_map(|other| other.journal.count(&writer.id)).max().unwrap_or(0);
            if kept >= acknowledged || self.may_lose(writer, &remaining) {
                return None;
            }
            Some(format!(
                "{} acknowledged {acknowledged} records from {:.1?} to {:.1?}, and {kept} of them are with {}",
                names(&[&writer.instance]),
                writer.first,
                writer.last,
                names(&last)
            ))
        })
    }

    fn writers(&self) -> impl Iterator<Item = &Writer> {
        self.history.writers.iter().filter(|writer| self.application.owns(&writer.instance.pod))
    }

    /// Returns a time by which a writer that was not observed again had ended.
    fn end_of(&self, writer: &Writer) -> Duration {
        writer.last + OBSERVATION_SKEW + self.margins.load
    }

    /// Returns whether Kubernetes could lose a writer's records too. The `remaining` writers run at the end.
    fn may_lose(&self, writer: &Writer, remaining: &[&Writer]) -> bool {
        match self.application.storage {
            Storage::Stateless | Storage::Scratch => true,
            Storage::Layer | Storage::ImageVolume => self.may_have_moved(writer) || self.may_have_restarted(writer),
            Storage::EmptyDir | Storage::HostPath => self.may_have_moved(writer),
            Storage::Claim | Storage::ClaimTemplate | Storage::SharedClaim(_) | Storage::Elsewhere => {
                let has_store = remaining.iter().any(|other| other.journal.has_origin_of(&writer.journal));
                has_store && self.had_permitted_rival(writer)
            }
        }
    }

    /// Returns whether Kubernetes may have replaced a pod that had a writer's records.
    fn may_have_moved(&self, writer: &Writer) -> bool {
        let mut heirs = self.writers().filter(|heir| heir.journal.count(&writer.id).is_some());
        heirs.any(|heir| self.is_released(&heir.instance, self.history.end))
    }

    /// Returns whether a writer ended because its machine went off, or for a reboot of the cluster.
    fn may_have_restarted(&self, writer: &Writer) -> bool {
        let end = self.end_of(writer);
        let reboots = self.history.spans.iter().filter(|span| span.is_reboot());
        let mut causes = self.outages(&writer.instance.machine).chain(reboots);
        causes.any(|span| span.overlaps(writer.last, end)) || self.is_moved_by_reboot(&writer.instance, end)
    }

    /// Returns whether a second writer used a writer's store at the same time, as it may on Kubernetes.
    fn had_permitted_rival(&self, writer: &Writer) -> bool {
        let is_rival = |other: &&Writer| {
            let is_concurrent = other.first <= self.end_of(writer) && writer.first <= self.end_of(other);
            other.id != writer.id && is_concurrent && other.journal.has_origin_of(&writer.journal)
        };
        self.writers().filter(is_rival).any(|rival| self.may_be_overtaken(writer) || self.may_be_overtaken(rival))
    }

    /// Returns whether a writer's successor may start before it has stopped.
    fn may_be_overtaken(&self, writer: &Writer) -> bool {
        let instance = &writer.instance;
        let at = self.end_of(writer);
        if self.is_forgotten(instance, at) || self.had_long_absence(&instance.machine, at) {
            return true;
        }
        // A ReplicaSet does not wait for a pod that the user has replaced.
        let is_replaced = self.history.evicted.contains(&instance.uid) || self.is_outdated(instance, at);
        is_replaced && self.application.strategy != Strategy::Stateful
    }
}
