//! Tests with real connections that the rules lead a Gateway's addresses to the edge's socket.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use super::*;
use crate::bench::{in_pod, shell};

/// The cluster IP, the load balancer's address and the node port of the listener on port 8080.
const FRONTENDS: [&str; 3] = ["10.96.0.5:8080", "192.0.2.10:8080", "10.244.0.1:30080"];

fn inputs() -> NftablesRuleInputs {
    let port = |port, node_port| pb::Port { port, node_port, ..Default::default() };
    let gateway = pb::Service {
        builtin: Builtin::Gateway.into(),
        ports: vec![port(8080, 30080), port(443, 0), pb::Port { protocol: Protocol::Udp.into(), ..port(53, 0) }],
        balanced_ips: vec!["192.0.2.10".into()],
        external_local: true,
        ..service("10.96.0.5")
    };
    let mut inputs = NftablesRuleInputs::default();
    inputs.view.set("service/a/public", Some(Item::Service(gateway)));
    inputs
}

/// Makes this network namespace a node with the rules for `inputs`, and returns the edge's socket.
async fn start_node(inputs: &NftablesRuleInputs) -> TcpListener {
    let setup = "ip link set lo up; ip link add hbenchn0 address 02:00:00:00:00:01 up type bridge
                 ip address add 10.244.0.1/24 dev hbenchn0; ip route add default dev hbenchn0";
    shell(setup).unwrap();

    let mut rules = NftablesRuleSet::new(test_network_config(), DataplanePorts { gateway: 9000, ..Default::default() });
    rules.update(inputs);
    nft::NftRunner::default().run(&rules.transaction()).await.unwrap();
    TcpListener::bind("10.244.0.1:9000").unwrap()
}

fn connect(frontend: &str) -> TcpStream {
    TcpStream::connect_timeout(&frontend.parse().unwrap(), Duration::from_secs(60)).expect(frontend)
}

#[test]
fn the_edge_sees_the_client_and_the_original_destination() {
    let check = |edge: &TcpListener| {
        for frontend in FRONTENDS {
            let client = connect(frontend);
            let (server, source) = edge.accept().unwrap();
            let original = socket2::SockRef::from(&server).original_dst_v4().unwrap();
            assert_eq!(source.ip(), client.local_addr().unwrap().ip());
            assert_eq!(original.as_socket(), frontend.parse().ok());
        }
        Ok(())
    };
    let ran = isolated(async move || {
        let edge = start_node(&inputs()).await;
        check(&edge)?;
        in_pod(2, 2, move || check(&edge)).await
    });
    ran.unwrap();
}

#[test]
fn an_egress_rule_applies_to_the_port_of_the_listener() {
    let mut inputs = inputs();
    // The range also covers the port on which the edge really listens.
    let ports = vec![pb::PolicyPort { first: 8000, last: 65535, ..Default::default() }];
    let rules = vec![pb::PolicyRule { anyone: true, ports, ..Default::default() }];
    let policy = pb::Policy { egress: Some(pb::PolicyRules { rules }), ..Default::default() };
    inputs.view.set("policy/a/only", Some(Item::Policy(policy)));
    limits::add_pod(&mut inputs, "a", 2);

    let client = || {
        let _allowed = FRONTENDS.map(connect);
        Ok(TcpStream::connect_timeout(&SocketAddr::from(([10, 96, 0, 5], 443)), Duration::from_millis(700)))
    };
    let denied = isolated(async move || {
        let _edge = start_node(&inputs).await;
        in_pod(2, 2, client).await
    });
    assert_eq!(denied.unwrap().unwrap_err().kind(), ErrorKind::TimedOut);
}

#[test]
fn only_tcp_leads_to_the_edge_and_needs_no_local_endpoint() {
    let all = services::frontends(&test_network_config(), DataplanePorts::default(), &inputs(), "a/public");
    assert!(all.iter().any(|frontend| frontend.outside && frontend.address.is_none()));
    for frontend in all {
        assert_eq!(frontend.backends.is_empty(), frontend.protocol == Protocol::Udp, "{frontend:?}");
    }
}
