//! Remembers the containers of a pod, so that removing one from the container runtime, as a prune does, changes neither
//! what runs next nor the pod's status.
//!
//! **Invariant:** a container that was started is part of the pod's observed state until the pod's own plan removes it.
//! Only its log is lost with it.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use serde::{Deserialize, Serialize};

use crate::plan;
use crate::runtime::{ContainerRole, RuntimeContainer, RuntimeContainerState, label};
use crate::spec::{podspec, roles};

/// The reason that a kubelet reports for a container that disappeared while it ran.
pub const STATUS_UNKNOWN: &str = "ContainerStatusUnknown";
/// The message that goes with [`STATUS_UNKNOWN`]. It is also the `error` of such a container.
pub const NOT_LOCATED: &str = "The container could not be located when the pod was terminated";
const NOT_LOCATED_EXIT_CODE: i32 = 137;
/// The exit code that containerd reports for a program that could not be started.
const START_ERROR_EXIT_CODE: i32 = 128;

/// The labels of an exited container that planning and status generation read.
const RECORDED_LABELS: [&str; 7] = [
    label::CONTAINER,
    label::ATTEMPT,
    label::BACK_OFF_STEP,
    label::SPEC_HASH,
    label::SANDBOX_ID,
    label::ROLE,
    label::RESOURCES,
];

/// Returns whether the container exists only in the pod's history. Its ID may come from a pod's status and name a
/// foreign container, so it must not be passed to the container runtime.
pub fn is_record(container: &RuntimeContainer) -> bool {
    container.name.is_empty()
}

/// One container as it was last observed.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct LastObservedContainer {
    labels: BTreeMap<String, String>,
    /// `None` while the container runs.
    exit_code: Option<i32>,
    oom_killed: bool,
    error: String,
    created: Timestamp,
    started: Option<Timestamp>,
    finished: Option<Timestamp>,
    image: String,
    image_id: String,
    image_digest: Option<String>,
    stop_signal: String,
    termination_message: Option<String>,
}

impl LastObservedContainer {
    fn update(&mut self, container: &RuntimeContainer) {
        let labels = container.labels.iter().filter(|(name, _)| RECORDED_LABELS.contains(&name.as_str()));
        self.labels = labels.map(|(name, value)| (name.clone(), value.clone())).collect();
        self.exit_code = (container.state == RuntimeContainerState::Exited).then_some(container.exit_code);
        self.oom_killed = container.oom_killed;
        self.error.clone_from(&container.error);
        self.created = container.created;
        // A sandbox keeps its first start time, which reveals a restart by another program.
        self.started = self.started.filter(|_| container.is_sandbox()).or(container.started);
        self.finished = container.finished;
        self.image.clone_from(&container.image);
        self.image_id.clone_from(&container.image_id);
        self.stop_signal.clone_from(&container.stop_signal);
    }

    fn to_container(&self, id: &str) -> RuntimeContainer {
        RuntimeContainer {
            id: id.to_owned(),
            name: String::new(),
            labels: self.labels.clone(),
            state: RuntimeContainerState::Exited,
            exit_code: self.exit_code.unwrap_or(NOT_LOCATED_EXIT_CODE),
            oom_killed: self.oom_killed,
            error: self.error.clone(),
            created: self.created,
            started: self.started,
            finished: self.finished,
            image: self.image.clone(),
            image_id: self.image_id.clone(),
            stop_signal: self.stop_signal.clone(),
        }
    }
}

/// The started containers of one pod, by id. The plan limits them to two per name.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct RunHistory(BTreeMap<String, LastObservedContainer>);

impl RunHistory {
    /// Records the containers that the runtime lists, and adds those that it no longer lists as exited containers.
    pub fn observe(&mut self, containers: &mut Vec<RuntimeContainer>, now: Timestamp) {
        for container in containers.iter_mut() {
            if container.state == RuntimeContainerState::Exited && container.started.is_none() {
                if container.error.is_empty() {
                    // It is being removed before its start, and must not count as completed.
                    container.state = RuntimeContainerState::Created;
                } else {
                    container.exit_code = START_ERROR_EXIT_CODE;
                }
            }
            // A failed manual start overwrites the result of the run that has ended.
            if let Some(record) = self.0.get(&container.id)
                && let Some(exit_code) = record.exit_code
                && container.state == RuntimeContainerState::Exited
                && (record.started, record.error.is_empty()) == (container.started, true)
            {
                container.exit_code = exit_code;
                container.error.clear();
                // The runtime infers some OOM kills from events, which it forgets.
                container.oom_killed |= record.oom_killed;
            }
            if container.state != RuntimeContainerState::Created {
                self.0.entry(container.id.clone()).or_default().update(container);
            }
        }
        for removed in self.removed(containers) {
            let name = removed.label(label::CONTAINER);
            if containers.iter().any(|one| one.label(label::CONTAINER) == name && one.attempt() == removed.attempt()) {
                self.0.remove(&removed.id);
            }
            let Some(record) = self.0.get_mut(&removed.id).filter(|record| record.exit_code.is_none()) else {
                continue;
            };
            record.finished = Some(now);
            // An init container has succeeded if a main container was started after it.
            let is_successor = |one: &RuntimeContainer| {
                one.role() == ContainerRole::Main && one.label(label::SANDBOX_ID) == removed.label(label::SANDBOX_ID)
            };
            if removed.role() == ContainerRole::Init
                && containers.iter().filter(|one| !one.is_sandbox()).any(is_successor)
            {
                record.exit_code = Some(0);
            } else {
                record.exit_code = Some(NOT_LOCATED_EXIT_CODE);
                NOT_LOCATED.clone_into(&mut record.error);
            }
        }
        let removed = self.removed(containers);
        containers.extend(removed);
    }

    /// Returns the recorded containers that are not among `listed`.
    pub fn removed(&self, listed: &[RuntimeContainer]) -> Vec<RuntimeContainer> {
        let removed = self.0.iter().filter(|(id, _)| listed.iter().all(|container| container.id != **id));
        removed.map(|(id, record)| record.to_container(id)).collect()
    }

    /// Returns the ids of the containers, except sandboxes, that were last seen running and are not among `listed`.
    pub fn vanished(&self, listed: &[RuntimeContainer]) -> Vec<String> {
        let was_running = |id: &String| self.0.get(id).is_some_and(|record| record.exit_code.is_none());
        self.removed(listed).into_iter().filter(|one| !one.is_sandbox()).map(|one| one.id).filter(was_running).collect()
    }

    /// Records how a vanished container exited. A kill, as by a forced removal, is still reported as
    /// [`STATUS_UNKNOWN`].
    pub fn record_exit(&mut self, id: &str, exit_code: i32, at: Timestamp) {
        if let Some(record) = self.0.get_mut(id).filter(|_| exit_code != NOT_LOCATED_EXIT_CODE) {
            (record.exit_code, record.finished) = (Some(exit_code), Some(at));
        }
    }

    /// Returns the recorded error of a container that failed to start.
    pub fn start_error(&self, id: &str) -> Option<&str> {
        Some(self.0.get(id)?.error.as_str()).filter(|error| !matches!(*error, "" | NOT_LOCATED))
    }

    /// Drops a container that the plan has removed.
    pub fn forget(&mut self, id: &str) {
        self.0.remove(id);
    }

    /// Returns whether this sandbox was restarted by another program. It then has a different network namespace than
    /// its containers.
    pub fn is_restarted(&self, sandbox: &RuntimeContainer) -> bool {
        self.0.get(&sandbox.id).is_some_and(|record| record.started != sandbox.started)
    }

    /// Records termination messages (by container id) and image digests (by image id), which cannot be read after a
    /// removal.
    pub fn record_details(&mut self, messages: &BTreeMap<String, String>, digests: &BTreeMap<String, String>) {
        for (id, record) in &mut self.0 {
            record.termination_message = messages.get(id).cloned();
            record.image_digest = digests.get(&record.image_id).cloned();
        }
    }

    /// The recorded termination messages, by container id.
    pub fn messages(&self) -> impl Iterator<Item = (String, String)> {
        self.0.iter().filter_map(|(id, record)| Some((id.clone(), record.termination_message.clone()?)))
    }

    /// The recorded image digests, by image id.
    pub fn digests(&self) -> impl Iterator<Item = (String, String)> {
        self.0.values().filter_map(|record| Some((record.image_id.clone(), record.image_digest.clone()?)))
    }

    /// Adds what a status of the pod knows about containers that are not among `listed`. This covers a checkpoint that
    /// is lost or outdated.
    pub fn recover(&mut self, pod: &core::Pod, status: &core::PodStatus, listed: &[RuntimeContainer]) {
        let sandbox = plan::latest(listed).get(label::SANDBOX).copied();
        let lists = [&status.init_container_statuses, &status.container_statuses, &status.ephemeral_container_statuses];
        for status in lists.into_iter().flatten().flatten() {
            let of_name = self.0.iter().map(|(id, record)| record.to_container(id));
            let newest =
                of_name.filter(|one| one.label(label::CONTAINER) == status.name).map(|one| one.attempt()).max();
            for state in [&status.last_state, &status.state].into_iter().flatten() {
                let Some((id, record)) = from_status(pod, status, state, sandbox) else { continue };
                // An outdated status must not outrank a container that exists.
                let is_outdated = |one: &RuntimeContainer| {
                    one.label(label::CONTAINER) == status.name
                        && one.state == RuntimeContainerState::Running
                        && one.attempt() <= record.to_container(&id).attempt()
                };
                if listed.iter().any(|container| container.id == id || is_outdated(container)) {
                    continue;
                }
                if let Some(known) = self.0.get_mut(&id) {
                    if known.exit_code.is_none() {
                        *known = LastObservedContainer { labels: std::mem::take(&mut known.labels), ..record };
                    }
                } else if newest < Some(record.to_container(&id).attempt()) {
                    self.0.insert(id, record);
                }
            }
        }
    }
}

/// Rebuilds the id and the record of a container from its `state` or `lastState`. Returns `None` for a waiting state.
fn from_status(
    pod: &core::Pod,
    status: &core::ContainerStatus,
    state: &core::ContainerState,
    sandbox: Option<&RuntimeContainer>,
) -> Option<(String, LastObservedContainer)> {
    let terminated = state.terminated.as_ref();
    let (full_id, started) = match terminated {
        Some(terminated) => (terminated.container_id.as_ref()?, terminated.started_at.as_ref()?.0),
        None => (status.container_id.as_ref()?, state.running.as_ref()?.started_at.as_ref()?.0),
    };
    let is_previous = status.container_id.as_ref() != Some(full_id);
    let attempt = u32::try_from(status.restart_count).ok()?.checked_sub(u32::from(is_previous))?;
    // A status has whole seconds only.
    let sandbox = sandbox.filter(|sandbox| sandbox.created.as_second() <= started.as_second());
    let labels = [
        (label::CONTAINER, Some(status.name.clone())),
        (label::ATTEMPT, Some(attempt.to_string())),
        // The status does not show the back-off. The restart count is its upper limit.
        (label::BACK_OFF_STEP, Some(attempt.min(plan::MAX_BACK_OFF_STEP).to_string())),
        (label::SPEC_HASH, Some(podspec::spec_hash(&podspec::find_container(pod, &status.name)?))),
        (label::SANDBOX_ID, sandbox.map(|sandbox| sandbox.id.clone())),
        (label::ROLE, roles::role(pod, &status.name).label()),
    ];
    let image_id = status.image_id.split_once("://").map_or("", |(_, id)| id);
    let reason = terminated.and_then(|terminated| terminated.reason.as_deref());
    let message = terminated.map(|terminated| terminated.message.clone().unwrap_or_default());
    let (error, termination_message) = match reason {
        Some(STATUS_UNKNOWN) => (NOT_LOCATED.to_owned(), Some(String::new())),
        Some("StartError" | "ContainerCannotRun") => (message.unwrap_or_default(), Some(String::new())),
        _ => (String::new(), message),
    };
    let record = LastObservedContainer {
        labels: labels.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect(),
        exit_code: terminated.map(|terminated| terminated.exit_code),
        oom_killed: reason == Some("OOMKilled"),
        error,
        created: started,
        started: Some(started),
        finished: terminated.and_then(|terminated| terminated.finished_at.as_ref()).map(|time| time.0),
        image: status.image.clone(),
        image_id: image_id.to_owned(),
        image_digest: Some(image_id.to_owned()),
        stop_signal: status.stop_signal.clone().unwrap_or_default(),
        termination_message,
    };
    Some((full_id.split_once("://")?.1.to_owned(), record))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vanished_container_keeps_the_exit_code_that_the_runtime_remembers() {
        let running = |name: &str| {
            let labels = BTreeMap::from([(label::CONTAINER.to_owned(), name.to_owned())]);
            (name.to_owned(), LastObservedContainer { labels, ..LastObservedContainer::default() })
        };
        let mut history = RunHistory(BTreeMap::from(["completed", "lost"].map(running)));
        assert_eq!(history.vanished(&[]), ["completed", "lost"]);
        history.record_exit("completed", 0, Timestamp::UNIX_EPOCH);
        let mut containers = Vec::new();
        history.observe(&mut containers, Timestamp::UNIX_EPOCH);
        let results = Vec::from_iter(containers.iter().map(|one| (one.exit_code, one.error.as_str())));
        assert_eq!(results, [(0, ""), (NOT_LOCATED_EXIT_CODE, NOT_LOCATED)]);
        assert!(containers.iter().all(is_record) && history.vanished(&[]).is_empty());
    }

    #[test]
    fn an_oom_kill_is_remembered_when_the_runtime_has_forgotten_it() {
        let exited = |oom_killed| {
            let started = Some(Timestamp::UNIX_EPOCH);
            LastObservedContainer { exit_code: Some(137), oom_killed, started, ..Default::default() }
                .to_container("app")
        };
        let mut history = RunHistory::default();
        history.observe(&mut vec![exited(true)], Timestamp::UNIX_EPOCH);

        let mut containers = vec![exited(false)];
        history.observe(&mut containers, Timestamp::UNIX_EPOCH);
        assert!(containers[0].oom_killed);
    }

    #[test]
    fn a_container_that_completes_while_its_sandbox_stops_has_completed() {
        let exited = |name: &str, second: i64| {
            let labels = [(label::CONTAINER, name), (label::SANDBOX_ID, label::SANDBOX)];
            let record = LastObservedContainer {
                labels: labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
                exit_code: Some(0),
                started: Some(Timestamp::UNIX_EPOCH),
                finished: Timestamp::from_second(second).ok(),
                ..LastObservedContainer::default()
            };
            record.to_container(name)
        };

        for second in [99, 100, 109] {
            let mut containers = vec![exited(label::SANDBOX, 100), exited("app", second)];
            RunHistory::default().observe(&mut containers, Timestamp::UNIX_EPOCH);
            assert_eq!(containers[1].effective_exit_code(), 0, "{second}");
        }
    }
}
