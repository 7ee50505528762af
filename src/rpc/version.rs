//! The version of the wire protocol between hactl's components. Every peer call and node session states it, so that an
//! incompatible side is rejected with upgrade advice instead of being misread.
//!
//! Adding a field or a call needs no new version, because older builds ignore or reject it. Raise [`WIRE`] when the
//! other side must know whether it may send something, and [`OLDEST`] when older builds are no longer supported.
//!
//! **Invariant:** two consecutive releases are compatible.

/// The wire protocol version of this build.
pub const WIRE: u32 = 3;
/// The oldest wire protocol version that this build supports.
pub const OLDEST: u32 = 3;

/// An incompatibility between the wire protocols of this build and of `peer`. The variant says which to upgrade.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VersionMismatch {
    /// This build must be upgraded.
    #[error(
        "{peer} speaks version {speaks} of the messages and understands none before {needs}; this hactl knows {WIRE}: \
         install the newer hactl here"
    )]
    LocalTooOld {
        /// A description of the other side, such as `member 3`.
        peer: String,
        /// The other side's wire protocol version.
        speaks: u32,
        /// The oldest version that the other side supports.
        needs: u32,
    },
    /// The other side must be upgraded.
    #[error(
        "{peer} speaks version {speaks} of the messages; this hactl understands none before {OLDEST}: install the \
         newer hactl there"
    )]
    PeerTooOld {
        /// A description of the other side, such as `member 3`.
        peer: String,
        /// The other side's wire protocol version.
        speaks: u32,
    },
}

impl From<VersionMismatch> for tonic::Status {
    fn from(mismatch: VersionMismatch) -> Self {
        Self::failed_precondition(mismatch.to_string())
    }
}

/// Checks that this build is compatible with another one. `speaks` is the other side's version, and `needs` the oldest
/// that it supports. Both are 0 for a build that states no version.
///
/// # Errors
/// Fails if either side must be upgraded.
pub fn check(peer: &str, speaks: u32, needs: u32) -> Result<(), VersionMismatch> {
    if needs > WIRE {
        return Err(VersionMismatch::LocalTooOld { peer: peer.to_owned(), speaks, needs });
    }
    if speaks < OLDEST {
        return Err(VersionMismatch::PeerTooOld { peer: peer.to_owned(), speaks });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_incompatible_version_is_rejected_with_upgrade_advice() {
        for speaks in [0, OLDEST - 1] {
            let refused = check("a", speaks, speaks).expect_err("too old").to_string();
            assert!(refused.contains("install the newer hactl there"), "{refused}");
        }
        assert_eq!(check("a", OLDEST, OLDEST - 1), Ok(()), "the oldest supported build");
        assert_eq!(check("a", WIRE, OLDEST), Ok(()));
        assert_eq!(check("a", WIRE + 5, WIRE), Ok(()), "newer, but it understands us");
        let refused = check("member 3", WIRE + 5, WIRE + 1).expect_err("too new").to_string();
        assert!(refused.contains("member 3") && refused.contains("install the newer hactl here"), "{refused}");
    }
}
