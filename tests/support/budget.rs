//! A time and memory budget for one piece of work, for the tests that use `objects::extreme`. A test binary includes
//! this file once with `#[path]`; it becomes that binary's allocator. The crate needs `libc`.
//!
//! Both measures belong to the calling thread, so other tests and a loaded machine do not affect them.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

/// Maximum CPU time for one item in a debug build. Ordinary items take milliseconds.
const MAX_CPU_TIME: Duration = Duration::from_secs(20);
/// Maximum memory that one item may hold at its peak, in bytes.
const MAX_PEAK_BYTES: isize = 256 << 20;
/// Beyond this an allocation fails, which aborts the test before it exhausts the machine.
const ABORT_BYTES: isize = 2 << 30;

thread_local! {
    /// Bytes allocated minus bytes freed since the item began; `None` outside an item.
    static IN_USE: Cell<Option<isize>> = const { Cell::new(None) };
    static PEAK: Cell<isize> = const { Cell::new(0) };
}

/// Runs `work` and returns its result. Calls must not be nested.
///
/// # Panics
/// If the work panics or exceeds its budget, after printing `item`; also if overflow checks are off.
pub fn within_budget<T>(item: impl Display, work: impl FnOnce() -> T) -> T {
    assert_overflow_checks();
    let start = thread_cpu_time();
    PEAK.set(0);
    IN_USE.set(Some(0));
    let result = catch_unwind(AssertUnwindSafe(work));
    IN_USE.set(None);
    let time = thread_cpu_time() - start;
    let peak = PEAK.get();
    let result = result.unwrap_or_else(|panic| {
        eprintln!("the panic above occurred in {item}");
        resume_unwind(panic)
    });
    assert!(time <= MAX_CPU_TIME, "{time:?} of CPU time exceed the budget in {item}");
    assert!(peak <= MAX_PEAK_BYTES, "{peak} bytes of memory exceed the budget in {item}");
    result
}

fn assert_overflow_checks() {
    static CHECKED: std::sync::LazyLock<bool> =
        std::sync::LazyLock::new(|| catch_unwind(|| std::hint::black_box(u8::MAX) + 1).is_err());
    assert!(*CHECKED, "this test needs a profile with overflow-checks");
}

fn thread_cpu_time() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for writing.
    assert_eq!(unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) }, 0);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Counts a change of the bytes in use, and returns whether it is allowed.
fn count(bytes: isize) -> bool {
    let Some(in_use) = IN_USE.get().map(|in_use| in_use.saturating_add(bytes)) else { return true };
    IN_USE.set(Some(in_use));
    PEAK.set(PEAK.get().max(in_use));
    in_use <= ABORT_BYTES
}

struct LimitedAllocator;

// SAFETY: every call either goes to the system's allocator unchanged or reports failure with a null pointer.
unsafe impl GlobalAlloc for LimitedAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's guarantees are those that `System` needs.
        if count(layout.size() as isize) { unsafe { System.alloc(layout) } } else { std::ptr::null_mut() }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(-(layout.size() as isize));
        // SAFETY: the caller's guarantees are those that `System` needs.
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        if !count(size as isize - layout.size() as isize) {
            return std::ptr::null_mut();
        }
        // SAFETY: the caller's guarantees are those that `System` needs.
        unsafe { System.realloc(pointer, layout, size) }
    }
}

#[global_allocator]
static ALLOCATOR: LimitedAllocator = LimitedAllocator;
