//! The `local` target: processes on this machine, managed by `hactl local`. Each runs what a real machine would, on
//! ports of 127.0.0.1.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use serde_json::Value;
use tokio::process::Command;

use super::binaries::HactlBinaryOverrides;
use super::docker_daemon::PrivateDockerDaemon;
use super::{
    ChaosClusterDriver, ChaosDriverFaultCapability, ChaosTargetClusterSpec, ChaosTargetMachine, ProcessSignal,
    remove_cluster_dir, restore_arguments, run, run_hactl, shim,
};

/// Size of a master's small file system, in MiB.
const SMALL_DISK_MIB: u64 = 256;
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Chaos target for a cluster of local processes, managed by `hactl local`.
pub struct LocalProcessClusterDriver {
    program: PathBuf,
    dir: PathBuf,
    /// Whether the user chose the directory, in which case it is never removed.
    keep_dir: bool,
    spec: ChaosTargetClusterSpec,
    preload: Mutex<Option<PathBuf>>,
    binaries: HactlBinaryOverrides,
    docker_daemon: tokio::sync::Mutex<PrivateDockerDaemon>,
}

impl LocalProcessClusterDriver {
    /// Creates the target without starting it. Fails if `dir` holds a cluster and the scenario needs special features.
    pub fn new(program: PathBuf, dir: PathBuf, keep_dir: bool, spec: ChaosTargetClusterSpec) -> Result<Self> {
        let dir = std::path::absolute(dir)?;
        if dir.join("local.json").exists() && (spec.shim || spec.small_disks || spec.private_docker) {
            bail!("the cluster in {} was made without what this scenario needs; leave --dir out", dir.display());
        }
        let engine = tokio::sync::Mutex::new(PrivateDockerDaemon::new(&dir.join("engine"), None));
        Ok(Self {
            program,
            dir,
            keep_dir,
            spec,
            preload: Mutex::default(),
            binaries: HactlBinaryOverrides::default(),
            docker_daemon: engine,
        })
    }

    async fn local(&self, program: &Path, arguments: &[&str]) -> Result<String> {
        let mut command = Command::new(program);
        command.arg("local").args(arguments).arg("--dir").arg(&self.dir);
        // Do not wait for readiness; the run observes that itself. Use the environment, because older binaries have no
        // such flag.
        command.env("HACTL_LOCAL_NO_WAIT", "true");
        let preload = self.preload.lock().map(|path| path.clone()).unwrap_or_default();
        if let Some(library) = preload {
            command.env("LD_PRELOAD", library);
        }
        run(&mut command).await
    }

    /// Creates and starts whichever machines of the cluster are missing.
    async fn local_up(&self) -> Result<()> {
        let mut arguments: Vec<String> = vec!["up".into()];
        for (flag, value) in [("--masters", self.spec.masters), ("--nodes", self.spec.nodes)] {
            arguments.extend([flag.to_owned(), value.to_string()]);
        }
        for (name, value) in &self.spec.settings {
            arguments.extend([format!("--{name}"), value.clone()]);
        }
        if self.spec.private_docker {
            arguments.extend(["--docker-host".to_owned(), self.docker_daemon.lock().await.host()]);
        }
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        self.local(&self.program, &arguments).await.map(drop)
    }

    fn layout(&self) -> Result<Value> {
        let text = std::fs::read(self.dir.join("local.json")).context("there is no local cluster")?;
        serde_json::from_slice(&text).context("local.json is no JSON")
    }

    fn names(&self, of: &str) -> Vec<Value> {
        let layout = self.layout().unwrap_or_default();
        layout[of].as_array().cloned().unwrap_or_default()
    }

    /// Returns the pid of a machine's process if it is alive, based on the record of `hactl local`.
    fn pid(&self, machine: &str) -> Option<u32> {
        let text = std::fs::read(self.dir.join(machine).join("process.json")).ok()?;
        let remembered: Value = serde_json::from_slice(&text).ok()?;
        let pid = u32::try_from(remembered["pid"].as_u64()?).ok()?;
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
        let living = !matches!(fields.next()?, "Z" | "X");
        let started: u64 = fields.nth(18)?.parse().ok()?;
        (living && remembered["started"].as_u64() == Some(started)).then_some(pid)
    }

    fn mount_small_disks(&self) -> Result<()> {
        for number in 1..=self.spec.masters {
            let dir = self.dir.join(format!("master-{number}"));
            std::fs::create_dir_all(&dir)?;
            let size = format!("size={SMALL_DISK_MIB}m");
            let mounted = std::process::Command::new("mount")
                .args(["-t", "tmpfs", "-o", &size, "hactl-chaos"])
                .arg(&dir)
                .output()
                .context("cannot run mount")?;
            if !mounted.status.success() {
                bail!("cannot mount a small file system, are you root? {}", String::from_utf8_lossy(&mounted.stderr));
            }
        }
        Ok(())
    }
}

/// Removes the contents of a directory, which may be a mount point. The process log is kept for debugging.
pub fn wipe_dir(dir: &Path) -> Result<()> {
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

/// Sends a signal to a process that this run started. Succeeds if the process has already exited.
pub fn send_signal(pid: u32, signal: i32) -> Result<()> {
    let pid = i32::try_from(pid).context("no pid")?;
    // SAFETY: kill(2) touches no memory.
    if unsafe { libc::kill(pid, signal) } != 0 {
        let error = std::io::Error::last_os_error();
        if error.raw_os_error() != Some(libc::ESRCH) {
            return Err(error).context(format!("cannot signal process {pid}"));
        }
    }
    Ok(())
}

#[async_trait]
impl ChaosClusterDriver for LocalProcessClusterDriver {
    fn name(&self) -> &'static str {
        "local"
    }

    fn capabilities(&self) -> Vec<ChaosDriverFaultCapability> {
        use ChaosDriverFaultCapability::{Files, Join, Nodes, PrivateDocker, Program, Settings, Shim, SmallDisks};
        vec![Files, Join, Shim, SmallDisks, PrivateDocker, Settings, Program, Nodes]
    }

    async fn up(&self) -> Result<()> {
        std::fs::create_dir_all(&self.dir).with_context(|| format!("cannot make {}", self.dir.display()))?;
        if self.spec.shim {
            let library = shim::compile(&self.dir).await?;
            *self.preload.lock().map_err(|_| anyhow::anyhow!("poisoned"))? = Some(library);
        }
        if self.spec.small_disks {
            self.mount_small_disks()?;
        }
        if self.spec.private_docker {
            self.docker_daemon.lock().await.start().await?;
        }
        self.local_up().await
    }

    async fn down(&self, keep: bool) -> Result<()> {
        // A paused process would not handle the signal to terminate.
        for machine in self.masters().into_iter().chain(self.nodes()) {
            if let Some(pid) = self.pid(&machine.name) {
                send_signal(pid, libc::SIGCONT)?;
            }
        }
        self.local(&self.program, &["down"]).await?;
        self.docker_daemon.lock().await.shut_down().await?;
        if !keep && !self.keep_dir {
            remove_cluster_dir(&self.dir).await?;
        }
        Ok(())
    }

    fn masters(&self) -> Vec<ChaosTargetMachine> {
        let address = |port: &Value| format!("127.0.0.1:{}", port.as_u64().unwrap_or_default());
        let masters = self.names("masters").into_iter();
        masters
            .map(|master| ChaosTargetMachine {
                name: master["name"].as_str().unwrap_or_default().to_owned(),
                api: format!("https://{}", address(&master["api"])),
                peer: address(&master["peer"]),
                address: "127.0.0.1".to_owned(),
            })
            .collect()
    }

    fn nodes(&self) -> Vec<ChaosTargetMachine> {
        let nodes = self.names("nodes").into_iter();
        nodes
            .map(|node| ChaosTargetMachine {
                name: node["name"].as_str().unwrap_or_default().to_owned(),
                api: String::new(),
                peer: String::new(),
                address: "127.0.0.1".to_owned(),
            })
            .collect()
    }

    fn kubeconfig(&self) -> PathBuf {
        self.dir.join("admin.kubeconfig")
    }

    fn program(&self, machine: &str) -> String {
        self.binaries.get(machine, &self.program)
    }

    fn data_dir(&self, machine: &str) -> String {
        self.dir.join(machine).display().to_string()
    }

    async fn signal(&self, machine: &str, signal: ProcessSignal) -> Result<()> {
        let Some(pid) = self.pid(machine) else { return Ok(()) };
        let number = match signal {
            ProcessSignal::Kill => libc::SIGKILL,
            ProcessSignal::Terminate => libc::SIGTERM,
            ProcessSignal::Stop => libc::SIGSTOP,
            ProcessSignal::Continue => libc::SIGCONT,
        };
        send_signal(pid, number)?;
        let since = Instant::now();
        while matches!(signal, ProcessSignal::Kill | ProcessSignal::Terminate) && self.pid(machine) == Some(pid) {
            if since.elapsed() > EXIT_TIMEOUT {
                // Kill it, as systemd and `hactl local` do. A lingering process must not outlive its own restart.
                send_signal(pid, libc::SIGKILL)?;
            }
            if since.elapsed() > EXIT_TIMEOUT * 2 {
                bail!("{machine} does not end within {} s", EXIT_TIMEOUT.as_secs());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn start(&self, machine: &str) -> Result<()> {
        let program = PathBuf::from(self.program(machine));
        self.local(&program, &["start", machine]).await.map(drop)
    }

    async fn shell(&self, _machine: &str, script: &str) -> Result<String> {
        run(Command::new("sh").args(["-c", script]).env_remove("KUBECONFIG")).await
    }

    async fn hactl(&self, arguments: &[&str]) -> Result<String> {
        run_hactl(&self.program, &self.kubeconfig(), arguments).await
    }

    fn replace_binary(&self, machine: &str, program: &Path) -> Result<()> {
        self.binaries.set(machine, program)
    }

    async fn rejoin(&self, machine: &str) -> Result<()> {
        self.signal(machine, ProcessSignal::Kill).await?;
        wipe_dir(&self.dir.join(machine))?;
        self.local_up().await
    }

    async fn restore(&self, file: &Path, machines: &[String]) -> Result<()> {
        for machine in machines {
            wipe_dir(&self.dir.join(machine))?;
        }
        let first = machines.first().context("there is no master")?;
        let masters = self.masters();
        let machine = masters.iter().find(|master| master.name == *first).context("there is no such master")?;
        let key = self.dir.join("recovery.key");
        let arguments = restore_arguments(file, &key, &self.data_dir(first), machine, &self.spec);
        run(Command::new(&self.program).args(&arguments)).await?;
        self.start(first).await?;
        self.local_up().await
    }

    async fn docker(&self, arguments: &[&str]) -> Result<Option<String>> {
        if self.spec.nodes == 0 {
            return Ok(None);
        }
        if self.spec.private_docker {
            return self.docker_daemon.lock().await.docker(arguments).await.map(Some);
        }
        run(Command::new("docker").args(arguments)).await.map(Some)
    }

    async fn set_docker_running(&self, _machine: &str, runs: bool) -> Result<()> {
        if !self.spec.private_docker {
            bail!("the engine is this machine's own and is left alone");
        }
        let mut engine = self.docker_daemon.lock().await;
        if runs { engine.ensure_running().await } else { engine.kill().await }
    }

    async fn kill_node(&self, machine: &str) -> Result<()> {
        self.local(&self.program, &["kill", machine, "--with-pods"]).await.map(drop)
    }
}
