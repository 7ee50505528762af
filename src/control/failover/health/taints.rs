//! The taints that the control plane derives from a Node's conditions, and how long a pod tolerates them.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, PodSpec, Taint};
use objects::kinds::RESTARTING;
use objects::typed::{self, items};
use state::Record;

use crate::failover::timing::Timing;
use crate::node::placement::tolerates;
use crate::object::conditions::{self, ConditionStatus};
use crate::object::header::NodeHeader;
use crate::{ReconcileContext, Settings};

/// Key of the taint for a Node whose Ready condition is Unknown.
pub const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
/// Key of the taint for a Node whose Ready condition is False or missing.
pub const NOT_READY: &str = "node.kubernetes.io/not-ready";
/// Key of the taint for a cordoned Node.
pub const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";
/// The taint by which an operator asserts that a machine is off, so that its stateful pods and volumes may move.
/// See "Non-graceful node shutdown" in the Kubernetes documentation.
pub const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";
/// Key of the taint for a failed Node whose replicas get stand-ins although evictions are halted.
pub const REPLACEABLE: &str = "hactl.io/replaceable";

/// A taint that a Node condition implies.
struct NodeConditionTaint {
    condition: &'static str,
    /// The statuses of the condition that imply the taint. `None` stands for a missing condition.
    statuses: &'static [Option<ConditionStatus>],
    key: &'static str,
    effects: &'static [&'static str],
}

impl NodeConditionTaint {
    /// Creates the `NoSchedule` taint for a condition that reports a problem while it is true.
    const fn while_true(condition: &'static str, key: &'static str) -> Self {
        Self { condition, statuses: &[Some(ConditionStatus::True)], key, effects: &["NoSchedule"] }
    }
}

const CONDITION_TAINTS: &[NodeConditionTaint] = &[
    NodeConditionTaint {
        condition: "Ready",
        statuses: &[Some(ConditionStatus::Unknown)],
        key: UNREACHABLE,
        effects: &["NoSchedule", "NoExecute"],
    },
    NodeConditionTaint {
        condition: "Ready",
        statuses: &[Some(ConditionStatus::False), None],
        key: NOT_READY,
        effects: &["NoSchedule", "NoExecute"],
    },
    NodeConditionTaint::while_true("MemoryPressure", "node.kubernetes.io/memory-pressure"),
    NodeConditionTaint::while_true("DiskPressure", "node.kubernetes.io/disk-pressure"),
    NodeConditionTaint::while_true("PIDPressure", "node.kubernetes.io/pid-pressure"),
    NodeConditionTaint::while_true("NetworkUnavailable", "node.kubernetes.io/network-unavailable"),
    // A node that rejects the dates of the masters' certificates keeps its session, but gets no tokens for new pods.
    // This is only a preference, because a small offset is harmless and all nodes report one if the masters are wrong.
    NodeConditionTaint {
        condition: problem::node::CLOCK,
        statuses: &[Some(ConditionStatus::True)],
        key: "hactl.io/clock-skewed",
        effects: &["PreferNoSchedule"],
    },
];

/// Whether the Node is not Ready and carries the [`OUT_OF_SERVICE`] taint.
pub fn is_out_of_service(node: &Record) -> bool {
    let node = NodeHeader::new(node);
    !node.is_ready() && node.has_taint(OUT_OF_SERVICE)
}

/// Returns since when a Node has the taint [`REPLACEABLE`], in Unix milliseconds.
pub(crate) fn replaceable_since_ms(node: &Record) -> Option<i64> {
    let taints = NodeHeader::new(node).taints();
    let taint = taints.iter().find(|taint| taint.key == REPLACEABLE)?;
    typed::time_ms(&taint.time_added)
}

/// Updates a Node's system taints to match its conditions, its `spec.unschedulable` field and any announced restart.
pub fn sync_taints(node: &mut Node, cx: &ReconcileContext) {
    let mut desired: Vec<(&str, &str)> = Vec::new();
    for rule in CONDITION_TAINTS {
        let status = conditions::status_on_node(node, rule.condition);
        // The API accepts any text as a status. As in Kubernetes, an unknown one implies no taint.
        let has_text = conditions::find_on_node(node, rule.condition).is_some_and(|one| !one.status.is_empty());
        if rule.statuses.contains(&status) && (status.is_some() || !has_text) {
            desired.extend(rule.effects.iter().map(|effect| (rule.key, *effect)));
        }
    }
    if node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true)) {
        desired.push((UNSCHEDULABLE, "NoSchedule"));
    }
    if typed::annotation(&node.metadata, RESTARTING).is_some() {
        desired.push((RESTARTING, "NoSchedule"));
    }

    let is_managed =
        |key: &str| key == UNSCHEDULABLE || key == RESTARTING || CONDITION_TAINTS.iter().any(|rule| rule.key == key);
    let is = |taint: &Taint, (key, effect): (&str, &str)| taint.key == key && taint.effect == effect;
    let now = typed::time(cx.now);
    let mut taints = taints_of(node).to_vec();
    taints.retain(|taint| !is_managed(&taint.key) || desired.iter().any(|desired| is(taint, *desired)));
    if conditions::status_on_node(node, "Ready") == Some(ConditionStatus::True) {
        taints.retain(|taint| taint.key != REPLACEABLE);
    }
    for (key, effect) in desired {
        if !taints.iter().any(|taint| is(taint, (key, effect))) {
            taints.push(Taint { key: key.into(), effect: effect.into(), time_added: Some(now.clone()), value: None });
        }
    }

    // `tolerationSeconds` count from `timeAdded`, also for taints that users set.
    for taint in taints.iter_mut().filter(|taint| taint.effect == "NoExecute") {
        taint.time_added.get_or_insert_with(|| now.clone());
    }

    if taints != taints_of(node) {
        node.spec.get_or_insert_default().taints = Some(taints).filter(|taints| !taints.is_empty());
    }
}

/// Returns a Node's `spec.taints`.
pub(crate) fn taints_of(node: &Node) -> &[Taint] {
    node.spec.as_ref().map(|spec| items(&spec.taints)).unwrap_or_default()
}

/// Returns the `tolerationSeconds` that admission adds for [`NOT_READY`] and [`UNREACHABLE`].
pub(crate) fn added_toleration_seconds(settings: &Settings) -> i64 {
    i64::try_from(Timing::of(settings).default_toleration().as_secs()).unwrap_or(i64::MAX)
}

/// Returns whether a taint is one of those that a failed node gets.
pub(crate) fn is_failure(taint: &Taint) -> bool {
    taint.key == UNREACHABLE || taint.key == NOT_READY
}

/// Returns how long a pod tolerates a taint. `None` means without a limit.
pub(crate) fn toleration(spec: &PodSpec, taint: &Taint) -> Option<Duration> {
    match items(&spec.tolerations).iter().find(|toleration| tolerates(toleration, taint)) {
        None => Some(Duration::ZERO),
        Some(toleration) => Some(Duration::from_secs(toleration.toleration_seconds?.max(0).unsigned_abs())),
    }
}

#[cfg(test)]
mod tests {
    use objects::typed::TypedJson;
    use serde_json::json;

    use super::*;
    use crate::harness::ControllerTestHarness;

    #[test]
    fn only_a_known_or_missing_ready_status_taints_a_node() {
        let cx = ControllerTestHarness::new().cx();
        for (status, expected) in [
            ("True", None),
            ("true", None),
            ("False", Some(NOT_READY)),
            ("", Some(NOT_READY)),
            ("Unknown", Some(UNREACHABLE)),
        ] {
            let object = json!({"status": {"conditions": [{"type": "Ready", "status": status}]}});
            let mut node = Node::from_json(&object).expect("a Node");
            sync_taints(&mut node, &cx);
            assert_eq!(taints_of(&node).first().map(|taint| taint.key.as_str()), expected, "{status:?}");
        }
    }
}
