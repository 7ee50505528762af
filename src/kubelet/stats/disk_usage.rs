//! Measures the disk space and the inodes that a pod uses on its node.
//!
//! It counts every container's writable layer, log and `VOLUME`s, the pod's volumes on the node's disk, the files in
//! `/etc` that are mounted into its containers, its termination logs, and deleted files that it keeps open or mounted.
//! The result does not depend on a file's path inside a container. Storage limits and node pressure are enforced by
//! other modules.
//!
//! **Invariant:** measurements are interleaved in short slices, so a pod with many files delays only its own result.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Read};
use std::iter::once;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;
use rustix::fs::{AtFlags, CWD, StatxFlags};
use tokio::sync::Semaphore;

use crate::runtime::{Error, RuntimeContainer, RuntimeService};
use crate::spec::podspec;
use crate::util::blocking;
use crate::util::mountinfo::unescape_mount_path;
use crate::util::tree::{DirWalkError, DirWalker};
use crate::volumes::{self, PodDir, VolumeError};

/// Maximum number of disk usage measurement slices that run concurrently on a node.
const MAX_CONCURRENT_SLICES: usize = 2;
const SLICE_ENTRIES: usize = 2048;
/// A measurement gives up after this many entries: a pod can create entries ahead of a walk for ever.
const MAX_ENTRIES: u64 = 50_000_000;
/// Maximum number of hard-linked files remembered in order to count them once. Beyond it, each link counts for its
/// share of the size.
const MAX_LINKED_FILES: usize = 100_000;
const MAX_MOUNT_TABLE_BYTES: u64 = 4 << 20;
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// The reason why a pod's local storage cannot be measured or freed.
#[derive(Debug, thiserror::Error)]
pub enum EphemeralStorageError {
    /// A call to the container runtime failed.
    #[error(transparent)]
    Runtime(#[from] Error),
    /// The pod's volumes cannot be removed.
    #[error(transparent)]
    Volume(#[from] VolumeError),
    /// The node cannot read a file, which is not the pod's fault.
    #[error("failed to measure disk usage: {0}")]
    Measurement(io::Error),
    /// The assigned pod is not valid.
    #[error("failed to parse the pod: {0}")]
    InvalidPod(objects::typed::DecodeError),
    /// The blocking work panicked.
    #[error(transparent)]
    Panicked(#[from] base::task::Panic),
}

/// The result of measuring or freeing a pod's local storage.
pub type Result<T> = std::result::Result<T, EphemeralStorageError>;

/// Locates the files of pods, and limits the measurements that run on the node at the same time.
pub struct DiskUsageMeter {
    runtime: Arc<dyn RuntimeService>,
    data_dir: PathBuf,
    slices: Semaphore,
}

impl DiskUsageMeter {
    /// Creates the meter for the pods in this data directory.
    pub fn new(runtime: Arc<dyn RuntimeService>, data_dir: PathBuf) -> Self {
        Self { runtime, data_dir, slices: Semaphore::new(MAX_CONCURRENT_SLICES) }
    }
}

/// The part of a pod that a file's disk usage is charged to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ChargeTarget {
    /// A container or a sandbox, by id.
    Container(Arc<str>),
    /// A volume, by name.
    Volume(Arc<str>),
    /// The files that the kubelet mounts into containers: `/etc/hosts`, `/etc/resolv.conf` and the termination logs.
    PodFiles,
}

/// Disk space and inodes in use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// Allocated bytes; the holes of a sparse file do not count.
    pub bytes: u64,
    /// Number of inodes in use.
    pub inodes: u64,
}

/// The measured disk usage of one pod.
#[derive(Debug, Default)]
pub struct PodDiskUsage {
    /// Disk usage of each container and volume, and of the kubelet's files for the pod.
    pub accounts: BTreeMap<ChargeTarget, DiskUsage>,
    /// Whether the pod's files prevented a complete measurement, so that the amounts are lower bounds.
    pub is_incomplete: bool,
}

impl PodDiskUsage {
    /// Returns the bytes charged to one container or volume, or 0 if it has no files.
    pub fn bytes(&self, account: &ChargeTarget) -> u64 {
        self.accounts.get(account).map_or(0, |usage| usage.bytes)
    }
}

/// Selects which files of a pod a disk usage measurement covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskUsageScope {
    /// All containers, volumes on the node's disk, and the kubelet's files for the pod.
    Everything,
    /// The `emptyDir` volumes that have a `sizeLimit`.
    LimitedVolumes,
}

struct FileDiskUsage {
    account: ChargeTarget,
    /// The device and the inode.
    identity: (u64, u64),
    links: u64,
    is_directory: bool,
    bytes: u64,
}

impl FileDiskUsage {
    fn new(account: ChargeTarget, metadata: &fs::Metadata) -> Self {
        Self {
            account,
            identity: (metadata.dev(), metadata.ino()),
            links: metadata.nlink(),
            is_directory: metadata.is_dir(),
            bytes: metadata.blocks().saturating_mul(BLOCK_BYTES),
        }
    }
}

/// A small amount of blocking work, which may find a file.
type DiskScanStep = std::result::Result<Option<FileDiskUsage>, DirWalkError>;
type DiskScanSteps = Box<dyn Iterator<Item = DiskScanStep> + Send>;

/// A disk usage measurement of one pod that is prepared or in progress.
pub struct PendingScan {
    /// Stack of remaining scans. The last element runs first.
    pending: Vec<DiskScanSteps>,
    usage: PodDiskUsage,
    linked: BTreeSet<(u64, u64)>,
    entries: u64,
    /// The devices whose files do not count.
    excluded: BTreeSet<u64>,
}

impl PendingScan {
    /// Asks the runtime where the files of the pod's `containers` are.
    ///
    /// # Errors
    /// Fails if a call to the container runtime fails.
    pub async fn prepare(
        meter: &DiskUsageMeter,
        pod: &core::Pod,
        containers: &[RuntimeContainer],
        scope: DiskUsageScope,
    ) -> Result<Self> {
        let pod_dir = volumes::dir_for_pod(&meter.data_dir, pod);
        let volumes = volumes_on_disk(pod, &pod_dir, scope).await?;
        // Each volume is a root of its own, because a volume with mount propagation is a mount point.
        let mut pending: Vec<DiskScanSteps> =
            volumes.iter().map(|name| tree(ChargeTarget::Volume(name.as_str().into()), pod_dir.volume(name))).collect();
        if scope == DiskUsageScope::Everything {
            pending.extend([pod_dir.files(), pod_dir.messages()].map(|path| tree(ChargeTarget::PodFiles, path)));
        }
        let mut usage = PodDiskUsage::default();
        for container in containers {
            let account = ChargeTarget::Container(container.id.as_str().into());
            let storage = match meter.runtime.container_storage(&container.id).await {
                Err(Error::NotFound(_)) => continue,
                storage => storage?,
            };
            let mounts = MountAttribution {
                container: account.clone(),
                volumes: Path::new(podspec::uid(pod)).join("volumes"),
                image_volumes: storage.volumes.clone(),
            };
            pending.push(deleted_open_files(storage.pids, mounts));
            if scope == DiskUsageScope::LimitedVolumes {
                continue;
            }
            if storage.layer.is_none() && !container.is_sandbox() {
                match meter.runtime.writable_layer_size(&container.id).await {
                    Ok(Some(bytes)) => usage.accounts.entry(account.clone()).or_default().bytes = bytes,
                    Ok(None) => usage.is_incomplete = true,
                    Err(Error::NotFound(_)) => continue,
                    Err(error) => return Err(error.into()),
                }
            }
            let paths = storage.layer.into_iter().chain(storage.volumes).chain(storage.files);
            pending.extend(paths.map(|path| tree(account.clone(), path)));
        }
        Ok(Self { pending, usage, linked: BTreeSet::new(), entries: 0, excluded: BTreeSet::new() })
    }

    /// Leaves out the files on these devices.
    pub fn excluding(self, excluded: BTreeSet<u64>) -> Self {
        Self { excluded, ..self }
    }

    /// Measures until everything is counted or `is_enough` accepts the amounts so far. Dropping the future ends the
    /// work.
    ///
    /// # Errors
    /// When the node cannot read a file, which is not the pod's fault.
    pub async fn run(self, meter: &DiskUsageMeter, is_enough: impl Fn(&PodDiskUsage) -> bool) -> Result<PodDiskUsage> {
        self.run_in_turns(&meter.slices, is_enough).await
    }

    async fn run_in_turns(
        mut self,
        slices: &Semaphore,
        is_enough: impl Fn(&PodDiskUsage) -> bool,
    ) -> Result<PodDiskUsage> {
        while !self.pending.is_empty() && !is_enough(&self.usage) {
            let _turn = slices.acquire().await;
            let slice = blocking::call(move || self.run_slice().map(|()| self)).await;
            let slice = slice.map_err(io::Error::other).flatten();
            self = slice.map_err(EphemeralStorageError::Measurement)?;
        }
        Ok(self.usage)
    }

    fn run_slice(&mut self) -> io::Result<()> {
        for _ in 0..SLICE_ENTRIES {
            let Some(steps) = self.pending.last_mut() else { break };
            self.entries += 1;
            match steps.next() {
                Some(Ok(Some(file))) => self.count(file),
                Some(Ok(None)) => {}
                Some(Err(DirWalkError::Obstructed)) => self.usage.is_incomplete = true,
                Some(Err(DirWalkError::Io(error))) => return Err(error),
                None => drop(self.pending.pop()),
            }
        }
        if self.entries > MAX_ENTRIES {
            self.usage.is_incomplete = true;
            self.pending.clear();
        }
        Ok(())
    }

    fn count(&mut self, file: FileDiskUsage) {
        if self.excluded.contains(&file.identity.0) {
            return;
        }

        let mut bytes = file.bytes;
        if !file.is_directory && file.links != 1 {
            if self.linked.contains(&file.identity) {
                return;
            }
            if self.linked.len() < MAX_LINKED_FILES {
                self.linked.insert(file.identity);
            } else {
                bytes = bytes.div_ceil(file.links.max(1));
            }
        }
        let usage = self.usage.accounts.entry(file.account).or_default();
        usage.bytes = usage.bytes.saturating_add(bytes);
        usage.inodes += 1;
    }
}

/// Measures one directory tree, in slices that each take a permit of `slices`. Returns `None` if it does not exist, and
/// a lower bound if it has too many entries or levels.
///
/// # Errors
/// Fails if a file cannot be read.
pub async fn measure_tree(root: PathBuf, slices: &Semaphore) -> Result<Option<DiskUsage>> {
    let pending = vec![tree(ChargeTarget::PodFiles, root)];
    let scan = PendingScan {
        pending,
        usage: PodDiskUsage::default(),
        linked: BTreeSet::new(),
        entries: 0,
        excluded: BTreeSet::new(),
    };
    Ok(scan.run_in_turns(slices, |_| false).await?.accounts.into_values().next())
}

/// Returns the names of the volumes to measure. For a pod whose object is gone, they are taken from its directory.
async fn volumes_on_disk(pod: &core::Pod, pod_dir: &PodDir, scope: DiskUsageScope) -> Result<BTreeSet<String>> {
    let Some(spec) = &pod.spec else {
        let paths = list(pod_dir.volumes()).filter(|path| volumes::tmpfs_bytes(path).is_none());
        let names = paths.filter_map(|path| Some(path.file_name()?.to_str()?.to_owned()));
        return Ok(blocking::call(move || names.collect()).await?);
    };
    let is_limited = |volume: &core::Volume| volume.empty_dir.as_ref().is_some_and(|dir| dir.size_limit.is_some());
    let is_measured = |volume: &&core::Volume| {
        volumes::is_on_disk(volume) && (scope == DiskUsageScope::Everything || is_limited(volume))
    };
    Ok(spec.volumes.iter().flatten().filter(is_measured).map(|volume| volume.name.clone()).collect())
}

fn tree(account: ChargeTarget, root: PathBuf) -> DiskScanSteps {
    Box::new(DirWalker::new(root).map(move |entry| Ok(Some(FileDiskUsage::new(account.clone(), &entry?.metadata)))))
}

/// Lists a directory lazily. It is empty if it does not exist, as for a process that has exited.
fn list(directory: PathBuf) -> impl Iterator<Item = PathBuf> {
    let entries = once(directory).flat_map(fs::read_dir);
    entries.flat_map(|entries| entries.map_while(|entry| Some(entry.ok()?.path())))
}

/// Attributes each mount of a container to the container or to a pod volume, based on the mount's source.
struct MountAttribution {
    container: ChargeTarget,
    /// The end of the path of the pod's volumes: `<uid>/volumes`.
    volumes: PathBuf,
    image_volumes: Vec<PathBuf>,
}

impl MountAttribution {
    /// Returns the accounts by mount id, for a table in the format of `/proc/<pid>/mountinfo`.
    ///
    /// A source is relative to its file system. Therefore a tmpfs, a claim and a host path match nothing.
    fn by_id(&self, table: &str) -> BTreeMap<u64, ChargeTarget> {
        let account = |line: &str| {
            let mut fields = line.split(' ');
            let id = fields.next()?.parse().ok()?;
            let source = fields.nth(2)?;
            let target = fields.next()?;
            let source = Path::new(source);
            let is_in_volumes = |path: &&Path| path.parent().is_some_and(|parent| parent.ends_with(&self.volumes));
            if let Some(volume) = source.ancestors().find(is_in_volumes) {
                return Some((id, ChargeTarget::Volume(volume.file_name()?.to_str()?.into())));
            }
            // The runtime keeps a volume in `<name>/_data`.
            let name = source.parent().and_then(Path::file_name);
            let is_source = |path: &PathBuf| path.parent().and_then(Path::file_name) == name;
            (target == "/" || self.image_volumes.iter().any(is_source)).then(|| (id, self.container.clone()))
        };
        table.lines().filter_map(account).collect()
    }
}

/// Finds deleted files that the processes of one container have open, mapped or mounted. This needs Linux 5.8.
fn deleted_open_files(pids: Vec<i32>, mounts: MountAttribution) -> DiskScanSteps {
    let steps = once(pids).flat_map(move |pids| -> DiskScanSteps {
        let read_table = |pid: &i32| {
            let mut table = Vec::new();
            let file = fs::File::open(format!("/proc/{pid}/mountinfo")).ok()?;
            file.take(MAX_MOUNT_TABLE_BYTES).read_to_end(&mut table).ok().map(|_| (*pid, table))
        };
        // Without a table, all processes have exited.
        let (pid, table) = pids.iter().find_map(read_table).unwrap_or_default();
        if table.len() as u64 == MAX_MOUNT_TABLE_BYTES {
            return Box::new(once(Err(DirWalkError::Obstructed)));
        }
        let table = String::from_utf8_lossy(&table);
        let accounts = mounts.by_id(&table);
        let mounted: Vec<_> = table.lines().filter_map(|line| deleted_mount(line, pid, &accounts)).collect();
        let directories =
            pids.into_iter().flat_map(|pid| ["fd", "map_files"].map(|name| format!("/proc/{pid}/{name}")));
        let links = directories.flat_map(|directory| list(directory.into()));
        Box::new(mounted.into_iter().chain(links.map(move |link| Ok(deleted_file(&link, &accounts)))))
    });
    Box::new(steps)
}

/// Measures the source of a line of the mount table if it is a writable `subPath` that was deleted from its volume.
fn deleted_mount(line: &str, pid: i32, accounts: &BTreeMap<u64, ChargeTarget>) -> Option<DiskScanStep> {
    let [id, _, _, source, target, options, ..] = Vec::from_iter(line.split(' '))[..] else { return None };
    if !source.ends_with("//deleted") || !options.starts_with("rw") || !accounts.contains_key(&id.parse().ok()?) {
        return None;
    }
    // An older kernel reports no mount ids. That is not the pod's doing, and must not get it evicted.
    let root = rustix::fs::statx(CWD, "/", AtFlags::STATX_DONT_SYNC, StatxFlags::MNT_ID).ok()?;
    if root.stx_mask & StatxFlags::MNT_ID.bits() == 0 {
        return None;
    }
    // The pod may have moved the mount point to where no path reaches it.
    let path = PathBuf::from(format!("/proc/{pid}/root{}", unescape_mount_path(target)));
    Some(deleted_file(&path, accounts).map(Some).ok_or(DirWalkError::Obstructed))
}

fn deleted_file(link: &Path, accounts: &BTreeMap<u64, ChargeTarget>) -> Option<FileDiskUsage> {
    // The file may be on an unresponsive network file system. An error means that it was closed.
    let desired = StatxFlags::NLINK | StatxFlags::INO | StatxFlags::BLOCKS | StatxFlags::MNT_ID;
    let stat =
        rustix::fs::statx(CWD, link, AtFlags::STATX_DONT_SYNC, desired).ok().filter(|stat| stat.stx_nlink == 0)?;
    Some(FileDiskUsage {
        account: accounts.get(&stat.stx_mnt_id)?.clone(),
        identity: (rustix::fs::makedev(stat.stx_dev_major, stat.stx_dev_minor), stat.stx_ino),
        links: 0,
        is_directory: false,
        bytes: stat.stx_blocks.saturating_mul(BLOCK_BYTES),
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn measurement(pending: Vec<DiskScanSteps>) -> PendingScan {
        PendingScan {
            pending,
            usage: PodDiskUsage::default(),
            linked: BTreeSet::new(),
            entries: 0,
            excluded: BTreeSet::new(),
        }
    }

    #[test]
    fn a_file_counts_once_with_its_allocated_size() {
        let dir = tempfile::tempdir().expect("a directory");
        let root = dir.path().join("volume");
        fs::create_dir(&root).expect("created");
        fs::write(dir.path().join("outside"), vec![1; 1 << 20]).expect("written");
        symlink("../outside", root.join("link")).expect("a link");
        fs::write(root.join("file"), vec![1; 100 << 10]).expect("written");
        fs::hard_link(root.join("file"), root.join("same")).expect("linked");
        fs::File::create(root.join("sparse")).and_then(|file| file.set_len(1 << 30)).expect("a sparse file");
        let mut measurement = measurement(vec![tree(ChargeTarget::PodFiles, root)]);
        measurement.run_slice().expect("measured");
        let usage = measurement.usage.accounts[&ChargeTarget::PodFiles];
        assert!((100 << 10..150 << 10).contains(&usage.bytes), "{usage:?}");
        assert_eq!(usage.inodes, 4);
    }

    #[test]
    fn an_endless_tree_is_measured_in_slices_and_then_given_up() {
        let mut measurement = measurement(vec![Box::new(std::iter::repeat_with(|| Ok(None)))]);
        measurement.run_slice().expect("measured");
        assert_eq!((measurement.entries, measurement.usage.is_incomplete), (SLICE_ENTRIES as u64, false));
        measurement.entries = MAX_ENTRIES;
        measurement.run_slice().expect("measured");
        assert!(measurement.usage.is_incomplete && measurement.pending.is_empty());
    }

    #[test]
    fn mounts_count_by_their_source_and_not_by_their_target() {
        let container = ChargeTarget::Container("id".into());
        let image_volumes = vec!["/var/lib/docker/volumes/abc/_data".into()];
        let mounts = MountAttribution { container: container.clone(), volumes: "uid/volumes".into(), image_volumes };
        let table = "1 0 0:1 / / rw\n\
            2 1 8:1 /data/kubelet/pods/uid/volumes/cache/sub /proc/x rw\n\
            3 1 8:1 /volumes/abc/_data /dev/x rw\n\
            4 1 8:1 /data/volumes/claim /uid/volumes/cache rw\n\
            5 1 0:2 / /dev/shm rw\n";
        let expected = [(1, container.clone()), (2, ChargeTarget::Volume("cache".into())), (3, container)];
        assert_eq!(mounts.by_id(table), BTreeMap::from(expected));
    }
}
