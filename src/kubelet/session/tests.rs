//! Tests a whole kubelet on the hollow runtime against fake masters that only send assignments and receive writes.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use rpc::pb::master_message::Message as Down;
use rpc::pb::node_message::Message as Up;
use rpc::pb::node_session_server::{NodeSession, NodeSessionServer};
use rpc::pb::{self, write::Write as W};
use rpc::pki::{
    ApiServerSubject, CertificateAuthorities, CertificateLifetimes, CertifiedKeyPem, NodeSubject, PkiDir, files,
    signing_request, unix_now,
};
use rpc::tls;
use serde_json::json;
use tokio::sync::mpsc;
use tokio_rustls::TlsAcceptor;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use super::exchange::{InflightRequests, join_parts};
use crate::Config;
use crate::client::outbox::Outbox;
use crate::runtime::RuntimeService;
use crate::runtime::hollow::HollowRuntime;

const CERTIFICATE_TTL: Duration = Duration::from_secs(3600);

type MasterMessageSender = mpsc::Sender<Result<pb::MasterMessage, Status>>;

/// A session, message or stream that a fake master received from a kubelet.
#[allow(clippy::large_enum_variant, reason = "a test passes few of them")]
enum ReceivedMessage {
    Session(MasterMessageSender),
    Up(Up),
    /// The kubelet has closed its direction of the session.
    Closed,
    Stream(String, Vec<pb::StreamFrame>),
}

struct FakeService(mpsc::Sender<ReceivedMessage>);

#[tonic::async_trait]
impl NodeSession for FakeService {
    type SessionStream = ReceiverStream<Result<pb::MasterMessage, Status>>;

    async fn session(
        &self,
        request: Request<Streaming<pb::NodeMessage>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let (down, stream) = mpsc::channel(16);
        let event = self.0.clone();
        let mut up = request.into_inner();
        tokio::spawn(async move {
            let _ = event.send(ReceivedMessage::Session(down)).await;
            while let Ok(Some(message)) = up.message().await {
                if let Some(message) = message.message
                    && event.send(ReceivedMessage::Up(message)).await.is_err()
                {
                    return;
                }
            }
            let _ = event.send(ReceivedMessage::Closed).await;
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    type StreamStream = ReceiverStream<Result<pb::StreamFrame, Status>>;

    async fn stream(
        &self,
        request: Request<Streaming<pb::StreamFrame>>,
    ) -> Result<Response<Self::StreamStream>, Status> {
        let id = request.metadata().get("hactl-stream").and_then(|id| id.to_str().ok()).unwrap_or_default().to_owned();
        let mut incoming = request.into_inner();
        let mut frames = Vec::new();
        while let Some(frame) = incoming.message().await? {
            let last = frame.eof;
            frames.push(frame);
            if last {
                break;
            }
        }
        let _ = self.0.send(ReceivedMessage::Stream(id, frames)).await;
        Ok(Response::new(ReceiverStream::new(mpsc::channel(1).1)))
    }

    async fn renew_certificate(&self, _: Request<pb::RenewRequest>) -> Result<Response<pb::RenewResponse>, Status> {
        Err(Status::unimplemented("not supported by the fake master"))
    }

    async fn issue_serving_certificate(
        &self,
        _: Request<pb::ServingCertificateRequest>,
    ) -> Result<Response<pb::ServingCertificateResponse>, Status> {
        Err(Status::unimplemented("not supported by the fake master"))
    }
}

/// A fake master: its address, the events it receives, and its server task.
struct FakeMaster {
    address: String,
    events: mpsc::Receiver<ReceivedMessage>,
    task: tokio::task::JoinHandle<()>,
}

fn signed(sign: impl FnOnce(&str) -> Result<String, rpc::pki::PkiError>) -> CertifiedKeyPem {
    let (key_pem, csr_pem) = signing_request().expect("a request");
    CertifiedKeyPem { certificate_pem: sign(&csr_pem).expect("a certificate"), key_pem }
}

async fn master(issuers: &CertificateAuthorities) -> FakeMaster {
    let name = ApiServerSubject { member: 1, hosts: vec!["127.0.0.1".into()], shared_ips: Vec::new() };
    let credential = signed(|csr| issuers.issue_api(csr, &name, CERTIFICATE_TTL, unix_now()));
    let certificate = tls::ReloadableCertificate::new(&credential, "api").expect("a pair");
    let acceptor =
        TlsAcceptor::from(tls::api_server(&certificate, &issuers.bundles(), CERTIFICATE_TTL).expect("a server"));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let incoming = futures::stream::unfold((listener, acceptor), |(listener, acceptor)| async move {
        let (stream, _) = listener.accept().await.ok()?;
        Some((acceptor.accept(stream).await, (listener, acceptor)))
    });
    let (sender, event) = mpsc::channel(64);
    let server = tonic::transport::Server::builder().add_service(NodeSessionServer::new(FakeService(sender)));
    let task = tokio::spawn(async move { drop(server.serve_with_incoming(incoming).await) });
    FakeMaster { address, events: event, task }
}

impl FakeMaster {
    async fn until<T>(&mut self, what: &str, mut predicate: impl FnMut(ReceivedMessage) -> Option<T>) -> T {
        let search = async {
            loop {
                let event = self.events.recv().await.expect("the fake master is running");
                if let Some(found) = predicate(event) {
                    return found;
                }
            }
        };
        tokio::time::timeout(Duration::from_secs(30), search).await.unwrap_or_else(|_| panic!("never saw {what}"))
    }

    /// Accepts the next session, and returns its Hello.
    async fn welcome(&mut self) -> (MasterMessageSender, pb::Hello) {
        let down = self
            .until("a session", |event| match event {
                ReceivedMessage::Session(down) => Some(down),
                _ => None,
            })
            .await;
        let hello = self
            .until("a Hello", |event| match event {
                ReceivedMessage::Up(Up::Hello(hello)) => Some(hello),
                _ => None,
            })
            .await;
        let welcome =
            pb::Welcome { epoch: 1, cluster_id: "c".into(), wire_version: rpc::version::WIRE, ..Default::default() };
        send(&down, Down::Welcome(welcome)).await;
        (down, hello)
    }

    /// Returns the ID of the first matching write without responding to it. Acknowledges all earlier writes.
    async fn write(&mut self, down: &MasterMessageSender, what: &str, predicate: impl Fn(&W) -> bool) -> u64 {
        loop {
            let (id, write) = self
                .until(what, |event| match event {
                    ReceivedMessage::Up(Up::Write(pb::Write { id, write: Some(write) })) => Some((id, write)),
                    _ => None,
                })
                .await;
            if predicate(&write) {
                return id;
            }
            send(down, Down::WriteResult(pb::WriteResult { id, code: 200, message: String::new() })).await;
        }
    }
}

async fn send(down: &MasterMessageSender, message: Down) {
    down.send(Ok(pb::MasterMessage { message: Some(message) })).await.expect("the node listens");
}

fn assignment(revision: u64) -> pb::Assignment {
    let pod = json!({ "metadata": { "name": "web", "namespace": "default", "uid": "u1" },
        "spec": { "containers": [{ "name": "web", "image": "hactl.local/sample:1" }] } });
    let name =
        pb::ObjectName { resource: "pods".into(), namespace: "default".into(), name: "web".into(), uid: "u1".into() };
    let object = pb::AssignedObject {
        name: Some(name),
        revision: 5,
        json: pod.to_string().into(),
        node_fit: None,
        proof: String::new(),
    };
    pb::Assignment {
        epoch: 1,
        revision,
        revision_proof: format!("proof of {revision}"),
        full: true,
        objects: vec![object],
        pod_cidr: "198.18.255.0/28".into(),
        ..Default::default()
    }
}

#[test]
fn the_parts_of_an_assignment_are_applied_together() {
    let mut received = pb::Assignment::default();
    assert_eq!(join_parts(&mut received, pb::Assignment { is_partial: true, ..assignment(1) }), None);
    let whole = join_parts(&mut received, assignment(1)).expect("the last part");
    assert_eq!((whole.full, whole.objects.len()), (true, 2));
    assert_eq!(join_parts(&mut received, assignment(2)), Some(assignment(2)));
}

fn config(dir: &Path, issuers: &CertificateAuthorities, masters: Vec<String>) -> Config {
    let name = NodeSubject { cluster_id: "c".into(), name: "node-1".into(), uid: "n".into() };
    let credential = signed(|csr| issuers.issue_node(csr, &name, CERTIFICATE_TTL, unix_now()));
    let pki = PkiDir::new(dir);
    pki.write_bundles(&issuers.bundles()).expect("written");
    pki.write_credential(files::NODE, &credential).expect("written");
    Config {
        data_dir: dir.to_owned(),
        cluster_id: "c".into(),
        epoch: 1,
        node_name: "node-1".into(),
        node_uid: "n".into(),
        masters,
        ..Config::default()
    }
}

async fn run_on(config: Config, runtime: Arc<HollowRuntime>, stop: CancellationToken) -> Result<(), crate::Error> {
    let host = Arc::new(crate::host::LinuxHost::default());
    let guard = Arc::new(crate::fencing::guard::HollowGuard::start(runtime.clone()));
    crate::run::run_with_certificates(
        config,
        |uplink| crate::KubeletDependencies {
            services: crate::runtime::ContainerRuntimeServices::new(runtime),
            uplink,
            host,
            guard,
            options: crate::Options::default(),
        },
        stop,
    )
    .await
}

fn ready(write: &W) -> bool {
    let W::PodStatus(status) = write else { return false };
    let status: serde_json::Value = serde_json::from_slice(&status.status_json).expect("a status");
    let conditions = status["conditions"].as_array().cloned().unwrap_or_default();
    conditions.iter().any(|c| c["type"] == "Ready" && c["status"] == "True")
}

/// Sends the next queued Node status, and returns its write ID and contents.
fn next(outbox: &Outbox, in_flight: &mut InflightRequests) -> Option<(u64, bytes::Bytes)> {
    let sent = in_flight.begin(outbox.take(&in_flight.blocked_keys)?);
    match sent.write {
        Some(W::NodeStatus(text)) => Some((sent.id, text)),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn retried_write_is_never_sent_after_a_newer_one() {
    let outbox = Outbox::default();
    let mut in_flight = InflightRequests::default();
    let response = |id, code| pb::WriteResult { id, code, message: String::new() };
    outbox.push_node_status("old".into());
    let (id, _) = next(&outbox, &mut in_flight).expect("the old one");
    in_flight.complete(&outbox, &response(id, 503));
    outbox.push_node_status("new".into());
    assert_eq!(next(&outbox, &mut in_flight), None, "the newer write waits for the retry delay too");
    in_flight.wait_for_retry().await;
    let (id, text) = next(&outbox, &mut in_flight).expect("the new one");
    assert_eq!(text, "new");
    in_flight.complete(&outbox, &response(id, 200));
    assert!(in_flight.retry_queue.is_empty() && in_flight.blocked_keys.is_empty());
    assert_eq!(next(&outbox, &mut in_flight), None, "the old one is gone");

    // Without a newer write, the same one is retried, at the latest in the next session.
    outbox.push_node_status("last".into());
    let (id, _) = next(&outbox, &mut in_flight).expect("the last one");
    in_flight.complete(&outbox, &response(id, 429));
    in_flight.requeue_all(&outbox);
    assert_eq!(next(&outbox, &mut in_flight).map(|(_, text)| text), Some("last".into()));
}

#[tokio::test]
async fn a_node_stops_its_pods_for_a_removal_but_not_for_a_revocation() {
    let issuers = CertificateAuthorities::create("c", &CertificateLifetimes::default(), unix_now()).expect("issuers");
    let mut master = master(&issuers).await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = config(dir.path(), &issuers, vec![master.address.clone()]);
    let runtime = Arc::new(HollowRuntime::new("c", "n"));
    let stop = CancellationToken::new();
    let node = tokio::spawn(run_on(config, runtime.clone(), stop.clone()));
    let (down, _) = master.welcome().await;
    send(&down, Down::Assignment(assignment(7))).await;
    master.write(&down, "a ready pod", ready).await;
    let before = runtime.all_running();

    let revoked = || rpc::revocation::revoked("deleted".into());
    down.send(Err(revoked())).await.expect("the node listens");
    let (down, hello) = master.welcome().await;
    assert_eq!(hello.resume.expect("a resumed session").objects.len(), 1);
    assert_eq!(runtime.all_running(), before);

    let mut events = runtime.get_container_events().await.expect("events");
    down.send(Err(rpc::revocation::with_removal(revoked(), Some(1)))).await.expect("the node listens");
    let stopped = async {
        while !runtime.all_running().is_empty() {
            events.next().await.expect("an event");
        }
    };
    tokio::time::timeout(Duration::from_secs(30), stopped).await.expect("the pod stops");

    stop.cancel();
    node.await.expect("ends").expect("ends well");
    let checkpoint = crate::store::checkpoint::CheckpointStore::open(dir.path()).expect("a store").load();
    assert_eq!((checkpoint.revision, checkpoint.objects.len()), (7, 0));
}

#[tokio::test]
async fn node_registers_runs_pods_reports_status_and_fails_over() {
    let issuers = CertificateAuthorities::create("c", &CertificateLifetimes::default(), unix_now()).expect("issuers");
    let mut first = master(&issuers).await;
    let mut second = master(&issuers).await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = config(dir.path(), &issuers, vec![first.address.clone()]);
    let runtime = Arc::new(HollowRuntime::new("c", "n"));
    let stop = CancellationToken::new();
    let node = tokio::spawn(run_on(config, runtime.clone(), stop.clone()));

    let (down, hello) = first.welcome().await;
    assert_eq!((hello.node.as_str(), hello.uid.as_str(), hello.revision), ("node-1", "n", 0));
    let object: serde_json::Value = serde_json::from_slice(&hello.node_json).expect("a node");
    assert_eq!(object["status"]["allocatable"]["pods"], "110");
    let both = vec![first.address.clone(), second.address.clone()];
    send(&down, Down::Masters(pb::Masters { api_addresses: both })).await;
    send(&down, Down::Assignment(assignment(7))).await;
    // Leave the write unacknowledged, so that it must be retried.
    first.write(&down, "a ready pod", ready).await;

    let open = pb::StreamOpen { uid: "u1".into(), container: "web".into(), ..Default::default() };
    send(&down, Down::Stream(pb::StreamRequest { id: "s9".into(), open: Some(open) })).await;
    let (id, frames) = first
        .until("the log", |event| match event {
            ReceivedMessage::Stream(id, frames) => Some((id, frames)),
            _ => None,
        })
        .await;
    assert_eq!(id, "s9");
    assert!(frames.last().is_some_and(|frame| frame.eof && frame.error.is_none()), "{frames:?}");

    let before: Vec<_> = runtime.list_containers(None).await.expect("a list").into_iter().map(|c| c.id).collect();
    first.task.abort();
    drop((first, down));
    let (down, hello) = second.welcome().await;
    assert_eq!(hello.revision, 7);
    let id = second.write(&down, "the status again", ready).await;
    let busy = pb::WriteResult { id, code: 503, message: "no leader".into() };
    send(&down, Down::WriteResult(busy)).await;
    let id = second.write(&down, "the status a third time", ready).await;
    send(&down, Down::WriteResult(pb::WriteResult { id, code: 200, message: String::new() })).await;
    send(&down, Down::Assignment(assignment(7))).await;
    let after: Vec<_> = runtime.list_containers(None).await.expect("a list").into_iter().map(|c| c.id).collect();
    assert_eq!(before, after);

    stop.cancel();
    node.await.expect("ends").expect("ends well");
    let checkpoint = crate::store::checkpoint::CheckpointStore::open(dir.path()).expect("a store").load();
    assert_eq!((checkpoint.revision, checkpoint.objects.len(), checkpoint.masters.len()), (7, 1, 2));
    assert_eq!(runtime.list_containers(None).await.expect("a list").len(), 2, "containers run on");
    second.task.abort();
}

#[tokio::test]
async fn usage_is_reported_to_the_next_master() {
    let issuers = CertificateAuthorities::create("c", &CertificateLifetimes::default(), unix_now()).expect("issuers");
    let mut old = master(&issuers).await;
    let mut new = master(&issuers).await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = config(dir.path(), &issuers, vec![old.address.clone()]);
    let stop = CancellationToken::new();
    let node = tokio::spawn(run_on(config, Arc::new(HollowRuntime::new("c", "n")), stop.clone()));
    let (down, _) = old.welcome().await;
    send(&down, Down::Masters(pb::Masters { api_addresses: vec![new.address.clone()] })).await;
    send(&down, Down::Assignment(assignment(7))).await;
    old.write(&down, "a ready pod", ready).await;
    old.until("the first usage report", |event| match event {
        ReceivedMessage::Up(Up::Usage(usage)) if !usage.pods.is_empty() => Some(()),
        _ => {
            // The node leaves a silent master.
            let masters = Down::Masters(pb::Masters { api_addresses: vec![new.address.clone()] });
            down.try_send(Ok(pb::MasterMessage { message: Some(masters) })).expect("the node listens");
            None
        }
    })
    .await;
    old.task.abort();
    drop((old, down));
    let (down, _) = new.welcome().await;
    let usage = new
        .until("a usage report", |event| match event {
            ReceivedMessage::Up(Up::Usage(usage)) if !usage.pods.is_empty() => Some(usage),
            _ => None,
        })
        .await;
    assert!(usage.window_ms > 0 && usage.node.is_some_and(|node| node.memory_bytes > 0), "{usage:?}");
    let pods: Vec<_> = usage.pods.iter().map(|pod| (pod.namespace.as_str(), pod.name.as_str())).collect();
    assert_eq!(pods, [("default", "web")]);
    drop(down);
    stop.cancel();
    node.await.expect("ends").expect("ends well");
    new.task.abort();
}

#[tokio::test]
async fn a_longer_heartbeat_interval_is_announced_and_does_not_time_the_session_out() {
    let issuers = CertificateAuthorities::create("c", &CertificateLifetimes::default(), unix_now()).expect("issuers");
    let mut master = master(&issuers).await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = config(dir.path(), &issuers, vec![master.address.clone()]);
    let stop = CancellationToken::new();
    let node = tokio::spawn(run_on(config, Arc::new(HollowRuntime::new("c", "n")), stop.clone()));
    let (down, _) = master.welcome().await;
    let started = tokio::time::Instant::now();
    let mut acknowledge_next = async || {
        let heartbeat = master
            .until("a heartbeat", |event| match event {
                ReceivedMessage::Session(_) => panic!("the kubelet has left its session"),
                ReceivedMessage::Up(Up::Heartbeat(heartbeat)) => Some(heartbeat),
                _ => None,
            })
            .await;
        assert!(heartbeat.sequence < 30, "the interval has not reached its limit");
        let ack = pb::HeartbeatAck { sequence: heartbeat.sequence, extra_interval_seconds: 60, ..Default::default() };
        send(&down, Down::HeartbeatAck(ack)).await;
        heartbeat.extra_interval_seconds
    };
    while acknowledge_next().await != rpc::MAX_EXTRA_HEARTBEAT_INTERVAL_SECONDS {}
    assert_eq!(acknowledge_next().await, rpc::MAX_EXTRA_HEARTBEAT_INTERVAL_SECONDS);
    assert!(started.elapsed() >= Duration::from_secs(5), "the kubelet did not skip heartbeats");

    // A master that stops acknowledging is still detected.
    master.welcome().await;
    assert!(started.elapsed() < super::WRITE_RESPONSE_TIMEOUT, "only the unanswered writes have ended the session");
    stop.cancel();
    node.await.expect("no panic").expect("no error");
    master.task.abort();
}

#[tokio::test]
async fn a_session_resumes_and_an_invalid_resume_is_not_applied() {
    let issuers = CertificateAuthorities::create("c", &CertificateLifetimes::default(), unix_now()).expect("issuers");
    let mut master = master(&issuers).await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = config(dir.path(), &issuers, vec![master.address.clone()]);
    let stop = CancellationToken::new();
    let node = tokio::spawn(run_on(config, Arc::new(HollowRuntime::new("c", "n")), stop.clone()));

    let (down, hello) = master.welcome().await;
    assert_eq!(hello.resume, None, "a new process gets every object");
    send(&down, Down::Assignment(assignment(7))).await;
    master.write(&down, "a ready pod", ready).await;
    drop(down);

    // The first pod is only named, in the first of two parts. The status of a second one shows that both were applied.
    let (down, hello) = master.welcome().await;
    assert_eq!((hello.revision, hello.revision_proof.as_str()), (7, "proof of 7"));
    let unchanged = hello.resume.expect("an offer").objects;
    let mut last = assignment(8);
    let pod = &mut last.objects[0];
    let name = pod.name.as_mut().expect("a name");
    assert_eq!(unchanged, [rpc::resume::fingerprint(1, name, 5)]);
    name.name = "new".into();
    name.uid = "u2".into();
    pod.json = String::from_utf8_lossy(&pod.json).replace("web", "new").replace("u1", "u2").into();
    let first = pb::Assignment { unchanged, objects: Vec::new(), is_partial: true, ..assignment(8) };
    send(&down, Down::Assignment(first)).await;
    send(&down, Down::Assignment(last)).await;
    master.write(&down, "the new pod", |write| matches!(write, W::PodStatus(status) if status.uid == "u2")).await;
    drop(down);

    let (down, _) = master.welcome().await;
    send(&down, Down::Assignment(pb::Assignment { unchanged: vec![1], objects: Vec::new(), ..assignment(9) })).await;
    let (_down, hello) = master.welcome().await;
    assert_eq!(hello.resume, None);

    stop.cancel();
    node.await.expect("no panic").expect("no error");
    let checkpoint = crate::store::checkpoint::CheckpointStore::open(dir.path()).expect("a store").load();
    assert_eq!((checkpoint.revision, checkpoint.objects.len()), (8, 2));
    master.task.abort();
}

#[tokio::test]
async fn a_node_follows_a_redirect_only_without_writes_in_flight() {
    let issuers = CertificateAuthorities::create("c", &CertificateLifetimes::default(), unix_now()).expect("issuers");
    let mut old = master(&issuers).await;
    let next = master(&issuers).await;
    let mut target = master(&issuers).await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = config(dir.path(), &issuers, vec![old.address.clone()]);
    let stop = CancellationToken::new();
    let node = tokio::spawn(run_on(config, Arc::new(HollowRuntime::new("c", "n")), stop.clone()));
    let (down, _) = old.welcome().await;
    let api_addresses = [&old, &next, &target].map(|master| master.address.clone()).into();
    send(&down, Down::Masters(pb::Masters { api_addresses })).await;

    let result = |id| Down::WriteResult(pb::WriteResult { id, code: 200, message: String::new() });
    let mut unanswered = Some(old.write(&down, "a write", |_| true).await);
    loop {
        let responses = match old.until("a message", Some).await {
            ReceivedMessage::Closed => break,
            ReceivedMessage::Up(Up::Write(write)) => vec![result(write.id)],
            ReceivedMessage::Up(Up::Heartbeat(pb::Heartbeat { sequence, .. })) => {
                assert!(sequence < 100, "the node has not moved");
                let ack = Down::HeartbeatAck(pb::HeartbeatAck { sequence, ..Default::default() });
                let late = unanswered.take_if(|_| sequence > 5).map(result);
                [ack, Down::Redirect(target.address.clone())].into_iter().chain(late).collect()
            }
            _ => Vec::new(),
        };
        for response in responses {
            // The node may have left already.
            let _ = down.send(Ok(pb::MasterMessage { message: Some(response) })).await;
        }
    }
    assert_eq!(unanswered, None, "the node left before its write had a result");
    drop(down);
    target.welcome().await;

    stop.cancel();
    node.await.expect("no panic").expect("no error");
    [old, next, target].iter().for_each(|master| master.task.abort());
}
