//! Decides which conntrack entries contradict the rules. Pure. kube-proxy's counterpart is
//! `conntrack.CleanStaleEntries`.
//!
//! The kernel translates only the first packet of a flow. A client that keeps its source port would therefore stay with
//! a pod that is gone, or bypass a Service or host port that is younger than its flow.
//!
//! Only the frontends that changed are checked, because other nodes and clusters on this machine share the table.
//!
//! **Invariant:** an established TCP connection is deleted only after its pod on this node is gone.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use objects::ip::IpFamily;
use rpc::link::LocalPods;
use rpc::pb::{Endpoint, Protocol};

use crate::feed::network_state::{NetworkState, node_subnet};
use crate::kernel::conntrack::ConntrackFlow;
use crate::network::{NodeNetworkConfig, gateway};
use crate::reachability::Suspects;
use crate::tables::pod_address;
use crate::tables::services::ServiceFrontend;

/// The connection marks `SERVICE` and `MASQUERADE` of the rules, as numbers.
const SERVICE_MARK: u32 = 0x2000;
const MASQUERADE_MARK: u32 = 0x4000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ServiceFrontendKey {
    protocol: Protocol,
    port: u16,
    address: Option<IpAddr>,
    outside: bool,
}

/// The changes of the rules since conntrack was last cleaned. It holds at most one item for each frontend and pod
/// address.
#[derive(Clone, Default)]
pub struct PendingConntrackCleanup {
    /// A frontend that was removed has no backends.
    frontends: BTreeMap<ServiceFrontendKey, ServiceFrontend>,
    /// The addresses of this node's pods that are gone.
    released: BTreeSet<IpAddr>,
    /// `frontends` holds all that exist, so a flow to any other one belongs to a Service that was deleted unnoticed.
    pub complete: bool,
    /// Handshakes may be waiting for a backend on a suspect that the rules no longer use.
    pub has_rerouted: bool,
    /// A node has become a suspect. That is rare, so the cleanup skips the pause after the last one.
    pub has_new_suspect: bool,
    /// The nodes that this node routes around.
    pub suspects: Suspects,
}

impl PendingConntrackCleanup {
    /// Returns true when there is nothing to check.
    pub fn is_empty(&self) -> bool {
        self.frontends.is_empty() && self.released.is_empty() && !self.complete
    }

    /// Returns true when UDP or SCTP flows may be stale, which stay so for as long as their clients send, or when
    /// handshakes wait for a suspect. The rest can wait.
    pub fn is_urgent(&self) -> bool {
        // TCP frontends sort first.
        let last = self.frontends.keys().next_back();
        self.complete || self.has_rerouted || last.is_some_and(|key| key.protocol != Protocol::Tcp)
    }

    /// Records frontends in their new state. Of two with one address and port, the later counts.
    pub fn add_frontends(&mut self, frontends: impl IntoIterator<Item = ServiceFrontend>) {
        for frontend in frontends {
            let ServiceFrontend { protocol, port, address, outside, .. } = frontend;
            self.frontends.insert(ServiceFrontendKey { protocol, port, address, outside }, frontend);
        }
    }

    /// Records the pod addresses and host ports that differ between `old` and `new`.
    pub fn add_pods(&mut self, family: IpFamily, old: &LocalPods, new: &LocalPods) {
        let address = |pods: &LocalPods, uid: &str| pod_address(pods.get(uid)?, family);
        let staying = old.keys().filter(|uid| address(new, uid) == address(old, uid));
        let kept = BTreeSet::from_iter(staying.filter_map(|uid| address(old, uid)));
        self.released.extend(old.keys().filter_map(|uid| address(old, uid)).filter(|address| !kept.contains(address)));

        let [old, new] = [old, new].map(|pods| host_port_frontends(family, pods));
        if old != new {
            let emptied = old.into_iter().map(|frontend| ServiceFrontend { backends: BTreeSet::new(), ..frontend });
            self.add_frontends(emptied.chain(new));
        }
    }

    /// Records all host ports. The container runtime has just published one, later than the proxy learned of it.
    pub fn add_host_ports(&mut self, family: IpFamily, pods: &LocalPods) {
        self.add_frontends(host_port_frontends(family, pods));
    }

    /// Returns true when one of `pods` has an address whose previous owner may still have entries.
    pub fn has_reused_address(&self, pods: &LocalPods) -> bool {
        pods.values().flat_map(|pod| pod.addresses()).any(|address| self.released.contains(&address))
    }

    /// Takes back the changes of an earlier cleanup that failed, except its released addresses: a retry must not delete
    /// the connections of their next owners.
    pub fn retry(&mut self, failed: Self) {
        self.complete |= failed.complete;
        self.has_rerouted |= failed.has_rerouted;
        for (key, frontend) in failed.frontends {
            self.frontends.entry(key).or_insert(frontend);
        }
    }

    /// Returns the test for a stale entry. `local` holds the addresses of this machine.
    pub fn matcher<'a>(
        &'a self,
        network: &'a NodeNetworkConfig,
        view: &'a NetworkState,
        local: &'a BTreeSet<IpAddr>,
    ) -> impl Fn(&ConntrackFlow) -> bool + 'a {
        let siblings =
            view.nodes("").filter(|(name, _)| *name != network.node && view.share_machine(name, &network.node));
        let siblings = Vec::from_iter(siblings.filter_map(|(_, node)| node_subnet(node, network.family())));
        move |flow| {
            let address = flow.frontend.ip();
            let backend = flow.backend.ip();
            if self.released.contains(&flow.client) || self.released.contains(&backend) {
                return true;
            }
            // The table of another node on this machine has translated it.
            if siblings.iter().any(|subnet| subnet.contains(&flow.client) || gateway(*subnet) == backend) {
                return false;
            }
            let may_respond = |endpoint: &Endpoint| endpoint.draining && !self.suspects.contains(&endpoint.node);
            let is_movable = match flow.protocol {
                Protocol::Udp => true,
                // Retransmitted SYNs keep an entry alive. A draining pod may be about to respond.
                Protocol::Tcp => {
                    !flow.replied && !view.endpoints_at(backend).any(|(_, endpoint)| may_respond(endpoint))
                }
                // SCTP clients often reconnect from the same port.
                Protocol::Sctp => {
                    !flow.replied || (network.pods.contains(&backend) && view.endpoints_at(backend).next().is_none())
                }
            };
            if !is_movable {
                return false;
            }
            let outside = !network.subnet.contains(&flow.client) && !local.contains(&flow.client);
            let key =
                ServiceFrontendKey { protocol: flow.protocol, port: flow.frontend.port(), address: None, outside };
            let by_port = || self.frontends.get(&key).filter(|_| local.contains(&address) && !address.is_loopback());
            match self.frontends.get(&ServiceFrontendKey { address: Some(address), ..key }).or_else(by_port) {
                Some(frontend) => {
                    !frontend.backends.contains(&flow.backend) || (frontend.local && flow.mark & MASQUERADE_MARK != 0)
                }
                None => {
                    let is_ours = network.pods.contains(&backend) || (!outside && network.services.contains(&address));
                    self.complete && flow.mark & SERVICE_MARK != 0 && is_ours
                }
            }
        }
    }
}

fn host_port_frontends(family: IpFamily, pods: &LocalPods) -> Vec<ServiceFrontend> {
    let mut frontends = Vec::new();
    for pod in pods.values() {
        let Some(target) = pod_address(pod, family) else { continue };
        for port in &pod.host_ports {
            let protocol = match port.protocol.as_str() {
                "udp" => Protocol::Udp,
                "sctp" => Protocol::Sctp,
                _ => Protocol::Tcp,
            };
            frontends.extend([false, true].map(|outside| ServiceFrontend {
                outside,
                address: port.address,
                protocol,
                port: port.host,
                backends: BTreeSet::from([SocketAddr::new(target, port.container)]),
                suspected: BTreeSet::new(),
                local: false,
                restricted: false,
            }));
        }
    }
    frontends
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rpc::link::{HostPortMapping, LocalPod};
    use rpc::pb::{self, feed_item::Item};

    use super::*;
    use crate::bench::{service, slice, test_network_config};
    use crate::tables::{DataplanePorts, NftablesRuleInputs, NftablesRuleSet};

    const NODE: &str = "192.0.2.1";

    /// `flow` is "PROTOCOL CLIENT FRONTEND BACKEND", followed by any of `replied`, `service` and `masqueraded`.
    #[track_caller]
    fn check(pending: &PendingConntrackCleanup, view: &NetworkState, cases: &[(&str, bool)]) {
        let network = test_network_config();
        let local = BTreeSet::from([NODE.parse().expect("an address")]);
        for (text, expected) in cases {
            let words = Vec::from_iter(text.split(' '));
            let mark = |word, mark| if words.contains(&word) { mark } else { 0 };
            let flow = ConntrackFlow {
                protocol: match words[0] {
                    "udp" => Protocol::Udp,
                    "tcp" => Protocol::Tcp,
                    _ => Protocol::Sctp,
                },
                client: words[1].parse().expect("an address"),
                frontend: words[2].parse().expect("an address"),
                backend: words[3].parse().expect("an address"),
                mark: mark("service", SERVICE_MARK) | mark("masqueraded", MASQUERADE_MARK),
                replied: words.contains(&"replied"),
            };
            assert_eq!(pending.matcher(&network, view, &local)(&flow), *expected, "{text}");
        }
    }

    #[test]
    fn marks_are_those_of_the_rules() {
        let marks = [SERVICE_MARK, MASQUERADE_MARK].map(|mark| format!("{mark:#x}"));
        assert_eq!(marks, [crate::tables::SERVICE, crate::tables::MASQUERADE]);
    }

    #[test]
    fn service_flows_are_stale_when_the_rules_would_not_make_them() {
        let ports = |port, node_port| {
            let port =
                |protocol: Protocol| pb::Port { protocol: protocol.into(), port, node_port, ..Default::default() };
            Vec::from([Protocol::Udp, Protocol::Tcp, Protocol::Sctp].map(port))
        };
        let mut inputs = NftablesRuleInputs::default();
        let web = pb::Service { ports: ports(53, 30053), external_local: true, ..service("10.96.0.5") };
        let addresses = ["10.244.0.2", "10.244.1.2", "10.244.1.3"].map(String::from);
        let mut endpoints = pb::Slice { ports: ports(53, 0), ..slice(addresses.into_iter()) };
        (endpoints.endpoints[0].node, endpoints.endpoints[2].ready) = ("here".into(), false);
        let draining = pb::Endpoint { address: "10.244.1.4".into(), draining: true, ..Default::default() };
        endpoints.endpoints.push(draining);
        inputs.view.set("service/a/web", Some(Item::Service(web)));
        inputs.view.set("slice/a/web/1", Some(Item::Slice(endpoints)));
        for (name, subnet) in [("here", "10.244.0.0/24"), ("sibling", "10.244.7.0/24")] {
            let node = pb::NodeNetwork { address: NODE.into(), subnet: subnet.into(), ..Default::default() };
            inputs.view.set(&format!("node/{name}"), Some(Item::Node(node)));
        }
        let mut pending = PendingConntrackCleanup { complete: true, ..Default::default() };
        pending.add_frontends(NftablesRuleSet::new(test_network_config(), DataplanePorts::default()).update(&inputs));
        let cases = [
            ("udp 10.244.0.9 10.96.0.5:53 10.244.1.2:53 replied", false),
            ("udp 10.244.0.9 10.96.0.5:53 10.244.1.3:53 replied", true),
            ("udp 10.244.0.9 10.96.0.5:53 10.244.1.2:54", true),
            ("tcp 10.244.0.9 10.96.0.5:53 10.244.1.9:53 replied", false),
            ("tcp 10.244.0.9 10.96.0.5:53 10.244.1.9:53", true),
            ("tcp 10.244.0.9 10.96.0.5:53 10.244.1.4:53", false),
            ("sctp 10.244.0.9 10.96.0.5:53 10.244.1.3:53 replied", false),
            ("sctp 10.244.0.9 10.96.0.5:53 10.244.1.9:53 replied", true),
            // The flow is older than the node port.
            ("udp 192.0.2.7 192.0.2.1:30053 192.0.2.1:30053", true),
            ("udp 10.244.0.9 192.0.2.8:30053 192.0.2.8:30053", false),
            // The policy `Local` applies to other machines only.
            ("udp 192.0.2.7 192.0.2.1:30053 10.244.1.2:53 service", true),
            ("udp 192.0.2.1 192.0.2.1:30053 10.244.1.2:53 service", false),
            ("udp 192.0.2.7 192.0.2.1:30053 10.244.0.2:53 service", false),
            ("udp 192.0.2.7 192.0.2.1:30053 10.244.0.2:53 service masqueraded", true),
            // The Service was deleted while the proxy did not run.
            ("udp 192.0.2.7 192.0.2.1:30099 10.244.1.2:53 service", true),
            // These belong to another node and to another cluster on this machine.
            ("udp 10.244.7.9 10.96.0.10:53 10.244.7.1:5300 service", false),
            ("udp 10.1.0.9 10.96.0.10:53 10.1.0.1:5300 service", false),
        ];
        check(&pending, &inputs.view, &cases);
    }

    #[test]
    fn suspicion_moves_handshakes_and_udp_flows_but_no_established_connection() {
        let port = |protocol: Protocol| pb::Port { protocol: protocol.into(), port: 53, ..Default::default() };
        let ports = Vec::from([Protocol::Udp, Protocol::Tcp, Protocol::Sctp].map(port));
        let addresses = ["10.244.0.2", "10.244.1.2", "10.244.1.3"].map(String::from);
        let mut endpoints = pb::Slice { ports: ports.clone(), ..slice(addresses.into_iter()) };
        endpoints.endpoints[0].node = "here".into();
        endpoints.endpoints[2].ready = false;
        endpoints.endpoints[2].draining = true;

        let mut inputs = NftablesRuleInputs::default();
        inputs.view.set("service/a/web", Some(Item::Service(pb::Service { ports, ..service("10.96.0.5") })));
        inputs.view.set("slice/a/web/1", Some(Item::Slice(endpoints)));
        let mut rules = NftablesRuleSet::new(test_network_config(), DataplanePorts::default());
        rules.update(&inputs);
        assert!(!rules.has_rerouted);

        inputs.suspects = Suspects::from_iter(["there"]);
        let mut pending = PendingConntrackCleanup { suspects: inputs.suspects.clone(), ..Default::default() };
        pending.add_frontends(rules.update(&inputs));
        assert!(rules.has_rerouted);
        let cases = [
            ("tcp 10.244.0.9 10.96.0.5:53 10.244.1.2:53", true),
            ("tcp 10.244.0.9 10.96.0.5:53 10.244.1.3:53", true),
            ("tcp 10.244.0.9 10.96.0.5:53 10.244.1.2:53 replied", false),
            ("tcp 10.244.0.9 10.96.0.5:53 10.244.0.2:53", false),
            ("sctp 10.244.0.9 10.96.0.5:53 10.244.1.2:53", true),
            ("sctp 10.244.0.9 10.96.0.5:53 10.244.1.2:53 replied", false),
            ("udp 10.244.0.9 10.96.0.5:53 10.244.1.2:53 replied", true),
            ("udp 10.244.0.9 10.244.1.2:53 10.244.1.2:53 replied", false),
        ];
        check(&pending, &inputs.view, &cases);
    }

    #[test]
    fn a_cleanup_is_urgent_whenever_a_backend_on_a_suspect_is_dropped() {
        let mut inputs = NftablesRuleInputs::default();
        inputs.view.set("service/a/web", Some(Item::Service(service("10.96.0.5"))));
        let mut rules = NftablesRuleSet::new(test_network_config(), DataplanePorts::default());
        // Each digit is a node.
        for (nodes, suspects, is_urgent, step) in [
            ("1", "1", false, "the only endpoint is on a suspect"),
            ("2", "1", true, "the control plane replaces it"),
            ("12", "1", false, "an avoided endpoint is added"),
            ("12", "12", true, "both nodes are suspects"),
            ("12", "2", true, "one returns"),
            ("12", "", false, "the other returns"),
        ] {
            let mut endpoints = slice(nodes.chars().map(|node| format!("10.244.{node}.2")));
            for (endpoint, node) in endpoints.endpoints.iter_mut().zip(nodes.chars()) {
                endpoint.node = node.into();
            }
            inputs.view.set("slice/a/web/1", Some(Item::Slice(endpoints)));
            inputs.suspects = suspects.chars().collect();

            let mut pending = PendingConntrackCleanup::default();
            pending.add_frontends(rules.update(&inputs));
            pending.has_rerouted = std::mem::take(&mut rules.has_rerouted);
            assert_eq!(pending.is_urgent(), is_urgent, "{step}");

            let mut next = PendingConntrackCleanup::default();
            next.retry(pending);
            assert_eq!(next.is_urgent(), is_urgent, "{step}, after a failed cleanup");
        }
    }

    #[test]
    fn host_port_flows_follow_the_new_pod() {
        let pods = |uid: &str, address: &str| {
            let host_ports = vec![HostPortMapping {
                protocol: "udp".into(),
                address: None,
                host: 8125,
                container: 9125,
                is_bound: true,
            }];
            let address = address.parse().expect("an address");
            let pod = LocalPod {
                namespace: "a".into(),
                labels: BTreeMap::new(),
                address,
                secondary_address: None,
                host_ports,
            };
            LocalPods::from([(uid.to_owned(), Arc::new(pod))])
        };
        let old = pods("old", "10.244.0.2");
        let new = pods("new", "10.244.0.3");
        let mut pending = PendingConntrackCleanup::default();
        pending.add_pods(IpFamily::V4, &old, &old);
        assert!(pending.is_empty() && !pending.is_urgent());
        pending.add_pods(IpFamily::V4, &old, &new);
        assert!(pending.is_urgent());
        let cases = [
            ("udp 10.244.0.9 192.0.2.1:8125 10.244.0.2:9125", true),
            ("udp 192.0.2.7 192.0.2.1:8125 192.0.2.1:8125", true),
            ("udp 192.0.2.7 192.0.2.1:8125 10.244.0.3:9125", false),
            ("tcp 10.244.0.2 192.0.2.7:443 192.0.2.7:443 replied", true),
            ("tcp 10.244.0.3 192.0.2.7:443 192.0.2.7:443 replied", false),
        ];
        check(&pending, &NetworkState::default(), &cases);
        assert!(!pending.has_reused_address(&new) && pending.has_reused_address(&pods("third", "10.244.0.2")));
    }
}
