//! Reduces the resident memory of long-running processes, where the kernel keeps more than is used.

use std::ffi::c_void;
use std::time::Duration;

/// Delay before code pages are first released; startup has finished by then.
const INITIAL_DELAY: Duration = Duration::from_secs(15);
/// Interval at which code pages are released again, since pages touched during a busy period are not needed forever.
const RELEASE_INTERVAL: Duration = Duration::from_secs(300);

/// Disables transparent huge pages for this process. An idle process fills the 2 MiB pages that the allocator requests
/// only partly, which costs 30 MiB without a gain in speed.
pub fn disable_huge_pages() {
    // SAFETY: sets a flag of this process and touches no memory. An unsupporting kernel returns an error, which only
    // costs memory.
    unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, 1, 0, 0, 0) };
}

/// Periodically unmaps the binary's code pages, which stay in the page cache. Startup touches most of the code but an
/// idle process little; pages that are needed again are mapped back without a disk read.
pub(crate) async fn release_code_pages() {
    let mut times = tokio::time::interval_at(tokio::time::Instant::now() + INITIAL_DELAY, RELEASE_INTERVAL);
    loop {
        times.tick().await;
        // SAFETY: the callback gets valid headers, does not keep them, and stops at the first object, the program
        // itself.
        unsafe { libc::dl_iterate_phdr(Some(release_code_segments), std::ptr::null_mut()) };
    }
}

/// Callback for `dl_iterate_phdr` that releases the executable segments of the first object, the binary itself.
///
/// # Safety
/// `info` must be valid as when `dl_iterate_phdr` passes it.
unsafe extern "C" fn release_code_segments(info: *mut libc::dl_phdr_info, _: usize, _: *mut c_void) -> i32 {
    // SAFETY: valid during the call, by the contract of `dl_iterate_phdr`.
    let (base, headers) = unsafe {
        let info = &*info;
        (info.dlpi_addr, std::slice::from_raw_parts(info.dlpi_phdr, usize::from(info.dlpi_phnum)))
    };
    // SAFETY: only reads a system constant.
    let page = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
    let Ok(page @ 1..) = u64::try_from(page) else { return 1 };
    for header in headers.iter().filter(|header| header.p_type == libc::PT_LOAD) {
        // Executable, read-only segments are never modified, so they can be mapped again from the file.
        if header.p_flags & (libc::PF_X | libc::PF_W) == libc::PF_X {
            let start = (base + header.p_vaddr).next_multiple_of(page);
            let end = (base + header.p_vaddr + header.p_memsz) / page * page;
            // SAFETY: these are whole pages of a private, read-only file mapping, so they are mapped back unchanged.
            unsafe { libc::madvise(start as *mut c_void, (end - start) as usize, libc::MADV_DONTNEED) };
        }
    }
    1
}

#[cfg(test)]
mod tests {
    #[tokio::test(start_paused = true)]
    async fn the_process_keeps_running_after_its_code_pages_are_released() {
        let releaser = tokio::spawn(super::release_code_pages());
        tokio::time::sleep(super::INITIAL_DELAY + 2 * super::RELEASE_INTERVAL).await;
        assert!(!releaser.is_finished());
        assert_eq!(format!("{:?}", [1, 2]), "[1, 2]");
    }
}
