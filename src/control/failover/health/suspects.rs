//! The pings and probes that explain why a node is late or not Ready. The mesh sees machines, and these see pods.
//!
//! A failed ping shows that the pods are down, but a reply shows only that a kernel runs. A silent node that replies is
//! therefore also probed: see `evidence`.
//!
//! **Invariant:** pods count as unreachable only if some node tried and failed, and no node succeeded for a whole grace
//! period. A lack of results is never evidence, so trouble in the control plane cannot make a healthy node look dead.

use std::collections::BTreeMap;
use std::time::Duration;

use state::State;
use state::resource::NODES;

use super::evidence::{self, Evidence, RemoteProbe};
use super::probe_history::ProbeHistory;
use super::readiness::pod_addresses;
use crate::Settings;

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

/// What other nodes are asked to send to one node.
#[derive(Debug, Default)]
pub struct ProbeOrder {
    /// The pod addresses to ping, which are empty if the node runs no pod.
    pub addresses: Vec<String>,
    /// Whether the default route may lead to these addresses.
    pub allow_default_route: bool,
    /// Whether the sender also pings its own default gateway.
    pub check_gateway: bool,
    /// The IP address of the node's dataplane. It is empty while the node is only pinged.
    pub dataplane: String,
    /// The readiness probes of some of its pods.
    pub probes: Vec<RemoteProbe>,
}

/// The result of one node's pings or probes.
#[derive(Debug)]
pub struct ProbeResult {
    /// The name of the node that was checked.
    pub node: String,
    /// When the result arrived, on the model's monotonic clock.
    pub at: Duration,
    /// Whether a pod answered a ping.
    pub reachable: bool,
    /// Whether a process responded to a probe, or `None` for pings.
    pub serving: Option<bool>,
    /// Whether the sender's default gateway was pinged too, and responded.
    pub gateway_responds: bool,
}

#[derive(Debug, Default)]
struct Suspect {
    since: Duration,
    silence: Duration,
    order: ProbeOrder,
    last_success: Option<Duration>,
    /// The times of the first and the latest failed ping since the last success.
    failures: Option<(Duration, Duration)>,
    /// Whether any ping has failed without a response from its sender's gateway.
    has_unwitnessed_failure: bool,
    /// When the probes of `order` were selected.
    selected_at: Option<Duration>,
    history: ProbeHistory,
}

impl Suspect {
    fn record_ping(&mut self, reachable: bool, at: Duration) {
        if reachable {
            self.last_success = Some(at);
            self.failures = None;
        } else {
            self.failures = Some((self.failures.map_or(at, |(first, _)| first), at));
        }
    }

    fn clear_probes(&mut self) {
        self.order.probes.clear();
        self.selected_at = None;
    }

    fn is_reachable(&self, now: Duration, grace: Duration) -> Option<bool> {
        if self.last_success.is_some_and(|success| now <= success + grace) {
            return Some(true);
        }
        let (first, latest) = self.failures?;
        let is_confirmed = now >= first + CONFIRMATION_PERIOD && latest >= first + MIN_FAILURE_SPAN;
        (is_confirmed && now <= latest + grace).then_some(false)
    }
}

/// The nodes whose pods are checked, by name.
#[derive(Debug, Default)]
pub(super) struct Suspects(BTreeMap<String, Suspect>);

impl Suspects {
    /// Records a result, unless its node is no longer suspected.
    pub(super) fn record(&mut self, result: &ProbeResult) {
        let Some(suspect) = self.0.get_mut(&result.node) else { return };
        match result.serving {
            Some(serving) => suspect.history.record(serving, result.at),
            None => {
                suspect.record_ping(result.reachable, result.at);
                suspect.has_unwitnessed_failure |= !result.reachable && !result.gateway_responds;
            }
        }
    }

    /// Suspects exactly these nodes, each with the age of its last heartbeat.
    pub(super) fn select(&mut self, state: &State, nodes: Vec<(&str, Duration)>, settings: &Settings, now: Duration) {
        let mut previous = std::mem::take(&mut self.0);
        for (name, silence) in nodes {
            let pods = pod_addresses(state, name);
            let mut suspect = previous.remove(name).unwrap_or_else(|| Suspect { since: now, ..Suspect::default() });
            suspect.silence = silence;
            suspect.order.allow_default_route =
                pods.is_host_network || ["none", "cloud"].contains(&settings.network.mode.as_str());
            suspect.order.check_gateway = false;
            suspect.order.addresses = pods.addresses;
            self.0.insert(name.to_owned(), suspect);
        }
    }

    /// Selects the probes of the suspects that are silent and not known to be dead, and returns their evidence.
    pub(super) fn probe(&mut self, state: &State, now: Duration, grace: Duration) -> BTreeMap<String, Evidence> {
        let has_prober = state.list(NODES, None).any(|(key, _)| !self.0.contains_key(&key.name));
        let mut results = BTreeMap::new();
        let mut probed_nodes = 0;
        let mut selections = 0;
        for (name, suspect) in &mut self.0 {
            if suspect.silence <= grace || suspect.is_reachable(now, grace) == Some(false) {
                suspect.clear_probes();
                suspect.order.dataplane.clear();
                suspect.history = ProbeHistory::default();
                continue;
            }

            if let Some(address) = evidence::dataplane_address(state, name) {
                suspect.order.dataplane = address.to_string();
            }
            let is_outdated = suspect.selected_at.is_none_or(|at| now >= at + SELECTION_LIFETIME);
            if probed_nodes == MAX_PROBED_NODES || suspect.last_success.is_none() {
                suspect.clear_probes();
            } else if is_outdated && selections < MAX_SELECTIONS {
                selections += 1;
                suspect.selected_at = Some(now);
                suspect.order.probes = evidence::select_probes(state, name);
            }
            probed_nodes += usize::from(!suspect.order.probes.is_empty());

            if let Some(evidence) = suspect.history.evaluate(suspect.silence, has_prober, now) {
                results.insert(name.clone(), evidence);
            }
        }
        results
    }

    /// Returns whether the pods of `node` answer pings, or `None` if the results are inconclusive.
    pub(super) fn is_reachable(&self, node: &str, now: Duration, grace: Duration) -> Option<bool> {
        self.0.get(node)?.is_reachable(now, grace)
    }

    /// Has the senders of pings to `node` check their own link too, until the next [`Self::select`].
    pub(super) fn check_gateway(&mut self, node: &str) {
        if let Some(suspect) = self.0.get_mut(node) {
            suspect.order.check_gateway = true;
        }
    }

    /// Returns whether the pods of `node` answer no pings, although the senders reached their gateway each time.
    pub(super) fn is_loss_witnessed(&self, node: &str, now: Duration, grace: Duration) -> bool {
        let Some(suspect) = self.0.get(node) else { return false };
        !suspect.has_unwitnessed_failure && suspect.is_reachable(now, grace) == Some(false)
    }

    /// Returns whether `node` is suspected, and has no pod with an address.
    pub(super) fn runs_nothing(&self, node: &str) -> bool {
        self.0.get(node).is_some_and(|suspect| suspect.order.addresses.is_empty())
    }

    pub(super) fn orders(&self) -> impl Iterator<Item = (&str, &ProbeOrder)> {
        let orders = self.0.iter().map(|(name, suspect)| (name.as_str(), &suspect.order));
        orders.filter(|(_, order)| !order.addresses.is_empty() || !order.dataplane.is_empty())
    }

    pub(super) fn has_recent(&self, now: Duration) -> bool {
        let began = |suspect: &Suspect| suspect.failures.map_or(suspect.since, |(first, _)| first);
        self.0.values().any(|suspect| now < began(suspect) + FAILOVER_PERIOD)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_are_unreachable_only_after_confirmed_failures_without_a_recent_success() {
        for (case, results, at_ms, expected) in [
            ("nobody tried", vec![], 60_000, None),
            ("others may still succeed", vec![(0, false), (900, false)], 900, None),
            ("two rounds", vec![(0, false), (900, false)], 1_000, Some(false)),
            ("one round is not enough", vec![(0, false)], 2_000, None),
            ("the result is out of date", vec![(0, false), (900, false)], 6_000, None),
            ("one success is enough", vec![(0, false), (500, true), (1_000, false)], 4_000, Some(true)),
            ("results stopped arriving", vec![(0, true)], 6_000, None),
            ("the success is out of date", vec![(0, true), (2_000, false), (5_000, false)], 5_100, Some(false)),
        ] {
            let mut suspect = Suspect::default();
            for (ms, reachable) in results {
                suspect.record_ping(reachable, Duration::from_millis(ms));
            }
            assert_eq!(suspect.is_reachable(Duration::from_millis(at_ms), Duration::from_secs(5)), expected, "{case}");
        }
    }
}
