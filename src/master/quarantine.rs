//! Shares this master's crash log with the other masters, and describes the quarantined objects in the status.
//!
//! The log travels in both directions of every member status call, which a master makes when it starts and then
//! periodically. It is not replicated through Raft, because masters that crash may have no quorum. Each master shares
//! only its own file, so removing the files ends a quarantine at the next restart.

use std::io;
use std::path::Path;

use control::object::{quarantine::list, query};
use objects::quarantine;
use state::{Key, State};

/// Maximum number of quarantined objects that the status names. The rest are counted.
const MAX_NAMED_OBJECTS: usize = 20;

/// Reads the latest lines of the crash log in a data directory. The result is empty if there is no log. Blocks.
///
/// # Errors
/// Fails if the log exists but cannot be read.
pub fn read_crash_log(data_dir: &Path) -> io::Result<String> {
    match std::fs::read(data_dir.join(quarantine::CRASH_LOG)) {
        Ok(bytes) => Ok(quarantine::tail(&String::from_utf8_lossy(&bytes)).to_owned()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        Err(error) => Err(error),
    }
}

/// Returns the crash log to send to another master. The disk is read only if something is quarantined.
pub(crate) async fn crash_log_for_peer(data_dir: &Path) -> String {
    if !quarantine::is_active() {
        return String::new();
    }

    let data_dir = data_dir.to_owned();
    let read = tokio::task::spawn_blocking(move || read_crash_log(&data_dir)).await;
    read.map_err(io::Error::other).flatten().unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to read the crash log");
        String::new()
    })
}

/// Describes the quarantined objects that exist in `state`, one message each.
pub(crate) fn problems(state: &State) -> Vec<String> {
    let keys = list(state);
    let mut problems = Vec::from_iter(keys.iter().take(MAX_NAMED_OBJECTS).map(|key| describe(state, key)));
    if keys.len() > MAX_NAMED_OBJECTS {
        problems.push(format!("{} more objects are quarantined", keys.len() - MAX_NAMED_OBJECTS));
    }
    problems
}

fn describe(state: &State, key: &Key) -> String {
    let mut command = format!("kubectl delete {}", Key { namespace: String::new(), ..key.clone() });
    if !key.namespace.is_empty() {
        command += &format!(" -n {}", key.namespace);
    }
    let controller = state.get(key).and_then(|record| state.by_uid(query::controller_of(record)?));
    let origin = controller.map(|controller| format!(" (created by {controller})")).unwrap_or_default();
    format!(
        "{key}{origin} is quarantined, because processing it has crashed hactl: `{command}` removes it at once; read \
         docs/troubleshooting.md#an-object-is-quarantined first"
    )
}
