//! The dataplane process itself: it serves from the last state that a supervisor sent, whether or not one is connected.

use std::fs;
use std::io;
use std::net::IpAddr;
use std::os::fd::RawFd;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base::health::Registry;
use base::task::{Tasks, blocking};
use futures::future::BoxFuture;
use rpc::pb;
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::listeners::{AsyncDataplaneListeners, DataplaneListeners};
use super::log::DataplaneLogBuffer;
use super::protocol::{self, DataplaneActivityReport, DataplaneHandoverState, DataplaneNodeIdentity};
use super::{SOCKET_NAME, socket_path, with_short_path};
use crate::channels::publish;
use crate::dns::DnsCounters;
use crate::feed::network_state::NetworkState;
use crate::floating::FloatingIpState;
use crate::ports::{self, NodePortServers, NodePorts};
use crate::problems::ProxyProblemReporter;
use crate::reachability::{self, Hints, Observations, Suspects};
use crate::sockets::Drain;
use crate::traffic::IngressTrafficCounters;
use crate::{Error, child, dns, floating, forward, ingress, passive_hints, traffic};

/// How long a replaced server keeps its open connections. Watches and WebSockets never end by themselves.
const REPLACED_DRAIN_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long the dataplane keeps its open connections after a request to stop.
const STOP_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the server checks that the control socket's path is still its own.
const PATH_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the network state counts as current after a supervisor last confirmed it. It covers a restart of the
/// supervisor.
const FEED_CURRENT_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Why the server stops accepting connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataplaneStopReason {
    /// Another server has taken over the sockets and the floating addresses.
    Replaced,
    /// SIGTERM, or the control socket was removed, with or without the data dir.
    Terminated,
}

/// Runs the dataplane process. Its standard input is a connection to the supervisor that started it.
///
/// # Errors
/// When no supervisor started it, or one of its tasks ended.
pub fn run(data_dir: PathBuf) -> BoxFuture<'static, Result<(), Error>> {
    Box::pin(async move {
        let log = Arc::new(DataplaneLogBuffer::default());
        tracing::subscriber::set_global_default(log.clone()).map_err(Error::context("failed to set up logging"))?;
        let supervisor = detach().map_err(Error::context("the dataplane is started by `hactl run`, not by hand"))?;
        let listen = |kind| signal(kind).map_err(Error::context("failed to listen for signals"));
        let mut terminate = listen(SignalKind::terminate())?;
        let mut replace = listen(SignalKind::user_defined1())?;
        let next_signal = async move || {
            tokio::select! {
                _ = terminate.recv() => DataplaneStopReason::Terminated,
                _ = replace.recv() => DataplaneStopReason::Replaced,
            }
        };
        serve(&data_dir, supervisor, log, next_signal).await
    })
}

/// Releases everything that this process inherited, and returns the connection on its standard input.
fn detach() -> io::Result<UnixStream> {
    // Otherwise `ps` and `top` show "exe".
    nix::sys::prctl::set_name(c"hactl-dataplane")?;
    let open = fs::read_dir("/proc/self/fd")?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    for descriptor in Vec::<RawFd>::from_iter(open).into_iter().filter(|descriptor| *descriptor > 2) {
        // SAFETY: everything that this process opened has FD_CLOEXEC set, so a descriptor without it has no owner here.
        unsafe {
            if libc::fcntl(descriptor, libc::F_GETFD) == 0 {
                libc::close(descriptor);
            }
        }
    }
    child::parent()
}

/// Serves until a signal or a change of the control socket's path, then drains.
pub async fn serve(
    data_dir: &Path,
    mut supervisor: UnixStream,
    log: Arc<DataplaneLogBuffer>,
    mut next_signal: impl AsyncFnMut() -> DataplaneStopReason,
) -> Result<(), Error> {
    let handshake = protocol::receive_handshake(&mut supervisor).await;
    let (listeners, state) = handshake.map_err(Error::context("the handshake with `hactl run` failed"))?;
    let sockets: io::Result<Vec<_>> = listeners.families().map(|family| family.to_async()).collect();
    let sockets = sockets.map_err(Error::context("failed to use the listening sockets"))?;

    let drain = Drain::default();
    let (hints, queued_hints) = Hints::channel();
    let control = DataplaneControlServer::new(listeners, state, log, hints, &drain);
    // A failure ends this process. The supervisor reports that, and starts another.
    let health = Registry::<()>::default();
    let mut servers = Tasks::new(&drain.shutdown, &health);
    control.start_edge(&servers, data_dir, &drain).map_err(Error::context("failed to use the listening sockets"))?;
    control.start_servers(&servers, sockets, &drain);
    control.start_detector(&servers, queued_hints);
    // The elections continue after the shutdown, to release their addresses.
    let mut elections = Tasks::new(&CancellationToken::new(), &health);
    control.start_elections(&elections, &drain);

    let reason = tokio::select! {
        reason = control.run(data_dir, supervisor) => reason,
        reason = next_signal() => reason,
        failure = servers.failed() => return Err(failure.into()),
        failure = elections.failed() => return Err(failure.into()),
    };

    if reason == DataplaneStopReason::Replaced {
        // The addresses stay on this machine, so the election task must not announce their release.
        elections.shut_down(STOP_DRAIN_TIMEOUT).await;
    }
    drain.shutdown.cancel();
    drain.connections.close();

    let deadline = async {
        if reason == DataplaneStopReason::Replaced {
            tokio::select! {
                () = tokio::time::sleep(REPLACED_DRAIN_TIMEOUT) => return,
                () = async { while next_signal().await != DataplaneStopReason::Terminated {} } => {}
                () = async { while next_path_check(data_dir).await != SocketState::Removed {} } => {}
            }
        }
        tokio::time::sleep(STOP_DRAIN_TIMEOUT).await;
    };
    tokio::select! {
        () = drain.connections.wait() => {}
        () = deadline => {}
    }
    Ok(())
}

/// Keeps `feed_is_current` true for a grace period after each confirmation from the supervisor.
async fn expire_feed_is_current(feed_is_current: watch::Sender<bool>, mut confirmations: watch::Receiver<()>) {
    loop {
        let is_confirmed = tokio::select! {
            biased;
            Ok(()) = confirmations.changed() => true,
            () = tokio::time::sleep(FEED_CURRENT_GRACE_PERIOD) => false,
        };
        publish(&feed_is_current, is_confirmed);
    }
}

/// The dataplane's side of the control socket. It responds to one supervisor at a time; dropping it closes the control
/// socket and the node ports.
struct DataplaneControlServer {
    view: watch::Sender<NetworkState>,
    node_ports: watch::Sender<NodePorts>,
    /// Whether the kernel has the node's rules. They outlive a supervisor, so this never becomes false again.
    has_rules: watch::Sender<bool>,
    has_ipv6: watch::Sender<bool>,
    is_starting: watch::Sender<bool>,
    edge: watch::Sender<ingress::Status>,
    floating: watch::Sender<FloatingIpState>,
    suspects: watch::Sender<Suspects>,
    observations: watch::Sender<Observations>,
    mtu: watch::Sender<u32>,
    hints: Hints,
    requests: Arc<IngressTrafficCounters>,
    dns: Arc<DnsCounters>,
    problems: ProxyProblemReporter,
    node: DataplaneNodeIdentity,
    binary: String,
    table: String,
    listeners: DataplaneListeners,
    port_servers: NodePortServers,
    log: Arc<DataplaneLogBuffer>,
    queued_problems: mpsc::Receiver<pb::ProxyWarning>,
    feed_confirmations: watch::Sender<()>,
}

impl DataplaneControlServer {
    /// Continues from `state`, and binds its node ports.
    fn new(
        listeners: DataplaneListeners,
        state: DataplaneHandoverState,
        log: Arc<DataplaneLogBuffer>,
        hints: Hints,
        drain: &Drain,
    ) -> Self {
        let view = watch::Sender::new(state.view);
        let node_ports = watch::Sender::new(state.node_ports);
        let (problems, queued_problems) = ProxyProblemReporter::new();
        let suspects = watch::Sender::new(state.suspects);
        let edge = watch::Sender::new(ingress::Status::Starting);

        let channels = ports::Channels {
            view: view.subscribe(),
            node_ports: node_ports.subscribe(),
            edge: edge.subscribe(),
            problems: problems.clone(),
            connections: drain.connections.clone(),
        };
        let port_servers = NodePortServers::start(channels, state.node.node_name.clone(), state.node_port_sockets);

        Self {
            view,
            node_ports,
            has_rules: watch::Sender::new(!state.floating.held.is_empty()),
            has_ipv6: watch::Sender::new(state.floating.held.iter().any(IpAddr::is_ipv6)),
            is_starting: watch::Sender::new(false),
            edge,
            floating: watch::Sender::new(state.floating),
            suspects,
            observations: watch::Sender::default(),
            mtu: watch::Sender::new(reachability::MIN_MTU),
            hints,
            requests: Arc::default(),
            dns: Arc::default(),
            problems,
            node: state.node,
            binary: state.binary,
            table: state.table,
            listeners,
            port_servers,
            log,
            queued_problems,
            feed_confirmations: watch::Sender::new(()),
        }
    }

    /// Starts the servers. `drain` tracks them too, so that a connection accepted at the last moment is waited for.
    fn start_servers(&self, tasks: &Tasks, families: Vec<AsyncDataplaneListeners>, drain: &Drain) {
        let (sender, avoided) = watch::channel(forward::AvoidedMasters::new());
        let tracker = forward::track_masters(self.view.subscribe(), self.feed_confirmations.subscribe(), sender);
        tasks.essential("dataplane-masters", tracker);

        let channels = forward::Channels {
            view: self.view.subscribe(),
            suspects: self.suspects.subscribe(),
            hints: self.hints.clone(),
            avoided,
        };

        let hints =
            passive_hints::run(self.table.clone(), self.view.subscribe(), self.hints.clone(), self.problems.clone());
        tasks.essential("dataplane-hints", hints);

        let server = dns::Server {
            view: self.view.subscribe(),
            problems: self.problems.clone(),
            suspects: self.suspects.subscribe(),
            counters: self.dns.clone(),
            drain: drain.clone(),
        };
        for sockets in families {
            let api = forward::serve_api(channels.clone(), drain.connections.clone(), sockets.api);
            tasks.essential("dataplane-api", drain.connections.track_future(api));
            let dns = server.clone().run(sockets.dns_udp, sockets.dns_tcp);
            tasks.graceful().essential("dataplane-dns", drain.connections.track_future(dns));
        }
    }

    /// Starts the supervisor of the edge process, which writes `edge`.
    fn start_edge(&self, tasks: &Tasks, data_dir: &Path, drain: &Drain) -> io::Result<()> {
        let channels = ingress::Channels {
            view: self.view.subscribe(),
            suspects: self.suspects.subscribe(),
            hints: self.hints.clone(),
            problems: self.problems.clone(),
            requests: self.requests.clone(),
            status: self.edge.clone(),
            drain: drain.clone(),
        };
        let supervisor = ingress::Supervisor::new(channels, self.listeners.for_edge()?, data_dir);
        tasks.graceful().essential("dataplane-ingress", drain.connections.track_future(supervisor.run()));
        Ok(())
    }

    /// Starts the failure detector, which writes `suspects`.
    fn start_detector(&self, tasks: &Tasks, hints: mpsc::Receiver<IpAddr>) {
        let channels = reachability::Channels {
            view: self.view.subscribe(),
            hints,
            is_starting: self.is_starting.subscribe(),
            suspects: self.suspects.clone(),
            observations: self.observations.clone(),
            mtu: self.mtu.subscribe(),
            problems: self.problems.clone(),
        };
        let secondary = self.listeners.secondary.as_ref().map(|family| family.gateway);
        let detector =
            reachability::run(channels, self.node.node_name.clone(), self.listeners.primary.gateway, secondary);
        tasks.essential("dataplane-reachability", detector);
    }

    /// Starts the elections for the floating addresses of Services.
    fn start_elections(&self, tasks: &Tasks, drain: &Drain) {
        let feed_is_current = watch::Sender::new(false);
        let channels = floating::services::Channels {
            view: self.view.subscribe(),
            feed_is_current: feed_is_current.subscribe(),
            has_rules: self.has_rules.subscribe(),
            has_ipv6: self.has_ipv6.subscribe(),
            edge: self.edge.subscribe(),
            is_starting: self.is_starting.subscribe(),
            suspects: self.suspects.subscribe(),
            observations: self.observations.subscribe(),
            state: self.floating.clone(),
            problems: self.problems.clone(),
            drain: drain.clone(),
        };
        let prefix = rpc::link::interface_prefix(&self.node.cluster_id);
        tasks.essential("dataplane-floating", floating::services::run(channels, self.node.node_name.clone(), prefix));

        let expiry = expire_feed_is_current(feed_is_current, self.feed_confirmations.subscribe());
        tasks.essential("dataplane-feed-expiry", expiry);
    }

    async fn run(mut self, data_dir: &Path, mut first: UnixStream) -> DataplaneStopReason {
        let problems = self.problems.clone();
        let orphaned = AtomicBool::new(false);
        let (accepted, mut supervisors) = mpsc::channel(1);
        let sessions = async {
            let mut next = tokio::select! {
                Err(error) = self.respond(&mut first) => {
                    tracing::info!(%error, "the dataplane lost its connection to `hactl run` and keeps serving");
                    None
                }
                next = supervisors.recv() => next,
            };
            drop(first);
            orphaned.store(true, Ordering::Relaxed);
            loop {
                let current = next.take();
                let session = async {
                    if let Some(stream) = current
                        && let Err(error) = self.resume(stream).await
                    {
                        tracing::info!(%error, "the dataplane lost its connection to `hactl run` and keeps serving");
                    }
                    std::future::pending().await
                };
                // Only one `hactl run` holds the data dir, so a new connection supersedes the current one.
                next = tokio::select! {
                    next = supervisors.recv() => next,
                    never = session => never,
                };
            }
        };
        tokio::select! {
            reason = accept_supervisors(data_dir, &accepted, &orphaned, &problems) => reason,
            never = sessions => never,
        }
    }

    /// Hands the sockets and the state to a restarted supervisor, then follows its updates.
    async fn resume(&mut self, mut stream: UnixStream) -> io::Result<()> {
        let state = DataplaneHandoverState {
            node: self.node.clone(),
            binary: self.binary.clone(),
            table: self.table.clone(),
            view: self.view.borrow().clone(),
            node_ports: self.node_ports.borrow().clone(),
            floating: self.floating.borrow().clone(),
            suspects: self.suspects.borrow().clone(),
            node_port_sockets: self.port_servers.listeners(),
        };
        protocol::send_handshake(&mut stream, &self.listeners, state).await?;
        // Discard the counts gathered without a supervisor. They would be reported as the traffic of the last seconds,
        // and autoscalers would react.
        self.requests.take();
        self.respond(&mut stream).await
    }

    /// Applies updates until the connection fails.
    async fn respond(&mut self, stream: &mut UnixStream) -> io::Result<()> {
        let mut floating = self.floating.subscribe();
        floating.mark_changed();
        let mut suspects = self.suspects.subscribe();
        let mut reported_suspects = None;
        loop {
            let update = protocol::receive_update(stream, suspects.clone()).await?;
            if let Some(changes) = update.view {
                let view = self.view.borrow().clone();
                self.view.send_replace(blocking(move || view.updated(changes)).await?);
            }
            self.node_ports.send_modify(|ports| protocol::patch_node_ports(ports, update.node_ports));
            self.port_servers.reconcile();
            if !update.rules_are_pending {
                publish(&self.has_rules, true);
            }
            if let Some(has_ipv6) = update.has_ipv6 {
                publish(&self.has_ipv6, has_ipv6);
            }
            if let Some(mtu) = update.mtu {
                publish(&self.mtu, mtu);
            }
            publish(&self.is_starting, update.is_starting);
            if update.feed_is_current {
                self.feed_confirmations.send_replace(());
            }
            let requests = if update.collect_requests { self.requests.take() } else { Default::default() };
            let responses = if update.collect_requests { self.requests.responses.lock().take() } else { Vec::new() };
            let edge = self.edge.borrow().clone();
            let current = suspects.borrow_and_update().clone();
            let report = DataplaneActivityReport {
                suspects: (reported_suspects.as_ref() != Some(&current)).then(|| (&current).into()),
                problems: std::iter::from_fn(|| self.queued_problems.try_recv().ok()).collect(),
                log: self.log.take(update.debug_log),
                requests: requests.into_iter().map(traffic::to_wire).collect(),
                responses,
                observations: self.observations.borrow().clone(),
                edge_is_ready: edge == ingress::Status::Ready,
                edge_failure: if let ingress::Status::Failing(cause) = edge { Some(cause) } else { None },
                dns_queries: self.dns.queries.swap(0, Ordering::Relaxed),
                dns_upstream_failures: self.dns.upstream_failures.swap(0, Ordering::Relaxed),
                floating: Some(floating.borrow_and_update()).filter(|now| now.has_changed()).map(|now| (&*now).into()),
            };
            protocol::send(stream, &report).await?;
            reported_suspects = Some(current);
        }
    }
}

/// Creates the control socket and accepts supervisors on it for as long as its path belongs to this server.
async fn accept_supervisors(
    data_dir: &Path,
    accepted: &mpsc::Sender<UnixStream>,
    orphaned: &AtomicBool,
    problems: &ProxyProblemReporter,
) -> DataplaneStopReason {
    let (listener, inode) = loop {
        let directory = data_dir.to_owned();
        let bound = blocking(move || bind_control_socket(&directory)).await;
        match bound.and_then(|(listener, inode)| Ok((UnixListener::from_std(listener)?, inode))) {
            Ok(bound) => break bound,
            // No later supervisor could find this process.
            Err(_) if orphaned.load(Ordering::Relaxed) => return DataplaneStopReason::Terminated,
            Err(error) => {
                let message = format!(
                    "failed to create {}; DNS and Ingress will not survive a restart of hactl: {error}",
                    socket_path(data_dir).display()
                );
                problems.report("", "DataplaneFailed", message);
                tokio::time::sleep(PATH_CHECK_INTERVAL).await;
            }
        }
    };
    loop {
        tokio::select! {
            connection = listener.accept() => match connection {
                Ok((stream, _)) => {
                    if accepted.send(stream).await.is_err() {
                        return DataplaneStopReason::Terminated;
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection on the control socket");
                    tokio::time::sleep(PATH_CHECK_INTERVAL).await;
                }
            },
            state = next_path_check(data_dir) => match state {
                SocketState::Removed => return DataplaneStopReason::Terminated,
                SocketState::Inode(found) if found != inode => return DataplaneStopReason::Replaced,
                SocketState::Inode(_) | SocketState::Unknown => {}
            },
        }
    }
}

/// Binds the control socket, atomically replacing that of another server, and returns its inode number. Blocks.
#[expect(clippy::disallowed_methods, reason = "a socket does not survive a reboot, so its name needs no sync")]
fn bind_control_socket(data_dir: &Path) -> io::Result<(std::os::unix::net::UnixListener, u64)> {
    with_short_path(data_dir, &format!("{SOCKET_NAME}.new"), |draft| {
        match fs::remove_file(draft) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let listener = std::os::unix::net::UnixListener::bind(draft)?;
        listener.set_nonblocking(true)?;
        fs::set_permissions(draft, fs::Permissions::from_mode(0o600))?;
        let inode = fs::metadata(draft)?.ino();
        fs::rename(draft, draft.with_file_name(SOCKET_NAME))?;
        Ok((listener, inode))
    })
}

/// The state of the control socket's path.
#[derive(PartialEq, Eq)]
enum SocketState {
    Inode(u64),
    Removed,
    /// The path cannot be read because of a disk error, which is no reason to stop serving.
    Unknown,
}

async fn next_path_check(data_dir: &Path) -> SocketState {
    tokio::time::sleep(PATH_CHECK_INTERVAL).await;
    match tokio::fs::metadata(socket_path(data_dir)).await {
        Ok(metadata) => SocketState::Inode(metadata.ino()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => SocketState::Removed,
        Err(_) => SocketState::Unknown,
    }
}
