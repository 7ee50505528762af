//! The Table row of a pod, matching the output of `kubectl get pods` in Kubernetes.

use std::borrow::Cow;
use std::collections::BTreeSet;

use jiff::Timestamp;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use super::pod_fields;
use super::printed::{Condition, ContainerStatus, Pod, Terminated};
use crate::kinds::{Role, TableColumn, table};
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
    fn add(&mut self, status: &ContainerStatus<'_>) {
        self.count = self.count.saturating_add(*status.restart_count);
        let terminated = status.last_state.terminated.as_ref();
        self.last = self.last.max(terminated.and_then(|terminated| terminated.finished_at.as_str().parse().ok()));
    }
}

/// The cells of a pod's Table row, with times instead of ages, so that they stay valid. It is deserialized from the
/// pod's JSON. Upstream: `printPod`.
#[derive(Default)]
pub struct PodCells {
    name: String,
    ready: String,
    status: String,
    restarts: ContainerRestartSummary,
    created: Option<Timestamp>,
    ip: String,
    node: String,
    nominated_node: String,
    readiness_gates: String,
}

impl<'de> Deserialize<'de> for PodCells {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let pod = Pod::deserialize(deserializer)?;
        let summary = summarize(&pod);
        let ip = pod.status.pod_ips.first().map_or(&pod.status.pod_ip, |first| &first.ip);
        Ok(Self {
            name: pod.metadata.name.as_str().to_owned(),
            ready: format!("{}/{}", summary.ready, pod.spec.containers.len() + sidecars(&pod).len()),
            status: summary.reason,
            restarts: summary.restarts,
            created: pod.metadata.creation_timestamp.as_str().parse().ok(),
            ip: ip.as_str().to_owned(),
            node: pod.spec.node_name.as_str().to_owned(),
            nominated_node: pod.status.nominated_node_name.as_str().to_owned(),
            readiness_gates: readiness_gates(&pod),
        })
    }
}

impl PodCells {
    /// Returns the cells in the order of the columns, with the ages at `now`.
    pub fn format(&self, now: Timestamp) -> [Cow<'_, str>; 9] {
        fn or_none(text: &str) -> Cow<'_, str> {
            Cow::Borrowed(if text.is_empty() { "<none>" } else { text })
        }

        let age = |time| table::human_duration(now.duration_since(time).as_secs());
        let restarts = match self.restarts {
            ContainerRestartSummary { count, last: Some(last) } if count > 0 => format!("{count} ({} ago)", age(last)),
            ContainerRestartSummary { count, .. } => count.to_string(),
        };
        [
            self.name.as_str().into(),
            self.ready.as_str().into(),
            self.status.as_str().into(),
            restarts.into(),
            self.created.map_or(Cow::Borrowed("<unknown>"), |created| age(created).into()),
            or_none(&self.ip),
            or_none(&self.node),
            or_none(&self.nominated_node),
            or_none(&self.readiness_gates),
        ]
    }

    /// Returns the memory that the cells take, in bytes.
    pub fn memory_bytes(&self) -> usize {
        let Self { name, ready, status, ip, node, nominated_node, readiness_gates, .. } = self;
        let texts = [name, ready, status, ip, node, nominated_node, readiness_gates];
        size_of::<Self>() + texts.into_iter().map(String::capacity).sum::<usize>()
    }
}

pub(super) fn row(pod: &Value, now: Timestamp) -> Vec<Value> {
    // A pod with a field of the wrong type must not fail the whole Table.
    let unknown =
        |_| PodCells { name: meta::name(pod).to_owned(), status: "Unknown".to_owned(), ..PodCells::default() };
    PodCells::deserialize(pod).unwrap_or_else(unknown).format(now).map(Value::from).into()
}

/// Returns the names of the pod's sidecars, which are init containers with `restartPolicy: Always`.
fn sidecars<'a>(pod: &'a Pod<'_>) -> BTreeSet<&'a str> {
    let all = pod.spec.init_containers.iter();
    all.filter(|one| one.restart_policy.as_str() == "Always").map(|one| one.name.as_str()).collect()
}

/// Returns how many readiness gates have passed, such as `1/2`, or nothing if the pod has none.
fn readiness_gates(pod: &Pod<'_>) -> String {
    let gates = &pod.spec.readiness_gates;
    if gates.is_empty() {
        return String::new();
    }

    let true_conditions = pod.status.conditions.iter().filter(|condition| condition.status.as_str() == "True");
    let true_conditions: BTreeSet<&str> = true_conditions.map(|condition| condition.condition_type.as_str()).collect();
    let passed = gates.iter().filter(|gate| true_conditions.contains(gate.condition_type.as_str())).count();
    format!("{passed}/{}", gates.len())
}

fn condition<'a>(pod: &'a Pod<'_>, kind: &str) -> Option<&'a Condition<'a>> {
    pod.status.conditions.iter().find(|condition| condition.condition_type.as_str() == kind)
}

fn is_true(pod: &Pod<'_>, kind: &str) -> bool {
    condition(pod, kind).is_some_and(|condition| condition.status.as_str() == "True")
}

fn is_lost(pod: &Pod<'_>) -> bool {
    condition(pod, pod_fields::REPLACING)
        .is_some_and(|mark| Role::from_condition(mark.status.as_str() == "True", mark.reason.as_str()) == Role::Lost)
}

fn summarize(pod: &Pod<'_>) -> PodStatusSummary {
    let phase = pod.status.phase.as_str();
    let status_reason = pod.status.reason.as_str();
    let mut summary = PodStatusSummary {
        reason: if status_reason.is_empty() { phase } else { status_reason }.to_owned(),
        ..PodStatusSummary::default()
    };
    let gated = |scheduled: &Condition<'_>| scheduled.reason.as_str() == "SchedulingGated";
    if condition(pod, "PodScheduled").is_some_and(gated) {
        summary.reason = "SchedulingGated".to_owned();
    }
    let (initializing, sidecar_restarts) = summary.add_init(pod);
    if !initializing || is_true(pod, "Initialized") {
        summary.restarts = sidecar_restarts;
        for status in pod.status.container_statuses.iter().rev() {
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
    if pod.metadata.deletion_timestamp.is_some() {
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
    fn add(&mut self, status: &ContainerStatus<'_>) {
        self.restarts.add(status);
        let waiting = status.state.waiting.reason.as_str();
        if !waiting.is_empty() {
            self.reason = waiting.to_owned();
        } else if let Some(terminated) = &status.state.terminated {
            self.reason = termination_reason(terminated);
            if *terminated.exit_code != 0 {
                self.failure.clone_from(&self.reason);
            }
        } else if *status.ready && status.state.running.is_some() {
            self.running = true;
            self.ready += 1;
        }
    }

    /// Adds the init container statuses. Returns whether the pod is still initializing, and the restarts of its
    /// sidecars.
    fn add_init(&mut self, pod: &Pod<'_>) -> (bool, ContainerRestartSummary) {
        let total = pod.spec.init_containers.len();
        let sidecars = sidecars(pod);
        let mut sidecar_restarts = ContainerRestartSummary::default();
        for (i, status) in pod.status.init_container_statuses.iter().enumerate() {
            self.restarts.add(status);
            let is_sidecar = sidecars.contains(status.name.as_str());
            if is_sidecar {
                sidecar_restarts.add(status);
            }
            let waiting = status.state.waiting.reason.as_str();
            match &status.state.terminated {
                Some(terminated) if *terminated.exit_code == 0 => continue,
                _ if is_sidecar && *status.started => {
                    self.ready += usize::from(*status.ready);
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
fn termination_reason(terminated: &Terminated<'_>) -> String {
    let reason = terminated.reason.as_str();
    match *terminated.signal {
        _ if !reason.is_empty() => reason.to_owned(),
        0 => format!("ExitCode:{}", *terminated.exit_code),
        signal => format!("Signal:{signal}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn ages_are_formatted_on_demand_and_nulls_are_zero_values() {
        let pod = json!({
            "metadata": {"name": "p", "creationTimestamp": "1970-01-01T00:00:00Z", "deletionTimestamp": null},
            "spec": {"containers": null, "nodeName": "n", "readinessGates": [{"conditionType": "a"}, {}]},
            "status": {
                "reason": "\"x\"", "phase": null, "podIPs": [{"ip": "10.0.0.1"}],
                "conditions": [{"type": "a", "status": "True"}],
            },
        });
        let cells: PodCells = serde_json::from_str(&pod.to_string()).expect("a pod");
        for (seconds, age) in [(5, "5s"), (600, "10m")] {
            let expected = ["p", "0/0", "\"x\"", "0", age, "10.0.0.1", "n", "<none>", "1/2"];
            assert_eq!(cells.format(Timestamp::constant(seconds, 0)), expected);
        }
    }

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
            let borrowed: PodCells = serde_json::from_str(&pod.to_string()).expect("a pod");
            assert_eq!(json!(borrowed.format(now)), json!(cells));
        }
    }

    #[test]
    fn only_a_pod_that_is_marked_for_a_node_failure_is_lost() {
        for (phase, status, reason, expected) in [
            ("Running", "False", "NodeFailure", "Running"),
            ("Running", "True", "NodeReturned", "Running"),
            ("Running", "True", "NodeFailure", "NodeLost"),
            ("Pending", "True", "NodeFailure", "NodeLost"),
        ] {
            let mark = json!({"type": pod_fields::REPLACING, "status": status, "reason": reason});
            let mut pod = json!({"metadata": {}, "spec": {}, "status": {"phase": phase, "conditions": [mark]}});
            assert_eq!(row(&pod, Timestamp::UNIX_EPOCH)[2], expected, "{pod}");

            pod["metadata"]["deletionTimestamp"] = "1970-01-01T00:00:00Z".into();
            assert_eq!(row(&pod, Timestamp::UNIX_EPOCH)[2], "Terminating", "{pod}");
        }
    }
}
