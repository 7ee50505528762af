//! Builds the kubelet's components and starts their tasks.
//!
//! A task restarts after a failure, unless it holds state that only a new process can rebuild. Then the kubelet ends.
//! Containers keep running in both cases.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base::task::{Supervisor, Tasks};
use bytes::Bytes;
use futures::future::BoxFuture;
use rpc::node_problems::NodeProblemRegistry;
use rpc::pb;
use rpc::pki::NodeCertificateReport;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::client::uplink::MasterConnector;
use crate::components::Components;
use crate::config::{Config, LOG_CHECKPOINTS_DIR};
use crate::dependencies::{KubeletDependencies, Options};
use crate::error::Error;
use crate::fencing::guard;
use crate::host::LinuxHost;
use crate::network::bridge_manager::PodBridgeManager;
use crate::node::address::{NodeAddressSubscribers, NodeAddressTracker};
use crate::node::certificate::NodeCertificateManager;
use crate::node::ownership::NodeOwnership;
use crate::node::status::{NodeStatusInputs, Reporter};
use crate::node::{self, MachineInfo};
use crate::plugins::watcher;
use crate::pod::manager::{CHECKPOINT_START_DELAY, PodManager, adopt};
use crate::pod::worker::PodWorkerContext;
use crate::pod::{checkpoint_writer, quarantine, static_pods, test_pod};
use crate::runtime;
use crate::session::{self, KubeletSession};
use crate::stats::server::ApiListener;
use crate::stats::usage;
use crate::store::Store;
use crate::store::checkpoint::CheckpointStore;
use crate::volumes::csi::PLUGINS_REGISTRY;

/// The directory of the links to the containers' log files, as in Kubernetes.
const CONTAINER_LOGS_DIR: &str = "/var/log/containers";
/// Maximum time that a shutdown waits for the last checkpoint to be written.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs the kubelet until `shutdown`. Containers keep running afterwards.
///
/// # Errors
/// Fails if the data directory or the node's certificate cannot be read, or an essential task ends. An unavailable
/// container runtime is not an error.
pub fn run(config: Config, shutdown: CancellationToken) -> BoxFuture<'static, Result<(), Error>> {
    let services = runtime::select::connect(&config.runtime_endpoint, &config.cluster_id, &config.node_uid);
    let services = runtime::instrumented::instrument(services);
    let host = Arc::new(LinuxHost { proxy: config.proxy.clone() });
    let guard = Arc::new(guard::GuardProcess::for_node(&config.cluster_id, &config.node_uid));

    let dependencies = move |uplink| KubeletDependencies { services, uplink, host, guard, options: Options::default() };
    Box::pin(run_with_certificates(config, dependencies, shutdown))
}

/// Like [`run`], on the dependencies that a callback builds from the uplink to the masters.
///
/// # Errors
/// As for [`run`].
pub async fn run_with_certificates(
    config: Config,
    dependencies: impl FnOnce(Arc<dyn MasterConnector>) -> KubeletDependencies,
    shutdown: CancellationToken,
) -> Result<(), Error> {
    let (manager, channels) = NodeCertificateManager::load(&config)?;
    let api_listener = ApiListener::open(&config, channels.masters.clone()).await;
    let tls = Tls {
        manager: Some(manager),
        api_listener,
        trust_updates: channels.trust_updates,
        certificate: channels.report,
    };

    run_tasks(config, dependencies(Arc::new(channels.masters)), tls, shutdown).await
}

/// Runs the kubelet on the given dependencies until `shutdown`, without certificates or a port.
///
/// # Errors
/// Fails if the data directory cannot be used or an essential task ends.
pub fn run_with_dependencies(
    config: Config,
    dependencies: KubeletDependencies,
    shutdown: CancellationToken,
) -> BoxFuture<'static, Result<(), Error>> {
    let tls = Tls {
        manager: None,
        api_listener: None,
        trust_updates: watch::Sender::default(),
        certificate: watch::Sender::default().subscribe(),
    };
    Box::pin(run_tasks(config, dependencies, tls, shutdown))
}

async fn run_tasks(
    config: Config,
    dependencies: KubeletDependencies,
    mut tls: Tls,
    shutdown: CancellationToken,
) -> Result<(), Error> {
    let problems = match &config.proxy {
        Some(proxy) => proxy.problems.clone(),
        None => NodeProblemRegistry::default(),
    };
    let mut tasks = Tasks::new(&shutdown, &problems);
    // Renewal starts first, because the next stages may wait for the network and the container runtime.
    if let Some(manager) = tls.manager.take() {
        tasks.restarting("node-certificate", move || manager.clone().run());
    }

    let kubelet = Kubelet::load(config, dependencies, tls, problems).await?;
    kubelet.config.started.cancel();
    kubelet.announce_start();
    let running_pods = kubelet.adopt_pods().await;
    kubelet.spawn_tasks(&tasks, running_pods);

    let failure = shutdown.run_until_cancelled(tasks.failed()).await;
    tasks.shut_down(SHUTDOWN_TIMEOUT).await;
    match failure {
        Some(failure) => Err(failure.into()),
        None => Ok(()),
    }
}

/// The components and channels that depend on the node's certificate.
struct Tls {
    manager: Option<NodeCertificateManager>,
    api_listener: Option<ApiListener>,
    trust_updates: watch::Sender<Option<pb::Trust>>,
    certificate: watch::Receiver<NodeCertificateReport>,
}

/// A kubelet whose tasks have not started. Each task is given only the handles that it uses.
struct Kubelet {
    config: Config,
    tls: Tls,
    problems: NodeProblemRegistry,
    uplink: Arc<dyn MasterConnector>,
    checkpoint_file: Arc<CheckpointStore>,
    has_rebooted: bool,
    address: NodeAddressTracker,
    ownership: Arc<NodeOwnership>,
    machine: MachineInfo,
    components: Components,
    runtime_health: watch::Sender<runtime::Health>,
    usage: watch::Sender<Option<Arc<pb::NodeUsage>>>,
}

impl Kubelet {
    /// Reads the checkpoint, finds the node's address and builds the components.
    async fn load(
        mut config: Config,
        dependencies: KubeletDependencies,
        tls: Tls,
        problems: NodeProblemRegistry,
    ) -> Result<Self, Error> {
        let KubeletDependencies { host, uplink, .. } = &dependencies;
        config.api_port = tls.api_listener.as_ref().map_or(0, |listener| listener.port);
        // The container runtime needs absolute paths.
        let absolute = std::fs::create_dir_all(&config.data_dir).and_then(|()| config.data_dir.canonicalize());
        config.data_dir = absolute.map_err(|cause| Error::Io { path: config.data_dir.clone(), cause })?;

        let checkpoint_file = Arc::new(CheckpointStore::open(&config.data_dir)?);
        let identity = host.identity();
        let mut checkpoint = checkpoint_file.load();
        let has_rebooted = checkpoint.resume(config.epoch, &identity.boot_id);
        checkpoint.awaits_assignment |= has_rebooted;

        let configured_masters = [config.masters.clone(), config.pinned_masters.borrow().clone()].concat();
        uplink.set_addresses(session::master_addresses(&checkpoint, &configured_masters));
        let mut address = NodeAddressTracker::new(
            host.clone(),
            uplink.clone(),
            &config.node_ips,
            config.outer_address.subscribe(),
            &checkpoint.machine.address,
        );
        address.start(checkpoint.is_dual_stack()).await;

        let ownership = NodeOwnership::new(host.machine_id(&config.data_dir), address.local(), &checkpoint);
        let mut machine = MachineInfo::new(identity, &host.stats(&config.data_dir), &config);
        let mut store = Store::new(checkpoint, &config.node_name, machine.allocatable, machine.pods);
        store.capacity = machine.capacity;
        let store = Arc::new(store);
        let components = Components::new(&config, &dependencies, store, address.announced(), problems.clone());
        machine.can_fence_nfs = components.workers.leases.can_fence_nfs();

        Ok(Self {
            config,
            tls,
            problems,
            uplink: dependencies.uplink,
            checkpoint_file,
            has_rebooted,
            address,
            ownership: Arc::new(ownership),
            machine,
            components,
            runtime_health: watch::Sender::new(Ok(())),
            usage: watch::Sender::default(),
        })
    }

    /// Passes the checkpointed pods and the node's address to the proxy, and records the Events of a start.
    fn announce_start(&self) {
        let PodWorkerContext { store, proxy, recorder, .. } = &*self.components.workers;
        let Config { node_name, node_uid, .. } = &self.config;
        if self.has_rebooted {
            proxy.announce_reboot(store);
        }
        proxy.announce_existing(store);
        proxy.publish_site(self.address.primary(), self.ownership.is_blocked(), self.uplink.client());

        recorder.record_node_event(node_uid, "Normal", "Starting", "Starting kubelet.");
        if self.has_rebooted {
            let text = format!("Node {node_name} has been rebooted, boot id: {}", self.machine.identity.boot_id);
            recorder.record_node_event(node_uid, "Warning", "Rebooted", &text);
        }
    }

    /// Records the addresses and disks that running pods use. Returns the UIDs of these pods.
    async fn adopt_pods(&self) -> BTreeSet<String> {
        let PodWorkerContext { runtime, store, proxy, .. } = &*self.components.workers;
        let containers = match runtime.profile().with_timeout(runtime.list_containers(None)).await {
            Ok(containers) => containers,
            Err(error) => {
                tracing::error!("{error}");
                self.runtime_health.send_modify(|health| *health = Err(error));
                return BTreeSet::new();
            }
        };
        tracing::info!(containers = containers.len(), rebooted = self.has_rebooted, "starting kubelet");

        let running_pods = adopt(store, &containers);
        if running_pods.is_empty() {
            // A system container keeps its host's boot ID, so this is the only sign of its reboot.
            proxy.announce_reboot(store);
        } else {
            self.components.disks.refresh().await;
        }
        running_pods
    }

    fn spawn_tasks(mut self, tasks: &Supervisor, running_pods: BTreeSet<String>) {
        let workers = &self.components.workers;
        let options = &workers.options;
        let (assignments, assigned) = mpsc::channel(options.max_queued_assignments);
        let reporter = self.status_reporter();
        let session = self.session(reporter.subscribe(), assignments);

        if let Some(listener) = self.tls.api_listener.take() {
            let manager = listener.certificate_manager.clone();
            let addresses = workers.host_ips.clone();
            let trust = self.tls.certificate.clone();
            let recorder = workers.recorder.clone();
            let renew = move || manager.clone().run(addresses.clone(), trust.clone(), recorder.clone());
            tasks.restarting("serving-certificate", renew);

            let stats = session.stream_server.stats.clone();
            let host_ips = workers.host_ips.clone();
            tasks.restarting("kubelet-port", move || listener.clone().serve(stats.clone(), host_ips.clone()));
        }
        self.spawn_pod_tasks(tasks, assigned, running_pods);
        self.spawn_usage_reports(tasks);
        if options.writes_checkpoint {
            let writer =
                checkpoint_writer::run(workers.store.clone(), self.checkpoint_file.clone(), tasks.stop_token());
            tasks.graceful().essential("pod-checkpoint", writer);
        }
        tasks.essential("node-status", reporter.run());

        let leases = workers.leases.clone();
        tasks.restarting("lease-revocations", move || leases.clone().follow_revocations());
        if self.machine.can_fence_nfs {
            let leases = workers.leases.clone();
            tasks.restarting("nfs-fence", move || leases.clone().back_up_guard());
        }
        self.spawn_volume_tasks(tasks);
        if let Some(root_dir) = &self.config.root_dir {
            self.spawn_plugin_tasks(tasks, &self.config.data_dir.join(root_dir));
        }
        if options.checks_health {
            self.spawn_health_checks(tasks);
        }
        if options.reclaims_resources {
            self.spawn_resource_tasks(tasks);
        }
        if let Some(dir) = &self.config.pod_logs_dir {
            self.spawn_log_files(tasks, dir);
        }
        if self.config.handles_shutdown {
            self.spawn_shutdown_manager(tasks, options.shutdown_notice.clone());
        }

        let subscribers = NodeAddressSubscribers {
            host_ips: self.components.host_ips,
            store: workers.store.clone(),
            claim: self.ownership,
            proxy: workers.proxy.clone(),
            problems: self.problems,
            recorder: workers.recorder.clone(),
        };
        tasks.essential("node-address", self.address.run(subscribers, self.config.node_uid));

        let session_tasks = match &options.session_runtime {
            Some(runtime) => tasks.on(runtime),
            None => tasks.clone(),
        };
        session_tasks.essential("node-session", session.run());
    }

    fn status_reporter(&self) -> Reporter {
        let Components { workers, host_ips, eviction, shutting_down, disks, .. } = &self.components;
        let inputs = NodeStatusInputs {
            runtime: workers.runtime.clone(),
            images: workers.images.clone(),
            store: workers.store.clone(),
            problems: self.problems.clone(),
            bridge: workers.bridge.clone(),
            host_ips: host_ips.subscribe(),
            pressures: eviction.pressures.subscribe(),
            shutting_down: shutting_down.subscribe(),
            disks: disks.subscribe(),
            devices: workers.devices.subscribe(),
            runtime_health: self.runtime_health.subscribe(),
            certificate: self.tls.certificate.clone(),
        };
        Reporter::new(
            self.config.clone(),
            self.machine.clone(),
            inputs,
            workers.outbox.clone(),
            workers.recorder.clone(),
        )
    }

    fn session(&self, node: watch::Receiver<Bytes>, assignments: mpsc::Sender<pb::Assignment>) -> KubeletSession {
        let Self { config, components, tls, .. } = self;
        let PodWorkerContext { store, outbox, leases, host, .. } = &*components.workers;
        KubeletSession {
            store: store.clone(),
            outbox: outbox.clone(),
            leases: leases.clone(),
            claim: self.ownership.clone(),
            host: host.clone(),
            stream_server: Arc::new(components.stream_server(config, self.usage.subscribe(), tls.certificate.clone())),
            uplink: self.uplink.clone(),
            cluster_id: config.cluster_id.clone(),
            node_name: config.node_name.clone(),
            node_uid: config.node_uid.clone(),
            node,
            assignments,
            trust: tls.trust_updates.clone(),
            cluster_settings: config.cluster_settings.clone(),
            usage: self.usage.subscribe(),
            instance: format!("{:016x}", rand::random::<u64>()),
            restart: config.restart.clone(),
            pinned_masters: config.pinned_masters.subscribe(),
        }
    }

    fn spawn_pod_tasks(
        &self,
        tasks: &Supervisor,
        assigned: mpsc::Receiver<pb::Assignment>,
        running_pods: BTreeSet<String>,
    ) {
        let workers = &self.components.workers;
        let saved_cidr = workers.store.read_checkpoint(|checkpoint| checkpoint.pod_cidr.clone());
        let (cidr_sender, cidr) = watch::channel(saved_cidr);
        let manifests = watch::Sender::default();

        let manager =
            PodManager::new(workers.clone(), self.ownership.clone(), cidr_sender, self.runtime_health.clone());
        tasks.essential(
            "pod-manager",
            manager.run(assigned, manifests.subscribe(), running_pods, CHECKPOINT_START_DELAY),
        );

        let store = workers.store.clone();
        let problems = self.problems.clone();
        tasks.restarting("pod-quarantine", move || quarantine::report(store.clone(), problems.clone()));

        let cgroups = workers.cgroups.clone();
        let problems = self.problems.clone();
        tasks.restarting("pod-cgroups", move || cgroups.clone().run(problems.clone()));

        let context = workers.clone();
        let tester = self.config.pod_tester.clone();
        tasks.restarting("test-pod", move || test_pod::run(context.clone(), tester.clone()));

        let bridge = PodBridgeManager {
            network: workers.network.clone(),
            proxy: workers.proxy.clone(),
            bridge: workers.bridge.clone(),
            cluster_id: self.config.cluster_id.clone(),
            name_prefix: workers.name_prefix.clone(),
        };
        let runtime_health = self.runtime_health.subscribe();
        tasks.restarting("pod-bridge", move || bridge.clone().run(cidr.clone(), runtime_health.clone()));

        let store = workers.store.clone();
        let outbox = workers.outbox.clone();
        let recorder = workers.recorder.clone();
        let config = self.config.clone();
        tasks.restarting("static-pods", move || {
            static_pods::run(store.clone(), outbox.clone(), recorder.clone(), manifests.clone(), config.clone())
        });
    }

    fn spawn_usage_reports(&self, tasks: &Supervisor) {
        let workers = &self.components.workers;
        let reports = self.usage.clone();
        if let Some(used) = workers.options.fixed_usage {
            let store = workers.store.clone();
            tasks.restarting("pod-usage", move || usage::report_fixed(store.clone(), used, reports.clone()));
            return;
        }

        let runtime = workers.runtime.clone();
        let host = workers.host.clone();
        let capacity = self.config.capacity.clone();
        let data_dir = self.config.data_dir.clone();
        tasks.restarting("pod-usage", move || {
            usage::run(runtime.clone(), host.clone(), capacity.clone(), data_dir.clone(), reports.clone())
        });
    }

    fn spawn_volume_tasks(&self, tasks: &Supervisor) {
        let disks = self.components.disks.clone();
        tasks.restarting("cloud-disks", move || disks.clone().monitor());

        if self.config.root_dir.is_some() {
            let csi = self.components.csi.clone();
            tasks.restarting("csi", move || csi.clone().run());

            let volumes = self.components.workers.volumes.clone();
            tasks.graceful().essential("volume-aliases", volumes.remove_runtime_aliases_on_stop(tasks.stop_token()));
        }

        let volumes = self.components.workers.volumes.clone();
        let outbox = self.components.workers.outbox.clone();
        let recorder = self.components.workers.recorder.clone();
        let node_uid = self.config.node_uid.clone();
        tasks.restarting("volume-reclaim", move || {
            volumes.clone().reclaim(outbox.clone(), recorder.clone(), node_uid.clone())
        });
    }

    fn spawn_plugin_tasks(&self, tasks: &Supervisor, root_dir: &Path) {
        let devices = self.components.workers.devices.clone();
        let handlers = vec![self.components.csi.handler(), devices.handler()];
        let registry = root_dir.join(PLUGINS_REGISTRY);
        tasks.restarting("plugin-watcher", move || watcher::run(registry.clone(), handlers.clone()));

        let root_dir = root_dir.to_owned();
        let recorder = self.components.workers.recorder.clone();
        let node_uid = self.config.node_uid.clone();
        tasks.restarting("device-plugins", move || {
            devices.clone().run(root_dir.clone(), recorder.clone(), node_uid.clone())
        });
    }

    fn spawn_health_checks(&self, tasks: &Supervisor) {
        let workers = &self.components.workers;
        let monitor = node::health::Monitor {
            disk: self.config.disk.clone(),
            data_dir: self.config.data_dir.clone(),
            host: workers.host.clone(),
            runtime: workers.runtime.clone(),
            starts: workers.starts.clone(),
            problems: self.problems.clone(),
        };
        tasks.restarting("node-checks", move || monitor.clone().run());

        let volumes = workers.volumes.clone();
        let outbox = workers.outbox.clone();
        let problems = self.problems.clone();
        tasks.restarting("volume-monitor", move || {
            crate::volumes::monitor::run(volumes.clone(), outbox.clone(), problems.clone())
        });

        // Simulated and hollow nodes have no storage that could hang.
        if workers.options.prepares_mounts && !crate::util::blocking::is_inline() {
            let volumes = workers.volumes.clone();
            let recorder = workers.recorder.clone();
            let problems = self.problems.clone();
            tasks.restarting("volume-stalls", move || {
                crate::volumes::stalls::run(volumes.clone(), recorder.clone(), problems.clone())
            });
        }
    }

    fn spawn_resource_tasks(&self, tasks: &Supervisor) {
        let collector = self.components.garbage_collector.clone();
        let node_uid = self.config.node_uid.clone();
        let policy = self.config.policy.subscribe();
        tasks.restarting("image-gc", move || collector.clone().run(node_uid.clone(), policy.clone()));

        let keeper = self.components.spare_keeper(&self.config);
        tasks.restarting("spare-images", move || keeper.clone().run());

        let eviction = self.components.eviction.clone();
        let policy = self.config.policy.subscribe();
        tasks.restarting("eviction", move || eviction.clone().run(policy.clone()));

        let deleted = crate::volumes::deleted::Keeper {
            root: crate::volumes::plugins::local::provisioned(&self.config.data_dir),
            store: self.components.workers.store.clone(),
            host: self.components.workers.host.clone(),
            policy: self.config.policy.subscribe(),
        };
        tasks.restarting("deleted-volumes", move || deleted.clone().run());

        let storage = self.components.storage.clone();
        tasks.restarting("storage-limits", move || storage.clone().run());
    }

    fn spawn_log_files(&self, tasks: &Supervisor, pod_logs_dir: &Path) {
        let runtime = self.components.workers.runtime.clone();
        let directories = runtime::PodLogDirectories {
            pods: pod_logs_dir.to_owned(),
            containers: CONTAINER_LOGS_DIR.into(),
            checkpoints: self.config.data_dir.join(LOG_CHECKPOINTS_DIR),
        };
        tasks.restarting("pod-log-files", move || {
            let runtime = runtime.clone();
            let directories = directories.clone();
            async move { runtime.write_log_files(&directories).await }
        });
    }

    fn spawn_shutdown_manager(&self, tasks: &Supervisor, notice: Option<Arc<tokio::sync::Notify>>) {
        let storage = self.components.storage.clone();
        let shutting_down = self.components.shutting_down.clone();
        let policy = self.config.policy.subscribe();
        let interrupted = self.config.interrupted.clone();
        let planned_stop = self.config.planned_stop.clone();
        tasks.restarting("node-shutdown", move || {
            node::shutdown::run(
                storage.clone(),
                shutting_down.clone(),
                policy.clone(),
                interrupted.clone(),
                notice.clone(),
                planned_stop.clone(),
            )
        });
    }
}
