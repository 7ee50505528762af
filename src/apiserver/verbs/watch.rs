//! The watch verb: streams the changes after a revision that match a filter, as JSON or protobuf events.
//!
//! ```text
//! initial objects (ADDED) ─▶ [BOOKMARK initial-events-end] ─▶ changes, periodic BOOKMARKs ────▶ end of stream
//!                 from the state at revision R                    every change after R, once, in order
//! ```
//!
//! Over a WebSocket, each event is one message.
//!
//! A watch holds a position instead of a queue, so a slow client uses no extra memory. At worst it gets an ERROR event
//! with code 410.
//!
//! A watch of a custom resource ends when the spec of its definition changes, and the client resumes it with the new
//! schema. It also ends when the definition is removed, after the events of its objects.
//!
//! **Invariant:** a bookmark's revision is sent only after every matching change up to it.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::ws::Message;
use axum::response::Response;
use bytes::Bytes;
use control::object::resource_of;
use futures::{Stream, StreamExt, stream};
use http::request::Parts;
use http::{HeaderValue, header};
use replica::watch::{StoreWatchCursor, WatchFilter};
use state::resource::PODS;
use state::{ChangeEvent, CompactedError, Revision};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::codec::protobuf::framing;
use crate::context::RequestContext;
use crate::filters::request_metrics::WatchGuard;
use crate::request::negotiate;
use crate::request::negotiate::ResponseEncoding;
use crate::request::query::{ListSelectors, ReadConsistency};
use crate::response::custom_objects::CustomObjectReader;
use crate::response::encodings::{MIN_SHARED_EVENT_BYTES, ObjectEvent, RecordEncoder};
use crate::response::list_cursor::ObjectListCursor;
use crate::response::render::ObjectJsonRenderer;
use crate::response::stale_reads::close_when_compacted;
use crate::response::status::{Result, StatusError};
use crate::streams::{PendingProtocolUpgrade, UpgradedConnection, messages};
use crate::verbs::{custom_resources, read};
use crate::workers::WorkerHandle;

/// A watch without `timeoutSeconds` ends after a random time between this and twice this, so that clients do not all
/// reconnect at once.
const DEFAULT_TIMEOUT_SECONDS: u64 = 1800;
/// Maximum `timeoutSeconds` of a watch. Larger values are reduced to this.
const MAX_TIMEOUT_SECONDS: u64 = 365 * 24 * 3600;
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(60);
/// A final bookmark is sent this long before a watch times out, so that the client can resume from it.
const BOOKMARK_BEFORE_END: Duration = Duration::from_secs(2);

/// Serves a watch request, over HTTP or a WebSocket.
///
/// # Errors
/// Fails for invalid options, an unsupported media type, or if the requested revision cannot be read.
pub async fn watch(call: RequestContext, parts: Parts) -> Result<Response> {
    let accepted = negotiate::negotiate_watch(&call.headers, call.kind.is_custom())?;
    let options = call.list_options(true)?;
    let renderer = ObjectJsonRenderer::new(&call, accepted.representation)?;
    let encoder = RecordEncoder::new(&call, renderer, accepted.encoding);
    let state = read::state_for_request(&call, options.consistency).await?;
    let start = match options.consistency {
        ReadConsistency::NotOlderThan(revision) | ReadConsistency::Exact(revision)
            if options.initial_events != Some(true) =>
        {
            revision
        }
        _ => state.revision(),
    };
    if start < state.compacted() {
        // Send the error as an event: some clients relist only on an ERROR event, and would retry an HTTP error
        // forever.
        let mut out = Vec::new();
        encoder.write_error(&expired(CompactedError { requested: start, compacted: state.compacted() }), &mut out);
        let body = stream::once(std::future::ready(Ok(Bytes::from(out))));
        return stream_response(&call, parts, accepted.encoding, body).await;
    }
    let initial = match (options.initial_events, options.consistency) {
        (Some(initial), _) => initial,
        (None, version) => matches!(version, ReadConsistency::MostRecent | ReadConsistency::Any),
    };
    let mut context = call.server.context();
    let seconds = options
        .timeout_seconds
        .filter(|seconds| *seconds > 0)
        .unwrap_or_else(|| DEFAULT_TIMEOUT_SECONDS + context.next_random() % DEFAULT_TIMEOUT_SECONDS)
        .min(MAX_TIMEOUT_SECONDS);
    let now = Instant::now();
    let end = now + Duration::from_secs(seconds);
    let end = call.access.expiry().map_or(end, |token_expiry| token_expiry.min(end));
    let listed_revision = state.revision();
    let cursor = if initial {
        ObjectListCursor::new(&call, state, options.selectors.clone())
    } else {
        ObjectListCursor::empty(call.kind.clone(), options.selectors.clone())
    };
    let mut leadership = call.replica().leadership();
    let shed = call.connection.shed.clone();
    let frames = WatchEventStream {
        stopped_serving: Box::pin(async move {
            tokio::select! {
                biased;
                _ = leadership.wait_for(|now| !now.serving) => {}
                () = shed.cancelled() => {}
            }
        }),
        watcher: call.replica().watch(replica_filter(&call, &options.selectors), start),
        now: call.server.config.now.clone(),
        shutdown: call.server.config.shutdown.clone(),
        initial_guard: initial.then(|| close_when_compacted(&call, listed_revision, cursor.state())),
        initial: cursor,
        custom: CustomObjectReader::new(&call),
        definition_changed: custom_resources::definition_changed(&call),
        end_revision: None,
        work: call.work.clone(),
        ready: VecDeque::new(),
        initial_end: (options.initial_events == Some(true) && options.bookmarks).then_some(start),
        selectors: options.selectors,
        bookmarks: options.bookmarks,
        next_bookmark: bookmark_time(now, end),
        needs_columns: true,
        encoder,
        deadline: end,
        done: false,
        _gauge: WatchGuard::new(&call.kinds, &call.resource),
    };
    let body = stream::unfold(frames, |mut frames| async {
        let chunk = frames.next().await?;
        Some((Ok::<_, Infallible>(chunk), frames))
    });
    stream_response(&call, parts, accepted.encoding, body).await
}

/// Sends watch events as a streaming HTTP body, or as WebSocket messages.
async fn stream_response(
    call: &RequestContext,
    parts: Parts,
    encoding: ResponseEncoding,
    frames: impl Stream<Item = std::result::Result<Bytes, Infallible>> + Send + 'static,
) -> Result<Response> {
    if let Some((upgrade, _)) = PendingProtocolUpgrade::negotiate_send_only(call, parts, &[]).await? {
        return Ok(upgrade.accept(move |upgraded| async move {
            let UpgradedConnection::WebSocket(socket) = upgraded else { return };
            let split = move |chunk: Bytes| match encoding {
                ResponseEncoding::Protobuf => framing::split_frames(chunk).map(Message::Binary).collect(),
                _ => messages::line_messages(&chunk),
            };
            let messages = frames.flat_map(|Ok(chunk)| stream::iter(split(chunk)).map(Ok::<_, Infallible>));
            messages::send(socket, messages).await;
        }));
    }
    let media = if encoding == ResponseEncoding::Protobuf { framing::WATCH_MEDIA_TYPE } else { "application/json" };
    let mut response = Response::new(Body::from_stream(frames));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(media));
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    Ok(response)
}

/// Builds the part of the selectors that the replica can evaluate, so that it wakes only the affected watches.
fn replica_filter(call: &RequestContext, selectors: &ListSelectors) -> WatchFilter {
    let exact = |field: &str| selectors.fields.exact_match(field).filter(|value| !value.is_empty()).map(str::to_owned);
    let namespace = match call.resource.namespace.as_str() {
        "" => exact("metadata.namespace"),
        namespace => Some(namespace.to_owned()),
    };
    WatchFilter {
        group: call.kind.group.clone(),
        resource: call.kind.plural.clone(),
        namespace,
        name: exact("metadata.name"),
        node: exact("spec.nodeName").filter(|_| resource_of(&call.kind) == PODS),
    }
}

fn expired(compacted: CompactedError) -> StatusError {
    StatusError::expired(compacted.to_string(), None)
}

fn bookmark_time(now: Instant, end: Instant) -> Instant {
    let last = end.checked_sub(BOOKMARK_BEFORE_END).unwrap_or(end);
    if now >= last { end } else { (now + BOOKMARK_INTERVAL).min(last) }
}

/// Produces the encoded events of one watch, one chunk at a time.
struct WatchEventStream {
    watcher: StoreWatchCursor,
    now: Arc<dyn Fn() -> jiff::Timestamp + Send + Sync>,
    shutdown: CancellationToken,
    /// Completes when this master stops serving. The watch must then end, because silence would suggest that nothing
    /// changes.
    stopped_serving: futures::future::BoxFuture<'static, ()>,
    /// The reader of a custom resource; `None` for a built-in kind.
    custom: Option<CustomObjectReader>,
    /// Completes when the definition of a custom resource has changed. Its output becomes `end_revision`.
    definition_changed: futures::future::BoxFuture<'static, Revision>,
    /// The watch ends once it has sent all events up to this revision.
    end_revision: Option<Revision>,
    selectors: ListSelectors,
    encoder: RecordEncoder,
    initial: ObjectListCursor,
    /// Held while `initial` keeps its state in memory.
    initial_guard: Option<DropGuard>,
    work: WorkerHandle,
    /// Encoded chunks that have not been sent yet. A large event is a chunk of its own.
    ready: VecDeque<Bytes>,
    /// The revision of the bookmark that must follow the initial events, until it is sent.
    initial_end: Option<Revision>,
    bookmarks: bool,
    next_bookmark: Instant,
    /// Whether the next Table event must include the column definitions, which only the first one does.
    needs_columns: bool,
    deadline: Instant,
    done: bool,
    _gauge: WatchGuard,
}

impl WatchEventStream {
    /// Returns the next chunk of events, or `None` at the clean end of the stream.
    async fn next(&mut self) -> Option<Bytes> {
        if let Some(chunk) = self.ready.pop_front() {
            return Some(chunk);
        }
        let mut out = Vec::new();
        // Selectable fields can leave a batch empty.
        while out.is_empty() && (!self.initial.is_exhausted() || self.initial_end.is_some()) {
            // With the box, a watch needs no memory for this step afterwards.
            if let Err(error) = Box::pin(self.write_initial(&mut out)).await {
                self.fail(&error, &mut out);
            }
        }
        while out.is_empty() && self.ready.is_empty() {
            if self.done || self.end_revision.is_some_and(|end| self.watcher.advance_if_idle() >= end) {
                return None;
            }
            tokio::select! {
                biased;
                () = self.shutdown.cancelled() => return None,
                () = &mut self.stopped_serving => self.done = true,
                end = &mut self.definition_changed, if self.end_revision.is_none() => self.end_revision = Some(end),
                () = tokio::time::sleep_until(self.deadline) => return None,
                () = tokio::time::sleep_until(self.next_bookmark), if self.bookmarks => {
                    self.next_bookmark = bookmark_time(Instant::now(), self.deadline);
                    if let Err(error) = self.encoder.write_bookmark(self.watcher.advance_if_idle(), false, &mut out) {
                        self.fail(&error, &mut out);
                    }
                }
                batch = self.watcher.next() => {
                    self.encoder.renderer.now = (self.now)();
                    let written = match batch {
                        Ok(batch) => self.write_changes(&batch.events, &mut out).await,
                        Err(compacted) => Err(expired(compacted)),
                    };
                    if let Err(error) = written {
                        self.fail(&error, &mut out);
                    }
                }
            }
        }
        if !out.is_empty() {
            self.ready.push_back(out.into());
        }
        self.ready.pop_front()
    }

    /// Writes the next batch of initial events, and after the last one the bookmark that marks their end.
    async fn write_initial(&mut self, out: &mut Vec<u8>) -> Result<()> {
        let mut batch = self.initial.next_batch(&self.work).await?;
        if let Some(reader) = &self.custom {
            batch.records = reader.select(batch.records, &self.selectors.selectable_fields).await?;
        }
        self.initial_guard.take_if(|_| self.initial.is_exhausted());

        let cost = batch.records.iter().map(|record| self.encoder.cost(record)).sum();
        out.reserve(batch.bytes + batch.bytes / 8);
        let write = || -> Result<()> {
            for record in &batch.records {
                let has_columns = std::mem::take(&mut self.needs_columns);
                let event = ObjectEvent { event_type: "ADDED", record, revision: record.revision, has_columns };
                self.encoder.write_event(&event, out)?;
            }
            Ok(())
        };
        self.work.run_batch(cost, write).await?;

        if self.initial.is_exhausted()
            && let Some(revision) = self.initial_end.take()
        {
            self.encoder.write_bookmark(revision, true, out)?;
        }
        Ok(())
    }

    async fn write_changes(&mut self, events: &[Arc<ChangeEvent>], out: &mut Vec<u8>) -> Result<()> {
        // The definition may have changed just before these events.
        let reader = self.custom.as_ref();
        self.end_revision = self.end_revision.or_else(|| reader.and_then(CustomObjectReader::last_readable_revision));
        let end = self.end_revision.unwrap_or(Revision::MAX);
        let (events, later) = events.split_at(events.partition_point(|event| event.revision <= end));
        self.done |= !later.is_empty();
        let converted = match &self.custom {
            // With the box, an idle watch needs no memory for a conversion.
            Some(reader) => Some(Box::pin(reader.select_events(events, &self.selectors)).await?),
            None => None,
        };

        let work = self.work.clone();
        let events = converted.as_deref().unwrap_or(events);
        let cost = self.selectors.cost;
        let selected: Vec<_> = work.run(cost, || events.iter().filter_map(|event| self.select(event)).collect()).await;
        let cost = selected.iter().map(|event| self.encoder.event_cost(event)).sum();
        work.run(cost, || selected.iter().try_for_each(|event| self.write_change(event, out))).await
    }

    /// Returns the event for one change. An object that starts or stops matching the selectors is reported as ADDED or
    /// DELETED.
    fn select<'a>(&mut self, change: &'a ChangeEvent) -> Option<ObjectEvent<'a>> {
        let old = change.old.as_ref().filter(|record| self.selectors.matches(record));
        let new = change.new.as_ref().filter(|record| self.selectors.matches(record));
        let (event_type, record) = match (old, new) {
            (None, Some(new)) => ("ADDED", new),
            (Some(_), Some(new)) => ("MODIFIED", new),
            (Some(old), None) => ("DELETED", old),
            (None, None) => return None,
        };
        let has_columns = std::mem::take(&mut self.needs_columns);
        Some(ObjectEvent { event_type, record, revision: change.revision, has_columns })
    }

    fn write_change(&mut self, event: &ObjectEvent<'_>, out: &mut Vec<u8>) -> Result<()> {
        match self.encoder.shared_event(event)? {
            None => self.encoder.write_event(event, out)?,
            Some(frame) if frame.len() < MIN_SHARED_EVENT_BYTES => out.extend_from_slice(&frame),
            Some(frame) => {
                if !out.is_empty() {
                    self.ready.push_back(std::mem::take(out).into());
                }
                self.ready.push_back(frame);
            }
        }
        Ok(())
    }

    /// Ends the watch with an ERROR event. After a failure to decrypt, the client may reconnect to a master that has
    /// the key.
    fn fail(&mut self, error: &StatusError, out: &mut Vec<u8>) {
        self.done = true;
        self.initial = ObjectListCursor::empty(self.encoder.renderer.kind.clone(), self.selectors.clone());
        self.initial_guard = None;
        self.initial_end = None;
        self.encoder.write_error(error, out);
    }
}
