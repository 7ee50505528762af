//! The sessions of this master's nodes: ordered assignments down, heartbeats and writes up, streams on request.
//!
//! ```text
//! Hello ─▶ certificate = Node object? ─▶ read index ─▶ Welcome, full assignment ─┬─ changes of the node's pods ─▶ down
//!                                                                               ├─ heartbeats ─▶ Heard, grants
//!                                                                               ├─ writes ─▶ proposals ─▶ results
//!                                                                               └─ stream requests ─▶ node dials back
//! ```
//!
//! Not here: who may connect (`rpc::tls` and the caller prove the certificate), what becomes of silent nodes (`leader`).
//!
//! **Invariant:** a full assignment is sent only from a state confirmed by a read index that began after the session
//! opened; messages go down in the order of their revisions.

mod assignment;
mod budget;
mod feed;
mod links;
mod mirrors;
mod node_fit;
mod ownership;
mod pings;
mod rates;
mod streams;
#[cfg(test)]
mod tests;
mod usage;
mod writes;

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use control::seal::Sealer;
use control::{Context, Seeds, nodelife};
use futures::stream::{BoxStream, FuturesUnordered, PollNext};
use futures::{FutureExt as _, Stream, StreamExt};
use replica::Replica;
use replica::watch::Filter;
use rpc::pb;
use rpc::pb::master_message::Message as Down;
use rpc::pb::node_message::Message as Up;
use state::{Key, Revision, State};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use crate::fence::Epochs;
use crate::leader::Heard;
use assignment::Assigned;
use feed::AssignmentFeed;
use ownership::Admission;

pub use control::admission::nodes::CERTIFICATE;
pub use ownership::OtherMasters;
pub(crate) use rates::WriteClass;
pub use streams::{Dialled, NodeStreams, Relay, Uplink, relayed};
pub use writes::new_node;

/// Messages waiting for a slow node; beyond it the session waits, and the next difference is larger instead.
const DOWN_MAX: usize = 64;
/// Writes of one node under way at once; one more is answered 429 and made again by the node.
const WRITES_MAX: usize = 64;
/// Grants of one node that wait for a quorum; further heartbeats get none.
const GRANTS_MAX: usize = 8;
/// A session without a heartbeat for so long is closed.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// The id of a kubelet process is stored on its Node.
const MAX_INSTANCE_BYTES: usize = 64;
/// Kubelets of earlier builds keep enforcing a lease after it was removed from the pod, so they get one that never expires.
const UNLIMITED_LEASE: Duration = Duration::from_secs(u32::MAX as u64);

/// Before a registration that found no leader is made again.
const REGISTER_PAUSE: Duration = Duration::from_secs(1);

/// The messages of a session for its node.
pub type MasterMessages = BoxStream<'static, Result<pb::MasterMessage, Status>>;

/// What sessions are given.
pub struct Parts {
    pub replica: Replica,
    pub heard: Heard,
    pub cluster_id: String,
    pub epoch: u64,
    /// API addresses (host:port) of all masters.
    pub masters: watch::Receiver<Vec<String>>,
    /// What nodes trust, and which certificates they shall have.
    pub trust: watch::Receiver<pb::Trust>,
    pub now: Arc<dyn Fn() -> jiff::Timestamp + Send + Sync>,
    pub seeds: Arc<Seeds>,
    /// Opens the Secrets that assignments carry.
    pub sealer: Arc<dyn Sealer>,
    /// What proves our epoch, and judges what others show; none: nothing is proved (a simulation has no certificates).
    pub epochs: Option<Epochs>,
    /// `None` in a simulation, whose nodes name no machine.
    pub other_masters: Option<OtherMasters>,
    pub shutdown: CancellationToken,
}

/// The nodes connected to this master. Cheap to clone.
#[derive(Clone)]
pub struct Sessions(Arc<Inner>);

struct Inner {
    parts: Parts,
    connected: Mutex<BTreeMap<String, Connected>>,
    waiting: streams::Waiting,
    pings: pings::PendingPings,
    claims: ownership::PendingClaims,
    /// The round trip between the masters.
    master_round_trip: Mutex<Duration>,
    usages: usage::Held,
    traffic: usage::Held,
    dismissal: Mutex<CancellationToken>,
    serial: AtomicU64,
    writing: tokio::sync::Semaphore,
    rates: rates::WriteRates,
}

/// One node's session, as others on this master reach it.
#[derive(Clone)]
struct Connected {
    serial: u64,
    down: mpsc::Sender<Result<pb::MasterMessage, Status>>,
    /// Ends the session when the node opened a newer one.
    ended: CancellationToken,
    /// False for kubelets of earlier builds.
    can_ping: bool,
    last_heartbeat: watch::Sender<tokio::time::Instant>,
    /// As the node measures it, in microseconds; 0: not known.
    round_trip_us: u32,
}

impl Sessions {
    pub fn new(parts: Parts) -> Self {
        Self(Arc::new(Inner {
            dismissal: Mutex::new(parts.shutdown.child_token()),
            parts,
            traffic: usage::Held::default(),
            connected: Mutex::default(),
            waiting: streams::Waiting::default(),
            pings: pings::PendingPings::default(),
            claims: ownership::PendingClaims::default(),
            master_round_trip: Mutex::default(),
            usages: usage::Held::default(),
            serial: AtomicU64::new(1),
            writing: tokio::sync::Semaphore::new(writes::AT_ONCE),
            rates: rates::WriteRates::default(),
        }))
    }

    /// The names of the connected nodes.
    pub fn nodes(&self) -> Vec<String> {
        self.connected().keys().cloned().collect()
    }

    /// The names of the connected nodes, each with its round trip in microseconds; 0: not known.
    pub fn round_trips_us(&self) -> Vec<(String, u32)> {
        self.connected().iter().map(|(name, node)| (name.clone(), node.round_trip_us)).collect()
    }

    /// Ends every session: each node dials the next master.
    pub fn end_all(&self) {
        let mut dismissal = self.0.dismissal.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(&mut *dismissal, self.0.parts.shutdown.child_token()).cancel();
    }

    /// Cancelled when the nodes are sent to another master, or this one stops.
    pub fn dismissal(&self) -> CancellationToken {
        self.0.dismissal.lock().unwrap_or_else(PoisonError::into_inner).child_token()
    }

    fn connected(&self) -> MutexGuard<'_, BTreeMap<String, Connected>> {
        self.0.connected.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn replica(&self) -> &Replica {
        &self.0.parts.replica
    }

    fn root(&self) -> Arc<State> {
        self.replica().root()
    }

    fn now(&self) -> jiff::Timestamp {
        (self.0.parts.now)()
    }

    fn uid(&self) -> String {
        self.context().uid()
    }

    pub(crate) fn context(&self) -> Context {
        Context::new(self.now(), self.0.parts.seeds.draw(), Arc::default())
    }

    /// Opens a session for the node that the caller's certificate names.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` when the certificate is not of the present Node, `UNAVAILABLE` while there is no leader.
    pub async fn open<S>(&self, name: String, uid: String, mut up: S) -> Result<MasterMessages, Status>
    where
        S: Stream<Item = Result<pb::NodeMessage, Status>> + Send + Unpin + 'static,
    {
        let first = tokio::time::timeout(SILENCE_MAX, up.next())
            .await
            .map_err(|_| Status::deadline_exceeded("no Hello came"))?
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
        rpc::version::check(&format!("node {name}"), hello.wire_version, hello.wire_needs)
            .map_err(Status::failed_precondition)?;
        if let Some(epochs) = &self.0.parts.epochs {
            epochs.shown(&hello.epoch_proof);
        }
        if hello.epoch > self.0.parts.epoch {
            return Err(Status::failed_precondition(format!(
                "the node follows epoch {}, this master is of epoch {}: it belongs to a state that was recovered from",
                hello.epoch, self.0.parts.epoch
            )));
        }
        let mut root = self.replica().read().await.map_err(|error| Status::unavailable(error.to_string()))?;
        check_node(&root, &name, &uid)?;
        if !self.try_charge(&name, WriteClass::Session, 0) {
            return Err(Status::resource_exhausted(format!("node {name} opens sessions too often")));
        }

        let (down, stream) = mpsc::channel(DOWN_MAX);
        let admission = match &hello.machine {
            Some(claim) => self.admit(&root, &name, claim, &hello).await?,
            None => Admission::Admitted(None),
        };
        let machine = match admission {
            Admission::Admitted(machine) => machine,
            Admission::Rejected(rejection) => {
                let message = pb::MasterMessage { message: Some(Down::Rejection(rejection)) };
                down.try_send(Ok(message)).map_err(|error| Status::internal(error.to_string()))?;
                return Ok(ReceiverStream::new(stream).boxed());
            }
        };
        if !ownership::is_holder(&root, &name, machine.as_deref()) {
            // The machine was recorded just now.
            root = self.replica().read().await.map_err(|error| Status::unavailable(error.to_string()))?;
            if !ownership::is_holder(&root, &name, machine.as_deref()) {
                return Err(Status::unavailable(format!("another machine has claimed node {name} meanwhile")));
            }
        }
        let connected = Connected {
            serial: self.0.serial.fetch_add(1, Ordering::Relaxed),
            down: down.clone(),
            ended: self.dismissal(),
            can_ping: !hello.instance.is_empty(),
            last_heartbeat: watch::Sender::new(tokio::time::Instant::now()),
            round_trip_us: 0,
        };
        if let Some(older) = self.connected().insert(name.clone(), connected.clone()) {
            older.ended.cancel();
        }
        let (assignments, assignment_stream) = mpsc::channel(1);
        let sessions = self.clone();
        tokio::spawn(async move {
            tracing::info!(node = name, "session opened");
            let instance = hello.instance.clone();
            let session = Session {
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
            let run = AssertUnwindSafe(session.run(root, hello, up, assignments)).catch_unwind();
            let why = run.await.unwrap_or_else(|_| count_panic(&name));
            let mut map = sessions.connected();
            if map.get(&name).is_some_and(|present| present.serial == connected.serial) {
                map.remove(&name);
            }
            drop(map);
            tracing::info!(node = name, %why, "session closed");
        });
        let assignments = ReceiverStream::new(assignment_stream)
            .map(|assignment| Ok(pb::MasterMessage { message: Some(Down::Assignment(assignment)) }));
        // All other messages overtake assignments, which can be long.
        let first = |(): &mut ()| PollNext::Left;
        Ok(futures::stream::select_with_strategy(ReceiverStream::new(stream), assignments, first).boxed())
    }
}

/// Runs `work` for one item. After a panic it returns `None`, and the session goes on without that result.
fn contain<T>(item: &dyn std::fmt::Display, work: impl FnOnce() -> T) -> Option<T> {
    std::panic::catch_unwind(AssertUnwindSafe(work)).map_err(|_| count_panic(item)).ok()
}

/// Logs and counts a contained panic, and returns the text for the node.
fn count_panic(item: &dyn std::fmt::Display) -> String {
    tracing::error!(%item, "contained a panic in a node session");
    metrics::counter!("hactl_panics_total", "component" => "session").increment(1);
    "internal error; see the master's log".to_owned()
}

/// The certificate is of the Node as it is now.
///
/// # Errors
/// `PERMISSION_DENIED` when it was deleted, `UNAVAILABLE` while there is nothing to tell by.
pub fn check_node(root: &State, name: &str, uid: &str) -> Result<(), Status> {
    match root.get(&Key::node(name)) {
        Some(record) if record.header.uid == uid => Ok(()),
        Some(_) => Err(Status::permission_denied(format!(
            "node {name} is another machine now; join again under another --node-name"
        ))),
        // The first machine's node can connect before its Node exists.
        None if crate::records::is_cluster_being_created(root) => {
            Err(Status::unavailable("the cluster is being made; try again"))
        }
        None => Err(Status::permission_denied(format!(
            "node {name} was deleted; run `hactl cluster leave` there, which keeps volume data, then join again"
        ))),
    }
}

/// The Node records the restart of a kubelet process that may be newer than the one of this session.
struct SupersededSession;

/// The loop of one session.
struct Session<'a> {
    sessions: &'a Sessions,
    name: &'a str,
    uid: &'a str,
    /// Identifies the kubelet process. Empty for kubelets of earlier builds.
    instance: &'a str,
    /// The value of the Node's machine annotation that this session depends on.
    machine: Option<&'a str>,
    last_heartbeat: &'a watch::Sender<tokio::time::Instant>,
    serial: u64,
    down: &'a mpsc::Sender<Result<pb::MasterMessage, Status>>,
    ended: &'a CancellationToken,
}

impl Session<'_> {
    /// Runs until the node or this master ends it; says why.
    async fn run<S>(
        &self,
        root: Arc<State>,
        hello: pb::Hello,
        mut up: S,
        assignments: mpsc::Sender<pb::Assignment>,
    ) -> String
    where
        S: Stream<Item = Result<pb::NodeMessage, Status>> + Send + Unpin,
    {
        let parts = &self.sessions.0.parts;
        let mut masters = parts.masters.clone();
        let mut trust = parts.trust.clone();
        let mut assigned = Assigned::new(Some(parts.sealer.clone()));
        assigned.reported_labels = node_fit::reported_labels(self.name, &hello.node_json);
        let own = Filter::resource("", "nodes").named(self.name);
        let mut node_changes = signals(self.sessions.replica(), own, root.revision());
        let node = root.get(&Key::node(self.name));
        let earlier_restart = node.and_then(|node| nodelife::restarting_instance(node)).map(str::to_owned);
        let welcome = pb::Welcome {
            epoch: parts.epoch,
            cluster_id: parts.cluster_id.clone(),
            pod_cidr: assignment::pod_cidr(&root, self.name),
            epoch_proof: parts.epochs.as_ref().map(Epochs::proof).unwrap_or_default().into(),
            wire_version: rpc::version::WIRE,
            wire_needs: rpc::version::OLDEST,
        };
        let addresses = pb::Masters { api_addresses: masters.borrow_and_update().clone() };
        let trusted = trust.borrow_and_update().clone();
        for message in [Down::Welcome(welcome), Down::Masters(addresses), Down::Trust(trusted)] {
            if !self.send(message).await {
                return "the node went away".into();
            }
        }
        let feed = AssignmentFeed {
            sessions: self.sessions.clone(),
            node: self.name.to_owned(),
            assigned,
            accepts_parts: hello.accepts_parts,
            down: assignments,
        };
        let mut feed = AbortOnDropHandle::new(tokio::spawn(feed.run(root)));
        parts.heard.heard(self.name, Duration::ZERO);
        let mut node_json = hello.node_json;
        let order = tokio::sync::Mutex::new(());
        let mut writes = FuturesUnordered::new();
        let mut grants = FuturesUnordered::new();
        let mut restart_writes = FuturesUnordered::new();
        let registration = pb::Write { id: 0, write: Some(pb::write::Write::NodeStatus(node_json.clone())) };
        writes.push(self.write(&order, registration));

        let silence = tokio::time::sleep(SILENCE_MAX);
        tokio::pin!(silence);
        let (mut register_at, mut registration_error) = (None, String::new());
        let mut was_marked_unknown = false;
        loop {
            tokio::select! {
                () = self.ended.cancelled() => return "replaced by a newer session, or shutting down".into(),
                () = &mut silence => return format!("no heartbeat for {} s", SILENCE_MAX.as_secs()),
                message = up.next() => {
                    let message = match message {
                        None => return "the node closed it".into(),
                        Some(Err(status)) => return status.message().to_owned(),
                        Some(Ok(message)) => message,
                    };
                    match message.message {
                        Some(Up::Heartbeat(beat)) => {
                            silence.as_mut().reset(tokio::time::Instant::now() + SILENCE_MAX);
                            self.last_heartbeat.send_replace(tokio::time::Instant::now());
                            if beat.wants_grant && grants.len() < GRANTS_MAX {
                                grants.push(self.grant(beat));
                            }
                            if let Some(connected) = self.sessions.connected().get_mut(self.name) {
                                connected.round_trip_us = beat.round_trip_us;
                            }
                            parts.heard.heard(self.name, Duration::ZERO);
                            // An open session is no sign of life: that of a machine without power stays open until it times out.
                            if std::mem::take(&mut was_marked_unknown) {
                                register_at = Some(tokio::time::Instant::now());
                            }
                            let Ok(restart_write) = self.restart_command(&beat, earlier_restart.as_deref()) else {
                                return "another kubelet process announced a restart".into();
                            };
                            let restart_pending = beat.restarting && restart_write.is_some();
                            if let Some(command) = restart_write.filter(|_| restart_writes.is_empty()) {
                                restart_writes.push(self.sessions.replica().propose(command));
                            }
                            if !self.send(Down::HeartbeatAck(pb::HeartbeatAck { sequence: beat.sequence, restart_pending })).await {
                                return "the node went away".into();
                            }
                        }
                        Some(Up::Write(write)) if writes.len() >= WRITES_MAX => {
                            let busy = pb::WriteResult { id: write.id, code: 429, message: "too many writes under way".into() };
                            if !self.send(Down::WriteResult(busy)).await {
                                return "the node went away".into();
                            }
                        }
                        Some(Up::Write(write)) => {
                            if let Some(pb::write::Write::NodeStatus(json)) = &write.write {
                                node_json.clone_from(json);
                            }
                            writes.push(self.write(&order, write));
                        }
                        Some(Up::Usage(usage)) => self.sessions.keep_usage(self.name, self.uid, usage),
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
                Some(grant) = grants.next() => {
                    if let Some(grant) = grant && !self.send(Down::Grant(grant)).await {
                        return "the node went away".into();
                    }
                }
                Some((result, is_node_status)) = writes.next() => {
                    // Id 0 is this master's own: the registration.
                    let code = result.code;
                    if result.id == 0 && code >= 400 && result.message != registration_error {
                        tracing::warn!(node = self.name, code, message = result.message, "registration refused");
                        registration_error.clone_from(&result.message);
                    }
                    // No leader, a conflict, or the store is full: nobody else would ask again.
                    if (is_node_status && code == 409) || (result.id == 0 && matches!(code, 429 | 503 | 507)) {
                        register_at = Some(tokio::time::Instant::now() + REGISTER_PAUSE);
                    }
                    if result.id != 0 && !self.send(Down::WriteResult(result)).await {
                        return "the node went away".into();
                    }
                }
                () = due(register_at) => {
                    register_at = None;
                    let again = pb::Write { id: 0, write: Some(pb::write::Write::NodeStatus(node_json.clone())) };
                    writes.push(self.write(&order, again));
                }
                Some(()) = node_changes.next() => {
                    let root = self.sessions.root();
                    if let Err(refused) = check_node(&root, self.name, self.uid) {
                        // Not awaited for long: the channel's end tells the node as well.
                        let _ = self.down.try_send(Err(refused.clone()));
                        return refused.message().to_owned();
                    }
                    if !ownership::is_holder(&root, self.name, self.machine) {
                        return "the Node names another machine or address now".into();
                    }
                    was_marked_unknown |= is_unknown(&root, self.name);
                }
                ended = &mut feed => return match ended {
                    Err(error) if error.is_panic() => count_panic(&self.name),
                    _ => "the node takes no assignments".into(),
                },
                changed = trust.changed() => {
                    if changed.is_err() {
                        return "shutting down".into();
                    }
                    let trusted = trust.borrow_and_update().clone();
                    if !self.send(Down::Trust(trusted)).await {
                        return "the node went away".into();
                    }
                }
                changed = masters.changed() => {
                    if changed.is_err() {
                        return "shutting down".into();
                    }
                    let addresses = pb::Masters { api_addresses: masters.borrow_and_update().clone() };
                    if !self.send(Down::Masters(addresses)).await {
                        return "the node went away".into();
                    }
                }
            }
        }
    }

    /// Reports of the Node keep their order: an older one that is tried again would overwrite the newer.
    /// Also returns whether the write was such a report.
    async fn write(&self, order: &tokio::sync::Mutex<()>, write: pb::Write) -> (pb::WriteResult, bool) {
        let is_node_status = matches!(write.write, Some(pb::write::Write::NodeStatus(_)));
        let _turn = if is_node_status { Some(order.lock().await) } else { None };
        (self.sessions.write(self.name, self.uid, write).await, is_node_status)
    }

    /// Returns the command that records the restart which this heartbeat announces, or that removes the record of an earlier
    /// process. Only `earlier_restart`, the record at the start of this session, is ever removed, so that a delayed heartbeat
    /// cannot hide an extended lease from the leader.
    fn restart_command(
        &self,
        heartbeat: &pb::Heartbeat,
        earlier_restart: Option<&str>,
    ) -> Result<Option<state::Command>, SupersededSession> {
        let (state, key) = (self.sessions.root(), Key::node(self.name));
        let Some(node) = state.get(&key).filter(|node| node.header.uid == self.uid) else { return Ok(None) };
        let instance = match nodelife::restarting_instance(node) {
            Some(recorded) if recorded == self.instance => return Ok(None),
            Some(recorded) if Some(recorded) != earlier_restart => return Err(SupersededSession),
            _ if heartbeat.restarting && state.version() >= control::grants::OPT_IN_VERSION => Some(self.instance),
            Some(_) if !heartbeat.holds_extended_lease => None,
            _ => return Ok(None),
        };
        let cx = self.sessions.context();
        let command = nodelife::record_restart(&key, node, instance, &cx);
        Ok(command.map(|command| state::Command { time_ms: cx.now_ms(), system: true, ..command }))
    }

    /// `None` without a quorum: the node's next heartbeat asks again.
    async fn grant(&self, heartbeat: pb::Heartbeat) -> Option<pb::Grant> {
        let root = self.sessions.replica().read().await.ok()?;
        check_node(&root, self.name, self.uid).ok()?;
        if !ownership::is_holder(&root, self.name, self.machine) {
            return None;
        }
        let mut leases = Vec::from_iter(control::grants::granted(&root, self.name));
        if self.instance.is_empty() {
            let pods = root.on_node(self.name).filter_map(|key| root.get(key));
            let unfenced = pods.filter(|pod| control::emit::field(pod, "grant-seconds").is_empty());
            leases.extend(unfenced.map(|pod| (pod.header.uid.as_str(), UNLIMITED_LEASE)));
        }
        let is_extended = heartbeat.restarting
            && nodelife::restarting_instance(root.get(&Key::node(self.name))?) == Some(self.instance);
        Some(pb::Grant {
            sequence: heartbeat.sequence,
            pods: leases
                .iter()
                .map(|(uid, lasts)| pb::PodGrant { uid: (*uid).to_owned(), seconds: lasts.as_secs() })
                .collect(),
            extension_seconds: if is_extended { nodelife::RESTART_GRACE.as_secs() } else { 0 },
        })
    }

    /// False when the session is over: a node that takes no messages for so long is as silent as one that sends none, and
    /// must not keep the session from seeing that another took its place.
    async fn send(&self, message: Down) -> bool {
        let message = Ok(pb::MasterMessage { message: Some(message) });
        tokio::select! {
            () = self.ended.cancelled() => false,
            sent = self.down.send_timeout(message, SILENCE_MAX) => sent.is_ok(),
        }
    }
}

/// Waits until the time, or for ever without one.
async fn due(at: Option<tokio::time::Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}

/// Whether the Node's readiness is Unknown.
fn is_unknown(root: &State, name: &str) -> bool {
    root.get(&Key::node(name))
        .is_some_and(|record| record.header.fields.get("ready").is_some_and(|ready| ready == "unknown"))
}

/// Whether a node without a session is one that was there a moment ago.
fn may_come_back(root: &State, name: &str) -> bool {
    root.get(&Key::node(name)).is_some() && !is_unknown(root, name)
}

/// One signal per batch of events. A watcher that compaction overtook signals too and goes on from the newest root: the
/// session compares whole roots, so nothing is missed.
fn signals(replica: &Replica, filter: Filter, after: Revision) -> BoxStream<'static, ()> {
    let (watcher, replica) = (replica.watch(filter.clone(), after), replica.clone());
    futures::stream::unfold((watcher, replica, filter), |(mut watcher, replica, filter)| async move {
        if watcher.next().await.is_err() {
            watcher = replica.watch(filter.clone(), replica.root().revision());
        }
        Some(((), (watcher, replica, filter)))
    })
    .boxed()
}
