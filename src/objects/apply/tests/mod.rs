//! Tests of server-side apply: table tests of the behaviour that Kubernetes documents, and property tests of its
//! invariants.

mod detached;
mod fields;
mod merging;
mod owners;
mod properties;
mod schema;
mod updates;

use jiff::Timestamp;
use serde_json::{Value, json};

use super::managers::MAX_UPDATE_MANAGERS;
use super::*;

/// Returns the timestamp `second` seconds after a fixed start time.
fn at(second: i64) -> Timestamp {
    Timestamp::from_second(1_700_000_000 + second).unwrap()
}

/// A test client that writes objects of one kind as one field manager.
#[derive(Clone, Copy)]
struct TestFieldManager {
    api_version: &'static str,
    kind: &'static str,
    manager: &'static str,
    subresource: &'static str,
    second: i64,
}

static REPLICAS_PATH: std::sync::LazyLock<Vec<String>> =
    std::sync::LazyLock::new(|| crate::kinds::ScalePaths::default().spec_replicas);

impl TestFieldManager {
    fn write(&self) -> FieldManagerContext<'static> {
        FieldManagerContext {
            served_version: None,
            schema: ApplySchemaType::of(self.api_version, self.kind),
            api_version: self.api_version.to_owned(),
            has_status: !matches!(self.kind, "ConfigMap" | "Secret" | "ServiceAccount"),
            replicas_path: &REPLICAS_PATH,
            manager: self.manager,
            subresource: self.subresource,
            now: at(self.second),
        }
    }

    fn on_subresource(self, subresource: &'static str) -> TestFieldManager {
        TestFieldManager { subresource, ..self }
    }

    fn at(self, second: i64) -> TestFieldManager {
        TestFieldManager { second, ..self }
    }

    /// Completes a partial configuration with `apiVersion`, `kind` and a name.
    fn complete(&self, rest: &Value) -> Value {
        let mut object = json!({"apiVersion": self.api_version, "kind": self.kind, "metadata": {"name": "x"}});
        merge_into(&mut object, rest);
        object
    }

    fn try_apply(&self, live: Option<&Value>, rest: Value) -> Result<Value, ApplyError> {
        apply(live, &self.complete(&rest), &self.write(), false)
    }

    #[track_caller]
    fn applies(&self, live: impl Into<Option<Value>>, rest: Value) -> Value {
        self.try_apply(live.into().as_ref(), rest).unwrap()
    }

    #[track_caller]
    fn forces(&self, live: &Value, rest: Value) -> Value {
        apply(Some(live), &self.complete(&rest), &self.write(), true).unwrap()
    }

    /// Returns the conflicts of an apply, formatted as in error messages.
    #[track_caller]
    fn conflicts(&self, live: &Value, rest: Value) -> Vec<String> {
        match self.try_apply(Some(live), rest) {
            Err(ApplyError::Conflicts(list)) => {
                list.iter().map(|c| format!("{}: {}", c.message(), c.field())).collect()
            }
            other => panic!("no conflicts: {other:?}"),
        }
    }

    fn creates(&self, rest: Value) -> Value {
        let mut new = self.complete(&rest);
        meta::set(&mut new, &["metadata", "uid"], "u".into());
        track_update(None, &mut new, &self.write());
        new
    }

    /// Updates the object with a merge patch.
    fn patches(&self, live: &Value, patch: Value) -> Value {
        let mut new = live.clone();
        crate::patch::merge(&mut new, &patch).unwrap();
        track_update(Some(live), &mut new, &self.write());
        new
    }
}

fn merge_into(object: &mut Value, rest: &Value) {
    match (object, rest) {
        (Value::Object(object), Value::Object(rest)) => {
            for (name, value) in rest {
                merge_into(object.entry(name.as_str()).or_insert(Value::Null), value);
            }
        }
        (object, rest) => *object = rest.clone(),
    }
}

fn config_map(manager: &'static str) -> TestFieldManager {
    TestFieldManager { api_version: "v1", kind: "ConfigMap", manager, subresource: "", second: 0 }
}

fn deployment(manager: &'static str) -> TestFieldManager {
    TestFieldManager { api_version: "apps/v1", kind: "Deployment", ..config_map(manager) }
}

fn service(manager: &'static str) -> TestFieldManager {
    TestFieldManager { kind: "Service", ..config_map(manager) }
}

/// Builds a Deployment's pod template with these containers.
fn containers(containers: Value) -> Value {
    json!({"spec": {"template": {"spec": {"containers": containers}}}})
}

/// Returns an object's `managedFields` as pairs of `manager/operation[/subresource]` and the fields as JSON text.
fn owned(object: &Value) -> Vec<(String, String)> {
    let entries = object.pointer("/metadata/managedFields").and_then(Value::as_array).cloned().unwrap_or_default();
    entries
        .iter()
        .map(|entry| {
            let words = ["manager", "operation", "subresource"].map(|name| meta::text(entry, &[name]));
            let words: Vec<&str> = words.into_iter().filter(|word| !word.is_empty()).collect();
            (words.join("/"), entry["fieldsV1"].to_string())
        })
        .collect()
}

#[track_caller]
fn check_owned(object: &Value, expect: &[(&str, Value)]) {
    let expect: Vec<(String, String)> =
        expect.iter().map(|(who, fields)| ((*who).to_owned(), fields.to_string())).collect();
    assert_eq!(owned(object), expect);
}
