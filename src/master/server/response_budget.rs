//! Limits the memory that one user's responses occupy until the connection has written them.
//!
//! The inflight limits count requests, but a client that does not read makes each of its watches hold a whole object,
//! and HTTP/2 keeps the end of a response after its request is over. Each chunk is therefore charged until its last
//! byte is released. A response that does not fit in the budget is aborted; its client repeats the request.
//!
//! The `slow_clients` module closes connections that make no progress.

use std::collections::HashMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use parking_lot::{Mutex, MutexGuard};

/// Size in bytes from which a response chunk counts as large. The API server shares such chunks between watches, so
/// each is charged only once.
const LARGE_CHUNK_BYTES: usize = 16 << 10;
/// Estimated memory that an open response uses in addition to its chunks, in bytes.
const RESPONSE_OVERHEAD_BYTES: usize = 2 << 10;

/// Counts and limits the unsent response bytes of one user, across all of the user's connections.
#[derive(Default)]
pub struct ResponseBudget {
    unsent_bytes: AtomicUsize,
    /// The number of responses that hold each large chunk, keyed by the chunk's memory address and length.
    large_chunks: Mutex<HashMap<(usize, usize), usize>>,
}

/// Bytes reserved from a `ResponseBudget`, which are returned on drop.
struct Reservation {
    budget: Arc<ResponseBudget>,
    bytes: usize,
    /// The memory address that identifies a large chunk; `None` for small ones.
    address: Option<usize>,
}

impl ResponseBudget {
    /// Charges a response, and each chunk of its body when it is produced. Large chunks are rejected beyond
    /// `max_bytes`. Small ones may take a quarter more, so that a user with stalled watches can still work.
    ///
    /// # Errors
    /// Fails if the budget is exhausted. The body fails in the same way later.
    pub fn meter(self: &Arc<Self>, response: Response, max_bytes: usize) -> io::Result<Response> {
        let overhead = Arc::new(self.charge(RESPONSE_OVERHEAD_BYTES, None, max_bytes)?);
        Ok(response.map(|body| Body::new(MeteredResponseBody { body, overhead, max_bytes })))
    }

    fn charge(self: &Arc<Self>, bytes: usize, address: Option<usize>, max_bytes: usize) -> io::Result<Reservation> {
        let is_new = address.is_none_or(|address| {
            let mut chunks = self.large_chunks();
            let holders = chunks.entry((address, bytes)).or_default();
            *holders += 1;
            *holders == 1
        });
        let before = if is_new { self.unsent_bytes.fetch_add(bytes, Ordering::Relaxed) } else { 0 };
        let charge = Reservation { budget: self.clone(), bytes, address };
        let limit = if address.is_some() { max_bytes } else { max_bytes + max_bytes / 4 };
        if before >= limit {
            metrics::counter!("hactl_api_responses_aborted_total").increment(1);
            return Err(io::Error::other(format!("the user's unsent responses exceed {limit} bytes")));
        }
        Ok(charge)
    }

    fn large_chunks(&self) -> MutexGuard<'_, HashMap<(usize, usize), usize>> {
        self.large_chunks.lock()
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some(key) = self.address.map(|address| (address, self.bytes)) {
            let mut chunks = self.budget.large_chunks();
            if let Some(holders) = chunks.get_mut(&key).filter(|holders| **holders > 1) {
                *holders -= 1;
                return;
            }
            chunks.remove(&key);
        }
        self.budget.unsent_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

struct MeteredResponseBody {
    body: Body,
    overhead: Arc<Reservation>,
    max_bytes: usize,
}

struct MeteredResponseChunk {
    // Dropped before the data, whose address could otherwise be reused while it is still charged.
    _charge: Reservation,
    _overhead: Arc<Reservation>,
    data: Bytes,
}

impl AsRef<[u8]> for MeteredResponseChunk {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl http_body::Body for MeteredResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        Poll::Ready(frame.map(|frame| {
            let data = match frame?.into_data() {
                Ok(data) => data,
                Err(trailers) => return Ok(trailers),
            };
            let address = (data.len() >= LARGE_CHUNK_BYTES).then(|| data.as_ptr().addr());
            let charge = self.overhead.budget.charge(data.len(), address, self.max_bytes).map_err(axum::Error::new)?;
            Ok(Frame::data(Bytes::from_owner(MeteredResponseChunk {
                _charge: charge,
                _overhead: self.overhead.clone(),
                data,
            })))
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    const MAX_UNSENT_BYTES: usize = 48 << 20;

    /// Returns the chunk of a response whose body is dropped, as HTTP/2 holds it for a client that does not read.
    async fn unsent(budget: &Arc<ResponseBudget>, data: Bytes) -> Option<Bytes> {
        let mut body = budget.meter(Response::new(Body::from(data)), MAX_UNSENT_BYTES).ok()?.into_body();
        body.frame().await?.ok()?.into_data().ok()
    }

    #[tokio::test]
    async fn unsent_chunks_are_charged_until_they_are_released() {
        let budget = Arc::new(ResponseBudget::default());
        let memory = Bytes::from(vec![0; 2 << 20]);
        let chunk = |index: usize| memory.slice(index..index + (1 << 20));
        let mut held = Vec::new();
        for _ in 0..1000 {
            held.push(unsent(&budget, chunk(0)).await.expect("a shared chunk is charged once"));
        }
        held.truncate(1);
        while let Some(chunk) = unsent(&budget, chunk(held.len())).await {
            held.push(chunk.slice(..1));
        }
        assert_eq!(held.len(), MAX_UNSENT_BYTES >> 20);
        assert!(unsent(&budget, Bytes::from_static(b"small")).await.is_some());
        held.clear();
        assert_eq!(budget.unsent_bytes.load(Ordering::Relaxed), 0);
        assert!(budget.large_chunks().is_empty());
    }
}
