//! The custom metrics and external metrics APIs, and their discovery entries. They serve the traffic counters of the
//! node proxies (`control::network::traffic`).
//!
//! ```text
//!   /apis/custom.metrics.k8s.io/v1beta2/namespaces/NAMESPACE/{pods,services}/{NAME,*}/METRIC
//!   /apis/external.metrics.k8s.io/v1beta1/namespaces/NAMESPACE/METRIC?labelSelector=service=NAME
//! ```

use control::network::traffic::METRICS;
use serde_json::{Value, json};

/// The API group and version of the custom metrics or the external metrics API.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct TrafficGroup {
    /// The name of the API group, such as `custom.metrics.k8s.io`.
    pub name: &'static str,
    /// The only version of the group that is served.
    pub version: &'static str,
    /// The kind of the group's responses, such as `MetricValueList`.
    pub kind: &'static str,
}

/// The custom metrics API, which describes pods and Services.
pub const CUSTOM: TrafficGroup =
    TrafficGroup { name: "custom.metrics.k8s.io", version: "v1beta2", kind: "MetricValueList" };
/// The external metrics API, which describes Services.
pub const EXTERNAL: TrafficGroup =
    TrafficGroup { name: "external.metrics.k8s.io", version: "v1beta1", kind: "ExternalMetricValueList" };
/// The resources that have custom metrics.
pub const DESCRIBED_RESOURCES: [&str; 2] = ["pods", "services"];

impl TrafficGroup {
    /// Returns the group's `apiVersion`, such as `custom.metrics.k8s.io/v1beta2`.
    pub fn api_version(&self) -> String {
        format!("{}/{}", self.name, self.version)
    }

    /// Returns the group's `APIResourceList` for legacy discovery.
    pub fn resource_list(&self) -> Value {
        let names: Vec<String> = match *self == CUSTOM {
            true => DESCRIBED_RESOURCES
                .iter()
                .flat_map(|resource| METRICS.map(|metric| format!("{resource}/{metric}")))
                .collect(),
            false => METRICS.map(Into::into).into(),
        };
        let entry =
            |name| json!({"name": name, "singularName": "", "namespaced": true, "kind": self.kind, "verbs": ["get"]});
        let resources = Vec::from_iter(names.iter().map(entry));
        json!({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": self.api_version(), "resources": resources})
    }

    /// Returns the group's entry for aggregated discovery.
    pub fn aggregated(&self) -> Value {
        let kind = json!({"group": self.name, "version": self.version, "kind": self.kind});
        let subresources = METRICS.map(|metric| json!({"subresource": metric, "responseKind": kind, "verbs": ["get"]}));
        let none = json!({"group": "", "version": "", "kind": ""});
        let entry = |name, kind: &Value, verbs: &[&str], subresources: &[Value]| {
            json!({
                "resource": name, "responseKind": kind, "scope": "Namespaced", "singularResource": "", "verbs": verbs,
                "subresources": subresources,
            })
        };
        let resources = match *self == CUSTOM {
            true => json!(DESCRIBED_RESOURCES.map(|resource| entry(resource, &none, &[], &subresources))),
            false => json!(METRICS.map(|metric| entry(metric, &kind, &["get"], &[]))),
        };
        let version = json!({"version": self.version, "resources": resources, "freshness": "Current"});
        json!({"metadata": {"name": self.name}, "versions": [version]})
    }
}
