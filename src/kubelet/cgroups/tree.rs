//! Names, creates, limits and removes one cgroup, with either driver and in either version of cgroups.
//!
//! **Invariants:** a cgroup that has a process is never removed. A memory limit is never set below the working set,
//! because the kernel would kill processes for it.

use std::io;
use std::path::{Path, PathBuf};

use super::{CgroupError, systemd};
use crate::runtime::CgroupDriver;
use crate::util::{blocking, cgroupfs};

/// The settings of a cgroup. `None` means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Limits {
    /// Relative CPU weight, with 1024 shares per core.
    pub cpu_shares: i64,
    /// CPU limit, in microseconds per period of 100,000 microseconds.
    pub cpu_quota: Option<i64>,
    /// Memory limit, in bytes.
    pub memory: Option<i64>,
    /// Maximum number of processes and threads.
    pub pids: Option<u64>,
}

/// Converts CPU shares to a weight of cgroup v2, so that one core has the weight of one of systemd's services.
///
/// The conversion is proportional, like systemd's. With that of the kubelet, requests lose their ratios, and one core
/// weighs only 39 (kubernetes/kubernetes#131216).
pub(super) fn cpu_weight(shares: i64) -> i64 {
    ((shares * 100 + 512) / 1024).clamp(1, 10_000)
}

/// Returns the files that hold these limits, with their contents. A file's name begins with its controller.
pub(super) fn files(limits: Limits, sets_memory: bool, is_unified: bool) -> Vec<(&'static str, String)> {
    let none = if is_unified { "max" } else { "-1" };
    let text = |limit: Option<i64>| limit.map_or_else(|| none.to_owned(), |limit| limit.to_string());
    let mut files = if is_unified {
        vec![
            ("cpu.weight", cpu_weight(limits.cpu_shares).to_string()),
            ("cpu.max", format!("{} 100000", text(limits.cpu_quota))),
        ]
    } else {
        vec![
            ("cpu.shares", limits.cpu_shares.to_string()),
            ("cpu.cfs_quota_us", text(limits.cpu_quota)),
            // Before Linux 5.11, a limit does not otherwise apply to the cgroups below.
            ("memory.use_hierarchy", "1".to_owned()),
        ]
    };
    files.push(("pids.max", limits.pids.map_or_else(|| "max".to_owned(), |limit| limit.to_string())));
    if sets_memory {
        files.push((if is_unified { "memory.max" } else { "memory.limit_in_bytes" }, text(limits.memory)));
    }
    files
}

/// A cgroup, which may not exist.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Cgroup {
    driver: CgroupDriver,
    /// The path within each hierarchy, without a leading slash.
    path: String,
}

impl Cgroup {
    /// Returns a cgroup at the top of the hierarchy. Its name has no dash.
    pub fn top(driver: CgroupDriver, name: &str) -> Self {
        let path = match driver {
            CgroupDriver::Cgroupfs => name.to_owned(),
            CgroupDriver::Systemd => format!("{name}.slice"),
        };
        Self { driver, path }
    }

    /// Returns a cgroup below this one. The name of a slice repeats those of its parents, separated by dashes.
    pub fn child(&self, name: &str) -> Self {
        let name = match self.driver {
            CgroupDriver::Cgroupfs => name.to_owned(),
            CgroupDriver::Systemd => {
                format!("{}-{}.slice", self.name().trim_end_matches(".slice"), name.replace('-', "_"))
            }
        };
        Self { driver: self.driver, path: format!("{}/{name}", self.path) }
    }

    fn name(&self) -> &str {
        self.path.rsplit('/').next().unwrap_or_default()
    }

    /// Returns the absolute path within each hierarchy.
    pub fn absolute_path(&self) -> String {
        format!("/{}", self.path)
    }

    /// Returns the cgroup's directory in the hierarchy of a controller.
    pub fn dir(&self, controller: &str) -> PathBuf {
        cgroupfs::hierarchy(controller).join(&self.path)
    }

    /// Returns whether the cgroup exists.
    pub async fn exists(&self) -> Result<bool, CgroupError> {
        let dir = self.dir("cpu");
        Ok(blocking::call(move || dir.is_dir()).await?)
    }

    /// Returns the cgroups of the pods below this one.
    pub async fn pods(&self) -> Result<Vec<Self>, CgroupError> {
        let parent = self.path.clone();
        let paths = blocking::call(move || cgroupfs::pods_below(&cgroupfs::hierarchy("cpu"), &parent)).await?;
        Ok(paths.into_iter().map(|path| Self { driver: self.driver, path }).collect())
    }

    /// Returns the sum of the CPU shares of the cgroups directly below this one.
    pub async fn shares_of_children(&self) -> Result<i64, CgroupError> {
        let dir = self.dir("cpu");
        let (file, per_core) = if cgroupfs::is_unified() { ("cpu.weight", 100) } else { ("cpu.shares", 1024) };
        let sum = move || {
            let weight = |child: &String| cgroupfs::number(&cgroupfs::read(&dir.join(child), file)?);
            cgroupfs::children(&dir).iter().filter_map(weight).sum::<u64>()
        };
        let shares = blocking::call(sum).await? * 1024 / per_core;
        Ok(i64::try_from(shares).unwrap_or(i64::MAX))
    }

    /// Creates the cgroup below its existing parent, or changes it. Returns false if it uses more memory than the new
    /// limit, and so keeps its previous one.
    pub async fn apply(&self, limits: Limits) -> Result<bool, CgroupError> {
        let dir = self.dir("memory");
        let used = blocking::call(move || cgroupfs::working_set(&dir)).await?;
        let sets_memory = limits.memory.zip(used).is_none_or(|(limit, used)| used <= limit.unsigned_abs());

        if self.driver == CgroupDriver::Cgroupfs {
            let cgroup = self.clone();
            blocking::call(move || cgroup.write_files(limits, sets_memory)).await??;
            return Ok(sets_memory);
        }
        let properties = systemd::properties(limits, sets_memory);
        if !self.exists().await? {
            match systemd::start(self.name(), &properties).await {
                Ok(()) => return Ok(sets_memory),
                Err(error) => tracing::debug!(unit = self.name(), %error, "failed to start a slice; updating it"),
            }
        }
        systemd::update(self.name(), &properties).await?;
        Ok(sets_memory)
    }

    /// Writes all files, and returns the first failure. Blocks.
    fn write_files(&self, limits: Limits, sets_memory: bool) -> Result<(), CgroupError> {
        let mut result = Ok(());
        for (file, value) in files(limits, sets_memory, cgroupfs::is_unified()) {
            let controller = file.split('.').next().unwrap_or_default();
            if !cgroupfs::hierarchy(controller).is_dir() {
                continue;
            }
            let dir = self.dir(controller);
            let written = write_file(&dir, controller, file, &value);
            result = result.and(written.map_err(|cause| CgroupError::File { path: dir.join(file), cause }));
        }
        result
    }

    /// Removes the cgroup and those below it, unless one of them has a process.
    pub async fn remove_if_empty(&self) -> Result<(), CgroupError> {
        let cgroup = self.clone();
        let dirs = blocking::call(move || cgroup.dirs_if_empty()).await??;
        if dirs.is_empty() {
            return Ok(());
        }
        if self.driver == CgroupDriver::Systemd {
            systemd::stop(self.name()).await?;
        }
        let remove = move || {
            for path in dirs.into_iter().rev() {
                unless_gone(&path, std::fs::remove_dir(&path))?;
            }
            Ok::<(), CgroupError>(())
        };
        blocking::call(remove).await?
    }

    /// Returns the directories of the cgroup and of those below it, parents first, or none if one has a process.
    /// Stopping a slice kills its processes, so a directory that cannot be read is an error. Blocks.
    fn dirs_if_empty(&self) -> Result<Vec<PathBuf>, CgroupError> {
        let mut pending = Vec::new();
        if !cgroupfs::is_unified() {
            // The runtime also creates it in the hierarchies that neither the kubelet nor systemd uses.
            let controllers = cgroupfs::children(Path::new(cgroupfs::ROOT));
            pending.extend(controllers.iter().map(|controller| self.dir(controller)));
        }
        // This one is found first and so removed last, because a failed removal is found again by it.
        let cpu = self.dir("cpu").canonicalize().ok();
        pending.retain(|dir| dir.canonicalize().ok() != cpu);
        pending.push(self.dir("cpu"));

        let mut found = Vec::new();
        while let Some(dir) = pending.pop() {
            let Some(threads) = unless_gone(&dir, read_threads(&dir))? else { continue };
            if !threads.is_empty() {
                return Ok(Vec::new());
            }
            pending.extend(unless_gone(&dir, subdirectories(&dir))?.into_iter().flatten());
            found.push(dir);
        }
        Ok(found)
    }
}

/// Turns the error of a cgroup that does not exist, or is being removed, into `None`.
fn unless_gone<T>(path: &Path, result: io::Result<T>) -> Result<Option<T>, CgroupError> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(cause) if matches!(cause.raw_os_error(), Some(libc::ENOENT | libc::ENODEV)) => Ok(None),
        Err(cause) => Err(CgroupError::File { path: path.to_owned(), cause }),
    }
}

/// Returns the list of a cgroup's threads. A machine with cgroup v1 may also have a hierarchy of version 2.
fn read_threads(dir: &Path) -> io::Result<Vec<u8>> {
    match std::fs::read(dir.join("cgroup.threads")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => std::fs::read(dir.join("tasks")),
        result => result,
    }
}

fn subdirectories(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            found.push(entry.path());
        }
    }
    Ok(found)
}

/// Creates a cgroup's directory and writes one of its files. A controller that the machine lacks is skipped, which
/// `hactl doctor` reports. Blocks.
fn write_file(dir: &Path, controller: &str, file: &str, value: &str) -> io::Result<()> {
    std::fs::create_dir_all(dir)?;
    let parent = dir.parent().unwrap_or(dir);
    let lists = |list: &str| {
        cgroupfs::read(parent, list).is_some_and(|names| names.split_whitespace().any(|name| name == controller))
    };
    if lists("cgroup.controllers") && !lists("cgroup.subtree_control") {
        base::fs::write_kernel(parent.join("cgroup.subtree_control"), format!("+{controller}"))?;
    }
    let path = dir.join(file);
    if path.exists() { base::fs::write_kernel(path, value) } else { Ok(()) }
}
