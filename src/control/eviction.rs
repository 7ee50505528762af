//! Checks a pod eviction against PodDisruptionBudgets and decrements the budget that covers the pod.
//!
//! One command deletes the pod and updates its budget, with preconditions on both. Concurrent evictions therefore never
//! exceed the budget, and Kubernetes' `status.disruptedPods` is not needed. The disruption controller computes
//! `status.disruptionsAllowed`.
//!
//! **Invariant:** an eviction that does not decrement a budget does not reduce the number of healthy pods that the
//! budget covers.

use std::sync::Arc;

use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus};
use objects::selector::LabelSelector;
use objects::typed::{DecodeError, TypedApiObject};
use serde_json::Value;
use state::resource::DISRUPTION_BUDGETS;
use state::{Key, Record, State};

use crate::object::conditions::{self, ConditionStatus, StatusConditionFields};
use crate::object::header::PodHeader;
use crate::object::{query, record, write};
use crate::{ReconcileContext, WriteBatch};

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
    /// The record of a PodDisruptionBudget that may select the pod is damaged.
    DamagedBudget(DecodeError),
}

/// Returns the intent that decrements the pod's PodDisruptionBudget for an eviction, or `None` if no budget is
/// affected.
///
/// # Errors
/// Fails if the pod must not be evicted now.
pub fn decrement_budget(
    state: &State,
    key: &Key,
    pod: &Record,
    cx: &ReconcileContext,
) -> Result<Option<WriteBatch>, EvictionError> {
    let header = PodHeader::new(pod);
    if header.is_pending() || !header.is_active() {
        return Ok(None);
    }
    let budgets = budgets_of(state, &key.namespace, pod);
    let (key, current) = match budgets.as_slice() {
        [] => return Ok(None),
        [budget] => *budget,
        _ => return Err(EvictionError::MultipleBudgets),
    };
    let mut budget: TypedApiObject<PodDisruptionBudget> =
        record::read(current).map_err(EvictionError::DamagedBudget)?;
    let always_allows_unhealthy =
        budget.spec.as_ref().is_some_and(|spec| spec.unhealthy_pod_eviction_policy.as_deref() == Some("AlwaysAllow"));
    let allowed = disruptions_allowed(&budget);
    let status = budget.edit().status.get_or_insert_default();
    let (healthy, desired) = healthy_counts(status);
    if !header.is_ready() && (always_allows_unhealthy || (healthy >= desired && desired > 0)) {
        return Ok(None);
    }
    if status.observed_generation.unwrap_or(0) < current.header.generation {
        return Err(EvictionError::BudgetNotObserved(key.name.clone()));
    }
    if allowed <= 0 {
        return Err(EvictionError::DisruptionNotAllowed(rejection_message(&key.name, status)));
    }
    status.disruptions_allowed = Some(allowed - 1);
    sync_allowed_condition(status, cx);
    Ok(write::update_status(key, current, &budget.to_json(), cx))
}

/// Returns why a healthy pod could not be evicted even if its PodDisruptionBudget had one more healthy pod.
pub(crate) fn refusal_despite_extra_pod(state: &State, namespace: &str, pod: &Record) -> Option<String> {
    let budgets = budgets_of(state, namespace, pod);
    let &(key, current) = budgets.first()?;
    if budgets.len() > 1 {
        return Some("its pods have more than one PodDisruptionBudget".to_owned());
    }

    let status = record::decode_or_skip::<PodDisruptionBudget>(current)?.status?;
    let condition = conditions::find(&status.conditions, DISRUPTION_ALLOWED)?;
    let is_refused = condition.reason == SYNC_FAILED
        || status.current_healthy.unwrap_or(0) < status.desired_healthy.unwrap_or(0)
        || status.expected_pods.unwrap_or(0) == 0;
    is_refused.then(|| rejection_message(&key.name, &status))
}

/// The reason of the `DisruptionTarget` condition of an evicted pod.
const EVICTION_REASON: &str = "EvictionByEvictionAPI";

/// Returns the `DisruptionTarget` condition for a pod that is about to be deleted for this reason.
pub(crate) fn disruption_target<'a>(reason: &'a str, message: &'a str) -> StatusConditionFields<'a> {
    StatusConditionFields { kind: "DisruptionTarget", status: ConditionStatus::True, reason, message }
}

/// Sets the `DisruptionTarget` condition on a pod that is about to be evicted.
pub fn set_disruption_target(pod: &mut Value, cx: &ReconcileContext) {
    conditions::set_on_pod(pod, &disruption_target(EVICTION_REASON, "Eviction API: evicting"), cx.now);
}

/// Returns whether a pod has been evicted, as by a drain. An unreadable one gives no reason.
pub(crate) fn was_evicted(pod: &Record) -> bool {
    let Some(pod) = record::parse_or_skip(pod) else { return false };
    conditions::find_on_pod(&pod, "DisruptionTarget").is_some_and(|one| one.reason.as_deref() == Some(EVICTION_REASON))
}

/// Returns the PodDisruptionBudgets that select the pod, and damaged ones that may.
pub(crate) fn budgets_of<'a>(state: &'a State, namespace: &str, pod: &Record) -> Vec<(&'a Key, &'a Arc<Record>)> {
    let mut found = state.selector_candidates(DISRUPTION_BUDGETS, namespace, &pod.header.labels);
    found.retain(|(_, budget)| {
        record::decode_or_skip(budget).is_none_or(|budget| query::is_selected(&selector(&budget), pod))
    });
    found
}

/// Returns the selector of a PodDisruptionBudget. A null selector matches no pods, and an empty one matches all.
pub(crate) fn selector(budget: &PodDisruptionBudget) -> LabelSelector {
    LabelSelector::from_typed(budget.spec.as_ref().and_then(|spec| spec.selector.as_ref()))
}

/// Returns a PodDisruptionBudget's `status.disruptionsAllowed`, which is 0 until the controller has computed it.
pub(crate) fn disruptions_allowed(budget: &PodDisruptionBudget) -> i32 {
    budget.status.as_ref().and_then(|status| status.disruptions_allowed).unwrap_or(0)
}

/// Returns the current and the desired number of healthy pods.
fn healthy_counts(status: &PodDisruptionBudgetStatus) -> (i32, i32) {
    (status.current_healthy.unwrap_or(0), status.desired_healthy.unwrap_or(0))
}

fn rejection_message(name: &str, status: &PodDisruptionBudgetStatus) -> String {
    let (healthy, desired) = healthy_counts(status);
    match conditions::find(&status.conditions, DISRUPTION_ALLOWED) {
        Some(condition) if condition.reason == SYNC_FAILED => format!(
            "The disruption budget {name} does not allow evicting pods currently because it failed sync: {}",
            condition.message
        ),
        _ if healthy <= desired => {
            format!("The disruption budget {name} needs {desired} healthy pods and has {healthy} currently")
        }
        _ => format!("The disruption budget {name} does not allow evicting pods currently"),
    }
}

/// Sets a PodDisruptionBudget's `DisruptionAllowed` condition to match `status.disruptionsAllowed`.
pub(crate) fn sync_allowed_condition(status: &mut PodDisruptionBudgetStatus, cx: &ReconcileContext) {
    let is_allowed = status.disruptions_allowed.unwrap_or(0) != 0;
    let reason = if is_allowed { "SufficientPods" } else { "InsufficientPods" };
    set_allowed_condition(status, is_allowed, reason, "", cx);
}

/// Sets a PodDisruptionBudget's `DisruptionAllowed` condition, with the `observedGeneration` of its status.
pub(crate) fn set_allowed_condition(
    status: &mut PodDisruptionBudgetStatus,
    is_allowed: bool,
    reason: &str,
    message: &str,
    cx: &ReconcileContext,
) {
    let desired = StatusConditionFields { kind: DISRUPTION_ALLOWED, status: is_allowed.into(), reason, message };
    conditions::set(&mut status.conditions, &desired, cx.now);
    let observed_generation = Some(status.observed_generation.unwrap_or(0));
    let condition = status.conditions.iter_mut().flatten().find(|condition| condition.type_ == DISRUPTION_ALLOWED);
    if let Some(condition) = condition {
        condition.observed_generation = observed_generation;
    }
}
