//! Reads the backends of IPv4 cluster IPs from the kernel's nftables maps, for `hactl-bench`.
//!
//! It uses netlink, because listing a large table with `nft` takes longer than the changes that are measured.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;

use objects::ip::IpFamily;
use rtnetlink::sys::Socket;
use tokio::io::{Interest, unix::AsyncFd};

use super::monitor;
use super::netfilter::{ELEMENTS, KEY, MAX_DATAGRAM_BYTES, TABLE, attribute, attributes, elements, messages, nested};

/// `NFT_MSG_NEWSETELEM` of `NFNL_SUBSYS_NFTABLES`.
const NEW_ELEMENT: u16 = 0x0a0c;
/// The attribute path of the value within a map element.
const VALUE: [u16; 2] = [2, 1];
/// The attribute path of the target chain within an element of a verdict map.
const CHAIN: [u16; 3] = [2, 2, 2];

/// Returns the address with which an element's key or value begins.
fn address(element: &[u8], path: &[u16]) -> Option<Ipv4Addr> {
    Some(Ipv4Addr::from(*nested(element, path)?.first_chunk::<4>()?))
}

/// Returns the Service address and the backend of an element of a balancing map.
fn backend((_, element): (u16, &[u8])) -> Option<(Ipv4Addr, Ipv4Addr)> {
    address(element, &KEY).zip(address(element, &VALUE))
}

/// Returns the backends to which `table` sends each Service address, except with session affinity. Blocks.
///
/// # Errors
/// Fails without root privileges, or if the table or one of its maps does not exist.
pub fn read_backends(table: &str) -> io::Result<BTreeMap<Ipv4Addr, BTreeSet<Ipv4Addr>>> {
    let verdicts = elements(IpFamily::V4, table, "inside", |(_, element)| {
        let chain = std::str::from_utf8(nested(element, &CHAIN)?).ok()?;
        Some((chain.trim_end_matches('\0').to_owned(), address(element, &KEY)?))
    })?;
    let mut frontends = BTreeMap::<String, BTreeSet<Ipv4Addr>>::new();
    for (chain, frontend) in verdicts.into_iter().filter(|(chain, _)| chain.starts_with("inside-")) {
        frontends.entry(chain).or_default().insert(frontend);
    }

    // A balancing chain and its map have the same name.
    let mut backends = BTreeMap::<Ipv4Addr, BTreeSet<Ipv4Addr>>::new();
    for (map, frontends) in frontends {
        for (frontend, backend) in elements(IpFamily::V4, table, &map, backend)? {
            if frontends.contains(&frontend) {
                backends.entry(frontend).or_default().insert(backend);
            }
        }
    }
    Ok(backends)
}

/// Receives the kernel's notifications about new backends, which it sends once their transaction is committed.
pub struct BackendMonitor {
    socket: AsyncFd<Socket>,
    /// The table's name, with the final zero of a netlink string.
    table: String,
}

impl BackendMonitor {
    /// Subscribes to the changes of `table`.
    ///
    /// # Errors
    /// Fails without root privileges.
    pub fn open(table: &str) -> io::Result<Self> {
        Ok(Self { socket: monitor::subscribe()?, table: format!("{table}\0") })
    }

    /// Waits for the notification that `pod` has become a backend of the address `service`.
    ///
    /// # Errors
    /// Fails if notifications were lost.
    pub async fn added(&self, service: Ipv4Addr, pod: Ipv4Addr) -> io::Result<()> {
        let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
        loop {
            let length = self.socket.async_io(Interest::READABLE, |socket| socket.recv(&mut buffer, 0)).await?;

            let additions = messages(&buffer[..length]).filter(|message| message.message_type() == NEW_ELEMENT);
            let own = additions.filter(|message| attribute(message, TABLE) == Some(self.table.as_bytes()));
            let mut added = own.filter_map(|message| attribute(&message, ELEMENTS)).flat_map(attributes);
            if added.any(|element| backend(element) == Some((service, pod))) {
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt as _;
    use rpc::pb::feed_item::Item;

    use super::*;
    use crate::bench::{isolated, service, slice, test_network_config};
    use crate::kernel::nft::NftRunner;
    use crate::tables::{DataplanePorts, NftablesRuleInputs, NftablesRuleSet, table_name};

    #[test]
    #[ignore = "needs root"]
    fn a_new_backend_is_announced_and_listed() {
        let ran = isolated(async || {
            let table = table_name(&test_network_config().bridge);
            let web = Ipv4Addr::new(10, 96, 0, 5);
            let mut rules = NftablesRuleSet::new(test_network_config(), DataplanePorts::default());
            let mut inputs = NftablesRuleInputs::default();
            inputs.view.set("service/a/web", Some(Item::Service(service("10.96.0.5"))));
            inputs.view.set("service/a/empty", Some(Item::Service(service("10.96.0.6"))));

            let monitor = BackendMonitor::open(&table)?;
            let mut pods = BTreeSet::new();
            for pod in [4, 3, 2].map(|last| Ipv4Addr::new(10, 244, 1, last)) {
                assert!(monitor.added(web, pod).now_or_never().is_none());
                pods.insert(pod);
                inputs.view.set("slice/a/web/1", Some(Item::Slice(slice(pods.iter().map(ToString::to_string)))));
                rules.update(&inputs);
                NftRunner::default().apply(&rules.transaction()).await?;

                tokio::time::timeout(Duration::from_secs(60), monitor.added(web, pod)).await??;
                assert_eq!(read_backends(&table)?, BTreeMap::from([(web, pods.clone())]));
            }
            Ok(())
        });
        ran.unwrap_or_else(|error| panic!("{error}"));
    }
}
