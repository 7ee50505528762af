//! The kubelet's read-only HTTP API (metrics, stats, pods). It is served on the kubelet's port by [`super::server`],
//! and through a master's `nodes/<name>/proxy`, whose connections `streams` delivers.
//!
//! Requests are authorized before they arrive here. **Invariants:** no request changes any state, and the node is
//! measured at most once per `MAX_SNAPSHOT_AGE`, however many clients ask.

mod cadvisor;
mod resource;
mod snapshot;
mod summary;

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use rpc::pb;
use rpc::pki::NodeCertificateReport;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;

use super::volumes;
use crate::host::Host;
use crate::image::puller::MAX_DOWNLOADS;
use crate::network::proxy::ProxyClient;
use crate::runtime::RuntimeService;
use crate::store::Store;
use crate::telemetry::exposition::{GAUGE, PrometheusTextBuilder, labels, unlabelled};
use crate::util::blocking;
use crate::util::stream_limiter::StreamLimiter;
use snapshot::{NodeStatsCache, PodStorageSnapshot};

const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8";
const TEXT: &str = "text/plain; charset=utf-8";
const JSON: &str = "application/json";

/// Data sources for the kubelet's HTTP API.
pub struct StatsSources {
    /// Lists and measures the running containers.
    pub runtime: Arc<dyn RuntimeService>,
    /// Provides the assigned pods and the results of their probes.
    pub store: Arc<Store>,
    /// Provides the proxy's metrics.
    pub proxy: ProxyClient,
    /// Counts the open streams.
    pub streams: Arc<StreamLimiter>,
    /// Provides the machine's CPU, memory and disk statistics.
    pub host: Arc<dyn Host>,
    /// Data directory, whose file system is reported as the node's file system.
    pub data_dir: PathBuf,
    /// Directory of the containers' log files, if the node writes them.
    pub pod_logs_dir: Option<PathBuf>,
    /// The latest resource usage sample of the node and its containers.
    pub usage: watch::Receiver<Option<Arc<pb::NodeUsage>>>,
    /// Description of the node's current certificate.
    pub certificate: watch::Receiver<NodeCertificateReport>,
    /// Renders this process's metrics in the Prometheus text format.
    pub metrics: Option<fn() -> String>,
    /// The latest measurements.
    pub cache: NodeStatsCache,
}

/// The reason why the kubelet's API has no page for a request. Its text is the body of the response.
#[derive(Debug, thiserror::Error)]
enum ApiError {
    /// The method is neither GET nor HEAD.
    #[error("405 method not allowed")]
    MethodNotAllowed,
    /// The path is not served.
    #[error("404 page not found")]
    NotFound,
    /// A call to the container runtime failed.
    #[error(transparent)]
    Runtime(#[from] crate::runtime::Error),
    /// The blocking work panicked.
    #[error(transparent)]
    Panicked(#[from] base::task::Panic),
}

/// Serves HTTP requests on one connection from a master until it closes.
pub async fn serve(sources: Arc<StatsSources>, connection: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) {
    let service = service_fn(move |request: Request<hyper::body::Incoming>| {
        let sources = sources.clone();
        let (request, _) = request.into_parts();
        async move { Ok::<_, Infallible>(respond(&sources, &request.method, request.uri.path()).await) }
    });
    let served = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(connection), service).await;
    if let Err(error) = served {
        tracing::debug!(%error, "kubelet API connection failed");
    }
}

/// Returns the response to an authorized request.
pub async fn respond(sources: &Arc<StatsSources>, method: &Method, path: &str) -> Response<Full<Bytes>> {
    let page = match *method {
        Method::GET | Method::HEAD => route(sources.clone(), path).await,
        _ => Err(ApiError::MethodNotAllowed),
    };
    match page {
        Ok((kind, body)) => response(StatusCode::OK, kind, body),
        Err(error @ ApiError::MethodNotAllowed) => error_response(StatusCode::METHOD_NOT_ALLOWED, &error),
        Err(error @ ApiError::NotFound) => error_response(StatusCode::NOT_FOUND, &error),
        Err(error) => error_response(StatusCode::INTERNAL_SERVER_ERROR, &error),
    }
}

/// Returns a response with an error's text as its body.
pub fn error_response(status: StatusCode, error: &dyn std::error::Error) -> Response<Full<Bytes>> {
    response(status, TEXT, format!("{error}\n"))
}

fn response(status: StatusCode, kind: &'static str, body: String) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(body)));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static(kind));
    response
}

/// Returns the content type and the text of a page. Pages that grow with the pods are rendered off the async threads.
async fn route(sources: Arc<StatsSources>, path: &str) -> Result<(&'static str, String), ApiError> {
    Ok(match path.trim_end_matches('/') {
        "/healthz" | "/healthz/ping" | "/healthz/syncloop" => (TEXT, "ok".to_owned()),
        "/metrics" => {
            metrics::gauge!("hactl_kubelet_streams").set(sources.streams.open_count() as f64);
            let tasks = tokio::runtime::Handle::current().metrics().num_alive_tasks();
            metrics::gauge!("hactl_tasks").set(tasks as f64);
            let storage = snapshot::storage(&sources).await?;
            (METRICS, blocking::call(move || kubelet_metrics(&sources, &storage)).await?)
        }
        "/metrics/cadvisor" => {
            let stats = snapshot::containers(&sources).await?;
            (METRICS, blocking::call(move || cadvisor::render(&stats)).await?)
        }
        "/metrics/resource" => {
            let stats = snapshot::containers(&sources).await?;
            (METRICS, blocking::call(move || resource::render(&stats)).await?)
        }
        "/metrics/probes" => (METRICS, blocking::call(move || sources.store.probe_metrics.render()).await?),
        "/stats/summary" => {
            let stats = snapshot::containers(&sources).await?;
            let storage = snapshot::storage(&sources).await?;
            (JSON, blocking::call(move || summary::render(&stats, &storage).to_string()).await?)
        }
        "/pods" => (JSON, blocking::call(move || pods(&sources)).await?),
        "/configz" => (JSON, configuration(&sources).to_string()),
        _ => return Err(ApiError::NotFound),
    })
}

/// Renders the response for `/metrics`. It needs no call to the container runtime, so it also works while that is down.
fn kubelet_metrics(sources: &StatsSources, storage: &PodStorageSnapshot) -> String {
    let mut page = PrometheusTextBuilder::default();
    let node = labels(&[("node", &sources.store.node_name)]);
    page.metric("kubelet_node_name", GAUGE, "The node's name. The value is always 1.", [(node, 1.0)]);
    let (major, minor) = crate::config::KUBELET_VERSION.trim_start_matches('v').split_once('.').unwrap_or_default();
    let build = labels(&[
        ("compiler", "rustc"),
        ("git_version", crate::config::KUBELET_VERSION),
        ("major", major),
        ("minor", minor.split('.').next().unwrap_or_default()),
        ("platform", &format!("linux/{}", crate::host::ARCHITECTURE)),
    ]);
    page.metric("kubernetes_build_info", GAUGE, "The kubelet's version. The value is always 1.", [(build, 1.0)]);
    let expiry = sources.certificate.borrow().not_after;
    if expiry > 0 {
        let help = "Time until the node's certificate expires.";
        let left = expiry - rpc::pki::unix_now();
        page.metric("kubelet_certificate_manager_client_ttl_seconds", GAUGE, help, unlabelled(left as f64));
    }
    volumes::render(&mut page, &storage.volumes);
    let logs = storage.logs.iter().map(|log| {
        let pod = [("namespace", log.namespace.as_str()), ("pod", log.pod.as_str()), ("uid", log.pod_uid.as_str())];
        (labels(&[&pod[..], &[("container", log.container.as_str())]].concat()), log.bytes as f64)
    });
    page.metric("kubelet_container_log_filesystem_used_bytes", GAUGE, "Size of a container's log files.", logs);
    let recorded = sources.metrics.map(|render| render()).unwrap_or_default();
    [recorded, page.finish(), sources.proxy.metrics()].concat()
}

/// Returns the pods assigned to this node as a `PodList` in JSON.
fn pods(sources: &StatsSources) -> String {
    let pods = sources.store.pods();
    let items = Vec::from_iter(pods.iter().map(|pod| pod.json.get())).join(",");
    format!(r#"{{"kind":"PodList","apiVersion":"v1","metadata":{{}},"items":[{items}]}}"#)
}

/// Returns the subset of `KubeletConfiguration` that `/configz` reports.
fn configuration(sources: &StatsSources) -> Value {
    let configuration = json!({
        "maxPods": sources.store.max_pods(),
        "serializeImagePulls": false,
        "maxParallelImagePulls": MAX_DOWNLOADS,
    });
    json!({"kubeletconfig": configuration})
}

#[cfg(test)]
pub(crate) mod tests;
