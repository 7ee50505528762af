//! The kubelet's read-only HTTP API (metrics, stats, pods), reached through a master's `nodes/<name>/proxy` without an
//! open port.
//!
//! The masters authorize requests, and `streams` delivers the connections. **Invariant:** no request changes any state.

mod render;

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use jiff::Timestamp;
use rpc::pb;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;

use crate::context::{KubeletContext, MAX_PARALLEL_PULLS};
use crate::node::host::HostMachine;
use crate::pod::manager::with_runtime_timeout;
use crate::runtime::RuntimeContainerState;
use render::NodeStatsSnapshot;

const TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";
const JSON: &str = "application/json";

/// Data sources for the kubelet's HTTP API.
pub struct StatsSources {
    /// Provides the machine's CPU, memory and disk statistics.
    pub host: Arc<dyn HostMachine>,
    /// Data directory, whose file system is reported as the node's file system.
    pub data_dir: PathBuf,
    /// Maximum number of pods on the node.
    pub max_pods: u32,
    /// The latest resource usage sample of the node and its containers.
    pub usage: watch::Receiver<Option<Arc<pb::NodeUsage>>>,
    /// Renders this process's metrics in the Prometheus text format.
    pub metrics: Option<fn() -> String>,
}

type HandlerResult = Result<(&'static str, String), (StatusCode, String)>;

/// Serves HTTP requests on one connection until it closes.
pub async fn serve(shared: Arc<KubeletContext>, connection: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) {
    let service = service_fn(move |request| {
        let shared = shared.clone();
        async move { Ok::<_, Infallible>(respond(&shared, &request).await) }
    });
    let served = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(connection), service).await;
    if let Err(error) = served {
        tracing::debug!(%error, "kubelet API connection failed");
    }
}

async fn respond<B>(shared: &KubeletContext, request: &Request<B>) -> Response<Full<Bytes>> {
    let response = match *request.method() {
        Method::GET | Method::HEAD => route(shared, request.uri().path()).await,
        _ => Err((StatusCode::METHOD_NOT_ALLOWED, "405 method not allowed\n".to_owned())),
    };
    let (status, kind, body) = match response {
        Ok((kind, body)) => (StatusCode::OK, kind, body),
        Err((status, reason)) => (status, TEXT, reason),
    };
    let mut response = Response::new(Full::new(Bytes::from(body)));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static(kind));
    response
}

async fn route(shared: &KubeletContext, path: &str) -> HandlerResult {
    Ok(match path.trim_end_matches('/') {
        "/healthz" | "/healthz/ping" | "/healthz/syncloop" => (TEXT, "ok".to_owned()),
        "/metrics" => {
            metrics::gauge!("hactl_kubelet_streams").set(shared.streams.open_count() as f64);
            let tasks = tokio::runtime::Handle::current().metrics().num_alive_tasks();
            metrics::gauge!("hactl_tasks").set(tasks as f64);
            (TEXT, shared.sources.metrics.map(|render| render()).unwrap_or_default() + &shared.proxy.metrics())
        }
        "/metrics/cadvisor" => (TEXT, collect_stats(shared).await?.cadvisor_metrics()),
        "/metrics/resource" => (TEXT, collect_stats(shared).await?.resource_metrics()),
        "/stats/summary" => (JSON, collect_stats(shared).await?.summary().to_string()),
        "/pods" => (JSON, pods(shared).to_string()),
        "/configz" => (JSON, configuration(shared).to_string()),
        _ => return Err((StatusCode::NOT_FOUND, "404 page not found\n".to_owned())),
    })
}

async fn collect_stats(shared: &KubeletContext) -> Result<NodeStatsSnapshot, (StatusCode, String)> {
    let looking = async {
        let mut containers = with_runtime_timeout(shared.runtime.list(None)).await?;
        containers.retain(|container| container.state == RuntimeContainerState::Running);
        let ids: Vec<String> = containers.iter().map(|container| container.id.clone()).collect();
        let used = with_runtime_timeout(shared.runtime.usage(&ids)).await?;
        let sources = &shared.sources;
        Ok::<_, crate::runtime::Error>(NodeStatsSnapshot {
            node: shared.node_name.clone(),
            at: Timestamp::now(),
            host_stats: sources.host.stats(&sources.data_dir),
            containers,
            used,
            rates: sources.usage.borrow().clone(),
        })
    };
    looking.await.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")))
}

/// Returns the pods assigned to this node as a `PodList`.
fn pods(shared: &KubeletContext) -> Value {
    let read = |object: crate::pod::checkpoint::CachedObject| serde_json::from_str::<Value>(object.json.get()).ok();
    let items: Vec<Value> = shared.pods().into_iter().filter_map(read).collect();
    json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items})
}

/// Returns the subset of `KubeletConfiguration` that `/configz` reports.
fn configuration(shared: &KubeletContext) -> Value {
    let configuration = json!({
        "maxPods": shared.sources.max_pods,
        "serializeImagePulls": false,
        "maxParallelImagePulls": MAX_PARALLEL_PULLS,
    });
    json!({"kubeletconfig": configuration})
}
