//! Streams to pods over real connections (WebSocket, SPDY and the proxy), with a fake node that echoes its input.

use std::collections::BTreeSet;
use std::time::Duration;

use apiserver::{ClientConnectionHandle, PodStream, PodStreamInput, PodStreamOutput, PodStreamRequest};
use futures::{SinkExt, channel::mpsc};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::{WebSocketStream, client_async};

use crate::*;

/// The names of the pods for which a stream has been dropped.
static ENDED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

struct StreamDropRecorder(String);

impl Drop for StreamDropRecorder {
    fn drop(&mut self) {
        ENDED.lock().insert(self.0.clone());
    }
}

/// Opens a stream to the fake node. The command `cat` echoes, `fail` exits with 3, and `hang` never exits. Port 80
/// echoes, or responds to proxied HTTP, as does port 443 with TLS. Port 82 upgrades to an echo protocol.
pub fn open(pod: PodRef, session: PodStreamRequest) -> Result<PodStream, StreamError> {
    let (input, inputs) = mpsc::channel(4);
    let (output, outputs) = mpsc::channel(4);
    let ends = StreamDropRecorder(pod.name);
    match session {
        PodStreamRequest::Exec { command, .. } if command == ["fail"] => drop(tokio::spawn(fail(output))),
        PodStreamRequest::Exec { command, .. } if command == ["hang"] => drop(tokio::spawn(hang(inputs, output, ends))),
        PodStreamRequest::Exec { .. } | PodStreamRequest::Attach { .. } => {
            drop(tokio::spawn(echo(inputs, output, PodStreamOutput::Exit(0))))
        }
        PodStreamRequest::Connect { port: 80, proxy_request: None, .. } => {
            drop(tokio::spawn(echo(inputs, output, PodStreamOutput::End)))
        }
        PodStreamRequest::Connect { port: 80, tls: false, .. }
        | PodStreamRequest::Connect { port: 443, tls: true, .. } => {
            drop(tokio::spawn(echo_http_request(inputs, output)));
        }
        PodStreamRequest::Connect { port: 82, .. } => drop(tokio::spawn(upgrade_and_echo(inputs, output))),
        PodStreamRequest::Node { .. } => drop(tokio::spawn(echo_http_request(inputs, output))),
        PodStreamRequest::Connect { port, .. } => {
            return Err(StreamError::Internal(format!("port {port}: connection refused")));
        }
    }
    let input = input.sink_map_err(|_| StreamError::Internal("over".into()));
    Ok(PodStream { input: Box::pin(input), output: outputs.map(Ok).boxed() })
}

async fn echo(
    mut inputs: mpsc::Receiver<PodStreamInput>,
    mut output: mpsc::Sender<PodStreamOutput>,
    last: PodStreamOutput,
) {
    while let Some(input) = inputs.next().await {
        let payload = match input {
            PodStreamInput::Data(bytes) => bytes,
            PodStreamInput::Resize { width, height } => format!("{width}x{height}").into(),
            PodStreamInput::End => break,
        };
        if output.send(PodStreamOutput::Data(payload)).await.is_err() {
            return;
        }
    }
    let _ = output.send(last).await;
}

async fn fail(mut output: mpsc::Sender<PodStreamOutput>) {
    for payload in [PodStreamOutput::Stderr(Bytes::from_static(b"no")), PodStreamOutput::Exit(3)] {
        let _ = output.send(payload).await;
    }
}

async fn hang(
    mut inputs: mpsc::Receiver<PodStreamInput>,
    output: mpsc::Sender<PodStreamOutput>,
    _ends: StreamDropRecorder,
) {
    while inputs.next().await.is_some() {}
    drop(output);
}

/// Reads the head of an HTTP request.
async fn head(inputs: &mut mpsc::Receiver<PodStreamInput>) -> Vec<u8> {
    let mut head = Vec::new();
    while !head.windows(4).any(|four| four == b"\r\n\r\n") {
        let Some(PodStreamInput::Data(bytes)) = inputs.next().await else { break };
        head.extend_from_slice(&bytes);
    }
    head
}

/// Accepts an HTTP upgrade to the echo protocol, and then echoes.
async fn upgrade_and_echo(mut inputs: mpsc::Receiver<PodStreamInput>, mut output: mpsc::Sender<PodStreamOutput>) {
    let head = String::from_utf8_lossy(&head(&mut inputs).await).to_ascii_lowercase();
    let fine =
        head.contains("upgrade: echo\r\n") && head.contains("connection: upgrade\r\n") && !head.contains("c2vjcmv0");
    let payload = if fine { "101 Fine\r\nconnection: Upgrade\r\nupgrade: echo" } else { "400 No" };
    let _ = output.send(PodStreamOutput::Data(format!("HTTP/1.1 {payload}\r\n\r\n").into())).await;
    echo(inputs, output, PodStreamOutput::End).await;
}

/// Responds to an HTTP request with the request's own head as the body.
async fn echo_http_request(mut inputs: mpsc::Receiver<PodStreamInput>, mut output: mpsc::Sender<PodStreamOutput>) {
    let head = head(&mut inputs).await;
    let payload = format!("HTTP/1.1 203 Fine\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", head.len());
    let _ = output.send(PodStreamOutput::Data([payload.as_bytes(), &head].concat().into())).await;
}

#[tokio::test]
async fn an_unscheduled_pod_has_no_log_and_cannot_be_proxied() {
    let api = TestApiServer::new().await;
    assert_eq!(api.pod("p").await.status, StatusCode::CREATED);
    let log = api.get(&format!("{PODS}/p/log?follow=true")).await;
    assert_eq!((log.status, log.text.as_str()), (StatusCode::NO_CONTENT, ""));
    assert_eq!(api.get(&format!("{PODS}/p/log?container=x")).await.status, StatusCode::BAD_REQUEST);
    let proxied = api.get(&format!("{PODS}/p/proxy/")).await;
    assert_eq!(proxied.body["message"], "pod p does not have a host assigned", "{}", proxied.text);
}

impl TestApiServer {
    /// Creates a server with a pod that is bound to a node.
    pub async fn with_scheduled_pod(name: &str) -> Self {
        let api = Self::new().await;
        api.post("/api/v1/nodes", json!({"metadata": {"name": "n"}})).await;
        let container = json!({"name": "c", "image": "i", "ports": [{"containerPort": 80}]});
        let pod = json!({"metadata": {"name": name, "labels": {"app": name}}, "spec": {"nodeName": "n", "containers": [container]}});
        let created = api.post(PODS, pod).await;
        assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
        api
    }

    /// Opens an in-memory HTTP/1.1 connection to this server.
    pub fn connection(&self) -> DuplexStream {
        self.connection_with(ClientConnectionHandle::default())
    }

    fn connection_with(&self, connection: ClientConnectionHandle) -> DuplexStream {
        let (near, far) = tokio::io::duplex(1 << 20);
        let router = self.router.clone();
        let user = self.user.clone();
        let service = hyper::service::service_fn(move |request: Request<hyper::body::Incoming>| {
            let mut request = request.map(Body::new);
            request.extensions_mut().insert(connection.clone());
            if let Some(user) = &user {
                request.extensions_mut().insert(user.clone());
            }
            router.clone().oneshot(request)
        });
        tokio::spawn(async move {
            let server = auto::Builder::new(TokioExecutor::new());
            let _ = server.serve_connection_with_upgrades(TokioIo::new(far), service).await;
        });
        near
    }

    async fn websocket(&self, path: &str, protocols: &str) -> Result<(WebSocketStream<DuplexStream>, String), Value> {
        use tokio_tungstenite::tungstenite::Error;
        let mut request = format!("ws://server{PODS}/{path}").into_client_request().expect("a request");
        if !protocols.is_empty() {
            request.headers_mut().insert("sec-websocket-protocol", protocols.parse().expect("a header"));
        }
        match client_async(request, self.connection()).await {
            Ok((socket, response)) => {
                let chosen = response.headers().get("sec-websocket-protocol");
                Ok((socket, chosen.map_or("", |name| name.to_str().expect("text")).to_owned()))
            }
            Err(Error::Http(response)) => {
                Err(serde_json::from_slice(response.body().as_deref().unwrap_or_default()).unwrap_or_default())
            }
            Err(error) => panic!("{error}"),
        }
    }

    /// Opens a connection and upgrades it to SPDY.
    async fn spdy(&self, path: &str, protocol: &str) -> DuplexStream {
        let mut stream = self.connection();
        let head = format!(
            "POST {PODS}/{path} HTTP/1.1\r\nhost: server\r\nconnection: Upgrade\r\nupgrade: SPDY/3.1\r\n\
             x-stream-protocol-version: {protocol}\r\ncontent-length: 0\r\n\r\n"
        );
        stream.write_all(head.as_bytes()).await.expect("sent");
        let mut response = Vec::new();
        while !response.ends_with(b"\r\n\r\n") {
            response.push(stream.read_u8().await.expect("an answer"));
        }
        let response = String::from_utf8_lossy(&response).to_ascii_lowercase();
        assert!(response.starts_with("http/1.1 101"), "{response}");
        assert!(response.contains("upgrade: spdy/3.1\r\n"), "{response}");
        assert!(
            response.contains(&format!("x-stream-protocol-version: {}\r\n", protocol.to_ascii_lowercase())),
            "{response}"
        );
        stream
    }
}

/// Returns the channel and text of the next binary message, or `None` after a normal close.
async fn next(socket: &mut WebSocketStream<DuplexStream>) -> Option<(u8, String)> {
    loop {
        match socket.next().await?.expect("a message") {
            // The message with which a session starts.
            Message::Binary(bytes) if bytes.len() == 1 => {}
            Message::Binary(bytes) => return Some((bytes[0], String::from_utf8_lossy(&bytes[1..]).into_owned())),
            Message::Close(frame) => {
                assert_eq!(frame.map(|frame| u16::from(frame.code)), Some(1000));
                return None;
            }
            _ => {}
        }
    }
}

async fn send_binary(socket: &mut WebSocketStream<DuplexStream>, bytes: &'static [u8]) {
    socket.send(Message::Binary(Bytes::from_static(bytes))).await.expect("sent");
}

async fn until_ended(pod: &str) {
    let ended = async {
        while !ENDED.lock().contains(pod) {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), ended).await.expect("it ends");
}

fn status(text: &str) -> Value {
    serde_json::from_str(text).expect("a status")
}

#[tokio::test]
async fn exec_and_attach_work_over_a_websocket() {
    let api = TestApiServer::with_scheduled_pod("ws").await;
    // The bearer token among the subprotocols is never echoed.
    let offered = "base64url.bearer.authorization.k8s.io.c2VjcmV0, v4.channel.k8s.io, v5.channel.k8s.io";
    for path in ["ws/exec?command=cat&stdin=true&stdout=true&stderr=true", "ws/attach?stdin=true&stdout=true"] {
        let (mut socket, chosen) = api.websocket(path, offered).await.expect("switched");
        assert_eq!(chosen, "v5.channel.k8s.io");
        send_binary(&mut socket, b"\0hello").await;
        assert_eq!(next(&mut socket).await, Some((1, "hello".into())));
        socket.send(Message::Ping(Bytes::from_static(b"there?"))).await.expect("sent");
        let answered = async {
            while socket.next().await.expect("open").expect("a message") != Message::Pong(Bytes::from_static(b"there?"))
            {
            }
        };
        tokio::time::timeout(Duration::from_secs(30), answered).await.expect("a pong");
        send_binary(&mut socket, b"\x04{\"Width\":80,\"Height\":24}").await;
        assert_eq!(next(&mut socket).await, Some((1, "80x24".into())));
        send_binary(&mut socket, &[255, 0]).await;
        let (channel, text) = next(&mut socket).await.expect("the end");
        assert_eq!((channel, &status(&text)["status"]), (3, &json!("Success")));
        assert_eq!(next(&mut socket).await, None);
    }
    let (mut socket, chosen) =
        api.websocket("ws/exec?command=fail&stderr=true", "v4.channel.k8s.io").await.expect("switched");
    assert_eq!(chosen, "v4.channel.k8s.io");
    assert_eq!(next(&mut socket).await, Some((2, "no".into())));
    let (channel, text) = next(&mut socket).await.expect("the end");
    let failed = status(&text);
    assert_eq!((channel, &failed["reason"]), (3, &json!("NonZeroExitCode")));
    assert_eq!(failed["details"]["causes"], json!([{"reason": "ExitCode", "message": "3"}]));
    assert_eq!(next(&mut socket).await, None);
}

#[tokio::test]
async fn exec_works_with_the_older_websocket_subprotocols() {
    let api = TestApiServer::with_scheduled_pod("old").await;
    let binary = ["\u{2}", "\u{2}no", "\u{3}command terminated with non-zero exit code"];
    for (protocol, expected) in [
        ("", binary),
        ("channel.k8s.io", binary),
        ("base64.channel.k8s.io", ["2", "2bm8=", "3Y29tbWFuZCB0"]),
        ("v4.base64.channel.k8s.io", ["2", "2bm8=", "3ey"]),
    ] {
        let (socket, chosen) = api.websocket("old/exec?command=fail&stderr=true", protocol).await.expect("switched");
        assert_eq!(chosen, protocol);
        let is_data = |message: &Message| std::future::ready(message.is_binary() || message.is_text());
        let messages: Vec<Message> = socket.map(|one| one.expect("a message")).filter(is_data).take(3).collect().await;
        assert_eq!(messages.len(), expected.len(), "{protocol}");
        for (message, start) in messages.iter().zip(expected) {
            assert_eq!(message.is_text(), protocol.contains("base64"), "{protocol}");
            assert!(message.to_text().expect("text").starts_with(start), "{protocol}: {message:?}");
        }
    }
}

#[tokio::test]
async fn invalid_stream_requests_are_rejected_before_anything_runs() {
    let mut api = TestApiServer::with_scheduled_pod("refused").await;
    let v4 = "v4.channel.k8s.io";
    for (path, protocols, code, message) in [
        ("refused/exec?stdout=true", v4, 400, "at least one command"),
        ("refused/exec?command=cat", v4, 400, "at least one of stdin, stdout, stderr"),
        ("refused/exec?command=cat&stdout=true&container=x", v4, 400, "container x is not valid for pod refused"),
        ("refused/exec?command=cat&stdout=true", "v9.channel.k8s.io", 400, "unable to negotiate"),
        ("nothing/exec?command=cat&stdout=true", v4, 404, "pods \"nothing\" not found"),
        ("refused/portforward", v4, 400, "at least one port"),
        ("refused/portforward?ports=x", v4, 400, "are not valid ports"),
    ] {
        let rejected = api.websocket(path, protocols).await.map(drop).expect_err(path);
        assert_eq!(rejected["code"], code, "{path}: {rejected}");
        assert!(rejected["message"].as_str().is_some_and(|text| text.contains(message)), "{path}: {rejected}");
    }
    let plain = api.get(&format!("{PODS}/refused/exec?command=cat&stdout=true")).await;
    assert_eq!(plain.status, StatusCode::BAD_REQUEST, "{}", plain.text);
    assert!(plain.text.contains("Upgrade request required"), "{}", plain.text);

    // A WebSocket uses GET, but still needs the `create` permission.
    const ROLES: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/roles";
    const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings";
    for (user, verb) in [("looks", "get"), ("acts", "create")] {
        let rules = json!([{"apiGroups": [""], "resources": ["pods/exec"], "verbs": [verb]}]);
        api.post(ROLES, json!({"metadata": {"name": user}, "rules": rules})).await;
        let role = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": user});
        let subject = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": user});
        api.post(BINDINGS, json!({"metadata": {"name": user}, "roleRef": role, "subjects": [subject]})).await;
    }
    let path = "refused/exec?command=fail&stderr=true";
    api.user = Some(UserIdentity::authenticated("looks", vec![]));
    let rejected = api.websocket(path, v4).await.map(drop).expect_err("get is not enough");
    assert_eq!(rejected["code"], 403, "{rejected}");
    api.user = Some(UserIdentity::authenticated("acts", vec![]));
    assert!(api.websocket(path, v4).await.is_ok());
    let rejected = api.websocket("refused/attach?stdout=true", v4).await.map(drop).expect_err("exec is not attach");
    assert_eq!(rejected["code"], 403, "{rejected}");
}

#[tokio::test]
async fn a_command_ends_on_disconnect_revocation_or_shutdown() {
    let path = |pod: &str| format!("{pod}/exec?command=hang&stdout=true");
    let api = TestApiServer::with_scheduled_pod("left").await;
    let (socket, _) = api.websocket(&path("left"), "v5.channel.k8s.io").await.expect("switched");
    drop(socket);
    until_ended("left").await;

    // The listener closes the connection of a node or user whose access was revoked.
    let api = TestApiServer::with_scheduled_pod("revoked").await;
    let connection = ClientConnectionHandle::default();
    let mut request = format!("ws://server{PODS}/{}", path("revoked")).into_client_request().expect("a request");
    request.headers_mut().insert("sec-websocket-protocol", "v5.channel.k8s.io".parse().expect("a header"));
    let (_socket, _) = client_async(request, api.connection_with(connection.clone())).await.expect("switched");
    connection.tasks.close();
    assert!(!connection.tasks.is_empty(), "the listener tracks the upgraded session");
    connection.close.cancel();
    until_ended("revoked").await;
    connection.tasks.wait().await;

    let api = TestApiServer::with_scheduled_pod("shutdown").await;
    let (_socket, _) = api.websocket(&path("shutdown"), "v5.channel.k8s.io").await.expect("switched");
    api.shutdown.cancel();
    until_ended("shutdown").await;
}

#[tokio::test]
async fn open_streams_hold_a_permit_until_they_end() {
    let limits = apiserver::ApiServerLimits {
        logs: 1,
        logs_per_user: 1,
        requests: 1,
        administrators: 0,
        ..apiserver::ApiServerLimits::default()
    };
    let api = TestApiServer::with_limits(TestApiServer::with_scheduled_pod("bounded").await.replica, limits);
    let path = "bounded/exec?command=cat&stdin=true&stdout=true";
    let (mut first, _) = api.websocket(path, "v5.channel.k8s.io").await.expect("switched");
    let rejected = api.websocket(path, "v5.channel.k8s.io").await.map(drop).expect_err("full");
    assert_eq!(rejected["code"], 429, "{rejected}");
    assert_eq!(api.get(MAPS).await.status, StatusCode::OK, "a stream holds no request permit");
    send_binary(&mut first, &[255, 0]).await;
    while next(&mut first).await.is_some() {}
    let again = async { while api.websocket(path, "v5.channel.k8s.io").await.is_err() {} };
    tokio::time::timeout(Duration::from_secs(30), again).await.expect("the permit is released");
}

#[tokio::test]
async fn watches_and_logs_go_over_a_websocket() {
    let api = TestApiServer::with_scheduled_pod("seen").await;
    let offered = "base64url.bearer.authorization.k8s.io.c2VjcmV0, any.will.do";
    let (mut socket, chosen) = api.websocket("?watch=true&resourceVersion=0", offered).await.expect("switched");
    assert_eq!(chosen, "any.will.do");
    let mut event = async || loop {
        if let Message::Text(text) = socket.next().await.expect("open").expect("a message") {
            let event = status(&text);
            return (event["type"].clone(), event["object"]["metadata"]["name"].clone());
        }
    };
    assert_eq!(event().await, (json!("ADDED"), json!("seen")));
    for name in ["next", "last"] {
        api.pod(name).await;
        assert_eq!(event().await, (json!("ADDED"), json!(name)));
    }

    let log = "seen n c None";
    let encoded = "c2VlbiBuIGMgTm9uZQ==";
    for (protocol, want) in [
        ("binary.k8s.io", Message::Binary(Bytes::from_static(log.as_bytes()))),
        ("base64.binary.k8s.io", Message::Text(encoded.into())),
    ] {
        let (mut socket, chosen) = api.websocket("seen/log", protocol).await.expect("switched");
        assert_eq!(chosen, protocol);
        let payload =
            socket.by_ref().filter(|payload| std::future::ready(!matches!(payload, Ok(Message::Pong(_))))).next().await;
        assert_eq!(payload.expect("open").expect("a message"), want);
        assert_eq!(next(&mut socket).await, None, "closed as it should be");
    }
    let rejected = api.websocket("seen/log", "v4.channel.k8s.io").await.map(drop).expect_err("unsupported subprotocol");
    assert_eq!(rejected["code"], 400, "{rejected}");
}

#[tokio::test]
async fn the_proxy_relays_protocol_upgrades() {
    let api = TestApiServer::with_scheduled_pod("echo").await;
    let mut stream = api.connection();
    let head = format!(
        "GET {PODS}/echo:82/proxy/x HTTP/1.1\r\nhost: server\r\nconnection: keep-alive, Upgrade\r\nupgrade: echo\r\n\
         sec-websocket-protocol: base64url.bearer.authorization.k8s.io.c2VjcmV0, chat\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).await.expect("sent");
    let mut response = Vec::new();
    while !response.ends_with(b"\r\n\r\n") {
        response.push(stream.read_u8().await.expect("an answer"));
    }
    let response = String::from_utf8_lossy(&response).to_ascii_lowercase();
    assert!(response.starts_with("http/1.1 101") && response.contains("upgrade: echo\r\n"), "{response}");
    stream.write_all(b"over").await.expect("sent");
    let mut back = [0; 4];
    stream.read_exact(&mut back).await.expect("repeated");
    assert_eq!(&back, b"over");
}

#[tokio::test]
async fn the_node_proxy_reaches_the_kubelet_api() {
    let api = TestApiServer::with_scheduled_pod("any").await;
    const NODES: &str = "/api/v1/nodes";
    for name in ["n", "n:10250", "https:n:10250"] {
        let response = api.get(&format!("{NODES}/{name}/proxy/metrics/cadvisor?a=b")).await;
        assert_eq!(response.status.as_u16(), 203, "{name}: {}", response.text);
        assert!(response.text.starts_with("GET /metrics/cadvisor?a=b HTTP/1.1"), "{name}: {}", response.text);
    }
    for (name, code) in [("other", 404), ("n:9100", 400)] {
        assert_eq!(api.get(&format!("{NODES}/{name}/proxy/metrics")).await.status.as_u16(), code, "{name}");
    }
}

#[tokio::test]
async fn ports_are_forwarded_over_a_websocket() {
    let api = TestApiServer::with_scheduled_pod("ports").await;
    let (mut socket, _) = api.websocket("ports/portforward?ports=80,9", "v4.channel.k8s.io").await.expect("switched");
    for (channel, port) in [(0, "P\0"), (1, "P\0"), (2, "\t\0"), (3, "\t\0")] {
        assert_eq!(next(&mut socket).await, Some((channel, port.into())), "each channel begins with its port");
    }
    let (channel, reason) = next(&mut socket).await.expect("an error");
    assert_eq!(channel, 3);
    assert!(
        reason.starts_with("error forwarding port 9 to pod ports") && reason.contains("connection refused"),
        "{reason}"
    );
    send_binary(&mut socket, b"\0over and back").await;
    assert_eq!(next(&mut socket).await, Some((0, "over and back".into())));
}

#[tokio::test]
async fn each_forwarded_connection_counts_against_its_user() {
    let limits =
        apiserver::ApiServerLimits { logs_per_user: 2, administrators: 0, ..apiserver::ApiServerLimits::default() };
    let api = TestApiServer::with_limits(TestApiServer::with_scheduled_pod("many").await.replica, limits);
    let path = "many/portforward?ports=80,80,80";
    let (mut socket, _) = api.websocket(path, "v4.channel.k8s.io").await.expect("switched");
    for _ in 0..6 {
        next(&mut socket).await.expect("the port of each channel");
    }
    let (channel, reason) = next(&mut socket).await.expect("an error");
    assert!(channel == 5 && reason.starts_with("error forwarding port 80 to pod many"), "{channel}: {reason}");
    assert!(reason.contains("too many requests") && reason.contains("this user's limit on streaming"), "{reason}");
    for (payload, back) in [(b"\0one", (0, "one")), (b"\x02two", (2, "two"))] {
        send_binary(&mut socket, payload).await;
        assert_eq!(next(&mut socket).await, Some((back.0, back.1.into())));
    }
    let rejected = api.websocket(path, "v4.channel.k8s.io").await.map(drop).expect_err("full");
    assert_eq!(rejected["code"], 429, "{rejected}");
    drop(socket);
    let again = async { while api.websocket(path, "v4.channel.k8s.io").await.is_err() {} };
    tokio::time::timeout(Duration::from_secs(30), again).await.expect("the permits are released");
}

/// Two consecutive zlib header blocks: `streamtype: error` and `streamtype: data`, each with `port: 80, requestid: 0`.
const ERROR_BLOCK: &[u8] = b"\x78\xf9\xe3\xc6\xa7\xc2\x02\x25\x3a\x70\x3a\x2b\x29\x4a\x4d\xcc\x85\x16\x25\xac\xa9\xa0\x80\x86\x14\xcb\x45\xa0\x24\xcc\x64\x61\x00\x24\x39\x8b\x20\x91\x98\x09\x4a\xdc\x8c\x06\x00\x00\x00\x00\xff\xff";
const DATA_BLOCK: &[u8] = b"\xc2\xaa\x15\x54\x0a\x25\x12\xd2\x09\x00\x00\x00\xff\xff";

fn syn(stream: u8, block: &[u8]) -> Vec<u8> {
    [&[0x80, 3, 0, 1, 0, 0, 0, 10 + block.len() as u8, 0, 0, 0, stream, 0, 0, 0, 0, 0, 0], block].concat()
}

fn data(stream: u8, fin: bool, bytes: &[u8]) -> Vec<u8> {
    [&[0, 0, 0, stream, u8::from(fin), 0, 0, bytes.len() as u8], bytes].concat()
}

/// Returns the bytes that a SPDY client sends to forward one connection and close it.
fn forwarded() -> Vec<u8> {
    [syn(1, ERROR_BLOCK), data(1, true, b""), syn(3, DATA_BLOCK), data(3, false, b"over"), data(3, true, b"")].concat()
}

/// Returns the data that the server sent on one SPDY stream, and whether it closed the stream.
fn stream_data(response: &[u8], stream: u8) -> (String, bool) {
    let mut rest = response;
    let mut text = String::new();
    let mut ended = false;
    while let Some((head, after)) = rest.split_first_chunk::<8>() {
        let length = u32::from_be_bytes([0, head[5], head[6], head[7]]) as usize;
        let Some((payload, after)) = after.split_at_checked(length) else { break };
        if head[0] == 0 && head[3] == stream {
            text.push_str(&String::from_utf8_lossy(payload));
            ended |= head[4] == 1;
        }
        rest = after;
    }
    (text, ended)
}

#[tokio::test]
async fn ports_are_forwarded_over_spdy_plain_and_in_a_websocket() {
    let api = TestApiServer::with_scheduled_pod("spdy").await;
    let whole = |response: &[u8]| {
        stream_data(response, 1) == (String::new(), true) && stream_data(response, 3) == ("over".into(), true)
    };
    let mut stream = api.spdy("spdy/portforward", "portforward.k8s.io").await;
    stream.write_all(&forwarded()).await.expect("sent");
    let mut response = Vec::new();
    while !whole(&response) {
        response.push(stream.read_u8().await.expect("a byte"));
    }

    let protocol = "SPDY/3.1+portforward.k8s.io";
    let (mut socket, chosen) = api.websocket("spdy/portforward", protocol).await.expect("switched");
    assert_eq!(chosen, protocol);
    // One byte at a time, as clients do.
    for byte in forwarded() {
        socket.send(Message::Binary(vec![byte].into())).await.expect("sent");
    }
    let mut response = Vec::new();
    while !whole(&response) {
        if let Message::Binary(bytes) = socket.next().await.expect("open").expect("a message") {
            response.extend_from_slice(&bytes);
        }
    }
}

#[tokio::test]
async fn exec_works_over_spdy() {
    let api = TestApiServer::with_scheduled_pod("old").await;
    let path = "old/exec?command=fail&stdout=true";
    let mut stream = api.spdy(path, "v4.channel.k8s.io").await;
    // Open the streams `error` and `stdout` with uncompressed header blocks.
    let stored = |first: bool, kind: &str| {
        let plain =
            [&[0, 0, 0, 1, 0, 0, 0, 10][..], b"streamtype", &[0, 0, 0, kind.len() as u8], kind.as_bytes()].concat();
        let length = plain.len() as u16;
        let begin: &[u8] = if first { &[0x78, 0x01] } else { &[] };
        [begin, &[0], &length.to_le_bytes(), &(!length).to_le_bytes(), &plain].concat()
    };
    let opened = [syn(1, &stored(true, "error")), syn(3, &stored(false, "stdout"))].concat();
    stream.write_all(&opened).await.expect("sent");
    let mut response = Vec::new();
    while !stream_data(&response, 1).1 || !stream_data(&response, 3).1 {
        response.push(stream.read_u8().await.expect("a byte"));
    }
    assert_eq!(status(&stream_data(&response, 1).0)["details"]["causes"][0]["message"], "3");
}

#[tokio::test]
async fn requests_are_proxied_to_pods_and_services() {
    let api = TestApiServer::with_scheduled_pod("web").await;
    let secret = [("authorization", "Bearer secret"), ("x-kept", "yes"), ("connection", "x-gone"), ("x-gone", "x")];
    let response = api.send("PATCH", &format!("{PODS}/web:80/proxy/a//b%2Fc/?d=e"), &secret, b"body".to_vec()).await;
    assert_eq!(response.status.as_u16(), 203, "{}", response.text);
    let head = response.text.to_ascii_lowercase();
    assert!(head.starts_with("patch /a//b%2fc/?d=e http/1.1\r\n"), "{head}");
    assert!(head.contains("host: web:80\r\n") && head.contains("x-kept: yes\r\n"), "{head}");
    assert!(!head.contains("secret") && !head.contains("x-gone"), "{head}");

    let moved = api.get(&format!("{PODS}/web/proxy?a=b")).await;
    let place = format!("{PODS}/web/proxy/?a=b");
    assert_eq!(
        (moved.status, moved.headers["location"].to_str().ok()),
        (StatusCode::MOVED_PERMANENTLY, Some(place.as_str()))
    );
    for (path, code, message) in [
        ("web:9/proxy/", 503, "connection refused"),
        ("nothing/proxy/", 404, "not found"),
        ("a:b:c:d/proxy/", 400, "invalid pods request"),
    ] {
        let rejected = api.get(&format!("{PODS}/{path}")).await;
        assert_eq!(rejected.status.as_u16(), code, "{path}: {}", rejected.text);
        assert!(
            rejected.text.contains(message) && !rejected.headers.contains_key("retry-after"),
            "{path}: {}",
            rejected.text
        );
    }

    let response = api.get(&format!("{PODS}/https:web:443/proxy/secure")).await;
    assert!(response.text.starts_with("GET /secure HTTP/1.1"), "{}", response.text);

    const SERVICES: &str = "/api/v1/namespaces/default/services";
    let service = json!({"metadata": {"name": "s"}, "spec": {"selector": {"app": "web"}, "ports": [{"name": "http", "port": 8000}]}});
    assert_eq!(api.post(SERVICES, service).await.status, StatusCode::CREATED);
    let none = api.get(&format!("{SERVICES}/s/proxy/")).await;
    assert_eq!(none.status.as_u16(), 503, "{}", none.text);
    assert!(none.text.contains("no endpoints available for service"), "{}", none.text);
    let slice = json!({
        "metadata": {"name": "s-1", "labels": {"kubernetes.io/service-name": "s"}},
        "addressType": "IPv4",
        "ports": [{"name": "http", "port": 80, "protocol": "TCP"}],
        "endpoints": [{"addresses": ["10.0.0.9"], "conditions": {"ready": true},
            "targetRef": {"kind": "Pod", "name": "web", "namespace": "default"}}],
    });
    let created = api.post("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices", slice).await;
    assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
    for name in ["s", "s:http", "s:8000", "http:s:8000"] {
        let response = api.get(&format!("{SERVICES}/{name}/proxy/page")).await;
        assert_eq!(response.status.as_u16(), 203, "{name}: {}", response.text);
        assert!(response.text.starts_with("GET /page HTTP/1.1"), "{name}: {}", response.text);
    }
    assert_eq!(api.get(&format!("{SERVICES}/s:81/proxy/")).await.status.as_u16(), 503);
}
