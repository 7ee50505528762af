//! Finds the certificates that annotated Ingresses and Gateways ask for. Pure.
//!
//! **Invariant:** hosts and Secrets come from the network feed, which has resolved their ownership, and never from an
//! object's spec.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use control::network::{ACME_ANNOTATION, CERT_MANAGER_ANNOTATIONS, gateway};
use control::object::json::{items, text};
use control::object::reserved;
use objects::meta;
use serde_json::Value;
use state::Key;

/// Maximum number of automatic certificates in a namespace.
const MAX_CERTIFICATES: usize = 1000;
/// Maximum number of hosts in a certificate, as at Let's Encrypt.
const MAX_HOSTS: usize = 100;
/// Maximum number of addresses that are probed, and of objects that get Events, for one certificate.
const MAX_TARGETS: usize = 8;
/// Maximum number of warnings about one object.
const MAX_WARNINGS: usize = 4;

/// The hosts that an object may serve, by the Secret of their certificate.
pub type OwnedHosts = BTreeMap<Key, BTreeSet<String>>;

/// The desired certificate of one Secret.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Request {
    pub hosts: BTreeSet<String>,
    /// The hosts whose challenges can be served at present.
    pub reachable: BTreeSet<String>,
    /// The addresses that serve the challenges, each as the authority of an `http://` URL.
    pub addresses: BTreeSet<String>,
    /// The Ingresses and Gateways that get the Events.
    pub subjects: Vec<Key>,
}

/// What one annotated object asks for.
#[derive(Debug, Default, PartialEq)]
pub struct Source {
    /// The revision of its creation. Older objects take precedence within the limits.
    created: u64,
    secrets: OwnedHosts,
    /// Empty if it cannot serve challenges.
    addresses: Vec<String>,
    warnings: Vec<String>,
}

impl Source {
    /// Reads an object, or returns `None` if it asks for nothing. `owned` is `None` while ACME is off.
    pub fn read(key: &Key, created: u64, object: &Value, owned: Option<&OwnedHosts>) -> Option<Self> {
        let rejected = |warning: &str| Some(Self { warnings: vec![warning.into()], ..Self::default() });
        match meta::annotation(object, ACME_ANNOTATION) {
            "" | "false" => return None,
            "true" => {}
            _ => return rejected(&format!("the annotation {ACME_ANNOTATION} must be \"true\" or \"false\"")),
        }
        let Some(owned) = owned else {
            return rejected("ACME is off: the cluster needs the settings acme-directory and acme-accept-terms");
        };
        if let Some(name) = CERT_MANAGER_ANNOTATIONS.iter().find(|name| !meta::annotation(object, name).is_empty()) {
            return rejected(&format!(
                "the annotation {name} leaves the certificates to cert-manager; remove it to use hactl's"
            ));
        }

        let mut source = Self { created, ..Self::default() };
        for (secret, hosts) in owned.iter().filter(|(secret, _)| secret.namespace == key.namespace) {
            source.add_secret(secret, hosts);
        }

        let is_gateway = key.group == gateway::GROUP;
        if is_gateway
            && gateway::listeners::certificates(object).iter().any(|one| one.secret.namespace != key.namespace)
        {
            source.warn("spec.listeners: a Secret in another namespace gets no certificate".into());
        }
        if !source.secrets.is_empty() {
            source.find_addresses(object, is_gateway);
        } else if source.warnings.is_empty() {
            let field = if is_gateway { "spec.listeners" } else { "spec.tls" };
            source.warn(format!("{field} has no host with a Secret that hactl serves for this namespace"));
        }
        Some(source)
    }

    fn warn(&mut self, warning: String) {
        if self.warnings.len() < MAX_WARNINGS {
            self.warnings.push(warning);
        }
    }

    fn add_secret(&mut self, secret: &Key, hosts: &BTreeSet<String>) {
        let name = &secret.name;
        if !objects::names::subdomain(name).is_empty() {
            return self.warn(format!("\"{name:.253}\" is not the name of a Secret"));
        }
        if reserved::contains(secret) {
            return self.warn(format!("the name of the Secret {name} is reserved in kube-system; choose another"));
        }
        if hosts.iter().all(String::is_empty) {
            return self.warn(format!("Secret {name} is used for no host that this namespace owns"));
        }

        for host in hosts.iter().filter(|host| !host.is_empty()) {
            if host.starts_with('*') {
                self.warn(format!("the wildcard {host:.253} needs a DNS-01 challenge: use cert-manager for it"));
            } else if !objects::names::subdomain(host).is_empty() || host.parse::<IpAddr>().is_ok() {
                self.warn(format!("{host:.253} is not a DNS name"));
            } else {
                self.secrets.entry(secret.clone()).or_default().insert(host.clone());
            }
        }
    }

    fn find_addresses(&mut self, object: &Value, is_gateway: bool) {
        let is_http = |listener: &Value| listener["protocol"] == "HTTP" && listener["port"] == 80;
        if is_gateway && !items(object, "spec.listeners").iter().any(is_http) {
            return self.warn("spec.listeners needs an HTTP listener on port 80 for the challenges".into());
        }

        let field = if is_gateway { "status.addresses" } else { "status.loadBalancer.ingress" };
        let addresses = items(object, field).iter().flat_map(|one| ["value", "ip", "hostname"].map(|at| text(one, at)));
        self.addresses = addresses.filter_map(url_host).take(MAX_TARGETS).collect();
        if self.addresses.is_empty() {
            self.warn(format!("{field} has no address at which the challenges could be served"));
        }
    }
}

/// Returns an IP address or a name as the host of a URL, or `None` if it has anything else, such as a port or a path.
fn url_host(address: &str) -> Option<String> {
    match address.parse::<IpAddr>() {
        Ok(IpAddr::V6(address)) => Some(format!("[{address}]")),
        _ => objects::names::subdomain(address).is_empty().then(|| address.to_owned()),
    }
}

/// The certificates of one namespace.
#[derive(Default)]
pub struct Requests {
    pub by_secret: BTreeMap<Key, Request>,
    /// The message of a Warning Event for each object that does not get all that it asks for.
    pub warnings: BTreeMap<Key, String>,
}

impl Requests {
    /// Merges the sources of one namespace. Objects that name the same Secret share one certificate.
    pub fn merge(sources: &BTreeMap<Key, Source>) -> Self {
        let mut sources = Vec::from_iter(sources);
        sources.sort_by_key(|(_, source)| source.created);

        let mut requests = Self::default();
        for (key, source) in sources {
            let mut warnings = source.warnings.clone();
            if !requests.add(key, source) {
                warnings.push(format!(
                    "a namespace gets at most {MAX_CERTIFICATES} automatic certificates of {MAX_HOSTS} hosts each"
                ));
            }
            if !warnings.is_empty() {
                requests.warnings.insert(key.clone(), warnings.join("; "));
            }
        }
        requests
    }

    /// Returns false if a limit left something out.
    fn add(&mut self, key: &Key, source: &Source) -> bool {
        let mut is_complete = true;
        for (secret, hosts) in &source.secrets {
            if self.by_secret.len() >= MAX_CERTIFICATES && !self.by_secret.contains_key(secret) {
                is_complete = false;
                continue;
            }

            let request = self.by_secret.entry(secret.clone()).or_default();
            let added = Vec::from_iter(hosts.difference(&request.hosts).take(MAX_HOSTS - request.hosts.len()).cloned());
            request.hosts.extend(added);
            is_complete &= hosts.is_subset(&request.hosts);

            if !source.addresses.is_empty() {
                request.reachable.extend(hosts.intersection(&request.hosts).cloned());
            }
            request.addresses.extend(source.addresses.iter().take(MAX_TARGETS - request.addresses.len()).cloned());
            if request.subjects.len() < MAX_TARGETS {
                request.subjects.push(key.clone());
            }
        }
        is_complete
    }
}

#[test]
fn only_addresses_and_names_are_probed() {
    for (address, expected) in [("192.0.2.1", Some("192.0.2.1")), ("FD00::1", Some("[fd00::1]")), ("[::1]:22", None)] {
        assert_eq!(url_host(address).as_deref(), expected);
    }
}
