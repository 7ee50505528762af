//! Tracks which members report a full disk in their heartbeat responses. Without a majority that has free space nothing
//! can be committed, so the leader rejects writes at once instead of letting them time out.
//!
//! The `disk_space` module monitors this member's own disk.

use std::collections::BTreeMap;
use std::time::Duration;

use openraft::RaftMetrics;
use tokio::sync::watch;

use crate::raft::types::RaftTypes;

/// A member that has not responded for this long does not count as having free disk space.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// The members that report a full disk, each with its message.
#[derive(Default)]
pub struct FullDisks(watch::Sender<BTreeMap<u64, String>>);

impl FullDisks {
    /// Records the disk status from a member's heartbeat response.
    pub fn record(&self, member: u64, full: Option<String>) {
        self.0.send_if_modified(|known| match full {
            None => known.remove(&member).is_some(),
            Some(reason) => known.insert(member, reason).is_none(),
        });
    }

    /// Returns whether a member has reported a full disk.
    pub fn contains(&self, member: u64) -> bool {
        self.0.borrow().contains_key(&member)
    }

    /// Returns a receiver that is notified when a member's disk becomes full or recovers.
    pub fn watch(&self) -> watch::Receiver<BTreeMap<u64, String>> {
        self.0.subscribe()
    }

    /// Returns the reason why this leader cannot commit, if too few voters have free disk space. `local_reason` is set
    /// if its own disk is full.
    pub fn insufficient_space_reason(
        &self,
        metrics: &RaftMetrics<RaftTypes>,
        local_reason: Option<String>,
    ) -> Option<String> {
        let full = self.0.borrow();
        if full.is_empty() || metrics.current_leader != Some(metrics.id) {
            return None;
        }
        let voters: Vec<u64> = metrics.membership_config.voter_ids().collect();
        let silent = |id: &u64| {
            let last_contact = metrics
                .heartbeat
                .as_ref()
                .and_then(|last_contact| last_contact.get(id))
                .and_then(|last_contact| *last_contact);
            last_contact.is_some_and(|instant| instant.age() > UNRESPONSIVE_TIMEOUT)
        };
        let able = |id: &&u64| {
            if **id == metrics.id { local_reason.is_none() } else { !full.contains_key(*id) && !silent(id) }
        };
        let with_room = voters.iter().filter(able).count();
        let needed = voters.len() / 2 + 1;
        if with_room >= needed {
            return None;
        }
        let name = |id: &u64| metrics.membership_config.get_node(id).map_or_else(String::new, |node| node.name.clone());
        let reasons: Vec<String> = full
            .iter()
            .filter(|(id, _)| voters.contains(id) && **id != metrics.id)
            .map(|(id, reason)| format!("{} {reason}", name(id)))
            .chain(local_reason.map(|reason| format!("{} {reason}", name(&metrics.id))))
            .collect();
        Some(format!(
            "cannot write: of {} voting masters {needed} must answer and have room on their disks; now it is {with_room}. {}",
            voters.len(),
            reasons.join("; ")
        ))
    }
}
