//! Restarts a pod's worker after a panic. The pod's containers keep running, and the new worker adopts them.

use std::sync::Arc;
use std::time::Duration;

use base::backoff::Backoff;
use base::task::catch_panic;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::{DesiredState, PodWorker, PodWorkerContext, watchdog};

/// Initial delay before restarting a worker. It doubles up to the maximum, and is reset after a run longer than the
/// maximum.
const MIN_BACK_OFF: Duration = Duration::from_secs(1);
const MAX_BACK_OFF: Duration = Duration::from_secs(300);

/// Runs the worker of the pod `uid` until the pod is gone or the node shuts down.
pub async fn supervise(
    context: Arc<PodWorkerContext>,
    uid: String,
    mut desired: watch::Receiver<DesiredState>,
    wake: Arc<Notify>,
) {
    let mut backoff = Backoff::new(MIN_BACK_OFF, MAX_BACK_OFF).with_seed(rand::random());
    loop {
        let started = Instant::now();
        let order = desired.borrow().desired_state;
        // Boxed, because every future that wraps it would otherwise reserve its size once more.
        let worker = Box::pin(async {
            let mut worker = PodWorker::new(context.clone(), &uid, desired.clone(), wake.clone());
            tokio::select! {
                biased;
                () = watchdog::run(&context, &uid, &desired, &wake) => {}
                () = worker.run() => {}
            }
        });
        let Err(panic) = catch_panic("pod_worker", &uid, worker).await else { return };
        let pod = desired.borrow().pod.clone();
        if let Some(pod) = pod {
            context.recorder.record_pod_event(&pod, None, "Warning", "InternalError", &panic.to_string());
        }
        if started.elapsed() > MAX_BACK_OFF {
            backoff.reset();
        }
        // A deletion does not wait for the back-off.
        let deleted =
            tokio::time::timeout(backoff.next_delay(), desired.wait_for(|desired| desired.desired_state != order));
        let is_shutting_down = matches!(deleted.await, Ok(Err(_)));
        if is_shutting_down {
            return;
        }
    }
}
