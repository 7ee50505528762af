//! Rook, which copies Ceph's health checks into the status of a CephCluster.

use state::{Record, Resource, State};

use crate::object::{json, record};

/// The Ceph clusters that Rook runs.
pub const CLUSTERS: Resource<'static> = Resource::new("ceph.rook.io", "cephclusters");

/// Describes a cluster in which some data has too few copies. Unreadable ones are skipped.
pub fn rebuilding(state: &State) -> Option<String> {
    let is_degraded = |cluster: &Record| {
        record::parse_or_skip(cluster).is_some_and(|one| json::at(&one, "status.ceph.details.PG_DEGRADED").is_object())
    };
    let (key, _) = state.list(CLUSTERS, None).find(|(_, cluster)| is_degraded(cluster))?;
    Some(format!("Ceph is still rebuilding: the CephCluster {}/{} reports PG_DEGRADED", key.namespace, key.name))
}
