//! How running containers end: preStop hook, signal, grace, kill; sidecars after what they serve.
//!
//! ```text
//!   End (said) ─► PreStop ─► its turn ─► Signal ─► grace is over ─► Kill
//! ```
//! Invariant: one grace counts for all of it, from when the end was decided; only what comes after the signal has a little time
//! of its own.

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use serde::{Deserialize, Serialize};

use super::{Action, Given, Plan, after, restart};
use crate::roles;
use crate::runtime::{Container, Role, State, label};

/// What every container has between its signal and being killed.
const SIGNAL_SECONDS_MIN: i64 = 2;

/// How far a hook is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Hook {
    #[default]
    Due,
    Running,
    Ended,
}

/// How far the end of a running container is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ending {
    /// When it was decided.
    pub since: Timestamp,
    pub grace_seconds: i64,
    pub hook: Hook,
    pub signalled: Option<Timestamp>,
}

impl Ending {
    pub fn new(since: Timestamp, grace_seconds: i64) -> Ending {
        Ending { since, grace_seconds, hook: Hook::Due, signalled: None }
    }
    fn deadline(&self) -> Timestamp {
        after(self.since, self.grace_seconds)
    }
}

/// Why a single container ends while its pod lives on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Why {
    Liveness,
    Startup,
    PostStart,
    Changed,
}

impl Why {
    /// What the event says of it.
    pub(super) fn message(self, pod: &core::Pod, wanted: &core::Container, role: Role) -> String {
        let name = &wanted.name;
        let what = match self {
            Why::PostStart => return "FailedPostStartHook".to_owned(),
            Why::Liveness => "failed liveness probe",
            Why::Startup => "failed startup probe",
            Why::Changed => "definition changed",
        };
        let again = self == Why::Changed || restart::restarts_when_ill(pod, wanted);
        match role {
            Role::Main if again => format!("Container {name} {what}, will be restarted"),
            Role::Main => format!("Container {name} {what}"),
            _ => format!("Init container {name} {what}"),
        }
    }

    /// What the container has until it is killed.
    pub(super) fn grace_seconds(self, pod: &core::Pod, wanted: &core::Container) -> i64 {
        let probe = match self {
            Why::Liveness => wanted.liveness_probe.as_ref(),
            Why::Startup => wanted.startup_probe.as_ref(),
            Why::PostStart | Why::Changed => None,
        };
        probe.and_then(|probe| probe.termination_grace_period_seconds).unwrap_or_else(|| roles::grace_seconds(pod))
    }
}

/// A pod behind a Service gets its signal so much later, when every proxy has heard that it goes.
const DRAIN_SECONDS: i64 = 1;

/// Ends all containers but sandboxes, each in its turn; whether none runs any more.
pub(super) fn all(given: &Given<'_>, since: Timestamp, grace_seconds: i64, plan: &mut Plan) -> bool {
    let running: Vec<&Container> =
        given.containers.iter().filter(|c| c.state == State::Running && !c.is_sandbox()).collect();
    let drained = after(since, DRAIN_SECONDS);
    let drains = given.memory.drains == Some(true) && given.now < drained && !running.is_empty();
    if drains {
        plan.look_at(drained);
    }
    for container in &running {
        let waits = drains || running.iter().any(|other| goes_before(other.role(), container.role()));
        let message = || format!("Stopping container {}", container.label(label::CONTAINER));
        one(given, container, Ending::new(since, grace_seconds), message, waits, plan);
    }
    running.is_empty()
}

/// A sidecar serves the main containers and the sidecars that began after it.
fn goes_before(other: Role, role: Role) -> bool {
    match (other, role) {
        (Role::Main, Role::Sidecar(_)) => true,
        (Role::Sidecar(other), Role::Sidecar(own)) => other > own,
        _ => false,
    }
}

/// Ends a running container as wished, or sooner if that was decided before; not before its turn, unless its grace is over.
pub(super) fn one(
    given: &Given<'_>,
    container: &Container,
    wish: Ending,
    message: impl FnOnce() -> String,
    waits: bool,
    plan: &mut Plan,
) {
    let id = || container.id.clone();
    let known = given.memory.endings.get(&container.id);
    if known.is_none() {
        plan.act(Action::End { id: id(), ending: wish.clone(), message: message() });
    }
    let deadline = known.map_or(wish.deadline(), |known| known.deadline().min(wish.deadline()));
    let ending = known.unwrap_or(&wish);
    let in_time = given.now < deadline;
    if let Some(signalled) = ending.signalled {
        let last = deadline.max(after(signalled, SIGNAL_SECONDS_MIN));
        return if given.now < last { plan.look_at(last) } else { plan.act(Action::Kill { id: id() }) };
    }
    let hooked = !container.label(label::PRE_STOP).is_empty() && ending.hook != Hook::Ended;
    if in_time && hooked && ending.hook == Hook::Due {
        let seconds = deadline.duration_since(given.now).as_secs().max(1);
        plan.act(Action::PreStop { id: id(), seconds });
    }
    if in_time && (hooked || waits) {
        return plan.look_at(deadline);
    }
    plan.act(Action::Signal { id: id() });
    plan.look_at(deadline.max(after(given.now, SIGNAL_SECONDS_MIN)));
}
