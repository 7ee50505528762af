//! Response formats other than plain JSON: protobuf, indented JSON, Tables and metadata.

use apiserver::codec::protobuf;
use http::StatusCode;
use http_body_util::BodyExt;
use serde_json::{Value, json};

use super::{DEPLOYMENTS, MAPS, TestApiServer, deployment};

const TYPED: &str = "application/vnd.kubernetes.protobuf,application/json";

impl TestApiServer {
    /// Sends a request and decodes the protobuf response, like a typed client-go client.
    pub(super) async fn request_protobuf(&self, method: &str, path: &str, accept: &str, body: Value) -> Value {
        let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
        let response = self.raw(method, path, &[("accept", accept)], body).await;
        assert_eq!(response.headers()["content-type"], protobuf::MEDIA_TYPE, "{method} {path}");
        let bytes = response.into_body().collect().await.expect("a body").to_bytes();
        protobuf::decode(&bytes).expect("protobuf")
    }
}

#[tokio::test]
async fn protobuf_is_served_when_preferred() {
    let api = TestApiServer::new().await;
    let created = api.request_protobuf("POST", DEPLOYMENTS, TYPED, deployment("web")).await;
    assert_eq!((&created["kind"], &created["metadata"]["name"]), (&json!("Deployment"), &json!("web")));
    let one = format!("{DEPLOYMENTS}/web");
    let got = api.request_protobuf("GET", &one, TYPED, json!(null)).await;
    assert_eq!(got, created);
    let json = api.get(&one).await.body;
    assert_eq!((&json["spec"], &json["metadata"]), (&created["spec"], &created["metadata"]));
    let scale = api.request_protobuf("GET", &format!("{one}/scale"), TYPED, json!(null)).await;
    assert_eq!((&scale["kind"], &scale["spec"]["replicas"]), (&json!("Scale"), &json!(2)));
    let metadata = "application/vnd.kubernetes.protobuf;as=PartialObjectMetadata;g=meta.k8s.io;v=v1";
    let partial = api.request_protobuf("GET", &one, metadata, json!(null)).await;
    assert_eq!((&partial["kind"], &partial["metadata"]), (&json!("PartialObjectMetadata"), &created["metadata"]));
    let review = json!({"spec": {"resourceAttributes": {"resource": "pods", "verb": "get"}}});
    let path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
    assert_eq!(api.request_protobuf("POST", path, TYPED, review).await["status"]["allowed"], true);
    assert_eq!(api.request_protobuf("DELETE", &one, TYPED, json!(null)).await["status"], "Success");

    // Tables fall back to JSON.
    let table =
        "application/vnd.kubernetes.protobuf;as=Table;v=v1;g=meta.k8s.io,application/json;as=Table;v=v1;g=meta.k8s.io";
    assert_eq!(api.send("GET", MAPS, &[("accept", table)], Vec::new()).await.body["kind"], "Table");
}

#[tokio::test]
async fn long_protobuf_lists_are_complete() {
    let api = TestApiServer::new().await;
    let empty = api.request_protobuf("GET", MAPS, TYPED, json!(null)).await;
    assert_eq!((&empty["kind"], empty["metadata"]["resourceVersion"].is_string()), (&json!("ConfigMapList"), true));
    for number in 0..20 {
        api.config_map(&format!("m{number:02}"), json!({"k": "x".repeat(20_000)})).await;
    }
    for (query, count) in [("", 20), ("?limit=7", 7), ("?labelSelector=name%3Dm03", 1)] {
        let list = api.request_protobuf("GET", &format!("{MAPS}{query}"), TYPED, json!(null)).await;
        let items = list["items"].as_array().cloned().unwrap_or_default();
        assert_eq!(items.len(), count, "{query}");
        assert!(items.iter().all(|item| item["data"]["k"].as_str().is_some_and(|text| text.len() == 20_000)));
        assert_eq!(list["metadata"]["continue"].is_string(), count == 7);
    }
}

#[tokio::test]
async fn pretty_parameter_indents_json() {
    let api = TestApiServer::new().await;
    api.config_map("a", json!({"k": "v"})).await;
    for path in [format!("{MAPS}/a?pretty=true"), format!("{MAPS}?pretty=1")] {
        let pretty = api.get(&path).await;
        assert!(pretty.text.starts_with("{\n  \"") && pretty.text.contains("\"k\": \"v\""), "{}", pretty.text);
    }
    assert!(!api.get(&format!("{MAPS}/a?pretty=false")).await.text.contains('\n'));
}

#[tokio::test]
async fn delete_collection_returns_the_deleted_objects() {
    let api = TestApiServer::new().await;
    for name in ["a", "b", "c"] {
        api.config_map(name, json!({})).await;
    }
    let gone = api.delete(&format!("{MAPS}?labelSelector=name%20in%20(a,b)"), json!(null)).await;
    assert_eq!((gone.status, &gone.body["kind"]), (StatusCode::OK, &json!("ConfigMapList")), "{}", gone.text);
    assert_eq!(gone.body["items"].as_array().map(Vec::len), Some(2));
    assert_eq!(api.get(MAPS).await.body["items"].as_array().map(Vec::len), Some(1));
}

/// kube's `patch_metadata` and client-go's metadata client accept only one representation, with no fallback.
#[tokio::test]
async fn every_verb_responds_in_the_requested_representation() {
    let api = TestApiServer::new().await;
    let one = format!("{DEPLOYMENTS}/web");
    let labelled = |label: &str| json!({"metadata": {"labels": {"team": label}}});
    let table = "application/json;as=Table;v=v1;g=meta.k8s.io";
    let metadata = "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io";
    let mut whole = deployment("web");
    whole["metadata"]["labels"] = json!({"team": "b"});
    for (method, path, body, team) in [
        ("POST", DEPLOYMENTS, deployment("web"), json!(null)),
        ("PATCH", &one, labelled("a"), json!("a")),
        ("PATCH", &format!("{one}/status"), json!({"status": {"replicas": 1}}), json!("a")),
        ("PUT", &one, whole, json!("b")),
        ("GET", &one, json!(null), json!("b")),
    ] {
        let headers = |accept| {
            let media = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
            [("accept", accept), ("content-type", media)]
        };
        let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
        // A request that fails content negotiation has no effect.
        let unknown = headers("application/json;as=Table;v=v9;g=meta.k8s.io");
        let before = api.replica.local_state().revision();
        assert_eq!(api.send(method, path, &unknown, body.clone()).await.status, StatusCode::NOT_ACCEPTABLE);
        assert_eq!(api.replica.local_state().revision(), before, "{method} {path}");
        let response = api.send(method, path, &headers(metadata), body).await;
        assert!(response.status.is_success(), "{method} {path}: {}", response.text);
        let object = &response.body;
        let about = &response.body["metadata"];
        assert_eq!(
            (&object["kind"], &object["apiVersion"]),
            (&json!("PartialObjectMetadata"), &json!("meta.k8s.io/v1"))
        );
        assert_eq!((&about["name"], &about["labels"]["team"], &object["spec"]), (&json!("web"), &team, &json!(null)));
    }
    let held = api.patch(&one, "merge-patch+json", json!({"metadata": {"finalizers": ["example.com/x"]}})).await;
    assert_eq!(held.status, StatusCode::OK, "{}", held.text);
    let marked = api.send("DELETE", &one, &[("accept", table)], Vec::new()).await.body;
    assert_eq!((&marked["kind"], &marked["rows"][0]["cells"][0]), (&json!("Table"), &json!("web")));
    let map = json!({"metadata": {"name": "m"}}).to_string().into_bytes();
    let dry = api.send("POST", &format!("{MAPS}?dryRun=All"), &[("accept", table)], map).await.body;
    assert_eq!(dry["rows"][0]["cells"], json!(["m", 0, "0s"]));
}

#[tokio::test]
async fn a_scale_has_a_table_of_its_own() {
    let api = TestApiServer::new().await;
    api.post(DEPLOYMENTS, deployment("web")).await;
    let path = format!("{DEPLOYMENTS}/web/scale");
    let table = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io,application/json")];
    let scale = api.send("GET", &path, &table, Vec::new()).await.body;
    let names: Vec<&Value> = scale["columnDefinitions"].as_array().into_iter().flatten().map(|c| &c["name"]).collect();
    assert_eq!(names, ["Name", "Desired", "Available", "Age"]);
    assert_eq!(scale["rows"][0]["cells"], json!(["web", 2, 0, "0s"]));
    let whole = api.send("GET", &format!("{path}?includeObject=Object"), &table, Vec::new()).await.body;
    assert_eq!(whole["rows"][0]["object"]["kind"], "Scale");
}
