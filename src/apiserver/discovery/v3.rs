//! Generates the OpenAPI v3 paths of any resource, and the schemas of the built-in ones. kubectl needs a `patch`
//! operation that names the kind and the `fieldValidation` parameter.

use objects::kinds::builtin::CONFIG_MAP;
use objects::schemas::OpenApiType;
use serde_json::{Map, Value, json};

use crate::discovery::served::{self, DiscoveryApiResource};

const STRATEGIC_MERGE_PATCH: &str = "application/strategic-merge-patch+json";
const PATCH_MEDIA_TYPES: &[&str] = &[
    "application/apply-patch+yaml",
    "application/json-patch+json",
    "application/merge-patch+json",
    STRATEGIC_MERGE_PATCH,
];

/// Returns the schemas of built-in resources and of everything that they refer to, by name.
pub fn builtin_schemas(resources: &[DiscoveryApiResource<'_>]) -> Value {
    let here = |of: &OpenApiType<'_>| {
        resources.iter().any(|resource| (resource.group, resource.version) == (of.gvk().0, of.gvk().1))
    };
    let bodies = served::subresource_body_schemas().into_iter().filter(here);
    let mut schemas = objects::schemas::schemas(resources.iter().map(|resource| resource.schema).chain(bodies));
    for (name, schema) in &mut schemas {
        // These parts of a CustomResourceDefinition hold values of several types.
        if name.ends_with(".v1.JSON") || name.contains(".v1.JSONSchemaPropsOr") {
            objects::meta::remove(schema, &["type"]);
        }
    }
    schemas.into()
}

/// Returns the schema of `ObjectMeta` and those that it refers to, by name.
pub fn metadata_schemas() -> Value {
    let mut schemas = objects::schemas::schemas([OpenApiType::Kind(&CONFIG_MAP)]);
    schemas.retain(|name, _| name.starts_with("io.k8s.apimachinery."));
    schemas.into()
}

/// Returns the operations on some resources, by URL path.
pub fn paths(resources: &[DiscoveryApiResource<'_>]) -> Value {
    let mut paths = Map::new();
    for resource in resources {
        let scope = if resource.namespaced { "namespaces/{namespace}/" } else { "" };
        let collection = format!("/{}/{scope}{}", resource.path_prefix(), resource.plural);
        let object = format!("{collection}/{{name}}");
        let operations = |actions: &[(&str, &str)]| -> Map<String, Value> {
            let there = actions.iter().filter(|(verb, _)| resource.supports(verb));
            there.map(|(_, action)| (method(action).to_owned(), operation(resource, action))).collect()
        };
        for (path, actions) in [
            (collection, &[("list", "list"), ("create", "post")][..]),
            (object.clone(), &[("get", "get"), ("update", "put"), ("patch", "patch"), ("delete", "delete")]),
        ] {
            let operations = operations(actions);
            if !operations.is_empty() {
                paths.insert(path, operations.into());
            }
        }
        if resource.has_status() {
            paths.insert(format!("{object}/status"), json!({"patch": operation(resource, "patch")}));
        }
    }
    paths.into()
}

/// Returns the document that describes `/version`.
pub fn version_document() -> Value {
    const INFO: &str = "io.k8s.apimachinery.pkg.version.Info";
    let fields =
        ["major", "minor", "gitVersion", "gitCommit", "gitTreeState", "buildDate", "goVersion", "compiler", "platform"];
    let properties: Value = fields.into_iter().map(|name| (name, json!({"type": "string", "default": ""}))).collect();
    let content = json!({"application/json": {"schema": {"$ref": format!("#/components/schemas/{INFO}")}}});
    json!({
        "openapi": "3.0.0",
        "info": {"title": "Kubernetes", "version": "unversioned"},
        "paths": {"/version/": {"get": {
            "tags": ["version"],
            "operationId": "getCodeVersion",
            "responses": {"200": {"description": "OK", "content": content}},
        }}},
        "components": {"schemas": {INFO: {"type": "object", "required": fields, "properties": properties}}},
    })
}

fn method(action: &str) -> &str {
    if action == "list" { "get" } else { action }
}

fn operation(resource: &DiscoveryApiResource<'_>, action: &str) -> Value {
    let (group, version, kind) = resource.schema.gvk();
    let mut out = json!({
        "x-kubernetes-action": action,
        "x-kubernetes-group-version-kind": {"group": group, "version": version, "kind": kind},
        "responses": {"200": {"description": "OK"}},
    });
    if matches!(action, "post" | "put" | "patch") {
        let parameter =
            |name: &str| json!({"name": name, "in": "query", "schema": {"type": "string", "uniqueItems": true}});
        out["parameters"] = ["dryRun", "fieldManager", "fieldValidation"].into_iter().map(parameter).collect();
    }
    if action == "patch" {
        let content: Map<String, Value> = PATCH_MEDIA_TYPES
            .iter()
            .filter(|media| **media != STRATEGIC_MERGE_PATCH || !resource.is_custom())
            .map(|media| ((*media).to_owned(), json!({"schema": {"type": "object"}})))
            .collect();
        out["requestBody"] = json!({"content": content, "required": true});
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_can_be_patched_with_field_validation() {
        for resource in served::builtin().into_iter().filter(|resource| resource.supports("create")) {
            let wanted = if resource.supports("patch") { "patch" } else { "post" };
            let paths = paths(std::slice::from_ref(&resource));
            let found = paths.as_object().into_iter().flatten().any(|(_, path)| {
                let operation = &path[wanted];
                operation["x-kubernetes-group-version-kind"]["kind"] == resource.kind
                    && operation["parameters"]
                        .as_array()
                        .is_some_and(|all| all.iter().any(|p| p["name"] == "fieldValidation"))
            });
            assert!(found, "{:?}", resource.schema);
        }
    }
}
