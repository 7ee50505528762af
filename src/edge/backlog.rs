//! Charges an HTTP/2 connection for the small DATA frames that wait in h2.
//!
//! A window limits bytes, but each frame also takes an entry of a queue and keeps its read buffer allocated. h2's own
//! limit grows with the connection's window, and large frames refill it. So frames are counted as they arrive, and
//! again as bodies yield them.

use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use parking_lot::Mutex;

use crate::budget::Permit;

/// The sizes of the data of a small frame. The charge for a request's window covers larger ones.
const SMALL_BYTES: Range<usize> = 1..8192;
/// The memory of an entry of h2's queue, and of one of its read buffers.
const ENTRY_BYTES: usize = 320;
const BUFFER_BYTES: usize = 16 << 10;
/// The charge is rounded down to a multiple of this, so that a few frames cost nothing.
const STEP_BYTES: usize = 32 << 10;

/// The framing of RFC 9113, sections 3.4, 4.1 and 6.1.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const HEADER_BYTES: usize = 9;
const DATA_TYPE: u8 = 0;
const PADDED_FLAG: u8 = 8;

/// Finds the small DATA frames in what a client sends.
#[derive(Default)]
pub struct Scanner {
    is_http1: bool,
    /// The number of bytes of the preface that have arrived.
    preface_len: usize,
    /// What has arrived of the current frame's header, and of the length of its padding.
    header: Vec<u8>,
    /// The number of bytes before the next header.
    remaining: usize,
}

impl Scanner {
    /// Returns the number of small frames that begin in the next `bytes`, or `None` if the client uses HTTP/1.
    pub fn scan(&mut self, bytes: &[u8]) -> Option<usize> {
        let expected = &PREFACE[self.preface_len..];
        let (preface, mut bytes) = bytes.split_at(expected.len().min(bytes.len()));
        self.preface_len += preface.len();
        self.is_http1 |= !expected.starts_with(preface);
        if self.is_http1 {
            return None;
        }

        let mut frames = 0;
        while let Some(&byte) = bytes.get(self.remaining) {
            bytes = &bytes[self.remaining + 1..];
            self.remaining = 0;
            self.header.push(byte);
            frames += usize::from(self.finish_header().is_some_and(|size| SMALL_BYTES.contains(&size)));
        }
        self.remaining -= bytes.len();
        Some(frames)
    }

    /// Consumes the header if it is complete. Returns the size of the data if it is that of a DATA frame.
    fn finish_header(&mut self) -> Option<usize> {
        let header = *self.header.first_chunk::<HEADER_BYTES>()?;
        let length = u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize;
        let is_data = header[3] == DATA_TYPE;
        let is_padded = is_data && header[4] & PADDED_FLAG != 0;
        let padding = if is_padded { *self.header.get(HEADER_BYTES)? } else { 0 };

        self.header.clear();
        self.remaining = length.saturating_sub(usize::from(is_padded));
        is_data.then_some(self.remaining.saturating_sub(usize::from(padding)))
    }
}

/// The unread small frames of one connection.
pub struct Backlog(Mutex<State>);

struct State {
    permit: Permit,
    frames: usize,
    /// The highest value of `frames`. h2's queue never shrinks.
    peak_frames: usize,
    /// The bytes that have arrived since `frames` was zero. The frames cannot keep more than these allocated.
    received_bytes: usize,
    /// The number of bodies that may have unread frames.
    busy_bodies: usize,
}

impl State {
    fn cost(&self) -> usize {
        let bytes = self.peak_frames * ENTRY_BYTES + self.received_bytes.min(self.frames * BUFFER_BYTES);
        bytes - bytes % STEP_BYTES
    }

    fn remove(&mut self, frames: usize) {
        self.frames = self.frames.saturating_sub(frames);
        if self.frames == 0 {
            self.received_bytes = 0;
        }
        if let surplus @ 1.. = self.permit.bytes().saturating_sub(self.cost()) {
            self.permit.shrink(surplus);
        }
    }
}

impl Backlog {
    /// Creates an empty backlog, whose memory is charged to `permit`.
    pub fn new(permit: Permit) -> Self {
        Self(Mutex::new(State { permit, frames: 0, peak_frames: 0, received_bytes: 0, busy_bodies: 0 }))
    }

    /// Records that `bytes` have arrived, with `frames` small frames. Returns false if their memory is not available.
    pub fn add(&self, frames: usize, bytes: usize) -> bool {
        let mut state = self.0.lock();
        state.frames += frames;
        if state.frames == 0 {
            return true;
        }
        state.peak_frames = state.peak_frames.max(state.frames);
        state.received_bytes += bytes;
        while state.permit.bytes() < state.cost() {
            if !state.permit.grow(STEP_BYTES) {
                return false;
            }
        }
        true
    }

    /// Forgets the frames that h2 has discarded with their streams, if no body has any left to read.
    pub fn sweep(&self) {
        let mut state = self.0.lock();
        if state.busy_bodies == 0 {
            state.remove(usize::MAX);
        }
    }
}

/// A request body that removes its frames from a [`Backlog`].
pub struct CountedBody {
    incoming: Incoming,
    backlog: Arc<Backlog>,
    /// False while it waits for the client.
    is_busy: bool,
}

impl CountedBody {
    /// Wraps a body of the connection that has this backlog.
    pub fn new(incoming: Incoming, backlog: Arc<Backlog>) -> Self {
        backlog.0.lock().busy_bodies += 1;
        Self { incoming, backlog, is_busy: true }
    }
}

impl Body for CountedBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let this = self.get_mut();
        let polled = Pin::new(&mut this.incoming).poll_frame(cx);

        let mut state = this.backlog.0.lock();
        state.busy_bodies -= usize::from(this.is_busy);
        this.is_busy = polled.is_ready();
        state.busy_bodies += usize::from(this.is_busy);
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && frame.data_ref().is_some_and(|data| SMALL_BYTES.contains(&data.len()))
        {
            state.remove(1);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.incoming.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.incoming.size_hint()
    }
}

impl Drop for CountedBody {
    fn drop(&mut self) {
        self.backlog.0.lock().busy_bodies -= usize::from(self.is_busy);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::budget::Budget;

    #[test]
    fn small_frames_are_found_however_they_are_split_or_padded() {
        let mut bytes = PREFACE.to_vec();
        for (kind, flags, length) in [(4, 0, 6), (0, 0, 1), (0, 0, 0), (0, 0, 8200), (0, 8, 8200), (0, 0, 9_u32)] {
            bytes.extend_from_slice(&length.to_be_bytes()[1..]);
            bytes.extend_from_slice(&[kind, flags, 0, 0, 0, 1]);
            bytes.resize(bytes.len() + length as usize, 255);
        }
        for size in [1, 7, 100, bytes.len()] {
            let mut scanner = Scanner::default();
            assert_eq!(bytes.chunks(size).map(|chunk| scanner.scan(chunk).unwrap()).sum::<usize>(), 3);
        }
        assert_eq!(Scanner::default().scan(b"POST / HTTP/1.1\r\n"), None);
    }

    #[test]
    fn dense_or_sparse_frames_cannot_exceed_the_share_of_heavy_clients() {
        for (frames, bytes) in [(1000, 10_000), (1, BUFFER_BYTES)] {
            let budget = Arc::new(Budget::new(16 << 20));
            let client = budget.client(std::net::Ipv4Addr::LOCALHOST.into());
            let backlog = Backlog::new(budget.acquire(client, 0).unwrap());
            assert!((0..1000).any(|_| !backlog.add(frames, bytes)));
            assert_eq!(budget.used(), 12 << 20);
        }
    }
}
