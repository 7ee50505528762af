//! Self-contained schemas of kinds, without references, against which CEL expressions are type-checked.

use serde_json::{Map, Value, json};

use super::{OpenApiType, reference, schemas};

/// Returns the OpenAPI schema of a type with every `$ref` replaced by its definition, in the form of a
/// CustomResourceDefinition's `openAPIV3Schema`. Returns `None` if the type has no schema.
pub fn inline_schema(of: OpenApiType<'_>) -> Option<Value> {
    if let OpenApiType::Kind(kind) = of
        && let Some(definition) = kind.definition()
    {
        let index = definition.versions.iter().position(|version| version.name == kind.version)?;
        let mut schema = definition.openapi_schemas().ok()?.into_iter().nth(index).filter(Value::is_object)?;
        // A definition does not describe the fields that every object has.
        let common = inline_schema(OpenApiType::Kind(&crate::kinds::builtin::CONFIG_MAP))?;
        for field in ["apiVersion", "kind", "metadata"] {
            crate::meta::copy(&mut schema, &common, &["properties", field]);
        }
        return Some(schema);
    }
    let definitions = schemas([of]);
    let root =
        definitions.values().find(|schema| schema["x-kubernetes-group-version-kind"][0]["kind"] == of.gvk().2)?;
    Some(inline(root, &definitions, &mut Vec::new()))
}

/// Copies the types of a schema. `enclosing` has the names of the definitions that are being copied.
fn inline(schema: &Value, definitions: &Map<String, Value>, enclosing: &mut Vec<String>) -> Value {
    let untyped = || json!({"x-kubernetes-preserve-unknown-fields": true});
    if let Some(name) = reference(schema) {
        if name.ends_with(".IntOrString") || name.ends_with(".Quantity") {
            return json!({"x-kubernetes-int-or-string": true});
        }
        let Some(definition) = definitions.get(&name).filter(|_| !enclosing.contains(&name)) else { return untyped() };
        enclosing.push(name);
        let inlined = inline(definition, definitions, enclosing);
        enclosing.pop();
        return inlined;
    }
    let mut inlined = Map::new();
    for (keyword, value) in schema.as_object().into_iter().flatten() {
        let value = match keyword.as_str() {
            "type" | "format" => value.clone(),
            "items" | "additionalProperties" => inline(value, definitions, enclosing),
            "properties" => {
                let fields = value.as_object().into_iter().flatten();
                Value::Object(
                    fields.map(|(name, field)| (name.clone(), inline(field, definitions, enclosing))).collect(),
                )
            }
            _ => continue,
        };
        inlined.insert(keyword.clone(), value);
    }
    if inlined.contains_key("type") { Value::Object(inlined) } else { untyped() }
}
