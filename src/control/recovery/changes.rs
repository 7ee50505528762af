//! Says what a restore takes back, so that the operator sees it first.

use state::resource::{
    CLUSTER_ROLE_BINDINGS, CLUSTER_ROLES, ENDPOINTS, EVENTS, NODES, PODS, ROLE_BINDINGS, ROLES, SECRETS,
};
use state::{Key, Record, Resource, State};

use super::merge::{is_same, live};
use super::workloads::configuration;
use crate::object::header::PodHeader;
use crate::object::{query, record};

/// What a restore does to an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    /// It was created since the snapshot, and is deleted.
    Deleted,
    /// It was changed since, and gets its saved content.
    Reverted,
    /// It was deleted since, and returns.
    Returns,
    /// It is a pod that runs now, and is stopped.
    Stopped,
    /// It is in the snapshot, but was revoked since, or lost subjects or rules, and stays so.
    StaysRevoked,
}

/// The difference between the current and the restored state, without what controllers write.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Sorted by effect, and then by key.
    pub entries: Vec<(Effect, Key)>,
}

impl Changes {
    /// Compares `restored`, which [`super::merge`] has built from `saved` and `now`, with those.
    pub fn new(saved: &State, now: &State, restored: &State) -> Self {
        let mut entries = Vec::new();
        for (key, current) in query::all_objects(now) {
            let stays = restored.get(key).is_some_and(|new| new.header.uid == current.header.uid);
            if Resource::of(key) == PODS && !stays && !current.header.node.is_empty() {
                entries.extend(PodHeader::new(current).is_active().then(|| (Effect::Stopped, key.clone())));
            } else if is_configuration(key, current) && restored.get(key).is_none() && live(now, key).is_some() {
                entries.push((Effect::Deleted, key.clone()));
            }
        }

        for (key, new) in query::all_objects(restored).filter(|(key, new)| is_configuration(key, new)) {
            match live(now, key) {
                None if live(restored, key).is_some() => entries.push((Effect::Returns, key.clone())),
                Some(current) if differs(key, current, new) => entries.push((Effect::Reverted, key.clone())),
                _ => {}
            }
        }

        let revoked = query::all_objects(saved).filter(|(key, old)| stays_revoked(key, old, restored));
        entries.extend(revoked.map(|(key, _)| (Effect::StaysRevoked, key.clone())));
        entries.sort();
        Self { entries }
    }
}

fn is_configuration(key: &Key, record: &Record) -> bool {
    !matches!(Resource::of(key), EVENTS | ENDPOINTS) && query::controller_of(record).is_none()
}

fn differs(key: &Key, current: &Record, restored: &Record) -> bool {
    if is_same(current, restored) {
        return false;
    }
    // The values of a Secret are encrypted.
    let read = |stored| record::parse_or_skip(stored).map(configuration);
    Resource::of(key) == SECRETS || read(current) != read(restored)
}

fn stays_revoked(key: &Key, saved: &Record, restored: &State) -> bool {
    match Resource::of(key) {
        NODES | SECRETS => restored.get(key).is_none(),
        ROLES | CLUSTER_ROLES | ROLE_BINDINGS | CLUSTER_ROLE_BINDINGS => {
            restored.get(key).is_none_or(|new| !is_same(saved, new))
        }
        _ => false,
    }
}
