//! Counts the records and index entries that a thread reads, so that tests can check the cost of a reconcile without
//! measuring time. Nothing is counted unless the `visits` feature is enabled.

/// Returns the number of records and index entries that this thread has read so far.
#[cfg(feature = "visits")]
pub fn count() -> u64 {
    VISITS.with(std::cell::Cell::get)
}

#[cfg(feature = "visits")]
thread_local! {
    static VISITS: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

/// Counts one read of a record or index entry.
#[inline]
pub(crate) fn increment() {
    #[cfg(feature = "visits")]
    VISITS.with(|visits| visits.set(visits.get() + 1));
}
