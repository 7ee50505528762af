//! The ControllerRevisions of a StatefulSet or DaemonSet: one for each template that it had, as `kubectl rollout` reads them.
//!
//! **Invariant:** that of the present template has the highest number, also when a rollback brought it back.

use std::collections::BTreeSet;

use objects::meta;
use serde_json::{Value, json};

use super::deployment::template_hash;
use super::workload::{Owned, Workload};
use crate::{budget, emit, json, record};

pub const REVISIONS: (&str, &str) = ("apps", "controllerrevisions");
/// The label of a pod that says which one it was made of.
pub const HASH: &str = "controller-revision-hash";
const CHANGE_CAUSE: [&str; 3] = ["metadata", "annotations", "kubernetes.io/change-cause"];

pub struct Revision<'a> {
    pub owned: Owned<'a>,
    number: i64,
    pub template: Value,
}

impl<'a> Revision<'a> {
    fn read(owned: Owned<'a>) -> Self {
        let object = record::parse(owned.1);
        let mut template = json::at(&object, "data.spec.template").clone();
        meta::remove(&mut template, &["$patch"]);
        Self { owned, number: json::count(&object, "revision"), template }
    }

    pub fn name(&self) -> &'a str {
        &self.owned.0.name
    }

    pub fn hash(&self) -> &'a str {
        self.owned.1.header.labels.get(HASH).unwrap_or(self.name())
    }
}

impl<'a> Workload<'a> {
    /// That of the present template, and the others from the oldest on; `None` while it is being made.
    pub fn revisions(&mut self) -> Option<(Revision<'a>, Vec<Revision<'a>>)> {
        let mut owned = self.claim(REVISIONS, |_| true);
        // Beyond the read budget, those written longest ago are ignored until others have been deleted.
        owned.sort_by_key(|(_, revision)| std::cmp::Reverse(revision.revision));
        owned.truncate(budget::readable(owned.iter().map(|(_, revision)| &***revision)));
        owned.sort_by_key(|(key, _)| *key);
        let mut all = Vec::from_iter(owned.into_iter().map(Revision::read));
        all.sort_by_key(|revision| revision.number);
        let (template, next) =
            (&self.object["spec"]["template"], all.last().map_or(1, |last| last.number.saturating_add(1)));
        let Some(at) = all.iter().rposition(|revision| meta::alike(&revision.template, template)) else {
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
        // A StatefulSet's pods have it as the value of a label.
        let name = format!("{}-{hash}", self.key.name[..self.key.name.floor_char_boundary(52)].trim_end_matches('.'));
        if self.root.get(&state::Key::new(REVISIONS.0, REVISIONS.1, &self.key.namespace, &name)).is_some() {
            json::count_collision(&mut self.object);
            return self.plan.commands.extend(emit::update(self.key, self.present, &self.object));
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
        json::set_entry(&mut revision, "metadata.labels", HASH, hash.into());
        meta::copy(&mut revision, &self.object, &CHANGE_CAUSE);
        self.create(REVISIONS, revision);
    }

    /// Removes the oldest beyond `revisionHistoryLimit` of those that nothing is made of.
    pub fn forget_revisions(&mut self, older: &[Revision<'_>], pods: &[Owned<'_>]) {
        let mut used = BTreeSet::from_iter(pods.iter().filter_map(|(_, pod)| pod.header.labels.get(HASH)));
        used.insert(json::text(&self.object, "status.currentRevision"));
        let unused = older.iter().rev().filter(|one| !used.contains(one.name()) && !used.contains(one.hash()));
        let surplus = unused.skip(json::size(&self.object, "spec.revisionHistoryLimit"));
        self.plan.commands.extend(surplus.filter_map(|one| emit::delete(one.owned.0, one.owned.1, self.cx)));
    }
}
