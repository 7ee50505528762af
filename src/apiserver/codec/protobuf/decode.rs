//! Decodes Kubernetes protobuf bodies to `serde_json::Value`.

use std::cell::Cell;

use base64::Engine as _;
use objects::schema::{
    self, ProtobufFieldCardinality, ProtobufFieldDescriptor, ProtobufFieldType, ProtobufMessageDescriptor,
    ZeroValueEncoding,
};
use serde_json::{Map, Value};

use super::scalar::{bytes_of, decode_scalar};
use super::wire::{MAGIC, ProtobufDecodeBudget, ProtobufDecodeError, ProtobufFieldReader, ProtobufWireValue};
use crate::codec::json;

/// Decodes a complete protobuf body, including its envelope, to JSON.
///
/// # Errors
/// Fails if the body is malformed or its kind is unknown.
pub fn decode(body: &[u8]) -> Result<Value, ProtobufDecodeError> {
    let values = Cell::new(json::MAX_VALUES);
    decode_envelope(body, ProtobufDecodeBudget { depth: 0, values: &values })
}

/// Decodes a `runtime.Unknown` envelope and the object in it, within the given budget.
///
/// # Errors
/// Fails if the body is malformed or its kind is unknown.
fn decode_envelope(body: &[u8], budget: ProtobufDecodeBudget<'_>) -> Result<Value, ProtobufDecodeError> {
    let rest = body
        .strip_prefix(MAGIC)
        .ok_or_else(|| ProtobufDecodeError::malformed("it does not begin with the Kubernetes magic"))?;
    let mut api_version = String::new();
    let mut kind = String::new();
    let mut raw = &[][..];
    let mut reader = ProtobufFieldReader::new(rest);
    while let Some((tag, wire)) = reader.next()? {
        match (tag, wire) {
            (1, ProtobufWireValue::Bytes(meta)) => {
                let mut meta = ProtobufFieldReader::new(meta);
                while let Some((tag, wire)) = meta.next()? {
                    match (tag, wire) {
                        (1, ProtobufWireValue::Bytes(text)) => api_version = utf8(text)?,
                        (2, ProtobufWireValue::Bytes(text)) => kind = utf8(text)?,
                        _ => {}
                    }
                }
            }
            (2, ProtobufWireValue::Bytes(bytes)) => raw = bytes,
            (3, ProtobufWireValue::Bytes(encoding)) if !encoding.is_empty() => {
                return Err(ProtobufDecodeError::malformed("an encoding of the inner object is not supported"));
            }
            (4, ProtobufWireValue::Bytes(kind))
                if !kind.is_empty() && kind != b"application/vnd.kubernetes.protobuf" =>
            {
                return Err(ProtobufDecodeError::malformed("the inner object is not protobuf"));
            }
            _ => {}
        }
    }
    let Some(message) = schema::find_kind(&api_version, &kind) else {
        return Err(ProtobufDecodeError::UnknownKind { api_version, kind });
    };
    let mut object = Map::new();
    object.insert("kind".into(), kind.into());
    object.insert("apiVersion".into(), api_version.into());
    decode_fields(message, raw, &mut object, budget.descend()?)?;
    Ok(Value::Object(object))
}

fn utf8(bytes: &[u8]) -> Result<String, ProtobufDecodeError> {
    String::from_utf8(bytes.to_vec()).map_err(|_| ProtobufDecodeError::malformed("a string is not UTF-8"))
}

/// Decodes the fields of `message` into `out`. Unknown tags are skipped, as usual in protobuf.
fn decode_fields(
    message: &ProtobufMessageDescriptor,
    bytes: &[u8],
    out: &mut Map<String, Value>,
    budget: ProtobufDecodeBudget<'_>,
) -> Result<(), ProtobufDecodeError> {
    let mut reader = ProtobufFieldReader::new(bytes);
    while let Some((tag, wire)) = reader.next()? {
        let Some(field) = message.field(tag) else { continue };
        match (field.mode, field.kind, wire) {
            (ProtobufFieldCardinality::Inline, ProtobufFieldType::Message(inner), ProtobufWireValue::Bytes(bytes)) => {
                decode_fields(inner.descriptor(), bytes, out, budget.descend()?)?;
            }
            (ProtobufFieldCardinality::Map, kind, ProtobufWireValue::Bytes(entry)) => {
                let (key, value) = decode_map_entry(kind, entry, budget)?;
                match find_member(out, field.name) {
                    Some(Value::Object(map)) => drop(map.insert(key, value)),
                    _ => drop(out.insert(field.name.into(), Value::from_iter([(key, value)]))),
                }
            }
            (ProtobufFieldCardinality::Repeated, kind, wire) => match find_member(out, field.name) {
                Some(Value::Array(items)) => decode_repeated(kind, wire, items, budget)?,
                _ => {
                    let mut items = Vec::with_capacity(1);
                    decode_repeated(kind, wire, &mut items, budget)?;
                    out.insert(field.name.into(), Value::Array(items));
                }
            },
            (_, _, wire) => {
                if let Some(value) = decode_singular(field, wire, budget)? {
                    out.insert(field.name.into(), value);
                }
            }
        }
    }
    Ok(())
}

/// Returns a member of an object that is being decoded. Encoders write the items of a list or map together, so it is
/// usually the last member, and is found without hashing.
fn find_member<'a>(object: &'a mut Map<String, Value>, name: &str) -> Option<&'a mut Value> {
    let is_last = object.keys().next_back()? == name;
    if is_last { object.values_mut().next_back() } else { object.get_mut(name) }
}

fn decode_singular(
    field: &ProtobufFieldDescriptor,
    wire: ProtobufWireValue<'_>,
    budget: ProtobufDecodeBudget<'_>,
) -> Result<Option<Value>, ProtobufDecodeError> {
    // Go sends every field that is not a pointer, also if it is empty.
    let empty = match (&wire, field.zero) {
        (ProtobufWireValue::Bytes(bytes), ZeroValueEncoding::Omitted | ZeroValueEncoding::Present) => {
            bytes.is_empty() && field.kind == ProtobufFieldType::String
        }
        (ProtobufWireValue::Varint(number), ZeroValueEncoding::Omitted) => *number == 0,
        _ => false,
    };
    if empty { Ok(None) } else { decode_value(field.kind, wire, budget) }
}

/// Appends one item of a repeated field to `out`, or all items of a packed one.
fn decode_repeated(
    kind: ProtobufFieldType,
    wire: ProtobufWireValue<'_>,
    out: &mut Vec<Value>,
    budget: ProtobufDecodeBudget<'_>,
) -> Result<(), ProtobufDecodeError> {
    if let (ProtobufFieldType::Integer, ProtobufWireValue::Bytes(packed)) = (kind, &wire) {
        let mut reader = ProtobufFieldReader::new(packed);
        while !reader.is_empty() {
            budget.count_value()?;
            out.push((reader.varint()? as i64).into());
        }
        return Ok(());
    }
    // An unset item keeps its position, such as the null in the `enum` of a schema.
    out.push(decode_value(kind, wire, budget)?.unwrap_or(Value::Null));
    Ok(())
}

fn decode_map_entry(
    kind: ProtobufFieldType,
    entry: &[u8],
    budget: ProtobufDecodeBudget<'_>,
) -> Result<(String, Value), ProtobufDecodeError> {
    budget.count_value()?;
    let mut key = String::new();
    let mut found = None;
    let mut reader = ProtobufFieldReader::new(entry);
    while let Some((tag, wire)) = reader.next()? {
        match (tag, wire) {
            (1, ProtobufWireValue::Bytes(text)) => key = utf8(text)?,
            (2, wire) => found = Some(decode_value(kind, wire, budget)?.unwrap_or(Value::Null)),
            _ => {}
        }
    }
    let absent = || match kind {
        ProtobufFieldType::Message(_) => Value::Object(Map::new()),
        _ => Value::String(String::new()),
    };
    Ok((key, found.unwrap_or_else(absent)))
}

fn decode_value(
    kind: ProtobufFieldType,
    wire: ProtobufWireValue<'_>,
    budget: ProtobufDecodeBudget<'_>,
) -> Result<Option<Value>, ProtobufDecodeError> {
    budget.count_value()?;
    Ok(Some(match (kind, wire) {
        (ProtobufFieldType::String, ProtobufWireValue::Bytes(bytes)) => utf8(bytes)?.into(),
        (ProtobufFieldType::Bytes, ProtobufWireValue::Bytes(bytes)) => {
            base64::engine::general_purpose::STANDARD.encode(bytes).into()
        }
        (ProtobufFieldType::Integer, ProtobufWireValue::Varint(number)) => (number as i64).into(),
        (ProtobufFieldType::Bool, ProtobufWireValue::Varint(number)) => (number != 0).into(),
        (ProtobufFieldType::Double, ProtobufWireValue::Fixed64(bits)) => f64::from_bits(bits).into(),
        (ProtobufFieldType::Message(id), ProtobufWireValue::Bytes(bytes)) => {
            return decode_message(id.descriptor(), bytes, budget.descend()?);
        }
        _ => return Err(ProtobufDecodeError::malformed("a field has the wrong wire type")),
    }))
}

fn decode_message(
    message: &ProtobufMessageDescriptor,
    bytes: &[u8],
    budget: ProtobufDecodeBudget<'_>,
) -> Result<Option<Value>, ProtobufDecodeError> {
    if !message.is_opaque {
        let mut object = Map::new();
        decode_fields(message, bytes, &mut object, budget)?;
        return Ok(Some(Value::Object(object)));
    }
    if message.name == "runtime.RawExtension" {
        let raw = bytes_of(bytes, 1)?;
        if raw.starts_with(MAGIC) {
            return decode_envelope(raw, budget.descend()?).map(Some);
        }
    }
    if let Some(result) = decode_scalar(message.name, bytes, budget) {
        return result;
    }
    let mut object = Map::new();
    decode_fields(message, bytes, &mut object, budget)?;
    let take = |mut object: Map<String, Value>, name: &str| object.remove(name);
    Ok(match message.name {
        // Named Go slice types, which are wrapper messages in protobuf and plain lists in JSON.
        "authentication/v1.ExtraValue"
        | "authorization/v1.ExtraValue"
        | "certificates/v1.ExtraValue"
        | "meta/v1.Verbs" => Some(take(object, "items").unwrap_or_else(|| Value::Array(Vec::new()))),
        // The union types of JSON Schema.
        "apiextensions/v1.JsonSchemaPropsOrBool" => {
            Some(object.remove("schema").unwrap_or_else(|| object.remove("allows").unwrap_or(Value::Bool(false))))
        }
        "apiextensions/v1.JsonSchemaPropsOrArray" | "apiextensions/v1.JsonSchemaPropsOrStringArray" => {
            let list = message.fields.last().map_or("", |field| field.name);
            object.remove("schema").or_else(|| object.remove(list))
        }
        _ => Some(Value::Object(object)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use serde_json::json;

    /// Writes one length-delimited field.
    fn put(out: &mut Vec<u8>, tag: u32, bytes: &[u8]) {
        prost::encoding::encode_key(tag, prost::encoding::WireType::LengthDelimited, out);
        prost::encoding::encode_varint(bytes.len() as u64, out);
        out.extend_from_slice(bytes);
    }

    fn wrap(api_version: &str, kind: &str, raw: &[u8]) -> Vec<u8> {
        let mut meta = Vec::new();
        let mut unknown = MAGIC.to_vec();
        put(&mut meta, 1, api_version.as_bytes());
        put(&mut meta, 2, kind.as_bytes());
        put(&mut unknown, 1, &meta);
        put(&mut unknown, 2, raw);
        unknown
    }

    #[test]
    fn structs_of_k8s_pb_become_the_json_clients_send() {
        use k8s_pb::api::apps::v1 as apps;
        use k8s_pb::api::core::v1 as core;
        use k8s_pb::apimachinery::pkg::apis::meta::v1 as meta;
        use k8s_pb::apimachinery::pkg::{api::resource::Quantity, util::intstr::IntOrString};
        use prost::Message as _;

        let metadata = meta::ObjectMeta {
            name: Some("web".into()),
            namespace: Some(String::new()),
            generation: Some(0),
            creation_timestamp: Some(meta::Time::default()),
            labels: [("app".to_string(), "web".to_string()), ("empty".to_string(), String::new())].into(),
            ..Default::default()
        };
        let container = core::Container {
            name: Some("c".into()),
            image: Some("i:1".into()),
            tty: Some(false),
            resources: Some(core::ResourceRequirements {
                limits: [("cpu".to_string(), Quantity { string: Some("100m".into()) })].into(),
                ..Default::default()
            }),
            readiness_probe: Some(core::Probe {
                handler: Some(core::ProbeHandler {
                    http_get: Some(core::HttpGetAction {
                        path: Some("/".into()),
                        port: Some(IntOrString { r#type: Some(1), int_val: Some(0), str_val: Some("http".into()) }),
                        ..Default::default()
                    }),
                    ..Default::default()
                }),
                period_seconds: Some(0),
                ..Default::default()
            }),
            ..Default::default()
        };
        let deployment = apps::Deployment {
            metadata: Some(metadata.clone()),
            spec: Some(apps::DeploymentSpec {
                replicas: Some(0),
                paused: Some(false),
                template: Some(core::PodTemplateSpec {
                    metadata: Some(meta::ObjectMeta::default()),
                    spec: Some(core::PodSpec {
                        containers: vec![container],
                        volumes: vec![core::Volume {
                            name: Some("v".into()),
                            volume_source: Some(core::VolumeSource {
                                empty_dir: Some(core::EmptyDirVolumeSource::default()),
                                ..Default::default()
                            }),
                        }],
                        enable_service_links: Some(false),
                        host_network: Some(false),
                        ..Default::default()
                    }),
                }),
                ..Default::default()
            }),
            status: Some(apps::DeploymentStatus::default()),
        };
        assert_eq!(
            decode(&wrap("apps/v1", "Deployment", &deployment.encode_to_vec())),
            Ok(json!({
                "kind": "Deployment", "apiVersion": "apps/v1",
                "metadata": {"name": "web", "labels": {"app": "web", "empty": ""}},
                "spec": {
                    "replicas": 0,
                    "template": {"metadata": {}, "spec": {
                        "volumes": [{"name": "v", "emptyDir": {}}],
                        "containers": [{
                            "name": "c", "image": "i:1",
                            "resources": {"limits": {"cpu": "100m"}},
                            "readinessProbe": {"httpGet": {"path": "/", "port": "http"}},
                        }],
                        "enableServiceLinks": false,
                    }},
                },
                "status": {},
            }))
        );

        let secret = core::Secret {
            metadata: Some(metadata),
            data: [("k".to_string(), vec![1, 2, 3])].into(),
            r#type: Some("Opaque".into()),
            ..Default::default()
        };
        let got = decode(&wrap("v1", "Secret", &secret.encode_to_vec())).unwrap_or_default();
        assert_eq!(got["data"], json!({"k": "AQID"}));
        let time = meta::Time { seconds: Some(1_700_000_000), nanos: Some(0) };
        let lease = k8s_pb::api::coordination::v1::Lease {
            spec: Some(k8s_pb::api::coordination::v1::LeaseSpec {
                renew_time: Some(meta::MicroTime { seconds: Some(1_700_000_000), nanos: Some(123_456_000) }),
                ..Default::default()
            }),
            metadata: Some(meta::ObjectMeta { creation_timestamp: Some(time), ..Default::default() }),
        };
        let got = decode(&wrap("coordination.k8s.io/v1", "Lease", &lease.encode_to_vec())).unwrap_or_default();
        assert_eq!(got["spec"]["renewTime"], "2023-11-14T22:13:20.123456Z");
        assert_eq!(got["metadata"]["creationTimestamp"], "2023-11-14T22:13:20Z");
    }

    #[test]
    fn meta_kinds_decode_under_any_group() {
        let mut raw = Vec::new();
        put(&mut raw, 4, b"Background");
        for version in ["v1", "apps/v1", "policy/v1"] {
            assert_eq!(
                decode(&wrap(version, "DeleteOptions", &raw)),
                Ok(json!({"kind": "DeleteOptions", "apiVersion": version, "propagationPolicy": "Background"}))
            );
        }
        assert_eq!(
            decode(&wrap("v1", "Nothing", &[])),
            Err(ProtobufDecodeError::UnknownKind { api_version: "v1".into(), kind: "Nothing".into() })
        );
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode(&wrap("v1", "Pod", &bytes));
            let _ = decode(&wrap("apiextensions.k8s.io/v1", "CustomResourceDefinition", &bytes));
            let _ = decode(&bytes);
        }
    }
}
