//! Turns the observations of `hactl doctor` into findings. Pure.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

use kubelet::EvictionThresholds;
use kubelet::runtime::docker::DockerPreflightReport;
use problem::{Code, Severity};

use super::NEEDS_ROOT;
use super::observe::{AUTHORITY, CertificateFile, CgroupSupport, DiskUsage, MasterProbe, Rejection, UnitState};
use crate::node_report::NodeSelfReport;
use crate::preflight::findings::{FindingStatus, PreflightCheck, PreflightFindings};
use crate::preflight::{host, remote};

/// The first kernel with `openat2`, with which `subPath` mounts are opened.
const MIN_NODE_KERNEL: [u32; 3] = [5, 6, 0];
const MIN_VIRTUAL_IP_KERNEL: [u32; 3] = [5, 12, 0];
const MIN_DOCKER: [u32; 3] = [20, 10, 0];
const MIN_NFT: [u32; 3] = [1, 0, 6];
/// A unit that has restarted this often, and has not run for `CRASH_LOOP_UPTIME` since, is crash-looping.
const CRASH_LOOP_RESTARTS: u64 = 3;
const CRASH_LOOP_UPTIME: Duration = Duration::from_secs(20);
/// An automatic restart is reported for this long.
const RECENT_RESTART: Duration = Duration::from_secs(600);
/// The share of free inodes below which a node evicts pods.
const MIN_FREE_INODES_PERCENT: u64 = 5;
/// The time that the node's probe needs to detect a problem, in seconds.
const PROBE_SETTLING_SECONDS: i64 = 20;
/// The end of a certificate authority is reported this long in advance, in seconds.
const AUTHORITY_WARNING_SECONDS: i64 = 90 * 86_400;
const CLOCK_REMEDY: &str = "Once the clocks are right, hactl renews the certificates within a minute";
const SEE_JOURNAL: &str = "`journalctl -u hactl -n 50` shows why";

/// Returns whether the first version number in `text` is below `minimum`. An unknown version is not.
fn is_older(text: &str, minimum: [u32; 3]) -> bool {
    let number = text.trim_start_matches(|letter: char| !letter.is_ascii_digit());
    let number = number.split(|letter: char| !letter.is_ascii_digit() && letter != '.').next().unwrap_or_default();
    let mut parts = number.split('.').map(|part| part.parse::<u32>().unwrap_or(0));
    !number.is_empty() && [(); 3].map(|()| parts.next().unwrap_or(0)) < minimum
}

pub(super) fn kernel(release: &str, is_node: bool, has_virtual_ip: bool, findings: &mut PreflightFindings) {
    if has_virtual_ip && is_older(release, MIN_VIRTUAL_IP_KERNEL) {
        let message = format!("the setting virtual-ip needs Linux 5.12, but this is {release}: upgrade the kernel");
        findings.error(PreflightCheck::Kernel, message);
    } else if is_node && is_older(release, MIN_NODE_KERNEL) {
        let message = format!("Linux {release} is older than 5.6, so subPath mounts fail: upgrade the kernel");
        findings.warning(PreflightCheck::Kernel, message);
    } else {
        findings.passed(PreflightCheck::Kernel, format!("Linux {release}"));
    }
}

pub(super) fn cgroups(CgroupSupport { version, controllers }: &CgroupSupport, findings: &mut PreflightFindings) {
    let is_missing = |name: &&str| !controllers.iter().any(|known| known == name);
    let missing = Vec::from_iter(["cpu", "memory", "pids"].into_iter().filter(is_missing));
    if controllers.is_empty() && *version == 1 {
        let message = "no cgroups are mounted at /sys/fs/cgroup: run `mount -t cgroup2 none /sys/fs/cgroup`";
        findings.error(PreflightCheck::Cgroups, message);
    } else if missing.is_empty() {
        findings.passed(PreflightCheck::Cgroups, format!("version {version}, with cpu, memory and pids"));
    } else {
        let message = format!(
            "pods' limits of {} are not enforced, because those controllers are off: add `cgroup_enable={}` to the \
             kernel's command line and reboot, or, if this machine is a container, have its host delegate them",
            missing.join(", "),
            missing.join(" cgroup_enable=")
        );
        findings.warning(PreflightCheck::Cgroups, message);
    }
}

pub(super) fn docker(report: &DockerPreflightReport, findings: &mut PreflightFindings) {
    let DockerPreflightReport { version, storage_driver, cgroup_driver, .. } = report;
    let summary = format!("Docker Engine {version}, storage driver {storage_driver}, cgroup driver {cgroup_driver}");
    findings.passed(PreflightCheck::Docker, summary);
    if is_older(version, MIN_DOCKER) {
        findings.warning(PreflightCheck::Docker, "hactl is not tested with a Docker older than 20.10: upgrade Docker");
    }
    if storage_driver == "vfs" {
        let message = "the storage driver vfs copies the whole image for every container: put Docker's data-root on \
                       ext4 or XFS, and remove `storage-driver` from /etc/docker/daemon.json";
        findings.warning(PreflightCheck::Docker, message);
    }
    if !report.has_live_restore {
        let message = "live-restore is off, so a restart or an upgrade of Docker restarts every pod: add \
                       `\"live-restore\": true` to /etc/docker/daemon.json and run `systemctl reload docker`";
        findings.warning(PreflightCheck::Docker, message);
    }
}

/// Warns of the known escapes from containers that this runc allows. A distribution fixes them without changing the
/// version, so one that the `changelog` of its package names does not count.
pub(super) fn runc(version: &str, changelog: Option<&str>, findings: &mut PreflightFindings) {
    let number = version.split(['+', '-', '~']).next().unwrap_or_default();
    // Docker may run another runc than that of the package.
    let changelog = changelog.filter(|text| text.lines().next().is_some_and(|newest| newest.contains(number)));

    let mut escapes = Vec::new();
    if is_older(version, [1, 1, 12]) {
        escapes.push("CVE-2024-21626");
    }
    // These were fixed in 1.2.8, 1.3.3 and 1.4.0-rc.3.
    let is_early_1_3 = !is_older(version, [1, 3, 0]) && is_older(version, [1, 3, 3]);
    let is_early_1_4 = number == "1.4.0" && (version.contains("rc.1") || version.contains("rc.2"));
    if is_older(version, [1, 2, 8]) || is_early_1_3 || is_early_1_4 {
        escapes.extend(["CVE-2025-31133", "CVE-2025-52565", "CVE-2025-52881"]);
    }
    escapes.retain(|name| !changelog.is_some_and(|text| text.contains(name)));
    if escapes.is_empty() {
        return;
    }

    let unless = if changelog.is_none() { ", unless your distribution has backported the fixes" } else { "" };
    let message = format!(
        "runc {version} lets a hostile image or pod escape from its container ({}){unless}: install your \
         distribution's updates, or runc 1.3.3 or later, which Docker's package containerd.io contains",
        escapes.join(", ")
    );
    findings.warning(PreflightCheck::Docker, message);
}

/// Evaluates the output of `nft --version`.
pub(super) fn nft_version(version: &str, findings: &mut PreflightFindings) {
    let version = version.trim();
    if is_older(version, MIN_NFT) {
        let message = format!("{version} is older than 1.0.6 and may reject hactl's rules: install a newer nftables");
        findings.warning(PreflightCheck::Nftables, message);
    }
    findings.otherwise_passed(PreflightCheck::Nftables, format!("{version} accepts NAT rules"));
}

pub(super) fn unit(unit: &UnitState, findings: &mut PreflightFindings) {
    let UnitState { state, restarts, uptime, .. } = unit;
    let is_running = state == "running";
    let keeps_restarting = is_running && *restarts >= CRASH_LOOP_RESTARTS && *uptime < CRASH_LOOP_UPTIME;
    if keeps_restarting || state.starts_with("auto-restart") {
        let message = format!("hactl.service keeps exiting ({restarts} restarts so far): {SEE_JOURNAL}");
        findings.error(PreflightCheck::Service, message);
    } else if state == "failed" {
        let message = format!("hactl.service has failed: {SEE_JOURNAL}; fix that and run `systemctl restart hactl`");
        findings.error(PreflightCheck::Service, message);
    } else if state == "start" {
        findings.error(PreflightCheck::Service, format!("hactl.service has not finished its start: {SEE_JOURNAL}"));
    } else if !is_running {
        let message = format!("hactl.service is not running (state {state}): run `systemctl start hactl`");
        findings.error(PreflightCheck::Service, message);
    } else if *restarts > 0 && *uptime < RECENT_RESTART {
        let message = format!("hactl.service exited and was restarted {} s ago: {SEE_JOURNAL}", uptime.as_secs());
        findings.warning(PreflightCheck::Service, message);
    }
    if !unit.is_enabled {
        findings.warning(PreflightCheck::Service, "hactl.service does not start at boot: run `systemctl enable hactl`");
    }
    findings.otherwise_passed(PreflightCheck::Service, "hactl.service runs and starts at boot");
}

/// Compares the ports on which the running process listens with those of its roles. Port 0 stands for none or any.
pub(super) fn own_ports(own: &BTreeSet<u16>, master: &[u16], kubelet: Option<u16>, findings: &mut PreflightFindings) {
    let is_missing = |port: &u16| *port != 0 && !own.contains(port);
    for port in master.iter().copied().filter(is_missing) {
        let message = format!(
            "hactl runs but does not listen on TCP port {port}, so its master is starting or has stopped: {SEE_JOURNAL}"
        );
        findings.error(PreflightCheck::Ports, message);
    }
    if let Some(port) = kubelet.filter(is_missing) {
        findings.warning(PreflightCheck::Ports, host::kubelet_port_taken(port, "hactl does not hold it"));
    }
    findings.otherwise_passed(PreflightCheck::Ports, "hactl listens on its ports");
}

pub(super) fn clock_synchronization(is_synchronized: io::Result<bool>, findings: &mut PreflightFindings) {
    match is_synchronized {
        Ok(true) => findings.passed(PreflightCheck::Clock, "the clock is synchronized"),
        Ok(false) => findings.warning(
            PreflightCheck::Clock,
            "no time service synchronizes the clock: install chrony or systemd-timesyncd, run `timedatectl set-ntp \
             true`, and allow UDP port 123 to the time servers",
        ),
        Err(error) => findings.skipped(PreflightCheck::Clock, format!("the clock's state cannot be read: {error}")),
    }
}

fn size(bytes: u64) -> String {
    if bytes < 1 << 30 { format!("{} MiB", bytes >> 20) } else { format!("{:.1} GiB", (bytes >> 20) as f64 / 1024.0) }
}

/// Compares free space with the threshold at which a node evicts pods, and with the `reserve` of a master in bytes.
pub(super) fn disk(
    dir: &Path,
    disk: &DiskUsage,
    eviction: Option<EvictionThresholds>,
    reserve: Option<u64>,
    findings: &mut PreflightFindings,
) {
    let free = format!("{} has {} free", dir.display(), size(disk.free_bytes));
    let limits = [
        (eviction.map(|eviction| eviction.disk_bytes(disk.bytes)), "the node evicts pods (eviction-hard-disk)"),
        (reserve, "the master accepts no writes (disk-reserve)"),
    ];
    let mut is_fine = true;
    for (limit, consequence) in limits {
        let Some(limit) = limit.filter(|limit| disk.free_bytes < limit.saturating_mul(2)) else { continue };
        let message = format!(
            "{free}, and below {} {consequence}: enlarge the disk or free space (`docker system df` and `journalctl \
             --disk-usage` show common causes)",
            size(limit)
        );
        let status = if disk.free_bytes < limit { FindingStatus::Failed } else { FindingStatus::Warning };
        findings.add(PreflightCheck::Disk, status, message);
        is_fine = false;
    }
    if disk.free_inodes < disk.inodes / 100 * MIN_FREE_INODES_PERCENT {
        let evicts = eviction.is_some_and(|eviction| eviction.disk_percent != Some(0));
        let message = format!("{} is running out of inodes: delete small files (`du --inodes -x /`)", dir.display());
        findings.add(
            PreflightCheck::Disk,
            if evicts { FindingStatus::Failed } else { FindingStatus::Warning },
            message,
        );
    } else if is_fine {
        findings.passed(PreflightCheck::Disk, format!("{free} of {}", size(disk.bytes)));
    }
}

/// Evaluates the latencies of synced writes, in microseconds.
pub(super) fn fsync(dir: &Path, latencies: io::Result<Vec<u64>>, slow: Duration, findings: &mut PreflightFindings) {
    let dir = dir.display();
    let mut latencies = match latencies {
        Ok(latencies) => latencies,
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            return findings.skipped(PreflightCheck::Disk, format!("the check of the disk's latency {NEEDS_ROOT}"));
        }
        Err(error) => {
            let message = format!("{dir} cannot be written ({error}): free space, or see `dmesg` for disk errors");
            return findings.error(PreflightCheck::Disk, message);
        }
    };
    latencies.sort_unstable();
    let median = Duration::from_micros(latencies.get(latencies.len() / 2).copied().unwrap_or(0));
    let measured = format!("a synced write to {dir} takes {:.1} ms", median.as_secs_f64() * 1000.0);
    if median > slow {
        let message = format!("{measured}, which delays every change: use an SSD that no busy program shares");
        findings.warning(PreflightCheck::Disk, message);
    } else {
        findings.passed(PreflightCheck::Disk, measured);
    }
}

/// Returns the steps that register this machine's node again. Those for a master do not touch its database.
fn node_rejoin_steps(is_master: bool) -> &'static str {
    if is_master {
        "delete its Node and run `hactl cluster join MASTER_ADDRESS --node` here, which restarts its pods"
    } else {
        "run `hactl cluster leave --force`, delete its Node and join again"
    }
}

/// Evaluates this machine's certificates at the Unix time `now`.
pub(super) fn certificates(files: &[CertificateFile], now: i64, findings: &mut PreflightFindings) {
    let date = |second| jiff::Timestamp::from_second(second).map(|time| time.to_string()).unwrap_or_default();
    let is_master = files.iter().any(|file| file.name == rpc::pki::files::PEER);
    for CertificateFile { name, validity } in files {
        let remedy = match *name {
            AUTHORITY => "run `hactl cluster certs rotate-issuers` on a master",
            rpc::pki::files::NODE if !is_master => {
                "let the node reach a master, which renews it within certificate-grace-period"
            }
            _ => "run `systemctl restart hactl`, or `hactl cluster certs renew --offline` while it is stopped",
        };
        let Some(validity) = validity else {
            let remedy = if is_master {
                "run `systemctl restart hactl`, which replaces it or says how to"
            } else {
                node_rejoin_steps(false)
            };
            findings.error(PreflightCheck::Certificates, format!("pki/{name}.pem is missing or damaged: {remedy}"));
            continue;
        };
        let end = date(validity.not_after);
        let remedy = format!("check this machine's clock, which shows {}. If it is right, {remedy}", date(now));
        let is_ending = *name != AUTHORITY || validity.not_after - now < AUTHORITY_WARNING_SECONDS;
        if validity.is_expired(now) {
            findings.error(PreflightCheck::Certificates, format!("pki/{name}.pem expired on {end}: {remedy}"));
        } else if now < validity.not_before {
            let start = date(validity.not_before);
            let message = match *name {
                AUTHORITY => format!("pki/{name}.pem is not valid before {start}: {remedy}"),
                _ => format!(
                    "pki/{name}.pem is not valid before {start}, so this machine's clock is behind or the signer's was \
                     ahead. {CLOCK_REMEDY}"
                ),
            };
            findings.error(PreflightCheck::Certificates, message);
        } else if is_ending && validity.is_renewal_overdue(now) {
            findings.warning(PreflightCheck::Certificates, format!("pki/{name}.pem expires on {end}: {remedy}"));
        }
    }
    let first_end = files.iter().filter_map(|file| Some(file.validity?.not_after)).min().map(date).unwrap_or_default();
    findings.otherwise_passed(PreflightCheck::Certificates, format!("valid until {first_end}"));
}

/// Describes why the masters do not accept this node. Only a revoked certificate requires a new join.
pub(super) fn rejection(Rejection { cause, is_revoked }: &Rejection, is_master: bool) -> String {
    let rejected = format!("the masters do not accept this node ({cause})");
    if *is_revoked {
        return format!("{rejected}. To register it again, {}", node_rejoin_steps(is_master));
    }
    format!(
        "{rejected}: check the clocks of this machine and of the masters. {CLOCK_REMEDY}. If this lasts, see \
         docs/reference/problems.md#certificatenotrenewed"
    )
}

/// Evaluates the connections to the masters and the offset to their clocks.
pub(super) fn masters(probes: &[MasterProbe], is_master: bool, findings: &mut PreflightFindings) {
    let reachable = Vec::from_iter(probes.iter().filter(|probe| probe.time_ms.is_ok()).map(|probe| &*probe.address));
    let status = if reachable.is_empty() { FindingStatus::Failed } else { FindingStatus::Warning };
    let address_hint = if reachable.is_empty() && !is_master {
        ". On a node that joined before the masters moved, run `hactl cluster set-address --master HOST`"
    } else {
        ""
    };

    for MasterProbe { address, time_ms, .. } in probes {
        if let Err(error) = time_ms {
            let message = format!(
                "no master responds at {address} ({error}): start or restart hactl on that machine (`systemctl restart \
                 hactl`), and allow that TCP port in the firewalls in between{address_hint}"
            );
            findings.add(PreflightCheck::Reachability, status, message);
        }
    }
    if !reachable.is_empty() {
        findings.passed(PreflightCheck::Reachability, format!("masters respond at {}", reachable.join(", ")));
    }
    let timed = probes.iter().filter_map(|probe| Some((*probe.time_ms.as_ref().ok()?, probe.request_ms.clone())));
    let mut timed = Vec::from_iter(timed);
    timed.sort_by_key(|(time_ms, request_ms)| time_ms.abs_diff(request_ms.start));
    // The median is that of the majority, even if this machine is one of the masters.
    if let Some((time_ms, request_ms)) = timed.get(timed.len() / 2) {
        remote::clock(*time_ms, request_ms.clone(), is_master, findings);
        findings.otherwise_passed(PreflightCheck::Clock, "the clock agrees with the masters'");
    }
}

/// Checks that the node has a name server to which it can forward the queries of pods.
pub(super) fn resolv_conf(text: &str, findings: &mut PreflightFindings) {
    let servers = Vec::from_iter(text.lines().filter_map(|line| line.trim().strip_prefix("nameserver")).map(str::trim));
    if servers.is_empty() {
        let message = "/etc/resolv.conf names no name server, so pods may not resolve names outside the cluster: add \
                       one, or set dns-forward";
        findings.warning(PreflightCheck::Dns, message);
    } else {
        findings.passed(PreflightCheck::Dns, format!("names outside the cluster go to {}", servers.join(", ")));
    }
}

/// Returns the check under which a problem of the running node is listed.
fn check_of(code: Code) -> PreflightCheck {
    match code {
        Code::DNSUnreachable | Code::UpstreamDNSFailing => PreflightCheck::Dns,
        Code::ClockSkew => PreflightCheck::Clock,
        Code::PodCgroupsUnavailable => PreflightCheck::Cgroups,
        Code::DiskSlow
        | Code::DiskStalled
        | Code::DiskFailed
        | Code::DiskFull
        | Code::VolumeDataMissing
        | Code::VolumeStalled => PreflightCheck::Disk,
        Code::RuntimeSlow
        | Code::RuntimeStalled
        | Code::RuntimeUnsupported
        | Code::ContainerRuntimeNotReady
        | Code::FailedKillPod => PreflightCheck::Docker,
        Code::LoopStalled | Code::TaskFailed | Code::ObjectQuarantined => PreflightCheck::Service,
        _ => PreflightCheck::Network,
    }
}

/// Shows what the running node has found out about itself. `now` is in Unix seconds.
pub(super) fn node_report(report: Option<&NodeSelfReport>, now: i64, findings: &mut PreflightFindings) {
    let Some(report) = report else {
        return findings.skipped(PreflightCheck::Network, "the node does not run, or has not reported yet");
    };
    // The check of Docker has its own finding about live-restore.
    let problems = Vec::from_iter(report.problems.iter().filter(|problem| problem.code != Code::LiveRestoreOff));
    for &problem in &problems {
        let status =
            if problem.severity >= Severity::Degraded { FindingStatus::Failed } else { FindingStatus::Warning };
        findings.add_problem(check_of(problem.code), status, problem.clone());
    }
    if let Some(error) = &report.pod_network_error {
        findings.error(PreflightCheck::Network, format!("the pod network is not ready ({error}): {SEE_JOURNAL}"));
    }
    if report.probe_started.is_none_or(|started| (now - started).abs() < PROBE_SETTLING_SECONDS) {
        let message = format!("the node's probe has not run for {PROBE_SETTLING_SECONDS} s yet: try again later");
        return findings.skipped(PreflightCheck::Network, message);
    }
    let message = "the node's probe reports no problem with other nodes, Services, the API or the cluster's DNS";
    if problems.is_empty() {
        findings.otherwise_passed(PreflightCheck::Network, message);
    }
}
