//! Applies changes of Gateways, their Services and their routes, which may arrive in any order.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use routing::gateway::{Gateway, ListenerProtocol, RouteSet};
use routing::{Filter, PathMatch};
use rpc::pb;

use super::index::{Index, Match};
use super::sharing::Indexer;
use super::{Claim, Gateways, VirtualHost};
use crate::budget::Account;
use crate::table::grants::Grants;
use crate::table::host::Route;
use crate::table::namespace_of;

/// A Gateway, and one of its hosts.
type HostKey = (String, String);

/// Breaks ties between routes, as Gateway API requires.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct RouteOrder {
    created_ms: i64,
    /// `NAMESPACE/NAME`.
    name: String,
    kind: String,
}

/// What one route adds to one host.
struct Contribution {
    listeners: BTreeSet<String>,
    matches: Arc<[Arc<Match>]>,
}

/// Keeps the sources of [`Gateways`]. Gateways and Services are named `NAMESPACE/NAME`.
#[derive(Default)]
pub struct Builder {
    gateways: Gateways,
    /// The Services that the masters have marked as those of Gateways.
    services: BTreeMap<String, pb::Service>,
    /// The Gateway that names each Service.
    service_users: BTreeMap<String, String>,
    /// The claims by Service.
    claims: BTreeMap<String, Vec<Claim>>,
    /// The hosts of each route, by feed key.
    routes: BTreeMap<String, (RouteOrder, BTreeSet<HostKey>)>,
    hosts: BTreeMap<HostKey, BTreeMap<RouteOrder, Contribution>>,
    changed_hosts: BTreeSet<HostKey>,
    shared_names: Indexer,
    changed_gateways: BTreeSet<String>,
}

impl Builder {
    /// Adds a Gateway whose previous version has been removed.
    pub fn insert_gateway(&mut self, name: &str, mut model: Gateway) {
        model.listeners.sort_by_key(|listener| {
            (Reverse(listener.host.trim_start_matches('*').len()), listener.protocol == ListenerProtocol::Closed)
        });
        let service = format!("{}/{}", namespace_of(name), model.service);
        self.gateways.models.insert(name.into(), Arc::new(model));
        self.service_users.insert(service.clone(), name.into());
        self.build_claims(&service);
    }

    /// Removes a Gateway.
    pub fn remove_gateway(&mut self, name: &str) {
        let Some(model) = self.gateways.models.remove(name) else { return };
        let service = format!("{}/{}", namespace_of(name), model.service);
        self.service_users.remove(&service);
        self.changed_gateways.insert(name.into());
        self.build_claims(&service);
    }

    /// Adds a Service, if it is that of a Gateway.
    pub fn insert_service(&mut self, name: &str, service: &pb::Service) {
        if service.builtin() == pb::Builtin::Gateway {
            self.services.insert(name.into(), service.clone());
            self.build_claims(name);
        }
    }

    /// Removes a Service.
    pub fn remove_service(&mut self, name: &str) {
        self.services.remove(name);
        self.build_claims(name);
    }

    fn build_claims(&mut self, name: &str) {
        self.changed_gateways.extend(self.service_users.get(name).cloned());
        for claim in self.claims.remove(name).unwrap_or_default() {
            self.gateways.claims.remove(&claim);
        }
        let Some(service) = self.services.get(name) else { return };
        // Without its Gateway, a Service keeps its destinations under a name that no Gateway has. They are then closed,
        // and not mistaken for the node ports of another Gateway.
        let gateway = self.service_users.get(name).cloned().unwrap_or_else(|| format!("service/{name}"));
        let created_ms = self.gateways.models.get(&gateway).map_or(i64::MAX, |model| model.created_ms);

        for port in service.ports.iter().filter(|port| port.protocol() == pb::Protocol::Tcp) {
            let mut add = |destination, is_reported| {
                let claim = Claim { destination, is_reported, created_ms, gateway: gateway.clone() };
                self.gateways.claims.insert(claim.clone(), port.port);
                self.claims.entry(name.into()).or_default().push(claim);
            };
            // `external_ips` are left out, because a tenant chooses them freely.
            for address in service.cluster_ips.iter().chain(&service.floating_ips).flat_map(|text| text.parse()) {
                add((Some(address), port.port), false);
            }
            for address in service.balanced_ips.iter().flat_map(|text| text.parse()) {
                add((Some(address), port.port), true);
            }
            if port.is_published {
                add((None, port.port), false);
            }
            if port.node_port != 0 {
                add((None, port.node_port), false);
            }
        }
    }

    /// Adds the routes with the feed key `key`, whose previous version has been removed.
    pub fn insert_routes(&mut self, key: &str, RouteSet { attachments, routes }: RouteSet, account: &Arc<Account>) {
        let (kind, name) = key.split_once('/').unwrap_or_default();
        let created_ms = routes.first().map_or(0, |route| route.created_ms);
        let order = RouteOrder { created_ms, name: name.into(), kind: kind.into() };

        // The hosts share the rules, so counters and Events can name a host only if there is no other.
        let mut names = attachments.iter().flat_map(|attachment| &attachment.hosts);
        let only_host = names.next().filter(|first| names.all(|other| other == *first)).map_or("", String::as_str);
        let matches: Arc<[_]> = routes.into_iter().flat_map(|route| compile(key, only_host, route, account)).collect();

        let mut hosts = BTreeSet::new();
        for attachment in &attachments {
            for host in &attachment.hosts {
                let host = (attachment.gateway.clone(), host.trim_start_matches('*').to_owned());
                let new = || Contribution { listeners: BTreeSet::new(), matches: matches.clone() };
                let contribution = self.hosts.entry(host.clone()).or_default().entry(order.clone()).or_insert_with(new);
                contribution.listeners.insert(attachment.listener.clone());
                hosts.insert(host);
            }
        }
        self.changed_hosts.extend(hosts.iter().cloned());
        self.routes.insert(key.into(), (order, hosts));
    }

    /// Removes the routes with the feed key `key`.
    pub fn remove_routes(&mut self, key: &str) {
        let Some((order, hosts)) = self.routes.remove(key) else { return };
        for host in hosts {
            self.hosts.entry(host.clone()).or_default().remove(&order);
            self.changed_hosts.insert(host);
        }
    }

    /// Indexes the hosts that have changed, and returns the result.
    pub fn build(&mut self, grants: Grants) -> Gateways {
        self.gateways.grants = grants;
        for key in std::mem::take(&mut self.changed_hosts) {
            let (gateway, name) = &key;
            self.changed_gateways.insert(gateway.clone());
            let hosts = self.gateways.hosts.entry(gateway.clone()).or_default();
            if let Some(contributions) = self.hosts.get(&key).filter(|all| !all.is_empty()) {
                hosts.insert(name.clone(), Arc::new(build_host(contributions)));
                continue;
            }

            self.hosts.remove(&key);
            hosts.remove(name);
            if hosts.is_empty() {
                self.gateways.hosts.remove(gateway);
            }
        }
        for gateway in std::mem::take(&mut self.changed_gateways) {
            let is_sharing = self.is_sharing(&gateway);
            self.shared_names.update(&mut self.gateways, gateway, is_sharing);
        }
        self.gateways.clone()
    }

    fn is_sharing(&self, gateway: &str) -> bool {
        let Some(model) = self.gateways.models.get(gateway) else { return false };
        let service = self.services.get(&format!("{}/{}", namespace_of(gateway), model.service));
        service.is_some_and(|service| service.shares_ingress_ports)
    }
}

fn compile(key: &str, host: &str, mut model: routing::Route, account: &Arc<Account>) -> Vec<Arc<Match>> {
    let rules = std::mem::take(&mut model.rules);
    let route = Route::new(key, account.clone(), model);
    let matches = rules.into_iter().flat_map(|rule| {
        let directory = rule.path.directory();
        Match::new(route.clone(), routing::Rule { host: host.into(), ..rule }).or_else(|_| {
            // Only a master of another version sends such a pattern.
            let closed = routing::Route { filters: vec![Filter::Unknown], ..Default::default() };
            let rule = routing::Rule::matching(PathMatch::Prefix(directory), Vec::new());
            Match::new(Route::new(key, account.clone(), closed), rule)
        })
    });
    matches.map(Arc::new).collect()
}

fn build_host(contributions: &BTreeMap<RouteOrder, Contribution>) -> VirtualHost {
    let mut listeners = BTreeMap::<&str, Vec<_>>::new();
    for contribution in contributions.values() {
        for listener in &contribution.listeners {
            listeners.entry(listener).or_default().extend_from_slice(&contribution.matches);
        }
    }
    VirtualHost {
        namespaces: contributions.keys().map(|order| namespace_of(&order.name).to_owned()).collect(),
        listeners: listeners.into_iter().map(|(name, matches)| (name.to_owned(), Index::new(matches))).collect(),
    }
}
