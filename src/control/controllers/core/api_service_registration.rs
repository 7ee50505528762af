//! Keeps a `Local` APIService for each built-in API version and each served version of a CustomResourceDefinition.
//! Counterpart of `autoregister` and `crdregistration`.
//!
//! These objects only inform clients; routing does not depend on them. The metrics APIs have none, so that a chart can
//! install its own. One key stands for one API group.
//!
//! **Invariant:** an APIService without the `automanaged` label is never deleted, and no spec is ever changed.

use std::collections::BTreeSet;

use objects::kinds::{api_service_fields, builtin_group_versions, is_builtin_group};
use objects::typed::DecodeError;
use serde_json::{Value, json};
use state::resource::{API_SERVICES, CRDS};
use state::{ChangeEvent, Key, State};

use crate::aggregation::availability::ApiServiceAvailability;
use crate::aggregation::{api_service_key, local_priorities};
use crate::{Controller, ReconcileContext, ReconcilePlan};

/// The label of the APIServices that this controller creates: `onstart` for built-in groups, otherwise `true`.
pub(crate) const AUTOMANAGED: &str = "kube-aggregator.kubernetes.io/automanaged";

/// The controller that creates and deletes the APIServices of locally served APIs.
pub const CONTROLLER: Controller = Controller {
    name: "apiservice-registration",
    watches: &[API_SERVICES, CRDS],
    keys: |_, event: &ChangeEvent| vec![group_key(group_of(&event.key))],
    reconcile,
    resync,
};

/// Returns the API group of an APIService or a CustomResourceDefinition, whose names both end with it.
fn group_of(key: &Key) -> &str {
    key.name.split_once('.').map_or("", |(_, group)| group)
}

fn group_key(group: &str) -> Key {
    api_service_key(group, "*")
}

fn resync(state: &State) -> Vec<Key> {
    let stored = [API_SERVICES, CRDS].into_iter().flat_map(|resource| state.list(resource, None));
    let mut groups: BTreeSet<&str> = stored.map(|(key, _)| group_of(key)).collect();
    for (group, _) in builtin_group_versions() {
        groups.insert(group);
    }
    groups.into_iter().map(group_key).collect()
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let group = group_of(key);
    let kinds = cx.kinds.clone();
    let mut missing: BTreeSet<&str> = BTreeSet::new();
    for resource in kinds.custom_resources_in(group) {
        missing.extend(resource.served().map(|kind| kind.version.as_str()));
    }
    // As in Kubernetes, the group of APIServices has no APIService itself.
    for (_, version) in builtin_group_versions().into_iter().filter(|(of, _)| *of == group && *of != API_SERVICES.group)
    {
        missing.insert(version);
    }
    for (key, current) in state.list(API_SERVICES, None).filter(|(key, _)| group_of(key) == group) {
        let is_served = missing.remove(key.name.split('.').next().unwrap_or_default());
        if current.header.fields.contains_key(api_service_fields::SERVICE) {
            continue;
        }
        if !is_served && current.header.labels.contains_key(AUTOMANAGED) {
            plan.delete(key, current, cx);
        } else {
            plan.writes.extend(ApiServiceAvailability::local().write(key, current, cx));
        }
    }
    for version in missing {
        plan.create(API_SERVICES, local_api_service(group, version), cx);
    }
    Ok(plan)
}

fn local_api_service(group: &str, version: &str) -> Value {
    let (group_priority, version_priority) = local_priorities(group, version);
    let mut spec =
        json!({"version": version, "groupPriorityMinimum": group_priority, "versionPriority": version_priority});
    if !group.is_empty() {
        spec["group"] = group.into();
    }
    let managed = if is_builtin_group(group) { "onstart" } else { "true" };
    json!({
        "apiVersion": "apiregistration.k8s.io/v1",
        "kind": "APIService",
        "metadata": {"name": format!("{version}.{group}"), "labels": {AUTOMANAGED: managed}},
        "spec": spec,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::ControllerTestHarness;

    #[test]
    fn local_api_services_follow_the_served_versions() {
        let mut world = ControllerTestHarness::new();
        let definition = objects::example_definition("example.com", "Widget", "widgets");
        let definition = world.create(CRDS, definition);
        world.settle_and_verify();
        for (group, version) in [("", "v1"), ("autoscaling", "v2"), ("example.com", "v1")] {
            let available = &world.object(&api_service_key(group, version))["status"]["conditions"][0];
            assert_eq!((&available["status"], &available["reason"]), (&json!("True"), &json!("Local")), "{group}");
        }
        world.remove(&definition);
        world.settle_and_verify();
        assert!(world.state.get(&api_service_key("example.com", "v1")).is_none());
    }
}
