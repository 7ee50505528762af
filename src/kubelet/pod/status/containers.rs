//! Generates the API status of one container.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use objects::kinds::WAITING_FOR_PREDECESSOR;

use super::{PodStatusInputs, whole_seconds};
use crate::plan::{self, ImagePullState, PodGoal};
use crate::runtime::{ContainerRole, ContainerUser, RuntimeContainer, RuntimeContainerState, label};
use crate::spec::{podspec, roles};
use crate::store::history;

/// Maximum total size of the termination messages in a pod's status, in bytes, shared equally between its containers.
const MAX_POD_MESSAGE_BYTES: usize = 12 * 1024;
/// Maximum number of supplemental groups in a container's status. An image can define thousands.
const MAX_GROUPS: usize = 256;

/// Generates the status of one container from its spec and its newest instance, if it has one.
pub fn status(
    inputs: &PodStatusInputs<'_>,
    desired: &core::Container,
    role: ContainerRole,
    current: Option<&RuntimeContainer>,
) -> core::ContainerStatus {
    if current.is_none()
        && let Some(exited) = last_reported_status(inputs, &desired.name)
    {
        return exited;
    }
    let mut status = core::ContainerStatus {
        name: desired.name.clone(),
        image: desired.image.clone().unwrap_or_default(),
        started: Some(false),
        allocated_resources: desired.resources.as_ref().and_then(|resources| resources.requests.clone()),
        volume_mounts: desired.volume_mounts.as_ref().map(|mounts| mounts.iter().map(mount_status).collect()),
        ..Default::default()
    };
    let waiting = waiting(inputs, desired);
    let Some(current) = current else {
        let attempts = inputs.progress.attempts.get(&desired.name).copied().unwrap_or(0);
        status.restart_count = i32::try_from(attempts).unwrap_or(i32::MAX);
        let (reason, message) = waiting.unwrap_or_else(|| (default_waiting_reason(inputs).to_owned(), String::new()));
        status.state = Some(waiting_state(&reason, &message));
        return status;
    };
    let name = desired.name.as_str();
    let before =
        inputs.containers.iter().filter(|c| c.label(label::CONTAINER) == name && c.attempt() < current.attempt());
    let before = before.max_by_key(|c| c.attempt());
    status.restart_count = i32::try_from(current.attempt()).unwrap_or(i32::MAX);
    status.last_state = before.filter(|c| c.state == RuntimeContainerState::Exited).map(|c| terminated(inputs, c));
    // A container is reported as waiting until its postStart hook has completed.
    if current.state == RuntimeContainerState::Created
        || (current.state == RuntimeContainerState::Running && !inputs.progress.is_post_start_done(current))
    {
        status.state = Some(waiting_state(default_waiting_reason(inputs), ""));
        return status;
    }
    status.container_id = Some(inputs.runtime.qualify(&current.id));
    status.image.clone_from(&current.image);
    status.image_id = match inputs.digests.get(&current.image_id) {
        Some(digest) => format!("{}-pullable://{digest}", inputs.runtime.name),
        None => inputs.runtime.qualify(&current.image_id),
    };
    status.resources = inputs.progress.resources(current);
    status.user = inputs.worker_state.users.get(&current.id).cloned().flatten();
    let signal = desired.lifecycle.as_ref().and_then(|hooks| hooks.stop_signal.as_ref());
    status.stop_signal = signal.map(|_| current.stop_signal.clone());
    if current.state == RuntimeContainerState::Running {
        status.state = Some(core::ContainerState {
            running: Some(core::ContainerStateRunning { started_at: time(current.started) }),
            ..Default::default()
        });
        // An init container is ready only after it has completed.
        status.ready = role != ContainerRole::Init && inputs.worker_state.ready.contains(&current.id);
        status.started = Some(role == ContainerRole::Init || inputs.worker_state.started.contains(&current.id));
        return status;
    }
    status.ready = role == ContainerRole::Init && current.effective_exit_code() == 0;
    match restart_waiting_reason(inputs, desired, current, waiting) {
        Some((reason, message)) => {
            status.last_state = Some(terminated(inputs, current));
            status.state = Some(waiting_state(&reason, &message));
        }
        None => status.state = Some(terminated(inputs, current)),
    }
    status
}

fn mount_status(mount: &core::VolumeMount) -> core::VolumeMountStatus {
    let mut status = core::VolumeMountStatus {
        name: mount.name.clone(),
        mount_path: mount.mount_path.clone(),
        ..Default::default()
    };
    if mount.read_only == Some(true) {
        let is_recursive = matches!(mount.recursive_read_only.as_deref(), Some("Enabled" | "IfPossible"));
        let mode = if is_recursive { "Enabled" } else { "Disabled" };
        status.read_only = Some(true);
        status.recursive_read_only = Some(mode.to_owned());
    }
    status
}

/// Returns the `user` of a container's status. Returns `None` if it has too many groups, or an ID for which the masters
/// would reject the whole status.
pub fn api_user(user: &ContainerUser) -> Option<core::ContainerUser> {
    let groups = BTreeSet::from_iter(user.groups.iter().copied());
    let are_valid = groups.iter().chain([&user.uid, &user.gid]).all(|id| i32::try_from(*id).is_ok());
    if !are_valid || groups.len() > MAX_GROUPS {
        return None;
    }

    let groups = Vec::from_iter(groups.into_iter().map(i64::from));
    let supplemental_groups = if groups.is_empty() { None } else { Some(groups) };
    let linux = core::LinuxContainerUser { uid: user.uid.into(), gid: user.gid.into(), supplemental_groups };
    Some(core::ContainerUser { linux: Some(linux) })
}

/// Returns the terminated status of a finished pod's removed container, taken from the previous pod status.
fn last_reported_status(inputs: &PodStatusInputs<'_>, name: &str) -> Option<core::ContainerStatus> {
    let reported = inputs.previous.filter(|_| inputs.progress.finished)?;
    let all = [&reported.container_statuses, &reported.init_container_statuses, &reported.ephemeral_container_statuses];
    let mut status = all.into_iter().flatten().flatten().find(|status| status.name == name)?.clone();
    // In a finished pod, a container is no longer waiting.
    if status.state.as_ref().is_some_and(|state| state.waiting.is_some()) {
        status.state = status.last_state.take();
    }
    let has_ended = status.state.as_ref().is_some_and(|state| state.terminated.is_some());
    has_ended.then_some(status)
}

/// Returns the waiting reason and message of an exited container that will be restarted.
fn restart_waiting_reason(
    inputs: &PodStatusInputs<'_>,
    desired: &core::Container,
    exited: &RuntimeContainer,
    waiting: Option<(String, String)>,
) -> Option<(String, String)> {
    let is_active = inputs.desired_state == PodGoal::Run && !inputs.progress.finished;
    let will_restart = is_active && plan::should_restart(inputs.progress, inputs.pod, desired, exited);
    let (at, wait, _) = plan::back_off(exited);
    // Keep `CrashLoopBackOff` until the next instance runs, unless another error blocks it after the back-off.
    if will_restart
        && wait > 0
        && !inputs.worker_state.interrupted.contains(&exited.id)
        && (at > inputs.now || waiting.is_none())
    {
        let message = format!(
            "back-off {} restarting failed container={} pod={}_{}({})",
            duration(wait),
            desired.name,
            podspec::name(inputs.pod),
            podspec::namespace(inputs.pod),
            podspec::uid(inputs.pod)
        );
        return Some(("CrashLoopBackOff".to_owned(), message));
    }
    waiting.filter(|_| will_restart)
}

/// Formats seconds as Go formats durations: `10s`, `2m40s`, `5m0s`.
pub fn duration(seconds: i64) -> String {
    match (seconds / 60, seconds % 60) {
        (0, seconds) => format!("{seconds}s"),
        (minutes, seconds) => format!("{minutes}m{seconds}s"),
    }
}

/// Returns the waiting reason of a container that has no error.
fn default_waiting_reason(inputs: &PodStatusInputs<'_>) -> &'static str {
    if roles::init_containers(inputs.pod).is_empty() { "ContainerCreating" } else { "PodInitializing" }
}

/// Returns the waiting reason and message if another pod, a missing lease, or a failed pull or start blocks the
/// container.
fn waiting(inputs: &PodStatusInputs<'_>, desired: &core::Container) -> Option<(String, String)> {
    if let Some(message) = &inputs.worker_state.predecessor {
        return Some((WAITING_FOR_PREDECESSOR.to_owned(), message.clone()));
    }
    if inputs.worker_state.lease.is_lacking() {
        let (reason, message) = crate::fencing::lease::WAITING_FOR_LEASE;
        return Some((reason.to_owned(), message.to_owned()));
    }
    if let Some(ImagePullState::Failed { reason, message, at, .. }) = inputs.worker_state.images.get(&desired.name) {
        // Report the error itself at first, and `ImagePullBackOff` afterwards.
        let image = desired.image.as_deref().unwrap_or_default();
        let fresh = inputs.now.duration_since(*at).as_secs() < plan::PULL_ERROR_SHOWN_SECONDS;
        return Some(match *reason {
            "ErrImagePull" if !fresh => {
                ("ImagePullBackOff".to_owned(), format!("Back-off pulling image \"{image}\": ErrImagePull: {message}"))
            }
            reason => (reason.to_owned(), message.clone()),
        });
    }
    let failure = inputs.worker_state.failures.get(&desired.name)?;
    Some((failure.reason.to_owned(), failure.message.clone()))
}

fn waiting_state(reason: &str, message: &str) -> core::ContainerState {
    core::ContainerState {
        waiting: Some(core::ContainerStateWaiting {
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()).filter(|text| !text.is_empty()),
        }),
        ..Default::default()
    }
}

fn terminated(inputs: &PodStatusInputs<'_>, container: &RuntimeContainer) -> core::ContainerState {
    let reason = match container {
        c if c.oom_killed => "OOMKilled",
        c if c.error == history::NOT_LOCATED => history::STATUS_UNKNOWN,
        c if !c.error.is_empty() => "StartError",
        c if c.exit_code == 0 => "Completed",
        _ => "Error",
    };
    let reported = inputs.messages.get(&container.id).map(String::as_str).unwrap_or_default();
    let parts: Vec<&str> = [container.error.as_str(), reported].into_iter().filter(|text| !text.is_empty()).collect();
    let message = problem::truncate(parts.join(": "), max_message_bytes(inputs.pod));
    core::ContainerState {
        terminated: Some(core::ContainerStateTerminated {
            container_id: Some(inputs.runtime.qualify(&container.id)),
            exit_code: container.effective_exit_code(),
            finished_at: time(container.finished.or(Some(container.created))),
            message: Some(message).filter(|text| !text.is_empty()),
            reason: Some(reason.to_owned()),
            signal: None,
            started_at: time(container.started.or(Some(container.created))),
        }),
        ..Default::default()
    }
}

fn max_message_bytes(pod: &core::Pod) -> usize {
    MAX_POD_MESSAGE_BYTES / podspec::container_count(pod).max(1)
}

fn time(at: Option<Timestamp>) -> Option<Time> {
    at.map(|at| Time(whole_seconds(at)))
}
