//! The translated form of an Ingress, a Gateway or a route, and its cost for the nodes.

use std::collections::BTreeSet;

use routing::gateway::{Gateway, RouteSet};
use routing::pattern::Pattern;
use routing::{Condition, PathMatch, Route, Rule, ValueMatch};
use rpc::routes;
use state::resource::SECRETS;
use state::{Key, Resource};

/// Cost of each entry that the edge builds for a host or a path, in addition to the encoded size, in bytes.
const ENTRY_BYTES: usize = 64;
/// This many bytes of a compiled regular expression cost as much as one byte of the feed.
const PATTERN_BYTES_PER_BYTE: usize = 4;

/// An object in the routing model, before conflicts with other namespaces are resolved.
pub enum Model {
    Ingress(Box<Route>),
    Gateway(Gateway),
    Routes(RouteSet),
}

/// Returns the key of an object that the model names as `NAMESPACE/NAME`.
pub fn qualified_key(resource: Resource<'_>, name: &str) -> Key {
    let (namespace, name) = name.split_once('/').unwrap_or_default();
    resource.key(namespace, name)
}

impl Model {
    /// Returns the Secrets that the nodes need for an object of `namespace`.
    pub fn secrets(&self, namespace: &str) -> BTreeSet<Key> {
        match self {
            Self::Ingress(route) => route.secrets().map(|name| SECRETS.key(namespace, name)).collect(),
            Self::Gateway(gateway) => gateway.secrets().map(|name| qualified_key(SECRETS, name)).collect(),
            Self::Routes(_) => BTreeSet::new(),
        }
    }

    /// Returns whether it is admitted before the others of its namespace. A broader route would serve the requests of
    /// an omitted protected one, and other namespaces may depend on a Gateway.
    pub fn has_priority(&self) -> bool {
        match self {
            Self::Ingress(route) => route.is_protected(),
            Self::Gateway(_) => true,
            Self::Routes(set) => set.routes.iter().any(Route::is_protected),
        }
    }

    /// Returns its cost in bytes.
    pub fn cost(&self) -> usize {
        match self {
            Self::Ingress(route) => {
                let entries = route.rules.len() + route.listeners.len();
                routes::encode_ingress(route).encoded_len() + entries * ENTRY_BYTES + pattern_cost(route)
            }
            Self::Gateway(gateway) => {
                routes::encode_gateway(gateway).encoded_len() + gateway.listeners.len() * ENTRY_BYTES
            }
            Self::Routes(set) => {
                let patterns: usize = set.routes.iter().map(pattern_cost).sum();
                routes::encode_route_set(set).encoded_len() + count_entries(set) * ENTRY_BYTES + patterns
            }
        }
    }
}

/// The edge has an entry for each match on each host of each listener. A master has one for each Service and Gateway.
fn count_entries(set: &RouteSet) -> usize {
    let hosts: usize = set.attachments.iter().map(|attachment| attachment.hosts.len()).sum();
    let matches: usize = set.routes.iter().map(|route| route.rules.len()).sum();
    let gateways = BTreeSet::from_iter(set.attachments.iter().map(|attachment| &attachment.gateway));
    hosts * (1 + matches) + gateways.len() * set.services().count()
}

fn pattern_cost(route: &Route) -> usize {
    route.rules.iter().flat_map(patterns).map(|pattern| pattern.memory()).sum::<usize>() / PATTERN_BYTES_PER_BYTE
}

/// Compiles the regular expressions of a rule. The translation has reported those that are unusable.
fn patterns(rule: &Rule) -> impl Iterator<Item = Pattern> {
    let path = match &rule.path {
        PathMatch::Regex(text) => Pattern::new(text).ok(),
        PathMatch::FullRegex(text) => Pattern::full(text).ok(),
        PathMatch::Exact(_) | PathMatch::Prefix(_) | PathMatch::Default => None,
    };
    let values = rule.conditions.iter().filter_map(|condition| match condition {
        Condition::Header(_, ValueMatch::Regex(text)) | Condition::Query(_, ValueMatch::Regex(text)) => {
            Pattern::full(text).ok()
        }
        _ => None,
    });
    path.into_iter().chain(values)
}
