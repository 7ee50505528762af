//! Deliberate task failures, with which tests check that a real process notices them.
//!
//! **Invariant:** they have no effect in a release build, and a debug build needs `HACTL_MUTANT`.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

static FAULTS: OnceLock<Vec<Fault>> = OnceLock::new();

struct Fault {
    task: String,
    panics: bool,
    is_used: AtomicBool,
}

/// Makes the first run of some tasks end at once. `mutant` is a list such as `panic:api-port,return:ping-suspects`.
/// Other entries name other mutants, and are ignored.
pub fn enable(mutant: &str) {
    let parse = |entry: &str| match entry.split_once(':')? {
        (end @ ("panic" | "return"), task) => {
            Some(Fault { task: task.to_owned(), panics: end == "panic", is_used: AtomicBool::new(false) })
        }
        _ => None,
    };
    FAULTS.get_or_init(|| mutant.split(',').filter_map(parse).collect());
}

/// Returns whether this run of `task` must return at once. Panics if it must panic.
pub(super) fn trigger(task: &str) -> bool {
    for fault in FAULTS.get().into_iter().flatten() {
        if fault.task == task && !fault.is_used.swap(true, Ordering::Relaxed) {
            assert!(!fault.panics, "a deliberate panic in the task {task}");
            return true;
        }
    }
    false
}
