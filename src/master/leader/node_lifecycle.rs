//! The leader's node lifecycle loop: at least once a second, it checks node heartbeats and the fencing leases of pods.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use replica::{Error, Term};
use state::State;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use super::LeaderContext;
use super::panic_isolation::catch_panic;
use super::reachability::PodReachabilityTracker;

/// Maximum interval between node health checks, like kube-controller-manager's `--node-monitor-period`.
const MAX_MONITOR_PERIOD: Duration = Duration::from_secs(1);
/// Minimum interval between node health checks. A check costs a few microseconds per node.
const MIN_MONITOR_PERIOD: Duration = Duration::from_millis(100);

/// Interval between node health checks while a node is suspected to be down. It keeps failover well within 15 s.
const SUSPECT_MONITOR_PERIOD: Duration = Duration::from_millis(250);

/// Returns the interval between node health checks, so that missed heartbeats are detected at most a quarter of the
/// grace period late.
fn monitor_period(grace: Duration) -> Duration {
    (grace / 4).clamp(MIN_MONITOR_PERIOD, MAX_MONITOR_PERIOD)
}

/// The time of each node's last heartbeat. Every master records the heartbeats of its own sessions, and the leader also
/// records those that other masters report.
#[derive(Clone, Debug, Default)]
pub struct NodeHeartbeats(Arc<Mutex<BTreeMap<String, LastHeartbeat>>>, PodReachabilityTracker);

/// The time of a node's last heartbeat, or the start of its initial grace period.
#[derive(Clone, Copy, Debug)]
struct LastHeartbeat {
    at: Instant,
    /// Whether no heartbeat has been received yet, so that `at` is the start of a grace period given by the leader.
    assumed: bool,
}

impl LastHeartbeat {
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
                map.insert(node.to_owned(), LastHeartbeat { at, assumed: false });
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
        *map = state.list("", "nodes", None).map(|(key, _)| (key.name.clone(), LastHeartbeat::assumed(now))).collect();
    }

    /// Starts a grace period for newly created nodes and drops deleted ones.
    fn sync_nodes(&self, state: &State) {
        let now = Instant::now();
        let mut map = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        map.retain(|node, _| state.get(&state::Key::node(node)).is_some());
        for (key, _) in state.list("", "nodes", None) {
            if !map.contains_key(&key.name) {
                map.insert(key.name.clone(), LastHeartbeat::assumed(now));
            }
        }
    }
}

/// The nodes that the state records as Unknown or restarting. Only a live kubelet ends either, and its write can reach the
/// leader before its master's next report of heartbeats. Without this, the leader would mark such a node Unknown on its return.
#[derive(Default)]
struct UnknownOrRestartingNodes {
    unknown: BTreeSet<String>,
    restarting: BTreeSet<String>,
}

impl UnknownOrRestartingNodes {
    fn from_state(state: &State) -> Self {
        let mut absent = Self::default();
        for (key, node) in state.list("", "nodes", None) {
            absent.unknown.extend((control::object::emit::field(node, "ready") == "unknown").then(|| key.name.clone()));
            absent.restarting.extend(control::node::node_health::restarting_instance(node).map(|_| key.name.clone()));
        }
        absent
    }

    /// Returns the nodes that are no longer Unknown, or no longer restarting, in `current`.
    fn returned<'a>(&'a self, current: &'a Self) -> impl Iterator<Item = &'a String> {
        self.unknown.difference(&current.unknown).chain(self.restarting.difference(&current.restarting))
    }
}

/// Updates node readiness, taints and Leases, and evicts and fences pods, until the term ends.
pub async fn run(leader: LeaderContext, term: Term, term_ended: CancellationToken) {
    let period = monitor_period(leader.context().settings.node_monitor_grace_period);
    let mut ticker = tokio::time::interval(period);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut fence, started) = (control::node::fencing_lease::FencingTracker::default(), Instant::now());
    let reachability = leader.heartbeats.reachability();
    // Results from before a lapse of the leader's lease are too old to act on.
    reachability.clear();
    let mut absent = UnknownOrRestartingNodes::default();
    loop {
        tokio::select! {
            () = term_ended.cancelled() => return,
            _ = ticker.tick() => {}
        }
        let state = leader.replica.local_state();
        let previously_absent = std::mem::replace(&mut absent, UnknownOrRestartingNodes::from_state(&state));
        previously_absent.returned(&absent).for_each(|node| leader.heartbeats.record(node, Duration::ZERO));
        leader.heartbeats.sync_nodes(&state);
        let mut context = leader.context();
        let observed = control::node::node_health::NodeObservations {
            pods_reachable: reachability.update(&state, &leader.heartbeats.ages_ms(), &context.settings),
            silence_ms: leader.heartbeats.ages_after_grace_ms(context.settings.node_monitor_grace_period),
        };
        if reachability.has_recent_suspect() {
            ticker.reset_after(SUSPECT_MONITOR_PERIOD.min(period));
        }
        let commands = catch_panic("leader", "node lifecycle", || {
            control::node::node_health::reconcile(&state, &observed, &mut context)
        });
        let mut commands = commands.unwrap_or_default();
        match catch_panic("leader", "fencing", || fence.reconcile(&state, started.elapsed(), &mut context)) {
            Some(fenced) => commands.extend(fenced),
            // A new fencing state waits for every lease to expire again, which is safe.
            None => fence = control::node::fencing_lease::FencingTracker::default(),
        }
        drop(state);
        for outcome in leader.propose_all(term, commands).await {
            match outcome {
                // A rejected command conflicted with another writer; the next check retries it.
                Ok(_) => {}
                Err(Error::Deposed(_)) => return,
                Err(error) => tracing::warn!(%error, "failed to update node readiness; will retry"),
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
        heartbeats.0.lock().unwrap().insert("node-1".into(), LastHeartbeat::assumed(Instant::now()));
        assert!(heartbeats.ages_after_grace_ms(grace).is_empty(), "omitted during the grace period");
        tokio::time::advance(Duration::from_secs(6)).await;
        assert_eq!(heartbeats.ages_after_grace_ms(grace)["node-1"], 6000, "then silent");
        heartbeats.record("node-1", Duration::from_millis(100));
        assert_eq!(heartbeats.ages_after_grace_ms(grace)["node-1"], 100, "until it is heard");
    }
}
