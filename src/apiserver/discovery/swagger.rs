//! Converts OpenAPI v3 paths and schemas to v2. kubectl before 1.29 requests only v2, and later versions fall back
//! to it before they report that a kind is not served.
//!
//! Go clients request the protobuf encoding, which uses gnostic's `openapi.v2` messages. Only the fields that this
//! server sets are encoded.

use prost::encoding::WireType;
use prost::encoding::{encode_key, encode_varint, string};
use serde_json::{Value, json};

/// The media type of OpenAPI v2 in protobuf. Clients also request it by an older name with `@`, which is not a valid
/// media type.
pub const PROTOBUF_MEDIA_TYPE: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";
const LEGACY_PROTOBUF_MEDIA_TYPE: &str = "application/com.github.proto-openapi.spec.v2@v1.0+protobuf";
/// Maximum size of a shared parameter of an aggregated API server that is copied into its operations, in bytes.
const MAX_SHARED_PARAMETER_BYTES: usize = 256;
/// Maximum number of parameters of one operation of an aggregated API server.
const MAX_PARAMETERS: usize = 32;

/// Returns whether an `Accept` header requests OpenAPI v2 in protobuf.
pub fn wants_protobuf(accept: &str) -> bool {
    accept.contains(PROTOBUF_MEDIA_TYPE) || accept.contains(LEGACY_PROTOBUF_MEDIA_TYPE)
}

/// Converts OpenAPI v3 operations, by path and method, to v2.
pub fn convert_paths(paths: &Value) -> Value {
    let convert = |item: &Value| -> Value {
        item.as_object().into_iter().flatten().map(|(verb, it)| (verb.clone(), convert_operation(it))).collect()
    };
    paths.as_object().into_iter().flatten().map(|(path, item)| (path.clone(), convert(item))).collect()
}

/// Converts the OpenAPI v3 schemas of built-in types, by name, to v2 definitions.
pub fn convert_schemas(schemas: &Value) -> Value {
    schemas.as_object().into_iter().flatten().map(|(name, schema)| (name.clone(), convert_schema(schema))).collect()
}

/// Replaces the references in the parameters of v2 paths by the `shared` parameters that they name, without their
/// descriptions. A reference that is unknown, or whose target is large, is dropped.
pub fn inline_parameters(paths: &mut Value, shared: &Value) {
    let mut shared = shared.as_object().cloned().unwrap_or_default();
    shared.retain(|_, parameter| {
        objects::meta::remove(parameter, &["description"]);
        parameter.to_string().len() <= MAX_SHARED_PARAMETER_BYTES
    });
    let inline = |owner: &mut Value| {
        let Some(Value::Array(parameters)) = owner.get_mut("parameters") else { return };
        let resolve = |parameter: &Value| match parameter["$ref"].as_str() {
            Some(reference) => shared.get(reference.trim_start_matches("#/parameters/")).cloned(),
            None => Some(parameter.clone()),
        };
        *parameters = parameters.iter().take(MAX_PARAMETERS).filter_map(resolve).collect();
    };
    for (_, item) in paths.as_object_mut().into_iter().flatten() {
        inline(item);
        item.as_object_mut().into_iter().flatten().for_each(|(_, operation)| inline(operation));
    }
}

/// Adds the names of the definitions that any part of a v2 document refers to.
pub fn collect_references<'a>(part: &'a Value, names: &mut Vec<&'a str>) {
    names.extend(part["$ref"].as_str().map(|reference| reference.trim_start_matches("#/definitions/")));
    match part {
        Value::Object(members) => members.values().for_each(|member| collect_references(member, names)),
        Value::Array(items) => items.iter().for_each(|item| collect_references(item, names)),
        _ => {}
    }
}

/// Converts an operation to v2, where a parameter has its type inline and the request body is a parameter.
fn convert_operation(source: &Value) -> Value {
    let mut out = source.clone();
    let mut parameters: Vec<Value> = Vec::new();
    for parameter in source["parameters"].as_array().into_iter().flatten() {
        parameters.push(json!({"name": parameter["name"], "in": parameter["in"], "type": parameter["schema"]["type"]}));
    }
    if let Some(map) = out.as_object_mut() {
        if let Some(body) = map.remove("requestBody") {
            parameters.push(json!({"name": "body", "in": "body", "required": true, "schema": {"type": "object"}}));
            let media = body["content"].as_object().into_iter().flatten().map(|(media, _)| media.clone());
            map.insert("consumes".into(), media.collect());
        }
        map.insert("parameters".into(), parameters.into());
    }
    out
}

fn convert_schema(source: &Value) -> Value {
    let mut out = source.clone();
    let Some(map) = out.as_object_mut() else { return out };
    // v3 wraps a reference that has a description in `allOf`; v2 puts `$ref` next to the description.
    if let Some(wrapped) = map.remove("allOf") {
        map.insert("$ref".into(), wrapped[0]["$ref"].clone());
    }
    if let Some(Value::String(reference)) = map.get_mut("$ref") {
        *reference = reference.replace("#/components/schemas/", "#/definitions/");
    }
    for member in ["items", "additionalProperties"] {
        if let Some(inner) = map.get_mut(member) {
            *inner = convert_schema(inner);
        }
    }
    for (_, property) in map.get_mut("properties").and_then(Value::as_object_mut).into_iter().flatten() {
        *property = convert_schema(property);
    }
    out
}

/// Encodes the fields `swagger` and `info` of a v2 document as protobuf.
pub fn encode_head(info: &Value) -> Vec<u8> {
    let info = ProtobufMessageBuilder::default().text(1, &info["title"]).text(2, &info["version"]);
    ProtobufMessageBuilder::default().text(1, &"2.0".into()).message(2, info).0
}

/// Encodes the field `paths` of a v2 document as protobuf.
pub fn encode_paths(paths: &Value) -> Vec<u8> {
    ProtobufMessageBuilder::default().message(8, ProtobufMessageBuilder::default().named(2, paths, encode_path)).0
}

/// Encodes the field `definitions` of a v2 document as protobuf.
pub fn encode_definitions(definitions: &Value) -> Vec<u8> {
    let definitions = ProtobufMessageBuilder::default().named(1, definitions, encode_schema);
    ProtobufMessageBuilder::default().message(9, definitions).0
}

fn encode_path(item: &Value) -> ProtobufMessageBuilder {
    let verbs = [("get", 2), ("put", 3), ("post", 4), ("delete", 5), ("patch", 8)];
    let there = verbs.iter().filter(|(verb, _)| item.get(*verb).is_some());
    there.fold(ProtobufMessageBuilder::default(), |out, (verb, tag)| out.message(*tag, encode_operation(&item[*verb])))
}

fn encode_operation(operation: &Value) -> ProtobufMessageBuilder {
    let mut out = ProtobufMessageBuilder::default().texts(7, &operation["consumes"]);
    for parameter in operation["parameters"].as_array().into_iter().flatten() {
        let inner = if parameter["in"] == "body" {
            let body = ProtobufMessageBuilder::default().text(2, &parameter["name"]).text(3, &parameter["in"]);
            ProtobufMessageBuilder::default().message(1, body.flag(4).message(5, encode_schema(&parameter["schema"])))
        } else {
            let query = ProtobufMessageBuilder::default()
                .text(2, &parameter["in"])
                .text(4, &parameter["name"])
                .text(6, &parameter["type"]);
            ProtobufMessageBuilder::default().message(2, ProtobufMessageBuilder::default().message(3, query))
        };
        out = out.message(8, ProtobufMessageBuilder::default().message(1, inner));
    }
    out.extensions(13, operation)
}

fn encode_schema(schema: &Value) -> ProtobufMessageBuilder {
    let mut out = ProtobufMessageBuilder::default()
        .text(1, &schema["$ref"])
        .text(2, &schema["format"])
        .text(4, &schema["description"]);
    out = out.texts(19, &schema["required"]);
    if schema["additionalProperties"].is_object() {
        let inner = encode_schema(&schema["additionalProperties"]);
        out = out.message(21, ProtobufMessageBuilder::default().message(1, inner));
    }
    if schema["type"].is_string() {
        out = out.message(22, ProtobufMessageBuilder::default().text(1, &schema["type"]));
    }
    if schema["items"].is_object() {
        out = out.message(23, ProtobufMessageBuilder::default().message(1, encode_schema(&schema["items"])));
    }
    if schema["properties"].is_object() {
        out = out.message(25, ProtobufMessageBuilder::default().named(1, &schema["properties"], encode_schema));
    }
    out.extensions(31, schema)
}

/// Builds the encoded bytes of a protobuf message, field by field.
#[derive(Default)]
struct ProtobufMessageBuilder(Vec<u8>);

impl ProtobufMessageBuilder {
    /// Appends a string field, unless the value is not a string.
    fn text(mut self, tag: u32, text: &Value) -> Self {
        if let Value::String(text) = text {
            string::encode(tag, text, &mut self.0);
        }
        self
    }

    fn texts(self, tag: u32, list: &Value) -> Self {
        list.as_array().into_iter().flatten().fold(self, |out, text| out.text(tag, text))
    }

    fn flag(mut self, tag: u32) -> Self {
        prost::encoding::bool::encode(tag, &true, &mut self.0);
        self
    }

    fn message(mut self, tag: u32, inner: ProtobufMessageBuilder) -> Self {
        encode_key(tag, WireType::LengthDelimited, &mut self.0);
        encode_varint(inner.0.len() as u64, &mut self.0);
        self.0.extend(inner.0);
        self
    }

    /// Appends a JSON map as a repeated field of name and value pairs.
    fn named(self, tag: u32, map: &Value, encode: fn(&Value) -> ProtobufMessageBuilder) -> Self {
        map.as_object().into_iter().flatten().fold(self, |out, (name, value)| {
            out.message(tag, ProtobufMessageBuilder::default().text(1, &name.as_str().into()).message(2, encode(value)))
        })
    }

    /// Appends the `x-` vendor extensions, with their values as YAML text.
    fn extensions(self, tag: u32, source: &Value) -> Self {
        let all = source.as_object().into_iter().flatten().filter(|(name, _)| name.starts_with("x-"));
        all.fold(self, |out, (name, value)| {
            let yaml = ProtobufMessageBuilder::default().text(2, &value.to_string().into());
            out.message(tag, ProtobufMessageBuilder::default().text(1, &name.as_str().into()).message(2, yaml))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn v3_document_is_converted_to_v2() {
        let v3 = json!({
            "info": {"title": "T", "version": "v1"},
            "paths": {"/a": {"patch": {
                "x-kubernetes-group-version-kind": {"kind": "A"},
                "parameters": [{"name": "dryRun", "in": "query", "schema": {"type": "string"}}],
                "requestBody": {"content": {"application/json": {}}},
            }}},
            "components": {"schemas": {"A": {"properties": {
                "b": {"description": "a B", "allOf": [{"$ref": "#/components/schemas/B"}]},
            }}}},
        });
        let paths = convert_paths(&v3["paths"]);
        let definitions = convert_schemas(&v3["components"]["schemas"]);
        let v2 = json!({"paths": paths, "definitions": definitions});
        let b = json!({"description": "a B", "$ref": "#/definitions/B"});
        assert_eq!(v2["definitions"]["A"]["properties"]["b"], b);
        let patch = &v2["paths"]["/a"]["patch"];
        assert_eq!(patch["parameters"][0], json!({"name": "dryRun", "in": "query", "type": "string"}));
        assert_eq!(
            (&patch["parameters"][1]["in"], &patch["consumes"][0]),
            (&json!("body"), &json!("application/json"))
        );
        let bytes = [encode_head(&v3["info"]), encode_paths(&paths), encode_definitions(&definitions)].concat();
        assert_eq!(&bytes[..5], b"\x0a\x032.0");
        let text = String::from_utf8_lossy(&bytes);
        assert!(
            ["#/definitions/B", "a B", "dryRun", "{\"kind\":\"A\"}"].iter().all(|part| text.contains(part)),
            "{text}"
        );
    }
}
