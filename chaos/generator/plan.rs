//! A plan: a cluster, its applications, and what happens to them. All times are in seconds.

use std::fmt;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};

use super::Application;

/// One failover test.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Plan {
    /// The masters `m1`, `m2` and so on, and then the workers `n1`, `n2` and so on.
    pub machines: Vec<Machine>,
    /// All but the hogs serve before the first step.
    pub applications: Vec<Application>,
    /// Steps may overlap. A fault waits while its machine has another, and steps with `hactl cluster` wait for each
    /// other. A restore or recovery does not overlap with a rollout, drain or hog, which it would undo.
    pub steps: Vec<Step>,
}

/// A machine of the cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Machine {
    /// Also the name of its Node.
    pub name: String,
    /// Whether it is a voting master.
    pub is_master: bool,
    /// Whether it runs pods.
    pub is_node: bool,
    /// The value of its Node's label `topology.kubernetes.io/zone`.
    pub zone: Option<String>,
}

/// An action and its time.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Step {
    /// Seconds from the moment at which all applications serve.
    pub at: u64,
    /// Seconds until the action is undone. An action that is not undone takes as long as it needs.
    pub seconds: u64,
    /// What happens.
    pub action: Action,
}

/// What a step does.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Action {
    /// A machine has a fault, which flaps if it occurs several times.
    Fault {
        /// The victim.
        machine: String,
        /// What happens to it.
        fault: Fault,
        /// Number of occurrences, each of which lasts for the step's seconds.
        times: u64,
        /// Seconds between two occurrences.
        pause: u64,
    },
    /// The switch is off, so no machine reaches another. Runners see a [`Fault::Cut`] of each.
    SwitchOff,
    /// The pod template of this application changes, unless it has changed already.
    Rollout(String),
    /// This node is cordoned and its pods are evicted, except for those of DaemonSets and those that need a peer. It is
    /// uncordoned at the end.
    Drain(String),
    /// This application, which is a hog, is created. It is deleted at the end.
    Exhaust(String),
    /// A Ready pod of this application is deleted with a grace period of zero.
    ForceDelete(String),
    /// All machines shut down at once, as by a UPS, and boot at the end. Runners see a [`Fault::Reboot`] of each.
    Shutdown,
    /// The masters reboot one machine after another.
    Reboot,
    /// The masters install the next build on one machine after another.
    Upgrade,
    /// They do the same, and at the end they install the first build again.
    Downgrade,
    /// A snapshot is saved, and the pods of an application are deleted. If it has a shared claim, their nodes are
    /// cordoned first, so that it moves. At the end the snapshot is restored, and all other masters rejoin.
    Restore {
        /// The master that restores the snapshot.
        master: String,
        /// The application whose pods are then newer than the snapshot.
        application: String,
        /// Whether the restore ignores the current state, as when that is lost.
        is_snapshot_only: bool,
    },
    /// All masters but this one lose power, and it recovers the cluster. At the end they boot and are replaced.
    Recover(String),
    /// This master is replaced by a new member on the same machine.
    Replace(String),
    /// A worker loses power, and its Node is deleted. It comes back with its old disk, and spends the step's seconds
    /// with its cable and as many without. Then it leaves by force and joins again.
    Remove {
        /// The worker.
        machine: String,
        /// Whether it first boots with its cable, and then boots again without. Otherwise it boots without the cable,
        /// which is plugged in later.
        has_masters: bool,
    },
}

/// A fault of one machine.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Fault {
    /// No frame passes to or from it.
    Cut,
    /// No frame reaches it.
    CutInbound,
    /// No frame leaves it.
    CutOutbound,
    /// No frame passes between it and this other machine.
    CutPair(String),
    /// Its link drops full-sized frames.
    DropLargeFrames,
    /// Its link loses this percentage of the frames.
    Loss(u64),
    /// All its processes stand still, while its kernel responds.
    Freeze,
    /// It loses power, and boots at the end.
    PowerLoss,
    /// It shuts down in good order, and boots at the end.
    Reboot,
    /// hactl's disk completes no write.
    HungDisk,
    /// hactl is killed and stays down, while the containers keep running.
    Kill,
}

impl Machine {
    /// Returns the machines of a cluster without zones.
    pub(super) fn cluster(masters: u64, are_masters_nodes: bool, workers: u64) -> Vec<Self> {
        let master =
            |number: u64| Self { name: format!("m{number}"), is_master: true, is_node: are_masters_nodes, zone: None };
        let worker = |number: u64| Self { name: format!("n{number}"), is_master: false, is_node: true, zone: None };
        (1..=masters).map(master).chain((1..=workers).map(worker)).collect()
    }
}

impl Action {
    /// Returns the name under which it is counted, such as `reboot`.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Fault { .. } | Self::SwitchOff => "fault",
            Self::Rollout(_) => "rollout",
            Self::Drain(_) => "drain",
            Self::Exhaust(_) => "hog",
            Self::ForceDelete(_) => "forced deletion",
            Self::Shutdown => "shutdown",
            Self::Reboot => "reboot",
            Self::Upgrade => "upgrade",
            Self::Downgrade => "downgrade",
            Self::Restore { .. } => "restore",
            Self::Recover(_) => "recover",
            Self::Replace(_) => "replace",
            Self::Remove { .. } => "removal",
        }
    }
}

impl Step {
    /// Returns the second at which the step is over.
    pub fn end(&self) -> u64 {
        match self.action {
            Action::Fault { times, pause, .. } => self.at + times * self.seconds + times.saturating_sub(1) * pause,
            _ => self.at + self.seconds,
        }
    }
}

impl Plan {
    /// Reads a plan from a JSON file.
    ///
    /// # Errors
    /// Fails if the file is unreadable or no valid plan.
    pub fn read(path: &Path) -> Result<Self> {
        let text = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        let plan: Self = serde_json::from_slice(&text).with_context(|| format!("{} is no plan", path.display()))?;
        ensure!(
            plan.is_valid(),
            "{} lacks a master, a node or something that a step names, has an application that is not as replicated or \
             stateless as it declares, or has both a removal and a local claim",
            path.display()
        );
        Ok(plan)
    }

    /// Writes the plan as a JSON file.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write(&self, path: &Path) -> Result<()> {
        let text = serde_json::to_vec_pretty(self)?;
        std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
    }

    /// Returns its size, such as `3 machines, 2 applications, 4 steps`.
    pub fn summary(&self) -> String {
        let Self { machines, applications, steps } = self;
        format!("{} machines, {} applications, {} steps", machines.len(), applications.len(), steps.len())
    }

    /// Returns the machines that run pods.
    pub fn nodes(&self) -> impl Iterator<Item = &Machine> {
        self.machines.iter().filter(|machine| machine.is_node)
    }

    /// Returns the masters.
    pub fn masters(&self) -> impl Iterator<Item = &Machine> {
        self.machines.iter().filter(|machine| machine.is_master)
    }

    /// Returns whether the machine with this name is a master.
    pub fn is_master(&self, name: &str) -> bool {
        self.masters().any(|master| master.name == name)
    }

    /// Returns the application with this name.
    pub fn application(&self, name: &str) -> Option<&Application> {
        self.applications.iter().find(|application| application.name == name)
    }

    /// Returns whether the plan has a master, a node, and everything that its steps name, and is fair to the cluster.
    pub(super) fn is_valid(&self) -> bool {
        let exists = |name: &str| self.machines.iter().any(|machine| machine.name == name);
        let has_local_claim = self.applications.iter().any(|application| application.storage.is_local_claim());
        let is_valid = |step: &Step| match &step.action {
            Action::Fault { machine, fault: Fault::CutPair(other), .. } => exists(machine) && exists(other),
            Action::Fault { machine, .. } | Action::Drain(machine) => exists(machine),
            Action::Rollout(name) | Action::Exhaust(name) | Action::ForceDelete(name) => {
                self.application(name).is_some()
            }
            Action::Restore { master, application, .. } => {
                self.is_master(master) && self.application(application).is_some()
            }
            Action::Recover(master) | Action::Replace(master) => self.is_master(master),
            // A local claim would be lost with the Node.
            Action::Remove { machine, .. } => exists(machine) && !self.is_master(machine) && !has_local_claim,
            Action::SwitchOff | Action::Shutdown | Action::Reboot | Action::Upgrade | Action::Downgrade => true,
        };
        let has_roles = self.masters().next().is_some() && self.nodes().next().is_some();
        has_roles && self.applications.iter().all(Application::is_truthful) && self.steps.iter().all(is_valid)
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "machines:")?;
        for machine in &self.machines {
            write!(out, " {}", machine.name)?;
            if !machine.is_node {
                write!(out, " (no node)")?;
            }
            if let Some(zone) = &machine.zone {
                write!(out, " (zone {zone})")?;
            }
        }
        for application in &self.applications {
            write!(out, "\n{application}")?;
        }
        self.steps.iter().try_for_each(|step| write!(out, "\n{step}"))
    }
}

impl fmt::Display for Step {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "at {} s: ", self.at)?;
        let seconds = self.seconds;
        match &self.action {
            Action::Fault { machine, fault, times: 1, .. } => write!(out, "{fault:?} of {machine} for {seconds} s"),
            Action::Fault { machine, fault, times, pause } => {
                write!(out, "{fault:?} of {machine} for {seconds} s, {times} times, {pause} s apart")
            }
            Action::SwitchOff => write!(out, "the switch is off for {seconds} s"),
            Action::Rollout(application) => write!(out, "rollout of {application}"),
            Action::Drain(node) => write!(out, "drain of {node} for {seconds} s"),
            Action::Exhaust(application) => write!(out, "{application} runs for {seconds} s"),
            Action::ForceDelete(application) => write!(out, "forced deletion of a pod of {application}"),
            Action::Shutdown => write!(out, "all machines shut down for {seconds} s"),
            Action::Reboot => write!(out, "reboot of the cluster"),
            Action::Upgrade => write!(out, "upgrade"),
            Action::Downgrade => write!(out, "upgrade, and downgrade after {seconds} s"),
            Action::Restore { master, application, is_snapshot_only } => {
                let what = if *is_snapshot_only { "restore of only that" } else { "restore" };
                write!(out, "snapshot, new pods of {application}, and {what} on {master} after {seconds} s")
            }
            Action::Recover(master) => write!(out, "recovery from {master}, which is alone for {seconds} s"),
            Action::Replace(master) => write!(out, "replacement of {master}"),
            Action::Remove { machine, has_masters } => {
                let first = if *has_masters { "with" } else { "without" };
                write!(out, "removal of {machine}, which comes back {first} masters for {seconds} s")
            }
        }
    }
}
