//! Lets a new commit index travel with the next entries instead of in a message of its own.
//!
//! After each commit openraft sends every follower an AppendEntries request without entries, which doubles the number
//! of messages. While entries follow each other closely, such a request is held back, and the next request replaces it.
//! It is sent at once if the log was idle before, or if a follower waits for it to finish a write or a read.
//!
//! **Invariant:** only a request without entries is delayed or dropped, and only in favour of a later request of the
//! same stream. The first request of a stream, which may be a probe, is never delayed.

use std::pin::Pin;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use tokio::sync::watch;
use tokio::time::{Instant, Sleep};

use crate::raft::types::RaftTypes;

/// Maximum time for which a commit index waits for entries to travel with.
const MAX_DELAY: Duration = Duration::from_millis(2);

type AppendRequest = AppendEntriesRequest<RaftTypes>;

/// The highest log index that a follower must apply before it can respond to a client.
#[derive(Default)]
pub struct AwaitedCommitIndex(watch::Sender<u64>);

impl AwaitedCommitIndex {
    /// Records that a follower waits for the entry at `index`, so that its commit is sent without delay.
    pub fn raise(&self, index: u64) {
        self.0.send_if_modified(|awaited| std::mem::replace(awaited, index.max(*awaited)) < index);
    }

    /// Returns `requests` without the commit-only requests that a later request replaces in time.
    pub fn coalesce(&self, requests: BoxStream<'static, AppendRequest>) -> BoxStream<'static, AppendRequest> {
        let coalescer = CommitUpdateCoalescer {
            requests: requests.fuse().boxed(),
            awaited: self.0.subscribe(),
            timer: Box::pin(tokio::time::sleep(Duration::ZERO)),
            sent_commit: 0,
            received_at: None,
            is_busy: false,
        };
        futures::stream::unfold(coalescer, |mut coalescer| async move {
            let request = coalescer.next().await?;
            coalescer.sent_commit = request.leader_commit.map_or(0, |id| id.index);
            Some((request, coalescer))
        })
        .boxed()
    }
}

struct CommitUpdateCoalescer {
    requests: BoxStream<'static, AppendRequest>,
    awaited: watch::Receiver<u64>,
    /// Reused, because postponing a timer is much cheaper than registering one.
    timer: Pin<Box<Sleep>>,
    /// The commit index of the last request that was passed on.
    sent_commit: u64,
    /// Arrival time of the last request.
    received_at: Option<Instant>,
    /// Whether the last entries followed the request before them within [`MAX_DELAY`], so that more are likely.
    is_busy: bool,
}

impl CommitUpdateCoalescer {
    async fn next(&mut self) -> Option<AppendRequest> {
        let mut request = self.requests.next().await?;
        let deadline = Instant::now() + MAX_DELAY;
        loop {
            let previous = self.received_at.replace(Instant::now());
            if !request.entries.is_empty() {
                // The commit of a membership change may end this stream, so it must not wait.
                self.is_busy = previous.is_some_and(|at| at.elapsed() <= MAX_DELAY)
                    && !request.entries.iter().any(|entry| matches!(entry.payload, EntryPayload::Membership(_)));
                return Some(request);
            }
            if !self.is_busy {
                return Some(request);
            }
            self.timer.as_mut().reset(deadline);
            let sent_commit = self.sent_commit;
            let later = tokio::select! {
                biased;
                later = self.requests.next() => later,
                _ = self.awaited.wait_for(|awaited| *awaited > sent_commit).map(drop) => None,
                () = &mut self.timer => None,
            };
            match later {
                Some(later) => request = later,
                None => return Some(request),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::{RaftLogEntry, RaftVote, log_id};

    #[tokio::test(start_paused = true)]
    async fn a_commit_index_waits_for_entries_only_while_they_are_frequent_and_nobody_needs_it() {
        let (sender, requests) = futures::channel::mpsc::unbounded();
        let awaited = AwaitedCommitIndex::default();
        let mut sent = awaited.coalesce(requests.boxed()).map(|request| request.leader_commit);
        let send = |entry: Option<u64>, commit: u64| {
            let entry = entry.map(|index| RaftLogEntry { log_id: log_id(1, index), payload: EntryPayload::Blank });
            let vote = RaftVote::new(1, 1);
            let leader_commit = Some(log_id(1, commit));
            let request = AppendRequest { vote, prev_log_id: None, leader_commit, entries: Vec::from_iter(entry) };
            sender.unbounded_send(request).expect("the stream is open");
        };
        // The entry to send, the commit index, and whether the request is passed on at once.
        for (entry, commit, is_sent) in
            [(Some(1), 0, true), (None, 1, true), (Some(2), 1, true), (None, 2, false), (Some(3), 2, true)]
        {
            send(entry, commit);
            assert_eq!(sent.next().now_or_never().is_some(), is_sent, "{entry:?} {commit}");
        }
        send(None, 3);
        assert_eq!(sent.next().now_or_never(), None);
        awaited.raise(3);
        assert_eq!(sent.next().now_or_never(), Some(Some(Some(log_id(1, 3)))));
        send(None, 4);
        assert_eq!(sent.next().now_or_never(), None);
        assert_eq!(tokio::time::timeout(MAX_DELAY * 2, sent.next()).await, Ok(Some(Some(log_id(1, 4)))));
    }
}
