//! Tests that clients without credentials can use little of a master's memory and time, and cannot lock out other
//! clients.

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hyper::client::conn::http2::SendRequest;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tonic::Code;

use super::*;
use crate::server::listeners::MAX_ANONYMOUS_REQUESTS;

async fn connect(master: &RunningTestMaster) -> SendRequest<Body> {
    let transport: Arc<dyn ByteStreamTransport> = Arc::new(TcpTransport);
    let trust = PkiDir::new(&master.config.data_dir).bundles().expect("bundles").client;
    let config = tls::api_client(&trust, None).expect("a client");
    let stream = connect_tls(&transport, &master.addresses.api.to_string(), tls::API_NAME, config, TIMEOUT).await;
    let io = TokioIo::new(stream.expect("connects"));
    let (sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), io).await.expect("HTTP/2");
    tokio::spawn(connection);
    sender
}

/// Sends the first `bytes` of a 3 MiB message that never ends, and returns the status of the call.
async fn unfinished_call(mut sender: SendRequest<Body>, method: &str, bytes: usize) -> Code {
    let start = [vec![0, 0, 0x30, 0, 0], vec![0; bytes]].concat();
    let body = futures::stream::iter([Ok::<_, std::io::Error>(Bytes::from(start))]).chain(futures::stream::pending());
    let request = Request::post(format!("https://kubernetes/hactl.v1.{method}"))
        .header("content-type", "application/grpc")
        .body(Body::from_stream(body));
    let response = tokio::time::timeout(TIMEOUT, sender.send_request(request.expect("a request"))).await;
    let response = response.expect("a response in time").expect("a response");
    tonic::Status::from_header_map(response.headers()).expect("a status").code()
}

async fn is_live(sender: &mut SendRequest<Body>) -> bool {
    let request = Request::get("https://kubernetes/livez").body(Body::empty()).expect("a request");
    sender.send_request(request).await.is_ok_and(|response| response.status() == StatusCode::OK)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grpc_calls_are_authorized_and_limited_before_their_body_is_read() {
    let master = start_first_master().await;
    let anonymous = connect(&master).await;
    for method in ["NodeSession/RenewCertificate", "Network/Check", "Cluster/Leave", "Cluster/Rotate", "Bench/Put"] {
        assert_eq!(unfinished_call(anonymous.clone(), method, 0).await, Code::PermissionDenied, "{method}");
    }
    for method in ["Cluster/Issuers", "Cluster/Join", "Cluster/CheckPeerPort"] {
        assert_eq!(unfinished_call(anonymous.clone(), method, 40_000).await, Code::OutOfRange, "{method}");
    }
    let mut slow = FuturesUnordered::from_iter((0..3).map(|_| unfinished_call(anonymous.clone(), "Cluster/Join", 0)));
    assert_eq!(slow.next().await, Some(Code::Unavailable));
    let other = connect(&master).await;
    assert_eq!(unfinished_call(other, "Cluster/Join", 40_000).await, Code::OutOfRange, "other connections have room");
    drop(slow);
    master.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn anonymous_connections_make_room_for_others_and_serve_few_requests() {
    let master =
        start_first_master_with(|config| config.cluster_settings.set("api-connections-per-address", "3")).await;
    let mut flood = Vec::new();
    for _ in 0..5 {
        let mut sender = connect(&master).await;
        assert!(is_live(&mut sender).await);
        flood.push(sender);
    }
    assert_eq!(master.get("/livez").await, StatusCode::OK, "an administrator at the same address is served");

    let mut sender = connect(&master).await;
    let mut served = 0;
    while is_live(&mut sender).await {
        served += 1;
        assert!(served <= MAX_ANONYMOUS_REQUESTS);
    }
    assert!(served >= MAX_ANONYMOUS_REQUESTS / 2, "{served}");

    // A browser asks for many of the console's files at once.
    let mut browser = connect(&master).await;
    let request = || Request::get("https://kubernetes/ui/").body(Body::empty()).expect("a request");
    let files = Vec::from_iter((0..90).map(|_| browser.send_request(request())));
    for response in futures::future::join_all(files).await {
        assert_eq!(response.expect("a response").status(), StatusCode::OK);
    }
    master.stop().await;
}
