//! ReplicationController: the predecessor of ReplicaSet, whose selector is a plain label map.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ReplicationController;
use serde_json::{Value, json};

use crate::kinds::apps::{replicaset, template};
use crate::kinds::validation::status::ratchet;
use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, TableColumn, spec_changed, table};
use crate::selector::LabelSelector;
use crate::{FieldErrors, FieldRef, meta};

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column("Desired", "integer", 0, "Replicas is the number of desired replicas."),
    table::column("Current", "integer", 0, "Replicas is the most recently observed number of replicas."),
    table::column("Ready", "integer", 0, "The number of ready replicas for this replication controller."),
    table::AGE,
    template::CONTAINERS,
    template::IMAGES,
    template::SELECTOR,
];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    kind: "ReplicationController",
    plural: "replicationcontrollers",
    singular: "replicationcontroller",
    short_names: &["rc"],
    categories: &["all"],
    status: true,
    scale: true,
    selectable_fields: &[template::workload_fields::REPLICAS],
    orphans_by_default: true,
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<ReplicationController>(),
        default,
        validate: |new, old, errors| ratchet(new, old, errors, validate),
        validate_update: |new, old, target, errors| {
            template::validate_status_update(new, old, target, replicaset::COUNTS, errors)
        },
        warnings: template::warnings,
        create: |object| meta::set(object, &["status"], json!({"replicas": 0})),
        generation: Some(spec_changed),
        selector: |object| LabelSelector::from_map(&meta::strings(object, &["spec", "selector"])),
        fields: |object, fields| {
            template::add_replicas_field(object, fields);
            template::add_selector_field(object, &["spec", "selector"], fields);
        },
        row,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn default(object: &mut Value) {
    meta::set_if_absent(object, &["spec", "replicas"], json!(1));
    if meta::at(object, &["spec", "template"]).is_some() {
        template::default_template(object, &["spec", "template"]);
    }
    // The selector and the object's labels default to the template's labels.
    if let Some(labels) = meta::at(object, &["spec", "template", "metadata", "labels"]).cloned() {
        for path in [["spec", "selector"], ["metadata", "labels"]] {
            if meta::strings(object, &path).is_empty() {
                meta::set(object, &path, labels.clone());
            }
        }
    }
}

fn validate(new: &FieldRef<'_>, errors: &mut FieldErrors) {
    let spec = new.field("spec");
    spec.field("replicas").non_negative(errors);
    spec.field("minReadySeconds").non_negative(errors);
    let at = spec.field("selector");
    let template = spec.field("template");
    let selector = meta::strings(at.value, &[]);
    errors.extend(selector.is_empty().then(|| at.required("")));
    if !template.is_set() {
        return errors.push(template.required(""));
    }
    template::validate_selector_matches(&LabelSelector::from_map(&selector), &template, errors);
    template::validate_long_running(&template, KIND.kind, errors);
}

fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    let [names, images] = template::image_cells(object);
    template::replica_row(object, now, [names, images, table::pairs(object, &["spec", "selector"])])
}
