//! Isolates failures in the work for one pod: catches panics and limits the length of error messages.
//!
//! Unwinding is safe here because every shared lock of this crate ignores poisoning, and a pod's own state is rebuilt
//! from its record and its containers.

use std::time::Duration;

use base::task::catch_panic;
use tokio_util::sync::CancellationToken;

/// Maximum length of a message in a status or an Event, in bytes. Messages quote text from pods, images and registries.
const MAX_MESSAGE_BYTES: usize = 12 << 10;
const RESTART_DELAY: Duration = Duration::from_secs(10);

/// Runs a periodic task that reads what pods supply, and starts it again after a panic instead of ending the node's
/// process.
pub async fn restart_on_panic<C: Clone, F: Future<Output = ()>>(
    name: &'static str,
    context: C,
    shutdown: CancellationToken,
    mut task: impl FnMut(C, CancellationToken) -> F,
) {
    while catch_panic("node_task", name, task(context.clone(), shutdown.clone())).await.is_err() {
        if shutdown.run_until_cancelled(tokio::time::sleep(RESTART_DELAY)).await.is_none() {
            return;
        }
    }
}

/// Truncates a message to `MAX_MESSAGE_BYTES`.
pub fn truncated(message: &str) -> &str {
    &message[..message.floor_char_boundary(MAX_MESSAGE_BYTES)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_task_runs_again_after_a_panic() {
        let mut runs = 0;
        let task = |(), _| {
            runs += 1;
            async move { assert!(runs > 2, "an injected panic") }
        };
        restart_on_panic("test", (), CancellationToken::new(), task).await;
        assert_eq!(runs, 3);
    }
}
