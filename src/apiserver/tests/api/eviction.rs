//! A client that fills the history expires only the reads that needed its changes.

use std::time::Duration;

use super::*;

const BUSY_MAPS: &str = "/api/v1/namespaces/busy/configmaps";
const TIMEOUT: Duration = Duration::from_secs(600);

/// Starts a server with the ConfigMaps `a`, `b` and `c`, each of which fills a chunk of a list, and with the empty
/// namespace `busy`.
async fn server() -> TestApiServer {
    let api = TestApiServer::new().await;
    let raise = state::op::OpKind::RaiseVersion(state::RaiseVersionOp { version: state::VERSION });
    propose(&api, state::StoreTransactionOp { kind: Some(raise) }).await;
    api.post("/api/v1/namespaces", json!({"metadata": {"name": "busy"}})).await;
    for name in ["a", "b", "c"] {
        let created = api.config_map(name, json!({"k": "x".repeat(70_000)})).await;
        assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
    }
    api
}

async fn propose(api: &TestApiServer, op: state::StoreTransactionOp) {
    let outcome = api.replica.propose(state::Command { ops: vec![op], ..Default::default() }).await;
    assert_eq!(outcome.expect("an outcome").rejection, None);
}

async fn change(api: &TestApiServer, maps: &str, name: &str) {
    let patched = api.patch(&format!("{maps}/{name}"), "merge-patch+json", json!({"data": {"new": "1"}})).await;
    assert_eq!(patched.status, StatusCode::OK, "{}", patched.text);
}

/// Creates a ConfigMap and changes it.
async fn churn(api: &TestApiServer, maps: &str, name: &str) {
    api.post(maps, json!({"metadata": {"name": name}})).await;
    change(api, maps, name).await;
}

/// Evicts all events of a namespace.
async fn evict(api: &TestApiServer, namespace: &str) {
    let state = api.replica.local_state();
    let events = state.retained_events(0).filter(|event| event.key.namespace == namespace);
    let revisions = Vec::from_iter(events.map(|event| event.revision));
    propose(api, state::StoreTransactionOp::evict(revisions, u64::MAX)).await;
}

/// Returns the type, or the error code, of the first event of a watch; `None` if it times out without any.
async fn first_event(api: &TestApiServer, path: &str, revision: u64) -> Option<Value> {
    let response = api.get(&format!("{path}watch=1&timeoutSeconds=1&resourceVersion={revision}")).await;
    let event: Value = serde_json::from_str(response.text.lines().next()?).expect("JSON");
    Some(if event["type"] == "ERROR" { event["object"]["code"].clone() } else { event["type"].clone() })
}

#[tokio::test(start_paused = true)]
async fn a_resumed_watch_expires_only_if_it_has_missed_an_event() {
    let api = server().await;
    let revision = api.replica.local_state().revision();
    change(&api, MAPS, "a").await;
    churn(&api, BUSY_MAPS, "a").await;
    evict(&api, "busy").await;

    for (path, expected) in [
        ("/api/v1/pods?".to_owned(), None),
        (format!("{MAPS}?"), Some(json!("MODIFIED"))),
        (format!("{MAPS}?fieldSelector=metadata.name%3Da&"), Some(json!("MODIFIED"))),
        (format!("{BUSY_MAPS}?fieldSelector=metadata.name%3Dother&"), None),
        (format!("{BUSY_MAPS}?fieldSelector=metadata.name%3Da&"), Some(json!(410))),
        (format!("{BUSY_MAPS}?"), Some(json!(410))),
        ("/api/v1/configmaps?".to_owned(), Some(json!(410))),
    ] {
        assert_eq!(first_event(&api, &path, revision).await, expected, "{path}");
    }
}

#[tokio::test]
async fn a_continue_token_expires_only_if_it_has_lost_a_version() {
    for maps in [MAPS, "/api/v1/configmaps"] {
        let api = server().await;
        let first = api.get(&format!("{maps}?limit=1")).await;
        let token = first.body["metadata"]["continue"].as_str().expect("a token");
        let rest = format!("{maps}?limit=9&continue={token}");
        let expected = api.get(&rest).await;
        assert_eq!(expected.body["items"].as_array().map(Vec::len), Some(2));

        // The list has passed `a`, and does not contain the new objects.
        change(&api, MAPS, "a").await;
        churn(&api, MAPS, "new").await;
        churn(&api, BUSY_MAPS, "new").await;
        evict(&api, "default").await;
        evict(&api, "busy").await;
        change(&api, MAPS, "c").await;
        assert_eq!(api.get(&rest).await.body, expected.body, "{maps}");

        evict(&api, "default").await;
        let expired = api.get(&rest).await;
        assert_eq!((expired.status, &expired.body["reason"]), (StatusCode::GONE, &json!("Expired")), "{maps}");
    }
}

/// Starts a request, and returns the token that closes its connection and its unread body.
async fn open(api: &TestApiServer, path: &str) -> (tokio_util::sync::CancellationToken, Body) {
    let connection = apiserver::ClientConnectionHandle::default();
    let request = Request::get(path).extension(connection.clone());
    let request = request.extension(api.user.clone().expect("a user")).body(Body::empty()).expect("a request");
    (connection.close, api.router.clone().oneshot(request).await.expect("infallible").into_body())
}

#[tokio::test(start_paused = true)]
async fn a_slow_reader_outlives_the_eviction_of_others_and_does_not_keep_their_versions() {
    let api = server().await;
    api.post(BUSY_MAPS, json!({"metadata": {"name": "old"}})).await;
    let key = state::resource::CONFIG_MAPS.key("busy", "old");
    let old_version = Arc::downgrade(api.replica.local_state().get(&key).expect("created"));
    let expected = api.get(MAPS).await.body;
    let (is_list_closed, list) = open(&api, MAPS).await;
    let (is_page_closed, _page) = open(&api, &format!("{MAPS}?limit=3")).await;
    let (is_watch_closed, _watch) = open(&api, &format!("{MAPS}?watch=1")).await;

    change(&api, MAPS, "c").await;
    change(&api, BUSY_MAPS, "old").await;
    evict(&api, "busy").await;
    assert!(old_version.upgrade().is_some());
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(old_version.upgrade().is_none());
    assert!(tokio::time::timeout(TIMEOUT, is_list_closed.cancelled()).await.is_err());
    assert!(!is_page_closed.is_cancelled() && !is_watch_closed.is_cancelled());

    let bytes = list.collect().await.expect("a body").to_bytes();
    assert!(serde_json::from_slice::<Value>(&bytes).expect("JSON") == expected);
}

#[tokio::test(start_paused = true)]
async fn a_slow_reader_that_has_lost_a_version_gets_an_error() {
    let api = server().await;
    let (_, list) = open(&api, MAPS).await;
    let (is_page_closed, _page) = open(&api, &format!("{MAPS}?limit=3")).await;
    let (_, watch) = open(&api, &format!("{MAPS}?watch=1")).await;
    change(&api, MAPS, "c").await;
    evict(&api, "default").await;
    tokio::time::timeout(TIMEOUT, is_page_closed.cancelled()).await.expect("closed");

    assert!(list.collect().await.is_err());
    let events = watch.collect().await.expect("a body").to_bytes();
    let last = String::from_utf8_lossy(&events).lines().last().map(serde_json::from_str::<Value>);
    assert_eq!(last.expect("an event").expect("JSON")["object"]["code"], 410);
}
