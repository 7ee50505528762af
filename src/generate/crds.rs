//! Generates the CustomResourceDefinitions of Gateway API's standard channel, for `hactl cluster enable gateway-api`.
//!
//! The `gateway-api` crate provides the fields, their types and which are required. `crds.yaml` adds the rest.
//!
//! **Invariant:** upstream's definitions of [`VERSION`] can replace these without a change to any stored object,
//! because fields, defaults, list types and storage versions are the same.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use gateway_api::{
    backendtlspolicies, gatewayclasses, gateways, grpcroutes, httproutes, listenersets, referencegrants, tlsroutes,
};
use kube_core::CustomResourceExt as _;
use serde::Deserialize;
use serde_json::{Map, Value, json};

/// The release of Gateway API that the definitions follow.
const VERSION: &str = "v1.5.1";
/// The API review of [`VERSION`], which a definition in a `k8s.io` group must cite.
const APPROVAL: &str = "https://github.com/kubernetes-sigs/gateway-api/pull/4530";
const TABLE: &str = include_str!("crds.yaml");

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

/// Returns the text of `crds.json`: an array with a manifest for each kind. GatewayClass is last, so that the class
/// `hactl` appears only when all kinds exist.
///
/// # Errors
/// Fails if `crds.yaml` is malformed, lacks a kind, or names a field that does not exist.
pub fn generate() -> Result<String> {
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

    let mut definitions = Vec::new();
    let mut paths = Vec::new();
    for definition in generated {
        let kind = &definition.spec.names.kind;
        let options = table.kinds.remove(kind).with_context(|| format!("crds.yaml lacks the kind {kind}"))?;
        let mut completed = complete(json!(definition), kind, options, &table.fields);
        let schema = &mut completed["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
        visit(schema, &format!(".{kind}"), &mut |_, path| paths.push(path.to_owned()));
        definitions.push(completed);
    }

    for suffix in table.fields.iter().flat_map(|options| options.at.split_whitespace()) {
        let suffix = format!(".{suffix}");
        ensure!(paths.iter().any(|path| path.ends_with(&suffix)), "crds.yaml: no field's path ends with {suffix}");
    }

    // About one field per line keeps diffs readable, without the size of indentation.
    let text = serde_json::to_string(&definitions)?.replace("},\"", "},\n\"");
    serde_json::from_str::<Value>(&text).context("a line break was inserted into a string")?;
    Ok(text + "\n")
}

fn complete(mut definition: Value, kind: &str, options: KindOptions, fields: &[FieldOptions]) -> Value {
    definition["metadata"]["labels"] = json!(options.labels);
    definition["metadata"]["annotations"] = json!({
        "api-approved.kubernetes.io": APPROVAL,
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
    complete_root(&mut template["schema"]["openAPIV3Schema"], kind, fields);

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
    if let Some(keywords) = schema.as_object_mut() {
        keywords.shift_remove("nullable");
    }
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
    let Some(types) = schema["properties"]["type"]["enum"].as_array().cloned() else { return };
    for type_ in types.iter().filter_map(Value::as_str) {
        let mut names = schema["properties"].as_object().into_iter().flat_map(Map::keys);
        let Some(name) = names.find(|name| name.eq_ignore_ascii_case(type_)) else { continue };
        let rule = format!("has(self.{name}) == (self.type == '{type_}')");
        let message = format!("{name} must be set if, and only if, type is {type_}");
        add_rule(schema, &rule, &message);
    }
}

fn add_rule(schema: &mut Value, rule: &str, message: &str) {
    let validation = json!({"rule": rule, "message": message});
    match &mut schema["x-kubernetes-validations"] {
        Value::Array(validations) => validations.push(validation),
        absent => *absent = json!([validation]),
    }
}
