//! PersistentVolumeClaim: a namespaced request for storage, which is bound to one PersistentVolume.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use serde_json::{Value, json};

use super::volume;
use crate::kinds::validation::amount;
use crate::kinds::{BuiltinKind, KindStrategy, TableColumn, TypeErasedKindCodec, table};
use crate::quantity::Quantity;
use crate::quota::{self, ObjectQuotaUsage};
use crate::{FieldErrors, JsonFieldPathAndValue, meta, names, selector};

const IMMUTABLE_SPEC_MESSAGE: &str =
    "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims";

/// The API groups and kinds that a claim's `dataSource` may refer to.
const DATA_SOURCE_KINDS: &[(&str, &str)] =
    &[("", "PersistentVolumeClaim"), ("snapshot.storage.k8s.io", "VolumeSnapshot")];

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column("Status", "string", 0, "phase represents the current phase of PersistentVolumeClaim."),
    table::column(
        "Volume",
        "string",
        0,
        "volumeName is the binding reference to the PersistentVolume backing this claim.",
    ),
    table::column("Capacity", "string", 0, "capacity represents the actual resources of the underlying volume."),
    table::column(
        "Access Modes",
        "string",
        0,
        "accessModes contains the actual access modes the volume backing the PVC has.",
    ),
    table::column("StorageClass", "string", 0, "StorageClass of the pvc"),
    table::column("VolumeAttributesClass", "string", 0, "VolumeAttributesClass of the pvc"),
    table::AGE,
    table::column("VolumeMode", "string", 1, "volumeMode defines what type of volume is required by the claim."),
];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    kind: "PersistentVolumeClaim",
    plural: "persistentvolumeclaims",
    singular: "persistentvolumeclaim",
    short_names: &["pvc"],
    status: true,
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: TypeErasedKindCodec::of::<PersistentVolumeClaim>(),
        default,
        validate,
        create: |object| meta::set(object, &["status"], json!({"phase": "Pending"})),
        fields: volume::fields,
        quota_usage: add_quota_usage,
        row,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

/// Applies the defaults that a PersistentVolumeClaim shares with a volume claim template.
pub(crate) fn default_template(object: &mut Value) {
    volume::default_mode(object);
    meta::set_if_empty(object, &["status", "phase"], json!("Pending"));
    for list in ["requests", "limits"] {
        amount::canonicalize(object, &["spec", "resources", list]);
    }
}

fn default(object: &mut Value) {
    default_template(object);
    // `dataSource` and the more general `dataSourceRef` are kept in sync.
    let source = meta::at(object, &["spec", "dataSource"]).cloned();
    let reference = meta::at(object, &["spec", "dataSourceRef"]).cloned();
    match (source, reference) {
        // As in Kubernetes, a `dataSource` of an unsupported kind is dropped for backward compatibility.
        (Some(source), None) if !DATA_SOURCE_KINDS.contains(&source_kind(&source)) => {
            meta::remove(object, &["spec", "dataSource"]);
        }
        (Some(source), None) => meta::set(object, &["spec", "dataSourceRef"], source),
        (None, Some(mut reference)) if meta::text(&reference, &["namespace"]).is_empty() => {
            meta::remove(&mut reference, &["namespace"]);
            meta::set(object, &["spec", "dataSource"], reference);
        }
        _ => {}
    }
}

fn source_kind(source: &Value) -> (&str, &str) {
    (meta::text(source, &["apiGroup"]), meta::text(source, &["kind"]))
}

fn validate(new: &JsonFieldPathAndValue<'_>, old: Option<&JsonFieldPathAndValue<'_>>, errors: &mut FieldErrors) {
    let spec = new.field("spec");
    validate_spec(&spec, errors);
    if let Some(old) = old {
        validate_update(&spec, old, errors);
    }
}

/// Validates the spec of a PersistentVolumeClaim or of a volume claim template.
pub(crate) fn validate_spec(spec: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    volume::validate(spec, "at least 1 access mode is required", errors);
    selector::validate(&spec.field("selector"), errors);
    let resources = spec.field("resources");
    let wanted = resources.fields(&["requests", "storage"]);
    let at = JsonFieldPathAndValue::new(resources.key("storage").path, wanted.value);
    if wanted.is_set() {
        amount::validate_positive_quantity(&at, errors);
    } else {
        errors.push(at.required(""));
    }
    let attributes = spec.field("volumeAttributesClassName");
    if !attributes.is_empty() {
        errors.extend(names::subdomain(attributes.text()).into_iter().map(|message| attributes.invalid(message)));
    }
    validate_data_sources(spec, errors);
}

/// Validates `dataSource` and `dataSourceRef`, which name the source of the volume's initial content.
fn validate_data_sources(spec: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    let (source, reference) = (spec.field("dataSource"), spec.field("dataSourceRef"));
    for at in [&source, &reference].into_iter().filter(|at| at.is_set()) {
        let [name, kind, group] = ["name", "kind", "apiGroup"].map(|field| at.field(field));
        errors.extend([&name, &kind].into_iter().filter(|at| at.is_empty()).map(|at| at.required("")));
        if !group.is_empty() {
            errors.extend(names::subdomain(group.text()).into_iter().map(|message| group.invalid(message)));
        } else if kind.text() != "PersistentVolumeClaim" {
            let why = "must be 'PersistentVolumeClaim' when referencing the default apiGroup";
            errors.push(at.invalid_value(kind.text(), why));
        }
    }
    let namespace = reference.field("namespace");
    if !namespace.is_empty() {
        errors.extend(names::label(namespace.text()).into_iter().map(|message| namespace.invalid(message)));
    }
    if !source.is_set() || !reference.is_set() {
        return;
    }
    if !namespace.is_empty() {
        let why = "may not be specified when dataSourceRef.namespace is specified";
        errors.push(spec.invalid_value(source.path, why));
    } else if ["apiGroup", "kind", "name"].iter().any(|field| source.field(field).value != reference.field(field).value)
    {
        errors.push(spec.invalid_value(source.path, "must match dataSourceRef"));
    }
}

/// Adds the claim's storage request to the quota usage, both in total and for its StorageClass.
fn add_quota_usage(claim: &Value, uses: &mut ObjectQuotaUsage) {
    let storage = Quantity::parse(meta::text(claim, &["spec", "resources", "requests", "storage"]));
    let bytes = storage.map_or(0, |storage| quota::amount("storage", &storage));
    uses.add("requests.storage", bytes);
    let class = volume::class(claim);
    if !class.is_empty() {
        uses.add(format!("{class}.storageclass.storage.k8s.io/requests.storage"), bytes);
        uses.add(format!("{class}.storageclass.storage.k8s.io/persistentvolumeclaims"), 1);
    }
    let attributes = meta::text(claim, &["spec", "volumeAttributesClassName"]);
    if !attributes.is_empty() {
        uses.add_scope_tag("VolumeAttributesClass");
        uses.add_scope_tag(format!("VolumeAttributesClass={attributes}"));
    }
}

/// Validates a claim update: `volumeName` can be set once, and a bound claim may be resized.
fn validate_update(spec: &JsonFieldPathAndValue<'_>, old: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    let before = old.field("spec");
    let size = ["resources", "requests", "storage"];
    let mut same = spec.value.clone();
    if before.field("volumeName").is_empty() {
        meta::copy(&mut same, before.value, &["volumeName"]);
    }
    // A claim without a class may be assigned the default class retroactively.
    if !before.field("storageClassName").is_set() {
        meta::copy(&mut same, before.value, &["storageClassName"]);
    }
    if old.fields(&["status", "phase"]).text() == "Bound" {
        meta::copy(&mut same, before.value, &size);
        meta::copy(&mut same, before.value, &["volumeAttributesClassName"]);
    }
    // `""` means "no class", which differs from an unset class.
    let class = meta::at(&same, &["storageClassName"]) != meta::at(before.value, &["storageClassName"]);
    if class || !meta::semantic_eq(&same, before.value) {
        errors.push(spec.forbidden(IMMUTABLE_SPEC_MESSAGE));
    }
    let amount = |at: &JsonFieldPathAndValue<'_>| Quantity::parse(at.text()).unwrap_or(Quantity::ZERO);
    let (wanted, capacity) = (spec.fields(&size), old.fields(&["status", "capacity", "storage"]));
    // A failed expansion may be reduced again, but the request must stay above the current capacity.
    if amount(&wanted) < amount(&before.fields(&size)) && amount(&wanted) <= amount(&capacity) {
        errors.push(wanted.forbidden("field can not be less than status.capacity"));
    }
    spec.field("volumeMode").immutable(&before.field("volumeMode"), errors);
}

fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    let bound = meta::text(object, &["spec", "volumeName"]);
    let (size, modes) = match bound {
        "" => (String::new(), String::new()),
        _ => (
            volume::size(object, &["status", "capacity", "storage"]),
            volume::access_modes(object, &["status", "accessModes"]),
        ),
    };
    vec![
        table::name(object),
        volume::phase(object).into(),
        bound.into(),
        size.into(),
        modes.into(),
        volume::class(object).into(),
        table::text_or(object, &["spec", "volumeAttributesClassName"], "<unset>"),
        table::age(object, now),
        table::text_or(object, &["spec", "volumeMode"], "<unset>"),
    ]
}
