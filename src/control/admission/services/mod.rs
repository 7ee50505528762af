//! Service admission: allocates cluster IPs and node ports that are free in the allocation index, and restricts
//! external IPs.
//!
//! The search starts at a random position, so two masters rarely pick the same value. If they do, the state machine
//! accepts one write and the other is admitted again. The lowest part of each range is used last, because users pick
//! static values there.

mod families;

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use objects::ip::{self, IpFamily};
use objects::{FieldError, FieldErrorType, meta};
use serde_json::{Value, json};
use state::State;
use state::resource::SERVICES;

use super::{AdmissionError, AdmissionRequest};
use crate::network::addresses::may_have_external_ips;
use crate::network::load_balancer::{self, FIRST_NODE_PORT, NODE_PORT_COUNT, Port};
use crate::network::node_addresses;
use crate::object::header::ServiceHeader;
use crate::object::record;

/// Dynamic allocation uses at most this many addresses from the start of a range.
const MAX_DYNAMIC_ADDRESSES: u128 = 1 << 30;

pub(super) fn allocate(request: &mut AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    carry_over(request);
    // A spec that an earlier version accepted must stay writable.
    if request.old.is_some_and(|old| old["spec"] == request.object["spec"]) {
        return Ok(());
    }
    if service_type(request.object) != "ExternalName" {
        families::resolve(request.object, request.old, request.settings.service_cidr)
            .map_err(AdmissionError::Invalid)?;
    }
    let service_key = record::key(request.kind, meta::namespace(request.object), meta::name(request.object));
    let taken = |allocation: &str| state.allocation_holder(allocation).is_some_and(|holder| *holder != service_key);
    allocate_cluster_ips(request, &taken)?;
    allocate_node_ports(request, &taken)
}

/// Validates `spec.externalIPs`. A Service can intercept all cluster traffic to such an address (CVE-2020-8554), so the
/// operator configures which ones are allowed. A port of an allowed address belongs to one namespace, and addresses
/// that hactl assigns are reserved. At a machine's address, so are its own ports and those that the nodes publish.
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
    let reject_first = |is_rejected: &dyn Fn(IpAddr) -> bool, reason: &str| {
        let mut all = meta::list(service, &["spec", "externalIPs"]).iter().enumerate();
        let found = all.find(|(_, value)| parse_ip(value).is_some_and(is_rejected));
        found.map_or(Ok(()), |(i, value)| Err(invalid(&format!("spec.externalIPs[{i}]"), value.clone(), reason)))
    };
    // These come first, so that an address which is not allowed causes no search of all Services.
    let new_ports = &ports - &old_ports;
    let is_new_use = |address: IpAddr| !old_addresses.contains(&address) || !new_ports.is_empty();
    reject_first(
        &|address| is_new_use(address) && !network.external_ips.overlaps(address.into()),
        "is not among the addresses that the setting external-ips allows",
    )?;
    let is_virtual = |address: IpAddr| network.virtual_ip == Some(address);
    reject_first(
        &|address| {
            !old_addresses.contains(&address)
                && (is_virtual(address) || network.load_balancer_pool.overlaps(address.into()))
        },
        "is reserved by the setting load-balancer-pool or virtual-ip",
    )?;
    let mut taken = BTreeSet::new();
    // These may no longer be in the pool.
    let mut assigned = BTreeSet::new();
    let mut published = BTreeSet::new();
    let others = state.list(SERVICES, None).filter(|(key, _)| key.namespace != meta::namespace(service));
    for (_, other) in others {
        if ServiceHeader::new(other).is_load_balancer()
            && let Some(other) = record::decode_or_skip(other)
        {
            assigned.extend(load_balancer::assigned_addresses(&other));
            published.extend(load_balancer::served_ports(&other));
        }
        if !may_have_external_ips(other) {
            continue;
        }
        let Some(other) = record::parse_or_skip(other) else {
            // An unreadable Service may use any port of the addresses that it mentions.
            let body = String::from_utf8_lossy(&other.body);
            let mentioned = body.split('"').filter_map(|text| text.parse::<IpAddr>().ok());
            taken.extend(mentioned.filter(|address| !new_ports.is_empty() || !old_addresses.contains(address)));
            continue;
        };
        let theirs = port_numbers(&other);
        let shares_any = !theirs.is_disjoint(&ports);
        let shares_new = !theirs.is_disjoint(&new_ports);
        let collides = |address: &IpAddr| if old_addresses.contains(address) { shares_new } else { shares_any };
        taken.extend(external_addresses(&other).into_iter().filter(collides));
    }
    reject_first(&|address| is_new_use(address) && assigned.contains(&address), "is reserved for a load balancer")?;
    reject_first(&|address| taken.contains(&address), "is used with the same port by a Service of another namespace")?;

    let nodes = LazyCell::new(|| node_addresses::owners(state));
    let is_machine = |address: IpAddr| {
        request.settings.masters.iter().any(|master| master.ip() == address) || nodes.contains_key(&address)
    };
    for &(protocol, number) in &ports {
        // Validation has rejected a larger number.
        let Ok(port) = u16::try_from(number).map(|number| Port { number, protocol: protocol.into() }) else { continue };
        let users = if port.is_shared() {
            "Ingresses and Gateways"
        } else if load_balancer::is_reserved(port.number, request.settings) {
            "the machine itself"
        } else if published.contains(&port) {
            "a Service of another namespace"
        } else {
            continue;
        };

        let is_new_port = new_ports.contains(&(protocol, number));
        reject_first(
            &|address| (is_new_port || !old_addresses.contains(&address)) && is_machine(address),
            &format!("belongs to a machine, on which port {port} is reserved for {users}"),
        )?;
    }
    Ok(())
}

/// Returns the external IPs. Validation has rejected malformed ones.
fn external_addresses(service: &Value) -> BTreeSet<IpAddr> {
    meta::list(service, &["spec", "externalIPs"]).iter().filter_map(parse_ip).collect()
}

fn parse_ip(value: &Value) -> Option<IpAddr> {
    value.as_str()?.parse().ok()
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
        let keeps_address = had_cluster_ip && (!is_external || is_same(service, "clusterIP"));
        if keeps_address && meta::at(service, &["spec", field]).is_none_or(meta::is_empty) {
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
    AdmissionError::Invalid(vec![FieldError::new(field, FieldErrorType::Invalid, message).with_value(value.into())])
}

/// Allocates a cluster IP, or checks the requested one, for each entry of `ipFamilies` that had none before. Validation
/// rejects a change of the others. Upstream: `allocClusterIPs` and `updateClusterIPs`.
fn allocate_cluster_ips(
    request: &mut AdmissionRequest<'_>,
    taken: &dyn Fn(&str) -> bool,
) -> Result<(), AdmissionError> {
    let service = &mut *request.object;
    let held = meta::list(request.old.unwrap_or(&Value::Null), &["spec", "clusterIPs"]);
    let families = families::listed(service);
    let mut ips = meta::list(service, &["spec", "clusterIPs"]).to_vec();
    let is_headless = held.first().or(ips.first()).is_some_and(|ip| ip == "None");
    if service_type(service) == "ExternalName" || is_headless || families.len() <= held.len() {
        return Ok(());
    }

    ips.resize(families.len(), json!(""));
    let requested = ips.clone();
    let reject = |message: String| invalid("spec.clusterIPs", requested.as_slice(), message);
    let is_free = |address: IpAddr| !taken(&format!("clusterip/{address}"));
    for (entry, family) in ips.iter_mut().zip(families).skip(held.len()) {
        let range = request.settings.service_cidr.get(family);
        let range = range.ok_or_else(|| reject(format!("{family} is not configured on this cluster")))?;
        if let Some(address) = parse_ip(entry) {
            let text = entry.as_str().unwrap_or_default();
            check_ip(address, range, &is_free)
                .map_err(|reason| reject(format!("failed to allocate IP {text}: {reason}")))?;
        } else {
            let full = || reject("failed to allocate a service IP: range is full".to_owned());
            *entry = free_ip(range, request.seed, &is_free).ok_or_else(full)?.to_string().into();
        }
    }

    meta::set(service, &["spec", "clusterIP"], ips[0].clone());
    meta::set(service, &["spec", "clusterIPs"], ips.into());
    Ok(())
}

fn check_ip(address: IpAddr, range: IpNet, is_free: &dyn Fn(IpAddr) -> bool) -> Result<(), &'static str> {
    if ip::offset(range, address).is_none_or(|offset| offset == 0 || offset > usable_addresses(range)) {
        return Err("the provided network does not match the current range");
    }
    if is_free(address) { Ok(()) } else { Err("provided IP is already allocated") }
}

/// Returns the size of a range without its network address and, in IPv4, its broadcast address.
fn usable_addresses(range: IpNet) -> u128 {
    let has_broadcast = IpFamily::of(range.addr()) == IpFamily::V4;
    ip::to_bits(range.hostmask()).saturating_sub(u128::from(has_broadcast))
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

fn free_ip(range: IpNet, seed: u64, is_free: &dyn Fn(IpAddr) -> bool) -> Option<IpAddr> {
    let size = usable_addresses(range).min(MAX_DYNAMIC_ADDRESSES) as u32;
    allocation_order(size, seed)
        // The first address is reserved for the `kubernetes` Service.
        .filter(|index| *index != 0)
        .filter_map(|index| ip::nth(range, u128::from(index) + 1))
        .find(|address| is_free(*address))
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
