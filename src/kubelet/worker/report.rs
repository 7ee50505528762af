//! What a worker learns of its containers and says of its pod: probes and status.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use rpc::pb;

use super::Worker;
use crate::plan::{self, Order, Why};
use crate::probe::{self, Kind, Report, Target};
use crate::runtime::{Container, LogQuery, State, label};
use crate::status::{self, Seen};
use crate::{podspec, roles, volumes};

/// A status that the masters keep differently is sent again at most this often.
const RESEND_SECONDS: i64 = 10;
/// Of the log of a container that failed without a word.
const LAST_LINES_MAX: u64 = 80;
const LAST_LINES_BYTES_MAX: usize = 2048;

impl Worker {
    /// Starts the probes of containers that run, ends those of others.
    pub(super) fn watch_probes(&mut self, pod: &core::Pod, containers: &[Container], order: Order, now: Timestamp) {
        let running = |id: &str| containers.iter().any(|c| c.id == id && c.state == State::Running);
        let alive = order == Order::Run;
        self.probes.retain(|(id, kind), _| running(id) && (alive || *kind == Kind::Readiness));
        let newest = plan::latest(containers);
        for wanted in roles::lasting(pod) {
            let Some(container) = newest.get(wanted.name.as_str()).filter(|c| c.state == State::Running) else {
                continue;
            };
            if !self.memory.is_begun(container) {
                continue;
            }
            let id = &container.id;
            if wanted.startup_probe.is_none() {
                self.memory.started.insert(id.clone());
            }
            let started = self.memory.started.contains(id);
            if started && wanted.readiness_probe.is_none() {
                self.memory.ready.insert(id.clone());
            }
            let ends = self.memory.ill.contains_key(id) || self.memory.endings.contains_key(id);
            let kinds = [
                (Kind::Startup, &wanted.startup_probe, !started),
                (Kind::Readiness, &wanted.readiness_probe, started),
                (Kind::Liveness, &wanted.liveness_probe, started),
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
                let ip = self.pod_ip(pod).unwrap_or_default();
                let target = Target { spec: wanted, id, pod_ip: &ip, since_start: since, execs: &self.exec_probes };
                let started = probe::start(self.shared.runtime.clone(), kind, probe, &target, self.reports.0.clone());
                self.probes.insert(key, started);
            }
        }
    }

    pub(super) fn report(&mut self, report: Report) {
        let Some(pod) = self.wanted.borrow().pod.clone() else { return };
        if let Some((reason, message)) = &report.event {
            self.shared.recorder.pod(&pod, Some(&report.container), "Warning", reason, message);
        }
        let id = report.container_id;
        match (report.kind, report.verdict) {
            (Kind::Readiness, Some(true)) => {
                self.memory.ready.insert(id);
            }
            (Kind::Readiness, Some(false)) => {
                self.memory.ready.remove(&id);
            }
            (Kind::Startup, Some(true)) => {
                self.memory.started.insert(id);
            }
            (Kind::Startup | Kind::Liveness, Some(false)) => {
                self.probes.retain(|(probed, _), _| *probed != id);
                self.memory.ready.remove(&id);
                let why = if report.kind == Kind::Startup { Why::Startup } else { Why::Liveness };
                self.memory.ill.insert(id, why);
            }
            _ => {}
        }
    }

    pub(super) async fn publish(
        &mut self,
        pod: &Arc<core::Pod>,
        order: Order,
        containers: &[Container],
        now: Timestamp,
    ) {
        for container in containers.iter().filter(|c| c.state == State::Exited && !c.is_sandbox()) {
            if !self.messages.contains_key(&container.id) {
                let text = self.last_words(pod, container).await;
                self.messages.insert(container.id.clone(), text);
                self.learn_back_off(pod, container);
            }
        }
        for container in containers.iter().filter(|c| !c.is_sandbox()) {
            if !self.digests.contains_key(&container.image_id)
                && let Ok(Some(image)) = self.shared.runtime.image(&container.image_id).await
            {
                // An image without a digest is entered too, so that it is asked for once.
                let known = image.digest.unwrap_or_else(|| image.id.clone());
                self.digests.insert(container.image_id.clone(), known);
            }
        }
        let digests: BTreeMap<String, String> = self
            .digests
            .iter()
            .filter(|(_, digest)| digest.contains('@'))
            .map(|(id, digest)| (id.clone(), digest.clone()))
            .collect();
        self.record.containers.record_details(&self.messages, &self.digests);
        let previous = self.record.status.clone().or_else(|| pod.status.clone());
        let pod_ip = self.pod_ip(pod);
        let status = status::status(&Seen {
            pod,
            order,
            containers,
            memory: &self.memory,
            messages: &self.messages,
            digests: &digests,
            previous: previous.as_ref(),
            pod_ip,
            host_ip: self.shared.host_ip(),
            now,
        });
        let status = match &self.record.ended {
            Some(end) => end.tell(status),
            None => status,
        };
        self.record.status = Some(status.clone());
        self.remember();
        let due = match &self.sent {
            Some((sent, _)) if *sent != status => true,
            // The masters keep something else: an older state restored, or a lost write.
            Some((_, at)) => {
                pod.status.as_ref() != Some(&status) && now.duration_since(*at).as_secs() >= RESEND_SECONDS
            }
            None => pod.status.as_ref() != Some(&status),
        };
        if !due {
            return;
        }
        let Ok(json) = serde_json::to_vec(&status) else { return };
        self.sent = Some((status, now));
        self.shared.outbox.status(pb::PodStatus {
            namespace: podspec::namespace(pod).to_owned(),
            name: podspec::name(pod).to_owned(),
            uid: self.uid.clone(),
            status_json: json.into(),
        });
    }

    /// What an ended container left to be said; of one that failed and left nothing, what it wrote last if its policy says so.
    async fn last_words(&self, pod: &core::Pod, ended: &Container) -> String {
        let name = ended.label(label::CONTAINER);
        let home = volumes::home(&self.shared.data_dir, pod);
        let (container, attempt) = (name.to_owned(), ended.attempt());
        // A message that cannot be read is no message.
        let text =
            crate::blocking::call(move || volumes::message(&home, &container, attempt)).await.unwrap_or_default();
        let policy = podspec::find(pod, name).and_then(|container| container.termination_message_policy);
        let falls_back = policy.as_deref() == Some("FallbackToLogsOnError") && !crate::history::is_record(ended);
        if !text.is_empty() || !falls_back || ended.exit_code == 0 || !ended.error.is_empty() {
            return text;
        }
        let query = LogQuery { tail: Some(LAST_LINES_MAX), ..LogQuery::default() };
        let mut last = Vec::new();
        if let Ok(mut log) = self.shared.runtime.logs(&ended.id, &query).await {
            while let Some(Ok(part)) = log.next().await {
                last.extend_from_slice(&part);
                last.drain(..last.len().saturating_sub(LAST_LINES_BYTES_MAX));
            }
        }
        String::from_utf8_lossy(&last).into_owned()
    }

    /// Says once per ended container that it will wait before its restart.
    fn learn_back_off(&self, pod: &core::Pod, ended: &Container) {
        let (_, wait, _) = plan::back_off(ended);
        let name = ended.label(label::CONTAINER);
        if wait > 0 && podspec::find(pod, name).is_some_and(|wanted| plan::restarts(pod, ended, &wanted)) {
            let (pod_name, namespace) = (podspec::name(pod), podspec::namespace(pod));
            let text =
                format!("Back-off restarting failed container {name} in pod {pod_name}_{namespace}({})", self.uid);
            self.shared.recorder.pod(pod, Some(name), "Warning", "BackOff", &text);
        }
    }
}
