//! `hactl doctor`: the preflight checks, and the checks that only matter for diagnosis or after the installation.
//!
//! This file decides which checks apply, `observe` reads the machine, and `evaluate` turns observations into findings.
//!
//! **Invariant:** no check changes the machine or takes the data directory's lock, and each has a deadline.

mod evaluate;
mod observe;
#[cfg(test)]
mod tests;

use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base::command::Command;
use base::task;
use futures::future::{BoxFuture, FutureExt, LocalBoxFuture, join_all};

use super::findings::{FindingStatus, PreflightCheck, PreflightFindings};
use super::{host, remote};
use crate::error::Result;
use crate::installation::Installation;
use crate::node_report::{self, NodeSelfReport};
use crate::prepare::{self, MachineJoinOptions};
use crate::settings::{ResolvedSettings, SettingFlags};
use crate::{advertise, config, docker_host, master_error, routes, systemd};
use observe::DaemonProcess;

/// Timeout for one group of checks. All groups run at the same time.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of master addresses that are contacted.
const MAX_MASTERS: usize = 16;
const NEEDS_ROOT: &str = "needs root: run `sudo hactl doctor`";

/// The parameters of `hactl doctor`.
#[derive(Clone, Debug, Default)]
pub struct DoctorOptions {
    /// The data directory, which need not exist.
    pub data_dir: PathBuf,
    /// Whether the machine is meant to be a master. It applies only before the installation.
    pub master: bool,
    /// Whether the machine is meant to be a node. If neither role is given, both are checked.
    pub node: bool,
    /// The API addresses of masters, besides those that the data directory names. Before the installation, any address
    /// means that the machine will join a cluster.
    pub masters: Vec<String>,
    /// The address that the machine will advertise as a joining master, if it is not the default.
    pub advertise: Option<String>,
    /// The settings given on the command line.
    pub flags: SettingFlags,
}

/// The result of `hactl doctor`.
#[derive(Debug)]
pub struct DoctorReport {
    /// Whether the data directory belongs to a cluster; `None` if this user may not read it.
    pub is_installed: Option<bool>,
    /// The roles that were checked: `master`, `node` or both.
    pub roles: Vec<&'static str>,
    /// The findings of all checks.
    pub findings: PreflightFindings,
}

impl DoctorReport {
    /// Formats the report with one finding per line. `paint` may color the padded word for a status.
    pub fn render(&self, paint: &dyn Fn(FindingStatus, String) -> String) -> String {
        let roles = self.roles.join(" and ");
        let mut text = match self.is_installed {
            Some(true) => format!("This machine is installed as {roles}.\n\n"),
            Some(false) => format!("This machine is not in a cluster. It was checked as a future {roles}.\n\n"),
            None => "The roles of this machine are unknown, because only root can read its data dir.\n\n".to_owned(),
        };
        for finding in self.findings.all() {
            let status = paint(finding.status, format!("{:<7}", finding.status));
            let message = finding.message.replace(|letter: char| letter.is_control() && letter != '\n', " ");
            let message = message.replace('\n', &format!("\n{:23}", ""));
            text.push_str(&format!("{status}  {:<12}  {message}\n", finding.check));
        }
        text
    }
}

/// The facts on which the choice of checks depends.
struct ExaminedMachine {
    options: DoctorOptions,
    is_installed: Option<bool>,
    is_master: bool,
    is_node: bool,
    /// Whether this process may read the firewall's rules and test the kernel's parameters.
    is_privileged: bool,
    settings: ResolvedSettings,
    installation: Option<Installation>,
    process: Option<DaemonProcess>,
    node_report: Option<NodeSelfReport>,
    /// Why this machine's master does not run.
    master_error: Option<String>,
}

/// Checks this machine, in about 30 s at most. `running` holds the settings of the calling process if that is the
/// machine's `hactl run`.
pub fn check_machine(options: DoctorOptions, running: Option<ResolvedSettings>) -> BoxFuture<'static, DoctorReport> {
    Box::pin(async move {
        let examined = task::catch_panic("doctor", "examine", task::blocking(move || examine(options, running)));
        let mut report = DoctorReport { is_installed: None, roles: Vec::new(), findings: Default::default() };
        let Ok(Ok((machine, findings))) = tokio::time::timeout(CHECK_TIMEOUT, examined).await else {
            report.findings.error(PreflightCheck::Disk, "the data dir cannot be read in time: see `dmesg` for errors");
            return report;
        };
        report.findings = findings;
        let Some(machine) = machine.map(Arc::new) else { return report };
        report.is_installed = machine.is_installed;
        report.roles.extend(machine.is_master.then_some("master"));
        report.roles.extend(machine.is_node.then_some("node"));
        for findings in join_all(groups(&machine)).await {
            report.findings.append(findings);
        }
        report
    })
}

/// Makes the checks of `hactl cluster join` that need a join token, for a machine that is not installed.
pub fn check_join<'a>(
    options: &'a DoctorOptions,
    address: &'a str,
    token: &'a str,
    report: &'a mut DoctorReport,
) -> LocalBoxFuture<'a, ()> {
    Box::pin(async move {
        let mut findings = PreflightFindings::default();
        match tokio::time::timeout(CHECK_TIMEOUT * 2, try_join(options, address, token, &mut findings)).await {
            Ok(result) => findings.require(PreflightCheck::Reachability, result),
            Err(_) => findings.error(PreflightCheck::Reachability, timed_out("`hactl cluster status` on a master")),
        }
        findings
            .otherwise_passed(PreflightCheck::Reachability, "the cluster accepts the token and reaches this machine");
        // The other checks have reported this machine's clock, firewall and tunnel port.
        let is_new = |check| !matches!(check, PreflightCheck::Clock | PreflightCheck::Firewall | PreflightCheck::Ports);
        for finding in findings.all().into_iter().filter(|finding| is_new(finding.check)) {
            report.findings.add(finding.check, finding.status, finding.message.clone());
        }
    })
}

async fn try_join(options: &DoctorOptions, address: &str, token: &str, findings: &mut PreflightFindings) -> Result<()> {
    // Invalid settings have been reported.
    let Ok(settings) = options.flags.resolve(&Default::default()) else { return Ok(()) };
    let name = prepare::machine_name(None)?;
    let given = options.advertise.as_deref();
    let advertised = options.master.then(|| advertise::advertised_addresses(given, Some(address), &settings));
    let join = MachineJoinOptions {
        data_dir: options.data_dir.clone(),
        name: name.clone(),
        address: address.to_owned(),
        token: token.to_owned(),
        master: advertised.transpose()?,
        node: options.node.then_some(name),
        replaces: None,
        flags: options.flags.clone(),
    };
    let ports_are_free = options.master && prepare::unavailable_ports(&settings).is_empty();
    remote::check(&join, &settings, ports_are_free, findings).await
}

fn timed_out(remedy: &str) -> String {
    format!("the check did not finish in time: see {remedy}")
}

/// Reads the data directory and the settings. There is no machine if not even the default settings are usable. Blocks.
fn examine(
    mut options: DoctorOptions,
    running: Option<ResolvedSettings>,
) -> (Option<ExaminedMachine>, PreflightFindings) {
    let mut findings = PreflightFindings::default();
    let is_installed = match std::fs::File::open(options.data_dir.join("hactl.json")).map_err(|error| error.kind()) {
        Err(ErrorKind::NotFound) => Some(Installation::exists(&options.data_dir)),
        Err(ErrorKind::PermissionDenied) => None,
        _ => Some(true),
    };
    let mut installation = None;
    if is_installed == Some(true) {
        let loaded = Installation::load(&options.data_dir);
        findings.require(PreflightCheck::Settings, loaded.map(|loaded| installation = Some(loaded)));
    }
    let (is_master, is_node) = match &installation {
        Some(installation) => (installation.master.is_some(), installation.node.is_some()),
        None => (options.master || !options.node, options.node || !options.master),
    };
    if is_node && is_installed == Some(false) {
        let selected = docker_host::select(&mut options.flags).map(drop);
        // Invalid settings are reported below.
        if !matches!(selected, Err(crate::Error::Settings(_))) {
            findings.require(PreflightCheck::Docker, selected);
        }
    }
    let recorded = installation.as_ref().map(|installation| installation.settings.clone()).unwrap_or_default();
    let resolved = options.flags.resolve_in(&options.data_dir, &recorded);
    match &resolved {
        Err(error) if is_installed.is_none() => findings.warning(PreflightCheck::Settings, base::error::chain(error)),
        Err(error) => findings.error(PreflightCheck::Settings, base::error::chain(error)),
        Ok(settings) if is_master && is_installed.is_some() => {
            findings.require(PreflightCheck::Settings, config::check_master_settings(&options.data_dir, settings));
        }
        Ok(_) => {}
    }
    findings.otherwise_passed(PreflightCheck::Settings, "the settings are valid");
    // With invalid settings, the other checks use the nearest valid ones.
    let settings = running
        .or(resolved.ok())
        .or_else(|| SettingFlags::without_file().resolve_in(&options.data_dir, &recorded).ok());
    let settings = settings.or_else(|| SettingFlags::without_file().resolve(&Default::default()).ok());
    let machine = settings.map(|settings| ExaminedMachine {
        is_installed,
        is_master,
        is_node,
        is_privileged: host::may_configure_network(),
        settings,
        master_error: if installation.is_some() { master_error::describe(&options.data_dir) } else { None },
        installation,
        process: observe::daemon_process(&options.data_dir),
        node_report: node_report::read(&options.data_dir),
        options,
    });
    (machine, findings)
}

/// A group of checks that may wait for programs and for the network.
type AsyncCheckGroup = fn(Arc<ExaminedMachine>) -> BoxFuture<'static, PreflightFindings>;

/// Starts the groups of checks, each with its deadline.
fn groups(machine: &Arc<ExaminedMachine>) -> Vec<BoxFuture<'static, PreflightFindings>> {
    let groups: [(PreflightCheck, &'static str, AsyncCheckGroup); 7] = [
        (PreflightCheck::Service, "`systemctl status hactl`", |machine| service(machine).boxed()),
        (PreflightCheck::Kernel, "`dmesg`", |machine| blocking(machine, local).boxed()),
        (PreflightCheck::Disk, "`dmesg` for errors of the disk", |machine| blocking(machine, data_disk).boxed()),
        (PreflightCheck::Docker, "`journalctl -u docker`", |machine| docker(machine).boxed()),
        (PreflightCheck::Nftables, "whether `nft list tables` works", |machine| netfilter(machine).boxed()),
        (PreflightCheck::Firewall, "whether `nft list ruleset` works", |machine| firewall(machine).boxed()),
        (PreflightCheck::Reachability, "`hactl cluster status` on a master", |machine| masters(machine).boxed()),
    ];
    groups.into_iter().map(|(check, remedy, start)| with_deadline(check, remedy, start(machine.clone()))).collect()
}

fn with_deadline(
    check: PreflightCheck,
    remedy: &'static str,
    group: BoxFuture<'static, PreflightFindings>,
) -> BoxFuture<'static, PreflightFindings> {
    Box::pin(async move {
        tokio::time::timeout(CHECK_TIMEOUT, group).await.unwrap_or_else(|_| {
            let mut findings = PreflightFindings::default();
            findings.error(check, timed_out(remedy));
            findings
        })
    })
}

/// Runs checks that block on a thread of their own.
async fn blocking(
    machine: Arc<ExaminedMachine>,
    checks: impl FnOnce(&ExaminedMachine, &mut PreflightFindings) + Send + 'static,
) -> PreflightFindings {
    let checked = task::blocking(move || {
        let mut findings = PreflightFindings::default();
        checks(&machine, &mut findings);
        findings
    });
    task::catch_panic("doctor", "check", checked).await.unwrap_or_else(|error| {
        let mut findings = PreflightFindings::default();
        findings
            .error(PreflightCheck::All, format!("a check failed ({error}); this is a bug in hactl, please report it"));
        findings
    })
}

async fn service(machine: Arc<ExaminedMachine>) -> PreflightFindings {
    let mut findings = PreflightFindings::default();
    let data_dir = machine.options.data_dir.clone();
    if machine.is_installed == Some(false) {
        return blocking(machine, future_service).await;
    }
    if let Some(error) = &machine.master_error {
        findings.error(PreflightCheck::Service, error.clone());
        return findings;
    }
    let owned = data_dir.clone();
    let program = task::blocking(move || systemd::installed_program(&owned));
    let program = task::catch_panic("doctor", "service", program).await;
    if matches!(program, Ok(Ok(Some(_)))) {
        match observe::unit().await {
            Ok(unit) => evaluate::unit(&unit, &mut findings),
            Err(error) => findings.skipped(PreflightCheck::Service, error.to_string()),
        }
    } else if let Some(process) = &machine.process {
        findings.passed(PreflightCheck::Service, format!("hactl runs as process {}, without a unit", process.pid));
    } else if machine.is_installed.is_none() {
        findings.skipped(PreflightCheck::Service, NEEDS_ROOT);
    } else {
        let message = format!(
            "hactl does not run: start it with `hactl run --data-dir {}`, or in a local cluster with `hactl local up`",
            data_dir.display()
        );
        findings.error(PreflightCheck::Service, message);
    }
    findings
}

/// Checks that `init` or `join` could install the unit. Blocks.
fn future_service(machine: &ExaminedMachine, findings: &mut PreflightFindings) {
    if !systemd::is_systemd_running() {
        let message = "systemd does not run here, so `init` and `join` stay in the foreground: start `hactl run` at \
                       boot by other means, and upgrade this machine by hand";
        findings.warning(PreflightCheck::Service, message);
    } else if nix::unistd::geteuid().is_root() {
        findings.require(PreflightCheck::Service, systemd::check(&machine.options.data_dir, false));
    }
    findings.otherwise_passed(PreflightCheck::Service, "systemd will run hactl");
}

/// Makes the checks that only read files and try ports. Blocks.
fn local(machine: &ExaminedMachine, findings: &mut PreflightFindings) {
    let ExaminedMachine { options, settings, is_master, is_node, .. } = machine;
    evaluate::kernel(&observe::kernel_release(), *is_node, *is_master && settings.virtual_ip.is_some(), findings);
    evaluate::clock_synchronization(observe::is_clock_synchronized(), findings);
    if *is_node {
        evaluate::cgroups(&observe::cgroups(), findings);
        if settings.dns_forward.is_none() {
            evaluate::resolv_conf(&observe::read_or_empty("/etc/resolv.conf"), findings);
        }
    }
    match machine.is_installed {
        None => {
            for check in [PreflightCheck::Ports, PreflightCheck::Certificates, PreflightCheck::Network] {
                findings.skipped(check, NEEDS_ROOT);
            }
            return;
        }
        Some(false) if options.masters.is_empty() => {
            let checked = host::ranges_of_new_cluster(settings, findings);
            findings.require(PreflightCheck::Ranges, checked);
            findings.otherwise_passed(PreflightCheck::Ranges, "the ranges of pods and Services are not in use here");
        }
        _ => {}
    }
    ports(machine, findings);
    let Some(installation) = &machine.installation else { return };
    // IPv6 ranges that are added later have passed no preflight check.
    if settings.cluster_cidr.secondary.is_some() {
        let prefix = rpc::link::interface_prefix(&installation.cluster_id);
        let mut values = settings.immutable_values();
        values.insert(crate::setting!(pod_network).name.to_owned(), settings.pod_network.clone());
        let checked = routes::read().map(|routes| remote::ranges(&values, &routes, &prefix, findings));
        findings.require(PreflightCheck::Ranges, checked);
    }
    let now = rpc::pki::unix_now();
    evaluate::certificates(&observe::certificates(&options.data_dir, installation), now, findings);
    if *is_node {
        let is_current = |report: &&NodeSelfReport| machine.process.as_ref().is_some_and(|run| run.pid == report.pid);
        evaluate::node_report(machine.node_report.as_ref().filter(is_current), now, findings);
    }
}

fn ports(machine: &ExaminedMachine, findings: &mut PreflightFindings) {
    let ExaminedMachine { settings, is_master, is_node, .. } = machine;
    if let Some(process) = &machine.process {
        let master = [settings.listen_api.port(), settings.listen_peer.port()];
        let master: &[u16] = if *is_master { &master } else { &[] };
        return evaluate::own_ports(&process.ports, master, is_node.then_some(settings.kubelet_port), findings);
    }
    if *is_master {
        host::check_master_ports(settings, findings);
    }
    if *is_node {
        host::kubelet_port(settings, findings);
    }
    // The tunnel of an installed node stays while hactl is stopped.
    if *is_node && machine.is_installed == Some(false) {
        host::tunnel_port(&settings.pod_network, findings);
    }
    findings.otherwise_passed(PreflightCheck::Ports, "the ports of hactl are free");
}

/// Checks the space and, on a master, the speed of the data directory's disk. Blocks.
fn data_disk(machine: &ExaminedMachine, findings: &mut PreflightFindings) {
    let data_dir = &machine.options.data_dir;
    let dir = data_dir.ancestors().find(|dir| dir.is_dir()).unwrap_or(data_dir);
    disk_space(machine, dir, machine.is_master, findings);
    if machine.is_master {
        evaluate::fsync(dir, observe::fsync_latencies(dir), base::disk_latency::SLOW, findings);
    }
}

/// Blocks.
fn disk_space(machine: &ExaminedMachine, dir: &std::path::Path, has_store: bool, findings: &mut PreflightFindings) {
    let disk_percent = machine.settings.eviction_hard_disk;
    let eviction = machine.is_node.then(|| kubelet::EvictionThresholds { disk_percent, ..Default::default() });
    match observe::disk(dir) {
        Ok(disk) => evaluate::disk(dir, &disk, eviction, has_store.then_some(machine.settings.disk_reserve), findings),
        Err(error) => findings.skipped(PreflightCheck::Disk, format!("{} cannot be measured: {error}", dir.display())),
    }
}

async fn docker(machine: Arc<ExaminedMachine>) -> PreflightFindings {
    let mut findings = PreflightFindings::default();
    if !machine.is_node {
        findings.passed(PreflightCheck::Docker, "not needed on a machine that is only a master");
        return findings;
    }
    let address = machine.settings.docker_host.clone();
    let socket = tokio::net::UnixStream::connect(address.trim_start_matches("unix://")).await;
    // A machine with unknown roles may have no use for Docker.
    if socket.is_err_and(|error| error.kind() == ErrorKind::PermissionDenied || machine.is_installed.is_none()) {
        findings.skipped(PreflightCheck::Docker, NEEDS_ROOT);
    } else if let Some(report) = host::docker(&address, &mut findings).await {
        evaluate::docker(&report, &mut findings);
        if let Some(version) = &report.runc_version {
            let changelog = observe::runc_changelog().await;
            evaluate::runc(version, changelog.as_deref(), &mut findings);
        }
        let images = PathBuf::from(report.storage_dir);
        findings
            .append(blocking(machine, move |machine, findings| disk_space(machine, &images, false, findings)).await);
    }
    findings
}

async fn netfilter(machine: Arc<ExaminedMachine>) -> PreflightFindings {
    let mut findings = PreflightFindings::default();
    if machine.is_node && !machine.is_privileged {
        findings.skipped(PreflightCheck::Nftables, NEEDS_ROOT);
        findings.skipped(PreflightCheck::Kernel, format!("the check of modules and parameters {NEEDS_ROOT}"));
    } else if machine.is_node {
        host::nftables(&mut findings).await;
        // A missing program has just been reported.
        if let Ok(version) = Command::new("nft", host::TIMEOUT).arg("--version").output().await {
            evaluate::nft_version(&version.stdout, &mut findings);
        }
        host::kernel_parameters(&mut findings).await;
        if machine.settings.cluster_cidr.secondary.is_some() {
            host::ipv6(&mut findings).await;
        }
        host::tunnel_module(&machine.settings.pod_network, &mut findings).await;
        findings.otherwise_passed(PreflightCheck::Kernel, "the modules and parameters for pod traffic are available");
    }
    findings
}

async fn firewall(machine: Arc<ExaminedMachine>) -> PreflightFindings {
    let mut findings = PreflightFindings::default();
    if !machine.is_privileged {
        findings.skipped(PreflightCheck::Firewall, NEEDS_ROOT);
        return findings;
    }
    let mut ports = if machine.is_master { host::master_ports(&machine.settings) } else { Vec::new() };
    if machine.is_node {
        ports.extend(proxy::tunnel_port(&machine.settings.pod_network).map(|port| (port, "udp")));
    }
    let own = machine.installation.as_ref().and_then(|installation| installation.master.as_ref());
    let address = own.map(|role| role.advertise_api.clone()).or_else(|| master_addresses(&machine).into_iter().next());
    host::firewall(advertise::family_of(&address.unwrap_or_default()), ports, &mut findings).await;
    findings
}

/// Checks the connections to the masters, their clocks, and whether they accept this node.
async fn masters(machine: Arc<ExaminedMachine>) -> PreflightFindings {
    let mut findings = PreflightFindings::default();
    let addresses = master_addresses(&machine);
    if addresses.is_empty() {
        let needs = "needs the address of a master: run `hactl doctor ADDRESS` before you join a cluster";
        findings.skipped(PreflightCheck::Reachability, if machine.is_installed.is_none() { NEEDS_ROOT } else { needs });
        return findings;
    }
    let probes = join_all(addresses.into_iter().map(observe::master)).await;
    evaluate::masters(&probes, machine.is_master, &mut findings);
    let reachable: Vec<String> =
        probes.into_iter().filter(|probe| probe.time_ms.is_ok()).map(|ok| ok.address).collect();
    if machine.is_node
        && machine.installation.is_some()
        && !reachable.is_empty()
        && let Err(rejection) = observe::authenticate_node(machine.options.data_dir.clone(), reachable).await
    {
        findings.error(PreflightCheck::Reachability, evaluate::rejection(&rejection, machine.is_master));
    }
    findings
}

fn master_addresses(machine: &ExaminedMachine) -> Vec<String> {
    let mut addresses = machine.options.masters.clone();
    if let Some(installation) = &machine.installation {
        addresses.extend(installation.master.as_ref().map(|master| master.advertise_api.clone()));
        // The addresses of the time of the join may be those of masters that have been removed since.
        match machine.node_report.as_ref().filter(|report| !report.masters.is_empty()) {
            Some(report) => addresses.extend(report.masters.iter().cloned()),
            None => addresses.extend(installation.node.iter().flat_map(|node| node.masters.clone())),
        }
    }
    addresses.sort();
    addresses.dedup();
    addresses.truncate(MAX_MASTERS);
    addresses
}
