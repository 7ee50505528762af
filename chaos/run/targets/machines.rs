//! The `lab` target: separate masters and nodes on machines of the `lab` crate.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use lab::{Backend, Disk, Fault, Lab, Machine, Role, Topology};
use tokio::process::Command;

use super::local::wipe_dir;
use super::{
    ChaosClusterDriver, ChaosDriverFaultCapability, ChaosTargetClusterSpec, ChaosTargetMachine, ProcessSignal,
    blocking, restore_arguments, run, run_hactl,
};

/// Size of a master's small file system, in MiB.
const SMALL_DISK_MIB: u64 = 256;

/// Chaos target whose machines are on this host.
pub struct LabDriver {
    program: PathBuf,
    dir: PathBuf,
    spec: ChaosTargetClusterSpec,
    lab: OnceLock<Arc<Lab>>,
}

impl LabDriver {
    /// Creates the target `lab` without starting it. Fails if `dir` exists.
    pub fn namespaces(program: PathBuf, dir: PathBuf, spec: ChaosTargetClusterSpec) -> Result<Self> {
        ensure!(!dir.exists(), "{} exists; the target lab creates a cluster of its own", dir.display());
        let dir = std::path::absolute(dir)?;
        Ok(Self { program, dir, spec, lab: OnceLock::new() })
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
            }
        }
        Ok(topology)
    }

    fn with_role(&self, role: Role) -> Vec<ChaosTargetMachine> {
        let machines = Topology::separate(self.spec.masters, self.spec.nodes).machines;
        machines.iter().filter(|spec| spec.role == role).map(ChaosTargetMachine::from).collect()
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

#[async_trait]
impl ChaosClusterDriver for LabDriver {
    fn name(&self) -> &'static str {
        "lab"
    }

    fn capabilities(&self) -> Vec<ChaosDriverFaultCapability> {
        use ChaosDriverFaultCapability::{
            Files, Join, Nodes, Partitions, PrivateDocker, Program, Relay, Settings, Shim, SmallDisks,
        };
        vec![Partitions, Relay, Files, Join, Shim, SmallDisks, PrivateDocker, Settings, Program, Nodes]
    }

    async fn up(&self) -> Result<()> {
        let lab = super::create_lab(Backend::Namespaces, &self.program, &self.dir).await?;
        ensure!(self.lab.set(lab).is_ok(), "the lab was started before");

        let topology = self.topology()?;
        blocking(self.lab()?, move |lab| lab.start(&topology)).await?;

        let nodes = self.nodes();
        blocking(self.lab()?, move |lab| {
            std::fs::write(lab.dir().join("recovery.key"), lab.machine("master-1")?.recovery_key()?)?;
            nodes.iter().try_for_each(|node| lab.wait_until_ready(&*lab.machine(&node.name)?))
        })
        .await
    }

    async fn down(&self, keep: bool) -> Result<()> {
        let Some(lab) = self.lab.get() else { return Ok(()) };
        blocking(lab.clone(), move |lab| lab.stop(keep)).await
    }

    fn masters(&self) -> Vec<ChaosTargetMachine> {
        self.with_role(Role::Master)
    }

    fn nodes(&self) -> Vec<ChaosTargetMachine> {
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
        self.dir.join(machine).join("data").display().to_string()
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

    fn replace_binary(&self, machine: &str, program: &Path) -> Result<()> {
        self.machine(machine)?.set_program(std::path::absolute(program)?);
        Ok(())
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

    async fn docker(&self, arguments: &[&str]) -> Result<Option<String>> {
        if self.spec.nodes == 0 {
            return Ok(None);
        }
        let mut all = String::new();
        for node in self.nodes() {
            all += &run(Command::from(self.machine(&node.name)?.command("docker")?).args(arguments)).await?;
        }
        Ok(Some(all))
    }

    async fn set_docker_running(&self, machine: &str, runs: bool) -> Result<()> {
        blocking(self.machine(machine)?, move |machine| {
            if runs { machine.start_docker() } else { machine.signal_docker(ProcessSignal::Kill) }
        })
        .await
    }

    async fn kill_node(&self, machine: &str) -> Result<()> {
        self.inject(machine, Fault::Crash).await
    }
}
