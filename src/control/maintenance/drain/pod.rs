//! Reads a pod of the drained node, and the facts that `decide` needs about it.

use k8s_openapi::api::core::v1::Pod;
use objects::kinds::annotations::DESCHEDULE;
use objects::local_data::SAFE_TO_EVICT;
use objects::typed::{self, DecodeError};
use state::resource::{DAEMON_SETS, JOBS};
use state::{Key, Record, Resource, State};

use super::decide::PodFacts;
use crate::failover::replica;
use crate::maintenance::workload::Workload;
use crate::node::placement;
use crate::object::header::PodHeader;
use crate::object::{query, record};
use crate::storage;

/// Iterates over the pods of a node that have not finished, except static pods.
pub(super) fn pods_on<'a>(state: &'a State, node: &'a str) -> impl Iterator<Item = (&'a Key, &'a Record)> {
    let pods = state.on_node(node).filter_map(|key| Some((key, &**state.get(key)?)));
    pods.filter(|(_, pod)| !PodHeader::new(pod).is_finished() && !PodHeader::new(pod).is_mirror())
}

/// Iterates over the pods of a node that have not finished, except static pods and those of DaemonSets.
pub(crate) fn workload_pods<'a>(state: &'a State, node: &'a str) -> impl Iterator<Item = (&'a Key, &'a Record)> {
    pods_on(state, node).filter(|(_, pod)| owner_of(state, pod).is_none_or(|owner| Resource::of(owner) != DAEMON_SETS))
}

fn owner_of<'a>(state: &'a State, pod: &Record) -> Option<&'a Key> {
    state.by_uid(query::controller_of(pod)?)
}

/// Returns `namespace/name`.
pub(super) fn name(key: &Key) -> String {
    format!("{}/{}", key.namespace, key.name)
}

/// A pod of the drained node.
pub(super) struct DrainedPod<'a> {
    pub key: &'a Key,
    pub current: &'a Record,
    pub object: Pod,
    /// The key of its controller.
    pub owner: Option<&'a Key>,
    /// Its controller, if that would replace it on another node.
    pub workload: Option<Workload<'a>>,
    pub may_overlap: bool,
}

impl<'a> DrainedPod<'a> {
    pub fn read(state: &'a State, key: &'a Key, current: &'a Record) -> Result<Self, DecodeError> {
        Ok(Self {
            key,
            current,
            object: record::decode(current)?,
            owner: owner_of(state, current),
            workload: query::controller_of(current).and_then(|uid| Workload::read(state, uid)),
            may_overlap: replica::can_overlap(state, key, current),
        })
    }

    /// Returns the facts that depend neither on the progress of a drain nor on the other nodes.
    pub fn facts(&self, state: &State) -> Result<PodFacts, DecodeError> {
        let annotation = |key: &str| typed::annotation(&self.object.metadata, key);
        Ok(PodFacts {
            is_daemon: self.is_owned_by(DAEMON_SETS),
            data: if self.may_overlap { Vec::new() } else { storage::local_data(state, self.key, self.current)? },
            is_replaced: self.workload.is_some(),
            is_given_up: self.current.header.deletion_ms != 0 || annotation(SAFE_TO_EVICT) == Some("true"),
            serves_node: placement::is_bound_by_operator(state, self.current),
            has_opted_out: annotation(DESCHEDULE) == Some("false"),
            ..PodFacts::default()
        })
    }

    pub fn is_owned_by(&self, resource: Resource<'_>) -> bool {
        self.owner.is_some_and(|owner| Resource::of(owner) == resource)
    }

    /// Returns whether the pod's stop is a disruption. As in `kubectl drain`, the pods of DaemonSets do not count.
    pub fn serves(&self) -> bool {
        PodHeader::new(self.current).is_ready() && !self.is_owned_by(DAEMON_SETS)
    }

    /// Returns whether the pod is meant to finish, so that a stop loses its work.
    pub fn runs_to_completion(&self) -> bool {
        let policy = self.object.spec.as_ref().and_then(|spec| spec.restart_policy.as_deref());
        let is_server = matches!(policy, None | Some("Always"));
        !is_server && (self.owner.is_none() || self.is_owned_by(JOBS))
    }
}
