//! Counts the results and durations of probes for `/metrics/probes`, like `pkg/kubelet/prober`.
//!
//! **Invariant:** a pod's series end when the pod is released.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use parking_lot::Mutex;

use crate::probe::ProbeKind;
use crate::spec::podspec;
use crate::telemetry::exposition::{COUNTER, PrometheusTextBuilder, labels};

/// The upper bounds of the duration histogram, in seconds.
const BUCKETS: [f64; 11] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

#[derive(Clone, Copy, Default)]
struct ProbeCounts {
    successful: u64,
    failed: u64,
    unknown: u64,
    /// The number of timed probes that took at most each of `BUCKETS`.
    buckets: [u64; BUCKETS.len()],
    total_time: Duration,
}

/// The counters of one probe of one container. They continue when the container restarts. Clones share them.
#[derive(Clone, Default)]
pub struct ProbeResultRecorder(Arc<Mutex<ProbeCounts>>);

impl ProbeResultRecorder {
    /// Counts a probe that succeeded, failed or, with `None`, had no result. As in Kubernetes, a failed probe is not
    /// timed.
    pub fn record(&self, result: Option<bool>, elapsed: Duration) {
        let mut counts = self.0.lock();
        match result {
            Some(true) => counts.successful += 1,
            Some(false) => return counts.failed += 1,
            None => counts.unknown += 1,
        }
        counts.total_time += elapsed;
        for (count, bound) in counts.buckets.iter_mut().zip(BUCKETS) {
            *count += u64::from(elapsed.as_secs_f64() <= bound);
        }
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ProbeSeriesKey {
    pod_uid: String,
    namespace: String,
    pod: String,
    container: String,
    kind: ProbeKind,
}

impl ProbeSeriesKey {
    fn labels(&self, more: &[(&str, &str)]) -> String {
        let common = [
            ("container", self.container.as_str()),
            ("namespace", self.namespace.as_str()),
            ("pod", self.pod.as_str()),
            ("probe_type", self.kind.name()),
        ];
        labels(&[&common[..], more].concat())
    }
}

/// The probe counters of all pods on a node.
#[derive(Default)]
pub struct ProbeMetricsRegistry(Mutex<BTreeMap<ProbeSeriesKey, ProbeResultRecorder>>);

impl ProbeMetricsRegistry {
    /// Returns the counters of a container's probe, and creates them if necessary.
    pub fn recorder(&self, pod: &core::Pod, container: &str, kind: ProbeKind) -> ProbeResultRecorder {
        let key = ProbeSeriesKey {
            pod_uid: podspec::uid(pod).to_owned(),
            namespace: podspec::namespace(pod).to_owned(),
            pod: podspec::name(pod).to_owned(),
            container: container.to_owned(),
            kind,
        };
        self.0.lock().entry(key).or_default().clone()
    }

    /// Removes the series of a pod.
    pub fn forget(&self, pod_uid: &str) {
        self.0.lock().retain(|key, _| key.pod_uid != pod_uid);
    }

    /// Renders the response for `/metrics/probes`.
    pub fn render(&self) -> String {
        let all = Vec::from_iter(self.0.lock().iter().map(|(key, recorder)| (key.clone(), *recorder.0.lock())));
        let mut totals = Vec::new();
        let mut durations = Vec::new();
        for (key, counts) in &all {
            let results = [("successful", counts.successful), ("failed", counts.failed), ("unknown", counts.unknown)];
            for (result, count) in results.into_iter().filter(|(_, count)| *count > 0) {
                totals.push((key.labels(&[("pod_uid", &key.pod_uid), ("result", result)]), count as f64));
            }
            let timed = (counts.successful + counts.unknown) as f64;
            for (bound, count) in BUCKETS.iter().zip(counts.buckets) {
                durations.push(("_bucket", key.labels(&[("le", &bound.to_string())]), count as f64));
            }
            durations.push(("_bucket", key.labels(&[("le", "+Inf")]), timed));
            durations.push(("_sum", key.labels(&[]), counts.total_time.as_secs_f64()));
            durations.push(("_count", key.labels(&[]), timed));
        }
        let mut page = PrometheusTextBuilder::default();
        page.family("prober_probe_duration_seconds", "histogram", "Duration of a probe, in seconds.", durations);
        page.metric("prober_probe_total", COUNTER, "Probes of a container, by result.", totals);
        page.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probes_are_counted_until_their_pod_is_forgotten() {
        let mut pod = core::Pod::default();
        (pod.metadata.name, pod.metadata.namespace) = (Some("p".into()), Some("n".into()));
        pod.metadata.uid = Some("u".into());
        let registry = ProbeMetricsRegistry::default();
        for (result, ms) in [(Some(true), 4), (Some(true), 30), (Some(false), 1000)] {
            registry.recorder(&pod, "c", ProbeKind::Liveness).record(result, Duration::from_millis(ms));
        }
        let page = registry.render();
        for line in [
            r#"_total{container="c",namespace="n",pod="p",pod_uid="u",probe_type="Liveness",result="successful"} 2"#,
            r#"result="failed"} 1"#,
            r#"_bucket{container="c",le="0.025",namespace="n",pod="p",probe_type="Liveness"} 1"#,
            r#"_count{container="c",namespace="n",pod="p",probe_type="Liveness"} 2"#,
        ] {
            assert!(page.contains(line), "{line}\n{page}");
        }
        registry.forget("u");
        assert_eq!(registry.render(), "");
    }
}
