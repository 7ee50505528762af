//! HorizontalPodAutoscaler: scales a workload between a minimum and a maximum number of replicas, based on metrics.

mod behavior;
mod cells;
mod metrics;
pub(super) mod v1;

use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use serde_json::{Value, json};

use super::validation::status;
use super::{BuiltinKind, KindCodec, KindStrategy, TableColumn, UpdateTargetSubresource, table};
use crate::{FieldErrors, FieldRef, meta, names};

const DEFAULT_CPU_UTILIZATION_PERCENT: i64 = 80;

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column("Reference", "string", 0, "scaleTargetRef points to the target resource to scale."),
    table::column(
        "Targets",
        "string",
        0,
        "metrics contains the specifications for which to use to calculate the desired replica count.",
    ),
    table::column(
        "MinPods",
        "string",
        0,
        "minReplicas is the lower limit for the number of replicas to which the autoscaler can scale down.",
    ),
    table::column(
        "MaxPods",
        "string",
        0,
        "maxReplicas is the upper limit for the number of replicas to which the autoscaler can scale up.",
    ),
    table::column("Replicas", "string", 0, "currentReplicas is current number of replicas of pods."),
    table::AGE,
];

pub(super) const KIND: BuiltinKind = BuiltinKind {
    group: "autoscaling",
    version: "v2",
    kind: "HorizontalPodAutoscaler",
    plural: "horizontalpodautoscalers",
    singular: "horizontalpodautoscaler",
    short_names: &["hpa"],
    categories: &["all"],
    status: true,
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<HorizontalPodAutoscaler>(),
        default,
        validate,
        validate_update: |new, old, target, errors| {
            if target == UpdateTargetSubresource::Status {
                status::report_new(new, old, errors, |autoscaler, errors| {
                    autoscaler.fields(&["status", "currentReplicas"]).non_negative(errors);
                    autoscaler.fields(&["status", "desiredReplicas"]).non_negative(errors);
                });
            }
        },
        create: |object| meta::set(object, &["status"], json!({"desiredReplicas": 0})),
        fields,
        row: cells::row,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

/// Keys of the header fields of a HorizontalPodAutoscaler. They are stored, so they never change.
pub mod autoscaler_fields {
    /// The autoscaler's scale target as `kind/name`.
    pub const TARGET: &str = "target";
    /// `true` if the autoscaler has a Resource or ContainerResource metric, otherwise `false`.
    pub const USES_RESOURCE_METRICS: &str = "usage";
}

/// Adds the header fields `target` (`kind/name`) and `usage`, which is true if the autoscaler needs resource metrics
/// from kubelets.
fn fields(object: &Value, fields: &mut super::HeaderFields) {
    let target = ["kind", "name"].map(|field| meta::text(object, &["spec", "scaleTargetRef", field]));
    fields.insert(autoscaler_fields::TARGET.into(), target.join("/"));
    let usage = meta::list(object, &["spec", "metrics"])
        .iter()
        .any(|metric| meta::text(metric, &["type"]).ends_with("Resource"));
    fields.insert(autoscaler_fields::USES_RESOURCE_METRICS.into(), usage.to_string());
}

fn default(object: &mut Value) {
    meta::set_if_absent(object, &["spec", "minReplicas"], json!(1));
    let target = json!({"type": "Utilization", "averageUtilization": DEFAULT_CPU_UTILIZATION_PERCENT});
    let metrics = json!([{"type": "Resource", "resource": {"name": "cpu", "target": target}}]);
    meta::set_if_empty(object, &["spec", "metrics"], metrics);
    behavior::default(object);
}

fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let spec = new.field("spec");
    let min = spec.field("minReplicas");
    let max = spec.field("maxReplicas");
    let without_pods =
        spec.field("metrics").items().any(|metric| matches!(metric.field("type").text(), "Object" | "External"));
    if min.int().is_some_and(|n| n < i64::from(!without_pods)) {
        errors.push(min.invalid(format!("must be greater than or equal to {}", i64::from(!without_pods))));
    }
    let most = max.int().unwrap_or(0);
    if most < 1 {
        errors.push(max.invalid_value(most, "must be greater than 0"));
    }
    if min.int().is_some_and(|n| most < n) {
        errors.push(max.invalid_value(most, "must be greater than or equal to `minReplicas`"));
    }
    let target = spec.field("scaleTargetRef");
    validate_object_reference(&target, errors);
    let [version, kind] = ["apiVersion", "kind"].map(|field| target.field(field));
    let is_stored = old
        .map(|old| old.fields(&["spec", "scaleTargetRef"]))
        .is_some_and(|old| old.field("apiVersion").text() == version.text() && old.field("kind").text() == kind.text());
    let has_group = version.text().find('/').is_some_and(|at| at > 0) || version.text().matches('/').count() > 1;
    if !has_group && !is_stored && kind.text() != "ReplicationController" {
        errors.push(version.invalid_value(version.text(), "apiVersion must specify API group"));
    }
    for metric in spec.field("metrics").items() {
        metrics::validate(&metric, errors);
    }
    if min.int() == Some(0) && !without_pods {
        let message = "must specify at least one Object or External metric to support scaling to zero replicas";
        errors.push(spec.field("metrics").forbidden(message));
    }
    behavior::validate(&spec.field("behavior"), errors);
}

/// Validates a `CrossVersionObjectReference`.
fn validate_object_reference(at: &FieldRef<'_>, errors: &mut FieldErrors) {
    for field in ["kind", "name"] {
        let at = at.field(field);
        if at.is_empty() {
            errors.push(at.required(""));
        } else {
            errors.extend(names::path_segment(at.text()).into_iter().map(|message| at.invalid(message)));
        }
    }
    let version = at.field("apiVersion");
    if version.text().matches('/').count() > 1 {
        errors.push(version.invalid(format!("unexpected GroupVersion string: {}", version.text())));
    }
}
