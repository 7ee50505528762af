//! Kubelet sessions on this master. The master sends ordered pod assignments and stream requests; the node sends
//! heartbeats and writes.
//!
//! ```text
//! Hello ─▶ certificate = Node object? ─▶ read index ─▶ Welcome, full assignment ─┬─ changes of the node's pods ─▶ node
//!                                                                               ├─ heartbeats ─▶ node health, fencing leases
//!                                                                               ├─ writes ─▶ proposals ─▶ results
//!                                                                               └─ stream requests ─▶ node dials back
//! ```
//!
//! `rpc::tls` and the caller verify the certificate, and the `leader` module handles unresponsive nodes.
//!
//! **Invariant:** a full assignment is sent only from a state confirmed by a read index that started after the session
//! opened. Messages are sent to the node in revision order.

mod assignment;
mod budget;
mod exec;
mod feed;
mod mirrors;
mod node_fit;
mod ownership;
mod pings;
mod rate_limits;
mod streams;
#[cfg(test)]
mod tests;
mod usage;
mod volumes;
mod writes;

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use control::node::node_health;
use control::object::encryption::SecretEncryptor;
use control::object::header::NodeHeader;
use control::{ReconcileContext, ReconcileRandomSeedGenerator};
use futures::stream::{BoxStream, FuturesUnordered, PollNext};
use futures::{FutureExt as _, Stream, StreamExt};
use parking_lot::{Mutex, MutexGuard};
use replica::ReplicatedStoreHandle;
use replica::watch::WatchFilter;
use rpc::pb;
use rpc::pb::master_message::Message as Down;
use rpc::pb::node_message::Message as Up;
use state::{Key, Revision, State};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use crate::leader::NodeHeartbeats;
use crate::leader::overload::{MAX_GRACE_EXTENSION, MIN_MEASURED_NODES, OverloadMonitor, extra_interval_seconds};
use crate::membership::epoch_proof::RecoveryEpochProofSigner;
use assignment::NodeObjectSyncTracker;
use feed::NodePodAssignmentFeed;
use ownership::NodeSessionAdmitDecision;

pub use control::admission::node_restriction::CERTIFICATE_ANNOTATION;
pub use ownership::OtherMasterClients;
pub(crate) use rate_limits::NodeWriteRateLimitClass;
pub use streams::{
    CrossMasterStreamRelay, EstablishedKubeletStream, FramesFromNode, LocalOrRelayedStreamDialer, forward_to_master,
};
pub use writes::new_node;
pub(crate) use writes::{KubeletWriteRejection, StoreSizeQuotaTier, new_node_intent};

/// Maximum number of messages queued for a slow node. Beyond it the session waits, and the next assignment diff is
/// larger instead.
const MAX_QUEUED_MESSAGES: usize = 64;
/// Maximum number of in-flight writes of one node. Further writes get a 429 response, and the node retries them.
const MAX_INFLIGHT_WRITES: usize = 64;
/// Maximum number of one node's fencing lease renewals that wait for a quorum. Further heartbeats renew nothing.
const MAX_PENDING_LEASE_RENEWALS: usize = 8;
/// Maximum number of assignments and writes of nodes that are ready to run at once. A heartbeat waits for no more.
const MAX_RUNNABLE_WORK: usize = 16;
/// The same limit for the full assignments of new sessions, each of which parses all pods of its node.
const MAX_RUNNABLE_FULL_ASSIGNMENTS: usize = 4;
/// Minimum interval between two heartbeats of one node that count towards the master's delay.
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// Time without a heartbeat after which a node session is closed, unless the master is overloaded.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length of a kubelet's process ID, in bytes. The ID is stored on its Node.
const MAX_INSTANCE_BYTES: usize = 64;

/// Delay before a node registration is retried when there was no leader.
const REGISTER_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The stream of messages that a session sends to its node.
pub type MasterMessageStream = BoxStream<'static, Result<pb::MasterMessage, Status>>;

/// The dependencies of the node sessions on one master.
pub struct NodeSessionDependencies {
    /// The replicated state from which assignments are read and to which node writes are proposed.
    pub replica: ReplicatedStoreHandle,
    /// The record of node heartbeats, which the sessions update.
    pub heartbeats: NodeHeartbeats,
    /// Unique ID of this cluster, sent to each node in the welcome message.
    pub cluster_id: String,
    /// The cluster epoch of this master. Nodes that know a higher one are rejected.
    pub epoch: u64,
    /// API addresses (`host:port`) of all masters.
    pub masters: watch::Receiver<Vec<String>>,
    /// The CA bundles that nodes must trust, and which certificates they must renew.
    pub trust: watch::Receiver<pb::Trust>,
    /// The wall clock.
    pub now: Arc<dyn Fn() -> jiff::Timestamp + Send + Sync>,
    /// The source of random seeds for generated names and UIDs.
    pub seeds: Arc<ReconcileRandomSeedGenerator>,
    /// The settings with which the nodes' writes are admitted.
    pub settings: Arc<control::ControllerAndAdmissionConfig>,
    /// Decrypts the Secrets that assignments carry.
    pub encryptor: Arc<dyn SecretEncryptor>,
    /// Creates and verifies epoch proofs. `None` in a simulation, which has no certificates.
    pub epochs: Option<RecoveryEpochProofSigner>,
    /// Access to the other masters, for detecting duplicate nodes. `None` in a simulation, whose nodes report no
    /// machine identity.
    pub other_masters: Option<OtherMasterClients>,
    /// Ends all sessions when it is cancelled.
    pub shutdown: CancellationToken,
}

/// The sessions of all nodes connected to this master. Cheap to clone.
#[derive(Clone)]
pub struct NodeSessionManager(Arc<NodeSessionManagerState>);

struct NodeSessionManagerState {
    deps: NodeSessionDependencies,
    connected: Mutex<BTreeMap<String, NodeSessionHandle>>,
    pending_streams: streams::PendingKubeletStreams,
    pings: pings::PendingNodePings,
    claims: ownership::PendingNodeTakeovers,
    /// The round-trip time between the masters.
    master_round_trip: Mutex<Duration>,
    usages: usage::NodeUsageReportCache,
    traffic: usage::NodeUsageReportCache,
    disconnect: Mutex<CancellationToken>,
    next_serial: AtomicU64,
    write_permits: tokio::sync::Semaphore,
    /// The queue of writes and assignment changes; see [`yield_to_heartbeats`].
    turns: tokio::sync::Semaphore,
    /// A separate queue for full assignments, so that the nodes of a failed master do not delay those of this one.
    full_assignment_turns: tokio::sync::Semaphore,
    /// The writes that wait for admission webhooks, by node.
    webhook_waits: apiserver::ConcurrencyPermitPool,
    /// The same writes, by `<node>/<namespace>`.
    namespace_webhook_waits: apiserver::ConcurrencyPermitPool,
    /// The same writes, by namespace.
    total_webhook_waits: crate::fair_share::FairShare,
    rates: rate_limits::NodeWriteRateLimiters,
}

/// The handle through which other tasks on this master reach one node's session.
#[derive(Clone)]
struct NodeSessionHandle {
    serial: u64,
    down: mpsc::Sender<Result<pb::MasterMessage, Status>>,
    /// Ends the session when the node opens a newer one.
    ended: CancellationToken,
    /// Whether the kubelet supports ping requests. Kubelets of earlier builds do not.
    can_ping: bool,
    last_heartbeat: watch::Sender<tokio::time::Instant>,
    /// The round-trip time to this master as the node measures it, in microseconds; 0 if unknown.
    round_trip_us: u32,
    /// By how much the last heartbeat has lengthened the interval until the next one.
    extra_interval_seconds: u32,
}

impl NodeSessionManager {
    /// Creates a session manager with no connected nodes.
    pub fn new(deps: NodeSessionDependencies) -> Self {
        Self(Arc::new(NodeSessionManagerState {
            disconnect: Mutex::new(deps.shutdown.child_token()),
            deps,
            traffic: usage::NodeUsageReportCache::default(),
            connected: Mutex::default(),
            pending_streams: streams::PendingKubeletStreams::default(),
            pings: pings::PendingNodePings::default(),
            claims: ownership::PendingNodeTakeovers::default(),
            master_round_trip: Mutex::default(),
            usages: usage::NodeUsageReportCache::default(),
            next_serial: AtomicU64::new(1),
            write_permits: tokio::sync::Semaphore::new(writes::MAX_CONCURRENT_WRITES),
            turns: tokio::sync::Semaphore::new(MAX_RUNNABLE_WORK),
            full_assignment_turns: tokio::sync::Semaphore::new(MAX_RUNNABLE_FULL_ASSIGNMENTS),
            webhook_waits: apiserver::ConcurrencyPermitPool::new(
                ("", usize::MAX),
                ("", writes::MAX_WEBHOOK_WAITS_PER_NODE),
            ),
            namespace_webhook_waits: apiserver::ConcurrencyPermitPool::new(
                ("", usize::MAX),
                ("", writes::MAX_WEBHOOK_WAITS_PER_NAMESPACE),
            ),
            total_webhook_waits: crate::fair_share::FairShare::new(writes::MAX_WEBHOOK_WAITS),
            rates: rate_limits::NodeWriteRateLimiters::default(),
        }))
    }

    /// Returns the names of the connected nodes.
    pub fn nodes(&self) -> Vec<String> {
        self.connected().keys().cloned().collect()
    }

    /// Returns the name of each connected node with its round-trip time in microseconds, which is 0 if unknown.
    pub fn round_trips_us(&self) -> Vec<(String, u32)> {
        self.connected().iter().map(|(name, node)| (name.clone(), node.round_trip_us)).collect()
    }

    /// Ends every session, so that each node connects to the next master.
    pub fn disconnect_all(&self) {
        let mut token = self.0.disconnect.lock();
        std::mem::replace(&mut *token, self.0.deps.shutdown.child_token()).cancel();
    }

    /// Returns a token that is cancelled when this master disconnects all nodes or stops.
    pub fn disconnect_token(&self) -> CancellationToken {
        self.0.disconnect.lock().child_token()
    }

    fn connected(&self) -> MutexGuard<'_, BTreeMap<String, NodeSessionHandle>> {
        self.0.connected.lock()
    }

    fn overload(&self) -> &OverloadMonitor {
        self.0.deps.heartbeats.overload()
    }

    fn replica(&self) -> &ReplicatedStoreHandle {
        &self.0.deps.replica
    }

    fn state(&self) -> Arc<State> {
        self.replica().local_state()
    }

    fn now(&self) -> jiff::Timestamp {
        (self.0.deps.now)()
    }

    fn uid(&self) -> String {
        self.context().uid()
    }

    pub(crate) fn context(&self) -> ReconcileContext {
        ReconcileContext::new(&self.state(), self.now(), self.0.deps.seeds.next_seed(), self.0.deps.settings.clone())
    }

    /// Opens a session for the node that the caller's certificate names.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` if the certificate does not belong to the current Node, and `UNAVAILABLE` while there is no
    /// leader.
    pub async fn open<S>(&self, name: String, uid: String, mut up: S) -> Result<MasterMessageStream, Status>
    where
        S: Stream<Item = Result<pb::NodeMessage, Status>> + Send + Unpin + 'static,
    {
        let first = tokio::time::timeout(HEARTBEAT_TIMEOUT, up.next())
            .await
            .map_err(|_| Status::deadline_exceeded("timed out waiting for Hello"))?
            .ok_or_else(|| Status::cancelled("closed before Hello"))??;
        let Some(Up::Hello(hello)) = first.message else {
            return Err(Status::invalid_argument("the first message must be Hello"));
        };
        if hello.node != name || hello.uid != uid {
            return Err(Status::permission_denied(format!(
                "Hello names node {}, the certificate node {name}",
                hello.node
            )));
        }
        if hello.instance.len() > MAX_INSTANCE_BYTES {
            return Err(Status::invalid_argument(format!("instance: must be at most {MAX_INSTANCE_BYTES} bytes")));
        }
        rpc::version::check(&format!("node {name}"), hello.wire_version, hello.wire_needs)?;
        if let Some(epochs) = &self.0.deps.epochs {
            epochs.observe(&hello.epoch_proof);
        }
        if hello.epoch > self.0.deps.epoch {
            return Err(Status::failed_precondition(format!(
                "the node follows epoch {}, but this master is in the superseded epoch {}",
                hello.epoch, self.0.deps.epoch
            )));
        }
        let mut state = self.replica().read().await.map_err(|error| Status::unavailable(error.to_string()))?;
        check_node(&state, &name, &uid)?;
        if !self.try_charge(&name, NodeWriteRateLimitClass::Session, 0) {
            return Err(Status::resource_exhausted(format!("node {name} opens sessions too often")));
        }

        let (down, stream) = mpsc::channel(MAX_QUEUED_MESSAGES);
        let admission = match &hello.machine {
            Some(claim) => self.admit(&state, &name, claim, &hello).await?,
            None => NodeSessionAdmitDecision::Admitted(None),
        };
        let machine = match admission {
            NodeSessionAdmitDecision::Admitted(machine) => machine,
            NodeSessionAdmitDecision::Rejected(rejection) => {
                let message = pb::MasterMessage { message: Some(Down::Rejection(rejection)) };
                down.try_send(Ok(message)).map_err(|error| Status::internal(error.to_string()))?;
                return Ok(ReceiverStream::new(stream).boxed());
            }
        };
        if !ownership::is_holder(&state, &name, machine.as_deref()) {
            // The machine was recorded just now.
            state = self.replica().read().await.map_err(|error| Status::unavailable(error.to_string()))?;
            if !ownership::is_holder(&state, &name, machine.as_deref()) {
                return Err(Status::unavailable(format!("another machine has claimed node {name} meanwhile")));
            }
        }
        let deps = &self.0.deps;
        let welcome = pb::Welcome {
            epoch: deps.epoch,
            cluster_id: deps.cluster_id.clone(),
            pod_cidr: assignment::pod_cidr(&state, &name),
            epoch_proof: deps.epochs.as_ref().map(RecoveryEpochProofSigner::proof).unwrap_or_default().into(),
            wire_version: rpc::version::WIRE,
            wire_needs: rpc::version::OLDEST,
        };
        // The Welcome must be the first message, and other tasks can send as soon as the session is in the table.
        let welcome = pb::MasterMessage { message: Some(Down::Welcome(welcome)) };
        down.try_send(Ok(welcome)).map_err(|error| Status::internal(error.to_string()))?;
        let connected = NodeSessionHandle {
            serial: self.0.next_serial.fetch_add(1, Ordering::Relaxed),
            down: down.clone(),
            ended: self.disconnect_token(),
            can_ping: !hello.instance.is_empty(),
            last_heartbeat: watch::Sender::new(tokio::time::Instant::now()),
            round_trip_us: 0,
            extra_interval_seconds: 0,
        };
        if let Some(older) = self.connected().insert(name.clone(), connected.clone()) {
            older.ended.cancel();
        }
        let (assignments, assignment_stream) = mpsc::channel(1);
        let sessions = self.clone();
        tokio::spawn(async move {
            tracing::info!(node = name, "session opened");
            let instance = hello.instance.clone();
            let session = NodeSessionLoop {
                sessions: &sessions,
                name: &name,
                uid: &uid,
                instance: &instance,
                machine: machine.as_deref(),
                last_heartbeat: &connected.last_heartbeat,
                serial: connected.serial,
                down: &connected.down,
                ended: &connected.ended,
            };
            let run = AssertUnwindSafe(session.run(state, hello, up, assignments)).catch_unwind();
            let reason = run.await.unwrap_or_else(|_| count_panic(&name));
            let mut map = sessions.connected();
            if map.get(&name).is_some_and(|current| current.serial == connected.serial) {
                map.remove(&name);
            }
            drop(map);
            tracing::info!(node = name, %reason, "session closed");
        });
        let assignments = ReceiverStream::new(assignment_stream)
            .map(|assignment| Ok(pb::MasterMessage { message: Some(Down::Assignment(assignment)) }));
        // All other messages take priority over assignments, which can be large.
        let first = |(): &mut ()| PollNext::Left;
        Ok(futures::stream::select_with_strategy(ReceiverStream::new(stream), assignments, first).boxed())
    }
}

/// Waits for a turn to compute an assignment or a write. Tokio has no priorities, so such work queues here instead of
/// in the runtime, where thousands of tasks would be ahead of every heartbeat and API request.
async fn yield_to_heartbeats(turns: &tokio::sync::Semaphore) {
    // The semaphore is never closed.
    let _turn = turns.acquire().await;
    tokio::task::yield_now().await;
}

/// Runs `work` for one item. Returns `None` after a panic, and the session continues without that result.
fn catch_panic<T>(item: &dyn std::fmt::Display, work: impl FnOnce() -> T) -> Option<T> {
    std::panic::catch_unwind(AssertUnwindSafe(work)).map_err(|_| count_panic(item)).ok()
}

/// Logs and counts a contained panic, and returns the text for the node.
fn count_panic(item: &dyn std::fmt::Display) -> String {
    tracing::error!(%item, "contained a panic in a node session");
    metrics::counter!("hactl_panics_total", "component" => "session").increment(1);
    "internal error; see the master's log".to_owned()
}

/// Checks that the name and UID from a node certificate match the current Node.
///
/// # Errors
/// `PERMISSION_DENIED` if the Node was deleted or replaced, and `UNAVAILABLE` while the cluster is still being created.
pub fn check_node(state: &State, name: &str, uid: &str) -> Result<(), Status> {
    match state.get(&Key::node(name)) {
        Some(record) if record.header.uid == uid => Ok(()),
        Some(_) => Err(Status::permission_denied(format!(
            "node {name} is another machine now; join again under another --node-name"
        ))),
        // The first machine's node can connect before its Node exists.
        None if crate::storage::records::is_cluster_being_created(state) => {
            Err(Status::unavailable("the cluster is being created; try again"))
        }
        None => Err(Status::permission_denied(format!(
            "node {name} was deleted; run `hactl cluster leave` there, which keeps volume data, then join again"
        ))),
    }
}

/// The error that ends a session because its Node records the restart of a kubelet process that may be newer.
struct SupersededNodeSessionError;

/// The state of the message loop of one node's session.
struct NodeSessionLoop<'a> {
    sessions: &'a NodeSessionManager,
    name: &'a str,
    uid: &'a str,
    /// Identifies the kubelet process.
    instance: &'a str,
    /// The value of the Node's machine annotation that this session depends on.
    machine: Option<&'a str>,
    last_heartbeat: &'a watch::Sender<tokio::time::Instant>,
    serial: u64,
    down: &'a mpsc::Sender<Result<pb::MasterMessage, Status>>,
    ended: &'a CancellationToken,
}

impl NodeSessionLoop<'_> {
    /// Runs the session until the node or this master ends it, and returns the reason.
    async fn run<S>(
        &self,
        state: Arc<State>,
        hello: pb::Hello,
        mut up: S,
        assignments: mpsc::Sender<pb::Assignment>,
    ) -> String
    where
        S: Stream<Item = Result<pb::NodeMessage, Status>> + Send + Unpin,
    {
        let deps = &self.sessions.0.deps;
        let mut masters = deps.masters.clone();
        let mut trust = deps.trust.clone();
        let mut assigned = NodeObjectSyncTracker::new(Some(deps.encryptor.clone()));
        assigned.reported_labels = node_fit::reported_labels(self.name, &hello.node_json);
        let own = WatchFilter::resource("", "nodes").named(self.name);
        let mut node_changes = change_signals(self.sessions.replica(), own, state.revision());
        let node = state.get(&Key::node(self.name));
        let earlier_restart = node.and_then(|node| NodeHeader::new(node).restarting_instance()).map(str::to_owned);
        let addresses = pb::Masters { api_addresses: masters.borrow_and_update().clone() };
        let trusted = trust.borrow_and_update().clone();
        for message in [Down::Masters(addresses), Down::Trust(trusted)] {
            if !self.send(message).await {
                return "the node disconnected".into();
            }
        }
        let feed = NodePodAssignmentFeed {
            sessions: self.sessions.clone(),
            node: self.name.to_owned(),
            tracker: assigned,
            accepts_parts: hello.accepts_parts,
            down: assignments,
        };
        let mut feed = AbortOnDropHandle::new(tokio::spawn(feed.run(state)));
        deps.heartbeats.record(self.name, Duration::ZERO);
        let mut node_json = hello.node_json;
        let order = tokio::sync::Mutex::new(());
        let mut writes = FuturesUnordered::new();
        let mut lease_renewals = FuturesUnordered::new();
        let mut restart_writes = FuturesUnordered::new();
        let registration = pb::Write { id: 0, write: Some(pb::write::Write::NodeStatus(node_json.clone())) };
        writes.push(self.write(&order, registration));

        let heartbeat_timeout = tokio::time::sleep(HEARTBEAT_TIMEOUT);
        tokio::pin!(heartbeat_timeout);
        let (mut register_at, mut registration_error) = (None, String::new());
        let mut was_marked_unknown = false;
        let mut shortest_round_trip_us = u32::MAX;
        loop {
            tokio::select! {
                () = self.ended.cancelled() => return "replaced by a newer session, or shutting down".into(),
                () = &mut heartbeat_timeout => {
                    // A new session would cost an overloaded master a handshake and a full assignment.
                    let silence = self.last_heartbeat.borrow().elapsed();
                    if silence > MAX_GRACE_EXTENSION || !self.sessions.overload().is_overloaded() {
                        return format!("no heartbeat for {} s", silence.as_secs());
                    }
                    heartbeat_timeout.as_mut().reset(tokio::time::Instant::now() + HEARTBEAT_TIMEOUT);
                }
                message = up.next() => {
                    let message = match message {
                        None => return "the node closed it".into(),
                        Some(Err(status)) => return status.message().to_owned(),
                        Some(Ok(message)) => message,
                    };
                    match message.message {
                        Some(Up::Heartbeat(heartbeat)) => {
                            let timeout = HEARTBEAT_TIMEOUT + Duration::from_secs(announced_seconds(&heartbeat).into());
                            heartbeat_timeout.as_mut().reset(tokio::time::Instant::now() + timeout);
                            let ack = self.record_heartbeat(&heartbeat, &mut shortest_round_trip_us);
                            if heartbeat.wants_grant && lease_renewals.len() < MAX_PENDING_LEASE_RENEWALS {
                                lease_renewals.push(self.renew_fencing_leases(heartbeat));
                            }
                            // Only a heartbeat proves liveness: the session of a machine that lost power stays open
                            // until it times out.
                            if std::mem::take(&mut was_marked_unknown) {
                                register_at = Some(tokio::time::Instant::now());
                            }
                            let Ok(restart_write) = self.restart_intent(&heartbeat, earlier_restart.as_deref()) else {
                                return "another kubelet process announced a restart".into();
                            };
                            let restart_pending = heartbeat.restarting && restart_write.is_some();
                            if let Some(intent) = restart_write.filter(|_| restart_writes.is_empty()) {
                                restart_writes.push(self.sessions.write_for_node(intent, StoreSizeQuotaTier::Reserve));
                            }
                            let ack = pb::HeartbeatAck { restart_pending, ..ack };
                            if !self.send(Down::HeartbeatAck(ack)).await {
                                return "the node disconnected".into();
                            }
                        }
                        Some(Up::Write(write)) if writes.len() >= MAX_INFLIGHT_WRITES => {
                            let busy = pb::WriteResult { id: write.id, code: 429, message: "too many writes in flight".into() };
                            if !self.send(Down::WriteResult(busy)).await {
                                return "the node disconnected".into();
                            }
                        }
                        Some(Up::Write(write)) => {
                            if let Some(pb::write::Write::NodeStatus(json)) = &write.write {
                                node_json.clone_from(json);
                            }
                            writes.push(self.write(&order, write));
                        }
                        Some(Up::Usage(usage)) => self.sessions.record_usage(self.name, self.uid, usage),
                        Some(Up::Ping(response)) => self.sessions.0.pings.complete(self.serial, response),
                        Some(Up::Hello(_)) | None => return "an unexpected message".into(),
                    }
                }
                Some(outcome) = restart_writes.next() => {
                    // After an error or a conflict, the next heartbeat retries.
                    if let Err(error) = outcome {
                        tracing::debug!(node = self.name, %error, "failed to update the node's restart annotation");
                    }
                }
                Some(lease) = lease_renewals.next() => {
                    if let Some(lease) = lease && !self.send(Down::Grant(lease)).await {
                        return "the node disconnected".into();
                    }
                }
                Some((result, is_node_status)) = writes.next() => {
                    // Write ID 0 is the node registration, which this master issues itself.
                    let code = result.code;
                    if result.id == 0 && code >= 400 && result.message != registration_error {
                        tracing::warn!(node = self.name, code, message = result.message, "node registration rejected");
                        registration_error.clone_from(&result.message);
                    }
                    // Retry after a conflict, without a leader, or when the store is full, because the node would not.
                    if (is_node_status && code == 409) || (result.id == 0 && matches!(code, 429 | 503 | 507)) {
                        register_at = Some(tokio::time::Instant::now() + REGISTER_RETRY_DELAY);
                    }
                    if result.id != 0 && !self.send(Down::WriteResult(result)).await {
                        return "the node disconnected".into();
                    }
                }
                () = sleep_until_some(register_at) => {
                    register_at = None;
                    let again = pb::Write { id: 0, write: Some(pb::write::Write::NodeStatus(node_json.clone())) };
                    writes.push(self.write(&order, again));
                }
                Some(()) = node_changes.next() => {
                    let state = self.sessions.state();
                    if let Err(rejected) = check_node(&state, self.name, self.uid) {
                        // Best effort: closing the channel also informs the node.
                        let _ = self.down.try_send(Err(rejected.clone()));
                        return rejected.message().to_owned();
                    }
                    if !ownership::is_holder(&state, self.name, self.machine) {
                        return "the Node names another machine or address now".into();
                    }
                    was_marked_unknown |= is_unknown(&state, self.name);
                }
                ended = &mut feed => return match ended {
                    Err(error) if error.is_panic() => count_panic(&self.name),
                    _ => "the node is not reading assignments".into(),
                },
                changed = trust.changed() => {
                    if changed.is_err() {
                        return "shutting down".into();
                    }
                    let trusted = trust.borrow_and_update().clone();
                    if !self.send(Down::Trust(trusted)).await {
                        return "the node disconnected".into();
                    }
                }
                changed = masters.changed() => {
                    if changed.is_err() {
                        return "shutting down".into();
                    }
                    let addresses = pb::Masters { api_addresses: masters.borrow_and_update().clone() };
                    if !self.send(Down::Masters(addresses)).await {
                        return "the node disconnected".into();
                    }
                }
            }
        }
    }

    /// Records a heartbeat, and how much longer than the session's shortest round trip its last one took. Returns
    /// its acknowledgement.
    fn record_heartbeat(&self, heartbeat: &pb::Heartbeat, shortest_round_trip_us: &mut u32) -> pb::HeartbeatAck {
        let previous = self.last_heartbeat.send_replace(tokio::time::Instant::now());
        let extra_seconds = announced_seconds(heartbeat);
        self.sessions.0.deps.heartbeats.record_extended(self.name, Duration::from_secs(extra_seconds.into()));
        let (overload, round_trip_us) = (self.sessions.overload(), heartbeat.round_trip_us);
        if round_trip_us != 0 && previous.elapsed() >= MIN_SAMPLE_INTERVAL {
            *shortest_round_trip_us = round_trip_us.min(*shortest_round_trip_us);
            overload.record_round_trip(Duration::from_micros((round_trip_us - *shortest_round_trip_us).into()));
        }
        let mut connected = self.sessions.connected();
        if let Some(own) = connected.get_mut(self.name) {
            (own.round_trip_us, own.extra_interval_seconds) = (round_trip_us, extra_seconds);
        }
        let nodes = connected.len();
        drop(connected);
        pb::HeartbeatAck {
            sequence: heartbeat.sequence,
            restart_pending: false,
            // If this master fails, the leader waits for its nodes only if they are many.
            is_overloaded: nodes >= MIN_MEASURED_NODES as usize && overload.is_overloaded(),
            extra_interval_seconds: extra_interval_seconds(nodes),
        }
    }

    /// Performs a node's write, and also returns whether it was a Node status update. Those are serialized, because a
    /// retried older one would overwrite a newer one.
    async fn write(&self, order: &tokio::sync::Mutex<()>, write: pb::Write) -> (pb::WriteResult, bool) {
        let is_node_status = matches!(write.write, Some(pb::write::Write::NodeStatus(_)));
        let _turn = if is_node_status { Some(order.lock().await) } else { None };
        (self.sessions.write_off_session(self.name, self.uid, write).await, is_node_status)
    }

    /// Returns the intent to record the restart which this heartbeat announces, or to remove the record of an earlier
    /// process. Only `earlier_restart`, the record at the start of this session, is ever removed, so that a delayed
    /// heartbeat cannot hide an extended lease from the leader.
    fn restart_intent(
        &self,
        heartbeat: &pb::Heartbeat,
        earlier_restart: Option<&str>,
    ) -> Result<Option<control::PreAdmissionWriteBatch>, SupersededNodeSessionError> {
        let (state, key) = (self.sessions.state(), Key::node(self.name));
        let Some(node) = state.get(&key).filter(|node| node.header.uid == self.uid) else { return Ok(None) };
        let instance = match NodeHeader::new(node).restarting_instance() {
            Some(recorded) if recorded == self.instance => return Ok(None),
            Some(recorded) if Some(recorded) != earlier_restart => return Err(SupersededNodeSessionError),
            _ if heartbeat.restarting => Some(self.instance),
            Some(_) if !heartbeat.holds_extended_lease => None,
            _ => return Ok(None),
        };
        let cx = self.sessions.context();
        Ok(node_health::record_restart(&key, node, instance, &cx).unwrap_or_else(|error| {
            tracing::warn!(node = self.name, %error, "failed to record the node's restart");
            None
        }))
    }

    /// Renews the fencing leases of the node's pods after a read index. Returns `None` without a quorum; the node's
    /// next heartbeat retries.
    async fn renew_fencing_leases(&self, heartbeat: pb::Heartbeat) -> Option<pb::Grant> {
        let state = self.sessions.replica().read().await.ok()?;
        check_node(&state, self.name, self.uid).ok()?;
        if !ownership::is_holder(&state, self.name, self.machine) {
            return None;
        }
        let leases = Vec::from_iter(control::node::fencing_lease::leases_for_node(&state, self.name));
        let is_extended = heartbeat.restarting
            && NodeHeader::new(state.get(&Key::node(self.name))?).restarting_instance() == Some(self.instance);
        Some(pb::Grant {
            sequence: heartbeat.sequence,
            pods: leases
                .iter()
                .map(|(uid, duration)| pb::PodGrant { uid: (*uid).to_owned(), seconds: duration.as_secs() })
                .collect(),
            extension_seconds: if is_extended { node_health::RESTART_GRACE.as_secs() } else { 0 },
        })
    }

    /// Sends a message to the node, and returns `false` if the session has ended. A node that does not read times out
    /// like one that sends no heartbeats, so that it cannot keep a superseded session alive.
    async fn send(&self, message: Down) -> bool {
        let message = Ok(pb::MasterMessage { message: Some(message) });
        tokio::select! {
            () = self.ended.cancelled() => false,
            sent = self.down.send_timeout(message, HEARTBEAT_TIMEOUT) => sent.is_ok(),
        }
    }
}

/// Returns by how many seconds a heartbeat lengthens the interval until the next one, within the limit.
fn announced_seconds(heartbeat: &pb::Heartbeat) -> u32 {
    heartbeat.extra_interval_seconds.min(rpc::MAX_EXTRA_HEARTBEAT_INTERVAL_SECONDS)
}

/// Sleeps until `at`, or forever if it is `None`.
async fn sleep_until_some(at: Option<tokio::time::Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}

/// Returns whether the Node's Ready condition is Unknown.
fn is_unknown(state: &State, name: &str) -> bool {
    state.get(&Key::node(name)).is_some_and(|record| NodeHeader::new(record).is_unknown())
}

/// Returns whether a node without a session may reconnect soon: its Node exists and is not Unknown.
fn may_reconnect(state: &State, name: &str) -> bool {
    state.get(&Key::node(name)).is_some() && !is_unknown(state, name)
}

/// Returns a stream with one signal per batch of matching events. A watch that falls behind compaction also signals and
/// restarts at the newest state; the session compares whole states, so nothing is missed.
fn change_signals(replica: &ReplicatedStoreHandle, filter: WatchFilter, after: Revision) -> BoxStream<'static, ()> {
    let (watcher, replica) = (replica.watch(filter.clone(), after), replica.clone());
    futures::stream::unfold((watcher, replica, filter), |(mut watcher, replica, filter)| async move {
        if watcher.next().await.is_err() {
            watcher = replica.watch(filter.clone(), replica.local_state().revision());
        }
        Some(((), (watcher, replica, filter)))
    })
    .boxed()
}
