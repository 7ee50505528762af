//! Follows the network feed from any master over a dedicated connection, and checkpoints it so that the proxy can start
//! without masters.

pub(crate) mod network_state;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base::backoff::Backoff;
use base::error::BoxError;
use base::task::blocking;
use futures::stream::{StreamExt as _, select};
use prost::Message as _;
use rpc::client::MasterFailoverClient;
use rpc::link::{NetworkPolicyEnforcementAck, PodNetworkSettings};
use rpc::pb::{self, ProxyReport, network_client::NetworkClient};
use rpc::pki::encryption::FileEncryptionKey;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::{ReceiverStream, WatchStream};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::Error;
use crate::channels::publish_pod_network;
use crate::feed::network_state::ProxyClusterNetworkState;
use crate::run::KubeProxySharedState;

const MAX_MESSAGE_BYTES: usize = 256 << 20;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The network feed switches to another master when a ping gets no response within this time. It must switch before the
/// endpoints of a dead machine are removed, and the proxy sends little that could delay a ping.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
const MIN_RETRY_BACKOFF: Duration = Duration::from_millis(30);
const MAX_RETRY_BACKOFF: Duration = Duration::from_millis(650);
/// After this long without a master, the local network state counts as stale, because other nodes may have a newer one.
const STALE_AFTER: Duration = Duration::from_secs(5);
const MIN_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);
/// Average write rate of feed checkpoints, in bytes per second. A large feed is therefore saved less often.
const CHECKPOINT_BYTES_PER_SECOND: u64 = 500_000;

/// Follows the network feed forever, reconnecting to the next master with back-off, and sends `problems` to the master.
pub async fn follow(
    shared: Arc<KubeProxySharedState>,
    masters: MasterFailoverClient,
    problems: &mut mpsc::Receiver<pb::Problem>,
) {
    let mut backoff = Backoff::new(MIN_RETRY_BACKOFF, MAX_RETRY_BACKOFF);
    let mut last_contact = Instant::now();
    let masters = masters.independent(PING_TIMEOUT);
    loop {
        let (address, outcome) = match masters.connect().await {
            Ok((address, channel)) => (address, session(&shared, channel, problems).await),
            Err(error) => (String::new(), Err(Status::unavailable(error.to_string()))),
        };
        masters.fail_over();
        if outcome.is_ok() {
            // Otherwise all proxies of a failed master would move to its successor in the list.
            masters.randomize_next_failover();
        }
        match outcome {
            Ok(()) => {
                backoff.reset();
                last_contact = Instant::now();
            }
            // The masters are too old to serve a network feed, so pods start without waiting for one.
            Err(status) if status.code() == Code::Unimplemented && shared.view.borrow().cluster().is_none() => {
                publish_pod_network(&shared.link, Ok(PodNetworkSettings::default()));
                shared.link.enforced.send_replace(NetworkPolicyEnforcementAck {
                    revision: u64::MAX,
                    pods: shared.link.pods.borrow().clone(),
                });
            }
            Err(status) => tracing::debug!(address, why = status.message(), "network feed is unavailable"),
        }
        if last_contact.elapsed() > STALE_AFTER {
            shared.feed_is_current.send_if_modified(std::mem::take);
        }
        backoff.wait().await;
    }
}

/// Runs one feed session: applies the master's updates and sends this proxy's reports.
///
/// # Errors
/// Fails if the session cannot be opened or an update cannot be decoded.
async fn session(
    shared: &KubeProxySharedState,
    channel: Channel,
    problems: &mut mpsc::Receiver<pb::Problem>,
) -> Result<(), Status> {
    let first = ProxyReport { resume: Some(shared.view.borrow().position), ..Default::default() };
    let (sender, queued_problems) = mpsc::channel(1);
    let wanted = WatchStream::new(shared.link.required_revision.subscribe())
        .map(|wanted| ProxyReport { wanted, ..Default::default() });
    let key = WatchStream::new(shared.wireguard_key.subscribe())
        .map(|wireguard_key| ProxyReport { wireguard_key, ..Default::default() });
    let traffic =
        WatchStream::new(shared.traffic.subscribe()).map(|traffic| ProxyReport { traffic, ..Default::default() });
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
    let receive_updates = async {
        while let Ok(Some(update)) = updates.message().await {
            shared.bytes_are_read.send_replace(!update.bytes_are_unread);
            let view = shared.view.borrow().clone();
            let view = blocking(move || view.updated(update)).await;
            shared.view.send_replace(view.map_err(|error| Status::data_loss(error.to_string()))?);
            shared.feed_is_current.send_if_modified(|informed| !std::mem::replace(informed, true));
        }
        Ok(())
    };
    tokio::select! {
        () = send_problems => Ok(()),
        heard = receive_updates => heard,
    }
}

/// The on-disk checkpoint of the network feed. It is encrypted, because it contains the TLS keys of Ingresses.
#[derive(Clone)]
pub struct ProxyNetworkConfigCheckpoint {
    file: PathBuf,
    key: FileEncryptionKey,
}

impl ProxyNetworkConfigCheckpoint {
    /// Loads or creates the checkpoint's encryption key in `data_dir`.
    pub fn open(data_dir: &Path) -> Result<Self, Error> {
        let key = FileEncryptionKey::load_or_create(&data_dir.join("proxy/key"))
            .map_err(Error::context("failed to load the proxy's checkpoint key"))?;
        Ok(Self { file: data_dir.join("proxy/feed"), key })
    }

    /// Reads the checkpointed network state. Returns an empty state if the file is missing or corrupt. Blocks.
    pub fn load(&self) -> ProxyClusterNetworkState {
        let Ok(encrypted) = std::fs::read(&self.file) else { return ProxyClusterNetworkState::default() };
        let update = self.key.decrypt(&encrypted, "").ok().and_then(|plain| pb::FeedUpdate::decode(&*plain).ok());
        update.and_then(|update| ProxyClusterNetworkState::default().updated(update).ok()).unwrap_or_else(|| {
            tracing::error!(file = %self.file.display(), "the saved network feed is damaged; waiting for the masters");
            ProxyClusterNetworkState::default()
        })
    }

    /// Writes `view` to the checkpoint file and returns its size in bytes. Logs a failure and returns `None`.
    pub async fn save(self, view: ProxyClusterNetworkState) -> Option<u64> {
        let saved = blocking(move || -> Result<u64, BoxError> {
            let encrypted = self.key.encrypt(&view.to_update().encode_to_vec())?;
            base::fs::replace_private(&self.file, &encrypted).map_err(Error::context(self.file.display()))?;
            Ok(encrypted.len() as u64)
        });
        saved.await.inspect_err(|error| tracing::error!(%error, "failed to write network feed checkpoint")).ok()
    }

    /// Checkpoints the network state whenever it changes, at a limited rate.
    pub async fn run(self, shared: Arc<KubeProxySharedState>) {
        let (mut views, mut saved) = (shared.view.subscribe(), 0);
        while let Ok(view) = views.wait_for(|view| view.position.digest != saved).await.map(|view| view.clone()) {
            saved = view.position.digest;
            let bytes = self.clone().save(view.clone()).await.unwrap_or(0);
            let (pause, mut seen) =
                (MIN_CHECKPOINT_INTERVAL.max(Duration::from_secs(bytes / CHECKPOINT_BYTES_PER_SECOND)), view);
            // A NetworkPolicy change is saved at once, because a start from the old checkpoint would undo it.
            let urgent =
                views.wait_for(|new| new.changes_since(&std::mem::replace(&mut seen, new.clone())).any("policy/"));
            let _ = tokio::time::timeout(pause, urgent).await;
        }
    }
}
