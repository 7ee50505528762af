//! Starts a cluster on a lab's machines, with the commands that a user runs.

use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::command::output;
use crate::{Backend, Lab, Machine, Spec, run, systemd, wait_for};

/// Timeout for one machine to join the cluster.
const JOIN_TIMEOUT: Duration = Duration::from_secs(120);

/// What a machine does in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// It is a member of the control plane.
    Master,
    /// It runs pods.
    Node,
    /// It is a master and a node.
    Combined,
}

impl Role {
    /// Returns whether the machine is a member of the control plane.
    pub fn is_master(self) -> bool {
        self != Self::Node
    }

    /// Returns whether the machine runs pods.
    pub fn is_node(self) -> bool {
        self != Self::Master
    }

    /// Returns the flag that selects this role's kind of join token.
    fn token_flag(self) -> &'static str {
        if self.is_master() { "--master" } else { "--node" }
    }
}

/// The machines and settings of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Topology {
    /// The machines, in the order in which they join. The first creates the cluster.
    pub machines: Vec<Spec>,
    /// Further arguments of `init` and of every `join`, or of `hactl local up`.
    pub settings: Vec<String>,
    /// Environment variables of the machines; see [`Machine::set_env`].
    pub environment: Vec<(String, String)>,
}

impl Topology {
    /// Describes machines `m1`, `m2`, … at 192.0.2.11 and up, each a master and a node.
    pub fn combined(count: u8) -> Self {
        let machines = (1..=count).map(|number| Spec::new(&format!("m{number}"), 10 + number, Role::Combined));
        Self { machines: machines.collect(), ..Self::default() }
    }

    /// Describes `master-1`, … and `node-1`, … at 192.0.2.11 and up. [`Backend::Processes`] supports only this form.
    pub fn separate(masters: usize, nodes: usize) -> Self {
        let masters = (1..=masters).map(|number| (format!("master-{number}"), Role::Master));
        let nodes = (1..=nodes).map(|number| (format!("node-{number}"), Role::Node));
        let machines = masters.chain(nodes).zip(11..).map(|((name, role), number)| Spec::new(&name, number, role));
        Self { machines: machines.collect(), ..Self::default() }
    }
}

impl Lab {
    /// Adds the machines and starts a cluster on them. Returns when all masters vote and all nodes are registered.
    ///
    /// # Errors
    /// When a machine does not boot or join.
    pub fn start(&self, topology: &Topology) -> Result<()> {
        self.start_prepared(topology, |_| Ok(()))
    }

    /// Like [`Self::start`], and calls `prepare` for each machine before hactl is installed.
    ///
    /// # Errors
    /// As [`Self::start`], and when `prepare` fails.
    pub fn start_prepared(&self, topology: &Topology, prepare: impl Fn(&Machine) -> Result<()>) -> Result<()> {
        let backend = self.host.backend;
        let mut specs = topology.machines.clone();
        match backend {
            Backend::Processes => specs.iter_mut().for_each(|spec| spec.docker = None),
            Backend::Namespaces => {}
            Backend::Systemd => self.provide(&self.host.program, systemd::PROGRAM)?,
        }
        let machines = self.add_all(&specs)?;
        for (name, value) in &topology.environment {
            machines.iter().for_each(|machine| machine.set_env(name, value));
        }
        for machine in &machines {
            prepare(machine.as_ref())?;
        }
        if backend == Backend::Processes {
            return self.local_up(topology);
        }

        let (first, others) = machines.split_first().context("the topology has no machine")?;
        first.init(&topology.settings)?;
        first.printed_join(Role::Node)?;
        self.use_kubeconfig_of(first)?;
        self.wait_until_joined(first)?;
        self.join_in_order(others, first, topology)?;

        // The kubeconfig of the last master to join lists all masters.
        self.use_kubeconfig_of(others.iter().rfind(|machine| machine.spec.role.is_master()).unwrap_or(first))
    }

    /// Joins one machine after another. Their commands overlap, because each watches its node for 15 s after the join.
    fn join_in_order(&self, machines: &[Arc<Machine>], first: &Machine, topology: &Topology) -> Result<()> {
        let Some((machine, rest)) = machines.split_first() else { return Ok(()) };
        let masters = topology.machines.iter().filter(|spec| spec.role.is_master()).count();
        // The tokens that `init` prints admit two masters and ten nodes.
        let fits_printed = masters <= 3 && topology.machines.len() <= 11;
        std::thread::scope(|scope| -> Result<()> {
            let command = scope.spawn(|| {
                if fits_printed {
                    machine.join(first, machine.spec.role, &topology.settings)
                } else {
                    self.join(machine, first, topology)
                }
            });
            let joined = self.wait_until_joined(machine).and_then(|()| self.join_in_order(rest, first, topology));
            command.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            joined
        })
    }

    /// Joins a machine without data to the running cluster of `topology`, through the master `via` and with a new token.
    /// [`Backend::Processes`] starts all machines that are missing.
    ///
    /// # Errors
    /// When the machine does not join.
    pub fn join(&self, machine: &Machine, via: &Machine, topology: &Topology) -> Result<()> {
        if self.host.backend == Backend::Processes {
            return self.local_up(topology);
        }
        let role = machine.spec.role;
        let created =
            wait_for("a join token", JOIN_TIMEOUT, || self.query(&["token", "create", "--master", "--node"]))?;
        let token = created["token"].as_str().context("`hactl cluster token create` printed no token")?;

        let address = SocketAddr::new(via.addresses()[0], 6443).to_string();
        machine.install(&["join", &address, role.token_flag(), "--token", token], role, &topology.settings)?;
        self.wait_until_joined(machine)
    }

    /// Waits until `hactl cluster status` shows the node as Ready.
    ///
    /// # Errors
    /// After two minutes.
    pub fn wait_until_ready(&self, node: &Machine) -> Result<()> {
        wait_for(&format!("{} is Ready", node.name()), JOIN_TIMEOUT, || {
            check_entry(&self.query(&["status"])?, node, "nodes", |entry| entry["ready"] == "true")
        })
    }

    fn wait_until_joined(&self, machine: &Machine) -> Result<()> {
        wait_for(&format!("{} joins", machine.name()), JOIN_TIMEOUT, || {
            let status = self.query(&["status"])?;
            if machine.spec.role.is_master() {
                check_entry(&status, machine, "members", |entry| entry["voter"] == true)?;
            }
            if machine.spec.role.is_node() {
                check_entry(&status, machine, "nodes", |_| true)?;
            }
            Ok(())
        })
    }

    /// Returns the JSON that a command of `hactl cluster` prints, also if it exits with an error to report a problem.
    fn query(&self, arguments: &[&str]) -> Result<Value> {
        let mut command = Command::new(&self.host.program);
        command.arg("cluster").args(arguments).args(["-o", "json"]).env("KUBECONFIG", self.kubeconfig());
        let printed = output(&mut command, JOIN_TIMEOUT)?;
        serde_json::from_slice(&printed.stdout).with_context(|| String::from_utf8_lossy(&printed.stderr).into_owned())
    }

    fn use_kubeconfig_of(&self, master: &Machine) -> Result<()> {
        let source = master.data_dir().join("admin.kubeconfig");
        wait_for("a kubeconfig is written", JOIN_TIMEOUT, || Ok(std::fs::copy(&source, self.kubeconfig())?)).map(drop)
    }

    fn local_up(&self, topology: &Topology) -> Result<()> {
        let count = |role| topology.machines.iter().filter(|spec| spec.role == role).count().to_string();
        let mut command = Command::new(&self.host.program);
        command.args(["local", "up", "--masters", &count(Role::Master), "--nodes", &count(Role::Node)]);
        command.args(&topology.settings).arg("--dir").arg(self.dir()).envs(topology.environment.clone());
        if topology.machines.iter().any(|spec| spec.shim) {
            command.env("LD_PRELOAD", self.host.shim()?);
        }
        run(command.env("KUBECONFIG", self.kubeconfig())).map(drop)
    }
}

impl Machine {
    /// Runs `hactl cluster init` with further arguments. With [`Backend::Namespaces`] it keeps running in the background.
    ///
    /// # Errors
    /// When the command cannot start or, with [`Backend::Systemd`], fails.
    pub fn init(&self, settings: &[String]) -> Result<()> {
        self.install(&["init"], self.spec.role, settings)
    }

    /// Like [`Self::init`], with the join command that `init` printed on the machine `first`.
    ///
    /// # Errors
    /// As [`Self::init`], and when `first` prints no join command.
    pub fn join(&self, first: &Machine, role: Role, settings: &[String]) -> Result<()> {
        let printed = first.printed_join(role)?;
        // The brackets of an IPv6 address may be quoted for the shell.
        let words = printed.split_whitespace().map(|word| word.trim_matches('\''));
        self.install(&Vec::from_iter(words), role, settings)
    }

    /// Returns the standard output of `init` or `join`.
    ///
    /// # Errors
    /// When neither ran on the machine.
    pub fn printed(&self) -> Result<String> {
        std::fs::read_to_string(self.dir().join("hactl.out")).context("failed to read hactl's output")
    }

    /// Returns the recovery key that `init` printed.
    ///
    /// # Errors
    /// When the cluster was not created on this machine.
    pub fn recovery_key(&self) -> Result<String> {
        let printed = self.printed()?;
        let key = printed.split_whitespace().find(|word| word.starts_with("AGE-SECRET-KEY-"));
        Ok(key.context("`hactl cluster init` printed no recovery key")?.to_owned())
    }

    fn printed_join(&self, role: Role) -> Result<String> {
        wait_for("`init` prints a join command", JOIN_TIMEOUT, || {
            join_arguments(&self.printed()?, role).map(str::to_owned).with_context(|| self.log_tail("hactl"))
        })
    }

    fn install(&self, arguments: &[&str], role: Role, settings: &[String]) -> Result<()> {
        ensure!(self.host.backend != Backend::Processes, "`hactl local` installs its machines itself");
        let mut command = self.command(self.program())?;
        command.arg("cluster").args(arguments).args(&self.spec.arguments).args(settings);
        if role.is_node() && !arguments.contains(&"--node") {
            command.arg("--node");
        }
        if self.host.backend == Backend::Systemd {
            return Ok(std::fs::write(self.dir().join("hactl.out"), run(&mut command)?)?);
        }

        if role.is_node() {
            command.args(["--docker-host", &self.docker_host()]);
            // The machines share the host's mounts, and a power failure removes those below `run`.
            command.arg("--root-dir").arg(self.dir().join("run/kubelet"));
        }
        self.spawn_hactl(command.args(["--foreground", "--node-name", self.name()]))
    }
}

/// Fails unless a list of the cluster's status has an entry for the machine that passes `check`.
fn check_entry(status: &Value, machine: &Machine, list: &str, check: fn(&Value) -> bool) -> Result<()> {
    let mut entries = status[list].as_array().into_iter().flatten();
    ensure!(entries.any(|entry| entry["name"] == machine.name() && check(entry)), "{list}: {}", status[list]);
    Ok(())
}

/// Finds the join command for a role in the output of `init`, and returns what follows `hactl cluster`.
fn join_arguments(printed: &str, role: Role) -> Option<&str> {
    let mut commands = printed.lines().filter_map(|line| line.trim().strip_prefix("hactl cluster "));
    commands.find(|command| command.starts_with("join ") && command.contains(" --master ") == role.is_master())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_printed_join_command_of_the_role_is_used() {
        let printed = "  hactl cluster join a:1 --node --token n\n  hactl cluster join a:1 --master --token m\n";
        assert_eq!(join_arguments(printed, Role::Combined), Some("join a:1 --master --token m"));
        assert_eq!(join_arguments(printed, Role::Node), Some("join a:1 --node --token n"));
        assert_eq!(join_arguments("hactl cluster join a:1 --node --token n", Role::Master), None);
    }
}
