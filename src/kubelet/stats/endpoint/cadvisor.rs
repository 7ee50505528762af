//! Renders `/metrics/cadvisor`, with the names and labels of cAdvisor under a kubelet with containerd. Does no IO.
//!
//! As there, the machine has the `id` `/`, a sandbox has an empty `container`, and a pod's total has neither a
//! `container` nor an `image`.

use super::snapshot::{MeasuredContainer, NodeStatsSnapshot, unix_seconds};
use crate::runtime::metrics::{
    BlockDeviceCounters, CgroupStatistic as Statistic, ContainerMetrics, NetworkInterfaceCounters,
};
use crate::runtime::{ContainerStats, label};
use crate::telemetry::exposition::{COUNTER, GAUGE, PrometheusTextBuilder, labels};

/// A metric that is one statistic of a cgroup: its name, the statistic, and its help text. A name that ends in
/// `_seconds_total` is converted from nanoseconds.
struct CgroupMetric(&'static str, Statistic, &'static str);

const COUNTERS: &[CgroupMetric] = &[
    CgroupMetric("container_cpu_cfs_periods_total", Statistic::CfsPeriods, "Elapsed periods of the CPU limit."),
    CgroupMetric("container_cpu_cfs_throttled_periods_total", Statistic::CfsThrottledPeriods, "Throttled periods."),
    CgroupMetric("container_cpu_cfs_throttled_seconds_total", Statistic::CfsThrottledNanos, "Time spent throttled."),
    CgroupMetric("container_cpu_system_seconds_total", Statistic::CpuSystemNanos, "CPU time in the kernel."),
    CgroupMetric("container_cpu_user_seconds_total", Statistic::CpuUserNanos, "CPU time in user mode."),
    CgroupMetric("container_memory_failcnt", Statistic::MemoryLimitHits, "Times that the memory limit was reached."),
    CgroupMetric("container_oom_events_total", Statistic::OomKills, "Processes ended by the OOM killer."),
];

const GAUGES: &[CgroupMetric] = &[
    CgroupMetric("container_memory_cache", Statistic::MemoryCacheBytes, "Page cache, in bytes."),
    CgroupMetric("container_memory_mapped_file", Statistic::MemoryMappedFileBytes, "Mapped files, in bytes."),
    CgroupMetric("container_memory_max_usage_bytes", Statistic::MemoryPeakBytes, "Highest memory usage."),
    CgroupMetric("container_memory_rss", Statistic::MemoryRssBytes, "Anonymous memory, in bytes."),
    CgroupMetric("container_memory_swap", Statistic::MemorySwapBytes, "Swap in use, in bytes."),
    CgroupMetric("container_memory_usage_bytes", Statistic::MemoryUsageBytes, "Memory in use, with the page cache."),
    CgroupMetric("container_processes", Statistic::Processes, "Number of processes."),
    CgroupMetric("container_spec_cpu_period", Statistic::CpuPeriodMicros, "Period of the CPU limit, in microseconds."),
    CgroupMetric("container_spec_cpu_quota", Statistic::CpuQuotaMicros, "CPU limit, in microseconds per period."),
    CgroupMetric("container_spec_cpu_shares", Statistic::CpuShares, "CPU weight, with 1024 per core."),
    CgroupMetric("container_spec_memory_limit_bytes", Statistic::MemoryLimitBytes, "Memory limit, or 0."),
    CgroupMetric("container_threads_max", Statistic::ThreadLimit, "Limit of threads, or 0."),
];

/// The machine, a pod or a container, with the labels that all its series have.
struct MeasuredCgroup<'a> {
    labels: [(&'static str, &'a str); 6],
    metrics: &'a ContainerMetrics,
    /// The container, unless this is the machine or a pod.
    container: Option<&'a MeasuredContainer>,
}

impl<'a> MeasuredCgroup<'a> {
    fn new(id: &'a str, pod: [&'a str; 2], metrics: &'a ContainerMetrics, of: Option<&'a MeasuredContainer>) -> Self {
        let listed = of.map(|measured| &measured.container);
        let app = listed.filter(|container| !container.is_sandbox());
        let [namespace, pod] = pod;
        let labels = [
            ("container", app.map_or("", |container| container.label(label::CONTAINER))),
            ("id", id),
            ("image", listed.map_or("", |container| container.image.as_str())),
            ("name", listed.map_or("", |container| container.name.as_str())),
            ("namespace", namespace),
            ("pod", pod),
        ];
        Self { labels, metrics, container: of }
    }

    fn sample(&self, more: &[(&str, &str)], value: f64) -> (String, f64) {
        (labels(&[&self.labels[..], more].concat()), value)
    }
}

/// Renders the response for `/metrics/cadvisor`.
pub fn render(stats: &NodeStatsSnapshot) -> String {
    let usage = ContainerStats {
        cpu: stats.host.cpu_busy,
        memory_bytes: stats.working_set_bytes(),
        processes: stats.host.processes,
    };
    let machine = ContainerMetrics { usage, interfaces: stats.interfaces.clone(), ..ContainerMetrics::default() };
    let pod_ids = Vec::from_iter(stats.pods.keys().map(|uid| format!("/kubepods/pod{uid}")));
    let mut all = vec![MeasuredCgroup::new("/", ["", ""], &machine, None)];
    for (pod, id) in stats.pods.values().zip(&pod_ids) {
        let names = [pod.namespace.as_str(), pod.name.as_str()];
        let id = if pod.total.cgroup.is_empty() { id } else { &pod.total.cgroup };
        all.push(MeasuredCgroup::new(id, names, &pod.total, None));
        for one in &pod.containers {
            all.push(MeasuredCgroup::new(&one.metrics.cgroup, names, &one.metrics, Some(one)));
        }
    }
    let mut page = PrometheusTextBuilder::default();
    render_usage(&mut page, &all, unix_seconds(stats.at));
    render_disks(&mut page, &all);
    render_network(&mut page, &all);
    let identity = &stats.identity;
    let ids = labels(&[
        ("boot_id", &identity.boot_id),
        ("machine_id", &identity.machine_id),
        ("system_uuid", &identity.system_uuid),
    ]);
    page.metric("machine_cpu_cores", GAUGE, "Number of logical CPUs.", [(ids.clone(), stats.host.cores as f64)]);
    page.metric("machine_memory_bytes", GAUGE, "Memory of the machine.", [(ids, stats.host.memory_bytes as f64)]);
    page.finish()
}

fn render_usage(page: &mut PrometheusTextBuilder, all: &[MeasuredCgroup<'_>], now: f64) {
    let cpu = all.iter().map(|one| one.sample(&[("cpu", "total")], one.metrics.usage.cpu.as_secs_f64()));
    page.metric("container_cpu_usage_seconds_total", COUNTER, "Cumulative CPU time.", cpu);
    let memory = all.iter().map(|one| one.sample(&[], one.metrics.usage.memory_bytes as f64));
    page.metric("container_memory_working_set_bytes", GAUGE, "Memory that cannot be reclaimed.", memory);
    let threads = all.iter().map(|one| one.sample(&[], one.metrics.usage.processes as f64));
    page.metric("container_threads", GAUGE, "Number of threads.", threads);
    page.metric("container_last_seen", GAUGE, "Time of the measurement.", all.iter().map(|one| one.sample(&[], now)));
    let started = all.iter().filter_map(|one| Some(one.sample(&[], unix_seconds(one.container?.container.started?))));
    page.metric("container_start_time_seconds", GAUGE, "Start time of the container, in Unix seconds.", started);
    for (kind, metrics) in [(COUNTER, COUNTERS), (GAUGE, GAUGES)] {
        for CgroupMetric(name, statistic, help) in metrics {
            let unit = if name.ends_with("_seconds_total") { 1e9 } else { 1.0 };
            let samples =
                all.iter().filter_map(|one| Some(one.sample(&[], one.metrics.get(*statistic)? as f64 / unit)));
            page.metric(name, kind, help, samples);
        }
    }
    let mut faults = Vec::new();
    for (kind, statistic) in [("pgfault", Statistic::PageFaults), ("pgmajfault", Statistic::MajorPageFaults)] {
        for scope in ["container", "hierarchy"] {
            let more = [("failure_type", kind), ("scope", scope)];
            faults.extend(all.iter().filter_map(|one| Some(one.sample(&more, one.metrics.get(statistic)? as f64))));
        }
    }
    page.metric("container_memory_failures_total", COUNTER, "Page faults.", faults);
}

fn render_disks(page: &mut PrometheusTextBuilder, all: &[MeasuredCgroup<'_>]) {
    let mut metric = |name: &str, help: &str, value: fn(&BlockDeviceCounters) -> u64| {
        let samples = all.iter().flat_map(|one| {
            one.metrics.disks.iter().map(move |(device, disk)| one.sample(&[("device", device)], value(disk) as f64))
        });
        page.metric(name, COUNTER, help, samples);
    };
    metric("container_fs_reads_bytes_total", "Bytes read from a block device.", |disk| disk.read_bytes);
    metric("container_fs_reads_total", "Completed reads.", |disk| disk.reads);
    metric("container_fs_writes_bytes_total", "Bytes written to a block device.", |disk| disk.written_bytes);
    metric("container_fs_writes_total", "Completed writes.", |disk| disk.writes);
}

fn render_network(page: &mut PrometheusTextBuilder, all: &[MeasuredCgroup<'_>]) {
    let mut metric = |name: &str, help: &str, value: fn(&NetworkInterfaceCounters) -> u64| {
        let samples = all.iter().flat_map(|one| {
            one.metrics.interfaces.iter().map(move |link| one.sample(&[("interface", &link.name)], value(link) as f64))
        });
        page.metric(name, COUNTER, help, samples);
    };
    metric("container_network_receive_bytes_total", "Bytes received.", |link| link.received.bytes);
    metric("container_network_receive_errors_total", "Errors in receiving.", |link| link.received.errors);
    metric("container_network_receive_packets_dropped_total", "Incoming drops.", |link| link.received.dropped);
    metric("container_network_receive_packets_total", "Packets received.", |link| link.received.packets);
    metric("container_network_transmit_bytes_total", "Bytes sent.", |link| link.transmitted.bytes);
    metric("container_network_transmit_errors_total", "Errors in sending.", |link| link.transmitted.errors);
    metric("container_network_transmit_packets_dropped_total", "Outgoing drops.", |link| link.transmitted.dropped);
    metric("container_network_transmit_packets_total", "Packets sent.", |link| link.transmitted.packets);
}
