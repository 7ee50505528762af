//! Releases failed nodes for the replacement and eviction of their pods, as far as [`crate::failover::gate`] allows:
//! `node-eviction-limit` nodes of the cluster every ten seconds. A node that has not been seen since all masters
//! started first gets 300 s to boot. While evictions are halted, nodes are released only for stand-ins.
//!
//! **Invariant:** tolerations are counted from the time a node is released for eviction, so after evictions resume,
//! pods have their full toleration period for the node to return.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Node, Taint};
use objects::kinds::EVICTABLE_SINCE;
use objects::typed::{self, DecodeError};
use state::resource::{NODES, PODS};
use state::{ChangeEvent, Key, Record, Resource, State};

use crate::failover::gate::{Census, FAILURE_RETENTION_MS};
use crate::failover::health::taints::{self, REPLACEABLE};
use crate::failover::outage::blocked;
use crate::node::placement;
use crate::object::header::NodeHeader;
use crate::object::{event, query, record};
use crate::timers::monotonic::Timers;
use crate::{Controller, ReconcileContext, ReconcilePlan};

/// The period in milliseconds to which `node-eviction-limit` applies.
pub const RATE_WINDOW_MS: i64 = 10_000;

/// The controller that limits the rate at which failed nodes are released for pod eviction.
pub const CONTROLLER: Controller =
    Controller { name: "zones", watches: &[NODES, PODS], keys, reconcile, resync: |_| vec![Key::default()] };

/// A Node's key and record.
type KeyedNode<'a> = (&'a Key, &'a Record);

fn zone(node: &Record) -> &str {
    node.header.labels.get(placement::ZONE).unwrap_or("")
}

fn keys(state: &State, event: &ChangeEvent) -> Vec<Key> {
    let concerns = match (Resource::of(&event.key), &event.new) {
        (NODES, _) => query::changes(event, |node| {
            let header = NodeHeader::new(node);
            let times =
                [header.evictable_since_ms(), header.pods_unreachable_since_ms(), blocked::awaited_since_ms(node)];
            (header.is_ready(), zone(node), times, header.has_taint(REPLACEABLE))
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
    for (key, node) in state.list(NODES, None) {
        let Some(stored_ms) = blocked::awaited_since_ms(node) else { continue };
        let since_ms = timers.corrected_ms(&node.header.uid, stored_ms);
        if !plan.is_due(since_ms.saturating_add(blocked::BOOT_GRACE_MS), cx) {
            booting.insert(key);
        }
    }
    booting
}

fn reconcile(state: &State, own_key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let mut timers = Timers::load(own_key, cx);
    let booting = booting_nodes(state, &mut timers, &mut plan, cx);
    let mut is_within = |node: &Record, stored_ms: i64, period_ms: i64| {
        !plan.is_due(timers.corrected_ms(&node.header.uid, stored_ms).saturating_add(period_ms), cx)
    };
    let census = Census::take(state, |node, since_ms| is_within(node, since_ms, FAILURE_RETENTION_MS));

    // Nodes whose pods still respond have a rate limit of their own, so that they do not delay the failover of a dead
    // machine.
    let class = |node: &Record| usize::from(NodeHeader::new(node).pods_unreachable_since_ms().is_some());
    let mut recent = [0_usize; 2];
    for &(_, node) in &census.failed {
        let since_ms = NodeHeader::new(node).evictable_since_ms().or_else(|| taints::replaceable_since_ms(node));
        recent[class(node)] += usize::from(since_ms.is_some_and(|since_ms| is_within(node, since_ms, RATE_WINDOW_MS)));
    }

    let is_halted = census.check_release(true).is_err();
    let has_pods = |(key, _): &&KeyedNode<'_>| state.on_node(&key.name).next().is_some();
    for &(key, current) in census.failed.iter().filter(has_pods).filter(|(key, _)| !booting.contains(key)) {
        let is_released = NodeHeader::new(current).evictable_since_ms().is_some();
        let is_within_rate = is_released || recent[class(current)] < cx.settings.eviction_nodes;
        let needs_stand_ins = is_halted
            && !NodeHeader::new(current).has_taint(REPLACEABLE)
            && census.check_stand_ins(current, is_within_rate).is_ok();
        if census.check_release(is_within_rate).is_ok() == is_released && !needs_stand_ins {
            continue;
        }

        // One damaged Node must not stop the others. The node lifecycle controller reports it.
        let Some(mut node) = record::read_or_skip::<Node>(current) else { continue };
        if is_released {
            typed::remove_annotation(&mut node.edit().metadata, EVICTABLE_SINCE);
        } else if needs_stand_ins {
            let time_added = Some(typed::time(cx.now));
            let taint = Taint { key: REPLACEABLE.into(), effect: "PreferNoSchedule".into(), time_added, value: None };
            node.edit().spec.get_or_insert_default().taints.get_or_insert_default().push(taint);
            recent[class(current)] += 1;
        } else {
            typed::set_annotation(&mut node.edit().metadata, EVICTABLE_SINCE, cx.time());
            recent[class(current)] += 1;
        }
        plan.update(key, current, &node.to_json(), cx);
    }

    if is_halted
        && let Some((key, node)) = census.failed.iter().find(has_pods)
        && let Some(node) = event::subject(key, node, cx)
    {
        let why = "Most nodes are not Ready: no pod is evicted until they are back, or their Nodes are deleted";
        plan.writes.extend(event::warn_once(state, &node, ("node-controller", "EvictionsStopped"), why, cx));
    }
    timers.save(own_key);
    Ok(plan)
}
