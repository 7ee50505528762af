//! One controller and its pods, as planned work sees them.
//!
//! The controller can be of any kind, such as that of an operator, so it has no struct. Only this file reads it.

use objects::kinds::Role;
use serde_json::{Value, json};
use state::resource::{DEPLOYMENTS, PODS, REPLICA_SETS};
use state::{Key, Record, Resource, State};

use crate::object::conditions::ConditionStatus;
use crate::object::header::{NodeHeader, PodHeader};
use crate::object::{json, quarantine, query, record, write};
use crate::{ReconcileContext, WriteBatch};

/// The type of the controller's condition that says when and why its last move failed.
const FAILURE_CONDITION: &str = "hactl.io/RebalanceFailed";
/// The cost of reading one pod's header, on the scale of bytes parsed.
pub const HEADER_COST: u64 = 64;

/// Why a move has failed.
#[derive(Clone, Copy)]
pub struct Failure<'a> {
    /// The reason of the condition, such as `NodeFailed`.
    pub reason: &'a str,
    /// The explanation for users.
    pub message: &'a str,
}

/// A controller of pods, such as a ReplicaSet.
pub struct Workload<'a> {
    /// The key of the controller.
    pub key: &'a Key,
    /// The stored controller.
    pub current: &'a Record,
    object: Value,
    /// The pods that are neither finished nor terminating.
    pub pods: Vec<(&'a Key, &'a Record)>,
    /// Whether an earlier move has not ended.
    pub is_moving: bool,
}

/// Returns the pods of the controller with this UID that are neither finished nor terminating.
pub fn active_pods<'a>(state: &'a State, uid: &'a str) -> impl Iterator<Item = (&'a Key, &'a Record)> {
    let pods = query::controlled_by(state, uid, PODS).map(|(key, pod)| (key, &**pod));
    pods.filter(|(_, pod)| PodHeader::new(pod).is_active())
}

/// Returns the key by which users know a controller: that of its Deployment, or else its own.
pub fn public_key<'a>(state: &'a State, key: &'a Key, controller: &Record) -> &'a Key {
    let parent = query::controller_of(controller).and_then(|uid| state.by_uid(uid));
    let is_deployment = |parent: &&Key| Resource::of(parent) == DEPLOYMENTS && parent.namespace == key.namespace;
    parent.filter(is_deployment).unwrap_or(key)
}

fn is_moving(state: &State, pod: &Record) -> bool {
    let header = PodHeader::new(pod);
    if header.is_active() {
        return header.role() == Role::Rebalancing;
    }

    // Annotated pods also move for affinity and capacity, in which a terminating pod still counts.
    header.allows_descheduling() && is_stopping(state, pod)
}

/// Returns whether a pod is terminating on a node that will report its end.
pub fn is_stopping(state: &State, pod: &Record) -> bool {
    pod.header.deletion_ms != 0 && !PodHeader::new(pod).is_finished() && is_on_ready_node(state, pod)
}

/// Returns whether a pod is bound to a node that is Ready.
pub fn is_on_ready_node(state: &State, pod: &Record) -> bool {
    state.get(&Key::node(&pod.header.node)).is_some_and(|node| NodeHeader::new(node).is_ready())
}

impl<'a> Workload<'a> {
    /// Reads the controller with this UID. Returns `None` if it is unreadable, or if it would create no replacement
    /// on another node.
    pub fn read(state: &'a State, uid: &'a str) -> Option<Self> {
        let key = state.by_uid(uid)?;
        let current: &Record = state.get(key)?;
        let suspect = quarantine::suspect(current);
        if current.header.deletion_ms != 0 || suspect.is_quarantined() {
            return None;
        }

        let _scope = suspect.enter();
        let object = record::parse_or_skip(current)?;
        if !json::text(&object, "spec.template.spec.nodeName").is_empty() {
            return None;
        }
        let is_moving = query::controlled_by(state, uid, PODS).any(|(_, pod)| is_moving(state, pod));
        Some(Self { key, current, object, pods: active_pods(state, uid).collect(), is_moving })
    }

    /// Estimates the work of reading the workload, in bytes.
    pub fn cost(&self) -> u64 {
        self.current.stored_bytes() + HEADER_COST * self.pods.len() as u64
    }

    /// Returns the controller's `spec.replicas`, or 0 if it has none.
    pub fn desired_replicas(&self) -> usize {
        json::size(&self.object, "spec.replicas")
    }

    /// Returns the controller's `spec.minReadySeconds`, in milliseconds.
    pub fn min_ready_ms(&self) -> i64 {
        json::count(&self.object, "spec.minReadySeconds") * 1000
    }

    /// Returns why the controller cannot create pods, if it reports that.
    pub fn creation_failure(&self) -> Option<&str> {
        let condition = json::condition(&self.object, "ReplicaFailure")?;
        Some(json::text(condition, "message"))
    }

    /// Returns why no pod of the workload may start to move now.
    pub fn instability(&self, state: &State) -> Option<&'static str> {
        let parent = query::controller_of(self.current).into_iter();
        let mut sets = parent.flat_map(|uid| query::controlled_by(state, uid, REPLICA_SETS));
        if sets.any(|(key, set)| key != self.key && active_pods(state, &set.header.uid).next().is_some()) {
            return Some("a rollout is in progress");
        }

        let is_scaling = json::int(&self.object, "spec.replicas").is_some_and(|count| count != self.pods.len() as i64);
        let mut headers = self.pods.iter().map(|(_, pod)| PodHeader::new(pod));
        if is_scaling || headers.any(|pod| !pod.is_ready() || pod.role() == Role::Lost || pod.is_awaited()) {
            return Some("not all of its replicas are Ready");
        }
        None
    }

    /// Returns when the last move failed, in Unix milliseconds, and why.
    pub fn failure(&self) -> Option<(i64, Failure<'_>)> {
        let condition = json::condition(&self.object, FAILURE_CONDITION)?;
        let failure = Failure { reason: json::text(condition, "reason"), message: json::text(condition, "message") };
        Some((json::time_ms(condition, "lastTransitionTime")?, failure))
    }

    /// Returns the write that records why a move has failed or, with `None`, that removes such a record.
    pub fn set_failure(&self, failure: Option<Failure<'_>>, cx: &ReconcileContext) -> Option<WriteBatch> {
        if failure.is_none() && self.failure().is_none() {
            return None;
        }

        let mut object = self.object.clone();
        let conditions = json::list(&mut object, "status.conditions");
        conditions.retain(|condition| condition["type"] != FAILURE_CONDITION);
        if let Some(Failure { reason, message }) = failure {
            conditions.push(json!({
                "type": FAILURE_CONDITION, "status": ConditionStatus::True.as_str(), "reason": reason,
                "message": json::truncated(message), "lastTransitionTime": cx.time(),
            }));
        }
        if conditions.is_empty() {
            json::remove(&mut object, "status.conditions");
        }
        write::update_status(self.key, self.current, &object, cx)
    }
}
