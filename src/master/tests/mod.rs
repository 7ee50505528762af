//! Tests against a real master that is bootstrapped with `create`, runs on free ports and is called over TLS.

use std::time::Duration;

use http::{Request, StatusCode};
use rpc::pb;
use rpc::pki::{CertificateLifetimes, PkiDir, kubeconfig, unix_now};
use rpc::tls;
use rpc::transport::{ByteStreamTransport, TcpTransport, connect_tls};
use tokio_util::sync::CancellationToken;

use crate::run::run_with;
use crate::startup::listeners::ListenAddresses;
use crate::{ClusterJoinOptions, Config, CreateClusterOptions, MasterJoinOptions, create, join};

mod anonymous;
mod audit;
mod cluster_api;
mod epochs;
mod event_ttl;
mod gateways;
mod heartbeat_timeout;
mod hostile;
mod joins;
mod limits;
mod listeners;
mod live_settings;
mod machines;
mod manifests;
mod quota;
mod secrets;
mod slow_links;
mod tokens;
mod usage;

const TIMEOUT: Duration = Duration::from_secs(60);

struct RunningTestMaster {
    _data: tempfile::TempDir,
    config: Config,
    addresses: ListenAddresses,
    shutdown: CancellationToken,
    task: tokio::task::JoinHandle<Result<(), crate::Error>>,
}

async fn start(config: Config, data: tempfile::TempDir) -> RunningTestMaster {
    let shutdown = CancellationToken::new();
    let (send, receive) = tokio::sync::oneshot::channel();
    let task = tokio::spawn(run_with(config.clone(), shutdown.clone(), move |bound| {
        let _ = send.send(bound);
    }));
    match receive.await {
        Ok(bound) => RunningTestMaster { _data: data, config, addresses: bound, shutdown, task },
        Err(_) => panic!("the master did not start: {:?}", task.await),
    }
}

async fn start_first_master() -> RunningTestMaster {
    start_first_master_with(|_| {}).await
}

async fn start_first_master_with(change: impl FnOnce(&mut Config)) -> RunningTestMaster {
    let data = tempfile::tempdir().expect("tempdir");
    let created = create(&CreateClusterOptions {
        data_dir: data.path().to_owned(),
        kubeconfig: data.path().join("admin.kubeconfig"),
        advertise_api: "127.0.0.1:0".into(),
        api_names: Vec::new(),
        node: Some("node-1".into()),
        settings: control::Settings::default(),
        lifetimes: CertificateLifetimes::default(),
    })
    .expect("creates");
    let mut config = on_loopback(Config::new(data.path(), created.cluster_id, created.member_id));
    change(&mut config);
    start(config, data).await
}

fn on_loopback(config: Config) -> Config {
    // These clusters have no recovery key.
    config.cluster_settings.set("snapshot-interval", "off");
    Config {
        listen_api: "127.0.0.1:0".into(),
        listen_peer: "127.0.0.1:0".into(),
        advertise_api: "127.0.0.1:0".into(),
        advertise_peer: "127.0.0.1:0".into(),
        ..config
    }
}

/// Connects to a master, retrying because a handshake on a loaded machine can exceed the client's timeout.
async fn connect_with_retries(masters: &rpc::client::FailoverClient) -> tonic::transport::Channel {
    let connected = async {
        loop {
            if let Ok((_, channel)) = masters.connect().await {
                return channel;
            }
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, connected).await.expect("connects in time")
}

impl RunningTestMaster {
    fn admin_tls(&self) -> std::sync::Arc<rustls::ClientConfig> {
        let issuers = PkiDir::new(&self.config.data_dir).authorities().expect("issuers");
        let admin =
            kubeconfig::admin_credential(&issuers, &CertificateLifetimes::default(), unix_now()).expect("admin");
        let certificate = tls::ReloadableCertificate::new(&admin, "admin").expect("pair");
        tls::api_client(&issuers.bundles().client, Some(&certificate)).expect("client")
    }

    async fn cluster_client(&self) -> pb::cluster_client::ClusterClient<tonic::transport::Channel> {
        let masters = rpc::client::FailoverClient::new(vec![self.addresses.api.to_string()], self.admin_tls());
        pb::cluster_client::ClusterClient::new(connect_with_retries(&masters).await)
    }

    async fn get(&self, path: &str) -> StatusCode {
        self.get_as(self.admin_tls(), path).await
    }

    async fn get_as(&self, client: std::sync::Arc<rustls::ClientConfig>, path: &str) -> StatusCode {
        let transport: std::sync::Arc<dyn ByteStreamTransport> = std::sync::Arc::new(TcpTransport);
        let stream = connect_tls(&transport, &self.addresses.api.to_string(), tls::API_NAME, client, TIMEOUT).await;
        let io = hyper_util::rt::TokioIo::new(stream.expect("connects"));
        let (mut sender, connection) =
            hyper::client::conn::http2::handshake(hyper_util::rt::TokioExecutor::new(), io).await.expect("handshake");
        tokio::spawn(connection);
        let request = Request::get(format!("https://kubernetes{path}")).body(axum::body::Body::empty());
        sender.send_request(request.expect("request")).await.expect("answers").status()
    }

    async fn wait_for_leader(&self) -> pb::ClusterStatusResponse {
        let mut client = self.cluster_client().await;
        let status = async {
            loop {
                let status = client.status(pb::ClusterStatusRequest {}).await.expect("answers").into_inner();
                if status.leader != 0 {
                    return status;
                }
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(TIMEOUT, status).await.expect("a leader in time")
    }

    async fn stop(self) {
        self.shutdown.cancel();
        self.task.await.expect("no panic").expect("a clean end");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_master_starts_serves_and_lets_a_second_master_join_and_leave() {
    let one = start_first_master_with(|config| config.read_memory = || Ok(1 << 30)).await;
    assert_eq!(one.get("/livez").await, StatusCode::OK);
    let status = one.wait_for_leader().await;
    assert_eq!((status.leader, status.members.len()), (1, 1), "{status:?}");

    let mut client = one.cluster_client().await;
    let ask = pb::CreateTokenRequest { master: true, node: false, ttl_seconds: 60, ..Default::default() };
    let token = tokio::time::timeout(TIMEOUT, async {
        loop {
            match client.create_token(ask.clone()).await {
                Ok(token) => return token.into_inner().token,
                Err(_) => tokio::task::yield_now().await,
            }
        }
    })
    .await
    .expect("a token in time");

    let data = tempfile::tempdir().expect("tempdir");
    let mut options = ClusterJoinOptions {
        data_dir: data.path().to_owned(),
        address: one.addresses.api.to_string(),
        token: token.clone(),
        master: Some(MasterJoinOptions {
            name: "two".into(),
            advertise_api: "127.0.0.1:1".into(),
            advertise_peer: "127.0.0.1:2".into(),
            kubeconfig: data.path().join("admin.kubeconfig"),
        }),
        node: Some("node-2".into()),
        version: String::new(),
        nonce: "of two".into(),
        replaces: None,
        epoch: 0,
    };
    let rejected = join(&options).await.expect_err("a master's token makes no node").to_string();
    assert!(rejected.contains("master only"), "{rejected}");
    assert!(!data.path().join("pki").exists(), "nothing half made");
    options.node = None;
    let mut wrong = options.clone();
    wrong.token = token.replacen("hactl-", "hactl-0", 1);
    wrong.token.remove("hactl-0".len() + 7);
    assert!(join(&wrong).await.is_err());

    // Simulate a lost response: a retry from the same machine gets the same member ID.
    let first_answer = join(&options).await.expect("joins");
    let joined = join(&options).await.expect("joins again");
    assert_eq!((joined.member_id, first_answer.member_id), (Some(2), Some(2)));
    assert_eq!(joined.settings["service-cluster-ip-range"], control::Settings::default().service_cidr.to_string());
    let mut config = on_loopback(Config::new(data.path(), joined.cluster_id, 2));
    config.read_memory = || Ok(512 << 20);
    let two = start(config, data).await;
    let voters = async {
        loop {
            let status = one.wait_for_leader().await;
            if status.members.iter().filter(|member| member.voter).count() == 2 {
                return;
            }
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, voters).await.expect("the second becomes a voter in time");
    assert_eq!(two.get("/livez").await, StatusCode::OK);
    one.wait_for_quota_of(85 << 20).await;

    // Any master accepts a request to transfer leadership.
    let transfer = pb::TransferLeaderRequest { to: 2 };
    two.cluster_client().await.transfer_leader(transfer).await.expect("hands over");
    assert_eq!(two.wait_for_leader().await.leader, 2);
    let rejected =
        one.cluster_client().await.transfer_leader(pb::TransferLeaderRequest { to: 9 }).await.expect_err("no member");
    assert!(rejected.message().contains("no voter"), "{rejected}");

    // A master can remove itself, regardless of which master leads.
    let leave = pb::LeaveRequest { member_id: 2, node: String::new() };
    two.cluster_client().await.leave(leave).await.expect("leaves");
    let alone = async {
        while one.wait_for_leader().await.members.len() != 1 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, alone).await.expect("one is left in time");
    one.wait_for_quota_of(256 << 20).await;
    two.stop().await;
    one.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_has_a_session_until_its_node_is_deleted() {
    use pb::master_message::Message as Down;
    let one = start_first_master().await;
    one.wait_for_leader().await;
    let dir = PkiDir::new(&one.config.data_dir);
    let certificate = tls::ReloadableCertificate::new(&dir.credential("node").expect("pair"), "node").expect("pair");
    let tls = tls::api_client(&dir.bundles().expect("bundles").client, Some(&certificate)).expect("client");
    let masters = rpc::client::FailoverClient::new(vec![one.addresses.api.to_string()], tls);
    let channel = connect_with_retries(&masters).await;
    let mut client = pb::node_session_client::NodeSessionClient::new(channel.clone());
    let pem = dir.credential("node").expect("pair").certificate_pem;
    let uid = match rpc::pki::inspect::identity_of_pem(&pem, &dir.bundles().expect("bundles")) {
        Ok(Some(rpc::AuthenticatedCertIdentity::Node { uid, .. })) => uid,
        other => panic!("{other:?}"),
    };
    let hello = |uid: &str| {
        let hello = pb::Hello {
            node: "node-1".into(),
            uid: uid.into(),
            node_json: "{}".into(),
            wire_version: rpc::version::WIRE,
            ..Default::default()
        };
        let hello = pb::NodeMessage { message: Some(pb::node_message::Message::Hello(hello)) };
        futures::StreamExt::chain(futures::stream::iter([hello]), futures::stream::pending())
    };
    let rejected = client.session(hello("another")).await.expect_err("another's uid");
    assert_eq!(rejected.code(), tonic::Code::PermissionDenied, "{rejected}");

    // The Node is created as soon as the first master has initialized the cluster.
    let mut down = tokio::time::timeout(TIMEOUT, async {
        loop {
            match client.session(hello(&uid)).await {
                Ok(down) => return down.into_inner(),
                Err(_) => tokio::task::yield_now().await,
            }
        }
    })
    .await
    .expect("a session in time");
    let trusted = dir.bundles().expect("bundles").client;
    let mut seen = Vec::new();
    while seen.len() < 5 {
        let message = down.message().await.expect("open").expect("open").message;
        seen.push(match message {
            // They are sent again when the leader has stored them.
            Some(Down::Settings(_)) if seen.len() == 4 => continue,
            Some(Down::Settings(_)) => "settings".to_owned(),
            Some(Down::Welcome(welcome)) => format!("welcome to {}", welcome.epoch),
            Some(Down::Masters(_)) => "masters".to_owned(),
            // It is sent again when the first token signing key exists.
            Some(Down::Trust(_)) if seen.len() > 2 => continue,
            Some(Down::Trust(trust)) => format!("trust the same: {}", trust.client_issuer_pem == trusted),
            Some(Down::Assignment(assignment)) => format!("full: {}", assignment.full),
            other => panic!("{other:?}"),
        });
    }
    assert_eq!(seen, ["welcome to 1", "masters", "trust the same: true", "settings", "full: true"]);

    machines::only_a_master_calls_an_agent(&one).await;

    // A node has no administrator rights, but may remove itself.
    let mut cluster = pb::cluster_client::ClusterClient::new(channel.clone());
    let denied = cluster.status(pb::ClusterStatusRequest {}).await.expect_err("not an administrator");
    assert_eq!(denied.code(), tonic::Code::PermissionDenied);
    let mut upgrades = pb::cluster_upgrade_client::ClusterUpgradeClient::new(channel);
    let denied = upgrades.start(pb::UpgradeRequest::default()).await.expect_err("not an administrator");
    assert_eq!(denied.code(), tonic::Code::PermissionDenied);
    let leave = |node: &str| pb::LeaveRequest { member_id: 0, node: node.into() };
    assert_eq!(cluster.leave(leave("node-2")).await.expect_err("another's").code(), tonic::Code::PermissionDenied);
    cluster.leave(leave("node-1")).await.expect("leaves");
    let ended = async { while let Ok(Some(_)) = down.message().await {} };
    tokio::time::timeout(TIMEOUT, ended).await.expect("the session ends in time");
    assert!(client.session(hello(&uid)).await.is_err(), "deleting the Node revoked its certificate");
    one.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_start_reports_its_cause() {
    let one = start_first_master().await;
    let taken = Config { listen_api: one.addresses.api.to_string(), ..one.config.clone() };
    let error = crate::run(taken, CancellationToken::new()).await.expect_err("the port is taken").to_string();
    assert!(error.contains("--listen-api") && error.contains(&one.addresses.api.to_string()), "{error}");
    let another = on_loopback(Config::new(&one.config.data_dir, "another-cluster", 1));
    let error = crate::run(another, CancellationToken::new()).await.expect_err("another's data dir").to_string();
    assert!(error.contains("another-cluster") && error.contains("--data-dir"), "{error}");
    one.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retried_join_keeps_the_node_uid_and_another_machine_is_rejected() {
    let one = start_first_master().await;
    one.wait_for_leader().await;
    let mut client = one.cluster_client().await;
    let ask = pb::CreateTokenRequest { master: false, node: true, ttl_seconds: 60, ..Default::default() };
    let token = tokio::time::timeout(TIMEOUT, async {
        loop {
            match client.create_token(ask.clone()).await {
                Ok(token) => return token.into_inner().token,
                Err(_) => tokio::task::yield_now().await,
            }
        }
    })
    .await
    .expect("a token in time");
    let data = tempfile::tempdir().expect("tempdir");
    let options = |nonce: &str| ClusterJoinOptions {
        data_dir: data.path().to_owned(),
        address: one.addresses.api.to_string(),
        token: token.clone(),
        master: None,
        node: Some("worker".into()),
        version: String::new(),
        nonce: nonce.into(),
        replaces: None,
        epoch: 0,
    };
    let before = join(&options("a")).await.expect("joins");
    let again = join(&options("a")).await.expect("joins again");
    assert!(before.node_uid.is_some());
    assert_eq!(before.node_uid, again.node_uid);
    let other = join(&options("b")).await.expect_err("another machine of that name").to_string();
    assert!(other.contains("worker exists already") && other.contains("--node-name"), "{other}");
    one.stop().await;
}
