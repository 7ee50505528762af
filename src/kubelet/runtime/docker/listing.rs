//! Lists containers. Docker's list takes no lock, but an inspection waits for the lock of its container, which a start
//! or an exit holds for as long as a volume hangs (kubernetes/kubernetes#94829).
//!
//! **Invariant:** only the listing of one pod waits for such a container.

use std::time::Duration;

use bollard::models::ContainerSummary;
use bollard::query_parameters::ListContainersOptions;
use jiff::Timestamp;
use tokio::time::{Instant, timeout_at};

use super::{DockerRuntime, LABEL_PREFIX, to_container};
use crate::runtime::{Error, Result, RuntimeContainer, RuntimeContainerState, label};

/// Time that a listing of the whole node spends on inspections.
const INSPECTION_TIME: Duration = Duration::from_secs(5);

impl DockerRuntime {
    /// Lists the containers of a pod, or of the node.
    pub(super) async fn list_inspected(&self, pod_uid: Option<&str>) -> Result<Vec<RuntimeContainer>> {
        let filters = Some(self.own_filter(pod_uid.map(|uid| (label::POD_UID, uid))));
        let options = ListContainersOptions { all: true, filters, ..Default::default() };
        let summaries = self.client().await?.list_containers(Some(options)).await.map_err(|e| self.error(e))?;
        if pod_uid.is_none() {
            let ids: Vec<String> = summaries.iter().filter_map(|summary| summary.id.clone()).collect();
            self.inspect_cache.retain(&ids);
            self.locked.lock().retain(|id| ids.contains(id));
        }

        let deadline = Instant::now() + INSPECTION_TIME;
        let mut containers = Vec::with_capacity(summaries.len());
        for summary in summaries {
            let Some(id) = summary.id.clone() else { continue };
            let state = summary.state.as_ref().map(ToString::to_string).unwrap_or_default();
            let time_left = deadline.saturating_duration_since(Instant::now());
            if let Some(inspected) = self.inspect_cache.get(&id, &state) {
                self.locked.lock().remove(&id);
                containers.push(inspected);
            } else if pod_uid.is_some() {
                containers.extend(self.inspect_listed(&id, &state).await?);
            } else if time_left.is_zero() || self.require_unlocked(&id).is_err() {
                containers.push(from_summary(summary, &state));
            } else if let Ok(inspected) = timeout_at(deadline, self.inspect_listed(&id, &state)).await {
                containers.extend(inspected?);
            } else {
                tracing::warn!(id, "Docker does not respond about a container; listing it without its details");
                // With less time, Docker may only have been busy.
                if time_left >= INSPECTION_TIME / 2 {
                    self.locked.lock().insert(id);
                }
                containers.push(from_summary(summary, &state));
            }
        }
        Ok(containers)
    }

    /// Fails with `Conflict` if an inspection of the container has timed out, and none has succeeded since.
    pub(super) fn require_unlocked(&self, id: &str) -> Result<()> {
        if self.locked.lock().contains(id) {
            return Err(Error::Conflict(format!("Docker does not respond about the container {id}")));
        }
        Ok(())
    }

    /// Inspects a container that was listed in `state`, and caches the result. Returns `None` if it is gone.
    async fn inspect_listed(&self, id: &str, state: &str) -> Result<Option<RuntimeContainer>> {
        let generation = self.inspect_cache.generation();
        let container = match self.client().await?.inspect_container(id, None).await.map_err(|e| self.error(e)) {
            Err(Error::NotFound(_)) => return Ok(None),
            inspected => to_container(inspected?),
        };
        self.inspect_cache.insert(generation, state, &container);
        self.locked.lock().remove(id);
        Ok(Some(container))
    }
}

/// Returns what Docker's list says about a container, which has no details of its start and its exit.
fn from_summary(summary: ContainerSummary, state: &str) -> RuntimeContainer {
    let labels = summary.labels.unwrap_or_default();
    let name = summary.names.into_iter().flatten().next().unwrap_or_default();
    let created = summary.created.and_then(|seconds| Timestamp::from_second(seconds).ok());
    RuntimeContainer {
        id: summary.id.unwrap_or_default(),
        name: name.trim_start_matches('/').to_owned(),
        image: labels.get(label::IMAGE).cloned().unwrap_or_default(),
        image_id: summary.image_id.unwrap_or_default(),
        labels: labels.into_iter().filter(|(name, _)| name.starts_with(LABEL_PREFIX)).collect(),
        state: match state {
            "running" | "paused" | "restarting" => RuntimeContainerState::Running,
            "created" => RuntimeContainerState::Created,
            _ => RuntimeContainerState::Exited,
        },
        created: created.unwrap_or(Timestamp::UNIX_EPOCH),
        started: None,
        finished: None,
        exit_code: 0,
        oom_killed: false,
        error: String::new(),
        stop_signal: String::new(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_locked_container_keeps_its_pod_and_its_image() {
        let summary = json!({"Id": "c", "ImageID": "sha256:1", "Labels": {(label::POD_UID): "u", "other": "x"}});
        let container = from_summary(serde_json::from_value(summary).expect("a summary"), "running");
        assert_eq!(container.state, RuntimeContainerState::Running);
        assert_eq!(container.label(label::POD_UID), "u");
        assert_eq!(container.labels.len(), 1);
        assert_eq!(container.image_id, "sha256:1");
    }
}
