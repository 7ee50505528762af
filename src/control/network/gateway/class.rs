//! The status of a GatewayClass whose controller is hactl.

use jiff::Timestamp;
use serde_json::{Value, json};
use state::resource::CRDS;
use state::{Key, State};

use super::status::{Problem, Update, condition};
use super::{CLASSES, CONTROLLER};
use crate::object::json::{items, text};
use crate::object::record;

/// The features that hactl implements, by their names in the conformance suite, in ascending order.
pub const FEATURES: &[&str] = &[
    "BackendTLSPolicy",
    "BackendTLSPolicySANValidation",
    "GRPCRoute",
    "GRPCRouteNamedRouteRule",
    "Gateway",
    "GatewayAddressEmpty",
    "GatewayHTTPListenerIsolation",
    "GatewayHTTPSListenerDetectMisdirectedRequests",
    "GatewayInfrastructurePropagation",
    "GatewayPort8080",
    "GatewayStaticAddresses",
    "HTTPRoute",
    "HTTPRoute303RedirectStatusCode",
    "HTTPRoute307RedirectStatusCode",
    "HTTPRoute308RedirectStatusCode",
    "HTTPRouteBackendProtocolH2C",
    "HTTPRouteBackendProtocolWebSocket",
    "HTTPRouteBackendRequestHeaderModification",
    "HTTPRouteBackendTimeout",
    "HTTPRouteCORS",
    "HTTPRouteDestinationPortMatching",
    "HTTPRouteHostRewrite",
    "HTTPRouteMethodMatching",
    "HTTPRouteNamedRouteRule",
    "HTTPRouteParentRefPort",
    "HTTPRoutePathRedirect",
    "HTTPRoutePathRewrite",
    "HTTPRoutePortRedirect",
    "HTTPRouteQueryParamMatching",
    "HTTPRouteRequestTimeout",
    "HTTPRouteResponseHeaderModification",
    "HTTPRouteSchemeRedirect",
    "ReferenceGrant",
    "TLSRoute",
];

/// Returns the key of the CustomResourceDefinition of GatewayClasses, on which [`status`] depends.
pub fn definition() -> Key {
    CRDS.key("", format!("{}.{}", CLASSES.name, CLASSES.group))
}

/// Returns whether hactl is the controller of a class.
pub fn is_builtin(class: &Value) -> bool {
    text(class, "spec.controllerName") == CONTROLLER
}

/// Returns why a class is not accepted.
pub(super) fn rejection(class: &Value) -> Option<Problem> {
    if class["spec"]["parametersRef"].is_null() {
        return None;
    }
    Some(Problem::new("InvalidParameters", "spec.parametersRef", "hactl takes no parameters"))
}

/// Returns the new `status` of a class, or `None` if it is up to date or has another controller.
pub fn status(state: &State, class: &Value, now: Timestamp) -> Option<Value> {
    if !is_builtin(class) {
        return None;
    }

    let update = Update { object: class, now };
    let conditions = update.conditions(&class["status"], &[condition("Accepted", rejection(class).as_ref())]);
    let mut lists = vec![("conditions", conditions)];
    lists.extend(features(state).map(|features| ("supportedFeatures", features)));
    update.finish(lists)
}

/// Returns `supportedFeatures`, or `None` if the installed CRD would prune or reject it. The standard channel has the
/// field since v1.4. In the experimental channel of v1.1, it is a list of strings.
fn features(state: &State) -> Option<Value> {
    let definition = record::parse_or_skip(state.get(&definition())?)?;
    let version = items(&definition, "spec.versions").iter().find(|version| version["storage"] == true)?;
    let status = &version["schema"]["openAPIV3Schema"]["properties"]["status"];
    let is_known = text(status, "properties.supportedFeatures.items.type") == "object";
    let is_preserved = status["x-kubernetes-preserve-unknown-fields"] == true;
    if !is_known && !is_preserved {
        return None;
    }
    Some(FEATURES.iter().map(|name| json!({"name": name})).collect())
}
