//! The list verb, with selectors, pagination and exact revisions.

use std::sync::Arc;

use axum::response::Response;
use state::{Key, Record, Revision};

use crate::context::RequestContext;
use crate::request::query::{ContinueToken, ListOptions, ReadConsistency};
use crate::response::list::ItemSource;
use crate::response::list_cursor::ObjectListCursor;
use crate::response::render::{ListResponseMeta, ObjectJsonRenderer};
use crate::response::status::{Result, StatusError};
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
    // A label selector usually matches few objects, so use the label index instead of streaming the whole collection.
    let by_label = !call.resource.namespace.is_empty() && !options.selectors.labels.required_labels().is_empty();
    let is_unpaginated = options.limit == 0
        && options.continue_token.is_none()
        && !matches!(options.consistency, ReadConsistency::Exact(_));
    let (meta, items) = if is_unpaginated && !by_label {
        let state = read::state_for_request(call, options.consistency).await?;
        let meta = ListResponseMeta { revision: state.revision(), ..ListResponseMeta::default() };
        (
            meta,
            ItemSource::All(ObjectListCursor::new(
                state,
                call.kind.clone(),
                &call.resource.namespace,
                options.selectors,
            )),
        )
    } else {
        let page = read_page(call, &options).await?;
        (page.meta, ItemSource::Page(page.records.into_iter()))
    };
    call.encoder(accepted.encoding).list(call, renderer, &meta, items).await
}

/// One page of a list response.
pub struct ListPage {
    /// The revision, continue token and remaining item count of the page.
    pub meta: ListResponseMeta,
    /// The matching records, in key order.
    pub records: Vec<Arc<Record>>,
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
    let exact = match version {
        ReadConsistency::Exact(revision) if revision != state.revision() => Some(revision),
        _ => None,
    };
    let namespace = Some(call.resource.namespace.as_str()).filter(|namespace| !namespace.is_empty());
    let pager = ListPaginator { options, revision: exact.unwrap_or(state.revision()) };
    let labels = options.selectors.labels.required_labels();
    let Some(revision) = exact else {
        if let Some(namespace) = namespace.filter(|_| !labels.is_empty()) {
            let labelled = state.list_by_labels(&call.kind.group, &call.kind.plural, namespace, &labels);
            return Ok(pager.collect(labelled.into_iter()));
        }
        return Ok(pager.collect(state.list(&call.kind.group, &call.kind.plural, namespace)));
    };
    let old = state.list_at(&call.kind.group, &call.kind.plural, namespace, revision);
    let old = old.map_err(|compacted| match &options.continue_token {
        Some(token) => {
            StatusError::expired(TOKEN_EXPIRED, Some(ContinueToken { revision: 0, ..token.clone() }.encode()))
        }
        None => StatusError::expired(
            format!("The resourceVersion for the provided list is too old: {revision} ({})", compacted.compacted),
            None,
        ),
    })?;
    Ok(pager.collect(old.into_iter()))
}

struct ListPaginator<'a> {
    options: &'a ListOptions,
    revision: Revision,
}

impl ListPaginator<'_> {
    fn collect<'k>(&self, objects: impl Iterator<Item = (&'k Key, &'k Arc<Record>)>) -> ListPage {
        let after = self.options.continue_token.as_ref().map(|token| (token.namespace.as_str(), token.name.as_str()));
        let limit = if self.options.limit == 0 { usize::MAX } else { self.options.limit };
        let mut records = Vec::new();
        let mut last: Option<&Key> = None;
        let mut remaining = 0;
        for (key, record) in objects {
            if after.is_some_and(|after| (key.namespace.as_str(), key.name.as_str()) <= after) {
                continue;
            }
            if !self.options.selectors.matches(record) {
                continue;
            }
            if records.len() < limit {
                records.push(record.clone());
                last = Some(key);
            } else {
                remaining += 1;
            }
        }
        let token = last.filter(|_| remaining > 0).map(|key| {
            ContinueToken { revision: self.revision, namespace: key.namespace.clone(), name: key.name.clone() }.encode()
        });
        let counted = token.is_some() && self.options.selectors.is_empty();
        let meta = ListResponseMeta {
            revision: self.revision,
            continue_token: token,
            remaining: counted.then_some(remaining),
        };
        ListPage { meta, records }
    }
}
