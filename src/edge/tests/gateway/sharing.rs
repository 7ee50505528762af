//! Tests of Gateways on the ports of the Ingresses.

use super::*;

impl Fixture {
    pub(super) fn share_ports(&mut self, name: &str, shares_ingress_ports: bool) {
        let service = pb::Service { shares_ingress_ports, ..self.gateway_service() };
        self.set(&format!("service/{name}"), Item::Service(service));
    }
}

#[tokio::test]
async fn a_gateway_gets_what_the_ingress_of_its_host_does_not_serve() {
    let mut edge = Fixture::with_pods(&["a"]);
    edge.route("a/site", &site("/old", Vec::new()));
    edge.listeners(vec![Listener { port: 80, ..listener("", Http) }]);
    edge.serve(Route { backends: vec![backend("", 1)], ..catch_all() });
    for (is_sharing, expected) in [(false, 404), (true, 500), (false, 404)] {
        edge.share_ports("infra/main", is_sharing);
        assert_eq!(edge.visit(VISITOR, "GET /old", &[]).await.status, 200);
        assert_eq!(edge.visit(VISITOR, "GET /new", &[]).await.status, expected);
    }
}

#[tokio::test]
async fn a_named_host_never_reaches_a_broader_gateway() {
    let mut edge = Fixture::with_pods(&[]);
    edge.listeners(
        [("", Http), ("shop.test", Closed)].map(|(host, kind)| Listener { port: 80, ..listener(host, kind) }).into(),
    );
    edge.attach("httproute/infra/all", "", "", catch_all());
    edge.share_ports("infra/main", true);
    let listeners = vec![Listener { port: 443, ..listener("shop.test", Https) }];
    edge.set(
        "gateway/b/main",
        rpc::routes::encode_gateway(&Gateway { created_ms: 2, service: "main".into(), listeners }),
    );
    edge.share_ports("b/main", true);

    let table = edge.worker.shared.table.load_full();
    for (host, expected) in [("site", None), ("shop.test", Some("b/main")), ("other.test", Some("infra/main"))] {
        let frontend = table.shared_frontend(host, None, || false);
        assert_eq!(frontend.map(|one| one.gateway).as_deref(), expected, "{host}");
    }
}

#[tokio::test]
async fn the_health_check_needs_no_host_and_no_pod() {
    let edge = Fixture::with_pods(&[]);
    let mut stream = edge.write(VISITOR, "GET /.well-known/hactl/healthz HTTP/1.0\r\n\r\n").await;
    assert_eq!(status(&mut stream).await, 200);
}

#[tokio::test]
async fn another_port_of_the_node_leads_to_a_gateway_only_if_it_is_published() {
    let mut edge = Fixture::with_gateway(&[]);
    for is_published in [true, false] {
        let mut service = edge.gateway_service();
        service.ports[0].is_published = is_published;
        edge.set("service/infra/main", Item::Service(service));
        let frontend = edge.worker.shared.table.load().gateways.frontend("203.0.113.1:8080".parse().unwrap());
        assert_eq!(frontend.is_some(), is_published);
    }
}

#[tokio::test]
async fn a_claimed_host_that_nothing_serves_reaches_no_other_gateway() {
    let mut edge = Fixture::with_pods(&[]);
    edge.listeners(vec![Listener { port: 80, ..listener("", Http) }]);
    edge.attach("httproute/infra/all", "", "", catch_all());
    edge.share_ports("infra/main", true);
    for (owner, admitted, is_served) in [("b", &[][..], false), ("b", &["b"], true), ("infra", &[], true)] {
        edge.grant("shop.test", owner, admitted);
        let table = edge.worker.shared.table.load_full();
        for server_name in [None, Some("shop.test")] {
            assert_eq!(table.shared_frontend("shop.test", server_name, || false).is_some(), is_served);
        }
    }
}

#[tokio::test]
async fn the_health_check_fails_only_while_no_pod_is_reachable() {
    let edge = Fixture::with_pods(&["a", "b"]);
    for (suspects, expected) in [(["a", "b"], 503), (["a", "c"], 200)] {
        edge.worker.shared.upstream.set_suspects(suspects.map(String::from).into());
        let mut stream = edge.write(VISITOR, "GET /.well-known/hactl/healthz HTTP/1.0\r\n\r\n").await;
        assert_eq!(status(&mut stream).await, expected);
    }
}
