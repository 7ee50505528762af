//! Starts and connects the components of the node proxy, and removes their changes from the machine at teardown.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base::task::blocking;
use futures::future::BoxFuture;
use rpc::link::{KubeletKubeProxyChannels, PodNetworkSettings};
use rpc::node_problems::NodeProblemType;
use rpc::pb;
use tokio::sync::watch::{Receiver, Sender};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use crate::channels::{publish, publish_pod_network};
use crate::config::network_config;
use crate::dataplane::supervisor::{DataplaneListenStatus, DataplaneSupervisor};
use crate::feed::network_state::{ProxyClusterNetworkState, parse_valid};
use crate::feed::{self, ProxyNetworkConfigCheckpoint};
use crate::floating::FloatingIpState;
use crate::kernel::links::{HostNetworkWatcher, PodRouteReconciler};
use crate::kernel::monitor::NftablesMonitor;
use crate::kernel::{self, nft::NftRunner};
use crate::ports::NodePortsByService;
use crate::problems::ProxyProblemReporter;
use crate::tables::{NodeNetworkConfig, gateway, table_name};
use crate::{Config, Error, dataplane, dns, sync, traffic};

const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How long a start from the checkpoint waits for the network feed before it replaces rules that still work, or serves
/// DNS.
const FEED_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum time between two route reconciliations. It batches the dozen link changes that a new pod causes.
const MIN_ROUTE_SYNC_INTERVAL: Duration = Duration::from_millis(100);

/// The state shared by all components of the proxy. `hactl run` and the dataplane process each have one, and
/// `dataplane` keeps the two in sync.
pub struct KubeProxySharedState {
    /// The channels to the kubelet in the same process.
    pub link: Arc<KubeletKubeProxyChannels>,
    /// The current network state, built from the network feed.
    pub view: Sender<ProxyClusterNetworkState>,
    /// Whether a master currently keeps the network state up to date.
    pub feed_is_current: Sender<bool>,
    /// Reports problems to the log and as Events.
    pub problems: ProxyProblemReporter,
    /// The latest traffic measurement, to be sent to a master.
    pub traffic: Sender<Option<pb::Traffic>>,
    /// Whether the master has last said that someone reads the byte counts of Service traffic.
    pub bytes_are_read: Sender<bool>,
    /// Whether the rules count bytes. The traffic meter decides it, the rules follow it.
    pub counts_bytes: Sender<bool>,
    /// This machine's public WireGuard key, to be sent to a master; empty without WireGuard.
    pub wireguard_key: Sender<String>,
    /// The Ingress proxy's request counters.
    pub requests: traffic::IngressTrafficCounters,
    /// The DNS server's query and failure counters.
    pub dns: dns::DnsCounters,
    /// The node ports that no other program has. `hactl run` decides them, the dataplane holds them.
    pub node_ports: Sender<NodePortsByService>,
    /// The state of the floating addresses. The dataplane decides it, the rules follow it.
    pub floating: Sender<FloatingIpState>,
    /// Cancelled when the proxy must stop accepting connections.
    pub shutdown: CancellationToken,
    /// Tracks the connections that may finish their requests after `shutdown`.
    pub draining: TaskTracker,
}

impl KubeProxySharedState {
    /// Creates the shared proxy state with `view` as the initial network state.
    pub fn new(
        link: Arc<KubeletKubeProxyChannels>,
        view: ProxyClusterNetworkState,
        problems: ProxyProblemReporter,
        shutdown: CancellationToken,
    ) -> Arc<Self> {
        let (informed, traffic, wireguard_key, requests, draining) = Default::default();
        Arc::new(Self {
            link,
            view: Sender::new(view),
            feed_is_current: informed,
            problems,
            traffic,
            bytes_are_read: Default::default(),
            counts_bytes: Default::default(),
            wireguard_key,
            requests,
            dns: Default::default(),
            node_ports: Default::default(),
            floating: Default::default(),
            shutdown,
            draining,
        })
    }
}

/// Runs the node proxy until `shutdown`. Failures to configure the host are reported through `link` and retried.
///
/// # Errors
/// Fails if the data directory cannot be used.
pub fn run(
    config: Config,
    link: Arc<KubeletKubeProxyChannels>,
    shutdown: CancellationToken,
) -> BoxFuture<'static, Result<(), Error>> {
    // This must happen before the caller starts roles that spawn child processes.
    let stored = dataplane::systemd::take_stored_listeners();
    link.dataplane.send_modify(|health| health.is_pending = true);
    Box::pin(async move {
        dataplane::systemd::warn_if_store_is_missing();
        let (store, (problems, queued_problems)) =
            (ProxyNetworkConfigCheckpoint::open(&config.data_dir)?, ProxyProblemReporter::new());
        let (loading, has_stored_sockets) = (store.clone(), stored.is_some());
        let (attached, checkpoint) =
            tokio::join!(DataplaneSupervisor::attach(&config, stored), blocking(move || loading.load()));
        let (supervisor, running) = attached.map_err(Error::context("failed to look for the dataplane"))?;
        // Both processes were killed: the kernel's rules still work, and may be newer than the checkpoint.
        let wait_for_feed = has_stored_sockets && running.is_none();
        let running = running.unwrap_or_default();
        let shared = KubeProxySharedState::new(link, checkpoint.or_newer(running.view), problems, shutdown.clone());
        shared.node_ports.send_replace(running.node_ports);
        shared.floating.send_replace(running.floating);

        let (status, listening) = tokio::sync::watch::channel(None);
        let work = async {
            shared.link.registration.subscribe().wait_for(Option::is_some).await.ok()?;
            let _feed = AbortOnDropHandle::new(tokio::spawn(follow_feed(shared.clone(), queued_problems)));
            let _store = AbortOnDropHandle::new(tokio::spawn(store.clone().run(shared.clone())));
            if wait_for_feed {
                await_feed(&shared).await;
            }
            let mut sites = shared.link.registration.subscribe();
            loop {
                let address = sites.wait_for(Option::is_some).await.ok()?.as_ref()?.address;
                tokio::select! {
                    ended = serve_with_restarts(&shared, &config, address, listening.clone()) => break ended,
                    changed = sites.changed() => changed.ok()?,
                }
            }
        };
        let supervise = async {
            // Lookups wait in the sockets meanwhile. The checkpoint would deny that the newest Services exist.
            if wait_for_feed {
                await_feed(&shared).await;
            }
            supervisor.run(shared.clone(), status).await;
        };
        tokio::select! {
            () = shutdown.cancelled() => {}
            () = supervise => {}
            None::<()> = work => {}
        }
        let view = shared.view.borrow().clone();
        store.save(view).await;
        Ok(())
    })
}

/// Follows the network feed while the kubelet publishes the node's address, and reconnects when the address changes.
async fn follow_feed(shared: Arc<KubeProxySharedState>, mut problems: tokio::sync::mpsc::Receiver<pb::Problem>) {
    let mut sites = shared.link.registration.subscribe();
    loop {
        let site = sites.borrow_and_update().clone();
        let follow = async {
            match site {
                Some(site) => feed::follow(shared.clone(), site.masters, &mut problems).await,
                None => publish(&shared.feed_is_current, false),
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = follow => {}
            changed = sites.changed() => if changed.is_err() { return },
        }
    }
}

/// Waits until a master keeps the view current, for at most [`FEED_TIMEOUT`].
async fn await_feed(shared: &KubeProxySharedState) {
    let mut informed = shared.feed_is_current.subscribe();
    // Without a master the checkpoint is the best there is.
    let _ = tokio::time::timeout(FEED_TIMEOUT, informed.wait_for(|is| *is)).await;
}

/// Runs [`serve`], and restarts it when it fails or the node's network configuration changes.
async fn serve_with_restarts(
    shared: &Arc<KubeProxySharedState>,
    config: &Config,
    address: IpAddr,
    listening: Receiver<DataplaneListenStatus>,
) -> Option<()> {
    let mut views = shared.view.subscribe();
    loop {
        let now = network_config(config, &*views.wait_for(|view| network_config(config, view).is_some()).await.ok()?)?;
        let moved =
            async { views.wait_for(|view| network_config(config, view).is_some_and(|new| new != now)).await.is_ok() };
        let failed = tokio::select! {
            _ = moved => continue,
            served = serve(shared, config, &now, address, listening.clone()) => served.err()?,
        };
        publish_pod_network(&shared.link, Err(failed));
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Applies the first rules and routes, then runs the tasks that keep them current.
///
/// # Errors
/// Fails if the setup fails or a task panics. Tasks report and retry their other errors themselves.
async fn serve(
    shared: &Arc<KubeProxySharedState>,
    config: &Config,
    network: &NodeNetworkConfig,
    address: IpAddr,
    mut listening: Receiver<DataplaneListenStatus>,
) -> Result<(), Error> {
    check_service_cidr(network.services)?;
    let nft = NftRunner::default();
    nft.run(&format!("add table ip {}", table_name(&network.bridge))).await?;
    kernel::prepare().await?;
    let monitor = NftablesMonitor::open(&table_name(&network.bridge), &nft).map_err(Error::context("netlink"))?;
    let changes = HostNetworkWatcher::open()?;
    let mut mesh = PodRouteReconciler::new(network.clone(), address, config.data_dir.join("proxy/wireguard.key"))?;
    let view = shared.view.borrow().clone();
    let (mtu, _) = mesh.reconcile(&view).await?;

    let mut tasks = JoinSet::new();
    let is_current = |status: &DataplaneListenStatus| match status {
        Some(Ok((address, _))) => *address == gateway(network.subnet),
        other => other.is_some(),
    };
    let status = listening.wait_for(is_current).await.ok().and_then(|status| status.clone());
    let (_, own) = status.ok_or(Error::SupervisorStopped)??;
    let mut sync = sync::NftablesSyncer::new(shared.clone(), network, own, nft);
    tasks.spawn(sync.watch_for_external_changes(monitor));
    sync.step().await?;
    tasks.spawn(sync.run());
    tasks.spawn(run_route_sync(shared.clone(), mesh, changes));
    tasks.spawn(run_pod_network_publisher(shared.clone(), mtu));
    tasks.spawn(traffic::run(shared.clone(), network.clone()));
    tasks.spawn(crate::health::run(shared.clone(), network.clone()));
    tracing::info!(subnet = %network.subnet, mode = ?network.mode, mtu, "proxy started");
    while let Some(ended) = tasks.join_next().await {
        ended.map_err(Error::context("a proxy task failed"))?;
    }
    Ok(())
}

/// Checks that the machine has no address in the Service CIDR. Traffic to unused addresses of that range is rejected,
/// so the machine would lose its neighbours.
fn check_service_cidr(range: ipnet::IpNet) -> Result<(), Error> {
    for one in nix::ifaddrs::getifaddrs().map_err(Error::context("failed to list the machine's addresses"))? {
        let address = one.address.and_then(|address| Some(IpAddr::V4(address.as_sockaddr_in()?.ip())));
        if let Some(address) = address.filter(|address| range.contains(address)) {
            return Err(Error::AddressInServiceCidr { address, interface: one.interface_name, range });
        }
    }
    Ok(())
}

async fn run_pod_network_publisher(shared: Arc<KubeProxySharedState>, mtu: u32) {
    let (mut views, mut dns) = (shared.view.subscribe(), None);
    views.mark_changed();
    while views.changed().await.is_ok() {
        // Keep the last address if the Service is deleted, because it will be recreated.
        dns = views
            .borrow()
            .service("kube-system/kube-dns")
            .and_then(|service| parse_valid(&service.cluster_ips).next())
            .or(dns);
        publish_pod_network(&shared.link, Ok(PodNetworkSettings { mtu: Some(mtu), dns }));
    }
}

async fn run_route_sync(
    shared: Arc<KubeProxySharedState>,
    mut mesh: PodRouteReconciler,
    mut changes: HostNetworkWatcher,
) {
    let mut views = shared.view.subscribe();
    loop {
        let mut view = views.borrow_and_update().clone();
        let unreachable =
            mesh.reconcile(&view).await.map_or_else(|error| vec![error.to_string()], |(_, unreachable)| unreachable);
        for why in &unreachable {
            shared.problems.report("", "PodNetworkIncomplete", why);
        }
        match &mesh.overlap {
            Some(message) => shared.link.problems.raise(NodeProblemType::NetworkOverlap, "RangeInUse", message.clone()),
            None => shared.link.problems.clear(NodeProblemType::NetworkOverlap),
        }
        publish(&shared.wireguard_key, mesh.wireguard_key.clone());
        tokio::time::sleep(MIN_ROUTE_SYNC_INTERVAL).await;
        tokio::select! {
            () = changes.next() => {}
            _ = views.wait_for(|new| new.changes_since(&std::mem::replace(&mut view, new.clone())).any("node/")) => {}
            () = tokio::time::sleep(RETRY_INTERVAL), if !unreachable.is_empty() => {}
        }
    }
}
