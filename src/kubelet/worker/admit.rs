//! Whether the pod may run here, and with what: its node's verdict, its part of the node, its grant.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;

use super::Worker;
use crate::admission::{self, Decision, NodeFit};
use crate::allocation::Allocation;
use crate::runtime::{Container, State, label};
use crate::verdict::End;
use crate::{grants, podspec, pressure, security, statics};

/// How often a pod that waits for more of its node asks for it.
pub const DEFERRED_AGAIN: Duration = Duration::from_secs(5);
/// How often a pod that waits for terminating pods is checked again.
const ADMISSION_RETRY: Duration = Duration::from_millis(500);

impl Worker {
    /// Admits a new pod, and ends a pod for good when this node rejects or evicts it. Returns when to check again if the
    /// decision is still open; nothing of the pod may start until then.
    pub(super) fn judge(&mut self, pod: &core::Pod, fit: &NodeFit, containers: &[Container]) -> Option<Duration> {
        if self.memory.finished {
            return None;
        }
        let unbegun = containers.is_empty() && self.memory.attempts.is_empty();
        // Nobody makes a static pod anew, and what runs is not rejected for what a restarted kubelet has forgotten.
        let is_new = unbegun && !statics::is_static(pod);
        let mut rejection = None;
        if unbegun && let Err((reason, why)) = security::admit(pod, self.shared.sources.host.has_apparmor()) {
            rejection = Some(End::rejected(reason, &why));
        } else if is_new && self.record.allocation.is_none() {
            match admission::admit(&self.shared, pod, fit) {
                Decision::Admit(allocation) => self.record.allocation = Some(allocation),
                Decision::Reject(end) => rejection = Some(end),
                Decision::Wait => {
                    self.report_wait(pod, "Waiting for terminating pods to release their host ports or resources");
                    return Some(ADMISSION_RETRY);
                }
            }
        } else {
            self.allocate(pod, self.record.allocation.is_none());
        }
        if let Some(end) = &rejection {
            let delay = self.shared.admissions().delay(pod, self.created, tokio::time::Instant::now());
            if let Some(delay) = delay {
                self.report_wait(pod, &format!("Back-off rejecting another pod of this controller: {}", end.event()));
                return Some(delay.min(DEFERRED_AGAIN));
            }
        }
        let end = self.shared.end_of(&self.uid).or(rejection).or_else(|| is_new.then(|| self.no_room(pod)).flatten());
        if let Some(end) = end {
            self.end(pod, end);
        }
        None
    }

    fn report_wait(&mut self, pod: &core::Pod, message: &str) {
        if !std::mem::replace(&mut self.reported_wait, true) {
            self.shared.recorder.pod(pod, None, "Warning", "AdmissionDelayed", message);
        }
    }

    fn end(&mut self, pod: &core::Pod, end: End) {
        self.shared.recorder.pod(pod, None, "Warning", &end.reason, end.event());
        self.memory.finished = true;
        self.memory.lack = None;
        self.memory.ended = Some((end.at, end.grace_seconds));
        self.record.finished = true;
        self.record.status.get_or_insert_default().phase = Some("Failed".to_owned());
        self.record.ended = Some(end);
    }

    fn no_room(&self, pod: &core::Pod) -> Option<End> {
        if *self.shared.shutting_down.borrow() {
            return Some(End::rejected("NodeShutdown", "the node is shutting down."));
        }
        pressure::admit(pod, &self.shared.pressures.borrow()).err().map(|why| End::rejected("Evicted", &why))
    }

    /// Takes what the pod asks for, if the node has it or `anyway`.
    fn allocate(&mut self, pod: &core::Pod, anyway: bool) {
        let before = self.memory.lack.take();
        if self.record.allocation.as_ref().is_some_and(|given| given.is_of(pod)) {
            return;
        }
        let asked = Allocation::of(pod);
        match self.shared.allocate(&self.uid, &asked) {
            Err(lack) if !anyway => {
                if self.record.allocation.is_some() && before.is_none_or(|before| before.is_final != lack.is_final) {
                    let reason = if lack.is_final { "ResizeInfeasible" } else { "ResizeDeferred" };
                    self.shared.recorder.pod(pod, None, "Warning", reason, &lack.message);
                }
                self.memory.lack = Some(lack);
            }
            _ => self.record.allocation = Some(asked),
        }
    }

    /// The pod with the resources that it was given.
    pub(super) fn allocated(&self, pod: &Arc<core::Pod>) -> Arc<core::Pod> {
        let other = self.record.allocation.as_ref().filter(|given| !given.is_of(pod));
        other.map_or_else(|| pod.clone(), |given| Arc::new(given.imposed_on(pod)))
    }

    pub(super) async fn resize(&mut self, pod: &core::Pod, container: &Container) {
        let (id, name) = (&container.id, container.label(label::CONTAINER));
        let Some(wanted) = podspec::find(pod, name) else { return };
        let (runtime, resources) = (&self.shared.runtime, podspec::resources(&wanted));
        let used = runtime.usage(std::slice::from_ref(id)).await.ok().and_then(|used| Some(used.get(id)?.memory_bytes));
        let done = match resources.memory.zip(used) {
            // The kernel would kill it.
            Some((limit, used)) if limit.unsigned_abs() < used => {
                Err(format!("attempting to set container {name:?} memory limit ({limit}) below current usage"))
            }
            _ => runtime.update(id, resources).await.map_err(|error| error.to_string()),
        };
        match done {
            Ok(()) => {
                self.memory.failures.remove(id);
                self.memory.resized.insert(id.clone(), wanted.resources.unwrap_or_default());
                self.shared.recorder.pod(pod, Some(name), "Normal", "ResizeCompleted", "Container resized in place");
            }
            Err(why) => {
                self.shared.recorder.pod(pod, Some(name), "Warning", "ResizeError", &why);
                self.fail(id, "Error", why);
            }
        }
    }

    /// Takes the pod away from the guard after the leader has removed its fencing lease.
    pub(super) async fn release_unneeded_lease(&mut self, pod: &core::Pod) {
        if grants::is_needed(pod) || !self.shared.grants.is_guarded(&self.uid) {
            return;
        }
        (self.guarded, self.memory.ungranted, self.memory.lease_grace_left) = (false, false, None);
        if let Err(why) = self.shared.grants.forget(&self.uid).await {
            self.shared.recorder.pod(pod, None, "Warning", "FailedGuard", &why);
        }
    }

    /// Keeps a pod that runs at most once under guard for as long as anything of it may run, and notes whether it may.
    pub(super) async fn guard(&mut self, pod: &core::Pod, containers: &[Container]) {
        if !grants::is_needed(pod) {
            return;
        }
        let grants = &self.shared.grants;
        let was_granted = self.guarded && !self.memory.ungranted;
        self.guarded = !self.memory.finished || containers.iter().any(|one| one.state == State::Running);
        let existing = Vec::from_iter(containers.iter().filter(|one| !crate::history::is_record(one)).cloned());
        let told = match self.guarded {
            true => grants.watch(&self.uid, &existing).await,
            false => grants.forget(&self.uid).await,
        };
        if let Err(why) = told {
            self.shared.recorder.pod(pod, None, "Warning", "FailedGuard", &why);
        }
        self.memory.ungranted = self.guarded && grants.left(&self.uid).is_none();
        self.memory.lease_grace_left = grants.until_expiry(&self.uid).filter(|_| self.memory.ungranted);
        if self.memory.ungranted {
            self.memory.fenced = containers.iter().map(|one| one.id.clone()).collect();
        }
        if was_granted && self.memory.ungranted {
            let text = "The pod runs at most once, and the masters did not renew its grant in time: its containers are stopped";
            tracing::warn!(pod = podspec::name(pod), "{text}");
            self.shared.recorder.pod(pod, None, "Warning", "GrantExpired", text);
        }
    }

    /// # Errors
    /// When a container that was just made must not start.
    pub(super) async fn may_start(&self, id: &str) -> Result<(), String> {
        if self.guarded { self.shared.grants.admit(&self.uid, id).await } else { Ok(()) }
    }
}
