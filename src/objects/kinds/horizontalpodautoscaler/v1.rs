//! Conversion of a HorizontalPodAutoscaler to and from `autoscaling/v1`, which has only a CPU utilization target.
//!
//! All other v2 fields are kept as JSON in annotations, in the formats of Kubernetes. As there, a write through v1
//! moves the CPU utilization metric to the end of the list.

use serde_json::{Map, Value, json};

use super::metrics::SOURCES;
use crate::meta;

const METRICS: &str = "autoscaling.alpha.kubernetes.io/metrics";
const BEHAVIOR: &str = "autoscaling.alpha.kubernetes.io/behavior";
const CURRENT_METRICS: &str = "autoscaling.alpha.kubernetes.io/current-metrics";
const CONDITIONS: &str = "autoscaling.alpha.kubernetes.io/conditions";
const TARGET: &[&str] = &["spec", "targetCPUUtilizationPercentage"];
const CURRENT: &[&str] = &["status", "currentCPUUtilizationPercentage"];

/// A list of metrics: the field of a v2 metric source that holds its amounts, which is also the prefix of their v1
/// names.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MetricList {
    Target,
    Current,
}

impl MetricList {
    fn field(self) -> &'static str {
        if self == MetricList::Target { "target" } else { "current" }
    }

    /// Returns the fields of a metric source in v1's order, each with its v2 path.
    fn fields(self, source: &str) -> Vec<(String, Vec<&'static str>)> {
        let prefix = self.field();
        let same = |name: &'static str| (name.to_owned(), vec![name]);
        let amount = |suffix: &str, name| (format!("{prefix}{suffix}"), vec![prefix, name]);
        let selector = |name: &str| (name.to_owned(), vec!["metric", "selector"]);
        let name = ("metricName".to_owned(), vec!["metric", "name"]);
        let value = amount("Value", "value");
        let average = amount("AverageValue", "averageValue");
        match source {
            "object" => {
                let described = ("target".to_owned(), vec!["describedObject"]);
                vec![described, name, value, selector("selector"), ("averageValue".to_owned(), average.1)]
            }
            "pods" => vec![name, average, selector("selector")],
            "external" => vec![name, selector("metricSelector"), value, average],
            _ => vec![same("name"), amount("AverageUtilization", "averageUtilization"), average, same("container")],
        }
    }

    fn to_v1(self, metric: &Value) -> Value {
        let mut converted = json!({"type": meta::text(metric, &["type"])});
        for (_, source) in SOURCES {
            let Some(fields) = meta::at(metric, &[*source]) else { continue };
            for (name, path) in self.fields(source) {
                // These amounts are not optional in v1.
                let is_required = match *source {
                    "object" => path.last() == Some(&"value"),
                    "external" => self == MetricList::Current && path.last() == Some(&"value"),
                    _ => self == MetricList::Current && path.last() == Some(&"averageValue"),
                };
                if let Some(value) = meta::at(fields, &path).cloned().or_else(|| is_required.then(|| json!("0"))) {
                    meta::set(&mut converted, &[source, &name], value);
                }
            }
        }
        converted
    }

    fn to_v2(self, metric: &Value) -> Value {
        let mut converted = json!({"type": meta::text(metric, &["type"])});
        for (_, source) in SOURCES {
            let Some(given) = meta::at(metric, &[*source]) else { continue };
            let mut fields = json!({});
            for (name, path) in self.fields(source) {
                if let Some(value) = meta::at(given, &[&name]) {
                    meta::set(&mut fields, &path, value.clone());
                }
            }
            if self == MetricList::Target {
                let has = |field: &str| meta::at(&fields, &["target", field]).is_some();
                let kind = match *source {
                    _ if has("averageUtilization") => "Utilization",
                    "object" if !has("averageValue") => "Value",
                    "external" if has("value") => "Value",
                    _ => "AverageValue",
                };
                if kind == "AverageValue" && meta::text(&fields, &["target", "value"]) == "0" {
                    meta::remove(&mut fields, &["target", "value"]);
                }
                meta::set(&mut fields, &["target", "type"], kind.into());
            }
            meta::set(&mut converted, &[source], fields);
        }
        converted
    }

    /// Returns the utilization of a v2 metric that is about CPU utilization.
    fn cpu_utilization(self, metric: &Value) -> Option<Value> {
        let is_cpu = meta::text(metric, &["type"]) == "Resource" && meta::text(metric, &["resource", "name"]) == "cpu";
        meta::at(metric, &["resource", self.field(), "averageUtilization"]).filter(|_| is_cpu).cloned()
    }

    /// Returns the v2 metric with this CPU utilization.
    fn cpu_metric(self, percent: Value) -> Value {
        let mut metric = json!({"type": "Resource", "resource": {"name": "cpu"}});
        if self == MetricList::Target {
            meta::set(&mut metric, &["resource", "target", "type"], "Utilization".into());
        }
        meta::set(&mut metric, &["resource", self.field(), "averageUtilization"], percent);
        metric
    }
}

pub(crate) fn from_storage(object: &mut Value) {
    let mut take = |path: &[&str]| match meta::remove(object, path) {
        Some(Value::Array(list)) => list,
        _ => Vec::new(),
    };
    let mut metrics = take(&["spec", "metrics"]);
    let current = take(&["status", "currentMetrics"]);
    let conditions = take(&["status", "conditions"]);
    let cpu = metrics.iter().enumerate().find_map(|(i, one)| Some((i, MetricList::Target.cpu_utilization(one)?)));
    if let Some((index, percent)) = cpu {
        metrics.remove(index);
        meta::set(object, TARGET, percent);
    }
    if let Some(percent) = current.iter().find_map(|metric| MetricList::Current.cpu_utilization(metric)) {
        meta::set(object, CURRENT, percent);
    }
    if meta::at(object, &["status"]).is_some() {
        meta::set_if_absent(object, &["status", "currentReplicas"], 0.into());
    }
    let behavior =
        meta::remove(object, &["spec", "behavior"]).map_or(Value::Null, |behavior| behavior_to_v1(&behavior));
    let metrics: Value = metrics.iter().map(|metric| MetricList::Target.to_v1(metric)).collect();
    let current: Value = current.iter().map(|metric| MetricList::Current.to_v1(metric)).collect();
    let conditions: Value = conditions.iter().map(condition_to_v1).collect();
    for (key, value) in [(METRICS, metrics), (BEHAVIOR, behavior), (CURRENT_METRICS, current), (CONDITIONS, conditions)]
    {
        if !meta::is_empty(&value) {
            meta::set(object, &["metadata", "annotations", key], value.to_string().into());
        }
    }
}

pub(crate) fn to_storage(object: &mut Value) {
    // An annotation that is not JSON of the right type was not written by this conversion, so it is ignored.
    let mut take = |key: &str| {
        let text = meta::remove(object, &["metadata", "annotations", key])?;
        serde_json::from_str::<Value>(text.as_str()?).ok()
    };
    let [metrics, behavior, current, conditions] = [METRICS, BEHAVIOR, CURRENT_METRICS, CONDITIONS].map(&mut take);
    if meta::at(object, &["metadata", "annotations"]).and_then(Value::as_object).is_some_and(Map::is_empty) {
        meta::remove(object, &["metadata", "annotations"]);
    }
    let convert = |list: MetricList, metrics: Option<Value>| -> Vec<Value> {
        metrics.iter().flat_map(|metrics| meta::list(metrics, &[])).map(|metric| list.to_v2(metric)).collect()
    };
    let mut metrics = convert(MetricList::Target, metrics);
    let mut current = convert(MetricList::Current, current);
    metrics.extend(meta::remove(object, TARGET).map(|percent| MetricList::Target.cpu_metric(percent)));
    // The annotation, if there is one, has the current CPU utilization too.
    let percent = meta::remove(object, CURRENT).filter(|_| current.is_empty());
    current.extend(percent.map(|percent| MetricList::Current.cpu_metric(percent)));
    for (path, value) in [
        (["spec", "metrics"], Value::from(metrics)),
        (["spec", "behavior"], behavior.filter(Value::is_object).map_or(Value::Null, uncapitalized)),
        (["status", "currentMetrics"], Value::from(current)),
        (["status", "conditions"], conditions.filter(Value::is_array).unwrap_or(Value::Null)),
    ] {
        if !meta::is_empty(&value) {
            meta::set(object, &path, value);
        }
    }
}

fn condition_to_v1(condition: &Value) -> Value {
    let fields = ["type", "status", "lastTransitionTime", "reason", "message"].into_iter();
    Value::Object(fields.filter_map(|name| Some((name.to_owned(), condition.get(name)?.clone()))).collect())
}

/// Writes `spec.behavior` with the names of Go's fields, as Kubernetes does.
fn behavior_to_v1(behavior: &Value) -> Value {
    let rules = |direction: &str| {
        let Some(rules) = meta::at(behavior, &[direction]) else { return Value::Null };
        let policies = meta::list(rules, &["policies"]).iter();
        let policies: Value = policies
            .map(|one| json!({"Type": one["type"], "Value": one["value"], "PeriodSeconds": one["periodSeconds"]}))
            .collect();
        json!({
            "StabilizationWindowSeconds": rules["stabilizationWindowSeconds"],
            "SelectPolicy": rules["selectPolicy"],
            "Policies": policies,
            "Tolerance": rules["tolerance"],
        })
    };
    if behavior.is_null() { Value::Null } else { json!({"ScaleUp": rules("scaleUp"), "ScaleDown": rules("scaleDown")}) }
}

/// Lowers the first letter of every field name, and drops null fields.
fn uncapitalized(value: Value) -> Value {
    match value {
        Value::Array(items) => items.into_iter().map(uncapitalized).collect(),
        Value::Object(fields) => {
            let fields = fields.into_iter().filter(|(_, value)| !value.is_null()).map(|(mut name, value)| {
                if let Some(first) = name.get_mut(..1) {
                    first.make_ascii_lowercase();
                }
                (name, uncapitalized(value))
            });
            Value::Object(fields.collect())
        }
        other => other,
    }
}
