//! Validation of Services.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{TOPOLOGY_HINTS_ANNOTATION, TOPOLOGY_MODE_ANNOTATION, is_externally_accessible, needs_health_check};
use crate::kinds::validation::{address, status};
use crate::{FieldErrors, FieldRef, meta, names};

const TYPES: &[&str] = &["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"];
const DISTRIBUTIONS: &[&str] = &["PreferClose", "PreferSameZone", "PreferSameNode"];
/// Legacy annotation that is used if `spec.loadBalancerSourceRanges` is empty.
const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
const MAX_AFFINITY_TIMEOUT_SECONDS: i64 = 86_400;

pub(super) fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    status::ratchet(new, old, errors, validate_topology_annotations);
    let spec = new.field("spec");
    let kind = spec.field("type");
    let ports = spec.field("ports");
    let ips = cluster_ips(new.value);
    let is_external = kind.text() == "ExternalName";
    let is_headless = ips == ["None"];
    let first_ip = FieldRef::new("spec.clusterIPs[0]", spec.field("clusterIPs").value);
    if let Some(old) = old.filter(|old| !is_external && old.fields(&["spec", "type"]).text() != "ExternalName") {
        validate_address_update(new, old, errors);
    }
    if ports.is_empty() && !is_external && !is_headless {
        errors.push(ports.required(""));
    }
    if is_external {
        validate_external_name(&spec, errors);
    } else if is_headless && matches!(kind.text(), "NodePort" | "LoadBalancer") {
        errors.push(first_ip.invalid_value("None", format!("may not be set to 'None' for {} services", kind.text())));
    }
    validate_ports(&ports, kind.text(), errors);
    names::check_labels(&spec.field("selector"), errors);
    if !is_external {
        validate_cluster_ips(new.value, errors);
    }
    kind.one_of(TYPES, true, errors);
    validate_policies(&spec, errors);
    validate_external_traffic(new, old, errors);
    validate_load_balancer(new, old, errors);
}

/// Validates that an update of `clusterIPs` or `ipFamilies` at most adds or removes the secondary entry. Upstream:
/// `validateUpgradeDowngradeClusterIPs` and `validateUpgradeDowngradeIPFamilies`.
fn validate_address_update(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    let changed = |path: &str, shown: &str| {
        let list = new.fields(&["spec", shown]);
        FieldRef::new(path, list.value).invalid("may not change once set")
    };
    let ips = cluster_ips(new.value);
    let old_ips = cluster_ips(old.value);
    for (index, before) in old_ips.iter().enumerate().take(ips.len().max(1)) {
        if ips.get(index) != Some(before) {
            errors.push(changed(&format!("spec.clusterIPs[{index}]"), "clusterIPs"));
        }
    }

    // A headless Service holds no address, so its families may change.
    let is_headless = ips == ["None"] || old_ips == ["None"];
    let families = meta::list(new.value, &["spec", "ipFamilies"]);
    let old_families = meta::list(old.value, &["spec", "ipFamilies"]);
    if !is_headless && !old_families.is_empty() && families.first() != old_families.first() {
        // Kubernetes prints the cluster IPs if the number of families changes too.
        let shown = if families.len() == old_families.len() { "ipFamilies" } else { "clusterIPs" };
        errors.push(changed("spec.ipFamilies[0]", shown));
    }
}

/// Validates the status of a Service. Upstream: `ValidateLoadBalancerStatus`.
pub(super) fn validate_status(service: &FieldRef<'_>, errors: &mut FieldErrors) {
    let all = service.fields(&["status", "loadBalancer", "ingress"]);
    if !all.is_empty() && service.fields(&["spec", "type"]).text() != "LoadBalancer" {
        return errors.push(all.forbidden("may only be used when `spec.type` is 'LoadBalancer'"));
    }
    for ingress in all.items() {
        let mode = ingress.field("ipMode");
        if mode.is_set() && ingress.field("ip").is_empty() {
            errors.push(mode.forbidden("may not be specified when `ip` is not set"));
        } else if mode.is_set() {
            mode.supported(&["Proxy", "VIP"], errors);
        }
        status::validate_load_balancer_address(&ingress, errors);
    }
}

fn validate_topology_annotations(service: &FieldRef<'_>, errors: &mut FieldErrors) {
    let annotations = service.fields(&["metadata", "annotations"]);
    let mode = annotations.key(TOPOLOGY_MODE_ANNOTATION);
    let hints = annotations.key(TOPOLOGY_HINTS_ANNOTATION);
    if mode.is_set() && hints.is_set() && mode.value != hints.value {
        errors
            .push(mode.invalid(format!("must match annotations[{TOPOLOGY_HINTS_ANNOTATION}] when both are specified")));
    }
}

/// Returns `spec.clusterIPs`, or `spec.clusterIP` if admission has not filled in that list yet.
pub(super) fn cluster_ips(service: &Value) -> Vec<&str> {
    match (meta::list(service, &["spec", "clusterIPs"]), meta::text(service, &["spec", "clusterIP"])) {
        ([], "") => Vec::new(),
        ([], ip) => vec![ip],
        (listed, _) => listed.iter().map(|ip| ip.as_str().unwrap_or("")).collect(),
    }
}

/// Validates that `clusterIP`, `clusterIPs`, `ipFamilies` and `ipFamilyPolicy` of a Service are well formed and agree.
/// Admission checks which families the cluster has. Upstream: `ValidateServiceClusterIPsRelatedFields`.
pub fn validate_cluster_ips(service: &Value, errors: &mut FieldErrors) {
    let spec = FieldRef::root(service).field("spec");
    let [list, families, policy] = ["clusterIPs", "ipFamilies", "ipFamilyPolicy"].map(|name| spec.field(name));
    let ips = cluster_ips(service);
    match (spec.field("clusterIP").text(), ips.first()) {
        ("", Some(_)) => errors.push(list.invalid("must be empty when `clusterIP` is not specified")),
        (ip, Some(first)) if ip != *first => errors.push(list.invalid("first value must match `clusterIP`")),
        _ => {}
    }
    let mut seen = BTreeSet::new();
    for family in families.items() {
        family.supported(&["IPv4", "IPv6"], errors);
        if !seen.insert(family.text()) {
            errors.push(family.duplicate(family.text()));
        }
    }
    if policy.is_set() {
        policy.supported(&["PreferDualStack", "RequireDualStack", "SingleStack"], errors);
    }
    let item = |index: usize| FieldRef::new(format!("{}[{index}]", list.path), list.value);
    let is_headless = ips.first() == Some(&"None");
    if is_headless && ips.len() > 1 {
        errors.push(list.invalid("'None' must be the first and only value"));
    }
    let mut are_addresses = !is_headless;
    for (index, ip) in ips.iter().enumerate().skip(usize::from(is_headless)) {
        if let Some(message) = address::ip_problem(ip) {
            errors.push(item(index).invalid_value(*ip, message));
            are_addresses = false;
        }
    }
    if ips.len() > 2 {
        errors.push(list.invalid("may only hold up to 2 values"));
    }
    if !are_addresses {
        return;
    }
    let family_of = |ip: &str| if ip.contains(':') { "IPv6" } else { "IPv4" };
    if ips.len() > 1 && ips.windows(2).all(|pair| family_of(pair[0]) == family_of(pair[1])) {
        errors.push(list.invalid("may specify no more than one IP for each IP family"));
    }
    for (index, (ip, family)) in ips.iter().zip(families.items().map(|family| family.text())).enumerate() {
        if matches!(family, "IPv4" | "IPv6") && family != family_of(ip) {
            let message = format!("expected an {family} value as indicated by `ipFamilies[{index}]`");
            errors.push(item(index).invalid_value(*ip, message));
        }
    }
}

fn validate_external_name(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    for field in ["clusterIPs", "ipFamilies", "ipFamilyPolicy"] {
        let at = spec.field(field);
        if !at.is_empty() || at.value.is_string() || (field == "clusterIPs" && !spec.field("clusterIP").is_empty()) {
            errors.push(at.forbidden("may not be set for ExternalName services"));
        }
    }
    let name = spec.field("externalName");
    match name.text().strip_suffix('.').unwrap_or(name.text()) {
        "" => errors.push(name.required("")),
        text => errors.extend(names::subdomain(text).into_iter().map(|message| name.invalid_value(text, message))),
    }
}

fn validate_ports(ports: &FieldRef<'_>, kind: &str, errors: &mut FieldErrors) {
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
        number.port(errors);
        let protocol = port.field("protocol");
        protocol.one_of(&["SCTP", "TCP", "UDP"], true, errors);
        validate_target_port(&port.field("targetPort"), errors);
        let application = port.field("appProtocol");
        if application.is_set() {
            application.check(names::qualified_name, errors);
        }
        let key = (number.int().unwrap_or(0), protocol.text());
        if !seen.insert(key) {
            errors.push(port.duplicate(json!({"port": key.0, "protocol": key.1})));
        }
        let node_port = port.field("nodePort");
        let Some(number) = node_port.int().filter(|number| *number != 0) else { continue };
        if kind == "ClusterIP" {
            errors.push(node_port.forbidden("may not be used when `type` is 'ClusterIP'"));
        }
        if !node_ports.insert((number, protocol.text())) {
            errors.push(node_port.duplicate(number));
        }
    }
}

fn validate_target_port(at: &FieldRef<'_>, errors: &mut FieldErrors) {
    let messages = match at.value {
        Value::String(name) => names::port_name(name),
        value => names::port(value.as_i64().unwrap_or(0)),
    };
    errors.extend(messages.into_iter().map(|message| at.invalid(message)));
}

fn validate_policies(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    spec.field("sessionAffinity").one_of(&["ClientIP", "None"], true, errors);
    let timeout = spec.fields(&["sessionAffinityConfig", "clientIP", "timeoutSeconds"]);
    if spec.field("sessionAffinity").text() == "ClientIP"
        && timeout.int().is_some_and(|n| !(1..=MAX_AFFINITY_TIMEOUT_SECONDS).contains(&n))
    {
        errors.push(timeout.invalid(format!("must be greater than 0 and less than {MAX_AFFINITY_TIMEOUT_SECONDS}")));
    }
    for (field, supported) in
        [("internalTrafficPolicy", &["Cluster", "Local"][..]), ("trafficDistribution", DISTRIBUTIONS)]
    {
        if spec.field(field).is_set() {
            spec.field(field).supported(supported, errors);
        }
    }
}

/// Validates `externalIPs`, `externalTrafficPolicy` and `healthCheckNodePort`.
fn validate_external_traffic(service: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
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
fn validate_load_balancer(service: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    const LOAD_BALANCER_ONLY_MESSAGE: &str = "may only be used when `type` is 'LoadBalancer'";
    let spec = service.field("spec");
    let is_load_balancer = |service: &FieldRef<'_>| service.fields(&["spec", "type"]).text() == "LoadBalancer";
    let class = spec.field("loadBalancerClass");
    let ranges = source_ranges(service);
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
    let known: Vec<FieldRef<'_>> = old.map(source_ranges).into_iter().collect();
    let known: BTreeSet<&str> = known.iter().flat_map(cidrs).map(|(_, network)| network).collect();
    for (path, network) in cidrs(&ranges) {
        address::validate_cidr(&FieldRef::new(path, &network.into()), &known, errors);
    }
}

/// Returns the field or annotation that holds the load balancer's source ranges. The path is capitalized as in
/// Kubernetes' errors.
fn source_ranges<'a>(service: &FieldRef<'a>) -> FieldRef<'a> {
    let ranges = service.fields(&["spec", "loadBalancerSourceRanges"]);
    if ranges.is_empty() {
        service.fields(&["metadata", "annotations"]).key(SOURCE_RANGES_ANNOTATION)
    } else {
        FieldRef::new("spec.LoadBalancerSourceRanges", ranges.value)
    }
}

/// Returns the trimmed CIDRs in a list or comma-separated annotation, each with its field path.
fn cidrs<'a>(ranges: &FieldRef<'a>) -> Vec<(String, &'a str)> {
    let listed = ranges.items().map(|network| (network.path.clone(), network.text().trim()));
    let written = ranges.text().split(',').map(|network| (ranges.path.clone(), network.trim()));
    listed.chain(written.filter(|_| !ranges.text().trim().is_empty())).collect()
}
