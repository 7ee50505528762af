//! Namespace: a scope for object names, which is either Active or Terminating.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Namespace;
use serde_json::{Value, json};

use crate::kinds::annotations::STATELESS;
use crate::kinds::validation::{metadata, status};
use crate::kinds::{
    BuiltinKind, KindCodec, KindStrategy, SubresourceDiscoveryInfo, TableColumn, UpdateTargetSubresource, table,
};
use crate::{FieldError, FieldErrors, FieldRef, meta, names};

static COLUMNS: &[TableColumn] =
    &[table::NAME, table::column("Status", "string", 0, "The status of the namespace"), table::AGE];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    kind: "Namespace",
    plural: "namespaces",
    singular: "namespace",
    short_names: &["ns"],
    namespaced: false,
    status: true,
    subresources: &[SubresourceDiscoveryInfo {
        name: "finalize",
        verbs: &["update"],
        group: "",
        version: "v1",
        kind: "Namespace",
    }],
    selectable_fields: &["status.phase"],
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<Namespace>(),
        validate_name: names::label,
        default,
        validate,
        validate_update: |new, old, target, errors| {
            if target == UpdateTargetSubresource::Status {
                status::report_new(new, old, errors, validate_phase);
            }
        },
        create: |object| meta::set(object, &["status"], json!({"phase": "Active"})),
        update: |new, old, part| {
            // Only `/finalize` changes the finalizers of the spec.
            if part == UpdateTargetSubresource::Main {
                meta::copy(new, old, &["spec"]);
            }
        },
        fields: |object, fields| {
            fields.insert("status.phase".into(), meta::text(object, &["status", "phase"]).into());
        },
        row: |object, now| {
            let phase = meta::text(object, &["status", "phase"]);
            vec![table::name(object), phase.into(), table::age(object, now)]
        },
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn default(object: &mut Value) {
    let name = meta::name(object).to_owned();
    if !name.is_empty() {
        meta::set(object, &["metadata", "labels", "kubernetes.io/metadata.name"], name.into());
    }
    meta::set_if_empty(object, &["status", "phase"], "Active".into());
}

fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    new.fields(&["metadata", "annotations"]).key(STATELESS).one_of(&["false", "true"], false, errors);
    let finalizers = new.fields(&["spec", "finalizers"]);
    for finalizer in finalizers.items().filter(|_| old.is_none()) {
        validate_finalizer(&FieldRef::new(finalizers.path.as_str(), finalizer.value), errors);
    }
}

/// Validates the finalizers that a write to a Namespace's `/finalize` adds to its spec. Upstream:
/// `ValidateNamespaceFinalizeUpdate`.
pub fn validate_finalize(new: &Value, old: &Value) -> Vec<FieldError> {
    let known: BTreeSet<&str> = meta::list(old, &["spec", "finalizers"]).iter().filter_map(Value::as_str).collect();
    let mut errors = FieldErrors::default();
    for finalizer in FieldRef::root(new).fields(&["spec", "finalizers"]).items() {
        if !known.contains(finalizer.text()) {
            validate_finalizer(&finalizer, &mut errors);
        }
    }
    errors.into_vec()
}

fn validate_finalizer(at: &FieldRef<'_>, errors: &mut FieldErrors) {
    at.check(names::qualified_name, errors);
    metadata::validate_finalizer_domain(at.text(), at, errors);
}

fn validate_phase(object: &FieldRef<'_>, errors: &mut FieldErrors) {
    // The path is capitalized as in Kubernetes' errors.
    let phase = FieldRef::new("status.Phase", object.fields(&["status", "phase"]).value);
    let (expected, state) =
        if meta::is_deleting(object.value) { ("Terminating", "not empty") } else { ("Active", "empty") };
    if phase.text() != expected {
        errors.push(phase.invalid(format!("may only be '{expected}' if `deletionTimestamp` is {state}")));
    }
}
