//! Logic shared by all controllers that manage pods: mapping events to keys, adopting and releasing objects, creating
//! pods from a template, and deleting them.
//!
//! **Invariant:** a pod's owner is determined by the UID in its owner reference. The selector only decides which
//! orphans are adopted and which pods are released.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use objects::meta;
use objects::selector::LabelSelector;
use objects::typed::{self, DecodeError, PartialObjectMetadata, PercentRoundingDirection, TypedApiObject, TypedJson};
use serde_json::Value;
use state::resource::PODS;
use state::{ChangeEvent, Key, Precondition, Record, Resource, State};

use super::claimed_pods::{ClaimedPods, PodClaimRule};
use super::kinds::{PodTemplateWorkload, WorkloadApiObject};
use super::template_hash;
use crate::admission::{AdmissionError, WriteAdmissionError};
use crate::failover::fence::opt_in;
use crate::failover::gate::back_off::{self, Eviction, History};
use crate::index_cache::PodIndexReader;
use crate::object::event::{self, EventType};
use crate::object::header::PodHeader;
use crate::object::{json, query, record, write};
use crate::{ReconcileContext, ReconcilePlan, WriteBatch};

/// A workload creates no more pods while its Pending pods take this many bytes, which is some 15,000 ordinary pods.
const MAX_PENDING_BYTES: u64 = 32 << 20;
/// Maximum number of writes in one plan for which an Event is recorded.
const MAX_EVENTS_PER_SYNC: usize = 25;
/// Delay before retrying after a pod could not be created.
pub const CREATE_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Minimum age of a finished pod before it is recreated, in milliseconds, because its node may reject every
/// replacement.
pub const MIN_RECREATE_DELAY_MS: i64 = 3000;

/// The key and record of a stored object, usually one that a workload owns.
pub type KeyedRecord<'a> = (&'a Key, &'a Arc<Record>);

/// Returns the workloads of a resource to enqueue for an event about one of them, or about an object that they own or
/// could adopt.
pub fn keys(state: &State, event: &ChangeEvent, resource: Resource<'_>) -> Vec<Key> {
    if Resource::of(&event.key) == resource {
        return vec![event.key.clone()];
    }
    if event.key.resource == "pods" && !query::changes(event, |pod| &pod.header) {
        return Vec::new();
    }

    let mut found = BTreeSet::new();
    for one in event.old.iter().chain(&event.new) {
        match query::controller_of(one) {
            Some(uid) => found.extend(state.by_uid(uid).filter(|key| Resource::of(key) == resource)),
            None if query::changes(event, |one| (&one.header.labels, &one.header.owners)) => {
                found.extend(
                    state
                        .selector_candidates(resource, &event.key.namespace, &one.header.labels)
                        .iter()
                        .map(|(key, _)| *key),
                );
            }
            None => {}
        }
    }
    found.into_iter().cloned().collect()
}

/// Resolves `maxSurge` or `maxUnavailable` to a number of pods from 0 to `i32::MAX`. A missing value means the default
/// of 25%.
pub fn resolve_int_or_percent(value: Option<&IntOrString>, replicas: i64, rounding: PercentRoundingDirection) -> i64 {
    let resolve = |value: &IntOrString| typed::scaled(value, replicas, rounding);
    let count = value.and_then(resolve).or_else(|| resolve(&IntOrString::String("25%".into())));
    count.map_or(0, |count| typed::int32(count).into())
}

/// The reason why a workload cannot create an object now. The controller reports it and retries later.
#[derive(Debug, thiserror::Error)]
pub enum CreateError {
    /// An admission plugin or a ResourceQuota forbade the object.
    #[error("{resource} {name:?} is forbidden: {cause}")]
    Forbidden {
        /// The object's resource, with its API group.
        resource: String,
        /// The object's name, or its `generateName` if every attempt has another name.
        name: String,
        /// The reason that admission gave.
        cause: String,
        /// Whether kube-apiserver would have rejected the object before it generated a name.
        precedes_naming: bool,
    },
    /// A webhook, a policy, validation or a limit of the write path rejected the object.
    #[error(transparent)]
    Rejected(#[from] WriteAdmissionError),
    /// The template, which may come from a ControllerRevision that a user wrote, does not describe a pod.
    #[error(transparent)]
    InvalidTemplate(#[from] DecodeError),
    /// The object would be released immediately and created again.
    #[error("spec.selector does not match a label that the controller adds")]
    NotSelected,
    /// The workload must wait until some of its Pending pods have started.
    #[error("its Pending pods have reached the limit of {MAX_PENDING_BYTES} bytes; more are created as they start")]
    TooManyPendingPods,
    /// The pod would replace one that has put its node under pressure. Contains the explanation.
    #[error("{0}")]
    BackOff(String),
    /// Another Job has the name of the Job for this scheduled time.
    #[error("job {name} already exists")]
    JobExists {
        /// The name of the Job.
        name: String,
    },
}

/// The working state of one reconciliation of a workload such as a ReplicaSet, StatefulSet or Job.
pub struct WorkloadReconciler<'a, T: WorkloadApiObject> {
    /// The cluster state in which the workload is reconciled.
    pub state: &'a State,
    /// The storage key of the workload.
    pub key: &'a Key,
    /// The stored record of the workload at the start of the reconciliation.
    pub current: &'a Record,
    /// The decoded workload. Changes to its status belong in `status`.
    pub object: TypedApiObject<T>,
    /// The status that will be written.
    pub status: T::Status,
    /// The plan built so far for the workload.
    pub plan: ReconcilePlan,
    /// The time, random seed and settings of this reconciliation.
    pub cx: &'a mut ReconcileContext,
    /// The controller name that appears as the source of the workload's Events.
    pub component: &'static str,
    /// The evictions whose replacements must wait. It is known once the pods are claimed.
    pub delayed: Vec<Eviction>,
    selector: OnceCell<LabelSelector>,
    generated_names: BTreeSet<String>,
    /// Total size in bytes of the workload's Pending pods, including those that this plan creates.
    pending_bytes: u64,
}

impl<'a, T: WorkloadApiObject> WorkloadReconciler<'a, T> {
    /// Starts reconciling the workload at `key`, or returns `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if the workload's record is damaged or has no spec.
    pub fn read(
        state: &'a State,
        key: &'a Key,
        component: &'static str,
        cx: &'a mut ReconcileContext,
    ) -> Result<Option<Self>, DecodeError> {
        let Some(current) = state.get(key) else { return Ok(None) };
        let object = record::read::<T>(current)?;
        object.spec().ok_or_else(|| DecodeError::missing::<T>("spec"))?;
        Ok(Some(Self {
            state,
            key,
            current,
            status: object.status().cloned().unwrap_or_default(),
            object,
            plan: ReconcilePlan::default(),
            cx,
            component,
            delayed: Vec::new(),
            selector: OnceCell::new(),
            generated_names: BTreeSet::new(),
            pending_bytes: 0,
        }))
    }

    /// Returns the workload's spec.
    pub fn spec(&self) -> &T::Spec {
        self.object.spec().expect("`read` rejects a workload without a spec")
    }

    /// Returns whether the workload has no deletion timestamp.
    pub fn is_alive(&self) -> bool {
        self.current.header.deletion_ms == 0
    }

    /// Returns the reader of the workload's pod indexes.
    pub fn indexes(&self) -> PodIndexReader<'a> {
        PodIndexReader::new(self.state, self.key, self.cx)
    }

    /// Returns whether the plan can take more writes.
    pub fn has_budget(&self) -> bool {
        !self.plan.writes.is_full()
    }

    /// Returns the owner reference that makes the workload the controller of another object.
    pub fn owner_reference(&self) -> OwnerReference {
        typed::controller_reference(&*self.object)
    }

    /// Returns the name, namespace and owner reference for a new object that the workload controls.
    pub fn child_metadata(&self, name: &str) -> ObjectMeta {
        ObjectMeta {
            name: Some(name.to_owned()),
            namespace: Some(self.key.namespace.clone()),
            owner_references: Some(vec![self.owner_reference()]),
            ..ObjectMeta::default()
        }
    }

    /// Returns the write that creates an object for the workload, with the precondition that the workload still exists.
    ///
    /// # Errors
    /// Fails if the write path has just rejected an object of this resource.
    pub fn creation(&mut self, resource: Resource<'_>, object: Value) -> Result<WriteBatch, CreateError> {
        self.check_not_rejected(resource, meta::name(&object), json::text(&object, "metadata.generateName"))?;
        Ok(write::create(resource, object, self.cx).require(self.exists()))
    }

    /// Checks that an object with this name and `generateName` may be created.
    ///
    /// # Errors
    /// Fails if the write path has just rejected an object of this resource.
    pub fn check_not_rejected(
        &self,
        resource: Resource<'_>,
        name: &str,
        generate_name: &str,
    ) -> Result<(), CreateError> {
        let Some(error) = self.cx.rejected_create(resource) else { return Ok(()) };
        if !matches!(
            error,
            WriteAdmissionError::QuotaExceeded(_)
                | WriteAdmissionError::Denied(AdmissionError::Forbidden(_) | AdmissionError::ForbiddenBeforeNaming(_))
        ) {
            return Err(error.clone().into());
        }
        let is_generated = self.generated_names.contains(name);
        Err(CreateError::Forbidden {
            resource: write::kind(resource, self.cx)?.qualified_plural(),
            name: if is_generated { generate_name } else { name }.to_owned(),
            cause: error.to_string(),
            precedes_naming: matches!(error, WriteAdmissionError::Denied(AdmissionError::ForbiddenBeforeNaming(_))),
        })
    }

    /// Returns the message of the Event for a created or deleted pod, or a CronJob's Job, in the words of the
    /// workload's upstream controller. `verb` is `create` or `delete`, and `done` is `Created` or `Deleted`.
    fn success_message(&self, verb: &str, done: &str, name: &str) -> String {
        match self.key.resource.as_str() {
            "statefulsets" => format!("{verb} Pod {name} in StatefulSet {} successful", self.key.name),
            "cronjobs" => format!("{done} job {name}"),
            _ => format!("{done} pod: {name}"),
        }
    }

    /// Returns the precondition that the workload still exists.
    pub fn exists(&self) -> Precondition {
        Precondition::uid(self.key.clone(), self.current.header.uid.clone())
    }

    /// Adds the deletion of an owned object to the plan with an Event, unless the plan is full.
    pub fn delete(&mut self, (key, owned): KeyedRecord<'_>) {
        if self.has_budget()
            && let Some(deletion) = write::delete(key, owned, self.cx)
        {
            let message = self.success_message("delete", "Deleted", &key.name);
            self.push(deletion, "SuccessfulDelete", &message);
        }
    }

    /// Deletes objects like [`Self::delete`], and stops reading them when the plan is full.
    pub fn delete_all(&mut self, mut keys: impl Iterator<Item = Key>) {
        while self.has_budget()
            && let Some(key) = keys.next()
        {
            if let Some(owned) = self.state.get(&key) {
                self.delete((&key, owned));
            }
        }
    }

    /// Adds a write to the plan, combined with a Normal Event if the plan is still within its Event limit.
    pub fn push(&mut self, mut intent: WriteBatch, reason: &str, message: &str) {
        if self.plan.writes.len() < MAX_EVENTS_PER_SYNC {
            intent = intent.and(self.event(EventType::Normal, reason, message));
        }
        self.plan.writes.push(intent);
    }

    /// Returns the write that records an Event of the type `Normal` or `Warning` about the workload.
    pub fn event(&mut self, event_type: EventType, reason: &str, message: &str) -> Option<WriteBatch> {
        let spec = event::EventSpec { component: self.component, event_type, reason, message };
        event::record_event(self.state, self.object.raw(), &spec, self.cx)
    }

    /// Records a Warning Event about the workload, unless an identical one exists.
    pub fn warn(&mut self, reason: &str, message: &str) {
        let warning = event::warn_once(self.state, self.object.raw(), (self.component, reason), message, self.cx);
        self.plan.writes.extend(warning);
    }

    /// Records a `FailedCreate` Event and requeues the workload.
    pub fn report_failed_create(&mut self, error: &CreateError) {
        self.retry_create(&format!("Error creating: {error}"));
    }

    /// Records a `FailedCreate` Event with this message and requeues the workload.
    pub fn retry_create(&mut self, message: &str) {
        self.warn("FailedCreate", message);
        self.plan.requeue_after(CREATE_RETRY_DELAY);
    }

    /// Returns the write that stores `status` and any edits of the workload's metadata, or `None` if nothing changed.
    pub fn status_update(&mut self) -> Option<WriteBatch> {
        if self.object.status() != Some(&self.status) {
            self.object.edit().set_status(self.status.clone());
        }
        write::update_status(self.key, self.current, &self.object.as_json(), self.cx)
    }

    /// Adds the status update and returns the plan.
    pub fn finish(mut self) -> ReconcilePlan {
        let update = self.status_update();
        self.plan.writes.push_status(update);
        self.plan
    }
}

impl<'a, T: PodTemplateWorkload> WorkloadReconciler<'a, T> {
    /// Returns the workload's pod selector.
    pub fn selector(&self) -> &LabelSelector {
        self.selector.get_or_init(|| T::selector(self.spec()))
    }

    /// Returns the workload's pod template as it is stored, including the fields that this version does not know.
    pub fn raw_template(&self) -> &Value {
        raw_template(self.object.raw())
    }

    /// Returns whether the workload's pods run at most once.
    pub fn is_at_most_once(&self) -> bool {
        T::template(self.spec())
            .is_some_and(|template| opt_in::is_requested_by_workload(self.state, self.key, template))
    }

    /// Returns the workload's objects of a resource, after adopting matching orphans and releasing objects that no
    /// longer match. Pods are claimed with [`Self::claim_indexed`].
    ///
    /// # Errors
    /// Fails if the record of an orphan is damaged.
    pub fn claim(&mut self, resource: Resource<'a>) -> Result<Vec<KeyedRecord<'a>>, DecodeError> {
        let selector = self.selector();
        let uid = &self.current.header.uid;
        let fits = |(_, owned): &KeyedRecord<'_>| query::is_selected(selector, owned);
        let (mut owned, others): (Vec<_>, Vec<_>) = query::controlled_by(self.state, uid, resource).partition(fits);
        if !self.is_alive() {
            return Ok(owned);
        }
        let releases = others.into_iter().filter_map(|(key, other)| write::remove_owner(key, other, uid, self.cx));
        self.plan.writes.extend(releases);
        owned.extend(self.adopt_orphans(resource)?);
        Ok(owned)
    }

    /// Returns the rule by which an index selects the workload's pods.
    pub fn claim_rule(&self) -> PodClaimRule {
        let uid = self.current.header.uid.clone();
        PodClaimRule { uid, selector: self.selector().clone(), is_alive: self.is_alive(), ordinal_prefix: None }
    }

    /// Adopts and releases pods like [`Self::claim`], but visits only those that an index has found to need it.
    ///
    /// # Errors
    /// Fails if the record of an orphan is damaged.
    pub fn claim_indexed(&mut self, pods: &ClaimedPods) -> Result<(), DecodeError> {
        let state = self.state;
        let uid = &self.current.header.uid;
        let releases = pods.to_release.iter().filter_map(|key| write::remove_owner(key, state.get(key)?, uid, self.cx));
        self.plan.writes.extend(releases);
        self.pending_bytes += pods.pending_bytes;
        self.record_evictions(pods);
        self.adopt(pods.to_adopt.iter().filter_map(|key| Some((key, state.get(key)?))))
    }

    /// Notes on the workload which pods have put their nodes under pressure, and finds the replacements that wait.
    fn record_evictions(&mut self, pods: &ClaimedPods) {
        let stored = typed::annotation(self.object.metadata(), back_off::ANNOTATION);
        // The pod of a DaemonSet cannot go on to another node.
        if (stored.is_none() && pods.evicted.is_empty()) || self.key.resource == "daemonsets" {
            return;
        }

        let mut history = History::parse(stored);
        let template = template_hash::hash(self.raw_template(), None);
        if history.record(self.state, &pods.evicted, &template, self.cx.now_ms()) {
            let metadata = self.object.edit().metadata_mut();
            typed::set_annotation(metadata, back_off::ANNOTATION, serde_json::json!(history).to_string());
        }
        self.delayed = history.into_waiting(&template, self.cx.now_ms());
    }

    /// Returns the orphans of a resource that match the selector, and adopts as many as the plan can take.
    ///
    /// # Errors
    /// Fails if the record of an orphan is damaged.
    pub fn adopt_orphans(&mut self, resource: Resource<'a>) -> Result<Vec<KeyedRecord<'a>>, DecodeError> {
        let mut orphans = query::selected(self.state, resource, &self.key.namespace, self.selector());
        orphans.retain(|(_, found)| query::controller_of(found).is_none() && found.header.deletion_ms == 0);
        self.adopt(orphans.iter().copied())?;
        Ok(orphans)
    }

    fn adopt<'b>(&mut self, mut orphans: impl Iterator<Item = KeyedRecord<'b>>) -> Result<(), DecodeError> {
        while self.has_budget()
            && let Some((key, orphan)) = orphans.next()
        {
            let mut object = record::read::<PartialObjectMetadata>(orphan)?;
            object.edit().metadata.owner_references.get_or_insert_default().push(self.owner_reference());
            // An object adopted by an owner that was deleted in the meantime would be garbage collected.
            let adoption = write::update(key, orphan, &object.into_json(), self.cx);
            self.plan.writes.extend(adoption.map(|adoption| adoption.if_unchanged(self.key, self.current)));
        }
        Ok(())
    }

    /// Builds a pod from a raw template, by default the workload's own, with an unused name generated from the prefix.
    ///
    /// # Errors
    /// Fails if the template does not describe a pod.
    pub fn new_pod(&mut self, template: Option<&Value>, name_prefix: &str) -> Result<TypedApiObject<Pod>, CreateError> {
        let name = loop {
            let name = meta::generated_name(name_prefix, self.cx.next_random());
            let is_taken = self.state.get(&PODS.key(&self.key.namespace, &name)).is_some();
            if !is_taken && self.generated_names.insert(name.clone()) {
                break name;
            }
        };
        let metadata = ObjectMeta { generate_name: Some(name_prefix.to_owned()), ..self.child_metadata(&name) };
        let template = template.unwrap_or(self.raw_template());
        let mut pod = Pod { metadata, ..Pod::default() }.to_json();
        for path in ["metadata.labels", "metadata.annotations", "metadata.finalizers", "spec"] {
            json::copy(&mut pod, template, path);
        }
        Ok(TypedApiObject::decode(pod)?)
    }

    /// Checks that the workload would keep a new object with this metadata.
    ///
    /// # Errors
    /// Fails if the selector does not match the object's labels.
    pub fn check_selected(&self, metadata: &ObjectMeta) -> Result<(), CreateError> {
        let is_selected = self.selector().matches_with(|key| metadata.labels.as_ref()?.get(key).map(String::as_str));
        if is_selected { Ok(()) } else { Err(CreateError::NotSelected) }
    }

    /// Adds the creation of a pod to the plan with an Event and an optional further precondition.
    ///
    /// # Errors
    /// Fails if the selector does not match the pod, too many pods are Pending, or the write path rejects the pod.
    pub fn push_pod(
        &mut self,
        pod: TypedApiObject<Pod>,
        precondition: Option<Precondition>,
    ) -> Result<(), CreateError> {
        self.check_selected(&pod.metadata)?;
        if self.pending_bytes >= MAX_PENDING_BYTES {
            return Err(CreateError::TooManyPendingPods);
        }
        let message = self.success_message("create", "Created", typed::text(&pod.metadata.name));
        let mut creation = self.creation(PODS, pod.into_json())?;
        creation.preconditions.extend(precondition);
        self.pending_bytes += creation.bytes();
        self.push(creation, "SuccessfulCreate", &message);
        Ok(())
    }

    /// Builds a pod like [`Self::new_pod`], applies `customize` and adds its creation to the plan. Returns false if the
    /// plan is full or the pod is rejected; a rejection records an Event and requeues the workload.
    pub fn create_pod(
        &mut self,
        template: Option<&Value>,
        name_prefix: &str,
        customize: impl FnOnce(&mut Pod),
    ) -> bool {
        if !self.has_budget() {
            return false;
        }
        let mut name = String::new();
        let created = self.new_pod(template, name_prefix).and_then(|mut pod| {
            customize(pod.edit());
            name = typed::text(&pod.metadata.name).to_owned();
            // The pods of a Job have no lasting identity, so all of them wait.
            if let Some(eviction) = self.delayed.iter().find(|one| one.pod == name || self.key.resource == "jobs") {
                return Err(CreateError::BackOff(eviction.message()));
            }
            self.push_pod(pod, None)
        });
        let Err(error) = created else { return true };
        if self.key.resource == "statefulsets" {
            self.retry_create(&format!("create Pod {name} in StatefulSet {} failed error: {error}", self.key.name));
        } else {
            self.report_failed_create(&error);
        }
        false
    }

    /// Returns the workload's `minReadySeconds`, in milliseconds.
    pub fn min_ready_ms(&self) -> i64 {
        i64::from(T::min_ready_seconds(self.spec()).unwrap_or(0)) * 1000
    }

    /// Returns whether a pod is active and [has been ready](Self::has_been_ready) for `minReadySeconds`.
    pub fn is_available(&mut self, pod: &Record) -> bool {
        pod.header.deletion_ms == 0 && self.has_been_ready(pod)
    }

    /// Returns whether a pod, which may be terminating, has been ready for `minReadySeconds`. If it is ready but not
    /// yet available, requeues the workload for that time. Upstream: `IsPodAvailable`.
    pub fn has_been_ready(&mut self, pod: &Record) -> bool {
        let pod = PodHeader::new(pod);
        let wait_ms = self.min_ready_ms();
        pod.is_ready()
            && !pod.is_finished()
            && (wait_ms == 0 || self.plan.is_delay_over(pod.ready_since_ms().unwrap_or(0), wait_ms, self.cx))
    }
}

/// Returns the pod template in the JSON of a workload, or in the data of a ControllerRevision.
pub fn raw_template(workload: &Value) -> &Value {
    json::at(workload, "spec.template")
}

/// Sets a label in an object's metadata.
pub fn set_label(metadata: &mut ObjectMeta, key: &str, value: &str) {
    metadata.labels.get_or_insert_default().insert(key.to_owned(), value.to_owned());
}
