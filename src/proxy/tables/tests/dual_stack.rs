//! Tests of what differs between the families' tables, most of them with real packets.

use std::io::ErrorKind;
use std::net::{SocketAddr, SocketAddrV6, TcpListener, TcpStream, UdpSocket};

use socket2::{Domain, Socket, Type};

use super::fixtures::{TIMEOUT, connect, in_dual_pod, script, start_node};
use super::*;
use crate::kernel::{conntrack, netfilter};
use crate::ports::{NodePorts, PortTracker};
use crate::problems::ProxyProblemReporter;

/// Returns a client pod at offset 2, and a Service with a node port whose pod is at offset 3.
fn inputs() -> NftablesRuleInputs {
    let mut inputs = NftablesRuleInputs::default();
    limits::add_pod(&mut inputs, "client", 2);
    limits::add_pod(&mut inputs, "a", 3);

    let mut web = pb::Service { cluster_ips: both("10.96.0.5"), ..service("") };
    web.ports[0].node_port = 30080;
    inputs.view.set("service/a/web", Some(Item::Service(web)));
    for address in both("10.244.0.3") {
        inputs.view.set(&format!("slice/a/web/{address}"), Some(Item::Slice(slice(std::iter::once(address)))));
    }
    inputs
}

fn udp(port: u16) -> UdpSocket {
    let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port)).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

#[test]
#[ignore = "needs root"]
fn services_are_translated_rejected_counted_and_cleaned_up_in_each_family() {
    let ran = isolated(async || {
        let mut inputs = inputs();
        let empty = pb::Service { cluster_ips: both("10.96.0.6"), ..service("") };
        inputs.view.set("service/a/empty", Some(Item::Service(empty)));
        start_node(&inputs).await;

        let server = in_dual_pod(3, || TcpListener::bind("[::]:8080")).await?;
        let client = move || {
            let mut open = Vec::new();
            for family in IpFamily::ALL {
                for frontend in ["10.96.0.5:80", "10.244.0.1:30080"] {
                    let client = connect(socket(family, frontend));
                    let (accepted, source) = server.accept().unwrap();
                    assert_eq!(source.ip().to_canonical(), ip(family, "10.244.0.2"));
                    open.extend([client, accepted]);
                }
                let refused = TcpStream::connect_timeout(&socket(family, "10.96.0.6:80"), TIMEOUT);
                assert_eq!(refused.unwrap_err().kind(), ErrorKind::ConnectionRefused);
            }
            open
        };
        let _open = in_dual_pod(2, client).await;

        for family in IpFamily::ALL {
            let frontend = socket(family, "10.96.0.5:80");
            let counters = netfilter::counters(family, &table_name("hbenchn0"), COUNTERS[0])?;
            assert!(counters.iter().any(|one| one.frontend == frontend && one.backend == ip(family, "10.244.0.3")));
            for expected in [1, 0] {
                assert_eq!(conntrack::delete_flows(family, |flow| flow.frontend == frontend)?, expected);
            }
        }
        Ok(())
    });
    ran.unwrap();
}

#[test]
#[ignore = "needs root"]
fn link_local_multicast_fragments_and_unknown_sources_do_not_bypass_a_policy() {
    let ran = isolated(async || {
        let mut inputs = inputs();
        limits::add_pod(&mut inputs, "client", 4);
        let blocks = vec![pb::Block { range: "::/0".into(), except: vec!["fd00:244::4/128".into()] }];
        limits::add_policy(&mut inputs, "a/p", pb::PolicyRule { blocks, ..Default::default() });
        start_node(&inputs).await;

        let node = udp(7);
        let pod = in_dual_pod(3, || udp(7)).await;
        // The policy excepts pod 4, and the kubelet has not reported pod 5.
        let mut senders = Vec::new();
        for last in [4, 5] {
            let send = || {
                let client = udp(0);
                let link = nix::net::if_::if_nametoindex("eth0").unwrap();
                for target in ["fd00:244::3", "fe80::3", "fe80::1", "ff02::1"] {
                    let target = SocketAddrV6::new(target.parse().unwrap(), 7, 0, link);
                    client.send_to(b"denied", target).unwrap();
                    client.send_to(&[0; 3000], target).unwrap();
                }
                client
            };
            senders.push(in_dual_pod(last, send).await);
        }

        let allowed = in_dual_pod(2, || udp(0)).await;
        for (server, address) in [(pod, "[fd00:244::3]:7"), (node, "[fd00:244::1]:7")] {
            allowed.send_to(&[0; 4000], address)?;
            let (length, source) = server.recv_from(&mut [0; 5000])?;
            assert_eq!(length, 4000, "{source} has reached {address}");
        }
        Ok(())
    });
    ran.unwrap();
}

#[test]
#[ignore = "needs root"]
fn other_machines_do_not_reach_dockers_relay_for_a_host_port_over_ipv6() {
    let ran = isolated(async || {
        let mut inputs = inputs();
        for (name, host, has_ipv6) in [("2", 7002, false), ("3", 7003, true)] {
            let pod = inputs.pods.get_mut(name).and_then(Arc::get_mut).unwrap();
            let protocol = "tcp".into();
            let port = rpc::link::HostPortMapping { protocol, address: None, host, container: 80, is_bound: true };
            pod.host_ports.push(port);
            pod.secondary_address = pod.secondary_address.filter(|_| has_ipv6);
        }
        start_node(&inputs).await;
        let _relays = [TcpListener::bind("[::]:7002")?, TcpListener::bind("[::]:7003")?];
        let _other_program = TcpListener::bind("[::]:7004")?;

        // Off the bridge, the pod's namespace is another machine.
        let node = format!("nsenter -t {} -n", nix::unistd::gettid());
        let setup = format!(
            "{node} ip link set pod9 nomaster
             {node} ip address add 2001:db8::1/64 dev pod9 nodad; {node} ip address add fe80::7/64 dev pod9 nodad
             ip address add 2001:db8::9/64 dev eth0 nodad"
        );
        let client = move || {
            crate::bench::shell(&setup).unwrap();
            let link = nix::net::if_::if_nametoindex("eth0").unwrap();
            for (address, port) in [("2001:db8::1", 7002), ("fe80::7", 7003)] {
                let target = |port| SocketAddr::V6(SocketAddrV6::new(address.parse().unwrap(), port, 0, link));
                connect(target(7004));
                assert!(TcpStream::connect_timeout(&target(port), TIMEOUT).is_err(), "{}", target(port));
            }
        };
        in_dual_pod(9, client).await;
        Ok(())
    });
    ran.unwrap();
}

#[test]
#[ignore = "needs root"]
fn a_node_port_exists_and_is_reserved_only_in_the_families_of_its_service() {
    let ran = isolated(async || {
        let held = tokio::sync::watch::Sender::new(NodePorts::new());
        let (problems, _) = ProxyProblemReporter::new();
        let tracker = |family| PortTracker::new(Arc::default(), held.clone(), problems.clone(), "here".into(), family);
        let mut trackers = IpFamily::ALL.map(tracker);
        let mut inputs = inputs();
        for families in [vec![IpFamily::V4], IpFamily::ALL.to_vec(), vec![IpFamily::V6]] {
            let mut web = inputs.view.service("a/web").unwrap().clone();
            web.cluster_ips = families.iter().map(|family| ip(*family, "10.96.0.5").to_string()).collect();
            inputs.view.set("service/a/web", Some(Item::Service(web)));

            for (family, tracker) in IpFamily::ALL.into_iter().zip(&mut trackers) {
                assert!(tracker.reconcile(&inputs.view).is_empty());
                assert_eq!(script(test_network(family), &inputs).contains("tcp . 30080"), families.contains(&family));
            }
            let reserved = Vec::from_iter(held.borrow().values().flatten().map(|port| port.family));
            assert_eq!(reserved, families);
        }
        Ok(())
    });
    ran.unwrap();
}

#[test]
fn source_ranges_of_one_family_allow_no_client_of_the_other() {
    let mut inputs = inputs();
    let mut web = inputs.view.service("a/web").unwrap().clone();
    web.balanced_ips = both("192.0.2.10");
    web.source_ranges = vec!["0.0.0.0/0".into()];
    inputs.view.set("service/a/web", Some(Item::Service(web)));

    let script = script(test_network(IpFamily::V6), &inputs);
    let rules = Vec::from_iter(script.lines().filter(|line| line.starts_with("add rule") && line.contains("sources-")));
    assert!(matches!(rules[..], [only] if only.ends_with(" drop")), "{rules:?}");
}

#[test]
fn a_public_range_is_masqueraded_only_towards_machines() {
    for (pods, expected) in [("fd00:244::/56", false), ("2001:db8::/56", true)] {
        let network = NodeNetworkConfig { pods: pods.parse().unwrap(), ..test_network(IpFamily::V6) };
        assert_eq!(script(network, &inputs()).contains("@machines masquerade"), expected, "{pods}");
    }
}

#[test]
#[ignore = "needs root"]
fn only_nodes_reach_the_tunnel_over_ipv6() {
    let ran = isolated(async || {
        crate::bench::shell("ip link set lo up")?;
        let network = test_network_config();
        let mut rules = underlay::UnderlayRules::new(&network);
        let mut view = NetworkState::default();
        assert!(!underlay::is_needed(&network, &view));

        let tunnel = udp(crate::mesh::VXLAN_PORT);
        let target = SocketAddr::new(loopback(IpFamily::V6), crate::mesh::VXLAN_PORT);
        let header = (u64::from(crate::mesh::vni(&network.prefix)) << 8).to_be_bytes();
        for address in ["2001:db8::1", "::1"] {
            let node = pb::NodeNetwork { address: address.into(), ..Default::default() };
            view.set("node/here", Some(Item::Node(node)));
            assert!(underlay::is_needed(&network, &view));
            nft::NftRunner::default().run(&rules.transaction(view.clone())).await?;
            udp(0).send_to(&[&header[..], address.as_bytes()].concat(), target)?;
        }
        assert_eq!(tunnel.recv(&mut [0; 64])?, header.len() + "::1".len());
        Ok(())
    });
    ran.unwrap();
}

/// Sends a datagram of an even length to `port` of `::1`. The first of its two fragments has only the UDP header.
fn send_in_fragments(port: u16, payload: &[u8], id: u8) -> std::io::Result<()> {
    let length = 8 + payload.len() as u16;
    let words = payload.chunks(2).map(|pair| u16::from_be_bytes([pair[0], pair[1]]));
    let pseudo_header = [1, 1, length, 17];
    let sum: u32 = words.chain(pseudo_header).chain([port, port, length]).map(u32::from).sum();
    let checksum = 0xffff - (sum % 0xffff) as u16;
    let header = [port, port, length, checksum].map(u16::to_be_bytes).concat();

    let raw = Socket::new(Domain::IPV6, Type::RAW, Some(libc::IPPROTO_FRAGMENT.into()))?;
    let target = SocketAddr::new(loopback(IpFamily::V6), 0);
    for (offset_and_flags, data) in [(1, header.as_slice()), (8, payload)] {
        let mut packet = vec![17, 0, 0, offset_and_flags, 0, 0, 0, id];
        packet.extend_from_slice(data);
        raw.send_to(&packet, &target.into())?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn fragments_do_not_bypass_the_guard_of_the_tunnel_over_ipv6() {
    let ran = isolated(async || {
        crate::bench::shell("ip link set lo up")?;
        let network = test_network_config();
        let mut rules = underlay::UnderlayRules::new(&network);
        let mut view = NetworkState::default();

        let tunnel = udp(crate::mesh::VXLAN_PORT);
        let header = (u64::from(crate::mesh::vni(&network.prefix)) << 8).to_be_bytes();
        for (id, address, text) in [(1, "2001:db8::1", b"drop"), (2, "::1", b"pass")] {
            let node = pb::NodeNetwork { address: address.into(), ..Default::default() };
            view.set("node/here", Some(Item::Node(node)));
            nft::NftRunner::default().run(&rules.transaction(view.clone())).await?;
            send_in_fragments(crate::mesh::VXLAN_PORT, &[&header[..], &text[..]].concat(), id)?;
        }

        let mut received = [0; 12];
        assert_eq!(tunnel.recv(&mut received)?, received.len());
        assert!(received.ends_with(b"pass"));
        Ok(())
    });
    ran.unwrap();
}
