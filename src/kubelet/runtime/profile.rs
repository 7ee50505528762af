//! The fixed properties of a kind of container runtime that appear in statuses, messages and a pod's files.

use std::time::Duration;

use super::types::{Error, Result};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// The names and conventions of one kind of container runtime.
#[derive(Debug)]
pub struct ContainerRuntimeConventions {
    /// The lower-case name, like CRI's `runtime_name`. It is also the name of the runtime's systemd unit and cgroup.
    pub name: &'static str,
    /// The product's name in messages.
    pub product: &'static str,
    /// The name of the runtime's daemon in messages.
    pub daemon: &'static str,
    /// The CSI driver name under which PersistentVolumes refer to the runtime's own volumes.
    pub volume_driver: &'static str,
    /// The address at which a pod reaches the node's name servers if it cannot reach them directly.
    pub fallback_resolver: &'static str,
    /// Empty files, directories and links that the runtime adds to an exported image.
    pub added_paths: &'static [&'static str],
}

impl ContainerRuntimeConventions {
    /// Returns a container ID, an image ID or a version in the form that the API uses: `<name>://<id>`.
    pub fn qualify(&self, id: &str) -> String {
        format!("{}://{id}", self.name)
    }

    /// Runs a call to the runtime with a timeout of 20 seconds.
    ///
    /// # Errors
    /// Returns the call's error, or reports the runtime as unavailable after the timeout.
    pub async fn with_timeout<T>(&self, call: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::time::timeout(REQUEST_TIMEOUT, call).await.unwrap_or_else(|_| {
            let Self { daemon, name, .. } = self;
            let seconds = REQUEST_TIMEOUT.as_secs();
            Err(Error::Unavailable(format!(
                "the {daemon} has not responded for {seconds} s: check its log (journalctl -u {name}) and restart it"
            )))
        })
    }
}
