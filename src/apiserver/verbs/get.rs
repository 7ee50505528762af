//! The get verb, for an object and for its `status` and `scale` subresources.

use axum::response::Response;

use crate::context::RequestContext;
use crate::response::custom_objects;
use crate::response::object::ObjectResponseBuilder;
use crate::response::status::{Result, StatusError};
use crate::verbs::read;
use crate::workers::record_bytes;

/// Responds with the named object.
///
/// # Errors
/// 404 if it does not exist. Also fails if the requested revision cannot be read.
pub async fn get(call: &RequestContext) -> Result<Response> {
    let responder = ObjectResponseBuilder::new(call)?;
    let version = read::get_consistency(&call.query)?;
    let state = read::state_for_request(call, version).await?;
    let record = state.get(&call.key()).ok_or_else(|| StatusError::not_found(&call.kind, &call.resource.name))?;
    let record = custom_objects::read_record(call, record.clone()).await?;
    let respond = || {
        custom_objects::check_scalable(call, &record)?;
        responder.record(&record)
    };
    call.work.run(record_bytes(&record), respond).await
}
