//! `<data-dir>/hactl.json`: the cluster membership and roles that `init` or `join` set up for this machine. The file is
//! written last, so a data directory without it does not belong to any cluster. Every command that repairs a machine
//! needs it, and nothing else records its contents, so a copy beside it takes its place if it is lost or damaged.
//!
//! **Invariant:** a command loads this file before it opens a database or writes to the directory, so a directory of
//! another format stays untouched.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use nix::fcntl::Flock;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use state::DATA_FORMAT;

use crate::error::{DataDirError, Error, ErrorContextExt, Result};
use crate::settings::{ResolvedSettings, SettingFlags};
use crate::{cleanup, lock, setting};

/// Default data directory of a master or node.
pub const DEFAULT_DATA_DIR: &str = "/var/lib/hactl";
/// File name of the administrator's kubeconfig, which `init` writes into the data directory.
pub const ADMIN_KUBECONFIG: &str = "admin.kubeconfig";
const FILE: &str = "hactl.json";
const COPY: &str = cleanup::INSTALLATION_COPY;
/// File in the data directory that holds the nonce by which the masters recognize a retried join.
pub const JOIN_NONCE_FILE: &str = "join.nonce";
/// Marker file that exists while a data directory is being prepared.
const DRAFT_MARKER: &str = "draft";

/// Contents of `hactl.json`: the cluster that this machine belongs to, its roles, and its recorded settings.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Installation {
    /// The [`DATA_FORMAT`] of everything in the data directory; 0 if the file states none.
    #[serde(default)]
    pub format: u32,
    /// ID of the cluster.
    pub cluster_id: String,
    /// Epoch of the cluster when this machine joined, or was last restored or recovered.
    pub epoch: u64,
    /// Name of this machine in the cluster.
    pub name: String,
    /// The master role, if this machine has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub master: Option<InstalledMasterConfig>,
    /// The node role, if this machine has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<InstalledNodeConfig>,
    /// Settings given to `init` or `join`, by name.
    #[serde(default)]
    pub settings: BTreeMap<String, String>,
}

/// The part of `hactl.json` that is the same in every format.
#[derive(Deserialize)]
struct FormatHeader {
    #[serde(default)]
    format: u32,
}

/// The master role of a machine, as recorded in `hactl.json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct InstalledMasterConfig {
    /// Raft member ID of this master.
    pub member_id: u64,
    /// Address (`host:port`) at which users and nodes reach this master's API.
    pub advertise_api: String,
    /// Address (`host:port`) at which the other masters reach this master.
    pub advertise_peer: String,
}

/// The node role of a machine, as recorded in `hactl.json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct InstalledNodeConfig {
    /// Name of the Node object.
    pub name: String,
    /// UID of the Node object.
    pub uid: String,
    /// API addresses of the masters at the time the node joined. The node discovers later masters automatically.
    pub masters: Vec<String>,
}

impl Installation {
    /// Checks that `dir` holds no installation.
    ///
    /// # Errors
    /// Fails if `dir` already belongs to a cluster.
    pub fn reject_existing(dir: &Path) -> Result<()> {
        if let Some(Self { cluster_id, name, .. }) = Self::find(dir)? {
            return Err(DataDirError::AlreadyInstalled { dir: dir.to_owned(), cluster_id, name }.into());
        }
        Ok(())
    }

    /// Returns whether `data_dir` contains `hactl.json` or its copy. Returns `false` for a directory that cannot be
    /// read; [`Self::find`] reports that.
    pub fn exists(data_dir: &Path) -> bool {
        data_dir.join(FILE).exists() || data_dir.join(COPY).exists()
    }

    /// Like [`Self::load`], but returns `None` if `data_dir` does not belong to a cluster.
    ///
    /// # Errors
    /// Fails if the directory cannot be read, or if its installation cannot be used.
    pub fn find(data_dir: &Path) -> Result<Option<Self>> {
        match Self::load(data_dir) {
            Err(Error::DataDir(DataDirError::NotInstalled(_))) => Ok(None),
            loaded => loaded.map(Some),
        }
    }

    /// Reads `hactl.json` from `data_dir`, or its copy if it is missing, unreadable or corrupt.
    ///
    /// # Errors
    /// Fails if neither can be used, or if the directory has another format.
    pub fn load(data_dir: &Path) -> Result<Self> {
        match Self::load_file(data_dir, FILE) {
            Err(Error::DataDir(DataDirError::NotInstalled(_))) => Self::load_file(data_dir, COPY),
            Err(error @ Error::Failed { .. }) => Self::load_file(data_dir, COPY).map_err(|_| error),
            loaded => loaded,
        }
    }

    fn load_file(data_dir: &Path, name: &str) -> Result<Self> {
        let text = Self::read(data_dir, name)?;
        let header: FormatHeader = Self::decode(data_dir, &text)?;
        match header.format.cmp(&DATA_FORMAT) {
            Ordering::Less => Err(DataDirError::OlderFormat(data_dir.to_owned()).into()),
            Ordering::Equal => Self::decode(data_dir, &text),
            Ordering::Greater => Err(DataDirError::NewerFormat(data_dir.to_owned()).into()),
        }
    }

    /// Reads `hactl.json` in order to remove the machine's pods and files, which an older format does not prevent. The
    /// settings of such a format may be invalid now, so only the Docker host and the IPv4 pod range are kept.
    ///
    /// # Errors
    /// Fails if the file is missing, unreadable or corrupt, or if the directory has a newer format.
    pub fn load_for_removal(data_dir: &Path) -> Result<Self> {
        match Self::load(data_dir) {
            Err(Error::DataDir(DataDirError::OlderFormat(_))) => {}
            loaded => return loaded,
        }

        let mut installation: Self = Self::decode(data_dir, &Self::read(data_dir, FILE)?)?;
        let cluster_cidr = setting!(cluster_cidr).name;
        let kept = [setting!(docker_host).name, cluster_cidr];
        installation.settings.retain(|name, _| kept.contains(&name.as_str()));
        // An IPv6 range for pods is valid only together with one for Services.
        if let Some(ranges) = installation.settings.get_mut(cluster_cidr)
            && let Some(comma) = ranges.find(',')
        {
            ranges.truncate(comma);
        }
        Ok(installation)
    }

    fn read(data_dir: &Path, name: &str) -> Result<Vec<u8>> {
        let path = data_dir.join(name);
        match std::fs::read(&path) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                Err(DataDirError::NotInstalled(data_dir.to_owned()).into())
            }
            result => result.with_context(|| format!("cannot read {}; are you root?", path.display())),
        }
    }

    fn decode<T: DeserializeOwned>(data_dir: &Path, text: &[u8]) -> Result<T> {
        serde_json::from_slice(text).with_context(|| {
            format!(
                "{} is damaged, and has no intact copy; restore it from a backup. Or move everything out of the data \
                 dir except `volumes`, which holds the data of claims. Then join this machine again under the same \
                 name, or, if no master is left, run `hactl cluster snapshot restore`",
                data_dir.join(FILE).display()
            )
        })
    }

    /// Writes `hactl.json` to `data_dir` atomically, and then its copy.
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub fn save(&self, data_dir: &Path) -> Result<()> {
        let json = serde_json::to_vec_pretty(self).context("cannot encode hactl.json")?;
        Self::write(data_dir, FILE, &json)?;
        Self::write(data_dir, COPY, &json)
    }

    /// Makes the copy equal to `hactl.json`, or restores that file from the copy. Call it once the roles have accepted
    /// the contents. Blocks.
    pub(crate) fn synchronize_copy(data_dir: &Path) -> Result<()> {
        if let Err(error) = Self::load_file(data_dir, FILE) {
            let cause = std::error::Error::source(&error).map(ToString::to_string);
            tracing::warn!(cause, "hactl.json is missing or damaged; restoring it from its copy");
            Self::load_file(data_dir, COPY)?;
            return Self::write(data_dir, FILE, &Self::read(data_dir, COPY)?);
        }

        let json = Self::read(data_dir, FILE)?;
        if Self::read(data_dir, COPY).is_ok_and(|copy| copy == json) {
            return Ok(());
        }
        Self::write(data_dir, COPY, &json)
    }

    fn write(data_dir: &Path, name: &str, json: &[u8]) -> Result<()> {
        let path = data_dir.join(name);
        base::fs::replace(&path, json, 0o600).with_context(|| format!("cannot write {}", path.display()))
    }

    /// Resolves this machine's settings for a command that has no flags for settings.
    ///
    /// # Errors
    /// Fails if a recorded setting or the settings file is invalid.
    pub fn resolve_settings(&self, data_dir: &Path) -> Result<ResolvedSettings> {
        Ok(SettingFlags::default().resolve_in(data_dir, &self.settings)?)
    }
}

/// Guard for a data directory that `init` or `join` is preparing. Unless committed, it removes the created files on
/// drop. If the process is killed first, the next `init` or `join` removes them.
pub struct SetupGuard {
    /// Keeps other processes from preparing the same directory.
    _lock: Flock<File>,
    dir: PathBuf,
    created: bool,
    committed: bool,
}

impl SetupGuard {
    /// Creates and locks the data directory, and removes the leftovers of an interrupted command.
    ///
    /// # Errors
    /// Fails if the directory is in use, or holds something other than what `hactl cluster leave` keeps.
    pub fn begin(dir: &Path) -> Result<Self> {
        Installation::reject_existing(dir)?;
        let created = !dir.exists();
        base::fs::create_dirs(dir, 0o700).with_context(|| format!("cannot create {}; are you root?", dir.display()))?;
        let lock = lock::lock_data_dir(dir)?;
        let leftovers = leftovers(dir)?;
        let unknown = cleanup::list_entries(dir)?.unknown;
        let unexpected = (unknown.first().filter(|_| !dir.join(cleanup::FORMER_DATA_DIR_MARKER).exists()))
            .or(leftovers.first().filter(|_| !dir.join(DRAFT_MARKER).exists()));
        if let Some(name) = unexpected {
            return Err(DataDirError::NotEmpty { dir: dir.to_owned(), entry: name.clone() }.into());
        }
        for name in leftovers {
            cleanup::remove_entry(dir, &name).context("cannot clean up after an interrupted command")?;
        }
        let started =
            File::create(dir.join(DRAFT_MARKER)).and_then(|mark| mark.sync_all()).and_then(|()| base::fs::sync(dir));
        started.with_context(|| format!("cannot write to {}; are you root?", dir.display()))?;
        Ok(Self { _lock: lock, dir: dir.to_owned(), created, committed: false })
    }

    /// Marks the data directory as complete, so that its contents are not removed on drop.
    pub fn commit(mut self) {
        self.committed = true;
        let _ = std::fs::remove_file(self.dir.join(DRAFT_MARKER));
        // The nonce is used up: a later join counts as a new machine.
        let _ = std::fs::remove_file(self.dir.join(JOIN_NONCE_FILE));
    }

    /// Returns the random nonce by which the masters recognize a retried join from this machine. It stays the same
    /// until a join succeeds.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn nonce(&self) -> Result<String> {
        load_or_create_nonce(&self.dir)
    }

    /// Removes the created files except the nonce, because the join may have succeeded on the master and must be
    /// retried.
    pub fn keep_nonce(mut self) {
        self.created = false;
    }
}

impl Drop for SetupGuard {
    fn drop(&mut self) {
        if self.committed {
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
        let _ = std::fs::remove_file(self.dir.join(DRAFT_MARKER));
    }
}

/// Returns the entries that hactl has created in a data directory, except those that may exist before the first start:
/// a local cluster's process log and record, the lock, the markers and the join nonce.
fn leftovers(dir: &Path) -> Result<Vec<String>> {
    let allowed = ["hactl.log", "process.json", "lock", DRAFT_MARKER, JOIN_NONCE_FILE, cleanup::FORMER_DATA_DIR_MARKER];
    let mut names = cleanup::list_entries(dir)?.owned;
    names.retain(|name| !allowed.contains(&name.as_str()));
    Ok(names)
}

/// Returns the join nonce stored in `dir`, and generates it first if there is none.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn load_or_create_nonce(dir: &Path) -> Result<String> {
    let path = dir.join(JOIN_NONCE_FILE);
    if let Ok(text) = std::fs::read_to_string(&path)
        && !text.is_empty()
    {
        return Ok(text);
    }
    let fresh = rpc::pki::encryption::FileEncryptionKey::generate().context("cannot generate a join nonce")?.to_hex();
    base::fs::replace(&path, &fresh, 0o600).with_context(|| format!("cannot write {}", path.display()))?;
    Ok(fresh)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_uncommitted_data_dir_is_removed() {
        let dir = tempfile::tempdir().expect("dir");
        let data = dir.path().join("data");
        let pending = SetupGuard::begin(&data).expect("begin");
        std::fs::create_dir(data.join("pki")).expect("pki");
        drop(pending);
        assert!(!data.exists());
    }

    #[test]
    fn only_leftovers_of_an_interrupted_command_are_removed() {
        let dir = tempfile::tempdir().expect("dir");
        let mut pending = SetupGuard::begin(dir.path()).expect("begin");
        let nonce = pending.nonce().expect("nonce");
        std::fs::create_dir(dir.path().join("pki")).expect("pki");
        std::fs::write(dir.path().join("hactl.log"), "said").expect("write");
        // Simulate a kill: the lock is released and all files remain.
        pending.committed = true;
        drop(pending);
        let again = SetupGuard::begin(dir.path()).expect("begin again");
        assert!(!dir.path().join("pki").exists() && dir.path().join("hactl.log").exists());
        assert_eq!(again.nonce().expect("nonce"), nonce, "the masters recognise it");
        again.commit();
        assert!(!dir.path().join(DRAFT_MARKER).exists());
    }

    #[test]
    fn files_kept_by_leave_survive_a_failed_or_interrupted_join() {
        let dir = tempfile::tempdir().expect("dir");
        let kept = ["volumes/pvc-1", "backups"].map(|name| dir.path().join(name));
        kept.iter().for_each(|path| std::fs::create_dir_all(path).expect("directory"));
        cleanup::empty_data_dir(dir.path(), false).expect("left");
        for is_killed in [true, false] {
            let mut pending = SetupGuard::begin(dir.path()).expect("begin");
            std::fs::create_dir(dir.path().join("pki")).expect("pki");
            pending.committed = is_killed;
        }
        assert!(kept.iter().all(|path| path.exists()) && !dir.path().join("pki").exists());
    }

    #[test]
    fn a_node_of_an_older_format_can_only_be_removed() {
        let dir = tempfile::tempdir().expect("dir");
        let stored = serde_json::json!({
            "cluster_id": "c1", "epoch": 1, "name": "n", "node": {"name": "n", "uid": "u", "masters": []},
            "settings": {"cluster-cidr": "10.8.0.0/16,fd00:1::/56", "docker-host": "unix:///d", "unknown": "1"},
        });
        std::fs::write(dir.path().join(FILE), stored.to_string()).expect("write");

        for error in [Installation::load(dir.path()).err(), SetupGuard::begin(dir.path()).err()] {
            assert!(matches!(error, Some(crate::Error::DataDir(DataDirError::OlderFormat(_)))), "{error:?}");
        }
        assert_eq!(std::fs::read_dir(dir.path()).expect("list").count(), 1);

        let installation = Installation::load_for_removal(dir.path()).expect("readable");
        let settings = installation.resolve_settings(dir.path()).expect("valid");
        assert_eq!(settings.docker_host, "unix:///d");
        assert_eq!(settings.cluster_cidr.to_string(), "10.8.0.0/16");
    }

    #[test]
    fn a_newer_format_is_not_reported_as_damage() {
        let dir = tempfile::tempdir().expect("dir");
        let stored = serde_json::json!({"format": DATA_FORMAT + 1, "unknown": true});
        std::fs::write(dir.path().join(FILE), stored.to_string()).expect("write");
        for loaded in [Installation::load(dir.path()), Installation::load_for_removal(dir.path())] {
            assert!(matches!(loaded, Err(crate::Error::DataDir(DataDirError::NewerFormat(_)))), "{loaded:?}");
        }
    }

    #[test]
    fn either_file_restores_the_other() {
        let dir = tempfile::tempdir().expect("dir");
        let stored = serde_json::json!({"format": DATA_FORMAT, "cluster_id": "c1", "epoch": 7, "name": "m"});
        serde_json::from_value::<Installation>(stored).expect("valid").save(dir.path()).expect("save");
        let intact = std::fs::read(dir.path().join(FILE)).expect("read");

        for path in [FILE, COPY].map(|name| dir.path().join(name)) {
            for damaged in [None, Some(""), Some("\0\0"), Some(r#"{"format": "#)] {
                match damaged {
                    Some(text) => std::fs::write(&path, text).expect("write"),
                    None => std::fs::remove_file(&path).expect("remove"),
                }
                assert!(Installation::reject_existing(dir.path()).is_err(), "{path:?}: {damaged:?}");
                assert_eq!(Installation::load(dir.path()).expect("one is intact").epoch, 7);
                Installation::synchronize_copy(dir.path()).expect("restored");
                assert_eq!(std::fs::read(&path).expect("read"), intact, "{path:?}: {damaged:?}");
            }
        }
    }

    #[test]
    fn a_used_or_foreign_directory_is_rejected() {
        let dir = tempfile::tempdir().expect("dir");
        std::fs::write(dir.path().join("letters.txt"), "dear").expect("write");
        let error = SetupGuard::begin(dir.path()).err().expect("refused").to_string();
        assert!(error.contains("letters.txt"), "{error}");
        std::fs::remove_file(dir.path().join("letters.txt")).expect("remove");
        let installation = Installation {
            format: DATA_FORMAT,
            cluster_id: "c1".into(),
            epoch: 1,
            name: "m".into(),
            master: None,
            node: None,
            settings: BTreeMap::new(),
        };
        installation.save(dir.path()).expect("save");
        let error = SetupGuard::begin(dir.path()).err().expect("refused").to_string();
        assert!(error.contains("belongs to cluster c1"), "{error}");
    }
}
