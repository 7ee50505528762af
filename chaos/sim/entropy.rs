//! Overrides the two sources of nondeterminism that no abstraction covers: the wall clock that kubelets read
//! ([`clock_gettime`]), and the keys of std's hash maps, which also determine the order in which `select!` polls its
//! branches. std gets those keys from the symbol `getrandom`, which a program may replace.
//!
//! **Invariant:** before [`begin`] randomness comes from the system. Afterwards it comes only from the seed, for the
//! rest of the process, so a process runs one simulation.

use std::cell::Cell;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::time::Instant;

/// State of the seeded generator, or 0 before it is seeded.
static STATE: AtomicU64 = AtomicU64::new(0);

/// Makes all randomness in this process derive from `seed`. Threads keep the hash keys that they already have, so the
/// simulation must run on a thread that is started afterwards.
pub fn begin(seed: u64) {
    STATE.store(seed | 1 << 63, Ordering::SeqCst);
}

/// Replaces the C library's `getrandom`, returning seeded bytes once the simulation has begun.
///
/// # Safety
/// As for `getrandom(2)`, `buffer` must be valid for `length` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, flags: u32) -> isize {
    if STATE.load(Ordering::SeqCst) == 0 {
        // SAFETY: the caller's promise is the system call's own condition.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) as isize };
    }
    for at in 0..length {
        let number = STATE.fetch_add(0x9E37_79B9_7F4A_7C15, Ordering::SeqCst);
        let mixed = (number ^ (number >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        // SAFETY: `at` is below `length`.
        unsafe { buffer.add(at).write((mixed >> 56) as u8) };
    }
    length as isize
}

thread_local! {
    /// The instant since which this thread's wall clock follows virtual time.
    static VIRTUAL: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// The wall-clock time at which every simulation starts: 2026-01-01, in Unix seconds.
const BEGIN_SECONDS: i64 = 1_767_225_600;

/// Returns the wall-clock time at which every simulation starts.
pub fn start_time() -> jiff::Timestamp {
    jiff::Timestamp::from_second(BEGIN_SECONDS).unwrap_or_default()
}

/// Makes this thread's wall clock follow Tokio's virtual time. It must be called within the paused runtime.
pub fn use_virtual_wall_clock() {
    VIRTUAL.set(Some(Instant::now()));
}

/// Returns the CPU time that this thread has used, in seconds.
pub fn cpu_seconds() -> f64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` can be written to.
    unsafe { clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) };
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

type ClockGettime = unsafe extern "C" fn(libc::clockid_t, *mut libc::timespec) -> libc::c_int;

unsafe extern "C" fn by_system_call(clock: libc::clockid_t, time: *mut libc::timespec) -> libc::c_int {
    // SAFETY: the caller's promise is the system call's own condition.
    unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) as libc::c_int }
}

/// Returns the C library's `clock_gettime`, which avoids a system call. Tokio reads the clock in every iteration of its
/// loop.
fn system_clock() -> ClockGettime {
    static FOUND: OnceLock<ClockGettime> = OnceLock::new();
    *FOUND.get_or_init(|| {
        // SAFETY: a name that ends with a zero byte; what is found under it has this type.
        unsafe {
            let found = libc::dlsym(libc::RTLD_NEXT, c"clock_gettime".as_ptr());
            if found.is_null() { by_system_call } else { std::mem::transmute::<*mut libc::c_void, ClockGettime>(found) }
        }
    })
}

/// Replaces the C library's `clock_gettime`, so that the wall-clock timestamps of kubelets follow virtual time.
///
/// # Safety
/// As for `clock_gettime(2)`, `time` must be valid for writes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> libc::c_int {
    let began = if clock == libc::CLOCK_REALTIME { VIRTUAL.try_with(Cell::get).ok().flatten() } else { None };
    let Some(began) = began else {
        // SAFETY: the caller's guarantee is what the replaced function requires.
        return unsafe { system_clock()(clock, time) };
    };
    let since = began.elapsed();
    let now =
        libc::timespec { tv_sec: BEGIN_SECONDS + since.as_secs() as i64, tv_nsec: i64::from(since.subsec_nanos()) };
    // SAFETY: the caller's promise.
    unsafe { time.write(now) };
    0
}

#[cfg(test)]
mod tests {
    use std::hash::{BuildHasher as _, RandomState};

    /// Runs in a child process, because seeding cannot be undone.
    #[test]
    fn hash_keys_follow_the_seed() {
        if std::env::var_os("CHAOS_ENTROPY").is_some() {
            super::begin(7);
            println!("key {}", std::thread::spawn(|| RandomState::new().hash_one(1)).join().expect("no panic"));
            return;
        }
        let ask = || {
            let program = std::env::current_exe().expect("this program");
            let arguments = ["--exact", "sim::entropy::tests::hash_keys_follow_the_seed", "--nocapture"];
            let output = std::process::Command::new(program).args(arguments).env("CHAOS_ENTROPY", "1").output();
            let output = String::from_utf8(output.expect("it runs").stdout).expect("text");
            let at = output.find("key ").expect("it printed");
            output[at..].lines().next().map(str::to_owned)
        };
        assert_eq!(ask(), ask());
    }
}
