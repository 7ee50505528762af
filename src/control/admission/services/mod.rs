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
use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use objects::ip::{self, DualCidr, IpFamily};
use objects::typed::{self, TypedApiObject, items, text};
use objects::{FieldError, FieldErrorType, meta};
use serde_json::Value;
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

/// Gives a Service its IP families, cluster IPs and node ports, and checks those that it requests.
pub(super) fn allocate(request: &mut AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let old: Option<ServiceSpec> = request.old.map(typed::spec).transpose()?;
    let mut service = TypedApiObject::<Service>::decode(request.object.clone())?;
    let spec = service.edit().spec.get_or_insert_default();

    if let Some(old) = &old {
        carry_over(spec, old);
    } else if items(&spec.cluster_ips).is_empty() {
        derive_cluster_ips(spec);
    }

    // A spec that an earlier version accepted must stay writable.
    if old.as_ref() != Some(&*spec) {
        let key = record::key(request.kind, meta::namespace(request.object), meta::name(request.object));
        let is_taken = |allocation: &str| state.allocation_holder(allocation).is_some_and(|holder| *holder != key);
        if service_type(spec) != "ExternalName" {
            let old = old.unwrap_or_default();
            let ranges = request.settings.service_cidr;
            families::resolve(spec, &old, ranges).map_err(AdmissionError::Invalid)?;
            allocate_cluster_ips(spec, items(&old.cluster_ips), ranges, request.seed, &is_taken)?;
        }
        if has_node_ports(spec) {
            allocate_node_ports(spec, request.seed, &is_taken)?;
        }
    }

    *request.object = service.into_json();
    Ok(())
}

/// Validates `spec.externalIPs`. A Service can intercept all cluster traffic to such an address (CVE-2020-8554), so the
/// operator configures which ones are allowed. A port of an allowed address belongs to one namespace, and addresses
/// that hactl assigns are reserved. At a machine's address, so are its own ports and those that the nodes publish.
pub(super) fn validate_external_ips(request: &AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let service = &*request.object;
    let network = &request.settings.network;
    let spec: ServiceSpec = typed::spec(service)?;
    let old: ServiceSpec = request.old.map(typed::spec).transpose()?.unwrap_or_default();
    let addresses = external_addresses(&spec);
    let ports = port_numbers(&spec);
    let old_addresses = external_addresses(&old);
    let old_ports = port_numbers(&old);
    if addresses.is_empty() || (addresses.is_subset(&old_addresses) && ports.is_subset(&old_ports)) {
        return Ok(());
    }

    let reject_first = |is_rejected: &dyn Fn(IpAddr) -> bool, reason: &str| {
        for (index, address) in items(&spec.external_ips).iter().enumerate() {
            if address.parse::<IpAddr>().is_ok_and(is_rejected) {
                return Err(invalid(&format!("spec.externalIPs[{index}]"), address.as_str(), reason));
            }
        }
        Ok(())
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
        let Some(Ok(other)) = record::parse_or_skip(other).as_ref().map(typed::spec::<ServiceSpec>) else {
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
        let users = if port.is_web() {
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
fn external_addresses(spec: &ServiceSpec) -> BTreeSet<IpAddr> {
    items(&spec.external_ips).iter().filter_map(|address| address.parse().ok()).collect()
}

/// Returns the protocol and the number of each port.
fn port_numbers(spec: &ServiceSpec) -> BTreeSet<(&str, i32)> {
    items(&spec.ports).iter().map(|port| (protocol(port), port.port)).collect()
}

fn service_type(spec: &ServiceSpec) -> &str {
    match text(&spec.type_) {
        "" => "ClusterIP",
        kind => kind,
    }
}

/// Returns whether the Service's type allows node ports.
fn has_node_ports(spec: &ServiceSpec) -> bool {
    matches!(service_type(spec), "NodePort" | "LoadBalancer")
}

/// Returns whether node ports are allocated for ports that specify none.
fn wants_node_ports(spec: &ServiceSpec) -> bool {
    match service_type(spec) {
        "NodePort" => true,
        "LoadBalancer" => spec.allocate_load_balancer_node_ports.unwrap_or(true),
        _ => false,
    }
}

/// Keeps the allocated values that an update omits, releases those that the Service's new type does not use, and
/// derives `clusterIPs` from `clusterIP`. Upstream: `patchAllocatedValues` and `normalizeClusterIPs`.
fn carry_over(spec: &mut ServiceSpec, old: &ServiceSpec) {
    let had_cluster_ip = service_type(old) != "ExternalName";
    let is_external = service_type(spec) == "ExternalName";
    if had_cluster_ip && (!is_external || spec.cluster_ip == old.cluster_ip) {
        if text(&spec.cluster_ip).is_empty() {
            spec.cluster_ip.clone_from(&old.cluster_ip);
        }
        if items(&spec.cluster_ips).is_empty() {
            spec.cluster_ips.clone_from(&old.cluster_ips);
        }
    }

    // A client that knows only `clusterIP` leaves `clusterIPs` out or unchanged.
    let changes_only_primary = spec.cluster_ips == old.cluster_ips && spec.cluster_ip != old.cluster_ip;
    if items(&spec.cluster_ips).is_empty() || changes_only_primary {
        derive_cluster_ips(spec);
    }

    if had_cluster_ip && is_external {
        if spec.cluster_ip == old.cluster_ip && spec.cluster_ips == old.cluster_ips {
            spec.cluster_ip = None;
            spec.cluster_ips = None;
        }
        if spec.ip_families == old.ip_families {
            spec.ip_families = None;
        }
        if spec.ip_family_policy == old.ip_family_policy {
            spec.ip_family_policy = None;
        }
    }

    keep_node_ports(spec, old);
    if needs_health_check(spec) && needs_health_check(old) && health_check_port(spec).is_none() {
        spec.health_check_node_port = old.health_check_node_port;
    }
}

/// Sets `clusterIPs` to the `clusterIP`, or removes the list if there is none.
fn derive_cluster_ips(spec: &mut ServiceSpec) {
    spec.cluster_ips = match text(&spec.cluster_ip) {
        "" => None,
        ip => Some(vec![ip.to_owned()]),
    };
}

/// Keeps the node port of each port with an unchanged name, even if its other fields change.
fn keep_node_ports(spec: &mut ServiceSpec, old: &ServiceSpec) {
    let held: BTreeSet<i32> = items(&old.ports).iter().filter_map(node_port).collect();
    let requested: BTreeSet<i32> = items(&spec.ports).iter().filter_map(node_port).collect();
    if has_node_ports(old) && !has_node_ports(spec) && requested.is_subset(&held) {
        for port in spec.ports.iter_mut().flatten() {
            port.node_port = None;
        }
    }
    if !wants_node_ports(old) || !wants_node_ports(spec) {
        return;
    }

    let by_name = BTreeMap::from_iter(items(&old.ports).iter().map(|port| (text(&port.name), port)));
    for port in spec.ports.iter_mut().flatten() {
        if node_port(port).is_none()
            && let Some(number) = by_name.get(text(&port.name)).copied().and_then(node_port)
            && !requested.contains(&number)
        {
            port.node_port = Some(number);
        }
    }
}

/// Returns whether the Service needs a `healthCheckNodePort`, on which load balancers check each node for local
/// endpoints.
fn needs_health_check(spec: &ServiceSpec) -> bool {
    service_type(spec) == "LoadBalancer" && text(&spec.external_traffic_policy) == "Local"
}

fn health_check_port(spec: &ServiceSpec) -> Option<i32> {
    spec.health_check_node_port.filter(|number| *number != 0)
}

fn node_port(port: &ServicePort) -> Option<i32> {
    port.node_port.filter(|number| *number != 0)
}

fn protocol(port: &ServicePort) -> &str {
    match text(&port.protocol) {
        "" => "TCP",
        protocol => protocol,
    }
}

fn invalid_field(field: &str, value: impl Into<Value>, message: impl Into<String>) -> FieldError {
    FieldError::new(field, FieldErrorType::Invalid, message).with_value(value.into())
}

fn invalid(field: &str, value: impl Into<Value>, message: impl Into<String>) -> AdmissionError {
    AdmissionError::Invalid(vec![invalid_field(field, value, message)])
}

/// Allocates a cluster IP, or checks the requested one, for each entry of `ipFamilies` beyond the `held` addresses.
/// Validation rejects a change of those. Upstream: `allocClusterIPs` and `updateClusterIPs`.
fn allocate_cluster_ips(
    spec: &mut ServiceSpec,
    held: &[String],
    ranges: DualCidr,
    seed: u64,
    is_taken: &dyn Fn(&str) -> bool,
) -> Result<(), AdmissionError> {
    let families = families::listed(spec);
    let mut ips = items(&spec.cluster_ips).to_vec();
    let is_headless = held.first().or(ips.first()).is_some_and(|ip| ip == "None");
    if is_headless || families.len() <= held.len() {
        return Ok(());
    }

    ips.resize(families.len(), String::new());
    let requested = ips.clone();
    let reject = |message: String| invalid("spec.clusterIPs", requested.as_slice(), message);
    let is_free = |address: IpAddr| !is_taken(&format!("clusterip/{address}"));
    for (entry, family) in ips.iter_mut().zip(families).skip(held.len()) {
        let range = ranges.get(family).ok_or_else(|| reject(format!("{family} is not configured on this cluster")))?;
        if let Ok(address) = entry.parse::<IpAddr>() {
            check_ip(address, range, &is_free)
                .map_err(|reason| reject(format!("failed to allocate IP {entry}: {reason}")))?;
        } else {
            let full = || reject("failed to allocate a service IP: range is full".to_owned());
            *entry = free_ip(range, seed, &is_free).ok_or_else(full)?.to_string();
        }
    }

    spec.cluster_ip = ips.first().cloned();
    spec.cluster_ips = Some(ips);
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

/// Checks the node ports that a Service requests, and allocates those that it lacks.
fn allocate_node_ports(
    spec: &mut ServiceSpec,
    seed: u64,
    is_taken: &dyn Fn(&str) -> bool,
) -> Result<(), AdmissionError> {
    const HEALTH_CHECK_FIELD: &str = "spec.healthCheckNodePort";
    let port_field = |index: usize| format!("spec.ports[{index}].nodePort");
    let mut allocator = NodePortAllocator { is_taken, used: BTreeSet::new(), seed };

    // The first node port of each port number.
    let mut assigned = BTreeMap::new();
    for (index, port) in items(&spec.ports).iter().enumerate() {
        if let Some(number) = node_port(port) {
            allocator.reserve(&port_field(index), protocol(port), number)?;
            assigned.entry(port.port).or_insert(number);
        }
    }
    if let Some(number) = health_check_port(spec) {
        allocator.reserve(HEALTH_CHECK_FIELD, "TCP", number)?;
    }

    let allocates = wants_node_ports(spec);
    let mut seen = BTreeSet::new();
    for (index, port) in spec.ports.iter_mut().flatten().enumerate() {
        if !allocates || node_port(port).is_some() {
            continue;
        }
        let protocol = protocol(port);
        // Validation reports both a repeated port and its node port.
        let is_repeated = !seen.insert((port.port, protocol.to_owned()));
        // The TCP and UDP entries of one port number share a node port if possible.
        let number = match assigned.get(&port.port) {
            Some(&shared) if is_repeated || allocator.is_free(protocol, shared) => shared,
            Some(_) | None => allocator.find_free(&port_field(index), protocol)?,
        };
        allocator.used.insert(node_port_allocation(protocol, number));
        assigned.entry(port.port).or_insert(number);
        port.node_port = Some(number);
    }

    if needs_health_check(spec) && health_check_port(spec).is_none() {
        spec.health_check_node_port = Some(allocator.find_free(HEALTH_CHECK_FIELD, "TCP")?);
    }
    Ok(())
}

fn node_port_allocation(protocol: &str, number: i32) -> String {
    format!("nodeport/{protocol}/{number}")
}

/// Chooses the node ports of one Service. Its errors name the `field` that it is given.
struct NodePortAllocator<'a> {
    /// Returns whether another Service holds an allocation.
    is_taken: &'a dyn Fn(&str) -> bool,
    /// The allocations of this Service so far.
    used: BTreeSet<String>,
    seed: u64,
}

impl NodePortAllocator<'_> {
    fn is_free(&self, protocol: &str, number: i32) -> bool {
        let allocation = node_port_allocation(protocol, number);
        !self.used.contains(&allocation) && !(self.is_taken)(&allocation)
    }

    /// Checks a requested node port, and marks it as used.
    fn reserve(&mut self, field: &str, protocol: &str, number: i32) -> Result<(), AdmissionError> {
        if !u16::try_from(number).is_ok_and(load_balancer::is_node_port) {
            let message = "provided port is not in the valid range. The range of valid ports is 30000-32767";
            return Err(invalid(field, number, message));
        }
        let allocation = node_port_allocation(protocol, number);
        if (self.is_taken)(&allocation) {
            return Err(invalid(field, number, "provided port is already allocated"));
        }
        self.used.insert(allocation);
        Ok(())
    }

    /// Returns a random free node port.
    fn find_free(&mut self, field: &str, protocol: &str) -> Result<i32, AdmissionError> {
        self.seed = mix_seed(self.seed);
        let mut numbers =
            allocation_order(NODE_PORT_COUNT, self.seed).map(|offset| i32::from(FIRST_NODE_PORT + offset as u16));
        let free = numbers.find(|number| self.is_free(protocol, *number));
        free.ok_or_else(|| invalid(field, 0, "failed to allocate a nodePort: range is full"))
    }
}
