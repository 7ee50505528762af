//! Limits the rate of pod eviction from failed nodes. It releases a few nodes per zone at a time for eviction, and none
//! while the failure looks like a problem of the network or the masters.
//!
//! | Not Ready | Nodes released for eviction |
//! |---|---|
//! | some nodes of a zone, or all of one among several | `node-eviction-limit` of the zone every ten seconds |
//! | three or more, and 55 % or more of a zone | none of that zone |
//! | all nodes | none |
//! | a node that has not been seen since all masters started | not before it has had 300 s to boot |
//!
//! **Invariant:** tolerations are counted from the time a node is released for eviction, so after evictions resume,
//! pods have their full toleration period for the node to return.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use objects::kinds::EVICTABLE_SINCE;
use objects::typed::{self, DecodeError};
use state::{ChangeEvent, Key, Record, State};

use crate::node::timers::Timers;
use crate::node::{failover, placement};
use crate::object::header::NodeHeader;
use crate::object::{event, query, record};
use crate::{Controller, ReconcileContext, ReconcilePlan};

/// The period in milliseconds to which `node-eviction-limit` applies.
pub const RATE_WINDOW_MS: i64 = 10_000;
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

/// A Node's key and record.
type KeyedNode<'a> = (&'a Key, &'a Arc<Record>);

fn zone(node: &Record) -> &str {
    node.header.labels.get(placement::ZONE).unwrap_or("")
}

fn keys(state: &State, event: &ChangeEvent) -> Vec<Key> {
    let concerns = match (event.key.resource.as_str(), &event.new) {
        ("nodes", _) => query::changes(event, |node| {
            let header = NodeHeader::new(node);
            let times =
                [header.evictable_since_ms(), header.pods_unreachable_since_ms(), failover::awaited_since_ms(node)];
            (header.is_ready(), zone(node), times)
        }),
        (_, Some(pod)) if !pod.header.node.is_empty() && query::changes(event, |pod| &pod.header.node) => {
            state.get(&Key::node(&pod.header.node)).is_some_and(|node| {
                !NodeHeader::new(node).is_ready() && NodeHeader::new(node).evictable_since_ms().is_none()
            })
        }
        _ => false,
    };
    if concerns { vec![Key::default()] } else { Vec::new() }
}

/// Returns the Nodes whose machines still have time to boot, and requeues for the end of that time.
fn booting_nodes<'a>(
    state: &'a State,
    timers: &mut Timers,
    plan: &mut ReconcilePlan,
    cx: &ReconcileContext,
) -> BTreeSet<&'a Key> {
    let mut booting = BTreeSet::new();
    for (key, node) in state.list("", "nodes", None) {
        let Some(stored_ms) = failover::awaited_since_ms(node) else { continue };
        let since_ms = timers.corrected_ms(&node.header.uid, stored_ms);
        if !plan.is_due(since_ms.saturating_add(failover::BOOT_GRACE_MS), cx) {
            booting.insert(key);
        }
    }
    booting
}

fn reconcile(state: &State, own_key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let mut timers = Timers::load(own_key, cx);
    let booting = booting_nodes(state, &mut timers, &mut plan, cx);
    let mut released_ms = |node: &Record| {
        let stored_ms = NodeHeader::new(node).evictable_since_ms()?;
        Some(timers.corrected_ms(&node.header.uid, stored_ms))
    };
    let mut zones = BTreeMap::<&str, (usize, Vec<KeyedNode<'_>>)>::new();
    let has_pods = |(key, _): &&KeyedNode<'_>| state.on_node(&key.name).next().is_some();
    for (key, node) in state.list("", "nodes", None) {
        let (ready, failed) = zones.entry(zone(node)).or_default();
        if NodeHeader::new(node).is_ready() {
            *ready += 1;
        } else if released_ms(node)
            .map_or_else(|| has_pods(&&(key, node)), |since_ms| !plan.is_due(since_ms + FAILURE_RETENTION_MS, cx))
        {
            failed.push((key, node));
        }
    }
    let any_ready = zones.values().any(|(ready, _)| *ready > 0);
    for (ready, failed) in zones.into_values() {
        let is_halted = failover::is_halted(any_ready, ready, failed.len());
        // Nodes whose pods still respond have a rate limit of their own, so that they do not delay the failover of a
        // dead machine.
        let (unreachable, others): (Vec<&KeyedNode<'_>>, Vec<_>) =
            failed.iter().partition(|(_, node)| NodeHeader::new(node).pods_unreachable_since_ms().is_some());
        for nodes in [unreachable, others] {
            let recent = nodes
                .iter()
                .filter_map(|(_, node)| released_ms(node))
                .filter(|since_ms| !plan.is_due(since_ms + RATE_WINDOW_MS, cx))
                .count();
            let changing = nodes
                .into_iter()
                .filter(|(_, node)| NodeHeader::new(node).evictable_since_ms().is_some() == is_halted)
                .filter(|(key, _)| !booting.contains(key))
                .filter(has_pods);
            for (key, current) in
                changing.take(if is_halted { usize::MAX } else { cx.settings.eviction_nodes.saturating_sub(recent) })
            {
                // One damaged Node must not stop the others. The node lifecycle controller reports it.
                let Ok(mut node) = record::read::<Node>(current) else { continue };
                if is_halted {
                    typed::remove_annotation(&mut node.edit().metadata, EVICTABLE_SINCE);
                } else {
                    typed::set_annotation(&mut node.edit().metadata, EVICTABLE_SINCE, cx.time());
                }
                plan.update(key, current, &node.to_json(), cx);
            }
        }
        if is_halted
            && let Some((key, node)) = failed.iter().find(has_pods)
            && let Some(node) = event::subject(key, node, cx)
        {
            let why = "Most nodes of its zone are not Ready: no pod is evicted there until they are back, \
                       or their Nodes are deleted";
            plan.writes.extend(event::warn_once(state, &node, ("node-controller", "EvictionsStopped"), why, cx));
        }
    }
    timers.save(own_key);
    Ok(plan)
}
