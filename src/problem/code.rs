//! The codes of all problems. Each has a section in `docs/troubleshooting.md`.
//!
//! **Invariant:** a code is never renamed, because alerts and scripts select it.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::Severity;

macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident: $severity:ident,)*) => {
        /// The stable name of one cause. Causes with the same remedy share a code.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Code {
            $($(#[$doc])* $name,)*
        }

        impl Code {
            /// All codes.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// Returns the name of the variant, as in JSON, metric labels and the reasons of Node conditions.
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$name => stringify!($name),)*
                }
            }

            /// Returns the usual severity. A detector that knows the harm may choose another.
            pub fn severity(self) -> Severity {
                match self {
                    $(Self::$name => Severity::$severity,)*
                }
            }
        }
    };
}

codes! {
    // Applications and routes.
    /// A pod is on a node that is not Ready.
    NodeFailure: Outage,

    // The cluster.
    /// Too few masters respond to elect a leader.
    QuorumLost: Outage,
    /// A majority of the masters responds, but none leads.
    NoLeader: Outage,
    /// A test write was not committed.
    WritesFailing: Outage,
    /// A master does not respond.
    MasterUnreachable: Degraded,
    /// A node has stopped sending heartbeats.
    NodeUnreachable: Degraded,
    /// A node reports that it is not Ready, and no other problem explains it.
    NodeNotReady: Degraded,
    /// A newer build or another program has reported a problem that this build does not know.
    Unknown: Warning,

    // Any machine.
    /// Writes to a disk are slow.
    DiskSlow: Warning,
    /// A write to a disk hangs.
    DiskStalled: Degraded,
    /// A disk rejects writes.
    DiskFailed: Degraded,
    /// A disk has no space left.
    DiskFull: Degraded,
    /// A loop or a thread of hactl does not advance.
    LoopStalled: Degraded,
    /// A background task has failed.
    TaskFailed: Warning,
    /// A clock differs from those of the masters.
    ClockSkew: Warning,
    /// A machine has no address at which the others can reach it.
    AddressUnusable: Degraded,
    /// The certificate of a machine was not renewed in time, or has expired.
    CertificateNotRenewed: Warning,
    /// An object is not processed, because it has crashed hactl.
    ObjectQuarantined: Warning,

    // Masters.
    /// A master's data dir is older than what it has acknowledged.
    MasterRolledBack: Degraded,

    // Nodes.
    /// The container runtime hangs.
    RuntimeStalled: Degraded,
}

impl Code {
    /// Returns the code called `name`, or [`Self::Unknown`].
    pub fn from_name(name: &str) -> Self {
        Self::ALL.iter().copied().find(|code| code.as_str() == name).unwrap_or(Self::Unknown)
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl Serialize for Code {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for Code {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer).map(|name| Self::from_name(&name))
    }
}
