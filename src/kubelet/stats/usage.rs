//! Samples the CPU and memory usage of the node, its pods and their containers for the masters' metrics API.
//!
//! CPU usage is the average of the last 15 seconds, as with metrics-server. The window slides by 5 seconds, so a change
//! shows sooner. The masters keep only the newest report.
//!
//! **Invariant:** a pod is reported with all its running containers or not at all.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use rpc::pb;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::config::NodeCapacityOverrides;
use crate::host::{Host, HostStats};
use crate::runtime::{self, ContainerStats, RuntimeContainer, RuntimeContainerState, RuntimeService, label};
use crate::store::Store;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// The time over which CPU usage is averaged, and the interval between reports while usage is steady.
const WINDOW: Duration = Duration::from_secs(15);
/// A container that is younger than the window is measured since its start, once it has this age. Upstream:
/// `freshContainerMinMetricsResolution` of metrics-server.
const MIN_CONTAINER_AGE: Duration = Duration::from_secs(10);
/// A change of a pod's CPU usage is reported at once if it exceeds both this percentage and [`MIN_CHANGE_NANOCORES`].
const MIN_CHANGE_PERCENT: u64 = 10;
const MIN_CHANGE_NANOCORES: u64 = 10_000_000;
/// Shorter interval for the first samples, so that a node reports usage soon after it starts.
const INITIAL_SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// Number of samples that are taken at the shorter initial interval.
const INITIAL_SAMPLES: u32 = 2;

/// The cumulative resource counters of the machine and its running containers at one moment.
#[derive(Debug, Clone)]
pub struct CounterSample {
    at: Instant,
    /// The same moment on the clock of the containers' start times.
    wall_time: Timestamp,
    stats: HostStats,
    containers: Vec<RuntimeContainer>,
    used: BTreeMap<String, ContainerStats>,
}

impl CounterSample {
    fn age_of(&self, container: &RuntimeContainer) -> Option<Duration> {
        Duration::try_from(self.wall_time.duration_since(container.started?)).ok()
    }
}

/// Turns samples into usage reports.
#[derive(Default)]
struct SlidingWindow {
    /// Whether several nodes share this machine, so that only this node's containers count.
    divided: bool,
    /// The fewest recent samples that span [`WINDOW`], the oldest first.
    samples: VecDeque<CounterSample>,
    /// The last report and its time.
    reported: Option<(Instant, Arc<pb::NodeUsage>)>,
}

impl SlidingWindow {
    /// Adds a sample, and returns a report if one is due.
    fn push(&mut self, sample: CounterSample) -> Option<Arc<pb::NodeUsage>> {
        while self.samples.get(1).is_some_and(|next| sample.at - next.at >= WINDOW) {
            self.samples.pop_front();
        }
        self.samples.push_back(sample);
        let [first, .., last] = &*self.samples.make_contiguous() else { return None };
        // After a restart, the masters keep the previous report until the window is full.
        if last.at - first.at < WINDOW && !last.containers.is_empty() {
            return None;
        }

        let usage = Arc::new(usage_between(first, last, self.divided));
        let is_due = self.reported.as_ref().is_none_or(|(at, old)| last.at - *at >= WINDOW || has_changed(old, &usage));
        // Autoscalers wait for the first window that begins after a pod has become ready.
        let has_new_container = last.containers.iter().filter_map(|one| last.age_of(one)).any(|age| age < 2 * WINDOW);
        if !is_due && !has_new_container {
            return None;
        }
        self.reported = Some((last.at, usage.clone()));
        Some(usage)
    }
}

/// Samples resource usage periodically, and publishes each report for the session to send.
pub async fn run(
    runtime: Arc<dyn RuntimeService>,
    host: Arc<dyn Host>,
    capacity: NodeCapacityOverrides,
    data_dir: PathBuf,
    reported: watch::Sender<Option<Arc<pb::NodeUsage>>>,
) {
    let divided = capacity.cpu_millis.is_some() || capacity.memory_bytes.is_some();
    let mut window = SlidingWindow { divided, ..SlidingWindow::default() };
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
                if let Some(usage) = window.push(sample) {
                    reported.send_replace(Some(usage));
                }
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
        let window_ms = u32::try_from(WINDOW.as_millis()).unwrap_or(u32::MAX);
        reported.send_replace(Some(Arc::new(pb::NodeUsage { window_ms, node: Some(node), pods })));
        tokio::time::sleep(WINDOW).await;
    }
}

/// Returns whether a pod is new or its CPU usage has changed. A fall counts like a rise, so that reports have no bias.
fn has_changed(before: &pb::NodeUsage, now: &pb::NodeUsage) -> bool {
    let nanos =
        |pod: &pb::PodUsage| pod.containers.iter().filter_map(|one| one.used).map(|used| used.cpu_nanos).sum::<u64>();
    let before = BTreeMap::from_iter(before.pods.iter().map(|pod| (&pod.uid, nanos(pod))));
    now.pods.iter().any(|pod| {
        let Some(&old) = before.get(&pod.uid) else { return true };
        nanos(pod).abs_diff(old) > MIN_CHANGE_NANOCORES.max(old / 100 * MIN_CHANGE_PERCENT)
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
    Ok(CounterSample { at: Instant::now(), wall_time: Timestamp::now(), stats, containers, used })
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
    let rate = |spent: Duration, during: Duration| {
        let spent = spent.as_nanos() * Duration::from_secs(1).as_nanos();
        u64::try_from(spent / during.as_nanos().max(1)).unwrap_or(u64::MAX)
    };
    let used = |container: &RuntimeContainer| {
        let after = now.used.get(&container.id)?;
        let cpu_nanos = match (last.used.get(&container.id), now.age_of(container)) {
            (Some(before), _) => rate(after.cpu.saturating_sub(before.cpu), window),
            (None, Some(age)) if (MIN_CONTAINER_AGE..window + SAMPLE_INTERVAL).contains(&age) => rate(after.cpu, age),
            (None, _) => return None,
        };
        Some(pb::Used { cpu_nanos, memory_bytes: after.memory_bytes })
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
            cpu_nanos: rate(now.stats.cpu_busy.saturating_sub(last.stats.cpu_busy), window),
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
            wall_time: Timestamp::UNIX_EPOCH,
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

    /// Returns the second and the millicores of each report during a minute. The container starts at the second
    /// `start`, and uses `load(second)` millicores.
    fn reports(start: i64, load: impl Fn(i64) -> u64) -> Vec<(i64, u64)> {
        let begun = Instant::now();
        let mut window = SlidingWindow::default();
        let report_at = |second: i64| {
            let used = [("a/x", (start..second).map(&load).sum(), 1)];
            let at = begun + Duration::from_secs(second.unsigned_abs());
            let mut sample = sample_at(at, 0, if second > start { &used } else { &[] });
            sample.wall_time = Timestamp::from_second(second).expect("a time");
            sample.containers.iter_mut().for_each(|one| one.started = Timestamp::from_second(start).ok());
            Some((second, window.push(sample)?.pods.first()?.containers[0].used?.cpu_nanos / 1_000_000))
        };
        (0..=60).step_by(5).filter_map(report_at).collect()
    }

    #[test]
    fn bursts_are_averaged_in_every_phase_and_after_a_restart() {
        for phase in 0..15 {
            let bursts = |second: i64| if (second + phase).rem_euclid(15) < 3 { 150 } else { 0 };
            assert_eq!(reports(-100, bursts), [(15, 30), (30, 30), (45, 30), (60, 30)]);
        }
    }

    #[test]
    fn a_change_of_load_is_reported_with_each_sample() {
        let load = |second| if (15..40).contains(&second) { 300 } else { 0 };
        assert_eq!(reports(-100, load), [(15, 0), (20, 100), (25, 200), (30, 300), (45, 200), (50, 100), (55, 0)]);
    }

    #[test]
    fn a_new_container_is_measured_since_its_start() {
        assert_eq!(reports(23, |_| 100), [(35, 100), (40, 100), (45, 100), (50, 100)]);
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
