//! OpenAPI v3 schemas of the served kinds. Fields, types and descriptions come from `openapi.txt`; merge behaviour
//! comes from the [schema](crate::schema) that strategic merge and server-side apply read.
//!
//! OpenAPI paths and operations are not here. **Invariant:** the published merge behaviour of a list is the one this
//! server implements.

pub(crate) mod enums;
pub(crate) mod generated;
mod inline;

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use crate::schema::{ApplyOwnershipGranularity, ProtobufFieldCardinality, ProtobufMessageDescriptor, kind_or_metadata};
use crate::{Kind, NonStorageApiVersion, VirtualKind, meta};
use generated::SchemaKey;
pub use inline::inline_schema;

/// An API type for which an OpenAPI schema is published.
#[derive(Clone, Copy, Debug)]
pub enum OpenApiType<'a> {
    /// A stored kind in its storage version.
    Kind(&'a Kind),
    /// An additional served version of a stored kind.
    View(&'static NonStorageApiVersion),
    /// A request-only kind that is never stored, such as TokenReview.
    Review(&'static VirtualKind),
}

impl<'a> OpenApiType<'a> {
    /// Returns the API group, version and kind.
    pub fn gvk(self) -> (&'a str, &'a str, &'a str) {
        match self {
            OpenApiType::Kind(kind) => (&kind.group, &kind.version, &kind.kind),
            OpenApiType::View(view) => (view.group, view.version, view.kind),
            OpenApiType::Review(review) => (review.group, review.version, review.kind),
        }
    }

    fn schema_key(self) -> Option<SchemaKey> {
        match self {
            OpenApiType::Kind(kind) => kind.schema_key(),
            OpenApiType::View(view) => view.schema_key(),
            OpenApiType::Review(review) => review.schema_key(),
        }
    }
}

/// Returns the OpenAPI schemas of the given types and of all types they refer to, keyed by names like
/// `io.k8s.api.apps.v1.Deployment`.
pub fn schemas<'a>(all: impl IntoIterator<Item = OpenApiType<'a>>) -> Map<String, Value> {
    let mut definitions = Map::new();
    let mut annotated = BTreeSet::new();
    for of in all {
        let Some(key) = of.schema_key() else { continue };
        let name = key.name();
        generated::load(name, &mut definitions);

        let (group, version, kind) = of.gvk();
        let message = kind_or_metadata(format!("{group}/{version}").trim_start_matches('/'), kind);
        annotate(&mut definitions, name, message, &mut annotated);
        if let Some(schema) = definitions.get_mut(name) {
            let gvk = json!([{ "group": group, "version": version, "kind": kind }]);
            meta::set(schema, &["x-kubernetes-group-version-kind"], gvk);
            // The structs always have `metadata`, but a client need not send it.
            meta::remove(schema, &["required"]);
        }
    }
    for (name, schema) in &mut definitions {
        for (member, values) in enums::enum_fields(name) {
            meta::set(schema, &["properties", member, "enum"], json!(values));
        }
    }
    definitions
}

/// Adds the `x-kubernetes-*` merge extensions to an OpenAPI definition and to the definitions it refers to.
fn annotate(
    definitions: &mut Map<String, Value>,
    name: &str,
    message: &ProtobufMessageDescriptor,
    annotated: &mut BTreeSet<String>,
) {
    if !annotated.insert(name.to_owned()) {
        return;
    }
    let mut children = Vec::new();
    let properties = definitions.get_mut(name).and_then(|schema| schema.get_mut("properties"));
    for (member, schema) in properties.and_then(Value::as_object_mut).into_iter().flatten() {
        let Some(field) = message.json_field(member) else { continue };
        let is_list = field.mode == ProtobufFieldCardinality::Repeated;
        match &field.ownership {
            ApplyOwnershipGranularity::Default if is_list => schema["x-kubernetes-list-type"] = "atomic".into(),
            ApplyOwnershipGranularity::Default => {}
            ApplyOwnershipGranularity::Atomic => schema["x-kubernetes-map-type"] = "atomic".into(),
            ApplyOwnershipGranularity::Set => schema["x-kubernetes-list-type"] = "set".into(),
            ApplyOwnershipGranularity::ListMap(keys) => {
                schema["x-kubernetes-list-map-keys"] = keys.iter().map(|key| key.name).collect();
                schema["x-kubernetes-list-type"] = "map".into();
            }
        }
        if let Some(strategy) = field.patch_strategy {
            schema["x-kubernetes-patch-strategy"] = strategy.into();
        }
        if let Some(key) = field.patch_merge_key {
            schema["x-kubernetes-patch-merge-key"] = key.into();
        }
        children.extend(reference(if is_list { &schema["items"] } else { &*schema }).zip(field.struct_type()));
    }
    for (name, message) in children {
        annotate(definitions, &name, message, annotated);
    }
}

/// Returns the name of the definition that a schema refers to with `$ref`.
pub(crate) fn reference(schema: &Value) -> Option<String> {
    let wrapped = schema.pointer("/allOf/0/$ref").or_else(|| schema.get("$ref"));
    wrapped?.as_str()?.rsplit('/').next().map(str::to_owned)
}

/// Returns every built-in type for which a schema is published.
#[cfg(test)]
pub(crate) fn all_builtin_types() -> Vec<OpenApiType<'static>> {
    let kinds = crate::ServedKindSet::builtin();
    let stored = kinds.all().map(OpenApiType::Kind).chain(kinds.served_versions().map(OpenApiType::View));
    stored.chain(kinds.reviews().chain([&crate::kinds::reviews::TOKEN_REQUEST]).map(OpenApiType::Review)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ServedKindSet;

    #[test]
    fn every_kind_is_described() {
        let all = all_builtin_types();
        let schemas = schemas(all.iter().copied());
        for of in all {
            let (group, version, kind) = of.gvk();
            let gvk = json!([{ "group": group, "version": version, "kind": kind }]);
            let found = schemas.values().find(|schema| schema["x-kubernetes-group-version-kind"] == gvk);
            let schema = found.unwrap_or_else(|| panic!("{of:?} has a schema"));
            assert!(schema["description"].as_str().is_some_and(|text| !text.is_empty()), "{of:?}");
            assert!(schema["properties"]["metadata"].is_object(), "{of:?}");
        }
        let text = Value::Object(schemas.clone()).to_string();
        for name in text.split("#/components/schemas/").skip(1).filter_map(|rest| rest.split('"').next()) {
            assert!(schemas.contains_key(name), "{name} is referred to");
        }
    }

    #[test]
    fn lists_are_described_as_they_merge() {
        let schemas = schemas(ServedKindSet::builtin().all().map(OpenApiType::Kind));
        for (gvk, member, list, keys, strategy, merge_key) in [
            ("core.v1.PodSpec", "containers", "map", json!(["name"]), json!("merge"), json!("name")),
            ("core.v1.PodSpec", "volumes", "map", json!(["name"]), json!("merge,retainKeys"), json!("name")),
            ("core.v1.PodSpec", "tolerations", "atomic", json!(null), json!(null), json!(null)),
            (
                "core.v1.Container",
                "ports",
                "map",
                json!(["containerPort", "protocol"]),
                json!("merge"),
                json!("containerPort"),
            ),
            ("core.v1.ServiceSpec", "ports", "map", json!(["port", "protocol"]), json!("merge"), json!("port")),
        ] {
            let field = &schemas[&format!("io.k8s.api.{gvk}")]["properties"][member];
            assert_eq!(field["x-kubernetes-list-type"], list, "{gvk}.{member}: {field}");
            assert_eq!(field["x-kubernetes-list-map-keys"], keys, "{gvk}.{member}");
            assert_eq!(field["x-kubernetes-patch-strategy"], strategy, "{gvk}.{member}");
            assert_eq!(field["x-kubernetes-patch-merge-key"], merge_key, "{gvk}.{member}");
        }
        let finalizers = &schemas["io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"]["properties"]["finalizers"];
        assert_eq!(finalizers["x-kubernetes-list-type"], "set");
        assert_eq!(finalizers["x-kubernetes-patch-strategy"], "merge");
        let selector = &schemas["io.k8s.api.core.v1.ServiceSpec"]["properties"]["selector"];
        assert_eq!(selector["x-kubernetes-map-type"], "atomic");
        // kubectl sends the whole selector only if it is told that a patch replaces it.
        let selector = &schemas["io.k8s.api.policy.v1.PodDisruptionBudgetSpec"]["properties"]["selector"];
        assert_eq!(selector["x-kubernetes-patch-strategy"], "replace");
    }
}
