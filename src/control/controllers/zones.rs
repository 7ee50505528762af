//! Which failed nodes are given up, so that their pods are evicted: a few of a zone at a time, and none while the failure looks
//! like the network's or the masters' own.
//!
//! | Not Ready | |
//! |---|---|
//! | some nodes of a zone, or all of one among several | `eviction-nodes` of the zone every ten seconds |
//! | three or more, and 55 % or more of a zone | none of that zone |
//! | all nodes | none |
//!
//! **Invariant:** tolerations count from when a node is given up: after a stop, pods have all of theirs to see their node come back.

use std::collections::BTreeMap;

use objects::kinds::GIVEN_UP;
use state::{Event, Key, Record, State};

use super::workload::Owned;
use crate::{Context, Plan, Row, emit, json, nodelife, placement, record};

const WINDOW_MS: i64 = 10_000;
/// A node that was given up so long ago says nothing about its zone any more; nor does one that was emptied before it went.
const FORGOTTEN_MS: i64 = 300_000;

pub const ROW: Row =
    Row { name: "zones", watches: &[("", "nodes"), ("", "pods")], keys, plan, resync: |_| vec![Key::default()] };

/// Since when, in milliseconds since 1970.
pub fn given_up_ms(node: &Record) -> Option<i64> {
    emit::field(node, "given-up").parse().ok()
}

fn zone(node: &Record) -> &str {
    node.header.labels.get(placement::ZONE).unwrap_or("")
}

fn keys(root: &State, event: &Event) -> Vec<Key> {
    let concerns = match (event.key.resource.as_str(), &event.new) {
        ("nodes", _) => emit::changes(event, |node| {
            (emit::is_ready(node), zone(node), given_up_ms(node), nodelife::unreachable_since_ms(node))
        }),
        (_, Some(pod)) if !pod.header.node.is_empty() && emit::changes(event, |pod| &pod.header.node) => root
            .get(&Key::node(&pod.header.node))
            .is_some_and(|node| !emit::is_ready(node) && given_up_ms(node).is_none()),
        _ => false,
    };
    Vec::from_iter(concerns.then(Key::default))
}

fn plan(root: &State, _: &Key, cx: &mut Context) -> Plan {
    let (mut plan, mut zones) = (Plan::default(), BTreeMap::<&str, (usize, Vec<Owned<'_>>)>::new());
    let has_pods = |(key, _): &&Owned<'_>| root.on_node(&key.name).next().is_some();
    for (key, node) in root.list("", "nodes", None) {
        let (ready, failed) = zones.entry(zone(node)).or_default();
        if emit::is_ready(node) {
            *ready += 1;
        } else if given_up_ms(node)
            .map_or_else(|| has_pods(&&(key, node)), |since_ms| !plan.is_due(since_ms + FORGOTTEN_MS, cx))
        {
            failed.push((key, node));
        }
    }
    let any_ready = zones.values().any(|(ready, _)| *ready > 0);
    for (ready, failed) in zones.into_values() {
        let stops = !any_ready || (ready > 0 && failed.len() >= 3 && failed.len() * 100 >= (ready + failed.len()) * 55);
        // Nodes whose pods still respond have a rate limit of their own, so that they do not delay the failover of a dead machine.
        let (unreachable, others): (Vec<&Owned<'_>>, Vec<_>) =
            failed.iter().partition(|(_, node)| nodelife::unreachable_since_ms(node).is_some());
        for nodes in [unreachable, others] {
            let lately = nodes
                .iter()
                .filter_map(|(_, node)| given_up_ms(node))
                .filter(|since_ms| !plan.is_due(since_ms + WINDOW_MS, cx))
                .count();
            let changing = nodes.into_iter().filter(|(_, node)| given_up_ms(node).is_some() == stops).filter(has_pods);
            for (key, present) in
                changing.take(if stops { usize::MAX } else { cx.settings.eviction_nodes.saturating_sub(lately) })
            {
                let mut node = record::parse(present);
                json::set_entry(&mut node, "metadata.annotations", GIVEN_UP, (!stops).then(|| cx.time()).into());
                plan.commands.extend(emit::update(key, present, &node));
            }
        }
        if let Some((_, node)) = failed.iter().filter(|_| stops).find(has_pods) {
            let why = "Most nodes of its zone are not Ready: no pod is evicted there until they are back, or their Nodes are deleted";
            plan.commands.extend(emit::warn_once(
                root,
                &record::parse(node),
                ("node-controller", "EvictionsStopped"),
                why,
                cx,
            ));
        }
    }
    plan
}
