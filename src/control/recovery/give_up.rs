//! Gives up a lost machine: its Node, and the data of the claims that only it could reach.
//!
//! | The machine | Result |
//! |---|---|
//! | runs hactl | It stays. The volumes whose data it reports as missing start empty; it may have had another disk |
//! | is silent, but not yet judged so | [`Refusal::Undecided`] |
//! | is silent, and its pods answer | [`Refusal::PodsServe`] |
//! | is silent, or its Node is deleted | The Node goes. Each of its claims is replaced by an empty one with the same spec |
//!
//! **Invariant:** no data is deleted. A disk that is found again still has the folders of the volumes.

use k8s_openapi::api::core::v1::PersistentVolume;
use objects::kinds::VOLUME_CREATED;
use state::resource::{CLAIMS, PODS};
use state::{Command, Key, Precondition, Record, Resource, State, StoreTransactionOp};

use super::merge::{encode, live};
use crate::ReconcileContext;
use crate::failover::health::evidence::Evidence;
use crate::node::problems::misses_data;
use crate::object::header::{NodeHeader, PodHeader};
use crate::object::{json, query, record};
use crate::storage;

/// The starts of the annotations in which controllers record a claim's binding.
pub(super) const BINDING_ANNOTATIONS: [&str; 3] =
    ["pv.kubernetes.io/", "volume.kubernetes.io/", "volume.beta.kubernetes.io/storage-provisioner"];

/// What the masters know of a machine besides its Node.
#[derive(Clone, Copy, Debug, Default)]
pub struct Presence {
    /// Whether it is a master, or one that has yet to rejoin after a restore or a recovery.
    pub is_master: bool,
    /// Whether its master responds, or its kubelet has a session.
    pub responds: bool,
}

/// Why a machine cannot be given up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// No master, Node or volume has that name.
    #[error("is no machine of this cluster; `hactl cluster status` lists them")]
    Unknown,
    /// It has stopped reporting only seconds ago. The caller may try again.
    #[error("has no connection, but does not count as unreachable yet")]
    Undecided,
    /// Its successors would run beside its pods.
    #[error("is not lost: its pods still answer. Start hactl there, or switch the machine off")]
    PodsServe,
}

/// What giving up a machine costs, and the write that does it.
#[derive(Debug, Default)]
pub struct Plan {
    /// The pods that are released, so that their controllers replace them.
    pub pods: Vec<Key>,
    /// The claims whose data is lost.
    pub claims: Vec<Key>,
    /// One atomic write, on the condition that what it replaces is unchanged.
    pub command: Command,
}

/// Decides what giving up the machine `name` does.
///
/// # Errors
/// Fails if there is no such machine, or it may still run pods without a master's knowledge.
pub fn decide(state: &State, name: &str, presence: Presence, cx: &mut ReconcileContext) -> Result<Plan, Refusal> {
    let node_key = Key::node(name);
    let node = state.get(&node_key);
    let is_local = |key: &Key, claim: &Record| {
        let is_ephemeral =
            query::controller_of(claim).and_then(|uid| state.by_uid(uid)).map(Resource::of) == Some(PODS);
        !is_ephemeral && storage::is_known_on_node(state, key, name)
    };
    let claims = Vec::from_iter(state.list(CLAIMS, None).filter(|(key, claim)| is_local(key, claim)));

    let command = Command { time_ms: cx.now_ms(), system: true, ..Command::default() };
    let mut plan = Plan { command, ..Plan::default() };
    if presence.responds {
        for (key, claim) in claims.into_iter().filter(|(_, claim)| misses_data(state, name, claim)) {
            plan.accept_empty_volume(state, key, claim, cx);
        }
        return Ok(plan);
    }

    match node {
        None if !presence.is_master && claims.is_empty() => return Err(Refusal::Unknown),
        None => {}
        Some(node) if !NodeHeader::new(node).is_unknown() => return Err(Refusal::Undecided),
        Some(node) if Evidence::of(node) == Some(Evidence::Serving) => return Err(Refusal::PodsServe),
        Some(node) => {
            plan.command.preconditions.push(Precondition::revision(node_key.clone(), node.revision));
            plan.command.ops.push(StoreTransactionOp::delete(node_key.clone()));
        }
    }
    let runs = |key: &&Key| state.get(key).is_some_and(|pod| !PodHeader::new(pod).is_finished());
    plan.pods = state.on_node(name).filter(|key| Resource::of(key) == PODS).filter(runs).cloned().collect();
    for (key, claim) in claims {
        plan.replace_claim(state, key, claim, cx);
    }
    Ok(plan)
}

impl Plan {
    /// Lets the node create the folder of a claim's volume again.
    fn accept_empty_volume(&mut self, state: &State, claim_key: &Key, claim: &Record, cx: &ReconcileContext) {
        let Some(key) = storage::volume_of(claim) else { return };
        let Some(stored) = state.get(&key) else { return };
        let Ok(mut volume) = record::parse_complete(stored) else { return };
        json::remove_entry(&mut volume, "metadata.annotations", VOLUME_CREATED);

        self.command.ops.extend(encode(&key, &volume, cx).map(StoreTransactionOp::put));
        self.command.preconditions.push(Precondition::revision(key, stored.revision));
        self.claims.push(claim_key.clone());
    }

    /// Replaces a claim by one without a volume, and removes the volume's object if it was provisioned.
    fn replace_claim(&mut self, state: &State, key: &Key, stored: &Record, cx: &mut ReconcileContext) {
        let Ok(mut claim) = record::parse_complete(stored) else { return };
        self.command.preconditions.push(Precondition::revision(key.clone(), stored.revision));
        self.command.ops.push(StoreTransactionOp::delete(key.clone()));
        self.claims.push(key.clone());

        let is_provisioned = |key: &Key| {
            let volume = state.get(key).and_then(|volume| record::decode_or_skip::<PersistentVolume>(volume));
            volume.is_some_and(|volume| objects::typed::annotation(&volume.metadata, storage::PROVISIONED_BY).is_some())
        };
        self.command.ops.extend(storage::volume_of(stored).filter(is_provisioned).map(StoreTransactionOp::delete));
        if live(state, key).is_none() {
            return;
        }

        json::set(&mut claim, "metadata.uid", cx.uid().into());
        json::set(&mut claim, "metadata.creationTimestamp", cx.time().into());
        json::set(&mut claim, "status", serde_json::json!({"phase": "Pending"}));
        json::remove(&mut claim, "spec.volumeName");
        if let Some(annotations) = claim["metadata"].get_mut("annotations").and_then(|all| all.as_object_mut()) {
            annotations.retain(|name, _| !BINDING_ANNOTATIONS.iter().any(|start| name.starts_with(start)));
        }
        self.command.ops.extend(encode(key, &claim, cx).map(StoreTransactionOp::put));
    }
}
