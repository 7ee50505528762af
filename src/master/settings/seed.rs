//! Writes the ConfigMap without the API: for a cluster that has none, for a restore, and to undo a failed restart.
//!
//! These writes skip admission, so that no webhook or policy can keep a cluster from having settings.

use std::collections::BTreeMap;

use control::cluster_settings;
use control::object::record;
use jiff::Timestamp;
use objects::{ServedKindSet, meta};
use replica::watch::WatchFilter;
use replica::{Replica, Term};
use serde_json::json;
use state::{Command, CommandRejection, Key, Precondition, State, StoreTransactionOp};

use super::Channel;
use crate::error::Error;

/// Returns the command that creates the ConfigMap with `texts` as its data, or replaces the data that `state` has.
pub(crate) fn command(state: &State, texts: &BTreeMap<String, String>, now: Timestamp) -> Result<Command, Error> {
    let key = cluster_settings::key();
    let (mut object, precondition) = match state.get(&key) {
        Some(stored) => (record::parse_complete(stored).map_err(failed)?, Precondition::revision(key, stored.revision)),
        None => {
            // The manager owns no key. Without one, the first server-side apply would conflict on every seeded value.
            let manager = json!({
                "manager": "hactl",
                "operation": "Update",
                "apiVersion": "v1",
                "time": meta::format_time(now),
                "fieldsType": "FieldsV1",
                "fieldsV1": {"f:data": {}},
            });
            let metadata = json!({
                "managedFields": [manager],
                "name": key.name,
                "namespace": key.namespace,
                "uid": uuid::Uuid::new_v4().to_string(),
                "creationTimestamp": meta::format_time(now),
            });
            (json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata}), Precondition::absent(key))
        }
    };
    object["data"] = json!(texts);
    meta::set(&mut object, &["metadata", "annotations", cluster_settings::CHANGED_BY], super::USER.into());

    let kind = ServedKindSet::builtin().by_resource("", "configmaps").expect("ConfigMap is a built-in kind");
    Ok(Command {
        preconditions: vec![precondition],
        ops: vec![StoreTransactionOp::put(record::put(kind, &object).map_err(failed)?)],
        time_ms: now.as_millisecond(),
        system: true,
        ..Command::default()
    })
}

fn failed(cause: impl std::fmt::Display) -> Error {
    Error::Invalid(format!("failed to store the cluster's settings: {cause}"))
}

/// Stores the leader's settings in effect whenever the cluster has none. Returns only if that fails.
pub(crate) async fn run(channel: Channel, replica: Replica, term: Term) -> Result<(), Error> {
    let key = cluster_settings::key();
    let namespace = Key::namespace(key.namespace.as_str());
    loop {
        let state = replica.local_state();
        if state.get(&key).is_none() && state.get(&namespace).is_some() {
            let create = command(&state, channel.current().texts(), Timestamp::now())?;
            match replica.propose_as_leader(term, create).await.map_err(failed)?.rejection {
                None => tracing::info!("stored this master's settings as the cluster's"),
                Some(CommandRejection::AlreadyExists(_)) => {}
                Some(rejection) => return Err(failed(format!("{rejection:?}"))),
            }
        }
        let revision = state.revision();
        drop(state);
        tokio::select! {
            () = replica.changed(WatchFilter::object(&key), revision) => {}
            () = replica.changed(WatchFilter::object(&namespace), revision) => {}
        }
    }
}
