//! Signals the processes of containers directly, without the runtime. It kills abandoned exec commands, for which it
//! has no API, and whole containers for the fencing guard.
//!
//! The kubelet must share the runtime's PID namespace. A PID is signalled only while it is in the container's cgroup,
//! so that a reused PID is left alone.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// Kills a process of the container and all its descendants. Returns the number of processes found.
pub fn kill_tree(pid: i32, container_id: &str) -> usize {
    let parents = parents();
    let mut found = Vec::new();
    let mut next = vec![pid];
    while let Some(pid) = next.pop() {
        if !is_in_container(pid, container_id) {
            continue;
        }
        found.push(pid);
        next.extend(parents.iter().filter(|(_, parent)| **parent == pid).map(|(child, _)| *child));
    }
    for pid in &found {
        // The process may have exited meanwhile.
        let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL);
    }
    found.len()
}

/// Kills all processes in the cgroups of these containers, wherever those are located. Returns the number of processes
/// killed.
pub fn kill_containers(ids: &[&String]) -> usize {
    let mut count = 0;
    for pid in pids() {
        let groups = cgroups(pid);
        let mut own =
            groups.lines().filter(|group| ids.iter().any(|id| !id.is_empty() && group.contains(*id))).peekable();
        if own.peek().is_none() {
            continue;
        }
        count += usize::from(kill(Pid::from_raw(pid), Signal::SIGKILL).is_ok());
        if let Some(group) = own.find_map(|group| group.strip_prefix("0::")) {
            // If the kernel supports `cgroup.kill`, it also catches processes that fork meanwhile.
            let _ = base::fs::write_kernel(format!("/sys/fs/cgroup{group}/cgroup.kill"), "1");
        }
    }
    count
}

/// Returns the processes in the cgroups of these containers, without those that have exited and await their parent.
pub fn find(ids: &[String]) -> Vec<i32> {
    let is_member = |pid: &i32| {
        let groups = cgroups(*pid);
        ids.iter().any(|id| !id.is_empty() && groups.contains(id))
    };
    // The state is that of the main thread, which others can outlive.
    let is_alive = |pid: &i32| state(*pid) != Some('Z') || !read(*pid, "status").contains("\nThreads:\t1\n");
    pids().filter(is_member).filter(is_alive).collect()
}

/// Kills processes that were just found in a container. Returns how many of them still existed.
///
/// # Errors
/// Fails at the first process that may not be signalled.
pub fn kill_all(pids: &[i32]) -> io::Result<usize> {
    let mut count = 0;
    // A cgroup lists the processes of another PID namespace as 0.
    for pid in pids.iter().filter(|pid| **pid > 1) {
        match kill(Pid::from_raw(*pid), Signal::SIGKILL) {
            Ok(()) => count += 1,
            Err(Errno::ESRCH) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(count)
}

/// Returns the name of a process, which is empty if it is gone.
pub fn name(pid: i32) -> String {
    read(pid, "comm").trim_end().to_owned()
}

/// Returns the state of a process as `ps` shows it, such as `D` or `Z`, or `None` if it is gone.
pub fn state(pid: i32) -> Option<char> {
    read(pid, "stat").rsplit_once(") ")?.1.chars().next()
}

/// Returns a file of a process, which is empty if that is gone. A process can give itself a name that is not UTF-8.
fn read(pid: i32, file: &str) -> String {
    String::from_utf8_lossy(&std::fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default()).into_owned()
}

/// Sends each container's main process the given signal, as the container runtime would. Processes started by `exec`
/// get it too.
pub fn terminate_containers(signals: &[(String, Signal)]) {
    for (pid, parent) in parents() {
        let groups = cgroups(pid);
        if let Some((_, signal)) =
            signals.iter().find(|(id, _)| !id.is_empty() && groups.contains(id) && !is_in_container(parent, id))
        {
            // It may have exited meanwhile.
            let _ = kill(Pid::from_raw(pid), *signal);
        }
    }
}

/// Returns whether a process of the container is visible to this process and may be signalled.
pub fn can_kill(id: &str) -> bool {
    pids().any(|pid| is_in_container(pid, id) && kill(Pid::from_raw(pid), None).is_ok())
}

fn pids() -> impl Iterator<Item = i32> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Returns whether the process is in the container's cgroup.
pub fn is_in_container(pid: i32, container_id: &str) -> bool {
    pid > 1 && !container_id.is_empty() && cgroups(pid).contains(container_id)
}

/// Returns the cgroups of a process in the format of `/proc/PID/cgroup`, or nothing if it is gone.
fn cgroups(pid: i32) -> String {
    cgroups_at(&Path::new("/proc").join(pid.to_string()))
}

/// On cgroup v1, a thread that exits names only the root groups. If that is the main thread, the others may still run.
fn cgroups_at(process: &Path) -> String {
    let read = |thread: &Path| std::fs::read_to_string(thread.join("cgroup")).unwrap_or_default();
    let names_group = |groups: &str| groups.lines().any(|line| !line.starts_with("0::") && !line.ends_with(":/"));
    let main = read(process);
    let is_unified = main.lines().all(|line| line.starts_with("0::"));
    if is_unified || names_group(&main) {
        return main;
    }

    let threads = std::fs::read_dir(process.join("task")).into_iter().flatten().flatten();
    threads.map(|thread| read(&thread.path())).find(|groups| names_group(groups)).unwrap_or(main)
}

/// Returns the parent PID of every process.
fn parents() -> BTreeMap<i32, i32> {
    pids().filter_map(|pid| Some((pid, parent(pid)?))).collect()
}

/// Returns the PID of a process's parent, or `None` if the process is gone.
pub fn parent(pid: i32) -> Option<i32> {
    let text = read(pid, "stat");
    // The format is `pid (name) state parent …`. The name may contain any character, including a parenthesis.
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

    #[test]
    fn a_process_whose_main_thread_has_exited_is_found_by_its_other_threads() {
        for (main, other, expected) in [
            ("2:pids:/\n1:memory:/\n", "2:pids:/docker/c\n1:memory:/docker/c\n", true),
            ("1:memory:/\n0::/system.slice\n", "1:memory:/docker/c\n0::/system.slice\n", true),
            ("0::/docker/c\n", "", true),
            ("1:memory:/\n", "1:memory:/\n", false),
        ] {
            let process = tempfile::tempdir().expect("a directory");
            for (thread, groups) in [("", main), ("task/1", main), ("task/2", other)] {
                let thread = process.path().join(thread);
                std::fs::create_dir_all(&thread).expect("created");
                std::fs::write(thread.join("cgroup"), groups).expect("written");
            }
            assert_eq!(cgroups_at(process.path()).contains("/docker/c"), expected, "{main}");
        }
    }
}
