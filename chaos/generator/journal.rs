//! The records that an application has acknowledged.
//!
//! A *writer* is one run of a container. It loads the journal from its store when it starts. For each new record it
//! stores the whole journal, and then acknowledges the record. Two writers at once thus overwrite each other's records,
//! as two database servers do.

use std::str::FromStr;

use anyhow::{Context as _, Result};

/// The ID and the number of records of each writer since the store was empty, in their order. Its text is `a:12 b:3`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Journal(Vec<(String, u64)>);

impl Journal {
    /// Begins the records of a new writer, whose ID must be unique.
    pub fn open(&mut self, writer: String) {
        self.0.push((writer, 0));
    }

    /// Adds a record of the last writer.
    pub fn append(&mut self) {
        if let Some((_, count)) = self.0.last_mut() {
            *count += 1;
        }
    }

    /// Returns the number of all records.
    pub fn total(&self) -> u64 {
        self.0.iter().map(|(_, count)| count).sum()
    }

    /// Returns the ID of the last writer.
    pub(super) fn writer(&self) -> Option<&str> {
        self.0.last().map(|(writer, _)| writer.as_str())
    }

    /// Returns the number of a writer's records, or `None` if the journal does not know that writer.
    pub(super) fn count(&self, writer: &str) -> Option<u64> {
        self.0.iter().find(|(id, _)| id == writer).map(|(_, count)| *count)
    }

    /// Returns whether two journals began in the same empty store.
    pub(super) fn has_origin_of(&self, other: &Self) -> bool {
        self.0.first().zip(other.0.first()).is_some_and(|(own, other)| own.0 == other.0)
    }
}

impl FromStr for Journal {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let mut entries = Vec::new();
        for word in text.split_whitespace() {
            let (writer, count) = word.split_once(':').with_context(|| format!("{word} is no entry of a journal"))?;
            entries.push((writer.to_owned(), count.parse()?));
        }
        Ok(Self(entries))
    }
}
