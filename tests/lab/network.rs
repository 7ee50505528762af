//! The lab's network: two bridges in a router's namespace, which has no link to the host.
//!
//! ```text
//!    192.0.2.0/24 ── near ── router ── far ── 198.51.100.0/24
//! 2001:db8:1::/64                             2001:db8:2::/64    once a machine has IPv6
//! ```
//!
//! The router is host 1 of each network, or host 254 with [`Backend::Systemd`]. A machine's port has its name. All links
//! of the router are in link group 1, which `host.sh` deletes.

use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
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

/// The IP families in which a machine has an address and a default route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stack {
    /// Only IPv4.
    Ipv4,
    /// IPv4 and IPv6.
    Dual,
    /// Only IPv6.
    Ipv6,
}

impl Stack {
    fn addresses(self, address: Ipv4Addr) -> Vec<IpAddr> {
        match self {
            Self::Ipv4 => vec![address.into()],
            Self::Dual => vec![address.into(), ipv6_of(address).into()],
            Self::Ipv6 => vec![ipv6_of(address).into()],
        }
    }
}

/// Returns the IPv6 address with the same link and host number as an address of the lab: 192.0.2.11 gives
/// 2001:db8:1::b.
pub fn ipv6_of(address: Ipv4Addr) -> Ipv6Addr {
    let [first, _, _, number] = address.octets();
    let link = if first == 192 { 1 } else { 2 };
    Ipv6Addr::new(0x2001, 0xdb8, link, 0, 0, 0, 0, number.into())
}

/// Appends the prefix length of the lab's links to an address.
pub(crate) fn with_prefix(address: IpAddr) -> String {
    format!("{address}/{}", if address.is_ipv4() { 24 } else { 64 })
}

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

    fn enable_ipv6(&self) -> Result<()> {
        let number = self.router_number();
        self.on_router(&format!(
            "echo 1 >/proc/sys/net/ipv6/conf/all/forwarding
             ip address replace 2001:db8:1::{number:x}/64 dev near nodad
             ip address replace 2001:db8:2::{number:x}/64 dev far nodad"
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

    /// Returns the addresses at which the other machines reach this one, IPv4 first. There is at least one.
    pub fn addresses(&self) -> Vec<IpAddr> {
        self.spec.stack.addresses(self.address())
    }

    /// Returns the router's addresses on the machine's link, in the order of [`Self::addresses`].
    pub fn gateways(&self) -> Vec<IpAddr> {
        self.spec.stack.addresses(self.gateway())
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
        if self.spec.stack != Stack::Ipv4 {
            self.host.enable_ipv6()?;
        }

        // systemd-networkd configures the others.
        if self.host.backend == Backend::Namespaces {
            // Docker sets the policy of FORWARD to DROP only if it finds forwarding off.
            let mut script = "ip link set lo up; echo 0 >/proc/sys/net/ipv4/ip_forward".to_owned();
            for address in self.addresses() {
                script += &format!("; ip address add {} dev eth0", with_prefix(address));
                if address.is_ipv6() {
                    script += " nodad; echo 1 >/proc/sys/net/ipv6/conf/eth0/keep_addr_on_down";
                }
            }
            configure(&self.dir(), &script)?;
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
        let mut up = "ip link set eth0 up".to_owned();
        for gateway in self.gateways() {
            up += &format!("; ip route replace default via {gateway} dev eth0");
        }
        configure(&self.dir(), if is_up { &up } else { "ip link set eth0 down" }).map(drop)
    }
}
