//! A CustomResourceDefinition is served as soon as it is created, in all its versions, until it is deleted.

use std::sync::Arc;

use control::backend::FakeWebhookClient;
use futures::StreamExt;
use http::StatusCode;
use objects::example_definition;
use serde_json::{Value, json};
use state::Resource;

use super::{TestApiResponse, TestApiServer, read_events, summarize};

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const DEFINITION: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/widgets.example.com";
const WIDGETS: &str = "/apis/example.com/v1/namespaces/default/widgets";
const WIDGETS_V2: &str = "/apis/example.com/v2/namespaces/default/widgets";

#[track_caller]
fn expect(response: TestApiResponse, status: u16) -> Value {
    assert_eq!(response.status, status, "{}", response.text);
    response.body
}

/// Defines Widgets without a schema, which are scaled by `spec.size`.
async fn register(api: &TestApiServer) {
    let mut definition = example_definition("example.com", "Widget", "widgets");
    let scale = json!({"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size"});
    definition["spec"]["versions"][0]["subresources"] = json!({"scale": scale});
    expect(api.post(DEFINITIONS, definition).await, 201);
}

/// Returns a version whose `spec` has these properties.
fn version(name: &str, storage: bool, properties: Value) -> Value {
    let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "properties": properties}}});
    json!({"name": name, "served": true, "storage": storage, "schema": {"openAPIV3Schema": schema}})
}

async fn patch_spec(api: &TestApiServer, spec: Value) -> Value {
    expect(api.patch(DEFINITION, "merge-patch+json", json!({"spec": spec})).await, 200)
}

async fn watch(api: &TestApiServer, collection: &str, query: &str) -> axum::body::BodyDataStream {
    api.raw("GET", &format!("{collection}?watch=1{query}"), &[], Vec::new()).await.into_body().into_data_stream()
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
    register(&api).await;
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
    register(&api).await;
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
    register(&api).await;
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

#[tokio::test]
async fn of_two_concurrent_definitions_with_one_kind_name_one_is_established() {
    let (replica, controls) = replica::memory::start_controlled(state::State::default());
    let api = TestApiServer::with_replica(replica);
    let create = |plural| api.post(DEFINITIONS, example_definition("example.com", "Widget", plural));
    // Both requests are admitted before either is applied.
    controls.pause();
    let (first, second, ()) = tokio::join!(create("widgets"), create("gadgets"), async {
        for _ in 0..20 {
            tokio::task::yield_now().await;
        }
        controls.resume();
    });
    let established = |response| expect(response, 201)["status"]["conditions"][1]["status"] == "True";
    assert_ne!(established(first), established(second));
}

#[tokio::test]
async fn a_terminating_definition_takes_no_new_objects_and_outlives_the_old_ones() {
    let api = TestApiServer::new().await;
    register(&api).await;
    expect(api.post(WIDGETS, widget("a", json!({}))).await, 201);
    let mut events = watch(&api, WIDGETS, "").await;
    let deleted = expect(api.delete(DEFINITION, Value::Null).await, 200);
    assert_eq!(deleted["metadata"]["finalizers"], json!([objects::crd::CLEANUP_FINALIZER]));
    let rejected = expect(api.post(WIDGETS, widget("b", json!({}))).await, 403);
    let message = "create not allowed while custom resource definition is terminating";
    assert_eq!(rejected["message"], format!("widgets.example.com \"b\" is forbidden: {message}"));

    expect(api.patch(DEFINITION, "merge-patch+json", json!({"metadata": {"finalizers": null}})).await, 200);
    expect(api.delete(DEFINITION, Value::Null).await, 200);
    expect(api.delete(&format!("{WIDGETS}/a"), Value::Null).await, 200);
    expect(api.delete(DEFINITION, Value::Null).await, 200);
    expect(api.get(WIDGETS).await, 404);
    assert_eq!(summarize(&read_events(&mut events, 2).await), ["ADDED a", "DELETED a"]);
    assert!(events.next().await.is_none(), "the watch ends");
}

#[tokio::test]
async fn a_read_applies_the_current_schema_and_a_change_of_it_ends_watches() {
    let api = TestApiServer::new().await;
    register(&api).await;
    let one = format!("{WIDGETS}/a");
    let created = expect(api.post(WIDGETS, widget("a", json!({"size": 1, "old": 1, "none": null}))).await, 201);
    assert_eq!(created["spec"], json!({"size": 1, "old": 1, "none": null}));
    let mut events = watch(&api, WIDGETS, "").await;
    let properties = json!({"size": {"type": "integer"}, "colour": {"type": "string", "default": "red"}});
    patch_spec(&api, json!({"versions": [version("v1", true, properties)]})).await;
    assert_eq!(summarize(&read_events(&mut events, 1).await), ["ADDED a"]);
    assert!(events.next().await.is_none(), "the watch ends");

    let expected = json!({"size": 1, "colour": "red"});
    let read = expect(api.get(&one).await, 200);
    assert_eq!((&read["spec"], &read["metadata"]["uid"]), (&expected, &created["metadata"]["uid"]));
    assert_eq!(read["metadata"]["resourceVersion"], created["metadata"]["resourceVersion"]);
    assert_eq!(expect(api.get(WIDGETS).await, 200)["items"][0]["spec"], expected);
    let written = expect(api.put(&one, read).await, 200);
    assert_eq!(written["metadata"]["generation"], 1);
    assert_eq!(expect(api.put(&one, written.clone()).await, 200), written, "nothing changes");
}

#[tokio::test]
async fn objects_stay_readable_when_the_storage_version_changes() {
    let api = TestApiServer::new().await;
    register(&api).await;
    expect(api.post(WIDGETS, widget("a", json!({"size": 1}))).await, 201);
    let size = json!({"size": {"type": "integer"}});
    let mut deprecated = version("v1", false, size.clone());
    deprecated["deprecated"] = true.into();
    let changed = patch_spec(&api, json!({"versions": [deprecated, version("v2", true, size)]})).await;
    assert_eq!(changed["status"]["storedVersions"], json!(["v1", "v2"]));
    let created = api.post(WIDGETS, widget("b", json!({"size": 2}))).await;
    assert!(created.headers.contains_key("warning"));
    assert_eq!(expect(created, 201)["apiVersion"], "example.com/v1");
    let state = api.replica.local_state();
    let stored = state
        .list(Resource::new("example.com", "widgets"), None)
        .map(|(_, record)| control::object::record::parse(record).expect("readable"));
    assert_eq!(Vec::from_iter(stored.map(|object| object["apiVersion"].clone())), ["example.com/v1", "example.com/v2"]);
    for (path, api_version) in [(WIDGETS, "example.com/v1"), (WIDGETS_V2, "example.com/v2")] {
        let items = expect(api.get(path).await, 200)["items"].take();
        assert_eq!([&items[0]["apiVersion"], &items[1]["apiVersion"]], [api_version; 2]);
    }
    let accept = [("accept", "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1")];
    let metadata = expect(api.send("GET", WIDGETS_V2, &accept, Vec::new()).await, 200);
    assert_eq!(metadata["items"][1]["metadata"]["name"], "b");
}

/// Converts between `spec.hue` of `v1` and `spec.colour` of `v2`.
fn rename_colour(review: &Value) -> Value {
    let desired = &review["request"]["desiredAPIVersion"];
    let (from, to) = if desired == "example.com/v2" { ("hue", "colour") } else { ("colour", "hue") };
    let mut objects = review["request"]["objects"].clone();
    for object in objects.as_array_mut().expect("a list") {
        object["spec"] = json!({to: object["spec"][from]});
        object["apiVersion"] = desired.clone();
    }
    let response =
        json!({"uid": review["request"]["uid"], "result": {"status": "Success"}, "convertedObjects": objects});
    json!({"apiVersion": review["apiVersion"], "kind": review["kind"], "response": response})
}

#[tokio::test]
async fn a_webhook_converts_for_every_verb_and_selectable_fields_match_the_result() {
    let client = Arc::new(FakeWebhookClient::new(|_, review| Some(Ok(rename_colour(review)))));
    let services = control::Services { webhook_client: Some(client.clone()), ..Default::default() };
    let api = TestApiServer::with_services(
        replica::memory::start(),
        Default::default(),
        Arc::new(()),
        services.into(),
        Arc::default(),
    );
    expect(api.post("/api/v1/namespaces", json!({"metadata": {"name": "default"}})).await, 201);
    register(&api).await;
    let mut v2 = version("v2", false, json!({"colour": {"type": "string"}}));
    v2["selectableFields"] = json!([{"jsonPath": ".spec.colour"}]);
    let webhook = json!({"clientConfig": {"url": "https://convert.example"}, "conversionReviewVersions": ["v1"]});
    let versions = json!([version("v1", true, json!({"hue": {"type": "string"}})), v2]);
    patch_spec(&api, json!({"versions": versions, "conversion": {"strategy": "Webhook", "webhook": webhook}})).await;

    expect(api.post(WIDGETS, widget("a", json!({"hue": "red"}))).await, 201);
    expect(api.get(WIDGETS).await, 200);
    assert!(client.take_calls().is_empty(), "the storage version needs no conversion");
    let mut blue = widget("b", json!({"colour": "blue"}));
    blue["apiVersion"] = "example.com/v2".into();
    assert_eq!(expect(api.post(WIDGETS_V2, blue).await, 201)["spec"], json!({"colour": "blue"}));
    assert_eq!(expect(api.get(&format!("{WIDGETS}/b")).await, 200)["spec"], json!({"hue": "blue"}));

    client.take_calls();
    let red = format!("{WIDGETS_V2}?fieldSelector=spec.colour%3Dred");
    let items = expect(api.get(&red).await, 200)["items"].take();
    assert_eq!((items.as_array().map(Vec::len), &items[0]["spec"]), (Some(1), &json!({"colour": "red"})));
    assert_eq!(client.take_calls().len(), 1, "one call converts the list");

    let mut events = watch(&api, WIDGETS_V2, "&fieldSelector=spec.colour%3Dred").await;
    for (name, colour) in [("b", "red"), ("a", "green")] {
        let patch = json!({"spec": {"colour": colour}});
        expect(api.patch(&format!("{WIDGETS_V2}/{name}"), "merge-patch+json", patch).await, 200);
    }
    expect(api.delete(&red, Value::Null).await, 200);
    assert_eq!(summarize(&read_events(&mut events, 4).await), ["ADDED a", "ADDED b", "DELETED a", "DELETED b"]);
    expect(api.get(&format!("{WIDGETS}/a")).await, 200);
}

#[tokio::test]
async fn a_lagging_watch_sends_no_object_through_an_outdated_schema() {
    let api = TestApiServer::new().await;
    register(&api).await;
    patch_spec(&api, json!({"versions": [version("v1", true, json!({"old": {"type": "integer"}}))]})).await;
    let mut events = watch(&api, WIDGETS, "").await;
    patch_spec(&api, json!({"versions": [version("v1", true, json!({"new": {"type": "integer"}}))]})).await;
    expect(api.post(WIDGETS, widget("a", json!({"new": 1}))).await, 201);
    assert!(events.next().await.is_none(), "the watch ends without an event");
}
