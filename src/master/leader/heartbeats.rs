//! The time of each node's last heartbeat, which sessions record and the node lifecycle loop reads.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use control::context::{HeartbeatAges, TimerStore};
use control::failover::health::NodeSilence;
use control::failover::timing::{LATE_AFTER, MAX_GRACE_EXTENSION};
use parking_lot::{Mutex, MutexGuard};
use rpc::pb;
use state::State;
use state::resource::NODES;
use tokio::time::Instant;

use super::overload::{OverloadMonitor, extra_interval_seconds};
use super::reachability::{ReachabilityExchange, encode_paths};

/// A node that has been silent for this long, not counting its master's stalls, is not reported to the leader.
const MAX_REPORTED_SILENCE: Duration = Duration::from_secs(10);

/// The time of each node's last heartbeat. Every master records the heartbeats of its own sessions, and the leader also
/// records those that other masters report.
#[derive(Clone, Debug, Default)]
pub struct NodeHeartbeats(
    Arc<Mutex<BTreeMap<String, LastNodeHeartbeat>>>,
    ReachabilityExchange,
    OverloadMonitor,
    Arc<EvictionTimers>,
);

/// The timers of the node lifecycle controllers, which outlive a term.
#[derive(Debug, Default)]
struct EvictionTimers {
    store: TimerStore,
    origin: OnceLock<Instant>,
    /// Whether this is the master's first start since its machine booted.
    has_rebooted: bool,
}

/// The time of a node's last heartbeat, or the start of its initial grace period.
#[derive(Clone, Copy, Debug)]
struct LastNodeHeartbeat {
    /// The time from which silence counts. It is in the future after [`NodeHeartbeats::record_extended`].
    at: Instant,
    /// Whether no heartbeat has been received yet, so that `at` is the start of a grace period given by the leader.
    assumed: bool,
    /// See [`NodeSilence::unseen`].
    unseen: bool,
    /// The time since `at` during which a master was stalled, and could not have seen a heartbeat.
    stalled: Duration,
}

impl LastNodeHeartbeat {
    fn assumed(at: Instant) -> Self {
        Self { at, assumed: true, unseen: false, stalled: Duration::ZERO }
    }

    fn silence(&self, now: Instant) -> NodeSilence {
        NodeSilence {
            age: now.saturating_duration_since(self.at),
            stalled: self.stalled,
            assumed: self.assumed,
            unseen: self.unseen,
        }
    }
}

fn record_in(map: &mut BTreeMap<String, LastNodeHeartbeat>, node: &str, at: Instant, stalled: Duration) {
    match map.get_mut(node) {
        Some(known) if !known.assumed => {
            let counts_from = (known.at + known.stalled).max(at + stalled);
            known.at = known.at.max(at);
            known.stalled = counts_from - known.at;
        }
        assumed => {
            // A heartbeat does not cut a new leader's extended grace period short. Until that begins to run, the nodes
            // of a failed master are not late, so nothing shows that reconnects are slow.
            let grace_start = assumed.map(|known| known.at).filter(|start| *start > Instant::now());
            let stalled = stalled.max(grace_start.unwrap_or(at).saturating_duration_since(at));
            map.insert(node.to_owned(), LastNodeHeartbeat { at, assumed: false, unseen: false, stalled });
        }
    }
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl HeartbeatAges for NodeHeartbeats {
    fn heartbeat_age(&self, node: &str) -> Option<Duration> {
        self.age(node)
    }
}

impl NodeHeartbeats {
    /// Creates an empty table. Only a master whose machine `has_rebooted` gives other machines time to boot.
    pub fn new(has_rebooted: bool) -> Self {
        let timers = EvictionTimers { has_rebooted, ..EvictionTimers::default() };
        Self(Arc::default(), ReachabilityExchange::default(), OverloadMonitor::default(), Arc::new(timers))
    }

    fn table(&self) -> MutexGuard<'_, BTreeMap<String, LastNodeHeartbeat>> {
        self.0.lock()
    }

    /// Returns what nodes see of each other, on its way to the health model.
    pub fn reachability(&self) -> &ReachabilityExchange {
        &self.1
    }

    /// Returns the measurements of how long heartbeats wait.
    pub(crate) fn overload(&self) -> &OverloadMonitor {
        &self.2
    }

    /// Returns the timers of the node lifecycle controllers at the current time.
    pub(super) fn timers(&self) -> TimerStore {
        let EvictionTimers { store, origin, .. } = &*self.3;
        let elapsed = origin.get_or_init(Instant::now).elapsed();
        store.at(elapsed.as_millis() as i64)
    }

    /// Records a heartbeat that the node sent `age` ago. A report older than the recorded heartbeat is ignored.
    pub fn record(&self, node: &str, age: Duration) {
        let now = Instant::now();
        record_in(&mut self.table(), node, now.checked_sub(age).unwrap_or(now), Duration::ZERO);
    }

    /// Records a heartbeat whose successor is due `extra_interval` later than usual. Silence counts only after that
    /// time.
    pub(crate) fn record_extended(&self, node: &str, extra_interval: Duration) {
        record_in(&mut self.table(), node, Instant::now() + extra_interval, Duration::ZERO);
    }

    /// Ends a period of measurement, and returns the report for the leader about the nodes that are `connected` here.
    pub fn report(&self, connected: Vec<String>) -> pb::NodesAliveRequest {
        let mut reports = self.reachability().paths();
        let now = Instant::now();
        let map = self.table();
        let mut nodes = Vec::with_capacity(connected.len());
        let mut late_nodes = 0;
        for name in connected {
            let Some(last) = map.get(&name) else { continue };
            let NodeSilence { age, stalled, .. } = last.silence(now);
            late_nodes += usize::from(age > LATE_AFTER);
            if age.saturating_sub(stalled) < MAX_REPORTED_SILENCE {
                let silent_ms = milliseconds(age);
                let stalled_ms = milliseconds(stalled);
                let extra_interval_ms = last.at.saturating_duration_since(now).as_millis() as u32;
                let paths = reports.remove(&name).map(encode_paths);
                nodes.push(pb::NodeAlive { name, uid: String::new(), silent_ms, stalled_ms, extra_interval_ms, paths });
            }
        }
        drop(map);
        let delay_ms = milliseconds(self.overload().finish_period(late_nodes));
        pb::NodesAliveRequest { nodes, ping_results: Vec::new(), delay_ms }
    }

    /// Records another master's report.
    pub fn record_report(&self, report: &pb::NodesAliveRequest) {
        self.overload().observe_delay(Duration::from_millis(report.delay_ms));
        for node in &report.nodes {
            if let Some(paths) = &node.paths {
                self.reachability().record_relayed_paths(&node.name, paths);
            }
        }

        let now = Instant::now();
        let mut map = self.table();
        let max_extra_interval = Duration::from_secs(rpc::MAX_EXTRA_HEARTBEAT_INTERVAL_SECONDS.into());
        for node in &report.nodes {
            let at = now.checked_sub(Duration::from_millis(node.silent_ms)).unwrap_or(now);
            let at = at + Duration::from_millis(node.extra_interval_ms.into()).min(max_extra_interval);
            record_in(&mut map, &node.name, at, Duration::from_millis(node.stalled_ms).min(MAX_GRACE_EXTENSION));
        }
    }

    /// Returns the age of every known node's last heartbeat, in milliseconds.
    pub fn ages_ms(&self) -> BTreeMap<String, u64> {
        let now = Instant::now();
        self.table().iter().map(|(node, last)| (node.clone(), milliseconds(last.silence(now).age))).collect()
    }

    /// Returns the age of a node's last heartbeat, or `None` if none was actually received.
    pub fn age(&self, node: &str) -> Option<Duration> {
        self.silence(node).filter(|silence| !silence.assumed).map(|silence| silence.age)
    }

    /// Returns the silence of one node, or `None` if the node is not known.
    pub(super) fn silence(&self, node: &str) -> Option<NodeSilence> {
        self.table().get(node).map(|last| last.silence(Instant::now()))
    }

    /// Returns the nodes that have been silent for longer than `limit`.
    pub(super) fn silent_for(&self, limit: Duration) -> BTreeMap<String, NodeSilence> {
        let now = Instant::now();
        let map = self.table();
        let silent = map.iter().filter(|(_, last)| last.at + limit < now);
        silent.map(|(node, last)| (node.clone(), last.silence(now))).collect()
    }

    /// Returns up to `limit` nodes that have sent a heartbeat within `grace`, in the order of their names. It starts
    /// after the name `after`, and continues with the first name after the last.
    pub(super) fn alive_after(&self, after: &str, grace: Duration, limit: usize) -> Vec<String> {
        let now = Instant::now();
        let map = self.table();
        let later = map.range::<str, _>((Bound::Excluded(after), Bound::Unbounded));
        let earlier = map.range::<str, _>((Bound::Unbounded, Bound::Included(after)));
        let alive = later.chain(earlier).filter(|(_, last)| !last.assumed && now <= last.at + grace);
        alive.take(limit).map(|(node, _)| node.clone()).collect()
    }

    /// Moves all heartbeats forward by a time during which this master did not hold its leader lease.
    pub fn exclude_outage(&self, duration: Duration) {
        let now = Instant::now();
        for last in self.table().values_mut() {
            last.at = (last.at + duration).min(now).max(last.at);
        }
    }

    /// Records that this master's sessions could not run for the last `duration`.
    pub(crate) fn exclude_stall(&self, duration: Duration) {
        let now = Instant::now();
        for last in self.table().values_mut() {
            last.stalled = (last.stalled + duration).min(last.silence(now).age).min(MAX_GRACE_EXTENSION);
        }
    }

    /// Resets the heartbeats for a new leader: every existing node starts a full grace period, and deleted nodes are
    /// dropped.
    pub fn start_grace_period(&self, state: &State) {
        self.start_term(state, false);
    }

    /// Like [`Self::start_grace_period`]. After a start of all masters, the nodes from which this one has not heard
    /// also count as unseen, if its machine has rebooted.
    pub(super) fn start_term(&self, state: &State, is_cold_start: bool) {
        let names = Vec::from_iter(state.list(NODES, None).map(|(key, _)| key.name.clone()));
        // The longest interval results if one master has all nodes.
        let extra_interval = Duration::from_secs(extra_interval_seconds(names.len()).into());
        let assumed = LastNodeHeartbeat::assumed(Instant::now() + extra_interval);

        let mut table = self.table();
        let previous = std::mem::take(&mut *table);
        for name in names {
            let unseen = is_cold_start && self.3.has_rebooted && previous.get(&name).is_none_or(|last| last.unseen);
            table.insert(name, LastNodeHeartbeat { unseen, ..assumed });
        }
    }

    /// Starts a grace period for a node, unless it is known.
    pub(super) fn add_node(&self, node: &str) {
        self.table().entry(node.to_owned()).or_insert_with(|| LastNodeHeartbeat::assumed(Instant::now()));
    }

    /// Forgets a node that was deleted.
    pub(super) fn remove_node(&self, node: &str) {
        self.table().remove(node);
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
    async fn a_report_cannot_lengthen_the_interval_beyond_the_limit() {
        let heartbeats = NodeHeartbeats::default();
        let node = pb::NodeAlive { name: "dead".into(), extra_interval_ms: u32::MAX, ..Default::default() };
        heartbeats.record_report(&pb::NodesAliveRequest { nodes: vec![node], ..Default::default() });
        tokio::time::advance(Duration::from_secs(10)).await;
        assert_eq!(heartbeats.ages_ms()["dead"], 6000);
    }
}
