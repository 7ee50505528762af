//! Checks a pod eviction against PodDisruptionBudgets and decrements the budget that covers the pod.
//!
//! One command deletes the pod and updates its budget, with preconditions on both. Concurrent evictions therefore never
//! exceed the budget, and Kubernetes' `status.disruptedPods` is not needed. The disruption controller computes
//! `status.disruptionsAllowed`.
//!
//! **Invariant:** an eviction that does not decrement a budget does not reduce the number of healthy pods that the
//! budget covers.

use std::sync::Arc;

use objects::selector::LabelSelector;
use serde_json::{Map, Value, json};
use state::{Command, Key, Record, State};

use crate::ReconcileContext;
use crate::object::json::ConditionSpec;
use crate::object::{emit, json, record};

pub(crate) const GROUP: &str = "policy";
pub(crate) const BUDGETS: &str = "poddisruptionbudgets";
/// The condition type of a PodDisruptionBudget that tells whether any disruption is allowed.
pub(crate) const DISRUPTION_ALLOWED: &str = "DisruptionAllowed";
/// The reason of the `DisruptionAllowed` condition when the controller cannot compute the budget's status.
pub(crate) const SYNC_FAILED: &str = "SyncFailed";

/// The reason why a pod cannot be evicted now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EvictionError {
    /// The pod's PodDisruptionBudget allows no disruption. Contains the message for the client.
    DisruptionNotAllowed(String),
    /// The disruption controller has not yet observed the latest generation of the named PodDisruptionBudget.
    BudgetNotObserved(String),
    /// More than one PodDisruptionBudget selects the pod, and they may disagree.
    MultipleBudgets,
}

/// Returns the command that decrements the pod's PodDisruptionBudget for an eviction, or `None` if no budget is
/// affected.
///
/// # Errors
/// Fails if the pod must not be evicted now.
pub fn decrement_budget(
    state: &State,
    key: &Key,
    pod: &Record,
    cx: &ReconcileContext,
) -> Result<Option<Command>, EvictionError> {
    let harmless = matches!(emit::field(pod, "status.phase"), "Pending" | "Succeeded" | "Failed");
    if harmless || pod.header.deletion_ms != 0 {
        return Ok(None);
    }
    let budgets = budgets_of(state, &key.namespace, pod);
    let (key, current) = match budgets.as_slice() {
        [] => return Ok(None),
        [budget] => *budget,
        _ => return Err(EvictionError::MultipleBudgets),
    };
    let mut budget = record::parse(current);
    if emit::field(pod, "ready") != "true" && allows_unhealthy_eviction(&budget) {
        return Ok(None);
    }
    if json::count(&budget, "status.observedGeneration") < current.header.generation {
        return Err(EvictionError::BudgetNotObserved(key.name.clone()));
    }
    let allowed = json::count(&budget, "status.disruptionsAllowed");
    if allowed <= 0 {
        return Err(EvictionError::DisruptionNotAllowed(rejection_message(&key.name, &budget)));
    }
    json::set(&mut budget, "status.disruptionsAllowed", (allowed - 1).into());
    sync_allowed_condition(&mut budget, cx);
    Ok(emit::update(key, current, &budget))
}

/// Sets the `DisruptionTarget` condition on a pod that is about to be evicted.
pub fn set_disruption_target(pod: &mut Value, cx: &ReconcileContext) {
    let why = ConditionSpec {
        kind: "DisruptionTarget",
        status: "True",
        reason: "EvictionByEvictionAPI",
        message: "Eviction API: evicting",
    };
    json::set_condition(pod, &why, "", &cx.time());
}

/// Returns the PodDisruptionBudgets that select the pod.
pub(crate) fn budgets_of<'a>(state: &'a State, namespace: &str, pod: &Record) -> Vec<(&'a Key, &'a Arc<Record>)> {
    let mut found = state.selector_candidates(GROUP, BUDGETS, namespace, &pod.header.labels);
    found.retain(|(_, budget)| emit::is_selected(&selector(&record::parse(budget)), pod));
    found
}

/// Returns the selector of a PodDisruptionBudget. A null selector matches no pods, and an empty one matches all.
pub(crate) fn selector(budget: &Value) -> LabelSelector {
    LabelSelector::from_stored(json::at(budget, "spec.selector"))
}

/// Returns whether a pod that is not ready may be evicted without decrementing the budget, according to
/// `unhealthyPodEvictionPolicy`.
fn allows_unhealthy_eviction(budget: &Value) -> bool {
    let (healthy, desired) =
        (json::count(budget, "status.currentHealthy"), json::count(budget, "status.desiredHealthy"));
    json::text(budget, "spec.unhealthyPodEvictionPolicy") == "AlwaysAllow" || (healthy >= desired && desired > 0)
}

fn rejection_message(name: &str, budget: &Value) -> String {
    let (healthy, desired) =
        (json::count(budget, "status.currentHealthy"), json::count(budget, "status.desiredHealthy"));
    match json::condition(budget, DISRUPTION_ALLOWED) {
        Some(condition) if json::text(condition, "reason") == SYNC_FAILED => format!(
            "The disruption budget {name} does not allow evicting pods currently because it failed sync: {}",
            json::text(condition, "message")
        ),
        _ if healthy <= desired => {
            format!("The disruption budget {name} needs {desired} healthy pods and has {healthy} currently")
        }
        _ => format!("The disruption budget {name} does not allow evicting pods currently"),
    }
}

/// Sets a PodDisruptionBudget's `DisruptionAllowed` condition to match `status.disruptionsAllowed`.
pub(crate) fn sync_allowed_condition(budget: &mut Value, cx: &ReconcileContext) {
    let (status, reason) = match json::count(budget, "status.disruptionsAllowed") {
        0 => ("False", "InsufficientPods"),
        _ => ("True", "SufficientPods"),
    };
    let [needed, all] = ["status.desiredHealthy", "status.expectedPods"].map(|path| json::count(budget, path));
    let never =
        (all > 0 && needed >= all).then(|| format!("it needs {needed} of {all} pods: none can ever be evicted"));
    set_budget_condition(
        budget,
        &ConditionSpec { kind: DISRUPTION_ALLOWED, status, reason, message: &never.unwrap_or_default() },
        cx,
    );
}

/// Sets a condition in the form of a `metav1.Condition`, which includes `observedGeneration`.
pub(crate) fn set_budget_condition(budget: &mut Value, desired: &ConditionSpec<'_>, cx: &ReconcileContext) {
    let same = json::condition_status(budget, desired.kind) == desired.status;
    let since =
        json::condition(budget, desired.kind).filter(|_| same).map(|current| current["lastTransitionTime"].clone());
    let mut made = Map::new();
    made.insert("type".into(), desired.kind.into());
    made.insert("status".into(), desired.status.into());
    made.insert("observedGeneration".into(), json::count(budget, "status.observedGeneration").into());
    made.insert("lastTransitionTime".into(), since.unwrap_or_else(|| json!(cx.time())));
    made.insert("reason".into(), desired.reason.into());
    made.insert("message".into(), desired.message.into());
    let conditions = json::list(budget, "status.conditions");
    match conditions.iter_mut().find(|condition| json::text(condition, "type") == desired.kind) {
        Some(place) => *place = made.into(),
        None => conditions.push(made.into()),
    }
}
