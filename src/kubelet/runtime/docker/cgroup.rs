//! Reads a container's resource usage directly from its cgroup, without a call to Docker.
//!
//! It also sets `memory.oom.group`, for which Docker has no option. It supports cgroup v1 and v2, and Docker's cgroupfs
//! and systemd drivers.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;

use crate::runtime::ContainerStats;
use crate::runtime::metrics::{BlockDeviceCounters, CgroupStatistic, ContainerMetrics, network_interfaces};
use crate::util::cgroupfs::{self, KUBEPODS, ROOT, entry, number, read};

/// Length of a Docker container ID, in hexadecimal digits.
const ID_LENGTH: usize = 64;
/// The remembered groups of containers are forgotten when there are this many.
const MAX_LOCATIONS: usize = 4096;
const OOM_GROUP: &str = "memory.oom.group";

/// Returns the path of a container's group within each hierarchy, or `None` if the group is gone or not visible.
///
/// It is below the cgroup of a pod, or at Docker's default place for a container that started without one.
fn locate(root: &Path, id: &str) -> Option<String> {
    static LOCATIONS: Mutex<BTreeMap<String, String>> = Mutex::new(BTreeMap::new());
    let hierarchies = [root.to_owned(), root.join("memory")];
    let exists = |name: &String| hierarchies.iter().any(|hierarchy| hierarchy.join(name).is_dir());
    let known = LOCATIONS.lock().get(id).cloned();
    if let Some(name) = known.filter(exists) {
        return Some(name);
    }

    let mut parents = vec!["docker".to_owned(), "system.slice".to_owned()];
    for hierarchy in &hierarchies {
        for top in cgroupfs::children(hierarchy).iter().filter(|name| name.starts_with(KUBEPODS)) {
            parents.extend(cgroupfs::pods_below(hierarchy, top));
        }
    }
    let in_parent = |parent: String| {
        if parent.ends_with(".slice") { format!("{parent}/docker-{id}.scope") } else { format!("{parent}/{id}") }
    };
    let name = parents.into_iter().map(in_parent).find(exists)?;

    let mut locations = LOCATIONS.lock();
    if locations.len() >= MAX_LOCATIONS {
        locations.clear();
    }
    locations.insert(id.to_owned(), name.clone());
    Some(name)
}

/// Makes the OOM killer end all processes of the container together, as the kubelet does on cgroup v2 since Kubernetes
/// 1.28. It does nothing if the container has ended or its group has no memory controller. Blocking.
///
/// It must be repeated: systemd resets the value whenever it applies the settings of a container's scope again, for
/// example on `daemon-reload`.
///
/// # Errors
/// When the group cannot be written, as in a container with a read-only `/sys/fs/cgroup`.
pub fn enable_oom_group(id: &str) -> io::Result<()> {
    enable_oom_group_below(Path::new(ROOT), id)
}

fn enable_oom_group_below(root: &Path, id: &str) -> io::Result<()> {
    let Some(name) = locate(root, id) else { return Ok(()) };
    let group = root.join(name);
    if read(&group, OOM_GROUP).is_none_or(|value| value.trim() == "1") {
        return Ok(());
    }
    base::fs::write_kernel(group.join(OOM_GROUP), "1")
}

/// Returns the ids of the container's processes, or `None` if its group is gone or not visible. Blocking.
pub fn pids(id: &str) -> Option<Vec<i32>> {
    let group = cgroupfs::hierarchy("memory").join(locate(Path::new(ROOT), id)?);
    let list = read(&group, "cgroup.procs")?;
    Some(list.lines().filter_map(|pid| pid.parse().ok()).collect())
}

/// Returns a container's resource usage, or `None` if its cgroup is gone or not visible to this process.
pub fn usage(id: &str) -> Option<ContainerStats> {
    usage_below(Path::new(ROOT), id)
}

fn is_container_id(id: &str) -> bool {
    id.len() == ID_LENGTH && id.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn usage_below(root: &Path, id: &str) -> Option<ContainerStats> {
    if !is_container_id(id) {
        return None;
    }
    let name = locate(root, id)?;
    usage_v2(&root.join(&name)).or_else(|| usage_v1(root, &name))
}

/// Reads a container's usage from cgroup v2, which has one hierarchy.
fn usage_v2(group: &Path) -> Option<ContainerStats> {
    let micros = entry(&read(group, "cpu.stat")?, "usage_usec")?;
    let memory_bytes = cgroupfs::working_set(group)?;
    Some(ContainerStats { cpu: Duration::from_micros(micros), memory_bytes, processes: processes(group) })
}

/// Reads a container's usage from cgroup v1, which has one hierarchy per controller.
fn usage_v1(root: &Path, name: &str) -> Option<ContainerStats> {
    let group = |controller: &str| -> PathBuf { root.join(controller).join(name) };
    let nanos = number(&read(&group("cpuacct"), "cpuacct.usage")?)?;
    let memory_bytes = cgroupfs::working_set(&group("memory"))?;
    let processes = processes(&group("pids"));
    Some(ContainerStats { cpu: Duration::from_nanos(nanos), memory_bytes, processes })
}

/// The place of a statistic: its file, its key in that file (empty if the file is one number), and its unit's factor.
struct StatisticSource(CgroupStatistic, &'static str, &'static str, u64);

const V2_STATISTICS: &[StatisticSource] = &[
    StatisticSource(CgroupStatistic::CpuUserNanos, "cpu.stat", "user_usec", 1000),
    StatisticSource(CgroupStatistic::CpuSystemNanos, "cpu.stat", "system_usec", 1000),
    StatisticSource(CgroupStatistic::CfsPeriods, "cpu.stat", "nr_periods", 1),
    StatisticSource(CgroupStatistic::CfsThrottledPeriods, "cpu.stat", "nr_throttled", 1),
    StatisticSource(CgroupStatistic::CfsThrottledNanos, "cpu.stat", "throttled_usec", 1000),
    StatisticSource(CgroupStatistic::MemoryUsageBytes, "memory.current", "", 1),
    StatisticSource(CgroupStatistic::MemoryPeakBytes, "memory.peak", "", 1),
    StatisticSource(CgroupStatistic::MemoryRssBytes, "memory.stat", "anon", 1),
    StatisticSource(CgroupStatistic::MemoryCacheBytes, "memory.stat", "file", 1),
    StatisticSource(CgroupStatistic::MemoryMappedFileBytes, "memory.stat", "file_mapped", 1),
    StatisticSource(CgroupStatistic::PageFaults, "memory.stat", "pgfault", 1),
    StatisticSource(CgroupStatistic::MajorPageFaults, "memory.stat", "pgmajfault", 1),
    StatisticSource(CgroupStatistic::MemorySwapBytes, "memory.swap.current", "", 1),
    StatisticSource(CgroupStatistic::MemoryLimitBytes, "memory.max", "", 1),
    StatisticSource(CgroupStatistic::MemoryLimitHits, "memory.events", "max", 1),
    StatisticSource(CgroupStatistic::OomKills, "memory.events", "oom_kill", 1),
    StatisticSource(CgroupStatistic::ThreadLimit, "pids.max", "", 1),
];

const V1_STATISTICS: &[StatisticSource] = &[
    StatisticSource(CgroupStatistic::CpuUserNanos, "cpuacct.stat", "user", NANOS_PER_TICK),
    StatisticSource(CgroupStatistic::CpuSystemNanos, "cpuacct.stat", "system", NANOS_PER_TICK),
    StatisticSource(CgroupStatistic::CfsPeriods, "cpu.stat", "nr_periods", 1),
    StatisticSource(CgroupStatistic::CfsThrottledPeriods, "cpu.stat", "nr_throttled", 1),
    StatisticSource(CgroupStatistic::CfsThrottledNanos, "cpu.stat", "throttled_time", 1),
    StatisticSource(CgroupStatistic::CpuQuotaMicros, "cpu.cfs_quota_us", "", 1),
    StatisticSource(CgroupStatistic::CpuPeriodMicros, "cpu.cfs_period_us", "", 1),
    StatisticSource(CgroupStatistic::CpuShares, "cpu.shares", "", 1),
    StatisticSource(CgroupStatistic::MemoryUsageBytes, "memory.usage_in_bytes", "", 1),
    StatisticSource(CgroupStatistic::MemoryPeakBytes, "memory.max_usage_in_bytes", "", 1),
    StatisticSource(CgroupStatistic::MemoryRssBytes, "memory.stat", "total_rss", 1),
    StatisticSource(CgroupStatistic::MemoryCacheBytes, "memory.stat", "total_cache", 1),
    StatisticSource(CgroupStatistic::MemoryMappedFileBytes, "memory.stat", "total_mapped_file", 1),
    StatisticSource(CgroupStatistic::PageFaults, "memory.stat", "total_pgfault", 1),
    StatisticSource(CgroupStatistic::MajorPageFaults, "memory.stat", "total_pgmajfault", 1),
    StatisticSource(CgroupStatistic::MemorySwapBytes, "memory.stat", "total_swap", 1),
    StatisticSource(CgroupStatistic::MemoryLimitBytes, "memory.limit_in_bytes", "", 1),
    StatisticSource(CgroupStatistic::MemoryLimitHits, "memory.failcnt", "", 1),
    StatisticSource(CgroupStatistic::OomKills, "memory.oom_control", "oom_kill", 1),
    StatisticSource(CgroupStatistic::ThreadLimit, "pids.max", "", 1),
];

/// The unit of `cpuacct.stat`.
const NANOS_PER_TICK: u64 = 10_000_000;
/// cgroup v1 shows a missing memory limit as a number above this one.
const UNLIMITED: u64 = 1 << 62;

/// Returns all statistics of a container, or `None` if its cgroup is gone or not visible to this process. Blocking.
pub fn metrics(id: &str, is_sandbox: bool) -> Option<ContainerMetrics> {
    if !is_container_id(id) {
        return None;
    }
    let measure = |name: &str| {
        let mut metrics = metrics_below(Path::new(ROOT), name)?;
        metrics.disks = metrics.disks.into_iter().map(|(number, disk)| (device_path(&number), disk)).collect();
        Some(metrics)
    };
    let name = locate(Path::new(ROOT), id)?;
    let mut metrics = measure(&name)?;
    let (parent, _) = name.rsplit_once('/')?;
    if is_sandbox && cgroupfs::is_pod(parent) {
        metrics.pod = measure(parent).map(Box::new);
    }
    if let Some(pid) = is_sandbox.then(|| pids(id)?.first().copied()).flatten() {
        let process = PathBuf::from(format!("/proc/{pid}"));
        let network = |process: &Path| std::fs::read_link(process.join("ns/net")).ok();
        // The traffic of the node's own interfaces is not that of a pod with `hostNetwork`.
        if network(&process).is_some_and(|own| Some(own) != network(Path::new("/proc/self"))) {
            metrics.interfaces = network_interfaces(&process, |_| true);
        }
    }
    Some(metrics)
}

/// Returns the path in `/dev` of the block device `major:minor`, or that number if the kernel does not name it.
fn device_path(number: &str) -> String {
    let device = std::fs::read_link(Path::new("/sys/dev/block").join(number)).ok();
    let name = device.as_deref().and_then(Path::file_name);
    name.map_or_else(|| number.to_owned(), |name| format!("/dev/{}", name.display()))
}

/// Reads the statistics of the cgroup `name`. Block devices are named by their numbers.
fn metrics_below(root: &Path, name: &str) -> Option<ContainerMetrics> {
    let v2 = usage_v2(&root.join(name));
    let is_v2 = v2.is_some();
    let usage = v2.or_else(|| usage_v1(root, name))?;
    // A file that this kernel lacks reads as empty. On cgroup v1, a file's name begins with its controller.
    let read_from = |controller: &str, file: &str| {
        read(&root.join(if is_v2 { "" } else { controller }).join(name), file).unwrap_or_default()
    };
    let file = |file: &str| read_from(file.split('.').next().unwrap_or_default(), file);
    let mut files = BTreeMap::new();
    let mut statistics = BTreeMap::new();
    for StatisticSource(statistic, source, key, factor) in if is_v2 { V2_STATISTICS } else { V1_STATISTICS } {
        let text = files.entry(*source).or_insert_with(|| file(source));
        let value = match *key {
            "" if text.trim() == "max" => Some(0),
            "" => number(text).map(|value| if value > UNLIMITED { 0 } else { value }),
            key => entry(text, key),
        };
        statistics.extend(value.map(|value| (*statistic, value.saturating_mul(*factor))));
    }
    if is_v2 {
        let limit = file("cpu.max");
        let (quota, period) = limit.split_once(' ').unwrap_or_default();
        // The inverse of the conversion with which runc sets the weight, as in cAdvisor.
        let shares = number(&file("cpu.weight")).map(|weight| 2 + (weight.clamp(1, 10_000) - 1) * 262_142 / 9999);
        statistics.extend(number(quota).map(|quota| (CgroupStatistic::CpuQuotaMicros, quota)));
        statistics.extend(number(period).map(|period| (CgroupStatistic::CpuPeriodMicros, period)));
        statistics.extend(shares.map(|shares| (CgroupStatistic::CpuShares, shares)));
    }
    if !statistics.contains_key(&CgroupStatistic::CpuQuotaMicros) {
        for unused in
            [CgroupStatistic::CfsPeriods, CgroupStatistic::CfsThrottledPeriods, CgroupStatistic::CfsThrottledNanos]
        {
            statistics.remove(&unused);
        }
    }
    statistics.insert(CgroupStatistic::Processes, read_from("memory", "cgroup.procs").lines().count() as u64);
    let disks = if is_v2 {
        disks_v2(&file("io.stat"))
    } else {
        disks_v1(&file("blkio.throttle.io_serviced"), &file("blkio.throttle.io_service_bytes"))
    };
    Some(ContainerMetrics { cgroup: format!("/{name}"), usage, statistics, disks, interfaces: Vec::new(), pod: None })
}

/// Parses lines of the form `8:0 rbytes=1 wbytes=2 rios=3 wios=4`.
fn disks_v2(text: &str) -> BTreeMap<String, BlockDeviceCounters> {
    let disk = |line: &str| {
        let (device, fields) = line.split_once(' ')?;
        let field = |name: &str| fields.split(' ').find_map(|field| number(field.strip_prefix(name)?));
        let reads = field("rios=")?;
        let writes = field("wios=")?;
        let read_bytes = field("rbytes=")?;
        let written_bytes = field("wbytes=")?;
        Some((device.to_owned(), BlockDeviceCounters { reads, writes, read_bytes, written_bytes }))
    };
    text.lines().filter_map(disk).collect()
}

/// Parses two files with lines of the form `8:0 Read 1`, one for the operations and one for their bytes.
fn disks_v1(operations: &str, bytes: &str) -> BTreeMap<String, BlockDeviceCounters> {
    let disk = |line: &str| {
        let (device, reads) = line.split_once(" Read ")?;
        let of = |text: &str, operation: &str| entry(text, &format!("{device} {operation}"));
        let reads = number(reads)?;
        let writes = of(operations, "Write")?;
        let read_bytes = of(bytes, "Read")?;
        let written_bytes = of(bytes, "Write")?;
        Some((device.to_owned(), BlockDeviceCounters { reads, writes, read_bytes, written_bytes }))
    };
    operations.lines().filter_map(disk).collect()
}

/// Returns the number of tasks in a cgroup, or 0 if the kernel does not count them.
fn processes(group: &Path) -> u64 {
    read(group, "pids.current").and_then(|text| number(&text)).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oom_group_is_enabled_for_the_container_only() {
        let dir = tempfile::tempdir().expect("a directory");
        let groups = [
            "docker/a",
            "system.slice/docker-b.scope",
            "kubepods.slice/kubepods-podu.slice/docker-c.scope",
            "docker/d",
        ];
        for group in groups.map(|group| dir.path().join(group)) {
            std::fs::create_dir_all(&group).expect("a group");
            base::fs::write_kernel(group.join(OOM_GROUP), "0\n").expect("written");
        }
        for id in ["a", "b", "c", "ended"] {
            enable_oom_group_below(dir.path(), id).expect("enabled");
        }
        let values = groups.map(|group| read(&dir.path().join(group), OOM_GROUP).expect("a value"));
        assert_eq!(values, ["1", "1", "1", "0\n"]);
    }

    #[test]
    fn both_cgroup_versions_yield_the_same_statistics() {
        use CgroupStatistic::*;
        let v2 = [
            ("cpu.stat", "usage_usec 9\nuser_usec 20000\nnr_periods 5\nnr_throttled 2\nthrottled_usec 7\n"),
            ("cpu.max", "50000 100000\n"),
            ("cpu.weight", "1\n"),
            ("memory.current", "900\n"),
            ("memory.stat", "anon 7\nfile_mapped 1\nfile 30\ninactive_file 20\n"),
            ("memory.max", "max\n"),
            ("memory.events", "oom 4\noom_kill 3\n"),
            ("cgroup.procs", "10\n11\n"),
            ("io.stat", "8:0 rbytes=1 wbytes=2 rios=3 wios=4 dbytes=0 dios=0\n"),
        ];
        let v1 = [
            ("cpuacct/cpuacct.usage", "9000\n"),
            ("cpuacct/cpuacct.stat", "user 2\n"),
            ("cpu/cpu.stat", "nr_periods 5\nnr_throttled 2\nthrottled_time 7000\n"),
            ("cpu/cpu.cfs_quota_us", "50000\n"),
            ("cpu/cpu.cfs_period_us", "100000\n"),
            ("cpu/cpu.shares", "2\n"),
            ("memory/memory.usage_in_bytes", "900\n"),
            ("memory/memory.stat", "total_rss 7\ntotal_mapped_file 1\ntotal_cache 30\ntotal_inactive_file 20\n"),
            ("memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory/memory.oom_control", "oom_kill_disable 0\noom_kill 3\n"),
            ("memory/cgroup.procs", "10\n11\n"),
            ("blkio/blkio.throttle.io_serviced", "8:0 Read 3\n8:0 Write 4\nTotal 7\n"),
            ("blkio/blkio.throttle.io_service_bytes", "8:0 Read 1\n8:0 Write 2\nTotal 3\n"),
        ];
        let id = "a".repeat(ID_LENGTH);
        let read_tree = |files: &[(&str, &str)]| {
            let root = tempfile::tempdir().expect("a directory");
            for (path, text) in files.iter().copied() {
                let (controller, file) = path.split_once('/').unwrap_or(("", path));
                let group = root.path().join(controller).join("docker").join(&id);
                std::fs::create_dir_all(&group).expect("made");
                std::fs::write(group.join(file), text).expect("written");
            }
            metrics_below(root.path(), &format!("docker/{id}")).expect("statistics")
        };
        let found = read_tree(&v2);
        assert_eq!(found, read_tree(&v1));
        let values = [CpuUserNanos, CfsThrottledNanos, MemoryCacheBytes, MemoryLimitBytes, OomKills, Processes];
        assert_eq!(values.map(|one| found.get(one)), [20_000_000, 7000, 30, 0, 3, 2].map(Some));
        assert_eq!(found.disks["8:0"], BlockDeviceCounters { reads: 3, writes: 4, read_bytes: 1, written_bytes: 2 });
        let unlimited = read_tree(&[&v2[..], &[("cpu.max", "max 100000\n")]].concat());
        assert_eq!((unlimited.get(CfsPeriods), unlimited.get(CpuPeriodMicros)), (None, Some(100_000)));
    }

    #[test]
    fn usage_is_read_for_both_cgroup_versions_and_drivers() {
        let dir = tempfile::tempdir().expect("a directory");
        let write = |file: String, text: &str| {
            let path = dir.path().join(file);
            std::fs::create_dir_all(path.parent().expect("a parent")).expect("made");
            std::fs::write(path, text).expect("written");
        };
        let id = |digit: &str| digit.repeat(ID_LENGTH);
        let scope = format!("system.slice/docker-{}.scope", id("a"));
        write(format!("{scope}/cpu.stat"), "usage_usec 2500000\nuser_usec 1\n");
        write(format!("{scope}/memory.current"), "5000\n");
        write(format!("{scope}/memory.stat"), "anon 7\ninactive_file 1000\nactive_file 3\n");
        let name = format!("kubepods_0a/burstable/podu/{}", id("b"));
        write(format!("cpuacct/{name}/cpuacct.usage"), "1500000000\n");
        write(format!("memory/{name}/memory.usage_in_bytes"), "900\n");
        write(format!("memory/{name}/memory.stat"), "inactive_file 1\ntotal_inactive_file 1000\n");
        let found = |id: &str| usage_below(dir.path(), id);
        assert_eq!(
            found(&id("a")),
            Some(ContainerStats { cpu: Duration::from_millis(2500), memory_bytes: 4000, processes: 0 })
        );
        assert_eq!(
            found(&id("b")),
            Some(ContainerStats { cpu: Duration::from_millis(1500), memory_bytes: 0, processes: 0 })
        );
        assert_eq!(found(&id("c")), None);
        assert_eq!(found("../../etc"), None, "no id");
    }
}
