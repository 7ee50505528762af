//! Network settings, the names of hactl's built-in Services, and helpers for Services and Ingresses.
//!
//! `master::network` sends the network state to nodes, and the `proxy` crate applies it.

pub(crate) mod address_request;
pub mod addresses;
pub mod api_endpoints;
pub(crate) mod backends;
pub mod claims;
pub mod dns_records;
pub mod gateway;
pub mod hosts;
pub mod ingress;
pub mod load_balancer;
pub mod node_addresses;
pub mod serving_certificate;
pub mod traffic;

use std::net::IpAddr;

use k8s_openapi::api::core::v1::{LoadBalancerIngress, Service};
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use objects::ip::{DualCidr, IpFamily};
use objects::typed::{self, items, text};
use serde_json::Value;
pub use settings::network::{Cidrs, DnsUpstreams, IpRanges, NetworkSettingError};
use state::resource::{INGRESS_CLASSES, INGRESSES};
use state::{Key, State};

use crate::object::{conditions, json, private, record};

/// The API group of Ingresses, IngressClasses and NetworkPolicies.
pub const GROUP: &str = "networking.k8s.io";
/// The label with the name of an EndpointSlice's Service.
pub(crate) const SERVICE_NAME: &str = "kubernetes.io/service-name";
/// The namespace of the built-in DNS and Ingress Services.
pub const SYSTEM_NAMESPACE: &str = "kube-system";
/// Name of the Service for cluster DNS.
pub const DNS_SERVICE: &str = "kube-dns";
/// Name of the Service for hactl's built-in Ingress proxy.
pub const INGRESS_SERVICE: &str = "hactl-ingress";
/// The `spec.controller` of the IngressClasses that hactl implements.
pub const INGRESS_CONTROLLER: &str = "hactl.io/ingress";
/// Name of the built-in IngressClass.
pub const INGRESS_CLASS: &str = "hactl";
/// The class of k3s. While it does not exist, it is an alias of [`INGRESS_CLASS`].
pub(crate) const K3S_CLASS: &str = "traefik";
/// The older form of a Service's `spec.loadBalancerSourceRanges`, separated by commas.
pub const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
/// The annotation of an Ingress or Gateway that asks for automatic certificates, with the value `true`.
pub const ACME_ANNOTATION: &str = "hactl.io/acme";
/// The annotations with which an Ingress or Gateway asks cert-manager for its certificates.
pub const CERT_MANAGER_ANNOTATIONS: [&str; 2] = ["cert-manager.io/issuer", "cert-manager.io/cluster-issuer"];

/// Returns the name of an Ingress's class.
pub(crate) fn ingress_class(ingress: &Ingress) -> Option<&str> {
    typed::annotation(&ingress.metadata, "kubernetes.io/ingress.class")
        .or_else(|| ingress.spec.as_ref()?.ingress_class_name.as_deref())
}

/// Returns whether hactl's own proxy serves this Ingress, which has passed admission.
///
/// The alias applies only to an Ingress with recorded [`claims`]. One that was written for a real Traefik is neither
/// published nor given precedence for its hosts when that is uninstalled.
pub fn is_builtin_ingress(state: &State, ingress: &Ingress) -> bool {
    let is_recorded = typed::annotation(&ingress.metadata, private::CLAIMS).is_some();
    has_builtin_class(state, ingress) && (is_recorded || !uses_alias(state, ingress))
}

/// Returns whether hactl's own proxy serves any Ingress. It may decode all of them, and skips damaged ones.
pub(crate) fn has_builtin_ingress(state: &State) -> bool {
    let mut ingresses = state.list(INGRESSES, None).filter_map(|(_, one)| record::decode_or_skip::<Ingress>(one));
    ingresses.any(|ingress| is_builtin_ingress(state, &ingress))
}

/// An IngressClass that cannot be read names no controller.
fn has_builtin_class(state: &State, ingress: &Ingress) -> bool {
    let is_builtin = |class: IngressClass| class.spec.is_some_and(|spec| text(&spec.controller) == INGRESS_CONTROLLER);
    let name = if uses_alias(state, ingress) { Some(INGRESS_CLASS) } else { ingress_class(ingress) };
    name.and_then(|name| state.get(&ingress_class_key(name)))
        .is_some_and(|class| record::decode_or_skip(class).is_some_and(is_builtin))
}

fn uses_alias(state: &State, ingress: &Ingress) -> bool {
    ingress_class(ingress) == Some(K3S_CLASS) && state.get(&ingress_class_key(K3S_CLASS)).is_none()
}

fn ingress_class_key(name: &str) -> Key {
    INGRESS_CLASSES.key("", name)
}

/// Returns whether an Ingress names no existing class, and no controller is known to serve it nevertheless.
pub(crate) fn lacks_ingress_class(state: &State, ingress: &Ingress) -> bool {
    let exists = ingress_class(ingress).is_some_and(|name| state.get(&ingress_class_key(name)).is_some());
    // Other controllers may serve an Ingress that has no class, or only the annotation, without an IngressClass.
    let balancer = ingress.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let is_adopted = balancer.is_some_and(|balancer| !items(&balancer.ingress).is_empty())
        && ingress.spec.as_ref().is_some_and(|spec| spec.ingress_class_name.is_none());
    !(exists || is_adopted || is_builtin_ingress(state, ingress))
}

/// Returns the names of the backend Services of an Ingress.
pub fn ingress_backends(ingress: &Ingress) -> impl Iterator<Item = &str> {
    let backends = ingress.spec.iter().flat_map(|spec| {
        let paths = items(&spec.rules).iter().flat_map(|rule| &rule.http).flat_map(|http| &http.paths);
        paths.map(|path| &path.backend).chain(&spec.default_backend)
    });
    backends.filter_map(|backend| Some(backend.service.as_ref()?.name.as_str()))
}

/// Returns whether hactl allocates the Service's load balancer address, from the address pool or from the cloud.
pub fn uses_builtin_load_balancer(service: &Service) -> bool {
    let spec = service.spec.as_ref();
    spec.is_some_and(|spec| text(&spec.type_) == "LoadBalancer" && text(&spec.load_balancer_class).is_empty())
}

/// Returns a Service's `spec.loadBalancerIP`, or an empty string if it requests no address.
pub(crate) fn requested_address(service: &Service) -> &str {
    service.spec.as_ref().map_or("", |spec| text(&spec.load_balancer_ip))
}

/// Returns the addresses of a Service's load balancer, from `status.loadBalancer.ingress`.
pub(crate) fn load_balancer_ingress(service: &Service) -> &[LoadBalancerIngress] {
    let status = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    status.map(|status| items(&status.ingress)).unwrap_or_default()
}

/// Builds the entry of `status.loadBalancer.ingress` for an IP address or a host name.
pub(crate) fn ingress_point(address: &str) -> LoadBalancerIngress {
    if address.parse::<IpAddr>().is_ok() {
        LoadBalancerIngress { ip: Some(address.into()), ip_mode: Some("VIP".into()), ..Default::default() }
    } else {
        LoadBalancerIngress { hostname: Some(address.into()), ..Default::default() }
    }
}

/// Publishes the IP address or host name of a Service's load balancer in its status.
pub(crate) fn set_load_balancer_address(service: &mut Service, address: &str) {
    let status = service.status.get_or_insert_default().load_balancer.get_or_insert_default();
    status.ingress = Some(vec![ingress_point(address)]);
}

/// Removes the addresses of a Service's load balancer from its status, with the condition of type `condition`.
pub(crate) fn clear_load_balancer_status(service: &mut Service, condition: &str) {
    let Some(status) = &mut service.status else { return };
    if let Some(load_balancer) = &mut status.load_balancer {
        load_balancer.ingress = None;
    }
    conditions::remove(&mut status.conditions, condition);
}

/// Returns the InternalIP addresses of a Node in JSON form, as admission has it. The first is the primary one.
pub fn internal_ips(node: &Value) -> impl Iterator<Item = &str> {
    let internal = json::items(node, "status.addresses").iter().filter(|one| one["type"] == "InternalIP");
    internal.map(|one| json::text(one, "address"))
}

/// Returns the first of a Node's [`internal_ips`], or an empty string if it has none.
pub fn internal_ip(node: &Value) -> &str {
    internal_ips(node).next().unwrap_or_default()
}

/// Returns the family of an address, or `None` if the text is not an IP address.
pub fn address_family(address: &str) -> Option<IpFamily> {
    address.parse().ok().map(IpFamily::of)
}

/// Returns a Service's `spec.ipFamilies`, the primary one first, or IPv4 if it names none.
pub(crate) fn service_families(service: &Service) -> Vec<IpFamily> {
    let names = service.spec.iter().flat_map(|spec| items(&spec.ip_families));
    let families = Vec::from_iter(names.filter_map(|name| IpFamily::from_name(name)));
    if families.is_empty() { vec![IpFamily::V4] } else { families }
}

/// Makes a Service that the nodes serve themselves ask for both families, if the cluster has them.
pub(crate) fn prefer_dual_stack(service: &mut Service, service_cidr: DualCidr) {
    let spec = service.spec.get_or_insert_default();
    if service_cidr.secondary.is_some() && matches!(text(&spec.ip_family_policy), "" | "SingleStack") {
        spec.ip_family_policy = Some("PreferDualStack".into());
    }
}
