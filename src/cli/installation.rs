//! `<data-dir>/hactl.json`: what `init` or `join` made of this machine. Written last, so that a data dir without it is not
//! half a cluster but none.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use nix::fcntl::Flock;
use serde::{Deserialize, Serialize};

use super::cleanup;

const FILE: &str = "hactl.json";
pub const NONCE: &str = "join.nonce";
/// There while a data dir is being prepared.
const DRAFT: &str = "draft";

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Installation {
    pub cluster_id: String,
    pub epoch: u64,
    pub name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub master: Option<MasterRole>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeRole>,
    /// Settings given to `init` or `join`, by name.
    #[serde(default)]
    pub settings: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MasterRole {
    pub member_id: u64,
    /// `host:port` that users and nodes, and that the other masters, reach it at.
    pub advertise_api: String,
    pub advertise_peer: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeRole {
    pub name: String,
    pub uid: String,
    /// API addresses of the masters known when the node joined; it learns of later ones by itself.
    pub masters: Vec<String>,
}

impl Installation {
    /// # Errors
    /// When `dir` belongs to a cluster already.
    pub fn reject_existing(dir: &Path) -> Result<()> {
        if Self::exists(dir) {
            let present = Self::load(dir)?;
            bail!(
                "{} already belongs to cluster {} as `{}`; `hactl cluster leave` undoes that and keeps volume data, or give another --data-dir",
                dir.display(),
                present.cluster_id,
                present.name
            );
        }
        Ok(())
    }

    pub fn exists(data_dir: &Path) -> bool {
        data_dir.join(FILE).exists()
    }

    pub fn load(data_dir: &Path) -> Result<Self> {
        let path = data_dir.join(FILE);
        let text = match std::fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => bail!(
                "{} holds no machine of a cluster; run `hactl cluster init` or `hactl cluster join` first, or give --data-dir",
                data_dir.display()
            ),
            Err(error) => return Err(error).with_context(|| format!("cannot read {}; are you root?", path.display())),
        };
        serde_json::from_slice(&text).with_context(|| {
            format!(
                "{} is damaged; restore it, or remove everything in the data dir except `volumes`, which holds the data of \
                 claims, and join this machine again under the same name",
                path.display()
            )
        })
    }

    pub fn save(&self, data_dir: &Path) -> Result<()> {
        write_private(&data_dir.join(FILE), &serde_json::to_vec_pretty(self)?)
    }
}

/// A data dir being prepared. Unless it is kept, what was made in it is removed: nothing half made stays behind. If the
/// process ends too soon for that, the next one to prepare it does so.
pub struct Draft {
    /// Nobody else prepares it meanwhile.
    _lock: Flock<File>,
    dir: PathBuf,
    created: bool,
    kept: bool,
}

impl Draft {
    /// # Errors
    /// When the directory is in use, or holds something other than what `hactl cluster leave` keeps.
    pub fn begin(dir: &Path) -> Result<Self> {
        Installation::reject_existing(dir)?;
        let created = !dir.exists();
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir)
            .with_context(|| format!("cannot create {}; are you root?", dir.display()))?;
        let lock = super::run::lock(dir)?;
        let (leftovers, unknown) = (leftovers(dir)?, cleanup::entries(dir)?.unknown);
        let unexpected = (unknown.first().filter(|_| !dir.join(cleanup::FORMER_DATA_DIR_MARKER).exists()))
            .or(leftovers.first().filter(|_| !dir.join(DRAFT).exists()));
        if let Some(name) = unexpected {
            bail!("{} is not empty (it holds {name}) and is no cluster's; give an empty --data-dir", dir.display());
        }
        for name in leftovers {
            cleanup::remove_entry(dir, &name).context("cannot clean up after an interrupted command")?;
        }
        let begun = File::create(dir.join(DRAFT)).and_then(|mark| mark.sync_all()).and_then(|()| sync(dir));
        begun.with_context(|| format!("cannot write to {}; are you root?", dir.display()))?;
        Ok(Self { _lock: lock, dir: dir.to_owned(), created, kept: false })
    }

    pub fn keep(mut self) {
        self.kept = true;
        let _ = std::fs::remove_file(self.dir.join(DRAFT));
        // It has served; a machine that joins once more later is a new one.
        let _ = std::fs::remove_file(self.dir.join(NONCE));
    }

    /// Random text by which the masters recognise this machine when it asks again; the same until a join succeeds.
    pub fn nonce(&self) -> Result<String> {
        nonce(&self.dir)
    }

    /// Removes all but the nonce: the join may have happened, and is to be asked for again.
    pub fn keep_nonce(mut self) {
        self.created = false;
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        if self.kept {
            return;
        }
        // Best effort: the error that led here is what the user must see.
        if self.created {
            let _ = cleanup::empty_data_dir(&self.dir, false);
            return;
        }
        for name in leftovers(&self.dir).unwrap_or_default() {
            let _ = cleanup::remove_entry(&self.dir, &name);
        }
        let _ = std::fs::remove_file(self.dir.join(DRAFT));
    }
}

/// The entries that hactl has created in a data dir, except those that may exist before the first start: a local cluster's process log and
/// record, and what tells a machine from another.
fn leftovers(dir: &Path) -> Result<Vec<String>> {
    let allowed = ["hactl.log", "process.json", "lock", DRAFT, NONCE, cleanup::FORMER_DATA_DIR_MARKER];
    let mut names = cleanup::entries(dir)?.owned;
    names.retain(|name| !allowed.contains(&name.as_str()));
    Ok(names)
}

fn sync(dir: &Path) -> std::io::Result<()> {
    File::open(dir)?.sync_all()
}

/// What [`Draft::nonce`] gives, for a data dir that is not drafted.
pub fn nonce(dir: &Path) -> Result<String> {
    let path = dir.join(NONCE);
    if let Ok(text) = std::fs::read_to_string(&path)
        && !text.is_empty()
    {
        return Ok(text);
    }
    let fresh = rpc::pki::seal::SealKey::generate()?.to_hex();
    write_private(&path, fresh.as_bytes())?;
    Ok(fresh)
}

/// Writes a file that only its owner can read, in one step.
pub fn write_private(path: &Path, bytes: &[u8]) -> Result<()> {
    let draft = path.with_extension("new");
    let write = || -> std::io::Result<()> {
        let mut file = std::fs::OpenOptions::new().create(true).write(true).truncate(true).mode(0o600).open(&draft)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        std::fs::rename(&draft, path)
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_draft_leaves_nothing() {
        let dir = tempfile::tempdir().expect("dir");
        let data = dir.path().join("data");
        let draft = Draft::begin(&data).expect("begin");
        std::fs::create_dir(data.join("pki")).expect("pki");
        drop(draft);
        assert!(!data.exists());
    }

    #[test]
    fn what_an_interrupted_command_left_is_cleared_and_nothing_else() {
        let dir = tempfile::tempdir().expect("dir");
        let mut draft = Draft::begin(dir.path()).expect("begin");
        let nonce = draft.nonce().expect("nonce");
        std::fs::create_dir(dir.path().join("pki")).expect("pki");
        std::fs::write(dir.path().join("hactl.log"), "said").expect("write");
        // Killed: the lock goes, all else stays.
        draft.kept = true;
        drop(draft);
        let again = Draft::begin(dir.path()).expect("begin again");
        assert!(!dir.path().join("pki").exists() && dir.path().join("hactl.log").exists());
        assert_eq!(again.nonce().expect("nonce"), nonce, "the masters recognise it");
        again.keep();
        assert!(!dir.path().join(DRAFT).exists());
    }

    #[test]
    fn what_leave_kept_is_accepted_and_survives_a_failed_or_interrupted_join() {
        let dir = tempfile::tempdir().expect("dir");
        let kept = ["volumes/pvc-1", "backups"].map(|name| dir.path().join(name));
        kept.iter().for_each(|path| std::fs::create_dir_all(path).expect("directory"));
        cleanup::empty_data_dir(dir.path(), false).expect("left");
        for is_killed in [true, false] {
            let mut draft = Draft::begin(dir.path()).expect("begin");
            std::fs::create_dir(dir.path().join("pki")).expect("pki");
            draft.kept = is_killed;
        }
        assert!(kept.iter().all(|path| path.exists()) && !dir.path().join("pki").exists());
    }

    #[test]
    fn a_used_or_foreign_directory_is_refused() {
        let dir = tempfile::tempdir().expect("dir");
        std::fs::write(dir.path().join("letters.txt"), "dear").expect("write");
        let error = Draft::begin(dir.path()).err().expect("refused").to_string();
        assert!(error.contains("letters.txt"), "{error}");
        std::fs::remove_file(dir.path().join("letters.txt")).expect("remove");
        let installation = Installation {
            cluster_id: "c1".into(),
            epoch: 1,
            name: "m".into(),
            master: None,
            node: None,
            settings: BTreeMap::new(),
        };
        installation.save(dir.path()).expect("save");
        let error = Draft::begin(dir.path()).err().expect("refused").to_string();
        assert!(error.contains("belongs to cluster c1"), "{error}");
    }
}
