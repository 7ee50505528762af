//! Records what a node served before its drain, so that the drain waits for that to return, and for nothing else.
//!
//! **Invariant:** a status from before the reboot never counts as a return. No clocks are compared for that.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::CSINode;
use objects::typed::{self, DecodeError};
use serde::{Deserialize, Serialize};
use state::resource::CSI_NODES;
use state::{Key, Record, Revision, State};

use super::decide::Purpose;
use super::pod::pods_on;
use crate::eviction;
use crate::maintenance::workload::active_pods;
use crate::node::placement;
use crate::object::header::{NodeHeader, PodHeader};
use crate::object::{query, record};

/// Returns the Node annotation with a [`Baseline`] as JSON.
fn annotation(purpose: Purpose) -> &'static str {
    match purpose {
        Purpose::Reboot => "hactl.io/reboot",
        Purpose::Removal => "hactl.io/removal",
    }
}

/// A node at the start of its drain.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Baseline {
    /// The revision at the start. A later pod has ignored the cordon, as its replacement would.
    pub revision: Revision,
    /// The time of the start, in Unix milliseconds.
    pub started_ms: i64,
    /// Whether the node's cordon is the drain's, and not a user's.
    pub owns_cordon: bool,
    /// The workloads whose pods on the node were all Ready, by [`workload_uid`].
    workloads: BTreeMap<String, ServingWorkload>,
    /// The names of the registered CSI drivers.
    drivers: BTreeSet<String>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ServingWorkload {
    /// The number of its active pods in the cluster.
    replicas: usize,
    /// The transition times of the Ready conditions of its pods on the node, in Unix milliseconds.
    ready_since_ms: BTreeSet<i64>,
    /// Whether an operator has created its pod for the node, and a PodDisruptionBudget says that it is meant to last.
    serves_node: bool,
    /// Whether its pod on the node uses a claim.
    has_claims: bool,
}

/// Returns the UID of a pod's controller, or its own if it has none.
fn workload_uid(pod: &Record) -> &str {
    query::controller_of(pod).unwrap_or(&pod.header.uid)
}

fn registered_drivers(state: &State, node: &str) -> Result<BTreeSet<String>, DecodeError> {
    let Some(stored) = state.get(&CSI_NODES.key("", node)) else { return Ok(BTreeSet::new()) };
    let drivers = record::decode::<CSINode>(stored)?.spec.drivers;
    Ok(drivers.into_iter().map(|driver| driver.name).collect())
}

impl Baseline {
    /// Observes the named node at `now_ms`, in Unix milliseconds.
    ///
    /// # Errors
    /// Fails if its CSINode is unreadable.
    pub fn observe(state: &State, node: &str, now_ms: i64) -> Result<Self, DecodeError> {
        let mut workloads = BTreeMap::<String, ServingWorkload>::new();
        let mut broken = BTreeSet::new();
        for (key, pod) in pods_on(state, node).filter(|(_, pod)| pod.header.deletion_ms == 0) {
            let uid = workload_uid(pod);
            if !PodHeader::new(pod).is_ready() {
                broken.insert(uid);
            }
            let workload = workloads.entry(uid.to_owned()).or_insert_with(|| ServingWorkload {
                replicas: active_pods(state, uid).count(),
                ready_since_ms: BTreeSet::new(),
                serves_node: placement::is_bound_by_operator(state, pod)
                    && !eviction::budgets_of(state, &key.namespace, pod).is_empty(),
                has_claims: PodHeader::new(pod).has_claims(),
            });
            workload.ready_since_ms.extend(PodHeader::new(pod).ready_since_ms());
        }
        workloads.retain(|uid, _| !broken.contains(uid.as_str()));

        let drivers = registered_drivers(state, node)?;
        Ok(Self { revision: state.revision(), started_ms: now_ms, owns_cordon: false, workloads, drivers })
    }

    /// Reads the baseline of a Node. Returns `None` if it has none, or if a user has made it unreadable.
    pub fn read(node: &Node, purpose: Purpose) -> Option<Self> {
        serde_json::from_str(typed::annotation(&node.metadata, annotation(purpose))?).ok()
    }

    /// Stores the baseline in a Node.
    pub fn write(&self, node: &mut Node, purpose: Purpose) {
        typed::set_annotation(&mut node.metadata, annotation(purpose), serde_json::json!(self).to_string());
    }

    /// Removes the baseline from a Node.
    pub fn remove(node: &mut Node, purpose: Purpose) {
        typed::remove_annotation(&mut node.metadata, annotation(purpose));
    }

    /// Returns the number of pods that the controller with this UID had, or 0 if it did not serve on the node.
    pub fn replicas(&self, uid: &str) -> usize {
        self.workloads.get(uid).map_or(0, |workload| workload.replicas)
    }

    /// Iterates over the UIDs of the workloads that served on the node with a claim.
    pub fn workloads_with_claims(&self) -> impl Iterator<Item = &str> {
        self.workloads.iter().filter(|(_, workload)| workload.has_claims).map(|(uid, _)| uid.as_str())
    }

    /// Describes a pod or a CSI driver that has served on the node, and has not returned since the reboot.
    ///
    /// # Errors
    /// Fails if the node's CSINode is unreadable.
    pub fn missing(&self, state: &State, node: &str) -> Result<Option<String>, DecodeError> {
        for (key, pod) in pods_on(state, node).filter(|(_, pod)| pod.header.deletion_ms == 0) {
            let Some(workload) = self.workloads.get(workload_uid(pod)) else { continue };
            let header = PodHeader::new(pod);
            let is_stale = header.ready_since_ms().is_some_and(|since_ms| workload.ready_since_ms.contains(&since_ms));
            if !header.is_ready() || is_stale {
                return Ok(Some(format!("pod {}/{} is not Ready again on {node}", key.namespace, key.name)));
            }
        }

        if let Some(key) = self.controller_without_pod(state, node) {
            let owner = format!("{}.{}/{}", key.resource, key.group, key.name);
            return Ok(Some(format!("the operator of {owner} has not created its pod again on {node}")));
        }

        let registered = registered_drivers(state, node)?;
        let driver = self.drivers.difference(&registered).next();
        Ok(driver.map(|driver| format!("the CSI driver {driver} is not registered again on {node}")))
    }

    /// Returns a controller whose pod served the node and has not been replaced. A storage operator may do that
    /// only when the cordon is gone, and attach no volume there before.
    fn controller_without_pod<'a>(&self, state: &'a State, node: &str) -> Option<&'a Key> {
        if NodeHeader::new(state.get(&Key::node(node))?).is_unschedulable() {
            return None;
        }
        for (uid, workload) in &self.workloads {
            if workload.serves_node
                && let Some(key) = state.by_uid(uid)
                && state.get(key).is_some_and(|controller| controller.header.deletion_ms == 0)
                && active_pods(state, uid).next().is_none()
            {
                return Some(key);
            }
        }
        None
    }
}
