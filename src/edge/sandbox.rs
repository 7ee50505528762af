//! Removes the privileges of the edge process before it reads a byte from the network.
//!
//! **Invariant:** afterwards it has no capabilities, and cannot open a file or a unix socket or start a program.

use std::collections::BTreeMap;
use std::io;

use nix::unistd::{Gid, Uid, setgroups, setresgid, setresuid};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};

/// The user and group of the edge, by which the node's rules recognize its packets. Neither Debian nor systemd
/// allocates this ID, and it fits into a container's range of 65,536.
pub const USER_ID: u32 = 65_529;

/// The system calls that are allowed with any arguments.
const ALLOWED: &[&[libc::c_long]] = {
    use libc::*;
    &[
        // Sockets.
        &[SYS_read, SYS_readv, SYS_write, SYS_writev, SYS_recvfrom, SYS_sendto, SYS_sendmsg, SYS_close, SYS_fcntl],
        &[SYS_accept4, SYS_bind, SYS_connect, SYS_shutdown, SYS_getsockname, SYS_getpeername],
        &[SYS_getsockopt, SYS_setsockopt, SYS_epoll_create1, SYS_epoll_ctl, SYS_epoll_pwait, SYS_eventfd2],
        #[cfg(target_arch = "x86_64")]
        &[SYS_epoll_wait],
        // Memory.
        &[SYS_brk, SYS_mmap, SYS_munmap, SYS_mremap, SYS_mprotect, SYS_madvise],
        // Threads and signals.
        &[SYS_futex, SYS_set_robust_list, SYS_rseq, SYS_sched_yield, SYS_sched_getaffinity, SYS_getcpu],
        &[SYS_getpid, SYS_gettid, SYS_tgkill, SYS_exit, SYS_exit_group, SYS_restart_syscall],
        &[SYS_rt_sigaction, SYS_rt_sigprocmask, SYS_rt_sigreturn, SYS_sigaltstack],
        // Time and randomness.
        &[SYS_clock_gettime, SYS_gettimeofday, SYS_clock_nanosleep, SYS_getrandom],
    ]
};

/// Raises the limit on open files as far as possible, and returns it.
pub fn raise_file_limit() -> io::Result<u64> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
    Ok(maximum.unwrap_or(u64::MAX))
}

/// Confines all threads of this process.
pub fn enter() -> io::Result<()> {
    // On a machine without free memory, the kernel ends this process before a pod that has a memory request.
    base::fs::write_kernel("/proc/self/oom_score_adj", "999")?;

    let group = Gid::from_raw(USER_ID);
    let user = Uid::from_raw(USER_ID);
    setgroups(&[])?;
    setresgid(group, group, group)?;
    setresuid(user, user, user)?;
    // Its memory holds the sites' keys.
    nix::sys::prctl::set_dumpable(false)?;

    seccompiler::apply_filter_all_threads(&filter().map_err(io::Error::other)?).map_err(io::Error::other)
}

fn filter() -> Result<BpfProgram, BackendError> {
    let first_argument = |operator, value: libc::c_int| {
        SeccompRule::new(vec![SeccompCondition::new(0, SeccompCmpArgLen::Dword, operator, value as u64)?])
    };
    let equals = |value| first_argument(SeccompCmpOp::Eq, value);
    let is_thread = first_argument(SeccompCmpOp::MaskedEq(libc::CLONE_THREAD as u64), libc::CLONE_THREAD)?;

    let mut rules = BTreeMap::from_iter(ALLOWED.concat().into_iter().map(|call| (call, Vec::new())));
    rules.insert(libc::SYS_socket, vec![equals(libc::AF_INET)?, equals(libc::AF_INET6)?]);
    rules.insert(libc::SYS_prctl, vec![equals(libc::PR_SET_NAME)?]);
    rules.insert(libc::SYS_clone, vec![is_thread]);

    // With this error, the C library falls back from a new call such as `clone3` to an allowed one.
    let otherwise = SeccompAction::Errno(libc::ENOSYS as u32);
    SeccompFilter::new(rules, otherwise, SeccompAction::Allow, std::env::consts::ARCH.try_into()?)?.try_into()
}

#[test]
fn the_filter_leaves_only_ip_sockets_and_threads() {
    let confined = std::thread::spawn(|| {
        seccompiler::apply_filter(&filter().unwrap()).unwrap();
        assert!(std::fs::read("/etc/passwd").is_err());
        assert!(std::os::unix::net::UnixDatagram::unbound().is_err());
        assert!(std::process::Command::new("/bin/true").status().is_err());
        std::thread::spawn(|| std::net::UdpSocket::bind("127.0.0.1:0")).join().unwrap().unwrap();
    });
    confined.join().unwrap();
}
