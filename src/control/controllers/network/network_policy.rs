//! Records a warning when a NetworkPolicy selects no pod. A policy with a mistyped label appears to work but protects
//! nothing.
//!
//! The proxy enforces NetworkPolicies.

use objects::selector::LabelSelector;
use state::{Key, State};

use crate::network::GROUP;
use crate::object::{emit, json, record};
use crate::{Controller, Plan, ReconcileContext};

/// Delay after a NetworkPolicy's creation before it is checked, in milliseconds, so that the pods of the same manifest
/// exist.
const CHECK_DELAY_MS: i64 = 5000;

/// The controller that warns about NetworkPolicies that select no pod.
pub const CONTROLLER: Controller = Controller {
    name: "networkpolicy",
    watches: &[(GROUP, "networkpolicies")],
    keys: |_, event| vec![event.key.clone()],
    reconcile,
    resync: |root| crate::controllers::keys_of(root, GROUP, "networkpolicies"),
};

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Plan {
    let mut plan = Plan::default();
    let Some(current) = state.get(key) else { return plan };
    if !plan.is_due(current.header.creation_ms + CHECK_DELAY_MS, cx) {
        return plan;
    }
    let policy = record::parse(current);
    let selector = json::at(&policy, "spec.podSelector");
    let selector = if selector.is_null() { LabelSelector::everything() } else { LabelSelector::from_stored(selector) };
    if !selector.is_empty() && emit::selected(state, ("", "pods"), &key.namespace, &selector).is_empty() {
        let message = format!("spec.podSelector ({selector}) selects no pod now");
        plan.commands.extend(emit::warn_once(state, &policy, ("network-policy", "NoPodsSelected"), &message, cx));
    }
    plan
}
