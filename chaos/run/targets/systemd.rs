//! Three Debian machines of `tests/systemd-lab`, installed as documented: each is a master and a node, and systemd
//! runs hactl. Needs root. The machines are powered off when this process ends, however it ends.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::OnceLock;

use anyhow::{Context, Result, bail, ensure};
use async_trait::async_trait;
use futures::future::try_join_all;
use tokio::process::{Child, Command};

use super::{
    ChaosClusterDriver, ChaosDriverFaultCapability, ChaosTargetMachine, ProcessSignal, remove_cluster_dir, run,
    run_hactl, shell_quote,
};

/// The machines' names, which are also their names as masters and as nodes.
pub const MACHINES: [&str; 3] = ["m1", "m2", "m3"];
/// The name of a fourth machine, which is only a node and exists only if a scenario adds it.
pub const SPARE_NODE: &str = "m4";
/// Path of the chaos binary on every machine, so that pods can run it.
pub const CHAOS_PROGRAM: &str = "/usr/local/bin/chaos";
/// Path of the PostgreSQL image's root file system on every machine.
pub const POSTGRES_ARCHIVE: &str = "/opt/postgres.tar";
/// Path on the first machine of the recovery key that `init` printed.
pub const RECOVERY_KEY: &str = "/root/recovery.key";

const LAB_SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/systemd-lab");
const IMAGE_SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/systemd-lab-image");
const PROGRAM: &str = "/usr/local/bin/hactl";

/// Returns a machine's flavour and the major versions of Docker that it may have. If `HACTL_NEWER_DOCKER` is set, all
/// machines but the second have the Docker of Debian unstable.
fn flavour(machine: &str) -> (&'static str, std::ops::RangeInclusive<u32>) {
    let is_newer = std::env::var_os("HACTL_NEWER_DOCKER").is_some() && machine != MACHINES[1];
    if is_newer { ("newer", 28..=u32::MAX) } else { ("stable", 26..=26) }
}

/// Builds the lab's images if they are not cached, then moves this process into an empty network namespace, which
/// [`ChaosClusterDriver::up`] connects to the lab. Call it before any thread is started: existing threads would stay
/// behind.
///
/// # Errors
/// When the process is not root's, or the images cannot be built.
pub fn prepare_process() -> Result<()> {
    // SAFETY: geteuid(2) cannot fail.
    ensure!(unsafe { libc::geteuid() } == 0, "the target systemd starts containers: run it as root");
    let built = std::process::Command::new(IMAGE_SCRIPT).arg(flavour(MACHINES[0]).0).stdout(Stdio::null()).status();
    ensure!(built.with_context(|| format!("cannot run {IMAGE_SCRIPT}"))?.success(), "cannot build the lab's images");
    // SAFETY: unshare(2) takes no pointers.
    if unsafe { libc::unshare(libc::CLONE_NEWNET) } != 0 {
        return Err(std::io::Error::last_os_error()).context("cannot create a network namespace");
    }
    Ok(())
}

/// Chaos target of three Debian machines on this host, on which systemd runs hactl.
pub struct SystemdChaosClusterDriver {
    program: PathBuf,
    dir: PathBuf,
    /// The settings as flags of `init` and `join`, quoted for a shell.
    flags: String,
    /// A process that shuts the lab down when its standard input closes.
    watchdog: OnceLock<Child>,
}

impl SystemdChaosClusterDriver {
    /// Creates the target without starting it.
    ///
    /// # Errors
    /// Fails if `dir` exists.
    pub fn new(program: PathBuf, dir: &Path, settings: &[(String, String)]) -> Result<Self> {
        ensure!(!dir.exists(), "{} exists; the target systemd creates a cluster of its own", dir.display());
        let flags =
            settings.iter().map(|(name, value)| format!(" {}", shell_quote(&format!("--{name}={value}")))).collect();
        Ok(Self { program, dir: std::path::absolute(dir)?, flags, watchdog: OnceLock::new() })
    }

    async fn lab(&self, verb: &str, arguments: &[&str]) -> Result<String> {
        run(Command::new(LAB_SCRIPT).arg(verb).arg(&self.dir).args(arguments)).await
    }

    /// Cuts the machine's power: nothing on it gets a signal, and its peers get no packet.
    ///
    /// # Errors
    /// When its processes do not end.
    pub async fn power_off(&self, machine: &str) -> Result<()> {
        self.lab("off", &[number(machine)]).await.map(drop)
    }

    /// Boots a machine that was powered off, with the disk it had.
    ///
    /// # Errors
    /// When systemd does not finish booting.
    pub async fn power_on(&self, machine: &str) -> Result<()> {
        self.lab("on", &[number(machine), flavour(machine).0]).await.map(drop)
    }

    /// Unplugs the machine's network cable, or plugs it in again.
    ///
    /// # Errors
    /// When the machine is off.
    pub async fn set_plugged_in(&self, machine: &str, is_plugged_in: bool) -> Result<()> {
        self.lab(if is_plugged_in { "mend" } else { "cut" }, &[number(machine)]).await.map(drop)
    }

    /// Boots [`SPARE_NODE`] and joins it to the cluster.
    ///
    /// # Errors
    /// When it does not boot or cannot join.
    pub async fn add_spare_node(&self) -> Result<()> {
        self.power_on(SPARE_NODE).await?;
        let created = self.hactl(&["cluster", "token", "create", "--node", "-o", "json"]).await?;
        let created: serde_json::Value = serde_json::from_str(&created)?;
        let token = created["token"].as_str().context("`hactl cluster token create` printed no token")?;
        let join = format!("hactl cluster join 192.0.2.1:6443 --node --token {token}{}", self.flags);
        self.shell(SPARE_NODE, &join).await.map(drop)
    }

    /// Returns the lab's directory on this host.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the path on this host of the binary with which the machines are installed.
    pub fn local_program(&self) -> &Path {
        &self.program
    }

    /// Runs a shell script beside the machines, where `kubectl` talks to the first one. Returns its output.
    ///
    /// # Errors
    /// When the script fails.
    pub async fn workstation(&self, script: &str) -> Result<String> {
        let mut command = Command::new("sh");
        command.args(["-ec", script]).env("KUBECONFIG", self.kubeconfig()).env("KUBECACHEDIR", self.dir.join("cache"));
        run(&mut command).await
    }

    /// Fills the directory that every machine sees at `/`.
    async fn provide_files(&self) -> Result<()> {
        let images = run(&mut Command::new(IMAGE_SCRIPT)).await?;
        let archive = Path::new(images.trim()).join("postgres.tar");
        let files =
            [(self.program.clone(), PROGRAM), (std::env::current_exe()?, CHAOS_PROGRAM), (archive, POSTGRES_ARCHIVE)];
        let inside = |path: &str| self.dir.join("files").join(path.trim_start_matches('/'));
        for (from, to) in files {
            // A link where possible: unoptimised programs are hundreds of megabytes.
            let script = r#"mkdir -p "${1%/*}" && { ln -L "$0" "$1" 2>/dev/null || cp "$0" "$1"; }"#;
            run(Command::new("sh").args(["-c", script]).arg(from).arg(inside(to))).await?;
        }
        if let Ok(mutant) = std::env::var("HACTL_MUTANT") {
            let directory = inside("/etc/systemd/system.conf.d");
            tokio::fs::create_dir_all(&directory).await?;
            let text = format!("[Manager]\nDefaultEnvironment=HACTL_MUTANT={mutant}\n");
            tokio::fs::write(directory.join("mutant.conf"), text).await?;
        }
        Ok(())
    }

    /// Boots a new machine and checks that it has the expected Docker version and cgroup setup.
    async fn boot(&self, index: usize) -> Result<()> {
        let machine = MACHINES[index];
        let (flavour, majors) = flavour(machine);
        self.lab("on", &[number(machine), flavour]).await?;
        let format = "{{.ServerVersion}}, cgroup v{{.CgroupVersion}}, driver {{.CgroupDriver}}";
        let engine = self.shell(machine, &format!("docker info --format '{format}'")).await?;
        let major = engine.split('.').next().and_then(|major| major.parse().ok());
        let is_expected =
            major.is_some_and(|major| majors.contains(&major)) && engine.contains("cgroup v2, driver systemd");
        ensure!(is_expected, "{machine} of the flavour {flavour} has Docker {engine}");
        eprintln!("{machine}: Docker {}", engine.trim());
        Ok(())
    }

    /// Installs the cluster as docs/installation.md describes.
    async fn install(&self) -> Result<()> {
        let [first, others @ ..] = MACHINES;
        let printed = self.shell(first, &format!("hactl cluster init --node{}", self.flags)).await?;
        let key = printed.split_whitespace().find(|word| word.starts_with("AGE-SECRET-KEY-"));
        let key = key.context("`hactl cluster init` printed no recovery key")?;
        self.shell(first, &format!("echo {} >{RECOVERY_KEY}", shell_quote(key))).await?;
        let join = join_command(&printed).context("`hactl cluster init` printed no join command for masters")?;
        for machine in others {
            self.shell(machine, &format!("{join}{}", self.flags)).await?;
        }
        for machine in MACHINES {
            let unit = self.shell(machine, "systemctl is-enabled hactl && systemctl is-active hactl").await;
            unit.with_context(|| format!("the unit hactl is not enabled and active on {machine}"))?;
        }
        let kubeconfig = self.shell(first, "cat \"$(hactl cluster kubeconfig)\"").await?;
        tokio::fs::write(self.kubeconfig(), kubeconfig).await.context("cannot write the kubeconfig")
    }
}

fn number(machine: &str) -> &str {
    machine.trim_start_matches('m')
}

/// Returns the join command for masters that `init` printed, extended for a machine that also runs pods.
fn join_command(printed: &str) -> Option<String> {
    let mut lines = printed.lines().map(str::trim);
    let line = lines.find(|line| line.starts_with("hactl cluster join") && line.contains(" --master "))?;
    Some(if line.contains(" --node ") { line.to_owned() } else { line.replace(" --master ", " --master --node ") })
}

#[async_trait]
impl ChaosClusterDriver for SystemdChaosClusterDriver {
    fn name(&self) -> &'static str {
        "systemd"
    }

    fn capabilities(&self) -> Vec<ChaosDriverFaultCapability> {
        vec![ChaosDriverFaultCapability::Partitions, ChaosDriverFaultCapability::Nodes]
    }

    async fn up(&self) -> Result<()> {
        let mut watchdog = Command::new("sh");
        watchdog.args(["-c", r#"read -r _; exec "$0" down "$1""#, LAB_SCRIPT]).arg(&self.dir);
        // In a process group of its own, so that Ctrl-C does not end it.
        let watchdog = watchdog.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?;
        if self.watchdog.set(watchdog).is_err() {
            bail!("the lab was started before");
        }
        self.provide_files().await?;
        self.lab("attach", &[]).await?;
        try_join_all((0..MACHINES.len()).map(|index| self.boot(index))).await?;
        self.install().await
    }

    async fn down(&self, keep: bool) -> Result<()> {
        if keep {
            for machine in MACHINES.into_iter().chain(self.dir.join(SPARE_NODE).exists().then_some(SPARE_NODE)) {
                let journal = self.shell(machine, "journalctl --output short-iso-precise").await;
                let journal = journal.unwrap_or_else(|error| format!("{error:#}"));
                tokio::fs::write(self.dir.join(format!("{machine}.log")), journal).await?;
            }
            eprintln!("the machines' journals and disks are in {}", self.dir.display());
        }
        self.lab("down", &[]).await?;
        if keep { Ok(()) } else { remove_cluster_dir(&self.dir).await }
    }

    fn masters(&self) -> Vec<ChaosTargetMachine> {
        let machine = |name: &str| {
            let address = format!("192.0.2.{}", number(name));
            let (api, peer) = (format!("https://{address}:6443"), format!("{address}:6444"));
            ChaosTargetMachine { name: name.to_owned(), api, peer, address }
        };
        MACHINES.map(machine).to_vec()
    }

    fn nodes(&self) -> Vec<ChaosTargetMachine> {
        self.masters()
    }

    fn kubeconfig(&self) -> PathBuf {
        self.dir.join("admin.kubeconfig")
    }

    fn program(&self, _machine: &str) -> String {
        PROGRAM.to_owned()
    }

    fn data_dir(&self, _machine: &str) -> String {
        "/var/lib/hactl".to_owned()
    }

    async fn signal(&self, machine: &str, signal: ProcessSignal) -> Result<()> {
        self.shell(machine, signal.systemctl_script()).await.map(drop)
    }

    async fn start(&self, machine: &str) -> Result<()> {
        self.shell(machine, "systemctl start hactl").await.map(drop)
    }

    async fn shell(&self, machine: &str, script: &str) -> Result<String> {
        self.lab("run", &[number(machine), "sh", "-c", script]).await
    }

    async fn hactl(&self, arguments: &[&str]) -> Result<String> {
        run_hactl(&self.program, &self.kubeconfig(), arguments).await
    }

    async fn docker(&self, arguments: &[&str]) -> Result<Option<String>> {
        let argv: Vec<String> = arguments.iter().map(|word| shell_quote(word)).collect();
        let script = format!("docker {}", argv.join(" "));
        Ok(Some(try_join_all(MACHINES.map(|machine| self.shell(machine, &script))).await?.concat()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_printed_join_command_for_masters_is_used() {
        let printed = "  hactl cluster join a:1 --node --token n\n  hactl cluster join a:1 --master --token m\n";
        assert_eq!(join_command(printed).as_deref(), Some("hactl cluster join a:1 --master --node --token m"));
        assert_eq!(join_command("hactl cluster join a:1 --node --token n"), None);
    }
}
