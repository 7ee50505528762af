//! The limits on SPDY input, and the errors that end a connection.

/// Maximum size of a control frame's payload, in bytes.
pub const MAX_CONTROL_BYTES: usize = 16 * 1024;
/// Maximum size of a decompressed header block, in bytes.
pub const MAX_BLOCK_BYTES: usize = 64 * 1024;
/// Maximum number of headers in one SPDY header block.
pub const MAX_HEADERS: usize = 64;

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
    #[error("control frame of {0} bytes exceeds the limit of {max}", max = MAX_CONTROL_BYTES)]
    FrameTooLarge(usize),
    /// A frame is shorter than its type requires.
    #[error("truncated frame")]
    Truncated,
    /// A header block could not be decompressed.
    #[error("failed to decompress headers")]
    Compression,
    /// A header block has too many bytes or entries.
    #[error("headers exceed {max} bytes or {count} entries", max = MAX_BLOCK_BYTES, count = MAX_HEADERS)]
    HeadersTooLarge,
    /// The client opened a stream with an ID that is not valid after the previous one.
    #[error("stream ID {0} is out of order")]
    InvalidStreamId(u32),
}
