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

use crate::image::pull::MAX_PARALLEL_PULLS;
use crate::network::proxy::KubeletToKubeProxyClient;
use crate::node::host::KubeletHostInterface;
use crate::runtime::{RuntimeContainerState, RuntimeService};
use crate::store::KubeletStateStore;
use crate::streams::limiter::PerUserKubeletStreamLimiter;
use render::NodeStatsSnapshot;

const TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";
const JSON: &str = "application/json";

/// Data sources for the kubelet's HTTP API.
pub struct KubeletStatsSources {
    /// Lists and measures the running containers.
    pub runtime: Arc<dyn RuntimeService>,
    /// Provides the assigned pods.
    pub store: Arc<KubeletStateStore>,
    /// Provides the proxy's metrics.
    pub proxy: KubeletToKubeProxyClient,
    /// Counts the open streams.
    pub streams: Arc<PerUserKubeletStreamLimiter>,
    /// Provides the machine's CPU, memory and disk statistics.
    pub host: Arc<dyn KubeletHostInterface>,
    /// Data directory, whose file system is reported as the node's file system.
    pub data_dir: PathBuf,

    /// The latest resource usage sample of the node and its containers.
    pub usage: watch::Receiver<Option<Arc<pb::NodeUsage>>>,
    /// Renders this process's metrics in the Prometheus text format.
    pub metrics: Option<fn() -> String>,
}

type HandlerResult = Result<(&'static str, String), (StatusCode, String)>;

/// Serves HTTP requests on one connection until it closes.
pub async fn serve(
    sources: Arc<KubeletStatsSources>,
    connection: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) {
    let service = service_fn(move |request| {
        let sources = sources.clone();
        async move { Ok::<_, Infallible>(respond(&sources, &request).await) }
    });
    let served = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(connection), service).await;
    if let Err(error) = served {
        tracing::debug!(%error, "kubelet API connection failed");
    }
}

async fn respond<B>(sources: &KubeletStatsSources, request: &Request<B>) -> Response<Full<Bytes>> {
    let response = match *request.method() {
        Method::GET | Method::HEAD => route(sources, request.uri().path()).await,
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

async fn route(sources: &KubeletStatsSources, path: &str) -> HandlerResult {
    Ok(match path.trim_end_matches('/') {
        "/healthz" | "/healthz/ping" | "/healthz/syncloop" => (TEXT, "ok".to_owned()),
        "/metrics" => {
            metrics::gauge!("hactl_kubelet_streams").set(sources.streams.open_count() as f64);
            let tasks = tokio::runtime::Handle::current().metrics().num_alive_tasks();
            metrics::gauge!("hactl_tasks").set(tasks as f64);
            (TEXT, sources.metrics.map(|render| render()).unwrap_or_default() + &sources.proxy.metrics())
        }
        "/metrics/cadvisor" => (TEXT, collect_stats(sources).await?.cadvisor_metrics()),
        "/metrics/resource" => (TEXT, collect_stats(sources).await?.resource_metrics()),
        "/stats/summary" => (JSON, collect_stats(sources).await?.summary().to_string()),
        "/pods" => (JSON, pods(sources).to_string()),
        "/configz" => (JSON, configuration(sources).to_string()),
        _ => return Err((StatusCode::NOT_FOUND, "404 page not found\n".to_owned())),
    })
}

async fn collect_stats(sources: &KubeletStatsSources) -> Result<NodeStatsSnapshot, (StatusCode, String)> {
    let looking = async {
        let mut containers = sources.runtime.profile().with_timeout(sources.runtime.list_containers(None)).await?;
        containers.retain(|container| container.state == RuntimeContainerState::Running);
        let ids: Vec<String> = containers.iter().map(|container| container.id.clone()).collect();
        let used = sources.runtime.profile().with_timeout(sources.runtime.list_container_stats(&ids)).await?;

        Ok::<_, crate::runtime::Error>(NodeStatsSnapshot {
            node: sources.store.node_name.clone(),
            runtime: sources.runtime.profile().name,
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
fn pods(sources: &KubeletStatsSources) -> Value {
    let read =
        |object: crate::pod::checkpoint::KubeletCachedApiObject| serde_json::from_str::<Value>(object.json.get()).ok();
    let items: Vec<Value> = sources.store.pods().into_iter().filter_map(read).collect();
    json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items})
}

/// Returns the subset of `KubeletConfiguration` that `/configz` reports.
fn configuration(sources: &KubeletStatsSources) -> Value {
    let configuration = json!({
        "maxPods": sources.store.max_pods,
        "serializeImagePulls": false,
        "maxParallelImagePulls": MAX_PARALLEL_PULLS,
    });
    json!({"kubeletconfig": configuration})
}
