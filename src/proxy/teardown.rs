//! Removes the proxy's changes from a machine that leaves its cluster.

use base::task::blocking;
use futures::future::BoxFuture;
use ipnet::IpNet;
use objects::ip::DualCidr;
use rpc::link::interface_prefix;

use crate::feed::checkpoint::FeedCheckpoint;
use crate::kernel::links::RtnetlinkConnection;
use crate::kernel::nft::NftRunner;
use crate::kernel::sysctl;
use crate::tables::{table_name, underlay};
use crate::{Config, Error, dataplane};

/// Stops the node's dataplane and removes its tables, routes and tunnel from the machine. Its proxy must not run.
///
/// # Errors
/// Fails if the dataplane cannot be stopped or the kernel rejects a change.
pub fn teardown(config: &Config, pods: DualCidr) -> BoxFuture<'_, Result<(), Error>> {
    Box::pin(async move {
        dataplane::stop(&config.data_dir).await?;

        let table = table_name(&config.bridge);
        let nft = NftRunner::default();
        let underlay = underlay::table_name(&config.bridge);
        if nft.run("list tables ip6").await.is_ok_and(|listing| is_last_node(&listing, &table)) {
            sysctl::release_forwarding().await?;
        }
        for table in [format!("ip {table}"), format!("ip6 {table}"), format!("ip6 {underlay}")] {
            // If nft or the family does not work here, there is no table to delete.
            if nft.run(&format!("add table {table}")).await.is_ok() {
                nft.run(&format!("delete table {table}")).await?;
            }
        }

        // The node must be able to leave even if the firewall rejects a change.
        if let Err(error) = crate::firewall::remove(&config.bridge).await {
            tracing::warn!(%error, "failed to remove an exception from the host firewall");
        }

        let secondary = saved_secondary_pods(config).await.or(pods.secondary);
        let netlink = RtnetlinkConnection::open()?;
        for range in std::iter::once(pods.primary).chain(secondary) {
            netlink.clear(&interface_prefix(&config.cluster_id), range).await?;
        }
        Ok(())
    })
}

/// Returns whether a listing of tables has the node's table `own`, and that of no other node.
fn is_last_node(listing: &str, own: &str) -> bool {
    // The names of hactl's other tables have further hyphens.
    let is_of_node = |name: &&str| name.strip_prefix("hactl-").is_some_and(|bridge| !bridge.contains('-'));
    listing.split_whitespace().filter(is_of_node).eq([own])
}

/// Returns the IPv6 pod range from the feed. The node's settings lack one that was added after it joined.
async fn saved_secondary_pods(config: &Config) -> Option<IpNet> {
    let data_dir = config.data_dir.clone();
    let read = blocking(move || FeedCheckpoint::read(&data_dir)).await;
    let view = read.inspect_err(|error| tracing::warn!(%error, "failed to read the network feed checkpoint")).ok()?;
    view.cluster()?.secondary_pods.parse().ok()
}
