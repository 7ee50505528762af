//! System call wrappers for the built-in image programs, and the entry point and memory functions that a program
//! without libc needs.

use core::arch::{asm, global_asm};

#[cfg(target_arch = "x86_64")]
pub mod nr {
    /// Number of the `read` system call on x86-64.
    pub const READ: usize = 0;
    /// Number of the `write` system call on x86-64.
    pub const WRITE: usize = 1;
    /// Number of the `close` system call on x86-64.
    pub const CLOSE: usize = 3;
    /// Number of the `rt_sigprocmask` system call on x86-64.
    pub const SIGPROCMASK: usize = 14;
    /// Number of the `socket` system call on x86-64.
    pub const SOCKET: usize = 41;
    /// Number of the `bind` system call on x86-64.
    pub const BIND: usize = 49;
    /// Number of the `listen` system call on x86-64.
    pub const LISTEN: usize = 50;
    /// Number of the `setsockopt` system call on x86-64.
    pub const SETSOCKOPT: usize = 54;
    /// Number of the `exit_group` system call on x86-64.
    pub const EXIT_GROUP: usize = 231;
    /// Number of the `uname` system call on x86-64.
    pub const UNAME: usize = 63;
    /// Number of the `wait4` system call on x86-64.
    pub const WAIT4: usize = 61;
    /// Number of the `rt_sigtimedwait` system call on x86-64.
    pub const SIGTIMEDWAIT: usize = 128;
    /// Number of the `ppoll` system call on x86-64.
    pub const PPOLL: usize = 271;
    /// Number of the `accept4` system call on x86-64.
    pub const ACCEPT4: usize = 288;
    /// Number of the `signalfd4` system call on x86-64.
    pub const SIGNALFD4: usize = 289;
}
#[cfg(target_arch = "aarch64")]
pub mod nr {
    /// Number of the `read` system call on AArch64.
    pub const READ: usize = 63;
    /// Number of the `write` system call on AArch64.
    pub const WRITE: usize = 64;
    /// Number of the `close` system call on AArch64.
    pub const CLOSE: usize = 57;
    /// Number of the `rt_sigprocmask` system call on AArch64.
    pub const SIGPROCMASK: usize = 135;
    /// Number of the `socket` system call on AArch64.
    pub const SOCKET: usize = 198;
    /// Number of the `bind` system call on AArch64.
    pub const BIND: usize = 200;
    /// Number of the `listen` system call on AArch64.
    pub const LISTEN: usize = 201;
    /// Number of the `setsockopt` system call on AArch64.
    pub const SETSOCKOPT: usize = 208;
    /// Number of the `exit_group` system call on AArch64.
    pub const EXIT_GROUP: usize = 94;
    /// Number of the `uname` system call on AArch64.
    pub const UNAME: usize = 160;
    /// Number of the `wait4` system call on AArch64.
    pub const WAIT4: usize = 260;
    /// Number of the `rt_sigtimedwait` system call on AArch64.
    pub const SIGTIMEDWAIT: usize = 137;
    /// Number of the `ppoll` system call on AArch64.
    pub const PPOLL: usize = 73;
    /// Number of the `accept4` system call on AArch64.
    pub const ACCEPT4: usize = 242;
    /// Number of the `signalfd4` system call on AArch64.
    pub const SIGNALFD4: usize = 74;
}

#[cfg(target_arch = "x86_64")]
global_asm!(".globl _start", "_start:", "xor ebp, ebp", "mov rdi, rsp", "and rsp, -16", "call {run}", "ud2", run = sym start);
#[cfg(target_arch = "aarch64")]
global_asm!(".globl _start", "_start:", "mov x29, #0", "mov x30, #0", "mov x0, sp", "bl {run}", "brk #1", run = sym start);

/// `stack` holds argc, the arguments, a null, the environment, a null.
unsafe extern "C" fn start(stack: *const usize) -> ! {
    let environment = unsafe { stack.add(*stack + 2) }.cast::<*const u8>();
    crate::run(environment)
}

/// Issues a system call. A negative result is an error number.
pub fn call(number: usize, a: usize, b: usize, c: usize, d: usize, e: usize) -> isize {
    let answer: isize;
    #[cfg(target_arch = "x86_64")]
    unsafe {
        asm!("syscall", inlateout("rax") number as isize => answer, in("rdi") a, in("rsi") b, in("rdx") c, in("r10") d, in("r8") e,
            lateout("rcx") _, lateout("r11") _, options(nostack));
    }
    #[cfg(target_arch = "aarch64")]
    unsafe {
        asm!("svc 0", in("x8") number, inlateout("x0") a => answer, in("x1") b, in("x2") c, in("x3") d, in("x4") e, options(nostack));
    }
    answer
}

/// Exits the process with this code.
pub fn exit(code: usize) -> ! {
    loop {
        call(nr::EXIT_GROUP, code, 0, 0, 0, 0);
    }
}

/// Linux signal number of an interrupt from the terminal.
pub const SIGINT: u64 = 2;
/// Linux signal number of a termination request.
pub const SIGTERM: u64 = 15;

/// Blocks the given set of signals. A blocked signal stays pending even for PID 1, which has no default signal actions.
pub fn block(signals: u64) {
    call(nr::SIGPROCMASK, 0, &raw const signals as usize, 0, 8, 0);
}

/// Returns the signal set that contains only this signal.
pub const fn set_of(signal: u64) -> u64 {
    1 << (signal - 1)
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo) -> ! {
    exit(101)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn memcpy(to: *mut u8, from: *const u8, length: usize) -> *mut u8 {
    let mut at = 0;
    while at < length {
        unsafe { *to.add(at) = *from.add(at) };
        at += 1;
    }
    to
}

#[unsafe(no_mangle)]
unsafe extern "C" fn memset(to: *mut u8, value: i32, length: usize) -> *mut u8 {
    let mut at = 0;
    while at < length {
        unsafe { *to.add(at) = value as u8 };
        at += 1;
    }
    to
}

#[unsafe(no_mangle)]
unsafe extern "C" fn memcmp(a: *const u8, b: *const u8, length: usize) -> i32 {
    let mut at = 0;
    while at < length {
        let (x, y) = unsafe { (*a.add(at), *b.add(at)) };
        if x != y {
            return i32::from(x) - i32::from(y);
        }
        at += 1;
    }
    0
}
