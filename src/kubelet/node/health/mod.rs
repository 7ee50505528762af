//! Checks that the node's disks and container runtime complete work, and decides whether the node is Ready.
//!
//! **Invariant:** only work that the kubelet has chosen itself can make the node not Ready. The work for a pod depends
//! on a tenant's image and volumes, so its failure is no more than a reason to check.

mod disk;
mod runtime;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;

use base::disk_latency::SyncMonitor;
use base::health::Conditions;
use objects::kinds::SHUTDOWN_MESSAGE;
use problem::Code;
use rpc::node_problems::{NodeCheck, NodeProblemRegistry};
use tokio::sync::watch;

pub use self::runtime::StartTracker;
use crate::host::Host;
use crate::network::bridge_manager::PodBridgeError;
use crate::node::NodeHealth;
use crate::runtime::{Error, RuntimeService};

const DISK_STALLED: &str = "DiskStalled";
const DISK_FAILED: &str = "DiskFailed";
const RUNTIME_STALLED: &str = "RuntimeStalled";
const RUNTIME_NOT_READY: &str = "ContainerRuntimeNotReady";
const KUBELET_STALLED: &str = "KubeletStalled";

/// The codes of the problems that make a node not Ready, each with the reason of the Ready condition. A cause comes
/// before its effects.
const FAULTS: [(Code, &str); 6] = [
    (Code::DiskStalled, DISK_STALLED),
    (Code::DiskFailed, DISK_FAILED),
    (Code::DiskFull, DISK_FAILED),
    (Code::RuntimeStalled, RUNTIME_STALLED),
    (Code::ContainerRuntimeNotReady, RUNTIME_NOT_READY),
    (Code::LoopStalled, KUBELET_STALLED),
];

/// The fields of a Ready condition that is False.
pub struct NotReady {
    /// The cause in CamelCase, by which the masters decide whether the node can still stop pods.
    pub reason: &'static str,
    /// The cause and its remedy.
    pub message: String,
}

fn first_fault(problems: &Conditions<NodeCheck>) -> Option<NotReady> {
    FAULTS.into_iter().find_map(|(code, reason)| {
        let (_, problem) = problems.iter().find(|(_, problem)| problem.code == code)?;
        Some(NotReady { reason, message: problem.to_string() })
    })
}

/// Returns whether a disk or the container runtime completes no work.
pub fn is_machine_sick(problems: &Conditions<NodeCheck>) -> bool {
    first_fault(problems).is_some_and(|fault| fault.reason != KUBELET_STALLED)
}

/// Returns the reason and message with which the node is not Ready, or `None` if it is Ready.
pub fn verdict(health: &NodeHealth) -> Option<NotReady> {
    if let Some(fault) = first_fault(&health.problems) {
        return Some(fault);
    }
    if let Some(error) = &health.runtime_error {
        return Some(NotReady { reason: RUNTIME_NOT_READY, message: error.to_string() });
    }
    if health.shutting_down {
        return Some(NotReady { reason: "KubeletNotReady", message: SHUTDOWN_MESSAGE.to_owned() });
    }

    let error = health.network_error.as_ref()?;
    let reason = match error {
        // The bridge is checked only after the runtime has returned. Its pods serve meanwhile, and must stay Ready.
        PodBridgeError::RuntimeUnavailable | PodBridgeError::Runtime(Error::Unavailable(_)) => RUNTIME_NOT_READY,
        _ => "NetworkNotReady",
    };
    Some(NotReady { reason, message: error.to_string() })
}

/// The task that raises and clears the problems `Disk` and `Runtime`.
#[derive(Clone)]
pub struct Monitor {
    /// The node's data directory.
    pub data_dir: PathBuf,
    /// The monitor of its file system, which a master on this machine feeds too.
    pub disk: SyncMonitor,
    /// Writes to the disks.
    pub host: Arc<dyn Host>,
    /// The runtime to check.
    pub runtime: Arc<dyn RuntimeService>,
    /// The container starts of the node's pods.
    pub starts: Arc<StartTracker>,
    /// Receives the results.
    pub problems: NodeProblemRegistry,
}

impl Monitor {
    /// Checks the disks and the runtime until the future is dropped. Neither check waits for the other.
    pub async fn run(self) {
        let runtime_dirs = watch::Sender::default();
        let disk_latency = watch::Sender::default();
        let disk_requests = tokio::sync::Notify::new();
        let disks = disk::run(&self, runtime_dirs.subscribe(), disk_latency.clone(), &disk_requests);
        let checker = runtime::Checker::new(&self, runtime_dirs, disk_latency.subscribe(), &disk_requests);
        tokio::join!(disks, checker.run());
    }
}
