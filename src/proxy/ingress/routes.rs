//! The routing table built from all Ingresses: from host and path to a Service port, and from host to certificate.
//! Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rpc::pb;
use tokio_rustls::rustls::ServerConfig;

use crate::feed::network_state::NetworkState;
use crate::tables::namespace_of;

/// The namespace whose wildcard rules and default backend may serve the hosts of every other namespace.
const SYSTEM_NAMESPACE: &str = "kube-system";

/// Parsed TLS Secrets by `NAMESPACE/NAME`, each with its source. `None` stands for one that is malformed.
pub type ParsedTlsSecrets = BTreeMap<String, Arc<(pb::KeyPair, Option<Arc<ServerConfig>>)>>;

/// The reason why the TLS Secret of an Ingress cannot be used.
#[derive(Debug, thiserror::Error)]
enum TlsSecretError {
    #[error("it is missing, or has no tls.crt and tls.key")]
    Missing,
    #[error("tls.crt and tls.key are not a certificate and its key, in PEM")]
    Malformed,
}

/// The Service and port to which an Ingress rule sends requests.
#[derive(Clone)]
pub struct IngressRouteBackend {
    /// The feed key of the Ingress that names this backend.
    pub ingress: String,
    /// The backend Service, as `NAMESPACE/NAME`.
    pub service: String,
    named: pb::IngressBackend,
}

impl IngressRouteBackend {
    /// Returns the Service's TCP port that the Ingress names, or `None` if it is missing or the Service is an
    /// ExternalName.
    pub fn port<'a>(&self, view: &'a NetworkState) -> Option<&'a pb::Port> {
        let pb::IngressBackend { port: number, port_name: name, .. } = &self.named;
        let service = view.service(&self.service).filter(|service| service.external_name.is_empty())?;
        let mut tcp = service.ports.iter().filter(|port| port.protocol() == pb::Protocol::Tcp);
        tcp.find(|port| if name.is_empty() { port.port == *number } else { port.name == *name })
    }
}

/// The routes and certificates of all Ingresses. In a conflict, the older Ingress wins.
#[derive(Default)]
pub struct IngressRoutingTable {
    /// The backends by host (empty for any host), then by path and whether it is exact. A prefix has no trailing slash.
    paths: BTreeMap<String, BTreeMap<(String, bool), IngressRouteBackend>>,
    defaults: BTreeMap<String, IngressRouteBackend>,
    /// The TLS configurations by host, each with the namespace of its Secret.
    certificates: BTreeMap<String, (String, Arc<ServerConfig>)>,
    /// The namespaces that name each host. The masters have removed those that have no right to it.
    namespaces: BTreeMap<String, BTreeSet<String>>,
    /// The parsed TLS Secrets, which the next rebuild reuses.
    pub key_pairs: ParsedTlsSecrets,
    /// The parts of Ingresses that are not served: the Ingress's feed key and the reason.
    pub problems: Vec<(String, String)>,
}

/// Returns the rule hosts that match `host`, most specific first: itself, the wildcard for its first label, and the
/// empty host.
fn host_patterns(host: &str) -> [String; 3] {
    [host.to_owned(), host.split_once('.').map(|(_, rest)| format!("*.{rest}")).unwrap_or_default(), String::new()]
}

impl IngressRoutingTable {
    /// Builds the table. Secrets that are unchanged since `previous` are not parsed again.
    pub fn build(view: &NetworkState, previous: &ParsedTlsSecrets) -> Self {
        let mut routes = Self::default();
        let mut ingresses = Vec::from_iter(view.ingresses(""));
        ingresses.sort_by_key(|(_, ingress)| ingress.created_ms);
        for (name, ingress) in ingresses {
            let key = format!("ingress/{name}");
            let namespace = name.split('/').next().unwrap_or_default();
            routes.add_paths(&key, namespace, ingress);
            let secured = ingress.tls.iter().flat_map(|tls| &tls.hosts).filter(|host| !host.starts_with('*'));
            for host in ingress.paths.iter().map(|path| &path.host).chain(secured).filter(|host| !host.is_empty()) {
                routes.namespaces.entry(host.clone()).or_default().insert(namespace.to_owned());
            }
            for tls in &ingress.tls {
                let secret = format!("{namespace}/{}", tls.secret);
                if let Err(why) = routes.add_certificate(view, secret, &tls.hosts, previous) {
                    routes
                        .problems
                        .push((key.clone(), format!("spec.tls: Secret {:?} cannot be used: {why}", tls.secret)));
                }
            }
        }
        routes
    }

    fn add_paths(&mut self, key: &str, namespace: &str, ingress: &pb::Ingress) {
        let backend = |named: &pb::IngressBackend| IngressRouteBackend {
            ingress: key.into(),
            service: format!("{namespace}/{}", named.service),
            named: named.clone(),
        };
        for pb::IngressPath { host, path, exact, backend: named } in &ingress.paths {
            let Some(named) = named else { continue };
            let rule = (if *exact { path } else { path.trim_end_matches('/') }.to_owned(), *exact);
            if self.paths.entry(host.clone()).or_default().entry(rule).or_insert_with(|| backend(named)).ingress != key
            {
                self.problems.push((key.into(), format!("{host}{path} is already used by an older Ingress")));
            }
        }
        if let Some(named) = &ingress.default {
            let hosts = ingress.paths.iter().map(|path| path.host.as_str()).chain([""]);
            for host in hosts.filter(|host| !(host.is_empty() && ingress.default_only_for_hosts)) {
                self.defaults.entry(host.into()).or_insert_with(|| backend(named));
            }
        }
    }

    fn add_certificate(
        &mut self,
        view: &NetworkState,
        secret: String,
        hosts: &[String],
        previous: &ParsedTlsSecrets,
    ) -> Result<(), TlsSecretError> {
        let pair = view.secret(&secret).ok_or(TlsSecretError::Missing)?;
        let namespace = namespace_of(&secret).to_owned();
        let parsed = self.key_pairs.entry(secret).or_insert_with_key(|secret| {
            previous.get(secret).filter(|parsed| parsed.0 == *pair).cloned().unwrap_or_else(|| {
                let pb::KeyPair { certificate_pem, key_pem } = pair.clone();
                // The parser's error is dropped, because it may quote the private key.
                Arc::new((
                    pair.clone(),
                    rpc::tls::web_server(&rpc::pki::CertifiedKeyPem { certificate_pem, key_pem })
                        .ok()
                        .map(|site| site.config),
                ))
            })
        });
        let config = parsed.1.clone().ok_or(TlsSecretError::Malformed)?;
        for host in hosts.iter().cloned().chain(hosts.is_empty().then(String::new)) {
            self.certificates.entry(host).or_insert_with(|| (namespace.clone(), config.clone()));
        }
        Ok(())
    }

    /// Returns the most specific certificate. Another tenant's wildcard does not displace one of the host's owner.
    pub fn certificate(&self, host: &str) -> Option<Arc<ServerConfig>> {
        let names = host_patterns(host);
        let owners = names.iter().find_map(|name| self.namespaces.get(name));
        let mut matching = names.iter().filter_map(|name| self.certificates.get(name));
        let (namespace, closest) = matching.next()?;
        let is_owner = |namespace: &str| owners.is_some_and(|owners| owners.contains(namespace));
        if namespace.as_str() == SYSTEM_NAMESPACE || is_owner(namespace.as_str()) {
            return Some(closest.clone());
        }
        Some(matching.find(|entry| is_owner(entry.0.as_str())).map_or(closest, |entry| &entry.1).clone())
    }

    /// Returns the backend for a request. The longest path wins, and an exact path wins over a prefix of the same
    /// length. A request for a host that some Ingress names never falls through to another tenant's wildcard, rule
    /// without a host, or default backend.
    pub fn backend(&self, host: &str, path: &str) -> Option<&IngressRouteBackend> {
        let fits = |(known, exact): &(String, bool)| {
            path.strip_prefix(known.as_str()).is_some_and(|rest| rest.is_empty() || (!exact && rest.starts_with('/')))
        };
        let names = host_patterns(host);
        let owners = names.iter().find_map(|name| self.namespaces.get(name));
        let is_allowed = |backend: &IngressRouteBackend| {
            let namespace = namespace_of(&backend.service);
            namespace == SYSTEM_NAMESPACE || owners.is_none_or(|owners| owners.contains(namespace))
        };
        names.iter().find_map(|name| {
            let paths = self.paths.get(name).into_iter().flatten().rev();
            let fitting = paths.filter(|(rule, _)| fits(rule)).map(|(_, backend)| backend);
            fitting.chain(self.defaults.get(name)).find(|backend| is_allowed(backend))
        })
    }
}
