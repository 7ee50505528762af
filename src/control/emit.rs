//! From "this object should look so" to commands: creation with defaults and admission, updates and deletions with the
//! precondition of what was read, and Event objects for users.
//!
//! **Invariant:** every command expects what its plan has seen, so a plan that comes late changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use objects::selector::LabelSelector;
use objects::{Kind, Kinds, meta};
use serde_json::{Value, json};
use state::{Command, Expect, Key, Op, Pairs, Record, State};

use crate::{Context, admission, authz, budget, json, record};

/// The finalizer with which an owner waits for its dependents.
pub const FOREGROUND: &str = "foregroundDeletion";
/// The finalizer with which an owner outlives the references of its dependents, which are kept.
pub const ORPHAN: &str = "orphan";
/// Grace of a pod that names none.
const POD_GRACE_S: i64 = 30;
/// An Event larger than this many bytes was not written by a controller, and is not counted up.
const EVENT_BYTES_MAX: u64 = 64 << 10;

/// A built-in kind; `None` only for a resource this version does not know.
pub fn kind(group: &str, resource: &str) -> Option<&'static Kind> {
    Kinds::builtin().by_resource(group, resource)
}

/// A command of one op, with its preconditions.
pub fn command(expects: Vec<Expect>, op: Op) -> Command {
    Command { expects, ops: vec![op], ..Command::default() }
}

/// Creates the object, with uid, creation time, defaults and admission.
///
/// # Errors
/// Why it cannot be made: what admission refuses.
pub fn create(root: &State, group: &str, resource: &str, object: Value, cx: &mut Context) -> Result<Command, String> {
    create_as(&controllers_user(), root, (group, resource), object, cx)
}

/// The same in the name of another than the controllers.
pub fn create_as(
    user: &authz::User,
    root: &State,
    (group, resource): (&str, &str),
    mut object: Value,
    cx: &mut Context,
) -> Result<Command, String> {
    let kind = kind(group, resource).ok_or_else(|| format!("{resource} of {group:?} are not known here"))?;
    json::set(&mut object, "metadata.uid", cx.uid().into());
    json::set(&mut object, "metadata.creationTimestamp", cx.time().into());
    kind.default(&mut object);
    let settings = cx.settings.clone();
    let mut request = admission::Request {
        kind,
        subresource: "",
        operation: admission::Operation::Create,
        object: &mut object,
        old: None,
        user,
        now: cx.now,
        seed: cx.draw(),
        settings: &settings,
    };
    admission::mutate(&mut request, root).map_err(|denied| denied.to_string())?;
    kind.default(request.object);
    kind.prepare_create(request.object);
    // Of these only the template was judged, and admission may have added what is not honoured.
    let errors = if matches!(resource, "pods" | "jobs" | "persistentvolumeclaims") {
        kind.validate(request.object, None)
    } else {
        Vec::new()
    };
    if !errors.is_empty() {
        return Err(objects::aggregate(&errors));
    }
    admission::validate(&request, root).map_err(|denied| denied.to_string())?;
    let put = record::put(kind, &object).map_err(|error| error.to_string())?;
    Ok(command(vec![Expect::absent(put.key.clone())], Op::put(put)))
}

/// Why `apply` would refuse the command on this root for the quotas of its namespace.
pub fn exceeded(root: &State, command: &Command) -> Option<String> {
    budget::puts(command)
        .find_map(|put| root.exceeded(&put.key, &put.header))
        .map(|exceeded| admission::exceeded(&exceeded))
}

/// The identity controllers create objects with.
fn controllers_user() -> authz::User {
    authz::User {
        name: "system:kube-controller-manager".into(),
        groups: vec!["system:masters".into(), "system:authenticated".into()],
        ..authz::User::default()
    }
}

/// Replaces the object that was read as `present`; `None` when nothing would change.
pub fn update(key: &Key, present: &Record, object: &Value) -> Option<Command> {
    let put = record::put(kind(&key.group, &key.resource)?, object).ok()?;
    if put.body == present.body && put.header == present.header {
        return None;
    }
    Some(command(vec![Expect::revision(key.clone(), present.revision)], Op::put(put)))
}

/// The same for a change of spec: raises the generation, of kinds that have one.
pub fn update_spec(key: &Key, present: &Record, object: &mut Value) -> Option<Command> {
    update(key, present, object)?;
    if kind(&key.group, &key.resource)?.has_generation() {
        json::set(object, "metadata.generation", (meta::generation(object) + 1).into());
    }
    update(key, present, object)
}

/// Removes the key at once, whatever its finalizers.
pub fn remove(key: &Key, present: &Record) -> Command {
    command(vec![Expect::uid(key.clone(), present.header.uid.clone())], Op::delete(key.clone()))
}

/// Deletes as a client's DELETE would: a running pod is marked and gets its grace, an object with finalizers is marked,
/// everything else goes. `None` when that has been done already.
pub fn delete(key: &Key, present: &Record, cx: &Context) -> Option<Command> {
    delete_with(key, present, cx, |_| {})
}

/// The same; what is only marked is edited too.
pub fn delete_with(key: &Key, present: &Record, cx: &Context, edit: impl FnOnce(&mut Value)) -> Option<Command> {
    let header = &present.header;
    let kind = kind(&key.group, &key.resource)?;
    let on_node = kind.graceful && !header.node.is_empty();
    // Its kubelet says when nothing of it is left; that its containers have ended is not yet that.
    if on_node && header.deletion_ms != 0 {
        return None;
    }
    let graceful = on_node && !is_finished(present);
    if !graceful && header.finalizers.is_empty() && !has_spec_finalizers(key, present) {
        // The object may get a finalizer or an owner in the meantime, and a pod may be bound.
        return Some(command(vec![Expect::revision(key.clone(), present.revision)], Op::delete(key.clone())));
    }
    if header.deletion_ms != 0 {
        return None;
    }
    let mut object = record::parse(present);
    let grace_s =
        graceful.then(|| json::int(&object, "spec.terminationGracePeriodSeconds").unwrap_or(POD_GRACE_S).max(1));
    kind.mark_deleted(&mut object, cx.now, grace_s);
    edit(&mut object);
    update(key, present, &object)
}

/// Whether this is a Namespace whose `spec.finalizers` keep it until its content is deleted.
fn has_spec_finalizers(key: &Key, present: &Record) -> bool {
    key.group.is_empty()
        && key.resource == "namespaces"
        && !json::items(&record::parse(present), "spec.finalizers").is_empty()
}

/// Marks the object deleted and makes it wait for its dependents, unless one of its finalizers already says what happens
/// to them. `None` when it is being deleted already.
pub fn delete_after_dependents(key: &Key, present: &Record, cx: &Context) -> Option<Command> {
    if present.header.deletion_ms != 0 || present.header.finalizers.iter().any(|f| f == ORPHAN || f == FOREGROUND) {
        return delete(key, present, cx);
    }
    let mut object = record::parse(present);
    kind(&key.group, &key.resource)?.mark_deleted(&mut object, cx.now, None);
    json::list(&mut object, "metadata.finalizers").push(FOREGROUND.into());
    update(key, present, &object)
}

/// Takes one finalizer away; removes the object if it was the last of one being deleted.
pub fn drop_finalizer(key: &Key, present: &Record, finalizer: &str) -> Option<Command> {
    let header = &present.header;
    if !header.finalizers.iter().any(|f| f == finalizer) {
        return None;
    }
    let last = header.finalizers.iter().all(|f| f == finalizer);
    let running = key.resource == "pods" && may_run(present);
    if last && header.deletion_ms != 0 && !running && !has_spec_finalizers(key, present) {
        return Some(command(vec![Expect::revision(key.clone(), present.revision)], Op::delete(key.clone())));
    }
    let mut object = record::parse(present);
    json::list(&mut object, "metadata.finalizers").retain(|f| f.as_str() != Some(finalizer));
    if last {
        json::remove(&mut object, "metadata.finalizers");
    }
    update(key, present, &object)
}

/// Adds the precondition that another object, on which the decision rests, is still as it was read.
pub fn if_unchanged(mut command: Command, key: &Key, record: &Record) -> Command {
    command.expects.push(Expect::revision(key.clone(), record.revision));
    command
}

/// Takes one owner out of a dependent.
pub fn disown(key: &Key, present: &Record, owner: &str) -> Option<Command> {
    remove_owners(key, present, &[owner])
}

/// Removes the owner references with these uids in one write; `None` when the object has none of them.
pub fn remove_owners(key: &Key, present: &Record, uids: &[&str]) -> Option<Command> {
    let (mut object, uids) = (record::parse(present), BTreeSet::from_iter(uids.iter().copied()));
    json::list(&mut object, "metadata.ownerReferences")
        .retain(|reference| !uids.contains(json::text(reference, "uid")));
    if json::items(&object, "metadata.ownerReferences").is_empty() {
        json::remove(&mut object, "metadata.ownerReferences");
    }
    update(key, present, &object)
}

/// Every object of every kind.
pub fn everything(root: &State) -> impl Iterator<Item = (&Key, &Arc<Record>)> {
    Kinds::builtin().all().flat_map(|kind| root.list(kind.group, kind.plural, None))
}

/// A field of the header; "" where there is none.
pub fn field<'a>(record: &'a Record, name: &str) -> &'a str {
    record.header.fields.get(name).unwrap_or("")
}

/// A field of the header; 0 where there is none.
pub fn number(record: &Record, name: &str) -> i64 {
    field(record, name).parse().unwrap_or(0)
}

/// Of a pod or a Node.
pub fn is_ready(record: &Record) -> bool {
    field(record, "ready") == "true"
}

/// Whether the containers of a pod were started again more than twice.
pub fn keeps_crashing(pod: &Record) -> bool {
    number(pod, "restarts") > 2
}

/// Whether the pod is neither finished nor being deleted.
pub fn is_active(pod: &Record) -> bool {
    pod.header.deletion_ms == 0 && !is_finished(pod)
}

/// The objects of a resource whose controller has this uid. An owner of another namespace is none.
pub fn controlled<'a>(
    root: &'a State,
    uid: &'a str,
    resource: &'a str,
) -> impl Iterator<Item = (&'a Key, &'a Arc<Record>)> {
    dependents(root, uid, resource).filter(move |(_, one)| controller_of(one) == Some(uid))
}

/// The objects of a resource that have this uid among their owners. A reference from another namespace does not count.
pub fn dependents<'a>(
    root: &'a State,
    uid: &'a str,
    resource: &'a str,
) -> impl Iterator<Item = (&'a Key, &'a Arc<Record>)> {
    let home = root.by_uid(uid).map(|owner| &owner.namespace).filter(|namespace| !namespace.is_empty());
    root.owned(uid).filter(move |(key, _)| key.resource == resource && home.is_none_or(|home| *home == key.namespace))
}

/// Whether the object came or went, or this part of it changed.
pub fn changes<'a, T: PartialEq>(event: &'a state::Event, part: impl Fn(&'a Record) -> T) -> bool {
    event.old.as_deref().map(&part) != event.new.as_deref().map(&part)
}

/// Whether the object's labels are selected.
pub fn is_selected(selector: &LabelSelector, record: &Record) -> bool {
    matches(selector, &record.header.labels)
}

/// Whether the selector selects these labels. The cost is the sum of their sizes, not the product.
pub fn matches(selector: &LabelSelector, labels: &Pairs) -> bool {
    // A look-up in `Pairs` reads through all entries, which is fastest for an ordinary selector.
    const FEW_REQUIREMENTS: usize = 8;
    if selector.requirements.len() <= FEW_REQUIREMENTS {
        return selector.selects(|label| labels.get(label));
    }
    let labels = BTreeMap::from_iter(labels);
    selector.selects(|label| labels.get(label).copied())
}

/// The selected objects of a resource and namespace. Costs what those with the selector's rarest label cost.
pub fn selected<'a>(
    root: &'a State,
    (group, resource): (&'a str, &'a str),
    namespace: &'a str,
    selector: &LabelSelector,
) -> Vec<(&'a Key, &'a Arc<Record>)> {
    let mut found = candidates(root, (group, resource), namespace, selector);
    found.retain(|(_, record)| is_selected(selector, record));
    found
}

/// A superset of [`selected`]: the objects that have the labels whose exact values the selector requires.
pub fn candidates<'a>(
    root: &'a State,
    (group, resource): (&'a str, &'a str),
    namespace: &'a str,
    selector: &LabelSelector,
) -> Vec<(&'a Key, &'a Arc<Record>)> {
    let pairs = selector.pairs();
    match pairs.is_empty() {
        true => root.list(group, resource, Some(namespace)).collect(),
        false => root.labelled(group, resource, namespace, &pairs),
    }
}

/// Whether the pod's containers have all stopped for good.
pub fn is_finished(pod: &Record) -> bool {
    matches!(field(pod, "status.phase"), "Succeeded" | "Failed")
}

/// Whether the pod's node has yet to say that it has stopped, and nobody has said so in its place.
pub fn may_run(pod: &Record) -> bool {
    let forced = || {
        pod.header.deletion_ms != 0 && json::int(&record::parse(pod), "metadata.deletionGracePeriodSeconds") == Some(0)
    };
    !pod.header.node.is_empty() && !is_finished(pod) && !forced()
}

/// Whether the pod stands for a static one, which its node runs out of a file.
pub fn is_mirror(pod: &Record) -> bool {
    !field(pod, "mirror").is_empty()
}

/// The uid by which its node knows a pod.
pub fn uid_on_node(pod: &Record) -> &str {
    pod.header.fields.get("mirror").unwrap_or(&pod.header.uid)
}

/// The uid of the owner that controls the object.
pub fn controller_of(record: &Record) -> Option<&str> {
    record.header.owners.iter().find(|owner| owner.controller).map(|owner| owner.uid.as_str())
}

/// The command together with another, as a rule the Event that tells of it: both happen or neither, so that none tells of what
/// never was and nothing happens untold.
pub fn told(mut command: Command, event: Option<Command>) -> Command {
    if let Some(event) = event {
        command.expects.extend(event.expects);
        command.ops.extend(event.ops);
    }
    command
}

/// What an Event says, beside the object it is about.
pub struct Notice<'a> {
    pub component: &'a str,
    /// `Normal` or `Warning`.
    pub kind: &'a str,
    pub reason: &'a str,
    pub message: &'a str,
}

/// A normal Event of this component and reason.
pub fn tell(
    root: &State,
    object: &Value,
    (component, reason): (&str, &str),
    message: &str,
    cx: &mut Context,
) -> Option<Command> {
    notice(root, object, &Notice { component, kind: "Normal", reason, message }, cx)
}

/// A warning of this component and reason, unless it has been given.
pub fn warn_once(
    root: &State,
    object: &Value,
    (component, reason): (&str, &str),
    message: &str,
    cx: &mut Context,
) -> Option<Command> {
    first_notice(root, object, &Notice { component, kind: "Warning", reason, message }, cx)
}

/// The same as [`notice`], unless it has been said.
pub fn first_notice(root: &State, object: &Value, said: &Notice<'_>, cx: &mut Context) -> Option<Command> {
    notice(root, object, said, cx)
        .filter(|command| command.expects.iter().all(|expect| root.get(&expect.key).is_none()))
}

/// Puts an Event about `object`. Its name follows from what it says, so saying it again raises the count. `None` where
/// the namespace, or a store over its quota, takes no new objects: an Event keeps nothing else from happening.
pub fn notice(root: &State, object: &Value, notice: &Notice<'_>, cx: &mut Context) -> Option<Command> {
    let notice = Notice { message: json::truncated(notice.message), ..*notice };
    put_event(root, object, &notice, cx)
        .filter(|command| exceeded(root, command).is_none() && budget::check(root, command).is_ok())
}

fn put_event(root: &State, object: &Value, notice: &Notice<'_>, cx: &mut Context) -> Option<Command> {
    let namespace = match meta::namespace(object) {
        "" => "default",
        namespace => namespace,
    };
    let home = root.get(&Key::namespace(namespace))?;
    let full = root.quota() != 0 && root.bytes() > root.quota();
    if home.header.deletion_ms != 0 || full {
        return None;
    }
    let kind = kind("", "events")?;
    let uid = match (meta::uid(object), json::text(object, "kind")) {
        // Kubernetes names a node by its name here, and kubectl asks for both.
        (uid, _) if !uid.is_empty() => uid,
        _ => meta::name(object),
    };
    let what = format!("{uid}/{}/{}/{}/{}", notice.component, notice.kind, notice.reason, notice.message);
    let base: String = meta::name(object).chars().take(200).collect();
    // kubectl shows the Events of one second by name. A kubelet names its own by the time, and `Scheduled` comes before those.
    let (all, message) = (json::fnv32(what.as_bytes()) >> 4, json::fnv32(notice.message.as_bytes()));
    let name = format!("{base}.0{all:07x}{message:08x}");
    let key = record::key(kind, namespace, &name);
    if let Some(present) = root.get(&key) {
        if present.stored_bytes() > EVENT_BYTES_MAX {
            return None;
        }
        let mut event = record::parse(present);
        let count = json::count(&event, "count").saturating_add(1);
        json::set(&mut event, "count", json::int32(count));
        json::set(&mut event, "lastTimestamp", cx.time().into());
        return update(&key, present, &event);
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
        "type": notice.kind,
        "reason": notice.reason,
        "message": notice.message,
        "source": { "component": notice.component },
        "reportingComponent": notice.component,
        "reportingInstance": "",
        "firstTimestamp": cx.time(),
        "lastTimestamp": cx.time(),
        "eventTime": null,
        "count": 1,
    });
    let put = record::put(kind, &event).ok()?;
    Some(command(vec![Expect::absent(key)], Op::put(put)))
}
