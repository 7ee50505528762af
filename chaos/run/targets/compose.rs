//! The `compose` target: the services of `docker-compose.yml`, which the user has started. They share one address, so
//! partitions are not possible.

use std::path::PathBuf;

use anyhow::{Context, Result};
use async_trait::async_trait;
use tokio::process::Command;

use super::{Capability, ProcessSignal, Target, TargetMachine, run, run_hactl};

/// The master services and their API ports, as in docker-compose.yml.
const MASTERS: [(&str, u16); 3] = [("master-1", 16443), ("master-2", 17443), ("master-3", 18443)];
const NODES: [&str; 2] = ["node-1", "node-2"];
const DATA_DIR: &str = "/var/lib/hactl";
const NODE_DATA_DIR: &str = "/var/lib/hactl-compose";

/// Chaos target for a cluster that runs under Docker Compose.
pub struct ComposeTarget {
    program: PathBuf,
    file: PathBuf,
    kubeconfig: tempfile::TempDir,
}

impl ComposeTarget {
    /// Creates the target for the services of a Compose file.
    pub fn new(program: PathBuf, file: PathBuf) -> Result<Self> {
        let file = std::path::absolute(file)?;
        Ok(Self { program, file, kubeconfig: tempfile::tempdir()? })
    }

    async fn compose(&self, arguments: &[&str]) -> Result<String> {
        // Use the Compose plugin if it is installed, and the older `docker-compose` otherwise.
        let plugin = Command::new("docker").args(["compose", "version"]).output().await;
        let mut command = if plugin.is_ok_and(|output| output.status.success()) {
            let mut command = Command::new("docker");
            command.arg("compose");
            command
        } else {
            Command::new("docker-compose")
        };
        run(command.arg("-f").arg(&self.file).args(arguments)).await
    }
}

/// Returns the Compose arguments that deliver a signal. Docker treats its own SIGKILL as intentional and does not
/// restart the service.
fn signal_args(service: &str, signal: ProcessSignal) -> Vec<&str> {
    match signal {
        ProcessSignal::Kill => vec!["kill", "-s", "SIGKILL", service],
        ProcessSignal::Terminate => vec!["stop", service],
        ProcessSignal::Stop => vec!["pause", service],
        ProcessSignal::Continue => vec!["unpause", service],
    }
}

#[async_trait]
impl Target for ComposeTarget {
    fn name(&self) -> &'static str {
        "compose"
    }

    fn capabilities(&self) -> Vec<Capability> {
        Vec::new()
    }

    async fn up(&self) -> Result<()> {
        let read = ["exec", "-T", "master-1", "cat", "/var/lib/hactl/admin.kubeconfig"];
        let text = self.compose(&read).await.context("start the services first: docker compose up -d")?;
        std::fs::write(self.kubeconfig(), text)?;
        Ok(())
    }

    async fn down(&self, _keep: bool) -> Result<()> {
        Ok(())
    }

    fn masters(&self) -> Vec<TargetMachine> {
        let machine = |(name, port): (&str, u16)| TargetMachine {
            name: name.to_owned(),
            api: format!("https://127.0.0.1:{port}"),
            peer: format!("127.0.0.1:{}", port + 1),
            address: "127.0.0.1".to_owned(),
        };
        MASTERS.map(machine).to_vec()
    }

    fn nodes(&self) -> Vec<TargetMachine> {
        let node = |name: &str| TargetMachine {
            name: name.into(),
            api: String::new(),
            peer: String::new(),
            address: "127.0.0.1".into(),
        };
        NODES.map(node).to_vec()
    }

    fn kubeconfig(&self) -> PathBuf {
        self.kubeconfig.path().join("admin.kubeconfig")
    }

    fn program(&self, _machine: &str) -> String {
        "hactl".to_owned()
    }

    fn data_dir(&self, machine: &str) -> String {
        if NODES.contains(&machine) { format!("{NODE_DATA_DIR}/{machine}") } else { DATA_DIR.to_owned() }
    }

    async fn signal(&self, machine: &str, signal: ProcessSignal) -> Result<()> {
        self.compose(&signal_args(machine, signal)).await.map(drop)
    }

    async fn start(&self, machine: &str) -> Result<()> {
        self.compose(&["start", machine]).await.map(drop)
    }

    async fn shell(&self, machine: &str, script: &str) -> Result<String> {
        self.compose(&["exec", "-T", machine, "sh", "-c", script]).await
    }

    async fn hactl(&self, arguments: &[&str]) -> Result<String> {
        run_hactl(&self.program, &self.kubeconfig(), arguments).await
    }

    async fn docker(&self, arguments: &[&str]) -> Result<String> {
        run(Command::new("docker").args(arguments)).await
    }
}
