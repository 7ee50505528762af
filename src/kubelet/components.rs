//! Creates and connects the components that several of the kubelet's tasks use.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use base::limit::FairSemaphore;
use rpc::node_problems::NodeProblemRegistry;
use rpc::pb;
use rpc::pki::NodeCertificateReport;
use tokio::sync::watch;

use crate::cgroups::CgroupManager;
use crate::client::events::EventRecorder;
use crate::client::outbox::Outbox;
use crate::client::tokens::TokenClient;
use crate::config::Config;
use crate::dependencies::KubeletDependencies;
use crate::devices::DeviceManager;
use crate::eviction::limits::StorageLimitEnforcer;
use crate::eviction::pressure::EvictionManager;
use crate::fencing::lease::FencingLeaseManager;
use crate::image::gc::ImageGarbageCollector;
use crate::image::manager::ImageManager;
use crate::image::puller::Puller;
use crate::image::spare::SpareKeeper;
use crate::image::unpack::ImageUnpacker;
use crate::network::bridge_manager::{PodBridge, PodBridgeError};
use crate::network::proxy::ProxyClient;
use crate::pod::worker::PodWorkerContext;
use crate::runtime::{ContainerRuntimeServices, short_hash};
use crate::spec::podspec::TEST_UID_PREFIX;
use crate::stats::disk_usage::DiskUsageMeter;
use crate::stats::endpoint::StatsSources;
use crate::store::Store;
use crate::streams::StreamingServer;
use crate::util::limiter::{
    MAX_NAMESPACE_OPERATIONS, MAX_NAMESPACE_SANDBOX_STARTS, MAX_NODE_OPERATIONS, MAX_NODE_SANDBOX_STARTS,
};
use crate::volumes::csi::{CsiPlugin, CsiPluginConfig};
use crate::volumes::manager::VolumeManager;
use crate::volumes::plugins;
use crate::volumes::plugins::cloud_disk::MountedCloudDisks;

/// The parts of one kubelet that its tasks have in common. Each task is given only those that it uses.
pub(crate) struct Components {
    pub workers: Arc<PodWorkerContext>,
    pub storage: Arc<StorageLimitEnforcer>,
    pub garbage_collector: Arc<ImageGarbageCollector>,
    pub eviction: Arc<EvictionManager>,
    pub csi: Arc<CsiPlugin>,
    pub disks: MountedCloudDisks,
    pub host_ips: watch::Sender<Vec<IpAddr>>,
    pub shutting_down: watch::Sender<bool>,
}

impl Components {
    /// Creates and connects the parts. It starts no task.
    pub fn new(
        config: &Config,
        dependencies: &KubeletDependencies,
        store: Arc<Store>,
        host_ips: Vec<IpAddr>,
        problems: NodeProblemRegistry,
    ) -> Self {
        let KubeletDependencies { services, uplink, host, guard, options } = dependencies.clone();
        let ContainerRuntimeServices { runtime, images, network, .. } = services.clone();
        let data_dir = &config.data_dir;
        let name_prefix = short_hash(&config.cluster_id, &config.node_uid);

        let host_ips = watch::Sender::new(host_ips);
        let shutting_down = watch::Sender::new(false);
        let pressures = watch::Sender::new(BTreeSet::new());
        let disks = MountedCloudDisks::default();
        let outbox = Arc::new(Outbox::default());
        let recorder = Arc::new(EventRecorder::new(&store.node_name, outbox.clone()));
        let operations = Arc::new(FairSemaphore::new(MAX_NODE_OPERATIONS, MAX_NAMESPACE_OPERATIONS));
        let unpacker = Arc::new(ImageUnpacker::new(&services, host.clone(), data_dir.clone(), name_prefix.clone()));
        let cgroups = Arc::new(CgroupManager::new(config, store.capacity, runtime.clone()));
        let tokens = Arc::new(TokenClient::new(uplink.client()));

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
            root_dir: config.root_dir.as_ref().filter(|_| options.prepares_mounts).map(|root| data_dir.join(root)),
            store: store.clone(),
            plugins: plugins::all(data_dir, &services, disks.clone(), csi.clone()),
            runtime: runtime.profile(),
        });

        let storage = Arc::new(StorageLimitEnforcer {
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
            cgroups: cgroups.clone(),
            storage: storage.clone(),
            garbage_collector: garbage_collector.clone(),
            pressures: pressures.clone(),
            problems: problems.clone(),
            claims: Default::default(),
            host_paths: Default::default(),
        });

        let workers = Arc::new(PodWorkerContext {
            image_manager: ImageManager {
                images: images.clone(),
                store: store.clone(),
                recorder: recorder.clone(),
                unpacker: unpacker.clone(),
                operations: operations.clone(),
                outages: Default::default(),
                puller: Arc::new(Puller::new(
                    images.clone(),
                    store.clone(),
                    pressures.subscribe(),
                    config.logins.clone(),
                )),
            },
            devices: Arc::new(DeviceManager::load(data_dir, runtime.clone(), store.clone())),
            leases: Arc::new(FencingLeaseManager::new(guard)),
            proxy: ProxyClient(config.proxy.clone()),
            bridge: PodBridge::new(Err(PodBridgeError::Starting)),
            host_ips: host_ips.subscribe(),
            pressures: pressures.subscribe(),
            shutting_down: shutting_down.subscribe(),
            admissions: Default::default(),
            abandoned: Default::default(),
            starts: Arc::default(),
            problems,
            options,
            runtime,
            images,
            network,
            store,
            outbox,
            recorder,
            volumes,
            cgroups,
            unpacker,
            operations,
            sandbox_starts: FairSemaphore::new(MAX_NODE_SANDBOX_STARTS, MAX_NAMESPACE_SANDBOX_STARTS),
            tokens,
            host,
            name_prefix,
            test_pod_uid: format!("{TEST_UID_PREFIX}{:016x}", rand::random::<u64>()),
        });
        Self { workers, storage, garbage_collector, eviction, csi, disks, host_ips, shutting_down }
    }

    /// Returns the keeper of the node's spare copies of images.
    pub fn spare_keeper(&self, config: &Config) -> SpareKeeper {
        SpareKeeper {
            store: self.workers.store.clone(),
            puller: self.workers.image_manager.puller.clone(),
            collector: self.garbage_collector.clone(),
            outbox: self.workers.outbox.clone(),
            policy: config.policy.subscribe(),
        }
    }

    /// Returns the server for the masters' stream requests.
    pub fn stream_server(
        &self,
        config: &Config,
        usage: watch::Receiver<Option<Arc<pb::NodeUsage>>>,
        certificate: watch::Receiver<NodeCertificateReport>,
    ) -> StreamingServer {
        let PodWorkerContext { runtime, store, proxy, host, host_ips, .. } = &*self.workers;
        let stats = StatsSources {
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
        StreamingServer {
            runtime: runtime.clone(),
            store: store.clone(),
            host_ips: host_ips.clone(),
            proxy: proxy.clone(),
            streams: stats.streams.clone(),
            stats: Arc::new(stats),
            agent: config.agent.clone(),
        }
    }
}
