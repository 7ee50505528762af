//! Takes back what a node still has after the masters have lost their latest state: its pods, claims and volumes.
//!
//! The node offers them in its Hello, each with the proof that a master has sent it (`proofs`), and gets its first
//! assignment of the new epoch only afterwards. `plan` decides what is taken.
//!
//! **Invariant:** a node can bring back only what was assigned to it, and only until it has reported in the new epoch.

mod plan;

use std::sync::Arc;

use rpc::pb;
use state::{Command, CommandRejection, Key, State};
use tonic::Status;

use self::plan::{Offer, Restored};
use super::{SessionManager, reports};
use crate::storage::records::{self, GapRecord};

/// Maximum number of pods that a node can say it has.
const MAX_PODS: usize = 8192;
/// The length of a UUID, with room for the UIDs that tests and tools choose.
const MAX_UID_BYTES: usize = 64;

impl SessionManager {
    /// Adopts what the node offers in `hello`, and returns a confirmed state that has the result. `state` must be
    /// confirmed by a read index.
    ///
    /// # Errors
    /// Fails without a leader, or after a conflict. The node then offers the same again.
    pub(super) async fn adopt_survivors(&self, mut state: Arc<State>, hello: &pb::Hello) -> Result<Arc<State>, Status> {
        let epoch = self.0.deps.epoch;
        let Some(survivors) = &hello.survivors else { return Ok(state) };
        let gap = records::gap(&state).filter(|gap| gap.asks_nodes && gap.until_epoch == epoch);
        let Some(gap) = gap.filter(|_| reports::is_behind(&state, &hello.node, epoch)) else { return Ok(state) };
        if survivors.pod_uids.len() > MAX_PODS || survivors.pod_uids.iter().any(|uid| uid.len() > MAX_UID_BYTES) {
            return Err(Status::invalid_argument("survivors: too many pods, or a UID is too long"));
        }

        let prover = self.prover(&hello.uid);
        let proven = survivors.objects.iter().filter_map(|object| Some((prover.epoch_of(object)?, object)));
        let offer = Offer::new(&hello.node, proven, &gap);

        // From here on, no other node's pod takes the place of one that this node has.
        let account = self.restored(&state, gap).account_for(&hello.node, &survivors.pod_uids);
        self.write_survivor(&Key::node(&hello.node), account).await?;
        state = self.confirmed_state().await?;

        for key in offer.keys() {
            if offer.adopt(&self.restored(&state, gap), key).is_none() {
                continue;
            }
            // Nodes would otherwise all choose the same pod to displace.
            let _turn = self.0.adoption.lock().await;
            state = self.confirmed_state().await?;
            if let Some(command) = offer.adopt(&self.restored(&state, gap), key) {
                tracing::info!(node = hello.node, %key, "taking an object back from a node");
                self.write_survivor(key, command).await?;
                state = self.confirmed_state().await?;
            }
        }
        Ok(state)
    }

    fn restored<'a>(&self, state: &'a State, gap: GapRecord) -> Restored<'a> {
        Restored { state, gap, now: self.now(), spare_uid: self.uid() }
    }

    /// What the store can never accept, as for a quota, does not keep a node from its session.
    async fn write_survivor(&self, key: &Key, command: Command) -> Result<(), Status> {
        let outcome = self.propose(command, "", &[]).await.map_err(|error| Status::unavailable(error.to_string()))?;
        match outcome.rejection {
            Some(
                CommandRejection::Conflict(_) | CommandRejection::NotFound(_) | CommandRejection::AlreadyExists(_),
            ) => {
                return Err(Status::unavailable(format!("{key} has changed meanwhile; try again")));
            }
            Some(rejection) => tracing::warn!(%key, ?rejection, "cannot take an object back from a node"),
            None => {}
        }
        Ok(())
    }
}
