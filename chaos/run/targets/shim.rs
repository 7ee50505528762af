//! The library that is preloaded into hactl to simulate slow disks and clock skew. It is compiled at run time.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use tokio::process::Command;

const SOURCE: &str = include_str!("../../../tests/lab/shim.c");

/// Extension of the file beside a data directory that sets the extra latency of each sync, in milliseconds.
pub const SYNC_FILE: &str = "sync-ms";
/// Extension of the file beside a data directory that sets the offset of the wall clock, in milliseconds.
pub const CLOCK_FILE: &str = "clock-ms";

/// Compiles the preload library into `dir` and returns its path.
pub async fn compile(dir: &Path) -> Result<PathBuf> {
    let (source, library) = (dir.join("chaos-shim.c"), dir.join("chaos-shim.so"));
    std::fs::write(&source, SOURCE).with_context(|| format!("cannot write {}", source.display()))?;
    let mut cc = Command::new("cc");
    cc.args(["-shared", "-fPIC", "-O2", "-o"]).arg(&library).arg(&source).arg("-ldl");
    super::run(&mut cc).await.context("slow disks and wrong clocks need a C compiler")?;
    Ok(library)
}
