//! Finds pods that run on a machine whose Node was deleted, and says which pods a removal has released.

use std::time::Duration;

use super::Judge;
use super::harm::names;
use crate::generator::history::{Event, Span};
use crate::generator::{Instance, Strategy};

impl Judge<'_> {
    pub(super) fn find_pod_on_removed_machine(&self) -> Option<String> {
        self.history.spans.iter().find_map(|removal| {
            let Event::Removal(machine) = &removal.event else { return None };
            let is_harmless = !self.is_exclusive() || self.application.strategy == Strategy::Daemon;
            let start = if is_harmless { self.informed_at(machine, removal)? } else { removal.start };

            let later = self.history.samples.iter().filter(|sample| (start..removal.end).contains(&sample.at));
            self.sample_at(start).into_iter().chain(later).find_map(|sample| {
                let instance = self.instances(sample).into_iter().find(|instance| instance.machine == *machine)?;
                Some(format!("{} runs at {:.1?}", names(&[instance]), sample.at.max(start)))
            })
        })
    }

    /// Returns the time by which a machine has certainly learned of its removal, and has stopped its pods.
    fn informed_at(&self, machine: &str, removal: &Span) -> Option<Duration> {
        let event = Event::Contact(machine.to_owned());
        let mut spans = self.history.spans.iter();
        let contact = spans.find(|span| span.event == event && span.overlaps(removal.start, removal.end))?;

        let start = contact.start.saturating_sub(self.reaction_time());
        let had_masters = self.plan.masters().all(|master| self.is_sound(&master.name, start, contact.end));
        let is_hog = |span: &Span| matches!(span.event, Event::Exhaust(_)) && span.overlaps(start, contact.end);
        (had_masters && !self.history.spans.iter().any(is_hog)).then_some(contact.end)
    }

    /// Returns whether a pod was bound to a Node that the operator had deleted by `at`.
    pub(super) fn is_removed(&self, instance: &Instance, at: Duration) -> bool {
        let event = Event::Removal(instance.machine.clone());
        let mut removals = self.history.spans.iter().filter(|span| span.event == event && span.start <= at);
        removals.any(|removal| self.first_sample_with(instance).is_some_and(|first| first.at <= removal.end))
    }

    /// Returns whether the operator had deleted a machine's Node by `at`.
    pub(super) fn was_removed(&self, machine: &str, at: Duration) -> bool {
        let event = Event::Removal(machine.to_owned());
        self.history.spans.iter().any(|span| span.event == event && span.start <= at)
    }
}
