//! The leader's node lifecycle loop: at least once a second, it checks node heartbeats and the fencing leases of pods.

use std::collections::BTreeSet;
use std::time::Duration;

use control::object::header::NodeHeader;
use replica::{Error, Term};
use state::State;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use super::LeaderContext;
use super::deferred_writes::DeferringWriter;
use super::panic_isolation::catch_panic;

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

/// The nodes that the state records as Unknown or restarting. Only a live kubelet ends either, and its write can reach
/// the leader before its master's next report of heartbeats. Without this, the leader would mark such a node Unknown on
/// its return.
#[derive(Default)]
struct UnknownOrRestartingNodes {
    unknown: BTreeSet<String>,
    restarting: BTreeSet<String>,
}

impl UnknownOrRestartingNodes {
    fn from_state(state: &State) -> Self {
        let mut absent = Self::default();
        for (key, node) in state.list("", "nodes", None) {
            absent.unknown.extend((NodeHeader::new(node).is_unknown()).then(|| key.name.clone()));
            absent.restarting.extend(NodeHeader::new(node).restarting_instance().map(|_| key.name.clone()));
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
    let (mut fence, started) = (control::node::fencing_lease::FencingLeaseExpiryTracker::default(), Instant::now());
    let reachability = leader.heartbeats.reachability();
    // Results from before a lapse of the leader's lease are too old to act on.
    reachability.clear();
    let mut absent = UnknownOrRestartingNodes::default();
    let writer = DeferringWriter::new(&leader, term, "node-controller");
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
        let observed = control::node::node_health::NodeLivenessObservations {
            pods_reachable: reachability.update(&state, &leader.heartbeats.ages_ms(), &context.settings),
            silence_ms: leader.heartbeats.ages_after_grace_ms(context.settings.node_monitor_grace_period),
        };
        if reachability.has_recent_suspect() {
            ticker.reset_after(SUSPECT_MONITOR_PERIOD.min(period));
        }
        let writes = catch_panic("leader", "node lifecycle", || {
            control::node::node_health::reconcile(&state, &observed, &mut context)
        });
        let mut writes = writes.unwrap_or_default();
        match catch_panic("leader", "fencing", || fence.reconcile(&state, started.elapsed(), &mut context)) {
            Some(fenced) => writes.extend(fenced),
            // A new fencing state waits for every lease to expire again, which is safe.
            None => fence = control::node::fencing_lease::FencingLeaseExpiryTracker::default(),
        }
        drop(state);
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
