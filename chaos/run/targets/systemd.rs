//! Three Debian machines of the `lab` crate, installed as documented: each is a master and a node, and systemd
//! runs hactl. Needs root. The machines are powered off when this process ends, however it ends.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use futures::future::try_join_all;
use lab::{Backend, Lab, Machine, Role, Spec, Topology};
use tokio::process::Command;

use super::{Capability, ProcessSignal, Target, TargetMachine, blocking, run, run_hactl, shell_quote};

/// The machines' names, which are also their names as masters and as nodes.
pub const MACHINES: [&str; 3] = ["m1", "m2", "m3"];
/// The name of a fourth machine, which is only a node and exists only if a scenario adds it.
pub const SPARE_NODE: &str = "m4";
/// Path of the chaos binary on every machine, so that pods can run it.
pub const CHAOS_PROGRAM: &str = "/usr/local/bin/chaos";
/// Path of the PostgreSQL image's root file system on every machine.
pub const POSTGRES_ARCHIVE: &str = "/opt/postgres.tar";
/// The name under which that image is imported. It has the C and C++ libraries that the chaos binary needs.
pub const POSTGRES_IMAGE: &str = "hactl.local/postgres:17";

const PROGRAM: &str = "/usr/local/bin/hactl";

/// Returns a machine's flavour and the major versions of Docker that it may have. If `HACTL_NEWER_DOCKER` is set, all
/// machines but the second have the Docker of Debian unstable.
fn flavour(machine: &str) -> (&'static str, std::ops::RangeInclusive<u32>) {
    let is_newer = std::env::var_os("HACTL_NEWER_DOCKER").is_some() && machine != MACHINES[1];
    if is_newer { ("newer", 28..=u32::MAX) } else { ("stable", 26..=26) }
}

fn spec(name: &str, number: u8, role: Role) -> Spec {
    Spec { flavour: flavour(name).0, ..Spec::new(name, number, role) }
}

/// Chaos target of three Debian machines on this host, on which systemd runs hactl.
pub struct SystemdTarget {
    program: PathBuf,
    dir: PathBuf,
    topology: Topology,
    lab: OnceLock<Arc<Lab>>,
}

impl SystemdTarget {
    /// Creates the target without starting it.
    ///
    /// # Errors
    /// Fails if `dir` exists.
    pub fn new(program: PathBuf, dir: &Path, settings: &[(String, String)]) -> Result<Self> {
        ensure!(!dir.exists(), "{} exists; the target systemd creates a cluster of its own", dir.display());
        let topology = Topology {
            machines: MACHINES.into_iter().zip(1..).map(|(name, number)| spec(name, number, Role::Combined)).collect(),
            settings: settings.iter().map(|(name, value)| format!("--{name}={value}")).collect(),
            ..Topology::default()
        };
        Ok(Self { program, dir: std::path::absolute(dir)?, topology, lab: OnceLock::new() })
    }

    fn lab(&self) -> Result<Arc<Lab>> {
        self.lab.get().cloned().context("the lab has not started")
    }

    /// Boots [`SPARE_NODE`] and joins it to the cluster.
    ///
    /// # Errors
    /// When it does not boot or cannot join.
    pub async fn add_spare_node(&self) -> Result<()> {
        let topology = self.topology.clone();
        let first = self.machine(MACHINES[0])?;
        blocking(self.lab()?, move |lab| {
            let node = lab.add(spec(SPARE_NODE, 4, Role::Node))?;
            lab.join(&node, &first, &topology)
        })
        .await
    }

    /// Restores the last snapshot that the first machine has saved, and replaces the other masters.
    ///
    /// # Errors
    /// When a command fails.
    pub async fn restore_snapshot(&self) -> Result<()> {
        blocking(self.lab()?, |lab| {
            let [first, others @ ..] = MACHINES;
            lab.restore_snapshot(lab.machine(first)?.as_ref())?;
            others.into_iter().try_for_each(|name| lab.machine(name)?.replace_master())
        })
        .await
    }

    /// Returns the lab's directory on this host.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the path on this host of the binary with which the machines are installed.
    pub fn local_program(&self) -> &Path {
        &self.program
    }

    /// Runs a shell script beside the machines, where `kubectl` talks to the first one. Returns its output.
    ///
    /// # Errors
    /// When the script fails.
    pub async fn workstation(&self, script: &str) -> Result<String> {
        let mut command = Command::new("sh");
        command.args(["-ec", script]).env("KUBECONFIG", self.kubeconfig()).env("KUBECACHEDIR", self.dir.join("cache"));
        run(&mut command).await
    }

    /// Checks that a machine has the expected Docker version and cgroup setup, and that systemd runs hactl.
    async fn check_machine(&self, machine: &str) -> Result<()> {
        let unit = self.shell(machine, "systemctl is-enabled hactl && systemctl is-active hactl").await;
        unit.with_context(|| format!("the unit hactl is not enabled and active on {machine}"))?;

        let (flavour, majors) = flavour(machine);
        let format = "{{.ServerVersion}}, cgroup v{{.CgroupVersion}}, driver {{.CgroupDriver}}";
        let engine = self.shell(machine, &format!("docker info --format '{format}'")).await?;
        let major = engine.split('.').next().and_then(|major| major.parse().ok());
        let is_expected =
            major.is_some_and(|major| majors.contains(&major)) && engine.contains("cgroup v2, driver systemd");
        ensure!(is_expected, "{machine} of the flavour {flavour} has Docker {engine}");
        eprintln!("{machine}: Docker {}", engine.trim());
        Ok(())
    }
}

/// Provides the files that every machine has besides hactl.
pub fn provide_files(lab: &Lab) -> Result<()> {
    lab.provide(&std::env::current_exe()?, CHAOS_PROGRAM)?;
    lab.provide(&lab::images("stable")?.join("postgres.tar"), POSTGRES_ARCHIVE)?;
    if let Ok(mutant) = std::env::var("HACTL_MUTANT") {
        lab.provide_mutant(&mutant)?;
    }
    Ok(())
}

#[async_trait]
impl Target for SystemdTarget {
    fn name(&self) -> &'static str {
        "systemd"
    }

    fn capabilities(&self) -> Vec<Capability> {
        vec![Capability::Partitions, Capability::Nodes]
    }

    async fn up(&self) -> Result<()> {
        let lab = super::create_lab(Backend::Systemd, &self.program, &self.dir).await?;
        ensure!(self.lab.set(lab).is_ok(), "the lab was started before");
        blocking(self.lab()?, provide_files).await?;

        let topology = self.topology.clone();
        blocking(self.lab()?, move |lab| lab.start(&topology)).await?;
        try_join_all(MACHINES.map(|machine| self.check_machine(machine))).await?;

        let kubeconfig = self.shell(MACHINES[0], "cat \"$(hactl cluster kubeconfig)\"").await?;
        tokio::fs::write(self.kubeconfig(), kubeconfig).await.context("cannot write the kubeconfig")
    }

    async fn down(&self, keep: bool) -> Result<()> {
        let Some(lab) = self.lab.get() else { return Ok(()) };
        blocking(lab.clone(), move |lab| lab.stop(keep)).await
    }

    fn machine(&self, name: &str) -> Result<Arc<Machine>> {
        self.lab()?.machine(name)
    }

    fn masters(&self) -> Vec<TargetMachine> {
        self.topology.machines.iter().map(TargetMachine::from).collect()
    }

    fn nodes(&self) -> Vec<TargetMachine> {
        self.masters()
    }

    fn kubeconfig(&self) -> PathBuf {
        self.dir.join("admin.kubeconfig")
    }

    fn program(&self, _machine: &str) -> String {
        PROGRAM.to_owned()
    }

    fn data_dir(&self, _machine: &str) -> String {
        "/var/lib/hactl".to_owned()
    }

    async fn signal(&self, machine: &str, signal: ProcessSignal) -> Result<()> {
        blocking(self.machine(machine)?, move |machine| machine.signal(signal)).await
    }

    async fn start(&self, machine: &str) -> Result<()> {
        blocking(self.machine(machine)?, Machine::start_hactl).await
    }

    async fn shell(&self, machine: &str, script: &str) -> Result<String> {
        let command = blocking(self.machine(machine)?, |machine| machine.command("sh")).await?;
        run(Command::from(command).args(["-c", script])).await
    }

    async fn hactl(&self, arguments: &[&str]) -> Result<String> {
        run_hactl(&self.program, &self.kubeconfig(), arguments).await
    }

    async fn docker(&self, arguments: &[&str]) -> Result<Option<String>> {
        let argv: Vec<String> = arguments.iter().map(|word| shell_quote(word)).collect();
        let script = format!("docker {}", argv.join(" "));
        Ok(Some(try_join_all(MACHINES.map(|machine| self.shell(machine, &script))).await?.concat()))
    }
}
