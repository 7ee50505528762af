//! Runs the failure detector in the dataplane, on a thread of its own.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use objects::ip::IpFamily;
use tokio::sync::{mpsc, watch};

use super::detector::{Detector, Nodes};
use super::peer::{INTERVAL, Node, NodeId};
use super::transport::Transport;
use super::{Observations, PORT, Suspects};
use crate::channels::publish;
use crate::digest::digest;
use crate::feed::network_state::{NetworkState, node_address, node_subnet};
use crate::problems::ProxyProblemReporter;
use crate::{priority, sockets};

/// The time within which a replaced dataplane releases the port.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// Connections are closed at once, because only the kernel's handshake matters.
const MAX_ACCEPTED_CONNECTIONS: usize = 64;

/// The inputs and outputs of the failure detector.
pub struct Channels {
    /// The current network state.
    pub view: watch::Receiver<NetworkState>,
    /// The addresses that were given to [`super::Hints`].
    pub hints: mpsc::Receiver<IpAddr>,
    /// Whether other nodes should avoid this one, because its pods are starting after a reboot.
    pub is_starting: watch::Receiver<bool>,
    /// The result. The detector continues from its current value.
    pub suspects: watch::Sender<Suspects>,
    /// The other findings.
    pub observations: watch::Sender<Observations>,
    /// The pods' MTU, in bytes.
    pub mtu: watch::Receiver<u32>,
    /// Reports problems to the log and as Events.
    pub problems: ProxyProblemReporter,
}

/// Keeps the suspects of the node `name` current, and responds to other nodes at `gateway` and its IPv6 counterpart
/// `secondary`. While its sockets cannot be opened, no node is suspected. Returns only if its thread cannot start.
pub async fn run(channels: Channels, name: String, gateway: IpAddr, secondary: Option<IpAddr>) {
    let views = channels.view.clone();
    let view = views.borrow().clone();
    let (sender, nodes) = watch::channel(other_nodes(&view, &name));
    let driver = Driver { channels, nodes, own: node_id(&name), local: SocketAddr::new(gateway, PORT), secondary };

    // Comparing large views takes time, in which the detector's thread must keep responding.
    tokio::select! {
        () = follow_nodes(views, view, &name, &sender) => {}
        () = priority::run("reachability", driver.run()) => {}
    }
}

async fn follow_nodes(
    mut views: watch::Receiver<NetworkState>,
    mut known: NetworkState,
    own: &str,
    nodes: &watch::Sender<Nodes>,
) {
    while views.changed().await.is_ok() {
        let view = views.borrow_and_update().clone();
        if view.changes_since(&known).any("node/") {
            publish(nodes, other_nodes(&view, own));
        }
        known = view;
    }
    // The channel closes shortly before the shutdown, which is no failure of this task.
    std::future::pending().await
}

fn node_id(name: &str) -> NodeId {
    NodeId::from_be_bytes(digest(name))
}

/// Returns the nodes on other machines, Ready or not: a node keeps its endpoints while only its hactl is stopped.
fn other_nodes(view: &NetworkState, own: &str) -> Nodes {
    let others = view.nodes("").filter(|(name, node)| !node.hollow && !view.share_machine(name, own));
    let parsed = others.filter_map(|(name, node)| {
        let addresses = IpFamily::ALL.into_iter().filter_map(|family| node_address(node, family));
        let mut ranges = Vec::from_iter(addresses.map(IpNet::from));
        if ranges.is_empty() {
            return None;
        }
        ranges.extend(IpFamily::ALL.into_iter().filter_map(|family| node_subnet(node, family)));
        Some(Node {
            name: name.to_owned(),
            ranges,
            subnet: node.subnet.parse().ok()?,
            secondary_subnet: node_subnet(node, IpFamily::V6),
        })
    });
    parsed.map(|node| (node_id(&node.name), node)).collect()
}

struct Driver {
    channels: Channels,
    nodes: watch::Receiver<Nodes>,
    own: NodeId,
    local: SocketAddr,
    secondary: Option<IpAddr>,
}

impl Driver {
    async fn run(mut self) {
        // A cluster on one machine needs no sockets or timers.
        while self.nodes.borrow_and_update().is_empty() {
            publish(&self.channels.suspects, Suspects::default());
            if self.nodes.changed().await.is_err() {
                return;
            }
        }

        let started = Instant::now();
        while let Err(error) = self.serve().await {
            publish(&self.channels.observations, Observations::default());
            if started.elapsed() >= HANDOVER_TIMEOUT {
                publish(&self.channels.suspects, Suspects::default());
                // The pod bridge, which has the address, may not exist on a node without pods.
                if error.kind() != io::ErrorKind::AddrNotAvailable {
                    let message = format!(
                        "failed to listen on {}; this node does not route around unreachable nodes: {error}",
                        self.local
                    );
                    self.channels.problems.report("", "DataplaneFailed", message);
                }
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Opens the sockets, and runs until one fails.
    async fn serve(&mut self) -> io::Result<()> {
        let transport = Transport::bind(self.local, self.channels.is_starting.clone())?;
        let listener = sockets::tcp(self.local)?;
        tokio::select! {
            result = self.detect(transport) => result,
            () = sockets::serve(listener, MAX_ACCEPTED_CONNECTIONS, |_| std::future::ready(())) => Ok(()),
        }
    }

    async fn detect(&mut self, mut transport: Transport) -> io::Result<()> {
        let mut detector = Detector::new(self.own, Instant::now());
        self.update_nodes(&mut detector);
        loop {
            for output in detector.poll(Instant::now()) {
                transport.send(output)?;
            }
            if let Some(suspects) = detector.take_suspects() {
                publish(&self.channels.suspects, suspects);
            }
            if let Some(observations) = detector.take_observations() {
                publish(&self.channels.observations, observations);
                transport.mtu = *self.channels.mtu.borrow();
                if let Some(gateway) = self.secondary {
                    transport.bind_secondary(gateway);
                }
            }

            tokio::select! {
                received = transport.receive() => {
                    if let Some(input) = received? {
                        detector.receive(input, Instant::now());
                    }
                }
                Some(address) = self.channels.hints.recv() => detector.hint(address, Instant::now()),
                Ok(()) = self.nodes.changed() => self.update_nodes(&mut detector),
                () = tokio::time::sleep_until(detector.due().into()) => {}
            }
        }
    }

    fn update_nodes(&mut self, detector: &mut Detector) {
        let suspects = self.channels.suspects.borrow().clone();
        detector.set_nodes(&self.nodes.borrow_and_update(), &suspects, Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use rpc::pb::{self, feed_item::Item};

    use super::*;

    #[test]
    fn only_real_nodes_on_other_machines_are_checked() {
        let mut view = NetworkState::default();
        for (at, address) in ["192.0.2.1", "192.0.2.1", "192.0.2.2", "", "192.0.2.3"].into_iter().enumerate() {
            let node = pb::NodeNetwork {
                address: address.into(),
                subnet: format!("10.244.{at}.0/24"),
                hollow: at == 4,
                ..Default::default()
            };
            view.set(&format!("node/n{at}"), Some(Item::Node(node)));
        }
        assert_eq!(Vec::from_iter(other_nodes(&view, "n0").into_values().map(|node| node.name)), ["n2"]);
    }
}
