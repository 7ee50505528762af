//! Follows the network feed of any master, on a connection of its own, and keeps it on disk for a start without masters.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{StreamExt as _, select};
use prost::Message as _;
use rpc::client::Masters;
use rpc::link::{Enforced, Offer};
use rpc::pb::{self, ProxyReport, network_client::NetworkClient};
use rpc::pki::seal::SealKey;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::{ReceiverStream, WatchStream};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::Error;
use crate::run::Shared;
use crate::view::View;

const MESSAGE_BYTES_MAX: usize = 256 << 20;
const ANSWER_MAX: Duration = Duration::from_secs(5);
/// The feed moves to another master when a ping is not answered within this. It must have moved before the endpoints of a dead
/// machine are removed, and little is sent upstream that could delay a ping.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(1);
/// Without a master for so long, other nodes know better.
const STALE_AFTER: Duration = Duration::from_secs(5);
const SAVE_PAUSE_MIN: Duration = Duration::from_secs(1);
/// A large feed is saved less often.
const SAVED_BYTES_PER_S: u64 = 500_000;

pub async fn follow(shared: Arc<Shared>, masters: Masters, problems: &mut mpsc::Receiver<pb::Problem>) {
    let (mut pause, mut heard) = (RETRY_MIN, Instant::now());
    let masters = masters.independent(PING_TIMEOUT);
    loop {
        let (address, outcome) = match masters.connect().await {
            Ok((address, channel)) => (address, session(&shared, channel, problems).await),
            Err(error) => (String::new(), Err(Status::unavailable(error.to_string()))),
        };
        masters.move_on();
        match outcome {
            Ok(()) => (pause, heard) = (RETRY_MIN, Instant::now()),
            // Masters that are not upgraded yet: pods run as they did with them.
            Err(status) if status.code() == Code::Unimplemented && shared.view.borrow().cluster().is_none() => {
                shared.offer(Ok(Offer::default()));
                shared
                    .link
                    .enforced
                    .send_replace(Enforced { revision: u64::MAX, pods: shared.link.pods.borrow().clone() });
            }
            Err(status) => tracing::debug!(address, why = status.message(), "no network feed"),
        }
        if heard.elapsed() > STALE_AFTER {
            shared.informed.send_if_modified(std::mem::take);
        }
        tokio::time::sleep(pause.mul_f32(rand::random())).await;
        pause = RETRY_MAX.min(pause * 2);
    }
}

/// # Errors
/// When it did not begin, or what came cannot be read.
async fn session(shared: &Shared, channel: Channel, problems: &mut mpsc::Receiver<pb::Problem>) -> Result<(), Status> {
    let first = ProxyReport { resume: Some(shared.view.borrow().position), ..Default::default() };
    let (up, said) = mpsc::channel(1);
    let wanted =
        WatchStream::new(shared.link.wanted.subscribe()).map(|wanted| ProxyReport { wanted, ..Default::default() });
    let key = WatchStream::new(shared.wireguard_key.subscribe())
        .map(|wireguard_key| ProxyReport { wireguard_key, ..Default::default() });
    let traffic =
        WatchStream::new(shared.traffic.subscribe()).map(|traffic| ProxyReport { traffic, ..Default::default() });
    let said = ReceiverStream::new(said).map(|problem| ProxyReport { problem: Some(problem), ..Default::default() });
    let reports = select(select(wanted, key), select(traffic, said));
    let ended = tokio_util::sync::CancellationToken::new();
    let reports = futures::stream::iter([first]).chain(reports).take_until(ended.clone().cancelled_owned());
    let _ended = ended.drop_guard();
    let mut client = NetworkClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let answer = tokio::time::timeout(ANSWER_MAX, client.follow(reports)).await;
    let mut updates = answer.map_err(|_| Status::deadline_exceeded("no answer"))??.into_inner();
    let tell = async {
        while let Ok(room) = up.reserve().await
            && let Some(problem) = problems.recv().await
        {
            room.send(problem);
        }
    };
    let hear = async {
        while let Ok(Some(update)) = updates.message().await {
            let view = shared.view.borrow().clone();
            let view = crate::run::blocking(move || view.updated(update)).await;
            shared.view.send_replace(view.map_err(|error| Status::data_loss(error.to_string()))?);
            shared.informed.send_if_modified(|informed| !std::mem::replace(informed, true));
        }
        Ok(())
    };
    tokio::select! {
        () = tell => Ok(()),
        heard = hear => heard,
    }
}

/// Sealed: it holds the keys of Ingresses.
#[derive(Clone)]
pub struct Store {
    file: PathBuf,
    key: SealKey,
}

impl Store {
    pub fn open(data_dir: &Path) -> Result<Self, Error> {
        let key = SealKey::kept_in(&data_dir.join("proxy/key")).map_err(Error::of("the proxy's key"))?;
        Ok(Self { file: data_dir.join("proxy/feed"), key })
    }

    /// Empty where there is none that can be read. Blocks.
    pub fn load(&self) -> View {
        let Ok(sealed) = std::fs::read(&self.file) else { return View::default() };
        let update = self.key.open(&sealed, "").ok().and_then(|plain| pb::FeedUpdate::decode(&*plain).ok());
        update.and_then(|update| View::default().updated(update).ok()).unwrap_or_else(|| {
            tracing::error!(file = %self.file.display(), "the saved network feed is damaged; waiting for the masters");
            View::default()
        })
    }

    /// How many bytes it has.
    pub async fn save(self, view: View) -> Option<u64> {
        let saved = crate::run::blocking(move || {
            let sealed = self.key.seal(&view.to_update().encode_to_vec())?;
            rpc::pki::files::write_private(&self.file, &sealed).map(|()| sealed.len() as u64)
        });
        saved.await.inspect_err(|error| tracing::error!(%error, "the network feed cannot be saved")).ok()
    }

    pub async fn keep(self, shared: Arc<Shared>) {
        let (mut views, mut saved) = (shared.view.subscribe(), 0);
        while let Ok(view) = views.wait_for(|view| view.position.digest != saved).await.map(|view| view.clone()) {
            saved = view.position.digest;
            let bytes = self.clone().save(view.clone()).await.unwrap_or(0);
            let (pause, mut seen) = (SAVE_PAUSE_MIN.max(Duration::from_secs(bytes / SAVED_BYTES_PER_S)), view);
            // A policy does not wait: a start from the disk would take it back.
            let urgent = views.wait_for(|new| new.since(&std::mem::replace(&mut seen, new.clone())).any("policy/"));
            let _ = tokio::time::timeout(pause, urgent).await;
        }
    }
}
