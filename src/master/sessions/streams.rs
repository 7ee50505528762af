//! Opens streams to a node through whichever master holds its session. Log streams are handled here, and exec, attach
//! and port-forward in `exec`.
//!
//! ```text
//! API request ─▶ session here? ── yes ─▶ send StreamRequest(id) ─▶ the node dials `Stream` with the id ─▶ frames
//!                     └── no ─▶ Relay to each other master until one holds it; authorized again there
//!                               └── none does ─▶ retry briefly, unless the node is known to be unresponsive
//! ```
//!
//! **Invariant:** bulk data never travels on a control connection, and a stream request that the node does not accept
//! in time is dropped. A request for an unreachable node fails at once and is not marked as retryable.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use apiserver::{PodLogOptions, PodLogStream, PodRef, PodStream, PodStreamRequest, StreamError, StreamOpener};
use bytes::Bytes;
use control::auth::authorizer::UserIdentity;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use rpc::pb;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::{SessionManager, exec};

/// Timeout for a node to connect back for a requested stream.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum silence of a node from which a stream is requested. That of a healthy node is at most a second.
const MAX_HEARTBEAT_AGE: Duration = Duration::from_secs(3);
/// Time to wait for a node that has no session with any master. A node reconnects within a second when its master
/// stops, and after three seconds when its master's machine dies.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(4);
const RECONNECT_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of stream frames buffered for a slow reader.
const MAX_BUFFERED_FRAMES: usize = 16;
/// Maximum number of requested streams on one master that nodes have not yet opened.
const MAX_PENDING_STREAMS: usize = 1024;
/// Maximum number of pending streams of one node, so that a node that never connects back does not block the others.
const MAX_PENDING_STREAMS_PER_NODE: usize = 256;

/// The frames that a node sends on one log, exec or port-forward stream.
pub type FramesFromNode = BoxStream<'static, Result<pb::StreamFrame, Status>>;
/// The sender for frames to a node on one log, exec or port-forward stream.
pub type FramesToNode = mpsc::Sender<Result<pb::StreamFrame, Status>>;

/// Both directions of an open log, exec or port-forward stream to a node. It ends when `down` is dropped.
pub struct EstablishedStream {
    /// The frames that the node sends.
    pub up: FramesFromNode,
    /// The sender for frames to the node.
    pub down: FramesToNode,
}

/// The streams that were requested from nodes and not yet opened by them, keyed by stream ID.
#[derive(Default)]
pub(super) struct PendingStreams(Mutex<BTreeMap<String, (String, oneshot::Sender<EstablishedStream>)>>);

/// Removes a stream from the pending streams when it is opened or abandoned.
struct PendingStreamGuard<'a> {
    pending: &'a PendingStreams,
    id: &'a str,
}

impl Drop for PendingStreamGuard<'_> {
    fn drop(&mut self) {
        self.pending.0.lock().remove(self.id);
    }
}

/// Returns how many quarters of the limits on pending streams a request may fill. Users leave room for the connections
/// to webhooks and aggregated API servers. Nodes leave room for users, because they can ask for their own probe reports
/// and never send them.
fn pending_quarters(open: &pb::StreamOpen) -> usize {
    if open.probe_report {
        1
    } else if open.user.starts_with("system:apiserver:") {
        4
    } else {
        3
    }
}

/// Opens streams to nodes whose session another master holds.
#[async_trait::async_trait]
pub trait StreamRelay: Send + Sync + 'static {
    /// Opens the stream through whichever other master holds the node's session. Returns `None` if no master does.
    async fn open(&self, open: pb::StreamOpen) -> Result<Option<EstablishedStream>, StreamError>;
}

impl SessionManager {
    /// Opens a stream to a node through its session on this master. Returns `None` if it has no session here.
    pub async fn open_stream(&self, open: pb::StreamOpen) -> Option<Result<EstablishedStream, Status>> {
        let connected = self.connected().get(&open.node).cloned()?;
        if let Some(heartbeat_age) =
            self.0.deps.heartbeats.age(&open.node).filter(|heartbeat_age| *heartbeat_age > MAX_HEARTBEAT_AGE)
        {
            return Some(Err(Status::deadline_exceeded(format!(
                "node {} cannot be reached: it has sent no heartbeat for {} s",
                open.node,
                heartbeat_age.as_secs()
            ))));
        }
        let id = self.uid();
        let (sender, stream) = oneshot::channel();
        // The caller may cancel the request at any time.
        let _forgotten = PendingStreamGuard { pending: &self.0.pending_streams, id: &id };
        {
            let mut pending = self.0.pending_streams.0.lock();
            let of_node = pending.values().filter(|(node, _)| *node == open.node).count();
            let share = |limit: usize| limit / 4 * pending_quarters(&open);
            if pending.len() >= share(MAX_PENDING_STREAMS) || of_node >= share(MAX_PENDING_STREAMS_PER_NODE) {
                return Some(Err(Status::resource_exhausted("too many streams are being opened")));
            }
            pending.insert(id.clone(), (open.node.clone(), sender));
        }
        let node = open.node.clone();
        let request = pb::StreamRequest { id: id.clone(), open: Some(open) };
        let message = pb::MasterMessage { message: Some(pb::master_message::Message::Stream(request)) };
        let opened = async {
            connected
                .down
                .send_timeout(Ok(message), DIAL_TIMEOUT)
                .await
                .map_err(|_| Status::unavailable(format!("node {node} disconnected")))?;
            tokio::time::timeout(DIAL_TIMEOUT, stream)
                .await
                .map_err(|_| {
                    Status::deadline_exceeded(format!(
                        "node {node} did not open the stream in {} s",
                        DIAL_TIMEOUT.as_secs()
                    ))
                })?
                .map_err(|_| Status::unavailable(format!("node {node} disconnected")))
        }
        .await;
        Some(opened)
    }

    /// Accepts the connection that a node opened for the stream `id`, and returns the frames to send to it.
    ///
    /// # Errors
    /// `NOT_FOUND` if no request is waiting for that stream of that node.
    pub fn accept_stream(
        &self,
        node: &str,
        id: &str,
        up: FramesFromNode,
    ) -> Result<ReceiverStream<Result<pb::StreamFrame, Status>>, Status> {
        let mut pending = self.0.pending_streams.0.lock();
        let ours = pending.get(id).is_some_and(|(whose, _)| whose == node);
        let sender = if ours { pending.remove(id) } else { None };
        drop(pending);
        let (_, sender) = sender.ok_or_else(|| Status::not_found("no request is waiting for this stream"))?;
        let (down, stream) = mpsc::channel(MAX_BUFFERED_FRAMES);
        sender
            .send(EstablishedStream { up, down })
            .map_err(|_| Status::not_found("the request for this stream was cancelled"))?;
        Ok(ReceiverStream::new(stream))
    }
}

/// Opens log, exec and port-forward streams for the API server, through the local session or the master that holds it.
pub struct StreamDialer {
    /// The sessions of the nodes connected to this master.
    pub sessions: SessionManager,
    /// The route to nodes that are connected to other masters.
    pub relay: Arc<dyn StreamRelay>,
}

#[async_trait::async_trait]
impl StreamOpener for StreamDialer {
    async fn logs(
        &self,
        user: &UserIdentity,
        pod: PodRef,
        options: PodLogOptions,
    ) -> Result<PodLogStream, StreamError> {
        let open = open_logs(user, pod, options);
        log_stream(self.dial(open).await?).await
    }

    async fn open(
        &self,
        user: &UserIdentity,
        pod: PodRef,
        session: PodStreamRequest,
    ) -> Result<PodStream, StreamError> {
        exec::connect(self.dial(exec::open_request(user, pod, session)).await?).await
    }
}

impl StreamDialer {
    async fn wait_for_session(&self, node: &str) {
        while !self.sessions.connected().contains_key(node) {
            tokio::time::sleep(RECONNECT_POLL_INTERVAL).await;
        }
    }

    async fn dial(&self, open: pb::StreamOpen) -> Result<EstablishedStream, StreamError> {
        let since = Instant::now();
        loop {
            if let Some(opened) = self.sessions.open_stream(open.clone()).await {
                return opened.map_err(open_error);
            }
            // A dead master keeps the relay waiting, and its nodes may move here meanwhile.
            let relayed = tokio::select! {
                biased;
                relayed = self.relay.open(open.clone()) => relayed?,
                () = self.wait_for_session(&open.node) => continue,
            };
            if let Some(opened) = relayed {
                return Ok(opened);
            }
            if !super::may_reconnect(&self.sessions.state(), &open.node) || since.elapsed() > RECONNECT_TIMEOUT {
                return Err(StreamError::Unreachable(format!(
                    "node {} cannot be reached: it is connected to no master; is its machine up, and `hactl run` running there?",
                    open.node
                )));
            }
            tokio::time::sleep(RECONNECT_POLL_INTERVAL).await;
        }
    }
}

/// Converts the reason why a connected node did not open a stream into an API server error.
fn open_error(status: Status) -> StreamError {
    let reason = status.message().to_owned();
    match status.code() {
        tonic::Code::DeadlineExceeded => StreamError::Unreachable(reason),
        tonic::Code::ResourceExhausted => StreamError::Overloaded(reason),
        _ => StreamError::Unavailable(reason),
    }
}

fn open_logs(user: &UserIdentity, pod: PodRef, options: PodLogOptions) -> pb::StreamOpen {
    pb::StreamOpen {
        node: pod.node,
        user: user.name.clone(),
        groups: user.groups.clone(),
        namespace: pod.namespace,
        pod: pod.name,
        uid: pod.uid,
        container: options.container,
        logs: Some(pb::LogOptions {
            follow: options.follow,
            previous: options.previous,
            tail_lines: options.tail_lines.map(|lines| i64::try_from(lines).unwrap_or(i64::MAX)),
            limit_bytes: options.limit_bytes.map(|bytes| i64::try_from(bytes).unwrap_or(i64::MAX)),
            since_seconds: None,
            since_time: options.since.map(|time| time.to_string()).unwrap_or_default(),
            timestamps: options.timestamps,
            stream: options.stream,
        }),
        ..Default::default()
    }
}

/// Waits for the first frame, so that a failure becomes a proper HTTP response, and then streams the log bytes.
async fn log_stream(mut stream: EstablishedStream) -> Result<PodLogStream, StreamError> {
    let first = match stream.up.next().await {
        None => return Ok(futures::stream::empty().boxed()),
        Some(frame) => frame_data(frame)?,
    };
    let ended = first.is_none();
    let first = futures::stream::iter(first.map(Ok));
    if ended {
        return Ok(first.boxed());
    }
    Ok(first.chain(until_end(stream)).boxed())
}

fn until_end(stream: EstablishedStream) -> impl Stream<Item = Result<Bytes, StreamError>> + Send {
    futures::stream::unfold(Some(stream), |stream| async move {
        let mut stream = stream?;
        match stream.up.next().await.map(frame_data) {
            None | Some(Ok(None)) => None,
            Some(Ok(Some(bytes))) => Some((Ok(bytes), Some(stream))),
            Some(Err(error)) => Some((Err(error), None)),
        }
    })
}

/// Returns the payload of a frame, or `None` at the end of the stream.
fn frame_data(frame: Result<pb::StreamFrame, Status>) -> Result<Option<Bytes>, StreamError> {
    let frame = frame.map_err(transport_error)?;
    match frame.error {
        Some(error) => Err(node_error(error)),
        None if frame.eof && frame.data.is_empty() => Ok(None),
        None => Ok(Some(frame.data)),
    }
}

pub(super) fn transport_error(status: Status) -> StreamError {
    StreamError::Unavailable(format!("the node's stream broke: {}", status.message()))
}

/// Converts an error that a node reported on a stream into an API server error.
pub(super) fn node_error(error: pb::StreamError) -> StreamError {
    match error.code {
        400 => StreamError::BadRequest(error.message),
        404 => StreamError::NotFound(error.message),
        503 if error.reason == "TooManyRequests" => StreamError::Overloaded(error.message),
        503 => StreamError::Unavailable(error.message),
        _ => StreamError::Internal(error.message),
    }
}

/// Serves another master's `Relay` call by forwarding frames in both directions between it and the node.
pub fn forward_to_master(
    dialled: EstablishedStream,
    from: FramesFromNode,
) -> ReceiverStream<Result<pb::StreamFrame, Status>> {
    let (response, stream) = mpsc::channel(MAX_BUFFERED_FRAMES);
    let EstablishedStream { up, down } = dialled;
    let downwards = async move {
        if forward_frames(from, &down).await.is_err() {
            // The node no longer reads, but frames that it has sent may still be in flight.
            std::future::pending::<()>().await;
        }
    };
    base::task::spawn("stream-relay", async move {
        // End an idle stream as soon as either side closes, without waiting for the next frame.
        tokio::select! {
            () = response.closed() => {}
            _ = forward_frames(up, &response) => {}
            () = downwards => {}
        }
    });
    ReceiverStream::new(stream)
}

/// Forwards frames until the source ends. Fails if the receiver is dropped.
async fn forward_frames(mut frames: FramesFromNode, to: &FramesToNode) -> Result<(), ()> {
    while let Some(frame) = frames.next().await {
        to.send(frame).await.map_err(|_| ())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::Ordering::Relaxed;
    use std::sync::atomic::{AtomicBool, AtomicUsize};

    use serde_json::json;
    use state::{Command, RaftEntryId, State, StoreTransactionOp};
    use tokio_util::sync::CancellationToken;

    use super::super::SessionHandle;
    use super::*;

    /// A relay that finds no session on any other master, and counts its calls.
    #[derive(Default)]
    struct FakeRelay(AtomicUsize);

    #[async_trait::async_trait]
    impl StreamRelay for FakeRelay {
        async fn open(&self, _: pb::StreamOpen) -> Result<Option<EstablishedStream>, StreamError> {
            self.0.fetch_add(1, Relaxed);
            Ok(None)
        }
    }

    /// Returns a session manager whose state has the Ready node `well` and the Unknown node `dead`.
    fn sessions() -> SessionManager {
        let mut state = State::default();
        for (name, ready) in [("well", "True"), ("dead", "Unknown")] {
            let node = json!({"metadata": {"name": name, "uid": name},
                "status": {"conditions": [{"type": "Ready", "status": ready}]}});
            let kind = objects::ServedKindSet::builtin().by_resource("", "nodes").expect("a kind");
            let put = control::object::record::put(kind, &node).expect("an object");
            let id = RaftEntryId { term: 1, index: state.revision() + 1 };
            state.apply(id, &Command { ops: vec![StoreTransactionOp::put(put)], ..Command::default() });
        }
        super::super::tests::sessions(state).0
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_without_a_session_is_waited_for_only_while_it_may_come_back() {
        for (node, again) in [("well", true), ("dead", false), ("none", false)] {
            let relay = Arc::new(FakeRelay::default());
            let streams = StreamDialer { sessions: sessions(), relay: relay.clone() };
            let response = streams.dial(pb::StreamOpen { node: node.into(), ..Default::default() }).await;
            let Err(StreamError::Unreachable(reason)) = response.map(drop) else { panic!("{node} was reached") };
            assert!(
                reason.starts_with(&format!("node {node} cannot be reached: it is connected to no master")),
                "{reason}"
            );
            assert_eq!(relay.0.load(Relaxed) > 1, again, "{node}");
        }
    }

    /// Gives the node `well` a session, and returns the messages to it.
    fn connect_node(sessions: &SessionManager) -> mpsc::Receiver<Result<pb::MasterMessage, Status>> {
        let (down, requested) = tokio::sync::mpsc::channel(1);
        let last_heartbeat = tokio::sync::watch::Sender::new(tokio::time::Instant::now());
        let ended = CancellationToken::new();
        let connected =
            SessionHandle { serial: 1, down, ended, round_trip_us: 0, extra_interval_seconds: 0, last_heartbeat };
        sessions.connected().insert("well".into(), connected);
        requested
    }

    #[tokio::test(start_paused = true)]
    async fn the_pending_streams_of_users_leave_capacity_for_webhooks() {
        let streams = StreamDialer { sessions: sessions(), relay: Arc::new(FakeRelay::default()) };
        let _requested = connect_node(&streams.sessions);
        let is_overloaded = async |user: &str| {
            let open = pb::StreamOpen { node: "well".into(), user: user.into(), ..Default::default() };
            matches!(streams.dial(open).await, Err(StreamError::Overloaded(_)))
        };

        let flood = (0..MAX_PENDING_STREAMS_PER_NODE).map(|_| is_overloaded("tenant"));
        let mut flood = std::pin::pin!(futures::future::join_all(flood));
        assert!(tokio::time::timeout(Duration::from_secs(1), &mut flood).await.is_err());
        assert!(is_overloaded("tenant").await);
        assert!(!is_overloaded("system:apiserver:hook.shop.svc").await);
    }

    #[tokio::test(start_paused = true)]
    async fn the_pending_streams_of_nodes_leave_capacity_for_users() {
        let streams = StreamDialer { sessions: sessions(), relay: Arc::new(FakeRelay::default()) };
        let _requested = connect_node(&streams.sessions);
        let is_overloaded = async |probe_report: bool| {
            let open = pb::StreamOpen { node: "well".into(), probe_report, ..Default::default() };
            matches!(streams.dial(open).await, Err(StreamError::Overloaded(_)))
        };

        let flood = (0..MAX_PENDING_STREAMS_PER_NODE).map(|_| is_overloaded(true));
        let mut flood = std::pin::pin!(futures::future::join_all(flood));
        assert!(tokio::time::timeout(Duration::from_secs(1), &mut flood).await.is_err());
        assert!(is_overloaded(true).await);
        assert!(!is_overloaded(false).await);
    }

    #[tokio::test(start_paused = true)]
    async fn no_stream_is_requested_from_a_connected_node_without_heartbeats() {
        let sessions = sessions();
        let mut requested = connect_node(&sessions);
        sessions.0.deps.heartbeats.record("well", MAX_HEARTBEAT_AGE + Duration::from_secs(1));
        let streams = StreamDialer { sessions, relay: Arc::new(FakeRelay::default()) };
        let response = streams.dial(pb::StreamOpen { node: "well".into(), ..Default::default() }).await;
        let Err(StreamError::Unreachable(reason)) = response.map(drop) else { panic!("it was reached") };
        assert_eq!(reason, "node well cannot be reached: it has sent no heartbeat for 4 s");
        assert!(requested.try_recv().is_err());
    }

    /// A relay that waits for a dead master.
    struct SilentRelay;

    #[async_trait::async_trait]
    impl StreamRelay for SilentRelay {
        async fn open(&self, _: pb::StreamOpen) -> Result<Option<EstablishedStream>, StreamError> {
            std::future::pending().await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_follows_a_node_that_leaves_a_dead_master() {
        let streams = StreamDialer { sessions: sessions(), relay: Arc::new(SilentRelay) };
        let mut dial = std::pin::pin!(streams.dial(pb::StreamOpen { node: "well".into(), ..Default::default() }));
        assert!(tokio::time::timeout(Duration::from_secs(3), &mut dial).await.is_err());

        let mut requested = connect_node(&streams.sessions);
        assert!(tokio::time::timeout(2 * RECONNECT_POLL_INTERVAL, &mut dial).await.is_err());
        assert!(requested.try_recv().is_ok());
    }

    /// Sets a flag when it is dropped, to show that a stream has ended.
    struct DropFlag(Arc<AtomicBool>);

    impl Drop for DropFlag {
        fn drop(&mut self) {
            self.0.store(true, Relaxed);
        }
    }

    #[tokio::test]
    async fn a_relayed_stream_that_is_quiet_ends_with_its_reader() {
        let ended = Arc::new(AtomicBool::new(false));
        let quiet = DropFlag(ended.clone());
        let frames = futures::stream::once(async move {
            let _quiet = quiet;
            std::future::pending().await
        });
        let stream = EstablishedStream { up: frames.boxed(), down: mpsc::channel(1).0 };
        drop(forward_to_master(stream, futures::stream::pending().boxed()));
        while !ended.load(Relaxed) {
            tokio::task::yield_now().await;
        }
    }

    #[test]
    fn an_abandoned_stream_request_is_removed() {
        let pending = PendingStreams::default();
        pending.0.lock().insert("1".into(), ("n1".into(), oneshot::channel().0));
        drop(PendingStreamGuard { pending: &pending, id: "1" });
        assert!(pending.0.lock().is_empty());
    }
}
