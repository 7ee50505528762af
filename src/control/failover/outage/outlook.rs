//! Says what becomes of a pod whose node has failed, for `hactl why` and the status of applications. It asks the same
//! decisions as the controllers do, with the cluster's settings.

use std::time::Duration;

use jiff::Timestamp;
use state::{Key, Record, State};

use crate::failover::clock::Clock;
use crate::failover::outage;
use crate::failover::replica::facts::{self, TaintedNode, TaintedPod};
use crate::failover::replica::fate::{Deadline, Stay};
use crate::failover::replica::survivor::Survivor;
use crate::failover::replica::{self, Role};
use crate::failover::timing::Timing;
use crate::object::header::{NodeHeader, PodHeader};
use crate::object::{json, query, record};
use crate::timers::monotonic::Timers;
use crate::{cluster_settings, storage};

/// Returns sentences, without the last full stop, about the pod's stand-in or eviction. `None` if the pod has ended,
/// or may get a stand-in and needs none yet. `now_ms` is Unix time.
pub(crate) fn describe(state: &State, key: &Key, pod: &Record, now_ms: i64) -> Option<String> {
    let header = PodHeader::new(pod);
    if !header.is_active() {
        return None;
    }
    if header.role() == Role::Lost {
        return Some(describe_stand_in(state, key, pod, now_ms));
    }

    let cause = replica::check_overlap(state, key, pod).err()?;
    let mut sentences = vec![cause.explain()];
    sentences.extend(describe_eviction(state, key, pod, now_ms));
    Some(sentences.join(". "))
}

fn describe_stand_in(state: &State, key: &Key, pod: &Record, now_ms: i64) -> String {
    let stand_in = match replica::stand_in_of(state, key, pod) {
        Some((key, pod)) if PodHeader::new(pod).is_ready() => {
            format!("Its stand-in {} is Ready on node {}", key.name, pod.header.node)
        }
        Some((key, _)) => format!("Its stand-in {} is not Ready yet", key.name),
        None => "It gets a stand-in".to_owned(),
    };
    let outlook = format!("{stand_in}. The pod stays if its node returns in time and does not keep failing");

    let deadline = eviction(state, key, pod, now_ms).and_then(Result::ok);
    match deadline.and_then(describe_deadline) {
        Some(when) => format!("{outlook}. Otherwise it is evicted {when}"),
        None => outlook,
    }
}

fn describe_eviction(state: &State, key: &Key, pod: &Record, now_ms: i64) -> Option<String> {
    // The gate may keep a pod that serves, and an eviction alone does not move a stateful one.
    if PodHeader::new(pod).is_ready() || outage::is_stateful(state, key, pod) {
        return None;
    }
    let when = match eviction(state, key, pod, now_ms)? {
        Ok(deadline) => describe_deadline(deadline)?,
        Err(reason) => return Some(format!("It is not evicted, because {reason}")),
    };
    if query::controller_of(pod).is_none() {
        return Some(format!("It is evicted {when}, and nothing replaces it: create it under another name"));
    }
    let has_data = storage::local_data(state, key, pod).is_ok_and(|data| !data.is_empty());
    let loss = if has_data { " and give up its local data" } else { "" };
    Some(format!(
        "It is evicted {when}. To replace it now{loss}, although it may still run there, use `kubectl delete pod {} -n \
         {} --wait=false`",
        key.name, key.namespace
    ))
}

/// Returns `None` for a time beyond the calendar.
fn describe_deadline(deadline: Deadline) -> Option<String> {
    let time = Timestamp::from_second(deadline.at_ms / 1000).ok()?;
    Some(format!("at about {time}, {}", deadline.rule))
}

/// Returns the pod's eviction by the stored times. The leader's own timers can only be later, as after an election.
fn eviction(state: &State, key: &Key, pod: &Record, now_ms: i64) -> Option<Result<Deadline, Stay>> {
    let taints = NodeHeader::new(state.get(&Key::node(&pod.header.node))?).taints();
    let timing = Timing::of(&cluster_settings::stored(state));
    let mut timers = Timers::wall_clock(now_ms);
    let node = TaintedNode::read(state, &pod.header.node, &taints, timing, &mut timers)?;
    node.eviction(&TaintedPod::read(key, pod)?, &mut timers)
}

/// Describes a returned pod's or a stand-in's part in a move that is not final. `now_ms` is Unix time.
pub(crate) fn describe_role(state: &State, key: &Key, pod: &Record, now_ms: i64) -> Option<String> {
    let header = PodHeader::new(pod);
    if header.is_active() && header.role() == Role::Returned {
        return Some(format!("Its node has returned. {}.", describe_overlap(state, key, pod, now_ms)));
    }
    let original = replica::original_of(state, &key.namespace, pod)?;
    Some(format!(
        "It stands in for pod {original}, whose node failed, and preempts nothing while that pod may stay. To make \
         the move final, run `kubectl delete pod {original} -n {} --wait=false`.",
        key.namespace
    ))
}

fn describe_overlap(state: &State, key: &Key, pod: &Record, now_ms: i64) -> String {
    let Some((Key { name, .. }, stand_in)) = replica::stand_in_of(state, key, pod) else {
        return "It is about to count as a replica again".to_owned();
    };
    match facts::survivor(state, key, pod, stand_in, min_ready(state, pod), &mut Clock::at(now_ms)) {
        Ok(Survivor::Original) => format!("It stays, and its stand-in {name} is deleted unless a budget needs it"),
        Ok(Survivor::OverdueOriginal) => format!("It stays, and its stand-in {name} is deleted"),
        Ok(Survivor::StandIn) => format!("It is deleted, and its stand-in {name} stays"),
        Err(reason) => format!("It runs beside its stand-in {name}, because {reason}"),
    }
}

/// Returns the `minReadySeconds` of a pod's controller, which may be of several kinds.
fn min_ready(state: &State, pod: &Record) -> Duration {
    let owner = query::controller_of(pod).and_then(|uid| state.get(state.by_uid(uid)?));
    let owner = owner.and_then(|owner| record::parse_or_skip(owner)).unwrap_or_default();
    Duration::from_secs(json::size(&owner, "spec.minReadySeconds") as u64)
}
