//! Keeps the pod bridge in existence, and tells the pod workers and the Node status whether it is ready.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};

use crate::network::proxy::ProxyClient;
use crate::runtime::{self, PodBridgeConfig, PodNetwork, network};

const NETWORK_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Every new node briefly lacks a pod CIDR. After this time, that is logged and reported with advice.
const CIDR_ADVICE_DELAY: Duration = Duration::from_secs(15);

const CIDR_PENDING: &str = "the masters have not assigned a pod CIDR to this node yet";
/// Timeout for waiting until the first attempt to create the bridge has finished.
const BRIDGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason why the pod bridge is not ready.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PodBridgeError {
    /// The first attempt to create the bridge has not finished.
    #[error("the pod network is being set up")]
    Starting,
    /// The node is new, and waits for its pod CIDR.
    #[error("{CIDR_PENDING}")]
    CidrPending,
    /// The node has waited for its pod CIDR for longer than usual.
    #[error(
        "{CIDR_PENDING}. If they are reachable, the cluster's --cluster-cidr has no free /24 left: delete an unused \
         Node, or create the cluster with a wider range"
    )]
    CidrOverdue,
    /// The assigned pod CIDR cannot be parsed.
    #[error("the pod CIDR {cidr:?} of this node is invalid: {cause}")]
    InvalidCidr { cidr: String, cause: ipnet::AddrParseError },
    /// The node proxy cannot provide the network settings, and reports this message.
    #[error("{0}")]
    Proxy(String),
    /// The container runtime does not respond.
    #[error("the container runtime is unavailable")]
    RuntimeUnavailable,
    /// The container runtime did not create the bridge.
    #[error(transparent)]
    Runtime(#[from] runtime::Error),
}

/// The pod bridge, or the reason why it is not ready.
pub type BridgeState = Result<PodBridgeConfig, PodBridgeError>;

/// A handle to the pod bridge. Clones share their state.
#[derive(Clone)]
pub struct PodBridge {
    /// The current state of the bridge.
    pub state: watch::Sender<BridgeState>,
    /// Notified when a pod worker finds that the bridge was removed from the container runtime.
    pub missing: Arc<Notify>,
}

impl PodBridge {
    /// Creates a handle with this initial state.
    pub fn new(state: BridgeState) -> Self {
        Self { state: watch::Sender::new(state), missing: Arc::default() }
    }

    /// Waits for the first attempt to create the pod bridge, and returns the bridge.
    ///
    /// # Errors
    /// Returns the reason why the bridge is not ready.
    pub async fn wait(&self) -> BridgeState {
        let mut state = self.state.subscribe();
        let settled = state.wait_for(|state| *state != Err(PodBridgeError::Starting));
        match tokio::time::timeout(BRIDGE_TIMEOUT, settled).await {
            Ok(Ok(state)) => state.clone(),
            _ => Err(PodBridgeError::Starting),
        }
    }
}

/// The task that creates the pod bridge.
#[derive(Clone)]
pub struct PodBridgeManager {
    /// Creates the bridge in the container runtime.
    pub network: Arc<dyn PodNetwork>,
    /// Provides the bridge's MTU.
    pub proxy: ProxyClient,
    /// Receives the result.
    pub bridge: PodBridge,
    /// ID of the node's cluster.
    pub cluster_id: String,
    /// Short hash of cluster ID and node UID that prefixes the bridge's name.
    pub name_prefix: String,
}

impl PodBridgeManager {
    /// Creates the pod bridge once the pod CIDR is known, and again after it was removed or the container runtime
    /// restarted.
    pub async fn run(self, mut cidr: watch::Receiver<String>, mut runtime_health: watch::Receiver<runtime::Health>) {
        let mut offers = self.proxy.watch_network_settings();
        let advise_at = tokio::time::Instant::now() + CIDR_ADVICE_DELAY;
        loop {
            let desired = cidr.borrow_and_update().clone();
            let is_cidr_pending = desired.is_empty() && tokio::time::Instant::now() < advise_at;
            let mtu = match &*offers.borrow_and_update() {
                Some(Ok(settings)) => Ok(settings.mtu),
                Some(Err(error)) => Err(PodBridgeError::Proxy(error.to_string())),
                None => Err(PodBridgeError::Starting),
            };
            let up = runtime_health.borrow_and_update().is_ok();
            let result = if is_cidr_pending {
                Err(PodBridgeError::CidrPending)
            } else if desired.is_empty() {
                Err(PodBridgeError::CidrOverdue)
            } else if !up {
                Err(PodBridgeError::RuntimeUnavailable)
            } else {
                self.create_bridge(&desired, mtu).await
            };
            let retry = !desired.is_empty() && up && result.is_err();
            let interface = result.as_ref().ok().map(|bridge| bridge.interface.clone());
            self.bridge.state.send_if_modified(|current| {
                let changed = *current != result;
                if changed
                    && let Err(reason) = &result
                    && *reason != PodBridgeError::Starting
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
                changed = cidr.changed() => if changed.is_err() { return },
                changed = runtime_health.changed() => if changed.is_err() { return },
                Ok(()) = offers.changed() => {}
                () = self.bridge.missing.notified() => {}
                () = pause => {}
            }
        }
    }

    async fn create_bridge(&self, cidr: &str, mtu: Result<Option<u32>, PodBridgeError>) -> BridgeState {
        let subnet = cidr.parse().map_err(|cause| PodBridgeError::InvalidCidr { cidr: cidr.to_owned(), cause })?;
        let bridge = PodBridgeConfig { mtu: mtu?, ..network::bridge(&self.cluster_id, &self.name_prefix, subnet) };
        self.network.ensure_bridge(&bridge).await?;
        Ok(bridge)
    }
}
