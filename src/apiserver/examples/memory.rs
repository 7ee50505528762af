//! Serves the API from an in-memory store over plain HTTP, with every caller in `system:masters`. Use it to try clients
//! by hand.
//!
//! ```sh
//! cargo run -p apiserver --example memory -- 127.0.0.1:8001
//! kubectl --server http://127.0.0.1:8001 get namespaces
//! ```
//!
//! With a directory as the second argument, each request body is saved there. This is how `tests/golden/requests` is
//! recorded.

#![expect(clippy::disallowed_methods, reason = "the example needs neither durable files nor supervised tasks")]

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use apiserver::{
    Config, HealthCheckResult, HealthChecker, PodLogOptions, PodLogStream, PodRef, PodStream, PodStreamRequest,
    StreamError, StreamOpener,
};
use axum::extract::Request;
use axum::middleware::{self, Next};
use control::auth::authorizer::{MASTERS_GROUP, UserIdentity};
use http_body_util::BodyExt;

struct StubDependencies;

impl HealthChecker for StubDependencies {
    fn liveness(&self) -> Vec<HealthCheckResult> {
        Vec::new()
    }

    fn readiness(&self) -> Vec<HealthCheckResult> {
        vec![HealthCheckResult { name: "leader", failure: None }]
    }
}

#[async_trait::async_trait]
impl StreamOpener for StubDependencies {
    async fn logs(&self, _: &UserIdentity, pod: PodRef, _: PodLogOptions) -> Result<PodLogStream, StreamError> {
        Err(StreamError::Unavailable(format!("node {:?} is not connected", pod.node)))
    }

    async fn open(&self, _: &UserIdentity, pod: PodRef, _: PodStreamRequest) -> Result<PodStream, StreamError> {
        Err(StreamError::Unavailable(format!("node {:?} is not connected", pod.node)))
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let address = arguments.next().unwrap_or_else(|| "127.0.0.1:0".into());
    let record_dir = arguments.next();
    let replica = replica::memory::start();
    for name in ["default", "kube-system", "kube-public", "kube-node-lease"] {
        seed(&replica, name).await?;
    }
    let config = Config {
        replica,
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
        now: Arc::new(jiff::Timestamp::now),
        seed: jiff::Timestamp::now().as_nanosecond() as u64,
        version: env!("CARGO_PKG_VERSION").into(),
        commit: String::new(),
        shutdown: tokio_util::sync::CancellationToken::new(),
    };
    let number = Arc::new(AtomicU32::new(0));
    let everyone = middleware::from_fn(move |request: Request, next: Next| {
        let record_dir = record_dir.clone();
        let number = number.clone();
        async move {
            let (mut parts, body) = request.into_parts();
            parts.extensions.insert(UserIdentity::authenticated("someone", vec![MASTERS_GROUP.into()]));
            let bytes = body.collect().await.map(http_body_util::Collected::to_bytes).unwrap_or_default();
            let line = format!("{} {}", parts.method, parts.uri);
            let media = parts.headers.get("content-type").and_then(|v| v.to_str().ok()).unwrap_or("-").to_owned();
            if let (Some(directory), false) = (&record_dir, bytes.is_empty()) {
                let n = number.fetch_add(1, Ordering::Relaxed);
                let _ = std::fs::write(format!("{directory}/{n:03}.body"), &bytes);
                let _ = std::fs::write(format!("{directory}/{n:03}.head"), format!("{line}\n{media}\n"));
            }
            let response = next.run(Request::from_parts(parts, bytes.into())).await;
            println!("{} {line} {media}", response.status().as_u16());
            response
        }
    });
    let router = apiserver::service(config).layer(everyone);
    let listener = tokio::net::TcpListener::bind(&address).await?;
    println!("http://{}", listener.local_addr()?);
    serve(listener, router).await
}

async fn serve(listener: tokio::net::TcpListener, router: axum::Router) -> Result<(), Box<dyn std::error::Error>> {
    loop {
        let (socket, _) = listener.accept().await?;
        let service = hyper_util::service::TowerToHyperService::new(router.clone());
        tokio::spawn(async move {
            let builder = hyper_util::server::conn::auto::Builder::new(hyper_util::rt::TokioExecutor::new());
            let _ = builder.serve_connection(hyper_util::rt::TokioIo::new(socket), service).await;
        });
    }
}

async fn seed(replica: &replica::Replica, name: &str) -> Result<(), Box<dyn std::error::Error>> {
    let kind = &objects::kinds::builtin::NAMESPACE;
    let object = serde_json::json!({
        "metadata": {"name": name, "uid": name, "creationTimestamp": "2026-01-01T00:00:00Z"},
        "spec": {"finalizers": ["kubernetes"]}, "status": {"phase": "Active"},
    });
    let put = control::object::record::put(kind, &object)?;
    let command = state::Command { ops: vec![state::StoreTransactionOp::put(put)], ..state::Command::default() };
    replica.propose(command).await?;
    Ok(())
}
