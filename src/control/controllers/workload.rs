//! What every controller of pods does alike: being woken, adopting and letting go, making pods of a template, and deleting them.
//!
//! **Invariant:** ownership is the uid on the pod. The selector only decides which orphans are adopted and which pods are let go.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use objects::{meta, selector::LabelSelector};
use serde_json::{Value, json};
use state::{Command, Event, Expect, Key, Record, Refusal, State};

use crate::{Context, Plan, admission, budget, emit, json, record};

/// A workload creates no more pods while its Pending pods take this many bytes, which is some 15,000 ordinary pods.
const PENDING_BYTES_MAX: u64 = 32 << 20;
/// The number of commands of one plan that get an Event.
const TOLD_MAX: usize = 25;
/// When pods that could not be made are tried again.
pub const RETRY: Duration = Duration::from_secs(10);
/// A pod that has ended is made again no sooner after its making: its node may reject each one.
pub const REMAKE_MS: i64 = 3000;

pub type Owned<'a> = (&'a Key, &'a Arc<Record>);

/// The workloads of a resource that an event of theirs, or of something that they may own, concerns.
pub fn keys(root: &State, event: &Event, (group, resource): (&str, &str)) -> Vec<Key> {
    if event.key.resource == resource {
        return vec![event.key.clone()];
    }
    let mut found = BTreeSet::new();
    let matters = event.key.resource != "pods" || emit::changes(event, |pod| &pod.header);
    for one in event.old.iter().chain(&event.new).filter(|_| matters) {
        match emit::controller_of(one) {
            Some(uid) => found.extend(root.by_uid(uid).filter(|key| key.resource == resource)),
            None if emit::changes(event, |one| (&one.header.labels, &one.header.owners)) => {
                found.extend(
                    root.selecting(group, resource, &event.key.namespace, &one.header.labels)
                        .iter()
                        .map(|(key, _)| *key),
                );
            }
            None => {}
        }
    }
    found.into_iter().cloned().collect()
}

/// One workload while it is planned.
pub struct Workload<'a> {
    pub root: &'a State,
    pub key: &'a Key,
    pub present: &'a Record,
    /// As it is to be written.
    pub object: Value,
    pub plan: Plan,
    pub cx: &'a mut Context,
    pub component: &'static str,
    names: BTreeSet<String>,
    /// The bytes of its Pending pods, including those that this plan creates.
    pending_bytes: u64,
    /// The state after this plan's creations. Kept only in a namespace with a ResourceQuota.
    projected: Option<State>,
}

impl<'a> Workload<'a> {
    pub fn read(root: &'a State, key: &'a Key, component: &'static str, cx: &'a mut Context) -> Option<Self> {
        let present = root.get(key)?;
        Some(Self {
            root,
            key,
            present,
            object: record::parse(present),
            plan: Plan::default(),
            cx,
            component,
            names: BTreeSet::new(),
            pending_bytes: 0,
            projected: None,
        })
    }

    pub fn is_alive(&self) -> bool {
        self.present.header.deletion_ms == 0
    }

    /// Whether this plan may do more.
    pub fn has_room(&self) -> bool {
        !self.plan.commands.is_full()
    }

    pub fn selector(&self) -> LabelSelector {
        match self.key.resource.as_str() {
            "replicationcontrollers" => LabelSelector::from_map(&meta::strings(&self.object, &["spec", "selector"])),
            _ => LabelSelector::of(json::at(&self.object, "spec.selector")),
        }
    }

    /// Its own of a resource, with the orphans that it adopts and without those that it lets go.
    pub fn claim(&mut self, (group, resource): (&'a str, &'a str), may_have: impl Fn(&Key) -> bool) -> Vec<Owned<'a>> {
        let (selector, uid) = (self.selector(), &self.present.header.uid);
        let fits = |(key, one): &Owned<'_>| emit::is_selected(&selector, one) && may_have(key);
        let (mut own, others): (Vec<_>, Vec<_>) = emit::controlled(self.root, uid, resource).partition(fits);
        if !self.is_alive() {
            return own;
        }
        self.plan.commands.extend(others.into_iter().filter_map(|(key, one)| emit::disown(key, one, uid)));
        for (key, one) in emit::selected(self.root, (group, resource), &self.key.namespace, &selector) {
            if emit::controller_of(one).is_some() || one.header.deletion_ms != 0 || !may_have(key) {
                continue;
            }
            own.push((key, one));
            if self.has_room() {
                let mut object = record::parse(one);
                json::list(&mut object, "metadata.ownerReferences").push(meta::owner_reference(&self.object));
                // An object adopted by an owner that was deleted in the meantime would be garbage collected.
                let adoption = emit::update(key, one, &object);
                self.plan.commands.extend(adoption.map(|command| emit::if_unchanged(command, self.key, self.present)));
            }
        }
        let pending =
            own.iter().filter(|(_, one)| emit::is_active(one) && emit::field(one, "status.phase") == "Pending");
        self.pending_bytes += pending.map(|(_, pod)| pod.stored_bytes()).sum::<u64>();
        own
    }

    /// Of the template, with a free name that begins so.
    pub fn pod(&mut self, template: Option<&Value>, begin: &str) -> Value {
        let template = template.unwrap_or(&self.object["spec"]["template"]);
        let is_free = |name: &String| {
            !self.names.contains(name) && self.root.get(&Key::new("", "pods", &self.key.namespace, name)).is_none()
        };
        let name =
            std::iter::repeat_with(|| meta::generated_name(begin, self.cx.draw())).find(is_free).unwrap_or_default();
        let mut pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {
                "name": name, "generateName": begin, "namespace": self.key.namespace,
                "ownerReferences": [meta::owner_reference(&self.object)],
            },
            "spec": template["spec"],
        });
        for part in ["labels", "annotations", "finalizers"] {
            meta::copy(&mut pod, template, &["metadata", part]);
        }
        self.names.insert(name);
        pod
    }

    /// What makes an object for it. One that is deleted meanwhile gets none.
    ///
    /// # Errors
    /// The reason why admission, a quota or a limit of [`budget`] rejects it, counting the creations before it in this
    /// plan.
    pub fn making(&mut self, (group, resource): (&str, &str), object: Value) -> Result<Command, String> {
        // It would be let go at once, and another made.
        if matches!(resource, "pods" | "controllerrevisions")
            && !self.selector().selects(|label| object["metadata"]["labels"][label].as_str())
        {
            return Err("spec.selector refuses a label that the controller adds".into());
        }
        if resource == "pods" && self.pending_bytes >= PENDING_BYTES_MAX {
            return Err(format!(
                "its Pending pods have reached the limit of {PENDING_BYTES_MAX} bytes; more are created as they start"
            ));
        }
        let mut command = emit::create(self.root, group, resource, object, self.cx)?;
        command.expects.push(Expect::uid(self.key.clone(), self.present.header.uid.clone()));
        budget::check(self.root, &command)?;
        if self.root.bounding(&self.key.namespace).next().is_some() {
            let projected = self.projected.get_or_insert_with(|| self.root.clone());
            let outcome = projected.apply(self.root.applied(), &command).outcome;
            if let Some(Refusal::Exceeded(exceeded)) = outcome.refusal {
                return Err(admission::exceeded(&exceeded));
            }
        }
        if resource == "pods" {
            self.pending_bytes += budget::puts(&command).map(state::Put::stored_bytes).sum::<u64>();
        }
        Ok(command)
    }

    /// Returns false if the plan is full, or if the object is rejected; that gives an Event and a later retry.
    pub fn create(&mut self, resource: (&str, &str), object: Value) -> bool {
        if !self.has_room() {
            return false;
        }
        let message = format!("Created {}: {}", resource.1.trim_end_matches('s'), meta::name(&object));
        match self.making(resource, object) {
            Ok(command) => self.push(command, "SuccessfulCreate", &message),
            Err(why) => {
                self.warn("FailedCreate", &format!("Error creating: {why}"));
                self.plan.look_again(RETRY);
                return false;
            }
        }
        true
    }

    pub fn delete(&mut self, (key, one): Owned<'_>) {
        if let Some(command) = self.has_room().then(|| emit::delete(key, one, self.cx)).flatten() {
            self.push(
                command,
                "SuccessfulDelete",
                &format!("Deleted {}: {}", key.resource.trim_end_matches('s'), key.name),
            );
        }
    }

    /// With the Event that tells of it.
    pub fn push(&mut self, command: Command, reason: &str, message: &str) {
        let said = (self.plan.commands.len() < TOLD_MAX)
            .then(|| emit::tell(self.root, &self.object, (self.component, reason), message, self.cx));
        self.plan.commands.push(emit::told(command, said.flatten()));
    }

    /// Once.
    pub fn warn(&mut self, reason: &str, message: &str) {
        self.plan.commands.extend(emit::warn_once(self.root, &self.object, (self.component, reason), message, self.cx));
    }

    /// Whether the pod has been ready for `minReadySeconds`; looks again when it will have.
    pub fn is_available(&mut self, pod: &Record) -> bool {
        let wait_ms = json::count(&self.object, "spec.minReadySeconds") * 1000;
        emit::is_ready(pod)
            && emit::is_active(pod)
            && (wait_ms == 0 || self.plan.is_due(emit::number(pod, "ready-since") + wait_ms, self.cx))
    }

    /// Writes counts of the status; of `optional` ones none that is 0.
    pub fn count(&mut self, always: &[(&str, usize)], optional: &[(&str, usize)]) {
        for (name, count) in always.iter().chain(optional) {
            meta::set(&mut self.object, &["status", name], json::int32(*count as i64));
        }
        for (name, _) in optional.iter().filter(|(_, count)| *count == 0) {
            meta::remove(&mut self.object, &["status", name]);
        }
    }

    /// With the write of its status.
    pub fn finish(mut self) -> Plan {
        json::set(&mut self.object, "status.observedGeneration", self.present.header.generation.into());
        self.plan.commands.push_status(emit::update(self.key, self.present, &self.object));
        self.plan
    }
}
