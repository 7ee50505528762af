//! Conversion of a HorizontalPodAutoscaler to and from `autoscaling/v1`, which has only a CPU utilization target.
//!
//! All other v2 fields are kept as JSON in annotations. In the list of metrics, a placeholder without a target marks
//! the position of the CPU metric.

use serde_json::{Map, Value, json};

use crate::meta;

const METRICS: &str = "autoscaling.alpha.kubernetes.io/metrics";
/// The v2 fields that v1 lacks, each with the annotation that holds it.
const ANNOTATED_FIELDS: &[([&str; 2], &str)] = &[
    (["spec", "metrics"], METRICS),
    (["spec", "behavior"], "autoscaling.alpha.kubernetes.io/behavior"),
    (["status", "currentMetrics"], "autoscaling.alpha.kubernetes.io/current-metrics"),
    (["status", "conditions"], "autoscaling.alpha.kubernetes.io/conditions"),
];
const TARGET: &[&str] = &["spec", "targetCPUUtilizationPercentage"];
const CURRENT: &[&str] = &["status", "currentCPUUtilizationPercentage"];

fn is_cpu(metric: &Value) -> bool {
    meta::text(metric, &["type"]) == "Resource" && meta::text(metric, &["resource", "name"]) == "cpu"
}

fn cpu_placeholder() -> Value {
    json!({"type": "Resource", "resource": {"name": "cpu"}})
}

fn cpu_utilization_metric(percent: Value) -> Value {
    let mut metric = cpu_placeholder();
    meta::set(&mut metric, &["resource", "target"], json!({"type": "Utilization", "averageUtilization": percent}));
    metric
}

pub(crate) fn from_storage(object: &mut Value) {
    let utilization = ["resource", "target", "averageUtilization"];
    let metrics = meta::list_mut(object, &["spec", "metrics"]);
    let cpu = metrics.iter_mut().find(|metric| is_cpu(metric) && meta::at(metric, &utilization).is_some());
    if let Some(cpu) = cpu
        && let Some(percent) = meta::at(cpu, &utilization).cloned()
        // A target with fields other than the percentage stays in the annotation.
        && *cpu == cpu_utilization_metric(percent.clone())
    {
        *cpu = cpu_placeholder();
        meta::set(object, TARGET, percent);
    }
    if meta::list(object, &["spec", "metrics"]) == [cpu_placeholder()] {
        meta::remove(object, &["spec", "metrics"]);
    }
    let current = meta::list(object, &["status", "currentMetrics"]).iter().find(|metric| is_cpu(metric));
    let current = current.and_then(|cpu| meta::at(cpu, &["resource", "current", "averageUtilization"]).cloned());
    for (path, annotation) in ANNOTATED_FIELDS {
        if let Some(value) = meta::remove(object, path) {
            meta::set(object, &["metadata", "annotations", annotation], value.to_string().into());
        }
    }
    if let Some(percent) = current {
        meta::set(object, CURRENT, percent);
    }
}

pub(crate) fn to_storage(object: &mut Value) {
    // The current utilization is also in `currentMetrics`, if that list exists.
    meta::remove(object, CURRENT);
    for (path, annotation) in ANNOTATED_FIELDS {
        let text = meta::annotation(object, annotation);
        // An annotation that is not JSON was not written by this conversion, so it is left alone.
        if let Ok(value) = serde_json::from_str::<Value>(text) {
            meta::remove(object, &["metadata", "annotations", annotation]);
            meta::set(object, path, value);
        }
    }
    if meta::at(object, &["metadata", "annotations"]).and_then(Value::as_object).is_some_and(Map::is_empty) {
        meta::remove(object, &["metadata", "annotations"]);
    }
    let percent = meta::remove(object, TARGET).map(cpu_utilization_metric);
    let mut metrics = meta::list(object, &["spec", "metrics"]).to_vec();
    let found = metrics.iter().position(|metric| *metric == cpu_placeholder());
    match (found, percent) {
        (Some(at), Some(cpu)) => metrics[at] = cpu,
        (Some(at), None) => drop(metrics.remove(at)),
        (None, Some(cpu)) => metrics.insert(0, cpu),
        (None, None) => {}
    }
    if !metrics.is_empty() {
        meta::set(object, &["spec", "metrics"], metrics.into());
    }
}
