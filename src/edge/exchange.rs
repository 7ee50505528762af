//! The progress of one request and its response. An exchange lives until its last byte has been written or dropped.
//!
//! It tells a stalled transfer, in which data waits for its receiver, from a quiet stream, which has nothing to send.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use http::StatusCode;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::task::AbortHandle;
use tokio_util::task::AbortOnDropHandle;

use crate::budget::{Account, Permit, TRANSFER_BYTES};
use crate::counter::{Counter, Record};
use crate::reply::LocalReply;
use crate::table::Rule;

/// How long a transfer may make no progress. All of nginx's timeouts for transfers have this default.
pub const STALL_TIMEOUT_S: u32 = 60;
/// No more is read from a sender while this many bytes wait for the receiver.
const MAX_QUEUED_BYTES: usize = 256;
/// A body with a chunk of this size is charged for full buffers. hyper enlarges its buffer when 8 KiB arrive at once.
const LARGE_CHUNK_BYTES: usize = 8 << 10;

/// The direction of a body.
#[derive(Clone, Copy)]
pub enum Direction {
    /// From the client to the pod.
    Upload,
    /// From the pod to the client.
    Download,
}

/// The state of the sender of a body.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Sender {
    /// Nothing is expected of it yet, or any more.
    #[default]
    Done,
    /// It must keep sending.
    Sending,
    /// It may be quiet for any time, like a WebSocket or a watch.
    Streaming,
}

/// The reason why an exchange was ended early.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.reply().message)]
pub enum Failure {
    /// The client stopped sending its body.
    ClientQuiet,
    /// The client stopped reading.
    ClientStalled,
    /// The client's body is malformed or incomplete.
    ClientBody,
    /// The client's body exceeds the route's limit.
    TooLarge,
    /// The pod stopped sending.
    PodQuiet,
    /// The pod stopped reading.
    PodStalled,
    /// The pod's body is malformed or incomplete.
    PodBody,
    /// The response was not complete within the route's timeout.
    Deadline,
    /// The client or the namespace has its share of the memory.
    Overloaded,
}

impl Failure {
    /// Returns the response for a client that has not got one yet.
    pub fn reply(self) -> LocalReply {
        let (status, message) = match self {
            Self::ClientQuiet => (StatusCode::REQUEST_TIMEOUT, "timed out waiting for the request body"),
            Self::ClientStalled => (StatusCode::REQUEST_TIMEOUT, "timed out waiting for the client to read"),
            Self::ClientBody => (StatusCode::BAD_REQUEST, "the request body is malformed or incomplete"),
            Self::TooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "the request body exceeds the limit"),
            Self::PodQuiet => (StatusCode::GATEWAY_TIMEOUT, "timed out waiting for the pod to respond"),
            Self::PodStalled => (StatusCode::GATEWAY_TIMEOUT, "timed out waiting for the pod to read"),
            Self::PodBody => (StatusCode::BAD_GATEWAY, "the pod's response is malformed or incomplete"),
            Self::Deadline => (StatusCode::GATEWAY_TIMEOUT, "the request exceeded the route's timeout"),
            Self::Overloaded => (StatusCode::SERVICE_UNAVAILABLE, "too many requests are in flight"),
        };
        LocalReply::new(status, message)
    }
}

#[derive(Default)]
struct Flow {
    sender: Sender,
    /// The bytes that wait for the receiver.
    queued: usize,
    idle_s: u32,
    has_buffers: bool,
    /// The task that waits for `queued` to fall.
    waker: Option<Waker>,
}

/// One request and its response.
pub struct Exchange {
    counter: Arc<Counter>,
    state: Mutex<State>,
}

struct State {
    permit: Permit,
    /// The part of the permit that is for the unread body of an HTTP/2 request.
    window_bytes: usize,
    flows: [Flow; 2],
    record: Record,
    failure: Option<Failure>,
    /// The task that waits for a failure.
    waker: Option<Waker>,
    /// The task of the HTTP/2 stream.
    task: Option<AbortHandle>,
    /// The timers of the route's timeouts, for which the sweep is too coarse.
    deadlines: Vec<AbortOnDropHandle<()>>,
}

impl State {
    fn timeout(&self) -> Option<Failure> {
        let [upload, download] = &self.flows;
        let timeouts = self.record.rule.as_ref().map(|rule| rule.route.model.timeouts).unwrap_or_default();
        // One direction may wait for the other.
        let idle_s = upload.idle_s.min(download.idle_s);

        let (idle_s, limit_s, failure) = if download.queued > 0 {
            (download.idle_s, STALL_TIMEOUT_S, Failure::ClientStalled)
        } else if upload.queued > 0 {
            (idle_s, timeouts.send_s.unwrap_or(STALL_TIMEOUT_S), Failure::PodStalled)
        } else if upload.sender == Sender::Sending {
            (idle_s, STALL_TIMEOUT_S, Failure::ClientQuiet)
        } else {
            let limit_s = match download.sender {
                Sender::Done => return None,
                Sender::Sending if timeouts.request_ms.or(timeouts.backend_ms).is_some() => timeouts.read_s?,
                Sender::Sending => timeouts.read_s.unwrap_or(STALL_TIMEOUT_S),
                Sender::Streaming => timeouts.read_s?,
            };
            (idle_s, limit_s, Failure::PodQuiet)
        };
        (idle_s > limit_s).then_some(failure)
    }

    fn reserve_buffers(&mut self, direction: Direction) -> Result<(), Failure> {
        let flow = &mut self.flows[direction as usize];
        flow.has_buffers = flow.has_buffers || self.permit.grow(TRANSFER_BYTES);
        if flow.has_buffers { Ok(()) } else { Err(Failure::Overloaded) }
    }
}

impl Exchange {
    /// Begins an exchange, which `counter` will count. `window_bytes` of the permit are released after the upload.
    pub fn new(permit: Permit, window_bytes: usize, counter: Arc<Counter>) -> Self {
        let state = State {
            permit,
            window_bytes,
            flows: Default::default(),
            record: Record::new(),
            failure: None,
            waker: None,
            task: None,
            deadlines: Vec::new(),
        };
        Self { counter, state: Mutex::new(state) }
    }

    /// Returns what is counted and logged. No other method may be called while it is held.
    pub fn record(&self) -> MappedMutexGuard<'_, Record> {
        MutexGuard::map(self.state.lock(), |state| &mut state.record)
    }

    /// Returns the account of its client.
    pub fn client(&self) -> Arc<Account> {
        self.state.lock().permit.client.clone()
    }

    /// Returns the bytes that it holds of the budget.
    pub fn charge(&self) -> usize {
        self.state.lock().permit.bytes()
    }

    /// Records the matching rule, and charges its namespace.
    pub fn set_rule(&self, rule: &Arc<Rule>) -> Result<(), Failure> {
        let mut state = self.state.lock();
        state.record.rule = Some(rule.clone());
        if state.permit.assign(&rule.route.account) { Ok(()) } else { Err(Failure::Overloaded) }
    }

    /// Records the task of its HTTP/2 stream, unless it has one.
    pub fn set_task(&self, task: AbortHandle) {
        self.state.lock().task.get_or_insert(task);
    }

    /// Fails the exchange unless the pod's response is complete in `timeout_ms`. `None` and 0 set no limit.
    pub fn add_deadline(self: &Arc<Self>, timeout_ms: Option<u64>) {
        let Some(timeout_ms @ 1..) = timeout_ms else { return };
        let exchange = Arc::downgrade(self);
        let expiry = tokio::time::sleep(Duration::from_millis(timeout_ms));
        let timer = base::task::spawn("edge-deadline", async move {
            expiry.await;
            let Some(exchange) = exchange.upgrade() else { return };
            let sender = exchange.state.lock().flows[Direction::Download as usize].sender;
            if sender != Sender::Done {
                exchange.fail(Failure::Deadline);
            }
        });
        self.state.lock().deadlines.push(AbortOnDropHandle::new(timer));
    }

    /// Removes the deadlines, because the connection has become a tunnel.
    pub fn clear_deadlines(&self) {
        self.state.lock().deadlines.clear();
    }

    /// Says what is expected of the sender in one direction from now on.
    pub fn expect(&self, direction: Direction, sender: Sender) {
        let flow = &mut self.state.lock().flows[direction as usize];
        flow.sender = sender;
        flow.idle_s = 0;
    }

    /// Lets an unfinished upload be quiet from now on.
    pub fn allow_quiet_upload(&self) {
        let flow = &mut self.state.lock().flows[Direction::Upload as usize];
        if flow.sender == Sender::Sending {
            flow.sender = Sender::Streaming;
        }
    }

    /// Returns whether the whole request has been sent.
    pub fn is_uploaded(&self) -> bool {
        let flow = &self.state.lock().flows[Direction::Upload as usize];
        flow.sender == Sender::Done && flow.queued == 0
    }

    /// Records that the client has sent its whole body.
    pub fn finish_upload(&self) {
        self.expect(Direction::Upload, Sender::Done);
        let mut state = self.state.lock();
        let bytes = std::mem::take(&mut state.window_bytes);
        state.permit.shrink(bytes);
    }

    /// Charges for further memory.
    pub fn reserve(&self, bytes: usize) -> Result<(), Failure> {
        if self.state.lock().permit.grow(bytes) { Ok(()) } else { Err(Failure::Overloaded) }
    }

    /// Waits until the receiver has taken the previous chunk.
    pub fn poll_capacity(&self, direction: Direction, cx: &Context<'_>) -> Poll<()> {
        let flow = &mut self.state.lock().flows[direction as usize];
        if flow.queued < MAX_QUEUED_BYTES {
            return Poll::Ready(());
        }
        flow.waker = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Records that a chunk of `bytes` waits for the receiver.
    pub fn enqueue(&self, direction: Direction, bytes: usize) -> Result<(), Failure> {
        let mut state = self.state.lock();
        if bytes >= LARGE_CHUNK_BYTES {
            state.reserve_buffers(direction)?;
        }
        state.record.bytes[direction as usize] += bytes as u64;

        let flow = &mut state.flows[direction as usize];
        if flow.queued == 0 && bytes > 0 {
            flow.idle_s = 0;
        }
        flow.queued += bytes;
        Ok(())
    }

    /// Records that the receiver has taken `bytes`.
    pub fn dequeue(&self, direction: Direction, bytes: usize) {
        let flow = &mut self.state.lock().flows[direction as usize];
        flow.queued -= bytes;
        flow.idle_s = 0;
        if flow.queued < MAX_QUEUED_BYTES
            && let Some(waker) = flow.waker.take()
        {
            waker.wake();
        }
    }

    /// Ends the exchange. Only the first failure counts.
    pub fn fail(&self, failure: Failure) {
        let mut state = self.state.lock();
        if state.failure.is_some() {
            return;
        }
        state.failure = Some(failure);
        state.record.error = Some(failure.reply().message.into());
        if matches!(failure, Failure::PodQuiet | Failure::PodStalled | Failure::PodBody | Failure::Deadline) {
            state.record.reason = Some("BackendFailed");
        }

        if let Some(waker) = state.waker.take() {
            waker.wake();
        }
        // Before the response, the handler sends the reason.
        if state.record.has_response()
            && let Some(task) = &state.task
        {
            task.abort();
        }
    }

    /// Returns whether it has been ended.
    pub fn has_failed(&self) -> bool {
        self.state.lock().failure.is_some()
    }

    /// Waits for a failure. Only one task may do so at a time.
    pub fn failed(&self) -> impl Future<Output = Failure> {
        poll_fn(|cx| {
            let mut state = self.state.lock();
            state.waker.get_or_insert_with(|| cx.waker().clone()).clone_from(cx.waker());
            state.failure.map_or(Poll::Pending, Poll::Ready)
        })
    }

    /// Counts one second and the traffic so far, and fails the exchange if it has timed out.
    pub fn sweep(&self) {
        let mut state = self.state.lock();
        for flow in &mut state.flows {
            flow.idle_s += 1;
        }
        self.counter.add(&mut state.record);

        if let Some(failure) = state.timeout() {
            drop(state);
            self.fail(failure);
        }
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.counter.finish(&mut self.state.get_mut().record);
    }
}
