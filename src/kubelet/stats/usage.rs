//! Samples the CPU and memory usage of the node, its pods and their containers for the masters' metrics API.
//!
//! The kernel reports cumulative CPU time, so a rate needs two samples. The masters keep only the newest report.
//! **Invariant:** a pod is reported with all its running containers or not at all.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rpc::pb;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::config::NodeCapacityOverrides;
use crate::node::host::{Host, HostStats};
use crate::runtime::{self, ContainerStats, RuntimeContainer, RuntimeContainerState, RuntimeService, label};
use crate::store::Store;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// Number of samples per usage report. A pod whose CPU usage rises sharply is reported at once, because autoscalers
/// wait for it.
const SAMPLES_PER_REPORT: u32 = 3;
/// Minimum CPU usage that can trigger an early report, in nanocores (5% of a core).
const MIN_SURGE_NANOCORES: u64 = 50_000_000;
/// Shorter interval for the first samples, so that a node reports usage soon after it starts.
const INITIAL_SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// Number of samples that are taken at the shorter initial interval.
const INITIAL_SAMPLES: u32 = 2;

/// The cumulative resource counters of the machine and its running containers at one moment.
#[derive(Debug, Clone)]
pub struct CounterSample {
    at: Instant,
    stats: HostStats,
    containers: Vec<RuntimeContainer>,
    used: BTreeMap<String, ContainerStats>,
}

/// Samples resource usage periodically, and publishes each report for the session to send.
pub async fn run(
    runtime: Arc<dyn RuntimeService>,
    host: Arc<dyn Host>,
    capacity: NodeCapacityOverrides,
    data_dir: PathBuf,
    reported: watch::Sender<Option<Arc<pb::NodeUsage>>>,
) {
    // If several nodes share this machine, count only this node's containers.
    let divided = capacity.cpu_millis.is_some() || capacity.memory_bytes.is_some();
    let mut last: Option<CounterSample> = None;
    let mut samples = 0;
    let mut listed_at = None;
    loop {
        let pause = if samples < INITIAL_SAMPLES { INITIAL_SAMPLE_INTERVAL } else { SAMPLE_INTERVAL };
        tokio::time::sleep(pause).await;
        samples += 1;
        if let Some(before) = listed_at.replace(Instant::now()) {
            metrics::histogram!("kubelet_pleg_relist_interval_seconds").record(Instant::now() - before);
        }
        let stats = host.stats(&data_dir);
        match take_sample(&*runtime, stats).await {
            Ok(sample) => {
                if let Some(usage) = last.as_ref().map(|last| usage_between(last, &sample, divided))
                    && (samples % SAMPLES_PER_REPORT == 0
                        || reported.borrow().as_ref().is_none_or(|reported| has_cpu_surge(reported, &usage)))
                {
                    reported.send_replace(Some(Arc::new(usage)));
                }
                last = Some(sample);
            }
            // The pod manager reports an unavailable runtime. The last usage report simply becomes stale.
            Err(error) => tracing::debug!(%error, "failed to sample pod resource usage"),
        }
    }
}

/// Reports `used` for every container. The reports are as large and as frequent as those of [`run`].
pub async fn report_fixed(store: Arc<Store>, used: pb::Used, reported: watch::Sender<Option<Arc<pb::NodeUsage>>>) {
    loop {
        let mut node = pb::Used::default();
        let pods = store.objects_of("pods").into_iter().filter_map(|pod| {
            let containers = store.read_checkpoint(|checkpoint| {
                let record = checkpoint.pods.get(&pod.uid).filter(|record| !record.finished)?;
                let used = Some(used);
                Some(Vec::from_iter(record.attempts.keys().map(|name| pb::ContainerUsage { name: name.clone(), used })))
            });
            let containers = containers.filter(|containers| !containers.is_empty())?;
            node.cpu_nanos += used.cpu_nanos * containers.len() as u64;
            node.memory_bytes += used.memory_bytes * containers.len() as u64;
            Some(pb::PodUsage { namespace: pod.namespace, name: pod.name, uid: pod.uid, containers })
        });
        let pods = Vec::from_iter(pods);
        let window_ms = u32::try_from(SAMPLE_INTERVAL.as_millis()).unwrap_or(u32::MAX);
        reported.send_replace(Some(Arc::new(pb::NodeUsage { window_ms, node: Some(node), pods })));
        tokio::time::sleep(SAMPLE_INTERVAL * SAMPLES_PER_REPORT).await;
    }
}

fn has_cpu_surge(before: &pb::NodeUsage, now: &pb::NodeUsage) -> bool {
    let nanos =
        |pod: &pb::PodUsage| pod.containers.iter().filter_map(|one| one.used).map(|used| used.cpu_nanos).sum::<u64>();
    let mut busy = now.pods.iter().filter(|pod| nanos(pod) > MIN_SURGE_NANOCORES);
    busy.any(|pod| {
        before.pods.iter().find(|known| known.uid == pod.uid).is_none_or(|known| nanos(pod) > nanos(known) / 4 * 5)
    })
}

async fn take_sample(runtime: &dyn RuntimeService, stats: HostStats) -> runtime::Result<CounterSample> {
    let started = Instant::now();
    let listed = runtime.profile().with_timeout(runtime.list_containers(None)).await;
    // This periodic listing of all containers is the counterpart of the relist of Kubernetes' PLEG.
    metrics::histogram!("kubelet_pleg_relist_duration_seconds").record(started.elapsed());
    let mut containers = listed?;
    containers.retain(|container| !container.is_test());
    record_container_counts(&containers);
    containers.retain(|container| container.state == RuntimeContainerState::Running);
    let ids: Vec<String> = containers.iter().map(|container| container.id.clone()).collect();
    let used = runtime.profile().with_timeout(runtime.list_container_stats(&ids)).await?;
    Ok(CounterSample { at: Instant::now(), stats, containers, used })
}

fn record_container_counts(containers: &[RuntimeContainer]) {
    let count = |is_sandbox: bool, state: RuntimeContainerState| {
        let of_pods = containers.iter().filter(|one| one.label(label::CONTAINER) != label::FILES);
        of_pods.filter(|one| one.is_sandbox() == is_sandbox && one.state == state).count() as f64
    };
    metrics::gauge!("kubelet_running_pods").set(count(true, RuntimeContainerState::Running));
    for (name, state) in [
        ("created", RuntimeContainerState::Created),
        ("running", RuntimeContainerState::Running),
        ("exited", RuntimeContainerState::Exited),
    ] {
        metrics::gauge!("kubelet_running_containers", "container_state" => name).set(count(false, state));
    }
}

/// Computes the usage report for the interval between two samples.
fn usage_between(last: &CounterSample, now: &CounterSample, divided: bool) -> pb::NodeUsage {
    let window = now.at.saturating_duration_since(last.at);
    let rate = |before: Duration, after: Duration| {
        let spent = after.saturating_sub(before).as_nanos() * Duration::from_secs(1).as_nanos();
        u64::try_from(spent / window.as_nanos().max(1)).unwrap_or(u64::MAX)
    };
    let used = |container: &RuntimeContainer| {
        let before = last.used.get(&container.id)?;
        let after = now.used.get(&container.id)?;
        Some(pb::Used { cpu_nanos: rate(before.cpu, after.cpu), memory_bytes: after.memory_bytes })
    };
    let mut pods: BTreeMap<&str, pb::PodUsage> = BTreeMap::new();
    let mut unknown = BTreeSet::new();
    let mut all = pb::Used::default();
    for container in &now.containers {
        let uid = container.label(label::POD_UID);
        let found = used(container);
        if let Some(found) = &found {
            all.cpu_nanos = all.cpu_nanos.saturating_add(found.cpu_nanos);
            all.memory_bytes = all.memory_bytes.saturating_add(found.memory_bytes);
        }
        if container.is_sandbox() {
            continue;
        }
        if found.is_none() {
            unknown.insert(uid);
        }
        let pod = pods.entry(uid).or_insert_with(|| pb::PodUsage {
            namespace: container.label(label::POD_NAMESPACE).to_owned(),
            name: container.label(label::POD_NAME).to_owned(),
            uid: uid.to_owned(),
            containers: Vec::new(),
        });
        pod.containers.push(pb::ContainerUsage { name: container.label(label::CONTAINER).to_owned(), used: found });
    }
    let node = if divided {
        all
    } else {
        let free = now.stats.memory_free_bytes.unwrap_or(now.stats.memory_bytes);
        pb::Used {
            cpu_nanos: rate(last.stats.cpu_busy, now.stats.cpu_busy),
            memory_bytes: now.stats.memory_bytes.saturating_sub(free),
        }
    };
    pods.retain(|uid, _| !unknown.contains(uid));
    pods.values_mut().for_each(|pod| pod.containers.sort_by(|a, b| a.name.cmp(&b.name)));
    pb::NodeUsage {
        window_ms: u32::try_from(window.as_millis()).unwrap_or(u32::MAX),
        node: Some(node),
        pods: pods.into_values().collect(),
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;

    fn container(pod: &str, name: &str) -> RuntimeContainer {
        let labels = [(label::POD_UID, pod), (label::POD_NAME, pod), (label::POD_NAMESPACE, "default")];
        let labels = labels.into_iter().chain([(label::CONTAINER, name)]);
        RuntimeContainer {
            id: format!("{pod}/{name}"),
            name: String::new(),
            labels: labels.map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
            state: RuntimeContainerState::Running,
            exit_code: 0,
            oom_killed: false,
            error: String::new(),
            created: Timestamp::UNIX_EPOCH,
            started: None,
            finished: None,
            image: String::new(),
            image_id: String::new(),
            stop_signal: String::new(),
        }
    }

    fn sample_at(at: Instant, busy: u64, used: &[(&str, u64, u64)]) -> CounterSample {
        let containers = used.iter().map(|(id, ..)| id.split_once('/').expect("pod/name"));
        CounterSample {
            at,
            stats: HostStats {
                memory_bytes: 1000,
                memory_free_bytes: Some(400),
                cpu_busy: Duration::from_secs(busy),
                ..HostStats::default()
            },
            containers: containers.map(|(pod, name)| container(pod, name)).collect(),
            used: used
                .iter()
                .map(|(id, ms, bytes)| {
                    (
                        (*id).to_owned(),
                        ContainerStats { cpu: Duration::from_millis(*ms), memory_bytes: *bytes, processes: 1 },
                    )
                })
                .collect(),
        }
    }

    #[test]
    fn cpu_rate_is_the_difference_of_two_samples() {
        let begun = Instant::now();
        let first = sample_at(begun, 100, &[("a/-sandbox-", 10, 1), ("a/x", 1000, 5), ("b/x", 7000, 9), ("c/x", 0, 1)]);
        let then = begun + Duration::from_secs(10);
        // A restarted container's counter starts at zero. A new container has no rate yet, so its pod is omitted.
        let second = sample_at(
            then,
            115,
            &[("a/-sandbox-", 20, 1), ("a/x", 6000, 6), ("b/x", 100, 9), ("c/x", 1, 2), ("c/y", 0, 0)],
        );
        let usage = usage_between(&first, &second, false);
        assert_eq!(usage.window_ms, 10_000);
        assert_eq!(usage.node, Some(pb::Used { cpu_nanos: 1_500_000_000, memory_bytes: 600 }));
        let reported: Vec<_> = usage
            .pods
            .iter()
            .map(|pod| (pod.name.as_str(), pod.containers.len(), pod.containers[0].used.unwrap_or_default()))
            .collect();
        let a = pb::Used { cpu_nanos: 500_000_000, memory_bytes: 6 };
        let b = pb::Used { cpu_nanos: 0, memory_bytes: 9 };
        assert_eq!(reported, [("a", 1, a), ("b", 1, b)]);
        let divided = usage_between(&first, &second, true);
        assert_eq!(divided.node, Some(pb::Used { cpu_nanos: 501_100_000, memory_bytes: 18 }));
    }
}
