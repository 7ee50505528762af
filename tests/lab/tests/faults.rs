//! Proves the effect and the healing of each fault, and the clean-up. Needs root, Docker and the built hactl.

use std::fs::File;
use std::net::{TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use lab::{Backend, Direction, Disk, Fault, Lab, Machine, Role, Spec, Topology, run, wait_for};

const TIMEOUT: Duration = Duration::from_secs(60);
/// Time after which a packet counts as dropped, and a write as stalled.
const SILENCE: Duration = Duration::from_millis(300);
/// Makes the test of the clean-up play the killed test, with a lab in the named directory.
const VICTIM_DIR: &str = "LAB_VICTIM_DIR";

fn hactl() -> PathBuf {
    let program = Path::new(env!("CARGO_BIN_EXE_lab")).with_file_name("hactl");
    assert!(program.exists(), "{} is not built; test the whole workspace", program.display());
    program
}

/// Runs a check in a new lab, and panics before the lab is dropped, so that its logs are kept.
fn with_lab(backend: Backend, check: impl FnOnce(&Lab) -> Result<()>) {
    let lab = Lab::new(backend, hactl()).expect("a lab");
    check(&lab).expect("the check passes");
    lab.stop(false).expect("the lab is removed");
    assert!(!lab.dir().exists());
}

fn socket(machine: &Machine) -> Result<UdpSocket> {
    machine.in_network(|| Ok(UdpSocket::bind("0.0.0.0:0")?))
}

/// Sends one packet, and fails unless it arrives.
fn send(from: &Machine, to: &Machine) -> Result<()> {
    send_to(from, to, &socket(to)?)
}

fn send_to(from: &Machine, to: &Machine, receiver: &UdpSocket) -> Result<()> {
    receiver.set_read_timeout(Some(SILENCE))?;
    socket(from)?.send_to(b"x", (to.address(), receiver.local_addr()?.port()))?;
    receiver.recv(&mut [0])?;
    Ok(())
}

fn send_large(from: &Machine, to: &Machine) -> Result<()> {
    let receiver = socket(to)?;
    receiver.set_read_timeout(Some(SILENCE))?;
    socket(from)?.send_to(&[0; 1450], (to.address(), receiver.local_addr()?.port()))?;
    receiver.recv(&mut [0])?;
    Ok(())
}

fn check_network_fault(victim: &Machine, peer: &Machine, fault: Fault) -> Result<()> {
    let is_connected = || send(victim, peer).and_then(|()| send(peer, victim));
    wait_for("the machines are connected", TIMEOUT, is_connected)?;

    victim.inject(fault)?;
    assert!(send(peer, victim).is_err(), "{fault:?}");
    assert_eq!(send(victim, peer).is_ok(), matches!(fault, Fault::CutFrom(_)), "{fault:?}");

    victim.heal(fault)?;
    wait_for("the machines are connected again", TIMEOUT, is_connected)
}

#[test]
fn network_faults_drop_packets_until_they_are_healed() {
    with_lab(Backend::Namespaces, |lab| {
        let victim = lab.add(Spec::new("a", 2, Role::Master))?;
        let peer = lab.add(Spec { address: [198, 51, 100, 3].into(), ..Spec::new("b", 3, Role::Master) })?;
        assert!(run(Command::new("ip").args(["route", "get", "203.0.113.1"])).is_err(), "there is no way out");
        for fault in [Fault::Unplug, Fault::LinkDown, Fault::CutFrom(peer.address()), Fault::PowerOff] {
            check_network_fault(&victim, &peer, fault)?;
        }

        victim.inject(Fault::Unplug)?;
        victim.inject(Fault::PowerOff)?;
        victim.heal(Fault::PowerOff)?;
        assert!(send(&peer, &victim).is_err(), "the machine is still unplugged");
        victim.heal(Fault::Unplug)?;
        victim.inject(Fault::PowerOff)?;
        victim.inject(Fault::Unplug)?;
        victim.heal(Fault::PowerOff)?;
        assert!(send(&peer, &victim).is_err(), "the machine was unplugged while it was off");

        for fault in [Fault::StallDisk, Fault::ReadOnlyDisk, Fault::ShiftClock(1)] {
            assert!(victim.inject(fault).is_err(), "{fault:?} needs another spec");
        }
        Ok(())
    });
}

#[test]
fn a_link_is_severed_lossy_or_slow_until_it_is_healed() {
    with_lab(Backend::Namespaces, |lab| {
        let victim = lab.add(Spec::new("a", 2, Role::Master))?;
        let peer = lab.add(Spec::new("b", 3, Role::Master))?;
        check_network_fault(&victim, &peer, Fault::Sever(peer.address()))?;

        victim.inject(Fault::Loss(50))?;
        wait_for("a packet is lost", TIMEOUT, || send(&peer, &victim).err().context("it arrived")).map(drop)?;
        wait_for("a packet arrives", TIMEOUT, || send(&peer, &victim))?;
        victim.heal(Fault::Loss(50))?;

        let is_slow = || {
            let since = Instant::now();
            send(&peer, &victim).map(|()| since.elapsed() >= Duration::from_millis(100))
        };
        victim.inject(Fault::Delay(100))?;
        assert!(wait_for("a delayed packet arrives", TIMEOUT, is_slow)?);
        victim.heal(Fault::Delay(100))?;
        wait_for("a packet is fast", TIMEOUT, || (!is_slow()?).then_some(()).context("it is slow"))
    });
}

#[test]
fn all_frames_or_the_large_ones_are_dropped_in_one_direction() {
    with_lab(Backend::Namespaces, |lab| {
        let victim = lab.add(Spec::new("a", 2, Role::Master))?;
        let peer = lab.add(Spec::new("b", 3, Role::Master))?;
        for (direction, from, to) in [(Direction::Inbound, &peer, &victim), (Direction::Outbound, &victim, &peer)] {
            victim.inject(Fault::DropLargeFrames(direction))?;
            wait_for("a small packet arrives", TIMEOUT, || send(from, to))?;
            wait_for("the other direction works", TIMEOUT, || send_large(to, from))?;
            assert!(send_large(from, to).is_err());
            victim.heal(Fault::DropLargeFrames(direction))?;

            victim.inject(Fault::DropFrames(direction))?;
            send(to, from)?;
            assert!(send(from, to).is_err());
            victim.heal(Fault::DropFrames(direction))?;
            wait_for("a large packet arrives", TIMEOUT, || send_large(from, to))?;
        }
        Ok(())
    });
}

#[test]
fn a_machine_runs_out_of_connections_and_threads_and_reboots() {
    with_lab(Backend::Systemd, |lab| {
        let machine = lab.add(Spec::new("a", 2, Role::Node))?;
        let connect = "bash -ec 'for port in {1..50}; do echo >/dev/udp/127.0.0.1/$port; done'";
        let fork = "systemd-run --wait true";
        for (fault, script) in [(Fault::LimitConnections(10), connect), (Fault::LimitThreads(1), fork)] {
            machine.inject(fault)?;
            assert!(machine.sh(script).is_err(), "{fault:?}");
            machine.heal(fault)?;
            machine.sh(script)?;
        }

        machine.sh("systemd-run --remain-after-exit --property 'ExecStop=touch /root/stopped' true")?;
        machine.inject(Fault::Reboot)?;
        assert!(machine.sh("true").is_err());
        assert!(machine.container_roots()?.is_empty());
        machine.heal(Fault::Reboot)?;
        machine.sh("test -e /root/stopped").map(drop)
    });
}

#[test]
fn the_kernel_kills_a_process_above_the_memory_limit() {
    with_lab(Backend::Namespaces, |lab| {
        let machine = lab.add(Spec { memory_mib: Some(64), ..Spec::new("a", 2, Role::Master) })?;
        machine.sh("dd if=/dev/zero of=/dev/null bs=16M count=1")?;
        assert_eq!(machine.oom_kills()?, 0);
        assert!(machine.sh("dd if=/dev/zero of=/dev/null bs=128M count=1").is_err());
        assert!(machine.oom_kills()? > 0);
        Ok(())
    });
}

#[test]
fn a_port_is_blocked_in_one_direction() {
    with_lab(Backend::Namespaces, |lab| {
        let victim = lab.add(Spec::new("a", 2, Role::Master))?;
        let peer = lab.add(Spec::new("b", 3, Role::Master))?;
        for (direction, from, to) in [(Direction::Inbound, &peer, &victim), (Direction::Outbound, &victim, &peer)] {
            let receiver = socket(to)?;
            let fault = Fault::BlockPort(direction, receiver.local_addr()?.port());

            victim.inject(fault)?;
            wait_for("other ports are open", TIMEOUT, || send(from, to))?;
            assert!(send_to(from, to, &receiver).is_err(), "{fault:?}");

            victim.heal(fault)?;
            wait_for("the port is open", TIMEOUT, || send_to(from, to, &receiver))?;
        }
        Ok(())
    });
}

/// Creates a ConfigMap, and returns how many seconds its creation time is ahead of the real time.
fn write(lab: &Lab, timeout: &str) -> Result<i64> {
    let script = r#"echo '{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"generateName": "c"}}' |
        kubectl create --request-timeout "$0" --raw /api/v1/namespaces/default/configmaps -f -"#;
    let created = run(Command::new("sh").args(["-c", script, timeout]).env("KUBECONFIG", lab.kubeconfig()))?;
    let created: serde_json::Value = serde_json::from_str(&created)?;

    let time = created["metadata"]["creationTimestamp"].as_str().context("no creation time")?;
    let seconds: i64 = run(Command::new("date").args(["+%s", "-d", time]))?.parse()?;
    Ok(seconds - i64::try_from(SystemTime::UNIX_EPOCH.elapsed()?.as_secs())?)
}

/// Starts a cluster of one master, and observes the faults that all backends have through its API.
fn check_master_faults(lab: &Lab) -> Result<()> {
    let mut topology = Topology::separate(1, 0);
    topology.machines[0].disk = Disk::Loop;
    topology.machines[0].shim = true;
    lab.start(&topology)?;
    let master = lab.machine("master-1")?;
    let serves = || wait_for("a write succeeds", TIMEOUT, || write(lab, "10s"));
    serves()?;

    for fault in [Fault::Freeze, Fault::StallDisk, Fault::PowerOff, Fault::ReadOnlyDisk] {
        master.inject(fault)?;
        assert!(write(lab, "1s").is_err(), "{fault:?}");
        if fault == Fault::ReadOnlyDisk {
            let error = File::create(master.data_dir().join("file")).expect_err("the disk is read-only");
            assert_eq!(error.kind(), std::io::ErrorKind::ReadOnlyFilesystem);
        }
        if fault == Fault::Freeze && !master.address().is_loopback() {
            TcpStream::connect_timeout(&(master.address(), 6443).into(), TIMEOUT).context("the kernel responds")?;
        }
        master.heal(fault)?;
        serves().with_context(|| format!("after {fault:?}"))?;
    }

    let is_slow = || {
        let since = Instant::now();
        write(lab, "30s").map(|_| since.elapsed() >= Duration::from_secs(1))
    };
    master.inject(Fault::SlowDisk(1000))?;
    assert!(is_slow()?);
    master.heal(Fault::SlowDisk(1000))?;
    wait_for("a write is fast", TIMEOUT, || (!is_slow()?).then_some(()).context("it is slow"))?;

    let is_ahead = |seconds: i64| {
        let offset = write(lab, "10s")?;
        ensure!((offset - seconds).abs() < 60, "the clock is {offset} s ahead");
        Ok(())
    };
    master.inject(Fault::ShiftClock(3_600_000))?;
    wait_for("the clock is ahead", TIMEOUT, || is_ahead(3600))?;
    master.heal(Fault::ShiftClock(3_600_000))?;
    wait_for("the clock is right", TIMEOUT, || is_ahead(0))
}

#[test]
fn faults_affect_a_process_until_they_are_healed() {
    with_lab(Backend::Processes, check_master_faults);
}

#[test]
fn faults_affect_a_namespace_until_they_are_healed() {
    with_lab(Backend::Namespaces, check_master_faults);
}

#[test]
fn faults_affect_a_systemd_machine_until_they_are_healed() {
    with_lab(Backend::Systemd, |lab| {
        check_master_faults(lab)?;
        let victim = lab.machine("master-1")?;
        let peer = lab.add(Spec::new("peer", 2, Role::Node))?;
        check_network_fault(&victim, &peer, Fault::Unplug)?;
        check_network_fault(&victim, &peer, Fault::CutFrom(peer.address()))?;

        victim.sh(&format!("echo text >{}/file", lab::SHARED_DIR))?;
        assert_eq!(peer.sh(&format!("cat {}/file", lab::SHARED_DIR))?, "text");

        peer.inject(Fault::StallRuntime)?;
        peer.sh("docker ps")?;
        assert!(peer.sh("timeout 1 ctr version").is_err());
        peer.heal(Fault::StallRuntime)?;
        peer.sh("ctr version")?;

        victim.sh("echo old >/var/lib/hactl/file")?;
        victim.save_disk()?;
        victim.sh("echo new >/var/lib/hactl/file")?;
        victim.inject(Fault::RollBackDisk)?;
        assert_eq!(victim.sh("cat /var/lib/hactl/file")?, "old");
        Ok(())
    });
}

#[test]
fn a_full_disk_has_only_the_given_space_until_it_is_healed() {
    with_lab(Backend::Processes, |lab| {
        let machine = lab.add(Spec { disk: Disk::Small(4), ..Spec::new("a", 2, Role::Master) })?;
        let fits = |name: &str, kib: usize| std::fs::write(machine.data_dir().join(name), vec![1; kib << 10]).is_ok();

        machine.inject(Fault::FullDisk(1024))?;
        assert!(fits("first", 512));
        machine.inject(Fault::FullDisk(0))?;
        assert!(!fits("second", 1));
        machine.heal(Fault::FullDisk(0))?;
        assert!(fits("second", 2048));
        Ok(())
    });
}

#[test]
fn a_command_that_is_killed_before_a_sync_loses_its_unsynced_data() {
    with_lab(Backend::Processes, |lab| {
        let machine = lab.add(Spec { shim: true, ..Spec::new("a", 2, Role::Master) })?;
        std::fs::create_dir_all(machine.data_dir().join("log"))?;
        let log = machine.data_dir().join("log/1.log");
        machine.record_syncs()?;

        let script = r#"open my $log, ">", $ARGV[0]; for (1 .. 5) { syswrite $log, $_; $log->sync }"#;
        let mut command = machine.command("perl")?;
        command.args(["-e", script]).arg(&log).arg("--data-dir").arg(machine.data_dir());
        lab.kill_at_step(&mut command, 3)?;
        assert_eq!(command.status()?.code(), Some(137));
        assert_eq!(std::fs::read_to_string(&log)?, "123");

        machine.lose_unsynced_data()?;
        assert_eq!(std::fs::read_to_string(&log)?, "12");
        Ok(())
    });
}

/// Starts a container that appends to the file `ticks` in the data directory, and returns its process ID.
fn start_ticker(machine: &Machine) -> Result<String> {
    let pid = machine.sh(&format!(
        r#"tar -ch /bin/sh /bin/sleep $(ldd /bin/sh /bin/sleep | grep -o '/[^ ]* ' | sort -u) |
               docker import - ticker >&2
           ticks='n=0; while [ $((n += 1)) -lt 9000 ]; do echo >>/data/ticks; sleep 0.02; done'
           docker inspect -f '{{{{.State.Pid}}}}' $(docker run -d --network none -v {}:/data ticker sh -c "$ticks")"#,
        machine.data_dir().display()
    ))?;
    wait_for("the container runs", TIMEOUT, || ticks(machine, SILENCE))?;
    Ok(pid)
}

fn ticks(machine: &Machine, timeout: Duration) -> Result<()> {
    let length = || machine.data_dir().join("ticks").metadata().map(|file| file.len());
    let before = length()?;
    wait_for("a tick", timeout, || (length()? > before).then_some(()).context("there is none"))
}

fn is_running(pid: &str) -> bool {
    Path::new("/proc").join(pid).join("exe").exists()
}

#[test]
fn faults_of_a_namespace_include_its_containers() {
    with_lab(Backend::Namespaces, |lab| {
        let machine = lab.add(Spec { disk: Disk::Loop, ..Spec::new("a", 2, Role::Node) })?;
        for (pause, end) in [(Fault::Freeze, Fault::PowerOff), (Fault::StallDisk, Fault::Crash)] {
            let pid = start_ticker(&machine)?;
            machine.inject(pause)?;
            assert!(ticks(&machine, SILENCE).is_err() && is_running(&pid), "{pause:?}");
            machine.heal(pause)?;
            ticks(&machine, TIMEOUT)?;

            machine.inject(end)?;
            assert!(!is_running(&pid), "{end:?}");
            machine.heal(end)?;
            assert_eq!(machine.sh("docker ps -q")?, "");
        }
        Ok(())
    });
}

/// Leaves a container on a stalled disk and a stopped local cluster, records their processes, and kills this process.
fn die_with_labs(dir: &Path) -> Result<()> {
    let local = Lab::in_dir(Backend::Processes, hactl(), &dir.join("local"))?;
    local.start(&Topology::separate(1, 0))?;
    let master = local.machine("master-1")?;
    master.inject(Fault::Freeze)?;

    let lab = Lab::in_dir(Backend::Namespaces, hactl(), &dir.join("lab"))?;
    let machine = lab.add(Spec { disk: Disk::Loop, ..Spec::new("a", 2, Role::Node) })?;
    let container = start_ticker(&machine)?;
    let docker = std::fs::read_to_string(machine.dir().join("run/docker.pid"))?;
    machine.inject(Fault::StallDisk)?;

    std::fs::write(dir.join("pids"), format!("{container} {docker} {}", master.hactl_pid().context("no master")?))?;
    Ok(nix::sys::signal::raise(nix::sys::signal::Signal::SIGKILL)?)
}

#[test]
fn a_killed_test_leaves_only_its_files() -> Result<()> {
    if let Some(dir) = std::env::var_os(VICTIM_DIR) {
        return die_with_labs(Path::new(&dir));
    }
    let dir = tempfile::tempdir()?;
    let mut victim = Command::new(std::env::current_exe()?);
    victim.args(["--exact", "a_killed_test_leaves_only_its_files"]).env(VICTIM_DIR, dir.path());
    let error = run(&mut victim).expect_err("it is killed");
    let pids = std::fs::read_to_string(dir.path().join("pids")).with_context(|| format!("{error:#}"))?;

    wait_for("the labs are removed", TIMEOUT, || {
        ensure!(!pids.split_whitespace().any(is_running), "one of {pids} runs");
        let all = run(Command::new("sh").args(["-ec", "cat /proc/self/mounts; losetup --list; ps -eww -o args"]))?;
        let remains = Vec::from_iter(all.lines().filter(|line| line.contains(&*dir.path().to_string_lossy())));
        ensure!(remains.is_empty(), "{remains:?}");
        Ok(())
    })?;
    assert!(dir.path().join("lab/a/dockerd.log").exists() && dir.path().join("local/master-1/hactl.log").exists());
    Ok(())
}

#[test]
fn only_a_failed_test_keeps_its_directory() -> Result<()> {
    let dir = tempfile::tempdir()?;
    for fails in [false, true] {
        let outcome = std::panic::catch_unwind(|| {
            let _lab = Lab::in_dir(Backend::Namespaces, hactl(), dir.path()).expect("a lab");
            assert!(!fails, "an intended failure");
        });
        assert_eq!(outcome.is_err(), fails);
        assert_eq!(dir.path().exists(), fails);
    }
    Ok(())
}
