//! An allocator that counts the bytes in use, for tests of what something costs in memory. A test binary includes it
//! with `#[path]`; it becomes that binary's allocator.

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicI64, Ordering};

/// Minimum overhead of one allocation in common allocators, in bytes.
const OVERHEAD_BYTES: usize = 8;

static IN_USE: AtomicI64 = AtomicI64::new(0);

/// Returns the bytes that the whole process has allocated and not freed.
pub fn in_use() -> i64 {
    IN_USE.load(Ordering::Relaxed)
}

struct CountingAllocator;

fn allocated_size(layout: Layout) -> i64 {
    (layout.size() + OVERHEAD_BYTES).next_multiple_of(16) as i64
}

// SAFETY: every call is handed to the system's allocator unchanged.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        IN_USE.fetch_add(allocated_size(layout), Ordering::Relaxed);
        // SAFETY: the caller's promises are those of `System`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        IN_USE.fetch_sub(allocated_size(layout), Ordering::Relaxed);
        // SAFETY: the caller's promises are those of `System`.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;
