//! Batches proposals into Raft log entries. The next batch accumulates while the previous ones are in flight, and while
//! the proposing thread has other requests to work on; no timer is involved.
//!
//! ```text
//!   attempt ──queue──▶ one task: take the whole queue,up to `batch_bytes` ─▶ leader here: one raft entry
//!                                        (at most 2 batches in flight)   └─▶ leader elsewhere: one Propose call
//! ```
//!
//! A single task does all the work and polls the in-flight batches itself.
//!
//! Each call makes one attempt; the `node` module retries with the same proposal ids.
//!
//! **Invariant:** an attempt that ends as `Rejected` or `InsufficientSpace` has not added anything to any log.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use base::health::Progress;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;
use prost::Message as _;
use state::CommandOutcome;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::Instant;
use tonic::Status;

use crate::raft::deferred_wakeup::DeferredWakeup;
use crate::raft::leadership::wait_leader_change;
use crate::raft::peer_disks::FullDisks;
use crate::raft::tasks::InstanceTasks;
use crate::raft::transport::{PeerTransport, is_insufficient_space, is_rejected};
use crate::raft::types::{CommandBatch, RaftHandle, RaftMember};
use crate::state_machine::PublishedState;
use crate::storage::disk_space::DiskMonitor;
use openraft::async_runtime::watch::WatchReceiver as _;

/// Maximum size of one encoded command, in bytes. With its framing it stays below the gRPC message limit between peers.
pub const MAX_COMMAND_BYTES: usize = 3 << 20;
/// Maximum number of batches in flight: one is being synced while the previous one is applied. More would make batches
/// smaller, and the cost per log entry is higher than the cost per command.
const MAX_IN_FLIGHT_BATCHES: usize = 2;
/// Maximum number of queued proposals.
const MAX_QUEUED_PROPOSALS: usize = 4096;
/// Maximum total size of the queued proposals, in KiB.
const MAX_QUEUED_KIB: usize = 64 << 10;
/// Timeout for a proposal or a linearizable read. A batch that times out may still be applied later.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Extra time, after its deadline, for which the caller waits for a proposal that is already in flight.
const IN_FLIGHT_GRACE_PERIOD: Duration = Duration::from_millis(500);

/// The result of one attempt to replicate some commands.
#[derive(Debug)]
pub enum RaftProposalResult {
    /// The commands were applied to the local state. Holds their outcomes, in order, and the index of the log entry.
    Applied { outcomes: Vec<CommandOutcome>, index: u64 },
    /// The commands were rejected and are certainly not in any log.
    Rejected(String),
    /// The commands are not in any log, and a retry would fail too: no majority of the voters has free disk space.
    InsufficientSpace(String),
    /// The result is unknown: the commands may be in a log and may still be applied.
    Unknown(String),
}

/// Whether a proposal may be forwarded to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProposalForwardingPolicy {
    Forward,
    /// The proposal may only be appended to this member's own log.
    LocalOnly,
}

const QUEUED: u8 = 0;
const TAKEN: u8 = 1;
const WITHDRAWN: u8 = 2;

struct QueuedRaftProposal {
    commands: Vec<Bytes>,
    bytes: usize,
    route: ProposalForwardingPolicy,
    state: Arc<AtomicU8>,
    done: oneshot::Sender<RaftProposalResult>,
    _permit: OwnedSemaphorePermit,
}

/// Withdraws a proposal from the queue when its caller is cancelled before the proposal is batched.
struct ProposalCancellationGuard(Arc<AtomicU8>);

impl ProposalCancellationGuard {
    /// Withdraws the proposal. Returns true if it had not been batched yet, so it will never be sent.
    fn withdraw(&self) -> bool {
        self.0.compare_exchange(QUEUED, WITHDRAWN, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }
}

impl Drop for ProposalCancellationGuard {
    fn drop(&mut self) {
        self.withdraw();
    }
}

/// Handle to the task that batches proposals into Raft log entries.
pub struct RaftProposalBatcher {
    queue: mpsc::Sender<QueuedRaftProposal>,
    bytes: Arc<Semaphore>,
    /// The task waits for this notification, never for the queue itself.
    wakeup: DeferredWakeup,
}

/// The dependencies of the task that batches proposals.
pub struct ProposalBatcherContext {
    /// Raft id of this member.
    pub id: u64,
    /// Handle to the local openraft instance.
    pub raft: RaftHandle,
    /// Transport for forwarding batches to the leader.
    pub transport: Arc<dyn PeerTransport>,
    /// Records the batches that were forwarded and are not applied yet.
    pub forwarded: Progress,
    /// The applied state, used to wait until a forwarded batch has been applied locally.
    pub published: Arc<PublishedState>,
    /// Monitor of the free space on this member's disk.
    pub disk: Arc<DiskMonitor>,
    /// The other members that report a full disk.
    pub peer_disks: Arc<FullDisks>,
    /// Maximum encoded size of the commands in one log entry, in bytes. A single larger command gets its own entry.
    pub batch_bytes: usize,
}

impl RaftProposalBatcher {
    /// Spawns the batching task in `tasks`.
    pub fn start(tasks: &InstanceTasks, parts: ProposalBatcherContext) -> Self {
        let (queue, items) = mpsc::channel(MAX_QUEUED_PROPOSALS);
        let wakeup = DeferredWakeup::default();
        tasks.essential("raft-proposals", run(parts, items, wakeup.clone()));
        Self { queue, bytes: Arc::new(Semaphore::new(MAX_QUEUED_KIB)), wakeup }
    }

    /// Makes one attempt to replicate `commands`, forwarding them to the leader if necessary.
    pub async fn attempt(&self, commands: Vec<Bytes>, deadline: Instant) -> RaftProposalResult {
        self.enqueue(commands, ProposalForwardingPolicy::Forward, deadline).await
    }

    /// Makes one attempt to append `commands` to this member's own log. Rejects them if this member is not the leader.
    pub async fn attempt_local(&self, commands: Vec<Bytes>, deadline: Instant) -> RaftProposalResult {
        self.enqueue(commands, ProposalForwardingPolicy::LocalOnly, deadline).await
    }

    async fn enqueue(
        &self,
        commands: Vec<Bytes>,
        route: ProposalForwardingPolicy,
        deadline: Instant,
    ) -> RaftProposalResult {
        let bytes: usize = commands.iter().map(Bytes::len).sum();
        let kib = (bytes >> 10).min(MAX_QUEUED_KIB - 1) as u32 + 1;
        let stopped = || RaftProposalResult::Rejected("this member is stopping".into());
        let enqueued = async {
            let permit = self.bytes.clone().acquire_many_owned(kib).await.ok()?;
            let (done, outcome) = oneshot::channel();
            let state = Arc::new(AtomicU8::new(QUEUED));
            let ticket = ProposalCancellationGuard(state.clone());
            let item = QueuedRaftProposal { commands, bytes, route, state, done, _permit: permit };
            self.queue.send(item).await.ok()?;
            self.wakeup.notify_when_idle();
            Some((ticket, outcome))
        };
        let (ticket, outcome) = match tokio::time::timeout_at(deadline, enqueued).await {
            Ok(Some(enqueued)) => enqueued,
            Ok(None) => return stopped(),
            Err(_) => return RaftProposalResult::Rejected("too many pending proposals".into()),
        };
        tokio::pin!(outcome);
        let response = match tokio::time::timeout_at(deadline, &mut outcome).await {
            Ok(response) => response,
            Err(_) if ticket.withdraw() => return RaftProposalResult::Rejected("too many pending proposals".into()),
            // The proposal is in flight, so the response usually arrives soon.
            Err(_) => match tokio::time::timeout(IN_FLIGHT_GRACE_PERIOD, outcome).await {
                Ok(response) => response,
                Err(_) => return RaftProposalResult::Unknown("not committed in time".into()),
            },
        };
        match response {
            Ok(attempt) => attempt,
            Err(_) if ticket.withdraw() => stopped(),
            Err(_) => RaftProposalResult::Unknown("this member is stopping".into()),
        }
    }
}

/// A batch in flight. The future completes when every caller has received its result.
type InFlightBatch<'a> = BoxFuture<'a, ()>;

async fn run(parts: ProposalBatcherContext, mut queue: mpsc::Receiver<QueuedRaftProposal>, wakeup: DeferredWakeup) {
    let mut in_flight: FuturesUnordered<InFlightBatch<'_>> = FuturesUnordered::new();
    let mut carried_over = None;
    loop {
        // While the in-flight limit is reached the queue fills up; the queued proposals then form one batch.
        let free = in_flight.len() < MAX_IN_FLIGHT_BATCHES;
        let first = match carried_over.take() {
            Some(item) if free => item,
            item => {
                carried_over = item;
                tokio::select! {
                    biased;
                    Some(()) = in_flight.next() => continue,
                    () = wakeup.notified(), if free => match queue.try_recv() {
                        Ok(item) => item,
                        Err(_) => continue,
                    },
                }
            }
        };
        let items = take_batch(first, &mut queue, &mut carried_over, parts.batch_bytes);
        if !items.is_empty() {
            let dispatched = parts.dispatch(items).await;
            in_flight.push(dispatched);
        }
    }
}

/// Takes queued proposals up to `batch_bytes`. The first one that does not fit is carried over to the next batch.
fn take_batch(
    first: QueuedRaftProposal,
    queue: &mut mpsc::Receiver<QueuedRaftProposal>,
    carried_over: &mut Option<QueuedRaftProposal>,
    batch_bytes: usize,
) -> Vec<QueuedRaftProposal> {
    let mut items = Vec::new();
    let mut bytes = 0;
    let mut next = Some(first);
    while let Some(item) = next {
        if bytes > 0 && bytes + item.bytes > batch_bytes {
            *carried_over = Some(item);
            break;
        }
        if item.state.compare_exchange(QUEUED, TAKEN, Ordering::AcqRel, Ordering::Acquire).is_ok() {
            bytes += item.bytes;
            items.push(item);
        }
        next = queue.try_recv().ok();
    }
    items
}

impl ProposalBatcherContext {
    /// Sends a batch. On the leader, the batch is in openraft's queue behind all earlier batches when this returns. On
    /// a follower, the calls to the leader start in order but may arrive in any order: a caller that needs ordering
    /// must wait for the first change, or put both changes into one command.
    async fn dispatch(&self, items: Vec<QueuedRaftProposal>) -> InFlightBatch<'_> {
        let (leader, member) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let leader = metrics.current_leader;
            let member = leader.and_then(|id| metrics.membership_config.get_node(&id).cloned());
            (leader, member)
        };
        if leader == Some(self.id) {
            return self.propose_local(items).await;
        }
        let (forwardable, here): (Vec<_>, Vec<_>) =
            items.into_iter().partition(|item| item.route == ProposalForwardingPolicy::Forward);
        let reason = match leader {
            Some(id) => format!("member {id} leads"),
            None => "there is no leader".into(),
        };
        respond_to_all(here, || RaftProposalResult::Rejected(reason.clone()));
        match member {
            Some(member) if !forwardable.is_empty() => self.forward_to_leader(member, forwardable).boxed(),
            _ => {
                respond_to_all(forwardable, || RaftProposalResult::Rejected(reason.clone()));
                std::future::ready(()).boxed()
            }
        }
    }

    async fn propose_local(&self, items: Vec<QueuedRaftProposal>) -> InFlightBatch<'_> {
        let commands: Vec<Bytes> = items.iter().flat_map(|item| item.commands.iter().cloned()).collect();
        metrics::histogram!("hactl_raft_batch_commands").record(commands.len() as f64);
        let started = Instant::now();
        let (responder, applied) = ProgressResponder::complete_only();
        if let Err(error) = self.raft.write(CommandBatch::new(commands)).responder(responder).await {
            respond_to_all(items, || RaftProposalResult::Rejected(error.to_string()));
            return std::future::ready(()).boxed();
        }
        async move {
            let outcome = tokio::select! {
                biased;
                outcome = tokio::time::timeout(REQUEST_TIMEOUT, applied) => outcome,
                reason = self.wait_insufficient_space() => {
                    return respond_to_all(items, || RaftProposalResult::Unknown(format!("it is in the leader's log, which {reason}")));
                }
            };
            match outcome {
                Ok(Ok(Ok(response))) => {
                    metrics::histogram!("hactl_raft_commit_seconds").record(started.elapsed().as_secs_f64());
                    distribute_outcomes(items, response.data.outcomes, response.log_id.index);
                }
                Ok(Ok(Err(ClientWriteError::ForwardToLeader(_)))) => {
                    respond_to_all(items, || RaftProposalResult::Rejected("this member cannot act as leader".into()));
                }
                Ok(Ok(Err(error))) => respond_to_all(items, || RaftProposalResult::Unknown(error.to_string())),
                Ok(Err(_)) => respond_to_all(items, || RaftProposalResult::Unknown("this member is stopping".into())),
                Err(_) => respond_to_all(items, || RaftProposalResult::Unknown(format!("not committed within {REQUEST_TIMEOUT:?}"))),
            }
        }
        .boxed()
    }

    /// Waits until no majority of the voters has disk space for this leader's log, and returns the reason.
    async fn wait_insufficient_space(&self) -> String {
        let mut room = self.peer_disks.watch();
        loop {
            room.borrow_and_update();
            if let Some(reason) = self
                .peer_disks
                .insufficient_space_reason(&self.raft.metrics().borrow_watched(), self.disk.full_reason())
            {
                return reason;
            }
            if room.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    async fn forward_to_leader(&self, leader: RaftMember, items: Vec<QueuedRaftProposal>) {
        let _pending = self.forwarded.begin();
        let commands = items.iter().flat_map(|item| item.commands.iter().cloned()).collect();
        let call = async {
            // A call to a dead leader may hang for a long time. The retry goes to the next leader, which deduplicates
            // by proposal id.
            let proposed = tokio::select! {
                biased;
                response = self.transport.propose(&leader, commands) => response?,
                () = wait_leader_change(&self.raft, leader.id) => {
                    return Err(Status::aborted(format!("member {} no longer leads", leader.id)));
                }
            };
            self.published.wait_applied(proposed.index).await;
            Ok(proposed)
        };
        match tokio::time::timeout(REQUEST_TIMEOUT, call).await {
            Ok(Ok(proposed)) => {
                match proposed.outcomes.into_iter().map(CommandOutcome::decode).collect::<Result<_, _>>() {
                    Ok(outcomes) => distribute_outcomes(items, outcomes, proposed.index),
                    // The batch was applied, but only a newer version can decode its outcomes.
                    Err(error) => respond_to_all(items, || {
                        RaftProposalResult::Unknown(format!("invalid response from the leader: {error}"))
                    }),
                }
            }
            Ok(Err(status)) if is_insufficient_space(&status) => {
                respond_to_all(items, || RaftProposalResult::InsufficientSpace(status.message().to_string()));
            }
            Ok(Err(status)) if is_rejected(&status) => {
                respond_to_all(items, || RaftProposalResult::Rejected(status.message().to_string()));
            }
            Ok(Err(status)) => respond_to_all(items, || RaftProposalResult::Unknown(status.message().to_string())),
            Err(_) => {
                respond_to_all(items, || RaftProposalResult::Unknown(format!("not applied within {REQUEST_TIMEOUT:?}")))
            }
        }
    }
}

fn respond_to_all(items: Vec<QueuedRaftProposal>, attempt: impl Fn() -> RaftProposalResult) {
    for item in items {
        // Sending fails only if the caller has given up.
        let _ = item.done.send(attempt());
    }
}

fn distribute_outcomes(items: Vec<QueuedRaftProposal>, outcomes: Vec<CommandOutcome>, index: u64) {
    let mut outcomes = outcomes.into_iter();
    for item in items {
        let item_outcomes: Vec<CommandOutcome> = outcomes.by_ref().take(item.commands.len()).collect();
        let attempt = if item_outcomes.len() == item.commands.len() {
            RaftProposalResult::Applied { outcomes: item_outcomes, index }
        } else {
            RaftProposalResult::Unknown("the leader returned fewer outcomes than commands".into())
        };
        let _ = item.done.send(attempt);
    }
}
