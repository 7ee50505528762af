//! Exchanges heartbeats, writes and assignments with a master that has accepted the session.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use base::task;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use rpc::pb;
use rpc::pb::master_message::Message as Down;
use rpc::pb::node_message::Message as Up;
use tokio::sync::{OnceCell, mpsc, watch};
use tokio::time::{Instant, Interval, MissedTickBehavior, sleep};
use tonic::Status;
use tonic::transport::Channel;

use super::resume::Offer;
use super::{KubeletSession, SessionError, WELCOME_TIMEOUT, WRITE_RESPONSE_TIMEOUT, message};
use crate::client::outbox::{Outbox, OutboxEntry, UpdateKey};
use crate::client::uplink::{ConnectError, IncomingMasterMessages};
use crate::streams;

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
/// Maximum number of writes in flight. A master accepts 64.
const MAX_INFLIGHT_WRITES: usize = 32;
/// Delay before retrying a write that failed with a temporary error.
const WRITE_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Timeout for a master to end a session that the node leaves after a redirect.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// The state of one open session.
pub(super) struct Exchange<'a> {
    session: &'a KubeletSession,
    /// The master's address.
    address: &'a str,
    outgoing: mpsc::Sender<pb::NodeMessage>,
    incoming: IncomingMasterMessages,
    last_received: Instant,
    in_flight: InflightRequests,
    ticker: Interval,
    /// The sequence number of the last heartbeat.
    sequence: u64,
    /// The number of ticks that send no heartbeat, because the master has asked for a longer interval.
    ticks_to_skip: u32,
    is_announcing_restart: bool,
    usage: watch::Receiver<Option<Arc<pb::NodeUsage>>>,
    pings: FuturesUnordered<BoxFuture<'a, pb::PingResponse>>,
    /// A separate connection for streams, so that bulk data never delays a heartbeat.
    stream_channel: Arc<OnceCell<Channel>>,
    /// The objects that the Hello has offered, until the first assignment has arrived.
    offer: Option<Offer>,
    /// When the lists of CSI drivers and volumes are sent again, even if they have not changed.
    repeat_at: Option<Instant>,
    /// At most one check of the master that a redirect has named. It returns the address if that master is reachable.
    redirect_probe: FuturesUnordered<BoxFuture<'a, Option<String>>>,
    /// The master to which the node moves after the next acknowledgement, if it is idle then.
    redirect: Option<String>,
}

impl<'a> Exchange<'a> {
    pub(super) fn new(
        session: &'a KubeletSession,
        address: &'a str,
        outgoing: mpsc::Sender<pb::NodeMessage>,
        incoming: IncomingMasterMessages,
        offer: Offer,
        welcome: &pb::Welcome,
    ) -> Self {
        let mut usage = session.usage.clone();
        // The new master has not received the current usage sample yet.
        usage.mark_changed();
        let mut ticker = tokio::time::interval(HEARTBEAT_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);

        Self {
            session,
            address,
            outgoing,
            incoming,
            last_received: Instant::now(),
            in_flight: InflightRequests::default(),
            ticker,
            sequence: 0,
            ticks_to_skip: 0,
            is_announcing_restart: false,
            usage,
            pings: FuturesUnordered::new(),
            stream_channel: Arc::default(),
            offer: Some(offer),
            repeat_at: Some(Instant::now() + Duration::from_millis(welcome.repeat_delay_ms.into())),
            redirect_probe: FuturesUnordered::new(),
            redirect: None,
        }
    }

    /// Exchanges messages until the session ends, and returns the reason. `machine` is the claim in its Hello.
    pub(super) async fn run(&mut self, machine: Option<&pb::Machine>) -> SessionError {
        self.session.outbox.wake();
        let reason = loop {
            if let Err(reason) = self.handle_next_event(machine).await {
                break reason;
            }
            self.send_writes();
        };

        self.in_flight.requeue_all(&self.session.outbox);
        if self.in_flight.extra_interval_seconds > 0
            && let Some(masters) = self.session.uplink.client()
        {
            // The master had so many nodes that they must not all move to its successor in the list.
            masters.randomize_next_failover();
        }
        reason
    }

    /// Returns whether this session has delivered its full assignment.
    pub(super) fn is_synced(&self) -> bool {
        self.offer.is_none()
    }

    async fn handle_next_event(&mut self, machine: Option<&pb::Machine>) -> Result<(), SessionError> {
        let KubeletSession { claim, leases, restart, assignments, outbox, .. } = self.session;
        let lease_timeout = self.lease_timeout();
        let may_announce = !restart.acknowledged.is_cancelled() && !self.is_announcing_restart;
        // While the pod manager is busy, nothing is read from the master, but heartbeats go on.
        let is_blocked = self.in_flight.waiting_assignment.is_some();

        tokio::select! {
            biased;
            () = claim.address_changed(machine) => return Err(SessionError::AddressChanged),
            due = self.ticker.tick() => self.on_tick(due)?,
            () = leases.requested.notified(), if lease_timeout.is_none() => self.ticker.reset_immediately(),
            () = restart.requested.cancelled(), if may_announce => self.announce_restart(),
            Some(response) = self.pings.next() => self.send_ping_response(response),
            Some(target) = self.redirect_probe.next() => self.on_redirect_probed(target),
            permit = assignments.reserve(), if is_blocked => {
                self.forward_assignment(permit.map_err(|_| SessionError::PodManagerStopped)?);
            }
            received = self.incoming.next(), if !is_blocked => self.on_message(received).await?,
            Ok(()) = self.usage.changed() => self.send_usage(),
            () = sleep(lease_timeout.unwrap_or_default()), if lease_timeout.is_some() && !is_blocked => {
                return Err(self.on_lease_timeout());
            }
            () = outbox.changed(), if self.in_flight.has_capacity() => {}
            () = self.in_flight.wait_for_retry() => {}
        }
        Ok(())
    }

    /// Returns the time that the master has left to renew the fencing leases, or `None` if no request is in flight.
    fn lease_timeout(&self) -> Option<Duration> {
        let leases = &self.session.leases;
        let requested_at = self.in_flight.lease_requests.values().next()?;
        // If all leases have expired, there is no hurry, and a slow master is better than none.
        let limit = if leases.any_held() { leases.timeout.get() } else { WELCOME_TIMEOUT.max(leases.timeout.get()) };
        Some((*requested_at + limit).saturating_sub(leases.now()))
    }

    fn on_lease_timeout(&self) -> SessionError {
        self.session.leases.timeout.expired(self.session.uplink.addresses().len());
        SessionError::LeaseTimeout(self.address.to_owned())
    }

    /// Checks that the master still responds, and sends a heartbeat unless this tick is skipped.
    fn on_tick(&mut self, due: Instant) -> Result<(), SessionError> {
        // Measure from when the heartbeat was due, so that a delay on this machine is not blamed on the master.
        let idle_timeout = if self.in_flight.is_overloaded { OVERLOADED_IDLE_TIMEOUT } else { IDLE_TIMEOUT };
        match &self.in_flight.waiting_assignment {
            Some((_, since)) if since.elapsed() > POD_MANAGER_TIMEOUT => return Ok(()),
            None if due.saturating_duration_since(self.last_received) > idle_timeout => {
                return Err(SessionError::Idle(self.address.to_owned(), idle_timeout.as_secs()));
            }
            _ => self.last_received = (self.last_received + due.elapsed()).min(Instant::now()),
        }
        if self.in_flight.waiting_since.is_some_and(|oldest| oldest.elapsed() > WRITE_RESPONSE_TIMEOUT) {
            return Err(SessionError::WriteTimeout(self.address.to_owned()));
        }

        let is_urgent = self.session.leases.any_needed() || self.session.restart.is_requested();
        if self.ticks_to_skip > 0 && !is_urgent {
            self.ticks_to_skip -= 1;
            // A master that owes no acknowledgement is not idle.
            if self.in_flight.last_acknowledged == self.sequence {
                self.last_received = Instant::now();
            }
            return Ok(());
        }

        self.ticks_to_skip = if is_urgent { 0 } else { self.in_flight.next_extra_interval_seconds() };
        self.send_heartbeat()
    }

    fn send_heartbeat(&mut self) -> Result<(), SessionError> {
        let KubeletSession { leases, restart, .. } = self.session;
        self.sequence += 1;
        if restart.is_pending() {
            self.ticker.reset_after(ANNOUNCEMENT_HEARTBEAT);
            self.in_flight.first_announcement.get_or_insert(self.sequence);
        }

        let heartbeat = pb::Heartbeat {
            sequence: self.sequence,
            wants_grant: leases.any_needed(),
            restarting: restart.is_requested(),
            holds_extended_lease: leases.any_extended(),
            round_trip_us: self.in_flight.round_trip_us,
            extra_interval_seconds: self.ticks_to_skip,
            paths: self.session.host.paths(),
        };
        self.in_flight.timed_heartbeat.get_or_insert((self.sequence, Instant::now()));
        if heartbeat.wants_grant {
            self.in_flight.lease_requests.insert(self.sequence, leases.now());
        }

        if self.outgoing.try_send(message(Up::Heartbeat(heartbeat))).is_err() {
            if self.outgoing.is_closed() {
                return Err(SessionError::Closed(self.address.to_owned()));
            }
            // The heartbeat was dropped, so the next one must not be skipped.
            self.ticks_to_skip = 0;
        }
        Ok(())
    }

    fn announce_restart(&mut self) {
        self.is_announcing_restart = true;
        self.ticker.reset_immediately();
    }

    fn send_ping_response(&self, response: pb::PingResponse) {
        // If the channel is full the master gets no results, which it does not count as a failure.
        let _ = self.outgoing.try_send(message(Up::Ping(response)));
    }

    fn send_usage(&mut self) {
        let Some(usage) = self.usage.borrow_and_update().clone() else { return };
        // If the channel is full, drop this sample. The next one replaces it.
        let _ = self.outgoing.try_send(message(Up::Usage((*usage).clone())));
    }

    fn send_writes(&mut self) {
        if self.repeat_at.take_if(|at| *at <= Instant::now()).is_some() {
            self.session.outbox.repeat_storage_lists();
        }
        while self.in_flight.has_capacity() {
            let Ok(permit) = self.outgoing.try_reserve() else { break };
            let Some(write) = self.session.outbox.take(&self.in_flight.blocked_keys) else { break };
            permit.send(message(Up::Write(self.in_flight.begin(write))));
        }
    }

    fn forward_assignment(&mut self, permit: mpsc::Permit<'_, pb::Assignment>) {
        if let Some((assignment, since)) = self.in_flight.waiting_assignment.take() {
            // An acknowledgement that waited to be read says nothing about the master.
            if since.elapsed() > MAX_UNREAD_TIME {
                self.in_flight.timed_heartbeat = None;
            }
            permit.send(assignment);
        }
        self.last_received = Instant::now();
    }

    async fn on_message(&mut self, received: Option<Result<pb::MasterMessage, Status>>) -> Result<(), SessionError> {
        let received = received.ok_or_else(|| SessionError::Ended(self.address.to_owned()))?;
        let received = received.map_err(|status| ConnectError::rejected(self.address, &status))?;
        if !matches!(received.message, Some(Down::Ping(_))) {
            self.last_received = Instant::now();
        }

        match received.message {
            Some(Down::Assignment(part)) => self.on_assignment(part)?,
            Some(Down::Grant(grant)) => self.on_grant(grant).await,
            Some(Down::HeartbeatAck(ack)) => {
                self.on_heartbeat_ack(&ack);
                self.follow_redirect().await?;
            }
            Some(Down::Masters(masters)) => self.on_masters(masters.api_addresses),
            Some(Down::Ping(request)) => self.on_ping(request),
            Some(Down::Redirect(address)) => self.on_redirect(address),
            Some(Down::Settings(mut settings)) => {
                if let Some(registries) = settings.registries.take() {
                    let config = registries.config.clone();
                    self.session.store.set_registries(registries);
                    settings.registries = Some(pb::Registries { config, logins: String::new() });
                }
                self.session.cluster_settings.send_replace(Some(settings));
            }
            Some(Down::Stream(request)) => self.on_stream(request),
            Some(Down::Trust(trust)) => self.on_trust(trust),
            Some(Down::WriteResult(result)) => self.in_flight.complete(&self.session.outbox, &result),
            Some(Down::Welcome(_) | Down::Rejection(_)) | None => {}
        }
        Ok(())
    }

    fn on_trust(&self, trust: pb::Trust) {
        let known = &self.session.store.token_key_id;
        // A change wakes the worker of every pod that has a token.
        if *known.borrow() != trust.token_key_id {
            known.send_replace(trust.token_key_id.clone());
        }
        self.session.trust.send_replace(Some(trust));
    }

    fn on_assignment(&mut self, part: pb::Assignment) -> Result<(), SessionError> {
        if let Some(assignment) = join_parts(&mut self.in_flight.partial_assignment, part) {
            let assignment = self.offer.take().unwrap_or_default().complete(assignment)?;
            self.in_flight.waiting_assignment = Some((assignment, Instant::now()));
        }
        Ok(())
    }

    fn on_redirect(&mut self, address: String) {
        let Some(masters) = self.session.uplink.client() else { return };
        self.redirect_probe.clear();
        self.redirect_probe.push(Box::pin(async move { masters.is_reachable(&address).await.then_some(address) }));
    }

    /// Sends a heartbeat at once if the node can move, so that the move fits between two heartbeats.
    fn on_redirect_probed(&mut self, target: Option<String>) {
        if target.is_some() {
            self.ticks_to_skip = 0;
            self.ticker.reset_immediately();
        }
        self.redirect = target;
    }

    /// Ends the session for a redirect, unless that could delay a fencing lease, or reorder two writes.
    async fn follow_redirect(&mut self) -> Result<(), SessionError> {
        let Some(address) = self.redirect.take() else { return Ok(()) };
        let is_idle = self.in_flight.writes.is_empty() && self.pings.is_empty();
        if !is_idle || self.session.leases.any_needed() || self.session.restart.is_requested() {
            return Ok(());
        }

        // Dropping the sender closes this direction. The master may request streams until it has noticed.
        self.outgoing = mpsc::channel(1).0;
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        while let Ok(Some(Ok(received))) = tokio::time::timeout_at(deadline, self.incoming.next()).await {
            if let Some(Down::Stream(request)) = received.message {
                self.on_stream(request);
            }
        }
        Err(SessionError::Redirected(address))
    }

    async fn on_grant(&mut self, grant: pb::Grant) {
        let KubeletSession { leases, restart, .. } = self.session;
        let requested_at = self.in_flight.lease_requests.get(&grant.sequence).copied();
        self.in_flight.lease_requests.retain(|sequence, _| *sequence > grant.sequence);
        let Some(requested_at) = requested_at else { return };
        leases.timeout.renewed(leases.now().saturating_sub(requested_at));

        let extension = Duration::from_secs(grant.extension_seconds);
        let result = if extension.is_zero() && restart.keeps_extended_leases() {
            // This is as safe as a lost renewal: the heartbeats keep the restart recorded on the Node.
            leases.renew_keeping_extensions(requested_at, &grant.pods).await
        } else {
            leases.renew(requested_at, &grant.pods, extension).await
        };

        match result {
            Err(reason) => tracing::error!(%reason, "failed to renew fencing leases"),
            Ok(()) if !extension.is_zero() => restart.acknowledged.cancel(),
            Ok(()) => {}
        }
    }

    fn on_heartbeat_ack(&mut self, ack: &pb::HeartbeatAck) {
        self.session.store.master_clock.record(ack.time_ms);

        let in_flight = &mut self.in_flight;
        in_flight.is_overloaded = ack.is_overloaded;
        in_flight.last_acknowledged = ack.sequence;
        in_flight.extra_interval_seconds = ack.extra_interval_seconds.min(rpc::MAX_EXTRA_HEARTBEAT_INTERVAL_SECONDS);
        if let Some((_, sent)) = in_flight.timed_heartbeat.take_if(|(sequence, _)| *sequence <= ack.sequence) {
            in_flight.round_trip_us = u32::try_from(sent.elapsed().as_micros()).unwrap_or(u32::MAX);
        }

        // With fencing leases, only their extension acknowledges the restart.
        let was_announced = in_flight.first_announcement.is_some_and(|first| ack.sequence >= first);
        if was_announced && !ack.restart_pending && !self.session.leases.any_needed() {
            self.session.restart.acknowledged.cancel();
        }
    }

    fn on_masters(&self, addresses: Vec<String>) {
        if !addresses.is_empty() {
            self.session.leases.set_masters(addresses.clone());
            self.session.store.update_checkpoint(|checkpoint, _| checkpoint.masters = addresses);
            self.session.update_addresses();
        }
    }

    fn on_ping(&mut self, request: pb::PingRequest) {
        // Probes are slow, and must leave room for pings.
        let limit = if request.probe { MAX_PINGS / 4 } else { MAX_PINGS };
        if self.pings.len() < limit {
            let host = &self.session.host;
            let ping = async move {
                let pb::PingRequest { id, targets, probe } = request;
                let results = if probe { host.probe(&targets).await } else { host.ping(&targets).await };
                pb::PingResponse { id, results }
            };
            self.pings.push(Box::pin(ping));
        }
    }

    fn on_stream(&self, request: pb::StreamRequest) {
        let Some(masters) = self.session.uplink.client() else { return };
        let address = self.address.to_owned();
        let channel = self.stream_channel.clone();
        let server = self.session.stream_server.clone();

        // After a panic, which is logged, the client sees its stream end.
        task::spawn("stream", async move {
            match channel.get_or_try_init(|| masters.connect_to(&address)).await {
                Ok(channel) => streams::serve(server, channel.clone(), request).await,
                Err(error) => tracing::warn!(%error, "failed to open the streaming connection to the master"),
            }
        });
    }
}

/// Adds `part` to the parts in `received`, and returns the whole assignment after its last part.
pub(super) fn join_parts(received: &mut pb::Assignment, mut part: pb::Assignment) -> Option<pb::Assignment> {
    received.objects.append(&mut part.objects);
    received.removed.append(&mut part.removed);
    received.unchanged.append(&mut part.unchanged);
    if part.is_partial {
        return None;
    }
    let pb::Assignment { objects, removed, unchanged, .. } = std::mem::take(received);
    Some(pb::Assignment { objects, removed, unchanged, ..part })
}

/// The requests of one kubelet session that await a response, and the writes that wait for a retry.
#[derive(Default)]
pub(super) struct InflightRequests {
    /// The parts of an assignment that is not complete yet. They are discarded with the session.
    partial_assignment: pb::Assignment,
    /// A complete assignment that the pod manager has yet to accept, and when it arrived.
    waiting_assignment: Option<(pb::Assignment, Instant)>,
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
    timed_heartbeat: Option<(u64, Instant)>,
    /// The last measured heartbeat round trip, in microseconds.
    round_trip_us: u32,
    /// The sequence number of the first heartbeat that announced a restart.
    first_announcement: Option<u64>,
    last_write_id: u64,
    writes: BTreeMap<u64, OutboxEntry>,
    /// Keys of the writes that are in flight or waiting for a retry.
    pub(super) blocked_keys: BTreeSet<UpdateKey>,
    /// Keys of writes that failed temporarily, with their retry times. The writes themselves are back in the outbox,
    /// where a newer one can replace them.
    pub(super) retry_queue: VecDeque<(Instant, UpdateKey)>,
    /// Start of the current wait for a response: the time of the last response, or of the first write after none were
    /// in flight.
    waiting_since: Option<Instant>,
}

impl InflightRequests {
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

    pub(super) fn begin(&mut self, write: OutboxEntry) -> pb::Write {
        self.last_write_id += 1;
        self.waiting_since.get_or_insert_with(Instant::now);
        self.blocked_keys.insert(write.0.clone());
        let sent = pb::Write { id: self.last_write_id, write: Some(write.1.clone()) };
        self.writes.insert(self.last_write_id, write);
        sent
    }

    pub(super) fn complete(&mut self, outbox: &Outbox, result: &pb::WriteResult) {
        let Some(write) = self.writes.remove(&result.id) else { return };
        self.waiting_since = (!self.writes.is_empty()).then(Instant::now);
        if matches!(result.code, 429 | 500..) {
            // Keep the key blocked until the retry, so that this write cannot be applied after a newer one.
            self.retry_queue.push_back((Instant::now() + WRITE_RETRY_DELAY, write.0.clone()));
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
    pub(super) async fn wait_for_retry(&mut self) {
        let Some((until, _)) = self.retry_queue.front() else { return std::future::pending().await };
        tokio::time::sleep_until(*until).await;
        if let Some((_, key)) = self.retry_queue.pop_front() {
            self.blocked_keys.remove(&key);
        }
    }

    pub(super) fn requeue_all(&mut self, outbox: &Outbox) {
        for (_, write) in std::mem::take(&mut self.writes) {
            outbox.requeue(write);
        }
        self.blocked_keys.clear();
        self.retry_queue.clear();
        self.waiting_since = None;
    }
}

/// Logs a write that the master rejected permanently, such as the removal of a pod that it considers alive. The next
/// assignment resolves this.
fn log_rejected_write(key: &UpdateKey, result: &pb::WriteResult) {
    let code = result.code;
    let message = &result.message;
    if matches!(key, UpdateKey::Event(_)) {
        tracing::debug!(code, message, ?key, "the master rejected a write");
    } else {
        tracing::warn!(code, message, ?key, "the master rejected a write");
    }
}
