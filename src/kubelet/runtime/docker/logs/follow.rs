//! Follows a container's log in Docker's files, so that a rotation loses and repeats nothing.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use base::backoff::Backoff;
use bollard::container::LogOutput;
use bollard::errors::Error;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};

use super::local_driver::{self, LogEntry, LogPosition};
use crate::runtime::{ContainerLogQuery, OutputStream};
use crate::util::blocking;

/// Bytes of the log that one client holds in memory.
const BATCH_BYTES: u64 = 128 << 10;
/// The interval for polling a log after new output. It doubles up to the maximum while the container is silent.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the last `tail` records of the log in `directory`, or all, and then new ones until `exited` completes. The
/// frames have the form that Docker's API gives them with timestamps.
///
/// # Errors
/// Fails if the files cannot be read.
pub async fn frames(
    directory: PathBuf,
    query: &ContainerLogQuery,
    tail: Option<u64>,
    exited: BoxFuture<'static, ()>,
) -> io::Result<BoxStream<'static, Result<LogOutput, Error>>> {
    let path = directory.clone();
    let locate = move || tail.map_or(Ok(None), |records| local_driver::before_last(&path, records));
    let position = blocking::call(locate).await.map_err(io::Error::other)??;
    let since = query.since.saturating_mul(1_000_000_000);
    let only = query.only;
    let is_selected = move |entry: &LogEntry| {
        entry.time_nano >= since && only.is_none_or(|only| entry.is_stderr() == (only == OutputStream::Stderr))
    };
    let batches = stream::try_unfold(LogFollower { directory, position, exited: Some(exited) }, LogFollower::next);
    let frames =
        batches.map_ok(move |entries| stream::iter(entries.into_iter().filter(is_selected).map(to_frame).map(Ok)));
    Ok(frames.map_err(Error::from).try_flatten().boxed())
}

struct LogFollower {
    directory: PathBuf,
    position: Option<LogPosition>,
    /// `None` once the container has exited. Docker has written all of its output by then.
    exited: Option<BoxFuture<'static, ()>>,
}

impl LogFollower {
    /// Waits for the next records. Returns `None` at the end of the log of a container that has exited.
    async fn next(mut self) -> io::Result<Option<(Vec<LogEntry>, Self)>> {
        let mut backoff = Backoff::new(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
        loop {
            let directory = self.directory.clone();
            let position = self.position;
            let read = blocking::call(move || local_driver::read(&directory, position, BATCH_BYTES));
            let batch = read.await.map_err(io::Error::other)??;
            if !batch.entries.is_empty() {
                self.position = batch.next;
                return Ok(Some((batch.entries, self)));
            }
            let Some(exited) = &mut self.exited else { return Ok(None) };
            if tokio::time::timeout(backoff.next_delay(), exited).await.is_ok() {
                self.exited = None;
            }
        }
    }
}

fn to_frame(entry: LogEntry) -> LogOutput {
    let end: &[u8] = if entry.ends_line() { b"\n" } else { b"" };
    let message = [entry.timestamp().as_bytes(), b" ", &entry.line, end].concat().into();
    if entry.is_stderr() { LogOutput::StdErr { message } } else { LogOutput::StdOut { message } }
}
