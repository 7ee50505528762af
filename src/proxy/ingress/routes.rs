//! All Ingresses as one table: from host and path to a Service's port, and from host to certificate. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use rpc::pb;
use tokio_rustls::rustls::ServerConfig;

use crate::view::View;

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
    certificates: BTreeMap<String, Arc<ServerConfig>>,
    /// By the key of the Ingress.
    pub complaints: Vec<(String, String)>,
}

/// The host itself, a wildcard, which stands for one label, and any.
fn names(host: &str) -> [String; 3] {
    [host.to_owned(), host.split_once('.').map(|(_, rest)| format!("*.{rest}")).unwrap_or_default(), String::new()]
}

impl Routes {
    pub fn of(view: &View) -> Self {
        let (mut routes, mut ingresses) = (Self::default(), Vec::from_iter(view.ingresses("")));
        ingresses.sort_by_key(|(_, ingress)| ingress.created_ms);
        for (name, ingress) in ingresses {
            let (key, namespace) = (format!("ingress/{name}"), name.split('/').next().unwrap_or_default());
            routes.add_paths(&key, namespace, ingress);
            for tls in &ingress.tls {
                if let Err(why) =
                    routes.add_certificate(view.secret(&format!("{namespace}/{}", tls.secret)), &tls.hosts)
                {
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
            for host in ingress.paths.iter().map(|path| path.host.as_str()).chain([""]) {
                self.defaults.entry(host.into()).or_insert_with(|| backend(named));
            }
        }
    }

    fn add_certificate(&mut self, pair: Option<&pb::KeyPair>, hosts: &[String]) -> Result<(), String> {
        let pb::KeyPair { certificate_pem, key_pem } =
            pair.ok_or("it is missing, or has no tls.crt and tls.key")?.clone();
        // What the parser says may quote the key.
        let config = rpc::tls::web_server(&rpc::pki::Credential { certificate_pem, key_pem });
        let config = config.map_err(|_| "tls.crt and tls.key are not a certificate and its key, in PEM")?;
        for host in hosts.iter().cloned().chain(hosts.is_empty().then(String::new)) {
            self.certificates.entry(host).or_insert_with(|| config.clone());
        }
        Ok(())
    }

    pub fn certificate(&self, host: &str) -> Option<Arc<ServerConfig>> {
        names(host).iter().find_map(|name| self.certificates.get(name)).cloned()
    }

    /// The longest path wins, and of two as long the exact one.
    pub fn backend(&self, host: &str, path: &str) -> Option<&Backend> {
        let fits = |(known, exact): &(String, bool)| {
            path.strip_prefix(known.as_str()).is_some_and(|rest| rest.is_empty() || (!exact && rest.starts_with('/')))
        };
        let of = |host: &String| {
            let found = self.paths.get(host).and_then(|paths| paths.iter().rfind(|(place, _)| fits(place)));
            found.map(|(_, backend)| backend).or_else(|| self.defaults.get(host))
        };
        names(host).iter().find_map(of)
    }
}
