//! Keeps the number of masters that the spec requests, spread over zones and behind one load balancer, and replaces
//! dead and outdated ones.
//!
//! **Invariant:** only one membership change happens at a time. A healthy master is removed only when all others
//! respond and its replacement is a voter. Masters that were joined manually are counted but never touched.

use std::collections::BTreeMap;
use std::time::Duration;

use state::State;

use super::spec::CloudClusterSpec;
use super::{JOIN_TIMEOUT_MS, ObservedCloudState, boot};
use crate::cloud_resources::journal::{self, CloudResourcePhase, JournalEntry};
use crate::cloud_resources::model::{
    API_PORT, CloudErrorKind, CloudLoadBalancer, CloudMachineSpec, DesiredCloudResource, LoadBalancerListener,
    TargetInstance,
};
use crate::failover::timing::MACHINE_TIMEOUT;
use crate::{CloudSettings, ReconcileContext, WriteBatch};

const DISK_GIB: u32 = 30;
/// Time after which even the slowest cloud load balancer sends traffic to a new target, in milliseconds.
const HEALTHY_AFTER_MS: i64 = 3 * 60_000;

/// A Raft member and its health, as the cloud controller on the leader observes it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedMasterHealth {
    /// The Raft member ID.
    pub id: u64,
    /// Name of the master, which for a cloud machine is its instance name.
    pub name: String,
    /// The `host:port` of the master's API.
    pub address: String,
    /// Whether the master is a Raft voter rather than a learner.
    pub voter: bool,
    /// Whether the master is the Raft leader.
    pub is_leader: bool,
    /// Time since the master last responded, if it is unresponsive.
    pub unresponsive_for: Option<Duration>,
}

/// Returns the name of the load balancer in front of the masters' API.
pub fn api_name(cloud: &CloudSettings) -> String {
    format!("{}-api", cloud.cluster)
}

/// Returns the machine name of the first master, which `hactl cloud up` creates itself.
pub fn first_name(cloud: &CloudSettings) -> String {
    format!("{}-master-first", cloud.cluster)
}

/// Returns the desired load balancer for the API, with the given masters as targets.
pub fn api(spec: &CloudClusterSpec, targets: Vec<TargetInstance>) -> DesiredCloudResource {
    let listener = LoadBalancerListener {
        protocol: "TCP".into(),
        port: API_PORT,
        node_port: API_PORT,
        sources: spec.api_from.clone(),
        health_port: API_PORT,
        health_seconds: 5,
        ..LoadBalancerListener::default()
    };
    DesiredCloudResource::Balancer(CloudLoadBalancer {
        listeners: vec![listener],
        targets,
        ..CloudLoadBalancer::default()
    })
}

/// Returns the desired machine for a master in `zone`.
pub fn machine(spec: &CloudClusterSpec, zone: &str, user_data: String) -> DesiredCloudResource {
    let machine_type = spec.masters.machine_type.clone();
    let image = spec.masters.image.clone();
    DesiredCloudResource::Machine(CloudMachineSpec {
        zone: zone.into(),
        machine_type,
        image,
        disk_gib: DISK_GIB,
        spot: false,
        user_data,
        instance_identity: spec.instance_identity,
    })
}

fn zone(effect: &JournalEntry) -> &str {
    if let DesiredCloudResource::Machine(machine) = &effect.resource { &machine.zone } else { "" }
}

fn is_outdated(spec: &CloudClusterSpec, effect: &JournalEntry) -> bool {
    effect.revision != spec.revision(None) || !spec.zones.iter().any(|one| one == zone(effect))
}

pub(super) fn reconcile(state: &State, observed: &ObservedCloudState, cx: &mut ReconcileContext) -> Vec<WriteBatch> {
    if !observed.has_current_list() || observed.members.is_empty() {
        return Vec::new();
    }
    let Some(spec) = CloudClusterSpec::from_state(state) else { return Vec::new() };

    let known = journal::all(state, "machine");
    let voters =
        observed.members.iter().filter(|member| member.voter).filter_map(|member| observed.instance(&member.name));
    let targets = Vec::from_iter(voters.filter(|one| !one.stopping && !one.address.is_empty()).map(|one| one.target()));

    let mut writes = Vec::new();
    if !targets.is_empty() {
        writes.extend(journal::ensure(state, &api_name(&observed.cloud), api(&spec, targets), cx));
    }
    writes.extend(next_machine_change(state, observed, &spec, &known, cx));
    writes
}

fn next_machine_change(
    state: &State,
    observed: &ObservedCloudState,
    spec: &CloudClusterSpec,
    known: &BTreeMap<String, JournalEntry>,
    cx: &mut ReconcileContext,
) -> Option<WriteBatch> {
    let member = |name: &str| observed.members.iter().find(|member| member.name == name);
    let new = |zone, user_data, cx: &ReconcileContext| JournalEntry {
        revision: spec.revision(None),
        ..JournalEntry::new(machine(spec, zone, user_data), cx)
    };
    let first = first_name(&observed.cloud);
    if member(&first).is_some() && !known.contains_key(&first) {
        let instance = observed.instance(&first)?;
        let mut adopted = JournalEntry { phase: CloudResourcePhase::Done, ..new(&instance.zone, String::new(), cx) };
        adopted.outputs.id.clone_from(&instance.id);
        return journal::put(state, &first, &adopted);
    }
    let wanted = known.iter().filter(|(_, effect)| effect.is_wanted());
    let (former, wanted): (Vec<_>, Vec<_>) =
        wanted.partition(|(name, effect)| effect.owner == JOINED && member(name).is_none());
    // After a recovery, the disks of former members may hold data that this master lacks, so keep them until the
    // cluster is healthy.
    let is_healthy = observed.members.len() >= spec.masters.count && all_members_healthy(observed);
    if let Some((name, _)) = former.iter().find(|(name, _)| is_healthy || observed.instance(name).is_none()) {
        return journal::mark_for_deletion(state, name, cx);
    }
    if let Some((name, effect)) = wanted.iter().find(|(name, _)| member(name).is_none_or(|member| !member.voter)) {
        let is_late = cx.now_ms() - effect.phase_ms > JOIN_TIMEOUT_MS;
        let is_rejected = effect.failure().is_some_and(|problem| problem.cause == CloudErrorKind::QuotaExceeded)
            && cx.now_ms() - effect.phase_ms > 60_000;
        let is_given_up = member(name).is_none() && (is_late || is_rejected || is_outdated(spec, effect));
        return if is_given_up { journal::mark_for_deletion(state, name, cx) } else { None };
    }
    if let Some((name, effect)) = wanted.iter().find(|(_, effect)| effect.owner != JOINED) {
        return journal::put(state, name, &JournalEntry { owner: JOINED.into(), ..(*effect).clone() });
    }
    let has_outdated = wanted.iter().any(|(_, effect)| is_outdated(spec, effect));
    if observed.members.len() >= spec.masters.count + usize::from(has_outdated) || !all_members_healthy(observed) {
        return None;
    }
    // A zone that recently failed to provide a machine counts as fuller.
    let weight = |(name, effect): (&String, &JournalEntry)| match member(name) {
        Some(_) => usize::from(!is_outdated(spec, effect)),
        None => 2 * usize::from(effect.owner != JOINED && !is_outdated(spec, effect)),
    };
    let emptiest = spec
        .zones
        .iter()
        .min_by_key(|one| known.iter().filter(|(_, effect)| zone(effect) == *one).map(weight).sum::<usize>())?;
    let name = format!("{}-master-{}", observed.cloud.cluster, cx.suffix());
    let user_data =
        boot::user_data(&observed.cloud, spec, &[("master", &name), ("join", &boot::master_addresses(observed))]);
    journal::put(state, &name, &new(emptiest, user_data, cx))
}

/// Value of a journal entry's `owner` for a master's machine that has become a voter. Such a machine is terminated once
/// it is no longer a member.
const JOINED: &str = "member";

fn all_members_healthy(observed: &ObservedCloudState) -> bool {
    observed.members.iter().all(|member| member.voter && member.unresponsive_for.is_none())
}

/// Returns the master to remove from the cluster now, if any: a dead one, or else a surplus one. The leader is chosen
/// last, and transfers leadership first.
pub fn member_to_remove<'a>(state: &State, observed: &'a ObservedCloudState) -> Option<&'a ObservedMasterHealth> {
    if !observed.has_current_list() {
        return None;
    }
    let spec = CloudClusterSpec::from_state(state)?;
    let ours =
        Vec::from_iter(observed.members.iter().filter_map(|member| Some((member, journal::get(state, &member.name)?))));
    let dead = ours.iter().find(|(member, effect)| {
        member.unresponsive_for.is_some_and(|silent| {
            silent > MACHINE_TIMEOUT || observed.gone.contains(&effect.outputs.id) || !effect.is_wanted()
        })
    });
    if let Some((member, _)) = dead {
        return Some(*member);
    }

    let masters_in_zone = |effect: &JournalEntry| ours.iter().filter(|(_, other)| zone(other) == zone(effect)).count();
    let surplus = ours
        .iter()
        .max_by_key(|(member, effect)| (is_outdated(&spec, effect), masters_in_zone(effect), !member.is_leader));
    // Clients must be able to reach the remaining masters through the load balancer.
    let is_balanced = journal::get(state, &api_name(&observed.cloud)).is_some_and(|api| {
        let has_all =
            matches!(&api.resource, DesiredCloudResource::Balancer(all) if all.targets.len() >= ours.len().max(2));
        has_all && api.phase == CloudResourcePhase::Done && observed.listed_ms - api.phase_ms >= HEALTHY_AFTER_MS
    });
    if observed.members.len() <= spec.masters.count || !all_members_healthy(observed) || !is_balanced {
        return None;
    }
    surplus.map(|(member, _)| *member)
}
