//! Decides what to do next about one pod: desired pod × observed containers × what is remembered × now → actions. Pure.
//!
//! ```text
//!   no sandbox ─► Sandbox ─► each init container to its end ─► the main ones
//!   each:         Pull ─► Run ─► PostStart ─► (exits) ─► back-off ─► Run, attempt + 1
//!   order Stop ─► End, PreStop ─► Signal ─► grace ─► Kill ─► Remove each ─► Release ─► gone
//! ```
//!
//! Here: the pod as a whole and single containers. `init`: what prepares it; `ending`: how containers stop; `restart`: which run
//! again, `back_off`: when. Not here: how an action is carried out, and whether a pod should be on this node. Invariants: the plan
//! of a pod whose actions were carried out is empty; restart count and back-off stand in the labels of the containers, so a
//! restarted kubelet goes on where it was; a finished pod never runs again.

mod back_off;
mod ending;
mod init;
mod resize;
mod restart;

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;

use crate::runtime::{Container, Role, State, label};
use crate::{podspec, roles};

pub use back_off::{BACK_OFF_STEP_MAX, after, back_off, pull_at, retry_at};
pub use ending::{Ending, Hook, Why};
pub use init::is_through;
pub use restart::{restarts, restarts_after};

/// How long a failed pull is shown as itself before it is shown as backing off.
pub const PULL_ERROR_SHOWN_SECONDS: i64 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    Run,
    /// The pod is deleted, or absent from a confirmed full assignment.
    Stop {
        grace_seconds: i64,
        since: Timestamp,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ImageState {
    Pulling,
    Ready,
    Failed { reason: &'static str, message: String, at: Timestamp, tries: u32 },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    pub reason: &'static str,
    pub message: String,
    pub at: Timestamp,
    pub tries: u32,
}

/// What looking at the engine cannot tell.
#[derive(Debug, Clone, Default)]
pub struct Memory {
    /// Once it is to stop: whether proxies may still send to it.
    pub drains: Option<bool>,
    /// By container name.
    pub images: BTreeMap<String, ImageState>,
    /// By container name; the sandbox's under `label::SANDBOX`, that of a resize under the container's id.
    pub failures: BTreeMap<String, Failure>,
    /// Running containers that have started, as far as their startup probes say, by id.
    pub started: BTreeSet<String>,
    /// Those that are ready, by id.
    pub ready: BTreeSet<String>,
    /// Running containers that must not go on, by id.
    pub ill: BTreeMap<String, Why>,
    /// Kept on disk: how far the postStart hooks are, by container id.
    pub post_start: BTreeMap<String, Hook>,
    /// Kept on disk: how far the ends of running containers are, by id.
    pub endings: BTreeMap<String, Ending>,
    /// Kept on disk: the pod has ended for good.
    pub finished: bool,
    /// Kept on disk: when its node ended it, if it did, and with how many seconds of grace.
    pub ended: Option<(Timestamp, i64)>,
    /// Kept on disk: the resources that running containers were given in place, by id.
    pub resized: BTreeMap<String, core::ResourceRequirements>,
    /// Why it is not given what it asks for now.
    pub lack: Option<crate::allocation::Lack>,
    /// It runs at most once, and has no grant.
    pub ungranted: bool,
    /// Set while the guard is terminating the pod: the time until its lease expires.
    pub lease_grace_left: Option<std::time::Duration>,
    /// The containers that it had then, by id: their end was no crash.
    pub fenced: BTreeSet<String>,
    /// Kept on disk: it has ended because its time was over; its status tells so from then on.
    pub exceeded: bool,
    /// Kept on disk: the newest attempt of each container that was ever seen, by name.
    pub attempts: BTreeMap<String, u32>,
    /// The newest sandbox was restarted from outside, which has cut its containers off the network.
    pub sandbox_restarted: bool,
}

impl Memory {
    /// The clock may have been set back: nothing has happened later than now, or what waits for it would wait that much longer.
    pub fn rewind(&mut self, now: Timestamp) {
        let failures = self.failures.values_mut().map(|failure| &mut failure.at);
        let endings =
            self.endings.values_mut().flat_map(|ending| ending.signalled.iter_mut().chain([&mut ending.since]));
        let pulls = self.images.values_mut().filter_map(|image| match image {
            ImageState::Failed { at, .. } => Some(at),
            _ => None,
        });
        failures.chain(endings).chain(pulls).for_each(|at| *at = now.min(*at));
    }

    /// Whether a running container is past its postStart hook.
    pub fn is_begun(&self, container: &Container) -> bool {
        container.label(label::POST_START).is_empty() || self.post_start.get(&container.id) == Some(&Hook::Ended)
    }
}

pub struct Given<'a> {
    /// `None`: only its containers are known.
    pub pod: Option<&'a core::Pod>,
    pub order: Order,
    pub containers: &'a [Container],
    pub memory: &'a Memory,
    /// When this node took the pod on: its deadline counts from then.
    pub begun: Timestamp,
    pub now: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Prepare volumes and files, take an address, create and start the sandbox.
    Sandbox {
        attempt: u32,
    },
    /// Make sure of the image, in the background.
    Pull {
        container: String,
    },
    /// Create and start.
    Run {
        container: String,
        attempt: u32,
        step: u32,
    },
    /// Give it the resources that its pod says.
    Resize {
        id: String,
    },
    /// Run its postStart hook, in the background.
    PostStart {
        id: String,
    },
    /// It is to end: remember since when, and tell the message.
    End {
        id: String,
        ending: Ending,
        message: String,
    },
    /// Run its preStop hook, in the background, for no longer than this.
    PreStop {
        id: String,
        seconds: i64,
    },
    /// Ask it to stop.
    Signal {
        id: String,
    },
    Kill {
        id: String,
    },
    Remove {
        id: String,
    },
    /// Remove volumes and files, give the address back: nothing of the pod is left.
    Release,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Plan {
    pub actions: Vec<Action>,
    /// Look again then, even if nothing happens.
    pub again: Option<Timestamp>,
    /// The pod's work is over; what still runs of it ends.
    pub finished: bool,
    /// Its time is over.
    pub exceeded: bool,
}

impl Plan {
    fn act(&mut self, action: Action) {
        self.actions.push(action);
    }
    fn look_at(&mut self, at: Timestamp) {
        self.again = Some(self.again.map_or(at, |again| again.min(at)));
    }
}

/// The hash of what may change in a container of a running pod: its image.
pub fn spec_hash(container: &core::Container) -> String {
    let text = format!("{}\0{}", container.name, container.image.as_deref().unwrap_or_default());
    hex::encode(&ring::digest::digest(&ring::digest::SHA256, text.as_bytes()).as_ref()[..8])
}

/// The newest container of each name, sandboxes under `label::SANDBOX`.
pub fn latest(containers: &[Container]) -> BTreeMap<&str, &Container> {
    let mut newest: BTreeMap<&str, &Container> = BTreeMap::new();
    for container in containers {
        let entry = newest.entry(container.label(label::CONTAINER)).or_insert(container);
        if container.attempt() >= entry.attempt() {
            *entry = container;
        }
    }
    newest
}

pub fn plan(given: &Given<'_>) -> Plan {
    let mut plan = Plan::default();
    let running = || given.containers.iter().filter(|container| container.state == State::Running);
    match (given.order, given.pod) {
        _ if given.memory.lease_grace_left.is_some() => {}
        // The guard does the same; this is for when it was killed.
        _ if given.memory.ungranted && running().next().is_some() => {
            running().for_each(|container| plan.act(Action::Kill { id: container.id.clone() }));
        }
        (Order::Stop { grace_seconds, since }, _) => {
            if ending::all(given, since, grace_seconds, &mut plan) {
                let (sandboxes, others): (Vec<_>, Vec<_>) = given.containers.iter().partition(|c| c.is_sandbox());
                for container in others.iter().chain(&sandboxes) {
                    plan.act(Action::Remove { id: container.id.clone() });
                }
                plan.act(Action::Release);
            }
        }
        (Order::Run, Some(pod)) => run(given, pod, &mut plan),
        // Containers without an order: another assignment may still name them.
        (Order::Run, None) => {}
    }
    plan
}

fn run(given: &Given<'_>, pod: &core::Pod, plan: &mut Plan) {
    let newest = latest(given.containers);
    let over = given.memory.finished || is_over(pod, given.memory, &newest);
    plan.exceeded = !over && is_exceeded(given, pod, plan);
    plan.finished = over || plan.exceeded;
    if plan.finished {
        let (since, grace_seconds) = given.memory.ended.unwrap_or((given.now, roles::grace_seconds(pod)));
        if ending::all(given, since, grace_seconds, plan) {
            for sandbox in given.containers.iter().filter(|c| c.state == State::Running) {
                plan.act(Action::Kill { id: sandbox.id.clone() });
            }
        }
        return;
    }
    remove_old(given, &newest, plan);
    match newest.get(label::SANDBOX) {
        Some(sandbox) if sandbox.state == State::Running && !given.memory.sandbox_restarted => {
            for wanted in podspec::ephemeral(pod) {
                once(given, &wanted.name, newest.get(wanted.name.as_str()).copied(), plan);
            }
            if init::forward(given, pod, sandbox, &newest, plan) {
                // Until the postStart hook of a container has ended, those after it do not begin.
                let mut held = false;
                for wanted in roles::mains(pod) {
                    let coming = keep(given, pod, wanted, newest.get(wanted.name.as_str()).copied(), held, plan);
                    held |= coming && wanted.lifecycle.as_ref().is_some_and(|hooks| hooks.post_start.is_some());
                }
            }
        }
        _ if given.memory.ungranted => {}
        old => replace_sandbox(given, pod, old.copied(), plan),
    }
}

/// All main containers have ended for good, or one that prepares them has failed for good.
fn is_over(pod: &core::Pod, memory: &Memory, newest: &BTreeMap<&str, &Container>) -> bool {
    let ended = |wanted: &core::Container| {
        let present = newest.get(wanted.name.as_str()).filter(|present| present.state == State::Exited)?;
        (!runs_again(memory, pod, wanted, present)).then_some(present.code())
    };
    roles::mains(pod).iter().all(|main| ended(main).is_some())
        || roles::inits(pod).iter().any(|init| ended(init).is_some_and(|code| code != 0))
}

/// Whether the container was stopped for another to be made of what its pod says now: then how it ended says nothing.
pub fn is_replaced(memory: &Memory, wanted: &core::Container, ended: &Container) -> bool {
    memory.endings.contains_key(&ended.id)
        && (ended.label(label::SPEC_HASH) != spec_hash(wanted) || resize::needs_restart(memory, wanted, ended))
}

/// Whether an exited container is started again. One that the kubelet stopped, for a failed probe or a new sandbox, has not
/// completed, whatever its exit code.
pub fn runs_again(memory: &Memory, pod: &core::Pod, wanted: &core::Container, ended: &Container) -> bool {
    let was_stopped = ended.role() == Role::Main && memory.endings.contains_key(&ended.id);
    restarts(pod, ended, wanted)
        || is_replaced(memory, wanted, ended)
        || (was_stopped && restart::restarts_when_ill(pod, wanted))
}

/// The pod has a deadline, and that is past.
fn is_exceeded(given: &Given<'_>, pod: &core::Pod, plan: &mut Plan) -> bool {
    let seconds = pod.spec.as_ref().and_then(|spec| spec.active_deadline_seconds);
    let deadline = seconds.map(|seconds| after(given.begun, seconds)).filter(|deadline| given.now < *deadline);
    if let Some(deadline) = deadline {
        plan.look_at(deadline);
    }
    seconds.is_some() && deadline.is_none()
}

/// Keeps the present and the previous container of each name; of sandboxes only the newest.
fn remove_old(given: &Given<'_>, newest: &BTreeMap<&str, &Container>, plan: &mut Plan) {
    let mut kept: BTreeSet<(&str, u32)> = BTreeSet::new();
    for (name, container) in newest {
        kept.insert((name, container.attempt()));
        if *name != label::SANDBOX
            && let Some(before) = given
                .containers
                .iter()
                .filter(|c| c.label(label::CONTAINER) == *name && c.attempt() < container.attempt())
                .map(Container::attempt)
                .max()
        {
            kept.insert((name, before));
        }
    }
    for container in given.containers {
        if !kept.contains(&(container.label(label::CONTAINER), container.attempt())) {
            plan.act(Action::Remove { id: container.id.clone() });
        } else if container.state == State::Running
            && newest.get(container.label(label::CONTAINER)).is_some_and(|newest| newest.id != container.id)
        {
            // `docker restart` or `docker start` has revived a container that was replaced.
            plan.act(Action::Kill { id: container.id.clone() });
        }
    }
}

/// The network is gone with the sandbox: end what hangs on it, then make a new one.
fn replace_sandbox(given: &Given<'_>, pod: &core::Pod, old: Option<&Container>, plan: &mut Plan) {
    if !ending::all(given, given.now, roles::grace_seconds(pod), plan) {
        return;
    }
    if let Some(failure) = given.memory.failures.get(label::SANDBOX)
        && retry_at(failure) > given.now
    {
        plan.look_at(retry_at(failure));
        return;
    }
    let mut attempt = 0;
    if let Some(old) = old {
        attempt = old.attempt() + 1;
        plan.act(Action::Remove { id: old.id.clone() });
    }
    plan.act(Action::Sandbox { attempt });
}

/// One container of a pod whose sandbox runs; `held`: it does not begin yet. Says whether it is about to begin or to be past its
/// postStart hook.
fn keep(
    given: &Given<'_>,
    pod: &core::Pod,
    wanted: &core::Container,
    present: Option<&Container>,
    held: bool,
    plan: &mut Plan,
) -> bool {
    let Some(present) = present else {
        // None, or it was removed by somebody else: that counts as a restart.
        let attempt = given.memory.attempts.get(&wanted.name).map_or(0, |seen| seen + 1);
        return start(given, &wanted.name, attempt, 0, held, plan);
    };
    let changed = present.label(label::SPEC_HASH) != spec_hash(wanted)
        || match present.state {
            State::Running => resize::needs_restart(given.memory, wanted, present),
            _ => is_replaced(given.memory, wanted, present),
        };
    match present.state {
        // A kubelet died between creation and start.
        State::Created => plan.act(Action::Remove { id: present.id.clone() }),
        State::Running => return run_on(given, pod, wanted, present, changed, plan),
        State::Exited if !runs_again(given.memory, pod, wanted, present) => return false,
        State::Exited if changed => return start(given, &wanted.name, present.attempt() + 1, 0, held, plan),
        State::Exited if given.memory.fenced.contains(&present.id) => {
            return start(given, &wanted.name, present.attempt() + 1, 0, held, plan);
        }
        State::Exited => {
            let (at, _, step) = back_off(present);
            if at > given.now {
                plan.look_at(at);
                return false;
            }
            return start(given, &wanted.name, present.attempt() + 1, step, held, plan);
        }
    }
    true
}

/// A running container goes on, unless it must end. Says whether its postStart hook is yet to end.
fn run_on(
    given: &Given<'_>,
    pod: &core::Pod,
    wanted: &core::Container,
    present: &Container,
    changed: bool,
    plan: &mut Plan,
) -> bool {
    let why = given.memory.ill.get(&present.id).copied().or(changed.then_some(Why::Changed));
    let begun = given.memory.endings.get(&present.id).cloned();
    let ending = begun.or_else(|| why.map(|why| Ending::new(given.now, why.grace_seconds(pod, wanted))));
    if let Some(ending) = ending {
        let message = || why.map_or_else(String::new, |why| why.message(pod, wanted, present.role()));
        ending::one(given, present, ending, message, false, plan);
        return false;
    }
    resize::in_place(given, wanted, present, plan);
    let hooked = !given.memory.is_begun(present);
    if hooked && !given.memory.post_start.contains_key(&present.id) {
        plan.act(Action::PostStart { id: present.id.clone() });
    }
    hooked
}

/// An ephemeral container: it is never started again, also when it is gone.
fn once(given: &Given<'_>, name: &str, present: Option<&Container>, plan: &mut Plan) {
    match present {
        None if !given.memory.attempts.contains_key(name) => {
            start(given, name, 0, 0, false, plan);
        }
        Some(present) if present.state == State::Created => plan.act(Action::Remove { id: present.id.clone() }),
        _ => {}
    }
}

/// Says whether it is about to begin, rather than to be tried again later.
fn start(given: &Given<'_>, name: &str, attempt: u32, step: u32, held: bool, plan: &mut Plan) -> bool {
    let name = name.to_owned();
    if let Some(failure) = given.memory.failures.get(&name)
        && retry_at(failure) > given.now
    {
        plan.look_at(retry_at(failure));
        return false;
    }
    match given.memory.images.get(&name) {
        None => plan.act(Action::Pull { container: name }),
        Some(ImageState::Pulling) => {}
        Some(ImageState::Ready) if held => {}
        Some(ImageState::Ready) => plan.act(Action::Run { container: name, attempt, step }),
        Some(ImageState::Failed { at: failed, tries, .. }) => {
            let at = pull_at(*failed, *tries);
            if at > given.now {
                plan.look_at(at);
                // The status turns from "failed" to "backing off" meanwhile.
                let shown = after(*failed, PULL_ERROR_SHOWN_SECONDS);
                if shown > given.now {
                    plan.look_at(shown);
                }
            } else {
                plan.act(Action::Pull { container: name });
            }
            return false;
        }
    }
    true
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
