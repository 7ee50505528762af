//! Starts and stops the probes of a pod's containers, and records their results.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use tokio::sync::{Semaphore, mpsc};

use super::facts::PodFacts;
use super::{PodWorkerContext, network};
use crate::plan::{self, ContainerKillReason, PodGoal, PodWorkerState};
use crate::pod::probe::{self, ProbeHandle, ProbeTarget, ProbeUpdate};
use crate::probe::ProbeKind;
use crate::runtime::RuntimeContainer;
use crate::spec::roles;
use crate::util::address::primary_ip;

/// Maximum number of concurrent exec probes per pod. Each costs the container runtime a process and three calls.
const MAX_CONCURRENT_EXEC_PROBES: usize = 8;

/// The running probes of one pod. Dropping it stops them.
pub struct Probes {
    /// The probes by container ID and kind.
    running: BTreeMap<(String, ProbeKind), ProbeHandle>,
    /// Created with the first probe, because a channel allocates room for 32 messages at once.
    updates: Option<(mpsc::Sender<ProbeUpdate>, mpsc::Receiver<ProbeUpdate>)>,
    execs: Arc<Semaphore>,
    has_unreported_change: bool,
}

impl Probes {
    /// Creates the state of a pod without running probes.
    pub fn new() -> Probes {
        let execs = Arc::new(Semaphore::new(MAX_CONCURRENT_EXEC_PROBES));
        Probes { running: BTreeMap::new(), updates: None, execs, has_unreported_change: false }
    }

    /// Returns whether no probe is running.
    pub fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    /// Stops all probes.
    pub fn stop_all(&mut self) {
        self.running.clear();
    }

    /// Starts the probes of running containers and stops all other probes. A container without a startup or readiness
    /// probe passes it at once.
    pub fn sync(
        &mut self,
        context: &PodWorkerContext,
        facts: &mut PodFacts,
        pod: &core::Pod,
        goal: PodGoal,
        containers: &[RuntimeContainer],
        now: Timestamp,
    ) {
        let state = &mut facts.state;
        if state.suspended.is_some() {
            // The pod leaves its Services before its containers stop.
            self.stop_all();
            state.ready.clear();
            return;
        }
        let is_running = |id: &str| containers.iter().any(|container| container.id == id && container.is_running());
        self.running.retain(|(id, kind), _| is_running(id) && (goal == PodGoal::Run || *kind == ProbeKind::Readiness));

        let progress = facts.checkpoint.progress();
        let newest = plan::latest(containers);
        for spec in roles::long_running_containers(pod) {
            let Some(container) = newest.get(spec.name.as_str()) else { continue };
            if !container.is_running() || !progress.is_post_start_done(container) {
                continue;
            }
            let id = &container.id;
            if spec.startup_probe.is_none() {
                state.started.insert(id.clone());
            }
            let has_started = state.started.contains(id);
            if has_started && spec.readiness_probe.is_none() {
                state.ready.insert(id.clone());
            }
            if goal != PodGoal::Run || state.unhealthy.contains_key(id) || progress.terminations.contains_key(id) {
                continue;
            }

            let due: &[ProbeKind] =
                if has_started { &[ProbeKind::Readiness, ProbeKind::Liveness] } else { &[ProbeKind::Startup] };
            for &kind in due {
                let Some(probe) = probe_spec(spec, kind) else { continue };
                let key = (id.clone(), kind);
                if self.running.contains_key(&key) {
                    continue;
                }
                let age = container.started.and_then(|at| Duration::try_from(now.duration_since(at)).ok());
                let pod_ip = primary_ip(&network::pod_ips(context, &facts.checkpoint, pod));
                let target = ProbeTarget {
                    spec,
                    id,
                    pod_ip: &pod_ip,
                    since_start: age.unwrap_or_default(),
                    execs: &self.execs,
                    results: context.store.probe_metrics.recorder(pod, &spec.name, kind),
                };
                let (sender, _) = self.updates.get_or_insert_with(|| mpsc::channel(16));
                let problems = context.problems.clone();
                let handle = probe::start(context.runtime.clone(), problems, kind, probe, &target, sender.clone());
                self.running.insert(key, handle);
            }
        }
    }

    /// Waits for an update. Returns `None` at once if the pod has never had a probe.
    pub async fn next_update(&mut self) -> Option<ProbeUpdate> {
        let (_, receiver) = self.updates.as_mut()?;
        receiver.recv().await
    }

    /// Returns the number of updates that have arrived.
    pub fn queued_updates(&self) -> usize {
        self.updates.as_ref().map_or(0, |(_, receiver)| receiver.len())
    }

    /// Returns an update that has arrived.
    pub fn try_next_update(&mut self) -> Option<ProbeUpdate> {
        let (_, receiver) = self.updates.as_mut()?;
        receiver.try_recv().ok()
    }

    /// Records that a container has become started, ready, not ready or unhealthy.
    pub fn record(&mut self, update: ProbeUpdate, state: &mut PodWorkerState) {
        let Some(has_passed) = update.new_state else { return };
        self.has_unreported_change = true;
        let id = update.container_id;
        match (update.kind, has_passed) {
            (ProbeKind::Startup, true) => {
                state.started.insert(id);
            }
            (ProbeKind::Readiness, true) => {
                state.ready.insert(id);
            }
            (ProbeKind::Liveness, true) => {}
            (ProbeKind::Startup, false) => self.record_unhealthy(id, ContainerKillReason::Startup, state),
            (ProbeKind::Readiness, false) => {
                state.ready.remove(&id);
            }
            (ProbeKind::Liveness, false) => self.record_unhealthy(id, ContainerKillReason::Liveness, state),
        }
    }

    fn record_unhealthy(&mut self, id: String, reason: ContainerKillReason, state: &mut PodWorkerState) {
        self.running.retain(|(probed, _), _| *probed != id);
        state.ready.remove(&id);
        state.unhealthy.insert(id, reason);
    }

    /// Returns whether a probe has changed its state since the last call of [`Self::mark_reported`].
    pub fn has_unreported_change(&self) -> bool {
        self.has_unreported_change
    }

    /// Records that a status has been generated from the probes' current states.
    pub fn mark_reported(&mut self) {
        self.has_unreported_change = false;
    }
}

fn probe_spec(container: &core::Container, kind: ProbeKind) -> Option<&core::Probe> {
    match kind {
        ProbeKind::Startup => container.startup_probe.as_ref(),
        ProbeKind::Readiness => container.readiness_probe.as_ref(),
        ProbeKind::Liveness => container.liveness_probe.as_ref(),
    }
}
