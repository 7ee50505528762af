//! Ends lists, and the initial events of watches, that a client reads for so long that their revision is compacted.
//!
//! Such a response keeps old versions of objects in memory. Until compaction the history keeps them anyway; afterwards
//! nothing else would limit them. A body is not polled while its client does not read, so the connection is closed.

use std::time::Duration;

use base::task;
use state::Revision;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::context::RequestContext;

/// The interval between checks for compaction. It is also the minimum time that a client has to read a list.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Closes the connection of `call` once `revision` is compacted, unless the returned guard is dropped before.
pub fn close_when_compacted(call: &RequestContext, revision: Revision) -> DropGuard {
    let replica = call.replica().clone();
    let connection = call.connection.clone();
    let done = CancellationToken::new();
    let check = async move {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if replica.local_state().compacted() > revision {
                tracing::info!(revision, "closing a connection whose client is still reading a compacted revision");
                return connection.close.cancel();
            }
        }
    };

    task::spawn("compaction-check", done.clone().run_until_cancelled_owned(check));
    done.drop_guard()
}
