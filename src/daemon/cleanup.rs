//! Removes hactl's files from a data directory, and nothing else. Every command that empties a data directory uses this
//! module.
//!
//! **Invariant:** an entry is removed only if its name is listed here. PersistentVolume data (`volumes/`) is removed
//! only on request, and files that hactl did not create are never removed.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use base::fs::TEMPORARY_PREFIX;

use crate::error::{DataDirError, ErrorContextExt, Result};

/// Directories that hold private keys. They are removed first, and also where they are symbolic links.
const KEY_DIRECTORIES: [&str; 3] = ["pki", "kubelet", "proxy"];
/// Path of the socket in the data directory through which `pod_stop` reaches the daemon.
pub(crate) const STOP_SOCKET: &str = "kubelet/stop.sock";
/// The files that hactl creates in the key directories. If such a directory is a symbolic link, only these files are
/// removed from its target.
const KEY_FILES: [&str; 27] = [
    "pki/seal.key",
    "pki/issuers.sealed",
    "pki/next-issuers.sealed",
    "pki/previous-issuers.sealed",
    "pki/data-keys.sealed",
    "pki/bucket-login.sealed",
    "pki/peer-issuer.pem",
    "pki/node-issuer.pem",
    "pki/client-issuer.pem",
    "pki/peer.key",
    "pki/peer.pem",
    "pki/api.key",
    "pki/api.pem",
    "pki/node.key",
    "pki/node.pem",
    "pki/skipped-time.json",
    "kubelet/key",
    "kubelet/saved",
    "kubelet/saved.damaged",
    STOP_SOCKET,
    "proxy/key",
    "proxy/feed",
    crate::node_report::FILE,
    "proxy/wireguard.key",
    "proxy/dataplane.sock",
    "proxy/access.log",
    "proxy/access.log.1",
];
/// The user's seccomp profiles, which are kept although they are in a directory of hactl.
const SECCOMP_PROFILES: &str = "kubelet/seccomp";
/// All other entries that hactl creates in a data dir, except `volumes`.
const OTHER_ENTRIES: [&str; 32] = [
    SETTINGS_TRIAL,
    master::settings::cache::FILE,
    "address.json",
    "admin.kubeconfig",
    objects::quarantine::CRASH_LOG,
    LAST_FAILURE,
    MASTER_ERROR,
    "founder",
    "join.nonce",
    "log",
    "log.acknowledged",
    "log.synced",
    "state",
    "members",
    "snapshots",
    "quarantine",
    "damaged",
    "salvage.tmp",
    "reserve",
    "master.json",
    "last-boot",
    "overtaken.json",
    "recovery.json",
    RESTORE_MARKER,
    "hactl.log",
    "process.json",
    "upgrade",
    "draft",
    FORMER_DATA_DIR_MARKER,
    "lock",
    INSTALLATION_COPY,
    // Last, so that an interrupted `hactl cluster leave` can be repeated.
    "hactl.json",
];
/// Marker file that exists while a snapshot is being restored into the data directory of a machine that is already part
/// of the cluster.
pub const RESTORE_MARKER: &str = "restoring";
/// Marker file left next to files that hactl did not create, so that a later join accepts the non-empty data directory.
pub const FORMER_DATA_DIR_MARKER: &str = "former-data-dir";
/// The file with the error that keeps this machine's master from starting.
pub(crate) const MASTER_ERROR: &str = "master-error.json";
/// The file in the data dir with the error that ended the last process. Unlike the log, masters do not exchange it.
pub(crate) const LAST_FAILURE: &str = "last-failure";
/// The file that holds the settings with which this machine restarts on trial.
pub(crate) const SETTINGS_TRIAL: &str = "settings-trial.json";
/// The copy of `hactl.json`.
pub(crate) const INSTALLATION_COPY: &str = "hactl.json.copy";
/// The default directory of automatic snapshots. Emptying the data directory keeps it, because it may hold the last
/// copy of the cluster.
pub const AUTO_SNAPSHOTS: &str = master::snapshot::DEFAULT_DIR;
/// Directory at the root of many file systems, and therefore in a data directory that is a mount point.
const LOST_AND_FOUND: &str = "lost+found";

/// The entries of a data dir, by who created them. `volumes`, `auto-snapshots`, `lost+found` and a `kubelet` that
/// holds only the user's seccomp profiles are in neither list.
#[derive(Debug, Default)]
pub struct DataDirEntries {
    /// Names of the entries that hactl created, in removal order.
    pub owned: Vec<String>,
    /// Names of the entries that hactl did not create.
    pub unknown: Vec<String>,
}

/// The paths that [`empty_data_dir`] did not remove.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct KeptPaths {
    /// The directory with the data of local PersistentVolumes, if it holds any.
    pub volumes: Option<PathBuf>,
    /// The directory of automatic snapshots, if it holds any.
    pub snapshots: Option<PathBuf>,
    /// Entries that hactl did not create, and the targets of symbolic links that it removed.
    pub others: Vec<PathBuf>,
}

/// Writes one line for each path that was not removed.
impl std::fmt::Display for KeptPaths {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if let Some(volumes) = self.volumes.as_deref().map(Path::display) {
            writeln!(f, "kept the data of local volumes in {volumes}; remove that directory by hand to delete it")?;
        }
        if let Some(snapshots) = self.snapshots.as_deref().map(Path::display) {
            writeln!(f, "kept the automatic snapshots in {snapshots}; remove that directory by hand to delete them")?;
        }
        self.others.iter().try_for_each(|path| writeln!(f, "kept {}, which hactl did not create", path.display()))
    }
}

/// Returns the position of a data directory entry in the removal order, or `None` if hactl does not create the entry.
fn removal_order(name: &str) -> Option<usize> {
    if ["replaced-", "damaged-", ".bench-", TEMPORARY_PREFIX].iter().any(|prefix| name.starts_with(prefix)) {
        return Some(0);
    }
    KEY_DIRECTORIES.iter().chain(&OTHER_ENTRIES).position(|known| name == *known)
}

/// Returns whether hactl creates an entry with this name in a data directory.
pub(crate) fn is_owned(name: &str) -> bool {
    removal_order(name).is_some()
}

/// Lists the entries of a data directory, split by whether hactl created them.
///
/// # Errors
/// Fails if the directory cannot be read.
pub fn list_entries(data_dir: &Path) -> Result<DataDirEntries> {
    let volumes = kubelet::provisioned_volumes(data_dir);
    let mut entries = DataDirEntries::default();
    for path in children(data_dir)?.into_iter().filter(|path| *path != volumes && !path.ends_with(AUTO_SNAPSHOTS)) {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if name == "kubelet" && path.is_dir() && children(&path)? == [data_dir.join(SECCOMP_PROFILES)] {
            continue;
        }
        match removal_order(&name) {
            Some(_) => entries.owned.push(name),
            None => entries.unknown.push(name),
        }
    }
    entries.owned.sort_by_key(|name| removal_order(name));
    Ok(entries)
}

/// Checks that a path for the user's files is not inside an entry that hactl owns, in `data_dir` or in any other
/// directory that holds an installation.
///
/// # Errors
/// Fails with the name of the entry that contains the path.
pub fn reject_owned_path(path: &Path, data_dir: Option<&Path>) -> Result<()> {
    let path = std::path::absolute(path).with_context(|| format!("cannot resolve {}", path.display()))?;

    // The path may not exist yet, so resolve the symbolic links of its nearest existing ancestor.
    let resolved = path.ancestors().find_map(|ancestor| {
        let rest = path.strip_prefix(ancestor).ok()?;
        Some(ancestor.canonicalize().ok()?.join(rest))
    });

    for entry in path.ancestors().chain(resolved.iter().flat_map(|resolved| resolved.ancestors())) {
        let (Some(parent), Some(name)) = (entry.parent(), entry.file_name()) else { continue };
        let is_data_dir = data_dir == Some(parent) || parent.join("hactl.json").exists();
        if is_data_dir && removal_order(&name.to_string_lossy()).is_some() {
            return Err(DataDirError::OwnedPath(entry.to_owned()).into());
        }
    }
    Ok(())
}

/// Removes one of [`DataDirEntries::owned`], except the user's files in it. For a symbolic link to a
/// directory, removes the link and hactl's key files, and returns the link's target.
///
/// # Errors
/// Fails if a file cannot be removed.
pub fn remove_entry(data_dir: &Path, name: &str) -> Result<Option<PathBuf>> {
    let path = data_dir.join(name);
    let profiles = data_dir.join(SECCOMP_PROFILES);
    if path.is_symlink() && path.is_dir() {
        let target = path.canonicalize().with_context(|| format!("cannot resolve {}", path.display()))?;
        for file in KEY_FILES.into_iter().filter(|file| Path::new(file).starts_with(name)) {
            let file = data_dir.join(file);
            if !file.is_dir() {
                remove(&file)?;
            }
        }

        // A crash may have left a key under a temporary name.
        for file in children(&path)? {
            if file.file_name().is_some_and(|name| name.to_string_lossy().starts_with(TEMPORARY_PREFIX)) {
                remove(&file)?;
            }
        }
        remove(&path)?;
        return Ok(Some(target));
    }

    if profiles.starts_with(&path) && profiles.exists() {
        children(&path)?.iter().filter(|child| **child != profiles).try_for_each(|child| remove(child))?;
    } else {
        remove(&path)?;
    }
    Ok(None)
}

/// Removes hactl's files from a data directory, which may be a mount point or a symbolic link. Also removes the
/// directory itself if it is an ordinary one and ends up empty. No process may be using it.
///
/// # Errors
/// Fails if something cannot be unmounted or removed. The call can be retried.
pub fn empty_data_dir(data_dir: &Path, delete_volumes: bool) -> Result<KeptPaths> {
    let mut kept = KeptPaths::default();
    if !data_dir.exists() {
        return Ok(kept);
    }

    // A pod's directory can hold bind mounts of a claim's data, which a recursive removal would follow.
    kubelet::release_volumes(data_dir).context("cannot unmount the volumes of pods")?;
    let volumes = kubelet::provisioned_volumes(data_dir);
    if volumes.is_dir() {
        let claims = children(&volumes)?;
        if delete_volumes {
            claims.iter().try_for_each(|claim| remove(claim))?;
        } else if !claims.is_empty() {
            kept.volumes = Some(volumes.clone());
        }
        remove_if_empty(&volumes)?;
    }

    let snapshots = data_dir.join(AUTO_SNAPSHOTS);
    remove_if_empty(&snapshots)?;
    kept.snapshots = snapshots.exists().then_some(snapshots);

    let DataDirEntries { owned, unknown } = list_entries(data_dir)?;
    for name in owned {
        kept.others.extend(remove_entry(data_dir, &name)?);
    }
    let profiles = data_dir.join(SECCOMP_PROFILES);
    if profiles.exists() {
        kept.others.push(profiles);
    }

    if !unknown.is_empty() {
        let marker = data_dir.join(FORMER_DATA_DIR_MARKER);
        base::fs::replace(&marker, "", 0o644).with_context(|| format!("cannot write {}", marker.display()))?;
    }
    kept.others.extend(unknown.iter().map(|name| data_dir.join(name)));

    remove_if_empty(data_dir)?;
    Ok(kept)
}

/// Removes a file, a symbolic link or a directory tree. A mount point is emptied. It is no error if nothing is there.
///
/// # Errors
/// Fails if a file cannot be removed, or a file system is mounted below `path`.
pub fn remove(path: &Path) -> Result<()> {
    if path.is_dir() && !path.is_symlink() {
        for child in children(path)? {
            kubelet::util::tree::remove(&child).with_context(|| format!("cannot remove {}", child.display()))?;
        }
        return remove_if_empty(path);
    }
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("cannot remove {}", path.display())),
    }
}

/// Removes a directory, unless it holds something, is a mount point or is a symbolic link.
///
/// # Errors
/// Fails if the removal fails for another reason.
pub fn remove_if_empty(dir: &Path) -> Result<()> {
    use ErrorKind::{DirectoryNotEmpty, NotADirectory, NotFound, ResourceBusy};
    match fs::remove_dir(dir) {
        Err(error) if matches!(error.kind(), DirectoryNotEmpty | NotADirectory | NotFound | ResourceBusy) => Ok(()),
        removed => removed.with_context(|| format!("cannot remove {}", dir.display())),
    }
}

/// Returns the sorted paths in a directory, without `lost+found`.
///
/// # Errors
/// Fails if the directory cannot be read.
pub fn children(dir: &Path) -> Result<Vec<PathBuf>> {
    let listed = fs::read_dir(dir).and_then(|all| all.map(|entry| Ok(entry?.path())).collect());
    let mut paths: Vec<PathBuf> = listed.with_context(|| format!("cannot read {}", dir.display()))?;
    paths.retain(|path| !path.ends_with(LOST_AND_FOUND));
    paths.sort();
    Ok(paths)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn write(dir: &Path, files: &[&str]) {
        for file in files.iter().map(|file| dir.join(file)) {
            fs::create_dir_all(file.parent().expect("a parent")).expect("directory");
            fs::write(file, "content").expect("write");
        }
    }

    #[test]
    fn keys_are_removed_through_symbolic_links_and_user_data_is_kept() {
        let temp_dir = tempfile::tempdir().expect("dir");
        let [real, link, keys] = ["real", "link", "keys"].map(|name| temp_dir.path().join(name));
        write(&real, &["hactl.json", "kubelet/key", "replaced-2/pki/seal.key", "admin.kubeconfig"]);
        write(&real, &[".hactl-partial-abc123"]);
        write(&real, &["volumes/pvc-1/orders", "backups/all.snapshot", "lost+found/1"]);
        write(&keys, &["seal.key", "website.key"]);
        symlink(&real, &link).expect("link");
        symlink(&keys, real.join("pki")).expect("link");

        let kept = empty_data_dir(&link, false).expect("emptied");
        assert_eq!(kept.volumes, Some(link.join("volumes")));
        assert_eq!(kept.others, [keys.canonicalize().expect("there"), link.join("backups")]);
        let left = ["backups", FORMER_DATA_DIR_MARKER, "volumes"].map(|name| real.join(name));
        assert_eq!(children(&real).expect("listed"), left);
        assert!(real.join("volumes/pvc-1/orders").exists() && !keys.join("seal.key").exists());
        assert!(keys.join("website.key").exists());

        assert_eq!(empty_data_dir(&link, true).expect("emptied").volumes, None);
        assert!(!real.join("volumes").exists() && real.join("backups/all.snapshot").exists());
    }

    #[test]
    fn seccomp_profiles_are_kept_and_not_listed_as_entries() {
        let dir = tempfile::tempdir().expect("dir");
        write(dir.path(), &["hactl.json", "kubelet/key", "kubelet/seccomp/audit.json"]);
        let profiles = dir.path().join(SECCOMP_PROFILES);
        assert_eq!(empty_data_dir(dir.path(), true).expect("emptied").others, [profiles.as_path()]);
        assert!(profiles.join("audit.json").exists() && !dir.path().join("kubelet/key").exists());
        let left = list_entries(dir.path()).expect("listed");
        assert!(left.owned.is_empty() && left.unknown.is_empty(), "{left:?}");
    }

    #[test]
    fn automatic_snapshots_are_kept_and_do_not_prevent_a_new_installation() {
        let dir = tempfile::tempdir().expect("dir");
        write(dir.path(), &["hactl.json", "auto-snapshots/last.snapshot"]);
        assert_eq!(empty_data_dir(dir.path(), true).expect("emptied").snapshots, Some(dir.path().join(AUTO_SNAPSHOTS)));
        drop(crate::installation::SetupGuard::begin(dir.path()).expect("accepted"));
        assert!(dir.path().join("auto-snapshots/last.snapshot").exists());
    }

    #[test]
    fn paths_in_entries_of_hactl_are_rejected() {
        let temp_dir = tempfile::tempdir().expect("dir");
        let at = |name: &str| temp_dir.path().join(name);
        write(temp_dir.path(), &["data/hactl.json", "data/snapshots/1"]);
        symlink(at("data/snapshots"), at("link")).expect("link");
        for path in ["data/snapshots", "data/state/new/all.snapshot", "link/all.snapshot"] {
            assert!(reject_owned_path(&at(path), None).is_err(), "{path}");
        }
        for path in ["data/backups/snapshots", "data/all.snapshot", "snapshots"] {
            reject_owned_path(&at(path), None).expect(path);
        }
        assert!(reject_owned_path(&at("new/snapshots"), Some(at("new").as_path())).is_err());
    }

    #[test]
    fn a_data_dir_without_user_data_is_removed() {
        let temp_dir = tempfile::tempdir().expect("dir");
        let data_dir = temp_dir.path().join("data");
        write(&data_dir, &["hactl.json", "pki/node.key"]);
        fs::create_dir(data_dir.join("volumes")).expect("directory");
        assert_eq!(empty_data_dir(&data_dir, false).expect("emptied"), KeptPaths::default());
        assert!(!data_dir.exists());
    }
}
