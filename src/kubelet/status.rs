//! The status of a pod out of what was observed and remembered, in Kubernetes' words. Pure.
//!
//! Here: the pod as a whole and its phase; `containers`: each of them; `conditions`. Invariants: a phase never goes back from
//! Succeeded or Failed; conditions that others own are kept; a condition's transition time moves only when its status does.

mod conditions;
mod containers;

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::plan::{self, Memory, Order};
use crate::runtime::{Container, State, label};
use crate::{podspec, roles};

pub const DEADLINE_EXCEEDED: (&str, &str) =
    ("DeadlineExceeded", "Pod was active on the node longer than the specified deadline");
/// What a container is taken for to have ended with that is gone without a trace.
const VANISHED: i32 = 137;

pub struct Seen<'a> {
    pub pod: &'a core::Pod,
    pub order: Order,
    pub containers: &'a [Container],
    pub memory: &'a Memory,
    /// Termination messages by container id.
    pub messages: &'a BTreeMap<String, String>,
    /// Registry digests by image id.
    pub digests: &'a BTreeMap<String, String>,
    pub previous: Option<&'a core::PodStatus>,
    pub pod_ip: Option<String>,
    pub host_ip: String,
    pub now: Timestamp,
}

pub fn status(seen: &Seen<'_>) -> core::PodStatus {
    let newest = plan::latest(seen.containers);
    let of = |wanted: &core::Container| {
        let role = roles::role(seen.pod, &wanted.name);
        containers::status(seen, wanted, role, newest.get(wanted.name.as_str()).copied())
    };
    let inits: Vec<_> = roles::inits(seen.pod).iter().map(of).collect();
    let mains: Vec<_> = roles::mains(seen.pod).iter().map(of).collect();
    // They run once, and are neither ready nor started: nothing waits for them.
    let ephemeral = podspec::ephemeral(seen.pod)
        .iter()
        .map(|wanted| core::ContainerStatus { started: None, ..of(&podspec::as_container(wanted)) });
    let ephemeral: Vec<_> = ephemeral.collect();
    let sandbox = newest.get(label::SANDBOX).copied();
    let is_through = sandbox.is_some_and(|sandbox| plan::is_through(seen.pod, sandbox, &newest));
    let (phase, told) = phase(seen, &inits, &mains, is_through);
    let sandbox_runs = sandbox.is_some_and(|sandbox| sandbox.state == State::Running);
    // A finished pod still shows the address that it has released.
    let released_ip = || seen.previous.filter(|_| seen.memory.finished)?.pod_ip.clone();
    let ip = seen.pod_ip.clone().filter(|_| sandbox.is_some()).or_else(released_ip);
    let start = seen.previous.and_then(|old| old.start_time.clone()).unwrap_or_else(|| Time(whole_seconds(seen.now)));
    let facts = conditions::Facts { phase: &phase, sandbox_runs, inits: &inits, mains: &mains };
    let (reason, message) = told.unzip();
    core::PodStatus {
        conditions: Some(conditions::conditions(seen, &facts)),
        container_statuses: Some(mains),
        init_container_statuses: (!inits.is_empty()).then_some(inits),
        ephemeral_container_statuses: (!ephemeral.is_empty()).then_some(ephemeral),
        host_ip: Some(seen.host_ip.clone()),
        host_ips: Some(vec![core::HostIP { ip: seen.host_ip.clone() }]),
        pod_ips: ip.clone().map(|ip| vec![core::PodIP { ip }]),
        pod_ip: ip,
        observed_generation: seen.pod.metadata.generation,
        phase: Some(phase),
        reason,
        message,
        qos_class: Some(podspec::qos_class(seen.pod).to_owned()),
        start_time: Some(start),
        ..Default::default()
    }
}

fn whole_seconds(at: Timestamp) -> Timestamp {
    Timestamp::from_second(at.as_second()).unwrap_or(at)
}

/// Where a container stands, seen over its restarts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stand {
    /// It has never run.
    Ahead,
    Runs,
    Ended {
        well: bool,
        again: bool,
    },
}

fn stand(seen: &Seen<'_>, wanted: &core::Container, status: &core::ContainerStatus) -> Stand {
    let state = status.state.clone().unwrap_or_default();
    let last = status.last_state.clone().unwrap_or_default();
    let own = seen.containers.iter().filter(|container| container.label(label::CONTAINER) == wanted.name);
    let present = own.max_by_key(|container| container.attempt());
    let exited = present.filter(|present| present.state == State::Exited);
    let restarts = exited.is_some_and(|present| plan::runs_again(seen.memory, seen.pod, wanted, present));
    let vanished = present.is_none() && seen.memory.attempts.contains_key(&wanted.name);
    let code = match (state.running, state.terminated, last.terminated) {
        (Some(_), ..) => return Stand::Runs,
        (_, Some(end), _) | (_, None, Some(end)) => Some(end.exit_code),
        _ => vanished.then_some(VANISHED),
    };
    let Some(code) = code else { return Stand::Ahead };
    let again = seen.order == Order::Run && (restarts || plan::restarts_after(seen.pod, wanted, code));
    Stand::Ended { well: code == 0, again }
}

/// The phase, and why it is that where there is more to say.
fn phase(
    seen: &Seen<'_>,
    inits: &[core::ContainerStatus],
    mains: &[core::ContainerStatus],
    is_through: bool,
) -> (String, Option<(String, String)>) {
    let assigned = seen.pod.status.as_ref();
    let ended = |status: &&core::PodStatus| matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
    if let Some(end) = [seen.previous, assigned].into_iter().flatten().find(ended) {
        let told = end.reason.clone().zip(end.message.clone());
        return (end.phase.clone().unwrap_or_default(), told);
    }
    if seen.memory.exceeded {
        // Not before its containers have ended: another pod is made in its place then.
        if seen.containers.iter().any(|one| one.state == State::Running && !one.is_sandbox()) {
            let before = seen.previous.and_then(|status| status.phase.clone());
            return (before.unwrap_or_else(|| "Running".to_owned()), None);
        }
        let (reason, message) = DEADLINE_EXCEEDED;
        return ("Failed".to_owned(), Some((reason.to_owned(), message.to_owned())));
    }
    let inits = roles::inits(seen.pod).iter().zip(inits).map(|(init, status)| {
        let sidecar = roles::is_sidecar(init);
        (sidecar, stand(seen, init, status), status.started == Some(true))
    });
    let inits: Vec<(bool, Stand, bool)> = inits.collect();
    let mains: Vec<Stand> =
        roles::mains(seen.pod).iter().zip(mains).map(|(main, status)| stand(seen, main, status)).collect();
    (overall(seen.order != Order::Run, &inits, &mains, is_through).to_owned(), None)
}

/// Of init containers: whether each is a sidecar, where it stands, whether it has started.
fn overall(stopping: bool, inits: &[(bool, Stand, bool)], mains: &[Stand], is_through: bool) -> &'static str {
    let failed = |(sidecar, stand, _): &(bool, Stand, bool)| {
        !sidecar && matches!(stand, Stand::Ended { well: false, again: false })
    };
    let unprepared = |(sidecar, stand, started): &(bool, Stand, bool)| match stand {
        Stand::Ahead => true,
        Stand::Runs if *sidecar => !is_through && !started,
        Stand::Runs => true,
        Stand::Ended { .. } => false,
    };
    let runs = mains.contains(&Stand::Runs) || inits.iter().any(|(_, stand, _)| *stand == Stand::Runs);
    let well = mains.iter().all(|main| matches!(main, Stand::Ended { well: true, .. }));
    let over = if well { "Succeeded" } else { "Failed" };
    match () {
        // Whatever has not run by now never will.
        () if stopping && !runs => over,
        () if !runs && inits.iter().any(failed) => "Failed",
        () if inits.iter().any(unprepared) || mains.contains(&Stand::Ahead) => "Pending",
        () if runs || mains.iter().any(|main| matches!(main, Stand::Ended { again: true, .. })) => "Running",
        () => over,
    }
}

#[cfg(test)]
#[path = "status_tests.rs"]
mod tests;
