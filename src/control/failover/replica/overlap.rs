//! Decides whether a pod may overlap with its replacement. It is the one rule for stand-ins, drains and rebalancing.
//!
//! A spec does not show whether a program keeps state: it may write to its image's `VOLUME`, to its own layer, to a
//! shared claim or to another system. So only its owner's declaration allows an overlap. The first row that applies
//! counts.
//!
//! | Pod | Overlaps |
//! |---|---|
//! | its controller or its strategy allows no extra pod, or it runs at most once | no |
//! | has a single-writer claim, or local data that is not deleted with it | no |
//! | its workload, or else its namespace, has the annotation [`STATELESS`] | as that says |
//! | has local data | no |
//! | its workload has two replicas, or an autoscaler that may give it two | yes |
//! | any other | no |
//!
//! **Invariant:** of two pods that overlap, either may be deleted.
//!
//! A refusal does not keep the pod from ever running twice, because it is still replaced after its eviction. That is
//! the job of `fence`.

use k8s_openapi::api::apps::v1::{Deployment, DeploymentStrategy, ReplicaSet};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::core::v1::{PodTemplateSpec, ReplicationController};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use objects::kinds::annotations::STATELESS;
use objects::local_data::LocalData;
use objects::typed::{self, DecodeError, PartialObjectMetadata, text};
use state::resource::{AUTOSCALERS, DEPLOYMENTS, REPLICA_SETS, REPLICATION_CONTROLLERS};
use state::{ChangeEvent, Key, Record, Resource, State};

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
    LastingData(LocalData),
    /// A claim is not known to allow pods on several nodes.
    #[error("its claim allows only one writer")]
    ExclusiveClaim,
    /// The pod's owner has forbidden it.
    #[error("its workload or namespace has the annotation {STATELESS}=false")]
    Stateful,
    /// Nothing forbids it, but the pod's owner has not declared it safe.
    #[error("{}", .data.as_ref().map_or("it is the only replica".to_owned(), LocalData::to_string))]
    Undeclared {
        /// What the pod would lose, if that is known.
        data: Option<LocalData>,
        /// The command with which the owner declares it.
        command: String,
    },
    /// A record is damaged.
    #[error("it or its controller is unreadable")]
    Unreadable,
}

impl From<DecodeError> for OverlapError {
    fn from(_: DecodeError) -> Self {
        Self::Unreadable
    }
}

/// Returns the condition under which a pod may be declared stateless, as the start of a sentence that goes on with the
/// command. It is stricter for a pod that is known to have local data.
pub(crate) fn declaration_condition(has_data: bool) -> &'static str {
    if has_data {
        "Any replacement starts without that data. Only if it is a cache, which a second copy may lack and lose"
    } else {
        "If two copies may run at once, and either may be deleted with what it has written"
    }
}

impl OverlapError {
    /// Returns sentences, without the last full stop, that say why the pod gets no stand-in, and how to opt in.
    pub(crate) fn explain(&self) -> String {
        let refusal = format!("It gets no stand-in, because {self}");
        match self.remedy() {
            Some(remedy) => format!("{refusal}. {remedy}"),
            None => refusal,
        }
    }

    /// Returns a sentence, without its full stop, that says how the owner can allow the overlap.
    fn remedy(&self) -> Option<String> {
        match self {
            Self::Undeclared { data, command } => {
                Some(format!("{}, run `{command}`", declaration_condition(data.is_some())))
            }
            Self::LastingData(data) => {
                let annotation = data.opt_out()?;
                Some(format!(
                    "If the pod can do without that data, annotate its template with `{annotation}`, which replaces \
                     the pod"
                ))
            }
            _ => None,
        }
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
    let workload = Workload::of(state, key, pod)?;
    let mut all_data = storage::local_data(state, key, pod)?;
    if let Some(at) = all_data.iter().position(|data| !data.ends_with_pod()) {
        return Err(OverlapError::LastingData(all_data.swap_remove(at)));
    }
    if !storage::claims_of(&key.namespace, pod).all(|claim| claim_allows_overlap(state, &claim, pod)) {
        return Err(OverlapError::ExclusiveClaim);
    }

    let data = all_data.into_iter().next();
    if state::mutants::is_chosen("overlap-by-guess") && (data.is_none() || workload.replicas > 1) {
        return Ok(());
    }
    match workload.declaration(state)? {
        Some(true) => Ok(()),
        Some(false) => Err(OverlapError::Stateful),
        None if data.is_none() && workload.is_replicated(state) => Ok(()),
        None => Err(OverlapError::Undeclared { data, command: workload.declaring_command() }),
    }
}

/// Returns whether the change of a workload, a Namespace or an autoscaler may allow existing pods to overlap.
pub(crate) fn is_new_declaration(event: &ChangeEvent) -> bool {
    let Some(new) = &event.new else { return false };
    if Resource::of(&event.key) == AUTOSCALERS {
        let spec = |autoscaler: &Record| Some(record::decode_or_skip::<HorizontalPodAutoscaler>(autoscaler)?.spec);
        return event.old.as_deref().and_then(spec) != spec(new);
    }
    event.old.as_deref().is_some_and(|old| annotation(old).ok() != annotation(new).ok())
}

/// Returns the value of an object's annotation [`STATELESS`].
fn annotation(object: &Record) -> Result<Option<bool>, DecodeError> {
    if !record::mentions(object, STATELESS) {
        return Ok(None);
    }
    let PartialObjectMetadata { metadata } = record::decode(object)?;
    Ok(typed::annotation(&metadata, STATELESS).and_then(|value| value.parse().ok()))
}

/// The Deployment, ReplicaSet or ReplicationController that a user has created.
struct Workload<'a> {
    key: &'a Key,
    current: &'a Record,
    kind: &'static str,
    replicas: i32,
}

impl<'a> Workload<'a> {
    /// Returns the workload of a pod, if that allows an extra pod on another node.
    fn of(state: &'a State, key: &Key, pod: &Record) -> Result<Self, OverlapError> {
        let controller = |owned: &Record, resource: Resource<'_>| {
            let owner = state.by_uid(query::controller_of(owned)?)?;
            let is_wanted = owner.namespace == key.namespace && Resource::of(owner) == resource;
            if is_wanted { Some((owner, &**state.get(owner)?)) } else { None }
        };
        let workload = |(key, current), kind, replicas: Option<i32>| {
            Ok(Self { key, current, kind, replicas: replicas.ok_or(OverlapError::Unreadable)? })
        };

        query::controller_of(pod).ok_or(OverlapError::NoController)?;
        if let Some(owner) = controller(pod, REPLICATION_CONTROLLERS) {
            let spec = record::decode::<ReplicationController>(owner.1)?.spec.unwrap_or_default();
            check_template(spec.template.as_ref())?;
            return workload(owner, "ReplicationController", spec.replicas);
        }

        let set = controller(pod, REPLICA_SETS).ok_or(OverlapError::OtherController)?;
        let spec = record::decode::<ReplicaSet>(set.1)?.spec.unwrap_or_default();
        check_template(spec.template.as_ref())?;
        let Some(deployment) = controller(set.1, DEPLOYMENTS) else {
            return workload(set, "ReplicaSet", spec.replicas);
        };

        let spec = record::decode::<Deployment>(deployment.1)?.spec.unwrap_or_default();
        check_strategy(spec.strategy.unwrap_or_default())?;
        workload(deployment, "Deployment", spec.replicas)
    }

    /// Returns the workload's annotation, or else that of its namespace.
    fn declaration(&self, state: &State) -> Result<Option<bool>, DecodeError> {
        if let Some(own) = annotation(self.current)? {
            return Ok(Some(own));
        }
        state.get(&Key::namespace(&self.key.namespace)).map_or(Ok(None), |namespace| annotation(namespace))
    }

    /// Returns whether the workload has two replicas, or may get them from an autoscaler.
    fn is_replicated(&self, state: &State) -> bool {
        let may_add_replica = |autoscaler: &Record| {
            let Some(HorizontalPodAutoscaler { spec, .. }) = record::decode_or_skip(autoscaler) else { return false };
            let target = &spec.scale_target_ref;
            let group = text(&target.api_version).rsplit_once('/').map_or("", |(group, _)| group);
            let is_target = group == self.key.group && target.kind == self.kind && target.name == self.key.name;
            is_target && spec.max_replicas > 1
        };
        let mut autoscalers = state.list(AUTOSCALERS, Some(&self.key.namespace));
        self.replicas > 1 || autoscalers.any(|(_, one)| record::mentions(one, &self.key.name) && may_add_replica(one))
    }

    fn declaring_command(&self) -> String {
        let Key { namespace, name, .. } = self.key;
        format!("kubectl annotate {} {name} -n {namespace} {STATELESS}=true", self.kind.to_lowercase())
    }
}

fn check_strategy(strategy: DeploymentStrategy) -> Result<(), OverlapError> {
    if text(&strategy.type_) == "Recreate" {
        return Err(OverlapError::Recreate);
    }
    let surge = match strategy.rolling_update.and_then(|update| update.max_surge) {
        Some(IntOrString::Int(pods)) => Some(pods),
        Some(IntOrString::String(percent)) => percent.trim_end_matches('%').parse().ok(),
        None => None,
    };
    if surge == Some(0) { Err(OverlapError::NoSurge) } else { Ok(()) }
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
