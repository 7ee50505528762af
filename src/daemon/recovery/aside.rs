//! Moves a master's database out of the way, into a directory of the data dir.

use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use crate::cleanup;
use crate::error::{ErrorContextExt, Result};
use crate::installation::Installation;

/// The data directory entries that make up a member's database, including its quarantine marker and damaged files.
pub(super) const DATABASE_ENTRIES: [&str; 8] =
    ["log", "log.acknowledged", "log.synced", "state", "members", "snapshots", "quarantine", "damaged"];

/// Where a previous database is.
#[derive(Debug, PartialEq, Eq)]
pub struct Aside {
    /// The directory with its entries.
    pub dir: PathBuf,
    /// The entries that were links, each with its target, which keeps the previous files.
    pub links: Vec<(PathBuf, PathBuf)>,
}

/// Returns the directory that this machine's current database is moved to. Member IDs can repeat after a restore, but
/// not within one epoch.
pub(super) fn path(data_dir: &Path, current: &Installation) -> PathBuf {
    let member = current.master.as_ref().map_or(0, |role| role.member_id);
    data_dir.join(match current.epoch {
        1 => format!("replaced-{member}"),
        epoch => format!("replaced-{member}-epoch-{epoch}"),
    })
}

/// Moves `entries` of the data dir to [`path`]. Returns `None` if there were none. Can be repeated after an
/// interruption. Blocks.
pub(super) fn move_aside(data_dir: &Path, current: &Installation, entries: &[&str]) -> Result<Option<Aside>> {
    let mut aside = Aside { dir: path(data_dir, current), links: Vec::new() };
    // A link may lead to a lost disk.
    let is_present = |path: &Path| path.exists() || path.is_symlink();
    for name in entries {
        let from = data_dir.join(name);
        let to = aside.dir.join(name);
        if !is_present(&from) {
            continue;
        }
        std::fs::create_dir_all(&aside.dir).with_context(|| format!("cannot create {}", aside.dir.display()))?;
        if is_present(&to) {
            // An earlier attempt ended before the new member was recorded, so the current files were copied or never
            // used.
            cleanup::remove(&from)?;
        } else if from.is_symlink() && from.exists() {
            aside.links.push((from.clone(), move_link(&from, &to)?));
        } else {
            move_entry(&from, &to)?;
        }
    }
    Ok(aside.dir.exists().then_some(aside))
}

/// Moves a link, and returns its target, which is not touched.
fn move_link(from: &Path, to: &Path) -> Result<PathBuf> {
    let link = || {
        // A relative link would lead elsewhere from its new place.
        let target = from.canonicalize()?;
        symlink(&target, to)?;
        base::fs::sync(to.parent().unwrap_or(to)).map(|()| target)
    };
    let target = link().with_context(|| format!("cannot move {} aside", from.display()))?;
    cleanup::remove(from).map(|()| target)
}

/// Moves a file or a directory. `to` appears only when it is complete, and `from` is unchanged until then. A mount
/// point is left empty.
fn move_entry(from: &Path, to: &Path) -> Result<()> {
    let failed = || format!("cannot move {} aside", from.display());
    match base::fs::rename(from, to) {
        // A mount point cannot be renamed, nor can a directory of a lower layer of overlayfs.
        Err(error) if matches!(error.kind(), ErrorKind::ResourceBusy | ErrorKind::CrossesDevices) => {}
        renamed => return renamed.with_context(failed),
    }
    let staged = to.with_extension("partial");
    cleanup::remove(&staged)?;
    if let Err(error) = copy_tree(from, &staged) {
        // The part that was copied may have filled the disk.
        cleanup::remove(&staged)?;
        let remedy = "move its contents elsewhere or delete them, and run the same command again";
        return Err(error).with_context(|| format!("{}: {remedy}", failed()));
    }
    base::fs::commit_tree(&staged, to).with_context(failed)?;
    cleanup::remove(from)
}

fn copy_tree(from: &Path, to: &Path) -> Result<()> {
    let failed = || format!("cannot copy {}", from.display());
    if from.is_symlink() {
        from.read_link().and_then(|target| symlink(target, to)).with_context(failed)?;
    } else if from.is_dir() {
        base::fs::create_dirs(to, 0o700).with_context(failed)?;
        for child in cleanup::children(from)? {
            copy_tree(&child, &to.join(child.file_name().unwrap_or_default()))?;
        }
    } else {
        std::fs::copy(from, to).with_context(failed)?;
    }
    Ok(())
}
