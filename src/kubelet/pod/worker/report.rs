//! The stage of a sync that tells the masters, the proxy and waiting pods what was found.
//!
//! It also keeps a pod's readiness current while any stage waits for a disk or a container runtime that does not work.

use std::time::Duration;

use jiff::Timestamp;

use super::PodWorker;
use super::observe::Observation;
use crate::plan::PodSyncPlan;

/// The time for which the results of probes wait for a call.
const REPORT_DELAY: Duration = Duration::from_secs(2);

impl PodWorker {
    /// Lets a successor start and reports the pod's status, if the plan says so. [`Self::settle`] must have succeeded.
    pub(super) async fn report(&mut self, observed: &Observation, plan: &PodSyncPlan) {
        let steps = &plan.housekeeping;
        if steps.admits_successor {
            self.context.store.clear_leaving(&self.facts.uid);
        }

        if steps.reports_status
            && let Some(pod) = &observed.pod
        {
            // The masters did not order this stop. After a restore they may bind the same pod here again, and would
            // then take the end of its containers for its own. The test pod is never assigned.
            if observed.is_assigned || self.facts.uid == self.context.test_pod_uid {
                self.report_status(observed, observed.now).await;
            }
            // The proxy serves the host ports only while the sandbox runs.
            self.context.proxy.announce(pod, &self.facts.checkpoint);
        }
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
