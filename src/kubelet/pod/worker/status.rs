//! Gathers the inputs of a pod's status that need IO, and sends the status to the masters when it is due.

use std::collections::BTreeMap;

use futures::StreamExt;
use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use objects::schema::{self, QuantityNormalization};
use objects::typed::TypedJson;
use rpc::pb;

use super::facts::PodFacts;
use super::{PodWorkerContext, network};
use crate::plan::{self, PodGoal};
use crate::pod::status::{self, PodStatusInputs};
use crate::runtime::{ContainerLogQuery, RuntimeContainer, RuntimeContainerState, RuntimeImage, label};
use crate::spec::podspec;
use crate::store::history::RunHistory;
use crate::volumes;

/// Minimum interval in seconds for resending an unchanged status that differs from the masters' copy.
const RESEND_SECONDS: i64 = 10;
/// Maximum number of log lines that are used as the termination message with `FallbackToLogsOnError`.
const MAX_FALLBACK_LOG_LINES: u64 = 80;
const MAX_FALLBACK_LOG_BYTES: usize = 2048;

/// Reports the status of one pod.
#[derive(Default)]
pub struct StatusReporter {
    /// Termination messages, by container ID.
    messages: BTreeMap<String, String>,
    /// Registry digests, by image ID. An image without one has its ID here, so that it is inspected only once.
    digests: BTreeMap<String, String>,
    /// The last status that was sent to the masters, and when.
    last_sent: Option<(core::PodStatus, Timestamp)>,
}

impl StatusReporter {
    /// Takes over the messages and digests that an earlier kubelet process has read.
    pub fn recover(&mut self, history: &RunHistory) {
        self.messages.extend(history.messages());
        self.digests.extend(history.digests());
    }

    /// Drops the messages of containers that no longer exist.
    pub fn prune(&mut self, containers: &[RuntimeContainer]) {
        self.messages.retain(|id, _| containers.iter().any(|container| container.id == *id));
    }

    /// Records the image from which a container is created under the reference `name`. The status that reports the
    /// start then need not wait for another inspection.
    pub fn record_image(&mut self, image: &RuntimeImage, name: &str) {
        if let Some(digest) = image.digest_for(name) {
            self.digests.insert(image.id.clone(), digest.clone());
        } else {
            self.digests.entry(image.id.clone()).or_insert_with(|| image.id.clone());
        }
    }

    /// Generates the pod's status, saves it in the checkpoint and sends it if it is due.
    pub async fn report(
        &mut self,
        context: &PodWorkerContext,
        facts: &mut PodFacts,
        pod: &core::Pod,
        goal: PodGoal,
        containers: &[RuntimeContainer],
        now: Timestamp,
    ) {
        self.read_messages(context, facts, pod, containers).await;
        self.read_digests(context, containers).await;
        read_users(context, facts, containers).await;
        facts.checkpoint.containers.record_details(&self.messages, &self.digests);

        let mut digests = self.digests.clone();
        digests.retain(|_, digest| digest.contains('@'));
        let previous = facts.checkpoint.status.as_ref().or(pod.status.as_ref());
        let mut status = status::generate_pod_status(&PodStatusInputs {
            pod,
            desired_state: goal,
            containers,
            worker_state: &facts.state,
            progress: facts.checkpoint.progress(),
            messages: &self.messages,
            digests: &digests,
            previous,
            pod_ips: network::pod_ips(context, &facts.checkpoint, pod),
            host_ips: context.host_ips(),
            runtime: context.runtime.profile(),
            now,
        });
        if let Some(failure) = &facts.checkpoint.failure {
            status = failure.apply_to_status(status);
        }
        context.proxy.status_generated(&facts.uid, &status);

        // A final phase lets a successor start, whose data a pending write would overwrite.
        let is_final = matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
        if is_final && context.leases.has_nfs_mounts(&facts.uid) {
            return;
        }
        let was_pending = previous.and_then(|status| status.phase.as_deref()).is_none_or(|phase| phase == "Pending");
        if was_pending && status.phase.as_deref() == Some("Running") {
            metrics::histogram!("kubelet_pod_start_duration_seconds").record(facts.created.elapsed());
        }
        if facts.checkpoint.status.as_ref() != Some(&status) {
            facts.checkpoint.status = Some(status.clone());
        }
        facts.save(&context.store);

        if !self.is_due(pod, &status, now) || podspec::is_test(pod) {
            return;
        }
        let Ok(json) = serde_json::to_vec(&status) else { return };
        self.last_sent = Some((status, now));
        context.outbox.push_pod_status(pb::PodStatus {
            namespace: podspec::namespace(pod).to_owned(),
            name: podspec::name(pod).to_owned(),
            uid: facts.uid.clone(),
            status_json: json.into(),
        });
    }

    fn is_due(&self, pod: &core::Pod, status: &core::PodStatus, now: Timestamp) -> bool {
        match &self.last_sent {
            Some((sent, _)) if sent != status => true,
            // The masters have a different status, because a write was lost or an older state was restored.
            Some((_, at)) => now.duration_since(*at).as_secs().abs() >= RESEND_SECONDS && !has_status(pod, status),
            None => !has_status(pod, status),
        }
    }

    /// Reads the termination message of each container that has newly exited, and reports its back-off.
    async fn read_messages(
        &mut self,
        context: &PodWorkerContext,
        facts: &PodFacts,
        pod: &core::Pod,
        containers: &[RuntimeContainer],
    ) {
        for container in containers {
            let has_exited = container.state == RuntimeContainerState::Exited && !container.is_sandbox();
            if has_exited && !self.messages.contains_key(&container.id) {
                let text = read_termination_message(context, pod, container).await;
                self.messages.insert(container.id.clone(), text);
                record_back_off_event(context, facts, pod, container);
            }
        }
    }

    async fn read_digests(&mut self, context: &PodWorkerContext, containers: &[RuntimeContainer]) {
        for container in containers {
            if !container.is_sandbox()
                && !self.digests.contains_key(&container.image_id)
                && let Ok(Some(image)) = context.images.image_status(&container.image_id).await
            {
                let digest = image.digest_for(&container.image).unwrap_or(&image.id);
                self.digests.insert(container.image_id.clone(), digest.clone());
            }
        }
    }
}

/// Asks the runtime once for the identity of each running container.
async fn read_users(context: &PodWorkerContext, facts: &mut PodFacts, containers: &[RuntimeContainer]) {
    for container in containers {
        if !container.is_running() || container.is_sandbox() || facts.state.users.contains_key(&container.id) {
            continue;
        }
        let user = context.runtime.container_user(&container.id).await.unwrap_or_else(|error| {
            // The container may just have exited.
            tracing::debug!(pod = %facts.uid, %error, "failed to read a container's user");
            None
        });
        facts.state.users.insert(container.id.clone(), user.as_ref().and_then(status::api_user));
    }
}

/// Returns whether the masters' copy of a pod has this status. They store it with Go's zero values, such as
/// `lastState: {}`.
pub fn has_status(pod: &core::Pod, status: &core::PodStatus) -> bool {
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

/// Returns an exited container's termination message. With `FallbackToLogsOnError`, a failed container without one
/// gets the end of its log.
async fn read_termination_message(context: &PodWorkerContext, pod: &core::Pod, exited: &RuntimeContainer) -> String {
    let name = exited.label(label::CONTAINER);
    let pod_dir = volumes::dir_for_pod(&context.volumes.data_dir, pod);
    let container = name.to_owned();
    let attempt = exited.attempt();
    // An unreadable message is treated as empty.
    let text = crate::util::blocking::call(move || volumes::termination_message(&pod_dir, &container, attempt))
        .await
        .unwrap_or_default();
    let policy = podspec::find_container(pod, name).and_then(|container| container.termination_message_policy);
    let falls_back = policy.as_deref() == Some("FallbackToLogsOnError") && !crate::store::history::is_record(exited);
    if !text.is_empty() || !falls_back || exited.exit_code == 0 || !exited.error.is_empty() {
        return text;
    }
    let query = ContainerLogQuery { tail: Some(MAX_FALLBACK_LOG_LINES), ..ContainerLogQuery::default() };
    let mut last = Vec::new();
    if let Ok(mut log) = context.runtime.container_logs(&exited.id, &query).await {
        while let Some(Ok(part)) = log.next().await {
            last.extend_from_slice(&part);
            last.drain(..last.len().saturating_sub(MAX_FALLBACK_LOG_BYTES));
        }
    }
    String::from_utf8_lossy(&last).into_owned()
}

/// Records a `BackOff` Event for an exited container whose restart is delayed.
fn record_back_off_event(context: &PodWorkerContext, facts: &PodFacts, pod: &core::Pod, exited: &RuntimeContainer) {
    if facts.state.interrupted.contains(&exited.id) {
        return;
    }
    let (_, wait, _) = plan::back_off(exited);
    let name = exited.label(label::CONTAINER);
    if wait > 0 && podspec::find_container(pod, name).is_some_and(|desired| plan::restarts(pod, exited, &desired)) {
        let pod_name = podspec::name(pod);
        let namespace = podspec::namespace(pod);
        let text = format!("Back-off restarting failed container {name} in pod {pod_name}_{namespace}({})", facts.uid);
        context.recorder.record_pod_event(pod, Some(name), "Warning", "BackOff", &text);
    }
}
