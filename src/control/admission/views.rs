//! The fields of pods and Nodes that the admission plugins read.
//!
//! The plugins run for every new pod and every status report, so these structs borrow a few fields instead of decoding
//! a whole spec or status. The tests compare their field names with those of `k8s-openapi`.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::api::resource;
use objects::kinds::ResourceQuantities;
use objects::quantity::Quantity;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use state::Resource;
use state::resource::{
    CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, POD_TEMPLATES, REPLICA_SETS, REPLICATION_CONTROLLERS, STATEFUL_SETS,
};

use super::AdmissionError;

/// Returns the pod template of a workload or a PodTemplate, or `None` for any other object, including a Pod.
pub fn pod_template<'a>(resource: Resource<'_>, object: &'a Value) -> Option<&'a Value> {
    let path: &[&str] = match resource {
        POD_TEMPLATES => &["template"],
        DAEMON_SETS | DEPLOYMENTS | JOBS | REPLICA_SETS | REPLICATION_CONTROLLERS | STATEFUL_SETS => {
            &["spec", "template"]
        }
        CRON_JOBS => &["spec", "jobTemplate", "spec", "template"],
        _ => return None,
    };
    objects::meta::at(object, path)
}

/// Reads a view of a pod's or Node's `spec`. An absent one is empty.
pub fn spec<'a, T: Deserialize<'a> + Default>(object: &'a Value) -> Result<T, String> {
    member(object, "spec")
}

/// Like [`spec`], with the error as a plugin's rejection.
pub fn pod_spec<'a, T: Deserialize<'a> + Default>(pod: &'a Value) -> Result<T, AdmissionError> {
    spec(pod).map_err(AdmissionError::Forbidden)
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

/// The fields of a pod's spec that name its ServiceAccount, PriorityClass and RuntimeClass, or come from them.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodOptions<'a> {
    pub service_account_name: Option<&'a str>,
    pub automount_service_account_token: Option<bool>,
    pub image_pull_secrets: Option<Vec<IgnoredAny>>,
    pub priority_class_name: Option<&'a str>,
    pub priority: Option<i64>,
    pub preemption_policy: Option<&'a str>,
    pub runtime_class_name: Option<&'a str>,
    #[serde(borrow)]
    pub overhead: Option<ResourceList<'a>>,
}

/// The tolerations in a pod's spec.
#[derive(Default, Deserialize)]
pub struct PodTolerations<'a> {
    #[serde(borrow)]
    tolerations: Option<Vec<Toleration<'a>>>,
}

#[derive(Deserialize)]
struct Toleration<'a> {
    key: Option<&'a str>,
    effect: Option<&'a str>,
}

impl PodTolerations<'_> {
    /// Returns whether the pod has a toleration for the NoExecute taint with this key, whatever its value and duration.
    pub fn covers_no_execute(&self, taint: &str) -> bool {
        self.tolerations.iter().flatten().any(|toleration| {
            let key = toleration.key.unwrap_or_default();
            let effect = toleration.effect.unwrap_or_default();
            (key.is_empty() || key == taint) && (effect.is_empty() || effect == "NoExecute")
        })
    }
}

/// The containers in a pod's spec, each as the view `C`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodContainers<C> {
    containers: Option<Vec<C>>,
    init_containers: Option<Vec<C>>,
    ephemeral_containers: Option<Vec<C>>,
}

impl<C> PodContainers<C> {
    /// Iterates over the regular containers and then the init containers. Ephemeral containers have no resources.
    pub fn with_resources(&self) -> impl Iterator<Item = &C> {
        self.containers.iter().chain(&self.init_containers).flatten()
    }

    /// Iterates over the regular, init and ephemeral containers.
    pub fn all(&self) -> impl Iterator<Item = &C> {
        self.with_resources().chain(self.ephemeral_containers.iter().flatten())
    }
}

/// The image of a container.
#[derive(Default, Deserialize)]
pub struct ContainerImage<'a> {
    pub name: Option<&'a str>,
    pub image: Option<&'a str>,
}

/// The resources of a container.
#[derive(Default, Deserialize)]
pub struct ContainerResources<'a> {
    pub name: Option<&'a str>,
    #[serde(borrow)]
    resources: Option<ResourceRequirements<'a>>,
}

#[derive(Deserialize)]
struct ResourceRequirements<'a> {
    #[serde(borrow)]
    requests: Option<ResourceList<'a>>,
    #[serde(borrow)]
    limits: Option<ResourceList<'a>>,
}

impl<'a> ContainerResources<'a> {
    pub fn requests(&self) -> Option<&ResourceList<'a>> {
        self.resources.as_ref()?.requests.as_ref()
    }

    pub fn limits(&self) -> Option<&ResourceList<'a>> {
        self.resources.as_ref()?.limits.as_ref()
    }
}

/// Quantities by resource name.
#[derive(Deserialize)]
#[serde(transparent)]
pub struct ResourceList<'a>(#[serde(borrow)] BTreeMap<&'a str, Value>);

impl ResourceList<'_> {
    pub fn contains(&self, resource: &str) -> bool {
        self.0.get(resource).is_some_and(|amount| !amount.is_null())
    }

    /// Parses the quantities, and leaves out those that are malformed.
    pub fn amounts(&self) -> ResourceQuantities {
        let parse = |amount: &Value| Quantity::parse(amount.as_str()?).ok();
        self.0.iter().filter_map(|(resource, amount)| Some(((*resource).to_owned(), parse(amount)?))).collect()
    }
}

/// Parses a resource list of a `k8s-openapi` struct, like [`ResourceList::amounts`].
pub fn amounts(list: &Option<BTreeMap<String, resource::Quantity>>) -> ResourceQuantities {
    let entries = list.iter().flatten();
    entries.filter_map(|(resource, amount)| Some((resource.clone(), Quantity::parse(&amount.0).ok()?))).collect()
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
    fn the_views_of_a_pod_spec_have_the_field_names_of_the_api() {
        let cpu = Some(BTreeMap::from([("cpu".to_owned(), resource::Quantity("1".into()))]));
        let container = |name: &str| v1::Container {
            name: name.into(),
            image: Some("image".into()),
            resources: Some(v1::ResourceRequirements { requests: cpu.clone(), limits: cpu.clone(), claims: None }),
            ..Default::default()
        };
        let toleration = |key: &str, effect: &str| v1::Toleration {
            key: Some(key.into()),
            effect: Some(effect.into()),
            ..Default::default()
        };
        let typed = v1::PodSpec {
            service_account_name: Some("account".into()),
            automount_service_account_token: Some(false),
            image_pull_secrets: Some(vec![v1::LocalObjectReference::default()]),
            priority_class_name: Some("high".into()),
            priority: Some(7),
            preemption_policy: Some("Never".into()),
            runtime_class_name: Some("sandbox".into()),
            overhead: cpu.clone(),
            tolerations: Some(vec![toleration("a", "NoExecute"), toleration("b", "NoSchedule")]),
            containers: vec![container("main")],
            init_containers: Some(vec![container("init")]),
            ephemeral_containers: Some(vec![v1::EphemeralContainer { name: "debug".into(), ..Default::default() }]),
            ..Default::default()
        };
        let pod = v1::Pod { spec: Some(typed), ..Default::default() }.to_json();

        let options: PodOptions = spec(&pod).expect("a spec");
        assert_eq!(options.service_account_name, Some("account"));
        assert_eq!(options.automount_service_account_token, Some(false));
        assert!(options.image_pull_secrets.is_some());
        assert_eq!(options.priority_class_name, Some("high"));
        assert_eq!(options.priority, Some(7));
        assert_eq!(options.preemption_policy, Some("Never"));
        assert_eq!(options.runtime_class_name, Some("sandbox"));
        assert_eq!(options.overhead.expect("an overhead").amounts(), amounts(&cpu));

        let tolerations: PodTolerations = spec(&pod).expect("a spec");
        assert_eq!(["a", "b"].map(|taint| tolerations.covers_no_execute(taint)), [true, false]);

        let images: PodContainers<ContainerImage> = spec(&pod).expect("a spec");
        assert_eq!(Vec::from_iter(images.all().filter_map(|container| container.name)), ["main", "init", "debug"]);
        assert_eq!(Vec::from_iter(images.all().filter_map(|container| container.image)), ["image", "image"]);

        let resources: PodContainers<ContainerResources> = spec(&pod).expect("a spec");
        let main = resources.with_resources().next().expect("a container");
        assert_eq!(main.name, Some("main"));
        assert!(main.requests().is_some_and(|requests| requests.contains("cpu")));
        assert!(main.limits().is_some_and(|limits| limits.contains("cpu")));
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
