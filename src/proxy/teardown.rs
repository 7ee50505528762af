//! Removes the proxy's changes from a machine that leaves its cluster.

use futures::future::BoxFuture;
use rpc::link::interface_prefix;

use crate::kernel::links::RtnetlinkConnection;
use crate::kernel::nft::NftRunner;
use crate::tables::table_name;
use crate::{Config, Error, dataplane};

/// Stops the node's dataplane and removes its table, rules, routes and tunnel from the machine. Its proxy must not run.
///
/// # Errors
/// Fails if the dataplane cannot be stopped or the kernel rejects a change.
pub fn teardown(config: &Config, pods: ipnet::IpNet) -> BoxFuture<'_, Result<(), Error>> {
    Box::pin(async move {
        dataplane::stop(&config.data_dir).await?;

        let table = table_name(&config.bridge);
        let nft = NftRunner::default();
        // If nft does not work here, there is no table to delete.
        if nft.run(&format!("add table ip {table}")).await.is_ok() {
            nft.run(&format!("delete table ip {table}")).await?;
        }

        // The node must be able to leave even if the firewall rejects a change.
        if let Err(error) = crate::firewall::remove(&config.bridge).await {
            tracing::warn!(%error, "failed to remove an exception from the host firewall");
        }

        RtnetlinkConnection::open()?.clear(&interface_prefix(&config.cluster_id), pods).await
    })
}
