//! Implements an autoscaler's `spec.behavior`: stabilization windows and scaling policies.

use k8s_openapi::api::autoscaling::v2::{HPAScalingPolicy, HPAScalingRules, HorizontalPodAutoscalerSpec};
use objects::quantity;

/// Retention of the scaling history, in milliseconds. No stabilization window or policy period is longer.
const RETENTION_MS: i64 = 3_600_000;
/// Default for a direction's `tolerance`, as a fraction of the metric's target value.
const DEFAULT_TOLERANCE: f64 = 0.1;
/// Default for `scaleDown.stabilizationWindowSeconds`. Scaling up has no window by default.
const DEFAULT_SCALE_DOWN_WINDOW_SECONDS: i32 = 300;

/// The rules of an autoscaler for one direction of scaling, with defaults in place of missing fields.
pub struct HpaScalingRules {
    /// The deviation from a metric's target, as a fraction of it, that does not cause scaling.
    tolerance: f64,
    stabilization_window_ms: i64,
    policies: Vec<HPAScalingPolicy>,
    select_policy: Option<String>,
}

impl HpaScalingRules {
    fn new(rules: Option<HPAScalingRules>, default_window_seconds: i32) -> Self {
        let rules = rules.unwrap_or_default();
        let policy = |kind: &str, value| HPAScalingPolicy { type_: kind.to_owned(), value, period_seconds: 15 };
        let window_seconds = rules.stabilization_window_seconds.unwrap_or(default_window_seconds);
        Self {
            tolerance: rules.tolerance.map_or(DEFAULT_TOLERANCE, |amount| quantity::milli(&amount.0) as f64 / 1e3),
            stabilization_window_ms: i64::from(window_seconds) * 1000,
            policies: rules.policies.unwrap_or_else(|| vec![policy("Percent", 100), policy("Pods", 4)]),
            select_policy: rules.select_policy,
        }
    }
}

/// An autoscaler's `spec.behavior`, with defaults in place of missing fields.
pub struct HpaScalingBehavior {
    /// The rules for adding replicas.
    pub scale_up: HpaScalingRules,
    /// The rules for removing replicas.
    pub scale_down: HpaScalingRules,
}

impl HpaScalingBehavior {
    /// Reads the behavior from an autoscaler's spec.
    pub fn from_spec(spec: &HorizontalPodAutoscalerSpec) -> Self {
        let behavior = spec.behavior.clone().unwrap_or_default();
        Self {
            scale_up: HpaScalingRules::new(behavior.scale_up, 0),
            scale_down: HpaScalingRules::new(behavior.scale_down, DEFAULT_SCALE_DOWN_WINDOW_SECONDS),
        }
    }

    /// Returns whether a metric's ratio to its target is too close to 1 to cause scaling.
    pub fn is_within_tolerance(&self, ratio: f64) -> bool {
        (1.0 - self.scale_down.tolerance..=1.0 + self.scale_up.tolerance).contains(&ratio)
    }
}

/// The recent recommendations and scale events of one autoscaler, with times in Unix milliseconds.
#[derive(Debug, Default)]
pub struct HpaScaleHistory {
    /// The time at which each replica count was last recommended.
    recommendations: std::collections::BTreeMap<i64, i64>,
    /// The time of each scale event and the replica count before it, which is `None` for an event under an earlier
    /// leader.
    scale_events: Vec<(i64, Option<i64>)>,
}

impl HpaScaleHistory {
    /// Creates the history for a new leader, which assumes that the current size was recommended just now.
    pub fn new(replicas: i64, changed_ms: Option<i64>, now_ms: i64) -> Self {
        Self {
            recommendations: [(replicas, now_ms)].into(),
            scale_events: Vec::from_iter(changed_ms.map(|at_ms| (at_ms.min(now_ms), None))),
        }
    }

    /// Records that the target was scaled from `from` replicas.
    pub fn record_scale_event(&mut self, from: i64, now_ms: i64) {
        self.scale_events.retain(|(at_ms, _)| at_ms + RETENTION_MS > now_ms);
        self.scale_events.push((now_ms, Some(from)));
    }

    /// Applies the stabilization windows: scales up only to the lowest recommendation in the scale-up window, and down
    /// only to the highest in the scale-down window.
    pub fn stabilize(&mut self, behavior: &HpaScalingBehavior, replicas: i64, recommendation: i64, now_ms: i64) -> i64 {
        self.recommendations.retain(|_, at_ms| *at_ms + RETENTION_MS > now_ms);
        self.recommendations.insert(recommendation, now_ms);
        let within = |window_ms: i64| {
            self.recommendations
                .iter()
                .filter(move |(_, at_ms)| **at_ms + window_ms > now_ms)
                .map(|(recommendation, _)| *recommendation)
        };
        replicas.clamp(
            within(behavior.scale_up.stabilization_window_ms).fold(recommendation, i64::min),
            within(behavior.scale_down.stabilization_window_ms).fold(recommendation, i64::max),
        )
    }

    /// Returns the replica count closest to the recommendation that the scaling policies allow.
    pub fn limit(&self, behavior: &HpaScalingBehavior, replicas: i64, recommendation: i64, now_ms: i64) -> i64 {
        let sign = (recommendation - replicas).signum();
        let rules = if sign > 0 { &behavior.scale_up } else { &behavior.scale_down };
        let steps = rules.policies.iter().map(|policy| {
            let period_ms = i64::from(policy.period_seconds) * 1000;
            let first = self.scale_events.iter().find(|(at_ms, _)| at_ms + period_ms > now_ms);
            let Some(start) = first.map_or(Some(replicas), |(_, from)| *from) else { return 0 };
            let value = i64::from(policy.value);
            let step = if policy.type_ == "Pods" { value } else { (start.max(1) * value + 99) / 100 };
            (step - sign * (replicas - start)).max(0)
        });
        let step = match rules.select_policy.as_deref() {
            Some("Disabled") => None,
            Some("Min") => steps.min(),
            _ => steps.max(),
        };
        replicas + sign * step.unwrap_or(0).min((recommendation - replicas).abs())
    }
}
