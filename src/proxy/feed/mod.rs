//! Follows the network feed from any master over a dedicated connection, and checkpoints it so that the proxy can start
//! without masters.

pub(crate) mod checkpoint;
pub(crate) mod hollow;
pub(crate) mod network_state;

use std::sync::Arc;
use std::time::Duration;

use base::backoff::Backoff;
use base::task::blocking;
use futures::stream::{StreamExt as _, select};
use prost::Message as _;
use rpc::client::{FailoverClient, MastersUnreachable};
use rpc::link::ProxyLink;
use rpc::pb::{self, ProxyReport, network_client::NetworkClient};
use tokio::sync::{Mutex, mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::{ReceiverStream, WatchStream};
use tonic::Status;
use tonic::transport::Channel;

use crate::channels::publish;
use crate::feed::hollow::HollowProxy;
use crate::feed::network_state::NetworkState;

/// The time between two traffic reports to a master.
pub const TRAFFIC_INTERVAL: Duration = Duration::from_secs(3);
const MAX_MESSAGE_BYTES: usize = 256 << 20;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The network feed switches to another master when a ping gets no response within this time. It must switch before the
/// endpoints of a dead machine are removed, and the proxy sends little that could delay a ping.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a start from the checkpoint waits for the network feed before it replaces rules that still work, or serves
/// DNS.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
const MIN_RETRY_BACKOFF: Duration = Duration::from_millis(30);
const MAX_RETRY_BACKOFF: Duration = Duration::from_millis(650);
/// After this long without a master, the local network state counts as stale, because other nodes may have a newer one.
const STALE_AFTER: Duration = Duration::from_secs(5);

/// Keeps the network state current, and sends this node's reports to a master.
#[derive(Clone)]
pub struct Follower {
    /// The channels to the kubelet.
    pub link: Arc<ProxyLink>,
    /// The network state, which only the follower writes.
    pub view: watch::Sender<NetworkState>,
    /// Whether a master currently keeps the network state up to date.
    pub is_current: watch::Sender<bool>,
    /// Whether the master has last said that someone reads the byte counts of Service traffic.
    pub bytes_are_read: watch::Sender<bool>,
    /// The latest traffic measurement.
    pub traffic: watch::Receiver<Option<pb::Traffic>>,
    /// This machine's public WireGuard key; empty without WireGuard.
    pub wireguard_key: watch::Receiver<String>,
    /// The problems to record as Events. The queue outlives a restart of the follower.
    pub problems: Arc<Mutex<mpsc::Receiver<pb::ProxyWarning>>>,
    /// Set on a hollow node, whose network state has a position but no items.
    pub hollow: Option<HollowProxy>,
}

/// The parts of an update that have arrived so far.
#[derive(Default)]
struct PartialUpdate {
    entries: Vec<pb::FeedEntry>,
    bytes: usize,
}

impl PartialUpdate {
    /// Adds a part, and returns the whole update after its last one. Fails above [`MAX_MESSAGE_BYTES`].
    fn add(&mut self, mut part: pb::FeedUpdate) -> Result<Option<pb::FeedUpdate>, Status> {
        self.bytes += part.encoded_len();
        if self.bytes > MAX_MESSAGE_BYTES {
            return Err(Status::out_of_range("an update of the network feed is too large"));
        }

        self.entries.append(&mut part.entries);
        if part.is_partial {
            return Ok(None);
        }
        Ok(Some(pb::FeedUpdate { entries: std::mem::take(self).entries, ..part }))
    }
}

/// Waits until a master keeps the network state current, for at most [`CATCH_UP_TIMEOUT`].
pub async fn catch_up(mut is_current: watch::Receiver<bool>) {
    // Without a master the checkpoint is the best there is.
    let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, is_current.wait_for(|is_current| *is_current)).await;
}

/// Returns when the kubelet hears from a master while the network state is stale. A pending connection attempt may then
/// be seconds away from its next retransmission, while the kubelet stops pods that the rules still use.
async fn kubelet_reconnected(link: &ProxyLink, is_current: &watch::Sender<bool>, last_contact: Instant) {
    let mut required = link.required_revision.subscribe();
    let mut known = *required.borrow_and_update();
    while required.changed().await.is_ok() {
        let previous = std::mem::replace(&mut known, *required.borrow_and_update());
        let is_stale = !*is_current.borrow() && last_contact.elapsed() > STALE_AFTER;
        if is_stale && known > previous {
            return;
        }
    }
    std::future::pending().await
}

/// Waits for a redirect to a master that accepts connections. Returns `None` if the channel closes.
async fn first_reachable(masters: &FailoverClient, mut redirects: watch::Receiver<String>) -> Option<String> {
    loop {
        redirects.changed().await.ok()?;
        let address = redirects.borrow_and_update().clone();
        if masters.is_reachable(&address).await {
            return Some(address);
        }
    }
}

impl Follower {
    /// Follows the feed while the node is registered, and reconnects when its address changes.
    ///
    /// # Errors
    /// Fails if the channel from the kubelet closes. It does not return otherwise.
    pub async fn run(self) -> Result<(), watch::error::RecvError> {
        // A follower that failed may have left it set.
        publish(&self.is_current, false);

        let mut problems = self.problems.lock().await;
        let mut registrations = self.link.registration.subscribe();
        loop {
            let registration = registrations.borrow_and_update().clone();
            let Some(registration) = registration else {
                publish(&self.is_current, false);
                registrations.changed().await?;
                continue;
            };

            tokio::select! {
                () = self.follow(registration.masters, &mut problems) => {}
                changed = registrations.changed() => changed?,
            }
        }
    }

    /// Runs sessions forever, and reconnects to the next master with back-off.
    async fn follow(&self, masters: FailoverClient, problems: &mut mpsc::Receiver<pb::ProxyWarning>) {
        let mut backoff = Backoff::new(MIN_RETRY_BACKOFF, MAX_RETRY_BACKOFF);
        let mut last_contact = Instant::now();
        let masters = masters.independent(PING_TIMEOUT);
        // Once per outage, so that new pods cannot keep interrupting a slow attempt.
        let mut may_start_over = true;
        loop {
            let attempt = async {
                match self.connect(&masters).await {
                    Ok((address, channel)) => {
                        (address.clone(), self.session(&masters, &address, channel, problems).await)
                    }
                    Err(error) => (String::new(), Err(Status::unavailable(error.to_string()))),
                }
            };
            let (address, outcome) = tokio::select! {
                ended = attempt => ended,
                () = kubelet_reconnected(&self.link, &self.is_current, last_contact), if may_start_over => {
                    may_start_over = false;
                    continue;
                }
            };

            masters.fail_over();
            if outcome.is_ok() {
                // Otherwise all proxies of a failed master would move to its successor in the list.
                masters.randomize_next_failover();
            }

            match outcome {
                Ok(redirect) => {
                    if let Some(address) = redirect {
                        masters.prefer(&address);
                    }
                    backoff.reset();
                    last_contact = Instant::now();
                    may_start_over = true;
                }
                Err(status) => tracing::debug!(address, why = status.message(), "network feed is unavailable"),
            }

            if last_contact.elapsed() > STALE_AFTER {
                publish(&self.is_current, false);
            }
            backoff.wait().await;
        }
    }

    async fn connect(&self, masters: &FailoverClient) -> Result<(String, Channel), MastersUnreachable> {
        let _turn = match &self.hollow {
            Some(hollow) => Some(hollow.begin_connecting().await),
            None => None,
        };
        masters.connect().await
    }

    /// Runs one feed session: applies the master's updates and sends this proxy's reports. Returns the address of
    /// another master if this one has asked the proxy to move there.
    ///
    /// # Errors
    /// Fails if the session cannot be opened or an update cannot be decoded.
    async fn session(
        &self,
        masters: &FailoverClient,
        address: &str,
        channel: Channel,
        problems: &mut mpsc::Receiver<pb::ProxyWarning>,
    ) -> Result<Option<String>, Status> {
        let first = self.view.borrow().resume_report();
        let (sender, queued_problems) = mpsc::channel(1);
        let wanted = WatchStream::new(self.link.required_revision.subscribe())
            .map(|wanted| ProxyReport { wanted, ..Default::default() });
        let key = WatchStream::new(self.wireguard_key.clone())
            .map(|wireguard_key| ProxyReport { wireguard_key, ..Default::default() });
        let traffic =
            WatchStream::new(self.traffic.clone()).map(|traffic| ProxyReport { traffic, ..Default::default() });
        let queued_problems = ReceiverStream::new(queued_problems)
            .map(|problem| ProxyReport { problem: Some(problem), ..Default::default() });
        let reports = select(select(wanted, key), select(traffic, queued_problems));

        let ended = tokio_util::sync::CancellationToken::new();
        let reports = futures::stream::iter([first]).chain(reports).take_until(ended.clone().cancelled_owned());
        let _ended = ended.drop_guard();

        let mut client = NetworkClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, client.follow(reports)).await;
        let mut updates = response.map_err(|_| Status::deadline_exceeded("no response"))??.into_inner();

        let send_problems = async {
            while let Ok(permit) = sender.reserve().await
                && let Some(problem) = problems.recv().await
            {
                permit.send(problem);
            }
        };
        let (redirect, redirects) = watch::channel(String::new());
        let receive_updates = async {
            let mut partial = PartialUpdate::default();
            while let Ok(Some(mut part)) = updates.message().await {
                if self.hollow.is_some() {
                    part.entries.clear();
                }
                let Some(update) = partial.add(part)? else { continue };

                if !update.redirect.is_empty() {
                    redirect.send_replace(update.redirect.clone());
                }
                self.bytes_are_read.send_replace(!update.bytes_are_unread);
                let view = self.view.borrow().clone();
                let view = match &self.hollow {
                    Some(hollow) => {
                        hollow.record(address, &update);
                        view.updated(update)
                    }
                    None => blocking(move || view.updated(update)).await,
                };
                self.view.send_replace(view.map_err(|error| Status::data_loss(error.to_string()))?);
                publish(&self.is_current, true);
            }
            Ok(None)
        };
        tokio::select! {
            () = send_problems => Ok(None),
            address = first_reachable(masters, redirects) => Ok(address),
            heard = receive_updates => heard,
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn an_update_is_applied_only_after_its_last_part() {
        let part = |keys: &[&str], is_partial: bool| {
            let entries = keys.iter().map(|key| pb::FeedEntry { key: key.to_string(), ..Default::default() });
            pb::FeedUpdate { entries: entries.collect(), is_partial, full: !is_partial, ..Default::default() }
        };
        let mut partial = PartialUpdate::default();
        assert_eq!(partial.add(part(&["a"], true)).unwrap(), None);
        assert_eq!(partial.add(part(&["b"], false)).unwrap(), Some(part(&["a", "b"], false)));
        assert_eq!(partial.add(part(&["c"], false)).unwrap(), Some(part(&["c"], false)));
    }

    #[test]
    fn a_resumed_feed_replaces_only_the_listed_buckets() {
        let key = |name: &str| format!("service/a/{name}");
        let item = pb::FeedItem { item: Some(pb::feed_item::Item::Service(pb::Service::default())) };
        let entry = |name| pb::FeedEntry { key: key(name), item: item.encode_to_vec().into() };
        let bucket = |name| pb::BucketDigest { index: rpc::resume::bucket_of(&key(name)), digest: 1 };
        let entries = ["deleted", "kept", "repeated"].map(entry).into();
        let old = NetworkState::default().updated(pb::FeedUpdate { entries, ..Default::default() }).expect("valid");

        let update = pb::FeedUpdate {
            entries: ["new", "repeated"].map(entry).into(),
            buckets: ["deleted", "new", "repeated"].map(bucket).into(),
            replaces_buckets: true,
            ..Default::default()
        };
        let new = old.clone().updated(update).expect("valid");
        assert_eq!(Vec::from_iter(new.changes_since(&old).services()), ["a/deleted", "a/new"]);
        assert_eq!(new.resume_report().bucket_digests.iter().sum::<u64>(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn only_news_from_a_master_during_an_outage_interrupts_an_attempt() {
        for (is_current, outage_seconds, revision, expected) in
            [(false, 20, 8, true), (true, 20, 8, false), (false, 1, 8, false), (false, 20, 7, false)]
        {
            let link = ProxyLink::default();
            link.required_revision.send_replace(7);
            let is_current = watch::Sender::new(is_current);
            let mut reconnected = std::pin::pin!(kubelet_reconnected(&link, &is_current, Instant::now()));
            assert!(reconnected.as_mut().now_or_never().is_none());

            tokio::time::advance(Duration::from_secs(outage_seconds)).await;
            link.required_revision.send_replace(revision);
            assert_eq!(reconnected.now_or_never().is_some(), expected, "{outage_seconds} s, revision {revision}");
        }
    }
}
