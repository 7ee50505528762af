//! Node-side support for `hactl bench`: hollow nodes.
//!
//! As in kubemark, a hollow node is a complete kubelet with its certificate and session, on a fake container runtime.
//! One process can run thousands of them.

use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt};
use objects::meta;
use rpc::pb;
use rpc::pb::master_message::Message as Down;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::client::uplink::{IncomingMasterMessages, MasterConnectError, MasterConnector};
use crate::config::Config;
use crate::fencing::guard;
use crate::network::BENCHMARK_SUBNET;
use crate::node::host::{HostStats, HostSystemIdentifiers, KubeletHostInterface};
use crate::run::{Error, KubeletDependencies, run_with_certificates};
use crate::runtime::ContainerRuntimeServices;
use crate::runtime::hollow::HollowRuntime;

/// Runs a hollow node until `shutdown`.
///
/// # Errors
/// Returns the same errors as the kubelet's `run`.
pub fn run_hollow(config: Config, shutdown: CancellationToken) -> BoxFuture<'static, Result<(), Error>> {
    Box::pin(async move {
        let runtime = Arc::new(HollowRuntime::new(&config.cluster_id, &config.node_uid));
        runtime.publish("*");
        let guard = Arc::new(guard::HollowNodeFencingWatchdog::start(runtime.clone()));
        let dependencies = |masters| KubeletDependencies {
            services: ContainerRuntimeServices::new(runtime),
            uplink: Arc::new(HollowNodeMasterConnector(masters)),
            host: Arc::new(HollowNodeHost),
            guard,
        };
        run_with_certificates(config, dependencies, shutdown).await
    })
}

struct HollowNodeHost;

impl KubeletHostInterface for HollowNodeHost {
    fn stats(&self, _: &Path) -> HostStats {
        HostStats {
            cores: 32,
            memory_bytes: 128 << 30,
            disk_bytes: 1 << 40,
            disk_free_bytes: 1 << 40,
            ..HostStats::default()
        }
    }

    fn identity(&self) -> HostSystemIdentifiers {
        HostSystemIdentifiers::default()
    }
}

/// Uplink of a hollow node. Strips volumes, probes and hooks from assigned pods, since they would use this machine or
/// its network.
struct HollowNodeMasterConnector(Arc<dyn MasterConnector>);

fn strip_host_access(mut message: pb::MasterMessage) -> pb::MasterMessage {
    let Some(Down::Assignment(assignment)) = &mut message.message else { return message };
    // No packet is ever sent to these addresses, and the cluster CIDR has too few ranges for so many nodes.
    assignment.pod_cidr = BENCHMARK_SUBNET.to_string();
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
impl MasterConnector for HollowNodeMasterConnector {
    async fn open(
        &self,
        up: mpsc::Receiver<pb::NodeMessage>,
    ) -> Result<(String, IncomingMasterMessages), MasterConnectError> {
        // Limit concurrent TLS handshakes. Thousands of hollow nodes share the same CPUs and would all time out
        // together.
        static HANDSHAKE_PERMITS: tokio::sync::Semaphore = tokio::sync::Semaphore::const_new(64);
        let _turn = HANDSHAKE_PERMITS.try_acquire().map_err(|_| MasterConnectError::Throttled)?;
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
