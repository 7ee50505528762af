//! Tests with real packets of what another machine on the node's link reaches.

use std::net::UdpSocket;

use super::fixtures::{TIMEOUT, in_dual_pod, script, start_node};
use super::*;
use crate::bench::shell;

const STRANGER: &str = "192.0.2.9";
const NODE: &str = "192.0.2.2";
const POD: &str = "10.244.1.5";
/// An address of the cluster's range that belongs to no node.
const UNASSIGNED: &str = "10.244.9.5";
const SOURCES: [&str; 4] = [STRANGER, NODE, POD, UNASSIGNED];

/// Returns two nodes, and UDP node ports: 30001 for a pod of this node, 30002 for its gateway, and 30003 for [`POD`].
fn inputs() -> NftablesRuleInputs {
    let mut inputs = NftablesRuleInputs::default();
    limits::add_pod(&mut inputs, "a", 3);
    for (name, address, subnet) in [("here", "192.0.2.1", "10.244.0.0"), ("there", NODE, "10.244.1.0")] {
        let node = pb::NodeNetwork {
            address: address.into(),
            secondary_address: ip(IpFamily::V6, address).to_string(),
            subnet: format!("{subnet}/24"),
            secondary_subnet: format!("{}/64", ip(IpFamily::V6, subnet)),
            ..Default::default()
        };
        inputs.view.set(&format!("node/{name}"), Some(Item::Node(node)));
    }

    for (index, backend) in [(1, "10.244.0.3"), (2, "10.244.0.1"), (3, POD)] {
        let protocol = Protocol::Udp.into();
        let ports = vec![pb::Port { protocol, port: 7, node_port: 30000 + index, ..Default::default() }];
        for address in both(backend) {
            let key = format!("slice/a/s{index}/{address}");
            let endpoints = pb::Slice { ports: ports.clone(), ..slice(std::iter::once(address)) };
            inputs.view.set(&key, Some(Item::Slice(endpoints)));
        }
        let published = pb::Service { ports, cluster_ips: both(&format!("10.96.0.1{index}")), ..service("") };
        inputs.view.set(&format!("service/a/s{index}"), Some(Item::Service(published)));
    }
    inputs
}

fn bind(family: IpFamily, address: &str) -> UdpSocket {
    let bound = UdpSocket::bind(socket(family, &format!("{address}:7"))).unwrap();
    bound.set_read_timeout(Some(TIMEOUT)).unwrap();
    bound
}

/// Returns a socket for each of [`SOURCES`], on a machine that routes everything to the node. The node's interface
/// prefers an address that the feed does not list.
fn neighbour(family: IpFamily, uplink: &str) -> [UdpSocket; 4] {
    let node = nix::unistd::gettid();
    let setup = format!(
        "ip link add eth0 up type veth peer name {uplink} netns {node}
         for address in {STRANGER}/24 {NODE} {POD} {UNASSIGNED}; do ip address add $address dev eth0; done
         for address in 2001:db8::9/64 2001:db8::2 fd00:244:0:1::5 fd00:244:0:9::5 fe80::9/64; do
             ip address add $address dev eth0 nodad
         done
         nsenter -t {node} -n sh -ec 'ip link set {uplink} up
             ip address add 192.0.2.7/24 dev {uplink}; ip address add 192.0.2.1/24 dev {uplink}
             ip address add 2001:db8::7/64 dev {uplink} nodad; ip address add fe80::1/64 dev {uplink} nodad
             ip address add 2001:db8::1/64 dev {uplink} nodad preferred_lft 0
             ip route replace default via {STRANGER}; ip -6 route replace default via 2001:db8::9
             while ip -6 address show scope global | grep -q tentative; do :; done'
         ip route add default via 192.0.2.1; ip -6 route add default via 2001:db8::1
         while ip -6 address show scope global | grep -q tentative; do :; done"
    );
    isolated(async move || shell(&setup).map(|()| SOURCES.map(|source| bind(family, source)))).unwrap()
}

/// Returns the texts that arrive before the text `end`.
fn received(server: &UdpSocket) -> Vec<String> {
    let texts = std::iter::repeat_with(|| {
        let mut buffer = [0; 64];
        let length = server.recv(&mut buffer).unwrap();
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    });
    texts.take_while(|text| text != "end").collect()
}

fn check(mode: PodNetworkMode, admitted: &'static [&'static str]) {
    for family in IpFamily::ALL {
        let ran = isolated(async move || {
            let inputs = inputs();
            start_node(&inputs).await;
            let network = NodeNetworkConfig { mode, ..test_network(family) };
            nft::NftRunner::default().run(&script(network, &inputs)).await?;
            let pod = in_dual_pod(3, move || bind(family, "10.244.0.3")).await;
            let clients = neighbour(family, "uplink");
            let stranger = &clients[0];

            for (server, port) in [(pod, 30001), (bind(family, "10.244.0.1"), 30002)] {
                // This resolves the hardware addresses, so that later packets keep their order.
                let published = socket(family, &format!("192.0.2.1:{port}"));
                stranger.send_to(b"end", published)?;
                assert!(received(&server).is_empty());

                for (source, client) in SOURCES.iter().zip(&clients) {
                    client.send_to(source.as_bytes(), server.local_addr()?)?;
                }
                stranger.send_to(b"node port in the pod range", socket(family, &format!("10.244.0.1:{port}")))?;
                stranger.send_to(b"end", published)?;
                assert_eq!(received(&server), admitted, "{mode:?}, {family}, {port}");
            }
            Ok(())
        });
        ran.unwrap();
    }
}

#[test]
#[ignore = "needs root"]
fn with_a_tunnel_only_published_ports_are_reached_from_the_link() {
    check(PodNetworkMode::Vxlan, &[]);
    check(PodNetworkMode::WireGuard, &[]);
}

#[test]
#[ignore = "needs root"]
fn with_direct_routes_only_nodes_and_their_pods_reach_the_pod_range() {
    check(PodNetworkMode::Routes, &[NODE, POD]);
    check(PodNetworkMode::None, &[NODE, POD, UNASSIGNED]);
}

#[test]
#[ignore = "needs root"]
fn a_node_reaches_other_nodes_pods_from_the_address_that_they_know() {
    for family in IpFamily::ALL {
        let ran = isolated(async move || {
            start_node(&inputs()).await;
            let [stranger, _, pod, _] = neighbour(family, "uplink");
            let host = bind(family, "192.0.2.7");
            for (client, target) in [(&stranger, socket(family, "192.0.2.1:30003")), (&host, pod.local_addr()?)] {
                client.send_to(b"request", target)?;
                assert_eq!(pod.recv_from(&mut [0; 8])?.1.ip(), ip(family, "192.0.2.1"));
            }
            Ok(())
        });
        ran.unwrap();
    }
}

#[test]
#[ignore = "needs root"]
fn a_visitor_enters_the_tunnel_from_an_address_that_is_valid_on_every_path() {
    for family in IpFamily::ALL {
        let ran = isolated(async move || {
            start_node(&inputs()).await;
            let [stranger, _, pod, _] = neighbour(family, "hbencht");
            stranger.send_to(b"request", socket(family, "192.0.2.1:30003"))?;
            assert_eq!(pod.recv_from(&mut [0; 8])?.1.ip(), ip(family, "10.244.0.0"));
            Ok(())
        });
        ran.unwrap();
    }
}
