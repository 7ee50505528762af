//! One edge process: its start, its memory limit and its end.

use std::convert::Infallible;
use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, OwnedFd, RawFd};
use std::time::Duration;

use base::task;
use edge::protocol::{self, Listeners, Setup};
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use tokio::net::UnixStream;
use tokio::process::Child;
use tokio::time::timeout;

use crate::child;

/// The edge may use a quarter of the machine's memory, within these limits.
const MIN_MEMORY_BYTES: u64 = 512 << 20;
const MAX_MEMORY_BYTES: u64 = 4 << 30;
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The sockets that each edge process inherits.
pub struct Sockets {
    /// Each family's listening sockets for HTTP, HTTPS and Gateways, IPv4 first.
    pub listeners: Vec<[OwnedFd; 3]>,
    /// The UDP port of the cluster's DNS server.
    pub dns_port: u16,
}

/// A running edge. Dropping it kills the process.
pub struct Process {
    child: Child,
    memory_limit: u64,
}

impl Process {
    /// Starts the process, and returns it with the connection to it.
    pub async fn start(sockets: &Sockets) -> io::Result<(Self, UnixStream)> {
        let (mut command, mut stream) = child::command("edge")?;
        // The environment may hold cloud credentials.
        let trust_roots = std::env::vars_os().filter(|(name, _)| name == "SSL_CERT_FILE" || name == "SSL_CERT_DIR");
        command.env_clear().envs(trust_roots).kill_on_drop(true);

        let families = Vec::from_iter(sockets.listeners.iter().map(|all| all.each_ref().map(OwnedFd::as_raw_fd)));
        let descriptors: Vec<RawFd> = families.concat();
        // SAFETY: the descriptors are open in the child, and fcntl is async-signal-safe.
        unsafe {
            command.pre_exec(move || {
                for &descriptor in &descriptors {
                    fcntl(BorrowedFd::borrow_raw(descriptor), FcntlArg::F_SETFD(FdFlag::empty()))?;
                }
                Ok(())
            })
        };
        // This waits for the disk if the binary is no longer cached.
        let mut child = task::blocking(move || command.spawn()).await?;
        task::spawn("edge-stderr", child::log_stderr(child.stderr.take(), child.id()));

        let memory_limit = (nix::sys::sysinfo::sysinfo()?.ram_total() / 4).clamp(MIN_MEMORY_BYTES, MAX_MEMORY_BYTES);
        let listeners = families.into_iter().map(|[http, https, gateway]| Listeners { http, https, gateway }).collect();
        let setup = Setup { listeners, dns_port: sockets.dns_port.into(), memory_limit };
        protocol::send(&mut stream, &setup).await?;
        tracing::info!(pid = child.id(), memory_limit_mib = memory_limit >> 20, "started the edge process");
        Ok((Self { child, memory_limit }, stream))
    }

    /// Fails when the process exceeds its memory limit. Its own budget should keep it well below that.
    pub async fn watch_memory(&self) -> io::Result<Infallible> {
        let path = format!("/proc/{}/status", self.child.id().unwrap_or_default());
        loop {
            tokio::time::sleep(MEMORY_CHECK_INTERVAL).await;
            // A failure to measure is no reason to break the edge's connections.
            let status = tokio::fs::read_to_string(&path).await.unwrap_or_default();
            let kib =
                status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.strip_suffix("kB")?.trim().parse().ok());
            if kib > Some(self.memory_limit >> 10) {
                return Err(io::Error::other(format!(
                    "it exceeded its memory limit of {} MiB",
                    self.memory_limit >> 20
                )));
            }
        }
    }

    /// Ends the process after `error`, and returns the best explanation.
    pub async fn kill(mut self, error: io::Error) -> io::Error {
        if child::has_closed(&error)
            && let Ok(Ok(status)) = timeout(EXIT_TIMEOUT, self.child.wait()).await
        {
            return io::Error::other(format!("it exited ({status})"));
        }
        error
    }
}

#[tokio::test]
async fn a_process_above_its_memory_limit_fails() {
    let child = tokio::process::Command::new("sleep").arg("600").kill_on_drop(true).spawn().unwrap();
    let process = Process { child, memory_limit: 1 << 10 };
    let error = timeout(Duration::from_secs(60), process.watch_memory()).await.unwrap().unwrap_err();
    assert!(error.to_string().contains("memory limit"));
}
