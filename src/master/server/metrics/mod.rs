//! The process-wide Prometheus recorder behind `/metrics`, and the table of its metrics, from which the help texts and
//! the last part of `docs/reference/metrics.md` are generated.
//!
//! **Invariant:** `ALL` lists exactly the metrics that the code records. A test checks this.

mod table;

use std::sync::OnceLock;
use std::time::Duration;

use apiserver::OBJECT_METRICS;
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle, PrometheusRecorder};
use replica::Replica;
use tokio_util::sync::CancellationToken;

use self::table::ALL;
use self::table::MetricType::{Counter, Counts, Gauge, Lifetimes, LongSeconds, Seconds};

/// Bucket boundaries of all duration histograms, in seconds.
const BUCKETS: &[f64] =
    &[0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0];
/// Bucket boundaries of histograms that record counts, such as batch sizes.
const COUNT_BUCKETS: &[f64] = &[1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0, 4096.0];
/// Bucket boundaries of long durations, in seconds, as in `kubelet_pod_start_duration_seconds`.
const LONG_BUCKETS: &[f64] =
    &[0.01, 0.05, 0.1, 0.5, 1.0, 2.0, 3.0, 5.0, 10.0, 20.0, 30.0, 45.0, 60.0, 120.0, 300.0, 600.0, 1800.0, 3600.0];
/// Bucket boundaries of the remaining lifetimes of certificates, in seconds, as in Kubernetes: up to 360 days.
const LIFETIME_BUCKETS: &[f64] =
    &[0.0, 1800.0, 3600.0, 7200.0, 21.6e3, 43.2e3, 86.4e3, 172.8e3, 345.6e3, 604.8e3, 2592e3, 7776e3, 15552e3, 31104e3];
/// Interval at which recorded samples are drained into histogram buckets, which frees their memory.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(15);
/// The prefixes of the metrics that can have series in [`OBJECT_METRICS`].
const OBJECT_PREFIXES: &[&str] = &["aggregator_", "apiserver_", "hactl_admission_"];

static RECORDER: OnceLock<Option<PrometheusHandle>> = OnceLock::new();

/// Installs the process-wide Prometheus recorder once and returns its handle, or `None` if another recorder is already
/// installed.
pub fn install() -> Option<PrometheusHandle> {
    RECORDER
        .get_or_init(|| {
            let recorder = new_recorder(|_| true);
            let handle = recorder.handle();
            metrics::set_global_recorder(recorder).ok()?;
            OBJECT_METRICS
                .install(|| new_recorder(|name| OBJECT_PREFIXES.iter().any(|prefix| name.starts_with(prefix))));
            Some(handle)
        })
        .clone()
}

/// Creates a recorder with the buckets and help texts of the metrics whose names `includes` accepts.
fn new_recorder(includes: fn(&str) -> bool) -> PrometheusRecorder {
    let included = || ALL.iter().filter(move |metric| includes(metric.name));
    let mut builder = PrometheusBuilder::new().set_buckets(BUCKETS).expect("the buckets are not empty");
    for metric in included() {
        let buckets = match metric.kind {
            Counts => COUNT_BUCKETS,
            LongSeconds => LONG_BUCKETS,
            Lifetimes => LIFETIME_BUCKETS,
            Counter | Gauge | Seconds => continue,
        };
        let matcher = Matcher::Full(metric.name.into());
        builder = builder.set_buckets_for_metric(matcher, buckets).expect("the buckets are not empty");
    }
    let recorder = builder.build_recorder();
    for metric in included() {
        metrics::with_local_recorder(&recorder, || match metric.kind {
            Counter => metrics::describe_counter!(metric.name, metric.help),
            Gauge => metrics::describe_gauge!(metric.name, metric.help),
            Seconds | LongSeconds | Lifetimes | Counts => metrics::describe_histogram!(metric.name, metric.help),
        });
    }
    recorder
}

/// Renders this process's metrics in the Prometheus text format, installing the recorder if necessary.
pub fn render() -> String {
    install().map(|handle| OBJECT_METRICS.render(&handle)).unwrap_or_default()
}

/// Renders the metrics of this process that a kubelet serves. Blocks.
pub fn render_node_metrics() -> String {
    apiserver::kubelet_metrics(&install().map(|handle| handle.render()).unwrap_or_default())
}

/// Periodically drains recorded samples into histogram buckets, until `shutdown`.
pub async fn run_upkeep(handle: PrometheusHandle, shutdown: CancellationToken) {
    let mut every = tokio::time::interval(UPKEEP_INTERVAL);
    loop {
        tokio::select! {
            () = shutdown.cancelled() => return,
            _ = every.tick() => {
                let handle = handle.clone();
                base::task::blocking(move || handle.run_upkeep()).await;
            }
        }
    }
}

/// Periodically removes the series of deleted objects and drains the samples of the others, until it is dropped.
pub async fn run_object_upkeep(replica: Replica) {
    loop {
        tokio::time::sleep(UPKEEP_INTERVAL).await;
        let replica = replica.clone();
        // A state that was read earlier could lack an object whose series have just been registered.
        base::task::blocking(move || OBJECT_METRICS.run_upkeep(&|key| replica.local_state().get(key).is_some())).await;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::*;

    /// The head of the table that ends `docs/reference/metrics.md`. The text before it is written by hand.
    const TABLE_HEAD: &str = "| Metric | Type | Labels | Meaning |\n|---|---|---|---|\n";

    /// Renders `docs/reference/metrics.md` with the current table.
    fn page(current: &str) -> String {
        let mut page = format!("{}{TABLE_HEAD}", current.split(TABLE_HEAD).next().unwrap_or_default());
        for metric in ALL {
            let kind = match metric.kind {
                Counter => "counter",
                Gauge => "gauge",
                Seconds | LongSeconds | Lifetimes | Counts => "histogram",
            };
            page.push_str(&format!("| `{}` | {kind} | {} | {} |\n", metric.name, metric.labels, metric.help));
        }
        page
    }

    /// Collects the name and type of every metric that the source files under a directory record.
    fn collect_recorded_metrics(directory: &Path, found: &mut BTreeSet<(String, &'static str)>) {
        for path in std::fs::read_dir(directory).expect("a folder").flatten().map(|entry| entry.path()) {
            if path.is_dir() {
                collect_recorded_metrics(&path, found);
                continue;
            }
            if path.extension().is_none_or(|kind| kind != "rs") {
                continue;
            }
            let text = std::fs::read_to_string(&path).expect("a source");
            for (call, kind) in [("counter!(", "counter"), ("gauge!(", "gauge"), ("histogram!(", "histogram")] {
                let calls = text.match_indices(call).filter(|(at, _)| text[..*at].ends_with("metrics::"));
                let names = calls.filter_map(|(at, _)| text[at + call.len()..].trim_start().strip_prefix('"'));
                found.extend(names.filter_map(|rest| Some((rest.split_once('"')?.0.to_owned(), kind))));
            }
        }
    }

    #[test]
    fn the_metrics_page_is_current() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let path = root.join("docs/reference/metrics.md");
        let expected = page(&std::fs::read_to_string(&path).expect("the page"));
        if std::env::var_os("HACTL_UPDATE").is_some() {
            std::fs::write(&path, &expected).expect("write the page");
        }
        let current = std::fs::read_to_string(&path).unwrap_or_default();
        assert!(
            current == expected,
            "docs/reference/metrics.md is out of date; run HACTL_UPDATE=1 cargo test -p master metrics"
        );
    }

    #[test]
    fn the_table_lists_exactly_the_recorded_metrics() {
        let mut found = BTreeSet::new();
        collect_recorded_metrics(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."), &mut found);
        let kind = |kind| match kind {
            Counter => "counter",
            Gauge => "gauge",
            Seconds | LongSeconds | Lifetimes | Counts => "histogram",
        };
        let table: BTreeSet<_> = ALL.iter().map(|metric| (metric.name.to_owned(), kind(metric.kind))).collect();
        assert_eq!(table.len(), ALL.len(), "each once");
        let missing: Vec<_> = found.difference(&table).collect();
        assert!(missing.is_empty(), "add to the table ALL in src/master/server/metrics/table.rs: {missing:?}");
        let unused: Vec<_> = table.difference(&found).collect();
        assert!(unused.is_empty(), "nothing records these, remove them from the table ALL: {unused:?}");
    }
}
