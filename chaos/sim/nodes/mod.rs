//! The nodes of a simulated cluster: real kubelets on in-memory container runtimes, which outlive the kubelets.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_trait::async_trait;
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Pod;
use kubelet::fencing::guard;
use kubelet::runtime::hollow::HollowRuntime;
use kubelet::runtime::{ContainerRuntimeServices, RuntimeContainer, RuntimeContainerState, RuntimeService as _, label};
use kubelet::{
    Config, ConnectError, Host, HostStats, HostSystemIdentifiers, IncomingMasterMessages, KubeletDependencies,
    MasterConnector, NodeCapacityOverrides, PlannedStop, RestartNotifier,
};
use master::sessions::{NodeOrigin, new_node};
use parking_lot::{Mutex, MutexGuard};
use rpc::client::FailoverClient;
use rpc::pb;
use rpc::pb::path_fault::{Direction, Kind};
use tokio::sync::{Notify, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::cluster::SimCluster;
use super::control_plane::CLUSTER_ID;
use super::network::NARROW_LINK_BYTES;
use super::workloads::steady;
use crate::controllers::STATEFUL_CONTAINER;

/// Network id of the first worker. Node ids are higher than those of all masters.
const FIRST_NODE_ID: u64 = 1001;
/// The node on a master's machine has the master's id plus this.
const MASTER_NODE_OFFSET: u64 = 900;
/// The images that every simulated container runtime can pull.
pub const IMAGES: [&str; 2] = ["app:1", "app:2"];
/// The name of the container of which the whole cluster runs at most one.
pub const AT_MOST_ONCE_CONTAINER: &str = "once";
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// As in the real kubelet: echo requests per address, and the time between them.
const PING_ATTEMPTS: u32 = 3;
const PING_TIMEOUT: Duration = Duration::from_millis(300);
const PING_ROUND_TRIP: Duration = Duration::from_millis(1);
/// The packet loss from which the probe mesh reports a path, per thousand.
const REPORTED_LOSS: u64 = 100;
const MAX_PATH_FAULTS: usize = 16;

/// All nodes of a simulated cluster, by network id.
#[derive(Default)]
pub struct SimNodes(Mutex<BTreeMap<u64, SimNode>>);

struct SimNode {
    /// The number of times that its machine has joined again.
    rejoins: u64,
    guard: Arc<guard::HollowGuard>,
    runtime: Arc<HollowRuntime>,
    machine: Arc<SimNodeMachine>,
    data_dir: PathBuf,
    running: Option<SimKubeletProcess>,
    holds: u32,
}

impl SimNode {
    fn new(runtime: Arc<HollowRuntime>, data_dir: PathBuf) -> Self {
        let guard = Arc::new(guard::HollowGuard::start(runtime.clone()));
        Self { rejoins: 0, guard, runtime, machine: Arc::default(), data_dir, running: None, holds: 0 }
    }
}

/// The simulated machine of a node: its power, boot count and disk pressure.
#[derive(Default)]
pub struct SimNodeMachine {
    boots: AtomicU64,
    is_off: AtomicBool,
    is_frozen: AtomicBool,
    full: AtomicBool,
    disk_pressure_reports: AtomicU64,
}

const DISK_BYTES: u64 = 100 << 30;

impl SimNodeMachine {
    /// Sets whether the machine is frozen. The caller blocks its links once, and its kernel responds in spite of that.
    pub fn set_frozen(&self, is_frozen: bool) {
        self.is_frozen.store(is_frozen, Ordering::Relaxed);
    }

    /// Sets whether the machine's disk is nearly full.
    pub fn set_disk_full(&self, full: bool) {
        self.full.store(full, Ordering::Relaxed);
    }

    /// Returns how often the machine has reported a nearly full disk to its kubelet.
    pub fn disk_pressure_reports(&self) -> u64 {
        self.disk_pressure_reports.load(Ordering::Relaxed)
    }
}

/// The host that a simulated kubelet sees: its machine and its connectivity to other nodes.
struct SimHost {
    world: Arc<SimCluster>,
    node: u64,
    machine: Arc<SimNodeMachine>,
    runtime: Arc<HollowRuntime>,
}

impl SimHost {
    /// Whether small packets pass in both directions between this node and the kernel of another.
    fn reaches_kernel(&self, other: u64) -> bool {
        let SimCluster { net, nodes, .. } = &*self.world;
        let Some(machine) = nodes.machine(other) else { return false };
        let blocks = net.blocks(self.node, other).max(net.blocks(other, self.node));
        !machine.is_off.load(Ordering::Relaxed) && blocks <= u32::from(machine.is_frozen.load(Ordering::Relaxed))
    }

    /// Returns what a probe mesh would find wrong with the path to another node.
    fn path_fault(&self, other: u64) -> Option<pb::PathFault> {
        let net = &self.world.net;
        let fault = |kind: Kind, is_faulty: &dyn Fn(u64, u64) -> bool| {
            let direction = match (is_faulty(self.node, other), is_faulty(other, self.node)) {
                (true, true) => Direction::Both,
                (true, false) => Direction::Outbound,
                (false, true) => Direction::Inbound,
                (false, false) => return None,
            };
            Some(pb::PathFault {
                node: name(other),
                kind: kind.into(),
                direction: direction.into(),
                is_unproven: false,
            })
        };
        fault(Kind::Unreachable, &|_, _| !self.reaches_kernel(other))
            .or_else(|| fault(Kind::Frozen, &|from, to| net.is_blocked(from, to)))
            .or_else(|| fault(Kind::LargePackets, &|from, to| net.is_too_large(from, to, NARROW_LINK_BYTES + 1)))
            .or_else(|| fault(Kind::Loss, &|from, to| net.loss_rate(from, to) >= REPORTED_LOSS))
    }

    /// Whether a sandbox runs at one of the target's addresses, on a node that this one reaches in both directions.
    fn reaches(&self, target: &pb::PingTarget) -> bool {
        let nodes = &self.world.nodes;
        let is_linked = |other: &u64| self.reaches_kernel(*other);
        let mut running = nodes.ids().into_iter().filter(is_linked).flat_map(|other| nodes.running_on(other));
        running
            .any(|one| one.is_sandbox() && target.addresses.iter().any(|address| address == one.label(label::ADDRESS)))
    }
}

#[async_trait]
impl Host for SimHost {
    fn paths(&self) -> Option<pb::PathReport> {
        let mut peers = self.world.nodes.ids();
        peers.retain(|other| *other != self.node);
        let mut faults = Vec::from_iter(peers.iter().filter_map(|other| self.path_fault(*other)));
        let hostile = self.world.hostile_nodes.lock();
        for node in hostile.iter().cloned() {
            faults.push(pb::PathFault { node, kind: Kind::Unreachable.into(), ..Default::default() });
        }
        let faulty_peers = faults.len() as u32;
        faults.truncate(MAX_PATH_FAULTS);
        Some(pb::PathReport { peers: (peers.len() + hostile.len()) as u32, faulty_peers, faults })
    }

    async fn ping(&self, targets: &[pb::PingTarget]) -> Vec<pb::PingResult> {
        let failure = |target: &pb::PingTarget| pb::PingResult {
            node: target.node.clone(),
            reachable: false,
            ..Default::default()
        };
        let mut results = Vec::from_iter(targets.iter().map(failure));
        for _ in 0..PING_ATTEMPTS {
            for (target, result) in targets.iter().zip(&mut results) {
                result.reachable = result.reachable || self.reaches(target);
            }
            if results.iter().all(|result| result.reachable) {
                tokio::time::sleep(PING_ROUND_TRIP).await;
                break;
            }
            tokio::time::sleep(PING_TIMEOUT).await;
        }
        for result in results.iter().filter(|result| !result.reachable) {
            self.world.trace.log(format_args!("{} gets no response from the pods of {}", name(self.node), result.node));
        }
        results
    }

    /// The dataplane outlives the kubelet, so it responds on every reachable machine that runs a container.
    async fn probe(&self, targets: &[pb::PingTarget]) -> Vec<pb::PingResult> {
        tokio::time::sleep(PING_ROUND_TRIP).await;
        let SimCluster { net, nodes, .. } = &*self.world;
        let mut results = Vec::new();
        for other in nodes.ids() {
            let node = name(other);
            let is_linked = !net.is_blocked(self.node, other) && !net.is_blocked(other, self.node);
            if is_linked && targets.iter().any(|target| target.node == node) && !nodes.running_on(other).is_empty() {
                results.push(pb::PingResult { node, reachable: true, serving: Some(true), ..Default::default() });
            }
        }
        results
    }

    fn stats(&self, _: &Path) -> HostStats {
        let full = self.machine.full.load(Ordering::Relaxed);
        self.machine.disk_pressure_reports.fetch_add(u64::from(full), Ordering::Relaxed);
        let used = self.runtime.total_usage();
        HostStats {
            cores: 4,
            memory_bytes: 8 << 30,
            memory_free_bytes: Some(4 << 30),
            disk_bytes: DISK_BYTES,
            disk_free_bytes: if full { DISK_BYTES / 100 } else { (DISK_BYTES / 2).saturating_sub(used.disk_bytes) },
            inodes: 0,
            inodes_free: 0,
            processes: 100 + used.processes,
            max_processes: 32_768,
            cpu_busy: std::time::Duration::ZERO,
        }
    }

    fn identity(&self) -> HostSystemIdentifiers {
        let boot_id = format!("boot-{}", self.machine.boots.load(Ordering::Relaxed));
        HostSystemIdentifiers { boot_id, ..HostSystemIdentifiers::default() }
    }
}

struct SimKubeletProcess {
    uplink: Arc<SimConnector>,
    restart: RestartNotifier,
    planned_stop: PlannedStop,
    shutdown_notice: Arc<Notify>,
    shutdown: CancellationToken,
    task: tokio::task::JoinHandle<()>,
}

/// Returns the id of the node on the master or worker with this number, which counts from 1.
pub fn id(number: u64, is_master: bool) -> u64 {
    if is_master { MASTER_NODE_OFFSET + number } else { FIRST_NODE_ID + number - 1 }
}

/// Returns the master that shares a node's machine.
fn own_master(id: u64) -> Option<u64> {
    (id < FIRST_NODE_ID).then(|| id - MASTER_NODE_OFFSET)
}

/// Returns the name of the Node with this id.
pub fn name(id: u64) -> String {
    match own_master(id) {
        Some(master) => format!("m{master}"),
        None => format!("n{}", id - FIRST_NODE_ID + 1),
    }
}

fn uid(id: u64, rejoins: u64) -> String {
    if rejoins == 0 { format!("uid-of-{}", name(id)) } else { format!("uid-{rejoins}-of-{}", name(id)) }
}

fn new_runtime(uid: &str) -> Arc<HollowRuntime> {
    let runtime = Arc::new(HollowRuntime::new(CLUSTER_ID, uid));
    IMAGES.iter().for_each(|image| runtime.publish(image));
    runtime
}

fn address(id: u64) -> Ipv4Addr {
    match own_master(id) {
        Some(master) => Ipv4Addr::new(192, 0, 2, master as u8),
        None => Ipv4Addr::new(198, 51, 100, (id - FIRST_NODE_ID + 1) as u8),
    }
}

/// Returns the temporary directory that stands for every path on a machine. The kubelet creates it, and it stays empty.
pub fn host_directory() -> String {
    std::env::temp_dir().join("hactl-sim-host").display().to_string()
}

fn redirect_host_paths(pod: &mut Pod) {
    let volumes = pod.spec.iter_mut().flat_map(|spec| spec.volumes.iter_mut().flatten());
    for host_path in volumes.filter_map(|volume| volume.host_path.as_mut()) {
        host_path.path = host_directory();
    }
}

impl SimNodes {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, SimNode>> {
        self.0.lock()
    }

    /// Returns the network ids of all nodes.
    pub fn ids(&self) -> Vec<u64> {
        self.lock().keys().copied().collect()
    }

    /// Returns the container runtime of a node.
    pub fn runtime(&self, id: u64) -> Option<Arc<HollowRuntime>> {
        Some(self.lock().get(&id)?.runtime.clone())
    }

    /// Returns the containers that really run on a node, even if its container runtime does not respond.
    pub fn running_on(&self, id: u64) -> Vec<RuntimeContainer> {
        self.runtime(id).map(|runtime| runtime.all_running()).unwrap_or_default()
    }

    /// Returns whether the node's kubelet is running.
    pub fn is_kubelet_running(&self, id: u64) -> bool {
        self.lock().get(&id).is_some_and(|node| node.running.is_some())
    }

    /// Returns the master addresses that a running kubelet knows.
    fn known_masters(&self, id: u64) -> Option<Vec<String>> {
        Some(self.lock().get(&id)?.running.as_ref()?.uplink.addresses())
    }

    /// Returns the simulated machine of a node.
    pub fn machine(&self, id: u64) -> Option<Arc<SimNodeMachine>> {
        Some(self.lock().get(&id)?.machine.clone())
    }

    /// Describes a container that currently runs twice, if there is one. Pods are identified by uid, StatefulSet pods
    /// by name, and all at-most-once pods count as one.
    pub fn find_duplicate_container(&self) -> Option<String> {
        let mut seen: BTreeMap<(String, String), u64> = BTreeMap::new();
        for (id, node) in self.lock().iter() {
            for container in node.runtime.all_running() {
                let own = container.label(label::CONTAINER);
                let identity = match own {
                    AT_MOST_ONCE_CONTAINER => "at-most-once",
                    steady::STATEFUL | steady::FENCED | STATEFUL_CONTAINER => container.label(label::POD_NAME),
                    _ => container.label(label::POD_UID),
                };
                let part = (identity.to_owned(), own.to_owned());
                if let Some(other) = seen.insert(part.clone(), *id) {
                    return Some(format!("{} of pod {} on {} and {}", part.1, part.0, name(other), name(*id)));
                }
            }
        }
        None
    }

    /// Removes what the kubelets wrote to disk.
    pub fn clean_up(&self) {
        for node in self.lock().values() {
            // The directory is temporary, so a failure only leaves it behind.
            let _ = std::fs::remove_dir_all(&node.data_dir);
        }
    }
}

/// Returns the data directory of a node's kubelet, on a memory file system if there is one.
pub fn data_dir(id: u64) -> PathBuf {
    let memory = PathBuf::from("/dev/shm");
    let root = if memory.is_dir() { memory } else { std::env::temp_dir() };
    root.join(format!("hactl-sim-{}-{}", std::process::id(), name(id)))
}

impl SimCluster {
    /// Creates `count` workers and starts their kubelets.
    pub async fn add_nodes(self: &Arc<Self>, count: u64) {
        for id in FIRST_NODE_ID..FIRST_NODE_ID + count {
            self.add_node(id).await;
        }
    }

    /// Creates a node and starts its kubelet.
    pub async fn add_node(self: &Arc<Self>, id: u64) {
        let uid = uid(id, 0);
        let node = new_node(&name(id), &uid, NodeOrigin::Known, self.wall_clock(1)).expect("a good name");
        let first = self.process(1).expect("the first master runs");
        first.replica.propose(node).await.expect("a whole cluster takes a write");
        self.nodes.lock().insert(id, SimNode::new(new_runtime(&uid), data_dir(id)));
        self.start_node(id);
    }

    /// Gives a machine whose Node was deleted a new one, and starts it with an empty disk. Returns its new runtime.
    ///
    /// # Errors
    /// Fails if no leader creates the Node. The machine is then unchanged.
    pub async fn rejoin_node(self: &Arc<Self>, id: u64) -> Result<Arc<HollowRuntime>> {
        let rejoins = self.nodes.lock().get(&id).context("there is no such node")?.rejoins + 1;
        let uid = uid(id, rejoins);
        let leader = self.leader().context("there is no leader")?;
        let replica = self.process(leader).context("the leader does not run")?.replica;
        let node = new_node(&name(id), &uid, NodeOrigin::Known, self.wall_clock(leader)).expect("a good name");
        // The write is rejected if an earlier attempt took effect without a response.
        tokio::time::timeout(JOIN_TIMEOUT, replica.propose(node)).await??;
        ensure!(replica.local_state().by_uid(&uid).is_some(), "the Node was not created");

        self.stop_machine(id).await;
        std::fs::remove_dir_all(data_dir(id))?;
        let runtime = new_runtime(&uid);
        self.nodes.lock().insert(id, SimNode { rejoins, ..SimNode::new(runtime.clone(), data_dir(id)) });
        self.start_node(id);
        Ok(runtime)
    }

    /// Starts a node's kubelet, unless it is running or held down by a fault.
    pub fn start_node(self: &Arc<Self>, id: u64) {
        let mut nodes = self.nodes.lock();
        let Some(node) = nodes.get_mut(&id).filter(|node| node.running.is_none() && node.holds == 0) else { return };
        self.trace.log(format_args!("{} runs", name(id)));
        node.machine.is_off.store(false, Ordering::Relaxed);
        let shutdown_notice = Arc::new(Notify::new());
        let shutdown = CancellationToken::new();
        let addresses = self.master_addresses();
        let config = Config {
            data_dir: node.data_dir.clone(),
            cluster_id: CLUSTER_ID.into(),
            epoch: 1,
            node_name: name(id),
            node_uid: uid(id, node.rejoins),

            masters: addresses.clone(),
            node_ips: vec![address(id).into()],
            handles_shutdown: true,
            capacity: NodeCapacityOverrides { cpu_millis: Some(4000), memory_bytes: Some(8 << 30) },
            policy: tokio::sync::watch::Sender::new(kubelet::NodePolicy {
                pressure: kubelet::EvictionThresholds {
                    transition_period: Duration::from_secs(20),
                    ..kubelet::EvictionThresholds::default()
                },
                ..kubelet::NodePolicy::default()
            }),
            ..Config::default()
        };
        let restart = config.restart.clone();
        let planned_stop = config.planned_stop.clone();
        let uplink = Arc::new(SimConnector {
            world: self.clone(),
            node: id,
            uid: config.node_uid.clone(),
            shutdown: shutdown.clone(),
            next: AtomicUsize::new(own_master(id).map_or(id, |master| master - 1) as usize),
            addresses: Mutex::new(addresses),
        });
        let ways = KubeletDependencies {
            services: ContainerRuntimeServices::new(node.runtime.clone()),
            uplink: uplink.clone(),
            host: Arc::new(SimHost {
                world: self.clone(),
                node: id,
                machine: node.machine.clone(),
                runtime: node.runtime.clone(),
            }),
            guard: node.guard.clone(),
            options: kubelet::Options {
                adapt_pod: redirect_host_paths,
                shutdown_notice: Some(shutdown_notice.clone()),
                ..kubelet::Options::default()
            },
        };
        let cluster = self.clone();
        let stop = shutdown.clone();
        let task = tokio::spawn(async move {
            if let Err(error) = kubelet::run_with_dependencies(config, ways, stop.clone()).await
                && !stop.is_cancelled()
            {
                cluster.checker.report_violation("a kubelet runs", format!("{}: {error}", name(id)));
            }
        });
        node.running = Some(SimKubeletProcess { uplink, restart, planned_stop, shutdown_notice, shutdown, task });
    }

    /// Makes a running kubelet announce a restart, as on SIGTERM. Returns whether the masters acknowledged it.
    pub async fn announce_restart(&self, id: u64) -> bool {
        let restart = self.nodes.lock().get(&id).and_then(|node| Some(node.running.as_ref()?.restart.clone()));
        let Some(restart) = restart else { return false };
        self.trace.log(format_args!("{} announces a restart", name(id)));
        let acknowledged = restart.announce().await;
        self.trace.log(format_args!("{}'s restart is acknowledged: {acknowledged}", name(id)));
        acknowledged
    }

    /// Asks a kubelet to stop its pods for a reboot, and returns whether they have stopped.
    pub fn request_planned_stop(&self, id: u64) -> bool {
        let nodes = self.nodes.lock();
        nodes.get(&id).and_then(|node| node.running.as_ref()).is_some_and(|running| running.planned_stop.request())
    }

    /// Tells a running kubelet that its machine shuts down.
    pub fn announce_shutdown(&self, id: u64) {
        if let Some(running) = self.nodes.lock().get(&id).and_then(|node| node.running.as_ref()) {
            running.shutdown_notice.notify_one();
        }
    }

    /// Returns both directions of the links from a node or master to all other masters and nodes.
    pub fn links_of(&self, id: u64) -> Vec<(u64, u64)> {
        let others = self.master_ids().into_iter().chain(self.nodes.ids()).filter(|other| *other != id);
        others.flat_map(|other| [(id, other), (other, id)]).collect()
    }

    /// Kills a node's kubelet as with SIGKILL; its containers keep running. Returns whether it was running.
    pub fn kill_node(&self, id: u64) -> bool {
        let mut nodes = self.nodes.lock();
        let Some(running) = nodes.get_mut(&id).and_then(|node| node.running.take()) else { return false };
        self.trace.log(format_args!("{} is killed", name(id)));
        running.shutdown.cancel();
        running.task.abort();
        true
    }

    /// Powers a node's machine off, which stops all its containers. Returns whether its kubelet was running.
    pub async fn stop_machine(&self, id: u64) -> bool {
        let ran = self.kill_node(id);
        // The dead kubelet's pod workers must end first, or they would restart the containers. Virtual time advances
        // only when every task waits, and none may be left waiting for the container runtime.
        self.nodes.runtime(id).inspect(|runtime| runtime.hang(false));
        tokio::time::sleep(Duration::from_millis(1)).await;
        let mut nodes = self.nodes.lock();
        let Some(node) = nodes.get_mut(&id) else { return false };
        self.trace.log(format_args!("{} loses power", name(id)));
        node.machine.is_off.store(node.running.is_none(), Ordering::Relaxed);
        node.machine.boots.fetch_add(1, Ordering::Relaxed);
        for container in node.runtime.all_running() {
            node.runtime.exit_container(&container.id, 137);
        }
        // Fencing leases do not survive a reboot.
        node.guard = Arc::new(guard::HollowGuard::start(node.runtime.clone()));
        ran
    }

    /// Prevents a node's kubelet from starting until `release_node` is called.
    pub fn hold_node(&self, id: u64) {
        if let Some(node) = self.nodes.lock().get_mut(&id) {
            node.holds += 1;
        }
    }

    /// Undoes one `hold_node`, and starts the kubelet if no other fault holds it.
    pub fn release_node(self: &Arc<Self>, id: u64) {
        if let Some(node) = self.nodes.lock().get_mut(&id) {
            node.holds = node.holds.saturating_sub(1);
        }
        self.start_node(id);
    }

    /// Heals all node faults and starts every kubelet.
    pub fn heal_nodes(self: &Arc<Self>) {
        for id in self.nodes.ids() {
            if let Some(node) = self.nodes.lock().get_mut(&id) {
                node.holds = 0;
                node.runtime.hang(false);
                node.machine.set_disk_full(false);
            }
            // If all masters that the kubelet knew were replaced while it was partitioned, restart it with the current
            // ones, as an operator would.
            let masters = self.master_addresses();
            if self.nodes.known_masters(id).is_some_and(|known| !known.iter().any(|one| masters.contains(one))) {
                self.kill_node(id);
            }
            self.start_node(id);
        }
    }

    /// Checks that every node runs exactly the non-terminated pods that are bound to it, and has no other containers.
    pub async fn check_nodes_converged(&self, state: &state::State) -> Result<(), String> {
        for id in self.nodes.ids() {
            let Some(runtime) = self.nodes.runtime(id) else { continue };
            let containers = runtime.list_containers(None).await.map_err(|error| format!("{}: {error}", name(id)))?;
            let runs: BTreeSet<&str> = containers
                .iter()
                .filter(|container| container.state == RuntimeContainerState::Running)
                .map(|container| container.label(label::POD_UID))
                .collect();
            let existing: BTreeSet<&str> = containers.iter().map(|container| container.label(label::POD_UID)).collect();
            let node = name(id);
            let bound = || state.on_node(&node).filter_map(|key| state.get(key));
            let known: BTreeSet<&str> = bound().map(|pod| pod.header.uid.as_str()).collect();
            // A terminated pod, such as an evicted one, stays bound but no longer runs.
            let wanted: BTreeSet<&str> =
                bound().filter(|pod| !has_ended(pod)).map(|pod| pod.header.uid.as_str()).collect();
            if runs != wanted || !existing.is_subset(&known) {
                let orphans: BTreeSet<_> = existing.difference(&known).chain(runs.difference(&wanted)).collect();
                let orphans = Vec::from_iter(orphans);
                let missing = Vec::from_iter(wanted.difference(&runs));
                return Err(format!("{} has the orphans {orphans:?} and does not run {missing:?}", name(id)));
            }
        }
        Ok(())
    }
}

fn has_ended(pod: &state::Record) -> bool {
    let pod = ::control::object::record::parse(pod).expect("readable");
    matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"))
}

/// A kubelet's connection to the masters over the simulated network.
struct SimConnector {
    world: Arc<SimCluster>,
    node: u64,
    uid: String,
    shutdown: CancellationToken,
    next: AtomicUsize,
    addresses: Mutex<Vec<String>>,
}

fn closed() -> Status {
    Status::unavailable("the connection was reset")
}

#[async_trait]
impl MasterConnector for SimConnector {
    async fn open(
        &self,
        up: mpsc::Receiver<pb::NodeMessage>,
    ) -> Result<(String, IncomingMasterMessages), ConnectError> {
        let addresses = MasterConnector::addresses(self);
        let net = &self.world.net;
        let mut up = Some(up);
        for _ in 0..addresses.len() {
            let address = &addresses[self.next.load(Ordering::Relaxed) % addresses.len()];
            let machine = address.trim_start_matches('m').split(':').next().and_then(|id| id.parse().ok()).unwrap_or(0);
            let id = self.world.member_on(machine);
            let arrived = tokio::time::timeout(CONNECT_TIMEOUT, net.deliver(self.node, id, "hello", 0)).await;
            let process = self.world.process(id).filter(|_| matches!(arrived, Ok(Ok(()))));
            let Some((process, up)) = process.and_then(|process| Some((process, up.take()?))) else {
                self.next.fetch_add(1, Ordering::Relaxed);
                continue;
            };
            let ends = [self.shutdown.clone(), process.shutdown.clone()];
            let up = net.deliver_stream(
                (self.node, id),
                "up",
                ReceiverStream::new(up),
                ends.clone(),
                prost::Message::encoded_len,
            );
            let opened = tokio::select! {
                () = process.shutdown.cancelled() => Err(closed()),
                opened = process.control_plane.sessions.open(name(self.node), self.uid.clone(), up) => opened,
            };
            let down = opened.map_err(|status| ConnectError::rejected(address, &status))?;
            let down = net.deliver_stream((id, self.node), "down", down, ends, |message| {
                message.as_ref().map_or(0, prost::Message::encoded_len)
            });
            let down = down.map(|message| message?);
            return Ok((address.clone(), down.boxed()));
        }
        Err(rpc::client::MastersUnreachable(addresses).into())
    }

    fn switch_master(&self) {
        self.next.fetch_add(1, Ordering::Relaxed);
    }

    fn addresses(&self) -> Vec<String> {
        self.addresses.lock().clone()
    }

    fn set_addresses(&self, addresses: Vec<String>) {
        *self.addresses.lock() = addresses;
    }

    fn client(&self) -> Option<FailoverClient> {
        None
    }
}

#[cfg(test)]
mod tests;
