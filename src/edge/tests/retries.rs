//! Tests of hedged connections, and of which requests are repeated.

use super::*;

/// The content types that select HTTP/1.1 and HTTP/2 towards the pod.
const CONTENT_TYPES: [&str; 2] = ["content-type: text/plain", GRPC];

fn suspect(edge: &Fixture, nodes: &[&str]) {
    edge.worker.shared.upstream.set_suspects(nodes.iter().map(ToString::to_string).collect());
}

async fn hint(edge: &Fixture) {
    eventually(|| !edge.worker.shared.telemetry.take().hints.is_empty()).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_slow_or_rejected_connection_is_hedged_on_another_node_and_the_request_is_sent_once() {
    for content_type in CONTENT_TYPES {
        let mut edge = Fixture::with_pods(&[vec!["dead"; 30], vec!["closed"; 30], vec!["a", "b"]].concat());
        let response = edge.send(VISITOR, request("POST /", &[content_type], "order"));
        let mut received = edge.receive().await;
        assert_eq!(received.body().await, "order");

        received.respond(200, &[]);
        assert_eq!(response.await.status(), 200);
        assert!(edge.received.is_empty());
    }
}

#[tokio::test]
async fn an_idempotent_request_to_a_suspect_is_repeated_and_either_response_counts() {
    for content_type in CONTENT_TYPES {
        for (line, body, is_false_alarm) in [("GET /", "", false), ("PUT /", "value", false), ("PUT /", "value", true)]
        {
            let mut edge = Fixture::with_pods(&["a", "a", "b", "b"]);
            let response = edge.send(VISITOR, request(line, &[content_type], body));
            let first = edge.receive().await;
            hint(&edge).await;
            assert!(edge.received.is_empty(), "a slow response repeats nothing");

            suspect(&edge, &[first.node]);
            let mut second = edge.receive().await;
            assert_ne!(second.node, first.node);
            assert_eq!(second.body().await, body);

            let winner = if is_false_alarm { first } else { second };
            winner.respond(200, &[]);
            assert_eq!(response.await.status(), 200);
        }
    }
}

#[tokio::test]
async fn a_request_that_is_not_idempotent_or_too_large_is_never_repeated() {
    let large = "a".repeat(65 << 10);
    for (line, body) in [("POST /", ""), ("PATCH /", "change"), ("PUT /", large.as_str())] {
        let mut edge = Fixture::with_pods(&["a", "b"]);
        let response = edge.send(VISITOR, request(line, &[], body));
        let first = edge.receive().await;
        suspect(&edge, &[first.node]);
        hint(&edge).await;

        drop(first);
        assert_eq!(response.await.status(), 502, "{line}");
        assert!(edge.received.is_empty(), "{line}");
    }
}

#[tokio::test]
async fn a_request_to_a_frozen_node_fails_unless_the_node_recovers() {
    for (line, nodes, frozen_s, expected) in
        [("POST /", ["a", "b"], 65, 502), ("GET /", ["a", "a"], 65, 502), ("POST /", ["a", "b"], 50, 200)]
    {
        let mut edge = Fixture::with_pods(&nodes);
        let response = edge.send(VISITOR, request(line, &[], ""));
        let first = edge.receive().await;

        tokio::time::pause();
        suspect(&edge, &[first.node]);
        tokio::time::sleep(Duration::from_secs(frozen_s)).await;
        suspect(&edge, &[]);
        tokio::time::sleep(Duration::from_secs(20)).await;
        tokio::time::resume();

        if expected == 200 {
            first.respond(200, &[]);
        }
        assert_eq!(response.await.status(), expected, "{line}");
        assert!(edge.received.is_empty(), "{line}");
    }
}

#[tokio::test]
async fn a_request_that_breaks_every_pod_has_limited_attempts_and_avoids_suspects() {
    let mut edge = Fixture::with_pods(&["a", "b"].repeat(5));
    suspect(&edge, &["a"]);
    let mut response = std::pin::pin!(edge.send(VISITOR, request("PUT /", &[], "value")));
    let mut count = 0;
    loop {
        let mut received = tokio::select! {
            response = &mut response => break assert_eq!(response.status(), 502),
            received = edge.receive() => received,
        };
        assert_eq!(received.node, "b");
        assert_eq!(received.body().await, "value");
        count += 1;
    }
    assert!((2..=4).contains(&count), "{count}");
}
