//! Ends what a node has left on its machine: first its pods' hold on shared storage, while the Node still exists, and
//! then, once the kubelet has stopped, its containers, network and volumes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;

use crate::cgroups;
use crate::config::LOG_CHECKPOINTS_DIR;
use crate::error::Error;
use crate::fencing::guard;
use crate::runtime::{self, RuntimeContainer, RuntimeService, label};
use crate::spec::podspec::TEST_UID_PREFIX;
use crate::util::blocking;
use crate::util::limiter::MAX_NAMESPACE_OPERATIONS;
use crate::volumes::plugins::{self, VolumePlugin};
use crate::volumes::{self, VolumeError};

/// The end of a static pod's UID.
const STATIC_UID_SUFFIX: &str = "-static";
/// Time within which the runtime must report a killed container as stopped.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The pods that the masters have assigned to a node, as its container runtime shows them. The deletion of the Node
/// releases them to their successors. Static pods and test pods have none, and are left out.
pub struct AssignedPods {
    runtime: Arc<dyn RuntimeService>,
    data_dir: PathBuf,
}

impl AssignedPods {
    /// Connects to the runtime at `endpoint`. Does no IO.
    pub fn new(endpoint: &str, cluster_id: &str, node_uid: &str, data_dir: &Path) -> Self {
        let runtime = runtime::select::connect(endpoint, cluster_id, node_uid).runtime;
        Self { runtime, data_dir: data_dir.to_owned() }
    }

    /// Returns the pods that run a container besides their sandbox, as `namespace/name`.
    ///
    /// # Errors
    /// Fails if the runtime is unavailable.
    pub async fn running(&self) -> Result<BTreeSet<String>, Error> {
        let containers = self.running_containers().await?;
        let apps = containers.iter().filter(|container| !container.is_sandbox());
        Ok(apps.map(|app| format!("{}/{}", app.label(label::POD_NAMESPACE), app.label(label::POD_NAME))).collect())
    }

    /// Kills all that still runs of the pods, and waits until it has stopped. With its sandbox, the runtime unmounts
    /// a pod's cloud disks and Docker volumes. Nothing is removed, so a kubelet can start the pods again.
    ///
    /// # Errors
    /// Fails if the runtime is unavailable, or a container does not stop in time.
    pub async fn kill(&self) -> Result<(), Error> {
        let mut containers = self.running_containers().await?;
        containers.sort_by_key(RuntimeContainer::is_sandbox);
        for part in containers.chunks(MAX_NAMESPACE_OPERATIONS) {
            let kills = part.iter().map(|container| self.runtime.signal_container(&container.id, "SIGKILL"));
            futures::future::try_join_all(kills).await?;
        }

        let killed: BTreeSet<&String> = containers.iter().map(|container| &container.id).collect();
        let stopped = async {
            while self.running_containers().await?.iter().any(|container| killed.contains(&container.id)) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        match tokio::time::timeout(KILL_TIMEOUT, stopped).await {
            Ok(result) => result,
            Err(_elapsed) => Err(runtime::Error::Conflict("a killed container does not stop".to_owned()).into()),
        }
    }

    /// Unmounts the NFS volumes of the pods, which a planned stop leaves mounted. Their sandboxes must have stopped. If
    /// a pod resumes, a new sandbox mounts them.
    ///
    /// # Errors
    /// Fails if a volume stays mounted.
    pub async fn unmount_nfs(&self) -> Result<(), Error> {
        let nfs = plugins::nfs::NfsPlugin::new(&self.data_dir);
        let data_dir = self.data_dir.clone();
        let uids = blocking::call(move || volumes::pod_uids_on_disk(&data_dir)).await.map_err(VolumeError::from)?;
        for uid in uids.iter().filter(|uid| is_assigned(uid)) {
            if nfs.remote_mounts(uid).await?.is_empty() {
                continue;
            }
            // These bind mounts would keep the file system mounted.
            let aliases = volumes::aliases::PodAliases::new(&self.data_dir, uid);
            let sub_paths = volumes::pods_dir(&self.data_dir).join(uid).join("subpaths");
            let unbind = move || aliases.remove().and_then(|()| volumes::subpath::unmount_below(&sub_paths));
            blocking::call(unbind).await.map_err(VolumeError::from)??;
            nfs.unpublish(uid).await?;
        }
        Ok(())
    }

    async fn running_containers(&self) -> Result<Vec<RuntimeContainer>, Error> {
        let mut containers = self.runtime.profile().with_timeout(self.runtime.list_containers(None)).await?;
        containers.retain(|one| one.is_running() && !one.is_test() && is_assigned(one.label(label::POD_UID)));
        Ok(containers)
    }
}

fn is_assigned(pod_uid: &str) -> bool {
    !pod_uid.ends_with(STATIC_UID_SUFFIX) && !pod_uid.starts_with(TEST_UID_PREFIX)
}

/// Kills and removes this node's containers immediately, as if the machine had died. Returns their number.
///
/// # Errors
/// Fails if the runtime is unavailable or rejects a request.
pub fn kill_containers<'a>(
    endpoint: &'a str,
    cluster_id: &'a str,
    node_uid: &'a str,
) -> BoxFuture<'a, Result<usize, Error>> {
    Box::pin(async move {
        let runtime = runtime::select::connect(endpoint, cluster_id, node_uid).runtime;
        let mut containers = runtime.list_containers(None).await?;
        // Remove app containers before the sandboxes whose network they share.
        containers.sort_by_key(RuntimeContainer::is_sandbox);
        for part in containers.chunks(MAX_NAMESPACE_OPERATIONS) {
            for removed in futures::future::join_all(part.iter().map(|container| runtime.remove(container))).await {
                removed?;
            }
        }
        guard::GuardProcess::for_node(cluster_id, node_uid).remove();
        Ok(containers.len())
    })
}

/// Removes this node's containers, cgroups, network and pod directories (`hactl cluster leave`). The data of claims
/// stays.
///
/// Returns advice for the operator if the runtime keeps the network, which no further attempt would change.
///
/// # Errors
/// Fails if the runtime is unavailable or rejects a request, or if a volume cannot be unmounted.
pub fn teardown<'a>(
    endpoint: &'a str,
    cluster_id: &'a str,
    node_uid: &'a str,
    data_dir: &'a Path,
) -> BoxFuture<'a, Result<Option<String>, Error>> {
    Box::pin(async move {
        kill_containers(endpoint, cluster_id, node_uid).await?;
        let services = runtime::select::connect(endpoint, cluster_id, node_uid);
        let advice = match services.network.remove_networks().await {
            Ok(()) => None,
            Err(runtime::Error::Conflict(advice)) => Some(advice),
            Err(error) => return Err(error.into()),
        };
        cgroups::remove_all(&*services.runtime, cluster_id, node_uid, data_dir).await;
        services.images.set_registry_cas(Default::default()).await?;
        release_volumes(data_dir)?;
        Ok(advice)
    })
}

/// Unmounts and removes the volumes of all pods in this data directory, and removes their log files. Data that is
/// mounted from elsewhere is left untouched.
///
/// # Errors
/// Fails if a volume stays mounted. The data directory must not be removed then.
pub fn release_volumes(data_dir: &Path) -> Result<(), Error> {
    for uid in volumes::pod_uids_on_disk(data_dir) {
        volumes::aliases::PodAliases::new(data_dir, &uid).remove()?;
        volumes::release(&volumes::PodDir::new(data_dir, &uid))?;
    }
    plugins::nfs::unmount_all(data_dir)?;
    volumes::csi::unmount_all(data_dir)?;
    let path = data_dir.join(LOG_CHECKPOINTS_DIR);
    runtime::select::remove_log_files(&path).map_err(|cause| Error::Io { path, cause })?;
    Ok(())
}
