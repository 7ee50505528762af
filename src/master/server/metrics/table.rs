//! The table of the metrics in the process-wide recorder.

/// The Prometheus type of a metric and, for a histogram, the range of its buckets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricType {
    /// A number that only rises.
    Counter,
    /// A number that rises and falls.
    Gauge,
    /// A histogram of durations, in seconds.
    Seconds,
    /// A histogram of durations of up to an hour, in seconds.
    LongSeconds,
    /// A histogram of the remaining lifetimes of certificates, in seconds.
    Lifetimes,
    /// A histogram of counts, such as batch sizes.
    Counts,
}

/// The name, type, labels and help text of one Prometheus metric.
pub struct MetricDescription {
    /// The name of the metric.
    pub name: &'static str,
    /// The type of the metric.
    pub kind: MetricType,
    /// The names of the labels, separated by commas.
    #[cfg_attr(not(test), expect(dead_code, reason = "for the reference page, which a test makes"))]
    pub labels: &'static str,
    /// The help text.
    pub help: &'static str,
}

const fn describe(name: &'static str, kind: MetricType, labels: &'static str, help: &'static str) -> MetricDescription {
    MetricDescription { name, kind, labels, help }
}

use MetricType::{Counter, Counts, Gauge, Lifetimes, LongSeconds, Seconds};

/// All metrics, in the order of `docs/reference/metrics.md`. A metric that Kubernetes also has uses the same name.
pub const ALL: &[MetricDescription] = &[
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
        "apiserver_current_inflight_requests",
        Gauge,
        "request_kind",
        "Requests that wait for their response's headers",
    ),
    describe(
        "apiserver_request_terminations_total",
        Counter,
        "verb, group, version, resource, subresource, scope, component, code",
        "Requests that were rejected by a limit (429) or timed out (504)",
    ),
    describe(
        "apiserver_client_certificate_expiration_seconds",
        Lifetimes,
        "",
        "Remaining lifetime of the client certificate of each request",
    ),
    describe(
        "aggregator_unavailable_apiservice_total",
        Counter,
        "name, reason",
        "Times that an APIService became unavailable, on the leader",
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
        "Calls that were not made because an admission webhook had too many calls in progress",
    ),
    describe("workqueue_adds_total", Counter, "name", "Keys that were queued for a controller, on the leader"),
    describe("workqueue_depth", Gauge, "name", "Keys that wait for a controller"),
    describe("workqueue_queue_duration_seconds", Seconds, "name", "Time that a key waited for its controller"),
    describe("workqueue_work_duration_seconds", Seconds, "name", "Duration of one reconcile"),
    describe("workqueue_retries_total", Counter, "name", "Reconciles that are repeated after a failure"),
    describe(
        "scheduler_schedule_attempts_total",
        Counter,
        "profile, result",
        "Attempts to schedule a pod, on the leader",
    ),
    describe(
        "scheduler_scheduling_attempt_duration_seconds",
        Seconds,
        "profile, result",
        "Time from the start of a pod's scheduling pass until the pass's writes are stored",
    ),
    describe(
        "scheduler_scheduling_algorithm_duration_seconds",
        Seconds,
        "",
        "Time to choose a pod's node, as the average of its scheduling pass",
    ),
    describe(
        "scheduler_pod_scheduling_sli_duration_seconds",
        LongSeconds,
        "",
        "Time from a pod's creation to its binding; up to 1 s too low for a pod that had to wait",
    ),
    describe("scheduler_pending_pods", Gauge, "queue", "Pods that fit on no node (`unschedulable`)"),
    describe("kubelet_running_pods", Gauge, "", "Pods with a running sandbox"),
    describe("kubelet_running_containers", Gauge, "container_state", "Containers, without sandboxes"),
    describe("kubelet_started_pods_total", Counter, "", "Attempts to start a pod's sandbox"),
    describe("kubelet_started_pods_errors_total", Counter, "", "Failed attempts to start a pod's sandbox"),
    describe(
        "kubelet_pod_start_duration_seconds",
        LongSeconds,
        "",
        "Time from a pod's arrival on the node to the phase `Running`",
    ),
    describe("kubelet_pod_worker_duration_seconds", Seconds, "operation_type", "Duration of one sync of a pod"),
    describe("kubelet_pleg_relist_duration_seconds", Seconds, "", "Duration of the periodic listing of all containers"),
    describe(
        "kubelet_pleg_relist_interval_seconds",
        Seconds,
        "",
        "Time between these listings: 5 s, because the runtime's events report changes",
    ),
    describe("kubelet_runtime_operations_total", Counter, "operation_type", "Calls to the container runtime"),
    describe(
        "kubelet_runtime_operations_errors_total",
        Counter,
        "operation_type",
        "Calls to the container runtime that failed or were given up",
    ),
    describe(
        "kubelet_runtime_operations_duration_seconds",
        Seconds,
        "operation_type",
        "Duration of calls to the container runtime",
    ),
    describe("kubelet_evictions", Counter, "eviction_signal", "Pods that the node has evicted"),
    describe(
        "kubelet_certificate_manager_client_expiration_renew_errors",
        Counter,
        "",
        "Failed attempts to renew the node's certificate",
    ),
    describe(
        "storage_operation_duration_seconds",
        Seconds,
        "volume_plugin, operation_name, status, migrated",
        "Duration of staging (`mount_device`), publishing and unpublishing a volume",
    ),
    describe(
        "csi_operations_seconds",
        Seconds,
        "driver_name, method_name, grpc_status_code, migrated",
        "Duration of the node's calls to CSI drivers",
    ),
    describe(
        "rest_client_requests_total",
        Counter,
        "code, method, host",
        "The kubelet's requests for tokens and reviews; its other traffic uses its session",
    ),
    describe("rest_client_request_duration_seconds", Seconds, "verb, host", "Duration of these requests"),
    describe("hactl_bound", Gauge, "setting", "Value of a configured or fixed limit, by name"),
    describe("hactl_bound_used", Gauge, "setting", "Current usage of a limit, by name"),
    describe(
        "hactl_bound_refused_total",
        Counter,
        "setting",
        "Requests (429) and connections rejected because a limit was reached",
    ),
    describe("hactl_tasks", Gauge, "", "Live async tasks of this process, excluding Raft's"),
    describe("hactl_store_revision", Gauge, "", "The revision this master has applied"),
    describe("hactl_store_compacted_revision", Gauge, "", "Revision up to which history is compacted"),
    describe("hactl_store_objects", Gauge, "", "Objects in the store"),
    describe("hactl_store_quarantined_objects", Gauge, "", "Objects that are not processed because they crashed hactl"),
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
    describe("hactl_raft_voters", Gauge, "", "Masters that vote"),
    describe(
        "hactl_raft_voters_reachable",
        Gauge,
        "",
        "Voters that responded to the leader within 5 s, including itself; 0 on other masters",
    ),
    describe(
        "hactl_raft_max_lag_entries",
        Gauge,
        "",
        "Log entries that the slowest reachable member lacks, on the leader; 0 on other masters",
    ),
    describe(
        "hactl_nodes",
        Gauge,
        "ready",
        "Nodes by their Ready condition (`true`, `false`, `unknown`), on the leader; 0 on other masters",
    ),
    describe(
        "hactl_status_problems",
        Gauge,
        "code, severity",
        "Problems and consequences in `hactl cluster status`, listed or not, on the leader; otherwise 0 or absent",
    ),
    describe(
        "hactl_health_conditions",
        Gauge,
        "role, reason",
        "Health conditions that this machine's `master` or `node` has raised",
    ),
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
        "Expiry of this master's certificates (`peer`, `api`) and of the first CA to expire (`ca`), in Unix seconds",
    ),
    describe(
        "hactl_site_certificate_end_seconds",
        Gauge,
        "",
        "On the leader: the earliest expiry of a certificate of an Ingress or Gateway, in Unix seconds; otherwise 0",
    ),
    describe("hactl_snapshots_total", Counter, "result", "Automatic snapshots attempted by this master"),
    describe(
        "hactl_snapshot_last_saved_seconds",
        Gauge,
        "",
        "Time of the cluster's last automatic snapshot, in Unix seconds; 0 before the first",
    ),
    describe("hactl_snapshot_interval_seconds", Gauge, "", "The setting `snapshot-interval`; absent if it is `off`"),
    describe("hactl_manifest_files_failing", Gauge, "", "Files in this master's `manifests-dir` that it cannot apply"),
    describe(
        "hactl_upgrade_state",
        Gauge,
        "",
        "State of `cluster upgrade`: 0 none or succeeded, 1 running, 2 rolling back, 3 rolled back, 4 failed",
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
        "hactl_log_lines_dropped_total",
        Counter,
        "",
        "Log lines dropped because the journal or log file did not accept them in time",
    ),
    describe(
        "hactl_panics_total",
        Counter,
        "component",
        "Panics that failed one item, such as a reconcile, a request or a pod worker; the log names the item",
    ),
    describe(
        "hactl_task_failures_total",
        Counter,
        "task",
        "Background tasks that panicked, failed or returned unexpectedly",
    ),
    describe("hactl_scheduler_pass_seconds", Seconds, "", "Time to schedule up to 1,000 pending pods"),
    describe("hactl_scheduler_bindings_total", Counter, "", "Pods placed on a node"),
    describe("hactl_scheduler_unschedulable_pods", Gauge, "", "Pods that fit on no node"),
    describe(
        "hactl_node_connects_total",
        Counter,
        "stream, sync",
        "Starts of a node's `session` or network `feed`, with a `full` sync or `resumed`",
    ),
    describe(
        "hactl_node_redirects_total",
        Counter,
        "stream",
        "Requests to a node to move its `session` or network `feed` to a master with fewer nodes",
    ),
    describe(
        "hactl_node_events_dropped_total",
        Counter,
        "",
        "Events of nodes that were dropped because the master was busy or the node exceeded its rate",
    ),
    describe(
        "hactl_node_heartbeat_wait_seconds",
        Seconds,
        "stage",
        "Time that node heartbeats wait: between kubelet and master (`session`), for a thread of the master \
         (`runtime`), to reach the leader (`relay`), for the leader's check (`check`)",
    ),
    describe(
        "hactl_node_work_wait_seconds",
        Seconds,
        "work",
        "Time that work gives way to heartbeats: a node's `write` or `assignment`, or a new `pod` under overload",
    ),
    describe(
        "hactl_node_overload_delay_seconds",
        Gauge,
        "",
        "The delay of heartbeats by which new pods are paced; 0 without overload",
    ),
    describe(
        "hactl_node_verdicts_postponed",
        Gauge,
        "",
        "Silent nodes that the leader has not marked Unknown, because masters were stalled or overloaded",
    ),
    describe("hactl_kubelet_pods", Gauge, "", "Pods this node runs"),
    describe("hactl_kubelet_containers_started_total", Counter, "", "Containers started"),
    describe(
        "hactl_kubelet_log_gaps_total",
        Counter,
        "",
        "Times that Docker deleted log lines before they were copied",
    ),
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
    describe("hactl_proxy_unreachable_nodes", Gauge, "", "Nodes that this node routes around"),
    describe(
        "hactl_proxy_route_changes_total",
        Counter,
        "",
        "Times that this node began or ceased to route around a node",
    ),
    describe("hactl_proxy_floating_addresses", Gauge, "", "Addresses of LoadBalancers that this node holds"),
    describe("hactl_node_check_failures_total", Counter, "check", "Failed attempts of this node's health checks"),
    describe("hactl_node_clock_offset_seconds", Gauge, "", "How far this node's clock is ahead of the masters' clocks"),
    describe("hactl_dns_queries_total", Counter, "", "Queries to this node's DNS server"),
    describe("hactl_dns_upstream_failures_total", Counter, "", "DNS queries to which no upstream server responded"),
];
