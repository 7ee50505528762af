//! Computes the replica count that one metric recommends, with Kubernetes' algorithm: in proportion to the ratio of the
//! metric to its target, with pods that have no sample counted against the change.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::autoscaling::v2::{
    ContainerResourceMetricSource, ContainerResourceMetricStatus, CrossVersionObjectReference, ExternalMetricSource,
    ExternalMetricStatus, MetricIdentifier, MetricSpec, MetricStatus, MetricTarget, MetricValueStatus,
    ObjectMetricSource, ObjectMetricStatus, PodsMetricSource, PodsMetricStatus, ResourceMetricSource,
    ResourceMetricStatus,
};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::networking::v1::Ingress;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use objects::quantity::{self, Quantity};
use objects::selector::LabelSelector;
use objects::typed::{DecodeError, items};
use state::{Key, Record, State};

use super::behavior::HpaScalingBehavior;
use super::remote::{RemoteMetricError, RemoteMetricResult, RemoteMetricSamples};
use super::{ContainerResourceUsage, HpaMetricSamples};
use crate::network;
use crate::network::traffic::{self, PodTrafficRate};
use crate::object::header::PodHeader;
use crate::object::record;
use crate::timers;

/// Time after a pod becomes ready, in milliseconds, during which its CPU samples may still reflect start-up.
const WARM_UP_MS: i64 = 15_000;
/// Age of a pod, in milliseconds, after which its CPU samples count whether or not it is ready. Upstream:
/// `--horizontal-pod-autoscaler-cpu-initialization-period`.
const CPU_INITIALIZATION_MS: i64 = 300_000;

/// The reason why a metric of an autoscaler is unavailable.
#[derive(Debug, thiserror::Error)]
pub enum HpaMetricError {
    /// The metric lacks the source that its type names.
    #[error("it has no source of its type")]
    MissingSource,
    /// A resource metric names a resource that kubelets do not measure.
    #[error("only cpu and memory are measured")]
    UnknownResource,
    /// A utilization target needs a request that a container does not have.
    #[error("missing request for {resource} in container {container} of Pod {pod}")]
    MissingRequest {
        /// The name of the resource.
        resource: String,
        /// The name of the container.
        container: String,
        /// The pod whose container lacks the resource request.
        pod: String,
    },
    /// The metric's target value is missing, zero or negative.
    #[error("its target is not a positive quantity")]
    InvalidTarget,
    /// No pod has a usable sample yet.
    #[error("no ready pod of the target has been measured")]
    NoSamples,
    /// The named metric is none of the traffic metrics.
    #[error("there is no metric {}, only {}", .0, traffic::METRICS.join(", "))]
    UnknownMetric(String),
    /// No proxy has reported yet.
    #[error("no node has reported traffic metrics")]
    NoTraffic,
    /// The metric's selector matches no Service.
    #[error("the selector ({0}) matches no Service; metrics have the one label `service`")]
    NoMatchingService(LabelSelector),
    /// The named metric is measured at Ingresses, and none routes to the Service.
    #[error(
        "{} is counted at hactl's Ingresses, and none routes to the Service; {} needs none",
        .0,
        traffic::CONNECTIONS
    )]
    NoIngress(String),
    /// The metric's `describedObject` is not an existing Service.
    #[error("describedObject: {kind} {name} is not an existing Service")]
    NotAService {
        /// The kind of the described object.
        kind: String,
        /// The name of the described object.
        name: String,
    },
    /// The installed server of the metric provides no samples.
    #[error("unable to fetch metrics from the metrics API: {0}")]
    Remote(RemoteMetricError),
    /// The record of a pod or Ingress is damaged.
    #[error("an object {0}")]
    Damaged(#[from] DecodeError),
}

/// The workload that an autoscaler scales, with the samples needed to evaluate its metrics.
pub struct TargetMetrics<'a> {
    /// The cluster state in which the autoscaler is reconciled.
    pub state: &'a State,
    /// Namespace of the autoscaler and its target.
    pub namespace: &'a str,
    /// The current `spec.replicas` of the scale target.
    pub replicas: i64,
    /// The target's pods that are neither finished nor terminating.
    pub pods: Vec<(&'a Key, &'a Arc<Record>)>,
    /// The autoscaler's rules for scaling up and down.
    pub behavior: HpaScalingBehavior,
    /// The latest resource usage and traffic samples.
    pub samples: &'a HpaMetricSamples,
    /// The current time in milliseconds since the Unix epoch.
    pub now_ms: i64,
}

/// The result of evaluating one metric of an autoscaler.
pub struct HpaReplicaRecommendation {
    /// The replica count that the metric recommends.
    pub replicas: i64,
    /// The metric's entry for the autoscaler's `status.currentMetrics`.
    pub status: MetricStatus,
    /// Description of the metric for messages, such as `pods metric requests`.
    pub name: String,
}

/// One pod's contribution to an autoscaler metric, in thousandths of the metric's unit.
struct PodMetric {
    used: Option<f64>,
    /// The pod's usage if it were exactly at the target.
    target: f64,
    /// The usage to assume for a pod without a sample when scaling down.
    assumed: f64,
    is_starting: bool,
}

/// The result of comparing the samples of all pods with their targets.
struct Evaluation {
    /// The recommended replica count.
    replicas: i64,
    /// The ratio of the measured pods' usage to their target.
    ratio: f64,
    /// The average usage of the measured pods, in thousandths of the metric's unit.
    average: f64,
}

/// The replica count that a metric recommends, and the metric's current value.
type MetricReading = (i64, MetricValueStatus);

fn from_milli(milli: f64) -> Option<ApiQuantity> {
    Some(ApiQuantity(Quantity::from_milli(milli.round() as i128).to_string()))
}

/// Converts a quantity to thousandths of its unit, or returns `None` unless it is positive.
fn positive_milli(amount: Option<&ApiQuantity>) -> Option<f64> {
    amount.map(|amount| quantity::milli(&amount.0) as f64).filter(|milli| *milli > 0.0)
}

/// Returns the name of a metric's value in error messages, such as `cpu utilization`.
pub fn describe_value(spec: &MetricSpec) -> String {
    let of_resource = |name: &str, target: &MetricTarget| match target.average_utilization {
        Some(_) => format!("{name} utilization"),
        None => format!("{name} usage"),
    };
    match spec {
        MetricSpec { resource: Some(source), .. } => of_resource(&source.name, &source.target),
        MetricSpec { container_resource: Some(source), .. } => of_resource(&source.name, &source.target),
        MetricSpec { pods: Some(source), .. } => format!("pods metric {}", source.metric.name),
        MetricSpec { object: Some(source), .. } => format!("object metric {}", source.metric.name),
        MetricSpec { external: Some(source), .. } => format!("external metric {}", source.metric.name),
        _ => "metric".to_owned(),
    }
}

impl TargetMetrics<'_> {
    /// Evaluates one entry of `spec.metrics`, with the `remote` samples if an installed server provides it.
    ///
    /// # Errors
    /// Returns the reason why the metric is unavailable.
    pub fn evaluate(
        &self,
        spec: &MetricSpec,
        remote: Option<&RemoteMetricResult>,
    ) -> Result<HpaReplicaRecommendation, HpaMetricError> {
        let remote = remote.map(Result::as_ref).transpose().map_err(|error| HpaMetricError::Remote(error.clone()))?;
        let mut status = MetricStatus { type_: spec.type_.clone(), ..MetricStatus::default() };
        let measure =
            |target: &MetricTarget| target.average_utilization.map_or("", |_| " utilization (percentage of request)");
        let (replicas, name) = match (spec.type_.as_str(), spec) {
            ("Resource", MetricSpec { resource: Some(ResourceMetricSource { name, target }), .. }) => {
                let (replicas, current) = self.evaluate_resource(name, None, target, remote)?;
                status.resource = Some(ResourceMetricStatus { current, name: name.clone() });
                (replicas, format!("{name} resource{}", measure(target)))
            }
            ("ContainerResource", MetricSpec { container_resource: Some(source), .. }) => {
                let ContainerResourceMetricSource { container, name, target } = source;
                let (replicas, current) = self.evaluate_resource(name, Some(container.as_str()), target, remote)?;
                status.container_resource =
                    Some(ContainerResourceMetricStatus { container: container.clone(), current, name: name.clone() });
                (replicas, format!("{name} container resource{}", measure(target)))
            }
            ("Pods", MetricSpec { pods: Some(PodsMetricSource { metric, target }), .. }) => {
                let (replicas, current) = self.evaluate_pods(metric, target, remote)?;
                status.pods = Some(PodsMetricStatus { current, metric: metric.clone() });
                (replicas, format!("pods metric {}", metric.name))
            }
            ("Object", MetricSpec { object: Some(ObjectMetricSource { described_object, metric, target }), .. }) => {
                let (replicas, current) = self.evaluate_aggregate(metric, Some(described_object), target, remote)?;
                let name = format!("{} metric {}", described_object.kind, metric.name);
                let described_object = described_object.clone();
                status.object = Some(ObjectMetricStatus { current, described_object, metric: metric.clone() });
                (replicas, name)
            }
            ("External", MetricSpec { external: Some(ExternalMetricSource { metric, target }), .. }) => {
                let (replicas, current) = self.evaluate_aggregate(metric, None, target, remote)?;
                status.external = Some(ExternalMetricStatus { current, metric: metric.clone() });
                (replicas, format!("external metric {}", metric.name))
            }
            _ => return Err(HpaMetricError::MissingSource),
        };
        Ok(HpaReplicaRecommendation { replicas, status, name })
    }

    fn is_within_tolerance(&self, ratio: f64) -> bool {
        (1.0 - self.behavior.scale_down.tolerance..=1.0 + self.behavior.scale_up.tolerance).contains(&ratio)
    }

    /// Evaluates the CPU or memory usage of the named container, or of all containers.
    fn evaluate_resource(
        &self,
        resource: &str,
        container: Option<&str>,
        target: &MetricTarget,
        remote: Option<&RemoteMetricSamples>,
    ) -> Result<MetricReading, HpaMetricError> {
        let milli_used: fn(&ContainerResourceUsage) -> f64 = match resource {
            "cpu" => |usage| usage.cpu_millis,
            "memory" => |usage| usage.memory_bytes * 1e3,
            _ => return Err(HpaMetricError::UnknownResource),
        };
        let percent = target.average_utilization.map(f64::from);
        let is_included = |name: &str| container.is_none_or(|container| container == name);
        let mut samples = Vec::new();
        for (key, pod) in &self.pods {
            let whole = match percent {
                Some(_) => requested(key, pod, resource, is_included)?,
                None => positive_milli(target.average_value.as_ref()).ok_or(HpaMetricError::InvalidTarget)?,
            };
            let target_value = whole * percent.unwrap_or(100.0) / 100.0;
            let header = PodHeader::new(pod);
            let is_within = |since_ms, delay_ms| timers::delay_end_ms(since_ms, delay_ms, self.now_ms) > self.now_ms;
            let is_cold = is_within(pod.header.creation_ms, CPU_INITIALIZATION_MS)
                && (!header.is_ready() || is_within(header.ready_since_ms().unwrap_or(0), WARM_UP_MS));
            let usage = remote.map_or(self.samples.usage.get(&pod.header.uid), |remote| remote.usage.get(&key.name));
            let containers = usage.into_iter().flatten();
            samples.push(PodMetric {
                used: containers.filter(|usage| is_included(&usage.name)).map(milli_used).reduce(|a, b| a + b),
                target: target_value,
                assumed: target_value.max(whole),
                is_starting: header.is_pending() || (resource == "cpu" && is_cold),
            });
        }
        let Evaluation { replicas, ratio, average } = self.per_pod(&samples)?;
        let average_value = match resource {
            "cpu" => from_milli(average),
            _ => Some(ApiQuantity(Quantity::from_bytes((average / 1e3) as i128).to_string())),
        };
        let average_utilization = percent.map(|percent| (ratio * percent) as i32);
        Ok((replicas, MetricValueStatus { average_value, average_utilization, value: None }))
    }

    fn per_pod(&self, samples: &[PodMetric]) -> Result<Evaluation, HpaMetricError> {
        let sum = |used: &dyn Fn(&PodMetric) -> Option<f64>| {
            let counted = samples.iter().filter_map(|sample| Some((used(sample)?, sample.target)));
            counted.fold((0.0, 0.0, 0.0), |(all, targets, pods), (used, target_value)| {
                (all + used, targets + target_value, pods + 1.0)
            })
        };
        let (used, target_value, pods) = sum(&|sample| sample.used.filter(|_| !sample.is_starting));
        if target_value <= 0.0 {
            return Err(HpaMetricError::NoSamples);
        }
        let scales_up = used > target_value;
        let (adjusted, adjusted_target, counted) = sum(&|sample| match (sample.is_starting, scales_up) {
            (true, _) => scales_up.then_some(0.0),
            (false, true) => sample.used.or(Some(0.0)),
            (false, false) => sample.used.or(Some(sample.assumed)),
        });
        let ratio = adjusted / adjusted_target;
        let desired = (adjusted * counted / adjusted_target).ceil() as i64;
        let replicas = match scales_up {
            _ if self.is_within_tolerance(ratio) || (ratio > 1.0) != scales_up => self.replicas,
            true => desired.max(self.replicas),
            false => desired.min(self.replicas),
        };
        Ok(Evaluation { replicas, ratio: used / target_value, average: used / pods })
    }

    /// Returns the flows that match a traffic metric's selector. `service` is the name of its described object.
    fn flows(&self, metric: &MetricIdentifier, service: Option<&str>) -> Result<Vec<&PodTrafficRate>, HpaMetricError> {
        let name = metric.name.as_str();
        if !traffic::METRICS.contains(&name) {
            return Err(HpaMetricError::UnknownMetric(name.to_owned()));
        }
        let all = self.samples.traffic.as_ref().ok_or(HpaMetricError::NoTraffic)?.get(self.namespace);
        let selector = match &metric.selector {
            None => LabelSelector::everything(),
            selector => LabelSelector::from_typed(selector.as_ref()),
        };
        if !self.state.list("", "services", Some(self.namespace)).any(|(key, _)| traffic::selects(&selector, &key.name))
        {
            return Err(HpaMetricError::NoMatchingService(selector));
        }
        let is_included =
            |backend: &str| traffic::selects(&selector, backend) && service.is_none_or(|service| service == backend);
        if [traffic::REQUESTS, traffic::LATENCY].contains(&name) && !self.has_ingress_to(is_included)? {
            return Err(HpaMetricError::NoIngress(name.to_owned()));
        }
        Ok(all.into_iter().flatten().filter(|flow| traffic::selects(&selector, &flow.service)).collect())
    }

    /// Returns whether a built-in Ingress routes to one of the selected Services; request and latency metrics exist
    /// only then.
    fn has_ingress_to(&self, is_included: impl Fn(&str) -> bool) -> Result<bool, DecodeError> {
        for (_, current) in self.state.list(network::GROUP, "ingresses", Some(self.namespace)) {
            let ingress: Ingress = record::decode(current)?;
            if network::is_builtin_ingress(self.state, &ingress)
                && network::ingress_backends(&ingress).any(&is_included)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn evaluate_pods(
        &self,
        metric: &MetricIdentifier,
        target: &MetricTarget,
        remote: Option<&RemoteMetricSamples>,
    ) -> Result<MetricReading, HpaMetricError> {
        let values = remote.map(|remote| BTreeMap::from_iter(remote.values.iter().cloned()));
        let mut by_pod = BTreeMap::<&str, Vec<&PodTrafficRate>>::new();
        if remote.is_none() {
            self.flows(metric, None)?.into_iter().for_each(|flow| by_pod.entry(&flow.pod).or_default().push(flow));
        }
        let target_value = positive_milli(target.average_value.as_ref()).ok_or(HpaMetricError::InvalidTarget)?;
        let samples = self.pods.iter().map(|(key, pod)| {
            let flows = by_pod.remove(key.name.as_str()).unwrap_or_default();
            PodMetric {
                used: match &values {
                    Some(values) => values.get(&key.name).copied(),
                    None => traffic::measure(&metric.name, flows).map(|used| used as f64),
                },
                target: target_value,
                assumed: target_value,
                is_starting: !PodHeader::new(pod).is_ready(),
            }
        });
        let Evaluation { replicas, average, .. } = self.per_pod(&Vec::from_iter(samples))?;
        Ok((replicas, MetricValueStatus { average_value: from_milli(average), ..MetricValueStatus::default() }))
    }

    /// Measures the traffic of one Service, or of all that match the selector, in thousandths of the metric's unit.
    fn service_traffic(
        &self,
        metric: &MetricIdentifier,
        described: Option<&CrossVersionObjectReference>,
    ) -> Result<f64, HpaMetricError> {
        let mut flows = self.flows(metric, described.map(|object| object.name.as_str()))?;
        if let Some(CrossVersionObjectReference { kind, name, .. }) = described {
            if kind != "Service" || self.state.get(&Key::new("", "services", self.namespace, name.as_str())).is_none() {
                return Err(HpaMetricError::NotAService { kind: kind.clone(), name: name.clone() });
            }
            flows.retain(|flow| flow.service == *name);
        }
        Ok(traffic::measure(&metric.name, flows).unwrap_or(0) as f64)
    }

    /// Evaluates an Object or External metric.
    fn evaluate_aggregate(
        &self,
        metric: &MetricIdentifier,
        described: Option<&CrossVersionObjectReference>,
        target: &MetricTarget,
        remote: Option<&RemoteMetricSamples>,
    ) -> Result<MetricReading, HpaMetricError> {
        let value: f64 = match remote {
            Some(remote) => remote.values.iter().map(|(_, value)| value).sum(),
            None => self.service_traffic(metric, described)?,
        };
        let replicas = self.replicas as f64;
        let mut current = MetricValueStatus::default();
        let (ratio, desired) = if let Some(target_value) = positive_milli(target.average_value.as_ref()) {
            current.average_value = from_milli(value / replicas.max(1.0));
            (value / target_value / replicas, value / target_value)
        } else {
            let target_value = positive_milli(target.value.as_ref()).ok_or(HpaMetricError::InvalidTarget)?;
            let ready = self.pods.iter().filter(|(_, pod)| PodHeader::new(pod).is_ready()).count().max(1);
            current.value = from_milli(value);
            (value / target_value, value / target_value * ready as f64)
        };
        let is_kept = self.replicas > 0 && self.is_within_tolerance(ratio);
        Ok((if is_kept { self.replicas } else { desired.ceil() as i64 }, current))
    }
}

/// Sums the requests for a resource over a pod's included containers and sidecars, in thousandths of its unit.
fn requested(
    key: &Key,
    pod: &Record,
    resource: &str,
    is_included: impl Fn(&str) -> bool,
) -> Result<f64, HpaMetricError> {
    let spec = record::decode::<Pod>(pod)?.spec.unwrap_or_default();
    let sidecars = items(&spec.init_containers).iter().filter(|init| init.restart_policy.as_deref() == Some("Always"));
    let included = spec.containers.iter().chain(sidecars).filter(|container| is_included(&container.name));
    let requests = included.map(|container| {
        let request = container.resources.as_ref().and_then(|resources| resources.requests.as_ref()?.get(resource));
        positive_milli(request).ok_or_else(|| HpaMetricError::MissingRequest {
            resource: resource.to_owned(),
            container: container.name.clone(),
            pod: key.name.clone(),
        })
    });
    requests.sum()
}
