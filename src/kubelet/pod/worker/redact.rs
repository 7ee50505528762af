//! Keeps the values of a container's Secret variables out of the pod's Events, status and checkpoint.
//!
//! **Invariant:** the errors of starting a container, and the errors and output of its probes and hooks, pass through
//! [`PodWorker::redact`]. Its log and its termination message do not: programs read them, and they stay as written.

use super::PodWorker;
use crate::runtime::{RuntimeContainer, label};
use crate::spec::{env, podspec};
use crate::util::blocking;
use crate::util::redact::REDACTED;

impl PodWorker {
    /// Removes the values of the named container's Secret variables from a message about it.
    pub(super) async fn redact(&mut self, container: &str, message: &str) -> String {
        if let Some(secrets) = self.secrets.get(container) {
            return secrets.redact(message).await;
        }

        // This process has not built the container's environment, so it knows only the current values.
        let Some(pod) = self.desired.borrow().pod.clone() else { return REDACTED.to_owned() };
        let Some(spec) = podspec::find_container(&pod, container) else { return message.to_owned() };
        let store = self.context.store.clone();
        match blocking::call(move || env::secrets(&spec, &store.source(podspec::namespace(&pod)))).await {
            Ok(Ok(secrets)) => self.secrets.entry(container.to_owned()).or_insert(secrets).redact(message).await,
            Ok(Err(error)) => error.to_string(),
            Err(_panic) => REDACTED.to_owned(),
        }
    }

    /// Redacts the errors that the runtime keeps for containers that failed to start.
    ///
    /// The recorded error takes precedence, because it was redacted with values that may have changed since.
    pub(super) async fn redact_start_errors(&mut self, containers: &mut [RuntimeContainer]) {
        for container in containers.iter_mut().filter(|container| !container.error.is_empty()) {
            if let Some(recorded) = self.checkpoint.containers.start_error(&container.id) {
                recorded.clone_into(&mut container.error);
                continue;
            }
            container.error = self.redact(container.label(label::CONTAINER), &container.error).await;
        }
    }
}
