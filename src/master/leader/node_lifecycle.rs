//! The leader's node lifecycle loop: at least once a second, it checks node heartbeats and the fencing leases of pods.
//!
//! It collects the observations for `control::failover::health`, which decides, and writes the result.

use std::sync::Arc;
use std::time::Duration;

use control::failover::health::{self, Model, NodeChange, NodeLivenessObservations, Now, Observations};
use control::node::node_lease;
use control::{ReconcileContext, Settings, WriteBatch};
use jiff::Timestamp;
use replica::{Error, Term};
use state::{Key, State};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use super::deferred_writes::DeferringWriter;
use super::panic_isolation::{block_in_place, catch_panic};
use super::{LeaderContext, NodeHeartbeats};

/// Maximum interval between node health checks, like kube-controller-manager's `--node-monitor-period`.
const MAX_MONITOR_PERIOD: Duration = Duration::from_secs(1);
/// Minimum interval between node health checks.
const MIN_MONITOR_PERIOD: Duration = Duration::from_millis(100);

/// Interval between node health checks while a node is suspected to be down. It keeps failover well within 15 s.
const SUSPECT_MONITOR_PERIOD: Duration = Duration::from_millis(250);
/// Pause after each batch of Lease renewals while heartbeats are delayed. The Leases of 5,000 nodes are then renewed
/// within 30 s, and last for 40 s.
const DELAYED_LEASE_PAUSE: Duration = Duration::from_secs(2);

/// Returns the interval between node health checks, so that missed heartbeats are detected at most a quarter of the
/// grace period late.
fn monitor_period(grace: Duration) -> Duration {
    (grace / 4).clamp(MIN_MONITOR_PERIOD, MAX_MONITOR_PERIOD)
}

/// Returns the grace period for a check that comes `elapsed` after one with `previous`. It grows to a longer `setting`
/// no faster than a node's silence does, so that a node that has failed does not count as alive again.
fn next_grace_period(previous: Duration, setting: Duration, elapsed: Duration) -> Duration {
    // A stall of this master does not count as silence.
    previous.saturating_add(elapsed.min(MAX_MONITOR_PERIOD)).min(setting)
}

/// Feeds the health model, and selects the nodes whose Leases are renewed next.
struct NodeMonitor {
    model: Model,
    /// The origin of the model's monotonic clock.
    started: Instant,
    /// The last node of the last batch of Lease renewals.
    last_renewed: String,
    leases_paused_until: Option<Instant>,
}

impl NodeMonitor {
    fn new() -> Self {
        Self {
            model: Model::default(),
            started: Instant::now(),
            last_renewed: String::new(),
            leases_paused_until: None,
        }
    }

    /// Runs one check of the model at the time of day `wall`, and returns its findings.
    fn observe(
        &mut self,
        state: &State,
        heartbeats: &NodeHeartbeats,
        settings: &Settings,
        wall: Timestamp,
    ) -> NodeLivenessObservations {
        let now = Now { monotonic: self.started.elapsed(), wall };
        for (name, change) in self.model.sync(state, now) {
            match change {
                NodeChange::Present => heartbeats.add_node(&name),
                NodeChange::Returned => heartbeats.record(&name, Duration::ZERO),
                NodeChange::Removed => heartbeats.remove_node(&name),
            }
        }

        let mut silences = heartbeats.silent_for(Model::suspect_after(settings.node_monitor_grace_period));
        silences.retain(|name, _| {
            // Another master's report can name a node after its deletion.
            let exists = state.get(&Key::node(name)).is_some();
            if !exists {
                heartbeats.remove_node(name);
            }
            exists
        });
        heartbeats.overload().observe_late_nodes(self.model.count_late(&silences));
        silences.extend(self.model.watched().filter_map(|name| Some((name.to_owned(), heartbeats.silence(name)?))));

        let reachability = heartbeats.reachability();
        let observed = Observations {
            silences,
            paths: reachability.paths(),
            results: reachability.take_results(self.started),
            is_overloaded: heartbeats.overload().is_overloaded(),
        };
        let findings = self.model.check(state, &observed, settings, now);
        reachability.set_orders(self.model.orders());
        publish_metrics(self.model.summary());
        findings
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

impl Drop for NodeMonitor {
    /// Only the leader has verdicts.
    fn drop(&mut self) {
        publish_metrics(health::Summary::default());
    }
}

fn publish_metrics(summary: health::Summary) {
    metrics::gauge!("hactl_node_verdicts_postponed").set(summary.postponed);
    metrics::gauge!("hactl_node_verdicts_in_doubt").set(u32::from(summary.is_in_doubt));
    metrics::gauge!("hactl_node_last_choices", "reason" => "unsteady").set(summary.unsteady);
    metrics::gauge!("hactl_node_last_choices", "reason" => "degraded").set(summary.degraded);
}

/// Updates node readiness, taints and Leases, and evicts and fences pods, until the term ends.
pub async fn run(leader: LeaderContext, term: Term, term_ended: CancellationToken) {
    let mut grace = leader.context().settings.node_monitor_grace_period;
    let mut checked = Instant::now();
    let mut ticker = tokio::time::interval(MAX_MONITOR_PERIOD);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut fence = control::failover::fence::lease::LeaseExpiryTracker::default();
    let started = Instant::now();
    // Results from before a lapse of the leader's lease are too old to act on.
    leader.heartbeats.reachability().clear();
    let mut monitor = NodeMonitor::new();
    let writer = DeferringWriter::new(&leader, term, "node-controller");
    loop {
        let due = tokio::select! {
            () = term_ended.cancelled() => return,
            due = ticker.tick() => due,
        };
        metrics::histogram!("hactl_node_heartbeat_wait_seconds", "stage" => "check").record(due.elapsed());
        let state = leader.replica.local_state();
        let mut context = leader.context();
        grace = next_grace_period(grace, context.settings.node_monitor_grace_period, checked.elapsed());
        checked = Instant::now();
        if grace != context.settings.node_monitor_grace_period {
            Arc::make_mut(&mut context.settings).node_monitor_grace_period = grace;
        }
        let period = monitor_period(grace);
        if period < MAX_MONITOR_PERIOD {
            ticker.reset_after(period);
        }

        // The first check reads all Nodes and pods, and later ones can renew hundreds of Leases.
        let writes = block_in_place(|| {
            let observed = monitor.observe(&state, &leader.heartbeats, &context.settings, context.now);
            let writes = catch_panic("leader", "node lifecycle", || {
                let mut writes = health::sync_nodes(&state, &observed, &mut context);
                writes.extend(monitor.renew_leases(&state, &leader.heartbeats, &mut context));
                writes
            });
            let mut writes = writes.unwrap_or_default();
            match catch_panic("leader", "fencing", || fence.reconcile(&state, started.elapsed(), &mut context)) {
                Some(fenced) => writes.extend(fenced),
                // A new fencing state waits for every lease to expire again, which is safe.
                None => fence = control::failover::fence::lease::LeaseExpiryTracker::default(),
            }
            writes
        });
        drop(state);
        if monitor.model.has_recent_suspect(monitor.started.elapsed()) {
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
    use std::collections::BTreeMap;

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
        let settings = Settings::default();
        let leader = NodeHeartbeats::default();
        let follower = NodeHeartbeats::default();
        let mut monitor = NodeMonitor::new();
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
                    ..Default::default()
                }]);
            }
            for (name, silence_ms) in monitor.observe(&state, &leader, &settings, Timestamp::UNIX_EPOCH).silence_ms {
                if Duration::from_millis(silence_ms) > settings.node_monitor_grace_period {
                    verdicts.entry(name).or_insert(second);
                }
            }
        }
        Vec::from_iter(verdicts)
    }

    #[test]
    fn a_longer_grace_period_revives_no_failed_node_and_covers_all_others() {
        let seconds = Duration::from_secs;
        let mut grace = seconds(5);
        for elapsed in 1..=60 {
            grace = next_grace_period(grace, seconds(40), seconds(1));
            assert!(seconds(6 + elapsed) > grace);
            assert_eq!(seconds(4 + elapsed) > grace, 4 + elapsed > 40);
        }
        assert_eq!(next_grace_period(grace, seconds(5), Duration::ZERO), seconds(5));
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
        let settings = Settings::default();
        let heartbeats = NodeHeartbeats::default();
        let mut monitor = NodeMonitor::new();
        let mut verdicts = BTreeMap::new();
        heartbeats.start_grace_period(&state);
        // Two nodes return each second, for 80 s. Node 0 is dead.
        for second in 1..=120 {
            tokio::time::advance(Duration::from_secs(1)).await;
            (1..=RECONNECTING.min(2 * second)).for_each(|node| heartbeats.record(&node.to_string(), Duration::ZERO));
            for (name, silence_ms) in monitor.observe(&state, &heartbeats, &settings, Timestamp::UNIX_EPOCH).silence_ms
            {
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
        let settings = Settings::default();
        let heartbeats = NodeHeartbeats::default();
        let mut monitor = NodeMonitor::new();
        heartbeats.start_grace_period(&state);
        heartbeats.record("1", Duration::ZERO);
        for second in 1..=15 {
            tokio::time::advance(Duration::from_secs(1)).await;
            let observed = monitor.observe(&state, &heartbeats, &settings, Timestamp::UNIX_EPOCH);
            let silence = Duration::from_millis(observed.silence_ms.into_values().max().unwrap_or(0));
            assert!(silence <= settings.node_monitor_grace_period, "a verdict after {second} s");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_decides_nothing_during_the_grace_period_and_renews_leases_in_turns() {
        let state = cluster(NODES);
        let heartbeats = NodeHeartbeats::default();
        let mut monitor = NodeMonitor::new();
        let settings = Settings::default();
        heartbeats.start_grace_period(&state);
        tokio::time::advance(control::failover::timing::LATE_AFTER).await;
        assert!(monitor.observe(&state, &heartbeats, &settings, Timestamp::UNIX_EPOCH).silence_ms.is_empty());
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
            let observed = NodeMonitor::new().observe(&state, &heartbeats, &Settings::default(), Timestamp::UNIX_EPOCH);
            assert_eq!(Vec::from_iter(observed.unseen), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_path_report_reaches_the_leader_without_its_forgeries_and_expires() {
        let leader = NodeHeartbeats::default();
        let follower = NodeHeartbeats::default();
        let faults = ["0", "0", "1", "absent"].map(|node| rpc::pb::PathFault {
            node: node.into(),
            is_unproven: true,
            ..Default::default()
        });
        let report = rpc::pb::PathReport { peers: 2, faulty_peers: 1, faults: faults.into() };
        follower.record("1", Duration::ZERO);
        follower.reachability().record_paths("1", &report, Duration::ZERO, &cluster(3));
        leader.record_report(&follower.report(vec!["1".to_owned()]));
        assert_eq!(Vec::from_iter(leader.reachability().paths()["1"].faults.keys()), ["0"]);
        assert_eq!(Vec::from_iter(&leader.reachability().paths()["1"].unproven), ["0"]);

        tokio::time::advance(control::failover::timing::LATE_AFTER).await;
        assert!(leader.reachability().paths().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_reply_to_a_ping_is_no_evidence_that_pods_serve() {
        use control::failover::health::evidence::Evidence::{Frozen, Missing, Serving};

        for (serving, expected) in [(None, Missing), (Some(true), Serving), (Some(false), Frozen)] {
            let state = cluster(2);
            let settings = Settings::default();
            let heartbeats = NodeHeartbeats::default();
            let mut monitor = NodeMonitor::new();
            let results = [None, serving].map(|serving| rpc::pb::PingResult {
                node: "0".into(),
                reachable: true,
                serving,
                ..Default::default()
            });
            heartbeats.start_grace_period(&state);
            for _ in 0..50 {
                monitor.observe(&state, &heartbeats, &settings, Timestamp::UNIX_EPOCH);
                tokio::time::advance(Duration::from_secs(1)).await;
                heartbeats.record("1", Duration::ZERO);
                heartbeats.reachability().exchange(&results);
            }
            assert_eq!(monitor.observe(&state, &heartbeats, &settings, Timestamp::UNIX_EPOCH).evidence["0"], expected);
        }
    }
}
