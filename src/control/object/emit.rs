//! Builds the commands with which controllers write: creation with defaulting and admission, updates and deletions with
//! preconditions, and Events. It also has the accessors for record headers.
//!
//! **Invariant:** every command has preconditions on the objects that its plan read, so an outdated plan changes
//! nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use objects::selector::LabelSelector;
use objects::{Kind, Kinds, meta};
use serde_json::{Value, json};
use state::{Command, CommandOp, CompactStringMap, Key, Precondition, Record, State};

use crate::auth::authorizer;
use crate::object::{json, record};
use crate::{ReconcileContext, admission, budget};

/// The finalizer for foreground deletion, which keeps an owner until its dependents are deleted.
pub const FOREGROUND_FINALIZER: &str = "foregroundDeletion";
/// The finalizer for orphaning, which keeps an owner until the references to it are removed from its dependents.
pub const ORPHAN_FINALIZER: &str = "orphan";
/// Default for a pod's `terminationGracePeriodSeconds`.
const DEFAULT_GRACE_PERIOD_SECONDS: i64 = 30;
/// An Event larger than this many bytes was not written by a controller, and its count is not incremented.
const MAX_EVENT_BYTES: u64 = 64 << 10;

/// Returns the built-in kind for a resource, or `None` if this version does not know the resource.
pub fn kind(group: &str, resource: &str) -> Option<&'static Kind> {
    Kinds::builtin().by_resource(group, resource)
}

/// Builds a command from preconditions and a single operation.
pub fn command(preconditions: Vec<Precondition>, op: CommandOp) -> Command {
    Command { preconditions, ops: vec![op], ..Command::default() }
}

/// Returns the command that creates an object as the controller manager, after setting its UID and creation time and
/// running defaulting and admission.
///
/// # Errors
/// Returns the reason why admission or validation rejected the object.
pub fn create(
    state: &State,
    group: &str,
    resource: &str,
    object: Value,
    cx: &mut ReconcileContext,
) -> Result<Command, String> {
    create_as(&controllers_user(), state, (group, resource), object, cx)
}

/// Returns the command that creates an object as the given user, after defaulting and admission.
///
/// # Errors
/// Returns the reason why admission or validation rejected the object.
pub fn create_as(
    user: &authorizer::UserIdentity,
    state: &State,
    (group, resource): (&str, &str),
    mut object: Value,
    cx: &mut ReconcileContext,
) -> Result<Command, String> {
    let kind = kind(group, resource).ok_or_else(|| format!("{resource} of {group:?} are not known here"))?;
    json::set(&mut object, "metadata.uid", cx.uid().into());
    json::set(&mut object, "metadata.creationTimestamp", cx.time().into());
    kind.default(&mut object);
    let settings = cx.settings.clone();
    let mut request = admission::AdmissionRequest {
        kind,
        subresource: "",
        operation: admission::AdmissionOperation::Create,
        object: &mut object,
        old: None,
        user,
        now: cx.now,
        seed: cx.next_random(),
        settings: &settings,
    };
    admission::mutate(&mut request, state).map_err(|denied| denied.to_string())?;
    kind.default(request.object);
    kind.prepare_create(request.object);
    // For these kinds only the template was validated, and admission may have added unsupported fields.
    let errors = if matches!(resource, "pods" | "jobs" | "persistentvolumeclaims") {
        kind.validate(request.object, None)
    } else {
        Vec::new()
    };
    if !errors.is_empty() {
        return Err(objects::aggregate(&errors));
    }
    admission::validate(&request, state).map_err(|denied| denied.to_string())?;
    let put = record::put(kind, &object).map_err(|error| error.to_string())?;
    Ok(command(vec![Precondition::absent(put.key.clone())], CommandOp::put(put)))
}

/// Returns the reason why the command would exceed a ResourceQuota of its namespace in this state, if it would.
pub fn quota_violation(state: &State, command: &Command) -> Option<String> {
    budget::puts(command)
        .find_map(|put| state.exceeded_quota(&put.key, &put.header))
        .map(|exceeded| admission::quota_exceeded_message(&exceeded))
}

/// Returns the user as which controllers create objects.
fn controllers_user() -> authorizer::UserIdentity {
    authorizer::UserIdentity {
        name: "system:kube-controller-manager".into(),
        groups: vec!["system:masters".into(), "system:authenticated".into()],
        ..authorizer::UserIdentity::default()
    }
}

/// Returns the command that replaces an object if it is still at the revision that was read, or `None` if nothing would
/// change.
pub fn update(key: &Key, current: &Record, object: &Value) -> Option<Command> {
    let put = record::put(kind(&key.group, &key.resource)?, object).ok()?;
    if put.body == current.body && put.header == current.header {
        return None;
    }
    Some(command(vec![Precondition::revision(key.clone(), current.revision)], CommandOp::put(put)))
}

/// Like [`update`], but for a spec change: also increments `metadata.generation` if the kind has one.
pub fn update_spec(key: &Key, current: &Record, object: &mut Value) -> Option<Command> {
    update(key, current, object)?;
    if kind(&key.group, &key.resource)?.has_generation() {
        json::set(object, "metadata.generation", (meta::generation(object) + 1).into());
    }
    update(key, current, object)
}

/// Returns the command that removes an object immediately, ignoring its finalizers.
pub fn remove(key: &Key, current: &Record) -> Command {
    command(vec![Precondition::uid(key.clone(), current.header.uid.clone())], CommandOp::delete(key.clone()))
}

/// Returns the command that deletes an object as an API DELETE would. A running pod gets a deletion timestamp and grace
/// period, an object with finalizers gets a deletion timestamp, and any other object is removed. Returns `None` if
/// deletion is already in progress.
pub fn delete(key: &Key, current: &Record, cx: &ReconcileContext) -> Option<Command> {
    delete_with(key, current, cx, |_| {})
}

/// Like [`delete`], but also applies `edit` to an object that only gets a deletion timestamp.
pub fn delete_with(
    key: &Key,
    current: &Record,
    cx: &ReconcileContext,
    edit: impl FnOnce(&mut Value),
) -> Option<Command> {
    let header = &current.header;
    let kind = kind(&key.group, &key.resource)?;
    let on_node = kind.graceful_deletion && !header.node.is_empty();
    // The kubelet reports when the pod is fully cleaned up. Exited containers alone do not mean that.
    if on_node && header.deletion_ms != 0 {
        return None;
    }
    let graceful = on_node && !is_finished(current);
    if !graceful && header.finalizers.is_empty() && !has_spec_finalizers(key, current) {
        // The object may get a finalizer or an owner in the meantime, and a pod may be bound.
        return Some(command(
            vec![Precondition::revision(key.clone(), current.revision)],
            CommandOp::delete(key.clone()),
        ));
    }
    if header.deletion_ms != 0 {
        return None;
    }
    let mut object = record::parse(current);
    let grace_s = graceful.then(|| {
        json::int(&object, "spec.terminationGracePeriodSeconds").unwrap_or(DEFAULT_GRACE_PERIOD_SECONDS).max(1)
    });
    kind.mark_deleted(&mut object, cx.now, grace_s);
    edit(&mut object);
    update(key, current, &object)
}

/// Whether this is a Namespace whose `spec.finalizers` keep it until its content is deleted.
fn has_spec_finalizers(key: &Key, current: &Record) -> bool {
    key.group.is_empty()
        && key.resource == "namespaces"
        && !json::items(&record::parse(current), "spec.finalizers").is_empty()
}

/// Returns the command that deletes an object in the foreground, unless a finalizer already selects its propagation
/// policy. Returns `None` if deletion is already in progress.
pub fn delete_in_foreground(key: &Key, current: &Record, cx: &ReconcileContext) -> Option<Command> {
    if current.header.deletion_ms != 0
        || current.header.finalizers.iter().any(|f| f == ORPHAN_FINALIZER || f == FOREGROUND_FINALIZER)
    {
        return delete(key, current, cx);
    }
    let mut object = record::parse(current);
    kind(&key.group, &key.resource)?.mark_deleted(&mut object, cx.now, None);
    json::list(&mut object, "metadata.finalizers").push(FOREGROUND_FINALIZER.into());
    update(key, current, &object)
}

/// Returns the command that removes one finalizer, or that removes the object if it is terminating and this was its
/// last finalizer.
pub fn remove_finalizer(key: &Key, current: &Record, finalizer: &str) -> Option<Command> {
    let header = &current.header;
    if !header.finalizers.iter().any(|f| f == finalizer) {
        return None;
    }
    let last = header.finalizers.iter().all(|f| f == finalizer);
    let running = key.resource == "pods" && may_run(current);
    if last && header.deletion_ms != 0 && !running && !has_spec_finalizers(key, current) {
        return Some(command(
            vec![Precondition::revision(key.clone(), current.revision)],
            CommandOp::delete(key.clone()),
        ));
    }
    let mut object = record::parse(current);
    json::list(&mut object, "metadata.finalizers").retain(|f| f.as_str() != Some(finalizer));
    if last {
        json::remove(&mut object, "metadata.finalizers");
    }
    update(key, current, &object)
}

/// Adds the precondition that another object, on which the decision depends, has not changed since it was read.
pub fn if_unchanged(mut command: Command, key: &Key, record: &Record) -> Command {
    command.preconditions.push(Precondition::revision(key.clone(), record.revision));
    command
}

/// Returns the command that removes the owner reference with this UID from a dependent.
pub fn remove_owner(key: &Key, current: &Record, owner: &str) -> Option<Command> {
    remove_owners(key, current, &[owner])
}

/// Removes the owner references with these uids in one write; `None` when the object has none of them.
pub fn remove_owners(key: &Key, current: &Record, uids: &[&str]) -> Option<Command> {
    let (mut object, uids) = (record::parse(current), BTreeSet::from_iter(uids.iter().copied()));
    json::list(&mut object, "metadata.ownerReferences")
        .retain(|reference| !uids.contains(json::text(reference, "uid")));
    if json::items(&object, "metadata.ownerReferences").is_empty() {
        json::remove(&mut object, "metadata.ownerReferences");
    }
    update(key, current, &object)
}

/// Iterates over all objects of all built-in kinds.
pub fn all_objects(state: &State) -> impl Iterator<Item = (&Key, &Arc<Record>)> {
    Kinds::builtin().all().flat_map(|kind| state.list(kind.group, kind.plural, None))
}

/// Returns a field of a record's header, or an empty string if it is missing.
pub fn field<'a>(record: &'a Record, name: &str) -> &'a str {
    record.header.fields.get(name).unwrap_or("")
}

/// Returns a numeric field of a record's header, or 0 if it is missing.
pub fn number(record: &Record, name: &str) -> i64 {
    field(record, name).parse().unwrap_or(0)
}

/// Returns whether the Ready condition of a pod or Node is true.
pub fn is_ready(record: &Record) -> bool {
    field(record, "ready") == "true"
}

/// Returns whether a pod's containers have restarted more than twice.
pub fn is_crash_looping(pod: &Record) -> bool {
    number(pod, "restarts") > 2
}

/// Whether the pod is neither finished nor being deleted.
pub fn is_active(pod: &Record) -> bool {
    pod.header.deletion_ms == 0 && !is_finished(pod)
}

/// Returns the objects of a resource whose controller reference has this UID. References across namespaces are ignored.
pub fn controlled_by<'a>(
    state: &'a State,
    uid: &'a str,
    resource: &'a str,
) -> impl Iterator<Item = (&'a Key, &'a Arc<Record>)> {
    dependents(state, uid, resource).filter(move |(_, one)| controller_of(one) == Some(uid))
}

/// The objects of a resource that have this uid among their owners. A reference from another namespace does not count.
pub fn dependents<'a>(
    state: &'a State,
    uid: &'a str,
    resource: &'a str,
) -> impl Iterator<Item = (&'a Key, &'a Arc<Record>)> {
    let owner_namespace = state.by_uid(uid).map(|owner| &owner.namespace).filter(|namespace| !namespace.is_empty());
    state.dependents(uid).filter(move |(key, _)| {
        key.resource == resource && owner_namespace.is_none_or(|owner_namespace| *owner_namespace == key.namespace)
    })
}

/// Returns whether an event creates or deletes the object, or changes the value that `part` extracts from it.
pub fn changes<'a, T: PartialEq>(event: &'a state::ChangeEvent, part: impl Fn(&'a Record) -> T) -> bool {
    event.old.as_deref().map(&part) != event.new.as_deref().map(&part)
}

/// Returns whether the selector matches the object's labels.
pub fn is_selected(selector: &LabelSelector, record: &Record) -> bool {
    matches(selector, &record.header.labels)
}

/// Whether the selector selects these labels. The cost is the sum of their sizes, not the product.
pub fn matches(selector: &LabelSelector, labels: &CompactStringMap) -> bool {
    // A look-up in `CompactStringMap` reads through all entries, which is fastest for an ordinary selector.
    const FEW_REQUIREMENTS: usize = 8;
    if selector.requirements.len() <= FEW_REQUIREMENTS {
        return selector.matches_with(|label| labels.get(label));
    }
    let labels = BTreeMap::from_iter(labels);
    selector.matches_with(|label| labels.get(label).copied())
}

/// Returns the objects of a resource and namespace that match the selector. The cost is proportional to the number of
/// objects with the selector's rarest label.
pub fn selected<'a>(
    state: &'a State,
    (group, resource): (&'a str, &'a str),
    namespace: &'a str,
    selector: &LabelSelector,
) -> Vec<(&'a Key, &'a Arc<Record>)> {
    let mut found = candidates(state, (group, resource), namespace, selector);
    found.retain(|(_, record)| is_selected(selector, record));
    found
}

/// A superset of [`selected`]: the objects that have the labels whose exact values the selector requires.
pub fn candidates<'a>(
    state: &'a State,
    (group, resource): (&'a str, &'a str),
    namespace: &'a str,
    selector: &LabelSelector,
) -> Vec<(&'a Key, &'a Arc<Record>)> {
    let pairs = selector.required_labels();
    match pairs.is_empty() {
        true => state.list(group, resource, Some(namespace)).collect(),
        false => state.list_by_labels(group, resource, namespace, &pairs),
    }
}

/// Returns whether the pod's phase is Succeeded or Failed.
pub fn is_finished(pod: &Record) -> bool {
    matches!(field(pod, "status.phase"), "Succeeded" | "Failed")
}

/// Returns whether a pod may still be running: it is bound to a node, has not finished, and was not force-deleted.
pub fn may_run(pod: &Record) -> bool {
    let forced = || {
        pod.header.deletion_ms != 0 && json::int(&record::parse(pod), "metadata.deletionGracePeriodSeconds") == Some(0)
    };
    !pod.header.node.is_empty() && !is_finished(pod) && !forced()
}

/// Returns whether the pod is the mirror pod of a static pod.
pub fn is_mirror(pod: &Record) -> bool {
    !field(pod, "mirror").is_empty()
}

/// Returns the UID by which the kubelet knows a pod. For a mirror pod, this is the UID of the static pod.
pub fn uid_on_node(pod: &Record) -> &str {
    pod.header.fields.get("mirror").unwrap_or(&pod.header.uid)
}

/// Returns the UID in the object's controller reference.
pub fn controller_of(record: &Record) -> Option<&str> {
    record.header.owners.iter().find(|owner| owner.controller).map(|owner| owner.uid.as_str())
}

/// Merges a second command, usually the Event that reports the first, into one atomic command. An Event is thus
/// recorded if and only if the change is applied.
pub fn combine(mut command: Command, event: Option<Command>) -> Command {
    if let Some(event) = event {
        command.preconditions.extend(event.preconditions);
        command.ops.extend(event.ops);
    }
    command
}

/// The source, type, reason and message of an Event to record.
pub struct EventSpec<'a> {
    /// The component that reports the Event, such as `node-controller`.
    pub component: &'a str,
    /// The type of the Event: `Normal` or `Warning`.
    pub event_type: &'a str,
    /// The Event's machine-readable reason, such as `FailedCreate`.
    pub reason: &'a str,
    /// The Event's human-readable message.
    pub message: &'a str,
}

/// Returns the command that records a Normal Event about `object`.
pub fn record_normal_event(
    state: &State,
    object: &Value,
    (component, reason): (&str, &str),
    message: &str,
    cx: &mut ReconcileContext,
) -> Option<Command> {
    record_event(state, object, &EventSpec { component, event_type: "Normal", reason, message }, cx)
}

/// Returns the command that records a Warning Event about `object`, or `None` if an identical Event exists.
pub fn warn_once(
    state: &State,
    object: &Value,
    (component, reason): (&str, &str),
    message: &str,
    cx: &mut ReconcileContext,
) -> Option<Command> {
    record_event_once(state, object, &EventSpec { component, event_type: "Warning", reason, message }, cx)
}

/// Returns the command that records an Event about `object`, or `None` if an identical Event exists.
pub fn record_event_once(
    state: &State,
    object: &Value,
    spec: &EventSpec<'_>,
    cx: &mut ReconcileContext,
) -> Option<Command> {
    record_event(state, object, spec, cx)
        .filter(|command| command.preconditions.iter().all(|expect| state.get(&expect.key).is_none()))
}

/// Returns the command that records an Event about `object`. The Event's name is derived from its content, so recording
/// it again increments its count.
///
/// Returns `None` if the namespace or the store accepts no new objects, so that an Event never blocks the change that
/// it accompanies.
pub fn record_event(state: &State, object: &Value, spec: &EventSpec<'_>, cx: &mut ReconcileContext) -> Option<Command> {
    let spec = EventSpec { message: json::truncated(spec.message), ..*spec };
    put_event(state, object, &spec, cx)
        .filter(|command| quota_violation(state, command).is_none() && budget::check(state, command).is_ok())
}

fn put_event(state: &State, object: &Value, spec: &EventSpec<'_>, cx: &mut ReconcileContext) -> Option<Command> {
    let namespace = match meta::namespace(object) {
        "" => "default",
        namespace => namespace,
    };
    let owner_namespace = state.get(&Key::namespace(namespace))?;
    let full = state.quota() != 0 && state.bytes() > state.quota();
    if owner_namespace.header.deletion_ms != 0 || full {
        return None;
    }
    let kind = kind("", "events")?;
    let uid = match (meta::uid(object), json::text(object, "kind")) {
        // Kubernetes uses a Node's name as its UID here, and kubectl searches for both.
        (uid, _) if !uid.is_empty() => uid,
        _ => meta::name(object),
    };
    let identity = format!("{uid}/{}/{}/{}/{}", spec.component, spec.event_type, spec.reason, spec.message);
    let base: String = meta::name(object).chars().take(200).collect();
    // kubectl sorts the Events of one second by name. The leading 0 puts `Scheduled` before the kubelet's Events, which
    // are named by time.
    let (all, message) = (json::fnv32(identity.as_bytes()) >> 4, json::fnv32(spec.message.as_bytes()));
    let name = format!("{base}.0{all:07x}{message:08x}");
    let key = record::key(kind, namespace, &name);
    if let Some(current) = state.get(&key) {
        if current.stored_bytes() > MAX_EVENT_BYTES {
            return None;
        }
        let mut event = record::parse(current);
        let count = json::count(&event, "count").saturating_add(1);
        json::set(&mut event, "count", json::int32(count));
        json::set(&mut event, "lastTimestamp", cx.time().into());
        return update(&key, current, &event);
    }
    let event = json!({
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {
            "name": name,
            "namespace": namespace,
            "uid": cx.uid(),
            "creationTimestamp": cx.time(),
        },
        "involvedObject": {
            "apiVersion": json::text(object, "apiVersion"),
            "kind": json::text(object, "kind"),
            "name": meta::name(object),
            "namespace": meta::namespace(object),
            "uid": uid,
            "resourceVersion": meta::resource_version(object),
        },
        "type": spec.event_type,
        "reason": spec.reason,
        "message": spec.message,
        "source": { "component": spec.component },
        "reportingComponent": spec.component,
        "reportingInstance": "",
        "firstTimestamp": cx.time(),
        "lastTimestamp": cx.time(),
        "eventTime": null,
        "count": 1,
    });
    let put = record::put(kind, &event).ok()?;
    Some(command(vec![Precondition::absent(key)], CommandOp::put(put)))
}
