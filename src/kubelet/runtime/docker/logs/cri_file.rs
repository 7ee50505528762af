//! Copies the log of one container into a file in the CRI format, at the paths where a kubelet keeps it.
//!
//! **Invariant:** each record is appended once, wherever the process is killed. A checkpoint pairs a position in
//! Docker's log with a length of the file. The encoding is deterministic, so the bytes beyond that length are the start
//! of what follows that position, and are not written again.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use jiff::{SignedDuration, Timestamp};

use super::local_driver::{self, LogEntry, LogPosition, if_exists};
use crate::runtime::{PodLogDirectories, label};

/// Bytes of Docker's log that are copied at once.
const BATCH_BYTES: u64 = 1 << 20;
/// Size from which a file is rotated (the kubelet's default `containerLogMaxSize`).
pub const ROTATION_BYTES: u64 = 10 << 20;
/// Minimum time between two rotations, in which collectors find the new file (`containerLogMonitorInterval`).
const ROTATION_INTERVAL: SignedDuration = SignedDuration::from_secs(10);
/// Size from which a file is rotated without waiting for [`ROTATION_INTERVAL`].
pub const MAX_FILE_BYTES: u64 = 24 << 20;
/// Maximum length of a file name on Linux.
const MAX_NAME_BYTES: usize = 255;
/// A checkpoint is padded to this size, so that one write replaces all of it.
const CHECKPOINT_BYTES: usize = 4096;

/// The paths of a container's log for collectors.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct CriLogPaths {
    /// `<pods>/<namespace>_<pod>_<uid>/<container>/<restart count>.log`
    pub file: PathBuf,
    /// `<containers>/<pod>_<namespace>_<container>-<id>.log`, a symbolic link to the file.
    pub link: PathBuf,
}

impl CriLogPaths {
    /// Derives the paths from a container's labels. Returns `None` for a container that is not in a pod's spec, such as
    /// a sandbox, and for labels that are no Kubernetes names.
    pub fn new<'a>(
        directories: &PodLogDirectories,
        id: &str,
        label: impl Fn(&str) -> Option<&'a String>,
    ) -> Option<Self> {
        let is_name = |name: &&String| {
            name.starts_with(|first: char| first.is_ascii_alphanumeric())
                && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
        };
        let names = [label::POD_NAMESPACE, label::POD_NAME, label::POD_UID, label::CONTAINER];
        let [namespace, pod, uid, container] = names.map(|name| label(name).filter(is_name));
        let namespace = namespace?;
        let pod = pod?;
        let uid = uid?;
        let container = container?;
        let attempt: u64 = label(label::ATTEMPT).map_or(Some(0), |attempt| attempt.parse().ok())?;
        // A long pod name is shortened, so that the rest of a file name keeps it unique.
        let with_pod = |before: &str, after: &str| {
            let room = MAX_NAME_BYTES.saturating_sub(before.len() + after.len());
            format!("{before}{pod:.room$}{after}")
        };
        let directory = directories.pods.join(with_pod(&format!("{namespace}_"), &format!("_{uid}")));
        Some(Self {
            file: directory.join(container).join(format!("{attempt}.log")),
            link: directories.containers.join(with_pod("", &format!("_{namespace}_{container}-{id}.log"))),
        })
    }

    /// Removes the rotated files, which are named `<restart count>.log.<time>`.
    fn remove_rotated(&self) -> io::Result<()> {
        let Some((directory, name)) = self.file.parent().zip(self.file.file_name()) else { return Ok(()) };
        let prefix = format!("{}.", name.display());
        for entry in if_exists(fs::read_dir(directory))?.into_iter().flatten() {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(&prefix) {
                if_exists(fs::remove_file(entry.path()))?;
            }
        }
        Ok(())
    }
}

/// The progress of one copy. It also records which files belong to this node, since nodes may share a machine.
#[derive(serde::Serialize, serde::Deserialize)]
struct LogCopyCheckpoint {
    paths: CriLogPaths,
    position: Option<LogPosition>,
    /// The length of the file after the records before `position`.
    length: u64,
    /// Time of the last rotation, in seconds since the Unix epoch.
    rotated_at: i64,
}

impl LogCopyCheckpoint {
    /// Returns `None` if there is none, or if a power failure has damaged it.
    fn load(path: &Path) -> io::Result<Option<Self>> {
        Ok(if_exists(fs::read(path))?.and_then(|bytes| serde_json::from_slice(&bytes).ok()))
    }

    fn save(&self, path: &Path) -> io::Result<()> {
        let mut bytes = serde_json::to_vec(self)?;
        bytes.resize(bytes.len().max(CHECKPOINT_BYTES), b' ');
        OpenOptions::new().write(true).create(true).truncate(false).open(path)?.write_all_at(&bytes, 0)
    }
}

/// Appends the next records of the log in `source` to the file, and rotates it if it is full. Returns whether there
/// were any. Creates the file and its link if they are missing. Blocks.
///
/// # Errors
/// Fails if a file cannot be read or written. The next call continues where this one failed.
pub fn copy_batch(source: &Path, paths: &CriLogPaths, checkpoint_path: &Path, now: Timestamp) -> io::Result<bool> {
    let mut length = if_exists(paths.file.metadata())?.map_or(0, |metadata| metadata.len());
    let mut checkpoint = match LogCopyCheckpoint::load(checkpoint_path)? {
        Some(saved) if saved.paths == *paths && saved.length <= length => saved,
        // The file is new, rotated or truncated, or the directories have changed.
        saved => {
            if saved.as_ref().is_some_and(|saved| saved.paths != *paths) {
                remove(checkpoint_path, |_| false)?;
            }
            let position = saved.and_then(|saved| saved.position);
            let checkpoint = LogCopyCheckpoint { paths: paths.clone(), position, length, rotated_at: now.as_second() };
            checkpoint.save(checkpoint_path)?;
            checkpoint
        }
    };
    let mut file = open(paths)?;
    let batch = local_driver::read(source, checkpoint.position, BATCH_BYTES)?;
    if batch.entries.is_empty() {
        return Ok(false);
    }
    if batch.follows_gap {
        tracing::debug!(file = %paths.file.display(), "Docker rotated a container's log before all of it was copied");
        metrics::counter!("hactl_kubelet_log_gaps_total").increment(1);
        length += end_line(&mut file, length)?;
        (checkpoint.position, checkpoint.length) = (None, length);
        checkpoint.save(checkpoint_path)?;
    }
    let mut lines = Vec::new();
    batch.entries.iter().for_each(|entry| encode(entry, &mut lines));
    let written = usize::try_from(length - checkpoint.length).unwrap_or(usize::MAX);
    file.write_all(lines.get(written..).unwrap_or_default())?;
    checkpoint.position = batch.next;
    checkpoint.length += lines.len() as u64;
    checkpoint.save(checkpoint_path)?;

    let age = SignedDuration::from_secs(now.as_second().saturating_sub(checkpoint.rotated_at)).abs();
    if checkpoint.length >= if age >= ROTATION_INTERVAL { ROTATION_BYTES } else { MAX_FILE_BYTES } {
        paths.remove_rotated()?;
        let mut rotated = paths.file.clone().into_os_string();
        rotated.push(now.strftime(".%Y%m%d-%H%M%S").to_string());
        #[expect(clippy::disallowed_methods, reason = "the file is a copy of a log, and is never synced")]
        fs::rename(&paths.file, rotated)?;
        open(paths)?;
    }
    Ok(true)
}

/// Removes the files that a checkpoint names, the directories that become empty, and the checkpoint. A file for
/// which `is_shared` is true stays: a static pod that is created again has the same path. Blocks.
///
/// # Errors
/// Fails if one of them cannot be removed.
pub fn remove(checkpoint_path: &Path, is_shared: impl Fn(&Path) -> bool) -> io::Result<()> {
    if let Some(LogCopyCheckpoint { paths, .. }) = LogCopyCheckpoint::load(checkpoint_path)? {
        if_exists(fs::remove_file(&paths.link))?;
        if is_shared(&paths.file) {
            return fs::remove_file(checkpoint_path);
        }
        if_exists(fs::remove_file(&paths.file))?;
        paths.remove_rotated()?;
        for directory in paths.file.ancestors().skip(1).take(2) {
            match if_exists(fs::remove_dir(directory)) {
                Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => break,
                removed => removed?,
            };
        }
    }
    if_exists(fs::remove_file(checkpoint_path)).map(drop)
}

fn open(paths: &CriLogPaths) -> io::Result<File> {
    if !paths.link.exists() {
        [&paths.file, &paths.link].into_iter().filter_map(|path| path.parent()).try_for_each(fs::create_dir_all)?;
        if !paths.link.is_symlink() {
            std::os::unix::fs::symlink(&paths.file, &paths.link)?;
        }
    }
    OpenOptions::new().read(true).append(true).create(true).mode(0o640).open(&paths.file)
}

/// Ends a line that an interrupted write left unfinished, and returns the number of bytes that this took.
fn end_line(file: &mut File, length: u64) -> io::Result<u64> {
    let mut last = *b"\n";
    if let Some(offset) = length.checked_sub(1) {
        file.read_exact_at(&mut last, offset)?;
    }
    if last == *b"\n" { Ok(0) } else { file.write_all(b"\n").map(|()| 1) }
}

/// Appends `<time> <stream> <F or P> <bytes>` and a newline. `P` marks a part of a line that continues.
fn encode(entry: &LogEntry, lines: &mut Vec<u8>) {
    let stream: &[u8] = if entry.is_stderr() { b" stderr" } else { b" stdout" };
    let (tag, bytes): (&[u8], &[u8]) = match entry.ends_line() {
        // A terminal ends its lines with "\r\n". containerd drops both.
        true => (b" F ", entry.line.strip_suffix(b"\r").unwrap_or(&entry.line)),
        false => (b" P ", &entry.line),
    };
    for part in [entry.timestamp().as_bytes(), stream, tag, bytes, b"\n"] {
        lines.extend_from_slice(part);
    }
}
