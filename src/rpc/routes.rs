//! Converts a [`Route`] to and from its item in the network feed.
//!
//! Earlier versions know only hosts, paths and backends, and ignore the field `route`. An item has both forms, unless
//! the plain one says everything.
//!
//! **Invariant:** the plain form of a protected route covers its paths, and leads to no Service.

use std::collections::BTreeSet;

use routing::{Backend, Listener, PathMatch, Port, Route, Rule};

use crate::pb;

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

fn to_plain(route: &Route) -> pb::Ingress {
    let is_protected = route.is_protected();
    let tls = route.listeners.iter().cloned().map(|Listener { hosts, secret }| pb::IngressTls { hosts, secret });
    let mut item = pb::Ingress { created_ms: route.created_ms, tls: tls.collect(), ..Default::default() };

    for Rule { host, path, backend } in &route.rules {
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
        Rule { host: host.into(), path, backend: Backend { service: backend.service.clone(), port } }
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
    use routing::Filter;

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
    fn what_a_later_version_adds_opens_no_route() {
        let mut item = encode(&serde_json::from_str(GOLDEN).unwrap());
        item.route = GOLDEN.replace("BasicAuth", "NewAuth").into();
        assert!(decode(&item).filters.contains(&Filter::Unknown));
        item.route = GOLDEN.replace("Regex", "NewMatch").into();
        assert_eq!(decode(&item).services().next(), Some(NO_SERVICE));
    }
}
