//! Finds and measures the data on the node's disks that no eviction frees: claims and host paths.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use objects::typed::text;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::relief::{Consumer, INODES};
use crate::spec::{podspec, security};
use crate::stats::disk_usage::measure_tree;
use crate::stats::volumes::ClaimUsageMeter;
use crate::store::Store;
use crate::volumes::PodDir;
use crate::volumes::plugins::local;

/// A directory that cannot be measured in this time counts as being outside of pods.
const MEASUREMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which a host path is remembered after an eviction, or after it last grew without a pod.
const HISTORY_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
/// Maximum number of host paths that are remembered.
const MAX_HISTORY: usize = 256;

/// Consumers without their usage, by directory.
pub(super) type Directories = BTreeMap<PathBuf, Consumer>;

fn consumer(name: String) -> Consumer {
    Consumer { name, is_persistent: true, ..Consumer::default() }
}

struct HostPathRecord {
    at: Instant,
    is_foreign: bool,
}

/// The host paths for whose growth a pod was evicted. They are still measured, which shows whether it was the writer.
#[derive(Default)]
pub struct HostPathHistory(BTreeMap<PathBuf, HostPathRecord>);

impl HostPathHistory {
    /// Notes that a pod was evicted for the growth of this path.
    pub(super) fn record_eviction(&mut self, path: &Path) {
        if self.0.len() < MAX_HISTORY {
            self.0.insert(path.to_owned(), HostPathRecord { at: Instant::now(), is_foreign: false });
        }
    }

    /// Notes that a path has grown without its pods.
    pub(super) fn record_foreign(&mut self, path: &Path) {
        if let Some(record) = self.0.get_mut(path) {
            *record = HostPathRecord { at: Instant::now(), is_foreign: true };
        }
    }

    /// Adds the remembered paths, and charges no pod for those that another program writes.
    pub(super) fn apply(&mut self, found: &mut Directories) {
        self.0.retain(|_, record| record.at.elapsed() < HISTORY_RETENTION);
        for (path, record) in &self.0 {
            let name = format!("hostPath {}", path.display());
            if !found.contains_key(path) {
                found.insert(path.clone(), Consumer { host_path: Some(path.clone()), ..consumer(name) });
            } else if record.is_foreign {
                // Growth while a pod mounts it proves nothing, so it does not renew the record.
                found.insert(path.clone(), consumer(name));
            }
        }
    }
}

/// Returns the volumes that the node has provisioned, whether or not a pod uses them. Blocks.
pub(super) fn provisioned(store: &Store, data_dir: &Path) -> io::Result<Directories> {
    let entries = match fs::read_dir(local::provisioned(data_dir)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Directories::new()),
        entries => entries?,
    };
    let mut claims = BTreeMap::from_iter(store.objects_of("persistentvolumes").into_iter().filter_map(|object| {
        let volume: core::PersistentVolume = object.decode().ok()?;
        let spec = volume.spec?;
        let claim = spec.claim_ref?;
        Some((spec.csi?.volume_handle, format!("claim {}/{}", text(&claim.namespace), text(&claim.name))))
    }));

    let mut found = Directories::new();
    for entry in entries {
        let entry = entry?;
        let handle = entry.file_name().to_string_lossy().into_owned();
        let name = claims.remove(&handle).unwrap_or_else(|| format!("volume {handle}"));
        found.insert(entry.path(), consumer(name));
    }
    Ok(found)
}

/// Adds the claims and host paths to which a pod can write. Blocks.
pub(super) fn add_writable(found: &mut Directories, pod: &core::Pod, is_evictable: bool, data_dir: &Path) {
    let mounts = security::containers(pod).flat_map(|container| container.volume_mounts.iter().flatten());
    let writable = BTreeSet::from_iter(mounts.filter(|mount| mount.read_only != Some(true)).map(|mount| &mount.name));
    let namespace = text(&pod.metadata.namespace);
    let pod_name = text(&pod.metadata.name);
    let uid = podspec::uid(pod);

    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    for volume in volumes.filter(|volume| writable.contains(&volume.name)) {
        let claim_path = || {
            let path = PodDir::new(data_dir, uid).volume(&volume.name);
            // A volume that is no link is mounted there.
            fs::read_link(&path).unwrap_or(path)
        };
        let (path, name) = match (&volume.host_path, &volume.persistent_volume_claim) {
            (Some(host), _) => {
                (PathBuf::from(&host.path), format!("hostPath {} of pod {namespace}/{pod_name}", host.path))
            }
            (_, Some(claim)) if claim.read_only != Some(true) => {
                (claim_path(), format!("claim {namespace}/{}", claim.claim_name))
            }
            _ if volume.ephemeral.is_some() => (claim_path(), format!("claim {namespace}/{pod_name}-{}", volume.name)),
            _ => continue,
        };
        if found.get(&path).is_none_or(|known| known.pod.is_none()) {
            let host_path = volume.host_path.is_some().then(|| path.clone());
            found.insert(path, Consumer { pod: is_evictable.then(|| uid.to_owned()), host_path, ..consumer(name) });
        }
    }
}

/// Measures the bytes or inodes of those directories that are on one of the `devices`.
pub(super) async fn measure(
    directories: Directories,
    resource: &str,
    devices: &BTreeSet<u64>,
    meter: &ClaimUsageMeter,
) -> Vec<Consumer> {
    let slices = Semaphore::new(1);
    let mut scans = Vec::new();
    // All at once, so that the timeouts of hung volumes do not add up.
    let measurements = Vec::from_iter(directories.keys().map(|path| meter.measure_one(path.clone())));
    let disks = futures::future::join_all(measurements).await;
    for ((path, consumer), disk) in directories.into_iter().zip(disks) {
        if disk.is_some_and(|disk| devices.contains(&disk.device)) {
            scans.push(scan(path, consumer, resource, &slices));
        }
    }
    futures::future::join_all(scans).await.into_iter().flatten().collect()
}

async fn scan(path: PathBuf, consumer: Consumer, resource: &str, slices: &Semaphore) -> Option<Consumer> {
    // The dot makes the walk start behind a link.
    let usage = match tokio::time::timeout(MEASUREMENT_TIMEOUT, measure_tree(path.join("."), slices)).await {
        Ok(Ok(usage)) => usage?,
        failure => {
            tracing::warn!(path = %path.display(), ?failure, "failed to measure a volume under disk pressure");
            return None;
        }
    };
    let used = if resource == INODES { usage.inodes } else { usage.bytes };
    let details = format!("The {} kept growing. Its data is kept. ", consumer.name);
    Some(Consumer { used, details, ..consumer })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, symlink};

    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn writable_claims_and_host_paths_count_on_their_own_file_system() {
        let dir = tempfile::tempdir().unwrap();
        let [claim, host, read] = ["claim", "host", "read"].map(|name| dir.path().join(name));
        for path in [&claim, &host, &read] {
            fs::create_dir(path).unwrap();
            fs::write(path.join("data"), vec![1; 1 << 20]).unwrap();
        }
        let link = PodDir::new(dir.path(), "u").volume("a");
        fs::create_dir_all(link.parent().unwrap()).unwrap();
        symlink(&claim, link).unwrap();
        let mounts = ["a", "b", "c"].map(|name| json!({"name": name, "mountPath": name, "readOnly": name == "c"}));
        let pod = json!({"metadata": {"namespace": "shop", "name": "db", "uid": "u"}, "spec": {
            "containers": [{"name": "db", "volumeMounts": mounts}],
            "volumes": [
                {"name": "a", "persistentVolumeClaim": {"claimName": "data"}},
                {"name": "b", "hostPath": {"path": host}},
                {"name": "c", "hostPath": {"path": read}},
            ],
        }});
        let pod: core::Pod = serde_json::from_value(pod).unwrap();
        let mut found = Directories::new();
        add_writable(&mut found, &pod, true, dir.path());

        let meter = ClaimUsageMeter::default();
        let devices = BTreeSet::from([claim.metadata().unwrap().dev()]);
        let measured = measure(found.clone(), "ephemeral-storage", &devices, &meter).await;
        assert_eq!(Vec::from_iter(measured.iter().map(|one| one.used >> 20)), [1, 1]);
        assert_eq!(measured[0].name, "claim shop/data");
        assert_eq!(measured[1].pod.as_deref(), Some("u"));
        assert!(measure(found, INODES, &BTreeSet::new(), &meter).await.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn no_pod_is_charged_for_a_host_path_that_grew_after_an_eviction() {
        let path = Path::new("/var/log");
        let is_charged = |history: &mut HostPathHistory| {
            let mounted = Consumer { pod: Some("u".into()), ..Consumer::default() };
            let mut found = Directories::from([(path.to_owned(), mounted)]);
            history.apply(&mut found);
            found[path].pod.is_some()
        };
        let mut history = HostPathHistory::default();
        history.record_eviction(path);
        let mut found = Directories::new();
        history.apply(&mut found);
        assert_eq!(found[path].name, "hostPath /var/log");
        assert!(is_charged(&mut history));

        history.record_foreign(path);
        assert!(!is_charged(&mut history));
        tokio::time::advance(HISTORY_RETENTION).await;
        assert!(is_charged(&mut history));
    }
}
