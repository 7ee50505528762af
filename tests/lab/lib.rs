//! Machines for tests and chaos runs, and the faults that they can suffer.
//!
//! ```no_run
//! # use lab::{Backend, Fault, Lab, Topology};
//! let lab = Lab::new(Backend::Systemd, "target/debug/hactl")?;
//! lab.start(&Topology::combined(3))?;
//! lab.machine("m2")?.inject(Fault::Unplug)?;
//! lab.machine("m2")?.heal(Fault::Unplug)?;
//! # anyhow::Ok(())
//! ```
//!
//! A watchdog process removes the lab when its owner stops it, drops it or is killed. The directory with the logs stays
//! after a panic or a kill. The lab never changes the host's firewall or clock.
//!
//! The lab knows hactl only as a program. All functions block, with a timeout; async callers use `spawn_blocking`.

mod cluster;
mod command;
mod disk;
mod docker;
mod fault;
mod host;
mod link;
mod machine;
mod network;
mod operator;
mod systemd;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;

pub use cluster::{Role, Topology};
pub use command::{run, shell_quote, wait_for};
pub use docker::Docker;
pub use fault::{Direction, Fault, drop_rules};
use host::Host;
pub use machine::{Disk, Machine, ProcessSignal, Spec};
pub use network::{Stack, ipv6_of, isolate_process};
pub use systemd::{SHARED_DIR, images, unless_gone};

/// What a lab's machines are made of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backend {
    /// Processes of `hactl local`, on the host's loopback address and with the host's Docker.
    Processes,
    /// A network namespace, a cgroup and optionally a Docker daemon per machine. Files are the host's. Needs root.
    Namespaces,
    /// Debian containers with systemd and Docker, in which hactl is installed as documented. Needs root.
    Systemd,
}

/// A set of machines and their network. Dropping it removes them.
pub struct Lab {
    host: Arc<Host>,
    machines: Mutex<Vec<Arc<Machine>>>,
    /// `None` once the lab has stopped.
    watchdog: Mutex<Option<Child>>,
    isolation: Option<network::Isolation>,
}

impl Lab {
    /// Creates a lab without machines in a temporary directory. `program` is the hactl binary.
    ///
    /// Except with [`Backend::Processes`], the calling thread becomes the lab's router until it drops the lab: it, and
    /// the threads and processes that it starts, reach the machines and nothing else. See also [`isolate_process`].
    ///
    /// # Errors
    /// When the directory or the network cannot be created.
    pub fn new(backend: Backend, program: impl AsRef<Path>) -> Result<Self> {
        Self::in_dir(backend, program, &tempfile::Builder::new().prefix("lab").tempdir()?.keep())
    }

    /// Like [`Self::new`], in a directory that the lab takes over. Its path must be short enough for Unix sockets.
    ///
    /// # Errors
    /// When the directory or the network cannot be created.
    pub fn in_dir(backend: Backend, program: impl AsRef<Path>, dir: &Path) -> Result<Self> {
        let host = Arc::new(Host::new(backend, program.as_ref(), dir)?);
        let watchdog = Mutex::new(Some(host.spawn_watchdog()?));
        let mut lab = Self { host, machines: Mutex::default(), watchdog, isolation: None };

        if backend != Backend::Processes {
            lab.isolation = network::isolate_thread()?;
            lab.host.create_router()?;
        }
        Ok(lab)
    }

    /// Returns the lab's directory, which has a directory with the logs of each machine.
    pub fn dir(&self) -> &Path {
        &self.host.dir
    }

    /// Creates a machine and boots it, without starting hactl.
    ///
    /// # Errors
    /// When the name is taken or the machine does not boot.
    pub fn add(&self, spec: Spec) -> Result<Arc<Machine>> {
        ensure!(self.machine(&spec.name).is_err(), "the lab already has a machine {}", spec.name);
        let machine = Arc::new(Machine::new(self.host.clone(), spec));
        self.machines.lock().push(machine.clone());
        machine.create().with_context(|| format!("failed to create machine {}", machine.name()))?;
        Ok(machine)
    }

    /// Like [`Self::add`], for several machines in parallel. Returns them in the same order.
    ///
    /// # Errors
    /// When a machine cannot be added.
    pub fn add_all(&self, specs: &[Spec]) -> Result<Vec<Arc<Machine>>> {
        std::thread::scope(|scope| {
            let boots = Vec::from_iter(specs.iter().map(|spec| scope.spawn(|| self.add(spec.clone()))));
            boots.into_iter().map(|boot| boot.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
        })
    }

    /// Returns a machine by its name.
    ///
    /// # Errors
    /// When there is no such machine.
    pub fn machine(&self, name: &str) -> Result<Arc<Machine>> {
        let found = self.machines.lock().iter().find(|machine| machine.name() == name).cloned();
        found.with_context(|| format!("the lab has no machine {name}"))
    }

    /// Removes the lab's processes, containers, mounts and links, and its directory unless `keep` is set. Does nothing
    /// the second time.
    ///
    /// # Errors
    /// When something could not be removed. The directory is then kept.
    pub fn stop(&self, keep: bool) -> Result<()> {
        let Some(mut watchdog) = self.watchdog.lock().take() else { return Ok(()) };
        let machines = self.machines.lock().clone();
        if keep && self.host.backend == Backend::Systemd {
            for machine in &machines {
                if let Err(error) = machine.save_journal() {
                    eprintln!("failed to save the journal of {}: {error:#}", machine.name());
                }
            }
        }

        let verdict = if keep { "keep" } else { "remove" };
        writeln!(watchdog.stdin.take().context("the watchdog has no input")?, "{verdict}")?;
        // Each step of the watchdog has its own timeout.
        let output = watchdog.wait_with_output()?;
        if self.dir().exists() {
            eprintln!("the lab's logs and data are in {}", self.dir().display());
        }
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        machines.iter().try_for_each(|machine| machine.reap())
    }

    /// Prints the end of each machine's hactl log to standard error. Systemd machines have a journal instead.
    pub fn print_logs(&self) {
        for machine in self.machines.lock().iter() {
            eprintln!("--- {}\n{}", machine.name(), machine.log_tail("hactl"));
        }
    }

    /// Returns the path of the administrator's kubeconfig, which [`Self::start`] writes.
    pub fn kubeconfig(&self) -> PathBuf {
        self.dir().join("admin.kubeconfig")
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        let has_failed = std::thread::panicking();
        if has_failed && self.host.backend != Backend::Systemd {
            self.print_logs();
        }
        if let Err(error) = self.stop(has_failed) {
            eprintln!("failed to clean up the lab: {error:#}");
        }
    }
}
