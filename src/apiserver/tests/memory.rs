//! Measures the memory that watches and lists use, with a counting allocator. There is only one test, because the
//! counter is global.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use apiserver::{
    Config, HealthCheckResult, HealthChecker, PodLogOptions, PodLogStream, PodRef, PodStream, PodStreamRequest,
    StreamError, StreamOpener,
};
use axum::body::{Body, BodyDataStream};
use bytes::Bytes;
use control::auth::authorizer::{MASTERS_GROUP, UserIdentity};
use futures::{Stream, StreamExt};
use http::Request;
use objects::ServedKindSet;
use serde_json::{Value, json};
use state::{Command, StoreTransactionOp};
use tower::ServiceExt;

#[path = "../../../tests/support/counting.rs"]
mod counting;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

struct StubDependencies;

impl HealthChecker for StubDependencies {
    fn liveness(&self) -> Vec<HealthCheckResult> {
        Vec::new()
    }

    fn readiness(&self) -> Vec<HealthCheckResult> {
        Vec::new()
    }
}

#[async_trait::async_trait]
impl StreamOpener for StubDependencies {
    async fn logs(&self, _: &UserIdentity, _: PodRef, _: PodLogOptions) -> Result<PodLogStream, StreamError> {
        Err(StreamError::Unavailable("no node".into()))
    }

    async fn open(&self, _: &UserIdentity, _: PodRef, _: PodStreamRequest) -> Result<PodStream, StreamError> {
        Err(StreamError::Unavailable("no node".into()))
    }
}

struct TestServer {
    router: axum::Router,
    replica: replica::Replica,
}

impl TestServer {
    fn new() -> Self {
        let replica = replica::memory::start();
        let config = Config {
            replica: replica.clone(),
            settings: tokio::sync::watch::channel(Arc::default()).1,
            services: Arc::default(),
            streams: Arc::new(StubDependencies),
            usages: Arc::new(()),
            aggregation: Arc::new(()),
            tokens: None,
            oidc: None,
            cluster_api: None,
            audit: Arc::new(|| None),
            health: Arc::new(StubDependencies),
            metrics: None,
            limits: Arc::new(apiserver::ApiServerLimits::default),
            now: Arc::new(|| "2026-01-01T00:00:00Z".parse().expect("a time")),
            seed: 1,
            version: String::new(),
            commit: String::new(),
            shutdown: tokio_util::sync::CancellationToken::new(),
        };
        Self { router: apiserver::service(config), replica }
    }

    async fn put(&self, resource: &str, object: &Value) {
        let kind = ServedKindSet::builtin().by_resource("", resource).expect("a kind");
        let put = control::object::record::put(kind, object).expect("complete");
        let outcome =
            self.replica.propose(Command { ops: vec![StoreTransactionOp::put(put)], ..Command::default() }).await;
        assert_eq!(outcome.expect("applied").rejection, None);
    }

    async fn config_map(&self, name: &str, bytes: usize) {
        let data = "x".repeat(bytes);
        let metadata = json!({"name": name, "namespace": "default", "uid": name});
        self.put("configmaps", &json!({"metadata": metadata, "data": {"k": data}})).await;
    }

    async fn body(&self, path: &str) -> BodyDataStream {
        let mut request = Request::get(path).body(Body::empty()).expect("a request");
        request.extensions_mut().insert(UserIdentity::authenticated("admin", vec![MASTERS_GROUP.into()]));
        let response = self.router.clone().oneshot(request).await.expect("infallible");
        assert_eq!(response.status(), 200, "{path}");
        response.into_body().into_data_stream()
    }
}

/// Polls a watch once so that it starts waiting. Returns true if it has an event ready instead.
async fn has_event(stream: &mut BodyDataStream) -> bool {
    poll_fn(|cx| Poll::Ready(std::pin::Pin::new(&mut *stream).poll_next(cx).is_ready())).await
}

#[tokio::test]
async fn watchers_and_lists_stay_small() {
    let api = TestServer::new();
    api.put("namespaces", &json!({"metadata": {"name": "default", "uid": "default"}})).await;
    let revision = api.replica.local_state().revision();

    // Ten thousand watchers, each on a different object.
    let count = 10_000;
    let mut watchers = Vec::with_capacity(count);
    let before = counting::in_use();
    for i in 0..count {
        let path = format!("{MAPS}?watch=1&resourceVersion={revision}&fieldSelector=metadata.name%3Dm{i}");
        let mut watcher = api.body(&path).await;
        assert!(!has_event(&mut watcher).await);
        watchers.push(watcher);
    }
    let each = (counting::in_use() - before) / count as i64;
    println!("{count} watchers: {each} bytes each");
    assert!(each <= 5_000, "{each} bytes per watcher, beside what its connection takes");
    api.config_map("m7", 10).await;
    let events = watchers[7].next().await.expect("open").expect("no error");
    assert!(events.starts_with(b"{\"type\":\"ADDED\""), "{events:?}");
    drop(watchers);

    // The event for a large object is one shared buffer for all watchers.
    let count = 200;
    let mut watchers = Vec::new();
    for _ in 0..count {
        let mut watcher =
            api.body(&format!("{MAPS}?watch=1&resourceVersion={}", api.replica.local_state().revision())).await;
        assert!(!has_event(&mut watcher).await);
        watchers.push(watcher);
    }
    api.config_map("large", 500_000).await;
    let before = counting::in_use();
    let mut events: Vec<Bytes> = Vec::new();
    for watcher in &mut watchers {
        events.push(watcher.next().await.expect("open").expect("no error"));
    }
    let took = counting::in_use() - before;
    assert!(events.iter().all(|frame| frame == &events[0] && frame.len() > 500_000));
    assert!(took < 3 * 500_000, "{took} bytes for {count} watchers of one change");
    drop((watchers, events));

    // A list of any length is streamed in chunks, and only one chunk is in memory at a time.
    for i in 0..4_000 {
        api.config_map(&format!("list-{i}"), 2_000).await;
    }
    let before = counting::in_use();
    let mut list = api.body(&format!("{MAPS}?fieldSelector=metadata.name!%3Dlarge")).await;
    let mut bytes = 0;
    let mut peak = 0;
    while let Some(chunk) = list.next().await {
        peak = peak.max(counting::in_use() - before);
        bytes += chunk.expect("no error").len();
    }
    println!("a list of {bytes} bytes: {peak} bytes at most at one time");
    assert!(bytes > 8_000_000 && peak < 300_000, "{peak} bytes for a list of {bytes}");
}
