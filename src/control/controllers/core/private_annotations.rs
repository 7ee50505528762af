//! Hides the [private annotations](crate::object::private) that were written before an upgrade was finished.
//!
//! Any write would hide them, but Helm and kubectl compare the templates of a Deployment and its ReplicaSets, so those
//! must not wait for one. Pods do.

use std::time::Duration;

use objects::typed::DecodeError;
use state::{ChangeEvent, Key, State};

use crate::object::{private, write};
use crate::{Controller, ReconcileContext, ReconcilePlan};

/// Raising the state version causes no event, so it is polled during an upgrade.
const VERSION_POLL_INTERVAL: Duration = Duration::from_secs(10);

const WATCHED: [(&str, &str); 5] = [
    ("apps", "deployments"),
    ("apps", "replicasets"),
    ("apps", "statefulsets"),
    ("apps", "daemonsets"),
    ("networking.k8s.io", "ingresses"),
];

/// The controller that hides the private annotations of older records.
pub const CONTROLLER: Controller =
    Controller { name: "private-annotations", watches: &WATCHED, keys, reconcile, resync };

fn keys(_: &State, event: &ChangeEvent) -> Vec<Key> {
    match &event.new {
        Some(new) if private::may_be_visible(&event.key, &new.body) => vec![event.key.clone()],
        _ => Vec::new(),
    }
}

fn resync(state: &State) -> Vec<Key> {
    let all = WATCHED.iter().flat_map(|(group, resource)| state.list(group, resource, None));
    let visible = all.filter(|(key, stored)| private::may_be_visible(key, &stored.body));
    visible.map(|(key, _)| key.clone()).collect()
}

fn reconcile(state: &State, key: &Key, _: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let Some(current) = state.get(key) else { return Ok(plan) };
    if private::is_supported(state) {
        plan.writes.extend(write::hide_private(key, current));
    } else {
        plan.requeue_after(VERSION_POLL_INTERVAL);
    }
    Ok(plan)
}
