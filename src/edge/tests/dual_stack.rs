//! Tests of clients and pods with IPv6.

use super::*;

#[tokio::test]
async fn pods_are_reached_over_ipv6_only_if_their_service_has_no_ipv4() {
    let mut edge = Fixture::with_pods(&[]);
    let pods = edge.pods.clone();
    let listener = TcpListener::bind("[::1]:0").await.unwrap();
    let pod = accept(listener, move |stream| serve_pod(stream, "ipv6", pods.clone()));
    let ports = vec![pb::Port { port: pod.port().into(), ..Default::default() }];
    let endpoints = vec![pb::Endpoint { address: "::1".into(), ready: true, ..Default::default() }];
    edge.set("slice/a/web/ipv6", Item::Slice(pb::Slice { ports, endpoints }));
    assert_eq!(edge.visit(VISITOR, "GET /", &[]).await.nodes, ["ipv6"]);

    edge.service("a/web", &["ipv4"]);
    for _ in 0..2 {
        assert_eq!(edge.visit(VISITOR, "GET /", &[]).await.nodes, ["ipv4"]);
    }
}

#[tokio::test]
async fn an_ipv6_client_needs_an_ipv6_range_and_is_named_to_the_pod() {
    for (range, expected) in [("0.0.0.0/0", 403), ("::1/128", 200)] {
        let mut edge = Fixture::with_filters(vec![Filter::Allow { ranges: vec![range.parse().unwrap()] }]);
        let listener = TcpListener::bind("[::1]:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, peer) = listener.accept().await.unwrap();
        let permit = edge.worker.shared.admit_connection(peer.ip()).unwrap();
        tokio::spawn(connection::serve(edge.worker.clone(), stream.into_std().unwrap(), permit, Socket::Http));

        client.write_all(b"GET / HTTP/1.1\r\nhost: site\r\n\r\n").await.unwrap();
        if expected == 200 {
            let received = edge.receive().await;
            assert_eq!(received.header("x-forwarded-for"), Some("::1"));
            received.respond(200, &[]);
        }
        assert_eq!(status(&mut client).await, expected, "{range}");
    }
}
