//! Keeps a machine on which hactl has enabled IPv6 forwarding from becoming a router between its other networks.
//!
//! For IPv4, Docker enables forwarding and sets a drop policy.

use super::ADMITTED;
use super::table::NftablesFragment;
use crate::network::NodeNetworkConfig;

/// Returns the chain that drops routed packets that belong to no cluster on this machine.
pub fn fragment(network: &NodeNetworkConfig) -> NftablesFragment {
    let mut out = NftablesFragment::default();
    let prefix = &network.prefix;
    // Frames that stay on another bridge, such as one of virtual machines, pass this hook too. nftables can compare
    // two interfaces only through a set.
    out.set("same-bridge", "type iface_index . iface_index; flags dynamic, timeout; timeout 1h");
    let rules = format!(
        r#"type filter hook forward priority 0
           ct mark & {ADMITTED} != 0 accept
           iifname "{prefix}*" oifname "{prefix}*" accept
           meta iifkind "bridge" update @same-bridge {{ iif . iif }} iif . oif @same-bridge accept
           drop"#
    );
    out.chain("transit", &rules);
    out
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::time::{Duration, Instant};

    use objects::ip::IpFamily;

    use crate::bench::{isolated, shell, test_network};
    use crate::kernel::nft::NftRunner;
    use crate::kernel::sysctl;
    use crate::tables::{DataplanePorts, NftablesRuleInputs, NftablesRuleSet};

    /// Returns a socket of the machine `fd0{bridge}::{host}`, which is attached to a bridge of the calling thread.
    fn neighbour(bridge: u8, host: u8) -> UdpSocket {
        let node = nix::unistd::gettid();
        let socket = isolated(async move || {
            shell(&format!(
                "ip link add eth0 up type veth peer name port{host} netns {node}
                 nsenter -t {node} -n ip link set port{host} master lan{bridge} up
                 ip address add fd0{bridge}::{host}/64 dev eth0 nodad; ip -6 route add default via fd0{bridge}::1"
            ))?;
            Ok(UdpSocket::bind(format!("[fd0{bridge}::{host}]:7"))?)
        });
        socket.expect("a neighbour")
    }

    /// Sends `text` until it arrives, and checks that nothing arrives that should have been dropped.
    fn deliver(from: &UdpSocket, to: &UdpSocket, text: &[u8; 4]) {
        to.set_read_timeout(Some(Duration::from_millis(100))).expect("a timeout");
        let deadline = Instant::now() + Duration::from_secs(60);
        let mut received = [0; 4];
        while received != *text {
            from.send_to(text, to.local_addr().expect("an address")).expect("sent");
            assert!(to.recv(&mut received).is_ok() || Instant::now() < deadline);
            assert_ne!(&received, b"drop");
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn other_networks_are_bridged_but_not_routed() {
        let ran = isolated(async || {
            shell(
                "for n in 1 2; do ip link add lan$n up address 02:00:00:00:00:0$n type bridge
                 ip address add fd0$n::1/64 dev lan$n nodad; ip address add fe80::1/64 dev lan$n nodad; done",
            )?;
            let network = test_network(IpFamily::V6);
            sysctl::prepare(IpFamily::V6).await?;
            sysctl::enable_forwarding(&network).await?;
            let server = neighbour(1, 2);
            let near = neighbour(1, 3);
            let far = neighbour(2, 4);
            deliver(&far, &server, b"open");

            let mut rules = NftablesRuleSet::new(network, DataplanePorts::default());
            rules.blocks_transit = true;
            rules.update(&NftablesRuleInputs::default());
            NftRunner::default().run(&rules.transaction()).await?;
            far.send_to(b"drop", server.local_addr()?)?;
            deliver(&near, &server, b"near");
            Ok(())
        });
        ran.unwrap_or_else(|error| panic!("{error}"));
    }
}
