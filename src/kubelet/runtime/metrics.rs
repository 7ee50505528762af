//! The detailed statistics of a container, from which the kubelet serves cAdvisor's metrics.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;

use super::types::ContainerStats;

/// Maximum number of network interfaces that are reported for a pod or a node.
const MAX_INTERFACES: usize = 32;
/// Maximum number of bytes that are read from the kernel's table of network interfaces.
const MAX_INTERFACE_TABLE_BYTES: u64 = 256 << 10;

/// A number that the kernel keeps for a cgroup, independent of the cgroup version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CgroupStatistic {
    /// CPU time in user mode, in nanoseconds.
    CpuUserNanos,
    /// CPU time in the kernel, in nanoseconds.
    CpuSystemNanos,
    /// Number of elapsed periods of the CPU limit. Absent without a limit.
    CfsPeriods,
    /// Number of periods in which the CPU limit was reached. Absent without a limit.
    CfsThrottledPeriods,
    /// Time for which the CPU limit stopped the processes, in nanoseconds. Absent without a limit.
    CfsThrottledNanos,
    /// The CPU limit, in microseconds per period. Absent without a limit.
    CpuQuotaMicros,
    /// The period of the CPU limit, in microseconds.
    CpuPeriodMicros,
    /// The relative CPU weight, with 1024 shares per core.
    CpuShares,
    /// All memory in use, including the page cache, in bytes.
    MemoryUsageBytes,
    /// The highest memory usage so far, in bytes.
    MemoryPeakBytes,
    /// Anonymous memory, in bytes.
    MemoryRssBytes,
    /// The page cache, in bytes.
    MemoryCacheBytes,
    /// Memory that is swapped out, in bytes.
    MemorySwapBytes,
    /// Files that are mapped into memory, in bytes.
    MemoryMappedFileBytes,
    /// The memory limit in bytes, or 0 without a limit.
    MemoryLimitBytes,
    /// Number of times that the memory limit was reached.
    MemoryLimitHits,
    /// Number of page faults.
    PageFaults,
    /// Number of page faults that had to read from a disk.
    MajorPageFaults,
    /// Number of processes that the OOM killer has ended.
    OomKills,
    /// Number of processes, without their further threads.
    Processes,
    /// The limit of threads, or 0 without a limit.
    ThreadLimit,
}

/// The completed operations of a container on one block device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlockDeviceCounters {
    /// Number of reads.
    pub reads: u64,
    /// Number of writes.
    pub writes: u64,
    /// Bytes read.
    pub read_bytes: u64,
    /// Bytes written.
    pub written_bytes: u64,
}

/// The traffic of a network interface in one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrafficCounters {
    /// Number of bytes.
    pub bytes: u64,
    /// Number of packets.
    pub packets: u64,
    /// Number of errors.
    pub errors: u64,
    /// Number of dropped packets.
    pub dropped: u64,
}

/// The traffic of one network interface.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkInterfaceCounters {
    /// Name of the interface, such as `eth0`.
    pub name: String,
    /// The incoming traffic.
    pub received: TrafficCounters,
    /// The outgoing traffic.
    pub transmitted: TrafficCounters,
}

/// All statistics of one container or sandbox, like cAdvisor's `ContainerStats`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContainerMetrics {
    /// Absolute path of the container's cgroup within its hierarchy.
    pub cgroup: String,
    /// CPU time, working set and threads.
    pub usage: ContainerStats,
    /// The further statistics that this kernel provides.
    pub statistics: BTreeMap<CgroupStatistic, u64>,
    /// The operations on each block device, by its path in `/dev`.
    pub disks: BTreeMap<String, BlockDeviceCounters>,
    /// The pod's interfaces. Empty except for a sandbox with a network of its own.
    pub interfaces: Vec<NetworkInterfaceCounters>,
    /// The statistics of the pod's cgroup. `None` except for a sandbox that runs in one.
    pub pod: Option<Box<ContainerMetrics>>,
}

impl ContainerMetrics {
    /// Returns one statistic, or `None` if the kernel does not provide it.
    pub fn get(&self, statistic: CgroupStatistic) -> Option<u64> {
        self.statistics.get(&statistic).copied()
    }
}

/// Reads the interfaces of a process's network namespace from its directory in `/proc`. It omits the loopback
/// interface and those that `is_wanted` rejects, and returns none if the process is gone. Blocks.
pub fn network_interfaces(process: &Path, is_wanted: impl Fn(&str) -> bool) -> Vec<NetworkInterfaceCounters> {
    let mut table = Vec::new();
    let file = std::fs::File::open(process.join("net/dev"));
    if file.and_then(|file| file.take(MAX_INTERFACE_TABLE_BYTES).read_to_end(&mut table)).is_err() {
        return Vec::new();
    }
    let table = String::from_utf8_lossy(&table);
    let interfaces = table.lines().filter_map(parse_interface);
    interfaces.filter(|interface| interface.name != "lo" && is_wanted(&interface.name)).take(MAX_INTERFACES).collect()
}

/// Parses a line of `/proc/net/dev`, which has eight columns for each direction.
fn parse_interface(line: &str) -> Option<NetworkInterfaceCounters> {
    let (name, columns) = line.split_once(':')?;
    let columns: Vec<u64> = columns.split_whitespace().map_while(|column| column.parse().ok()).collect();
    let direction = |first: usize| {
        let [bytes, packets, errors, dropped] = *columns.get(first..)?.first_chunk::<4>()?;
        Some(TrafficCounters { bytes, packets, errors, dropped })
    };
    Some(NetworkInterfaceCounters { name: name.trim().to_owned(), received: direction(0)?, transmitted: direction(8)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interfaces_are_read_without_headers_and_loopback() {
        let process = tempfile::tempdir().expect("a directory");
        std::fs::create_dir(process.path().join("net")).expect("made");
        let counters = "1 2 3 4 0 0 0 0 5 6 7 8 0 0 0 0";
        let table = format!("Inter-| Receive\n face |bytes\n    lo: {counters}\n  eth0:{counters}\n  cut: 1 2 3 4");
        std::fs::write(process.path().join("net/dev"), table).expect("written");
        let received = TrafficCounters { bytes: 1, packets: 2, errors: 3, dropped: 4 };
        let transmitted = TrafficCounters { bytes: 5, packets: 6, errors: 7, dropped: 8 };
        let eth0 = NetworkInterfaceCounters { name: "eth0".into(), received, transmitted };
        assert_eq!(network_interfaces(process.path(), |_| true), [eth0]);
    }
}
