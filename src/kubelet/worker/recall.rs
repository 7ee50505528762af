//! What of a pod outlives its kubelet, and what outlives none of its containers.

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;

use super::Worker;
use crate::plan::{self, Hook, Memory};
use crate::runtime::{Container, State, label};
use crate::saved::PodRecord;

/// What a new kubelet knows of the pod. A hook that was under way runs again; what was ready counts as ready until a probe knows
/// better.
pub fn recalled(record: &PodRecord) -> Memory {
    let mut memory = Memory {
        finished: record.finished,
        ended: record.ended.as_ref().map(|end| (end.at, end.grace_seconds)),
        resized: record.resized.clone(),
        exceeded: record.exceeded,
        attempts: record.attempts.clone(),
        post_start: record.post_started.iter().map(|id| (id.clone(), Hook::Ended)).collect(),
        endings: record.endings.clone(),
        ..Memory::default()
    };
    for ending in memory.endings.values_mut().filter(|ending| ending.hook == Hook::Running) {
        ending.hook = Hook::Due;
    }
    let status = record.status.iter();
    for one in status.flat_map(|s| s.container_statuses.iter().chain(&s.init_container_statuses)).flatten() {
        let Some(id) = one.container_id.as_deref().and_then(|id| id.strip_prefix("docker://")) else { continue };
        if one.started == Some(true) {
            memory.started.insert(id.to_owned());
        }
        if one.ready {
            memory.ready.insert(id.to_owned());
        }
    }
    memory
}

impl Worker {
    /// When this node first said something of the pod.
    pub(super) fn taken_on(&self, pod: Option<&core::Pod>) -> Option<Timestamp> {
        let said = self.record.status.as_ref().or_else(|| pod?.status.as_ref())?;
        said.start_time.as_ref().map(|start| start.0)
    }

    /// Keeps on disk what the next kubelet cannot find out again.
    pub(super) fn remember(&mut self) {
        let hooks = self.memory.post_start.iter().filter(|(_, hook)| **hook == Hook::Ended);
        self.record.post_started = hooks.map(|(id, _)| id.clone()).collect();
        self.record.endings.clone_from(&self.memory.endings);
        self.record.resized.clone_from(&self.memory.resized);
        self.shared.set_record(&self.uid, self.record.clone());
    }

    /// See [`Memory::rewind`]: the same of what the engine says.
    pub(super) fn rewind(&mut self, containers: &mut [Container], now: Timestamp) {
        self.memory.rewind(now);
        for container in containers {
            let Some(finished) = &mut container.finished else { continue };
            let end = self.ends.entry(container.id.clone()).or_insert(*finished);
            *end = now.min(*end);
            *finished = *end;
        }
    }

    /// Drops what is remembered of containers that are gone, but for how often they were started.
    pub(super) fn forget_old(&mut self, containers: &[Container]) {
        for (name, container) in plan::latest(containers) {
            // One that was made and never started is removed and does not count.
            let counts = name != label::SANDBOX && container.state != State::Created;
            if counts && self.memory.attempts.get(name).is_none_or(|seen| *seen < container.attempt()) {
                self.memory.attempts.insert(name.to_owned(), container.attempt());
                self.record.attempts.clone_from(&self.memory.attempts);
            }
        }
        let known = |id: &String| containers.iter().any(|container| container.id == *id);
        self.memory.post_start.retain(|id, _| known(id));
        self.memory.endings.retain(|id, _| known(id));
        self.memory.ill.retain(|id, _| known(id));
        self.memory.ready.retain(known);
        self.memory.started.retain(known);
        self.messages.retain(|id, _| known(id));
        self.memory.resized.retain(|id, _| known(id));
        self.ends.retain(|id, _| known(id));
        if self.record.address.is_none()
            && let Some(sandbox) = plan::latest(containers).get(label::SANDBOX)
            && (sandbox.state == State::Running || !self.memory.finished)
            && let Ok(address) = sandbox.label(label::ADDRESS).parse()
            && self.shared.hold_address(&self.uid, address)
        {
            self.record.address = Some(address);
        }
    }

    /// Adds the containers that were removed from outside to those that the runtime lists.
    pub(super) async fn merge_history(
        &mut self,
        pod: Option<&core::Pod>,
        containers: &mut Vec<Container>,
        now: Timestamp,
    ) {
        let history = &mut self.record.containers;
        if let Some(pod) = pod.filter(|_| !self.recovered) {
            self.recovered = true;
            // The manifest of a static pod may have been exported with the status of another pod.
            let assigned = pod.status.as_ref().filter(|_| !crate::statics::is_static(pod));
            for status in self.record.status.iter().chain(assigned) {
                history.recover(pod, status, containers);
            }
            self.messages.extend(history.messages());
            self.digests.extend(history.digests());
        }
        for id in history.vanished(containers) {
            match self.shared.runtime.last_exit(&id).await {
                Ok(Some((exit_code, at))) => history.record_exit(&id, exit_code, at),
                Ok(None) => {}
                Err(error) => tracing::warn!(pod = %self.uid, %error, "failed to find a removed container's exit"),
            }
        }
        history.observe(containers, now);
        self.memory.sandbox_restarted =
            plan::latest(containers).get(label::SANDBOX).is_some_and(|sandbox| history.is_restarted(sandbox));
    }

    /// Releases the address of a pod that has finished and stopped.
    pub(super) fn release_unused_address(&mut self, containers: &[Container]) {
        if self.memory.finished && containers.iter().all(|container| container.state != State::Running) {
            self.record.address = None;
            // The record goes first, so that no checkpoint has two pods with one address.
            self.remember();
            self.shared.release_address(&self.uid);
        }
    }
}
