//! The access of a long-running request, with which its handler, its bodies and its upgraded connection end. The
//! `revocation` module decides when that happens.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use axum::body::Body;
use base::task;
use bytes::Bytes;
use futures::future::BoxFuture;
use http_body::{Body as _, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::response::status::{Result, StatusError};

/// How recent the local state is against which access is checked.
#[derive(Default)]
pub struct Freshness {
    /// The start time of the last linearizable read that was made to confirm the state.
    pub attempted: Option<Instant>,
    /// The start time of the last such read that succeeded.
    pub confirmed: Option<Instant>,
}

/// The access of one request, which is checked for as long as a clone exists. The default never ends.
#[derive(Clone, Default)]
pub struct Access(Option<Arc<Monitor>>);

struct Monitor {
    expiry: Option<Instant>,
    ended: CancellationToken,
    _task: AbortOnDropHandle<()>,
}

/// How a body ends when its request's access does.
#[derive(Clone, Copy)]
pub enum Ending {
    /// Without an error, like a watch that times out. The client's next request gets the reason.
    Clean,
    /// With an error, so that the receiver does not take a part for the whole.
    Abort,
}

impl Access {
    /// Returns an access that ends when `revoked` completes, or at `expiry`.
    pub fn until(revoked: BoxFuture<'static, ()>, expiry: Option<Instant>) -> Self {
        let ended = CancellationToken::new();
        let guard = ended.clone().drop_guard();
        let task = task::spawn("access-check", async move {
            // A panic in a check ends the access too.
            let _guard = guard;
            match expiry {
                Some(expiry) => drop(tokio::time::timeout_at(expiry, revoked).await),
                None => revoked.await,
            }
        });
        Self(Some(Arc::new(Monitor { expiry, ended, _task: AbortOnDropHandle::new(task) })))
    }

    /// Returns the time at which the access ends because its token expires.
    pub fn expiry(&self) -> Option<Instant> {
        self.0.as_ref()?.expiry
    }

    /// Runs `task` until the access ends.
    ///
    /// # Errors
    /// 401 if the access ends first.
    pub async fn run<T>(&self, task: impl Future<Output = T> + Unpin) -> Result<T> {
        match &self.0 {
            Some(monitor) => monitor.ended.run_until_cancelled(task).await.ok_or_else(StatusError::unauthorized),
            None => Ok(task.await),
        }
    }

    /// Returns a future that completes when the access ends or at `shutdown`, for an upgraded connection.
    pub fn ended_or(self, shutdown: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move { drop(self.run(std::pin::pin!(shutdown.cancelled())).await) })
    }

    /// Wraps the body of the request or its response, so that it is dropped when the access ends, even if nobody is
    /// reading it.
    pub fn guard(&self, body: Body, ending: Ending) -> Body {
        let Some(monitor) = self.0.clone() else { return body };
        if body.is_end_stream() {
            return body;
        }

        let slot = Arc::new(Mutex::new(Slot { body: Some(body), reader: Waker::noop().clone() }));
        let weak = Arc::downgrade(&slot);
        let task = task::spawn("revocable-body", async move {
            monitor.ended.cancelled().await;
            if let Some(slot) = weak.upgrade() {
                let mut slot = slot.lock();
                slot.body = None;
                slot.reader.wake_by_ref();
            }
        });
        Body::new(RevocableBody { slot, ending, _task: AbortOnDropHandle::new(task) })
    }
}

struct Slot {
    /// `None` once the access has ended.
    body: Option<Body>,
    reader: Waker,
}

struct RevocableBody {
    slot: Arc<Mutex<Slot>>,
    ending: Ending,
    _task: AbortOnDropHandle<()>,
}

impl http_body::Body for RevocableBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let mut slot = self.slot.lock();
        slot.reader.clone_from(cx.waker());
        match (&mut slot.body, self.ending) {
            (Some(body), _) => Pin::new(body).poll_frame(cx),
            (None, Ending::Clean) => Poll::Ready(None),
            (None, Ending::Abort) => Poll::Ready(Some(Err(axum::Error::new("the request's access has ended")))),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.slot.lock().body.as_ref().is_some_and(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.slot.lock().body.as_ref().map(Body::size_hint).unwrap_or_default()
    }
}
