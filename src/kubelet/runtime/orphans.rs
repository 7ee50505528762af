//! Ends programs in containers without the engine: one that is waited for no longer, for which Docker has no call, or all.
//!
//! The kubelet shares the engine's process ids (on the machine itself, or in a container with the host's). A pid is touched only
//! while its control group is the container's, so that one used again by something else is left alone.

use std::collections::BTreeMap;
use std::path::Path;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// Kills the program with this pid, if it is one of the container's, and everything it started; how many there were.
pub fn kill_tree(pid: i32, container_id: &str) -> usize {
    let parents = parents();
    let mut found = Vec::new();
    let mut next = vec![pid];
    while let Some(pid) = next.pop() {
        if !is_of(pid, container_id) {
            continue;
        }
        found.push(pid);
        next.extend(parents.iter().filter(|(_, parent)| **parent == pid).map(|(child, _)| *child));
    }
    for pid in &found {
        // Gone by itself meanwhile.
        let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL);
    }
    found.len()
}

/// Kills everything in the control groups of these containers, wherever the engine has put them; how many processes there were.
pub fn kill_containers(ids: &[&String]) -> usize {
    let mut count = 0;
    for pid in pids() {
        let groups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        let mut own =
            groups.lines().filter(|group| ids.iter().any(|id| !id.is_empty() && group.contains(*id))).peekable();
        if own.peek().is_none() {
            continue;
        }
        count += usize::from(kill(Pid::from_raw(pid), Signal::SIGKILL).is_ok());
        if let Some(group) = own.find_map(|group| group.strip_prefix("0::")) {
            // Where the kernel has this, not even what forks gets away until the next look.
            let _ = std::fs::write(format!("/sys/fs/cgroup{group}/cgroup.kill"), "1");
        }
    }
    count
}

/// Sends each container's main process the given signal, as the container runtime would. Processes started by `exec` get it too.
pub fn terminate_containers(signals: &[(String, Signal)]) {
    for (pid, parent) in parents() {
        let groups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        if let Some((_, signal)) =
            signals.iter().find(|(id, _)| !id.is_empty() && groups.contains(id) && !is_of(parent, id))
        {
            // It may have exited meanwhile.
            let _ = kill(Pid::from_raw(pid), *signal);
        }
    }
}

/// Whether a process of the container is seen from here, and may be signalled.
pub fn can_kill(id: &str) -> bool {
    pids().any(|pid| is_of(pid, id) && kill(Pid::from_raw(pid), None).is_ok())
}

fn pids() -> impl Iterator<Item = i32> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Whether the process is one of the container's.
pub fn is_of(pid: i32, container_id: &str) -> bool {
    pid > 1
        && !container_id.is_empty()
        && std::fs::read_to_string(format!("/proc/{pid}/cgroup")).is_ok_and(|groups| groups.contains(container_id))
}

/// The parent of every process.
fn parents() -> BTreeMap<i32, i32> {
    pids().filter_map(|pid| Some((pid, parent(&Path::new("/proc").join(pid.to_string()).join("stat"))?))).collect()
}

fn parent(stat: &Path) -> Option<i32> {
    let text = std::fs::read_to_string(stat).ok()?;
    // pid (name) state parent …; the name may hold anything, a parenthesis too.
    text.rsplit_once(')')?.1.split_whitespace().nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_processes_of_the_container_are_touched() {
        let own = i32::try_from(std::process::id()).expect("a pid");
        assert_eq!(kill_tree(own, "no-such-container"), 0);
        assert_eq!(kill_tree(own, ""), 0);
        assert!(parents().contains_key(&own));
    }
}
