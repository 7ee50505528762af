//! Secret: binary data by key, with validation of the built-in Secret types. `stringData` is write-only.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::core::v1::Secret;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::configmap::{MAX_DATA_BYTES, decoded_length, validate_immutable_data};
use crate::kinds::validation::pem;
use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, TableColumn, table};
use crate::{FieldErrors, FieldRef, meta, names};

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column("Type", "string", 0, "Used to facilitate programmatic handling of secret data."),
    table::column("Data", "string", 0, "Number of keys in data."),
    table::AGE,
];

/// Keys of the header fields of a Secret. They are stored, so they never change.
pub mod secret_fields {
    /// The Secret's type.
    pub const TYPE: &str = "type";
}

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    kind: "Secret",
    plural: "secrets",
    singular: "secret",
    selectable_fields: &[secret_fields::TYPE],
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<Secret>(),
        default,
        validate,
        warnings,
        update: |new, old, _| {
            if meta::text(new, &["type"]).is_empty() {
                meta::copy(new, old, &["type"]);
            }
        },
        fields: |object, fields| {
            fields.insert(secret_fields::TYPE.into(), meta::text(object, &["type"]).into());
        },
        row: |object, now| {
            let keys = meta::at(object, &["data"]).and_then(Value::as_object).map_or(0, serde_json::Map::len);
            vec![table::name(object), meta::text(object, &["type"]).into(), keys.into(), table::age(object, now)]
        },
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn default(object: &mut Value) {
    if meta::text(object, &["type"]).is_empty() {
        meta::set(object, &["type"], "Opaque".into());
    }
    if let Some(Value::Object(strings)) = meta::remove(object, &["stringData"]) {
        for (key, value) in strings {
            let bytes = STANDARD.encode(value.as_str().unwrap_or(""));
            meta::set(object, &["data", &key], json!(bytes));
        }
    }
}

/// Data keys that each built-in Secret type requires.
const REQUIRED_KEYS: &[(&str, &[&str])] = &[
    ("kubernetes.io/dockercfg", &[".dockercfg"]),
    ("kubernetes.io/dockerconfigjson", &[".dockerconfigjson"]),
    ("kubernetes.io/tls", &["tls.crt", "tls.key"]),
];

fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let data = new.field("data");
    let mut bytes = 0;
    for (key, value) in data.entries() {
        errors.extend(names::config_key(key).into_iter().map(|message| value.invalid_value(key, message)));
        bytes += decoded_length(value.text());
    }
    if bytes > MAX_DATA_BYTES {
        errors.push(data.too_long(MAX_DATA_BYTES));
    }
    let kind = new.field("type").text();
    for (_, keys) in REQUIRED_KEYS.iter().filter(|(secret_type, _)| *secret_type == kind) {
        for key in keys.iter().filter(|key| data.value.get(**key).is_none()) {
            errors.push(data.key(key).required(""));
        }
    }
    match kind {
        "kubernetes.io/basic-auth" if ["username", "password"].iter().all(|key| data.value.get(*key).is_none()) => {
            errors.push(data.key("username").required(""));
            errors.push(data.key("password").required(""));
        }
        "kubernetes.io/service-account-token" => {
            let annotation = new.fields(&["metadata", "annotations"]).key("kubernetes.io/service-account.name");
            if annotation.is_empty() {
                errors.push(annotation.required(""));
            }
        }
        "kubernetes.io/ssh-auth" => {
            let key = data.key("ssh-privatekey");
            if key.is_empty() && old.is_none_or(|old| !key.is_set() || old.field("data").value != data.value) {
                errors.push(key.required(""));
            }
        }
        "kubernetes.io/dockercfg" => validate_docker_config(&data.key(".dockercfg"), errors),
        "kubernetes.io/dockerconfigjson" => validate_docker_config(&data.key(".dockerconfigjson"), errors),
        _ => {}
    }
    if let Some(old) = old {
        new.field("type").immutable(&old.field("type"), errors);
        validate_immutable_data(new, old, &["data"], errors);
    }
}

fn validate_docker_config(at: &FieldRef<'_>, errors: &mut FieldErrors) {
    // Skipping a value accepts invalid UTF-8 and unpaired surrogates in strings, as Go does.
    let json = STANDARD.decode(at.text()).ok().filter(|json| serde_json::from_slice::<IgnoredAny>(json).is_ok());
    let is_object_or_null = json.is_some_and(|json| matches!(json.trim_ascii(), [b'{', ..] | b"null"));
    if at.is_set() && !is_object_or_null {
        // The parser's message could quote the contents.
        errors.push(at.invalid_value("<secret contents redacted>", "must be a JSON object"));
    }
}

fn warnings(new: &Value, _old: Option<&Value>) -> Vec<String> {
    if meta::text(new, &["type"]) != "kubernetes.io/tls" {
        return Vec::new();
    }
    let [certificate, key] = ["tls.crt", "tls.key"].map(|key| meta::text(new, &["data", key]));
    pem::check_key_pair(certificate, key).err().map(|error| format!("tls: {error}")).into_iter().collect()
}
