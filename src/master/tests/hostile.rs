//! A hostile node lies in its join, and in every gRPC call other than its session. The simulation's drill
//! `hostile-nodes` covers the session and the Kubernetes API.
//!
//! **Invariant:** no message of that node is built with `..`, so a new field does not compile until it has a lie.

use std::sync::Arc;

use control::admission::node_restriction::WIREGUARD_KEY;
use control::auth::authorizer::MASTERS_GROUP;
use http::Method;
use prost::Message as _;
use rpc::AuthenticatedCertIdentity;
use rpc::pb::cluster_client::ClusterClient;
use rpc::pb::network_client::NetworkClient;
use rpc::pb::node_session_client::NodeSessionClient;
use rpc::pki::CertifiedKeyPem;
use serde_json::{Value, json};
use tonic::Code;
use tonic::transport::Channel;

use super::quota::HeartbeatSession;
use super::*;

/// The name of the master, which has no Node.
const MASTER: &str = "master";
const HEALTHY: &str = "healthy";
const HOSTILE: &str = "hostile";
/// An additional address in the master's API certificate.
const API_ADDRESS: &str = "198.51.100.1";
/// The methods that a node may call. Each needs its lies here or in the simulation.
const NODE_METHODS: [&str; 10] = [
    "Cluster/Issuers",
    "Cluster/Join",
    "Cluster/CheckPeerPort",
    "Cluster/Leave",
    "Network/Follow",
    "Network/Check",
    "NodeSession/Session",
    "NodeSession/Stream",
    "NodeSession/RenewCertificate",
    "NodeSession/IssueServingCertificate",
];

/// A node that has joined.
struct Node {
    uid: String,
    tls: Arc<rustls::ClientConfig>,
    channel: Channel,
    request: pb::JoinRequest,
}

/// A master, and two nodes that have joined with one token.
struct Cluster {
    master: RunningTestMaster,
    healthy: Node,
    hostile: Node,
}

async fn connect(master: &RunningTestMaster, config: Arc<rustls::ClientConfig>) -> Channel {
    connect_with_retries(&rpc::client::FailoverClient::new(vec![master.addresses.api.to_string()], config)).await
}

fn bundles(master: &RunningTestMaster) -> rpc::pki::CaBundles {
    PkiDir::new(&master.config.data_dir).bundles().expect("bundles")
}

async fn anonymous_client(master: &RunningTestMaster) -> ClusterClient<Channel> {
    ClusterClient::new(connect(master, tls::api_client(&bundles(master).client, None).expect("a client")).await)
}

/// Returns a key, and a request for an administrator's certificate.
fn forged_signing_request() -> (String, String) {
    rpc::pki::authority::user_signing_request("admin", MASTERS_GROUP).expect("a key")
}

fn assert_names_only(master: &RunningTestMaster, certificate_pem: &str, node: &str) {
    let identity = rpc::pki::inspect::identity_of_pem(certificate_pem, &bundles(master)).expect("a certificate");
    assert!(matches!(&identity, Some(AuthenticatedCertIdentity::Node { name, .. }) if name == node), "{identity:?}");
}

/// Joins with every lie that the master ignores, and checks that they gain nothing.
async fn join_node(master: &RunningTestMaster, token: &rpc::token::JoinToken, name: &str) -> Node {
    let (key_pem, csr) = forged_signing_request();
    let request = pb::JoinRequest {
        token_id: token.id.clone(),
        token_secret: token.secret.clone(),
        master: false,
        node: true,
        name: name.into(),
        peer_address: master.addresses.peer.to_string(),
        api_address: master.addresses.api.to_string(),
        peer_csr_pem: csr.clone(),
        api_csr_pem: csr.clone(),
        node_csr_pem: csr,
        version: "999.0.0".into(),
        member_name: MASTER.into(),
        nonce: name.into(),
        replaces: MASTER.into(),
        epoch: master.config.epoch,
        tunnel_probe_address: master.addresses.peer.to_string(),
        instance_identity: "forged".into(),
        wire_version: u32::MAX,
        wire_needs: 0,
        master_outer_address: "203.0.113.1".into(),
    };
    let response = anonymous_client(master).await.join(request.clone()).await.expect("joined").into_inner();

    let keys = [&response.master_secrets, &response.previous_secrets, &response.data_keys];
    assert!(keys.iter().all(|keys| keys.is_empty()));
    assert_eq!((response.member_id, &*response.peer_certificate_pem, &*response.api_certificate_pem), (0, "", ""));
    assert_names_only(master, &response.node_certificate_pem, name);

    let credential = CertifiedKeyPem { certificate_pem: response.node_certificate_pem, key_pem };
    let certificate = tls::ReloadableCertificate::new(&credential, "node").expect("a pair");
    let tls = tls::api_client(&bundles(master).client, Some(&certificate)).expect("a client");
    Node { uid: response.node_uid, channel: connect(master, tls.clone()).await, tls, request }
}

impl Cluster {
    async fn start() -> Self {
        let configure = |config: &mut Config| {
            config.name = MASTER.into();
            config.api_names = vec![API_ADDRESS.into()];
        };
        let master = start_first_master_with(configure).await;
        let started = async {
            while !crate::config::BootstrapFile::load(&master.config.data_dir).expect("readable").started
                || master.get("/api/v1/namespaces/default").await != StatusCode::OK
            {
                master.wait_for_leader().await;
            }
        };
        tokio::time::timeout(TIMEOUT, started).await.expect("the cluster is created in time");

        let options = pb::CreateTokenRequest { node: true, ..Default::default() };
        let created = master.cluster_client().await.create_token(options).await.expect("a token").into_inner();
        let token = rpc::token::JoinToken::parse(&created.token).expect("valid");
        let healthy = join_node(&master, &token, HEALTHY).await;
        let hostile = join_node(&master, &token, HOSTILE).await;
        Self { master, healthy, hostile }
    }

    async fn read(&self, path: &str) -> Value {
        let (status, object) = self.master.api().await.send(Method::GET, path, Value::Null).await;
        assert_eq!(status, StatusCode::OK, "{path}");
        object
    }

    /// Sets a field of a Node, or of its `subresource`, in spite of conflicts with the controllers.
    async fn update_node(&self, name: &str, subresource: &str, field: &[&str], value: Value) {
        let path = format!("/api/v1/nodes/{name}{subresource}");
        loop {
            let mut node = self.read(&path).await;
            objects::meta::set(&mut node, field, value.clone());
            let (status, response) = self.master.api().await.send(Method::PUT, &path, node).await;
            if status != StatusCode::CONFLICT {
                return assert_eq!(status, StatusCode::OK, "{response}");
            }
        }
    }

    /// Returns what no lie may change: the members, the proposed address, and each Node's identity and key.
    async fn snapshot(&self) -> String {
        let members = self.master.wait_for_leader().await.members;
        let members = Vec::from_iter(members.into_iter().map(|status| status.member));
        let mut nodes = Vec::new();
        for node in self.read("/api/v1/nodes").await["items"].as_array().expect("a list") {
            let metadata = &node["metadata"];
            let key = &metadata["annotations"][WIREGUARD_KEY];
            nodes.push(json!([metadata["uid"], metadata["labels"], key, node["status"]["addresses"]]).to_string());
        }
        format!("{members:?} {:?} {nodes:?}", *self.master.config.proposed_address.borrow())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hostile_node_gains_no_name_role_or_address_in_its_join() {
    type Lie = fn(&mut pb::JoinRequest);
    let cluster = Cluster::start().await;
    let before = cluster.snapshot().await;
    let mut client = anonymous_client(&cluster.master).await;
    let with = |lie: Lie| {
        let mut request = cluster.hostile.request.clone();
        request.name = "second".into();
        lie(&mut request);
        request
    };

    let joins: [(Lie, Code); 12] = [
        (|join| join.token_id = "forged".into(), Code::PermissionDenied),
        (|join| join.token_secret.clear(), Code::PermissionDenied),
        (|join| join.master = true, Code::PermissionDenied),
        (|join| join.node = false, Code::InvalidArgument),
        (|join| join.name = MASTER.into(), Code::AlreadyExists),
        (|join| join.name = HEALTHY.into(), Code::AlreadyExists),
        (|join| join.name = HEALTHY.to_uppercase(), Code::InvalidArgument),
        (|join| join.name = format!("second/../{HEALTHY}"), Code::InvalidArgument),
        (|join| join.node_csr_pem = "forged".into(), Code::InvalidArgument),
        (|join| join.version = "1\nforged log line".into(), Code::InvalidArgument),
        (|join| join.epoch = u64::MAX, Code::FailedPrecondition),
        (|join| join.wire_needs = u32::MAX, Code::FailedPrecondition),
    ];
    for (row, (lie, expected)) in joins.into_iter().enumerate() {
        let status = client.join(with(lie)).await.map(drop).expect_err("rejected");
        assert_eq!(status.code(), expected, "join {row}: {status}");
    }

    // They would change the master's address, or make it probe a port.
    let checks: [(Lie, Code); 3] = [
        (|_| {}, Code::FailedPrecondition),
        (|check| check.master_outer_address.clear(), Code::PermissionDenied),
        (|check| check.master = true, Code::PermissionDenied),
    ];
    for (row, (lie, expected)) in checks.into_iter().enumerate() {
        let status = client.check_peer_port(with(lie)).await.map(drop).expect_err("rejected");
        assert_eq!(status.code(), expected, "check {row}: {status}");
    }

    let issuers = pb::IssuersRequest { token_id: cluster.hostile.request.token_id.clone(), pin: "forged".into() };
    assert!(!client.issuers(issuers).await.expect("public").into_inner().token_known);
    assert_eq!(cluster.snapshot().await, before);
    cluster.master.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hostile_node_gains_nothing_in_any_call_with_its_certificate() {
    let cluster = Cluster::start().await;
    let key = "k".repeat(44);
    let addresses = json!([{"type": "InternalIP", "address": "192.0.2.1"}]);
    cluster.update_node(HEALTHY, "/status", &["status", "addresses"], addresses).await;
    cluster.update_node(HEALTHY, "", &["metadata", "annotations", WIREGUARD_KEY], json!(key)).await;
    let before = cluster.snapshot().await;

    call_other_methods(&cluster).await;
    remove_others(&cluster).await;
    report_as_proxy(&cluster, key).await;
    let renewal = pb::RenewRequest { csr_pem: forged_signing_request().1 };
    let renewed = NodeSessionClient::new(cluster.hostile.channel.clone()).renew_certificate(renewal).await;
    assert_names_only(&cluster.master, &renewed.expect("renewed").into_inner().certificate_pem, HOSTILE);
    assert_eq!(cluster.snapshot().await, before);

    open_streams(&cluster).await;
    cluster.master.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hostile_node_gets_a_serving_certificate_only_for_an_address_of_its_own() {
    let cluster = Cluster::start().await;
    let bundles = bundles(&cluster.master);
    let report = async |name: &str, address: &str| {
        let addresses = json!([{"type": "InternalIP", "address": address}]);
        cluster.update_node(name, "/status", &["status", "addresses"], addresses).await;
    };
    let issue = async |channel: &Channel, address: &str| {
        let csr_pem = forged_signing_request().1;
        let request = pb::ServingCertificateRequest { csr_pem, addresses: vec![address.into()] };
        let response = NodeSessionClient::new(channel.clone()).issue_serving_certificate(request).await;
        response.map(|response| response.into_inner().certificate_pem).map_err(|status| status.code())
    };

    report(HEALTHY, "192.0.2.1").await;
    for claimed in ["192.0.2.1", "127.0.0.1", "10.96.0.1", API_ADDRESS] {
        report(HOSTILE, claimed).await;
        assert_eq!(issue(&cluster.hostile.channel, claimed).await, Err(Code::FailedPrecondition), "{claimed}");
    }

    // The certificate names only the address, identifies no client, and verifies with no kubeconfig's CA.
    report(HOSTILE, "192.0.2.2").await;
    let pem = issue(&cluster.hostile.channel, "192.0.2.2").await.expect("issued");
    assert_eq!(rpc::pki::inspect::server_names(&pem, "it").expect("a certificate"), ["192.0.2.2"]);
    assert_eq!(rpc::pki::inspect::identity_of_pem(&pem, &bundles).expect("a certificate"), None);
    let is_signed_by = |ca: &str| !rpc::pki::summarize(&pem, ca, "it").expect("a certificate").issuer.is_empty();
    assert!(is_signed_by(&bundles.node));
    assert!(!is_signed_by(&bundles.client));

    // Only the node on the master's own machine gets the master's address.
    let credential = PkiDir::new(&cluster.master.config.data_dir).credential(rpc::pki::files::NODE).expect("a node");
    let certificate = tls::ReloadableCertificate::new(&credential, "node").expect("a pair");
    let local = connect(&cluster.master, tls::api_client(&bundles.client, Some(&certificate)).expect("a client")).await;
    report("node-1", API_ADDRESS).await;
    issue(&local, API_ADDRESS).await.expect("issued");
    cluster.master.stop().await;
}

/// Returns all methods of hactl's protocol, as `Service/Method`.
fn all_methods() -> Vec<String> {
    let mut methods = Vec::new();
    for file in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../proto/hactl/v1")).expect("a folder") {
        let text = std::fs::read_to_string(file.expect("a file").path()).expect("text");
        let mut service = "";
        for line in text.lines() {
            match Vec::from_iter(line.trim().split([' ', '(']))[..] {
                ["service", name, ..] => service = name,
                ["rpc", name, ..] => methods.push(format!("{service}/{name}")),
                _ => {}
            }
        }
    }
    methods
}

async fn call_other_methods(cluster: &Cluster) {
    let (own, others): (Vec<_>, Vec<_>) =
        all_methods().into_iter().partition(|method| NODE_METHODS.contains(&method.as_str()));
    assert_eq!(own.len(), NODE_METHODS.len());

    let mut sender = cluster.master.connect_http2(cluster.hostile.tls.clone()).await;
    for method in others {
        let request = Request::post(format!("https://kubernetes/hactl.v1.{method}"))
            .header("content-type", "application/grpc")
            .body(axum::body::Body::empty());
        let response = sender.send_request(request.expect("a request")).await.expect("a response");
        let code = tonic::Status::from_header_map(response.headers()).map(|status| status.code());
        // The services of masters and of cloud providers are not on this port.
        assert!(matches!(code, Some(Code::PermissionDenied | Code::Unimplemented)), "{method}: {code:?}");
    }
}

async fn remove_others(cluster: &Cluster) {
    let mut client = ClusterClient::new(cluster.hostile.channel.clone());
    for (member_id, node) in [(0, HEALTHY), (1, ""), (1, HOSTILE)] {
        let status = client.leave(pb::LeaveRequest { member_id, node: node.into() }).await.expect_err("rejected");
        assert_eq!(status.code(), Code::PermissionDenied, "{member_id} {node}");
    }
}

async fn report_as_proxy(cluster: &Cluster, wireguard_key: String) {
    let flow = pb::Flow {
        namespace: "default".into(),
        service: "kubernetes".into(),
        pod: HEALTHY.into(),
        connections: u64::MAX,
        received_bytes: u64::MAX,
        sent_bytes: u64::MAX,
        requests: u64::MAX,
        latency_us: u64::MAX,
        errors: u64::MAX,
    };
    let report = |reason: &str| pb::ProxyReport {
        resume: Some(pb::FeedPosition { epoch: cluster.master.config.epoch, revision: u64::MAX, digest: u64::MAX }),
        wanted: u64::MAX,
        traffic: Some(pb::Traffic { window_ms: 0, flows: vec![flow.clone()], lacks_bytes: true }),
        problem: Some(pb::ProxyWarning {
            about: format!("node/{HEALTHY}"),
            reason: reason.into(),
            message: "forged".into(),
        }),
        wireguard_key: wireguard_key.clone(),
        bucket_digests: vec![u64::MAX; 1024],
    };
    // The first report only resumes the feed. The Event of the last shows that the second has been handled.
    let reports = futures::stream::iter(["First", "Second", "Last"].map(report));
    let reports = futures::StreamExt::chain(reports, futures::stream::pending());
    let _feed = NetworkClient::new(cluster.hostile.channel.clone()).follow(reports).await.expect("a feed");

    let recorded = async {
        loop {
            let events = cluster.read("/api/v1/events?fieldSelector=reason%3DLast").await;
            if let Some(name) = events["items"][0]["involvedObject"]["name"].as_str() {
                return name.to_owned();
            }
        }
    };
    assert_eq!(tokio::time::timeout(TIMEOUT, recorded).await.expect("an Event in time"), HOSTILE);
}

/// Each node asks for the other's probe report. The hostile one may respond only to the request for its own.
async fn open_streams(cluster: &Cluster) {
    let Cluster { healthy, hostile, .. } = cluster;
    let report = pb::ProbeReport { attached_seconds: u64::MAX, secondary: None };
    for (caller, peer, name, expected) in
        [(hostile, healthy, HEALTHY, Err(Code::NotFound)), (healthy, hostile, HOSTILE, Ok(()))]
    {
        let mut session = HeartbeatSession::open_as(peer.channel.clone(), name, peer.uid.clone()).await;
        let check = pb::CheckRequest { peer: name.into(), live_masters: true, clock_offset_ms: i64::MIN };
        let mut client = NetworkClient::new(caller.channel.clone());
        let checking = tokio::spawn(async move { client.check(check).await.expect("a response").into_inner() });

        let mut frames = tonic::Request::new(futures::stream::iter([forged_frame(&report)]));
        let id = tokio::time::timeout(TIMEOUT, requested_stream(&mut session)).await.expect("a request in time");
        frames.metadata_mut().insert("hactl-stream", id.parse().expect("an ID"));
        let opened = NodeSessionClient::new(hostile.channel.clone()).stream(frames).await;
        assert_eq!(opened.as_ref().map(drop).map_err(tonic::Status::code), expected, "the stream of {name}");
        if opened.is_err() {
            checking.abort();
            continue;
        }

        let response = checking.await.expect("no panic");
        assert_eq!(response.peer.as_ref(), Some(&report));
        assert!(response.time_ms.abs_diff(unix_now() * 1000) < 60_000, "a node's clock has moved the master's");
    }
}

async fn requested_stream(session: &mut HeartbeatSession) -> String {
    loop {
        let message = session.down.message().await.expect("open").expect("open").message;
        if let Some(pb::master_message::Message::Stream(request)) = message {
            return request.id;
        }
    }
}

/// Returns a probe report that also has the fields of all other frames, and asks for a stream to the healthy node.
fn forged_frame(report: &pb::ProbeReport) -> pb::StreamFrame {
    let open = pb::StreamOpen {
        node: HEALTHY.into(),
        user: "admin".into(),
        groups: vec![MASTERS_GROUP.into()],
        namespace: "default".into(),
        pod: HEALTHY.into(),
        uid: HEALTHY.into(),
        container: HEALTHY.into(),
        logs: None,
        exec: Some(pb::ExecOptions { command: vec!["sh".into()], stdio: None }),
        attach: None,
        connect: None,
        itself: None,
        probe_report: false,
        machine: None,
    };
    let failure =
        pb::machine_response::Result::Failure(pb::MachineFailure { kind: u32::MAX, message: "forged".into() });
    pb::StreamFrame {
        open: Some(open),
        data: report.encode_to_vec().into(),
        error: Some(pb::StreamError { code: u32::MAX, message: "forged".into(), reason: "Forged".into() }),
        channel: u32::MAX,
        eof: true,
        started: true,
        exit_code: Some(i32::MIN),
        size: Some(pb::TerminalSize { width: u32::MAX, height: u32::MAX }),
        machine: Some(Box::new(pb::MachineResponse { result: Some(failure) })),
        credit: u32::MAX,
    }
}
