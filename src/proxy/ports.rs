//! The machine's ports that Services have. Each is held, so that no program takes one and wonders where its traffic goes; one
//! that a program had first stays its own.
//!
//! The kernel forwards nothing from loopback, so connections to `127.0.0.1` are carried here. Health check ports are answered here.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use http::{Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use rpc::pb::Protocol;
use socket2::{Domain, Socket, Type};
use tokio::net::TcpStream;
use tokio_util::task::AbortOnDropHandle;

use crate::run::Shared;
use crate::tables::services::node_ports;
use crate::view::{View, parsed};
use crate::{forward, sockets};

const CONNECTIONS_MAX: usize = 1024;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Port {
    protocol: Protocol,
    number: u16,
    /// `None`: it is for health checks.
    leads_to: Option<SocketAddr>,
}

pub struct Ports {
    shared: Arc<Shared>,
    node: String,
    view: View,
    /// By Service.
    held: BTreeMap<String, BTreeMap<Port, AbortOnDropHandle<()>>>,
    /// Services of which a port is taken.
    waiting: BTreeSet<String>,
}

impl Ports {
    pub fn new(shared: Arc<Shared>, node: String) -> Self {
        Self { shared, node, view: View::default(), held: BTreeMap::new(), waiting: BTreeSet::new() }
    }

    pub fn waits(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Returns those that are another program's.
    pub fn follow(&mut self, view: &View) -> BTreeSet<(Protocol, u16)> {
        let changes = view.since(&std::mem::replace(&mut self.view, view.clone()));
        let mut services = std::mem::take(&mut self.waiting);
        services.extend(
            changes
                .of("service/")
                .chain(changes.any("ingress/").then_some("kube-system/hactl-ingress"))
                .map(Into::into),
        );
        let mut taken = BTreeSet::new();
        for service in services {
            let mut before = self.held.remove(&service).unwrap_or_default();
            for port in self.wanted(&service) {
                let is_ours = before.keys().any(|old| (old.protocol, old.number) == (port.protocol, port.number));
                match before.remove(&port).map_or_else(|| self.hold(&service, port, is_ours), Ok) {
                    Ok(held) => drop(self.held.entry(service.clone()).or_default().insert(port, held)),
                    Err(error) => {
                        let why = format!(
                            "port {} of node {} cannot be had, and is left as it is: {error}",
                            port.number, self.node
                        );
                        self.shared.problems.say(&format!("service/{service}"), "NodePortInUse", why);
                        taken.insert((port.protocol, port.number));
                        self.waiting.insert(service.clone());
                    }
                }
            }
        }
        taken
    }

    fn wanted(&self, name: &str) -> Vec<Port> {
        let service = self.view.service(name).filter(|service| !service.foreign);
        let Some((service, address)) = service.and_then(|one| Some((one, parsed(&one.cluster_ips).next()?))) else {
            return Vec::new();
        };
        let health = u16::try_from(service.health_port).ok().filter(|number| *number != 0);
        let mut all = Vec::from_iter(health.map(|number| Port { protocol: Protocol::Tcp, number, leads_to: None }));
        for port in &service.ports {
            let (protocol, leads_to) =
                (port.protocol(), u16::try_from(port.port).ok().map(|port| SocketAddr::new(address, port)));
            if protocol != Protocol::Sctp {
                all.extend(node_ports(&self.view, service, port).map(|number| Port { protocol, number, leads_to }));
            } else if let Err(error) = Socket::new(Domain::IPV4, Type::STREAM, Some(socket2::Protocol::SCTP)) {
                let why = format!(
                    "the kernel of node {} has no SCTP, so its pods cannot use port {}: {error}",
                    self.node, port.port
                );
                self.shared.problems.say(&format!("service/{name}"), "ProtocolNotSupported", why);
            }
        }
        all
    }

    /// `is_ours`: it is held yet, for another target.
    fn hold(&self, service: &str, port: Port, is_ours: bool) -> io::Result<AbortOnDropHandle<()>> {
        let [everywhere, loopback] =
            [Ipv4Addr::UNSPECIFIED, Ipv4Addr::LOCALHOST].map(|ip| SocketAddr::from((ip, port.number)));
        // Fails for whoever has it on any address; also for one who would share it, unless that may be another node.
        let beside =
            self.view.nodes("").any(|(name, _)| name != self.node && self.view.share_machine(name, &self.node));
        let kind = if port.protocol == Protocol::Udp { Type::DGRAM } else { Type::STREAM };
        sockets::bound(everywhere, kind, beside || is_ours)?;
        let socket = sockets::bound(everywhere, kind, true)?;
        let task = match port.leads_to {
            _ if port.protocol == Protocol::Udp => tokio::spawn(async move {
                let _held = socket;
                std::future::pending().await
            }),
            Some(target) => {
                tokio::spawn(sockets::serve(sockets::tcp(loopback)?, CONNECTIONS_MAX, move |client| async move {
                    if let Ok(server) = TcpStream::connect(target).await {
                        forward::join(client, server).await;
                    }
                }))
            }
            None => {
                let (shared, node, service) = (self.shared.clone(), self.node.clone(), service.to_owned());
                let answer = hyper::service::service_fn(move |_| {
                    std::future::ready(health(&shared.view.borrow(), &node, &service))
                });
                let mut http = hyper::server::conn::http1::Builder::new();
                http.timer(TokioTimer::new());
                let serve = move |client| http.serve_connection(TokioIo::new(client), answer.clone());
                tokio::spawn(sockets::serve(sockets::tcp(everywhere)?, CONNECTIONS_MAX, serve))
            }
        };
        Ok(AbortOnDropHandle::new(task))
    }
}

/// In kube-proxy's words.
fn health(view: &View, node: &str, service: &str) -> http::Result<Response<String>> {
    let local =
        view.endpoints(service).filter(|endpoint| endpoint.ready && view.share_machine(&endpoint.node, node)).count();
    let local = local + usize::from(view.service(service).is_some_and(|one| one.builtin() != rpc::pb::Builtin::None));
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
