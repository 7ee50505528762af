//! Implements an autoscaler's `spec.behavior`: stabilization windows and scaling policies.

use serde_json::{Value, json};

use crate::object::json;

/// Retention of the scaling history, in milliseconds. No stabilization window or policy period is longer.
const RETENTION_MS: i64 = 3_600_000;

/// The recent recommendations and scale events of one autoscaler, with times in Unix milliseconds.
#[derive(Debug, Default)]
pub struct ScaleHistory {
    /// The time at which each replica count was last recommended.
    recommendations: std::collections::BTreeMap<i64, i64>,
    /// The time of each scale event and the replica count before it, which is `None` for an event under an earlier
    /// leader.
    scale_events: Vec<(i64, Option<i64>)>,
}

impl ScaleHistory {
    /// Creates the history for a new leader, which assumes that the current size was recommended just now.
    pub fn new(replicas: i64, changed_ms: Option<i64>, now_ms: i64) -> Self {
        Self {
            recommendations: [(replicas, now_ms)].into(),
            scale_events: Vec::from_iter(changed_ms.map(|at_ms| (at_ms, None))),
        }
    }

    /// Records that the target was scaled from `from` replicas.
    pub fn record_scale_event(&mut self, from: i64, now_ms: i64) {
        self.scale_events.retain(|(at_ms, _)| at_ms + RETENTION_MS > now_ms);
        self.scale_events.push((now_ms, Some(from)));
    }

    /// Applies the stabilization windows: scales up only to the lowest recommendation in the scale-up window, and down
    /// only to the highest in the scale-down window.
    pub fn stabilize(&mut self, behavior: &Value, replicas: i64, recommendation: i64, now_ms: i64) -> i64 {
        self.recommendations.retain(|_, at_ms| *at_ms + RETENTION_MS > now_ms);
        self.recommendations.insert(recommendation, now_ms);
        let within = |direction: &str, default_s| {
            let window_ms = behavior[direction]["stabilizationWindowSeconds"].as_i64().unwrap_or(default_s) * 1000;
            self.recommendations
                .iter()
                .filter(move |(_, at_ms)| **at_ms + window_ms > now_ms)
                .map(|(recommendation, _)| *recommendation)
        };
        replicas.clamp(
            within("scaleUp", 0).fold(recommendation, i64::min),
            within("scaleDown", 300).fold(recommendation, i64::max),
        )
    }

    /// Returns the replica count closest to the recommendation that the scaling policies allow.
    pub fn limit(&self, behavior: &Value, replicas: i64, recommendation: i64, now_ms: i64) -> i64 {
        let sign = (recommendation - replicas).signum();
        let rules = &behavior[if sign > 0 { "scaleUp" } else { "scaleDown" }];
        let default_policies = [("Percent", 100), ("Pods", 4)]
            .map(|(kind, value)| json!({"type": kind, "value": value, "periodSeconds": 15}));
        let steps = rules["policies"].as_array().map_or(&default_policies[..], Vec::as_slice).iter().map(|policy| {
            let first = self
                .scale_events
                .iter()
                .find(|(at_ms, _)| at_ms + json::count(policy, "periodSeconds") * 1000 > now_ms);
            let Some(start) = first.map_or(Some(replicas), |(_, from)| *from) else { return 0 };
            let value = json::count(policy, "value");
            let step = if policy["type"] == "Pods" { value } else { (start.max(1) * value + 99) / 100 };
            (step - sign * (replicas - start)).max(0)
        });
        let step = match json::text(rules, "selectPolicy") {
            "Disabled" => None,
            "Min" => steps.min(),
            _ => steps.max(),
        };
        replicas + sign * step.unwrap_or(0).min((recommendation - replicas).abs())
    }
}
