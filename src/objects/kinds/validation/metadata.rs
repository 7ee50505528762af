//! Validation of `metadata`, which is the same for every kind.

use std::collections::BTreeSet;

use super::status;
use crate::kinds::Kind;
use crate::{FieldErrors, FieldRef, meta, names};

/// Finalizer names that need no domain prefix.
pub(crate) const STANDARD_FINALIZERS: &[&str] = &["kubernetes", "orphan", "foregroundDeletion"];
/// Maximum number of labels on an object. Every selector that is matched against the object scans its labels.
const MAX_LABELS: usize = 1000;

pub(crate) fn validate(kind: &Kind, new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let mut found = FieldErrors::default();
    validate_fields(kind, &new.without_paths(), old.map(FieldRef::without_paths).as_ref(), &mut found);
    if !found.is_empty() {
        validate_fields(kind, new, old, errors);
    }
}

fn validate_fields(kind: &Kind, new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let metadata = new.field("metadata");
    validate_name(kind, &metadata, old, errors);
    validate_namespace(kind, &metadata, errors);
    if metadata.field("generation").int().is_some_and(|n| n < 0) {
        errors.push(metadata.field("generation").invalid("must be greater than or equal to 0"));
    }
    names::check_labels(&metadata.field("labels"), errors);
    let count =
        |object: &FieldRef<'_>| object.fields(&["metadata", "labels"]).value.as_object().map_or(0, |all| all.len());
    if count(new) > MAX_LABELS.max(old.map_or(0, count)) {
        errors
            .push(metadata.field("labels").invalid_value(count(new), format!("must have at most {MAX_LABELS} items")));
    }
    names::check_annotations(&metadata.field("annotations"), errors);
    status::ratchet(new, old, errors, |object, errors| {
        validate_owner_references(&object.fields(&["metadata", "ownerReferences"]), errors);
    });
    validate_finalizers(&metadata.field("finalizers"), requires_finalizer_domain(kind), errors);
    if let Some(old) = old {
        validate_update(&metadata, &old.field("metadata"), errors);
    }
}

/// Validates the `metadata` of a resource that is embedded in a custom object. It needs no name.
pub(crate) fn validate_embedded(metadata: &FieldRef<'_>, errors: &mut FieldErrors) {
    let name = metadata.field("name");
    let namespace = metadata.field("namespace");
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

/// Returns whether the kind's finalizers need a domain prefix. Upstream checks that only in the `ValidateObjectMeta` of
/// the core group, which some kinds do not use.
fn requires_finalizer_domain(kind: &Kind) -> bool {
    !kind.has_free_form_content()
        && kind.resource() != ("", "events")
        && !matches!(
            kind.group.as_str(),
            "admissionregistration.k8s.io"
                | "apiregistration.k8s.io"
                | "coordination.k8s.io"
                | "node.k8s.io"
                | "policy"
        )
}

/// Validates `generateName` with the rule for names. Upstream: `maskTrailingDash`.
pub(crate) fn validate_generate_name(
    base: &FieldRef<'_>,
    rule: impl Fn(&str) -> Vec<String>,
    errors: &mut FieldErrors,
) {
    let mut masked = base.text().to_owned();
    // A trailing dash is valid, because a suffix will follow it. Kubernetes also ignores the character before it.
    if masked.len() > 1 && masked.ends_with('-') {
        masked.pop();
        masked.pop();
        masked.push('a');
    }
    if !masked.is_empty() {
        errors.extend(rule(&masked).into_iter().map(|message| base.invalid(message)));
    }
}

fn validate_name(kind: &Kind, metadata: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let base = metadata.field("generateName");
    if old.is_none_or(|old| meta::text(old.value, &["metadata", "generateName"]) != base.text()) {
        validate_generate_name(&base, |name| kind.check_name(name), errors);
    }
    let name = metadata.field("name");
    if name.is_empty() {
        errors.push(name.required("name or generateName is required"));
        return;
    }
    errors.extend(kind.check_name(name.text()).into_iter().map(|message| name.invalid(message)));
}

fn validate_namespace(kind: &Kind, metadata: &FieldRef<'_>, errors: &mut FieldErrors) {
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

fn validate_owner_references(at: &FieldRef<'_>, errors: &mut FieldErrors) {
    let mut controller: Option<String> = None;
    for owner in at.items() {
        // The paths of these errors have no index.
        let fields = FieldRef::new(at.path.as_str(), owner.value);
        let api_version = fields.field("apiVersion");
        let version = api_version.text().split_once('/').map_or(api_version.text(), |(_, version)| version);
        if version.is_empty() || version.contains('/') {
            errors.push(api_version.invalid_value(api_version.text(), "version must not be empty"));
        }
        for field in ["kind", "name", "uid"].map(|name| fields.field(name)) {
            if field.is_empty() {
                errors.push(field.invalid_value("", "must not be empty"));
            }
        }
        if matches!(api_version.text(), "v1" | "/v1") && fields.field("kind").text() == "Event" {
            errors.push(fields.invalid("/v1, Kind=Event is disallowed from being an owner"));
        }
        if owner.field("controller").bool() {
            let this = format!("{}/{}", owner.field("kind").text(), owner.field("name").text());
            if let Some(first) = &controller {
                errors.push(at.invalid(format!(
                    "Only one reference can have Controller set to true. Found \"true\" in references for {first} and {this}"
                )));
            }
            controller.get_or_insert(this);
        }
    }
}

/// Validates that a finalizer is a standard one or has a domain prefix, and reports an error at `at`.
pub(crate) fn validate_finalizer_domain(name: &str, at: &FieldRef<'_>, errors: &mut FieldErrors) {
    if !name.contains('/') && !STANDARD_FINALIZERS.contains(&name) {
        errors.push(at.invalid_value(name, "name is neither a standard finalizer name nor is it fully qualified"));
    }
}

fn validate_finalizers(at: &FieldRef<'_>, requires_domain: bool, errors: &mut FieldErrors) {
    for finalizer in at.items() {
        let text = finalizer.text();
        errors.extend(names::qualified_name(text).into_iter().map(|message| at.invalid_value(text, message)));
        if requires_domain {
            validate_finalizer_domain(text, &finalizer, errors);
        }
    }
    let has = |name: &str| at.items().any(|finalizer| finalizer.text() == name);
    if has("orphan") && has("foregroundDeletion") {
        errors.push(at.invalid("finalizer orphan and foregroundDeletion cannot be both set"));
    }
}

fn validate_update(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    if old.field("deletionTimestamp").is_set() {
        let before: BTreeSet<&str> = old.field("finalizers").items().map(|f| f.value.as_str().unwrap_or("")).collect();
        let finalizers = new.field("finalizers");
        let added: BTreeSet<&str> = finalizers.items().map(|f| f.text()).filter(|f| !before.contains(f)).collect();
        if !added.is_empty() {
            let added = added.iter().map(|name| format!("{name:?}")).collect::<Vec<_>>().join(", ");
            let added = format!("[]string{{{added}}}");
            errors.push(finalizers.forbidden(format!(
                "no new finalizers can be added if the object is being deleted, found new finalizers {added}"
            )));
        }
    }
    for field in ["name", "namespace", "uid", "creationTimestamp"] {
        new.field(field).immutable(&old.field(field), errors);
    }
    for field in ["deletionTimestamp", "deletionGracePeriodSeconds"] {
        if new.field(field).is_set() && !old.field(field).is_set() {
            errors.push(new.field(field).invalid("field is immutable"));
        }
    }
}
