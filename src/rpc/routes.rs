//! Converts the routing model to and from items of the network feed.
//!
//! **Invariant:** what this version cannot read of a later master's item is closed, so that no protection is lost.

use routing::gateway::{BackendTlsPolicy, Gateway, RouteSet};
use routing::host::Grant;
use routing::{Filter, PathMatch, Route, Rule};
use serde_json::Value;

use crate::pb::{self, feed_item::Item};

/// Returns the feed item of an Ingress.
pub fn encode_ingress(route: &Route) -> Item {
    Item::Ingress(to_model(serde_json::to_vec(route)))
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

/// Returns the feed item of a claimed host.
pub fn encode_grant(grant: &Grant) -> Item {
    Item::Host(to_model(serde_json::to_vec(grant)))
}

/// Returns the grant of a feed item. One that this version cannot read lists nobody.
pub fn decode_grant(item: &pb::RoutingModel) -> Grant {
    serde_json::from_slice(&item.json).unwrap_or_default()
}

/// Returns the Ingress of a feed item. If this version cannot read it, a closed route for its paths stands for it.
pub fn decode_ingress(item: &pb::RoutingModel) -> Route {
    serde_json::from_slice(&item.json).unwrap_or_else(|_| closed_ingress(item))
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
    pb::RoutingModel { json: json.expect("all keys of the model are strings").into() }
}

fn without(item: &pb::RoutingModel, field: &str) -> Value {
    let mut fields: serde_json::Map<String, Value> = serde_json::from_slice(&item.json).unwrap_or_default();
    fields.remove(field);
    fields.into()
}

/// Returns a closed route with the hosts, paths and certificates of `item`. An unreadable path becomes `/`.
fn closed_ingress(item: &pb::RoutingModel) -> Route {
    let fields: Value = serde_json::from_slice(&item.json).unwrap_or_default();
    let listeners = serde_json::from_value(fields["listeners"].clone()).unwrap_or_default();

    let mut rules = Vec::new();
    for rule in fields["rules"].as_array().into_iter().flatten() {
        let Some(host) = rule["host"].as_str() else { continue };
        let path = serde_json::from_value(rule["path"].clone()).unwrap_or_else(|_| PathMatch::Prefix("/".into()));
        rules.push(Rule { host: host.to_owned(), path, conditions: Vec::new(), backend: None });
    }

    // As the oldest route, it wins over an open one with the same path.
    Route { created_ms: 0, listeners, rules, filters: vec![Filter::Unknown], ..Route::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A route with every filter. The tests of `control` check that masters still write it.
    const GOLDEN: &str = include_str!("../../tests/golden/route.json");

    #[test]
    fn an_ingress_is_decoded_as_it_was_encoded() {
        let route: Route = serde_json::from_str(GOLDEN).unwrap();
        let Item::Ingress(item) = encode_ingress(&route) else { panic!("not an Ingress") };
        assert_eq!(decode_ingress(&item), route);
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
        let known: Route = serde_json::from_str(GOLDEN).unwrap();
        let path = &known.rules[0].path;
        let all_paths = PathMatch::Prefix("/".into());
        for (variant, closed_path) in [("BasicAuth", path), ("Number", path), ("Regex", &all_paths)] {
            let route = decode_ingress(&pb::RoutingModel { json: GOLDEN.replace(variant, "New").into() });
            assert!(route.filters.contains(&Filter::Unknown), "{variant}");
            assert_eq!(route.rules[0].host, known.rules[0].host, "{variant}");
            assert_eq!(route.rules[0].path, *closed_path, "{variant}");
            assert_eq!(route.listeners, known.listeners, "{variant}");
        }
    }
}
