//! Every field of every served kind must survive the round trip from JSON to protobuf and back.

use std::collections::BTreeSet;

use apiserver::codec::protobuf::{decode, encode, list_head, list_item};
use k8s_pb::api::core::v1 as core;
use objects::kinds::reviews::TOKEN_REQUEST;
use objects::schemas::{OpenApiType, schemas};
use objects::{ServedKindSet, meta};
use prost::Message as _;
use serde_json::{Map, Value, json};

/// Fields that protobuf does not carry: the type metadata of embedded objects.
const ABSENT: &[&str] = &["volumeClaimTemplates.apiVersion", "volumeClaimTemplates.kind"];

/// Builds a sample value in which every field of the schema is set.
fn sample(definitions: &Map<String, Value>, schema: &Value) -> Value {
    let wrapped = schema.pointer("/allOf/0/$ref").or_else(|| schema.get("$ref")).and_then(Value::as_str);
    let name = wrapped.and_then(|reference| reference.rsplit('/').next()).unwrap_or_default();
    let text = |key: &str| schema[key].as_str().unwrap_or_default();
    match name.rsplit('.').next().unwrap_or_default() {
        "Quantity" => json!("1500m"),
        "IntOrString" => json!("25%"),
        "Time" => json!("2026-01-01T00:00:00Z"),
        "MicroTime" => json!("2026-01-01T00:00:00.000001Z"),
        "FieldsV1" | "RawExtension" => json!({"f:a": {}}),
        // A schema is recursive, and some of its fields have several JSON forms.
        "JSONSchemaProps" => json!({
            "type": "object", "minimum": 1.5, "default": {"a": 1}, "enum": ["a", 1], "additionalProperties": false,
            "properties": {"a": {"items": {"type": "string"}}, "b": {"additionalProperties": {"maxLength": 0}}},
            "x-kubernetes-validations": [{"rule": "true", "optionalOldSelf": false}],
        }),
        "" => match text("type") {
            "object" => match (&schema["properties"], &schema["additionalProperties"]) {
                (Value::Object(fields), _) => {
                    fields.iter().map(|(name, field)| (name.clone(), sample(definitions, field))).collect()
                }
                (_, Value::Null) => json!({}),
                (_, values) => json!({"key": sample(definitions, values)}),
            },
            "array" => json!([sample(definitions, &schema["items"])]),
            "string" if text("format") == "byte" => json!("AQID"),
            "string" => json!("text"),
            "integer" => json!(-7),
            "number" => json!(1.5),
            "boolean" => json!(true),
            other => panic!("a type {other:?}: {schema}"),
        },
        _ => sample(definitions, &definitions[name]),
    }
}

#[test]
fn every_field_of_every_kind_round_trips() {
    let kinds = ServedKindSet::builtin();
    let stored = kinds.all().map(OpenApiType::Kind).chain(kinds.served_versions().map(OpenApiType::View));
    let all: Vec<OpenApiType> =
        stored.chain(kinds.reviews().chain([&TOKEN_REQUEST]).map(OpenApiType::Review)).collect();
    let definitions = schemas(all.iter().copied());
    let mut lost = Vec::new();
    for of in all {
        let (group, version, kind) = of.gvk();
        let place = json!([{ "group": group, "version": version, "kind": kind }]);
        let schema = definitions.values().find(|schema| schema["x-kubernetes-group-version-kind"] == place);
        let mut object = sample(&definitions, schema.expect("a schema"));
        let api_version = if group.is_empty() { version.to_owned() } else { format!("{group}/{version}") };
        meta::set(&mut object, &["apiVersion"], api_version.into());
        meta::set(&mut object, &["kind"], kind.into());
        let bytes = encode(object.to_string().as_bytes()).unwrap_or_else(|error| panic!("{kind}: {error}"));
        let back = decode(&bytes).unwrap_or_else(|error| panic!("{kind}: {error}"));
        differences(kind, &object, &back, &mut lost);
    }
    lost.retain(|field| !ABSENT.iter().any(|absent| field.contains(absent)));
    assert!(lost.is_empty(), "{}", lost.join("\n"));
}

/// Collects the paths at which two values differ.
fn differences(path: &str, sent: &Value, back: &Value, out: &mut Vec<String>) {
    match (sent, back) {
        (Value::Object(sent), Value::Object(back)) => {
            let names: BTreeSet<&String> = sent.keys().chain(back.keys()).collect();
            for name in names {
                let side = |map: &Map<String, Value>| map.get(name).cloned().unwrap_or_default();
                differences(&format!("{path}.{name}"), &side(sent), &side(back), out);
            }
        }
        (Value::Array(sent), Value::Array(back)) if sent.len() == back.len() => {
            sent.iter().zip(back).for_each(|(sent, back)| differences(path, sent, back, out));
        }
        _ if sent == back => {}
        _ => out.push(format!("{path}: {sent} came back as {back}")),
    }
}

#[test]
fn other_decoders_read_lists_written_item_by_item() {
    let head = json!({"kind": "PodList", "apiVersion": "v1", "metadata": {"resourceVersion": "7"}, "items": []});
    let pod = |name: &str| {
        json!({
            "kind": "Pod", "apiVersion": "v1",
            "metadata": {"name": name, "creationTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {
                "containers": [{"name": "c", "readinessProbe": {"httpGet": {"port": 80}, "periodSeconds": 3}}],
                "volumes": [{"name": "v", "configMap": {"name": "m", "optional": false}}],
            },
        })
    };
    let mut items = Vec::new();
    for name in ["a", "b"] {
        let body = encode(pod(name).to_string().as_bytes()).expect("encoded");
        items.extend(list_item(body.into()).expect("an envelope"));
    }
    let mut out = list_head(head.to_string().as_bytes(), items.len()).expect("a list");
    out.extend(items);
    let unknown = k8s_pb::apimachinery::pkg::runtime::Unknown::decode(&out[4..]).expect("an envelope");
    let of = unknown.type_meta.expect("a type");
    assert_eq!((of.api_version.as_deref(), of.kind.as_deref()), (Some("v1"), Some("PodList")));
    let pods = core::PodList::decode(unknown.raw.expect("an object").as_slice()).expect("pods");
    assert_eq!(pods.metadata.expect("metadata").resource_version.as_deref(), Some("7"));
    let names: Vec<_> = pods.items.iter().filter_map(|pod| pod.metadata.as_ref()?.name.as_deref()).collect();
    assert_eq!(names, ["a", "b"]);
    let spec = pods.items[0].spec.as_ref().expect("a spec");
    let probe = spec.containers[0].readiness_probe.as_ref().expect("a probe");
    let port = probe.handler.as_ref().and_then(|handler| handler.http_get.as_ref()?.port.as_ref());
    assert_eq!((probe.period_seconds, port.and_then(|port| port.int_val)), (Some(3), Some(80)));
    let volume = spec.volumes[0].volume_source.as_ref().and_then(|source| source.config_map.as_ref());
    let volume = volume.expect("a config map");
    let name = volume.local_object_reference.as_ref().and_then(|reference| reference.name.as_deref());
    assert_eq!((name, volume.optional), (Some("m"), Some(false)));
}

/// Encodes an object, and decodes it with the code that is generated from Kubernetes' `.proto` files.
fn transcode<M: prost::Message + Default>(object: &Value) -> M {
    let bytes = encode(object.to_string().as_bytes()).expect("an object that fits its schema");
    let unknown = k8s_pb::apimachinery::pkg::runtime::Unknown::decode(&bytes[4..]).expect("an envelope");
    M::decode(unknown.raw.expect("an object").as_slice()).expect("a message")
}

#[test]
fn nulls_and_zero_values_keep_their_meaning_in_go() {
    let fields = json!({r#"k:{"name":"}\\"}"#: {".": {}}, "f:é": {}});
    let pod: core::Pod = transcode(&json!({
        "metadata": {
            "creationTimestamp": "1970-01-01T00:00:00Z", "deletionTimestamp": null, "unknown": [{"name": "]"}],
            "annotations": {"null": null, "\"": "\n\u{1}😀"}, "managedFields": [{"fieldsV1": fields}],
        },
        "spec": {
            "priority": 0, "hostUsers": false, "runtimeClassName": "", "affinity": {}, "os": null,
            "overhead": {"cpu": 2}, "containers": [{"args": ["", null, "c"]}],
        },
        "kind": "Pod", "apiVersion": "v1",
    }));

    let metadata = pod.metadata.expect("metadata");
    // Go reads an empty message as the year 1.
    assert_eq!(metadata.creation_timestamp.and_then(|time| time.seconds), Some(0));
    assert_eq!(metadata.deletion_timestamp, None);
    assert_eq!(json!(metadata.annotations), json!({"null": "", "\"": "\n\u{1}😀"}));
    let raw = metadata.managed_fields[0].fields_v1.clone().and_then(|fields| fields.raw);
    assert_eq!(raw, Some(fields.to_string().into_bytes()));

    let spec = pod.spec.expect("a spec");
    assert_eq!((spec.priority, spec.host_users, spec.runtime_class_name.as_deref()), (Some(0), Some(false), Some("")));
    assert_eq!((spec.affinity, spec.os), (Some(core::Affinity::default()), None));
    assert_eq!(spec.overhead["cpu"].string.as_deref(), Some("2"));
    assert_eq!(spec.containers[0].args, ["", "", "c"]);
}

#[test]
fn length_prefixes_of_every_width_are_correct() {
    for length in (0..2).chain(115..130).chain(16_370..16_386) {
        let bytes: Vec<u8> = (0..length).map(|index| index as u8).collect();
        let text = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, &bytes);
        let secret: core::Secret = transcode(&json!({"kind": "Secret", "apiVersion": "v1", "data": {"k": text}}));
        assert_eq!(secret.data["k"], bytes);
    }
}

#[test]
fn unusual_values_round_trip() {
    let schema = json!({
        "enum": ["a", null, [], 1.5], "items": [{"type": "string"}], "additionalProperties": true,
        "dependencies": {"a": ["b"], "c": {"minimum": -0.5}}, "default": "",
    });
    for object in [
        json!({
            "kind": "CustomResourceDefinition", "apiVersion": "apiextensions.k8s.io/v1",
            "spec": {"versions": [{"schema": {"openAPIV3Schema": schema}}]},
        }),
        json!({
            "kind": "PodDisruptionBudget", "apiVersion": "policy/v1",
            "spec": {"minAvailable": 0, "maxUnavailable": ""}, "status": {"disruptedPods": {"a": null}},
        }),
        json!({"kind": "Event", "apiVersion": "v1", "eventTime": "1969-12-31T23:59:58.250000Z"}),
        json!({"kind": "ControllerRevision", "apiVersion": "apps/v1", "data": {"a": null}, "revision": i64::MIN}),
    ] {
        let bytes = encode(object.to_string().as_bytes()).expect("an object that fits its schema");
        assert_eq!(decode(&bytes), Ok(object));
    }
}

#[test]
fn json_that_does_not_match_the_schema_is_an_error() {
    for wrong in [
        json!({"kind": "Table", "apiVersion": "meta.k8s.io/v1"}),
        json!({"kind": "Pod", "apiVersion": "v1", "metadata": {"name": 7}}),
        json!({"kind": "Pod", "apiVersion": "v1", "metadata": {"creationTimestamp": "noon"}}),
        json!({"kind": "Secret", "apiVersion": "v1", "data": {"k": "%"}}),
        json!({"metadata": {}}),
    ] {
        assert!(encode(wrong.to_string().as_bytes()).is_err(), "{wrong}");
    }
}
