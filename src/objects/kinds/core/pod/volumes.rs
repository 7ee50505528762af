//! Validation of the volumes of a pod spec.

use std::collections::BTreeSet;

use super::validate::{
    validate_field_ref, validate_non_negative_quantity, validate_resource_field_ref, validate_unique_name,
};
use crate::{FieldErrors, JsonFieldPathAndValue};

const HOST_PATH_TYPES: &[&str] =
    &["", "BlockDevice", "CharDevice", "Directory", "DirectoryOrCreate", "File", "FileOrCreate", "Socket"];
/// Pod fields that a downward API volume may expose as files.
const FILE_FIELDS: &[&str] =
    &["metadata.annotations", "metadata.labels", "metadata.name", "metadata.namespace", "metadata.uid"];
const MAX_FILE_MODE: i64 = 0o777;
/// Minimum lifetime of a projected ServiceAccount token, in seconds.
const MIN_TOKEN_SECONDS: i64 = 600;
const MAX_TOKEN_SECONDS: i64 = 1 << 32;
const ONE_TYPE: &str = "may not specify more than 1 volume type";

pub(super) fn validate(volumes: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    let mut seen = BTreeSet::new();
    for volume in volumes.items() {
        validate_unique_name(&volume, &mut seen, errors);
        let sources: Vec<JsonFieldPathAndValue<'_>> =
            sources(&volume).filter(|(key, _)| *key != "name").map(|(_, at)| at).collect();
        for extra in sources.iter().skip(1) {
            errors.push(extra.forbidden(ONE_TYPE));
        }
        if let Some(source) = sources.first() {
            validate_source(source, errors);
        }
    }
}

/// Iterates over the fields of a volume or projection with their names.
fn sources<'a>(at: &JsonFieldPathAndValue<'a>) -> impl Iterator<Item = (&'a str, JsonFieldPathAndValue<'a>)> {
    let members = at.value.as_object().into_iter().flatten();
    members.map(|(key, _)| (key.as_str(), at.field(key)))
}

fn validate_source(source: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    let kind = source.path.rsplit('.').next().unwrap_or("").to_owned();
    match kind.as_str() {
        "hostPath" => {
            let path = source.field("path");
            if path.is_empty() {
                errors.push(path.required(""));
            }
            validate_no_backsteps(&path, errors);
            let kind = source.field("type");
            if !HOST_PATH_TYPES.contains(&kind.text()) {
                errors.push(kind.unsupported(HOST_PATH_TYPES));
            }
        }
        "emptyDir" => {
            source.field("medium").one_of(&["Memory"], false, errors);
            let limit = source.field("sizeLimit");
            if limit.is_set() {
                validate_non_negative_quantity(&limit, errors);
            }
        }
        "configMap" | "secret" => {
            require_name(&source.field(if kind == "secret" { "secretName" } else { "name" }), errors);
            validate_file_mode(&source.field("defaultMode"), errors);
            validate_key_items(source, errors);
        }
        "downwardAPI" => {
            validate_file_mode(&source.field("defaultMode"), errors);
            validate_downward_api_items(source, errors);
        }
        "persistentVolumeClaim" => require_name(&source.field("claimName"), errors),
        "image" => {
            source.field("pullPolicy").one_of(&["Always", "IfNotPresent", "Never"], true, errors);
            require_name(&source.field("reference"), errors);
        }
        "projected" => {
            validate_file_mode(&source.field("defaultMode"), errors);
            validate_projections(source, errors);
        }
        _ => {}
    }
}

fn require_name(name: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    if name.is_empty() {
        errors.push(name.required(""));
    }
}

/// Validates the sources of a projected volume. No two of them may write the same file.
fn validate_projections(projected: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    let mut paths = BTreeSet::new();
    for entry in projected.field("sources").items() {
        for (number, (kind, source)) in sources(&entry).enumerate() {
            if number > 0 {
                errors.push(entry.forbidden(ONE_TYPE));
            }
            let files: Vec<JsonFieldPathAndValue<'_>> = match kind {
                "configMap" | "secret" => {
                    require_name(&source.field("name"), errors);
                    validate_key_items(&source, errors);
                    source.field("items").items().map(|item| item.field("path")).collect()
                }
                "downwardAPI" => {
                    validate_downward_api_items(&source, errors);
                    source.field("items").items().map(|item| item.field("path")).collect()
                }
                "serviceAccountToken" => {
                    validate_token_projection(&source, errors);
                    vec![source.field("path")]
                }
                _ => Vec::new(),
            };
            for path in files.iter().filter(|path| !path.is_empty()) {
                if !paths.insert(path.text()) {
                    errors.push(path.invalid("conflicting duplicate paths"));
                }
            }
        }
    }
}

fn validate_token_projection(source: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    let seconds = source.field("expirationSeconds");
    match seconds.int().unwrap_or(0) {
        ..MIN_TOKEN_SECONDS => errors.push(seconds.invalid("may not specify a duration less than 10 minutes")),
        MIN_TOKEN_SECONDS..=MAX_TOKEN_SECONDS => {}
        _ => errors.push(seconds.invalid("may not specify a duration larger than 2^32 seconds")),
    }
    validate_file_path(&source.field("path"), errors);
}

/// Validates the key-to-path items of a ConfigMap or Secret volume.
fn validate_key_items(source: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    for item in source.field("items").items() {
        require_name(&item.field("key"), errors);
        validate_file_path(&item.field("path"), errors);
        validate_file_mode(&item.field("mode"), errors);
    }
}

/// Validates the items of a downward API volume.
fn validate_downward_api_items(source: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    for item in source.field("items").items() {
        validate_file_path(&item.field("path"), errors);
        validate_file_mode(&item.field("mode"), errors);
        let (field, resource) = (item.field("fieldRef"), item.field("resourceFieldRef"));
        match (field.is_set(), resource.is_set()) {
            (true, true) => {
                errors.push(
                    item.invalid_value("resource", "fieldRef and resourceFieldRef can not be specified simultaneously"),
                );
            }
            (false, false) => errors.push(item.required("one of fieldRef and resourceFieldRef is required")),
            (true, false) => validate_field_ref(&field, FILE_FIELDS, errors),
            (false, true) => validate_resource_field_ref(&resource, true, errors),
        }
    }
}

fn validate_file_path(path: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    if path.is_empty() {
        errors.push(path.required(""));
    }
    validate_descending_path(path, errors);
}

/// Validates that a path is relative and contains no `..`. Upstream: `validateLocalDescendingPath`.
pub(super) fn validate_descending_path(path: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    if path.text().starts_with('/') {
        errors.push(path.invalid("must be a relative path"));
    }
    validate_no_backsteps(path, errors);
}

fn validate_no_backsteps(path: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    if path.text().split('/').any(|part| part == "..") {
        errors.push(path.invalid("must not contain '..'"));
    }
}

fn validate_file_mode(mode: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    if mode.int().is_some_and(|mode| !(0..=MAX_FILE_MODE).contains(&mode)) {
        errors.push(mode.invalid("must be a number between 0 and 0777 (octal), both inclusive"));
    }
}
