//! The Gateways of the routing table: from a destination to a port, from a host to a listener, and then to a rule.
//!
//! **Invariant:** a request is served only by routes of the most specific listener for its host, and over TLS only if
//! the server name has selected that listener too.

mod builder;
mod conditions;
mod index;
mod sharing;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use http::StatusCode;
use http::request::Parts;
use imbl::{HashMap, OrdMap};
use routing::gateway::{Gateway, HTTPS_PORT, Listener, ListenerProtocol};

use super::grants::Grants;
use super::host::{Route, Rule, find_unambiguous};
use super::matching::Meter;
use crate::reply::LocalReply;
pub use builder::Builder;
use conditions::Input;
use index::Index;

/// Where a connection has arrived. Its listener is looked up for each request, because the Gateway may change.
pub struct Frontend {
    /// The Gateway, as `NAMESPACE/NAME`.
    pub gateway: String,
    /// The port of the listeners.
    pub port: u16,
    /// Whether the connection begins with TLS.
    pub is_tls: bool,
    /// The name in its ClientHello, if any.
    pub server_name: String,
}

/// An address and a port. A node port has no address.
type Destination = (Option<IpAddr>, u32);

/// A Gateway's claim to a destination. The least one wins.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Claim {
    destination: Destination,
    /// Whether only the Service's status has the address, and the masters have not allocated it.
    is_reported: bool,
    created_ms: i64,
    gateway: String,
}

/// The routes of a Gateway that have one host name, one wildcard, or no host.
struct VirtualHost {
    /// The namespaces whose routes name the host, on any listener.
    namespaces: BTreeSet<String>,
    /// The rules by the name of their listener.
    listeners: BTreeMap<String, Index>,
}

/// All Gateways, which are named `NAMESPACE/NAME`.
#[derive(Clone, Default)]
pub struct Gateways {
    /// The listeners' port behind each destination.
    claims: OrdMap<Claim, u32>,
    /// Their listeners are sorted, most specific first.
    models: HashMap<String, Arc<Gateway>>,
    /// The routes by Gateway and host. A wildcard has no `*`; the empty name is any host.
    hosts: HashMap<String, HashMap<String, Arc<VirtualHost>>>,
    shared: sharing::Names,
    grants: Grants,
}

impl Gateways {
    fn first_claim_from(&self, destination: Destination) -> Option<(&Claim, &u32)> {
        self.claims.range(Claim { destination, created_ms: i64::MIN, ..Claim::default() }..).next()
    }

    /// Returns whether `address` belongs to a Gateway.
    pub fn has_address(&self, address: IpAddr) -> bool {
        self.first_claim_from((Some(address), 0)).is_some_and(|(claim, _)| claim.destination.0 == Some(address))
    }

    /// Returns the port that a client reaches at `address`, if it has an open listener. Port 443 needs none, because
    /// it serves the ACME challenges of listeners that wait for their certificate.
    pub fn frontend(&self, address: SocketAddr) -> Option<Frontend> {
        let (claim, port) = [Some(address.ip()), None].into_iter().find_map(|ip| {
            let destination = (ip, address.port().into());
            self.first_claim_from(destination).filter(|(claim, _)| claim.destination == destination)
        })?;
        let port = u16::try_from(*port).ok()?;
        let open = self.listeners(&claim.gateway, port).find(|one| one.protocol != ListenerProtocol::Closed);
        if open.is_none() && port != HTTPS_PORT {
            return None;
        }
        let is_tls = open.is_none_or(|open| open.protocol != ListenerProtocol::Http);
        Some(Frontend { gateway: claim.gateway.clone(), port, is_tls, server_name: String::new() })
    }

    fn listeners<'a>(&'a self, gateway: &str, port: u16) -> impl Iterator<Item = &'a Listener> + use<'a> {
        self.models.get(gateway).into_iter().flat_map(|model| &model.listeners).filter(move |one| one.port == port)
    }

    /// Returns the most specific listener for `host`.
    pub fn listener(&self, frontend: &Frontend, host: &str) -> Option<&Listener> {
        self.listeners(&frontend.gateway, frontend.port).find(|listener| routing::host::covers(&listener.host, host))
    }

    /// Returns the rule for a request.
    ///
    /// # Errors
    /// 404 without a rule, 421 if the host needs another connection, and 400 if the path is ambiguous.
    pub fn find(&self, frontend: &Frontend, host: &str, head: &Parts) -> Result<&Arc<Rule>, LocalReply> {
        let not_found = || LocalReply::new(StatusCode::NOT_FOUND, "no route matches this request");
        let listener = self.listener(frontend, host).ok_or_else(not_found)?;
        if frontend.is_tls {
            let selected = self.listener(frontend, &frontend.server_name);
            if listener.protocol != ListenerProtocol::Https || selected.is_none_or(|one| one.name != listener.name) {
                return Err(LocalReply::new(StatusCode::MISDIRECTED_REQUEST, "this host needs its own connection"));
            }
        } else if listener.protocol != ListenerProtocol::Http {
            return Err(not_found());
        }

        let input = Input::new(head);
        let rule = find_unambiguous(head.uri.path(), |path| {
            let mut meter = Meter::default();
            for (index, may_serve) in self.indexes(frontend, listener, host) {
                if let Some(rule) = index.find(path, &input, &mut meter, may_serve)? {
                    return Ok(Some(rule));
                }
            }
            Ok(None)
        });
        rule?.ok_or_else(not_found)
    }

    /// Returns the rule for a connection to a passthrough listener.
    pub fn find_passthrough(&self, frontend: &Frontend, listener: &Listener) -> Option<Arc<Rule>> {
        let mut indexes = self.indexes(frontend, listener, &frontend.server_name);
        indexes.find_map(|(index, may_serve)| index.rules().find(|rule| may_serve(&rule.route)).cloned())
    }

    /// Returns the listener's rules for `host`, most specific first, each with a test for the routes that may serve it.
    fn indexes<'a>(
        &'a self,
        frontend: &Frontend,
        listener: &Listener,
        host: &str,
    ) -> impl Iterator<Item = (&'a Index, impl Fn(&Route) -> bool)> {
        let hosts = self.hosts.get(&frontend.gateway);
        let mut access = self.grants.access(host);
        let is_passthrough = listener.protocol == ListenerProtocol::Passthrough;
        let wildcards = host.match_indices('.').map(move |(dot, _)| &host[dot..]);

        [host].into_iter().chain(wildcards).chain([""]).filter_map(move |name| {
            let entry = hosts?.get(name)?;
            let index = entry.listeners.get(&listener.name);
            // A route on another listener cannot take this listener's own host from the routes that it admits.
            let is_narrower = name.len() > listener.host.trim_start_matches('*').len();
            if !name.is_empty() && (index.is_some() || is_narrower) {
                access = access.or_named_by(&entry.namespaces);
            }
            let may_serve = move |route: &Route| {
                route.is_passthrough() == is_passthrough && access.allows_route(&frontend.gateway, &route.namespace)
            };
            Some((index?, may_serve))
        })
    }
}
