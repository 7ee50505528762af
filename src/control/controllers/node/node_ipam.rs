//! Allocates a part of each of the cluster's pod ranges to each Node. The state machine tracks the allocations, so no
//! two nodes get the same range. Counterpart of `pkg/controller/nodeipam`.
//!
//! All nodes are reconciled under one key, because two separate reconciliations would pick the same CIDR and one would
//! be rejected.
//!
//! A Node's two parts have the same index in their ranges, if possible. So if a snapshot from before IPv6 is restored,
//! the Node gets the same IPv6 part again, and the addresses of its running pods stay valid.
//!
//! **Invariant:** a Node never loses a range, and gets its IPv4 range whether or not an IPv6 range is free.

use std::collections::BTreeSet;

use ipnet::{IpNet, IpSubnets};
use k8s_openapi::api::core::v1::Node;
use objects::ip;
use objects::typed::DecodeError;
use serde_json::Value;
use state::resource::{EVENTS, NODES};
use state::{ChangeEvent, Key, Record, State};

use crate::object::event::{self, EventSpec, EventType};
use crate::object::header::{EventHeader, NodeHeader};
use crate::object::{record, write};
use crate::{Controller, ReconcileContext, ReconcilePlan};

/// The controller that allocates pod CIDRs to Nodes.
pub const CONTROLLER: Controller = Controller {
    name: "nodecidr",
    watches: &[NODES],
    keys: |_, event| if is_relevant(event) { vec![singleton_key()] } else { Vec::new() },
    reconcile,
    resync: |_| vec![singleton_key()],
};

fn singleton_key() -> Key {
    Key::node("")
}

fn is_relevant(event: &ChangeEvent) -> bool {
    match (&event.old, &event.new) {
        (Some(_), Some(node)) => !has_cidr(node),
        // A new node may bring only one range, and a deleted node frees its ranges for a node that is waiting.
        _ => true,
    }
}

fn reconcile(state: &State, _key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let cluster = cx.settings.cluster_cidr;
    let mut primaries = FreeCidrs::new(state, Some(cluster.primary), "CIDRNotAvailable");
    let mut secondaries = FreeCidrs::new(state, cluster.secondary, "SecondaryCIDRNotAvailable");
    for (key, current) in state.list(NODES, None) {
        if plan.writes.is_full() {
            break;
        }
        let can_allocate = match has_cidr(current) {
            true => secondaries.range.is_some() && lacks_secondary(current),
            false => primaries.range.is_some(),
        };
        if !can_allocate {
            continue;
        }

        // One damaged Node must not stop the others. The node lifecycle controller reports it.
        let Some(mut node) = record::read_or_skip::<Node>(current) else { continue };
        let mut cidrs = node.spec.as_ref().and_then(|spec| spec.pod_cidrs.clone()).unwrap_or_default();
        if cidrs.is_empty() {
            let own = has_cidr(current).then(|| NodeHeader::new(current).pod_cidr().to_owned());
            cidrs.extend(own.or_else(|| primaries.take(None, node.raw(), &mut plan, cx)));
        }
        if let [primary] = cidrs.as_slice() {
            let index = primary.parse().ok().and_then(|primary| part_index(cluster.primary, primary));
            let preferred = cluster.secondary.zip(index).and_then(|(range, index)| part_at(range, index));
            cidrs.extend(secondaries.take(preferred, node.raw(), &mut plan, cx));
        }

        let Some(primary) = cidrs.first().cloned() else { continue };
        let spec = node.edit().spec.get_or_insert_default();
        spec.pod_cidr = Some(primary);
        spec.pod_cidrs = Some(cidrs);
        plan.writes.extend(write::update_spec(key, current, &mut node.to_json(), cx));
    }
    Ok(plan)
}

/// The parts of one of the cluster's pod ranges that no Node has.
struct FreeCidrs<'a> {
    state: &'a State,
    /// The range and its parts that were not visited yet. `None` if the cluster has no such range, or it is exhausted.
    range: Option<(IpNet, IpSubnets)>,
    /// The parts that this reconciliation has given away, which the state does not show yet.
    taken: BTreeSet<IpNet>,
    /// The reason of the Event about an exhausted range.
    reason: &'static str,
}

impl<'a> FreeCidrs<'a> {
    fn new(state: &'a State, range: Option<IpNet>, reason: &'static str) -> Self {
        let range = range.and_then(|range| Some((range, range.subnets(node_prefix_len(range)).ok()?)));
        Self { state, range, taken: BTreeSet::new(), reason }
    }

    /// Returns `preferred` if it is free, or else the next free part. If there is none for `node`, plans a warning,
    /// unless the cluster has one already.
    fn take(
        &mut self,
        preferred: Option<IpNet>,
        node: &Value,
        plan: &mut ReconcilePlan,
        cx: &mut ReconcileContext,
    ) -> Option<String> {
        let state = self.state;
        let (range, parts) = self.range.as_mut()?;
        let taken = &self.taken;
        let is_free =
            |cidr: &IpNet| !taken.contains(cidr) && state.allocation_holder(&format!("podcidr/{cidr}")).is_none();
        let free = preferred.into_iter().chain(parts).find(is_free);
        if let Some(free) = free {
            self.taken.insert(free);
            return Some(free.to_string());
        }

        let length = node_prefix_len(*range);
        let message = format!("No free /{length} is left in the cluster's {range}: start with a wider --cluster-cidr");
        let reason = self.reason;
        let spec =
            EventSpec { component: "node-controller", event_type: EventType::Warning, reason, message: &message };
        if state.list(EVENTS, Some("default")).all(|(_, event)| EventHeader::new(event).reason() != reason) {
            plan.writes.extend(event::record_event(state, node, &spec, cx));
        }
        self.range = None;
        None
    }
}

/// Returns the prefix length of a node's part of a range. A /120 has as many addresses as an IPv4 /24.
fn node_prefix_len(range: IpNet) -> u8 {
    let length = match range {
        IpNet::V4(_) => 24,
        IpNet::V6(_) if range.prefix_len() <= 60 => 64,
        IpNet::V6(_) => 120,
    };
    range.prefix_len().max(length)
}

/// Returns the index of a node's part in a range, or `None` if it lies outside.
fn part_index(range: IpNet, part: IpNet) -> Option<u128> {
    let host_bits = range.max_prefix_len() - node_prefix_len(range);
    Some(ip::offset(range, part.network())? >> host_bits)
}

/// Returns the part of a range with this index, or `None` if the range has fewer parts.
fn part_at(range: IpNet, index: u128) -> Option<IpNet> {
    let length = node_prefix_len(range);
    let first = ip::nth(range, index << (range.max_prefix_len() - length))?;
    IpNet::new(first, length).ok()
}

fn has_cidr(node: &Record) -> bool {
    !NodeHeader::new(node).pod_cidr().is_empty()
}

fn lacks_secondary(node: &Record) -> bool {
    let header = NodeHeader::new(node);
    header.secondary_pod_cidr().is_empty() && matches!(header.pod_cidr().parse::<IpNet>(), Ok(IpNet::V4(_)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::{ControllerTestHarness, node};
    use crate::object::json;

    #[test]
    fn each_node_gets_a_distinct_cidr_until_the_range_is_exhausted() {
        let mut world = ControllerTestHarness::new();
        world.settings.cluster_cidr = "10.9.0.0/22".parse().expect("a CIDR");
        for i in 1..=5 {
            world.create(NODES, node(&format!("n{i}")));
        }
        world.settle();
        let cidr = |world: &ControllerTestHarness, i: u8| {
            json::text(&world.object(&Key::node(format!("n{i}"))), "spec.podCIDR").to_owned()
        };
        let all: BTreeSet<String> = (1..=4).map(|i| cidr(&world, i)).collect();
        assert_eq!(all.len(), 4, "{all:?}");
        assert_eq!(cidr(&world, 5), "");
        assert!(world.events_about("n5").iter().any(|(reason, _)| reason == "CIDRNotAvailable"));
        world.assert_converged();
        // The CIDR of a deleted node is reused.
        let held = cidr(&world, 2);
        world.remove(&Key::node("n2"));
        world.become_leader();
        world.settle_and_verify();
        assert_eq!(cidr(&world, 5), held);
    }
}
