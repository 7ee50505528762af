//! PersistentVolumeClaim: a namespaced request for storage, which is bound to one PersistentVolume.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use serde_json::{Value, json};

use super::volume;
use crate::kinds::validation::{amount, status};
use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, TableColumn, UpdateTargetSubresource, table};
use crate::quantity::Quantity;
use crate::quota::{self, ObjectQuotaUsage};
use crate::{FieldErrors, FieldRef, meta, names, selector};

const IMMUTABLE_SPEC_MESSAGE: &str =
    "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims";

/// The API groups and kinds that a claim's `dataSource` may refer to.
const DATA_SOURCE_KINDS: &[(&str, &str)] =
    &[("", "PersistentVolumeClaim"), ("snapshot.storage.k8s.io", "VolumeSnapshot")];

/// The values of a claim's `status.allocatedResourceStatuses`.
const RESIZE_STATUSES: &[&str] = &[
    "ControllerResizeInProgress",
    "ControllerResizeInfeasible",
    "NodeResizeInProgress",
    "NodeResizeInfeasible",
    "NodeResizePending",
];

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
        typed: KindCodec::of::<PersistentVolumeClaim>(),
        default: default_template,
        validate,
        validate_update: |new, old, target, errors| {
            if target == UpdateTargetSubresource::Status {
                status::report_new(new, old, errors, |claim, errors| validate_status(&claim.field("status"), errors));
            }
        },
        warnings: |new, _| {
            let in_spec = spec_warnings(&FieldRef::root(new).field("spec"));
            volume::class_warning(new).into_iter().chain(in_spec).collect()
        },
        create: |object| {
            meta::set(object, &["status"], json!({"phase": "Pending"}));
            normalize_data_sources(object, &Value::Null);
        },
        update: |new, old, _| normalize_data_sources(new, old),
        fields: volume::fields,
        quota_usage: add_quota_usage,
        row,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

/// Applies the defaults of a PersistentVolumeClaim or of a StatefulSet's volume claim template.
pub(crate) fn default_template(object: &mut Value) {
    meta::set_if_empty(object, &["status", "phase"], json!("Pending"));
    default_spec(&mut object["spec"]);
    for list in ["capacity", "allocatedResources"] {
        amount::canonicalize(object, &["status", list]);
    }
}

/// Applies the defaults of a claim's spec.
pub(crate) fn default_spec(spec: &mut Value) {
    meta::set_if_absent(spec, &["volumeMode"], json!("Filesystem"));
    for list in ["requests", "limits"] {
        amount::canonicalize(spec, &["resources", list]);
    }
}

/// Keeps `dataSource` and the more general `dataSourceRef` in sync. As in Kubernetes, a new `dataSource` of an
/// unsupported kind and a new reference to another namespace are dropped. `old` is null for a new claim.
fn normalize_data_sources(object: &mut Value, old: &Value) {
    const SOURCE: &[&str] = &["spec", "dataSource"];
    const REFERENCE: &[&str] = &["spec", "dataSourceRef"];
    let has_namespace = |claim: &Value| !meta::text(claim, &["spec", "dataSourceRef", "namespace"]).is_empty();
    if has_namespace(object) && meta::at(old, REFERENCE).is_none() {
        meta::remove(object, REFERENCE);
    }
    let had_source = meta::at(old, SOURCE).or(meta::at(old, REFERENCE)).is_some();
    match (meta::at(object, SOURCE).cloned(), meta::at(object, REFERENCE).cloned()) {
        (Some(source), None) if !had_source && !DATA_SOURCE_KINDS.contains(&source_kind(&source)) => {
            meta::remove(object, SOURCE);
        }
        (Some(source), None) => meta::set(object, REFERENCE, source),
        (None, Some(mut reference)) if !has_namespace(object) => {
            meta::remove(&mut reference, &["namespace"]);
            meta::set(object, SOURCE, reference);
        }
        _ => {}
    }
}

fn source_kind(source: &Value) -> (&str, &str) {
    (meta::text(source, &["apiGroup"]), meta::text(source, &["kind"]))
}

/// Returns the warnings about a claim's spec. Upstream: `GetWarningsForPersistentVolumeClaimSpec`.
pub(crate) fn spec_warnings(spec: &FieldRef<'_>) -> Vec<String> {
    let sizes = ["requests", "limits"].map(|list| spec.fields(&["resources", list]).key("storage"));
    sizes
        .iter()
        .filter(|size| crate::kinds::validation::resources::is_fractional(size))
        .map(|size| format!("{}: fractional byte value {:?} is invalid, must be an integer", size.path, size.text()))
        .collect()
}

fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    validate_spec(&new.field("spec"), errors);
    if let Some(old) = old {
        validate_update(new, old, errors);
    }
}

/// Validates the spec of a PersistentVolumeClaim or of a volume claim template.
pub(crate) fn validate_spec(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    volume::validate_access_modes(spec, "at least 1 access mode is required", errors);
    selector::validate(&spec.field("selector"), errors);
    let resources = spec.field("resources");
    let wanted = resources.fields(&["requests", "storage"]);
    let at = FieldRef::new(resources.key("storage").path, wanted.value);
    if wanted.is_set() {
        amount::validate_positive_quantity(&at, errors);
    } else {
        errors.push(at.required(""));
    }
    volume::validate_class_and_mode(spec, errors);
    validate_data_sources(spec, errors);
    let attributes = spec.field("volumeAttributesClassName");
    if !attributes.is_empty() {
        attributes.check(names::subdomain, errors);
    }
}

/// Validates `dataSource` and `dataSourceRef`, which name the source of the volume's initial content.
fn validate_data_sources(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let source = spec.field("dataSource");
    let reference = spec.field("dataSourceRef");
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
        errors.push(spec.invalid_value(json!({}), why));
    } else if ["apiGroup", "kind", "name"].iter().any(|field| source.field(field).value != reference.field(field).value)
    {
        errors.push(spec.invalid_value(json!({}), "must match dataSourceRef"));
    }
}

/// Adds the claim's storage request to the quota usage, both in total and for its StorageClass.
fn add_quota_usage(claim: &Value, uses: &mut ObjectQuotaUsage) {
    uses.is_exempt = quota::is_released(claim);

    let size =
        |path: &[&str]| Quantity::parse(meta::text(claim, path)).map_or(0, |size| quota::amount("storage", &size));
    let requested = size(&["spec", "resources", "requests", "storage"]);
    // Lowering the request does not stop an expansion that has begun.
    let bytes = requested.max(size(&["status", "allocatedResources", "storage"]));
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

/// Validates a claim update: `volumeName` and the class can be set once, and a bound claim may be resized and modified.
fn validate_update(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    let spec = new.field("spec");
    let before = old.field("spec");
    let size = ["resources", "requests", "storage"];
    let mut same = spec.value.clone();
    if before.field("volumeName").is_empty() {
        meta::copy(&mut same, before.value, &["volumeName"]);
    }
    // A claim without a class may get the default class, or the one that its legacy annotation names.
    let [annotation, old_annotation] =
        [new, old].map(|claim| claim.fields(&["metadata", "annotations", volume::CLASS_ANNOTATION]));
    let class = spec.field("storageClassName");
    let gains_class = class.is_set()
        && !before.field("storageClassName").is_set()
        && (!old_annotation.is_set() || old_annotation.value == class.value);
    if gains_class {
        meta::remove(&mut same, &["storageClassName"]);
    }
    if annotation.text() != old_annotation.text() && (annotation.is_set() || !gains_class) {
        errors.push(annotation.invalid_value(annotation.text(), "field is immutable"));
    }
    if old.fields(&["status", "phase"]).text() == "Bound" {
        if !spec.fields(&["resources", "requests"]).is_empty() {
            meta::copy(&mut same, before.value, &size);
        }
        meta::copy(&mut same, before.value, &["volumeAttributesClassName"]);
    }
    // These fields are pointers in Go, so an empty value differs from an absent one.
    let is_toggled = |field: &&str| same[*field].is_null() != before.value[*field].is_null();
    if ["selector", "storageClassName", "volumeAttributesClassName"].iter().any(is_toggled)
        || !meta::semantic_eq(&same, before.value)
    {
        errors.push(spec.forbidden(IMMUTABLE_SPEC_MESSAGE));
    }
    let amount = |at: &FieldRef<'_>| Quantity::parse(at.text()).unwrap_or(Quantity::ZERO);
    let wanted = spec.fields(&size);
    let capacity = old.fields(&["status", "capacity", "storage"]);
    // A failed expansion may be reduced again, but the request must stay above the current capacity.
    if amount(&wanted) < amount(&before.fields(&size)) && amount(&wanted) <= amount(&capacity) {
        errors.push(wanted.forbidden("field can not be less than status.capacity"));
    }
    volume::validate_mode_unchanged(&spec, &before, errors);
    let attributes = spec.field("volumeAttributesClassName");
    if attributes.is_empty()
        && attributes.value != before.field("volumeAttributesClassName").value
        && old.fields(&["status", "currentVolumeAttributesClassName"]).is_set()
    {
        let value = if attributes.is_set() { "empty string" } else { "nil" };
        errors.push(attributes.forbidden(format!(
            "update to {value} is forbidden when status.currentVolumeAttributesClassName is not nil"
        )));
    }
}

/// Validates a claim's status. Upstream: `ValidatePersistentVolumeClaimStatusUpdate`.
fn validate_status(status: &FieldRef<'_>, errors: &mut FieldErrors) {
    status.field("capacity").entries().for_each(|(_, size)| volume::validate_size(&size, errors));
    let statuses = status.field("allocatedResourceStatuses");
    let allocated = status.field("allocatedResources");
    for (name, value) in statuses.entries() {
        validate_resource_name(&statuses, name, errors);
        if !RESIZE_STATUSES.contains(&value.text()) {
            errors.push(statuses.unsupported(RESIZE_STATUSES).with_value(name.into()));
        }
    }
    for (name, size) in allocated.entries() {
        if validate_resource_name(&allocated, name, errors) {
            volume::validate_size(&size, errors);
        }
    }
}

/// Validates a key of a map of resources in a claim's status, and returns whether it is valid.
fn validate_resource_name(map: &FieldRef<'_>, name: &str, errors: &mut FieldErrors) -> bool {
    let mut found =
        Vec::from_iter(names::qualified_name(name).into_iter().map(|message| map.invalid_value(name, message)));
    let is_native = !name.contains('/') || name.contains("kubernetes.io/");
    if found.is_empty() && is_native && name != "storage" {
        found.push(map.unsupported(&["storage"]).with_value(name.into()));
    }
    let is_valid = found.is_empty();
    errors.extend(found);
    is_valid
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_counts_the_larger_of_the_request_and_the_allocation() {
        for (requested, allocated) in [("5", "9"), ("9", "5")] {
            let claim = json!({"spec": {"resources": {"requests": {"storage": requested}}},
                "status": {"allocatedResources": {"storage": allocated}}});
            let mut usage = ObjectQuotaUsage::default();
            add_quota_usage(&claim, &mut usage);
            assert_eq!(usage.amounts["requests.storage"], 9);
        }
    }
}
