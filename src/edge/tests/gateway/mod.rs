//! Tests of Gateways. The Gateway `infra/main` has the port 8080, whose node port is the fixture's socket.

mod filters;
mod matching;
mod sharing;
mod tls;

use routing::gateway::ListenerProtocol::{self, Closed, Http, Https, Passthrough};
use routing::gateway::{Attachment, Gateway, Listener, RouteSet};
use routing::{Condition, Timeouts, WeightedBackend};

use super::*;
use crate::protocol::Report;

/// Returns a listener that is named after its host.
fn listener(host: &str, protocol: ListenerProtocol) -> Listener {
    Listener {
        name: host.into(),
        port: 8080,
        host: host.into(),
        protocol,
        secrets: vec!["a/other".into(), "a/tls".into()],
    }
}

/// Returns a backend, which is invalid if `service` is empty.
fn backend(service: &str, weight: u32) -> WeightedBackend {
    let target = (!service.is_empty()).then(|| Backend { service: service.into(), port: Port::Number(80) });
    WeightedBackend { weight, target, filters: Vec::new() }
}

/// Returns a route to `a/web`. `path` is written as for [`rule`].
fn route(path: &str, conditions: Vec<Condition>) -> Route {
    let path = match rule("", path, "").path {
        PathMatch::Regex(text) => PathMatch::FullRegex(text),
        other => other,
    };
    Route { rules: vec![Rule::matching(path, conditions)], backends: vec![backend("a/web", 1)], ..Route::default() }
}

fn catch_all() -> Route {
    route("/", Vec::new())
}

impl Fixture {
    /// Like [`Self::with_pods`], but requests go to the Gateway, which has one HTTP listener for any host.
    fn with_gateway(nodes: &[&'static str]) -> Self {
        let mut edge = Self::with_pods(nodes);
        edge.http = edge.gateway;
        edge.listeners(vec![listener("", Http)]);
        edge.set("service/infra/main", Item::Service(edge.gateway_service()));
        edge
    }

    pub(super) fn gateway_service(&self) -> pb::Service {
        let ports = vec![pb::Port { port: 8080, node_port: self.gateway.port().into(), ..Default::default() }];
        let floating_ips = vec!["192.0.2.1".into()];
        pb::Service { ports, floating_ips, builtin: pb::Builtin::Gateway.into(), ..Default::default() }
    }

    pub(super) fn listeners(&mut self, listeners: Vec<Listener>) {
        let gateway = Gateway { created_ms: 1, service: "main".into(), listeners };
        self.set("gateway/infra/main", rpc::routes::encode_gateway(&gateway));
    }

    fn attach(&mut self, key: &str, listener: &str, host: &str, route: Route) {
        let attachments =
            vec![Attachment { gateway: "infra/main".into(), listener: listener.into(), hosts: vec![host.into()] }];
        self.set(key, rpc::routes::encode_route_set(&RouteSet { attachments, routes: vec![route] }));
    }

    fn serve(&mut self, route: Route) {
        self.attach("httproute/a/site", "", "site", route);
    }

    /// Returns the report after all connections have ended.
    async fn report(&self) -> Report {
        eventually(|| self.worker.shared.budget.used() == 0).await;
        let mut report = self.worker.shared.telemetry.take();
        self.worker.counter.take().add_to(&mut report);
        report
    }
}

#[tokio::test]
async fn only_a_gateways_own_service_leads_to_it() {
    let mut edge = Fixture::with_gateway(&["a"]);
    assert_eq!(edge.visit(VISITOR, "GET /", &[]).await.status, 404, "Ingresses are not served here");
    edge.serve(catch_all());
    assert_eq!(edge.visit(VISITOR, "GET /", &[]).await.forwarded["x-forwarded-port"], "8080");

    let older = Gateway { created_ms: 0, service: "main".into(), listeners: vec![listener("", Http)] };
    edge.set("gateway/evil/main", rpc::routes::encode_gateway(&older));
    let forged = pb::Service {
        ports: vec![pb::Port { port: 8080, ..Default::default() }],
        balanced_ips: vec!["192.0.2.1".into()],
        external_ips: vec!["192.0.2.2".into()],
        floating_ips: Vec::new(),
        ..edge.gateway_service()
    };
    edge.set("service/evil/main", Item::Service(forged));
    let table = edge.worker.shared.table.load_full();
    for (address, expected) in
        [("192.0.2.1:8080", Some("infra/main")), ("192.0.2.1:80", None), ("192.0.2.2:8080", None)]
    {
        assert_eq!(table.gateways.frontend(address.parse().unwrap()).map(|one| one.gateway).as_deref(), expected);
    }

    edge.set("service/infra/main", Item::Service(pb::Service { builtin: 0, ..edge.gateway_service() }));
    assert_eq!(status(&mut edge.write(VISITOR, "GET / HTTP/1.1\r\nhost: site\r\n\r\n").await).await, 0);
}

#[tokio::test]
async fn each_backend_gets_exactly_its_share_and_is_counted_for_it() {
    let mut edge = Fixture::with_gateway(&["a"]);
    edge.service("b/canary", &["b"]);
    edge.service("a/empty", &[]);
    let backends = [("a/web", 40), ("b/canary", 30), ("a/empty", 20), ("", 10), ("a/off", 0)];
    edge.serve(Route { backends: backends.map(|(name, weight)| backend(name, weight)).into(), ..catch_all() });
    let mut statuses = BTreeMap::new();
    for _ in 0..10 {
        *statuses.entry(edge.visit(VISITOR, "GET /", &[]).await.status).or_insert(0) += 1;
    }
    assert_eq!(statuses, BTreeMap::from([(200, 7), (500, 1), (503, 2)]));

    let report = edge.report().await;
    let flows = report.flows.iter().map(|flow| format!("{}/{} {}", flow.namespace, flow.service, flow.requests));
    assert_eq!(Vec::from_iter(flows), ["a/web 4", "b/canary 3", "a/empty 2"]);
    assert!(report.responses.iter().all(|one| one.route == "httproute/a/site" && one.host == "site"));

    for count in 0..3 {
        edge.serve(Route { backends: vec![backend("a/web", 0); count], ..catch_all() });
        assert_eq!(edge.visit(VISITOR, "GET /", &[]).await.status, 500);
    }
}

#[tokio::test]
async fn a_failed_grpc_call_gets_a_grpc_status() {
    let mut edge = Fixture::with_gateway(&[]);
    edge.attach("grpcroute/a/site", "", "", Route { backends: vec![backend("", 1)], ..route("/Shop", Vec::new()) });
    for (line, expected) in [("POST /Shop/Buy", "14"), ("POST /Other/Buy", "12")] {
        let (response, _) = edge.http2(VISITOR).await.send_request(request(line, &[GRPC], ()), true).unwrap();
        let response = in_time(response).await.unwrap();
        assert!(response.status() == 200 && response.body().is_end_stream());
        assert_eq!(response.headers()["grpc-status"], expected);
    }
}

#[tokio::test]
async fn a_timeout_needs_no_sweep() {
    let mut edge = Fixture::with_gateway(&["a"]);
    for (request_ms, backend_ms) in [(Some(5), None), (Some(0), Some(5))] {
        edge.serve(Route { timeouts: Timeouts { request_ms, backend_ms, ..Default::default() }, ..catch_all() });
        assert_eq!(edge.send(VISITOR, request("GET /", &[], "")).await.status(), 504);
    }
}

#[tokio::test]
async fn a_timeout_replaces_the_default_and_covers_the_body() {
    let mut edge = Fixture::with_gateway(&["a"]);
    edge.serve(Route { timeouts: Timeouts { request_ms: Some(600_000), ..Default::default() }, ..catch_all() });
    let (response, _) = edge.http2(VISITOR).await.send_request(request("GET /", &[], ()), true).unwrap();
    let received = edge.receive().await;
    edge.sweep(100);
    let _frames = received.stream();
    let mut response = in_time(response).await.unwrap();
    assert_eq!(response.status(), 200);

    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(601)).await;
    tokio::time::resume();
    assert!(in_time(response.body_mut().data()).await.unwrap().is_err());
}

#[tokio::test]
async fn a_known_challenge_is_answered_before_any_route_or_listener() {
    let ingress = Fixture::with_filters(vec![Filter::Allow { ranges: Vec::new() }]);
    let mut gateway = Fixture::with_gateway(&[]);
    gateway.listeners(vec![listener("other", Http)]);
    let line = "GET /.well-known/acme-challenge/token";
    for (mut edge, otherwise) in [(ingress, 403), (gateway, 404)] {
        for key in ["challenge/site/token", "challenge/other/token", "challenge/site/other"] {
            edge.set(key, Item::Challenge(pb::Challenge { key_authorization: key.into() }));
        }
        let response = edge.send(VISITOR, request(line, &[], "")).await;
        assert_eq!(response.status(), 200);
        assert_eq!(response.collect().await.unwrap().to_bytes(), "challenge/site/token");

        edge.set("challenge/site/token", None);
        assert_eq!(edge.visit(VISITOR, line, &[]).await.status, otherwise);
    }
}

#[tokio::test]
async fn a_service_without_its_gateway_does_not_lead_to_a_node_port() {
    let mut edge = Fixture::with_gateway(&[]);
    let port = edge.gateway.port();
    let ports = vec![pb::Port { port: port.into(), ..Default::default() }];
    let orphan = pb::Service { ports, floating_ips: vec!["192.0.2.2".into()], ..edge.gateway_service() };
    edge.set("service/a/orphan", Item::Service(orphan));

    let table = edge.worker.shared.table.load_full();
    let is_open = |address: &str| table.gateways.frontend(format!("{address}:{port}").parse().unwrap()).is_some();
    assert_eq!(["192.0.2.2", "127.0.0.1"].map(is_open), [false, true]);
}
