//! Service admission: allocates cluster IPs and node ports that are free in the allocation index, and restricts
//! external IPs.
//!
//! The search starts at a random position, so two masters rarely pick the same value. If they do, the state machine
//! accepts one write and the other is admitted again. The lowest part of each range is used last, because users pick
//! static values there.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use objects::{FieldError, FieldErrorType, FieldErrors, meta};
use serde_json::{Value, json};
use state::State;

use super::{AdmissionError, AdmissionRequest};
use crate::object::record;

const FIRST_NODE_PORT: u16 = 30_000;
const NODE_PORT_COUNT: u32 = 2768;

pub(super) fn allocate(request: &mut AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    carry_over(request);
    // A spec that an earlier version accepted must stay writable.
    if request.old.is_some_and(|old| old["spec"] == request.object["spec"]) {
        return Ok(());
    }
    if service_type(request.object) != "ExternalName" {
        set_ip_families(request.object, request.old)?;
    }
    let service_key = record::key(request.kind, meta::namespace(request.object), meta::name(request.object));
    let taken = |allocation: &str| state.allocation_holder(allocation).is_some_and(|holder| *holder != service_key);
    allocate_cluster_ip(request, &taken)?;
    allocate_node_ports(request, &taken)
}

/// Validates `spec.externalIPs`. A Service can intercept all cluster traffic to such an address (CVE-2020-8554), so the
/// operator configures which ones are allowed. A port of an allowed address belongs to one namespace, and addresses
/// that hactl assigns are reserved.
pub(super) fn validate_external_ips(request: &AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let service = &*request.object;
    let network = &request.settings.network;
    let addresses = external_addresses(service);
    let ports = port_numbers(service);
    let (old_addresses, old_ports) =
        request.old.map(|old| (external_addresses(old), port_numbers(old))).unwrap_or_default();
    if addresses.is_empty() || (addresses.is_subset(&old_addresses) && ports.is_subset(&old_ports)) {
        return Ok(());
    }
    let reject_first = |is_rejected: &dyn Fn(&str) -> bool, reason: &str| {
        let mut all = meta::list(service, &["spec", "externalIPs"]).iter().enumerate();
        let found = all.find(|(_, value)| is_rejected(value.as_str().unwrap_or("")));
        found.map_or(Ok(()), |(i, value)| Err(invalid(&format!("spec.externalIPs[{i}]"), value.clone(), reason)))
    };
    // These come first, so that an address which is not allowed causes no search of all Services.
    reject_first(
        &|address| !old_addresses.contains(address) && !network.external_ips.contains(address),
        "is not among the addresses that the masters' setting external-ips allows",
    )?;
    let is_virtual = |address: &str| network.virtual_ip.is_some_and(|ip| ip.to_string() == address);
    reject_first(
        &|address| {
            !old_addresses.contains(address) && (is_virtual(address) || network.load_balancer_pool.contains(address))
        },
        "is reserved by the masters' setting load-balancer-pool or virtual-ip",
    )?;
    let new_ports = &ports - &old_ports;
    let mut taken = BTreeSet::new();
    let others = state.list("", "services", None).filter(|(key, _)| key.namespace != meta::namespace(service));
    for (_, other) in others {
        if !std::str::from_utf8(&other.body).is_ok_and(|body| body.contains("\"externalIPs\":")) {
            continue;
        }
        let Ok(other) = record::parse(other) else {
            // An unreadable Service may use any port of the addresses that it mentions.
            let body = String::from_utf8_lossy(&other.body);
            let mentioned = body.split('"').filter(|text| text.parse::<std::net::IpAddr>().is_ok());
            taken.extend(
                mentioned
                    .filter(|address| !new_ports.is_empty() || !old_addresses.contains(*address))
                    .map(str::to_owned),
            );
            continue;
        };
        let theirs = port_numbers(&other);
        let shares_any = !theirs.is_disjoint(&ports);
        let shares_new = !theirs.is_disjoint(&new_ports);
        let collides = |address: &&str| if old_addresses.contains(address) { shares_new } else { shares_any };
        taken.extend(external_addresses(&other).into_iter().filter(collides).map(str::to_owned));
    }
    reject_first(&|address| taken.contains(address), "is used with the same port by a Service of another namespace")
}

fn external_addresses(service: &Value) -> BTreeSet<&str> {
    meta::list(service, &["spec", "externalIPs"]).iter().filter_map(Value::as_str).collect()
}

fn port_numbers(service: &Value) -> BTreeSet<(&str, i64)> {
    let ports = meta::list(service, &["spec", "ports"]).iter();
    ports.filter_map(|port| Some((protocol(port), meta::int(port, &["port"])?))).collect()
}

fn service_type(service: &Value) -> &str {
    match meta::text(service, &["spec", "type"]) {
        "" => "ClusterIP",
        kind => kind,
    }
}

/// Returns whether the Service's type allows node ports.
fn has_node_ports(service: &Value) -> bool {
    matches!(service_type(service), "NodePort" | "LoadBalancer")
}

/// Returns whether node ports are allocated for ports that specify none.
fn wants_node_ports(service: &Value) -> bool {
    match service_type(service) {
        "NodePort" => true,
        "LoadBalancer" => {
            meta::at(service, &["spec", "allocateLoadBalancerNodePorts"]).and_then(Value::as_bool).unwrap_or(true)
        }
        _ => false,
    }
}

/// Keeps the allocated values that an update omits, releases those that the Service's new type does not use, and
/// derives `clusterIPs` from `clusterIP`. Upstream: `patchAllocatedValues` and `normalizeClusterIPs`.
fn carry_over(request: &mut AdmissionRequest<'_>) {
    let service = &mut *request.object;
    let old = request.old.unwrap_or(&Value::Null);
    let is_same = |service: &Value, field: &str| meta::at(service, &["spec", field]) == meta::at(old, &["spec", field]);
    let had_cluster_ip = request.old.is_some() && service_type(old) != "ExternalName";
    let is_external = service_type(service) == "ExternalName";
    for field in ["clusterIP", "clusterIPs"] {
        if had_cluster_ip && !is_external && meta::at(service, &["spec", field]).is_none_or(meta::is_empty) {
            meta::copy(service, old, &["spec", field]);
        }
    }
    // A client that knows only `clusterIP` leaves `clusterIPs` out or unchanged.
    if meta::list(service, &["spec", "clusterIPs"]).is_empty()
        || (is_same(service, "clusterIPs") && !is_same(service, "clusterIP"))
    {
        match meta::text(service, &["spec", "clusterIP"]).to_owned() {
            ip if ip.is_empty() => drop(meta::remove(service, &["spec", "clusterIPs"])),
            ip => meta::set(service, &["spec", "clusterIPs"], json!([ip])),
        }
    }
    if had_cluster_ip && is_external {
        for fields in [&["clusterIP", "clusterIPs"][..], &["ipFamilies"], &["ipFamilyPolicy"]] {
            if fields.iter().all(|field| is_same(service, field)) {
                fields.iter().for_each(|field| drop(meta::remove(service, &["spec", field])));
            }
        }
    }
    if request.old.is_none() {
        return;
    }
    keep_node_ports(service, old);
    if needs_health_check(service) && needs_health_check(old) && health_check_port(service) == 0 {
        meta::copy(service, old, &["spec", "healthCheckNodePort"]);
    }
}

/// Keeps the node port of each port with an unchanged name, even if its other fields change.
fn keep_node_ports(service: &mut Value, old: &Value) {
    let node_port = |port: &Value| meta::int(port, &["nodePort"]).filter(|number| *number != 0);
    let numbers = |service: &Value| -> BTreeSet<i64> {
        meta::list(service, &["spec", "ports"]).iter().filter_map(node_port).collect()
    };
    let before = numbers(old);
    let now = numbers(service);
    if has_node_ports(old) && !has_node_ports(service) && now.is_subset(&before) {
        for port in ports_mut(service) {
            meta::remove(port, &["nodePort"]);
        }
    }
    if !wants_node_ports(old) || !wants_node_ports(service) {
        return;
    }
    let old_ports = meta::list(old, &["spec", "ports"]).iter();
    let by_name = BTreeMap::from_iter(old_ports.map(|port| (meta::text(port, &["name"]), port)));
    for port in ports_mut(service).iter_mut().filter(|port| node_port(port).is_none()) {
        let same = by_name.get(meta::text(port, &["name"])).copied();
        if let Some(number) = same.and_then(node_port).filter(|number| !now.contains(number)) {
            meta::set(port, &["nodePort"], number.into());
        }
    }
}

/// Returns whether the Service needs a `healthCheckNodePort`, on which load balancers check each node for local
/// endpoints.
fn needs_health_check(service: &Value) -> bool {
    service_type(service) == "LoadBalancer" && meta::text(service, &["spec", "externalTrafficPolicy"]) == "Local"
}

fn health_check_port(service: &Value) -> i64 {
    meta::int(service, &["spec", "healthCheckNodePort"]).unwrap_or(0)
}

fn protocol(port: &Value) -> &str {
    match meta::text(port, &["protocol"]) {
        "" => "TCP",
        protocol => protocol,
    }
}

fn ports_mut(service: &mut Value) -> &mut [Value] {
    match service.pointer_mut("/spec/ports") {
        Some(Value::Array(ports)) => ports,
        _ => &mut [],
    }
}

fn invalid(field: &str, value: impl Into<Value>, message: impl Into<String>) -> AdmissionError {
    AdmissionError::Invalid(vec![field_error(field, value, message)])
}

fn field_error(field: &str, value: impl Into<Value>, message: impl Into<String>) -> FieldError {
    FieldError::new(field, FieldErrorType::Invalid, message).with_value(value.into())
}

/// Validates and defaults `ipFamilies` and `ipFamilyPolicy` for a cluster that has only IPv4. A headless Service
/// without a selector needs no address of the cluster, so it may have any family. Upstream: `initIPFamilies`.
fn set_ip_families(service: &mut Value, old: Option<&Value>) -> Result<(), AdmissionError> {
    const POLICY: &[&str] = &["spec", "ipFamilyPolicy"];
    let allows_any_family = meta::text(service, &["spec", "clusterIP"]) == "None"
        && meta::at(service, &["spec", "selector"]).is_none_or(meta::is_empty);
    let default = if allows_any_family { "RequireDualStack" } else { "SingleStack" };
    meta::set_if_absent(service, POLICY, old.and_then(|old| meta::at(old, POLICY)).cloned().unwrap_or(default.into()));
    let reject =
        |errors: FieldErrors| if errors.is_empty() { Ok(()) } else { Err(AdmissionError::Invalid(errors.into_vec())) };
    let mut errors = FieldErrors::default();
    objects::kinds::validate_cluster_ips(service, &mut errors);
    reject(std::mem::take(&mut errors))?;

    let policy = meta::text(service, POLICY).to_owned();
    let ips = meta::list(service, &["spec", "clusterIPs"]);
    let mut families = meta::list(service, &["spec", "ipFamilies"]).to_vec();
    if policy == "SingleStack" {
        if old.is_some_and(|old| meta::list(old, &["spec", "ipFamilies"]) == families) {
            families.truncate(1);
        }
        for (_, what) in [(ips.len(), "cluster IPs"), (families.len(), "IP families")].iter().filter(|(n, _)| *n == 2) {
            let message = format!("must be 'RequireDualStack' or 'PreferDualStack' when multiple {what} are specified");
            errors.push(field_error("spec.ipFamilyPolicy", policy.as_str(), message));
        }
    } else if families.len() == 1 && old.is_some_and(|old| meta::list(old, &["spec", "ipFamilies"]).len() > 1) {
        let message = "must be 'SingleStack' to release the secondary IP family";
        errors.push(field_error("spec.ipFamilyPolicy", policy.as_str(), message));
    }
    for (i, ip) in ips.iter().enumerate().skip(families.len()) {
        if ip.as_str().is_some_and(|ip| ip.contains(':')) {
            errors.push(field_error(&format!("spec.clusterIPs[{i}]"), ips, "IPv6 is not configured on this cluster"));
        }
    }
    reject(std::mem::take(&mut errors))?;

    if families.is_empty() {
        families.push("IPv4".into());
    }
    if !allows_any_family {
        if policy == "RequireDualStack" {
            let message = "this cluster is not configured for dual-stack services";
            errors.push(field_error("spec.ipFamilyPolicy", policy.as_str(), message));
        }
        if let Some(i) = families.iter().position(|family| family == "IPv6") {
            errors.push(field_error(&format!("spec.ipFamilies[{i}]"), "IPv6", "not configured on this cluster"));
        }
    } else if policy != "SingleStack" && families.len() == 1 {
        let other = if families.contains(&json!("IPv4")) { "IPv6" } else { "IPv4" };
        families.push(other.into());
    }
    meta::set(service, &["spec", "ipFamilies"], families.into());
    reject(errors)
}

fn allocate_cluster_ip(request: &mut AdmissionRequest<'_>, taken: &dyn Fn(&str) -> bool) -> Result<(), AdmissionError> {
    let service = &mut *request.object;
    let cidr = request.settings.service_cidr;
    // Validation rejects a change of the address.
    let has_address = request.old.is_some_and(|old| !meta::text(old, &["spec", "clusterIP"]).is_empty());
    if service_type(service) == "ExternalName" || has_address {
        return Ok(());
    }
    match meta::text(service, &["spec", "clusterIP"]) {
        "" => {
            let full = || invalid("spec.clusterIPs", json!([""]), "failed to allocate a service IP: range is full");
            let ip = free_ip(cidr, request.seed, taken).ok_or_else(full)?;
            meta::set(service, &["spec", "clusterIP"], ip.as_str().into());
            meta::set(service, &["spec", "clusterIPs"], json!([ip]));
            Ok(())
        }
        requested => check_ip(requested, cidr, taken),
    }
}

fn check_ip(requested: &str, cidr: Ipv4Net, taken: &dyn Fn(&str) -> bool) -> Result<(), AdmissionError> {
    let reject = |reason: String| {
        Err(invalid("spec.clusterIPs", json!([requested]), format!("failed to allocate IP {requested}: {reason}")))
    };
    match requested.parse::<Ipv4Addr>() {
        Ok(ip) if !cidr.contains(&ip) || ip == cidr.network() || ip == cidr.broadcast() => {
            reject(format!("the provided IP ({ip}) is not in the valid range. The range of valid IPs is {cidr}"))
        }
        Ok(ip) if taken(&format!("clusterip/{ip}")) => reject("provided IP is already allocated".to_owned()),
        // The only other value that gets here is `None`.
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Returns the size of the lower part of a range, which dynamic allocation uses last so that it stays free for static
/// values.
fn static_band(size: u32) -> u32 {
    (size / 16).clamp(16, 256).min(size / 2)
}

/// Returns the offsets of a range in allocation order: first those above the static band, starting at a position
/// derived from the seed.
fn allocation_order(size: u32, seed: u64) -> impl Iterator<Item = u32> {
    let band = static_band(size);
    let upper = size - band;
    let start = mix_seed(seed);
    let rotate =
        move |n: u32, base: u32| (0..n).map(move |i| base + ((start % u64::from(n.max(1))) as u32 + i) % n.max(1));
    rotate(upper, band).chain(rotate(band, 0))
}

/// Mixes a seed so that adjacent seeds give unrelated numbers (the SplitMix64 finalizer).
fn mix_seed(seed: u64) -> u64 {
    let mut z = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

fn free_ip(cidr: Ipv4Net, seed: u64, taken: &dyn Fn(&str) -> bool) -> Option<String> {
    let first = u32::from(cidr.network()) + 1;
    let size = u32::from(cidr.broadcast()).checked_sub(first).filter(|size| *size > 0)?;
    allocation_order(size, seed)
        .map(|offset| Ipv4Addr::from(first + offset))
        // The first address is reserved for the `kubernetes` Service.
        .filter(|ip| u32::from(*ip) != first)
        .map(|ip| ip.to_string())
        .find(|ip| !taken(&format!("clusterip/{ip}")))
}

fn allocate_node_ports(request: &mut AdmissionRequest<'_>, taken: &dyn Fn(&str) -> bool) -> Result<(), AdmissionError> {
    let service = &mut *request.object;
    if !has_node_ports(service) {
        return Ok(());
    }
    let mut used: BTreeSet<String> = BTreeSet::new();
    let ports = meta::list(service, &["spec", "ports"]).iter().enumerate();
    let requested = ports
        .map(|(i, port)| (format!("spec.ports[{i}].nodePort"), protocol(port), meta::int(port, &["nodePort"])))
        .chain([("spec.healthCheckNodePort".to_owned(), "TCP", Some(health_check_port(service)))]);
    for (field, protocol, number) in requested {
        let Some(number) = number.filter(|number| *number != 0) else { continue };
        let allocation = format!("nodeport/{protocol}/{number}");
        if !(i64::from(FIRST_NODE_PORT)..i64::from(FIRST_NODE_PORT) + i64::from(NODE_PORT_COUNT)).contains(&number) {
            return Err(invalid(
                &field,
                number,
                "provided port is not in the valid range. The range of valid ports is 30000-32767",
            ));
        }
        if taken(&allocation) {
            return Err(invalid(&field, number, "provided port is already allocated"));
        }
        used.insert(allocation);
    }
    let chosen: Vec<Value> = meta::list(service, &["spec", "ports"]).to_vec();
    let mut seed = request.seed;
    let mut free = |protocol: &str, used: &BTreeSet<String>| {
        seed = mix_seed(seed);
        allocation_order(NODE_PORT_COUNT, seed).map(|offset| FIRST_NODE_PORT + offset as u16).find(|port| {
            let allocation = format!("nodeport/{protocol}/{port}");
            !used.contains(&allocation) && !taken(&allocation)
        })
    };
    let full = |field: &str| invalid(field, 0, "failed to allocate a nodePort: range is full");
    let mut assigned: Vec<(i64, u16)> = chosen
        .iter()
        .filter_map(|p| {
            Some((meta::int(p, &["port"])?, u16::try_from(meta::int(p, &["nodePort"])?).ok().filter(|n| *n > 0)?))
        })
        .collect();
    let allocates_node_ports = wants_node_ports(service);
    let mut seen = BTreeSet::new();
    for (i, port) in ports_mut(service).iter_mut().enumerate() {
        if !allocates_node_ports || meta::int(port, &["nodePort"]).is_some_and(|n| n != 0) {
            continue;
        }
        let number = meta::int(port, &["port"]).unwrap_or(0);
        let protocol = protocol(port).to_owned();
        let is_repeated = !seen.insert((number, protocol.clone()));
        // The TCP and UDP entries of one port number share a node port if possible.
        let shared =
            assigned.iter().find(|(other, _)| *other == number).map(|(_, node_port)| *node_port).filter(|node_port| {
                let allocation = format!("nodeport/{protocol}/{node_port}");
                // Validation reports both the repeated port and its node port.
                is_repeated || (!used.contains(&allocation) && !taken(&allocation))
            });
        let node_port =
            shared.or_else(|| free(&protocol, &used)).ok_or_else(|| full(&format!("spec.ports[{i}].nodePort")))?;
        used.insert(format!("nodeport/{protocol}/{node_port}"));
        assigned.push((number, node_port));
        meta::set(port, &["nodePort"], node_port.into());
    }
    if needs_health_check(service) && health_check_port(service) == 0 {
        let port = free("TCP", &used).ok_or_else(|| full("spec.healthCheckNodePort"))?;
        meta::set(service, &["spec", "healthCheckNodePort"], port.into());
    }
    Ok(())
}
