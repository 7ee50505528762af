//! The definitions of `hactl cluster enable gateway-api` are valid, fill in defaults, and reject common mistakes.

use control::network::gateway::{GROUP, crds};
use serde_json::{Value, json};

use super::{TestApiResponse, TestApiServer};

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

async fn install() -> TestApiServer {
    let api = TestApiServer::new().await;
    let path = format!("{DEFINITIONS}?fieldValidation=Strict&fieldManager={}", crds::MANAGER);
    for definition in crds::definitions().expect("definitions") {
        let created = api.post(&path, definition).await;
        assert_eq!(created.status, 201, "{}", created.text);
        assert_eq!(created.headers.get("warning"), None);
    }
    api
}

async fn create(api: &TestApiServer, version: &str, kind: &str, spec: Value) -> TestApiResponse {
    let version = format!("{GROUP}/{version}");
    let path = format!("/apis/{version}/namespaces/default/{}s", kind.to_lowercase());
    api.post(&path, json!({"apiVersion": version, "kind": kind, "metadata": {"name": "web"}, "spec": spec})).await
}

#[tokio::test]
async fn objects_get_the_defaults_of_the_specification() {
    let api = install().await;
    let listener = json!({"name": "http", "port": 80, "protocol": "HTTP"});
    let gateway = create(&api, "v1", "Gateway", json!({"gatewayClassName": "other", "listeners": [listener]})).await;
    assert_eq!(gateway.status, 201, "{}", gateway.text);
    assert_eq!(gateway.body["spec"]["listeners"][0]["allowedRoutes"], json!({"namespaces": {"from": "Same"}}));
    assert_eq!(gateway.body["status"]["conditions"][1]["reason"], "Pending");

    let rule = json!({"backendRefs": [{"name": "web", "port": 80, "weight": null}]});
    let route = create(&api, "v1beta1", "HTTPRoute", json!({"parentRefs": [{"name": "web"}], "rules": [rule]})).await;
    let expected = json!({
        "parentRefs": [{"group": GROUP, "kind": "Gateway", "name": "web"}],
        "rules": [{
            "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
            "backendRefs": [{"group": "", "kind": "Service", "name": "web", "port": 80, "weight": 1}],
        }],
    });
    assert_eq!(route.body["spec"], expected, "{}", route.text);
}

#[tokio::test]
async fn an_error_names_the_field() {
    let api = install().await;
    let redirect = json!({"type": "RequestRedirect", "requestRedirect": {}});
    let prefix = json!({"type": "ReplacePrefixMatch", "replacePrefixMatch": "/"});
    let rewrite = json!({"type": "URLRewrite", "urlRewrite": {"path": prefix}});
    for (rule, expected) in [
        (json!({"backendRefs": [{"port": 80}]}), "spec.rules[0].backendRefs[0].name"),
        (json!({"backendRefs": [{"name": "web"}]}), "port is required"),
        (json!({"backendRefs": [{"name": "web", "port": 80, "weight": -1}]}), "backendRefs[0].weight"),
        (json!({"matches": [{"path": {"type": "Prefix"}}]}), "matches[0].path.type"),
        (json!({"matches": [{"path": {"value": "api"}}]}), "value must begin with a slash"),
        (json!({"matches": [{"path": {"value": "/a/.."}}]}), "dot segment"),
        (json!({"filters": [{"type": "URLRewrite"}]}), "urlRewrite must be set"),
        (json!({"filters": [redirect, redirect]}), "may be repeated"),
        (json!({"filters": [rewrite], "matches": [{"path": {"type": "Exact"}}]}), "replacePrefixMatch requires"),
        (json!({"timeouts": {"request": "10"}}), "timeouts.request"),
        (json!({"timeouts": {"request": "1s", "backendRequest": "2s"}}), "backendRequest must not exceed"),
    ] {
        let response = create(&api, "v1", "HTTPRoute", json!({"rules": [rule]})).await;
        assert!(response.status == 422 && response.text.contains(expected), "{expected}: {}", response.text);
    }
}

#[tokio::test]
async fn a_released_definition_can_be_replaced_without_a_conflict() {
    let api = install().await;
    for mut other in crds::definitions().expect("definitions") {
        other["metadata"]["annotations"]["gateway.networking.k8s.io/bundle-version"] = "v1.6.0".into();
        other["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["description"] = "Of another release.".into();
        let path = format!("{DEFINITIONS}/{}", objects::meta::name(&other));
        let apply = async || api.patch(&format!("{path}?fieldManager=helm"), "apply-patch+yaml", other.clone()).await;
        assert_eq!(apply().await.status, 409);

        let patch = crds::release_patch(&api.get(&path).await.body).expect("owned fields");
        assert_eq!(api.patch(&path, "merge-patch+json", patch).await.status, 200);
        let applied = apply().await;
        assert_eq!(applied.status, 200, "{}", applied.text);
        assert_eq!(crds::release_patch(&applied.body), None);
    }
}
