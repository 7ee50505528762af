//! Keeps the table of `tables::underlay` in the kernel. It does nothing until the node has an IPv6 address.

use std::time::Duration;

use objects::ip::IpFamily;
use tokio::sync::watch;

use crate::config::network_config;
use crate::feed::network_state::NetworkState;
use crate::kernel::monitor::{Change, NftablesMonitor};
use crate::kernel::nft::NftRunner;
use crate::network::NodeNetworkConfig;
use crate::problems::ProxyProblemReporter;
use crate::tables::underlay::{UnderlayRules, is_needed, table_name};
use crate::{Config, Error};

/// The least time between two replacements of the table.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Maintains the table until the feed ends. Failures are reported and retried.
pub async fn run(config: Config, mut views: watch::Receiver<NetworkState>, problems: ProxyProblemReporter) {
    loop {
        let view = views.borrow_and_update().clone();
        let network = network_config(&config, &view, IpFamily::V4).filter(|network| is_needed(network, &view));
        drop(view);

        if let Some(network) = network {
            let pause = tokio::time::sleep(RETRY_INTERVAL);
            if let Err(error) = follow(&network, &mut views).await {
                problems.report("", "RulesNotApplied", error);
            }
            pause.await;
        } else if views.changed().await.is_err() {
            return;
        }
    }
}

/// Replaces the table and keeps it current. Returns when another program may have changed it.
async fn follow(network: &NodeNetworkConfig, views: &mut watch::Receiver<NetworkState>) -> Result<(), Error> {
    let nft = NftRunner::default();
    let table = table_name(&network.bridge);
    let mut monitor = NftablesMonitor::open(IpFamily::V6, &table, &nft).map_err(Error::context("netlink"))?;
    let mut rules = UnderlayRules::new(network);

    views.mark_changed();
    loop {
        tokio::select! {
            Ok(()) = views.changed() => {
                let view = views.borrow_and_update().clone();
                nft.apply(&rules.transaction(view)).await?;
            }
            changes = monitor.next() => {
                if changes.iter().any(|change| *change != Change::Firewall) {
                    return Ok(());
                }
            }
        }
    }
}
