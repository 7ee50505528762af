//! Tracks what is behind the Service of each Gateway, for the election of its address. Pure.
//!
//! **Invariant:** a Gateway's summary does not depend on the routes of other Gateways, so they never move its address.

use std::collections::{BTreeMap, BTreeSet};

use rpc::pb::feed_item::Item;
use rpc::routes::{decode_gateway, decode_route_set};

use crate::feed::network_state::NetworkState;
use crate::tables::namespace_of;

/// What decides where the edge sends the traffic of a route, a Gateway or all Ingresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// A digest of the feed items involved, except Services and their endpoints.
    pub digest: u64,
    /// The backend Services.
    pub backends: BTreeSet<String>,
}

/// The summaries of all Gateways. A route is decoded only when it changes.
#[derive(Default)]
pub struct GatewayIndex {
    view: NetworkState,
    /// The summaries of routes, by their feed key.
    routes: BTreeMap<String, Summary>,
    /// Each Gateway with the feed key of each of its routes.
    attachments: BTreeSet<(String, String)>,
    /// The summaries of Gateways, by the name of their Service.
    by_service: BTreeMap<String, Summary>,
}

impl GatewayIndex {
    /// Returns the summary of the Gateway that has this Service.
    pub fn get(&self, service: &str) -> Option<&Summary> {
        self.by_service.get(service)
    }

    /// Returns the index for `view`. It may take long after many changes.
    pub fn updated(mut self, view: &NetworkState) -> Self {
        let old = std::mem::replace(&mut self.view, view.clone());
        let changes = view.changes_since(&old);
        let mut changed = BTreeSet::from_iter(changes.with_prefix("gateway/").map(str::to_owned));
        for key in changes.with_prefix("") {
            self.update_route(key, &old, &mut changed);
        }
        if changes.any("secret/") || changes.any("backendtlspolicy/") {
            changed.extend(view.gateways("").map(|(name, _)| name.to_owned()));
        }

        for name in changed {
            let qualified = |service: &str| format!("{}/{service}", namespace_of(&name));
            if let Some(gateway) = old.gateway(&name).map(decode_gateway) {
                self.by_service.remove(&qualified(&gateway.service));
            }
            if let Some(gateway) = view.gateway(&name).map(decode_gateway) {
                let summary = self.summarize(&name, gateway.secrets().collect());
                self.by_service.insert(qualified(&gateway.service), summary);
            }
        }
        self
    }

    /// Indexes the item `key` if it is a route, and adds its old and new Gateways to `changed`.
    fn update_route(&mut self, key: &str, old: &NetworkState, changed: &mut BTreeSet<String>) {
        if let Some(Item::RouteSet(item)) = old.item(key) {
            self.routes.remove(key);
            for attachment in decode_route_set(item).attachments {
                changed.insert(attachment.gateway.clone());
                self.attachments.remove(&(attachment.gateway, key.to_owned()));
            }
        }

        if let Some(Item::RouteSet(item)) = self.view.item(key) {
            let route = decode_route_set(item);
            let backends = route.services().map(str::to_owned).collect();
            self.routes.insert(key.to_owned(), Summary { digest: self.view.digest_of(key), backends });
            for attachment in route.attachments {
                changed.insert(attachment.gateway.clone());
                self.attachments.insert((attachment.gateway, key.to_owned()));
            }
        }
    }

    fn summarize(&self, gateway: &str, secrets: BTreeSet<&str>) -> Summary {
        let mut digest = self.view.digest_of(&format!("gateway/{gateway}"));
        for secret in secrets {
            digest ^= self.view.digest_of(&format!("secret/{secret}"));
        }

        let mut backends = BTreeSet::new();
        let following = self.attachments.range((gateway.to_owned(), String::new())..);
        for (_, key) in following.take_while(|(parent, _)| parent == gateway) {
            let route = &self.routes[key];
            digest ^= route.digest;
            backends.extend(route.backends.iter().cloned());
        }

        for namespace in BTreeSet::from_iter(backends.iter().map(|name| namespace_of(name))) {
            digest ^= self.view.digest_below(&format!("backendtlspolicy/{namespace}/"));
        }
        Summary { digest, backends }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use rpc::pb;
    use serde_json::json;

    use super::*;

    /// Returns a Gateway with the Service `edge` and the Secret `a/site`.
    pub fn gateway() -> Item {
        let listener = json!({"name": "https", "port": 443, "host": "", "protocol": "Https", "secrets": ["a/site"]});
        let model = json!({"service": "edge", "listeners": [listener]});
        rpc::routes::encode_gateway(&serde_json::from_value(model).unwrap())
    }

    /// Returns a route from `gateway` to the Service `a/web`.
    pub fn route(gateway: &str) -> Item {
        let attachment = json!({"gateway": gateway, "listener": "https", "hosts": [""]});
        let backend = json!({"weight": 1, "target": {"service": "a/web", "port": {"Number": 80}}, "filters": []});
        let model = json!({"attachments": [attachment], "routes": [{"backends": [backend]}]});
        rpc::routes::encode_route_set(&serde_json::from_value(model).unwrap())
    }

    #[test]
    fn a_summary_changes_only_with_what_its_gateway_uses() {
        let secret = || Some(Item::Secret(pb::RouteSecret::default()));
        let policy = || Some(Item::BackendTlsPolicy(pb::RoutingModel::default()));
        let mut view = NetworkState::default();
        let mut index = GatewayIndex::default();
        for (key, item, is_changed) in [
            ("httproute/a/early", Some(route("b/public")), false),
            ("gateway/b/public", Some(gateway()), true),
            ("grpcroute/a/moved", Some(route("b/public2")), false),
            ("grpcroute/a/moved", Some(route("b/public")), true),
            ("grpcroute/a/moved", Some(route("b/public2")), true),
            ("secret/a/site", secret(), true),
            ("secret/a/site2", secret(), false),
            ("backendtlspolicy/a/web", policy(), true),
            ("backendtlspolicy/c/web", policy(), false),
            ("httproute/a/early", None, true),
            ("gateway/b/public", None, true),
        ] {
            let before = index.get("b/edge").cloned();
            view.set(key, item);
            index = index.updated(&view);
            assert_eq!(index.get("b/edge") != before.as_ref(), is_changed, "{key}");

            let restored = NetworkState::default().updated(view.to_update()).unwrap();
            assert_eq!(index.by_service, GatewayIndex::default().updated(&restored).by_service, "{key}");
        }
    }
}
