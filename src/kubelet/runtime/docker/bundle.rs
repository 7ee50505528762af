//! Reads the OCI configuration of a running container. It has the user and the groups that Docker has resolved, which
//! Docker's API does not report. The process itself may have changed them since.

use std::fs::File;
use std::io::{self, BufReader};

use serde::Deserialize;

use crate::runtime::ContainerUser;
use crate::runtime::processes::{self, is_in_container};

#[derive(Deserialize)]
struct Spec {
    process: Process,
}

#[derive(Deserialize)]
struct Process {
    user: User,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct User {
    uid: u32,
    gid: u32,
    #[serde(default)]
    additional_gids: Vec<u32>,
}

/// Returns the identity of the container whose main process is `pid`, or `None` if the kubelet cannot see that process
/// or it has ended. Blocks.
///
/// # Errors
/// Fails if the configuration cannot be read.
pub fn user(pid: i32, container_id: &str) -> io::Result<Option<ContainerUser>> {
    let Some(shim) = processes::parent(pid) else { return Ok(None) };
    // Another process of the container may have reused the PID, and the container controls the files of its parent.
    if !is_in_container(pid, container_id) || is_in_container(shim, container_id) {
        return Ok(None);
    }

    // containerd starts a shim in the bundle of its first container, which may be the sandbox.
    let file = File::open(format!("/proc/{shim}/cwd/../{container_id}/config.json"))?;
    let spec: Spec = serde_json::from_reader(BufReader::new(file))?;
    let User { uid, gid, additional_gids } = spec.process.user;
    Ok(Some(ContainerUser { uid, gid, groups: additional_gids }))
}
