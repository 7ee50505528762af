//! Encodes list responses, and streams long ones in chunks.

use std::io::Write as _;
use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use control::object::encryption::SecretEncryptor;
use flate2::{Compression, write::GzEncoder};
use futures::{StreamExt, stream};
use http::StatusCode;
use objects::selector::FieldSelector;
use state::Record;

use crate::codec::{protobuf, yaml};
use crate::context::RequestContext;
use crate::filters::limits::hold_until_sent;
use crate::request::negotiate::{self, ResponseEncoding};
use crate::response::custom_objects::CustomObjectReader;
use crate::response::encode::{JSON, MIN_GZIP_BYTES, ResponseEncoder, YAML, pretty_print};
use crate::response::list_cursor::{ObjectBatch, ObjectListCursor};
use crate::response::render::{ListResponseMeta, ObjectJsonRenderer};
use crate::response::stale_reads::close_when_compacted;
use crate::response::status::{Result, StatusError};
use crate::workers::WorkerHandle;

impl ResponseEncoder<'_> {
    /// Builds the response for a list, which is streamed unless it is small.
    ///
    /// # Errors
    /// 500 if the first chunk cannot be encoded. A later failure aborts the body.
    pub async fn list(
        self,
        call: &RequestContext,
        renderer: ObjectJsonRenderer,
        meta: &ListResponseMeta,
        items: ItemSource,
    ) -> Result<Response> {
        let media = match self.encoding {
            ResponseEncoding::Json | ResponseEncoding::PrettyJson => JSON,
            ResponseEncoding::Yaml => YAML,
            ResponseEncoding::Protobuf => protobuf::MEDIA_TYPE,
        };
        let mut chunks = ListChunkEncoder::new(call, self.encoding, renderer, meta, items).await?;
        let first = chunks.next().await?;
        if chunks.items.is_exhausted() {
            let cost = if first.len() > MIN_GZIP_BYTES { first.len() } else { 0 };
            return call.work.run(cost, || self.buffered_response(StatusCode::OK, media, first)).await;
        }
        let gzip = negotiate::accepts_gzip(self.headers);
        chunks.gzip = gzip.then(|| GzEncoder::new(Vec::new(), Compression::fast()));
        let first = call.work.run(if gzip { first.len() } else { 0 }, || chunks.compress(first)).await?;
        let rest = stream::try_unfold(chunks, |mut chunks| async move {
            while !chunks.items.is_exhausted() {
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
        let response = self.build_response(StatusCode::OK, media, gzip, body);
        Ok(hold_until_sent(response, close_when_compacted(call, meta.revision)))
    }
}

/// The source of the objects in a list response.
#[derive(Clone)]
pub enum ItemSource {
    /// The objects of one page of a paginated list.
    Page(std::vec::IntoIter<Arc<Record>>),
    /// All matching objects, read from the state in batches.
    All(ObjectListCursor),
}

impl ItemSource {
    /// Returns the next objects. The batch is empty only at the end.
    pub async fn next_batch(&mut self, work: &WorkerHandle) -> ObjectBatch {
        match self {
            Self::Page(records) => {
                let mut batch = ObjectBatch::default();
                while records.next().is_some_and(|record| batch.push(record)) {}
                batch
            }
            Self::All(rows) => rows.next_batch(work).await,
        }
    }

    /// Returns whether all objects have been returned.
    pub fn is_exhausted(&self) -> bool {
        match self {
            Self::Page(records) => records.len() == 0,
            Self::All(rows) => rows.is_exhausted(),
        }
    }
}

/// The encoding of a list.
enum ListResponseEncoding {
    Json,
    PrettyJson,
    Yaml,
    Protobuf(protobuf::ProtobufListEncoder),
}

/// Encodes a list one chunk at a time, so that a list of any length needs only one chunk of memory besides the state.
struct ListChunkEncoder {
    work: WorkerHandle,
    encryptor: Option<Arc<dyn SecretEncryptor>>,
    renderer: ObjectJsonRenderer,
    encoding: ResponseEncoding,
    format: ListResponseEncoding,
    /// The bytes before the first item, until they are written.
    head: Vec<u8>,
    items: ItemSource,
    /// For a custom resource, its reader and the selector on its selectable fields.
    custom: Option<(CustomObjectReader, FieldSelector)>,
    has_items: bool,
    gzip: Option<GzEncoder<Vec<u8>>>,
}

impl ListChunkEncoder {
    async fn new(
        call: &RequestContext,
        encoding: ResponseEncoding,
        renderer: ObjectJsonRenderer,
        meta: &ListResponseMeta,
        items: ItemSource,
    ) -> Result<Self> {
        let mut head = Vec::new();
        renderer.write_head(meta, &mut head);
        if encoding != ResponseEncoding::Json {
            renderer.write_tail(&mut head);
        }
        // The items are the last field, so the head is the empty list without its end.
        let without = |mut list: Vec<u8>, end: &str| {
            list.truncate(list.len().saturating_sub(end.len()));
            list
        };
        let (format, head) = match encoding {
            ResponseEncoding::Json => (ListResponseEncoding::Json, head),
            ResponseEncoding::PrettyJson => (ListResponseEncoding::PrettyJson, without(pretty_print(&head)?, "]\n}")),
            ResponseEncoding::Yaml => {
                (ListResponseEncoding::Yaml, without(yaml::from_json(&head).map_err(StatusError::internal)?, " []\n"))
            }
            ResponseEncoding::Protobuf => (
                ListResponseEncoding::Protobuf(
                    protobuf::ProtobufListEncoder::new(head).map_err(StatusError::internal)?,
                ),
                Vec::new(),
            ),
        };
        let work = call.work.clone();
        let encryptor = call.server.config.settings.encryptor.clone();
        let custom = match CustomObjectReader::new(call) {
            Some(reader) => Some((reader, call.list_options(false)?.selectors.selectable_fields)),
            None => None,
        };
        let mut chunks =
            Self { work, encryptor, renderer, encoding, format, head, items, custom, has_items: false, gzip: None };
        if encoding == ResponseEncoding::Protobuf {
            chunks.write_protobuf_head().await?;
        }
        Ok(chunks)
    }

    /// Writes the protobuf header, which contains the total length of the items. The items are therefore encoded twice:
    /// once to measure them and once to send them.
    async fn write_protobuf_head(&mut self) -> Result<()> {
        let items = self.items.clone();
        let mut length = 0;
        while !self.items.is_exhausted() {
            length += self.next().await?.len();
        }
        self.items = items;
        let ListResponseEncoding::Protobuf(list) = &self.format else { return Ok(()) };
        list.write_head(length, &mut self.head).map_err(StatusError::internal)
    }

    /// Returns the next encoded chunk. It is the last one if `items` is exhausted afterwards.
    async fn next(&mut self) -> Result<Vec<u8>> {
        let work = self.work.clone();
        let mut batch = self.items.next_batch(&work).await;
        if let Some((reader, fields)) = &self.custom {
            batch.records = reader.select(std::mem::take(&mut batch.records), fields).await?;
        }
        let is_plain = matches!(self.format, ListResponseEncoding::Json) && self.gzip.is_none();
        let cost = if is_plain { self.renderer.cost(batch.bytes) } else { batch.bytes };
        work.run(cost, || self.encode(&batch).and_then(|chunk| self.compress(chunk))).await
    }

    fn encode(&mut self, batch: &ObjectBatch) -> Result<Vec<u8>> {
        let mut out = std::mem::take(&mut self.head);
        if self.renderer.is_verbatim() {
            out.reserve(batch.bytes + batch.bytes / 8);
        }
        for record in &batch.records {
            let write = |record: &Record| self.write_item(record, &mut out);
            self.renderer.with_record(record, self.encoding, self.encryptor.as_deref(), write)??;
            self.has_items = true;
        }
        if self.items.is_exhausted() {
            match (&self.format, self.has_items) {
                (ListResponseEncoding::Json, _) => self.renderer.write_tail(&mut out),
                (ListResponseEncoding::PrettyJson, true) => out.extend_from_slice(b"\n  ]\n}"),
                (ListResponseEncoding::PrettyJson, false) => out.extend_from_slice(b"]\n}"),
                (ListResponseEncoding::Yaml, true) => out.push(b'\n'),
                (ListResponseEncoding::Yaml, false) => out.extend_from_slice(b" []\n"),
                (ListResponseEncoding::Protobuf(_), _) => {}
            }
        }
        Ok(out)
    }

    fn write_item(&self, record: &Record, out: &mut Vec<u8>) -> Result<()> {
        if self.has_items && matches!(self.format, ListResponseEncoding::Json | ListResponseEncoding::PrettyJson) {
            out.push(b',');
        }
        let json = || {
            let mut json = Vec::new();
            self.renderer.write_item(record, &mut json);
            json
        };
        match &self.format {
            ListResponseEncoding::Json => self.renderer.write_item(record, out),
            ListResponseEncoding::PrettyJson => {
                for line in pretty_print(&json())?.split(|byte| *byte == b'\n') {
                    out.extend_from_slice(b"\n    ");
                    out.extend_from_slice(line);
                }
            }
            ListResponseEncoding::Yaml => {
                let entry = yaml::from_json(&[&b"["[..], &json(), b"]"].concat()).map_err(StatusError::internal)?;
                out.push(b'\n');
                out.extend_from_slice(entry.trim_ascii_end());
            }
            ListResponseEncoding::Protobuf(list) => list.write_item(&json(), out).map_err(StatusError::internal)?,
        }
        Ok(())
    }

    /// Passes a chunk through the gzip stream, if there is one. The result may be empty.
    fn compress(&mut self, chunk: Vec<u8>) -> Result<Vec<u8>> {
        let Some(encoder) = &mut self.gzip else { return Ok(chunk) };
        encoder.write_all(&chunk).map_err(StatusError::internal)?;
        if self.items.is_exhausted() {
            encoder.try_finish().map_err(StatusError::internal)?;
        }
        Ok(std::mem::take(encoder.get_mut()))
    }
}
