//! PersistentVolume: storage that outlives pods and is bound to a PersistentVolumeClaim.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolume;
use serde_json::{Value, json};

use super::{sources, volume};
use crate::kinds::core::pod::{deprecated_node_label, validate_node_selector};
use crate::kinds::validation::amount;
use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, TableColumn, table};
use crate::{FieldErrors, FieldRef, meta, names};

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column(
        "Capacity",
        "string",
        0,
        "capacity is the description of the persistent volume's resources and capacity.",
    ),
    table::column("Access Modes", "string", 0, "accessModes contains all ways the volume can be mounted."),
    table::column(
        "Reclaim Policy",
        "string",
        0,
        "persistentVolumeReclaimPolicy defines what happens to a persistent volume when released from its claim.",
    ),
    table::column(
        "Status",
        "string",
        0,
        "phase indicates if a volume is available, bound to a claim, or released by a claim.",
    ),
    table::column(
        "Claim",
        "string",
        0,
        "claimRef is part of a bi-directional binding between PersistentVolume and PersistentVolumeClaim.",
    ),
    table::column("StorageClass", "string", 0, "StorageClass of the pv"),
    table::column("VolumeAttributesClass", "string", 0, "VolumeAttributesClass of the pv"),
    table::column(
        "Reason",
        "string",
        0,
        "reason is a brief CamelCase string that describes any failure and is meant for machine parsing and tidy display in the CLI.",
    ),
    table::AGE,
    table::column(
        "VolumeMode",
        "string",
        1,
        "volumeMode defines if a volume is intended to be used with a formatted filesystem or to remain in raw block state.",
    ),
];

/// The legacy annotation with a volume's mount options.
const MOUNT_OPTIONS: &str = "volume.beta.kubernetes.io/mount-options";
/// The beta node labels that an update may replace in a volume's node affinity, each with its successor.
const BETA_LABELS: &[(&str, &str)] = &[
    ("beta.kubernetes.io/arch", "kubernetes.io/arch"),
    ("beta.kubernetes.io/instance-type", "node.kubernetes.io/instance-type"),
    ("beta.kubernetes.io/os", "kubernetes.io/os"),
    ("failure-domain.beta.kubernetes.io/region", "topology.kubernetes.io/region"),
    ("failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone"),
];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    kind: "PersistentVolume",
    plural: "persistentvolumes",
    singular: "persistentvolume",
    short_names: &["pv"],
    namespaced: false,
    status: true,
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<PersistentVolume>(),
        default,
        validate,
        warnings,
        create,
        fields: volume::fields,
        row,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn default(object: &mut Value) {
    meta::set_if_empty(object, &["spec", "persistentVolumeReclaimPolicy"], json!("Retain"));
    meta::set_if_absent(object, &["spec", "volumeMode"], json!("Filesystem"));
    meta::set_if_empty(object, &["status", "phase"], json!("Pending"));
    sources::default(&mut object["spec"]);
    amount::canonicalize(object, &["spec", "capacity"]);
}

fn create(object: &mut Value) {
    meta::set(object, &["status"], json!({"phase": "Pending"}));
    if let Some(created) = meta::at(object, &["metadata", "creationTimestamp"]).cloned() {
        meta::set(object, &["status", "lastPhaseTransitionTime"], created);
    }
}

/// Validates a volume. Parts that an update cannot change are not validated again, because an earlier version may have
/// stored what is invalid now.
fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let spec = new.field("spec");
    let before = old.map(|old| old.field("spec"));
    volume::validate_access_modes(&spec, "", errors);
    validate_capacity(&spec.field("capacity"), errors);
    let policy = spec.field("persistentVolumeReclaimPolicy");
    policy.one_of(&["Delete", "Recycle", "Retain"], false, errors);
    let affinity = spec.field("nodeAffinity");
    let keeps_affinity = before.as_ref().is_some_and(|before| is_same_affinity(&spec, before));
    if affinity.is_set() && !keeps_affinity {
        let required = affinity.field("required");
        if required.is_set() {
            validate_node_selector(&required, errors);
        } else {
            errors.push(required.required("must specify required node constraints"));
        }
    }
    let keeps_source = before.as_ref().is_some_and(|before| sources::is_unchanged(spec.value, before.value));
    let expand_secret = ["csi", "controllerExpandSecretRef"];
    let keeps_secret = |before: &FieldRef<'_>| before.fields(&expand_secret).value == spec.fields(&expand_secret).value;
    if !keeps_source || !keeps_affinity || !before.as_ref().is_some_and(keeps_secret) {
        sources::validate(&spec, meta::name(new.value), errors);
    }
    if policy.text() == "Recycle" && is_root(spec.fields(&["hostPath", "path"]).text()) {
        errors.push(policy.forbidden("may not be 'recycle' for a hostPath mount of '/'"));
    }
    volume::validate_class_and_mode(&spec, errors);
    validate_attributes_class(&spec, errors);
    let options = new.fields(&["metadata", "annotations", MOUNT_OPTIONS]);
    let had_options = old.is_some_and(|old| old.fields(&["metadata", "annotations", MOUNT_OPTIONS]).is_set());
    if options.is_set() && !had_options && !sources::takes_mount_options(spec.value) {
        errors.push(options.forbidden("may not specify mount options for this volume type"));
    }
    if let Some(before) = &before {
        if !keeps_source {
            let at = spec.field("persistentvolumesource");
            errors.push(at.forbidden("spec.persistentvolumesource is immutable after creation"));
        }
        validate_update(&spec, before, errors);
    }
}

/// Validates the spec of an inline volume in a VolumeAttachment.
pub(super) fn validate_inline_spec(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    const CONTEXT: &str = "in the context of inline volumes";
    for at in ["claimRef", "capacity", "nodeAffinity", "storageClassName"].map(|field| spec.field(field)) {
        errors.extend(at.is_set().then(|| at.forbidden(format!("may not be specified {CONTEXT}"))));
    }
    if !spec.field("csi").is_set() {
        errors.push(spec.field("csi").required(format!("has to be specified {CONTEXT}")));
    }
    volume::validate_access_modes(spec, "", errors);
    let policy = spec.field("persistentVolumeReclaimPolicy");
    let mode = spec.field("volumeMode");
    if !matches!(policy.text(), "" | "Retain") {
        errors.push(policy.forbidden(format!("may only be Retain {CONTEXT}")));
    }
    sources::validate(spec, "", errors);
    if mode.is_set() && mode.text() != "Filesystem" {
        errors.push(mode.forbidden(format!("may not specify volumeMode other than Filesystem {CONTEXT}")));
    }
}

fn validate_capacity(capacity: &FieldRef<'_>, errors: &mut FieldErrors) {
    if capacity.is_empty() {
        errors.push(capacity.required(""));
    }
    if capacity.len() > 1 || !capacity.field("storage").is_set() {
        errors.push(capacity.unsupported(&["storage"]));
    }
    for (_, at) in capacity.entries() {
        volume::validate_size(&at, errors);
        amount::validate_positive_quantity(&at, errors);
    }
}

fn validate_attributes_class(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let class = spec.field("volumeAttributesClassName");
    let csi = spec.field("csi");
    if !class.is_set() {
        return;
    }
    if class.is_empty() {
        errors.push(class.required("an empty string is disallowed"));
    } else {
        class.check(names::subdomain, errors);
    }
    if !csi.is_set() {
        errors.push(csi.required("has to be specified when using volumeAttributesClassName"));
    }
}

/// Returns whether a path is `/` after its dots are resolved.
fn is_root(path: &str) -> bool {
    let depth = path.split('/').fold(0_usize, |depth, part| match part {
        "" | "." => depth,
        ".." => depth.saturating_sub(1),
        _ => depth + 1,
    });
    path.starts_with('/') && depth == 0
}

fn is_same_affinity(new: &FieldRef<'_>, old: &FieldRef<'_>) -> bool {
    let new = new.field("nodeAffinity");
    let old = old.field("nodeAffinity");
    new.is_set() == old.is_set() && meta::semantic_eq(new.value, old.value)
}

/// Validates that an update keeps the volume mode, an existing node affinity and some VolumeAttributesClass.
fn validate_update(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    const TERMS: &[&str] = &["nodeAffinity", "required", "nodeSelectorTerms"];
    volume::validate_mode_unchanged(new, old, errors);
    if old.field("nodeAffinity").is_set() && !is_same_affinity(new, old) {
        let mut upgraded = old.value.clone();
        for (term, wanted) in meta::list_mut(&mut upgraded, TERMS).iter_mut().zip(meta::list(new.value, TERMS)) {
            let expressions = meta::list_mut(term, &["matchExpressions"]).iter_mut();
            for (expression, wanted) in expressions.zip(meta::list(wanted, &["matchExpressions"])) {
                // As in Kubernetes, an empty key is reported only as invalid.
                let successor = BETA_LABELS.iter().find(|(beta, _)| expression["key"] == *beta);
                if meta::text(wanted, &["key"]) == successor.map_or("", |(_, stable)| stable) {
                    meta::copy(expression, wanted, &["key"]);
                }
            }
        }
        if !is_same_affinity(new, &FieldRef::root(&upgraded)) {
            let at = FieldRef::new("nodeAffinity", &new.value["nodeAffinity"]);
            errors.push(at.invalid("field is immutable, except for updating from beta label to GA"));
        }
    }
    let class = new.field("volumeAttributesClassName");
    if !class.is_set() && old.field("volumeAttributesClassName").is_set() {
        errors.push(class.forbidden("update from non-nil value to nil is forbidden"));
    }
}

fn warnings(new: &Value, _old: Option<&Value>) -> Vec<String> {
    let spec = FieldRef::root(new).field("spec");
    let mut found = Vec::from_iter(volume::class_warning(new));
    if meta::at(new, &["metadata", "annotations", MOUNT_OPTIONS]).is_some() {
        found.push(format!(
            "metadata.annotations[{MOUNT_OPTIONS}]: deprecated since v1.31; use \"mountOptions\" attribute instead"
        ));
    }
    if spec.field("persistentVolumeReclaimPolicy").text() == "Recycle" {
        let advice = "The Recycle reclaim policy is deprecated. Instead, the recommended approach is to use dynamic \
                      provisioning.";
        found.push(format!("spec.persistentVolumeReclaimPolicy: {advice}"));
    }
    let terms = spec.fields(&["nodeAffinity", "required", "nodeSelectorTerms"]).items();
    for key in terms.flat_map(|term| term.field("matchExpressions").items()).map(|expression| expression.field("key")) {
        found.extend(
            deprecated_node_label(key.text()).map(|advice| format!("{}: {} is {advice}", key.path, key.text())),
        );
    }
    found.extend(sources::warnings(spec.value));
    found
}

fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    let claim = match meta::at(object, &["spec", "claimRef"]) {
        Some(claim) => format!("{}/{}", meta::text(claim, &["namespace"]), meta::text(claim, &["name"])),
        None => String::new(),
    };
    vec![
        table::name(object),
        volume::size(object, &["spec", "capacity", "storage"]).into(),
        volume::access_modes(object, &["spec", "accessModes"]).into(),
        meta::text(object, &["spec", "persistentVolumeReclaimPolicy"]).into(),
        volume::phase(object).into(),
        claim.into(),
        volume::class(object).into(),
        table::text_or(object, &["spec", "volumeAttributesClassName"], "<unset>"),
        meta::text(object, &["status", "reason"]).into(),
        table::age(object, now),
        table::text_or(object, &["spec", "volumeMode"], "<unset>"),
    ]
}
