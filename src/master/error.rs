//! Errors of creating, joining and starting a master. Each message names the cause and the remedy.

use std::path::PathBuf;

/// An error from creating, joining or running a master.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A certificate or key could not be read, written or issued.
    #[error("{0}")]
    Pki(#[from] rpc::pki::PkiError),
    /// The CAs or the keys for Secrets are missing or damaged. The database is not affected.
    #[error(
        "{cause}. This master cannot start without its keys. If the other masters serve, run `hactl cluster replace \
         --data-dir {dir}`. Otherwise take only the keys from the newest snapshot, which keeps the database and needs \
         the recovery key: `hactl cluster snapshot restore {} --keys-only --recovery-key-file recovery.key \
         --data-dir {dir}`",
        .snapshot.display(),
        dir = .data_dir.display()
    )]
    Keys {
        /// Which file cannot be used, and why.
        cause: Box<rpc::pki::PkiError>,
        /// The master's data directory.
        data_dir: PathBuf,
        /// The newest automatic snapshot in the data directory, or a placeholder.
        snapshot: PathBuf,
    },
    /// The machine could not reach or verify the cluster that it tries to join.
    #[error(transparent)]
    Join(#[from] rpc::join::JoinConnectError),
    /// The remote master rejected the request; the message gives its reason.
    #[error("{0}")]
    Rejected(String),
    /// No response arrived, so the request may or may not have taken effect.
    #[error("the response was lost ({0}); run the same command again: the masters then recognise this machine")]
    ResponseLost(String),
    /// The configuration, the input or the data directory is invalid; the message gives details.
    #[error("{0}")]
    Invalid(String),
    /// This member must never participate in Raft again: it was removed, its epoch was superseded, or its files are
    /// lost, corrupt or outdated.
    #[error("{0}")]
    Fenced(String),
    #[error(
        "cannot listen on {address} for the {what} port: {source}; stop the process that uses it, or change `{setting}`"
    )]
    /// The master could not listen on its API or peer port.
    Port {
        /// The name of the port in messages.
        what: &'static str,
        /// The setting that chooses the address.
        setting: &'static str,
        /// The address (`host:port`) that could not be bound.
        address: String,
        /// The I/O error.
        source: std::io::Error,
    },
    /// A file could not be read or written.
    #[error("{path}: {source}")]
    File {
        /// The path of the file.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// Raft or its storage failed.
    #[error(transparent)]
    Consensus(#[from] consensus::Error),
    /// An essential task ended.
    #[error("{0}; see the log")]
    Task(base::task::Failure),
}

impl Error {
    /// Returns whether only a command of the operator can make this machine a master again. A restart does not help,
    /// and the machine's other roles are not affected.
    pub fn needs_repair(&self) -> bool {
        matches!(self, Self::Keys { .. } | Self::Fenced(_) | Self::Consensus(consensus::Error::Corrupt(_)))
    }
}
