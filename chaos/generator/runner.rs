//! What a cluster must offer to run a plan.
//!
//! The caller creates the plan's machines. The generator does the rest: it labels zones, deploys, times the steps,
//! rolls out, drains, deletes, observes, and waits until the cluster has settled.

use anyhow::Result;
use async_trait::async_trait;
use http::{Method, StatusCode};
use serde_json::Value;

use super::{Application, Fault, Observation};

/// A command of the operator, as the guides give it. A variant's string names the machine that runs it, which
/// has no other command and no fault meanwhile. For the others the runner picks any master that serves.
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// `hactl cluster reboot`. A machine that the masters reboot boots again by itself.
    Reboot,
    /// `hactl cluster upgrade --to` the next build, which differs from the first only in its checksum or version.
    Upgrade,
    /// `hactl cluster upgrade --to` the first build.
    Downgrade,
    /// `hactl cluster snapshot save`, to a file that replaces this master's last one.
    SaveSnapshot(String),
    /// `hactl cluster snapshot restore --yes --start`, of the file that this master saved last.
    Restore {
        /// The master that runs it.
        master: String,
        /// Whether it has `--snapshot-only`, so that nothing of the current state is kept.
        is_snapshot_only: bool,
    },
    /// `hactl cluster recover --from-this-member --yes`.
    Recover(String),
    /// `hactl cluster replace`. After a restore or recovery on another master, it waits for the rejoin.
    Replace(String),
    /// `hactl cluster leave --force` and `hactl cluster join`, on a worker whose Node was deleted.
    Rejoin(String),
}

impl Command {
    /// Returns the machine that must run it, if that matters.
    pub(super) fn machine(&self) -> Option<&str> {
        match self {
            Self::Reboot | Self::Upgrade | Self::Downgrade => None,
            Self::SaveSnapshot(name)
            | Self::Restore { master: name, .. }
            | Self::Recover(name)
            | Self::Replace(name)
            | Self::Rejoin(name) => Some(name),
        }
    }
}

/// How a [`Command`] ended.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// It succeeded.
    Done,
    /// hactl refused it, gave up, rolled it back or skipped a machine, with this message. The generator repeats it.
    Refused(String),
}

/// A running cluster with the machines of a plan. Its methods are called concurrently on one task, and must not block.
/// An error ends the run without a verdict, unless stated otherwise.
#[async_trait]
pub trait Runner: Sync {
    /// Returns an application's container: `image`, `command`, and `readinessProbe` if it has one. It must honour
    /// `start_seconds`, `stop_seconds`, `needs_peer` and `hog`, and keep its records in its `storage` from before it
    /// serves until it exits. The generator adds the name, the requests and the volume.
    fn container(&self, application: &Application) -> Value;

    /// Returns the directory of an application's shared claim, which has the same path and contents on all machines.
    fn shared_directory(&self, application: &Application) -> String;

    /// Sends one request as an administrator to a master that serves, and returns the status of the response. The body
    /// of a PATCH is a JSON merge patch. An error means that no response came in time, and the request is repeated.
    async fn request(&self, method: Method, path: &str, body: Option<&Value>) -> Result<StatusCode>;

    /// Starts a fault, and returns when it is in effect. A machine has one fault at a time, except that it can be
    /// cut off while it has no power, and then boots so.
    async fn inject(&self, machine: &str, fault: &Fault) -> Result<()>;

    /// Ends a fault, without waiting for the cluster to recover.
    async fn heal(&self, machine: &str, fault: &Fault) -> Result<()>;

    /// Runs a command, and returns when its work has ended, also if the masters do that work and the terminal's machine
    /// fails. If a reboot or upgrade is still running from an earlier call, it is followed instead. Commands run one
    /// at a time, while faults begin and end: one can hit a machine that the masters are rebooting.
    async fn operate(&self, command: &Command) -> Result<Outcome>;

    /// Returns whether `hactl cluster status` says "Nothing is wrong", with or without notes, but not if it says so
    /// only of "the masters or the nodes". Without a response within a few seconds it is `false`. It is called at most
    /// every five seconds.
    async fn is_status_ok(&self) -> Result<bool>;

    /// Restarts hactl gracefully on a machine that has no fault meanwhile.
    async fn restart(&self, machine: &str) -> Result<()>;

    /// Lowers `disk-reserve` for the next start if the master's disk is full, and returns whether it was.
    async fn lower_disk_reserve(&self, master: &str) -> Result<bool>;

    /// Returns what is the case now. It is called twice a second, and should take at most a second during any fault.
    /// The instances are read last.
    async fn observe(&self) -> Result<Observation>;
}
