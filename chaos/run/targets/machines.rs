//! The targets `local` and `lab`: separate masters and nodes on machines of the `lab` crate, which are processes of
//! `hactl local` or network namespaces.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use anyhow::{Context, Result, bail, ensure};
use async_trait::async_trait;
use lab::{Backend, Disk, Lab, Machine, Role, Spec, Topology};
use serde_json::Value;
use tokio::process::Command;

use super::{
    Capability, ClusterSpec, ProcessSignal, Target, TargetMachine, blocking, restore_arguments, run, run_hactl,
};

/// Size of a master's small file system, in MiB.
const SMALL_DISK_MIB: u64 = 256;
/// The machine that has only the private Docker daemon which the nodes of the target `local` share.
const ENGINE: &str = "engine";

/// Chaos target whose machines are on this host.
pub struct LabDriver {
    backend: Backend,
    program: PathBuf,
    dir: PathBuf,
    /// Whether the directory belongs to the user, and is never removed.
    keep_dir: bool,
    spec: ClusterSpec,
    lab: OnceLock<Arc<Lab>>,
}

impl LabDriver {
    /// Creates the target `lab` without starting it. Fails if `dir` exists.
    pub fn namespaces(program: PathBuf, dir: PathBuf, spec: ClusterSpec) -> Result<Self> {
        ensure!(!dir.exists(), "{} exists; the target lab creates a cluster of its own", dir.display());
        let dir = std::path::absolute(dir)?;
        Ok(Self { backend: Backend::Namespaces, program, dir, keep_dir: false, spec, lab: OnceLock::new() })
    }

    /// Creates the target `local` without starting it. Fails if `dir` holds a cluster and the scenario needs special
    /// features.
    pub fn processes(program: PathBuf, dir: PathBuf, keep_dir: bool, spec: ClusterSpec) -> Result<Self> {
        let dir = std::path::absolute(dir)?;
        if dir.join("local.json").exists() && (spec.shim || spec.small_disks || spec.private_docker) {
            bail!("the cluster in {} was made without what this scenario needs; leave --dir out", dir.display());
        }
        Ok(Self { backend: Backend::Processes, program, dir, keep_dir, spec, lab: OnceLock::new() })
    }

    fn is_local(&self) -> bool {
        self.backend == Backend::Processes
    }

    fn has_shared_engine(&self) -> bool {
        self.is_local() && self.spec.private_docker
    }

    /// Returns the machine that runs a node's Docker daemon.
    fn engine_of(&self, node: &str) -> Result<Arc<Machine>> {
        self.machine(if self.has_shared_engine() { ENGINE } else { node })
    }

    /// Returns the machines that `local.json` lists, or `None` if there is no local cluster.
    fn local_machines(&self, role: Role) -> Option<Vec<TargetMachine>> {
        let layout: Value = serde_json::from_slice(&std::fs::read(self.dir.join("local.json")).ok()?).ok()?;
        let describe = |entry: &Value| {
            let endpoint = |scheme: &str, port: &str| {
                if role.is_master() { format!("{scheme}127.0.0.1:{}", entry[port]) } else { String::new() }
            };
            Some(TargetMachine {
                name: entry["name"].as_str()?.to_owned(),
                api: endpoint("https://", "api"),
                peer: endpoint("", "peer"),
                address: "127.0.0.1".to_owned(),
            })
        };
        layout[if role.is_master() { "masters" } else { "nodes" }].as_array()?.iter().map(describe).collect()
    }

    /// Adds the machines that an existing local cluster has beyond those of the scenario.
    async fn adopt_local_machines(&self) -> Result<()> {
        for role in [Role::Master, Role::Node] {
            for machine in self.with_role(role) {
                if self.machine(&machine.name).is_err() {
                    let spec = Spec { docker: None, ..Spec::new(&machine.name, 1, role) };
                    blocking(self.lab()?, |lab| lab.add(spec)).await?;
                }
            }
        }
        Ok(())
    }

    fn lab(&self) -> Result<Arc<Lab>> {
        self.lab.get().cloned().context("the lab has not started")
    }

    fn topology(&self) -> Result<Topology> {
        let mut topology = Topology::separate(self.spec.masters, self.spec.nodes);
        topology.settings = self.spec.settings.iter().map(|(name, value)| format!("--{name}={value}")).collect();
        for machine in &mut topology.machines {
            machine.shim = self.spec.shim;
            if machine.role == Role::Master {
                let ip = machine.address;
                machine.arguments = vec![
                    format!("--advertise={ip}"),
                    format!("--listen-api={ip}:6443"),
                    format!("--listen-peer={ip}:6444"),
                ];
                machine.disk = if self.spec.small_disks { Disk::Small(SMALL_DISK_MIB) } else { Disk::Host };
                machine.memory_mib = self.spec.master_memory_mib;
            }
        }
        if self.has_shared_engine() {
            topology.settings.push(format!("--docker-host={}", self.machine(ENGINE)?.docker_host()));
        }
        Ok(topology)
    }

    fn with_role(&self, role: Role) -> Vec<TargetMachine> {
        if self.is_local() {
            return self.local_machines(role).unwrap_or_default();
        }
        let machines = Topology::separate(self.spec.masters, self.spec.nodes).machines;
        machines.iter().filter(|spec| spec.role == role).map(TargetMachine::from).collect()
    }

    async fn join(&self, machine: &str, via: &str) -> Result<()> {
        let machine = self.machine(machine)?;
        let via = self.machine(via)?;
        let topology = self.topology()?;
        blocking(self.lab()?, move |lab| lab.join(&machine, &via, &topology)).await
    }

    async fn wipe(&self, machine: &str) -> Result<()> {
        blocking(self.machine(machine)?, |machine| wipe_dir(&machine.data_dir())).await
    }
}

/// Removes the contents of a directory, which may be a mount point. The process log is kept for debugging.
fn wipe_dir(dir: &Path) -> Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.file_name().is_some_and(|name| name == "hactl.log") {
            continue;
        }
        let removed = if path.is_dir() { std::fs::remove_dir_all(&path) } else { std::fs::remove_file(&path) };
        removed.with_context(|| format!("cannot remove {}", path.display()))?;
    }
    Ok(())
}

#[async_trait]
impl Target for LabDriver {
    fn name(&self) -> &'static str {
        if self.is_local() { "local" } else { "lab" }
    }

    fn capabilities(&self) -> Vec<Capability> {
        use Capability::{Crash, Delay, Files, Join, Partitions, PrivateDocker, Settings, Shim, SmallDisks};
        let mut all = vec![Files, Join, Shim, SmallDisks, PrivateDocker, Settings, Crash];
        if !self.is_local() {
            all.extend([Partitions, Delay]);
        }
        all
    }

    async fn up(&self) -> Result<()> {
        let lab = super::create_lab(self.backend, &self.program, &self.dir).await?;
        ensure!(self.lab.set(lab).is_ok(), "the lab was started before");
        if self.has_shared_engine() {
            blocking(self.lab()?, |lab| lab.add(Spec::new(ENGINE, 1, Role::Node))).await?;
        }

        let topology = self.topology()?;
        blocking(self.lab()?, move |lab| lab.start(&topology)).await?;
        if self.is_local() {
            return self.adopt_local_machines().await;
        }

        let nodes = self.nodes();
        blocking(self.lab()?, move |lab| {
            std::fs::write(lab.dir().join("recovery.key"), lab.machine("master-1")?.recovery_key()?)?;
            nodes.iter().try_for_each(|node| lab.wait_until_ready(&*lab.machine(&node.name)?))
        })
        .await
    }

    async fn down(&self, keep: bool) -> Result<()> {
        let Some(lab) = self.lab.get() else { return Ok(()) };
        let keep = keep || self.keep_dir;
        blocking(lab.clone(), move |lab| lab.stop(keep)).await
    }

    fn masters(&self) -> Vec<TargetMachine> {
        self.with_role(Role::Master)
    }

    fn nodes(&self) -> Vec<TargetMachine> {
        self.with_role(Role::Node)
    }

    fn machine(&self, name: &str) -> Result<Arc<Machine>> {
        self.lab()?.machine(name)
    }

    fn kubeconfig(&self) -> PathBuf {
        self.dir.join("admin.kubeconfig")
    }

    fn program(&self, machine: &str) -> String {
        self.machine(machine).map_or_else(|_| self.program.clone(), |machine| machine.program()).display().to_string()
    }

    fn data_dir(&self, machine: &str) -> String {
        let dir = self.dir.join(machine);
        let dir = if self.is_local() { dir } else { dir.join("data") };
        dir.display().to_string()
    }

    async fn signal(&self, machine: &str, signal: ProcessSignal) -> Result<()> {
        blocking(self.machine(machine)?, move |machine| machine.signal(signal)).await
    }

    async fn start(&self, machine: &str) -> Result<()> {
        blocking(self.machine(machine)?, Machine::start_hactl).await
    }

    async fn shell(&self, machine: &str, script: &str) -> Result<String> {
        run(Command::from(self.machine(machine)?.command("sh")?).args(["-c", script])).await
    }

    async fn hactl(&self, arguments: &[&str]) -> Result<String> {
        run_hactl(&self.program, &self.kubeconfig(), arguments).await
    }

    async fn rejoin(&self, machine: &str) -> Result<()> {
        self.signal(machine, ProcessSignal::Kill).await?;
        self.wipe(machine).await?;
        let via = self.masters().into_iter().find(|other| other.name != machine).context("there is no other master")?;
        self.join(machine, &via.name).await
    }

    async fn restore(&self, file: &Path, machines: &[String]) -> Result<()> {
        for machine in machines {
            self.wipe(machine).await?;
        }

        let (first, others) = machines.split_first().context("there is no master")?;
        let master = self.masters().into_iter().find(|master| master.name == *first).context("no such master")?;
        let key = self.dir.join("recovery.key");
        let arguments = restore_arguments(file, &key, &self.data_dir(first), &master, &self.spec);
        // The command checks that the advertised address belongs to the machine on which it runs.
        run(Command::from(self.machine(first)?.command(&self.program)?).args(&arguments)).await?;
        self.start(first).await?;

        for machine in others {
            self.join(machine, first).await?;
        }
        Ok(())
    }

    async fn docker(&self, arguments: &[&str]) -> Result<String> {
        let engines = if self.is_local() { 1 } else { self.spec.nodes };
        let mut all = String::new();
        for node in self.nodes().iter().take(engines) {
            all += &run(Command::from(self.engine_of(&node.name)?.command("docker")?).args(arguments)).await?;
        }
        Ok(all)
    }

    async fn set_docker_running(&self, machine: &str, runs: bool) -> Result<()> {
        blocking(self.engine_of(machine)?, move |machine| {
            if runs { machine.start_docker() } else { machine.signal_docker(ProcessSignal::Kill) }
        })
        .await
    }
}
