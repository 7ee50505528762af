//! The discovery, OpenAPI, version and health endpoints.

use http::StatusCode;
use serde_json::json;

use super::TestApiServer;

#[tokio::test]
async fn discovery_version_and_health() {
    const V2: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList,application/json";
    let api = TestApiServer::new().await;
    let version = api.get("/version").await.body;
    assert_eq!((&version["major"], &version["minor"]), (&json!("1"), &json!("36")));
    assert_eq!(version["gitVersion"], "v1.36.0+hactl-0.1.0");
    let aggregated = api.send("GET", "/apis", &[("accept", V2)], Vec::new()).await;
    assert_eq!(aggregated.body["kind"], "APIGroupDiscoveryList");
    let apps =
        aggregated.body["items"].as_array().into_iter().flatten().find(|g| g["metadata"]["name"] == "apps").cloned();
    let resources = apps.unwrap_or_default()["versions"][0]["resources"].clone();
    let deployments = resources.as_array().into_iter().flatten().find(|r| r["resource"] == "deployments").cloned();
    assert_eq!(deployments.unwrap_or_default()["shortNames"], json!(["deploy"]));
    let core = api.get("/api/v1").await.body;
    let eviction = core["resources"].as_array().into_iter().flatten().find(|r| r["name"] == "pods/eviction").cloned();
    let eviction = eviction.unwrap_or_default();
    assert_eq!((&eviction["group"], &eviction["version"]), (&json!("policy"), &json!("v1")));
    assert_eq!(api.get("/apis").await.body["kind"], "APIGroupList");
    let index = api.get("/openapi/v3").await.body;
    let url = index["paths"]["apis/apps/v1"]["serverRelativeURL"].as_str().unwrap_or("").to_owned();
    let document = api.get(&url).await;
    assert_eq!(document.headers["cache-control"], "public, immutable");
    assert_eq!(api.get("/livez").await.text, "ok");
    let ready = api.get("/readyz?verbose").await;
    assert_eq!(ready.status, StatusCode::INTERNAL_SERVER_ERROR);
    assert_eq!(ready.text, "[+]ping ok\n[-]leader failed: none is known\nreadyz check failed\n");
    assert_eq!(api.get("/readyz/ping").await.status, StatusCode::OK);
}
