//! Turns the results of the probes that other nodes send to one silent node into [`Evidence`].

use std::time::Duration;

use super::evidence::Evidence;
use crate::failover::timing::{MIN_TIMEOUT_SPAN, MISSING_AFTER, RESULT_LIFETIME};

/// The results of probing one node. Times are on the model's monotonic clock.
#[derive(Debug, Default)]
pub(super) struct ProbeHistory {
    /// Since when there has been another node to send probes.
    probed_since: Option<Duration>,
    last_response: Option<Duration>,
    /// The times of the first and the latest timeout since the last response.
    timeouts: Option<(Duration, Duration)>,
}

impl ProbeHistory {
    /// Records that a process responded, or that all probed pods hang.
    pub(super) fn record(&mut self, has_responded: bool, now: Duration) {
        if has_responded {
            self.last_response = Some(now);
            self.timeouts = None;
        } else {
            let first = self.current_timeouts(now).map_or(now, |(first, _)| first);
            self.timeouts = Some((first, now));
        }
    }

    fn current_timeouts(&self, now: Duration) -> Option<(Duration, Duration)> {
        self.timeouts.filter(|(_, latest)| now <= *latest + RESULT_LIFETIME)
    }

    /// Returns the evidence about a node that has sent no heartbeat for `silence`, or `None` while it is undecided.
    /// Evidence is missing only after another node has had the time to collect it.
    pub(super) fn evaluate(&mut self, silence: Duration, has_prober: bool, now: Duration) -> Option<Evidence> {
        self.probed_since = if has_prober { self.probed_since.or(Some(now)) } else { None };

        let response_age = self.last_response.map_or(Duration::MAX, |response| now.saturating_sub(response));
        if response_age <= RESULT_LIFETIME {
            return Some(Evidence::Serving);
        }
        if self.current_timeouts(now).is_some_and(|(first, latest)| latest >= first + MIN_TIMEOUT_SPAN) {
            return Some(Evidence::Frozen);
        }

        let was_probed = self.probed_since.is_some_and(|since| now >= since + RESULT_LIFETIME);
        if was_probed && silence.min(response_age) >= MISSING_AFTER { Some(Evidence::Missing) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the evidence after `end` seconds of silence. Each result has its second, as has the first prober.
    fn evidence_at(results: &[(u64, bool)], prober_from: u64, end: u64) -> Option<Evidence> {
        let mut history = ProbeHistory::default();
        let mut evidence = None;
        for second in 0..=end {
            let silence = Duration::from_secs(second);
            for (_, has_responded) in results.iter().filter(|(at, _)| *at == second) {
                history.record(*has_responded, silence);
            }
            evidence = history.evaluate(silence, second >= prober_from, silence);
        }
        evidence
    }

    #[test]
    fn a_node_is_frozen_after_repeated_timeouts_without_a_response() {
        assert_eq!(evidence_at(&[(8, false), (11, false)], 0, 20), None);
        assert_eq!(evidence_at(&[(8, false), (14, false)], 0, 14), Some(Evidence::Frozen));
        assert_eq!(evidence_at(&[(8, false), (40, false)], 0, 40), None, "unrelated timeouts");
        assert_eq!(evidence_at(&[(6, true), (8, false), (14, false)], 0, 14), Some(Evidence::Serving));
        assert_eq!(evidence_at(&[(6, true), (8, false), (20, false)], 0, 22), Some(Evidence::Frozen));
    }

    #[test]
    fn evidence_is_missing_50_seconds_after_the_last_sign_of_life() {
        assert_eq!(evidence_at(&[], 0, 49), None);
        assert_eq!(evidence_at(&[], 0, 50), Some(Evidence::Missing));
        assert_eq!(evidence_at(&[(20, true)], 0, 69), None);
        assert_eq!(evidence_at(&[(20, true)], 0, 70), Some(Evidence::Missing));
        assert_eq!(evidence_at(&[], 100, 110), None, "the first node to return has not probed yet");
    }
}
