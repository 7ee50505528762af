//! Starts and connects the kubelet's tasks, and tears a node down.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rpc::pb;
use rpc::pki::CertificateReport;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::client::session::KubeletSession;
use crate::client::uplink::MasterConnector;
use crate::context::{BRIDGE_STARTING, KubeletContext, KubeletContextParams};
use crate::fencing::guard::{self, FencingGuard};
use crate::image::image_gc;
use crate::node::MachineInfo;
use crate::node::address::AddressTracker;
use crate::node::certificate::NodeCertificateManager;
use crate::node::host::{HostMachine, LinuxHost};
use crate::node::ownership::NodeOwnershipClaim;
use crate::node::{self, pressure};
use crate::pod::checkpoint::{CheckpointStore, KubeletCheckpoint};
use crate::pod::manager::{CHECKPOINT_START_DELAY, PodManager, adopt, with_runtime_timeout};
use crate::pod::static_pods;
use crate::runtime::docker::DockerRuntime;
use crate::runtime::{self, ContainerRuntime, PodBridgeConfig};
use crate::spec::podspec;
use crate::stats::endpoint::StatsSources;
use crate::stats::usage;
use crate::util::blocking;
use crate::util::containment::restart_on_panic;
use crate::volumes::tokens::ServiceAccountTokenClient;
use crate::volumes::{self, limits};
use crate::{Config, Error, network};

const NETWORK_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Every new node briefly lacks a pod CIDR. After this time, that is logged and reported with advice.
const CIDR_ADVICE_DELAY: Duration = Duration::from_secs(15);
const CIDR_PENDING: &str = "the masters have not assigned a pod CIDR to this node yet";
/// Maximum number of assignments that are queued while one is being applied.
const MAX_QUEUED_ASSIGNMENTS: usize = 16;

/// Runs the kubelet until `shutdown`. Containers keep running afterwards.
///
/// # Errors
/// Fails if the data directory or the node's certificate cannot be read. An unavailable container runtime is not an
/// error.
pub async fn run(config: Config, shutdown: CancellationToken) -> Result<(), Error> {
    let docker = DockerRuntime::new(&config.docker_host, &config.cluster_id, &config.node_uid);
    let guard = Arc::new(guard::GuardProcess::for_node(&config.cluster_id, &config.node_uid));
    let dependencies =
        |uplink| KubeletDependencies { runtime: Arc::new(docker), uplink, host: Arc::new(LinuxHost), guard };
    run_with_certificates(config, dependencies, shutdown).await
}

/// Runs the kubelet with certificate renewal on custom dependencies, which a callback builds from the uplink to the
/// masters.
pub async fn run_with_certificates(
    config: Config,
    dependencies: impl FnOnce(Arc<dyn MasterConnector>) -> KubeletDependencies,
    shutdown: CancellationToken,
) -> Result<(), Error> {
    let (certificate, certificate_state) = NodeCertificateManager::load(&config)?;
    let renewal = certificate.run(shutdown.clone());
    let run = run_tasks(
        config,
        dependencies(Arc::new(certificate_state.masters)),
        certificate_state.trust_updates,
        certificate_state.report,
        shutdown,
    );
    tokio::pin!(run);
    tokio::select! {
        ran = &mut run => ran,
        () = renewal => run.await,
    }
}

/// The external systems that a kubelet uses. Tests, simulations and hollow nodes replace them with fakes.
pub struct KubeletDependencies {
    /// The container runtime that runs the pods.
    pub runtime: Arc<dyn ContainerRuntime>,
    /// Opens sessions with the masters.
    pub uplink: Arc<dyn MasterConnector>,
    /// Provides statistics and identifiers of the machine.
    pub host: Arc<dyn HostMachine>,
    /// Stops pods whose fencing leases expire.
    pub guard: Arc<dyn FencingGuard>,
}

/// Runs the kubelet on the given dependencies until `shutdown`, without managing certificates.
///
/// # Errors
/// Fails if the data directory cannot be used or a kubelet task panics.
pub async fn run_with_dependencies(
    config: Config,
    dependencies: KubeletDependencies,
    shutdown: CancellationToken,
) -> Result<(), Error> {
    let reported = watch::Sender::new(CertificateReport::default());
    run_tasks(config, dependencies, watch::Sender::new(None), reported.subscribe(), shutdown).await
}

async fn run_tasks(
    mut config: Config,
    KubeletDependencies { runtime, uplink, host, guard }: KubeletDependencies,
    trust_updates: watch::Sender<Option<pb::Trust>>,
    certificate_report: watch::Receiver<CertificateReport>,
    shutdown: CancellationToken,
) -> Result<(), Error> {
    std::fs::create_dir_all(&config.data_dir).map_err(|source| Error::Io { path: config.data_dir.clone(), source })?;
    // The container runtime needs absolute paths.
    config.data_dir =
        config.data_dir.canonicalize().map_err(|source| Error::Io { path: config.data_dir.clone(), source })?;
    let store = CheckpointStore::open(&config.data_dir)?;
    let mut checkpoint = store.load();
    if checkpoint.epoch < config.epoch {
        checkpoint.epoch = config.epoch;
        // The saved revision belongs to the earlier epoch, and can be higher than those of a restored snapshot.
        checkpoint.revision = 0;
    }
    let identity = host.identity();
    let boot_id = identity.boot_id.clone();
    let rebooted = !checkpoint.boot_id.is_empty() && checkpoint.boot_id != boot_id;
    checkpoint.boot_id.clone_from(&boot_id);
    uplink.set_addresses(known_masters(&config, &checkpoint));
    let mut address = AddressTracker::new(host.clone(), uplink.clone(), config.node_ip, &checkpoint.machine.address);
    address.start().await;
    let claim = NodeOwnershipClaim::new(host.machine_id(&config.data_dir), address.local(), &checkpoint);

    let machine = MachineInfo::new(identity, &host.stats(&config.data_dir), &config);
    let (cidr, cidr_rx) = watch::channel(checkpoint.pod_cidr.clone());
    let (bridge_tx, bridge) = watch::channel(Err(BRIDGE_STARTING.to_owned()));
    let (runtime_error, runtime_error_rx) = watch::channel(String::new());
    let (measured, usage_rx) = watch::channel(None);
    let sources = StatsSources {
        host: host.clone(),
        data_dir: config.data_dir.clone(),
        max_pods: machine.pods,
        usage: usage_rx.clone(),
        metrics: config.metrics,
    };
    let mut shared = KubeletContext::new(KubeletContextParams {
        runtime: runtime.clone(),
        data_dir: config.data_dir.clone(),
        name_prefix: podspec::short_hash(&config.cluster_id, &config.node_uid),
        node_name: config.node_name.clone(),
        host_ip: address.announced(),
        allocatable: machine.allocatable,
        guard,
        bridge,
        sources,
        checkpoint,
    });
    shared.claim = claim;
    shared.tokens = ServiceAccountTokenClient::new(uplink.client());
    shared.proxy.0.clone_from(&config.proxy);
    if let Some(link) = &config.proxy {
        shared.problems = link.problems.clone();
    }
    let shared = Arc::new(shared);
    crate::network::proxy::start_proxy(&shared, uplink.client());
    let recorder = &shared.recorder;
    recorder.record_node_event(&config.node_uid, "Normal", "Starting", "Starting kubelet.");
    if rebooted {
        let text = format!("Node {} has been rebooted, boot id: {boot_id}", config.node_name);
        recorder.record_node_event(&config.node_uid, "Warning", "Rebooted", &text);
    }
    let alive = match with_runtime_timeout(runtime.list(None)).await {
        Ok(containers) => {
            tracing::info!(containers = containers.len(), rebooted, "starting kubelet");
            adopt(&shared, &containers)
        }
        Err(error) => {
            tracing::error!("{error}");
            runtime_error.send_replace(error.to_string());
            BTreeSet::new()
        }
    };

    let (node_changed, node_rx) = watch::channel(Bytes::new());
    let (assignments, assigned) = mpsc::channel(MAX_QUEUED_ASSIGNMENTS);
    let session = KubeletSession {
        shared: shared.clone(),
        uplink,
        cluster_id: config.cluster_id.clone(),
        node_name: config.node_name.clone(),
        node_uid: config.node_uid.clone(),
        node: node_rx.clone(),
        assignments,
        trust: trust_updates,
        usage: usage_rx,
        instance: format!("{:016x}", rand::random::<u64>()),
        restart: config.restart.clone(),
        pinned_masters: config.pinned_masters.subscribe(),
    };
    if !alive.is_empty() {
        crate::volumes::cloud_disk::refresh_disks_in_use(&shared).await;
    }
    let pods = PodManager::new(shared.clone(), cidr, runtime_error);
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(pods.run(assigned, alive, CHECKPOINT_START_DELAY, shutdown.clone()));
    tasks.spawn(reconcile_network(
        config.clone(),
        shared.clone(),
        cidr_rx,
        runtime_error_rx.clone(),
        bridge_tx,
        shutdown.clone(),
    ));
    let (capacity, data_dir) = (config.capacity.clone(), config.data_dir.clone());
    tasks.spawn(restart_on_panic("usage", shared.clone(), shutdown.clone(), move |shared, stop| {
        usage::run(shared, host.clone(), capacity.clone(), data_dir.clone(), measured.clone(), stop)
    }));
    let (keeps, stop) = (crate::volumes::cloud_disk::monitor_disks(shared.clone()), shutdown.clone());
    tasks.spawn(async move { stop.run_until_cancelled(keeps).await.unwrap_or_default() });
    let seen = node::NodeStatusInputs { runtime_error: runtime_error_rx, certificate: certificate_report };
    tasks.spawn(node::run(config.clone(), machine, shared.clone(), seen, node_changed, shutdown.clone()));
    let (node_uid, images, thresholds) = (config.node_uid.clone(), config.images, config.pressure);
    tasks.spawn(restart_on_panic("image_gc", shared.clone(), shutdown.clone(), move |shared, stop| {
        image_gc::run(shared, node_uid.clone(), images, stop)
    }));
    tasks.spawn(restart_on_panic("pressure", shared.clone(), shutdown.clone(), move |shared, stop| {
        pressure::run(shared, thresholds, stop)
    }));
    tasks.spawn(crate::volumes::pvc::reclaim(shared.clone(), config.node_uid.clone(), shutdown.clone()));
    let (tracking, stop) = (address.run(shared.clone(), config.node_uid.clone()), shutdown.clone());
    tasks.spawn(async move { stop.run_until_cancelled(tracking).await.unwrap_or_default() });
    tasks.spawn(restart_on_panic("limits", shared.clone(), shutdown.clone(), limits::run));
    tasks.spawn(static_pods::run(shared.clone(), config.clone(), shutdown.clone()));
    if let Some(grace) = config.shutdown_grace {
        tasks.spawn(crate::node::shutdown::run(shared.clone(), grace, config.interrupted.clone(), shutdown.clone()));
    }
    tasks.spawn(write_checkpoints(shared.clone(), store, shutdown.clone()));
    let stop = shutdown.clone();
    tasks.spawn(async move {
        let mut ready = node_rx;
        // The first Hello carries the Node object.
        let certificate_state = tokio::select! {
            () = stop.cancelled() => false,
            ready = ready.wait_for(|node| !node.is_empty()) => ready.is_ok(),
        };
        if certificate_state {
            session.run(stop).await;
        }
    });
    let mut failed = None;
    while let Some(ended) = tasks.join_next().await {
        if let Err(error) = ended {
            failed.get_or_insert(Error::Invalid(format!("a kubelet task failed: {error}")));
            shutdown.cancel();
        }
    }
    failed.map_or(Ok(()), Err)
}

/// Returns the masters' API addresses from the checkpoint in this data directory. The list is empty if the node has
/// never run.
pub fn checkpointed_masters(data_dir: &Path) -> Vec<String> {
    CheckpointStore::open(data_dir).map(|store| store.load().masters).unwrap_or_default()
}

/// Returns the masters' addresses from the checkpoint, followed by the configured ones.
fn known_masters(config: &Config, checkpoint: &KubeletCheckpoint) -> Vec<String> {
    crate::client::session::master_addresses(
        checkpoint,
        &[config.masters.clone(), config.pinned_masters.borrow().clone()].concat(),
    )
}

/// Creates the pod bridge once the pod CIDR is known, and again after it was removed or the container runtime
/// restarted.
async fn reconcile_network(
    config: Config,
    shared: Arc<KubeletContext>,
    mut cidr: watch::Receiver<String>,
    mut runtime_error: watch::Receiver<String>,
    made: watch::Sender<Result<PodBridgeConfig, String>>,
    shutdown: CancellationToken,
) {
    let mut offers = shared.proxy.watch_network_settings();
    let advise_at = tokio::time::Instant::now() + CIDR_ADVICE_DELAY;
    loop {
        let desired = cidr.borrow_and_update().clone();
        let is_cidr_pending = desired.is_empty() && tokio::time::Instant::now() < advise_at;
        let offer = offers.borrow_and_update().clone().unwrap_or_else(|| Err(BRIDGE_STARTING.to_owned()));
        let up = runtime_error.borrow_and_update().is_empty();
        let result = if is_cidr_pending {
            Err(CIDR_PENDING.to_owned())
        } else if desired.is_empty() {
            Err(format!(
                "{CIDR_PENDING}. If they are reachable, the cluster's --cluster-cidr has no free /24 left: delete an unused \
                 Node, or create the cluster with a wider range"
            ))
        } else if !up {
            Err("the container runtime is unavailable".to_owned())
        } else {
            create_bridge(&config, &shared, &desired, offer).await
        };
        let retry = !desired.is_empty() && up && result.is_err();
        let interface = result.as_ref().ok().map(|bridge| bridge.interface.clone());
        made.send_if_modified(|current| {
            let changed = *current != result;
            if changed
                && let Err(reason) = &result
                && reason != BRIDGE_STARTING
                && !is_cidr_pending
            {
                tracing::warn!("pod network: {reason}");
            }
            *current = result;
            changed
        });
        let pause = async {
            if retry {
                tokio::time::sleep(NETWORK_RETRY_INTERVAL).await;
            } else if is_cidr_pending {
                tokio::time::sleep_until(advise_at).await;
            } else if let Some(interface) = &interface {
                network::interface_removed(interface).await;
            } else {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            () = shutdown.cancelled() => return,
            changed = cidr.changed() => if changed.is_err() { return },
            changed = runtime_error.changed() => if changed.is_err() { return },
            Ok(()) = offers.changed() => {}
            () = shared.bridge_missing.notified() => {}
            () = pause => {}
        }
    }
}

async fn create_bridge(
    config: &Config,
    shared: &KubeletContext,
    cidr: &str,
    offer: Result<rpc::link::PodNetworkSettings, String>,
) -> Result<PodBridgeConfig, String> {
    let subnet = cidr.parse().map_err(|error| format!("the pod CIDR {cidr:?} of this node is invalid: {error}"))?;
    let bridge =
        PodBridgeConfig { mtu: offer?.mtu, ..network::bridge(&config.cluster_id, &shared.name_prefix, subnet) };
    shared.runtime.ensure_bridge(&bridge).await.map_err(|error| error.to_string())?;
    Ok(bridge)
}

/// Writes the checkpoint whenever it changes. Changes made during a write are included in the next one.
async fn write_checkpoints(shared: Arc<KubeletContext>, store: CheckpointStore, shutdown: CancellationToken) {
    let store = Arc::new(store);
    loop {
        let last = tokio::select! {
            () = shutdown.cancelled() => true,
            () = shared.checkpoint_dirty.notified() => false,
        };
        let (checkpoint, store) = (shared.snapshot_checkpoint(), store.clone());
        let pause = checkpoint.pause_after_write();
        let written = blocking::call(move || store.save(&checkpoint)).await;
        if let Ok(Err(error)) = written {
            tracing::error!(%error, "failed to write pod checkpoint; a reboot would use an outdated assignment");
        }
        if last {
            return;
        }
        if let Some(pause) = pause {
            // A shutdown ends the pause, and the next round writes the last checkpoint.
            shutdown.run_until_cancelled(tokio::time::sleep(pause)).await;
        }
    }
}

fn to_kubelet_error(error: runtime::Error) -> Error {
    Error::Docker(error.to_string())
}

/// Kills and removes this node's containers immediately, as if the machine had died. Returns their number.
///
/// # Errors
/// Fails if Docker is unavailable or rejects a request.
pub async fn kill_containers(docker_host: &str, cluster_id: &str, node_uid: &str) -> Result<usize, Error> {
    let docker = DockerRuntime::new(docker_host, cluster_id, node_uid);
    let mut containers = docker.list(None).await.map_err(to_kubelet_error)?;
    // Remove app containers before the sandboxes whose network they share.
    containers.sort_by_key(runtime::RuntimeContainer::is_sandbox);
    for part in containers.chunks(crate::context::MAX_NAMESPACE_OPERATIONS) {
        let removals = part.iter().map(|container| docker.remove(&container.id));
        for removed in futures::future::join_all(removals).await {
            removed.map_err(to_kubelet_error)?;
        }
    }
    guard::GuardProcess::for_node(cluster_id, node_uid).remove();
    Ok(containers.len())
}

/// Removes this node's containers, network and pod directories (`hactl cluster leave`). The data of claims stays.
///
/// # Errors
/// Fails if Docker is unavailable or rejects a request, or if a volume cannot be unmounted.
pub async fn teardown(docker_host: &str, cluster_id: &str, node_uid: &str, data_dir: &Path) -> Result<(), Error> {
    kill_containers(docker_host, cluster_id, node_uid).await?;
    let docker = DockerRuntime::new(docker_host, cluster_id, node_uid);
    docker.remove_networks().await.map_err(to_kubelet_error)?;
    release_volumes(data_dir)
}

/// Unmounts and removes the volumes of all pods in this data directory. Data that is mounted from elsewhere is left
/// untouched.
///
/// # Errors
/// Fails if a volume stays mounted. The data directory must not be removed then.
pub fn release_volumes(data_dir: &Path) -> Result<(), Error> {
    for uid in volumes::pod_uids_on_disk(data_dir) {
        volumes::release(&volumes::PodDir::new(data_dir, &uid)).map_err(Error::Invalid)?;
    }
    Ok(())
}
