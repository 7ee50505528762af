//! Reads the selected objects of one state in batches, for long lists and for the initial events of a watch.
//!
//! **Invariant:** a cursor holds only the state and a position, however long the list is, and it releases the state
//! after the last object. Its objects are those of one revision, even after [`ListedState::release`].

use std::sync::{Arc, Weak};

use control::object::resource_of;
use objects::Kind;
use parking_lot::Mutex;
use replica::Replica;
use state::{CompactedError, Key, Record, Revision, State};

use crate::context::RequestContext;
use crate::request::query::ListSelectors;
use crate::response::status::{Result, StatusError};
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

/// The state from which a cursor reads.
pub struct ListedState {
    revision: Revision,
    /// The state at `revision`, until it is released.
    pinned: Mutex<Option<Arc<State>>>,
    replica: Replica,
}

impl ListedState {
    /// Frees the state, which keeps old versions of all kinds in memory. The list goes on from the history.
    pub fn release(&self) {
        let pinned = self.pinned.lock().take();
        drop(pinned);
    }

    fn load(&self) -> Arc<State> {
        self.pinned.lock().clone().unwrap_or_else(|| self.replica.local_state())
    }
}

/// A cursor over the objects of one kind that match the selectors, in key order.
#[derive(Clone)]
pub struct ObjectListCursor {
    state: Option<Arc<ListedState>>,
    kind: Arc<Kind>,
    /// The namespace to list, or empty for all namespaces.
    namespace: String,
    selectors: ListSelectors,
    after: Option<Key>,
}

impl ObjectListCursor {
    /// Creates a cursor at the first object of the kind and namespace that `call` requests.
    pub fn new(call: &RequestContext, state: Arc<State>, selectors: ListSelectors) -> Self {
        let revision = state.revision();
        let state = ListedState { revision, pinned: Mutex::new(Some(state)), replica: call.replica().clone() };
        let namespace = call.resource.namespace.clone();
        Self { state: Some(Arc::new(state)), kind: call.kind.clone(), namespace, selectors, after: None }
    }

    /// Creates a cursor that yields no objects.
    pub fn empty(kind: Arc<Kind>, selectors: ListSelectors) -> Self {
        Self { state: None, kind, namespace: String::new(), selectors, after: None }
    }

    /// Returns whether the cursor has reached the end of the list.
    pub fn is_exhausted(&self) -> bool {
        self.state.is_none()
    }

    /// Returns the state from which the cursor reads, which is gone once the cursor is exhausted.
    pub fn state(&self) -> Weak<ListedState> {
        self.state.as_ref().map_or_else(Weak::new, Arc::downgrade)
    }

    /// Returns the next objects that match. The batch is empty only at the end.
    ///
    /// # Errors
    /// 410 if the state has been released, and the history no longer has the next objects.
    pub async fn next_batch(&mut self, work: &WorkerHandle) -> Result<ObjectBatch> {
        if self.is_exhausted() {
            return Ok(ObjectBatch::default());
        }
        let batch = work.run(self.selectors.cost, || self.read_batch()).await;
        batch.map_err(|compacted| StatusError::expired(compacted.to_string(), None))
    }

    fn read_batch(&mut self) -> std::result::Result<ObjectBatch, CompactedError> {
        let mut batch = ObjectBatch::default();
        let Some(listed) = &self.state else { return Ok(batch) };
        let state = listed.load();
        let namespace = Some(self.namespace.as_str()).filter(|namespace| !namespace.is_empty());
        for object in state.list_at(resource_of(&self.kind), namespace, self.after.as_ref(), listed.revision)? {
            let (key, record) = object?;
            if self.selectors.matches(record) && !batch.push(record.clone()) {
                self.after = Some(key.clone());
                return Ok(batch);
            }
        }
        self.state = None;
        Ok(batch)
    }
}
