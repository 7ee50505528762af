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
//! A stand-in has an annotation instead, until the move is final. Users can set that, but it grants nothing.

pub(crate) mod deadlines;
pub mod pod_deletion;
pub(crate) mod pod_health;

use std::time::Duration;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::{PodTemplateSpec, ReplicationController};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use objects::kinds::pod_fields;
use objects::local_data::LocalData;
use objects::meta;
use objects::typed::{DecodeError, text};
use serde_json::Value;
use state::resource::{DEPLOYMENTS, PODS, REPLICA_SETS, REPLICATION_CONTROLLERS};
use state::{Key, Record, Resource, State};

use crate::object::conditions::{self, ConditionStatus, StatusConditionFields};
use crate::object::header::PodHeader;
use crate::object::{query, record, write};
use crate::storage::{self, SharingMode};
use crate::{ReconcileContext, WriteBatch};

/// The type of the pod condition that is true while the pod is being replaced.
pub const CONDITION: &str = pod_fields::REPLACING;
/// The annotation of a stand-in, whose value is the [`replica_name`] of its original.
pub const STAND_IN_FOR: &str = pod_fields::STAND_IN_FOR;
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
    let mut object = record::parse_or_skip(pod)?;
    if PodHeader::new(pod).replacement_reason() != Some(reason) {
        // The transition time is that of the reason.
        remove_mark(&mut object);
    }
    let condition = StatusConditionFields {
        kind: CONDITION,
        status: ConditionStatus::True,
        reason: reason.as_str(),
        message: reason.message(),
    };
    conditions::set_on_pod(&mut object, &condition, cx.now);
    write::update_status(key, pod, &object, cx)
}

/// Returns the write after which a pod counts as a replica again, or `None` if it has no mark or is unreadable.
///
/// A lost pod keeps the condition with the status `False`, so that its ReplicaSet prefers it to an unready replacement.
pub fn unmark(key: &Key, pod: &Record, cx: &ReconcileContext) -> Option<WriteBatch> {
    let reason = PodHeader::new(pod).replacement_reason()?;
    let mut object = record::parse_or_skip(pod)?;
    if reason != Reason::Rebalance {
        let condition = StatusConditionFields {
            kind: CONDITION,
            status: ConditionStatus::False,
            reason: "NodeReturned",
            message: "",
        };
        conditions::set_on_pod(&mut object, &condition, cx.now);
    } else {
        remove_mark(&mut object);
    }
    write::update_status(key, pod, &object, cx)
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
    if state.get(&PODS.key(namespace, name)).is_some_and(|first| precedes(first)) {
        return Some(name);
    }

    let mut siblings = query::controlled_by(state, owner, PODS);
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
    for (other_key, other) in query::controlled_by(state, query::controller_of(pod)?, PODS) {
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
    if header.is_awaited() && !header.is_lost() {
        return Some(format!("{}.", Reason::NodeReturned.message()));
    }
    let original = original_of(state, &key.namespace, pod)?;
    Some(format!(
        "It stands in for pod {original}, whose node failed, and preempts nothing while that pod may stay. To make \
         the move final and give up any local data of that pod, run `kubectl delete pod {original} -n {} \
         --wait=false`.",
        key.namespace
    ))
}

/// Why a second copy of a pod is unsafe or useless. The text is a clause about the pod.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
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
    /// The pod has data that outlasts it, and the copy would lack.
    #[error("{0}")]
    PersistentData(LocalData),
    /// The copy would accept writes that are lost with it. Only several replicas declare that any copy will do.
    #[error("it is the only replica and {0}")]
    OnlyReplica(LocalData),
    /// A claim is not known to allow pods on several nodes.
    #[error("its claim allows only one writer")]
    ExclusiveClaim,
    /// A record is damaged.
    #[error("it or its controller is unreadable")]
    Unreadable,
}

impl From<DecodeError> for OverlapError {
    fn from(_: DecodeError) -> Self {
        Self::Unreadable
    }
}

impl OverlapError {
    /// Returns sentences, without the last full stop, that say why the pod gets no stand-in, and how to opt in.
    pub(crate) fn explain(&self) -> String {
        let refusal = format!("It gets no stand-in, because {self}");
        let (Self::PersistentData(data) | Self::OnlyReplica(data)) = self else { return refusal };
        let Some(annotation) = data.opt_out() else { return refusal };
        format!(
            "{refusal}. If the pod can do without that data, annotate its template with `{annotation}`, which replaces \
             the pod and lets a reboot move it"
        )
    }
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
    let replicas = check_owners(state, key, pod)?;

    let data = storage::local_data(state, key, pod)?.into_iter().next();
    if let Some(data @ (LocalData::Claim(_) | LocalData::HostPath(_))) = data {
        return Err(OverlapError::PersistentData(data));
    }
    if !storage::claims_of(&key.namespace, pod).all(|claim| claim_allows_overlap(state, &claim, pod)) {
        return Err(OverlapError::ExclusiveClaim);
    }
    match data {
        Some(data) if replicas <= 1 => Err(OverlapError::OnlyReplica(data)),
        _ => Ok(()),
    }
}

/// Returns the number of replicas of the pod's workload, if that allows an extra pod on another node.
fn check_owners(state: &State, key: &Key, pod: &Record) -> Result<i32, OverlapError> {
    let controller = |owned: &Record, resource: Resource<'_>| {
        let owner = state.by_uid(query::controller_of(owned)?)?;
        if owner.namespace == key.namespace && Resource::of(owner) == resource { state.get(owner) } else { None }
    };
    query::controller_of(pod).ok_or(OverlapError::NoController)?;
    if let Some(owner) = controller(pod, REPLICATION_CONTROLLERS) {
        let spec = record::decode::<ReplicationController>(owner)?.spec.unwrap_or_default();
        check_template(spec.template.as_ref())?;
        return spec.replicas.ok_or(OverlapError::Unreadable);
    }

    let set = controller(pod, REPLICA_SETS).ok_or(OverlapError::OtherController)?;
    let spec = record::decode::<ReplicaSet>(set)?.spec.unwrap_or_default();
    check_template(spec.template.as_ref())?;
    let Some(deployment) = controller(set, DEPLOYMENTS) else { return spec.replicas.ok_or(OverlapError::Unreadable) };

    let spec = record::decode::<Deployment>(deployment)?.spec.unwrap_or_default();
    let strategy = spec.strategy.unwrap_or_default();
    if text(&strategy.type_) == "Recreate" {
        return Err(OverlapError::Recreate);
    }
    let surge = match strategy.rolling_update.and_then(|update| update.max_surge) {
        Some(IntOrString::Int(pods)) => Some(pods),
        Some(IntOrString::String(percent)) => percent.trim_end_matches('%').parse().ok(),
        None => None,
    };
    if surge == Some(0) {
        return Err(OverlapError::NoSurge);
    }
    spec.replicas.ok_or(OverlapError::Unreadable)
}

fn check_template(template: Option<&PodTemplateSpec>) -> Result<(), OverlapError> {
    let spec = template.and_then(|template| template.spec.as_ref());
    if spec.is_some_and(|spec| !text(&spec.node_name).is_empty()) { Err(OverlapError::NamedNode) } else { Ok(()) }
}

fn claim_allows_overlap(state: &State, key: &Key, pod: &Record) -> bool {
    let Some(claim) = state.get(key) else { return false };
    storage::is_ephemeral(state, key, pod)
        || record::decode_or_skip(claim).is_some_and(|claim| SharingMode::from_claim(&claim) == SharingMode::Any)
}
