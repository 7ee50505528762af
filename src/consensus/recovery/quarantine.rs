//! The quarantine marker, `<data-dir>/quarantine`, of a member whose state cannot be trusted. The file holds a line
//! with the reason and one with the remedy, and prevents the member from starting.
//!
//! Corruption may show once and not the next time (a bad sector that becomes readable, a diverged state), so the marker
//! makes the rejection permanent. It is moved aside with the databases when the member is replaced or recovered.

use std::path::{Path, PathBuf};

use problem::{Code, Problem};

use crate::storage::StorageBackend;
use crate::{Error, RaftMember};

const EFFECT: &str = "Its data cannot be trusted, so it takes no part any more";

/// Returns the path of the marker.
pub fn file(data_dir: &Path) -> PathBuf {
    data_dir.join("quarantine")
}

/// Returns the marker's text without the advice, or `None` if this member is not quarantined.
pub fn reason(storage: &dyn StorageBackend, data_dir: &Path) -> Result<Option<String>, Error> {
    let text = storage.read(&file(data_dir))?.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    Ok(text.map(|text| format!("it is quarantined: {}", text.lines().next().unwrap_or_default())))
}

/// Returns `Error::Corrupt` with the recorded reason if this member is quarantined.
pub fn check(storage: &dyn StorageBackend, data_dir: &Path) -> Result<(), Error> {
    let Some(text) = storage.read(&file(data_dir))? else { return Ok(()) };
    let text = String::from_utf8_lossy(&text).trim().replace('\n', ". ");
    Err(Error::Corrupt(format!("this member is quarantined: {text}")))
}

/// Writes the quarantine marker and returns the reason followed by the remedy.
pub fn mark(storage: &dyn StorageBackend, data_dir: &Path, member: &RaftMember, reason: &str) -> String {
    let text = format!("{reason}\n{EFFECT}. {}", remedy(data_dir, member));
    let reason = text.replace('\n', ". ");
    tracing::error!("this member is quarantined: {reason}");
    if check(storage, data_dir).is_ok()
        && let Err(error) = storage.replace(&file(data_dir), format!("{text}\n").as_bytes())
    {
        tracing::error!("cannot mark {} as quarantined: {error}", data_dir.display());
    }
    reason
}

/// Returns the problem of a running member that was quarantined for `reason`.
pub fn problem(data_dir: &Path, member: &RaftMember, reason: &str) -> Problem {
    Problem::new(Code::MasterQuarantined, format!("is quarantined: {reason}. {EFFECT}"), remedy(data_dir, member))
}

/// Returns the instructions for replacing or recovering a quarantined member.
fn remedy(data_dir: &Path, member: &RaftMember) -> String {
    let name = &member.name;
    let dir = data_dir.display();
    format!(
        "Check the disk first. If the other masters have a leader, let a new member take its place: `hactl cluster \
         replace {name} --data-dir {dir}` on this machine, or `hactl cluster replace {name} --from <host:port of a \
         healthy master> --token <from hactl cluster token create --master>` on another one. If it is the only master \
         or the last copy, salvage it: `hactl cluster recover --from-this-member --data-dir {dir}`"
    )
}
