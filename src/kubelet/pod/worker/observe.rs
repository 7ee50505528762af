//! The first stage of a sync: lists the pod's containers, and updates the facts from which the plan is computed.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;

use super::error::{ActionError, Postponed};
use super::timers::Reading;
use super::{DesiredState, Phase, PodWorker, admit, lease, mounts, network};
use crate::plan::{self, DrainInputs, PodGoal, RETRY_DELAY};
use crate::runtime::{RuntimeContainer, label};
use crate::spec::podspec;
use crate::store::checkpoint::PolicyIdentity;

/// The pod and its containers as one sync has found them.
#[derive(Clone)]
pub struct Observation {
    /// The pod with the resources that are allocated to it, or `None` for an orphan.
    pub pod: Option<Arc<core::Pod>>,
    /// Whether the pod should run or terminate.
    pub goal: PodGoal,
    /// Whether the pod is still assigned to this node.
    pub is_assigned: bool,
    /// The pod's containers and sandboxes, including those that only its history knows.
    pub containers: Vec<RuntimeContainer>,
    /// The time from which `activeDeadlineSeconds` counts.
    pub start_time: Timestamp,
    /// The time at which the containers were listed.
    pub now: Timestamp,
}

impl PodWorker {
    /// Finds the pod's containers and updates the facts.
    ///
    /// # Errors
    /// Fails if the containers cannot be listed, or the pod waits for admission.
    pub(super) async fn observe(&mut self, desired: &DesiredState) -> Result<Observation, Postponed> {
        let goal = desired.desired_state;
        if let Some(pod) = &desired.pod {
            self.observe_object(pod, goal).await;
        }

        let mut containers = self.list_containers(goal).await?;
        let now = Timestamp::now();
        let clock = self.timers.read(now);
        self.observe_containers(desired.pod.as_ref(), &mut containers, now, clock).await;

        if let Some(pod) = &desired.pod {
            if self.context.proxy.is_routed(&self.facts.uid) {
                self.observe_drain(pod, goal, Some(now));
            }
            self.observe_network(&containers).await;
            self.probes.sync(&self.context, &mut self.facts, pod, goal, &containers, now);
            if goal == PodGoal::Run {
                self.admission.check(&self.context, &mut self.facts, pod, &desired.node_fit, &containers)?;
            }
            admit::find_predecessor(&self.context, &mut self.facts, pod, desired, &containers);
            lease::sync(&self.context, &mut self.facts, pod, &containers).await;
            Box::pin(self.observe_mounts(pod, goal, &containers)).await;
        }

        let pod = desired.pod.as_ref().map(|pod| admit::allocated(&self.facts.checkpoint, pod));
        let goal = if pod.is_some() { goal } else { goal.for_orphan(&containers) };
        let goal = self.timers.goal(goal, clock);
        let start_time = self.timers.start_time(self.facts.start_time(pod.as_deref()), clock);
        Ok(Observation { pod, goal, is_assigned: desired.assigned, containers, start_time, now })
    }

    /// Updates what follows from the pod object. It precedes the call to the container runtime, which may take longer
    /// than a lease lasts.
    async fn observe_object(&mut self, pod: &core::Pod, goal: PodGoal) {
        let context = &*self.context;
        let facts = &mut self.facts;
        facts.checkpoint.finished |= plan::is_reported_finished(pod, goal);
        lease::release_if_unneeded(context, facts, pod).await;

        context.proxy.announce(pod, &facts.checkpoint);
        let labels = pod.metadata.labels.clone().unwrap_or_default();
        facts.checkpoint.policy_identity = Some(PolicyIdentity { namespace: podspec::namespace(pod).into(), labels });

        facts.state.suspended = context.store.suspended.borrow().get(&facts.uid).copied();
        self.observe_drain(pod, goal, None);

        let is_ending = self.facts.checkpoint.finished || goal != PodGoal::Run;
        self.images.cancel_unneeded(&mut self.facts.state.images, pod, is_ending);
    }

    /// Advances the pod's drain state. `routed_at` is the time of this sync, if it has found that this node's rules
    /// send traffic to the pod.
    fn observe_drain(&mut self, pod: &core::Pod, goal: PodGoal, routed_at: Option<Timestamp>) {
        let context = &*self.context;
        let state = &mut self.facts.state;
        let inputs = DrainInputs {
            goal,
            is_deleted: pod.metadata.deletion_timestamp.is_some(),
            is_suspended: state.suspended.is_some(),
            routed_at,
        };
        state.drain = state.drain.next(inputs, || context.proxy.is_behind_service(&context.store, pod));
    }

    async fn list_containers(&mut self, goal: PodGoal) -> Result<Vec<RuntimeContainer>, Postponed> {
        let context = self.context.clone();
        let uid = self.facts.uid.clone();
        if goal != PodGoal::Run && context.is_abandoned(&uid) {
            return Ok(Vec::new());
        }

        let listing = context.unless_abandoned(&uid, context.runtime.list_containers(Some(&uid)));
        let listed = self.while_probing(listing).await;
        match listed {
            Ok(containers) => Ok(containers),
            Err(error) => {
                tracing::debug!(pod = %uid, %error, "failed to list the pod's containers");
                self.report_readiness().await;
                Err(Postponed(RETRY_DELAY))
            }
        }
    }

    /// Completes and corrects the listed containers, and updates the facts about them.
    async fn observe_containers(
        &mut self,
        pod: Option<&Arc<core::Pod>>,
        containers: &mut Vec<RuntimeContainer>,
        now: Timestamp,
        clock: Reading,
    ) {
        let is_recovering = self.phase == Phase::Recovering;
        // A sandbox outlasts the crashes of its containers and a restart of hactl, but not a reboot.
        let has_booted = is_recovering && !containers.iter().any(RuntimeContainer::is_running);
        if is_recovering
            && !containers.is_empty()
            && let Some(pod) = pod
        {
            // The previous kubelet process may have left subPath mounts behind.
            mounts::unmount_sub_paths(&self.context, pod).await;
        }

        self.redact_start_errors(containers).await;
        if is_recovering && let Some(pod) = pod {
            self.recover_history(pod, containers);
            self.phase = Phase::Active;
        }
        self.merge_history(containers, now).await;

        self.facts.count_attempts(containers);
        self.facts.prune(containers);
        self.status.prune(containers);
        network::recover_address(&self.context.store, &mut self.facts, containers);

        self.facts.correct_timestamps(clock);
        self.timers.correct_exit_times(containers, clock);
        if has_booted || self.facts.state.suspended.is_some() {
            self.facts.state.interrupt(containers);
        }
    }

    /// Redacts the errors that the runtime keeps for containers that failed to start.
    ///
    /// The recorded error takes precedence, because it was redacted with values that may have changed since.
    async fn redact_start_errors(&mut self, containers: &mut [RuntimeContainer]) {
        for container in containers.iter_mut().filter(|container| !container.error.is_empty()) {
            if let Some(recorded) = self.facts.checkpoint.containers.start_error(&container.id) {
                recorded.clone_into(&mut container.error);
                continue;
            }
            container.error = self.redact(container.label(label::CONTAINER), &container.error).await;
        }
    }

    /// Completes a lost or outdated history from the pod's status.
    fn recover_history(&mut self, pod: &core::Pod, containers: &[RuntimeContainer]) {
        let checkpoint = &mut self.facts.checkpoint;
        if let Some(status) = &checkpoint.status {
            checkpoint.containers.recover(pod, status, containers);
        }
        // The manifest of a static pod may have been exported with the status of another pod.
        if !podspec::is_static(pod)
            && let Some(status) = &pod.status
        {
            checkpoint.containers.recover(pod, status, containers);
        }
        self.status.recover(&checkpoint.containers);
    }

    /// Adds the containers that were removed from outside to those that the runtime lists.
    async fn merge_history(&mut self, containers: &mut Vec<RuntimeContainer>, now: Timestamp) {
        let history = &mut self.facts.checkpoint.containers;
        for id in history.vanished(containers) {
            match self.context.runtime.last_exit(&id).await {
                Ok(Some((exit_code, at))) => history.record_exit(&id, exit_code, at),
                Ok(None) => {}
                Err(error) => {
                    tracing::warn!(pod = %self.facts.uid, %error, "failed to find a removed container's exit")
                }
            }
        }
        history.observe(containers, now);

        let sandbox = plan::latest(containers).remove(label::SANDBOX);
        self.facts.state.sandbox_restarted = sandbox.is_some_and(|sandbox| history.is_restarted(sandbox));
    }

    /// Records whether a sandbox runs, and recovers its IPv6 address if the checkpoint lacks it.
    async fn observe_network(&mut self, containers: &[RuntimeContainer]) {
        self.facts.checkpoint.is_sandbox_running =
            containers.iter().any(|container| container.is_sandbox() && container.is_running());
        let Some(query) = self.network.adopt(&self.context.store, &self.facts.checkpoint, containers) else { return };

        let runtime = self.context.runtime.clone();
        let answer = self.while_probing(runtime.has_ipv6_address(&query.sandbox_id, query.address)).await;
        match answer {
            Ok(is_present) => self.network.record_answer(&mut self.facts.checkpoint, query, is_present),
            Err(error) => tracing::warn!(pod = %self.facts.uid, %error, "failed to read the pod's IPv6 address"),
        }
    }

    /// Finds out whether the pod must stop because its mounts are stale.
    async fn observe_mounts(&mut self, pod: &core::Pod, goal: PodGoal, containers: &[RuntimeContainer]) {
        mounts::latch_staleness(&self.context, &mut self.facts);
        let finished = self.facts.checkpoint.finished;
        // Fencing must not wait for a disk.
        let is_stopping = self.facts.state.has_stale_mounts || self.facts.state.lease.is_lacking() || finished;
        if !is_stopping
            && !plan::has_ended(goal, finished, containers)
            && let Err(error) = self.check_mounts(pod).await
        {
            self.context.recorder.record_pod_event(pod, None, "Warning", "FailedMount", &error.to_string());
        }
        if self.facts.state.has_stale_mounts {
            self.facts.state.interrupt(containers);
        }
    }

    /// Checks the pod's mounts, and registers them with the guard if the pod has a lease.
    ///
    /// # Errors
    /// Fails if no container may start on them.
    pub(super) async fn check_mounts(&mut self, pod: &core::Pod) -> Result<(), ActionError> {
        if !mounts::may_have_mounts(pod) {
            return Ok(());
        }
        let check = Box::pin(mounts::check(self.context.clone(), self.facts.uid.clone()));
        let result = self.while_probing(check).await;
        self.facts.state.has_stale_mounts |= matches!(result, Err(ActionError::StaleMount));
        result
    }
}
