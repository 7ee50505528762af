//! Converts single Kubernetes objects into network feed items. This module does no I/O.

use std::net::IpAddr;

use base64::Engine as _;
use control::admission::node_restriction::{HOLLOW, WIREGUARD_KEY};
use control::controllers::network::load_balancer::is_sharing_unchecked;
use control::failover::health::Verdict;
use control::network::dns_records::DnsRecords;
use control::network::{self, DNS_SERVICE, INGRESS_SERVICE, SYSTEM_NAMESPACE, api_endpoints, load_balancer};
use control::object::json::{entry, int, items, text};
use k8s_openapi::api::core::v1::Service;
use objects::meta;
use objects::typed::TypedJson as _;
use routing::password;
use rpc::pb;
use serde_json::Value;

/// The /64 prefixes of the metadata services of AWS and Google Cloud, which are not link-local in IPv6.
const METADATA_PREFIXES: [[u16; 4]; 2] = [[0xfd00, 0xec2, 0, 0], [0xfd20, 0xce, 0, 0]];

/// Returns the integer at `path` as a `u32`, or 0 if it is missing or out of range.
pub fn number(value: &Value, path: &str) -> u32 {
    int(value, path).and_then(|number| number.try_into().ok()).unwrap_or(0)
}

/// Returns the trimmed strings of the array at `path`.
pub fn strings(value: &Value, path: &str) -> Vec<String> {
    items(value, path).iter().filter_map(Value::as_str).map(|text| text.trim().to_owned()).collect()
}

/// Returns the `protocol` of a port, which defaults to TCP.
pub fn protocol(port: &Value) -> pb::Protocol {
    match text(port, "protocol") {
        "UDP" => pb::Protocol::Udp,
        "SCTP" => pb::Protocol::Sctp,
        _ => pb::Protocol::Tcp,
    }
}

/// Converts the cluster's network settings and the operator's DNS records to their feed item.
pub fn cluster(settings: &control::Settings, records: DnsRecords, election_key: String) -> pb::ClusterNetwork {
    let record = |(name, targets)| pb::DnsRecord { name, targets: Vec::from_iter(targets) };
    let forwardings = settings.network.dns_forwarders.0.iter().map(|(domain, servers)| pb::Forwarding {
        domain: domain.clone(),
        servers: servers.iter().map(ToString::to_string).collect(),
    });
    pb::ClusterNetwork {
        pods: settings.cluster_cidr.primary.to_string(),
        services: settings.service_cidr.primary.to_string(),
        secondary_pods: settings.cluster_cidr.secondary.map(|range| range.to_string()).unwrap_or_default(),
        secondary_services: settings.service_cidr.secondary.map(|range| range.to_string()).unwrap_or_default(),
        mode: settings.network.mode.clone(),
        forwardings: forwardings.collect(),
        trusted_proxies: settings.network.trusted_proxies.0.iter().map(ToString::to_string).collect(),
        proxy_protocol: settings.network.proxy_protocol,
        access_log: settings.network.access_log,
        dns_records: records.targets.into_iter().map(record).collect(),
        election_key,
        yields_ingress_ports: !settings.network.builtin_ingress_ports,
    }
}

/// Converts a Node to its feed item: addresses, pod CIDRs, readiness, zone and WireGuard key.
pub fn node(node: &Value, verdict: Verdict) -> pb::NodeNetwork {
    let label = |name| entry(node, "metadata.labels", name);
    let address = network::internal_ip(node);
    let family = network::address_family(address);
    let secondary_address = network::internal_ips(node).find(|other| network::address_family(other) != family);
    pb::NodeNetwork {
        address: address.into(),
        secondary_address: secondary_address.unwrap_or_default().into(),
        subnet: text(node, "spec.podCIDR").into(),
        secondary_subnet: node["spec"]["podCIDRs"][1].as_str().unwrap_or_default().into(),
        ready: objects::kinds::node_ready_status(node) == "True",
        zone: label("topology.kubernetes.io/zone").unwrap_or_default().into(),
        wireguard_key: meta::annotation(node, WIREGUARD_KEY).into(),
        excluded: label(network::node_addresses::EXCLUDED_LABEL).is_some(),
        hollow: label(HOLLOW).is_some(),
        last_choice: verdict.is_last_choice(),
    }
}

fn port(port: &Value) -> pb::Port {
    pb::Port {
        name: text(port, "name").into(),
        protocol: protocol(port).into(),
        port: number(port, "port"),
        node_port: number(port, "nodePort"),
        app_protocol: text(port, "appProtocol").into(),
        is_published: false,
    }
}

/// Converts a Service to its feed item. `is_gateway` says whether it belongs to a Gateway that hactl serves.
pub fn service(service: &Value, is_gateway: bool) -> pb::Service {
    let spec = &service["spec"];
    let server = match (meta::namespace(service), meta::name(service)) {
        ("default", "kubernetes") => pb::Builtin::Api,
        (SYSTEM_NAMESPACE, DNS_SERVICE) => pb::Builtin::Dns,
        (SYSTEM_NAMESPACE, INGRESS_SERVICE) => pb::Builtin::Ingress,
        _ if is_gateway => pb::Builtin::Gateway,
        _ => pb::Builtin::None,
    };
    // A Service with a selector is served by its pods, such as CoreDNS, instead of the built-in implementation.
    let has_selector = !meta::is_empty(&spec["selector"]);
    let builtin = if has_selector { pb::Builtin::None } else { server };

    let balanced = items(service, "status.loadBalancer.ingress").iter().filter(|one| one["ipMode"] != "Proxy");
    let balanced_ips: Vec<String> = balanced.filter_map(|one| Some(one["ip"].as_str()?.to_owned())).collect();
    let mut source_ranges = strings(spec, "loadBalancerSourceRanges");
    if source_ranges.is_empty() {
        let older = meta::annotation(service, network::SOURCE_RANGES_ANNOTATION);
        source_ranges.extend(older.split_terminator(',').map(|range| range.trim().to_owned()));
    }
    let typed = if items(service, "status.conditions").is_empty() { None } else { Service::from_json(service).ok() };
    let is_from_pool = typed.as_ref().is_some_and(load_balancer::is_from_pool);
    let published = typed.as_ref().map(load_balancer::served_ports).unwrap_or_default();
    let is_exclusive = typed.as_ref().is_some_and(load_balancer::has_exclusive_web_ports);
    let is_shared = |port: &load_balancer::Port| port.is_web() && !is_exclusive;
    let service_port = |value: &Value| {
        let item = port(value);
        let mut exclusive = published.iter().filter(|one| !is_shared(one));
        let is_published =
            exclusive.any(|one| u32::from(one.number) == item.port && one.protocol == text(value, "protocol"));
        pb::Port { is_published, ..item }
    };
    pb::Service {
        cluster_ips: strings(spec, "clusterIPs").into_iter().filter(|ip| ip != "None").collect(),
        external_name: if spec["type"] == "ExternalName" { text(spec, "externalName").into() } else { String::new() },
        ports: items(spec, "ports").iter().map(service_port).collect(),
        external_ips: strings(spec, "externalIPs").into_iter().filter(|ip| ip.parse::<IpAddr>().is_ok()).collect(),
        floating_ips: if is_from_pool { balanced_ips.clone() } else { Vec::new() },
        balanced_ips,
        source_ranges,
        internal_local: spec["internalTrafficPolicy"] == "Local",
        external_local: spec["externalTrafficPolicy"] == "Local",
        health_port: number(spec, "healthCheckNodePort"),
        affinity_s: number(spec, "sessionAffinityConfig.clientIP.timeoutSeconds"),
        distribution: text(spec, "trafficDistribution").into(),
        builtin: builtin.into(),
        has_dns_fallback: has_selector && server == pb::Builtin::Dns,
        foreign: entry(service, "metadata.labels", "service.kubernetes.io/service-proxy-name").is_some(),
        hides_unreachable: spec["clusterIP"] == "None" && spec["publishNotReadyAddresses"] != true,
        sharing_is_unchecked: typed.as_ref().is_some_and(is_sharing_unchecked),
        shares_ingress_ports: builtin == pb::Builtin::Gateway && published.iter().any(is_shared),
    }
}

/// Returns false for the addresses that would lead a proxy to its own node or to the cloud's metadata service.
pub fn is_routable(address: IpAddr) -> bool {
    let address = address.to_canonical();
    let is_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => {
            address.is_unicast_link_local()
                || METADATA_PREFIXES.iter().any(|prefix| address.segments().starts_with(prefix))
        }
    };
    !(is_local || address.is_loopback() || address.is_unspecified() || address.is_multicast())
}

/// Converts an EndpointSlice to its feed item. Unset conditions have Kubernetes' defaults: ready, serving and not
/// terminating.
pub fn slice(slice: &Value, settings: &control::Settings) -> pb::Slice {
    // The masters of a cluster on one machine listen on loopback.
    let is_api = meta::namespace(slice) == "default"
        && entry(slice, "metadata.labels", "kubernetes.io/service-name") == Some("kubernetes");
    let endpoints = items(slice, "endpoints").iter().filter_map(|endpoint| {
        let conditions = &endpoint["conditions"];
        let address = endpoint["addresses"][0].as_str()?.parse().ok().filter(|ip| is_api || is_routable(*ip))?;
        let address = if is_api { api_endpoints::master_address(settings.service_cidr, address) } else { address };
        // The API does not validate this name, and it becomes the label of a metric.
        let pod = Some(text(endpoint, "targetRef.name")).filter(|name| objects::names::subdomain(name).is_empty());
        Some(pb::Endpoint {
            address: address.to_string(),
            ready: conditions["ready"] != false,
            draining: conditions["serving"] != false && conditions["terminating"] == true,
            node: text(endpoint, "nodeName").into(),
            hostname: text(endpoint, "hostname").into(),
            pod: pod.unwrap_or_default().into(),
        })
    });
    pb::Slice { ports: items(slice, "ports").iter().map(port).collect(), endpoints: endpoints.collect() }
}

/// Extracts the certificate, its key and the password hashes of a Secret. No other value enters the network feed.
pub fn secret(secret: &Value) -> pb::RouteSecret {
    let value = |name: &str| {
        String::from_utf8(base64::prelude::BASE64_STANDARD.decode(entry(secret, "data", name)?).ok()?).ok()
    };
    let user = |user: &str, hash: &str| match password::is_supported(hash) {
        true => pb::PasswordHash { user: user.into(), hash: hash.into() },
        false => pb::PasswordHash::default(),
    };

    let (certificate_pem, key_pem) = value("tls.crt").zip(value("tls.key")).unwrap_or_default();
    let passwords = match value("auth") {
        Some(file) => password::parse_file(&file).map(|(name, hash)| user(name, hash)).collect(),
        None if key_pem.is_empty() => {
            let names = secret["data"].as_object().into_iter().flat_map(|data| data.keys());
            names.map(|name| user(name, value(name).unwrap_or_default().trim())).collect()
        }
        None => Vec::new(),
    };
    pb::RouteSecret { certificate_pem, key_pem, passwords }
}

/// Returns the first 64 bits of the SHA-256 hash of a feed item's key and encoding.
pub fn digest(key: &str, bytes: &[u8]) -> u64 {
    let digest = ring::digest::digest(&ring::digest::SHA256, &[key.as_bytes(), b"\0", bytes].concat());
    digest.as_ref().first_chunk().map_or(0, |first| u64::from_le_bytes(*first))
}
