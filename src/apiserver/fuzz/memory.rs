//! A global allocator that tracks the peak memory usage of each thread.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

thread_local! {
    /// The bytes that this thread has allocated minus those it has freed, and the peak of that value.
    static USED: Cell<(isize, isize)> = const { Cell::new((0, 0)) };
}

/// Runs a closure, and returns the peak number of additional bytes that this thread had allocated during it.
pub fn peak_bytes(run: impl FnOnce()) -> usize {
    USED.set((0, 0));
    run();
    USED.get().1.unsigned_abs()
}

fn count(bytes: isize) {
    // The thread-local is gone while a thread exits; those allocations are not counted.
    let _ = USED.try_with(|used| {
        let (now, peak) = used.get();
        used.set((now + bytes, peak.max(now + bytes)));
    });
}

struct PeakTrackingAllocator;

// SAFETY: every call is handed to the system's allocator unchanged.
unsafe impl GlobalAlloc for PeakTrackingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as isize);
        // SAFETY: the caller upholds the contract of `GlobalAlloc`, which is all that `System` requires.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(-(layout.size() as isize));
        // SAFETY: the caller upholds the contract of `GlobalAlloc`, which is all that `System` requires.
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // The old and the new block can both exist for a moment.
        count(size as isize);
        count(-(layout.size() as isize));
        // SAFETY: the caller upholds the contract of `GlobalAlloc`, which is all that `System` requires.
        unsafe { System.realloc(pointer, layout, size) }
    }
}

#[global_allocator]
static ALLOCATOR: PeakTrackingAllocator = PeakTrackingAllocator;
