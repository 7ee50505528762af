//! Reconciles the routes and the tunnel after every change of the cluster's nodes or of the machine's network.

use std::sync::Arc;
use std::time::Duration;

use base::health::Progress;
use objects::ip::IpFamily;
use rpc::link::ProxyLink;
use rpc::node_problems::{NodeCheck, watch_loop};
use tokio::sync::watch;

use crate::channels::{publish, publish_secondary_error};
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
    /// The channels to the kubelet.
    pub link: Arc<ProxyLink>,
    /// Reports problems to the log and as Events.
    pub problems: ProxyProblemReporter,
}

/// Keeps the routes of one family current, forever. Failures are reported and retried.
pub async fn run(mut channels: Channels, mut mesh: PodRouteReconciler, mut changes: HostNetworkWatcher) {
    let family = mesh.family();
    let conditions = channels.link.problems.about(family.name());
    let rounds = match family {
        IpFamily::V4 => watch_loop(&channels.link.problems, "proxy-routes", STALL_LIMIT),
        // IPv6 never makes the node not Ready.
        IpFamily::V6 => Progress::default(),
    };
    if let Err(error) = mesh.prepare_wireguard().await {
        tracing::info!(%error, "this machine cannot use pod-network wireguard");
    }
    let mut choices = mesh.prober.choices.subscribe();
    loop {
        let pending = rounds.begin();
        let mut view = channels.view.borrow_and_update().clone();
        let result = mesh.reconcile(&view).await;
        match family {
            IpFamily::V4 => publish(&channels.wireguard_key, mesh.wireguard_key.clone()),
            IpFamily::V6 => publish_secondary_error(&channels.link, result.as_ref().err().cloned()),
        }
        let unreachable = match result {
            Ok((_, unreachable)) => unreachable,
            Err(error) => vec![error.to_string()],
        };

        for why in &unreachable {
            channels.problems.report("", "PodNetworkIncomplete", why);
        }
        match &mesh.overlap {
            Some(problem) => conditions.raise(NodeCheck::NetworkOverlap, problem.clone()),
            None => conditions.clear(NodeCheck::NetworkOverlap),
        }
        drop(pending);

        tokio::time::sleep(MIN_SYNC_INTERVAL).await;
        let nodes_changed = channels.view.wait_for(|new| {
            let old = std::mem::replace(&mut view, new.clone());
            new.changes_since(&old).any("node/")
        });
        tokio::select! {
            () = changes.next() => {}
            _ = nodes_changed => {}
            Ok(()) = choices.changed() => {}
            () = tokio::time::sleep(RETRY_INTERVAL), if !unreachable.is_empty() => {}
        }
    }
}
