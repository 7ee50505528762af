//! Decides which Services may share a load balancer address, by the rules of MetalLB's `allow-shared-ip`.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Service;
use objects::typed::{items, text};
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

use crate::network::address_request;

/// Maximum number of Services on one address. Nodes visit all of them when one changes.
const MAX_SERVICES: usize = 128;

/// The reason why a Service cannot join others on an address. It names neither them nor their key, because they may
/// belong to another tenant.
#[derive(Debug, thiserror::Error)]
pub enum Conflict {
    /// A key is missing or differs.
    #[error("to share it, both need the same value in the annotation metallb.io/allow-shared-ip")]
    Key,
    /// A protocol and port number is taken.
    #[error("both have {0} port {1}")]
    Port(String, i32),
    /// There might be no node that can serve all of the Services.
    #[error("with externalTrafficPolicy Local, both need the same namespace and selector")]
    Backends,
    /// The address has reached its limit.
    #[error("at most {MAX_SERVICES} Services can share an address")]
    Full,
}

/// How one Service, or all Services on it together, use an address. The default excludes every other Service.
#[derive(Clone, Default)]
pub struct Usage {
    /// The hash of the sharing key.
    key: Option<String>,
    ports: BTreeSet<(String, i32)>,
    /// The namespace of each Service, and the hash of its selector.
    backends: BTreeSet<(String, String)>,
    /// Whether a Service has `externalTrafficPolicy: Local`.
    is_local: bool,
    services: usize,
}

fn hash(value: &Value) -> String {
    hex::encode(&digest(&SHA256, value.to_string().as_bytes()).as_ref()[..16])
}

impl Usage {
    /// Returns the usage of one Service.
    pub fn of(service: &Service) -> Self {
        let Some(key) = address_request::sharing_key(service) else { return Self::default() };
        let Some(spec) = &service.spec else { return Self::default() };
        let namespace = text(&service.metadata.namespace).to_owned();
        Self {
            key: Some(hash(&key)),
            ports: items(&spec.ports).iter().map(|port| (text(&port.protocol).to_owned(), port.port)).collect(),
            backends: BTreeSet::from([(namespace, hash(&json!(spec.selector)))]),
            is_local: text(&spec.external_traffic_policy) == "Local",
            services: 1,
        }
    }

    /// Returns the message of the condition of a Service that has `address`. It changes with every edit that could
    /// cause a conflict, and so shows which of two conflicting Services was edited.
    pub fn condition_message(&self, address: &str) -> String {
        let Some(key) = &self.key else { return address.to_owned() };
        let checksum = hash(&json!([key, self.ports, self.backends, self.is_local]));
        format!("{address}, which may be shared (checksum {checksum})")
    }

    /// Checks that the Service `new` may join these Services.
    ///
    /// # Errors
    /// Returns the first rule that it breaks.
    pub fn check(&self, new: &Self) -> Result<(), Conflict> {
        if self.key.is_none() || self.key != new.key {
            return Err(Conflict::Key);
        }
        if let Some((protocol, port)) = self.ports.intersection(&new.ports).next() {
            return Err(Conflict::Port(protocol.clone(), *port));
        }
        if (self.is_local || new.is_local) && self.backends != new.backends {
            return Err(Conflict::Backends);
        }
        if self.services >= MAX_SERVICES {
            return Err(Conflict::Full);
        }
        Ok(())
    }

    /// Adds a Service to these Services.
    pub fn add(&mut self, new: Self) {
        self.ports.extend(new.ports);
        self.backends.extend(new.backends);
        self.is_local |= new.is_local;
        self.services += new.services;
    }

    /// Returns whether one of these Services is in `namespace`.
    pub fn includes_namespace(&self, namespace: &str) -> bool {
        self.backends.iter().any(|(own, _)| own == namespace)
    }
}
