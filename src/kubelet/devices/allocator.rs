//! Decides which devices a container gets, and when they are free again. Does no IO.
//!
//! **Invariant:** a device belongs to one pod. Two of its containers share it only if they never run at the same time.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1 as core;
use serde::{Deserialize, Serialize};

use super::edits::ContainerEdits;
use super::error::DeviceError;
use crate::runtime::{RuntimeContainer, RuntimeContainerState, label};
use crate::spec::roles;

/// The IDs of devices of one resource.
pub type DeviceIds = BTreeSet<String>;

/// Identifies one container's request for one resource.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AllocationKey {
    /// The UID of the pod.
    pub pod_uid: String,
    /// The container's name in the pod's spec.
    pub container: String,
    /// The name of the extended resource.
    pub resource: String,
}

/// The devices of one resource that one container has.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Allocation {
    /// The container and the resource.
    pub key: AllocationKey,
    /// The devices.
    pub ids: DeviceIds,
    /// The sandbox for which `edits` are valid. `None` if they must be requested before each start.
    pub sandbox_id: Option<String>,
    /// The plugin's response to `Allocate`.
    pub edits: ContainerEdits,
}

/// The devices from which a request is met.
#[derive(Debug, Default)]
pub struct Candidates {
    /// The devices that the container gets in any case.
    pub required: DeviceIds,
    /// The devices from which the remainder is chosen. Empty if there is no choice.
    pub optional: DeviceIds,
}

impl Candidates {
    /// Returns `count` devices. Preferred devices that are not candidates are ignored.
    pub fn choose(&self, count: usize, preferred: &DeviceIds) -> DeviceIds {
        let optional = self.optional.intersection(preferred).chain(self.optional.difference(preferred));
        self.required.iter().chain(optional).take(count).cloned().collect()
    }
}

/// The allocations of a node. Its JSON form is the device checkpoint.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Allocator {
    /// The resources for which a plugin has ever registered. Other extended resources have no devices.
    pub resources: BTreeSet<String>,
    allocations: Vec<Allocation>,
}

impl Allocator {
    /// Returns a container's allocation of a resource.
    pub fn get(&self, key: &AllocationKey) -> Option<&Allocation> {
        self.allocations.iter().find(|allocation| allocation.key == *key)
    }

    /// Adds or replaces an allocation.
    pub fn insert(&mut self, allocation: Allocation) {
        self.allocations.retain(|other| other.key != allocation.key);
        self.allocations.push(allocation);
    }

    /// Takes the unhealthy devices from the containers that never run together with the container of `key`, which is
    /// about to start. Otherwise the pod would hold both a device that recovers and its replacement.
    pub fn release_unhealthy(&mut self, pod: &core::Pod, key: &AllocationKey, healthy: &DeviceIds) {
        for other in self.allocations.iter_mut().filter(|other| other.key.resource == key.resource) {
            let is_idle =
                other.key.pod_uid == key.pod_uid && run_in_sequence(pod, &other.key.container, &key.container);
            if is_idle && !other.ids.is_subset(healthy) {
                other.ids.retain(|id| healthy.contains(id));
                other.sandbox_id = None;
            }
        }
    }

    /// Frees the devices of the pods whose containers have exited, except for `active_pods`, which may start more.
    /// Restores from the containers' labels what a lost checkpoint held.
    pub fn reconcile(&mut self, mut active_pods: BTreeSet<String>, containers: &[RuntimeContainer]) {
        for container in containers {
            // Most containers do not have the label.
            let devices: BTreeMap<String, DeviceIds> =
                serde_json::from_str(container.label(label::DEVICES)).unwrap_or_default();
            self.resources.extend(devices.keys().cloned());
            // A created container may still start, although the call to start it has failed.
            if container.state == RuntimeContainerState::Exited {
                continue;
            }

            let pod_uid = container.label(label::POD_UID);
            let name = container.label(label::CONTAINER);
            active_pods.insert(pod_uid.to_owned());
            for (resource, ids) in devices {
                let key = AllocationKey { pod_uid: pod_uid.to_owned(), container: name.to_owned(), resource };
                if self.get(&key).is_none_or(|known| known.ids != ids) {
                    self.insert(Allocation { key, ids, sandbox_id: None, edits: ContainerEdits::default() });
                }
            }
        }
        self.allocations.retain(|allocation| active_pods.contains(&allocation.key.pod_uid));
    }

    /// Returns the candidates for a request of `count` devices. The container's previous devices come first, and then
    /// those of its pod, so that a pod holds no more devices than the scheduler has counted.
    ///
    /// # Errors
    /// Fails if too few of the `healthy` devices are available.
    pub fn candidates(
        &self,
        pod: &core::Pod,
        key: &AllocationKey,
        count: usize,
        healthy: &DeviceIds,
    ) -> Result<Candidates, DeviceError> {
        let mut available = healthy.clone();
        let mut previous = DeviceIds::new();
        let mut reusable = DeviceIds::new();
        for other in self.allocations.iter().filter(|other| other.key.resource == key.resource) {
            if other.key == *key {
                previous.clone_from(&other.ids);
            } else if other.key.pod_uid == key.pod_uid && run_in_sequence(pod, &other.key.container, &key.container) {
                reusable.extend(other.ids.iter().cloned());
            } else {
                for id in &other.ids {
                    available.remove(id);
                }
            }
        }
        if available.len() < count {
            return Err(DeviceError::Insufficient { requested: count, available: available.len() });
        }

        let mut candidates = Candidates::default();
        for group in [&previous, &reusable, healthy] {
            let missing = count - candidates.required.len();
            if missing == 0 {
                break;
            }
            let usable: DeviceIds = group.iter().filter_map(|id| available.take(id)).collect();
            if usable.len() > missing {
                candidates.optional = usable;
                break;
            }
            candidates.required.extend(usable);
        }
        Ok(candidates)
    }
}

/// Returns whether the earlier of two containers exits before the later one starts.
fn run_in_sequence(pod: &core::Pod, one: &str, other: &str) -> bool {
    let earlier = roles::init_containers(pod).iter().find(|init| init.name == one || init.name == other);
    earlier.is_some_and(|init| !roles::is_sidecar(init))
}
