//! The Table row of a pod, matching the output of `kubectl get pods` in Kubernetes.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde_json::Value;

use super::spec::lifecycle;
use super::{condition, is_lost};
use crate::kinds::{TableColumn, table};
use crate::meta;

pub(super) static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column("Ready", "string", 0, "The aggregate readiness state of this pod for accepting traffic."),
    table::column("Status", "string", 0, "The aggregate status of the containers in this pod."),
    table::column(
        "Restarts",
        "string",
        0,
        "The number of times the containers in this pod have been restarted and when the last container in this pod has restarted.",
    ),
    table::AGE,
    table::column(
        "IP",
        "string",
        1,
        "podIP address allocated to the pod. Routable at least within the cluster. Empty if not yet allocated.",
    ),
    table::column("Node", "string", 1, "NodeName is a request to schedule this pod onto a specific node."),
    table::column(
        "Nominated Node",
        "string",
        1,
        "nominatedNodeName is set only when this pod preempts other pods on the node, but it cannot be scheduled right away as preemption victims receive their graceful termination periods.",
    ),
    table::column(
        "Readiness Gates",
        "string",
        1,
        "If specified, all readiness gates will be evaluated for pod readiness.",
    ),
];

/// A summary of a pod's container statuses for the Ready, Status and Restarts cells.
#[derive(Default)]
struct PodStatusSummary {
    reason: String,
    restarts: ContainerRestartSummary,
    ready: usize,
    running: bool,
    /// Termination reason of a container that exited with a non-zero code, if any.
    failure: String,
}

/// The total restart count of a set of containers, and the time of the most recent restart.
#[derive(Clone, Copy, Default)]
struct ContainerRestartSummary {
    count: i64,
    last: Option<Timestamp>,
}

impl ContainerRestartSummary {
    fn add(&mut self, status: &Value) {
        self.count = self.count.saturating_add(meta::int(status, &["restartCount"]).unwrap_or(0));
        self.last = self.last.max(meta::time(status, &["lastState", "terminated", "finishedAt"]));
    }
}

/// Returns the names of the pod's sidecars, which are init containers with `restartPolicy: Always`.
fn sidecars(pod: &Value) -> BTreeSet<&str> {
    let all = meta::list(pod, &["spec", "initContainers"]).iter();
    all.filter(|one| lifecycle::is_sidecar(one)).map(|one| meta::text(one, &["name"])).collect()
}

pub(super) fn row(pod: &Value, now: Timestamp) -> Vec<Value> {
    let summary = summarize(pod);
    let restarts = match summary.restarts {
        ContainerRestartSummary { count, last: Some(last) } if count > 0 => {
            format!("{count} ({} ago)", table::human_duration(now.duration_since(last).as_secs()))
        }
        ContainerRestartSummary { count, .. } => count.to_string(),
    };
    let text = |path: &[&str]| table::or_none(meta::text(pod, path).to_owned());
    let gates = meta::list(pod, &["spec", "readinessGates"]);
    let true_conditions =
        meta::list(pod, &["status", "conditions"]).iter().filter(|condition| condition["status"] == "True");
    let true_conditions: BTreeSet<&str> = true_conditions.map(|condition| meta::text(condition, &["type"])).collect();
    let passed = gates.iter().filter(|gate| true_conditions.contains(meta::text(gate, &["conditionType"]))).count();
    let ip = match meta::list(pod, &["status", "podIPs"]).first() {
        Some(ip) => table::or_none(meta::text(ip, &["ip"]).to_owned()),
        None => text(&["status", "podIP"]),
    };
    vec![
        table::name(pod),
        format!("{}/{}", summary.ready, meta::list(pod, &["spec", "containers"]).len() + sidecars(pod).len()).into(),
        summary.reason.into(),
        restarts.into(),
        table::age(pod, now),
        ip,
        text(&["spec", "nodeName"]),
        text(&["status", "nominatedNodeName"]),
        if gates.is_empty() { "<none>".into() } else { format!("{passed}/{}", gates.len()).into() },
    ]
}

fn is_true(pod: &Value, kind: &str) -> bool {
    condition(pod, kind).is_some_and(|condition| meta::text(condition, &["status"]) == "True")
}

fn summarize(pod: &Value) -> PodStatusSummary {
    let phase = meta::text(pod, &["status", "phase"]);
    let status_reason = meta::text(pod, &["status", "reason"]);
    let mut summary = PodStatusSummary {
        reason: if status_reason.is_empty() { phase } else { status_reason }.to_owned(),
        ..PodStatusSummary::default()
    };
    let gated = |scheduled: &Value| meta::text(scheduled, &["reason"]) == "SchedulingGated";
    if condition(pod, "PodScheduled").is_some_and(gated) {
        summary.reason = "SchedulingGated".to_owned();
    }
    let (initializing, sidecar_restarts) = summary.add_init(pod);
    if !initializing || is_true(pod, "Initialized") {
        summary.restarts = sidecar_restarts;
        for status in meta::list(pod, &["status", "containerStatuses"]).iter().rev() {
            summary.add(status);
        }
        if summary.reason == "Completed" {
            summary.reason = match (summary.running, summary.failure.as_str()) {
                (true, _) if is_true(pod, "Ready") => "Running",
                (_, failure) if !failure.is_empty() => failure,
                (true, _) => "NotReady",
                (false, _) => "Completed",
            }
            .to_owned();
        }
    }
    if meta::is_deleting(pod) {
        if status_reason == "NodeLost" {
            summary.reason = "Unknown".to_owned();
        } else if !matches!(phase, "Succeeded" | "Failed") {
            summary.reason = "Terminating".to_owned();
        }
    } else if is_lost(pod) && !matches!(phase, "Succeeded" | "Failed") {
        summary.reason = "NodeLost".to_owned();
    }
    summary
}

impl PodStatusSummary {
    fn add(&mut self, status: &Value) {
        self.restarts.add(status);
        let waiting = meta::text(status, &["state", "waiting", "reason"]);
        if !waiting.is_empty() {
            self.reason = waiting.to_owned();
        } else if let Some(terminated) = meta::at(status, &["state", "terminated"]) {
            self.reason = termination_reason(terminated);
            if meta::int(terminated, &["exitCode"]).unwrap_or(0) != 0 {
                self.failure.clone_from(&self.reason);
            }
        } else if meta::flag(status, &["ready"]) && meta::at(status, &["state", "running"]).is_some() {
            self.running = true;
            self.ready += 1;
        }
    }

    /// Adds the init container statuses. Returns whether the pod is still initializing, and the restarts of its
    /// sidecars.
    fn add_init(&mut self, pod: &Value) -> (bool, ContainerRestartSummary) {
        let total = meta::list(pod, &["spec", "initContainers"]).len();
        let sidecars = sidecars(pod);
        let mut sidecar_restarts = ContainerRestartSummary::default();
        for (i, status) in meta::list(pod, &["status", "initContainerStatuses"]).iter().enumerate() {
            self.restarts.add(status);
            let is_sidecar = sidecars.contains(meta::text(status, &["name"]));
            if is_sidecar {
                sidecar_restarts.add(status);
            }
            let waiting = meta::text(status, &["state", "waiting", "reason"]);
            match meta::at(status, &["state", "terminated"]) {
                Some(terminated) if meta::int(terminated, &["exitCode"]).unwrap_or(0) == 0 => continue,
                _ if is_sidecar && meta::flag(status, &["started"]) => {
                    self.ready += usize::from(meta::flag(status, &["ready"]));
                    continue;
                }
                Some(terminated) => self.reason = format!("Init:{}", termination_reason(terminated)),
                None if !waiting.is_empty() && waiting != "PodInitializing" => self.reason = format!("Init:{waiting}"),
                None => self.reason = format!("Init:{i}/{total}"),
            }
            return (true, sidecar_restarts);
        }
        (false, sidecar_restarts)
    }
}

/// Returns a terminated container's reason or, if it has none, its signal or exit code.
fn termination_reason(terminated: &Value) -> String {
    let reason = meta::text(terminated, &["reason"]);
    match meta::int(terminated, &["signal"]).unwrap_or(0) {
        _ if !reason.is_empty() => reason.to_owned(),
        0 => format!("ExitCode:{}", meta::int(terminated, &["exitCode"]).unwrap_or(0)),
        signal => format!("Signal:{signal}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn statuses_and_restarts() {
        let now: Timestamp = "2026-01-01T00:10:00Z".parse().expect("time");
        let status = |state: Value, ready: bool, restarts: u32, last: Value| json!({"state": state, "ready": ready, "restartCount": restarts, "lastState": last});
        let running = || status(json!({"running": {}}), true, 0, json!({}));
        let ended = json!({"terminated": {"finishedAt": "2026-01-01T00:05:00Z"}});
        let cases = [
            (json!({"status": {"phase": "Pending"}}), "0/1", "Pending", "0"),
            (json!({"status": {"phase": "Running", "containerStatuses": [running()]}}), "1/1", "Running", "0"),
            (
                json!({"status": {"phase": "Pending", "containerStatuses": [status(json!({"waiting": {"reason": "ContainerCreating"}}), false, 0, json!({}))]}}),
                "0/1",
                "ContainerCreating",
                "0",
            ),
            (
                json!({"status": {"phase": "Running", "containerStatuses": [status(json!({"waiting": {"reason": "CrashLoopBackOff"}}), false, 3, ended.clone())]}}),
                "0/1",
                "CrashLoopBackOff",
                "3 (5m ago)",
            ),
            (
                json!({"status": {"phase": "Failed", "containerStatuses": [status(json!({"terminated": {"exitCode": 3}}), false, 0, json!({}))]}}),
                "0/1",
                "ExitCode:3",
                "0",
            ),
            (
                json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}, "status": {"phase": "Running", "containerStatuses": [running()]}}),
                "1/1",
                "Terminating",
                "0",
            ),
            (
                json!({"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}],
                    "containerStatuses": [status(json!({"terminated": {"reason": "Completed"}}), false, 0, json!({})), running()]}}),
                "1/1",
                "Running",
                "0",
            ),
            (
                json!({"status": {"phase": "Failed", "containerStatuses": [
                    status(json!({"terminated": {"reason": "Completed"}}), false, 0, json!({})),
                    status(json!({"terminated": {"reason": "Error", "exitCode": 1}}), false, 0, json!({}))]}}),
                "0/1",
                "Error",
                "0",
            ),
            (
                json!({"status": {"phase": "Pending", "initContainerStatuses": [{"state": {"running": {}}}]}}),
                "0/1",
                "Init:0/0",
                "0",
            ),
            (
                json!({"spec": {"initContainers": [{"name": "first"}, {"name": "side", "restartPolicy": "Always"}]},
                    "status": {"phase": "Running", "containerStatuses": [running()], "initContainerStatuses": [
                    {"name": "first", "restartCount": 2, "state": {"terminated": {"exitCode": 0}}},
                    {"name": "side", "restartCount": 1, "started": true, "ready": true, "state": {"running": {}}}]}}),
                "2/2",
                "Running",
                "1",
            ),
        ];
        for (mut pod, ready, reason, restarts) in cases {
            meta::set(&mut pod, &["metadata", "name"], "p".into());
            meta::set(&mut pod, &["spec", "containers"], json!([{"name": "c"}]));
            let cells = row(&pod, now);
            assert_eq!(cells[1..4], [json!(ready), json!(reason), json!(restarts)], "{pod}");
            assert_eq!(cells.len(), COLUMNS.len());
        }
    }
}
