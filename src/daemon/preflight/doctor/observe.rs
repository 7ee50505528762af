//! Reads the state of the machine for `hactl doctor`, without judging it. Functions that are not `async` block.

use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base::command::Command;
use base::task;
use rpc::client::FailoverClient;
use rpc::join::JoinConnectError;
use rpc::pb::{self, network_client::NetworkClient};
use rpc::pki::{CertificateValidity, PkiDir, files, inspect};

use crate::error::{ErrorContextExt, Result};
use crate::installation::Installation;
use crate::preflight::host;
use crate::preflight::remote::now_ms;

/// Timeout for one call to a master, including the time to connect.
const MASTER_TIMEOUT: Duration = Duration::from_secs(12);
/// Timeout for reading the changelog of a package.
const CHANGELOG_TIMEOUT: Duration = Duration::from_secs(10);
const FSYNC_COUNT: u32 = 20;
const FSYNC_BYTES: u32 = 4096;
/// The state of a listening socket in `/proc/net/tcp`.
const TCP_LISTEN: &str = "0A";

/// Returns the text of a file, or nothing if it cannot be read.
pub(super) fn read_or_empty(path: impl AsRef<Path>) -> String {
    String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned()
}

pub(super) fn kernel_release() -> String {
    read_or_empty("/proc/sys/kernel/osrelease").trim().to_owned()
}

/// The `hactl run` process of a data directory.
pub(super) struct DaemonProcess {
    pub pid: u32,
    /// The TCP ports on which it listens.
    pub ports: BTreeSet<u16>,
}

/// Returns the process that has the data directory's lock file open. Trying the lock instead could keep hactl from
/// starting.
pub(super) fn daemon_process(data_dir: &Path) -> Option<DaemonProcess> {
    let lock = data_dir.join("lock").canonicalize().ok()?;
    let pid: u32 = read_or_empty(&lock).parse().ok()?;
    let descriptors = std::fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
    let open: BTreeSet<PathBuf> = descriptors.filter_map(|entry| std::fs::read_link(entry.path()).ok()).collect();
    if !open.contains(&lock) {
        return None;
    }
    let mut ports = BTreeSet::new();
    for table in ["tcp", "tcp6"] {
        // A kernel without IPv6 has no second table.
        let Ok(file) = std::fs::File::open(format!("/proc/{pid}/net/{table}")) else { continue };
        // The listening sockets come first.
        let listeners = BufReader::new(file).lines().map_while(io::Result::ok).skip(1).map_while(parse_listener);
        ports.extend(listeners.filter(|(_, socket)| open.contains(socket)).map(|(port, _)| port));
    }
    Some(DaemonProcess { pid, ports })
}

/// Returns the port of a listening socket, and the target of a file descriptor that refers to it.
fn parse_listener(line: String) -> Option<(u16, PathBuf)> {
    let fields = Vec::from_iter(line.split_whitespace());
    let [_, local, _, TCP_LISTEN, _, _, _, _, _, inode, ..] = fields[..] else { return None };
    Some((u16::from_str_radix(local.rsplit_once(':')?.1, 16).ok()?, format!("socket:[{inode}]").into()))
}

/// The state of `hactl.service`.
#[derive(Debug)]
pub(super) struct UnitState {
    /// The unit's `SubState`, such as `running`, `dead` or `auto-restart`.
    pub state: String,
    pub is_enabled: bool,
    /// The number of automatic restarts since it was last started by hand.
    pub restarts: u64,
    /// The time since it last started.
    pub uptime: Duration,
}

pub(super) async fn unit() -> io::Result<UnitState> {
    let properties = "--property=SubState,UnitFileState,NRestarts,ActiveEnterTimestampMonotonic";
    let show = Command::new("systemctl", host::TIMEOUT).args(["show", properties, "hactl.service"]);
    let text = show.run().await.map_err(io::Error::other)?;

    let value = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default().to_owned();
    let started = Duration::from_micros(value("ActiveEnterTimestampMonotonic=").parse().unwrap_or(0));
    let now = Duration::from(nix::time::clock_gettime(nix::time::ClockId::CLOCK_MONOTONIC)?);
    Ok(UnitState {
        state: value("SubState="),
        is_enabled: value("UnitFileState=") == "enabled",
        restarts: value("NRestarts=").parse().unwrap_or(0),
        uptime: now.saturating_sub(started),
    })
}

/// Returns the changelog of the distribution's package of runc, newest entry first, if it is installed with one.
pub(super) async fn runc_changelog() -> Option<String> {
    let debian = Command::new("gzip", CHANGELOG_TIMEOUT).args(["-dc", "/usr/share/doc/runc/changelog.Debian.gz"]);
    if let Ok(text) = debian.run().await {
        return Some(text);
    }
    Command::new("rpm", CHANGELOG_TIMEOUT).args(["-q", "--changelog", "runc"]).run().await.ok()
}

/// The version of the machine's cgroups and the controllers that are on.
#[derive(Debug)]
pub(super) struct CgroupSupport {
    pub version: u8,
    pub controllers: Vec<String>,
}

pub(super) fn cgroups() -> CgroupSupport {
    if let Ok(unified) = std::fs::read_to_string("/sys/fs/cgroup/cgroup.controllers") {
        return CgroupSupport { version: 2, controllers: unified.split_whitespace().map(str::to_owned).collect() };
    }
    let mounted = std::fs::read_dir("/sys/fs/cgroup").into_iter().flatten().flatten();
    let names = Vec::from_iter(mounted.map(|entry| entry.file_name().to_string_lossy().into_owned()));
    CgroupSupport { version: 1, controllers: names.iter().flat_map(|name| name.split(',')).map(Into::into).collect() }
}

/// Returns whether the kernel considers its clock synchronized, as `timedatectl` does.
pub(super) fn is_clock_synchronized() -> io::Result<bool> {
    /// The maximum error of a clock that no time service has set, in microseconds.
    const UNSYNCHRONIZED_US: libc::c_long = 16_000_000;
    // SAFETY: `timex` consists of integers, for which zero is a valid value.
    let mut state: libc::timex = unsafe { std::mem::zeroed() };
    // SAFETY: the pointer is valid for the call, which only reads the clock's state because `modes` is zero.
    if unsafe { libc::adjtimex(&raw mut state) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(state.maxerror < UNSYNCHRONIZED_US)
}

/// The size and the free part of a file system.
#[derive(Debug)]
pub(super) struct DiskUsage {
    pub bytes: u64,
    pub free_bytes: u64,
    pub inodes: u64,
    pub free_inodes: u64,
}

pub(super) fn disk(dir: &Path) -> nix::Result<DiskUsage> {
    let disk = nix::sys::statvfs::statvfs(dir)?;
    Ok(DiskUsage {
        bytes: disk.blocks().saturating_mul(disk.fragment_size()),
        free_bytes: disk.blocks_available().saturating_mul(disk.fragment_size()),
        inodes: disk.files(),
        free_inodes: disk.files_available(),
    })
}

/// Returns the latencies of synced writes to an unlinked file, in microseconds.
pub(super) fn fsync_latencies(dir: &Path) -> io::Result<Vec<u64>> {
    master::measure_fsync_latency(dir, FSYNC_COUNT, FSYNC_BYTES)
}

/// A certificate file of this machine.
#[derive(Debug)]
pub(super) struct CertificateFile {
    /// The file's name in the directory `pki`, without its extension.
    pub name: &'static str,
    /// `None` if the file is missing or damaged.
    pub validity: Option<CertificateValidity>,
}

/// The name of the file with the certificate authority that clients trust.
pub(super) const AUTHORITY: &str = "client-issuer";

pub(super) fn certificates(data_dir: &Path, installation: &Installation) -> Vec<CertificateFile> {
    let master = [files::API, files::PEER].into_iter().filter(|_| installation.master.is_some());
    let names = master.chain(installation.node.as_ref().map(|_| files::NODE)).chain([AUTHORITY]);
    let read = |name: &'static str| {
        let pem = read_or_empty(PkiDir::new(data_dir).path().join(format!("{name}.pem")));
        let all = inspect::certificates(&pem, name).unwrap_or_default();
        let mut periods = all.iter().filter_map(|certificate| inspect::validity(certificate));
        // During a rotation there are two authorities. A chain starts with the machine's own certificate.
        let validity = if name == AUTHORITY { periods.max_by_key(|period| period.not_after) } else { periods.next() };
        CertificateFile { name, validity }
    };
    names.map(read).collect()
}

/// The result of contacting one master.
#[derive(Debug)]
pub(super) struct MasterProbe {
    pub address: String,
    /// This machine's time before and after the call, in Unix milliseconds.
    pub request_ms: Range<i64>,
    /// The master's time, in Unix milliseconds.
    pub time_ms: io::Result<i64>,
}

pub(super) async fn master(address: String) -> MasterProbe {
    let sent_ms = now_ms();
    let time_ms = match tokio::time::timeout(MASTER_TIMEOUT, rpc::join::unverified_time_ms(&address)).await {
        Ok(Ok(time_ms)) => Ok(time_ms),
        Ok(Err(JoinConnectError::Unreachable { cause, .. })) => Err(io::Error::other(cause)),
        Ok(Err(error)) => Err(io::Error::other(error)),
        Err(_) => Err(io::Error::other(format!("no response within {} s", MASTER_TIMEOUT.as_secs()))),
    };
    MasterProbe { address, request_ms: sent_ms..now_ms(), time_ms }
}

/// Why a call with the node's certificate has failed.
pub(super) struct Rejection {
    /// The error with its causes.
    pub cause: String,
    /// Whether the masters will never accept the certificate again.
    pub is_revoked: bool,
}

impl From<crate::Error> for Rejection {
    fn from(error: crate::Error) -> Self {
        Self { cause: base::error::chain(&error), is_revoked: false }
    }
}

/// Makes a call to one of the masters with the node's certificate.
pub(super) async fn authenticate_node(data_dir: PathBuf, masters: Vec<String>) -> Result<(), Rejection> {
    const FAILED: &str = "its credentials cannot be used";
    let load = move || {
        let pki = PkiDir::new(&data_dir);
        let certificate = rpc::tls::ReloadableCertificate::new(&pki.credential(files::NODE)?, files::NODE)?;
        rpc::tls::api_client(&pki.bundles()?.client, Some(&certificate))
    };
    let tls =
        task::catch_panic("doctor", "credentials", task::blocking(load)).await.context(FAILED)?.context(FAILED)?;
    let (_, channel) = FailoverClient::new(masters, tls).connect().await.context("cannot connect")?;
    let response = NetworkClient::new(channel).check(pb::CheckRequest::default()).await;
    response.map(drop).map_err(|status| Rejection {
        cause: format!("the call failed: {}", status.message()),
        is_revoked: rpc::revocation::is_revoked(&status),
    })
}
