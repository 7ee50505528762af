//! The list verb, with selectors, pagination and exact revisions.

use axum::response::Response;

use crate::context::RequestContext;
use crate::request::query::{ContinueToken, ListOptions, ReadConsistency};
use crate::response::list::ItemSource;
use crate::response::list_cursor::ObjectListCursor;
use crate::response::render::{ListResponseMeta, ObjectJsonRenderer};
use crate::response::status::{Result, StatusError};
use crate::verbs::pager::{ListIndex, ListPage, Pager};
use crate::verbs::read;

const TOKEN_EXPIRED: &str = "The provided continue parameter is too old to display a consistent list result. You can \
    start a new list without the continue parameter, or use the continue token in this response to retrieve the \
    remainder of the results. Continuing with the provided token results in an inconsistent list - objects that were \
    created, modified, or deleted between the time the first chunk was returned and now may show up in the list.";

/// Responds with the objects that match the selectors.
///
/// # Errors
/// Fails for invalid options, and with 410 if the requested revision is compacted.
pub async fn list(call: &RequestContext) -> Result<Response> {
    let accepted = call.negotiate_response()?;
    let options = call.list_options(false)?;
    let renderer = ObjectJsonRenderer::new(call, accepted.representation)?;
    // An index usually yields few objects, so use it instead of streaming the whole collection.
    let is_indexed = ListIndex::select(&call.kind, &call.resource.namespace, &options.selectors).is_some();
    let is_unpaginated = options.limit == 0
        && options.continue_token.is_none()
        && !matches!(options.consistency, ReadConsistency::Exact(_));
    let (meta, items) = if is_unpaginated && !is_indexed {
        let state = read::state_for_request(call, options.consistency).await?;
        let meta = ListResponseMeta { revision: state.revision(), ..ListResponseMeta::default() };
        (meta, ItemSource::All(ObjectListCursor::new(call, state, options.selectors)))
    } else {
        let page = read_page(call, &options).await?;
        (page.meta, ItemSource::Page(page.records.into_iter()))
    };
    call.encoder(accepted.encoding).list(call, renderer, &meta, items).await
}

/// Reads one page of the objects that match the list options.
///
/// # Errors
/// 410 if the requested revision is compacted. Also fails if the state cannot be read.
pub async fn read_page(call: &RequestContext, options: &ListOptions) -> Result<ListPage> {
    // Later pages are served at the revision of the first page. A token with revision 0 accepts an inconsistent list
    // and uses the most recent state.
    let version = match &options.continue_token {
        Some(token) if token.revision == 0 => ReadConsistency::MostRecent,
        Some(token) => ReadConsistency::Exact(token.revision),
        None => options.consistency,
    };
    let state = read::state_for_request(call, version).await?;
    call.work.reserve(options.selectors.cost).await?;
    let revision = match version {
        ReadConsistency::Exact(revision) => revision,
        _ => state.revision(),
    };

    let pager = Pager::new(&state, &call.kind, &call.resource.namespace, options, revision);
    let page = call.work.run(pager.cost(), || pager.read()).await;
    page.map_err(|compacted| match &options.continue_token {
        Some(token) => {
            let inconsistent = ContinueToken { revision: 0, remaining: None, ..token.clone() };
            StatusError::expired(TOKEN_EXPIRED, Some(inconsistent.encode()))
        }
        None => StatusError::expired(
            format!("The resourceVersion for the provided list is too old: {revision} ({})", compacted.compacted),
            None,
        ),
    })
}
