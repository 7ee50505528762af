//! Encodes stored records for gets, lists and watches, and shares the costly results between all of them.
//!
//! ```text
//! record ─┬─ JSON of the object or its metadata: a copy ──┬─▶ a response, or an item of a list
//!         ├─ protobuf body: cached ───────────────────────┤
//!         └─ Table cells of a pod: cached, without ages ──┴─▶ a watch event: cached
//! ```
//!
//! A list caches metadata only when it reads it again, because that costs more than encoding it.
//!
//! **Invariant:** nothing of a Secret is cached, and nothing cached is served for a quarantined object.

use std::sync::Arc;

use bytes::Bytes;
use control::object::{quarantine, record, resource_of};
use objects::kinds::PodCells;
use state::resource::{PODS, SECRETS};
use state::{Record, Revision};
use tokio::sync::Semaphore;

use crate::codec::protobuf::{self, Memo, MetadataEncoder, framing};
use crate::context::{ApiServer, RequestContext};
use crate::request::negotiate::{ResponseEncoding, ResponseRepresentation};
use crate::response::cache::{Cache, Doorkeeper, Key, Retention};
use crate::response::render::{IncludeObjectPolicy, ObjectJsonRenderer};
use crate::response::status::{Result, StatusError};
use crate::workers::record_bytes;

/// Minimum size of a watch event whose buffer all watches share. A smaller one is cheaper to copy.
pub const MIN_SHARED_EVENT_BYTES: usize = 16 << 10;
/// Copying an object is taken to be this many times cheaper than parsing it.
pub const COPY_DISCOUNT: usize = 16;
/// Reading an object without building a tree is taken to be this many times cheaper than parsing it.
const SCAN_DISCOUNT: usize = 2;

/// The cached encodings of one API server. Each part has its own budget, so that lists cannot displace watch events.
pub struct Encodings {
    protobuf: Cache<Form, Bytes>,
    listed_metadata: Doorkeeper,
    pod_cells: Cache<(), Arc<PodCells>>,
    events: Cache<EventForm, Bytes>,
    /// The bytes of items that all protobuf lists together may keep between measuring and sending them.
    pub read_ahead: Arc<Semaphore>,
}

impl Encodings {
    /// Creates empty caches that take at most `max_bytes` together.
    pub fn new(max_bytes: usize) -> Self {
        protobuf::load_schema();
        Self {
            protobuf: Cache::new(Retention::Objects, max_bytes / 2),
            listed_metadata: Doorkeeper::default(),
            pod_cells: Cache::new(Retention::Objects, max_bytes / 8),
            events: Cache::new(Retention::Changes, max_bytes / 8),
            read_ahead: Arc::new(Semaphore::new(max_bytes / 4)),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Form {
    representation: ResponseRepresentation,
    /// The requested group and version, unless they are those of the record.
    served_version: Option<(&'static str, &'static str)>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct EventForm {
    event_type: &'static str,
    encoding: ResponseEncoding,
    object: Form,
    /// For a Table, what its row includes, and the Unix time in seconds from which its ages are computed.
    row: Option<(IncludeObjectPolicy, i64)>,
}

/// A watch event about an object.
pub struct ObjectEvent<'a> {
    /// `ADDED`, `MODIFIED` or `DELETED`.
    pub event_type: &'static str,
    /// The object. For `DELETED`, this is its last version that matched the selectors.
    pub record: &'a Arc<Record>,
    /// The revision of the change, which is sent as the object's resourceVersion.
    pub revision: Revision,
    /// Whether a Table includes its column definitions.
    pub has_columns: bool,
}

/// Encodes the records of one request in the negotiated form. Its methods fail with 500 if a record cannot be
/// decrypted or encoded.
pub struct RecordEncoder {
    /// Renders the JSON from which every encoding is derived.
    pub renderer: ObjectJsonRenderer,
    /// The negotiated serialization format.
    pub encoding: ResponseEncoding,
    server: Arc<ApiServer>,
}

impl RecordEncoder {
    /// Creates the encoder for a request.
    pub fn new(call: &RequestContext, renderer: ObjectJsonRenderer, encoding: ResponseEncoding) -> Self {
        Self { renderer, encoding, server: call.server.clone() }
    }

    /// Returns the cost of encoding a record now, as bytes of input for the worker pool.
    pub fn cost(&self, record: &Arc<Record>) -> usize {
        let encodings = &self.server.encodings;
        let discount = match self.encoding {
            _ if !self.is_cacheable(record) => 1,
            ResponseEncoding::PrettyJson | ResponseEncoding::Yaml => 1,
            ResponseEncoding::Protobuf if encodings.protobuf.contains((record.created, self.form()), record) => {
                COPY_DISCOUNT
            }
            _ if self.renderer.converts() => 1,
            ResponseEncoding::Protobuf => SCAN_DISCOUNT,
            ResponseEncoding::Json if !self.is_table() => COPY_DISCOUNT,
            ResponseEncoding::Json if !self.is_pod_table() => 1,
            ResponseEncoding::Json if encodings.pod_cells.contains((record.created, ()), record) => COPY_DISCOUNT,
            ResponseEncoding::Json => SCAN_DISCOUNT,
        };
        record_bytes(record) / discount
    }

    /// Like [`Self::cost`], for the event of a change.
    pub fn event_cost(&self, event: &ObjectEvent<'_>) -> usize {
        let bytes = record_bytes(event.record);
        match self.event_key(event) {
            Some(key) if self.server.encodings.events.contains(key, event.record) => bytes / COPY_DISCOUNT,
            Some(_) if event.revision != event.record.revision => bytes,
            _ => self.cost(event.record),
        }
    }

    /// Returns the protobuf body of an object, with `revision` as its resourceVersion.
    pub fn protobuf(&self, record: &Arc<Record>, revision: Revision) -> Result<Bytes> {
        self.protobuf_with(record, revision, &mut Memo::default())
    }

    /// Returns consecutive items of a protobuf list, in any number of parts.
    pub fn protobuf_items(&self, records: &[Arc<Record>]) -> Result<Vec<Bytes>> {
        let is_metadata = matches!(self.renderer.representation, ResponseRepresentation::Metadata(_));
        if is_metadata
            && !self.renderer.converts()
            && !self.server.encodings.listed_metadata.admit(records)
            && let Some(parts) = self.metadata_items(records)
        {
            return Ok(parts);
        }
        let mut memo = Memo::for_list();
        let encode = |record: &Arc<Record>| {
            let body = self.protobuf_with(record, record.revision, &mut memo)?;
            framing::list_item(body).ok_or_else(|| StatusError::internal("a protobuf body has no envelope"))
        };
        records.iter().map(encode).collect()
    }

    /// Returns `None` for an unreadable record, which the general encoder replaces by a placeholder or reports.
    fn metadata_items(&self, records: &[Arc<Record>]) -> Option<Vec<Bytes>> {
        let mut encoder = MetadataEncoder::new().ok()?;
        for record in records {
            self.with_record(record, |served| encoder.push(served)).ok()?.ok()?;
        }
        Some(encoder.finish())
    }

    fn protobuf_with(&self, record: &Arc<Record>, revision: Revision, memo: &mut Memo) -> Result<Bytes> {
        let mut transcode = |served: &Record| -> Result<Bytes> {
            let mut json = Vec::with_capacity(record_bytes(served) + 128);
            self.renderer.write_object(served, revision, None, false, &mut json);
            // The copy has no spare capacity, which the cache would not count.
            Ok(Bytes::copy_from_slice(&protobuf::encode_with(&json, memo).map_err(StatusError::internal)?))
        };
        let mut encode = || self.with_record(record, &mut transcode)?;
        if revision != record.revision || !self.is_cacheable(record) {
            return encode();
        }
        self.server.encodings.protobuf.get((record.created, self.form()), record, encode)
    }

    /// Appends the JSON of a single object, with `revision` as its resourceVersion. If `columns` is set, a Table
    /// includes its column definitions.
    pub fn write_json(&self, record: &Arc<Record>, revision: Revision, columns: bool, out: &mut Vec<u8>) -> Result<()> {
        let cells = self.pod_cells(record);
        self.with_record(record, |served| self.renderer.write_object(served, revision, cells.as_deref(), columns, out))
    }

    /// Appends the JSON of one item of a list, or of one row of a Table.
    pub fn write_json_item(&self, record: &Arc<Record>, out: &mut Vec<u8>) -> Result<()> {
        let cells = self.pod_cells(record);
        self.with_record(record, |served| self.renderer.write_item(served, cells.as_deref(), out))
    }

    /// Returns the event of a change, which is encoded once for all watches, or `None` if each watch must call
    /// [`Self::write_event`].
    pub fn shared_event(&self, event: &ObjectEvent<'_>) -> Result<Option<Bytes>> {
        let Some(key) = self.event_key(event) else { return Ok(None) };
        let encode = || -> Result<Bytes> {
            let mut out = Vec::new();
            self.write_event(event, &mut out)?;
            Ok(out.into_boxed_slice().into())
        };
        self.server.encodings.events.get(key, event.record, encode).map(Some)
    }

    /// Appends a watch event about an object, or nothing if it fails.
    pub fn write_event(&self, event: &ObjectEvent<'_>, out: &mut Vec<u8>) -> Result<()> {
        if self.encoding == ResponseEncoding::Protobuf {
            framing::write_frame(event.event_type, &self.protobuf(event.record, event.revision)?, out);
            return Ok(());
        }
        write_line(event.event_type, out, |out| self.write_json(event.record, event.revision, event.has_columns, out))
    }

    /// Appends a BOOKMARK event. `initial_end` marks the end of the initial events.
    pub fn write_bookmark(&self, revision: Revision, initial_end: bool, out: &mut Vec<u8>) -> Result<()> {
        let mut json = Vec::new();
        self.renderer.write_bookmark(revision, initial_end, &mut json);
        self.write_unstored("BOOKMARK", &json, out)
    }

    /// Appends an ERROR event, after which the watch must end.
    pub fn write_error(&self, status: &StatusError, out: &mut Vec<u8>) {
        if let Err(failure) = self.write_unstored("ERROR", status.to_status().to_string().as_bytes(), out) {
            tracing::warn!(error = %failure.message, status = %status.message, "failed to encode the error of a watch");
        }
    }

    fn write_unstored(&self, event_type: &str, json: &[u8], out: &mut Vec<u8>) -> Result<()> {
        if self.encoding == ResponseEncoding::Protobuf {
            framing::write_frame(event_type, &protobuf::encode(json).map_err(StatusError::internal)?, out);
            return Ok(());
        }
        write_line(event_type, out, |out| {
            out.extend_from_slice(json);
            Ok(())
        })
    }

    /// Returns the cells of a pod in a Table. For an unreadable pod, the renderer shows a placeholder instead.
    fn pod_cells(&self, record: &Arc<Record>) -> Option<Arc<PodCells>> {
        if !self.is_pod_table() || !self.is_cacheable(record) {
            return None;
        }
        let parse = || record::parse_public_body(record).map(Arc::new).ok_or(());
        self.server.encodings.pod_cells.get((record.created, ()), record, parse).ok()
    }

    fn event_key(&self, event: &ObjectEvent<'_>) -> Option<Key<EventForm>> {
        let is_copied = self.encoding == ResponseEncoding::Json && !self.renderer.converts() && !self.is_table();
        let is_cheap = is_copied && record_bytes(event.record) < MIN_SHARED_EVENT_BYTES;
        // The columns of a custom resource can change while its records stay.
        let is_own_table = self.is_table() && (event.has_columns || self.renderer.kind.is_custom());
        if is_cheap || is_own_table || !self.is_cacheable(event.record) {
            return None;
        }

        let row = self.is_table().then(|| (self.renderer.include, self.renderer.now.as_second()));
        let form = EventForm { event_type: event.event_type, encoding: self.encoding, object: self.form(), row };
        Some((event.revision, form))
    }

    fn form(&self) -> Form {
        let served_version = self.renderer.served_version.map(|served| (served.group, served.version));
        Form { representation: self.renderer.representation, served_version }
    }

    fn is_cacheable(&self, record: &Record) -> bool {
        !self.renderer.scale && resource_of(&self.renderer.kind) != SECRETS && !quarantine::contains(record)
    }

    fn is_table(&self) -> bool {
        matches!(self.renderer.representation, ResponseRepresentation::Table(_))
    }

    fn is_pod_table(&self) -> bool {
        self.is_table() && resource_of(&self.renderer.kind) == PODS
    }

    fn with_record<T>(&self, record: &Record, write: impl FnOnce(&Record) -> T) -> Result<T> {
        self.renderer.with_record(record, self.encoding, self.server.encryptor.as_deref(), write)
    }
}

/// Appends a JSON watch event, or nothing if `object` fails.
fn write_line(event_type: &str, out: &mut Vec<u8>, object: impl FnOnce(&mut Vec<u8>) -> Result<()>) -> Result<()> {
    let start = out.len();
    out.extend_from_slice(b"{\"type\":\"");
    out.extend_from_slice(event_type.as_bytes());
    out.extend_from_slice(b"\",\"object\":");
    object(out).inspect_err(|_| out.truncate(start))?;
    out.extend_from_slice(b"}\n");
    Ok(())
}
