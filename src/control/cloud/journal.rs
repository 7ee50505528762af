//! Effects in the cloud, written down before they are tried: one record per resource, in a group that the API does not show.
//!
//! ```text
//! Wanted ─ensured─▶ Done ─(changed, or found amiss)─▶ Wanted
//! any ─▶ Unwanted ─removed─▶ Removed ─(a while later, removed once more)─▶ no record
//! ```
//!
//! The second removal finds what a leader asked for just before it died, and the cloud did not show yet at the first.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use state::{Command, Expect, Header, Key, Op, Put, Record, State};

use super::model::{Cause, Made, Problem, Resource};
use crate::{Context, emit, record};

const GROUP: &str = "hactl.io";
pub const EFFECTS: &str = "effects";
/// Between the two removals.
pub const SETTLE_MS: i64 = 60_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    Wanted,
    Done,
    Unwanted,
    Removed,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Effect {
    pub resource: Resource,
    pub phase: Phase,
    /// When it came into its phase.
    pub phase_ms: i64,
    pub made: Made,
    /// Of the last try.
    pub problem: Option<Problem>,
    /// Of a pool: its group. Of a disk: the uid of its claim.
    pub owner: String,
    /// Of machines: `Spec::revision`.
    pub revision: String,
    /// Of a pool: since when it has fewer machines than it should.
    pub short_ms: Option<i64>,
    /// Of a pool that gave none: until when others are tried, and why.
    pub avoided: Option<(i64, Problem)>,
}

impl Effect {
    pub fn new(resource: Resource, cx: &Context) -> Self {
        let (made, problem, owner, revision, short_ms, avoided) = Default::default();
        Self {
            resource,
            phase: Phase::Wanted,
            phase_ms: cx.now_ms(),
            made,
            problem,
            owner,
            revision,
            short_ms,
            avoided,
        }
    }

    pub fn is_wanted(&self) -> bool {
        matches!(self.phase, Phase::Wanted | Phase::Done)
    }

    pub(super) fn enter(&mut self, phase: Phase, cx: &Context) {
        if self.phase != phase {
            (self.phase, self.phase_ms) = (phase, cx.now_ms());
        }
    }

    pub(super) fn want(&mut self, resource: Resource, cx: &Context) {
        if self.resource != resource || !self.is_wanted() {
            self.resource = resource;
            self.enter(Phase::Wanted, cx);
        }
    }

    /// Its problem, unless it is only under way.
    pub(super) fn trouble(&self) -> Option<&Problem> {
        self.problem.as_ref().filter(|problem| problem.cause != Cause::Pending)
    }
}

fn key(name: &str) -> Key {
    Key::new(GROUP, EFFECTS, "", name)
}

/// `None` for one of a newer version, which is left to that.
fn read(record: &Record) -> Option<Effect> {
    #[derive(Deserialize)]
    struct Body {
        spec: Effect,
    }
    record::typed(record).map(|Body { spec }| spec)
}

pub fn get(root: &State, name: &str) -> Option<Effect> {
    read(root.get(&key(name))?)
}

/// Those of one [`Resource::kind`]; of "", all.
pub fn all(root: &State, kind: &str) -> BTreeMap<String, Effect> {
    let found = root.list(GROUP, EFFECTS, None).filter(|(_, one)| kind.is_empty() || emit::field(one, "kind") == kind);
    found.filter_map(|(key, one)| Some((key.name.clone(), read(one)?))).collect()
}

/// `None` when it stands so.
pub(super) fn put(root: &State, name: &str, effect: &Effect) -> Option<Command> {
    let key = key(name);
    let head = format!(r#"{{"metadata":{{"name":{},"resourceVersion":"#, serde_json::Value::from(name));
    let body = format!(r#"{head}}},"spec":{}}}"#, serde_json::to_string(effect).ok()?);
    let expect = match root.get(&key) {
        Some(present) if present.body == body => return None,
        Some(present) => Expect::revision(key.clone(), present.revision),
        None => Expect::absent(key.clone()),
    };
    let mut header = Header { uid: key.to_string(), ..Header::default() };
    header.fields.insert("kind", effect.resource.kind());
    let put = Put { key, header, body: body.into(), split: head.len().try_into().ok()?, ..Put::default() };
    Some(emit::command(vec![expect], Op::put(put)))
}

pub fn want(root: &State, name: &str, resource: Resource, cx: &Context) -> Option<Command> {
    let mut effect = get(root, name).unwrap_or_else(|| Effect::new(resource.clone(), cx));
    effect.want(resource, cx);
    put(root, name, &effect)
}

pub fn unwant(root: &State, name: &str, cx: &Context) -> Option<Command> {
    let mut effect = get(root, name).filter(Effect::is_wanted)?;
    effect.enter(Phase::Unwanted, cx);
    put(root, name, &effect)
}

/// Whatever is in the cloud stays there.
pub(super) fn forget(root: &State, name: &str) -> Option<Command> {
    Some(emit::command(vec![Expect::revision(key(name), root.get(&key(name))?.revision)], Op::delete(key(name))))
}

/// Writes down what came of carrying `tried` out. What has been changed meanwhile is not done by that.
pub fn record(
    root: &State,
    name: &str,
    tried: &Effect,
    outcome: &Result<Made, Problem>,
    cx: &Context,
) -> Option<Command> {
    let mut effect = get(root, name).filter(|now| now.is_wanted() == tried.is_wanted())?;
    effect.problem = outcome.clone().err();
    effect.made = outcome.clone().unwrap_or(effect.made);
    match (outcome, tried.phase) {
        (Ok(_), _) if effect.resource != tried.resource => {}
        (Ok(_), Phase::Wanted | Phase::Done) => effect.enter(Phase::Done, cx),
        (Ok(_), Phase::Unwanted) => effect.enter(Phase::Removed, cx),
        (Ok(_), Phase::Removed) => return forget(root, name),
        (Err(_), Phase::Done) => effect.enter(Phase::Wanted, cx),
        (Err(_), _) => {}
    }
    put(root, name, &effect)
}
