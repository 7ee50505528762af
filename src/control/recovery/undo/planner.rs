//! Decides for each selected object what it becomes.

use std::collections::{BTreeMap, BTreeSet};

use objects::{ServedKindSet, meta};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use state::resource::{
    API_SERVICES, CLAIMS, CLUSTER_ROLE_BINDINGS, CLUSTER_ROLES, CONFIG_MAPS, CRDS, CSI_DRIVERS, INGRESS_CLASSES, JOBS,
    LIMIT_RANGES, NAMESPACES, NETWORK_POLICIES, PODS, PRIORITY_CLASSES, RESOURCE_QUOTAS, ROLE_BINDINGS, ROLES,
    RUNTIME_CLASSES, SECRETS, SERVICE_ACCOUNTS, SERVICES, STORAGE_CLASSES, VOLUMES,
};
use state::{Key, Record, Resource, State};

use super::configuration::{TOKEN_TYPE, controller, copy_controlled, is_configuration, is_issued, manifest};
use super::selection::{Selection, definition_of};
use super::versions::VersionCache;
use super::{Action, Awaited, FIELD_MANAGER, Facts, Request, SelectionError, Side, Stage, Step};
use super::{claims, diff, services};
use crate::object::header::{JobHeader, PodHeader};
use crate::object::{encryption, json, query, record};
use crate::recovery::merge::{self, is_same};

/// The characters that are escaped in a segment of a URL path.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.');
const OWNERS: &str = "metadata.ownerReferences";
/// The labels by which a Job selects the pods of its own UID.
const JOB_UID_LABELS: [&str; 2] = ["controller-uid", "batch.kubernetes.io/controller-uid"];

pub(super) struct Planner<'a> {
    pub facts: &'a Facts<'a>,
    pub request: &'a Request,
    selection: Selection<'a>,
    versions: VersionCache,
}

impl<'a> Planner<'a> {
    pub fn new(facts: &'a Facts<'a>, request: &'a Request) -> Result<Self, SelectionError> {
        let selection = Selection::new(request, facts.saved.state, facts.now.state)?;
        Ok(Self { facts, request, selection, versions: VersionCache::default() })
    }

    pub fn steps(&self) -> Vec<Step> {
        let all = query::all_objects(self.facts.saved.state).chain(query::all_objects(self.facts.now.state));
        let keys: BTreeSet<&Key> = all.map(|(key, _)| key).filter(|key| self.selection.contains(key)).collect();

        // A claim comes before its volume, so what the claim needs of that wins.
        let mut steps = BTreeMap::new();
        for step in keys.into_iter().flat_map(|key| self.decide(key)) {
            steps.entry((step.stage, step.path.clone())).or_insert(step);
        }
        steps.into_values().collect()
    }

    pub fn manifests(&self) -> Vec<Step> {
        let saved = self.facts.saved;
        let selected = query::all_objects(saved.state).filter(|(key, stored)| {
            self.selection.names(key) || (self.selection.contains(key) && is_configuration(saved.state, key, stored))
        });
        let steps = selected.map(|(key, stored)| match self.read(saved, key, stored) {
            Ok(object) => Step { object: manifest(object.clone()), ..self.step(Action::Create, key, &object) },
            Err(error) => self.unreadable(key, stored, error),
        });
        steps.collect()
    }

    fn decide(&self, key: &Key) -> Vec<Step> {
        let saved = live(self.facts.saved.state, key);
        let current = live(self.facts.now.state, key);
        let is_unchanged = saved.zip(current).is_some_and(|(saved, current)| is_same(saved, current));
        let is_controlled = |side: Side<'_>, stored| !is_configuration(side.state, key, stored);
        if is_unchanged && current.is_some_and(|current| !self.is_collected(current)) {
            return Vec::new();
        }
        if saved.is_some_and(|saved| is_controlled(self.facts.saved, saved))
            || current.is_some_and(|current| is_controlled(self.facts.now, current))
        {
            let is_named = !self.request.names.is_empty() && self.selection.names(key);
            let stored = saved.or(current).filter(|_| is_named);
            return Vec::from_iter(
                stored.map(|stored| self.remark(Action::Leave, key, stored, "is left to its controller".into())),
            );
        }

        let Some(saved) = saved else { return Vec::from_iter(current.and_then(|newer| self.newer(key, newer))) };
        let is_claim = Resource::of(key) == CLAIMS;
        let step = match current {
            Some(current) if !(is_claim && self.is_displaced(key, saved, current)) => self.revert(key, saved, current),
            _ => self.create(key, saved),
        };
        match step.unwrap_or_else(|error| Some(self.unreadable(key, saved, error))) {
            Some(step) if is_claim && step.action == Action::Create => self.return_claim(key, saved, step),
            Some(step) if step.action == Action::Create => self.unblock(key).into_iter().chain([step]).collect(),
            step if is_claim => {
                step.into_iter().chain(current.and_then(|one| self.return_volume(key, saved, one))).collect()
            }
            step => Vec::from_iter(step),
        }
    }

    /// Returns the step that lets a custom object go without its operator. That may be gone too, and would otherwise
    /// destroy what the returning object stands for.
    fn unblock(&self, key: &Key) -> Option<Step> {
        let leaving =
            self.facts.now.state.get(key).filter(|one| is_custom(key) && !one.header.finalizers.is_empty())?;
        Some(Step {
            stage: Stage::Obstacles,
            details: vec!["loses its finalizers, so that it can be created again".to_owned()],
            object: json!({"metadata": {"uid": leaving.header.uid, "finalizers": null}}),
            ..self.step(Action::Patch, key, &self.identity(key, leaving))
        })
    }

    fn newer(&self, key: &Key, newer: &Record) -> Option<Step> {
        // What goes with its owner or its container needs no step.
        let mut containers = containers(key).into_iter().filter(|container| self.selection.contains(container));
        let is_newer =
            |key: &Key| live(self.facts.now.state, key).is_some() && live(self.facts.saved.state, key).is_none();
        if query::controller_of(newer).is_some() || containers.any(|container| is_newer(&container)) {
            return None;
        }
        let deletion = self.deletion(key, newer);
        if self.request.deletes_newer {
            return Some(deletion);
        }
        Some(Step {
            action: Action::Leave,
            details: vec!["is newer; --delete-newer deletes it".to_owned()],
            ..deletion
        })
    }

    pub fn deletion(&self, key: &Key, stored: &Record) -> Step {
        let is_policy = stage(key, Action::Create) == Stage::Policies;
        Step {
            stage: if is_policy { Stage::Obstacles } else { Stage::Deletions },
            object: json!({"metadata": {"uid": stored.header.uid}}),
            ..self.step(Action::Delete, key, &self.identity(key, stored))
        }
    }

    fn create(&self, key: &Key, stored: &Record) -> Result<Option<Step>, String> {
        let now = self.facts.now.state;
        let is_named = self.selection.names(key);
        let resource = Resource::of(key);
        let is_dropped = resource == SECRETS
            && controller(self.facts.saved.state, stored).is_some_and(|owner| self.has_survived(owner));
        if has_finished(key, stored) || (is_dropped && !is_named) {
            return Ok(None);
        }

        let saved = self.read(self.facts.saved, key, stored)?;
        let mut step = self.step(Action::Create, key, &saved);
        if resource == JOBS && !is_named {
            let remark = "may have finished since; undo it by its name to run it again";
            return Ok(Some(Step { action: Action::Leave, details: vec![remark.to_owned()], ..step }));
        }
        let is_missing = |key: &Key| live(self.facts.saved.state, key).is_some() && live(now, key).is_none();
        if let Some(container) = containers(key).into_iter().find(|one| is_missing(one) && !self.returns(one)) {
            let remark = format!("it needs {} {}; undo that first", container.resource, container.name);
            return Ok(Some(Step { action: Action::Blocked, details: vec![remark], ..step }));
        }

        let mut object = manifest(saved.clone());
        copy_controlled(now, key, &mut object, &Value::Null);
        match resource {
            SERVICES => {
                step.details = services::fit(now, key, &mut object, &Value::Null);
                step.has_address_hint = services::request_former_addresses(now, key, &mut object, &saved);
            }
            VOLUMES => claims::release(&mut object),
            PODS => unschedule(&mut object, &saved),
            JOBS if saved["spec"]["manualSelector"] != true => forget_job_uid(&mut object),
            _ => {}
        }
        step.pending_owners = self.repair_owners(&mut object, &saved, &Value::Null);
        step.awaits.extend(now.get(key).map(|leaving| awaited(step.path.clone(), leaving)));
        Ok(Some(Step { object, managers: managers(&saved), ..step }))
    }

    fn revert(&self, key: &Key, saved_record: &Record, current_record: &Record) -> Result<Option<Step>, String> {
        let now = self.facts.now.state;
        let saved = self.read(self.facts.saved, key, saved_record)?;
        let mut current = self.read(self.facts.now, key, current_record)?;
        let resource = Resource::of(key);

        let is_controlled = resource == SECRETS
            && !self.selection.names(key)
            && (query::controller_of(saved_record).is_some() || (is_issued(&saved) && is_issued(&current)));
        // The specs of these kinds can hardly change, and describe what exists.
        let keeps_content = is_controlled || matches!(resource, CLAIMS | PODS | JOBS);
        let mut object = manifest(if keeps_content { current.clone() } else { saved.clone() });
        if keeps_content && resource == CLAIMS {
            claims::copy_metadata(&mut object, &saved, &current);
        }
        copy_controlled(now, key, &mut object, &current);
        json::copy(&mut object, &current, "metadata.finalizers");
        let mut remarks = Vec::new();
        match resource {
            SERVICES => remarks = services::fit(now, key, &mut object, &current),
            CLAIMS
                if !["", json::text(&current, "spec.volumeName")].contains(&json::text(&saved, "spec.volumeName")) =>
            {
                remarks.push("has another volume, and the data of its former one is gone".to_owned());
            }
            VOLUMES => json::copy(&mut object, &current, "spec.claimRef"),
            NAMESPACES => json::copy(&mut object, &current, "spec"),
            _ => {}
        }
        let pending_owners = self.repair_owners(&mut object, &saved, &current);

        let has_own_manager = |object: &Value| managers(object).iter().any(|entry| entry["manager"] == FIELD_MANAGER);
        let is_half_done = has_own_manager(&current) && !has_own_manager(&saved) && !managers(&saved).is_empty();
        let identity =
            ["metadata.uid", "metadata.resourceVersion"].map(|field| (field, json::at(&current, field).clone()));
        object = manifest(object);
        current = manifest(current);

        let mut details = diff::describe(&current, &object);
        details.extend(pending_owners.iter().map(|owner| format!("gets its owner {}", json::text(owner, "name"))));
        details.extend((details.is_empty() && is_half_done).then(|| "gets its field managers back".to_owned()));
        if details.is_empty() {
            return Ok(
                (!remarks.is_empty()).then(|| self.remark(Action::Leave, key, current_record, remarks.join("; ")))
            );
        }
        details.extend(remarks);
        for (field, value) in identity {
            json::set(&mut object, field, value);
        }
        let step = self.step(Action::Revert, key, &object);
        let saved_uid = saved_record.header.uid.clone();
        Ok(Some(Step { object, details, pending_owners, managers: managers(&saved), saved_uid, ..step }))
    }

    /// Gives `object` the owners of `current` and `saved` that exist. Returns the references to those that return.
    fn repair_owners(&self, object: &mut Value, saved: &Value, current: &Value) -> Vec<Value> {
        let now = self.facts.now.state;
        let exists =
            |reference: &&Value| now.by_uid(json::text(reference, "uid")).is_some_and(|key| live(now, key).is_some());
        let mut owners: Vec<Value> = json::items(current, OWNERS).iter().filter(exists).cloned().collect();
        let mut pending = Vec::new();

        for reference in json::items(saved, OWNERS) {
            let Some(key) = self.facts.saved.state.by_uid(json::text(reference, "uid")) else { continue };
            let has_controller = reference["controller"] == true && owners.iter().any(|one| one["controller"] == true);
            match live(now, key) {
                _ if has_controller => {}
                Some(owner) if owners.iter().all(|one| one["uid"] != owner.header.uid) => {
                    let mut repaired = reference.clone();
                    repaired["uid"] = owner.header.uid.clone().into();
                    owners.push(repaired);
                }
                None if self.returns(key) => pending.push(reference.clone()),
                _ => {}
            }
        }
        if owners.is_empty() {
            json::remove(object, OWNERS)
        } else {
            json::set(object, OWNERS, owners.into())
        }
        pending
    }

    /// Returns whether the plan creates an object that is missing.
    fn returns(&self, key: &Key) -> bool {
        let saved = self.facts.saved.state;
        self.selection.contains(key) && live(saved, key).is_some_and(|stored| is_configuration(saved, key, stored))
    }

    fn has_survived(&self, key: &Key) -> bool {
        let uid = |side: Side<'a>| live(side.state, key).map(|stored| &stored.header.uid);
        uid(self.facts.now).is_some() && uid(self.facts.now) == uid(self.facts.saved)
    }

    /// Returns whether an object has lost all its owners, so that the garbage collector is about to delete it.
    pub fn is_collected(&self, stored: &Record) -> bool {
        let now = self.facts.now.state;
        let owners = &stored.header.owners;
        !owners.is_empty()
            && owners.iter().all(|owner| now.by_uid(&owner.uid).is_none_or(|key| live(now, key).is_none()))
    }

    /// Returns a step that only identifies `object`.
    pub fn step(&self, action: Action, key: &Key, object: &Value) -> Step {
        let kind = object["kind"].as_str().unwrap_or(&key.resource).to_lowercase();
        let kind = if key.group.is_empty() { kind } else { format!("{kind}.{}", key.group) };
        Step {
            action,
            stage: if object["type"] == TOKEN_TYPE && action == Action::Create {
                Stage::Endpoints
            } else {
                stage(key, action)
            },
            name: format!("{kind}/{}", key.name),
            namespace: key.namespace.clone(),
            path: path(key, object),
            saved_uid: meta::uid(object).to_owned(),
            ..Step::default()
        }
    }

    fn unreadable(&self, key: &Key, stored: &Record, error: String) -> Step {
        self.remark(Action::Blocked, key, stored, format!("cannot be read: {error}"))
    }

    /// Returns a step without a body.
    fn remark(&self, action: Action, key: &Key, stored: &Record, remark: String) -> Step {
        Step { details: vec![remark], ..self.step(action, key, &self.identity(key, stored)) }
    }

    /// Returns an object only for its type and its UID.
    fn identity(&self, key: &Key, stored: &Record) -> Value {
        let mut object = record::parse_or_skip(stored).unwrap_or_default();
        if let Some(definition) = self.versions.of(self.facts, key) {
            object["apiVersion"] = definition.preferred.clone().into();
        }
        object
    }

    /// Returns an object as the API shows it.
    fn read(&self, side: Side<'_>, key: &Key, stored: &Record) -> Result<Value, String> {
        let plain = encryption::decrypt_record(stored, Some(side.keys)).map_err(|error| error.to_string())?;
        // This also rejects a quarantined object.
        record::parse(&plain).map_err(|error| error.to_string())?;
        let mut object = serde_json::from_slice(&plain.json()).map_err(|error| error.to_string())?;
        if let Some(definition) = self.versions.of(self.facts, key) {
            definition.convert(&mut object)?;
        }
        Ok(object)
    }
}

/// Returns an object, unless it, its namespace or its definition is being deleted.
fn live<'a>(state: &'a State, key: &Key) -> Option<&'a Record> {
    let is_leaving = |definition: &std::sync::Arc<Record>| definition.header.deletion_ms != 0;
    merge::live(state, key).filter(|_| !is_custom(key) || !state.get(&definition_of(key)).is_some_and(is_leaving))
}

fn is_custom(key: &Key) -> bool {
    !ServedKindSet::builtin().is_builtin(&key.group, &key.resource)
}

/// Returns the keys of an object's namespace and definition, if it has them.
fn containers(key: &Key) -> Vec<Key> {
    let namespace = (!key.namespace.is_empty()).then(|| Key::namespace(&key.namespace));
    namespace.into_iter().chain(is_custom(key).then(|| definition_of(key))).collect()
}

pub(super) fn path(key: &Key, object: &Value) -> String {
    let root = if key.group.is_empty() { "api" } else { "apis" };
    let scope = if key.namespace.is_empty() { String::new() } else { format!("/namespaces/{}", key.namespace) };
    let name = utf8_percent_encode(&key.name, ESCAPED);
    format!("/{root}/{}{scope}/{}/{name}", json::text(object, "apiVersion"), key.resource)
}

pub(super) fn awaited(path: String, stored: &Record) -> Awaited {
    Awaited { path, uid: stored.header.uid.clone() }
}

fn stage(key: &Key, action: Action) -> Stage {
    let resource = Resource::of(key);
    let is_policy = key.group == "admissionregistration.k8s.io" || matches!(resource, RESOURCE_QUOTAS | API_SERVICES);
    match resource {
        _ if is_policy && action == Action::Create => Stage::Policies,
        _ if is_policy => Stage::Obstacles,
        NAMESPACES | CRDS | CSI_DRIVERS => Stage::Definitions,
        PRIORITY_CLASSES | STORAGE_CLASSES | INGRESS_CLASSES | RUNTIME_CLASSES => Stage::Definitions,
        SERVICE_ACCOUNTS | ROLES | CLUSTER_ROLES | ROLE_BINDINGS | CLUSTER_ROLE_BINDINGS => Stage::Settings,
        LIMIT_RANGES if action == Action::Create => Stage::Limits,
        SECRETS | CONFIG_MAPS | LIMIT_RANGES | NETWORK_POLICIES | VOLUMES => Stage::Settings,
        CLAIMS | SERVICES => Stage::Endpoints,
        _ if is_custom(key) => Stage::CustomObjects,
        _ => Stage::Workloads,
    }
}

/// Returns the managers of an object's fields, without those of its status.
fn managers(object: &Value) -> Vec<Value> {
    let all = json::items(object, "metadata.managedFields").iter();
    all.filter(|entry| entry["subresource"] != "status").cloned().collect()
}

fn has_finished(key: &Key, stored: &Record) -> bool {
    match Resource::of(key) {
        PODS => PodHeader::new(stored).is_finished(),
        JOBS => JobHeader::new(stored).is_finished(),
        _ => false,
    }
}

/// Takes a pod off its node, unless a user has chosen that.
fn unschedule(pod: &mut Value, saved: &Value) {
    if managers(saved).iter().all(|entry| entry["fieldsV1"]["f:spec"]["f:nodeName"].is_null()) {
        json::remove(pod, "spec.nodeName");
    }
    json::remove(pod, "spec.ephemeralContainers");
}

fn forget_job_uid(job: &mut Value) {
    json::remove(job, "spec.selector");
    for label in JOB_UID_LABELS {
        json::remove_entry(job, "metadata.labels", label);
        json::remove_entry(job, "spec.template.metadata.labels", label);
    }
}
