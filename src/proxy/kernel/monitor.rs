//! Follows the kernel's notifications about nftables, and finds out who changed the node's table.
//!
//! The proxy begins each transaction with a marker; see [`NftRunner::apply`]. Process IDs cannot serve that purpose: a
//! notification names a netlink port, which equals the process ID only if that port was free, and it may be read long
//! after the process has exited.
//!
//! **Invariant:** a change is attributed to another program only if the start of its transaction was received.

use std::collections::BTreeSet;
use std::io;

use netlink_packet_core::NetlinkBuffer;
use nix::sys::socket::{setsockopt, sockopt};
use objects::ip::IpFamily;
use rtnetlink::sys::Socket;
use tokio::io::{Interest, unix::AsyncFd};

use super::netfilter::{MAX_DATAGRAM_BYTES, TABLE, attribute, messages, protocol_family};
use super::nft::{MARKER_PREFIX, NftRunner};

/// Size of the notification socket's receive buffer, in bytes. It fits the notifications for half a million endpoints,
/// and uses memory only while they are queued.
const RECEIVE_BUFFER_BYTES: usize = 128 << 20;
/// `NFT_MSG_NEWGEN` of `NFNL_SUBSYS_NFTABLES`, the last notification of every transaction.
const NEW_GENERATION: u16 = 0x0a0f;

/// A change of nftables that this proxy is not known to have made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
    /// Another program changed the node's table.
    Foreign,
    /// The node's table was changed by an earlier instance of the proxy, or by a transaction whose start may be lost.
    Unattributed,
    /// A table that is not hactl's was changed.
    Firewall,
    /// Notifications were lost.
    Lost,
}

/// Opens a socket that receives the notifications about all tables.
pub(super) fn subscribe() -> io::Result<AsyncFd<Socket>> {
    let socket = Socket::new(libc::NETLINK_NETFILTER)?;
    socket.bind_auto()?;
    socket.add_membership(libc::NFNLGRP_NFTABLES.unsigned_abs())?;
    socket.set_nonblocking(true)?;
    // This is not allowed in a user namespace. The buffer may then overflow, which a read reports.
    let _ = setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER_BYTES);

    // SAFETY: the socket owns its descriptor, and keeps it until it is dropped.
    let socket = unsafe { AsyncFd::register(socket) }?;
    Ok(socket)
}

/// Receives a notification for every change of the machine's nftables.
pub struct NftablesMonitor {
    socket: AsyncFd<Socket>,
    buffer: Vec<u8>,
    classifier: Classifier,
}

impl NftablesMonitor {
    /// Subscribes to the notifications. `nft` is the runner that writes the node's table, which is named `table`.
    pub fn open(family: IpFamily, table: &str, nft: &NftRunner) -> io::Result<Self> {
        let socket = subscribe()?;
        let classifier = Classifier {
            family: protocol_family(family).into(),
            table: table.to_owned(),
            own_marker: nft.marker().to_owned(),
            marker: None,
            continuity: Continuity::AfterGap,
        };
        Ok(Self { socket, buffer: vec![0; MAX_DATAGRAM_BYTES], classifier })
    }

    /// Waits for notifications and returns their changes, which may be none. This method is cancel-safe.
    pub async fn next(&mut self) -> BTreeSet<Change> {
        let Self { socket, buffer, classifier } = self;
        let received = socket.async_io(Interest::READABLE, |socket| {
            let received = socket.recv(buffer, 0);
            let is_empty = received.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
            if is_empty && classifier.continuity == Continuity::BeforeGap {
                classifier.continuity = Continuity::AfterGap;
            }
            received
        });

        match received.await {
            Ok(length) => messages(&buffer[..length]).filter_map(|message| classifier.classify(&message)).collect(),
            Err(error) => {
                tracing::debug!(%error, "lost notifications about nftables");
                classifier.continuity = Continuity::BeforeGap;
                BTreeSet::from([Change::Lost])
            }
        }
    }
}

/// Whether the start of the current transaction may be missing.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Continuity {
    Complete,
    /// The kernel reports an overflow ahead of the queued notifications, and drops new ones until the queue is empty.
    BeforeGap,
    /// No transaction has ended since the gap, or since the subscription.
    AfterGap,
}

/// The marker of a transaction.
#[derive(Clone, Copy)]
struct Marker {
    /// The netlink port that sent the transaction. It distinguishes the next transaction if this one's end is lost.
    port: u32,
    is_own: bool,
}

/// Interprets notifications in their order. Those of two transactions never interleave.
struct Classifier {
    /// The `NFPROTO_` number of the table's family.
    family: u8,
    table: String,
    own_marker: String,
    marker: Option<Marker>,
    continuity: Continuity,
}

impl Classifier {
    fn classify(&mut self, message: &NetlinkBuffer<&[u8]>) -> Option<Change> {
        if message.message_type() == NEW_GENERATION {
            self.marker = None;
            if self.continuity == Continuity::AfterGap {
                self.continuity = Continuity::Complete;
            }
            return None;
        }

        let port = message.port_number();
        let table = attribute(message, TABLE)?.strip_suffix(b"\0")?;
        if table.starts_with(MARKER_PREFIX.as_bytes()) {
            self.marker = Some(Marker { port, is_own: table == self.own_marker.as_bytes() });
            return None;
        }
        if !table.starts_with(b"hactl-") {
            return Some(Change::Firewall);
        }
        // Port 0 is the kernel itself.
        if table != self.table.as_bytes() || message.payload().first() != Some(&self.family) || port == 0 {
            return None;
        }

        match self.marker {
            Some(marker) if marker.is_own && marker.port == port => None,
            None if self.continuity == Continuity::Complete => Some(Change::Foreign),
            _ => Some(Change::Unattributed),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::bench::isolated;

    const TIMEOUT: Duration = Duration::from_secs(60);
    /// A script that changes the node's table each time it runs.
    const EDIT: &str = "add table ip hactl-t\nadd chain ip hactl-t c\nadd rule ip hactl-t c accept\n";

    /// Returns the changes in all queued notifications, and lets the monitor see the empty queue.
    async fn drain(monitor: &mut NftablesMonitor) -> Vec<Change> {
        use futures::FutureExt as _;

        let mut changes = tokio::time::timeout(TIMEOUT, monitor.next()).await.expect("a notification");
        while let Some(more) = tokio::task::unconstrained(monitor.next()).now_or_never() {
            changes.extend(more);
        }
        Vec::from_iter(changes)
    }

    #[test]
    #[ignore = "needs root"]
    fn only_an_unmarked_change_of_the_table_is_foreign() {
        let ran = isolated(async || {
            let nft = NftRunner::default();
            let mut monitor = NftablesMonitor::open(IpFamily::V4, "hactl-t", &nft)?;

            for _ in 0..70 {
                nft.apply(EDIT).await?;
            }
            assert!(drain(&mut monitor).await.is_empty(), "the monitor may lag");

            NftRunner::default().apply(EDIT).await?;
            assert_eq!(drain(&mut monitor).await, [Change::Unattributed], "an earlier proxy");

            nft.run("add table inet hactl-t\nadd table ip hactl-other\nadd table ip filter").await?;
            assert_eq!(drain(&mut monitor).await, [Change::Firewall]);

            nft.apply(EDIT).await?;
            nft.run(EDIT).await?;
            nft.apply(EDIT).await?;
            assert_eq!(drain(&mut monitor).await, [Change::Foreign]);
            Ok(())
        });
        ran.unwrap_or_else(|error| panic!("{error}"));
    }

    #[test]
    #[ignore = "needs root"]
    fn each_family_repairs_only_its_own_table() {
        let ran = isolated(async || {
            let nft = NftRunner::default();
            let mut monitor = NftablesMonitor::open(IpFamily::V6, "hactl-t", &nft)?;
            nft.run(EDIT).await?;
            assert!(drain(&mut monitor).await.is_empty());

            nft.run("add table ip6 hactl-t").await?;
            assert_eq!(drain(&mut monitor).await, [Change::Foreign]);
            Ok(())
        });
        ran.unwrap_or_else(|error| panic!("{error}"));
    }

    #[test]
    #[ignore = "needs root"]
    fn an_overflow_is_no_evidence_of_another_program() {
        let ran = isolated(async || {
            let nft = NftRunner::default();
            let mut monitor = NftablesMonitor::open(IpFamily::V4, "hactl-t", &nft)?;
            setsockopt(monitor.socket.get_ref(), sockopt::RcvBuf, &(32 << 10))?;

            let rules = "add rule ip hactl-t c accept\n".repeat(2000);
            nft.apply(&format!("{EDIT}{rules}")).await?;
            assert_eq!(drain(&mut monitor).await, [Change::Lost]);

            // The monitor cannot tell this from the rest of a transaction whose marker was lost.
            nft.run(EDIT).await?;
            assert_eq!(drain(&mut monitor).await, [Change::Unattributed]);

            nft.run(EDIT).await?;
            assert_eq!(drain(&mut monitor).await, [Change::Foreign]);
            Ok(())
        });
        ran.unwrap_or_else(|error| panic!("{error}"));
    }
}
