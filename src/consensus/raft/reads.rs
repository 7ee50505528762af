//! Linearizable reads with Raft's ReadIndex protocol. One round serves all waiting readers.
//!
//! A reader joins the next round, never one in flight: only a round that began after the reader arrived covers all
//! writes acknowledged before then. On a follower, a round is an RPC to the leader.
//!
//! A round costs several times as much as a small request, so a busy master makes few rounds with many readers each.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use openraft::ReadPolicy;
use openraft::errors::{LinearizableReadError, RaftError};
use state::State;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::raft::batcher::REQUEST_TIMEOUT;
use crate::raft::deferred_wakeup::DeferredWakeup;
use crate::raft::leadership::wait_leader_change;
use crate::raft::tasks::InstanceTasks;
use crate::raft::transport::PeerTransport;
use crate::raft::types::RaftHandle;
use crate::state_machine::PublishedState;
use openraft::async_runtime::watch::WatchReceiver as _;

/// Maximum number of readers waiting for a ReadIndex round.
const MAX_QUEUED_READS: usize = 16 << 10;
/// Maximum number of ReadIndex rounds in flight.
const MAX_IN_FLIGHT_ROUNDS: usize = 2;
/// Time after which a round no longer holds back the next one.
const SLOW_ROUND: Duration = Duration::from_millis(5);
/// After a round with at least this many readers, the next one waits for as many again. A few clients never wait.
const MIN_BUSY_READERS: usize = 4;
/// Maximum time after the end of a round for which the next one waits for more readers.
const MAX_GATHER_TIME: Duration = Duration::from_millis(2);

type ReadIndexResult = Result<u64, ReadIndexError>;

/// The reason why a ReadIndex round failed. The read had no effect, so the caller may retry it.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ReadIndexError {
    /// This member is shutting down.
    #[error("this member is stopping")]
    Stopping,
    /// No leader is known.
    #[error("there is no leader")]
    NoLeader,
    /// The member with this ID leads, and must confirm the read.
    #[error("member {0} leads")]
    OtherLeader(u64),
    /// The leader did not respond in time.
    #[error("{leader} did not respond")]
    LeaderTimeout { leader: String },
    /// Leadership changed during the round.
    #[error("{leader} no longer leads")]
    LeaderChanged { leader: String },
    /// The call to the leader failed, or the leader rejected it.
    #[error("{}", .0.message())]
    Remote(tonic::Status),
    /// This member could not confirm its leadership with a quorum.
    #[error("{0}")]
    Unconfirmed(Arc<dyn std::error::Error + Send + Sync>),
    /// The entry with this index was confirmed but not applied in time.
    #[error("entry {0} is not applied here within {REQUEST_TIMEOUT:?}")]
    NotApplied(u64),
}

/// Handle to the task that batches linearizable reads into ReadIndex rounds.
pub struct ReadIndexBatcher {
    readers: mpsc::Sender<PendingLinearizableRead>,
    /// The task waits for this notification, never for the queue itself.
    wakeup: DeferredWakeup,
    published: Arc<PublishedState>,
}

struct PendingLinearizableRead {
    /// Whether a follower sent the request, in which case this member must be the leader.
    from_follower: bool,
    done: oneshot::Sender<ReadIndexResult>,
}

struct BatcherContext {
    id: u64,
    raft: RaftHandle,
    transport: Arc<dyn PeerTransport>,
    published: Arc<PublishedState>,
}

impl ReadIndexBatcher {
    /// Spawns the ReadIndex task in `tasks`.
    pub fn start(
        tasks: &InstanceTasks,
        id: u64,
        raft: RaftHandle,
        transport: Arc<dyn PeerTransport>,
        published: Arc<PublishedState>,
    ) -> Self {
        let (readers, queue) = mpsc::channel(MAX_QUEUED_READS);
        let parts = BatcherContext { id, raft, transport, published: published.clone() };
        let wakeup = DeferredWakeup::default();
        tasks.essential("raft-reads", run(parts, queue, wakeup.clone()));
        Self { readers, wakeup, published }
    }

    /// Makes one attempt at a linearizable read and returns the state.
    pub async fn read(&self) -> Result<Arc<State>, ReadIndexError> {
        // The round itself waits until the index is applied, once for all its readers.
        self.join(false).await?;
        Ok(self.published.state.load_full())
    }

    /// Returns the index that a follower's readers must wait for. Fails unless this member is the leader.
    pub async fn leader_index(&self) -> ReadIndexResult {
        self.join(true).await
    }

    async fn join(&self, from_follower: bool) -> ReadIndexResult {
        let (done, response) = oneshot::channel();
        self.readers
            .send(PendingLinearizableRead { from_follower, done })
            .await
            .map_err(|_| ReadIndexError::Stopping)?;
        self.wakeup.notify_when_idle();
        response.await.map_err(|_| ReadIndexError::Stopping)?
    }
}

/// Decides when the next ReadIndex round starts.
struct ReadIndexSchedule {
    last_start: Instant,
    last_end: Instant,
    /// The number of readers in the round that started last.
    last_readers: usize,
}

impl ReadIndexSchedule {
    /// Returns when a round for `waiting` readers may start, possibly in the past, or `None` if none can start.
    fn next_start(&self, waiting: usize, in_flight: usize) -> Option<Instant> {
        if waiting == 0 || in_flight >= MAX_IN_FLIGHT_ROUNDS {
            None
        } else if in_flight > 0 {
            Some(self.last_start + SLOW_ROUND)
        } else if self.last_readers >= MIN_BUSY_READERS && waiting < self.last_readers {
            Some(self.last_end + MAX_GATHER_TIME)
        } else {
            Some(self.last_end)
        }
    }
}

async fn run(parts: BatcherContext, mut queue: mpsc::Receiver<PendingLinearizableRead>, wakeup: DeferredWakeup) {
    let mut rounds = FuturesUnordered::new();
    let mut schedule = ReadIndexSchedule { last_start: Instant::now(), last_end: Instant::now(), last_readers: 0 };
    loop {
        let now = Instant::now();
        let waiting = queue.len();
        let start = schedule.next_start(waiting, rounds.len());
        if start.is_some_and(|start| start <= now) {
            let readers: Vec<_> = std::iter::from_fn(|| queue.try_recv().ok()).take(MAX_QUEUED_READS).collect();
            (schedule.last_start, schedule.last_readers) = (now, readers.len());
            rounds.push(parts.round(readers));
            continue;
        }
        // While a round is in flight, only the first waiting reader changes the schedule.
        let needs_wakeup = rounds.is_empty() || waiting == 0;
        tokio::select! {
            biased;
            Some(()) = rounds.next() => schedule.last_end = Instant::now(),
            () = wakeup.notified(), if needs_wakeup => {}
            () = tokio::time::sleep_until(start.unwrap_or(now)), if start.is_some() => {}
        }
    }
}

impl BatcherContext {
    async fn round(&self, readers: Vec<PendingLinearizableRead>) {
        let (leader, member) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let leader = metrics.current_leader;
            (leader, leader.and_then(|id| metrics.membership_config.get_node(&id).cloned()))
        };
        let (from_follower, local): (Vec<_>, Vec<_>) = readers.into_iter().partition(|reader| reader.from_follower);
        if leader == Some(self.id) {
            let index = self.local_read_index().await;
            respond(from_follower, &index);
            self.respond_when_applied(local, index).await;
            return;
        }
        let reason = leader.map_or(ReadIndexError::NoLeader, ReadIndexError::OtherLeader);
        respond(from_follower, &Err(reason.clone()));
        if local.is_empty() {
            return;
        }
        let index = match member {
            None => Err(reason),
            Some(member) => tokio::select! {
                biased;
                response = tokio::time::timeout(REQUEST_TIMEOUT, self.transport.read_index(&member)) => match response {
                    Ok(index) => index.map_err(ReadIndexError::Remote),
                    Err(_) => Err(ReadIndexError::LeaderTimeout { leader: member.name.clone() }),
                },
                // A call to a dead leader may hang for a long time. The readers retry at the next leader.
                () = wait_leader_change(&self.raft, member.id) => {
                    Err(ReadIndexError::LeaderChanged { leader: member.name.clone() })
                }
            },
        };
        self.respond_when_applied(local, index).await;
    }

    async fn local_read_index(&self) -> ReadIndexResult {
        if state::mutants::is_chosen("stale-read") {
            return Ok(self.published.applied.borrow().next.saturating_sub(1));
        }
        let linearizer = self.raft.get_read_linearizer(ReadPolicy::ReadIndex).await;
        match linearizer {
            Ok(linearizer) => Ok(linearizer.read_log_id().index()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Err(forward.leader_id.map_or(ReadIndexError::NoLeader, ReadIndexError::OtherLeader))
            }
            Err(error) => Err(ReadIndexError::Unconfirmed(Arc::new(error))),
        }
    }

    async fn respond_when_applied(&self, readers: Vec<PendingLinearizableRead>, index: ReadIndexResult) {
        let outcome = match index {
            Err(error) => Err(error),
            Ok(index) => match tokio::time::timeout(REQUEST_TIMEOUT, self.published.wait_applied(index)).await {
                Ok(()) => Ok(index),
                Err(_) => Err(ReadIndexError::NotApplied(index)),
            },
        };
        respond(readers, &outcome);
    }
}

fn respond(readers: Vec<PendingLinearizableRead>, outcome: &ReadIndexResult) {
    for reader in readers {
        let _ = reader.done.send(outcome.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_wait_only_on_a_busy_member_and_for_a_limited_time() {
        let last_start = Instant::now();
        let last_end = last_start + Duration::from_millis(1);
        for (last_readers, waiting, in_flight, expected) in [
            (1, 0, 0, None),
            (1, 1, 0, Some(last_end)),
            (MIN_BUSY_READERS - 1, 1, 0, Some(last_end)),
            (30, 29, 0, Some(last_end + MAX_GATHER_TIME)),
            (30, 30, 0, Some(last_end)),
            (1, 30, 1, Some(last_start + SLOW_ROUND)),
            (1, 30, MAX_IN_FLIGHT_ROUNDS, None),
        ] {
            let schedule = ReadIndexSchedule { last_start, last_end, last_readers };
            assert_eq!(schedule.next_start(waiting, in_flight), expected, "{last_readers} {waiting} {in_flight}");
        }
    }
}
