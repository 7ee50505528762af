//! A node and its pods in network namespaces, for either family. Tests write IPv4 addresses, which [`ip`] converts.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use super::*;
use crate::bench::{in_pod, shell};

pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the counterpart of an IPv4 address in the ranges of [`test_network`].
pub(super) fn ip(family: IpFamily, text: &str) -> IpAddr {
    let address: Ipv4Addr = text.parse().unwrap();
    let text = match address.octets() {
        _ if family == IpFamily::V4 => text.to_owned(),
        [10, 244, node, last] => format!("fd00:244:0:{node:x}::{last:x}"),
        [10, 96, _, last] => format!("fd00:96::{last:x}"),
        [.., last] => format!("2001:db8::{last:x}"),
    };
    text.parse().unwrap()
}

/// Like [`ip`], for an address with a port.
pub(super) fn socket(family: IpFamily, text: &str) -> SocketAddr {
    let (address, port) = text.split_once(':').unwrap();
    SocketAddr::new(ip(family, address), port.parse().unwrap())
}

/// Returns an address in both families, as the feed lists it.
pub(super) fn both(text: &str) -> Vec<String> {
    IpFamily::ALL.map(|family| ip(family, text).to_string()).to_vec()
}

pub(super) fn connect(address: SocketAddr) -> TcpStream {
    TcpStream::connect_timeout(&address, TIMEOUT).unwrap_or_else(|error| panic!("{address}: {error}"))
}

/// Returns the whole table for `inputs`, with the Gateways' socket at port 9000.
pub(super) fn script(network: NodeNetworkConfig, inputs: &NftablesRuleInputs) -> String {
    let mut rules = NftablesRuleSet::new(network, DataplanePorts { gateway: 9000, ..Default::default() });
    rules.update(inputs);
    rules.transaction()
}

/// Makes this network namespace a node with both tables for `inputs`.
pub(super) async fn start_node(inputs: &NftablesRuleInputs) {
    let setup = "ip link set lo up; ip link add hbenchn0 address 02:00:00:00:00:01 up type bridge
                 ip address add 10.244.0.1/24 dev hbenchn0; ip route add default dev hbenchn0
                 ip address add fd00:244::1/64 dev hbenchn0 nodad; ip -6 route add default dev hbenchn0
                 ip address add fe80::1/64 dev hbenchn0 nodad
                 cd /proc/sys/net; [ -d bridge ] || modprobe br_netfilter
                 echo 1 | tee ipv4/ip_forward ipv6/conf/all/forwarding bridge/bridge-nf-call-ip*tables";
    shell(setup).unwrap();

    for family in IpFamily::ALL {
        nft::NftRunner::default().run(&script(test_network(family), inputs)).await.unwrap();
    }
}

/// Runs `work` in a pod with the addresses at offset `last`. The pod lives as long as a socket that `work` returns.
pub(super) async fn in_dual_pod<T: Send + 'static>(last: u32, work: impl FnOnce() -> T + Send + 'static) -> T {
    let setup = format!(
        "ip address add fd00:244::{last:x}/64 dev eth0 nodad; ip address add fe80::{last:x}/64 dev eth0 nodad
         ip -6 route add default via fd00:244::1
         while ip -6 address show scope global | grep -q tentative; do :; done"
    );
    in_pod(last, last, move || shell(&setup).map(|()| work())).await.unwrap()
}
