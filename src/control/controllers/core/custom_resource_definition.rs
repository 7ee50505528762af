//! The CustomResourceDefinition controller. It gives a name that has become free to a definition that waits for it, and
//! deletes the objects of a terminating definition. Upstream: the naming controller and `CRDFinalizer`.
//!
//! The API server creates no object of a terminating definition, so one that has no objects stays empty.
//!
//! **Invariant:** a definition is removed only after its objects. If a user removes its cleanup finalizer early, the
//! objects are removed regardless of their own finalizers, where Kubernetes would leave them unreachable in etcd.

use objects::crd::{API_APPROVAL_ANNOTATION, CLEANUP_FINALIZER};
use objects::meta;
use objects::typed::DecodeError;
use serde_json::json;
use state::resource::CRDS;
use state::{ChangeEvent, Key, Resource, State};

use crate::object::conditions::{ConditionStatus, StatusConditionFields};
use crate::object::{record, write};
use crate::registry::{self, definition_status};
use crate::{Controller, ReconcileContext, ReconcilePlan};

/// The controller that establishes and finalizes CustomResourceDefinitions.
pub const CONTROLLER: Controller = Controller {
    name: "custom-resource-definition",
    watches: &[],
    keys,
    reconcile,
    resync: |state| crate::controllers::keys_of(state, CRDS),
};

fn keys(state: &State, event: &ChangeEvent) -> Vec<Key> {
    let Key { group, resource, name, .. } = &event.key;
    if Resource::of(&event.key) == CRDS {
        let mut held = event.old.iter().flat_map(|old| &old.header.allocations);
        if !held.any(|allocation| state.allocation_holder(allocation) != Some(&event.key)) {
            return vec![event.key.clone()];
        }
        // A name was released, for which another definition of the same API group may wait.
        let group_of = |name: &str| name.split_once('.').map(|(_, group)| group.to_owned());
        let released_in = group_of(name);
        let all = state.list(CRDS, None).map(|(key, _)| key);
        return all.filter(|key| group_of(&key.name) == released_in).cloned().collect();
    }
    // A deleted object may have been the last one of a terminating definition, whose group always has a dot.
    if event.new.is_some() || !group.contains('.') {
        return Vec::new();
    }
    let definition = registry::definition_key(&format!("{resource}.{group}"));
    let is_terminating = state.get(&definition).is_some_and(|record| record.header.deletion_ms != 0);
    if is_terminating { vec![definition] } else { Vec::new() }
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let Some(current) = state.get(key) else { return Ok(plan) };
    let header = &current.header;
    let is_terminating = header.deletion_ms != 0;
    let has_finalizer = header.finalizers.iter().any(|finalizer| finalizer == CLEANUP_FINALIZER);
    let has_objects = registry::custom_objects(state, &key.name).next().is_some();
    if is_terminating && !has_objects && header.finalizers.iter().all(|finalizer| finalizer == CLEANUP_FINALIZER) {
        plan.writes.push(write::remove_key(key.clone()).if_unchanged(key, current));
        return Ok(plan);
    }
    if is_terminating {
        for (key, object) in registry::custom_objects(state, &key.name) {
            if plan.writes.is_full() {
                break;
            }
            let is_forced = !has_finalizer;
            plan.writes.extend(if is_forced {
                Some(write::remove(key, object))
            } else {
                write::delete(key, object, cx)
            });
        }
    }
    // A definition can have a megabyte of schemas, so the status is computed on an excerpt without them.
    let definition = registry::parse_definition(current, None)
        .map_err(|error| DecodeError { type_name: "CustomResourceDefinition", reason: error.to_string() })?;
    let old = json!({
        "metadata": {"name": key.name, "annotations": {API_APPROVAL_ANNOTATION: definition.api_approval}},
        "spec": {"group": definition.group, "names": definition.names},
        "status": {"acceptedNames": definition.accepted_names, "conditions": definition.conditions},
    });
    let mut new = old.clone();
    definition_status::update(&mut new, Some(&old), state, cx.now);
    if is_terminating {
        let (status, reason, message) = if has_objects {
            (ConditionStatus::True, "InstanceDeletionInProgress", "CustomResource deletion is in progress")
        } else {
            (ConditionStatus::False, "InstanceDeletionCompleted", "removed all instances")
        };
        let condition = StatusConditionFields { kind: "Terminating", status, reason, message };
        definition_status::set_condition(&mut new, &condition, cx.now);
    }
    if !meta::semantic_eq(&new["status"], &old["status"]) {
        let mut object = record::parse(current)?;
        for field in ["acceptedNames", "conditions"] {
            meta::copy(&mut object, &new, &["status", field]);
        }
        plan.update_status(key, current, &object, cx);
    } else if is_terminating && !has_objects {
        plan.writes.extend(write::remove_finalizer(key, current, CLEANUP_FINALIZER, cx));
    }
    Ok(plan)
}
