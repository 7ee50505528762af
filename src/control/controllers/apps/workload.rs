//! Logic shared by all controllers that manage pods: mapping events to keys, adopting and releasing objects, creating
//! pods from a template, and deleting them.
//!
//! **Invariant:** a pod's owner is determined by the UID in its owner reference. The selector only decides which
//! orphans are adopted and which pods are released.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use objects::{meta, selector::LabelSelector};
use serde_json::{Value, json};
use state::{ApplyError, ChangeEvent, Command, Key, Precondition, Record, State};

use crate::object::{emit, json, record};
use crate::{Plan, ReconcileContext, admission, budget};

/// A workload creates no more pods while its Pending pods take this many bytes, which is some 15,000 ordinary pods.
const MAX_PENDING_BYTES: u64 = 32 << 20;
/// Maximum number of commands in one plan for which an Event is recorded.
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
pub fn keys(state: &State, event: &ChangeEvent, (group, resource): (&str, &str)) -> Vec<Key> {
    if event.key.resource == resource {
        return vec![event.key.clone()];
    }
    let mut found = BTreeSet::new();
    let matters = event.key.resource != "pods" || emit::changes(event, |pod| &pod.header);
    for one in event.old.iter().chain(&event.new).filter(|_| matters) {
        match emit::controller_of(one) {
            Some(uid) => found.extend(state.by_uid(uid).filter(|key| key.resource == resource)),
            None if emit::changes(event, |one| (&one.header.labels, &one.header.owners)) => {
                found.extend(
                    state
                        .selector_candidates(group, resource, &event.key.namespace, &one.header.labels)
                        .iter()
                        .map(|(key, _)| *key),
                );
            }
            None => {}
        }
    }
    found.into_iter().cloned().collect()
}

/// The working state of one reconciliation of a workload such as a ReplicaSet, StatefulSet or Job.
pub struct WorkloadSync<'a> {
    /// The cluster state in which the workload is reconciled.
    pub state: &'a State,
    /// The storage key of the workload.
    pub key: &'a Key,
    /// The stored record of the workload at the start of the reconciliation.
    pub current: &'a Record,
    /// The parsed workload, including the status changes that will be written.
    pub object: Value,
    /// The plan built so far for the workload.
    pub plan: Plan,
    /// The time, random seed and settings of this reconciliation.
    pub cx: &'a mut ReconcileContext,
    /// The controller name that appears as the source of the workload's Events.
    pub component: &'static str,
    generated_names: BTreeSet<String>,
    /// Total size in bytes of the workload's Pending pods, including those that this plan creates.
    pending_bytes: u64,
    /// The state after this plan's creations. Kept only in a namespace with a ResourceQuota.
    projected: Option<State>,
}

impl<'a> WorkloadSync<'a> {
    /// Starts reconciling the workload at `key`, or returns `None` if it does not exist.
    pub fn read(state: &'a State, key: &'a Key, component: &'static str, cx: &'a mut ReconcileContext) -> Option<Self> {
        let current = state.get(key)?;
        Some(Self {
            state,
            key,
            current,
            object: record::parse(current),
            plan: Plan::default(),
            cx,
            component,
            generated_names: BTreeSet::new(),
            pending_bytes: 0,
            projected: None,
        })
    }

    /// Returns whether the workload has no deletion timestamp.
    pub fn is_alive(&self) -> bool {
        self.current.header.deletion_ms == 0
    }

    /// Returns whether the plan can take more commands.
    pub fn has_budget(&self) -> bool {
        !self.plan.commands.is_full()
    }

    /// Returns the workload's pod selector.
    pub fn selector(&self) -> LabelSelector {
        match self.key.resource.as_str() {
            "replicationcontrollers" => LabelSelector::from_map(&meta::strings(&self.object, &["spec", "selector"])),
            _ => LabelSelector::from_stored(json::at(&self.object, "spec.selector")),
        }
    }

    /// Returns the workload's objects of a resource, after adopting matching orphans and releasing objects that no
    /// longer match. Upstream: `ClaimPods`.
    pub fn claim(
        &mut self,
        (group, resource): (&'a str, &'a str),
        may_have: impl Fn(&Key) -> bool,
    ) -> Vec<KeyedRecord<'a>> {
        let (selector, uid) = (self.selector(), &self.current.header.uid);
        let fits = |(key, one): &KeyedRecord<'_>| emit::is_selected(&selector, one) && may_have(key);
        let (mut owned, others): (Vec<_>, Vec<_>) = emit::controlled_by(self.state, uid, resource).partition(fits);
        if !self.is_alive() {
            return owned;
        }
        self.plan.commands.extend(others.into_iter().filter_map(|(key, one)| emit::remove_owner(key, one, uid)));
        for (key, one) in emit::selected(self.state, (group, resource), &self.key.namespace, &selector) {
            if emit::controller_of(one).is_some() || one.header.deletion_ms != 0 || !may_have(key) {
                continue;
            }
            owned.push((key, one));
            if self.has_budget() {
                let mut object = record::parse(one);
                json::list(&mut object, "metadata.ownerReferences").push(meta::owner_reference(&self.object));
                // An object adopted by an owner that was deleted in the meantime would be garbage collected.
                let adoption = emit::update(key, one, &object);
                self.plan.commands.extend(adoption.map(|command| emit::if_unchanged(command, self.key, self.current)));
            }
        }
        let pending =
            owned.iter().filter(|(_, one)| emit::is_active(one) && emit::field(one, "status.phase") == "Pending");
        self.pending_bytes += pending.map(|(_, pod)| pod.stored_bytes()).sum::<u64>();
        owned
    }

    /// Builds a pod from a template, by default the workload's own, with an unused name generated from the prefix.
    pub fn new_pod(&mut self, template: Option<&Value>, name_prefix: &str) -> Value {
        let template = template.unwrap_or(&self.object["spec"]["template"]);
        let is_free = |name: &String| {
            !self.generated_names.contains(name)
                && self.state.get(&Key::new("", "pods", &self.key.namespace, name)).is_none()
        };
        let name = std::iter::repeat_with(|| meta::generated_name(name_prefix, self.cx.next_random()))
            .find(is_free)
            .unwrap_or_default();
        let mut pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {
                "name": name, "generateName": name_prefix, "namespace": self.key.namespace,
                "ownerReferences": [meta::owner_reference(&self.object)],
            },
            "spec": template["spec"],
        });
        for part in ["labels", "annotations", "finalizers"] {
            meta::copy(&mut pod, template, &["metadata", part]);
        }
        self.generated_names.insert(name);
        pod
    }

    /// Returns the command that creates an object for the workload, with the precondition that the workload still
    /// exists.
    ///
    /// # Errors
    /// Returns the reason why admission, a quota or a budget limit rejects the object, taking earlier creations in this
    /// plan into account.
    pub fn create_command(&mut self, (group, resource): (&str, &str), object: Value) -> Result<Command, String> {
        // Such an object would be released immediately and created again.
        if matches!(resource, "pods" | "controllerrevisions")
            && !self.selector().matches_with(|label| object["metadata"]["labels"][label].as_str())
        {
            return Err("spec.selector does not match a label that the controller adds".into());
        }
        if resource == "pods" && self.pending_bytes >= MAX_PENDING_BYTES {
            return Err(format!(
                "its Pending pods have reached the limit of {MAX_PENDING_BYTES} bytes; more are created as they start"
            ));
        }
        let mut command = emit::create(self.state, group, resource, object, self.cx)?;
        command.preconditions.push(Precondition::uid(self.key.clone(), self.current.header.uid.clone()));
        budget::check(self.state, &command)?;
        if self.state.namespace_quotas(&self.key.namespace).next().is_some() {
            let projected = self.projected.get_or_insert_with(|| self.state.clone());
            let outcome = projected.apply(self.state.applied(), &command).outcome;
            if let Some(ApplyError::QuotaExceeded(exceeded)) = outcome.rejection {
                return Err(admission::quota_exceeded_message(&exceeded));
            }
        }
        if resource == "pods" {
            self.pending_bytes += budget::puts(&command).map(state::PutOp::stored_bytes).sum::<u64>();
        }
        Ok(command)
    }

    /// Adds the creation of an object to the plan. Returns false if the plan is full or the object is rejected; a
    /// rejection records an Event and requeues the workload.
    pub fn create(&mut self, resource: (&str, &str), object: Value) -> bool {
        if !self.has_budget() {
            return false;
        }
        let message = format!("Created {}: {}", resource.1.trim_end_matches('s'), meta::name(&object));
        match self.create_command(resource, object) {
            Ok(command) => self.push(command, "SuccessfulCreate", &message),
            Err(why) => {
                self.warn("FailedCreate", &format!("Error creating: {why}"));
                self.plan.requeue_after(CREATE_RETRY_DELAY);
                return false;
            }
        }
        true
    }

    /// Adds the deletion of an owned object to the plan with an Event, unless the plan is full.
    pub fn delete(&mut self, (key, one): KeyedRecord<'_>) {
        if let Some(command) = self.has_budget().then(|| emit::delete(key, one, self.cx)).flatten() {
            self.push(
                command,
                "SuccessfulDelete",
                &format!("Deleted {}: {}", key.resource.trim_end_matches('s'), key.name),
            );
        }
    }

    /// Adds a command to the plan, combined with a Normal Event if the plan is still within its Event limit.
    pub fn push(&mut self, command: Command, reason: &str, message: &str) {
        let event = (self.plan.commands.len() < MAX_EVENTS_PER_SYNC)
            .then(|| emit::record_normal_event(self.state, &self.object, (self.component, reason), message, self.cx));
        self.plan.commands.push(emit::combine(command, event.flatten()));
    }

    /// Records a Warning Event about the workload, unless an identical one exists.
    pub fn warn(&mut self, reason: &str, message: &str) {
        self.plan.commands.extend(emit::warn_once(
            self.state,
            &self.object,
            (self.component, reason),
            message,
            self.cx,
        ));
    }

    /// Returns whether a pod has been ready for `minReadySeconds`. If it is ready but not yet available, requeues the
    /// workload for that time.
    pub fn is_available(&mut self, pod: &Record) -> bool {
        let wait_ms = json::count(&self.object, "spec.minReadySeconds") * 1000;
        emit::is_ready(pod)
            && emit::is_active(pod)
            && (wait_ms == 0 || self.plan.is_due(emit::number(pod, "ready-since") + wait_ms, self.cx))
    }

    /// Sets counts in the workload's status. Counts in `optional` are omitted when they are 0.
    pub fn set_status_counts(&mut self, always: &[(&str, usize)], optional: &[(&str, usize)]) {
        for (name, count) in always.iter().chain(optional) {
            meta::set(&mut self.object, &["status", name], json::int32(*count as i64));
        }
        for (name, _) in optional.iter().filter(|(_, count)| *count == 0) {
            meta::remove(&mut self.object, &["status", name]);
        }
    }

    /// Sets `status.observedGeneration`, adds the status update and returns the plan.
    pub fn finish(mut self) -> Plan {
        json::set(&mut self.object, "status.observedGeneration", self.current.header.generation.into());
        self.plan.commands.push_status(emit::update(self.key, self.current, &self.object));
        self.plan
    }
}
