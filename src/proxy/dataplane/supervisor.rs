//! The dataplane's supervisor in `hactl run`: it adopts, starts and replaces the dataplane process, and keeps its state
//! current.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base::backoff::Backoff;
use base::task::{self, blocking};
use edge::last_choices::Rank;
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use objects::ip::{IpFamily, PerFamily};
use problem::{Code, Problem};
use rpc::link::ProxyLink;
use rpc::node_problems::NodeCheck;
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::process::Child;
use tokio::sync::watch;
use tokio::time::Instant;

use super::listeners::{DataplaneListeners, FamilyListeners};
use super::protocol::{
    self, DataplaneActivityReport, DataplaneHandoverState, DataplaneNodeIdentity, SupervisorMessage,
};
use super::{connect, log, send_signal, signal_until_exit, systemd};
use crate::channels::publish;
use crate::child::{self, with_timeout};
use crate::config::network_config;
use crate::dns::DnsCounters;
use crate::feed::network_state::NetworkState;
use crate::floating::FloatingIpState;
use crate::network::gateway;
use crate::ports::NodePorts;
use crate::problems::ProxyProblemReporter;
use crate::reachability::{Observations, Suspects};
use crate::tables::{DataplanePorts, table_name};
use crate::traffic::IngressTrafficCounters;
use crate::{Config, Error};

/// Maximum number of nodes that record an Event about one failed node.
const MAX_REPORTERS: usize = 4;
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// A dataplane process that does not respond for this many seconds is replaced. If it was only slow, it drains and no
/// connection is lost.
const RESPONSE_TIMEOUT_S: u32 = 3;
/// Timeout, in seconds, for steps that transfer the whole network state, and for a replaced dataplane to react before
/// it is killed.
const HANDOVER_TIMEOUT_S: u32 = 10;
/// The delay before a restart doubles while servers fail sooner than this after their start.
const STABLE_AFTER: Duration = Duration::from_secs(10);
const MIN_RESTART_DELAY: Duration = Duration::from_millis(50);
const MAX_RESTART_DELAY: Duration = Duration::from_secs(2);
/// Maximum number of replaced dataplane processes that may drain at once. Each holds the whole network state in memory.
const MAX_DRAINING_SERVERS: usize = 2;

/// Each family's gateway address and the ports at which the dataplane listens, or why it cannot. Empty until known.
pub type DataplaneListenStatus = PerFamily<Result<(IpAddr, DataplanePorts), Error>>;

/// What the supervisor sends to the dataplane, and where it puts the reports.
pub struct Channels {
    /// Name of the Node object.
    pub node: String,
    /// The channels to the kubelet.
    pub link: Arc<ProxyLink>,
    /// The current network state.
    pub view: watch::Receiver<NetworkState>,
    /// Whether a master currently keeps the network state up to date.
    pub feed_is_current: watch::Receiver<bool>,
    /// The node ports that the dataplane must hold.
    pub node_ports: watch::Receiver<NodePorts>,
    /// The state of the floating addresses, which the dataplane decides.
    pub floating: watch::Sender<FloatingIpState>,
    /// The nodes to route around, which the dataplane decides.
    pub suspects: watch::Sender<Suspects>,
    /// The other findings of the probe mesh.
    pub observations: watch::Sender<Observations>,
    /// Where the dataplane listens.
    pub listening: watch::Sender<DataplaneListenStatus>,
    /// The Ingress proxy's request counters.
    pub requests: Arc<IngressTrafficCounters>,
    /// The DNS server's query and failure counters.
    pub dns: Arc<DnsCounters>,
    /// Reports problems to the log and as Events.
    pub problems: ProxyProblemReporter,
}

/// Keeps one dataplane process running. Dropping the supervisor leaves that process running.
pub struct DataplaneSupervisor {
    config: Config,
    data_dir: PathBuf,
    node: DataplaneNodeIdentity,
    binary: String,
    /// Duplicates of the server's sockets, for its successor.
    listeners: Option<DataplaneListeners>,
    server: Option<DataplaneConnection>,
    /// The node ports' sockets of a server that must be replaced, until its successor starts.
    node_port_sockets: Vec<Arc<OwnedFd>>,
    /// The servers that this supervisor replaced, oldest first, each with its [`start_time`].
    draining: Vec<(Pid, u64)>,
}

/// The supervisor's connection to a dataplane process, with the state that has been sent to it.
struct DataplaneConnection {
    stream: UnixStream,
    pid: Option<Pid>,
    /// False when the server must be replaced: it runs another binary, has other sockets, or does not respond.
    usable: bool,
    view: NetworkState,
    node_ports: NodePorts,
}

impl DataplaneSupervisor {
    /// Connects to the server that an earlier `hactl run` left, and returns its state. `stored` are the sockets from
    /// systemd.
    ///
    /// # Errors
    /// When `/proc` or the working directory cannot be read.
    pub async fn attach(
        config: &Config,
        stored: Option<DataplaneListeners>,
    ) -> io::Result<(Self, Option<DataplaneHandoverState>)> {
        let executable = tokio::fs::metadata("/proc/self/exe").await?;
        let mut supervisor = Self {
            config: config.clone(),
            data_dir: std::path::absolute(&config.data_dir)?,
            node: DataplaneNodeIdentity {
                cluster_id: config.cluster_id.clone(),
                node_name: config.node_name.clone(),
                network_namespace: tokio::fs::metadata("/proc/self/ns/net").await?.ino(),
            },
            // The inode of a running executable can be neither written to nor reused.
            binary: format!("{}:{}", executable.dev(), executable.ino()),
            listeners: stored,
            server: None,
            node_port_sockets: Vec::new(),
            draining: Vec::new(),
        };
        let state = supervisor.adopt().await.unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to take over from the running dataplane; starting a new one");
            None
        });
        Ok((supervisor, state))
    }

    async fn adopt(&mut self) -> io::Result<Option<DataplaneHandoverState>> {
        let Some((mut stream, pid)) = connect(&self.data_dir).await? else { return Ok(None) };
        let handshake = with_timeout(HANDOVER_TIMEOUT_S, protocol::receive_handshake(&mut stream)).await;
        let handshake = handshake.and_then(|(listeners, state)| match state.node == self.node {
            true => Ok((listeners, state)),
            false => Err(io::Error::other("it belongs to another cluster, node or network namespace")),
        });
        // It would keep the node ports, which would then count as another program's.
        if let (Err(_), Some(pid)) = (&handshake, pid) {
            signal_until_exit(pid, &[Signal::SIGKILL]).await?;
        }
        let (listeners, mut state) = handshake?;
        let usable = state.binary == self.binary;
        let node_port_sockets = std::mem::take(&mut state.node_port_sockets);
        if !usable {
            self.node_port_sockets = node_port_sockets;
        }
        tracing::info!(pid = pid.map(Pid::as_raw), same_binary = usable, "found a running dataplane");
        self.listeners = Some(listeners);
        self.server = Some(DataplaneConnection {
            stream,
            pid,
            usable,
            view: state.view.clone(),
            node_ports: state.node_ports.clone(),
        });
        Ok(Some(state))
    }

    /// Runs for as long as the node does. Failures are reported as problems and retried.
    pub async fn run(mut self, channels: Channels) {
        let mut views = channels.view.clone();
        let mut backoff = Backoff::new(MIN_RESTART_DELAY, MAX_RESTART_DELAY);
        let mut is_first_restart = true;

        let is_pending = self.server.as_ref().is_some_and(|server| !server.usable);
        channels.link.dataplane.send_modify(|health| health.is_pending = is_pending);
        loop {
            let Some(address) = gateway_of(&self.config, &views.borrow_and_update(), IpFamily::V4) else {
                if views.changed().await.is_err() {
                    return;
                }
                continue;
            };
            let started = Instant::now();
            if let Err(error) = self.supervise(&channels, address).await {
                channels.problems.report("", "DataplaneFailed", format!("restarting the dataplane process: {error}"));
            }

            if is_first_restart || started.elapsed() > STABLE_AFTER {
                backoff.reset();
            } else {
                backoff.wait().await;
            }
            is_first_restart = false;
        }
    }

    /// Keeps one server current until it fails or needs other sockets. `address` is the IPv4 gateway.
    async fn supervise(&mut self, channels: &Channels, address: IpAddr) -> Result<(), Error> {
        let listeners = self.listen(channels, address).await?;
        let mut server = match self.server.take_if(|server| server.usable) {
            Some(server) => server,
            None => {
                let started = self.start(channels, &listeners).await.inspect_err(|_| record_failure(channels));
                started.map_err(Error::context("it failed to start"))?
            }
        };
        if let Some(old) = self.server.take() {
            self.retire(old).await;
        }
        let moved = |view: &NetworkState| needs_other_sockets(&self.config, view, &channels.listening.borrow());
        let result = server.follow(channels, moved).await.inspect_err(|_| record_failure(channels));
        if result.as_ref().is_err_and(child::has_closed) {
            return Err(Error::DataplaneExited);
        }
        self.server = Some(DataplaneConnection { usable: result.is_ok(), ..server });
        result.map_err(Error::context("it does not respond"))
    }

    /// Returns the existing sockets if they are bound to `address`, or else new ones.
    fn sockets_at(&self, address: IpAddr) -> Result<Arc<FamilyListeners>, Error> {
        let mut existing = self.listeners.iter().flat_map(|listeners| listeners.families());
        match existing.find(|family| family.gateway == address) {
            Some(family) => Ok(family.clone()),
            None => FamilyListeners::bind(address).map(Arc::new).map_err(Error::context("listening for pods")),
        }
    }

    /// Marks a working server for replacement, and fetches its node ports' sockets with their queued connections.
    async fn prepare_replacement(&mut self) -> io::Result<()> {
        let Some(server) = self.server.as_mut().filter(|server| server.usable) else { return Ok(()) };
        server.usable = false;
        let Some((stream, _)) = connect(&self.data_dir).await? else { return Ok(()) };
        server.stream = stream;
        let (_, state) = with_timeout(HANDOVER_TIMEOUT_S, protocol::receive_handshake(&mut server.stream)).await?;
        self.node_port_sockets = state.node_port_sockets;
        Ok(())
    }

    /// Returns the sockets for the node's gateway addresses, and publishes their ports. Fails only for IPv4.
    async fn listen(&mut self, channels: &Channels, address: IpAddr) -> Result<DataplaneListeners, Error> {
        let old = self.listeners.as_ref().map(DataplaneListeners::gateways).unwrap_or_default();
        // The feed of a master that does not know the IPv6 range yet takes no sockets away.
        let secondary_address = gateway_of(&self.config, &channels.view.borrow(), IpFamily::V6);
        let secondary = secondary_address.or(old.get(IpFamily::V6).copied()).map(|address| self.sockets_at(address));
        let primary = self.sockets_at(address);

        let mut status = DataplaneListenStatus::default();
        for (family, sockets) in [(IpFamily::V4, Some(primary.clone())), (IpFamily::V6, secondary.clone())] {
            *status.slot(family) = sockets.map(|bound| bound.map(|sockets| (sockets.gateway, sockets.ports)));
        }
        publish(&channels.listening, status);

        let listeners = DataplaneListeners { primary: primary?, secondary: secondary.and_then(Result::ok) };
        self.listeners = Some(listeners.clone());
        if listeners.gateways() != old
            && let Err(error) = self.prepare_replacement().await
        {
            tracing::warn!(%error, "failed to take over the node ports' sockets; the next dataplane binds its own");
        }

        let stored = listeners.clone();
        if let Err(error) = blocking(move || systemd::store_listeners(&stored)).await {
            tracing::warn!(%error, "failed to put the dataplane's sockets into systemd's file descriptor store");
        }
        Ok(listeners)
    }

    /// Starts a server and returns when it serves.
    async fn start(&mut self, channels: &Channels, listeners: &DataplaneListeners) -> io::Result<DataplaneConnection> {
        let (stream, child) = self.spawn()?;
        let pid = child.id().and_then(|pid| pid.try_into().ok()).map(Pid::from_raw);
        task::spawn("dataplane-reap", reap(child));
        let state = DataplaneHandoverState {
            node: self.node.clone(),
            binary: self.binary.clone(),
            view: channels.view.borrow().clone(),
            node_ports: channels.node_ports.borrow().clone(),
            floating: channels.floating.borrow().clone(),
            suspects: channels.suspects.borrow().clone(),
            table: table_name(&self.config.bridge),
            node_port_sockets: std::mem::take(&mut self.node_port_sockets),
        };
        let mut server = DataplaneConnection {
            stream,
            pid,
            usable: true,
            view: state.view.clone(),
            node_ports: state.node_ports.clone(),
        };
        let update = server.next_update(channels, false).await;
        let handshake = async {
            protocol::send_handshake(&mut server.stream, listeners, state).await?;
            server.exchange(channels, &update).await
        };
        if let Err(error) = with_timeout(HANDOVER_TIMEOUT_S, handshake).await {
            self.retire(server).await;
            return Err(error);
        }
        tracing::info!(pid = pid.map(Pid::as_raw), "started the dataplane");
        Ok(server)
    }

    /// Lets a replaced server drain, and terminates the oldest ones beyond [`MAX_DRAINING_SERVERS`].
    async fn retire(&mut self, server: DataplaneConnection) {
        let mut draining = std::mem::take(&mut self.draining);
        let pid = server.pid;
        self.draining = blocking(move || {
            draining.retain(|(pid, started)| start_time(*pid) == Some(*started));
            draining.extend(pid.and_then(|pid| Some((pid, start_time(pid)?))));
            draining
        })
        .await;
        task::spawn("dataplane-retire", server.retire());
        let excess = self.draining.len().saturating_sub(MAX_DRAINING_SERVERS);
        for (pid, _) in self.draining.drain(..excess) {
            tracing::warn!(pid = pid.as_raw(), "too many replaced dataplanes are draining; terminating the oldest");
            if let Err(error) = send_signal(pid, Signal::SIGTERM) {
                tracing::warn!(pid = pid.as_raw(), %error, "failed to signal a replaced dataplane");
            }
        }
    }

    fn spawn(&self) -> io::Result<(UnixStream, Child)> {
        let (mut command, ours) = child::command("dataplane")?;
        command.arg("--data-dir").arg(&self.data_dir);
        // SAFETY: setsid is async-signal-safe and touches no memory. It keeps a terminal's signals away from the
        // server.
        unsafe { command.pre_exec(|| Ok(nix::unistd::setsid().map(drop)?)) };
        Ok((ours, command.spawn()?))
    }
}

/// Reports the state of the edge process. A new binary is not confirmed until its edge serves.
fn publish_edge(link: &ProxyLink, report: &DataplaneActivityReport) {
    let ProxyLink { dataplane, problems, .. } = link;
    let is_pending = !report.edge_is_ready;
    dataplane.send_if_modified(|health| std::mem::replace(&mut health.is_pending, is_pending) != is_pending);

    match &report.edge_failure {
        None => problems.clear(NodeCheck::Ingress),
        Some(cause) => {
            let message = format!("the process that serves Ingresses keeps failing: {cause}");
            let remedy = "Find the cause with `journalctl -u hactl` on that machine";
            problems.raise(NodeCheck::Ingress, Problem::new(Code::EdgeFailing, message, remedy));
        }
    }
}

/// Passes the findings of the mesh on to the heartbeats, the API's virtual IP and the health checks.
fn publish_observations(channels: &Channels, observations: Observations) {
    let standing = observations.standing(channels.view.borrow().node(&channels.node));
    publish(&channels.link.standing, standing);
    publish(&channels.link.paths, observations.report.clone());
    publish(&channels.observations, observations);
}

/// Passes the suspects on to the rules, and reports their changes to the operator.
fn publish_suspects(channels: &Channels, new: Suspects) {
    let old = channels.suspects.borrow().clone();
    publish(&channels.suspects, new.clone());

    let changes = metrics::counter!("hactl_proxy_route_changes_total");
    for node in new.difference(&old) {
        tracing::warn!(node, "routing around an unreachable node");
        changes.increment(1);
    }
    for node in old.difference(&new) {
        tracing::info!(node, "routing to a node again");
        changes.increment(1);
    }
    for node in BTreeSet::from_iter(new.last_choices().changes(old.last_choices())) {
        let rank = new.last_choices().rank(node);
        if rank >= Rank::Lossy {
            tracing::warn!(node, ?rank, "routing around a node whose path loses packets");
            changes.increment(1);
        } else {
            tracing::info!(node, ?rank, "the rank of a node for new connections changed");
        }
    }
    metrics::gauge!("hactl_proxy_unreachable_nodes").set(new.iter().count() as f64);

    // A node that is cut off suspects all others, so a change gets one Event, however many nodes it has.
    let view = channels.view.borrow().clone();
    let first = new.difference(&old).find(|suspect| reporters(&view, &new, suspect).contains(&channels.node.as_str()));
    if let Some(node) = first {
        let message = format!("node {node} does not respond; new connections go to endpoints on other nodes");
        channels.problems.report("", "PeerUnreachable", message);
    }
}

/// Returns the nodes that record an Event about `suspect`: the next reachable ones by name. Every node sees a machine
/// fail, and their writes would compete with the failover.
pub(super) fn reporters<'a>(view: &'a NetworkState, suspects: &Suspects, suspect: &str) -> Vec<&'a str> {
    let ring = view.nodes_after(suspect).chain(view.nodes("").take_while(|(name, _)| *name < suspect));
    ring.map(|(name, _)| name).filter(|name| !suspects.contains(name)).take(MAX_REPORTERS).collect()
}

/// Tells the machine's agent that the dataplane has failed, so that it does not confirm a new binary.
fn record_failure(channels: &Channels) {
    publish_observations(channels, Observations::default());
    channels.link.dataplane.send_modify(|health| {
        health.is_pending = true;
        health.failures = health.failures.saturating_add(1);
    });
}

/// Returns when a process started, in clock ticks since boot, which tells it from a later one with its pid. `None`: it
/// has exited. Blocks.
fn start_time(pid: Pid) -> Option<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // Fields 3 (the state) and 22 of proc_pid_stat(5).
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    fields.next().filter(|state| *state != "Z")?;
    fields.nth(18)?.parse().ok()
}

fn gateway_of(config: &Config, view: &NetworkState, family: IpFamily) -> Option<IpAddr> {
    network_config(config, view, family).map(|place| gateway(place.subnet))
}

/// Returns whether the node has a gateway address without sockets. One that has failed counts once it can be bound.
fn needs_other_sockets(config: &Config, view: &NetworkState, status: &DataplaneListenStatus) -> bool {
    IpFamily::ALL.into_iter().any(|family| {
        let Some(address) = gateway_of(config, view, family) else { return false };
        match status.get(family) {
            Some(Ok((bound, _))) => *bound != address,
            Some(Err(_)) => FamilyListeners::bind(address).is_ok(),
            None => true,
        }
    })
}

/// Returns whether the node can forward IPv6 traffic. Earlier rules outlive a restart and a failed update, which
/// therefore decide nothing.
fn has_ipv6(link: &ProxyLink) -> Option<bool> {
    if link.secondary_error.borrow().is_some() {
        return Some(false);
    }
    matches!(*link.secondary_enforced.borrow(), Some(Ok(_))).then_some(true)
}

impl DataplaneConnection {
    /// Sends every change, and heartbeats in between, until `is_done` or an error.
    async fn follow(&mut self, channels: &Channels, is_done: impl Fn(&NetworkState) -> bool) -> io::Result<()> {
        let mut views = channels.view.clone();
        let mut node_ports = channels.node_ports.clone();
        let mut collect_requests = false;
        loop {
            let update = self.next_update(channels, collect_requests).await;
            with_timeout(RESPONSE_TIMEOUT_S, self.exchange(channels, &update)).await?;
            if is_done(&self.view) {
                return Ok(());
            }
            collect_requests = tokio::select! {
                () = channels.requests.collection_requested.notified() => true,
                Ok(()) = views.changed() => false,
                Ok(()) = node_ports.changed() => false,
                () = tokio::time::sleep(HEARTBEAT_INTERVAL) => false,
                read = self.stream.read_u8() => match read? {
                    protocol::REPORT_READY => false,
                    _ => return Err(io::ErrorKind::InvalidData.into()),
                },
            };
        }
    }

    /// Computes the changes that the dataplane lacks, and records them as sent. This runs outside the response timeout,
    /// because it can be slow.
    async fn next_update(&mut self, channels: &Channels, collect_requests: bool) -> SupervisorMessage {
        let view = channels.view.borrow().clone();
        let node_ports = channels.node_ports.borrow().clone();
        let old = std::mem::replace(&mut self.view, view.clone());
        let view = blocking(move || view.update_since(&old)).await;

        // A borrow lasts to the end of its statement, and a second one of its channel deadlocks with a waiting writer.
        let feed_is_current = *channels.feed_is_current.borrow();
        let rules_are_pending = !matches!(*channels.link.pod_network.borrow(), Some(Ok(_)));
        let is_starting = !channels.link.starting_pods.borrow().is_empty();
        let update = SupervisorMessage {
            view,
            node_ports: protocol::diff_node_ports(&self.node_ports, &node_ports),
            feed_is_current,
            rules_are_pending,
            is_starting,
            has_ipv6: has_ipv6(&channels.link),
            mtu: channels.link.pod_mtu(),
            collect_requests,
            debug_log: tracing::enabled!(tracing::Level::DEBUG),
        };
        self.node_ports = node_ports;
        update
    }

    /// Sends one update and processes the report.
    async fn exchange(&mut self, channels: &Channels, update: &SupervisorMessage) -> io::Result<()> {
        protocol::send(&mut self.stream, update).await?;
        let report: DataplaneActivityReport = protocol::receive(&mut self.stream).await?;
        publish_edge(&channels.link, &report);
        publish_observations(channels, report.observations);
        if let Some(suspects) = report.suspects {
            publish_suspects(channels, suspects.into());
        }
        report.log.iter().for_each(log::emit);
        for problem in report.problems {
            channels.problems.report(&problem.about, &problem.reason, problem.message);
        }
        metrics::counter!("hactl_dns_queries_total").increment(report.dns_queries);
        metrics::counter!("hactl_dns_upstream_failures_total").increment(report.dns_upstream_failures);
        // The upstream DNS health check reads and resets this counter.
        channels.dns.upstream_failures.fetch_add(report.dns_upstream_failures, std::sync::atomic::Ordering::Relaxed);
        if let Some(floating) = report.floating.map(FloatingIpState::from) {
            metrics::gauge!("hactl_proxy_floating_addresses").set(floating.held.len() as f64);
            publish(&channels.floating, floating);
        }
        if update.collect_requests {
            channels.requests.add_collected(report.requests, report.responses);
        }
        Ok(())
    }

    /// Tells a replaced server to drain, and kills it if it does not react by closing this connection.
    async fn retire(mut self) {
        // A server in another pid namespace notices by itself that its control socket was replaced.
        let Some(pid) = self.pid else { return };
        let mut sink = tokio::io::sink();
        // The pid of a server that has closed the connection may belong to another process by now.
        if tokio::time::timeout(Duration::from_millis(1), tokio::io::copy(&mut self.stream, &mut sink)).await.is_ok() {
            return;
        }
        let mut result = send_signal(pid, Signal::SIGUSR1);
        let closed = with_timeout(HANDOVER_TIMEOUT_S, tokio::io::copy(&mut self.stream, &mut sink)).await;
        if closed.is_err_and(|error| error.kind() == io::ErrorKind::TimedOut) {
            tracing::warn!(pid = pid.as_raw(), "killing a replaced dataplane that does not respond");
            result = send_signal(pid, Signal::SIGKILL);
        }
        if let Err(error) = result {
            tracing::warn!(pid = pid.as_raw(), %error, "failed to signal a replaced dataplane");
        }
    }
}

/// Logs what a server writes to its standard error, which is a panic or its last error, and how it exits.
async fn reap(mut child: Child) {
    let pid = child.id();
    child::log_stderr(child.stderr.take(), pid).await;
    match child.wait().await {
        Ok(status) => tracing::info!(pid, %status, "the dataplane exited"),
        Err(error) => tracing::warn!(pid, %error, "failed to wait for the dataplane"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failing_edge_is_a_problem_and_a_starting_one_is_not() {
        let link = ProxyLink::default();
        let problem_after = |edge_failure: Option<&str>| {
            let report =
                DataplaneActivityReport { edge_failure: edge_failure.map(str::to_owned), ..Default::default() };
            publish_edge(&link, &report);
            link.problems.current().get(NodeCheck::Ingress).cloned()
        };

        let problem = problem_after(Some("it was killed")).expect("a problem");
        assert_eq!(problem.code, Code::EdgeFailing);
        assert!(problem.message.ends_with("it was killed"), "{problem:?}");
        assert_eq!(problem_after(None), None);
    }
}
