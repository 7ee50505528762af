//! The time of each node's last heartbeat, which sessions record and the node lifecycle loop reads.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use state::State;
use tokio::time::Instant;

use super::reachability::PodReachabilityTracker;

/// The time of each node's last heartbeat. Every master records the heartbeats of its own sessions, and the leader also
/// records those that other masters report.
#[derive(Clone, Debug, Default)]
pub struct NodeHeartbeats(Arc<Mutex<BTreeMap<String, LastNodeHeartbeat>>>, PodReachabilityTracker);

/// The time of a node's last heartbeat, or the start of its initial grace period.
#[derive(Clone, Copy, Debug)]
struct LastNodeHeartbeat {
    at: Instant,
    /// Whether no heartbeat has been received yet, so that `at` is the start of a grace period given by the leader.
    assumed: bool,
}

impl LastNodeHeartbeat {
    fn assumed(at: Instant) -> Self {
        Self { at, assumed: true }
    }
}

impl NodeHeartbeats {
    /// Returns the ping results for the pods of unresponsive nodes. Only the leader uses them.
    pub fn reachability(&self) -> &PodReachabilityTracker {
        &self.1
    }

    /// Records a heartbeat that the node sent `age` ago. A report older than the recorded heartbeat is ignored.
    pub fn record(&self, node: &str, age: Duration) {
        let now = Instant::now();
        let at = now.checked_sub(age).unwrap_or(now);
        let mut map = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match map.get_mut(node) {
            Some(known) if !known.assumed => known.at = at.max(known.at),
            _ => {
                map.insert(node.to_owned(), LastNodeHeartbeat { at, assumed: false });
            }
        }
    }

    /// Returns the age of every known node's last heartbeat, in milliseconds.
    pub fn ages_ms(&self) -> BTreeMap<String, u64> {
        self.ages_after_grace_ms(Duration::ZERO)
    }

    /// Returns the age of a node's last heartbeat, or `None` if none was actually received.
    pub fn age(&self, node: &str) -> Option<Duration> {
        let map = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let last = map.get(node).filter(|last| !last.assumed)?;
        Some(Instant::now().saturating_duration_since(last.at))
    }

    /// Returns the heartbeat ages in milliseconds, omitting nodes that are still in their initial grace period. The
    /// grace period only postpones the decision; if it counted as a heartbeat, a new leader would consider every dead
    /// node alive.
    pub fn ages_after_grace_ms(&self, grace: Duration) -> BTreeMap<String, u64> {
        let now = Instant::now();
        let map = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        map.iter()
            .map(|(node, last)| (node, last.assumed, now.saturating_duration_since(last.at)))
            .filter(|(_, assumed, age)| !assumed || *age > grace)
            .map(|(node, _, age)| (node.clone(), age.as_millis() as u64))
            .collect()
    }

    /// Moves all heartbeats forward by a time during which this master could not receive any.
    pub fn exclude_outage(&self, duration: Duration) {
        let now = Instant::now();
        let mut map = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        for last in map.values_mut() {
            last.at = (last.at + duration).min(now);
        }
    }

    /// Resets the heartbeats for a new leader: every existing node starts a full grace period, and deleted nodes are
    /// dropped.
    pub fn start_grace_period(&self, state: &State) {
        let now = Instant::now();
        let mut map = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *map =
            state.list("", "nodes", None).map(|(key, _)| (key.name.clone(), LastNodeHeartbeat::assumed(now))).collect();
    }

    /// Starts a grace period for newly created nodes and drops deleted ones.
    pub(super) fn sync_nodes(&self, state: &State) {
        let now = Instant::now();
        let mut map = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        map.retain(|node, _| state.get(&state::Key::node(node)).is_some());
        for (key, _) in state.list("", "nodes", None) {
            if !map.contains_key(&key.name) {
                map.insert(key.name.clone(), LastNodeHeartbeat::assumed(now));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_most_recent_heartbeat_wins() {
        let heartbeats = NodeHeartbeats::default();
        heartbeats.record("node-1", Duration::from_millis(700));
        heartbeats.record("node-1", Duration::from_millis(200));
        heartbeats.record("node-1", Duration::from_millis(900));
        assert_eq!(heartbeats.ages_ms()["node-1"], 200);
        tokio::time::advance(Duration::from_millis(300)).await;
        assert_eq!(heartbeats.ages_ms()["node-1"], 500);
    }

    #[tokio::test(start_paused = true)]
    async fn lapses_of_the_lease_do_not_hide_a_dead_node() {
        let heartbeats = NodeHeartbeats::default();
        heartbeats.record("dead", Duration::ZERO);
        for _ in 0..60 {
            tokio::time::advance(Duration::from_millis(150)).await;
            heartbeats.exclude_outage(Duration::from_millis(50));
        }
        assert_eq!(heartbeats.ages_ms()["dead"], 6000, "9 s went by, of which 3 s without a lease");
        heartbeats.record("alive", Duration::ZERO);
        heartbeats.exclude_outage(Duration::from_secs(3));
        assert_eq!(heartbeats.ages_ms()["alive"], 0, "and nobody is heard in the future");
    }

    #[tokio::test(start_paused = true)]
    async fn the_initial_grace_period_does_not_count_as_a_heartbeat() {
        let heartbeats = NodeHeartbeats::default();
        let grace = Duration::from_secs(5);
        heartbeats.0.lock().unwrap().insert("node-1".into(), LastNodeHeartbeat::assumed(Instant::now()));
        assert!(heartbeats.ages_after_grace_ms(grace).is_empty(), "omitted during the grace period");
        tokio::time::advance(Duration::from_secs(6)).await;
        assert_eq!(heartbeats.ages_after_grace_ms(grace)["node-1"], 6000, "then silent");
        heartbeats.record("node-1", Duration::from_millis(100));
        assert_eq!(heartbeats.ages_after_grace_ms(grace)["node-1"], 100, "until it is heard");
    }
}
