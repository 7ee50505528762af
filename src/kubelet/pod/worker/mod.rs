//! The pod worker: one task per pod, so that one pod's image pull, slow start or grace period never delays another.
//!
//! ```text
//!     ┌──► observe ──► plan (pure) ──► settle ──► report ──► execute ──┐
//!     │       └───────── postponed ───────┴─────────────────────┴──────┤
//!     └───────────────── wait for a change or a timer ◄────────────────┘
//! ```
//!
//! A sync has five stages, which [`PodWorker::sync_pod`] calls in turn:
//!
//! 1. [`observe`] lists the containers and updates the facts: probes, admission, fencing lease and mounts.
//! 2. [`plan::compute_pod_actions`] decides, from these facts alone.
//! 3. [`settle`] records that the pod has finished, releases its address, and completes or discards its NFS writes.
//!    Fencing requires that it succeeds before the report, which lets a successor start.
//! 4. [`report`] tells the masters, the proxy and waiting pods what was found. It precedes the actions because they can
//!    take long. The next sync reports their result.
//! 5. [`execute`] updates the volume aliases, drops stale mounts, carries out the actions, and saves the checkpoint.
//!
//! Between two syncs, [`updates`] records the results of background work. The [`watchdog`] runs beside the worker,
//! and ends a deleted pod that the container runtime does not stop.
//!
//! Only these modules see the worker's fields. The others are its parts, such as [`images`], [`probes`] and [`mounts`].
//! What the plan or the status reads, such as the results of pulls and probes, is in [`PodFacts`], which both stages
//! and parts change. A part gets the facts as an argument, and keeps only the rest private, such as tasks and channels.
//!
//! **Invariant:** a worker acts only on containers that are labelled with its pod's UID.

// The stages.
mod execute;
mod observe;
mod report;
mod settle;
mod updates;

// The parts.
mod admit;
mod aliases;
mod cgroup;
mod context;
mod error;
mod facts;
mod hooks;
mod images;
mod lease;
mod mounts;
mod network;
mod probes;
mod redact;
mod status;
mod supervise;
mod timers;
mod token_renewal;
mod watchdog;

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use k8s_openapi::api::core::v1 as core;
use tokio::sync::{Notify, watch};

use crate::plan::{self, PlanInputs, PodGoal};
use crate::store::checkpoint::FitResult;
use admit::Admission;
use aliases::Aliases;
pub use context::PodWorkerContext;
use error::Postponed;
use facts::PodFacts;
use hooks::Hooks;
use images::ImagePulls;
use network::Network;
use observe::Observation;
use probes::Probes;
use redact::Secrets;
use status::StatusReporter;
pub use status::has_status;
pub use supervise::supervise;
use timers::Timers;
use token_renewal::TokenRenewal;

/// Time for which a worker waits for a further update of a pod whose image has changed. A client's next write would
/// otherwise conflict with the status updates of the restart, which begin sooner than those of Kubernetes' kubelet.
const IMAGE_CHANGE_DELAY: Duration = Duration::from_secs(1);

/// The desired state of one pod, which the pod manager sends to the pod's worker.
#[derive(Debug, Clone)]
pub struct DesiredState {
    /// The pod object, or `None` for an orphaned pod of which only containers or files are left.
    pub pod: Option<Arc<core::Pod>>,
    /// Whether the pod should run or terminate.
    pub desired_state: PodGoal,
    /// Whether the pod is still assigned to this node, so that its removal must be reported to the masters.
    pub assigned: bool,
    /// The result of the master's admission checks.
    pub node_fit: FitResult,
    /// Why the pod must not start: another node may run its successor or its predecessor.
    pub reason_to_wait: Option<String>,
    /// Incremented when an object that the pod uses may have changed.
    pub generation: u64,
}

/// How far a worker has got with its pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The history of the pod's containers has yet to be completed from its status, which needs the pod object.
    Recovering,
    /// The worker keeps the pod in its desired state.
    Active,
    /// Nothing of the pod is left on this node.
    Released,
}

/// The task that reconciles the containers, volumes and status of one pod.
pub struct PodWorker {
    context: Arc<PodWorkerContext>,
    desired: watch::Receiver<DesiredState>,
    wake: Arc<Notify>,
    phase: Phase,
    facts: PodFacts,
    /// The input of the last status, if the pod has probes.
    last_reported: Option<Observation>,

    admission: Admission,
    aliases: Aliases,
    hooks: Hooks,
    probes: Probes,
    images: ImagePulls,
    network: Network,
    renewal: TokenRenewal,
    secrets: Secrets,
    status: StatusReporter,
    timers: Timers,
}

impl PodWorker {
    /// Creates the worker for a pod, restoring its state from the checkpoint.
    pub fn new(
        context: Arc<PodWorkerContext>,
        uid: &str,
        desired: watch::Receiver<DesiredState>,
        wake: Arc<Notify>,
    ) -> PodWorker {
        let facts = PodFacts::restore(&context.store, uid);
        PodWorker {
            context,
            desired,
            wake,
            phase: Phase::Recovering,
            facts,
            last_reported: None,
            admission: Admission::default(),
            aliases: Aliases::default(),
            hooks: Hooks::default(),
            probes: Probes::new(),
            images: ImagePulls::new(),
            network: Network::default(),
            renewal: TokenRenewal::default(),
            secrets: Secrets::default(),
            status: StatusReporter::default(),
            timers: Timers::default(),
        }
    }

    /// Syncs the pod until it is gone from both this node and the assignment, or until the kubelet stops.
    ///
    /// The futures of its steps are boxed, so that a pod holds their memory only while they run.
    pub async fn run(&mut self) {
        let mut previous: Option<Arc<core::Pod>> = None;
        let mut generation = 0;
        let mut master_clock_jumps = self.context.store.master_clock.jumps();
        let mut token_keys = self.context.store.token_key_id.subscribe();
        let mut suspensions = self.context.store.suspended.subscribe();
        let mut departures = self.context.store.pod_left.subscribe();
        loop {
            let desired = self.desired.borrow_and_update().clone();
            let has_new_image = changes_image(previous.as_deref(), desired.pod.as_deref());
            previous.clone_from(&desired.pod);
            // A pod under a fencing lease never waits, because the lease may end meanwhile.
            if has_new_image && !self.facts.state.lease.is_guarded() {
                match tokio::time::timeout(IMAGE_CHANGE_DELAY, self.desired.changed()).await {
                    Ok(Err(_stopping)) => return,
                    Ok(Ok(())) | Err(_) => continue,
                }
            }
            if self.phase == Phase::Released && desired.desired_state == PodGoal::Run {
                // The masters were restored from a snapshot that predates the pod's deletion.
                self.context.outbox.forget(&self.facts.uid);
                *self = PodWorker::new(self.context.clone(), &self.facts.uid, self.desired.clone(), self.wake.clone());
                generation = 0;
            }
            // Compared in every round, because whatever else wakes the worker marks the change as seen too.
            if desired.generation != generation {
                generation = desired.generation;
                Box::pin(self.refresh()).await;
            }

            // This sync sees the cause of every earlier wake-up, such as the events of the worker's own actions.
            self.wake.notified().now_or_never();
            let has_lease = self.context.leases.until_termination(&self.facts.uid).is_some();
            let wait = match self.phase {
                Phase::Recovering | Phase::Active => Box::pin(self.sync_pod_timed(&desired)).await,
                Phase::Released => None,
            };
            let wait = match self.phase {
                Phase::Recovering | Phase::Active => wait.into_iter().chain(self.renew_tokens(&desired)).min(),
                Phase::Released => {
                    // Read first, because the manager marks a pod as leaving before it unassigns it.
                    let is_assigned = self.desired.borrow().assigned;
                    self.context.store.clear_leaving(&self.facts.uid);
                    // Exit at once: a static pod may return with the same UID, and then needs a new worker. But the
                    // watchdog ends with the worker, and has yet to remove abandoned containers.
                    if !is_assigned && !self.context.is_abandoned(&self.facts.uid) {
                        return;
                    }
                    None
                }
            };

            let sleep = async {
                match wait {
                    Some(wait) => tokio::time::sleep(wait).await,
                    None => std::future::pending().await,
                }
            };
            let is_guarded = self.facts.state.lease.is_guarded();
            tokio::select! {
                () = sleep => {}
                () = self.wake.notified() => {}
                Ok(()) = suspensions.changed() => {}
                Ok(()) = departures.changed(), if self.facts.state.predecessor.is_some() => {}
                () = self.context.leases.wait_for_lease(&self.facts.uid, !has_lease), if is_guarded => {}
                changed = self.desired.changed() => {
                    // The kubelet is stopping. Containers keep running.
                    if changed.is_err() {
                        return;
                    }
                }
                Some(update) = self.probes.next_update() => Box::pin(self.handle_probe_update(update)).await,
                Some(result) = self.images.next_result() => self.images.record(*result, &mut self.facts.state.images),
                Some(result) = self.hooks.next_result() => Box::pin(self.handle_hook_result(result)).await,
                Ok(()) = master_clock_jumps.changed(), if !self.facts.checkpoint.tokens.is_empty() => {}
                Ok(()) = token_keys.changed(), if !self.facts.checkpoint.tokens.is_empty() => {}
                result = self.renewal.result() => Box::pin(self.handle_renewal_result(result)).await,
            }
            self.handle_queued_results().await;
        }
    }

    /// Calls [`Self::sync_pod`], and records its duration.
    async fn sync_pod_timed(&mut self, desired: &DesiredState) -> Option<Duration> {
        let operation = match desired.desired_state {
            PodGoal::Run if self.facts.checkpoint.status.is_none() => "create",
            PodGoal::Run => "sync",
            PodGoal::Stop { .. } => "kill",
        };
        let started = tokio::time::Instant::now();
        let result = self.sync_pod(desired).await;
        metrics::histogram!("kubelet_pod_worker_duration_seconds", "operation_type" => operation)
            .record(started.elapsed());
        result.unwrap_or_else(|Postponed(delay)| Some(delay))
    }

    /// Syncs the pod once. Returns the delay until the next sync, or `None` to wait for a change.
    async fn sync_pod(&mut self, desired: &DesiredState) -> Result<Option<Duration>, Postponed> {
        let observed = self.observe(desired).await?;
        let plan = plan::compute_pod_actions(&PlanInputs {
            pod: observed.pod.as_deref(),
            desired_state: observed.goal,
            containers: &observed.containers,
            worker_state: &self.facts.state,
            progress: self.facts.checkpoint.progress(),
            start_time: observed.start_time,
            now: observed.now,
        });
        self.settle(&observed, &plan).await?;
        self.report(&observed, &plan).await;
        self.execute(&observed, &plan).await
    }

    /// Returns the newest pod object, which may be newer than that of the running sync.
    fn latest_pod(&self) -> Option<Arc<core::Pod>> {
        self.desired.borrow().pod.clone()
    }

    /// Removes the values of the named container's Secret variables from a message about it.
    async fn redact(&mut self, container: &str, message: &str) -> String {
        let pod = self.latest_pod();
        self.secrets.redact(&self.context.store, pod, container, message).await
    }
}

/// Returns whether the image of a main container differs between two versions of a pod.
fn changes_image(old: Option<&core::Pod>, new: Option<&core::Pod>) -> bool {
    old.zip(new).is_some_and(|(old, new)| image_names(old).ne(image_names(new)))
}

fn image_names(pod: &core::Pod) -> impl Iterator<Item = Option<&str>> {
    pod.spec.iter().flat_map(|spec| &spec.containers).map(|container| container.image.as_deref())
}
