//! Caches the compiled form of the objects that configure dynamic admission.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use objects::typed::DecodeError;
use parking_lot::Mutex;
use serde_json::Value;
use state::{Record, Resource, State};

use crate::object::{quarantine, record};

/// The compiled objects of one resource of `admissionregistration.k8s.io`. An object is compiled again only when it
/// changes.
pub struct CompiledObjectCache<T>(Mutex<Arc<CompiledObjectSet<T>>>);

struct CompiledObjectSet<T> {
    /// The [`State::resource_hash`] of the objects.
    hash: u128,
    by_name: BTreeMap<String, (Arc<Record>, Arc<T>)>,
    /// The error of an object whose record is damaged, if there is one.
    damaged: Option<DecodeError>,
}

impl<T> Default for CompiledObjectCache<T> {
    fn default() -> Self {
        Self(Mutex::new(Arc::new(CompiledObjectSet { hash: 0, by_name: BTreeMap::new(), damaged: None })))
    }
}

impl<T> fmt::Debug for CompiledObjectCache<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CompiledObjectCache")
    }
}

impl<T> CompiledObjectCache<T> {
    /// Returns the objects of `resource` in a state, compiled and in name order. It takes no lock if there are none.
    /// Quarantined objects are left out; the caller checks for those on every request.
    ///
    /// # Errors
    /// Fails if an object is damaged, because its rules are then unknown.
    pub fn list(
        &self,
        state: &State,
        resource: Resource<'_>,
        compile: impl Fn(&Value) -> Result<T, DecodeError>,
    ) -> Result<Vec<Arc<T>>, DecodeError> {
        let hash = state.resource_hash(resource);
        if hash == 0 {
            return Ok(Vec::new());
        }

        // The lock only guards the replacement of a pointer, so no write waits while another one compiles.
        let mut set = self.0.lock().clone();
        if set.hash != hash {
            let mut by_name = BTreeMap::new();
            let mut damaged = None;
            for (key, stored) in state.list(resource, None) {
                let is_same = |known: &Record| known.revision == stored.revision && known.body == stored.body;
                let compiled = match set.by_name.get(&key.name) {
                    Some((known, compiled)) if is_same(known) => compiled.clone(),
                    _ => {
                        let _scope = quarantine::suspect(stored).enter();
                        match record::parse(stored).and_then(|object| compile(&object)) {
                            Ok(compiled) => Arc::new(compiled),
                            Err(_) if quarantine::contains(stored) => continue,
                            Err(error) => {
                                damaged = Some(error);
                                continue;
                            }
                        }
                    }
                };
                by_name.insert(key.name.clone(), (stored.clone(), compiled));
            }
            set = Arc::new(CompiledObjectSet { hash, by_name, damaged });
            *self.0.lock() = set.clone();
        }

        if let Some(error) = &set.damaged {
            return Err(error.clone());
        }
        Ok(set.by_name.values().map(|(_, compiled)| compiled.clone()).collect())
    }
}
