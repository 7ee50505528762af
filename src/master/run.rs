//! Starts the components of a master in order, and shuts them down gracefully.
//!
//! The stages are in `startup`. The background tasks and their policies are here:
//!
//! - `essential`: the master stops if the task ends.
//! - `restarting`: the task starts again whenever it ends.
//! - `once`: the task is expected to end.
//! - `graceful`, with any of these: the task watches the stop token and finishes its work at shutdown.

use std::sync::Arc;
use std::time::Duration;

use base::health::Registry;
use base::task::{Supervisor, Tasks};
use futures::future::BoxFuture;
use jiff::Timestamp;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::aggregation::{availability, front_proxy};
use crate::check::Check;
use crate::controllers::{cloud_controller, token_secrets};
use crate::leader::{LeaderContext, Task};
use crate::membership::fence::{self, Fence};
use crate::membership::{address_change, hash_check, heartbeat_relay, maintenance, memory, voter};
use crate::operations::rolling::RollingDriver;
use crate::operations::rolling::versions::StateVersionUpgrader;
use crate::operations::rotation::Rotations;
use crate::operations::{backup, manifests};
use crate::server::audit::FileAuditLog;
use crate::startup::handlers;
use crate::startup::identity::Identity;
use crate::startup::listeners::{ListenAddresses, Listeners};
use crate::startup::operations::Operations;
use crate::startup::services::{Extensions, Services};
use crate::startup::store::Store;
use crate::status::gauges;
use crate::{AcmeConfig, Config, Error, oidc, server};

/// Timeout for each stage of a graceful shutdown, except for stopping Raft.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval at which the limits are exported although no setting has changed, because some follow from the memory.
const LIMIT_METRICS_INTERVAL: Duration = Duration::from_secs(10);

/// Runs this master until `shutdown` or a fatal error.
///
/// # Errors
/// Fails if the master cannot start, is fenced, finds its storage corrupt or loses an essential task. The error names
/// the cause and the remedy.
pub fn run(config: Config, shutdown: CancellationToken) -> BoxFuture<'static, Result<(), Error>> {
    Box::pin(async move { run_with(config, shutdown, |_| {}).await })
}

/// Runs this master like `run`, and calls `on_listening` with the bound addresses before serving anything.
pub(crate) async fn run_with(
    mut config: Config,
    shutdown: CancellationToken,
    on_listening: impl FnOnce(ListenAddresses) + Send,
) -> Result<(), Error> {
    let health = config.health.clone();
    let identity = Identity::load(&config)?;
    let extensions = Extensions::load(&config, &health)?;
    let peers = identity.peer_clients(&config);
    fence::check_no_duplicate(&peers, &config).await?;

    match base::task::blocking(config.read_memory).await {
        Ok(bytes) => config.fit_into(bytes),
        Err(error) => tracing::warn!(%error, "failed to read this master's memory; its caches are not limited by it"),
    }

    // Bind both ports before opening the databases.
    let listeners = Listeners::bind(&config, &identity.trust).await?;
    listeners.fill_in_advertised_ports(&mut config);
    on_listening(listeners.addresses);
    let config = Arc::new(config);
    let Some(store) = Store::open(&config, &identity, peers, &shutdown).await? else { return Ok(()) };

    // The tasks outlive `shutdown`, because leadership is transferred first. The peer port stops last.
    let mut tasks = Tasks::new(&CancellationToken::new(), &health);
    let mut peer_tasks = Tasks::new(&CancellationToken::new(), &health);
    // The hash check cancels this early if it quarantines this master.
    let serving = tasks.stop_token();

    let services = Services::new(&config, &identity, &store, tasks.stop_token()).await;
    let operations = Operations::new(&config, &identity, &store, &services, &extensions, &health);
    let fence = Fence {
        config: config.clone(),
        incarnation: identity.incarnation,
        consensus: store.consensus.clone(),
        peers: store.peers.clone(),
        addresses: store.addresses.clone(),
    };

    let sso = oidc::Config::read(&config.cluster_settings.current(), &store.replica.local_state(), &identity.keys);
    extensions.oidc.configure(sso).await;
    let http = handlers::kubernetes_api(&config, &store, &services, &operations, &extensions, &serving);
    let grpc = handlers::grpc_api(&config, &identity, &store, &services, &operations);
    let api = handlers::api_port(&config, &store, &services, &operations, &extensions, http.clone(), grpc);
    tasks.graceful().essential("api-port", listeners.api.serve(api, tasks.stop_token()));

    // The peer port runs on the Raft runtime, so that no other work delays a heartbeat.
    let peer = handlers::peer_port(&config, &identity, &store, &services, &operations);
    let peer_port = listeners.peer.serve(peer, peer_tasks.stop_token());
    peer_tasks.graceful().on(store.consensus.runtime()).essential("peer-port", peer_port);

    spawn_settings_tasks(&tasks, &config, &store);
    let leader = spawn_controllers(&tasks, &config, &identity, &store, &services, &operations);
    crate::health::spawn(&tasks, &store.consensus, &health, &leader.progress);
    spawn_network_feed(&tasks, &leader, &services);
    spawn_leader_tasks(&tasks, leader, &operations);
    spawn_cloud_controller(&tasks, &identity, &store, &services);
    spawn_acme_controller(&tasks, &config, &store, &services);
    spawn_credential_tasks(&tasks, &identity, &store, &services, &operations);
    spawn_registry_seeder(&tasks, &config, &store, http.clone());
    spawn_oidc(&tasks, &config, &identity, &store, &extensions, http.clone());
    spawn_membership_tasks(&tasks, &config, &identity, &store, &services, &fence);
    spawn_heartbeat_relay(&tasks, &store, &services);
    spawn_storage_checks(&tasks, &store, &services, &health, &serving);
    spawn_quarantine_tasks(&tasks, &config, &store);
    spawn_snapshots(&tasks, &config, &store, &operations, &health);
    spawn_manifests(&tasks, &config, &store, http, &health, &serving);
    spawn_monitoring(&tasks, &config, &store, &operations, &extensions);
    spawn_shedding(&tasks, &store, &services, &operations);

    let ListenAddresses { api, peer } = listeners.addresses;
    tracing::info!(%api, %peer, member = config.member_id, cluster = config.cluster_id, "master started");
    config.started.cancel();

    let result = tokio::select! {
        biased;
        () = shutdown.cancelled() => Ok(()),
        // Corruption is the only disk problem that stops the process, because the data can no longer be trusted.
        reason = store.consensus.failed() => Err(Error::Consensus(consensus::Error::Corrupt(reason))),
        error = fence.run() => Err(error),
        failure = tasks.failed() => Err(Error::Task(failure)),
        failure = peer_tasks.failed() => Err(Error::Task(failure)),
    };

    shut_down(&store, tasks, peer_tasks, extensions.audit).await;
    result
}

/// Starts the tasks that keep the cluster's settings current in memory, on disk and in the store.
fn spawn_settings_tasks(tasks: &Supervisor, config: &Config, store: &Store) {
    let channel = config.cluster_settings.clone();
    let replica = store.replica.clone();
    tasks.restarting("settings", move || channel.clone().follow(replica.clone()));

    let channel = config.cluster_settings.clone();
    let replica = store.replica.clone();
    let data_dir = config.data_dir.clone();
    let save = move || crate::settings::cache::run(channel.clone(), replica.clone(), data_dir.clone());
    tasks.restarting("settings-cache", save);

    let channel = config.cluster_settings.clone();
    let replica = store.replica.clone();
    let seed = move |term| crate::settings::seed::run(channel.clone(), replica.clone(), term);
    Task::new("settings-seed", seed).spawn(tasks, &store.replica);
}

/// Starts the leader's loops and the tasks that keep their settings current, and returns their context.
fn spawn_controllers(
    tasks: &Supervisor,
    config: &Config,
    identity: &Identity,
    store: &Store,
    services: &Services,
    operations: &Operations,
) -> LeaderContext {
    let settings = services.settings.clone();
    let leader = LeaderContext {
        replica: store.replica.clone(),
        settings: settings.subscribe(),
        services: services.control.clone(),
        heartbeats: services.heartbeats.clone(),
        now: Arc::new(Timestamp::now),
        seeds: services.seeds.clone(),
        store_limits: config.current_store_limits(store.replica.clone()),
        usages: services.usages.clone(),
        aggregation: services.backends.clone(),
        progress: Default::default(),
    };
    tasks.graceful().essential("leader", leader.clone().run(tasks.clone()));

    let channel = config.cluster_settings.clone();
    let sender = settings.clone();
    tasks.restarting("controller-settings", move || channel.clone().forward(sender.clone()));

    let refresher = maintenance::Refresher {
        replica: store.replica.clone(),
        members: store.members.clone(),
        peers: store.peers.clone(),
        trust: identity.trust.clone(),
        settings: settings.clone(),
    };
    tasks.restarting("member-list", move || refresher.clone().run());

    let addresses = store.addresses.clone();
    let unready = operations.checks.shedding.unready.subscribe();
    tasks.restarting("resolve-masters", move || {
        maintenance::resolve_periodically(addresses.watch_api(), unready.clone(), settings.clone())
    });
    leader
}

/// Starts the compiler of the network feed, and the leader's task that writes the statuses of Gateway API.
fn spawn_network_feed(tasks: &Supervisor, leader: &LeaderContext, services: &Services) {
    let feed = services.feed.clone();
    feed.spawn(tasks);

    let context = leader.clone();
    let write = move |term| feed.clone().write_statuses(context.clone(), term);
    Task::new("gateway-status", write).spawn(tasks, &leader.replica);
}

/// Starts the leader's tasks for upgrades and aggregated API servers.
fn spawn_leader_tasks(tasks: &Supervisor, leader: LeaderContext, operations: &Operations) {
    let replica = &leader.replica;

    let cluster = operations.rolling_target.clone();
    let context = leader.clone();
    let drive = move |term| RollingDriver::new(cluster.clone(), context.clone(), term).run();
    Task::new("upgrade", drive).surviving_lease_lapses().spawn(tasks, replica);

    let upgrader = Arc::new(StateVersionUpgrader::new(operations.rolling_target.clone()));
    Task::new("state-version", move |_| upgrader.clone().run()).spawn(tasks, replica);

    let context = Arc::new(leader.clone());
    let probe = move |term| availability::run(context.clone(), term);
    Task::new("apiservice-availability", probe).spawn(tasks, replica);
}

fn spawn_cloud_controller(tasks: &Supervisor, identity: &Identity, store: &Store, services: &Services) {
    if services.settings.borrow().cloud.is_none() {
        return;
    }

    let runner = cloud_controller::Runner {
        settings: services.settings.subscribe(),
        services: services.control.clone(),
        consensus: store.consensus.clone(),
        replica: store.replica.clone(),
        members: store.members.clone(),
        heartbeats: services.heartbeats.clone(),
        trust: identity.trust.clone(),
    };
    Task::new("cloud", move |term| runner.clone().run(term)).surviving_lease_lapses().spawn(tasks, &store.replica);
}

fn spawn_acme_controller(tasks: &Supervisor, config: &Config, store: &Store, services: &Services) {
    let controller = crate::operations::acme::Controller {
        replica: store.replica.clone(),
        sessions: services.sessions.clone(),
        feed: services.feed.clone(),
    };
    let channel = config.cluster_settings.clone();
    let run = move |term| {
        let controller = controller.clone();
        channel
            .clone()
            .restart_on_change(|settings| AcmeConfig::of(settings), move |acme| controller.clone().run(acme, term))
    };
    Task::new("acme", run).surviving_lease_lapses().spawn(tasks, &store.replica);
}

/// Starts the task that stores the logins of this machine's `registries.yaml`, if it has one.
fn spawn_registry_seeder(tasks: &Supervisor, config: &Config, store: &Store, api: axum::Router) {
    let Some(file) = config.registries_file.clone() else { return };
    let replica = store.replica.clone();
    let seeder = crate::settings::registries::Seeder { file, replica, api, health: config.health.clone() };
    tasks.once("registry-logins", seeder.run());
}

/// Starts the tasks that keep authentication with OpenID Connect in line with the settings.
fn spawn_oidc(
    tasks: &Supervisor,
    config: &Config,
    identity: &Identity,
    store: &Store,
    extensions: &Extensions,
    api: axum::Router,
) {
    let replica = store.replica.clone();
    let keys = identity.keys.clone();
    if let Some(file) = config.client_secret_file.clone() {
        let health = config.health.clone();
        let seeder = oidc::secret::Seeder { file, replica: replica.clone(), keys: keys.clone(), api, health };
        tasks.once("oidc-secret", seeder.run());
    }

    let channel = config.cluster_settings.clone();
    let authenticator = extensions.oidc.clone();
    let read =
        move |settings: &::settings::ClusterSettings| oidc::Config::read(settings, &replica.local_state(), &keys);
    let start = move |sso| authenticator.clone().run(sso);
    tasks.restarting("oidc", move || channel.clone().restart_on_change(read.clone(), start.clone()));
}

/// Starts the tasks that keep certificates, keys and tokens valid.
fn spawn_credential_tasks(
    tasks: &Supervisor,
    identity: &Identity,
    store: &Store,
    services: &Services,
    operations: &Operations,
) {
    let trust = identity.trust.clone();
    let stop = tasks.stop_token();
    tasks.graceful().restarting("master-certificates", move || trust.clone().run(stop.clone()));

    let monitor = crate::membership::clock_monitor::Monitor {
        consensus: store.consensus.clone(),
        members: store.members.clone(),
        trust: identity.trust.clone(),
        health: operations.reporter.health.clone(),
    };
    tasks.restarting("clock-monitor", move || monitor.clone().run());

    let replica = &store.replica;
    let Rotations { encryption_keys, signing_keys, authorities, .. } = operations.rotations.clone();
    Task::new("encryption-keys", move |_| encryption_keys.clone().run()).spawn(tasks, replica);
    Task::new("token-signing-keys", move |_| signing_keys.clone().run()).spawn(tasks, replica);
    Task::new("certificate-authorities", move |_| authorities.clone().run()).spawn(tasks, replica);

    let controller = token_secrets::Controller {
        replica: replica.clone(),
        sessions: services.sessions.clone(),
        trust: identity.trust.clone(),
        keys: identity.keys.clone(),
        signer: services.signer.clone(),
    };
    Task::new("token-secrets", move |term| controller.clone().run(term)).spawn(tasks, replica);

    let renewer =
        front_proxy::Renewer { replica: replica.clone(), trust: identity.trust.clone(), keys: identity.keys.clone() };
    Task::new("front-proxy-certificates", move |_| renewer.clone().run()).spawn(tasks, replica);
}

/// Starts the tasks that keep this master in the Raft membership, with its current addresses.
fn spawn_membership_tasks(
    tasks: &Supervisor,
    config: &Arc<Config>,
    identity: &Identity,
    store: &Store,
    services: &Services,
    fence: &Fence,
) {
    let promoter = voter::Promoter {
        config: config.clone(),
        consensus: store.consensus.clone(),
        replica: store.replica.clone(),
        peers: store.peers.clone(),
        addresses: store.addresses.clone(),
        members: store.members.clone(),
        sessions: services.sessions.clone(),
        trust: identity.trust.clone(),
    };
    tasks.graceful().once("become-voter", promoter.run(identity.file.clone(), tasks.stop_token()));

    tasks.once("initial-revision", services.sessions.clone().record_baseline());

    let updater = address_change::Updater {
        config: config.clone(),
        consensus: store.consensus.clone(),
        replica: store.replica.clone(),
        peers: store.peers.clone(),
        fence: fence.clone(),
    };
    tasks.restarting("address-change", move || updater.clone().run());

    let own = config.clone();
    let replica = store.replica.clone();
    let peers = store.peers.clone();
    let notify = move |_term| crate::membership::former::notify(own.clone(), replica.clone(), peers.clone());
    Task::new("former-masters", notify).spawn(tasks, &store.replica);

    let config = config.clone();
    let replica = store.replica.clone();
    tasks.restarting("member-memory", move || memory::run(config.clone(), replica.clone()));
}

fn spawn_heartbeat_relay(tasks: &Supervisor, store: &Store, services: &Services) {
    let relay = heartbeat_relay::Relay {
        consensus: store.consensus.clone(),
        replica: store.replica.clone(),
        members: store.members.clone(),
        sessions: services.sessions.clone(),
        heartbeats: services.heartbeats.clone(),
        runtime: Handle::current(),
    };

    // The relay is essential: during the delay before a restart, the leader would miss heartbeats and evict healthy
    // nodes. If this master stops instead, the nodes connect to another one.
    tasks.on(store.consensus.runtime()).essential("relay-heartbeats", relay.clone().run());
    tasks.restarting("ping-suspects", move || relay.clone().ping_suspects());
}

fn spawn_storage_checks(
    tasks: &Supervisor,
    store: &Store,
    services: &Services,
    health: &Registry<Check>,
    serving: &CancellationToken,
) {
    let checker = hash_check::Checker {
        consensus: store.consensus.clone(),
        members: store.members.clone(),
        sessions: services.sessions.clone(),
        health: health.clone(),
        serving: serving.clone(),
    };
    tasks.restarting("hash-check", move || checker.clone().run());
}

fn spawn_quarantine_tasks(tasks: &Supervisor, config: &Config, store: &Store) {
    let monitor = crate::quarantine::Monitor {
        replica: store.replica.clone(),
        members: store.members.clone(),
        health: config.health.clone(),
    };
    tasks.restarting("quarantine", move || monitor.clone().run());

    let retrier = crate::quarantine::retry::Retrier {
        consensus: store.consensus.clone(),
        members: store.members.clone(),
        restart: config.retry.clone(),
    };
    tasks.restarting("quarantine-retry", move || retrier.clone().run());
}

fn spawn_snapshots(
    tasks: &Supervisor,
    config: &Arc<Config>,
    store: &Store,
    operations: &Operations,
    health: &Registry<Check>,
) {
    let saver = backup::auto::Saver {
        config: config.clone(),
        replica: store.replica.clone(),
        capturer: operations.capturer.clone(),
        health: health.clone(),
        progress: Default::default(),
    };
    let monitor = saver.clone();
    tasks.restarting("snapshot-monitor", move || monitor.clone().follow_settings(None));
    Task::new("snapshots", move |term| saver.clone().follow_settings(Some(term)))
        .surviving_lease_lapses()
        .spawn(tasks, &store.replica);
}

fn spawn_manifests(
    tasks: &Supervisor,
    config: &Config,
    store: &Store,
    api: axum::Router,
    health: &Registry<Check>,
    serving: &CancellationToken,
) {
    let Some(folder) = config.manifests.clone() else { return };

    let syncer = manifests::Syncer {
        config: folder,
        master: config.name.clone(),
        replica: store.replica.clone(),
        kinds: store.kinds.clone(),
        api,
        health: health.clone(),
        serving: serving.clone(),
    };
    tasks.restarting("manifests", move || syncer.clone().run());
}

/// Starts the tasks that publish this master's metrics and status.
fn spawn_monitoring(
    tasks: &Supervisor,
    config: &Config,
    store: &Store,
    operations: &Operations,
    extensions: &Extensions,
) {
    let channel = config.cluster_settings.clone();
    let audit = extensions.audit.clone();
    let replica = store.replica.clone();
    let record = move || server::settings_audit::run(channel.clone(), replica.clone(), audit.clone());
    tasks.restarting("settings-audit", record);

    let backends = extensions.audit.clone().backends();
    let replica = store.replica.clone();
    tasks.restarting("csr-audit", move || server::csr_audit::run(replica.clone(), backends.clone()));

    let mut changes = config.cluster_settings.subscribe();
    let store_limits = config.current_store_limits(store.replica.clone());
    let port_limits = config.current_port_limits();
    changes.mark_changed();
    tasks.once("limit-metrics", async move {
        while !matches!(tokio::time::timeout(LIMIT_METRICS_INTERVAL, changes.changed()).await, Ok(Err(_))) {
            store_limits().export_metrics();
            port_limits().export_metrics();
        }
    });

    let exporter = gauges::Exporter {
        member_id: config.member_id,
        consensus: store.consensus.clone(),
        replica: store.replica.clone(),
    };
    tasks.restarting("cluster-metrics", move || exporter.clone().run());

    let reporter = operations.reporter.clone();
    tasks.restarting("status-metrics", move || gauges::export_status(reporter.clone()));

    let reporter = operations.reporter.clone();
    tasks.restarting("salvage-advice", move || crate::status::salvage::log_advice(reporter.clone()));

    let replica = store.replica.clone();
    tasks.restarting("upgrade-metrics", move || crate::status::rolling::export_gauge(replica.clone()));

    if let Some(prometheus) = extensions.prometheus.clone() {
        let stop = tasks.stop_token();
        tasks.restarting("metrics-upkeep", move || server::metrics::run_upkeep(prometheus.clone(), stop.clone()));
        let replica = store.replica.clone();
        tasks.restarting("object-metrics-upkeep", move || server::metrics::run_object_upkeep(replica.clone()));
    }

    let cluster_api = operations.cluster_api.clone();
    tasks.restarting("cluster-api", move || cluster_api.clone().run());
}

/// Starts the tasks that publish readiness, and that move clients away from masters that lack it or have too many.
fn spawn_shedding(tasks: &Supervisor, store: &Store, services: &Services, operations: &Operations) {
    let checks = operations.checks.clone();
    tasks.restarting("publish-readiness", move || checks.clone().publish());

    let monitor = server::shedding::Monitor {
        checks: operations.checks.clone(),
        members: store.members.clone(),
        sessions: services.sessions.clone(),
    };
    tasks.restarting("probe-masters", move || monitor.clone().run());

    let sessions = services.sessions.clone();
    let members = store.members.clone();
    tasks.restarting("balance-sessions", move || sessions.clone().balance(members.clone()));
}

async fn shut_down(store: &Store, tasks: Tasks, peer_tasks: Tasks, audit: Arc<FileAuditLog>) {
    // Transfer leadership first, while all components still respond.
    store.resign().await;
    tasks.shut_down(SHUTDOWN_TIMEOUT).await;
    peer_tasks.shut_down(SHUTDOWN_TIMEOUT).await;
    store.consensus.shutdown().await;

    // Close the audit log on a detached thread, because its disk may hang.
    let (closed, done) = oneshot::channel();
    std::thread::spawn(move || {
        audit.close();
        let _ = closed.send(());
    });
    if tokio::time::timeout(SHUTDOWN_TIMEOUT, done).await.is_err() {
        tracing::warn!("timed out closing the audit log");
    }
    tracing::info!("master stopped");
}
