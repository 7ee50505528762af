//! Manages the ControllerRevisions of a StatefulSet or DaemonSet: one for each template that it has had, in the form
//! that `kubectl rollout` reads. Counterpart of `pkg/controller/history`.
//!
//! **Invariant:** the revision of the current template has the highest number, even after a rollback.

use std::collections::BTreeSet;

use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::apimachinery::pkg::runtime::RawExtension;
use objects::meta;
use objects::typed::{self, DecodeError, TypedJson};
use serde_json::{Value, json};
use state::resource::CONTROLLER_REVISIONS;

use super::kinds::PodTemplateWorkload;
use super::template_hash;
use super::workload::{self, KeyedRecord, WorkloadReconciler};
use crate::object::{budget, json, record, write};

/// The pod label that names the ControllerRevision from which the pod was created.
pub const REVISION_HASH_LABEL: &str = "controller-revision-hash";
/// The label with the hash of a StatefulSet's ControllerRevision. A DaemonSet's has [`REVISION_HASH_LABEL`].
const STATEFUL_SET_HASH_LABEL: &str = "controller.kubernetes.io/hash";

/// A ControllerRevision of a StatefulSet or DaemonSet, with its pod template.
pub struct DecodedControllerRevision<'a> {
    /// The key and record of the ControllerRevision object.
    pub owned: KeyedRecord<'a>,
    number: i64,
    /// The pod template as the ControllerRevision stores it.
    pub template: Value,
}

impl<'a> DecodedControllerRevision<'a> {
    fn read(owned: KeyedRecord<'a>) -> Result<Self, DecodeError> {
        let ControllerRevision { data, revision, .. } = record::decode::<ControllerRevision>(owned.1)?;
        let mut template = data.map_or(Value::Null, |data| workload::raw_template(&data.0).clone());
        json::remove(&mut template, "$patch");
        Ok(Self { owned, number: revision, template })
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

/// The ControllerRevisions of a StatefulSet or DaemonSet.
pub struct ControllerRevisionHistory<'a> {
    /// The revision of the workload's current template.
    pub newest: DecodedControllerRevision<'a>,
    /// The other revisions, oldest first.
    pub older: Vec<DecodedControllerRevision<'a>>,
}

impl<'a, T: PodTemplateWorkload> WorkloadReconciler<'a, T> {
    /// Returns the workload's ControllerRevisions, or `None` while that of the current template is being created.
    /// `collision_count` selects the status field that is incremented if the new revision's name is taken.
    ///
    /// # Errors
    /// Fails if the record of a ControllerRevision is damaged.
    pub fn sync_revisions(
        &mut self,
        collision_count: fn(&mut T::Status) -> &mut Option<i32>,
    ) -> Result<Option<ControllerRevisionHistory<'a>>, DecodeError> {
        let mut owned = self.claim(CONTROLLER_REVISIONS)?;
        // Beyond the read budget, those written longest ago are ignored until others have been deleted.
        owned.sort_by_key(|(_, revision)| std::cmp::Reverse(revision.revision));
        owned.truncate(budget::readable_count(owned.iter().map(|(_, revision)| &***revision)));
        owned.sort_by_key(|(key, _)| *key);
        let mut all = owned.into_iter().map(DecodedControllerRevision::read).collect::<Result<Vec<_>, _>>()?;
        all.sort_by_key(|revision| revision.number);
        let next = all.last().map_or(1, |last| last.number.saturating_add(1));
        let Some(at) = all.iter().rposition(|revision| meta::templates_eq(&revision.template, self.raw_template()))
        else {
            self.add_revision(next, collision_count);
            return Ok(None);
        };
        let newest = all.remove(at);
        if at < all.len() {
            let mut object = record::read::<ControllerRevision>(newest.owned.1)?;
            object.edit().revision = next;
            self.plan.update(newest.owned.0, newest.owned.1, &object.into_json(), self.cx);
        }
        Ok(Some(ControllerRevisionHistory { newest, older: all }))
    }

    fn add_revision(&mut self, number: i64, collision_count: fn(&mut T::Status) -> &mut Option<i32>) {
        let mut template = self.raw_template().clone();
        let hash = template_hash::hash(&template, *collision_count(&mut self.status));
        // The name must be short enough for a label value on a StatefulSet's pods.
        let name = format!("{}-{hash}", self.key.name[..self.key.name.floor_char_boundary(52)].trim_end_matches('.'));
        if self.state.get(&CONTROLLER_REVISIONS.key(&self.key.namespace, &name)).is_some() {
            template_hash::count_collision(collision_count(&mut self.status));
            let update = self.status_update();
            return self.plan.writes.extend(update);
        }
        template["$patch"] = "replace".into();
        let data = Some(RawExtension(json!({"spec": {"template": template}})));
        let mut revision = ControllerRevision { metadata: self.child_metadata(&name), data, revision: number };
        revision.metadata.labels = T::template(self.spec()).and_then(|pod| pod.metadata.as_ref()?.labels.clone());
        let label = if self.key.resource == "statefulsets" { STATEFUL_SET_HASH_LABEL } else { REVISION_HASH_LABEL };
        workload::set_label(&mut revision.metadata, label, &hash);
        revision.metadata.annotations.clone_from(&self.object.metadata().annotations);
        typed::remove_annotation(&mut revision.metadata, objects::kinds::apps::workload::OBSERVED_DIGESTS);
        match self
            .check_selected(&revision.metadata)
            .and_then(|()| self.creation(CONTROLLER_REVISIONS, revision.to_json()))
        {
            Ok(creation) => self.plan.writes.push(creation),
            Err(error) => self.report_failed_create(&error),
        }
    }

    /// Deletes the oldest unused ControllerRevisions beyond `limit`, which is the workload's `revisionHistoryLimit`. A
    /// revision is in use if `used` has its name or its hash.
    pub fn truncate_history(
        &mut self,
        history: &ControllerRevisionHistory<'_>,
        used: &BTreeSet<&str>,
        limit: Option<i32>,
    ) {
        let unused = history.older.iter().rev().filter(|old| !used.contains(old.name()) && !used.contains(old.hash()));
        // A negative limit keeps all revisions.
        let surplus = unused.skip(if limit.is_some_and(i32::is_negative) { usize::MAX } else { typed::size(limit) });
        self.plan.writes.extend(surplus.filter_map(|old| write::delete(old.owned.0, old.owned.1, self.cx)));
    }
}
