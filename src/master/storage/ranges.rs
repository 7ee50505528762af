//! Reads the record that has the ranges of a dual-stack cluster whose settings are not in the store yet.
//!
//! Addresses have been allocated from these ranges, so they seed the settings even if the leader's file lacks them.

use ::settings::{ClusterSettings, setting};
use serde::Deserialize;
use state::{Key, State};

use crate::storage::records;

#[derive(Deserialize)]
struct RangesRecord {
    pods: String,
    services: String,
}

/// Returns a master's `own` settings with the recorded ranges, or `None` if there is no record.
pub fn adopt(own: &ClusterSettings, state: &State) -> Option<ClusterSettings> {
    let record: RangesRecord = records::spec(state.get(&Key::new(records::GROUP, "ranges", "", "active"))?)?;
    let mut texts = own.texts().clone();
    texts.insert(setting!(cluster_cidr).name.to_owned(), record.pods);
    texts.insert(setting!(service_cluster_ip_range).name.to_owned(), record.services);
    Some(ClusterSettings::from_stored(&texts))
}
