//! A machine's own Docker daemon, which a test may stop or kill. It has its own containerd, because dockerd would
//! otherwise use the host's, whose processes survive the machine.

use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::command::run_within;
use crate::{Backend, Machine, ProcessSignal, wait_for};

const START_STOP_TIMEOUT: Duration = Duration::from_secs(180);
const PING_TIMEOUT: Duration = Duration::from_secs(5);
const CONTAINERD_CONFIG: &str = r#"version = 2
disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]
"#;

/// The settings of a machine's Docker daemon.
#[derive(Clone, Copy, Debug, Default)]
pub struct Docker {
    /// Whether Docker has its default bridge and writes its iptables rules. Needs [`Backend::Namespaces`].
    pub firewall: bool,
    /// Whether containers outlive the daemon.
    pub live_restore: bool,
}

impl Machine {
    /// Returns the URL of the socket of the machine's own Docker daemon, as in `DOCKER_HOST`.
    pub fn docker_host(&self) -> String {
        format!("unix://{}", self.dir().join("docker.sock").display())
    }

    /// Changes the settings of the Docker daemon from its next start.
    pub fn set_docker(&self, docker: Docker) {
        self.state().docker = Some(docker);
    }

    /// Starts the Docker daemon unless it runs, and waits until it responds.
    ///
    /// # Errors
    /// When the machine has no daemon of its own, or it does not respond within three minutes.
    pub fn start_docker(&self) -> Result<()> {
        if self.host.backend == Backend::Systemd {
            return self.sh("systemctl start docker").map(drop);
        }
        let docker = self.state().docker.with_context(|| format!("{} has no Docker daemon", self.name()))?;
        if self.daemon_pid("containerd").is_none() {
            self.start_containerd()?;
        }
        if self.daemon_pid("dockerd").is_none() {
            self.spawn_dockerd(docker)?;
        }

        let ping = || run_within(self.command("docker")?.arg("version"), PING_TIMEOUT).map(drop);
        wait_for("Docker responds", START_STOP_TIMEOUT, ping).with_context(|| self.log_tail("dockerd"))
    }

    /// Sends a signal to the Docker daemon, if it runs.
    ///
    /// # Errors
    /// When the lab did not start the daemon, or it should exit and does not.
    pub fn signal_docker(&self, signal: ProcessSignal) -> Result<()> {
        let is_own = self.spec.docker.is_some() && self.host.backend != Backend::Systemd;
        ensure!(is_own, "the lab started no Docker daemon on {}", self.name());
        signal.send(START_STOP_TIMEOUT, || self.daemon_pid("dockerd"))
    }

    fn start_containerd(&self) -> Result<()> {
        let run = self.dir().join("run");
        let socket = run.join("containerd.sock");
        std::fs::create_dir_all(&run)?;
        std::fs::write(run.join("containerd.toml"), CONTAINERD_CONFIG)?;

        let mut command = self.in_cgroup("containerd")?;
        command.arg("--config").arg(run.join("containerd.toml")).arg("--address").arg(&socket);
        command.arg("--root").arg(self.dir().join("containerd")).arg("--state").arg(run.join("containerd"));
        self.spawn("containerd", &mut command)?;
        wait_for("containerd listens", START_STOP_TIMEOUT, || {
            ensure!(socket.exists(), "{}", self.log_tail("containerd"));
            Ok(())
        })
    }

    fn spawn_dockerd(&self, docker: Docker) -> Result<()> {
        let run = self.dir().join("run");
        // The ID of a killed daemon may belong to another process by now.
        if run.join("docker.pid").exists() {
            std::fs::remove_file(run.join("docker.pid"))?;
        }

        let mut command = self.in_cgroup("dockerd")?;
        command.arg("--data-root").arg(self.dir().join("docker")).arg("--exec-root").arg(&run);
        command.arg("--pidfile").arg(run.join("docker.pid")).arg("--containerd").arg(run.join("containerd.sock"));
        command.args(["-H", &self.docker_host(), &format!("--live-restore={}", docker.live_restore)]);

        let is_on_host = self.host.backend == Backend::Processes;
        ensure!(!(docker.firewall && is_on_host), "Docker must not change the host's firewall");
        if !docker.firewall {
            // In the host's network, `--bridge=none` would delete the host's `docker0`.
            command.arg("--bridge").arg(if is_on_host { self.host.bridge()? } else { "none" });
            command.args(["--iptables=false", "--ip6tables=false", "--ip-masq=false", "--userland-proxy=false"]);
        }
        self.spawn("dockerd", &mut command)
    }
}
