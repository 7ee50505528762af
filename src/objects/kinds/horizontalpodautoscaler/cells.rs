//! The Table row of a HorizontalPodAutoscaler, which shows the current and target value of each metric.

use jiff::Timestamp;
use serde_json::Value;

use super::metrics::SOURCES;
use crate::kinds::table;
use crate::{meta, quantity};

/// Maximum number of metrics printed in the Targets cell. The remaining ones are only counted.
const MAX_PRINTED_METRICS: usize = 2;
const UNKNOWN: &str = "<unknown>";

pub(super) fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    let target = |field| meta::text(object, &["spec", "scaleTargetRef", field]);
    let min = meta::int(object, &["spec", "minReplicas"]).map_or("<unset>".to_owned(), |n| n.to_string());
    vec![
        table::name(object),
        format!("{}/{}", target("kind"), target("name")).into(),
        targets(object).into(),
        min.into(),
        table::count(object, &["spec", "maxReplicas"]),
        table::count(object, &["status", "currentReplicas"]),
        table::age(object, now),
    ]
}

fn targets(object: &Value) -> String {
    let statuses = meta::list(object, &["status", "currentMetrics"]);
    let metrics = meta::list(object, &["spec", "metrics"]);
    if metrics.is_empty() {
        return "<none>".to_owned();
    }
    let all: Vec<String> = metrics
        .iter()
        .enumerate()
        .map(|(i, metric)| format_metric(metric, statuses.get(i).unwrap_or(&Value::Null)))
        .collect();
    match all.len() {
        n if n > MAX_PRINTED_METRICS => {
            format!("{} + {} more...", all[..MAX_PRINTED_METRICS].join(", "), n - MAX_PRINTED_METRICS)
        }
        _ => all.join(", "),
    }
}

/// Formats one metric as current and target value, such as `cpu: 12%/80%`.
fn format_metric(metric: &Value, status: &Value) -> String {
    let kind = meta::text(metric, &["type"]);
    let Some((_, field)) = SOURCES.iter().find(|(name, _)| *name == kind) else {
        return "<unknown type>".to_owned();
    };
    let amount = |metric_value: &Value, group: &str, name: &str| {
        Some(meta::text(metric_value, &[field, group, name])).filter(|text| !text.is_empty()).map(quantity::canonical)
    };
    let percent = |metric_value: &Value, group: &str| {
        meta::int(metric_value, &[field, group, "averageUtilization"]).map(|n| format!("{n}%"))
    };
    let or_unknown = |text: Option<String>| text.unwrap_or_else(|| UNKNOWN.to_owned());
    let average = amount(metric, "target", "averageValue");
    match kind {
        "Resource" | "ContainerResource" => {
            let name = meta::text(metric, &[field, "name"]);
            match average {
                Some(average) => format!("{name}: {}/{average}", or_unknown(amount(status, "current", "averageValue"))),
                None => {
                    let target = percent(metric, "target").unwrap_or_else(|| "<auto>".to_owned());
                    format!("{name}: {}/{target}", or_unknown(percent(status, "current")))
                }
            }
        }
        "Pods" => format!("{}/{}", or_unknown(amount(status, "current", "averageValue")), or_unknown(average)),
        _ => match average {
            Some(average) => format!("{}/{average} (avg)", or_unknown(amount(status, "current", "averageValue"))),
            None => {
                let target = or_unknown(amount(metric, "target", "value"));
                format!("{}/{target}", or_unknown(amount(status, "current", "value")))
            }
        },
    }
}
