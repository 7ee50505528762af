//! The pure part of the cloud controller: decides which cloud resources the cluster needs, and what the cloud's state
//! means for the cluster. The counterpart of Kubernetes' cloud-controller-manager and Cluster Autoscaler.
//!
//! ```text
//! Nodes, Services, PVCs, pods, kube-system/hactl-cloud ─ reconcilers ─▶ journal ─ crate `cloud` ─▶ provider API
//!          ▲                                                              │ outcomes                   │ instances
//!          └────────────── reconcilers ◀──────────────────────────────────┴──── ObservedCloudState ◀───┘
//! ```
//!
//! Provider-specific code is in the `cloud` crate.
//!
//! **Invariant:** a cloud resource is created only after the journal names it, and its name leaves the journal only
//! after the resource is gone from the cloud.

pub mod annotations;
pub mod boot;
mod disks;
mod load_balancers;
pub mod masters;
mod node_groups;
mod nodes;
mod scale_down;
pub mod spec;
mod status;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Taint};
use objects::typed::{self, TypedApiObject, TypedJson};
use serde_json::Value;
use state::resource::{CLAIMS, CONFIG_MAPS, NODES, PODS, SERVICES, VOLUMES};
use state::{ChangeEvent, Key, Record, Resource, State};

use crate::cloud_resources::journal;
use crate::cloud_resources::model::{self, CloudError, CloudErrorKind, CloudInstance, MachineTypeInfo};
use crate::object::header::PodHeader;
use crate::object::{event, record};
use crate::{CloudSettings, ReconcileContext, WriteBatch};
pub use nodes::UNINITIALIZED;

const COMPONENT: &str = "cloud-controller";
/// Time for a new machine to join the cluster before it is replaced, in milliseconds.
const JOIN_TIMEOUT_MS: i64 = 10 * 60_000;

/// The cloud state and machine health that the leader observed, outside the replicated state. A new leader starts
/// empty, and reaches the same decisions once it has observed again.
#[derive(Clone, Debug, Default)]
pub struct ObservedCloudState {
    /// The cloud provider and the cluster's location in it.
    pub cloud: CloudSettings,
    /// The Service annotations that the provider supports, and the limits of its load balancers.
    pub load_balancer_rules: annotations::LoadBalancerCapabilities,
    /// Whether the provider's machines can prove their instance identity.
    pub has_instance_identity: bool,
    /// The cloud's instances by name, each with the time at which it was first listed, in Unix milliseconds.
    pub instances: BTreeMap<String, (CloudInstance, i64)>,
    /// Time at which the latest successful instance list was requested, in Unix milliseconds; 0 if there is none yet.
    pub listed_ms: i64,
    /// The error of the latest attempt to list instances, if it failed.
    pub list_error: Option<CloudError>,
    /// IDs of the instances that the cloud confirmed as gone when queried by ID. Absence from a list alone proves
    /// nothing.
    pub gone: BTreeSet<String>,
    /// Nodes that have missed heartbeats, with the time since their last one.
    pub unresponsive_nodes: BTreeMap<String, Duration>,
    /// The Raft members of the cluster, with their health.
    pub members: Vec<masters::ObservedMasterHealth>,
    /// The provider's description of each machine type, or the error of looking it up.
    pub machine_types: BTreeMap<String, Result<MachineTypeInfo, CloudError>>,
    /// Hash of the cluster's certificate authorities. Join tokens are valid only with this hash.
    pub ca_pin: String,
}

impl ObservedCloudState {
    fn instance(&self, name: &str) -> Option<&CloudInstance> {
        self.instances.get(name).map(|(instance, _)| instance)
    }

    /// Returns whether the latest instance list succeeded, so that decisions about machines may rely on it.
    fn has_current_list(&self) -> bool {
        self.listed_ms != 0 && self.list_error.is_none()
    }

    /// Returns the interval at which to list instances. It is shorter while machines are created or terminated, and
    /// shortest just after one has missed heartbeats.
    pub fn list_interval(&self, state: &State) -> Duration {
        let soonest = Duration::from_secs(2);
        let busy = Duration::from_secs(5);
        let idle = Duration::from_secs(60);
        let is_busy = journal::all(state, "pool").values().any(|one| {
            one.is_wanted()
                && (one.shortage_since_ms.is_some()
                    || matches!(&one.resource, model::DesiredCloudResource::Pool(pool) if !pool.to_terminate.is_empty()))
        }) || journal::all(state, "machine")
            .iter()
            .any(|(name, one)| one.phase == journal::CloudResourcePhase::Done && self.instance(name).is_none())
            || self
                .instances
                .values()
                .any(|(one, since_ms)| one.address.is_empty() && self.listed_ms - since_ms < JOIN_TIMEOUT_MS);
        let silences = self
            .unresponsive_nodes
            .values()
            .copied()
            .chain(self.members.iter().filter_map(|member| member.unresponsive_for));
        silences.map(|silence| (silence / 3).max(soonest)).fold(if is_busy { busy } else { idle }, Duration::min)
    }

    /// Stores an instance list that was requested at `asked_ms`. The IDs in `doubted` were queried explicitly, and are
    /// recorded as gone if the list lacks them.
    pub fn record_instance_list(
        &mut self,
        state: &State,
        asked_ms: i64,
        doubted: Vec<String>,
        listed: Vec<CloudInstance>,
    ) {
        let still = self.suspect_instance_ids(state);
        self.gone.extend(doubted);
        self.gone.retain(|id| still.contains(id) && listed.iter().all(|one| one.id != *id));
        let since = |one: &CloudInstance| self.instances.get(&one.name).map_or(asked_ms, |(_, since_ms)| *since_ms);
        self.instances = listed.iter().map(|one| (one.name.clone(), (one.clone(), since(one)))).collect();
        (self.listed_ms, self.list_error) = (asked_ms, None);
        self.record_members(self.members.clone());
    }

    /// Stores the Raft members, and returns whether they changed. Each member is named after its machine, because a
    /// restore may have given it another name.
    pub fn record_members(&mut self, mut members: Vec<masters::ObservedMasterHealth>) -> bool {
        for member in members.iter_mut().filter(|member| !member.name.starts_with(&self.cloud.cluster)) {
            let is_it = |one: &CloudInstance| {
                one.pool.is_empty() && member.address == format!("{}:{}", one.address, model::API_PORT)
            };
            if let Some((name, _)) = self.instances.iter().find(|(_, (one, _))| is_it(one)) {
                member.name.clone_from(name);
            }
        }
        std::mem::replace(&mut self.members, members) != self.members
    }

    /// Returns the IDs of the instances that may be dead: those of unresponsive nodes and masters.
    pub fn suspect_instance_ids(&self, state: &State) -> BTreeSet<String> {
        let nodes = self
            .unresponsive_nodes
            .keys()
            .filter_map(|name| Some(nodes::instance_id(state.get(&Key::node(name))?).to_owned()));
        let silent = self.members.iter().filter(|member| member.unresponsive_for.is_some());
        let masters = silent.filter_map(|member| Some(journal::get(state, &member.name)?.outputs.id));
        nodes.chain(masters).filter(|id| !id.is_empty()).collect()
    }
}

/// One step of the cloud controller. It reconciles all objects of its concern, on a state that includes the writes of
/// the steps before it.
pub type CloudReconciler = fn(&State, &ObservedCloudState, &mut ReconcileContext) -> Vec<WriteBatch>;

/// All steps of the cloud controller, in the order in which they run.
pub const RECONCILERS: &[CloudReconciler] = &[
    nodes::reconcile,
    nodes::reconcile_routes,
    load_balancers::reconcile,
    disks::reconcile,
    masters::reconcile,
    node_groups::repair_pools,
    node_groups::scale_up,
    scale_down::reconcile,
    status::reconcile,
];

/// Returns whether a state change should trigger the cloud reconcilers soon.
pub fn depends_on(event: &ChangeEvent) -> bool {
    let any = |holds: fn(&Record) -> bool| event.old.iter().chain(&event.new).any(|one| holds(one));
    match Resource::of(&event.key) {
        NODES | journal::EFFECTS | CLAIMS | VOLUMES => true,
        CONFIG_MAPS => event.key == spec::key(),
        SERVICES => any(load_balancers::is_managed),
        PODS => any(|pod| PodHeader::new(pod).has_claims()),
        _ => false,
    }
}

/// Hashes text to ten hex digits. The hash must stay the same in every version, because names of cloud resources
/// contain it.
pub fn digest(text: &str) -> String {
    let mut hasher = siphasher::sip::SipHasher24::new();
    hasher.write(text.as_bytes());
    format!("{:010x}", hasher.finish() >> 24)
}

fn warn(state: &State, object: &Value, problem: &CloudError, cx: &mut ReconcileContext) -> Option<WriteBatch> {
    event::warn_once(state, object, (COMPONENT, &problem.reason()), &problem.to_string(), cx)
}

/// Reads an object that a step reconciles. For a damaged one it adds a Warning Event to `writes` and returns `None`,
/// so that the step goes on with the others.
fn read_or_warn<T: TypedJson>(
    state: &State,
    current: &Record,
    writes: &mut Vec<WriteBatch>,
    cx: &mut ReconcileContext,
) -> Option<TypedApiObject<T>> {
    match record::read(current) {
        Ok(object) => Some(object),
        Err(error) => {
            let key = state.by_uid(&current.header.uid)?;
            let subject = event::subject(key, current, cx)?;
            writes.extend(warn(state, &subject, &CloudErrorKind::Invalid.with_message(error), cx));
            None
        }
    }
}

fn has_finalizer(record: &Record, finalizer: &str) -> bool {
    record.header.finalizers.iter().any(|one| one == finalizer)
}

/// Adds a NoSchedule taint to a Node, or removes it.
fn set_taint(node: &mut Node, key: &str, wanted: bool) {
    let is_present = node.spec.iter().flat_map(|spec| typed::items(&spec.taints)).any(|taint| taint.key == key);
    match (is_present, wanted) {
        (false, true) => taints(node).push(Taint { key: key.into(), effect: "NoSchedule".into(), ..Taint::default() }),
        (true, false) => taints(node).retain(|taint| taint.key != key),
        _ => {}
    }
}

fn taints(node: &mut Node) -> &mut Vec<Taint> {
    node.spec.get_or_insert_default().taints.get_or_insert_default()
}
