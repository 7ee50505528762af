//! The bodies that the edge forwards. They are streamed one chunk at a time, and report their progress.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BufMut as _, Bytes};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use parking_lot::Mutex;

use crate::backlog::{Backlog, CountedBody};
use crate::exchange::{Direction, Exchange, Failure};

/// How long the rest of an unwanted upload is discarded. Closing at once would reset the connection, and the client
/// could lose the response. nginx calls this a lingering close.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of polling a body.
pub type Polled = Poll<Option<Result<Frame<Chunk>, Failure>>>;

/// Data that waits for its receiver. hyper advances it as it writes, which is how the exchange sees progress.
pub struct Chunk {
    data: Bytes,
    direction: Direction,
    exchange: Option<Arc<Exchange>>,
}

impl Chunk {
    /// Queues `data` in an exchange, which fails if its memory is not available.
    pub fn new(data: Bytes, direction: Direction, exchange: &Arc<Exchange>) -> Result<Self, Failure> {
        exchange.enqueue(direction, data.len()).inspect_err(|failure| exchange.fail(*failure))?;
        Ok(Self { exchange: (!data.is_empty()).then(|| exchange.clone()), data, direction })
    }
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        self.data.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.data
    }

    fn advance(&mut self, count: usize) {
        let (Some(exchange), 1..) = (&self.exchange, count) else { return };
        self.data.advance(count);
        exchange.dequeue(self.direction, count);
        if self.data.is_empty() {
            self.exchange = None;
        }
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        self.advance(self.data.len());
    }
}

/// The body of a request. Each attempt to send the request has a clone. Trailers are dropped, as nginx does.
#[derive(Clone)]
pub enum RequestBody {
    /// No body.
    Empty,
    /// A body that every attempt can send.
    Buffered(Bytes, Arc<Exchange>),
    /// A stream that only one attempt may read.
    Streamed(Arc<Mutex<Upload>>),
}

/// A request body that is still arriving.
pub struct Upload {
    /// `None` after the end.
    incoming: Option<CountedBody>,
    exchange: Arc<Exchange>,
    remaining_limit: u64,
    /// Whether the client sends the body. It may first wait for `100 Continue`.
    is_sent: bool,
}

impl RequestBody {
    /// Wraps `incoming` without reading it.
    pub fn new(incoming: Incoming, backlog: &Arc<Backlog>, exchange: &Arc<Exchange>, expects_continue: bool) -> Self {
        if incoming.is_end_stream() {
            return Self::Empty;
        }
        let incoming = CountedBody::new(incoming, backlog.clone());
        let exchange = exchange.clone();
        let upload =
            Upload { incoming: Some(incoming), exchange, remaining_limit: u64::MAX, is_sent: !expects_continue };
        Self::Streamed(Arc::new(Mutex::new(upload)))
    }

    /// Limits the body to `bytes`. A body of unknown length fails when it gets there.
    pub fn limit(&self, bytes: u64) -> Result<(), Failure> {
        if let Self::Streamed(upload) = self {
            upload.lock().remaining_limit = bytes;
        }
        if self.size_hint().lower() > bytes { Err(Failure::TooLarge) } else { Ok(()) }
    }

    /// Reads the whole body. The caller must have checked its declared length, which hyper enforces.
    pub async fn buffer(mut self, exchange: &Arc<Exchange>) -> Result<Self, Failure> {
        let length = self.size_hint().lower() as usize;
        exchange.reserve(length)?;
        let mut data = Vec::with_capacity(length);
        while let Some(frame) = self.frame().await {
            // It is copied, because even a tiny chunk keeps a whole read buffer allocated.
            if let Ok(chunk) = frame?.into_data() {
                data.put(chunk);
            }
        }
        // The bytes are counted when they are sent on.
        exchange.record().bytes[Direction::Upload as usize] = 0;
        Ok(Self::Buffered(data.into(), exchange.clone()))
    }
}

impl Upload {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Polled {
        let Some(incoming) = &mut self.incoming else { return Poll::Ready(None) };
        self.is_sent = true;
        ready!(self.exchange.poll_capacity(Direction::Upload, cx));
        let data = match ready!(Pin::new(&mut *incoming).poll_frame(cx)) {
            Some(Ok(frame)) => frame.into_data().ok(),
            Some(Err(_)) => return self.fail(Failure::ClientBody),
            None => None,
        };

        if data.is_none() || incoming.is_end_stream() || incoming.size_hint().exact() == Some(0) {
            self.incoming = None;
            self.exchange.finish_upload();
        }
        let Some(data) = data else { return Poll::Ready(None) };
        match self.remaining_limit.checked_sub(data.len() as u64) {
            Some(rest) => self.remaining_limit = rest,
            None => return self.fail(Failure::TooLarge),
        }
        Poll::Ready(Some(Chunk::new(data, Direction::Upload, &self.exchange).map(Frame::data)))
    }

    fn fail(&self, failure: Failure) -> Polled {
        self.exchange.fail(failure);
        Poll::Ready(Some(Err(failure)))
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        let (Some(mut incoming), true) = (self.incoming.take(), self.is_sent) else { return };
        let exchange = self.exchange.clone();
        let discard = async move {
            while let Some(Ok(_)) = incoming.frame().await {}
            drop(exchange);
        };
        base::task::spawn("edge-linger", tokio::time::timeout(LINGER_TIMEOUT, discard));
    }
}

impl Body for RequestBody {
    type Data = Chunk;
    type Error = Failure;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        match &*self {
            Self::Empty => Poll::Ready(None),
            Self::Streamed(upload) => upload.lock().poll_frame(cx),
            Self::Buffered(data, exchange) => {
                let chunk = Chunk::new(data.clone(), Direction::Upload, exchange);
                *self = Self::Empty;
                Poll::Ready(Some(chunk.map(Frame::data)))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.size_hint().exact() == Some(0)
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Empty => SizeHint::with_exact(0),
            Self::Buffered(data, _) => SizeHint::with_exact(data.len() as u64),
            Self::Streamed(upload) => upload.lock().incoming.as_ref().map_or(SizeHint::with_exact(0), Body::size_hint),
        }
    }
}
