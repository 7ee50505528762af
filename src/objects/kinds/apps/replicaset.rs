//! ReplicaSet: keeps a given number of pods of one template running.

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ReplicaSet;
use serde_json::{Value, json};

use super::template;
use crate::kinds::validation::status::ratchet;
use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, TableColumn, spec_changed, table};
use crate::{FieldErrors, FieldRef, meta};

/// The counts in the status that may not exceed `status.replicas`. A ReplicationController has the same.
pub(crate) const COUNTS: &[&str] = &["fullyLabeledReplicas", "readyReplicas", "availableReplicas"];

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column("Desired", "integer", 0, "Replicas is the number of desired pods."),
    table::column("Current", "integer", 0, "Replicas is the most recently observed number of non-terminating pods."),
    table::column(
        "Ready",
        "integer",
        0,
        "The number of non-terminating pods targeted by this ReplicaSet with a Ready Condition.",
    ),
    table::AGE,
    template::CONTAINERS,
    template::IMAGES,
    template::SELECTOR,
];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    group: "apps",
    kind: "ReplicaSet",
    plural: "replicasets",
    singular: "replicaset",
    short_names: &["rs"],
    categories: &["all"],
    status: true,
    scale: true,
    selectable_fields: &[template::workload_fields::REPLICAS],
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<ReplicaSet>(),
        default: template::default,
        validate,
        validate_update: |new, old, target, errors| template::validate_status_update(new, old, target, COUNTS, errors),
        warnings: template::warnings,
        create: |object| meta::set(object, &["status"], json!({"replicas": 0})),
        generation: Some(spec_changed),
        fields: template::fields,
        row,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    ratchet(new, old, errors, |object, errors| template::validate(&object.field("spec"), KIND.kind, errors));
    template::validate_selector_unchanged(new, old, errors);
}

fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    template::replica_row(object, now, template::wide_cells(object))
}
