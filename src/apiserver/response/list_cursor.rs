//! Reads the selected objects of one state in batches, for long lists and for the initial events of a watch.
//!
//! **Invariant:** a cursor holds only the state and a position, however long the list is, and it releases the state
//! after the last object.

use std::sync::Arc;

use control::object::resource_of;
use objects::Kind;
use state::{Key, Record, State};

use crate::request::query::ListSelectors;
use crate::workers::{WorkerHandle, record_bytes};

/// A batch ends with the object that brings it to this size. A connection writes at most 64 KiB at a time, so a chunk
/// that is slightly larger would cost a second TLS record and system call for its last bytes.
const BATCH_BYTES: usize = 56 * 1024;

/// Objects that are encoded in one step.
#[derive(Default)]
pub struct ObjectBatch {
    /// The records of the batch, in key order.
    pub records: Vec<Arc<Record>>,
    /// The total stored size of the records, in bytes.
    pub bytes: usize,
}

impl ObjectBatch {
    /// Adds a record, and returns whether the batch can take another one.
    pub fn push(&mut self, record: Arc<Record>) -> bool {
        self.bytes += record_bytes(&record);
        self.records.push(record);
        self.bytes < BATCH_BYTES
    }
}

/// A cursor over the objects of one kind that match the selectors, in key order.
#[derive(Clone)]
pub struct ObjectListCursor {
    state: Option<Arc<State>>,
    kind: Arc<Kind>,
    /// The namespace to list, or empty for all namespaces.
    namespace: String,
    selectors: ListSelectors,
    after: Option<Key>,
}

impl ObjectListCursor {
    /// Creates a cursor at the first object of a kind in `namespace` (empty for all namespaces).
    pub fn new(state: Arc<State>, kind: Arc<Kind>, namespace: &str, selectors: ListSelectors) -> Self {
        Self { state: Some(state), kind, namespace: namespace.to_owned(), selectors, after: None }
    }

    /// Creates a cursor that yields no objects.
    pub fn empty(kind: Arc<Kind>, selectors: ListSelectors) -> Self {
        Self { state: None, kind, namespace: String::new(), selectors, after: None }
    }

    /// Returns whether the cursor has reached the end of the list.
    pub fn is_exhausted(&self) -> bool {
        self.state.is_none()
    }

    /// Returns the next objects that match. The batch is empty only at the end.
    pub async fn next_batch(&mut self, work: &WorkerHandle) -> ObjectBatch {
        let mut batch = ObjectBatch::default();
        if !self.is_exhausted() {
            work.run(self.selectors.cost, || self.fill(&mut batch)).await;
        }
        batch
    }

    fn fill(&mut self, batch: &mut ObjectBatch) {
        let Some(state) = self.state.take() else { return };
        let namespace = Some(self.namespace.as_str()).filter(|namespace| !namespace.is_empty());
        for (key, record) in state.list_after(resource_of(&self.kind), namespace, self.after.as_ref()) {
            if self.selectors.matches(record) && !batch.push(record.clone()) {
                self.after = Some(key.clone());
                self.state = Some(state.clone());
                return;
            }
        }
    }
}
