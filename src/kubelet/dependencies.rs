//! What the program that runs a kubelet provides: the external systems, and the work that they make unnecessary.

use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;
use rpc::pb;
use tokio::runtime::Handle;

use crate::client::uplink::MasterConnector;
use crate::fencing::guard::FencingGuard;
use crate::host::Host;
use crate::runtime::ContainerRuntimeServices;

/// The external systems that a kubelet uses. Tests, simulations and hollow nodes replace them with fakes.
#[derive(Clone)]
pub struct KubeletDependencies {
    /// The container runtime that runs the pods.
    pub services: ContainerRuntimeServices,
    /// Opens sessions with the masters.
    pub uplink: Arc<dyn MasterConnector>,
    /// Provides statistics and identifiers of the machine.
    pub host: Arc<dyn Host>,
    /// Stops pods whose fencing leases expire.
    pub guard: Arc<dyn FencingGuard>,
    /// Adapts the kubelet to these systems.
    pub options: Options,
}

/// Choices for a program that runs many kubelets on fakes. A real node and the simulation use the default.
#[derive(Clone, Debug)]
pub struct Options {
    /// The Tokio runtime of the session and its connection, if it is not that of the other tasks.
    pub session_runtime: Option<Handle>,
    /// Maximum number of assignments that are queued while one is being applied. At least 1.
    pub max_queued_assignments: usize,
    /// Changes each assigned pod before its worker sees it.
    pub adapt_pod: fn(&mut core::Pod),
    /// The usage that is reported for every container, in place of samples.
    pub fixed_usage: Option<pb::Used>,
    /// Whether Ready pods are synced periodically, in case the container runtime has lost an event.
    pub resyncs_ready_pods: bool,
    /// Whether containers get mounts: their volumes, the files in `/etc` and a termination log.
    pub prepares_mounts: bool,
    /// Whether the checkpoint is written to the data directory.
    pub writes_checkpoint: bool,
    /// Whether image garbage collection, evictions and storage limits are active.
    pub reclaims_resources: bool,
    /// Whether the node's storage and container runtime are checked regularly.
    pub checks_health: bool,
    /// Announces the machine's shutdown, in place of SIGPWR and systemd-logind.
    pub shutdown_notice: Option<Arc<tokio::sync::Notify>>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            session_runtime: None,
            max_queued_assignments: 16,
            adapt_pod: |_| {},
            fixed_usage: None,
            resyncs_ready_pods: true,
            prepares_mounts: true,
            writes_checkpoint: true,
            reclaims_resources: true,
            checks_health: true,
            shutdown_notice: None,
        }
    }
}
