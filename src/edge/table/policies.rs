//! The BackendTLSPolicies, by Service.
//!
//! **Invariant:** a port whose policy cannot be used gets no request from a Gateway.

use std::io;
use std::sync::Arc;

use imbl::{HashMap, OrdMap};
use routing::gateway::{BackendTlsPolicy, Validation};
use rpc::tls::CaBundle;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::reply::LocalReply;

/// One version of a valid policy. It equals only itself, so that no other policy uses its connections.
pub struct TlsPolicy {
    /// The name that is sent to the pod.
    pub server_name: ServerName<'static>,
    /// The clients for HTTP/1.1 and for HTTP/2.
    pub connectors: [TlsConnector; 2],
}

impl TlsPolicy {
    fn new(validation: Option<Validation>, system_roots: Option<&CaBundle>) -> io::Result<Self> {
        let Validation { host, ca_pem, alt_names } = validation.ok_or_else(|| io::Error::other("see its status"))?;
        let bundle = match ca_pem {
            Some(pem) => CaBundle::from_pem(&pem).map_err(io::Error::other)?,
            None => system_roots.cloned().ok_or_else(|| io::Error::other("this node has no root certificates"))?,
        };
        let mut config = bundle.client(&alt_names).map_err(io::Error::other)?;
        // The pod chooses the size of its tickets, so no budget could count a session cache.
        config.resumption = Resumption::disabled();
        Ok(Self { server_name: host.try_into().map_err(io::Error::other)?, connectors: connectors(config) })
    }
}

impl PartialEq for TlsPolicy {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

/// Returns the clients for HTTP/1.1 and for HTTP/2.
pub fn connectors(http1: ClientConfig) -> [TlsConnector; 2] {
    let mut http2 = http1.clone();
    http2.alpn_protocols = vec![b"h2".to_vec()];
    [http1, http2].map(|config| Arc::new(config).into())
}

/// A policy, or why it cannot be used.
type Compiled = Result<Arc<TlsPolicy>, Arc<io::Error>>;

/// A policy as it applies to one Service. Of those with the same port, the least one wins.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Binding {
    port: Option<String>,
    created_ms: i64,
    name: String,
}

/// All policies. They and the Services are named `NAMESPACE/NAME`.
#[derive(Clone, Default)]
pub struct Policies {
    by_service: HashMap<String, OrdMap<Binding, Compiled>>,
    /// The Services of each policy.
    targets: HashMap<String, Vec<(String, Binding)>>,
}

impl Policies {
    /// Adds a policy whose previous version has been removed.
    pub fn insert(&mut self, name: &str, model: BackendTlsPolicy, system_roots: Option<&CaBundle>) {
        let BackendTlsPolicy { created_ms, targets, validation } = model;
        let namespace = name.split('/').next().unwrap_or_default();
        let policy = TlsPolicy::new(validation, system_roots).map(Arc::new).map_err(Arc::new);
        for target in targets {
            let service = format!("{namespace}/{}", target.service);
            let binding = Binding { name: name.into(), created_ms, port: target.port };
            self.by_service.entry(service.clone()).or_default().insert(binding.clone(), policy.clone());
            self.targets.entry(name.into()).or_default().push((service, binding));
        }
    }

    /// Removes a policy.
    pub fn remove(&mut self, name: &str) {
        for (service, binding) in self.targets.remove(name).unwrap_or_default() {
            let mut bindings = self.by_service.remove(&service).unwrap_or_default();
            bindings.remove(&binding);
            if !bindings.is_empty() {
                self.by_service.insert(service, bindings);
            }
        }
    }

    /// Returns the policy for the port with the name `port`, if it has one.
    ///
    /// # Errors
    /// 500 if that policy cannot be used.
    pub fn get(&self, service: &str, port: &str) -> Result<Option<Arc<TlsPolicy>>, LocalReply> {
        let Some(bindings) = self.by_service.get(service) else { return Ok(None) };
        let winner = [Some(port), None].into_iter().find_map(|port| {
            let least = Binding { port: port.map(str::to_owned), created_ms: i64::MIN, name: String::new() };
            bindings.range(least..).next().filter(|(binding, _)| binding.port.as_deref() == port)
        });
        let Some((Binding { name, .. }, policy)) = winner else { return Ok(None) };
        let invalid = |error| LocalReply::invalid(format!("the BackendTLSPolicy {name} cannot be used: {error}"));
        policy.clone().map(Some).map_err(invalid)
    }
}

#[test]
fn the_policy_for_the_port_wins_and_then_the_oldest() {
    let mut policies = Policies::default();
    for (name, port, created_ms) in
        [("a/other", Some("other"), 0), ("a/old", None, 1), ("a/new", None, 2), ("a/port", Some("https"), 3)]
    {
        let targets = vec![routing::gateway::PolicyTarget { service: "web".into(), port: port.map(str::to_owned) }];
        policies.insert(name, BackendTlsPolicy { created_ms, targets, validation: None }, None);
    }
    for name in ["a/port", "a/old", "a/new"] {
        let Err(reply) = policies.get("a/web", "https") else { panic!("{name} does not apply") };
        assert!(format!("{:?}", reply.cause).contains(name));
        policies.remove(name);
    }
    assert!(matches!(policies.get("a/web", "https"), Ok(None)));
}
