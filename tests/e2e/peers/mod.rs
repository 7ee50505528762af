//! Unmodified programs of the Kubernetes ecosystem against a cluster.
//!
//! These tests download programs, so only `make test-long SUITE=peers` runs them.

mod client_go;
mod prometheus;
mod scheduler;

use std::path::{Path, PathBuf};

use crate::support::run;

const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/peers");

/// Installs a conda-forge package, given as `name=version`, into the build cache. Returns its `bin` directory.
fn install(package: &str) -> PathBuf {
    let prefix = Path::new(env!("CARGO_TARGET_TMPDIR")).join(package.replace('=', "-"));
    let installer = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/support/install-conda");
    run(installer, &[&prefix.display().to_string(), package]);
    prefix.join("bin")
}
