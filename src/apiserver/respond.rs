//! Answers: bytes in the client's encoding, compressed where it pays, lists streamed in chunks.

use std::io::Write as _;
use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use control::seal::{self, Sealer};
use flate2::{Compression, write::GzEncoder};
use futures::{StreamExt, stream};
use http::{HeaderMap, HeaderValue, StatusCode, header};
use state::Record;

use crate::limits::until_sent;
use crate::negotiate::{self, Encoding};
use crate::protobuf;
use crate::rows::{Batch, Rows};
use crate::server::Call;
use crate::shape::{ListMeta, Shape};
use crate::stale_reads::close_when_compacted;
use crate::status::{Failure, Result};
use crate::workers::Work;
use crate::yaml;

const JSON: &str = "application/json";
const YAML: &str = "application/yaml";
/// Smaller answers are not worth compressing.
const GZIP_BYTES_MIN: usize = 128 * 1024;

/// Marks a response whose body ends by itself: it holds what it is made of until its client has taken all of it.
#[derive(Clone, Copy, Debug)]
pub struct Finite;

/// What all answers of one request share.
pub struct Answer<'a> {
    pub headers: &'a HeaderMap,
    pub encoding: Encoding,
}

impl Answer<'_> {
    /// One JSON document.
    pub fn json(self, status: StatusCode, json: Vec<u8>) -> Result<Response> {
        match self.encoding {
            Encoding::Json => self.whole(status, JSON, json),
            Encoding::Indented => self.whole(status, JSON, indented(&json)?),
            Encoding::Yaml => self.whole(status, YAML, yaml::from_json(&json).map_err(Failure::internal)?),
            Encoding::Protobuf => {
                self.whole(status, protobuf::MEDIA, protobuf::encode(&json).map_err(Failure::internal)?)
            }
        }
    }

    fn whole(self, status: StatusCode, media: &'static str, bytes: Vec<u8>) -> Result<Response> {
        let gzip = bytes.len() > GZIP_BYTES_MIN && negotiate::takes_gzip(self.headers);
        let body = if gzip { compress(&bytes)? } else { bytes };
        Ok(self.head(status, media, gzip, Body::from(body)))
    }

    /// A list, streamed unless it is small. An object that cannot be encoded after the first chunk aborts the body.
    pub async fn list(self, call: &Call, shape: Shape, meta: &ListMeta, items: Items) -> Result<Response> {
        let media = match self.encoding {
            Encoding::Json | Encoding::Indented => JSON,
            Encoding::Yaml => YAML,
            Encoding::Protobuf => protobuf::MEDIA,
        };
        let mut chunks = Chunks::new(call, self.encoding, shape, meta, items).await?;
        let first = chunks.next().await?;
        if chunks.items.is_over() {
            let cost = if first.len() > GZIP_BYTES_MIN { first.len() } else { 0 };
            return call.work.run(cost, || self.whole(StatusCode::OK, media, first)).await;
        }
        let gzip = negotiate::takes_gzip(self.headers);
        chunks.gzip = gzip.then(|| GzEncoder::new(Vec::new(), Compression::fast()));
        let first = call.work.run(if gzip { first.len() } else { 0 }, || chunks.compress(first)).await?;
        let rest = stream::try_unfold(chunks, |mut chunks| async move {
            while !chunks.items.is_over() {
                let chunk = chunks.next().await.map_err(|failure| {
                    tracing::warn!(error = %failure.message, "failed to encode a list");
                    std::io::Error::other(failure.message)
                })?;
                if !chunk.is_empty() {
                    return Ok(Some((chunk, chunks)));
                }
            }
            Ok::<_, std::io::Error>(None)
        });
        let body = Body::from_stream(stream::iter([Ok(first)]).chain(rest));
        let response = self.head(StatusCode::OK, media, gzip, body);
        Ok(until_sent(response, close_when_compacted(call, meta.revision)))
    }

    fn head(&self, status: StatusCode, media: &'static str, gzip: bool, body: Body) -> Response {
        let mut response = Response::new(body);
        *response.status_mut() = status;
        response.extensions_mut().insert(Finite);
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(media));
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
        if gzip {
            headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
            headers.insert(header::VARY, HeaderValue::from_static("Accept-Encoding"));
        }
        response
    }
}

/// The bytes as gzip.
pub fn compress(bytes: &[u8]) -> Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::with_capacity(bytes.len() / 4), Compression::fast());
    encoder.write_all(bytes).and_then(|()| encoder.finish()).map_err(Failure::internal)
}

/// What a list is made of.
#[derive(Clone)]
pub enum Items {
    /// One page.
    Page(std::vec::IntoIter<Arc<Record>>),
    /// All there is.
    All(Rows),
}

impl Items {
    async fn next_batch(&mut self, work: &Work) -> Batch {
        match self {
            Self::Page(records) => {
                let mut batch = Batch::default();
                while records.next().is_some_and(|record| batch.push(record)) {}
                batch
            }
            Self::All(rows) => rows.next_batch(work).await,
        }
    }

    fn is_over(&self) -> bool {
        match self {
            Self::Page(records) => records.len() == 0,
            Self::All(rows) => rows.is_over(),
        }
    }
}

/// The encoding of a list.
enum Format {
    Json,
    Indented,
    Yaml,
    Protobuf(protobuf::List),
}

/// The bytes of a list, a chunk at a time: a list of any length costs one chunk of memory beside the root.
struct Chunks {
    work: Work,
    sealer: Option<Arc<dyn Sealer>>,
    shape: Shape,
    format: Format,
    /// The bytes before the first item, until they are written.
    head: Vec<u8>,
    items: Items,
    has_items: bool,
    gzip: Option<GzEncoder<Vec<u8>>>,
}

impl Chunks {
    async fn new(call: &Call, encoding: Encoding, shape: Shape, meta: &ListMeta, items: Items) -> Result<Self> {
        let mut head = Vec::new();
        shape.write_head(meta, &mut head);
        if encoding != Encoding::Json {
            shape.write_tail(&mut head);
        }
        // The items are the last field, so the head is the empty list without its end.
        let without = |mut list: Vec<u8>, end: &str| {
            list.truncate(list.len().saturating_sub(end.len()));
            list
        };
        let (format, head) = match encoding {
            Encoding::Json => (Format::Json, head),
            Encoding::Indented => (Format::Indented, without(indented(&head)?, "]\n}")),
            Encoding::Yaml => (Format::Yaml, without(yaml::from_json(&head).map_err(Failure::internal)?, " []\n")),
            Encoding::Protobuf => (Format::Protobuf(protobuf::List::new(head).map_err(Failure::internal)?), Vec::new()),
        };
        let (work, sealer) = (call.work.clone(), call.server.config.settings.sealer.clone());
        let mut chunks = Self { work, sealer, shape, format, head, items, has_items: false, gzip: None };
        if encoding == Encoding::Protobuf {
            chunks.write_protobuf_head().await?;
        }
        Ok(chunks)
    }

    /// The length of all items stands before the first: they are written once to be counted, and again to be sent.
    async fn write_protobuf_head(&mut self) -> Result<()> {
        let (items, mut length) = (self.items.clone(), 0);
        while !self.items.is_over() {
            length += self.next().await?.len();
        }
        self.items = items;
        let Format::Protobuf(list) = &self.format else { return Ok(()) };
        list.write_head(length, &mut self.head).map_err(Failure::internal)
    }

    /// Returns the next chunk. The last one is that after which the items are over.
    async fn next(&mut self) -> Result<Vec<u8>> {
        let work = self.work.clone();
        let batch = self.items.next_batch(&work).await;
        let is_plain = matches!(self.format, Format::Json) && self.gzip.is_none();
        let cost = if is_plain { self.shape.cost(batch.bytes) } else { batch.bytes };
        work.run(cost, || self.encode(&batch).and_then(|chunk| self.compress(chunk))).await
    }

    fn encode(&mut self, batch: &Batch) -> Result<Vec<u8>> {
        let mut out = std::mem::take(&mut self.head);
        if self.shape.copies() {
            out.reserve(batch.bytes + batch.bytes / 8);
        }
        for record in &batch.records {
            let record = seal::open(record, self.sealer.as_deref()).map_err(Failure::internal)?;
            self.write_item(&record, &mut out)?;
            self.has_items = true;
        }
        if self.items.is_over() {
            match (&self.format, self.has_items) {
                (Format::Json, _) => self.shape.write_tail(&mut out),
                (Format::Indented, true) => out.extend_from_slice(b"\n  ]\n}"),
                (Format::Indented, false) => out.extend_from_slice(b"]\n}"),
                (Format::Yaml, true) => out.push(b'\n'),
                (Format::Yaml, false) => out.extend_from_slice(b" []\n"),
                (Format::Protobuf(_), _) => {}
            }
        }
        Ok(out)
    }

    fn write_item(&self, record: &Record, out: &mut Vec<u8>) -> Result<()> {
        if self.has_items && matches!(self.format, Format::Json | Format::Indented) {
            out.push(b',');
        }
        let json = || {
            let mut json = Vec::new();
            self.shape.write_item(record, &mut json);
            json
        };
        match &self.format {
            Format::Json => self.shape.write_item(record, out),
            Format::Indented => {
                for line in indented(&json())?.split(|byte| *byte == b'\n') {
                    out.extend_from_slice(b"\n    ");
                    out.extend_from_slice(line);
                }
            }
            Format::Yaml => {
                let entry = yaml::from_json(&[&b"["[..], &json(), b"]"].concat()).map_err(Failure::internal)?;
                out.push(b'\n');
                out.extend_from_slice(entry.trim_ascii_end());
            }
            Format::Protobuf(list) => list.write_item(&json(), out).map_err(Failure::internal)?,
        }
        Ok(())
    }

    /// Passes a chunk through the gzip stream, if there is one. The result may be empty.
    fn compress(&mut self, chunk: Vec<u8>) -> Result<Vec<u8>> {
        let Some(encoder) = &mut self.gzip else { return Ok(chunk) };
        encoder.write_all(&chunk).map_err(Failure::internal)?;
        if self.items.is_over() {
            encoder.try_finish().map_err(Failure::internal)?;
        }
        Ok(std::mem::take(encoder.get_mut()))
    }
}

fn indented(json: &[u8]) -> Result<Vec<u8>> {
    let value: serde_json::Value = serde_json::from_slice(json).map_err(Failure::internal)?;
    serde_json::to_vec_pretty(&value).map_err(Failure::internal)
}
