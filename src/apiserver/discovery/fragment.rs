//! Assembles OpenAPI documents from compressed fragments.
//!
//! With hundreds of CustomResourceDefinitions, a document has tens of megabytes. So each definition's part is
//! compressed once, on its own, and a response is the concatenation of such parts: DEFLATE blocks that end on a byte
//! boundary and refer to no earlier data form one valid stream. For a client without gzip, the parts are decompressed
//! while they are sent.
//!
//! **Invariant:** no whole document is ever held in memory uncompressed.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Read, Write};
use std::sync::{Arc, OnceLock};

use axum::body::Body;
use bytes::Bytes;
use flate2::bufread::DeflateDecoder;
use flate2::write::DeflateEncoder;
use flate2::{Compression, Crc};
use serde_json::{Value, json};

use super::swagger;
use crate::config::{KUBERNETES_MAJOR, KUBERNETES_MINOR};

/// The header of a gzip stream without a name or a time (RFC 1952).
const GZIP_HEADER: &[u8] = &[0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];
/// An empty DEFLATE block that is marked as the last one.
const FINAL_BLOCK: &[u8] = &[0x03, 0x00];
/// Maximum size of one decompressed piece of a response, in bytes.
const MAX_PIECE_BYTES: u64 = 64 << 10;

/// The OpenAPI version and encoding of a document.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum OpenApiFormat {
    /// OpenAPI v3 in JSON.
    V3,
    /// OpenAPI v2 in JSON.
    V2Json,
    /// OpenAPI v2 in gnostic's protobuf messages.
    V2Protobuf,
}

/// Compressed bytes that can be placed anywhere in a DEFLATE stream.
#[derive(Clone)]
struct DeflatedChunk {
    deflated: Bytes,
    /// The checksum and length of the uncompressed bytes.
    crc: Arc<Crc>,
}

impl DeflatedChunk {
    fn new(plain: &[u8]) -> io::Result<Self> {
        let mut encoder = DeflateEncoder::new(Vec::new(), Compression::new(3));
        let mut crc = Crc::new();
        crc.update(plain);
        encoder.write_all(plain)?;
        // The first flush may only drain output that is pending. The second is certain to end the block.
        encoder.flush()?;
        encoder.flush()?;
        Ok(Self { deflated: Bytes::copy_from_slice(encoder.get_ref()), crc: Arc::new(crc) })
    }

    /// Decompresses the chunk piece by piece.
    fn pieces(self) -> impl Iterator<Item = io::Result<Bytes>> + Send {
        let mut decoder = DeflateDecoder::new(io::Cursor::new(self.deflated).chain(FINAL_BLOCK));
        std::iter::from_fn(move || {
            let mut piece = Vec::new();
            match Read::take(&mut decoder, MAX_PIECE_BYTES).read_to_end(&mut piece) {
                Ok(0) => None,
                result => Some(result.map(|_| piece.into())),
            }
        })
    }
}

/// Some paths and schemas of an OpenAPI document, in one format.
#[derive(Clone)]
pub struct OpenApiFragment {
    paths: DeflatedChunk,
    schemas: DeflatedChunk,
}

impl OpenApiFragment {
    /// Encodes and compresses two JSON objects: the paths and the schemas by name. They must be in the OpenAPI version
    /// of `format` already.
    ///
    /// # Errors
    /// Fails if the compressor fails.
    pub fn new(format: OpenApiFormat, paths: &Value, schemas: &Value) -> io::Result<Self> {
        let members = |object: &Value| {
            let text = object.to_string();
            text.strip_prefix('{').and_then(|rest| rest.strip_suffix('}')).unwrap_or_default().as_bytes().to_vec()
        };
        let (paths, schemas) = match format {
            OpenApiFormat::V2Protobuf => (swagger::encode_paths(paths), swagger::encode_definitions(schemas)),
            OpenApiFormat::V3 | OpenApiFormat::V2Json => (members(paths), members(schemas)),
        };
        Ok(Self { paths: DeflatedChunk::new(&paths)?, schemas: DeflatedChunk::new(&schemas)? })
    }
}

/// The constant text of a document around its paths and schemas.
struct OpenApiFrame {
    head: DeflatedChunk,
    separator: DeflatedChunk,
    middle: DeflatedChunk,
    tail: DeflatedChunk,
}

impl OpenApiFrame {
    fn get(format: OpenApiFormat) -> io::Result<&'static Self> {
        static FRAMES: [OnceLock<OpenApiFrame>; 3] = [const { OnceLock::new() }; 3];
        let cached = &FRAMES[format as usize];
        if let Some(frame) = cached.get() {
            return Ok(frame);
        }
        let info = json!({"title": "Kubernetes", "version": format!("v{KUBERNETES_MAJOR}.{KUBERNETES_MINOR}.0")});
        let head = |version: &str| format!(r#"{{{version},"info":{info},"paths":{{"#).into_bytes();
        let (head, separator, middle, tail) = match format {
            OpenApiFormat::V3 => (head(r#""openapi":"3.0.0""#), ",", r#"},"components":{"schemas":{"#, "}}}"),
            OpenApiFormat::V2Json => (head(r#""swagger":"2.0""#), ",", r#"},"definitions":{"#, "}}"),
            // A protobuf decoder merges repeated occurrences of a message field.
            OpenApiFormat::V2Protobuf => (swagger::encode_head(&info), "", "", ""),
        };
        let [separator, middle, tail] = [separator, middle, tail].map(|text| DeflatedChunk::new(text.as_bytes()));
        let frame = Self { head: DeflatedChunk::new(&head)?, separator: separator?, middle: middle?, tail: tail? };
        Ok(cached.get_or_init(|| frame))
    }
}

/// A complete OpenAPI document, as a sequence of shared compressed chunks.
pub struct OpenApiDocument(Vec<DeflatedChunk>);

impl OpenApiDocument {
    /// Joins fragments of one format.
    ///
    /// # Errors
    /// Fails if the compressor fails.
    pub fn new(format: OpenApiFormat, fragments: &[OpenApiFragment]) -> io::Result<Self> {
        let frame = OpenApiFrame::get(format)?;
        let join = |part: fn(&OpenApiFragment) -> &DeflatedChunk| {
            let present = fragments.iter().map(part).filter(|chunk| chunk.crc.amount() > 0);
            present.flat_map(|chunk| [frame.separator.clone(), chunk.clone()]).skip(1).collect::<Vec<_>>()
        };
        let mut chunks = vec![frame.head.clone()];
        chunks.extend(join(|fragment| &fragment.paths));
        chunks.push(frame.middle.clone());
        chunks.extend(join(|fragment| &fragment.schemas));
        chunks.push(frame.tail.clone());
        chunks.retain(|chunk| chunk.crc.amount() > 0);
        Ok(Self(chunks))
    }

    /// Returns a hash of the content, which is the same on all masters of one version.
    pub fn content_hash(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.0.iter().for_each(|chunk| (chunk.crc.sum(), chunk.crc.amount()).hash(&mut hasher));
        hasher.finish()
    }

    /// Returns the document as a response body in gzip.
    pub fn into_gzip(self) -> Body {
        let mut crc = Crc::new();
        self.0.iter().for_each(|chunk| crc.combine(&chunk.crc));
        let trailer = [FINAL_BLOCK, &crc.sum().to_le_bytes()[..], &crc.amount().to_le_bytes()[..]].concat();
        let chunks = self.0.into_iter().map(|chunk| chunk.deflated);
        let all = [Bytes::from_static(GZIP_HEADER)].into_iter().chain(chunks).chain([Bytes::from(trailer)]);
        Body::from_stream(futures::stream::iter(all.map(Ok::<_, io::Error>)))
    }

    /// Returns the document as an uncompressed response body.
    pub fn into_plain(self) -> Body {
        Body::from_stream(futures::stream::iter(self.0.into_iter().flat_map(DeflatedChunk::pieces)))
    }
}
