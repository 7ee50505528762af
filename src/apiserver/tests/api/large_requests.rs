//! Large requests and responses: they run on the worker pool, are streamed, and do not keep old revisions for ever.

use std::time::Duration;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(600);

/// Creates three ConfigMaps, each of which fills a chunk of a list.
async fn with_large_objects() -> TestApiServer {
    let api = TestApiServer::new().await;
    for name in ["a", "b", "c"] {
        let created = api.config_map(name, json!({"k": "x".repeat(70_000)})).await;
        assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
    }
    api
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn large_objects_are_written_concurrently_on_the_pool() {
    let api = with_large_objects().await;
    let paths = ["a", "b", "c"].map(|name| format!("{MAPS}/{name}"));
    let patches = paths.iter().map(|path| api.patch(path, "merge-patch+json", json!({"data": {"small": "1"}})));
    for patched in futures::future::join_all(patches).await {
        assert_eq!(patched.body["data"]["small"], "1");
    }
    let deleted = api.delete(MAPS, json!(null)).await;
    assert_eq!(deleted.body["items"].as_array().map(Vec::len), Some(3));
}

#[tokio::test]
async fn yaml_and_indented_lists_are_streamed() {
    let api = with_large_objects().await;
    for (query, chunks_min) in [("", 3), ("&limit=2", 2), ("&labelSelector=name%3Dnone", 1)] {
        let json = api.get(&format!("{MAPS}?pretty=0{query}")).await.body;
        let indented = serde_json::to_vec_pretty(&json).expect("JSON");
        let yaml = apiserver::codec::yaml::from_json(json.to_string().as_bytes()).expect("JSON");
        for (accept, expected) in [("application/json", indented), ("application/yaml", yaml)] {
            let response = api.raw("GET", &format!("{MAPS}?pretty=1{query}"), &[("accept", accept)], Vec::new()).await;
            let chunks: Vec<Bytes> =
                response.into_body().into_data_stream().map(|chunk| chunk.expect("a chunk")).collect().await;
            assert!(chunks.len() >= chunks_min, "{accept} {query}: {} chunks", chunks.len());
            assert!(chunks.concat() == expected, "{accept} {query}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_unread_response_does_not_keep_a_compacted_revision() {
    let api = with_large_objects().await;
    let open = async |query: &str| {
        let connection = apiserver::ClientConnectionHandle::default();
        let request = Request::get(format!("{MAPS}{query}")).extension(connection.clone());
        let request = request.extension(api.user.clone().expect("a user")).body(Body::empty()).expect("a request");
        (connection.close, api.router.clone().oneshot(request).await.expect("infallible").into_body())
    };
    let unread = [open("").await, open("?limit=3").await, open("?watch=1").await];
    let (is_closed, mut watch) = open("?watch=1").await;
    while tokio::time::timeout(Duration::from_secs(1), watch.frame()).await.is_ok() {}
    assert!(tokio::time::timeout(TIMEOUT, unread[0].0.cancelled()).await.is_err(), "the revision is not compacted");

    api.config_map("later", json!({})).await;
    let compact =
        state::op::OpKind::Compact(state::CompactHistoryOp { revision: api.replica.local_state().revision() });
    let ops = vec![state::StoreTransactionOp { kind: Some(compact) }];
    api.replica.propose(state::Command { ops, ..Default::default() }).await.expect("compacted");
    for (is_closed, _body) in &unread {
        tokio::time::timeout(TIMEOUT, is_closed.cancelled()).await.expect("closed");
    }
    assert!(tokio::time::timeout(TIMEOUT, is_closed.cancelled()).await.is_err(), "an idle watch stays open");
}
