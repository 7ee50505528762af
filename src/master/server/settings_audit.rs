//! Writes an audit event whenever this master adopts other settings. Unlike the event of the request, it is in every
//! master's log, and names the settings.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use apiserver::AuditBackend;
use apiserver::filters::audit::{AuditRequestInfo, PendingAuditEvent};
use control::auth::authorizer::UserIdentity;
use control::cluster_settings::{self, CHANGED_BY};
use control::object::record;
use jiff::Timestamp;
use objects::meta;
use replica::Replica;
use serde_json::Value;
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
        let names = Vec::from_iter(names).join(",");
        let author = author(&replica.local_state(), new.texts());

        let mut configs = Vec::from_iter(AuditLogConfig::of(&new).into_iter().chain(AuditLogConfig::of(&old)));
        configs.dedup_by(|one, other| one.path == other.path);
        for config in configs {
            write_event(log.backend(config), &names, author.as_deref());
        }
        old = new;
    }
}

/// Returns the user who wrote the settings `texts`, unless `state` has others by now.
fn author(state: &State, texts: &BTreeMap<String, String>) -> Option<String> {
    let object: Value = record::typed(state.get(&cluster_settings::key())?)?;
    (cluster_settings::texts(&object) == *texts).then(|| meta::annotation(&object, CHANGED_BY).to_owned())
}

fn write_event(backend: Arc<dyn AuditBackend>, names: &str, author: Option<&str>) {
    let id = uuid::Uuid::new_v4().to_string();
    let event = PendingAuditEvent::new(backend, Arc::new(Timestamp::now), id, &AuditRequestInfo::default(), "update");
    let audit = event.context();
    audit.set_user(&UserIdentity { name: USER.to_owned(), ..UserIdentity::default() });
    audit.set_object(&[("resource", "configmaps"), ("namespace", ::settings::NAMESPACE), ("name", ::settings::NAME)]);
    audit.set_status(200);
    audit.annotate("hactl.io/changed-settings", names);
    if let Some(author) = author {
        audit.annotate(CHANGED_BY, author);
    }
}
