//! StatefulSet: numbered pods with stable names and PersistentVolumeClaims.

mod validate;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::StatefulSet;
use serde_json::{Value, json};

use super::template;
use crate::kinds::storage::persistentvolumeclaim;
use crate::kinds::{BuiltinKind, KindStrategy, TableColumn, TypeErasedKindCodec, spec_changed, table};
use crate::{meta, names};

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column("Ready", "string", 0, "Number of the pod with ready state"),
    table::AGE,
    template::CONTAINERS,
    template::IMAGES,
];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    group: "apps",
    kind: "StatefulSet",
    plural: "statefulsets",
    singular: "statefulset",
    short_names: &["sts"],
    categories: &["all"],
    status: true,
    scale: true,
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: TypeErasedKindCodec::of::<StatefulSet>(),
        // The name is the prefix of its pods' hostnames, so it must be a DNS label.
        validate_name: names::label,
        default,
        validate: validate::validate,
        create: |object| meta::set(object, &["status"], json!({"replicas": 0, "availableReplicas": 0})),
        generation: Some(spec_changed),
        fields: template::fields,
        row,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn default(object: &mut Value) {
    template::default(object);
    meta::set_if_absent(object, &["spec", "revisionHistoryLimit"], json!(10));
    meta::set_if_empty(object, &["spec", "podManagementPolicy"], json!("OrderedReady"));
    meta::set_if_empty(object, &["spec", "updateStrategy", "type"], json!("RollingUpdate"));
    if meta::text(object, &["spec", "updateStrategy", "type"]) == "RollingUpdate" {
        meta::set_if_absent(object, &["spec", "updateStrategy", "rollingUpdate", "partition"], json!(0));
    }
    for field in ["whenDeleted", "whenScaled"] {
        meta::set_if_empty(object, &["spec", "persistentVolumeClaimRetentionPolicy", field], json!("Retain"));
    }
    for claim in meta::list_mut(object, &["spec", "volumeClaimTemplates"]) {
        meta::set_if_empty(claim, &["apiVersion"], json!("v1"));
        meta::set_if_empty(claim, &["kind"], json!("PersistentVolumeClaim"));
        persistentvolumeclaim::default_template(claim);
    }
}

fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    let count = |path: &[&str]| meta::int(object, path).unwrap_or(0);
    let [names, images] = template::image_cells(object);
    vec![
        table::name(object),
        format!("{}/{}", count(&["status", "readyReplicas"]), count(&["spec", "replicas"])).into(),
        table::age(object, now),
        names,
        images,
    ]
}
