//! Tests the findings of `hactl doctor` for given observations.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use kubelet::EvictionThresholds;
use kubelet::runtime::docker::DockerPreflightReport;
use problem::{Code, Problem, Subject};
use proxy::firewall::HostFirewall;
use rpc::pki::CertificateValidity;

use super::observe::{AUTHORITY, CertificateFile, CgroupSupport, DiskUsage, MasterProbe, Rejection, UnitState};
use super::*;

const DAY: i64 = 86_400;

/// Asserts the worst status among the findings, and that a finding with that status contains `text`.
#[track_caller]
fn expect((status, text): (&str, &str), check: impl FnOnce(&mut PreflightFindings)) {
    let mut findings = PreflightFindings::default();
    check(&mut findings);
    let worst = findings.all().iter().map(|finding| finding.status).max_by_key(|status| *status as u8);
    assert_eq!(worst.map(|worst| worst.to_string()).as_deref(), Some(status), "{findings:?}");
    assert!(worst.is_some_and(|worst| findings.messages(worst).concat().contains(text)), "{text}: {findings:?}");
}

#[test]
fn old_or_limited_software_is_reported() {
    for (release, has_virtual_ip, expected) in [
        ("6.1.0-18-amd64", true, ("passed", "6.1.0")),
        ("5.10.0", false, ("passed", "5.10")),
        ("5.10.0", true, ("failed", "virtual-ip")),
        ("5.4.0-150-generic", false, ("warning", "upgrade the kernel")),
        ("", false, ("passed", "")),
    ] {
        expect(expected, |findings| evaluate::kernel(release, true, has_virtual_ip, findings));
    }
    expect(("warning", "newer nftables"), |findings| evaluate::nft_version("nftables v1.0.2 (Lester)", findings));
    expect(("passed", "v1.1"), |findings| evaluate::nft_version("nftables v1.1.0 (Commodore)", findings));
    for (version, controllers, expected) in [
        (2, "cpu io memory pids", ("passed", "version 2")),
        (2, "cpu pids", ("warning", "cgroup_enable=memory")),
        (2, "", ("warning", "delegate")),
        (1, "", ("failed", "mount -t cgroup2")),
    ] {
        let controllers = controllers.split_whitespace().map(str::to_owned).collect();
        expect(expected, |findings| evaluate::cgroups(&CgroupSupport { version, controllers }, findings));
    }
    for (version, driver, has_live_restore, expected) in [
        ("20.10.24+dfsg1", "overlay2", true, ("passed", "overlay2")),
        ("19.03.1", "overlay2", true, ("warning", "upgrade Docker")),
        ("28.0.0", "vfs", true, ("warning", "data-root")),
        ("28.0.0", "overlay2", false, ("warning", "systemctl reload docker")),
    ] {
        let version = version.to_owned();
        let storage_driver = driver.to_owned();
        let report = DockerPreflightReport { version, storage_driver, has_live_restore, ..Default::default() };
        expect(expected, |findings| evaluate::docker(&report, findings));
    }
}

#[test]
fn a_runc_with_known_escapes_is_reported_unless_its_package_has_the_fixes() {
    let debian = "runc (1.1.5+ds1-1+deb12u1) bookworm-security\n  * CVE-2024-21626: several container breakouts";
    let rpm = "* Wed Nov 05 2025 A Packager - 4:1.2.5-3\n- fix CVE-2025-31133 CVE-2025-52565 CVE-2025-52881";
    for (version, changelog, expected) in [
        ("1.1.5+ds1", None, Some("(CVE-2024-21626, CVE-2025-31133, CVE-2025-52565, CVE-2025-52881), unless")),
        ("1.1.5+ds1", Some(debian), Some("(CVE-2025-31133, CVE-2025-52565, CVE-2025-52881): install")),
        ("1.1.4", Some(debian), Some("(CVE-2024-21626")),
        ("1.1.12-0ubuntu3.1", None, Some("(CVE-2025-31133")),
        ("1.2.5", Some(rpm), None),
        ("1.2.7", None, Some("(CVE-2025-31133")),
        ("1.2.8", None, None),
        ("1.3.2", None, Some("(CVE-2025-31133")),
        ("1.3.3-0ubuntu1~24.04.2", None, None),
        ("1.4.0-rc.2", None, Some("(CVE-2025-31133")),
        ("1.4.0", None, None),
        ("unknown", None, None),
    ] {
        let mut findings = PreflightFindings::default();
        evaluate::runc(version, changelog, &mut findings);
        let warnings = findings.messages(FindingStatus::Warning).concat();
        assert!(expected.map_or(warnings.is_empty(), |text| warnings.contains(text)), "{version}: {warnings}");
    }
}

#[test]
fn a_stopped_or_crash_looping_unit_is_a_failure() {
    for (state, is_enabled, restarts, uptime, expected) in [
        ("running", true, 0, 1, ("passed", "runs")),
        ("running", true, 9, 3600, ("passed", "runs")),
        ("running", false, 0, 1, ("warning", "systemctl enable hactl")),
        ("running", true, 1, 5, ("warning", "journalctl")),
        ("running", true, 9, 5, ("failed", "keeps exiting")),
        ("auto-restart", true, 1, 5, ("failed", "keeps exiting")),
        ("failed", true, 5, 5, ("failed", "systemctl restart hactl")),
        ("start", true, 0, 5, ("failed", "has not finished its start")),
        ("dead", true, 0, 5, ("failed", "systemctl start hactl")),
    ] {
        let unit = UnitState { state: state.to_owned(), is_enabled, restarts, uptime: Duration::from_secs(uptime) };
        expect(expected, |findings| evaluate::unit(&unit, findings));
    }
}

#[test]
fn ports_that_hactl_holds_are_fine() {
    for (own, kubelet, expected) in [
        (vec![6443, 6444, 10250], 10250, ("passed", "listens")),
        (vec![6443, 6444], 0, ("passed", "listens")),
        (vec![6443, 6444, 40000], 10250, ("warning", "kubelet-port")),
        (vec![10250], 10250, ("failed", "6443")),
    ] {
        let own = BTreeSet::from_iter(own);
        expect(expected, |findings| evaluate::own_ports(&own, &[6443, 6444], Some(kubelet), findings));
    }
    let advice = |closed: &'static [(u16, &'static str)]| {
        move |findings: &mut PreflightFindings| host::firewall_advice(&HostFirewall::Ufw, closed, findings)
    };
    expect(("warning", "ufw allow 8472/udp"), advice(&[(8472, "udp")]));
    expect(("passed", "ufw"), advice(&[]));
}

#[test]
fn the_process_is_found_by_its_open_lock_file() {
    let dir = tempfile::tempdir().expect("a directory");
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let lock = crate::lock::lock_data_dir(dir.path()).expect("locked");
    let process = observe::daemon_process(dir.path()).expect("this process");
    assert!(process.ports.contains(&listener.local_addr().expect("an address").port()));
    drop(lock);
    assert!(observe::daemon_process(dir.path()).is_none(), "the file still names a living process");
}

#[test]
fn disks_are_compared_with_the_thresholds_of_the_roles() {
    let dir = Path::new("/data");
    for (free_mib, free_inodes, is_node, expected) in [
        (20_000, 500, true, ("passed", "19.5 GiB free of 1024.0 GiB")),
        (8_000, 500, true, ("warning", "below 5.0 GiB the node evicts")),
        (4_000, 500, true, ("failed", "eviction-hard-disk")),
        (4_000, 500, false, ("passed", "free")),
        (100, 500, false, ("failed", "disk-reserve")),
        (20_000, 10, true, ("failed", "inodes")),
    ] {
        let disk = DiskUsage { bytes: 1 << 40, free_bytes: free_mib << 20, inodes: 1000, free_inodes };
        let eviction = is_node.then(EvictionThresholds::default);
        expect(expected, |findings| evaluate::disk(dir, &disk, eviction, Some(256 << 20), findings));
    }
    for (latencies, expected) in [
        (Ok(vec![900_000, 1_000, 2_000]), ("passed", "2.0 ms")),
        (Ok(vec![200_000]), ("warning", "SSD")),
        (Err(ErrorKind::PermissionDenied.into()), ("skipped", "sudo")),
        (Err(ErrorKind::ReadOnlyFilesystem.into()), ("failed", "dmesg")),
    ] {
        expect(expected, |findings| evaluate::fsync(dir, latencies, Duration::from_millis(100), findings));
    }
}

#[test]
fn a_master_is_not_advised_to_leave() {
    for validity in [None, Some(CertificateValidity { not_before: -100 * DAY, not_after: -DAY })] {
        let files = ["peer", "api", "node", AUTHORITY].map(|name| CertificateFile { name, validity });
        let mut findings = PreflightFindings::default();
        evaluate::certificates(&files, 0, &mut findings);
        let messages = findings.messages(crate::preflight::FindingStatus::Failed).join("\n");
        assert!(messages.contains("node.pem") && !messages.contains("leave"), "{messages}");
    }
}

#[test]
fn certificates_are_reported_before_they_expire() {
    for (name, days, expected) in [
        ("api", Some((-10, 80)), ("passed", "valid until")),
        ("node", Some((-80, 10)), ("warning", "reach a master")),
        ("peer", Some((-100, -10)), ("failed", "certs renew --offline")),
        ("node", Some((1, 90)), ("failed", "clock")),
        ("node", None, ("failed", "damaged")),
        (AUTHORITY, Some((-3000, 650)), ("passed", "valid until")),
        (AUTHORITY, Some((-3600, 50)), ("warning", "rotate-issuers")),
    ] {
        let validity = days.map(|(start, end)| CertificateValidity { not_before: start * DAY, not_after: end * DAY });
        expect(expected, |findings| evaluate::certificates(&[CertificateFile { name, validity }], 0, findings));
    }
}

#[test]
fn a_wrong_clock_is_named_and_is_no_reason_to_leave() {
    let validity = Some(CertificateValidity { not_before: 100 * DAY, not_after: 190 * DAY });
    let mut findings = PreflightFindings::default();
    for today in [0, 180, 900] {
        evaluate::certificates(&[CertificateFile { name: "node", validity }], today * DAY, &mut findings);
    }

    let mut messages = Vec::from_iter(findings.all().into_iter().map(|finding| finding.message.clone()));
    let rejection = |is_revoked| evaluate::rejection(&Rejection { cause: "denied".into(), is_revoked }, false);
    messages.push(rejection(false));
    assert_eq!(messages.len(), 4, "{messages:?}");
    assert!(messages.iter().all(|message| message.contains("clock") && !message.contains("leave")), "{messages:?}");
    assert!(rejection(true).contains("hactl cluster leave"));
}

#[test]
fn a_node_that_reaches_no_master_is_told_how_to_set_the_address() {
    let time_ms = Err(io::Error::other("refused"));
    let probes = [MasterProbe { address: "m:6443".to_owned(), request_ms: 0..10, time_ms }];
    expect(("failed", "set-address --master"), |findings| evaluate::masters(&probes, false, findings));
}

#[test]
fn only_the_loss_of_all_masters_is_a_failure() {
    for (offsets, expected) in [
        (vec![Some(0)], ("passed", "agrees")),
        (vec![Some(0), None], ("warning", "no master responds at m:6443")),
        (vec![None, None], ("failed", "allow that TCP port")),
        (vec![Some(0), Some(0), Some(600_000)], ("passed", "agrees")),
        (vec![Some(0), Some(600_000), Some(600_000)], ("failed", "behind")),
    ] {
        let probe = |offset: Option<i64>| MasterProbe {
            address: "m:6443".to_owned(),
            request_ms: 0..10,
            time_ms: offset.ok_or_else(|| io::Error::other("refused")),
        };
        let probes = Vec::from_iter(offsets.into_iter().map(probe));
        expect(expected, |findings| evaluate::masters(&probes, true, findings));
    }
    expect(("warning", "timedatectl"), |findings| evaluate::clock_synchronization(Ok(false), findings));
}

#[test]
fn the_nodes_own_report_is_shown() {
    for (code, probe_started, expected) in [
        (None, Some(0), ("passed", "no problem")),
        (None, Some(95), ("skipped", "try again")),
        (Some(Code::DNSUnreachable), Some(0), ("failed", "[dns] DNSUnreachable node a: blocked. Open it")),
        (Some(Code::TunnelBlocked), Some(0), ("failed", "[network]")),
        (Some(Code::Unknown), None, ("warning", "Open it")),
    ] {
        let problems =
            Vec::from_iter(code.map(|code| Problem::new(code, "blocked", "Open it").about(Subject::node("a"))));
        let report = NodeSelfReport { probe_started, problems, ..Default::default() };
        expect(expected, |findings| evaluate::node_report(Some(&report), 100, findings));
    }
    expect(("skipped", "does not run"), |findings| evaluate::node_report(None, 0, findings));
    expect(("warning", "dns-forward"), |findings| evaluate::resolv_conf("# nameserver 192.0.2.1", findings));
}

#[tokio::test(start_paused = true)]
async fn a_check_that_hangs_becomes_a_failure() {
    let hung = with_deadline(PreflightCheck::Docker, "the log", std::future::pending().boxed()).await;
    expect(("failed", "[docker] the check did not finish"), |findings| findings.append(hung));
}
