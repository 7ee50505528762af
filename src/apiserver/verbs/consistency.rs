//! Keeps a master that lags from responding to a write from its stale state.
//!
//! ```text
//!   decide from the local state ─▶ proposed? ─ yes ─▶ respond: the state machine has checked the preconditions
//!                                     └─ no ─▶ linearizable read ─▶ state changed? ─ no ─▶ respond
//!                                                                        └─ yes ─▶ decide again
//! ```
//!
//! A read before every write would be simpler, but would add a round trip to those that commit. Kubernetes does the
//! same in `GuaranteedUpdate`, which starts from the watch cache.
//!
//! **Invariant:** a mutating handler reads the state only inside [`decide`] or after [`catch_up`].

use std::sync::atomic::Ordering;

use control::object::resource_of;
use objects::kinds::builtin::{MUTATING_WEBHOOK_CONFIGURATION, VALIDATING_WEBHOOK_CONFIGURATION};
use state::{Key, Revision, State};

use crate::context::RequestContext;
use crate::response::status::Result;

/// Waits until the local state has every write that was acknowledged before the request arrived. A request pays for at
/// most one linearizable read.
///
/// # Errors
/// 503 if no leader confirms the read.
pub async fn catch_up(call: &RequestContext) -> Result<()> {
    if !call.reached_leader.load(Ordering::Relaxed) {
        call.replica().read().await?;
        call.reached_leader.store(true, Ordering::Relaxed);
    }
    Ok(())
}

/// Runs `write`, which decides a request from the local state and may propose it. If it proposes nothing, and the state
/// turns out to have been stale, it runs once more.
///
/// # Errors
/// The error of `write`, or 503 if no leader confirms the state.
pub async fn decide<T, F>(call: &RequestContext, dry_run: bool, write: impl Fn() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let trusts_local_state = state::mutants::is_chosen("stale-write");
    if dry_run && !trusts_local_state {
        catch_up(call).await?;
    }

    // If the state were held while the write commits, this thread would free what the consensus thread has replaced.
    let before = call.replica().local_state();
    let applied = before.applied();
    let inputs = webhook_inputs(call, &before);
    drop(before);

    let result = write().await;
    let code = result.as_ref().err().map(|error| error.code);
    // A 429 sheds load, and the client retries it.
    if call.reached_leader.load(Ordering::Relaxed) || code == Some(429) {
        return result;
    }
    if trusts_local_state && !matches!(code, Some(404 | 409)) {
        return result;
    }

    catch_up(call).await?;
    let after = call.replica().local_state();
    let is_current = match &result {
        // In a busy cluster something always changes, and a webhook that times out would be awaited twice.
        Err(error) if error.is_webhook_rejection => inputs == webhook_inputs(call, &after),
        _ => applied == after.applied(),
    };
    if is_current {
        return result;
    }

    drop((result, after));
    write().await
}

/// The parts of a state on which the response of an admission webhook depends.
#[derive(PartialEq)]
struct WebhookInputs {
    /// The hashes of the mutating and of the validating configurations.
    hashes: [u128; 2],
    /// The revisions of the requested object and of its namespace.
    revisions: [Option<Revision>; 2],
}

/// Returns `None` if the cluster has no admission webhook.
fn webhook_inputs(call: &RequestContext, state: &State) -> Option<WebhookInputs> {
    let kinds = [&*MUTATING_WEBHOOK_CONFIGURATION, &*VALIDATING_WEBHOOK_CONFIGURATION];
    let hashes = kinds.map(|kind| state.resource_hash(resource_of(kind)));
    if hashes == [0, 0] {
        return None;
    }

    let keys = [call.key(), Key::namespace(call.resource.namespace.as_str())];
    let revisions = keys.map(|key| state.get(&key).map(|record| record.revision));
    Some(WebhookInputs { hashes, revisions })
}
