//! As many masters as the spec says, each in another zone, behind one address; new ones for the dead and for the outdated.
//!
//! **Invariant:** one change at a time; a living master leaves only when all others answer and its successor votes. Masters that
//! were joined by hand count, and are never touched.

use std::collections::BTreeMap;
use std::time::Duration;

use state::{Command, State};

use super::journal::{self, Effect, Phase};
use super::model::{API_PORT, Balancer, Cause, Listener, Machine, Resource, Target};
use super::spec::Spec;
use super::{JOINS_WITHIN_MS, SILENCE_MAX, Seen, Settings, boot};
use crate::Context;

const DISK_GIB: u32 = 30;
/// By then the slowest load balancer uses a new target.
const HEALTHY_AFTER_MS: i64 = 3 * 60_000;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    pub id: u64,
    pub name: String,
    /// Of its API.
    pub address: String,
    pub voter: bool,
    pub leads: bool,
    /// For how long it has not answered.
    pub silent: Option<Duration>,
}

pub fn api_name(cloud: &Settings) -> String {
    format!("{}-api", cloud.cluster)
}

/// Of the one that `hactl cloud up` makes itself.
pub fn first_name(cloud: &Settings) -> String {
    format!("{}-master-first", cloud.cluster)
}

pub fn api(spec: &Spec, targets: Vec<Target>) -> Resource {
    let listener = Listener {
        protocol: "TCP".into(),
        port: API_PORT,
        node_port: API_PORT,
        sources: spec.api_from.clone(),
        health_port: API_PORT,
        health_seconds: 5,
        ..Listener::default()
    };
    Resource::Balancer(Balancer { listeners: vec![listener], targets, ..Balancer::default() })
}

pub fn machine(spec: &Spec, zone: &str, user_data: String) -> Resource {
    let (machine_type, image) = (spec.masters.machine_type.clone(), spec.masters.image.clone());
    Resource::Machine(Machine {
        zone: zone.into(),
        machine_type,
        image,
        disk_gib: DISK_GIB,
        spot: false,
        user_data,
        instance_identity: spec.instance_identity,
    })
}

fn zone(effect: &Effect) -> &str {
    if let Resource::Machine(machine) = &effect.resource { &machine.zone } else { "" }
}

fn is_outdated(spec: &Spec, effect: &Effect) -> bool {
    effect.revision != spec.revision(None) || !spec.zones.iter().any(|one| one == zone(effect))
}

pub(super) fn plan(root: &State, seen: &Seen, cx: &mut Context) -> Vec<Command> {
    let Some(spec) = Spec::of(root).filter(|_| seen.is_current() && !seen.members.is_empty()) else {
        return Vec::new();
    };
    let known = journal::all(root, "machine");
    let voters = seen.members.iter().filter(|member| member.voter).filter_map(|member| seen.instance(&member.name));
    let targets = Vec::from_iter(voters.filter(|one| !one.stopping && !one.address.is_empty()).map(|one| one.target()));
    let balanced = (!targets.is_empty()).then(|| journal::want(root, &api_name(&seen.cloud), api(&spec, targets), cx));
    Vec::from_iter(balanced.flatten().into_iter().chain(step(root, seen, &spec, &known, cx)))
}

fn step(root: &State, seen: &Seen, spec: &Spec, known: &BTreeMap<String, Effect>, cx: &mut Context) -> Option<Command> {
    let member = |name: &str| seen.members.iter().find(|member| member.name == name);
    let new = |zone, user_data, cx: &Context| Effect {
        revision: spec.revision(None),
        ..Effect::new(machine(spec, zone, user_data), cx)
    };
    let first = first_name(&seen.cloud);
    if member(&first).is_some() && !known.contains_key(&first) {
        let instance = seen.instance(&first)?;
        let mut adopted = Effect { phase: Phase::Done, ..new(&instance.zone, String::new(), cx) };
        adopted.made.id.clone_from(&instance.id);
        return journal::put(root, &first, &adopted);
    }
    let wanted = known.iter().filter(|(_, effect)| effect.is_wanted());
    let (former, wanted): (Vec<_>, Vec<_>) =
        wanted.partition(|(name, effect)| effect.owner == JOINED && member(name).is_none());
    // After a recovery their disks may hold what this one lacks.
    let is_whole = seen.members.len() >= spec.masters.count && is_calm(seen);
    if let Some((name, _)) = former.iter().find(|(name, _)| is_whole || seen.instance(name).is_none()) {
        return journal::unwant(root, name, cx);
    }
    if let Some((name, effect)) = wanted.iter().find(|(name, _)| member(name).is_none_or(|member| !member.voter)) {
        let is_late = cx.now_ms() - effect.phase_ms > JOINS_WITHIN_MS;
        let is_refused = effect.trouble().is_some_and(|problem| problem.cause == Cause::QuotaExceeded)
            && cx.now_ms() - effect.phase_ms > 60_000;
        return journal::unwant(root, name, cx)
            .filter(|_| member(name).is_none() && (is_late || is_refused || is_outdated(spec, effect)));
    }
    if let Some((name, effect)) = wanted.iter().find(|(_, effect)| effect.owner != JOINED) {
        return journal::put(root, name, &Effect { owner: JOINED.into(), ..(*effect).clone() });
    }
    let is_renewed = wanted.iter().any(|(_, effect)| is_outdated(spec, effect));
    if seen.members.len() >= spec.masters.count + usize::from(is_renewed) || !is_calm(seen) {
        return None;
    }
    // A zone that has just given none counts as fuller.
    let weight = |(name, effect): (&String, &Effect)| match member(name) {
        Some(_) => usize::from(!is_outdated(spec, effect)),
        None => 2 * usize::from(effect.owner != JOINED && !is_outdated(spec, effect)),
    };
    let emptiest = spec
        .zones
        .iter()
        .min_by_key(|one| known.iter().filter(|(_, effect)| zone(effect) == *one).map(weight).sum::<usize>())?;
    let name = format!("{}-master-{}", seen.cloud.cluster, cx.suffix());
    let user_data = boot::user_data(&seen.cloud, spec, &[("master", &name), ("join", &boot::masters(seen))]);
    journal::put(root, &name, &new(emptiest, user_data, cx))
}

/// `Effect::owner` of a machine that has been seen to vote: when it is no member any more, it is ended.
const JOINED: &str = "member";

fn is_calm(seen: &Seen) -> bool {
    seen.members.iter().all(|member| member.voter && member.silent.is_none())
}

/// The member to take out of the cluster now. The leader is the last, and hands over first.
pub fn dismissed<'a>(root: &State, seen: &'a Seen) -> Option<&'a Member> {
    let spec = Spec::of(root).filter(|_| seen.is_current())?;
    let ours =
        Vec::from_iter(seen.members.iter().filter_map(|member| Some((member, journal::get(root, &member.name)?))));
    let dead = ours.iter().find(|(member, effect)| {
        member
            .silent
            .is_some_and(|silent| silent > SILENCE_MAX || seen.gone.contains(&effect.made.id) || !effect.is_wanted())
    });
    let company = |effect: &Effect| ours.iter().filter(|(_, other)| zone(other) == zone(effect)).count();
    let surplus =
        ours.iter().max_by_key(|(member, effect)| (is_outdated(&spec, effect), company(effect), !member.leads));
    // Users must have a way to those that stay.
    let is_balanced = journal::get(root, &api_name(&seen.cloud)).is_some_and(|api| {
        let has_all = matches!(&api.resource, Resource::Balancer(all) if all.targets.len() >= ours.len().max(2));
        has_all && api.phase == Phase::Done && seen.listed_ms - api.phase_ms >= HEALTHY_AFTER_MS
    });
    dead.or(surplus.filter(|_| seen.members.len() > spec.masters.count && is_calm(seen) && is_balanced))
        .map(|(member, _)| *member)
}
