//! The handles that a pod worker needs. Only the workers and the pod manager, which starts them, use this type.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use base::limit::FairSemaphore;
use parking_lot::Mutex;
use rpc::node_problems::NodeProblemRegistry;
use tokio::sync::watch;

use crate::cgroups::CgroupManager;
use crate::client::events::EventRecorder;
use crate::client::outbox::Outbox;
use crate::client::tokens::TokenClient;
use crate::dependencies::Options;
use crate::devices::DeviceManager;
use crate::fencing::lease::FencingLeaseManager;
use crate::host::{Host, NodePressure};
use crate::image::manager::ImageManager;
use crate::image::unpack::ImageUnpacker;
use crate::network::bridge_manager::PodBridge;
use crate::network::proxy::ProxyClient;
use crate::node::health::StartTracker;
use crate::pod::admission::RejectionBackoff;
use crate::runtime::{self, ImageService, PodNetwork, RuntimeService};
use crate::store::Store;
use crate::volumes::manager::VolumeManager;

/// The parts of the kubelet that the workers of all pods call.
pub struct PodWorkerContext {
    /// Runs the sandboxes and containers.
    pub runtime: Arc<dyn RuntimeService>,
    /// Inspects the containers' images.
    pub images: Arc<dyn ImageService>,
    /// Frees pod addresses that are stuck.
    pub network: Arc<dyn PodNetwork>,
    /// Holds the assigned objects and the pods' checkpoints.
    pub store: Arc<Store>,
    /// Queues pod statuses and removals for the masters.
    pub outbox: Arc<Outbox>,
    /// Records the pods' Events.
    pub recorder: Arc<EventRecorder>,
    /// Sets up and removes the pods' volumes.
    pub volumes: Arc<VolumeManager>,
    /// Keeps the pods' cgroups.
    pub cgroups: Arc<CgroupManager>,
    /// Allocates the containers' devices.
    pub devices: Arc<DeviceManager>,
    /// Pulls images.
    pub image_manager: ImageManager,
    /// Reads the files of images.
    pub unpacker: Arc<ImageUnpacker>,
    /// Limits concurrent container runtime operations, in total and per namespace.
    pub operations: Arc<FairSemaphore>,
    /// Limits the share of `operations` that sandboxes take. It is acquired first.
    pub sandbox_starts: FairSemaphore,
    /// Tells the health checks how container starts progress.
    pub starts: Arc<StartTracker>,
    /// The node's current problems.
    pub problems: NodeProblemRegistry,
    /// The fencing leases of this node's at-most-once pods.
    pub leases: Arc<FencingLeaseManager>,
    /// Requests ServiceAccount tokens from the masters.
    pub tokens: Arc<TokenClient>,
    /// The connection to the node proxy.
    pub proxy: ProxyClient,
    /// The pod bridge.
    pub bridge: PodBridge,
    /// Tells whether the machine has AppArmor.
    pub host: Arc<dyn Host>,
    /// The addresses that the node announces, the primary one first.
    pub host_ips: watch::Receiver<Vec<IpAddr>>,
    /// The node's current pressure conditions.
    pub pressures: watch::Receiver<BTreeSet<NodePressure>>,
    /// Whether a graceful node shutdown is in progress.
    pub shutting_down: watch::Receiver<bool>,
    /// Locked while a pod is admitted or rejected, so that pods are admitted one at a time.
    pub admissions: Mutex<RejectionBackoff>,
    /// The UIDs of the killed pods whose containers count as gone, although the runtime has not removed them.
    pub abandoned: watch::Sender<BTreeSet<String>>,
    /// Short hash of cluster ID and node UID that prefixes container names.
    pub name_prefix: String,
    /// The UID of this process's test pods.
    pub test_pod_uid: String,
    /// Selects the work that is done for each pod.
    pub options: Options,
}

impl PodWorkerContext {
    /// Returns the addresses that the node currently announces, the primary one first.
    pub fn host_ips(&self) -> Vec<IpAddr> {
        self.host_ips.borrow().clone()
    }

    /// Returns whether the containers of this pod are abandoned.
    pub(super) fn is_abandoned(&self, uid: &str) -> bool {
        self.abandoned.borrow().contains(uid)
    }

    /// Waits for a call about a pod's containers. Fails with `Unavailable` once they are abandoned.
    pub(super) async fn unless_abandoned<T>(
        &self,
        uid: &str,
        call: impl Future<Output = runtime::Result<T>>,
    ) -> runtime::Result<T> {
        let mut changes = self.abandoned.subscribe();
        let abandoned = async { changes.wait_for(|uids| uids.contains(uid)).await.is_ok() };
        tokio::select! {
            biased;
            result = call => result,
            true = abandoned => Err(runtime::Error::Unavailable("the pod's containers are abandoned".to_owned())),
        }
    }
}
