//! The deletecollection verb: deletes each matching object like a single DELETE, and returns the list of objects as
//! they were before.

use axum::body::Body;
use axum::response::Response;
use control::object::header::ObjectHeader;
use futures::{StreamExt, stream};

use super::delete::{self, DeleteOptions};
use super::{consistency, list};
use crate::context::RequestContext;
use crate::request::body;
use crate::request::query::ReadConsistency;
use crate::response::custom_objects::CustomObjectReader;
use crate::response::list::ItemSource;
use crate::response::render::ObjectJsonRenderer;
use crate::response::status::Result;
use crate::workers::{MAX_USER_BYTES, record_bytes};

/// Maximum number of concurrent deletions of one request.
const MAX_CONCURRENT_DELETES: usize = 16;

/// Deletes all objects of a collection that match the selectors.
///
/// # Errors
/// Fails for invalid options, or if a deletion fails for any reason other than NotFound.
pub async fn delete(call: RequestContext, body: Body) -> Result<Response> {
    let accepted = call.negotiate_response()?;
    let renderer = ObjectJsonRenderer::new(&call, accepted.representation)?;
    let bytes = body::read(&call, body).await?;
    let options = DeleteOptions::parse(&call.query, body::decode_optional(&call.headers, &bytes)?.as_ref())?;
    let mut list_options = call.list_options(false)?;

    // Also with `resourceVersion=0`, which would miss the objects that this master has not seen yet.
    consistency::catch_up(&call).await?;
    if matches!(list_options.consistency, ReadConsistency::MostRecent) {
        list_options.consistency = ReadConsistency::Any;
    }

    let mut page = list::read_page(&call, &list_options).await?;
    let fields = &list_options.selectors.selectable_fields;
    if let Some(reader) = CustomObjectReader::new(&call).filter(|_| !fields.is_empty()) {
        let mut items = ItemSource::Page(std::mem::take(&mut page.records).into_iter());
        while !items.is_exhausted() {
            let batch = items.next_batch(&call.work).await?;
            page.records.extend(reader.select(batch.records, fields).await?);
        }
    }
    let largest = page.records.iter().map(|record| record_bytes(record)).max().unwrap_or(0);
    let parallel = (MAX_USER_BYTES / largest.max(1)).clamp(1, MAX_CONCURRENT_DELETES);
    call.work.reserve(largest * parallel.min(page.records.len())).await?;
    let keys: Vec<_> = page
        .records
        .iter()
        .map(|record| {
            let header = ObjectHeader::new(record);
            control::object::record::key(&call.kind, header.namespace(), header.name())
        })
        .collect();
    let call_ref = &call;
    let options_ref = &options;
    let results: Vec<_> = stream::iter(keys)
        .map(|key| async move { delete::delete_object(call_ref, &key, options_ref).await.map(drop) })
        .buffer_unordered(parallel)
        .collect()
        .await;
    for result in results {
        match result {
            // Another request deleted the object first, which is the desired result.
            Err(error) if error.code == 404 => {}
            result => result?,
        }
    }
    call.encoder(accepted.encoding).list(&call, renderer, &page.meta, ItemSource::Page(page.records.into_iter())).await
}
