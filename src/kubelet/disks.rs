//! A cloud's disk on its machine: found, given a file system once, and mounted by the engine for as long as a sandbox holds it.
//!
//! **Invariant:** only a device on which nothing is recognised is formatted, and only the file system that has the volume's uid is
//! mounted: a path may lead to another disk than it did.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::blocking;
use crate::runtime::Volume;
use crate::shared::Shared;

/// The exit code of blkid for that.
const NOTHING_FOUND: i32 = 2;
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Two pods of one node may share a new disk.
static FORMATTING: Mutex<()> = Mutex::new(());

pub struct Disk {
    uid: String,
    device: String,
}

impl Disk {
    /// `None` until it is attached to this node, and shows.
    pub fn of(volume: &ObjectMeta, node: &str) -> Option<Self> {
        let mut said = volume.annotations.as_ref()?.get(objects::kinds::ATTACHED)?.split(' ');
        said.next().filter(|holder| *holder == node)?;
        let device = said.find(|path| path.starts_with("/dev/") && Path::new(path).exists())?;
        Some(Self { uid: volume.uid.clone()?, device: device.into() })
    }

    /// The engine keeps a volume's options for good, so its name has the device in it.
    pub fn volume(&self) -> Volume {
        let name = format!("hactl-{}-{}", self.uid, &rpc::pki::fingerprint(self.device.as_bytes())[..8]);
        Volume {
            name,
            driver: None,
            options: [("type".into(), "ext4".into()), ("device".into(), self.device.clone())].into(),
        }
    }

    /// Blocking.
    pub fn prepare(&self) -> Result<(), String> {
        let (Self { uid, device }, _one) = (self, FORMATTING.lock().unwrap_or_else(PoisonError::into_inner));
        // blkid finds nothing on what it cannot read, either.
        File::open(device)
            .and_then(|mut file| file.read_exact(&mut [0; 4096]))
            .map_err(|error| format!("cannot read {device}: {error}"))?;
        let probed = Command::new("blkid")
            .args(["-p", "-o", "export", device])
            .output()
            .map_err(|error| format!("cannot run blkid: {error}"))?;
        match probed.status.code() {
            Some(NOTHING_FOUND) => run("mkfs.ext4", &["-q", "-m0", "-U", uid, device]),
            _ if String::from_utf8_lossy(&probed.stdout)
                .lines()
                .any(|line| line.strip_prefix("UUID=") == Some(uid)) =>
            {
                Ok(())
            }
            _ => Err(format!("{device} holds something else than the file system {uid}, and is left as it is")),
        }
    }
}

/// The device of each volume's uid.
type Mounted = BTreeMap<String, String>;

/// Out of `/proc/mounts`.
fn mounted(table: &str) -> Mounted {
    let of_line = |line: &str| {
        let [device, path, "ext4", ..] = Vec::from_iter(line.split(' '))[..] else { return None };
        let (uid, _) = path.strip_suffix("/_data")?.rsplit_once("/volumes/hactl-")?.1.rsplit_once('-')?;
        Some((uid.to_owned(), device.to_owned()))
    };
    table.lines().filter_map(of_line).collect()
}

/// A file system leaves the table before all of it is written, and holds its device until then.
fn is_held(device: &str) -> bool {
    let opened = File::options().read(true).custom_flags(libc::O_EXCL).open(device);
    opened.is_err_and(|error| error.raw_os_error() == Some(libc::EBUSY))
}

/// Tells the masters which disks must stay attached. Where that cannot be seen, what was said holds.
pub async fn look(shared: &Shared) {
    let before = shared.disks.borrow().clone();
    let seen = blocking::call(move || {
        let now = mounted(&String::from_utf8_lossy(&std::fs::read("/proc/mounts").ok()?));
        let leaving =
            before.into_iter().filter(|(_, device)| now.values().all(|other| other != device) && is_held(device));
        Some(leaving.chain(now.clone()).collect::<Mounted>())
    });
    if let Ok(Some(now)) = seen.await {
        shared.disks.send_if_modified(|said| std::mem::replace(said, now) != *said);
    }
}

/// While any is mounted: looks again and again, and lets each file system have all of a disk that has grown.
pub async fn keep(shared: Arc<Shared>) {
    let (mut disks, mut sizes) = (shared.disks.subscribe(), BTreeMap::new());
    while disks.wait_for(|all| !all.is_empty()).await.is_ok() {
        let all = disks.borrow().clone();
        sizes = blocking::call(move || all.into_iter().filter_map(|disk| grow(disk, &sizes)).collect())
            .await
            .unwrap_or_default();
        tokio::time::sleep(LOOK_EVERY).await;
        look(&shared).await;
    }
}

/// Blocking. Returns the uid with the bytes that its disk has.
fn grow((uid, device): (String, String), known: &BTreeMap<String, u64>) -> Option<(String, u64)> {
    let size = File::open(&device).and_then(|mut file| file.seek(SeekFrom::End(0))).ok()?;
    if known.get(&uid) != Some(&size)
        && let Err(why) = run("resize2fs", &[&device])
    {
        tracing::warn!(why, "a file system keeps its size");
    }
    Some((uid, size))
}

fn run(program: &str, arguments: &[&str]) -> Result<(), String> {
    match Command::new(program).args(arguments).output() {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(format!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim())),
        Err(error) => Err(format!("cannot run {program}: {error}; install e2fsprogs")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disks_are_known_by_where_the_engine_mounts_them() {
        let name = Disk { uid: "a-b".into(), device: "/dev/x".into() }.volume().name;
        let table = format!("/dev/vda / ext4 rw 0 0\n/dev/sdc /var/lib/docker/volumes/{name}/_data ext4 rw 0 0\n");
        assert_eq!(mounted(&table), [("a-b".into(), "/dev/sdc".into())].into());
    }

    #[test]
    fn a_blank_disk_is_formatted_once_and_anothers_never() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(4 << 20).unwrap();
        let disk = |last| Disk {
            uid: format!("00000000-0000-4000-8000-00000000000{last}"),
            device: file.path().display().to_string(),
        };
        disk(1).prepare().unwrap();
        let formatted = std::fs::read(&file).unwrap();
        disk(1).prepare().unwrap();
        assert!(disk(2).prepare().unwrap_err().contains("something else"));
        assert!(std::fs::read(&file).unwrap() == formatted);
    }
}
