//! The connection to the masters: assignments down, heartbeats and writes up; moves on when it breaks.
//!
//! ```text
//!   connect ─► Hello ─► Welcome ─► { heartbeat each second · outbox · assignments } ─► broken ─► next master
//! ```
//! Not here: what an assignment leads to (`sync`), streams (`streams`, a connection of their own). Invariant: a write that was not
//! acknowledged is made again on the next session, unless a newer one replaced it; without masters the node runs on.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use rpc::pb;
use rpc::pb::master_message::Message as Down;
use rpc::pb::node_message::Message as Up;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::outbox::{Outbox, Subject, Write};
use crate::restart::RestartAnnouncement;
use crate::shared::Shared;
use crate::streams;
use crate::uplink::{Downs, Uplink};

const HEARTBEAT: Duration = Duration::from_secs(1);
/// The heartbeat interval while a restart waits for its acknowledgement.
const ANNOUNCEMENT_HEARTBEAT: Duration = Duration::from_millis(50);
/// Ping requests in flight. Further ones get no response, and the master asks other nodes.
const MAX_PINGS: usize = 64;
/// A master that says nothing for so long, heartbeats unanswered, is given up.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// A master that does not welcome within this is passed over; it may be waiting for a leader.
const WELCOME_MAX: Duration = Duration::from_secs(4);
/// Where one after the other is too slow, they are given longer, up to this: nodes that begin anew would keep them so for good.
const WELCOME_SLOW_MAX: Duration = Duration::from_secs(30);
const RETRY_MIN: Duration = Duration::from_millis(100);
const RETRY_MAX: Duration = Duration::from_secs(2);
/// The masters must be unreachable for this long before the log suggests that they moved. A restart takes less.
const ADDRESS_ADVICE_DELAY: Duration = Duration::from_secs(15);
/// The limit of remembered addresses by which masters were reached. Those of removed masters delay reconnecting.
const MAX_REACHED_MASTERS: usize = 4;
/// Writes under way at once; the master takes 64.
const WRITES_MAX: usize = 32;
/// A write that the master could not make now is made again after this.
const WRITE_AGAIN: Duration = Duration::from_millis(500);
/// A session in which no write is answered for so long is given up.
const ANSWER_MAX: Duration = Duration::from_secs(30);
const ADDRESS_CHANGED: &str = "this node's address changed";

pub struct Session {
    pub shared: Arc<Shared>,
    pub uplink: Arc<dyn Uplink>,
    pub cluster_id: String,
    pub node_name: String,
    pub node_uid: String,
    /// The Node object as it is now.
    pub node: watch::Receiver<Bytes>,
    pub assignments: mpsc::Sender<pb::Assignment>,
    /// What the masters say about certificates.
    pub trust: watch::Sender<Option<pb::Trust>>,
    /// What this node uses, as measured last.
    pub usage: watch::Receiver<Option<Arc<pb::NodeUsage>>>,
    /// Identifies this kubelet process to the masters.
    pub instance: String,
    pub restart: RestartAnnouncement,
    /// See [`crate::Config::pinned_masters`].
    pub pinned_masters: watch::Receiver<Vec<String>>,
}

enum End {
    Shutdown,
    /// Why, and whether the session had been welcomed.
    Broken(String, bool),
    NotWelcomed,
    /// Another machine has the Node.
    Rejected(pb::Rejection),
}

/// Returns the addresses to dial: those that the masters advertise, those by which they were reached, and `others`. Behind NAT
/// or a load balancer, the advertised ones may not work.
pub fn master_addresses(saved: &crate::saved::Saved, others: &[String]) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let all = saved.masters.iter().chain(&saved.reached_masters).chain(others);
    all.filter(|address| seen.insert(*address)).cloned().collect()
}

impl Session {
    /// Until shutdown.
    pub async fn run(self, shutdown: CancellationToken) {
        let mut wait = RETRY_MIN;
        let mut said = String::new();
        let mut patience = WELCOME_MAX;
        let (mut pinned, mut duplicate_since) = (self.pinned_masters.clone(), None);
        let mut unreachable_since: Option<tokio::time::Instant> = None;
        let mut has_advised = false;
        loop {
            if pinned.has_changed().unwrap_or(false) {
                pinned.mark_unchanged();
                self.update_addresses();
            }
            let (why, welcomed) = match self.once(patience, &shutdown).await {
                End::Shutdown => return,
                End::Rejected(rejection) => {
                    (unreachable_since, has_advised) = (None, false);
                    let (retry_after, explanation) = crate::node_claim::explain(&self.node_name, &rejection);
                    if let Some(explanation) = explanation.filter(|explanation| *explanation != said) {
                        tracing::error!("{explanation}");
                        said = explanation;
                    }
                    if rejection.kind() != pb::rejection::Kind::Checking
                        && !self.shared.saved(|saved| saved.machine.rejected)
                    {
                        // `hactl cluster leave` must not delete the other machine's Node from now on.
                        self.shared.change(|saved, _| saved.machine.rejected = true);
                    }
                    if self.shared.claim.rejected(rejection.kind(), &mut duplicate_since) {
                        self.give_up_node(&rejection).await;
                    }
                    // The same master is asked again, because it measures how long this machine has waited.
                    if shutdown.run_until_cancelled(tokio::time::sleep(retry_after)).await.is_none() {
                        return;
                    }
                    continue;
                }
                End::Broken(why, welcomed) => (why, welcomed),
                End::NotWelcomed => {
                    if self.shared.grants.are_held() {
                        self.shared.grants.timeout.expired(self.uplink.addresses().len());
                    }
                    patience = (patience * 3 / 2).min(WELCOME_SLOW_MAX);
                    ("no master welcomed this node in time".to_owned(), false)
                }
            };
            if welcomed {
                (wait, patience, duplicate_since) = (RETRY_MIN, WELCOME_MAX, None);
            }
            if welcomed {
                (unreachable_since, has_advised) = (None, false);
            } else if !has_advised
                && why.starts_with("no master can be reached")
                && unreachable_since.get_or_insert_with(tokio::time::Instant::now).elapsed() >= ADDRESS_ADVICE_DELAY
            {
                has_advised = true;
                tracing::info!("if the masters have new addresses, run `hactl cluster set-address --master HOST` here");
            }
            if welcomed || why != said {
                tracing::warn!(%why, "no session with a master; pods run on");
                said = why;
            }
            self.uplink.move_on();
            // Spread, so that all nodes of a dead master do not arrive at the next one together.
            let spread = Duration::from_millis(rand::random_range(0..=u64::try_from(wait.as_millis()).unwrap_or(1000)));
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = tokio::time::sleep(spread) => {}
            }
            wait = (wait * 2).min(RETRY_MAX);
        }
    }

    /// Remembers that this machine is a copy, and stops the pods that were running when it was cloned.
    async fn give_up_node(&self, rejection: &pb::Rejection) {
        self.shared.change(|saved, _| saved.machine.duplicate = true);
        // A copy on the original's machine sees the original's containers.
        if self.shared.claim.current().is_some_and(|own| own.address == rejection.holder_address) {
            return;
        }
        let (epoch, revision) = self.shared.position();
        let nothing = pb::Assignment { epoch, revision, full: true, ..Default::default() };
        if self.assignments.send(nothing).await.is_err() {
            tracing::debug!("the kubelet stops, and leaves the pods of this copy running");
        }
    }

    fn update_addresses(&self) {
        let pinned = self.pinned_masters.borrow().clone();
        self.uplink.set_addresses(self.shared.saved(|saved| master_addresses(saved, &pinned)));
    }

    /// Saves the address and the claim with which a session was opened.
    fn record_welcome(&self, address: &str, machine: Option<&pb::Machine>) {
        let machine = machine.map(|machine| self.shared.claim.accepted(machine));
        self.shared.change(|saved, _| {
            saved.reached_masters.retain(|known| known != address);
            saved.reached_masters.insert(0, address.to_owned());
            saved.reached_masters.truncate(MAX_REACHED_MASTERS);
            if let Some(machine) = machine {
                saved.machine = machine;
            }
        });
    }

    async fn once(&self, patience: Duration, shutdown: &CancellationToken) -> End {
        let machine = self.shared.claim.current();
        let opening = async {
            let (up, outgoing) = mpsc::channel(64);
            let (epoch, revision) = self.shared.position();
            let hello = pb::Hello {
                node: self.node_name.clone(),
                uid: self.node_uid.clone(),
                epoch,
                revision,
                node_json: self.node.borrow().clone(),
                epoch_proof: self.shared.epoch_proof().into(),
                wire_version: rpc::version::WIRE,
                wire_needs: rpc::version::OLDEST,
                instance: self.instance.clone(),
                machine: machine.clone(),
                accepts_parts: true,
            };
            let first = message(Up::Hello(hello));
            up.send(first).await.map_err(|e| e.to_string())?;
            let (address, mut incoming) = self.uplink.open(outgoing).await?;
            let first = incoming.next().await.transpose();
            match first.map_err(|status| format!("{address}: {}", status.message()))? {
                Some(pb::MasterMessage { message: Some(Down::Welcome(welcome)) }) => {
                    Ok(Ok((address, up, incoming, welcome)))
                }
                Some(pb::MasterMessage { message: Some(Down::Rejection(rejection)) }) => Ok(Err(rejection)),
                _ => Err(format!("{address}: the session did not begin with a welcome")),
            }
        };
        let opened = tokio::select! {
            () = shutdown.cancelled() => return End::Shutdown,
            () = self.shared.claim.address_changed(machine.as_ref()) => return End::Broken(ADDRESS_CHANGED.to_owned(), true),
            opened = tokio::time::timeout(if self.shared.grants.are_held() { self.shared.grants.timeout.get() } else { patience }, opening) => opened,
        };
        let (address, up, incoming, welcome) = match opened {
            Err(_) => return End::NotWelcomed,
            Ok(Err(why)) => return End::Broken(why, false),
            Ok(Ok(Err(rejection))) => return End::Rejected(rejection),
            Ok(Ok(Ok(opened))) => opened,
        };
        if welcome.cluster_id != self.cluster_id {
            return End::Broken(format!("{address} is a master of another cluster, {}", welcome.cluster_id), false);
        }
        let (epoch, _) = self.shared.position();
        if welcome.epoch < epoch {
            let why = format!(
                "{address} is of epoch {}, older than epoch {epoch} which this node follows: that master belongs to a state that was recovered from; remove it",
                welcome.epoch
            );
            return End::Broken(why, false);
        }
        let understood = rpc::version::check(&address, welcome.wire_version, welcome.wire_needs);
        if let Err(why) = understood {
            return End::Broken(why, false);
        }
        self.shared.keep_proof(String::from_utf8_lossy(&welcome.epoch_proof).into_owned());
        self.record_welcome(&address, machine.as_ref());
        tracing::info!(master = %address, "session opened");
        let tells = welcome.wire_version >= rpc::version::USAGE;
        self.talk(&address, up, incoming, tells, machine.as_ref(), shutdown).await
    }

    /// An open session, until it breaks. `tells`: the master takes what the node uses.
    async fn talk(
        &self,
        address: &str,
        up: mpsc::Sender<pb::NodeMessage>,
        mut incoming: Downs,
        tells: bool,
        machine: Option<&pb::Machine>,
        shutdown: &CancellationToken,
    ) -> End {
        let mut under_way = UnderWay::default();
        let mut usage = self.usage.clone();
        // This master knows nothing of it yet.
        usage.mark_changed();
        let streams: tokio::sync::OnceCell<Channel> = tokio::sync::OnceCell::new();
        let streams = Arc::new(streams);
        let mut beat = tokio::time::interval(HEARTBEAT);
        beat.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut sequence = 0;
        let mut announcing = false;
        let mut pings = FuturesUnordered::new();
        let grants = &self.shared.grants;
        let mut heard = tokio::time::Instant::now();
        let outbox = self.shared.outbox.clone();
        outbox.wake();
        let why = loop {
            // Where all have ended there is no hurry, and a slow master is better than none.
            let limit = if grants.are_held() { grants.timeout.get() } else { WELCOME_MAX.max(grants.timeout.get()) };
            let patience = under_way.grants.values().next().map(|asked| (*asked + limit).saturating_sub(grants.now()));
            tokio::select! {
                biased;
                () = shutdown.cancelled() => {
                    under_way.put_back(&outbox);
                    return End::Shutdown;
                }
                () = self.shared.claim.address_changed(machine) => break ADDRESS_CHANGED.to_owned(),
                due = beat.tick() => {
                    // By when the beat was due: that this machine is late is no silence of the master's.
                    if due.saturating_duration_since(heard) > SILENCE_MAX {
                        break format!("{address} has said nothing for {} s", SILENCE_MAX.as_secs());
                    }
                    if under_way.oldest.is_some_and(|oldest| oldest.elapsed() > ANSWER_MAX) {
                        break format!("{address} has not answered a write for {} s", ANSWER_MAX.as_secs());
                    }
                    sequence += 1;
                    if self.restart.is_pending() {
                        beat.reset_after(ANNOUNCEMENT_HEARTBEAT);
                        under_way.first_announcement.get_or_insert(sequence);
                    }
                    let beat = pb::Heartbeat {
                        sequence,
                        wants_grant: grants.are_wanted(),
                        restarting: self.restart.is_requested(),
                        holds_extended_lease: grants.are_extended(),
                        round_trip_us: under_way.round_trip_us,
                    };
                    under_way.timed_heartbeat.get_or_insert((sequence, tokio::time::Instant::now()));
                    under_way.grants.extend(beat.wants_grant.then(|| (sequence, grants.now())));
                    if up.try_send(message(Up::Heartbeat(beat))).is_err() && up.is_closed() {
                        break format!("{address} closed the connection");
                    }
                }
                () = grants.asked.notified(), if under_way.grants.is_empty() => beat.reset_immediately(),
                () = self.restart.requested.cancelled(), if !self.restart.acknowledged.is_cancelled() && !announcing => {
                    announcing = true;
                    beat.reset_immediately();
                }
                // If the channel is full the master gets no results, which it does not count as a failure.
                Some(response) = pings.next() => drop(up.try_send(message(Up::Ping(response)))),
                received = incoming.next() => match received {
                    Some(Ok(pb::MasterMessage { message: Some(Down::Ping(request)) })) => {
                        if pings.len() < MAX_PINGS {
                            pings.push(self.ping(request));
                        }
                    }
                    Some(Ok(received)) => {
                        heard = tokio::time::Instant::now();
                        if let Some(down) = received.message
                            && !self.receive(address, down, &mut under_way, &streams).await
                        {
                            return End::Shutdown;
                        }
                    }
                    None => break format!("{address} ended the session"),
                    Some(Err(status)) => break format!("{address}: {}", status.message()),
                },
                Ok(()) = usage.changed(), if tells => {
                    let measured = usage.borrow_and_update().clone();
                    // Where there is no room the next one serves as well.
                    if let Some(measured) = measured {
                        let _ = up.try_send(message(Up::Usage((*measured).clone())));
                    }
                }
                () = tokio::time::sleep(patience.unwrap_or_default()), if patience.is_some() => {
                    grants.timeout.expired(self.uplink.addresses().len());
                    break format!("{address} gives no grants");
                }
                () = outbox.changed(), if under_way.room() => {}
                () = under_way.rested() => {}
            }
            while under_way.room() {
                let Ok(permit) = up.try_reserve() else { break };
                let Some(write) = outbox.take(&under_way.busy) else { break };
                permit.send(message(Up::Write(under_way.begin(write))));
            }
        };
        under_way.put_back(&outbox);
        End::Broken(why, true)
    }

    async fn ping(&self, request: pb::PingRequest) -> pb::PingResponse {
        pb::PingResponse { id: request.id, results: self.shared.sources.host.ping(&request.targets).await }
    }

    /// Says whether the node goes on.
    async fn receive(
        &self,
        address: &str,
        down: Down,
        under_way: &mut UnderWay,
        streams: &Arc<tokio::sync::OnceCell<Channel>>,
    ) -> bool {
        if let Down::HeartbeatAck(ack) = &down
            && let Some((_, sent)) = under_way.timed_heartbeat.take_if(|(sequence, _)| *sequence <= ack.sequence)
        {
            under_way.round_trip_us = u32::try_from(sent.elapsed().as_micros()).unwrap_or(u32::MAX);
        }
        match down {
            Down::Assignment(part) => {
                if let Some(assignment) = join_parts(&mut under_way.partial_assignment, part) {
                    return self.assignments.send(assignment).await.is_ok();
                }
            }
            Down::Masters(masters) => {
                if !masters.api_addresses.is_empty() {
                    self.shared.change(|saved, _| saved.masters = masters.api_addresses);
                    self.update_addresses();
                }
            }
            Down::Grant(grant) => {
                let asked = under_way.grants.get(&grant.sequence).copied();
                under_way.grants.retain(|sequence, _| *sequence > grant.sequence);
                let Some(asked) = asked else { return true };
                self.shared.grants.timeout.renewed(self.shared.grants.now().saturating_sub(asked));
                let extension = Duration::from_secs(grant.extension_seconds);
                match self.shared.grants.renew(asked, &grant.pods, extension).await {
                    Err(why) => tracing::error!(why, "failed to renew fencing leases"),
                    Ok(()) if !extension.is_zero() => self.restart.acknowledged.cancel(),
                    Ok(()) => {}
                }
            }
            // With fencing leases, only their extension acknowledges the restart.
            Down::HeartbeatAck(ack) if !ack.restart_pending && !self.shared.grants.are_wanted() => {
                if under_way.first_announcement.is_some_and(|first| ack.sequence >= first) {
                    self.restart.acknowledged.cancel();
                }
            }
            Down::Trust(trust) => drop(self.trust.send_replace(Some(trust))),
            Down::WriteResult(result) => under_way.end(&self.shared.outbox, &result),
            Down::Stream(request) => {
                let Some(masters) = self.uplink.dialler() else { return true };
                let (address, streams) = (address.to_owned(), streams.clone());
                let shared = self.shared.clone();
                tokio::spawn(async move {
                    // Of its own, so that bulk never delays a heartbeat.
                    match streams.get_or_try_init(|| masters.connect_to(&address)).await {
                        Ok(channel) => {
                            // After a panic, which is logged, the client sees its stream end.
                            let serve = streams::serve(shared, channel.clone(), request);
                            drop(crate::containment::catch_panic("stream", &address, serve).await);
                        }
                        Err(error) => tracing::warn!(%error, "cannot open the connection for streams"),
                    }
                });
            }
            Down::Welcome(_) | Down::Rejection(_) | Down::HeartbeatAck(_) | Down::Ping(_) => {}
        }
        true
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

/// Writes whose answer has not come, and those that rest before they are made again.
#[derive(Default)]
struct UnderWay {
    /// The parts of an assignment that is not complete yet. They are discarded with the session.
    partial_assignment: pb::Assignment,
    /// The heartbeats that asked for grants, and when by the guard's clock.
    grants: BTreeMap<u64, Duration>,
    /// The sequence number and send time of the heartbeat whose round trip is being measured.
    timed_heartbeat: Option<(u64, tokio::time::Instant)>,
    /// The last such round trip, in microseconds.
    round_trip_us: u32,
    /// The sequence number of the first heartbeat that announced a restart.
    first_announcement: Option<u64>,
    last: u64,
    writes: BTreeMap<u64, Write>,
    /// Their subjects, and those at rest.
    busy: BTreeSet<Subject>,
    /// Subjects whose write the master could not make now, and until when they rest. The writes themselves wait in the
    /// outbox again, where a newer one takes their place.
    resting: VecDeque<(tokio::time::Instant, Subject)>,
    /// Since when an answer is waited for: the last answer, or the first write after none were open.
    oldest: Option<tokio::time::Instant>,
}

impl UnderWay {
    fn room(&self) -> bool {
        self.writes.len() < WRITES_MAX
    }

    fn begin(&mut self, write: Write) -> pb::Write {
        self.last += 1;
        self.oldest.get_or_insert_with(tokio::time::Instant::now);
        self.busy.insert(write.0.clone());
        let sent = pb::Write { id: self.last, write: Some(write.1.clone()) };
        self.writes.insert(self.last, write);
        sent
    }

    fn end(&mut self, outbox: &Outbox, result: &pb::WriteResult) {
        let Some(write) = self.writes.remove(&result.id) else { return };
        self.oldest = (!self.writes.is_empty()).then(tokio::time::Instant::now);
        if matches!(result.code, 429 | 500..) {
            // Busy meanwhile: were a newer one sent, this one would come after it.
            self.resting.push_back((tokio::time::Instant::now() + WRITE_AGAIN, write.0.clone()));
            outbox.put_back(write);
        } else {
            self.busy.remove(&write.0);
            if !matches!(result.code, 200..300 | 404) {
                refused(&write.0, result);
            }
        }
        // There may be room again for what waits.
        outbox.wake();
    }

    /// Waits until a write may be made again; forever where none rests.
    async fn rested(&mut self) {
        let Some((until, _)) = self.resting.front() else { return std::future::pending().await };
        tokio::time::sleep_until(*until).await;
        if let Some((_, subject)) = self.resting.pop_front() {
            self.busy.remove(&subject);
        }
    }

    fn put_back(&mut self, outbox: &Outbox) {
        for (_, write) in std::mem::take(&mut self.writes) {
            outbox.put_back(write);
        }
        self.busy.clear();
        self.resting.clear();
        self.oldest = None;
    }
}

/// The end of a pod that the masters count as alive, for example: the next assignment decides.
fn refused(subject: &Subject, result: &pb::WriteResult) {
    let (code, message) = (result.code, &result.message);
    if matches!(subject, Subject::Event(_)) {
        tracing::debug!(code, message, ?subject, "write refused");
    } else {
        tracing::warn!(code, message, ?subject, "write refused");
    }
}

#[cfg(test)]
#[path = "session_tests.rs"]
mod tests;
