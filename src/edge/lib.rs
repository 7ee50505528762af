//! The edge proxy: the unprivileged process on each node that serves the [routing model](routing) to the internet.
//! hyper speaks HTTP and rustls TLS. `docs/internals/edge.md` gives the reasons for the design.
//!
//! ```text
//!   dataplane ── Update ─▶ process ─▶ table
//!       ▲                     │ accepts
//!       │                     ▼
//!     Report        worker ─▶ connection ─▶ handler: normalize, match, filters ─▶ upstream ─▶ pod
//!       │              │ sweeps                │
//!   telemetry ◀──── exchange ◀─────────────── body
//! ```
//!
//! It knows nothing of API objects or their annotations; `control::network` translates those.
//!
//! **Invariant:** everything that a client makes the edge hold is charged to that client, and ends when it stalls.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests need no supervision or durability"))]

mod backlog;
mod body;
mod budget;
mod connection;
mod counter;
mod exchange;
mod filters;
mod handler;
mod headers;
pub mod last_choices;
mod passthrough;
mod process;
pub mod protocol;
mod proxy_protocol;
mod reply;
mod sandbox;
mod table;
mod telemetry;
#[cfg(test)]
mod tests;
mod time_slice;
mod tunnel;
mod upstream;
mod visit;
mod watchdog;
mod worker;

pub use process::run;
pub use sandbox::USER_ID;
