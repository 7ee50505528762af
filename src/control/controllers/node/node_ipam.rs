//! Allocates a /24 of the cluster CIDR to each Node. The state machine tracks the allocation, so no two nodes get the
//! same range. Counterpart of `pkg/controller/nodeipam`.
//!
//! All nodes are reconciled under one key, because two separate reconciliations would pick the same CIDR and one would
//! be rejected.

use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::Node;
use objects::typed::DecodeError;
use state::{ChangeEvent, Key, Record, State};

use crate::object::event::{self, EventSpec};
use crate::object::header::{EventHeader, NodeHeader};
use crate::object::{record, write};
use crate::{Controller, ReconcileContext, ReconcilePlan};

const NODE_PREFIX_LEN: u8 = 24;

/// The controller that allocates pod CIDRs to Nodes.
pub const CONTROLLER: Controller = Controller {
    name: "nodecidr",
    watches: &[("", "nodes")],
    keys: |state, event: &ChangeEvent| {
        // A deleted node frees its CIDR for a node that is waiting for one.
        let waits = |node: &Record| !has_cidr(node);
        let concerned = match &event.new {
            Some(node) => waits(node),
            None => state.list("", "nodes", None).any(|(_, node)| waits(node)),
        };
        if concerned { vec![singleton_key()] } else { Vec::new() }
    },
    reconcile,
    resync: |_| vec![singleton_key()],
};

fn singleton_key() -> Key {
    Key::node("")
}

fn reconcile(state: &State, _key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let cluster = cx.settings.cluster_cidr;
    let subnets = cluster.subnets(NODE_PREFIX_LEN.max(cluster.prefix_len()));
    let mut free =
        subnets.into_iter().flatten().filter(|cidr| state.allocation_holder(&allocation_name(cidr)).is_none());
    for (key, current) in state.list("", "nodes", None).filter(|(_, node)| !has_cidr(node)) {
        // One damaged Node must not stop the others. The node lifecycle controller reports it.
        let Ok(mut node) = record::read::<Node>(current) else { continue };
        let Some(cidr) = free.next() else {
            let message = format!(
                "No free /{NODE_PREFIX_LEN} is left in the cluster's {cluster}: start with a wider --cluster-cidr"
            );
            let spec = EventSpec {
                component: "node-controller",
                event_type: "Warning",
                reason: "CIDRNotAvailable",
                message: &message,
            };
            // The warning is recorded only if no Event with this reason exists yet.
            if state
                .list("", "events", Some("default"))
                .all(|(_, event)| EventHeader::new(event).reason() != spec.reason)
            {
                plan.writes.extend(event::record_event(state, node.raw(), &spec, cx));
            }
            break;
        };
        let spec = node.edit().spec.get_or_insert_default();
        (spec.pod_cidr, spec.pod_cidrs) = (Some(cidr.to_string()), Some(vec![cidr.to_string()]));
        plan.writes.extend(write::update_spec(key, current, &mut node.to_json(), cx));
    }
    Ok(plan)
}

fn has_cidr(node: &Record) -> bool {
    !NodeHeader::new(node).pod_cidr().is_empty()
}

fn allocation_name(cidr: &Ipv4Net) -> String {
    format!("podcidr/{cidr}")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::harness::{ControllerTestHarness, node};
    use crate::object::json;

    #[test]
    fn each_node_gets_a_distinct_cidr_until_the_range_is_exhausted() {
        let mut world = ControllerTestHarness::new();
        world.settings.cluster_cidr = "10.9.0.0/22".parse().expect("a CIDR");
        for i in 1..=5 {
            world.create("", "nodes", node(&format!("n{i}")));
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
