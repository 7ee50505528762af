//! Shares this master's crash log with the other masters, and describes the quarantined objects in the status.
//!
//! The log travels in both directions of every member status call, which a master makes when it starts and then
//! periodically. It is not replicated through Raft, because masters that crash may have no quorum. Each master shares
//! only its own file, so removing the files ends a quarantine at the next restart.

use std::io;
use std::path::Path;
use std::time::Duration;

use base::task;
use control::object::{quarantine::list, query};
use objects::ServedKindSet;
use objects::quarantine::{self, Quarantine};
use problem::{Code, Problem, Subject};
use state::{Key, State};

/// Maximum number of quarantined objects that the status names. The rest are counted.
const MAX_NAMED_OBJECTS: usize = 20;
/// Timeout for reading the crash log for another master.
const CRASH_LOG_TIMEOUT: Duration = Duration::from_secs(1);
const GUIDE: &str = "docs/troubleshooting.md#an-object-is-quarantined";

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
    let read = task::blocking(move || read_crash_log(&data_dir));
    // The status must not wait for a disk that hangs. The next exchange sends the log.
    let read = tokio::time::timeout(CRASH_LOG_TIMEOUT, task::catch_panic("status", "crash log", read)).await;
    let read = read.unwrap_or_else(|elapsed| Ok(Err(elapsed.into())));
    read.map_err(io::Error::other).flatten().unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to read the crash log");
        String::new()
    })
}

/// Describes the quarantined objects that exist in `state`, one problem each.
pub(crate) fn problems(state: &State) -> Vec<Problem> {
    let keys = list(state);
    let quarantine = quarantine::snapshot();
    let mut problems = Vec::from_iter(keys.iter().take(MAX_NAMED_OBJECTS).map(|key| describe(state, key, &quarantine)));
    if let Some(next) = keys.iter().nth(MAX_NAMED_OBJECTS) {
        let message = format!("{} more objects are quarantined, beginning with {next}", keys.len() - MAX_NAMED_OBJECTS);
        let remedy = "Resolve the others, and the status names these";
        problems.push(Problem::new(Code::ObjectQuarantined, message, remedy).about(subject(next)));
    }
    problems
}

fn describe(state: &State, key: &Key, quarantine: &Quarantine) -> Problem {
    let delete = kubectl("delete", key);
    let controller = controller_of(state, key);
    let covers_all = |controller: &Key| {
        let uid = state.get(controller).map(|record| record.header.uid.clone());
        uid.is_some_and(|uid| quarantine.controllers.contains(&(uid, key.namespace.clone())))
    };

    // Deleting such objects first would take the application down, because their replacements never start.
    if let Some(controller) = controller
        && covers_all(controller)
    {
        let repair = match controller_of(state, controller) {
            Some(owner) if query::is_builtin(owner, "deployments") => {
                format!("correct {owner} or run `{}`", kubectl("rollout restart", owner))
            }
            _ => "replace that controller".to_owned(),
        };
        let message = format!(
            "{key} is quarantined like every present and future object of {controller}, because two of them have \
             crashed hactl"
        );
        let remedy = format!("Read {GUIDE} first. Then {repair}, and only then run `{delete}`");
        return Problem::new(Code::ObjectQuarantined, message, remedy).about(subject(key));
    }

    let origin = controller.map(|controller| format!(" (created by {controller})")).unwrap_or_default();
    let message = format!("{key}{origin} is quarantined, because processing it has crashed hactl");
    let remedy = format!("Read {GUIDE} first; `{delete}` removes it at once");
    Problem::new(Code::ObjectQuarantined, message, remedy).about(subject(key))
}

/// The resource stands for the kind of a custom object, because a quarantined object must not be parsed.
fn subject(key: &Key) -> Subject {
    let builtin = ServedKindSet::builtin().by_resource(&key.group, &key.resource);
    let kind = builtin.map_or(&key.resource, |builtin| &builtin.kind);
    Subject::object(kind, &key.namespace, &key.name)
}

fn controller_of<'a>(state: &'a State, key: &Key) -> Option<&'a Key> {
    state.by_uid(query::controller_of(state.get(key)?)?)
}

/// Returns the kubectl command that applies `verb` to one object.
fn kubectl(verb: &str, key: &Key) -> String {
    let mut command = format!("kubectl {verb} {}", Key { namespace: String::new(), ..key.clone() });
    if !key.namespace.is_empty() {
        command += &format!(" -n {}", key.namespace);
    }
    command
}

#[cfg(test)]
mod tests {
    use control::object::record;
    use objects::kinds::builtin::{DEPLOYMENT, NAMESPACE, POD, REPLICA_SET};
    use serde_json::json;
    use state::{Command, RaftEntryId, StoreTransactionOp};

    use super::*;

    #[test]
    fn pods_whose_replacements_would_not_start_are_not_to_be_deleted_first() {
        let owned_by = |uid| json!([{"uid": uid, "controller": true}]);
        let objects = [
            (&*NAMESPACE, json!({"name": "a", "uid": "a"})),
            (&*DEPLOYMENT, json!({"namespace": "a", "name": "web", "uid": "d"})),
            (&*REPLICA_SET, json!({"namespace": "a", "name": "web-1", "uid": "r", "ownerReferences": owned_by("d")})),
            (&*POD, json!({"namespace": "a", "name": "web-1-x", "uid": "p", "ownerReferences": owned_by("r")})),
        ];
        let mut state = State::default();
        for (index, (kind, metadata)) in (1..).zip(objects) {
            let put = record::put(kind, &json!({"metadata": metadata})).expect("a record");
            let command = Command { ops: vec![StoreTransactionOp::put(put)], ..Command::default() };
            state.apply(RaftEntryId { term: 1, index }, &command);
        }
        let pod = Key::new("", "pods", "a", "web-1-x");
        let mut quarantine = Quarantine { objects: ["p".to_owned()].into(), controllers: [].into() };

        let alone = describe(&state, &pod, &quarantine);
        assert_eq!(alone.code, Code::ObjectQuarantined);
        assert_eq!(alone.subject, Subject::object("Pod", "a", "web-1-x"));
        assert!(alone.remedy.contains("`kubectl delete pods/web-1-x -n a` removes it at once"), "{alone}");

        quarantine.controllers.insert(("r".into(), "a".into()));
        let with_all = describe(&state, &pod, &quarantine).remedy;
        assert!(with_all.contains("`kubectl rollout restart deployments.apps/web -n a`, and only then"), "{with_all}");
    }
}
