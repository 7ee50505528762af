//! The conditions of a pod that its node judges, in Kubernetes' words.

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::{Seen, whole_seconds};
use crate::containment::truncated;
use crate::runtime::State;
use crate::{plan, roles};

const OWN: [&str; 7] = [
    "PodReadyToStartContainers",
    "Initialized",
    "Ready",
    "ContainersReady",
    "PodScheduled",
    "PodResizePending",
    "PodResizeInProgress",
];

/// Status, reason, message.
type Judgement = (bool, &'static str, String);

const YES: Judgement = (true, "", String::new());

/// What the conditions are judged by.
pub struct Facts<'a> {
    pub phase: &'a str,
    pub sandbox_runs: bool,
    pub inits: &'a [core::ContainerStatus],
    pub mains: &'a [core::ContainerStatus],
}

/// The node's own conditions, then those of others as they stand.
pub fn conditions(seen: &Seen<'_>, facts: &Facts<'_>) -> Vec<core::PodCondition> {
    let containers_ready = containers_ready(seen.pod, facts);
    let earlier: &[core::PodCondition] = seen.previous.and_then(|old| old.conditions.as_deref()).unwrap_or_default();
    let assigned = seen.pod.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    let ready = if containers_ready.0 { gates(seen.pod, assigned) } else { containers_ready.clone() };
    let sandbox = (facts.sandbox_runs, "", String::new());
    let judged = [sandbox, initialized(seen.pod, facts), ready, containers_ready, YES];
    let judged = judged.map(Some).into_iter().chain([resize_pending(seen), resize_in_progress(seen)]);
    let own = OWN.iter().zip(judged).filter_map(|(type_, judged)| Some((type_, judged?))).map(
        |(type_, (holds, reason, message))| {
            let status = if holds { "True" } else { "False" };
            let old = earlier.iter().chain(assigned).find(|old| old.type_ == *type_ && old.status == status);
            let since = old.and_then(|old| old.last_transition_time.clone());
            core::PodCondition {
                type_: (*type_).to_owned(),
                status: status.to_owned(),
                reason: Some(reason.to_owned()).filter(|text| !text.is_empty()),
                message: Some(message).filter(|text| !text.is_empty()),
                last_transition_time: Some(since.unwrap_or_else(|| at(seen.now))),
                observed_generation: seen.pod.metadata.generation,
                ..Default::default()
            }
        },
    );
    let others = assigned.iter().filter(|condition| !OWN.contains(&condition.type_.as_str())).cloned();
    own.chain(others).collect()
}

fn resize_pending(seen: &Seen<'_>) -> Option<Judgement> {
    let lack = seen.memory.lack.as_ref()?;
    Some((true, if lack.is_final { "Infeasible" } else { "Deferred" }, lack.message.clone()))
}

fn resize_in_progress(seen: &Seen<'_>) -> Option<Judgement> {
    let newest = plan::latest(seen.containers);
    let behind = roles::lasting(seen.pod).find_map(|wanted| {
        newest
            .get(wanted.name.as_str())
            .filter(|one| one.state == State::Running && seen.memory.is_to_resize(wanted, one))
    })?;
    Some(seen.memory.failures.get(&behind.id).map_or(YES, |failure| (true, failure.reason, failure.message.clone())))
}

fn at(now: Timestamp) -> Time {
    Time(whole_seconds(now))
}

fn listed(what: &str, names: &[&str]) -> String {
    format!("containers with {what} status: [{}]", names.join(" "))
}

/// Sidecars count, other init containers do not.
fn containers_ready(pod: &core::Pod, facts: &Facts<'_>) -> Judgement {
    match facts.phase {
        "Succeeded" => return (false, "PodCompleted", String::new()),
        "Failed" => return (false, "PodFailed", String::new()),
        _ => {}
    }
    let ready = |name: &str| facts.inits.iter().chain(facts.mains).any(|status| status.name == name && status.ready);
    let unready: Vec<&str> = roles::lasting(pod).map(|one| one.name.as_str()).filter(|name| !ready(name)).collect();
    if unready.is_empty() { YES } else { (false, "ContainersNotReady", listed("unready", &unready)) }
}

/// What others must say before the pod is ready.
fn gates(pod: &core::Pod, assigned: &[core::PodCondition]) -> Judgement {
    let gates = pod.spec.as_ref().and_then(|spec| spec.readiness_gates.as_deref()).unwrap_or_default();
    // Reversed, so that the first condition of a type counts.
    let assigned = std::collections::BTreeMap::from_iter(assigned.iter().rev().map(|one| (&one.type_, one)));
    let closed = gates.iter().filter_map(|gate| {
        let name = &gate.condition_type;
        match assigned.get(name) {
            None => Some(format!("corresponding condition of pod readiness gate {name:?} does not exist.")),
            Some(condition) if condition.status == "True" => None,
            Some(condition) => {
                Some(format!("the status of pod readiness gate {name:?} is not \"True\", but {}", condition.status))
            }
        }
    });
    let closed: Vec<String> = closed.collect();
    if closed.is_empty() { YES } else { (false, "ReadinessGatesNotReady", truncated(&closed.join(", ")).to_owned()) }
}

fn initialized(pod: &core::Pod, facts: &Facts<'_>) -> Judgement {
    if facts.phase == "Succeeded" {
        return (true, "PodCompleted", String::new());
    }
    let begun = |status: &core::ContainerStatus| {
        status.state.as_ref().is_some_and(|state| state.running.is_some() || state.terminated.is_some())
    };
    if facts.mains.iter().any(begun) {
        return YES;
    }
    let through = |init: &core::Container| {
        let status = facts.inits.iter().find(|status| status.name == init.name);
        status.is_some_and(|status| if roles::is_sidecar(init) { status.started == Some(true) } else { status.ready })
    };
    let names = roles::inits(pod).iter().filter(|init| !through(init)).map(|init| init.name.as_str());
    let incomplete: Vec<&str> = names.collect();
    if incomplete.is_empty() { YES } else { (false, "ContainersNotInitialized", listed("incomplete", &incomplete)) }
}
