//! Tracks which hactl binary each machine of a target runs after upgrades.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use anyhow::Result;

/// The hactl binaries that replace the default one, by machine name.
#[derive(Default)]
pub struct HactlBinaryOverrides(Mutex<BTreeMap<String, PathBuf>>);

impl HactlBinaryOverrides {
    /// Makes the machine run `program` from its next start.
    ///
    /// # Errors
    /// When the path cannot be made absolute.
    pub fn set(&self, machine: &str, program: &Path) -> Result<()> {
        let program = std::path::absolute(program)?;
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(machine.to_owned(), program);
        Ok(())
    }

    /// Returns the path of the machine's binary, or `default` if it was not replaced.
    pub fn get(&self, machine: &str, default: &Path) -> String {
        let exchanged = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        exchanged.get(machine).map_or(default, PathBuf::as_path).display().to_string()
    }
}
