//! Finds, for `hactl cluster status`, the failovers that cannot finish: halted evictions, and replacements that are
//! rejected or fit on no node. `outage` describes the stateful pods that wait for their node.

use std::collections::{BTreeMap, BTreeSet};

use objects::kinds::AWAITING_BOOT;
use state::{Key, Record, State};

use crate::node::placement::ZONE;
use crate::node::taints::is_out_of_service;
use crate::object::header::{NodeHeader, PodHeader};
use crate::object::{conditions, json, query, record};

/// Maximum number of zones, of nodes in a zone, and of workloads that are named.
const MAX_NAMED: usize = 5;
/// Maximum number of workloads whose replacements are checked.
const MAX_WORKLOADS: usize = 500;
/// Maximum number of characters that are quoted from a condition's message.
const MAX_MESSAGE_CHARS: usize = 400;

/// Time in milliseconds that a machine has to boot after a start of all masters. Kubernetes' default toleration.
pub(crate) const BOOT_GRACE_MS: i64 = 300_000;

/// Returns since when a silent Node keeps its pods because it may be booting, in Unix milliseconds.
pub(crate) fn awaited_since_ms(node: &Record) -> Option<i64> {
    let header = NodeHeader::new(node);
    let since_ms = header.awaiting_boot_since_ms()?;
    (header.is_unknown() && header.evictable_since_ms().is_none() && !is_out_of_service(node)).then_some(since_ms)
}

/// Says, as sentences that follow the description of a node, that it keeps its pods while it may be booting. The text
/// is empty for other nodes.
pub(super) fn describe_boot_grace(state: &State, node: &str) -> String {
    let is_awaited = state.get(&Key::node(node)).is_some_and(|node| awaited_since_ms(node).is_some());
    if !is_awaited || state.on_node(node).next().is_none() {
        return String::new();
    }

    let seconds = BOOT_GRACE_MS / 1000;
    format!(
        ". It has not been seen since the masters started, and has {seconds} s to boot before its pods are replaced. \
         To stop waiting, run `kubectl annotate node {node} {AWAITING_BOOT}-`"
    )
}

/// Returns whether evictions are halted in a zone with these numbers of nodes. `any_ready` is about all zones.
pub(crate) fn is_halted(any_ready: bool, ready: usize, failed: usize) -> bool {
    !any_ready || (ready > 0 && failed >= 3 && failed * 100 >= (ready + failed) * 55)
}

/// Returns one line for each zone in which failed nodes keep their pods because evictions are halted.
pub(super) fn halted_evictions(state: &State) -> Vec<String> {
    let mut zones = BTreeMap::<&str, (usize, Vec<&str>)>::new();
    for (key, node) in state.list("", "nodes", None) {
        let (ready, held) = zones.entry(node.header.labels.get(ZONE).unwrap_or("")).or_default();
        let header = NodeHeader::new(node);
        if header.is_ready() {
            *ready += 1;
        } else if header.evictable_since_ms().is_none() && state.on_node(&key.name).next().is_some() {
            held.push(key.name.as_str());
        }
    }

    let any_ready = zones.values().any(|(ready, _)| *ready > 0);
    let cause = if any_ready {
        "most nodes of their zone are not ready, which suggests a network failure. Bring them back, or run \
         `kubectl delete node NAME` for each machine that is gone for good"
    } else {
        "no node is ready to take their pods. Bring one back, or add one with `hactl cluster join`"
    };
    let halted =
        zones.into_values().filter(|(ready, held)| !held.is_empty() && is_halted(any_ready, *ready, held.len()));
    let lines = halted.take(MAX_NAMED).map(|(_, held)| {
        let (named, rest) = held.split_at(held.len().min(MAX_NAMED));
        let more = if rest.is_empty() { String::new() } else { format!(" and {} more", rest.len()) };
        format!("evictions are halted on {}{more}: {cause}", named.join(", "))
    });
    lines.collect()
}

/// Returns one line for each workload that has a lost or evicted pod on a failed node and cannot replace it.
pub(super) fn blocked_replacements(state: &State) -> Vec<String> {
    let mut checked = BTreeSet::new();
    let mut lines = Vec::new();
    for (node, _) in state.list("", "nodes", None).filter(|(_, node)| !NodeHeader::new(node).is_ready()) {
        for key in state.on_node(&node.name) {
            let evicted = state.get(key).filter(|pod| pod.header.deletion_ms != 0 || PodHeader::new(pod).is_lost());
            let Some(owner) = evicted.and_then(|pod| query::controller_of(pod)) else { continue };
            if checked.len() < MAX_WORKLOADS
                && checked.insert(owner)
                && let Some(cause) = rejection(state, owner).or_else(|| unschedulable_pod(state, owner))
            {
                let Key { namespace, name, .. } = key;
                lines.push(format!(
                    "the replacement of pod {namespace}/{name} on node {} is blocked: {cause}",
                    node.name
                ));
            }
        }
    }

    if lines.len() > MAX_NAMED {
        let more = lines.split_off(MAX_NAMED).len();
        lines.push(format!("the replacements of {more} more workloads are blocked: see `kubectl get deployments -A`"));
    }
    lines
}

/// Describes why the workload with this UID cannot create pods, if it reports that.
fn rejection(state: &State, owner: &str) -> Option<String> {
    let key = state.by_uid(owner)?;
    // An unreadable object has its own line in the status.
    let workload = record::parse(state.get(key)?).ok()?;
    let message = json::text(json::condition(&workload, "ReplicaFailure")?, "message");

    let Key { resource, namespace, name, .. } = key;
    let advice = if message.contains("exceeded quota") {
        format!("Raise the quota with `kubectl edit resourcequota -n {namespace}`")
    } else if message.contains("webhook") {
        "Repair the webhook, or exempt the pod from it with \
         `kubectl edit mutatingwebhookconfigurations,validatingwebhookconfigurations`"
            .to_owned()
    } else {
        format!("See `kubectl describe {resource} {name} -n {namespace}`")
    };
    Some(format!("{}. {advice}", quote(message)))
}

/// Describes a pod of the workload with this UID for which the scheduler has found no node.
fn unschedulable_pod(state: &State, owner: &str) -> Option<String> {
    let mut pods = query::controlled_by(state, owner, ("", "pods"));
    let (key, pod) = pods.find(|(_, pod)| pod.header.node.is_empty() && PodHeader::new(pod).is_active())?;
    let scheduled = conditions::find_on_pod(&record::parse(pod).ok()?, "PodScheduled")?;
    let mut message = quote(&scheduled.message?);
    if message.contains("topology spread") {
        message.push_str(". A spread constraint counts the failed node unless it has `nodeTaintsPolicy: Honor`");
    }

    let Key { namespace, name, .. } = key;
    Some(format!(
        "{message}. Bring the node back, or run `hactl why {name} -n {namespace}` to see what the pod needs; \
         `hactl cluster join` adds a node"
    ))
}

/// Returns the start of a message as part of one line.
fn quote(message: &str) -> String {
    let start = message.trim_end_matches('.').chars().take(MAX_MESSAGE_CHARS);
    start.map(|character| if character.is_control() { ' ' } else { character }).collect()
}
