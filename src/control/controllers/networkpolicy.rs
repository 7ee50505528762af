//! Says so when a NetworkPolicy selects no pod: with a mistyped label it protects nothing, and looks as if it did.
//!
//! Enforcing is the proxy's work.

use objects::selector::LabelSelector;
use state::{Key, State};

use crate::network::GROUP;
use crate::{Context, Plan, Row, emit, json, record};

/// The pods of the same manifest are there by then.
const PATIENCE_MS: i64 = 5000;

pub const ROW: Row = Row {
    name: "networkpolicy",
    watches: &[(GROUP, "networkpolicies")],
    keys: |_, event| vec![event.key.clone()],
    plan,
    resync: |root| super::keys_of(root, GROUP, "networkpolicies"),
};

fn plan(root: &State, key: &Key, cx: &mut Context) -> Plan {
    let mut plan = Plan::default();
    let Some(present) = root.get(key) else { return plan };
    if !plan.is_due(present.header.creation_ms + PATIENCE_MS, cx) {
        return plan;
    }
    let policy = record::parse(present);
    let selector = json::at(&policy, "spec.podSelector");
    let selector = if selector.is_null() { LabelSelector::everything() } else { LabelSelector::of(selector) };
    if !selector.is_empty() && emit::selected(root, ("", "pods"), &key.namespace, &selector).is_empty() {
        let message = format!("spec.podSelector ({selector}) selects no pod now");
        plan.commands.extend(emit::warn_once(root, &policy, ("network-policy", "NoPodsSelected"), &message, cx));
    }
    plan
}
