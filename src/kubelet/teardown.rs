//! Removes the containers, network and volumes of a node whose kubelet has stopped.

use std::path::Path;

use futures::future::BoxFuture;

use crate::cgroups;
use crate::config::LOG_CHECKPOINTS_DIR;
use crate::error::Error;
use crate::fencing::guard;
use crate::runtime;
use crate::util::limiter::MAX_NAMESPACE_OPERATIONS;
use crate::volumes;
use crate::volumes::plugins;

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
        containers.sort_by_key(runtime::RuntimeContainer::is_sandbox);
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
