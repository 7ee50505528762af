//! GET of one object, of its status, of its scale.

use axum::response::Response;

use crate::read;
use crate::reply::Reply;
use crate::server::Call;
use crate::status::{Failure, Result};
use crate::workers::record_bytes;

pub async fn get(call: &Call) -> Result<Response> {
    let reply = Reply::new(call)?;
    let version = read::object_version(&call.query)?;
    let root = read::at(call.replica(), version).await?;
    let record = root.get(&call.key()).ok_or_else(|| Failure::not_found(call.kind, &call.resource.name))?;
    call.work.run(record_bytes(record), || reply.object(call.opened(record)?.json())).await
}
