//! DELETE of a collection: the matching objects, each as by a DELETE of its own. The answer lists them as they were.

use axum::body::Body;
use axum::response::Response;
use futures::{StreamExt, stream};

use super::delete::{self, DeleteOptions};
use super::list;
use crate::query::ListOptions;
use crate::respond::Items;
use crate::server::Call;
use crate::shape::Shape;
use crate::status::Result;
use crate::workers::{USER_BYTES_MAX, record_bytes};
use crate::{body, negotiate};

/// Deletions under way at once.
const PARALLEL: usize = 16;

pub async fn delete(call: Call, body: Body) -> Result<Response> {
    let accepted = negotiate::accepted(&call.headers, true)?;
    let shape = Shape::new(&call, accepted.form)?;
    let bytes = body::read(&call, body).await?;
    let options = DeleteOptions::parse(&call.query, body::optional(&call.headers, &bytes)?.as_ref())?;
    let page = list::page(&call, &ListOptions::parse(&call, false)?).await?;
    let largest = page.records.iter().map(|record| record_bytes(record)).max().unwrap_or(0);
    let parallel = (USER_BYTES_MAX / largest.max(1)).clamp(1, PARALLEL);
    call.work.reserve(largest * parallel.min(page.records.len())).await?;
    let keys: Vec<_> = page
        .records
        .iter()
        .map(|record| {
            let field = |name: &str| record.header.fields.get(name).unwrap_or("");
            control::record::key(call.kind, field("metadata.namespace"), field("metadata.name"))
        })
        .collect();
    let call_ref = &call;
    let options_ref = &options;
    let results: Vec<_> = stream::iter(keys)
        .map(|key| async move { delete::remove(call_ref, &key, options_ref).await.map(drop) })
        .buffer_unordered(parallel)
        .collect()
        .await;
    for result in results {
        match result {
            // Somebody else was faster: it is gone, which is what was asked for.
            Err(failure) if failure.code == 404 => {}
            result => result?,
        }
    }
    call.answer(accepted.encoding).list(&call, shape, &page.meta, Items::Page(page.records.into_iter())).await
}
