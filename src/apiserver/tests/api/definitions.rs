//! A CustomResourceDefinition is accepted in every format, and its schema governs the requests for its objects.

use apiserver::codec::protobuf::{decode, encode};
use http::StatusCode;
use serde_json::{Value, json};

use super::TestApiServer;

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const WIDGETS: &str = "/apis/example.com/v1/namespaces/default/widgets";
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

fn definition() -> Value {
    let spec = json!({"type": "object", "properties": {
        "size": {"type": "integer", "minimum": 1, "default": 3},
        "note": {"type": "string", "nullable": true},
        "tags": {"type": "object", "additionalProperties": {"type": "array", "items": {"type": "string"}}},
    }});
    let mut definition = objects::example_definition("example.com", "Widget", "widgets");
    let version = &mut definition["spec"]["versions"][0];
    version["schema"]["openAPIV3Schema"] = json!({"type": "object", "properties": {"spec": spec}});
    version["additionalPrinterColumns"] = json!([{"name": "Size", "type": "integer", "jsonPath": ".spec.size"}]);
    definition
}

#[tokio::test]
async fn definitions_are_written_as_protobuf_and_patched() {
    let api = TestApiServer::new().await;
    let sent = definition();
    let body = encode(sent.to_string().as_bytes()).expect("a built-in kind");
    let created = api.send("POST", DEFINITIONS, &[("content-type", PROTOBUF)], body).await;
    assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
    assert_eq!(created.body["spec"]["versions"][0]["schema"], sent["spec"]["versions"][0]["schema"]);
    let encoded = encode(created.text.as_bytes()).expect("a built-in kind");
    assert_eq!(decode(&encoded).expect("well formed")["spec"]["names"], created.body["spec"]["names"]);

    let one = format!("{DEFINITIONS}/widgets.example.com");
    let applied = api.patch(&format!("{one}?fieldManager=test"), "apply-patch+yaml", sent).await;
    assert_eq!(applied.body["metadata"]["generation"], 1, "{}", applied.text);
    let patched =
        api.patch(&one, "strategic-merge-patch+json", json!({"spec": {"names": {"shortNames": ["w"]}}})).await;
    assert_eq!(patched.body["metadata"]["generation"], 2, "{}", patched.text);
}

#[tokio::test]
async fn objects_are_pruned_defaulted_validated_and_printed() {
    let api = TestApiServer::new().await;
    assert_eq!(api.post(DEFINITIONS, definition()).await.status, StatusCode::CREATED);
    let widget = |spec: Value| json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "a"}, "spec": spec});
    let invalid = api.post(WIDGETS, widget(json!({"size": 0}))).await;
    assert_eq!(invalid.body["details"]["causes"][0]["field"], "spec.size", "{}", invalid.text);
    let strict = api.post(&format!("{WIDGETS}?fieldValidation=Strict"), widget(json!({"typo": 1}))).await;
    assert_eq!(strict.status, StatusCode::BAD_REQUEST, "{}", strict.text);
    let created = api.post(WIDGETS, widget(json!({"typo": 1, "note": null}))).await;
    assert_eq!(created.body["spec"], json!({"size": 3, "note": null}), "{}", created.text);
    let accept = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    assert_eq!(api.send("GET", WIDGETS, &accept, Vec::new()).await.body["rows"][0]["cells"], json!(["a", 3]));
}
