//! Reconciles the routes and the tunnel after every change of the cluster's nodes or of the machine's network.

use std::time::Duration;

use rpc::node_problems::{NodeProblemRegistry, NodeProblemType, watch_loop};
use tokio::sync::watch;

use crate::channels::publish;
use crate::feed::network_state::NetworkState;
use crate::kernel::links::{HostNetworkWatcher, PodRouteReconciler};
use crate::problems::ProxyProblemReporter;

const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum time between two route reconciliations. It batches the dozen link changes that a new pod causes.
const MIN_SYNC_INTERVAL: Duration = Duration::from_millis(100);
/// The longest reconciliation.
const STALL_LIMIT: Duration = Duration::from_secs(120);

/// What the routes follow, and where their results go.
#[derive(Clone)]
pub struct Channels {
    /// The current network state.
    pub view: watch::Receiver<NetworkState>,
    /// This machine's public WireGuard key, to be sent to a master; empty without WireGuard.
    pub wireguard_key: watch::Sender<String>,
    /// The Node's problem conditions.
    pub conditions: NodeProblemRegistry,
    /// Reports problems to the log and as Events.
    pub problems: ProxyProblemReporter,
}

/// Keeps the routes current, forever. Failures are reported and retried.
pub async fn run(mut channels: Channels, mut mesh: PodRouteReconciler, mut changes: HostNetworkWatcher) {
    let rounds = watch_loop(&channels.conditions, "proxy-routes", STALL_LIMIT);
    loop {
        let pending = rounds.begin();
        let mut view = channels.view.borrow_and_update().clone();
        let unreachable = match mesh.reconcile(&view).await {
            Ok((_, unreachable)) => unreachable,
            Err(error) => vec![error.to_string()],
        };

        for why in &unreachable {
            channels.problems.report("", "PodNetworkIncomplete", why);
        }
        match &mesh.overlap {
            Some(message) => channels.conditions.raise(NodeProblemType::NetworkOverlap, "RangeInUse", message.clone()),
            None => channels.conditions.clear(NodeProblemType::NetworkOverlap),
        }
        publish(&channels.wireguard_key, mesh.wireguard_key.clone());
        drop(pending);

        tokio::time::sleep(MIN_SYNC_INTERVAL).await;
        let nodes_changed = channels.view.wait_for(|new| {
            let old = std::mem::replace(&mut view, new.clone());
            new.changes_since(&old).any("node/")
        });
        tokio::select! {
            () = changes.next() => {}
            _ = nodes_changed => {}
            () = tokio::time::sleep(RETRY_INTERVAL), if !unreachable.is_empty() => {}
        }
    }
}
