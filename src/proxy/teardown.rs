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
        let secondary = saved_secondary_pods(config).await.or(pods.secondary);
        if nft.run("list tables ip6").await.is_ok_and(|listing| is_last_node(&listing, &table, secondary.is_some())) {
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

        let netlink = RtnetlinkConnection::open()?;
        for range in std::iter::once(pods.primary).chain(secondary) {
            netlink.clear(&interface_prefix(&config.cluster_id), range).await?;
        }
        Ok(())
    })
}

/// Returns whether the node with the table `own` is the machine's last one with IPv6 pods, given the `ip6` tables.
/// Another program may have flushed them while hactl was stopped.
fn is_last_node(listing: &str, own: &str, is_dual_stack: bool) -> bool {
    // The names of hactl's other tables have further hyphens.
    let is_of_node = |name: &&str| name.strip_prefix("hactl-").is_some_and(|bridge| !bridge.contains('-'));
    let tables = Vec::from_iter(listing.split_whitespace().filter(is_of_node));
    if tables.is_empty() { is_dual_stack } else { tables == [own] }
}

/// Returns the IPv6 pod range from the feed. The node's settings lack one that was added after it joined.
async fn saved_secondary_pods(config: &Config) -> Option<IpNet> {
    let data_dir = config.data_dir.clone();
    let read = blocking(move || FeedCheckpoint::read(&data_dir)).await;
    let view = read.inspect_err(|error| tracing::warn!(%error, "failed to read the network feed checkpoint")).ok()?;
    view.cluster()?.secondary_pods.parse().ok()
}

#[test]
fn the_last_node_with_ipv6_is_recognized_even_without_its_table() {
    for (listing, is_dual_stack, expected) in [
        ("table ip6 hactl-a\ntable ip6 hactl-a-underlay", false, true),
        ("table ip6 hactl-a\ntable ip6 hactl-b", true, false),
        ("table ip6 hactl-b", true, false),
        ("table ip6 filter", true, true),
        ("table ip6 filter", false, false),
    ] {
        assert_eq!(is_last_node(listing, "hactl-a", is_dual_stack), expected, "{listing}");
    }
}
