//! Ends idle connections and stalled requests, with one sweep a second instead of timers for each request.

use std::cmp::Reverse;
use std::sync::{Arc, Weak};
use std::task::{Context, Waker};

use parking_lot::Mutex;
use tokio::task::AbortHandle;

use crate::backlog::Backlog;
use crate::budget::Permit;
use crate::exchange::{Exchange, Failure};

/// A connection is closed after this long without a request. It includes the time for the next request's headers.
const IDLE_TIMEOUT_S: u32 = 75;
/// The same before the first request.
const FIRST_REQUEST_TIMEOUT_S: u32 = 30;
/// How long a connection without requests has to close in an orderly way.
const CLOSE_TIMEOUT_S: u32 = 10;
/// How long a connection must have been idle before it is closed early, to drain or to free memory.
const MIN_IDLE_S: u32 = 2;
/// A connection is closed when its client has cancelled this many requests more than it may (CVE-2023-44487).
const MAX_CANCELLED: u32 = 1000;
const CANCELLED_PER_SECOND: u32 = 100;

/// What the task of a connection must do.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Order {
    /// Continue.
    #[default]
    Serve,
    /// Close after the current requests.
    Finish,
    /// Close now.
    Close,
}

/// The requests and the idle time of one connection.
pub struct Activity {
    /// The connection's memory.
    pub permit: Permit,
    /// Its unread HTTP/2 frames.
    pub backlog: Arc<Backlog>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    exchanges: Vec<Weak<Exchange>>,
    idle_s: u32,
    draining_s: u32,
    cancelled: u32,
    order: Order,
    waker: Option<Waker>,
}

impl State {
    fn give(&mut self, order: Order) {
        if order > self.order {
            self.order = order;
            self.idle_s = 0;
            if let Some(waker) = &self.waker {
                waker.wake_by_ref();
            }
        }
    }
}

impl Activity {
    /// Watches a new request. Returns whether it is the connection's first.
    pub fn add(&self, exchange: &Arc<Exchange>) -> bool {
        let mut state = self.state.lock();
        let is_first = state.exchanges.is_empty();
        state.exchanges.retain(|exchange| exchange.strong_count() > 0);
        state.exchanges.push(Arc::downgrade(exchange));
        state.idle_s = 0;
        is_first
    }

    /// Records the task of the newest request. hyper spawns one for each HTTP/2 stream, right after calling the handler.
    pub fn add_task(&self, task: AbortHandle) {
        let newest = self.state.lock().exchanges.last().and_then(Weak::upgrade);
        if let Some(exchange) = newest {
            exchange.set_task(task);
        }
    }

    /// Adds to the [`Backlog`], and closes the connection if the memory is not available.
    pub fn count_frames(&self, frames: usize, bytes: usize) {
        if !self.backlog.add(frames, bytes) {
            self.state.lock().give(Order::Close);
        }
    }

    /// Counts a request that the client gave up before its response.
    pub fn count_cancellation(&self) {
        let mut state = self.state.lock();
        state.cancelled += 1;
        if state.cancelled > MAX_CANCELLED {
            state.give(Order::Close);
        }
    }

    /// Returns whether the client has recently cancelled a request.
    pub fn has_cancelled(&self) -> bool {
        self.state.lock().cancelled > 0
    }

    /// Returns the current order. The connection's task, which must always be the same, is woken for the next one.
    pub fn order(&self, cx: &Context<'_>) -> Order {
        let mut state = self.state.lock();
        state.waker.get_or_insert_with(|| cx.waker().clone());
        state.order
    }

    fn exchanges(&self) -> Vec<Arc<Exchange>> {
        self.state.lock().exchanges.iter().filter_map(Weak::upgrade).collect()
    }

    fn sweep(&self, is_draining: bool) {
        self.backlog.sweep();
        let exchanges = self.exchanges();
        // Only closing the connection frees a response that HTTP/1.1 has begun or that HTTP/2 has buffered.
        let is_stuck = !exchanges.is_empty() && exchanges.iter().all(|exchange| exchange.has_failed());
        for exchange in &exchanges {
            exchange.sweep();
        }

        let mut state = self.state.lock();
        state.idle_s = if exchanges.is_empty() { state.idle_s + 1 } else { 0 };
        state.draining_s += u32::from(is_draining);
        state.cancelled = state.cancelled.saturating_sub(CANCELLED_PER_SECOND);
        let timeout_s = if state.exchanges.is_empty() { FIRST_REQUEST_TIMEOUT_S } else { IDLE_TIMEOUT_S };
        if is_stuck || (state.order == Order::Finish && state.idle_s > CLOSE_TIMEOUT_S) {
            state.give(Order::Close);
        } else if state.idle_s > timeout_s || state.draining_s >= MIN_IDLE_S {
            state.give(Order::Finish);
        }
    }
}

/// The connections of one worker.
#[derive(Default)]
pub struct Watchdog(Mutex<Vec<Weak<Activity>>>);

enum Victim {
    Request(Arc<Exchange>),
    Connection(Arc<Activity>),
}

impl Watchdog {
    /// Watches a new connection for as long as the result is held.
    pub fn watch(&self, permit: Permit) -> Arc<Activity> {
        let backlog = Arc::new(Backlog::new(permit.sibling()));
        let activity = Arc::new(Activity { permit, backlog, state: Mutex::default() });
        self.0.lock().push(Arc::downgrade(&activity));
        activity
    }

    fn connections(&self) -> Vec<Arc<Activity>> {
        let mut connections = self.0.lock();
        connections.retain(|connection| connection.strong_count() > 0);
        connections.iter().filter_map(Weak::upgrade).collect()
    }

    /// Counts one second for every connection and request.
    pub fn sweep(&self, is_draining: bool) {
        for connection in self.connections() {
            connection.sweep(is_draining);
        }
    }

    /// Frees about `bytes`: from the heaviest clients, and then from idle connections. A light client's request stays.
    pub fn shed(&self, mut bytes: usize) {
        if bytes == 0 {
            return;
        }

        let mut victims = Vec::new();
        for connection in self.connections() {
            for exchange in connection.exchanges() {
                if let excess @ 1.. = exchange.client().excess() {
                    victims.push((excess, Victim::Request(exchange)));
                }
            }
            if connection.state.lock().idle_s >= MIN_IDLE_S {
                victims.push((connection.permit.client.excess(), Victim::Connection(connection)));
            }
        }

        victims.sort_by_key(|(excess, _)| Reverse(*excess));
        for (_, victim) in victims {
            let freed = match victim {
                Victim::Request(exchange) => {
                    exchange.fail(Failure::Overloaded);
                    exchange.charge()
                }
                Victim::Connection(connection) => {
                    connection.state.lock().give(Order::Close);
                    connection.permit.bytes()
                }
            };
            let Some(rest @ 1..) = bytes.checked_sub(freed) else { return };
            bytes = rest;
        }
    }
}
