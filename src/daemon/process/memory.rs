//! Reduces the resident memory of long-running processes, where the kernel keeps more than is used.

/// Disables transparent huge pages for this process. An idle process fills the 2 MiB pages that the allocator requests
/// only partly, which costs 30 MiB without a gain in speed.
pub fn disable_huge_pages() {
    // SAFETY: sets a flag of this process and touches no memory. An unsupporting kernel returns an error, which only
    // costs memory.
    unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, 1, 0, 0, 0) };
}
