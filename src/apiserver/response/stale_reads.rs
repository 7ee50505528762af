//! Limits the memory that a client keeps by reading a list, or the initial events of a watch, slowly.
//!
//! A cursor holds a whole state, with the old versions of every kind. It must release it almost at once, and
//! reads from the history from then on. A page holds its own objects. While the history has their old versions, that
//! costs nothing; afterwards nothing else would limit them. A body is not polled while its client does not read, so the
//! connection is closed.

use std::sync::Weak;
use std::time::Duration;

use base::task;
use control::object::resource_of;
use state::{Revision, WatchTopic};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::context::RequestContext;
use crate::response::list_cursor::ListedState;

/// The time for which a cursor may hold its state. The versions that are replaced in this time can stay in memory
/// beyond `history-bytes`.
const RELEASE_DELAY: Duration = Duration::from_millis(250);
/// The interval between checks for compaction. It is also the minimum time that a client has to read a page.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Closes the connection of `call` once its list at `revision` is compacted, unless the returned guard is dropped
/// before. `cursor` is the state of the list's cursor, if it has one.
pub fn close_when_compacted(call: &RequestContext, revision: Revision, cursor: Weak<ListedState>) -> DropGuard {
    let replica = call.replica().clone();
    let connection = call.connection.clone();
    let namespace = Some(call.resource.namespace.as_str()).filter(|namespace| !namespace.is_empty());
    let topic = WatchTopic::list(resource_of(&call.kind), namespace);
    let done = CancellationToken::new();
    let check = async move {
        tokio::time::sleep(RELEASE_DELAY).await;
        if let Some(listed) = cursor.upgrade() {
            listed.release();
        }

        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let state = replica.local_state();
            // A cursor fails by itself if it reaches an evicted version.
            let is_stale = if cursor.strong_count() > 0 {
                state.compacted() > revision
            } else {
                state.check_complete(&[topic], revision).is_err()
            };
            if is_stale {
                tracing::info!(revision, "closing a connection whose client is still reading a compacted revision");
                return connection.close.cancel();
            }
        }
    };

    task::spawn("compaction-check", done.clone().run_until_cancelled_owned(check));
    done.drop_guard()
}
