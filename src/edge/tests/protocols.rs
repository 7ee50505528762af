//! Tests of HTTP's framing, forwarding headers, upgrades, the PROXY protocol, reports and draining.

use tokio::net::UnixStream;

use super::*;
use crate::protocol::{self, Report, Update};

const GET: &str = "GET / HTTP/1.1\r\nhost: site\r\n\r\n";

fn trust_visitor(edge: &mut Fixture, proxy_protocol: bool) {
    let trusted_proxies = vec![format!("127.0.0.{VISITOR}/32")];
    edge.set("cluster", Item::Cluster(pb::ClusterNetwork { trusted_proxies, proxy_protocol, ..Default::default() }));
}

#[tokio::test]
async fn no_header_of_a_client_poses_as_the_proxys() {
    let mut edge = Fixture::with_pods(&["a"]);
    trust_visitor(&mut edge, false);
    let names = "x-forwarded-for x-forwarded-host x-forwarded-prefix x-forwarded-user x_forwarded_for x.real.ip x-real-ip \
        forwarded x-scheme proxy x-original-url ssl-client-verify content_length transfer_encoding host";
    for name in names.split_whitespace() {
        let headers = [&format!("{name}: forged"), "connection: x-real-ip, x-hop", "x-hop: forged", "api_key: kept"];
        assert!(edge.visit(VISITOR, "GET /", &headers).await.forwarded.values().all(|value| value != "forged"));
        let forwarded = edge.visit(STRANGER, "GET /", &headers).await.forwarded;
        assert!(forwarded.values().all(|value| value != "forged"), "{name}");
        assert_eq!(
            [&forwarded["x-real-ip"], &forwarded["api_key"], &forwarded["host"]],
            ["127.0.0.20", "kept", "site"]
        );
    }
}

#[tokio::test]
async fn only_a_trusted_proxy_states_the_client() {
    let mut edge = Fixture::with_pods(&["a"]);
    trust_visitor(&mut edge, false);
    for (peer, list, expected) in [
        (VISITOR, "10.0.0.1, 192.0.2.1:99, 127.0.0.10", ["192.0.2.1", "https"]),
        (VISITOR, "10.0.0.1, unknown", ["0.0.0.0", "https"]),
        (STRANGER, "192.0.2.1", ["127.0.0.20", "http"]),
    ] {
        let forwarded = edge
            .visit(peer, "GET /", &[&format!("x-forwarded-for: {list}"), "x-forwarded-proto: https"])
            .await
            .forwarded;
        assert_eq!([&forwarded["x-forwarded-for"], &forwarded["x-forwarded-proto"]], expected);
    }
}

#[tokio::test]
async fn the_proxy_protocol_is_required_of_trusted_peers_and_rejected_from_others() {
    let mut edge = Fixture::with_pods(&["a"]);
    trust_visitor(&mut edge, true);
    let binary = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\xc0\0\x02\x01\x0a\0\0\x01\0\x01\0\x50";
    for header in [&b"PROXY TCP4 192.0.2.1 10.0.0.1 1 80\r\n"[..], binary] {
        let bytes = [header, b"GET / HTTP/1.1\r\nhost: site\r\nx-forwarded-for: 10.0.0.9\r\n\r\n"].concat();
        for split in 0..header.len() {
            let mut stream = edge.write(VISITOR, &bytes[..split]).await;
            assert_eq!(status(&mut edge.write(STRANGER, &bytes).await).await, 400);
            stream.write_all(&bytes[split..]).await.unwrap();
            let received = edge.receive().await;
            assert_eq!(received.header("x-forwarded-for"), Some("192.0.2.1"));
            received.respond(200, &[]);
        }
    }
    assert_eq!(status(&mut edge.write(VISITOR, GET).await).await, 0);
}

#[tokio::test]
async fn ambiguous_framing_and_hosts_are_rejected() {
    let edge = Fixture::with_pods(&["a"]);
    for headers in [
        "host: site\r\ncontent-length: 0\r\ncontent-length: 5",
        "host: site\r\ncontent-length: +5",
        "host: site\r\ntransfer-encoding: xchunked",
        "host: site\r\ntransfer-encoding: identity, chunked",
        "host: site\r\ntransfer-encoding: chunked\r\ntransfer-encoding: chunked",
        "host: site\r\ntransfer-encoding : chunked",
        "host: site\r\nx: y\r\n transfer-encoding: chunked",
        "host: site\r\nx: y\rtransfer-encoding: chunked",
        "host: site\r\nhost: other",
        "host: other@site",
        "host: site:80/x",
        "host: site..",
        "x: no host",
    ] {
        let mut stream = edge.write(STRANGER, format!("POST / HTTP/1.1\r\n{headers}\r\n\r\n0\r\n\r\n")).await;
        assert_eq!(status(&mut stream).await, 400, "{headers}");
    }
    assert!(edge.received.is_empty());

    let large = format!("GET / HTTP/1.1\r\nx: {}", "a".repeat(connection::MAX_HEAD_BYTES));
    assert_eq!(status(&mut edge.write(STRANGER, &large[..connection::MAX_HEAD_BYTES]).await).await, 431);
}

#[tokio::test]
async fn a_request_in_a_body_stays_a_body() {
    let mut edge = Fixture::with_pods(&["a"]);
    let length = GET.len();
    for rest in [
        format!("connection: content-length\r\ncontent-length: {length}\r\n\r\n{GET}"),
        format!("content-length: 4\r\ntransfer-encoding: chunked\r\n\r\n{length:x}\r\n{GET}\r\n0\r\n\r\n"),
        format!(
            "transfer-encoding: chunked\r\ntrailer: x-real-ip\r\n\r\n{length:x}\r\n{GET}\r\n0\r\nx-real-ip: 1\r\n\r\n"
        ),
    ] {
        let mut stream = edge.write(STRANGER, format!("GET / HTTP/1.1\r\nhost: site\r\n{rest}")).await;
        let mut received = edge.receive().await;
        let body = received.request.body_mut().collect().await.unwrap();
        assert!(body.trailers().is_none());
        assert_eq!(body.to_bytes(), GET);
        received.respond(200, &[]);
        assert_eq!(status(&mut stream).await, 200);
    }
}

#[tokio::test]
async fn a_local_response_to_head_has_no_body() {
    let edge = Fixture::with_pods(&["a"]);
    let head = Request::head("http://unknown/").body(()).unwrap();
    let (response, _) = edge.http2(VISITOR).await.send_request(head, true).unwrap();
    let response = in_time(response).await.unwrap();
    assert_eq!(response.status(), 404);
    assert!(response.body().is_end_stream());
}

#[tokio::test]
async fn a_grpc_call_keeps_its_host_and_its_trailers() {
    let mut edge = Fixture::with_pods(&["a"]);
    let call = request("POST /call", &[GRPC, "cookie: a=1", "cookie: b=2"], ());
    let (response, _) = edge.http2(VISITOR).await.send_request(call, true).unwrap();
    let received = edge.receive().await;
    assert_eq!(received.request.uri(), "http://site/call");
    assert_eq!(received.header("cookie"), Some("a=1; b=2"));

    let trailers = request("GET /", &["grpc-status: 0"], ()).into_parts().0.headers;
    received.stream().send(Frame::trailers(trailers.clone())).await.unwrap();
    assert_eq!(response.await.unwrap().body_mut().trailers().await.unwrap(), Some(trailers));
}

#[tokio::test]
async fn any_upgrade_but_one_to_http_becomes_a_tunnel_that_may_be_quiet() {
    let mut edge = Fixture::with_pods(&["a"]);
    for (protocol, expected) in [("websocket", 101), ("SPDY/3.1", 101), ("h2c", 502), ("websocket, H2C", 502)] {
        let header = format!("upgrade: {protocol}");
        let response = edge.send(VISITOR, request("GET /", &[&header, "connection: upgrade"], ""));
        let mut received = edge.receive().await;
        assert_eq!(received.header("upgrade").is_some(), expected == 101);
        let pod = hyper::upgrade::on(&mut received.request);
        received.respond(101, &[&header]);
        let response = response.await;
        assert_eq!(response.status(), expected);

        if expected == 101 {
            let mut ends = [hyper::upgrade::on(response).await, pod.await].map(|end| TokioIo::new(end.unwrap()));
            for _ in 0..2 {
                ends[0].write_u32(7).await.unwrap();
                assert_eq!(ends[1].read_u32().await.unwrap(), 7);
                edge.sweep(3600);
                ends.reverse();
            }
        }
    }
}

#[tokio::test]
async fn a_bad_gateway_is_counted_and_logged_and_explained_once() {
    let mut edge = Fixture::with_pods(&["closed"]);
    edge.route("a/site", &Route { access_log: Some(true), ..site("/", Vec::new()) });
    for _ in 0..3 {
        assert_eq!(edge.visit(VISITOR, "GET /x?token=secret", &[]).await.status, 502);
    }

    let mut report = edge.worker.shared.telemetry.take();
    edge.worker.counter.take().add_to(&mut report);
    let [problem] = &report.problems[..] else { panic!("{report:?}") };
    assert!(problem.about == "ingress/a/site" && problem.message.contains("127.0.0.1:1: Connection refused"));
    assert_eq!(problem.reason, routing::BACKEND_REFUSED);
    assert_eq!((report.responses[0].status, report.responses[0].count, report.flows[0].requests), (502, 3, 3));
    assert_eq!(report.access_log.matches(r#""status":502"#).count(), 3);
    assert!(!report.access_log.contains("secret"));
}

#[tokio::test]
async fn the_edges_own_errors_count_against_the_service_unless_a_filter_causes_them() {
    let mut without_port = Fixture::with_pods(&[]);
    without_port.set("service/a/web", Item::Service(pb::Service::default()));
    let closed = Fixture::with_filters(vec![Filter::Closed { reason: String::new() }]);

    for (mut edge, errors) in
        [(Fixture::with_pods(&[]), 1), (Fixture::with_pods(&["closed"]), 1), (without_port, 1), (closed, 0)]
    {
        assert!(edge.visit(VISITOR, "GET /", &[]).await.status >= 500);
        let mut report = edge.worker.shared.telemetry.take();
        edge.worker.counter.take().add_to(&mut report);
        assert_eq!(report.flows.iter().map(|flow| flow.errors).sum::<u64>(), errors, "{report:?}");
    }
}

#[tokio::test]
async fn a_draining_edge_finishes_its_requests_and_leaves_new_connections_to_the_next() {
    let mut edge = Fixture::with_pods(&[]);
    let pods = edge.pods.clone();
    let pod = accept(listen(), move |stream| serve_pod(stream, "a", pods.clone()));
    let ports = |port: u16| vec![pb::Port { port: port.into(), ..Default::default() }];
    let endpoints = vec![pb::Endpoint { address: "127.0.0.1".into(), ready: true, ..Default::default() }];
    let items = [
        ("ingress/a/site", rpc::routes::encode_ingress(&site("/", Vec::new()))),
        ("service/a/web", Item::Service(pb::Service { ports: ports(80), ..Default::default() })),
        ("slice/a/web/1", Item::Slice(pb::Slice { ports: ports(pod.port()), endpoints })),
    ];
    let entries = items.map(|(key, item)| pb::FeedEntry { key: key.into(), item: encode(Some(item)) }).into();

    let socket = listen().into_std().unwrap();
    edge.http = socket.local_addr().unwrap();
    let listeners = vec![(TcpListener::from_std(socket.try_clone().unwrap()).unwrap(), Socket::Http)];
    let (mut dataplane, theirs) = UnixStream::pair().unwrap();
    let server =
        tokio::spawn(crate::process::serve(edge.worker.shared.clone(), vec![edge.worker.clone()], listeners, theirs));
    let mut idle = edge.write(VISITOR, "").await;
    let response = edge.send(VISITOR, request("GET /", &[], ""));
    assert!(!protocol::receive::<Report>(&mut dataplane, 1024).await.unwrap().is_ready);

    protocol::send(&mut dataplane, &Update { entries, ..Default::default() }).await.unwrap();
    let received = edge.receive().await;
    protocol::send(&mut dataplane, &Update { drain: true, ..Default::default() }).await.unwrap();
    assert_eq!(status(&mut idle).await, 0);
    let _queued = edge.write(VISITOR, GET).await;
    received.respond(200, &[]);
    assert_eq!(response.await.headers()["connection"], "close");
    in_time(server).await.unwrap().unwrap();
    socket.accept().expect("it is still queued");
}
