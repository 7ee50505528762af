//! Finds out how much memory this process may use: that of the machine, or the lowest limit of its cgroups.

use std::io;
use std::path::{Path, PathBuf};

/// Returns the machine's memory in bytes. Blocks.
///
/// # Errors
/// Fails if `/proc/meminfo` cannot be read or has no `MemTotal`.
pub fn machine_bytes() -> io::Result<u64> {
    machine_bytes_in(Path::new("/"))
}

/// Returns the lowest of the machine's memory and the limits of this process's cgroup and its ancestors, in bytes.
/// Swap does not count. Blocks.
///
/// # Errors
/// Fails if a file that exists cannot be read or parsed.
pub fn limit_bytes() -> io::Result<u64> {
    limit_bytes_in(Path::new("/"))
}

fn machine_bytes_in(root: &Path) -> io::Result<u64> {
    let path = root.join("proc/meminfo");
    let text = read(&path)?.unwrap_or_default();
    let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:")?.strip_suffix("kB"));
    Ok(parse(&path, total.unwrap_or_default())?.saturating_mul(1024))
}

fn limit_bytes_in(root: &Path) -> io::Result<u64> {
    let mut lowest = machine_bytes_in(root)?;
    let cgroups = read(&root.join("proc/self/cgroup"))?.unwrap_or_default();
    for file in cgroups.lines().flat_map(limit_files) {
        let path = root.join(file);
        if let Some(text) = read(&path)?
            && text.trim() != "max"
        {
            lowest = lowest.min(parse(&path, &text)?);
        }
    }
    Ok(lowest)
}

/// Returns the files that may hold a limit for one line of `/proc/self/cgroup`. A container may see only its own
/// cgroup, at the top of the hierarchy.
fn limit_files(line: &str) -> Vec<PathBuf> {
    let mut fields = line.splitn(3, ':').skip(1);
    let Some(controllers) = fields.next() else { return Vec::new() };
    let Some(cgroup) = fields.next() else { return Vec::new() };
    let names: &[&str] = if controllers.is_empty() {
        // Above `memory.high`, a process without swap is throttled until it stands still.
        &["memory.max", "memory.high"]
    } else if controllers.split(',').any(|controller| controller == "memory") {
        &["memory.limit_in_bytes"]
    } else {
        &[]
    };

    let hierarchy = Path::new("sys/fs/cgroup").join(controllers);
    let mut files = Vec::new();
    for dir in Path::new(cgroup.trim_start_matches('/')).ancestors() {
        files.extend(names.iter().map(|name| hierarchy.join(dir).join(name)));
    }
    files
}

/// Returns `None` if the file does not exist.
fn read(path: &Path) -> io::Result<Option<String>> {
    match std::fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io::Error::new(error.kind(), format!("cannot read {}: {error}", path.display()))),
    }
}

fn parse(path: &Path, text: &str) -> io::Result<u64> {
    let invalid = |_| io::Error::other(format!("{} does not say how much memory there is", path.display()));
    text.trim().parse().map_err(invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_above_the_process_counts() {
        const MACHINE: u64 = 4096 * 1024;
        for (cgroups, files, expected) in [
            ("", "", Some(MACHINE)),
            ("0::/a/b", "a/b/memory.max=max a/memory.max=9999999", Some(MACHINE)),
            ("0::/a/b", "a/b/memory.max=2000 a/memory.max=1000 c/memory.max=1", Some(1000)),
            ("0::/a", "a/memory.max=2000 a/memory.high=1500", Some(1500)),
            ("0::/", "memory.max=1000", Some(1000)),
            ("4:memory:/a\n3:cpu:/b\n0::/", "memory/a/memory.limit_in_bytes=1000", Some(1000)),
            ("4:memory:/a", "memory/a/memory.limit_in_bytes=9223372036854771712", Some(MACHINE)),
            ("4:memory:/docker/hidden", "memory/memory.limit_in_bytes=1000", Some(1000)),
            ("0::/a", "a/memory.max=much", None),
        ] {
            let root = tempfile::tempdir().expect("a directory");
            let write = |path: &str, text: &str| {
                let path = root.path().join(path);
                std::fs::create_dir_all(path.parent().expect("a parent")).expect("directories");
                std::fs::write(path, format!("{text}\n")).expect("a file");
            };
            write("proc/meminfo", "MemTotal:        4096 kB\nMemFree:  1 kB");
            write("proc/self/cgroup", cgroups);
            for (path, text) in files.split_whitespace().filter_map(|file| file.split_once('=')) {
                write(&format!("sys/fs/cgroup/{path}"), text);
            }
            assert_eq!(limit_bytes_in(root.path()).ok(), expected, "{cgroups}: {files}");
        }
    }
}
