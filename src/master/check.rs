//! The checks that raise problems in a master's health registry, which `hactl cluster status` shows.

/// The owner of a problem in the registry. Except for a task's, a message follows the master's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Check {
    /// A task has failed.
    Task,
    /// The disk hangs, is full or has failed. The master neither serves nor leads.
    Disk,
    /// A loop or a thread is wedged. The master neither serves nor leads.
    Loop,
    /// The state hash differs from another master's, and no majority decides. Only a restart clears it.
    StateHash,
    /// Automatic snapshots cannot be saved or pruned.
    Snapshots,
    /// The next automatic snapshot is overdue.
    SnapshotAge,
    /// A file of the manifests folder cannot be applied.
    Manifests,
    /// The audit log cannot be written.
    AuditLog,
    /// The file `console-oidc-client-secret-file` is not what the cluster uses.
    ClientSecret,
    /// The logins in the file `registries` cannot be stored.
    Registries,
    /// The clock disagrees with the majority of the masters. The master serves, but does not lead.
    Clock,
    /// This master avoids an object that the others process. It is not ready, and does not lead.
    Quarantine,
    /// The machine ignores one of its own settings, or a default of the cluster.
    OwnSettings,
    /// This master cannot hold the virtual IP.
    VirtualIp,
}

impl base::health::Kind for Check {
    const TASK: Self = Self::Task;
}
