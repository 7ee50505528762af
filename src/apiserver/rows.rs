//! The selected objects of one root, a stretch at a time: what a long list or a watch's beginning is written from.
//!
//! **Invariant:** only the root and a position are held, whatever the length; the root is let go with the last object.

use std::sync::Arc;

use objects::Kind;
use state::{Key, Record, State};

use crate::query::Selectors;
use crate::workers::{Work, record_bytes};

/// A batch ends with the object that brings it to this size.
const BATCH_BYTES: usize = 64 * 1024;

/// Objects that are encoded in one step.
#[derive(Default)]
pub struct Batch {
    pub records: Vec<Arc<Record>>,
    /// Their size in the store.
    pub bytes: usize,
}

impl Batch {
    /// Adds an object, and returns whether there is room for another.
    pub fn push(&mut self, record: Arc<Record>) -> bool {
        self.bytes += record_bytes(&record);
        self.records.push(record);
        self.bytes < BATCH_BYTES
    }
}

/// A walk through the objects of a kind, in key order.
#[derive(Clone)]
pub struct Rows {
    root: Option<Arc<State>>,
    kind: &'static Kind,
    /// All of them where it is empty.
    namespace: String,
    selectors: Selectors,
    after: Option<Key>,
}

impl Rows {
    pub fn new(root: Arc<State>, kind: &'static Kind, namespace: &str, selectors: Selectors) -> Self {
        Self { root: Some(root), kind, namespace: namespace.to_owned(), selectors, after: None }
    }

    /// Nothing.
    pub fn none(kind: &'static Kind, selectors: Selectors) -> Self {
        Self { root: None, kind, namespace: String::new(), selectors, after: None }
    }

    /// Whether there may be more.
    pub fn is_over(&self) -> bool {
        self.root.is_none()
    }

    /// Returns the next objects that match. The batch is empty only at the end.
    pub async fn next_batch(&mut self, work: &Work) -> Batch {
        let mut batch = Batch::default();
        if !self.is_over() {
            work.run(self.selectors.cost, || self.fill(&mut batch)).await;
        }
        batch
    }

    fn fill(&mut self, batch: &mut Batch) {
        let Some(root) = self.root.take() else { return };
        let namespace = Some(self.namespace.as_str()).filter(|namespace| !namespace.is_empty());
        for (key, record) in root.list_after(self.kind.group, self.kind.plural, namespace, self.after.as_ref()) {
            if self.selectors.matches(record) && !batch.push(record.clone()) {
                self.after = Some(key.clone());
                self.root = Some(root.clone());
                return;
            }
        }
    }
}
