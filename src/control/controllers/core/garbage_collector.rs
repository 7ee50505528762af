//! The garbage collector: deletes objects whose owners are all gone, removes references to such owners from objects
//! that have another one, and serves the finalizers `foregroundDeletion` and `orphan`. Upstream: `attemptToDeleteItem`.
//!
//! It differs from upstream only where it keeps an object that upstream deletes, ends a wait that upstream never ends,
//! or does not depend on a race:
//! - The dependents of a custom object are collected even if its CustomResourceDefinition is removed first.
//! - An owner is identified by its uid alone; a wrong name in the reference does not make the reference dangling.
//! - An `orphan` finalizer on a dependent is honored even when its owner is deleted in the foreground.
//! - Orphaning removes dangling references in the same write, so the result does not depend on which key is reconciled
//!   first.
//! - A dependent with an unresolvable reference does not block the foreground deletion of another of its owners.
//! - A reserved object or a system namespace only loses its obsolete references.
//!
//! **Invariant:** an object with a solid or an unresolvable owner is never deleted.

use std::collections::BTreeSet;
use std::sync::Arc;

use objects::typed::{DecodeError, PartialObjectMetadata};
use objects::{ServedKindSet, kind_name_allocation};
use state::resource::{CRDS, PODS};
use state::{ChangeEvent, ChangeKind, Key, Record, Resource, State, WatchTopic};

use crate::admission::is_immortal_namespace;
use crate::aggregation::RemoteApiService;
use crate::index_cache::{IndexChange, IndexScope, PodIndex, PodIndexReader};
use crate::object::write::{self, FOREGROUND_FINALIZER, ORPHAN_FINALIZER};
use crate::object::{query, record, reserved};
use crate::{Controller, ReconcileContext, ReconcilePlan, WriteBatch};

/// The garbage collector, which deletes objects whose owners no longer exist.
pub const CONTROLLER: Controller = Controller { name: "gc", watches: &[], keys, reconcile, resync };

fn keys(state: &State, event: &ChangeEvent) -> Vec<Key> {
    let mut found = Vec::new();
    if let Some(new) = &event.new {
        let owners_changed = event.old.as_ref().is_none_or(|old| old.header.owners != new.header.owners);
        if (owners_changed && !new.header.owners.is_empty()) || is_waiting(new) {
            found.push(event.key.clone());
        }
    }
    // Other changes of a dependent, such as of its status, do not concern its owners.
    if let Some(old) = &event.old
        && query::changes(event, |record| &record.header.owners)
    {
        if event.kind() == ChangeKind::Deleted {
            found.extend(state.owned_by(&old.header.uid).cloned());
        }
        // An owner that is being deleted in the foreground or with orphaning may have been waiting for this dependent.
        let owners = old.header.owners.iter().filter_map(|owner| state.by_uid(&owner.uid));
        found.extend(owners.filter(|key| state.get(key).is_some_and(|owner| is_waiting(owner))).cloned());
    }
    found
}

fn resync(state: &State) -> Vec<Key> {
    let concerned = |key: &Key, record: &Record| {
        is_waiting(record) || !ClassifiedOwnerReferences::look_up(state, key, record).obsolete().is_empty()
    };
    query::all_objects(state).filter(|(key, record)| concerned(key, record)).map(|(key, _)| key.clone()).collect()
}

/// Returns whether the object is terminating and has the `foregroundDeletion` or `orphan` finalizer.
fn is_waiting(record: &Record) -> bool {
    is_held_by(record, FOREGROUND_FINALIZER) || is_held_by(record, ORPHAN_FINALIZER)
}

fn is_held_by(record: &Record, finalizer: &str) -> bool {
    record.header.deletion_ms != 0 && record.header.finalizers.iter().any(|f| f == finalizer)
}

/// The owner references of one object by the state of their owners. Upstream: `classifyReferences`.
#[derive(Default)]
struct ClassifiedOwnerReferences<'a> {
    /// Whether an owner exists that does not wait for the deletion of its dependents.
    has_solid: bool,
    /// Whether there is a reference whose owner cannot be looked up; see [`has_unknown_owner`].
    has_unresolvable: bool,
    /// The owners that are being deleted in the foreground.
    waiting: Vec<(&'a Key, &'a Record)>,
    /// The uids of owners that do not exist, or exist in another namespace. Empty if a reference is unresolvable.
    dangling: Vec<&'a str>,
}

impl<'a> ClassifiedOwnerReferences<'a> {
    /// Classifies the references by UID alone, without checking that their kinds are served.
    fn look_up(state: &'a State, key: &Key, record: &'a Record) -> Self {
        let mut owners = Self::default();
        for reference in &record.header.owners {
            let found = state.by_uid(&reference.uid).and_then(|owner_key| Some((owner_key, &**state.get(owner_key)?)));
            match found.filter(|(owner_key, _)| owner_key.namespace.is_empty() || owner_key.namespace == key.namespace)
            {
                Some((owner_key, owner))
                    if is_held_by(owner, FOREGROUND_FINALIZER) && !is_held_by(owner, ORPHAN_FINALIZER) =>
                {
                    owners.waiting.push((owner_key, owner));
                }
                Some(_) => owners.has_solid = true,
                None => owners.dangling.push(&reference.uid),
            }
        }
        owners
    }

    fn classify(state: &'a State, kinds: &ServedKindSet, key: &Key, record: &'a Record) -> Self {
        let mut owners = Self::look_up(state, key, record);
        // The body is parsed only when the result matters.
        if !owners.obsolete().is_empty() && has_unknown_owner(state, kinds, key, record) {
            owners.has_unresolvable = true;
            owners.dangling.clear();
        }
        owners
    }

    /// The uids of the references that no longer keep the object.
    fn obsolete(&self) -> Vec<&'a str> {
        let waiting = self.waiting.iter().map(|&(_, owner)| owner.header.uid.as_str());
        waiting.chain(self.dangling.iter().copied()).collect()
    }
}

/// Whether an owner is of a kind or version that is not served, or is namespaced while the object is not.
pub(crate) fn has_unknown_owner(state: &State, kinds: &ServedKindSet, key: &Key, record: &Record) -> bool {
    // The owners of a damaged object are unknown, so it is kept.
    let Some(PartialObjectMetadata { metadata }) = record::decode_or_skip(record) else { return true };
    metadata.owner_references.iter().flatten().any(|owner| {
        let (group, version) = owner.api_version.split_once('/').unwrap_or(("", &owner.api_version));
        // An aggregated API server takes precedence over a definition, and keeps its objects outside the store.
        if RemoteApiService::find(state, group, version).is_some() {
            return true;
        }
        let served = kinds.by_kind(group, &owner.kind).and_then(|kind| kinds.by_version(group, version, &kind.plural));
        match served {
            Some((kind, _)) => key.namespace.is_empty() && kind.namespaced,
            None => !was_definition_deleted(state, group, &owner.kind, record),
        }
    })
}

/// Returns whether the history shows that a custom kind was removed, with all its objects, after `dependent` was
/// created. The definition is often gone before the dependents of its last objects are collected.
fn was_definition_deleted(state: &State, group: &str, kind: &str, dependent: &Record) -> bool {
    let topic = WatchTopic::resource(CRDS);
    let name = kind_name_allocation(group, kind);
    let mut events = state.retained_events_on(topic, dependent.created);
    state.allocation_holder(&name).is_none()
        && events.any(|event| event.new.is_none() && event.old.iter().any(|old| old.header.allocations.contains(&name)))
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let Some(current) = state.get(key) else { return Ok(plan) };
    if is_held_by(current, ORPHAN_FINALIZER) {
        orphan_dependents(state, key, current, cx, &mut plan);
    } else if is_held_by(current, FOREGROUND_FINALIZER) {
        delete_dependents(state, key, current, cx, &mut plan);
    } else {
        plan.writes.extend(collect(state, key, current, cx));
    }
    Ok(plan)
}

/// Deletes the object if no owner keeps it, and otherwise removes its obsolete owner references.
fn collect(state: &State, key: &Key, record: &Record, cx: &ReconcileContext) -> Option<WriteBatch> {
    if record.header.deletion_ms != 0 {
        return None;
    }
    let owners = ClassifiedOwnerReferences::classify(state, &cx.kinds, key, record);
    let obsolete = owners.obsolete();
    if obsolete.is_empty() {
        return None;
    }
    // A pod does not wait for its dependents: a claim that it owns is protected until the pod is gone.
    let has_dependents = Resource::of(key) != PODS && state.owned_by(&record.header.uid).next().is_some();
    // Whoever may delete an owner must not thereby delete what admission would not let them delete.
    let is_protected = reserved::contains(key) || is_immortal_namespace(key);
    let intent = if owners.has_solid || owners.has_unresolvable || is_protected {
        write::remove_owners(key, record, &obsolete, cx)
    } else if has_dependents && !owners.waiting.is_empty() {
        write::delete_in_foreground(key, record, cx)
    } else {
        write::delete(key, record, cx)
    }?;
    // A second DELETE can still change the policy of a waiting owner to Orphan.
    Some(owners.waiting.iter().fold(intent, |intent, (key, owner)| intent.if_unchanged(key, owner)))
}

/// Removes the owner from its dependents, and then its `orphan` finalizer.
fn orphan_dependents(state: &State, key: &Key, current: &Record, cx: &ReconcileContext, plan: &mut ReconcilePlan) {
    let uid = current.header.uid.as_str();
    if state.owned_by(uid).next().is_none() {
        plan.writes.extend(write::remove_finalizer(key, current, ORPHAN_FINALIZER, cx));
    }
    plan.writes.extend(state.dependents(uid).filter_map(|(dependent, record)| {
        // If only obsolete references were left, the dependent would be collected after all.
        let mut uids = ClassifiedOwnerReferences::classify(state, &cx.kinds, dependent, record).obsolete();
        uids.push(uid);
        write::remove_owners(dependent, record, &uids, cx)
    }));
}

/// Deletes an owner's dependents in the foreground, and removes its finalizer once no blocking dependent is left.
fn delete_dependents(state: &State, key: &Key, current: &Record, cx: &ReconcileContext, plan: &mut ReconcilePlan) {
    let owner = Owner { uid: current.header.uid.clone(), namespace: key.namespace.clone() };
    let is_blocked = PodIndexReader::new(state, key, cx).read::<Dependents, _>(owner, |dependents, _| {
        plan.writes.extend(dependents.alive.iter().filter_map(|key| collect(state, key, state.get(key)?, cx)));

        // Objects that own each other must not wait for ever.
        let ancestor_uids = ancestors(state, current);
        dependents.blocking.iter().any(|uid| !ancestor_uids.contains(uid.as_str()))
    });
    if !is_blocked {
        plan.writes.extend(write::remove_finalizer(key, current, FOREGROUND_FINALIZER, cx));
    }
}

/// An object that is being deleted in the foreground.
#[derive(PartialEq)]
struct Owner {
    uid: String,
    namespace: String,
}

/// The dependents of an [`Owner`], of any kind.
#[derive(Default)]
struct Dependents {
    /// The dependents that have no deletion timestamp yet.
    alive: BTreeSet<Key>,
    /// The UIDs of the dependents whose reference has `blockOwnerDeletion`.
    blocking: BTreeSet<String>,
}

impl PodIndex for Dependents {
    type Inputs = Owner;
    const SCOPE: IndexScope = IndexScope::AllObjects;

    fn scan<'a>(owner: &'a Owner, state: &'a State, _: &'a str) -> Vec<(&'a Key, &'a Arc<Record>)> {
        state.dependents(&owner.uid).collect()
    }

    fn apply(&mut self, owner: &Owner, key: &Key, record: &Arc<Record>, change: IndexChange) -> bool {
        let references = || record.header.owners.iter().filter(|reference| reference.uid == owner.uid);
        if references().next().is_none() {
            return false;
        }

        // A namespaced object cannot own anything outside its namespace.
        let is_valid = owner.namespace.is_empty() || owner.namespace == key.namespace;
        let blocks = is_valid && references().any(|reference| reference.block_deletion);
        change.update_set_if(&mut self.blocking, &record.header.uid, blocks);
        change.update_set_if(&mut self.alive, key, record.header.deletion_ms == 0);
        true
    }
}

/// Returns the UIDs of all direct and indirect owners of an object.
fn ancestors<'a>(state: &'a State, record: &'a Record) -> BTreeSet<&'a str> {
    let mut found = BTreeSet::new();
    let mut open = vec![record];
    while let Some(record) = open.pop() {
        for owner in &record.header.owners {
            if found.insert(owner.uid.as_str()) {
                open.extend(state.by_uid(&owner.uid).and_then(|key| state.get(key)).map(|record| &**record));
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use objects::meta;
    use serde_json::{Value, json};
    use state::resource::{CONFIG_MAPS, DEPLOYMENTS, PODS, PRIORITY_CLASSES, REPLICA_SETS};

    use super::*;
    use crate::harness::ControllerTestHarness;
    use crate::object::json;

    fn config_map(name: &str, owners: &[(&Value, bool)]) -> Value {
        let owners: Vec<Value> = owners
            .iter()
            .map(|(owner, block)| {
                let mut reference = objects::meta::owner_reference(owner);
                reference["controller"] = false.into();
                reference["blockOwnerDeletion"] = (*block).into();
                reference
            })
            .collect();
        json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": { "name": name, "namespace": "default", "ownerReferences": owners },
        })
    }

    /// Creates four ConfigMaps and returns their keys: `a` and `b` own `both`, and `a` alone owns `one`.
    fn family() -> (ControllerTestHarness, [Key; 4]) {
        let mut world = ControllerTestHarness::new();
        let a = world.create(CONFIG_MAPS, config_map("a", &[]));
        let b = world.create(CONFIG_MAPS, config_map("b", &[]));
        let owner_a = world.object(&a);
        let owner_b = world.object(&b);
        let both = world.create(CONFIG_MAPS, config_map("both", &[(&owner_a, true), (&owner_b, true)]));
        let one = world.create(CONFIG_MAPS, config_map("one", &[(&owner_a, true)]));
        world.settle_and_verify();
        (world, [a, b, both, one])
    }

    fn alive(world: &ControllerTestHarness, keys: &[Key]) -> Vec<String> {
        keys.iter().filter(|key| world.state.get(key).is_some()).map(|key| key.name.clone()).collect()
    }

    fn mark(world: &mut ControllerTestHarness, key: &Key, finalizer: &str) {
        let mut object = world.object(key);
        json::set(&mut object, "metadata.finalizers", json!([finalizer]));
        json::set(&mut object, "metadata.deletionTimestamp", "2026-01-02T03:04:05Z".into());
        world.put(&object, key);
    }

    #[test]
    fn dependents_without_an_existing_owner_are_deleted() {
        let (mut world, keys) = family();
        world.remove(&keys[0]);
        world.settle_and_verify();
        assert_eq!(alive(&world, &keys), ["b", "both"]);
        world.remove(&keys[1]);
        world.settle_and_verify();
        assert!(alive(&world, &keys).is_empty());
    }

    #[test]
    fn reserved_objects_and_system_namespaces_outlive_their_owners() {
        for is_foreground in [false, true] {
            let mut world = ControllerTestHarness::new();
            let owner = world.create(
                PRIORITY_CLASSES,
                json!({
                    "apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "owner"},
                }),
            );
            let mut keys = vec![Key::namespace("kube-system")];
            for name in ["hactl-cloud", "other"] {
                let mut map = config_map(name, &[]);
                map["metadata"]["namespace"] = "kube-system".into();
                keys.push(world.create(CONFIG_MAPS, map));
            }
            let reference = meta::owner_reference(&world.object(&owner));
            for key in &keys {
                world.change(key, "metadata.ownerReferences", json!([reference]));
            }

            if is_foreground {
                mark(&mut world, &owner, FOREGROUND_FINALIZER);
            } else {
                world.remove(&owner);
            }
            world.settle_and_verify();

            assert_eq!(alive(&world, &keys), ["kube-system", "hactl-cloud"]);
            assert!(world.state.get(&owner).is_none());
        }
    }

    #[test]
    fn foreground_deletes_dependents_and_orphan_keeps_them() {
        let (mut world, keys) = family();
        mark(&mut world, &keys[0], ORPHAN_FINALIZER);
        world.settle_and_verify();
        assert_eq!(alive(&world, &keys), ["b", "both", "one"]);
        assert!(world.state.get(&keys[3]).expect("there").header.owners.is_empty());
        let (mut world, keys) = family();
        mark(&mut world, &keys[0], FOREGROUND_FINALIZER);
        world.settle();
        // `both` blocks the deletion, but `b` still owns it, so only its reference to `a` is removed.
        assert_eq!(alive(&world, &keys), ["b", "both"]);
    }

    #[test]
    fn foreground_reaches_the_dependents_of_dependents() {
        let mut world = ControllerTestHarness::with_nodes(1);
        let web = world.create(DEPLOYMENTS, crate::harness::deployment("web", 2));
        world.settle_and_verify();
        world.dead_nodes.insert("node-1".into());
        mark(&mut world, &web, FOREGROUND_FINALIZER);
        world.settle();
        assert_eq!(world.list(PODS, "default").len(), 2, "stopping");
        assert_eq!(world.list(REPLICA_SETS, "default").len(), 1, "waits for its pods");
        assert!(world.state.get(&web).is_some());
        world.dead_nodes.clear();
        world.settle_and_verify();
        assert!(world.state.get(&web).is_none() && world.pods().is_empty());
    }

    #[test]
    fn a_dependent_that_is_adopted_concurrently_is_kept() {
        let (mut world, [a, b, _, one]) = family();
        world.remove(&a);
        let mut cx = world.cx();
        let plan = reconcile(&world.state, &one, &mut cx).expect("a plan");
        assert_eq!(plan.writes.len(), 1);
        let owner = world.object(&b);
        world.edit(&one, |one| {
            one["metadata"]["ownerReferences"] =
                config_map("x", &[(&owner, false)])["metadata"]["ownerReferences"].clone();
        });
        let outcome = world.write(plan.writes[0].clone());
        assert_eq!(outcome.rejection, Some(state::CommandRejection::Conflict(one.clone())));
        world.settle_and_verify();
        assert_eq!(alive(&world, &[one]), ["one"]);
    }

    #[test]
    fn unresolvable_owners_count_as_existing() {
        let mut world = ControllerTestHarness::new();
        let owned = |api_version: &str, kind: &str| json!([{ "apiVersion": api_version, "kind": kind, "name": "o", "uid": "gone" }]);
        let mut map = config_map("of-a-custom-resource", &[]);
        map["metadata"]["ownerReferences"] = owned("example.com/v1", "Widget");
        let mut orphan = config_map("of-a-map", &[]);
        orphan["metadata"]["ownerReferences"] = owned("v1", "ConfigMap");
        let class = |name: &str, owners: Value| {
            json!({
                "apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass",
                "metadata": { "name": name, "ownerReferences": owners },
            })
        };
        let keys = [
            world.create(CONFIG_MAPS, map),
            world.create(CONFIG_MAPS, orphan),
            world.create(PRIORITY_CLASSES, class("of-a-map", owned("v1", "ConfigMap"))),
            world.create(PRIORITY_CLASSES, class("of-a-node", owned("v1", "Node"))),
        ];
        world.settle_and_verify();
        assert_eq!(alive(&world, &keys), ["of-a-custom-resource", "of-a-map"]);
        assert!(world.state.get(&keys[1]).is_none() && world.state.get(&keys[2]).is_some());
    }

    #[test]
    fn objects_in_an_ownership_cycle_are_deleted() {
        let mut world = ControllerTestHarness::new();
        let a = world.create(CONFIG_MAPS, config_map("a", &[]));
        let owner = world.object(&a);
        let b = world.create(CONFIG_MAPS, config_map("b", &[(&owner, true)]));
        let owner = world.object(&b);
        world.edit(&a, |a| {
            a["metadata"]["ownerReferences"] = config_map("a", &[(&owner, true)])["metadata"]["ownerReferences"].clone()
        });
        world.settle_and_verify();
        mark(&mut world, &a, FOREGROUND_FINALIZER);
        world.settle_and_verify();
        assert!(alive(&world, &[a, b]).is_empty());
    }

    /// Builds ConfigMaps from `name:owner,owner` words and deletes some, one policy each. The owner `gone` never
    /// existed, `widget` is of an unknown kind and `beta` of a version that is not served. A `+finalizer` suffix adds a
    /// finalizer. Returns what is left in the same notation, with `*` after an object that is being deleted.
    fn survivors(objects: &str, deletions: &[(&str, &str)], settle_between: bool) -> String {
        let mut world = ControllerTestHarness::new();
        let key = |name: &str| CONFIG_MAPS.key("default", name);
        let mut keys = Vec::new();
        for word in objects.split(' ') {
            let (word, finalizer) = word.split_once('+').unwrap_or((word, ""));
            let (name, owners) = word.split_once(':').unwrap_or((word, ""));
            let references = owners.split_terminator(',').map(|owner| {
                let (api_version, kind) = match owner {
                    "widget" => ("example.com/v1", "Widget"),
                    "beta" => ("apps/v1beta1", "Deployment"),
                    _ => ("v1", "ConfigMap"),
                };
                let uid = world.state.get(&key(owner)).map_or(owner, |record| &record.header.uid);
                json!({"apiVersion": api_version, "kind": kind, "name": owner, "uid": uid, "blockOwnerDeletion": true})
            });
            let mut object = config_map(name, &[]);
            object["metadata"]["ownerReferences"] = references.collect();
            object["metadata"]["finalizers"] = finalizer.split_terminator(',').collect();
            keys.push(world.create(CONFIG_MAPS, object));
        }
        for &(name, finalizer) in deletions {
            if settle_between {
                world.settle();
            }
            match finalizer {
                BACKGROUND => world.delete(&key(name)),
                _ => mark(&mut world, &key(name), finalizer),
            }
        }
        world.settle_and_verify();
        let left = alive(&world, &keys).into_iter().map(|name| {
            let object = world.object(&key(&name));
            let owners = Vec::from_iter(meta::owners(&object).into_iter().map(|owner| owner.name)).join(",");
            let marker = if meta::is_deleting(&object) { "*" } else { "" };
            format!("{name}{marker}:{owners}").trim_end_matches(':').to_owned()
        });
        Vec::from_iter(left).join(" ")
    }

    const BACKGROUND: &str = "";

    #[test]
    fn only_objects_that_nothing_keeps_are_collected() {
        for (objects, deletions, expected) in [
            ("a b x:a,b", &[("a", BACKGROUND)][..], "b x:b"),
            ("a b x:a,b", &[("a", BACKGROUND), ("b", ORPHAN_FINALIZER)], "x"),
            ("a b x:a,b", &[("a", FOREGROUND_FINALIZER), ("b", ORPHAN_FINALIZER)], "x"),
            ("a b x:a,b", &[("a", BACKGROUND), ("b", FOREGROUND_FINALIZER)], ""),
            ("a x:a,gone", &[], "a x:a"),
            ("a x:a,gone", &[("a", ORPHAN_FINALIZER)], "x"),
            ("x:widget,gone", &[], "x:widget,gone"),
            ("x:beta", &[], "x:beta"),
            ("a x:a,widget", &[("a", BACKGROUND)], "x:a,widget"),
            ("a x:a,widget", &[("a", FOREGROUND_FINALIZER)], "x:widget"),
            ("a m:a+orphan x:m", &[("a", BACKGROUND)], "x"),
            ("a m:a+orphan x:m", &[("a", FOREGROUND_FINALIZER)], "x"),
            ("a m:a x:m+example.com/hold", &[("a", BACKGROUND)], "x*:m"),
            ("a m:a x:m+example.com/hold", &[("a", FOREGROUND_FINALIZER)], "a* m*:a x*:m"),
            ("a m:a+foregroundDeletion x:m+example.com/hold", &[("a", BACKGROUND)], "m*:a x*:m"),
            ("a b x:a,b+example.com/hold", &[("x", BACKGROUND), ("a", FOREGROUND_FINALIZER)], "a* b x*:a,b"),
        ] {
            for settle_between in [true, false] {
                let left = survivors(objects, deletions, settle_between);
                assert_eq!(left, expected, "{objects} after {deletions:?}, settled between: {settle_between}");
            }
        }
    }

    #[test]
    fn an_owner_in_another_namespace_does_not_count() {
        let (mut world, [a, ..]) = family();
        let mut stray = config_map("stray", &[(&world.object(&a), true)]);
        stray["metadata"]["namespace"] = "kube-system".into();
        let stray = world.create(CONFIG_MAPS, stray);
        world.settle_and_verify();
        assert_eq!(alive(&world, &[a, stray]), ["a"]);
    }

    #[test]
    fn a_late_deletion_is_rejected_when_the_owner_orphans_its_dependents_after_all() {
        let (mut world, [a, _, _, one]) = family();
        mark(&mut world, &a, FOREGROUND_FINALIZER);
        let mut cx = world.cx();
        let late = reconcile(&world.state, &a, &mut cx).expect("a plan");
        assert!(!late.writes.is_empty());
        mark(&mut world, &a, ORPHAN_FINALIZER);
        late.writes.iter().for_each(|intent| drop(world.write(intent.clone())));
        world.settle_and_verify();
        assert_eq!(alive(&world, &[a, one]), ["one"]);
    }
}
