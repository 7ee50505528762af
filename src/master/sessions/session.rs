//! One node's session, from its Welcome to its end.
//!
//! **Invariant:** a handler of the message loop waits only for room in the queue to the node. Writes and lease renewals
//! run beside the loop, so they never delay a heartbeat.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use base::task;
use bytes::Bytes;
use control::failover::{health, timing};
use control::object::header::NodeHeader;
use control::object::reserved;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, FuturesUnordered};
use replica::watch::WatchFilter;
use rpc::pb;
use rpc::pb::master_message::Message as Down;
use rpc::pb::node_message::Message as Up;
use state::resource::NODES;
use state::{Key, State};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinError;
use tokio::time::{Instant, Sleep};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::assignment::AssignmentTracker;
use super::balance::Connection;
use super::feed::AssignmentFeed;
use super::writes::QuotaTier;
use super::{
    HEARTBEAT_TIMEOUT, SessionHandle, SessionManager, change_signals, check_node, is_unknown, node_fit, ownership,
    sleep_until_some,
};
use crate::leader::overload::{MIN_MEASURED_NODES, extra_interval_seconds};

/// Maximum number of in-flight writes of one node. Further writes get a 429 response, and the node retries them.
const MAX_INFLIGHT_WRITES: usize = 64;
/// Maximum number of one node's fencing lease renewals that wait for a quorum. Further heartbeats renew nothing.
const MAX_PENDING_LEASE_RENEWALS: usize = 8;
/// Minimum interval between two heartbeats of one node that count towards the master's delay.
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// Delay before a node registration is retried when there was no leader.
const REGISTER_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The write ID of a node registration, which this master issues itself.
const REGISTRATION_ID: u64 = 0;

/// The messages that a node sends after its Hello.
type NodeMessages = BoxStream<'static, Result<pb::NodeMessage, Status>>;

/// The reason why a session ends.
#[derive(Debug, thiserror::Error)]
enum CloseReason {
    #[error("replaced by a newer session, or shutting down")]
    Cancelled,
    #[error("shutting down")]
    Shutdown,
    #[error("no heartbeat for {} s", .0.as_secs())]
    HeartbeatTimeout(Duration),
    #[error("the node closed it")]
    ClosedByNode,
    #[error("the node disconnected")]
    Disconnected,
    #[error("the node is not reading assignments")]
    NotReading,
    #[error("an unexpected message")]
    UnexpectedMessage,
    /// The Node records the restart of a kubelet process that may be newer.
    #[error("another kubelet process announced a restart")]
    Superseded,
    #[error("the Node names another machine or address now")]
    OtherMachine,
    /// The stream failed, or the Node was deleted or replaced.
    #[error("{}", .0.message())]
    Status(Status),
    #[error("internal error; see the master's log")]
    Panicked,
}

/// The part of a session that its message loop shares with the writes and lease renewals in flight.
pub(super) struct Session {
    /// The manager in whose table the session is.
    pub sessions: SessionManager,
    /// The name of the Node.
    pub name: String,
    /// The UID of the Node.
    pub uid: String,
    /// Identifies the kubelet process.
    pub instance: String,
    /// The value of the Node's machine annotation that this session depends on.
    pub machine: Option<String>,
    /// A copy of the session's entry in the manager's table.
    pub handle: SessionHandle,
    /// The time from the start of the session to the registration of its node.
    pub registration_delay: Duration,
    /// Held during each update of the Node's status.
    pub node_status_order: tokio::sync::Mutex<()>,
}

impl Session {
    /// Runs the session until the node or this master ends it, and then removes it from the manager's table. `state`
    /// must be confirmed by a read index.
    pub async fn run(
        self,
        state: Arc<State>,
        hello: pb::Hello,
        up: NodeMessages,
        assignments: mpsc::Sender<pb::Assignment>,
    ) {
        tracing::info!(node = self.name, "session opened");
        let serving = async {
            let mut message_loop = MessageLoop::start(&self, state, hello, assignments).await?;
            message_loop.run(up).await
        };
        let Err(reason) = task::catch_panic("session", &self.name, serving).await.unwrap_or(Err(CloseReason::Panicked));

        self.deregister();
        tracing::info!(node = self.name, %reason, "session closed");
    }

    /// Removes the session from the manager's table, unless a newer one has replaced it.
    fn deregister(&self) {
        let mut connected = self.sessions.connected();
        if connected.get(&self.name).is_some_and(|current| current.serial == self.handle.serial) {
            connected.remove(&self.name);
        }
    }

    /// Records a heartbeat, and how much longer than the session's shortest round trip its last one took. Returns
    /// its acknowledgement.
    fn record_heartbeat(&self, heartbeat: &pb::Heartbeat, shortest_round_trip_us: &mut u32) -> pb::HeartbeatAck {
        let previous = self.handle.last_heartbeat.send_replace(Instant::now());
        let extra_seconds = announced_seconds(heartbeat);
        let extra_interval = Duration::from_secs(extra_seconds.into());
        let heartbeats = &self.sessions.0.deps.heartbeats;
        heartbeats.record_extended(&self.name, extra_interval);
        if let Some(paths) = heartbeat.paths.as_ref().filter(|paths| !paths.faults.is_empty()) {
            heartbeats.reachability().record_paths(&self.name, paths, extra_interval, &self.sessions.state());
        }

        let overload = self.sessions.overload();
        let round_trip_us = heartbeat.round_trip_us;
        if round_trip_us != 0 && previous.elapsed() >= MIN_SAMPLE_INTERVAL {
            *shortest_round_trip_us = round_trip_us.min(*shortest_round_trip_us);
            overload.record_round_trip(Duration::from_micros((round_trip_us - *shortest_round_trip_us).into()));
        }

        let mut connected = self.sessions.connected();
        if let Some(own) = connected.get_mut(&self.name) {
            own.round_trip_us = round_trip_us;
            own.extra_interval_seconds = extra_seconds;
        }
        let nodes = connected.len();
        drop(connected);

        pb::HeartbeatAck {
            sequence: heartbeat.sequence,
            time_ms: self.sessions.now().as_millisecond(),
            restart_pending: false,
            // If this master fails, the leader waits for its nodes only if they are many.
            is_overloaded: nodes >= MIN_MEASURED_NODES as usize && overload.is_overloaded(),
            extra_interval_seconds: extra_interval_seconds(nodes),
        }
    }

    /// Performs a node's write, and also returns whether it was a Node status update. Those are serialized, because a
    /// retried older one would overwrite a newer one.
    async fn write(&self, write: pb::Write) -> (pb::WriteResult, bool) {
        let is_node_status = matches!(write.write, Some(pb::write::Write::NodeStatus(_)));
        let _turn = if is_node_status { Some(self.node_status_order.lock().await) } else { None };
        (self.sessions.write_off_session(&self.name, &self.uid, write).await, is_node_status)
    }

    /// Returns the intent to record the restart which this heartbeat announces, or to remove the record of an earlier
    /// process. Only `earlier_restart`, the record at the start of this session, is ever removed, so that a delayed
    /// heartbeat cannot hide an extended lease from the leader.
    fn restart_intent(
        &self,
        heartbeat: &pb::Heartbeat,
        earlier_restart: Option<&str>,
    ) -> Result<Option<control::WriteBatch>, CloseReason> {
        let state = self.sessions.state();
        let key = Key::node(&self.name);
        let Some(node) = state.get(&key).filter(|node| node.header.uid == self.uid) else { return Ok(None) };
        let instance = match NodeHeader::new(node).restarting_instance() {
            Some(recorded) if recorded == self.instance => return Ok(None),
            Some(recorded) if Some(recorded) != earlier_restart => return Err(CloseReason::Superseded),
            _ if heartbeat.restarting => Some(self.instance.as_str()),
            Some(_) if !heartbeat.holds_extended_lease => None,
            _ => return Ok(None),
        };

        let cx = self.sessions.context();
        Ok(health::record_restart(&key, node, instance, &cx).unwrap_or_else(|error| {
            tracing::warn!(node = self.name, %error, "failed to record the node's restart");
            None
        }))
    }

    /// Writes the result of [`Self::restart_intent`]. After an error or a conflict, the next heartbeat retries.
    async fn write_restart(&self, intent: control::WriteBatch) {
        if let Err(error) = self.sessions.write_for_node(intent, QuotaTier::Reserve).await {
            tracing::debug!(node = self.name, %error, "failed to update the node's restart annotation");
        }
    }

    /// Renews the fencing leases of the node's pods after a read index. Returns `None` without a quorum; the node's
    /// next heartbeat retries.
    async fn renew_fencing_leases(&self, heartbeat: pb::Heartbeat) -> Option<pb::Grant> {
        let state = self.sessions.replica().read().await.ok()?;
        check_node(&state, &self.name, &self.uid).ok()?;
        if !ownership::is_holder(&state, &self.name, self.machine.as_deref()) {
            return None;
        }

        let leases = Vec::from_iter(control::failover::fence::lease::leases_for_node(&state, &self.name));
        let is_extended = heartbeat.restarting
            && NodeHeader::new(state.get(&Key::node(&self.name))?).restarting_instance()
                == Some(self.instance.as_str());
        Some(pb::Grant {
            sequence: heartbeat.sequence,
            pods: leases
                .iter()
                .map(|(uid, duration)| pb::PodGrant { uid: (*uid).to_owned(), seconds: duration.as_secs() })
                .collect(),
            extension_seconds: if is_extended { timing::RESTART_GRACE.as_secs() } else { 0 },
        })
    }

    /// Sends the current settings and registry logins.
    async fn send_settings(&self, settings: &mut crate::settings::Receiver) -> Result<(), CloseReason> {
        let cluster = settings.borrow_and_update().clone();
        let keys = &self.sessions.0.deps.encryptor;
        let registries = crate::settings::registries::for_nodes(&cluster, &self.sessions.state(), keys.as_ref());
        if registries.as_ref().is_some_and(|registries| !registries.logins.is_empty()) {
            self.sessions.auditor().record_reads([reserved::REGISTRY_LOGINS.key()]);
        }
        let values = cluster.for_nodes().into_iter().collect();
        self.send(Down::Settings(pb::ClusterSettings { values, registries })).await
    }

    /// Sends a message to the node, and fails if the session has ended. A node that does not read times out
    /// like one that sends no heartbeats, so that it cannot keep a superseded session alive.
    async fn send(&self, message: Down) -> Result<(), CloseReason> {
        let message = Ok(pb::MasterMessage { message: Some(message) });
        tokio::select! {
            () = self.handle.ended.cancelled() => Err(CloseReason::Disconnected),
            sent = self.handle.down.send_timeout(message, HEARTBEAT_TIMEOUT) => {
                sent.map_err(|_| CloseReason::Disconnected)
            }
        }
    }
}

/// The event sources and the state of a session's message loop.
struct MessageLoop<'a> {
    session: &'a Session,

    masters: watch::Receiver<Vec<String>>,
    trust: watch::Receiver<pb::Trust>,
    settings: crate::settings::Receiver,
    login_changes: BoxStream<'static, ()>,
    node_changes: BoxStream<'static, ()>,
    feed: AbortOnDropHandle<Option<()>>,
    connection: Connection,
    heartbeat_timeout: Pin<Box<Sleep>>,
    writes: FuturesUnordered<BoxFuture<'a, (pb::WriteResult, bool)>>,
    lease_renewals: FuturesUnordered<BoxFuture<'a, Option<pb::Grant>>>,
    restart_writes: FuturesUnordered<BoxFuture<'a, ()>>,

    /// The node's latest report of its Node, which a registration writes.
    node_json: Bytes,
    /// When the registration is repeated.
    register_at: Option<Instant>,
    /// A node that has resumed or may be cut off is registered at its first heartbeat after this time.
    deferred_until: Option<Instant>,
    /// The last rejection of a registration that was logged.
    registration_error: String,
    /// Whether the Node has been Unknown since the last heartbeat.
    was_marked_unknown: bool,
    /// The kubelet process whose restart the Node recorded when the session started.
    earlier_restart: Option<String>,
    shortest_round_trip_us: u32,
}

impl<'a> MessageLoop<'a> {
    /// Sends the node the masters' addresses, the CA bundles and the settings, and then starts its assignments.
    async fn start(
        session: &'a Session,
        state: Arc<State>,
        hello: pb::Hello,
        assignments: mpsc::Sender<pb::Assignment>,
    ) -> Result<Self, CloseReason> {
        let deps = &session.sessions.0.deps;
        let own_node = WatchFilter::resource(NODES).named(&session.name);
        let node_changes = change_signals(&deps.replica, own_node, state.revision());
        let node = state.get(&Key::node(&session.name));
        let earlier_restart = node.and_then(|node| NodeHeader::new(node).restarting_instance()).map(str::to_owned);

        let mut masters = deps.masters.clone();
        let mut trust = deps.trust.clone();
        session.send(masters_message(&mut masters)).await?;
        session.send(trust_message(&mut trust)).await?;
        let mut settings = deps.cluster_settings.subscribe();
        let logins = WatchFilter::object(&reserved::REGISTRY_LOGINS.key());
        let login_changes = change_signals(&deps.replica, logins, state.revision());
        session.send_settings(&mut settings).await?;

        let mut tracker = AssignmentTracker::new(Some(deps.encryptor.clone()));
        tracker.reported_labels = node_fit::reported_labels(&session.name, &hello.node_json);
        let kind = if hello.resume.is_some() { "resumed" } else { "full" };
        metrics::counter!("hactl_node_connects_total", "stream" => "session", "sync" => kind).increment(1);
        let cached = hello.resume.unwrap_or_default().objects;
        tracker.cached = cached.into_iter().take(rpc::resume::MAX_FINGERPRINTS).collect();
        let feed = AssignmentFeed {
            sessions: session.sessions.clone(),
            node: session.name.clone(),
            uid: session.uid.clone(),
            tracker,
            down: assignments,
        };
        let feed = AbortOnDropHandle::new(task::spawn("assignment-feed", feed.run(state)));

        Ok(Self {
            session,
            masters,
            trust,
            settings,
            login_changes,
            node_changes,
            feed,
            connection: session.sessions.0.movable_sessions.register(),
            heartbeat_timeout: Box::pin(tokio::time::sleep(HEARTBEAT_TIMEOUT)),
            writes: FuturesUnordered::new(),
            lease_renewals: FuturesUnordered::new(),
            restart_writes: FuturesUnordered::new(),
            node_json: hello.node_json,
            register_at: None,
            deferred_until: None,
            registration_error: String::new(),
            was_marked_unknown: false,
            earlier_restart,
            shortest_round_trip_us: u32::MAX,
        })
    }

    /// Registers the node, and handles events until one of them ends the session.
    async fn run(&mut self, mut up: NodeMessages) -> Result<Infallible, CloseReason> {
        let may_be_cut_off = self.may_be_cut_off();
        if !may_be_cut_off {
            self.session.sessions.0.deps.heartbeats.record(&self.session.name, Duration::ZERO);
        }
        if self.session.registration_delay.is_zero() && !may_be_cut_off {
            self.register();
        } else {
            self.deferred_until = Some(Instant::now() + self.session.registration_delay);
        }

        loop {
            tokio::select! {
                () = self.session.handle.ended.cancelled() => return Err(CloseReason::Cancelled),
                () = &mut self.heartbeat_timeout => self.on_heartbeat_timeout()?,
                message = up.next() => self.on_message(message).await?,
                Some(()) = self.restart_writes.next() => {}
                Some(leases) = self.lease_renewals.next() => self.on_lease_renewal(leases).await?,
                Some((result, is_status)) = self.writes.next() => self.on_write_result(result, is_status).await?,
                () = sleep_until_some(self.register_at) => self.register(),
                Some(()) = self.node_changes.next() => self.on_node_change()?,
                Some(address) = self.connection.redirects.recv() => self.session.send(Down::Redirect(address)).await?,
                result = &mut self.feed => return Err(Self::on_feed_end(result)),
                changed = self.trust.changed() => self.on_trust_change(changed).await?,
                Ok(()) = self.settings.changed() => self.session.send_settings(&mut self.settings).await?,
                Some(()) = self.login_changes.next() => self.session.send_settings(&mut self.settings).await?,
                changed = self.masters.changed() => self.on_masters_change(changed).await?,
            }
        }
    }

    /// Returns whether the node's Hello is no proof of its return. A machine that receives nothing can send a Hello,
    /// but no heartbeat.
    fn may_be_cut_off(&self) -> bool {
        let state = self.session.sessions.state();
        let Some(node) = state.get(&Key::node(&self.session.name)) else { return false };
        let verdict = health::Verdict::of(node);
        NodeHeader::new(node).is_unknown() && (verdict.health == health::Health::Down || verdict.is_unsteady)
    }

    /// Starts to write the node's latest report of its Node.
    fn register(&mut self) {
        self.register_at = None;
        let status = pb::write::Write::NodeStatus(self.node_json.clone());
        let write = pb::Write { id: REGISTRATION_ID, write: Some(status) };
        self.writes.push(Box::pin(self.session.write(write)));
    }

    fn on_heartbeat_timeout(&mut self) -> Result<(), CloseReason> {
        let silence = self.session.handle.last_heartbeat.borrow().elapsed();
        if silence > timing::MAX_GRACE_EXTENSION || !self.session.sessions.overload().is_overloaded() {
            return Err(CloseReason::HeartbeatTimeout(silence));
        }

        // A new session would cost an overloaded master a handshake and a full assignment.
        self.heartbeat_timeout.as_mut().reset(Instant::now() + HEARTBEAT_TIMEOUT);
        Ok(())
    }

    async fn on_message(&mut self, received: Option<Result<pb::NodeMessage, Status>>) -> Result<(), CloseReason> {
        let session = self.session;
        let received = received.ok_or(CloseReason::ClosedByNode)?.map_err(CloseReason::Status)?;
        match received.message {
            Some(Up::Heartbeat(heartbeat)) => self.on_heartbeat(heartbeat).await?,
            Some(Up::Write(write)) => self.on_write(write).await?,
            Some(Up::Usage(usage)) => session.sessions.record_usage(&session.name, &session.uid, usage),
            Some(Up::Ping(response)) => session.sessions.0.pings.complete(session.handle.serial, response),
            Some(Up::Hello(_)) | None => return Err(CloseReason::UnexpectedMessage),
        }
        Ok(())
    }

    async fn on_heartbeat(&mut self, heartbeat: pb::Heartbeat) -> Result<(), CloseReason> {
        let timeout = HEARTBEAT_TIMEOUT + Duration::from_secs(announced_seconds(&heartbeat).into());
        self.heartbeat_timeout.as_mut().reset(Instant::now() + timeout);
        let mut ack = self.session.record_heartbeat(&heartbeat, &mut self.shortest_round_trip_us);

        if heartbeat.wants_grant && self.lease_renewals.len() < MAX_PENDING_LEASE_RENEWALS {
            self.lease_renewals.push(Box::pin(self.session.renew_fencing_leases(heartbeat.clone())));
        }

        // Only a heartbeat proves liveness: the session of a machine that lost power stays open until it times out.
        let is_due = self.deferred_until.take_if(|until| *until <= Instant::now()).is_some();
        if is_due || self.was_marked_unknown {
            self.was_marked_unknown = false;
            self.register_at = Some(Instant::now());
        }

        if let Some(intent) = self.session.restart_intent(&heartbeat, self.earlier_restart.as_deref())? {
            ack.restart_pending = heartbeat.restarting;
            if self.restart_writes.is_empty() {
                self.restart_writes.push(Box::pin(self.session.write_restart(intent)));
            }
        }
        self.session.send(Down::HeartbeatAck(ack)).await
    }

    async fn on_write(&mut self, write: pb::Write) -> Result<(), CloseReason> {
        if self.writes.len() >= MAX_INFLIGHT_WRITES {
            let busy = pb::WriteResult { id: write.id, code: 429, message: "too many writes in flight".into() };
            return self.session.send(Down::WriteResult(busy)).await;
        }

        if let Some(pb::write::Write::NodeStatus(json)) = &write.write {
            self.node_json.clone_from(json);
        }
        self.writes.push(Box::pin(self.session.write(write)));
        Ok(())
    }

    async fn on_lease_renewal(&mut self, leases: Option<pb::Grant>) -> Result<(), CloseReason> {
        let Some(leases) = leases else { return Ok(()) };
        self.session.send(Down::Grant(leases)).await
    }

    async fn on_write_result(&mut self, result: pb::WriteResult, is_node_status: bool) -> Result<(), CloseReason> {
        let is_registration = result.id == REGISTRATION_ID;
        let code = result.code;

        // Retry after a conflict, without a leader, or when the store is full, because the node would not.
        if (is_node_status && code == 409) || (is_registration && matches!(code, 429 | 503 | 507)) {
            self.register_at = Some(Instant::now() + REGISTER_RETRY_DELAY);
        }
        if !is_registration {
            return self.session.send(Down::WriteResult(result)).await;
        }

        if code >= 400 && result.message != self.registration_error {
            tracing::warn!(node = self.session.name, code, message = result.message, "node registration rejected");
            self.registration_error = result.message;
        }
        Ok(())
    }

    fn on_node_change(&mut self) -> Result<(), CloseReason> {
        let session = self.session;
        let state = session.sessions.state();
        if let Err(rejected) = check_node(&state, &session.name, &session.uid) {
            // Best effort: closing the channel also informs the node.
            let _ = session.handle.down.try_send(Err(rejected.clone()));
            return Err(CloseReason::Status(rejected));
        }
        if !ownership::is_holder(&state, &session.name, session.machine.as_deref()) {
            return Err(CloseReason::OtherMachine);
        }

        self.was_marked_unknown |= is_unknown(&state, &session.name);
        Ok(())
    }

    fn on_feed_end(result: Result<Option<()>, JoinError>) -> CloseReason {
        match result {
            Err(error) if error.is_panic() => CloseReason::Panicked,
            _ => CloseReason::NotReading,
        }
    }

    async fn on_trust_change(&mut self, changed: Result<(), watch::error::RecvError>) -> Result<(), CloseReason> {
        changed.map_err(|_| CloseReason::Shutdown)?;
        self.session.send(trust_message(&mut self.trust)).await
    }

    async fn on_masters_change(&mut self, changed: Result<(), watch::error::RecvError>) -> Result<(), CloseReason> {
        changed.map_err(|_| CloseReason::Shutdown)?;
        self.session.send(masters_message(&mut self.masters)).await
    }
}

fn masters_message(masters: &mut watch::Receiver<Vec<String>>) -> Down {
    Down::Masters(pb::Masters { api_addresses: masters.borrow_and_update().clone() })
}

fn trust_message(trust: &mut watch::Receiver<pb::Trust>) -> Down {
    Down::Trust(trust.borrow_and_update().clone())
}

/// Returns by how many seconds a heartbeat lengthens the interval until the next one, within the limit.
fn announced_seconds(heartbeat: &pb::Heartbeat) -> u32 {
    heartbeat.extra_interval_seconds.min(rpc::MAX_EXTRA_HEARTBEAT_INTERVAL_SECONDS)
}
