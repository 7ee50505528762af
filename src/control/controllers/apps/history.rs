//! Manages the ControllerRevisions of a StatefulSet or DaemonSet: one for each template that it has had, in the form
//! that `kubectl rollout` reads. Counterpart of `pkg/controller/history`.
//!
//! **Invariant:** the revision of the current template has the highest number, even after a rollback.

use std::collections::BTreeSet;

use objects::meta;
use serde_json::{Value, json};

use super::deployment::template_hash;
use super::workload::{KeyedRecord, WorkloadSync};
use crate::budget;
use crate::object::{emit, json, record};

/// API group and resource name of ControllerRevisions.
pub const REVISIONS: (&str, &str) = ("apps", "controllerrevisions");
/// The pod label that names the ControllerRevision from which the pod was created.
pub const REVISION_HASH_LABEL: &str = "controller-revision-hash";
const CHANGE_CAUSE: [&str; 3] = ["metadata", "annotations", "kubernetes.io/change-cause"];

/// A ControllerRevision of a StatefulSet or DaemonSet, with its parsed pod template.
pub struct TemplateRevision<'a> {
    /// The key and record of the ControllerRevision object.
    pub owned: KeyedRecord<'a>,
    number: i64,
    /// The pod template that the ControllerRevision stores.
    pub template: Value,
}

impl<'a> TemplateRevision<'a> {
    fn read(owned: KeyedRecord<'a>) -> Self {
        let object = record::parse(owned.1);
        let mut template = json::at(&object, "data.spec.template").clone();
        meta::remove(&mut template, &["$patch"]);
        Self { owned, number: json::count(&object, "revision"), template }
    }

    /// Returns the name of the ControllerRevision object.
    pub fn name(&self) -> &'a str {
        &self.owned.0.name
    }

    /// Returns the revision's `controller-revision-hash` label, or its name if it has no such label.
    pub fn hash(&self) -> &'a str {
        self.owned.1.header.labels.get(REVISION_HASH_LABEL).unwrap_or(self.name())
    }
}

impl<'a> WorkloadSync<'a> {
    /// Returns the ControllerRevision of the current template and the others, oldest first. Returns `None` while the
    /// current one is being created.
    pub fn sync_revisions(&mut self) -> Option<(TemplateRevision<'a>, Vec<TemplateRevision<'a>>)> {
        let mut owned = self.claim(REVISIONS, |_| true);
        // Beyond the read budget, those written longest ago are ignored until others have been deleted.
        owned.sort_by_key(|(_, revision)| std::cmp::Reverse(revision.revision));
        owned.truncate(budget::readable_count(owned.iter().map(|(_, revision)| &***revision)));
        owned.sort_by_key(|(key, _)| *key);
        let mut all = Vec::from_iter(owned.into_iter().map(TemplateRevision::read));
        all.sort_by_key(|revision| revision.number);
        let (template, next) =
            (&self.object["spec"]["template"], all.last().map_or(1, |last| last.number.saturating_add(1)));
        let Some(at) = all.iter().rposition(|revision| meta::semantic_eq(&revision.template, template)) else {
            self.add_revision(next);
            return None;
        };
        let newest = all.remove(at);
        let mut object = record::parse(newest.owned.1);
        object["revision"] = if at < all.len() { next } else { newest.number }.into();
        meta::copy(&mut object, &self.object, &CHANGE_CAUSE);
        self.plan.commands.extend(emit::update(newest.owned.0, newest.owned.1, &object));
        Some((newest, all))
    }

    fn add_revision(&mut self, number: i64) {
        let (hash, mut template) = (template_hash(&self.object), self.object["spec"]["template"].clone());
        // The name must be short enough for a label value on a StatefulSet's pods.
        let name = format!("{}-{hash}", self.key.name[..self.key.name.floor_char_boundary(52)].trim_end_matches('.'));
        if self.state.get(&state::Key::new(REVISIONS.0, REVISIONS.1, &self.key.namespace, &name)).is_some() {
            json::count_collision(&mut self.object);
            return self.plan.commands.extend(emit::update(self.key, self.current, &self.object));
        }
        template["$patch"] = "replace".into();
        let mut revision = json!({
            "metadata": {
                "name": name, "namespace": self.key.namespace, "labels": template["metadata"]["labels"],
                "ownerReferences": [meta::owner_reference(&self.object)],
            },
            "data": {"spec": {"template": template}},
            "revision": number,
        });
        json::set_entry(&mut revision, "metadata.labels", REVISION_HASH_LABEL, hash.into());
        meta::copy(&mut revision, &self.object, &CHANGE_CAUSE);
        self.create(REVISIONS, revision);
    }

    /// Deletes the oldest unused ControllerRevisions beyond `revisionHistoryLimit`.
    pub fn truncate_history(&mut self, older: &[TemplateRevision<'_>], pods: &[KeyedRecord<'_>]) {
        let mut used =
            BTreeSet::from_iter(pods.iter().filter_map(|(_, pod)| pod.header.labels.get(REVISION_HASH_LABEL)));
        used.insert(json::text(&self.object, "status.currentRevision"));
        let unused = older.iter().rev().filter(|one| !used.contains(one.name()) && !used.contains(one.hash()));
        let surplus = unused.skip(json::size(&self.object, "spec.revisionHistoryLimit"));
        self.plan.commands.extend(surplus.filter_map(|one| emit::delete(one.owned.0, one.owned.1, self.cx)));
    }
}
