//! The body of a response. It returns its connection to the pool at its end.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Buf as _;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;

use super::pool::Lease;
use crate::body::{Chunk, Polled};
use crate::exchange::{Direction, Exchange, Failure, Sender};

/// The body of a response to a client.
#[derive(Default)]
pub enum ResponseBody {
    /// No body, or no more of it.
    #[default]
    Empty,
    /// A text of the edge itself.
    Local(Chunk),
    /// The body of a pod.
    Streamed {
        /// The data.
        incoming: Incoming,
        /// The connection on which it arrives.
        lease: Lease,
        /// The exchange that it belongs to.
        exchange: Arc<Exchange>,
    },
}

impl ResponseBody {
    /// Wraps a pod's body. One of unknown length is a stream, which may be quiet.
    pub fn new(incoming: Incoming, lease: Lease, exchange: Arc<Exchange>) -> Self {
        let is_empty = incoming.is_end_stream();
        let sender = if incoming.size_hint().exact().is_some() { Sender::Sending } else { Sender::Streaming };
        exchange.expect(Direction::Download, sender);

        let mut body = Self::Streamed { incoming, lease, exchange };
        if is_empty {
            body.finish();
        }
        body
    }

    fn finish(&mut self) {
        let Self::Streamed { lease, exchange, .. } = std::mem::take(self) else { return };
        exchange.expect(Direction::Download, Sender::Done);
        // After an early response, the pod could take the next request for the rest of this one.
        if exchange.is_uploaded() {
            lease.release();
        }
    }
}

impl Body for ResponseBody {
    type Data = Chunk;
    type Error = Failure;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        let Self::Streamed { incoming, exchange, .. } = &mut *self else {
            let Self::Local(chunk) = std::mem::take(&mut *self) else { return Poll::Ready(None) };
            return Poll::Ready(Some(Ok(Frame::data(chunk))));
        };

        ready!(exchange.poll_capacity(Direction::Download, cx));
        let Ok(frame) = ready!(Pin::new(&mut *incoming).poll_frame(cx)).transpose() else {
            exchange.fail(Failure::PodBody);
            return Poll::Ready(Some(Err(Failure::PodBody)));
        };
        let frame = match frame.map(Frame::into_data) {
            Some(Ok(data)) => Some(Frame::data(Chunk::new(data, Direction::Download, exchange)?)),
            Some(Err(other)) => other.into_trailers().ok().map(Frame::trailers),
            None => None,
        };

        if incoming.is_end_stream() || frame.as_ref().is_none_or(Frame::is_trailers) {
            self.finish();
        }
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Empty)
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Empty => SizeHint::with_exact(0),
            Self::Local(chunk) => SizeHint::with_exact(chunk.remaining() as u64),
            Self::Streamed { incoming, .. } => incoming.size_hint(),
        }
    }
}
