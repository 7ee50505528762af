//! Decides whether the pods of a namespace could reach the server of an `auth-url`. The edge sends that request with
//! its own address, so the kernel's rules would not apply the namespace's NetworkPolicies to it.
//!
//! A tenant chooses the labels of its pods, so one rule that admits any of them is enough. Of the server's pods only
//! the labels in the Service's selector are known.
//!
//! **Invariant:** where the policies leave a doubt, the server counts as unreachable.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::{
    Ingress, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1 as metav1;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use objects::selector::LabelSelector;
use objects::typed::{items, text};
use routing::template::{self, Template};
use routing::{AuthServer, IpBlock};
use state::resource::{NETWORK_POLICIES, SERVICES};
use state::{Key, State};

use super::annotations::Annotations;
use crate::object::{query, record};

/// Maximum total size of the NetworkPolicies of one namespace that are read for a check, in bytes.
const MAX_POLICY_BYTES: usize = 128 << 10;

/// The reason why an `auth-url` cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// It cannot be parsed.
    #[error(
        "it must be an http or https URL whose host is NAME.NAMESPACE.svc, $host, or a public name or IPv4 address"
    )]
    Malformed,
    /// Its path or query cannot be parsed.
    #[error(transparent)]
    Target(#[from] template::Error),
    /// The check fails. It does not say why, because that would describe another namespace.
    #[error(
        "a Service of another namespace must exist with a selector and this port, and the NetworkPolicies of both \
         namespaces must allow the connection"
    )]
    Unreachable,
    /// The policies of the Ingress's own namespace cannot be checked.
    #[error("the NetworkPolicies of the namespace are damaged or exceed {MAX_POLICY_BYTES} bytes")]
    Policies,
}

/// The parts of an `auth-url`, as in [`routing::ExternalAuth`].
pub struct AuthUrl {
    /// Whether the scheme is `https`.
    pub tls: bool,
    /// The host, or `None` for `$host`.
    pub host: Option<String>,
    /// The port.
    pub port: u16,
    /// The path and query.
    pub target: Template,
}

impl AuthUrl {
    /// Parses a URL. A variable may stand only for its whole host, so that a client cannot choose the server.
    pub fn parse(url: &str) -> Result<Self, Error> {
        let Some((scheme @ ("http" | "https"), rest)) = url.split_once("://") else { return Err(Error::Malformed) };
        let tls = scheme == "https";
        let end = rest.find(['/', '?']).or_else(|| rest.find("$request_uri")).unwrap_or(rest.len());
        let (authority, target) = rest.split_at(end);
        let (host, port) = authority.split_once(':').unwrap_or((authority, if tls { "443" } else { "80" }));

        let host = match host.trim_end_matches('.').to_ascii_lowercase().as_str() {
            "$host" | "$http_host" | "$best_http_host" => None,
            name if name.contains('.') && objects::names::subdomain(name).is_empty() => Some(name.to_owned()),
            _ => return Err(Error::Malformed),
        };
        let slash = if target.starts_with(['/', '$']) { "" } else { "/" };
        let target = format!("{slash}{target}").parse()?;
        Ok(Self { tls, host, port: port.parse().map_err(|_| Error::Malformed)?, target })
    }

    /// Returns the key of the Service that the host names.
    fn service(&self) -> Option<Key> {
        let host = self.host.as_deref()?;
        let (name, namespace) = host.trim_end_matches(".cluster.local").strip_suffix(".svc")?.split_once('.')?;
        Some(SERVICES.key(namespace, name))
    }
}

/// Returns the other objects on which the translation of `ingress` depends. A key without a name stands for all
/// objects of its resource and namespace.
pub fn dependencies(ingress: &Ingress) -> Vec<Key> {
    let namespace = text(&ingress.metadata.namespace);
    let Some(url) = Annotations::new(&ingress.metadata).parse("auth-url", AuthUrl::parse) else { return Vec::new() };
    let with_policies = |name: &str| vec![Key::namespace(name), NETWORK_POLICIES.key(name, "")];
    match url.service() {
        Some(service) if service.namespace == namespace => Vec::new(),
        Some(service) => [with_policies(namespace), with_policies(&service.namespace), vec![service]].concat(),
        None => with_policies(namespace),
    }
}

/// Returns the server of `url` for an Ingress of `namespace`.
pub fn server(state: &State, namespace: &str, url: &AuthUrl) -> Result<AuthServer, Error> {
    let Some(service) = url.service() else {
        let policies = policies(state, namespace, "Egress").ok_or(Error::Policies)?;
        return Ok(AuthServer::Host { egress: egress_blocks(&policies, url.port) });
    };
    // An Ingress can have any Service of its own namespace as a backend anyway.
    if service.namespace != namespace && can_connect(state, namespace, &service, url.port) != Some(true) {
        return Err(Error::Unreachable);
    }
    Ok(AuthServer::Service(format!("{}/{}", service.namespace, service.name)))
}

/// Returns the policies of a namespace that isolate in `direction`, or `None` if they cannot all be read.
fn policies(state: &State, namespace: &str, direction: &str) -> Option<Vec<NetworkPolicySpec>> {
    let mut remaining = MAX_POLICY_BYTES;
    let mut policies = Vec::new();
    for (_, policy) in state.list(NETWORK_POLICIES, Some(namespace)) {
        remaining = remaining.checked_sub(policy.body.len())?;
        let spec = record::decode_or_skip::<NetworkPolicy>(policy)?.spec?;
        if items(&spec.policy_types).iter().any(|kind| kind == direction) {
            policies.push(spec);
        }
    }
    Some(policies)
}

/// Returns the addresses to which `policies` allow connections on `port`, or `None` if they allow all.
fn egress_blocks(policies: &[NetworkPolicySpec], port: u16) -> Option<Vec<IpBlock>> {
    let port = IntOrString::Int(port.into());
    let rules = policies.iter().flat_map(|policy| items(&policy.egress));
    let rules = rules.filter(|rule| allows_port(items(&rule.ports), &port));
    if policies.is_empty() || rules.clone().any(|rule| items(&rule.to).is_empty()) {
        return None;
    }

    let blocks = rules.flat_map(|rule| items(&rule.to)).filter_map(|peer| {
        let block = peer.ip_block.as_ref()?;
        let except = items(&block.except).iter().map(|range| range.parse().ok()).collect::<Option<_>>()?;
        Some(IpBlock { range: block.cidr.parse().ok()?, except })
    });
    Some(blocks.collect())
}

/// Returns whether a pod of the namespace `client` could connect to a Service of another namespace.
fn can_connect(state: &State, client: &str, service: &Key, port: u16) -> Option<bool> {
    let spec = record::decode_or_skip::<Service>(state.get(service)?)?.spec?;
    let labels = spec.selector.as_ref().filter(|labels| !labels.is_empty())?;
    let port = items(&spec.ports).iter().find(|one| one.port == i32::from(port) && is_tcp(&one.protocol))?;
    let port = port.target_port.clone().unwrap_or(IntOrString::Int(port.port));

    let egress = policies(state, client, "Egress")?;
    let is_server = |peer: &NetworkPolicyPeer| {
        selects_namespace(state, peer, &service.namespace) && selects(peer.pod_selector.as_ref(), labels) == Some(true)
    };
    let mut rules = egress.iter().flat_map(|policy| items(&policy.egress));
    let may_leave = rules.any(|rule| allows_port(items(&rule.ports), &port) && allows(items(&rule.to), is_server));

    let ingress = policies(state, &service.namespace, "Ingress")?;
    let is_isolated = ingress.iter().any(|policy| selects(policy.pod_selector.as_ref(), labels) != Some(false));
    let is_client = |peer: &NetworkPolicyPeer| selects_namespace(state, peer, client);
    let selecting = ingress.iter().filter(|policy| selects(policy.pod_selector.as_ref(), labels) == Some(true));
    let mut rules = selecting.flat_map(|policy| items(&policy.ingress));
    let may_enter = rules.any(|rule| allows_port(items(&rule.ports), &port) && allows(items(&rule.from), is_client));

    Some((egress.is_empty() || may_leave) && (!is_isolated || may_enter))
}

/// An empty list in a rule allows everything.
fn allows<T>(list: &[T], matches: impl Fn(&T) -> bool) -> bool {
    list.is_empty() || list.iter().any(matches)
}

fn is_tcp(protocol: &Option<String>) -> bool {
    matches!(text(protocol), "" | "TCP")
}

fn allows_port(ports: &[NetworkPolicyPort], target: &IntOrString) -> bool {
    allows(ports, |allowed| match (&allowed.port, target) {
        _ if !is_tcp(&allowed.protocol) => false,
        (Some(IntOrString::Int(first)), IntOrString::Int(port)) => {
            (*first..=allowed.end_port.unwrap_or(*first)).contains(port)
        }
        (Some(port), _) => port == target,
        (None, _) => true,
    })
}

fn selects_namespace(state: &State, peer: &NetworkPolicyPeer, namespace: &str) -> bool {
    let Some(selector) = &peer.namespace_selector else { return false };
    let selector = LabelSelector::from_typed(Some(selector));
    state.get(&Key::namespace(namespace)).is_some_and(|namespace| query::is_selected(&selector, namespace))
}

/// Returns whether `selector` selects the pods that have `labels`, or `None` if that depends on their other labels.
fn selects(selector: Option<&metav1::LabelSelector>, labels: &BTreeMap<String, String>) -> Option<bool> {
    let Some(selector) = selector else { return Some(true) };
    let mut verdict = Some(true);
    for requirement in LabelSelector::from_typed(Some(selector)).requirements {
        match labels.get(&requirement.key) {
            Some(value) if !requirement.accepts(Some(value)) => return Some(false),
            Some(_) => {}
            None => verdict = None,
        }
    }
    verdict
}
