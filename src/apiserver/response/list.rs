//! Encodes list responses, and streams long ones in chunks.

use std::collections::VecDeque;
use std::io::Write as _;
use std::sync::{Arc, Weak};

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use control::object::quarantine;
use flate2::{Compression, write::GzEncoder};
use futures::{StreamExt, stream};
use http::{StatusCode, header};
use objects::selector::FieldSelector;
use state::Record;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::codec::protobuf;
use crate::codec::yaml;
use crate::context::RequestContext;
use crate::filters::limits::hold_until_sent;
use crate::request::negotiate::{self, ResponseEncoding};
use crate::response::custom_objects::CustomObjectReader;
use crate::response::encode::{JSON, MIN_GZIP_BYTES, ResponseEncoder, YAML, pretty_print};
use crate::response::encodings::{COPY_DISCOUNT, RecordEncoder};
use crate::response::list_cursor::{ListedState, ObjectBatch, ObjectListCursor};
use crate::response::render::{ListResponseMeta, ObjectJsonRenderer};
use crate::response::stale_reads::close_when_compacted;
use crate::response::status::{Result, StatusError};
use crate::workers::WorkerHandle;

/// Maximum size of the items that one protobuf list keeps between measuring and sending them, in bytes.
const MAX_READ_AHEAD_BYTES: usize = 8 << 20;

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
        let cursor = items.cursor_state();
        let mut chunks = ListChunkEncoder::new(call, self.encoding, renderer, meta, items).await?;
        // As in Kubernetes, only a long list is compressed. Its larger chunks need fewer turns on the worker pool.
        let gzip = negotiate::accepts_gzip(self.headers);
        let min_bytes = if gzip { MIN_GZIP_BYTES } else { 0 };
        let first = chunks.next(min_bytes).await?;
        if chunks.is_exhausted() {
            let cost = if gzip && first.len() > MIN_GZIP_BYTES { first.len() } else { 0 };
            return call.work.run(cost, || self.buffered_response(StatusCode::OK, media, first)).await;
        }

        let content_length = chunks.length.filter(|_| !gzip);
        chunks.gzip = gzip.then(|| GzEncoder::new(Vec::new(), Compression::fast()));
        let first = chunks.compress(first).await.map_err(StatusError::internal)?;
        let rest = stream::try_unfold(chunks, move |mut chunks| async move {
            while !chunks.is_exhausted() {
                let chunk = chunks.next(min_bytes).await.map_err(|failure| {
                    tracing::warn!(error = %failure.message, "failed to encode a list");
                    std::io::Error::other(failure.message)
                })?;
                let chunk = chunks.compress(chunk).await?;
                if !chunk.is_empty() {
                    return Ok(Some((chunk, chunks)));
                }
            }
            Ok::<_, std::io::Error>(None)
        });
        let body = Body::from_stream(stream::iter([Ok(first)]).chain(rest));
        let mut response = self.build_response(StatusCode::OK, media, gzip, body);
        if let Some(length) = content_length {
            response.headers_mut().insert(header::CONTENT_LENGTH, length.into());
        }
        Ok(hold_until_sent(response, close_when_compacted(call, meta.revision, cursor)))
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
    ///
    /// # Errors
    /// Fails like [`ObjectListCursor::next_batch`].
    pub async fn next_batch(&mut self, work: &WorkerHandle) -> Result<ObjectBatch> {
        match self {
            Self::Page(records) => {
                let mut batch = ObjectBatch::default();
                while records.next().is_some_and(|record| batch.push(record)) {}
                Ok(batch)
            }
            Self::All(rows) => rows.next_batch(work).await,
        }
    }

    fn cursor_state(&self) -> Weak<ListedState> {
        match self {
            Self::Page(_) => Weak::new(),
            Self::All(rows) => rows.state(),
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

/// Encodes a list one chunk at a time, so that its memory does not grow with its length.
struct ListChunkEncoder {
    work: WorkerHandle,
    encoder: RecordEncoder,
    /// The bytes before the first item, until they are written.
    head: Vec<u8>,
    /// The size of the uncompressed list in bytes, if it is known in advance.
    length: Option<usize>,
    /// The batches of encoded protobuf items that precede `items`. Only the last one can lack a permit.
    read_ahead: VecDeque<(Vec<Bytes>, Option<OwnedSemaphorePermit>)>,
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
        let head = match encoding {
            ResponseEncoding::Json | ResponseEncoding::Protobuf => head,
            ResponseEncoding::PrettyJson => without(pretty_print(&head)?, "]\n}"),
            ResponseEncoding::Yaml => without(yaml::from_json(&head).map_err(StatusError::internal)?, " []\n"),
        };
        let custom = match CustomObjectReader::new(call) {
            Some(reader) => Some((reader, call.list_options(false)?.selectors.selectable_fields)),
            None => None,
        };

        let mut chunks = Self {
            work: call.work.clone(),
            encoder: RecordEncoder::new(call, renderer, encoding),
            head,
            length: None,
            read_ahead: VecDeque::new(),
            items,
            custom,
            has_items: false,
            gzip: None,
        };
        if encoding == ResponseEncoding::Protobuf {
            let length = chunks.measure(&call.server.encodings.read_ahead).await?;
            chunks.head = protobuf::list_head(&chunks.head, length).map_err(StatusError::internal)?;
            chunks.length = Some(chunks.head.len() + length);
        }
        Ok(chunks)
    }

    fn is_exhausted(&self) -> bool {
        self.read_ahead.is_empty() && self.items.is_exhausted()
    }

    /// Returns the total length of the protobuf items, which precedes them. The first items are kept within `budget`.
    /// The others are read again, which encodes only those that the cache does not hold.
    async fn measure(&mut self, budget: &Arc<Semaphore>) -> Result<usize> {
        let mut length = 0;
        let mut rest = None;
        while !self.items.is_exhausted() {
            let items = self.next_protobuf().await?;
            let bytes: usize = items.iter().map(Bytes::len).sum();
            length += bytes;
            if rest.is_some() {
                continue;
            }

            let permit = budget.clone().try_acquire_many_owned(bytes as u32).ok();
            if permit.is_none() || length >= MAX_READ_AHEAD_BYTES {
                rest = Some(self.items.clone());
            }
            self.read_ahead.push_back((items, permit));
        }

        if let Some(rest) = rest {
            self.items = rest;
        }
        Ok(length)
    }

    /// Returns the next uncompressed chunk, which has more than `min_bytes` unless it is the last one.
    async fn next(&mut self, min_bytes: usize) -> Result<Vec<u8>> {
        let mut out = std::mem::take(&mut self.head);
        loop {
            match self.encoder.encoding {
                ResponseEncoding::Protobuf => self.write_protobuf(&mut out).await?,
                _ => self.write_text(&mut out).await?,
            }
            if self.is_exhausted() {
                self.write_tail(&mut out);
                return Ok(out);
            }
            if out.len() > min_bytes {
                return Ok(out);
            }
        }
    }

    /// Returns the next objects in the requested version, and the cost of encoding them.
    async fn next_batch(&mut self) -> Result<(ObjectBatch, usize)> {
        let mut batch = self.items.next_batch(&self.work).await?;
        if let Some((reader, fields)) = &self.custom {
            batch.records = reader.select(std::mem::take(&mut batch.records), fields).await?;
        }
        let cost = batch.records.iter().map(|record| self.encoder.cost(record)).sum();
        Ok((batch, cost))
    }

    async fn next_protobuf(&mut self) -> Result<Vec<Bytes>> {
        let (batch, cost) = self.next_batch().await?;
        self.work.run_batch(cost, || self.encoder.protobuf_items(&batch.records)).await
    }

    async fn write_protobuf(&mut self, out: &mut Vec<u8>) -> Result<()> {
        let items = match self.read_ahead.pop_front() {
            Some((items, _permit)) => items,
            None => self.next_protobuf().await?,
        };
        let bytes: usize = items.iter().map(Bytes::len).sum();
        out.reserve(bytes);
        self.work.run(bytes / COPY_DISCOUNT, || items.iter().for_each(|item| out.extend_from_slice(item))).await;
        Ok(())
    }

    async fn write_text(&mut self, out: &mut Vec<u8>) -> Result<()> {
        let (batch, cost) = self.next_batch().await?;
        out.reserve(batch.bytes + batch.bytes / 8);
        let work = self.work.clone();
        work.run_batch(cost, || batch.records.iter().try_for_each(|record| self.write_text_item(record, out))).await
    }

    fn write_text_item(&mut self, record: &Arc<Record>, out: &mut Vec<u8>) -> Result<()> {
        let encoding = self.encoder.encoding;
        if self.has_items && encoding != ResponseEncoding::Yaml {
            out.push(b',');
        }
        self.has_items = true;
        if encoding == ResponseEncoding::Json {
            return self.encoder.write_json_item(record, out);
        }

        let _scope = quarantine::suspect(record).enter();
        let mut json = Vec::new();
        self.encoder.write_json_item(record, &mut json)?;
        if encoding == ResponseEncoding::Yaml {
            let entry = yaml::from_json(&[&b"["[..], &json, b"]"].concat()).map_err(StatusError::internal)?;
            out.push(b'\n');
            out.extend_from_slice(entry.trim_ascii_end());
        } else {
            for line in pretty_print(&json)?.split(|byte| *byte == b'\n') {
                out.extend_from_slice(b"\n    ");
                out.extend_from_slice(line);
            }
        }
        Ok(())
    }

    fn write_tail(&self, out: &mut Vec<u8>) {
        match (self.encoder.encoding, self.has_items) {
            (ResponseEncoding::Json, _) => self.encoder.renderer.write_tail(out),
            (ResponseEncoding::PrettyJson, true) => out.extend_from_slice(b"\n  ]\n}"),
            (ResponseEncoding::PrettyJson, false) => out.extend_from_slice(b"]\n}"),
            (ResponseEncoding::Yaml, true) => out.push(b'\n'),
            (ResponseEncoding::Yaml, false) => out.extend_from_slice(b" []\n"),
            (ResponseEncoding::Protobuf, _) => {}
        }
    }

    /// Passes a chunk through the gzip stream, if there is one. The result may be empty.
    async fn compress(&mut self, chunk: Vec<u8>) -> std::io::Result<Vec<u8>> {
        let is_last = self.is_exhausted();
        let Some(encoder) = &mut self.gzip else { return Ok(chunk) };
        let compress = || {
            encoder.write_all(&chunk)?;
            if is_last {
                encoder.try_finish()?;
            }
            Ok(std::mem::take(encoder.get_mut()))
        };
        self.work.run(chunk.len(), compress).await
    }
}
