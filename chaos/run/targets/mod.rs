//! Targets: the clusters that chaos runs use, behind one trait. A target creates or finds a cluster and runs
//! administrative commands on its machines; the nemeses decide which.
//!
//! A target declares its capabilities and a nemesis those that it needs. A mismatch is rejected before anything starts.

mod compose;
mod machines;

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use lab::{Backend, Fault, Lab, Machine};
use tokio::process::Command;

pub use lab::{ProcessSignal, shell_quote};

/// Timeout for one command on a target.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);

/// A kind of manipulation that a chaos target supports and that a nemesis may require.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Capability {
    /// Each machine has its own address and nftables, so it can be partitioned.
    Partitions,
    /// The packets between machines can be delayed.
    Delay,
    /// Files of a stopped machine can be changed.
    Files,
    /// Processes run with a preloaded library that slows syncs and shifts the clock.
    Shim,
    /// Each data directory is on its own small file system.
    SmallDisks,
    /// Nodes have Docker daemons that the target started itself and may kill.
    PrivateDocker,
    /// Settings can be chosen before the start.
    Settings,
    /// Machines can be wiped and joined again, and the recovery key is known.
    Join,
    /// A node can be killed together with its containers.
    Crash,
}

impl Capability {
    /// Returns a description of the capability, for error messages.
    pub fn description(self) -> &'static str {
        match self {
            Self::Partitions => "machines with addresses of their own, and nftables on them",
            Self::Delay => "a network that can delay packets",
            Self::Files => "access to the files of a stopped master",
            Self::Shim => "processes that were started with preloaded calls",
            Self::SmallDisks => "masters on small file systems of their own",
            Self::PrivateDocker => "Docker engines of its own",
            Self::Settings => "a cluster whose settings it may choose",
            Self::Join => "machines that it may wipe and join again",
            Self::Crash => "nodes that it can kill together with their pods",
        }
    }
}

/// The name and addresses of one machine of a chaos target.
#[derive(Clone, Debug)]
pub struct TargetMachine {
    pub name: String,
    /// URL of the Kubernetes API. Empty if the machine is not a master.
    pub api: String,
    /// Address of the Raft peer port, as `host:port`. Empty if the machine is not a master.
    pub peer: String,
    /// The address at which other machines reach this one.
    pub address: String,
}

impl From<&lab::Spec> for TargetMachine {
    fn from(spec: &lab::Spec) -> Self {
        let address = spec.address.to_string();
        let if_master = |text| if spec.role.is_master() { text } else { String::new() };
        let api = if_master(format!("https://{address}:6443"));
        let peer = if_master(format!("{address}:6444"));
        Self { name: spec.name.clone(), api, peer, address }
    }
}

/// The size, settings and optional features of the cluster that a target creates for a scenario.
#[derive(Clone, Debug, Default)]
pub struct ClusterSpec {
    pub masters: usize,
    pub nodes: usize,
    /// Settings for every machine, as flag names without dashes and their values.
    pub settings: Vec<(String, String)>,
    pub shim: bool,
    pub small_disks: bool,
    pub private_docker: bool,
    /// The memory limit of each master, in MiB.
    pub master_memory_mib: Option<u64>,
}

/// A cluster that chaos tests run against, with administrative access to its machines.
#[async_trait]
pub trait Target: Send + Sync {
    fn name(&self) -> &'static str;

    fn capabilities(&self) -> Vec<Capability>;

    /// Creates the cluster, or verifies that it exists.
    async fn up(&self) -> Result<()>;

    /// Removes everything that `up` created. With `keep`, the data is left in place.
    async fn down(&self, keep: bool) -> Result<()>;

    fn masters(&self) -> Vec<TargetMachine>;

    fn nodes(&self) -> Vec<TargetMachine>;

    /// Returns a machine of the target's lab.
    fn machine(&self, _name: &str) -> Result<Arc<Machine>> {
        bail!("the machines of the target {} are not in a lab", self.name())
    }

    /// Injects a fault into a machine of the target's lab.
    async fn inject(&self, machine: &str, fault: Fault) -> Result<()> {
        blocking(self.machine(machine)?, move |machine| machine.inject(fault)).await
    }

    /// Ends a fault of [`Self::inject`].
    async fn heal(&self, machine: &str, fault: Fault) -> Result<()> {
        blocking(self.machine(machine)?, move |machine| machine.heal(fault)).await
    }

    fn kubeconfig(&self) -> PathBuf;

    /// Returns the path of the hactl binary on a machine.
    fn program(&self, machine: &str) -> String;

    fn data_dir(&self, machine: &str) -> String;

    /// Sends a signal to the machine's `hactl run` process.
    async fn signal(&self, machine: &str, signal: ProcessSignal) -> Result<()>;

    /// Starts the machine's hactl process after it was killed or terminated.
    async fn start(&self, machine: &str) -> Result<()>;

    /// Runs a shell script on the machine with administrative rights, and returns its output.
    async fn shell(&self, machine: &str, script: &str) -> Result<String>;

    /// Runs a hactl command with the cluster's kubeconfig, and returns its output.
    async fn hactl(&self, arguments: &[&str]) -> Result<String>;

    /// Wipes the machine of a removed master and joins it as a new member.
    async fn rejoin(&self, _machine: &str) -> Result<()> {
        bail!("the target {} lets no machine join", self.name())
    }

    /// Restores the cluster from a snapshot on the first machine, and wipes and joins the others. All masters must be
    /// stopped.
    async fn restore(&self, _file: &Path, _machines: &[String]) -> Result<()> {
        bail!("the target {} restores no snapshot", self.name())
    }

    /// Runs a `docker` command on every node's daemon and returns the combined output.
    async fn docker(&self, arguments: &[&str]) -> Result<String>;

    /// Starts the Docker daemon of a node if `runs` is true, and kills it otherwise.
    async fn set_docker_running(&self, _machine: &str, _runs: bool) -> Result<()> {
        bail!("the target {} started no engine", self.name())
    }

    /// Kills a node together with all its containers.
    async fn kill_node(&self, machine: &str) -> Result<()> {
        self.inject(machine, Fault::Crash).await
    }
}

/// Command-line arguments that select and configure the chaos target.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct TargetArgs {
    /// `local`: processes of this machine; `lab`: network namespaces of this machine; `compose`: docker-compose.yml
    #[arg(long, value_name = "TARGET", default_value = "local", value_parser = ["local", "lab", "compose"])]
    pub target: String,
    /// The cluster's directory (local, lab); on local one that exists is used and kept [default: a new one,
    /// removed after success]
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// The hactl binary [default: the one next to this program]
    #[arg(long, value_name = "FILE", env = "HACTL_PROGRAM")]
    pub hactl: Option<PathBuf>,
    /// For target compose: the Compose file
    #[arg(long, value_name = "FILE", default_value = "docker-compose.yml")]
    pub compose_file: PathBuf,
    /// A setting for every machine, `name=value`, as in docs/reference/settings.md (local, lab)
    #[arg(long = "set", value_name = "NAME=VALUE")]
    pub settings: Vec<String>,
}

impl TargetArgs {
    /// Moves the process into the lab's network, if the target has one. Call it while the process has only one thread.
    ///
    /// # Errors
    /// When the process is not root's.
    pub fn prepare_process(&self) -> Result<()> {
        if self.target == "lab" { lab::isolate_process() } else { Ok(()) }
    }

    fn parsed_settings(&self) -> Result<Vec<(String, String)>> {
        let pairs = self.settings.iter().map(|setting| setting.split_once('=').context("--set wants NAME=VALUE"));
        pairs.map(|pair| pair.map(|(name, value)| (name.to_owned(), value.to_owned()))).collect()
    }

    /// Creates the selected target. Nothing is started yet.
    ///
    /// # Errors
    /// Fails if an argument, program or privilege that the target needs is missing.
    pub fn create(&self, mut spec: ClusterSpec, seed: u64) -> Result<Arc<dyn Target>> {
        if spec.master_memory_mib.is_some() && self.target != "lab" {
            bail!("the scenario limits the memory of the masters, which needs --target lab");
        }
        spec.settings.extend(self.parsed_settings()?);
        let program = find_program(self.hactl.as_deref())?;
        let name = format!("hactl-chaos-{seed}-{}", std::process::id());
        let dir = self.dir.clone().unwrap_or_else(|| std::env::temp_dir().join(name));
        Ok(match self.target.as_str() {
            "local" => Arc::new(machines::LabDriver::processes(program, dir, self.dir.is_some(), spec)?),
            "lab" => Arc::new(machines::LabDriver::namespaces(program, dir, spec)?),
            _ => Arc::new(compose::ComposeTarget::new(program, self.compose_file.clone())?),
        })
    }
}

/// Runs a blocking operation of a lab or a machine outside the async threads.
pub(super) async fn blocking<S: Send + Sync + 'static, T: Send + 'static>(
    subject: Arc<S>,
    operation: impl FnOnce(&S) -> Result<T> + Send + 'static,
) -> Result<T> {
    tokio::task::spawn_blocking(move || operation(&subject)).await?
}

/// Returns the absolute path of the given hactl binary, or of the one next to this program. Fails if it does not exist.
pub(super) fn find_program(given: Option<&Path>) -> Result<PathBuf> {
    let path = match given {
        Some(path) => path.to_owned(),
        None => std::env::current_exe()?.with_file_name("hactl"),
    };
    if !path.exists() {
        bail!("there is no {}; build it with `cargo build`, or give --hactl", path.display());
    }
    Ok(std::path::absolute(path)?)
}

pub(super) async fn create_lab(backend: Backend, program: &Path, dir: &Path) -> Result<Arc<Lab>> {
    let program = program.to_owned();
    let dir = dir.to_owned();
    tokio::task::spawn_blocking(move || Lab::in_dir(backend, program, &dir).map(Arc::new)).await?
}

/// Runs a command to completion and returns its standard output.
async fn run(command: &mut Command) -> Result<String> {
    command.stdin(Stdio::null()).kill_on_drop(true);
    let what = format!("{:?}", command.as_std());
    let output = tokio::time::timeout(COMMAND_TIMEOUT, command.output())
        .await
        .with_context(|| format!("{what} takes longer than {} s", COMMAND_TIMEOUT.as_secs()))?
        .with_context(|| format!("cannot run {what}"))?;
    if !output.status.success() {
        let output_bytes = [output.stderr, output.stdout].concat();
        bail!("{what} failed: {}", String::from_utf8_lossy(&output_bytes).trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs a hactl command on this machine with the given kubeconfig.
async fn run_hactl(program: &Path, kubeconfig: &Path, arguments: &[&str]) -> Result<String> {
    run(Command::new(program).args(arguments).env("KUBECONFIG", kubeconfig)).await
}

/// Returns the hactl arguments that restore a snapshot on the given master.
fn restore_arguments(
    file: &Path,
    key: &Path,
    data_dir: &str,
    machine: &TargetMachine,
    spec: &ClusterSpec,
) -> Vec<String> {
    let mut arguments: Vec<String> = ["cluster", "snapshot", "restore"].map(str::to_owned).to_vec();
    arguments.push(file.display().to_string());
    let options = [
        ("recovery-key-file", key.display().to_string()),
        ("data-dir", data_dir.to_owned()),
        ("node-name", machine.name.clone()),
        ("advertise", machine.address.clone()),
        ("listen-api", machine.api.trim_start_matches("https://").to_owned()),
        ("listen-peer", machine.peer.clone()),
    ];
    for (name, value) in options.into_iter().map(|(name, value)| (name.to_owned(), value)).chain(spec.settings.clone())
    {
        arguments.extend([format!("--{name}"), value]);
    }
    arguments
}
