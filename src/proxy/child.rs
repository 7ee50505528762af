//! Child processes of this binary that have a connection to their parent: the dataplane and the edge.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::process::{ChildStderr, Command};

/// Longer lines of a child's standard error are split.
const MAX_STDERR_LINE_BYTES: u64 = 2048;

/// Returns the command for `hactl SUBCOMMAND`, and the parent's end of the connection on its standard input.
#[expect(clippy::disallowed_methods, reason = "the child runs without a time limit")]
pub fn command(subcommand: &str) -> io::Result<(Command, UnixStream)> {
    let (ours, theirs) = UnixStream::pair()?;
    // This very binary, also when an upgrade has put another file in its place.
    let mut command = Command::new("/proc/self/exe");
    command.arg0(format!("hactl-{subcommand}")).arg(subcommand).current_dir("/");
    command.stdin(OwnedFd::from(theirs.into_std()?)).stdout(Stdio::null()).stderr(Stdio::piped());
    Ok((command, ours))
}

/// Takes the connection to the parent from the standard input.
///
/// # Errors
/// Fails if the process was started by hand.
pub fn parent() -> io::Result<UnixStream> {
    let stream = std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    nix::unistd::dup2_stdin(File::open("/dev/null")?)?;
    stream.peer_addr()?;
    stream.set_nonblocking(true)?;
    UnixStream::from_std(stream)
}

/// Returns whether `error` means that the other process has closed the connection.
pub fn has_closed(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
}

/// Logs what a child writes to its standard error, which is a panic or its last error.
pub async fn log_stderr(stderr: Option<ChildStderr>, pid: Option<u32>) {
    let Some(mut stderr) = stderr.map(BufReader::new) else { return };
    let mut line = Vec::new();
    while let Ok(1..) = (&mut stderr).take(MAX_STDERR_LINE_BYTES).read_until(b'\n', &mut line).await {
        tracing::error!(target: "proxy::dataplane", pid, "{}", String::from_utf8_lossy(&line).trim_end());
        line.clear();
    }
}

/// A timeout that counts single seconds, so that a long pause of this process is not blamed on the child.
pub async fn with_timeout<T>(seconds: u32, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let mut work = std::pin::pin!(work);
    for _ in 0..seconds {
        if let Ok(result) = tokio::time::timeout(Duration::from_secs(1), &mut work).await {
            return result;
        }
    }
    Err(io::Error::new(io::ErrorKind::TimedOut, format!("timed out after {seconds} s")))
}
