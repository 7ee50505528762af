//! The status of one container.

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::{Seen, whole_seconds};
use crate::plan::{self, ImageState, Order};
use crate::runtime::{Container, Role, State, label};
use crate::{history, podspec, roles};

/// What the messages of a pod's ended containers may take together.
const MESSAGES_BYTES_MAX: usize = 12 * 1024;

pub fn status(
    seen: &Seen<'_>,
    wanted: &core::Container,
    role: Role,
    present: Option<&Container>,
) -> core::ContainerStatus {
    if present.is_none()
        && let Some(ended) = last_said(seen, &wanted.name)
    {
        return ended;
    }
    let mut status = core::ContainerStatus {
        name: wanted.name.clone(),
        image: wanted.image.clone().unwrap_or_default(),
        started: Some(false),
        allocated_resources: wanted.resources.as_ref().and_then(|resources| resources.requests.clone()),
        ..Default::default()
    };
    let waiting = waiting(seen, wanted);
    let Some(present) = present else {
        let attempts = seen.memory.attempts.get(&wanted.name).copied().unwrap_or(0);
        status.restart_count = i32::try_from(attempts).unwrap_or(i32::MAX);
        let (reason, message) = waiting.unwrap_or_else(|| (not_begun(seen).to_owned(), String::new()));
        status.state = Some(waiting_state(&reason, &message));
        return status;
    };
    let name = wanted.name.as_str();
    let before =
        seen.containers.iter().filter(|c| c.label(label::CONTAINER) == name && c.attempt() < present.attempt());
    let before = before.max_by_key(|c| c.attempt());
    status.restart_count = i32::try_from(present.attempt()).unwrap_or(i32::MAX);
    status.last_state = before.filter(|c| c.state == State::Exited).map(|c| terminated(seen, c));
    // One whose postStart hook has not ended is not there yet.
    if present.state == State::Created || (present.state == State::Running && !seen.memory.is_begun(present)) {
        status.state = Some(waiting_state(not_begun(seen), ""));
        return status;
    }
    status.container_id = Some(format!("docker://{}", present.id));
    status.image.clone_from(&present.image);
    status.image_id = match seen.digests.get(&present.image_id) {
        Some(digest) => format!("docker-pullable://{digest}"),
        None => format!("docker://{}", present.image_id),
    };
    status.resources = seen.memory.resources(present);
    let signal = wanted.lifecycle.as_ref().and_then(|hooks| hooks.stop_signal.as_ref());
    status.stop_signal = signal.map(|_| present.stop_signal.clone());
    if present.state == State::Running {
        status.state = Some(core::ContainerState {
            running: Some(core::ContainerStateRunning { started_at: time(present.started) }),
            ..Default::default()
        });
        // One that prepares the pod is ready when it has ended.
        status.ready = role != Role::Init && seen.memory.ready.contains(&present.id);
        status.started = Some(role == Role::Init || seen.memory.started.contains(&present.id));
        return status;
    }
    status.ready = role == Role::Init && present.code() == 0;
    match why_not_running(seen, wanted, present, waiting) {
        Some((reason, message)) => {
            status.last_state = Some(terminated(seen, present));
            status.state = Some(waiting_state(&reason, &message));
        }
        None => status.state = Some(terminated(seen, present)),
    }
    status
}

/// How a container of a pod that is over ended, by what was said when it was still there.
fn last_said(seen: &Seen<'_>, name: &str) -> Option<core::ContainerStatus> {
    let said = seen.previous.filter(|_| seen.memory.finished)?;
    let all = [&said.container_statuses, &said.init_container_statuses, &said.ephemeral_container_statuses];
    let mut status = all.into_iter().flatten().flatten().find(|status| status.name == name)?.clone();
    // It waits no more.
    if status.state.as_ref().is_some_and(|state| state.waiting.is_some()) {
        status.state = status.last_state.take();
    }
    let has_ended = status.state.as_ref().is_some_and(|state| state.terminated.is_some());
    has_ended.then_some(status)
}

/// What a container waits for that is to run again.
fn why_not_running(
    seen: &Seen<'_>,
    wanted: &core::Container,
    ended: &Container,
    waiting: Option<(String, String)>,
) -> Option<(String, String)> {
    let is_active = seen.order == Order::Run && !seen.memory.finished;
    let again = is_active && plan::runs_again(seen.memory, seen.pod, wanted, ended);
    let (at, wait, _) = plan::back_off(ended);
    // The reason stays until the next one runs, unless something else is in its way by then.
    if again && wait > 0 && !seen.memory.fenced.contains(&ended.id) && (at > seen.now || waiting.is_none()) {
        let message = format!(
            "back-off {} restarting failed container={} pod={}_{}({})",
            duration(wait),
            wanted.name,
            podspec::name(seen.pod),
            podspec::namespace(seen.pod),
            podspec::uid(seen.pod)
        );
        return Some(("CrashLoopBackOff".to_owned(), message));
    }
    waiting.filter(|_| again)
}

/// `10s`, `2m40s`, `5m0s` as Go prints durations.
pub fn duration(seconds: i64) -> String {
    match (seconds / 60, seconds % 60) {
        (0, seconds) => format!("{seconds}s"),
        (minutes, seconds) => format!("{minutes}m{seconds}s"),
    }
}

/// What a container waits for that nothing is wrong with.
fn not_begun(seen: &Seen<'_>) -> &'static str {
    if roles::inits(seen.pod).is_empty() { "ContainerCreating" } else { "PodInitializing" }
}

/// Why a container is not there, when something is known to be in the way.
fn waiting(seen: &Seen<'_>, wanted: &core::Container) -> Option<(String, String)> {
    if seen.memory.ungranted {
        let (reason, message) = crate::grants::WAITING;
        return Some((reason.to_owned(), message.to_owned()));
    }
    if let Some(ImageState::Failed { reason, message, at, .. }) = seen.memory.images.get(&wanted.name) {
        // The first look after a failure says what failed; from then on it is backing off.
        let image = wanted.image.as_deref().unwrap_or_default();
        let fresh = seen.now.duration_since(*at).as_secs() < plan::PULL_ERROR_SHOWN_SECONDS;
        return Some(match *reason {
            "ErrImagePull" if !fresh => {
                ("ImagePullBackOff".to_owned(), format!("Back-off pulling image \"{image}\": ErrImagePull: {message}"))
            }
            reason => (reason.to_owned(), message.clone()),
        });
    }
    let failure = seen.memory.failures.get(&wanted.name)?;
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

fn terminated(seen: &Seen<'_>, container: &Container) -> core::ContainerState {
    let reason = match container {
        c if c.oom_killed => "OOMKilled",
        c if c.error == history::NOT_LOCATED => history::STATUS_UNKNOWN,
        c if !c.error.is_empty() => "StartError",
        c if c.exit_code == 0 => "Completed",
        _ => "Error",
    };
    let said = seen.messages.get(&container.id).map(String::as_str).unwrap_or_default();
    let parts: Vec<&str> = [container.error.as_str(), said].into_iter().filter(|text| !text.is_empty()).collect();
    let message = bounded(parts.join(": "), message_bytes_max(seen.pod));
    core::ContainerState {
        terminated: Some(core::ContainerStateTerminated {
            container_id: Some(format!("docker://{}", container.id)),
            exit_code: container.code(),
            finished_at: time(container.finished.or(Some(container.created))),
            message: Some(message).filter(|text| !text.is_empty()),
            reason: Some(reason.to_owned()),
            signal: None,
            started_at: time(container.started.or(Some(container.created))),
        }),
        ..Default::default()
    }
}

fn message_bytes_max(pod: &core::Pod) -> usize {
    MESSAGES_BYTES_MAX / podspec::container_count(pod).max(1)
}

fn bounded(mut text: String, bytes_max: usize) -> String {
    text.truncate(text.floor_char_boundary(bytes_max));
    text
}

fn time(at: Option<Timestamp>) -> Option<Time> {
    at.map(|at| Time(whole_seconds(at)))
}
