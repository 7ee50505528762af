//! Tests that stalled and greedy clients are ended, and hurt nobody else meanwhile.

use routing::Timeouts;

use super::*;
use crate::connection::STREAM_WINDOW_BYTES;
use crate::exchange::STALL_TIMEOUT_S;

/// Counts seconds until `task` has ended. Buffers take an unknown time to fill.
async fn sweep_until<T>(edge: &Fixture, task: &tokio::task::JoinHandle<T>) {
    eventually(|| {
        edge.sweep(1);
        task.is_finished()
    })
    .await;
}

#[tokio::test]
async fn a_client_that_stops_sending_gets_408_and_one_that_trickles_does_not() {
    let mut edge = Fixture::with_pods(&["a"]);
    let mut stream = edge.write(STRANGER, "POST / HTTP/1.1\r\nhost: site\r\ncontent-length: 9\r\n\r\n").await;
    let mut received = edge.receive().await;
    for _ in 0..3 {
        edge.sweep(STALL_TIMEOUT_S);
        stream.write_u8(0).await.unwrap();
        received.request.body_mut().frame().await.unwrap().unwrap();
    }
    let (response, _body) = edge.http2(STRANGER).await.send_request(request("POST /", &[], ()), false).unwrap();
    let _second = edge.receive().await;

    edge.sweep(STALL_TIMEOUT_S + 1);
    assert_eq!(status(&mut stream).await, 408);
    assert_eq!(response.await.unwrap().status(), 408);
}

#[tokio::test]
async fn a_silent_pod_gives_504_after_the_routes_timeout() {
    for (read_s, waited_s, expected) in [(None, 60, 200), (None, 61, 504), (Some(600), 600, 200), (Some(5), 6, 504)] {
        let mut edge = Fixture::with_pods(&["a"]);
        edge.route("a/site", &Route { timeouts: Timeouts { read_s, ..Default::default() }, ..site("/", Vec::new()) });
        let response = edge.send(VISITOR, request("GET /", &[], ""));
        let received = edge.receive().await;
        edge.sweep(waited_s);
        received.respond(200, &[]);
        assert_eq!(response.await.status(), expected);
    }
}

#[tokio::test]
async fn unread_responses_and_unfinished_heads_end_and_free_their_memory() {
    let mut edge = Fixture::with_pods(&["a"]);
    let _clients = [
        edge.write(STRANGER, "").await,
        edge.write(STRANGER, "GET / HTTP/1.1\r\nhost: si").await,
        edge.write(STRANGER, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await,
        edge.write(STRANGER, "GET / HTTP/1.1\r\nhost: site\r\n\r\n").await,
    ];
    edge.receive().await.flood();

    // HTTP/2 buffers the end of this response, for which the client's window is too small.
    let _unread = edge.http2(STRANGER).await.send_request(request("GET /", &[], ()), true).unwrap();
    let body = http_body_util::Full::from(vec![0; 66_000]);
    edge.receive().await.response.send(Response::new(PodBody::new(body))).unwrap();

    let budget = edge.worker.shared.budget.clone();
    sweep_until(&edge, &tokio::spawn(eventually(move || budget.used() == 0))).await;
}

#[tokio::test]
async fn unread_streams_delay_no_other_call_and_end_without_the_quiet_one() {
    let mut edge = Fixture::with_pods(&["a"]);
    let mut client = edge.http2(STRANGER).await;
    let (quiet, _upload) = client.send_request(request("POST /watch", &[GRPC], ()), false).unwrap();
    let watch = edge.receive().await;

    // These are more than the pod's limit of streams for one connection.
    let mut unread = Vec::new();
    for _ in 0..10 {
        let (response, _) = client.send_request(request("POST /", &[GRPC], ()), true).unwrap();
        unread.push((edge.receive().await.flood(), response.await.unwrap()));
    }
    assert_eq!(edge.visit(VISITOR, "POST /call", &[GRPC]).await.status, 200);

    for (flood, _) in &unread {
        sweep_until(&edge, flood).await;
    }
    let events = watch.stream();
    let mut body = quiet.await.unwrap().into_body();
    edge.sweep(3600);
    events.send(Frame::data("event".into())).await.unwrap();
    assert_eq!(body.data().await.unwrap().unwrap(), "event");
}

#[tokio::test]
async fn uploads_that_hold_their_whole_windows_delay_no_other_call() {
    let mut edge = Fixture::with_pods(&["a"]);
    let mut client = edge.http2(STRANGER).await;
    let window = STREAM_WINDOW_BYTES as usize;
    let mut stalled = Vec::new();
    for _ in 0..32 {
        let (response, mut upload) = client.send_request(request("POST /", &[GRPC], ()), false).unwrap();
        let received = edge.receive().await;
        // A reservation takes the connection's window as unread data does, whatever the buffers towards the pod hold.
        upload.reserve_capacity(window);
        eventually(|| upload.capacity() == window).await;
        stalled.push((response, upload, received));
    }

    let (_response, mut upload) = client.send_request(request("POST /call", &[GRPC], ()), false).unwrap();
    upload.send_data("call".into(), true).unwrap();
    let mut call = edge.receive().await;
    assert_eq!(in_time(call.body()).await, "call");
}

#[tokio::test]
async fn greedy_clients_are_rejected_and_shed_while_a_visitor_is_served() {
    let mut edge = Fixture::with_pods(&["a"]);
    let patient = edge.send(VISITOR, request("GET /", &[], ""));
    let waiting = edge.receive().await;

    let mut held = Vec::new();
    for address in STRANGER..STRANGER + 4 {
        let mut client = edge.http2(address).await;
        loop {
            let (mut response, upload) = client.send_request(request("POST /", &[], ()), false).unwrap();
            tokio::select! {
                received = edge.receive() => held.push((response, upload, received)),
                rejection = &mut response => break assert_eq!(rejection.unwrap().status(), 503),
            }
        }
        edge.sweep(1);
        eventually(|| edge.worker.shared.budget.excess() == 0).await;
        assert_eq!(edge.visit(VISITOR, "GET /", &[]).await.status, 200);
    }
    waiting.respond(200, &[]);
    assert_eq!(patient.await.status(), 200);
}

#[tokio::test]
async fn a_connection_that_keeps_cancelling_requests_is_closed() {
    let mut edge = Fixture::with_pods(&["a"]);
    let mut client = edge.http2(STRANGER).await;
    for _ in 0..1100 {
        let Ok((response, mut stream)) = client.send_request(request("POST /", &[], ()), true) else { return };
        tokio::select! {
            _ = response => return,
            mut received = edge.receive() => {
                stream.send_reset(h2::Reason::CANCEL);
                received.response.closed().await;
            }
        }
    }
    panic!("the connection is still open");
}

#[tokio::test]
async fn endless_continuation_frames_close_the_connection() {
    let edge = Fixture::with_pods(&["a"]);
    let start = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\0\0\x01\x01\0\0\0\0\x01\x82";
    let mut stream = edge.write(STRANGER, [&start[..], &b"\0\0\0\x09\0\0\0\0\x01".repeat(100)].concat()).await;
    in_time(stream.read_to_end(&mut Vec::new())).await.unwrap();
}
