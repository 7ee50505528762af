//! The leader's node lifecycle loop: at least once a second, it checks node heartbeats and the fencing leases of pods.
//!
//! A check reads only the Nodes that have changed, are late or are not Ready.
//!
//! **Invariant:** overload postpones the verdict on a silent node by at most [`MAX_GRACE_EXTENSION`], or by
//! [`MAX_RECONNECT_EXTENSION`] while many other nodes are returning. It never counts as a heartbeat, so it does not
//! make an Unknown node Ready.

use std::collections::BTreeMap;
use std::time::Duration;

use control::node::health::{self, NodeLivenessObservations};
use control::node::node_lease;
use control::object::header::NodeHeader;
use control::{ReconcileContext, Services, WriteBatch};
use replica::{Error, Term};
use state::{Key, Revision, State, WatchTopic};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use super::deferred_writes::DeferringWriter;
use super::heartbeats::NodeSilence;
use super::overload::{LATE_AFTER, MAX_GRACE_EXTENSION, MIN_LATE_NODES};
use super::panic_isolation::{block_in_place, catch_panic};
use super::{LeaderContext, NodeHeartbeats};

/// Maximum interval between node health checks, like kube-controller-manager's `--node-monitor-period`.
const MAX_MONITOR_PERIOD: Duration = Duration::from_secs(1);
/// Minimum interval between node health checks.
const MIN_MONITOR_PERIOD: Duration = Duration::from_millis(100);

/// Interval between node health checks while a node is suspected to be down. It keeps failover well within 15 s.
const SUSPECT_MONITOR_PERIOD: Duration = Duration::from_millis(250);
/// Maximum number of Ready nodes whose pods are pinged at once. Under overload, thousands of nodes can be late.
const MAX_READY_SUSPECTS: usize = 128;
/// Pause after each batch of Lease renewals while heartbeats are delayed. The Leases of 5,000 nodes are then renewed
/// within 30 s, and last for 40 s.
const DELAYED_LEASE_PAUSE: Duration = Duration::from_secs(2);
/// Replaces [`MAX_GRACE_EXTENSION`] while silent nodes keep returning. The thousands of nodes of a failed master can
/// need more than a minute to open new sessions with busy masters.
const MAX_RECONNECT_EXTENSION: Duration = Duration::from_secs(295);
/// Silent nodes count as returning for this long after their number has fallen by [`MIN_LATE_NODES`].
const RECONNECT_PROGRESS_PERIOD: Duration = Duration::from_secs(15);

/// Returns the interval between node health checks, so that missed heartbeats are detected at most a quarter of the
/// grace period late.
fn monitor_period(grace: Duration) -> Duration {
    (grace / 4).clamp(MIN_MONITOR_PERIOD, MAX_MONITOR_PERIOD)
}

/// The state of a Node that is checked even while its heartbeats arrive.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct NodeTrouble {
    is_not_ready: bool,
    is_unknown: bool,
    is_restarting: bool,
    has_unreachable_pods: bool,
}

/// Selects the nodes that need a decision, and those whose Leases are renewed next.
#[derive(Default)]
struct NodeMonitor {
    /// The revision up to which `troubled` reflects the Nodes.
    revision: Option<Revision>,
    troubled: BTreeMap<String, NodeTrouble>,
    /// The last node of the last batch of Lease renewals.
    last_renewed: String,
    leases_paused_until: Option<Instant>,
    /// The highest number of silent nodes since `nodes_returned_at`.
    most_silent_nodes: usize,
    nodes_returned_at: Option<Instant>,
}

impl NodeMonitor {
    /// Takes note of the Nodes that have changed since the last call.
    fn sync(&mut self, state: &State, heartbeats: &NodeHeartbeats) {
        let topic = WatchTopic::resource("", "nodes");
        match self.revision.replace(state.revision()).map(|revision| state.events_on(topic, revision)) {
            Some(Ok(events)) => {
                for event in events.filter(|event| event.key.group.is_empty() && event.key.resource == "nodes") {
                    self.sync_node(state, &event.key, heartbeats);
                }
            }
            _ => {
                self.troubled.retain(|name, _| state.get(&Key::node(name)).is_some());
                state.list("", "nodes", None).for_each(|(key, _)| self.sync_node(state, key, heartbeats));
            }
        }
    }

    fn sync_node(&mut self, state: &State, key: &Key, heartbeats: &NodeHeartbeats) {
        let before = self.troubled.remove(&key.name).unwrap_or_default();
        let Some(node) = state.get(key) else { return heartbeats.remove_node(&key.name) };
        let header = NodeHeader::new(node);
        let trouble = NodeTrouble {
            is_not_ready: !header.is_ready(),
            is_unknown: header.is_unknown(),
            is_restarting: header.restarting_instance().is_some(),
            has_unreachable_pods: header.pods_unreachable_since_ms().is_some(),
        };
        // Only a live kubelet ends either state, and its write can reach the leader before its master's next report of
        // heartbeats. Without this, the leader would mark such a node Unknown on its return.
        if (before.is_unknown && !trouble.is_unknown) || (before.is_restarting && !trouble.is_restarting) {
            heartbeats.record(&key.name, Duration::ZERO);
        }
        heartbeats.add_node(&key.name);
        if trouble != NodeTrouble::default() {
            self.troubled.insert(key.name.clone(), trouble);
        }
    }

    fn trouble(&self, node: &str) -> NodeTrouble {
        self.troubled.get(node).copied().unwrap_or_default()
    }

    /// Takes note of the number of silent nodes, and returns the most that overload may now add to a grace period.
    fn max_extension(&mut self, silent_nodes: usize) -> Duration {
        self.most_silent_nodes = self.most_silent_nodes.max(silent_nodes);
        if self.most_silent_nodes - silent_nodes >= MIN_LATE_NODES {
            (self.most_silent_nodes, self.nodes_returned_at) = (silent_nodes, Some(Instant::now()));
        }
        let are_returning = self.nodes_returned_at.is_some_and(|at| at.elapsed() <= RECONNECT_PROGRESS_PERIOD);
        if are_returning { MAX_RECONNECT_EXTENSION } else { MAX_GRACE_EXTENSION }
    }

    /// Returns the observations of the nodes that are late or troubled, without those whose verdict is postponed.
    fn observe(&mut self, state: &State, heartbeats: &NodeHeartbeats, settings: &Services) -> NodeLivenessObservations {
        self.sync(state, heartbeats);
        let grace = settings.node_monitor_grace_period;
        let mut nodes = heartbeats.silent_for(LATE_AFTER.min(grace / 2));
        nodes.retain(|name, _| {
            // Another master's report can name a node after its deletion.
            let exists = state.get(&Key::node(name)).is_some();
            if !exists {
                heartbeats.remove_node(name);
            }
            exists
        });
        let max_extension = self.max_extension(nodes.values().filter(|silence| silence.age > LATE_AFTER).count());
        let is_late = |(name, silence): &(&String, &NodeSilence)| {
            let trouble = self.trouble(name);
            silence.age > LATE_AFTER && !trouble.is_unknown && !trouble.is_restarting
        };
        heartbeats.overload().observe_late_nodes(nodes.iter().filter(is_late).count());
        nodes.extend(self.troubled.keys().filter_map(|name| Some((name.clone(), heartbeats.silence(name)?))));

        let reachability = heartbeats.reachability();
        let suspects = self.suspects(&nodes);
        let pods_reachable = reachability.update(state, &suspects, settings);
        let evidence = reachability.update_probes(state, &suspects, grace);
        let is_overloaded = heartbeats.overload().is_overloaded();
        let mut postponed = 0_u32;
        nodes.retain(|name, silence| {
            if silence.age <= grace {
                return !silence.assumed;
            }
            // Failed pings are evidence that does not depend on the masters' load.
            let is_conclusive = silence.age > grace + silence.stalled
                && (!is_overloaded || reachability.have_pings_failed(name, grace));
            let is_due = is_conclusive || silence.age > grace + max_extension || self.trouble(name).is_unknown;
            postponed += u32::from(!is_due);
            is_due
        });
        metrics::gauge!("hactl_node_verdicts_postponed").set(postponed);
        let unseen = nodes.iter().filter(|(_, silence)| silence.unseen).map(|(name, _)| name.clone()).collect();
        let silence_ms = nodes.into_iter().map(|(name, silence)| (name, silence.age.as_millis() as u64)).collect();
        NodeLivenessObservations { silence_ms, pods_reachable, evidence, unseen }
    }

    /// Returns the nodes whose pods may be pinged, with the ages of their heartbeats in milliseconds: all that are not
    /// Ready, and of the others those that have been silent the longest.
    fn suspects(&self, nodes: &BTreeMap<String, NodeSilence>) -> BTreeMap<String, u64> {
        let ages_ms = nodes.iter().map(|(name, silence)| (name, silence.age.as_millis() as u64));
        let (not_ready, mut ready): (Vec<_>, Vec<_>) = ages_ms.partition(|(name, _)| self.trouble(name).is_not_ready);
        if ready.len() > MAX_READY_SUSPECTS {
            ready.select_nth_unstable_by_key(MAX_READY_SUSPECTS, |(_, age_ms)| std::cmp::Reverse(*age_ms));
            ready.truncate(MAX_READY_SUSPECTS);
        }
        not_ready.into_iter().chain(ready).map(|(name, age_ms)| (name.clone(), age_ms)).collect()
    }

    /// Returns the intent that renews the next batch of Leases, if it is due. The batches take turns, so the next one
    /// has the oldest Leases.
    fn renew_leases(
        &mut self,
        state: &State,
        heartbeats: &NodeHeartbeats,
        cx: &mut ReconcileContext,
    ) -> Option<WriteBatch> {
        if self.leases_paused_until.is_some_and(|until| Instant::now() <= until) {
            return None;
        }
        let grace = cx.settings.node_monitor_grace_period;
        let mut alive = heartbeats.alive_after(&self.last_renewed, grace, node_lease::MAX_RENEWALS_PER_COMMAND);
        let intent = node_lease::renew(state, &Vec::from_iter(alive.iter().map(String::as_str)), cx)?;
        self.last_renewed = alive.pop().unwrap_or_default();
        self.leases_paused_until = heartbeats.overload().is_delayed().then(|| Instant::now() + DELAYED_LEASE_PAUSE);
        Some(intent)
    }
}

/// Updates node readiness, taints and Leases, and evicts and fences pods, until the term ends.
pub async fn run(leader: LeaderContext, term: Term, term_ended: CancellationToken) {
    let period = monitor_period(leader.context().settings.node_monitor_grace_period);
    let mut ticker = tokio::time::interval(period);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut fence = control::node::fencing_lease::LeaseExpiryTracker::default();
    let started = Instant::now();
    let reachability = leader.heartbeats.reachability();
    // Results from before a lapse of the leader's lease are too old to act on.
    reachability.clear();
    let mut monitor = NodeMonitor::default();
    let writer = DeferringWriter::new(&leader, term, "node-controller");
    loop {
        let due = tokio::select! {
            () = term_ended.cancelled() => return,
            due = ticker.tick() => due,
        };
        metrics::histogram!("hactl_node_heartbeat_wait_seconds", "stage" => "check").record(due.elapsed());
        let state = leader.replica.local_state();
        let mut context = leader.context();
        // The first check reads all Nodes and pods, and later ones can renew hundreds of Leases.
        let writes = block_in_place(|| {
            let observed = monitor.observe(&state, &leader.heartbeats, &context.settings);
            let writes = catch_panic("leader", "node lifecycle", || {
                let mut writes = health::sync_nodes(&state, &observed, &mut context);
                writes.extend(monitor.renew_leases(&state, &leader.heartbeats, &mut context));
                writes
            });
            let mut writes = writes.unwrap_or_default();
            match catch_panic("leader", "fencing", || fence.reconcile(&state, started.elapsed(), &mut context)) {
                Some(fenced) => writes.extend(fenced),
                // A new fencing state waits for every lease to expire again, which is safe.
                None => fence = control::node::fencing_lease::LeaseExpiryTracker::default(),
            }
            writes
        });
        drop(state);
        if reachability.has_recent_suspect() {
            ticker.reset_after(SUSPECT_MONITOR_PERIOD.min(period));
        }
        for outcome in writer.write_all(writes).await {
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
    use control::object::record;
    use serde_json::json;
    use state::{Command, RaftEntryId, StoreTransactionOp};

    use super::*;

    const NODES: usize = 40;

    /// Returns a state with Ready nodes that are named by their numbers. Node 0 runs a pod.
    fn cluster(nodes: usize) -> State {
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        let node = |name: String| ("nodes", json!({"metadata": {"name": name, "uid": name}, "status": status}));
        let pod = json!({"metadata": {"name": "p", "namespace": "default", "uid": "p"}, "spec": {"nodeName": "0"},
            "status": {"phase": "Running", "podIP": "10.244.0.2"}});
        let others = [("namespaces", json!({"metadata": {"name": "default", "uid": "default"}})), ("pods", pod)];
        let mut state = State::default();
        for (resource, object) in (0..nodes).map(|number| node(number.to_string())).chain(others) {
            let kind = objects::ServedKindSet::builtin().by_resource("", resource).expect("a kind");
            let ops = vec![StoreTransactionOp::put(record::put(kind, &object).expect("a record"))];
            let entry = RaftEntryId { term: 1, index: state.revision() + 1 };
            assert_eq!(state.apply(entry, &Command { ops, ..Command::default() }).outcome.rejection, None);
        }
        state
    }

    /// Simulates a follower that holds all sessions, and of whose nodes node 0 is dead. Until second 20, the heartbeats
    /// of the first `late` nodes do not arrive either. Returns each node that is found silent, with the second.
    async fn verdicts(late: usize, is_follower_stalled: bool, do_pings_fail: bool) -> Vec<(String, u64)> {
        let state = cluster(NODES);
        let settings = Services::default();
        let leader = NodeHeartbeats::default();
        let follower = NodeHeartbeats::default();
        let mut monitor = NodeMonitor::default();
        let mut verdicts = BTreeMap::new();
        let names = Vec::from_iter((0..NODES).map(|number| number.to_string()));
        names.iter().for_each(|name| follower.record(name, Duration::ZERO));
        leader.start_grace_period(&state);
        for second in 1..=60 {
            tokio::time::advance(Duration::from_secs(1)).await;
            let heard = &names[if second <= 20 { late } else { 1 }..];
            heard.iter().for_each(|name| follower.record(name, Duration::ZERO));
            if is_follower_stalled && second <= 20 {
                follower.exclude_stall(Duration::from_secs(1));
            }
            leader.record_report(&follower.report(names.clone()));
            if do_pings_fail {
                leader.reachability().exchange(&[rpc::pb::PingResult {
                    node: "0".into(),
                    reachable: false,
                    serving: None,
                }]);
            }
            for (name, silence_ms) in monitor.observe(&state, &leader, &settings).silence_ms {
                if Duration::from_millis(silence_ms) > settings.node_monitor_grace_period {
                    verdicts.entry(name).or_insert(second);
                }
            }
        }
        Vec::from_iter(verdicts)
    }

    #[tokio::test(start_paused = true)]
    async fn overload_marks_no_live_node_unknown_and_a_dead_one_within_a_bound() {
        let cases = [
            ("a healthy cluster", 1, false, false, 6),
            ("a stalled master", 3, true, false, 26),
            ("many late nodes", NODES, false, false, 51),
            ("many late nodes, and failed pings", NODES, false, true, 6),
        ];
        for (case, late, is_follower_stalled, do_pings_fail, second) in cases {
            assert_eq!(verdicts(late, is_follower_stalled, do_pings_fail).await, [("0".to_owned(), second)], "{case}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn nodes_that_reconnect_slowly_stay_ready_while_their_number_falls() {
        const RECONNECTING: usize = 160;
        let state = cluster(RECONNECTING + 1);
        let settings = Services::default();
        let heartbeats = NodeHeartbeats::default();
        let mut monitor = NodeMonitor::default();
        let mut verdicts = BTreeMap::new();
        heartbeats.start_grace_period(&state);
        // Two nodes return each second, for 80 s. Node 0 is dead.
        for second in 1..=120 {
            tokio::time::advance(Duration::from_secs(1)).await;
            (1..=RECONNECTING.min(2 * second)).for_each(|node| heartbeats.record(&node.to_string(), Duration::ZERO));
            for (name, silence_ms) in monitor.observe(&state, &heartbeats, &settings).silence_ms {
                if Duration::from_millis(silence_ms) > settings.node_monitor_grace_period {
                    verdicts.entry(name).or_insert(second);
                }
            }
        }
        assert_eq!(Vec::from_iter(verdicts.keys()), ["0"]);
        assert!(verdicts["0"] <= 96, "{verdicts:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_loses_its_session_during_a_failover_gets_as_much_time_as_the_others() {
        let state = cluster(2001);
        let settings = Services::default();
        let heartbeats = NodeHeartbeats::default();
        let mut monitor = NodeMonitor::default();
        heartbeats.start_grace_period(&state);
        heartbeats.record("1", Duration::ZERO);
        for second in 1..=15 {
            tokio::time::advance(Duration::from_secs(1)).await;
            let observed = monitor.observe(&state, &heartbeats, &settings);
            let silence = Duration::from_millis(observed.silence_ms.into_values().max().unwrap_or(0));
            assert!(silence <= settings.node_monitor_grace_period, "a verdict after {second} s");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_decides_nothing_during_the_grace_period_and_renews_leases_in_turns() {
        let state = cluster(NODES);
        let heartbeats = NodeHeartbeats::default();
        let mut monitor = NodeMonitor::default();
        let settings = Services::default();
        heartbeats.start_grace_period(&state);
        tokio::time::advance(LATE_AFTER).await;
        assert!(monitor.observe(&state, &heartbeats, &settings).silence_ms.is_empty());
        ["1", "2", "3"].into_iter().for_each(|name| heartbeats.record(name, Duration::ZERO));
        assert_eq!(heartbeats.alive_after("2", settings.node_monitor_grace_period, 2), ["3", "1"]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_node_without_any_heartbeat_since_a_cold_start_is_unseen() {
        let state = cluster(3);
        let heartbeats = NodeHeartbeats::default();
        heartbeats.start_term(&state, true);
        assert!(!heartbeats.silence("0").expect("known").unseen, "only the process has restarted");

        let heartbeats = NodeHeartbeats::new(true);
        heartbeats.record("1", Duration::ZERO);
        heartbeats.start_term(&state, true);
        heartbeats.record("2", Duration::ZERO);

        for (is_cold_start, expected) in [(true, vec!["0"]), (false, vec![])] {
            heartbeats.start_term(&state, is_cold_start);
            tokio::time::advance(Duration::from_secs(600)).await;
            let observed = NodeMonitor::default().observe(&state, &heartbeats, &Services::default());
            assert_eq!(Vec::from_iter(observed.unseen), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_reply_to_a_ping_is_no_evidence_that_pods_serve() {
        use control::node::health::evidence::Evidence::{Frozen, Missing, Serving};

        for (serving, expected) in [(None, Missing), (Some(true), Serving), (Some(false), Frozen)] {
            let state = cluster(2);
            let settings = Services::default();
            let heartbeats = NodeHeartbeats::default();
            let mut monitor = NodeMonitor::default();
            let results =
                [None, serving].map(|serving| rpc::pb::PingResult { node: "0".into(), reachable: true, serving });
            heartbeats.start_grace_period(&state);
            for _ in 0..50 {
                monitor.observe(&state, &heartbeats, &settings);
                tokio::time::advance(Duration::from_secs(1)).await;
                heartbeats.record("1", Duration::ZERO);
                heartbeats.reachability().exchange(&results);
            }
            assert_eq!(monitor.observe(&state, &heartbeats, &settings).evidence["0"], expected);
        }
    }
}
