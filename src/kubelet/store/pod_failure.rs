//! Describes a pod that fails on the node's own decision: admission rejection, eviction or node shutdown.
//!
//! Other modules decide which pod to fail. **Invariant:** such a pod stays `Failed` and never runs again; its
//! controller creates a replacement.

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::{Deserialize, Serialize};

const EVICTED: &str = "Evicted";
const TERMINATED: &str = "Terminated";
/// Grace period of an evicted pod, in seconds. It is short because the pod's resources are needed immediately.
const EVICTION_GRACE_SECONDS: i64 = 1;

/// Describes why and when the kubelet failed a pod, by rejecting it, evicting it or shutting down.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodFailure {
    /// Value for the pod's `status.reason`, such as `Evicted`.
    pub reason: String,
    /// Value for the pod's `status.message`.
    pub message: String,
    /// Why admission rejected the pod, if it did.
    #[serde(skip_serializing_if = "Option::is_none")]
    rejection: Option<String>,
    /// Time at which the kubelet decided to fail the pod.
    pub at: Timestamp,
    /// Time that the pod's containers get to stop, in seconds.
    #[serde(default)]
    pub grace_seconds: i64,
}

impl PodFailure {
    /// Creates the failure for a pod that did not pass admission.
    pub fn rejected(reason: &str, why: &str) -> Self {
        Self {
            reason: reason.to_owned(),
            rejection: Some(why.to_owned()),
            ..Self::evicted(format!("Pod was rejected: {why}"))
        }
    }

    /// Creates the failure for an evicted pod.
    pub fn evicted(message: String) -> Self {
        Self {
            reason: EVICTED.to_owned(),
            message,
            rejection: None,
            at: Timestamp::now(),
            grace_seconds: EVICTION_GRACE_SECONDS,
        }
    }

    /// Creates the failure for a pod that is terminated by a graceful node shutdown.
    pub fn shut_down(grace_seconds: i64) -> Self {
        let message = "Pod was terminated in response to imminent node shutdown.".to_owned();
        Self { reason: TERMINATED.to_owned(), message, rejection: None, at: Timestamp::now(), grace_seconds }
    }

    /// Returns the message for the Event about this failure.
    pub fn event_message(&self) -> &str {
        self.rejection.as_deref().unwrap_or(&self.message)
    }

    /// Returns the status with phase `Failed` and this failure's reason and message. Adds `DisruptionTarget` for an
    /// eviction or shutdown.
    pub fn apply_to_status(&self, mut status: core::PodStatus) -> core::PodStatus {
        status.phase = Some("Failed".to_owned());
        status.reason = Some(self.reason.clone());
        status.message = Some(self.message.clone());
        // Drop the statuses of containers that never ran, because they never will.
        for statuses in [&mut status.container_statuses, &mut status.init_container_statuses] {
            let ran = |one: &core::ContainerStatus| one.container_id.is_some();
            *statuses =
                statuses.take().map(|all| all.into_iter().filter(ran).collect()).filter(|all: &Vec<_>| !all.is_empty());
        }
        if matches!(self.reason.as_str(), EVICTED | TERMINATED) {
            let conditions = status.conditions.get_or_insert_default();
            let target = core::PodCondition {
                type_: "DisruptionTarget".to_owned(),
                status: "True".to_owned(),
                reason: Some("TerminationByKubelet".to_owned()),
                message: Some(self.message.clone()),
                last_transition_time: Some(Time(Timestamp::from_second(self.at.as_second()).unwrap_or(self.at))),
                ..core::PodCondition::default()
            };
            // Replace the condition in place, because the status is compared with the masters' copy.
            match conditions.iter().position(|condition| condition.type_ == target.type_) {
                Some(index) => conditions[index] = target,
                None => conditions.push(target),
            }
        }
        status
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn failure_is_applied_to_the_pod_status() {
        let status = json!({
            "phase": "Running", "containerStatuses": [
                {"name": "a", "image": "i", "imageID": "i", "ready": false, "restartCount": 0, "containerID": "docker://1"},
                {"name": "b", "image": "i", "imageID": "", "ready": false, "restartCount": 0, "state": {"waiting": {"reason": "ContainerCreating"}}},
            ],
            "conditions": [{"type": "Ready", "status": "False"}],
        });
        let status: core::PodStatus = serde_json::from_value(status).expect("a status");
        let failure = PodFailure::evicted("Usage of EmptyDir volume \"v\" exceeds the limit \"1Mi\". ".to_owned());
        let reported = failure.apply_to_status(failure.apply_to_status(status.clone()));
        assert_eq!((reported.phase.as_deref(), reported.reason.as_deref()), (Some("Failed"), Some("Evicted")));
        assert_eq!(reported.container_statuses.map(|all| all.len()), Some(1));
        let kinds: Vec<String> = reported.conditions.into_iter().flatten().map(|condition| condition.type_).collect();
        assert_eq!(kinds, ["Ready", "DisruptionTarget"]);
        let failure = PodFailure::rejected("SysctlForbidden", "forbidden sysctl: \"a\" not allowlisted");
        let reported = failure.apply_to_status(status);
        assert_eq!(reported.message.as_deref(), Some("Pod was rejected: forbidden sysctl: \"a\" not allowlisted"));
        assert_eq!(
            (failure.event_message(), reported.conditions.map(|all| all.len())),
            ("forbidden sysctl: \"a\" not allowlisted", Some(1))
        );
    }
}
