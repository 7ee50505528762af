//! Applies changes of the network feed to the routing table, and reports what cannot be served.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use ipnet::IpNet;
use prost::Message as _;
use routing::pattern::Pattern;
use routing::{Filter, PathMatch};
use rpc::pb::{self, feed_item::Item};
use rpc::tls::CaBundle;

use super::host::{Host, Route, Rule};
use super::{Endpoints, Settings, Table, gateway};
use crate::budget::Accounts;
use crate::telemetry::Telemetry;

/// Maximum number of problems in one Event.
const MAX_PROBLEMS: usize = 4;

/// What one route adds to one host.
#[derive(Default)]
struct Contribution {
    rules: Vec<Arc<Rule>>,
    certificates: Vec<String>,
    /// The route's namespace, if the route names the host.
    namespace: Option<String>,
}

/// The creation time and the feed key of a route.
type RouteOrder = (i64, String);

/// The names of what must be rebuilt or checked.
#[derive(Default)]
struct Changes {
    hosts: BTreeSet<String>,
    services: BTreeSet<String>,
    /// The feed keys of routes, each with its problems so far.
    routes: BTreeMap<String, Vec<String>>,
}

/// Keeps the sources of the routing table.
pub struct Builder {
    table: Table,
    telemetry: Arc<Telemetry>,
    namespaces: Accounts<String>,
    gateways: gateway::Builder,
    system_roots: Option<CaBundle>,
    /// The Ingresses by feed key, each with the names of its hosts.
    routes: BTreeMap<String, (Arc<Route>, Vec<String>)>,
    hosts: BTreeMap<String, BTreeMap<RouteOrder, Contribution>>,
    /// The name of a Secret, and the feed key of a route that names it.
    secret_users: BTreeSet<(String, String)>,
    ports: BTreeMap<String, Vec<pb::Port>>,
    /// The EndpointSlices by `NAMESPACE/SERVICE/NAME`.
    slices: BTreeMap<String, Arc<pb::Slice>>,
}

impl Builder {
    /// Starts with an empty table. `system_roots` are the machine's root certificates.
    pub fn new(telemetry: Arc<Telemetry>, system_roots: Option<CaBundle>) -> Self {
        Self {
            table: Table::default(),
            telemetry,
            namespaces: Accounts::default(),
            gateways: gateway::Builder::default(),
            system_roots,
            routes: BTreeMap::new(),
            hosts: BTreeMap::new(),
            secret_users: BTreeSet::new(),
            ports: BTreeMap::new(),
            slices: BTreeMap::new(),
        }
    }

    /// Applies encoded feed items by key, and returns the new table. An empty item is a deletion. Blocks.
    pub fn apply(&mut self, items: BTreeMap<String, Bytes>) -> Result<Table, prost::DecodeError> {
        let mut changes = Changes::default();
        for (key, item) in items {
            let (kind, name) = key.split_once('/').unwrap_or_default();
            self.remove(&key, kind, name, &mut changes);
            if let Some(item) = pb::FeedItem::decode(item)?.item {
                self.insert(&key, name, item, &mut changes);
            }
        }

        for name in changes.services {
            self.build_service(name);
        }
        for name in changes.hosts {
            self.build_host(name, &mut changes.routes);
        }
        for (key, mut problems) in changes.routes {
            problems.extend(self.check_secrets(&key));
            problems.truncate(MAX_PROBLEMS);
            if !problems.is_empty() {
                self.telemetry.misconfigured(key, problems.join("; "));
            }
        }
        self.table.gateways = self.gateways.build(self.table.grants.clone());
        Ok(self.table.clone())
    }

    /// Removes the previous version of an item, and notes what depends on it.
    fn remove(&mut self, key: &str, kind: &str, name: &str, changes: &mut Changes) {
        self.table.addresses.remove(key);
        match kind {
            "service" => {
                self.ports.remove(name);
                self.gateways.remove_service(name);
                changes.services.insert(name.into());
            }
            "slice" => {
                self.remove_slice(name);
                changes.services.extend(name.rsplit_once('/').map(|(service, _)| service.to_owned()));
            }
            "secret" => {
                self.table.secrets.remove(name);
                let users = self.secret_users.range((name.to_owned(), String::new())..);
                for (_, route) in users.take_while(|(secret, _)| secret == name) {
                    changes.routes.entry(route.clone()).or_default();
                }
            }
            "gateway" => self.gateways.remove_gateway(name),
            "httproute" | "grpcroute" | "tlsroute" => self.gateways.remove_routes(key),
            "backendtlspolicy" => self.table.policies.remove(name),
            "host" => self.table.grants.set(name, None),
            "challenge" => {
                self.table.challenges.remove(name);
            }
            _ => {
                let Some((route, hosts)) = self.routes.remove(key) else { return };
                for secret in route.model.secrets() {
                    self.secret_users.remove(&(format!("{}/{secret}", route.namespace), key.into()));
                }
                for host in hosts {
                    self.hosts.entry(host.clone()).or_default().remove(&(route.model.created_ms, key.into()));
                    changes.hosts.insert(host);
                }
            }
        }
    }

    fn remove_slice(&mut self, name: &str) {
        let Some(slice) = self.slices.remove(name) else { return };
        for endpoint in &slice.endpoints {
            let Some(count) = self.table.endpoint_counts.get_mut(&endpoint.node) else { continue };
            *count -= 1;
            if *count == 0 {
                self.table.endpoint_counts.remove(&endpoint.node);
            }
        }
    }

    fn insert(&mut self, key: &str, name: &str, item: Item, changes: &mut Changes) {
        let namespace = name.split('/').next().unwrap_or_default();
        match item {
            Item::Cluster(cluster) => {
                let has_ipv6 = !cluster.secondary_pods.is_empty();
                let ranges = [cluster.pods, cluster.services, cluster.secondary_pods, cluster.secondary_services];
                self.set_addresses(key, &ranges);
                self.table.settings = Settings {
                    trusted_proxies: parse_ranges(&cluster.trusted_proxies),
                    proxy_protocol: cluster.proxy_protocol,
                    access_log: cluster.access_log,
                    has_ipv6,
                };
            }
            Item::Node(node) => self.set_addresses(key, &[node.address, node.secondary_address]),
            Item::Service(mut service) if service.external_name.is_empty() => {
                self.gateways.insert_service(name, &service);
                self.set_addresses(key, &[service.external_ips, service.balanced_ips].concat());
                service.ports.retain(|port| port.protocol() == pb::Protocol::Tcp);
                self.ports.insert(name.into(), service.ports);
            }
            Item::Slice(slice) => {
                for endpoint in slice.endpoints.iter().filter(|endpoint| !endpoint.node.is_empty()) {
                    *self.table.endpoint_counts.entry(endpoint.node.clone()).or_default() += 1;
                }
                self.slices.insert(name.into(), Arc::new(slice));
            }
            Item::Secret(secret) => {
                self.table.secrets.insert(name.into(), Arc::new(secret.into()));
            }
            Item::Ingress(item) => {
                self.insert_route(key, namespace, rpc::routes::decode_ingress(&item), changes);
            }
            Item::Gateway(item) => self.gateways.insert_gateway(name, rpc::routes::decode_gateway(&item)),
            Item::RouteSet(item) => {
                let account = self.namespaces.get(namespace.into());
                self.gateways.insert_routes(key, rpc::routes::decode_route_set(&item), &account);
            }
            Item::BackendTlsPolicy(item) => {
                self.table.policies.insert(name, rpc::routes::decode_tls_policy(&item), self.system_roots.as_ref());
            }
            Item::Host(item) => self.table.grants.set(name, Some(rpc::routes::decode_grant(&item))),
            Item::Challenge(challenge) => {
                if let Err(error) = self.table.challenges.insert(name, &challenge.key_authorization) {
                    let message = format!("failed to create a certificate for ACME challenges: {error}");
                    self.telemetry.problem("", "ChallengeNotServed", message);
                }
            }
            Item::Service(_) | Item::Policy(_) | Item::Pod(_) => {}
        }
    }

    fn set_addresses(&mut self, key: &str, addresses: &[String]) {
        if !addresses.is_empty() {
            self.table.addresses.insert(key.into(), parse_ranges(addresses));
        }
    }

    fn insert_route(&mut self, key: &str, namespace: &str, mut model: routing::Route, changes: &mut Changes) {
        let mut rules = std::mem::take(&mut model.rules);
        for rule in &mut rules {
            // Only a master of another version sends such a pattern.
            if matches!(&rule.path, PathMatch::Regex(text) if Pattern::new(text).is_err()) {
                rule.path = PathMatch::Prefix(rule.path.directory());
                model.filters = vec![Filter::Unknown];
            }
        }
        let account = self.namespaces.get(namespace.into());
        let route = Route::new(key, account, model);

        let mut hosts = BTreeMap::<String, Contribution>::new();
        for rule in rules.into_iter().flat_map(|rule| Rule::new(route.clone(), rule)) {
            let contribution = hosts.entry(rule.model.host.trim_start_matches('*').into()).or_default();
            contribution.namespace = (!rule.model.host.is_empty()).then(|| namespace.into());
            contribution.rules.push(Arc::new(rule));
        }
        for listener in &route.model.listeners {
            for host in listener.hosts.iter().map(String::as_str).chain(listener.hosts.is_empty().then_some("")) {
                let contribution = hosts.entry(host.trim_start_matches('*').into()).or_default();
                contribution.certificates.push(format!("{namespace}/{}", listener.secret));
                if !host.is_empty() && !host.starts_with('*') {
                    contribution.namespace = Some(namespace.into());
                }
            }
        }

        self.secret_users.extend(route.model.secrets().map(|secret| (format!("{namespace}/{secret}"), key.into())));
        self.routes.insert(key.into(), (route.clone(), hosts.keys().cloned().collect()));
        changes.routes.entry(key.into()).or_default();
        for (host, contribution) in hosts {
            self.hosts.entry(host.clone()).or_default().insert((route.model.created_ms, key.into()), contribution);
            changes.hosts.insert(host);
        }
    }

    fn build_service(&mut self, name: String) {
        let Some(ports) = self.ports.get(&name) else {
            self.table.services.remove(&name);
            return;
        };
        let prefix = format!("{name}/");
        let slices = self.slices.range(prefix.clone()..).take_while(|(slice, _)| slice.starts_with(&prefix));
        let slices: Arc<[_]> = slices.map(|(_, slice)| slice.clone()).collect();
        let ports = ports.iter().map(|port| Arc::new(Endpoints::new(port.clone(), slices.clone())));
        self.table.services.insert(name, ports.collect());
    }

    fn build_host(&mut self, name: String, problems: &mut BTreeMap<String, Vec<String>>) {
        let Some(contributions) = self.hosts.get(&name).filter(|all| !all.is_empty()) else {
            self.hosts.remove(&name);
            self.table.hosts.remove(&name);
            return;
        };

        let mut host = Host::default();
        for ((_, key), contribution) in contributions {
            host.namespaces.extend(contribution.namespace.clone());
            host.certificates.extend(contribution.certificates.iter().cloned());
            if let Some(rule) = contribution.rules.first()
                && !name.is_empty()
                && !rule.route.model.listeners.is_empty()
            {
                host.tls_routes.push(rule.route.clone());
            }
            for rule in &contribution.rules {
                if !host.insert(rule) {
                    problems
                        .entry(key.clone())
                        .or_default()
                        .push(format!("{rule} is already used by an older Ingress"));
                }
            }
        }
        self.table.hosts.insert(name, Arc::new(host));
    }

    fn check_secrets(&self, key: &str) -> Vec<String> {
        let Some((route, _)) = self.routes.get(key) else { return Vec::new() };
        let secret = |name: &str| self.table.secret(&format!("{}/{name}", route.namespace));

        let mut problems = Vec::new();
        // A listener without a Secret uses the default certificate.
        for name in route.model.listeners.iter().map(|listener| &listener.secret).filter(|name| !name.is_empty()) {
            match secret(name).map(|secret| &secret.site) {
                Some(Ok(_)) => {}
                Some(Err(error)) => problems.push(format!("spec.tls: Secret {name:?} cannot be used: {error}")),
                None => problems.push(format!("spec.tls: Secret {name:?} cannot be used: it is missing")),
            }
        }
        for filter in &route.model.filters {
            let Filter::BasicAuth { secret: name, .. } = filter else { continue };
            match secret(name) {
                Some(secret) if secret.unsupported_users > 0 => problems.push(format!(
                    "auth-secret: Secret {name:?} has passwords in an unsupported format; create them with `htpasswd -B`"
                )),
                Some(secret) if !secret.users.is_empty() => {}
                _ => problems.push(format!("auth-secret: Secret {name:?} is missing or has no users")),
            }
        }
        problems
    }
}

fn parse_ranges(texts: &[String]) -> Vec<IpNet> {
    texts.iter().filter_map(|text| text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from)).ok()).collect()
}
