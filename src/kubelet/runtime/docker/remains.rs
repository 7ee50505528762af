//! Finds and kills what is left of a pod, without any call that takes the lock of one of its containers.

use std::io;

use tokio::net::UnixStream;

use super::{DockerRuntime, cgroup, listing};
use crate::runtime::{Error, PodRemains, Result, processes};
use crate::util::blocking;

impl DockerRuntime {
    /// Implements [`crate::runtime::RuntimeService::find_remains`].
    pub(super) async fn list_remains(&self, pod_uid: &str) -> Result<PodRemains> {
        let mut remains = PodRemains::default();
        for summary in self.list_summaries(Some(pod_uid)).await? {
            let has_mounts = summary.mounts.as_ref().is_some_and(|mounts| !mounts.is_empty());
            let state = summary.state.as_ref().map(ToString::to_string).unwrap_or_default();
            let container = listing::from_summary(summary, &state);
            // A sandbox has no other mounts.
            remains.has_volumes |= container.is_sandbox() && has_mounts;
            remains.containers.push(container);
        }
        if remains.containers.is_empty() {
            return Ok(remains);
        }

        let ids = remains.ids();
        let has_processes = blocking::call(move || !pids(&ids).is_empty()).await;
        remains.has_processes = has_processes.map_err(|panic| Error::Rejected(panic.to_string()))?;
        Ok(remains)
    }

    /// Implements [`crate::runtime::RuntimeService::kill_processes`].
    pub(super) async fn kill_directly(&self, ids: &[String]) -> Result<()> {
        let socket = UnixStream::connect(self.host.trim_start_matches("unix://")).await;
        let daemon = socket.and_then(|socket| socket.peer_cred()).map_err(|error| self.unavailable(&error))?;
        if daemon.pid().unwrap_or(0) == 0 {
            return Err(Error::Rejected("hactl does not share Docker's PID namespace".to_owned()));
        }

        let ids = ids.to_vec();
        let kill = move || {
            // This also catches the processes that fork meanwhile, but reports no error.
            processes::kill_containers(&Vec::from_iter(&ids));
            processes::kill_all(&pids(&ids))
        };
        let killed = blocking::call(kill).await.map_err(io::Error::other).flatten();
        killed.map(drop).map_err(|error| Error::Rejected(format!("failed to kill a container's processes: {error}")))
    }
}

/// Returns the processes of these containers, some of them twice. Blocks.
fn pids(ids: &[String]) -> Vec<i32> {
    let mut pids = processes::find(ids);
    // On cgroup v1, a process whose main thread is exiting no longer names its group, but the group still lists it.
    pids.extend(ids.iter().filter_map(|id| cgroup::pids(id)).flatten());
    pids
}
