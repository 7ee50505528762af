//! `hactl.io/auto-rollback`: a rollout is undone when it misses its progress deadline, or when half of its pods fall ill before
//! as long again has passed (kubernetes #23211).
//!
//! **Invariant:** what was gone back to is not undone in turn, and what was undone is never gone back to.

use std::time::Duration;

use objects::kinds::workload::AUTO_ROLLBACK;
use objects::meta;
use serde_json::Value;
use state::{Command, Key, Record, State};

use super::revisions::{self, REVISION};
use super::{COMPONENT, Set, Sets, status};
use crate::emit::{self, Notice};
use crate::{Context, Plan, json, record};

/// On a ReplicaSet: the revision as which it was undone, and as which it never is: it was brought back, or paused when done.
pub const UNDONE: &str = "hactl.io/undone";
pub const KEPT: &str = "hactl.io/kept";
const UNREADY_MS_MAX: i64 = 30_000;
const LOOK_EVERY: Duration = Duration::from_secs(2);

/// It keeps crashing, or was ready and has not been for a while; and not for its node's sake.
fn has_fallen(root: &State, pod: &Record, cx: &Context) -> bool {
    if emit::is_ready(pod) || !root.get(&Key::node(&pod.header.node)).is_some_and(|node| emit::is_ready(node)) {
        return false;
    }
    let object = record::parse(pod);
    let since_ms = json::condition(&object, "Ready").and_then(|ready| json::time_ms(ready, "lastTransitionTime"));
    let started_ms = json::items(&object, "status.containerStatuses")
        .iter()
        .filter_map(|one| json::time_ms(one, "state.running.startedAt"))
        .min();
    let relapsed = since_ms
        .zip(started_ms)
        .is_some_and(|(since_ms, started_ms)| started_ms < since_ms && since_ms + UNREADY_MS_MAX <= cx.now_ms());
    relapsed || emit::keeps_crashing(pod)
}

fn failure(root: &State, deployment: &Value, new: &Set, cx: &Context, plan: &mut Plan) -> Option<String> {
    let progress = json::condition(deployment, status::PROGRESSING)
        .filter(|said| json::text(said, "message").contains(&new.key.name))?;
    if progress["reason"] == status::TIMED_OUT {
        return Some("it missed its progress deadline".into());
    }
    if json::time_ms(progress, "lastUpdateTime")? + json::count(deployment, "spec.progressDeadlineSeconds") * 1000
        < cx.now_ms()
        || new.ready >= new.actual
    {
        return None;
    }
    plan.look_again(LOOK_EVERY);
    let pods =
        Vec::from_iter(emit::controlled(root, meta::uid(&new.object), "pods").filter(|(_, pod)| emit::is_active(pod)));
    let fallen = pods.iter().filter(|(_, pod)| has_fallen(root, pod, cx)).count();
    (fallen > 0 && fallen * 2 >= pods.len())
        .then(|| format!("{fallen} of its {} pods keep crashing or lost their readiness", pods.len()))
}

/// A pause starts the deadline anew, and would put on trial again what was rolled out long ago.
pub fn note_pause(present: &Record, deployment: &Value, sets: &mut Sets) {
    let asks = emit::field(present, AUTO_ROLLBACK) == "true" && json::flag(deployment, "spec.paused");
    if let Some(new) = sets.new.as_mut().filter(|new| asks && status::has_finished(deployment, new))
        && let Some(revision) = new.annotation(REVISION)
    {
        json::set_entry(&mut new.object, "metadata.annotations", KEPT, revision.to_string().into());
    }
}

/// What undoes the rollout, where that is due.
pub fn undo(
    root: &State,
    (key, present): (&Key, &Record),
    deployment: &Value,
    sets: &Sets,
    cx: &mut Context,
    plan: &mut Plan,
) -> Option<Command> {
    let is_marked = |set: &Set, mark| set.annotation(mark) == set.annotation(REVISION);
    let is_seen = json::count(deployment, "status.observedGeneration") == present.header.generation;
    let asks = emit::field(present, AUTO_ROLLBACK) == "true" && is_seen && !json::flag(deployment, "spec.paused");
    let new = sets.new.as_ref().filter(|new| asks && !is_marked(new, KEPT))?;
    let good = sets
        .old
        .iter()
        .filter(|old| !is_marked(old, UNDONE))
        .max_by_key(|old| (old.available, old.annotation(REVISION)))?;
    let (why, revision) = (failure(root, deployment, new, cx, plan)?, new.annotation(REVISION)?);
    let mut restored = deployment.clone();
    restored["spec"]["template"] = revisions::unlabelled(&good.object["spec"]["template"]);
    let marks = [(new, UNDONE, revision), (good, KEPT, revision.saturating_add(1))].map(|(set, mark, revision)| {
        let mut object = set.object.clone();
        json::set_entry(&mut object, "metadata.annotations", mark, revision.to_string().into());
        emit::update(&set.key, set.record.as_ref()?, &object)
    });
    let message = format!("Rolled back from revision {revision} to {}: {why}", good.annotation(REVISION)?);
    let said = emit::notice(
        root,
        deployment,
        &Notice { component: COMPONENT, kind: "Warning", reason: "RolledBack", message: &message },
        cx,
    );
    Some(marks.into_iter().chain([said]).fold(emit::update_spec(key, present, &mut restored)?, emit::told))
}
