//! Translates the objects of Gateway API to the [routing model](routing::gateway), and computes their status.
//! `docs/reference/gateway-api.md` describes the behaviour.
//!
//! A translation also returns its dependencies: the keys that it has read, whether or not they exist. A key with an
//! empty name stands for all objects of that resource in the namespace. No translation reads a status.
//!
//! The installed CRDs may be of any release and channel, so nothing here relies on their validation or defaults. The
//! fields are read one by one, because a struct would reject a whole object for one malformed field.
//!
//! **Invariant:** a rule, listener or policy that cannot be honoured stays in the model and is closed. Without it, a
//! broader rule or listener would serve its requests, or they would reach the backend as plain text.

pub mod backend_tls;
pub mod cache;
pub mod class;
pub mod crds;
mod fields;
mod filters;
pub mod listeners;
mod matches;
mod references;
pub mod route;
mod rules;
mod status;
#[cfg(test)]
mod tests;
mod types;
pub mod views;

use std::collections::BTreeMap;

use ring::digest::{SHA256, digest};
use serde_json::Value;
use state::{Key, Resource, State};

use crate::object::{json, record};

/// The API group of Gateway API.
pub const GROUP: &str = "gateway.networking.k8s.io";
/// The `spec.controllerName` of the GatewayClasses that hactl implements.
pub const CONTROLLER: &str = "hactl.io/gateway-controller";
/// Name of the built-in GatewayClass.
pub const CLASS: &str = "hactl";
/// The resource of GatewayClasses.
pub const CLASSES: Resource<'static> = Resource::new(GROUP, "gatewayclasses");
/// The resource of Gateways.
pub const GATEWAYS: Resource<'static> = Resource::new(GROUP, "gateways");
/// The resource of HTTPRoutes.
pub const HTTP_ROUTES: Resource<'static> = Resource::new(GROUP, "httproutes");
/// The resource of GRPCRoutes.
pub const GRPC_ROUTES: Resource<'static> = Resource::new(GROUP, "grpcroutes");
/// The resource of TLSRoutes.
pub const TLS_ROUTES: Resource<'static> = Resource::new(GROUP, "tlsroutes");
/// The resource of ReferenceGrants.
pub const GRANTS: Resource<'static> = Resource::new(GROUP, "referencegrants");
/// The resource of BackendTLSPolicies.
pub const TLS_POLICIES: Resource<'static> = Resource::new(GROUP, "backendtlspolicies");

/// A kind of route that hactl serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RouteKind {
    /// HTTPRoute.
    Http,
    /// GRPCRoute.
    Grpc,
    /// TLSRoute.
    Tls,
}

impl RouteKind {
    /// Every kind.
    pub const ALL: [Self; 3] = [Self::Http, Self::Grpc, Self::Tls];

    /// Returns the `kind`, such as `HTTPRoute`.
    pub const fn kind(self) -> &'static str {
        match self {
            Self::Http => "HTTPRoute",
            Self::Grpc => "GRPCRoute",
            Self::Tls => "TLSRoute",
        }
    }

    /// Returns the resource, such as `httproutes`.
    pub const fn resource(self) -> Resource<'static> {
        match self {
            Self::Http => HTTP_ROUTES,
            Self::Grpc => GRPC_ROUTES,
            Self::Tls => TLS_ROUTES,
        }
    }

    /// Returns the kind of a resource, if it is a route.
    pub fn from_resource(resource: Resource<'_>) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.resource() == resource)
    }
}

/// The metadata that a Gateway requests for its Service in `spec.infrastructure`.
pub struct Infrastructure {
    /// The requested labels.
    pub labels: BTreeMap<String, String>,
    /// The requested annotations.
    pub annotations: BTreeMap<String, String>,
}

impl Infrastructure {
    /// Reads the request of a Gateway, without the entries whose values are not strings.
    pub fn of(gateway: &Value) -> Self {
        let strings = |path: &str| -> BTreeMap<String, String> {
            let entries = json::at(gateway, path).as_object().into_iter().flatten();
            entries.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))).collect()
        };
        Self { labels: strings("spec.infrastructure.labels"), annotations: strings("spec.infrastructure.annotations") }
    }
}

/// Returns the name of a Gateway's class, which is empty if it names none.
pub fn class_name(gateway: &Value) -> &str {
    json::text(gateway, "spec.gatewayClassName")
}

/// Returns whether a Gateway's `status.addresses` has this IP address or host name.
pub fn shows_address(gateway: &Value, address: &str) -> bool {
    json::items(gateway, "status.addresses").iter().any(|shown| shown["value"] == address)
}

/// Returns an object's creation time in milliseconds since the Unix epoch, or 0 if it has none.
fn created_ms(object: &Value) -> i64 {
    objects::meta::creation_timestamp(object).map_or(0, |time| time.as_millisecond())
}

/// Returns whether hactl is the controller of a Gateway's class. A class that cannot be read names no controller.
pub fn is_builtin_gateway(state: &State, gateway: &Value) -> bool {
    references::Resolver::new(state, "Gateway", gateway).builtin_class(gateway).is_some()
}

/// Returns the name of a Gateway's Service: `gateway-NAME`, or a name with a hash if that is not a DNS label.
pub fn service_name(gateway: &str) -> String {
    let plain = format!("gateway-{gateway}");
    if objects::names::dns1035_label(&plain).is_empty() {
        return plain;
    }

    let hash = hex::encode(digest(&SHA256, gateway.as_bytes()));
    format!("gw-{:.43}-{hash:.16}", gateway.replace('.', "-"))
}

/// Returns the warnings for a client that writes an object of `resource`. Another controller's object has none.
///
/// Missing Services, Secrets and grants are left to the status, since they often follow in the same manifest. So are
/// BackendTLSPolicies, which name no controller.
pub fn warnings(state: &State, resource: Resource<'_>, object: &Value) -> Vec<String> {
    match (resource, RouteKind::from_resource(resource)) {
        (_, Some(kind)) => {
            let mut warnings = route::translate(state, kind, object).warnings();
            warnings.extend(route::parents(object).iter().filter_map(|parent| missing_parent(state, parent)));
            warnings
        }
        (GATEWAYS, _) => match missing_class(state, object) {
            Some(class) => vec![format!(
                "the Gateway is not served: GatewayClass {class:.253} does not exist; the built-in class is {CLASS}"
            )],
            None => listeners::translate(state, object, &|_| true).warnings(),
        },
        (CLASSES, _) if class::is_builtin(object) => {
            Vec::from_iter(class::rejection(object).map(|problem| problem.warning("GatewayClass")))
        }
        _ => Vec::new(),
    }
}

/// Returns the name of a Gateway's class if that does not exist.
fn missing_class<'a>(state: &State, gateway: &'a Value) -> Option<&'a str> {
    let name = class_name(gateway);
    let exists = state.get(&CLASSES.key("", name)).is_some() || is_builtin_gateway(state, gateway);
    if exists { None } else { Some(name) }
}

/// Returns the warning for a route if its Gateway `parent`, or the class of that, does not exist.
fn missing_parent(state: &State, parent: &Key) -> Option<String> {
    let reason = match state.get(parent).map(|stored| record::parse(stored)) {
        None => "does not exist",
        Some(Ok(gateway)) if missing_class(state, &gateway).is_some() => "names a GatewayClass that does not exist",
        Some(Ok(_)) => return None,
        Some(Err(_)) => "cannot be read",
    };
    Some(format!("the route is not attached: Gateway {:.63}/{:.253} {reason}", parent.namespace, parent.name))
}
