//! Warnings are sent with both successful and failed responses.

use serde_json::json;

use crate::{MAPS, PODS, TestApiServer};

#[tokio::test]
async fn error_responses_carry_earlier_warnings() {
    let api = TestApiServer::new().await;
    api.config_map("a", json!({})).await;
    let odd = "299 - \"unknown field \\\"odd\\\"\"";
    let pod = json!({"metadata": {"name": "p"}, "odd": 1, "spec": {"containers": []}});
    let lease = json!({"metadata": {"name": "l", "resourceVersion": "1"}, "odd": 1});
    let endpoints = "299 - \"v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice\"";
    for (method, path, body, code, warnings) in [
        ("POST", PODS, pod.clone(), 422, vec![odd]),
        ("POST", &format!("{PODS}?fieldValidation=Ignore"), pod.clone(), 422, vec![]),
        ("POST", &format!("{PODS}?fieldValidation=Strict"), pod, 400, vec![]),
        ("POST", MAPS, json!({"metadata": {"name": "a"}, "odd": 1}), 409, vec![odd]),
        (
            "PUT",
            &format!("{MAPS}/a"),
            json!({"metadata": {"name": "a", "resourceVersion": "1"}, "odd": 1}),
            409,
            vec![odd],
        ),
        ("PUT", "/apis/coordination.k8s.io/v1/namespaces/default/leases/l", lease, 201, vec![odd]),
        ("GET", "/api/v1/namespaces/default/endpoints", json!(null), 200, vec![endpoints]),
        ("GET", "/api/v1/namespaces/default/endpoints/x", json!(null), 404, vec![endpoints]),
        ("POST", "/api/v1/namespaces/default/endpoints", json!({"odd": 1}), 422, vec![endpoints, odd]),
    ] {
        let response = api.send(method, path, &[], body.to_string().into_bytes()).await;
        assert_eq!(response.status.as_u16(), code, "{method} {path}: {}", response.text);
        let found: Vec<_> =
            response.headers.get_all("warning").iter().map(|value| value.to_str().unwrap_or("")).collect();
        assert_eq!(found, warnings, "{method} {path}");
    }
}

#[tokio::test]
async fn a_dry_run_names_each_object_of_an_addon_that_does_not_work() {
    let api = TestApiServer::new().await;
    let labels = json!({"app": "cilium"});
    let pod = json!({"containers": [{"name": "agent", "image": "quay.io/cilium/cilium:v1.20.0"}]});
    let agent = json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}});
    let class = json!({"controller": "cilium.io/ingress-controller"});
    for (path, spec, expected) in [
        ("apps/v1/namespaces/default/daemonsets", agent, "DaemonSet default/cilium: image quay.io/cilium/cilium: "),
        ("networking.k8s.io/v1/ingressclasses", class, "IngressClass cilium: controller cilium.io/"),
    ] {
        let object = json!({"metadata": {"name": "cilium"}, "spec": spec});
        let response = api.post(&format!("/apis/{path}?dryRun=All"), object).await;
        assert_eq!(response.status.as_u16(), 201, "{}", response.text);
        let warning = response.headers["warning"].to_str().unwrap();
        assert!(warning.contains(expected), "{warning}");
    }
}
