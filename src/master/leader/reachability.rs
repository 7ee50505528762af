//! Decides whether the pods of an unresponsive or NotReady node still run, from pings that other nodes send to them.
//!
//! ```text
//! leader: suspects ─▶ every master ─▶ a few of its Ready nodes ─▶ ICMP echo to the pods ─▶ results ─▶ leader
//! ```
//!
//! A failed ping shows that the pods are down, but a reply shows only that a kernel runs. A silent node that replies is
//! therefore also probed, by the same route: see `control::node::health::evidence`.
//!
//! **Invariant:** pods count as unreachable only if some node tried and failed, and no node succeeded for a whole grace
//! period. A lack of results is never evidence, so trouble in the control plane cannot make a healthy node look dead.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use control::Services;
use control::node::health;
use control::node::health::evidence::{self, Evidence, Protocol, RemoteProbe};
use control::object::header::NodeHeader;
use parking_lot::{Mutex, MutexGuard};
use rpc::pb;
use state::{Key, State};
use tokio::time::Instant;

use super::probe_history::ProbeHistory;

/// Time that other nodes have to report a success after the first failed ping, because the pinging node's own network
/// may be at fault.
const CONFIRMATION_PERIOD: Duration = Duration::from_secs(1);
/// Minimum time between the first and the latest failed ping, so that failures come from at least two rounds.
const MIN_FAILURE_SPAN: Duration = Duration::from_millis(500);
/// Expected time from first suspecting a node to the end of its failover.
const FAILOVER_PERIOD: Duration = Duration::from_secs(20);
/// Maximum number of nodes whose pods are probed at once. Of the others, only the dataplane is probed.
const MAX_PROBED_NODES: usize = 32;
/// Maximum number of nodes whose probes are selected in one check, which decodes their pods.
const MAX_SELECTIONS: usize = 4;
/// Time after which the probes of a node are selected again.
const SELECTION_LIFETIME: Duration = Duration::from_secs(30);

/// The nodes suspected to be down, with the results of pinging their pods. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct PodReachabilityTracker(Arc<Mutex<BTreeMap<String, SuspectedDownNode>>>);

#[derive(Debug)]
struct SuspectedDownNode {
    since: Instant,
    /// The pod addresses to ping, which are empty if the node runs no pod.
    target: pb::PingTarget,
    last_success: Option<Instant>,
    /// The times of the first and the latest failed ping since the last success.
    failures: Option<(Instant, Instant)>,
    /// When the probes of `target` were selected.
    selected_at: Option<Instant>,
    history: ProbeHistory,
}

fn encode_probe(probe: RemoteProbe) -> pb::PodProbe {
    let protocol = match probe.protocol {
        Protocol::Http => pb::pod_probe::Protocol::Http,
        Protocol::Https => pb::pod_probe::Protocol::Https,
        Protocol::Grpc => pb::pod_probe::Protocol::Grpc,
    };
    pb::PodProbe {
        protocol: protocol.into(),
        address: probe.address.to_string(),
        port: probe.port.into(),
        path: probe.path,
        timeout_seconds: probe.timeout_seconds,
        is_unfiltered: probe.is_unfiltered,
    }
}

impl SuspectedDownNode {
    fn new(node: &str, since: Instant) -> Self {
        let target = pb::PingTarget { node: node.to_owned(), ..Default::default() };
        Self { since, target, last_success: None, failures: None, selected_at: None, history: ProbeHistory::default() }
    }

    fn clear_probes(&mut self) {
        self.target.probes.clear();
        self.selected_at = None;
    }

    /// Returns whether the node's pods respond to pings, or `None` if the results are inconclusive.
    fn is_reachable(&self, now: Instant, grace: Duration) -> Option<bool> {
        if self.last_success.is_some_and(|success| now - success <= grace) {
            return Some(true);
        }
        let (first, latest) = self.failures?;
        let is_confirmed = now - first >= CONFIRMATION_PERIOD && latest - first >= MIN_FAILURE_SPAN;
        (is_confirmed && now - latest <= grace).then_some(false)
    }
}

impl PodReachabilityTracker {
    fn suspects(&self) -> MutexGuard<'_, BTreeMap<String, SuspectedDownNode>> {
        self.0.lock()
    }

    /// Records ping results and returns the targets to ping next. Results for nodes that are no longer suspected are
    /// ignored.
    pub fn exchange(&self, results: &[pb::PingResult]) -> Vec<pb::PingTarget> {
        let now = Instant::now();
        let mut suspects = self.suspects();
        for result in results {
            let Some(suspect) = suspects.get_mut(&result.node) else { continue };
            if let Some(serving) = result.serving {
                suspect.history.record(serving, now);
            } else if result.reachable {
                (suspect.last_success, suspect.failures) = (Some(now), None);
            } else {
                suspect.failures = Some((suspect.failures.map_or(now, |(first, _)| first), now));
            }
        }
        suspects
            .values()
            .map(|suspect| &suspect.target)
            .filter(|target| !target.addresses.is_empty() || !target.dataplane.is_empty())
            .cloned()
            .collect()
    }

    /// Marks as suspected every node that is not Ready or has sent no heartbeat for half of the grace period, so that a
    /// result is available when that period ends. Returns, for each node with a conclusive result, whether its pods
    /// respond.
    pub(super) fn update(
        &self,
        state: &State,
        heartbeat_age_ms: &BTreeMap<String, u64>,
        settings: &Services,
    ) -> BTreeMap<String, bool> {
        let now = Instant::now();
        let mut suspects = self.suspects();
        let mut previous = std::mem::take(&mut *suspects);
        let mut results = BTreeMap::new();
        for (name, heartbeat_age_ms) in heartbeat_age_ms {
            let Some(node) = state.get(&Key::node(name)) else { continue };
            let heartbeat_age = Duration::from_millis(*heartbeat_age_ms);
            if NodeHeader::new(node).is_ready() && heartbeat_age <= settings.node_monitor_grace_period / 2 {
                continue;
            }
            let pods = health::pod_addresses(state, name);
            let mut suspect = previous.remove(name).unwrap_or_else(|| SuspectedDownNode::new(name, now));
            suspect.target.allow_default_route =
                pods.is_host_network || ["none", "cloud"].contains(&settings.network.mode.as_str());
            suspect.target.addresses = pods.addresses;
            let reachable_now = match suspect.target.addresses.is_empty() {
                // Nothing runs there, so pods that have not started may move, unless the kubelet is about to return.
                true => (!NodeHeader::new(node).is_ready() || NodeHeader::new(node).restarting_instance().is_none())
                    .then_some(false),
                false => suspect.is_reachable(now, settings.node_monitor_grace_period),
            };
            results.extend(reachable_now.map(|reachable| (name.clone(), reachable)));
            suspects.insert(name.clone(), suspect);
        }
        results
    }

    /// Selects the probes of the suspects that are silent and not known to be dead, and returns their evidence.
    /// Call it after [`Self::update`], with the same ages.
    pub(super) fn update_probes(
        &self,
        state: &State,
        heartbeat_age_ms: &BTreeMap<String, u64>,
        grace: Duration,
    ) -> BTreeMap<String, Evidence> {
        let now = Instant::now();
        let mut suspects = self.suspects();
        let has_prober = state.list("", "nodes", None).any(|(key, _)| !suspects.contains_key(&key.name));

        let mut results = BTreeMap::new();
        let mut probed_nodes = 0;
        let mut outdated = Vec::new();
        for (name, age_ms) in heartbeat_age_ms {
            let Some(suspect) = suspects.get_mut(name) else { continue };
            let silence = Duration::from_millis(*age_ms);
            if silence <= grace || suspect.is_reachable(now, grace) == Some(false) {
                suspect.clear_probes();
                suspect.target.dataplane.clear();
                suspect.history = ProbeHistory::default();
                continue;
            }

            if let Some(address) = evidence::dataplane_address(state, name) {
                suspect.target.dataplane = address.to_string();
            }
            let is_outdated = suspect.selected_at.is_none_or(|at| now - at >= SELECTION_LIFETIME);
            if probed_nodes == MAX_PROBED_NODES || suspect.last_success.is_none() {
                suspect.clear_probes();
            } else if is_outdated && outdated.len() < MAX_SELECTIONS {
                suspect.selected_at = Some(now);
                outdated.push(name);
            }
            probed_nodes += usize::from(!suspect.target.probes.is_empty());

            if let Some(evidence) = suspect.history.evaluate(silence, has_prober, now) {
                results.insert(name.clone(), evidence);
            }
        }

        // The heartbeat reports of other masters take this lock, so it is not held while pods are decoded.
        drop(suspects);
        for name in outdated {
            let probes = Vec::from_iter(evidence::select_probes(state, name).into_iter().map(encode_probe));
            if let Some(suspect) = self.suspects().get_mut(name) {
                suspect.target.probes = probes;
            }
        }
        results
    }

    /// Returns whether other nodes have tried and failed to reach the pods of `node`.
    pub(super) fn have_pings_failed(&self, node: &str, grace: Duration) -> bool {
        self.suspects().get(node).is_some_and(|suspect| suspect.is_reachable(Instant::now(), grace) == Some(false))
    }

    /// Returns whether a failover may be in progress, during which the leader checks nodes more often.
    pub(super) fn has_recent_suspect(&self) -> bool {
        self.suspects()
            .values()
            .any(|suspect| suspect.failures.map_or(suspect.since, |(first, _)| first).elapsed() < FAILOVER_PERIOD)
    }

    pub(super) fn clear(&self) {
        self.suspects().clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GRACE: Duration = Duration::from_secs(5);

    /// Reports each ping result at its time in milliseconds, and returns whether the pods count as reachable at
    /// `at_ms`.
    async fn reachable_at(results: &[(u64, bool)], at_ms: u64) -> Option<bool> {
        let reachability = PodReachabilityTracker::default();
        let start = Instant::now();
        let suspect = SuspectedDownNode::new("node", start);
        reachability.suspects().insert("node".into(), suspect);
        for (ms, reachable) in results {
            tokio::time::sleep_until(start + Duration::from_millis(*ms)).await;
            reachability.exchange(&[pb::PingResult { node: "node".into(), reachable: *reachable, serving: None }]);
        }
        reachability.suspects()["node"].is_reachable(start + Duration::from_millis(at_ms), GRACE)
    }

    #[tokio::test(start_paused = true)]
    async fn pods_are_unreachable_only_after_confirmed_failures_without_a_recent_success() {
        assert_eq!(reachable_at(&[], 60_000).await, None, "nobody tried");
        assert_eq!(reachable_at(&[(0, false), (900, false)], 900).await, None, "others may still succeed");
        assert_eq!(reachable_at(&[(0, false), (900, false)], 1_000).await, Some(false));
        assert_eq!(reachable_at(&[(0, false)], 2_000).await, None, "one round is not enough");
        assert_eq!(reachable_at(&[(0, false), (900, false)], 6_000).await, None, "the result is out of date");
        assert_eq!(
            reachable_at(&[(0, false), (500, true), (1_000, false)], 4_000).await,
            Some(true),
            "one success is enough"
        );
        assert_eq!(reachable_at(&[(0, true)], 6_000).await, None, "results stopped arriving");
        assert_eq!(reachable_at(&[(0, true), (2_000, false), (5_000, false)], 5_100).await, Some(false));
    }
}
