//! Warns about a Service of type LoadBalancer that will not get the address that it asks for, and about the parts of
//! it that only another load balancer would read.

use k8s_openapi::api::core::v1::Service;
use objects::meta;
use objects::typed::{TypedJson as _, text};
use state::resource::SERVICES;

use super::AdmissionRequest;
use crate::Settings;
use crate::network::address_request::{
    self, ADDRESS_ANNOTATIONS, CROSS_NAMESPACE_ANNOTATIONS, SHARING_ANNOTATIONS, first_annotation,
};
use crate::network::{self, load_balancer};
use crate::object::{json, resource_of};

/// The prefixes of the annotations of other load balancers.
const FOREIGN_PREFIXES: [&str; 9] = [
    "metallb.io/",
    "metallb.universe.tf/",
    "lbipam.cilium.io/",
    "service.cilium.io/",
    "io.cilium/",
    "kube-vip.io/",
    "purelb.io/",
    "projectcalico.org/",
    "eip.openelb.kubesphere.io/",
];
/// The prefixes of the classes of the load balancers that hactl replaces.
const REPLACED_CLASSES: [&str; 2] = ["io.cilium/", "kube-vip.io/"];
/// Maximum number of warnings about one Service.
const MAX_WARNINGS: usize = 16;
/// Maximum length of a warning, in bytes.
const MAX_WARNING_BYTES: usize = 512;

/// Returns the warnings about a written Service.
pub(super) fn warnings(request: &AdmissionRequest<'_>) -> Vec<String> {
    let object = &*request.object;
    if resource_of(request.kind) != SERVICES || json::text(object, "spec.type") != "LoadBalancer" {
        return Vec::new();
    }
    // Validation rejects a Service that cannot be decoded.
    let Ok(service) = Service::from_json(object) else { return Vec::new() };

    // kubectl prints equal warnings only once.
    let subject = format!("{}/{}", meta::namespace(object), meta::name(object));
    let messages = check(&service, request.settings).into_iter().take(MAX_WARNINGS);
    messages.map(|message| problem::truncate(format!("{subject}: {message}"), MAX_WARNING_BYTES)).collect()
}

fn check(service: &Service, settings: &Settings) -> Vec<String> {
    let class = service.spec.as_ref().map_or("", |spec| text(&spec.load_balancer_class));
    if REPLACED_CLASSES.iter().any(|prefix| class.starts_with(prefix)) {
        return vec![format!("hactl gives no address to the class {class}: remove spec.loadBalancerClass")];
    }
    if !network::uses_builtin_load_balancer(service) {
        return Vec::new();
    }
    if settings.cloud.is_some() {
        return unused_annotations(service, &[]);
    }
    if load_balancer::is_foreign(service) {
        return Vec::new();
    }

    let mut messages = unmet_requests(service, settings);
    if let Some((name, namespaces)) = first_annotation(service, CROSS_NAMESPACE_ANNOTATIONS)
        && namespaces != "*"
    {
        messages.push(format!("annotation {name} counts as \"*\": any namespace with the key can share the address"));
    }
    let used = [ADDRESS_ANNOTATIONS, SHARING_ANNOTATIONS, CROSS_NAMESPACE_ANNOTATIONS];
    messages.extend(unused_annotations(service, &used));
    messages
}

fn unmet_requests(service: &Service, settings: &Settings) -> Vec<String> {
    let pool = &settings.network.load_balancer_pool;
    if pool.is_empty() && address_request::requests_address(service) {
        let source = first_annotation(service, ADDRESS_ANNOTATIONS).map_or("spec.loadBalancerIP", |(name, _)| name);
        return vec![format!("{source} needs the setting load-balancer-pool, which is empty")];
    }

    let mut messages = Vec::new();
    for family in network::service_families(service) {
        if let Err(error) = address_request::requested_address(service, family, pool) {
            messages.push(error.to_string());
        }
    }
    // Both families may fail alike.
    messages.dedup();
    messages
}

/// Returns a warning for each annotation of another load balancer, unless its value is the one in effect. Each of
/// `used` lists the names of one annotation that hactl reads.
fn unused_annotations(service: &Service, used: &[&[&'static str]]) -> Vec<String> {
    let mut messages = Vec::new();
    for (name, value) in service.metadata.annotations.iter().flatten() {
        if value.is_empty() || !FOREIGN_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
            continue;
        }
        let synonyms = used.iter().find(|names| names.contains(&name.as_str()));
        match synonyms.and_then(|names| first_annotation(service, names)) {
            Some((_, in_effect)) if in_effect == value => {}
            Some((first, _)) => messages.push(format!("annotation {name} has no effect: {first} takes precedence")),
            None => messages.push(format!("annotation {name} has no effect: hactl does not use it")),
        }
    }
    messages
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::harness::with;

    fn messages(annotations: Value, spec: Value, settings: &Settings) -> String {
        let service = json!({"metadata": {"annotations": annotations}, "spec": spec});
        let service = with(service, "spec.type", json!("LoadBalancer"));
        check(&Service::from_json(&service).expect("a Service"), settings).join("; ")
    }

    #[test]
    fn what_another_load_balancer_would_read_works_or_gets_a_warning() {
        const IPS: &str = "lbipam.cilium.io/ips";
        const METALLB: &str = "metallb.io/loadBalancerIPs";
        const CROSS: &str = "lbipam.cilium.io/sharing-cross-namespace";
        let mut settings = Settings::default();
        settings.network.load_balancer_pool = "192.0.2.10-12".parse().expect("a pool");
        for (annotations, spec, expected) in [
            (json!({IPS: "192.0.2.10", METALLB: "192.0.2.10", CROSS: "*", "example.com/a": "b"}), json!({}), ""),
            (json!({IPS: "192.0.2.99"}), json!({}), "lbipam.cilium.io/ips must have exactly one IPv4 address"),
            (json!({IPS: "192.0.2.10"}), json!({"loadBalancerIP": "192.0.2.11"}), "differs from spec.loadBalancerIP"),
            (json!({}), json!({"loadBalancerIP": "192.0.2.99"}), "is not in load-balancer-pool"),
            (json!({IPS: "192.0.2.10", METALLB: "192.0.2.11"}), json!({}), "loadBalancerIPs takes precedence"),
            (json!({CROSS: "a,b"}), json!({}), "any namespace with the key"),
            (json!({"metallb.io/address-pool": "a"}), json!({}), "metallb.io/address-pool has no effect"),
            (json!({"metallb.io/address-pool": "a"}), json!({"loadBalancerClass": "example.com/own"}), ""),
            (json!({}), json!({"loadBalancerClass": "io.cilium/l2-announcer"}), "remove spec.loadBalancerClass"),
        ] {
            let found = messages(annotations, spec, &settings);
            assert!(found.contains(expected), "{found:?} lacks {expected:?}");
            assert_eq!(found.is_empty(), expected.is_empty(), "{found}");
        }

        let without_pool = messages(json!({IPS: "192.0.2.10"}), json!({}), &Settings::default());
        assert_eq!(without_pool, "lbipam.cilium.io/ips needs the setting load-balancer-pool, which is empty");
        settings.cloud = Some(Default::default());
        assert!(messages(json!({IPS: "192.0.2.10"}), json!({}), &settings).contains("has no effect"));
    }
}
