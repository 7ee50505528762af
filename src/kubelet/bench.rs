//! Node-side support for `hactl-bench`: hollow nodes.
//!
//! As in kubemark, a hollow node is a kubelet with its own certificate and session, on a fake container runtime. One
//! process can run thousands of them, because they skip what only a real machine needs: the checkpoint, the pods'
//! files, usage samples, evictions, image garbage collection and the periodic sync of Ready pods.
//!
//! **Invariant:** a hollow node sends the same heartbeats, statuses, Events and usage reports as a real one.

use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt};
use k8s_openapi::api::core::v1 as core;
use parking_lot::Mutex;
use rpc::client::FailoverClient;
use rpc::pb;
use rpc::pb::master_message::Message as Down;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::client::uplink::{self, ConnectError, IncomingMasterMessages, MasterConnector};
use crate::config::Config;
use crate::dependencies::{KubeletDependencies, Options};
use crate::fencing::guard;
use crate::host::{Host, HostStats, HostSystemIdentifiers};
use crate::runtime::ContainerRuntimeServices;
use crate::runtime::hollow::HollowRuntime;
use crate::runtime::network::BENCHMARK_SUBNET;
use crate::{Error, run_with_certificates};

/// Maximum number of TLS handshakes that the hollow nodes of one process run at a time. They share one thread, and
/// would otherwise all time out together. A node that waits for its master's Welcome does not count.
const MAX_HANDSHAKES: usize = 128;
/// Time that a hollow node waits for its turn, before it starts over so that its welcome timeout does too.
const HANDSHAKE_QUEUE_TIMEOUT: Duration = Duration::from_secs(2);
/// A hollow node may have to wait for thousands of others before it applies an assignment.
const MAX_QUEUED_ASSIGNMENTS: usize = 1024;
/// The usage that a hollow node reports for each container: a tenth of a core and 1 MiB.
const CONTAINER_USAGE: pb::Used = pb::Used { cpu_nanos: 100_000_000, memory_bytes: 1 << 20 };

/// Returns the task of a hollow node's proxy, given the node's client for the masters.
pub type ProxyStarter = Box<dyn FnOnce(FailoverClient) -> BoxFuture<'static, ()> + Send>;

/// A view of a hollow node's session. The session owns the address, which is therefore gone when the session ends.
#[derive(Clone, Default)]
pub struct SessionStatus(Arc<Mutex<Weak<String>>>);

impl SessionStatus {
    /// Returns the API address of the node's master, if the current session has delivered an assignment.
    pub fn master(&self) -> Option<String> {
        self.0.lock().upgrade().map(|address| address.to_string())
    }
}

/// The three threads that run the hollow nodes of a process: one for their sessions, one for their proxies, and one for
/// all else. They end when this value is dropped.
pub struct HollowNodeThreads {
    sessions: Handle,
    proxies: Handle,
    pods: Handle,
    _stop: DropGuard,
}

impl HollowNodeThreads {
    /// Starts the threads.
    ///
    /// # Errors
    /// Fails if the operating system provides no further thread or file descriptor.
    pub fn start() -> std::io::Result<Self> {
        let stop = CancellationToken::new();
        let guard = stop.clone().drop_guard();
        let start = |name: &str| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let handle = runtime.handle().clone();
            let stop = stop.clone();
            let thread = std::thread::Builder::new().name(name.to_owned());
            thread.spawn(move || runtime.block_on(stop.cancelled())).map(|_| handle)
        };
        Ok(Self {
            sessions: start("hollow-sessions")?,
            proxies: start("hollow-proxies")?,
            pods: start("hollow-pods")?,
            _stop: guard,
        })
    }

    /// Adds a hollow node to `nodes`. It runs until `shutdown`, or fails like the kubelet's `run`.
    pub fn spawn(
        &self,
        config: Config,
        proxy: Option<ProxyStarter>,
        shutdown: CancellationToken,
        nodes: &mut JoinSet<Result<(), Error>>,
    ) -> SessionStatus {
        let options = Options {
            // Heartbeats must never wait for the pods of other hollow nodes.
            session_runtime: Some(self.sessions.clone()),
            max_queued_assignments: MAX_QUEUED_ASSIGNMENTS,
            adapt_pod: strip_host_access,
            fixed_usage: Some(CONTAINER_USAGE),
            resyncs_ready_pods: false,
            prepares_mounts: false,
            writes_checkpoint: false,
            reclaims_resources: false,
            checks_health: false,
            shutdown_notice: None,
        };

        let status = SessionStatus::default();
        let session = status.clone();
        let proxies = self.proxies.clone();
        let node = async move {
            // Dropping the set ends the proxy together with the kubelet.
            let mut proxy_task = JoinSet::new();
            let runtime = Arc::new(HollowRuntime::new(&config.cluster_id, &config.node_uid));
            runtime.publish("*");
            let guard = Arc::new(guard::HollowGuard::start(runtime.clone()));
            let dependencies = |masters: Arc<dyn MasterConnector>| {
                if let Some((start, client)) = proxy.zip(masters.client()) {
                    proxy_task.spawn_on(start(client), &proxies);
                }
                KubeletDependencies {
                    services: ContainerRuntimeServices::new(runtime),
                    uplink: Arc::new(HollowConnector { masters, session }),
                    host: Arc::new(HollowNodeHost),
                    guard,
                    options,
                }
            };
            run_with_certificates(config, dependencies, shutdown).await
        };
        nodes.spawn_on(node.boxed(), &self.pods);
        status
    }
}

struct HollowNodeHost;

impl Host for HollowNodeHost {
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

/// Removes a pod's volumes, probes and hooks, since they would use this machine or its network.
fn strip_host_access(pod: &mut core::Pod) {
    let Some(spec) = &mut pod.spec else { return };
    spec.volumes = None;
    for container in spec.init_containers.iter_mut().flatten().chain(&mut spec.containers) {
        (container.volume_mounts, container.lifecycle) = (None, None);
        (container.startup_probe, container.readiness_probe, container.liveness_probe) = (None, None, None);
    }
    // Ephemeral containers have no probes or hooks.
    spec.ephemeral_containers.iter_mut().flatten().for_each(|container| container.volume_mounts = None);
}

/// Uplink of a hollow node. Limits concurrent handshakes, and adapts the assignments.
struct HollowConnector {
    masters: Arc<dyn MasterConnector>,
    session: SessionStatus,
}

fn adapt_assignment(assignment: &mut pb::Assignment) {
    // The cluster CIDR may have too few ranges for so many nodes. The remaining nodes share one.
    if assignment.pod_cidr.is_empty() {
        assignment.pod_cidr = BENCHMARK_SUBNET.to_string();
    }

    // Every node would keep a copy, for environment variables that no process reads.
    for object in &mut assignment.objects {
        if object.name.as_ref().is_some_and(|name| name.resource == "services") {
            object.json = Bytes::from_static(b"{}");
        }
    }
}

#[async_trait]
impl MasterConnector for HollowConnector {
    async fn open(
        &self,
        up: mpsc::Receiver<pb::NodeMessage>,
    ) -> Result<(String, IncomingMasterMessages), ConnectError> {
        static HANDSHAKE_PERMITS: Semaphore = Semaphore::const_new(MAX_HANDSHAKES);
        let turn = tokio::time::timeout(HANDSHAKE_QUEUE_TIMEOUT, HANDSHAKE_PERMITS.acquire()).await;
        let turn = turn.map_err(|_| ConnectError::Throttled)?;
        let masters = self.masters.client().ok_or_else(|| rpc::client::MastersUnreachable(Vec::new()))?;
        let (address, channel) = uplink::connect(&masters).await?;
        drop(turn);

        let (address, down) = uplink::start_session(address, channel, up).await?;

        let master = Arc::new(address.clone());
        let session = self.session.clone();
        let down = down.map_ok(move |mut message| {
            if let Some(Down::Assignment(assignment)) = &mut message.message {
                adapt_assignment(assignment);
                if !assignment.is_partial {
                    *session.0.lock() = Arc::downgrade(&master);
                }
            }
            message
        });
        Ok((address, down.boxed()))
    }

    fn switch_master(&self) {
        self.masters.switch_master();
    }

    fn addresses(&self) -> Vec<String> {
        self.masters.addresses()
    }

    fn set_addresses(&self, addresses: Vec<String>) {
        self.masters.set_addresses(addresses);
    }

    fn client(&self) -> Option<FailoverClient> {
        self.masters.client()
    }
}
