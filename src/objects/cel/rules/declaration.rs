//! The CEL type of an OpenAPI schema, and the conversion of JSON to a value of that type. Upstream:
//! `SchemaDeclType` and `UnstructuredToVal`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ::cel::Value;
use base64::Engine;
use serde_json::Value as Json;

use crate::cel::library;
use crate::cel::types::{CelType, ObjectType, ValueDeclaration};
use crate::cel::value::{self, ListSemantics, MapOrigin};
use crate::crd::formats;
use crate::meta;

/// The size of the largest request, in bytes. It bounds every value whose schema gives no limit.
pub(super) const MAX_REQUEST_BYTES: u64 = 3 << 20;
/// The maximum size of a value without its quotes or brackets, in bytes.
const MAX_CONTENT_BYTES: u64 = MAX_REQUEST_BYTES - 2;
/// The maximum size of `apiVersion`, `kind` and the name of an object, in bytes.
const MAX_NAME_BYTES: u64 = 253;

/// Returns the limit that a keyword such as `maxItems` sets.
pub(super) fn limit(schema: &Json, keyword: &str) -> Option<u64> {
    schema[keyword].as_i64().map(|limit| limit.max(0).unsigned_abs())
}

/// Returns the schemas of an object's fields.
pub(super) fn properties(schema: &Json) -> impl Iterator<Item = (&String, &Json)> {
    schema["properties"].as_object().into_iter().flatten()
}

/// Returns the schema of a list's items or a map's values, if there is one.
pub(super) fn element(schema: &Json) -> Option<&Json> {
    [&schema["items"], &schema["additionalProperties"]].into_iter().find(|element| element.is_object())
}

/// Returns how a list is compared.
pub(super) fn list_semantics(schema: &Json) -> ListSemantics {
    match meta::text(schema, &["x-kubernetes-list-type"]) {
        "set" => ListSemantics::Set,
        "map" => {
            let keys = meta::list(schema, &["x-kubernetes-list-map-keys"]).iter().filter_map(Json::as_str);
            ListSemantics::Map(keys.map(str::to_owned).collect())
        }
        _ => ListSemantics::Atomic,
    }
}

fn sized(ty: CelType, max_size: u64, min_json_bytes: u64) -> ValueDeclaration {
    ValueDeclaration { max_size, min_json_bytes, ..ValueDeclaration::new(ty) }
}

/// Returns the declaration of the values of a schema. The root of a resource also has `apiVersion`, `kind` and a name.
pub(in crate::cel) fn declare(schema: &Json, is_root: bool) -> Arc<ValueDeclaration> {
    let is_resource = is_root || schema["x-kubernetes-embedded-resource"] == true;
    let element = element(schema).map(|element| declare(element, false));
    Arc::new(match (meta::text(schema, &["type"]), element) {
        _ if schema["x-kubernetes-int-or-string"] == true => {
            sized(CelType::Dyn, limit(schema, "maxLength").map_or(MAX_CONTENT_BYTES, |max| max.saturating_mul(4)), 1)
        }
        ("boolean", _) => sized(CelType::Bool, 0, 4),
        ("integer", _) => sized(CelType::Int, 0, 1),
        ("number", _) => sized(CelType::Double, 0, 1),
        ("string", _) => declare_string(schema),
        ("array", Some(item)) => {
            let max_items = limit(schema, "maxItems").unwrap_or(MAX_CONTENT_BYTES / (item.min_json_bytes + 1));
            let list = sized(CelType::list(item.ty.clone()), max_items, 2);
            ValueDeclaration { element: Some(item), list_semantics: list_semantics(schema), ..list }
        }
        ("object", Some(entry)) if !is_resource => {
            // An entry also has a key, quotes, a colon and a comma.
            let max_entries = limit(schema, "maxProperties").unwrap_or(MAX_CONTENT_BYTES / (entry.min_json_bytes + 6));
            let map = sized(CelType::map(CelType::String, entry.ty.clone()), max_entries, 2);
            ValueDeclaration { element: Some(entry), ..map }
        }
        ("object", _) => declare_object(schema, is_resource),
        _ => ValueDeclaration::new(CelType::Dyn),
    })
}

fn declare_string(schema: &Json) -> ValueDeclaration {
    let max_length = limit(schema, "maxLength");
    match meta::text(schema, &["format"]) {
        "byte" => sized(CelType::Bytes, max_length.unwrap_or(MAX_CONTENT_BYTES), 2),
        "duration" => sized(CelType::Duration, 32, 3),
        "date" => sized(CelType::Timestamp, 12, 12),
        "date-time" => sized(CelType::Timestamp, 32, 21),
        _ => {
            let allowed = meta::list(schema, &["enum"]).iter().map(|allowed| allowed.as_str().map_or(0, str::len));
            // `maxLength` counts code points, which have up to four bytes.
            let max_bytes = max_length.map(|max| max.saturating_mul(4)).or(allowed.max().map(|max| max as u64));
            sized(CelType::String, max_bytes.unwrap_or(MAX_CONTENT_BYTES), 2)
        }
    }
}

type ObjectFields = BTreeMap<String, Arc<ValueDeclaration>>;

fn declare_object(schema: &Json, is_resource: bool) -> ValueDeclaration {
    let required: BTreeSet<_> = meta::list(schema, &["required"]).iter().filter_map(Json::as_str).collect();
    let mut fields = ObjectFields::new();
    let mut min_json_bytes = 2;
    // Expressions cannot see a field that has no type.
    let has_type = |field: &Json| field["type"].is_string() || field["x-kubernetes-int-or-string"] == true;
    for (name, field) in properties(schema).filter(|(_, field)| has_type(field)) {
        let declaration = declare(field, false);
        if required.contains(name.as_str()) && field["default"].is_null() {
            min_json_bytes += name.len() as u64 + declaration.min_json_bytes + 4;
        }
        fields.insert(name.clone(), declaration);
    }
    if is_resource {
        let mut metadata = match fields.get("metadata").map(|metadata| &metadata.ty) {
            Some(CelType::Object(declared)) => declared.fields.clone().unwrap_or_default(),
            _ => ObjectFields::new(),
        };
        add_names(&mut metadata, ["name", "generateName"]);
        add_names(&mut fields, ["apiVersion", "kind"]);
        fields.insert("metadata".to_owned(), Arc::new(object(metadata, 2)));
    }
    object(fields, min_json_bytes)
}

fn add_names(fields: &mut ObjectFields, names: [&str; 2]) {
    for name in names {
        let declared = fields.get(name).map_or(MAX_NAME_BYTES, |declared| declared.max_size);
        fields.insert(name.to_owned(), Arc::new(sized(CelType::String, declared.min(MAX_NAME_BYTES), 2)));
    }
}

fn object(fields: ObjectFields, min_json_bytes: u64) -> ValueDeclaration {
    sized(CelType::Object(Arc::new(ObjectType { name: String::new(), fields: Some(fields) })), 0, min_json_bytes)
}

/// Converts JSON to a value of the declared type. What does not fit the type is converted as if it had no schema.
pub(super) fn convert(json: &Json, declaration: &ValueDeclaration) -> Value {
    let child = |name: &str, json: &Json| match declaration.child(name) {
        Some(child) => convert(json, child),
        None => value::from_json(json),
    };
    let converted = match (&declaration.ty, json) {
        (CelType::Object(_), Json::Object(fields)) => {
            // A field that is null is absent.
            let present = fields.iter().filter(|(_, field)| !field.is_null());
            let entries = present.map(|(name, field)| (name.as_str().into(), child(name, field)));
            Some(value::map(entries.collect(), MapOrigin::Schema))
        }
        (CelType::Map(..), Json::Object(entries)) => {
            let entries = entries.iter().map(|(key, entry)| (key.as_str().into(), child(key, entry)));
            Some(value::map(entries.collect(), MapOrigin::Map))
        }
        (CelType::List(_), Json::Array(items)) => {
            let items = items.iter().map(|item| child("", item));
            Some(value::list_with(items.collect(), declaration.list_semantics.clone()))
        }
        (CelType::Double, Json::Number(number)) => number.as_f64().map(Value::Float),
        (CelType::Int, Json::Number(number)) if number.is_f64() => {
            number.as_f64().and_then(crate::crd::exact_integer).map(Value::Int)
        }
        (CelType::Bytes, Json::String(text)) => {
            let engines = [base64::engine::general_purpose::STANDARD, base64::engine::general_purpose::URL_SAFE];
            engines.iter().find_map(|engine| engine.decode(text).ok()).map(|bytes| Value::Bytes(bytes.into()))
        }
        (CelType::Duration, Json::String(text)) => {
            formats::parse_duration(text).map(chrono::TimeDelta::nanoseconds).map(Value::Duration)
        }
        // A date, or a time without a zone, is in UTC.
        (CelType::Timestamp, Json::String(text)) => {
            ["", "T00:00:00Z", "Z"].iter().find_map(|suffix| library::parse_timestamp(&format!("{text}{suffix}")))
        }
        _ => None,
    };
    converted.unwrap_or_else(|| value::from_json(json))
}
