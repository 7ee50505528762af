//! The bodies that the Ingress proxy forwards. They are streamed, except for small ones that may have to be repeated.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use http::HeaderMap;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use parking_lot::Mutex;

use crate::traffic::{EndpointCounters, TrafficMetric};

/// The body of a client's request. Each attempt to send the request has a clone.
#[derive(Clone)]
pub enum RequestBody {
    /// The data and the trailers, which every attempt can send.
    Buffered(Bytes, Option<HeaderMap>),
    /// A stream that belongs to the first attempt that reads it.
    Streamed(Arc<Mutex<Option<Incoming>>>),
}

impl RequestBody {
    /// Wraps `body` without reading it.
    pub fn new(body: Incoming) -> Self {
        if body.is_end_stream() {
            return Self::Buffered(Bytes::new(), None);
        }
        Self::Streamed(Arc::new(Mutex::new(Some(body))))
    }

    /// Reads all of `body`. The caller must have checked its declared length, which hyper enforces.
    ///
    /// # Errors
    /// Fails if the client does not send the whole body.
    pub async fn buffer(mut body: Incoming) -> hyper::Result<Self> {
        let mut data = BytesMut::new();
        let mut trailers = None;
        while let Some(frame) = body.frame().await {
            match frame?.into_data() {
                // It is copied, because even a tiny chunk keeps a whole read buffer allocated.
                Ok(chunk) => data.extend_from_slice(&chunk),
                Err(frame) => trailers = frame.into_trailers().ok(),
            }
        }
        Ok(Self::Buffered(data.freeze(), trailers))
    }
}

enum Source {
    Request(RequestBody),
    Stream(Incoming),
}

/// An HTTP body that counts its bytes.
pub struct CountingBody {
    source: Source,
    /// The traffic counters of the pod that receives or sends this body.
    pub counters: Arc<EndpointCounters>,
    metric: TrafficMetric,
}

impl CountingBody {
    /// Wraps a body that a pod receives.
    pub fn request(body: RequestBody, counters: Arc<EndpointCounters>) -> Self {
        Self { source: Source::Request(body), counters, metric: TrafficMetric::ReceivedBytes }
    }

    /// Wraps a body that a pod sends.
    pub fn response(body: Incoming, counters: Arc<EndpointCounters>) -> Self {
        Self { source: Source::Stream(body), counters, metric: TrafficMetric::SentBytes }
    }
}

impl Body for CountingBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let polled = match &mut self.source {
            Source::Stream(body) => Pin::new(body).poll_frame(cx),
            Source::Request(RequestBody::Buffered(data, trailers)) => {
                let data = std::mem::take(data);
                let frame =
                    if data.is_empty() { trailers.take().map(Frame::trailers) } else { Some(Frame::data(data)) };
                Poll::Ready(frame.map(Ok))
            }
            Source::Request(RequestBody::Streamed(shared)) => {
                let Some(body) = shared.lock().take() else { return Poll::Ready(None) };
                self.source = Source::Stream(body);
                return self.poll_frame(cx);
            }
        };

        if let Poll::Ready(Some(Ok(frame))) = &polled {
            self.counters.add(self.metric, frame.data_ref().map_or(0, |data| data.len() as u64));
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        match &self.source {
            Source::Stream(body) => body.is_end_stream(),
            Source::Request(RequestBody::Buffered(data, trailers)) => data.is_empty() && trailers.is_none(),
            Source::Request(RequestBody::Streamed(_)) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.source {
            Source::Stream(body) => body.size_hint(),
            Source::Request(RequestBody::Buffered(data, _)) => SizeHint::with_exact(data.len() as u64),
            Source::Request(RequestBody::Streamed(shared)) => {
                shared.lock().as_ref().map(Body::size_hint).unwrap_or_default()
            }
        }
    }
}
