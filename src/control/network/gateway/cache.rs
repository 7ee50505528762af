//! Remembers what translations derive from the objects that many routes share, such as Gateways and grants.

use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::Value;
use state::{Key, State};

use crate::object::record;

/// The cache is emptied when the sources of its values exceed this many bytes.
const MAX_BYTES: usize = 64 << 20;
/// The cost of a value in addition to its source, in bytes.
const ENTRY_BYTES: usize = 256;

/// Values derived from one revision of the state. It must not be used with another. Clones share their values.
#[derive(Clone, Default)]
pub struct Cache(Arc<Mutex<Entries>>);

type Id = (TypeId, Key, String);

#[derive(Default)]
struct Entries {
    values: BTreeMap<Id, Arc<dyn Any + Send + Sync>>,
    bytes: usize,
    misses: usize,
}

impl Cache {
    /// Returns how many values have been derived.
    pub fn misses(&self) -> usize {
        self.0.lock().misses
    }

    /// Returns a parsed object, which is null if it is missing or unreadable.
    pub fn object(&self, state: &State, key: &Key) -> Arc<Value> {
        let Some(stored) = state.get(key) else { return Arc::new(Value::Null) };
        self.get(key, "", || (record::parse_or_skip(stored).unwrap_or_default(), stored.body.len()))
    }

    /// Returns the `T` for `key` and `variant`. `derive` computes it, together with the size of its source in bytes.
    pub(super) fn get<T: Any + Send + Sync>(
        &self,
        key: &Key,
        variant: &str,
        derive: impl FnOnce() -> (T, usize),
    ) -> Arc<T> {
        let id = (TypeId::of::<T>(), key.clone(), variant.to_owned());
        let known = self.0.lock().values.get(&id).cloned();
        if let Some(value) = known.and_then(|value| value.downcast::<T>().ok()) {
            return value;
        }

        let (value, bytes) = derive();
        let value = Arc::new(value);
        let mut entries = self.0.lock();
        if entries.bytes > MAX_BYTES {
            entries.values.clear();
            entries.bytes = 0;
        }
        entries.bytes += bytes + ENTRY_BYTES;
        entries.misses += 1;
        entries.values.insert(id, value.clone());
        value
    }
}
