//! A Service gets its former addresses and ports where they are free.

use k8s_openapi::api::core::v1::Service;
use objects::typed::TypedJson as _;
use serde_json::Value;
use state::{Key, State};

use crate::network::address_request::requests_address;
use crate::network::load_balancer::assigned_addresses;
use crate::object::{json, record};

/// The annotation with which a returning Service asks the pool for its former addresses.
pub const ADDRESS_HINT: &str = "metallb.io/loadBalancerIPs";

const CLUSTER_IP_FIELDS: [&str; 2] = ["spec.clusterIP", "spec.clusterIPs"];

/// Takes out of `service` the cluster IPs and node ports that it cannot have, and returns a remark for each that it
/// has lost to another Service. `current` is the Service as it is now, or null.
pub(super) fn fit(now: &State, key: &Key, service: &mut Value, current: &Value) -> Vec<String> {
    let is_taken = |allocation: String| now.allocation_holder(&allocation).is_some_and(|holder| holder != key);
    let mut remarks = Vec::new();

    let has_address = |service: &Value| !matches!(json::text(service, "spec.clusterIP"), "" | "None");
    let addresses = json::items(service, "spec.clusterIPs").iter().filter_map(Value::as_str);
    let taken = addresses.filter(|address| is_taken(format!("clusterip/{address}"))).collect::<Vec<_>>().join(" ");
    if has_address(service) && has_address(current) {
        // They cannot be changed.
        CLUSTER_IP_FIELDS.iter().for_each(|field| json::copy(service, current, field));
    } else if !taken.is_empty() {
        remarks.push(format!("cannot have its address {taken}, which is taken"));
        CLUSTER_IP_FIELDS.iter().for_each(|field| json::remove(service, field));
    }

    for port in json::items_mut(service, "spec.ports") {
        let number = json::count(port, "nodePort");
        if is_taken(format!("nodeport/{}/{number}", json::text(port, "protocol"))) {
            let same = json::items(current, "spec.ports").iter().find(|other| other["name"] == port["name"]);
            json::copy(port, same.unwrap_or(&Value::Null), "nodePort");
            remarks.push(format!("cannot have its node port {number}, which is taken"));
        }
    }
    let health_port = "spec.healthCheckNodePort";
    let is_fixed = json::int(service, health_port).is_some() && json::int(current, health_port).is_some();
    if is_fixed || is_taken(format!("nodeport/TCP/{}", json::count(service, health_port))) {
        json::copy(service, current, health_port);
    }
    remarks
}

/// Adds [`ADDRESS_HINT`] to a returning Service if the addresses that `saved` had from the pool are free. Returns
/// whether it has.
pub(super) fn request_former_addresses(now: &State, key: &Key, service: &mut Value, saved: &Value) -> bool {
    let Ok(saved) = Service::from_json(saved) else { return false };
    let addresses = assigned_addresses(&saved);
    let others = now.load_balancers().filter(|(other, _)| *other != key);
    let mut held =
        others.filter_map(|(_, other)| record::decode_or_skip(other)).flat_map(|one| assigned_addresses(&one));
    if addresses.is_empty() || requests_address(&saved) || held.any(|address| addresses.contains(&address)) {
        return false;
    }

    let list = addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    json::set_entry(service, "metadata.annotations", ADDRESS_HINT, list.into());
    true
}
