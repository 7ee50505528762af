//! Writes to the failed Nodes the releases that [`crate::failover::gate`] decides.

use k8s_openapi::api::core::v1::{Node, Taint};
use objects::kinds::EVICTABLE_SINCE;
use objects::typed::{self, DecodeError};
use state::resource::{NODES, PODS};
use state::{ChangeEvent, Key, Record, Resource, State};

use crate::failover::clock::Clock;
use crate::failover::gate::{self, Limiter, ReleaseStep};
use crate::failover::health::taints::REPLACEABLE;
use crate::node::placement;
use crate::object::header::NodeHeader;
use crate::object::{event, query, record};
use crate::timers::monotonic::Timers;
use crate::{Controller, ReconcileContext, ReconcilePlan};

/// The controller that limits the rate at which failed nodes are released for pod eviction.
pub const CONTROLLER: Controller =
    Controller { name: "zones", watches: &[NODES, PODS], keys, reconcile, resync: |_| vec![Key::default()] };

fn zone(node: &Record) -> &str {
    node.header.labels.get(placement::ZONE).unwrap_or("")
}

fn keys(state: &State, event: &ChangeEvent) -> Vec<Key> {
    let concerns = match (Resource::of(&event.key), &event.new) {
        (NODES, _) => query::changes(event, |node| {
            let header = NodeHeader::new(node);
            let times = [header.evictable_since_ms(), header.pods_unreachable_since_ms(), gate::booting_since_ms(node)];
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

fn reconcile(state: &State, own_key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let mut clock = Clock::at(cx.now_ms());
    let mut timers = Timers::load(own_key, cx);
    let mut limiter = Limiter::new(state, cx.settings.eviction_nodes, &mut timers, &mut clock);
    timers.save(own_key);
    clock.requeue(&mut plan);

    let failed = limiter.occupied_nodes();
    for &(key, current) in &failed {
        let Some(step) = limiter.step(key, current) else { continue };
        let Some(mut node) = record::read_or_skip::<Node>(current) else { continue };
        apply(node.edit(), step, cx);
        limiter.record(current, step);
        plan.update(key, current, &node.to_json(), cx);
    }

    if limiter.is_halted()
        && let Some((key, node)) = failed.first()
        && let Some(node) = event::subject(key, node, cx)
    {
        let why = "Most nodes are not Ready: no pod is evicted until they are back, or their Nodes are deleted";
        plan.writes.extend(event::warn_once(state, &node, ("node-controller", "EvictionsStopped"), why, cx));
    }
    Ok(plan)
}

fn apply(node: &mut Node, step: ReleaseStep, cx: &ReconcileContext) {
    match step {
        ReleaseStep::AllowStandIns => {
            let time_added = Some(typed::time(cx.now));
            let taint = Taint { key: REPLACEABLE.into(), effect: "PreferNoSchedule".into(), time_added, value: None };
            node.spec.get_or_insert_default().taints.get_or_insert_default().push(taint);
        }
        ReleaseStep::AllowEvictions => typed::set_annotation(&mut node.metadata, EVICTABLE_SINCE, cx.time()),
        ReleaseStep::HaltEvictions => typed::remove_annotation(&mut node.metadata, EVICTABLE_SINCE),
    }
}
