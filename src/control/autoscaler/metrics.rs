//! Evaluates one metric of an autoscaler: selects its samples, and returns the replica count that it recommends.

use std::collections::{BTreeMap, BTreeSet};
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
use objects::typed::{self, DecodeError, items};
use state::resource::{INGRESSES, SERVICES};
use state::{Key, Record, State};

use super::behavior::HpaScalingBehavior;
use super::remote::{RemoteMetricError, RemoteMetricResult, RemoteMetricSamples};
use super::replica_calculator::{self, PodMetric, PodSample, PodTarget};
use super::{ContainerResourceUsage, HpaMetricSamples};
use crate::network;
use crate::network::gateway::{self, RouteKind, route, views};
use crate::network::traffic::{self, PodTrafficRate};
use crate::object::header::PodHeader;
use crate::object::record;
use crate::timers;

/// A pod that has been unready since this many milliseconds after its start has never been ready. Upstream:
/// `--horizontal-pod-autoscaler-initial-readiness-delay`.
const INITIAL_READINESS_DELAY_MS: i64 = 30_000;
/// Time after a pod's start, in milliseconds, during which its CPU usage counts only while it is ready. Upstream:
/// `--horizontal-pod-autoscaler-cpu-initialization-period`.
const CPU_INITIALIZATION_MS: i64 = 300_000;
/// Maximum number of other namespaces that are searched for a route to a Service.
const MAX_GRANTED_NAMESPACES: usize = 32;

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
    /// A utilization target needs requests whose sum is not zero.
    #[error("the requests of all measured pods are zero")]
    ZeroRequests,
    /// The target has no pods, or its scale has no selector.
    #[error("no pods returned by selector while calculating replica count")]
    NoPods,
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
    /// The named metric is measured at Ingresses and Gateways, and none routes to the Service.
    #[error(
        "{} is counted at hactl's Ingresses and Gateways, and none routes to the Service; {} needs none",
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
    /// The record of a pod, Ingress or route is damaged.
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
    /// The `status.replicas` of the scale target.
    pub observed_replicas: i64,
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

/// The replica count that a metric recommends, and the metric's current value.
type MetricReading = (i64, MetricValueStatus);

fn from_milli(milli: i128) -> Option<ApiQuantity> {
    Some(ApiQuantity(Quantity::from_milli(milli).to_string()))
}

/// Converts a target value to thousandths of its unit.
fn target_milli(amount: Option<&ApiQuantity>) -> Result<i64, HpaMetricError> {
    amount.map(|amount| quantity::milli(&amount.0)).filter(|milli| *milli > 0).ok_or(HpaMetricError::InvalidTarget)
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
        // A built-in metric of the same name may see only a part of the load, so it can add pods but never remove them.
        if let Some(Err(RemoteMetricError::Unavailable)) = remote
            && let Ok(builtin) = self.evaluate(spec, None)
            && builtin.replicas > self.replicas
        {
            return Ok(builtin);
        }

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

    /// Returns whether CPU usage that was measured since `window_start_ms` may include the pod's start-up. Upstream:
    /// `groupPods`.
    fn is_starting(&self, record: &Record, window_start_ms: i64) -> Result<bool, DecodeError> {
        let header = PodHeader::new(record);
        let is_measured = |since_ms| since_ms <= window_start_ms || timers::is_future(since_ms, self.now_ms);
        if header.is_ready() && header.ready_since_ms().is_none_or(is_measured) {
            return Ok(false);
        }

        let status = record::decode::<Pod>(record)?.status.unwrap_or_default();
        let ready = items(&status.conditions).iter().find(|condition| condition.type_ == "Ready");
        let Some((ready, start_ms)) = ready.zip(typed::time_ms(&status.start_time)) else { return Ok(true) };
        let changed_ms = typed::time_ms(&ready.last_transition_time).unwrap_or(start_ms);
        let is_unready = ready.status == "False";
        if timers::delay_end_ms(start_ms, CPU_INITIALIZATION_MS, self.now_ms) > self.now_ms {
            return Ok(is_unready || !is_measured(changed_ms));
        }
        Ok(is_unready && changed_ms < start_ms + INITIAL_READINESS_DELAY_MS)
    }

    /// Evaluates the CPU or memory usage of the named container, or of all containers.
    fn evaluate_resource(
        &self,
        resource: &str,
        container: Option<&str>,
        target: &MetricTarget,
        remote: Option<&RemoteMetricSamples>,
    ) -> Result<MetricReading, HpaMetricError> {
        let milli_used: fn(&ContainerResourceUsage) -> i64 = match resource {
            "cpu" => |usage| usage.cpu_millis.ceil() as i64,
            "memory" => |usage| (usage.memory_bytes * 1e3) as i64,
            _ => return Err(HpaMetricError::UnknownResource),
        };
        let target = match target.average_utilization {
            Some(percent) => PodTarget::Utilization(percent.into()),
            None => PodTarget::AverageValue(target_milli(target.average_value.as_ref())?),
        };
        let is_included = |name: &str| container.is_none_or(|container| container == name);

        let mut pods = Vec::new();
        for (key, pod) in &self.pods {
            let usage = remote.map_or(self.samples.usage.get(&pod.header.uid), |remote| remote.usage.get(&key.name));
            let containers = usage.iter().flat_map(|usage| &usage.containers).filter(|usage| is_included(&usage.name));
            let sample = match usage.zip(containers.map(milli_used).reduce(i64::saturating_add)) {
                _ if PodHeader::new(pod).is_pending() => PodSample::Unready,
                None => PodSample::Missing,
                Some((usage, _)) if resource == "cpu" && self.is_starting(pod, usage.window_start_ms)? => {
                    PodSample::Unready
                }
                Some((_, used)) => PodSample::Ready(used),
            };
            let request = match target {
                PodTarget::Utilization(_) => requested(key, pod, resource, container)?,
                PodTarget::AverageValue(_) => 0,
            };
            pods.push(PodMetric { sample, request });
        }

        let (replicas, usage) = replica_calculator::replicas(&pods, target, self.replicas, &self.behavior)?;
        let average_value = match resource {
            "cpu" => from_milli(usage.average),
            _ => Some(ApiQuantity(Quantity::from_bytes(usage.average / 1000).to_string())),
        };
        let average_utilization = usage.utilization.map(|percent| i32::try_from(percent).unwrap_or(i32::MAX));
        Ok((replicas, MetricValueStatus { average_value, average_utilization, value: None }))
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
        if !self.state.list(SERVICES, Some(self.namespace)).any(|(key, _)| traffic::selects(&selector, &key.name)) {
            return Err(HpaMetricError::NoMatchingService(selector));
        }
        let is_included =
            |backend: &str| traffic::selects(&selector, backend) && service.is_none_or(|service| service == backend);
        if [traffic::REQUESTS, traffic::LATENCY].contains(&name)
            && !self.has_ingress_to(is_included)?
            && !self.has_route_to(is_included)?
        {
            return Err(HpaMetricError::NoIngress(name.to_owned()));
        }
        Ok(all.into_iter().flatten().filter(|flow| traffic::selects(&selector, &flow.service)).collect())
    }

    /// Returns whether a built-in Ingress routes to one of the selected Services.
    fn has_ingress_to(&self, is_included: impl Fn(&str) -> bool) -> Result<bool, DecodeError> {
        for (_, current) in self.state.list(INGRESSES, Some(self.namespace)) {
            let ingress: Ingress = record::decode(current)?;
            if network::is_builtin_ingress(self.state, &ingress)
                && network::ingress_backends(&ingress).any(&is_included)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether a route that is attached to a built-in Gateway sends requests to one of the selected Services.
    fn has_route_to(&self, is_included: impl Fn(&str) -> bool) -> Result<bool, DecodeError> {
        let mut granted = BTreeSet::new();
        for (_, grant) in self.state.list(gateway::GRANTS, Some(self.namespace)) {
            let grant = record::parse(grant)?;
            granted.extend(views::granted_namespaces(&grant).map(str::to_owned));
        }

        let is_selected = |service: &Key| service.namespace == self.namespace && is_included(&service.name);
        let others = granted.iter().take(MAX_GRANTED_NAMESPACES).map(String::as_str);
        for namespace in std::iter::once(self.namespace).chain(others) {
            for kind in [RouteKind::Http, RouteKind::Grpc] {
                for (_, stored) in self.state.list(kind.resource(), Some(namespace)) {
                    let object = record::parse(stored)?;
                    if !route::backends(&object).iter().any(is_selected) {
                        continue;
                    }
                    let translation = route::translate(self.state, kind, &object);
                    if translation.model.is_some() && translation.services.iter().any(is_selected) {
                        return Ok(true);
                    }
                }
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
        let target = PodTarget::AverageValue(target_milli(target.average_value.as_ref())?);
        let pods = Vec::from_iter(self.pods.iter().map(|(key, pod)| {
            let header = PodHeader::new(pod);
            let flows = by_pod.remove(key.name.as_str()).unwrap_or_default();
            let sample = match &values {
                _ if header.is_pending() => PodSample::Unready,
                Some(values) => values.get(&key.name).map_or(PodSample::Missing, |used| PodSample::Ready(*used as i64)),
                // Services send no traffic to an unready pod, however high the load is.
                None if !header.is_ready() => PodSample::Unready,
                None => traffic::measure(&metric.name, flows).map_or(PodSample::Missing, PodSample::Ready),
            };
            PodMetric { sample, request: 0 }
        }));
        let (replicas, usage) = replica_calculator::replicas(&pods, target, self.replicas, &self.behavior)?;
        Ok((replicas, MetricValueStatus { average_value: from_milli(usage.average), ..MetricValueStatus::default() }))
    }

    /// Measures the traffic of one Service, or of all that match the selector, in thousandths of the metric's unit.
    fn service_traffic(
        &self,
        metric: &MetricIdentifier,
        described: Option<&CrossVersionObjectReference>,
    ) -> Result<f64, HpaMetricError> {
        let mut flows = self.flows(metric, described.map(|object| object.name.as_str()))?;
        if let Some(CrossVersionObjectReference { kind, name, .. }) = described {
            if kind != "Service" || self.state.get(&SERVICES.key(self.namespace, name.as_str())).is_none() {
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
        if target.average_value.is_none() {
            let replicas = self.scale_ready_pods(value / target_milli(target.value.as_ref())? as f64)?;
            return Ok((replicas, MetricValueStatus { value: from_milli(value as i128), ..Default::default() }));
        }

        let per_pod = target_milli(target.average_value.as_ref())? as f64;
        let observed = self.observed_replicas as f64;
        let is_kept = self.behavior.is_within_tolerance(value / (per_pod * observed));
        let replicas = if is_kept { self.observed_replicas } else { (value / per_pod).ceil() as i64 };
        let average_value = from_milli((value / observed.max(1.0)).ceil() as i128);
        Ok((replicas, MetricValueStatus { average_value, ..Default::default() }))
    }

    /// Returns the replica count for a metric with this ratio to its target. Upstream: `getUsageRatioReplicaCount`.
    fn scale_ready_pods(&self, ratio: f64) -> Result<i64, HpaMetricError> {
        if self.replicas == 0 {
            return Ok(ratio.ceil() as i64);
        }
        if self.behavior.is_within_tolerance(ratio) {
            return Ok(self.replicas);
        }
        if self.pods.is_empty() {
            return Err(HpaMetricError::NoPods);
        }
        let ready = self.pods.iter().filter(|(_, pod)| PodHeader::new(pod).is_ready()).count();
        Ok((ratio * ready as f64).ceil() as i64)
    }
}

/// Returns the request for a resource of one container, or else of the whole pod, in thousandths of its unit. Without a
/// pod-level request, that is the sum over its containers and sidecars.
fn requested(key: &Key, pod: &Record, resource: &str, only: Option<&str>) -> Result<i64, HpaMetricError> {
    let spec = record::decode::<Pod>(pod)?.spec.unwrap_or_default();
    let pod_level = spec.resources.as_ref().and_then(|resources| resources.requests.as_ref()?.get(resource));
    if let Some(request) = pod_level
        && only.is_none()
    {
        return Ok(quantity::milli(&request.0));
    }

    let is_included = |name: &str| only.is_none_or(|only| only == name);
    let sidecars = items(&spec.init_containers).iter().filter(|init| init.restart_policy.as_deref() == Some("Always"));
    let included = spec.containers.iter().chain(sidecars).filter(|container| is_included(&container.name));
    let mut total = 0_i64;
    for container in included {
        let request = container.resources.as_ref().and_then(|resources| resources.requests.as_ref()?.get(resource));
        let request = request.ok_or_else(|| HpaMetricError::MissingRequest {
            resource: resource.to_owned(),
            container: container.name.clone(),
            pod: key.name.clone(),
        })?;
        total = total.saturating_add(quantity::milli(&request.0));
    }
    Ok(total)
}
