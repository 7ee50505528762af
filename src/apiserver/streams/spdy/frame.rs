//! Parses and writes SPDY frame headers and control frames. The payload of data frames is streamed by the connection.
//!
//! ```text
//! control   1 | version 15 | type 16 | flags 8 | length 24 | …
//! data      0 | stream 31            | flags 8 | length 24 | …
//! ```

use super::error::SpdyError;
use super::headers::{SpdyHeaderInflater, SpdyHeaders};

/// The size of a SPDY frame header, in bytes.
pub const FRAME_HEADER_BYTES: usize = 8;

const VERSION: u16 = 3;
const SYN_STREAM: u16 = 1;
const SYN_REPLY: u16 = 2;
const RST_STREAM: u16 = 3;
const PING: u16 = 6;
const HEADERS: u16 = 8;
const FIN: u8 = 1;
const CONTROL: u32 = 1 << 31;

/// The `RST_STREAM` status code for a stream that the server did not accept.
pub const REFUSED_STREAM: u32 = 3;

/// The fixed-size header of a SPDY frame.
#[derive(Debug, PartialEq, Eq)]
pub enum SpdyFrameHeader {
    /// A data frame with `length` payload bytes. `fin` marks the sender's last frame on the stream.
    Data { stream: u32, fin: bool, length: usize },
    /// A control frame of type `kind` with `length` payload bytes.
    Control { kind: u16, flags: u8, length: usize },
}

/// A parsed SPDY control frame.
#[derive(Debug, PartialEq, Eq)]
pub enum SpdyControlFrame {
    /// SYN_STREAM: the client opens a stream.
    SynStream { stream: u32, fin: bool, headers: SpdyHeaders },
    /// RST_STREAM: the client aborts a stream.
    Reset { stream: u32 },
    /// PING: a ping from the client (odd ID), or its reply to a server ping (even ID).
    Ping { id: u32 },
    /// A frame that needs no action, such as SETTINGS, WINDOW_UPDATE or GOAWAY.
    Other,
}

/// Parses the header of a SPDY frame.
///
/// # Errors
/// Fails for a control frame of another SPDY version.
pub fn parse_header(bytes: [u8; FRAME_HEADER_BYTES]) -> Result<SpdyFrameHeader, SpdyError> {
    let [first, second] = [&bytes[..4], &bytes[4..]].map(|four| read_u32(four).unwrap_or_default());
    let flags = (second >> 24) as u8;
    let length = (second & 0x00ff_ffff) as usize;
    if first & CONTROL == 0 {
        return Ok(SpdyFrameHeader::Data { stream: first, fin: flags & FIN != 0, length });
    }
    match ((first >> 16) & 0x7fff) as u16 {
        VERSION => Ok(SpdyFrameHeader::Control { kind: first as u16, flags, length }),
        other => Err(SpdyError::UnsupportedVersion(other)),
    }
}

/// Parses the payload of a control frame.
///
/// # Errors
/// Fails if the payload is too short for its type, or if its header block is invalid.
pub fn parse_control(
    kind: u16,
    flags: u8,
    payload: &[u8],
    inflater: &mut SpdyHeaderInflater,
) -> Result<SpdyControlFrame, SpdyError> {
    Ok(match kind {
        SYN_STREAM => {
            let stream = read_u32(payload)? & !CONTROL;
            let block = payload.get(10..).ok_or(SpdyError::Truncated)?;
            SpdyControlFrame::SynStream {
                stream,
                fin: flags & FIN != 0,
                headers: SpdyHeaders::parse(&inflater.inflate(block)?)?,
            }
        }
        RST_STREAM => SpdyControlFrame::Reset { stream: read_u32(payload)? & !CONTROL },
        PING => SpdyControlFrame::Ping { id: read_u32(payload)? },
        HEADERS | SYN_REPLY => {
            // These headers are ignored, but must be inflated because all header blocks share one zlib stream.
            inflater.inflate(payload.get(4..).ok_or(SpdyError::Truncated)?)?;
            SpdyControlFrame::Other
        }
        _ => SpdyControlFrame::Other,
    })
}

/// Encodes the header of a data frame. `length` must be below 2^24.
pub fn data_header(stream: u32, fin: bool, length: usize) -> [u8; FRAME_HEADER_BYTES] {
    let mut head = [0; FRAME_HEADER_BYTES];
    head[..4].copy_from_slice(&(stream & !CONTROL).to_be_bytes());
    head[4..].copy_from_slice(&(length as u32 & 0x00ff_ffff).to_be_bytes());
    head[4] = if fin { FIN } else { 0 };
    head
}

/// Encodes a SYN_REPLY frame, which accepts a stream. `block` is the compressed header block.
pub fn reply(stream: u32, block: &[u8]) -> Vec<u8> {
    encode_control(SYN_REPLY, &[&stream.to_be_bytes(), block])
}

/// Encodes a RST_STREAM frame, which aborts a stream with a status code.
pub fn reset(stream: u32, status: u32) -> Vec<u8> {
    encode_control(RST_STREAM, &[&stream.to_be_bytes(), &status.to_be_bytes()])
}

/// Encodes a PING frame.
pub fn ping(id: u32) -> Vec<u8> {
    encode_control(PING, &[&id.to_be_bytes()])
}

fn encode_control(kind: u16, parts: &[&[u8]]) -> Vec<u8> {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    let first = CONTROL | u32::from(VERSION) << 16 | u32::from(kind);
    let mut bytes = Vec::with_capacity(FRAME_HEADER_BYTES + length);
    bytes.extend_from_slice(&first.to_be_bytes());
    bytes.extend_from_slice(&(length as u32).to_be_bytes());
    parts.iter().for_each(|part| bytes.extend_from_slice(part));
    bytes
}

/// Reads a big-endian `u32` from the first four bytes.
fn read_u32(bytes: &[u8]) -> Result<u32, SpdyError> {
    bytes.first_chunk().map(|four| u32::from_be_bytes(*four)).ok_or(SpdyError::Truncated)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::headers::tests::{SECOND_BLOCK, error_block};
    use super::*;

    #[test]
    fn frame_headers_are_parsed() {
        for (bytes, want) in [
            ([0x80, 3, 0, 1, 1, 0, 0, 42], SpdyFrameHeader::Control { kind: 1, flags: 1, length: 42 }),
            ([0, 0, 0, 5, 0, 0, 1, 0], SpdyFrameHeader::Data { stream: 5, fin: false, length: 256 }),
            (
                [0x7f, 0xff, 0xff, 0xff, 1, 0xff, 0xff, 0xff],
                SpdyFrameHeader::Data { stream: 0x7fff_ffff, fin: true, length: 0x00ff_ffff },
            ),
        ] {
            assert_eq!(parse_header(bytes).expect("a head"), want);
        }
        assert!(matches!(parse_header([0x80, 2, 0, 1, 0, 0, 0, 0]), Err(SpdyError::UnsupportedVersion(2))));
    }

    #[test]
    fn frames_are_encoded_as_specified() {
        assert_eq!(data_header(7, true, 3), [0, 0, 0, 7, 1, 0, 0, 3]);
        assert_eq!(ping(9), [0x80, 3, 0, 6, 0, 0, 0, 4, 0, 0, 0, 9]);
        assert_eq!(reset(1, REFUSED_STREAM), [0x80, 3, 0, 3, 0, 0, 0, 8, 0, 0, 0, 1, 0, 0, 0, 3]);
        assert_eq!(reply(1, &[5]), [0x80, 3, 0, 2, 0, 0, 0, 5, 0, 0, 0, 1, 5]);
    }

    #[test]
    fn header_blocks_share_one_zlib_stream() {
        let mut inflater = SpdyHeaderInflater::default();
        let frame = |stream: u32, block: &[u8]| [&stream.to_be_bytes()[..], &[0; 6], block].concat();
        let mut open =
            |stream, flags, block: &[u8]| match parse_control(SYN_STREAM, flags, &frame(stream, block), &mut inflater)
                .expect("a frame")
            {
                SpdyControlFrame::SynStream { stream, fin, headers } => (stream, fin, headers),
                other => panic!("{other:?}"),
            };
        let (stream, fin, headers) = open(1, 0, &error_block());
        assert_eq!((stream, fin, headers.get("streamtype"), headers.get("port")), (1, false, "error", "80"));
        let (stream, fin, headers) = open(3, FIN, SECOND_BLOCK);
        assert_eq!((stream, fin, headers.get("streamtype"), headers.get("requestid")), (3, true, "data", "0"));
    }

    #[test]
    fn hostile_frames_are_errors() {
        let mut inflater = SpdyHeaderInflater::default();
        for (kind, payload) in [
            (SYN_STREAM, &[0u8; 9][..]),
            (SYN_STREAM, &[0; 10]),
            (SYN_STREAM, &[0; 200]),
            (SYN_STREAM, &[0xff; 200]),
            (RST_STREAM, &[0; 3]),
            (PING, &[]),
            (HEADERS, &[0; 3]),
            (HEADERS, &[0xff; 20]),
        ] {
            let got = parse_control(kind, 0, payload, &mut inflater);
            assert!(got.is_err(), "{kind} {payload:?}: {got:?}");
        }
        assert_eq!(parse_control(99, 0, &[], &mut inflater).expect("passed over"), SpdyControlFrame::Other);
    }

    proptest! {
        #[test]
        fn no_bytes_panic(kind in 0u16..12, flags: u8, payload: Vec<u8>, first: [u8; 8]) {
            let _ = parse_header(first);
            let mut inflater = SpdyHeaderInflater::default();
            let _ = parse_control(kind, flags, &payload, &mut inflater);
            // Also try the random bytes after a valid header block.
            let mut block = error_block();
            block.extend_from_slice(&payload);
            let _ = parse_control(SYN_STREAM, flags, &[&[0; 10][..], &block].concat(), &mut inflater);
        }
    }
}
