//! Serves get and list of `metrics.k8s.io`, by joining the samples that nodes reported with the Nodes and pods in the
//! store.
//!
//! As with metrics-server, a node or pod without a sample is omitted.

use std::time::Duration;

use axum::response::Response;
use control::object::header::PodHeader;
use http::{HeaderMap, StatusCode};
use jiff::Timestamp;
use objects::Kind;
use objects::kinds::builtin;
use objects::quantity::{self, Quantity};
use serde_json::{Value, json};
use state::resource::PODS;
use state::{Key, Record, State};

use crate::codec::go_duration;
use crate::context::ApiServer;
use crate::metrics_api::usage::{
    CpuMemoryUsage, GROUP, MetricsApiResource, NodeUsageSample, PodUsageSample, ResourceUsageQuery, VERSION,
};
use crate::request::negotiate::{self, ResponseRepresentation};
use crate::request::query::{ListSelectors, QueryParams};
use crate::request::route;
use crate::response::encode::ResponseEncoder;
use crate::response::status::{Result, StatusError};

/// Serves a request for `NodeMetrics` or `PodMetrics`.
///
/// # Errors
/// 404 for an unknown resource or object, 405 for a verb other than get or list, 503 without a leader.
pub async fn serve(
    server: &ApiServer,
    request: &route::ResourceRequestInfo,
    query: &QueryParams,
    headers: &HeaderMap,
) -> Result<Response> {
    let resource = MetricsApiResource::ALL.into_iter().find(|known| known.plural() == request.resource);
    let resource = resource.ok_or_else(StatusError::no_such_path)?;
    let has_scope = resource.namespaced() || request.namespace.is_empty();
    let is_single = !request.name.is_empty();
    if !has_scope
        || !request.subresource.is_empty()
        || (is_single && resource.namespaced() && request.namespace.is_empty())
    {
        return Err(StatusError::no_such_path());
    }
    if !matches!(request.verb, "get" | "list") {
        return Err(StatusError::method_not_allowed());
    }
    let accepted = negotiate::negotiate_response(headers, true)?;
    // Selectors match the labels and fields of the underlying Nodes and pods.
    let kind: &Kind = match resource {
        MetricsApiResource::Nodes => &builtin::NODE,
        MetricsApiResource::Pods => &builtin::POD,
    };
    let filter = ResourceMetricsFilter { request, selectors: ListSelectors::from_query(kind, None, query)? };
    server.check_serving()?;
    let usage_query =
        ResourceUsageQuery { pods: resource == MetricsApiResource::Pods, namespace: request.namespace.clone() };
    let nodes = server.config.usages.usages(&usage_query).await;
    let state = server.config.replica.local_state();
    let now = (server.config.now)();
    let mut items = match resource {
        MetricsApiResource::Nodes => node_items(&nodes, &state, &filter, now),
        MetricsApiResource::Pods => pod_items(&nodes, &state, &filter, now),
    };
    items.sort_by(|a, b| a.namespace_and_name.cmp(&b.namespace_and_name));
    let body = match accepted.representation {
        ResponseRepresentation::Table(version) => table(&items, version),
        ResponseRepresentation::Metadata(version) if is_single => {
            let item =
                items.first().ok_or_else(|| StatusError::unknown_object(GROUP, resource.plural(), &request.name))?;
            partial(item, version)
        }
        ResponseRepresentation::Metadata(version) => json!({
            "kind": "PartialObjectMetadataList", "apiVersion": format!("meta.k8s.io/{version}"), "metadata": {},
            "items": items.iter().map(|item| partial(item, version)).collect::<Vec<_>>(),
        }),
        ResponseRepresentation::Object if is_single => {
            items.first().map(|item| item.object(resource)).unwrap_or_default()
        }
        ResponseRepresentation::Object => json!({
            "kind": format!("{}List", resource.kind()), "apiVersion": format!("{GROUP}/{VERSION}"), "metadata": {},
            "items": items.iter().map(|item| item.object.clone()).collect::<Vec<_>>(),
        }),
    };
    if is_single && items.is_empty() {
        return Err(StatusError::unknown_object(GROUP, resource.plural(), &request.name));
    }
    let encoder = ResponseEncoder { headers, encoding: accepted.encoding };
    encoder.json(StatusCode::OK, body.to_string().into_bytes())
}

/// Selects metrics objects by name, namespace, labels and fields.
struct ResourceMetricsFilter<'a> {
    request: &'a route::ResourceRequestInfo,
    selectors: ListSelectors,
}

impl ResourceMetricsFilter<'_> {
    fn matches(&self, namespace: &str, name: &str, record: &Record) -> bool {
        (self.request.name.is_empty() || self.request.name == name)
            && (self.request.namespace.is_empty() || self.request.namespace == namespace)
            && self.selectors.matches(record)
    }
}

/// One `NodeMetrics` or `PodMetrics` object, with the totals that its Table row shows.
struct MetricsItem {
    namespace_and_name: (String, String),
    object: Value,
    used: CpuMemoryUsage,
    window: Duration,
}

impl MetricsItem {
    /// Returns the metrics object with `kind` and `apiVersion`, as needed outside a list.
    fn object(&self, resource: MetricsApiResource) -> Value {
        let mut object = json!({"kind": resource.kind(), "apiVersion": format!("{GROUP}/{VERSION}")});
        if let (Some(object), Some(fields)) = (object.as_object_mut(), self.object.as_object()) {
            object.extend(fields.clone());
        }
        object
    }
}

fn node_items(
    nodes: &[NodeUsageSample],
    state: &State,
    filter: &ResourceMetricsFilter<'_>,
    now: Timestamp,
) -> Vec<MetricsItem> {
    let items = nodes.iter().filter_map(|node| {
        let record = state.get(&Key::node(&node.node)).filter(|record| record.header.uid == node.uid)?;
        filter.matches("", &node.node, record).then(|| MetricsItem {
            namespace_and_name: (String::new(), node.node.clone()),
            object: json!({
                "metadata": metadata("", &node.node, record, now),
                "timestamp": format_time(node.timestamp),
                "window": format_window(node.window),
                "usage": resource_list(node.usage),
            }),
            used: node.usage,
            window: node.window,
        })
    });
    items.collect()
}

fn pod_items(
    nodes: &[NodeUsageSample],
    state: &State,
    filter: &ResourceMetricsFilter<'_>,
    now: Timestamp,
) -> Vec<MetricsItem> {
    let all = nodes.iter().flat_map(|node| node.pods.iter().map(move |pod| (node, pod)));
    let items = all.filter_map(|(node, pod)| {
        let record = state.get(&PODS.key(&pod.namespace, &pod.name))?;
        let same = PodHeader::new(record).uid_on_node() == pod.uid && record.header.node == node.node;
        (same && filter.matches(&pod.namespace, &pod.name, record)).then(|| pod_item(node, pod, record, now))
    });
    items.collect()
}

fn pod_item(node: &NodeUsageSample, pod: &PodUsageSample, record: &Record, now: Timestamp) -> MetricsItem {
    let sum = |field: fn(&CpuMemoryUsage) -> u64| {
        pod.containers.iter().map(|(_, used)| field(used)).fold(0, u64::saturating_add)
    };
    let container = |(name, used): &(String, CpuMemoryUsage)| json!({"name": name, "usage": resource_list(*used)});
    MetricsItem {
        namespace_and_name: (pod.namespace.clone(), pod.name.clone()),
        object: json!({
            "metadata": metadata(&pod.namespace, &pod.name, record, now),
            "timestamp": format_time(node.timestamp),
            "window": format_window(node.window),
            "containers": pod.containers.iter().map(container).collect::<Vec<_>>(),
        }),
        used: CpuMemoryUsage { cpu_nanos: sum(|used| used.cpu_nanos), memory_bytes: sum(|used| used.memory_bytes) },
        window: node.window,
    }
}

fn metadata(namespace: &str, name: &str, record: &Record, now: Timestamp) -> Value {
    let mut metadata = json!({"name": name});
    if !namespace.is_empty() {
        metadata["namespace"] = namespace.into();
    }
    metadata["creationTimestamp"] = format_time(now).into();
    let labels: serde_json::Map<String, Value> =
        record.header.labels.iter().map(|(key, value)| (key.to_string(), value.to_string().into())).collect();
    if !labels.is_empty() {
        metadata["labels"] = labels.into();
    }
    metadata
}

fn resource_list(used: CpuMemoryUsage) -> Value {
    json!({"cpu": cpu(used.cpu_nanos), "memory": memory(used.memory_bytes)})
}

fn cpu(nanos: u64) -> String {
    quantity::canonical(&format!("{nanos}n"))
}

fn memory(bytes: u64) -> String {
    Quantity::from_bytes(bytes.into()).to_string()
}

fn format_time(time: Timestamp) -> String {
    Timestamp::from_second(time.as_second()).unwrap_or(time).to_string()
}

/// Formats the interval of a sample in whole milliseconds, such as `10.003s`.
fn format_window(window: Duration) -> String {
    go_duration::format(i64::try_from(window.as_millis() * 1_000_000).unwrap_or(i64::MAX))
}

/// Builds a Table with the same columns as metrics-server.
fn table(items: &[MetricsItem], version: &str) -> Value {
    let column = |name: &str, format: &str, description: &str| json!({"name": name, "type": "string", "format": format, "description": description, "priority": 0});
    let rows = items.iter().map(|item| {
        let cells = json!([
            item.namespace_and_name.1,
            cpu(item.used.cpu_nanos),
            memory(item.used.memory_bytes),
            format_window(item.window)
        ]);
        json!({"cells": cells, "object": partial(item, version)})
    });
    json!({
        "kind": "Table", "apiVersion": format!("meta.k8s.io/{version}"), "metadata": {},
        "columnDefinitions": [
            column("Name", "name", "Name of the resource"),
            column("cpu", "quantity", ""),
            column("memory", "quantity", ""),
            column("Window", "duration", ""),
        ],
        "rows": rows.collect::<Vec<_>>(),
    })
}

fn partial(item: &MetricsItem, version: &str) -> Value {
    json!({
        "kind": "PartialObjectMetadata", "apiVersion": format!("meta.k8s.io/{version}"),
        "metadata": item.object["metadata"],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_are_written_as_kubernetes_does() {
        for (nanos, want) in [(0, "0"), (1, "1n"), (1_000, "1u"), (12_345_678, "12345678n"), (1_500_000_000, "1500m")] {
            assert_eq!(cpu(nanos), want);
        }
        for (bytes, want) in [(0, "0"), (1000, "1k"), (12_288, "12Ki"), (3 << 20, "3Mi"), ((1 << 20) + 4096, "1028Ki")]
        {
            assert_eq!(memory(bytes), want);
        }
        for (ms, want) in
            [(15_000, "15s"), (10_003, "10.003s"), (500, "500ms"), (60_000, "1m0s"), (3_661_500, "1h1m1.5s")]
        {
            assert_eq!(format_window(Duration::from_millis(ms)), want);
        }
    }
}
