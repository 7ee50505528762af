//! Measures how long the heartbeats of a master's nodes wait, and slows down new work while they do.
//!
//! ```text
//! round trips of heartbeats ─┬─▶ delay ─┬─▶ pods are bound more slowly, Events of nodes are dropped
//! waits of nodes' writes ────┘          │
//! many nodes late at once ──────────────┴─▶ overloaded: longer timeouts for nodes and sessions
//! ```
//!
//! Late nodes alone slow nothing down: they may have failed, and then their pods must be replaced at full speed.
//!
//! **Invariant:** only many nodes together can signal overload. Neither a single node nor a small cluster can.

use std::sync::Arc;
use std::time::Duration;

use control::failover::health::MIN_LATE_NODES;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// Minimum number of nodes on one master from which a delay is computed.
pub const MIN_MEASURED_NODES: u32 = 32;
/// The most that one sample counts, so that one node alone cannot raise the mean to [`OVERLOAD_DELAY`].
const MAX_SAMPLE: Duration = Duration::from_millis(2500);
/// The delay at which a master is overloaded.
const OVERLOAD_DELAY: Duration = Duration::from_millis(250);
/// Time for which a delay stays in force. Every master measures once a second.
const DELAY_TTL: Duration = Duration::from_secs(2);
/// Time for which a master still counts as overloaded after the last delay, so that the slowest nodes can catch up.
const RECOVERY_PERIOD: Duration = Duration::from_secs(30);
/// Number of pods that are bound within one delay: 1,000 a second at first, and 100 at [`MAX_SAMPLE`].
const PODS_PER_DELAY: u32 = 250;
/// The time's worth of pods that may be written at once. Timers are coarse, and late on a busy master.
const PACING_BURST: Duration = Duration::from_millis(500);
/// The nodes of a master that has more than this many lengthen their heartbeat interval to keep to this total rate.
const TARGET_HEARTBEATS_PER_SECOND: usize = 500;

/// Returns by how many seconds the nodes of a master with this many `nodes` should lengthen their heartbeat interval.
pub fn extra_interval_seconds(nodes: usize) -> u32 {
    let seconds = nodes.saturating_sub(1) / TARGET_HEARTBEATS_PER_SECOND;
    u32::try_from(seconds).unwrap_or(u32::MAX).min(rpc::MAX_EXTRA_HEARTBEAT_INTERVAL_SECONDS)
}

/// Tracks whether heartbeats are delayed on this master or, on the leader, on any master. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct OverloadMonitor(Arc<Mutex<OverloadState>>);

#[derive(Debug, Default)]
struct OverloadState {
    round_trips: DelaySamples,
    write_waits: DelaySamples,
    /// The latest delay of at least [`OVERLOAD_DELAY`], and when it was observed.
    delay: Option<(Duration, Instant)>,
    /// The last time at which at least [`MIN_LATE_NODES`] were late.
    many_late_at: Option<Instant>,
    /// The time at which the last paced pod was due.
    last_pod_due: Option<Instant>,
}

#[derive(Debug, Default)]
struct DelaySamples {
    sum: Duration,
    count: u32,
}

impl DelaySamples {
    fn add(&mut self, delay: Duration) {
        self.sum += delay.min(MAX_SAMPLE);
        self.count = self.count.saturating_add(1);
    }

    fn mean(&self) -> Duration {
        if self.count < MIN_MEASURED_NODES { Duration::ZERO } else { self.sum / self.count }
    }
}

impl OverloadState {
    fn current_delay(&self) -> Option<Duration> {
        self.delay.filter(|(_, at)| at.elapsed() <= DELAY_TTL).map(|(delay, _)| delay)
    }
}

impl OverloadMonitor {
    fn state(&self) -> MutexGuard<'_, OverloadState> {
        self.0.lock()
    }

    /// Records by how much a heartbeat's round trip exceeded the shortest one of its session.
    pub fn record_round_trip(&self, excess: Duration) {
        metrics::histogram!("hactl_node_heartbeat_wait_seconds", "stage" => "session").record(excess);
        self.state().round_trips.add(excess);
    }

    /// Records how long a node's write waited before it was started.
    pub fn record_write_wait(&self, wait: Duration) {
        metrics::histogram!("hactl_node_work_wait_seconds", "work" => "write").record(wait);
        self.state().write_waits.add(wait);
    }

    /// Ends a period of measurement and returns its delay. `late_nodes` is the number of this master's nodes whose last
    /// heartbeat is older than [`control::failover::timing::LATE_AFTER`].
    pub fn finish_period(&self, late_nodes: usize) -> Duration {
        let mut state = self.state();
        let round_trips = std::mem::take(&mut state.round_trips);
        let write_waits = std::mem::take(&mut state.write_waits);
        drop(state);
        // Writes are meant to wait before heartbeats do, so their wait counts half.
        let write_delay = if round_trips.count < MIN_MEASURED_NODES { Duration::ZERO } else { write_waits.mean() / 2 };
        let delay = round_trips.mean().max(write_delay);
        self.observe_late_nodes(late_nodes);
        self.observe_delay(delay);
        metrics::gauge!("hactl_node_overload_delay_seconds").set(self.state().current_delay().unwrap_or_default());
        delay
    }

    /// Takes note of the number of nodes that are late now.
    pub fn observe_late_nodes(&self, late_nodes: usize) {
        if late_nodes >= MIN_LATE_NODES {
            self.state().many_late_at = Some(Instant::now());
        }
    }

    /// Takes note of a delay that this or another master has measured. The longest recent one stays in force.
    pub fn observe_delay(&self, delay: Duration) {
        let delay = delay.min(MAX_SAMPLE);
        let mut state = self.state();
        if delay >= state.current_delay().unwrap_or(OVERLOAD_DELAY) {
            state.delay = Some((delay, Instant::now()));
        }
    }

    /// Returns whether heartbeats are delayed now, so that work that can wait should.
    pub fn is_delayed(&self) -> bool {
        self.state().current_delay().is_some()
    }

    /// Returns whether heartbeats were delayed so recently that a node's silence says little about the node.
    pub fn is_overloaded(&self) -> bool {
        let state = self.state();
        state.delay.map(|(_, at)| at).max(state.many_late_at).is_some_and(|at| at.elapsed() <= RECOVERY_PERIOD)
    }

    /// Waits until `pods` further pods may be bound. Returns at once unless heartbeats are delayed.
    pub async fn pace_pods(&self, pods: u32) {
        let now = Instant::now();
        let due = {
            let mut state = self.state();
            let Some(delay) = state.current_delay() else { return };
            let earliest = now.checked_sub(PACING_BURST).unwrap_or(now);
            let due = state.last_pod_due.map_or(now, |last| last.max(earliest)) + delay / PODS_PER_DELAY * pods;
            state.last_pod_due = Some(due);
            due
        };
        if due > now {
            metrics::histogram!("hactl_node_work_wait_seconds", "work" => "pod").record(due - now);
            tokio::time::sleep_until(due).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_failure_of_many_nodes_does_not_slow_down_their_pods_replacements() {
        let overload = OverloadMonitor::default();
        assert_eq!(overload.finish_period(200), Duration::ZERO);
        assert!(overload.is_overloaded());
        assert!(futures::FutureExt::now_or_never(overload.pace_pods(5000)).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn pods_are_paced_only_while_the_heartbeats_of_many_nodes_wait() {
        for (slow, fast, is_paced) in [(1, 0, false), (1, 40, false), (20, 20, true)] {
            let overload = OverloadMonitor::default();
            (0..slow).for_each(|_| overload.record_round_trip(Duration::from_secs(60)));
            (0..fast).for_each(|_| overload.record_round_trip(Duration::ZERO));
            overload.finish_period(0);
            let waits = async || futures::FutureExt::now_or_never(overload.pace_pods(100)).is_none();
            assert_eq!((waits().await, overload.is_overloaded()), (is_paced, is_paced), "{slow} of {fast}");
            tokio::time::advance(DELAY_TTL * 2).await;
            assert_eq!((waits().await, overload.is_overloaded()), (false, is_paced), "{slow} of {fast}");
        }
    }
}
