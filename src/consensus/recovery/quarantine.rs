//! The quarantine marker, `<data-dir>/quarantine`, of a member whose data cannot be trusted. The file holds the reason
//! and the remedy, and prevents the member from starting.
//!
//! Corruption may show once and not the next time (a bad sector that becomes readable, a diverged state), so the marker
//! makes the rejection permanent. It is deleted with the databases when the member is replaced.

use std::path::{Path, PathBuf};

use problem::{Code, Problem};

use crate::storage::StorageBackend;
use crate::{Error, RaftMember};

const EFFECT: &str = "What it acknowledged may be lost, so it takes no part any more";

fn file(data_dir: &Path) -> PathBuf {
    data_dir.join("quarantine")
}

/// Returns `Error::Corrupt` with the recorded reason if this member is quarantined.
pub fn check(storage: &dyn StorageBackend, data_dir: &Path) -> Result<(), Error> {
    match storage.read(&file(data_dir))? {
        None => Ok(()),
        Some(reason) => {
            Err(Error::Corrupt(format!("this member is quarantined: {}", String::from_utf8_lossy(&reason).trim())))
        }
    }
}

/// Writes the quarantine marker and returns the reason followed by the remedy.
pub fn mark(storage: &dyn StorageBackend, data_dir: &Path, member: &RaftMember, reason: &str) -> String {
    let reason = format!("{reason}. {EFFECT}. {}", remedy(data_dir, member));
    tracing::error!("this member is quarantined: {reason}");
    if check(storage, data_dir).is_ok()
        && let Err(error) = storage.replace(&file(data_dir), format!("{reason}\n").as_bytes())
    {
        tracing::error!("cannot mark {} as quarantined: {error}", data_dir.display());
    }
    reason
}

/// Returns the problem of a running member that was quarantined for `reason`.
pub fn problem(data_dir: &Path, member: &RaftMember, reason: &str) -> Problem {
    Problem::new(Code::MasterQuarantined, format!("is quarantined: {reason}. {EFFECT}"), remedy(data_dir, member))
}

/// Returns the instructions for replacing a quarantined member.
fn remedy(data_dir: &Path, member: &RaftMember) -> String {
    let name = &member.name;
    let dir = data_dir.display();
    format!(
        "Check the disk first. Then let a new member take its place: `hactl cluster replace {name} --data-dir {dir}` \
         on this machine, or `hactl cluster replace {name} --from <host:port of a healthy master> --token <from hactl \
         cluster token create --master>` on another one. Where it was the only master: `hactl cluster snapshot \
         restore` into an empty data dir"
    )
}
