//! Access that was revoked since the snapshot stays revoked. A revocation looks like a mistake, so each rule takes the
//! side on which an error can be mended: the restore lists what it withholds, and an administrator grants it again.

use serde_json::Value;
use state::Key;
use state::resource::SERVICE_ACCOUNTS;

use super::merge::{Choice, States, Versions};
use crate::object::header::SecretHeader;
use crate::object::{json, record};

/// The types of the Secrets that are credentials for the cluster itself.
const TOKEN_TYPES: [&str; 2] = ["kubernetes.io/service-account-token", "bootstrap.kubernetes.io/token"];

/// A token is valid for one UID, so to delete an account revokes its tokens.
pub(super) fn service_account(_: &States<'_>, account: &Versions<'_>) -> Choice {
    match (account.saved, account.now) {
        (None, _) => Choice::Saved,
        (Some(_), None) => Choice::Recreated,
        (Some(saved), Some(now)) if saved.header.uid == now.header.uid => Choice::Saved,
        (Some(_), Some(_)) => Choice::Now,
    }
}

pub(super) fn secret(_: &States<'_>, secret: &Versions<'_>) -> Choice {
    let mut versions = secret.saved.into_iter().chain(secret.now);
    let is_token = versions.any(|one| TOKEN_TYPES.contains(&SecretHeader::new(one).secret_type()));
    if is_token { Choice::Now } else { Choice::Saved }
}

/// Keeps a role that has only lost rules.
pub(super) fn role(_: &States<'_>, role: &Versions<'_>) -> Choice {
    let saved = role.saved.and_then(record::parse_or_skip);
    let now = role.live.and_then(record::parse_or_skip);
    let (Some(saved), Some(now)) = (saved, now) else { return Choice::Saved };

    let saved_rules = json::items(&saved, "rules");
    let rules = json::items(&now, "rules");
    let is_narrowed = rules != saved_rules && rules.iter().all(|rule| saved_rules.iter().any(|old| covers(old, rule)));
    if is_narrowed { Choice::Now } else { Choice::Saved }
}

/// Returns whether the policy rule `old` allows all that `new` does.
fn covers(old: &Value, new: &Value) -> bool {
    let has_all = |field| {
        let allowed = json::items(old, field);
        allowed.contains(&"*".into()) || json::items(new, field).iter().all(|one| allowed.contains(one))
    };
    // A rule without names applies to all objects.
    let has_names = |rule| !json::items(rule, "resourceNames").is_empty();
    ["apiGroups", "resources", "verbs", "nonResourceURLs"].into_iter().all(has_all)
        && (!has_names(old) || (has_names(new) && has_all("resourceNames")))
}

/// Leaves out the subjects that a binding has lost, unless they were deleted themselves, or with its namespace.
pub(super) fn binding(states: &States<'_>, binding: &Versions<'_>) -> Choice {
    let Some(mut saved) = binding.saved.and_then(record::parse_or_skip) else { return Choice::Saved };
    if !binding.key.namespace.is_empty() && !namespace_survives(states, &binding.key.namespace) {
        return Choice::Saved;
    }
    let now = binding.live.and_then(record::parse_or_skip).unwrap_or_default();
    if !now.is_null() && now["roleRef"] != saved["roleRef"] {
        return Choice::Now;
    }

    let exists = |subject: &Value| {
        let namespace = subject["namespace"].as_str().unwrap_or(&binding.key.namespace);
        let account = SERVICE_ACCOUNTS.key(namespace, json::text(subject, "name"));
        subject["kind"] != "ServiceAccount" || states.live(&account).is_some()
    };
    let subjects = json::list(&mut saved, "subjects");
    let count = subjects.len();
    subjects.retain(|subject| json::items(&now, "subjects").contains(subject) || !exists(subject));
    match subjects.len() {
        kept if kept == count => Choice::Saved,
        0 => Choice::Absent,
        _ => Choice::Edited(saved),
    }
}

fn namespace_survives(states: &States<'_>, name: &str) -> bool {
    let key = Key::namespace(name);
    states.saved.get(&key).zip(states.live(&key)).is_some_and(|(saved, now)| saved.header.uid == now.header.uid)
}
