//! What PodDisruptionBudgets say to an eviction, and what it takes of the one that guards the pod.
//!
//! The pod is deleted and its budget is charged by one command, which expects the versions of both that were judged here. So
//! evictions at the same moment take together no more than is allowed, and nothing is promised that does not happen: the
//! `disruptedPods` in which Kubernetes notes promises are never needed. How much is allowed the controller writes into the
//! budget ([`crate::controllers`], `disruption`).
//!
//! **Invariant:** an eviction that takes nothing of a budget leaves the healthy pods that it guards as many as they are.

use std::sync::Arc;

use objects::selector::LabelSelector;
use serde_json::{Map, Value, json};
use state::{Command, Key, Record, State};

use crate::json::Condition;
use crate::{Context, emit, json, record};

pub(crate) const GROUP: &str = "policy";
pub(crate) const BUDGETS: &str = "poddisruptionbudgets";
/// The condition of a budget that says whether anything is allowed.
pub(crate) const ALLOWED: &str = "DisruptionAllowed";
/// The reason of that condition while nothing can be said.
pub(crate) const SYNC_FAILED: &str = "SyncFailed";

/// Why a pod is not evicted now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refused {
    /// Its budget allows no disruption; the message says why.
    Budget(String),
    /// The controller has not looked at the budget since it was changed.
    Pending(String),
    /// Several budgets guard the pod, and they may disagree.
    Several,
}

/// What an eviction of the pod changes beside the pod: the budget that it takes from, if it does.
///
/// # Errors
/// When the pod must stay.
pub fn charge(root: &State, key: &Key, pod: &Record, cx: &Context) -> Result<Option<Command>, Refused> {
    let harmless = matches!(emit::field(pod, "status.phase"), "Pending" | "Succeeded" | "Failed");
    if harmless || pod.header.deletion_ms != 0 {
        return Ok(None);
    }
    let budgets = budgets_of(root, &key.namespace, pod);
    let (key, present) = match budgets.as_slice() {
        [] => return Ok(None),
        [budget] => *budget,
        _ => return Err(Refused::Several),
    };
    let mut budget = record::parse(present);
    if emit::field(pod, "ready") != "true" && spares_unready(&budget) {
        return Ok(None);
    }
    if json::count(&budget, "status.observedGeneration") < present.header.generation {
        return Err(Refused::Pending(key.name.clone()));
    }
    let allowed = json::count(&budget, "status.disruptionsAllowed");
    if allowed <= 0 {
        return Err(Refused::Budget(why_none(&key.name, &budget)));
    }
    json::set(&mut budget, "status.disruptionsAllowed", (allowed - 1).into());
    note_allowed(&mut budget, cx);
    Ok(emit::update(key, present, &budget))
}

/// Writes into a pod that is about to go why it does.
pub fn note_target(pod: &mut Value, cx: &Context) {
    let why = Condition {
        kind: "DisruptionTarget",
        status: "True",
        reason: "EvictionByEvictionAPI",
        message: "Eviction API: evicting",
    };
    json::set_condition(pod, &why, "", &cx.time());
}

/// The budgets that select the pod.
pub(crate) fn budgets_of<'a>(root: &'a State, namespace: &str, pod: &Record) -> Vec<(&'a Key, &'a Arc<Record>)> {
    let mut found = root.selecting(GROUP, BUDGETS, namespace, &pod.header.labels);
    found.retain(|(_, budget)| emit::is_selected(&selector(&record::parse(budget)), pod));
    found
}

/// Whom a budget guards: nobody where it says nothing, all pods where it demands nothing.
pub(crate) fn selector(budget: &Value) -> LabelSelector {
    LabelSelector::of(json::at(budget, "spec.selector"))
}

/// Whether a pod that is not ready may go for nothing: it is none of those that the budget counts.
fn spares_unready(budget: &Value) -> bool {
    let (healthy, desired) =
        (json::count(budget, "status.currentHealthy"), json::count(budget, "status.desiredHealthy"));
    json::text(budget, "spec.unhealthyPodEvictionPolicy") == "AlwaysAllow" || (healthy >= desired && desired > 0)
}

fn why_none(name: &str, budget: &Value) -> String {
    let (healthy, desired) =
        (json::count(budget, "status.currentHealthy"), json::count(budget, "status.desiredHealthy"));
    match json::condition(budget, ALLOWED) {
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

/// Brings the condition of a budget in line with what it allows.
pub(crate) fn note_allowed(budget: &mut Value, cx: &Context) {
    let (status, reason) = match json::count(budget, "status.disruptionsAllowed") {
        0 => ("False", "InsufficientPods"),
        _ => ("True", "SufficientPods"),
    };
    let [needed, all] = ["status.desiredHealthy", "status.expectedPods"].map(|path| json::count(budget, path));
    let never =
        (all > 0 && needed >= all).then(|| format!("it needs {needed} of {all} pods: none can ever be evicted"));
    note(budget, &Condition { kind: ALLOWED, status, reason, message: &never.unwrap_or_default() }, cx);
}

/// Sets a condition in the form of a `metav1.Condition`, which names the generation it is about.
pub(crate) fn note(budget: &mut Value, wanted: &Condition<'_>, cx: &Context) {
    let same = json::condition_status(budget, wanted.kind) == wanted.status;
    let since =
        json::condition(budget, wanted.kind).filter(|_| same).map(|present| present["lastTransitionTime"].clone());
    let mut made = Map::new();
    made.insert("type".into(), wanted.kind.into());
    made.insert("status".into(), wanted.status.into());
    made.insert("observedGeneration".into(), json::count(budget, "status.observedGeneration").into());
    made.insert("lastTransitionTime".into(), since.unwrap_or_else(|| json!(cx.time())));
    made.insert("reason".into(), wanted.reason.into());
    made.insert("message".into(), wanted.message.into());
    let conditions = json::list(budget, "status.conditions");
    match conditions.iter_mut().find(|condition| json::text(condition, "type") == wanted.kind) {
        Some(place) => *place = made.into(),
        None => conditions.push(made.into()),
    }
}
