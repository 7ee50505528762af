//! Quarantined objects through the API: they can be read and deleted but not changed, and admission fails closed.

use std::sync::atomic::{AtomicU32, Ordering};

use control::auth::authorizer::UserIdentity;
use serde_json::{Value, json};
use state::resource::CONFIG_MAPS;
use state::{Command, PutObjectOp, StoreTransactionOp};

use super::admission_policies::{bind, create, validation};
use super::{MAPS, PODS, TestApiResponse, TestApiServer};

const ADMISSION: &str = "/apis/admissionregistration.k8s.io/v1";
const NAMESPACE: &str = "/api/v1/namespaces/default";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";

/// Quarantines an object under a new UID, because all tests generate the same UIDs and share the quarantine.
async fn quarantine(api: &TestApiServer, resource: &str, name: &str) {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let uid = format!("quarantined-{}", COUNT.fetch_add(1, Ordering::Relaxed));
    objects::quarantine::load(&format!("{uid}  \n").repeat(2));

    overwrite(api, resource, name, |put| put.header.uid = uid).await;
}

/// Cuts the last byte off a stored body.
pub async fn damage(api: &TestApiServer, resource: &str, name: &str) {
    overwrite(api, resource, name, |put| put.body.truncate(put.body.len() - 1)).await;
}

async fn overwrite(api: &TestApiServer, resource: &str, name: &str, edit: impl FnOnce(&mut PutObjectOp)) {
    let state = api.replica.local_state();
    let (key, record) = state.iter().find(|(key, _)| key.resource == resource && key.name == name).expect("stored");
    let state::Record { header, body, split, managed_fields, .. } = (**record).clone();
    let mut put = PutObjectOp { key: key.clone(), header, body, split, managed_fields };
    edit(&mut put);
    let command = Command { ops: vec![StoreTransactionOp::put(put)], ..Command::default() };
    assert_eq!(api.replica.propose(command).await.expect("a leader").rejection, None);
}

#[track_caller]
fn assert_rejected(response: &TestApiResponse, text: &str) {
    assert!(!response.status.is_success() && response.text.contains(text), "{text}: {}", response.text);
}

#[tokio::test]
async fn an_object_is_copied_or_replaced_by_a_placeholder_but_never_left_out() {
    let api = TestApiServer::new().await;
    let metadata = json!({"name": "fatal", "labels": {"a": "poison"}});
    create(&api, MAPS, json!({"metadata": metadata, "data": {"key": "poison"}})).await;
    api.config_map("harmless", json!({})).await;
    quarantine(&api, "configmaps", "fatal").await;

    for path in [MAPS.to_owned(), format!("{MAPS}/fatal")] {
        assert!(api.get(&path).await.text.contains("poison"));
        for accept in [TABLE, "application/vnd.kubernetes.protobuf", "application/yaml"] {
            let text = api.send("GET", &path, &[("accept", accept)], Vec::new()).await.text;
            assert!(text.contains("fatal") && text.contains("hactl.io/quarantined"), "{accept}: {text}");
            assert!(!text.contains("poison"), "{accept}: {text}");
            assert_eq!(text.contains("harmless"), path == MAPS);
        }
    }
}

#[tokio::test]
async fn a_pod_can_be_deleted_but_not_changed_or_evicted() {
    let api = TestApiServer::new().await;
    api.pod("p").await;
    quarantine(&api, "pods", "p").await;
    let path = format!("{PODS}/p");

    let label = json!({"metadata": {"labels": {"a": "b"}}});
    assert_rejected(&api.patch(&path, "merge-patch+json", label).await, "pods/default/p is quarantined");
    let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "p"}});
    assert_rejected(&api.post(&format!("{path}/eviction"), eviction).await, "is quarantined");
    assert_eq!(api.delete(&path, json!({"preconditions": {"uid": "other"}})).await.status, 409);
    assert_eq!(api.delete(&path, json!({"dryRun": ["All"]})).await.status, 200);

    assert_eq!(api.delete(&path, Value::Null).await.status, 200);
    assert_eq!(api.get(&path).await.status, 404);
}

#[tokio::test]
async fn skipping_a_finalizer_or_a_policy_needs_the_verb_for_unsafe_deletion() {
    let mut api = TestApiServer::new().await;
    let rules = json!([{"apiGroups": [""], "resources": ["*"], "verbs": ["delete"]}]);
    create(&api, &format!("{RBAC}/roles"), json!({"metadata": {"name": "r"}, "rules": rules})).await;
    let binding = json!({
        "metadata": {"name": "r"},
        "roleRef": {"kind": "Role", "name": "r"},
        "subjects": [{"kind": "User", "name": "tenant"}],
    });
    create(&api, &format!("{RBAC}/rolebindings"), binding).await;
    create(&api, MAPS, json!({"metadata": {"name": "plain"}})).await;
    create(&api, MAPS, json!({"metadata": {"name": "held", "finalizers": ["example.com/hold"]}})).await;
    api.pod("protected").await;
    bind(&api, "validating", "keep", &validation("false"), &json!({})).await;
    let admin = api.user.clone();

    for (resource, name) in [("configmaps", "plain"), ("configmaps", "held"), ("pods", "protected")] {
        quarantine(&api, resource, name).await;
        let path = format!("{NAMESPACE}/{resource}/{name}");
        api.user = Some(UserIdentity::authenticated("tenant", Vec::new()));
        if name != "plain" {
            assert_rejected(&api.delete(&path, Value::Null).await, "unsafe-delete-ignore-read-errors");
            api.user = admin.clone();
        }
        assert_eq!(api.delete(&path, Value::Null).await.status, 200, "{name}");
    }
}

#[tokio::test]
async fn a_damaged_object_is_listed_and_deleted_but_not_changed() {
    let api = TestApiServer::new().await;
    api.config_map("broken", json!({})).await;
    api.config_map("harmless", json!({})).await;
    damage(&api, "configmaps", "broken").await;
    let path = format!("{MAPS}/broken");

    let table = api.send("GET", MAPS, &[("accept", TABLE)], Vec::new()).await.text;
    assert!(table.contains("broken") && table.contains("harmless"), "{table}");
    assert_rejected(&api.patch(&path, "merge-patch+json", json!({"data": {"a": "b"}})).await, "broken is damaged");

    assert_eq!(api.delete(&path, Value::Null).await.status, 200);
    assert_eq!(api.get(&path).await.status, 404);
}

#[tokio::test]
async fn admission_rejects_writes_until_a_quarantined_input_is_deleted() {
    assert_admission_fails_closed(quarantine, "/a is quarantined").await;
}

#[tokio::test]
async fn admission_rejects_writes_until_a_damaged_input_is_deleted() {
    assert_admission_fails_closed(damage, "a is damaged").await;
}

async fn assert_admission_fails_closed(make_unreadable: impl AsyncFn(&TestApiServer, &str, &str), message: &str) {
    for (prefix, resource) in [
        (ADMISSION, "validatingadmissionpolicies"),
        (ADMISSION, "validatingadmissionpolicybindings"),
        (ADMISSION, "validatingwebhookconfigurations"),
        (ADMISSION, "mutatingwebhookconfigurations"),
        (NAMESPACE, "configmaps"),
        (NAMESPACE, "limitranges"),
    ] {
        let api = TestApiServer::new().await;
        let mut policy = validation("true");
        policy["failurePolicy"] = "Ignore".into();
        policy["paramKind"] = json!({"apiVersion": "v1", "kind": "ConfigMap"});
        let binding = json!({"paramRef": {"name": "a", "parameterNotFoundAction": "Allow"}});
        bind(&api, "validating", "a", &policy, &binding).await;
        if !resource.contains("polic") {
            create(&api, &format!("{prefix}/{resource}"), json!({"metadata": {"name": "a"}})).await;
        }

        make_unreadable(&api, resource, "a").await;
        assert_rejected(&api.pod("p").await, message);
        assert_eq!(api.delete(&format!("{prefix}/{resource}/a"), Value::Null).await.status, 200, "{resource}");
        assert_eq!(api.pod("p").await.status, 201, "{resource}");
    }
}

#[tokio::test]
async fn deleting_a_quarantined_namespace_does_not_turn_pod_security_off() {
    let api = TestApiServer::new().await;
    let labels = json!({"pod-security.kubernetes.io/enforce": "baseline"});
    api.patch(NAMESPACE, "merge-patch+json", json!({"metadata": {"labels": labels}})).await;
    api.pod("p").await;
    let path = format!("{PODS}/p/ephemeralcontainers");
    let container = json!({"name": "debug", "image": "i", "securityContext": {"privileged": true}});
    let patch = json!({"spec": {"ephemeralContainers": [container]}});
    assert_rejected(&api.patch(&path, "merge-patch+json", patch.clone()).await, "violates PodSecurity");

    quarantine(&api, "namespaces", "default").await;
    assert_eq!(api.delete(NAMESPACE, Value::Null).await.status, 200);

    assert_rejected(&api.patch(&path, "merge-patch+json", patch).await, "not found");
}

#[tokio::test]
async fn a_deletion_that_should_keep_the_dependents_is_rejected() {
    let api = TestApiServer::new().await;
    api.config_map("owner", json!({})).await;
    quarantine(&api, "configmaps", "owner").await;
    let state = api.replica.local_state();
    let uid = &state.get(&CONFIG_MAPS.key("default", "owner")).expect("stored").header.uid;
    let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": uid});
    create(&api, MAPS, json!({"metadata": {"name": "dependent", "ownerReferences": [owner]}})).await;

    let response = api.delete(&format!("{MAPS}/owner"), json!({"propagationPolicy": "Orphan"})).await;

    assert_rejected(&response, "cannot be orphaned");
}
