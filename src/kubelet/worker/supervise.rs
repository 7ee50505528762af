//! Restarts a pod's worker after a panic. The pod's containers keep running, and the new worker adopts them.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::{Wanted, Worker};
use crate::containment::catch_panic;
use crate::shared::Shared;

/// The delay before a restart doubles between these bounds, and is reset after a run longer than the maximum.
const BACK_OFF_MIN: Duration = Duration::from_secs(1);
const BACK_OFF_MAX: Duration = Duration::from_secs(300);

/// Runs the worker of the pod `uid` until the pod is gone or the node shuts down.
pub async fn supervise(shared: Arc<Shared>, uid: String, mut wanted: watch::Receiver<Wanted>, wake: Arc<Notify>) {
    let mut back_off = BACK_OFF_MIN;
    loop {
        let started = Instant::now();
        let (pod, order) = {
            let wanted = wanted.borrow();
            (wanted.pod.clone(), wanted.order)
        };
        let worker = async { Worker::new(shared.clone(), &uid, wanted.clone(), wake.clone()).run().await };
        let Err(message) = catch_panic("pod_worker", &uid, worker).await else { return };
        if let Some(pod) = &pod {
            shared.recorder.pod(pod, None, "Warning", "InternalError", &message);
        }
        if started.elapsed() > BACK_OFF_MAX {
            back_off = BACK_OFF_MIN;
        }
        // A deletion does not wait for the back-off.
        let deleted = tokio::time::timeout(back_off, wanted.wait_for(|wanted| wanted.order != order));
        let is_shutting_down = matches!(deleted.await, Ok(Err(_)));
        if is_shutting_down {
            return;
        }
        back_off = (back_off * 2).min(BACK_OFF_MAX);
    }
}
