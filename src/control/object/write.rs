//! Builds the intents with which the control plane writes: creations, and updates and deletions with preconditions.
//! [`crate::admission::admit_intent`] turns an intent into a command.
//!
//! **Invariant:** every intent has preconditions on the objects that its plan read, so an outdated plan changes
//! nothing.

use std::collections::BTreeSet;

use objects::kinds::builtin;
use objects::{Kind, meta};
use serde_json::{Value, json};
use state::resource::{CRDS, PODS};
use state::{Key, Precondition, PutObjectOp, Record, Resource};

use crate::ReconcileContext;
use crate::context::{AdmissionOperation, WriteAdmissionError};
use crate::object::budget::KEY_BYTES;
use crate::object::header::PodHeader;
use crate::object::record::{self, SCHEMA_HASH_FIELD};
use crate::object::{json, private, quarantine, resource_of};

/// The finalizer for foreground deletion, which keeps an owner until its dependents are deleted.
pub const FOREGROUND_FINALIZER: &str = "foregroundDeletion";
/// The finalizer for orphaning, which keeps an owner until the references to it are removed from its dependents.
pub const ORPHAN_FINALIZER: &str = "orphan";
/// Default for a pod's `terminationGracePeriodSeconds`.
const DEFAULT_GRACE_PERIOD_SECONDS: i64 = 30;

/// A group of writes that have not been admitted yet. They are applied atomically, and only if all preconditions hold.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WriteBatch {
    /// The conditions that must hold when the writes are applied.
    pub preconditions: Vec<Precondition>,
    pub(crate) writes: Vec<PendingWrite>,
}

/// The write of one object within a [`WriteBatch`].
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct PendingWrite {
    pub key: Key,
    pub action: ObjectWriteAction,
}

/// The change that a [`PendingWrite`] makes.
#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "most writes are the large one")]
pub(crate) enum ObjectWriteAction {
    /// Creates an object of about `bytes` bytes. Admission makes its random choices with `seed`.
    Create { object: Value, seed: u64, bytes: u64 },
    /// Stores an encoded object.
    Put(PutObjectOp, ObjectWriteCategory),
    /// Removes the object from the store.
    Remove,
    /// A write that could not be built. It is reported like any other rejection.
    Failed(WriteAdmissionError),
}

/// The reason for storing an encoded object, which decides how it is admitted.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum ObjectWriteCategory {
    /// Any field may have changed.
    Update,
    /// The status has changed, and at most the metadata with it.
    Status,
    /// Only the number of replicas has changed.
    Scale,
    /// The pod is bound to a node.
    Binding,
    /// The object gets a deletion timestamp.
    Deletion,
    /// A finalizer or owner is removed, a Lease renewed, or an internal record written.
    Bookkeeping,
    /// An Event is recorded or counted.
    Event,
    /// A kubelet reports. The built-in stages check `excerpt` against `old`, so nothing is parsed again.
    NodeReport { subresource: &'static str, excerpt: Value, old: Option<Value> },
}

impl ObjectWriteCategory {
    /// Returns the subresource to which an API client would send such a write.
    pub fn subresource(&self) -> &'static str {
        match self {
            Self::Status => "status",
            Self::Scale => "scale",
            Self::Binding => "binding",
            Self::NodeReport { subresource, .. } => subresource,
            Self::Update | Self::Deletion | Self::Bookkeeping | Self::Event => "",
        }
    }
}

impl PendingWrite {
    /// Returns the operation as admission sees it. An update of an object that is not stored is admitted as a create.
    pub fn operation(&self) -> AdmissionOperation {
        match self.action {
            ObjectWriteAction::Create { .. } => AdmissionOperation::Create,
            ObjectWriteAction::Remove | ObjectWriteAction::Put(_, ObjectWriteCategory::Deletion) => {
                AdmissionOperation::Delete
            }
            ObjectWriteAction::Put(..) | ObjectWriteAction::Failed(_) => AdmissionOperation::Update,
        }
    }

    /// Returns whether this is an Event of the control plane.
    pub fn is_event(&self) -> bool {
        matches!(self.action, ObjectWriteAction::Put(_, ObjectWriteCategory::Event))
    }
}

impl WriteBatch {
    pub(super) fn new(key: Key, action: ObjectWriteAction) -> Self {
        Self { preconditions: Vec::new(), writes: vec![PendingWrite { key, action }] }
    }

    /// Adds the writes and preconditions of another intent, usually the Event that reports this one. An Event is thus
    /// recorded if and only if the change is applied.
    #[must_use]
    pub fn and(mut self, other: impl Into<Option<Self>>) -> Self {
        if let Some(other) = other.into() {
            self.preconditions.extend(other.preconditions);
            self.writes.extend(other.writes);
        }
        self
    }

    /// Adds a precondition.
    #[must_use]
    pub fn require(mut self, precondition: Precondition) -> Self {
        self.preconditions.push(precondition);
        self
    }

    /// Adds the precondition that an object on which the decision depends has not changed since it was read.
    #[must_use]
    pub fn if_unchanged(self, key: &Key, record: &Record) -> Self {
        self.require(Precondition::revision(key.clone(), record.revision))
    }

    /// Returns the number of objects that are written.
    pub fn len(&self) -> usize {
        self.writes.len()
    }

    /// Returns whether no object is written.
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// Iterates over the keys of the written objects.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.writes.iter().map(|write| &write.key)
    }

    /// Returns the key of the first object that is created, not counting Events.
    pub(crate) fn created_key(&self) -> Option<&Key> {
        self.writes.iter().find(|write| write.operation() == AdmissionOperation::Create).map(|write| &write.key)
    }

    /// Returns the approximate size of the intent's command in bytes. It excludes what admission adds to new objects.
    pub fn bytes(&self) -> u64 {
        let objects = self.writes.iter().map(|write| match &write.action {
            ObjectWriteAction::Create { bytes, .. } => *bytes,
            ObjectWriteAction::Put(put, _) => put.stored_bytes(),
            ObjectWriteAction::Remove | ObjectWriteAction::Failed(_) => 0,
        });
        objects.sum::<u64>() + KEY_BYTES * (self.writes.len() + self.preconditions.len()) as u64
    }
}

/// Returns the served kind of a resource.
pub(crate) fn kind<'a>(resource: Resource<'_>, cx: &'a ReconcileContext) -> Result<&'a Kind, WriteAdmissionError> {
    let unknown = || WriteAdmissionError::UnknownResource {
        group: resource.group.to_owned(),
        resource: resource.name.to_owned(),
    };
    cx.kinds.by_resource(resource.group, resource.name).ok_or_else(unknown)
}

/// Encodes a complete object for the store.
///
/// # Errors
/// [`WriteAdmissionError::Invalid`] if the object has no name or namespace, or is nested too deeply.
pub fn encode(kind: &Kind, object: &Value) -> Result<PutObjectOp, WriteAdmissionError> {
    record::put(kind, object).map_err(|error| WriteAdmissionError::Invalid(vec![error]))
}

/// Returns the intent to create an object, which gets its UID and creation time here.
pub fn create(resource: Resource<'_>, mut object: Value, cx: &mut ReconcileContext) -> WriteBatch {
    json::set(&mut object, "metadata.uid", cx.uid().into());
    json::set(&mut object, "metadata.creationTimestamp", cx.time().into());
    let is_namespaced = kind(resource, cx).is_ok_and(|kind| kind.namespaced);
    let namespace = if is_namespaced { meta::namespace(&object) } else { "" };
    let key = resource.key(namespace, meta::name(&object));
    let action = ObjectWriteAction::Create { seed: cx.next_random(), bytes: json_bytes(&object), object };
    WriteBatch::new(key.clone(), action).require(Precondition::absent(key))
}

/// Estimates the length of a value's JSON without serializing it.
pub(crate) fn json_bytes(value: &Value) -> u64 {
    match value {
        Value::Object(map) => 2 + map.iter().map(|(name, one)| name.len() as u64 + 4 + json_bytes(one)).sum::<u64>(),
        Value::Array(list) => 2 + list.iter().map(|one| 1 + json_bytes(one)).sum::<u64>(),
        Value::String(text) => text.len() as u64 + 2,
        Value::Null | Value::Bool(_) | Value::Number(_) => 4,
    }
}

/// Returns the intent to replace an object if it is still at the revision that was read, or `None` if nothing would
/// change.
pub fn update(key: &Key, current: &Record, object: &Value, cx: &ReconcileContext) -> Option<WriteBatch> {
    put(key, current, object, ObjectWriteCategory::Update, cx)
}

/// Like [`update`], for a change of the status and at most the metadata. Validation never blocks it.
pub fn update_status(key: &Key, current: &Record, object: &Value, cx: &ReconcileContext) -> Option<WriteBatch> {
    put(key, current, object, ObjectWriteCategory::Status, cx)
}

/// Like [`update`], for a pod that has got its `spec.nodeName`. The state machine checks the binding.
pub fn bind(key: &Key, current: &Record, pod: &Value, cx: &ReconcileContext) -> Option<WriteBatch> {
    put(key, current, pod, ObjectWriteCategory::Binding, cx)
}

/// Like [`update`], for a change of the spec: also increments `metadata.generation` if the kind has one.
pub fn update_spec(key: &Key, current: &Record, object: &mut Value, cx: &ReconcileContext) -> Option<WriteBatch> {
    put_spec(key, current, object, ObjectWriteCategory::Update, cx)
}

/// Like [`update_spec`], for a change of the replicas, which field managers and webhooks see as a write of `/scale`.
pub fn scale(key: &Key, current: &Record, object: &mut Value, cx: &ReconcileContext) -> Option<WriteBatch> {
    put_spec(key, current, object, ObjectWriteCategory::Scale, cx)
}

fn put_spec(
    key: &Key,
    current: &Record,
    object: &mut Value,
    purpose: ObjectWriteCategory,
    cx: &ReconcileContext,
) -> Option<WriteBatch> {
    let intent = put(key, current, object, purpose.clone(), cx)?;
    if !kind(Resource::of(key), cx).is_ok_and(Kind::has_generation) {
        return Some(intent);
    }
    json::set(object, "metadata.generation", (meta::generation(object) + 1).into());
    put(key, current, object, purpose, cx)
}

/// Returns the intent to store an object after `edit` has changed it. It is rejected if the record is damaged.
fn rewrite(
    key: &Key,
    current: &Record,
    purpose: ObjectWriteCategory,
    cx: &ReconcileContext,
    edit: impl FnOnce(&Kind, &mut Value),
) -> Option<WriteBatch> {
    let encoded = kind(Resource::of(key), cx).and_then(|kind| {
        let mut object = record::parse(current).map_err(WriteAdmissionError::unreadable)?;
        edit(kind, &mut object);
        encode(kind, &object)
    });
    put_if_changed(key, Some(current), encoded, purpose)
}

fn put(
    key: &Key,
    current: &Record,
    object: &Value,
    purpose: ObjectWriteCategory,
    cx: &ReconcileContext,
) -> Option<WriteBatch> {
    let encoded = kind(Resource::of(key), cx).and_then(|kind| encode(kind, object));
    put_if_changed(key, Some(current), encoded, purpose)
}

/// Returns the intent to store an encoded object in place of `current`, or `None` if they are equal or `current` is
/// quarantined.
pub(super) fn put_if_changed(
    key: &Key,
    current: Option<&Record>,
    encoded: Result<PutObjectOp, WriteAdmissionError>,
    purpose: ObjectWriteCategory,
) -> Option<WriteBatch> {
    // This is no rejection, which would also discard the plan's writes of other objects.
    if current.is_some_and(quarantine::contains) {
        return None;
    }
    let action = match encoded.map(|put| inherit(current, put)) {
        Ok(put) if current.is_some_and(|current| put.body == current.body && put.header == current.header) => {
            return None;
        }
        Ok(put) => ObjectWriteAction::Put(put, purpose),
        Err(error) => ObjectWriteAction::Failed(error),
    };
    let intent = WriteBatch::new(key.clone(), action);
    Some(match current {
        Some(current) => intent.if_unchanged(key, current),
        None => intent.require(Precondition::absent(key.clone())),
    })
}

/// Keeps the `managedFields` of an object, and the schema hash of a custom one. The control plane changes only its
/// metadata and replica count, so it still conforms to the schema under which it was stored.
fn inherit(current: Option<&Record>, mut put: PutObjectOp) -> PutObjectOp {
    let Some(current) = current else { return put };
    put.managed_fields = current.managed_fields.clone();
    // Only objects in the same form can be compared.
    if private::has_hidden(current) {
        private::hide(&mut put);
    }
    if let Some(hash) = current.header.fields.get(SCHEMA_HASH_FIELD) {
        put.header.fields.insert(SCHEMA_HASH_FIELD, hash);
    }
    put
}

/// Returns the intent to create or replace an object that only the control plane writes, without a precondition.
pub fn replace(kind: &Kind, object: &Value) -> WriteBatch {
    let action = encode(kind, object)
        .map_or_else(ObjectWriteAction::Failed, |put| ObjectWriteAction::Put(put, ObjectWriteCategory::Bookkeeping));
    WriteBatch::new(record::key(kind, meta::namespace(object), meta::name(object)), action)
}

/// Returns the intent to store a record that is no API object, without a precondition.
pub fn put_internal(put: PutObjectOp) -> WriteBatch {
    WriteBatch::new(put.key.clone(), ObjectWriteAction::Put(put, ObjectWriteCategory::Bookkeeping))
}

/// Returns the intent to store a Node or Event that is built from a node's report, or `None` if nothing would change.
/// `current` is the stored record with its parsed object, if there is one.
pub fn report(kind: &Kind, object: Value, current: Option<(&Record, Value)>) -> Option<WriteBatch> {
    let key = record::key(kind, meta::namespace(&object), meta::name(&object));
    let encoded = encode(kind, &object);
    let (current, old) = current.unzip();
    let subresource = if kind.status && old.is_some() { "status" } else { "" };
    put_if_changed(&key, current, encoded, ObjectWriteCategory::NodeReport { subresource, excerpt: object, old })
}

/// Returns the intent to give the parsed `pod` the status that its kubelet reports, or `None` if nothing would change.
pub fn report_pod_status(key: &Key, current: &Record, mut pod: Value, status: Value) -> Option<WriteBatch> {
    // Only the status changes, so the built-in stages get no more of a pod, however large it is, than they need.
    let excerpt = |status: Value| {
        let spec = json!({"nodeName": current.header.node, "hostNetwork": PodHeader::new(current).uses_host_network()});
        let mut excerpt = json!({"metadata": {"name": key.name, "namespace": key.namespace}, "spec": spec});
        excerpt["status"] = status;
        excerpt
    };
    let old = Some(excerpt(std::mem::replace(&mut pod["status"], status)));
    let encoded = encode(&builtin::POD, &pod);
    let purpose =
        ObjectWriteCategory::NodeReport { subresource: "status", excerpt: excerpt(pod["status"].take()), old };
    put_if_changed(key, Some(current), encoded, purpose)
}

/// Returns the intent to remove whatever object has this key, without a precondition.
pub fn remove_key(key: Key) -> WriteBatch {
    WriteBatch::new(key, ObjectWriteAction::Remove)
}

/// Returns the intent to remove an object immediately, ignoring its finalizers.
pub fn remove(key: &Key, current: &Record) -> WriteBatch {
    remove_key(key.clone()).require(Precondition::uid(key.clone(), current.header.uid.clone()))
}

/// Returns the intent to delete an object as an API DELETE would. A running pod gets a deletion timestamp and grace
/// period, an object with finalizers gets a deletion timestamp, and any other object is removed. Returns `None` if
/// deletion is already in progress.
pub fn delete(key: &Key, current: &Record, cx: &ReconcileContext) -> Option<WriteBatch> {
    delete_with(key, current, cx, |_| {})
}

/// Like [`delete`], but also applies `edit` to an object that only gets a deletion timestamp.
pub fn delete_with(
    key: &Key,
    current: &Record,
    cx: &ReconcileContext,
    edit: impl FnOnce(&mut Value),
) -> Option<WriteBatch> {
    let header = &current.header;
    let kind = match kind(Resource::of(key), cx) {
        Ok(kind) => kind,
        Err(unknown) => return Some(WriteBatch::new(key.clone(), ObjectWriteAction::Failed(unknown))),
    };
    let on_node = kind.graceful_deletion && !header.node.is_empty();
    // The kubelet reports when the pod is fully cleaned up. Exited containers alone do not mean that.
    if on_node && header.deletion_ms != 0 {
        return None;
    }
    let graceful = on_node && !PodHeader::new(current).is_finished();
    // A CustomResourceDefinition gets its finalizer when it is marked.
    let is_definition = resource_of(kind) == CRDS;
    if !graceful && !is_definition && header.finalizers.is_empty() && !has_spec_finalizers(key, current) {
        // The object may get a finalizer or an owner in the meantime, and a pod may be bound.
        return Some(remove_key(key.clone()).if_unchanged(key, current));
    }
    if header.deletion_ms != 0 {
        return None;
    }

    rewrite(key, current, ObjectWriteCategory::Deletion, cx, |kind, object| {
        let grace_s = json::int(object, "spec.terminationGracePeriodSeconds").unwrap_or(DEFAULT_GRACE_PERIOD_SECONDS);
        kind.mark_deleted(object, cx.now, graceful.then_some(grace_s.max(1)));
        edit(object);
    })
}

/// Returns whether this is a Namespace whose `spec.finalizers` keep it until its content is deleted. An unreadable one
/// may have some.
fn has_spec_finalizers(key: &Key, current: &Record) -> bool {
    key.group.is_empty()
        && key.resource == "namespaces"
        && !record::parse_or_skip(current)
            .is_some_and(|namespace| json::items(&namespace, "spec.finalizers").is_empty())
}

/// Returns the intent to delete an object in the foreground, unless a finalizer already selects its propagation
/// policy. Returns `None` if deletion is already in progress.
pub fn delete_in_foreground(key: &Key, current: &Record, cx: &ReconcileContext) -> Option<WriteBatch> {
    if current.header.deletion_ms != 0
        || current.header.finalizers.iter().any(|f| f == ORPHAN_FINALIZER || f == FOREGROUND_FINALIZER)
    {
        return delete(key, current, cx);
    }

    rewrite(key, current, ObjectWriteCategory::Deletion, cx, |kind, object| {
        kind.mark_deleted(object, cx.now, None);
        json::list(object, "metadata.finalizers").push(FOREGROUND_FINALIZER.into());
    })
}

/// Returns the intent to remove one finalizer, or to remove the object if it is terminating and this was its
/// last finalizer.
pub fn remove_finalizer(key: &Key, current: &Record, finalizer: &str, cx: &ReconcileContext) -> Option<WriteBatch> {
    let header = &current.header;
    if !header.finalizers.iter().any(|f| f == finalizer) {
        return None;
    }
    let last = header.finalizers.iter().all(|f| f == finalizer);
    let running = Resource::of(key) == PODS && PodHeader::new(current).may_run();
    if last && header.deletion_ms != 0 && !running && !has_spec_finalizers(key, current) {
        return Some(remove_key(key.clone()).if_unchanged(key, current));
    }

    rewrite(key, current, ObjectWriteCategory::Bookkeeping, cx, |_, object| {
        json::list(object, "metadata.finalizers").retain(|f| f.as_str() != Some(finalizer));
        if last {
            json::remove(object, "metadata.finalizers");
        }
    })
}

/// Returns the intent to remove the owner reference with this UID from a dependent.
pub fn remove_owner(key: &Key, current: &Record, owner: &str, cx: &ReconcileContext) -> Option<WriteBatch> {
    remove_owners(key, current, &[owner], cx)
}

/// Returns the intent to remove the owner references with these UIDs, or `None` if the object has none of them.
pub fn remove_owners(key: &Key, current: &Record, uids: &[&str], cx: &ReconcileContext) -> Option<WriteBatch> {
    let uids = BTreeSet::from_iter(uids.iter().copied());
    rewrite(key, current, ObjectWriteCategory::Bookkeeping, cx, |_, object| {
        json::list(object, "metadata.ownerReferences").retain(|reference| !uids.contains(json::text(reference, "uid")));
        if json::items(object, "metadata.ownerReferences").is_empty() {
            json::remove(object, "metadata.ownerReferences");
        }
    })
}
