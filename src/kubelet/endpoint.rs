//! What the node says of itself over HTTP, to whoever asks a master for `nodes/<name>/proxy`: a kubelet's own endpoint, without
//! an open port.
//!
//! Not here: who may ask (the masters decide), and how a connection comes here (`streams`). Invariant: it only tells.

mod figures;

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

use crate::host::Host;
use crate::runtime::State;
use crate::shared::{PULLS_MAX, Shared};
use crate::sync::in_time;
use figures::Look;

const TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";
const JSON: &str = "application/json";

/// Where its figures come from.
pub struct Sources {
    pub host: Arc<dyn Host>,
    pub data_dir: PathBuf,
    /// How many pods it takes.
    pub pods_max: u32,
    /// What was measured last.
    pub usage: watch::Receiver<Option<Arc<pb::NodeUsage>>>,
    /// What this process records, in Prometheus' text format.
    pub metrics: Option<fn() -> String>,
}

type Answer = Result<(&'static str, String), (StatusCode, String)>;

/// Answers requests on one connection until it ends.
pub async fn serve(shared: Arc<Shared>, connection: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) {
    let service = service_fn(move |request| {
        let shared = shared.clone();
        async move { Ok::<_, Infallible>(respond(&shared, &request).await) }
    });
    let served = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(connection), service).await;
    if let Err(error) = served {
        tracing::debug!(%error, "a connection to this node's endpoint broke");
    }
}

async fn respond<B>(shared: &Shared, request: &Request<B>) -> Response<Full<Bytes>> {
    let answer = match *request.method() {
        Method::GET | Method::HEAD => answer(shared, request.uri().path()).await,
        _ => Err((StatusCode::METHOD_NOT_ALLOWED, "405 method not allowed\n".to_owned())),
    };
    let (status, kind, body) = match answer {
        Ok((kind, body)) => (StatusCode::OK, kind, body),
        Err((status, why)) => (status, TEXT, why),
    };
    let mut response = Response::new(Full::new(Bytes::from(body)));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static(kind));
    response
}

async fn answer(shared: &Shared, path: &str) -> Answer {
    Ok(match path.trim_end_matches('/') {
        "/healthz" | "/healthz/ping" | "/healthz/syncloop" => (TEXT, "ok".to_owned()),
        "/metrics" => {
            metrics::gauge!("hactl_kubelet_streams").set(shared.streams.taken() as f64);
            let tasks = tokio::runtime::Handle::current().metrics().num_alive_tasks();
            metrics::gauge!("hactl_tasks").set(tasks as f64);
            (TEXT, shared.sources.metrics.map(|render| render()).unwrap_or_default() + &shared.proxy.metrics())
        }
        "/metrics/cadvisor" => (TEXT, look(shared).await?.containers()),
        "/metrics/resource" => (TEXT, look(shared).await?.resources()),
        "/stats/summary" => (JSON, look(shared).await?.summary().to_string()),
        "/pods" => (JSON, pods(shared).to_string()),
        "/configz" => (JSON, configuration(shared).to_string()),
        _ => return Err((StatusCode::NOT_FOUND, "404 page not found\n".to_owned())),
    })
}

async fn look(shared: &Shared) -> Result<Look, (StatusCode, String)> {
    let looking = async {
        let mut containers = in_time(shared.runtime.list(None)).await?;
        containers.retain(|container| container.state == State::Running);
        let ids: Vec<String> = containers.iter().map(|container| container.id.clone()).collect();
        let used = in_time(shared.runtime.usage(&ids)).await?;
        let sources = &shared.sources;
        Ok::<_, crate::runtime::Error>(Look {
            node: shared.node_name.clone(),
            at: Timestamp::now(),
            figures: sources.host.figures(&sources.data_dir),
            containers,
            used,
            rates: sources.usage.borrow().clone(),
        })
    };
    looking.await.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")))
}

/// The pods that this node shall run, as the masters sent them.
fn pods(shared: &Shared) -> Value {
    let read = |object: crate::saved::Object| serde_json::from_str::<Value>(object.json.get()).ok();
    let items: Vec<Value> = shared.pods().into_iter().filter_map(read).collect();
    json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items})
}

/// What of a `KubeletConfiguration` this node has.
fn configuration(shared: &Shared) -> Value {
    let configuration = json!({
        "maxPods": shared.sources.pods_max,
        "serializeImagePulls": false,
        "maxParallelImagePulls": PULLS_MAX,
    });
    json!({"kubeletconfig": configuration})
}
