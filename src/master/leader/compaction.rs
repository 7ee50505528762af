//! Compacts old object versions once they are older than the `history-retention` setting, or earlier if they exceed
//! `history-bytes`.

use std::collections::VecDeque;
use std::time::Duration;

use replica::{Error, Term};
use state::{Command, CompactHistoryOp, Revision, StoreTransactionOp, op};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use super::LeaderContext;

/// Interval at which the age and size of the history are checked. Writes during this interval can exceed the size
/// limit.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// When the history exceeds its size limit, the limit divided by this number is freed, so that steady writes do not
/// trigger compaction constantly.
const HEADROOM_DIVISOR: u64 = 8;
/// Maximum number of revisions that one command compacts. The command is applied atomically, on the thread that also
/// sends heartbeats.
const MAX_REVISIONS_PER_COMMAND: u64 = 1000;
/// Minimum interval between warnings that the history exceeds its size limit.
const WARN_INTERVAL: Duration = Duration::from_secs(60);
/// Interval at which the current revision is sampled to track its age. A quarter of `history-retention` is used if that
/// is shorter.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(30);

/// Compacts the history by age and size until the term ends.
pub async fn run(leader: LeaderContext, term: Term, term_ended: CancellationToken) {
    let mut ticker = tokio::time::interval(CHECK_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut samples: VecDeque<(Instant, Revision)> = VecDeque::new();
    let mut warned: Option<Instant> = None;
    loop {
        tokio::select! {
            () = term_ended.cancelled() => return,
            _ = ticker.tick() => {}
        }
        let limits = (leader.store_limits)();
        let sample_interval = SAMPLE_INTERVAL.min(limits.history / 4);
        let state = leader.replica.local_state();
        let now = Instant::now();
        if samples.back().is_none_or(|(at, _)| now.saturating_duration_since(*at) >= sample_interval) {
            samples.push_back((now, state.revision()));
        }
        let mut target = None;
        while let Some((at, revision)) = samples.front().copied() {
            if now.saturating_duration_since(at) < limits.history {
                break;
            }
            target = Some(revision);
            samples.pop_front();
        }
        metrics::gauge!("hactl_bound_used", "setting" => "history-bytes").set(state.history_bytes() as f64);
        if state.history_bytes() > limits.history_bytes {
            let limit = limits.history_bytes;
            let upto = state.compaction_revision_for(limit - limit / HEADROOM_DIVISOR);
            if warned.is_none_or(|at| now.saturating_duration_since(at) >= WARN_INTERVAL) {
                warned = Some(now);
                tracing::warn!(
                    bytes = state.history_bytes(),
                    limit,
                    revision = upto,
                    "history exceeds its size limit (setting history-bytes); compacting early"
                );
            }
            target = target.max(Some(upto));
        }
        let compacted = state.compacted();
        drop(state);
        for revision in steps(compacted, target.unwrap_or(0)) {
            let command = Command {
                ops: vec![StoreTransactionOp { kind: Some(op::OpKind::Compact(CompactHistoryOp { revision })) }],
                ..Command::default()
            };
            match leader.propose(term, command).await {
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

/// Splits a compaction from `from` to `to` into steps, and returns the target revision of each.
fn steps(from: Revision, to: Revision) -> impl Iterator<Item = Revision> {
    let next = move |at: &Revision| (*at < to).then(|| at.saturating_add(MAX_REVISIONS_PER_COMMAND).min(to));
    std::iter::successors(next(&from), next)
}

#[cfg(test)]
mod tests {
    use replica::{Replica, memory};
    use state::{Key, PutObjectOp, RecordHeader};
    use tokio_util::task::AbortOnDropHandle;

    use super::super::tests::leader;
    use super::*;

    /// Starts the compaction loop on an in-memory replica with the given limits.
    fn start_compaction(history: Duration, history_bytes: u64) -> (Replica, AbortOnDropHandle<()>) {
        let replica = memory::start();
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

    /// Writes a new version of one object and returns its revision.
    async fn write(replica: &Replica, bytes: usize) -> Revision {
        let header = RecordHeader { uid: "u".into(), ..RecordHeader::default() };
        // The body must differ, because an identical write creates no new version.
        let body = format!("{:bytes$}", replica.local_state().revision());
        let put =
            PutObjectOp { key: Key::node("n1"), header, body: body.into_bytes().into(), ..PutObjectOp::default() };
        let outcome = replica.propose(Command { ops: vec![StoreTransactionOp::put(put)], ..Command::default() }).await;
        outcome.expect("an outcome").revision
    }

    #[tokio::test(start_paused = true)]
    async fn a_version_stays_readable_for_the_time_of_the_setting_and_not_much_longer() {
        let history = Duration::from_secs(300);
        let (replica, _running) = start_compaction(history, u64::MAX);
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

    #[tokio::test(start_paused = true)]
    async fn history_stays_within_its_size_limit_and_keeps_the_newest_versions() {
        const BOUND: u64 = 1 << 20;
        const VERSION: usize = 50_000;
        let (replica, _running) = start_compaction(Duration::from_secs(300), BOUND);
        // Write many small versions first, so that half of the revisions hold almost none of the bytes.
        for _ in 0..1000 {
            write(&replica, 10).await;
        }
        for _ in 0..5 {
            for _ in 0..100 {
                write(&replica, VERSION).await;
            }
            assert!(replica.local_state().history_bytes() > BOUND);
            tokio::time::sleep(CHECK_INTERVAL + Duration::from_millis(1)).await;
            let state = replica.local_state();
            let bytes = state.history_bytes();
            let least = BOUND - BOUND / HEADROOM_DIVISOR - 2 * VERSION as u64;
            assert!((least..=BOUND).contains(&bytes), "{bytes}");
        }
    }
}
