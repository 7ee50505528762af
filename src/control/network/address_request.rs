//! Reads which address a Service of type LoadBalancer asks for, and with which others it may share it.
//!
//! Kubernetes has deprecated `spec.loadBalancerIP` without a successor, so each load balancer has its own annotations.
//! Routers and DNS records point at these addresses, so the usual annotations all count.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use objects::ip::IpFamily;
use objects::typed::{self, text};
use serde_json::{Value, json};

use crate::network::{self, IpRanges};

/// The annotations that list a Service's addresses. The first that has a value counts.
pub(crate) const ADDRESS_ANNOTATIONS: &[&str] = &[
    "metallb.io/loadBalancerIPs",
    "metallb.universe.tf/loadBalancerIPs",
    "lbipam.cilium.io/ips",
    "io.cilium/lb-ipam-ips",
    "kube-vip.io/loadbalancerIPs",
    "purelb.io/addresses",
    "projectcalico.org/loadBalancerIPs",
];
/// The annotations with the key that Services need to share an address. The first that has a value counts.
pub(crate) const SHARING_ANNOTATIONS: &[&str] = &[
    "metallb.io/allow-shared-ip",
    "metallb.universe.tf/allow-shared-ip",
    CILIUM_KEYS[0],
    CILIUM_KEYS[1],
    "purelb.io/allow-shared-ip",
];
const CILIUM_KEYS: [&str; 2] = ["lbipam.cilium.io/sharing-key", "io.cilium/lb-ipam-sharing-key"];
/// The annotations without which Cilium's key counts only within the Service's namespace.
pub(crate) const CROSS_NAMESPACE_ANNOTATIONS: &[&str] =
    &["lbipam.cilium.io/sharing-cross-namespace", "io.cilium/lb-ipam-sharing-cross-namespace"];

/// The reason why a request for an address cannot be met, whichever addresses are free.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestError<'a> {
    #[error("spec.loadBalancerIP {0} is in none of spec.ipFamilies")]
    WrongFamily(IpAddr),
    #[error("spec.loadBalancerIP {0} is not in load-balancer-pool {1}")]
    OutsidePool(String, &'a IpRanges),
    #[error("the annotation {0} must have exactly one {1} address, from load-balancer-pool {2}")]
    Annotation(&'static str, IpFamily, &'a IpRanges),
    #[error("the annotation {0} differs from spec.loadBalancerIP")]
    Ambiguous(&'static str),
}

/// Returns the name and the value of the first of these annotations that is not empty.
pub(crate) fn first_annotation<'a>(service: &'a Service, names: &[&'static str]) -> Option<(&'static str, &'a str)> {
    let mut present = names.iter().filter_map(|name| Some((*name, typed::annotation(&service.metadata, name)?)));
    present.find(|(_, value)| !value.is_empty())
}

/// Returns whether the Service asks for a specific address.
pub(crate) fn requests_address(service: &Service) -> bool {
    !network::requested_address(service).is_empty() || first_annotation(service, ADDRESS_ANNOTATIONS).is_some()
}

/// Returns a value that is equal for Services that may share an address.
pub(crate) fn sharing_key(service: &Service) -> Option<Value> {
    let (name, key) = first_annotation(service, SHARING_ANNOTATIONS)?;
    if CILIUM_KEYS.contains(&name) && first_annotation(service, CROSS_NAMESPACE_ANNOTATIONS).is_none() {
        // No annotation of another namespace yields this list.
        return Some(json!([text(&service.metadata.namespace), key]));
    }
    Some(key.into())
}

/// Returns `spec.loadBalancerIP`, unless it is empty or belongs to the Service's other family.
pub(crate) fn requested_by_spec(service: &Service, family: IpFamily) -> Option<&str> {
    let field = network::requested_address(service);
    if field.is_empty() || is_for_other_family(service, family, field) { None } else { Some(field) }
}

fn is_for_other_family(service: &Service, family: IpFamily, address: &str) -> bool {
    network::address_family(address)
        .is_some_and(|other| other != family && network::service_families(service).contains(&other))
}

/// Returns the address of the pool that a Service requests in one family, by its spec or by an annotation.
///
/// # Errors
/// Fails if the request is malformed, contradictory or outside the pool.
pub(crate) fn requested_address<'p>(
    service: &Service,
    family: IpFamily,
    pool: &'p IpRanges,
) -> Result<Option<IpAddr>, RequestError<'p>> {
    let annotated = requested_by_annotation(service, family, pool)?;
    let Some(field) = requested_by_spec(service, family) else { return Ok(annotated.map(|(_, address)| address)) };
    let address = field.parse::<IpAddr>().ok();
    if let Some((name, other)) = annotated
        && address != Some(other)
    {
        return Err(RequestError::Ambiguous(name));
    }

    match address {
        Some(address) if IpFamily::of(address) != family => Err(RequestError::WrongFamily(address)),
        Some(address) if pool.contains(field) => Ok(Some(address)),
        _ => Err(RequestError::OutsidePool(field.into(), pool)),
    }
}

/// Returns the annotation's name and its address in one family. The list may have an address of a family that the
/// Service lacks, as manifests for dual-stack clusters do.
fn requested_by_annotation<'p>(
    service: &Service,
    family: IpFamily,
    pool: &'p IpRanges,
) -> Result<Option<(&'static str, IpAddr)>, RequestError<'p>> {
    let Some((name, list)) = first_annotation(service, ADDRESS_ANNOTATIONS) else { return Ok(None) };
    // Calico's list is JSON.
    let is_padding = |character: char| character.is_whitespace() || matches!(character, '[' | ']' | '"');
    let all = || list.split(',').map(|address| address.trim_matches(is_padding));
    let own = all().filter(|address| network::address_family(address).is_none_or(|other| other == family));
    match Vec::from_iter(own)[..] {
        [] if all().any(|address| is_for_other_family(service, family, address)) => Ok(None),
        [address] if pool.contains(address) => Ok(address.parse().ok().map(|address| (name, address))),
        _ => Err(RequestError::Annotation(name, family, pool)),
    }
}
