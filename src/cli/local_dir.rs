//! Recognizes the directory of a local cluster, in which commands also look for a kubeconfig and a recovery key.

use std::path::{Path, PathBuf};

/// Name of the file that holds the names and ports of a local cluster.
pub(crate) const SPEC_FILE: &str = "local.json";

/// Returns the default directory of a local cluster, `~/.hactl/local`.
pub fn default_dir() -> PathBuf {
    // Without `HOME`, the user database is asked.
    std::env::home_dir().unwrap_or_else(|| PathBuf::from("/root")).join(".hactl/local")
}

/// Returns whether `dir` contains a local cluster.
pub fn has_cluster(dir: &Path) -> bool {
    dir.join(SPEC_FILE).exists()
}
