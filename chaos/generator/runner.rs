//! What a cluster must offer to run a plan.
//!
//! The caller creates the plan's machines. The generator does the rest: it labels zones, deploys, times the steps,
//! rolls out, drains, observes, and waits until the cluster has settled.

use anyhow::Result;
use async_trait::async_trait;
use http::{Method, StatusCode};
use serde_json::Value;

use super::{Application, Fault, Observation};

/// A running cluster with the machines of a plan. Its methods are called concurrently on one task, and must not block.
/// An error ends the run without a verdict, unless stated otherwise.
#[async_trait]
pub trait Runner: Sync {
    /// Returns an application's container: `image`, `command`, and `readinessProbe` if it has one. It must honour
    /// `start_seconds` and `hog`. The generator adds the name, the requests and the volume.
    fn container(&self, application: &Application) -> Value;

    /// Sends one request as an administrator to a master that serves, and returns the status of the response. The body
    /// of a PATCH is a JSON merge patch. An error means that no response came in time, and the request is repeated.
    async fn request(&self, method: Method, path: &str, body: Option<&Value>) -> Result<StatusCode>;

    /// Starts a fault, and returns when it is in effect. A machine has one fault at a time.
    async fn inject(&self, machine: &str, fault: &Fault) -> Result<()>;

    /// Ends a fault, without waiting for the cluster to recover.
    async fn heal(&self, machine: &str, fault: &Fault) -> Result<()>;

    /// Restarts hactl gracefully, as an upgrade does, on a machine that has no fault meanwhile.
    async fn restart(&self, machine: &str) -> Result<()>;

    /// Lowers `disk-reserve` for the next start if the master's disk is full, and returns whether it was.
    async fn lower_disk_reserve(&self, master: &str) -> Result<bool>;

    /// Returns what is the case now. It is called twice a second, and should take at most a second during any fault.
    async fn observe(&self) -> Result<Observation>;
}
