//! Information about the machine that a node runs on. `LinuxHost` reads it from the kernel. A simulation supplies fixed
//! values, so that its results do not depend on the real machine.

pub mod interfaces;

use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use rpc::pb;

/// The machine's architecture, under its name in Go.
pub(crate) const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };

/// Capacity and current usage of a machine's CPU, memory, disk and process IDs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HostStats {
    /// Number of logical CPUs.
    pub cores: u64,
    /// Total memory, in bytes.
    pub memory_bytes: u64,
    /// Available memory in bytes, or `None` if the kernel does not report it.
    pub memory_free_bytes: Option<u64>,
    /// Size of the file system that holds the data directory, in bytes.
    pub disk_bytes: u64,
    /// Available space on the data directory's file system, in bytes.
    pub disk_free_bytes: u64,
    /// Total inodes of the data directory's file system; 0 means unlimited.
    pub inodes: u64,
    /// Available inodes of the data directory's file system.
    pub inodes_free: u64,
    /// Number of processes and threads on the machine.
    pub processes: u64,
    /// Maximum number of process IDs (the lower of `kernel.pid_max` and `kernel.threads-max`).
    pub max_processes: u64,
    /// Total non-idle time of all CPUs since the machine booted.
    pub cpu_busy: Duration,
}

/// Identifiers of a machine for the Node's `status.nodeInfo`. An unknown value is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostSystemIdentifiers {
    /// Random ID that the kernel generates at each boot.
    pub boot_id: String,
    /// Contents of `/etc/machine-id`.
    pub machine_id: String,
    /// Product UUID from the machine's firmware.
    pub system_uuid: String,
    /// Kernel version, as printed by `uname -r`.
    pub kernel: String,
}

/// The kubelet's interface to the machine that it runs on. Simulations and hollow nodes replace it.
#[async_trait]
pub trait Host: Send + Sync + 'static {
    /// Returns the machine's current resource statistics. Disk values refer to the file system of `data_dir`.
    fn stats(&self, data_dir: &Path) -> HostStats;
    /// Like [`Self::stats`], but may leave all values other than those of the disk at their defaults.
    fn disk_stats(&self, dir: &Path) -> HostStats {
        self.stats(dir)
    }
    /// Returns the machine's identifiers and kernel version.
    fn identity(&self) -> HostSystemIdentifiers;
    /// Returns the [`crate::machine_id`]. `None` turns the detection of copies off.
    fn machine_id(&self, _data_dir: &Path) -> Option<String> {
        None
    }
    /// Returns the machine's addresses, or `None` if its network is not real.
    async fn interfaces(&self) -> Option<io::Result<interfaces::InterfaceAddresses>> {
        None
    }
    /// Writes a small file in `dir`, syncs it if `sync` is set, and leaves nothing behind. It takes as long as the disk
    /// does.
    async fn check_disk(&self, _dir: &Path, _sync: bool) -> io::Result<()> {
        Ok(())
    }
    /// Returns whether `dir` is known to permit writes and to have ample space. It writes nothing, but may wait for the
    /// disk.
    async fn is_writable(&self, _dir: &Path) -> bool {
        false
    }
    /// Returns whether two directories are known to be on one file system. It may wait for their disks.
    async fn is_same_file_system(&self, _dirs: [PathBuf; 2]) -> bool {
        false
    }
    /// Whether the kernel confines programs by AppArmor profiles.
    fn has_apparmor(&self) -> bool {
        false
    }
    /// Returns what the node's probe mesh sees now, or `None` if none runs. Every heartbeat carries the result.
    fn paths(&self) -> Option<pb::PathReport> {
        None
    }
    /// Reports within a second whether the pods of other nodes respond. Omits targets that this machine could not try.
    async fn ping(&self, _targets: &[pb::PingTarget]) -> Vec<pb::PingResult> {
        Vec::new()
    }
    /// Reports within 11 seconds whether processes of other nodes respond. Omits targets with no evidence either way.
    async fn probe(&self, _targets: &[pb::PingTarget]) -> Vec<pb::PingResult> {
        Vec::new()
    }
}

/// The real machine, whose statistics are read from `/proc` and `/sys`.
#[derive(Default)]
pub struct LinuxHost {
    /// The channels to the node's proxy, if it has one.
    pub proxy: Option<std::sync::Arc<rpc::link::ProxyLink>>,
}

const DEFAULT_PID_MAX: u64 = 32_768;
/// One block. A smaller file may fit into its inode even on a full disk.
const DISK_CHECK_BYTES: usize = 4096;
/// Some file systems reject writes before their free space reaches zero, so below these only a write can tell.
const AMPLE_BYTES: u64 = 256 << 20;
const AMPLE_INODES: u64 = 1024;

/// Returns how many threads the kernel allows on this machine. The value is read once.
pub fn max_threads() -> u64 {
    static THREADS_MAX: std::sync::LazyLock<u64> = std::sync::LazyLock::new(read_max_threads);
    *THREADS_MAX
}

fn read_max_threads() -> u64 {
    let limit = |name| std::fs::read_to_string(format!("/proc/sys/kernel/{name}")).ok()?.trim().parse().ok();
    ["pid_max", "threads-max"].into_iter().filter_map(limit).min().unwrap_or(DEFAULT_PID_MAX)
}

#[async_trait]
impl Host for LinuxHost {
    fn paths(&self) -> Option<pb::PathReport> {
        self.proxy.as_ref()?.paths.borrow().clone()
    }

    async fn is_same_file_system(&self, dirs: [PathBuf; 2]) -> bool {
        let devices = crate::util::blocking::call(move || dirs.map(|dir| dir.metadata().map(|found| found.dev())));
        // `check_disk` reports a directory that cannot be read.
        matches!(devices.await, Ok([Ok(first), Ok(second)]) if first == second)
    }

    async fn is_writable(&self, dir: &Path) -> bool {
        let dir = dir.to_owned();
        let checked = crate::util::blocking::call(move || {
            // Both can differ within a file system, through a read-only bind mount or a project quota.
            let is_permitted = nix::unistd::access(dir.as_path(), nix::unistd::AccessFlags::W_OK).is_ok();
            is_permitted && filesystem_stats(&dir).is_some_and(|disk| disk.has_ample_space())
        });
        // `check_disk` reports the cause.
        matches!(checked.await, Ok(true))
    }

    async fn check_disk(&self, dir: &Path, sync: bool) -> io::Result<()> {
        let dir = dir.to_owned();
        let written = crate::util::blocking::call(move || {
            let mut file = tempfile::tempfile_in(dir)?;
            file.write_all(&[1; DISK_CHECK_BYTES])?;
            if sync { file.sync_data() } else { Ok(()) }
        });
        written.await.map_err(std::io::Error::other)?
    }

    fn machine_id(&self, data_dir: &Path) -> Option<String> {
        let id = machine_id(data_dir);
        id.inspect_err(|error| tracing::warn!(%error, "failed to identify this machine; copies of it are not detected"))
            .ok()
    }

    async fn interfaces(&self) -> Option<io::Result<interfaces::InterfaceAddresses>> {
        Some(
            crate::util::blocking::call(interfaces::InterfaceAddresses::read)
                .await
                .map_err(std::io::Error::other)
                .flatten(),
        )
    }

    async fn probe(&self, targets: &[pb::PingTarget]) -> Vec<pb::PingResult> {
        crate::probe::remote::probe(targets).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to probe a silent node; its pods may lose their endpoints");
            Vec::new()
        })
    }

    async fn ping(&self, targets: &[pb::PingTarget]) -> Vec<pb::PingResult> {
        crate::probe::ping::ping(targets).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to ping the pods of a silent node; its failover may take 300 s");
            Vec::new()
        })
    }

    fn stats(&self, data_dir: &Path) -> HostStats {
        // Counting reads several cgroup files, and the node's capacity is fixed at its start anyway.
        static CORES: std::sync::LazyLock<usize> =
            std::sync::LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));
        let memory = read("/proc/meminfo");
        let kib = |name: &str| {
            let line = memory.lines().find_map(|line| line.strip_prefix(name))?;
            line.split_whitespace().next()?.parse::<u64>().ok()
        };
        HostStats {
            cores: *CORES as u64,
            memory_bytes: kib("MemTotal:").unwrap_or(0) * 1024,
            memory_free_bytes: kib("MemAvailable:").map(|kib| kib * 1024),
            processes: read("/proc/loadavg").split(['/', ' ']).nth(4).and_then(|n| n.parse().ok()).unwrap_or(0),
            max_processes: read_max_threads(),
            cpu_busy: busy_time(&read("/proc/stat")),
            ..self.disk_stats(data_dir)
        }
    }

    fn disk_stats(&self, dir: &Path) -> HostStats {
        let disk = filesystem_stats(dir).unwrap_or_default();
        HostStats {
            disk_bytes: disk.bytes,
            disk_free_bytes: disk.free_bytes,
            inodes: disk.inodes,
            inodes_free: disk.inodes_free,
            ..HostStats::default()
        }
    }

    fn identity(&self) -> HostSystemIdentifiers {
        HostSystemIdentifiers {
            boot_id: read("/proc/sys/kernel/random/boot_id"),
            machine_id: read("/etc/machine-id"),
            system_uuid: read("/sys/class/dmi/id/product_uuid"),
            kernel: read("/proc/sys/kernel/osrelease"),
        }
    }

    fn has_apparmor(&self) -> bool {
        read("/sys/module/apparmor/parameters/enabled") == "Y"
    }
}

fn read(path: &str) -> String {
    std::fs::read_to_string(path).map(|text| text.trim().to_owned()).unwrap_or_default()
}

/// Sums the non-idle CPU time in the first line of `/proc/stat`. Its columns are user, nice, system, idle, iowait, irq,
/// softirq, steal and guest (part of user).
fn busy_time(stat: &str) -> Duration {
    const TICKS_PER_SECOND: u64 = 100;
    let line = stat.lines().next().and_then(|line| line.strip_prefix("cpu ")).unwrap_or_default();
    let ticks: Vec<u64> = line.split_whitespace().map(|word| word.parse().unwrap_or(0)).take(7).collect();
    let busy: u64 = ticks.iter().enumerate().filter(|(at, _)| !matches!(at, 3 | 4)).map(|(_, ticks)| ticks).sum();
    Duration::from_millis(busy.saturating_mul(1000 / TICKS_PER_SECOND))
}

#[derive(Default)]
struct FilesystemStats {
    bytes: u64,
    free_bytes: u64,
    inodes: u64,
    inodes_free: u64,
}

impl FilesystemStats {
    fn has_ample_space(&self) -> bool {
        self.free_bytes >= AMPLE_BYTES && (self.inodes == 0 || self.inodes_free >= AMPLE_INODES)
    }
}

/// Returns the size and free space of the file system that contains `path`.
fn filesystem_stats(path: &Path) -> Option<FilesystemStats> {
    let stat = nix::sys::statvfs::statvfs(path).ok()?;
    let block = stat.fragment_size();
    Some(FilesystemStats {
        bytes: stat.blocks() * block,
        free_bytes: stat.blocks_available() * block,
        inodes: stat.files(),
        inodes_free: stat.files_available(),
    })
}

/// Returns an id of this machine and its data dir. It survives reboots, and differs for a copied data dir and, where
/// the hypervisor assigns UUIDs, for a cloned VM. `/etc/machine-id` is no help, because it is cloned too.
///
/// # Errors
/// When the data dir has no lock file, which every `hactl` command that writes there creates.
pub fn machine_id(data_dir: &Path) -> io::Result<String> {
    let file = std::fs::metadata(data_dir.join("lock"))?;
    // ARM boards have a serial number in place of a UUID. Some machines have neither, and some file systems no birth
    // time.
    let uuid = std::fs::read_to_string("/sys/class/dmi/id/product_uuid")
        .or_else(|_| std::fs::read_to_string("/sys/firmware/devicetree/base/serial-number"))
        .unwrap_or_default();
    let born = file.created().ok().and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok());
    let text = format!("{} {} {}", uuid.trim(), file.ino(), born.map_or(0, |born| born.as_secs()));
    Ok(rpc::pki::inspect::short_fingerprint(text.as_bytes()))
}

/// A resource that the node is running out of, reported as a Node condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodePressure {
    /// Available memory is below its threshold.
    Memory,
    /// Free disk space or free inodes are below their threshold.
    Disk,
    /// Free process IDs are below their threshold.
    Processes,
}

impl NodePressure {
    /// Returns the type of the Node condition that reports this pressure.
    pub fn condition(self) -> &'static str {
        match self {
            NodePressure::Memory => "MemoryPressure",
            NodePressure::Disk => "DiskPressure",
            NodePressure::Processes => "PIDPressure",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ample_space_needs_bytes_and_any_limited_inodes() {
        for (free_bytes, inodes, inodes_free, expected) in
            [(1 << 30, 9000, 5000, true), (1 << 30, 0, 0, true), (1 << 30, 9000, 3, false), (8192, 0, 0, false)]
        {
            let disk = FilesystemStats { bytes: 1 << 40, free_bytes, inodes, inodes_free };
            assert_eq!(disk.has_ample_space(), expected, "{free_bytes} bytes, {inodes_free} of {inodes} inodes");
        }
    }

    #[test]
    fn busy_time_excludes_idle_time() {
        let stat = "cpu  100 10 50 9000 500 20 20 77 0 0\ncpu0 1 1 1 1 1 1 1 1 0 0\n";
        assert_eq!(busy_time(stat), Duration::from_secs(2));
        assert_eq!(busy_time(""), Duration::ZERO);
    }
}
