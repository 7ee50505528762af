//! Metric series whose labels name an object that can be deleted, such as a CustomResourceDefinition.
//!
//! The metrics library cannot remove a chosen series. So the series of each object have a recorder of their own, which
//! is dropped after the object. A scrape merges these recorders with that of the process.
//!
//! **Invariant:** no series is in two recorders, because the label values of a series determine its recorder.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use metrics_exporter_prometheus::{PrometheusHandle, PrometheusRecorder};
use parking_lot::Mutex;
use state::Key;

/// The recorders of this process.
pub static OBJECT_METRICS: ObjectMetrics = ObjectMetrics::new();

/// Metric series that are removed with the objects that they describe.
pub struct ObjectMetrics {
    new_recorder: OnceLock<fn() -> PrometheusRecorder>,
    /// The key is the owner's resource, and the name in the labels.
    groups: Mutex<BTreeMap<(String, String), SeriesGroup>>,
    generation: AtomicU64,
}

struct SeriesGroup {
    owner: Key,
    recorder: PrometheusRecorder,
}

impl ObjectMetrics {
    const fn new() -> Self {
        Self { new_recorder: OnceLock::new(), groups: Mutex::new(BTreeMap::new()), generation: AtomicU64::new(0) }
    }

    /// Sets the function that creates a recorder. Until the first call, all series go to the recorder of the process.
    pub fn install(&self, new_recorder: fn() -> PrometheusRecorder) {
        self.new_recorder.get_or_init(|| new_recorder);
    }

    /// Calls `register` under a lock, and keeps the series that it uses for as long as `owner` exists. `name` is the
    /// name in their labels. If several objects of one resource use the same name, the last of them is the owner.
    pub fn with_owner<T>(&self, owner: &Key, name: &str, register: impl FnOnce() -> T) -> T {
        let Some(new_recorder) = self.new_recorder.get() else { return register() };
        let mut groups = self.groups.lock();
        let entry = groups.entry((owner.resource.clone(), name.to_owned()));
        let group = entry.or_insert_with(|| SeriesGroup { owner: owner.clone(), recorder: new_recorder() });
        group.owner.clone_from(owner);
        metrics::with_local_recorder(&group.recorder, register)
    }

    /// Returns a number that changes whenever series are removed. Cached handles must then be registered again.
    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Removes the series of the objects that no longer exist, and drains the samples of the others into buckets.
    pub fn run_upkeep(&self, exists: &dyn Fn(&Key) -> bool) {
        let mut groups = self.groups.lock();
        let before = groups.len();
        groups.retain(|_, group| exists(&group.owner));
        if groups.len() < before {
            self.generation.fetch_add(1, Ordering::Release);
        }
        drop(groups);
        self.handles().iter().for_each(PrometheusHandle::run_upkeep);
    }

    fn handles(&self) -> Vec<PrometheusHandle> {
        self.groups.lock().values().map(|group| group.recorder.handle()).collect()
    }

    /// Renders the series of `process` and of all objects in Prometheus' text format, which requires that the samples
    /// of a metric are adjacent and have one header.
    pub fn render(&self, process: &PrometheusHandle) -> String {
        let mut pages = vec![process.render()];
        pages.extend(self.handles().iter().map(PrometheusHandle::render));

        let mut families: BTreeMap<&str, String> = BTreeMap::new();
        // The library ends each metric with an empty line.
        for text in pages.iter().flat_map(|page| page.split_terminator("\n\n")) {
            let type_line = text.lines().find(|line| line.starts_with("# TYPE ")).unwrap_or_default();
            let family = families.entry(type_line).or_default();
            let needs_header = family.is_empty();
            for line in text.lines().filter(|line| needs_header || !line.starts_with('#')) {
                family.push_str(line);
                family.push('\n');
            }
        }
        families.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use metrics::counter;
    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::*;

    fn new_recorder() -> PrometheusRecorder {
        PrometheusBuilder::new().build_recorder()
    }

    #[test]
    fn series_are_merged_and_end_with_their_owner() {
        let count = |name: &'static str| counter!("calls_total", "name" => name).increment(1);
        let process = new_recorder();
        metrics::with_local_recorder(&process, || count("a"));
        let all = ObjectMetrics::new();
        all.install(new_recorder);
        for (owner, name) in [("deleted", "b"), ("kept", "b"), ("deleted", "c")] {
            all.with_owner(&Key::node(owner), name, || count(name));
        }

        let kept = "# TYPE calls_total counter\ncalls_total{name=\"a\"} 1\ncalls_total{name=\"b\"} 2\n";
        assert_eq!(all.render(&process.handle()), format!("{kept}calls_total{{name=\"c\"}} 1\n"));
        all.run_upkeep(&|owner| owner.name == "kept");
        assert_eq!(all.render(&process.handle()), kept);
    }
}
