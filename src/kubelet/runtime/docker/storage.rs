//! Locates the files that a container can write in Docker's directories, and removes those that Docker cannot.
//!
//! Docker reports no size for a layer with a path longer than `PATH_MAX`. It also needs a descriptor for each level
//! that it removes, so a deep tree exhausts the descriptors of the daemon and leaves a container that can never be
//! removed.

use std::io;
use std::path::{Path, PathBuf};

use bollard::Docker as Client;
use bollard::errors::Error;
use bollard::models::ContainerInspectResponse;
use bollard::query_parameters::{InspectContainerOptions, KillContainerOptions};

use super::cgroup;
use crate::runtime::ContainerStoragePaths;
use crate::runtime::processes::is_in_container;
use crate::util::blocking;
use crate::util::tree::{self, DirWalkError, DirWalker};

/// Maximum directory depth that Docker is left to remove. The kubelet empties deeper trees itself.
const MAX_DOCKER_DEPTH: usize = 256;

/// Returns the host paths of a container's writable layer, anonymous volumes and log.
pub async fn locate(client: &Client, id: &str) -> Result<ContainerStoragePaths, Error> {
    let inspect = client.inspect_container(id, None).await?;
    Ok(blocking::call(move || storage_of(&inspect)).await.map_err(io::Error::other)?)
}

/// Returns Docker's measurement of the writable layer in bytes, or `None` if the layer's contents make it fail.
pub async fn layer_size(client: &Client, id: &str) -> Result<Option<u64>, Error> {
    match client.inspect_container(id, Some(InspectContainerOptions { size: true })).await {
        // A failure is reported as -1.
        Ok(inspect) => Ok(u64::try_from(inspect.size_rw.unwrap_or(0)).ok()),
        Err(Error::DockerResponseServerError { message, .. }) if message.contains("file name too long") => Ok(None),
        Err(error) => Err(error),
    }
}

/// Kills a container that is about to be removed, and empties its layer and its anonymous volumes if they are too deep
/// for Docker. A container that is gone is no error.
pub async fn prepare_removal(client: &Client, id: &str) -> Result<(), Error> {
    let ContainerStoragePaths { layer, volumes, pids, .. } = match locate(client, id).await {
        Err(Error::DockerResponseServerError { status_code: 404, .. }) => return Ok(()),
        storage => storage?,
    };
    if !pids.is_empty() {
        match client.kill_container(id, Some(KillContainerOptions { signal: "SIGKILL".to_owned() })).await {
            Ok(()) | Err(Error::DockerResponseServerError { status_code: 404 | 409, .. }) => {}
            Err(error) => return Err(error),
        }
    }
    let emptied = blocking::call(move || layer.iter().chain(&volumes).try_for_each(|root| empty_if_deep(root))).await;
    // Docker may still succeed, and reports it if not.
    if let Err(error) = emptied.map_err(io::Error::other).flatten() {
        tracing::warn!(id, %error, "failed to remove the deeply nested directories of a container");
    }
    Ok(())
}

fn empty_if_deep(root: &Path) -> io::Result<()> {
    for entry in DirWalker::new(root) {
        match entry {
            Ok(entry) if entry.depth <= MAX_DOCKER_DEPTH => {}
            Ok(_) | Err(DirWalkError::Obstructed) => return tree::remove_contents(root),
            Err(DirWalkError::Io(error)) => return Err(error),
        }
    }
    Ok(())
}

/// Derives a container's storage paths from its inspection result. Blocks.
fn storage_of(inspect: &ContainerInspectResponse) -> ContainerStoragePaths {
    let id = inspect.id.as_deref().unwrap_or_default();
    let pid =
        inspect.state.as_ref().and_then(|state| i32::try_from(state.pid?).ok()).filter(|pid| is_in_container(*pid, id));
    let layer = inspect.graph_driver.as_ref().and_then(|driver| driver.data.get("UpperDir")).map(PathBuf::from);
    // With the containerd image store, only the mount of a running container reveals its layer.
    let layer = layer.or_else(|| upper_directory(pid?)).filter(|layer| layer.is_dir());
    // A container shares these files with its sandbox, and they count for the sandbox.
    let shared_files = [&inspect.hostname_path, &inspect.hosts_path, &inspect.resolv_conf_path];
    // For a file that the pod mounts itself, Docker reports the source of that mount. The directory is then found from
    // the layer's path.
    let mut parents = shared_files.into_iter().flatten().filter_map(|file| Path::new(file).parent()?.parent());
    let directory = parents.find(|parent| parent.ends_with("containers")).map(|parent| parent.join(id)).or_else(|| {
        layer.as_ref()?.ancestors().skip(1).map(|root| root.join("containers").join(id)).find(|path| path.is_dir())
    });
    let names = ["local-logs", "hostname", "hosts", "resolv.conf"];
    let files = directory.iter().flat_map(|directory| names.map(|name| directory.join(name)));
    let json_log = inspect.log_path.iter().filter(|path| path.ends_with("-json.log")).map(PathBuf::from);
    ContainerStoragePaths {
        layer,
        volumes: anonymous_volumes(inspect),
        files: files.chain(json_log).collect(),
        pids: pid.map(|pid| cgroup::pids(id).unwrap_or_else(|| vec![pid])).unwrap_or_default(),
    }
}

/// Returns the directories of the volumes that Docker created for the image's `VOLUME`s. A volume that the kubelet
/// requested by name holds persistent data, and is never among them.
fn anonymous_volumes(inspect: &ContainerInspectResponse) -> Vec<PathBuf> {
    let Some(config) = &inspect.host_config else { return Vec::new() };
    let is_requested = |name: &str| config.mounts.iter().flatten().any(|mount| mount.source.as_deref() == Some(name));
    let is_generated = |name: &str| name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    let mounts = inspect.mounts.iter().flatten().filter(|mount| mount.driver.as_deref() == Some("local"));
    let anonymous =
        mounts.filter(|mount| mount.name.as_deref().is_some_and(|name| is_generated(name) && !is_requested(name)));
    anonymous.filter_map(|mount| mount.source.as_deref().map(PathBuf::from)).collect()
}

/// Returns the `upperdir` option of the overlay that is the root of a process. Blocking.
fn upper_directory(pid: i32) -> Option<PathBuf> {
    let table = io::BufReader::new(std::fs::File::open(format!("/proc/{pid}/mounts")).ok()?);
    let root = io::BufRead::lines(table).map_while(Result::ok).find(|line| line.split(' ').nth(1) == Some("/"))?;
    root.split(' ').nth(3)?.split(',').find_map(|option| option.strip_prefix("upperdir=")).map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_volume_that_was_requested_by_name_is_not_the_containers() {
        let anonymous = "a".repeat(64);
        let named = "b".repeat(64);
        let volume = |name: &str, source: &str| json!({"Name": name, "Driver": "local", "Source": source});
        let inspect = json!({
            "Id": "app",
            "HostnamePath": "/docker/containers/sandbox/hostname",
            "HostConfig": {"Mounts": [{"Source": named}]},
            "Mounts": [volume(&anonymous, "/anonymous"), volume(&named, "/named"), {"Source": "/bind"}],
        });
        let storage = storage_of(&serde_json::from_value(inspect).expect("a response"));
        assert_eq!(storage.volumes, [PathBuf::from("/anonymous")]);
        assert_eq!(storage.files[0], Path::new("/docker/containers/app/local-logs"));
    }

    #[test]
    fn a_mount_at_etc_hostname_does_not_hide_the_log() {
        let root = tempfile::tempdir().expect("a directory");
        let layer = root.path().join("overlay2/layer/diff");
        let directory = root.path().join("containers/app");
        for path in [&layer, &directory] {
            std::fs::create_dir_all(path).expect("created");
        }
        let inspect = json!({
            "Id": "app",
            "HostnamePath": "/data/kubelet/pods/uid/messages/app_0",
            "GraphDriver": {"Name": "overlay2", "Data": {"UpperDir": layer}},
        });
        let storage = storage_of(&serde_json::from_value(inspect).expect("a response"));
        assert_eq!(storage.files[0], directory.join("local-logs"));
    }

    #[test]
    fn only_a_deep_tree_is_emptied() {
        for (depth, is_kept) in [(10, true), (MAX_DOCKER_DEPTH, false)] {
            let dir = tempfile::tempdir().expect("a directory");
            tree::tests::nest(dir.path(), depth, b"");
            empty_if_deep(dir.path()).expect("checked");
            assert_eq!(dir.path().join("d").exists(), is_kept);
        }
    }
}
