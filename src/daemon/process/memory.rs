//! The allocator, and a setting of the kernel that reduces the resident memory of long-running processes.

/// The global allocator. Under load the system allocator takes a fifth of a master's CPU time, because memory for a
/// write is allocated on one thread and freed on another.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Disables transparent huge pages for this process. An idle process fills the 2 MiB pages that the allocator requests
/// only partly, which costs 30 MiB without a gain in speed.
pub(super) fn disable_huge_pages() {
    // SAFETY: sets a flag of this process and touches no memory. An unsupporting kernel returns an error, which only
    // costs memory.
    unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, 1, 0, 0, 0) };
}
