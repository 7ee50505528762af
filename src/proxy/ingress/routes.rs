//! All Ingresses as one table: from host and path to a Service's port, and from host to certificate. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rpc::pb;
use tokio_rustls::rustls::ServerConfig;

use crate::tables::namespace_of;
use crate::view::View;

/// The namespace whose wildcard rules and default backend may answer for the hosts of every other.
const SYSTEM_NAMESPACE: &str = "kube-system";

/// Parsed TLS Secrets by `NAMESPACE/NAME`, each with its source. `None` stands for one that is malformed.
pub type KeyPairs = BTreeMap<String, Arc<(pb::KeyPair, Option<Arc<ServerConfig>>)>>;

#[derive(Clone)]
pub struct Backend {
    /// The key of the Ingress that names it.
    pub ingress: String,
    pub service: String,
    named: pb::IngressBackend,
}

impl Backend {
    pub fn port<'a>(&self, view: &'a View) -> Option<&'a pb::Port> {
        let pb::IngressBackend { port: number, port_name: name, .. } = &self.named;
        let service = view.service(&self.service).filter(|service| service.external_name.is_empty())?;
        let mut tcp = service.ports.iter().filter(|port| port.protocol() == pb::Protocol::Tcp);
        tcp.find(|port| if name.is_empty() { port.port == *number } else { port.name == *name })
    }
}

#[derive(Default)]
pub struct Routes {
    /// By host ("" for any), then by path and whether it is exact. A prefix has no slash at its end.
    paths: BTreeMap<String, BTreeMap<(String, bool), Backend>>,
    defaults: BTreeMap<String, Backend>,
    /// By host, each with the namespace of its Secret.
    certificates: BTreeMap<String, (String, Arc<ServerConfig>)>,
    /// The namespaces that name each host. The masters have removed those that have no right to it.
    namespaces: BTreeMap<String, BTreeSet<String>>,
    pub key_pairs: KeyPairs,
    /// By the key of the Ingress.
    pub complaints: Vec<(String, String)>,
}

/// The host itself, a wildcard, which stands for one label, and any.
fn names(host: &str) -> [String; 3] {
    [host.to_owned(), host.split_once('.').map(|(_, rest)| format!("*.{rest}")).unwrap_or_default(), String::new()]
}

impl Routes {
    /// Builds the table. Secrets that are unchanged since `previous` are not parsed again.
    pub fn of(view: &View, previous: &KeyPairs) -> Self {
        let (mut routes, mut ingresses) = (Self::default(), Vec::from_iter(view.ingresses("")));
        ingresses.sort_by_key(|(_, ingress)| ingress.created_ms);
        for (name, ingress) in ingresses {
            let (key, namespace) = (format!("ingress/{name}"), name.split('/').next().unwrap_or_default());
            routes.add_paths(&key, namespace, ingress);
            let secured = ingress.tls.iter().flat_map(|tls| &tls.hosts).filter(|host| !host.starts_with('*'));
            for host in ingress.paths.iter().map(|path| &path.host).chain(secured).filter(|host| !host.is_empty()) {
                routes.namespaces.entry(host.clone()).or_default().insert(namespace.to_owned());
            }
            for tls in &ingress.tls {
                let secret = format!("{namespace}/{}", tls.secret);
                if let Err(why) = routes.add_certificate(view, secret, &tls.hosts, previous) {
                    routes
                        .complaints
                        .push((key.clone(), format!("spec.tls: Secret {:?} cannot be used: {why}", tls.secret)));
                }
            }
        }
        routes
    }

    fn add_paths(&mut self, key: &str, namespace: &str, ingress: &pb::Ingress) {
        let backend = |named: &pb::IngressBackend| Backend {
            ingress: key.into(),
            service: format!("{namespace}/{}", named.service),
            named: named.clone(),
        };
        for pb::IngressPath { host, path, exact, backend: named } in &ingress.paths {
            let Some(named) = named else { continue };
            let place = (if *exact { path } else { path.trim_end_matches('/') }.to_owned(), *exact);
            if self.paths.entry(host.clone()).or_default().entry(place).or_insert_with(|| backend(named)).ingress != key
            {
                self.complaints.push((key.into(), format!("{host}{path} is an older Ingress's")));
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
        view: &View,
        secret: String,
        hosts: &[String],
        previous: &KeyPairs,
    ) -> Result<(), &'static str> {
        let pair = view.secret(&secret).ok_or("it is missing, or has no tls.crt and tls.key")?;
        let namespace = namespace_of(&secret).to_owned();
        let parsed = self.key_pairs.entry(secret).or_insert_with_key(|secret| {
            previous.get(secret).filter(|parsed| parsed.0 == *pair).cloned().unwrap_or_else(|| {
                let pb::KeyPair { certificate_pem, key_pem } = pair.clone();
                // What the parser says may quote the key.
                Arc::new((pair.clone(), rpc::tls::web_server(&rpc::pki::Credential { certificate_pem, key_pem }).ok()))
            })
        });
        let config = parsed.1.clone().ok_or("tls.crt and tls.key are not a certificate and its key, in PEM")?;
        for host in hosts.iter().cloned().chain(hosts.is_empty().then(String::new)) {
            self.certificates.entry(host).or_insert_with(|| (namespace.clone(), config.clone()));
        }
        Ok(())
    }

    /// Returns the most specific certificate. Another tenant's wildcard does not displace one of the host's owner.
    pub fn certificate(&self, host: &str) -> Option<Arc<ServerConfig>> {
        let names = names(host);
        let owners = names.iter().find_map(|name| self.namespaces.get(name));
        let mut matching = names.iter().filter_map(|name| self.certificates.get(name));
        let (namespace, closest) = matching.next()?;
        let is_owner = |namespace: &str| owners.is_some_and(|owners| owners.contains(namespace));
        if namespace.as_str() == SYSTEM_NAMESPACE || is_owner(namespace.as_str()) {
            return Some(closest.clone());
        }
        Some(matching.find(|entry| is_owner(entry.0.as_str())).map_or(closest, |entry| &entry.1).clone())
    }

    /// The longest path wins, and of two as long the exact one. A request for a host that some Ingress names never
    /// falls through to a wildcard, a rule without a host or a default backend of another tenant.
    pub fn backend(&self, host: &str, path: &str) -> Option<&Backend> {
        let fits = |(known, exact): &(String, bool)| {
            path.strip_prefix(known.as_str()).is_some_and(|rest| rest.is_empty() || (!exact && rest.starts_with('/')))
        };
        let names = names(host);
        let owners = names.iter().find_map(|name| self.namespaces.get(name));
        let is_allowed = |backend: &Backend| {
            let namespace = namespace_of(&backend.service);
            namespace == SYSTEM_NAMESPACE || owners.is_none_or(|owners| owners.contains(namespace))
        };
        names.iter().find_map(|name| {
            let paths = self.paths.get(name).into_iter().flatten().rev();
            let fitting = paths.filter(|(place, _)| fits(place)).map(|(_, backend)| backend);
            fitting.chain(self.defaults.get(name)).find(|backend| is_allowed(backend))
        })
    }
}
