//! Patroni, which keeps the state of a PostgreSQL cluster in annotations of Endpoints or ConfigMaps.

use serde_json::Value;

use crate::object::json;

/// The annotations that name the leader, its synchronous standby, its position in the log, and the database's identity.
/// All of them describe the data, so one from an earlier time makes Patroni promote a stale member, or none at all.
const STATE: [&str; 4] = ["leader", "sync_standby", "optime", "initialize"];

/// Returns whether an Endpoints object or a ConfigMap holds that state.
pub fn is_lock(object: &Value) -> bool {
    STATE.iter().any(|name| json::entry(object, "metadata.annotations", name).is_some())
}
