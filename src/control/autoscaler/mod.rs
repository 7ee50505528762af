//! The HorizontalPodAutoscaler controller, driven by resource usage from kubelets and traffic from proxies. Counterpart
//! of `pkg/controller/podautoscaler`.
//!
//! It is not in `controllers::ALL`, because samples are not part of the state and recent recommendations are kept in
//! memory. A new instance makes the same decisions, only later.
//!
//! **Invariant:** an autoscaler never scales down while any of its metrics is missing.

mod behavior;
mod metrics;
pub mod remote;
mod replica_calculator;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use k8s_openapi::api::autoscaling::v2::{HorizontalPodAutoscaler, HorizontalPodAutoscalerStatus, MetricStatus};
use objects::Kind;
use objects::kinds::Role;
use objects::selector::LabelSelector;
use objects::typed::{self, DecodeError, TypedApiObject, items};
use state::resource::{AUTOSCALERS, PODS};
use state::{Key, Record, State};

use crate::network::traffic::PodTrafficRate;
use crate::object::conditions::{self, ConditionStatus, StatusConditionFields};
use crate::object::header::{AutoscalerHeader, PodHeader};
use crate::object::{event, query, record, write};
use crate::{ReconcileContext, WriteBatch};
use behavior::{HpaScaleHistory, HpaScalingBehavior};
use metrics::{HpaReplicaRecommendation, TargetMetrics};
use remote::RemoteMetricResult;

const COMPONENT: &str = "horizontal-pod-autoscaler";
/// Minimum interval, in milliseconds, between status updates that change only metric values.
const METRICS_STATUS_INTERVAL_MS: i64 = 15_000;
/// Maximum number of metrics of one autoscaler. Each metric requires a pass over all pods of the target.
const MAX_METRICS: usize = 64;

/// The latest resource usage of one container.
#[derive(Clone, Debug)]
pub struct ContainerResourceUsage {
    /// The name of the container.
    pub name: String,
    /// The container's CPU usage in millicores.
    pub cpu_millis: f64,
    /// The container's memory usage in bytes.
    pub memory_bytes: f64,
}

/// The latest resource usage of one pod.
#[derive(Clone, Debug)]
pub struct PodResourceUsage {
    /// The start of the time over which CPU usage is averaged, in milliseconds since the Unix epoch.
    pub window_start_ms: i64,
    /// The usage of each running container.
    pub containers: Vec<ContainerResourceUsage>,
}

/// The resource usage and traffic samples on which autoscalers decide.
#[derive(Debug, Default)]
pub struct HpaMetricSamples {
    /// The resource usage of each pod's containers, by pod UID.
    pub usage: BTreeMap<String, PodResourceUsage>,
    /// Service traffic by namespace; `None` if no proxy has reported yet.
    pub traffic: Option<BTreeMap<String, Vec<PodTrafficRate>>>,
}

/// Reconciles HorizontalPodAutoscalers, and keeps what it has to remember about each one by UID.
#[derive(Debug, Default)]
pub struct HpaController(BTreeMap<String, HpaState>);

/// The in-memory state of one HorizontalPodAutoscaler.
#[derive(Debug, Default)]
struct HpaState {
    /// The recent recommendations and scale events; `None` until the target has been found.
    history: Option<HpaScaleHistory>,
    /// The time of the last status update in milliseconds since the Unix epoch.
    status_written_ms: i64,
}

/// The reason why an autoscaler cannot scale its target.
#[derive(Debug, thiserror::Error)]
enum TargetError {
    /// The named kind is unknown or has no scale subresource.
    #[error("a {0} cannot be scaled")]
    NotScalable(String),
    /// The target does not exist.
    #[error("{resource} {name:?} not found")]
    NotFound { resource: String, name: String },
    /// The named autoscalers would compete for the target.
    #[error("the autoscalers {} have the same target; keep one", .0.join(", "))]
    Ambiguous(Vec<String>),
}

/// The stored object that an autoscaler's `scaleTargetRef` names.
struct HpaTargetObject<'a> {
    key: Key,
    current: &'a Record,
    kind: Arc<Kind>,
}

/// The working state of one reconciliation of a HorizontalPodAutoscaler.
struct SingleHpaReconciler<'a> {
    state: &'a State,
    namespace: &'a str,
    autoscaler: &'a TypedApiObject<HorizontalPodAutoscaler>,
    /// The samples of installed metrics servers, in the order of `spec.metrics`.
    remote: &'a [Option<RemoteMetricResult>],
    /// The autoscaler's new status.
    status: HorizontalPodAutoscalerStatus,
    cx: &'a mut ReconcileContext,
    /// The writes to apply atomically with the autoscaler's status update.
    writes: WriteBatch,
}

impl HpaController {
    /// Drops the history of HorizontalPodAutoscalers that no longer exist.
    pub fn prune(&mut self, state: &State) {
        self.0.retain(|uid, _| state.by_uid(uid).is_some());
    }

    /// Returns one intent that scales the target and updates the autoscaler's status, or `None` if neither needs to
    /// change.
    ///
    /// # Errors
    /// Fails if the autoscaler's record is damaged.
    pub fn reconcile(
        &mut self,
        state: &State,
        key: &Key,
        samples: &HpaMetricSamples,
        cx: &mut ReconcileContext,
    ) -> Result<Option<WriteBatch>, DecodeError> {
        self.reconcile_with_remote(state, key, samples, &[], cx)
    }

    /// Like [`Self::reconcile`], with the samples of installed metrics servers in the order of `spec.metrics`. A metric
    /// without an entry in `remote` uses the built-in samples.
    ///
    /// # Errors
    /// Fails if the autoscaler's record is damaged.
    pub fn reconcile_with_remote(
        &mut self,
        state: &State,
        key: &Key,
        samples: &HpaMetricSamples,
        remote: &[Option<RemoteMetricResult>],
        cx: &mut ReconcileContext,
    ) -> Result<Option<WriteBatch>, DecodeError> {
        let Some(current) = state.get(key).filter(|current| current.header.deletion_ms == 0) else { return Ok(None) };
        let memory = self.0.entry(current.header.uid.clone()).or_default();
        let mut autoscaler: TypedApiObject<HorizontalPodAutoscaler> = record::read(current)?;
        let before = autoscaler.status.clone().unwrap_or_default();
        let mut sync = SingleHpaReconciler {
            state,
            namespace: &key.namespace,
            autoscaler: &autoscaler,
            remote,
            status: before.clone(),
            cx,
            writes: WriteBatch::default(),
        };
        sync.scale(&mut memory.history, samples);
        let SingleHpaReconciler { status, writes, .. } = sync;
        let only_metrics_changed = writes.is_empty()
            && (before.current_replicas, before.desired_replicas) == (status.current_replicas, status.desired_replicas)
            && before.conditions == status.conditions;
        if only_metrics_changed && (0..METRICS_STATUS_INTERVAL_MS).contains(&(cx.now_ms() - memory.status_written_ms)) {
            return Ok(None);
        }
        memory.status_written_ms = cx.now_ms();
        autoscaler.edit().status = Some(status);
        let update = autoscaler.changed().and_then(|object| write::update_status(key, current, &object, cx));
        Ok(Some(writes.and(update)).filter(|writes| !writes.is_empty()))
    }
}

impl<'a> SingleHpaReconciler<'a> {
    fn add_write(&mut self, intent: Option<WriteBatch>) {
        self.writes = std::mem::take(&mut self.writes).and(intent);
    }

    fn set_condition(&mut self, kind: &str, holds: bool, reason: &str, message: &str) {
        let condition = StatusConditionFields { kind, status: holds.into(), reason, message };
        conditions::set(&mut self.status.conditions, &condition, self.cx.now);
    }

    /// Sets a condition to `False`, and returns whether it has changed. In that case, also records a Warning Event.
    fn report_failure(&mut self, kind: &str, reason: &str, unable_to: &str, cause: &str) -> bool {
        let message = &format!("{unable_to}: {cause}");
        let condition = StatusConditionFields { kind, status: ConditionStatus::False, reason, message };
        let has_changed = conditions::set(&mut self.status.conditions, &condition, self.cx.now).is_some();
        if has_changed {
            self.warn(reason, cause);
        }
        has_changed
    }

    fn warn(&mut self, reason: &str, message: &str) {
        let warning = event::warn_once(self.state, self.autoscaler.raw(), (COMPONENT, reason), message, self.cx);
        self.add_write(warning);
    }

    /// Returns the autoscaler's `minReplicas` and `maxReplicas`.
    fn replica_limits(&self) -> RangeInclusive<i64> {
        let spec = &self.autoscaler.spec;
        i64::from(spec.min_replicas.unwrap_or(1))..=i64::from(spec.max_replicas)
    }

    fn find_target(&self) -> Result<HpaTargetObject<'a>, TargetError> {
        let reference = &self.autoscaler.spec.scale_target_ref;
        let kind = self.cx.kinds.scale_target(reference.api_version.as_deref().unwrap_or(""), &reference.kind);
        let kind = kind.ok_or_else(|| TargetError::NotScalable(reference.kind.clone()))?;
        let key = record::key(kind, self.namespace, &reference.name);
        let not_found = || TargetError::NotFound { resource: kind.qualified_plural(), name: key.name.clone() };
        let current = self.state.get(&key).ok_or_else(not_found)?;
        let target = Some((reference.kind.as_str(), reference.name.as_str()));
        let all = self.state.list(AUTOSCALERS, Some(self.namespace));
        let competing = all.filter(|(_, autoscaler)| AutoscalerHeader::new(autoscaler).target() == target);
        let names = Vec::from_iter(competing.map(|(key, _)| key.name.clone()));
        if names.len() > 1 {
            return Err(TargetError::Ambiguous(names));
        }
        let kind = self.stored_version(kind, current);
        let kind = kind.ok_or_else(|| TargetError::NotScalable(reference.kind.clone()))?;
        Ok(HpaTargetObject { key, current, kind })
    }

    /// Returns the version of a kind whose scale paths apply to a stored object. The object is scaled without being
    /// converted, so if versions differ in more than their name, it must be the one in which the object is stored.
    fn stored_version(&self, kind: &Arc<Kind>, stored: &Record) -> Option<Arc<Kind>> {
        match self.cx.kinds.custom_resource(&kind.group, &kind.plural) {
            Some(resource) if resource.definition.conversion_webhook.is_some() => {
                resource.version_of(&record::parse_or_skip(stored)?).filter(|kind| kind.scale.is_some()).cloned()
            }
            _ => Some(kind.clone()),
        }
    }

    fn scale(&mut self, history: &mut Option<HpaScaleHistory>, samples: &HpaMetricSamples) {
        let unable_to = "the HPA controller was unable to get the target's current scale";
        let HpaTargetObject { key, current, kind } = match self.find_target() {
            Ok(found) => found,
            Err(error) => {
                self.report_failure("AbleToScale", "FailedGetScale", unable_to, &error.to_string());
                return;
            }
        };
        // The target can be of any kind with a scale subresource, so it is read and written as JSON.
        let mut scaled = match record::parse(current) {
            Ok(scaled) => scaled,
            Err(error) => {
                self.report_failure("AbleToScale", "FailedGetScale", unable_to, &error.to_string());
                return;
            }
        };
        let message = "the HPA controller was able to get the target's current scale";
        self.set_condition("AbleToScale", true, "SucceededGetScale", message);

        let now_ms = self.cx.now_ms();
        let replicas = kind.replicas(&scaled);
        let observed_replicas = kind.observed_replicas(&scaled);
        let selector = match kind.pod_selector(&scaled).as_str() {
            "" => LabelSelector::nothing(),
            text => LabelSelector::parse(text).unwrap_or_else(|_| LabelSelector::nothing()),
        };
        let state = self.state;
        let namespace = self.namespace;
        let mut pods = query::selected(state, PODS, namespace, &selector);
        pods.retain(|(_, pod)| PodHeader::new(pod).is_active() && PodHeader::new(pod).role() != Role::Lost);
        let behavior = HpaScalingBehavior::from_spec(&self.autoscaler.spec);
        let target = TargetMetrics { state, namespace, replicas, observed_replicas, pods, behavior, samples, now_ms };
        let history = history.get_or_insert_with(|| {
            HpaScaleHistory::new(replicas, typed::time_ms(&self.status.last_scale_time), now_ms)
        });
        let (min_replicas, max_replicas) = self.replica_limits().into_inner();
        self.status.current_replicas = typed::nonzero(replicas);
        self.status.current_metrics = None;
        let (desired, why) = if replicas == 0 && min_replicas != 0 {
            let message = "scaling is disabled since the replica count of the target is zero";
            self.set_condition("ScalingActive", false, "ScalingDisabled", message);
            (0, String::new())
        } else if replicas > max_replicas {
            (max_replicas, "Current number of replicas above Spec.MaxReplicas".to_owned())
        } else if replicas < min_replicas {
            (min_replicas, "Current number of replicas below Spec.MinReplicas".to_owned())
        } else if let Some((recommendation, why)) = self.recommend(&target) {
            (self.normalize(&target, history, recommendation), why)
        } else {
            // The time without metrics does not count towards a stabilization window.
            history.stabilize(&target.behavior, replicas, replicas, now_ms);
            return;
        };
        self.status.desired_replicas = typed::int32(desired);
        if desired != replicas {
            history.record_scale_event(replicas, now_ms);
            self.status.last_scale_time = Some(typed::time(self.cx.now));
            kind.set_replicas(&mut scaled, desired);
            let message = format!("the HPA controller was able to update the target scale to {desired}");
            self.set_condition("AbleToScale", true, "SucceededRescale", &message);
            let source = (COMPONENT, "SuccessfulRescale");
            let message = format!("New size: {desired}; reason: {why}");
            let recorded = event::record_normal_event(state, self.autoscaler.raw(), source, &message, self.cx);
            let update = write::scale(&key, current, &mut scaled, self.cx);
            self.add_write(update);
            self.add_write(recorded);
        }
    }

    /// Returns the highest replica count that any metric recommends, with the reason for the rescale Event. Returns
    /// `None` if a metric is missing and the others do not ask for at least the current replicas.
    fn recommend(&mut self, target: &TargetMetrics<'_>) -> Option<(i64, String)> {
        const UNABLE: &str = "the HPA was unable to compute the replica count";
        const FAILED: &str = "FailedComputeMetricsReplicas";
        let autoscaler = self.autoscaler;
        let metrics = items(&autoscaler.spec.metrics);
        if metrics.len() > MAX_METRICS {
            let cause = format!("spec.metrics has more than the limit of {MAX_METRICS} items");
            self.report_failure("ScalingActive", FAILED, UNABLE, &cause);
            return None;
        }
        let mut statuses = Vec::new();
        let mut recommendations = Vec::new();
        let mut first_failure = None;
        for (index, metric) in metrics.iter().enumerate() {
            match target.evaluate(metric, self.remote.get(index).and_then(Option::as_ref)) {
                Ok(HpaReplicaRecommendation { replicas, status, name }) => {
                    statuses.push(status);
                    recommendations.push((replicas, name));
                }
                Err(error) => {
                    statuses.push(MetricStatus::default());
                    first_failure.get_or_insert((metric, error));
                }
            }
        }
        self.status.current_metrics = Some(statuses);
        let invalid = metrics.len() - recommendations.len();
        // Of equal recommendations, the first one is named.
        let highest = recommendations.into_iter().rev().max_by_key(|(replicas, _)| *replicas);
        let usable = highest.filter(|(replicas, _)| invalid == 0 || *replicas >= target.replicas);
        let Some((replicas, name)) = usable else {
            let (metric, error) = first_failure?;
            let cause = format!("failed to get {}: {error}", metrics::describe_value(metric));
            if self.report_failure("ScalingActive", &format!("FailedGet{}Metric", metric.type_), UNABLE, &cause) {
                let counts = format!("{invalid} invalid out of {}", metrics.len());
                self.warn(FAILED, &format!("invalid metrics ({counts}), first error is: {cause}"));
            }
            return None;
        };
        let message = format!("the HPA was able to successfully calculate a replica count from {name}");
        self.set_condition("ScalingActive", true, "ValidMetricFound", &message);
        let why = match replicas > target.replicas {
            true => format!("{name} above target"),
            false => "All metrics below target".to_owned(),
        };
        Some((replicas.clamp(0, i32::MAX.into()), why))
    }

    /// Applies the stabilization windows, scaling policies and replica limits to a recommendation.
    fn normalize(&mut self, target: &TargetMetrics<'_>, history: &mut HpaScaleHistory, recommendation: i64) -> i64 {
        use std::cmp::Ordering::{Equal, Greater, Less};
        let stable = history.stabilize(&target.behavior, target.replicas, recommendation, target.now_ms);
        let allowed = history.limit(&target.behavior, target.replicas, stable, target.now_ms);
        let (min_replicas, max_replicas) = self.replica_limits().into_inner();
        let desired = allowed.max(min_replicas).min(max_replicas);
        let (reason, message) = match stable.cmp(&recommendation) {
            Equal => ("ReadyForNewScale", "recommended size matches current size"),
            Greater => (
                "ScaleDownStabilized",
                "recent recommendations were higher than current one, applying the highest recent recommendation",
            ),
            Less => (
                "ScaleUpStabilized",
                "recent recommendations were lower than current one, applying the lowest recent recommendation",
            ),
        };
        self.set_condition("AbleToScale", true, reason, message);
        let (reason, message) = match desired.cmp(&stable) {
            Less if desired == max_replicas => ("TooManyReplicas", "is more than the maximum replica count"),
            Greater if desired == min_replicas => ("TooFewReplicas", "is less than the minimum replica count"),
            Less => ("ScaleUpLimit", "is increasing faster than the maximum scale rate"),
            Greater => ("ScaleDownLimit", "is decreasing faster than the maximum scale rate"),
            Equal => ("DesiredWithinRange", "is within the acceptable range"),
        };
        let count = if desired == stable { "count" } else { "replica count" };
        self.set_condition("ScalingLimited", desired != stable, reason, &format!("the desired {count} {message}"));
        desired
    }
}
