//! The pings and probes that explain why a node is late or not Ready. The mesh sees machines, and these see pods.
//!
//! A failed ping shows that the pods are down, but a reply shows only that a kernel runs. A silent node that replies is
//! therefore also probed: see `evidence`.
//!
//! **Invariant:** pods count as unreachable only if some node tried and failed, and no node succeeded for a whole grace
//! period. A lack of results is never evidence, so trouble in the control plane cannot make a healthy node look dead.
//! While the senior witness reports, only its failures and those of independent nodes count: see `witnesses`.

use std::collections::BTreeMap;
use std::time::Duration;

use state::State;
use state::resource::NODES;

use super::evidence::{self, Evidence, RemoteProbe};
use super::probe_history::ProbeHistory;
use crate::Settings;
use crate::failover::fence::lease;
use crate::failover::timing::{FAILOVER_PERIOD, MIN_PING_SPAN, PING_CONFIRMATION, SELECTION_LIFETIME, WITNESS_TIMEOUT};
use crate::object::header::PodHeader;

/// The number of pods of one node that are pinged.
const MAX_PING_ADDRESSES: usize = 4;
/// Maximum number of nodes whose pods are probed at once. Of the others, only the dataplane is probed.
const MAX_PROBED_NODES: usize = 32;
/// Maximum number of nodes whose probes are selected in one check, which decodes their pods.
const MAX_SELECTIONS: usize = 4;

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
    /// The name of a node that must be among the senders.
    pub witness: Option<String>,
}

/// The result of one node's pings or probes.
#[derive(Debug)]
pub struct ProbeResult {
    /// The name of the node that was checked.
    pub node: String,
    /// The name of the node that has checked it.
    pub witness: String,
    /// When the result arrived, on the model's monotonic clock.
    pub at: Duration,
    /// Whether a pod answered a ping.
    pub reachable: bool,
    /// Whether a process responded to a probe, or `None` for pings.
    pub serving: Option<bool>,
    /// Whether the sender's default gateway was pinged too, and responded.
    pub gateway_responds: bool,
}

/// Whether other nodes reach the pods of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reachability {
    Reachable,
    Unreachable,
    /// Nobody has tried, or the results are too few or too old.
    Inconclusive,
}

/// The addresses at which other nodes can check whether the pods of a node still run.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PingTargets {
    /// The pod IP addresses to ping.
    pub addresses: Vec<String>,
    /// Whether the only address is that of the machine, which its `hostNetwork` pods share.
    pub is_host_network: bool,
}

/// Selects a few running pods of the node to ping. Ordinary pods are preferred: a fenced pod stops when its kubelet is
/// silent, and the address of a `hostNetwork` pod shows only that the machine is up.
pub fn pod_addresses(state: &State, node: &str) -> PingTargets {
    let pods = state.on_node(node).filter_map(|key| state.get(key));
    let has_address = |pod: PodHeader<'_>| !pod.is_finished() && !pod.pod_ip().is_empty();
    let mut pods = Vec::from_iter(pods.filter(|pod| has_address(PodHeader::new(pod))));
    pods.sort_by_key(|pod| {
        let header = PodHeader::new(pod);
        // A pod that is starting or terminating can have an address and no sandbox.
        let is_serving = header.is_active() && header.is_ready();
        (lease::duration(pod).is_some(), !is_serving, header.uses_host_network())
    });
    let is_host_network = pods.first().is_some_and(|pod| PodHeader::new(pod).uses_host_network());
    let alike = pods.iter().map(|pod| PodHeader::new(pod)).filter(|pod| pod.uses_host_network() == is_host_network);
    let selected = alike.take(if is_host_network { 1 } else { MAX_PING_ADDRESSES });
    PingTargets { addresses: selected.map(|pod| pod.pod_ip().to_owned()).collect(), is_host_network }
}

#[derive(Debug, Default)]
struct Suspect {
    since: Duration,
    silence: Duration,
    order: ProbeOrder,
    /// When the senior witness or an independent node last reported on it.
    witnessed_at: Option<Duration>,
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

    fn reachability(&self, now: Duration, grace: Duration) -> Reachability {
        if self.last_success.is_some_and(|success| now <= success + grace) {
            return Reachability::Reachable;
        }
        let Some((first, latest)) = self.failures else { return Reachability::Inconclusive };
        let is_confirmed = now >= first + PING_CONFIRMATION && latest >= first + MIN_PING_SPAN;
        if is_confirmed && now <= latest + grace { Reachability::Unreachable } else { Reachability::Inconclusive }
    }
}

/// The nodes whose pods are checked, by name.
#[derive(Debug, Default)]
pub(super) struct Suspects(BTreeMap<String, Suspect>);

impl Suspects {
    /// Records a result, unless its node is no longer suspected. It `is_credible` if it is from the senior witness or
    /// an independent node.
    pub(super) fn record(&mut self, result: &ProbeResult, is_credible: bool) {
        let Some(suspect) = self.0.get_mut(&result.node) else { return };
        let has_failed = !result.serving.unwrap_or(result.reachable);
        if is_credible {
            suspect.witnessed_at = Some(result.at);
        } else if has_failed && result.at < suspect.witnessed_at.unwrap_or(suspect.since) + WITNESS_TIMEOUT {
            return;
        }

        match result.serving {
            Some(serving) => suspect.history.record(serving, result.at),
            None => {
                suspect.record_ping(result.reachable, result.at);
                suspect.has_unwitnessed_failure |= !result.reachable && !result.gateway_responds;
            }
        }
    }

    /// Suspects exactly these nodes, each with the age of its last heartbeat. The `senior` witness checks them all.
    pub(super) fn select(
        &mut self,
        state: &State,
        nodes: Vec<(&str, Duration)>,
        senior: Option<&str>,
        settings: &Settings,
        now: Duration,
    ) {
        let mut previous = std::mem::take(&mut self.0);
        for (name, silence) in nodes {
            let pods = pod_addresses(state, name);
            let mut suspect = previous.remove(name).unwrap_or_else(|| Suspect { since: now, ..Suspect::default() });
            suspect.silence = silence;
            suspect.order.allow_default_route =
                pods.is_host_network || ["none", "cloud"].contains(&settings.network.mode.as_str());
            suspect.order.check_gateway = false;
            suspect.order.addresses = pods.addresses;
            suspect.order.witness = senior.map(str::to_owned);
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
            if suspect.silence <= grace || suspect.reachability(now, grace) == Reachability::Unreachable {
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

    /// Returns whether the pods of `node` answer pings.
    pub(super) fn reachability(&self, node: &str, now: Duration, grace: Duration) -> Reachability {
        self.0.get(node).map_or(Reachability::Inconclusive, |suspect| suspect.reachability(now, grace))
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
        !suspect.has_unwitnessed_failure && suspect.reachability(now, grace) == Reachability::Unreachable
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
    use super::Reachability::{Inconclusive, Reachable, Unreachable};
    use super::*;

    #[test]
    fn pods_are_unreachable_only_after_confirmed_failures_without_a_recent_success() {
        for (case, results, at_ms, expected) in [
            ("nobody tried", vec![], 60_000, Inconclusive),
            ("others may still succeed", vec![(0, false), (900, false)], 900, Inconclusive),
            ("two rounds", vec![(0, false), (900, false)], 1_000, Unreachable),
            ("one round is not enough", vec![(0, false)], 2_000, Inconclusive),
            ("the result is out of date", vec![(0, false), (900, false)], 6_000, Inconclusive),
            ("one success is enough", vec![(0, false), (500, true), (1_000, false)], 4_000, Reachable),
            ("results stopped arriving", vec![(0, true)], 6_000, Inconclusive),
            ("the success is out of date", vec![(0, true), (2_000, false), (5_000, false)], 5_100, Unreachable),
        ] {
            let mut suspect = Suspect::default();
            for (ms, reachable) in results {
                suspect.record_ping(reachable, Duration::from_millis(ms));
            }
            assert_eq!(suspect.reachability(Duration::from_millis(at_ms), Duration::from_secs(5)), expected, "{case}");
        }
    }
}
