//! Delays the replacement of a pod that has put its node under pressure, so that one workload does not exhaust one
//! node after another.
//!
//! The evictions are recorded on the workload, because a StatefulSet deletes its failed pods.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use objects::{meta, typed};
use problem::disruption::{BYSTANDER_MESSAGE, PRESSURE_MESSAGE};
use serde::{Deserialize, Serialize};
use state::{Key, Record, State};

use crate::failover::timing::{self, PRESSURE_DELAYS, PRESSURE_WINDOW};
use crate::object::header::{PodHeader, PodPhase};
use crate::object::{conditions, record};
use crate::timers;

/// The workload annotation that holds its [`History`] as JSON.
pub(crate) const ANNOTATION: &str = "hactl.io/pressure-evictions";
/// Maximum number of evictions that are recorded.
const MAX_EVICTIONS: usize = 64;

/// Returns when a pod was evicted for a pressure that it caused, in Unix milliseconds by its node's clock.
pub(crate) fn evicted_at_ms(pod: &Record) -> Option<i64> {
    if PodHeader::new(pod).phase() != Some(PodPhase::Failed) {
        return None;
    }
    let status = record::decode_or_skip::<Pod>(pod)?.status?;
    let message = typed::text(&status.message);
    if !message.starts_with(PRESSURE_MESSAGE) || message.ends_with(BYSTANDER_MESSAGE) {
        return None;
    }
    typed::time_ms(&conditions::find(&status.conditions, "DisruptionTarget")?.last_transition_time)
}

/// The eviction of one pod.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Eviction {
    /// The name of the pod.
    pub pod: String,
    uid: String,
    node: String,
    /// The hash of the workload's pod template at that time.
    template: String,
    /// When the leader learned of it, in Unix milliseconds.
    at_ms: i64,
    /// The index in `PRESSURE_DELAYS`.
    level: u8,
}

impl Eviction {
    fn end_ms(&self, now_ms: i64) -> i64 {
        let delay = PRESSURE_DELAYS[usize::from(self.level).min(PRESSURE_DELAYS.len() - 1)];
        timers::delay_end_ms(self.at_ms, timing::millis(delay), now_ms)
    }

    /// Explains why the replacement waits.
    pub fn message(&self) -> String {
        let end = Timestamp::from_millisecond(self.end_ms(self.at_ms)).unwrap_or(Timestamp::MAX);
        format!(
            "pod {} put node {} under pressure and was evicted; to protect the other nodes, its replacement waits \
             until {} or a change of the pod template",
            self.pod,
            self.node,
            meta::format_time(end)
        )
    }
}

/// The recent evictions of one workload, oldest first.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct History(Vec<Eviction>);

impl History {
    /// Parses the annotation. One that a user has damaged is rebuilt from the failed pods.
    pub fn parse(annotation: Option<&str>) -> Self {
        let mut history: Self = annotation.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
        history.0.truncate(MAX_EVICTIONS);
        history
    }

    /// Records the new ones of the `evicted` pods, sorted by [`evicted_at_ms`]. Returns whether there was one.
    pub fn record(&mut self, state: &State, evicted: &BTreeSet<(i64, Key)>, template: &str, now_ms: i64) -> bool {
        let window_ms = timing::millis(PRESSURE_WINDOW).unsigned_abs();
        // An entry outlasts the time in which its pod counts as new, even by a node's wrong clock.
        self.0.retain(|one| one.at_ms.abs_diff(now_ms) < 2 * window_ms);
        let known = self.0.len();
        let is_recent = |at_ms: i64| at_ms.abs_diff(now_ms) < window_ms;

        let mut present = BTreeSet::new();
        for (_, key) in evicted.iter().rev().take(MAX_EVICTIONS).filter(|(at_ms, _)| is_recent(*at_ms)) {
            let Some(pod) = state.get(key) else { continue };
            present.insert(pod.header.uid.as_str());
            if self.0.iter().any(|one| one.uid == pod.header.uid) {
                continue;
            }
            let level = match self.0.iter().rfind(|one| one.template == template && is_recent(one.at_ms)) {
                // One shortage can cost several replicas.
                Some(last) if last.node == pod.header.node && last.end_ms(now_ms) > now_ms => last.level,
                Some(last) => last.level.saturating_add(1),
                None => 0,
            };
            self.0.push(Eviction {
                pod: key.name.clone(),
                uid: pod.header.uid.clone(),
                node: pod.header.node.clone(),
                template: template.to_owned(),
                at_ms: now_ms,
                level,
            });
        }
        let has_grown = self.0.len() > known;

        // The oldest entries make room, except those whose pods would count as new again.
        while self.0.len() > MAX_EVICTIONS
            && let Some(oldest) = self.0.iter().position(|one| !present.contains(one.uid.as_str()))
        {
            self.0.remove(oldest);
        }
        has_grown
    }

    /// Returns the evictions whose replacements must still wait.
    pub fn into_waiting(self, template: &str, now_ms: i64) -> Vec<Eviction> {
        self.0.into_iter().filter(|one| one.template == template && one.end_ms(now_ms) > now_ms).collect()
    }
}
