//! Keeps the values of a container's Secret variables out of the pod's Events, status and checkpoint.
//!
//! **Invariant:** the errors of starting a container, and the errors and output of its probes and hooks, pass through
//! [`Secrets::redact`]. Its log and its termination message do not: programs read them, and they stay as written.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;

use crate::spec::{env, podspec};
use crate::store::Store;
use crate::util::blocking;
use crate::util::redact::{REDACTED, Redactor};

/// The Secret values in the latest environment of each container of one pod.
#[derive(Default)]
pub struct Secrets {
    by_container: BTreeMap<String, Redactor>,
}

impl Secrets {
    /// Records the values with which the named container is created.
    pub fn record(&mut self, container: &str, secrets: Redactor) {
        self.by_container.insert(container.to_owned(), secrets);
    }

    /// Removes the values of the named container's Secret variables from a message about it.
    pub async fn redact(
        &mut self,
        store: &Arc<Store>,
        pod: Option<Arc<core::Pod>>,
        container: &str,
        message: &str,
    ) -> String {
        if let Some(secrets) = self.by_container.get(container) {
            return secrets.redact(message).await;
        }

        // This process has not built the container's environment, so it knows only the current values.
        let Some(pod) = pod else { return REDACTED.to_owned() };
        let Some(spec) = podspec::find_container(&pod, container) else { return message.to_owned() };
        let store = store.clone();
        match blocking::call(move || env::secrets(&spec, &store.source(podspec::namespace(&pod)))).await {
            Ok(Ok(secrets)) => self.by_container.entry(container.to_owned()).or_insert(secrets).redact(message).await,
            Ok(Err(error)) => error.to_string(),
            Err(_panic) => REDACTED.to_owned(),
        }
    }
}
