//! Reads and sets the status conditions of typed objects. Counterpart of `meta.SetStatusCondition`.

use jiff::Timestamp;
use k8s_openapi::api::{apps, autoscaling, batch, certificates, core};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{self as metav1, Time};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration;
use objects::kinds::STATUS_LATE_REASON;
use objects::meta;
use objects::typed::{self, TypedJson};
use serde_json::Value;

use crate::object::json::truncated;

/// The status of a condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConditionStatus {
    /// The condition holds.
    True,
    /// The condition does not hold.
    False,
    /// It is not known whether the condition holds.
    Unknown,
}

impl ConditionStatus {
    /// Parses a stored status. Returns `None` for any other text, which the API accepts for some kinds.
    pub fn parse(text: &str) -> Option<Self> {
        [Self::True, Self::False, Self::Unknown].into_iter().find(|status| status.as_str() == text)
    }

    /// Returns the status as it is stored.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::True => "True",
            Self::False => "False",
            Self::Unknown => "Unknown",
        }
    }
}

impl From<bool> for ConditionStatus {
    fn from(holds: bool) -> Self {
        if holds { Self::True } else { Self::False }
    }
}

/// The fields of a status condition other than its timestamps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StatusConditionFields<'a> {
    /// The condition's `type`, such as `Ready`.
    pub kind: &'a str,
    /// The condition's status.
    pub status: ConditionStatus,
    /// The condition's machine-readable reason; omitted if empty.
    pub reason: &'a str,
    /// The condition's human-readable message; omitted if empty.
    pub message: &'a str,
}

/// The common fields of the condition structs of `k8s-openapi`.
pub trait Condition {
    /// Creates a condition whose status last changed at `since`.
    fn new(spec: &StatusConditionFields<'_>, since: Time) -> Self;
    /// Returns the condition's `type`.
    fn kind(&self) -> &str;
    /// Returns the condition's status, or `None` if it is not valid.
    fn status(&self) -> Option<ConditionStatus>;
    /// Returns the condition's type, status, reason and message. An invalid status reads as `Unknown`.
    fn spec(&self) -> StatusConditionFields<'_>;
    /// Returns the condition's `lastTransitionTime`.
    fn since(&self) -> Option<&Time>;
}

macro_rules! conditions {
    ($($condition:ty),+ $(,)?) => {
        $(impl Condition for $condition {
            #[allow(clippy::needless_update, reason = "only some condition structs have more fields")]
            fn new(spec: &StatusConditionFields<'_>, since: Time) -> Self {
                let optional = |text: &str| (!text.is_empty()).then(|| text.to_owned());
                Self {
                    type_: spec.kind.to_owned(),
                    status: spec.status.as_str().to_owned(),
                    reason: optional(spec.reason),
                    message: optional(spec.message),
                    last_transition_time: Some(since),
                    ..Self::default()
                }
            }

            fn kind(&self) -> &str {
                &self.type_
            }

            fn status(&self) -> Option<ConditionStatus> {
                ConditionStatus::parse(&self.status)
            }

            fn spec(&self) -> StatusConditionFields<'_> {
                let status = self.status().unwrap_or(ConditionStatus::Unknown);
                let reason = self.reason.as_deref().unwrap_or("");
                let message = self.message.as_deref().unwrap_or("");
                StatusConditionFields { kind: &self.type_, status, reason, message }
            }

            fn since(&self) -> Option<&Time> {
                self.last_transition_time.as_ref()
            }
        })+
    };
}

conditions! {
    apiregistration::v1::APIServiceCondition,
    apps::v1::DaemonSetCondition,
    apps::v1::DeploymentCondition,
    apps::v1::ReplicaSetCondition,
    apps::v1::StatefulSetCondition,
    autoscaling::v2::HorizontalPodAutoscalerCondition,
    batch::v1::JobCondition,
    certificates::v1::CertificateSigningRequestCondition,
    core::v1::NamespaceCondition,
    core::v1::NodeCondition,
    core::v1::PersistentVolumeClaimCondition,
    core::v1::PodCondition,
    core::v1::ReplicationControllerCondition,
}

impl Condition for metav1::Condition {
    fn new(spec: &StatusConditionFields<'_>, since: Time) -> Self {
        Self {
            type_: spec.kind.to_owned(),
            status: spec.status.as_str().to_owned(),
            reason: spec.reason.to_owned(),
            message: spec.message.to_owned(),
            last_transition_time: since,
            observed_generation: None,
        }
    }

    fn kind(&self) -> &str {
        &self.type_
    }

    fn status(&self) -> Option<ConditionStatus> {
        ConditionStatus::parse(&self.status)
    }

    fn spec(&self) -> StatusConditionFields<'_> {
        let status = self.status().unwrap_or(ConditionStatus::Unknown);
        StatusConditionFields { kind: &self.type_, status, reason: &self.reason, message: &self.message }
    }

    fn since(&self) -> Option<&Time> {
        Some(&self.last_transition_time)
    }
}

/// Returns the condition of the given type.
pub fn find<'a, C: Condition>(conditions: &'a Option<Vec<C>>, kind: &str) -> Option<&'a C> {
    conditions.iter().flatten().find(|condition| condition.kind() == kind)
}

/// Returns whether the condition of the given type exists and has the status `True`.
pub fn is_true<C: Condition>(conditions: &Option<Vec<C>>, kind: &str) -> bool {
    find(conditions, kind).is_some_and(|condition| condition.status() == Some(ConditionStatus::True))
}

/// Adds or replaces a condition, unless it is already as desired. `lastTransitionTime` changes only with the status.
/// Returns the condition if it was written, so that the caller can set fields such as `lastUpdateTime`.
pub fn set<'a, C: Condition>(
    conditions: &'a mut Option<Vec<C>>,
    desired: &StatusConditionFields<'_>,
    now: Timestamp,
) -> Option<&'a mut C> {
    let desired = StatusConditionFields { message: truncated(desired.message), ..*desired };
    let conditions = conditions.get_or_insert_default();
    let Some(index) = conditions.iter().position(|condition| condition.kind() == desired.kind) else {
        conditions.push(C::new(&desired, typed::time(now)));
        return conditions.last_mut();
    };
    let current = &mut conditions[index];
    let is_same_status = current.status() == Some(desired.status);
    if is_same_status && current.spec() == desired {
        return None;
    }
    let since = if is_same_status { current.since().cloned() } else { None };
    *current = C::new(&desired, since.unwrap_or_else(|| typed::time(now)));
    Some(current)
}

/// Returns one condition of a pod's JSON without decoding the pod. A malformed condition counts as absent.
pub fn find_on_pod(pod: &Value, kind: &str) -> Option<core::v1::PodCondition> {
    let found = meta::list(pod, &["status", "conditions"]).iter().find(|condition| condition["type"] == kind);
    found.and_then(|condition| TypedJson::from_json(condition).ok())
}

/// Like [`set`], for a pod's JSON. It does not decode the pod, and it replaces a malformed condition of the same type.
pub fn set_on_pod(pod: &mut Value, desired: &StatusConditionFields<'_>, now: Timestamp) {
    let mut current = find_on_pod(pod, desired.kind).map(|condition| vec![condition]);
    let Some(mut changed) = set(&mut current, desired, now).map(|condition| condition.to_json()) else { return };
    // Go encodes the unset time. With it, the pod need not be copied to be stored.
    meta::set_if_absent(&mut changed, &["lastProbeTime"], Value::Null);
    match meta::at_mut(pod, &["status", "conditions"]).and_then(Value::as_array_mut) {
        Some(all) => match all.iter_mut().find(|condition| condition["type"] == desired.kind) {
            Some(condition) => *condition = changed,
            None => all.push(changed),
        },
        None => meta::set(pod, &["status", "conditions"], vec![changed].into()),
    }
}

/// Like [`set_on_pod`], and also sets the condition's `observedGeneration` to the pod's `generation`, if it has one.
pub fn set_observed_on_pod(pod: &mut Value, desired: &StatusConditionFields<'_>, generation: i64, now: Timestamp) {
    set_on_pod(pod, desired, now);
    let all = meta::at_mut(pod, &["status", "conditions"]).and_then(Value::as_array_mut).filter(|_| generation > 0);
    if let Some(condition) = all.into_iter().flatten().find(|condition| condition["type"] == desired.kind) {
        meta::set(condition, &["observedGeneration"], generation.into());
    }
}

/// Like [`remove`], for a pod's JSON.
pub fn remove_from_pod(pod: &mut Value, kind: &str) {
    if let Some(all) = meta::at_mut(pod, &["status", "conditions"]).and_then(Value::as_array_mut) {
        all.retain(|condition| condition["type"] != kind);
    }
}

/// Removes the condition of the given type, if there is one.
pub fn remove<C: Condition>(conditions: &mut Option<Vec<C>>, kind: &str) {
    if let Some(conditions) = conditions {
        conditions.retain(|condition| condition.kind() != kind);
    }
}

/// Returns a Node's condition of the given type.
pub(crate) fn find_on_node<'a>(node: &'a core::v1::Node, kind: &str) -> Option<&'a core::v1::NodeCondition> {
    find(&node.status.as_ref()?.conditions, kind)
}

/// Returns the status of a Node's condition, or `None` if the condition is missing or its status is not valid.
/// It is `Unknown` with [`STATUS_LATE_REASON`].
pub(crate) fn status_on_node(node: &core::v1::Node, kind: &str) -> Option<ConditionStatus> {
    let condition = find_on_node(node, kind)?;
    if condition.reason.as_deref() == Some(STATUS_LATE_REASON) {
        return Some(ConditionStatus::Unknown);
    }
    condition.status()
}
