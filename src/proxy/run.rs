//! Starts and wires the parts of the proxy, and takes away what they made.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use rpc::link::{Link, Offer, interface_prefix};
use rpc::pb;
use tokio::sync::watch::Sender;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use crate::feed::{self, Store};
use crate::kernel::links::{Changes, Mesh, Netlink};
use crate::kernel::netfilter::Monitor;
use crate::kernel::{self, nft::Nft};
use crate::mesh::Mode;
use crate::problems::Problems;
use crate::tables::{OwnPorts, Place, gateway, table_name};
use crate::view::{View, parsed};
use crate::{Config, Error, dns, floating, forward, ingress, sockets, sync, traffic};

const RETRY: Duration = Duration::from_secs(2);
/// For requests under way through the Ingress proxy, when the node stops.
const DRAIN_MAX: Duration = Duration::from_secs(10);
/// A new pod changes links a dozen times.
const MESH_PAUSE: Duration = Duration::from_millis(100);

/// What all parts share.
pub struct Shared {
    pub link: Arc<Link>,
    pub view: Sender<View>,
    /// A master keeps the view current.
    pub informed: Sender<bool>,
    pub problems: Problems,
    pub traffic: Sender<Option<pb::Traffic>>,
    pub wireguard_key: Sender<String>,
    pub requests: traffic::Requests,
    pub shutdown: CancellationToken,
    /// Connections that may finish their requests after that.
    pub draining: TaskTracker,
}

impl Shared {
    pub fn new(link: Arc<Link>, view: View, problems: Problems, shutdown: CancellationToken) -> Arc<Self> {
        let (informed, traffic, wireguard_key, requests, draining) = Default::default();
        Arc::new(Self {
            link,
            view: Sender::new(view),
            informed,
            problems,
            traffic,
            wireguard_key,
            requests,
            shutdown,
            draining,
        })
    }

    pub fn offer(&self, offer: Result<Offer, String>) {
        publish(&self.link.offer, Some(offer));
    }
}

/// Wakes nobody for the same again.
pub fn publish<T: PartialEq>(sender: &Sender<T>, new: T) {
    sender.send_if_modified(|present| std::mem::replace(present, new) != *present);
}

/// Off the async threads.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(done) => done,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The process ends.
        Err(Err(_)) => std::future::pending().await,
    }
}

/// Carries the node's traffic until `shutdown`. What the machine refuses is told through `link`, and tried again.
///
/// # Errors
/// When the data dir cannot be used.
pub async fn run(config: Config, link: Arc<Link>, shutdown: CancellationToken) -> Result<(), Error> {
    let (store, (problems, said)) = (Store::open(&config.data_dir)?, Problems::new());
    let loading = store.clone();
    let shared = Shared::new(link, blocking(move || loading.load()).await, problems, shutdown.clone());
    let work = async {
        let site = shared.link.site.subscribe().wait_for(Option::is_some).await.ok()?.clone()?;
        let _feed = AbortOnDropHandle::new(tokio::spawn(feed::follow(shared.clone(), site.masters, said)));
        let _store = AbortOnDropHandle::new(tokio::spawn(store.clone().keep(shared.clone())));
        let mut views = shared.view.subscribe();
        loop {
            let now = place(&config, &*views.wait_for(|view| place(&config, view).is_some()).await.ok()?)?;
            let moved =
                async { views.wait_for(|view| place(&config, view).is_some_and(|new| new != now)).await.is_ok() };
            let failed = tokio::select! {
                _ = moved => continue,
                served = serve(&shared, &config, &now, site.address) => served.err()?,
            };
            shared.offer(Err(failed.0));
            tokio::time::sleep(RETRY).await;
        }
    };
    let drained = async {
        shutdown.cancelled().await;
        shared.draining.close();
        tokio::time::timeout(DRAIN_MAX, shared.draining.wait()).await
    };
    tokio::select! {
        _ = drained => {}
        None::<()> = work => {}
    }
    let view = shared.view.borrow().clone();
    store.save(view).await;
    Ok(())
}

fn place(config: &Config, view: &View) -> Option<Place> {
    let cluster = view.cluster()?;
    Some(Place {
        node: config.node_name.clone(),
        bridge: config.bridge.clone(),
        prefix: interface_prefix(&config.cluster_id),
        subnet: view.node(&config.node_name)?.subnet.parse::<ipnet::IpNet>().ok()?.trunc(),
        pods: cluster.pods.parse().ok()?,
        services: cluster.services.parse().ok()?,
        mode: Mode::named(&cluster.mode)?,
    })
}

/// # Errors
/// When it cannot begin. What fails later is a problem of one part, and the others go on.
async fn serve(shared: &Arc<Shared>, config: &Config, place: &Place, address: IpAddr) -> Result<(), Error> {
    check_services(place.services)?;
    let nft = Nft::default();
    nft.run(&format!("add table ip {}", table_name(&place.bridge))).await?;
    kernel::prepare().await?;
    let (monitor, changes) = (Monitor::open().map_err(Error::of("netlink"))?, Changes::open()?);
    let mut mesh = Mesh::new(place.clone(), address, config.data_dir.join("proxy/wireguard.key"))?;
    let view = shared.view.borrow().clone();
    let (mtu, _) = mesh.reconcile(&view).await?;

    let mut parts = JoinSet::new();
    let own = listen(shared, gateway(place.subnet), &mut parts).map_err(Error::of("listening for pods"))?;
    let (held, conflicts) = tokio::sync::watch::channel(Default::default());
    let mut sync = sync::Sync::new(shared.clone(), place, own, nft, conflicts);
    parts.spawn(sync.verify(monitor));
    sync.step().await?;
    parts.spawn(sync.run());
    parts.spawn(keep_mesh(shared.clone(), mesh, changes));
    parts.spawn(keep_offer(shared.clone(), mtu));
    parts.spawn(floating::services::run(shared.clone(), place.clone(), held));
    parts.spawn(traffic::run(shared.clone(), place.clone()));
    tracing::info!(subnet = %place.subnet, mode = ?place.mode, mtu, "proxy runs");
    while let Some(ended) = parts.join_next().await {
        ended.map_err(Error::of("a part of the proxy failed"))?;
    }
    Ok(())
}

/// What is sent into that range and is no Service's is refused: the machine would lose its neighbours.
fn check_services(range: ipnet::IpNet) -> Result<(), Error> {
    for one in nix::ifaddrs::getifaddrs().map_err(Error::of("the machine's addresses"))? {
        let address = one.address.and_then(|address| Some(IpAddr::V4(address.as_sockaddr_in()?.ip())));
        if let Some(address) = address.filter(|address| range.contains(address)) {
            let name = one.interface_name;
            return Err(Error(format!(
                "the address {address} of {name} lies in service-cidr {range}; give the machine another"
            )));
        }
    }
    Ok(())
}

/// On whatever ports are free, so that a name server or a web server of the machine is in nobody's way.
fn listen(shared: &Arc<Shared>, gateway: IpAddr, parts: &mut JoinSet<()>) -> std::io::Result<OwnPorts> {
    let tcp = || sockets::tcp((gateway, 0).into());
    let (api, dns_tcp, http, https, dns_udp) = (tcp()?, tcp()?, tcp()?, tcp()?, sockets::udp((gateway, 0).into())?);
    let own = OwnPorts {
        api: api.local_addr()?.port(),
        dns_udp: dns_udp.local_addr()?.port(),
        dns_tcp: dns_tcp.local_addr()?.port(),
        http: http.local_addr()?.port(),
        https: https.local_addr()?.port(),
    };
    parts.spawn(forward::api(shared.clone(), api));
    parts.spawn(dns::run(shared.clone(), dns_udp, dns_tcp));
    parts.spawn(ingress::run(shared.clone(), gateway, http, https));
    Ok(own)
}

async fn keep_offer(shared: Arc<Shared>, mtu: u32) {
    let (mut views, mut dns) = (shared.view.subscribe(), None);
    views.mark_changed();
    while views.changed().await.is_ok() {
        // It is made again when it is deleted.
        dns = views
            .borrow()
            .service("kube-system/kube-dns")
            .and_then(|service| parsed(&service.cluster_ips).next())
            .or(dns);
        shared.offer(Ok(Offer { mtu: Some(mtu), dns }));
    }
}

async fn keep_mesh(shared: Arc<Shared>, mut mesh: Mesh, mut changes: Changes) {
    let mut views = shared.view.subscribe();
    loop {
        let mut view = views.borrow_and_update().clone();
        let unreachable =
            mesh.reconcile(&view).await.map_or_else(|error| vec![error.0], |(_, unreachable)| unreachable);
        for why in &unreachable {
            shared.problems.say("", "PodNetworkIncomplete", why);
        }
        publish(&shared.wireguard_key, mesh.wireguard_key.clone());
        tokio::time::sleep(MESH_PAUSE).await;
        tokio::select! {
            () = changes.next() => {}
            _ = views.wait_for(|new| new.since(&std::mem::replace(&mut view, new.clone())).any("node/")) => {}
            () = tokio::time::sleep(RETRY), if !unreachable.is_empty() => {}
        }
    }
}

/// Removes the node's table, rules, routes and tunnel from the machine. Its proxy must not run.
///
/// # Errors
/// When the kernel refuses.
pub async fn teardown(config: &Config, pods: ipnet::IpNet) -> Result<(), Error> {
    let (table, nft) = (table_name(&config.bridge), Nft::default());
    // Where nft does not work, it has made none.
    if nft.run(&format!("add table ip {table}")).await.is_ok() {
        nft.run(&format!("delete table ip {table}")).await?;
    }
    kernel::docker::close(&table).await;
    Netlink::open()?.clear(&interface_prefix(&config.cluster_id), pods).await
}
