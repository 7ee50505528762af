//! The `lab` target: machines are network namespaces on a bridge of this host. Each has its own address, nftables and
//! `hactl run`, and each node its own Docker daemon. Needs root. Everything created here is removed afterwards.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use serde_json::Value;
use tokio::process::{Child, Command};

use super::binaries::HactlBinaryOverrides;
use super::docker_daemon::{PrivateDockerDaemon, command_in_namespace};
use super::{
    ChaosClusterDriver, ChaosDriverFaultCapability, ChaosTargetClusterSpec, ChaosTargetMachine, ProcessSignal,
    remove_cluster_dir, restore_arguments, run, run_hactl, shim,
};

const API_PORT: u16 = 6443;
const PEER_PORT: u16 = 6444;
const SMALL_DISK_MIB: u64 = 256;
/// Timeout for one machine to join the cluster.
const JOIN_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Chaos target whose machines are network namespaces on this host.
pub struct NetnsChaosClusterDriver {
    program: PathBuf,
    dir: PathBuf,
    spec: ChaosTargetClusterSpec,
    /// Name of the bridge, and prefix of the names of the namespaces and links.
    name: String,
    network: [u8; 3],
    preload: Mutex<Option<PathBuf>>,
    binaries: HactlBinaryOverrides,
    running: tokio::sync::Mutex<BTreeMap<String, Child>>,
    docker_daemons: tokio::sync::Mutex<BTreeMap<String, PrivateDockerDaemon>>,
}

/// Returns a number that is unique to this process while it runs.
fn number() -> u32 {
    std::process::id()
}

impl NetnsChaosClusterDriver {
    /// Creates the target without starting it. Fails without root, `ip` or `nft`, or if `dir` exists.
    pub fn new(program: PathBuf, dir: PathBuf, spec: ChaosTargetClusterSpec) -> Result<Self> {
        // SAFETY: geteuid(2) cannot fail.
        if unsafe { libc::geteuid() } != 0 {
            bail!("the target lab makes network namespaces: run it as root");
        }
        for (program, package) in [("ip", "iproute2"), ("nft", "nftables")] {
            if std::process::Command::new(program).arg("-V").output().is_err() {
                bail!("the target lab needs the program {program}: install {package}");
            }
        }
        let dir = std::path::absolute(dir)?;
        if dir.exists() {
            bail!("{} is there already; the lab makes a cluster of its own", dir.display());
        }
        let third = u8::try_from(number() % 250).unwrap_or(1);
        Ok(Self {
            program,
            dir,
            spec,
            name: format!("hxc{:x}", number() & 0xFFFF),
            // Use the carrier-grade NAT range, which is unlikely to be in use.
            network: [100, 126, third],
            preload: Mutex::default(),
            binaries: HactlBinaryOverrides::default(),
            running: tokio::sync::Mutex::default(),
            docker_daemons: tokio::sync::Mutex::default(),
        })
    }

    /// Returns each machine's name with the last octet of its address.
    fn host_numbers(&self) -> Vec<(String, u8)> {
        let masters = (1..=self.spec.masters).map(|number| format!("master-{number}"));
        let nodes = (1..=self.spec.nodes).map(|number| format!("node-{number}"));
        masters.chain(nodes).zip(10..).collect()
    }

    fn address(&self, last: u8) -> String {
        let [a, b, c] = self.network;
        format!("{a}.{b}.{c}.{last}")
    }

    fn address_of(&self, machine: &str) -> String {
        let place = self.host_numbers().into_iter().find(|(name, _)| name == machine);
        self.address(place.map_or(0, |(_, last)| last))
    }

    fn namespace(&self, machine: &str) -> String {
        format!("{}-{machine}", self.name)
    }

    fn machine(&self, name: &str) -> ChaosTargetMachine {
        let address = self.address_of(name);
        let is_master = name.starts_with("master");
        let port = |port: u16| if is_master { format!("{address}:{port}") } else { String::new() };
        let api = if is_master { format!("https://{}", port(API_PORT)) } else { String::new() };
        ChaosTargetMachine { name: name.to_owned(), api, peer: port(PEER_PORT), address }
    }

    async fn network(&self) -> Result<()> {
        ip(&["link", "add", &self.name, "type", "bridge"]).await?;
        ip(&["address", "add", &format!("{}/24", self.address(1)), "dev", &self.name]).await?;
        ip(&["link", "set", &self.name, "up"]).await?;
        // Docker drops forwarded packets, even between the ports of a bridge. Without Docker this fails and is not
        // needed.
        let _ = run(Command::new("iptables").args(self.forwarding("-I"))).await;
        for (machine, last) in self.host_numbers() {
            let (namespace, outside) = (self.namespace(&machine), format!("{}p{last}", self.name));
            ip(&["netns", "add", &namespace]).await?;
            ip(&["link", "add", &outside, "type", "veth", "peer", "name", "eth0", "netns", &namespace]).await?;
            ip(&["link", "set", &outside, "master", &self.name, "up"]).await?;
            let address = format!("{}/24", self.address(last));
            ip(&["-n", &namespace, "link", "set", "lo", "up"]).await?;
            ip(&["-n", &namespace, "address", "add", &address, "dev", "eth0"]).await?;
            ip(&["-n", &namespace, "link", "set", "eth0", "up"]).await?;
            ip(&["-n", &namespace, "route", "add", "default", "via", &self.address(1)]).await?;
        }
        Ok(())
    }

    fn forwarding(&self, verb: &'static str) -> Vec<&str> {
        vec!["-w", verb, "DOCKER-USER", "-i", &self.name, "-o", &self.name, "-j", "ACCEPT"]
    }

    /// Starts hactl in a machine's namespace, with its log next to its data.
    async fn spawn(&self, machine: &str, arguments: &[String]) -> Result<()> {
        let dir = self.dir.join(machine);
        std::fs::create_dir_all(&dir)?;
        let log = std::fs::File::options().create(true).append(true).open(dir.join("hactl.log"))?;
        let mut command = command_in_namespace(Some(&self.namespace(machine)), Path::new(&self.program(machine)));
        command
            .args(arguments)
            .arg("--data-dir")
            .arg(self.data_dir(machine))
            .env_remove("KUBECONFIG")
            .env("HOME", &dir);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let preload = self.preload.lock().map(|path| path.clone()).unwrap_or_default();
        if let Some(library) = preload {
            command.env("LD_PRELOAD", library);
        }
        let child = command.spawn().context("setpriv, nsenter and hactl are needed")?;
        self.running.lock().await.insert(machine.to_owned(), child);
        Ok(())
    }

    fn common_arguments(&self, machine: &str) -> Vec<String> {
        let mut arguments: Vec<String> = vec!["--foreground".into(), "--node-name".into(), machine.into()];
        if machine.starts_with("master") {
            let address = self.address_of(machine);
            arguments.extend(["--advertise".into(), address.clone()]);
            arguments.extend(["--listen-api".into(), format!("{address}:{API_PORT}")]);
            arguments.extend(["--listen-peer".into(), format!("{address}:{PEER_PORT}")]);
        }
        for (name, value) in &self.spec.settings {
            arguments.extend([format!("--{name}"), value.clone()]);
        }
        arguments
    }

    async fn token(&self, kind: &str) -> Result<String> {
        let since = Instant::now();
        loop {
            match self.hactl(&["cluster", "token", "create", kind, "-o", "json"]).await {
                Ok(text) => {
                    let response: Value = serde_json::from_str(&text)?;
                    return Ok(response["token"].as_str().context("no token")?.to_owned());
                }
                Err(error) if since.elapsed() > JOIN_TIMEOUT => return Err(error),
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn wait_until_joined(&self, what: &str, check: impl Fn(&Value) -> bool) -> Result<()> {
        let since = Instant::now();
        loop {
            let status = self.hactl(&["cluster", "status", "-o", "json"]).await;
            let status = status.ok().and_then(|text| serde_json::from_str::<Value>(&text).ok());
            if status.as_ref().is_some_and(&check) {
                return Ok(());
            }
            if since.elapsed() > JOIN_TIMEOUT {
                bail!("{what} did not join; its log is in {}", self.dir.join(what).join("hactl.log").display());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Joins a master through the existing master `by`, or creates the cluster if `by` is `None`.
    async fn join_master(&self, machine: &str, by: Option<&str>, voters: usize) -> Result<()> {
        let mut arguments: Vec<String> = vec!["cluster".into()];
        if let Some(by) = by {
            let (by, token) = (format!("{}:{API_PORT}", self.address_of(by)), self.token("--master").await?);
            arguments.extend(["join".into(), by, "--master".into(), "--token".into(), token]);
        } else {
            let range = format!("100.{}.0.0/16", 64 + self.network[2] % 60);
            arguments.extend(["init".into(), "--cluster-cidr".into(), range]);
        }
        arguments.extend(self.common_arguments(machine));
        self.spawn(machine, &arguments).await?;
        self.wait_until_joined(machine, |status| {
            let members = status["members"].as_array().map(Vec::as_slice).unwrap_or_default();
            members.iter().filter(|member| member["voter"] == true).count() >= voters
        })
        .await
    }

    async fn join_node(&self, machine: &str) -> Result<()> {
        let mut engine =
            PrivateDockerDaemon::new(&self.dir.join(machine).join("engine"), Some(self.namespace(machine)));
        engine.start().await?;
        let first = format!("{}:{API_PORT}", self.address_of("master-1"));
        let mut arguments: Vec<String> = vec!["cluster".into(), "join".into(), first, "--node".into()];
        arguments.extend(["--token".into(), self.token("--node").await?, "--docker-host".into(), engine.host()]);
        arguments.extend(self.common_arguments(machine));
        self.docker_daemons.lock().await.insert(machine.to_owned(), engine);
        self.spawn(machine, &arguments).await?;
        self.wait_until_joined(machine, |status| {
            let nodes = status["nodes"].as_array().map(Vec::as_slice).unwrap_or_default();
            nodes.iter().any(|node| node["name"] == machine && node["ready"] == "true")
        })
        .await
    }

    /// Returns the path of a file with the recovery key that `init` printed.
    fn recovery_key(&self) -> Result<PathBuf> {
        let file = self.dir.join("recovery.key");
        if !file.exists() {
            let printed = std::fs::read_to_string(self.dir.join("master-1").join("hactl.log"))?;
            let key = printed.split_whitespace().find(|word| word.starts_with("AGE-SECRET-KEY-"));
            std::fs::write(&file, key.context("`cluster init` printed no recovery key")?)?;
        }
        Ok(file)
    }

    async fn pid(&self, machine: &str) -> Option<u32> {
        self.running.lock().await.get(machine).and_then(Child::id)
    }

    /// Kills the process that would keep serving a node's DNS and Ingress after its `hactl run` has died.
    async fn kill_dataplane(&self, machine: &str) -> Result<()> {
        let data_dir = self.data_dir(machine);
        // Masters and builds without a dataplane process have no such socket.
        if Path::new(&data_dir).join("proxy/dataplane.sock").exists() {
            run(Command::new(self.program(machine)).args(["dataplane", "--kill", "--data-dir", &data_dir])).await?;
        }
        Ok(())
    }
}

async fn ip(arguments: &[&str]) -> Result<String> {
    run(Command::new("ip").args(arguments)).await
}

impl Drop for NetnsChaosClusterDriver {
    /// Removes the network if the run ended without `down`. The processes exit together with this one.
    fn drop(&mut self) {
        for (machine, _) in self.host_numbers() {
            let namespace = self.namespace(&machine);
            if Path::new("/var/run/netns").join(&namespace).exists() {
                let _ = std::process::Command::new("ip").args(["netns", "delete", &namespace]).output();
            }
        }
        if Path::new("/sys/class/net").join(&self.name).exists() {
            let _ = std::process::Command::new("iptables").args(self.forwarding("-D")).output();
            let _ = std::process::Command::new("ip").args(["link", "delete", &self.name]).output();
        }
    }
}

#[async_trait]
impl ChaosClusterDriver for NetnsChaosClusterDriver {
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
        std::fs::create_dir_all(&self.dir).with_context(|| format!("cannot make {}", self.dir.display()))?;
        if self.spec.shim {
            let library = shim::compile(&self.dir).await?;
            *self.preload.lock().map_err(|_| anyhow::anyhow!("poisoned"))? = Some(library);
        }
        self.network().await?;
        for (number, machine) in self.masters().iter().enumerate() {
            if self.spec.small_disks {
                std::fs::create_dir_all(self.data_dir(&machine.name))?;
                let size = format!("size={SMALL_DISK_MIB}m");
                let mut mount = Command::new("mount");
                run(mount.args(["-t", "tmpfs", "-o", &size, "hactl-chaos", &self.data_dir(&machine.name)])).await?;
            }
            let by = (number > 0).then_some("master-1");
            self.join_master(&machine.name, by, number + 1).await?;
        }
        // The kubeconfig of the last master to join lists all masters.
        if let Some(last) = self.masters().last() {
            let whole = PathBuf::from(self.data_dir(&last.name)).join("admin.kubeconfig");
            std::fs::copy(whole, self.dir.join("admin.kubeconfig"))?;
        }
        for node in self.nodes() {
            self.join_node(&node.name).await?;
        }
        Ok(())
    }

    async fn down(&self, keep: bool) -> Result<()> {
        let machines: Vec<ChaosTargetMachine> = self.nodes().into_iter().chain(self.masters()).collect();
        for machine in &machines {
            self.signal(&machine.name, ProcessSignal::Kill).await?;
            self.kill_dataplane(&machine.name).await?;
        }
        for engine in self.docker_daemons.lock().await.values_mut() {
            // Restart a daemon that a nemesis killed, so that its containers can be removed.
            engine.start().await?;
            engine.shut_down().await?;
        }
        for machine in &machines {
            ip(&["netns", "delete", &self.namespace(&machine.name)]).await?;
        }
        let _ = run(Command::new("iptables").args(self.forwarding("-D"))).await;
        ip(&["link", "delete", &self.name]).await?;
        if !keep {
            remove_cluster_dir(&self.dir).await?;
        }
        Ok(())
    }

    fn masters(&self) -> Vec<ChaosTargetMachine> {
        let names = self.host_numbers().into_iter().map(|(name, _)| name);
        names.filter(|name| name.starts_with("master")).map(|name| self.machine(&name)).collect()
    }

    fn nodes(&self) -> Vec<ChaosTargetMachine> {
        let names = self.host_numbers().into_iter().map(|(name, _)| name);
        names.filter(|name| name.starts_with("node")).map(|name| self.machine(&name)).collect()
    }

    fn kubeconfig(&self) -> PathBuf {
        let own = self.dir.join("admin.kubeconfig");
        if own.exists() { own } else { PathBuf::from(self.data_dir("master-1")).join("admin.kubeconfig") }
    }

    fn program(&self, machine: &str) -> String {
        self.binaries.get(machine, &self.program)
    }

    fn data_dir(&self, machine: &str) -> String {
        self.dir.join(machine).join("data").display().to_string()
    }

    async fn signal(&self, machine: &str, signal: ProcessSignal) -> Result<()> {
        let Some(pid) = self.pid(machine).await else { return Ok(()) };
        let number = match signal {
            ProcessSignal::Kill => libc::SIGKILL,
            ProcessSignal::Terminate => libc::SIGTERM,
            ProcessSignal::Stop => libc::SIGSTOP,
            ProcessSignal::Continue => libc::SIGCONT,
        };
        super::local::send_signal(pid, number)?;
        if matches!(signal, ProcessSignal::Kill | ProcessSignal::Terminate) {
            let Some(mut child) = self.running.lock().await.remove(machine) else { return Ok(()) };
            if tokio::time::timeout(EXIT_TIMEOUT, child.wait()).await.is_err() {
                bail!("{machine} does not end within {} s", EXIT_TIMEOUT.as_secs());
            }
        }
        Ok(())
    }

    async fn start(&self, machine: &str) -> Result<()> {
        let runs = match self.running.lock().await.get_mut(machine) {
            Some(child) => child.try_wait()?.is_none(),
            None => false,
        };
        if runs { Ok(()) } else { self.spawn(machine, &["run".into()]).await }
    }

    async fn shell(&self, machine: &str, script: &str) -> Result<String> {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/var/run/netns/{}", self.namespace(machine)));
        command.args(["sh", "-c", script]).env_remove("KUBECONFIG").env("HOME", self.dir.join(machine));
        run(&mut command).await
    }

    async fn hactl(&self, arguments: &[&str]) -> Result<String> {
        run_hactl(&self.program, &self.kubeconfig(), arguments).await
    }

    fn replace_binary(&self, machine: &str, program: &Path) -> Result<()> {
        self.binaries.set(machine, program)
    }

    async fn rejoin(&self, machine: &str) -> Result<()> {
        self.signal(machine, ProcessSignal::Kill).await?;
        super::local::wipe_dir(Path::new(&self.data_dir(machine)))?;
        let others = self.masters().into_iter().map(|master| master.name);
        let by = others.into_iter().find(|name| name != machine).context("there is no other master")?;
        self.join_master(machine, Some(&by), self.spec.masters).await
    }

    async fn restore(&self, file: &Path, machines: &[String]) -> Result<()> {
        let key = self.recovery_key()?;
        for machine in machines {
            super::local::wipe_dir(Path::new(&self.data_dir(machine)))?;
        }
        let (first, others) = machines.split_first().context("there is no master")?;
        let arguments = restore_arguments(file, &key, &self.data_dir(first), &self.machine(first), &self.spec);
        // The command checks that the advertised address belongs to the machine on which it runs.
        run(command_in_namespace(Some(&self.namespace(first)), &self.program).args(&arguments)).await?;
        self.start(first).await?;
        for (number, machine) in others.iter().enumerate() {
            self.join_master(machine, Some(first), number + 2).await?;
        }
        Ok(())
    }

    async fn docker(&self, arguments: &[&str]) -> Result<Option<String>> {
        let engines = self.docker_daemons.lock().await;
        if engines.is_empty() {
            return Ok(None);
        }
        let mut all = String::new();
        for engine in engines.values() {
            all.push_str(&engine.docker(arguments).await?);
        }
        Ok(Some(all))
    }

    async fn set_docker_running(&self, machine: &str, runs: bool) -> Result<()> {
        let mut engines = self.docker_daemons.lock().await;
        let engine = engines.get_mut(machine).with_context(|| format!("{machine} has no engine"))?;
        if runs { engine.ensure_running().await } else { engine.kill().await }
    }

    async fn kill_node(&self, machine: &str) -> Result<()> {
        self.signal(machine, ProcessSignal::Kill).await?;
        self.kill_dataplane(machine).await?;
        let engines = self.docker_daemons.lock().await;
        let engine = engines.get(machine).with_context(|| format!("{machine} has no engine"))?;
        let ids = engine.docker(&["ps", "-q"]).await?;
        let ids: Vec<&str> = ids.split_whitespace().collect();
        if !ids.is_empty() {
            engine.docker(&[&["kill"], ids.as_slice()].concat()).await?;
        }
        Ok(())
    }
}
