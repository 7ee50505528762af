//! Generates a pod's API status from its observed containers and its worker's state. Does no IO.
//!
//! **Invariants:** the phase never leaves `Succeeded` or `Failed`. Conditions that other components own are preserved.
//! A condition's transition time changes only with its status.

mod conditions;
mod containers;

use std::collections::BTreeMap;
use std::net::IpAddr;

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::plan::{self, PodGoal, PodProgress, PodWorkerState};
use crate::runtime::{ContainerRuntimeConventions, RuntimeContainer, RuntimeContainerState, label};
use crate::spec::{podspec, roles};
pub use containers::api_user;

/// Status reason and message of a pod that exceeded `activeDeadlineSeconds`.
pub const DEADLINE_EXCEEDED: (&str, &str) =
    ("DeadlineExceeded", "Pod was active on the node longer than the specified deadline");
/// Exit code assumed for a container that disappeared without a recorded result.
const VANISHED_EXIT_CODE: i32 = 137;

/// The inputs from which a pod's API status is generated.
pub struct PodStatusInputs<'a> {
    /// The pod object as assigned to this node.
    pub pod: &'a core::Pod,
    /// Whether the pod should run or terminate.
    pub desired_state: PodGoal,
    /// The pod's observed containers, including sandboxes.
    pub containers: &'a [RuntimeContainer],
    /// The state that the pod worker tracks in addition to the containers.
    pub worker_state: &'a PodWorkerState,
    /// The facts from the pod's checkpoint.
    pub progress: PodProgress<'a>,
    /// Termination messages by container id.
    pub messages: &'a BTreeMap<String, String>,
    /// Registry digests by image id.
    pub digests: &'a BTreeMap<String, String>,
    /// The previously generated status, from which times and terminal states are kept.
    pub previous: Option<&'a core::PodStatus>,
    /// The pod's IP addresses, the primary one first.
    pub pod_ips: Vec<IpAddr>,
    /// The addresses that the node announces, the primary one first.
    pub host_ips: Vec<IpAddr>,
    /// Names the container runtime in container and image IDs.
    pub runtime: &'a ContainerRuntimeConventions,
    /// The current wall-clock time.
    pub now: Timestamp,
}

/// Generates the API status of a pod, like the kubelet's `generateAPIPodStatus`.
pub fn generate_pod_status(inputs: &PodStatusInputs<'_>) -> core::PodStatus {
    let newest = plan::latest(inputs.containers);
    let of = |desired: &core::Container| {
        let role = roles::role(inputs.pod, &desired.name);
        containers::status(inputs, desired, role, newest.get(desired.name.as_str()).copied())
    };
    let inits: Vec<_> = roles::init_containers(inputs.pod).iter().map(of).collect();
    let mains: Vec<_> = roles::main_containers(inputs.pod).iter().map(of).collect();
    // Ephemeral containers run once and are never ready or started, because nothing waits for them.
    let ephemeral = podspec::ephemeral(inputs.pod)
        .iter()
        .map(|desired| core::ContainerStatus { started: None, ..of(&podspec::as_container(desired)) });
    let ephemeral: Vec<_> = ephemeral.collect();
    let sandbox = newest.get(label::SANDBOX).copied();
    let is_initialized = sandbox.is_some_and(|sandbox| plan::has_initialized(inputs.pod, sandbox, &newest));
    let (phase, reason_and_message) = phase(inputs, &inits, &mains, is_initialized);
    let sandbox_runs = sandbox.is_some_and(|sandbox| sandbox.state == RuntimeContainerState::Running);
    let pod_ips = pod_ips(inputs, sandbox.is_some());
    let start =
        inputs.previous.and_then(|old| old.start_time.clone()).unwrap_or_else(|| Time(whole_seconds(inputs.now)));
    let facts = conditions::PodConditionInputs { phase: &phase, sandbox_runs, inits: &inits, mains: &mains };
    let (reason, message) = reason_and_message.unzip();
    core::PodStatus {
        conditions: Some(conditions::conditions(inputs, &facts)),
        container_statuses: Some(sorted_by_name(mains)),
        init_container_statuses: (!inits.is_empty()).then_some(inits),
        ephemeral_container_statuses: (!ephemeral.is_empty()).then_some(sorted_by_name(ephemeral)),
        host_ip: inputs.host_ips.first().map(ToString::to_string),
        host_ips: Some(inputs.host_ips.iter().map(|ip| core::HostIP { ip: ip.to_string() }).collect()),
        pod_ip: pod_ips.iter().flatten().next().map(|primary| primary.ip.clone()),
        pod_ips,
        observed_generation: inputs.pod.metadata.generation,
        phase: Some(phase),
        reason,
        message,
        qos_class: Some(podspec::qos_class(inputs.pod).to_owned()),
        start_time: Some(start),
        ..Default::default()
    }
}

/// Sorts statuses as a kubelet does. Only those of init containers keep the order of the spec.
fn sorted_by_name(mut statuses: Vec<core::ContainerStatus>) -> Vec<core::ContainerStatus> {
    statuses.sort_by(|one, other| one.name.cmp(&other.name));
    statuses
}

/// Returns `status.podIPs`. A finished pod still shows the addresses that it has released.
fn pod_ips(inputs: &PodStatusInputs<'_>, has_sandbox: bool) -> Option<Vec<core::PodIP>> {
    if has_sandbox && !inputs.pod_ips.is_empty() {
        return Some(inputs.pod_ips.iter().map(|ip| core::PodIP { ip: ip.to_string() }).collect());
    }
    if inputs.progress.finished { inputs.previous?.pod_ips.clone() } else { None }
}

fn whole_seconds(at: Timestamp) -> Timestamp {
    Timestamp::from_second(at.as_second()).unwrap_or(at)
}

/// The progress of a container across its restarts, from which the pod's phase is derived.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ContainerProgress {
    /// The container has never run.
    NotStarted,
    Running,
    Terminated {
        succeeded: bool,
        will_restart: bool,
    },
}

fn container_progress(
    inputs: &PodStatusInputs<'_>,
    desired: &core::Container,
    status: &core::ContainerStatus,
) -> ContainerProgress {
    let state = status.state.clone().unwrap_or_default();
    let last = status.last_state.clone().unwrap_or_default();
    let own = inputs.containers.iter().filter(|container| container.label(label::CONTAINER) == desired.name);
    let current = own.max_by_key(|container| container.attempt());
    let exited = current.filter(|current| current.state == RuntimeContainerState::Exited);
    let restarts = exited.is_some_and(|current| plan::should_restart(inputs.progress, inputs.pod, desired, current));
    let vanished = current.is_none() && inputs.progress.attempts.contains_key(&desired.name);
    let code = match (state.running, state.terminated, last.terminated) {
        (Some(_), ..) => return ContainerProgress::Running,
        (_, Some(end), _) | (_, None, Some(end)) => Some(end.exit_code),
        _ => vanished.then_some(VANISHED_EXIT_CODE),
    };
    let Some(code) = code else { return ContainerProgress::NotStarted };
    let will_restart =
        inputs.desired_state == PodGoal::Run && (restarts || plan::restarts_after(inputs.pod, desired, code));
    ContainerProgress::Terminated { succeeded: code == 0, will_restart }
}

/// Returns the pod's phase, and its status reason and message if it has them.
fn phase(
    inputs: &PodStatusInputs<'_>,
    inits: &[core::ContainerStatus],
    mains: &[core::ContainerStatus],
    is_initialized: bool,
) -> (String, Option<(String, String)>) {
    let assigned = inputs.pod.status.as_ref();
    let ended = |status: &&core::PodStatus| matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
    if let Some(end) = [inputs.previous, assigned].into_iter().flatten().find(ended) {
        let reason_and_message = end.reason.clone().zip(end.message.clone());
        return (end.phase.clone().unwrap_or_default(), reason_and_message);
    }
    if inputs.progress.deadline_exceeded {
        // Report `Failed` only after the containers have stopped, because a controller then creates a replacement.
        if inputs.containers.iter().any(|one| one.state == RuntimeContainerState::Running && !one.is_sandbox()) {
            let before = inputs.previous.and_then(|status| status.phase.clone());
            return (before.unwrap_or_else(|| "Running".to_owned()), None);
        }
        let (reason, message) = DEADLINE_EXCEEDED;
        return ("Failed".to_owned(), Some((reason.to_owned(), message.to_owned())));
    }
    let inits = roles::init_containers(inputs.pod).iter().zip(inits).map(|(init, status)| {
        let sidecar = roles::is_sidecar(init);
        (sidecar, container_progress(inputs, init, status), status.started == Some(true))
    });
    let inits: Vec<(bool, ContainerProgress, bool)> = inits.collect();
    let mains: Vec<ContainerProgress> = roles::main_containers(inputs.pod)
        .iter()
        .zip(mains)
        .map(|(main, status)| container_progress(inputs, main, status))
        .collect();
    (phase_from_progress(inputs.desired_state != PodGoal::Run, &inits, &mains, is_initialized).to_owned(), None)
}

/// Derives the pod's phase. Each init container is given as: whether it is a sidecar, its progress, whether it has
/// started.
fn phase_from_progress(
    stopping: bool,
    inits: &[(bool, ContainerProgress, bool)],
    mains: &[ContainerProgress],
    is_initialized: bool,
) -> &'static str {
    let failed = |(sidecar, progress, _): &(bool, ContainerProgress, bool)| {
        !sidecar && matches!(progress, ContainerProgress::Terminated { succeeded: false, will_restart: false })
    };
    let unprepared = |(sidecar, progress, started): &(bool, ContainerProgress, bool)| match progress {
        ContainerProgress::NotStarted => true,
        ContainerProgress::Running if *sidecar => !is_initialized && !started,
        ContainerProgress::Running => true,
        ContainerProgress::Terminated { .. } => false,
    };
    let runs = mains.contains(&ContainerProgress::Running)
        || inits.iter().any(|(_, progress, _)| *progress == ContainerProgress::Running);
    let succeeded = mains.iter().all(|main| matches!(main, ContainerProgress::Terminated { succeeded: true, .. }));
    let over = if succeeded { "Succeeded" } else { "Failed" };
    match () {
        // In a terminating pod, containers that have not run yet never will.
        () if stopping && !runs => over,
        () if !runs && inits.iter().any(failed) => "Failed",
        () if inits.iter().any(unprepared) || mains.contains(&ContainerProgress::NotStarted) => "Pending",
        () if runs
            || mains.iter().any(|main| matches!(main, ContainerProgress::Terminated { will_restart: true, .. })) =>
        {
            "Running"
        }
        () => over,
    }
}

#[cfg(test)]
mod tests;
