//! Node-side support for `hactl bench`: hollow nodes, and a baseline for the speed of Docker itself.
//!
//! As in kubemark, a hollow node is a complete kubelet with its certificate and session, on a fake container runtime.
//! One process can run thousands of them.

use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use futures::{StreamExt, TryStreamExt};
use objects::meta;
use rpc::pb;
use rpc::pb::master_message::Message as Down;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::fencing::guard;
use crate::image::builtin;
use crate::runtime::docker::DockerRuntime;
use crate::runtime::hollow::HollowRuntime;
use crate::runtime::{self, ContainerConfig, ContainerNetworkMode, ContainerRuntime, PodBridgeConfig, label};
use crate::spec::podspec;
use crate::{
    Config, Error, HostIdentity, HostMachine, HostStats, IncomingMasterMessages, KubeletDependencies, MasterConnector,
    network,
};

/// Pod subnet for benchmarks, from the range that RFC 2544 reserves for them.
const SUBNET: ipnet::Ipv4Net = ipnet::Ipv4Net::new_assert(std::net::Ipv4Addr::new(198, 18, 0, 0), 24);

/// Runs a hollow node until `shutdown`.
///
/// # Errors
/// Returns the same errors as the kubelet's `run`.
pub async fn run_hollow(config: Config, shutdown: CancellationToken) -> Result<(), Error> {
    let runtime = Arc::new(HollowRuntime::new(&config.cluster_id, &config.node_uid));
    runtime.publish("*");
    let guard = Arc::new(guard::HollowGuard::start(runtime.clone()));
    let dependencies = |masters| KubeletDependencies {
        runtime,
        uplink: Arc::new(HollowUplink(masters)),
        host: Arc::new(HollowHost),
        guard,
    };
    crate::run::run_with_certificates(config, dependencies, shutdown).await
}

struct HollowHost;

impl HostMachine for HollowHost {
    fn stats(&self, _: &Path) -> HostStats {
        HostStats {
            cores: 32,
            memory_bytes: 128 << 30,
            disk_bytes: 1 << 40,
            disk_free_bytes: 1 << 40,
            ..HostStats::default()
        }
    }

    fn identity(&self) -> HostIdentity {
        HostIdentity::default()
    }
}

/// Uplink of a hollow node. Strips volumes, probes and hooks from assigned pods, since they would use this machine or
/// its network.
struct HollowUplink(Arc<dyn MasterConnector>);

fn strip_host_access(mut message: pb::MasterMessage) -> pb::MasterMessage {
    let Some(Down::Assignment(assignment)) = &mut message.message else { return message };
    // No packet is ever sent to these addresses, and the cluster CIDR has too few ranges for so many nodes.
    assignment.pod_cidr = SUBNET.to_string();
    for object in
        assignment.objects.iter_mut().filter(|object| object.name.as_ref().is_some_and(|name| name.resource == "pods"))
    {
        let Ok(mut pod) = serde_json::from_slice::<Value>(&object.json) else { continue };
        meta::remove(&mut pod, &["spec", "volumes"]);
        for list in ["initContainers", "containers", "ephemeralContainers"] {
            for container in meta::list_mut(&mut pod, &["spec", list]) {
                for field in ["volumeMounts", "lifecycle", "startupProbe", "readinessProbe", "livenessProbe"] {
                    meta::remove(container, &[field]);
                }
            }
        }
        object.json = pod.to_string().into();
    }
    message
}

#[async_trait]
impl MasterConnector for HollowUplink {
    async fn open(&self, up: mpsc::Receiver<pb::NodeMessage>) -> Result<(String, IncomingMasterMessages), String> {
        // Limit concurrent TLS handshakes. Thousands of hollow nodes share the same CPUs and would all time out
        // together.
        static HANDSHAKE_PERMITS: tokio::sync::Semaphore = tokio::sync::Semaphore::const_new(64);
        let _turn = HANDSHAKE_PERMITS.try_acquire().map_err(|_| "other hollow nodes are dialling")?;
        let (address, down) = self.0.open(up).await?;
        Ok((address, down.map_ok(strip_host_access).boxed()))
    }

    fn switch_master(&self) {
        self.0.switch_master();
    }

    fn addresses(&self) -> Vec<String> {
        self.0.addresses()
    }

    fn set_addresses(&self, addresses: Vec<String>) {
        self.0.set_addresses(addresses);
    }

    fn client(&self) -> Option<rpc::client::MasterFailoverClient> {
        self.0.client()
    }
}

/// Starts pods with the minimal Docker calls and no kubelet, as a benchmark baseline. Uses its own bridge and labels.
pub struct DockerBaseline {
    docker: DockerRuntime,
    bridge: PodBridgeConfig,
    image: String,
}

impl DockerBaseline {
    /// Loads the images and creates the bridge for the baseline. `image` must be built into hactl.
    ///
    /// # Errors
    /// Fails if a Docker call fails.
    pub async fn new(docker_host: &str, image: &str) -> runtime::Result<Self> {
        const OWNER: &str = "bench";
        let docker = DockerRuntime::new(docker_host, OWNER, OWNER);
        let bridge = network::bridge(OWNER, &podspec::short_hash(OWNER, OWNER), SUBNET);
        builtin::load(&docker, &builtin::sandbox()).await?;
        builtin::load(&docker, image).await?;
        docker.ensure_bridge(&bridge).await?;
        let bare = Self { docker, bridge, image: image.to_owned() };
        // Remove containers left over from a run that was killed.
        bare.clear().await?;
        Ok(bare)
    }

    /// Creates and starts a sandbox and one container. `number` must be unique and below 250.
    ///
    /// # Errors
    /// Fails if a Docker call fails.
    pub async fn start(&self, number: u32) -> runtime::Result<()> {
        let address = (u32::from(SUBNET.network()) + 2 + number).into();
        let mut network = ContainerNetworkMode::Bridge { name: self.bridge.name.clone(), address };
        for (name, image) in [(label::SANDBOX, builtin::sandbox()), ("app", self.image.clone())] {
            let spec = ContainerConfig {
                name: format!("{}_{number}_{name}", self.bridge.name),
                image,
                network,
                ..ContainerConfig::default()
            };
            let id = self.docker.create(&spec).await?;
            self.docker.start(&id).await?;
            network = ContainerNetworkMode::Container(id);
        }
        Ok(())
    }

    /// Removes all containers of the baseline.
    ///
    /// # Errors
    /// Fails if a Docker call fails.
    pub async fn clear(&self) -> runtime::Result<()> {
        let all = self.docker.list(None).await?;
        futures::future::try_join_all(all.iter().map(|one| self.docker.remove(&one.id))).await.map(drop)
    }

    /// Removes all containers and the bridge of the baseline.
    ///
    /// # Errors
    /// Fails if a Docker call fails.
    pub async fn remove(self) -> runtime::Result<()> {
        self.clear().await?;
        self.docker.remove_networks().await
    }
}
