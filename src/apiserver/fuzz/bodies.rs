//! Fuzz targets for JSON, YAML and protobuf bodies, including the steps that a decoded object passes until it is
//! stored.

use control::object::{record, resource_of};
use objects::{Kind, ServedKindSet, UpdateTargetSubresource, meta};
use serde_json::{Value, json};
use state::resource::CRDS;

use crate::codec::json::{ParsedRequestBody, parse_json, parse_yaml};
use crate::codec::{protobuf, yaml};

/// The fixed current time that the fuzz targets use.
pub const NOW: jiff::Timestamp = jiff::Timestamp::UNIX_EPOCH;

/// Returns the built-in kind that an object's `apiVersion` and `kind` name.
pub fn kind_of(object: &Value) -> Option<&'static Kind> {
    let version = meta::text(object, &["apiVersion"]);
    let name = meta::text(object, &["kind"]);
    ServedKindSet::builtin().all().find(|kind| kind.kind == name && kind.api_version() == version)
}

/// Fuzzes the JSON decoder, and compares its result with `serde_json`.
pub fn json(bytes: &[u8]) {
    let parsed = parse_json(bytes);
    let plain = serde_json::from_slice::<Value>(bytes);
    if let Ok(ParsedRequestBody { value, .. }) = &parsed {
        assert_eq!(Some(value), plain.ok().as_ref(), "differs from serde_json");
    }
    let Ok(ParsedRequestBody { value, .. }) = parsed else { return };
    assert_round_trip(&value);
    assert_write_path(value);
}

/// Fuzzes the YAML decoder.
pub fn yaml(bytes: &[u8]) {
    let Ok(ParsedRequestBody { value, .. }) = parse_yaml(bytes) else { return };
    assert_round_trip(&value);
    assert_write_path(value);
}

/// Fuzzes the protobuf decoder.
pub fn protobuf(bytes: &[u8]) {
    let Ok(object) = protobuf::decode(bytes) else { return };
    assert!(object["kind"].is_string() && object["apiVersion"].is_string(), "{object}");
    assert_write_path(object);
}

/// Asserts that a value survives a round trip through both JSON and YAML.
fn assert_round_trip(value: &Value) {
    let text = value.to_string();
    let again = parse_json(text.as_bytes()).expect("JSON that this server wrote");
    assert_eq!((&again.value, again.duplicates.len()), (value, 0), "{text}");
    let text = yaml::from_json(text.as_bytes()).expect("JSON that this server wrote");
    let again = parse_yaml(&text).expect("YAML that this server wrote");
    assert_eq!((&again.value, again.duplicates.len()), (value, 0), "{}", text.escape_ascii());
}

/// Passes an object through decoding, defaulting, validation and storage encoding, and asserts that these steps are
/// idempotent and lossless.
pub fn assert_write_path(mut object: Value) {
    let Some(kind) = kind_of(&object) else { return };
    if kind.decode(&mut object).is_err() {
        return;
    }
    let decoded = object.clone();
    assert_eq!(kind.decode(&mut object), Ok(Vec::new()), "{decoded}");
    assert_eq!(object, decoded, "decoded twice");
    kind.default(&mut object);
    let defaulted = object.clone();
    kind.default(&mut object);
    assert_eq!(object, defaulted, "defaulted twice");
    meta::init_system_fields(&mut object, "uid", NOW);
    kind.prepare_create(&mut object);
    if !kind.validate(&object, None).is_empty() {
        return;
    }
    assert_read_back(kind, &object);
    assert_eq!(kind.row(&object, NOW).len(), kind.columns().len());
    let mut same = object.clone();
    kind.prepare_update(&mut same, &object, UpdateTargetSubresource::Main);
    assert_eq!(same, object, "a no-op update must change nothing");
    assert_eq!(kind.validate(&same, Some(&object)), Vec::new(), "{object}");
}

/// Asserts that a valid object is either rejected by the store's encoder, or reaches every kind of reader unchanged.
pub fn assert_read_back(kind: &Kind, object: &Value) {
    let Ok(put) = record::put(kind, object) else { return };
    let record = record::from_put(put, 7);
    let text = record.json();
    let mut expected = object.clone();
    meta::set(&mut expected, &["metadata", "resourceVersion"], "7".into());
    let stored: Value = serde_json::from_slice(&text).expect("a stored object");
    assert_eq!(stored, expected, "as it was stored");

    // A Table in a watch event is the deepest document around an object.
    let event = json!({"object": {"rows": [{"object": stored}]}});
    let as_yaml = yaml::from_json(event.to_string().as_bytes()).expect("a watch event");
    assert_eq!(serde_yaml::from_slice::<Value>(&as_yaml).expect("YAML that this server wrote"), event);

    let as_protobuf = protobuf::encode(&text).expect("an object that fits its schema");
    // The schema of a definition may be deeper than a protobuf request, and its bounds become floating-point numbers.
    if resource_of(kind) != CRDS {
        let mut decoded = protobuf::decode(&as_protobuf).expect("protobuf that this server wrote");
        kind.decode(&mut decoded).expect("an object that fits its schema");
        // Protobuf has no fields for the type of an embedded claim.
        for claim in meta::list_mut(&mut expected, &["spec", "volumeClaimTemplates"]) {
            meta::remove(claim, &["apiVersion"]);
            meta::remove(claim, &["kind"]);
        }
        assert_eq!(decoded, expected, "as protobuf");
    }
}
