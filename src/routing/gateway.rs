//! The objects of Gateway API, after the masters have resolved their references and checked their permissions.

use serde::{Deserialize, Serialize};

use crate::Route;

/// The port of the nodes on which Gateways without their own address share plain HTTP with the Ingresses.
pub const HTTP_PORT: u16 = 80;
/// Like [`HTTP_PORT`], for TLS.
pub const HTTPS_PORT: u16 = 443;

/// The listeners behind the addresses of one Service.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Gateway {
    /// Creation time in Unix milliseconds. Of two Gateways with the same address and port, the older one wins.
    pub created_ms: i64,
    /// Name of its Service, which is in its namespace.
    pub service: String,
    /// Its listeners. A request belongs to the one on its port with the most specific host.
    pub listeners: Vec<Listener>,
}

impl Gateway {
    /// Returns its TLS Secrets, as `NAMESPACE/NAME`.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        self.listeners.iter().flat_map(|listener| &listener.secrets).map(String::as_str)
    }
}

/// A port and host of a Gateway.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Listener {
    /// Its name, which is unique in the Gateway.
    pub name: String,
    /// The port to which clients connect.
    pub port: u16,
    /// A name, a [wildcard](crate::host), or empty for any host.
    pub host: String,
    /// What it accepts. Plain HTTP cannot share a port with TLS.
    pub protocol: ListenerProtocol,
    /// The TLS Secrets of an HTTPS listener, as `NAMESPACE/NAME`.
    pub secrets: Vec<String>,
}

/// What a [`Listener`] accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ListenerProtocol {
    /// Plain HTTP.
    Http,
    /// HTTP over TLS, which the edge terminates.
    Https,
    /// TLS, which the pod terminates.
    Passthrough,
    /// Nothing. It keeps its host from the broader listeners of its port. A later version's protocol is read as this.
    #[serde(other)]
    Closed,
}

/// An HTTPRoute, a GRPCRoute or a TLSRoute.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteSet {
    /// The listeners that serve it.
    pub attachments: Vec<Attachment>,
    /// One route for each of its `spec.rules`, in order, with one rule for each match. Those rules have neither a host
    /// nor a backend. A TLSRoute has one rule, whose path is [`Default`](crate::PathMatch::Default).
    pub routes: Vec<Route>,
}

impl RouteSet {
    /// Returns the Services of its valid backends, as `NAMESPACE/NAME`.
    pub fn services(&self) -> impl Iterator<Item = &str> {
        let backends = self.routes.iter().flat_map(|route| &route.backends);
        backends.filter_map(|backend| Some(backend.target.as_ref()?.service.as_str()))
    }
}

/// A listener that has accepted a route.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Attachment {
    /// The Gateway, as `NAMESPACE/NAME`.
    pub gateway: String,
    /// Name of the listener.
    pub listener: String,
    /// The route's own [host names](crate::host) that intersect the listener's. A route without any has the empty name.
    pub hosts: Vec<String>,
}

/// Requires verified TLS from Gateways to Services of its namespace.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackendTlsPolicy {
    /// Creation time in Unix milliseconds. A policy for one port wins, then the older one, then the first by name.
    pub created_ms: i64,
    /// The Services.
    pub targets: Vec<PolicyTarget>,
    /// `None`: the policy is invalid, and its targets get no requests.
    pub validation: Option<Validation>,
}

/// A Service, or one of its ports.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PolicyTarget {
    /// Name of the Service.
    pub service: String,
    /// Name of the port. `None`: all ports.
    pub port: Option<String>,
}

/// What a backend's certificate must prove.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Validation {
    /// The server name (SNI). Without `alt_names`, the certificate must be valid for it.
    pub host: String,
    /// The trusted certificate authorities in PEM. `None`: those of the node's operating system.
    pub ca_pem: Option<String>,
    /// The certificate must have one of these, if there are any.
    pub alt_names: Vec<AltName>,
}

/// A subject alternative name.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum AltName {
    /// A host name.
    Host(String),
    /// A URI, such as a SPIFFE ID.
    Uri(String),
}
