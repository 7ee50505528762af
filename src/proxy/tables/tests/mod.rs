//! Tests of the computed rules, and that the kernel accepts them. `tests/e2e/network` tests where packets really go.

#[cfg(test)]
mod dual_stack;
#[cfg(test)]
mod fixtures;
#[cfg(test)]
mod gateways;
#[cfg(test)]
mod limits;
#[cfg(test)]
mod perimeter;

use std::sync::Arc;

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use rpc::pb::{self, feed_item::Item};

use self::fixtures::{both, ip, socket};
use super::*;
use crate::bench::{isolated, service, slice, test_network, test_network_config};
use crate::kernel::nft;
use crate::network::PodNetworkMode;

#[test]
fn backends_are_chosen_as_kube_proxy_does() {
    type ServiceMutation = fn(&mut pb::Service);
    // Each case has the states (ready, draining or neither) of the endpoints on this node, in its zone and elsewhere,
    // then the expected backends of the ClusterIP and of the NodePort. A capital letter marks a suspected node.
    let cases: [(ServiceMutation, &str, &str, &str); 14] = [
        (|_| {}, "rd-", "0", "0"),
        (|_| {}, "dd-", "01", "01"),
        (|service| service.internal_local = true, "-rr", "", "12"),
        (|service| service.external_local = true, "drr", "12", "0"),
        (|service| service.distribution = "PreferClose".into(), "rrr", "01", "01"),
        (|service| service.distribution = "PreferSameNode".into(), "rrr", "0", "0"),
        (|service| service.distribution = "PreferSameNode".into(), "-rr", "1", "1"),
        (|service| service.distribution = "PreferSameNode".into(), "--r", "2", "2"),
        (|_| {}, "rRr", "02", "02"),
        (|_| {}, "-RR", "12", "12"),
        (|_| {}, "dRR", "0", "0"),
        (|_| {}, "-DR", "2", "2"),
        (|service| service.internal_local = true, "-Rr", "", "2"),
        (|service| service.distribution = "PreferClose".into(), "-Rr", "2", "2"),
    ];
    for (change, states, inside, outside) in cases {
        let mut inputs = NftablesRuleInputs::default();
        let mut web = service("10.96.0.5");
        web.ports[0].node_port = 30000;
        change(&mut web);
        let mut slice = slice((0..3).map(|last| format!("10.244.1.{last}")));
        for ((endpoint, state), (node, zone)) in
            slice.endpoints.iter_mut().zip(states.chars()).zip([("here", "a"), ("near", "a"), ("far", "b")])
        {
            if state.is_ascii_uppercase() {
                inputs.suspects = inputs.suspects.iter().chain([node]).collect();
            }
            let state = state.to_ascii_lowercase();
            (endpoint.ready, endpoint.draining, endpoint.node) = (state == 'r', state == 'd', node.into());
            inputs.view.set(
                &format!("node/{node}"),
                Some(Item::Node(pb::NodeNetwork { zone: zone.into(), ..Default::default() })),
            );
        }
        inputs.view.set("service/a/web", Some(Item::Service(web)));
        inputs.view.set("slice/a/web/1", Some(Item::Slice(slice)));
        let all = services::frontends(&test_network_config(), DataplanePorts::default(), &inputs, "a/web");
        let chosen =
            [0, 1].map(|at| String::from_iter(all[at].backends.iter().filter_map(|one| one.ip().to_string().pop())));
        assert_eq!(chosen, [inside, outside], "{states}");
    }
}

#[test]
fn the_builtin_dns_server_stands_in_while_no_pod_is_usable() {
    let network = test_network_config();
    let own = DataplanePorts { dns_udp: 5301, dns_tcp: 5302, ..Default::default() };
    let port = |name: &str, protocol: Protocol, port| pb::Port {
        name: name.into(),
        protocol: protocol.into(),
        port,
        ..Default::default()
    };
    let udp = port("udp", Protocol::Udp, 53);
    let metrics = port("metrics", Protocol::Tcp, 9153);
    let ports = vec![udp.clone(), port("tcp", Protocol::Tcp, 53), metrics.clone()];
    let mut rules = NftablesRuleSet::new(network.clone(), own);

    // One pod on another node, which lacks the TCP port. The result has the target ports of each Service port.
    let pod: [&[u16]; 3] = [&[53], &[], &[9153]];
    let builtin: [&[u16]; 3] = [&[5301], &[5302], &[]];
    let both_servers: [&[u16]; 3] = [&[5301], &[5302], &[9153]];
    for (state, expected) in [
        ("starting", builtin),
        ("ready", pod),
        ("unreachable", both_servers),
        ("draining", pod),
        ("only local", builtin),
    ] {
        let mut inputs = NftablesRuleInputs::default();
        let mut dns = pb::Service { ports: ports.clone(), has_dns_fallback: true, ..service("10.96.0.10") };
        dns.internal_local = state == "only local";
        let mut pods = slice(["10.244.1.5".to_owned()].into_iter());
        pods.ports = vec![udp.clone(), metrics.clone()];
        pods.endpoints[0].ready = !matches!(state, "starting" | "draining");
        pods.endpoints[0].draining = state == "draining";
        if state == "unreachable" {
            inputs.suspects = Suspects::from_iter(["there"]);
        }
        inputs.view.set("service/kube-system/kube-dns", Some(Item::Service(dns)));
        inputs.view.set("slice/kube-system/kube-dns/1", Some(Item::Slice(pods)));

        let all = services::frontends(&network, own, &inputs, dns_fallback::DNS_SERVICE);
        let targets = Vec::from_iter(all.iter().map(|one| Vec::from_iter(one.backends.iter().map(|one| one.port()))));
        assert_eq!(targets, expected, "{state}");

        // Other nodes' pods must not get around a replacement that works.
        rules.update(&inputs);
        rules.table.force_replace();
        assert_eq!(rules.transaction().contains("dns-serve"), expected != pod, "{state}");
    }
}

#[test]
fn a_change_of_another_node_recomputes_only_the_services_with_endpoints_on_it() {
    let mut old = NftablesRuleInputs::default();
    for name in ["a/empty", "a/web"] {
        let service = pb::Service { distribution: "PreferClose".into(), ..service("10.96.0.5") };
        old.view.set(&format!("service/{name}"), Some(Item::Service(service)));
    }
    old.view.set("slice/a/web/1", Some(Item::Slice(slice(std::iter::once("10.244.1.2".into())))));

    for (node, expected) in [("other", ""), ("there", "a/web"), ("here", "a/empty a/web")] {
        let mut inputs = old.clone();
        inputs.view.set(&format!("node/{node}"), Some(Item::Node(pb::NodeNetwork::default())));
        let changes = inputs.view.changes_since(&old.view);
        assert_eq!(affected_by_nodes("here", &inputs, &old, &changes).join(" "), expected, "{node}");
    }
}

#[test]
fn only_the_death_or_return_of_a_real_node_of_this_machine_replaces_the_table() {
    let mut rules = NftablesRuleSet::new(test_network_config(), DataplanePorts::default());
    let mut inputs = NftablesRuleInputs::default();
    for (name, ready, is_replaced) in [
        ("here", true, true),
        ("hollow", false, false),
        ("sibling", true, false),
        ("sibling", false, true),
        ("sibling", true, true),
    ] {
        let hollow = name == "hollow";
        let node = pb::NodeNetwork { address: "127.0.0.1".into(), ready, hollow, ..Default::default() };
        inputs.view.set(&format!("node/{name}"), Some(Item::Node(node)));
        rules.update(&inputs);
        assert_eq!(rules.transaction().contains("delete table"), is_replaced, "{name} {ready}");
    }
}

/// Makes one random change to a small set of objects that share addresses and groups.
fn change(inputs: &mut NftablesRuleInputs, random: &mut StdRng, begin: &str) {
    let [name, few, more] = [(); 3].map(|()| random.random_range(1..4_u32));
    let mut maybe = |text: String| Vec::from_iter(random.random_bool(0.5).then_some(text));
    let range = |bits: u32| format!("{begin}0/{}", if begin.contains(':') { 128 } else { 32 } - bits);
    let outer = maybe(format!("{begin}9"));
    let ranges = [maybe(range(2)), maybe(range(3))].concat();
    let ports = vec![pb::Port { protocol: name as i32 - 1, port: 80, node_port: 30000 + name, ..Default::default() }];
    inputs.suspects = Suspects::from_iter([format!("n{more}")]);
    let (key, item) = match random.random_range(0..5) {
        0 => {
            let plain = pb::Service {
                ports,
                affinity_s: few - 1,
                external_local: more == 1,
                ..service(&format!("{begin}{name}"))
            };
            let web = pb::Service { balanced_ips: outer.clone(), floating_ips: outer, source_ranges: ranges, ..plain };
            (format!("service/a/{name}"), Item::Service(web))
        }
        1 => {
            let mut endpoints = pb::Slice { ports, ..slice((few..few + more).map(|last| format!("{begin}{last}"))) };
            endpoints.endpoints[0].node = format!("n{few}");
            (format!("slice/a/{name}/1"), Item::Slice(endpoints))
        }
        2 => {
            let port = pb::PolicyPort {
                protocol: few as i32 - 1,
                first: 53,
                last: 52 + more,
                group: (few == more).then_some(9),
            };
            let blocks = vec![pb::Block { range: range(4), except: ranges }];
            let rule = pb::PolicyRule {
                anyone: few == 1,
                groups: vec![more.into()],
                blocks,
                ingress: true,
                dns: more == 1,
                ports: vec![port],
            };
            let rules = Some(pb::PolicyRules { rules: vec![rule] });
            (
                format!("policy/a/{name}"),
                Item::Policy(pb::Policy { selector: format!("app!={few}"), ingress: rules.clone(), egress: rules }),
            )
        }
        3 => {
            let groups = vec![pb::InGroup { group: more.into(), port: 0 }, pb::InGroup { group: 9, port: 80 }];
            (format!("pod/a/{name}"), Item::Pod(pb::PolicyPeer { addresses: vec![format!("{begin}{few}")], groups }))
        }
        _ => {
            let labels = [("app".into(), few.to_string())].into();
            let address = format!("{begin}{name}").parse().expect("an address");
            let port = rpc::link::HostPortMapping {
                protocol: "tcp".into(),
                address: random.random::<bool>().then_some(address),
                host: 8000,
                container: 80,
                is_bound: random.random(),
            };
            let pod = rpc::link::LocalPod {
                namespace: "a".into(),
                labels,
                address,
                secondary_address: None,
                host_ports: vec![port],
            };
            inputs.pods.insert(name.to_string(), Arc::new(pod));
            return;
        }
    };
    inputs.view.set(&key, random.random_ratio(3, 4).then_some(item));
}

/// Lists the kernel's rule set as one string per chain or set, with the elements sorted.
async fn listed() -> BTreeSet<String> {
    let text = nft::NftRunner::default().run("list ruleset").await.expect("listed");
    let objects = text.split_once('\n').expect("a table").1.split("\n\t}\n").map(|object| {
        let (head, elements) = object.trim().split_once("elements = {").unwrap_or((object.trim(), ""));
        format!("{head}{:?}", BTreeSet::from_iter(elements.split([',', '}']).map(str::trim)))
    });
    objects.collect()
}

#[test]
#[ignore = "needs root"]
fn incremental_transactions_yield_the_same_table_as_a_full_one_for_ipv4_and_ipv6() {
    let [subnet, pods, services] =
        ["fd01::/120", "fd01::/64", "fd02::/112"].map(|range| range.parse().expect("a range"));
    for (network, begin) in [
        (test_network_config(), "192.0.2."),
        (
            NodeNetworkConfig { subnet, pods, services, mode: PodNetworkMode::WireGuard, ..test_network_config() },
            "2001:db8::",
        ),
    ] {
        let ran = isolated(async move || {
            let mut inputs = NftablesRuleInputs::default();
            let mut random = StdRng::seed_from_u64(7);
            let nft = nft::NftRunner::default();
            let mut rules = NftablesRuleSet::new(network.clone(), DataplanePorts::default());
            for step in 1..=120 {
                change(&mut inputs, &mut random, begin);
                // The cluster grows until it needs the chain `contacts`, and shrinks again.
                let node = Item::Node(pb::NodeNetwork { ready: true, ..Default::default() });
                inputs.view.set(&format!("node/m{}", step % 8), (30..90).contains(&step).then_some(node));
                rules.count_bytes(step % 20 < 10);
                rules.update(&inputs);
                nft.run(&rules.transaction()).await?;
                rules.update(&inputs);
                assert_eq!(rules.transaction(), "");
                if step % 20 == 0 {
                    let stepwise = listed().await;
                    let mut anew = NftablesRuleSet::new(network.clone(), DataplanePorts::default());
                    anew.count_bytes(true);
                    anew.update(&inputs);
                    nft.run(&anew.transaction()).await?;
                    assert_eq!(Vec::from_iter(stepwise.symmetric_difference(&listed().await)), [""; 0]);
                }
            }
            Ok(())
        });
        ran.unwrap_or_else(|error| panic!("{error}"));
    }
}

#[test]
fn established_connections_visit_the_counters_only_while_bytes_are_counted() {
    let mut rules = NftablesRuleSet::new(test_network_config(), DataplanePorts::default());
    rules.update(&NftablesRuleInputs::default());
    for counts_bytes in [false, true, false] {
        rules.count_bytes(counts_bytes);
        let script = rules.transaction();
        let jumps = script.lines().filter(|rule| rule.ends_with("jump tally"));
        assert_eq!(Vec::from_iter(jumps.map(|rule| rule.contains("ct state new"))), [!counts_bytes; 3]);
        assert_eq!(COUNTERS.map(|set| script.contains(&format!("update @{set} "))), [true, counts_bytes, counts_bytes]);
    }
}

#[test]
#[ignore = "needs root"]
fn replacing_the_table_keeps_session_affinity() {
    for family in IpFamily::ALL {
        let client = ip(family, "192.0.2.7");
        let ran = isolated(async move || {
            let mut inputs = NftablesRuleInputs::default();
            let nft = nft::NftRunner::default();
            let table = table_name(&test_network_config().bridge);
            let web = pb::Service { affinity_s: 600, cluster_ips: both("10.96.0.5"), ..service("") };
            let endpoints = slice(std::iter::once(ip(family, "10.244.1.2").to_string()));
            inputs.view.set("service/a/web", Some(Item::Service(web)));
            inputs.view.set("slice/a/web/1", Some(Item::Slice(endpoints)));
            let restart = async || {
                let mut rules = NftablesRuleSet::new(test_network(family), DataplanePorts::default());
                rules.update(&inputs);
                let sets = rules.replaced_affinity_sets();
                nft.run(&crate::sync::transaction_keeping_affinity(&mut rules, &table)).await.map(|_| sets)
            };
            let set = restart().await?.pop_first().ok_or("no affinity set")?;
            let set = format!("{} {table} {set}", family_keyword(family));
            nft.run(&format!("add element {set} {{ {client} }}")).await?;
            restart().await?;
            Ok(nft.run(&format!("list set {set}")).await?)
        });
        let listed = ran.unwrap_or_else(|error| panic!("{error}"));
        assert!(listed.contains(&client.to_string()), "{listed}");
    }
}

#[test]
fn an_edited_service_gets_a_port_of_a_shared_address_only_when_it_is_free() {
    let mut inputs = NftablesRuleInputs::default();
    for (name, last, sharing_is_unchecked) in [("edited", 5, true), ("owner", 6, false)] {
        let mut web = pb::Service { sharing_is_unchecked, ..service(&format!("10.96.0.{last}")) };
        web.balanced_ips = vec!["192.0.2.10".into()];
        web.floating_ips = web.balanced_ips.clone();
        let pods = slice([format!("10.244.1.{last}")].into_iter());
        inputs.view.set(&format!("service/a/{name}"), Some(Item::Service(web)));
        inputs.view.set(&format!("slice/a/{name}/1"), Some(Item::Slice(pods)));
    }
    let mut rules = NftablesRuleSet::new(test_network_config(), DataplanePorts::default());
    rules.update(&inputs);
    assert!(rules.transaction().contains("192.0.2.10 . tcp . 80 . 0 : 10.244.1.6"));

    inputs.view.set("service/a/owner", None);
    rules.update(&inputs);
    let script = rules.transaction();
    assert!(script.contains("192.0.2.10 . tcp . 80 . 0 : 10.244.1.5") && !script.contains("floating"), "{script}");
}

#[test]
fn a_suspect_keeps_its_idle_sticky_clients() {
    let mut endpoints = slice(["10.244.0.2", "10.244.1.2"].map(String::from).into_iter());
    endpoints.endpoints[0].node = "here".into();
    let mut inputs = NftablesRuleInputs::default();
    inputs.view.set("service/a/web", Some(Item::Service(pb::Service { affinity_s: 600, ..service("10.96.0.5") })));
    inputs.view.set("slice/a/web/1", Some(Item::Slice(endpoints)));
    let mut rules = NftablesRuleSet::new(test_network_config(), DataplanePorts::default());
    rules.update(&inputs);
    rules.transaction();

    inputs.suspects = Suspects::from_iter(["there"]);
    rules.update(&inputs);
    let script = rules.transaction();
    assert!(!script.contains("10.244.1.2") && !script.contains("delete set"), "{script}");
    assert_eq!(script.matches("delete @clients-").count(), 1, "{script}");
}

#[test]
#[ignore = "needs root"]
fn dns_queries_go_to_another_node_once_the_local_server_is_dead() {
    IpFamily::ALL.into_iter().for_each(check_dns_fallback);
}

fn check_dns_fallback(family: IpFamily) {
    use std::net::UdpSocket;
    // The other node's machine, where its server listens, and whether it has a table in this kernel.
    for (machine, server, same_machine) in
        [("192.0.2.2", "10.244.1.1:53", false), ("192.0.2.1", "10.244.1.1:5302", true)]
    {
        let ran = isolated(async move || {
            let setup = "ip link set lo up; ip address add 10.244.0.1/32 dev lo; ip address add 10.244.1.1/32 dev lo
                         ip route add 10.96.0.0/12 dev lo src 10.244.0.1
                         ip address add fd00:244::1 dev lo nodad; ip address add fd00:244:0:1::1 dev lo nodad
                         while ip address | grep -q tentative; do :; done
                         ip route add fd00:96::/112 dev lo src fd00:244::1";
            assert!(std::process::Command::new("sh").args(["-ec", setup]).status()?.success());
            let mut inputs = NftablesRuleInputs::default();
            let nft = nft::NftRunner::default();
            for (name, address, subnet) in [("here", "192.0.2.1", "10.244.0.0"), ("a", machine, "10.244.1.0")] {
                let address = address.into();
                let secondary_subnet = format!("{}/64", ip(IpFamily::V6, subnet));
                let subnet = format!("{subnet}/24");
                let node = pb::NodeNetwork { address, subnet, secondary_subnet, ready: true, ..Default::default() };
                inputs.view.set(&format!("node/{name}"), Some(Item::Node(node)));
            }
            let ports = vec![pb::Port { protocol: Protocol::Udp.into(), port: 53, ..Default::default() }];
            let dns =
                pb::Service { ports, builtin: pb::Builtin::Dns.into(), cluster_ips: both("10.96.0.10"), ..service("") };
            let key = format!("service/{}", dns_fallback::DNS_SERVICE);
            inputs.view.set(&key, Some(Item::Service(dns.clone())));
            let new_rules = |network: NodeNetworkConfig, dns_udp: u16| {
                let mut rules =
                    NftablesRuleSet::new(network, DataplanePorts { dns_udp, dns_tcp: dns_udp, ..Default::default() });
                rules.conntrack_zones = true;
                rules.update(&inputs);
                rules
            };
            nft.run(&dns_fallback::zone_probe(family, &table_name(&test_network_config().bridge))).await?;
            if same_machine {
                let other = NodeNetworkConfig {
                    node: "a".into(),
                    bridge: "hbenchn1".into(),
                    subnet: IpNet::new(ip(family, "10.244.1.0"), test_network(family).subnet.prefix_len())?,
                    ..test_network(family)
                };
                nft.run(&new_rules(other, 5302).transaction()).await?;
            }
            // Among chains of one priority, the last one added comes first.
            let mut rules = new_rules(test_network(family), 5301);
            nft.run(&rules.transaction()).await?;

            // Use one source port for all attempts, as musl does.
            let client = UdpSocket::bind((family.unspecified(), 0))?;
            let local = UdpSocket::bind(socket(family, "10.244.0.1:5301"))?;
            let remote = UdpSocket::bind(socket(family, server))?;
            let arrives = |server: &UdpSocket| -> std::io::Result<bool> {
                server.set_read_timeout(Some(std::time::Duration::from_secs(1)))?;
                client.send_to(b"query", socket(family, "10.96.0.10:53"))?;
                Ok(server.recv(&mut [0; 8]).is_ok())
            };
            assert!(arrives(&local)?, "a live server gets the queries");
            // A child that another test has forked holds a copy of the socket until its `exec`. Once connected
            // elsewhere, that copy receives nothing either.
            local.connect(socket(family, "10.244.0.1:9"))?;
            drop(local);
            assert!(arrives(&remote)? || arrives(&remote)?, "the retry reaches {server}");

            inputs.view.set(&key, Some(Item::Service(pb::Service { builtin: pb::Builtin::None.into(), ..dns })));
            rules.update(&inputs);
            nft.run(&rules.transaction()).await?;
            Ok(nft
                .run(&format!("list table {} {}", family_keyword(family), table_name(&test_network_config().bridge)))
                .await?)
        });
        let listed = ran.unwrap_or_else(|error| panic!("{error}"));
        assert!(!listed.contains("dns-"), "there is no fallback for another server: {listed}");
    }
}
