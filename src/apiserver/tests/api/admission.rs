//! Admission and quotas through the API: messages, status codes, and that a dry run is checked like a real write.

use std::sync::Arc;

use http::StatusCode;
use serde_json::{Value, json};

use super::{MAPS, PODS, TestApiResponse, TestApiServer};

#[path = "../../../../tests/support/webhooks.rs"]
pub(crate) mod webhooks;

const QUOTAS: &str = "/api/v1/namespaces/default/resourcequotas";

impl TestApiServer {
    async fn quota(&self, name: &str, hard: Value) {
        let created = self.post(QUOTAS, json!({"metadata": {"name": name}, "spec": {"hard": hard}})).await;
        assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
        assert!(created.headers.get("warning").is_none(), "the quota is enforced without a warning");
    }
}

#[track_caller]
fn assert_rejected(response: &TestApiResponse, code: u16, reason: &str, message: &str) {
    let actual = (response.status.as_u16(), response.body["reason"].as_str(), response.body["message"].as_str());
    assert_eq!(actual, (code, Some(reason), Some(message)), "{}", response.text);
}

fn pod(name: &str, spec: Value) -> Value {
    let mut pod = json!({"metadata": {"name": name}, "spec": {"containers": [{"name": "c", "image": "i:1"}]}});
    objects::patch::merge(&mut pod, &json!({ "spec": spec })).expect("an object");
    pod
}

#[tokio::test]
async fn pods_are_admitted_or_rejected_with_a_reason() {
    let api = TestApiServer::new().await;
    let dry = format!("{PODS}?dryRun=All");
    for path in [PODS, dry.as_str()] {
        let missing = api.post(path, pod("p", json!({"serviceAccountName": "robot"}))).await;
        let reason = "pods \"p\" is forbidden: error looking up service account default/robot: serviceaccount \"robot\" not found";
        assert_rejected(&missing, 403, "Forbidden", reason);
        let classless = api.post(path, pod("p", json!({"priorityClassName": "none"}))).await;
        assert_rejected(
            &classless,
            403,
            "Forbidden",
            "pods \"p\" is forbidden: no PriorityClass with name none was found",
        );
    }
    let created = api.post("/api/v1/namespaces/default/serviceaccounts", json!({"metadata": {"name": "robot"}})).await;
    assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
    let created = api.post(PODS, pod("p", json!({"serviceAccountName": "robot"}))).await;
    assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);

    let elsewhere = api.post("/api/v1/namespaces/none/pods", pod("p", json!({}))).await;
    assert_rejected(&elsewhere, 404, "NotFound", "namespaces \"none\" not found");
    let held = json!({"metadata": {"name": "going", "finalizers": ["example.com/x"]}});
    assert_eq!(api.post("/api/v1/namespaces", held).await.status, StatusCode::CREATED);
    assert_eq!(api.delete("/api/v1/namespaces/going", Value::Null).await.status, StatusCode::OK);
    let late = api.post("/api/v1/namespaces/going/pods", pod("p", json!({}))).await;
    let reason =
        "pods \"p\" is forbidden: unable to create new content in namespace going because it is being terminated";
    assert_rejected(&late, 403, "Forbidden", reason);
    assert_eq!(late.body["details"]["causes"][0]["reason"], "NamespaceTerminating");

    let range = json!({"metadata": {"name": "r"}, "spec": {"limits": [
        {"type": "Container", "default": {"cpu": "500m"}, "max": {"cpu": "1"}},
    ]}});
    let created = api.post("/api/v1/namespaces/default/limitranges", range).await;
    assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
    let filled = api.post(&dry, pod("q", json!({}))).await;
    assert_eq!(filled.body["spec"]["containers"][0]["resources"]["limits"]["cpu"], "500m", "{}", filled.text);
    let resources = json!({"limits": {"cpu": "2"}});
    let large = json!({"containers": [{"name": "c", "image": "i:1", "resources": resources}]});
    let rejection = api.post(&dry, pod("q", large)).await;
    let reason = "pods \"q\" is forbidden: maximum cpu usage per Container is 1, but limit is 2";
    assert_rejected(&rejection, 403, "Forbidden", reason);

    let class = json!({"metadata": {"name": "high"}, "value": 1000});
    let created = api.post("/apis/scheduling.k8s.io/v1/priorityclasses", class).await;
    assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
    let created = api.post(PODS, pod("high", json!({"priorityClassName": "high"}))).await;
    assert_eq!(
        (created.status, &created.body["spec"]["priority"]),
        (StatusCode::CREATED, &json!(1000)),
        "{}",
        created.text
    );
    assert_eq!(created.headers.get("warning"), None);
}

#[tokio::test]
async fn pod_security_labels_of_a_namespace_are_enforced() {
    let api = TestApiServer::new().await;
    const DEFAULT: &str = "/api/v1/namespaces/default";
    let label = |mode: &str, level: &str| {
        let labels = json!({ (format!("pod-security.kubernetes.io/{mode}")): level });
        json!({"metadata": {"labels": labels}})
    };
    let wrong = api.patch(DEFAULT, "merge-patch+json", label("enforce", "strict")).await;
    let reason = "Namespace \"default\" is invalid: metadata.labels[pod-security.kubernetes.io/enforce]: Invalid value: \"strict\": must be one of privileged, baseline, restricted";
    assert_rejected(&wrong, 422, "Invalid", reason);
    let host = || pod("host", json!({"hostPID": true}));
    assert_eq!(api.post(PODS, host()).await.status, StatusCode::CREATED, "nothing is forbidden yet");
    let warnings = |response: &TestApiResponse| -> Vec<String> {
        response.headers.get_all("warning").iter().filter_map(|text| text.to_str().ok()).map(str::to_owned).collect()
    };
    // This is the check that `kubectl label --dry-run=server` makes.
    let raised = api.patch(&format!("{DEFAULT}?dryRun=All"), "merge-patch+json", label("enforce", "baseline")).await;
    let messages = warnings(&raised);
    assert!(messages.len() == 2 && messages[1].contains("host: host namespaces"), "{messages:?}");
    assert_eq!(api.patch(DEFAULT, "merge-patch+json", label("enforce", "baseline")).await.status, StatusCode::OK);
    let reason = "pods \"next\" is forbidden: violates PodSecurity \"baseline:latest\": host namespaces (hostPID=true)";
    assert_rejected(&api.post(PODS, pod("next", json!({"hostPID": true}))).await, 403, "Forbidden", reason);
    assert_eq!(api.post(PODS, pod("plain", json!({}))).await.status, StatusCode::CREATED);

    assert_eq!(api.patch(DEFAULT, "merge-patch+json", label("warn", "restricted")).await.status, StatusCode::OK);
    let created = api.post(super::DEPLOYMENTS, super::deployment("web")).await;
    assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
    let messages = warnings(&created);
    assert!(messages.len() == 1 && messages[0].contains("would violate PodSecurity"), "{messages:?}");
}

#[tokio::test]
async fn quota_is_exact_under_concurrent_creates() {
    let api = TestApiServer::new().await;
    api.quota("few", json!({"pods": "2", "configmaps": "3"})).await;
    let names: Vec<String> = (0..8).map(|i| format!("p{i}")).collect();
    let answers = futures::future::join_all(names.iter().map(|name| api.pod(name))).await;
    let created = answers.iter().filter(|response| response.status == StatusCode::CREATED).count();
    assert_eq!(created, 2);
    let (name, rejection) = names
        .iter()
        .zip(&answers)
        .find(|(_, response)| response.status != StatusCode::CREATED)
        .expect("more than two were asked for");
    let exceeded = "exceeded quota: few, requested: pods=1, used: pods=2, limited: pods=2";
    assert_rejected(rejection, 403, "Forbidden", &format!("pods {name:?} is forbidden: {exceeded}"));
    let dry = api.post(&format!("{PODS}?dryRun=All"), pod("dry", json!({}))).await;
    assert_rejected(&dry, 403, "Forbidden", &format!("pods \"dry\" is forbidden: {exceeded}"));
    // Deleted objects and finished pods do not count against the quota.
    let there = names
        .iter()
        .zip(&answers)
        .find(|(_, response)| response.status == StatusCode::CREATED)
        .expect("two were made")
        .0;
    let ended = json!({"status": {"phase": "Succeeded"}});
    let status = api.patch(&format!("{PODS}/{there}/status"), "merge-patch+json", ended).await;
    assert_eq!(status.status, StatusCode::OK, "{}", status.text);
    assert_eq!(api.pod("next").await.status, StatusCode::CREATED);
    assert_eq!(api.pod("last").await.status, StatusCode::FORBIDDEN);
    for (name, code) in [("a", 201), ("b", 201), ("c", 201), ("d", 403)] {
        assert_eq!(api.config_map(name, json!({})).await.status.as_u16(), code, "{name}");
    }
    assert_eq!(api.delete(&format!("{MAPS}/a"), Value::Null).await.status, StatusCode::OK);
    assert_eq!(api.config_map("d", json!({})).await.status, StatusCode::CREATED);
}

#[tokio::test]
async fn quota_applies_to_updates_and_requires_resource_requests() {
    let api = TestApiServer::new().await;
    api.quota("q", json!({"services.nodeports": "1", "requests.cpu": "1"})).await;
    let nameless = api.post(PODS, pod("p", json!({}))).await;
    assert_rejected(
        &nameless,
        403,
        "Forbidden",
        "pods \"p\" is forbidden: failed quota: q: must specify requests.cpu for: c",
    );
    let asks =
        |cpu: &str| json!({"containers": [{"name": "c", "image": "i:1", "resources": {"requests": {"cpu": cpu}}}]});
    assert_eq!(api.post(PODS, pod("p", asks("700m"))).await.status, StatusCode::CREATED);
    let more = api.post(PODS, pod("q", asks("700m"))).await;
    let reason = "exceeded quota: q, requested: requests.cpu=700m, used: requests.cpu=700m, limited: requests.cpu=1";
    assert_rejected(&more, 403, "Forbidden", &format!("pods \"q\" is forbidden: {reason}"));

    const SERVICES: &str = "/api/v1/namespaces/default/services";
    let service =
        json!({"metadata": {"name": "s"}, "spec": {"ports": [{"name": "a", "port": 1}, {"name": "b", "port": 2}]}});
    assert_eq!(api.post(SERVICES, service).await.status, StatusCode::CREATED);
    let open = json!({"spec": {"type": "NodePort"}});
    for query in ["", "?dryRun=All"] {
        let opened = api.patch(&format!("{SERVICES}/s{query}"), "merge-patch+json", open.clone()).await;
        let reason = "exceeded quota: q, requested: services.nodeports=2, used: services.nodeports=0, limited: services.nodeports=1";
        assert_rejected(&opened, 403, "Forbidden", &format!("services \"s\" is forbidden: {reason}"));
    }
}

#[tokio::test]
async fn webhooks_mutate_and_deny_creates_and_subresources() {
    let services = webhooks::PodWebhooks { waits: true }.services().into();
    let usages = Arc::new(());
    let api =
        TestApiServer::with_services(replica::memory::start(), Default::default(), usages, services, Arc::default());
    api.post("/api/v1/namespaces", json!({"metadata": {"name": "default"}})).await;
    api.replica.propose(webhooks::configurations()).await.expect("applied");
    let created = api.post(PODS, pod("p", json!({}))).await;
    assert!(created.body["metadata"]["annotations"]["seen"].is_string(), "{}", created.text);
    let denied = api.post(PODS, pod("forbidden", json!({}))).await;
    let message = r#"admission webhook "pods.example.com" denied the request: not this pod"#;
    assert_rejected(&denied, 403, "Forbidden", message);
    for (subresource, body) in [
        ("exec?stdout=true&command=forbidden", json!({})),
        ("binding", json!({"metadata": {"name": "p"}, "target": {"name": "forbidden"}})),
        ("eviction", json!({"metadata": {"name": "p", "labels": {"is": "forbidden"}}})),
    ] {
        assert_rejected(&api.post(&format!("{PODS}/p/{subresource}"), body).await, 403, "Forbidden", message);
    }
}
