//! Reads a container's resource usage directly from its cgroup, without a call to Docker.
//!
//! It also sets `memory.oom.group`, for which Docker has no option. It supports cgroup v1 and v2, and Docker's cgroupfs
//! and systemd drivers.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use crate::runtime::ContainerStats;

const ROOT: &str = "/sys/fs/cgroup";
/// Length of a Docker container ID, in hexadecimal digits.
const ID_LENGTH: usize = 64;

/// The search for a container's group below a custom `cgroup-parent` goes this many levels deep.
const SEARCH_DEPTH: usize = 4;
const OOM_GROUP: &str = "memory.oom.group";

/// Returns whether the machine uses cgroup v2 alone.
pub fn is_unified() -> bool {
    static UNIFIED: LazyLock<bool> = LazyLock::new(|| Path::new(ROOT).join("cgroup.controllers").exists());
    *UNIFIED
}

/// Makes the OOM killer end all processes of the container together, as the kubelet does on cgroup v2 since Kubernetes
/// 1.28. It does nothing if the container has ended or its group has no memory controller. Blocking.
///
/// # Errors
/// When the group cannot be written, as in a container with a read-only `/sys/fs/cgroup`.
pub fn enable_oom_group(id: &str) -> io::Result<()> {
    enable_oom_group_below(Path::new(ROOT), id, SEARCH_DEPTH)
}

/// Like [`enable_oom_group`], but cheap enough to repeat: it looks only at Docker's default groups. systemd resets the
/// value whenever it applies the settings of a container's scope again, for example on `daemon-reload`.
pub fn restore_oom_group(id: &str) -> io::Result<()> {
    enable_oom_group_below(Path::new(ROOT), id, 0)
}

fn enable_oom_group_below(root: &Path, id: &str, depth: usize) -> io::Result<()> {
    let known = default_groups(id).into_iter().map(|name| root.join(name)).find(|group| group.is_dir());
    let Some(group) = known.or_else(|| search(root, id, depth)) else { return Ok(()) };
    if read(&group, OOM_GROUP).is_none_or(|value| value.trim() == "1") {
        return Ok(());
    }
    std::fs::write(group.join(OOM_GROUP), "1")
}

fn search(dir: &Path, id: &str, depth: usize) -> Option<PathBuf> {
    let below = depth.checked_sub(1)?;
    let entries = std::fs::read_dir(dir).ok()?.flatten();
    entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).find_map(|entry| {
        let name = entry.file_name();
        let is_own = name == id || name == format!("docker-{id}.scope").as_str();
        if is_own { Some(entry.path()) } else { search(&entry.path(), id, below) }
    })
}

/// The container's group with the cgroupfs driver and with the systemd driver.
fn default_groups(id: &str) -> [String; 2] {
    [format!("docker/{id}"), format!("system.slice/docker-{id}.scope")]
}

/// Returns the ids of the container's processes, or `None` if its group is not one of Docker's default groups.
/// Blocking.
pub fn pids(id: &str) -> Option<Vec<i32>> {
    let root = if is_unified() { PathBuf::from(ROOT) } else { Path::new(ROOT).join("memory") };
    let list = default_groups(id).iter().find_map(|name| read(&root.join(name), "cgroup.procs"))?;
    Some(list.lines().filter_map(|pid| pid.parse().ok()).collect())
}

/// Returns a container's resource usage, or `None` if its cgroup is gone or not visible to this process.
pub fn usage(id: &str) -> Option<ContainerStats> {
    usage_below(Path::new(ROOT), id)
}

fn usage_below(root: &Path, id: &str) -> Option<ContainerStats> {
    if id.len() != ID_LENGTH || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    default_groups(id).iter().find_map(|name| usage_v2(&root.join(name)).or_else(|| usage_v1(root, name)))
}

/// Reads a container's usage from cgroup v2, which has one hierarchy.
fn usage_v2(group: &Path) -> Option<ContainerStats> {
    let micros = entry(&read(group, "cpu.stat")?, "usage_usec")?;
    let memory = number(&read(group, "memory.current")?)?;
    let idle = entry(&read(group, "memory.stat")?, "inactive_file").unwrap_or(0);
    Some(ContainerStats {
        cpu: Duration::from_micros(micros),
        memory_bytes: memory.saturating_sub(idle),
        processes: processes(group),
    })
}

/// Reads a container's usage from cgroup v1, which has one hierarchy per controller.
fn usage_v1(root: &Path, name: &str) -> Option<ContainerStats> {
    let group = |controller: &str| -> PathBuf { root.join(controller).join(name) };
    let nanos = number(&read(&group("cpuacct"), "cpuacct.usage")?)?;
    let memory = number(&read(&group("memory"), "memory.usage_in_bytes")?)?;
    let idle = entry(&read(&group("memory"), "memory.stat")?, "total_inactive_file").unwrap_or(0);
    let processes = processes(&group("pids"));
    Some(ContainerStats { cpu: Duration::from_nanos(nanos), memory_bytes: memory.saturating_sub(idle), processes })
}

/// Returns the number of tasks in a cgroup, or 0 if the kernel does not count them.
fn processes(group: &Path) -> u64 {
    read(group, "pids.current").and_then(|text| number(&text)).unwrap_or(0)
}

fn read(group: &Path, file: &str) -> Option<String> {
    std::fs::read_to_string(group.join(file)).ok()
}

fn number(text: &str) -> Option<u64> {
    text.trim().parse().ok()
}

/// Returns the value for `name` from lines of the form `name number`.
fn entry(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| number(line.strip_prefix(name)?.strip_prefix(' ')?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oom_group_is_enabled_for_the_container_only() {
        let dir = tempfile::tempdir().expect("a directory");
        let groups = ["docker/a", "system.slice/docker-b.scope", "my.slice/my-pods.slice/docker-c.scope", "docker/d"];
        for group in groups.map(|group| dir.path().join(group)) {
            std::fs::create_dir_all(&group).expect("a group");
            std::fs::write(group.join(OOM_GROUP), "0\n").expect("written");
        }
        for id in ["a", "b", "c", "ended"] {
            enable_oom_group_below(dir.path(), id, SEARCH_DEPTH).expect("enabled");
        }
        let values = groups.map(|group| read(&dir.path().join(group), OOM_GROUP).expect("a value"));
        assert_eq!(values, ["1", "1", "1", "0\n"]);
    }

    #[test]
    fn usage_is_read_for_both_cgroup_versions_and_drivers() {
        let dir = tempfile::tempdir().expect("a directory");
        let write = |file: String, text: &str| {
            let path = dir.path().join(file);
            std::fs::create_dir_all(path.parent().expect("a parent")).expect("made");
            std::fs::write(path, text).expect("written");
        };
        let id = |digit: &str| digit.repeat(ID_LENGTH);
        let scope = format!("system.slice/docker-{}.scope", id("a"));
        write(format!("{scope}/cpu.stat"), "usage_usec 2500000\nuser_usec 1\n");
        write(format!("{scope}/memory.current"), "5000\n");
        write(format!("{scope}/memory.stat"), "anon 7\ninactive_file 1000\nactive_file 3\n");
        let name = format!("docker/{}", id("b"));
        write(format!("cpuacct/{name}/cpuacct.usage"), "1500000000\n");
        write(format!("memory/{name}/memory.usage_in_bytes"), "900\n");
        write(format!("memory/{name}/memory.stat"), "inactive_file 1\ntotal_inactive_file 1000\n");
        let found = |id: &str| usage_below(dir.path(), id);
        assert_eq!(
            found(&id("a")),
            Some(ContainerStats { cpu: Duration::from_millis(2500), memory_bytes: 4000, processes: 0 })
        );
        assert_eq!(
            found(&id("b")),
            Some(ContainerStats { cpu: Duration::from_millis(1500), memory_bytes: 0, processes: 0 })
        );
        assert_eq!(found(&id("c")), None);
        assert_eq!(found("../../etc"), None, "no id");
    }
}
