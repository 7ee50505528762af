//! Rejects a runtime handler under which the containers of a pod cannot share its network.
//!
//! Docker does not tell a runtime which containers form a pod. One that has a kernel of its own, such as gVisor or
//! Kata, therefore starts one for each container, and only the sandbox has the pod's address. Such a runtime can have
//! any name, so it is recognized by its effect: the sandbox's program does not appear as a process of the node.

use std::time::Duration;

use tokio::time::Instant;

use super::DockerRuntime;
use crate::runtime::processes::{self, is_in_container};
use crate::runtime::{Error, Result};
use crate::util::blocking;

/// Time in which the runtime's helper process must have become the program. A start can return before that.
const EXEC_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl DockerRuntime {
    /// Checks the handler of a sandbox that has just started `program`. The default handler is not checked.
    ///
    /// # Errors
    /// `Rejected` with the reason if the handler cannot run pods. Also fails if the call to Docker does.
    pub(super) async fn check_handler(&self, handler: &str, sandbox_id: &str, program: &str) -> Result<()> {
        if handler.is_empty() {
            return Ok(());
        }
        let (pid, id) = self.main_process(self.client().await?, sandbox_id).await?;
        let Some(process) = foreign_process(pid, &id, program).await? else { return Ok(()) };
        Err(Error::Rejected(format!(
            "the runtime handler {handler:?} is not supported: it runs each container on a kernel of its own, as \
             gVisor and Kata do (the node sees the process {process:?}), so the pod would have no network"
        )))
    }
}

/// Returns the name of the container's main process if it does not become `program`. Returns `None` if it does, has
/// ended, or is invisible to the kubelet.
async fn foreign_process(pid: i32, container_id: &str, program: &str) -> Result<Option<String>> {
    let deadline = Instant::now() + EXEC_TIMEOUT;
    loop {
        let id = container_id.to_owned();
        let read = blocking::call(move || (processes::name(pid), is_in_container(pid, &id)));
        let (name, is_visible) = read.await.map_err(|error| Error::Unavailable(error.to_string()))?;
        if !is_visible || name == program {
            return Ok(None);
        }
        if Instant::now() >= deadline {
            return Ok(Some(name));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_sandbox_whose_process_is_not_its_program_is_recognized() {
        let pid = i32::try_from(std::process::id()).expect("a pid");
        let own = processes::name(pid);
        // The path of every cgroup contains a slash.
        for (container_id, program, expected) in
            [("/", own.as_str(), None), ("/", "pause", Some(own.clone())), ("another-container", "pause", None)]
        {
            assert_eq!(foreign_process(pid, container_id, program).await, Ok(expected), "{container_id} {program}");
        }
    }
}
