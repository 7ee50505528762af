//! Starts and connects the kubelet's tasks, and tears a node down.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::future::BoxFuture;
use rpc::pb;
use rpc::pki::NodeCertificateReport;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::client::events::KubeletEventRecorder;
use crate::client::outbox::KubeletStatusUpdateQueue;
use crate::client::session::KubeletSession;
use crate::client::uplink::MasterConnector;
use crate::config::Config;
use crate::dependencies::{KubeletDependencies, Options};
use crate::fencing::guard;
use crate::fencing::lease::FencingLeaseManager;
use crate::image::gc::ImageGarbageCollector;
use crate::image::pull::ImageManager;
use crate::image::unpack::ImageUnpacker;
use crate::network::bridge_manager::{PodBridge, PodBridgeError, PodBridgeManager};
use crate::network::proxy::KubeletToKubeProxyClient;
use crate::node::address::{NodeAddressSubscribers, NodeAddressTracker};
use crate::node::certificate::{NodeCertificateManager, UnreadableNodeCertError};
use crate::node::host::LinuxHost;
use crate::node::ownership::MachineClaimOnNodeName;
use crate::node::pressure::EvictionManager;
use crate::node::status::{NodeStatusInputs, Reporter};
use crate::node::{self, MachineInfo};
use crate::pod::checkpoint::{KubeletCheckpoint, KubeletCheckpointError, KubeletCheckpointStore};
use crate::pod::manager::{CHECKPOINT_START_DELAY, PodManager, adopt};
use crate::pod::static_pods;
use crate::pod::worker::PodWorkerContext;
use crate::runtime::{self, ContainerRuntimeServices};
use crate::spec::podspec;
use crate::stats::disk_usage::DiskUsageMeter;
use crate::stats::endpoint::KubeletStatsSources;
use crate::stats::server::KubeletApiListener;
use crate::stats::usage;
use crate::store::KubeletStateStore;
use crate::streams::KubeletStreamingServer;
use crate::util::blocking;
use crate::util::containment::restart_on_panic;
use crate::util::limiter::{MAX_NAMESPACE_OPERATIONS, MAX_NODE_OPERATIONS, PerNamespaceSemaphore};
use crate::volumes::csi::{CsiPlugin, CsiPluginConfig};
use crate::volumes::limits::EphemeralStorageLimitEnforcer;
use crate::volumes::manager::VolumeManager;
use crate::volumes::plugins::{self, cloud_disk::MountedCloudDisks};
use crate::volumes::tokens::ServiceAccountTokenClient;
use crate::volumes::{self, VolumeError};

/// The directory of the links to the containers' log files, as in Kubernetes.
const CONTAINER_LOGS_DIR: &str = "/var/log/containers";
/// The directory, within the data directory, that records how far each log file is written.
const LOG_CHECKPOINTS_DIR: &str = "kubelet/container-logs";

/// An error that prevents the kubelet from running or from tearing down its node.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The data directory cannot be used.
    #[error("{path}: {cause}")]
    Io {
        /// The data directory.
        path: PathBuf,
        /// The error from the file system.
        cause: std::io::Error,
    },
    /// The node's certificate cannot be read.
    #[error(transparent)]
    Certificate(#[from] UnreadableNodeCertError),
    /// The checkpoint's key cannot be read or created.
    #[error(transparent)]
    Checkpoint(#[from] KubeletCheckpointError),
    /// A call to the container runtime failed.
    #[error(transparent)]
    Runtime(#[from] runtime::Error),
    /// A volume cannot be unmounted or removed.
    #[error(transparent)]
    Volume(#[from] VolumeError),
    /// One of the kubelet's tasks panicked.
    #[error("a kubelet task failed: {0}")]
    TaskPanicked(tokio::task::JoinError),
}

/// Runs the kubelet until `shutdown`. Containers keep running afterwards.
///
/// # Errors
/// Fails if the data directory or the node's certificate cannot be read. An unavailable container runtime is not an
/// error.
pub fn run(config: Config, shutdown: CancellationToken) -> BoxFuture<'static, Result<(), Error>> {
    let services = runtime::select::connect(&config.runtime_endpoint, &config.cluster_id, &config.node_uid);
    let services = runtime::instrumented::instrument(services);
    let guard = Arc::new(guard::PodFencingWatchdogProcess::for_node(&config.cluster_id, &config.node_uid));
    let dependencies = move |uplink| KubeletDependencies {
        services,
        uplink,
        host: Arc::new(LinuxHost),
        guard,
        options: Options::default(),
    };
    Box::pin(run_with_certificates(config, dependencies, shutdown))
}

/// Runs the kubelet with certificate renewal on custom dependencies, which a callback builds from the uplink to the
/// masters.
pub async fn run_with_certificates(
    config: Config,
    dependencies: impl FnOnce(Arc<dyn MasterConnector>) -> KubeletDependencies,
    shutdown: CancellationToken,
) -> Result<(), Error> {
    let (certificate, certificate_state) = NodeCertificateManager::load(&config)?;
    let api_listener = KubeletApiListener::open(&config, certificate_state.masters.clone()).await;
    let renewal = certificate.run(shutdown.clone());
    let run = run_tasks(
        config,
        dependencies(Arc::new(certificate_state.masters)),
        certificate_state.trust_updates,
        certificate_state.report,
        api_listener,
        shutdown,
    );
    tokio::pin!(run);
    tokio::select! {
        ran = &mut run => ran,
        () = renewal => run.await,
    }
}

/// Runs the kubelet on the given dependencies until `shutdown`, without managing certificates.
///
/// # Errors
/// Fails if the data directory cannot be used or a kubelet task panics.
pub fn run_with_dependencies(
    config: Config,
    dependencies: KubeletDependencies,
    shutdown: CancellationToken,
) -> BoxFuture<'static, Result<(), Error>> {
    Box::pin(async move {
        let reported = watch::Sender::new(NodeCertificateReport::default());
        run_tasks(config, dependencies, watch::Sender::new(None), reported.subscribe(), None, shutdown).await
    })
}

/// Loads the checkpoint, and updates it for the configured epoch and this boot. Also returns whether the machine has
/// rebooted since it was written.
fn load_checkpoint(file: &KubeletCheckpointStore, config: &Config, boot_id: &str) -> (KubeletCheckpoint, bool) {
    let mut checkpoint = file.load();
    if checkpoint.epoch < config.epoch {
        checkpoint.epoch = config.epoch;
        // The saved revision belongs to the earlier epoch, and can be higher than those of a restored snapshot.
        checkpoint.revision = 0;
    }
    let rebooted = !checkpoint.boot_id.is_empty() && checkpoint.boot_id != boot_id;
    boot_id.clone_into(&mut checkpoint.boot_id);
    (checkpoint, rebooted)
}

/// The parts of one kubelet that its tasks have in common. Each task is given only those that it uses.
pub(crate) struct KubeletSharedComponents {
    pub workers: Arc<PodWorkerContext>,
    pub storage: Arc<EphemeralStorageLimitEnforcer>,
    pub garbage_collector: Arc<ImageGarbageCollector>,
    pub eviction: Arc<EvictionManager>,
    csi: Arc<CsiPlugin>,
    disks: MountedCloudDisks,
    host_ip: watch::Sender<String>,
    shutting_down: watch::Sender<bool>,
}

impl KubeletSharedComponents {
    /// Creates and connects the parts. It starts no task.
    pub fn new(
        config: &Config,
        dependencies: &KubeletDependencies,
        store: Arc<KubeletStateStore>,
        host_ip: String,
    ) -> Self {
        let KubeletDependencies { services, uplink, host, guard, options } = dependencies.clone();
        let ContainerRuntimeServices { runtime, images, network, .. } = services.clone();
        let (data_dir, name_prefix) = (&config.data_dir, podspec::short_hash(&config.cluster_id, &config.node_uid));
        let (host_ip, shutting_down) = (watch::Sender::new(host_ip), watch::Sender::new(false));
        let (pressures, disks) = (watch::Sender::new(BTreeSet::new()), MountedCloudDisks::default());
        let outbox = Arc::new(KubeletStatusUpdateQueue::default());
        let recorder = Arc::new(KubeletEventRecorder::new(&store.node_name, outbox.clone()));
        let operations = Arc::new(PerNamespaceSemaphore::new(MAX_NODE_OPERATIONS, MAX_NAMESPACE_OPERATIONS));
        let unpacker = Arc::new(ImageUnpacker::new(&services, host.clone(), data_dir.clone(), name_prefix.clone()));
        let tokens = Arc::new(ServiceAccountTokenClient::new(uplink.client()));
        let csi = Arc::new(CsiPlugin::new(CsiPluginConfig {
            data_dir: data_dir.clone(),
            root_dir: config.root_dir.clone(),
            boot_id: host.identity().boot_id,
            store: store.clone(),
            outbox: outbox.clone(),
            recorder: recorder.clone(),
            tokens: tokens.clone(),
        }));
        let volumes = Arc::new(VolumeManager {
            data_dir: data_dir.clone(),
            store: store.clone(),
            plugins: plugins::all(data_dir, &services, disks.clone(), csi.clone()),
            runtime: runtime.profile(),
        });
        let storage = Arc::new(EphemeralStorageLimitEnforcer {
            runtime: runtime.clone(),
            store: store.clone(),
            volumes: volumes.clone(),
            meter: DiskUsageMeter::new(runtime.clone(), data_dir.clone()),
        });
        let garbage_collector = Arc::new(ImageGarbageCollector {
            runtime: runtime.clone(),
            images: images.clone(),
            store: store.clone(),
            host: host.clone(),
            unpacker: unpacker.clone(),
            recorder: recorder.clone(),
        });
        let eviction = Arc::new(EvictionManager {
            runtime: runtime.clone(),
            store: store.clone(),
            host: host.clone(),
            storage: storage.clone(),
            garbage_collector: garbage_collector.clone(),
            pressures: pressures.clone(),
        });
        let workers = Arc::new(PodWorkerContext {
            image_manager: ImageManager::new(
                images.clone(),
                store.clone(),
                recorder.clone(),
                unpacker.clone(),
                operations.clone(),
                pressures.subscribe(),
            ),
            leases: Arc::new(FencingLeaseManager::new(guard)),
            proxy: KubeletToKubeProxyClient(config.proxy.clone()),
            bridge: PodBridge::new(Err(PodBridgeError::Starting)),
            host_ip: host_ip.subscribe(),
            pressures: pressures.subscribe(),
            shutting_down: shutting_down.subscribe(),
            admissions: Default::default(),
            options,
            runtime,
            images,
            network,
            store,
            outbox,
            recorder,
            volumes,
            unpacker,
            operations,
            tokens,
            host,
            name_prefix,
        });
        Self { workers, storage, garbage_collector, eviction, csi, disks, host_ip, shutting_down }
    }

    /// Returns the server for the masters' stream requests.
    fn stream_server(
        &self,
        config: &Config,
        usage: watch::Receiver<Option<Arc<pb::NodeUsage>>>,
        certificate: watch::Receiver<NodeCertificateReport>,
    ) -> KubeletStreamingServer {
        let PodWorkerContext { runtime, store, proxy, host, host_ip, .. } = &*self.workers;
        let stats = KubeletStatsSources {
            runtime: runtime.clone(),
            store: store.clone(),
            proxy: proxy.clone(),
            streams: Arc::default(),
            host: host.clone(),
            data_dir: config.data_dir.clone(),
            pod_logs_dir: config.pod_logs_dir.clone(),
            usage,
            certificate,
            metrics: config.metrics,
            cache: Default::default(),
        };
        KubeletStreamingServer {
            runtime: runtime.clone(),
            store: store.clone(),
            host_ip: host_ip.clone(),
            proxy: proxy.clone(),
            streams: stats.streams.clone(),
            stats: Arc::new(stats),
            agent: config.agent.clone(),
        }
    }

    /// Starts the tasks that watch and free the node's resources.
    fn spawn_housekeeping(&self, config: &Config, tasks: &mut JoinSet<()>, shutdown: &CancellationToken) {
        let PodWorkerContext { runtime, store, outbox, recorder, volumes, .. } = &*self.workers;
        let (node_uid, policy, thresholds) = (config.node_uid.clone(), config.images, config.pressure);
        tasks.spawn(until_cancelled(self.disks.clone().monitor(), shutdown.clone()));
        tasks.spawn(restart_on_panic("csi", self.csi.clone(), shutdown.clone(), |csi: Arc<CsiPlugin>, stop| {
            until_cancelled(csi.run(), stop)
        }));
        tasks.spawn(volumes.clone().reclaim(outbox.clone(), recorder.clone(), node_uid.clone(), shutdown.clone()));
        if !self.workers.options.reclaims_resources {
            return;
        }
        let collect = move |collector: Arc<ImageGarbageCollector>, stop| collector.run(node_uid.clone(), policy, stop);
        tasks.spawn(restart_on_panic("image_gc", self.garbage_collector.clone(), shutdown.clone(), collect));
        let evict = move |eviction: Arc<EvictionManager>, stop| eviction.run(thresholds, stop);
        tasks.spawn(restart_on_panic("pressure", self.eviction.clone(), shutdown.clone(), evict));
        tasks.spawn(restart_on_panic(
            "limits",
            self.storage.clone(),
            shutdown.clone(),
            EphemeralStorageLimitEnforcer::run,
        ));
        if let Some(pods) = config.pod_logs_dir.clone() {
            let checkpoints = config.data_dir.join(LOG_CHECKPOINTS_DIR);
            let directories = runtime::PodLogDirectories { pods, containers: CONTAINER_LOGS_DIR.into(), checkpoints };
            let write = |(runtime, directories): (Arc<dyn runtime::RuntimeService>, _), stop| {
                until_cancelled(async move { runtime.write_log_files(&directories).await }, stop)
            };
            tasks.spawn(restart_on_panic("log_files", (runtime.clone(), directories), shutdown.clone(), write));
        }
        if let Some(grace) = config.shutdown_grace {
            let (shutting_down, interrupted) = (self.shutting_down.clone(), config.interrupted.clone());
            tasks.spawn(node::shutdown::run(
                runtime.clone(),
                store.clone(),
                shutting_down,
                grace,
                interrupted,
                shutdown.clone(),
            ));
        }
    }
}

async fn until_cancelled(task: impl Future<Output = ()>, shutdown: CancellationToken) {
    shutdown.run_until_cancelled(task).await;
}

async fn run_tasks(
    mut config: Config,
    dependencies: KubeletDependencies,
    trust_updates: watch::Sender<Option<pb::Trust>>,
    certificate_report: watch::Receiver<NodeCertificateReport>,
    api_listener: Option<KubeletApiListener>,
    shutdown: CancellationToken,
) -> Result<(), Error> {
    let KubeletDependencies { services, uplink, host, options, .. } = dependencies.clone();
    config.api_port = api_listener.as_ref().map_or(0, |listener| listener.port);
    // The container runtime needs absolute paths.
    let absolute = std::fs::create_dir_all(&config.data_dir).and_then(|()| config.data_dir.canonicalize());
    config.data_dir = absolute.map_err(|cause| Error::Io { path: config.data_dir.clone(), cause })?;
    let file = KubeletCheckpointStore::open(&config.data_dir)?;
    let identity = host.identity();
    let (checkpoint, rebooted) = load_checkpoint(&file, &config, &identity.boot_id);
    uplink.set_addresses(known_masters(&config, &checkpoint));
    let mut address =
        NodeAddressTracker::new(host.clone(), uplink.clone(), config.node_ip, &checkpoint.machine.address);
    address.start().await;
    let claim = Arc::new(MachineClaimOnNodeName::new(host.machine_id(&config.data_dir), address.local(), &checkpoint));
    let machine = MachineInfo::new(identity, &host.stats(&config.data_dir), &config);
    let (cidr, cidr_rx) = watch::channel(checkpoint.pod_cidr.clone());
    let store = Arc::new(KubeletStateStore::new(checkpoint, &config.node_name, machine.allocatable, machine.pods));
    let parts = KubeletSharedComponents::new(&config, &dependencies, store.clone(), address.announced());
    let PodWorkerContext { runtime, outbox, recorder, proxy, bridge, leases, name_prefix, .. } = &*parts.workers;
    let problems = config.proxy.as_ref().map(|link| link.problems.clone()).unwrap_or_default();

    proxy.announce_existing(&store);
    proxy.publish_site(&address.announced(), claim.is_blocked(), uplink.client());
    recorder.record_node_event(&config.node_uid, "Normal", "Starting", "Starting kubelet.");
    if rebooted {
        let text = format!("Node {} has been rebooted, boot id: {}", config.node_name, machine.identity.boot_id);
        recorder.record_node_event(&config.node_uid, "Warning", "Rebooted", &text);
    }
    let (runtime_health, runtime_health_rx) = watch::channel(Ok(()));
    let alive = match runtime.profile().with_timeout(runtime.list_containers(None)).await {
        Ok(containers) => {
            tracing::info!(containers = containers.len(), rebooted, "starting kubelet");
            adopt(&store, &containers)
        }
        Err(error) => {
            tracing::error!("{error}");
            runtime_health.send_modify(|health| *health = Err(error));
            BTreeSet::new()
        }
    };

    let (measured, usage_rx) = watch::channel(None);
    let status = NodeStatusInputs {
        runtime: runtime.clone(),
        images: services.images,
        store: store.clone(),
        problems: problems.clone(),
        bridge: bridge.clone(),
        host_ip: parts.host_ip.subscribe(),
        pressures: parts.eviction.pressures.subscribe(),
        shutting_down: parts.shutting_down.subscribe(),
        disks: parts.disks.subscribe(),
        runtime_health: runtime_health_rx.clone(),
        certificate: certificate_report.clone(),
    };
    let reporter = Reporter::new(config.clone(), machine, status, outbox.clone(), recorder.clone());

    let (assignments, assigned) = mpsc::channel(options.max_queued_assignments);
    let session = KubeletSession {
        store: store.clone(),
        outbox: outbox.clone(),
        leases: leases.clone(),
        claim: claim.clone(),
        host: host.clone(),
        stream_server: Arc::new(parts.stream_server(&config, usage_rx.clone(), certificate_report.clone())),
        uplink,
        cluster_id: config.cluster_id.clone(),
        node_name: config.node_name.clone(),
        node_uid: config.node_uid.clone(),
        node: reporter.subscribe(),
        assignments,
        trust: trust_updates,
        usage: usage_rx,
        instance: format!("{:016x}", rand::random::<u64>()),
        restart: config.restart.clone(),
        pinned_masters: config.pinned_masters.subscribe(),
    };
    if !alive.is_empty() {
        parts.disks.refresh().await;
    }

    let mut tasks = JoinSet::new();
    if let Some(listener) = api_listener {
        let serving = listener.serve(session.stream_server.stats.clone());
        tasks.spawn(until_cancelled(serving, shutdown.clone()));
    }
    let (manifests, manifests_rx) = watch::channel(Vec::new());
    let pods = PodManager::new(parts.workers.clone(), claim.clone(), cidr, runtime_health);
    tasks.spawn(until_cancelled(pods.run(assigned, manifests_rx, alive, CHECKPOINT_START_DELAY), shutdown.clone()));
    let report_quarantine = crate::pod::quarantine::report(store.clone(), problems.clone());
    tasks.spawn(until_cancelled(report_quarantine, shutdown.clone()));
    let network = PodBridgeManager {
        network: services.network,
        proxy: proxy.clone(),
        bridge: bridge.clone(),
        cluster_id: config.cluster_id.clone(),
        name_prefix: name_prefix.clone(),
    };
    tasks.spawn(network.run(cidr_rx, runtime_health_rx.clone(), shutdown.clone()));
    let (capacity, data_dir) = (config.capacity.clone(), config.data_dir.clone());
    if let Some(used) = options.fixed_usage {
        tasks.spawn(until_cancelled(usage::report_fixed(store.clone(), used, measured), shutdown.clone()));
    } else {
        tasks.spawn(restart_on_panic("usage", runtime.clone(), shutdown.clone(), move |runtime, stop| {
            usage::run(runtime, host.clone(), capacity.clone(), data_dir.clone(), measured.clone(), stop)
        }));
    }
    if options.writes_checkpoint {
        tasks.spawn(write_checkpoints(store.clone(), file, shutdown.clone()));
    }
    tasks.spawn(until_cancelled(reporter.run(), shutdown.clone()));
    parts.spawn_housekeeping(&config, &mut tasks, &shutdown);
    let listeners = NodeAddressSubscribers {
        host_ip: parts.host_ip.clone(),
        claim,
        proxy: proxy.clone(),
        problems,
        recorder: recorder.clone(),
    };
    tasks.spawn(until_cancelled(address.run(listeners, config.node_uid.clone()), shutdown.clone()));
    tasks.spawn(static_pods::run(store, outbox.clone(), recorder.clone(), manifests, config, shutdown.clone()));
    let session = until_cancelled(session.run(), shutdown.clone());
    tasks.spawn_on(session, &options.session_runtime.unwrap_or_else(tokio::runtime::Handle::current));

    let mut failed = None;
    while let Some(ended) = tasks.join_next().await {
        if let Err(error) = ended {
            failed.get_or_insert(Error::TaskPanicked(error));
            shutdown.cancel();
        }
    }
    failed.map_or(Ok(()), Err)
}

/// Returns the masters' API addresses from the checkpoint in this data directory. The list is empty if the node has
/// never run.
pub fn checkpointed_masters(data_dir: &Path) -> Vec<String> {
    KubeletCheckpointStore::open(data_dir).map(|store| store.load().masters).unwrap_or_default()
}

/// Returns the masters' addresses from the checkpoint, followed by the configured ones.
fn known_masters(config: &Config, checkpoint: &KubeletCheckpoint) -> Vec<String> {
    crate::client::session::master_addresses(
        checkpoint,
        &[config.masters.clone(), config.pinned_masters.borrow().clone()].concat(),
    )
}

/// Writes the checkpoint whenever it changes. Changes made during a write are included in the next one.
async fn write_checkpoints(store: Arc<KubeletStateStore>, file: KubeletCheckpointStore, shutdown: CancellationToken) {
    let file = Arc::new(file);
    loop {
        let last = tokio::select! {
            () = shutdown.cancelled() => true,
            () = store.checkpoint_dirty.notified() => false,
        };
        let (checkpoint, file) = (store.snapshot_checkpoint(), file.clone());
        let pause = checkpoint.pause_after_write();
        let written = blocking::call(move || file.save(&checkpoint)).await;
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

/// Kills and removes this node's containers immediately, as if the machine had died. Returns their number.
///
/// # Errors
/// Fails if the runtime is unavailable or rejects a request.
pub fn kill_containers<'a>(
    endpoint: &'a str,
    cluster_id: &'a str,
    node_uid: &'a str,
) -> BoxFuture<'a, Result<usize, Error>> {
    Box::pin(async move {
        let runtime = runtime::select::connect(endpoint, cluster_id, node_uid).runtime;
        let mut containers = runtime.list_containers(None).await?;
        // Remove app containers before the sandboxes whose network they share.
        containers.sort_by_key(runtime::RuntimeContainer::is_sandbox);
        for part in containers.chunks(MAX_NAMESPACE_OPERATIONS) {
            for removed in futures::future::join_all(part.iter().map(|container| runtime.remove(container))).await {
                removed?;
            }
        }
        guard::PodFencingWatchdogProcess::for_node(cluster_id, node_uid).remove();
        Ok(containers.len())
    })
}

/// Removes this node's containers, network and pod directories (`hactl cluster leave`). The data of claims stays.
///
/// # Errors
/// Fails if the runtime is unavailable or rejects a request, or if a volume cannot be unmounted.
pub fn teardown<'a>(
    endpoint: &'a str,
    cluster_id: &'a str,
    node_uid: &'a str,
    data_dir: &'a Path,
) -> BoxFuture<'a, Result<(), Error>> {
    Box::pin(async move {
        kill_containers(endpoint, cluster_id, node_uid).await?;
        runtime::select::connect(endpoint, cluster_id, node_uid).network.remove_networks().await?;
        release_volumes(data_dir)
    })
}

/// Unmounts and removes the volumes of all pods in this data directory, and removes their log files. Data that is
/// mounted from elsewhere is left untouched.
///
/// # Errors
/// Fails if a volume stays mounted. The data directory must not be removed then.
pub fn release_volumes(data_dir: &Path) -> Result<(), Error> {
    for uid in volumes::pod_uids_on_disk(data_dir) {
        volumes::release(&volumes::PodDir::new(data_dir, &uid))?;
    }
    plugins::nfs::unmount_all(data_dir)?;
    volumes::csi::unmount_all(data_dir)?;
    let path = data_dir.join(LOG_CHECKPOINTS_DIR);
    runtime::select::remove_log_files(&path).map_err(|cause| Error::Io { path, cause })?;
    Ok(())
}
