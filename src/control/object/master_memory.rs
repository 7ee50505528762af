//! Reads the memory that each master has stored in its member record. The smallest decides the store's default limits.
//!
//! **Invariant:** a master counts until it is removed, also while it is down, so a failover changes no limit.

use serde::Deserialize;
use settings::MemoryLimits;
use state::{Resource, State};

use crate::object::record;

/// The records of all masters that ever joined. The API does not serve them.
pub const MEMBERS: Resource<'static> = Resource::new("hactl.io", "members");

/// A master and the memory that it may use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct MasterMemory {
    /// The master's name.
    pub name: String,
    /// The lowest of its machine's memory and its cgroup limits, in bytes.
    pub memory_bytes: u64,
    removed: bool,
}

#[derive(Deserialize)]
struct Member {
    spec: MasterMemory,
}

/// Returns the master with the least memory, or `None` if none has stored its memory yet.
pub fn smallest(state: &State) -> Option<MasterMemory> {
    let members = state.list(MEMBERS, None).filter_map(|(_, member)| record::typed::<Member>(member));
    let masters = members.map(|member| member.spec).filter(|master| !master.removed && master.memory_bytes > 0);
    masters.min_by_key(|master| master.memory_bytes)
}

/// Returns the limits that follow from the [`smallest`] master's memory, or the highest ones if that is not known.
pub fn limits(state: &State) -> MemoryLimits {
    MemoryLimits::new(smallest(state).map_or(u64::MAX, |master| master.memory_bytes))
}

/// Returns the sentence that tells an operator how the store can become larger, without a full stop.
pub fn advice(state: &State) -> String {
    let Some(MasterMemory { name, memory_bytes, .. }) = smallest(state) else {
        return "For a larger store, raise the setting store-quota".to_owned();
    };

    let limits = MemoryLimits::new(memory_bytes);
    let fitting = limits.state_bytes - limits.history_bytes;
    let action = if state.quota() < fitting { "raise the setting store-quota" } else { "give it more memory" };
    format!(
        "Master {name} has {} MiB of memory, enough for {} MiB of objects: for a larger store, {action}",
        memory_bytes >> 20,
        fitting >> 20
    )
}
