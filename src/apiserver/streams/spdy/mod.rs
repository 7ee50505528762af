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
mod frame;
mod headers;

pub use connection::{SpdyConnectionClosed, SpdyStream, SpdyStreamAcceptor, SpdyStreamEvent, open};

/// The reason why a SPDY connection was aborted.
#[derive(Debug, thiserror::Error)]
pub enum SpdyError {
    /// Reading from or writing to the connection failed.
    #[error("connection failed: {0}")]
    Io(#[from] std::io::Error),
    /// A control frame has a SPDY version other than 3.
    #[error("unsupported SPDY version {0}, expected 3")]
    UnsupportedVersion(u16),
    /// A control frame has this length in bytes, which exceeds the limit.
    #[error("control frame of {0} bytes exceeds the limit of {max}", max = frame::MAX_CONTROL_BYTES)]
    FrameTooLarge(usize),
    /// A frame is shorter than its type requires.
    #[error("truncated frame")]
    Truncated,
    /// A header block could not be decompressed.
    #[error("failed to decompress headers")]
    Compression,
    /// A header block has too many bytes or entries.
    #[error("headers exceed {max} bytes or {count} entries", max = headers::MAX_BLOCK_BYTES, count = headers::MAX_HEADERS)]
    HeadersTooLarge,
    /// The client opened a stream with an ID that is not valid after the previous one.
    #[error("stream ID {0} is out of order")]
    InvalidStreamId(u32),
}
