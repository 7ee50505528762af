//! CustomResourceDefinition: declares a custom resource with its names, versions and schemas.
//!
//! This is the definition as an API object. What it means for custom objects is in [`crate::crd`].

mod decode;
mod schema;
mod spec;

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::crd::{self, ApiApprovalState, formats};
use crate::kinds::admission::client_config::default_client_config;
use crate::kinds::{BuiltinKind, KindStrategy, UpdateTargetSubresource};
use crate::{FieldErrors, FieldRef, meta};

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    group: crd::GROUP,
    kind: "CustomResourceDefinition",
    plural: crd::RESOURCE.1,
    singular: "customresourcedefinition",
    short_names: &["crd", "crds"],
    categories: &["api-extensions"],
    namespaced: false,
    status: true,
    requires_resource_version: true,
    strategy: KindStrategy {
        typed: decode::CODEC,
        default,
        validate,
        warnings,
        create,
        update,
        // The semantic comparison of other kinds would take a default of "1" and one of "1000m" for the same.
        generation: Some(|new, old| new.get("spec") != old.get("spec")),
        allocations: crate::registry::name_allocations,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

const STORED_VERSIONS: &[&str] = &["status", "storedVersions"];
const APPROVAL_HELP: &str = "see https://github.com/kubernetes/enhancements/pull/1111";

fn default(object: &mut Value) {
    let kind = meta::text(object, &["spec", "names", "kind"]).to_owned();
    if !kind.is_empty() {
        meta::set_if_empty(object, &["spec", "names", "singular"], kind.to_lowercase().into());
        meta::set_if_empty(object, &["spec", "names", "listKind"], format!("{kind}List").into());
    }
    meta::set_if_absent(object, &["spec", "conversion"], json!({"strategy": "None"}));
    if let Some(config) =
        object.pointer_mut("/spec/conversion/webhook/clientConfig").filter(|config| config.is_object())
    {
        default_client_config(config);
    }
    for version in meta::list_mut(object, &["spec", "versions"]) {
        meta::set_if_absent(version, &["served"], false.into());
        meta::set_if_absent(version, &["storage"], false.into());
    }
}

fn create(object: &mut Value) {
    meta::set(object, &["status"], json!({"acceptedNames": {"plural": "", "kind": ""}}));
    record_storage_version(object);
}

fn update(new: &mut Value, _old: &Value, target: UpdateTargetSubresource) {
    if target == UpdateTargetSubresource::Main || meta::list(new, STORED_VERSIONS).is_empty() {
        record_storage_version(new);
    }
}

/// Adds the storage version to `status.storedVersions`.
fn record_storage_version(object: &mut Value) {
    let versions = meta::list(object, &["spec", "versions"]);
    let Some(storage) = versions.iter().find(|version| version["storage"] == true) else { return };
    let name = Value::from(meta::text(storage, &["name"]));
    let mut stored = meta::list(object, STORED_VERSIONS).to_vec();
    if !stored.contains(&name) {
        stored.push(name);
        meta::set(object, STORED_VERSIONS, stored.into());
    }
}

fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let name = new.fields(&["metadata", "name"]);
    let spec = new.field("spec");
    let expected = format!("{}.{}", spec.fields(&["names", "plural"]).text(), spec.field("group").text());
    if old.is_none() && !name.is_empty() && name.text() != expected {
        errors.push(name.invalid("must be spec.names.plural+\".\"+spec.group"));
    }
    // Validating the schemas is expensive, and most updates change only the metadata or the status.
    let is_spec_new = old.is_none_or(|old| old.field("spec").value != spec.value);
    if is_spec_new {
        spec::validate(&spec, old, errors);
    }
    spec::validate_names(&new.fields(&["status", "acceptedNames"]), errors);
    if is_spec_new {
        validate_stored_versions(new, errors);
    }
    validate_approval(new, old, errors);
    let preserve = spec.field("preserveUnknownFields");
    if preserve.bool() {
        errors.push(preserve.invalid(
            "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead",
        ));
    }
}

fn validate_stored_versions(object: &FieldRef<'_>, errors: &mut FieldErrors) {
    let stored = object.fields(STORED_VERSIONS);
    if stored.is_empty() {
        return errors.push(stored.invalid("must have at least one stored version"));
    }
    let mut undeclared: BTreeSet<&str> = stored.items().map(|name| name.text()).collect();
    for version in meta::list(object.value, &["spec", "versions"]) {
        let name = meta::text(version, &["name"]);
        if !undeclared.remove(name) && version["storage"] == true {
            errors.push(stored.invalid(format!("must have the storage version {name}")));
        }
    }
    for missing in stored.items().filter(|name| undeclared.contains(name.text())) {
        let name = missing.text();
        errors.push(missing.invalid(format!(
            "missing from spec.versions; {name} was previously a storage version, and must remain in spec.versions \
             until a storage migration ensures no data remains persisted in {name} and removes {name} from \
             status.storedVersions"
        )));
    }
}

fn validate_approval(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    const KEY: &str = crd::API_APPROVAL_ANNOTATION;
    let state = |object: &FieldRef<'_>| crd::api_approval_state(meta::annotation(object.value, KEY));
    if !crd::is_protected_group(new.fields(&["spec", "group"]).text()) || old.map(state) == Some(state(new)) {
        return;
    }
    let annotation = new.fields(&["metadata", "annotations"]).key(KEY);
    let rule = format!("protected groups must have approval annotation {KEY:?}");
    match state(new) {
        ApiApprovalState::Missing => errors.push(annotation.required(format!("{rule}, {APPROVAL_HELP}"))),
        ApiApprovalState::Invalid => errors
            .push(annotation.invalid(format!(
                "{rule} with either a URL or a reason starting with \"unapproved\", {APPROVAL_HELP}"
            ))),
        ApiApprovalState::Approved | ApiApprovalState::Bypassed => {}
    }
}

/// Returns a warning for each added `format` that is not validated.
fn warnings(new: &Value, old: Option<&Value>) -> Vec<String> {
    const MAX_WARNINGS: usize = 20;
    let found = unrecognized_formats(new);
    let before = old.filter(|_| !found.is_empty()).map(unrecognized_formats).unwrap_or_default();
    found.difference(&before).take(MAX_WARNINGS).map(|format| format!("unrecognized format {format:?}")).collect()
}

fn unrecognized_formats(definition: &Value) -> BTreeSet<&str> {
    let versions = meta::list(definition, &["spec", "versions"]);
    let mut pending: Vec<&Value> = versions.iter().map(|version| &version["schema"]["openAPIV3Schema"]).collect();
    let mut found = BTreeSet::new();
    while let Some(node) = pending.pop() {
        let schema_type = meta::text(node, &["type"]);
        found.extend(node["format"].as_str().filter(|format| !formats::is_recognized(schema_type, format)));
        pending.extend(schema::subschemas(node));
    }
    found
}
