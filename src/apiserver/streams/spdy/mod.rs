//! The server side of SPDY/3.1 as `kubectl` uses it: many client-initiated streams on one connection.
//!
//! ```text
//! frame.rs       8-byte frame header and its payload       bytes ↔ frames
//! headers.rs     zlib with the dictionary of SPDY/3         blocks ↔ names and values
//! connection.rs  one reader, one writer, per-stream queue   frames ↔ streams
//! ```
//!
//! Flow control is not implemented. The client library neither sends nor honours WINDOW_UPDATE, so a window would stall
//! any stream after 64 KiB. Instead, a stream that is not read blocks its connection once its bounded queue is full.
//!
//! **Invariant:** no client input makes a connection exceed the named limits; at worst it ends with an error.

mod connection;
mod error;
mod frame;
mod headers;

pub use connection::{SpdyConnectionClosed, SpdyStream, SpdyStreamAcceptor, SpdyStreamEvent, open};
