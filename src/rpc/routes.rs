//! Converts the routing model to and from items of the network feed.
//!
//! Earlier versions know only hosts, paths and backends, and ignore the field `route`. An Ingress has both forms,
//! unless the plain one says everything.
//!
//! **Invariant:** the plain form of a protected route covers its paths, and leads to no Service.

use std::collections::BTreeSet;

use routing::gateway::{BackendTlsPolicy, Gateway, RouteSet};
use routing::{Backend, Filter, Listener, PathMatch, Port, Route, Rule};
use serde_json::Value;

use crate::pb::{self, feed_item::Item};

/// The backend of a protected route in the plain form. No Service can have this name, which a node puts in an Event.
const NO_SERVICE: &str = "(closed until this node is upgraded)";

/// Returns the feed item of `route`.
pub fn encode(route: &Route) -> pb::Ingress {
    let mut item = to_plain(route);
    if from_plain(&item) != *route {
        item.route = serde_json::to_vec(route).expect("the model has no maps").into();
    }
    item
}

/// Returns the route of a feed item. It falls back to the plain form if a later version has written the other one.
pub fn decode(item: &pb::Ingress) -> Route {
    serde_json::from_slice(&item.route).unwrap_or_else(|_| from_plain(item))
}

/// Returns the feed item of a Gateway.
pub fn encode_gateway(gateway: &Gateway) -> Item {
    Item::Gateway(to_model(serde_json::to_vec(gateway)))
}

/// Returns the feed item of an HTTPRoute, a GRPCRoute or a TLSRoute.
pub fn encode_route_set(routes: &RouteSet) -> Item {
    Item::RouteSet(to_model(serde_json::to_vec(routes)))
}

/// Returns the feed item of a BackendTLSPolicy.
pub fn encode_tls_policy(policy: &BackendTlsPolicy) -> Item {
    Item::BackendTlsPolicy(to_model(serde_json::to_vec(policy)))
}

/// Returns the Gateway of a feed item. One that this version cannot read has no listeners.
pub fn decode_gateway(item: &pb::RoutingModel) -> Gateway {
    serde_json::from_slice(&item.json).unwrap_or_default()
}

/// Returns the routes of a feed item. If this version cannot read them, a closed route for all paths stands for them.
pub fn decode_route_set(item: &pb::RoutingModel) -> RouteSet {
    serde_json::from_slice(&item.json).unwrap_or_else(|_| {
        let rules = vec![Rule::matching(PathMatch::Prefix("/".into()), Vec::new())];
        let routes = vec![Route { rules, filters: vec![Filter::Unknown], ..Route::default() }];
        RouteSet { routes, ..serde_json::from_value(without(item, "routes")).unwrap_or_default() }
    })
}

/// Returns the policy of a feed item. One whose validation this version cannot read is invalid.
pub fn decode_tls_policy(item: &pb::RoutingModel) -> BackendTlsPolicy {
    serde_json::from_slice(&item.json)
        .or_else(|_| serde_json::from_value(without(item, "validation")))
        .unwrap_or_default()
}

fn to_model(json: serde_json::Result<Vec<u8>>) -> pb::RoutingModel {
    pb::RoutingModel { json: json.expect("the model has no maps").into() }
}

fn without(item: &pb::RoutingModel, field: &str) -> Value {
    let mut fields: serde_json::Map<String, Value> = serde_json::from_slice(&item.json).unwrap_or_default();
    fields.remove(field);
    fields.into()
}

fn to_plain(route: &Route) -> pb::Ingress {
    let is_protected = route.is_protected();
    let tls = route.listeners.iter().cloned().map(|Listener { hosts, secret }| pb::IngressTls { hosts, secret });
    let mut item = pb::Ingress { created_ms: route.created_ms, tls: tls.collect(), ..Default::default() };

    for Rule { host, path, backend, .. } in &route.rules {
        let Some(backend) = backend else { continue };
        let service = if is_protected { NO_SERVICE } else { &backend.service }.to_owned();
        let backend = Some(match &backend.port {
            Port::Number(port) => pb::IngressBackend { service, port: *port, ..Default::default() },
            Port::Name(name) => pb::IngressBackend { service, port_name: name.clone(), ..Default::default() },
        });
        let text = match path {
            PathMatch::Default => {
                item.default = backend;
                continue;
            }
            PathMatch::Regex(_) if is_protected => {
                // The directory must win over the same path of an older route.
                item.created_ms = 0;
                path.directory()
            }
            _ => path.text().to_owned(),
        };
        let exact = matches!(path, PathMatch::Exact(_));
        item.paths.push(pb::IngressPath { host: host.clone(), path: text, exact, backend });
    }

    let serves_any_host = route.rules.iter().any(|rule| rule.path == PathMatch::Default && rule.host.is_empty());
    item.default_only_for_hosts = item.default.is_some() && !serves_any_host;
    item
}

fn from_plain(item: &pb::Ingress) -> Route {
    let rule = |host: &str, path, backend: &pb::IngressBackend| {
        let port = match backend.port_name.as_str() {
            "" => Port::Number(backend.port),
            name => Port::Name(name.into()),
        };
        Rule::new(host, path, Backend { service: backend.service.clone(), port })
    };

    let mut rules = Vec::new();
    for pb::IngressPath { host, path, exact, backend } in &item.paths {
        let Some(backend) = backend else { continue };
        let path = if *exact { PathMatch::Exact(path.clone()) } else { PathMatch::Prefix(path.clone()) };
        rules.push(rule(host, path, backend));
    }
    if let Some(backend) = &item.default {
        let mut hosts = BTreeSet::from_iter(item.paths.iter().map(|path| path.host.as_str()).chain([""]));
        if item.default_only_for_hosts {
            hosts.remove("");
        }
        rules.extend(hosts.into_iter().map(|host| rule(host, PathMatch::Default, backend)));
    }

    let listeners = item.tls.iter().cloned().map(|pb::IngressTls { hosts, secret }| Listener { hosts, secret });
    Route { created_ms: item.created_ms, listeners: listeners.collect(), rules, ..Route::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A route with every filter. The tests of `control` check that masters still write it.
    const GOLDEN: &str = include_str!("../../tests/golden/route.json");

    #[test]
    fn an_older_node_closes_a_protected_route_and_serves_any_other_as_before() {
        let mut route: Route = serde_json::from_str(GOLDEN).unwrap();
        assert_eq!(decode(&encode(&route)), route);
        let older = from_plain(&encode(&route));
        assert!(older.services().all(|service| service == NO_SERVICE));
        assert_eq!(older.rules[0].path, PathMatch::Prefix("/api".into()));

        route.filters.retain(|filter| !filter.is_protection());
        let older = from_plain(&encode(&route));
        assert!(older.services().eq(route.services()));
        assert!(encode(&older).route.is_empty());
    }

    #[test]
    fn gateway_items_of_a_later_version_are_closed() {
        let item = |json: &'static str| pb::RoutingModel { json: json.into() };
        let gateway = r#"{"listeners":[{"name":"a","port":1,"host":"","protocol":"New","secrets":[]}]}"#;
        assert_eq!(decode_gateway(&item(gateway)).listeners[0].protocol, routing::gateway::ListenerProtocol::Closed);

        let set = r#"{"attachments":[{"gateway":"a/b","listener":"a","hosts":[""]}],"routes":[{"rules":["New"]}]}"#;
        let set = decode_route_set(&item(set));
        assert_eq!(set.attachments.len(), 1);
        assert_eq!(set.routes[0].filters, [Filter::Unknown]);

        let policy = r#"{"targets":[{"service":"a"}],"validation":{"host":"a","alt_names":[{"New":"a"}]}}"#;
        let policy = decode_tls_policy(&item(policy));
        assert_eq!(policy.targets.len(), 1);
        assert_eq!(policy.validation, None);
    }

    #[test]
    fn what_a_later_version_adds_opens_no_route() {
        let mut item = encode(&serde_json::from_str(GOLDEN).unwrap());
        item.route = GOLDEN.replace("BasicAuth", "NewAuth").into();
        assert!(decode(&item).filters.contains(&Filter::Unknown));
        item.route = GOLDEN.replace("Regex", "NewMatch").into();
        assert_eq!(decode(&item).services().next(), Some(NO_SERVICE));
    }
}
