//! The fields of pods and Nodes that the node restrictions read.
//!
//! Every status report is checked, so these structs borrow a few fields instead of decoding a whole status. The tests
//! compare their field names with those of `k8s-openapi`.

use serde::Deserialize;
use serde_json::Value;

/// Reads a view of a pod's or Node's `spec`. An absent one is empty.
pub fn spec<'a, T: Deserialize<'a> + Default>(object: &'a Value) -> Result<T, String> {
    member(object, "spec")
}

/// Reads a view of a pod's or Node's `status`. An absent one is empty.
pub fn status<'a, T: Deserialize<'a> + Default>(object: &'a Value) -> Result<T, String> {
    member(object, "status")
}

/// Like [`status`] for a stored object. A malformed status counts as empty: its node can replace it, and every new
/// value is checked.
pub fn stored_status<'a, T: Deserialize<'a> + Default>(object: &'a Value) -> T {
    status(object).unwrap_or_default()
}

fn member<'a, T: Deserialize<'a> + Default>(object: &'a Value, name: &str) -> Result<T, String> {
    let view = Option::<T>::deserialize(&object[name]).map_err(|error| format!("{name}: {error}"))?;
    Ok(view.unwrap_or_default())
}

/// Where a pod runs, from its spec.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodHost<'a> {
    pub node_name: Option<&'a str>,
    pub host_network: Option<bool>,
}

/// The phase in a pod's status.
#[derive(Default, Deserialize)]
pub struct PodProgress<'a> {
    pub phase: Option<&'a str>,
}

/// The addresses in a pod's status.
#[derive(Default, Deserialize)]
pub struct PodAddresses<'a> {
    #[serde(rename = "podIP")]
    primary: Option<&'a str>,
    #[serde(borrow, rename = "podIPs")]
    listed: Option<Vec<PodIp<'a>>>,
}

#[derive(Deserialize)]
struct PodIp<'a> {
    ip: Option<&'a str>,
}

impl PodAddresses<'_> {
    /// Iterates over `podIPs` and `podIP`.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        let listed = self.listed.iter().flatten().filter_map(|entry| entry.ip);
        listed.chain(self.primary).filter(|ip| !ip.is_empty())
    }
}

/// The addresses and the boot id in a Node's status.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeMachine<'a> {
    #[serde(borrow)]
    addresses: Option<Vec<NodeAddress<'a>>>,
    #[serde(borrow)]
    node_info: Option<SystemInfo<'a>>,
}

#[derive(Deserialize)]
struct NodeAddress<'a> {
    #[serde(rename = "type")]
    kind: Option<&'a str>,
    address: Option<&'a str>,
}

#[derive(Deserialize)]
struct SystemInfo<'a> {
    #[serde(rename = "bootID")]
    boot_id: Option<&'a str>,
}

impl<'a> NodeMachine<'a> {
    pub fn internal_ips(&self) -> Vec<&'a str> {
        self.addresses_of_type("InternalIP")
    }

    pub fn external_ips(&self) -> Vec<&'a str> {
        self.addresses_of_type("ExternalIP")
    }

    /// Returns the boot id, or an empty string if the node reports none.
    pub fn boot_id(&self) -> &'a str {
        self.node_info.as_ref().and_then(|info| info.boot_id).unwrap_or_default()
    }

    fn addresses_of_type(&self, kind: &str) -> Vec<&'a str> {
        let matching = self.addresses.iter().flatten().filter(|entry| entry.kind == Some(kind));
        matching.map(|entry| entry.address.unwrap_or_default()).collect()
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1;
    use objects::typed::TypedJson as _;
    use serde_json::json;

    use super::*;

    #[test]
    fn the_views_of_a_pod_have_the_field_names_of_the_api() {
        let pod = v1::Pod {
            spec: Some(v1::PodSpec { node_name: Some("n".into()), host_network: Some(true), ..Default::default() }),
            status: Some(v1::PodStatus {
                phase: Some("Failed".into()),
                pod_ip: Some("10.0.0.1".into()),
                pod_ips: Some(vec![v1::PodIP { ip: "10.0.0.2".into() }]),
                ..Default::default()
            }),
            ..Default::default()
        };
        let pod = pod.to_json();

        let host: PodHost = spec(&pod).expect("a spec");
        assert_eq!((host.node_name, host.host_network), (Some("n"), Some(true)));
        assert_eq!(stored_status::<PodProgress>(&pod).phase, Some("Failed"));
        assert_eq!(Vec::from_iter(stored_status::<PodAddresses>(&pod).iter()), ["10.0.0.2", "10.0.0.1"]);
    }

    #[test]
    fn the_view_of_a_node_has_the_field_names_of_the_api() {
        let address = |kind: &str, address: &str| v1::NodeAddress { type_: kind.into(), address: address.into() };
        let reported = v1::NodeStatus {
            addresses: Some(vec![address("InternalIP", "10.0.0.1"), address("ExternalIP", "192.0.2.1")]),
            node_info: Some(v1::NodeSystemInfo { boot_id: "boot".into(), ..Default::default() }),
            ..Default::default()
        };
        let node = v1::Node { status: Some(reported), ..Default::default() }.to_json();

        let machine: NodeMachine = status(&node).expect("a status");
        assert_eq!(machine.internal_ips(), ["10.0.0.1"]);
        assert_eq!(machine.external_ips(), ["192.0.2.1"]);
        assert_eq!(machine.boot_id(), "boot");
    }

    #[test]
    fn a_malformed_status_is_an_error_unless_it_is_stored() {
        let pod = json!({"status": {"phase": "Failed", "podIP": 5}});
        assert!(status::<PodAddresses>(&pod).is_err());
        assert_eq!(stored_status::<PodAddresses>(&pod).iter().count(), 0);
        assert_eq!(stored_status::<PodProgress>(&pod).phase, Some("Failed"));
    }
}
