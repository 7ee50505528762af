//! Sets up the node's rules and routes, and starts again whenever its address or its network configuration changes.
//!
//! **Invariant:** the kubelet learns that the pod network is ready only after the first rules and routes are applied.
//! Each IP family is set up on its own, and only IPv4 decides whether the pod network is ready.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base::error::BoxError;
use base::health::Registry;
use base::task::{Failure, Tasks};
use objects::ip::IpFamily;
use problem::{Code, Problem};
use rpc::link::{PodNetworkSettings, ProxyLink};
use rpc::node_problems::NodeCheck;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::channels::{publish_pod_network, publish_secondary_error};
use crate::config::network_config;
use crate::dataplane::supervisor::DataplaneListenStatus;
use crate::feed::network_state::{NetworkState, parse_valid};
use crate::kernel::links::{HostNetworkWatcher, PodRouteReconciler};
use crate::kernel::monitor::NftablesMonitor;
use crate::kernel::nft::NftRunner;
use crate::kernel::sysctl;
use crate::network::{NodeNetworkConfig, gateway};
use crate::tables::dns_fallback::DNS_SERVICE;
use crate::tables::{DataplanePorts, family_keyword, table_name};
use crate::{Config, Error, feed, health, routes, sync, traffic};

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Runs the components that depend on the node's address and network configuration.
#[derive(Clone)]
pub struct HostNetwork {
    /// The proxy's configuration.
    pub config: Config,
    /// The channels to the kubelet.
    pub link: Arc<ProxyLink>,
    /// The current network state.
    pub view: watch::Receiver<NetworkState>,
    /// Whether a master currently keeps the network state up to date.
    pub feed_is_current: watch::Receiver<bool>,
    /// Where the dataplane listens.
    pub listening: watch::Receiver<DataplaneListenStatus>,
    /// The channels of the nftables rules.
    pub rules: sync::Channels,
    /// The channels of the routes.
    pub routes: routes::Channels,
    /// The channels of the traffic meter.
    pub traffic: traffic::Channels,
    /// The channels of the health checks.
    pub health: health::Channels,
}

impl HostNetwork {
    /// Keeps the host configured while the node is registered. A failed setup is reported to the kubelet and retried.
    ///
    /// With `wait_for_feed`, the feed may catch up before the first rules. `stop` stops the tasks that this starts.
    ///
    /// # Errors
    /// Fails if a task that maintains the rules or the routes of IPv4 ends. It does not return otherwise.
    pub async fn run(self, wait_for_feed: bool, stop: CancellationToken) -> Result<(), BoxError> {
        let mut registrations = self.link.registration.subscribe();
        if wait_for_feed {
            // The feed connects only after the registration.
            registrations.wait_for(Option::is_some).await?;
            feed::catch_up(self.feed_is_current.clone()).await;
        }

        loop {
            let address = registrations.borrow_and_update().as_ref().map(|registration| registration.address);
            let Some(address) = address else {
                registrations.changed().await?;
                continue;
            };

            tokio::select! {
                ended = self.follow_config(IpFamily::V4, address, &stop) => return ended,
                ended = self.follow_config(IpFamily::V6, address, &stop) => return ended,
                changed = registrations.changed() => changed?,
            }
        }
    }

    /// Runs [`Self::serve`], and restarts it when its setup fails or the network configuration changes.
    async fn follow_config(&self, family: IpFamily, address: IpAddr, stop: &CancellationToken) -> Result<(), BoxError> {
        let mut views = self.view.clone();
        loop {
            let network = network_config(&self.config, &views.borrow_and_update(), family);
            let Some(network) = network else {
                views.changed().await?;
                continue;
            };

            let changed =
                views.wait_for(|view| network_config(&self.config, view, family).is_some_and(|new| new != network));
            let served = tokio::select! {
                served = self.serve(&network, address, stop) => served,
                changed = changed => {
                    changed?;
                    continue;
                }
            };

            match served {
                Ok(failure) if family == IpFamily::V6 => publish_secondary_error(&self.link, Some(failure.into())),
                Err(error) if family == IpFamily::V6 => publish_secondary_error(&self.link, Some(error)),
                Ok(failure) => {
                    let error = Error::from(failure);
                    publish_pod_network(&self.link, Err(error.clone()));
                    return Err(error.into());
                }
                Err(error) => publish_pod_network(&self.link, Err(error)),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Applies the first rules and routes, and keeps them current until a task fails. Returns that failure.
    ///
    /// # Errors
    /// Fails if the setup fails.
    async fn serve(
        &self,
        network: &NodeNetworkConfig,
        address: IpAddr,
        stop: &CancellationToken,
    ) -> Result<Failure, Error> {
        check_service_cidr(network.services)?;
        let family = network.family();
        let table = table_name(&network.bridge);
        let nft = NftRunner::default();
        sysctl::check_enabled(family).await?;
        nft.run(&format!("add table {} {table}", family_keyword(family))).await?;
        sysctl::prepare(family).await?;

        let monitor = NftablesMonitor::open(family, &table, &nft).map_err(Error::context("netlink"))?;
        let changes = HostNetworkWatcher::open(family)?;

        let key_file = self.config.data_dir.join("proxy/wireguard.key");
        let mut mesh = PodRouteReconciler::new(network.clone(), address, key_file)?;
        let view = self.view.borrow().clone();
        let mtu = match mesh.reconcile(&view).await {
            Ok((mtu, _)) => Some(mtu),
            Err(error) if family == IpFamily::V4 => return Err(error),
            // The pods that have an IPv6 address already still need current rules.
            Err(error) => {
                publish_secondary_error(&self.link, Some(error));
                None
            }
        };

        // These tasks restart together. The condition is raised for the task that runs this method, which can recover.
        let mut tasks = Tasks::new(stop, &Registry::<()>::default());
        let ports = self.dataplane_ports(network).await?;
        let mut rules = sync::NftablesSyncer::new(self.rules.clone(), network, ports, nft);
        tasks.essential("proxy-repair", rules.watch_for_external_changes(monitor));
        rules.start().await?;
        if family == IpFamily::V6 {
            sysctl::enable_forwarding(network).await?;
        }

        tasks.essential("proxy-sysctls", rules.repair_sysctls());
        tasks.essential("proxy-rules", rules.run());
        let prober = mesh.prober.clone();
        tasks.essential("proxy-routes", routes::run(self.routes.clone(), mesh, changes));
        if family == IpFamily::V6 {
            tasks.essential("proxy-rules-condition", report_secondary_rules(self.link.clone()));
        } else {
            tasks.essential("proxy-pod-settings", publish_pod_settings(self.link.clone(), self.view.clone(), mtu));
        }
        let observers = self.start_observers(network, stop);
        let name = if family == IpFamily::V4 { "proxy-route-probes" } else { "proxy-route-probes-ipv6" };
        observers.restarting(name, move || prober.clone().run());

        tracing::info!(subnet = %network.subnet, mode = ?network.mode, mtu, "proxy started");
        Ok(tasks.failed().await)
    }

    /// Waits until the dataplane's sockets are bound to the gateway address of `network`, and returns their ports.
    async fn dataplane_ports(&self, network: &NodeNetworkConfig) -> Result<DataplanePorts, Error> {
        let mut listening = self.listening.clone();
        loop {
            let status = listening.borrow_and_update().get(network.family()).cloned();
            if let Some((address, ports)) = status.transpose()?
                && address == gateway(network.subnet)
            {
                return Ok(ports);
            }
            listening.changed().await.map_err(|_| Error::SupervisorStopped)?;
        }
    }

    /// Starts the tasks that only measure the network, so that their failure does not interrupt it.
    fn start_observers(&self, network: &NodeNetworkConfig, stop: &CancellationToken) -> Tasks {
        let tasks = Tasks::new(stop, &self.link.problems);

        let channels = self.health.clone();
        let config = network.clone();
        if network.family() == IpFamily::V6 {
            tasks.restarting("proxy-health-ipv6", move || health::keep_probing(channels.clone(), config.clone()));
            return tasks;
        }
        tasks.restarting("proxy-health", move || health::run(channels.clone(), config.clone()));

        let channels = self.traffic.clone();
        let config = network.clone();
        tasks.restarting("proxy-traffic", move || traffic::run(channels.clone(), config.clone()));

        tasks
    }
}

/// Checks that the machine has no address in the Service CIDR. Traffic to unused addresses of that range is rejected,
/// so the machine would lose its neighbours.
fn check_service_cidr(range: ipnet::IpNet) -> Result<(), Error> {
    for one in nix::ifaddrs::getifaddrs().map_err(Error::context("failed to list the machine's addresses"))? {
        let address = one.address.and_then(|address| match range {
            ipnet::IpNet::V4(_) => Some(IpAddr::V4(address.as_sockaddr_in()?.ip())),
            ipnet::IpNet::V6(_) => Some(IpAddr::V6(address.as_sockaddr_in6()?.ip())),
        });
        if let Some(address) = address
            && range.contains(&address)
        {
            return Err(Error::AddressInServiceCidr { address, interface: one.interface_name, range });
        }
    }
    Ok(())
}

/// Raises a Node condition while the IPv6 rules cannot be applied.
async fn report_secondary_rules(link: Arc<ProxyLink>) {
    let conditions = link.problems.about("IPv6 rules");
    let mut results = link.secondary_enforced.subscribe();
    results.mark_changed();
    while results.changed().await.is_ok() {
        if matches!(*results.borrow(), Some(Err(_))) {
            let message = "its new pods get only an IPv4 address, because the IPv6 rules cannot be applied";
            let remedy = "Find the cause with `kubectl get events -A --field-selector reason=RulesNotApplied`";
            conditions.raise(NodeCheck::PodNetwork, Problem::new(Code::IPv6Unavailable, message, remedy));
        } else {
            conditions.clear(NodeCheck::PodNetwork);
        }
    }
}

/// Gives the kubelet the MTU and the current DNS address for pods.
async fn publish_pod_settings(link: Arc<ProxyLink>, mut views: watch::Receiver<NetworkState>, mtu: Option<u32>) {
    let mut dns = None;
    views.mark_changed();
    while views.changed().await.is_ok() {
        let current = views
            .borrow()
            .service(DNS_SERVICE)
            .and_then(|service| parse_valid(&service.cluster_ips).find(IpAddr::is_ipv4));
        // Keep the last address if the Service is deleted, because it will be recreated.
        if current.is_some() {
            dns = current;
        }
        publish_pod_network(&link, Ok(PodNetworkSettings { mtu, dns }));
    }
}
