//! Offers a new master the objects that the node already has, and completes its first assignment with them. The master
//! of a later epoch may have lost some, and gets them whole.
//!
//! **Invariant:** the pod manager gets the same full assignment as without a resume, or none. The offered objects are
//! held here, because assignments of the previous session may still change the store.

use std::collections::BTreeMap;

use prost::Message as _;
use rpc::pb;
use rpc::resume::{MAX_FINGERPRINTS, fingerprint};

use super::SessionError;
use crate::store::Store;
use crate::store::checkpoint::CachedObject;

/// Maximum size of the objects in [`survivors`]. A master accepts a Hello of 4 MiB.
const MAX_SURVIVOR_BYTES: usize = 3 << 20;

/// The objects that a Hello has offered, by their fingerprints.
#[derive(Default)]
pub(super) struct Offer(BTreeMap<u64, pb::AssignedObject>);

impl Offer {
    /// Offers the assigned objects, except for pending pods, which the master checks against the Node again.
    pub(super) fn new(store: &Store) -> Self {
        let (epoch, objects) = store.assigned_objects();
        let mut offered = BTreeMap::new();
        for object in objects.into_iter().filter(|object| object.node_fit.is_none()).take(MAX_FINGERPRINTS) {
            let (name, object) = as_assigned(object);
            offered.insert(fingerprint(epoch, &name, object.revision), object);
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

/// Returns what the node still has of its last assignment. Volumes come first, because they hold data.
pub(super) fn survivors(store: &Store) -> pb::Survivors {
    let pods = store.objects_of("pods");
    let pod_uids = pods.iter().map(|pod| pod.uid.clone()).collect();
    let unfinished = pods.into_iter().filter(|pod| !store.pod_checkpoint(&pod.uid).finished);
    let storage = [store.objects_of("persistentvolumes"), store.objects_of("persistentvolumeclaims")].concat();

    let mut bytes = 0;
    let objects = storage.into_iter().chain(unfinished).map(|object| as_assigned(object).1).take_while(|object| {
        bytes += object.encoded_len();
        bytes <= MAX_SURVIVOR_BYTES
    });
    pb::Survivors { pod_uids, objects: objects.collect() }
}

fn as_assigned(object: CachedObject) -> (pb::ObjectName, pb::AssignedObject) {
    let CachedObject { resource, namespace, name, uid, revision, json, proof, .. } = object;
    let name = pb::ObjectName { resource, namespace, name, uid };
    (name.clone(), pb::AssignedObject { name: Some(name), revision, json: json.to_bytes(), node_fit: None, proof })
}
