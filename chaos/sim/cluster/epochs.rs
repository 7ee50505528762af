//! Restores, recoveries and replacements, which give a master's machine a new member.
//!
//! A `machine` is the id of the first member on it. `consensus::recovery` writes the new epoch's data. Its commands on
//! certificates, member records and fencing leases are left out, because a simulated cluster has none of them.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use consensus::recovery::{self, EpochStart};
use state::{RaftEntryId, State};

use super::{SimCluster, member};
use crate::sim::control_plane::CLUSTER_ID;

/// The terms and log entries that an epoch skips. The checkers then never mistake them for those of the old epoch,
/// whose masters may still run.
const EPOCH_GAP: u64 = 1_000_000;
/// The interval at which a master of an old epoch looks for a newer one.
const FENCE_INTERVAL: Duration = Duration::from_secs(2);

pub(super) fn data_dir(id: u64) -> PathBuf {
    format!("/m{id}").into()
}

impl SimCluster {
    /// Returns the epoch of a member.
    pub fn epoch(&self, id: u64) -> u64 {
        self.machines().get(&id).map_or(0, |machine| machine.epoch)
    }

    /// Returns the epoch of the last restore or recovery, or 1.
    pub fn newest_epoch(&self) -> u64 {
        self.machines().values().map(|machine| machine.epoch).max().unwrap_or(1)
    }

    /// Returns the id of the newest member on a machine.
    pub fn member_on(&self, machine: u64) -> u64 {
        let ids = Vec::from_iter(self.machines().keys().copied());
        ids.into_iter().rfind(|id| self.net.machine(*id) == machine).unwrap_or(machine)
    }

    /// Retires the stopped member of a machine, and returns the id of its successor, which has an empty disk.
    fn renew(&self, machine: u64) -> u64 {
        let old = self.member_on(machine);
        let fresh = self.next_member_id();
        self.retire(old);
        self.net.attach(fresh, machine);
        self.add_machine(fresh, self.version(old));
        self.trace.log(format_args!("m{fresh} takes the place of m{old} on its machine"));
        fresh
    }

    /// Returns the state of a machine's stopped member, with its whole log applied.
    ///
    /// # Errors
    /// Fails if its disk is unreadable.
    pub fn read_offline_state(&self, machine: u64) -> Result<State> {
        let id = self.member_on(machine);
        let disk = self.disk(id).context("the machine has no master")?.mount();
        Ok(recovery::read_offline_state_from(&disk, &data_dir(id), CLUSTER_ID, id)?.state)
    }

    /// Replaces a machine's stopped member by the only one of a new epoch, which begins with `state` at its next start.
    ///
    /// # Errors
    /// Fails if its data cannot be written.
    pub fn start_epoch(self: &Arc<Self>, machine: u64, state: State) -> Result<()> {
        let epoch = self.newest_epoch() + 1;
        let id = self.renew(machine);
        let disk = {
            let mut machines = self.machines();
            let fresh = machines.get_mut(&id).expect("it was just added");
            fresh.epoch = epoch;
            Arc::new(fresh.disk.mount())
        };
        let at = RaftEntryId { term: epoch * EPOCH_GAP, index: epoch * EPOCH_GAP };
        let start = EpochStart { at, revision_bump: state::EPOCH_REVISION_BUMP };
        recovery::start_new_epoch_on(disk, &data_dir(id), CLUSTER_ID, member(id), state, start, &[])?;

        for old in self.master_ids().into_iter().filter(|other| *other != id) {
            tokio::spawn(self.clone().fence(old));
        }
        Ok(())
    }

    /// Retires a master of an old epoch once it runs and reaches one of the newest.
    async fn fence(self: Arc<Self>, old: u64) {
        while self.master_ids().contains(&old) {
            tokio::time::sleep(FENCE_INTERVAL).await;
            if self.process(old).is_some() && self.reaches_newest_epoch(old) {
                self.trace.log(format_args!("m{old} stops, because its epoch is over"));
                self.retire(old);
            }
        }
    }

    /// Returns whether a member's machine reaches another master that serves in the newest epoch.
    pub fn reaches_newest_epoch(&self, id: u64) -> bool {
        self.processes().into_iter().any(|(other, process)| {
            let is_linked = !self.net.is_blocked(id, other) && !self.net.is_blocked(other, id);
            let serves = process.replica.leadership().borrow().serving;
            other != id && self.epoch(other) == self.newest_epoch() && is_linked && serves
        })
    }

    /// Removes a machine's stopped member from the cluster, and starts a new one there. Returns when that is a voter.
    pub async fn replace_in_place(self: &Arc<Self>, machine: u64) {
        let old = self.member_on(machine);
        if self.epoch(old) == self.newest_epoch() {
            self.change_membership(old, "remove", |consensus| async move { consensus.remove(old).await }).await;
        }
        let fresh = self.renew(machine);
        self.start(fresh).await;
        self.join(fresh).await;
    }
}
