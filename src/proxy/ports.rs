//! Reserves the host ports that Services use. Each node port is bound, so that no other program can bind it on all
//! addresses and then lose its traffic. A port that another program bound first is left to it, and one that a pod
//! requests as a host port is released.
//!
//! The Ingress proxy's ports 80 and 443 and the published ports of LoadBalancers are never bound. They are only
//! translated, and only while nothing else listens on them.
//!
//! The kernel does not forward loopback traffic, so this module relays connections to `127.0.0.1` and `::1`. It also
//! serves health check ports. A port is bound separately in each family of its Service.
//!
//! `PortTracker` runs in `hactl run` and decides which ports are free; `NodePortServers` runs in the
//! dataplane and binds them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use base::{dial, task};
use http::{Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use imbl::ordmap::DiffItem;
use objects::ip::IpFamily;
use problem::{Code, Problem};
use rpc::link::{HostPortClaims, ProxyLink};
use rpc::node_problems::NodeCheck;
use rpc::pb::{self, Builtin, Protocol, feed_item::Item};
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use crate::feed::network_state::{NetworkState, ServiceIndexKey, node_address, parse_in_family};
use crate::ingress::INGRESS_SERVICE;
use crate::problems::ProxyProblemReporter;
use crate::tables::services::{is_excluded, needs_ingress_ports, node_ports};
use crate::tables::{loopback, protocol_name};
use crate::{forward, ingress, sockets};

const MAX_CONNECTIONS: usize = 1024;
/// Maximum number of connection attempts for one relayed connection. The kernel chooses an endpoint for each.
const MAX_RELAY_ATTEMPTS: usize = 4;
/// Maximum number of Ingresses that get an Event when the Ingress proxy loses a host port.
const MAX_NOTIFIED_INGRESSES: usize = 16;
/// How long a published port stays with a program or pod that has released it, so that a restart does not hand its
/// clients to a tenant.
const RELEASE_DELAY: Duration = Duration::from_secs(15);
/// Minimum time between two checks of all published ports, so that other changes do not pay for them.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// A host port that a Service uses, as a node port or a health check port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceHostPort {
    /// The family in which the port is bound.
    pub family: IpFamily,
    /// Transport protocol of the host port.
    pub protocol: Protocol,
    /// Port number on the host.
    pub number: u16,
    /// The ClusterIP and Service port to which the host port forwards; `None` for a health check port.
    pub target: Option<SocketAddr>,
}

/// The ports that the dataplane holds, by Service. No entry is empty.
pub type NodePorts = imbl::OrdMap<String, BTreeSet<ServiceHostPort>>;

impl ServiceHostPort {
    fn wildcard_address(self) -> SocketAddr {
        SocketAddr::new(self.family.unspecified(), self.number)
    }

    /// Returns the address on which the dataplane holds the port. For a TCP node port that is loopback, because the
    /// kernel translates the traffic to all other addresses.
    fn held_address(self) -> SocketAddr {
        match (self.protocol, self.target) {
            (Protocol::Tcp, Some(_)) => SocketAddr::new(loopback(self.family), self.number),
            _ => self.wildcard_address(),
        }
    }

    fn bind(self, address: SocketAddr, shared: bool) -> io::Result<Socket> {
        let kind = if self.protocol == Protocol::Udp { Type::DGRAM } else { Type::STREAM };
        sockets::bound(address, kind, shared)
    }

    fn report_in_use(self, problems: &ProxyProblemReporter, node: &str, service: &str, error: &io::Error) {
        let why =
            format!("port {} of node {node} cannot be bound, so the Service does not use it: {error}", self.number);
        problems.report(&format!("service/{service}"), "NodePortInUse", why);
    }
}

/// Tracks which node ports of one family are free on this machine and publishes them for the dataplane to bind.
pub struct PortTracker {
    link: Arc<ProxyLink>,
    node_ports: watch::Sender<NodePorts>,
    problems: ProxyProblemReporter,
    node: String,
    family: IpFamily,
    view: NetworkState,
    /// Services to check again, because one of their ports is in use or is unbound and may be taken at any time.
    waiting: BTreeSet<String>,
    claims: HostPortClaims,
    /// The Ingress proxy's ports that something else uses, each with a description of that user.
    yielded: BTreeMap<u16, String>,
    /// When each published port was last seen in use, within [`RELEASE_DELAY`].
    last_used: BTreeMap<(Protocol, u16), Instant>,
    /// The Services with published ports, which are checked again from `next_probe` on.
    published: BTreeSet<String>,
    next_probe: Instant,
}

impl PortTracker {
    /// Creates a tracker for `node` that starts from the ports the dataplane already holds.
    pub fn new(
        link: Arc<ProxyLink>,
        node_ports: watch::Sender<NodePorts>,
        problems: ProxyProblemReporter,
        node: String,
        family: IpFamily,
    ) -> Self {
        // The dataplane may hold ports of Services that were deleted meanwhile.
        let waiting = node_ports.borrow().keys().cloned().collect();
        Self {
            link,
            node_ports,
            problems,
            node,
            family,
            view: NetworkState::default(),
            waiting,
            claims: HostPortClaims::default(),
            yielded: BTreeMap::new(),
            last_used: BTreeMap::new(),
            published: BTreeSet::new(),
            next_probe: Instant::now(),
        }
    }

    /// Returns true if some port must be checked again even without a change of the network state.
    pub fn needs_recheck(&self) -> bool {
        !(self.waiting.is_empty() && self.published.is_empty() && self.last_used.is_empty())
    }

    /// Updates the set of free node ports from `view`, and returns the ports that a pod or another program uses.
    pub fn reconcile(&mut self, view: &NetworkState) -> BTreeSet<(Protocol, u16)> {
        self.last_used.retain(|_, seen| seen.elapsed() < RELEASE_DELAY);
        let is_toggled = needs_ingress_ports(view) != needs_ingress_ports(&self.view);
        let is_relabelled = is_excluded(view, &self.node) != is_excluded(&self.view, &self.node);
        let changes = view.changes_since(&std::mem::replace(&mut self.view, view.clone()));
        let mut services = std::mem::take(&mut self.waiting);
        services.extend(changes.with_prefix("service/").chain(is_toggled.then_some(INGRESS_SERVICE)).map(Into::into));
        if is_relabelled {
            services.extend(view.services("").map(|(name, _)| name.to_owned()));
        }
        let mut taken = BTreeSet::new();
        let before = self.node_ports.borrow().clone();
        let claims = self.link.port_claims.borrow().clone();
        if claims != self.claims || Instant::now() >= self.next_probe {
            self.next_probe = Instant::now() + PROBE_INTERVAL;
            services.append(&mut self.published);
        }
        if claims != self.claims {
            self.claims = claims;
            let claimed = before.iter().filter(|(_, ports)| ports.iter().any(|port| self.claimant(*port).is_some()));
            services.extend(claimed.map(|(service, _)| service.clone()));
        }
        let mut changed = BTreeMap::new();
        let mut yielded = BTreeMap::new();
        for service in services {
            let held = before.get(&service).into_iter().flatten().copied();
            let held = BTreeSet::from_iter(held.filter(|port| port.family == self.family));
            let mut free = BTreeSet::new();
            for port in self.desired_ports(&service) {
                let is_ours = held.iter().any(|old| (old.protocol, old.number) == (port.protocol, port.number));
                if self.is_ingress_port(&service, port) {
                    self.waiting.insert(service.clone());
                    if let Some(owner) = self.ingress_port_owner(port) {
                        taken.insert((port.protocol, port.number));
                        yielded.insert(port.number, owner);
                    }
                    continue;
                }
                if self.is_published(&service, port) {
                    self.published.insert(service.clone());
                    self.probe_published(&service, port);
                    continue;
                }
                match self.probe(port, is_ours) {
                    Ok(()) => drop(free.insert(port)),
                    Err(error) => {
                        port.report_in_use(&self.problems, &self.node, &service, &error);
                        taken.insert((port.protocol, port.number));
                        self.waiting.insert(service.clone());
                    }
                }
            }
            if free != held {
                changed.insert(service, free);
            }
        }
        self.publish(changed);
        self.report_yielded(yielded);
        self.report_published();
        taken.extend(self.last_used.keys().copied());
        taken
    }

    /// Replaces this family's ports of some Services. The tracker of the other family writes to the same channel.
    fn publish(&self, changed: BTreeMap<String, BTreeSet<ServiceHostPort>>) {
        if changed.is_empty() {
            return;
        }
        self.node_ports.send_modify(|all| {
            for (service, mut ports) in changed {
                ports.extend(all.remove(&service).into_iter().flatten().filter(|port| port.family != self.family));
                if !ports.is_empty() {
                    all.insert(service, ports);
                }
            }
        });
    }

    /// Returns the name of a pod that asks for the port.
    fn claimant(&self, port: ServiceHostPort) -> Option<&str> {
        let word = protocol_name(port.protocol);
        let mut claims = self.claims.values();
        let claim =
            claims.find(|claim| claim.ports.iter().any(|one| one.host == port.number && one.protocol == word))?;
        Some(claim.pod.as_str())
    }

    /// Returns the name of another Service that has this port on the node's address, as an external or load balancer
    /// IP.
    fn service_on_node_address(&self, port: ServiceHostPort) -> Option<&str> {
        let address = node_address(self.view.node(&self.node)?, self.family)?;
        let is_same = |one: &pb::Port| one.protocol() == port.protocol && one.port == u32::from(port.number);
        self.view.lookup(ServiceIndexKey::Address(address)).find_map(|(name, item)| match item {
            Item::Service(service) if name != INGRESS_SERVICE && !service.foreign => {
                service.ports.iter().any(is_same).then_some(name)
            }
            _ => None,
        })
    }

    /// Returns true for the Ingress proxy's own port numbers, and false for node ports that were allocated to its
    /// Service.
    fn is_ingress_port(&self, service: &str, port: ServiceHostPort) -> bool {
        self.view.service(service).is_some_and(|service| service.builtin() == Builtin::Ingress)
            && port.target.is_some_and(|target| target.port() == port.number)
    }

    fn is_published(&self, service: &str, port: ServiceHostPort) -> bool {
        let mut ports = self.view.service(service).into_iter().flat_map(|service| &service.ports);
        ports.any(|one| one.is_published && one.protocol() == port.protocol && one.port == u32::from(port.number))
    }

    /// Records if a pod or a program uses a published port. The Event does not name it, as it may be another tenant's.
    fn probe_published(&mut self, service: &str, port: ServiceHostPort) {
        let key = (port.protocol, port.number);
        // Two nodes of one machine would take each other's UDP probes for programs.
        let is_shared = port.protocol == Protocol::Udp && self.shares_machine();
        let probed = match self.claimant(port) {
            Some(_) => Err(io::Error::from(io::ErrorKind::AddrInUse)),
            None => port.bind(port.wildcard_address(), is_shared).map(drop),
        };
        if let Err(error) = probed {
            port.report_in_use(&self.problems, &self.node, service, &error);
            self.last_used.insert(key, Instant::now());
        }
    }

    /// Tells the masters which published ports this node does not serve. A conflict in IPv6 alone withdraws no node.
    fn report_published(&self) {
        if self.family != IpFamily::V4 {
            return;
        }
        if self.last_used.is_empty() {
            self.link.problems.clear(NodeCheck::ServicePort);
            return;
        }

        let ports = self.last_used.keys().map(|(protocol, number)| format!("{number}/{}", protocol_name(*protocol)));
        let message = format!("{}{}", problem::node::PORTS_PREFIX, Vec::from_iter(ports).join(", ").to_uppercase());
        let remedy = "Free the ports, or change those of the Services";
        self.link.problems.raise(NodeCheck::ServicePort, Problem::new(Code::ServicePortInUse, message, remedy));
    }

    /// Describes the user of one of the Ingress proxy's ports, or returns `None` if it is free.
    fn ingress_port_owner(&self, port: ServiceHostPort) -> Option<String> {
        if let Some(pod) = self.claimant(port) {
            return Some(format!("pod {pod}"));
        }
        if let Some(service) = self.service_on_node_address(port) {
            return Some(format!("Service {service}"));
        }
        // This socket has SO_REUSEADDR and never listens, so a server that starts at the same moment can still bind.
        let error = port.bind(port.wildcard_address(), false).err()?;
        Some(match error.kind() {
            io::ErrorKind::AddrInUse => "another program".to_owned(),
            _ => format!("the system ({error})"),
        })
    }

    /// Writes Events for the ports that the Ingress proxy has lost, and keeps the Node's condition current.
    fn report_yielded(&mut self, yielded: BTreeMap<u16, String>) {
        for (number, owner) in yielded.iter().filter(|(number, owner)| self.yielded.get(*number) != Some(*owner)) {
            let node = &self.node;
            let why = format!("port {number} of node {node} is in use by {owner}; Ingresses are not served there");
            let ingresses = self.view.ingresses("").take(MAX_NOTIFIED_INGRESSES);
            for about in
                ingresses.map(|(name, _)| format!("ingress/{name}")).chain([format!("service/{INGRESS_SERVICE}")])
            {
                self.problems.report(&about, "NodePortInUse", &why);
            }
        }
        self.yielded = yielded;
        // The condition withdraws the whole node from the Ingresses, which a conflict in IPv6 alone must not do.
        if self.family != IpFamily::V4 {
            return;
        }
        let problems = &self.link.problems;
        // With an address of its own, the Ingress proxy does not depend on the node's ports.
        let service = self.view.service(INGRESS_SERVICE).filter(|service| service.balanced_ips.is_empty());
        let Some(service) = service.filter(|_| !self.yielded.is_empty()) else {
            problems.clear(NodeCheck::IngressPort);
            return;
        };
        let is_https =
            |number: &u16| service.ports.iter().any(|port| port.name == "https" && port.port == u32::from(*number));
        // The ingress controller reads the code.
        let code = if self.yielded.keys().all(is_https) { Code::HTTPSPortInUse } else { Code::HTTPPortInUse };
        let numbers = Vec::from_iter(self.yielded.keys().map(ToString::to_string)).join(" and ");
        let message = format!(
            "Ingresses of the class hactl are not served on port {numbers}, which a pod, a Service or a program uses"
        );
        let remedy = format!(
            "Free the port, give the Ingresses another class, set load-balancer-pool, or change the ports of the \
             Service {INGRESS_SERVICE}"
        );
        problems.raise(NodeCheck::IngressPort, Problem::new(code, message, remedy));
    }

    fn desired_ports(&self, name: &str) -> Vec<ServiceHostPort> {
        let service = self.view.service(name).filter(|service| !service.foreign);
        let family = self.family;
        let cluster_ip = |one: &pb::Service| one.cluster_ips.iter().find_map(|text| parse_in_family(text, family));
        let Some((service, address)) = service.and_then(|one| Some((one, cluster_ip(one)?))) else {
            return Vec::new();
        };
        let health = u16::try_from(service.health_port).ok().filter(|number| *number != 0);
        let mut all = Vec::from_iter(health.map(|number| ServiceHostPort {
            family,
            protocol: Protocol::Tcp,
            number,
            target: None,
        }));
        for port in &service.ports {
            let protocol = port.protocol();
            let leads_to = u16::try_from(port.port).ok().map(|port| SocketAddr::new(address, port));
            if protocol != Protocol::Sctp {
                all.extend(node_ports(&self.view, &self.node, service, port).map(|number| ServiceHostPort {
                    family,
                    protocol,
                    number,
                    target: leads_to,
                }));
            } else if let Err(error) = Socket::new(Domain::IPV4, Type::STREAM, Some(socket2::Protocol::SCTP)) {
                let why = format!(
                    "the kernel of node {} has no SCTP, so its pods cannot use port {}: {error}",
                    self.node, port.port
                );
                self.problems.report(&format!("service/{name}"), "ProtocolNotSupported", why);
            }
        }
        all
    }

    /// Checks that no other program has the port. `is_ours`: the dataplane holds it already.
    fn probe(&self, port: ServiceHostPort, is_ours: bool) -> io::Result<()> {
        if let Some(pod) = self.claimant(port) {
            return Err(io::Error::other(format!("pod {pod} has it as a host port")));
        }
        // A program that has since bound the same number on another address does not take the port from its Service.
        if is_ours {
            return port.bind(port.held_address(), true).map(drop);
        }
        // The bind fails if any program has the port on any address. Only another node on the machine may share it.
        port.bind(port.wildcard_address(), self.shares_machine()).map(drop)
    }

    fn shares_machine(&self) -> bool {
        self.view.nodes("").any(|(name, _)| name != self.node && self.view.share_machine(name, &self.node))
    }
}

/// What the servers of node ports read and write.
pub struct Channels {
    /// The current network state.
    pub view: watch::Receiver<NetworkState>,
    /// The ports to hold.
    pub node_ports: watch::Receiver<NodePorts>,
    /// The state of the process that serves Ingresses and Gateways.
    pub edge: watch::Receiver<ingress::Status>,
    /// Reports problems to the log and as Events.
    pub problems: ProxyProblemReporter,
    /// Tracks the open connections.
    pub connections: TaskTracker,
}

/// Holds and serves the node ports. Dropping it releases them; open connections go on.
pub struct NodePortServers {
    channels: Channels,
    node: String,
    applied: NodePorts,
    /// The task that serves each bound port, by Service.
    servers: BTreeMap<String, BTreeMap<ServiceHostPort, AbortOnDropHandle<()>>>,
    /// The sockets of the TCP servers, which own them, by address.
    listeners: BTreeMap<SocketAddr, Weak<OwnedFd>>,
    /// Services of which a port could not be bound; the next call of `reconcile` retries them.
    failed: BTreeSet<String>,
}

impl NodePortServers {
    /// Binds the current ports. `inherited` are the listening sockets of the previous dataplane; using them instead of
    /// new ones keeps the connections in their queues.
    pub fn start(channels: Channels, node: String, inherited: Vec<Arc<OwnedFd>>) -> Self {
        let address = |socket: &OwnedFd| socket2::SockRef::from(socket).local_addr().ok()?.as_socket();
        let listeners =
            inherited.iter().filter_map(|socket| Some((address(socket)?, Arc::downgrade(socket)))).collect();
        let (applied, servers, failed) = Default::default();
        let mut started = Self { channels, node, applied, servers, listeners, failed };
        started.reconcile();
        started
    }

    /// Returns the listening sockets, for a successor.
    pub fn listeners(&self) -> Vec<Arc<OwnedFd>> {
        self.listeners.values().filter_map(Weak::upgrade).collect()
    }

    /// Binds and releases the ports that changed since the last call.
    pub fn reconcile(&mut self) {
        let wanted = self.channels.node_ports.borrow().clone();
        let mut services = std::mem::take(&mut self.failed);
        services.extend(self.applied.diff(&wanted).map(|change| match change {
            DiffItem::Add(name, _) | DiffItem::Remove(name, _) | DiffItem::Update { new: (name, _), .. } => {
                name.clone()
            }
        }));
        for service in services {
            let mut before = self.servers.remove(&service).unwrap_or_default();
            for port in wanted.get(&service).into_iter().flatten() {
                match before.remove(port).map_or_else(|| self.hold(&service, *port), Ok) {
                    Ok(server) => drop(self.servers.entry(service.clone()).or_default().insert(*port, server)),
                    Err(error) => {
                        port.report_in_use(&self.channels.problems, &self.node, &service, &error);
                        self.failed.insert(service.clone());
                    }
                }
            }
        }
        self.applied = wanted;
    }

    /// Serves connections to `address` on its existing socket, or else on a new one.
    fn serve<F>(
        &mut self,
        address: SocketAddr,
        serve: impl Fn(TcpStream) -> F + Send + 'static,
    ) -> io::Result<tokio::task::JoinHandle<()>>
    where
        F: Future + Send + 'static,
    {
        let socket = match self.listeners.get(&address).and_then(Weak::upgrade) {
            Some(socket) => socket,
            None => Arc::new(sockets::listening(address)?.into()),
        };
        // An entry outlives its socket, but there are no more entries than port numbers.
        self.listeners.insert(address, Arc::downgrade(&socket));
        let listener = TcpListener::from_std(socket.try_clone()?.into())?;
        // A replaced dataplane must not exit between the acceptance of a connection and its tracking.
        let accepting = self.channels.connections.token();
        Ok(task::spawn("node-port", async move {
            let _owned = socket;
            let _accepting = accepting;
            sockets::serve(listener, MAX_CONNECTIONS, serve).await;
        }))
    }

    /// Binds and serves `port`. A TCP port needs only its listening socket, so an inherited one is kept even if another
    /// program has since bound the same number on another address.
    fn hold(&mut self, service: &str, port: ServiceHostPort) -> io::Result<AbortOnDropHandle<()>> {
        let address = port.held_address();
        let draining = self.channels.connections.clone();
        let task = match port.target {
            _ if port.protocol == Protocol::Udp => {
                let socket = port.bind(address, true)?;
                task::spawn("node-port", async move {
                    let _held = socket;
                    std::future::pending().await
                })
            }
            Some(target) => self.serve(address, move |client| {
                draining.track_future(async move {
                    let attempts = Vec::from([target; MAX_RELAY_ATTEMPTS].map(TcpStream::connect));
                    match dial::first_success(attempts, |_| dial::HEDGE_DELAY).await {
                        Ok((_, server)) => forward::relay(client, server).await,
                        Err(errors) => {
                            tracing::debug!(%target, ?errors, "failed to relay a connection to a node port");
                            // With a reset, the client does not take the failure for an empty response. Either way
                            // the connection closes.
                            let _ = socket2::SockRef::from(&client).set_linger(Some(Duration::ZERO));
                        }
                    }
                })
            })?,
            None => {
                let view = self.channels.view.clone();
                let edge = self.channels.edge.clone();
                let node = self.node.clone();
                let service = service.to_owned();
                let handler = hyper::service::service_fn(move |_| {
                    let status = edge.borrow().clone();
                    std::future::ready(health_check_response(&view.borrow(), &status, &node, &service, port.family))
                });
                let mut http = hyper::server::conn::http1::Builder::new();
                // Without keep-alive, so that a replaced dataplane does not go on responding from its last view.
                http.timer(TokioTimer::new()).keep_alive(false);
                let serve =
                    move |client| draining.track_future(http.serve_connection(TokioIo::new(client), handler.clone()));
                self.serve(address, serve)?
            }
        };
        Ok(AbortOnDropHandle::new(task))
    }
}

/// Builds the response of a Service's health check node port, in the same format as kube-proxy.
fn health_check_response(
    view: &NetworkState,
    edge: &ingress::Status,
    node: &str,
    service: &str,
    family: IpFamily,
) -> http::Result<Response<String>> {
    let endpoints = view.endpoints(service).filter(|endpoint| parse_in_family(&endpoint.address, family).is_some());
    let local = endpoints.filter(|endpoint| endpoint.ready && view.share_machine(&endpoint.node, node)).count();
    let local = match view.service(service).map_or(Builtin::None, |one| one.builtin()) {
        Builtin::None => local,
        Builtin::Ingress | Builtin::Gateway if matches!(edge, ingress::Status::Failing(_)) => 0,
        _ => local + 1,
    };
    let (namespace, name) = service.split_once('/').unwrap_or_default();
    let body = serde_json::json!({
        "service": {"namespace": namespace, "name": name}, "localEndpoints": local, "serviceProxyHealthy": true,
    });
    Response::builder()
        .status(if local > 0 { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE })
        .header(http::header::CONTENT_TYPE, "application/json")
        .header("x-load-balancing-endpoint-weight", local)
        .body(body.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::{isolated, service};

    #[test]
    fn a_failing_edge_fails_the_health_checks_of_its_services() {
        for (builtin, expected) in [(Builtin::Gateway, 503), (Builtin::Ingress, 503), (Builtin::Dns, 200)] {
            let mut view = NetworkState::default();
            view.set("service/a/b", Some(Item::Service(pb::Service { builtin: builtin.into(), ..Default::default() })));
            let status = |edge: ingress::Status| {
                health_check_response(&view, &edge, "here", "a/b", IpFamily::V4).unwrap().status()
            };
            assert_eq!(status(ingress::Status::Starting).as_u16(), 200);
            assert_eq!(status(ingress::Status::Failing(String::new())).as_u16(), expected);
        }
    }

    /// Returns a socket that reserves a port, and that port. It is free for the tracker until the socket listens.
    fn reserve_port(name: &str) -> (Socket, pb::Port) {
        let socket = sockets::bound(SocketAddr::new(loopback(IpFamily::V4), 0), Type::STREAM, false).expect("bound");
        socket.set_reuse_address(true).expect("shared");
        let number = socket.local_addr().expect("an address").as_socket().expect("an IP address").port();
        (socket, pb::Port { name: name.into(), port: number.into(), ..Default::default() })
    }

    /// Returns the problem of `check` after a new tracker has probed the ports of `view`.
    fn port_problem(view: &NetworkState, check: NodeCheck) -> Option<Problem> {
        let link = Arc::new(ProxyLink::default());
        let (problems, _) = ProxyProblemReporter::new();
        PortTracker::new(link.clone(), watch::Sender::default(), problems, "here".into(), IpFamily::V4).reconcile(view);
        link.problems.current().get(check).cloned()
    }

    #[test]
    fn a_program_on_a_port_of_the_ingress_proxy_is_a_problem() {
        let [(http, http_port), (https, https_port)] = ["http", "https"].map(reserve_port);
        let ports = vec![http_port.clone(), https_port.clone()];
        let ingress = pb::Service { ports, builtin: Builtin::Ingress.into(), ..service("10.96.0.5") };
        let mut view = NetworkState::default();
        view.set(&format!("service/{INGRESS_SERVICE}"), Some(Item::Service(ingress)));
        view.set("ingress/a/web", Some(Item::Ingress(Default::default())));
        assert_eq!(port_problem(&view, NodeCheck::IngressPort), None);

        for (program, port, code) in
            [(&https, https_port, Code::HTTPSPortInUse), (&http, http_port, Code::HTTPPortInUse)]
        {
            program.listen(1).expect("listens");
            let problem = port_problem(&view, NodeCheck::IngressPort).expect("a problem");
            assert_eq!(problem.code, code);
            assert!(problem.message.contains(&port.port.to_string()), "{problem:?}");
        }
    }

    #[test]
    fn a_program_on_a_published_port_is_a_problem() {
        let (program, port) = reserve_port("ssh");
        let number = port.port;
        let ports = vec![pb::Port { is_published: true, ..port }];
        let mut view = NetworkState::default();
        view.set("service/a/git", Some(Item::Service(pb::Service { ports, ..service("10.96.0.5") })));
        assert_eq!(port_problem(&view, NodeCheck::ServicePort), None);

        program.listen(1).expect("listens");
        let problem = port_problem(&view, NodeCheck::ServicePort).expect("a problem");
        assert_eq!(problem.code, Code::ServicePortInUse);
        assert!(problem.message.ends_with(&format!(" {number}/TCP")), "{problem:?}");
    }

    #[test]
    #[ignore = "needs root"]
    fn a_restart_yields_a_node_port_only_to_a_program_that_bound_it_first() {
        let mut web = service("10.96.0.5");
        web.ports[0].node_port = 30080;
        web.cluster_ips.push("fd00:96::5".into());
        let mut view = NetworkState::default();
        view.set("service/a/web", Some(Item::Service(web)));

        // A program can bind the wildcard address of a held port only while no dataplane runs.
        for (program, was_held, has_dataplane, is_yielded) in [
            ("192.0.2.1:30080", false, false, true),
            ("192.0.2.1:30080", true, true, false),
            ("0.0.0.0:30080", true, false, true),
            ("[fd00::1]:30080", false, false, true),
            ("[fd00::1]:30080", true, true, false),
            ("[::]:30080", true, false, true),
        ] {
            let view = view.clone();
            let taken = isolated(async move || {
                let address: SocketAddr = program.parse()?;
                let family = IpFamily::of(address.ip());
                let held = watch::Sender::new(NodePorts::new());
                let (problems, _) = ProxyProblemReporter::new();
                let tracker =
                    || PortTracker::new(Arc::default(), held.clone(), problems.clone(), "here".into(), family);
                if was_held {
                    tracker().reconcile(&view);
                }

                let local = SocketAddr::new(loopback(family), address.port());
                let _dataplane = has_dataplane.then(|| sockets::listening(local)).transpose()?;
                let socket = sockets::bound(address, Type::STREAM, false)?;
                socket.listen(1)?;
                Ok(tracker().reconcile(&view))
            });
            assert_eq!(taken.unwrap().contains(&(Protocol::Tcp, 30080)), is_yielded, "{program}, held: {was_held}");
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn a_node_that_is_no_longer_excluded_leaves_a_published_port_to_its_program() {
        let ports = vec![pb::Port { port: 2222, is_published: true, ..Default::default() }];
        let mut view = NetworkState::default();
        view.set("service/a/git", Some(Item::Service(pb::Service { ports, ..service("10.96.0.5") })));
        let ran = isolated(async move || {
            let held = watch::Sender::new(NodePorts::new());
            let (problems, _) = ProxyProblemReporter::new();
            let mut tracker = PortTracker::new(Arc::default(), held, problems, "here".into(), IpFamily::V4);
            let _program = std::net::TcpListener::bind("0.0.0.0:2222")?;

            for excluded in [true, false] {
                view.set("node/here", Some(Item::Node(pb::NodeNetwork { excluded, ..Default::default() })));
                assert_eq!(tracker.reconcile(&view).contains(&(Protocol::Tcp, 2222)), !excluded);
            }
            Ok(())
        });
        ran.unwrap();
    }

    #[test]
    #[ignore = "needs root"]
    fn a_program_takes_a_published_port_at_any_time_and_keeps_it_over_a_restart() {
        let ports = vec![pb::Port { port: 2222, is_published: true, ..Default::default() }];
        let mut view = NetworkState::default();
        view.set("service/a/git", Some(Item::Service(pb::Service { ports, ..service("10.96.0.5") })));
        let ran = isolated(async move || {
            let held = watch::Sender::new(NodePorts::new());
            let (problems, _) = ProxyProblemReporter::new();
            let mut tracker = PortTracker::new(Arc::default(), held.clone(), problems, "here".into(), IpFamily::V4);
            assert!(tracker.reconcile(&view).is_empty());
            assert!(held.borrow().is_empty());

            let program = std::net::TcpListener::bind("0.0.0.0:2222")?;
            tracker.next_probe = Instant::now();
            assert!(tracker.reconcile(&view).contains(&(Protocol::Tcp, 2222)));
            assert!(
                tracker.link.problems.current().get(NodeCheck::ServicePort).unwrap().message.ends_with(" 2222/TCP")
            );
            drop(program);
            tracker.next_probe = Instant::now();
            assert!(tracker.reconcile(&view).contains(&(Protocol::Tcp, 2222)));
            Ok(())
        });
        ran.unwrap();
    }
}
