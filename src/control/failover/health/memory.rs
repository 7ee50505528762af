//! What the model remembers about one machine: its penalty, its current episode of trouble, and its degradation.
//!
//! **Invariant:** the Node has the penalty, and this module only lets it decay on the monotonic clock. A new leader, a
//! failed write and an operator's change therefore need no special case.

use std::time::Duration;

use jiff::Timestamp;
use problem::damping::Penalty;

use super::marks::{Degradation, Marks};
use crate::failover::timing::{COUNT_AFTER, DEGRADED_AFTER, EPISODE_GAP, RECOVERED_AFTER, SHARED_WITHIN};

/// A smaller penalty is removed from the Node.
const MIN_PENALTY: f64 = 0.05;

/// One reading of the leader's clocks.
#[derive(Clone, Copy, Debug, Default)]
pub struct Now {
    /// The time since any fixed origin.
    pub monotonic: Duration,
    /// The time of day, which can step.
    pub wall: Timestamp,
}

/// What one check shows about a machine.
pub(super) struct Symptoms {
    /// Whether it is late, not Ready or restarting, for whatever reason.
    pub has_trouble: bool,
    /// Whether it has sent no heartbeat for the grace period.
    pub is_silent: bool,
    /// Whether the machine, and not only hactl, is known to fail.
    pub has_fault: bool,
    /// Whether neither its kubelet nor its dataplane responds, although its kernel does.
    pub looks_frozen: bool,
    /// Whether one of its processes responds to probes.
    pub is_serving: bool,
    /// Whether its trouble is planned, shared by most machines, or perhaps the observer's own.
    pub is_excused: bool,
    /// While only one machine observes its loss: whether that machine's own link is known to work.
    pub is_witnessed: Option<bool>,
}

/// A period of uninterrupted trouble, which counts at most once.
#[derive(Debug, Default)]
struct Episode {
    last_trouble: Duration,
    first_fault: Option<Duration>,
    has_looked_frozen: bool,
    has_served: bool,
    has_been_silent: bool,
    /// Whether a heartbeat has ended its silence.
    has_returned: bool,
    /// Whether the only observer may have been cut off itself.
    lacks_witness: bool,
    /// Whether it has been counted or excused.
    is_judged: bool,
}

#[derive(Debug, Default)]
pub(super) struct Memory {
    stored: Marks,
    penalty: Penalty,
    has_unstored_fault: bool,
    episode: Option<Episode>,
    /// The first and the latest time at which the machine worked badly, without a gap.
    worked_badly: Option<(Duration, Duration)>,
    /// When the stored degradation was last confirmed.
    confirmed_at: Duration,
    /// When the machine last had trouble or a fault.
    troubled_at: Duration,
}

impl Memory {
    /// Takes note of what the Node stores.
    pub(super) fn load(&mut self, stored: Marks, now: Now) {
        if stored.penalty != self.stored.penalty || stored.is_unsteady != self.stored.is_unsteady {
            self.has_unstored_fault = false;
            self.penalty = stored.parse_penalty().map_or_else(Penalty::default, |(penalty, at)| {
                let age = Duration::try_from(now.wall.duration_since(at)).unwrap_or(Duration::ZERO);
                Penalty::restore(penalty.value(age), penalty.is_unsteady(age), now.monotonic)
            });
        }
        let continues = self.stored.degradation.is_some() && stored.degradation == Some(Degradation::Recovering);
        if stored.degradation != self.stored.degradation && !continues {
            self.confirmed_at = now.monotonic;
        }
        self.stored = stored;
    }

    pub(super) fn stored(&self) -> &Marks {
        &self.stored
    }

    /// Continues an episode that began under another leader, which has counted it.
    pub(super) fn inherit_episode(&mut self, now: Duration) {
        self.episode = Some(Episode { last_trouble: now, is_judged: true, ..Episode::default() });
    }

    pub(super) fn is_empty(&self) -> bool {
        let is_idle = self.episode.is_none() && self.worked_badly.is_none() && !self.has_unstored_fault;
        is_idle && self.stored == Marks::default()
    }

    pub(super) fn has_new_fault(&self, now: Duration) -> bool {
        self.episode.as_ref().and_then(|episode| episode.first_fault).is_some_and(|at| now <= at + SHARED_WITHIN)
    }

    /// Begins, continues, judges or ends an episode.
    pub(super) fn observe(&mut self, symptoms: &Symptoms, now: Duration) {
        // Reports outlast their fault, so a short return leaves no gap between two absences. Without full-sized
        // packets, however, each new session lasts only until its first large message, and that is a single fault.
        if self.stored.degradation != Some(Degradation::LargePackets) {
            self.episode.take_if(|episode| episode.is_judged && episode.has_returned && symptoms.is_silent);
        }
        if symptoms.has_trouble || symptoms.has_fault {
            self.episode.get_or_insert_default().last_trouble = now;
            self.troubled_at = now;
        }
        let Some(episode) = &mut self.episode else { return };
        if symptoms.has_fault {
            episode.first_fault.get_or_insert(now);
        }
        episode.has_returned |= episode.has_been_silent && !symptoms.is_silent;
        episode.has_been_silent |= symptoms.is_silent;
        episode.has_looked_frozen |= symptoms.looks_frozen;
        episode.has_served |= symptoms.is_serving;
        episode.is_judged |= symptoms.is_excused;
        if let Some(is_witnessed) = symptoms.is_witnessed {
            episode.lacks_witness = !is_witnessed;
        }

        let is_over = now >= episode.last_trouble + EPISODE_GAP;
        let counts = match episode.first_fault {
            Some(at) if now < at + COUNT_AFTER => return,
            Some(_) => true,
            // Until the end, a probe may show that only hactl was frozen.
            None => is_over && episode.has_looked_frozen && !episode.has_served,
        };
        if counts && !episode.is_judged {
            episode.is_judged = true;
            self.has_unstored_fault = !episode.lacks_witness && !state::mutants::is_chosen("health-forgets");
        }
        if is_over {
            self.episode = None;
        }
    }

    /// Returns what the Node should store, given why the machine works badly now, if it does.
    pub(super) fn update_marks(&mut self, cause: Option<Degradation>, now: Now) -> Marks {
        let mut marks = self.stored.clone();
        marks.degradation = self.update_degradation(cause, now.monotonic);

        let mut penalty = self.penalty;
        if self.has_unstored_fault {
            penalty.record_fault(now.monotonic);
        }
        let value = penalty.value(now.monotonic);
        marks.is_unsteady = penalty.is_unsteady(now.monotonic);
        // After the clock has stepped back, each new leader would start the decay again.
        let is_in_future = marks.parse_penalty().is_some_and(|(_, at)| at > now.wall);
        if value < MIN_PENALTY {
            marks.penalty.clear();
        } else if self.has_unstored_fault || is_in_future {
            marks.set_penalty(value, now.wall);
        }
        marks
    }

    fn update_degradation(&mut self, cause: Option<Degradation>, now: Duration) -> Option<Degradation> {
        self.worked_badly = self.worked_badly.filter(|(_, latest)| now <= *latest + EPISODE_GAP);
        if cause.is_some() {
            self.worked_badly = Some((self.worked_badly.map_or(now, |(first, _)| first), now));
        }
        if cause == self.stored.degradation {
            self.confirmed_at = now;
        }

        if self.stored.degradation == Some(Degradation::Recovering) && cause.is_some_and(Degradation::isolates_pods) {
            return cause;
        }
        if let Some(stored) = self.stored.degradation
            && now < self.confirmed_at + RECOVERED_AFTER
        {
            // The machine stays the last choice, but its pods get traffic again and so must not count as lost.
            let is_calm = now >= self.confirmed_at.max(self.troubled_at) + EPISODE_GAP;
            return Some(if stored.isolates_pods() && is_calm { Degradation::Recovering } else { stored });
        }
        let has_lasted = self.worked_badly.is_some_and(|(first, _)| now >= first + DEGRADED_AFTER);
        if has_lasted { cause } else { None }
    }
}
