//! The stage of a sync that tells the masters, the proxy and waiting pods what was found.
//!
//! It also keeps a pod's readiness current while any stage waits for a disk or a container runtime that does not work.

use std::time::Duration;

use jiff::Timestamp;

use super::error::Postponed;
use super::observe::Observation;
use super::{PodWorker, network};
use crate::plan::{PodSyncPlan, RETRY_DELAY};
use crate::pod::status::DEADLINE_EXCEEDED;

/// The time for which the results of probes wait for a call.
const REPORT_DELAY: Duration = Duration::from_secs(2);

impl PodWorker {
    /// Records whether the pod has finished, gives up what it no longer needs, and reports its status.
    ///
    /// # Errors
    /// Fails if the pod has ended, but its writes may still be pending. Its end is reported only after them.
    pub(super) async fn report(&mut self, observed: &Observation, plan: &PodSyncPlan) -> Result<(), Postponed> {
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
            && let Err(error) = Box::pin(self.mounts.finish_writes(&self.context, &self.facts.uid)).await
        {
            tracing::warn!(pod = %self.facts.uid, %error, "failed to complete the pod's NFS writes; retrying");
            self.facts.save(&self.context.store);
            return Err(Postponed(RETRY_DELAY));
        }
        if steps.admits_successor {
            self.context.store.clear_leaving(&self.facts.uid);
        }

        if steps.reports_status
            && let Some(pod) = &observed.pod
        {
            self.report_status(observed, observed.now).await;
            // The proxy serves the host ports only while the sandbox runs.
            self.context.proxy.announce(pod, &self.facts.checkpoint);
        }
        Ok(())
    }

    async fn report_status(&mut self, observed: &Observation, now: Timestamp) {
        let Some(pod) = &observed.pod else { return };
        self.last_reported = if self.probes.is_empty() { None } else { Some(observed.clone()) };
        self.probes.mark_reported();
        self.status.report(&self.context, &mut self.facts, pod, observed.goal, &observed.containers, now).await;
    }

    /// Waits for `call`. If that takes long, the results of probes are handled and reported meanwhile.
    pub(super) async fn while_probing<T>(&mut self, call: impl Future<Output = T>) -> T {
        let mut call = std::pin::pin!(call);
        if let Ok(result) = tokio::time::timeout(REPORT_DELAY, &mut call).await {
            return result;
        }

        loop {
            self.report_readiness().await;
            tokio::select! {
                biased;
                result = &mut call => return result,
                Some(update) = self.probes.next_update() => Box::pin(self.handle_probe_update(update)).await,
            }
        }
    }

    /// Reports the status with the containers that were last seen, if a probe has changed its state since then.
    pub(super) async fn report_readiness(&mut self) {
        let checkpoint = &self.facts.checkpoint;
        let is_due = self.probes.has_unreported_change() && !checkpoint.finished && checkpoint.failure.is_none();
        if is_due && let Some(last) = self.last_reported.take() {
            Box::pin(self.report_status(&last, Timestamp::now())).await;
        }
    }
}
