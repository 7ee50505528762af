//! Tests that the right to write ConfigMaps and Secrets does not cover those that configure hactl.

use control::auth::authorizer::UserIdentity;
use serde_json::{Value, json};

use super::admission_policies::create;
use super::quarantine::damage;
use super::{TestApiResponse, TestApiServer};

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const SYSTEM: &str = "/api/v1/namespaces/kube-system";

async fn grant(api: &TestApiServer, name: &str, rule: Value) {
    create(api, &format!("{RBAC}/clusterroles"), json!({"metadata": {"name": name}, "rules": [rule]})).await;
    let binding = json!({
        "metadata": {"name": name},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": name},
        "subjects": [{"kind": "User", "name": "operator"}],
    });
    create(api, &format!("{RBAC}/clusterrolebindings"), binding).await;
}

/// Returns a server on which [`operator`] may do anything in the core group.
async fn server() -> TestApiServer {
    let api = TestApiServer::new().await;
    create(&api, "/api/v1/namespaces", json!({"metadata": {"name": "kube-system"}})).await;
    grant(&api, "core", json!({"apiGroups": [""], "resources": ["*"], "verbs": ["*"]})).await;
    api
}

fn operator() -> UserIdentity {
    UserIdentity::authenticated("operator", Vec::new())
}

#[track_caller]
fn assert_forbidden(response: &TestApiResponse) {
    assert!(response.status == 403 && response.text.contains("only a cluster administrator"), "{}", response.text);
}

#[tokio::test]
async fn only_an_administrator_writes_a_reserved_object_by_any_verb() {
    let mut api = server().await;
    let admin = api.user.clone();
    for (kind, name) in [
        ("ConfigMap", "hactl-cloud"),
        ("ConfigMap", "hactl-cloud-status"),
        ("ConfigMap", "hactl-dns"),
        ("ConfigMap", "hactl-of-a-later-version"),
        ("ConfigMap", "extension-apiserver-authentication"),
        ("Secret", "hactl-snapshot-s3"),
        ("Secret", "hactl-registries"),
        ("Secret", "hactl-console-oidc"),
        ("Secret", "hactl-acme-account-1"),
        ("Secret", "hactl-acme-orders-shop"),
        ("Secret", "bootstrap-token-abcdef"),
    ] {
        let collection = format!("{SYSTEM}/{}s", kind.to_lowercase());
        let path = format!("{collection}/{name}");
        let apply = format!("{path}?fieldManager=test");
        let object = json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}});
        let mut changed = object.clone();
        changed["metadata"]["labels"] = json!({"a": "b"});

        api.user = Some(operator());
        assert_forbidden(&api.post(&collection, object.clone()).await);
        assert_forbidden(&api.patch(&apply, "apply-patch+yaml", object.clone()).await);
        api.user = admin.clone();
        create(&api, &collection, object).await;

        api.user = Some(operator());
        assert_forbidden(&api.put(&path, changed.clone()).await);
        assert_forbidden(&api.patch(&path, "merge-patch+json", changed.clone()).await);
        assert_forbidden(&api.patch(&apply, "apply-patch+yaml", changed.clone()).await);
        assert_forbidden(&api.delete(&path, Value::Null).await);
        assert_forbidden(&api.delete(&collection, Value::Null).await);

        api.user = admin.clone();
        assert_eq!(api.put(&path, changed).await.status, 200, "{name}");
        assert_eq!(api.delete(&path, Value::Null).await.status, 200, "{name}");
    }

    api.user = Some(operator());
    let secrets = format!("{SYSTEM}/secrets");
    assert_forbidden(&api.post(&secrets, json!({"metadata": {"generateName": "hactl-acme-orders-"}})).await);
    create(&api, &secrets, json!({"metadata": {"name": "hactlike"}})).await;
    create(&api, "/api/v1/namespaces/default/secrets", json!({"metadata": {"name": "hactl-snapshot-s3"}})).await;
}

#[tokio::test]
async fn an_unsafe_deletion_does_not_skip_the_rule() {
    let mut api = server().await;
    let metadata = json!({"name": "hactl-cloud", "finalizers": ["example.com/keep"]});
    create(&api, &format!("{SYSTEM}/configmaps"), json!({"metadata": metadata})).await;
    damage(&api, "configmaps", "hactl-cloud").await;
    let path = format!("{SYSTEM}/configmaps/hactl-cloud");

    let admin = api.user.replace(operator());
    assert_forbidden(&api.delete(&path, Value::Null).await);

    api.user = admin;
    assert_eq!(api.delete(&path, Value::Null).await.status, 200);
}

#[tokio::test]
async fn an_administrator_can_delegate_one_reserved_object() {
    let mut api = server().await;
    let rule = json!({
        "apiGroups": ["hactl.io"], "resources": ["reservedobjects"], "resourceNames": ["hactl-registries"],
        "verbs": ["manage"],
    });
    grant(&api, "logins", rule).await;
    let secrets = format!("{SYSTEM}/secrets");

    api.user = Some(operator());
    create(&api, &secrets, json!({"metadata": {"name": "hactl-registries"}})).await;
    assert_forbidden(&api.post(&secrets, json!({"metadata": {"name": "hactl-snapshot-s3"}})).await);
}
