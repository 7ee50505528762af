//! The client-facing protocols for streams to pods, spoken on a connection after it was upgraded with HTTP 101.
//!
//! ```text
//!              WebSocket *channel.k8s.io ──────▶ remote::over_websocket ─┐
//! exec, attach ┤                                                        ├─▶ one PodStream
//!              SPDY/3.1 v4.channel.k8s.io ─────▶ remote::over_spdy ──────┘
//!              WebSocket v4.channel.k8s.io ────▶ forward::over_websocket ┐
//! portforward ─┤ SPDY/3.1 inside a WebSocket ──▶ forward::over_spdy ─────┼─▶ a PodStream per connection
//!              SPDY/3.1 ───────────────────────▶ forward::over_spdy ─────┘
//! watch, log ── WebSocket ─▶ messages::send        proxy ── the backend's own protocol
//! ```
//!
//! Finding the pod and container is up to `verbs`.
//!
//! **Invariant:** when either side closes, the other side is closed too, and only bounded queues lie between them.

pub mod forward;
mod io;
pub mod messages;
pub(crate) mod pod_stream;
pub mod remote;
pub(crate) mod spdy;
mod upgrade;
mod websocket;

pub use io::{pod_stream_io, tunnel};
pub use upgrade::{PORT_FORWARD, PendingProtocolUpgrade, REMOTE_COMMAND, UpgradedConnection, take_on_upgrade};
