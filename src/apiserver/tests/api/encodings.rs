//! Every form of a get, list or watch decodes to the same value as JSON, whether or not it was cached.

use apiserver::codec::protobuf::{self, MEDIA_TYPE as PROTOBUF};
use axum::body::BodyDataStream;
use bytes::{Buf, Bytes};
use futures::StreamExt;
use http_body_util::BodyExt;
use k8s_pb::apimachinery::pkg::apis::meta::v1::WatchEvent;
use objects::{ServedKindSet, example_definition};
use prost::Message as _;
use serde_json::{Value, json};

use super::admission_policies::create;
use super::{DEPLOYMENTS, MAPS, PODS, TestApiServer, deployment, read_events};

const JSON: &str = "application/json";
const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const WIDGETS: &str = "/apis/example.com/v1/namespaces/default/widgets";
const AUTOSCALERS_V1: &str = "/apis/autoscaling/v1/namespaces/default/horizontalpodautoscalers";
const AUTOSCALERS_V2: &str = "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers";
const STREAMING_LIST: &str = "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
/// Each of these has an object `a` in [`populated`].
const COLLECTIONS: &[&str] = &[PODS, MAPS, SECRETS, DEPLOYMENTS, AUTOSCALERS_V1, AUTOSCALERS_V2, WIDGETS];

async fn populated() -> TestApiServer {
    let api = TestApiServer::new().await;
    let metadata = json!({"name": "a", "annotations": {"text": "é\"},\"spec\":{\\"}});
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "a"});
    api.pod("a").await;
    create(&api, MAPS, json!({"metadata": metadata, "data": {"k": "v"}})).await;
    create(&api, SECRETS, json!({"metadata": metadata, "data": {"k": "AQID"}})).await;
    create(&api, DEPLOYMENTS, deployment("a")).await;
    let spec = json!({"scaleTargetRef": target, "maxReplicas": 3});
    create(&api, AUTOSCALERS_V2, json!({"metadata": metadata, "spec": spec})).await;
    create(&api, DEFINITIONS, example_definition("example.com", "Widget", "widgets")).await;
    create(&api, WIDGETS, json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": metadata})).await;
    api
}

fn form(media: &str, kind: &str) -> String {
    format!("{media};as={kind};g=meta.k8s.io;v=v1")
}

/// Removes the nulls, which protobuf does not carry.
fn without_nulls(value: Value) -> Value {
    match value {
        Value::Object(members) => {
            let present = members.into_iter().filter(|(_, value)| !value.is_null());
            present.map(|(name, value)| (name, without_nulls(value))).collect()
        }
        Value::Array(items) => items.into_iter().map(without_nulls).collect(),
        scalar => scalar,
    }
}

async fn read(api: &TestApiServer, path: &str, accept: &str) -> Value {
    if accept.starts_with(PROTOBUF) {
        return without_nulls(api.request_protobuf("GET", path, accept, Value::Null).await);
    }
    let response = api.send("GET", path, &[("accept", accept)], Vec::new()).await;
    assert!(response.status == 200 && response.body.is_object(), "{path}: {}", response.text);
    without_nulls(response.body)
}

async fn label(api: &TestApiServer, path: &str, value: &str) {
    let response = api.patch(path, "merge-patch+json", json!({"metadata": {"labels": {"step": value}}})).await;
    assert_eq!(response.status, 200, "{}", response.text);
}

async fn watch(api: &TestApiServer, collection: &str, query: &str, accept: &str) -> BodyDataStream {
    let response = api.raw("GET", &format!("{collection}?watch=1&{query}"), &[("accept", accept)], Vec::new()).await;
    let media = if accept.starts_with(PROTOBUF) { &format!("{PROTOBUF};stream=watch") } else { JSON };
    assert_eq!(response.headers()["content-type"], media, "{collection}");
    response.into_body().into_data_stream()
}

async fn next_chunk(body: &mut BodyDataStream) -> Bytes {
    body.next().await.expect("a chunk").expect("no error")
}

/// Reads at least `count` events as client-go does.
async fn events(body: &mut BodyDataStream, accept: &str, count: usize) -> Vec<Value> {
    let mut all = if accept.starts_with(JSON) { read_events(body, count).await } else { Vec::new() };
    while all.len() < count {
        let mut chunk = next_chunk(body).await;
        while !chunk.is_empty() {
            let length = chunk.get_u32() as usize;
            let event = WatchEvent::decode(chunk.split_to(length)).expect("an event");
            let object = protobuf::decode(&event.object.and_then(|object| object.raw).expect("an object"));
            all.push(json!({"type": event.r#type, "object": object.expect("an envelope")}));
        }
    }
    all.into_iter().map(without_nulls).collect()
}

async fn assert_forms_agree(api: &TestApiServer, collection: &str) {
    let path = format!("{collection}/a");
    let object = read(api, &path, JSON).await;
    if collection != WIDGETS {
        assert_eq!(read(api, collection, PROTOBUF).await, read(api, collection, JSON).await);
        assert_eq!(read(api, &path, PROTOBUF).await, object);
    }

    let partial =
        json!({"kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1", "metadata": object["metadata"]});
    for media in [JSON, PROTOBUF] {
        assert_eq!(read(api, &path, &form(media, "PartialObjectMetadata")).await, partial);
        let list = read(api, collection, &form(media, "PartialObjectMetadataList")).await;
        assert_eq!(list["items"][0]["metadata"], object["metadata"]);
    }

    // The response to a write is rendered from the parsed object.
    let table = form(JSON, "Table");
    for include in ["None", "Metadata", "Object"] {
        let path = format!("{path}?includeObject={include}");
        let headers = [("accept", table.as_str()), ("content-type", "application/merge-patch+json")];
        let expected = without_nulls(api.send("PATCH", &path, &headers, b"{}".to_vec()).await.body);
        assert_eq!(read(api, &path, &table).await, expected);
        assert_eq!(read(api, &format!("{collection}?includeObject={include}"), &table).await["rows"], expected["rows"]);
    }
}

#[tokio::test]
async fn gets_and_lists_agree_with_json_cold_and_warm() {
    let api = populated().await;
    for (step, collection) in COLLECTIONS.iter().enumerate() {
        assert_forms_agree(&api, collection).await;
        label(&api, &format!("{collection}/a?dryRun=All"), "dry").await;
        assert_forms_agree(&api, collection).await;

        let old = read(&api, collection, JSON).await;
        label(&api, &format!("{collection}/a"), &step.to_string()).await;
        assert_forms_agree(&api, collection).await;

        let revision = objects::meta::resource_version(&old);
        let path = format!("{collection}?resourceVersionMatch=Exact&resourceVersion={revision}");
        let list = read(&api, &path, &form(PROTOBUF, "PartialObjectMetadataList")).await;
        assert_eq!(list["items"][0]["metadata"], old["items"][0]["metadata"]);
    }
}

#[tokio::test]
async fn watches_agree_with_json_cold_and_warm() {
    for &collection in COLLECTIONS {
        let api = populated().await;
        let start = api.replica.local_state().revision();
        let path = format!("{collection}/a");
        label(&api, &path, "1").await;
        label(&api, &path, "2").await;
        assert_eq!(api.delete(&path, Value::Null).await.status, 200);

        // With the selector, the first two changes are ADDED and DELETED.
        for (selector, count) in [("", 3), ("step%3D1", 2), ("", 3)] {
            let query = format!("resourceVersion={start}&labelSelector={selector}");
            let read =
                async |accept: &str| events(&mut watch(&api, collection, &query, accept).await, accept, count).await;
            let expected = read(JSON).await;
            if collection != WIDGETS {
                assert_eq!(read(PROTOBUF).await, expected);
            }

            for (accept, pointer) in [
                (form(JSON, "PartialObjectMetadata"), "/object/metadata"),
                (form(PROTOBUF, "PartialObjectMetadata"), "/object/metadata"),
                (form(JSON, "Table"), "/object/rows/0/object/metadata"),
            ] {
                for (event, expected) in read(&accept).await.iter().zip(&expected) {
                    assert_eq!(event["type"], expected["type"]);
                    assert_eq!(event.pointer(pointer), Some(&expected["object"]["metadata"]), "{collection} {accept}");
                }
            }
        }
    }
}

#[tokio::test]
async fn a_streaming_list_of_every_kind_ends_with_a_bookmark() {
    let api = populated().await;
    let revision = api.replica.local_state().revision().to_string();
    let metadata = json!({"resourceVersion": revision, "annotations": {"k8s.io/initial-events-end": "true"}});
    let kinds = ServedKindSet::builtin();
    let stored = kinds.all().map(|kind| (kind.api_version(), kind.plural.as_str()));
    let served = kinds.served_versions().map(|version| (version.api_version(), version.plural));

    for (version, plural) in stored.chain(served).filter(|(_, plural)| *plural != "componentstatuses") {
        let collection = format!("/{}/{version}/{plural}", if version == "v1" { "api" } else { "apis" });
        let count = api.get(&collection).await.body["items"].as_array().expect("items").len();
        for accept in [PROTOBUF, &form(PROTOBUF, "PartialObjectMetadata")] {
            let all = events(&mut watch(&api, &collection, STREAMING_LIST, accept).await, accept, count + 1).await;
            assert!(all[..count].iter().all(|event| event["type"] == "ADDED"), "{collection}");
            assert_eq!(all[count]["type"], "BOOKMARK", "{collection}: {all:?}");
            assert_eq!(all[count]["object"]["metadata"], metadata, "{collection}");
        }
    }
}

#[tokio::test]
async fn an_expired_protobuf_watch_gets_a_status() {
    let api = populated().await;
    let compact = state::CompactHistoryOp { revision: api.replica.local_state().revision() };
    let ops = vec![state::StoreTransactionOp { kind: Some(state::op::OpKind::Compact(compact)) }];
    api.replica.propose(state::Command { ops, ..state::Command::default() }).await.expect("a leader");

    let expected = events(&mut watch(&api, MAPS, "resourceVersion=1", JSON).await, JSON, 1).await;
    assert_eq!(expected[0]["object"]["code"], 410);
    for accept in [PROTOBUF, &form(PROTOBUF, "PartialObjectMetadata")] {
        assert_eq!(events(&mut watch(&api, MAPS, "resourceVersion=1", accept).await, accept, 1).await, expected);
    }
}

#[tokio::test]
async fn readers_share_one_buffer_except_for_secrets() {
    let api = TestApiServer::new().await;
    let query = format!("resourceVersion={}", api.replica.local_state().revision());
    for (collection, is_shared) in [(MAPS, true), (SECRETS, false)] {
        create(&api, collection, json!({"metadata": {"name": "a"}, "data": {"k": "AQID".repeat(8000)}})).await;
        let watch = format!("{collection}?watch=1&{query}");
        for (path, accept) in [(&format!("{collection}/a"), PROTOBUF), (&watch, PROTOBUF), (&watch, JSON)] {
            let mut chunks = Vec::new();
            for _ in 0..2 {
                let response = api.raw("GET", path, &[("accept", accept)], Vec::new()).await;
                chunks.push(next_chunk(&mut response.into_body().into_data_stream()).await);
            }
            assert_eq!(chunks[0].as_ptr() == chunks[1].as_ptr(), is_shared, "{path} {accept}");
        }
    }
}

#[tokio::test]
async fn a_table_follows_the_columns_of_its_definition() {
    let api = populated().await;
    for (path, cell) in [(".metadata.name", "a"), (".metadata.managedFields[0].operation", "Update")] {
        let columns = json!([{"name": "X", "type": "string", "jsonPath": path}]);
        let patch = json!([{"op": "add", "path": "/spec/versions/0/additionalPrinterColumns", "value": columns}]);
        api.patch(&format!("{DEFINITIONS}/widgets.example.com"), "json-patch+json", patch).await;
        assert_eq!(read(&api, WIDGETS, &form(JSON, "Table")).await["rows"][0]["cells"], json!(["a", cell]));
    }
}

#[tokio::test]
async fn protobuf_lists_beyond_the_read_ahead_are_complete_and_consistent() {
    let api = TestApiServer::new().await;
    for number in 0..11 {
        api.config_map(&format!("m{number}"), json!({"k": "x".repeat(1_000_000)})).await;
    }
    let expected = read(&api, MAPS, JSON).await;

    // The first four use up the budget that all lists share.
    let mut unread = Vec::new();
    for gzip in [false, false, false, false, false, true] {
        let headers = [("accept", PROTOBUF), ("accept-encoding", if gzip { "gzip" } else { "identity" })];
        unread.push((api.raw("GET", MAPS, &headers, Vec::new()).await, gzip));
    }
    label(&api, &format!("{MAPS}/m9"), "changed").await;
    read(&api, &format!("{MAPS}/m9"), PROTOBUF).await;

    for (response, gzip) in unread {
        let length = response.headers().get("content-length").cloned();
        let mut body = response.into_body().collect().await.expect("a body").to_bytes();
        assert_eq!(length, (!gzip).then(|| body.len().into()));
        if gzip {
            let mut plain = Vec::new();
            std::io::copy(&mut flate2::read::GzDecoder::new(&body[..]), &mut plain).expect("gzip");
            body = plain.into();
        }
        assert!(protobuf::decode(&body).expect("a list") == expected);
    }
}

#[tokio::test]
async fn only_a_list_of_more_than_128_kib_is_compressed() {
    let api = TestApiServer::new().await;
    for (name, is_compressed) in [("a", false), ("b", false), ("c", true)] {
        api.config_map(name, json!({"k": "x".repeat(60_000)})).await;
        let response = api.raw("GET", MAPS, &[("accept-encoding", "gzip")], Vec::new()).await;
        assert_eq!(response.headers().contains_key("content-encoding"), is_compressed, "{name}");
    }
}
