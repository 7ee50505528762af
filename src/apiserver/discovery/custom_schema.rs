//! Turns the schema of a CustomResourceDefinition's version into the OpenAPI schemas that are published for it.
//! Counterpart of `apiextensions-apiserver/pkg/controller/openapi`.
//!
//! The depth of the recursion is bounded by that of the JSON parser.
//!
//! **Invariant:** a v2 schema never rejects an object that the server accepts, because kubectl validates with it.

use objects::{Kind, meta};
use serde_json::{Value, json};

const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";
const PRESERVE_UNKNOWN_FIELDS: &str = "x-kubernetes-preserve-unknown-fields";
const API_VERSION_DESCRIPTION: &str = "APIVersion defines the versioned schema of this representation of an object. \
    Servers should convert recognized schemas to the latest internal value, and may reject unrecognized values. More \
    info: https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md#resources";
const KIND_DESCRIPTION: &str = "Kind is a string value representing the REST resource this object represents. Servers \
    may infer this from the endpoint the client submits requests to. Cannot be updated. In CamelCase. More info: \
    https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md#types-kinds";
const METADATA_DESCRIPTION: &str = "Standard object's metadata. More info: \
    https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md#metadata";

/// Returns the schemas of a custom kind and its list, by names such as `com.example.v1.Widget`. `schema` is the
/// version's `openAPIV3Schema`.
pub fn schemas(kind: &Kind, mut schema: Value, is_v2: bool) -> Value {
    let gvk = |name: &str| json!([{"group": kind.group, "kind": name, "version": kind.version}]);
    let reversed_group = kind.group.rsplit('.').collect::<Vec<_>>().join(".");
    let full_name = |name: &str| format!("{reversed_group}.{}.{name}", kind.version);
    if !schema.is_object() || (is_v2 && schema[PRESERVE_UNKNOWN_FIELDS] == true) {
        schema = json!({"type": "object"});
    } else {
        publish(&mut schema, is_v2);
        add_object_fields(&mut schema, is_v2);
    }
    schema["x-kubernetes-group-version-kind"] = gvk(&kind.kind);
    let list_kind = kind.list_kind();
    let items = json!({"$ref": reference(&full_name(&kind.kind), is_v2)});
    let list = json!({
        "description": format!("{list_kind} is a list of {}", kind.kind),
        "type": "object",
        "required": ["items"],
        "properties": {
            "apiVersion": {"description": API_VERSION_DESCRIPTION, "type": "string"},
            "items": {"description": format!("List of {}.", kind.plural), "type": "array", "items": items},
            "kind": {"description": KIND_DESCRIPTION, "type": "string"},
            "metadata": {"description": "Standard list metadata.", "type": "object"},
        },
        "x-kubernetes-group-version-kind": gvk(&list_kind),
    });
    Value::from_iter([(full_name(&kind.kind), schema), (full_name(&list_kind), list)])
}

fn reference(name: &str, is_v2: bool) -> String {
    if is_v2 { format!("#/definitions/{name}") } else { format!("#/components/schemas/{name}") }
}

/// Adds `apiVersion`, `kind` and `metadata` to the schema of a whole object.
fn add_object_fields(schema: &mut Value, is_v2: bool) {
    let target = reference(OBJECT_META, is_v2);
    let metadata = match is_v2 {
        true => json!({"description": METADATA_DESCRIPTION, "$ref": target}),
        false => json!({"description": METADATA_DESCRIPTION, "allOf": [{"$ref": target}]}),
    };
    meta::set(schema, &["properties", "apiVersion"], json!({"description": API_VERSION_DESCRIPTION, "type": "string"}));
    meta::set(schema, &["properties", "kind"], json!({"description": KIND_DESCRIPTION, "type": "string"}));
    meta::set(schema, &["properties", "metadata"], metadata);
}

/// Rewrites a schema and those below it for publication.
fn publish(schema: &mut Value, is_v2: bool) {
    if !schema.is_object() {
        return;
    }
    let is_open = schema[PRESERVE_UNKNOWN_FIELDS] == true || schema["nullable"] == true;
    if is_v2 {
        restrict_to_v2(schema);
    } else if schema["x-kubernetes-int-or-string"] == true && schema.get("anyOf").is_none() {
        schema["anyOf"] = json!([{"type": "integer"}, {"type": "string"}]);
    }
    for member in ["items", "additionalProperties"] {
        schema.get_mut(member).into_iter().for_each(|inner| publish(inner, is_v2));
    }
    for (_, property) in schema.get_mut("properties").and_then(Value::as_object_mut).into_iter().flatten() {
        publish(property, is_v2);
    }
    if schema["x-kubernetes-embedded-resource"] == true && !(is_v2 && is_open) {
        add_object_fields(schema, is_v2);
        let mut required = meta::list(schema, &["required"]).to_vec();
        required.retain(|name| *name != "kind" && *name != "apiVersion");
        schema["required"] = required.into_iter().chain(["kind", "apiVersion"].map(Value::from)).collect();
    }
}

/// Removes from one schema what OpenAPI v2 cannot express, and what would then make kubectl reject valid objects.
fn restrict_to_v2(schema: &mut Value) {
    let is_nullable = schema["nullable"] == true;
    let preserves = schema[PRESERVE_UNKNOWN_FIELDS] == true;
    let may_be_null = |name: &Value| {
        schema["additionalProperties"]["nullable"] == true
            || name.as_str().is_some_and(|name| schema["properties"][name]["nullable"] == true)
    };
    let required: Vec<Value> =
        meta::list(schema, &["required"]).iter().filter(|name| !may_be_null(name)).cloned().collect();
    let mut removed = vec!["allOf", "anyOf", "oneOf", "not", "nullable", "default"];
    if is_nullable || preserves {
        removed.extend(["items", "properties"]);
    }
    if is_nullable || (preserves && (schema["type"] == "object" || schema["type"] == "array")) {
        removed.push("type");
    }
    match required.is_empty() {
        true => removed.push("required"),
        false => schema["required"] = required.into(),
    }
    if let Some(members) = schema.as_object_mut() {
        members.retain(|name, _| !removed.contains(&name.as_str()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_v2_schema_loses_what_kubectl_would_misread() {
        let text = json!({"type": "string", "pattern": "a", "description": "d"});
        for (written, published) in [
            (text.clone(), text.clone()),
            (json!({"type": "string", "default": "a", "oneOf": [{}]}), json!({"type": "string"})),
            (json!({"type": "array", "nullable": true, "items": text}), json!({})),
            (
                json!({"type": "object", PRESERVE_UNKNOWN_FIELDS: true, "properties": {"a": text}}),
                json!({PRESERVE_UNKNOWN_FIELDS: true}),
            ),
            (
                json!({"required": ["a", "default"], "properties": {"a": {"nullable": true}, "default": text}}),
                json!({"required": ["default"], "properties": {"a": {}, "default": text}}),
            ),
        ] {
            let root = json!({"type": "object", "properties": {"spec": written}});
            let all = schemas(&objects::kinds::builtin::LEASE, root, true);
            assert_eq!(all["io.k8s.coordination.v1.Lease"]["properties"]["spec"], published);
        }
    }
}
