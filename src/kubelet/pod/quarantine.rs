//! Applies [`objects::quarantine`] to the objects that are assigned to this node.
//!
//! A quarantined pod gets no worker, so its containers stay as they are. When it is deleted, it is stopped like an
//! orphan, from the labels of its containers.

use std::sync::Arc;

use jiff::Timestamp;
use objects::quarantine::{self, LEDGER, Quarantined, Role, Suspect, Witness, planted};
use objects::typed::{DecodeError, TypedJson};
use problem::{Code, Problem};
use rpc::node_problems::{NodeCheck, NodeProblemRegistry};
use serde::Deserialize;
use serde::de::{DeserializeOwned, Error as _, IgnoredAny};

use crate::store::Store;
use crate::store::checkpoint::{CachedObject, STATIC_PODS};

/// The resources that are parsed on their own. A crash on any other object is attributed to the pod that uses it.
const RESOURCES: [&str; 4] = ["pods", STATIC_PODS, "services", "persistentvolumes"];
/// Maximum number of objects that the Node's condition names.
const MAX_NAMED_OBJECTS: usize = 5;

/// The only fields that are read from a quarantined object. The parser skips all others without recursion.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Metadata {
    owner_references: Vec<Owner>,
    /// Present if the object is being deleted.
    pub deletion_timestamp: Option<IgnoredAny>,
    /// The grace period of that deletion, in seconds.
    pub deletion_grace_period_seconds: Option<i64>,
}

#[derive(Deserialize)]
struct Owner {
    uid: String,
    controller: Option<bool>,
}

impl CachedObject {
    /// Decodes the object as its `k8s-openapi` struct, and attributes a crash meanwhile to it.
    ///
    /// # Errors
    /// Fails if the object is quarantined or does not have this type.
    pub fn decode<T: TypedJson>(&self) -> Result<T, DecodeError> {
        let decoded = self.parse_with(|json| T::from_slice(json.as_bytes()));
        decoded.map_err(|error| DecodeError { type_name: T::TYPE_NAME, reason: error.to_string() })?
    }

    /// Like [`Self::decode`], for plain JSON or a struct with only some of the fields.
    ///
    /// # Errors
    /// Fails if the object is quarantined or does not have this type.
    pub fn parse<T: DeserializeOwned>(&self) -> serde_json::Result<T> {
        self.parse_with(|json| serde_json::from_str::<T>(json)).map_err(serde_json::Error::custom)?
    }

    fn parse_with<T>(&self, parse: impl FnOnce(&str) -> T) -> Result<T, Quarantined> {
        let suspect = self.suspect();
        if suspect.is_quarantined() {
            return Err(Quarantined(self.path()));
        }

        let _scope = suspect.enter();
        planted::abort_if_marked(self.json.get().as_bytes(), planted::NODE_MARKER);
        Ok(parse(self.json.get()))
    }

    /// Returns whether the object must not be processed.
    pub fn is_quarantined(&self) -> bool {
        quarantine::is_active() && self.suspect().is_quarantined()
    }

    /// Returns the identity under which a crash is attributed to the object. Only pods are grouped by controller.
    pub fn suspect(&self) -> Suspect {
        let owners = if self.resource == "pods" { self.metadata().owner_references } else { Vec::new() };
        let controller = owners.iter().find(|owner| owner.controller == Some(true));
        Suspect::new(&self.uid, controller.map_or("", |owner| &owner.uid), &self.namespace)
    }

    /// Reads the metadata. Malformed metadata counts as empty; [`Self::decode`] reports it.
    pub fn metadata(&self) -> Metadata {
        #[derive(Deserialize)]
        struct Object {
            metadata: Metadata,
        }
        serde_json::from_str::<Object>(self.json.get()).map(|object| object.metadata).unwrap_or_default()
    }

    fn path(&self) -> String {
        match self.namespace.as_str() {
            "" => format!("{}/{}", self.resource, self.name),
            namespace => format!("{}/{namespace}/{}", self.resource, self.name),
        }
    }
}

/// Returns the assigned pod with this UID if it is quarantined.
pub fn find_pod(store: &Store, uid: &str) -> Option<CachedObject> {
    store.objects_of("pods").into_iter().find(|pod| pod.uid == uid && pod.is_quarantined())
}

/// Names the assigned objects on which this machine has crashed in a condition of the Node, and tells the ledger which
/// quarantined objects the node holds. Never returns.
pub async fn report(store: Arc<Store>, problems: NodeProblemRegistry) {
    let mut changes = store.objects_changed.subscribe();
    loop {
        if quarantine::is_active() {
            update_condition(&store, &problems);
        }
        // The store holds the sender, so this cannot fail.
        let _ = changes.changed().await;
    }
}

fn update_condition(store: &Store, problems: &NodeProblemRegistry) {
    let objects = RESOURCES.iter().flat_map(|resource| store.objects_of(resource));
    let quarantined = Vec::from_iter(objects.filter(CachedObject::is_quarantined));
    let revisions = quarantined.iter().map(|object| (object.suspect(), object.revision)).collect();
    LEDGER.lock().observe(Role::Node, revisions);

    let findings = LEDGER.lock().findings(Timestamp::now().as_second());
    let crashed = quarantined.iter().filter(|object| findings.witnesses(&object.suspect()).contains(&Witness::Local));
    let names = Vec::from_iter(crashed.take(MAX_NAMED_OBJECTS).map(|object| object.path()));
    if names.is_empty() {
        return problems.clear(NodeCheck::Quarantine);
    }

    let message = format!("hactl has crashed on {}, now quarantined on this machine", names.join(", "));
    let remedy =
        "If no other machine has crashed, check this one's memory; see docs/reference/problems.md#objectquarantined";
    problems.raise(NodeCheck::Quarantine, Problem::new(Code::ObjectQuarantined, message, remedy));
}
