//! DaemonSet: runs one pod on every eligible node.

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::DaemonSet;
use serde_json::{Value, json};

use super::template;
use crate::kinds::validation::amount;
use crate::kinds::validation::status::ratchet;
use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, TableColumn, UpdateTargetSubresource, spec_changed, table};
use crate::{FieldErrors, FieldRef, meta};

/// The path of the annotation that counts the changes of the pod template. It stands for the field
/// `spec.templateGeneration` of an earlier API version.
const TEMPLATE_GENERATION: &[&str] = &["metadata", "annotations", "deprecated.daemonset.template.generation"];

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column(
        "Desired",
        "integer",
        0,
        "The total number of nodes that should be running the daemon pod (including nodes correctly running the daemon pod).",
    ),
    table::column(
        "Current",
        "integer",
        0,
        "The number of nodes that are running at least 1 daemon pod and are supposed to run the daemon pod.",
    ),
    table::column(
        "Ready",
        "integer",
        0,
        "numberReady is the number of nodes that should be running the daemon pod and have one or more of the daemon pod running with a Ready Condition.",
    ),
    table::column("Up-to-date", "integer", 0, "The total number of nodes that are running updated daemon pod"),
    table::column(
        "Available",
        "integer",
        0,
        "The number of nodes that should be running the daemon pod and have one or more of the daemon pod running and available (ready for at least spec.minReadySeconds)",
    ),
    table::column(
        "Node Selector",
        "string",
        0,
        "NodeSelector is a selector which must be true for the pod to fit on a node.",
    ),
    table::AGE,
    template::CONTAINERS,
    template::IMAGES,
    template::SELECTOR,
];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    group: "apps",
    kind: "DaemonSet",
    plural: "daemonsets",
    singular: "daemonset",
    short_names: &["ds"],
    categories: &["all"],
    status: true,
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<DaemonSet>(),
        default,
        validate,
        validate_update: |new, old, target, errors| template::validate_status_update(new, old, target, &[], errors),
        warnings: |new, old| template::template_warnings(new, old, &["spec", "template"]),
        create: |object| {
            let none = json!({"currentNumberScheduled": 0, "numberMisscheduled": 0, "desiredNumberScheduled": 0, "numberReady": 0});
            meta::set(object, &["status"], none);
            let first = template_generation(object);
            meta::set(object, TEMPLATE_GENERATION, first.to_string().into());
        },
        update: update_template_generation,
        generation: Some(spec_changed),
        fields: |object, fields| template::add_selector_field(object, &["spec", "selector", "matchLabels"], fields),
        row,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn template_generation(object: &Value) -> i64 {
    meta::text(object, TEMPLATE_GENERATION).parse::<i64>().unwrap_or(0).max(1)
}

fn update_template_generation(new: &mut Value, old: &Value, target: UpdateTargetSubresource) {
    let [template, before] = [&*new, old].map(|object| object.pointer("/spec/template").unwrap_or(&Value::Null));
    let has_changed = target == UpdateTargetSubresource::Main && !meta::semantic_eq(template, before);
    let generation = template_generation(old).saturating_add(i64::from(has_changed));
    meta::set(new, TEMPLATE_GENERATION, generation.to_string().into());
}

fn default(object: &mut Value) {
    meta::set_if_absent(object, TEMPLATE_GENERATION, json!("0"));
    template::default_template(object, &["spec", "template"]);
    meta::set_if_absent(object, &["spec", "revisionHistoryLimit"], json!(10));
    meta::set_if_empty(object, &["spec", "updateStrategy", "type"], json!("RollingUpdate"));
    if meta::text(object, &["spec", "updateStrategy", "type"]) == "RollingUpdate" {
        for (field, nodes) in [("maxUnavailable", 1), ("maxSurge", 0)] {
            meta::set_if_absent(object, &["spec", "updateStrategy", "rollingUpdate", field], json!(nodes));
        }
    }
}

fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    ratchet(new, old, errors, |object, errors| validate_spec(&object.field("spec"), errors));
    template::validate_selector_unchanged(new, old, errors);
}

fn validate_spec(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    template::validate_selector(spec, KIND.kind, errors);
    template::validate_long_running(&spec.field("template"), KIND.kind, errors);
    spec.field("minReadySeconds").non_negative(errors);
    spec.field("revisionHistoryLimit").non_negative(errors);
    let strategy = spec.field("updateStrategy");
    match strategy.field("type").text() {
        "RollingUpdate" => validate_rolling_update(&strategy.field("rollingUpdate"), errors),
        "OnDelete" => {}
        _ => errors.push(strategy.unsupported(&["RollingUpdate", "OnDelete"])),
    }
}

/// Validates a DaemonSet's rolling update: exactly one of `maxUnavailable` and `maxSurge` must be non-zero.
fn validate_rolling_update(rolling: &FieldRef<'_>, errors: &mut FieldErrors) {
    let unavailable = rolling.field("maxUnavailable");
    let surge = rolling.field("maxSurge");
    for at in [&unavailable, &surge] {
        amount::validate_int_or_percent(at, errors);
        amount::validate_at_most_100_percent(at, errors);
    }
    match (amount::is_zero(&unavailable), amount::is_zero(&surge)) {
        (false, false) => errors.push(surge.invalid("may not be set when maxUnavailable is non-zero")),
        (true, true) => errors.push(unavailable.required("cannot be 0 when maxSurge is 0")),
        _ => {}
    }
}

fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    let count = |field| table::count(object, &["status", field]);
    let [names, images, selector] = template::wide_cells(object);
    vec![
        table::name(object),
        count("desiredNumberScheduled"),
        count("currentNumberScheduled"),
        count("numberReady"),
        count("updatedNumberScheduled"),
        count("numberAvailable"),
        table::pairs(object, &["spec", "template", "spec", "nodeSelector"]),
        table::age(object, now),
        names,
        images,
        selector,
    ]
}
