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
mod audit;
pub(crate) mod balance;
mod budget;
mod conditions;
mod exec;
mod extended_resources;
mod feed;
mod holds;
mod images;
mod mirrors;
mod node_creation;
mod node_fit;
mod overlap;
mod ownership;
mod pings;
mod proofs;
mod rate_limits;
pub(crate) mod reports;
pub mod rollback;
mod session;
pub(crate) mod stream_relay;
mod streams;
mod survivors;
#[cfg(test)]
pub(crate) mod tests;
mod transitions;
mod usage;
pub(crate) mod volume_folders;
mod volumes;
mod writes;

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base::limit::{Limiter, Share};
use base::task;
use control::context::SecretEncryptor;
use control::object::header::NodeHeader;
use control::{ReconcileContext, SeedGenerator};
use futures::stream::{BoxStream, PollNext};
use futures::{Stream, StreamExt};
use parking_lot::{Mutex, MutexGuard};
use replica::Replica;
use replica::watch::WatchFilter;
use rpc::pb;
use rpc::pb::master_message::Message as Down;
use rpc::pb::node_message::Message as Up;
use state::{Key, Revision, State};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::leader::NodeHeartbeats;
use crate::leader::overload::OverloadMonitor;
use crate::pki::epoch_proof::EpochSigner;
use ownership::Decision;
use session::Session;

pub(crate) use audit::CallAuditor;
pub use control::admission::node_restriction::CERTIFICATE_ANNOTATION;
pub(crate) use node_creation::new_node_intent;
pub use node_creation::{NodeOrigin, new_node};
pub use ownership::OtherMasterClients;
pub(crate) use rate_limits::WriteClass;
pub use streams::{EstablishedStream, FramesFromNode, StreamDialer, StreamRelay, forward_to_master};
pub(crate) use writes::{QuotaTier, WriteRejection};

/// Maximum number of messages queued for a slow node. Beyond it the session waits, and the next assignment diff is
/// larger instead.
const MAX_QUEUED_MESSAGES: usize = 64;
/// Maximum number of assignments and writes of nodes that are ready to run at once. A heartbeat waits for no more.
const MAX_RUNNABLE_WORK: usize = 16;
/// The same limit for the full assignments of new sessions, each of which parses all pods of its node.
const MAX_RUNNABLE_FULL_ASSIGNMENTS: usize = 4;
/// For each session of this master, a node that resumes waits this long before it repeats its unchanged reports.
const REPEAT_DELAY_PER_SESSION_MS: usize = 10;
const MAX_REPEAT_DELAY_MS: usize = 60_000;
/// Time without a heartbeat after which a node session is closed, unless the master is overloaded.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length of a kubelet's process ID, in bytes. The ID is stored on its Node.
const MAX_INSTANCE_BYTES: usize = 64;

/// The stream of messages that a session sends to its node.
pub type MasterMessageStream = BoxStream<'static, Result<pb::MasterMessage, Status>>;

/// The dependencies of the node sessions on one master.
pub struct SessionDependencies {
    /// The replicated state from which assignments are read and to which node writes are proposed.
    pub replica: Replica,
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
    /// The cluster's settings, which nodes follow.
    pub cluster_settings: crate::settings::Channel,
    /// The wall clock.
    pub now: Arc<dyn Fn() -> jiff::Timestamp + Send + Sync>,
    /// The source of random seeds for generated names and UIDs.
    pub seeds: Arc<SeedGenerator>,
    /// The settings with which the nodes' writes are admitted.
    pub settings: watch::Receiver<Arc<control::Settings>>,
    /// The services that the write path calls.
    pub services: Arc<control::Services>,
    /// Decrypts the Secrets that assignments carry.
    pub encryptor: Arc<dyn SecretEncryptor>,
    /// Creates and verifies epoch proofs. `None` in a simulation, which has no certificates.
    pub epochs: Option<EpochSigner>,
    /// Access to the other masters, for detecting duplicate nodes. `None` in a simulation, whose nodes report no
    /// machine identity.
    pub other_masters: Option<OtherMasterClients>,
    /// Ends all sessions when it is cancelled.
    pub shutdown: CancellationToken,
}

/// The sessions of all nodes connected to this master. Cheap to clone. A handle can belong to one gRPC call, as whose
/// caller its reads and writes are audited.
#[derive(Clone)]
pub struct SessionManager(Arc<ManagerState>, CallAuditor);

base::thread_safe! {
    struct ManagerState {
        deps: SessionDependencies,
        connected: Mutex<BTreeMap<String, SessionHandle>>,
        movable_sessions: balance::Connections,
        movable_feeds: balance::Connections,
        pending_streams: streams::PendingStreams,
        pings: pings::PendingNodePings,
        claims: ownership::PendingNodeTakeovers,
        baseline: Mutex<Option<rollback::Baseline>>,
        writer_holds: Mutex<holds::HoldCache>,
        /// Held while an object is taken back from a node.
        adoption: tokio::sync::Mutex<()>,
        /// The round-trip time between the masters.
        master_round_trip: Mutex<Duration>,
        usages: usage::ReportCache,
        traffic: usage::ReportCache,
        disconnect: Mutex<CancellationToken>,
        next_serial: AtomicU64,
        write_permits: tokio::sync::Semaphore,
        /// The queue of writes and assignment changes; see [`yield_to_heartbeats`].
        turns: tokio::sync::Semaphore,
        /// A separate queue for full assignments, so that the nodes of a failed master do not delay those of this one.
        full_assignment_turns: tokio::sync::Semaphore,
        /// The writes that wait for admission webhooks, by node.
        webhook_waits: Limiter,
        /// The same writes, by `<node>/<namespace>`.
        namespace_webhook_waits: Limiter,
        /// The same writes, by namespace.
        total_webhook_waits: Limiter,
        rates: rate_limits::WriteLimiters,
    }
}

/// The handle through which other tasks on this master reach one node's session.
#[derive(Clone)]
struct SessionHandle {
    serial: u64,
    down: mpsc::Sender<Result<pb::MasterMessage, Status>>,
    /// Ends the session when the node opens a newer one.
    ended: CancellationToken,
    last_heartbeat: watch::Sender<tokio::time::Instant>,
    /// The round-trip time to this master as the node measures it, in microseconds; 0 if unknown.
    round_trip_us: u32,
    /// By how much the last heartbeat has lengthened the interval until the next one.
    extra_interval_seconds: u32,
}

impl SessionManager {
    /// Creates a session manager with no connected nodes.
    pub fn new(deps: SessionDependencies) -> Self {
        let state = ManagerState {
            disconnect: Mutex::new(deps.shutdown.child_token()),
            deps,
            traffic: usage::ReportCache::default(),
            connected: Mutex::default(),
            movable_sessions: balance::Connections::default(),
            movable_feeds: balance::Connections::default(),
            pending_streams: streams::PendingStreams::default(),
            pings: pings::PendingNodePings::default(),
            claims: ownership::PendingNodeTakeovers::default(),
            baseline: Mutex::default(),
            writer_holds: Mutex::default(),
            adoption: tokio::sync::Mutex::default(),
            master_round_trip: Mutex::default(),
            usages: usage::ReportCache::default(),
            next_serial: AtomicU64::new(1),
            write_permits: tokio::sync::Semaphore::new(writes::MAX_CONCURRENT_WRITES),
            turns: tokio::sync::Semaphore::new(MAX_RUNNABLE_WORK),
            full_assignment_turns: tokio::sync::Semaphore::new(MAX_RUNNABLE_FULL_ASSIGNMENTS),
            webhook_waits: Limiter::per_key(writes::MAX_WEBHOOK_WAITS_PER_NODE),
            namespace_webhook_waits: Limiter::per_key(writes::MAX_WEBHOOK_WAITS_PER_NAMESPACE),
            total_webhook_waits: Limiter::new(writes::MAX_WEBHOOK_WAITS, Share::Half),
            rates: rate_limits::WriteLimiters::default(),
        };
        Self(Arc::new(state), CallAuditor::default())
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

    /// Returns the connections of the proxies that follow this master's network feed.
    pub(crate) fn feeds(&self) -> &balance::Connections {
        &self.0.movable_feeds
    }

    /// Returns how long a new session's registration and other repeated reports can wait. A running kubelet sends every
    /// change as a write, so after a failover they would only delay the statuses of new pods.
    fn repeat_delay_ms(&self, state: &State, hello: &pb::Hello) -> u32 {
        let is_ready = state.get(&Key::node(&hello.node)).is_some_and(|node| NodeHeader::new(node).is_ready());
        if hello.resume.is_none() || hello.epoch != self.0.deps.epoch || !is_ready {
            return 0;
        }
        (self.connected().len() * REPEAT_DELAY_PER_SESSION_MS).min(MAX_REPEAT_DELAY_MS) as u32
    }

    fn connected(&self) -> MutexGuard<'_, BTreeMap<String, SessionHandle>> {
        self.0.connected.lock()
    }

    fn overload(&self) -> &OverloadMonitor {
        self.0.deps.heartbeats.overload()
    }

    fn replica(&self) -> &Replica {
        &self.0.deps.replica
    }

    fn state(&self) -> Arc<State> {
        self.replica().local_state()
    }

    async fn confirmed_state(&self) -> Result<Arc<State>, Status> {
        self.replica().read().await.map_err(|error| Status::unavailable(error.to_string()))
    }

    fn prover(&self, uid: &str) -> proofs::Prover {
        proofs::Prover { encryptor: self.0.deps.encryptor.clone(), uid: uid.to_owned() }
    }

    fn now(&self) -> jiff::Timestamp {
        (self.0.deps.now)()
    }

    fn uid(&self) -> String {
        self.context().uid()
    }

    pub(crate) fn context(&self) -> ReconcileContext {
        self.services().context(&self.state(), self.now(), self.0.deps.seeds.next_seed(), self.settings())
    }

    /// Returns the services that the write path calls.
    pub(crate) fn services(&self) -> &Arc<control::Services> {
        &self.0.deps.services
    }

    /// Returns the cluster settings that are in effect now.
    pub(crate) fn settings(&self) -> Arc<control::Settings> {
        self.0.deps.settings.borrow().clone()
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

        let mut state = self.confirmed_state().await?;
        if let Err(status) = check_node(&state, &name, &uid) {
            return Err(rpc::revocation::with_removal(status, self.record_rejected_node(&state, &name, &uid)));
        }
        if !self.try_charge(&name, WriteClass::Session, 0) {
            return Err(Status::resource_exhausted(format!("node {name} opens sessions too often")));
        }

        let (down, stream) = mpsc::channel(MAX_QUEUED_MESSAGES);
        let admission = match &hello.machine {
            Some(claim) => self.admit(&state, &name, claim, &hello).await?,
            None => Decision::Admitted(None),
        };
        let machine = match admission {
            Decision::Admitted(machine) => machine,
            Decision::Rejected(rejection) => {
                let message = pb::MasterMessage { message: Some(Down::Rejection(rejection)) };
                down.try_send(Ok(message)).map_err(|error| Status::internal(error.to_string()))?;
                return Ok(ReceiverStream::new(stream).boxed());
            }
        };
        if !ownership::is_holder(&state, &name, machine.as_deref()) {
            // The machine was recorded just now.
            state = self.confirmed_state().await?;
            if !ownership::is_holder(&state, &name, machine.as_deref()) {
                return Err(Status::unavailable(format!("another machine has claimed node {name} meanwhile")));
            }
        }

        let is_ahead = self.detect_rollback(&state, &hello).await?;
        let state = self.adopt_survivors(state, &hello).await?;

        let deps = &self.0.deps;
        let repeat_delay_ms = self.repeat_delay_ms(&state, &hello);
        let [pod_cidr, secondary_pod_cidr] = assignment::pod_cidrs(&state, &name);
        let welcome = pb::Welcome {
            epoch: deps.epoch,
            cluster_id: deps.cluster_id.clone(),
            pod_cidr,
            secondary_pod_cidr,
            epoch_proof: deps.epochs.as_ref().map(EpochSigner::proof).unwrap_or_default().into(),
            wire_version: rpc::version::WIRE,
            wire_needs: rpc::version::OLDEST,
            repeat_delay_ms,
        };
        // The Welcome must be the first message, and other tasks can send as soon as the session is in the table.
        let welcome = pb::MasterMessage { message: Some(Down::Welcome(welcome)) };
        down.try_send(Ok(welcome)).map_err(|error| Status::internal(error.to_string()))?;

        let connected = SessionHandle {
            serial: self.0.next_serial.fetch_add(1, Ordering::Relaxed),
            down: down.clone(),
            ended: self.disconnect_token(),
            last_heartbeat: watch::Sender::new(tokio::time::Instant::now()),
            round_trip_us: 0,
            extra_interval_seconds: 0,
        };
        if let Some(older) = self.connected().insert(name.clone(), connected.clone()) {
            older.ended.cancel();
        }

        let prover = self.prover(&uid);
        let (assignments, assignment_stream) = mpsc::channel(1);
        let session = Session {
            sessions: self.clone(),
            name,
            uid,
            instance: hello.instance.clone(),
            machine,
            handle: connected,
            registration_delay: Duration::from_millis(repeat_delay_ms.into()),
            node_status_order: tokio::sync::Mutex::default(),
        };
        task::spawn("node-session", session.run(state, hello, up.boxed(), assignments));

        let assignments = ReceiverStream::new(assignment_stream)
            .filter(move |_| std::future::ready(!is_ahead))
            .map(move |assignment| prover.add_proofs(assignment))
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
    std::panic::catch_unwind(AssertUnwindSafe(work)).map_err(|_| task::report_panic("session", &item.to_string())).ok()
}

/// Checks that the name and UID from a node certificate match the current Node.
///
/// # Errors
/// `PERMISSION_DENIED` if the Node was deleted or replaced, and `UNAVAILABLE` while the cluster is still being created.
pub fn check_node(state: &State, name: &str, uid: &str) -> Result<(), Status> {
    match state.get(&Key::node(name)) {
        Some(record) if record.header.uid == uid => Ok(()),
        Some(_) => Err(rpc::revocation::revoked(format!(
            "node {name} is another machine now; join again under another --node-name"
        ))),
        // The first machine's node can connect before its Node exists.
        None if crate::storage::records::is_cluster_being_created(state) => {
            Err(Status::unavailable("the cluster is being created; try again"))
        }
        None => Err(rpc::revocation::revoked(format!(
            "node {name} was deleted; run `hactl cluster leave` there, which keeps volume data, then join again"
        ))),
    }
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
fn change_signals(replica: &Replica, filter: WatchFilter, after: Revision) -> BoxStream<'static, ()> {
    let watcher = replica.watch(filter.clone(), after);
    let replica = replica.clone();
    futures::stream::unfold((watcher, replica, filter), |(mut watcher, replica, filter)| async move {
        if watcher.next().await.is_err() {
            watcher = replica.watch(filter.clone(), replica.local_state().revision());
        }
        Some(((), (watcher, replica, filter)))
    })
    .boxed()
}
