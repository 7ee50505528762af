//! What a pod's worker knows in addition to the containers that the runtime lists.
//!
//! **Invariant:** a fact is in [`PodProgress`] if it must survive a restart of the kubelet, and otherwise in
//! [`PodWorkerState`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;

use super::allocation::InsufficientResource;
use super::{ContainerKillReason, StopProgress};
use crate::runtime::{RuntimeContainer, label};

/// Progress of the image pull for one container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ImagePullState {
    /// The image is being pulled or checked.
    Pulling,
    /// The image is available on the node.
    Ready,
    /// The pull has failed `tries` times, most recently at `at`.
    Failed { reason: &'static str, message: String, at: Timestamp, tries: u32 },
}

/// A failed attempt to create a sandbox, start a container or resize it, kept for status and back-off.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodSyncFailure {
    /// Machine-readable reason, such as `FailedMount`.
    pub reason: &'static str,
    /// Human-readable description of the failure.
    pub message: String,
    /// Time of the latest failed attempt.
    pub at: Timestamp,
    /// Number of consecutive failed attempts.
    pub attempts: u32,
}

/// The state of a pod's fencing lease.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LeaseState {
    /// The pod needs no lease, or it has finished and can no longer write.
    #[default]
    Unguarded,
    /// The pod holds a lease.
    Held,
    /// The guard is terminating the pod, whose lease expires after the time `left`.
    Expiring { left: Duration },
    /// The lease has expired, or has not been granted yet.
    Missing,
}

impl LeaseState {
    /// Returns whether the pod's containers must be registered with the guard.
    pub fn is_guarded(self) -> bool {
        self != LeaseState::Unguarded
    }

    /// Returns whether the pod needs a lease and must not run.
    pub fn is_lacking(self) -> bool {
        match self {
            LeaseState::Unguarded | LeaseState::Held => false,
            LeaseState::Expiring { .. } | LeaseState::Missing => true,
        }
    }
}

/// Whether the stop signal waits for the proxies to stop sending traffic to the pod.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DrainState {
    /// The pod should run and is not suspended.
    #[default]
    Serving,
    /// No Service selected the pod when it began to terminate.
    Unneeded,
    /// The pod is terminating. It was last seen as a ready endpoint in this node's rules at `last_routed`.
    Draining { last_routed: Option<Timestamp> },
}

/// The facts about a pod that its worker keeps in memory.
#[derive(Debug, Clone, Default)]
pub struct PodWorkerState {
    /// Whether proxies may still send traffic to the terminating pod.
    pub drain: DrainState,
    /// The state of the pod's fencing lease.
    pub lease: LeaseState,
    /// Whether the pod's volumes must be mounted again, which needs a new sandbox. Only unmounting them clears it.
    pub has_stale_mounts: bool,
    /// Image pull states, by container name.
    pub images: BTreeMap<String, ImagePullState>,
    /// Failed actions, by container name. A sandbox failure is stored under `label::SANDBOX`, a resize failure under
    /// the container's ID.
    pub failures: BTreeMap<String, PodSyncFailure>,
    /// IDs of the running containers that have passed their startup probe or have none.
    pub started: BTreeSet<String>,
    /// IDs of the containers that are ready.
    pub ready: BTreeSet<String>,
    /// The identities with which containers were started, by container ID. `None` if the runtime has not revealed one.
    pub users: BTreeMap<String, Option<core::ContainerUser>>,
    /// Running containers that must be stopped, with the reason, by container ID.
    pub unhealthy: BTreeMap<String, ContainerKillReason>,
    /// IDs of the containers whose postStart hook is running or has failed.
    pub post_starting: BTreeSet<String>,
    /// The start and seconds of the grace period, if the node has failed the pod, for example by eviction. The start
    /// follows steps of the clock, unlike the time of the checkpointed failure, which the status shows.
    pub failed_by_node: Option<(Timestamp, i64)>,
    /// The start and seconds of the grace period, while a node shutdown keeps the pod's containers stopped.
    pub suspended: Option<(Timestamp, i64)>,
    /// The insufficient resource that keeps a requested resize pending.
    pub pending_resize: Option<InsufficientResource>,
    /// Set while the pod's sandbox must not start: a message that says which other pod may be in its way.
    pub predecessor: Option<String>,
    /// IDs of the containers that existed when the pod lost its fencing lease or its mounts, or when the machine
    /// stopped. Their exit does not count as a crash.
    pub interrupted: BTreeSet<String>,
    /// Whether another program restarted the newest sandbox, which has cut the pod's containers off the network.
    pub sandbox_restarted: bool,
}

impl PodWorkerState {
    /// Records that the exit of these containers will not be their own fault.
    pub fn interrupt(&mut self, containers: &[RuntimeContainer]) {
        self.interrupted = containers.iter().map(|container| container.id.clone()).collect();
    }
}

/// The facts about a pod that its checkpoint holds.
#[derive(Debug, Clone, Copy)]
pub struct PodProgress<'a> {
    /// Whether the pod has reached a terminal phase and must never start again.
    pub finished: bool,
    /// Whether the pod was terminated because it exceeded `activeDeadlineSeconds`.
    pub deadline_exceeded: bool,
    /// Whether this node has rejected, evicted or shut down the pod.
    pub has_failure: bool,
    /// Whether the phase in the pod's last computed status is `Succeeded` or `Failed`.
    pub has_terminal_status: bool,
    /// The highest attempt number ever observed for each container, by name.
    pub attempts: &'a BTreeMap<String, u32>,
    /// IDs of the containers whose postStart hook has completed.
    pub post_started: &'a BTreeSet<String>,
    /// Progress of container terminations, by container ID.
    pub terminations: &'a BTreeMap<String, StopProgress>,
    /// Resources applied to running containers by in-place resize, by container ID.
    pub resized: &'a BTreeMap<String, core::ResourceRequirements>,
}

impl PodProgress<'_> {
    /// Returns whether a running container has completed its postStart hook or has none.
    pub fn is_post_start_done(&self, container: &RuntimeContainer) -> bool {
        container.label(label::POST_START).is_empty() || self.post_started.contains(&container.id)
    }
}
