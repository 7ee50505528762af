//! Deployment: rolls out revisions of a pod template through ReplicaSets.

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::Deployment;
use serde_json::{Value, json};

use super::template;
use crate::kinds::validation::amount;
use crate::kinds::validation::status::ratchet;
use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, TableColumn, UpdateTargetSubresource, spec_changed, table};
use crate::{FieldErrors, FieldRef, meta};

/// The counts in the status that may not exceed `status.replicas`.
const COUNTS: &[&str] = &["updatedReplicas", "readyReplicas", "availableReplicas"];

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column("Ready", "string", 0, "Number of the pod with ready state"),
    table::column(
        "Up-to-date",
        "string",
        0,
        "Total number of non-terminated pods targeted by this deployment that have the desired template spec.",
    ),
    table::column(
        "Available",
        "string",
        0,
        "Total number of available pods (ready for at least minReadySeconds) targeted by this deployment.",
    ),
    table::AGE,
    template::CONTAINERS,
    template::IMAGES,
    template::SELECTOR,
];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    group: "apps",
    kind: "Deployment",
    plural: "deployments",
    singular: "deployment",
    short_names: &["deploy"],
    categories: &["all"],
    status: true,
    scale: true,
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<Deployment>(),
        default,
        validate,
        validate_update: |new, old, target, errors| template::validate_status_update(new, old, target, COUNTS, errors),
        warnings: template::warnings,
        create: |object| meta::set(object, &["status"], json!({})),
        update: |new, old, part| {
            if part == UpdateTargetSubresource::Status {
                meta::copy(new, old, &["metadata", "labels"]);
            }
        },
        // Annotation changes also increment the generation, because annotations hold the revision.
        generation: Some(|new, old| spec_changed(new, old) || meta::annotations(new) != meta::annotations(old)),
        fields: template::fields,
        row,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn default(object: &mut Value) {
    template::default(object);
    for (field, value) in [("revisionHistoryLimit", json!(10)), ("progressDeadlineSeconds", json!(600))] {
        meta::set_if_absent(object, &["spec", field], value);
    }
    meta::set_if_empty(object, &["spec", "strategy", "type"], "RollingUpdate".into());
    if meta::text(object, &["spec", "strategy", "type"]) == "RollingUpdate" {
        for field in ["maxUnavailable", "maxSurge"] {
            meta::set_if_absent(object, &["spec", "strategy", "rollingUpdate", field], "25%".into());
        }
    }
}

fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    ratchet(new, old, errors, |object, errors| validate_spec(&object.field("spec"), errors));
    template::validate_selector_unchanged(new, old, errors);
}

fn validate_spec(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    template::validate(spec, KIND.kind, errors);
    validate_strategy(&spec.field("strategy"), errors);
    spec.field("revisionHistoryLimit").non_negative(errors);
    let deadline = spec.field("progressDeadlineSeconds");
    deadline.non_negative(errors);
    let seconds = deadline.int();
    let ready = spec.field("minReadySeconds").int().unwrap_or(0);
    if seconds.is_some_and(|seconds| seconds <= ready) {
        errors.push(deadline.invalid("must be greater than minReadySeconds"));
    }
}

fn validate_strategy(strategy: &FieldRef<'_>, errors: &mut FieldErrors) {
    let rolling = strategy.field("rollingUpdate");
    match strategy.field("type").text() {
        "Recreate" if rolling.is_set() => {
            errors.push(rolling.forbidden("may not be specified when strategy `type` is 'Recreate'"));
        }
        "Recreate" => {}
        "RollingUpdate" => {
            let surge = rolling.field("maxSurge");
            let unavailable = rolling.field("maxUnavailable");
            amount::validate_int_or_percent(&unavailable, errors);
            amount::validate_int_or_percent(&surge, errors);
            if amount::is_zero(&unavailable) && amount::is_zero(&surge) {
                errors.push(unavailable.invalid("may not be 0 when `maxSurge` is 0"));
            }
            amount::validate_at_most_100_percent(&unavailable, errors);
        }
        _ => errors.push(strategy.unsupported(&["Recreate", "RollingUpdate"])),
    }
}

fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    let count = |path: &[&str]| meta::int(object, path).unwrap_or(0);
    let [names, images, selector] = template::wide_cells(object);
    vec![
        table::name(object),
        format!("{}/{}", count(&["status", "readyReplicas"]), count(&["spec", "replicas"])).into(),
        table::count(object, &["status", "updatedReplicas"]),
        table::count(object, &["status", "availableReplicas"]),
        table::age(object, now),
        names,
        images,
        selector,
    ]
}
