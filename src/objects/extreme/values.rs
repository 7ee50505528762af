//! The extreme values of each type. They need not be valid: the generator drops what validation rejects.

use serde_json::{Map, Value, json};

use super::resolve;
use crate::meta;

const INT32: &[i64] = &[0, 1, -1, 100, 65_535, i32::MAX as i64, i32::MAX as i64, i32::MAX as i64 - 1, i32::MIN as i64];
/// Includes the largest numbers of seconds that still fit as nanoseconds and as milliseconds.
const INT64: &[i64] =
    &[0, 1, -1, i32::MAX as i64, 1 << 32, i64::MAX / 1_000_000_000, i64::MAX / 1000, i64::MAX, i64::MAX, i64::MIN];
const PERCENTAGES: &[&str] = &["0%", "1%", "100%", "2147483647%", "9223372036854775807%", "99999999999999999999%"];
const QUANTITIES: &[&str] = &[
    "0",
    "1n",
    "-1",
    "0.0000000000000000000000000000000000000001",
    "1e-2147483648",
    "1e2147483647",
    "9223372036854775807",
    "9223372036854775807m",
    "-9223372036854775808",
    "7.999999999999999999999999999999Ei",
    "4Ei",
    "1000000000000000000000000000000000000000000E",
];
const TIMES: &[&str] = &[
    "0000-01-01T00:00:00Z",
    "0001-01-01T00:00:00Z",
    "1969-12-31T23:59:59Z",
    "1970-01-01T00:00:00Z",
    "2026-01-02T03:04:06Z",
    "2262-04-12T00:00:00Z",
    "9999-12-30T21:59:59Z",
];
const TEXTS: &[&str] = &[
    "",
    " ",
    "0",
    "-1",
    "true",
    "web",
    "a",
    "*",
    "..",
    "/",
    "../../a?b#c",
    "a,b=c",
    "a\"; }\n\\",
    "\0",
    "$(A)$(A)$(B)$(B)",
    "$($($(",
    "2147483647",
    "4294967296",
    "9223372036854775807",
    "-9223372036854775808",
    "18446744073709551615",
];
const ADDRESSES: &[&str] = &["0.0.0.0", "255.255.255.255", "127.0.0.1", "10.96.0.1", "::", "::ffff:1.2.3.4", "fd00::1"];
const CIDRS: &[&str] = &["0.0.0.0/0", "255.255.255.255/32", "10.244.0.1/31", "10.0.0.0/8", "::/0", "fd00::/128"];
const SCHEDULES: &[&str] = &[
    "* * * * *",
    "0 0 30 2 *",
    "0 0 29 2 1",
    "59 23 31 12 *",
    "*/59 */23 */31 */12 */6",
    "0 0 L * 5#5",
    "*/65535 */255 * * *",
    "0 0 31W * 7L",
    "@yearly",
    "@every 1ns",
    "@every 2562047788015215h",
];
const ZONES: &[&str] = &["Pacific/Kiritimati", "Pacific/Apia", "Australia/Lord_Howe", "Etc/GMT+12", "Antarctica/Troll"];
const INDEXES: &[&str] = &["", "0-4", "0-2147483646", "2147483647", "4-0", "0,0,0", "0-18446744073709551615", "-"];
const CONDITION_TYPES: &[&str] = &[
    "Ready",
    "Available",
    "Progressing",
    "ReplicaFailure",
    "Complete",
    "Failed",
    "FailureTarget",
    "SuccessCriteriaMet",
    "Suspended",
    "DisruptionTarget",
];
const RESOURCES: &[&str] = &["cpu", "memory", "ephemeral-storage", "storage", "pods", "example.com/device"];
/// Labels and annotations that controllers parse.
const KEYS: &[&str] = &[
    "app",
    "apps.kubernetes.io/pod-index",
    "batch.kubernetes.io/job-completion-index",
    "batch.kubernetes.io/job-index-failure-count",
    "controller.kubernetes.io/pod-deletion-cost",
    "deployment.kubernetes.io/desired-replicas",
    "deployment.kubernetes.io/max-replicas",
    "deployment.kubernetes.io/revision",
    "deployment.kubernetes.io/revision-history",
    "deprecated.daemonset.template.generation",
    "hactl.io/at-most-once",
    "hactl.io/deschedule",
    "hactl.io/seen",
    "hactl.io/undone",
    "volume.kubernetes.io/selected-node",
];
/// Fields that distinguish the items of a list.
const IDENTIFYING_FIELDS: &[&str] =
    &["name", "key", "type", "uid", "path", "mountPath", "host", "ip", "port", "containerPort", "topologyKey"];
/// Nesting depth of the value generated for a field that accepts arbitrary JSON.
const DEPTH: usize = 100;

/// A seeded pseudo-random number generator (splitmix64).
pub(super) struct SplitMix64(u64);

impl SplitMix64 {
    /// Starts the sequence for one object of a scene.
    pub(super) fn new(seed: u64, index: usize) -> Self {
        Self(meta::mix(seed) ^ index as u64)
    }

    fn below(&mut self, end: usize) -> usize {
        self.0 = meta::mix(self.0);
        (self.0 % end as u64) as usize
    }

    pub(super) fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    pub(super) fn pick<'a, T>(&mut self, choices: &'a [T]) -> &'a T {
        &choices[self.below(choices.len())]
    }
}

/// Returns a new value for the field `name`. Null removes the field.
pub(super) fn generate(random: &mut SplitMix64, name: &str, schema: &'static Value, current: Option<&Value>) -> Value {
    if current.is_some() && random.one_in(8) {
        return Value::Null;
    }
    let (type_name, schema) = resolve(schema);
    match (type_name, schema["type"].as_str()) {
        ("Quantity", _) => json!(random.pick(QUANTITIES)),
        ("Time" | "MicroTime", _) => json!(random.pick(TIMES)),
        ("IntOrString", _) if random.one_in(2) => json!(random.pick(PERCENTAGES)),
        ("RawExtension", _) => (0..DEPTH).fold(json!(0), |inner, _| json!({"spec": inner})),
        (_, Some("integer")) if schema["format"] == "int64" => json!(random.pick(INT64)),
        ("IntOrString", _) | (_, Some("integer")) => json!(random.pick(INT32)),
        (_, Some("boolean")) => json!(current != Some(&Value::Bool(true))),
        (_, Some("array")) => {
            let mut items = current.and_then(Value::as_array).cloned().unwrap_or_default();
            items.push(generate(random, name, &schema["items"], None));
            items.into()
        }
        (_, Some("object")) => object(random, schema, current),
        _ => match schema["enum"].as_array() {
            Some(values) => random.pick(values).clone(),
            None => text(random, name).into(),
        },
    }
}

/// Adds an entry to a map, or generates a struct with its required fields and a few optional ones.
fn object(random: &mut SplitMix64, schema: &'static Value, current: Option<&Value>) -> Value {
    let mut members = current.and_then(Value::as_object).cloned().unwrap_or_default();
    if let Some(entries) = schema.get("additionalProperties") {
        let key = *random.pick(if resolve(entries).0 == "Quantity" { RESOURCES } else { KEYS });
        members.insert(key.to_owned(), generate(random, "", entries, None));
    }
    let properties = schema["properties"].as_object();
    for (name, property) in properties.into_iter().flatten() {
        let is_required = meta::list(schema, &["required"]).iter().any(|required| required == name);
        if !members.contains_key(name) && (is_required || random.one_in(properties.map_or(1, Map::len))) {
            members.insert(name.clone(), generate(random, name, property, None));
        }
    }
    members.into()
}

fn text(random: &mut SplitMix64, name: &str) -> String {
    let choices: &[&str] = match name {
        "schedule" => SCHEDULES,
        "timeZone" => ZONES,
        "type" => CONDITION_TYPES,
        "status" => &["True", "False", "Unknown", ""],
        "operator" => &["In", "NotIn", "Exists", "DoesNotExist", "Equal"],
        "finalizers" => &["orphan", "foregroundDeletion", "example.com/hold", "batch.kubernetes.io/job-tracking"],
        "ip" | "address" | "addresses" | "nameservers" => ADDRESSES,
        "cidr" | "except" | "loadBalancerSourceRanges" => CIDRS,
        _ if name.ends_with("IP") || name.ends_with("IPs") => ADDRESSES,
        _ if name.contains("CIDR") => CIDRS,
        _ if name.ends_with("Indexes") => INDEXES,
        // The longest label, the longest subdomain, and text in which no even byte offset is a character boundary.
        _ if random.one_in(4) => {
            return random.pick(&["a".repeat(63), ["a"; 127].join("."), format!("a{}", "é".repeat(1000))]).clone();
        }
        _ => TEXTS,
    };
    (*random.pick(choices)).to_owned()
}

/// Extends a list or map by `count` copies of its first item, or repeats a string. With `unique`, the added list items
/// differ.
pub(super) fn grow(value: &Value, schema: &'static Value, count: usize, unique: bool) -> Option<Value> {
    match value {
        Value::String(text) => Some(text.repeat(count).into()),
        Value::Array(items) => {
            let first = items.first()?;
            let copies = (1..=count).map(|number| if unique { numbered(first, number) } else { first.clone() });
            Some(items.iter().cloned().chain(copies).collect())
        }
        Value::Object(entries) if schema.get("additionalProperties").is_some() => {
            let first = entries.values().next()?;
            let prefix = if resolve(&schema["additionalProperties"]).0 == "Quantity" { "example.com/" } else { "" };
            let copies = (1..=count).map(|number| (format!("{prefix}key-{number}"), first.clone()));
            Some(entries.clone().into_iter().chain(copies).collect())
        }
        _ => None,
    }
}

/// Returns a copy of a list item whose identifying fields are made unique with `number`.
fn numbered(item: &Value, number: usize) -> Value {
    match item {
        Value::Number(_) => number.into(),
        Value::String(text) if text.parse::<std::net::Ipv4Addr>().is_ok() => {
            format!("10.200.{}.{}", number / 250, number % 250 + 1).into()
        }
        Value::String(text) => format!("{text}{number}").into(),
        Value::Object(members) => {
            // A node port and the controller's reference cannot be repeated.
            let kept = members.iter().filter(|(name, _)| !matches!(name.as_str(), "nodePort" | "controller"));
            kept.map(|(name, value)| {
                let value =
                    if IDENTIFYING_FIELDS.contains(&name.as_str()) { numbered(value, number) } else { value.clone() };
                (name.clone(), value)
            })
            .collect()
        }
        _ => item.clone(),
    }
}
