//! The printed row of a pod, cell by cell as `kubectl get pods` of Kubernetes shows it.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde_json::Value;

use super::{condition, lifecycle};
use crate::kinds::{Column, printed};
use crate::meta;

pub(super) static COLUMNS: &[Column] = &[
    printed::NAME,
    printed::column("Ready", "string", 0, "The aggregate readiness state of this pod for accepting traffic."),
    printed::column("Status", "string", 0, "The aggregate status of the containers in this pod."),
    printed::column(
        "Restarts",
        "string",
        0,
        "The number of times the containers in this pod have been restarted and when the last container in this pod has restarted.",
    ),
    printed::AGE,
    printed::column(
        "IP",
        "string",
        1,
        "podIP address allocated to the pod. Routable at least within the cluster. Empty if not yet allocated.",
    ),
    printed::column("Node", "string", 1, "NodeName is a request to schedule this pod onto a specific node."),
    printed::column(
        "Nominated Node",
        "string",
        1,
        "nominatedNodeName is set only when this pod preempts other pods on the node, but it cannot be scheduled right away as preemption victims receive their graceful termination periods.",
    ),
    printed::column(
        "Readiness Gates",
        "string",
        1,
        "If specified, all readiness gates will be evaluated for pod readiness.",
    ),
];

/// What the statuses of a pod's containers add up to.
#[derive(Default)]
struct Sum {
    reason: String,
    restarts: Restarts,
    ready: usize,
    running: bool,
    /// How one of them failed.
    failure: String,
}

/// How often containers began anew, and when the last one did.
#[derive(Clone, Copy, Default)]
struct Restarts {
    count: i64,
    last: Option<Timestamp>,
}

impl Restarts {
    fn add(&mut self, status: &Value) {
        self.count = self.count.saturating_add(meta::int(status, &["restartCount"]).unwrap_or(0));
        self.last = self.last.max(meta::time(status, &["lastState", "terminated", "finishedAt"]));
    }
}

/// The init containers that run beside the others: sidecars.
fn sidecars(pod: &Value) -> BTreeSet<&str> {
    let all = meta::list(pod, &["spec", "initContainers"]).iter();
    all.filter(|one| lifecycle::is_sidecar(one)).map(|one| meta::text(one, &["name"])).collect()
}

pub(super) fn row(pod: &Value, now: Timestamp) -> Vec<Value> {
    let sum = sum(pod);
    let restarts = match sum.restarts {
        Restarts { count, last: Some(last) } if count > 0 => {
            format!("{count} ({} ago)", printed::human_duration(now.duration_since(last).as_secs()))
        }
        Restarts { count, .. } => count.to_string(),
    };
    let text = |path: &[&str]| printed::or_none(meta::text(pod, path).to_owned());
    let gates = meta::list(pod, &["spec", "readinessGates"]);
    let holding = meta::list(pod, &["status", "conditions"]).iter().filter(|condition| condition["status"] == "True");
    let holding: BTreeSet<&str> = holding.map(|condition| meta::text(condition, &["type"])).collect();
    let passed = gates.iter().filter(|gate| holding.contains(meta::text(gate, &["conditionType"]))).count();
    let ip = match meta::list(pod, &["status", "podIPs"]).first() {
        Some(ip) => printed::or_none(meta::text(ip, &["ip"]).to_owned()),
        None => text(&["status", "podIP"]),
    };
    vec![
        printed::name(pod),
        format!("{}/{}", sum.ready, meta::list(pod, &["spec", "containers"]).len() + sidecars(pod).len()).into(),
        sum.reason.into(),
        restarts.into(),
        printed::age(pod, now),
        ip,
        text(&["spec", "nodeName"]),
        text(&["status", "nominatedNodeName"]),
        if gates.is_empty() { "<none>".into() } else { format!("{passed}/{}", gates.len()).into() },
    ]
}

fn is_true(pod: &Value, kind: &str) -> bool {
    condition(pod, kind).is_some_and(|condition| meta::text(condition, &["status"]) == "True")
}

fn sum(pod: &Value) -> Sum {
    let phase = meta::text(pod, &["status", "phase"]);
    let status_reason = meta::text(pod, &["status", "reason"]);
    let mut sum =
        Sum { reason: if status_reason.is_empty() { phase } else { status_reason }.to_owned(), ..Sum::default() };
    let gated = |scheduled: &Value| meta::text(scheduled, &["reason"]) == "SchedulingGated";
    if condition(pod, "PodScheduled").is_some_and(gated) {
        sum.reason = "SchedulingGated".to_owned();
    }
    let (initializing, of_sidecars) = sum.add_init(pod);
    if !initializing || is_true(pod, "Initialized") {
        sum.restarts = of_sidecars;
        for status in meta::list(pod, &["status", "containerStatuses"]).iter().rev() {
            sum.add(status);
        }
        if sum.reason == "Completed" {
            sum.reason = match (sum.running, sum.failure.as_str()) {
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
            sum.reason = "Unknown".to_owned();
        } else if !matches!(phase, "Succeeded" | "Failed") {
            sum.reason = "Terminating".to_owned();
        }
    }
    sum
}

impl Sum {
    fn add(&mut self, status: &Value) {
        self.restarts.add(status);
        let waiting = meta::text(status, &["state", "waiting", "reason"]);
        if !waiting.is_empty() {
            self.reason = waiting.to_owned();
        } else if let Some(terminated) = meta::at(status, &["state", "terminated"]) {
            self.reason = end_of(terminated);
            if meta::int(terminated, &["exitCode"]).unwrap_or(0) != 0 {
                self.failure.clone_from(&self.reason);
            }
        } else if meta::flag(status, &["ready"]) && meta::at(status, &["state", "running"]).is_some() {
            self.running = true;
            self.ready += 1;
        }
    }

    /// Adds the init containers; whether they are still at it, and how often those of them began anew that are sidecars.
    fn add_init(&mut self, pod: &Value) -> (bool, Restarts) {
        let total = meta::list(pod, &["spec", "initContainers"]).len();
        let sidecars = sidecars(pod);
        let mut of_sidecars = Restarts::default();
        for (i, status) in meta::list(pod, &["status", "initContainerStatuses"]).iter().enumerate() {
            self.restarts.add(status);
            let is_sidecar = sidecars.contains(meta::text(status, &["name"]));
            if is_sidecar {
                of_sidecars.add(status);
            }
            let waiting = meta::text(status, &["state", "waiting", "reason"]);
            match meta::at(status, &["state", "terminated"]) {
                Some(terminated) if meta::int(terminated, &["exitCode"]).unwrap_or(0) == 0 => continue,
                _ if is_sidecar && meta::flag(status, &["started"]) => {
                    self.ready += usize::from(meta::flag(status, &["ready"]));
                    continue;
                }
                Some(terminated) => self.reason = format!("Init:{}", end_of(terminated)),
                None if !waiting.is_empty() && waiting != "PodInitializing" => self.reason = format!("Init:{waiting}"),
                None => self.reason = format!("Init:{i}/{total}"),
            }
            return (true, of_sidecars);
        }
        (false, of_sidecars)
    }
}

/// How a container ended, in a word.
fn end_of(terminated: &Value) -> String {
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
