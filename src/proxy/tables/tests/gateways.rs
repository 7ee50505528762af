//! Tests with real connections that the rules lead a Gateway's addresses to the edge's socket.

use std::io::ErrorKind;
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use super::fixtures::{connect, in_dual_pod, start_node};
use super::*;

/// The cluster IP, the load balancer's address and the node port of the listener on port 8080.
const FRONTENDS: [&str; 3] = ["10.96.0.5:8080", "192.0.2.10:8080", "10.244.0.1:30080"];

fn inputs() -> NftablesRuleInputs {
    let port = |port, node_port| pb::Port { port, node_port, ..Default::default() };
    let gateway = pb::Service {
        builtin: Builtin::Gateway.into(),
        ports: vec![port(8080, 30080), port(443, 0), pb::Port { protocol: Protocol::Udp.into(), ..port(53, 0) }],
        cluster_ips: both("10.96.0.5"),
        balanced_ips: both("192.0.2.10"),
        external_local: true,
        ..service("10.96.0.5")
    };
    let mut inputs = NftablesRuleInputs::default();
    inputs.view.set("service/a/public", Some(Item::Service(gateway)));
    limits::add_pod(&mut inputs, "a", 2);
    inputs
}

#[test]
#[ignore = "needs root"]
fn the_edge_sees_the_client_and_the_original_destination() {
    for family in IpFamily::ALL {
        let check = move |edge: &TcpListener| {
            for frontend in FRONTENDS.map(|frontend| socket(family, frontend)) {
                let client = connect(frontend);
                let (server, source) = edge.accept().unwrap();
                let server = socket2::SockRef::from(&server);
                let original = if frontend.is_ipv4() { server.original_dst_v4() } else { server.original_dst_v6() };
                assert_eq!(source.ip(), client.local_addr().unwrap().ip());
                assert_eq!(original.unwrap().as_socket(), Some(frontend));
            }
        };
        let ran = isolated(async move || {
            start_node(&inputs()).await;
            let edge = TcpListener::bind(socket(family, "10.244.0.1:9000"))?;
            check(&edge);
            in_dual_pod(2, move || check(&edge)).await;
            Ok(())
        });
        ran.unwrap();
    }
}

#[test]
#[ignore = "needs root"]
fn an_egress_rule_applies_to_the_port_of_the_listener() {
    let mut inputs = inputs();
    // The range also covers the port on which the edge really listens.
    let ports = vec![pb::PolicyPort { first: 8000, last: 65535, ..Default::default() }];
    let rules = vec![pb::PolicyRule { anyone: true, ports, ..Default::default() }];
    let policy = pb::Policy { egress: Some(pb::PolicyRules { rules }), ..Default::default() };
    inputs.view.set("policy/a/only", Some(Item::Policy(policy)));

    for family in IpFamily::ALL {
        let client = move || {
            let _allowed = FRONTENDS.map(|frontend| connect(socket(family, frontend)));
            TcpStream::connect_timeout(&socket(family, "10.96.0.5:443"), Duration::from_millis(700))
        };
        let inputs = inputs.clone();
        let denied = isolated(async move || {
            start_node(&inputs).await;
            let _edge = TcpListener::bind(socket(family, "10.244.0.1:9000"))?;
            Ok(in_dual_pod(2, client).await)
        });
        assert_eq!(denied.unwrap().unwrap_err().kind(), ErrorKind::TimedOut);
    }
}

#[test]
fn only_tcp_leads_to_the_edge_and_needs_no_local_endpoint() {
    let all = services::frontends(&test_network_config(), DataplanePorts::default(), &inputs(), "a/public");
    assert!(all.iter().any(|frontend| frontend.outside && frontend.address.is_none()));
    for frontend in all {
        assert_eq!(frontend.backends.is_empty(), frontend.protocol == Protocol::Udp, "{frontend:?}");
    }
}

#[test]
fn only_a_published_port_is_open_on_the_node_and_has_the_source_ranges() {
    let mut inputs = inputs();
    let mut gateway = inputs.view.service("a/public").unwrap().clone();
    gateway.ports[0].is_published = true;
    gateway.source_ranges = vec!["192.0.2.0/24".into()];
    inputs.view.set("service/a/public", Some(Item::Service(gateway)));

    let all = services::frontends(&test_network_config(), DataplanePorts::default(), &inputs, "a/public");
    let open = all.iter().filter(|one| one.outside && one.address.is_none());
    assert_eq!(Vec::from_iter(open.map(|one| (one.port, one.restricted))), [(30080, false), (8080, true)]);
}

#[test]
fn an_excluded_node_opens_only_node_ports() {
    let network = test_network_config();
    let mut inputs = NftablesRuleInputs::default();
    let ports = vec![pb::Port { port: 5432, node_port: 30432, is_published: true, ..Default::default() }];
    let database = pb::Service { ports, shares_ingress_ports: true, ..service("10.96.0.5") };
    inputs.view.set("service/a/database", Some(Item::Service(database)));
    let ports = vec![pb::Port { port: 80, ..Default::default() }];
    let ingress = pb::Service { builtin: Builtin::Ingress.into(), ports, ..service("10.96.0.6") };
    inputs.view.set("service/a/ingress", Some(Item::Service(ingress)));

    for (excluded, expected) in [(false, &[30432, 5432, 80][..]), (true, &[30432])] {
        let node = pb::NodeNetwork { excluded, ..Default::default() };
        inputs.view.set(&format!("node/{}", network.node), Some(Item::Node(node)));

        let frontends = |name| services::frontends(&network, DataplanePorts::default(), &inputs, name);
        let all = ["a/database", "a/ingress"].into_iter().flat_map(frontends);
        let open = all.filter(|one| one.outside && one.address.is_none());
        assert_eq!(Vec::from_iter(open.map(|one| one.port)), expected);
    }
}

#[test]
fn the_ingress_proxy_leaves_the_ports_of_the_node_for_a_setting_or_another_service() {
    for (yields_ingress_ports, published, expected) in [(false, 8443, true), (true, 8443, false), (false, 443, false)] {
        let mut inputs = NftablesRuleInputs::default();
        let cluster = pb::ClusterNetwork { yields_ingress_ports, ..Default::default() };
        let ingress = pb::Service { builtin: Builtin::Ingress.into(), ..service("10.96.0.6") };
        let ports = vec![pb::Port { port: published, is_published: true, ..Default::default() }];
        inputs.view.set("cluster", Some(Item::Cluster(cluster)));
        inputs.view.set("ingress/a/site", Some(Item::Ingress(pb::RoutingModel::default())));
        inputs.view.set("service/a/ingress", Some(Item::Service(ingress)));
        inputs.view.set("service/a/other", Some(Item::Service(pb::Service { ports, ..service("10.96.0.5") })));

        let all = services::frontends(&test_network_config(), DataplanePorts::default(), &inputs, "a/ingress");
        assert_eq!(all.iter().any(|one| one.address.is_none()), expected, "{yields_ingress_ports} {published}");
    }
}
