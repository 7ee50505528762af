//! Selects the state that a read is served from: the most recent one, the local one, or one at least as new as a
//! revision.

use std::sync::Arc;
use std::time::Duration;

use replica::Replica;
use state::{Revision, State};

use crate::context::RequestContext;
use crate::request::query::{QueryParams, ReadConsistency, parse_revision};
use crate::response::status::{Result, StatusError};

/// How long a lagging master waits to reach a requested revision before it responds with 504.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the consistency that a GET of one object requests.
///
/// # Errors
/// 400 if the resourceVersion is malformed.
pub fn get_consistency(query: &QueryParams) -> Result<ReadConsistency> {
    Ok(match query.get("resourceVersion") {
        "" => ReadConsistency::MostRecent,
        "0" => ReadConsistency::Any,
        text => ReadConsistency::NotOlderThan(parse_revision(text)?),
    })
}

/// Like [`state_for`], for a request for a stored kind.
///
/// # Errors
/// Fails if the linearizable read fails or the revision is not reached in time, or if the definition of a custom
/// resource has changed since the request was routed.
pub async fn state_for_request(call: &RequestContext, version: ReadConsistency) -> Result<Arc<State>> {
    // This master has caught up before it routed such a request.
    let has_caught_up = call.kind.is_custom() && call.query.get("resourceVersion").is_empty();
    let state = match version {
        ReadConsistency::MostRecent if has_caught_up => call.replica().local_state(),
        _ => state_for(call.replica(), version).await?,
    };
    super::custom_resources::check_definition(call, &state)?;
    Ok(state)
}

/// Returns a state that satisfies the requested consistency. For an exact revision, the state is at that revision or
/// later.
///
/// # Errors
/// Fails if the linearizable read fails or the revision is not reached in time.
pub async fn state_for(replica: &Replica, version: ReadConsistency) -> Result<Arc<State>> {
    match version {
        ReadConsistency::MostRecent => Ok(replica.read().await?),
        ReadConsistency::Any => Ok(replica.local_state()),
        ReadConsistency::NotOlderThan(revision) | ReadConsistency::Exact(revision) => {
            wait_for_revision(replica, revision).await
        }
    }
}

/// Waits until the local state has reached `revision`, and returns that state.
///
/// # Errors
/// 504 if the revision is not reached in time.
pub async fn wait_for_revision(replica: &Replica, revision: Revision) -> Result<Arc<State>> {
    let state = replica.local_state();
    if state.revision() >= revision {
        return Ok(state);
    }
    let mut applied = replica.applied();
    let caught_up = tokio::time::timeout(CATCH_UP_TIMEOUT, applied.wait_for(|applied| *applied >= revision)).await;
    let state = replica.local_state();
    if matches!(caught_up, Ok(Ok(_))) && state.revision() >= revision {
        return Ok(state);
    }
    Err(StatusError::resource_version_too_large(revision, state.revision()))
}
