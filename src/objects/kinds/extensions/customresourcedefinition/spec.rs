//! Validation of a CustomResourceDefinition's spec, apart from the content of its schemas.
//!
//! Kubernetes validates an internal form of the spec, in which a setting that all versions share is moved to the top
//! level. The field paths of errors follow that form, for example `spec.validation.openAPIV3Schema`.

use std::collections::BTreeSet;

use base64::Engine as _;
use serde_json::Value;

use super::schema::SchemaChecker;
use crate::kinds::admission::client_config::{validate_client_config, validate_review_versions};
use crate::{FieldErrors, FieldRef, ServedKindSet, meta, names};

const MAX_SELECTABLE_FIELDS: usize = 8;
const MAX_DEPRECATION_WARNING_BYTES: usize = 256;
/// Maximum number of versions. Each served version has its own routes and discovery documents on every master.
const MAX_VERSIONS: usize = 100;
/// Limit on the fields in a path of the `/scale` subresource. A write creates one nested object for each.
const MAX_SCALE_PATH_FIELDS: usize = 64;
const COLUMN_TYPES: &[&str] = &["boolean", "date", "integer", "number", "string"];
const COLUMN_FORMATS: &[&str] = &["byte", "date", "date-time", "double", "float", "int32", "int64", "password"];

/// Validates a new or changed spec. `old` is the whole stored definition.
pub(super) fn validate(spec: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    validate_group(spec, errors);
    spec.field("scope").one_of(&["Cluster", "Namespaced"], true, errors);
    let versions = spec.field("versions");
    if versions.len() > MAX_VERSIONS {
        return versions.max_items(MAX_VERSIONS, errors);
    }
    validate_versions(&versions, errors);
    for name in ["plural", "singular", "kind", "listKind"].map(|name| spec.fields(&["names", name])) {
        if name.is_empty() {
            errors.push(name.required(""));
        }
    }
    validate_names(&spec.field("names"), errors);
    validate_version_settings(spec, old, errors);
    let is_established = old.is_some_and(|old| {
        let conditions = meta::list(old.value, &["status", "conditions"]);
        conditions.iter().any(|condition| condition["type"] == "Established" && condition["status"] == "True")
    });
    validate_conversion(spec, old.filter(|_| is_established), errors);
    let Some(old) = old.map(|old| old.field("spec")) else { return };
    if is_established {
        spec.field("scope").immutable(&old.field("scope"), errors);
        spec.fields(&["names", "kind"]).immutable(&old.fields(&["names", "kind"]), errors);
    }
    spec.field("group").immutable(&old.field("group"), errors);
    spec.fields(&["names", "plural"]).immutable(&old.fields(&["names", "plural"]), errors);
}

fn validate_group(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let group = spec.field("group");
    let plural = spec.fields(&["names", "plural"]);
    let messages = names::subdomain(group.text());
    if group.is_empty() {
        errors.push(group.required(""));
    } else if !messages.is_empty() {
        errors.push(group.invalid(messages.join(",")));
    } else if !group.text().contains('.') {
        errors.push(group.invalid("should be a domain with at least one dot"));
    } else if crate::is_internal_group(group.text()) {
        errors.push(group.invalid("is reserved for the cluster's own records"));
    } else if is_builtin_resource(group.text(), plural.text()) {
        // Deleting such a definition would delete the built-in objects, which have the same keys.
        errors.push(plural.invalid(format!("is the name of a built-in resource in {}", group.text())));
    }
}

fn is_builtin_resource(group: &str, plural: &str) -> bool {
    let kinds = ServedKindSet::builtin();
    kinds.by_resource(group, plural).is_some()
        || kinds.served_versions().any(|served| (served.group, served.plural) == (group, plural))
        || kinds.reviews().any(|review| (review.group, review.plural) == (group, plural))
}

fn validate_label(name: &FieldRef<'_>, errors: &mut FieldErrors) {
    let messages = names::dns1035_label(name.text());
    if !messages.is_empty() {
        errors.push(name.invalid_value(name.text(), messages.join(",")));
    }
}

/// Validates the names that are set in `spec.names` or `status.acceptedNames`.
pub(super) fn validate_names(at: &FieldRef<'_>, errors: &mut FieldErrors) {
    for name in [at.field("plural"), at.field("singular")].iter().filter(|name| !name.is_empty()) {
        validate_label(name, errors);
    }
    let kind = at.field("kind");
    let list_kind = at.field("listKind");
    for name in [&kind, &list_kind].into_iter().filter(|name| !name.is_empty()) {
        errors.extend(names::kind(name.text()).map(|message| name.invalid(message)));
    }
    at.field("shortNames").items().for_each(|name| validate_label(&name, errors));
    if !kind.is_empty() && kind.text() == list_kind.text() {
        errors.push(list_kind.invalid("kind and listKind may not be the same"));
    }
    at.field("categories").items().for_each(|name| validate_label(&name, errors));
}

fn validate_versions(versions: &FieldRef<'_>, errors: &mut FieldErrors) {
    let schemas = versions.items().map(|version| version.fields(&["schema", "openAPIV3Schema"]));
    errors.extend(schemas.filter(|schema| !schema.is_set()).map(|schema| schema.required("")));
    for version in versions.items() {
        validate_label(&version.field("name"), errors);
        validate_deprecation_warning(&version, errors);
    }
    let names: BTreeSet<&str> = versions.items().map(|version| version.field("name").text()).collect();
    if names.len() < versions.len() {
        errors.push(versions.invalid("must contain unique version names"));
    }
    if versions.items().filter(|version| version.field("storage").bool()).count() != 1 {
        errors.push(versions.invalid("must have exactly one version marked as storage version"));
    }
    if let Some(first) = versions.items().next().map(|version| version.field("name")).filter(|name| !name.is_empty()) {
        validate_label(&FieldRef::new("spec.version", first.value), errors);
    }
}

fn validate_deprecation_warning(version: &FieldRef<'_>, errors: &mut FieldErrors) {
    let warning = version.field("deprecationWarning");
    let Some(text) = warning.value.as_str() else { return };
    if !version.field("deprecated").bool() {
        return errors.push(warning.invalid("can only be set for deprecated versions"));
    }
    if text.len() > MAX_DEPRECATION_WARNING_BYTES {
        errors.push(warning.invalid(format!("must be <= {MAX_DEPRECATION_WARNING_BYTES} characters long")));
    }
    if text.is_empty() {
        errors.push(warning.invalid("must not be an empty string"));
    }
    if let Some(index) = text.find(|c: char| c.is_control() || (c.is_whitespace() && c != ' ')) {
        errors.push(warning.invalid(format!(
            "must only contain printable UTF-8 characters; non-printable character found at index {index}"
        )));
    }
}

/// Returns the field `name` of each version, or only one value at `spec.<shared_name>` if all versions agree.
fn version_settings<'a>(spec: &FieldRef<'a>, name: &str, shared_name: &str) -> Vec<FieldRef<'a>> {
    let all: Vec<FieldRef<'a>> = spec.field("versions").items().map(|version| version.field(name)).collect();
    match all.split_first() {
        Some((first, rest)) if rest.iter().all(|other| other.value == first.value) => {
            vec![FieldRef::new(format!("{}.{shared_name}", spec.path), first.value)]
        }
        _ => all,
    }
}

/// Validates the schemas, subresources, printer columns and selectable fields of all versions.
fn validate_version_settings(spec: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let versions = meta::list(spec.value, &["versions"]);
    let old_versions = old.map(|old| meta::list(old.value, &["spec", "versions"])).unwrap_or_default();
    let old_schemas: Vec<&Value> = old_versions.iter().map(|version| &version["schema"]["openAPIV3Schema"]).collect();
    let has_status = |version: &Value| meta::at(version, &["subresources", "status"]).is_some();
    let schemas = version_settings(spec, "schema", "validation");
    let mut checker = SchemaChecker::default();
    for (schema, version) in schemas.iter().zip(versions) {
        let has_status = if schemas.len() == 1 { versions.iter().any(has_status) } else { has_status(version) };
        checker.validate(&schema.field("openAPIV3Schema"), has_status, &old_schemas, errors);
    }
    for subresources in version_settings(spec, "subresources", "subresources") {
        validate_scale(&subresources.field("scale"), errors);
    }
    for columns in version_settings(spec, "additionalPrinterColumns", "additionalPrinterColumns") {
        columns.items().for_each(|column| validate_column(&column, errors));
    }
    let selectable = version_settings(spec, "selectableFields", "selectableFields");
    let distinct = selectable.len().max(schemas.len());
    for (fields, version) in selectable.iter().cycle().zip(versions).take(distinct) {
        validate_selectable_fields(fields, &version["schema"]["openAPIV3Schema"], errors);
    }
}

fn validate_scale(scale: &FieldRef<'_>, errors: &mut FieldErrors) {
    if !scale.is_set() {
        return;
    }
    for (name, prefixes, place) in [
        ("specReplicasPath", &[".spec."][..], ".spec"),
        ("statusReplicasPath", &[".status."][..], ".status"),
        ("labelSelectorPath", &[".spec.", ".status."][..], "either .spec or .status"),
    ] {
        let path = scale.field(name);
        if path.is_empty() {
            errors.extend((name != "labelSelectorPath").then(|| path.required("")));
        } else if !path.text().starts_with('.') {
            errors.push(path.invalid("must be a simple json path starting with ."));
        } else if !prefixes.iter().any(|prefix| path.text().starts_with(prefix)) {
            errors.push(path.invalid(format!("should be a json path under {place}")));
        } else if path.text().split('.').count() > MAX_SCALE_PATH_FIELDS {
            errors.push(path.invalid(format!("must have fewer than {MAX_SCALE_PATH_FIELDS} fields")));
        }
    }
}

fn validate_column(column: &FieldRef<'_>, errors: &mut FieldErrors) {
    let name = column.field("name");
    let cell_type = column.field("type");
    let format = column.field("format");
    let one_of = |allowed: &[&str]| format!("must be one of {}", allowed.join(","));
    if name.is_empty() {
        errors.push(name.required(""));
    }
    if cell_type.is_empty() {
        errors.push(cell_type.required(one_of(COLUMN_TYPES)));
    } else if !COLUMN_TYPES.contains(&cell_type.text()) {
        errors.push(cell_type.invalid(one_of(COLUMN_TYPES)));
    }
    if !format.is_empty() && !COLUMN_FORMATS.contains(&format.text()) {
        errors.push(format.invalid(one_of(COLUMN_FORMATS)));
    }
    let path = FieldRef::new(format!("{}.JSONPath", column.path), &column.value["jsonPath"]);
    if path.is_empty() {
        errors.push(path.required(""));
    } else if !path.text().starts_with('.') {
        errors.push(path.invalid("must be a simple json path starting with ."));
    }
}

fn validate_selectable_fields(fields: &FieldRef<'_>, schema: &Value, errors: &mut FieldErrors) {
    let mut seen = BTreeSet::new();
    for path in fields.items().map(|field| field.field("jsonPath")) {
        let text = path.text();
        let found = text.split('.').skip(1).try_fold(schema, |schema, name| match schema.get("properties") {
            Some(properties) => properties.get(name),
            None => schema.get("additionalProperties").filter(|entries| entries.is_object()),
        });
        let invalid_path = |reason: &str| path.invalid(format!("is an invalid path: {reason}"));
        match found {
            _ if text.is_empty() => errors.push(path.required("")),
            _ if !text.starts_with(['.', '[']) => {
                let token = text.split(['.', '[', ']']).next().unwrap_or_default();
                errors.push(invalid_path(&format!("expected [ or . but got: {token}")));
            }
            _ if text.contains('[') => errors.push(invalid_path("array notation is not allowed")),
            _ if text.ends_with('.') => errors.push(invalid_path("unexpected end of JSON path")),
            None => errors.push(invalid_path("does not refer to a valid field")),
            Some(found) => {
                if text.split('.').nth(1) == Some("metadata") {
                    errors.push(path.invalid("must not point to fields in metadata"));
                }
                if !matches!(meta::text(found, &["type"]), "string" | "boolean" | "integer") {
                    errors.push(path.invalid(
                        "must point to a field of type string, boolean or integer. Enum string fields and strings \
                         with formats are allowed.",
                    ));
                }
                if !seen.insert(text) {
                    errors.push(path.duplicate(text));
                }
            }
        }
    }
    if seen.len() > MAX_SELECTABLE_FIELDS {
        fields.max_items(MAX_SELECTABLE_FIELDS, errors);
    }
}

/// Validates `spec.conversion`. `established` is the stored definition if it is established.
fn validate_conversion(spec: &FieldRef<'_>, established: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    const ONLY_FOR_WEBHOOK: &str = "should not be set when strategy is not set to Webhook";
    let conversion = spec.field("conversion");
    let strategy = conversion.field("strategy");
    let webhook = &conversion.value["webhook"];
    let config = FieldRef::new("spec.conversion.webhookClientConfig", &webhook["clientConfig"]);
    let versions = FieldRef::new("spec.conversion.conversionReviewVersions", &webhook["conversionReviewVersions"]);
    strategy.one_of(&["None", "Webhook"], conversion.is_set(), errors);
    if strategy.text() != "Webhook" {
        errors.extend([config, versions].iter().filter(|at| at.is_set()).map(|at| at.forbidden(ONLY_FOR_WEBHOOK)));
        return;
    }
    if config.is_set() {
        validate_client_config(&config, errors);
    } else {
        errors.push(config.required("required when strategy is set to Webhook"));
    }
    // A new definition may have a placeholder, which a certificate injector replaces.
    let old_bundle = established.map(|old| old.fields(&["spec", "conversion", "webhook", "clientConfig", "caBundle"]));
    let bundle = config.field("caBundle");
    if old_bundle.is_some_and(|old| is_empty_or_pem(old.text())) && !is_empty_or_pem(bundle.text()) {
        errors.push(bundle.invalid("unable to load root certificates: unable to parse bytes as PEM block"));
    }
    if versions.is_empty() {
        errors.push(versions.required(""));
    } else {
        validate_review_versions(&versions, errors);
    }
}

fn is_empty_or_pem(bundle: &str) -> bool {
    let is_pem = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).contains("-----BEGIN CERTIFICATE-----");
    bundle.is_empty() || base64::engine::general_purpose::STANDARD.decode(bundle).is_ok_and(is_pem)
}
