//! Evictions and PodDisruptionBudgets. No controller runs here, so the tests write the budget's status themselves.

use futures::future::join_all;
use http::StatusCode;
use serde_json::{Value, json};

use crate::{PODS, TestApiResponse, TestApiServer};

const BUDGETS: &str = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";

impl TestApiServer {
    /// Creates a ready pod with the label `app=web`.
    async fn create_ready_pod(&self, name: &str) {
        let container = json!({"name": "c", "image": "i"});
        let pod = json!({"metadata": {"name": name, "labels": {"app": "web"}}, "spec": {"nodeName": "n", "containers": [container]}});
        assert_eq!(self.post(PODS, pod).await.status, StatusCode::CREATED);
        let status = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
        let ready = self.patch(&format!("{PODS}/{name}/status"), "merge-patch+json", json!({"status": status})).await;
        assert_eq!(ready.status, StatusCode::OK, "{}", ready.text);
    }

    async fn budget(&self, name: &str) {
        let spec = json!({"minAvailable": 1, "selector": {"matchLabels": {"app": "web"}}});
        let created = self.post(BUDGETS, json!({"metadata": {"name": name}, "spec": spec})).await;
        assert_eq!((created.status, created.headers.get("warning")), (StatusCode::CREATED, None), "{}", created.text);
    }

    async fn evict(&self, pod: &str, query: &str) -> TestApiResponse {
        let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}});
        self.post(&format!("{PODS}/{pod}/eviction{query}"), eviction).await
    }
}

fn budget_rejection(response: &TestApiResponse) -> (u16, Option<&str>, &Value) {
    assert_eq!(response.body["message"], "Cannot evict pod as it would violate the pod's disruption budget.");
    assert_eq!(response.body["details"]["causes"][0]["reason"], "DisruptionBudget");
    let after = response.headers.get("retry-after").and_then(|text| text.to_str().ok());
    (response.status.as_u16(), after, &response.body["details"]["causes"][0]["message"])
}

#[tokio::test]
async fn concurrent_evictions_respect_the_budget() {
    let api = TestApiServer::new().await;
    api.post("/api/v1/nodes", json!({"metadata": {"name": "n"}})).await;
    let names: Vec<String> = (0..8).map(|i| format!("web-{i}")).collect();
    for name in &names {
        api.create_ready_pod(name).await;
    }
    api.budget("b").await;
    let early = api.evict("web-0", "").await;
    let processed = json!("The disruption budget b is still being processed by the server.");
    assert_eq!(budget_rejection(&early), (429, Some("10"), &processed));

    let status = json!({"observedGeneration": 1, "disruptionsAllowed": 5, "currentHealthy": 6, "desiredHealthy": 1, "expectedPods": 8});
    let allowed = api.patch(&format!("{BUDGETS}/b/status"), "merge-patch+json", json!({"status": status})).await;
    assert_eq!(allowed.status, StatusCode::OK, "{}", allowed.text);
    assert_eq!(api.evict("web-0", "?dryRun=All").await.status, StatusCode::CREATED);
    let answers = join_all(names.iter().map(|name| api.evict(name, ""))).await;
    let (gone, kept): (Vec<_>, Vec<_>) =
        names.iter().zip(&answers).partition(|(_, response)| response.status == StatusCode::CREATED);
    assert_eq!((gone.len(), kept.len()), (5, 3));
    let none = json!("The disruption budget b does not allow evicting pods currently");
    // There is no `Retry-After`, because a client that retried automatically would seem to hang.
    assert!(kept.iter().all(|(_, response)| budget_rejection(response) == (429, None, &none)));
    let status = api.get(&format!("{BUDGETS}/b")).await.body["status"].clone();
    let condition = (&status["conditions"][0]["type"], &status["conditions"][0]["reason"]);
    assert_eq!(
        (&status["disruptionsAllowed"], condition),
        (&json!(0), (&json!("DisruptionAllowed"), &json!("InsufficientPods")))
    );
    let marked = api.get(&format!("{PODS}/{}", gone[0].0)).await.body;
    assert!(marked["metadata"]["deletionTimestamp"].is_string(), "{marked}");
    let conditions = marked["status"]["conditions"].as_array().cloned().unwrap_or_default();
    assert!(conditions.iter().any(|condition| condition["reason"] == "EvictionByEvictionAPI"), "{marked}");

    api.budget("c").await;
    let several = api.evict(kept[0].0, "").await;
    assert_eq!(several.status, StatusCode::INTERNAL_SERVER_ERROR, "{}", several.text);
    assert!(several.text.contains("more than one PodDisruptionBudget"), "{}", several.text);
    // A plain deletion ignores disruption budgets.
    assert_eq!(api.delete(&format!("{PODS}/{}", kept[0].0), json!(null)).await.status, StatusCode::OK);
}
