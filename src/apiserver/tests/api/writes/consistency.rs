//! A master that lags responds to a write as the leader would.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use control::auth::authorizer::UserIdentity;
use control::backend::{BackendError, WebhookClient, WebhookRequest};
use replica::memory::TestControls;
use serde_json::{Value, json};

use crate::admission::webhooks;
use crate::{DEPLOYMENTS, MAPS, PODS, TestApiResponse, TestApiServer, deployment};

const ADMISSION: &str = "/apis/admissionregistration.k8s.io/v1";
const NAMESPACES: &str = "/api/v1/namespaces";

/// A webhook client that counts its calls and fails them.
#[derive(Debug, Default)]
struct Unreachable(AtomicUsize);

#[async_trait::async_trait]
impl WebhookClient for Unreachable {
    async fn post(&self, _: WebhookRequest<'_>) -> Result<bytes::Bytes, BackendError> {
        self.0.fetch_add(1, Ordering::Relaxed);
        Err(BackendError::Connection("refused".into()))
    }
}

struct Master {
    api: TestApiServer,
    controls: TestControls,
    webhook: Arc<Unreachable>,
}

impl Master {
    async fn start() -> Self {
        let (replica, controls) = replica::memory::start_controlled(state::State::default());
        let webhook = Arc::new(Unreachable::default());
        let services = control::Services { webhook_client: Some(webhook.clone()), ..Default::default() };
        let api =
            TestApiServer::with_services(replica, Default::default(), Arc::new(()), Arc::new(services), Arc::default());
        let master = Self { api, controls, webhook };
        master.write("POST", NAMESPACES, named("default")).await;
        master
    }

    /// Sends a request. `APPLY` is a server-side apply, and a `PATCH` with a list is a JSON patch.
    async fn send(&self, method: &str, path: &str, body: Value) -> TestApiResponse {
        match method {
            "APPLY" => self.api.patch(&format!("{path}?fieldManager=test"), "apply-patch+yaml", body).await,
            "PATCH" if body.is_array() => self.api.patch(path, "json-patch+json", body).await,
            "PATCH" => self.api.patch(path, "merge-patch+json", body).await,
            _ => self.api.send(method, path, &[], body.to_string().into_bytes()).await,
        }
    }

    async fn write(&self, method: &str, path: &str, body: Value) {
        let response = self.send(method, path, body).await;
        assert!(response.status.is_success(), "{method} {path}: {}", response.text);
    }

    /// Starts a master whose local state lacks the second half of the writes below.
    async fn lagging() -> Self {
        let master = Self::start().await;
        for name in ["changed", "gone"] {
            master.write("POST", MAPS, config_map(name, "old")).await;
        }
        let held = json!({"metadata": {"name": "reborn", "finalizers": ["example.com/x"]}, "immutable": true});
        master.write("POST", MAPS, held).await;
        master.write("DELETE", &map("reborn"), json!({})).await;
        master.write("POST", DEPLOYMENTS, deployment("web")).await;
        master.write("POST", "/api/v1/namespaces/default/serviceaccounts", named("robot")).await;
        assert_eq!(master.api.pod("p").await.status, 201);

        let resources = ["secrets", "pods/binding", "pods/eviction", "serviceaccounts/token", "namespaces/finalize"];
        let rule = json!({"apiGroups": ["*"], "apiVersions": ["*"], "operations": ["*"], "resources": resources});
        let mut policy = named("deny");
        policy["spec"] =
            json!({"matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": "false"}]});
        master.write("POST", &format!("{ADMISSION}/validatingadmissionpolicies"), policy).await;
        let mut binding = named("deny");
        binding["spec"] = json!({"policyName": "deny", "validationActions": ["Deny"]});
        master.write("POST", &format!("{ADMISSION}/validatingadmissionpolicybindings"), binding).await;
        let stale = master.api.replica.local_state();

        master.write("DELETE", &format!("{ADMISSION}/validatingadmissionpolicybindings/deny"), json!({})).await;
        master.write("PUT", &map("changed"), config_map("changed", "new")).await;
        master.write("DELETE", &map("gone"), json!({})).await;
        master.write("PATCH", &map("reborn"), json!({"metadata": {"finalizers": null}})).await;
        for name in ["reborn", "added"] {
            master.write("POST", MAPS, config_map(name, "new")).await;
        }
        master.write("PATCH", &format!("{DEPLOYMENTS}/web"), json!({"spec": {"replicas": 5}})).await;
        master.write("POST", NAMESPACES, named("added")).await;
        crate::aggregation::register(&master.api, "example.com", "v1", "True").await;

        master.controls.lag(stale);
        master
    }
}

fn named(name: &str) -> Value {
    json!({"metadata": {"name": name}})
}

fn map(name: &str) -> String {
    format!("{MAPS}/{name}")
}

fn config_map(name: &str, value: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"v": value}})
}

#[tokio::test(start_paused = true)]
async fn a_lagging_master_catches_up_before_it_responds() {
    let has_new_value = json!([{"op": "test", "path": "/data/v", "value": "new"}]);
    let has_new_replicas = json!([{"op": "test", "path": "/spec/replicas", "value": 5}]);
    let binding = json!({"metadata": {"name": "p"}, "target": {"name": "n"}});
    let mut wrong = Vec::new();
    for (method, path, body, code, text) in [
        ("PATCH", map("changed"), json!({}), 200, r#""v":"new""#),
        ("PATCH", map("changed"), has_new_value, 200, ""),
        ("PATCH", map("added"), json!({}), 200, ""),
        ("PATCH", map("reborn"), json!({"data": {"v": "mutable"}}), 200, "mutable"),
        ("PUT", map("gone"), config_map("gone", "old"), 404, ""),
        ("APPLY", map("gone"), config_map("gone", "old"), 201, ""),
        ("APPLY", map("changed"), config_map("changed", "old"), 409, "conflict"),
        ("APPLY", map("changed"), config_map("changed", "new"), 200, ""),
        ("DELETE", map("reborn"), json!({}), 200, "Success"),
        ("DELETE", map("added"), json!({}), 200, "Success"),
        ("DELETE", MAPS.to_owned(), json!({}), 200, "added"),
        // The version is also a precondition of each deletion.
        ("DELETE", format!("{MAPS}?resourceVersion=0&fieldSelector=metadata.name%3Dadded"), json!({}), 409, ""),
        ("POST", format!("{MAPS}?dryRun=All"), named("added"), 409, ""),
        ("POST", format!("{MAPS}?dryRun=All"), named("gone"), 201, ""),
        ("PATCH", map("changed?dryRun=All"), json!({}), 200, r#""v":"new""#),
        ("DELETE", map("gone"), json!({"dryRun": ["All"]}), 404, ""),
        ("PATCH", format!("{DEPLOYMENTS}/web/scale"), has_new_replicas.clone(), 200, ""),
        ("PATCH", format!("{DEPLOYMENTS}/web/status"), has_new_replicas, 200, ""),
        ("PUT", format!("{NAMESPACES}/default/finalize"), named("default"), 200, ""),
        ("POST", format!("{NAMESPACES}/added/configmaps"), named("a"), 201, ""),
        ("POST", format!("{NAMESPACES}/default/secrets"), named("a"), 201, ""),
        ("POST", format!("{NAMESPACES}/default/serviceaccounts/robot/token"), json!({"spec": {}}), 201, ""),
        ("POST", format!("{PODS}/p/binding?dryRun=All"), binding, 201, ""),
        ("POST", format!("{PODS}/p/eviction"), named("p"), 201, ""),
        ("POST", "/apis/example.com/v1/flunders".to_owned(), named("a"), 200, ""),
    ] {
        let master = Master::lagging().await;
        master.controls.pause();
        let cut_off = tokio::time::timeout(Duration::from_secs(1), master.send(method, &path, body.clone())).await;
        if let Ok(response) = cut_off {
            wrong.push(format!("{method} {path}: {} without the leader", response.status));
        }

        master.controls.resume();
        let reads = master.controls.reads();
        let response = master.send(method, &path, body).await;
        if response.status != code || !response.text.contains(text) {
            wrong.push(format!("{method} {path}: {}", response.text));
        }
        assert!(master.controls.reads() <= reads + 1, "{method} {path}");
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test]
async fn a_write_that_commits_needs_no_linearizable_read() {
    let master = Master::start().await;
    master.write("POST", MAPS, config_map("a", "1")).await;
    assert_eq!(master.send("POST", MAPS, config_map("a", "1")).await.status, 409);
    for method in ["PUT", "PATCH", "APPLY"] {
        master.write(method, &map("a"), config_map("a", "2")).await;
    }
    master.write("DELETE", &map("a"), json!({})).await;
    assert_eq!(master.controls.reads(), 0);
}

#[tokio::test]
async fn a_permission_that_was_just_granted_allows_a_write() {
    const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
    let mut master = Master::start().await;
    let stale = master.api.replica.local_state();
    let mut role = named("all");
    role["rules"] = json!([{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["create"]}]);
    master.write("POST", &format!("{RBAC}/clusterroles"), role).await;
    let mut binding = named("all");
    binding["roleRef"] = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "all"});
    binding["subjects"] = json!([{"kind": "User", "name": "ann"}]);
    master.write("POST", &format!("{RBAC}/clusterrolebindings"), binding).await;

    master.controls.lag(stale);
    master.api.user = Some(UserIdentity::authenticated("ann", Vec::new()));
    master.write("POST", MAPS, named("a")).await;
    assert_eq!(master.send("DELETE", &map("a"), json!({})).await.status, 403);
}

#[tokio::test]
async fn a_rejection_by_a_webhook_stands_unless_its_inputs_were_stale() {
    let master = Master::start().await;
    master.api.replica.propose(webhooks::configurations()).await.expect("applied");
    let stale = master.api.replica.local_state();

    master.write("POST", MAPS, named("unrelated")).await;
    master.controls.lag(stale.clone());
    assert_eq!(master.api.pod("p").await.status, 500);
    assert_eq!(master.webhook.0.load(Ordering::Relaxed), 1);

    for phase in ["mutating", "validating"] {
        master.write("DELETE", &format!("{ADMISSION}/{phase}webhookconfigurations/pods"), json!({})).await;
    }
    master.controls.lag(stale);
    assert_eq!(master.api.pod("p").await.status, 201);
}
