//! SPDY header blocks: length-prefixed names and values, compressed in one zlib stream per direction.
//!
//! The client's zlib stream uses the SPDY/3 dictionary, which is preloaded into the inflater's window. The server's
//! header blocks are always empty, so it sends them uncompressed.

use std::sync::LazyLock;

use flate2::{Decompress, FlushDecompress, Status};

use super::error::{MAX_BLOCK_BYTES, MAX_HEADERS, SpdyError};

/// The length-prefixed words at the start of the SPDY/3 zlib dictionary. An underscore stands for a space.
const DICTIONARY_WORDS: &str = "options head post put delete trace accept accept-charset accept-encoding accept-language \
    accept-ranges age allow authorization cache-control connection content-base content-encoding content-language \
    content-length content-location content-md5 content-range content-type date etag expect expires from host if-match \
    if-modified-since if-none-match if-range if-unmodified-since last-modified location max-forwards pragma \
    proxy-authenticate proxy-authorization range referer retry-after server te trailer transfer-encoding upgrade \
    user-agent vary via warning www-authenticate method get status 200_OK version HTTP/1.1 url public set-cookie \
    keep-alive origin";
/// The rest of the SPDY/3 zlib dictionary, after the length-prefixed words.
const DICTIONARY_TAIL: &str = "100101201202205206300302303304305306307402405406407408409410411412413414415416417502504505\
    203 Non-Authoritative Information204 No Content301 Moved Permanently400 Bad Request401 Unauthorized403 Forbidden\
    404 Not Found500 Internal Server Error501 Not Implemented503 Service UnavailableJan Feb Mar Apr May Jun Jul Aug \
    Sept Oct Nov Dec 00:00:00 Mon, Tue, Wed, Thu, Fri, Sat, Sun, GMTchunked,text/html,image/png,image/jpg,image/gif,\
    application/xml,application/xhtml+xml,text/plain,text/javascript,publicprivatemax-age=gzip,deflate,sdch\
    charset=utf-8charset=iso-8859-1,utf-,*,enq=0.";
/// The Adler-32 checksum by which a zlib stream refers to the SPDY/3 dictionary.
const DICTIONARY_ID: u32 = 0xe3c6_a7c2;

static DICTIONARY: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut bytes = Vec::with_capacity(1423);
    for word in DICTIONARY_WORDS.split_whitespace() {
        bytes.extend_from_slice(&(word.len() as u32).to_be_bytes());
        bytes.extend(word.bytes().map(|byte| if byte == b'_' { b' ' } else { byte }));
    }
    bytes.extend_from_slice(DICTIONARY_TAIL.as_bytes());
    bytes
});

/// The headers of a SPDY stream, with lower-case names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SpdyHeaders(Vec<(String, String)>);

impl SpdyHeaders {
    /// Parses a decompressed header block.
    ///
    /// # Errors
    /// Fails if the block is truncated or has too many headers.
    pub fn parse(mut block: &[u8]) -> Result<Self, SpdyError> {
        let count = length(&mut block)?;
        if count > MAX_HEADERS {
            return Err(SpdyError::HeadersTooLarge);
        }
        let mut headers = Vec::with_capacity(count);
        for _ in 0..count {
            let name = text(&mut block)?.to_ascii_lowercase();
            headers.push((name, text(&mut block)?));
        }
        Ok(Self(headers))
    }

    /// Returns the value of a header, or an empty string if it is absent.
    pub fn get(&self, name: &str) -> &str {
        self.0.iter().find(|(known, _)| known == name).map_or("", |(_, value)| value)
    }
}

fn length(block: &mut &[u8]) -> Result<usize, SpdyError> {
    let (four, rest) = block.split_first_chunk().ok_or(SpdyError::Truncated)?;
    *block = rest;
    Ok(u32::from_be_bytes(*four) as usize)
}

fn text(block: &mut &[u8]) -> Result<String, SpdyError> {
    let length = length(block)?;
    let (text, rest) = block.split_at_checked(length).ok_or(SpdyError::Truncated)?;
    *block = rest;
    Ok(String::from_utf8_lossy(text).into_owned())
}

/// Decompresses the header blocks that the client sends on a SPDY connection.
pub struct SpdyHeaderInflater {
    zlib: Decompress,
    started: bool,
}

impl Default for SpdyHeaderInflater {
    fn default() -> Self {
        Self { zlib: Decompress::new(false), started: false }
    }
}

impl SpdyHeaderInflater {
    /// Decompresses the next header block.
    ///
    /// # Errors
    /// Fails if the block does not continue the zlib stream or is too large. The inflater is unusable afterwards.
    pub fn inflate(&mut self, mut block: &[u8]) -> Result<Vec<u8>, SpdyError> {
        if !self.started {
            block = self.read_zlib_header(block)?;
            self.started = true;
        }
        let mut out = Vec::new();
        self.decompress(block, &mut out)?;
        Ok(out)
    }

    /// Consumes the zlib stream header, and loads the dictionary if the header refers to it.
    fn read_zlib_header<'a>(&mut self, block: &'a [u8]) -> Result<&'a [u8], SpdyError> {
        let (head, rest) = block.split_first_chunk::<2>().ok_or(SpdyError::Compression)?;
        if head[0] & 0x0f != 8 || u16::from_be_bytes(*head) % 31 != 0 {
            return Err(SpdyError::Compression);
        }
        if head[1] & 0x20 == 0 {
            return Ok(rest);
        }
        let (id, rest) = rest.split_first_chunk().ok_or(SpdyError::Compression)?;
        if u32::from_be_bytes(*id) != DICTIONARY_ID {
            return Err(SpdyError::Compression);
        }
        // Inflating the dictionary as a stored block puts it into the window.
        let mut unread = Vec::with_capacity(DICTIONARY.len());
        self.decompress(&stored_block(&DICTIONARY), &mut unread)?;
        Ok(rest)
    }

    fn decompress(&mut self, mut block: &[u8], out: &mut Vec<u8>) -> Result<(), SpdyError> {
        let mut part = [0; 4096];
        loop {
            let consumed = self.zlib.total_in();
            let produced = self.zlib.total_out();
            let status = self.zlib.decompress(block, &mut part, FlushDecompress::Sync);
            let consumed = (self.zlib.total_in() - consumed) as usize;
            let produced = (self.zlib.total_out() - produced) as usize;
            if matches!(status, Err(_) | Ok(Status::StreamEnd)) {
                return Err(SpdyError::Compression);
            }
            out.extend_from_slice(&part[..produced]);
            block = &block[consumed..];
            if out.len() > MAX_BLOCK_BYTES {
                return Err(SpdyError::HeadersTooLarge);
            }
            if produced < part.len() {
                return if block.is_empty() { Ok(()) } else { Err(SpdyError::Compression) };
            }
        }
    }
}

/// Wraps at most 65,535 bytes in an uncompressed (stored) deflate block.
fn stored_block(bytes: &[u8]) -> Vec<u8> {
    let length = bytes.len() as u16;
    let mut block = vec![0];
    block.extend_from_slice(&length.to_le_bytes());
    block.extend_from_slice(&(!length).to_le_bytes());
    block.extend_from_slice(bytes);
    block
}

/// Encodes the empty header blocks that the server sends in SYN_REPLY frames.
#[derive(Default)]
pub struct HeaderEncoder {
    started: bool,
}

impl HeaderEncoder {
    /// Returns the next empty header block. The first one includes the zlib stream header.
    pub fn block(&mut self) -> Vec<u8> {
        let mut block = if std::mem::replace(&mut self.started, true) { Vec::new() } else { vec![0x78, 0x01] };
        block.extend(stored_block(&0u32.to_be_bytes()));
        // An empty stored block is a sync flush, so that the client's inflater does not wait for more input.
        block.extend(stored_block(&[]));
        block
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// `streamtype: error, port: 80, requestid: 0` as zlib compresses it with the dictionary.
    const FIRST_BLOCK: &str = "78f9e3c6a7c202253a703a2b294a4dcc851625aca9a0808614cb45a024cc64610024398b209198094adc8c06\
        00000000ffff";
    /// `streamtype: data, port: 80, requestid: 0` as the second block of the same zlib stream.
    pub const SECOND_BLOCK: &[u8] =
        &[0xc2, 0xaa, 0x15, 0x54, 0x0a, 0x25, 0x12, 0xd2, 0x09, 0x00, 0x00, 0x00, 0xff, 0xff];

    /// Returns the compressed header block that opens an `error` stream.
    pub fn error_block() -> Vec<u8> {
        let digits: Vec<u8> =
            FIRST_BLOCK.bytes().filter_map(|byte| (byte as char).to_digit(16)).map(|d| d as u8).collect();
        digits.chunks(2).map(|pair| pair[0] << 4 | pair[1]).collect()
    }

    fn adler32(bytes: &[u8]) -> u32 {
        let (a, b) = bytes.iter().fold((1u32, 0u32), |(a, b), byte| {
            let a = (a + u32::from(*byte)) % 65_521;
            (a, (b + a) % 65_521)
        });
        b << 16 | a
    }

    #[test]
    fn dictionary_matches_its_checksum() {
        assert_eq!((DICTIONARY.len(), adler32(&DICTIONARY)), (1423, DICTIONARY_ID));
    }

    #[test]
    fn recorded_blocks_are_decoded() {
        let mut inflater = SpdyHeaderInflater::default();
        let headers = SpdyHeaders::parse(&inflater.inflate(&error_block()).expect("inflated")).expect("headers");
        let want = [("streamtype", "error"), ("port", "80"), ("requestid", "0")];
        assert_eq!(headers.0, want.map(|(name, value)| (name.to_owned(), value.to_owned())));
        assert_eq!(headers.get("nothing"), "");
        let headers = SpdyHeaders::parse(&inflater.inflate(SECOND_BLOCK).expect("inflated")).expect("headers");
        assert_eq!(headers.get("streamtype"), "data");
    }

    #[test]
    fn empty_blocks_round_trip() {
        let mut empty = HeaderEncoder::default();
        let mut inflater = SpdyHeaderInflater::default();
        for _ in 0..3 {
            let block = inflater.inflate(&empty.block()).expect("inflated");
            assert_eq!(SpdyHeaders::parse(&block).expect("headers"), SpdyHeaders::default());
        }
    }

    #[test]
    fn hostile_blocks_are_errors() {
        let mut foreign = error_block();
        foreign[2] ^= 1;
        // A wrong dictionary ID, data that is not zlib, a truncated header, and an empty block.
        for block in [&foreign[..], &[0x79; 8], &[0x78], &[]] {
            assert!(SpdyHeaderInflater::default().inflate(block).is_err(), "{block:?}");
        }
        // 64 KiB of zeros in a few bytes.
        let mut bomb = flate2::Compress::new(flate2::Compression::best(), true);
        let mut small = Vec::with_capacity(1 << 16);
        bomb.compress_vec(&vec![0; MAX_BLOCK_BYTES + 5000], &mut small, flate2::FlushCompress::Sync)
            .expect("compressed");
        assert!(
            matches!(SpdyHeaderInflater::default().inflate(&small), Err(SpdyError::HeadersTooLarge)),
            "{} bytes",
            small.len()
        );
        for block in [
            &[0xff, 0xff, 0xff, 0xff][..],
            &[0, 0, 0, 1, 0xff, 0xff, 0xff, 0xff, b'a'],
            &[0, 0, 0, 1, 0, 0, 0, 1, b'a', 0, 0, 0, 2, b'b'],
            &[0, 0, 0],
        ] {
            assert!(SpdyHeaders::parse(block).is_err(), "{block:?}");
        }
    }
}
