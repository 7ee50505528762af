//! Marks a pod for replacement, so that its ReplicaSet creates another pod while this one still exists (make before
//! break).
//!
//! | Reason | Marked by | Deleted or unmarked by |
//! |---|---|---|
//! | `NodeFailure` | the node lifecycle controller | the same when Kubernetes would evict it, or its ReplicaSet |
//! | `NodeReturned` | the node lifecycle controller | its ReplicaSet, which keeps either it or its stand-in |
//! | `Rebalance` | the descheduler | the descheduler, within the PodDisruptionBudget |
//!
//! The mark is a status condition, which neither a kubelet's report nor a user without access to `pods/status` changes.
//! A stand-in has an annotation instead. Users can set that, but it grants nothing and is read only among the pods of
//! one controller.

use std::collections::BTreeSet;
use std::time::Duration;

use objects::kinds::pod_fields;
use objects::meta;
use serde_json::Value;
use state::{Key, Record, State};

use crate::object::conditions::{self, StatusConditionFields};
use crate::object::header::PodHeader;
use crate::object::{json, query, record, write};
use crate::storage::{self, SharingMode};
use crate::{ReconcileContext, WriteBatch};

/// The type of the pod condition that is true while the pod is being replaced.
pub const CONDITION: &str = pod_fields::REPLACING;
/// The annotation of a stand-in, whose value is the [`replica_name`] of its original.
pub const STAND_IN_FOR: &str = pod_fields::STAND_IN_FOR;
/// The reason of [`CONDITION`] on a stand-in that gets no traffic. Such a pod still counts as a replica.
pub const STANDBY: &str = "Standby";
/// The reason of [`CONDITION`] on an earlier stand-in that gets no traffic. It counts as [`Reason::NodeReturned`].
pub const RETURNED_STANDBY: &str = "ReturnedStandby";
const STANDBY_MESSAGE: &str =
    "The pod's original gets the traffic, because it has local data or this pod may be starting";
/// Time for which a pod must be Ready after its node's return. At first, its status may date from before a reboot.
pub const SETTLE_TIME: Duration = Duration::from_secs(10);
/// Time after which a container without a readiness or startup probe is taken to serve.
pub const WARM_UP_TIME: Duration = Duration::from_secs(60);

/// Why a pod is being replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The pod's node has failed, and the pod does not serve.
    NodeFailure,
    /// The pod's node has returned, and the pod's stand-in still exists.
    NodeReturned,
    /// The pod serves, but another node fits it better.
    Rebalance,
}

impl Reason {
    /// Returns the `reason` of the pod's condition.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NodeFailure => "NodeFailure",
            Self::NodeReturned => "NodeReturned",
            Self::Rebalance => "Rebalance",
        }
    }

    /// Returns the `message` of the pod's condition.
    pub(crate) fn message(self) -> &'static str {
        match self {
            Self::NodeFailure => "The pod's node has failed. A stand-in runs until the pod returns or is evicted",
            Self::NodeReturned => {
                "The pod's node has returned. It stays if it has local data, or serves on a steady node"
            }
            Self::Rebalance => "Another node fits the pod better. The pod is evicted when a replacement is available",
        }
    }
}

/// Returns the write that marks a pod, or `None` if it has this mark or is unreadable. Check [`can_overlap`] first.
pub fn mark(key: &Key, pod: &Record, reason: Reason, cx: &ReconcileContext) -> Option<WriteBatch> {
    let mut object = record::parse(pod).ok()?;
    if PodHeader::new(pod).replacement_reason() != Some(reason) {
        // The transition time is that of the reason.
        remove_mark(&mut object);
    }
    set_mark(&mut object, reason.as_str(), reason.message(), cx);
    write::update_status(key, pod, &object, cx)
}

/// Returns the write after which a pod counts as a replica again, or `None` if it has no mark or is unreadable.
///
/// A lost pod keeps the condition with the status `False`, so that its ReplicaSet prefers it to an unready replacement.
/// A pod on standby stays on standby.
pub fn unmark(key: &Key, pod: &Record, cx: &ReconcileContext) -> Option<WriteBatch> {
    let reason = PodHeader::new(pod).replacement_reason()?;
    let mut object = record::parse(pod).ok()?;
    if PodHeader::new(pod).is_on_standby() {
        set_mark(&mut object, STANDBY, STANDBY_MESSAGE, cx);
    } else if reason != Reason::Rebalance {
        let condition = StatusConditionFields { kind: CONDITION, status: "False", reason: "NodeReturned", message: "" };
        conditions::set_on_pod(&mut object, &condition, cx.now);
    } else {
        remove_mark(&mut object);
    }
    write::update_status(key, pod, &object, cx)
}

/// Returns the write that takes an unmarked or returned pod out of its Services or back, or `None` if it changes
/// nothing or the pod is unreadable.
pub(crate) fn set_standby(key: &Key, pod: &Record, is_on_standby: bool, cx: &ReconcileContext) -> Option<WriteBatch> {
    let mut object = record::parse(pod).ok()?;
    let returned = Reason::NodeReturned;
    let has_returned = PodHeader::new(pod).replacement_reason() == Some(returned);
    match (is_on_standby, has_returned) {
        (true, true) => set_mark(&mut object, RETURNED_STANDBY, STANDBY_MESSAGE, cx),
        (true, false) => set_mark(&mut object, STANDBY, STANDBY_MESSAGE, cx),
        (false, true) => set_mark(&mut object, returned.as_str(), returned.message(), cx),
        (false, false) => remove_mark(&mut object),
    }
    write::update_status(key, pod, &object, cx)
}

fn set_mark(pod: &mut Value, reason: &str, message: &str, cx: &ReconcileContext) {
    conditions::set_on_pod(pod, &StatusConditionFields { kind: CONDITION, status: "True", reason, message }, cx.now);
}

fn remove_mark(pod: &mut Value) {
    if let Some(all) = meta::at_mut(pod, &["status", "conditions"]).and_then(Value::as_array_mut) {
        all.retain(|condition| condition["type"] != CONDITION);
    }
}

/// Returns the name that a pod shares with its stand-ins and with theirs, which is that of the first of them.
pub fn replica_name<'a>(key: &'a Key, pod: &'a Record) -> &'a str {
    PodHeader::new(pod).stand_in_for().unwrap_or(&key.name)
}

/// Returns the name of the pod for which this one stands in, or `None` if there is none or the move is final.
pub fn original_of<'a>(state: &'a State, namespace: &str, pod: &'a Record) -> Option<&'a str> {
    let name = PodHeader::new(pod).stand_in_for()?;
    let owner = query::controller_of(pod)?;
    let precedes = |other: &Record| {
        other.created < pod.created && PodHeader::new(other).is_awaited() && query::controller_of(other) == Some(owner)
    };
    if state.get(&Key::new("", "pods", namespace, name)).is_some_and(|first| precedes(first)) {
        return Some(name);
    }

    let mut siblings = query::controlled_by(state, owner, ("", "pods"));
    let found =
        siblings.find(|(key, other)| key.namespace == namespace && precedes(other) && replica_name(key, other) == name);
    found.map(|(key, _)| key.name.as_str())
}

/// Returns the pod that counts as the replica in place of this one, or `None` if there is none or the move is final.
pub(crate) fn stand_in_of<'a>(state: &'a State, key: &Key, pod: &'a Record) -> Option<(&'a Key, &'a Record)> {
    if !PodHeader::new(pod).is_awaited() {
        return None;
    }
    let name = replica_name(key, pod);
    for (other_key, other) in query::controlled_by(state, query::controller_of(pod)?, ("", "pods")) {
        let header = PodHeader::new(other);
        let is_replica = other_key.namespace == key.namespace && header.is_active() && !header.is_awaited();
        if is_replica && header.stand_in_for() == Some(name) {
            return Some((other_key, other));
        }
    }
    None
}

/// Describes a pod's part in a move that is not final, for `hactl why`.
pub(crate) fn explain(state: &State, key: &Key, pod: &Record) -> Option<String> {
    let header = PodHeader::new(pod);
    if header.is_awaited() && !header.is_lost() && !header.is_on_standby() {
        return Some(format!("{}.", Reason::NodeReturned.message()));
    }
    let original = original_of(state, &key.namespace, pod)?;
    if header.is_on_standby() {
        return Some(format!(
            "It is on standby for pod {original}. {STANDBY_MESSAGE}. Give `kubectl exec` and `kubectl logs` the name \
             of a pod, because they may choose this one for the workload."
        ));
    }
    Some(format!(
        "It stands in for pod {original}, whose node failed, and preempts nothing while that pod may stay. To make \
         the move final and give up that pod's local data, run `kubectl delete pod {original} -n {} --wait=false`.",
        key.namespace
    ))
}

/// Returns whether a pod, given as JSON, has data that a pod on another node would not have.
pub fn keeps_local_data(pod: &Value) -> bool {
    let is_own = |volume: &Value| volume["emptyDir"].is_object() || volume["ephemeral"].is_object();
    json::items(pod, "spec.volumes").iter().any(is_own) || writes_to_host(pod)
}

/// Returns whether a container of a parsed pod mounts a `hostPath` volume for writing.
pub(crate) fn writes_to_host(pod: &Value) -> bool {
    let volumes = json::items(pod, "spec.volumes").iter().filter(|volume| volume["hostPath"].is_object());
    let names = BTreeSet::from_iter(volumes.map(|volume| json::text(volume, "name")));
    let containers = json::items(pod, "spec.initContainers").iter().chain(json::items(pod, "spec.containers"));
    let mut mounts = containers.flat_map(|container| json::items(container, "volumeMounts"));
    mounts.any(|mount| mount["readOnly"] != true && names.contains(json::text(mount, "name")))
}

/// Why a second copy of a pod is unsafe or useless. The text is a clause about the pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OverlapError {
    /// Nothing would create the copy.
    #[error("it has no controller")]
    NoController,
    /// The pod belongs to a Job, a StatefulSet, a DaemonSet or an operator.
    #[error("its controller is not a ReplicaSet or ReplicationController")]
    OtherController,
    /// The pod has opted in to fencing.
    #[error("it runs at most once")]
    AtMostOnce,
    /// The copy would be on the same node.
    #[error("its template sets nodeName")]
    NamedNode,
    /// The Deployment stops old pods before it starts new ones.
    #[error("its Deployment has the strategy Recreate")]
    Recreate,
    /// The Deployment allows no extra pod.
    #[error("its Deployment has maxSurge 0")]
    NoSurge,
    /// The copy would find an empty directory.
    #[error("it writes to a hostPath")]
    HostPath,
    /// Only the pod's node can access one of its volumes.
    #[error("its volume is on its node")]
    LocalVolume,
    /// A claim is not known to allow pods on several nodes.
    #[error("its claim allows only one writer")]
    ExclusiveClaim,
    /// A record is damaged.
    #[error("it or its controller is unreadable")]
    Unreadable,
}

/// Returns whether [`check_overlap`] succeeds.
pub fn can_overlap(state: &State, key: &Key, pod: &Record) -> bool {
    check_overlap(state, key, pod).is_ok()
}

/// Checks that a replacement may run on another node while this pod still runs. Parses the pod, its owners and claims.
///
/// # Errors
/// Returns the first reason against it.
pub fn check_overlap(state: &State, key: &Key, pod: &Record) -> Result<(), OverlapError> {
    if PodHeader::new(pod).is_at_most_once() {
        return Err(OverlapError::AtMostOnce);
    }
    check_owners(state, key, pod)?;
    if storage::is_pinned(state, pod, &pod.header.node) {
        return Err(OverlapError::LocalVolume);
    }
    if !storage::claims_of(&key.namespace, pod).all(|claim| claim_allows_overlap(state, &claim, pod)) {
        return Err(OverlapError::ExclusiveClaim);
    }
    if writes_to_host(&parse(pod)?) { Err(OverlapError::HostPath) } else { Ok(()) }
}

fn parse(object: &Record) -> Result<Value, OverlapError> {
    record::parse(object).or(Err(OverlapError::Unreadable))
}

fn check_owners(state: &State, key: &Key, pod: &Record) -> Result<(), OverlapError> {
    let controller = |owned: &Record, resource: &str| {
        let owner = state.by_uid(query::controller_of(owned)?)?;
        if owner.namespace == key.namespace && query::is_builtin(owner, resource) { state.get(owner) } else { None }
    };
    query::controller_of(pod).ok_or(OverlapError::NoController)?;
    let set = controller(pod, "replicasets").or_else(|| controller(pod, "replicationcontrollers"));
    let set = set.ok_or(OverlapError::OtherController)?;
    if !json::text(&parse(set)?, "spec.template.spec.nodeName").is_empty() {
        return Err(OverlapError::NamedNode);
    }

    let Some(deployment) = controller(set, "deployments") else { return Ok(()) };
    let deployment = parse(deployment)?;
    let strategy = &deployment["spec"]["strategy"];
    if strategy["type"] == "Recreate" {
        return Err(OverlapError::Recreate);
    }
    let surge = &strategy["rollingUpdate"]["maxSurge"];
    let amount = surge.as_i64().or_else(|| surge.as_str()?.strip_suffix('%')?.parse().ok());
    if amount == Some(0) { Err(OverlapError::NoSurge) } else { Ok(()) }
}

fn claim_allows_overlap(state: &State, key: &Key, pod: &Record) -> bool {
    let Some(claim) = state.get(key) else { return false };
    storage::is_ephemeral(state, key, pod)
        || record::decode(claim).is_ok_and(|claim| SharingMode::from_claim(&claim) == SharingMode::Any)
}
