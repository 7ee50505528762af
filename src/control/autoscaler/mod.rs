//! The HorizontalPodAutoscaler controller, driven by resource usage from kubelets and traffic from proxies. Counterpart
//! of `pkg/controller/podautoscaler`.
//!
//! It is not in `controllers::ALL`, because samples are not part of the state and recent recommendations are kept in
//! memory. A new instance makes the same decisions, only later.
//!
//! **Invariant:** an autoscaler never scales down while any of its metrics is missing.

mod behavior;
mod metrics;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use objects::selector::LabelSelector;
use objects::{Kinds, quantity};
use serde_json::Value;
use state::{Command, Key, Record, State};

use crate::ReconcileContext;
use crate::network::traffic::TrafficFlow;
use crate::object::json::ConditionSpec;
use crate::object::{emit, json, record};
use behavior::ScaleHistory;
use metrics::ScaleTarget;

/// API group and resource name of HorizontalPodAutoscalers.
pub const AUTOSCALERS: (&str, &str) = ("autoscaling", "horizontalpodautoscalers");
const COMPONENT: &str = "horizontal-pod-autoscaler";
/// Minimum interval, in milliseconds, between status updates that change only metric values.
const METRICS_STATUS_INTERVAL_MS: i64 = 15_000;
const DEFAULT_TOLERANCE: f64 = 0.1;
/// Maximum number of metrics of one autoscaler. Each metric requires a pass over all pods of the target.
const MAX_METRICS: usize = 64;

/// The resource usage and traffic samples on which autoscalers decide.
#[derive(Debug, Default)]
pub struct AutoscalerSamples {
    /// Resource usage by pod UID: for each container, its name, its CPU in millicores and its memory in thousandths of
    /// a byte.
    pub usage: BTreeMap<String, Vec<(String, [f64; 2])>>,
    /// Service traffic by namespace; `None` if no proxy has reported yet.
    pub traffic: Option<BTreeMap<String, Vec<TrafficFlow>>>,
}

/// Reconciles HorizontalPodAutoscalers. For each one, by UID, it keeps the scaling history and the time of the last
/// status update.
#[derive(Debug, Default)]
pub struct HpaController(BTreeMap<String, (Option<ScaleHistory>, i64)>);

/// The working state of one reconciliation of a HorizontalPodAutoscaler.
struct HpaSync<'a> {
    state: &'a State,
    namespace: &'a str,
    object: Value,
    cx: &'a mut ReconcileContext,
    /// Commands to apply atomically with the autoscaler's status update.
    extra_commands: Vec<Option<Command>>,
}

impl HpaController {
    /// Drops the history of HorizontalPodAutoscalers that no longer exist.
    pub fn prune(&mut self, state: &State) {
        self.0.retain(|uid, _| state.by_uid(uid).is_some());
    }

    /// Returns one command that scales the target and updates the autoscaler's status, or `None` if neither needs to
    /// change.
    pub fn reconcile(
        &mut self,
        state: &State,
        key: &Key,
        samples: &AutoscalerSamples,
        cx: &mut ReconcileContext,
    ) -> Option<Command> {
        let current = state.get(key).filter(|current| current.header.deletion_ms == 0)?;
        let (history, written_ms) = self.0.entry(current.header.uid.clone()).or_default();
        let mut sync = HpaSync {
            state,
            namespace: &key.namespace,
            object: record::parse(current),
            cx,
            extra_commands: Vec::new(),
        };
        let summary = |object: &Value| {
            ["currentReplicas", "desiredReplicas", "conditions"].map(|field| object["status"][field].clone())
        };
        let before = summary(&sync.object);
        sync.scale(history, samples);
        let is_fresh = (0..METRICS_STATUS_INTERVAL_MS).contains(&(sync.cx.now_ms() - *written_ms));
        if is_fresh && sync.extra_commands.is_empty() && before == summary(&sync.object) {
            return None;
        }
        *written_ms = sync.cx.now_ms();
        let all = sync.extra_commands.into_iter().chain([emit::update(key, current, &sync.object)]);
        Some(all.fold(Command::default(), emit::combine)).filter(|command| !command.ops.is_empty())
    }
}

impl<'a> HpaSync<'a> {
    fn set_condition(&mut self, kind: &str, holds: bool, reason: &str, message: &str) {
        let condition = ConditionSpec { kind, status: if holds { "True" } else { "False" }, reason, message };
        if json::set_condition(&mut self.object, &condition, "", &self.cx.time()) && reason.starts_with("Failed") {
            self.extra_commands.push(emit::warn_once(self.state, &self.object, (COMPONENT, reason), message, self.cx));
        }
    }

    fn target(&self) -> Result<(Key, &'a Record, &'static objects::Kind), String> {
        let [kind, name] = ["kind", "name"].map(|field| json::text(&self.object["spec"]["scaleTargetRef"], field));
        let found = Kinds::builtin()
            .all()
            .find(|known| known.scale && known.kind == kind)
            .ok_or_else(|| format!("a {kind} cannot be scaled"))?;
        let key = record::key(found, self.namespace, name);
        let current = self.state.get(&key).ok_or_else(|| format!("{} {name:?} not found", found.qualified_plural()))?;
        let all = self.state.list(AUTOSCALERS.0, AUTOSCALERS.1, Some(self.namespace));
        let target = format!("{kind}/{name}");
        match Vec::from_iter(
            all.filter(|(_, one)| emit::field(one, "target") == target).map(|(key, _)| key.name.as_str()),
        ) {
            names if names.len() > 1 => {
                Err(format!("the autoscalers {} have the same target; keep one", names.join(", ")))
            }
            _ => Ok((key, current, found)),
        }
    }

    fn scale(&mut self, history: &mut Option<ScaleHistory>, samples: &AutoscalerSamples) {
        let (key, current, kind) = match self.target() {
            Ok(found) => found,
            Err(why) => return self.set_condition("AbleToScale", false, "FailedGetScale", &why),
        };
        let (mut scaled, spec, now_ms) = (record::parse(current), self.object["spec"].clone(), self.cx.now_ms());
        let replicas = json::count(&scaled, "spec.replicas");
        let selector = LabelSelector::parse(json::text(&kind.scale(&scaled), "status.selector"))
            .unwrap_or_else(|_| LabelSelector::nothing());
        let mut pods = emit::selected(self.state, ("", "pods"), self.namespace, &selector);
        pods.retain(|(_, pod)| emit::is_active(pod));
        let tolerances = ["scaleDown", "scaleUp"].map(|direction| {
            spec["behavior"][direction]["tolerance"]
                .as_str()
                .map_or(DEFAULT_TOLERANCE, |text| quantity::milli(text) as f64 / 1e3)
        });
        let target =
            ScaleTarget { state: self.state, namespace: self.namespace, replicas, pods, tolerances, samples, now_ms };
        let history = history.get_or_insert_with(|| {
            ScaleHistory::new(replicas, json::time_ms(&self.object, "status.lastScaleTime"), now_ms)
        });
        let (desired, why) = if replicas == 0 && spec["minReplicas"] != 0 {
            self.set_condition(
                "ScalingActive",
                false,
                "ScalingDisabled",
                "scaling is disabled since the replica count of the target is zero",
            );
            (0, String::new())
        } else {
            let (recommendation, why) = self.recommend(&spec, &target);
            (self.normalize(&spec, history, replicas, recommendation), why)
        };
        json::set_count(&mut self.object, "status.currentReplicas", replicas);
        json::set(&mut self.object, "status.desiredReplicas", desired.into());
        if desired != replicas {
            history.record_scale_event(replicas, now_ms);
            json::set(&mut self.object, "status.lastScaleTime", self.cx.time().into());
            scaled["spec"]["replicas"] = desired.into();
            let event = emit::record_normal_event(
                self.state,
                &self.object,
                (COMPONENT, "SuccessfulRescale"),
                &format!("New size: {desired}; reason: {why}"),
                self.cx,
            );
            self.extra_commands.extend([emit::update_spec(&key, current, &mut scaled), event]);
        }
    }

    /// Returns the highest replica count that any metric recommends, with the reason for the rescale Event.
    fn recommend(&mut self, spec: &Value, target: &ScaleTarget<'_>) -> (i64, String) {
        if json::items(spec, "metrics").len() > MAX_METRICS {
            let why = format!("the replicas are kept: spec.metrics has more than the limit of {MAX_METRICS} items");
            self.set_condition("ScalingActive", false, "FailedComputeMetricsReplicas", &why);
            return (target.replicas, "minReplicas and maxReplicas".to_owned());
        }
        let readings =
            Vec::from_iter(json::items(spec, "metrics").iter().map(|metric| (metric, target.evaluate(metric))));
        let statuses = readings.iter().map(|(_, read)| {
            read.as_ref().map_or_else(|_| serde_json::json!({"type": ""}), |read| read.status.clone())
        });
        json::set(&mut self.object, "status.currentMetrics", statuses.collect());
        let most = readings.iter().filter_map(|(_, read)| read.as_ref().ok()).max_by_key(|read| read.replicas);
        let failed =
            readings.iter().find_map(|(metric, read)| Some((json::text(metric, "type"), read.as_ref().err()?)));
        let bounds = "minReplicas and maxReplicas".to_owned();
        let Some(most) = most.filter(|most| failed.is_none() || most.replicas > target.replicas) else {
            let (kind, why) = failed.unwrap_or(("", &bounds));
            self.set_condition(
                "ScalingActive",
                false,
                &format!("FailedGet{kind}Metric"),
                &format!("the replicas are kept: {why}"),
            );
            return (target.replicas, bounds);
        };
        self.set_condition("ScalingActive", true, "ValidMetricFound", &format!("the replicas follow {}", most.name));
        let is_within =
            (json::count(spec, "minReplicas")..=json::count(spec, "maxReplicas")).contains(&target.replicas);
        let why = format!("{} {} target", most.name, if most.replicas > target.replicas { "above" } else { "below" });
        (most.replicas.min(i32::MAX.into()), if is_within { why } else { bounds })
    }

    /// Applies the stabilization windows, scaling policies and replica limits to a recommendation.
    fn normalize(&mut self, spec: &Value, history: &mut ScaleHistory, replicas: i64, recommendation: i64) -> i64 {
        use std::cmp::Ordering::{Equal, Greater, Less};
        let stable = history.stabilize(&spec["behavior"], replicas, recommendation, self.cx.now_ms());
        let allowed = history.limit(&spec["behavior"], replicas, stable, self.cx.now_ms());
        let desired = allowed.max(json::count(spec, "minReplicas")).min(json::count(spec, "maxReplicas"));
        let (reason, message) = match stable.cmp(&recommendation) {
            Equal => ("ReadyForNewScale", "recommended size is not limited by recent recommendations"),
            Greater => ("ScaleDownStabilized", "recent recommendations were higher, applying the highest of them"),
            Less => ("ScaleUpStabilized", "recent recommendations were lower, applying the lowest of them"),
        };
        self.set_condition("AbleToScale", true, reason, message);
        let (reason, message) = match (desired.cmp(&allowed), allowed.cmp(&stable)) {
            (Less, _) => ("TooManyReplicas", "is more than the maximum replica count"),
            (Greater, _) => ("TooFewReplicas", "is less than the minimum replica count"),
            (_, Less) => ("ScaleUpLimit", "is increasing faster than the maximum scale rate"),
            (_, Greater) => ("ScaleDownLimit", "is decreasing faster than the maximum scale rate"),
            _ => ("DesiredWithinRange", "is within the acceptable range"),
        };
        self.set_condition(
            "ScalingLimited",
            desired != stable,
            reason,
            &format!("the desired replica count {message}"),
        );
        desired
    }
}
