//! Derives the kind registry from the CustomResourceDefinitions in a cluster state.
//!
//! Every API request and every reconciliation gets its [`ServedKindSet`] from [`KindRegistry::kinds`], so a custom
//! resource is served, garbage-collected, deleted with its namespace and scaled from the revision that establishes it.
//!
//! **Invariant:** the kinds are a function of the state. What is remembered here only saves work.

pub mod conversion;
pub mod definition_status;
#[cfg(test)]
mod tests;

use crate::object::record;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use objects::crd::CustomResourceDefinition;
use objects::{CustomResource, ServedKindSet};
use parking_lot::{Mutex, RwLock};
use state::resource::CRDS;
use state::{Key, Record, Resource, Revision, State};

/// Number of registries that are kept, because requests and controllers work on states of slightly different ages.
const MAX_CACHED_REGISTRIES: usize = 4;

/// Returns the key of the CustomResourceDefinition with this name, which is `<plural>.<group>`.
pub fn definition_key(name: &str) -> Key {
    CRDS.key("", name)
}

/// Iterates over the objects that a CustomResourceDefinition of this name defines, in all namespaces.
pub fn custom_objects<'a>(state: &'a State, name: &str) -> impl Iterator<Item = (&'a Key, &'a Arc<Record>)> + use<'a> {
    let (plural, group) = name.split_once('.').unwrap_or_default();
    // A later version may build in a resource for which a definition exists. Its objects are not the definition's.
    let is_custom = !objects::is_internal_group(group) && !ServedKindSet::builtin().is_builtin(group, plural);
    is_custom.then(|| state.list(Resource::new(group, plural), None)).into_iter().flatten()
}

/// Provides the kinds that a master serves: the built-in kinds and those of the established CustomResourceDefinitions.
#[derive(Debug, Default)]
pub struct KindRegistry {
    /// The latest registries by the hash of the definitions that they were derived from, newest first.
    cached: RwLock<VecDeque<(u128, Arc<ServedKindSet>)>>,
    /// The definitions of the newest registry by name. The lock is held while a registry is built.
    definitions: Mutex<BTreeMap<String, ParsedDefinitionRecord>>,
}

/// The result of parsing one stored version of a CustomResourceDefinition.
#[derive(Debug)]
struct ParsedDefinitionRecord {
    /// The UID and the revision of the stored version.
    uid: String,
    revision: Revision,
    /// The served resource; `None` if the definition is not established.
    resource: Option<Arc<CustomResource>>,
}

impl KindRegistry {
    /// Returns the kinds that are served in a state. It takes constant time, except for the first call after a
    /// definition has changed, which parses that definition. The result is the same `Arc` while the kinds are the same.
    pub fn kinds(&self, state: &State) -> Arc<ServedKindSet> {
        let hash = state.resource_hash(CRDS);
        if hash == 0 {
            return ServedKindSet::builtin().clone();
        }
        self.cached(hash).unwrap_or_else(|| self.build(state, hash))
    }

    fn cached(&self, hash: u128) -> Option<Arc<ServedKindSet>> {
        // Both locks guard caches whose entries are valid each on its own, so a panic leaves nothing inconsistent.
        let cached = self.cached.read();
        cached.iter().find(|(known, _)| *known == hash).map(|(_, kinds)| kinds.clone())
    }

    fn build(&self, state: &State, hash: u128) -> Arc<ServedKindSet> {
        let mut definitions = self.definitions.lock();
        // Another thread may have built the registry while this one waited for the lock.
        if let Some(kinds) = self.cached(hash) {
            return kinds;
        }
        let mut previous = std::mem::take(&mut *definitions);
        let mut served = Vec::new();
        for (key, record) in state.list(CRDS, None) {
            let parsed = match previous.remove(&key.name) {
                Some(parsed) if parsed.revision == record.revision && parsed.uid == record.header.uid => parsed,
                outdated => ParsedDefinitionRecord::new(record, outdated.and_then(|parsed| parsed.resource)),
            };
            served.extend(parsed.resource.clone().map(|resource| (resource, record.header.deletion_ms != 0)));
            definitions.insert(key.name.clone(), parsed);
        }
        let kinds = ServedKindSet::with_custom_resources(served);
        let mut cached = self.cached.write();
        let same = cached.front().map(|(_, newest)| newest).filter(|newest| newest.serves_same_as(&kinds));
        let kinds = same.cloned().unwrap_or_else(|| Arc::new(kinds));
        cached.truncate(MAX_CACHED_REGISTRIES - 1);
        cached.push_front((hash, kinds.clone()));
        kinds
    }
}

impl ParsedDefinitionRecord {
    /// Parses a record. If only its metadata or conditions have changed, `previous` is kept with its compiled schemas.
    fn new(record: &Arc<Record>, previous: Option<Arc<CustomResource>>) -> Self {
        // A damaged definition serves nothing. Its controller reports it in an Event.
        let definition = parse_definition(record, previous.as_ref().map(|previous| &*previous.definition)).ok();
        let resource = definition.and_then(CustomResource::new).map(|resource| {
            previous.filter(|old| old.fingerprint == resource.fingerprint).unwrap_or_else(|| Arc::new(resource))
        });
        Self { uid: record.header.uid.clone(), revision: record.revision, resource }
    }
}

/// Parses a stored definition without its schemas, which are read from the record when they are needed.
pub(crate) fn parse_definition(
    record: &Arc<Record>,
    previous: Option<&CustomResourceDefinition>,
) -> Result<CustomResourceDefinition, serde_json::Error> {
    let stored = record.clone();
    let parsed = record::parse_with(record, |_| CustomResourceDefinition::parse(move || stored.json(), previous));
    parsed.map_err(<serde_json::Error as serde::de::Error>::custom)?
}
