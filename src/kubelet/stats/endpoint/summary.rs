//! Renders `/stats/summary`, the `Summary` of `k8s.io/kubelet/pkg/apis/stats/v1alpha1`. Does no IO.

use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Value, json};

use super::snapshot::{MeasuredPod, NodeStatsSnapshot, PodStorageSnapshot};
use crate::runtime::label;
use crate::runtime::metrics::{CgroupStatistic, ContainerMetrics, NetworkInterfaceCounters};
use crate::stats::volumes::FileSystemUsage;

fn format_time(at: Timestamp) -> String {
    at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// Removes the members that are null, which stand for values that this node cannot provide.
fn omit_unknown(value: &mut Value) {
    match value {
        Value::Object(members) => {
            members.retain(|_, member| !member.is_null());
            members.values_mut().for_each(omit_unknown);
        }
        Value::Array(items) => items.iter_mut().for_each(omit_unknown),
        _ => {}
    }
}

fn cpu(time: &str, used: Duration, rate: Option<u64>) -> Value {
    json!({"time": time, "usageNanoCores": rate, "usageCoreNanoSeconds": u64::try_from(used.as_nanos()).ok()})
}

fn memory(time: &str, metrics: &ContainerMetrics) -> Value {
    let limit = metrics.get(CgroupStatistic::MemoryLimitBytes).filter(|limit| *limit > 0);
    json!({
        "time": time,
        "availableBytes": limit.map(|limit| limit.saturating_sub(metrics.usage.memory_bytes)),
        "usageBytes": metrics.get(CgroupStatistic::MemoryUsageBytes),
        "workingSetBytes": metrics.usage.memory_bytes,
        "rssBytes": metrics.get(CgroupStatistic::MemoryRssBytes),
        "pageFaults": metrics.get(CgroupStatistic::PageFaults),
        "majorPageFaults": metrics.get(CgroupStatistic::MajorPageFaults),
    })
}

/// Returns `NetworkStats`, whose own fields are those of `eth0` or else of the first interface.
fn network(time: &str, interfaces: &[NetworkInterfaceCounters]) -> Option<Value> {
    let describe = |NetworkInterfaceCounters { name, received, transmitted }: &NetworkInterfaceCounters| {
        json!({
            "name": name, "rxBytes": received.bytes, "rxErrors": received.errors,
            "txBytes": transmitted.bytes, "txErrors": transmitted.errors,
        })
    };
    let mut network = describe(interfaces.iter().find(|link| link.name == "eth0").or(interfaces.first())?);
    network["time"] = time.into();
    network["interfaces"] = interfaces.iter().map(describe).collect();
    Some(network)
}

fn file_system(time: &str, usage: FileSystemUsage) -> Value {
    json!({
        "time": time, "availableBytes": usage.available_bytes, "capacityBytes": usage.capacity_bytes,
        "usedBytes": usage.used_bytes, "inodes": usage.inodes, "inodesFree": usage.inodes_free,
        "inodesUsed": usage.inodes_used(),
    })
}

fn pod_stats(stats: &NodeStatsSnapshot, storage: &PodStorageSnapshot, uid: &str, pod: &MeasuredPod) -> Value {
    let time = &format_time(stats.at);
    let rates = stats.rates.as_ref().and_then(|rates| rates.pods.iter().find(|one| one.uid == uid));
    let rate = |name: &str| Some(rates?.containers.iter().find(|one| one.name == name)?.used?.cpu_nanos);
    let logs = Vec::from_iter(storage.logs.iter().filter(|log| log.pod_uid == uid));
    let containers = Vec::from_iter(pod.app_containers().map(|one| {
        let name = one.container.label(label::CONTAINER);
        let log = logs.iter().find(|log| log.container == name);
        json!({
            "name": name,
            "startTime": one.container.started.map(format_time),
            "cpu": cpu(time, one.metrics.usage.cpu, rate(name)),
            "memory": memory(time, &one.metrics),
            "logs": log.map(|log| json!({"time": time, "usedBytes": log.bytes})),
        })
    }));
    let volumes = Vec::from_iter(storage.volumes.iter().filter(|volume| volume.pod_uid == uid).filter_map(|volume| {
        let mut entry = file_system(time, volume.usage?);
        entry["name"] = volume.name.as_str().into();
        entry["pvcRef"] = json!({"name": volume.claim, "namespace": volume.namespace});
        Some(entry)
    }));
    let total_rate: Option<u64> = pod.app_containers().map(|one| rate(one.container.label(label::CONTAINER))).sum();
    json!({
        "podRef": {"name": pod.name, "namespace": pod.namespace, "uid": uid},
        "startTime": pod.containers.iter().filter_map(|one| one.container.started).min().map(format_time),
        "containers": containers,
        "cpu": cpu(time, pod.total.usage.cpu, total_rate),
        "memory": memory(time, &pod.total),
        "network": pod.containers.iter().find_map(|one| network(time, &one.metrics.interfaces)),
        "volume": (!volumes.is_empty()).then_some(volumes),
        "process_stats": {"process_count": pod.total.get(CgroupStatistic::Processes)},
    })
}

/// Renders the response for `/stats/summary`. Values that this node cannot provide are omitted.
pub fn render(stats: &NodeStatsSnapshot, storage: &PodStorageSnapshot) -> Value {
    let time = &format_time(stats.at);
    let host = &stats.host;
    let working_set = stats.working_set_bytes();
    let rate = stats.rates.as_ref().and_then(|rates| rates.node).map(|node| node.cpu_nanos);
    let mut summary = json!({
        "node": {
            "nodeName": stats.node,
            "cpu": cpu(time, host.cpu_busy, rate),
            "memory": {"time": time, "availableBytes": host.memory_free_bytes, "workingSetBytes": working_set},
            "network": network(time, &stats.interfaces),
            "fs": stats.file_system.map(|usage| file_system(time, usage)),
            "rlimit": {"time": time, "maxpid": host.max_processes, "curproc": host.processes},
        },
        "pods": Vec::from_iter(stats.pods.iter().map(|(uid, pod)| pod_stats(stats, storage, uid, pod))),
    });
    omit_unknown(&mut summary);
    summary
}
