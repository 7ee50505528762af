//! The records of the cluster's DNS zone, following the Kubernetes DNS specification 1.1.0 and CoreDNS, and those
//! that the operator has added. Pure.

use std::collections::BTreeSet;
use std::net::IpAddr;

use edge::last_choices::Rank;
use hickory_proto::rr::rdata::{CNAME, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use ipnet::IpNet;
use objects::ip::IpFamily;
use rpc::pb::{self, feed_item::Item};

use crate::feed::network_state::{NetworkState, ServiceIndexKey, parse_valid};
use crate::reachability::Suspects;

const DOMAIN: &str = "cluster.local.";
/// TTL of the cluster's DNS records and of negative responses, in seconds.
pub const TTL_S: u32 = 5;
/// More SRV records do not fit into a message of 64 KiB.
const MAX_SRV_RECORDS: usize = 2048;

/// The result of looking up a name in the cluster's DNS zone.
#[derive(Debug, PartialEq)]
pub enum LookupResult {
    /// The name exists. Holds its records of the requested type, or a CNAME; may be empty.
    Records(Vec<RData>),
    /// The name belongs to the cluster's zone but does not exist (NXDOMAIN).
    NoSuchName,
    /// The name is outside the cluster's zone and must be resolved upstream.
    OutsideZone,
}

/// Returns the SOA record of the cluster's zone, which negative responses carry.
pub fn soa_record() -> Option<Record> {
    let soa = SOA::new(name("ns.dns")?, name("hostmaster")?, 1, 7200, 1800, 86400, TTL_S);
    Some(Record::from_rdata(Name::from_ascii(DOMAIN).ok()?, TTL_S, RData::SOA(soa)))
}

fn name(below: &str) -> Option<Name> {
    Name::from_ascii(format!("{below}.{DOMAIN}")).ok()
}

fn host(endpoint: &pb::Endpoint) -> String {
    if endpoint.hostname.is_empty() { endpoint.address.replace(['.', ':'], "-") } else { endpoint.hostname.clone() }
}

fn name_of(service: &str, endpoint: Option<&pb::Endpoint>) -> Option<Name> {
    let (namespace, service) = service.split_once('/')?;
    name(&format!("{}{service}.{namespace}.svc", endpoint.map(|endpoint| host(endpoint) + ".").unwrap_or_default()))
}

/// Looks up the records of type `kind` for `name` in the cluster's zone.
///
/// A headless Service's records leave out the endpoints on `suspects`. A name never loses its last record that way, so
/// the name of a single pod always resolves.
pub fn find(view: &NetworkState, suspects: &Suspects, name: &Name, kind: RecordType) -> LookupResult {
    let lower = name.to_lowercase();
    let labels = Vec::from_iter(lower.iter().map(|label| std::str::from_utf8(label).unwrap_or_default()));
    let records = match &labels[..] {
        [below @ .., "cluster", "local"] => records(view, suspects, below, kind),
        [.., "in-addr" | "ip6", "arpa"] => {
            match lower.parse_arpa_name().ok().and_then(|network| ptr_records(view, network.addr())) {
                Some(pointers) => non_empty(pointers),
                None => return LookupResult::OutsideZone,
            }
        }
        _ => match custom_records(view, &labels, kind) {
            Some(records) => Some(records),
            None => return LookupResult::OutsideZone,
        },
    };
    let Some(mut records) = records else { return LookupResult::NoSuchName };
    records.retain(|record| kind == RecordType::ANY || [kind, RecordType::CNAME].contains(&record.record_type()));
    LookupResult::Records(records)
}

/// Returns the operator's records for a name, or `None` if the query must be forwarded.
///
/// They replace only addresses, so that a domain keeps its public MX, TXT and SOA records. A wildcard stands for one
/// label. Otherwise one for a search domain of the nodes would capture every name, as `github.com.corp.example`.
fn custom_records(view: &NetworkState, labels: &[&str], kind: RecordType) -> Option<Vec<RData>> {
    let all = &view.cluster()?.dns_records;
    let (first, parent) = labels.split_first()?;
    let is_address_query = matches!(kind, RecordType::A | RecordType::AAAA | RecordType::CNAME | RecordType::ANY);
    if !is_address_query || first.starts_with('_') {
        return None;
    }

    let find = |name: String| all.binary_search_by(|record| record.name.cmp(&name)).ok();
    let index = find(labels.join(".")).or_else(|| find(format!("*.{}", parent.join("."))))?;
    let data = |target: &String| target.parse::<IpAddr>().ok().map(RData::from).or_else(|| alias(target));
    Some(all[index].targets.iter().filter_map(data).collect())
}

fn alias(target: &str) -> Option<RData> {
    Some(RData::CNAME(CNAME(Name::from_ascii(target).ok()?.append_domain(&Name::root()).ok()?)))
}

fn non_empty(records: Vec<RData>) -> Option<Vec<RData>> {
    (!records.is_empty()).then_some(records)
}

fn records(view: &NetworkState, suspects: &Suspects, labels: &[&str], kind: RecordType) -> Option<Vec<RData>> {
    match labels {
        [] => Some(vec![soa_record()?.data]),
        ["dns-version"] => Some(vec![RData::TXT(TXT::try_from("1.1.0".to_owned()).ok()?)]),
        ["svc" | "pod"] | [_, "pod"] => Some(Vec::new()),
        [namespace, "svc"] => view.services(&format!("{namespace}/")).next().map(|_| Vec::new()),
        [dashed, _, "pod"] => {
            [".", ":"].iter().find_map(|by| Some(vec![dashed.replace('-', by).parse::<IpAddr>().ok()?.into()]))
        }
        [below @ .., service, namespace, "svc"] => {
            service_records(view, suspects, &format!("{namespace}/{service}"), below, kind)
        }
        _ => None,
    }
}

fn service_records(
    view: &NetworkState,
    suspects: &Suspects,
    name: &str,
    below: &[&str],
    kind: RecordType,
) -> Option<Vec<RData>> {
    let service = view.service(name)?;
    let addresses = |of: &dyn Fn(&pb::Endpoint) -> bool| {
        let ready = view.endpoints(name).filter(|endpoint| endpoint.ready && of(endpoint));
        let ready = Vec::from_iter(ready.filter_map(|one| Some((one.address.parse::<IpAddr>().ok()?, one))));
        let mut addresses = BTreeSet::<IpAddr>::new();
        for family in IpFamily::ALL {
            let mut ready = Vec::from_iter(ready.iter().copied().filter(|(ip, _)| IpFamily::of(*ip) == family));
            if service.hides_unreachable {
                suspects.avoid(&mut ready, |(_, endpoint)| endpoint.node.as_str());
                suspects.prefer(&mut ready, Rank::Unsteady, |(_, endpoint)| endpoint.node.as_str());
            }
            addresses.extend(ready.into_iter().map(|(address, _)| address));
        }
        non_empty(addresses.into_iter().map(RData::from).collect())
    };
    match below {
        [] if !service.external_name.is_empty() => Some(vec![alias(&service.external_name)?]),
        [] if kind == RecordType::SRV => Some(srv_records(view, suspects, name, service, &service.ports)),
        [] if service.cluster_ips.is_empty() => addresses(&|_| true),
        [] => Some(parse_valid::<IpAddr>(&service.cluster_ips).map(RData::from).collect()),
        [wanted] => {
            addresses(&|endpoint| host(endpoint) == *wanted || endpoint.address.replace(['.', ':'], "-") == *wanted)
        }
        [port, protocol] => {
            let port = port.strip_prefix('_')?;
            let protocol = protocol.strip_prefix('_')?;
            let port = service
                .ports
                .iter()
                .find(|one| one.name == port && crate::tables::protocol_name(one.protocol()) == protocol)?;
            non_empty(srv_records(view, suspects, name, service, std::slice::from_ref(port)))
        }
        _ => None,
    }
}

fn srv_records(
    view: &NetworkState,
    suspects: &Suspects,
    name: &str,
    service: &pb::Service,
    ports: &[pb::Port],
) -> Vec<RData> {
    let server = |port, endpoint| Some(RData::SRV(SRV::new(0, 100, port, name_of(name, endpoint)?)));
    let ports = ports.iter().take(MAX_SRV_RECORDS);
    if !service.cluster_ips.is_empty() {
        return ports.filter_map(|port| server(port.port.try_into().ok()?, None)).collect();
    }
    let index = view.port_index(name);
    let targets = ports.flat_map(|port| index.targets(port, MAX_SRV_RECORDS)).take(MAX_SRV_RECORDS);
    let mut ready = Vec::from_iter(targets.filter(|(_, endpoint)| endpoint.ready));
    if service.hides_unreachable {
        suspects.avoid(&mut ready, |(_, endpoint)| endpoint.node.as_str());
        suspects.prefer(&mut ready, Rank::Unsteady, |(_, endpoint)| endpoint.node.as_str());
    }
    // A pod with a hostname has the same record in both families.
    let mut seen = BTreeSet::new();
    ready.retain(|(target, endpoint)| seen.insert((target.port(), host(endpoint))));
    ready.into_iter().filter_map(|(target, endpoint)| server(target.port(), Some(endpoint))).collect()
}

/// Returns the PTR records of `address`, or `None` if it is outside the cluster's pod and Service CIDRs.
fn ptr_records(view: &NetworkState, address: IpAddr) -> Option<Vec<RData>> {
    let cluster = view.cluster()?;
    [&cluster.pods, &cluster.services, &cluster.secondary_pods, &cluster.secondary_services]
        .iter()
        .find(|range| range.parse::<IpNet>().is_ok_and(|range| range.contains(&address)))?;
    let has_it = |item: &Item| match item {
        Item::Service(service) => parse_valid::<IpAddr>(&service.cluster_ips).any(|own| own == address),
        _ => false,
    };
    let services = view
        .lookup(ServiceIndexKey::Address(address))
        .filter(|(_, item)| has_it(item))
        .map(|(name, _)| name_of(name, None));
    let mut endpoints = Vec::from_iter(view.endpoints_at(address).filter(|(_, endpoint)| endpoint.ready));
    // An endpoint with a hostname is returned under that name only.
    if endpoints.iter().any(|(_, endpoint)| !endpoint.hostname.is_empty()) {
        endpoints.retain(|(_, endpoint)| !endpoint.hostname.is_empty());
    }
    let names = services.chain(endpoints.into_iter().map(|(name, endpoint)| name_of(name, Some(endpoint))));
    Some(names.flatten().map(|name| RData::PTR(PTR(name))).collect())
}
