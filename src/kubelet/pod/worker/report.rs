//! Manages the pod worker's probes, and generates and reports the pod's status.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use objects::schema::{self, QuantityNormalization};
use objects::typed::TypedJson;
use rpc::pb;

use super::PodWorker;
use super::stalled::Observation;
use crate::plan::{self, ContainerKillReason, PodGoal};
use crate::pod::probe::{self, ProbeTarget, ProbeUpdate};
use crate::pod::status::{self, PodStatusInputs};
use crate::probe::ProbeKind;
use crate::runtime::{ContainerLogQuery, RuntimeContainer, RuntimeContainerState, label};
use crate::spec::{podspec, roles};
use crate::util::address::primary_ip;
use crate::volumes;

/// Minimum interval in seconds for resending an unchanged status that differs from the masters' copy.
const RESEND_SECONDS: i64 = 10;
/// Maximum number of log lines that are used as the termination message with `FallbackToLogsOnError`.
const MAX_FALLBACK_LOG_LINES: u64 = 80;
const MAX_FALLBACK_LOG_BYTES: usize = 2048;

/// Returns whether the masters' copy of a pod has this status. They store it with Go's zero values, such as
/// `lastState: {}`.
fn has_status(pod: &core::Pod, status: &core::PodStatus) -> bool {
    let encode = |status: &core::PodStatus| {
        let mut json = status.to_json();
        if let Some(schema) = schema::find_kind("v1", "PodStatus") {
            schema.normalize(&mut json, QuantityNormalization::Canonical);
        }
        json
    };
    // A status that no kubelet has written has no start time, which decides without encoding.
    let stored = pod.status.as_ref().filter(|stored| stored.start_time.is_some() == status.start_time.is_some());
    stored.is_some_and(|stored| encode(stored) == encode(status))
}

impl PodWorker {
    /// Starts the probes of running containers and stops all other probes.
    pub(super) fn sync_probes(
        &mut self,
        pod: &core::Pod,
        containers: &[RuntimeContainer],
        desired_state: PodGoal,
        now: Timestamp,
    ) {
        if self.state.suspended.is_some() {
            // The pod leaves its Services before its containers stop.
            self.probes.clear();
            self.state.ready.clear();
            return;
        }
        let running = |id: &str| containers.iter().any(|c| c.id == id && c.state == RuntimeContainerState::Running);
        let alive = desired_state == PodGoal::Run;
        self.probes.retain(|(id, kind), _| running(id) && (alive || *kind == ProbeKind::Readiness));
        let newest = plan::latest(containers);
        for desired in roles::long_running_containers(pod) {
            let Some(container) =
                newest.get(desired.name.as_str()).filter(|c| c.state == RuntimeContainerState::Running)
            else {
                continue;
            };
            if !self.state.is_post_start_done(container) {
                continue;
            }
            let id = &container.id;
            if desired.startup_probe.is_none() {
                self.state.started.insert(id.clone());
            }
            let started = self.state.started.contains(id);
            if started && desired.readiness_probe.is_none() {
                self.state.ready.insert(id.clone());
            }
            let ends = self.state.unhealthy.contains_key(id) || self.state.terminations.contains_key(id);
            let kinds = [
                (ProbeKind::Startup, &desired.startup_probe, !started),
                (ProbeKind::Readiness, &desired.readiness_probe, started),
                (ProbeKind::Liveness, &desired.liveness_probe, started),
            ];
            for (kind, probe, due) in kinds {
                let key = (id.clone(), kind);
                let Some(probe) = probe.as_ref().filter(|_| due && alive && !ends) else { continue };
                if self.probes.contains_key(&key) {
                    continue;
                }
                let since = container
                    .started
                    .and_then(|at| Duration::try_from(now.duration_since(at)).ok())
                    .unwrap_or_default();
                let ip = primary_ip(&self.pod_ips(pod));
                let results = self.context.store.probe_metrics.recorder(pod, &desired.name, kind);
                let execs = &self.exec_probes;
                let target = ProbeTarget { spec: desired, id, pod_ip: &ip, since_start: since, execs, results };
                let updates = self.probe_updates.get_or_insert_with(|| tokio::sync::mpsc::channel(16)).0.clone();
                let problems = self.context.problems.clone();
                let started = probe::start(self.context.runtime.clone(), problems, kind, probe, &target, updates);
                self.probes.insert(key, started);
            }
        }
    }

    pub(super) async fn handle_probe_update(&mut self, update: ProbeUpdate) {
        let Some(pod) = self.desired.borrow().pod.clone() else { return };
        if let Some((reason, message)) = &update.event {
            let message = self.redact(&update.container, message).await;
            self.context.recorder.record_pod_event(&pod, Some(&update.container), "Warning", reason, &message);
        }
        self.has_unreported_probe |= update.new_state.is_some();
        let id = update.container_id;
        match (update.kind, update.new_state) {
            (ProbeKind::Readiness, Some(true)) => {
                self.state.ready.insert(id);
            }
            (ProbeKind::Readiness, Some(false)) => {
                self.state.ready.remove(&id);
            }
            (ProbeKind::Startup, Some(true)) => {
                self.state.started.insert(id);
            }
            (ProbeKind::Startup | ProbeKind::Liveness, Some(false)) => {
                self.probes.retain(|(probed, _), _| *probed != id);
                self.state.ready.remove(&id);
                let reason = if update.kind == ProbeKind::Startup {
                    ContainerKillReason::Startup
                } else {
                    ContainerKillReason::Liveness
                };
                self.state.unhealthy.insert(id, reason);
            }
            _ => {}
        }
    }

    pub(super) async fn report_status(
        &mut self,
        pod: &Arc<core::Pod>,
        desired_state: PodGoal,
        containers: &[RuntimeContainer],
        now: Timestamp,
    ) {
        let observe = || Observation { pod: pod.clone(), goal: desired_state, containers: containers.to_vec() };
        self.observation = (!self.probes.is_empty()).then(observe);
        self.has_unreported_probe = false;

        for container in containers.iter().filter(|c| c.state == RuntimeContainerState::Exited && !c.is_sandbox()) {
            if !self.messages.contains_key(&container.id) {
                let text = self.read_termination_message(pod, container).await;
                self.messages.insert(container.id.clone(), text);
                self.record_back_off_event(pod, container);
            }
        }
        for container in containers.iter().filter(|c| !c.is_sandbox()) {
            if !self.digests.contains_key(&container.image_id)
                && let Ok(Some(image)) = self.context.images.image_status(&container.image_id).await
            {
                // Also record an image without a digest, so that it is inspected only once.
                let known = image.digest_for(&container.image).unwrap_or(&image.id).clone();
                self.digests.insert(container.image_id.clone(), known);
            }
        }
        let digests: BTreeMap<String, String> = self
            .digests
            .iter()
            .filter(|(_, digest)| digest.contains('@'))
            .map(|(id, digest)| (id.clone(), digest.clone()))
            .collect();
        self.checkpoint.containers.record_details(&self.messages, &self.digests);
        let previous = self.checkpoint.status.as_ref().or(pod.status.as_ref());
        let status = status::generate_pod_status(&PodStatusInputs {
            pod,
            desired_state,
            containers,
            worker_state: &self.state,
            messages: &self.messages,
            digests: &digests,
            previous,
            pod_ips: self.pod_ips(pod),
            host_ips: self.context.host_ips(),
            runtime: self.context.runtime.profile(),
            now,
        });
        let status = match &self.checkpoint.failure {
            Some(end) => end.apply_to_status(status),
            None => status,
        };
        self.context.proxy.status_generated(&self.uid, &status);
        // A final phase lets a successor start, whose data a pending write would overwrite.
        let is_final = matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
        if is_final && self.context.leases.has_nfs_mounts(&self.uid) {
            return;
        }
        let was_pending = previous.and_then(|status| status.phase.as_deref()).is_none_or(|phase| phase == "Pending");
        if was_pending && status.phase.as_deref() == Some("Running") {
            metrics::histogram!("kubelet_pod_start_duration_seconds").record(self.created.elapsed());
        }
        if self.checkpoint.status.as_ref() != Some(&status) {
            self.checkpoint.status = Some(status.clone());
        }
        self.save_checkpoint();
        let due = match &self.last_sent_status {
            Some((sent, _)) if *sent != status => true,
            // The masters have a different status, because a write was lost or an older state was restored.
            Some((_, at)) => now.duration_since(*at).as_secs().abs() >= RESEND_SECONDS && !has_status(pod, &status),
            None => !has_status(pod, &status),
        };
        if !due || podspec::is_test(pod) {
            return;
        }
        let Ok(json) = serde_json::to_vec(&status) else { return };
        self.last_sent_status = Some((status, now));
        self.context.outbox.push_pod_status(pb::PodStatus {
            namespace: podspec::namespace(pod).to_owned(),
            name: podspec::name(pod).to_owned(),
            uid: self.uid.clone(),
            status_json: json.into(),
        });
    }

    /// Returns an exited container's termination message. With `FallbackToLogsOnError`, a failed container without one
    /// gets the end of its log.
    async fn read_termination_message(&self, pod: &core::Pod, exited: &RuntimeContainer) -> String {
        let name = exited.label(label::CONTAINER);
        let pod_dir = volumes::dir_for_pod(&self.context.volumes.data_dir, pod);
        let container = name.to_owned();
        let attempt = exited.attempt();
        // An unreadable message is treated as empty.
        let text = crate::util::blocking::call(move || volumes::termination_message(&pod_dir, &container, attempt))
            .await
            .unwrap_or_default();
        let policy = podspec::find_container(pod, name).and_then(|container| container.termination_message_policy);
        let falls_back =
            policy.as_deref() == Some("FallbackToLogsOnError") && !crate::store::history::is_record(exited);
        if !text.is_empty() || !falls_back || exited.exit_code == 0 || !exited.error.is_empty() {
            return text;
        }
        let query = ContainerLogQuery { tail: Some(MAX_FALLBACK_LOG_LINES), ..ContainerLogQuery::default() };
        let mut last = Vec::new();
        if let Ok(mut log) = self.context.runtime.container_logs(&exited.id, &query).await {
            while let Some(Ok(part)) = log.next().await {
                last.extend_from_slice(&part);
                last.drain(..last.len().saturating_sub(MAX_FALLBACK_LOG_BYTES));
            }
        }
        String::from_utf8_lossy(&last).into_owned()
    }

    /// Records a `BackOff` Event for an exited container whose restart is delayed.
    fn record_back_off_event(&self, pod: &core::Pod, exited: &RuntimeContainer) {
        if self.state.interrupted.contains(&exited.id) {
            return;
        }
        let (_, wait, _) = plan::back_off(exited);
        let name = exited.label(label::CONTAINER);
        if wait > 0 && podspec::find_container(pod, name).is_some_and(|desired| plan::restarts(pod, exited, &desired)) {
            let pod_name = podspec::name(pod);
            let namespace = podspec::namespace(pod);
            let text =
                format!("Back-off restarting failed container {name} in pod {pod_name}_{namespace}({})", self.uid);
            self.context.recorder.record_pod_event(pod, Some(name), "Warning", "BackOff", &text);
        }
    }
}
