//! Offers a new master the objects that the node already has, and completes its first assignment with them.
//!
//! **Invariant:** the pod manager gets the same full assignment as without a resume, or none. The offered objects are
//! held here, because assignments of the previous session may still change the store.

use std::collections::BTreeMap;

use rpc::pb;
use rpc::resume::{MAX_FINGERPRINTS, fingerprint};

use super::SessionError;
use crate::store::Store;

/// The objects that a Hello has offered, by their fingerprints.
#[derive(Default)]
pub(super) struct Offer(BTreeMap<u64, pb::AssignedObject>);

impl Offer {
    /// Offers the assigned objects, except for pending pods, which the master checks against the Node again.
    pub(super) fn new(store: &Store) -> Self {
        let (epoch, objects) = store.assigned_objects();
        let mut offered = BTreeMap::new();
        for object in objects.into_iter().filter(|object| object.node_fit.is_none()).take(MAX_FINGERPRINTS) {
            let name = pb::ObjectName {
                resource: object.resource,
                namespace: object.namespace,
                name: object.name,
                uid: object.uid,
            };
            let revision = object.revision;
            let id = fingerprint(epoch, &name, revision);
            let json = object.json.to_bytes();
            offered.insert(id, pb::AssignedObject { name: Some(name), revision, json, node_fit: None });
        }
        Self(offered)
    }

    pub(super) fn to_message(&self) -> pb::Resume {
        pb::Resume { objects: self.0.keys().copied().collect() }
    }

    /// Replaces the fingerprints in `assignment` by their objects.
    ///
    /// # Errors
    /// Fails if one was not offered. The assignment may then lack a pod, and must not be applied.
    pub(super) fn complete(mut self, mut assignment: pb::Assignment) -> Result<pb::Assignment, SessionError> {
        for id in std::mem::take(&mut assignment.unchanged) {
            assignment.objects.push(self.0.remove(&id).ok_or(SessionError::InvalidResume)?);
        }
        Ok(assignment)
    }
}
