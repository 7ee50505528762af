//! Checks the paths to which the cluster's settings make a master write. They come through the API, so they must reach
//! neither hactl's own data nor the configuration and programs of the machine.

use std::io;
use std::path::{Component, Path, PathBuf};

/// The top-level folders in which a new file can change what the machine does.
const SYSTEM_DIRS: [&str; 10] = ["/bin", "/boot", "/dev", "/etc", "/lib", "/lib64", "/proc", "/sbin", "/sys", "/usr"];
/// An ordinary file system below one of [`SYSTEM_DIRS`].
const SHARED_MEMORY: &str = "/dev/shm";

/// The folders of this machine, besides those of the system, in which no setting may place a file.
#[derive(Clone, Debug, Default)]
pub struct Reserved {
    /// The master's data directory, and the test of whether an entry of it with this name is hactl's own.
    pub data_dir: Option<(PathBuf, IsOwned)>,
    /// Further folders, such as that of the manifests.
    pub dirs: Vec<PathBuf>,
}

type IsOwned = fn(&str) -> bool;

impl Reserved {
    /// Returns `path` without symbolic links. It need not exist. Blocks.
    ///
    /// # Errors
    /// Fails if `path` is relative, has `..` or a dangling link, or leads into a reserved folder.
    pub(crate) fn check(&self, path: &Path) -> io::Result<PathBuf> {
        if !path.is_absolute() || path.components().any(|part| part == Component::ParentDir) {
            return Err(io::Error::other("the path must be absolute and without `..`"));
        }
        let resolved = resolve(path)?;

        let mut dirs = self.dirs.clone();
        if !resolved.starts_with(SHARED_MEMORY) {
            dirs.extend(SYSTEM_DIRS.map(PathBuf::from));
        }
        if let Some((data_dir, is_owned)) = &self.data_dir {
            // An existing entry may be a link to another disk, and the entry in `path` may not exist yet.
            let data_dir = data_dir.canonicalize()?;
            let mut names = Vec::new();
            for entry in std::fs::read_dir(&data_dir)? {
                names.push(entry?.file_name());
            }
            let entered = resolved.strip_prefix(&data_dir).ok().and_then(|rest| rest.iter().next());
            names.extend(entered.map(ToOwned::to_owned));
            dirs.extend(names.iter().filter(|name| is_owned(&name.to_string_lossy())).map(|name| data_dir.join(name)));
        }

        // No path that resolves leads through a folder that does not.
        match dirs.iter().find(|dir| resolve(dir).is_ok_and(|dir| resolved.starts_with(dir))) {
            Some(dir) => Err(io::Error::other(format!("{} is reserved for hactl or the system", dir.display()))),
            None => Ok(resolved),
        }
    }
}

/// Resolves the links in the part of `path` that exists.
fn resolve(path: &Path) -> io::Result<PathBuf> {
    let existing = path.ancestors().find(|ancestor| ancestor.symlink_metadata().is_ok()).unwrap_or(path);
    let mut resolved = existing.canonicalize()?;
    resolved.extend(path.components().skip(existing.components().count()));
    Ok(resolved)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn no_path_leads_into_a_reserved_folder() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = |name: &str| dir.path().join(name);
        for name in ["data/state", "disk"] {
            std::fs::create_dir_all(path(name)).expect("created");
        }
        for (link, target) in [("data/log", "disk"), ("link", "data/state"), ("dangling", "data/state/new")] {
            symlink(path(target), path(link)).expect("a link");
        }
        let is_owned: IsOwned = |name| ["state", "log", "restoring"].contains(&name);
        let reserved = Reserved { data_dir: Some((path("data"), is_owned)), dirs: vec![path("manifests")] };

        for allowed in ["backups/new", "data/backups"] {
            assert!(reserved.check(&path(allowed)).is_ok(), "{allowed}");
        }
        for denied in ["data/restoring", "disk/9.log", "link/a", "dangling", "a/../disk", "manifests/a", "/etc/a"] {
            assert!(reserved.check(&path(denied)).is_err(), "{denied}");
        }
    }
}
