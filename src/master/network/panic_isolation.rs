//! Keeps an object that makes the network feed compiler panic from affecting other objects.

use state::Key;

/// Runs the compilation of one object. Returns `None` if it panics.
pub fn catch_panic<T>(key: &Key, work: impl FnOnce() -> T) -> Option<T> {
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
    if result.is_err() {
        tracing::error!(%key, "compiling an object for the network feed panicked");
        metrics::counter!("hactl_panics_total", "component" => "network").increment(1);
    }
    result.ok()
}
