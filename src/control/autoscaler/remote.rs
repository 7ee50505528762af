//! The metrics that an autoscaler gets from installed servers, such as metrics-server or KEDA: the requests to make,
//! and the decoding of their responses. Counterpart of `pkg/controller/podautoscaler/metrics`.
//!
//! **Invariant:** whatever an autoscaler names, its requests stay below the path of its own namespace.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use k8s_openapi::api::autoscaling::v2::{HorizontalPodAutoscaler, MetricIdentifier, MetricSpec};
use objects::ServedKindSet;
use objects::crd::formats::parse_duration;
use objects::quantity::Quantity;
use objects::selector::LabelSelector;
use objects::typed::items;
use serde::Deserialize;
use state::resource::NAMESPACES;
use state::{Key, State};

use super::{ContainerResourceUsage, MAX_METRICS, PodResourceUsage};
use crate::aggregation::{METRICS_GROUPS, RemoteApiService};
use crate::backend::BackendError;
use crate::object::{record, resource_of};

/// The samples of one metric from an installed server, or the reason why there are none.
pub type RemoteMetricResult = Result<RemoteMetricSamples, RemoteMetricError>;

/// The samples of one metric from an installed server.
#[derive(Clone, Debug, Default)]
pub struct RemoteMetricSamples {
    /// The resource usage of each pod's containers, by pod name.
    pub usage: BTreeMap<String, PodResourceUsage>,
    /// The values in thousandths of the metric's unit, each with the name of its object, if it has one.
    pub values: Vec<(String, f64)>,
}

/// The reason why an installed server provides no samples of a metric.
#[derive(Clone, Debug, thiserror::Error)]
pub enum RemoteMetricError {
    /// The server's APIService is not available.
    #[error("the server is currently unable to handle the request")]
    Unavailable,
    /// The metric or its object has a name that cannot be part of a URL path.
    #[error("the metric or its object has an invalid name")]
    InvalidName,
    /// The request failed.
    #[error(transparent)]
    Request(#[from] BackendError),
    /// The response is no list of metrics, for this reason.
    #[error("the response is not a list of metrics: {0}")]
    InvalidResponse(String),
    /// The response is an empty list.
    #[error("no metrics returned")]
    Empty,
}

/// The request for one metric of an autoscaler.
#[derive(Debug)]
pub struct RemoteMetricRequest<'a> {
    /// The server to ask.
    pub server: &'a RemoteApiService,
    /// The URL path and query, or the reason why no request can be made.
    pub path: Result<String, RemoteMetricError>,
}

/// The installed servers of the three metrics APIs. `None` means that the built-in metrics are used.
#[derive(Debug, Default)]
pub struct InstalledMetricsServers {
    resource: Option<RemoteApiService>,
    custom: Option<RemoteApiService>,
    external: Option<RemoteApiService>,
}

impl InstalledMetricsServers {
    /// Looks up the installed servers in a state.
    pub fn new(state: &State) -> Self {
        let [resource, custom, external] =
            METRICS_GROUPS.map(|group| RemoteApiService::for_metrics_group(state, group));
        // Every server of the resource metrics measures the same, so the built-in samples are a full substitute.
        let resource = resource.filter(|server| server.is_available);
        Self { resource, custom, external }
    }

    /// Returns whether no server is installed.
    pub fn is_empty(&self) -> bool {
        self.resource.is_none() && self.custom.is_none() && self.external.is_none()
    }

    fn server_of(&self, metric: &MetricSpec) -> Option<&RemoteApiService> {
        match metric.type_.as_str() {
            "Resource" | "ContainerResource" => self.resource.as_ref(),
            "Pods" | "Object" => self.custom.as_ref(),
            _ => self.external.as_ref(),
        }
    }

    /// Returns whether an installed server provides any metric of an autoscaler.
    pub fn serve(&self, state: &State, key: &Key) -> bool {
        let uses_one = |autoscaler: HorizontalPodAutoscaler| {
            items(&autoscaler.spec.metrics).iter().any(|metric| self.server_of(metric).is_some())
        };
        !self.is_empty() && read_autoscaler(state, key).is_some_and(uses_one)
    }

    /// Returns the request for each entry of an autoscaler's `spec.metrics`, or `None` for a built-in metric. The list
    /// is empty if the target is missing or unreadable, which the reconciliation reports.
    pub fn requests(&self, state: &State, key: &Key, kinds: &ServedKindSet) -> Vec<Option<RemoteMetricRequest<'_>>> {
        let Some(autoscaler) = read_autoscaler(state, key) else { return Vec::new() };
        let reference = &autoscaler.spec.scale_target_ref;
        let kind = kinds.scale_target(reference.api_version.as_deref().unwrap_or(""), &reference.kind);
        let target =
            kind.and_then(|kind| Some((kind, state.get(&record::key(kind, &key.namespace, &reference.name))?)));
        let Some((kind, target)) = target else { return Vec::new() };
        let Some(target) = record::parse_or_skip(target) else { return Vec::new() };
        let pods = kind.pod_selector(&target);
        let request = |metric| {
            let server = self.server_of(metric)?;
            let path = match server.is_available {
                true => path_in_namespace(metric, &pods, kinds).ok_or(RemoteMetricError::InvalidName),
                false => Err(RemoteMetricError::Unavailable),
            };
            let path = path.map(|path| format!("{}/namespaces/{}/{path}", server.path(), key.namespace));
            Some(RemoteMetricRequest { server, path })
        };
        items(&autoscaler.spec.metrics).iter().take(MAX_METRICS).map(request).collect()
    }
}

/// Reads an autoscaler. A damaged one counts as absent here, and its reconciliation reports it.
fn read_autoscaler(state: &State, key: &Key) -> Option<HorizontalPodAutoscaler> {
    record::decode_or_skip(state.get(key)?)
}

/// Returns the path and query of a metric below its namespace. `pods` is the label selector of the target's pods.
fn path_in_namespace(metric: &MetricSpec, pods: &str, kinds: &ServedKindSet) -> Option<String> {
    let segment = |text: &str| (!matches!(text, "" | "." | "..") && !text.contains('/')).then(|| escape(text));
    let labels = |metric: &MetricIdentifier| match &metric.selector {
        Some(selector) => escape(&LabelSelector::from_typed(Some(selector)).to_string()),
        None => String::new(),
    };
    let pods = escape(pods);
    Some(match metric.type_.as_str() {
        "Pods" => {
            let metric = &metric.pods.as_ref()?.metric;
            format!("pods/*/{}?labelSelector={pods}&metricLabelSelector={}", segment(&metric.name)?, labels(metric))
        }
        "Object" => {
            let source = metric.object.as_ref()?;
            let object = &source.described_object;
            let name = segment(&source.metric.name)?;
            let query = format!("metricLabelSelector={}", labels(&source.metric));
            match kinds.by_api_version(object.api_version.as_deref().unwrap_or(""), &object.kind)? {
                kind if resource_of(kind) == NAMESPACES => format!("metrics/{name}?{query}"),
                kind => format!("{}/{}/{name}?{query}", kind.qualified_plural(), segment(&object.name)?),
            }
        }
        "External" => {
            let metric = &metric.external.as_ref()?.metric;
            format!("{}?labelSelector={}", segment(&metric.name)?, labels(metric))
        }
        _ => format!("pods?labelSelector={pods}"),
    })
}

/// Percent-encodes everything but the unreserved characters of a URL.
fn escape(text: &str) -> String {
    text.bytes().fold(String::new(), |mut escaped, byte| {
        match byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            true => escaped.push(char::from(byte)),
            // Writing to a string cannot fail.
            false => drop(write!(escaped, "%{byte:02X}")),
        }
        escaped
    })
}

/// The fields that are read from a PodMetricsList, MetricValueList or ExternalMetricValueList.
#[derive(Deserialize)]
struct MetricList {
    items: Option<Vec<MetricListItem>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct MetricListItem {
    metadata: ObjectName,
    described_object: ObjectName,
    containers: Option<Vec<ContainerMetrics>>,
    value: Option<String>,
    timestamp: Option<jiff::Timestamp>,
    /// A Go duration in PodMetrics, and a number in the other lists.
    window: serde_json::Value,
}

impl MetricListItem {
    /// Returns the start of the measurement. Absent fields are zero, as in Go.
    fn window_start_ms(&self) -> i64 {
        let window_nanos = self.window.as_str().and_then(parse_duration).unwrap_or(0);
        self.timestamp.unwrap_or_default().as_millisecond() - window_nanos / 1_000_000
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ObjectName {
    name: String,
}

#[derive(Deserialize)]
struct ContainerMetrics {
    name: String,
    usage: BTreeMap<String, String>,
}

impl RemoteMetricSamples {
    /// Decodes the response of any of the three metrics APIs.
    ///
    /// # Errors
    /// Fails if the response is malformed or has no items.
    pub fn decode(response: &[u8]) -> RemoteMetricResult {
        let invalid = |cause: &dyn std::fmt::Display| RemoteMetricError::InvalidResponse(cause.to_string());
        let milli = |text: &str| Quantity::parse(text).map(|amount| amount.milli() as f64).map_err(|e| invalid(&e));
        let list: MetricList = serde_json::from_slice(response).map_err(|error| invalid(&error))?;
        let mut samples = Self::default();
        for item in list.items.filter(|items| !items.is_empty()).ok_or(RemoteMetricError::Empty)? {
            let window_start_ms = item.window_start_ms();
            if let Some(value) = item.value {
                samples.values.push((item.described_object.name, milli(&value)?));
            }
            let Some(reported) = item.containers else { continue };
            let mut containers = Vec::new();
            for ContainerMetrics { name, usage } in reported {
                let (Some(cpu), Some(memory)) = (usage.get("cpu"), usage.get("memory")) else {
                    // A part of a pod's usage must not count as all of it.
                    containers.clear();
                    break;
                };
                let memory_bytes = milli(memory)? / 1e3;
                containers.push(ContainerResourceUsage { name, cpu_millis: milli(cpu)?, memory_bytes });
            }
            samples.usage.insert(item.metadata.name, PodResourceUsage { window_start_ms, containers });
        }
        Ok(samples)
    }
}
