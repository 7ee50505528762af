//! Restricts what a node may write, as Kubernetes' `NodeRestriction` plugin does. `authz` has checked the resource and
//! the name; these rules check the object. They apply to a node's session and to its certificate over the API alike.
//!
//! **Invariant:** on an update, only values that change are checked, so a stored object never blocks its node.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Event, NodeSpec, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::kinds::annotations::{MIRROR, NFS_FENCE};
use objects::typed::{self, PartialObjectMetadata, TypedJson, items, text};
use objects::{meta, names};
use serde_json::Value;
use state::resource::{EVENTS, LEASES, NODES, PODS};
use state::{Key, Record, State};

use super::views::{self, NodeMachine, PodAddresses, PodHost, PodProgress};
use super::{AdmissionError, AdmissionOperation, AdmissionRequest};
use crate::auth::authorizer::{MASTERS_GROUP, NODE_LEASE_NAMESPACE};
use crate::network;
use crate::node::JOIN_TOKEN_LABEL;
use crate::object::header::NodeHeader;
use crate::object::{json, record, resource_of};

/// Node annotation: the kubelet's report on its certificate. Of the `hactl.io/` annotations, a node sets only this one,
/// [`NFS_FENCE`] and [`problem::node::ANNOTATION`] itself.
pub const CERTIFICATE_ANNOTATION: &str = "hactl.io/certificate";
/// Node annotation: the node's public WireGuard key.
pub const WIREGUARD_KEY: &str = "hactl.io/wireguard-key";
/// Namespace annotation: with `"true"`, mirror pods in the namespace may have labels; with `"false"` they may not.
/// Without it they may only in `default` and `kube-system`.
pub const ALLOW_STATIC_POD_LABELS: &str = "hactl.io/allow-static-pod-labels";
/// An Event expires an hour after its last timestamp, so a node may not set one that is further ahead than this.
pub const MAX_EVENT_CLOCK_SKEW: SignedDuration = SignedDuration::from_hours(1);
/// Maximum size of an Event that a node writes, in bytes of JSON.
pub const MAX_EVENT_BYTES: usize = 16 * 1024;

/// The taint and label that an administrator gives to the nodes of `hactl-bench nodes`.
pub const HOLLOW: &str = "hactl.io/hollow";
/// Hollow nodes give their pods addresses of the benchmarking range (RFC 2544).
const HOLLOW_POD_RANGE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(198, 18, 0, 0), 15);
/// The Node labels that a node may not set itself, because controllers act on them.
const RESERVED_LABELS: [&str; 5] =
    ["hactl.io/pool", "hactl.io/group", "hactl.io/capacity-type", HOLLOW, JOIN_TOKEN_LABEL];

/// Checks a write by a node, and that only the pod's node creates a mirror pod. For a pod's status it reads only
/// `metadata`, `spec.nodeName`, `spec.hostNetwork` and `status`.
///
/// # Errors
/// [`AdmissionError::Forbidden`] with the rule that the write breaks.
pub fn restrict(request: &AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let object = &*request.object;
    if resource_of(request.kind) == PODS
        && request.operation == AdmissionOperation::Create
        && !meta::annotation(object, MIRROR).is_empty()
    {
        return check_mirror_pod(request, state).map_err(AdmissionError::Forbidden);
    }
    let Some(node) = request.user.as_node() else { return Ok(()) };
    if request.user.is_in_group(MASTERS_GROUP) {
        return Ok(());
    }

    let checked = match resource_of(request.kind) {
        NODES => check_node(request, node, state),
        PODS => check_pod(request, node, state),
        EVENTS => check_event(request, node, state),
        LEASES if meta::namespace(object) != NODE_LEASE_NAMESPACE || meta::name(object) != node => {
            Err(format!("can only access node lease with the same name as the requesting node {node:?}"))
        }
        _ => Ok(()),
    };
    checked.map_err(AdmissionError::Forbidden)
}

fn decode<T: TypedJson>(object: &Value) -> Result<T, String> {
    T::from_json(object).map_err(|error| error.to_string())
}

fn metadata(object: &Value) -> Result<ObjectMeta, String> {
    Ok(decode::<PartialObjectMetadata>(object)?.metadata)
}

/// Returns the entries of an optional map, such as an object's labels.
fn entries(map: &Option<BTreeMap<String, String>>) -> &BTreeMap<String, String> {
    static EMPTY: BTreeMap<String, String> = BTreeMap::new();
    map.as_ref().unwrap_or(&EMPTY)
}

fn check_mirror_pod(request: &AdmissionRequest<'_>, state: &State) -> Result<(), String> {
    let pod = &*request.object;
    let host: PodHost = views::spec(pod)?;
    // A mirror pod gives access to the logs and exec of the pod that its annotation names.
    if request.user.as_node() != Some(host.node_name.unwrap_or_default()) {
        return Err(format!("only the pod's node may create a pod with the annotation {MIRROR}"));
    }
    // Resource usage is reported under this UID.
    if state.by_uid(meta::annotation(pod, MIRROR)).is_some() {
        return Err(format!("the annotation {MIRROR} may not be the uid of another object"));
    }
    if !meta::labels(pod).is_empty() && !allows_mirror_labels(state, meta::namespace(pod)) {
        return Err(format!("a mirror pod may have labels only in a namespace with {ALLOW_STATIC_POD_LABELS}=true"));
    }
    Ok(())
}

/// Returns whether mirror pods in `namespace` may have labels. With labels, any node could join the namespace's
/// Services, NetworkPolicies and disruption budgets.
pub fn allows_mirror_labels(state: &State, namespace: &str) -> bool {
    let stored = match state.get(&Key::namespace(namespace)).map(|stored| record::parse_or_skip(stored)) {
        Some(Some(stored)) => stored,
        // An unreadable Namespace may forbid them.
        Some(None) => return false,
        None => Value::Null,
    };
    match meta::annotation(&stored, ALLOW_STATIC_POD_LABELS) {
        "true" => true,
        "false" => false,
        _ => matches!(namespace, "default" | "kube-system"),
    }
}

fn check_pod(request: &AdmissionRequest<'_>, node: &str, state: &State) -> Result<(), String> {
    if request.operation == AdmissionOperation::Create {
        return Err(format!("node {node:?} is not allowed to create pods"));
    }

    let new = &*request.object;
    let old = request.old.unwrap_or(new);
    let host: PodHost = views::spec(old)?;
    if host.node_name != Some(node) {
        return Err(format!("node {node:?} can only modify pods with spec.nodeName set to itself"));
    }
    if request.operation == AdmissionOperation::Delete {
        return Ok(());
    }

    // By changing labels, a node could attract the traffic of other Services.
    let before = metadata(old)?;
    let after = metadata(new)?;
    let fixed = [
        ("labels", entries(&before.labels) != entries(&after.labels)),
        ("annotations", entries(&before.annotations) != entries(&after.annotations)),
        ("finalizers", items(&before.finalizers) != items(&after.finalizers)),
    ];
    if let Some(field) = first_change(&fixed) {
        return Err(format!("node {node:?} cannot update {field} through pod status"));
    }

    if let Some(phase @ ("Succeeded" | "Failed")) = views::stored_status::<PodProgress>(old).phase
        && views::status::<PodProgress>(new)?.phase != Some(phase)
    {
        return Err(format!("node {node:?} cannot change the phase of a pod that has ended as {phase}"));
    }

    let host_network = host.host_network == Some(true);
    let stored: PodAddresses = views::stored_status(old);
    let reported: PodAddresses = views::status(new)?;
    let mut added = reported.iter().filter(|ip| !stored.iter().any(|stored| stored == *ip));
    match added.find(|ip| !may_assign_pod_ip(state, node, host_network, ip)) {
        Some(ip) if host_network => Err(format!("status.podIP: {ip:?} is not the address of node {node:?}")),
        Some(ip) => Err(format!("status.podIP: {ip:?} is not in the pod CIDR of node {node:?}")),
        None => Ok(()),
    }
}

/// Returns whether a pod on `node` may have the address `ip`: one of the Node's InternalIPs with `host_network`,
/// otherwise an address in one of the node's pod CIDRs.
pub fn may_assign_pod_ip(state: &State, node: &str, host_network: bool, ip: &str) -> bool {
    let Some(node) = state.get(&Key::node(node)) else { return false };
    let Ok(parsed) = ip.parse::<IpAddr>() else { return false };
    if host_network {
        return record::parse_or_skip(node).is_some_and(|node| network::internal_ips(&node).any(|own| own == ip));
    }
    is_in_pod_cidr(node, parsed) || (IpNet::V4(HOLLOW_POD_RANGE).contains(&parsed) && is_hollow(node))
}

fn is_in_pod_cidr(node: &Record, ip: IpAddr) -> bool {
    let node = NodeHeader::new(node);
    let cidrs = [node.pod_cidr(), node.secondary_pod_cidr()];
    cidrs.into_iter().any(|cidr| cidr.parse::<IpNet>().is_ok_and(|cidr| cidr.contains(&ip)))
}

fn is_hollow(node: &Record) -> bool {
    NodeHeader::new(node).has_taint(HOLLOW)
}

fn check_event(request: &AdmissionRequest<'_>, node: &str, state: &State) -> Result<(), String> {
    let event = decode_event(request.object)?;
    let old = request.old.map(decode_event).transpose()?;
    let is_own = |event: &Event| event.source.as_ref().is_some_and(|source| text(&source.host) == node);
    if !is_own(&event) || !old.as_ref().is_none_or(is_own) {
        return Err(format!("node {node:?} can only write events with source.host set to itself"));
    }
    if !is_node_or_its_pod(&event.involved_object, node, state) {
        return Err(format!("node {node:?} can only write events about itself and its pods"));
    }

    let times = [
        event.first_timestamp.map(|time| time.0),
        event.last_timestamp.map(|time| time.0),
        event.event_time.map(|time| time.0),
        event.series.and_then(|series| series.last_observed_time).map(|time| time.0),
    ];
    let is_in_future = times.into_iter().flatten().any(|time| exceeds_clock_skew(time, request.now));
    if is_in_future || !items(&event.metadata.finalizers).is_empty() {
        return Err(format!("node {node:?} cannot write events with finalizers or with times in the future"));
    }
    if request.object.to_string().len() > MAX_EVENT_BYTES {
        return Err(format!("an event of a node may have at most {MAX_EVENT_BYTES} bytes"));
    }
    Ok(())
}

/// Decodes an Event in its storage form, whichever of the two API groups its `apiVersion` names.
fn decode_event(event: &Value) -> Result<Event, String> {
    let mut event = event.clone();
    json::remove(&mut event, "apiVersion");
    decode(&event)
}

fn is_node_or_its_pod(involved: &ObjectReference, node: &str, state: &State) -> bool {
    let ObjectReference { kind, namespace, name, uid, .. } = involved;
    // Events are found by this UID, whatever their other fields say.
    let owner = state.by_uid(text(uid)).filter(|_| !text(uid).is_empty());
    let resource = if text(kind) == "Node" { NODES } else { PODS };
    if owner.is_some_and(|key| *key != resource.key(text(namespace), text(name))) {
        return false;
    }

    match text(kind) {
        "Node" => text(name) == node && text(namespace).is_empty(),
        // A pod's last Events follow its deletion, and the first ones of a static pod precede its mirror.
        "Pod" => match state.get(&PODS.key(text(namespace), text(name))) {
            Some(pod) => pod.header.node == node,
            None => !text(uid).is_empty(),
        },
        _ => false,
    }
}

/// Returns whether the time at `path` in an Event is more than [`MAX_EVENT_CLOCK_SKEW`] after `now`.
pub fn is_too_far_ahead(event: &Value, path: &[&str], now: Timestamp) -> bool {
    meta::time(event, path).is_some_and(|time| exceeds_clock_skew(time, now))
}

fn exceeds_clock_skew(time: Timestamp, now: Timestamp) -> bool {
    time.duration_since(now) > MAX_EVENT_CLOCK_SKEW
}

fn check_node(request: &AdmissionRequest<'_>, node: &str, state: &State) -> Result<(), String> {
    let old = request.old.unwrap_or(&Value::Null);
    let new = &*request.object;
    if meta::name(new) != node {
        return Err(format!("node {node:?} is not allowed to modify node {:?}", meta::name(new)));
    }

    let before = request.old.map(metadata).transpose()?.unwrap_or_default();
    let after = metadata(new)?;
    let spec = node_spec(new)?;

    // By changing its taints or cordon, a node could attract pods. With a finalizer it could prevent its own deletion,
    // which is what revokes its certificate.
    let changes_finalizers = items(&before.finalizers) != items(&after.finalizers);
    let fixed = if request.old.is_some() {
        // Clients differ in whether they send zero values, which the structs would count as changes.
        let changes_spec = !meta::semantic_eq(&old["spec"], &new["spec"]);
        [
            ("taints", changes_spec && items(&node_spec(old)?.taints) != items(&spec.taints)),
            ("spec", changes_spec),
            ("finalizers", changes_finalizers),
            ("ownerReferences", items(&before.owner_references) != items(&after.owner_references)),
        ]
    } else {
        [
            ("podCIDR", !text(&spec.pod_cidr).is_empty()),
            ("podCIDRs", !items(&spec.pod_cidrs).is_empty()),
            ("providerID", !text(&spec.provider_id).is_empty()),
            ("finalizers", changes_finalizers),
        ]
    };
    if let Some(field) = first_change(&fixed) {
        return Err(format!("node {node:?} is not allowed to modify {field}"));
    }

    let labels = forbidden_changes(entries(&before.labels), entries(&after.labels), |key, value| {
        may_set_label(node, key, value)
    });
    if !labels.is_empty() {
        let what = if request.old.is_some() { "modify labels" } else { "set the following labels" };
        return Err(format!("node {node:?} is not allowed to {what}: {labels}"));
    }

    let is_free = |key: &str, value: Option<&str>| {
        let is_report = key == CERTIFICATE_ANNOTATION || key == NFS_FENCE || key == problem::node::ANNOTATION;
        !key.starts_with("hactl.io/") || is_report || (key == WIREGUARD_KEY && value.is_none())
    };
    let annotations = forbidden_changes(entries(&before.annotations), entries(&after.annotations), is_free);
    if !annotations.is_empty() {
        return Err(format!("node {node:?} is not allowed to modify annotations: {annotations}"));
    }

    check_external_ips(old, new)?;
    if moves_shared_key(state, old, new) {
        return Err(format!("node {node:?} cannot change its address while another node has its WireGuard key"));
    }
    check_internal_ips(state, old, new)
}

/// Returns whether a change of address would leave a Node with the WireGuard key of a Node at another address.
pub fn moves_shared_key(state: &State, old: &Value, new: &Value) -> bool {
    let key = meta::annotation(new, WIREGUARD_KEY);
    !key.is_empty()
        && network::internal_ip(old) != network::internal_ip(new)
        && other_holder_of_key(state, new, key).is_some()
}

/// Returns whether `node` may set this label on its Node, or remove it if `value` is `None`. With another node's
/// hostname, it would attract the pods that are pinned to that node, and by ending its exclusion the visitors.
pub fn may_set_label(node: &str, key: &str, value: Option<&str>) -> bool {
    names::is_kubelet_label(key)
        && !RESERVED_LABELS.contains(&key)
        && (key != network::node_addresses::EXCLUDED_LABEL || value.is_some())
        && (key != "kubernetes.io/hostname" || value.is_none_or(|value| value == node))
}

/// Returns the keys of a map that change although `is_allowed` rejects their new value, joined by commas.
fn forbidden_changes(
    old: &BTreeMap<String, String>,
    new: &BTreeMap<String, String>,
    is_allowed: impl Fn(&str, Option<&str>) -> bool,
) -> String {
    let keys = new.keys().chain(old.keys().filter(|key| !new.contains_key(*key)));
    let forbidden =
        keys.filter(|key| old.get(*key) != new.get(*key) && !is_allowed(key, new.get(*key).map(String::as_str)));
    Vec::from_iter(forbidden.map(String::as_str)).join(", ")
}

/// Returns the name of the first field that has changed.
fn first_change(fields: &[(&'static str, bool)]) -> Option<&'static str> {
    fields.iter().find(|(_, has_changed)| *has_changed).map(|(name, _)| *name)
}

fn node_spec(node: &Value) -> Result<NodeSpec, String> {
    typed::spec(node).map_err(|error| error.to_string())
}

/// Returns whether a cloud provider sets the ExternalIPs of a Node, instead of the node itself.
pub fn has_provider(node: &Value) -> bool {
    node_spec(node).is_ok_and(|spec| !text(&spec.provider_id).is_empty())
}

/// Checks the ExternalIPs of a Node if they differ from those of `old`.
///
/// # Errors
/// A message with the reason.
pub fn check_external_ips(old: &Value, new: &Value) -> Result<(), String> {
    let reported: NodeMachine = views::status(new)?;
    let addresses = reported.external_ips();
    if addresses == views::stored_status::<NodeMachine>(old).external_ips() {
        return Ok(());
    }
    if has_provider(old) {
        return Err(format!("node {:?} is not allowed to modify its ExternalIP", meta::name(new)));
    }
    if addresses.len() > 2 {
        return Err("status.addresses: a node may have at most 2 ExternalIPs".to_owned());
    }

    for address in addresses {
        let is_unicast = address.parse::<IpAddr>().is_ok_and(|ip| !ip.is_multicast() && ip.to_string() == address);
        if !is_unicast || !objects::kinds::is_endpoint_address(address) {
            return Err(format!("status.addresses: the ExternalIP {address:?} is not a routable unicast address"));
        }
    }
    Ok(())
}

/// Checks the InternalIPs of a Node if they differ from those of `old`. Only then does it read the other Nodes.
///
/// Loopback passes, because a machine without a network has no other address; it never becomes an endpoint. Nodes on
/// one machine share their address, and prove it by the boot id, which a node cannot read from other Nodes.
///
/// # Errors
/// A message that names the address and the reason.
pub fn check_internal_ips(state: &State, old: &Value, new: &Value) -> Result<(), String> {
    let reported: NodeMachine = views::status(new)?;
    let addresses = reported.internal_ips();
    if addresses == views::stored_status::<NodeMachine>(old).internal_ips() {
        return Ok(());
    }
    if addresses.len() > 2 {
        return Err("status.addresses: a node may have at most 2 InternalIPs".to_owned());
    }

    let name = meta::name(new);
    let is_hollow_itself = state.get(&Key::node(name)).is_some_and(|node| is_hollow(node));
    for address in addresses {
        let reject = |reason: String| Err(format!("status.addresses: the InternalIP {address:?} {reason}"));
        let ip = match address.parse::<IpAddr>() {
            Ok(ip) if ip.is_loopback() => continue,
            Ok(ip) if objects::kinds::is_endpoint_address(address) && !ip.is_multicast() => ip,
            _ => return reject("is not a routable unicast address".to_owned()),
        };
        // Addresses are compared as text, so another spelling would hide a duplicate.
        if ip.to_string() != address {
            return reject(format!("must be in canonical form (\"{ip}\")"));
        }
        if is_hollow_itself || state::mutants::is_chosen("node-takes-any-address") {
            continue;
        }

        let quoted = format!("\"{address}\"");
        for (key, other) in state.list(NODES, None).filter(|(key, _)| key.name != name) {
            if is_in_pod_cidr(other, ip) {
                return reject(format!("is in the pod CIDR of node {:?}", key.name));
            }
            if !NodeHeader::new(other).is_ready() || !mentions(other, &quoted) || is_hollow(other) {
                continue;
            }
            let Some(other) = record::parse_or_skip(other) else {
                return reject(format!("may belong to node {:?}, which cannot be read", key.name));
            };
            let is_same_machine = views::stored_status::<NodeMachine>(&other).boot_id() == reported.boot_id();
            if network::internal_ips(&other).any(|theirs| theirs == address) && !is_same_machine {
                return reject(format!(
                    "belongs to node {:?}, which is another machine: give each machine its own --node-ip",
                    key.name
                ));
            }
        }
    }
    Ok(())
}

/// Returns whether a Node's JSON contains `text`. This cheap filter avoids parsing most Nodes.
fn mentions(node: &Record, text: &str) -> bool {
    std::str::from_utf8(&node.body).is_ok_and(|body| body.contains(text))
}

/// Returns the name of a Node on another machine that has the WireGuard key `key`. Peers know one endpoint per key, so
/// a second holder would divert the first one's traffic. Nodes on one machine share their key and their address.
pub fn other_holder_of_key<'a>(state: &'a State, node: &Value, key: &str) -> Option<&'a str> {
    let mut others = state.list(NODES, None).filter(|(other, _)| other.name != meta::name(node));
    let holder = others.find(|(_, other)| {
        mentions(other, key) && {
            // An unreadable Node that mentions the key may hold it.
            let Some(other) = record::parse_or_skip(other) else { return true };
            meta::annotation(&other, WIREGUARD_KEY) == key && network::internal_ip(&other) != network::internal_ip(node)
        }
    });
    holder.map(|(other, _)| other.name.as_str())
}
