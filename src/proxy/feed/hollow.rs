//! The proxy of a hollow node of `hactl-bench`. It follows the network feed like a real one, but keeps only its
//! position, so that one process can run thousands.

use std::sync::Arc;

use parking_lot::Mutex;
use rpc::client::FailoverClient;
use rpc::pb;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc, watch};

use super::{Follower, TRAFFIC_INTERVAL};

/// Maximum number of connections that the hollow proxies of one process open at a time. They share a thread, and would
/// otherwise all time out together.
const MAX_HANDSHAKES: usize = 32;

/// What a hollow proxy has received.
#[derive(Clone, Debug, Default)]
pub struct FeedStatus {
    /// The API address of the master that keeps the proxy current; `None` between two sessions.
    pub master: Option<String>,
    /// The digest of the items that a real proxy would hold.
    pub digest: u64,
    /// Number of updates with all items: the first one, and one for each session that could not resume.
    pub full_updates: u64,
}

/// A proxy without rules. Clones share their status.
#[derive(Clone, Default)]
pub struct HollowProxy(Arc<Mutex<FeedStatus>>);

impl HollowProxy {
    /// Returns what the proxy has received so far.
    pub fn status(&self) -> FeedStatus {
        self.0.lock().clone()
    }

    /// Follows the feed, and sends the traffic reports of an idle node. Never returns.
    pub async fn run(self, masters: FailoverClient) {
        let traffic = watch::Sender::default();
        // A session ends when this channel closes.
        let (_reporter, problems) = mpsc::channel(1);
        let follower = Follower {
            link: Arc::default(),
            view: watch::Sender::default(),
            is_current: watch::Sender::default(),
            bytes_are_read: watch::Sender::default(),
            traffic: traffic.subscribe(),
            wireguard_key: watch::Sender::default().subscribe(),
            problems: Arc::new(problems.into()),
            hollow: Some(self),
        };

        let report_traffic = async {
            let window_ms = TRAFFIC_INTERVAL.as_millis() as u32;
            loop {
                tokio::time::sleep(TRAFFIC_INTERVAL).await;
                traffic.send_replace(Some(pb::Traffic { window_ms, ..Default::default() }));
            }
        };
        let mut problems = follower.problems.lock().await;
        tokio::select! {
            () = follower.follow(masters, &mut problems) => {}
            () = report_traffic => {}
        }
    }

    /// Records that the proxy has no session, and waits for its turn to connect.
    pub(super) async fn begin_connecting(&self) -> SemaphorePermit<'static> {
        static HANDSHAKES: Semaphore = Semaphore::const_new(MAX_HANDSHAKES);
        self.0.lock().master = None;
        HANDSHAKES.acquire().await.expect("the semaphore is never closed")
    }

    /// Records the last part of an update from the master at `address`.
    pub(super) fn record(&self, address: &str, update: &pb::FeedUpdate) {
        let mut status = self.0.lock();
        status.master.get_or_insert_with(|| address.to_owned());
        status.digest = update.position.unwrap_or_default().digest;
        status.full_updates += u64::from(update.full);
    }
}
