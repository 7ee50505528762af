//! A custom resource as the registry serves it: one [`Kind`] for each version of an established
//! CustomResourceDefinition.
//!
//! The accepted names of a definition are allocations of the state machine, like the cluster IP of a Service.
//! **Invariant:** no two definitions hold the same name in one API group, whichever masters accept them.

use std::collections::BTreeSet;
use std::hash::Hasher;
use std::sync::{Arc, OnceLock};

use jiff::Timestamp;
use serde_json::{Value, json};
use siphasher::sip::SipHasher13;

use crate::crd::{CLEANUP_FINALIZER, CustomResourceDefinition};
use crate::{Kind, meta};

/// The served form of one CustomResourceDefinition. Upstream: `crdInfo`.
#[derive(Debug)]
pub struct CustomResource {
    /// The definition as it was when its spec or accepted names last changed. Its conditions may be outdated.
    pub definition: Arc<CustomResourceDefinition>,
    /// A hash that is equal on all masters, and changes with the definition's UID, spec or accepted names.
    pub fingerprint: u64,
    /// The kind of each version, in the order of `spec.versions`.
    versions: Vec<Arc<Kind>>,
    storage: Arc<Kind>,
    /// The schema hash of each version, in the same order. Computing them parses the schemas.
    schema_hashes: OnceLock<Vec<String>>,
}

impl CustomResource {
    /// Returns the resource that a definition serves, or `None` if it is not established.
    pub fn new(definition: CustomResourceDefinition) -> Option<Self> {
        if !definition.has_condition("Established") || is_internal_group(&definition.group) {
            return None;
        }
        let definition = Arc::new(definition);
        let names = &definition.accepted_names;
        let kind = |version: &str| Kind::from_definition(&definition, names, version).map(Arc::new);
        let versions = definition.versions.iter().map(|version| kind(&version.name)).collect::<Option<Vec<_>>>()?;
        let storage = versions.get(definition.versions.iter().position(|version| version.storage)?)?.clone();
        let fingerprint = hash(&[&definition.uid, &definition.generation.to_string(), &json!(names).to_string()]);
        Some(Self { definition, fingerprint, versions, storage, schema_hashes: OnceLock::new() })
    }

    /// Returns the kind of the version in which objects are written to the store.
    pub fn storage(&self) -> &Arc<Kind> {
        &self.storage
    }

    /// Iterates over the kinds of the versions that the API serves, in the order of `spec.versions`.
    pub fn served(&self) -> impl Iterator<Item = &Arc<Kind>> {
        self.versions.iter().zip(&self.definition.versions).filter(|(_, version)| version.served).map(|(kind, _)| kind)
    }

    /// Returns the kind of a version such as `v1`, whether or not it is served.
    pub fn version(&self, version: &str) -> Option<&Arc<Kind>> {
        self.versions.iter().find(|kind| kind.version == version)
    }

    /// Returns the kind of the version that an object's `apiVersion` names.
    pub fn version_of(&self, object: &Value) -> Option<&Arc<Kind>> {
        let (group, version) = meta::text(object, &["apiVersion"]).split_once('/')?;
        self.version(version).filter(|kind| kind.group == group)
    }

    /// Returns a hash of a version's name and schema, which other changes to the definition leave alone. An object that
    /// was pruned and defaulted under the same hash needs neither again.
    ///
    /// The first call parses all schemas; see [`Self::has_schema_hashes`].
    pub fn schema_hash(&self, version: &str) -> Option<&str> {
        let hashes = self.schema_hashes.get_or_init(|| {
            // Without hashes, objects are pruned and defaulted on every read, which is only slower.
            let schemas = self.definition.openapi_schemas().unwrap_or_default();
            let of = |(kind, schema): (&Arc<Kind>, Value)| format!("{:x}", hash(&[&kind.version, &schema.to_string()]));
            self.versions.iter().zip(schemas).map(of).collect()
        });
        hashes.get(self.versions.iter().position(|kind| kind.version == version)?).map(String::as_str)
    }

    /// Returns whether [`Self::schema_hash`] has been called, so that further calls are cheap.
    pub fn has_schema_hashes(&self) -> bool {
        self.schema_hashes.get().is_some()
    }
}

fn hash(parts: &[&str]) -> u64 {
    let mut hasher = SipHasher13::new();
    for part in parts {
        hasher.write(part.as_bytes());
        hasher.write(&[0]);
    }
    hasher.finish()
}

/// Returns whether an API group holds hactl's internal records, such as keys and members. No kind may be defined in it.
pub fn is_internal_group(group: &str) -> bool {
    matches!(group, "hactl.io" | "bench.hactl.io")
}

/// Returns the allocation for a plural, singular or short name of a custom resource.
pub fn resource_name_allocation(group: &str, name: &str) -> String {
    format!("crd-resource/{group}/{name}")
}

/// Returns the allocation for the kind name or list kind name of a custom resource.
pub fn kind_name_allocation(group: &str, name: &str) -> String {
    format!("crd-kind/{group}/{name}")
}

/// Returns the allocations of a CustomResourceDefinition: one for each of its accepted names.
pub(crate) fn name_allocations(definition: &Value) -> Vec<String> {
    let group = meta::text(definition, &["spec", "group"]);
    let accepted = |field| meta::text(definition, &["status", "acceptedNames", field]);
    let short_names = meta::list(definition, &["status", "acceptedNames", "shortNames"]);
    let resources =
        ["plural", "singular"].map(accepted).into_iter().chain(short_names.iter().filter_map(Value::as_str));
    let resources = resources.filter(|name| !name.is_empty()).map(|name| resource_name_allocation(group, name));
    let kinds = ["kind", "listKind"].map(accepted).into_iter().filter(|name| !name.is_empty());
    let all: BTreeSet<String> = resources.chain(kinds.map(|name| kind_name_allocation(group, name))).collect();
    all.into_iter().collect()
}

/// Starts the deletion of a CustomResourceDefinition: a finalizer keeps it until its objects are deleted. The
/// generation stays, so that the objects' watches continue.
pub(crate) fn mark_definition_deleted(definition: &mut Value, now: Timestamp) {
    if meta::is_deleting(definition) {
        return;
    }
    meta::set(definition, &["metadata", "deletionTimestamp"], meta::format_time(now).into());
    let mut finalizers = meta::finalizers(definition);
    if !finalizers.iter().any(|finalizer| finalizer == CLEANUP_FINALIZER) {
        finalizers.push(CLEANUP_FINALIZER.to_owned());
    }
    meta::set(definition, &["metadata", "finalizers"], finalizers.into());
    let mut conditions = meta::list(definition, &["status", "conditions"]).to_vec();
    conditions.retain(|condition| condition["type"] != "Terminating");
    conditions.push(json!({
        "type": "Terminating",
        "status": "True",
        "lastTransitionTime": meta::format_time(now),
        "reason": "InstanceDeletionPending",
        "message": "CustomResourceDefinition marked for deletion; CustomResource deletion will begin soon",
    }));
    meta::set(definition, &["status", "conditions"], conditions.into());
}

/// Returns a CustomResourceDefinition for tests and simulations. Its kind is namespaced, has the one version `v1`, and
/// keeps all fields.
pub fn example_definition(group: &str, kind: &str, plural: &str) -> Value {
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{group}")},
        "spec": {
            "group": group,
            "scope": "Namespaced",
            "names": {"plural": plural, "kind": kind},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
        },
    })
}
