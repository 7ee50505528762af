//! Validation of Services.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{is_externally_accessible, needs_health_check};
use crate::kinds::validation::address;
use crate::{FieldErrors, JsonFieldPathAndValue, names};

const TYPES: &[&str] = &["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"];
const DISTRIBUTIONS: &[&str] = &["PreferClose", "PreferSameZone", "PreferSameNode"];
/// Legacy annotation that is used if `spec.loadBalancerSourceRanges` is empty.
const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
const MAX_AFFINITY_TIMEOUT_SECONDS: i64 = 86_400;

pub(super) fn validate(
    new: &JsonFieldPathAndValue<'_>,
    old: Option<&JsonFieldPathAndValue<'_>>,
    errors: &mut FieldErrors,
) {
    let spec = new.field("spec");
    let kind = spec.field("type");
    let cluster_ip = spec.field("clusterIP");
    let ports = spec.field("ports");
    let external = kind.text() == "ExternalName";
    if ports.is_empty() && !external && cluster_ip.text() != "None" {
        errors.push(ports.required(""));
    }
    if external {
        validate_external_name(&spec, errors);
    } else if !cluster_ip.is_empty() && cluster_ip.text() != "None" {
        validate_ipv4(&spec.fields(&["clusterIPs"]).items().next().unwrap_or(cluster_ip.clone()), errors);
    }
    if matches!(kind.text(), "NodePort" | "LoadBalancer") && cluster_ip.text() == "None" {
        errors.push(
            spec.field("clusterIPs")
                .items()
                .next()
                .unwrap_or(cluster_ip.clone())
                .invalid(format!("may not be set to 'None' for {} services", kind.text())),
        );
    }
    validate_ports(&ports, kind.text(), errors);
    names::check_labels(&spec.field("selector"), errors);
    kind.one_of(TYPES, true, errors);
    validate_policies(&spec, errors);
    validate_external_traffic(new, old, errors);
    validate_load_balancer(new, old, errors);
    if let Some(old) = old {
        let old = old.field("spec");
        let before = old.field("clusterIP");
        let keeps = old.field("type").text() != "ExternalName" && !external;
        if keeps && !before.is_empty() && before.value != cluster_ip.value {
            let at = spec.field("clusterIPs").items().next().unwrap_or(cluster_ip);
            errors.push(at.invalid("may not change once set"));
        }
    }
}

fn validate_external_name(spec: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    let name = spec.field("externalName");
    if name.is_empty() {
        errors.push(name.required(""));
    } else {
        let text = name.text().strip_suffix('.').unwrap_or(name.text());
        errors.extend(names::subdomain(text).into_iter().map(|message| name.invalid(message)));
    }
    if !spec.field("clusterIP").is_empty() {
        errors.push(spec.field("clusterIPs").forbidden("may not be set for ExternalName services"));
    }
    let families = ["ipFamilies", "ipFamilyPolicy"].map(|field| spec.field(field));
    errors.extend(
        families.iter().filter(|at| !at.is_empty()).map(|at| at.forbidden("may not be set for ExternalName services")),
    );
}

fn validate_ipv4(at: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    if at.text().parse::<std::net::Ipv4Addr>().is_err() {
        errors.push(at.invalid("must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)"));
    }
}

fn validate_ports(ports: &JsonFieldPathAndValue<'_>, kind: &str, errors: &mut FieldErrors) {
    let mut seen_names = BTreeSet::new();
    let mut seen = BTreeSet::new();
    let mut node_ports = BTreeSet::new();
    for port in ports.items() {
        let name = port.field("name");
        if name.is_empty() && ports.len() > 1 {
            errors.push(name.required(""));
        } else if !name.is_empty() {
            errors.extend(names::label(name.text()).into_iter().map(|message| name.invalid(message)));
            if !seen_names.insert(name.text()) {
                errors.push(name.duplicate(name.text()));
            }
        }
        let number = port.field("port");
        errors.extend(
            names::port(number.int().unwrap_or(0))
                .into_iter()
                .map(|m| number.invalid_value(number.int().unwrap_or(0), m)),
        );
        let protocol = port.field("protocol");
        protocol.one_of(&["SCTP", "TCP", "UDP"], true, errors);
        validate_target_port(&port.field("targetPort"), errors);
        let application = port.field("appProtocol");
        if application.is_set() {
            errors.extend(
                names::qualified_name(application.text()).into_iter().map(|message| application.invalid(message)),
            );
        }
        let key = (number.int().unwrap_or(0), protocol.text());
        if !seen.insert(key) {
            errors.push(port.duplicate(json!({"port": key.0, "protocol": key.1})));
        }
        let node_port = port.field("nodePort");
        match node_port.int() {
            None | Some(0) => {}
            Some(_) if !matches!(kind, "NodePort" | "LoadBalancer") => {
                errors.push(node_port.forbidden(format!("may not be used when `type` is '{kind}'")));
            }
            Some(number) => {
                if !node_ports.insert((number, protocol.text())) {
                    errors.push(node_port.duplicate(number));
                }
            }
        }
    }
}

fn validate_target_port(at: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    let messages = match at.value {
        Value::String(name) => names::port_name(name),
        value => names::port(value.as_i64().unwrap_or(0)),
    };
    errors.extend(messages.into_iter().map(|message| at.invalid(message)));
}

fn validate_policies(spec: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    spec.field("sessionAffinity").one_of(&["ClientIP", "None"], true, errors);
    spec.field("internalTrafficPolicy").one_of(&["Cluster", "Local"], false, errors);
    spec.field("trafficDistribution").one_of(DISTRIBUTIONS, false, errors);
    let timeout = spec.fields(&["sessionAffinityConfig", "clientIP", "timeoutSeconds"]);
    if timeout.int().is_some_and(|n| !(1..=MAX_AFFINITY_TIMEOUT_SECONDS).contains(&n)) {
        errors.push(timeout.invalid(format!("must be greater than 0 and less than {MAX_AFFINITY_TIMEOUT_SECONDS}")));
    }
    // Only IPv4 is supported.
    for family in spec.field("ipFamilies").items() {
        family.one_of(&["IPv4"], true, errors);
    }
    spec.field("ipFamilyPolicy").one_of(&["SingleStack", "PreferDualStack"], false, errors);
}

/// Validates `externalIPs`, `externalTrafficPolicy` and `healthCheckNodePort`.
fn validate_external_traffic(
    service: &JsonFieldPathAndValue<'_>,
    old: Option<&JsonFieldPathAndValue<'_>>,
    errors: &mut FieldErrors,
) {
    let spec = service.field("spec");
    let known = old.into_iter().flat_map(|old| old.fields(&["spec", "externalIPs"]).items());
    let known: BTreeSet<&str> = known.map(|ip| ip.text()).collect();
    for ip in spec.field("externalIPs").items() {
        // Addresses that the old object already had are not validated again.
        if !known.contains(ip.text()) {
            address::validate_endpoint_ip(&ip, errors);
        }
    }
    let policy = spec.field("externalTrafficPolicy");
    if is_externally_accessible(service.value) {
        policy.one_of(&["Cluster", "Local"], true, errors);
    } else if !policy.is_empty() {
        errors.push(policy.invalid("may only be set for externally-accessible services"));
    }
    let port = spec.field("healthCheckNodePort");
    let Some(number) = port.int().filter(|number| *number != 0) else { return };
    if !needs_health_check(service.value) {
        errors
            .push(port.invalid("may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'"));
        return;
    }
    errors.extend(names::port(number).into_iter().map(|message| port.invalid(message)));
    let before =
        old.filter(|old| needs_health_check(old.value)).map(|old| old.fields(&["spec", "healthCheckNodePort"]));
    if before.is_some_and(|before| !before.is_empty() && before.value != port.value) {
        errors.push(port.forbidden("field is immutable"));
    }
}

/// Validates the fields that only a Service of type LoadBalancer may set.
fn validate_load_balancer(
    service: &JsonFieldPathAndValue<'_>,
    old: Option<&JsonFieldPathAndValue<'_>>,
    errors: &mut FieldErrors,
) {
    const LOAD_BALANCER_ONLY_MESSAGE: &str = "may only be used when `type` is 'LoadBalancer'";
    let spec = service.field("spec");
    let is_load_balancer =
        |service: &JsonFieldPathAndValue<'_>| service.fields(&["spec", "type"]).text() == "LoadBalancer";
    let (class, ranges) = (spec.field("loadBalancerClass"), source_ranges(service));
    if is_load_balancer(service) {
        if class.is_set() {
            errors.extend(names::qualified_name(class.text()).into_iter().map(|message| class.invalid(message)));
        }
        if old
            .is_some_and(|old| is_load_balancer(old) && old.fields(&["spec", "loadBalancerClass"]).value != class.value)
        {
            errors.push(class.invalid("may not change once set"));
        }
    } else {
        let all = [&ranges, &spec.field("allocateLoadBalancerNodePorts"), &class];
        errors.extend(all.into_iter().filter(|at| at.is_set()).map(|at| at.forbidden(LOAD_BALANCER_ONLY_MESSAGE)));
    }
    let known: Vec<JsonFieldPathAndValue<'_>> = old.map(source_ranges).into_iter().collect();
    let known: BTreeSet<&str> = known.iter().flat_map(cidrs).map(|(_, network)| network).collect();
    for (path, network) in cidrs(&ranges) {
        address::validate_cidr(&JsonFieldPathAndValue::new(path, &network.into()), &known, errors);
    }
}

/// Returns the field or annotation that holds the load balancer's source ranges. The path is capitalized as in
/// Kubernetes' errors.
fn source_ranges<'a>(service: &JsonFieldPathAndValue<'a>) -> JsonFieldPathAndValue<'a> {
    let ranges = service.fields(&["spec", "loadBalancerSourceRanges"]);
    if ranges.is_empty() {
        service.fields(&["metadata", "annotations"]).key(SOURCE_RANGES_ANNOTATION)
    } else {
        JsonFieldPathAndValue::new("spec.LoadBalancerSourceRanges", ranges.value)
    }
}

/// Returns the trimmed CIDRs in a list or comma-separated annotation, each with its field path.
fn cidrs<'a>(ranges: &JsonFieldPathAndValue<'a>) -> Vec<(String, &'a str)> {
    let listed = ranges.items().map(|network| (network.path.clone(), network.text().trim()));
    let written = ranges.text().split(',').map(|network| (ranges.path.clone(), network.trim()));
    listed.chain(written.filter(|_| !ranges.text().trim().is_empty())).collect()
}
