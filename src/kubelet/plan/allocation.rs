//! Tracks the node resources allocated to each pod, like `pkg/kubelet/allocation`. Does no IO.
//!
//! A new pod that does not fit is rejected. A resize that does not fit is deferred or marked infeasible. The check is
//! needed because the scheduler sees neither pods that set `nodeName` nor resizes.
//!
//! **Invariant:** containers are created and resized from the allocated resources, not from the pod's current spec.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1 as core;
use objects::kinds::{amounts, pod_amounts};
use objects::quantity::Quantity;
use serde::{Deserialize, Serialize};

use crate::spec::env::NodeResourceAmounts;
use crate::spec::podspec;
use crate::spec::roles;

/// Resource amounts in this order: CPU in millicores, memory in bytes, number of pods.
pub type ResourceAmounts = [i64; 3];
const RESOURCE_NAMES: [&str; 3] = ["cpu", "memory", "pods"];

/// The resources that the node has allocated to one pod.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PodResourceAllocation {
    /// Allocated requests and limits, by container name.
    containers: BTreeMap<String, Option<core::ResourceRequirements>>,
    /// Total requests of the pod, including its overhead.
    pub total: ResourceAmounts,
}

/// Describes the resource that the node has too little of to admit or resize a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InsufficientResource {
    /// Name of the insufficient resource: `cpu`, `memory` or `pods`.
    pub resource: &'static str,
    /// Whether the request exceeds the node's whole capacity, so that it can never be satisfied.
    pub is_infeasible: bool,
    /// Message for the pod's status, in the wording of Kubernetes.
    pub message: String,
}

fn containers(pod: &core::Pod) -> impl Iterator<Item = &core::Container> {
    roles::init_containers(pod).iter().chain(roles::main_containers(pod))
}

impl PodResourceAllocation {
    /// Returns the allocation that the pod's spec requests.
    pub fn from_pod(pod: &core::Pod) -> Self {
        let object = podspec::to_json(pod);
        let parts = [pod_amounts(&object, "requests"), amounts(&object, &["spec", "overhead"])];
        let sum = |resource: &str, number: fn(&Quantity) -> i128| {
            i64::try_from(parts.iter().filter_map(|part| part.get(resource)).map(number).sum::<i128>())
                .unwrap_or(i64::MAX)
        };
        Self {
            containers: containers(pod).map(|one| (one.name.clone(), one.resources.clone())).collect(),
            total: [sum("cpu", Quantity::milli), sum("memory", Quantity::value), 1],
        }
    }

    /// Returns whether this allocation equals the resources in the pod's spec.
    pub fn matches_spec(&self, pod: &core::Pod) -> bool {
        containers(pod).all(|one| self.containers.get(&one.name) == Some(&one.resources))
    }

    /// Returns a copy of the pod with its container resources replaced by the allocated ones.
    pub fn apply_to(&self, pod: &core::Pod) -> core::Pod {
        let mut pod = pod.clone();
        for one in
            pod.spec.iter_mut().flat_map(|spec| spec.init_containers.iter_mut().flatten().chain(&mut spec.containers))
        {
            one.resources = self.containers.get(&one.name).cloned().flatten();
        }
        pod
    }

    /// Checks that this allocation fits on the node next to `others`. A pod may always keep its `previous` amounts.
    ///
    /// # Errors
    /// Returns the first resource that is insufficient.
    pub fn fits(
        &self,
        previous: ResourceAmounts,
        others: &[ResourceAmounts],
        node: NodeResourceAmounts,
        pods: u32,
    ) -> Result<(), InsufficientResource> {
        for (at, capacity) in [node.cpu_millis, node.memory_bytes, pods.into()].into_iter().enumerate() {
            let resource = RESOURCE_NAMES[at];
            let requested = self.total[at];
            let used = others.iter().fold(0_i64, |sum, other| sum.saturating_add(other[at]));
            if requested > previous[at] && requested > capacity - used {
                let message = format!(
                    "Node didn't have enough resource: {resource}, requested: {requested}, used: {used}, capacity: {capacity}"
                );
                return Err(InsufficientResource { resource, is_infeasible: requested > capacity, message });
            }
        }
        Ok(())
    }
}
