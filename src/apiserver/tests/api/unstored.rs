//! Resources that are served but never stored: `bindings` and `componentstatuses`.

use control::auth::authorizer::UserIdentity;
use http::StatusCode;
use serde_json::{Value, json};

use super::{PODS, TestApiServer};

const TABLE: (&str, &str) = ("accept", "application/json;as=Table;v=v1;g=meta.k8s.io,application/json");

#[tokio::test]
async fn a_binding_opts_a_pod_in_by_its_storage_class() {
    let api = TestApiServer::new().await;
    let pod = json!({"metadata": {"name": "a"}, "spec": {"containers": [{"name": "c", "image": "i"}],
        "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]}});
    let class = json!({"metadata": {"name": "safe", "annotations": {"hactl.io/at-most-once": "true"}},
        "provisioner": "csi.example.com"});
    let claim = json!({"metadata": {"name": "data"}, "spec": {"storageClassName": "safe",
        "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    for (path, body) in [
        ("/api/v1/nodes", json!({"metadata": {"name": "n"}})),
        (PODS, pod),
        ("/apis/storage.k8s.io/v1/storageclasses", class),
        ("/api/v1/namespaces/default/persistentvolumeclaims", claim),
        ("/api/v1/namespaces/default/bindings", json!({"metadata": {"name": "a"}, "target": {"name": "n"}})),
    ] {
        let response = api.post(path, body).await;
        assert_eq!(response.status, StatusCode::CREATED, "{}", response.text);
    }
    let bound = api.get(&format!("{PODS}/a")).await;
    assert_eq!(bound.body["metadata"]["annotations"]["hactl.io/at-most-once"], "true");
}

#[tokio::test]
async fn external_schedulers_can_bind_pods() {
    const BINDINGS: &str = "/api/v1/namespaces/default/bindings";
    let mut api = TestApiServer::new().await;
    assert_eq!(api.post("/api/v1/nodes", json!({"metadata": {"name": "n"}})).await.status, StatusCode::CREATED);
    for name in ["a", "b"] {
        assert_eq!(api.pod(name).await.status, StatusCode::CREATED);
    }
    let of_b = format!("{PODS}/b/binding");
    let binding = |metadata: Value, kind: &str| json!({"apiVersion": "v1", "kind": "Binding", "metadata": metadata, "target": {"kind": kind, "name": "n"}});
    let noted = json!({"name": "b", "annotations": {"example.com/score": "7"}});
    for (path, body, code, message) in [
        (BINDINGS, binding(json!({"name": "a"}), "Node"), 201, "Success"),
        (
            BINDINGS,
            binding(json!({"name": "a"}), "Node"),
            409,
            "on pods/binding \"a\": pod a is already assigned to node \"n\"",
        ),
        (BINDINGS, binding(json!({"name": "c"}), "Node"), 404, "pods \"c\" not found"),
        (BINDINGS, binding(json!({"name": "b"}), "Service"), 400, "target of kind Node"),
        (of_b.as_str(), binding(json!({"name": "a"}), "Node"), 400, "name in URL does not match"),
        (of_b.as_str(), binding(json!({"name": "b", "uid": "another"}), "Node"), 409, "UID in precondition: another"),
        (of_b.as_str(), binding(noted, "Node"), 201, "Success"),
    ] {
        let response = api.post(path, body).await;
        assert_eq!(response.status.as_u16(), code, "{path}: {}", response.text);
        assert!(response.text.replace('\\', "").contains(message), "{path}: {}", response.text);
    }
    let pod = api.get(&format!("{PODS}/b")).await.body;
    assert_eq!(
        (&pod["spec"]["nodeName"], &pod["metadata"]["annotations"]["example.com/score"]),
        (&json!("n"), &json!("7"))
    );
    assert_eq!(api.get(BINDINGS).await.status, StatusCode::METHOD_NOT_ALLOWED);
    api.user = Some(UserIdentity::authenticated("jane", vec![]));
    let rejected = api.post(BINDINGS, binding(json!({"name": "a"}), "Node")).await;
    assert!(rejected.text.contains("cannot create resource \\\"bindings\\\""), "{}", rejected.text);
}

#[tokio::test]
async fn component_statuses_reflect_the_readiness_checks() {
    const PARTS: &str = "/api/v1/componentstatuses";
    let api = TestApiServer::new().await;
    // The test server's readiness check reports that there is no leader.
    let table = api.send("GET", PARTS, &[TABLE], Vec::new()).await;
    let rows: Vec<&Value> = table.body["rows"].as_array().expect("rows").iter().map(|row| &row["cells"]).collect();
    assert_eq!(
        rows,
        [
            &json!(["controller-manager", "Unhealthy", "none is known", ""]),
            &json!(["etcd-0", "Healthy", "ok", ""]),
            &json!(["scheduler", "Unhealthy", "none is known", ""]),
        ]
    );
    assert_eq!(table.headers["warning"], "299 - \"v1 ComponentStatus is deprecated in v1.19+\"");
    let one = api.get(&format!("{PARTS}/etcd-0")).await.body;
    assert_eq!((&one["kind"], &one["conditions"][0]["status"]), (&json!("ComponentStatus"), &json!("True")));
    let named = api.get(&format!("{PARTS}?fieldSelector=metadata.name%3Dscheduler")).await.body;
    assert_eq!(named["items"].as_array().map(Vec::len), Some(1));
    assert_eq!(api.get(&format!("{PARTS}/etcd-1")).await.status, StatusCode::NOT_FOUND);
    assert_eq!(api.post(PARTS, json!({"metadata": {"name": "x"}})).await.status, StatusCode::METHOD_NOT_ALLOWED);
    assert_eq!(api.delete(&format!("{PARTS}/etcd-0"), json!(null)).await.status, StatusCode::METHOD_NOT_ALLOWED);
}
