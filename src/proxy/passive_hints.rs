//! Gives the failure detector hints about nodes that do not respond to new Service connections.
//!
//! The detector probes only a few nodes often. This finds a cut to any other node as soon as it affects traffic. The
//! rules record which nodes were [contacted](CONTACTED) and which [responded](RESPONDED) a moment ago.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use base::task::blocking;
use objects::ip::IpFamily;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::feed::network_state::NetworkState;
use crate::kernel::netfilter;
use crate::problems::ProxyProblemReporter;
use crate::reachability::{Hints, needs_passive_hints};
use crate::tables::{CONTACTED, RESPONDED};

/// This is shorter than the timeout of the sets, so that a single connection attempt is seen.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A node that stays silent is reported again after this time. One-way UDP traffic never gets a response.
const REPEAT_INTERVAL: Duration = Duration::from_secs(2);

/// Reads the sets of the nftables table `table`, and reports silent nodes to `hints`. Never returns.
pub async fn run(table: String, mut view: watch::Receiver<NetworkState>, hints: Hints, problems: ProxyProblemReporter) {
    let mut reported = BTreeSet::new();
    let mut cleared_at = Instant::now();
    while view.wait_for(needs_passive_hints).await.is_ok() {
        tokio::time::sleep(POLL_INTERVAL).await;
        if cleared_at.elapsed() >= REPEAT_INTERVAL {
            reported.clear();
            cleared_at = Instant::now();
        }

        let table = table.clone();
        let has_ipv6 = view.borrow().cluster().is_some_and(|cluster| !cluster.secondary_pods.is_empty());
        let families = std::iter::once(IpFamily::V4).chain(has_ipv6.then_some(IpFamily::V6));
        let results = blocking(move || Vec::from_iter(families.map(|family| silent_nodes(family, &table)))).await;

        let mut silent = BTreeSet::<IpAddr>::new();
        for result in results {
            match result {
                Ok(addresses) => silent.extend(addresses),
                // The table is not written yet.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => {
                    let message = format!("failed to read the unanswered connections: {error}");
                    problems.report("", "DataplaneFailed", message);
                }
            }
        }
        silent.difference(&reported).for_each(|address| hints.report(*address));
        reported = silent;
    }
    // The dataplane is draining.
    std::future::pending().await
}

/// Returns an address of each node that was contacted and has not responded. Blocks.
fn silent_nodes(family: IpFamily, table: &str) -> io::Result<BTreeSet<IpAddr>> {
    let mut silent = BTreeSet::from_iter(netfilter::addresses(family, table, CONTACTED)?);
    if !silent.is_empty() {
        for address in netfilter::addresses(family, table, RESPONDED)? {
            silent.remove(&address);
        }
    }
    Ok(silent)
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use rpc::pb::{self, feed_item::Item};

    use super::*;
    use crate::bench::{isolated, service, slice, test_network_config};
    use crate::kernel::nft::NftRunner;
    use crate::reachability::FULLY_PROBED_NODES;
    use crate::tables::{DataplanePorts, NftablesRuleInputs, NftablesRuleSet, table_name};

    #[test]
    #[ignore = "needs root"]
    fn a_node_is_silent_from_a_request_until_its_response() {
        let ran = isolated(async || {
            let setup = "ip link set lo up; ip address add 10.244.0.1/32 dev lo; ip address add 10.244.1.2/32 dev lo
                         ip route add 10.96.0.0/12 dev lo src 10.244.0.1";
            assert!(std::process::Command::new("sh").args(["-ec", setup]).status()?.success());

            let ports = vec![pb::Port { protocol: pb::Protocol::Udp.into(), port: 80, ..Default::default() }];
            let endpoints = pb::Slice { ports: ports.clone(), ..slice(std::iter::once("10.244.1.2".to_owned())) };
            let mut inputs = NftablesRuleInputs::default();
            inputs.view.set("service/a/web", Some(Item::Service(pb::Service { ports, ..service("10.96.0.5") })));
            inputs.view.set("slice/a/web/1", Some(Item::Slice(endpoints)));
            let mut rules = NftablesRuleSet::new(test_network_config(), DataplanePorts::default());
            for index in 0..=FULLY_PROBED_NODES {
                rules.update(&inputs);
                assert!(!rules.transaction().contains(CONTACTED), "{index} nodes");
                inputs.view.set(&format!("node/n{index}"), Some(Item::Node(pb::NodeNetwork::default())));
            }

            let mut rules = NftablesRuleSet::new(test_network_config(), DataplanePorts::default());
            rules.update(&inputs);
            // Minutes instead of milliseconds, so that nothing expires on a busy machine.
            NftRunner::default().run(&rules.transaction().replace("0ms;", "0m;")).await?;

            let table = table_name(&test_network_config().bridge);
            let client = UdpSocket::bind("0.0.0.0:0")?;
            let server = UdpSocket::bind("10.244.1.2:80")?;
            server.set_read_timeout(Some(Duration::from_secs(60)))?;
            client.send_to(b"request", "10.96.0.5:80")?;
            let (_, sender) = server.recv_from(&mut [0; 8])?;
            assert_eq!(silent_nodes(IpFamily::V4, &table)?, BTreeSet::from([IpAddr::from([10, 244, 1, 0])]));

            server.send_to(b"response", sender)?;
            assert!(silent_nodes(IpFamily::V4, &table)?.is_empty());
            Ok(())
        });
        ran.unwrap_or_else(|error| panic!("{error}"));
    }
}
