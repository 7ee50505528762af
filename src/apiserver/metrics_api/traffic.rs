//! The custom metrics and external metrics APIs, which serve the traffic counters of the node proxies
//! (`control::network::traffic`).
//!
//! ```text
//!   /apis/custom.metrics.k8s.io/v1beta2/namespaces/NAMESPACE/{pods,services}/{NAME,*}/METRIC
//!   /apis/external.metrics.k8s.io/v1beta1/namespaces/NAMESPACE/METRIC?labelSelector=service=NAME
//! ```

use std::collections::BTreeMap;

use axum::response::Response;
use control::network::traffic::{self, METRICS, TrafficFlow};
use http::{HeaderMap, StatusCode};
use objects::quantity::Quantity;
use objects::selector::LabelSelector;
use serde_json::{Value, json};

use crate::request::negotiate::ResponseEncoding;
use crate::request::query::QueryParams;
use crate::request::route::ResourceRequestInfo;
use crate::response::encode::ResponseEncoder;
use crate::response::status::{Result, StatusError};
use crate::server::ApiServer;

/// The API group and version of the custom metrics or the external metrics API.
#[derive(PartialEq, Eq)]
pub struct TrafficMetricsGroup {
    /// The name of the API group, such as `custom.metrics.k8s.io`.
    pub name: &'static str,
    /// The only version of the group that is served.
    pub version: &'static str,
    kind: &'static str,
}

const CUSTOM: TrafficMetricsGroup =
    TrafficMetricsGroup { name: "custom.metrics.k8s.io", version: "v1beta2", kind: "MetricValueList" };
const EXTERNAL: TrafficMetricsGroup =
    TrafficMetricsGroup { name: "external.metrics.k8s.io", version: "v1beta1", kind: "ExternalMetricValueList" };
/// The API groups that serve traffic metrics.
pub const GROUPS: [TrafficMetricsGroup; 2] = [CUSTOM, EXTERNAL];
const DESCRIBED_RESOURCES: [&str; 2] = ["pods", "services"];

impl TrafficMetricsGroup {
    fn api_version(&self) -> String {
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

    /// Serves a request for a traffic metric of pods or Services.
    ///
    /// # Errors
    /// 404 for an unknown metric or object, 405 for a verb other than get or list, 400 for a malformed selector, 503
    /// without a leader.
    pub async fn serve(
        &self,
        server: &ApiServer,
        request: &ResourceRequestInfo,
        query: &QueryParams,
        headers: &HeaderMap,
    ) -> Result<Response> {
        let selector = |name| LabelSelector::parse(query.get(name)).map_err(StatusError::bad_request);
        let (resource, name, metric, objects, services) = match *self == CUSTOM {
            true => (
                &*request.resource,
                &*request.name,
                &*request.subresource,
                selector("labelSelector")?,
                selector("metricLabelSelector")?,
            ),
            false => ("services", "*", &*request.resource, LabelSelector::everything(), selector("labelSelector")?),
        };
        if request.version != self.version
            || request.namespace.is_empty()
            || !DESCRIBED_RESOURCES.contains(&resource)
            || !METRICS.contains(&metric)
        {
            return Err(StatusError::no_such_path());
        }
        if !matches!(request.verb, "get" | "list") {
            return Err(StatusError::method_not_allowed());
        }
        server.check_serving()?;
        let flows = server.config.usages.traffic(&request.namespace).await;
        let mut by_name: BTreeMap<&str, Vec<&TrafficFlow>> = BTreeMap::new();
        for flow in flows.iter().flatten().filter(|flow| traffic::selects(&services, &flow.service)) {
            by_name.entry(if resource == "pods" { &flow.pod } else { &flow.service }).or_default().push(flow);
        }
        let (state, now) = (server.config.replica.local_state(), server.context().time());
        let mut found = control::object::emit::selected(&state, ("", resource), &request.namespace, &objects);
        found.retain(|(key, _)| {
            flows.is_some()
                && (name == "*" || name == key.name)
                && (resource == "pods" || traffic::selects(&services, &key.name))
        });
        if name != "*" && found.is_empty() {
            return Err(StatusError::unknown_object(self.name, resource, name));
        }
        let items = found.iter().map(|(key, _)| {
            let milli = traffic::measure(metric, by_name.remove(key.name.as_str()).unwrap_or_default());
            let value = Quantity::from_milli(milli.unwrap_or(0).into()).to_string();
            let kind = if resource == "pods" { "Pod" } else { "Service" };
            let object = json!({"apiVersion": "v1", "kind": kind, "namespace": key.namespace, "name": key.name});
            match *self == CUSTOM {
                true => json!({"describedObject": object, "metric": {"name": metric}, "timestamp": now, "value": value}),
                false => json!({"metricName": metric, "metricLabels": {"service": key.name}, "timestamp": now, "value": value}),
            }
        });
        let list = json!({"kind": self.kind, "apiVersion": self.api_version(), "metadata": {}, "items": Vec::from_iter(items)});
        ResponseEncoder { headers, encoding: ResponseEncoding::Json }
            .json(StatusCode::OK, list.to_string().into_bytes())
    }
}
