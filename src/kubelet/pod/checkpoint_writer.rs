//! Writes the kubelet's checkpoint to disk in the background.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::store::Store;
use crate::store::checkpoint::CheckpointStore;
use crate::util::blocking;

const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Writes the checkpoint whenever it changes, and once more after `stop`. Changes made during a write are included in
/// the next one.
pub async fn run(store: Arc<Store>, file: Arc<CheckpointStore>, stop: CancellationToken) {
    loop {
        let is_last = tokio::select! {
            () = stop.cancelled() => true,
            () = store.checkpoint_dirty.notified() => false,
        };

        let checkpoint = store.snapshot_checkpoint();
        let mut pause = checkpoint.pause_after_write();
        let file = file.clone();
        if let Ok(Err(error)) = blocking::call(move || file.save(&checkpoint)).await {
            tracing::error!(%error, "failed to write pod checkpoint; a reboot would use an outdated assignment");
            store.checkpoint_dirty.notify_one();
            pause = Some(RETRY_DELAY);
        }

        if is_last {
            return;
        }
        if let Some(pause) = pause {
            // A shutdown ends the pause, and the next round writes the last checkpoint.
            stop.run_until_cancelled(tokio::time::sleep(pause)).await;
        }
    }
}
