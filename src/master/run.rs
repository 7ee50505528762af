//! Starts the components of a master in order, and shuts them down gracefully.

use std::os::unix::fs::PermissionsExt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use apiserver::MasterHealthCheckProvider;
use base::task;
use control::ControllerAndAdmissionConfig;
use control::auth::authorizer::RequestAuthorizer;
use futures::future::BoxFuture;
use replica::watch::WatchFilter;
use rpc::AuthenticatedCertIdentity;
use rpc::pb;
use rpc::peer::RaftPeerClientPool;
use rpc::pki::{CaBundles, PkiDir, RaftPeerCertSubject, files, inspect};
use rpc::transport::{ByteStreamTransport, TcpTransport};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;

use crate::Error;
use crate::aggregation::client::{BackendHttpsClient, MasterWebhookClient};
use crate::config::{Config, MasterBootstrapFile};
use crate::context::MasterContext;
use crate::grpc::bench::BenchGrpcService;
use crate::grpc::cluster::ClusterAdminGrpcService;
use crate::grpc::node::NodeGrpcService;
use crate::grpc::peer::MasterPeerGrpcService;
use crate::grpc::peer_transport::GrpcPeerTransport;
use crate::grpc::stream_relay::GrpcCrossMasterStreamRelay;
use crate::grpc::usage::ClusterResourceUsageCollector;
use crate::grpc::{audit_layer, authorization};
use crate::leader::{LeaderContext, NodeHeartbeats};
use crate::membership::addresses::{MasterAddressList, raft_members};
use crate::membership::epoch_proof::RecoveryEpochProofSigner;
use crate::membership::{fence, hash_check, maintenance};
use crate::network::ProxyConfigGrpcService;
use crate::pki::keyring::EncryptionKeyring;
use crate::pki::rotation_state::KeyRotationLock;
use crate::pki::token_signing::MasterServiceAccountSigner;
use crate::pki::trust::MasterCertificateManager;
use crate::server::health::MasterLivezReadyzChecks;
use crate::server::limits::ListenerConnectionLimits;
use crate::server::listeners::{
    self, ClientCertificateRejection, IdentityCheckFn, ListenerRequestHandlers, RevocationWatchFn, TlsListener,
};
use crate::server::{audit, metrics};
use crate::sessions::{LocalOrRelayedStreamDialer, NodeSessionDependencies, NodeSessionManager, OtherMasterClients};
use crate::status::cluster_api::MasterClusterApi;
use crate::storage::{disk_space, records};
use crate::upgrade::{self, ClusterUpgradeGrpcService};

/// Maximum size of a gRPC message on either port, in bytes: a batch of commands, or an assignment with many large
/// Secrets.
const MAX_MESSAGE_BYTES: usize = 64 << 20;
/// Maximum size of a gRPC message from a node, in bytes. It carries at most one object, which the store limits to 1.5
/// MiB.
const MAX_NODE_MESSAGE_BYTES: usize = 4 << 20;
/// Timeout for each stage of a graceful shutdown, except for stopping Raft.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs this master until `shutdown` or a fatal error.
///
/// # Errors
/// Fails if the master cannot start, is fenced, finds its storage corrupt or loses an essential task. The error names
/// the cause and the remedy.
pub fn run(config: Config, shutdown: CancellationToken) -> BoxFuture<'static, Result<(), Error>> {
    Box::pin(async move { run_with(config, shutdown, |_| {}).await })
}

/// The socket addresses to which a running master's ports are bound.
#[derive(Clone, Copy, Debug)]
pub struct ListenAddresses {
    /// Local address of the API port.
    pub api: std::net::SocketAddr,
    /// Local address of the peer port.
    pub peer: std::net::SocketAddr,
}

/// Runs this master like `run`, and calls `on_listening` with the bound addresses before serving anything.
pub(crate) async fn run_with(
    mut config: Config,
    shutdown: CancellationToken,
    on_listening: impl FnOnce(ListenAddresses) + Send,
) -> Result<(), Error> {
    let now: Arc<dyn Fn() -> jiff::Timestamp + Send + Sync> = Arc::new(jiff::Timestamp::now);
    let file = MasterBootstrapFile::load(&config.data_dir)?;
    let dir = PkiDir::new(&config.data_dir);
    check_owner(&config, &file, &dir, &dir.bundles()?)?;
    fence::check_not_superseded(&config)?;
    let keys = EncryptionKeyring::load(dir.clone())?;
    let trust = MasterCertificateManager::load(dir, config.clone(), now().as_second())?;
    let webhooks = Arc::new(crate::server::webhook_monitor::AdmissionWebhookTracker::default());
    let webhook_client = Arc::new(MasterWebhookClient::new(tokio::runtime::Handle::current()));
    let audit = config.audit.clone().map(audit::FileAuditLog::start).transpose()?;
    let oidc = config.oidc.clone().map(crate::oidc::MasterOidcAuthenticator::load).transpose()?.map(Arc::new);

    let prometheus = metrics::install();
    let transport: Arc<dyn ByteStreamTransport> = Arc::new(TcpTransport);
    let me =
        RaftPeerCertSubject { cluster_id: config.cluster_id.clone(), epoch: config.epoch, member: config.member_id };
    let peers = RaftPeerClientPool::new(transport.clone(), trust.peer_client.clone(), me);
    fence::check_no_duplicate(&peers, &config).await?;
    // Bind both ports before opening the databases.
    let (api_tls, peer_tls, identifier) =
        (trust.api_server.clone(), trust.peer_server.clone(), trust.identifier.clone());
    let api_port = TlsListener::bind(
        &transport,
        listeners::API,
        &config.listen_api,
        api_tls,
        identifier.clone(),
        config.port_limits,
    )
    .await?;
    let peer_port = TlsListener::bind(
        &transport,
        listeners::PEER,
        &config.listen_peer,
        peer_tls,
        identifier,
        ListenerConnectionLimits::for_peer_port(),
    )
    .await?;
    let unknown = |source| Error::File { path: "the port's own address".into(), source };
    let addresses =
        ListenAddresses { api: api_port.address().map_err(unknown)?, peer: peer_port.address().map_err(unknown)? };
    fill_in_advertised_ports(&mut config, addresses);
    on_listening(addresses);

    make_private(&config.data_dir)?;
    let member_addresses = MasterAddressList::new(Vec::new());
    let transport = Arc::new(GrpcPeerTransport::with_current_addresses(peers.clone(), member_addresses.clone()));
    // Starting may wait for a state snapshot from another member, so keep renewing certificates meanwhile.
    let consensus = tokio::select! {
        started = consensus::start(consensus_config(&config), transport) => started?,
        reason = fence::wait_until_superseded(&peers, &config) => return Err(Error::Fenced(reason)),
        () = trust.clone().run(now.clone(), shutdown.clone()) => return Ok(()),
    };
    if file.started && consensus.members().is_empty() {
        consensus.shutdown().await;
        return Err(Error::Fenced(format!(
            "{0} holds no log, though this master took part in the cluster before: its data was lost, and its id must not come back with \
             an empty log. A new member takes its place: `hactl cluster replace --data-dir {0}`",
            config.data_dir.display()
        )));
    }
    if let Err(error) = fence::check_with_peers(&consensus, &peers, &config).await {
        consensus.shutdown().await;
        return Err(error);
    }

    let replica = consensus.replica();
    keys.attach_replica(replica.clone());
    // The first use of the kind registry parses all CustomResourceDefinitions, which must not stall an async thread.
    let kinds = Arc::new(control::registry::KindRegistry::default());
    let (kind_registry, restored) = (kinds.clone(), replica.local_state());
    if let Err(error) =
        task::catch_panic("kind_registry", "load", task::blocking(move || drop(kind_registry.kinds(&restored)))).await
    {
        tracing::error!(%error, "failed to load the CustomResourceDefinitions");
    }
    let heartbeats = NodeHeartbeats::default();
    let seeds = Arc::new(control::ReconcileRandomSeedGenerator::new(rand::random()));
    member_addresses.set(raft_members(&consensus));
    if member_addresses.api().is_empty() {
        member_addresses.set(vec![config.member()]);
    }
    let services = Arc::new(ControllerAndAdmissionConfig {
        settings: control::Settings {
            masters: maintenance::resolve(&member_addresses.api()).await,
            root_ca_pem: trust.bundles().client,
            mount_tokens: true,
            ..config.settings.clone()
        },
        encryptor: Some(keys.clone()),
        certificate_signer: Some(trust.clone()),
        dynamic_admission: Arc::default(),
        webhook_monitor: Some(webhooks.clone()),
        webhook_client: Some(webhook_client.clone()),
        kind_registry: kinds,
    });
    let stop = CancellationToken::new();
    let serving = stop.child_token();
    let sessions = NodeSessionManager::new(NodeSessionDependencies {
        replica: replica.clone(),
        heartbeats: heartbeats.clone(),
        cluster_id: config.cluster_id.clone(),
        epoch: config.epoch,
        masters: member_addresses.watch_api(),
        trust: trust.watch_node_trust(),
        now: now.clone(),
        seeds: seeds.clone(),
        settings: services.clone(),
        encryptor: keys.clone(),
        epochs: Some(RecoveryEpochProofSigner {
            trust: trust.clone(),
            cluster_id: config.cluster_id.clone(),
            peers: peers.clone(),
        }),
        other_masters: Some(OtherMasterClients {
            own_id: config.member_id,
            clients: peers.clone(),
            addresses: member_addresses.clone(),
        }),
        shutdown: stop.clone(),
    });
    let (settings, watched_settings) = watch::channel(services.clone());
    let shared = Arc::new(MasterContext {
        config: config.clone(),
        settings: services.clone(),
        replica: replica.clone(),
        peers: peers.clone(),
        sessions: sessions.clone(),
        heartbeats: heartbeats.clone(),
        addresses: member_addresses.clone(),
        trust: trust.clone(),
        keys,
        rotations: KeyRotationLock::default(),
        instance_verifier: config
            .settings
            .cloud
            .as_ref()
            .and_then(cloud::identity::InstanceIdentityVerifier::for_provider),
        authorizer: RequestAuthorizer::default(),
        now: now.clone(),
        consensus,
        hash_mismatch: Default::default(),
        incarnation: rand::random(),
        snapshot_failure: Default::default(),
        manifest_problems: Default::default(),
        oidc: oidc.clone(),
        webhooks,
        runtime: tokio::runtime::Handle::current(),
    });

    let usages = Arc::new(ClusterResourceUsageCollector {
        member_id: config.member_id,
        sessions: sessions.clone(),
        peers: peers.clone(),
        addresses: member_addresses.clone(),
        now: now.clone(),
    });
    let relay =
        Arc::new(GrpcCrossMasterStreamRelay { member_id: config.member_id, peers, addresses: member_addresses });
    let streams = Arc::new(LocalOrRelayedStreamDialer { sessions, relay });
    let backends = Arc::new(BackendHttpsClient::new(replica.clone(), streams.clone(), shared.keys.clone()));
    webhook_client.attach(&backends);
    let health: Arc<dyn MasterHealthCheckProvider> = Arc::new(MasterLivezReadyzChecks { shared: shared.clone() });
    let signer = Arc::new(MasterServiceAccountSigner {
        replica: replica.clone(),
        keys: shared.keys.clone(),
        now: now.clone(),
        verified: Default::default(),
    });
    let cluster_api = MasterClusterApi::new(shared.clone(), usages.clone());
    let http = apiserver::service(apiserver::Config {
        replica: replica.clone(),
        settings: services,
        streams,
        aggregation: backends.clone(),
        usages: usages.clone(),
        cluster_api: Some(cluster_api.clone()),
        tokens: Some(signer.clone()),
        oidc: oidc.clone().map(|oidc| oidc as Arc<dyn apiserver::OidcAuthenticator>),
        audit: audit.clone().map(|log| log as Arc<dyn apiserver::AuditBackend>),
        health,
        metrics: prometheus.clone(),
        limits: config.api_limits,
        now: now.clone(),
        seed: rand::random(),
        version: config.version.clone(),
        commit: config.commit.clone(),
        shutdown: serving.clone(),
    });

    let (tasks, panicked) = (TaskTracker::new(), CancellationToken::new());
    if let Some(oidc) = oidc {
        tasks.spawn(stop.clone().run_until_cancelled_owned(oidc.run()));
    }
    if let Some(folder) = config.manifests.clone() {
        let manifests = crate::manifests::run(shared.clone(), http.clone(), folder);
        tasks.spawn(serving.clone().run_until_cancelled_owned(manifests));
    }
    tasks.spawn(stop.clone().run_until_cancelled_owned(crate::snapshot::auto::export_metrics(shared.clone())));
    let admitted = identity_check(replica.clone(), config.cluster_id.clone());
    let revoked = revocation_watch(&shared, admitted.clone());
    let mut grpc = authorization::with_authorization(api_grpc(&shared, &stop), shared.clone());
    if let Some(audit) = audit.clone() {
        grpc = audit_layer::with_audit_log(grpc, audit, now.clone());
    }
    let api = ListenerRequestHandlers {
        grpc,
        http: Some(http),
        check_identity: admitted,
        watch_revocation: revoked.clone(),
        bulk: None,
    };
    let bulk = Some(tokio::runtime::Handle::current());
    let peer = ListenerRequestHandlers {
        grpc: peer_grpc(&shared),
        http: None,
        check_identity: Arc::new(|_| Ok(())),
        watch_revocation: revoked,
        bulk,
    };
    tasks.spawn(essential(&panicked, api_port.serve(api, stop.clone())));
    // The peer port runs on the Raft runtime, so that no other work delays a heartbeat; relayed streams do not. It
    // stops last.
    let peer_stop = CancellationToken::new();
    let peer_port = shared.consensus.runtime().spawn(peer_port.serve(peer, peer_stop.clone()));
    let leader = LeaderContext {
        replica,
        settings: watched_settings,
        heartbeats,
        now: now.clone(),
        seeds,
        store_limits: config.store_limits,
        usages,
        aggregation: backends,
    };
    let leader_tasks = crate::leader::all_tasks(&shared, signer, leader.clone());
    tasks.spawn(essential(&panicked, leader.run(stop.clone())));
    config.store_limits.export_metrics();
    config.port_limits.export_metrics();
    ::metrics::gauge!("hactl_bound", "setting" => "event-ttl").set(config.settings.event_ttl.as_secs_f64());
    tasks.spawn(essential(&panicked, hash_check::run(shared.clone(), serving, stop.clone())));
    tasks.spawn(essential(&panicked, disk_space::transfer_leadership_when_full(shared.clone(), stop.clone())));
    tasks.spawn(essential(&panicked, maintenance::run(shared.clone(), settings, stop.clone())));
    let relay = stop.clone().run_until_cancelled_owned(maintenance::relay_heartbeats(shared.clone()));
    tasks.spawn_on(essential(&panicked, relay), shared.consensus.runtime());
    tasks.spawn(stop.clone().run_until_cancelled_owned(maintenance::ping_suspects(shared.clone())));
    tasks.spawn(stop.clone().run_until_cancelled_owned(crate::membership::address_change::run(shared.clone())));
    tasks.spawn(stop.clone().run_until_cancelled_owned(crate::status::gauges::run(shared.clone())));
    tasks.spawn(stop.clone().run_until_cancelled_owned(cluster_api.run()));
    tasks.spawn(essential(&panicked, maintenance::become_voter(shared.clone(), file, stop.clone())));
    if config.settings.network.virtual_ip.is_some() {
        tasks.spawn(
            stop.clone().run_until_cancelled_owned(MasterLivezReadyzChecks { shared: shared.clone() }.publish()),
        );
    }
    tasks.spawn(essential(&panicked, trust.run(now, stop.clone())));
    tasks.spawn(stop.clone().run_until_cancelled_owned(upgrade::report::export_gauge(shared.replica.clone())));
    for task in leader_tasks {
        tasks.spawn(stop.clone().run_until_cancelled_owned(task.run(shared.replica.clone())));
    }
    if let Some(handle) = prometheus {
        tasks.spawn(metrics::run_upkeep(handle, stop.clone()));
    }
    tasks.close();
    tracing::info!(
        api = %addresses.api, peer = %addresses.peer, member = config.member_id, cluster = config.cluster_id, "master started"
    );

    // Corruption is the only disk problem that stops the process, because the data can no longer be trusted.
    let failed = tokio::select! {
        () = shutdown.cancelled() => None,
        reason = shared.consensus.failed() => Some(Error::Consensus(consensus::Error::Corrupt(reason))),
        error = fence::run(shared.clone()) => Some(error),
        () = panicked.cancelled() => Some(Error::Invalid("an essential task panicked; see the log".into())),
    };
    // Transfer leadership first, while all components still respond. A single master has no successor.
    let leads = shared.replica.leadership().borrow().leading.is_some();
    let others = shared.consensus.members().into_iter().any(|m| m.voter && m.member.id != shared.config.member_id);
    if leads
        && others
        && let Err(error) = shared.consensus.transfer_leader(0).await
    {
        tracing::warn!(%error, "failed to transfer leadership before shutdown");
    }
    stop.cancel();
    if tokio::time::timeout(SHUTDOWN_TIMEOUT, tasks.wait()).await.is_err() {
        tracing::warn!("timed out waiting for tasks to stop");
    }
    peer_stop.cancel();
    let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, peer_port).await;
    shared.consensus.shutdown().await;
    if let Some(audit) = audit {
        // Close the audit log on a detached thread, because its disk may hang.
        let (closed, done) = tokio::sync::oneshot::channel();
        std::thread::spawn(move || {
            audit.close();
            let _ = closed.send(());
        });
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, done).await;
    }
    tracing::info!("master stopped");
    match failed {
        Some(error) => Err(error),
        None => Ok(()),
    }
}

/// Cancels `panicked` if the task panics, which stops the master rather than leaving it half alive. Not for a task that
/// processes tenants' objects without containment: the same object would stop every master in turn.
fn essential<F: Future>(panicked: &CancellationToken, task: F) -> impl Future<Output = ()> + use<F> {
    let panicked = panicked.clone();
    futures::FutureExt::map(futures::FutureExt::catch_unwind(AssertUnwindSafe(task)), move |result| {
        if result.is_err() {
            panicked.cancel();
        }
    })
}

/// Checks that the data directory, its peer certificate and the configuration all belong to the same member and
/// cluster.
fn check_owner(config: &Config, file: &MasterBootstrapFile, dir: &PkiDir, bundles: &CaBundles) -> Result<(), Error> {
    let theirs = |what: &str, cluster: &str, member: u64| {
        Error::Invalid(format!(
            "{what} in {} is of member {member} of cluster {cluster}, this machine is configured as member {} of {}: the data dir \
             belongs to another cluster or member; give its own --data-dir",
            config.data_dir.display(),
            config.member_id,
            config.cluster_id
        ))
    };
    if file.cluster_id != config.cluster_id || file.member_id != config.member_id {
        return Err(theirs("master.json", &file.cluster_id, file.member_id));
    }
    let pem = dir.credential(files::PEER)?.certificate_pem;
    match inspect::identity_of_pem(&pem, bundles)? {
        Some(AuthenticatedCertIdentity::Peer { cluster_id, member, .. })
            if cluster_id == config.cluster_id && member == config.member_id =>
        {
            Ok(())
        }
        Some(AuthenticatedCertIdentity::Peer { cluster_id, member, .. }) => {
            Err(theirs("pki/peer.pem", &cluster_id, member))
        }
        _ => Err(Error::Fenced(format!(
            "{}/peer.pem was not issued by peer-issuer.pem beside it: restore both from one backup, or make this machine a \
             new member with `hactl cluster replace`",
            dir.path().display()
        ))),
    }
}

/// Restricts the log, state and snapshot directories to their owner, because they hold Secrets and RocksDB creates
/// world-readable files.
fn make_private(data_dir: &std::path::Path) -> Result<(), Error> {
    for name in ["log", "state", "snapshots"] {
        let dir = data_dir.join(name);
        let made = std::fs::create_dir_all(&dir)
            .and_then(|()| std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o700)));
        made.map_err(|source| Error::File { path: dir, source })?;
    }
    Ok(())
}

/// Replaces port 0 in the advertised addresses with the ports that were bound.
fn fill_in_advertised_ports(config: &mut Config, bound: ListenAddresses) {
    let fill = |address: &mut String, port: u16| {
        if let Some(host) = address.strip_suffix(":0") {
            *address = format!("{host}:{port}");
        }
    };
    fill(&mut config.advertise_api, bound.api.port());
    fill(&mut config.advertise_peer, bound.peer.port());
}

fn consensus_config(config: &Config) -> consensus::Config {
    let milliseconds = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let member = maintenance::member(config);
    consensus::Config {
        heartbeat_ms: milliseconds(config.timing.heartbeat),
        election_ms_min: milliseconds(config.timing.election_min),
        election_ms_max: milliseconds(config.timing.election_max),
        snapshot_entries: config.store_limits.log_entries,
        snapshot_bytes: config.store_limits.log_bytes,
        batch_bytes: usize::try_from(config.store_limits.batch_bytes).unwrap_or(usize::MAX),
        disk_reserve: config.store_limits.disk_reserve,
        keep_entries: (config.store_limits.log_entries / 10).max(1),
        ..consensus::Config::new(&config.data_dir, &config.cluster_id, member, rand::random())
    }
}

fn api_grpc(shared: &Arc<MasterContext>, stop: &CancellationToken) -> axum::Router {
    let network = pb::network_server::NetworkServer::new(ProxyConfigGrpcService::new(shared.clone(), stop.clone()));
    let cluster = pb::cluster_server::ClusterServer::new(ClusterAdminGrpcService(shared.clone()));
    let node = pb::node_session_server::NodeSessionServer::new(NodeGrpcService(shared.clone()))
        .max_decoding_message_size(MAX_NODE_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    let bench = pb::bench_server::BenchServer::new(BenchGrpcService(shared.clone()));
    let upgrade = pb::cluster_upgrade_server::ClusterUpgradeServer::new(ClusterUpgradeGrpcService::new(shared));
    let routes = Routes::new(cluster).add_service(node).add_service(network).add_service(bench).add_service(upgrade);
    routes.prepare().into_axum_router()
}

fn peer_grpc(shared: &Arc<MasterContext>) -> axum::Router {
    let peer = pb::peer_server::PeerServer::new(MasterPeerGrpcService(shared.clone()))
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    Routes::new(peer).prepare().into_axum_router()
}

/// Returns a check that accepts a node certificate only while a Node with its UID exists, so that deleting the Node
/// revokes it.
pub(crate) fn identity_check(replica: replica::ReplicatedStoreHandle, cluster: String) -> IdentityCheckFn {
    Arc::new(move |identity| {
        let (AuthenticatedCertIdentity::Node { cluster_id, name, uid }
        | AuthenticatedCertIdentity::ExpiredNode { cluster_id, name, uid }) = identity
        else {
            return Ok(());
        };
        if *cluster_id != cluster {
            return Err(ClientCertificateRejection::OtherCluster {
                node: name.clone(),
                theirs: cluster_id.clone(),
                ours: cluster.clone(),
            });
        }
        let is_serving = replica.leadership().borrow().serving;
        let state = replica.local_state();
        match state.get(&state::Key::node(name)) {
            Some(node) if node.header.uid == *uid => Ok(()),
            _ if !is_serving => Err(ClientCertificateRejection::Unconfirmed { node: name.clone() }),
            Some(_) => Err(ClientCertificateRejection::NodeReplaced { node: name.clone() }),
            // The first machine's node can be early; its calls are rejected elsewhere as unavailable.
            None if crate::storage::records::is_cluster_being_created(&state) => Ok(()),
            None => Err(ClientCertificateRejection::NodeDeleted { node: name.clone() }),
        }
    })
}

/// Returns a watch that completes when a node's Node is deleted or replaced, or a member is removed, so that its
/// connections are closed.
fn revocation_watch(shared: &Arc<MasterContext>, admitted: IdentityCheckFn) -> RevocationWatchFn {
    let replica = shared.replica.clone();
    Arc::new(move |identity| {
        let filter = match identity {
            AuthenticatedCertIdentity::Node { name, .. } | AuthenticatedCertIdentity::ExpiredNode { name, .. } => {
                WatchFilter::resource("", "nodes").named(name.clone())
            }
            AuthenticatedCertIdentity::Peer { member, .. } => records::member_filter(*member),
            AuthenticatedCertIdentity::User { .. } | AuthenticatedCertIdentity::Anonymous => {
                return Some(Box::pin(std::future::pending()));
            }
        };
        check_not_revoked(identity, &replica, &admitted).ok()?;
        let (replica, admitted, identity) = (replica.clone(), admitted.clone(), identity.clone());
        Some(Box::pin(async move {
            let mut leadership = replica.leadership();
            loop {
                let mut watcher = replica.watch(filter.clone(), replica.local_state().revision());
                // Check after the watch has started, so that no change is missed.
                loop {
                    let was_serving = leadership.borrow_and_update().serving;
                    if let Err(reason) = check_not_revoked(&identity, &replica, &admitted) {
                        return reason.to_string();
                    }
                    let is_conclusive = was_serving && leadership.has_changed().is_ok_and(|changed| !changed);
                    tokio::select! {
                        // The watch fell behind compaction; restart it.
                        next = watcher.next() => if next.is_err() { break },
                        // Check again when this master has caught up. An election must not wake every connection.
                        Ok(()) = leadership.changed(), if !is_conclusive => {}
                    }
                }
            }
        }))
    })
}

fn check_not_revoked(
    identity: &AuthenticatedCertIdentity,
    replica: &replica::ReplicatedStoreHandle,
    admitted: &IdentityCheckFn,
) -> Result<(), ClientCertificateRejection> {
    match identity {
        AuthenticatedCertIdentity::Peer { member, .. } if records::is_removed(&replica.local_state(), *member) => {
            Err(ClientCertificateRejection::MemberRemoved { member: *member })
        }
        identity => match admitted(identity) {
            Err(ClientCertificateRejection::Unconfirmed { .. }) => Ok(()),
            result => result,
        },
    }
}
