//! StatefulSet: numbered pods with stable names and PersistentVolumeClaims.

mod validate;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::StatefulSet;
use serde_json::{Value, json};

use super::template;
use crate::kinds::storage::persistentvolumeclaim;
use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, TableColumn, spec_changed, table};
use crate::{FieldRef, meta, names};

/// Maximum number of claim templates about which a client is warned.
const MAX_CLAIM_WARNINGS: usize = 50;
/// The counts in the status that may not exceed `status.replicas`.
const COUNTS: &[&str] = &["readyReplicas", "currentReplicas", "updatedReplicas", "availableReplicas"];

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
        typed: KindCodec::of::<StatefulSet>(),
        // The name is the prefix of its pods' hostnames, so it must be a DNS label.
        validate_name: names::label,
        default,
        validate: validate::validate,
        validate_update: |new, old, target, errors| template::validate_status_update(new, old, target, COUNTS, errors),
        warnings,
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
    let strategy = ["spec", "updateStrategy", "type"];
    let rolling = ["spec", "updateStrategy", "rollingUpdate"];
    if meta::text(object, &strategy).is_empty() {
        meta::set(object, &strategy, json!("RollingUpdate"));
        meta::set_if_absent(object, &rolling, json!({}));
    }
    if meta::text(object, &strategy) == "RollingUpdate" && meta::at(object, &rolling).is_some() {
        meta::set_if_absent(object, &["spec", "updateStrategy", "rollingUpdate", "partition"], json!(0));
    }
    for field in ["whenDeleted", "whenScaled"] {
        meta::set_if_empty(object, &["spec", "persistentVolumeClaimRetentionPolicy", field], json!("Retain"));
    }
    for claim in meta::list_mut(object, &["spec", "volumeClaimTemplates"]) {
        meta::set(claim, &["apiVersion"], json!("v1"));
        meta::set(claim, &["kind"], json!("PersistentVolumeClaim"));
        persistentvolumeclaim::default_template(claim);
    }
}

fn warnings(new: &Value, old: Option<&Value>) -> Vec<String> {
    let mut all = template::template_warnings(new, old, &["spec", "template"]);
    let spec = FieldRef::root(new).field("spec");
    let claims = spec.field("volumeClaimTemplates").items().take(MAX_CLAIM_WARNINGS);
    all.extend(claims.flat_map(|claim| {
        persistentvolumeclaim::spec_warnings(&FieldRef::new(claim.path.clone(), claim.field("spec").value))
    }));
    if spec.field("revisionHistoryLimit").int().is_some_and(|limit| limit < 0) {
        let advice = "a negative value retains all historical revisions; a value >= 0 is recommended";
        all.push(format!("spec.revisionHistoryLimit: {advice}"));
    }
    all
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
