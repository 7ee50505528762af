//! One machine of a lab: its description, its power, and the processes on it.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::{Mutex, MutexGuard};
use serde_json::Value;

use crate::network::namespace_option;
use crate::{Backend, Docker, Fault, Host, Role, Stack, run, systemd, wait_for};

const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
const LOG_TAIL_LINES: usize = 25;
/// Runs its arguments in the cgroup `$0`.
const JOIN_CGROUP: &str = r#"echo $$ >"$0/cgroup.procs"; exec "$@""#;

/// The file system of hactl's data directory and, with [`Backend::Systemd`], of Docker's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disk {
    /// A directory of the host.
    Host,
    /// A tmpfs of this many MiB, which a test can fill.
    Small(u64),
    /// An ext4 file system of 8 GiB on a loop device, which can stall and fail.
    Loop,
}

/// The description of a machine.
#[derive(Clone, Debug)]
pub struct Spec {
    /// Name of the machine, and of its master and node. At most 15 characters.
    pub name: String,
    /// An address in 192.0.2.0/24 or, behind the router, in 198.51.100.0/24. [`Backend::Processes`] ignores it.
    pub address: Ipv4Addr,
    /// Whether the machine has that address, its [IPv6 counterpart](crate::ipv6_of), or both.
    pub stack: Stack,
    /// The machine's role in the cluster.
    pub role: Role,
    /// Further arguments of `hactl cluster init` or `join` on this machine.
    pub arguments: Vec<String>,
    /// The machine's own Docker daemon. With [`Backend::Systemd`] it comes from the image instead.
    pub docker: Option<Docker>,
    /// The image of a machine of [`Backend::Systemd`]; see [`crate::images`].
    pub flavour: &'static str,
    /// Where the machine keeps its data.
    pub disk: Disk,
    /// Whether hactl runs with the preloaded library that [`Fault::ShiftClock`] and [`Fault::SlowDisk`] need.
    pub shim: bool,
    /// The limit for the memory of all its processes, in MiB. Needs [`Backend::Namespaces`].
    pub memory_mib: Option<u64>,
}

impl Spec {
    /// Describes a machine with the address 192.0.2.`number`. It has Docker if its role runs pods.
    pub fn new(name: &str, number: u8, role: Role) -> Self {
        Self {
            name: name.to_owned(),
            address: Ipv4Addr::new(192, 0, 2, number),
            stack: Stack::Ipv4,
            role,
            arguments: Vec::new(),
            docker: role.is_node().then(Docker::default),
            flavour: "stable",
            disk: Disk::Host,
            shim: false,
            memory_mib: None,
        }
    }
}

/// A signal for a process of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProcessSignal {
    /// SIGKILL. Sending it waits until the process has exited.
    Kill,
    /// SIGTERM. Sending it waits until the process has exited.
    Terminate,
    /// SIGSTOP.
    Stop,
    /// SIGCONT.
    Continue,
}

impl ProcessSignal {
    /// Returns the script that sends the signal to the unit `hactl`, which systemd then does not restart.
    pub fn systemctl_script(self) -> &'static str {
        match self {
            Self::Kill => "systemctl kill --kill-whom=main --signal=KILL hactl; systemctl stop hactl",
            Self::Terminate => "systemctl stop hactl",
            Self::Stop => "systemctl kill --kill-whom=main --signal=STOP hactl",
            Self::Continue => "systemctl kill --kill-whom=main --signal=CONT hactl",
        }
    }

    /// Sends the signal to the process that `find` returns, if any. `find` must return `None` once it has exited.
    pub(crate) fn send(self, timeout: Duration, find: impl Fn() -> Option<u32>) -> Result<()> {
        let Some(pid) = find() else { return Ok(()) };
        let signal = match self {
            Self::Kill => Signal::SIGKILL,
            Self::Terminate => Signal::SIGTERM,
            Self::Stop => Signal::SIGSTOP,
            Self::Continue => Signal::SIGCONT,
        };
        match kill(Pid::from_raw(pid.try_into()?), signal) {
            Ok(()) | Err(Errno::ESRCH) => {}
            Err(error) => return Err(error).context(format!("failed to signal process {pid}")),
        }

        if matches!(self, Self::Stop | Self::Continue) {
            return Ok(());
        }
        wait_for("the process exits", timeout, || {
            ensure!(find() != Some(pid), "process {pid} still runs after {signal}");
            Ok(())
        })
    }
}

/// A machine of a [`crate::Lab`].
pub struct Machine {
    pub(crate) host: Arc<Host>,
    pub(crate) spec: Spec,
    state: Mutex<State>,
}

/// What changes during a machine's life. Its lock is never held while waiting.
#[derive(Default)]
pub(crate) struct State {
    pub is_on: bool,
    pub docker: Option<Docker>,
    /// The faults that were injected and not healed.
    pub faults: Vec<Fault>,
    program: Option<PathBuf>,
    environment: BTreeMap<String, OsString>,
    /// The latest background process of each name.
    daemons: BTreeMap<&'static str, Child>,
}

impl Machine {
    pub(crate) fn new(host: Arc<Host>, spec: Spec) -> Self {
        let state = Mutex::new(State { docker: spec.docker, ..State::default() });
        Self { host, spec, state }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns the machine's name.
    pub fn name(&self) -> &str {
        &self.spec.name
    }

    /// Returns the machine's IPv4 address. With [`Stack::Ipv6`] it only identifies the machine.
    pub fn address(&self) -> Ipv4Addr {
        if self.host.backend == Backend::Processes { Ipv4Addr::LOCALHOST } else { self.spec.address }
    }

    /// Returns the machine's directory on the host. It has the logs, and the network namespace as the file `net`.
    pub fn dir(&self) -> PathBuf {
        self.host.dir.join(self.name())
    }

    /// Returns the path of hactl's data directory on the host.
    pub fn data_dir(&self) -> PathBuf {
        match self.host.backend {
            Backend::Processes => self.dir(),
            Backend::Namespaces => self.dir().join("data"),
            Backend::Systemd => self.dir().join("var/hactl"),
        }
    }

    /// Returns the path by which the host reaches an absolute path of the running machine, also one below `/proc`.
    ///
    /// # Errors
    /// When a systemd machine is off.
    pub fn host_path(&self, path: &str) -> Result<PathBuf> {
        if self.host.backend != Backend::Systemd {
            return Ok(path.into());
        }
        Ok(format!("/proc/{}/root{path}", self.init_pid()?).into())
    }

    /// Returns the path of the hactl binary on the machine.
    pub fn program(&self) -> PathBuf {
        if self.host.backend == Backend::Systemd {
            return systemd::PROGRAM.into();
        }
        self.state().program.clone().unwrap_or_else(|| self.host.program.clone())
    }

    /// Makes the machine run another hactl binary from its next start, unless it is a systemd machine.
    pub fn set_program(&self, program: impl Into<PathBuf>) {
        self.state().program = Some(program.into());
    }

    /// Sets an environment variable for the commands that start from now on, except on a systemd machine.
    pub fn set_env(&self, name: &str, value: impl Into<OsString>) {
        self.state().environment.insert(name.to_owned(), value.into());
    }

    /// Returns a command that runs on the machine, as root and with the machine's Docker.
    ///
    /// # Errors
    /// When the machine is off.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Result<Command> {
        let mut command = match self.host.backend {
            Backend::Processes => Command::new(program),
            Backend::Namespaces => {
                let mut command = self.in_cgroup(program)?;
                command.env("HOME", self.dir());
                command
            }
            Backend::Systemd => return self.in_container(program),
        };
        if self.host.backend == Backend::Namespaces || self.spec.docker.is_some() {
            command.env("DOCKER_HOST", self.docker_host());
        }
        command.env_remove("KUBECONFIG").envs(&self.state().environment);
        Ok(command)
    }

    /// Returns a command that runs a program of the host in the machine's cgroup and network.
    pub(crate) fn in_cgroup(&self, program: impl AsRef<OsStr>) -> Result<Command> {
        ensure!(self.state().is_on, "{} is off", self.name());
        let mut command = Command::new("sh");
        command.args(["-ec", JOIN_CGROUP]).arg(self.host.cgroup(self.name())?);
        if self.spec.memory_mib.is_some() {
            command.args(["sh", "-ec", JOIN_CGROUP]).arg(self.host.memory_cgroup(self.name())?);
        }
        if self.host.backend != Backend::Processes {
            command.arg("nsenter").arg(namespace_option(&self.dir()));
        }
        command.arg(program);
        Ok(command)
    }

    /// Runs a script on the machine with `sh -e`, and returns its trimmed standard output.
    ///
    /// # Errors
    /// When the machine is off or the script fails.
    pub fn sh(&self, script: &str) -> Result<String> {
        run(self.command("sh")?.args(["-ec", script]))
    }

    /// Creates the machine's disk and boots it.
    pub(crate) fn create(&self) -> Result<()> {
        let is_systemd = self.host.backend == Backend::Systemd;
        // `hactl local` creates the directories of its processes.
        if self.host.backend != Backend::Processes {
            std::fs::create_dir_all(self.dir())?;
        }
        self.mount_disk(&if is_systemd { self.dir().join("var") } else { self.data_dir() })?;

        if is_systemd {
            self.create_root()?;
        } else if self.spec.shim {
            self.set_env("LD_PRELOAD", self.host.shim()?);
        }
        self.boot()
    }

    fn mount_disk(&self, point: &Path) -> Result<()> {
        if self.spec.disk != Disk::Host {
            std::fs::create_dir_all(point)?;
        }
        match self.spec.disk {
            Disk::Host => Ok(()),
            Disk::Small(mib) => {
                run(Command::new("mount").args(["-t", "tmpfs", "-o", &format!("size={mib}m"), "lab"]).arg(point))
                    .map(drop)
            }
            Disk::Loop => self.host.call(&["create_disk", self.name(), &point.to_string_lossy()]),
        }
    }

    fn boot(&self) -> Result<()> {
        let backend = self.host.backend;
        let faults = self.state().faults.clone();
        if backend != Backend::Processes || self.spec.docker.is_some() {
            let cgroup = self.host.cgroup(self.name())?;
            std::fs::create_dir_all(&cgroup).context("failed to create a cgroup; the lab needs root")?;
            ensure!(cgroup.join("cgroup.kill").exists(), "the lab needs Linux 5.14 or later");
        }
        if let Some(mib) = self.spec.memory_mib {
            ensure!(backend == Backend::Namespaces, "only a machine in namespaces can have a memory limit");
            self.host.call(&["limit_memory", self.name(), &format!("{mib}M")])?;
        }
        if backend != Backend::Processes {
            self.create_network()?;
            self.set_plugged_in(!faults.contains(&Fault::Unplug))?;
        }
        if backend == Backend::Namespaces {
            self.set_link_up(!faults.contains(&Fault::LinkDown))?;
        }

        self.state().is_on = true;
        match backend {
            Backend::Systemd => self.boot_systemd(),
            _ if self.spec.docker.is_some() => self.start_docker(),
            _ => Ok(()),
        }
    }

    pub(crate) fn power_off(&self) -> Result<()> {
        if self.host.backend == Backend::Processes {
            self.host.call(&["resume_disk", self.name()])?;
            return self.crash();
        }
        if !self.state().is_on {
            return Ok(());
        }

        // The cable goes first, or the kernel would close the connections of the dying processes in good order.
        self.set_plugged_in(false)?;
        self.state().is_on = false;
        self.host.call(&["power_off", self.name()])?;
        self.reap()?;
        self.remove_network()
    }

    pub(crate) fn power_on(&self) -> Result<()> {
        if !self.state().is_on {
            self.boot()?;
        }
        let is_installed = self.data_dir().join("hactl.json").exists();
        if is_installed && self.host.backend != Backend::Systemd { self.start_hactl() } else { Ok(()) }
    }

    /// Kills hactl, its dataplane and the containers.
    pub(crate) fn crash(&self) -> Result<()> {
        if self.host.backend == Backend::Processes && self.spec.role.is_node() {
            return self.hactl_local(&["kill", self.name(), "--with-pods"]);
        }
        self.signal(ProcessSignal::Kill)?;
        if self.data_dir().join("proxy/dataplane.sock").exists() {
            run(self.command(self.program())?.args(["dataplane", "--kill", "--data-dir"]).arg(self.data_dir()))?;
        }
        if self.spec.docker.is_some() {
            self.sh("docker ps -q | xargs -r docker kill")?;
        }
        Ok(())
    }

    /// Starts a background process, which appends its output to `NAME.out` and its errors to `NAME.log`.
    pub(crate) fn spawn(&self, name: &'static str, command: &mut Command) -> Result<()> {
        ensure!(self.daemon_pid(name).is_none(), "{name} already runs on {}", self.name());
        let open = |kind| File::options().create(true).append(true).open(self.dir().join(name).with_extension(kind));
        command.process_group(0).stdin(Stdio::null()).stdout(open("out")?).stderr(open("log")?);
        let child = command.spawn().with_context(|| format!("failed to start {name}"))?;
        self.state().daemons.insert(name, child);
        Ok(())
    }

    pub(crate) fn daemon_pid(&self, name: &str) -> Option<u32> {
        let mut state = self.state();
        let child = state.daemons.get_mut(name)?;
        matches!(child.try_wait(), Ok(None)).then(|| child.id())
    }

    /// Waits for the background processes, which were killed.
    pub(crate) fn reap(&self) -> Result<()> {
        let daemons = std::mem::take(&mut self.state().daemons);
        for (name, mut child) in daemons {
            wait_for(name, EXIT_TIMEOUT, || child.try_wait()?.context("it has not exited"))?;
        }
        Ok(())
    }

    /// Starts `command`, which comes from [`Self::command`], as the hactl process of a machine of
    /// [`Backend::Namespaces`]. `--data-dir` is appended.
    ///
    /// # Errors
    /// When hactl already runs.
    pub fn spawn_hactl(&self, command: &mut Command) -> Result<()> {
        self.spawn("hactl", command.arg("--data-dir").arg(self.data_dir()))
    }

    /// Starts hactl unless it runs. Does not wait until it serves.
    ///
    /// # Errors
    /// When the machine is off or the process cannot start.
    pub fn start_hactl(&self) -> Result<()> {
        match self.host.backend {
            Backend::Processes => self.hactl_local(&["start", self.name()]),
            Backend::Namespaces if self.hactl_pid().is_some() => Ok(()),
            Backend::Namespaces => self.spawn_hactl(self.command(self.program())?.arg("run")),
            // As with the other backends, the start is not awaited: an injected fault may prevent it.
            Backend::Systemd => self.sh("systemctl start --no-block hactl").map(drop),
        }
    }

    fn hactl_local(&self, arguments: &[&str]) -> Result<()> {
        let mut command = self.command(self.program())?;
        command.env("HACTL_LOCAL_NO_WAIT", "true");
        run(command.arg("local").args(arguments).arg("--dir").arg(&self.host.dir)).map(drop)
    }

    /// Returns the ID of the hactl process, or `None` if it does not run or systemd runs it.
    pub fn hactl_pid(&self) -> Option<u32> {
        if self.host.backend != Backend::Processes {
            return self.daemon_pid("hactl");
        }
        let record: Value = serde_json::from_slice(&std::fs::read(self.dir().join("process.json")).ok()?).ok()?;
        let pid = u32::try_from(record["pid"].as_u64()?).ok()?;

        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
        let has_main_thread = !matches!(fields.next()?, "Z" | "X");
        let threads: u32 = fields.nth(16)?.parse().ok()?;
        let started: u64 = fields.nth(1)?.parse().ok()?;

        // The main thread can exit before the others, which still hold the ports and locks.
        let is_alive = has_main_thread || threads > 1;
        (is_alive && record["started"] == started).then_some(pid)
    }

    /// Returns how the latest hactl process of a machine of [`Backend::Namespaces`] exited.
    ///
    /// # Errors
    /// When it still runs or never started.
    pub fn hactl_exit(&self) -> Result<ExitStatus> {
        self.state().daemons.get_mut("hactl").context("hactl was not started")?.try_wait()?.context("hactl runs")
    }

    /// Returns how many of the machine's processes the kernel has killed for lack of memory. A power cycle may reset
    /// the count.
    ///
    /// # Errors
    /// Without [`Spec::memory_mib`].
    pub fn oom_kills(&self) -> Result<u64> {
        let cgroup = self.host.memory_cgroup(self.name())?;
        let read = |file| std::fs::read_to_string(cgroup.join(file));
        let events = read("memory.events").or_else(|_| read("memory.oom_control"));
        let events = events.with_context(|| format!("{} has no memory limit", self.name()))?;
        let count = events.lines().find_map(|line| line.strip_prefix("oom_kill "));
        Ok(count.context("the kernel does not count its kills")?.parse()?)
    }

    /// Sends a signal to hactl, if it runs.
    ///
    /// # Errors
    /// When the process should exit and does not.
    pub fn signal(&self, signal: ProcessSignal) -> Result<()> {
        if self.host.backend == Backend::Systemd {
            return run(self.command("sh")?.args(["-c", signal.systemctl_script()])).map(drop);
        }
        match signal.send(EXIT_TIMEOUT, || self.hactl_pid()) {
            // `hactl local` also kills a process that outlasts its timeout.
            Err(error) if self.host.backend == Backend::Processes && signal == ProcessSignal::Terminate => {
                eprintln!("killing {}: {error:#}", self.name());
                self.signal(ProcessSignal::Kill)
            }
            sent => sent,
        }
    }

    /// Returns the last lines of the log of `hactl`, `dockerd` or another background process, or why there are none.
    pub fn log_tail(&self, process: &str) -> String {
        let log = match std::fs::read(self.dir().join(process).with_extension("log")) {
            Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
            Err(error) => return format!("no log of {process}: {error}"),
        };
        let lines = Vec::from_iter(log.lines());
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
    }
}
