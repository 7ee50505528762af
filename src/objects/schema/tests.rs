//! Checks that `schema.txt` is what its generator prints, and that it agrees with the `k8s-openapi` structs.

use std::collections::BTreeSet;
use std::process::Command;

use serde_json::{Map, json};

use super::*;
use crate::schemas::{all_builtin_types, reference, schemas};

#[test]
fn the_committed_schema_is_up_to_date() {
    let mut generator = Command::new("python3");
    generator.arg("schema/generate.py");
    // The tests may run as another user than the build, whose home has the crates' sources.
    generator.envs(option_env!("CARGO_HOME").map(|home| ("CARGO_HOME", home)));
    let output = generator.output().expect("python3 is installed");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let generated = String::from_utf8_lossy(&output.stdout);
    let committed = include_str!("schema.txt");
    let difference = generated.lines().zip(committed.lines()).find(|(generated, committed)| generated != committed);
    assert!(generated == committed, "schema.txt is out of date; see generate.py. First difference: {difference:#?}");
}

#[test]
fn kinds_are_found_by_api_version() {
    let name = |api_version, kind| find_kind(api_version, kind).map(|message| message.name);
    assert_eq!(name("apps/v1", "Deployment"), Some("apps/v1.Deployment"));
    assert_eq!(name("events.k8s.io/v1", "Event"), Some("events/v1.Event"));
    assert_eq!(name("policy/v1", "DeleteOptions"), Some("meta/v1.DeleteOptions"));
    assert_eq!(name("v1", "Deployment"), None);
    assert_eq!(kind_or_metadata("example.com/v1", "Deployment").name, "meta/v1.PartialObjectMetadata");
}

#[test]
fn objects_get_the_form_in_which_go_encodes_them() {
    let reference = json!({"apiGroup": "", "kind": "", "name": ""});
    for (kind, given, expected) in [
        (
            "Container",
            json!({"tty": false, "args": [], "env": [{"name": "A", "value": ""}], "securityContext": {"runAsUser": 0}}),
            json!({"name": "", "env": [{"name": "A"}], "resources": {}, "securityContext": {"runAsUser": 0}}),
        ),
        ("Volume", json!({"emptyDir": {"medium": ""}, "nfs": null}), json!({"name": "", "emptyDir": {}})),
        ("ConfigMap", json!({"data": {"a": ""}, "newer": 0}), json!({"metadata": {}, "data": {"a": ""}, "newer": 0})),
        ("LimitRange", json!({"spec": {"limits": []}}), json!({"metadata": {}, "spec": {"limits": null}})),
        ("TypedLocalObjectReference", json!({}), json!({"apiGroup": null, "kind": "", "name": ""})),
        ("TypedLocalObjectReference", reference.clone(), reference),
        ("ContainerStateRunning", json!({"startedAt": ZERO_TIME}), json!({"startedAt": null})),
        ("ResourceFieldSelector", json!({}), json!({"resource": "", "divisor": "0"})),
        ("EmptyDirVolumeSource", json!({"sizeLimit": "0.0001"}), json!({"sizeLimit": "100u"})),
        (
            "ResourceRequirements",
            json!({"limits": {"a": "0.0001", "b": "1024Mi", "c": "100E"}, "requests": {}}),
            json!({"limits": {"a": "1m", "b": "1Gi", "c": "100E"}}),
        ),
    ] {
        let message = find_kind("v1", kind).expect(kind);
        let mut object = given.clone();
        for _ in 0..2 {
            message.normalize(&mut object, QuantityNormalization::Canonical);
            assert_eq!(object, expected, "{kind} {given}");
        }
    }
}

#[test]
fn a_value_counts_as_normalized_if_normalizing_does_not_change_it() {
    let scalars = [Value::Null, json!(""), json!(0), json!(true), json!(ZERO_TIME)];
    let collections = [json!([]), json!({}), json!([{}]), json!({"a": null}), json!({"a": {}})];
    for kind in ["Pod", "ObjectMeta", "Volume", "Container", "PodCondition", "LimitRangeSpec", "Secret"] {
        let message = find_kind("v1", kind).expect(kind);
        let mut base = json!({});
        message.normalize(&mut base, QuantityNormalization::Unchanged);
        for name in json_names(message).into_iter().chain(["unknown"]) {
            for value in scalars.iter().chain(&collections) {
                let mut given = base.clone();
                given[name] = value.clone();
                let mut normalized = given.clone();
                message.normalize(&mut normalized, QuantityNormalization::Unchanged);
                assert_eq!(message.is_normalized(&given), normalized == given, "{kind} {given}");
                assert_eq!(crate::meta::json_eq(&normalized, &given), normalized == given, "{kind} {given}");
            }
        }
    }
}

#[test]
fn the_fields_of_every_served_type_are_those_of_k8s_openapi() {
    let definitions = schemas(all_builtin_types());
    let mut checked = BTreeSet::new();
    for definition in definitions.values() {
        let Some(gvk) = definition["x-kubernetes-group-version-kind"].get(0) else { continue };
        let [group, version, kind] = ["group", "version", "kind"].map(|key| gvk[key].as_str().expect("a string"));
        let message = find_kind(format!("{group}/{version}").trim_start_matches('/'), kind);
        compare(message.unwrap_or_else(|| panic!("{kind} is in the schema")), definition, &definitions, &mut checked);
    }
    assert!(checked.len() > 200, "only {} types were reached", checked.len());
}

/// Asserts that a message and the messages in it have the same fields and types as their OpenAPI definitions.
fn compare(
    message: &'static ProtobufMessageDescriptor,
    definition: &Value,
    definitions: &Map<String, Value>,
    checked: &mut BTreeSet<&'static str>,
) {
    if !checked.insert(message.name) {
        return;
    }
    let properties = definition["properties"].as_object().cloned().unwrap_or_default();
    for name in json_names(message) {
        let path = format!("{}.{name}", message.name);
        assert!(properties.contains_key(name), "{path}");
    }
    for (name, property) in &properties {
        let path = format!("{}.{name}", message.name);
        let Some(field) = message.json_field(name) else {
            // The protobuf envelope carries the type metadata.
            assert!(matches!(name.as_str(), "apiVersion" | "kind"), "the schema lacks {path}");
            continue;
        };
        let item = match field.mode {
            ProtobufFieldCardinality::Repeated => &property["items"],
            ProtobufFieldCardinality::Map => &property["additionalProperties"],
            _ => property,
        };
        let json_type = match field.kind {
            ProtobufFieldType::String | ProtobufFieldType::Bytes => "string",
            ProtobufFieldType::Integer => "integer",
            ProtobufFieldType::Bool => "boolean",
            ProtobufFieldType::Double => "number",
            ProtobufFieldType::Message(_) => {
                if let Some(inner) = field.struct_type() {
                    let name = reference(item).unwrap_or_else(|| panic!("{path} is a struct"));
                    compare(inner, &definitions[&name], definitions, checked);
                }
                continue;
            }
        };
        assert_eq!(item["type"], json_type, "{path}");
        assert_eq!(item["format"] == "int64", field.is_int64, "{path}");
    }
}

fn json_names(message: &ProtobufMessageDescriptor) -> Vec<&'static str> {
    let names = |field: &ProtobufFieldDescriptor| match (field.mode, field.struct_type()) {
        (ProtobufFieldCardinality::Inline, Some(inner)) => json_names(inner),
        _ => vec![field.name],
    };
    message.fields.iter().flat_map(names).collect()
}
