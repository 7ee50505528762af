//! `spec.behavior`: how much of what the metrics ask for is done now.

use serde_json::{Value, json};

use crate::json;

/// No window or period is longer.
const KEPT_MS: i64 = 3_600_000;

/// What one autoscaler wished and did, each with its time in milliseconds.
#[derive(Debug, Default)]
pub struct Past {
    /// The last time for each number of replicas.
    wishes: std::collections::BTreeMap<i64, i64>,
    /// With the replicas before it; `None` of an earlier leader's.
    changes: Vec<(i64, Option<i64>)>,
}

impl Past {
    /// What is known of the time before this leader: that the present size may have been wished a moment ago.
    pub fn new(replicas: i64, changed_ms: Option<i64>, now_ms: i64) -> Self {
        Self { wishes: [(replicas, now_ms)].into(), changes: Vec::from_iter(changed_ms.map(|at_ms| (at_ms, None))) }
    }

    pub fn changed(&mut self, from: i64, now_ms: i64) {
        self.changes.retain(|(at_ms, _)| at_ms + KEPT_MS > now_ms);
        self.changes.push((now_ms, Some(from)));
    }

    /// Up only as far as every wish of the window for that went, and down likewise.
    pub fn stabilize(&mut self, behavior: &Value, replicas: i64, wish: i64, now_ms: i64) -> i64 {
        self.wishes.retain(|_, at_ms| *at_ms + KEPT_MS > now_ms);
        self.wishes.insert(wish, now_ms);
        let within = |way: &str, default_s| {
            let window_ms = behavior[way]["stabilizationWindowSeconds"].as_i64().unwrap_or(default_s) * 1000;
            self.wishes.iter().filter(move |(_, at_ms)| **at_ms + window_ms > now_ms).map(|(wish, _)| *wish)
        };
        replicas.clamp(within("scaleUp", 0).fold(wish, i64::min), within("scaleDown", 300).fold(wish, i64::max))
    }

    /// As near to the wish as the policies let it go.
    pub fn limit(&self, behavior: &Value, replicas: i64, wish: i64, now_ms: i64) -> i64 {
        let sign = (wish - replicas).signum();
        let rules = &behavior[if sign > 0 { "scaleUp" } else { "scaleDown" }];
        let usual = [("Percent", 100), ("Pods", 4)]
            .map(|(kind, value)| json!({"type": kind, "value": value, "periodSeconds": 15}));
        let steps = rules["policies"].as_array().map_or(&usual[..], Vec::as_slice).iter().map(|policy| {
            let first =
                self.changes.iter().find(|(at_ms, _)| at_ms + json::count(policy, "periodSeconds") * 1000 > now_ms);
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
        replicas + sign * step.unwrap_or(0).min((wish - replicas).abs())
    }
}
