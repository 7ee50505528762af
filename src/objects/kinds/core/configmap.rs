//! ConfigMap: text and binary data by key, at most 1 MiB in total, optionally immutable.

use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::Value;

use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, TableColumn, table};
use crate::{FieldErrorType, FieldErrors, FieldRef, meta, names};

/// Maximum total size of the values of a ConfigMap or Secret, in bytes.
pub(crate) const MAX_DATA_BYTES: usize = 1024 * 1024;

static COLUMNS: &[TableColumn] =
    &[table::NAME, table::column("Data", "string", 0, "Number of keys in data and binaryData."), table::AGE];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    kind: "ConfigMap",
    plural: "configmaps",
    singular: "configmap",
    short_names: &["cm"],
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<ConfigMap>(),
        create: drop_empty_binary_data,
        update: |new, old, _| {
            // Kubernetes takes an empty `binaryData` for a change, so validation must see it.
            if old["immutable"] != true || old.get("binaryData").is_some() {
                drop_empty_binary_data(new);
            }
        },
        validate,
        row: |object, now| {
            let keys = |field| meta::at(object, &[field]).and_then(Value::as_object).map_or(0, serde_json::Map::len);
            vec![table::name(object), (keys("data") + keys("binaryData")).into(), table::age(object, now)]
        },
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn drop_empty_binary_data(object: &mut Value) {
    if meta::is_empty(&object["binaryData"]) {
        meta::remove(object, &["binaryData"]);
    }
}

fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let data = new.field("data");
    let binary = new.field("binaryData");
    let mut bytes = 0;
    for (key, value) in data.entries() {
        errors.extend(names::config_key(key).into_iter().map(|message| value.invalid_value(key, message)));
        if binary.value.get(key).is_some() {
            errors.push(value.invalid_value(key, "duplicate of key present in binaryData"));
        }
        bytes += value.text().len();
    }
    for (key, value) in binary.entries() {
        errors.extend(names::config_key(key).into_iter().map(|message| value.invalid_value(key, message)));
        bytes += decoded_length(value.text());
    }
    if bytes > MAX_DATA_BYTES {
        errors.push(FieldRef::new("[]", new.value).too_long(MAX_DATA_BYTES));
    }
    if let Some(old) = old {
        validate_immutable_data(new, old, &["data", "binaryData"], errors);
        let is_added_empty = binary.value.is_object() && binary.is_empty() && old.field("binaryData").value.is_null();
        if old.field("immutable").bool() && is_added_empty {
            errors.push(binary.forbidden("field is immutable when `immutable` is set"));
        }
    }
}

/// Returns the decoded length of base64 text, in bytes.
pub(crate) fn decoded_length(text: &str) -> usize {
    text.trim_end_matches('=').len() * 3 / 4
}

/// Validates that neither the data nor the `immutable` flag changes once the flag is set.
pub(crate) fn validate_immutable_data(new: &FieldRef<'_>, old: &FieldRef<'_>, data: &[&str], errors: &mut FieldErrors) {
    if !old.field("immutable").bool() {
        return;
    }
    let immutable = new.field("immutable");
    if !immutable.bool() {
        errors.push(immutable.error(FieldErrorType::Forbidden, "field is immutable when `immutable` is set"));
    }
    for field in data {
        let new = new.field(field);
        let old = old.field(field);
        if new.value != old.value && !(new.is_empty() && old.is_empty()) {
            errors.push(new.forbidden("field is immutable when `immutable` is set"));
        }
    }
}
