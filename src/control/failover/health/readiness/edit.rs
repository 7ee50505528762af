//! Carries out a [`Step`] on a Node. The conditions that a silence replaces are saved in annotations, so that any
//! leader can restore them.

use k8s_openapi::api::core::v1::Node;
use objects::kinds::{AWAITING_BOOT, EVIDENCE, PODS_UNREACHABLE, STATUS_LATE_REASON};
use objects::typed;

use super::decide::{Change, Step, Transition};
use crate::ReconcileContext;
use crate::failover::health::evidence::Evidence;
use crate::failover::health::taints::sync_taints;
use crate::object::conditions::{self, ConditionStatus, StatusConditionFields};

/// The reason in the conditions of a Node without heartbeats, and in the Ready condition of its unreachable pods. Only
/// conditions with this reason are reverted.
pub(crate) const STATUS_UNKNOWN_REASON: &str = "NodeStatusUnknown";
const STATUS_UNKNOWN_MESSAGE: &str = "Kubelet stopped posting node status.";
/// Annotation that saves a Node's Ready status from before its heartbeats stopped.
const READY_BEFORE: &str = "hactl.io/ready-before-silence";
/// Annotation that lists, separated by commas, the pressure conditions that were true before a Node's heartbeats
/// stopped.
const PRESSURES_BEFORE: &str = "hactl.io/pressures-before-silence";

/// A pressure condition, with the texts that a kubelet reports in it.
struct Pressure {
    kind: &'static str,
    raised_reason: &'static str,
    raised_message: &'static str,
    cleared_reason: &'static str,
    cleared_message: &'static str,
}

impl Pressure {
    fn condition(&self, is_raised: bool) -> StatusConditionFields<'static> {
        StatusConditionFields {
            kind: self.kind,
            status: is_raised.into(),
            reason: if is_raised { self.raised_reason } else { self.cleared_reason },
            message: if is_raised { self.raised_message } else { self.cleared_message },
        }
    }
}

const PRESSURES: &[Pressure] = &[
    Pressure {
        kind: "MemoryPressure",
        raised_reason: "KubeletHasInsufficientMemory",
        raised_message: "kubelet has insufficient memory available",
        cleared_reason: "KubeletHasSufficientMemory",
        cleared_message: "kubelet has sufficient memory available",
    },
    Pressure {
        kind: "DiskPressure",
        raised_reason: "KubeletHasDiskPressure",
        raised_message: "kubelet has disk pressure",
        cleared_reason: "KubeletHasNoDiskPressure",
        cleared_message: "kubelet has no disk pressure",
    },
    Pressure {
        kind: "PIDPressure",
        raised_reason: "KubeletHasInsufficientPID",
        raised_message: "kubelet has insufficient PID available",
        cleared_reason: "KubeletHasSufficientPID",
        cleared_message: "kubelet has sufficient PID available",
    },
];

/// Edits the Node's conditions, annotations and taints as the step says.
pub(super) fn apply(node: &mut Node, step: Step, cx: &ReconcileContext) {
    match step.transition {
        Transition::Keep => {}
        Transition::MarkUnknown { has_storage_grace, awaits_boot } => {
            mark_conditions_unknown(node, cx);
            if has_storage_grace {
                show_ready_as(node, ConditionStatus::True, STATUS_LATE_REASON);
            }
            if awaits_boot {
                typed::set_annotation(&mut node.metadata, AWAITING_BOOT, cx.time());
            }
        }
        Transition::EndStorageGrace => show_ready_as(node, ConditionStatus::Unknown, STATUS_UNKNOWN_REASON),
        Transition::Restore { is_ready } => restore_conditions(node, is_ready, cx),
    }
    match step.unreachable {
        Change::Keep => {}
        Change::Add => typed::set_annotation(&mut node.metadata, PODS_UNREACHABLE, cx.time()),
        Change::Remove => typed::remove_annotation(&mut node.metadata, PODS_UNREACHABLE),
    }
    match step.evidence {
        Some(evidence) => typed::set_annotation(&mut node.metadata, EVIDENCE, evidence.as_str()),
        None => typed::remove_annotation(&mut node.metadata, EVIDENCE),
    }
    // A machine that serves has booted.
    if step.evidence == Some(Evidence::Serving) {
        typed::remove_annotation(&mut node.metadata, AWAITING_BOOT);
    }
    // In the same write as the condition, so that no pod is scheduled there in between.
    sync_taints(node, cx);
}

fn mark_conditions_unknown(node: &mut Node, cx: &ReconcileContext) {
    let ready = conditions::status_on_node(node, "Ready");
    typed::set_annotation(&mut node.metadata, READY_BEFORE, ready.map_or("", ConditionStatus::as_str));

    let kinds = PRESSURES.iter().map(|pressure| pressure.kind);
    let reported = Vec::from_iter(kinds.filter(|kind| conditions::find_on_node(node, kind).is_some()));
    let mut raised = reported.clone();
    raised.retain(|kind| conditions::status_on_node(node, kind) == Some(ConditionStatus::True));
    if !raised.is_empty() {
        typed::set_annotation(&mut node.metadata, PRESSURES_BEFORE, raised.join(","));
    }

    for kind in reported.into_iter().chain(["Ready"]) {
        let unknown = StatusConditionFields {
            kind,
            status: ConditionStatus::Unknown,
            reason: STATUS_UNKNOWN_REASON,
            message: STATUS_UNKNOWN_MESSAGE,
        };
        set_condition(node, &unknown, cx);
    }
}

fn restore_conditions(node: &mut Node, is_ready: bool, cx: &ReconcileContext) {
    let raised_before = typed::annotation(&node.metadata, PRESSURES_BEFORE).unwrap_or("").to_owned();
    clear_saved_conditions(node);
    for pressure in PRESSURES {
        if is_set_by_leader(node, pressure.kind) {
            let was_raised = raised_before.split(',').any(|kind| kind == pressure.kind);
            set_condition(node, &pressure.condition(was_raised), cx);
        }
    }

    // The return gets a new `lastTransitionTime` even if the storage grace has kept the status `True`.
    show_ready_as(node, ConditionStatus::Unknown, STATUS_UNKNOWN_REASON);
    let (reason, message) = if is_ready {
        ("KubeletReady", "kubelet is posting ready status")
    } else {
        ("KubeletNotReady", "kubelet was not ready before it fell silent")
    };
    set_condition(node, &StatusConditionFields { kind: "Ready", status: is_ready.into(), reason, message }, cx);
}

/// Changes what clients read in the Ready condition of a silent Node, and keeps the time of its transition.
fn show_ready_as(node: &mut Node, status: ConditionStatus, reason: &str) {
    let conditions = node.status.get_or_insert_default().conditions.get_or_insert_default();
    if let Some(ready) = conditions.iter_mut().find(|condition| condition.type_ == "Ready") {
        ready.status = status.as_str().into();
        ready.reason = Some(reason.into());
    }
}

fn set_condition(node: &mut Node, desired: &StatusConditionFields<'_>, cx: &ReconcileContext) {
    if let Some(changed) = conditions::set(&mut node.status.get_or_insert_default().conditions, desired, cx.now) {
        changed.last_heartbeat_time = Some(typed::time(cx.now));
    }
}

/// Returns whether the leader, and not the kubelet, wrote this condition of the Node.
pub(super) fn is_set_by_leader(node: &Node, kind: &str) -> bool {
    conditions::find_on_node(node, kind)
        .is_some_and(|condition| condition.reason.as_deref() == Some(STATUS_UNKNOWN_REASON))
}

/// Returns whether a Node counts as having been Ready before its silence. One that had no Ready condition does.
pub(super) fn was_ready(node: &Node) -> bool {
    typed::annotation(&node.metadata, READY_BEFORE) != Some(ConditionStatus::False.as_str())
}

/// Removes the annotations that a Node has only while it is silent, once its kubelet reports status again.
pub(crate) fn clear_saved_conditions(node: &mut Node) {
    for name in [READY_BEFORE, PRESSURES_BEFORE, EVIDENCE, AWAITING_BOOT] {
        typed::remove_annotation(&mut node.metadata, name);
    }
}
