//! Generates the CustomResourceDefinitions of Gateway API's standard channel, for `hactl cluster enable gateway-api`.
//!
//! The `gateway-api` crate provides the fields, their types and which are required. `crds.yaml` adds the rest.
//!
//! **Invariant:** upstream's definitions of [`VERSION`] can replace these without a change to any stored object,
//! because fields, defaults, list types and storage versions are the same.

use std::collections::BTreeMap;

use gateway_api::{
    backendtlspolicies, gatewayclasses, gateways, grpcroutes, httproutes, listenersets, referencegrants, tlsroutes,
};
use kube_core4::CustomResourceExt as _;
use objects::{crd, meta};
use serde::Deserialize;
use serde_json::{Map, Value, json};

/// The release of Gateway API that the definitions follow.
pub const VERSION: &str = "v1.5.1";
/// The field manager that creates the definitions.
pub const MANAGER: &str = "hactl-cluster-enable";
/// The API review of [`VERSION`], which a definition in a `k8s.io` group must cite.
const APPROVAL: &str = "https://github.com/kubernetes-sigs/gateway-api/pull/4530";
const TABLE: &str = include_str!("crds.yaml");

/// The built-in table is malformed, which is a bug.
#[derive(Debug, thiserror::Error)]
#[error("failed to generate the definitions of Gateway API")]
pub struct TableError(#[from] serde_yaml::Error);

#[derive(Deserialize)]
struct Table {
    kinds: BTreeMap<String, KindOptions>,
    fields: Vec<FieldOptions>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct KindOptions {
    /// The served versions, of which the first is stored.
    versions: Vec<String>,
    short_names: Vec<String>,
    labels: BTreeMap<String, String>,
    /// The printer columns before `Age`.
    columns: Vec<Value>,
}

/// Additions to the schemas of some fields; see `crds.yaml`.
#[derive(Deserialize)]
struct FieldOptions {
    at: String,
    key: Option<String>,
    #[serde(default)]
    rules: BTreeMap<String, String>,
    #[serde(flatten)]
    keywords: Map<String, Value>,
}

impl FieldOptions {
    fn matches(&self, path: &str) -> bool {
        self.at.split_whitespace().any(|suffix| path.strip_suffix(suffix).is_some_and(|rest| rest.ends_with('.')))
    }

    fn add_to(&self, schema: &mut Value) {
        for (keyword, value) in &self.keywords {
            schema[keyword] = value.clone();
        }
        if let Some(key) = &self.key {
            schema["x-kubernetes-list-type"] = "map".into();
            schema["x-kubernetes-list-map-keys"] = json!([key]);
        }
        for (message, rule) in &self.rules {
            add_rule(schema, rule, message);
        }
    }
}

/// Returns a complete manifest for each kind of the standard channel. GatewayClass is last, so that the class `hactl`
/// appears only when all kinds exist.
///
/// # Errors
/// Fails if the built-in table is malformed.
pub fn definitions() -> Result<Vec<Value>, TableError> {
    let mut table: Table = serde_yaml::from_str(TABLE)?;
    let generated = [
        referencegrants::ReferenceGrant::crd(),
        backendtlspolicies::BackendTlsPolicy::crd(),
        httproutes::HttpRoute::crd(),
        grpcroutes::GrpcRoute::crd(),
        tlsroutes::TlsRoute::crd(),
        listenersets::ListenerSet::crd(),
        gateways::Gateway::crd(),
        gatewayclasses::GatewayClass::crd(),
    ];
    let completed = generated.into_iter().map(|definition| {
        let options = table.kinds.remove(&definition.spec.names.kind).unwrap_or_default();
        complete(json!(definition), options, &table.fields)
    });
    Ok(completed.collect())
}

/// Returns the merge patch with which [`MANAGER`] gives up its fields of a stored definition, or `None` if it has none
/// to give up. Any server-side apply can then replace the definition without a conflict.
///
/// The manager keeps the immutable `spec.group`: if an object has no managers, its first apply assigns all fields to
/// `before-first-apply`, and conflicts with that.
pub fn release_patch(stored: &Value) -> Option<Value> {
    let kept = json!({"f:spec": {"f:group": {}}});
    let mut entries = meta::list(stored, &["metadata", "managedFields"]).to_vec();
    let own = entries.iter_mut().find(|entry| entry["manager"] == MANAGER && entry["fieldsV1"] != kept)?;
    own["fieldsV1"] = kept;
    Some(json!({"metadata": {"resourceVersion": meta::resource_version(stored), "managedFields": entries}}))
}

fn complete(mut definition: Value, options: KindOptions, fields: &[FieldOptions]) -> Value {
    definition["metadata"]["labels"] = json!(options.labels);
    definition["metadata"]["annotations"] = json!({
        crd::API_APPROVAL_ANNOTATION: APPROVAL,
        "gateway.networking.k8s.io/bundle-version": VERSION,
        "gateway.networking.k8s.io/channel": "standard",
    });

    let spec = &mut definition["spec"];
    spec["names"]["categories"] = json!(["gateway-api"]);
    spec["names"]["shortNames"] = json!(options.short_names);

    let mut template = spec["versions"][0].take();
    let mut columns = options.columns;
    columns.push(json!({"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"}));
    template["additionalPrinterColumns"] = columns.into();
    complete_root(&mut template["schema"]["openAPIV3Schema"], meta::text(spec, &["names", "kind"]), fields);

    let versions = options.versions.iter().enumerate().map(|(index, name)| {
        let mut version = template.clone();
        version["name"] = json!(name);
        version["storage"] = json!(index == 0);
        version
    });
    spec["versions"] = versions.collect();
    definition
}

fn complete_root(schema: &mut Value, kind: &str, fields: &[FieldOptions]) {
    visit(schema, &format!(".{kind}"), &mut |schema, path| {
        normalize(schema);
        add_union_rules(schema);
        for options in fields.iter().filter(|options| options.matches(path)) {
            options.add_to(schema);
        }
    });

    schema["description"] = format!("{kind} of Gateway API {VERSION}.").into();
    for (name, type_) in [("apiVersion", "string"), ("kind", "string"), ("metadata", "object")] {
        schema["properties"][name] = json!({"type": type_});
    }
}

/// Calls `action` with each schema and its path, such as `.Gateway.spec.listeners[].port`.
fn visit(schema: &mut Value, path: &str, action: &mut impl FnMut(&mut Value, &str)) {
    action(schema, path);
    if let Some(items) = schema.get_mut("items") {
        visit(items, &format!("{path}[]"), action);
    }
    for (name, property) in schema.get_mut("properties").and_then(Value::as_object_mut).into_iter().flatten() {
        visit(property, &format!("{path}.{name}"), action);
    }
}

/// Removes the traces of Rust's `Option`, with which a null would be stored instead of defaulted. Shortens the
/// description to its first paragraph, because every master keeps it in memory.
fn normalize(schema: &mut Value) {
    meta::remove(schema, &["nullable"]);
    if let Some(Value::Array(values)) = schema.get_mut("enum") {
        values.retain(|value| !value.is_null());
    }
    if let Some(Value::String(description)) = schema.get_mut("description")
        && let Some(end) = description.find("\n\n")
    {
        description.truncate(end);
    }
}

/// If the values of an object's `type` name its other fields, as in a filter, requires exactly the named one.
fn add_union_rules(schema: &mut Value) {
    let types = meta::list(schema, &["properties", "type", "enum"]).to_vec();
    for type_ in types.iter().filter_map(Value::as_str) {
        let mut names = schema["properties"].as_object().into_iter().flat_map(Map::keys);
        let Some(name) = names.find(|name| name.eq_ignore_ascii_case(type_)) else { continue };
        let rule = format!("has(self.{name}) == (self.type == '{type_}')");
        let message = format!("{name} must be set if, and only if, type is {type_}");
        add_rule(schema, &rule, &message);
    }
}

fn add_rule(schema: &mut Value, rule: &str, message: &str) {
    meta::push(schema, &["x-kubernetes-validations"], json!({"rule": rule, "message": message}));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_path_of_the_table_names_a_field() {
        let mut paths = Vec::new();
        for mut definition in definitions().expect("definitions") {
            let root = format!(".{}", meta::text(&definition, &["spec", "names", "kind"]));
            let schema = &mut definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
            visit(schema, &root, &mut |_, path| paths.push(path.to_owned()));
        }

        let table: Table = serde_yaml::from_str(TABLE).expect("a table");
        for suffix in table.fields.iter().flat_map(|options| options.at.split_whitespace()) {
            let suffix = format!(".{suffix}");
            assert!(paths.iter().any(|path| path.ends_with(&suffix)), "{suffix}");
        }
    }
}
