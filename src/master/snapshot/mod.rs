//! Snapshot files: a backup of the whole cluster in one file, which only the recovery key or a master can decrypt. They
//! are unrelated to Raft snapshots (`consensus`), with which members bring each other up to date.
//!
//! - [`mod@format`]: the container format and its checksums, readable without a key.
//! - [`content`]: the encrypted content, written from a state and read back into one.
//! - [`key`]: the recovery key, the authentication key that is derived from it, and the masters' own key.
//! - [`target`]: the destinations to which `operations::backup` saves snapshots.
//! - [`location`]: one saved snapshot, which is read from a file or a bucket.

pub mod content;
pub mod format;
pub mod key;
pub mod location;
pub(crate) mod login;
pub(crate) mod s3;
pub(crate) mod source;
pub mod target;

pub use content::{DecryptedSnapshot, SnapshotManifest, check, open, open_on_master, read_header};
pub use format::{SnapshotChunkTotals, SnapshotFileHeader};
pub use key::{MasterKey, SnapshotRecoveryKey};
pub use location::SnapshotLocation;
pub use target::{AutoSnapshotConfig, SnapshotDestination};

/// The folder of automatic snapshots in the data directory, unless `snapshot-dir` is set.
pub const DEFAULT_DIR: &str = "auto-snapshots";
/// For this many days after a restore or a recovery, the automatic snapshots from before it are not deleted.
pub const EARLIER_EPOCH_RETENTION_DAYS: u64 = 7;

/// Formats a Unix time in seconds for display, such as `2026-11-21 05:15:00 UTC`.
pub fn display_time(seconds: i64) -> String {
    formatted(seconds, "%Y-%m-%d %H:%M:%S UTC")
}

/// Formats a Unix time in seconds for a snapshot file name, such as `20261121T051500Z`.
pub fn compact_time(seconds: i64) -> String {
    formatted(seconds, "%Y%m%dT%H%M%SZ")
}

fn formatted(seconds: i64, form: &str) -> String {
    jiff::Timestamp::from_second(seconds).unwrap_or_default().strftime(form).to_string()
}
