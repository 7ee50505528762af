//! Builds what the API server and the controllers call: admission, node sessions, and the routes to pods.

use std::sync::Arc;

use base::health::Registry;
use control::SeedGenerator;
use jiff::Timestamp;
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::boot;
use super::identity::Identity;
use super::store::Store;
use crate::Error;
use crate::aggregation::client::{BackendHttpsClient, MasterWebhookClient};
use crate::check::Check;
use crate::config::{AuditLogConfig, Config};
use crate::grpc::usage::UsageCollector;
use crate::leader::NodeHeartbeats;
use crate::membership::maintenance;
use crate::network::FeedPublisher;
use crate::oidc::Authenticator;
use crate::pki::epoch_proof::EpochSigner;
use crate::pki::token_signing::ServiceAccountSigner;
use crate::server::audit::FileAuditLog;
use crate::server::metrics;
use crate::server::webhook_monitor::AdmissionWebhookTracker;
use crate::sessions::stream_relay::GrpcStreamRelay;
use crate::sessions::{OtherMasterClients, SessionDependencies, SessionManager, StreamDialer};

/// The optional parts of the API server. They are idle until a setting turns them on.
pub struct Extensions {
    pub audit: Arc<FileAuditLog>,
    pub oidc: Arc<Authenticator>,
    pub prometheus: Option<PrometheusHandle>,
}

impl Extensions {
    /// Starts the writer of the audit log and installs the metrics recorder.
    ///
    /// # Errors
    /// Fails if no thread can be started.
    pub fn load(config: &Config, health: &Registry<Check>) -> Result<Self, Error> {
        let audit = FileAuditLog::start(config.current(AuditLogConfig::of), config.reserved.clone(), health.clone())?;
        Ok(Self { audit, oidc: Arc::default(), prometheus: metrics::install() })
    }
}

/// The components that the API server and the leader share.
pub struct Services {
    /// What controllers, admission and the network feed need of the settings in effect.
    pub settings: watch::Sender<Arc<control::Settings>>,
    /// The services that the write path calls.
    pub control: Arc<control::Services>,
    pub webhooks: Arc<AdmissionWebhookTracker>,
    pub seeds: Arc<SeedGenerator>,
    pub heartbeats: NodeHeartbeats,
    pub sessions: SessionManager,
    pub feed: Arc<FeedPublisher>,
    pub usages: Arc<UsageCollector>,
    pub relay: Arc<GrpcStreamRelay>,
    pub streams: Arc<StreamDialer>,
    pub backends: Arc<BackendHttpsClient>,
    pub signer: Arc<ServiceAccountSigner>,
}

impl Services {
    /// Builds the services. Node sessions end at `stop`.
    pub async fn new(config: &Arc<Config>, identity: &Identity, store: &Store, stop: CancellationToken) -> Self {
        let Identity { trust, keys, .. } = identity;
        let Store { replica, peers, addresses, .. } = store;
        let member_id = config.member_id;

        let masters = maintenance::resolve(&addresses.api()).await;
        let webhooks = Arc::new(AdmissionWebhookTracker::default());
        let webhook_client = Arc::new(MasterWebhookClient::new(Handle::current()));
        let settings = Arc::new(control::Settings {
            masters,
            master_names: addresses.members().into_iter().map(|member| member.name).collect(),
            root_ca_pem: trust.bundles().client,
            node_ca_pem: trust.bundles().node,
            mount_tokens: true,
            ..control::Settings::default().with_cluster(&config.cluster_settings.current())
        });
        let settings = watch::Sender::new(settings);
        let control = Arc::new(control::Services {
            encryptor: Some(keys.clone()),
            certificate_signer: Some(trust.clone()),
            dynamic_admission: Arc::default(),
            webhook_monitor: Some(webhooks.clone()),
            webhook_client: Some(webhook_client.clone()),
            kind_registry: store.kinds.clone(),
        });

        let heartbeats = NodeHeartbeats::new(boot::has_rebooted(&config.data_dir).await);
        let seeds = Arc::new(SeedGenerator::new(rand::random()));
        let clocks = trust.clocks.clone();
        let sessions = SessionManager::new(SessionDependencies {
            replica: replica.clone(),
            heartbeats: heartbeats.clone(),
            cluster_id: config.cluster_id.clone(),
            epoch: config.epoch,
            masters: addresses.watch_api(),
            trust: trust.watch_node_trust(),
            cluster_settings: config.cluster_settings.clone(),
            now: Arc::new(move || clocks.now()),
            seeds: seeds.clone(),
            settings: settings.subscribe(),
            services: control.clone(),
            encryptor: keys.clone(),
            epochs: Some(EpochSigner {
                trust: trust.clone(),
                cluster_id: config.cluster_id.clone(),
                peers: peers.clone(),
            }),
            other_masters: Some(OtherMasterClients {
                own_id: member_id,
                clients: peers.clone(),
                addresses: addresses.clone(),
            }),
            shutdown: stop,
        });
        let feed =
            Arc::new(FeedPublisher::new(config.clone(), replica.clone(), sessions.clone(), settings.subscribe()));
        let usages = Arc::new(UsageCollector {
            member_id,
            sessions: sessions.clone(),
            peers: peers.clone(),
            addresses: addresses.clone(),
            now: Arc::new(Timestamp::now),
        });

        // Webhooks are reached through node sessions, whose writes call webhooks. This closes the circle.
        let relay = Arc::new(GrpcStreamRelay { member_id, peers: peers.clone(), addresses: addresses.clone() });
        let streams = Arc::new(StreamDialer { sessions: sessions.clone(), relay: relay.clone() });
        let backends = Arc::new(BackendHttpsClient::new(replica.clone(), streams.clone(), keys.clone()));
        webhook_client.attach(&backends);

        let signer = Arc::new(ServiceAccountSigner {
            replica: replica.clone(),
            keys: keys.clone(),
            clocks: trust.clocks.clone(),
            verified: Default::default(),
        });
        Self {
            settings,
            control,
            webhooks,
            seeds,
            heartbeats,
            sessions,
            feed,
            usages,
            relay,
            streams,
            backends,
            signer,
        }
    }
}
