//! Tests the capabilities of running processes.

use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};

use rustix::thread::CapabilitySet;

use crate::support::{HACTL, LocalTestCluster, eventually};

/// Returns the capabilities that any thread of the process has, once it has several.
fn capabilities(pid: u32) -> CapabilitySet {
    let statuses = eventually("the process starts threads", || {
        let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("the process runs").flatten();
        let statuses = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("status")).ok());
        let statuses = Vec::from_iter(statuses);
        if statuses.len() > 1 { Ok(statuses) } else { Err("it has one") }
    });
    let masks = statuses.iter().flat_map(|status| status.lines()).filter_map(|line| line.strip_prefix("CapPrm:\t"));
    masks.map(|mask| CapabilitySet::from_bits_retain(u64::from_str_radix(mask, 16).expect("a mask"))).collect()
}

fn assert_confined(held: CapabilitySet) {
    let dropped = CapabilitySet::SYS_ADMIN | CapabilitySet::SYS_CHROOT | CapabilitySet::MKNOD;
    assert!(held.contains(CapabilitySet::NET_ADMIN) && !held.intersects(dropped), "{held:?}");
}

#[test]
#[ignore = "needs root"]
fn no_thread_of_the_dataplane_keeps_all_capabilities() {
    let (_supervisor, theirs) = UnixStream::pair().expect("a connection");
    let mut command = Command::new(HACTL);
    command.args(["dataplane", "--data-dir", "/nonexistent"]).stdin(std::os::fd::OwnedFd::from(theirs));
    let mut dataplane = command.stderr(Stdio::null()).spawn().expect("hactl starts");

    let held = capabilities(dataplane.id());
    dataplane.kill().expect("killed");
    dataplane.wait().expect("ended");
    assert_confined(held);
}

#[test]
#[ignore = "needs root"]
fn no_thread_of_a_master_without_a_node_keeps_all_capabilities() {
    let local = LocalTestCluster::up(1, 0);
    let pid = local.status()["masters"][0]["pid"].as_u64().expect("a pid");
    assert_confined(capabilities(pid.try_into().expect("32 bits")));
}
