//! Writes an audit event whenever this master adopts other settings. Unlike the event of the request, it is in every
//! master's log, names the settings, and does not depend on the client waiting for its response.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use apiserver::filters::audit::{AuditContext, AuditRequestInfo, PendingAuditEvent, build_event};
use control::auth::authorizer::UserIdentity;
use control::cluster_settings::{self, CHANGED_BY};
use control::object::record;
use http::{Request, StatusCode};
use jiff::Timestamp;
use objects::meta;
use replica::Replica;
use serde_json::{Value, json};
use state::State;

use super::audit::FileAuditLog;
use crate::config::AuditLogConfig;
use crate::settings::{Channel, USER};

/// Records each change in the log that was in effect before it, and in the one that is afterwards.
pub(crate) async fn run(channel: Channel, replica: Replica, log: Arc<FileAuditLog>) {
    let mut changes = channel.subscribe();
    let mut old = changes.borrow_and_update().clone();
    while changes.changed().await.is_ok() {
        let new = changes.borrow_and_update().clone();
        let mut names: BTreeSet<&str> = old.texts().keys().chain(new.texts().keys()).map(String::as_str).collect();
        names.retain(|name| old.texts().get(*name) != new.texts().get(*name));
        let event = event(Vec::from_iter(names).join(","), author(&replica.local_state(), new.texts()));

        let mut configs = Vec::from_iter(AuditLogConfig::of(&new).into_iter().chain(AuditLogConfig::of(&old)));
        configs.dedup_by(|one, other| one.path == other.path);
        for config in configs {
            drop(PendingAuditEvent { audit: log.backend(config), now: Arc::new(Timestamp::now), event: event.clone() });
        }
        old = new;
    }
}

/// Returns the user who wrote the settings `texts`, unless `state` has others by now.
fn author(state: &State, texts: &BTreeMap<String, String>) -> Option<String> {
    let object: Value = record::typed(state.get(&cluster_settings::key())?)?;
    (cluster_settings::texts(&object) == *texts).then(|| meta::annotation(&object, CHANGED_BY).to_owned())
}

fn event(names: String, author: Option<String>) -> Value {
    let arrived = AuditRequestInfo::new(&Request::new(()), uuid::Uuid::new_v4().to_string(), Timestamp::now());
    let user = UserIdentity { name: USER.to_owned(), ..UserIdentity::default() };
    let context = AuditContext { user, ..AuditContext::default() };
    context.annotations.add([("hactl.io/changed-settings".to_owned(), names)]);
    context.annotations.add(author.map(|name| (CHANGED_BY.to_owned(), name)));

    let mut event = build_event(&arrived, "update", &context, StatusCode::OK);
    event["objectRef"] =
        json!({"resource": "configmaps", "namespace": ::settings::NAMESPACE, "name": ::settings::NAME});
    event
}
