//! Keeps the allocations on disk. They are not part of the pod checkpoint, which is written in the background.

use std::io;
use std::path::{Path, PathBuf};

use super::allocator::Allocator;
use crate::util::blocking;

/// The path of the checkpoint in the data directory. It exists only after a plugin has registered.
pub const FILE: &str = "kubelet/devices.json";

/// The allocations and their file.
pub struct Checkpoint {
    /// The current allocations.
    pub allocator: Allocator,
    written: Allocator,
    path: PathBuf,
}

impl Checkpoint {
    /// Reads the file. A missing or damaged one counts as empty. Blocks.
    pub fn load(data_dir: &Path) -> Self {
        let path = data_dir.join(FILE);
        let allocator = read(&path).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::error!(%error, "failed to read device checkpoint; restoring it from the containers");
            }
            Allocator::default()
        });
        Self { written: allocator.clone(), allocator, path }
    }

    /// Makes the allocations durable, if they have changed.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub async fn save(&mut self) -> io::Result<()> {
        if self.allocator == self.written {
            return Ok(());
        }

        let json = serde_json::to_vec(&self.allocator)?;
        let path = self.path.clone();
        blocking::call(move || base::fs::replace_private(&path, json)).await.map_err(io::Error::other)??;
        self.written.clone_from(&self.allocator);
        Ok(())
    }
}

fn read(path: &Path) -> io::Result<Allocator> {
    Ok(serde_json::from_slice(&std::fs::read(path)?)?)
}
