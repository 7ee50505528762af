//! Starts and wires the parts of the proxy, and takes away what they made.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use rpc::link::{Link, Offer, interface_prefix};
use rpc::node_problems::ProblemType;
use rpc::pb;
use tokio::sync::watch::{Receiver, Sender};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use crate::dataplane::supervisor::{ListenStatus, Supervisor};
use crate::feed::{self, Store};
use crate::floating::Standing;
use crate::kernel::links::{Changes, Mesh, Netlink};
use crate::kernel::netfilter::Monitor;
use crate::kernel::{self, nft::Nft};
use crate::mesh::Mode;
use crate::ports::NodePorts;
use crate::problems::Problems;
use crate::tables::{Place, gateway, table_name};
use crate::view::{View, parsed};
use crate::{Config, Error, dataplane, dns, sync, traffic};

const RETRY: Duration = Duration::from_secs(2);
/// How long a start from the checkpoint waits for the feed before it replaces rules that still work, or answers lookups.
const FEED_TIMEOUT: Duration = Duration::from_secs(2);
/// A new pod changes links a dozen times.
const MESH_PAUSE: Duration = Duration::from_millis(100);

/// The state that all parts share. `hactl run` and the dataplane process each have one, and `dataplane` keeps the two in step.
pub struct Shared {
    pub link: Arc<Link>,
    pub view: Sender<View>,
    /// A master keeps the view current.
    pub informed: Sender<bool>,
    pub problems: Problems,
    pub traffic: Sender<Option<pb::Traffic>>,
    pub wireguard_key: Sender<String>,
    pub requests: traffic::Requests,
    pub dns: dns::DnsCounters,
    /// The node ports that no other program has. `hactl run` decides them, the dataplane holds them.
    pub node_ports: Sender<NodePorts>,
    /// The state of the floating addresses. The dataplane decides it, the rules follow it.
    pub floating: Sender<Standing>,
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
            dns: Default::default(),
            node_ports: Default::default(),
            floating: Default::default(),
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
pub fn run(config: Config, link: Arc<Link>, shutdown: CancellationToken) -> impl Future<Output = Result<(), Error>> {
    // Before the caller starts roles that run other programs.
    let stored = dataplane::systemd::take_stored_listeners();
    async move {
        dataplane::systemd::warn_if_store_is_missing();
        let (store, (problems, said)) = (Store::open(&config.data_dir)?, Problems::new());
        let (loading, has_stored_sockets) = (store.clone(), stored.is_some());
        let (attached, checkpoint) =
            tokio::join!(Supervisor::attach(&config, stored), blocking(move || loading.load()));
        let (supervisor, running) = attached.map_err(Error::of("failed to look for the dataplane"))?;
        // Both processes were killed: the kernel's rules still work, and may be newer than the checkpoint.
        let wait_for_feed = has_stored_sockets && running.is_none();
        let running = running.unwrap_or_default();
        let shared = Shared::new(link, checkpoint.or_newer(running.view), problems, shutdown.clone());
        shared.node_ports.send_replace(running.node_ports);
        shared.floating.send_replace(running.floating);

        let (status, listening) = tokio::sync::watch::channel(None);
        let work = async {
            shared.link.site.subscribe().wait_for(Option::is_some).await.ok()?;
            let _feed = AbortOnDropHandle::new(tokio::spawn(follow_feed(shared.clone(), said)));
            let _store = AbortOnDropHandle::new(tokio::spawn(store.clone().keep(shared.clone())));
            if wait_for_feed {
                await_feed(&shared).await;
            }
            let mut sites = shared.link.site.subscribe();
            loop {
                let address = sites.wait_for(Option::is_some).await.ok()?.as_ref()?.address;
                tokio::select! {
                    ended = keep_serving(&shared, &config, address, listening.clone()) => break ended,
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
    }
}

/// Follows the feed while the node has a site, and reconnects when its address changes.
async fn follow_feed(shared: Arc<Shared>, mut problems: tokio::sync::mpsc::Receiver<pb::Problem>) {
    let mut sites = shared.link.site.subscribe();
    loop {
        let site = sites.borrow_and_update().clone();
        let follow = async {
            match site {
                Some(site) => feed::follow(shared.clone(), site.masters, &mut problems).await,
                None => publish(&shared.informed, false),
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
async fn await_feed(shared: &Shared) {
    let mut informed = shared.informed.subscribe();
    // Without a master the checkpoint is the best there is.
    let _ = tokio::time::timeout(FEED_TIMEOUT, informed.wait_for(|is| *is)).await;
}

/// Runs [`serve`], and restarts it when it fails or the node's place changes.
async fn keep_serving(
    shared: &Arc<Shared>,
    config: &Config,
    address: IpAddr,
    listening: Receiver<ListenStatus>,
) -> Option<()> {
    let mut views = shared.view.subscribe();
    loop {
        let now = place(config, &*views.wait_for(|view| place(config, view).is_some()).await.ok()?)?;
        let moved = async { views.wait_for(|view| place(config, view).is_some_and(|new| new != now)).await.is_ok() };
        let failed = tokio::select! {
            _ = moved => continue,
            served = serve(shared, config, &now, address, listening.clone()) => served.err()?,
        };
        shared.offer(Err(failed.0));
        tokio::time::sleep(RETRY).await;
    }
}

pub fn place(config: &Config, view: &View) -> Option<Place> {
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
async fn serve(
    shared: &Arc<Shared>,
    config: &Config,
    place: &Place,
    address: IpAddr,
    mut listening: Receiver<ListenStatus>,
) -> Result<(), Error> {
    check_services(place.services)?;
    let nft = Nft::default();
    nft.run(&format!("add table ip {}", table_name(&place.bridge))).await?;
    kernel::prepare().await?;
    let (monitor, changes) = (Monitor::open().map_err(Error::of("netlink"))?, Changes::open()?);
    let mut mesh = Mesh::new(place.clone(), address, config.data_dir.join("proxy/wireguard.key"))?;
    let view = shared.view.borrow().clone();
    let (mtu, _) = mesh.reconcile(&view).await?;

    let mut parts = JoinSet::new();
    let is_current = |status: &ListenStatus| match status {
        Some(Ok((address, _))) => *address == gateway(place.subnet),
        other => other.is_some(),
    };
    let status = listening.wait_for(is_current).await.ok().and_then(|status| status.clone());
    let (_, own) = status.ok_or_else(|| Error("the dataplane's supervisor has stopped".into()))??;
    let mut sync = sync::Sync::new(shared.clone(), place, own, nft);
    parts.spawn(sync.verify(monitor));
    sync.step().await?;
    parts.spawn(sync.run());
    parts.spawn(keep_mesh(shared.clone(), mesh, changes));
    parts.spawn(keep_offer(shared.clone(), mtu));
    parts.spawn(traffic::run(shared.clone(), place.clone()));
    parts.spawn(crate::health::run(shared.clone(), place.clone()));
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
        match &mesh.overlap {
            Some(message) => shared.link.problems.raise(ProblemType::NetworkOverlap, "RangeInUse", message.clone()),
            None => shared.link.problems.clear(ProblemType::NetworkOverlap),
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

/// Stops the node's dataplane and removes its table, rules, routes and tunnel from the machine. Its proxy must not run.
///
/// # Errors
/// When the kernel refuses.
pub async fn teardown(config: &Config, pods: ipnet::IpNet) -> Result<(), Error> {
    dataplane::stop(&config.data_dir).await?;
    let (table, nft) = (table_name(&config.bridge), Nft::default());
    // Where nft does not work, it has made none.
    if nft.run(&format!("add table ip {table}")).await.is_ok() {
        nft.run(&format!("delete table ip {table}")).await?;
    }
    // The node must be able to leave even if the firewall rejects a change.
    if let Err(error) = crate::firewall::remove(&config.bridge).await {
        tracing::warn!(%error, "failed to remove an exception from the host firewall");
    }
    Netlink::open()?.clear(&interface_prefix(&config.cluster_id), pods).await
}
