//! The kubelet's session with a master. It receives assignments, sends heartbeats and writes, and fails over to another
//! master.
//!
//! ```text
//!   connect ─► Hello ─► Welcome ─► { heartbeats · outbox · assignments } ─► broken ─► next master
//! ```
//! The pod manager applies the assignments, and `streams` uses a separate connection. **Invariants:** an unacknowledged
//! write is retried in the next session unless a newer one has replaced it. Pods keep running without a master.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use base::backoff::Backoff;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use rpc::pb;
use rpc::pb::master_message::Message as Down;
use rpc::pb::node_message::Message as Up;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::client::outbox::{KubeletStatusUpdateQueue, OutboxEntry, StatusUpdateDedupKey};
use crate::client::restart_announcement::KubeletPlannedRestartNotifier;
use crate::client::uplink::{IncomingMasterMessages, MasterConnectError, MasterConnector};
use crate::fencing::lease::FencingLeaseManager;
use crate::node::host::KubeletHostInterface;
use crate::node::ownership::MachineClaimOnNodeName;
use crate::store::KubeletStateStore;
use crate::streams::{self, KubeletStreamingServer};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The heartbeat interval while a restart waits for its acknowledgement.
const ANNOUNCEMENT_HEARTBEAT: Duration = Duration::from_millis(50);
/// Maximum number of ping requests in flight. Further ones get no response, and the master asks other nodes.
const MAX_PINGS: usize = 64;
/// The session is closed if the master sends nothing, not even heartbeat acknowledgements, for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// Replaces [`IDLE_TIMEOUT`] while the master says that it is overloaded. A new session would add to the masters' load.
const OVERLOADED_IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Heartbeats stop if the pod manager accepts no assignment for this long, so that the node does not stay Ready.
const POD_MANAGER_TIMEOUT: Duration = Duration::from_secs(20);
/// A heartbeat's round trip is not measured if the session has read nothing for longer than this meanwhile.
const MAX_UNREAD_TIME: Duration = Duration::from_millis(50);
/// Timeout for a master to accept a session. A master may be slow because it is waiting for a leader.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(4);
/// Upper limit of the welcome timeout, which grows after each timeout. Otherwise constant reconnects would keep slow
/// masters overloaded.
const MAX_WELCOME_TIMEOUT: Duration = Duration::from_secs(30);
const MIN_RETRY_DELAY: Duration = Duration::from_millis(65);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(1300);
/// The masters must be unreachable for this long before the log suggests that they moved. A restart takes less.
const ADDRESS_ADVICE_DELAY: Duration = Duration::from_secs(15);
/// Maximum number of remembered addresses at which masters were reached. Addresses of removed masters delay
/// reconnecting.
const MAX_REACHED_MASTERS: usize = 4;
/// Maximum number of writes in flight. A master accepts 64.
const MAX_INFLIGHT_WRITES: usize = 32;
/// Delay before retrying a write that failed with a temporary error.
const WRITE_RETRY_DELAY: Duration = Duration::from_millis(500);
/// The session is closed if writes are in flight and none gets a response for this long. A master may queue a write
/// for 8 s, wait 34 s for admission webhooks, and delay a rejection by 2 s.
const WRITE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(45);

/// The task that keeps a kubelet connected to one of the masters.
pub struct KubeletSession {
    /// Holds the node's position in the cluster's history, and the masters' addresses.
    pub store: Arc<KubeletStateStore>,
    /// The writes to send.
    pub outbox: Arc<KubeletStatusUpdateQueue>,
    /// The fencing leases that the heartbeats renew.
    pub leases: Arc<FencingLeaseManager>,
    /// This machine's claim to own the Node, used to detect cloned machines.
    pub claim: Arc<MachineClaimOnNodeName>,
    /// Pings the pods of other nodes on request.
    pub host: Arc<dyn KubeletHostInterface>,
    /// Serves the streams that the master requests.
    pub stream_server: Arc<KubeletStreamingServer>,
    /// Opens sessions with the masters.
    pub uplink: Arc<dyn MasterConnector>,
    /// ID of the node's cluster. Masters of other clusters are rejected.
    pub cluster_id: String,
    /// Name of this node's Node object.
    pub node_name: String,
    /// UID of this node's Node object.
    pub node_uid: String,
    /// The current Node object as JSON, sent when a session opens.
    pub node: watch::Receiver<Bytes>,
    /// Passes complete assignments to the pod manager.
    pub assignments: mpsc::Sender<pb::Assignment>,
    /// Passes the masters' trust updates to the certificate manager.
    pub trust: watch::Sender<Option<pb::Trust>>,
    /// The latest resource usage sample of the node and its pods.
    pub usage: watch::Receiver<Option<Arc<pb::NodeUsage>>>,
    /// Identifies this kubelet process to the masters.
    pub instance: String,
    /// Signals that a planned restart should be announced to the masters.
    pub restart: KubeletPlannedRestartNotifier,
    /// API addresses that are kept regardless of what the masters advertise.
    pub pinned_masters: watch::Receiver<Vec<String>>,
}

/// The reason why a session was not opened or has ended. Variants with an address name the master.
#[derive(Debug, thiserror::Error)]
enum KubeletSessionError {
    /// No master was reached, or the call failed.
    #[error(transparent)]
    Connect(#[from] MasterConnectError),
    /// The master did not accept the session in time.
    #[error("timed out waiting for a master to accept the session")]
    WelcomeTimeout,
    /// The master's first message was unexpected.
    #[error("{0}: the session did not begin with a welcome")]
    NoWelcome(String),
    /// The master belongs to another cluster.
    #[error("{address} is a master of another cluster, {cluster_id}")]
    OtherCluster { address: String, cluster_id: String },
    /// The master has not seen a restore or recovery.
    #[error(
        "{address} has epoch {theirs}, older than this node's epoch {ours}: that master dates from before a restore \
         or recovery; remove it"
    )]
    OlderEpoch { address: String, theirs: u64, ours: u64 },
    /// The wire versions of the master and this node do not overlap.
    #[error("{0}")]
    Incompatible(rpc::version::WireProtocolVersionMismatch),
    /// The node's address changed, so the connection is dead.
    #[error("this node's address changed")]
    AddressChanged,
    /// The master has stopped sending.
    #[error("{0} has sent nothing for {1} s")]
    Idle(String, u64),
    /// The master has stopped responding to writes.
    #[error("{0} has not responded to a write for {seconds} s", seconds = WRITE_RESPONSE_TIMEOUT.as_secs())]
    WriteTimeout(String),
    /// The master has not renewed the fencing leases.
    #[error("{0} did not renew the fencing leases in time")]
    LeaseTimeout(String),
    /// The master no longer reads.
    #[error("{0} closed the connection")]
    Closed(String),
    /// The master ended its stream.
    #[error("{0} ended the session")]
    Ended(String),
}

enum KubeletSessionExitReason {
    Shutdown,
    /// The connection failed. Holds the reason, and whether the master had accepted the session.
    Broken(KubeletSessionError, bool),
    WelcomeTimeout,
    /// Another machine owns the Node.
    Rejected(pb::Rejection),
}

/// Returns the addresses to dial: those that the masters advertise, those by which they were reached, and `others`.
/// Behind NAT or a load balancer, the advertised ones may not work.
pub fn master_addresses(checkpoint: &crate::pod::checkpoint::KubeletCheckpoint, others: &[String]) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let all = checkpoint.masters.iter().chain(&checkpoint.reached_masters).chain(others);
    all.filter(|address| seen.insert(*address)).cloned().collect()
}

impl KubeletSession {
    /// Keeps a session open until shutdown, reconnecting to the next master with back-off.
    pub async fn run(self, shutdown: CancellationToken) {
        let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY).with_seed(rand::random());
        let mut last_logged = String::new();
        let mut timeout = WELCOME_TIMEOUT;
        let (mut pinned, mut duplicate_since) = (self.pinned_masters.clone(), None);
        let mut unreachable_since: Option<tokio::time::Instant> = None;
        let mut has_advised = false;
        loop {
            if pinned.has_changed().unwrap_or(false) {
                pinned.mark_unchanged();
                self.update_addresses();
            }
            let (reason, welcomed) = match self.run_once(timeout, &shutdown).await {
                KubeletSessionExitReason::Shutdown => return,
                KubeletSessionExitReason::Rejected(rejection) => {
                    (unreachable_since, has_advised) = (None, false);
                    let (retry_after, explanation) = crate::node::ownership::explain(&self.node_name, &rejection);
                    if let Some(explanation) = explanation.filter(|explanation| *explanation != last_logged) {
                        tracing::error!("{explanation}");
                        last_logged = explanation;
                    }
                    if rejection.kind() != pb::rejection::Kind::Checking
                        && !self.store.read_checkpoint(|checkpoint| checkpoint.machine.rejected)
                    {
                        // `hactl cluster leave` must not delete the other machine's Node from now on.
                        self.store.update_checkpoint(|checkpoint, _| checkpoint.machine.rejected = true);
                    }
                    if self.claim.rejected(rejection.kind(), &mut duplicate_since) {
                        self.give_up_node(&rejection).await;
                    }
                    // The same master is asked again, because it measures how long this machine has waited.
                    if shutdown.run_until_cancelled(tokio::time::sleep(retry_after)).await.is_none() {
                        return;
                    }
                    continue;
                }
                KubeletSessionExitReason::Broken(reason, welcomed) => (reason, welcomed),
                KubeletSessionExitReason::WelcomeTimeout => {
                    if self.leases.any_held() {
                        self.leases.timeout.expired(self.uplink.addresses().len());
                    }
                    timeout = (timeout * 3 / 2).min(MAX_WELCOME_TIMEOUT);
                    (KubeletSessionError::WelcomeTimeout, false)
                }
            };
            if welcomed {
                backoff.reset();
                timeout = WELCOME_TIMEOUT;
                duplicate_since = None;
            }
            if welcomed {
                (unreachable_since, has_advised) = (None, false);
            } else if !has_advised
                && matches!(reason, KubeletSessionError::Connect(MasterConnectError::Unreachable(_)))
                && unreachable_since.get_or_insert_with(tokio::time::Instant::now).elapsed() >= ADDRESS_ADVICE_DELAY
            {
                has_advised = true;
                tracing::info!("if the masters have new addresses, run `hactl cluster set-address --master HOST` here");
            }
            let reason = reason.to_string();
            if welcomed || reason != last_logged {
                tracing::warn!(%reason, "no session with a master; pods keep running");
                last_logged = reason;
            }
            self.uplink.switch_master();
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = backoff.wait() => {}
            }
        }
    }

    /// Remembers that this machine is a copy, and stops the pods that were running when it was cloned.
    async fn give_up_node(&self, rejection: &pb::Rejection) {
        self.store.update_checkpoint(|checkpoint, _| checkpoint.machine.duplicate = true);
        // A copy on the original's machine sees the original's containers.
        if self.claim.current().is_some_and(|own| own.address == rejection.holder_address) {
            return;
        }
        let (epoch, revision) = self.store.position();
        let nothing = pb::Assignment { epoch, revision, full: true, ..Default::default() };
        if self.assignments.send(nothing).await.is_err() {
            tracing::debug!("the kubelet stops, and leaves the pods of this copy running");
        }
    }

    fn update_addresses(&self) {
        let pinned = self.pinned_masters.borrow().clone();
        self.uplink.set_addresses(self.store.read_checkpoint(|checkpoint| master_addresses(checkpoint, &pinned)));
    }

    /// Saves the address and the claim with which a session was opened.
    fn record_welcome(&self, address: &str, machine: Option<&pb::Machine>) {
        let machine = machine.map(|machine| self.claim.accepted(machine));
        self.store.update_checkpoint(|checkpoint, _| {
            checkpoint.reached_masters.retain(|known| known != address);
            checkpoint.reached_masters.insert(0, address.to_owned());
            checkpoint.reached_masters.truncate(MAX_REACHED_MASTERS);
            if let Some(machine) = machine {
                checkpoint.machine = machine;
            }
        });
    }

    async fn run_once(&self, timeout: Duration, shutdown: &CancellationToken) -> KubeletSessionExitReason {
        let machine = self.claim.current();
        let opening = async {
            let (up, outgoing) = mpsc::channel(64);
            let (epoch, revision) = self.store.position();
            let hello = pb::Hello {
                node: self.node_name.clone(),
                uid: self.node_uid.clone(),
                epoch,
                revision,
                node_json: self.node.borrow().clone(),
                epoch_proof: self.store.epoch_proof().into(),
                wire_version: rpc::version::WIRE,
                wire_needs: rpc::version::OLDEST,
                instance: self.instance.clone(),
                machine: machine.clone(),
                accepts_parts: true,
            };
            let first = message(Up::Hello(hello));
            // The channel is empty and its receiver is alive, so this cannot fail.
            let _ = up.send(first).await;
            let (address, mut incoming) = self.uplink.open(outgoing).await?;
            let first = incoming.next().await.transpose();
            match first.map_err(|status| MasterConnectError::rejected(&address, &status))? {
                Some(pb::MasterMessage { message: Some(Down::Welcome(welcome)) }) => {
                    Ok(Ok((address, up, incoming, welcome)))
                }
                Some(pb::MasterMessage { message: Some(Down::Rejection(rejection)) }) => Ok(Err(rejection)),
                _ => Err(KubeletSessionError::NoWelcome(address)),
            }
        };
        let timeout = if self.leases.any_held() { self.leases.timeout.get() } else { timeout };
        let opened = tokio::select! {
            () = shutdown.cancelled() => return KubeletSessionExitReason::Shutdown,
            () = self.claim.address_changed(machine.as_ref()) => {
                return KubeletSessionExitReason::Broken(KubeletSessionError::AddressChanged, true);
            }
            opened = tokio::time::timeout(timeout, opening) => opened,
        };
        let (address, up, incoming, welcome) = match opened {
            Err(_) => return KubeletSessionExitReason::WelcomeTimeout,
            Ok(Err(reason)) => return KubeletSessionExitReason::Broken(reason, false),
            Ok(Ok(Err(rejection))) => return KubeletSessionExitReason::Rejected(rejection),
            Ok(Ok(Ok(opened))) => opened,
        };
        if welcome.cluster_id != self.cluster_id {
            return KubeletSessionExitReason::Broken(
                KubeletSessionError::OtherCluster { address, cluster_id: welcome.cluster_id },
                false,
            );
        }
        let (epoch, _) = self.store.position();
        if welcome.epoch < epoch {
            let reason = KubeletSessionError::OlderEpoch { address, theirs: welcome.epoch, ours: epoch };
            return KubeletSessionExitReason::Broken(reason, false);
        }
        let understood = rpc::version::check(&address, welcome.wire_version, welcome.wire_needs);
        if let Err(reason) = understood {
            return KubeletSessionExitReason::Broken(KubeletSessionError::Incompatible(reason), false);
        }
        self.store.set_epoch_proof(String::from_utf8_lossy(&welcome.epoch_proof).into_owned());
        self.record_welcome(&address, machine.as_ref());
        tracing::info!(master = %address, "session opened");
        self.exchange_messages(&address, up, incoming, machine.as_ref(), shutdown).await
    }

    /// Exchanges messages on an open session until it ends.
    async fn exchange_messages(
        &self,
        address: &str,
        up: mpsc::Sender<pb::NodeMessage>,
        mut incoming: IncomingMasterMessages,
        machine: Option<&pb::Machine>,
        shutdown: &CancellationToken,
    ) -> KubeletSessionExitReason {
        let mut in_flight = KubeletInflightRequests::default();
        let mut usage = self.usage.clone();
        // The new master has not received the current usage sample yet.
        usage.mark_changed();
        let streams: tokio::sync::OnceCell<Channel> = tokio::sync::OnceCell::new();
        let streams = Arc::new(streams);
        let mut beat = tokio::time::interval(HEARTBEAT_INTERVAL);
        beat.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (mut sequence, mut ticks_to_skip) = (0, 0);
        let mut announcing = false;
        let mut pings = FuturesUnordered::new();
        let leases = &self.leases;
        let mut last_received = tokio::time::Instant::now();
        let outbox = self.outbox.clone();
        outbox.wake();
        let reason = loop {
            // If all leases have expired, there is no hurry, and a slow master is better than none.
            let limit =
                if leases.any_held() { leases.timeout.get() } else { WELCOME_TIMEOUT.max(leases.timeout.get()) };
            let timeout = in_flight
                .lease_requests
                .values()
                .next()
                .map(|requested_at| (*requested_at + limit).saturating_sub(leases.now()));
            // While the pod manager is busy, nothing is read from the master, but heartbeats go on.
            let is_blocked = in_flight.waiting_assignment.is_some();
            tokio::select! {
                biased;
                () = shutdown.cancelled() => {
                    in_flight.requeue_all(&outbox);
                    return KubeletSessionExitReason::Shutdown;
                }
                () = self.claim.address_changed(machine) => break KubeletSessionError::AddressChanged,
                due = beat.tick() => {
                    // Measure from when the heartbeat was due, so that a delay on this machine is not blamed on the
                    // master.
                    let idle_timeout = if in_flight.is_overloaded { OVERLOADED_IDLE_TIMEOUT } else { IDLE_TIMEOUT };
                    match &in_flight.waiting_assignment {
                        Some((_, since)) if since.elapsed() > POD_MANAGER_TIMEOUT => continue,
                        None if due.saturating_duration_since(last_received) > idle_timeout => {
                            break KubeletSessionError::Idle(address.to_owned(), idle_timeout.as_secs());
                        }
                        _ => last_received = (last_received + due.elapsed()).min(tokio::time::Instant::now()),
                    }
                    if in_flight.waiting_since.is_some_and(|oldest| oldest.elapsed() > WRITE_RESPONSE_TIMEOUT) {
                        break KubeletSessionError::WriteTimeout(address.to_owned());
                    }
                    let is_urgent = leases.any_needed() || self.restart.is_requested();
                    if ticks_to_skip > 0 && !is_urgent {
                        ticks_to_skip -= 1;
                        // A master that owes no acknowledgement is not idle.
                        if in_flight.last_acknowledged == sequence {
                            last_received = tokio::time::Instant::now();
                        }
                        continue;
                    }
                    ticks_to_skip = if is_urgent { 0 } else { in_flight.next_extra_interval_seconds() };
                    sequence += 1;
                    if self.restart.is_pending() {
                        beat.reset_after(ANNOUNCEMENT_HEARTBEAT);
                        in_flight.first_announcement.get_or_insert(sequence);
                    }
                    let beat = pb::Heartbeat {
                        sequence,
                        wants_grant: leases.any_needed(),
                        restarting: self.restart.is_requested(),
                        holds_extended_lease: leases.any_extended(),
                        round_trip_us: in_flight.round_trip_us,
                        extra_interval_seconds: ticks_to_skip,
                    };
                    in_flight.timed_heartbeat.get_or_insert((sequence, tokio::time::Instant::now()));
                    in_flight.lease_requests.extend(beat.wants_grant.then(|| (sequence, leases.now())));
                    if up.try_send(message(Up::Heartbeat(beat))).is_err() {
                        if up.is_closed() {
                            break KubeletSessionError::Closed(address.to_owned());
                        }
                        // The heartbeat was dropped, so the next one must not be skipped.
                        ticks_to_skip = 0;
                    }
                }
                () = leases.requested.notified(), if in_flight.lease_requests.is_empty() => beat.reset_immediately(),
                () = self.restart.requested.cancelled(), if !self.restart.acknowledged.is_cancelled() && !announcing => {
                    announcing = true;
                    beat.reset_immediately();
                }
                // If the channel is full the master gets no results, which it does not count as a failure.
                Some(response) = pings.next() => drop(up.try_send(message(Up::Ping(response)))),
                permit = self.assignments.reserve(), if is_blocked => {
                    let Ok(permit) = permit else { return KubeletSessionExitReason::Shutdown };
                    if let Some((assignment, since)) = in_flight.waiting_assignment.take() {
                        // An acknowledgement that waited to be read says nothing about the master.
                        in_flight.timed_heartbeat.take_if(|_| since.elapsed() > MAX_UNREAD_TIME);
                        permit.send(assignment);
                    }
                    last_received = tokio::time::Instant::now();
                }
                received = incoming.next(), if !is_blocked => match received {
                    Some(Ok(pb::MasterMessage { message: Some(Down::Ping(request)) })) => {
                        if pings.len() < MAX_PINGS {
                            pings.push(self.ping(request));
                        }
                    }
                    Some(Ok(received)) => {
                        last_received = tokio::time::Instant::now();
                        if let Some(down) = received.message {
                            self.receive(address, down, &mut in_flight, &streams).await;
                        }
                    }
                    None => break KubeletSessionError::Ended(address.to_owned()),
                    Some(Err(status)) => break MasterConnectError::rejected(address, &status).into(),
                },
                Ok(()) = usage.changed() => {
                    let measured = usage.borrow_and_update().clone();
                    // If the channel is full, drop this sample. The next one replaces it.
                    if let Some(measured) = measured {
                        let _ = up.try_send(message(Up::Usage((*measured).clone())));
                    }
                }
                () = tokio::time::sleep(timeout.unwrap_or_default()), if timeout.is_some() && !is_blocked => {
                    leases.timeout.expired(self.uplink.addresses().len());
                    break KubeletSessionError::LeaseTimeout(address.to_owned());
                }
                () = outbox.changed(), if in_flight.has_capacity() => {}
                () = in_flight.wait_for_retry() => {}
            }
            while in_flight.has_capacity() {
                let Ok(permit) = up.try_reserve() else { break };
                let Some(write) = outbox.take(&in_flight.blocked_keys) else { break };
                permit.send(message(Up::Write(in_flight.begin(write))));
            }
        };
        in_flight.requeue_all(&outbox);
        if in_flight.extra_interval_seconds > 0
            && let Some(masters) = self.uplink.client()
        {
            // The master had so many nodes that they must not all move to its successor in the list.
            masters.randomize_next_failover();
        }
        KubeletSessionExitReason::Broken(reason, true)
    }

    async fn ping(&self, request: pb::PingRequest) -> pb::PingResponse {
        pb::PingResponse { id: request.id, results: self.host.ping(&request.targets).await }
    }

    /// Handles one message from the master.
    async fn receive(
        &self,
        address: &str,
        down: Down,
        in_flight: &mut KubeletInflightRequests,
        streams: &Arc<tokio::sync::OnceCell<Channel>>,
    ) {
        if let Down::HeartbeatAck(ack) = &down {
            in_flight.is_overloaded = ack.is_overloaded;
            in_flight.last_acknowledged = ack.sequence;
            in_flight.extra_interval_seconds =
                ack.extra_interval_seconds.min(rpc::MAX_EXTRA_HEARTBEAT_INTERVAL_SECONDS);
        }
        if let Down::HeartbeatAck(ack) = &down
            && let Some((_, sent)) = in_flight.timed_heartbeat.take_if(|(sequence, _)| *sequence <= ack.sequence)
        {
            in_flight.round_trip_us = u32::try_from(sent.elapsed().as_micros()).unwrap_or(u32::MAX);
        }
        match down {
            Down::Assignment(part) => {
                if let Some(assignment) = join_parts(&mut in_flight.partial_assignment, part) {
                    in_flight.waiting_assignment = Some((assignment, tokio::time::Instant::now()));
                }
            }
            Down::Masters(masters) => {
                if !masters.api_addresses.is_empty() {
                    self.store.update_checkpoint(|checkpoint, _| checkpoint.masters = masters.api_addresses);
                    self.update_addresses();
                }
            }
            Down::Grant(grant) => {
                let requested_at = in_flight.lease_requests.get(&grant.sequence).copied();
                in_flight.lease_requests.retain(|sequence, _| *sequence > grant.sequence);
                let Some(requested_at) = requested_at else { return };
                self.leases.timeout.renewed(self.leases.now().saturating_sub(requested_at));
                let extension = Duration::from_secs(grant.extension_seconds);
                let mut pods = grant.pods;
                if extension.is_zero() && self.restart.keeps_extended_leases() {
                    // This is as safe as a lost renewal: the heartbeats keep the restart recorded on the Node.
                    pods.retain(|pod| !self.leases.would_shorten(requested_at, pod));
                }
                match self.leases.renew(requested_at, &pods, extension).await {
                    Err(reason) => tracing::error!(%reason, "failed to renew fencing leases"),
                    Ok(()) if !extension.is_zero() => self.restart.acknowledged.cancel(),
                    Ok(()) => {}
                }
            }
            // With fencing leases, only their extension acknowledges the restart.
            Down::HeartbeatAck(ack) if !ack.restart_pending && !self.leases.any_needed() => {
                if in_flight.first_announcement.is_some_and(|first| ack.sequence >= first) {
                    self.restart.acknowledged.cancel();
                }
            }
            Down::Trust(trust) => drop(self.trust.send_replace(Some(trust))),
            Down::WriteResult(result) => in_flight.complete(&self.outbox, &result),
            Down::Stream(request) => {
                let Some(masters) = self.uplink.client() else { return };
                let (address, streams) = (address.to_owned(), streams.clone());
                let server = self.stream_server.clone();
                base::task::spawn("stream", async move {
                    // Use a separate connection, so that bulk data never delays a heartbeat.
                    match streams.get_or_try_init(|| masters.connect_to(&address)).await {
                        Ok(channel) => {
                            // After a panic, which is logged, the client sees its stream end.
                            let serve = streams::serve(server, channel.clone(), request);
                            drop(base::task::catch_panic("stream", &address, serve).await);
                        }
                        Err(error) => tracing::warn!(%error, "failed to open the streaming connection to the master"),
                    }
                });
            }
            Down::Welcome(_) | Down::Rejection(_) | Down::HeartbeatAck(_) | Down::Ping(_) => {}
        }
    }
}

/// Adds `part` to the parts in `received`, and returns the whole assignment after its last part.
fn join_parts(received: &mut pb::Assignment, mut part: pb::Assignment) -> Option<pb::Assignment> {
    received.objects.append(&mut part.objects);
    received.removed.append(&mut part.removed);
    if part.is_partial {
        return None;
    }
    let pb::Assignment { objects, removed, .. } = std::mem::take(received);
    Some(pb::Assignment { objects, removed, ..part })
}

fn message(message: Up) -> pb::NodeMessage {
    pb::NodeMessage { message: Some(message) }
}

/// The requests of one kubelet session that await a response, and the writes that wait for a retry.
#[derive(Default)]
struct KubeletInflightRequests {
    /// The parts of an assignment that is not complete yet. They are discarded with the session.
    partial_assignment: pb::Assignment,
    /// A complete assignment that the pod manager has yet to accept, and when it arrived.
    waiting_assignment: Option<(pb::Assignment, tokio::time::Instant)>,
    /// Whether the master's last acknowledgement said that it is overloaded.
    is_overloaded: bool,
    /// The sequence number of the last heartbeat that the master has acknowledged.
    last_acknowledged: u64,
    /// By how much the master's last acknowledgement has asked to lengthen the heartbeat interval.
    extra_interval_seconds: u32,
    /// The value of `extra_interval_seconds` when the last heartbeat was sent.
    previous_extra_interval_seconds: u32,
    /// Send times, on the guard's clock, of the heartbeats that requested fencing leases, by sequence number.
    lease_requests: BTreeMap<u64, Duration>,
    /// The sequence number and send time of the heartbeat whose round trip is being measured.
    timed_heartbeat: Option<(u64, tokio::time::Instant)>,
    /// The last measured heartbeat round trip, in microseconds.
    round_trip_us: u32,
    /// The sequence number of the first heartbeat that announced a restart.
    first_announcement: Option<u64>,
    last_write_id: u64,
    writes: BTreeMap<u64, OutboxEntry>,
    /// Keys of the writes that are in flight or waiting for a retry.
    blocked_keys: BTreeSet<StatusUpdateDedupKey>,
    /// Keys of writes that failed temporarily, with their retry times. The writes themselves are back in the outbox,
    /// where a newer one can replace them.
    retry_queue: VecDeque<(tokio::time::Instant, StatusUpdateDedupKey)>,
    /// Start of the current wait for a response: the time of the last response, or of the first write after none were
    /// in flight.
    waiting_since: Option<tokio::time::Instant>,
}

impl KubeletInflightRequests {
    /// Returns by how much the next heartbeat interval is lengthened. After a change it is random once, so that the
    /// nodes of a master do not all send in the same second.
    fn next_extra_interval_seconds(&mut self) -> u32 {
        let seconds = self.extra_interval_seconds;
        let has_changed = std::mem::replace(&mut self.previous_extra_interval_seconds, seconds) != seconds;
        if has_changed { rand::random_range(0..=seconds) } else { seconds }
    }

    fn has_capacity(&self) -> bool {
        self.writes.len() < MAX_INFLIGHT_WRITES
    }

    fn begin(&mut self, write: OutboxEntry) -> pb::Write {
        self.last_write_id += 1;
        self.waiting_since.get_or_insert_with(tokio::time::Instant::now);
        self.blocked_keys.insert(write.0.clone());
        let sent = pb::Write { id: self.last_write_id, write: Some(write.1.clone()) };
        self.writes.insert(self.last_write_id, write);
        sent
    }

    fn complete(&mut self, outbox: &KubeletStatusUpdateQueue, result: &pb::WriteResult) {
        let Some(write) = self.writes.remove(&result.id) else { return };
        self.waiting_since = (!self.writes.is_empty()).then(tokio::time::Instant::now);
        if matches!(result.code, 429 | 500..) {
            // Keep the key blocked until the retry, so that this write cannot be applied after a newer one.
            self.retry_queue.push_back((tokio::time::Instant::now() + WRITE_RETRY_DELAY, write.0.clone()));
            outbox.requeue(write);
        } else {
            self.blocked_keys.remove(&write.0);
            if !matches!(result.code, 200..300 | 404) {
                log_rejected_write(&write.0, result);
            }
        }
        // There may now be capacity for a queued write.
        outbox.wake();
    }

    /// Waits until the next failed write may be retried. Never completes if there is none.
    async fn wait_for_retry(&mut self) {
        let Some((until, _)) = self.retry_queue.front() else { return std::future::pending().await };
        tokio::time::sleep_until(*until).await;
        if let Some((_, key)) = self.retry_queue.pop_front() {
            self.blocked_keys.remove(&key);
        }
    }

    fn requeue_all(&mut self, outbox: &KubeletStatusUpdateQueue) {
        for (_, write) in std::mem::take(&mut self.writes) {
            outbox.requeue(write);
        }
        outbox.repeat_storage_lists();
        self.blocked_keys.clear();
        self.retry_queue.clear();
        self.waiting_since = None;
    }
}

/// Logs a write that the master rejected permanently, such as the removal of a pod that it considers alive. The next
/// assignment resolves this.
fn log_rejected_write(key: &StatusUpdateDedupKey, result: &pb::WriteResult) {
    let (code, message) = (result.code, &result.message);
    if matches!(key, StatusUpdateDedupKey::Event(_)) {
        tracing::debug!(code, message, ?key, "the master rejected a write");
    } else {
        tracing::warn!(code, message, ?key, "the master rejected a write");
    }
}

#[cfg(test)]
mod tests;
