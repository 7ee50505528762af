//! The routing table: from host and path to a rule, from host to a certificate, and from a Service to its pods. It is
//! immutable, and [`Builder`] makes the next one at a cost proportional to the change.
//!
//! **Invariant:** a request for a claimed host never falls through to another tenant's wildcard, rule
//! without a host, or default backend.

mod builder;
mod challenges;
mod endpoints;
mod gateway;
mod grants;
mod host;
mod matching;
mod policies;
mod secret;
mod weights;

use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use http::StatusCode;
use imbl::HashMap;
use ipnet::IpNet;
use routing::Port;
use routing::gateway::Listener;
use rpc::tls::Site;

use crate::reply::LocalReply;
pub use builder::Builder;
pub use endpoints::{Endpoint, Endpoints};
pub use gateway::Frontend;
use grants::Access;
pub use host::Rule;
use host::{Host, SYSTEM_NAMESPACE, find_unambiguous};
pub use policies::{TlsPolicy, connectors};
pub use secret::{Secret, User};

/// An ACME server must reach this path over plain HTTP before the host has a certificate.
pub const ACME_CHALLENGES: &str = "/.well-known/acme-challenge/";
/// Maximum number of entries of `spec.tls` that are searched for a certificate that is valid for a host.
const MAX_SEARCHED_CERTIFICATES: usize = 32;

/// The cluster's settings for the edge.
#[derive(Clone, Default)]
pub struct Settings {
    trusted_proxies: Vec<IpNet>,
    proxy_protocol: bool,
    /// Whether requests are logged, unless their route says otherwise.
    pub access_log: bool,
    /// Whether the cluster's pods have IPv6.
    pub has_ipv6: bool,
}

impl Settings {
    /// Returns whether `address` may state the address of its client.
    pub fn trusts(&self, address: IpAddr) -> bool {
        self.trusted_proxies.iter().any(|range| range.contains(&address))
    }

    /// Returns whether connections from `address` begin with a PROXY protocol header.
    pub fn expects_proxy_header(&self, address: IpAddr) -> bool {
        self.proxy_protocol && self.trusts(address)
    }
}

/// One version of the routing table. Secrets and Services are named `NAMESPACE/NAME`.
#[derive(Clone, Default)]
pub struct Table {
    /// The cluster's settings.
    pub settings: Settings,
    /// The Gateways and their routes.
    pub gateways: gateway::Gateways,
    /// How Gateways must verify their backends.
    pub policies: policies::Policies,
    /// The pending ACME challenges.
    pub challenges: challenges::Challenges,
    /// The number of endpoints of Services on each node that has any.
    pub endpoint_counts: HashMap<String, usize>,
    grants: grants::Grants,
    /// The Ingresses by host. A wildcard has no `*`, so that it is a suffix of its hosts; the empty name is any host.
    hosts: HashMap<String, Arc<Host>>,
    secrets: HashMap<String, Arc<Secret>>,
    services: HashMap<String, Arc<[Arc<Endpoints>]>>,
    /// The addresses of the cluster's ranges, nodes and load balancers, by feed key.
    addresses: HashMap<String, Vec<IpNet>>,
}

/// Returns the first part of `NAMESPACE/NAME`.
fn namespace_of(name: &str) -> &str {
    name.split('/').next().unwrap_or_default()
}

impl Table {
    /// Returns the entries that apply to `host`, most specific first.
    fn hosts<'a>(&'a self, host: &str) -> impl Iterator<Item = &'a Host> {
        let wildcard = host.find('.').map(|dot| &host[dot..]);
        [Some(host), wildcard, Some("")].into_iter().filter_map(|name| Some(&**self.hosts.get(name?)?))
    }

    /// Returns whether a route names `host`, or a wildcard for it.
    pub fn has_host(&self, host: &str) -> bool {
        self.hosts(host).any(|entry| !entry.namespaces.is_empty())
    }

    /// Returns whether a route of `namespace` names exactly `host`.
    pub fn is_named_by(&self, host: &str, namespace: &str) -> bool {
        self.hosts.get(host).is_some_and(|entry| entry.namespaces.contains(namespace))
    }

    /// Returns the rule of an Ingress for a request.
    ///
    /// # Errors
    /// 404 without a rule. 400 if a backend could read the path as one that belongs to another rule.
    pub fn find(&self, host: &str, path: &str) -> Result<&Arc<Rule>, LocalReply> {
        let rule = find_unambiguous(path, |spelling| self.search(host, spelling))?;
        rule.ok_or_else(|| LocalReply::new(StatusCode::NOT_FOUND, "no Ingress has this host and path"))
    }

    fn search(&self, host: &str, path: &[u8]) -> Result<Option<&Arc<Rule>>, LocalReply> {
        let mut access = self.grants.access(host);
        for entry in self.hosts(host) {
            access = access.or_named_by(&entry.namespaces);
            if let Some(rule) = entry.find(path, |namespace| access.allows(namespace))? {
                return Ok(Some(rule));
            }
        }
        Ok(None)
    }

    /// Returns the certificate that is listed for `host`, unless only another one of the host's Ingresses is valid for
    /// it. Manifests for Traefik and ingress-nginx often omit `spec.tls[].hosts`, because those read the certificates.
    pub fn site(&self, host: &str) -> Option<&Site> {
        let granted = self.grants.access(host);
        let access = self.hosts(host).fold(granted, |access, entry| access.or_named_by(&entry.namespaces));
        let listed = self.listed_site(host, access);
        if listed.is_some_and(|site| site.has_name(host)) {
            return listed;
        }
        self.unlisted_site(host, access).or(listed)
    }

    /// Returns a certificate that is valid for `host`, from an Ingress of its owners that has a rule for it.
    fn unlisted_site(&self, host: &str, access: Access<'_>) -> Option<&Site> {
        let routes = self.hosts(host).flat_map(|entry| &entry.tls_routes);
        let owned = routes.filter(|route| access.is_owner(&route.namespace));
        let names = owned.flat_map(|route| {
            route.model.listeners.iter().map(move |listener| format!("{}/{}", route.namespace, listener.secret))
        });
        let secrets = names.take(MAX_SEARCHED_CERTIFICATES).filter_map(|name| self.secrets.get(&name));
        secrets.filter_map(|secret| secret.site.as_ref().ok()).find(|site| site.has_name(host))
    }

    /// Returns the most specific certificate. Another tenant's wildcard does not displace one of the host's owner.
    fn listed_site(&self, host: &str, access: Access<'_>) -> Option<&Site> {
        let mut usable = self.hosts(host).flat_map(|entry| &entry.certificates).filter_map(|name| {
            let site = self.secrets.get(name)?.site.as_ref().ok()?;
            Some((name.split_once('/')?.0, site))
        });

        let (namespace, closest) = usable.next()?;
        if namespace == SYSTEM_NAMESPACE || access.is_owner(namespace) {
            return Some(closest);
        }
        Some(usable.find(|(namespace, _)| access.is_owner(namespace)).map_or(closest, |(_, site)| site))
    }

    /// Returns whether a route of `namespace`, or any route by name, asks for a certificate for `host`.
    pub fn has_listener(&self, host: &str, namespace: &str) -> bool {
        let mut secrets = self.hosts(host).flat_map(|entry| &entry.certificates);
        self.hosts.get(host).is_some_and(|entry| !entry.certificates.is_empty())
            || secrets.any(|name| name.split('/').next() == Some(namespace))
    }

    /// Returns a Secret that a route names.
    pub fn secret(&self, name: &str) -> Option<&Arc<Secret>> {
        self.secrets.get(name)
    }

    /// Returns the pods behind a TCP port of a Service.
    pub fn endpoints(&self, service: &str, port: &Port) -> Result<&Arc<Endpoints>, LocalReply> {
        let Some(ports) = self.services.get(service) else {
            return Err(LocalReply::not_served(format!("the Service {service} is missing, or is an ExternalName")));
        };
        let found = ports.iter().find(|one| one.has_port(port));
        found.ok_or_else(|| LocalReply::not_served(format!("the Service {service} has no TCP port {port}")))
    }

    /// Returns the pods of a rule's [target](Rule::target).
    pub fn backend(&self, rule: &Rule, index: usize) -> Result<&Arc<Endpoints>, LocalReply> {
        let (service, port) = rule.target(index)?;
        self.endpoints(service, port)
    }

    /// Returns the first of a listener's certificates that is valid for `host`, or else its first.
    pub fn listener_site(&self, listener: &Listener, host: &str) -> Option<&Site> {
        let mut usable = listener.secrets.iter().filter_map(|name| self.secrets.get(name)?.site.as_ref().ok());
        usable.clone().find(|site| site.has_name(host)).or_else(|| usable.next())
    }

    /// Returns whether `address` is in the /64 of a node, like the node's other IPv6 addresses and its neighbours.
    pub fn is_on_node_link(&self, address: Ipv6Addr) -> bool {
        let link = IpNet::new_assert(address.into(), 64);
        let nodes = self.addresses.iter().filter(|(key, _)| key.starts_with("node/"));
        nodes.flat_map(|(_, ranges)| ranges).any(|range| link.contains(range))
    }

    /// Returns whether `address` belongs to a pod, a Service or a node.
    pub fn is_cluster_address(&self, address: IpAddr) -> bool {
        self.addresses.values().flatten().any(|range| range.contains(&address))
    }
}
