//! The process-wide Prometheus recorder behind `/metrics`, and the table of all metrics, from which the help texts and
//! `docs/metrics.md` are generated.
//!
//! **Invariant:** `ALL` lists exactly the metrics that the code records. A test checks this.

use std::sync::OnceLock;
use std::time::Duration;

use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use tokio_util::sync::CancellationToken;

/// Bucket boundaries of all duration histograms, in seconds.
const BUCKETS: &[f64] =
    &[0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0];
/// Bucket boundaries of histograms that record counts, such as batch sizes.
const COUNT_BUCKETS: &[f64] = &[1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0, 4096.0];
/// Interval at which recorded samples are drained into histogram buckets, which frees their memory.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(15);

static RECORDER: OnceLock<Option<PrometheusHandle>> = OnceLock::new();

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MetricType {
    Counter,
    Gauge,
    /// A histogram of durations, in seconds.
    Seconds,
    /// A histogram of counts, such as batch sizes.
    Counts,
}

/// The name, type, labels and help text of one Prometheus metric.
struct MetricDescription {
    name: &'static str,
    kind: MetricType,
    #[cfg_attr(not(test), expect(dead_code, reason = "for the reference page, which a test makes"))]
    labels: &'static str,
    help: &'static str,
}

const fn describe(name: &'static str, kind: MetricType, labels: &'static str, help: &'static str) -> MetricDescription {
    MetricDescription { name, kind, labels, help }
}

use MetricType::{Counter, Counts, Gauge, Seconds};

/// All metrics, in the order of `docs/metrics.md`. A metric that Kubernetes also has uses the same name.
const ALL: &[MetricDescription] = &[
    describe(
        "apiserver_request_total",
        Counter,
        "verb, group, version, resource, subresource, scope, component, dry_run, code",
        "Completed API requests",
    ),
    describe(
        "apiserver_request_duration_seconds",
        Seconds,
        "verb, group, version, resource, subresource, scope, component, dry_run",
        "Time from receiving a request to sending its response headers, excluding watches",
    ),
    describe(
        "apiserver_request_sli_duration_seconds",
        Seconds,
        "verb, group, version, resource, subresource, scope, component",
        "Request latency, under the name that Kubernetes SLO rules use",
    ),
    describe(
        "apiserver_longrunning_requests",
        Gauge,
        "verb, group, version, resource, subresource, scope, component",
        "Watches that are open",
    ),
    describe(
        "apiserver_admission_webhook_request_total",
        Counter,
        "name, type, operation, code, rejected",
        "Completed calls of admission webhooks",
    ),
    describe(
        "apiserver_admission_webhook_admission_duration_seconds",
        Seconds,
        "name, type, operation, rejected",
        "Duration of the calls of admission webhooks",
    ),
    describe(
        "apiserver_admission_webhook_rejection_count",
        Counter,
        "name, type, operation, error_type, rejection_code",
        "Requests that an admission webhook denied, or that failed because it could not be called",
    ),
    describe(
        "apiserver_admission_webhook_fail_open_count",
        Counter,
        "name, type",
        "Requests that were admitted although an admission webhook could not be called",
    ),
    describe(
        "hactl_admission_webhook_skipped_calls_total",
        Counter,
        "name, type",
        "Calls that were not made because an admission webhook was overloaded or unresponsive",
    ),
    describe("hactl_bound", Gauge, "setting", "Configured value of a limit, by setting name"),
    describe("hactl_bound_used", Gauge, "setting", "Current usage of a limit, by setting name"),
    describe(
        "hactl_bound_refused_total",
        Counter,
        "setting",
        "Requests (429) and connections rejected because a limit was reached",
    ),
    describe("hactl_tasks", Gauge, "", "Live async tasks of this process, excluding Raft's"),
    describe("process_resident_memory_bytes", Gauge, "", "Resident memory of this master's process"),
    describe("hactl_store_revision", Gauge, "", "The revision this master has applied"),
    describe("hactl_store_compacted_revision", Gauge, "", "Revision up to which history is compacted"),
    describe("hactl_store_objects", Gauge, "", "Objects in the store"),
    describe("hactl_store_bytes", Gauge, "", "Total size of all current objects"),
    describe("hactl_store_history_bytes", Gauge, "", "Total size of old object versions"),
    describe("hactl_apply_seconds", Seconds, "", "Time to apply the commands of one log entry"),
    describe("hactl_raft_has_leader", Gauge, "", "1 while this master knows a leader"),
    describe(
        "hactl_raft_is_leader",
        Gauge,
        "",
        "1 while this master leads: a quorum has acknowledged it within the lease",
    ),
    describe("hactl_raft_leader_changes_total", Counter, "", "Leader changes seen by this master"),
    describe("hactl_raft_term", Gauge, "", "The term this master is in"),
    describe(
        "hactl_raft_round_trip_seconds",
        Gauge,
        "",
        "The round trip from the leader to its slowest peer, which Raft's timers follow",
    ),
    describe("hactl_raft_applied_index", Gauge, "", "The log entry applied last"),
    describe("hactl_raft_commit_seconds", Seconds, "", "Time from proposing a batch, on the leader, to its outcomes"),
    describe("hactl_raft_batch_commands", Counts, "", "Commands in one log entry"),
    describe("hactl_raft_append_batch_entries", Counts, "", "Log entries written with one sync"),
    describe("hactl_raft_fsync_seconds", Seconds, "", "Time of one sync of the log to disk"),
    describe(
        "hactl_state_comparisons_total",
        Counter,
        "result",
        "Comparisons of this master's state with another's at one revision",
    ),
    describe(
        "hactl_state_quarantined",
        Gauge,
        "",
        "1 while this master is quarantined because its state differs from the majority's",
    ),
    describe("hactl_disk_sync_median_seconds", Gauge, "", "The median of the latest syncs of the log"),
    describe(
        "hactl_disk_used_bytes",
        Gauge,
        "part",
        "Bytes on disk of the log, the state and the snapshots; what the last two share counts as the state's",
    ),
    describe("hactl_disk_free_bytes", Gauge, "", "Free space on the data dir's file system"),
    describe("hactl_disk_full", Gauge, "", "1 while free space is below `disk-reserve` and writes are rejected"),
    describe("hactl_disk_failed", Gauge, "", "1 while the disk has failed and storage is not open again"),
    describe(
        "hactl_certificate_end_seconds",
        Gauge,
        "certificate",
        "Expiry of this master's own certificates (`peer`, `api`), in Unix seconds",
    ),
    describe("hactl_snapshots_total", Counter, "result", "Automatic snapshots attempted by this master"),
    describe(
        "hactl_snapshot_last_saved_seconds",
        Gauge,
        "",
        "Time of the last saved automatic snapshot, in Unix seconds",
    ),
    describe("hactl_cloud_calls_total", Counter, "", "Calls to the cloud provider"),
    describe("hactl_cloud_problems_total", Counter, "cause", "Failed list and change operations of the cloud provider"),
    describe("hactl_cloud_effects_open", Gauge, "", "Cloud resources not yet in their desired state, on the leader"),
    describe("hactl_controller_queue", Gauge, "", "Keys waiting to be reconciled, on the leader"),
    describe("hactl_controller_queue_seconds", Seconds, "controller", "Time a key waited to be reconciled"),
    describe("hactl_controller_plan_seconds", Seconds, "controller", "Duration of one reconcile"),
    describe(
        "hactl_controller_rejected_writes_total",
        Counter,
        "controller",
        "Writes of the control plane that admission rejected",
    ),
    describe(
        "hactl_controller_retries_total",
        Counter,
        "controller",
        "Reconciles whose commands were rejected or failed",
    ),
    describe(
        "hactl_audit_lost_total",
        Counter,
        "",
        "Requests that the audit log does not show, because its disk was full or too slow",
    ),
    describe(
        "hactl_api_stalled_total",
        Counter,
        "",
        "Connections closed because their client stopped reading a response",
    ),
    describe(
        "hactl_api_responses_aborted_total",
        Counter,
        "",
        "Responses aborted because their user had too many unsent bytes",
    ),
    describe(
        "hactl_connections_evicted_total",
        Counter,
        "stage",
        "Connections closed to make room for others: handshaking, anonymous or authenticated",
    ),
    describe(
        "hactl_audit_suppressed_total",
        Counter,
        "",
        "Failed anonymous requests left out of the audit log by its rate limit",
    ),
    describe(
        "hactl_panics_total",
        Counter,
        "component",
        "Panics that failed one item, such as a reconcile, a request or a pod worker; the log names the item",
    ),
    describe("hactl_scheduler_pass_seconds", Seconds, "", "Time to schedule up to 1,000 pending pods"),
    describe("hactl_scheduler_bindings_total", Counter, "", "Pods placed on a node"),
    describe("hactl_scheduler_unschedulable_pods", Gauge, "", "Pods that fit on no node"),
    describe(
        "hactl_node_events_dropped_total",
        Counter,
        "",
        "Events of nodes that were dropped because the master was busy or the node exceeded its rate",
    ),
    describe("hactl_kubelet_pods", Gauge, "", "Pods this node runs"),
    describe("hactl_kubelet_containers_started_total", Counter, "", "Containers started"),
    describe("hactl_kubelet_image_pulls_total", Counter, "outcome", "Image pulls, by outcome"),
    describe(
        "hactl_kubelet_streams",
        Gauge,
        "",
        "Open log, exec and port-forward streams on this node, including this request",
    ),
    describe("hactl_kubelet_probe_failures_total", Counter, "kind", "Probes that failed"),
    describe("hactl_proxy_sync_seconds", Seconds, "", "Time to apply a change to the nftables table"),
    describe(
        "hactl_proxy_repairs_total",
        Counter,
        "",
        "Rewrites of the nftables table after another program changed it",
    ),
    describe(
        "hactl_proxy_floating_addresses",
        Gauge,
        "",
        "Addresses of LoadBalancers that this node holds; traffic is in network.md",
    ),
    describe("hactl_node_check_failures_total", Counter, "check", "Failed attempts of this node's health checks"),
    describe("hactl_node_clock_offset_seconds", Gauge, "", "How far this node's clock is ahead of the masters' clocks"),
    describe("hactl_dns_queries_total", Counter, "", "Queries to this node's DNS server"),
    describe("hactl_dns_upstream_failures_total", Counter, "", "DNS queries to which no upstream server responded"),
];

/// Installs the process-wide Prometheus recorder once and returns its handle, or `None` if another recorder is already
/// installed.
pub fn install() -> Option<PrometheusHandle> {
    RECORDER
        .get_or_init(|| {
            let mut builder = PrometheusBuilder::new().set_buckets(BUCKETS).ok()?;
            for metric in ALL.iter().filter(|metric| metric.kind == Counts) {
                builder = builder.set_buckets_for_metric(Matcher::Full(metric.name.into()), COUNT_BUCKETS).ok()?;
            }
            let recorder = builder.build_recorder();
            let handle = recorder.handle();
            metrics::set_global_recorder(recorder).ok()?;
            for metric in ALL {
                match metric.kind {
                    Counter => metrics::describe_counter!(metric.name, metric.help),
                    Gauge => metrics::describe_gauge!(metric.name, metric.help),
                    Seconds | Counts => metrics::describe_histogram!(metric.name, metric.help),
                }
            }
            Some(handle)
        })
        .clone()
}

/// Renders this process's metrics in the Prometheus text format, installing the recorder if necessary.
pub fn render() -> String {
    install().map(|handle| handle.render()).unwrap_or_default()
}

/// Periodically drains recorded samples into histogram buckets, until `shutdown`.
pub async fn run_upkeep(handle: PrometheusHandle, shutdown: CancellationToken) {
    let mut every = tokio::time::interval(UPKEEP_INTERVAL);
    loop {
        tokio::select! {
            () = shutdown.cancelled() => return,
            _ = every.tick() => handle.run_upkeep(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::*;

    /// Renders the contents of `docs/metrics.md`.
    fn page() -> String {
        let mut page = String::from(
            "# Metrics\n\n\
             Made from the table in `src/master/server/metrics.rs`; change it there and run \
             `HACTL_UPDATE=1 cargo test -p master metrics`.\n\n\
             Every master serves `GET /metrics` in Prometheus' text format, to administrators (`kubectl get --raw /metrics`),\n\
             and proxies each node's own metrics: `/api/v1/nodes/<name>/proxy/metrics`, and there also `/metrics/cadvisor`,\n\
             `/metrics/resource` and `/stats/summary` of its containers.\n\
             Times are in seconds, sizes in bytes. A metric without samples is omitted. The limits are the settings in\n\
             [settings.md](settings.md).\n\n\
             | Metric | Type | Labels | Meaning |\n|---|---|---|---|\n",
        );
        for metric in ALL {
            let kind = match metric.kind {
                Counter => "counter",
                Gauge => "gauge",
                Seconds | Counts => "histogram",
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
        let path = root.join("docs/metrics.md");
        if std::env::var_os("HACTL_UPDATE").is_some() {
            std::fs::write(&path, page()).expect("write the page");
        }
        let current = std::fs::read_to_string(&path).unwrap_or_default();
        assert!(current == page(), "docs/metrics.md is out of date; run HACTL_UPDATE=1 cargo test -p master metrics");
    }

    #[test]
    fn the_table_lists_exactly_the_recorded_metrics() {
        let mut found = BTreeSet::new();
        collect_recorded_metrics(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."), &mut found);
        let kind = |kind| match kind {
            Counter => "counter",
            Gauge => "gauge",
            Seconds | Counts => "histogram",
        };
        let table: BTreeSet<_> = ALL.iter().map(|metric| (metric.name.to_owned(), kind(metric.kind))).collect();
        assert_eq!(table.len(), ALL.len(), "each once");
        let missing: Vec<_> = found.difference(&table).collect();
        assert!(missing.is_empty(), "add to the table ALL in src/master/server/metrics.rs: {missing:?}");
        let unused: Vec<_> = table.difference(&found).collect();
        assert!(unused.is_empty(), "nothing records these, remove them from the table ALL: {unused:?}");
    }
}
