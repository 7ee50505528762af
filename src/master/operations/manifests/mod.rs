//! Applies the manifests in a folder of this master, and keeps their objects in sync.
//!
//! ```text
//!   folder: scan, read ─▶ parse ─▶ claims: is this the newest version? ─▶ apply: dry run, claim, write
//! ```
//!
//! Every master applies its own folder, whether it leads or not, so files are never copied between machines. The
//! masters coordinate only through [`claims`].
//!
//! **Invariant:** nothing here deletes an object, and a file that fails affects no other file.

mod api;
mod apply;
mod claims;
mod error;
mod folder;
mod parse;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use base::health::Registry;
use base::{backoff, task};
use control::registry::KindRegistry;
use futures::future::BoxFuture;
use jiff::Timestamp;
use problem::{Code, Problem};
use replica::Replica;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::api::LoopbackClient;
use self::apply::{ManifestApplier, SyncedManifest};
use self::error::ManifestError;
use self::folder::FileStamp;
use crate::check::Check;
use crate::config::ManifestFolderConfig;

/// Interval after which the objects of an unchanged file are checked for drift, in scans.
const SCANS_PER_REPAIR: u32 = 10;
/// Maximum delay before a failed file is retried, in scans.
const MAX_RETRY_SCANS: u32 = 30;
/// Maximum number of times that the failed files are tried in one scan, while other files create what they may need.
const MAX_ROUNDS: usize = 4;
/// Maximum number of failing files that `hactl cluster status` lists for one master.
const MAX_LISTED_PROBLEMS: usize = 10;
/// Maximum length of an error message, in characters.
const MAX_MESSAGE_CHARS: usize = 900;

/// Publishes the files that cannot be applied. Each message follows the master's name.
fn publish_problems(health: &Registry<Check>, mut problems: Vec<Problem>) {
    metrics::gauge!("hactl_manifest_files_failing").set(problems.len() as f64);
    let unlisted = problems.len().saturating_sub(MAX_LISTED_PROBLEMS);
    if unlisted > 0 {
        problems.truncate(MAX_LISTED_PROBLEMS);
        let message = format!("cannot apply {unlisted} more manifests");
        let remedy = "Find them with `journalctl -u hactl` on its machine";
        problems.push(Problem::new(Code::ManifestNotApplied, message, remedy));
    }

    // The slot of a problem is its line in the list, which keeps their order.
    for line in 0..=MAX_LISTED_PROBLEMS {
        let health = health.about(&format!("{line:02}"));
        match problems.get(line) {
            Some(problem) => health.raise(Check::Manifests, problem.clone()),
            None => health.clear(Check::Manifests),
        }
    }
}

/// Applies this master's manifests folder.
#[derive(Clone)]
pub struct Syncer {
    pub config: ManifestFolderConfig,
    /// The name of this master.
    pub master: String,
    pub replica: Replica,
    pub kinds: Arc<KindRegistry>,
    /// The master's API, through which objects are written.
    pub api: axum::Router,
    pub health: Registry<Check>,
    /// Cancelled when this master is quarantined, after which it applies nothing.
    pub serving: CancellationToken,
}

impl Syncer {
    /// Keeps the folder applied until the future is dropped.
    pub async fn run(self) {
        let Self { config, master, replica, kinds, api, health, serving } = self;
        let applier = ManifestApplier { master, replica, kinds, api: LoopbackClient(api) };
        let folder = ManifestFolder { applier, config, health, files: BTreeMap::new(), ignored: BTreeSet::new() };

        serving.run_until_cancelled(keep_applied(folder)).await;
        std::future::pending().await
    }
}

fn keep_applied(mut folder: ManifestFolder) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        tracing::info!(dir = ?folder.config.dir, "watching the manifests folder");
        publish_problems(&folder.health, Vec::new());
        loop {
            folder.scan().await;
            // Without a leader the local state may be stale, and every file would fail.
            let is_serving = folder.applier.replica.leadership().borrow().serving;
            if is_serving {
                folder.sync_due_files().await;
                folder.report().await;
            }
            tokio::time::sleep(folder.config.scan_interval).await;
        }
    })
}

/// An entry of the folder, and the outcome of applying it.
#[derive(Default)]
struct TrackedFile {
    /// The stamp of the last scan; `None` if the scan rejected the entry.
    stamp: Option<FileStamp>,
    /// The stamp with which the file was last read.
    read_stamp: Option<FileStamp>,
    /// The contents; `None` while the file is changing or cannot be parsed.
    manifest: Option<SyncedManifest>,
    /// The time of the next sync; `None` means now.
    due: Option<Instant>,
    /// The number of consecutive failed syncs.
    failures: u32,
    error: Option<String>,
    /// The error that was last logged.
    logged_error: Option<String>,
    /// The time from which the Event for `error` is to be recorded; `None` once it is.
    event_due: Option<Instant>,
}

impl TrackedFile {
    fn fail(&mut self, error: &ManifestError) {
        let text = error.to_string();
        let printable = text.chars().map(|letter| if letter.is_control() { ' ' } else { letter });
        self.error = Some(printable.take(MAX_MESSAGE_CHARS).collect());
    }
}

/// The state of the loop that applies the folder.
struct ManifestFolder {
    applier: ManifestApplier,
    health: Registry<Check>,
    config: ManifestFolderConfig,
    /// The entries by their paths relative to the folder. The empty path is the folder itself.
    files: BTreeMap<PathBuf, TrackedFile>,
    /// The entries that are not manifests, and have been logged as such.
    ignored: BTreeSet<PathBuf>,
}

impl ManifestFolder {
    /// Lists the folder, and reads the files that have changed and then stayed unchanged for one scan.
    async fn scan(&mut self) {
        let dir = self.config.dir.clone();
        let listing = match task::catch_panic("manifests", "scan", task::blocking(move || folder::scan(&dir))).await {
            Ok(listing) => listing,
            Err(error) => return tracing::error!(%error, "failed to scan the manifests folder"),
        };
        for name in listing.ignored.difference(&self.ignored) {
            let file = self.config.dir.join(name);
            tracing::warn!(?file, "ignoring a file in the manifests folder: hidden, or not .yaml, .yml or .json");
        }
        self.ignored = listing.ignored;
        self.files.retain(|name, _| listing.entries.contains_key(name));
        for (name, entry) in listing.entries {
            let path = self.config.dir.join(&name);
            let file = self.files.entry(name.clone()).or_default();
            let previous = std::mem::replace(&mut file.stamp, entry.as_ref().ok().copied());
            match entry {
                Err(error) => {
                    (file.manifest, file.read_stamp) = (None, None);
                    file.fail(&error);
                }
                Ok(stamp) if previous != Some(stamp) => (file.manifest, file.read_stamp) = (None, None),
                Ok(stamp) if file.read_stamp == Some(stamp) => {}
                Ok(stamp) => {
                    let load = move || parse::parse(&name, &folder::read(&path, stamp)?, stamp.modified_ms());
                    match task::catch_panic("manifests", "parse", task::blocking(load))
                        .await
                        .unwrap_or(Err(ManifestError::Panicked))
                    {
                        Ok(manifest) => {
                            file.manifest = Some(SyncedManifest::new(manifest));
                            (file.read_stamp, file.due, file.failures) = (Some(stamp), None, 0);
                        }
                        Err(ManifestError::StillChanging) => {}
                        // The cause may go away without a change of the file.
                        Err(error @ (ManifestError::Unreadable(_) | ManifestError::Path(_))) => file.fail(&error),
                        Err(error) => {
                            file.read_stamp = Some(stamp);
                            file.fail(&error);
                        }
                    }
                }
            }
        }
    }

    /// Syncs the files that are due, in the order of their names. After a write, the files that have failed are tried
    /// again at once, because they may have been waiting for that object.
    async fn sync_due_files(&mut self) {
        for round in 0..MAX_ROUNDS {
            let mut has_written = false;
            for (name, file) in &mut self.files {
                let is_due =
                    if round == 0 { file.due.is_none_or(|due| due <= Instant::now()) } else { file.failures > 0 };
                let Some(manifest) = file.manifest.as_mut().filter(|_| is_due) else { continue };
                let sync = task::catch_panic("manifests", "sync", self.applier.sync(manifest));
                let outcome = sync.await.unwrap_or(Err(ManifestError::Panicked));
                let objects = manifest.take_write_count();
                if objects > 0 {
                    tracing::info!(file = ?self.config.dir.join(name), objects, "applied objects of a manifest");
                    has_written = true;
                }
                let interval = self.config.scan_interval;
                let delay = match outcome {
                    Ok(()) => {
                        (file.error, file.failures) = (None, 0);
                        interval * SCANS_PER_REPAIR
                    }
                    Err(error) => {
                        file.fail(&error);
                        file.failures = file.failures.saturating_add(1);
                        backoff::delay_after(file.failures, interval, interval * MAX_RETRY_SCANS)
                    }
                };
                file.due = Some(Instant::now() + delay);
            }
            if !has_written {
                return;
            }
        }
    }

    /// Publishes the failing files. Each new error is also logged and recorded as an Event.
    async fn report(&mut self) {
        let mut problems = Vec::new();
        for (name, file) in &mut self.files {
            let path = self.config.dir.join(name);
            let is_new = file.error != file.logged_error;
            file.logged_error.clone_from(&file.error);
            let Some(error) = &file.error else { continue };
            let failure = format!("cannot apply {}: {error}", path.display());
            if is_new {
                tracing::error!(file = ?path, %error, "failed to apply a manifest");
                file.event_due = Some(Instant::now());
            }
            if file.event_due.take_if(|due| *due <= Instant::now()).is_some() {
                let message = format!("master {} {failure}", self.applier.master);
                let recorded = self.applier.api.record_event(&name.to_string_lossy(), &message, Timestamp::now()).await;
                if let Err(error) = recorded {
                    tracing::debug!(%error, "failed to record the Event of a manifest");
                    file.event_due = Some(Instant::now() + self.config.scan_interval * SCANS_PER_REPAIR);
                }
            }
            let remedy = format!("Correct or remove {} on {}", path.display(), self.applier.master);
            problems.push(Problem::new(Code::ManifestNotApplied, failure, remedy));
        }
        publish_problems(&self.health, problems);
    }
}
