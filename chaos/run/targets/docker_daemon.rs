//! A private Docker daemon with its own directory and optionally its own network namespace. Unlike the host's daemon, a
//! run may kill it.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use tokio::process::{Child, Command};

const START_STOP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// A Docker daemon that a chaos run starts for itself and may kill.
pub struct PrivateDockerDaemon {
    dir: PathBuf,
    namespace: Option<String>,
    child: Option<Child>,
}

impl PrivateDockerDaemon {
    /// Describes a daemon with its data in `dir`, optionally in a network namespace. It is not started yet.
    pub fn new(dir: &Path, namespace: Option<String>) -> Self {
        Self { dir: dir.to_owned(), namespace, child: None }
    }

    /// Returns the URL of the daemon's socket, as in `DOCKER_HOST`.
    pub fn host(&self) -> String {
        format!("unix://{}", self.dir.join("docker.sock").display())
    }

    /// Returns the name of a private default bridge if the daemon shares the host's network. With `--bridge=none` it
    /// would delete the host's `docker0`.
    fn bridge(&self) -> Option<String> {
        self.namespace.is_none().then(|| format!("hxe{:x}", std::process::id()))
    }

    /// Starts the daemon and waits until it responds.
    pub async fn start(&mut self) -> Result<()> {
        let since = Instant::now();
        while let Err(error) = self.ensure_running().await {
            if since.elapsed() > START_STOP_TIMEOUT {
                return Err(error);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Starts the daemon unless it is running, and fails if it does not respond yet. On a busy machine dockerd may time
    /// out on containerd and exit.
    pub async fn ensure_running(&mut self) -> Result<()> {
        if !self.is_running() {
            if let Some(bridge) = self.bridge().filter(|name| !Path::new("/sys/class/net").join(name).exists()) {
                super::run(Command::new("ip").args(["link", "add", &bridge, "type", "bridge"])).await?;
            }
            self.child = Some(self.spawn()?);
        }
        let responses = tokio::time::timeout(PING_TIMEOUT, self.docker(&["version"])).await;
        if !responses.is_ok_and(|response| response.is_ok()) {
            bail!("the Docker daemon does not respond; see {}", self.dir.join("dockerd.log").display());
        }
        Ok(())
    }

    fn spawn(&self) -> Result<Child> {
        std::fs::create_dir_all(&self.dir)?;
        let at = |name: &str| self.dir.join(name);
        let log = std::fs::File::options().create(true).append(true).open(at("dockerd.log"))?;
        let mut command = command_in_namespace(self.namespace.as_deref(), Path::new("dockerd"));
        command
            .arg("--data-root")
            .arg(at("docker"))
            .arg("--exec-root")
            .arg(at("exec"))
            .arg("--pidfile")
            .arg(at("docker.pid"))
            .args([
                "-H",
                &self.host(),
                &format!("--bridge={}", self.bridge().as_deref().unwrap_or("none")),
                "--iptables=false",
                "--ip-masq=false",
                "--userland-proxy=false",
            ])
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        // Remove the pid file of a killed daemon.
        let _ = std::fs::remove_file(at("docker.pid"));
        command.spawn().context("cannot start dockerd; install Docker")
    }

    /// Returns whether the daemon was started and has not exited.
    fn is_running(&mut self) -> bool {
        self.child.as_mut().is_some_and(|child| matches!(child.try_wait(), Ok(None)))
    }

    /// Kills the daemon with SIGKILL.
    pub async fn kill(&mut self) -> Result<()> {
        if let Some(mut child) = self.child.take() {
            child.kill().await?;
        }
        Ok(())
    }

    /// Runs a `docker` command against this daemon and returns its output.
    pub async fn docker(&self, arguments: &[&str]) -> Result<String> {
        super::run(Command::new("docker").args(["-H", &self.host()]).args(arguments)).await
    }

    /// Removes the daemon's containers and stops it.
    pub async fn shut_down(&mut self) -> Result<()> {
        if self.child.is_none() {
            return Ok(());
        }
        let ids = self.docker(&["ps", "-aq"]).await.unwrap_or_default();
        let ids: Vec<&str> = ids.split_whitespace().collect();
        if !ids.is_empty() {
            self.docker(&[&["rm", "-f"], ids.as_slice()].concat()).await?;
        }
        if let Some(mut child) = self.child.take() {
            if let Some(pid) = child.id() {
                super::local::send_signal(pid, libc::SIGTERM)?;
            }
            // A graceful stop also ends containerd, which a kill would leave behind.
            if tokio::time::timeout(START_STOP_TIMEOUT, child.wait()).await.is_err() {
                child.kill().await?;
            }
        }
        if let Some(bridge) = self.bridge() {
            super::run(Command::new("ip").args(["link", "delete", &bridge])).await?;
        }
        Ok(())
    }
}

/// Returns a command that runs in the given network namespace, if any, and is killed when this process exits.
pub fn command_in_namespace(namespace: Option<&str>, program: &Path) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL"]);
    if let Some(namespace) = namespace {
        command.arg("nsenter").arg(format!("--net=/var/run/netns/{namespace}"));
    }
    command.arg(program);
    command
}
