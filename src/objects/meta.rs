//! Accessors for `metadata` and other well-known fields of an object held as a JSON value.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde_json::{Map, Value, json};

/// The alphabet of generated name suffixes: no vowels and no look-alikes.
const SUFFIX_ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
const SUFFIX_LENGTH: usize = 5;
/// Maximum length of the `generateName` prefix, so that prefix and suffix together fit in a DNS label.
const MAX_GENERATE_NAME_PREFIX_BYTES: usize = 63 - SUFFIX_LENGTH;
/// Maximum number of members of a JSON object that is searched by comparing names. Up to this size, that is faster than
/// hashing the name.
const MAX_SCANNED_MEMBERS: usize = 24;

/// One entry of `metadata.ownerReferences`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnerReference {
    /// API group and version of the owner, such as `apps/v1`.
    pub api_version: String,
    /// Kind of the owner, such as `ReplicaSet`.
    pub kind: String,
    /// Name of the owner object.
    pub name: String,
    /// UID of the owner object.
    pub uid: String,
    /// Whether the owner is the dependent's managing controller.
    pub controller: bool,
    /// Whether foreground deletion of the owner waits for this dependent.
    pub block_owner_deletion: bool,
}

/// Returns the member `name` of a JSON object, like [`Map::get`], but faster for the small objects of the API.
pub fn member<'a>(members: &'a Map<String, Value>, name: &str) -> Option<&'a Value> {
    if members.len() > MAX_SCANNED_MEMBERS {
        return members.get(name);
    }
    members.iter().find(|(known, _)| is_same_name(known, name)).map(|(_, value)| value)
}

/// Returns the field `name` of a value, like [`Value::get`]; see [`member`].
pub fn field<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    member(object.as_object()?, name)
}

/// Returns the field `name` of a value for modification, like [`Value::get_mut`]; see [`member`].
pub fn field_mut<'a>(object: &'a mut Value, name: &str) -> Option<&'a mut Value> {
    let members = object.as_object_mut()?;
    if members.len() > MAX_SCANNED_MEMBERS {
        return members.get_mut(name);
    }
    members.iter_mut().find(|(known, _)| is_same_name(known, name)).map(|(_, value)| value)
}

/// Compares two names. Their lengths and first bytes usually decide, which saves a call of `memcmp`.
fn is_same_name(one: &str, other: &str) -> bool {
    one.len() == other.len() && one.as_bytes().first() == other.as_bytes().first() && one == other
}

/// Returns whether two values are equal, like `==`, but without looking up members that are in the same position.
pub fn json_eq(one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Object(one), Value::Object(other)) => {
            one.len() == other.len()
                && one.iter().zip(other).all(|((name, value), (other_name, beside))| {
                    let counterpart = if name == other_name { Some(beside) } else { member(other, name) };
                    counterpart.is_some_and(|counterpart| json_eq(value, counterpart))
                })
        }
        (Value::Array(one), Value::Array(other)) => {
            one.len() == other.len() && one.iter().zip(other).all(|(one, other)| json_eq(one, other))
        }
        _ => one == other,
    }
}

/// Returns the value at a path of field names, such as `&["spec", "nodeName"]`; `None` if it is absent or null.
pub fn at<'a>(object: &'a Value, path: &[&str]) -> Option<&'a Value> {
    path.iter().try_fold(object, |value, name| field(value, name)).filter(|value| !value.is_null())
}

/// Returns the value at a field path for modification, even if it is null; `None` if it is absent.
pub fn at_mut<'a>(object: &'a mut Value, path: &[&str]) -> Option<&'a mut Value> {
    path.iter().try_fold(object, |value, name| field_mut(value, name))
}

/// Returns the string at a field path, or `""` if there is none.
pub fn text<'a>(object: &'a Value, path: &[&str]) -> &'a str {
    at(object, path).and_then(Value::as_str).unwrap_or("")
}

/// Returns the integer at a field path, or `None` if there is none.
pub fn int(object: &Value, path: &[&str]) -> Option<i64> {
    at(object, path).and_then(Value::as_i64)
}

/// Returns the boolean at a field path, or false if there is none.
pub fn flag(object: &Value, path: &[&str]) -> bool {
    at(object, path).and_then(Value::as_bool).unwrap_or(false)
}

/// Returns the list at a field path, or an empty slice if there is none.
pub fn list<'a>(object: &'a Value, path: &[&str]) -> &'a [Value] {
    at(object, path).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

/// Returns the list at a field path for modification, or an empty slice if there is none.
pub fn list_mut<'a>(object: &'a mut Value, path: &[&str]) -> &'a mut [Value] {
    match at_mut(object, path) {
        Some(Value::Array(list)) => list,
        _ => &mut [],
    }
}

/// Returns a copy of the string map at a field path, skipping values that are not strings.
pub fn strings(object: &Value, path: &[&str]) -> BTreeMap<String, String> {
    at(object, path)
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
        .filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())))
        .collect()
}

/// Sets the value at a field path, creating parent maps as needed. A parent that is not a map is replaced by one.
pub fn set(object: &mut Value, path: &[&str], value: Value) {
    *path.iter().fold(object, |here, name| member_or_null(map_mut(here), name)) = value;
}

/// Appends an item to the list at a field path, which is created if there is none.
pub fn push(object: &mut Value, path: &[&str], item: Value) {
    match at_mut(object, path) {
        Some(Value::Array(items)) => items.push(item),
        _ => set(object, path, Value::Array(vec![item])),
    }
}

/// Returns the member `name` for modification, and adds it as null if it is absent.
fn member_or_null<'a>(members: &'a mut Map<String, Value>, name: &str) -> &'a mut Value {
    if members.len() <= MAX_SCANNED_MEMBERS
        && let Some(index) = members.keys().position(|known| is_same_name(known, name))
    {
        return members.values_mut().nth(index).expect("the index is that of a member");
    }
    members.entry(name).or_insert(Value::Null)
}

/// Sets the value at a field path only if the field is absent or null.
pub fn set_if_absent(object: &mut Value, path: &[&str], value: Value) {
    if at(object, path).is_none() {
        set(object, path, value);
    }
}

/// Sets the value at a field path only if the field is absent or has a Go zero value.
pub fn set_if_empty(object: &mut Value, path: &[&str], value: Value) {
    if at(object, path).is_none_or(is_empty) {
        set(object, path, value);
    }
}

/// Removes and returns the field at a path, preserving the order of the other fields.
pub fn remove(object: &mut Value, path: &[&str]) -> Option<Value> {
    let (last, parents) = path.split_last()?;
    let members = at_mut(object, parents)?.as_object_mut()?;
    member(members, last)?;
    members.shift_remove(*last)
}

/// Copies the field at a path from `from` into `object`, or removes it from `object` if `from` lacks it.
pub fn copy(object: &mut Value, from: &Value, path: &[&str]) {
    match at(from, path) {
        Some(value) => set(object, path, value.clone()),
        None => drop(remove(object, path)),
    }
}

fn map_mut(value: &mut Value) -> &mut Map<String, Value> {
    if !value.is_object() {
        *value = Value::Object(Map::new());
    }
    match value {
        Value::Object(map) => map,
        // The value was replaced by an object above.
        _ => unreachable!(),
    }
}

/// Returns whether a value is a Go zero value (null, `""`, `[]`, `{}`, false or 0), which clients send for "not set".
pub fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(b) => !b,
        Value::Number(n) => n.as_i64() == Some(0),
        Value::String(s) => s.is_empty(),
        Value::Array(list) => list.is_empty(),
        Value::Object(map) => map.is_empty(),
    }
}

/// Fields that are not pointers in Go, so that 0 and false mean the same as absent. Clients differ in whether they send
/// the zero value or omit the field.
const NON_POINTER_FIELDS: &[&str] = &[
    "chapAuthDiscovery",
    "chapAuthSession",
    "divisor",
    "healthCheckNodePort",
    "hostIPC",
    "hostNetwork",
    "hostPID",
    "hostPort",
    "initialDelaySeconds",
    "minReadySeconds",
    "nodePort",
    "partition",
    "paused",
    "publishNotReadyAddresses",
    "readOnly",
    "seconds",
    "sslEnabled",
    "stdin",
    "stdinOnce",
    "tty",
    "unschedulable",
];

/// Map fields with user-defined keys, in which an empty value differs from an absent key.
const FREE_FORM_MAPS: &[&str] = &["annotations", "labels", "matchLabels", "nodeSelector", "parameters"];

/// Fields whose presence matters even if they are empty: they choose a volume type or select everything.
const PRESENCE_SENSITIVE_FIELDS: &[&str] =
    &["downwardAPI", "emptyDir", "labelSelector", "namespaceSelector", "projected"];

/// Fields that are pointers to structs in Go, so that `{}` differs from absent.
const STRUCT_POINTER_FIELDS: &[&str] = &[
    "affinity",
    "appArmorProfile",
    "capabilities",
    "configMapKeyRef",
    "dataSource",
    "dataSourceRef",
    "dnsConfig",
    "exec",
    "fieldRef",
    "fileKeyRef",
    "grpc",
    "httpGet",
    "lifecycle",
    "livenessProbe",
    "nodeAffinity",
    "onExitCodes",
    "ordinals",
    "os",
    "podAffinity",
    "podAntiAffinity",
    "podFailurePolicy",
    "postStart",
    "preStop",
    "readinessProbe",
    "requiredDuringSchedulingIgnoredDuringExecution",
    "resourceFieldRef",
    "rollingUpdate",
    "seLinuxOptions",
    "seccompProfile",
    "secretKeyRef",
    "securityContext",
    "selector",
    "sleep",
    "startupProbe",
    "successPolicy",
    "tcpSocket",
    "valueFrom",
    "windowsOptions",
];

/// Fields that are pointers to strings in Go, so that `""` differs from absent.
const STRING_POINTER_FIELDS: &[&str] = &[
    "fsGroupChangePolicy",
    "hostnameOverride",
    "localhostProfile",
    "managedBy",
    "mountPropagation",
    "nodeAffinityPolicy",
    "nodeTaintsPolicy",
    "preemptionPolicy",
    "procMount",
    "recursiveReadOnly",
    "restartPolicy",
    "runtimeClassName",
    "seLinuxChangePolicy",
    "storageClassName",
    "succeededIndexes",
    "supplementalGroupsPolicy",
    "volumeAttributesClassName",
];

/// Fields that hold a quantity or a map of quantities, which are compared by value.
const QUANTITY_FIELDS: &[&str] =
    &["capacity", "divisor", "hard", "limits", "overhead", "podFixed", "requests", "sizeLimit"];

/// Returns whether two values are equal after decoding into Go types, where an empty field equals an absent one unless
/// it is a pointer, and quantities are equal if their values are. Upstream: `apiequality.Semantic.DeepEqual`.
pub fn semantic_eq(one: &Value, other: &Value) -> bool {
    json_eq(one, other) || are_equal(one, other, true)
}

/// Returns whether two values of the field named `key` are semantically equal; see `semantic_eq`.
pub fn field_semantic_eq(key: &str, one: &Value, other: &Value) -> bool {
    json_eq(one, other) || are_fields_equal(key, one, other, true)
}

/// Returns whether two pod templates describe the same pods. Unlike in [`semantic_eq`], a pointer to an empty value
/// equals an absent one, so that such a difference between stored templates starts no rollout.
pub fn templates_eq(one: &Value, other: &Value) -> bool {
    json_eq(one, other) || are_equal(one, other, false)
}

fn are_equal(one: &Value, other: &Value, has_pointers: bool) -> bool {
    match (one, other) {
        (Value::Object(one), Value::Object(other)) => {
            // The `resources` of a pod spec are a pointer, unlike those of a container.
            if has_pointers
                && one.contains_key("containers")
                && one.contains_key("resources") != other.contains_key("resources")
            {
                return false;
            }
            // Visit a key that both maps have only once; otherwise the work doubles at every level.
            one.keys().chain(other.keys().filter(|key| !one.contains_key(*key))).all(|key| {
                let [one, other] = [one, other].map(|map| map.get(key).unwrap_or(&Value::Null));
                are_fields_equal(key, one, other, has_pointers)
            })
        }
        (Value::Array(one), Value::Array(other)) => {
            one.len() == other.len() && one.iter().zip(other).all(|(one, other)| are_equal(one, other, has_pointers))
        }
        (Value::Object(map), Value::Null) | (Value::Null, Value::Object(map)) => {
            map.iter().all(|(key, value)| are_fields_equal(key, value, &Value::Null, has_pointers))
        }
        (Value::Array(list), Value::Null) | (Value::Null, Value::Array(list)) => list.is_empty(),
        (Value::String(text), Value::Null) | (Value::Null, Value::String(text)) => text.is_empty(),
        _ => one == other,
    }
}

fn are_fields_equal(key: &str, one: &Value, other: &Value, has_pointers: bool) -> bool {
    let none = |value: &Value| value.as_object().map_or(value.is_null(), Map::is_empty);
    if FREE_FORM_MAPS.contains(&key) {
        return one == other || (none(one) && none(other));
    }
    if one.is_null() != other.is_null() {
        let is_pointer = match if one.is_null() { other } else { one } {
            Value::Object(_) => STRUCT_POINTER_FIELDS.contains(&key),
            Value::String(_) => STRING_POINTER_FIELDS.contains(&key),
            _ => false,
        };
        if PRESENCE_SENSITIVE_FIELDS.contains(&key) || (has_pointers && is_pointer) {
            return false;
        }
    }
    // A non-pointer Quantity serializes its zero value as "0".
    let zero = |value: &Value| is_empty(value) || value == "0";
    are_equal(one, other, has_pointers)
        || (NON_POINTER_FIELDS.contains(&key) && zero(one) && zero(other))
        || (QUANTITY_FIELDS.contains(&key) && are_quantities_equal(one, other))
}

/// Compares two quantities or maps of quantities, in the thousandths to which defaulting rounds them.
fn are_quantities_equal(one: &Value, other: &Value) -> bool {
    let milli = |value: &Value| Some(crate::quantity::Quantity::parse(value.as_str()?).ok()?.milli());
    let is_same = |one: &Value, other: &Value| milli(one).is_some_and(|one| milli(other) == Some(one));
    match (one, other) {
        (Value::Object(one), Value::Object(other)) => {
            one.len() == other.len()
                && one.iter().all(|(key, one)| other.get(key).is_some_and(|other| is_same(one, other)))
        }
        _ => is_same(one, other),
    }
}

/// Returns the object's `metadata.name`, or `""` if unset.
pub fn name(object: &Value) -> &str {
    text(object, &["metadata", "name"])
}

/// Returns the object's `metadata.namespace`, or `""` if unset.
pub fn namespace(object: &Value) -> &str {
    text(object, &["metadata", "namespace"])
}

/// Returns the object's `metadata.uid`, or `""` if unset.
pub fn uid(object: &Value) -> &str {
    text(object, &["metadata", "uid"])
}

/// Returns the object's `metadata.resourceVersion`, or `""` if unset.
pub fn resource_version(object: &Value) -> &str {
    text(object, &["metadata", "resourceVersion"])
}

/// Returns the object's `metadata.generation`, or 0 if unset.
pub fn generation(object: &Value) -> i64 {
    int(object, &["metadata", "generation"]).unwrap_or(0)
}

/// Returns a copy of the object's `metadata.labels`.
pub fn labels(object: &Value) -> BTreeMap<String, String> {
    strings(object, &["metadata", "labels"])
}

/// Returns a copy of the object's `metadata.annotations`.
pub fn annotations(object: &Value) -> BTreeMap<String, String> {
    strings(object, &["metadata", "annotations"])
}

/// Returns the value of the annotation `key`, or `""` if the object lacks it.
pub fn annotation<'a>(object: &'a Value, key: &str) -> &'a str {
    text(object, &["metadata", "annotations", key])
}

/// Returns a copy of the object's `metadata.finalizers`.
pub fn finalizers(object: &Value) -> Vec<String> {
    list(object, &["metadata", "finalizers"]).iter().filter_map(|f| f.as_str().map(str::to_owned)).collect()
}

/// Returns the object's `metadata.ownerReferences`.
pub fn owners(object: &Value) -> Vec<OwnerReference> {
    list(object, &["metadata", "ownerReferences"])
        .iter()
        .map(|owner| OwnerReference {
            api_version: text(owner, &["apiVersion"]).to_owned(),
            kind: text(owner, &["kind"]).to_owned(),
            name: text(owner, &["name"]).to_owned(),
            uid: text(owner, &["uid"]).to_owned(),
            controller: flag(owner, &["controller"]),
            block_owner_deletion: flag(owner, &["blockOwnerDeletion"]),
        })
        .collect()
}

/// Removes the owner references that equal an earlier one, and returns the warning for the client if there were any.
/// Upstream: `dedupOwnerReferencesAndAddWarning`.
pub fn remove_duplicate_owners(object: &mut Value) -> Option<String> {
    let owners = at_mut(object, &["metadata", "ownerReferences"])?.as_array_mut().filter(|all| all.len() > 1)?;
    let mut seen = std::collections::BTreeSet::new();
    let mut duplicates = Vec::new();
    owners.retain(|owner| {
        let is_first = seen.insert(canonical(owner.clone()));
        if !is_first {
            duplicates.push(text(owner, &["uid"]).to_owned());
        }
        is_first
    });
    (!duplicates.is_empty()).then(|| {
        format!(
            ".metadata.ownerReferences contains duplicate entries; API server dedups owner references in 1.20+, and \
             may reject such requests as early as 1.24; please fix your requests; duplicate UID(s) observed: {}",
            duplicates.join(", ")
        )
    })
}

/// Returns the object's owner reference that has `controller: true`, if any.
pub fn controller(object: &Value) -> Option<OwnerReference> {
    owners(object).into_iter().find(|owner| owner.controller)
}

/// Builds the controller owner reference that a dependent of `owner` carries. Upstream: `metav1.NewControllerRef`.
pub fn owner_reference(owner: &Value) -> Value {
    json!({
        "apiVersion": text(owner, &["apiVersion"]),
        "kind": text(owner, &["kind"]),
        "name": name(owner),
        "uid": uid(owner),
        "controller": true,
        "blockOwnerDeletion": true,
    })
}

/// Parses the RFC 3339 timestamp at a field path; `None` if it is absent or malformed.
pub fn time(object: &Value, path: &[&str]) -> Option<Timestamp> {
    at(object, path)?.as_str()?.parse().ok()
}

/// Returns the object's `metadata.creationTimestamp`.
pub fn creation_timestamp(object: &Value) -> Option<Timestamp> {
    time(object, &["metadata", "creationTimestamp"])
}

/// Returns the object's `metadata.deletionTimestamp`, if it is being deleted.
pub fn deletion_timestamp(object: &Value) -> Option<Timestamp> {
    time(object, &["metadata", "deletionTimestamp"])
}

/// Returns whether the object has a `metadata.deletionTimestamp`.
pub fn is_deleting(object: &Value) -> bool {
    at(object, &["metadata", "deletionTimestamp"]).is_some()
}

/// Formats a timestamp like Kubernetes' `metav1.Time`: RFC 3339 in whole seconds.
pub fn format_time(time: Timestamp) -> String {
    time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// Formats a timestamp like Kubernetes' `metav1.MicroTime`: RFC 3339 with microseconds.
pub fn format_micro_time(time: Timestamp) -> String {
    time.strftime("%Y-%m-%dT%H:%M:%S%.6fZ").to_string()
}

/// Derives the five-character suffix of a generated name from a seed.
pub fn suffix(seed: u64) -> String {
    let mut mixed = mix(seed);
    (0..SUFFIX_LENGTH)
        .map(|_| {
            let n = SUFFIX_ALPHABET.len() as u64;
            let c = SUFFIX_ALPHABET[(mixed % n) as usize];
            mixed /= n;
            char::from(c)
        })
        .collect()
}

/// Builds an object name from a `generateName` prefix and a suffix derived from `seed`.
pub fn generated_name(base: &str, seed: u64) -> String {
    let mut end = base.len().min(MAX_GENERATE_NAME_PREFIX_BYTES);
    while !base.is_char_boundary(end) {
        end -= 1;
    }
    format!("{}{}", &base[..end], suffix(seed))
}

/// Sets `metadata.name` from `metadata.generateName` if the object has no name.
pub fn generate_name(object: &mut Value, seed: u64) {
    let base = text(object, &["metadata", "generateName"]).to_owned();
    if name(object).is_empty() && !base.is_empty() {
        set(object, &["metadata", "name"], generated_name(&base, seed).into());
    }
}

/// Derives a version 4 UUID from two seeds.
pub fn uuid(high: u64, low: u64) -> String {
    let high = (mix(high) & 0xffff_ffff_ffff_0fff) | 0x4000;
    let low = (mix(low ^ 0x5bd1_e995_9e37_79b9) & 0x3fff_ffff_ffff_ffff) | 0x8000_0000_0000_0000;
    format!(
        "{:08x}-{:04x}-{:04x}-{:04x}-{:012x}",
        high >> 32,
        (high >> 16) & 0xffff,
        high & 0xffff,
        low >> 48,
        low & 0xffff_ffff_ffff
    )
}

/// Applies the splitmix64 finalizer, so that adjacent seeds give unrelated values.
pub(crate) fn mix(seed: u64) -> u64 {
    let mut z = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// Sets the UID and creation timestamp of a new object, and drops the server-owned metadata that the client sent.
pub fn init_system_fields(object: &mut Value, uid: &str, now: Timestamp) {
    for field in ["deletionTimestamp", "deletionGracePeriodSeconds", "selfLink", "managedFields", "resourceVersion"] {
        remove(object, &["metadata", field]);
    }
    set(object, &["metadata", "uid"], uid.into());
    set(object, &["metadata", "creationTimestamp"], format_time(now).into());
}

/// Serializes a value as canonical JSON, with sorted keys and without null fields.
pub fn canonical(mut value: Value) -> String {
    fn normalize(value: &mut Value) {
        match value {
            Value::Object(map) => {
                map.retain(|_, value| !value.is_null());
                map.sort_keys();
                map.values_mut().for_each(normalize);
            }
            Value::Array(list) => list.iter_mut().for_each(normalize),
            _ => {}
        }
    }
    normalize(&mut value);
    value.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sets_and_removes_by_path() {
        let mut v = json!({"a": 1});
        set(&mut v, &["metadata", "labels", "x"], "y".into());
        assert_eq!(v, json!({"a": 1, "metadata": {"labels": {"x": "y"}}}));
        assert_eq!(remove(&mut v, &["metadata", "labels", "x"]), Some("y".into()));
        assert_eq!(remove(&mut v, &["nothing", "here"]), None);
    }

    #[test]
    fn semantic_equality_treats_zero_values_as_absent() {
        for (one, other, expected) in [
            (json!({"resources": {}, "args": [], "tty": false, "value": ""}), json!({}), true),
            (json!({"securityContext": {"capabilities": {}}}), json!({"securityContext": {}}), false),
            (json!({"storageClassName": ""}), json!({}), false),
            (json!({"limits": {"memory": "1Gi"}}), json!({"limits": {"memory": "1073741824"}}), true),
            (json!({"securityContext": {"runAsUser": 0}}), json!({}), false),
            (json!({"automountServiceAccountToken": false}), json!({}), false),
            (json!({"labels": {"a": ""}}), json!({"labels": {}}), false),
            (json!({"labels": {}}), json!({}), true),
            (json!({"containers": [{"name": "a", "stdin": false}]}), json!({"containers": [{"name": "a"}]}), true),
            (json!({"containers": [{"name": "a"}]}), json!({"containers": [{"name": "b"}]}), false),
            (json!({"list": [1]}), json!({"list": []}), false),
            (json!({"tty": true}), json!({}), false),
            (json!({"resourceFieldRef": {"divisor": "0"}}), json!({"resourceFieldRef": {}}), true),
            (json!({"divisor": "1"}), json!({}), false),
            (json!({"emptyDir": {}}), json!({"downwardAPI": {}}), false),
            (json!({"labelSelector": {}}), json!({}), false),
            (json!({"labelSelector": {"matchLabels": {}}}), json!({"labelSelector": {}}), true),
        ] {
            assert_eq!(semantic_eq(&one, &other), expected, "{one} {other}");
            assert_eq!(semantic_eq(&other, &one), expected, "{other} {one}");
        }
        assert!(templates_eq(&json!({"securityContext": {"capabilities": {}}}), &json!({})));
    }

    #[test]
    fn generated_names_fit_and_differ() {
        let long = "a".repeat(80);
        assert_eq!(generated_name(&long, 1).len(), 63);
        assert_ne!(suffix(1), suffix(2));
        assert!(suffix(7).bytes().all(|c| SUFFIX_ALPHABET.contains(&c)));
    }

    #[test]
    fn uuids_are_version_4() {
        let uid = uuid(1, 2);
        assert_eq!(uid.len(), 36);
        assert_eq!(uid.as_bytes()[14], b'4');
        assert!(b"89ab".contains(&uid.as_bytes()[19]));
    }
}
