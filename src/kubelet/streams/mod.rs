//! Serves the streams that a master requests, each as one gRPC call on the streaming connection. Logs are handled here;
//! exec, attach and port-forward in a submodule.
//!
//! The API server authorizes the requests. **Invariant:** a stream accesses only the pod whose UID the request names.

mod sessions;

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use jiff::Timestamp;
use rpc::pb;
use rpc::pb::node_session_client::NodeSessionClient;
use rpc::streams::MAX_FRAME_BYTES;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use crate::network::proxy::ProxyClient;
use crate::runtime::{ContainerLogQuery, Error, OutputStream, RuntimeContainer, RuntimeService, label};
use crate::stats::endpoint::StatsSources;
use crate::store::Store;
use crate::util::stream_limiter::StreamLimiter;

use sessions::{FrameChannels, INPUT_WINDOW_FRAMES};

const MAX_QUEUED_FRAMES: usize = 16;
const LINGER: std::time::Duration = std::time::Duration::from_secs(30);

/// The parts of the kubelet that serve streams.
pub struct StreamingServer {
    /// Connects to the containers.
    pub runtime: Arc<dyn RuntimeService>,
    /// Provides the pods' last statuses and their removed containers.
    pub store: Arc<Store>,
    /// The addresses that the node announces, at which host network pods are reached.
    pub host_ips: watch::Receiver<Vec<IpAddr>>,
    /// Provides the report of the network probe.
    pub proxy: ProxyClient,
    /// Limits concurrent exec, attach, log and port-forward streams.
    pub streams: Arc<StreamLimiter>,
    /// The data of the kubelet's HTTP API.
    pub stats: Arc<StatsSources>,
    /// The agent of this machine.
    pub agent: Option<Arc<dyn rpc::machine::MachineAgent>>,
}

/// Serves one stream request from a master until the stream ends.
pub async fn serve(server: Arc<StreamingServer>, channel: Channel, request: pb::StreamRequest) {
    let Some(open) = request.open else { return };
    let (up, outgoing) = mpsc::channel(MAX_QUEUED_FRAMES);
    let (incoming, down) = mpsc::channel(INPUT_WINDOW_FRAMES as usize);
    let mut call = tonic::Request::new(ReceiverStream::new(outgoing));
    let Ok(id) = request.id.parse() else { return };
    call.metadata_mut().insert("hactl-stream", id);
    let mut client = NodeSessionClient::new(channel);
    let taken = up.clone();
    let sending = async {
        let last = dispatch(&server, &open, FrameChannels { up: up.clone(), down }).await;
        let last = last.unwrap_or_else(|error| pb::StreamFrame { error: Some(error), eof: true, ..Default::default() });
        // The reader may have disconnected already.
        let _ = up.send(last).await;
        // The master ends the call when it has read the last frame.
        tokio::time::sleep(LINGER).await;
    };
    let calling = async {
        match client.stream(call).await {
            Ok(response) => {
                let mut frames = response.into_inner();
                while let Ok(Some(frame)) = frames.message().await {
                    // Ignore the error: a stream that no longer reads input may still send output.
                    let _ = incoming.send(frame).await;
                }
            }
            Err(status) => tracing::debug!(%status, "the master rejected a stream"),
        }
    };
    tokio::select! {
        () = sending => {}
        () = calling => {}
        // Detects a broken call even while the input is blocked, as that of the machine's agent can be.
        () = taken.closed() => {}
    }
}

/// Runs the requested kind of stream, and returns its final frame.
async fn dispatch(
    server: &Arc<StreamingServer>,
    open: &pb::StreamOpen,
    frames: FrameChannels,
) -> Result<pb::StreamFrame, pb::StreamError> {
    // Only a master itself makes this request, so users' streams must not crowd it out.
    if let Some(request) = &open.machine {
        let input = ReceiverStream::new(frames.down).map(Ok).boxed();
        return Ok(rpc::machine::serve(server.agent.as_deref(), (**request).clone(), input, &frames.up).await);
    }
    let _place = server
        .streams
        .try_acquire(&open.user)
        .map_err(|reason| stream_error(503, "TooManyRequests", reason.to_string()))?;
    match open {
        pb::StreamOpen { probe_report: true, .. } => {
            let report = server.proxy.0.as_ref().and_then(|link| link.probe_report.borrow().clone());
            let data = report.as_ref().map(prost::Message::encode_to_vec).unwrap_or_default().into();
            Ok(pb::StreamFrame { started: report.is_some(), data, eof: true, ..Default::default() })
        }
        pb::StreamOpen { exec: Some(request), .. } => sessions::exec(server, open, request, frames).await,
        pb::StreamOpen { attach: Some(request), .. } => sessions::attach(server, open, request, frames).await,
        pb::StreamOpen { connect: Some(request), .. } => sessions::connect(server, open, request, frames).await,
        pb::StreamOpen { itself: Some(_), .. } => sessions::serve_kubelet_api(server, frames).await,
        _ => {
            logs(server, open, &frames.up).await?;
            Ok(pb::StreamFrame { eof: true, ..Default::default() })
        }
    }
}

fn stream_error(code: u32, reason: &str, message: String) -> pb::StreamError {
    pb::StreamError { code, message, reason: reason.to_owned() }
}

fn internal_error(error: &Error) -> pb::StreamError {
    stream_error(500, "InternalError", error.to_string())
}

/// Selects the container whose log is requested: the newest with that name, or the previous one.
fn pick<'a>(
    containers: &'a [RuntimeContainer],
    open: &pb::StreamOpen,
    previous: bool,
    waiting: &str,
) -> Result<&'a RuntimeContainer, pb::StreamError> {
    let named = |c: &&RuntimeContainer| open.container.is_empty() || c.label(label::CONTAINER) == open.container;
    let mut own: Vec<&RuntimeContainer> = containers.iter().filter(|c| !c.is_sandbox()).filter(named).collect();
    own.sort_by_key(|container| std::cmp::Reverse(container.attempt()));
    own.get(usize::from(previous)).copied().ok_or_else(|| {
        let message = if previous {
            format!("previous terminated container {:?} in pod {:?} not found", open.container, open.pod)
        } else {
            format!("container {:?} in pod {:?} is waiting to start: {waiting}", open.container, open.pod)
        };
        stream_error(400, "BadRequest", message)
    })
}

/// Returns the reason why a container has no log yet, in the wording of Kubernetes.
fn waiting_reason(server: &StreamingServer, open: &pb::StreamOpen) -> String {
    let status = server.store.pod_checkpoint(&open.uid).status.unwrap_or_default();
    let statuses = [status.container_statuses, status.init_container_statuses, status.ephemeral_container_statuses];
    let own = statuses.into_iter().flatten().flatten().find(|status| status.name == open.container);
    let reason = own.and_then(|status| status.state?.waiting?.reason).unwrap_or_default();
    match reason.as_str() {
        "" => "ContainerCreating".to_owned(),
        "ErrImagePull" => "image can't be pulled".to_owned(),
        "ImagePullBackOff" => "trying and failing to pull image".to_owned(),
        _ => reason,
    }
}

async fn logs(
    server: &StreamingServer,
    open: &pb::StreamOpen,
    frames: &mpsc::Sender<pb::StreamFrame>,
) -> Result<(), pb::StreamError> {
    let options = open.logs.clone().unwrap_or_default();
    let mut containers = server.runtime.list_containers(Some(&open.uid)).await.map_err(|e| internal_error(&e))?;
    let removed = server.store.pod_checkpoint(&open.uid).containers.removed(&containers);
    containers.extend(removed.iter().cloned());
    let waiting = waiting_reason(server, open);
    // During a back-off, the newest container is the one that `lastState` names.
    let container = pick(&containers, open, options.previous && waiting != "CrashLoopBackOff", &waiting)?;
    if removed.contains(container) {
        // A kubelet sends this text in place of the log.
        let data =
            format!("unable to retrieve container logs for {}", server.runtime.profile().qualify(&container.id)).into();
        // The reader may have disconnected.
        let _ = frames.send(pb::StreamFrame { data, ..Default::default() }).await;
        return Ok(());
    }
    let query = query(&options, Timestamp::now());
    let mut parts = server.runtime.container_logs(&container.id, &query).await.map_err(|e| internal_error(&e))?;
    let mut left = options.limit_bytes.and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(usize::MAX);
    while let Some(part) = parts.next().await {
        let mut part = part.map_err(|error| match error {
            // The container was removed after it was selected, because the pod was deleted or the container replaced.
            Error::NotFound(_) | Error::Conflict(_) => {
                let message = format!("container {:?} in pod {:?} is being removed", open.container, open.pod);
                stream_error(400, "BadRequest", message)
            }
            other => internal_error(&other),
        })?;
        part.truncate(left);
        left -= part.len();
        while !part.is_empty() {
            let data: Bytes = part.split_to(part.len().min(MAX_FRAME_BYTES));
            let frame = pb::StreamFrame { data, ..Default::default() };
            if frames.send(frame).await.is_err() {
                return Ok(());
            }
        }
        if left == 0 {
            break;
        }
    }
    Ok(())
}

fn query(options: &pb::LogOptions, now: Timestamp) -> ContainerLogQuery {
    let since = match (options.since_seconds, options.since_time.parse::<Timestamp>()) {
        (Some(seconds), _) => now.as_second().saturating_sub(seconds),
        (None, Ok(at)) => at.as_second(),
        (None, Err(_)) => 0,
    };
    ContainerLogQuery {
        follow: options.follow,
        tail: options.tail_lines.and_then(|lines| u64::try_from(lines).ok()),
        since: since.max(0),
        timestamps: options.timestamps,
        only: match options.stream.as_str() {
            "Stdout" => Some(OutputStream::Stdout),
            "Stderr" => Some(OutputStream::Stderr),
            _ => None,
        },
    }
}
