//! Generates the pod conditions that the kubelet owns, with the reasons and messages of Kubernetes.

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::{PodStatusInputs, whole_seconds};
use crate::plan;
use crate::runtime::RuntimeContainerState;
use crate::spec::roles;
use crate::util::message::truncated;

const KUBELET_CONDITION_TYPES: [&str; 7] = [
    "PodReadyToStartContainers",
    "Initialized",
    "Ready",
    "ContainersReady",
    "PodScheduled",
    "PodResizePending",
    "PodResizeInProgress",
];

/// The status, reason and message of a pod condition.
type PodConditionValue = (bool, &'static str, String);

const CONDITION_TRUE: PodConditionValue = (true, "", String::new());

/// The phase and container statuses from which a pod's conditions are derived.
pub struct PodConditionInputs<'a> {
    /// The pod's phase, such as `Running`.
    pub phase: &'a str,
    /// Whether the pod's newest sandbox is running.
    pub sandbox_runs: bool,
    /// Statuses of the pod's init containers, including sidecars.
    pub inits: &'a [core::ContainerStatus],
    /// Statuses of the pod's main containers.
    pub mains: &'a [core::ContainerStatus],
}

/// Returns the conditions that the kubelet owns, followed by the unchanged conditions of other components.
pub fn conditions(inputs: &PodStatusInputs<'_>, summary: &PodConditionInputs<'_>) -> Vec<core::PodCondition> {
    let containers_ready = containers_ready(inputs.pod, summary);
    let earlier: &[core::PodCondition] = inputs.previous.and_then(|old| old.conditions.as_deref()).unwrap_or_default();
    let assigned = inputs.pod.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    let ready = if containers_ready.0 { readiness_gates(inputs.pod, assigned) } else { containers_ready.clone() };
    // The status with the final phase can be the last one, and precedes the stop of the sandbox.
    let has_ended = matches!(summary.phase, "Succeeded" | "Failed");
    let sandbox = (summary.sandbox_runs && !has_ended, "", String::new());
    let values = [sandbox, initialized(inputs.pod, summary), ready, containers_ready, CONDITION_TRUE];
    let values = values.map(Some).into_iter().chain([resize_pending(inputs), resize_in_progress(inputs)]);
    let own = KUBELET_CONDITION_TYPES.iter().zip(values).filter_map(|(type_, values)| Some((type_, values?))).map(
        |(type_, (holds, reason, message))| {
            let status = if holds { "True" } else { "False" };
            let old = earlier.iter().chain(assigned).find(|old| old.type_ == *type_ && old.status == status);
            let since = old.and_then(|old| old.last_transition_time.clone());
            core::PodCondition {
                type_: (*type_).to_owned(),
                status: status.to_owned(),
                reason: Some(reason.to_owned()).filter(|text| !text.is_empty()),
                message: Some(message).filter(|text| !text.is_empty()),
                last_transition_time: Some(since.unwrap_or_else(|| at(inputs.now))),
                observed_generation: inputs.pod.metadata.generation,
                ..Default::default()
            }
        },
    );
    let others =
        assigned.iter().filter(|condition| !KUBELET_CONDITION_TYPES.contains(&condition.type_.as_str())).cloned();
    own.chain(others).collect()
}

fn resize_pending(inputs: &PodStatusInputs<'_>) -> Option<PodConditionValue> {
    let insufficient = inputs.worker_state.pending_resize.as_ref()?;
    Some((true, if insufficient.is_infeasible { "Infeasible" } else { "Deferred" }, insufficient.message.clone()))
}

fn resize_in_progress(inputs: &PodStatusInputs<'_>) -> Option<PodConditionValue> {
    let newest = plan::latest(inputs.containers);
    let behind = roles::long_running_containers(inputs.pod).find_map(|desired| {
        newest
            .get(desired.name.as_str())
            .filter(|one| one.state == RuntimeContainerState::Running && inputs.progress.needs_resize(desired, one))
    })?;
    Some(
        inputs
            .worker_state
            .failures
            .get(&behind.id)
            .map_or(CONDITION_TRUE, |failure| (true, failure.reason, failure.message.clone())),
    )
}

fn at(now: Timestamp) -> Time {
    Time(whole_seconds(now))
}

fn listed(what: &str, names: &[&str]) -> String {
    format!("containers with {what} status: [{}]", names.join(" "))
}

/// Computes the `ContainersReady` condition from the main containers and sidecars.
fn containers_ready(pod: &core::Pod, summary: &PodConditionInputs<'_>) -> PodConditionValue {
    match summary.phase {
        "Succeeded" => return (false, "PodCompleted", String::new()),
        "Failed" => return (false, "PodFailed", String::new()),
        _ => {}
    }
    let ready =
        |name: &str| summary.inits.iter().chain(summary.mains).any(|status| status.name == name && status.ready);
    let unready: Vec<&str> =
        roles::long_running_containers(pod).map(|one| one.name.as_str()).filter(|name| !ready(name)).collect();
    if unready.is_empty() { CONDITION_TRUE } else { (false, "ContainersNotReady", listed("unready", &unready)) }
}

/// Evaluates the pod's readiness gates against the conditions that other components have set.
fn readiness_gates(pod: &core::Pod, assigned: &[core::PodCondition]) -> PodConditionValue {
    let gates = pod.spec.as_ref().and_then(|spec| spec.readiness_gates.as_deref()).unwrap_or_default();
    // Reversed, so that the first condition of a type counts.
    let assigned = std::collections::BTreeMap::from_iter(assigned.iter().rev().map(|one| (&one.type_, one)));
    let closed = gates.iter().filter_map(|gate| {
        let name = &gate.condition_type;
        match assigned.get(name) {
            None => Some(format!("corresponding condition of pod readiness gate {name:?} does not exist.")),
            Some(condition) if condition.status == "True" => None,
            Some(condition) => {
                Some(format!("the status of pod readiness gate {name:?} is not \"True\", but {}", condition.status))
            }
        }
    });
    let closed: Vec<String> = closed.collect();
    if closed.is_empty() { CONDITION_TRUE } else { (false, "ReadinessGatesNotReady", truncated(&closed.join(", "))) }
}

fn initialized(pod: &core::Pod, summary: &PodConditionInputs<'_>) -> PodConditionValue {
    if summary.phase == "Succeeded" {
        return (true, "PodCompleted", String::new());
    }
    let has_started = |status: &core::ContainerStatus| {
        status.state.as_ref().is_some_and(|state| state.running.is_some() || state.terminated.is_some())
    };
    if summary.mains.iter().any(has_started) {
        return CONDITION_TRUE;
    }
    let is_done = |init: &core::Container| {
        let status = summary.inits.iter().find(|status| status.name == init.name);
        status.is_some_and(|status| if roles::is_sidecar(init) { status.started == Some(true) } else { status.ready })
    };
    let names = roles::init_containers(pod).iter().filter(|init| !is_done(init)).map(|init| init.name.as_str());
    let incomplete: Vec<&str> = names.collect();
    if incomplete.is_empty() {
        CONDITION_TRUE
    } else {
        (false, "ContainersNotInitialized", listed("incomplete", &incomplete))
    }
}
