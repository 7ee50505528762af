//! Test helpers that build roles, bindings and request attributes from short strings.

use objects::selector::FieldSelector;
use serde_json::{Value, json};
use state::resource::{CLUSTER_ROLE_BINDINGS, CLUSTER_ROLES, ROLE_BINDINGS, ROLES};
use state::{Command, Key, PutObjectOp, RaftEntryId, RecordHeader, Resource, State, StoreTransactionOp};

use super::GROUP;
use crate::auth::authorizer::AuthorizationAttributes;

/// Parses request attributes from `group|resource|subresource|namespace|name|field selector`, or from `:path`.
pub fn parse_attributes(verb: &str, what: &str) -> AuthorizationAttributes {
    if let Some(path) = what.strip_prefix(':') {
        return AuthorizationAttributes { verb: verb.into(), path: path.into(), ..AuthorizationAttributes::default() };
    }
    let mut parts = what.split('|').map(str::to_owned);
    let mut next = || parts.next().unwrap_or_default();
    AuthorizationAttributes {
        verb: verb.into(),
        group: next(),
        resource: next(),
        subresource: next(),
        namespace: next(),
        name: next(),
        fields: FieldSelector::parse(&next()).expect("a field selector"),
        ..AuthorizationAttributes::default()
    }
}

/// Parses the key of an RBAC object from `resource/name` or `resource/namespace/name`.
pub fn key(path: &str) -> Key {
    match path.split('/').collect::<Vec<_>>()[..] {
        [resource, name] => Key::new(GROUP, resource, "", name),
        [resource, namespace, name] => Key::new(GROUP, resource, namespace, name),
        _ => panic!("{path} is not a valid key"),
    }
}

/// Stores an RBAC object under its key, without using the kind registry.
pub fn put(state: &mut State, path: &str, mut object: Value) {
    let key = key(path);
    if !key.namespace.is_empty() && state.get(&Key::namespace(key.namespace.as_str())).is_none() {
        let header = RecordHeader { uid: format!("uid of {}", key.namespace), ..RecordHeader::default() };
        let namespace = PutObjectOp { key: Key::namespace(key.namespace.as_str()), header, ..PutObjectOp::default() };
        apply(state, StoreTransactionOp::put(namespace));
    }
    let kind = match Resource::of(&key) {
        ROLES => "Role",
        CLUSTER_ROLES => "ClusterRole",
        ROLE_BINDINGS => "RoleBinding",
        CLUSTER_ROLE_BINDINGS => "ClusterRoleBinding",
        other => panic!("{other:?} is not an RBAC resource"),
    };
    let labels = objects::meta::labels(&object).into_iter().collect();
    let mut metadata = object["metadata"].take();
    if !metadata.is_object() {
        metadata = json!({});
    }
    metadata["name"] = key.name.clone().into();
    metadata["uid"] = format!("uid of {path}").into();
    if !key.namespace.is_empty() {
        metadata["namespace"] = key.namespace.clone().into();
    }
    object.as_object_mut().expect("an object").remove("metadata");
    // Use the same body layout as `record`, where the revision is inserted at `split`.
    let head = format!("{{\"apiVersion\":\"{GROUP}/v1\",\"kind\":\"{kind}\",\"metadata\":{{\"resourceVersion\":");
    let rest: String =
        object.as_object().expect("one").iter().map(|(name, value)| format!(",\"{name}\":{value}")).collect();
    let body = format!("{head},{}{rest}}}", &metadata.to_string()[1..]);
    let header = RecordHeader { uid: format!("uid of {path}"), labels, ..RecordHeader::default() };
    let split = u32::try_from(head.len()).expect("short");
    apply(
        state,
        StoreTransactionOp::put(PutObjectOp { key, header, body: body.into(), split, ..PutObjectOp::default() }),
    );
}

pub fn remove(state: &mut State, path: &str) {
    apply(state, StoreTransactionOp::delete(key(path)));
}

pub fn apply(state: &mut State, op: StoreTransactionOp) {
    let entry = RaftEntryId { term: 1, index: state.applied().index + 1 };
    let applied = state.apply(entry, &Command { ops: vec![op], ..Command::default() });
    assert_eq!(applied.outcome.rejection, None);
}

/// Parses a binding subject from `kind:name` or `ServiceAccount:namespace/name`.
pub fn subject(text: &str) -> Value {
    let (kind, name) = text.split_once(':').expect("kind:name");
    match name.split_once('/').filter(|_| kind == "ServiceAccount") {
        Some((namespace, name)) => json!({"kind": kind, "namespace": namespace, "name": name}),
        None => json!({"apiGroup": GROUP, "kind": kind, "name": name}),
    }
}

/// Builds a binding without metadata from `kind:name` of a role and its subjects.
pub fn binding(role: &str, subjects: &[&str]) -> Value {
    let (kind, name) = role.split_once(':').expect("kind:name");
    let subjects: Vec<Value> = subjects.iter().map(|text| subject(text)).collect();
    json!({"roleRef": {"apiGroup": GROUP, "kind": kind, "name": name}, "subjects": subjects})
}

/// Builds a role without metadata from its rules.
pub fn role(rules: Value) -> Value {
    json!({"rules": rules})
}
