//! Limits the rate of pod eviction from failed nodes. It releases a few nodes per zone at a time for eviction, and none
//! while the failure looks like a problem of the network or the masters.
//!
//! | Not Ready | Nodes released for eviction |
//! |---|---|
//! | some nodes of a zone, or all of one among several | `eviction-nodes` of the zone every ten seconds |
//! | three or more, and 55 % or more of a zone | none of that zone |
//! | all nodes | none |
//!
//! **Invariant:** tolerations are counted from the time a node is released for eviction, so after evictions resume,
//! pods have their full toleration period for the node to return.

use std::collections::BTreeMap;

use objects::kinds::EVICTABLE_SINCE;
use state::{ChangeEvent, Key, Record, State};

use crate::controllers::apps::workload::KeyedRecord;
use crate::node::{node_health, placement};
use crate::object::{emit, json, record};
use crate::{Controller, Plan, ReconcileContext};

const RATE_WINDOW_MS: i64 = 10_000;
/// Time in milliseconds after which a node that was released for eviction no longer counts as a failure in its zone. A
/// node that was drained before it failed never counts.
const FAILURE_RETENTION_MS: i64 = 300_000;

/// The controller that limits, per zone, the rate at which failed nodes are released for pod eviction.
pub const CONTROLLER: Controller = Controller {
    name: "zones",
    watches: &[("", "nodes"), ("", "pods")],
    keys,
    reconcile,
    resync: |_| vec![Key::default()],
};

/// Returns the time at which a failed Node was released for pod eviction, in milliseconds since the Unix epoch.
pub fn eviction_allowed_since_ms(node: &Record) -> Option<i64> {
    emit::field(node, "given-up").parse().ok()
}

fn zone(node: &Record) -> &str {
    node.header.labels.get(placement::ZONE).unwrap_or("")
}

fn keys(state: &State, event: &ChangeEvent) -> Vec<Key> {
    let concerns = match (event.key.resource.as_str(), &event.new) {
        ("nodes", _) => emit::changes(event, |node| {
            (emit::is_ready(node), zone(node), eviction_allowed_since_ms(node), node_health::unreachable_since_ms(node))
        }),
        (_, Some(pod)) if !pod.header.node.is_empty() && emit::changes(event, |pod| &pod.header.node) => state
            .get(&Key::node(&pod.header.node))
            .is_some_and(|node| !emit::is_ready(node) && eviction_allowed_since_ms(node).is_none()),
        _ => false,
    };
    Vec::from_iter(concerns.then(Key::default))
}

fn reconcile(state: &State, _: &Key, cx: &mut ReconcileContext) -> Plan {
    let (mut plan, mut zones) = (Plan::default(), BTreeMap::<&str, (usize, Vec<KeyedRecord<'_>>)>::new());
    let has_pods = |(key, _): &&KeyedRecord<'_>| state.on_node(&key.name).next().is_some();
    for (key, node) in state.list("", "nodes", None) {
        let (ready, failed) = zones.entry(zone(node)).or_default();
        if emit::is_ready(node) {
            *ready += 1;
        } else if eviction_allowed_since_ms(node)
            .map_or_else(|| has_pods(&&(key, node)), |since_ms| !plan.is_due(since_ms + FAILURE_RETENTION_MS, cx))
        {
            failed.push((key, node));
        }
    }
    let any_ready = zones.values().any(|(ready, _)| *ready > 0);
    for (ready, failed) in zones.into_values() {
        let is_halted =
            !any_ready || (ready > 0 && failed.len() >= 3 && failed.len() * 100 >= (ready + failed.len()) * 55);
        // Nodes whose pods still respond have a rate limit of their own, so that they do not delay the failover of a dead machine.
        let (unreachable, others): (Vec<&KeyedRecord<'_>>, Vec<_>) =
            failed.iter().partition(|(_, node)| node_health::unreachable_since_ms(node).is_some());
        for nodes in [unreachable, others] {
            let recent = nodes
                .iter()
                .filter_map(|(_, node)| eviction_allowed_since_ms(node))
                .filter(|since_ms| !plan.is_due(since_ms + RATE_WINDOW_MS, cx))
                .count();
            let changing = nodes
                .into_iter()
                .filter(|(_, node)| eviction_allowed_since_ms(node).is_some() == is_halted)
                .filter(has_pods);
            for (key, current) in
                changing.take(if is_halted { usize::MAX } else { cx.settings.eviction_nodes.saturating_sub(recent) })
            {
                let mut node = record::parse(current);
                json::set_entry(
                    &mut node,
                    "metadata.annotations",
                    EVICTABLE_SINCE,
                    (!is_halted).then(|| cx.time()).into(),
                );
                plan.commands.extend(emit::update(key, current, &node));
            }
        }
        if let Some((_, node)) = failed.iter().filter(|_| is_halted).find(has_pods) {
            let why = "Most nodes of its zone are not Ready: no pod is evicted there until they are back, or their Nodes are deleted";
            plan.commands.extend(emit::warn_once(
                state,
                &record::parse(node),
                ("node-controller", "EvictionsStopped"),
                why,
                cx,
            ));
        }
    }
    plan
}
