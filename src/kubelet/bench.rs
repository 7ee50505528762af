//! What `hactl bench` needs of a node: hollow ones, of which one process can be thousands, and the engine's own speed.
//!
//! A hollow node is a whole kubelet with its certificate and session, over an engine that runs nothing.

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

use crate::runtime::docker::Docker;
use crate::runtime::hollow::Hollow;
use crate::runtime::{self, Bridge, Network, Runtime, Spec, label};
use crate::{Config, Downs, Error, Figures, Host, Identity, Uplink, Ways, guard, images, network, podspec};

/// Set aside for benchmarks (RFC 2544).
const SUBNET: ipnet::Ipv4Net = ipnet::Ipv4Net::new_assert(std::net::Ipv4Addr::new(198, 18, 0, 0), 24);

/// Runs a hollow node until `shutdown`.
///
/// # Errors
/// As [`crate::run`].
pub async fn run_hollow(config: Config, shutdown: CancellationToken) -> Result<(), Error> {
    let engine = Arc::new(Hollow::new(&config.cluster_id, &config.node_uid));
    engine.publish("*");
    let guard = Arc::new(guard::Task::start(engine.clone()));
    let ways = |masters| Ways { runtime: engine, uplink: Arc::new(Hollowing(masters)), host: Arc::new(Roomy), guard };
    crate::run::run_on(config, ways, shutdown).await
}

struct Roomy;

impl Host for Roomy {
    fn figures(&self, _: &Path) -> Figures {
        Figures {
            cores: 32,
            memory_bytes: 128 << 30,
            disk_bytes: 1 << 40,
            disk_free_bytes: 1 << 40,
            ..Figures::default()
        }
    }

    fn identity(&self) -> Identity {
        Identity::default()
    }
}

/// Takes out of pods what would touch this machine or its network: volumes, probes, hooks.
struct Hollowing(Arc<dyn Uplink>);

fn hollow_out(mut message: pb::MasterMessage) -> pb::MasterMessage {
    let Some(Down::Assignment(assignment)) = &mut message.message else { return message };
    // No packet is ever sent to such an address, and a cluster has ranges for fewer nodes.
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
impl Uplink for Hollowing {
    async fn open(&self, up: mpsc::Receiver<pb::NodeMessage>) -> Result<(String, Downs), String> {
        // Machines shake hands on processors of their own. Here thousands share them, and all would run out of time together.
        static DIALLING: tokio::sync::Semaphore = tokio::sync::Semaphore::const_new(64);
        let _turn = DIALLING.try_acquire().map_err(|_| "other hollow nodes are dialling")?;
        let (address, down) = self.0.open(up).await?;
        Ok((address, down.map_ok(hollow_out).boxed()))
    }

    fn move_on(&self) {
        self.0.move_on();
    }

    fn addresses(&self) -> Vec<String> {
        self.0.addresses()
    }

    fn set_addresses(&self, addresses: Vec<String>) {
        self.0.set_addresses(addresses);
    }

    fn dialler(&self) -> Option<rpc::client::Masters> {
        self.0.dialler()
    }
}

/// Pods made by the bare calls that they need of Docker, on a bridge and under labels of their own.
pub struct Bare {
    docker: Docker,
    bridge: Bridge,
    image: String,
}

impl Bare {
    /// Of an image that is built into hactl.
    pub async fn new(docker_host: &str, image: &str) -> runtime::Result<Self> {
        const OWNER: &str = "bench";
        let docker = Docker::new(docker_host, OWNER, OWNER);
        let bridge = network::bridge(OWNER, &podspec::short_hash(OWNER, OWNER), SUBNET);
        images::load(&docker, &images::sandbox()).await?;
        images::load(&docker, image).await?;
        docker.ensure_bridge(&bridge).await?;
        let bare = Self { docker, bridge, image: image.to_owned() };
        // What a run left that was killed.
        bare.clear().await?;
        Ok(bare)
    }

    /// Creates and starts a sandbox and a container; `number` is below 250, and another for each.
    pub async fn start(&self, number: u32) -> runtime::Result<()> {
        let address = (u32::from(SUBNET.network()) + 2 + number).into();
        let mut network = Network::Bridge { name: self.bridge.name.clone(), address };
        for (name, image) in [(label::SANDBOX, images::sandbox()), ("app", self.image.clone())] {
            let spec =
                Spec { name: format!("{}_{number}_{name}", self.bridge.name), image, network, ..Spec::default() };
            let id = self.docker.create(&spec).await?;
            self.docker.start(&id).await?;
            network = Network::Of(id);
        }
        Ok(())
    }

    /// Removes their containers.
    pub async fn clear(&self) -> runtime::Result<()> {
        let all = self.docker.list(None).await?;
        futures::future::try_join_all(all.iter().map(|one| self.docker.remove(&one.id))).await.map(drop)
    }

    /// And the bridge.
    pub async fn remove(self) -> runtime::Result<()> {
        self.clear().await?;
        self.docker.remove_networks().await
    }
}
