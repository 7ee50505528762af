//! Detects clients that stop reading, so that their responses do not stay in memory forever. A connection is closed
//! when a response or the socket makes no progress for the port's `stall_timeout`.
//!
//! ```text
//! finite response (a list, an object)  ─▶ body:     64 KiB at a time, as HTTP/2's window allows ─┐
//! any response                         ─▶ socket: bytes as the kernel takes them ───────────────┴─▶ no progress: closed
//! ```
//!
//! Watches and log streams are not tracked, because they hold only a position and no buffered response. Their clients
//! may pause indefinitely while they acknowledge HTTP/2 pings. So may those of exec, attach and port-forward.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use apiserver::FiniteResponse;
use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use http_body::{Body as _, Frame, SizeHint};
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;
use tokio::time::{Instant, Sleep};
use tokio_util::sync::CancellationToken;

/// Size of the chunks in which a response is passed to the connection, in bytes. Smaller responses are not tracked.
const CHUNK_BYTES: usize = 64 * 1024;

/// Tracks when the client of one connection last read from each of its large responses.
#[derive(Clone, Default)]
pub struct SlowClientDetector(Arc<DetectorState>);

#[derive(Default)]
struct DetectorState {
    progress: Mutex<ReadTimes>,
    /// Notified when a response starts being tracked.
    response_added: Notify,
}

#[derive(Default)]
struct ReadTimes {
    last_id: u64,
    last_read: BTreeMap<u64, Instant>,
}

impl SlowClientDetector {
    /// Tracks the client's progress in reading a response, if the response is finite and large.
    pub fn track(&self, response: Response) -> Response {
        let finite = response.extensions().get::<FiniteResponse>().is_some();
        let small = response.body().size_hint().exact().is_some_and(|size| size <= CHUNK_BYTES as u64);
        if !finite || small {
            return response;
        }
        let id = {
            let mut taken = self.progress();
            taken.last_id += 1;
            let id = taken.last_id;
            taken.last_read.insert(id, Instant::now());
            id
        };
        self.0.response_added.notify_one();
        response.map(|body| Body::new(ProgressTrackingBody { body, rest: Bytes::new(), id, stalls: self.clone() }))
    }

    /// Completes when the client has read nothing of some response for `limit`.
    pub async fn stalled_for(&self, limit: Duration) {
        loop {
            let oldest = self.progress().last_read.values().min().copied();
            match oldest {
                None => self.0.response_added.notified().await,
                Some(at) if at.elapsed() >= limit => return,
                Some(at) => tokio::time::sleep(limit.saturating_sub(at.elapsed())).await,
            }
        }
    }

    fn progress(&self) -> MutexGuard<'_, ReadTimes> {
        self.0.progress.lock()
    }
}

/// A response body that yields small chunks and records the time at which each is requested.
struct ProgressTrackingBody {
    body: Body,
    rest: Bytes,
    id: u64,
    stalls: SlowClientDetector,
}

impl http_body::Body for ProgressTrackingBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if let Some(at) = self.stalls.progress().last_read.get_mut(&self.id) {
            *at = Instant::now();
        }
        if self.rest.is_empty() {
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.rest = data,
                    Err(other) => return Poll::Ready(Some(Ok(other))),
                },
                end => return Poll::Ready(end),
            }
        }
        let size = self.rest.len().min(CHUNK_BYTES);
        // Not a copy, which would escape the user's response budget.
        Poll::Ready(Some(Ok(Frame::data(self.rest.split_to(size)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let rest = self.rest.len() as u64;
        self.body.size_hint().exact().map_or_else(SizeHint::new, |size| SizeHint::with_exact(size + rest))
    }
}

impl Drop for ProgressTrackingBody {
    fn drop(&mut self) {
        self.stalls.progress().last_read.remove(&self.id);
    }
}

/// A stream whose writes fail if the other side reads nothing for the timeout.
pub struct WriteTimeoutStream<S> {
    stream: S,
    timeout: Duration,
    /// The timer that runs while a write is blocked.
    timer: Option<Pin<Box<Sleep>>>,
    lifted: CancellationToken,
}

impl<S> WriteTimeoutStream<S> {
    /// Wraps a stream so that a write fails after being blocked for `limit`, until `lifted` is cancelled.
    pub fn new(stream: S, limit: Duration, lifted: CancellationToken) -> Self {
        Self { stream, timeout: limit, timer: None, lifted }
    }

    fn timed<T>(&mut self, cx: &mut Context<'_>, outcome: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if outcome.is_ready() || self.lifted.is_cancelled() {
            self.timer = None;
            return outcome;
        }
        let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(self.timeout)));
        match timer.as_mut().poll(cx) {
            Poll::Ready(()) => Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the client is not reading"))),
            Poll::Pending => Poll::Pending,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WriteTimeoutStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WriteTimeoutStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let outcome = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.timed(cx, outcome)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let outcome = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.timed(cx, outcome)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let outcome = Pin::new(&mut self.stream).poll_flush(cx);
        self.timed(cx, outcome)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let outcome = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.timed(cx, outcome)
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    const LIMIT: Duration = Duration::from_secs(60);

    fn large() -> Bytes {
        (0..3 * CHUNK_BYTES + 5).map(|at| at as u8).collect::<Vec<_>>().into()
    }

    #[tokio::test(start_paused = true)]
    async fn an_unread_response_is_detected() {
        let stalls = SlowClientDetector::default();
        let finite = |body| {
            let mut response = Response::new(body);
            response.extensions_mut().insert(FiniteResponse);
            response
        };
        let small = stalls.track(finite(Body::from("small")));
        let endless = stalls.track(Response::new(Body::from_stream(futures::stream::pending::<io::Result<Bytes>>())));
        let response = stalls.track(finite(Body::from(large())));
        assert_eq!(response.body().size_hint().exact(), Some(large().len() as u64));
        let mut body = response.into_body();
        let mut taken = Vec::new();
        // A client that reads anything within the timeout is not stalled.
        while let Some(frame) = body.frame().await {
            let data = frame.expect("a frame").into_data().expect("data");
            assert!(data.len() <= CHUNK_BYTES);
            taken.extend_from_slice(&data);
            let soon = tokio::time::timeout(LIMIT / 2, stalls.stalled_for(LIMIT)).await;
            assert!(soon.is_err(), "it goes on");
        }
        assert_eq!(taken, large());
        drop(body);
        assert!(tokio::time::timeout(LIMIT * 2, stalls.stalled_for(LIMIT)).await.is_err(), "nothing is open");
        drop((small, endless));
        let _untouched = stalls.track(finite(Body::from(large())));
        stalls.stalled_for(LIMIT).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_blocked_write_waits_once_the_timeout_is_lifted() {
        let (near, mut far) = tokio::io::duplex(16);
        let lifted = CancellationToken::new();
        let mut socket = WriteTimeoutStream::new(near, LIMIT, lifted.clone());
        let writer = tokio::spawn(async move { socket.write_all(&[1; 32]).await });
        tokio::time::sleep(LIMIT / 2).await;
        lifted.cancel();
        tokio::time::sleep(LIMIT * 2).await;
        far.read_exact(&mut [0; 32]).await.expect("all bytes");
        writer.await.expect("no panic").expect("written");
    }

    #[tokio::test(start_paused = true)]
    async fn a_blocked_write_times_out() {
        let (near, mut far) = tokio::io::duplex(16);
        let mut socket = WriteTimeoutStream::new(near, LIMIT, CancellationToken::new());
        socket.write_all(&[1; 16]).await.expect("it fits");
        let error = socket.write_all(&[2; 16]).await.expect_err("nobody reads");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);

        let (near, mut other) = tokio::io::duplex(16);
        let mut socket = WriteTimeoutStream::new(near, LIMIT, CancellationToken::new());
        let slow = tokio::spawn(async move {
            let mut bytes = [0; 16];
            for _ in 0..4 {
                tokio::time::sleep(LIMIT / 2).await;
                other.read_exact(&mut bytes).await.expect("bytes");
            }
        });
        socket.write_all(&[3; 64]).await.expect("slow, but it goes on");
        slow.await.expect("read all");
        let mut bytes = [0; 16];
        far.read_exact(&mut bytes).await.expect("what fitted");
    }
}
