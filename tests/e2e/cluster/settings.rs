//! Tests that the cluster's defaults reach a running node.

use crate::support::{LocalTestCluster, eventually};

#[test]
fn a_node_follows_the_clusters_default() {
    let local = LocalTestCluster::up(1, 1);
    for (verb, argument, expected) in [("set", "max-pods=7", "7"), ("unset", "max-pods", "110")] {
        local.ok(&["settings", verb, argument]);
        eventually("the Node has the capacity", || {
            let pods = local.kubectl(&["get", "node", "node-1", "-o", "jsonpath={.status.capacity.pods}"]);
            if pods.trim() == expected { Ok(()) } else { Err(pods) }
        });
    }
}
