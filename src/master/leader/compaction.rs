//! Compacts the history once it is older than the `history-retention` setting, and evicts events from its largest
//! collections while it exceeds `history-bytes`.

use std::collections::VecDeque;
use std::time::Duration;

use replica::{Error, Term};
use state::{Command, CompactHistoryOp, EVICTION_VERSION, MARK_BYTES, Revision, State, StoreTransactionOp, op};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use super::LeaderContext;
use super::panic_isolation::offload;

/// Interval at which the history is checked while nothing is written.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time between the check of the history's size and its eviction, in which watchers can read a burst that exceeds the
/// limit by itself. It is also the minimum interval between checks, so the writes of twice this time can exceed it.
const EVICTION_DELAY: Duration = Duration::from_millis(100);
/// When the history exceeds its size limit, the limit divided by this number is freed, so that steady writes do not
/// trigger eviction constantly.
const HEADROOM_DIVISOR: u64 = 8;
/// Names and nodes get eviction marks of their own while all marks take less than the limit divided by this number.
/// If the marks of collections raise that share to twice as much, the history is compacted instead, which frees them.
const MARKS_DIVISOR: u64 = 8;
/// Maximum number of revisions that one command compacts or evicts. The command is applied atomically, on the thread
/// that also sends heartbeats.
const MAX_REVISIONS_PER_COMMAND: u64 = 1000;
/// Minimum interval between warnings that the history exceeds its size limit.
const WARN_INTERVAL: Duration = Duration::from_secs(60);
/// Interval at which the current revision is sampled to track its age. A quarter of `history-retention` is used if that
/// is shorter.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(30);

/// Keeps the history within its age and size until the term ends.
pub async fn run(leader: LeaderContext, term: Term, term_ended: CancellationToken) {
    let mut ticker = tokio::time::interval(CHECK_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut applied = leader.replica.applied();
    let mut ages = RevisionAges::default();
    let mut warned: Option<Instant> = None;
    loop {
        tokio::select! {
            biased;
            () = term_ended.cancelled() => return,
            _ = ticker.tick() => {}
            Ok(()) = applied.changed() => {}
        }
        let limits = (leader.store_limits)();
        let limit = limits.history_bytes;
        let state = leader.replica.local_state();
        let expired = ages.expire(Instant::now(), state.revision(), limits.history);
        let bytes = state.history_bytes();
        metrics::gauge!("hactl_bound_used", "setting" => "history-bytes").set(bytes as f64);

        let mut ops = compaction_ops(&state, expired);
        // What has expired goes first. The next check shows whether that was enough.
        if bytes > limit && ops.is_empty() {
            if warned.is_none_or(|at| at.elapsed() >= WARN_INTERVAL) {
                warned = Some(Instant::now());
                tracing::warn!(
                    bytes,
                    limit,
                    "history exceeds its size limit (setting history-bytes); compacting early"
                );
            }
            ops = offload(move || shrink_ops(&state, limit)).await;
        } else {
            drop(state);
        }

        if term_ended.run_until_cancelled(tokio::time::sleep(EVICTION_DELAY)).await.is_none() {
            return;
        }
        for op in ops {
            match leader.propose(term, Command { ops: vec![op], ..Command::default() }).await {
                Ok(_) => {}
                Err(Error::Deposed(_)) => return,
                Err(error) => {
                    tracing::warn!(%error, "compaction failed; will retry");
                    break;
                }
            }
        }
    }
}

/// Samples of the revision, from which the age of the history follows.
#[derive(Default)]
struct RevisionAges {
    samples: VecDeque<(Instant, Revision)>,
}

impl RevisionAges {
    /// Records the current revision, and returns the newest one that has become older than `retention`, or 0.
    fn expire(&mut self, now: Instant, current: Revision, retention: Duration) -> Revision {
        let interval = SAMPLE_INTERVAL.min(retention / 4);
        if self.samples.back().is_none_or(|(at, _)| now.saturating_duration_since(*at) >= interval) {
            self.samples.push_back((now, current));
        }

        let mut expired = 0;
        while let Some((at, revision)) = self.samples.front().copied()
            && now.saturating_duration_since(at) >= retention
        {
            expired = revision;
            self.samples.pop_front();
        }
        expired
    }
}

/// Returns the operations that bring the history below `limit` bytes, each for a command of its own.
fn shrink_ops(state: &State, limit: u64) -> Vec<StoreTransactionOp> {
    let target = limit - limit / HEADROOM_DIVISOR;
    let mark_bytes = limit / MARKS_DIVISOR;
    if state.version() < EVICTION_VERSION || state.mark_bytes() > 2 * mark_bytes {
        return compaction_ops(state, state.compaction_revision_for(target));
    }

    let revisions = state.events_to_evict(target);
    let chunks = revisions.chunks(MAX_REVISIONS_PER_COMMAND as usize);
    chunks.map(|chunk| StoreTransactionOp::evict(chunk.to_vec(), mark_bytes / MARK_BYTES)).collect()
}

/// Returns the operations that compact the history up to `upto`, each for a command of its own.
fn compaction_ops(state: &State, upto: Revision) -> Vec<StoreTransactionOp> {
    let compact = |revision| StoreTransactionOp { kind: Some(op::OpKind::Compact(CompactHistoryOp { revision })) };
    steps(state.compacted(), upto).map(compact).collect()
}

/// Splits a compaction from `from` to `to` into steps, and returns the target revision of each.
fn steps(from: Revision, to: Revision) -> impl Iterator<Item = Revision> {
    let next = move |at: &Revision| (*at < to).then(|| at.saturating_add(MAX_REVISIONS_PER_COMMAND).min(to));
    std::iter::successors(next(&from), next)
}

#[cfg(test)]
mod tests {
    use replica::{Replica, memory};
    use state::resource::{CONFIG_MAPS, NODES};
    use state::{Key, PutObjectOp, RaftEntryId, RaiseVersionOp, RecordHeader, WatchTopic};
    use tokio_util::task::AbortOnDropHandle;

    use super::super::tests::leader;
    use super::*;

    /// Starts the compaction loop on an in-memory replica with the given limits and state version.
    fn start_compaction(history: Duration, history_bytes: u64, version: u32) -> (Replica, AbortOnDropHandle<()>) {
        let mut state = State::default();
        let raise = StoreTransactionOp { kind: Some(op::OpKind::RaiseVersion(RaiseVersionOp { version })) };
        state.apply(RaftEntryId::default(), &Command { ops: vec![raise], ..Command::default() });
        let replica = memory::start_with(state);
        let mut leader = leader(replica.clone());
        let limits = crate::StoreLimits { history, history_bytes, ..Default::default() };
        leader.store_limits = std::sync::Arc::new(move || limits);
        (replica, AbortOnDropHandle::new(tokio::spawn(run(leader, 1, CancellationToken::new()))))
    }

    #[test]
    fn compaction_is_split_into_steps() {
        for (from, to, expected) in
            [(0, 0, vec![]), (7, 3, vec![]), (7, 8, vec![8]), (7, 1007, vec![1007]), (7, 2500, vec![1007, 2007, 2500])]
        {
            assert_eq!(steps(from, to).collect::<Vec<_>>(), expected, "{from} to {to}");
        }
    }

    /// Writes a new version of one Node and returns its revision.
    async fn write(replica: &Replica, bytes: usize) -> Revision {
        write_object(replica, Key::node("n1"), bytes).await
    }

    /// Writes a new version of an object and returns its revision.
    async fn write_object(replica: &Replica, key: Key, bytes: usize) -> Revision {
        let header = RecordHeader { uid: key.to_string(), ..RecordHeader::default() };
        // The body must differ, because an identical write creates no new version.
        let body = format!("{:bytes$}", replica.local_state().revision());
        let put = PutObjectOp { key, header, body: body.into_bytes().into(), ..PutObjectOp::default() };
        let outcome = replica.propose(Command { ops: vec![StoreTransactionOp::put(put)], ..Command::default() }).await;
        outcome.expect("an outcome").revision
    }

    #[tokio::test(start_paused = true)]
    async fn a_version_stays_readable_for_the_time_of_the_setting_and_not_much_longer() {
        let history = Duration::from_secs(300);
        let (replica, _running) = start_compaction(history, u64::MAX, state::VERSION);
        let began = Instant::now();
        let mut written = Vec::new();
        while began.elapsed() < history * 3 {
            written.push((Instant::now(), write(&replica, 10).await));
            tokio::time::sleep(Duration::from_secs(7)).await;
            let state = replica.local_state();
            let readable = |revision: Revision| state.events_after(revision).is_ok();
            for (at, revision) in &written {
                if at.elapsed() < history {
                    assert!(readable(*revision), "{revision} is {:?} old", at.elapsed());
                } else if at.elapsed() > history + SAMPLE_INTERVAL + 2 * CHECK_INTERVAL {
                    assert!(!readable(revision - 1), "{revision} is {:?} old", at.elapsed());
                }
            }
        }
        assert!(replica.local_state().compacted() > 0);
    }

    const LIMIT: u64 = 1 << 20;
    const RETENTION: Duration = Duration::from_secs(300);

    /// Waits until the history is within its limit, which must take less than `timeout`.
    async fn wait_until_within_limit(replica: &Replica, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        while replica.local_state().history_bytes() > LIMIT {
            assert!(Instant::now() < deadline, "{} bytes", replica.local_state().history_bytes());
            tokio::time::sleep(EVICTION_DELAY / 10).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn history_stays_within_its_size_limit_and_keeps_the_newest_versions() {
        const VERSION: usize = 50_000;
        for version in [EVICTION_VERSION - 1, EVICTION_VERSION] {
            let (replica, _running) = start_compaction(RETENTION, LIMIT, version);
            // Write many small versions first, so that half of the revisions hold almost none of the bytes.
            for _ in 0..500 {
                write(&replica, 10).await;
            }
            for _ in 0..5 {
                for _ in 0..100 {
                    write(&replica, VERSION).await;
                }
                assert!(replica.local_state().history_bytes() > LIMIT);
                wait_until_within_limit(&replica, 3 * EVICTION_DELAY).await;
                let state = replica.local_state();
                assert!(state.history_bytes() >= LIMIT - LIMIT / HEADROOM_DIVISOR - 2 * VERSION as u64);
                assert!(state.events_after(state.revision() - 10).is_ok());
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_writer_does_not_shorten_the_history_of_others() {
        // One large object, and small objects with ever new names.
        for (names, bytes, writes) in [(1, 50_000, 30), (u64::MAX, 10, 1000)] {
            let (replica, _running) = start_compaction(RETENTION, LIMIT, state::VERSION);
            write_object(&replica, Key::namespace("busy"), 10).await;
            for round in 0..10 {
                write(&replica, 1000).await;
                for number in round * writes..(round + 1) * writes {
                    write_object(&replica, CONFIG_MAPS.key("busy", (number % names).to_string()), bytes).await;
                }
                wait_until_within_limit(&replica, 2 * CHECK_INTERVAL).await;
            }
            let state = replica.local_state();
            assert_eq!(state.events_on(WatchTopic::resource(NODES), 0).map(Iterator::count), Ok(10));
            assert!(state.events_on(WatchTopic::resource(CONFIG_MAPS), 0).is_err());

            tokio::time::sleep(RETENTION + 2 * SAMPLE_INTERVAL).await;
            assert_eq!(replica.local_state().history_bytes(), 0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_marks_of_many_collections_stay_within_the_size_limit() {
        let (replica, _running) = start_compaction(RETENTION, LIMIT, state::VERSION);
        for round in 0..8 {
            for number in 0..1000 {
                write_object(&replica, Key::new("example.com", format!("r{round}-{number}"), "", "x"), 10).await;
            }
            wait_until_within_limit(&replica, 2 * CHECK_INTERVAL).await;
        }
        assert!(replica.local_state().compacted() > 0);
    }
}
