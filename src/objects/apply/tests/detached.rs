//! Tests that `managedFields` get the same bytes whether they are kept beside an object or inside it.

use proptest::collection::vec;
use proptest::prelude::*;

use super::properties::{config, set};
use super::*;

/// Returns an object without its `managedFields`, and their stored text.
fn split(object: &Value) -> (Value, String) {
    let mut object = object.clone();
    let entries = meta::remove(&mut object, MANAGED_FIELDS);
    (object, entries.map(|entries| entries.to_string()).unwrap_or_default())
}

fn encoded(entries: &DetachedManagedFields) -> String {
    String::from_utf8(entries.encode().unwrap()).unwrap()
}

/// Builds a `managedFields` list with one entry.
fn list(api_version: &str, fields: Value) -> Value {
    json!([{"manager": "m", "operation": "Update", "apiVersion": api_version, "fieldsType": "FieldsV1",
        "fieldsV1": fields}])
}

/// Returns a set as it is read from the store.
fn stored(set: &FieldSet) -> FieldSet {
    let text = std::sync::Arc::from(set.to_json().to_string());
    FieldSet::from_text(&text, text::Reader::new(&text, 0).set().unwrap().members)
}

fn nested(depth: usize) -> Value {
    (1..depth).fold(json!({}), |inner, _| json!({"f:a": inner}))
}

proptest! {
    #[test]
    fn strings_are_quoted_like_json(text in r#"[\x00-\x22\\a\x7fé]{0,8}"#) {
        let mut quoted = String::new();
        text::push_quoted(&mut quoted, &[&text]);
        prop_assert_eq!(&quoted, &json!(text).to_string());
        prop_assert_eq!(text::Reader::new(&quoted, 0).string().unwrap(), text);
    }

    #[test]
    fn stored_sets_behave_like_parsed_ones(a in set(), b in set(), shared in set()) {
        let a = a.union(&shared);
        let b = b.union(&shared);
        prop_assert_eq!(stored(&a).has_encoding_of(&b), a == b);
        for operation in [FieldSet::union, FieldSet::difference, FieldSet::intersection] {
            let mut text = String::new();
            operation(&stored(&a), &stored(&b)).encode(false, &mut text);
            prop_assert_eq!(text, operation(&a, &b).to_json().to_string());
        }
    }

    #[test]
    fn writes_have_the_same_result(
        configs in vec(config(), 3),
        steps in vec((0..2_usize, 0..3_usize, any::<bool>(), any::<bool>()), 1..8),
    ) {
        let mut live = deployment("one").applies(None, configs[0].clone());
        for (second, (manager, config, is_update, force)) in (1..).zip(steps) {
            let by = deployment(["one", "two"][manager]).at(second);
            let config = by.complete(&configs[config]);
            let (old, text) = split(&live);
            let mut entries = DetachedManagedFields::decode(text.as_bytes()).unwrap();

            let (expected, result) = if is_update {
                let mut new = old.clone();
                crate::patch::merge(&mut new, &config).unwrap();
                entries.track_update(Some(&old), &mut new, &by.write());
                (Ok(by.patches(&live, config)), Ok(new))
            } else {
                let write = by.write();
                (apply(Some(&live), &config, &write, force), entries.apply(Some(&old), &config, &write, force))
            };
            prop_assert_eq!(result.map(|new| (new, encoded(&entries))), expected.clone().map(|new| split(&new)));
            live = expected.unwrap_or(live);
        }
    }
}

#[test]
fn untouched_fields_are_not_parsed() {
    // Parsing would sort these.
    let unsorted = json!({"f:b": {}, "f:a": {}});
    let text = list("v1", json!({"f:binaryData": unsorted, "f:data": {"f:a": {}}})).to_string();
    let mut entries = DetachedManagedFields::decode(text.as_bytes()).unwrap();
    let old = json!({"data": {"a": "1"}});
    entries.track_update(Some(&old), &mut json!({"data": {}}), &config_map("other").write());
    assert_eq!(encoded(&entries), list("v1", json!({"f:binaryData": unsorted})).to_string());
}

#[test]
fn unusual_entries_are_read_like_json() {
    for entries in [
        json!([]),
        json!([{"manager": "m"}]),
        list("v1", json!(null)),
        list("v1", nested(40)),
        list("v1", json!({"x": {}})),
        list("v1", json!({"f:a": {".": {}}, "r:unknown": {}})),
        list("v1", json!({"f:a": {"f:b": {}, ".": {}}})),
        list("autoscaling/v1", json!({"f:spec": {"f:targetCPUUtilizationPercentage": {}}})),
    ] {
        let decoded = ManagedFields::decode(&entries.to_string().into());
        assert_eq!(decoded, ManagedFields::from_json(Some(&entries)).ok(), "{entries}");
        let decoded = decoded.unwrap_or_default();
        assert_eq!(decoded.encode().unwrap(), decoded.to_json().map(|json| json.to_string()).unwrap_or_default());
    }
}

#[test]
fn truncated_entries_are_rejected() {
    let text = list("v1", json!({"f:é": {".": {}, "v:\"a\"": {}}})).to_string();
    for length in 1..text.len() {
        assert!(DetachedManagedFields::decode(&text.as_bytes()[..length]).is_none(), "{length}");
    }
}

#[test]
fn entries_count_towards_the_depth_of_their_object() {
    for depth in 115..119 {
        let mut object = json!({"metadata": {"managedFields": list("v1", nested(depth))}});
        let fits = crate::size::depth(&object) <= crate::size::MAX_STORED_DEPTH;
        let mut entries = DetachedManagedFields::default();
        entries.track_update(None, &mut object, &config_map("m").write());
        assert_eq!(entries.encode().is_some(), fits, "{depth}");
    }
}
