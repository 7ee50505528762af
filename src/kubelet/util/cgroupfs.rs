//! Reads the cgroup file system, in version 1 and 2. Every function blocks.
//!
//! A cgroup is named by its path within a hierarchy, without a leading slash.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// The mount point of the hierarchy of cgroup v2, or the directory of those of cgroup v1.
pub const ROOT: &str = "/sys/fs/cgroup";
/// The name of the cgroup of all pods, or the beginning of that name.
pub const KUBEPODS: &str = "kubepods";

/// Returns whether the machine uses cgroup v2 alone.
pub fn is_unified() -> bool {
    static UNIFIED: LazyLock<bool> = LazyLock::new(|| Path::new(ROOT).join("cgroup.controllers").exists());
    *UNIFIED
}

/// Returns the mount point of the hierarchy that has a controller, such as `cpu`.
pub fn hierarchy(controller: &str) -> PathBuf {
    if is_unified() { PathBuf::from(ROOT) } else { Path::new(ROOT).join(controller) }
}

/// Returns the names of the subdirectories of `dir`, without links. It is empty if `dir` does not exist.
pub fn children(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let dirs = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    dirs.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

/// Returns whether a cgroup has the name that Kubernetes gives to that of a pod, with either cgroup driver.
pub fn is_pod(cgroup: &str) -> bool {
    let name = cgroup.rsplit('/').next().unwrap_or_default();
    name.starts_with("pod") || name.contains("-pod")
}

/// Returns the cgroups of the pods below `parent`, including those in the cgroups of its QoS classes.
pub fn pods_below(hierarchy: &Path, parent: &str) -> Vec<String> {
    let below = |parent: &str| {
        let names = children(&hierarchy.join(parent));
        Vec::from_iter(names.iter().map(|name| format!("{parent}/{name}")))
    };
    let (mut pods, classes): (Vec<String>, Vec<String>) = below(parent).into_iter().partition(|child| is_pod(child));
    for class in classes {
        pods.extend(below(&class).into_iter().filter(|child| is_pod(child)));
    }
    pods
}

/// Returns the bytes of a cgroup's memory that cannot be reclaimed. `dir` is its directory in the memory hierarchy.
pub fn working_set(dir: &Path) -> Option<u64> {
    let (usage, inactive) = match read(dir, "memory.current") {
        Some(usage) => (usage, "inactive_file"),
        None => (read(dir, "memory.usage_in_bytes")?, "total_inactive_file"),
    };
    let idle = entry(&read(dir, "memory.stat")?, inactive).unwrap_or(0);
    Some(number(&usage)?.saturating_sub(idle))
}

/// Returns a file of the cgroup in `dir`, or `None` if the cgroup is gone or the kernel has no such file.
pub fn read(dir: &Path, file: &str) -> Option<String> {
    std::fs::read_to_string(dir.join(file)).ok()
}

/// Parses a file that holds one number.
pub fn number(text: &str) -> Option<u64> {
    text.trim().parse().ok()
}

/// Returns the value for `name` from lines of the form `name number`.
pub fn entry(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| number(line.strip_prefix(name)?.strip_prefix(' ')?))
}
