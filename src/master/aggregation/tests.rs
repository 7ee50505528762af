//! Tests of the HTTPS client against a TLS server behind fake node streams, and of the availability of APIServices.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use apiserver::{
    PodLogOptions, PodLogStream, PodRef, PodStream, PodStreamInput, PodStreamOutput, PodStreamRequest, StreamError,
    StreamOpener,
};
use axum::body::Body;
use bytes::Bytes;
use control::aggregation::availability::ApiServiceAvailability;
use control::aggregation::{RemoteApiService, front_proxy_ca};
use control::auth::authorizer::UserIdentity;
use control::backend::{
    BackendError, Flow, ServiceReference, WebhookAddress, WebhookClient, WebhookClientConfig, WebhookRequest,
};
use control::context::{EncryptionError, SecretEncryptor};
use futures::StreamExt;
use hyper_util::rt::TokioIo;
use replica::Replica;
use rpc::pki::{ApiServerSubject, CertificateAuthorities, CertificateLifetimes, CertifiedKeyPem};
use serde_json::{Value, json};
use state::resource::{API_SERVICES, ENDPOINT_SLICES, NAMESPACES, NODES, PODS, SERVICES};
use state::{Command, Resource, StoreTransactionOp};
use tokio::io::AsyncWriteExt;

use super::client::{BackendHttpsClient, MasterWebhookClient};
use super::front_proxy;

const HOUR: Duration = Duration::from_secs(3600);
/// The number of streams after which a [`FakeNode`] opens no more.
const MAX_CONNECTIONS: usize = 1000;

/// An encryptor whose active key has this ID, and which changes nothing.
#[derive(Debug)]
struct FakeEncryptor(&'static str);

impl SecretEncryptor for FakeEncryptor {
    fn encrypt(&self, _: &str, plain: &[u8]) -> Result<Option<(String, Vec<u8>)>, EncryptionError> {
        Ok(Some((self.0.to_owned(), plain.to_vec())))
    }

    fn decrypt(&self, _: &str, _: &str, blob: &[u8]) -> Result<Vec<u8>, EncryptionError> {
        Ok(blob.to_vec())
    }
}

/// A node whose pods run an HTTPS server. The last segment of the path selects the response.
struct FakeNode {
    tls: tokio_rustls::TlsAcceptor,
    connections: AtomicUsize,
    requests: Arc<AtomicUsize>,
}

async fn respond(request: http::Request<hyper::body::Incoming>) -> Result<http::Response<Body>, http::Error> {
    match request.uri().path() {
        "/hang" => std::future::pending().await,
        "/slow" => {
            tokio::time::sleep(Duration::from_secs(6)).await;
            http::Response::builder().body(Body::empty())
        }
        "/redirect" => http::Response::builder().status(307).header("location", "/").body(Body::empty()),
        "/large" => http::Response::builder().body(vec![b'a'; 200].into()),
        _ => http::Response::builder().body(Body::new(request.into_body())),
    }
}

#[async_trait::async_trait]
impl StreamOpener for FakeNode {
    async fn logs(&self, _: &UserIdentity, _: PodRef, _: PodLogOptions) -> Result<PodLogStream, StreamError> {
        Err(StreamError::NotFound("no logs".into()))
    }

    async fn open(&self, _: &UserIdentity, pod: PodRef, request: PodStreamRequest) -> Result<PodStream, StreamError> {
        assert_eq!((pod.name.as_str(), pod.node.as_str()), ("ready", "n1"));
        assert_eq!(request, PodStreamRequest::Connect { port: 8443, tls: false, proxy_request: None });
        if self.connections.fetch_add(1, Ordering::Relaxed) >= MAX_CONNECTIONS {
            return Err(StreamError::Overloaded("too many streams".into()));
        }
        let (near, far) = tokio::io::duplex(1 << 16);
        let accepted = self.tls.accept(far);
        let requests = self.requests.clone();
        let handler = hyper::service::service_fn(move |request| {
            requests.fetch_add(1, Ordering::Relaxed);
            respond(request)
        });
        tokio::spawn(async move {
            let Ok(stream) = accepted.await else { return };
            let server = hyper::server::conn::http1::Builder::new();
            let _ = server.serve_connection(TokioIo::new(stream), handler).await;
        });
        let broken = |error: std::io::Error| StreamError::Internal(error.to_string());
        let (read, write) = tokio::io::split(near);
        let input = futures::sink::unfold(write, move |mut write, input: PodStreamInput| async move {
            if let PodStreamInput::Data(data) = input {
                write.write_all(&data).await.map_err(broken)?;
            }
            Ok::<_, StreamError>(write)
        });
        let output =
            tokio_util::io::ReaderStream::new(read).map(move |data| data.map(PodStreamOutput::Data).map_err(broken));
        Ok(PodStream { input: Box::pin(input), output: output.boxed() })
    }
}

async fn put(replica: &Replica, resource: Resource<'_>, object: Value) {
    let kind = objects::ServedKindSet::builtin().by_resource(resource.group, resource.name).expect("a kind");
    let put = control::object::record::put(kind, &object).expect("an object");
    let outcome = replica.propose(Command { ops: vec![StoreTransactionOp::put(put)], ..Command::default() }).await;
    assert_eq!(outcome.expect("proposed").rejection, None, "{object}");
}

/// Returns a store with the Services `hook` and `other`, each with a ready and an unready pod, and `idle` with no
/// ready pod.
async fn store() -> Replica {
    let replica = replica::memory::start();
    let metadata = |name: &str, uid: &str| json!({"namespace": "n", "name": name, "uid": format!("{uid}-{name}")});
    put(&replica, NAMESPACES, json!({"metadata": {"name": "n", "uid": "n"}})).await;
    put(&replica, NODES, json!({"metadata": {"name": "n1", "uid": "n1"}})).await;
    for name in ["ready", "unready"] {
        put(&replica, PODS, json!({"metadata": metadata(name, "pod"), "spec": {"nodeName": "n1"}})).await;
    }
    let endpoint =
        |pod: &str| json!({"conditions": {"ready": pod == "ready"}, "targetRef": {"kind": "Pod", "name": pod}});
    for (name, pods) in [("hook", ["unready", "ready"]), ("other", ["ready", "unready"]), ("idle", ["unready"; 2])] {
        let spec = json!({"ports": [{"name": "https", "port": 443}]});
        put(&replica, SERVICES, json!({"metadata": metadata(name, "service"), "spec": spec})).await;
        let ports = json!([{"name": "https", "port": 8443}]);
        let mut slice = json!({"metadata": metadata(name, "slice"), "ports": ports, "endpoints": pods.map(endpoint)});
        slice["metadata"]["labels"] = json!({"kubernetes.io/service-name": name});
        put(&replica, ENDPOINT_SLICES, slice).await;
    }
    replica
}

fn service(name: &str, port: u16) -> ServiceReference {
    ServiceReference { namespace: "n".into(), name: name.into(), port }
}

/// Returns a client of a node whose certificate is valid for the Service `hook`, the node, and its CA in PEM.
async fn client_and_node() -> (Arc<BackendHttpsClient>, Arc<FakeNode>, Bytes) {
    let now = rpc::pki::unix_now();
    let cas = CertificateAuthorities::create("c", &CertificateLifetimes::default(), now).expect("CAs");
    let (key_pem, request) = rpc::pki::signing_request().expect("a key");
    let subject = ApiServerSubject { member: 1, hosts: vec!["hook.n.svc".into()], shared_ips: Vec::new() };
    let certificate_pem = cas.issue_api(&request, &subject, HOUR, now).expect("a certificate");
    let tls = rpc::tls::web_server(&CertifiedKeyPem { certificate_pem, key_pem }).expect("a configuration").config;
    let node = Arc::new(FakeNode { tls: tls.into(), connections: AtomicUsize::new(0), requests: Arc::default() });
    let replica = store().await;
    let created = front_proxy::plan(&replica.local_state(), &FakeEncryptor("a"), "a", "", jiff::Timestamp::now());
    replica.propose(created.expect("planned").expect("a command")).await.expect("proposed");
    let client = BackendHttpsClient::new(replica, node.clone(), Arc::new(FakeEncryptor("a")));
    (Arc::new(client), node, cas.bundles().client.into())
}

#[tokio::test]
async fn a_webhook_is_called_on_a_ready_pod_over_a_verified_and_reused_connection() {
    let (client, node, ca) = client_and_node().await;
    let webhooks = MasterWebhookClient::new(tokio::runtime::Handle::current());
    webhooks.attach(&client);
    let call = async |name: &str, path: &str, ca_bundle: &Bytes, timeout| {
        let address = WebhookAddress::Service { service: service(name, 443), path: path.into() };
        let config = &WebhookClientConfig { address, ca_bundle: ca_bundle.clone() };
        let flow = &Flow::of_control_plane("a", "pods");
        webhooks.post(WebhookRequest { config, flow, body: "{}".into(), timeout, max_response_bytes: 100 }).await
    };
    const CALLS: usize = 10;
    for _ in 0..CALLS {
        assert_eq!(call("hook", "", &ca, HOUR).await, Ok("{}".into()));
    }
    assert!(node.connections.load(Ordering::Relaxed) < CALLS);
    let foreign = CertificateAuthorities::create("d", &CertificateLifetimes::default(), rpc::pki::unix_now());
    let foreign = Bytes::from(foreign.expect("CAs").bundles().client);
    let garbage = Bytes::from("garbage");
    for (name, path, ca, error) in [
        ("hook", "/redirect", &ca, "status code 307"),
        ("hook", "/large", &ca, "larger than the limit of 100 bytes"),
        ("hook", "", &foreign, "invalid peer certificate"),
        ("hook", "", &garbage, "unable to load root certificates"),
        ("other", "", &ca, "invalid peer certificate"),
        ("idle", "", &ca, "no endpoints available for service \"idle\""),
        ("none", "", &ca, "service \"none\" not found"),
    ] {
        let reported = call(name, path, ca, HOUR).await.expect_err(error).to_string();
        assert!(reported.contains(error), "{name}{path}: {reported}");
    }
    assert_eq!(call("hook", "/hang", &ca, Duration::from_millis(10)).await, Err(BackendError::Timeout));
}

#[tokio::test(start_paused = true)]
async fn a_backlog_delays_no_other_flow_and_is_not_a_failure_of_the_webhook() {
    let (client, node, ca_bundle) = client_and_node().await;
    let webhooks = MasterWebhookClient::new(tokio::runtime::Handle::current());
    webhooks.attach(&client);
    let call = async |namespace: &str, path: &str| {
        let address = WebhookAddress::Service { service: service("hook", 443), path: path.into() };
        let config = &WebhookClientConfig { address, ca_bundle: ca_bundle.clone() };
        let flow = &Flow::of_control_plane(namespace, "pods");
        let timeout = Duration::from_secs(10);
        let started = tokio::time::Instant::now();
        webhooks.post(WebhookRequest { config, flow, body: Bytes::new(), timeout, max_response_bytes: 100 }).await?;
        Ok::<_, BackendError>(started.elapsed().as_secs())
    };

    let mut backlog = std::pin::pin!(futures::future::join_all((0..100).map(|_| call("tenant", "/slow"))));
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut backlog).await.is_err());
    assert_eq!(call("tenant", "/another-webhook").await, Ok(0));
    assert_eq!(call("other", "/slow").await, Ok(6));
    let results = backlog.await;
    assert!(results.iter().all(|result| matches!(result, Ok(_) | Err(BackendError::Overloaded))), "{results:?}");
    assert!(results.contains(&Ok(12)) && results.contains(&Err(BackendError::Overloaded)), "{results:?}");

    // There are more calls than idle connections, and the node opens no new one.
    node.connections.store(MAX_CONNECTIONS, Ordering::Relaxed);
    let results = futures::future::join_all((0..20).map(|_| call("tenant", "/slow"))).await;
    assert!(results.contains(&Err(BackendError::Overloaded)), "{results:?}");
}

/// The nodes `n1` and `n2`. Nothing arrives from `n2` while it is cut.
struct TwoNodes {
    server: Arc<FakeNode>,
    is_cut: Arc<AtomicBool>,
    /// Whether new connections to both nodes take a second.
    is_slow: AtomicBool,
}

#[async_trait::async_trait]
impl StreamOpener for TwoNodes {
    async fn logs(&self, _: &UserIdentity, _: PodRef, _: PodLogOptions) -> Result<PodLogStream, StreamError> {
        Err(StreamError::NotFound("no logs".into()))
    }

    async fn open(
        &self,
        user: &UserIdentity,
        pod: PodRef,
        request: PodStreamRequest,
    ) -> Result<PodStream, StreamError> {
        if self.is_slow.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        let served = PodRef { name: "ready".into(), node: "n1".into(), ..PodRef::default() };
        let PodStream { input, output } = self.server.open(user, served, request).await?;
        let is_cut = self.is_cut.clone();
        let output = output.filter(move |_| std::future::ready(pod.node == "n1" || !is_cut.load(Ordering::Relaxed)));
        Ok(PodStream { input, output: output.boxed() })
    }
}

#[tokio::test(start_paused = true)]
async fn a_webhook_call_is_repeated_within_a_second_if_its_node_is_dead_but_not_if_it_is_slow() {
    let replica = store().await;
    put(&replica, NODES, json!({"metadata": {"name": "n2", "uid": "n2"}})).await;
    let pod = json!({"metadata": {"namespace": "n", "name": "far", "uid": "far"}, "spec": {"nodeName": "n2"}});
    put(&replica, PODS, pod).await;
    let endpoints = ["ready", "far"].map(|pod| json!({"targetRef": {"kind": "Pod", "name": pod}}));
    let labels = json!({"kubernetes.io/service-name": "hook"});
    let metadata = json!({"namespace": "n", "name": "hook", "uid": "slice-hook", "labels": labels});
    let slice = json!({"metadata": metadata, "ports": [{"name": "https", "port": 8443}], "endpoints": endpoints});
    put(&replica, ENDPOINT_SLICES, slice).await;

    let (_, server, ca_bundle) = client_and_node().await;
    let nodes = Arc::new(TwoNodes { server, is_cut: Arc::default(), is_slow: false.into() });
    let client = Arc::new(BackendHttpsClient::new(replica, nodes.clone(), Arc::new(FakeEncryptor("a"))));
    let webhooks = MasterWebhookClient::new(tokio::runtime::Handle::current());
    webhooks.attach(&client);
    let call = async |path: &str| {
        let address = WebhookAddress::Service { service: service("hook", 443), path: path.into() };
        let config = &WebhookClientConfig { address, ca_bundle: ca_bundle.clone() };
        let flow = &Flow::of_control_plane("a", "pods");
        let timeout = Duration::from_secs(10);
        let request = WebhookRequest { config, flow, body: Bytes::new(), timeout, max_response_bytes: 100 };
        webhooks.post(request).await.expect("a response");
    };

    // These calls also leave a pooled connection to each node.
    call("/slow").await;
    call("/slow").await;
    assert_eq!(nodes.server.requests.load(Ordering::Relaxed), 2);

    nodes.is_slow.store(true, Ordering::Relaxed);
    call("/slow").await;
    assert_eq!(nodes.server.requests.load(Ordering::Relaxed), 3);

    nodes.is_slow.store(false, Ordering::Relaxed);
    nodes.is_cut.store(true, Ordering::Relaxed);
    let started = tokio::time::Instant::now();
    for _ in 0..10 {
        call("").await;
    }
    assert!(started.elapsed() < Duration::from_secs(1), "{:?}", started.elapsed());
}

#[tokio::test]
async fn an_aggregated_server_is_verified_unless_its_api_service_says_otherwise() {
    let (client, _, ca_bundle) = client_and_node().await;
    for (name, insecure_skip_tls_verify, reason) in
        [("hook", false, "Passed"), ("other", false, "FailedDiscoveryCheck"), ("other", true, "Passed")]
    {
        let api = RemoteApiService {
            group: "example.com".into(),
            version: "v1".into(),
            service: service(name, 443),
            ca_bundle: ca_bundle.clone(),
            insecure_skip_tls_verify,
            group_priority: 1,
            version_priority: 1,
            is_available: false,
            revision: 1,
        };
        let response = apiserver::get_aggregated(&*client, &api, &api.path(), HOUR).await;
        let availability = ApiServiceAvailability::from_probe(&api, response.map(drop));
        assert_eq!(availability.reason, reason, "{}", availability.message);
    }
}

#[tokio::test]
async fn a_service_that_leads_nowhere_makes_its_api_service_unavailable() {
    let state = store().await.local_state();
    for (name, port, reason) in [
        ("hook", 443, None),
        ("hook", 80, Some("ServicePortError")),
        ("idle", 443, Some("MissingEndpoints")),
        ("none", 443, Some("ServiceNotFound")),
    ] {
        let availability = ApiServiceAvailability::from_service(&state, &service(name, port));
        assert_eq!(availability.map(|availability| availability.reason), reason, "{name}:{port}");
    }
}

/// An aggregated API server that responds with 200 to everything.
struct HealthyAggregatedServer;

#[async_trait::async_trait]
impl apiserver::AggregatedApiTransport for HealthyAggregatedServer {
    async fn send(&self, _: &RemoteApiService, _: http::Request<Body>) -> Result<http::Response<Body>, BackendError> {
        Ok(http::Response::default())
    }
}

#[tokio::test(start_paused = true)]
async fn the_leader_keeps_the_available_condition_up_to_date() {
    let replica = store().await;
    let leader = crate::leader::LeaderContext {
        progress: Default::default(),
        replica: replica.clone(),
        settings: tokio::sync::watch::channel(Arc::default()).1,
        services: Arc::default(),
        heartbeats: Default::default(),
        now: Arc::new(|| jiff::Timestamp::UNIX_EPOCH),
        seeds: Arc::new(control::SeedGenerator::new(1)),
        store_limits: Arc::new(crate::StoreLimits::default),
        usages: Arc::new(()),
        aggregation: Arc::new(HealthyAggregatedServer),
    };
    tokio::spawn(super::availability::run(Arc::new(leader), 1));
    for (name, is_available) in [("hook", true), ("idle", false)] {
        let spec = json!({"group": "example.com", "version": "v1", "service": {"namespace": "n", "name": name}});
        let status =
            json!({"conditions": [{"type": "Available", "status": if is_available { "False" } else { "True" }}]});
        let object = json!({"metadata": {"name": "v1.example.com", "uid": "a"}, "spec": spec, "status": status});
        put(&replica, API_SERVICES, object).await;
        tokio::time::sleep(Duration::from_secs(5)).await;
        let api = RemoteApiService::find(&replica.local_state(), "example.com", "v1");
        assert_eq!(api.map(|api| api.is_available), Some(is_available), "{name}");
        let problems = control::aggregation::availability::problems(&replica.local_state());
        let found = problems.iter().find(|problem| problem.subject.name == "v1.example.com");
        assert_eq!(found.map(|problem| problem.code), (!is_available).then_some(problem::Code::APIServiceUnavailable));
    }
}

#[tokio::test]
async fn the_front_proxy_certificates_are_created_reencrypted_and_replaced() {
    let replica = replica::memory::start();
    let start = jiff::Timestamp::from_second(1_800_000_000).expect("a time");
    let mut previous_ca = None;
    for (active_key, cluster_ca, days, is_written, is_replaced) in [
        ("a", "first", 0, true, true),
        ("a", "first", 1, false, false),
        ("b", "first", 1, true, false),
        ("b", "second", 1, true, true),
        ("b", "second", 3000, true, true),
    ] {
        let now = start + jiff::SignedDuration::from_hours(24 * days);
        let command =
            front_proxy::plan(&replica.local_state(), &FakeEncryptor(active_key), active_key, cluster_ca, now);
        let command = command.expect("planned");
        assert_eq!(command.is_some(), is_written, "{active_key} {cluster_ca} {days}");
        if let Some(command) = command {
            assert_eq!(replica.propose(command).await.expect("proposed").rejection, None);
        }
        let ca = front_proxy_ca(&replica.local_state());
        assert_eq!(ca != previous_ca, is_replaced, "{active_key} {cluster_ca} {days}");
        assert!(!front_proxy::uses_old_encryption_key(&replica.local_state(), active_key));
        previous_ca = ca;
    }
}
