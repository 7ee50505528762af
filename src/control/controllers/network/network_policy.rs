//! Records a warning when a NetworkPolicy selects no pod. A policy with a mistyped label appears to work but protects
//! nothing.
//!
//! The proxy enforces NetworkPolicies.

use k8s_openapi::api::networking::v1::NetworkPolicy;
use objects::selector::LabelSelector;
use objects::typed::DecodeError;
use state::resource::{NETWORK_POLICIES, PODS};
use state::{Key, State};

use crate::object::{event, query, record};
use crate::{Controller, ReconcileContext, ReconcilePlan};

/// Delay after a NetworkPolicy's creation before it is checked, in milliseconds, so that the pods of the same manifest
/// exist.
const CHECK_DELAY_MS: i64 = 5000;

/// The controller that warns about NetworkPolicies that select no pod.
pub const CONTROLLER: Controller = Controller {
    name: "networkpolicy",
    watches: &[NETWORK_POLICIES],
    keys: |_, event| vec![event.key.clone()],
    reconcile,
    resync: |state| crate::controllers::keys_of(state, NETWORK_POLICIES),
};

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let Some(current) = state.get(key) else { return Ok(plan) };
    if !plan.is_delay_over(current.header.creation_ms, CHECK_DELAY_MS, cx) {
        return Ok(plan);
    }
    let policy = record::read::<NetworkPolicy>(current)?;
    let Some(selector) = policy.spec.as_ref().and_then(|spec| spec.pod_selector.as_ref()) else { return Ok(plan) };
    let selector = LabelSelector::from_typed(Some(selector));
    if !selector.is_empty() && query::selected(state, PODS, &key.namespace, &selector).is_empty() {
        let message = format!("spec.podSelector ({selector}) selects no pod now");
        plan.writes.extend(event::warn_once(state, policy.raw(), ("network-policy", "NoPodsSelected"), &message, cx));
    }
    Ok(plan)
}
