//! What the volumes of a pod spec must say, with Kubernetes' messages.

use std::collections::BTreeSet;

use super::validate::{field_reference, quantity, resource_reference, unique_name};
use crate::{At, Errors};

const HOST_PATH_TYPES: &[&str] =
    &["", "BlockDevice", "CharDevice", "Directory", "DirectoryOrCreate", "File", "FileOrCreate", "Socket"];
/// What a file of a volume may say of its pod.
const FILE_FIELDS: &[&str] =
    &["metadata.annotations", "metadata.labels", "metadata.name", "metadata.namespace", "metadata.uid"];
const FILE_MODE_MAX: i64 = 0o777;
/// How long a token of a volume may last.
const TOKEN_SECONDS_MIN: i64 = 600;
const TOKEN_SECONDS_MAX: i64 = 1 << 32;
const ONE_TYPE: &str = "may not specify more than 1 volume type";

pub(super) fn validate(volumes: &At<'_>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for volume in volumes.items() {
        unique_name(&volume, &mut seen, errors);
        let sources: Vec<At<'_>> = sources(&volume).filter(|(key, _)| *key != "name").map(|(_, at)| at).collect();
        for extra in sources.iter().skip(1) {
            errors.push(extra.forbidden(ONE_TYPE));
        }
        if let Some(source) = sources.first() {
            validate_source(source, errors);
        }
    }
}

/// The members of an object, by name.
fn sources<'a>(at: &At<'a>) -> impl Iterator<Item = (&'a str, At<'a>)> {
    let members = at.value.as_object().into_iter().flatten();
    members.map(|(key, _)| (key.as_str(), at.field(key)))
}

fn validate_source(source: &At<'_>, errors: &mut Errors) {
    let kind = source.path.rsplit('.').next().unwrap_or("").to_owned();
    match kind.as_str() {
        "hostPath" => {
            let path = source.field("path");
            if path.is_empty() {
                errors.push(path.required(""));
            }
            no_backsteps(&path, errors);
            let kind = source.field("type");
            if !HOST_PATH_TYPES.contains(&kind.text()) {
                errors.push(kind.unsupported(HOST_PATH_TYPES));
            }
        }
        "emptyDir" => {
            source.field("medium").one_of(&["Memory"], false, errors);
            let limit = source.field("sizeLimit");
            if limit.is_set() {
                quantity(&limit, errors);
            }
        }
        "configMap" | "secret" => {
            named(&source.field(if kind == "secret" { "secretName" } else { "name" }), errors);
            file_mode(&source.field("defaultMode"), errors);
            keys(source, errors);
        }
        "downwardAPI" => {
            file_mode(&source.field("defaultMode"), errors);
            fields(source, errors);
        }
        "persistentVolumeClaim" => named(&source.field("claimName"), errors),
        "image" => {
            source.field("pullPolicy").one_of(&["Always", "IfNotPresent", "Never"], true, errors);
            named(&source.field("reference"), errors);
        }
        "projected" => {
            file_mode(&source.field("defaultMode"), errors);
            projections(source, errors);
        }
        _ => {}
    }
}

fn named(name: &At<'_>, errors: &mut Errors) {
    if name.is_empty() {
        errors.push(name.required(""));
    }
}

/// Several sources in one directory: no two may want the same file.
fn projections(projected: &At<'_>, errors: &mut Errors) {
    let mut paths = BTreeSet::new();
    for entry in projected.field("sources").items() {
        for (number, (kind, source)) in sources(&entry).enumerate() {
            if number > 0 {
                errors.push(entry.forbidden(ONE_TYPE));
            }
            let files: Vec<At<'_>> = match kind {
                "configMap" | "secret" => {
                    named(&source.field("name"), errors);
                    keys(&source, errors);
                    source.field("items").items().map(|item| item.field("path")).collect()
                }
                "downwardAPI" => {
                    fields(&source, errors);
                    source.field("items").items().map(|item| item.field("path")).collect()
                }
                "serviceAccountToken" => {
                    token(&source, errors);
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

fn token(source: &At<'_>, errors: &mut Errors) {
    let seconds = source.field("expirationSeconds");
    match seconds.int().unwrap_or(0) {
        ..TOKEN_SECONDS_MIN => errors.push(seconds.invalid("may not specify a duration less than 10 minutes")),
        TOKEN_SECONDS_MIN..=TOKEN_SECONDS_MAX => {}
        _ => errors.push(seconds.invalid("may not specify a duration larger than 2^32 seconds")),
    }
    file_path(&source.field("path"), errors);
}

/// Items of a ConfigMap or Secret.
fn keys(source: &At<'_>, errors: &mut Errors) {
    for item in source.field("items").items() {
        named(&item.field("key"), errors);
        file_path(&item.field("path"), errors);
        file_mode(&item.field("mode"), errors);
    }
}

/// Items that say something of the pod.
fn fields(source: &At<'_>, errors: &mut Errors) {
    for item in source.field("items").items() {
        file_path(&item.field("path"), errors);
        file_mode(&item.field("mode"), errors);
        let (field, resource) = (item.field("fieldRef"), item.field("resourceFieldRef"));
        match (field.is_set(), resource.is_set()) {
            (true, true) => {
                errors.push(
                    item.invalid_value("resource", "fieldRef and resourceFieldRef can not be specified simultaneously"),
                );
            }
            (false, false) => errors.push(item.required("one of fieldRef and resourceFieldRef is required")),
            (true, false) => field_reference(&field, FILE_FIELDS, errors),
            (false, true) => resource_reference(&resource, true, errors),
        }
    }
}

fn file_path(path: &At<'_>, errors: &mut Errors) {
    if path.is_empty() {
        errors.push(path.required(""));
    }
    descending(path, errors);
}

/// A path that stays below where it begins.
pub(super) fn descending(path: &At<'_>, errors: &mut Errors) {
    if path.text().starts_with('/') {
        errors.push(path.invalid("must be a relative path"));
    }
    no_backsteps(path, errors);
}

fn no_backsteps(path: &At<'_>, errors: &mut Errors) {
    if path.text().split('/').any(|part| part == "..") {
        errors.push(path.invalid("must not contain '..'"));
    }
}

fn file_mode(mode: &At<'_>, errors: &mut Errors) {
    if mode.int().is_some_and(|mode| !(0..=FILE_MODE_MAX).contains(&mode)) {
        errors.push(mode.invalid("must be a number between 0 and 0777 (octal), both inclusive"));
    }
}
