//! Validation of `metadata`, which is the same for every kind.

use std::collections::BTreeSet;

use crate::kinds::Kind;
use crate::{FieldErrors, JsonFieldPathAndValue, names};

/// Finalizer names that need no domain prefix.
pub(crate) const STANDARD_FINALIZERS: &[&str] = &["kubernetes", "orphan", "foregroundDeletion"];
/// Maximum number of labels on an object. Every selector that is matched against the object scans its labels.
const MAX_LABELS: usize = 1000;

pub(crate) fn validate(
    kind: &Kind,
    new: &JsonFieldPathAndValue<'_>,
    old: Option<&JsonFieldPathAndValue<'_>>,
    errors: &mut FieldErrors,
) {
    let metadata = new.field("metadata");
    validate_name(kind, &metadata, errors);
    validate_namespace(kind, &metadata, errors);
    if metadata.field("generation").int().is_some_and(|n| n < 0) {
        errors.push(metadata.field("generation").invalid("must be greater than or equal to 0"));
    }
    names::check_labels(&metadata.field("labels"), errors);
    let count = |object: &JsonFieldPathAndValue<'_>| {
        object.fields(&["metadata", "labels"]).value.as_object().map_or(0, |all| all.len())
    };
    if count(new) > MAX_LABELS.max(old.map_or(0, count)) {
        errors
            .push(metadata.field("labels").invalid_value(count(new), format!("must have at most {MAX_LABELS} items")));
    }
    names::check_annotations(&metadata.field("annotations"), errors);
    validate_owner_references(&metadata.field("ownerReferences"), errors);
    validate_finalizers(&metadata.field("finalizers"), !kind.has_free_form_content(), errors);
    if let Some(old) = old {
        validate_update(&metadata, &old.field("metadata"), errors);
    }
}

/// Validates the `metadata` of a resource that is embedded in a custom object. It needs no name.
pub(crate) fn validate_embedded(metadata: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    let (name, namespace) = (metadata.field("name"), metadata.field("namespace"));
    errors.extend(names::path_segment(name.text()).into_iter().map(|message| name.invalid(message)));
    if !namespace.is_empty() {
        errors.extend(names::label(namespace.text()).into_iter().map(|message| namespace.invalid(message)));
    }
    metadata.field("generation").non_negative(errors);
    names::check_labels(&metadata.field("labels"), errors);
    names::check_annotations(&metadata.field("annotations"), errors);
    validate_owner_references(&metadata.field("ownerReferences"), errors);
    validate_finalizers(&metadata.field("finalizers"), false, errors);
}

fn validate_name(kind: &Kind, metadata: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    let base = metadata.field("generateName");
    if !base.is_empty() {
        // A trailing dash is valid in `generateName`, because a suffix will follow it.
        let text = base.text();
        let masked = text.strip_suffix('-').map_or_else(|| text.to_owned(), |stem| format!("{stem}a"));
        errors.extend(kind.check_name(&masked).into_iter().map(|message| base.invalid(message)));
    }
    let name = metadata.field("name");
    if name.is_empty() {
        errors.push(name.required("name or generateName is required"));
        return;
    }
    errors.extend(kind.check_name(name.text()).into_iter().map(|message| name.invalid(message)));
}

fn validate_namespace(kind: &Kind, metadata: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    let namespace = metadata.field("namespace");
    match (kind.namespaced, namespace.is_empty()) {
        (true, true) => errors.push(namespace.required("")),
        (true, false) => {
            errors.extend(names::label(namespace.text()).into_iter().map(|message| namespace.invalid(message)));
        }
        (false, false) => errors.push(namespace.forbidden("not allowed on this type")),
        (false, true) => {}
    }
}

fn validate_owner_references(at: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    let mut controller: Option<String> = None;
    for owner in at.items() {
        for (field, message) in [
            ("apiVersion", "version must not be empty"),
            ("kind", "must not be empty"),
            ("name", "must not be empty"),
            ("uid", "must not be empty"),
        ] {
            if owner.field(field).is_empty() {
                errors.push(owner.field(field).invalid_value("", message));
            }
        }
        if owner.field("controller").bool() {
            let this = format!("{}/{}", owner.field("kind").text(), owner.field("name").text());
            if let Some(first) = &controller {
                errors.push(at.invalid(format!(
                    "Only one reference can have Controller set to true. Found \"true\" in references for {first} and {this}"
                )));
            }
            controller = Some(this);
        }
    }
}

fn validate_finalizers(at: &JsonFieldPathAndValue<'_>, requires_domain: bool, errors: &mut FieldErrors) {
    for finalizer in at.items() {
        let text = finalizer.text();
        errors.extend(names::qualified_name(text).into_iter().map(|message| at.invalid_value(text, message)));
        if requires_domain && !text.contains('/') && !STANDARD_FINALIZERS.contains(&text) {
            errors.push(at.invalid_value(text, "name is neither a standard finalizer name nor is it fully qualified"));
        }
    }
    let has = |name: &str| at.items().any(|finalizer| finalizer.text() == name);
    if has("orphan") && has("foregroundDeletion") {
        errors.push(at.invalid("finalizer orphan and foregroundDeletion cannot be both set"));
    }
}

fn validate_update(new: &JsonFieldPathAndValue<'_>, old: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    if old.field("deletionTimestamp").is_set() {
        let before: BTreeSet<&str> = old.field("finalizers").items().map(|f| f.value.as_str().unwrap_or("")).collect();
        let finalizers = new.field("finalizers");
        let added: Vec<&str> = finalizers.items().map(|f| f.text()).filter(|f| !before.contains(f)).collect();
        if !added.is_empty() {
            errors.push(finalizers.forbidden(format!(
                "no new finalizers can be added if the object is being deleted, found new finalizers {added:?}"
            )));
        }
    }
    for field in ["name", "namespace", "uid", "creationTimestamp"] {
        new.field(field).immutable(&old.field(field), errors);
    }
}
