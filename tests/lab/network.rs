//! The lab's network: two bridges in a router's namespace, which has no link to the host.
//!
//! ```text
//! 192.0.2.0/24 ── near ── router ── far ── 198.51.100.0/24
//! ```
//!
//! The router is host 1 of each network, or host 254 with [`Backend::Systemd`]. A machine's port has its name. All links
//! of the router are in link group 1, which `host.sh` deletes.

use std::fs::File;
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result};
use nix::sched::{CloneFlags, setns, unshare};

use crate::{Backend, Host, Lab, Machine, run};

const THREAD_NAMESPACE: &str = "/proc/thread-self/ns/net";

/// The network namespace in which the process started.
static HOST_NAMESPACE: OnceLock<File> = OnceLock::new();
static IS_PROCESS_ISOLATED: AtomicBool = AtomicBool::new(false);

/// Makes the whole process the router of its labs, of which it can then have one at a time. Call it before any thread
/// starts, because existing threads stay in the host's network.
///
/// # Errors
/// When the process is not root's.
pub fn isolate_process() -> Result<()> {
    leave_host()?;
    IS_PROCESS_ISOLATED.store(true, Ordering::Relaxed);
    Ok(())
}

fn leave_host() -> Result<&'static File> {
    let current = File::open(THREAD_NAMESPACE)?;
    let host = HOST_NAMESPACE.get_or_init(|| current);
    unshare(CloneFlags::CLONE_NEWNET).context("failed to create a network namespace; the lab needs root")?;
    Ok(host)
}

/// Returns the thread to the host's network when it is dropped.
pub(crate) struct Isolation(&'static File);

impl Drop for Isolation {
    fn drop(&mut self) {
        if let Err(error) = setns(self.0, CloneFlags::CLONE_NEWNET) {
            eprintln!("failed to return to the host's network: {error}");
        }
    }
}

/// Moves the calling thread to a new network namespace, unless the process has one.
pub(crate) fn isolate_thread() -> Result<Option<Isolation>> {
    if IS_PROCESS_ISOLATED.load(Ordering::Relaxed) { Ok(None) } else { Ok(Some(Isolation(leave_host()?))) }
}

/// Makes a command run in the host's network.
pub(crate) fn on_host(command: &mut Command) -> &mut Command {
    let Some(host) = HOST_NAMESPACE.get() else { return command };
    // SAFETY: setns(2) is async-signal-safe.
    unsafe { command.pre_exec(move || Ok(setns(host, CloneFlags::CLONE_NEWNET)?)) }
}

/// Returns the option of `nsenter` and `unshare` for the network namespace that is mounted in `dir`.
pub(crate) fn namespace_option(dir: &Path) -> String {
    format!("--net={}", dir.join("net").display())
}

/// Runs a script with the host's programs in the network namespace that is mounted in `dir`.
fn configure(dir: &Path, script: &str) -> Result<String> {
    run(Command::new("nsenter").arg(namespace_option(dir)).args(["sh", "-ec", script]))
}

/// Calls `work` on a thread in the network namespace that is mounted in `dir`.
pub(crate) fn enter<T: Send>(dir: &Path, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let entered = || {
        setns(File::open(dir.join("net"))?, CloneFlags::CLONE_NEWNET)?;
        work()
    };
    std::thread::scope(|scope| scope.spawn(entered).join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
}

/// Returns the hardware address of the machine with this address.
pub(crate) fn hardware_address(address: Ipv4Addr) -> String {
    format!("02:00:00:00:00:{:02x}", address.octets()[3])
}

impl Host {
    fn router_number(&self) -> u8 {
        if self.backend == Backend::Systemd { 254 } else { 1 }
    }

    /// Makes the calling thread's network namespace the router.
    pub fn create_router(&self) -> Result<()> {
        let dir = self.dir.join("router");
        std::fs::create_dir(&dir)?;
        File::create(dir.join("net"))?;
        run(Command::new("mount").args(["--bind", THREAD_NAMESPACE]).arg(dir.join("net")))?;

        let number = self.router_number();
        self.on_router(&format!(
            "ip link set lo up; echo 1 >/proc/sys/net/ipv4/ip_forward
             ip link add near address 02:00:00:00:00:{number:02x} group 1 up type bridge
             ip link add far address 02:00:00:00:01:{number:02x} group 1 up type bridge
             ip address add 192.0.2.{number}/24 dev near; ip address add 198.51.100.{number}/24 dev far"
        ))
    }

    pub fn on_router(&self, script: &str) -> Result<()> {
        configure(&self.dir.join("router"), script).map(drop)
    }

    pub fn bridge(&self) -> Result<&str> {
        if !Path::new("/sys/class/net").join(&self.id).exists() {
            run(on_host(Command::new("ip").args(["link", "add", &self.id, "up", "type", "bridge"])))?;
        }
        Ok(&self.id)
    }
}

impl Lab {
    /// Returns the name of a bridge without ports in the host's network, which is removed with the lab. It can hold an
    /// address for a server that the host's Docker must reach elsewhere than on loopback.
    ///
    /// # Errors
    /// When the bridge cannot be created.
    pub fn host_bridge(&self) -> Result<&str> {
        self.host.bridge()
    }
}

impl Machine {
    /// Calls `work` in the machine's network. The sockets that it creates stay there.
    ///
    /// # Errors
    /// When the machine is off or has no network of its own, or `work` fails.
    pub fn in_network<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        enter(&self.dir(), work)
    }

    pub(crate) fn gateway(&self) -> Ipv4Addr {
        let [a, b, c, _] = self.address().octets();
        Ipv4Addr::new(a, b, c, self.host.router_number())
    }

    /// Creates the machine's network namespace and its link, which is unplugged.
    pub(crate) fn create_network(&self) -> Result<()> {
        let namespace = self.dir().join("net");
        File::create(&namespace)?;
        run(Command::new("unshare").arg(namespace_option(&self.dir())).arg("true"))?;
        self.host.on_router(&format!(
            "ip link add name {} group 1 up type veth peer name eth0 address {} netns {}",
            self.name(),
            hardware_address(self.address()),
            crate::shell_quote(&namespace.to_string_lossy()),
        ))?;

        // systemd-networkd configures the others.
        if self.host.backend == Backend::Namespaces {
            // Docker sets the policy of FORWARD to DROP only if it finds forwarding off.
            let script = "ip link set lo up; echo 0 >/proc/sys/net/ipv4/ip_forward";
            configure(&self.dir(), &format!("{script}; ip address add {}/24 dev eth0", self.address()))?;
        }
        Ok(())
    }

    pub(crate) fn remove_network(&self) -> Result<()> {
        self.host.on_router(&format!("ip link delete dev {}", self.name()))?;
        run(Command::new("umount").arg("-l").arg(self.dir().join("net"))).map(drop)
    }

    pub(crate) fn set_plugged_in(&self, is_plugged_in: bool) -> Result<()> {
        let bridge = if self.address().octets()[0] == 192 { "master near" } else { "master far" };
        let setting = if is_plugged_in { bridge } else { "nomaster" };
        self.host.on_router(&format!("ip link set dev {} {setting}", self.name()))
    }

    pub(crate) fn set_link_up(&self, is_up: bool) -> Result<()> {
        let up = format!("ip link set eth0 up; ip route replace default via {}", self.gateway());
        configure(&self.dir(), if is_up { &up } else { "ip link set eth0 down" }).map(drop)
    }
}
