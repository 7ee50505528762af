//! A deliberate crash on marked objects, with which tests prove that the quarantine works.
//!
//! **Invariant:** a release build never enables it, and a debug build needs `HACTL_MUTANT=abort-on-marked-object`.

use std::hint::black_box;
use std::sync::atomic::{AtomicBool, Ordering};

/// The value of `HACTL_MUTANT` that enables the crash.
pub const MUTANT: &str = "abort-on-marked-object";
/// Text that crashes a master which parses a stored object that contains it.
pub const MASTER_MARKER: &str = "planted-abort-of-a-master";
/// Text that crashes a node which parses an assigned object that contains it.
pub const NODE_MARKER: &str = "planted-abort-of-a-node";

static IS_ENABLED: AtomicBool = AtomicBool::new(false);

/// Enables the crash for the rest of the process.
pub fn enable() {
    IS_ENABLED.store(true, Ordering::Relaxed);
}

/// Overflows the stack if the crash is enabled and `json` contains `marker`.
#[inline]
pub fn abort_if_marked(json: &[u8], marker: &str) {
    if IS_ENABLED.load(Ordering::Relaxed) && String::from_utf8_lossy(json).contains(marker) {
        overflow_stack();
    }
}

fn overflow_stack() {
    let frame = [0_u8; 1024];
    if black_box(true) {
        overflow_stack();
    }
    black_box(&frame);
}
