//! Builds the request handlers of the API port and the peer port.

use std::sync::Arc;

use axum::Router;
use control::auth::authorizer::RequestAuthorizer;
use rpc::pb;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use super::identity::Identity;
use super::operations::Operations;
use super::services::{Extensions, Services};
use super::store::Store;
use crate::config::Config;
use crate::grpc::authorization;
use crate::grpc::bench::BenchGrpcService;
use crate::grpc::cluster::ClusterService;
use crate::grpc::join::Registrar;
use crate::grpc::node::NodeGrpcService;
use crate::grpc::peer::PeerService;
use crate::network::{FeedService, checks};
use crate::operations::rolling::UpgradeService;
use crate::server::audit_layer;
use crate::server::listeners::ListenerRequestHandlers;
use crate::server::revocation::{identity_check, revocation_watch};

/// Maximum size of a gRPC message on either port, in bytes: a batch of commands, or an assignment with many large
/// Secrets.
const MAX_MESSAGE_BYTES: usize = 64 << 20;
/// Maximum size of a gRPC message from a node, in bytes. It carries at most one object, which the store limits to 1.5
/// MiB.
const MAX_NODE_MESSAGE_BYTES: usize = 4 << 20;

/// Returns the Kubernetes API. Its watches end when `serving` is cancelled.
pub fn kubernetes_api(
    config: &Config,
    store: &Store,
    services: &Services,
    operations: &Operations,
    extensions: &Extensions,
    serving: &CancellationToken,
) -> Router {
    let clocks = services.signer.clocks.clone();
    apiserver::service(apiserver::Config {
        replica: store.replica.clone(),
        settings: services.settings.subscribe(),
        services: services.control.clone(),
        streams: services.streams.clone(),
        aggregation: services.backends.clone(),
        usages: services.usages.clone(),
        cluster_api: Some(operations.cluster_api.clone()),
        tokens: Some(services.signer.clone()),
        oidc: Some(extensions.oidc.clone()),
        audit: extensions.audit.clone().backends(),
        health: Arc::new(operations.checks.clone()),
        metrics: extensions.prometheus.clone(),
        limits: config.current_api_limits(),
        now: Arc::new(move || clocks.now()),
        seed: rand::random(),
        version: config.version.clone(),
        commit: config.commit.clone(),
        shutdown: serving.clone(),
    })
}

/// Returns the gRPC services for administrators and nodes.
pub fn grpc_api(
    config: &Arc<Config>,
    identity: &Identity,
    store: &Store,
    services: &Services,
    operations: &Operations,
) -> Routes {
    let registrar = Registrar {
        config: config.clone(),
        replica: store.replica.clone(),
        members: store.members.clone(),
        sessions: services.sessions.clone(),
        trust: identity.trust.clone(),
        keys: identity.keys.clone(),
        instance_verifier: Default::default(),
    };
    let cluster = ClusterService {
        config: config.clone(),
        replica: store.replica.clone(),
        consensus: store.consensus.clone(),
        members: store.members.clone(),
        trust: identity.trust.clone(),
        registrar,
        reporter: operations.reporter.clone(),
        capturer: operations.capturer.clone(),
        machines: operations.machines.clone(),
        rotations: operations.rotations.clone(),
        authorities: operations.rotations.authorities.clone(),
    };
    let upgrade = UpgradeService::new(operations.rolling_target.clone());
    let bench = BenchGrpcService { replica: store.replica.clone(), data_dir: config.data_dir.clone() };

    let node = NodeGrpcService {
        settings: services.settings.subscribe(),
        config: config.clone(),
        replica: store.replica.clone(),
        sessions: services.sessions.clone(),
        trust: identity.trust.clone(),
    };
    let node = pb::node_session_server::NodeSessionServer::new(node)
        .max_decoding_message_size(MAX_NODE_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);

    let checker = checks::Checker {
        clocks: identity.trust.clocks.clone(),
        members: store.members.clone(),
        sessions: services.sessions.clone(),
        relay: services.relay.clone(),
    };
    let network = FeedService::new(services.feed.clone(), checker);

    Routes::new(pb::cluster_server::ClusterServer::new(cluster))
        .add_service(node)
        .add_service(pb::network_server::NetworkServer::new(network))
        .add_service(pb::bench_server::BenchServer::new(bench))
        .add_service(pb::cluster_upgrade_server::ClusterUpgradeServer::new(upgrade))
}

/// Returns the handlers of the API port, which authorize and audit the gRPC calls.
pub fn api_port(
    config: &Config,
    store: &Store,
    services: &Services,
    operations: &Operations,
    extensions: &Extensions,
    http: Router,
    grpc: Routes,
) -> ListenerRequestHandlers {
    let grpc = authorization::with_authorization(grpc.prepare().into_axum_router(), config.cluster_id.clone());
    let audit = extensions.audit.clone().backends();
    let grpc = audit_layer::with_audit_log(grpc, audit.clone());

    let check_identity = identity_check(store.replica.clone(), config.cluster_id.clone(), services.sessions.clone());
    let watch_revocation = revocation_watch(store.replica.clone(), check_identity.clone());
    let is_shedding = Some(operations.checks.shedding.is_shedding.subscribe());
    ListenerRequestHandlers { grpc, http: Some(http), check_identity, audit, watch_revocation, is_shedding, bulk: None }
}

/// Returns the handlers of the peer port. Connections for bulk data run on the caller's runtime.
pub fn peer_port(
    config: &Arc<Config>,
    identity: &Identity,
    store: &Store,
    services: &Services,
    operations: &Operations,
) -> ListenerRequestHandlers {
    let peer = PeerService {
        config: config.clone(),
        consensus: store.consensus.clone(),
        replica: store.replica.clone(),
        peers: store.peers.clone(),
        heartbeats: services.heartbeats.clone(),
        sessions: services.sessions.clone(),
        shedding: operations.checks.shedding.clone(),
        authorizer: RequestAuthorizer::default(),
        machines: operations.machines.clone(),
        reporter: operations.reporter.clone(),
        keys: identity.keys.clone(),
        authorities: operations.rotations.authorities.clone(),
        rotations: operations.rotations.clone(),
    };
    let peer = pb::peer_server::PeerServer::new(peer)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);

    let check_node = identity_check(store.replica.clone(), config.cluster_id.clone(), services.sessions.clone());
    ListenerRequestHandlers {
        grpc: Routes::new(peer).prepare().into_axum_router(),
        http: None,
        check_identity: Arc::new(|_| Ok(())),
        audit: Arc::new(|| None),
        watch_revocation: revocation_watch(store.replica.clone(), check_node),
        is_shedding: None,
        bulk: Some(Handle::current()),
    }
}
