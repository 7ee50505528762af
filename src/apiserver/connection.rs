//! The HTTP extensions through which a request and the listener that owns its connection communicate.

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// A request extension that links a request to its client connection, so that the listener can track and close the
/// connection even after an upgrade.
#[derive(Clone, Default)]
pub struct ClientConnectionHandle {
    /// Cancelled to make the listener send GOAWAY, because the client should move to another master.
    pub goaway: CancellationToken,
    /// Cancelled by the listener to end the watches, because this master cannot serve.
    pub shed: CancellationToken,
    /// Tracks the upgraded sessions that still run on the connection.
    pub tasks: TaskTracker,
    /// Cancelled to end the upgraded sessions and close the connection.
    pub close: CancellationToken,
}

/// A response extension that marks a body of finite length, unlike a watch. Such a body holds its data in memory until
/// the client has read all of it.
#[derive(Clone, Copy, Debug)]
pub struct FiniteResponse;
