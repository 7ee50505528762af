//! Serves the custom metrics and external metrics APIs from the traffic that the node proxies reported.

use std::collections::BTreeMap;

use axum::response::Response;
use control::network::traffic::{self, METRICS, PodTrafficRate};
use http::{HeaderMap, StatusCode};
use objects::quantity::Quantity;
use objects::selector::LabelSelector;
use serde_json::json;
use state::Resource;

use crate::context::ApiServer;
use crate::metrics_api::traffic::{CUSTOM, DESCRIBED_RESOURCES, TrafficGroup};
use crate::request::negotiate::ResponseEncoding;
use crate::request::query::QueryParams;
use crate::request::route::ResourceRequestInfo;
use crate::response::encode::ResponseEncoder;
use crate::response::status::{Result, StatusError};

/// Serves a request for a traffic metric of pods or Services.
///
/// # Errors
/// 404 for an unknown metric or object, 405 for a verb other than get or list, 400 for a malformed selector, 503
/// without a leader.
pub async fn serve(
    server: &ApiServer,
    group: TrafficGroup,
    request: &ResourceRequestInfo,
    query: &QueryParams,
    headers: &HeaderMap,
) -> Result<Response> {
    let selector = |name| LabelSelector::parse(query.get(name)).map_err(StatusError::bad_request);
    let (resource, name, metric, objects, services) = match group == CUSTOM {
        true => (
            &*request.resource,
            &*request.name,
            &*request.subresource,
            selector("labelSelector")?,
            selector("metricLabelSelector")?,
        ),
        false => ("services", "*", &*request.resource, LabelSelector::everything(), selector("labelSelector")?),
    };
    if request.namespace.is_empty() || !DESCRIBED_RESOURCES.contains(&resource) || !METRICS.contains(&metric) {
        return Err(StatusError::no_such_path());
    }
    if !matches!(request.verb, "get" | "list") {
        return Err(StatusError::method_not_allowed());
    }
    server.check_serving()?;
    let reads_bytes = metric.ends_with(traffic::BYTES_SUFFIX);
    let rates = server.config.usages.traffic(&request.namespace, reads_bytes).await;
    let is_counted = !(reads_bytes && rates.as_ref().is_some_and(|rates| rates.lacks_bytes));
    let flows = rates.map(|rates| rates.flows);
    let mut by_name: BTreeMap<&str, Vec<&PodTrafficRate>> = BTreeMap::new();
    for flow in flows.iter().flatten().filter(|flow| traffic::selects(&services, &flow.service)) {
        by_name.entry(if resource == "pods" { &flow.pod } else { &flow.service }).or_default().push(flow);
    }
    let state = server.config.replica.local_state();
    let now = server.context().time();
    let mut found = control::object::query::selected(&state, Resource::new("", resource), &request.namespace, &objects);
    found.retain(|(key, _)| {
        flows.is_some()
            && (name == "*" || name == key.name)
            && (resource == "pods" || traffic::selects(&services, &key.name))
    });
    if name != "*" && found.is_empty() {
        return Err(StatusError::unknown_object(group.name, resource, name));
    }
    // A rate that is not known yet is left out, because 0 would make an autoscaler remove pods.
    let items = found.iter().filter(|_| is_counted).map(|(key, _)| {
        let milli = traffic::measure(metric, by_name.remove(key.name.as_str()).unwrap_or_default());
        let value = Quantity::from_milli(milli.unwrap_or(0).into()).to_string();
        let kind = if resource == "pods" { "Pod" } else { "Service" };
        let object = json!({"apiVersion": "v1", "kind": kind, "namespace": key.namespace, "name": key.name});
        match group == CUSTOM {
            true => json!({"describedObject": object, "metric": {"name": metric}, "timestamp": now, "value": value}),
            false => {
                json!({"metricName": metric, "metricLabels": {"service": key.name}, "timestamp": now, "value": value})
            }
        }
    });
    let list =
        json!({"kind": group.kind, "apiVersion": group.api_version(), "metadata": {}, "items": Vec::from_iter(items)});
    ResponseEncoder { headers, encoding: ResponseEncoding::Json }.json(StatusCode::OK, list.to_string().into_bytes())
}
