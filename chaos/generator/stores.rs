//! The journals of simulated applications, in their stores and in the memory of their containers.

use std::collections::BTreeMap;

use super::Journal;

/// All stores and writers of a plan.
#[derive(Default)]
pub(crate) struct Stores {
    /// The journal that was last written, by store.
    stored: BTreeMap<String, Journal>,
    /// The journal that a container has in memory, by that container and its store.
    loaded: BTreeMap<(String, String), Journal>,
}

impl Stores {
    /// Lets a container store and acknowledge one more record, and returns its journal. It loads each store only once.
    pub fn append(&mut self, container: &str, store: String) -> Journal {
        let writer = self.loaded.len();
        let stored = self.stored.entry(store.clone()).or_default();
        let journal = self.loaded.entry((container.to_owned(), store)).or_insert_with(|| {
            let mut journal = stored.clone();
            journal.open(writer.to_string());
            journal
        });
        journal.append();
        stored.clone_from(journal);
        journal.clone()
    }
}
