//! A hostile tenant on a real node: each attack fails alone, and no process of the cluster restarts.
//!
//! The scenarios share one cluster and run concurrently, each in its own namespaces.

mod files;
mod images;
mod quarantine;
mod sessions;

use crate::fixtures::pods::KubectlRunner;
use crate::support::LocalTestCluster;
use crate::support::tools::TestToolsImage;

/// The cluster that the tenant scenarios share, with one master and one node, `node-1`.
pub struct TenantTestCluster {
    pub local: LocalTestCluster,
}

impl TenantTestCluster {
    /// Creates `namespace` and returns an administrator's kubectl that uses it by default.
    pub fn namespace(&self, namespace: &str) -> KubectlRunner {
        KubectlRunner(self.local.create_namespace(namespace))
    }

    /// Returns the process ids of the master and the node, as `local status` reports them.
    fn process_ids(&self) -> Vec<u64> {
        let status = self.local.status();
        ["masters", "nodes"].iter().map(|role| status[role][0]["pid"].as_u64().expect("a running process")).collect()
    }
}

#[test]
fn a_hostile_tenant_harms_only_itself() {
    let _tools = TestToolsImage::load();
    let cluster = TenantTestCluster { local: LocalTestCluster::up(1, 1) };
    let process_ids = cluster.process_ids();
    std::thread::scope(|scope| {
        for scenario in [files::run, images::run, sessions::run] {
            let cluster = &cluster;
            scope.spawn(move || scenario(cluster));
        }
    });
    assert_eq!(cluster.process_ids(), process_ids);
}
