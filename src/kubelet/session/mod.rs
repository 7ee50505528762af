//! The kubelet's session with a master. It receives assignments, sends heartbeats and writes, and fails over to another
//! master.
//!
//! ```text
//!   connect ─► Hello ─► Welcome ─► { heartbeats · outbox · assignments } ─► broken ─► next master
//! ```
//! The pod manager applies the assignments, and `streams` uses a separate connection. **Invariants:** an unacknowledged
//! write is retried in the next session unless a newer one has replaced it. Pods keep running without a master,
//! and stop only for a rejection that proves the deletion of the Node (`rpc::revocation`).

mod exchange;
mod resume;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use base::backoff::Backoff;
use bytes::Bytes;
use futures::StreamExt as _;
use rpc::pb;
use rpc::pb::master_message::Message as Down;
use rpc::pb::node_message::Message as Up;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::client::outbox::Outbox;
use crate::client::restart_announcement::RestartNotifier;
use crate::client::uplink::{ConnectError, MasterConnector};
use crate::fencing::lease::FencingLeaseManager;
use crate::host::Host;
use crate::node::ownership::NodeOwnership;
use crate::store::Store;
use crate::streams::StreamingServer;
use exchange::Exchange;
use resume::Offer;

/// Timeout for a master to accept a session. A master may be slow because it is waiting for a leader.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(4);
/// Upper limit of the welcome timeout, which grows after each timeout. Otherwise constant reconnects would keep slow
/// masters overloaded.
const MAX_WELCOME_TIMEOUT: Duration = Duration::from_secs(30);
/// The welcome timeout after a redirect. It leaves time to reach another master within the node's grace period.
const REDIRECT_WELCOME_TIMEOUT: Duration = Duration::from_millis(1500);
const MIN_RETRY_DELAY: Duration = Duration::from_millis(65);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(1300);
/// The masters must be unreachable for this long before the log suggests that they moved. A restart takes less.
const ADDRESS_ADVICE_DELAY: Duration = Duration::from_secs(15);
/// Maximum number of remembered addresses at which masters were reached. Addresses of removed masters delay
/// reconnecting.
const MAX_REACHED_MASTERS: usize = 4;
/// The session is closed if writes are in flight and none gets a response for this long. A master may queue a write
/// for 8 s, wait 34 s for admission webhooks, and delay a rejection by 2 s.
const WRITE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(45);

/// The task that keeps a kubelet connected to one of the masters.
pub struct KubeletSession {
    /// Holds the node's position in the cluster's history, and the masters' addresses.
    pub store: Arc<Store>,
    /// The writes to send.
    pub outbox: Arc<Outbox>,
    /// The fencing leases that the heartbeats renew.
    pub leases: Arc<FencingLeaseManager>,
    /// This machine's claim to own the Node, used to detect cloned machines.
    pub claim: Arc<NodeOwnership>,
    /// Pings the pods of other nodes on request.
    pub host: Arc<dyn Host>,
    /// Serves the streams that the master requests.
    pub stream_server: Arc<StreamingServer>,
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
    /// Passes the cluster's settings to the caller of the kubelet.
    pub cluster_settings: watch::Sender<Option<pb::ClusterSettings>>,
    /// The latest resource usage sample of the node and its pods.
    pub usage: watch::Receiver<Option<Arc<pb::NodeUsage>>>,
    /// Identifies this kubelet process to the masters.
    pub instance: String,
    /// Signals that a planned restart should be announced to the masters.
    pub restart: RestartNotifier,
    /// API addresses that are kept regardless of what the masters advertise.
    pub pinned_masters: watch::Receiver<Vec<String>>,
}

/// The reason why a session was not opened or has ended. Variants with an address name the master.
#[derive(Debug, thiserror::Error)]
enum SessionError {
    /// No master was reached, or the call failed.
    #[error(transparent)]
    Connect(#[from] ConnectError),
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
    /// The master is of a later epoch, and must first learn what this node has.
    #[error("the cluster was restored or recovered")]
    LaterEpoch(u64),
    /// The wire versions of the master and this node do not overlap.
    #[error("{0}")]
    Incompatible(rpc::version::VersionMismatch),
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
    /// The master has omitted an object that the node did not offer.
    #[error("the master's assignment refers to an object that this node does not have")]
    InvalidResume,
    /// The node has left its master at that master's request, for the one with this address.
    #[error("moving to {0}, which has fewer nodes")]
    Redirected(String),
    /// Nothing accepts assignments any more.
    #[error("the pod manager has stopped")]
    PodManagerStopped,
}

impl SessionError {
    /// Returns the epoch of a master that has found the Node deleted.
    fn removal_epoch(&self) -> Option<u64> {
        match self {
            Self::Connect(ConnectError::Rejected { removed_in_epoch, .. }) => *removed_in_epoch,
            _ => None,
        }
    }
}

enum ExitReason {
    /// The connection failed. Holds the reason, and whether the master had accepted the session.
    Broken(SessionError, bool),
    WelcomeTimeout,
    /// Another machine owns the Node.
    Rejected(pb::Rejection),
}

/// Returns the addresses to dial: those that the masters advertise, those by which they were reached, and `others`.
/// Behind NAT or a load balancer, the advertised ones may not work.
pub fn master_addresses(checkpoint: &crate::store::checkpoint::KubeletCheckpoint, others: &[String]) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let all = checkpoint.masters.iter().chain(&checkpoint.reached_masters).chain(others);
    all.filter(|address| seen.insert(*address)).cloned().collect()
}

/// The state of the attempts to connect since the last session that a master accepted.
struct Attempts {
    backoff: Backoff,
    welcome_timeout: Duration,
    /// The last failure in the log, which is not repeated.
    last_logged: String,
    /// Since when the masters have rejected this machine as a copy.
    duplicate_since: Option<Instant>,
    unreachable_since: Option<Instant>,
    /// Whether the log has suggested that the masters moved.
    has_advised: bool,
}

impl Attempts {
    fn new() -> Self {
        Self {
            backoff: Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY).with_seed(rand::random()),
            welcome_timeout: WELCOME_TIMEOUT,
            last_logged: String::new(),
            duplicate_since: None,
            unreachable_since: None,
            has_advised: false,
        }
    }

    fn log_failure(&mut self, reason: &SessionError) {
        if !self.has_advised
            && matches!(reason, SessionError::Connect(ConnectError::Unreachable(_)))
            && self.unreachable_since.get_or_insert_with(Instant::now).elapsed() >= ADDRESS_ADVICE_DELAY
        {
            self.has_advised = true;
            tracing::info!("if the masters have new addresses, run `hactl cluster set-address --master HOST` here");
        }

        let is_removed = reason.removal_epoch().is_some();
        let reason = reason.to_string();
        if reason != self.last_logged {
            let effect = if is_removed { "the node was removed" } else { "pods keep running" };
            tracing::warn!(%reason, "no session with a master; {effect}");
            self.last_logged = reason;
        }
    }
}

impl KubeletSession {
    /// Keeps a session open, reconnecting to the next master with back-off. Returns only when the kubelet stops.
    pub async fn run(mut self) {
        // The first Hello carries the Node object.
        if self.node.wait_for(|node| !node.is_empty()).await.is_err() {
            return;
        }

        let mut attempts = Attempts::new();
        let mut can_resume = false;
        let mut is_redirected = false;
        let mut latest_epoch = 0;
        loop {
            if self.pinned_masters.has_changed().unwrap_or(false) {
                self.pinned_masters.mark_unchanged();
                self.update_addresses();
            }

            let timeout = if is_redirected { REDIRECT_WELCOME_TIMEOUT } else { attempts.welcome_timeout };
            is_redirected = false;
            let reason = match self.run_once(timeout, latest_epoch, &mut can_resume).await {
                ExitReason::Broken(SessionError::PodManagerStopped, _) => return,
                // No master was tried, so none has failed.
                ExitReason::Broken(SessionError::Connect(ConnectError::Throttled), _) => continue,
                ExitReason::Broken(SessionError::LaterEpoch(epoch), _) => {
                    latest_epoch = epoch;
                    continue;
                }
                ExitReason::Broken(SessionError::Redirected(address), _) => {
                    tracing::info!(master = address, "moving the session to a master with fewer nodes");
                    if let Some(masters) = self.uplink.client() {
                        masters.prefer(&address);
                    }
                    attempts = Attempts::new();
                    is_redirected = true;
                    continue;
                }
                ExitReason::Broken(reason, was_welcomed) => {
                    if was_welcomed {
                        attempts = Attempts::new();
                    }
                    reason
                }
                ExitReason::WelcomeTimeout => {
                    if self.leases.any_held() {
                        self.leases.timeout.expired(self.uplink.addresses().len());
                    }
                    attempts.welcome_timeout = (attempts.welcome_timeout * 3 / 2).min(MAX_WELCOME_TIMEOUT);
                    SessionError::WelcomeTimeout
                }
                ExitReason::Rejected(rejection) => {
                    // The Node may hold the other machine's status by now.
                    can_resume = false;
                    // The same master is asked again, because it measures how long this machine has waited.
                    let retry_after = self.on_rejection(&rejection, &mut attempts).await;
                    tokio::time::sleep(retry_after).await;
                    continue;
                }
            };

            if let Some(epoch) = reason.removal_epoch() {
                self.record_removal(epoch);
            }
            attempts.log_failure(&reason);
            self.uplink.switch_master();
            attempts.backoff.wait().await;
        }
    }

    /// Passes the deletion of the Node to the pod manager, once for each epoch.
    fn record_removal(&self, epoch: u64) {
        if *self.store.removed_in_epoch.borrow() < Some(epoch) {
            self.store.removed_in_epoch.send_replace(Some(epoch));
        }
    }

    /// Records that another machine may own the Node. Returns the delay before the next attempt.
    async fn on_rejection(&self, rejection: &pb::Rejection, attempts: &mut Attempts) -> Duration {
        attempts.unreachable_since = None;
        attempts.has_advised = false;
        let (retry_after, explanation) = crate::node::ownership::explain(&self.node_name, rejection);
        if let Some(explanation) = explanation
            && explanation != attempts.last_logged
        {
            tracing::error!("{explanation}");
            attempts.last_logged = explanation;
        }

        if rejection.kind() != pb::rejection::Kind::Checking
            && !self.store.read_checkpoint(|checkpoint| checkpoint.machine.rejected)
        {
            // `hactl cluster leave` must not delete the other machine's Node from now on.
            self.store.update_checkpoint(|checkpoint, _| checkpoint.machine.rejected = true);
        }
        if self.claim.rejected(rejection.kind(), &mut attempts.duplicate_since) {
            self.give_up_node(rejection).await;
        }
        retry_after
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

    /// Opens and runs one session. `latest_epoch` is the last one that a master has named, and `can_resume` is whether
    /// an earlier session has delivered a full assignment.
    async fn run_once(&self, timeout: Duration, latest_epoch: u64, can_resume: &mut bool) -> ExitReason {
        let (followed_epoch, followed_revision) = self.store.position();
        let is_behind = followed_epoch < latest_epoch || followed_revision == 0;
        let offer = can_resume.then(|| Offer::new(&self.store));
        let machine = self.claim.current();
        let opening = async {
            let (up, outgoing) = mpsc::channel(64);
            let (epoch, revision, revision_proof) =
                self.store.read_checkpoint(|saved| (saved.epoch, saved.revision, saved.revision_proof.clone()));
            let hello = pb::Hello {
                node: self.node_name.clone(),
                uid: self.node_uid.clone(),
                epoch,
                revision,
                revision_proof,
                node_json: self.node.borrow().clone(),
                epoch_proof: self.store.epoch_proof().into(),
                wire_version: rpc::version::WIRE,
                wire_needs: rpc::version::OLDEST,
                instance: self.instance.clone(),
                machine: machine.clone(),
                resume: offer.as_ref().map(Offer::to_message),
                survivors: is_behind.then(|| resume::survivors(&self.store)),
            };
            let first = message(Up::Hello(hello));
            // The channel is empty and its receiver is alive, so this cannot fail.
            let _ = up.send(first).await;
            let (address, mut incoming) = self.uplink.open(outgoing).await?;
            let first = incoming.next().await.transpose();
            match first.map_err(|status| ConnectError::rejected(&address, &status))? {
                Some(pb::MasterMessage { message: Some(Down::Welcome(welcome)) }) => {
                    Ok(Ok((address, up, incoming, welcome)))
                }
                Some(pb::MasterMessage { message: Some(Down::Rejection(rejection)) }) => Ok(Err(rejection)),
                _ => Err(SessionError::NoWelcome(address)),
            }
        };

        let timeout = if self.leases.any_held() { self.leases.timeout.get() } else { timeout };
        let opened = tokio::select! {
            () = self.claim.address_changed(machine.as_ref()) => {
                return ExitReason::Broken(SessionError::AddressChanged, true);
            }
            opened = tokio::time::timeout(timeout, opening) => opened,
        };
        let (address, up, incoming, welcome) = match opened {
            Err(_) => return ExitReason::WelcomeTimeout,
            Ok(Err(reason)) => return ExitReason::Broken(reason, false),
            Ok(Ok(Err(rejection))) => return ExitReason::Rejected(rejection),
            Ok(Ok(Ok(opened))) => opened,
        };

        if welcome.cluster_id != self.cluster_id {
            return ExitReason::Broken(SessionError::OtherCluster { address, cluster_id: welcome.cluster_id }, false);
        }
        let (epoch, _) = self.store.position();
        if welcome.epoch < epoch {
            let reason = SessionError::OlderEpoch { address, theirs: welcome.epoch, ours: epoch };
            return ExitReason::Broken(reason, false);
        }
        let understood = rpc::version::check(&address, welcome.wire_version, welcome.wire_needs);
        if let Err(reason) = understood {
            return ExitReason::Broken(SessionError::Incompatible(reason), false);
        }

        self.store.set_epoch_proof(String::from_utf8_lossy(&welcome.epoch_proof).into_owned());
        if welcome.epoch > epoch && !is_behind {
            return ExitReason::Broken(SessionError::LaterEpoch(welcome.epoch), true);
        }
        self.store.removed_in_epoch.send_replace(None);
        self.record_welcome(&address, machine.as_ref());
        tracing::info!(master = %address, "session opened");

        let mut exchange = Exchange::new(self, &address, up, incoming, offer.unwrap_or_default(), &welcome);
        let reason = exchange.run(machine.as_ref()).await;
        *can_resume = (*can_resume || exchange.is_synced()) && !matches!(reason, SessionError::InvalidResume);
        ExitReason::Broken(reason, true)
    }
}

fn message(message: Up) -> pb::NodeMessage {
    pb::NodeMessage { message: Some(message) }
}

#[cfg(test)]
mod tests;
