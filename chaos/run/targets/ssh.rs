//! The `ssh` target: a user's own hosts, installed with `hactl cluster init` and `join` and run by systemd. It uses the
//! same scripts as the lab, and creates and removes nothing. The run heals its faults; a host also heals network faults
//! by itself in case the run loses access (see the `partition` nemesis).

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use async_trait::async_trait;
use tokio::process::Command;

use super::hosts::{self, SshHost};
use super::{Capability, ProcessSignal, Target, TargetMachine, run, run_hactl, shell_quote};

const API_PORT: u16 = 6443;
const PEER_PORT: u16 = 6444;
const DATA_DIR: &str = "/var/lib/hactl";
const PROGRAM: &str = "/usr/local/bin/hactl";
const CONNECT_TIMEOUT_OPTION: &str = "ConnectTimeout=10";

/// Chaos target for an existing cluster whose hosts are reached over SSH.
pub struct SshTarget {
    program: PathBuf,
    hosts: Vec<SshHost>,
    kubeconfig: PathBuf,
}

impl SshTarget {
    /// Creates the target from a hosts file. Fails if the file cannot be read or parsed.
    pub fn new(program: PathBuf, hosts: &Path, kubeconfig: PathBuf) -> Result<Self> {
        let text = std::fs::read_to_string(hosts).with_context(|| format!("cannot read {}", hosts.display()))?;
        let hosts = hosts::parse(&text).with_context(|| format!("{} is no hosts file", hosts.display()))?;
        Ok(Self { program, hosts, kubeconfig })
    }

    fn host(&self, machine: &str) -> Result<&SshHost> {
        self.hosts.iter().find(|host| host.name == machine).with_context(|| format!("there is no host {machine}"))
    }

    fn machine(host: &SshHost) -> TargetMachine {
        let port = |port: u16| if host.master { format!("{}:{port}", host.address) } else { String::new() };
        let api = if host.master { format!("https://{}", port(API_PORT)) } else { String::new() };
        TargetMachine { name: host.name.clone(), api, peer: port(PEER_PORT), address: host.address.clone() }
    }
}

/// Returns the command line that runs a script on a host as root.
fn command(host: &SshHost, script: &str) -> Vec<String> {
    let options = ["-o", "BatchMode=yes", "-o", CONNECT_TIMEOUT_OPTION];
    let mut argv: Vec<String> = std::iter::once("ssh").chain(options).map(str::to_owned).collect();
    // The remote shell splits its input into words, so pass the script as one quoted word.
    let sudo = if host.login.starts_with("root@") { "" } else { "sudo -n " };
    argv.extend([host.login.clone(), "--".to_owned(), format!("{sudo}sh -c {}", shell_quote(script))]);
    argv
}

#[async_trait]
impl Target for SshTarget {
    fn name(&self) -> &'static str {
        "ssh"
    }

    fn capabilities(&self) -> Vec<Capability> {
        let mut capabilities = vec![Capability::Partitions, Capability::Files];
        if self.hosts.iter().any(|host| !host.master) {
            capabilities.push(Capability::Nodes);
        }
        capabilities
    }

    async fn up(&self) -> Result<()> {
        for host in &self.hosts {
            self.shell(&host.name, "systemctl is-active --quiet hactl && command -v nft >/dev/null")
                .await
                .with_context(|| format!("{} must run the unit hactl and have nftables", host.name))?;
        }
        Ok(())
    }

    async fn down(&self, _keep: bool) -> Result<()> {
        Ok(())
    }

    fn masters(&self) -> Vec<TargetMachine> {
        self.hosts.iter().filter(|host| host.master).map(Self::machine).collect()
    }

    fn nodes(&self) -> Vec<TargetMachine> {
        self.hosts.iter().filter(|host| !host.master).map(Self::machine).collect()
    }

    fn kubeconfig(&self) -> PathBuf {
        self.kubeconfig.clone()
    }

    fn program(&self, _machine: &str) -> String {
        PROGRAM.to_owned()
    }

    fn data_dir(&self, _machine: &str) -> String {
        DATA_DIR.to_owned()
    }

    async fn signal(&self, machine: &str, signal: ProcessSignal) -> Result<()> {
        self.shell(machine, signal.systemctl_script()).await.map(drop)
    }

    async fn start(&self, machine: &str) -> Result<()> {
        self.shell(machine, "systemctl start hactl").await.map(drop)
    }

    async fn shell(&self, machine: &str, script: &str) -> Result<String> {
        let argv = command(self.host(machine)?, script);
        run(Command::new(&argv[0]).args(&argv[1..])).await
    }

    async fn hactl(&self, arguments: &[&str]) -> Result<String> {
        run_hactl(&self.program, &self.kubeconfig, arguments).await
    }

    async fn docker(&self, arguments: &[&str]) -> Result<Option<String>> {
        let argv: Vec<String> = arguments.iter().map(|word| shell_quote(word)).collect();
        let mut all = String::new();
        for host in self.hosts.iter().filter(|host| !host.master) {
            all.push_str(&self.shell(&host.name, &format!("docker {}", argv.join(" "))).await?);
        }
        Ok(self.nodes().first().map(|_| all))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(login: &str) -> SshHost {
        SshHost { name: "m1".into(), login: login.into(), address: "10.0.0.1".into(), master: true }
    }

    #[test]
    fn scripts_reach_the_remote_shell_as_one_word() {
        let argv = command(&host("root@10.0.0.1"), "nft 'x' | cat; echo $HOME");
        let expected = [
            "ssh",
            "-o",
            "BatchMode=yes",
            "-o",
            "ConnectTimeout=10",
            "root@10.0.0.1",
            "--",
            r#"sh -c 'nft '\''x'\'' | cat; echo $HOME'"#,
        ];
        assert_eq!(argv, expected);
        let argv = command(&host("me@10.0.0.1"), "true");
        assert_eq!(argv.last().map(String::as_str), Some("sudo -n sh -c 'true'"));
    }

    #[test]
    fn a_kill_does_not_end_in_a_restart() {
        assert!(
            ProcessSignal::Kill.systemctl_script().contains("--signal=KILL")
                && ProcessSignal::Kill.systemctl_script().ends_with("systemctl stop hactl")
        );
        assert!(
            ProcessSignal::Stop.systemctl_script().contains("STOP")
                && ProcessSignal::Continue.systemctl_script().contains("CONT")
        );
    }
}
