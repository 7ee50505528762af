//! Prepares attached cloud disks: finds the device, formats it once, and lets the container runtime mount it while a
//! sandbox uses it.
//!
//! **Invariant:** a device is formatted only if `blkid` recognises nothing on it, and a file system is mounted only if
//! its UUID is the volume's UID, because a device path may come to refer to another disk.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use base::command::Command;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::kinds::CLOUD_DRIVER;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::interface::{BoundVolume, Mounter, VolumePlugin, VolumePublishTarget, has_driver};
use crate::runtime::{RuntimeNamedVolume, VolumeService};
use crate::util::blocking;
use crate::volumes::error::{VolumeError, VolumeUnmountableReason, io_context};

/// Exit code of `blkid` when it recognises nothing on the device.
const BLKID_NOTHING_FOUND: i32 = 2;
const PROBE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for creating or growing a file system. `mkfs.ext4` writes the superblock last, so a disk whose formatting
/// was interrupted is still blank.
const FORMAT_TIMEOUT: Duration = Duration::from_secs(900);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Serializes formatting, because two pods on one node may share a new disk.
static FORMATTING: Mutex<()> = Mutex::new(());

/// Provides the cloud disks that the cloud controller has attached to this node.
pub struct CloudDiskPlugin {
    /// Locates the runtime volumes that mount the disks.
    pub volumes: Arc<dyn VolumeService>,
    /// The disks that are mounted on this node.
    pub disks: MountedCloudDisks,
}

fn attached(volume: &BoundVolume) -> Result<BlockDevice, VolumeError> {
    BlockDevice::find(&volume.metadata, &volume.node_name)
        .ok_or_else(|| volume.unusable(VolumeUnmountableReason::NotAttached))
}

#[async_trait]
impl VolumePlugin for CloudDiskPlugin {
    fn supports(&self, spec: &core::PersistentVolumeSpec) -> bool {
        has_driver(spec, CLOUD_DRIVER)
    }

    fn mounter(&self) -> Mounter {
        Mounter::Runtime
    }

    async fn stage(&self, volume: &BoundVolume) -> Result<Option<RuntimeNamedVolume>, VolumeError> {
        let disk = attached(volume)?;
        blocking::call(move || disk.prepare().map(|()| Some(disk.volume()))).await?
    }

    async fn publish(&self, volume: &BoundVolume, target: VolumePublishTarget) -> Result<(), VolumeError> {
        let name = attached(volume)?.volume().name;
        self.disks.refresh().await;
        target.link(self.volumes.volume_path(&name).await?, |_| Ok(())).await
    }

    async fn unpublish(&self, _pod_uid: &str) -> Result<(), VolumeError> {
        // The disk was unmounted with the sandbox, and may be detached once it is no longer reported as in use.
        if !self.disks.0.borrow().is_empty() {
            self.disks.refresh().await;
        }
        Ok(())
    }
}

/// A cloud disk that is attached to this node as a block device.
struct BlockDevice {
    uid: String,
    device: String,
}

impl BlockDevice {
    /// Returns the disk of a PersistentVolume, or `None` until it is attached to this node and its device exists.
    fn find(volume: &ObjectMeta, node: &str) -> Option<Self> {
        let mut words = volume.annotations.as_ref()?.get(objects::kinds::ATTACHED)?.split(' ');
        words.next().filter(|holder| *holder == node)?;
        let device = words.find(|path| path.starts_with("/dev/") && Path::new(path).exists())?;
        Some(Self { uid: volume.uid.clone()?, device: device.into() })
    }

    /// Returns the runtime volume that mounts this disk. Its name includes a hash of the device, because a volume's
    /// options are immutable.
    fn volume(&self) -> RuntimeNamedVolume {
        let name = format!("hactl-{}-{}", self.uid, &rpc::pki::fingerprint(self.device.as_bytes())[..8]);
        RuntimeNamedVolume {
            name,
            driver: None,
            options: [("type".into(), "ext4".into()), ("device".into(), self.device.clone())].into(),
        }
    }

    /// Formats the disk if it is blank, and otherwise verifies its file system's UUID. Blocks.
    ///
    /// # Errors
    /// Fails if the device cannot be read or formatted, or contains other data.
    fn prepare(&self) -> Result<(), VolumeError> {
        let Self { uid, device } = self;

        // Read the device first, because blkid also finds nothing on an unreadable one.
        File::open(device)
            .and_then(|mut file| file.read_exact(&mut [0; 4096]))
            .map_err(io_context("cannot read", Path::new(device)))?;

        let _formatting = FORMATTING.lock();
        let probed = Command::new("blkid", PROBE_TIMEOUT).args(["-p", "-o", "export", device]).output_blocking()?;
        match probed.status.code() {
            Some(BLKID_NOTHING_FOUND) => run("mkfs.ext4", &["-q", "-m0", "-U", uid, device]),
            _ if probed.stdout.lines().any(|line| line.strip_prefix("UUID=") == Some(uid)) => Ok(()),
            _ => Err(VolumeError::ForeignFileSystem { device: device.clone(), uid: uid.clone() }),
        }
    }
}

/// Device paths of the mounted cloud disks, by volume UID.
pub type MountedDisks = BTreeMap<String, String>;

/// Parses the mounted cloud disks from the contents of `/proc/mounts`.
fn mounted(table: &str) -> MountedDisks {
    let of_line = |line: &str| {
        let [device, path, "ext4", ..] = Vec::from_iter(line.split(' '))[..] else { return None };
        let (uid, _) = path.strip_suffix("/_data")?.rsplit_once("/volumes/hactl-")?.1.rsplit_once('-')?;
        Some((uid.to_owned(), device.to_owned()))
    };
    table.lines().filter_map(of_line).collect()
}

/// Returns whether the device is in use. An unmounted file system keeps its device busy until all data is flushed.
fn is_busy(device: &str) -> bool {
    let opened = File::options().read(true).custom_flags(libc::O_EXCL).open(device);
    opened.is_err_and(|error| error.raw_os_error() == Some(libc::EBUSY))
}

/// Tracks the cloud disks that are mounted on this node, for the Node's `volumesInUse`. Clones share their state.
#[derive(Clone, Default)]
pub struct MountedCloudDisks(watch::Sender<MountedDisks>);

impl MountedCloudDisks {
    /// Subscribes to the mounted disks.
    pub fn subscribe(&self) -> watch::Receiver<MountedDisks> {
        self.0.subscribe()
    }

    /// Updates the disks reported in the Node's `volumesInUse`. Keeps the previous value if the mount table cannot be
    /// read.
    pub async fn refresh(&self) {
        let before = self.0.borrow().clone();
        let seen = blocking::call(move || {
            let now = mounted(&String::from_utf8_lossy(&std::fs::read("/proc/mounts").ok()?));
            let leaving =
                before.into_iter().filter(|(_, device)| now.values().all(|other| other != device) && is_busy(device));
            Some(leaving.chain(now.clone()).collect::<MountedDisks>())
        });
        if let Ok(Some(now)) = seen.await {
            self.0.send_if_modified(|words| std::mem::replace(words, now) != *words);
        }
    }

    /// Polls the mounted cloud disks while there are any, and grows each file system when its disk was expanded.
    pub async fn monitor(self) {
        let mut disks = self.0.subscribe();
        let mut sizes = BTreeMap::new();
        while disks.wait_for(|all| !all.is_empty()).await.is_ok() {
            let all = disks.borrow().clone();
            sizes = blocking::call(move || all.into_iter().filter_map(|disk| grow(disk, &sizes)).collect())
                .await
                .unwrap_or_default();
            tokio::time::sleep(POLL_INTERVAL).await;
            self.refresh().await;
        }
    }
}

/// Grows the file system if the size of its disk has changed. Returns the volume UID and the disk's size in bytes.
/// Blocks.
fn grow((uid, device): (String, String), known: &BTreeMap<String, u64>) -> Option<(String, u64)> {
    let size = File::open(&device).and_then(|mut file| file.seek(SeekFrom::End(0))).ok()?;
    if known.get(&uid) != Some(&size)
        && let Err(reason) = run("resize2fs", &[&device])
    {
        tracing::warn!(%reason, "failed to resize the file system of a cloud disk");
    }
    Some((uid, size))
}

fn run(program: &'static str, arguments: &[&str]) -> Result<(), VolumeError> {
    match Command::new(program, FORMAT_TIMEOUT).args(arguments).run_blocking() {
        Ok(_) => Ok(()),
        Err(error) if error.is_not_found() => Err(VolumeError::ToolMissing(error)),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounted_disks_are_identified_by_their_mount_path() {
        let name = BlockDevice { uid: "a-b".into(), device: "/dev/x".into() }.volume().name;
        let table = format!("/dev/vda / ext4 rw 0 0\n/dev/sdc /var/lib/docker/volumes/{name}/_data ext4 rw 0 0\n");
        assert_eq!(mounted(&table), [("a-b".into(), "/dev/sdc".into())].into());
    }

    #[test]
    fn blank_disk_is_formatted_once_and_foreign_disk_never() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(4 << 20).unwrap();
        let disk = |last| BlockDevice {
            uid: format!("00000000-0000-4000-8000-00000000000{last}"),
            device: file.path().display().to_string(),
        };
        disk(1).prepare().unwrap();
        let formatted = std::fs::read(&file).unwrap();
        disk(1).prepare().unwrap();
        assert!(disk(2).prepare().unwrap_err().to_string().contains("something else"));
        assert!(std::fs::read(&file).unwrap() == formatted);
    }
}
