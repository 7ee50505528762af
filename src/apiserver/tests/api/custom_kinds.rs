//! A kind that is registered while the API server runs is routed, discovered and described like a built-in one.

use http::StatusCode;
use objects::Kind;
use objects::kinds::ScaleSubresourceFieldPaths;
use serde_json::{Value, json};

use super::{TestApiServer, read_events, summarize};

const WIDGETS: &str = "/apis/example.com/v1/namespaces/default/widgets";

fn register(api: &TestApiServer) {
    let mut kind = Kind::custom("example.com", "v1", "Widget", "widgets");
    kind.scale = Some(ScaleSubresourceFieldPaths {
        spec_replicas: vec!["spec".into(), "size".into()],
        ..ScaleSubresourceFieldPaths::default()
    });
    api.settings.kind_registry.register(kind).expect("new names");
}

fn widget(name: &str, spec: Value) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": name}, "spec": spec})
}

#[tokio::test]
async fn discovery_and_openapi_follow_the_registry() {
    let api = TestApiServer::new().await;
    let paths = [WIDGETS, "/apis/example.com", "/apis/example.com/v1", "/openapi/v3/apis/example.com/v1"];
    for path in paths {
        assert_eq!(api.get(path).await.status, StatusCode::NOT_FOUND, "{path}");
    }
    register(&api);
    for path in paths {
        assert_eq!(api.get(path).await.status, StatusCode::OK, "{path}");
    }
    for index in ["/apis", "/openapi/v3"] {
        assert!(api.get(index).await.text.contains("example.com/v1"), "{index}");
    }
    let resources = api.get("/apis/example.com/v1").await.body["resources"].clone();
    assert_eq!((&resources[0]["kind"], &resources[1]["name"]), (&json!("Widget"), &json!("widgets/scale")));
}

#[tokio::test]
async fn custom_objects_are_created_listed_watched_and_deleted() {
    let api = TestApiServer::new().await;
    register(&api);
    let mut watch = api.raw("GET", &format!("{WIDGETS}?watch=1"), &[], Vec::new()).await.into_body().into_data_stream();
    // Fields are kept and not interpreted, even if a built-in kind has a field of the same name.
    let spec = json!({"any": [{"thing": 1}], "resources": {"limits": {"cpu": "plenty"}}});
    let created = api.post(WIDGETS, widget("a", spec.clone())).await;
    assert_eq!((created.status, &created.body["spec"]), (StatusCode::CREATED, &spec), "{}", created.text);
    let accept = [("accept", "application/vnd.kubernetes.protobuf, application/json")];
    let list = api.send("GET", WIDGETS, &accept, Vec::new()).await.body;
    assert_eq!((&list["kind"], &list["items"][0]["spec"]), (&json!("WidgetList"), &spec));
    assert_eq!(api.delete(&format!("{WIDGETS}/a"), Value::Null).await.status, StatusCode::OK);
    assert_eq!(summarize(&read_events(&mut watch, 2).await), ["ADDED a", "DELETED a"]);

    let mut mistyped = widget("b", json!({}));
    mistyped["metadata"]["labels"] = json!(["a"]);
    assert_eq!(api.post(WIDGETS, mistyped).await.status, StatusCode::BAD_REQUEST);
}

#[tokio::test]
async fn custom_objects_are_applied_patched_and_scaled() {
    let api = TestApiServer::new().await;
    register(&api);
    let one = format!("{WIDGETS}/a");
    for (manager, spec, status) in [
        ("first", json!({"size": 1}), StatusCode::CREATED),
        ("second", json!({"colour": "red"}), StatusCode::OK),
        ("second", json!({"size": 2}), StatusCode::CONFLICT),
    ] {
        let applied = api.patch(&format!("{one}?fieldManager={manager}"), "apply-patch+yaml", widget("a", spec)).await;
        assert_eq!(applied.status, status, "{}", applied.text);
    }
    let strategic = api.patch(&one, "strategic-merge-patch+json", json!({"spec": {"size": 3}})).await;
    assert_eq!(strategic.status, StatusCode::UNSUPPORTED_MEDIA_TYPE);
    let scaled = api.patch(&format!("{one}/scale"), "merge-patch+json", json!({"spec": {"replicas": 5}})).await;
    assert_eq!(scaled.body["spec"]["replicas"], 5, "{}", scaled.text);
    let stored = api.get(&one).await.body;
    assert_eq!((&stored["spec"], &stored["metadata"]["generation"]), (&json!({"size": 5, "colour": "red"}), &json!(3)));
}
