//! The stage of a sync that records the end of a pod, and gives up its address and its pending NFS writes.
//!
//! **Invariant:** a pod's end is reported only after its NFS writes are completed or discarded. The report lets a
//! successor start, whose data a pending write would overwrite.

use super::error::Postponed;
use super::observe::Observation;
use super::{PodWorker, mounts, network};
use crate::plan::{PodSyncPlan, RETRY_DELAY};
use crate::pod::status::DEADLINE_EXCEEDED;

impl PodWorker {
    /// Records whether the pod has finished, releases its address, and flushes, discards or unmounts its NFS mounts,
    /// each if the plan says so.
    ///
    /// # Errors
    /// Fails if the pod has ended, but its writes may still be pending. The sync must then report nothing.
    pub(super) async fn settle(&mut self, observed: &Observation, plan: &PodSyncPlan) -> Result<(), Postponed> {
        let steps = &plan.housekeeping;
        self.facts.checkpoint.finished |= plan.finished;
        if steps.releases_address {
            network::release_address(&self.context, &mut self.facts);
        }
        if plan.deadline_exceeded
            && let Some(pod) = &observed.pod
        {
            self.facts.checkpoint.deadline_exceeded = true;
            let (reason, message) = DEADLINE_EXCEEDED;
            self.context.recorder.record_pod_event(pod, None, "Normal", reason, message);
        }

        if steps.finishes_writes
            && let Err(error) = Box::pin(mounts::finish_writes(&self.context, &mut self.facts)).await
        {
            tracing::warn!(pod = %self.facts.uid, %error, "failed to complete the pod's NFS writes; retrying");
            self.facts.save(&self.context.store);
            return Err(Postponed(RETRY_DELAY));
        }
        Ok(())
    }
}
