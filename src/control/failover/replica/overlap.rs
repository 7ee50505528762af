//! Decides whether a pod can overlap with a copy, which a stand-in and a move for rebalancing require.
//!
//! A refusal does not keep the pod from ever running twice, because it is still replaced after its eviction. That is
//! the job of `fence`.

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::{PodTemplateSpec, ReplicationController};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use objects::local_data::LocalData;
use objects::typed::{DecodeError, text};
use state::resource::{DEPLOYMENTS, REPLICA_SETS, REPLICATION_CONTROLLERS};
use state::{Key, Record, Resource, State};

use crate::object::header::PodHeader;
use crate::object::{query, record};
use crate::storage::{self, SharingMode};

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
