//! How the cloud is doing, for people: a ConfigMap that `hactl cloud status` shows, and an Event on it for each problem.

use std::collections::BTreeSet;

use serde_json::json;
use state::{Command, Key, State};

use super::groups::{self, sum};
use super::model::{Cause, Problem};
use super::spec::{self, Spec};
use super::{Seen, journal, warn};
use crate::{Context, emit, network, record};

/// In `kube-system`. `machines` and `problems` have a line each; `ready` says whether every minimum is reached.
pub const STATUS: &str = "hactl-cloud-status";
const PROBLEMS_MAX: usize = 20;

pub(super) fn plan(root: &State, seen: &Seen, cx: &mut Context) -> Vec<Command> {
    if seen.listed_ms == 0 && seen.problem.is_none() {
        return Vec::new();
    }
    let spec = root.get(&spec::key()).map(|map| Spec::read(&record::parse(map))).transpose();
    let mut problems = Vec::from_iter(
        spec.as_ref().err().map(|why| Cause::Invalid.because(why)).into_iter().chain(seen.problem.clone()),
    );
    problems.extend(seen.shapes.values().filter_map(|shape| shape.clone().err()));
    for (name, effect) in journal::all(root, "") {
        let trouble = effect.trouble().or(effect
            .avoided
            .as_ref()
            .filter(|(until_ms, _)| *until_ms > cx.now_ms())
            .map(|(_, why)| why));
        problems.extend(
            trouble.map(|one| one.cause.because(format!("{} {name}: {}", effect.resource.kind(), one.message))),
        );
    }
    problems.extend(strays(root, seen));
    let lines = spec.ok().flatten().map(|spec| machines(root, seen, &spec, &mut problems)).unwrap_or_default();
    problems.truncate(PROBLEMS_MAX);
    let data = json!({
        "ready": (!lines.is_empty() && lines.iter().all(|(_, is_ready)| *is_ready)).to_string(),
        "machines": Vec::from_iter(lines.into_iter().map(|(line, _)| line)).join("\n"),
        "problems": Vec::from_iter(problems.iter().map(Problem::to_string)).join("\n"),
    });
    let key = Key::new("", "configmaps", network::SYSTEM, STATUS);
    let Some(present) = root.get(&key) else {
        let map = json!({"metadata": {"namespace": key.namespace, "name": STATUS}, "data": data});
        return Vec::from_iter(emit::create(root, "", "configmaps", map, cx));
    };
    let mut map = record::parse(present);
    map["data"] = data;
    problems
        .iter()
        .filter_map(|problem| warn(root, &map, problem, cx))
        .chain(emit::update(&key, present, &map))
        .collect()
}

/// Machines that cost money and serve nobody.
fn strays(root: &State, seen: &Seen) -> Vec<Problem> {
    let pools = BTreeSet::from_iter(seen.instances.values().map(|(one, _)| &one.pool).filter(|pool| !pool.is_empty()));
    let unknown = pools.into_iter().filter(|pool| journal::get(root, pool).is_none());
    let unknown =
        unknown.map(|pool| format!("pool {pool} is not in the journal, as after a restore; delete it in the cloud"));
    let machines = journal::all(root, "machine").into_iter();
    let failed =
        machines.filter(|(_, effect)| !effect.is_wanted() && effect.owner.is_empty() && !effect.made.id.is_empty());
    let failed = failed.map(|(name, _)| {
        format!("master {name} did not join, and is ended; check masters.image, install.url and install.sha256")
    });
    unknown.chain(failed).map(|why| Cause::Invalid.because(why)).collect()
}

/// Each line with whether it has its minimum.
fn machines(root: &State, seen: &Seen, spec: &Spec, problems: &mut Vec<Problem>) -> Vec<(String, bool)> {
    let voters = seen.members.iter().filter(|member| member.voter && member.silent.is_none()).count();
    let mut lines = vec![(format!("masters: {voters} of {} vote", spec.masters.count), voters >= spec.masters.count)];
    if !spec.instance_identity && seen.cloud.has_instance_identity() {
        lines.push(("joining: by token alone; docs/cloud.md tells how to turn on instanceIdentity".into(), true));
    }
    let fleet = groups::fleet(root, seen);
    for (name, group) in &spec.groups {
        let (ready, size) = (sum(&fleet, name, |stock| stock.ready(root)), sum(&fleet, name, |stock| stock.pool.size));
        let outdated = match sum(&fleet, name, |stock| if stock.is_current(spec) { 0 } else { stock.pool.size }) {
            0 => String::new(),
            some => format!(", {some} outdated"),
        };
        lines.push((
            format!("group {name}: {ready} of {size} ready{outdated} (min {}, max {})", group.min, group.max()),
            ready >= group.min,
        ));
        let is_nowhere = |one: &&String| matches!(seen.shapes.get(*one), Some(Ok(shape)) if !spec.zones.iter().any(|zone| shape.zones.contains(zone)));
        problems.extend(
            group
                .types
                .iter()
                .filter(is_nowhere)
                .map(|one| Cause::Invalid.because(format!("groups.{name}.types: none of the zones has {one}"))),
        );
    }
    lines
}
