//! Supervises a member's Raft instance: opens the storage, and reopens it after a disk failure.
//!
//! ```text
//!   open ──▶ run ──a write or sync failed──▶ hand over, close ──▶ free disk space?  ──▶ open ──▶ …
//!                                                                      └─ the state is lost: quarantine, stop
//! ```
//!
//! openraft treats every storage error as fatal. Only the disk knows what a failed write or sync left behind, so
//! nothing of the failed instance is reused: the log and the state are read again, and entries that were applied but
//! not yet written are replayed from the log. In the meantime readers keep the last published state, which never goes
//! backwards.
//!
//! **Invariant:** at most one instance has the storage open at a time.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use problem::{Code, Problem};
use rand::rngs::StdRng;
use replica::hub::WatchNotificationHub;
use replica::{Backend, Leadership, Term};
use state::{Command, CommandOutcome, Revision, State};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::Error;
use crate::node::{Config, RaftInstance, open};
use crate::raft::transport::PeerTransport;
use crate::recovery::quarantine;
use crate::state_machine::PublishedState;
use crate::storage::StorageBackend;
use crate::storage::disk_space::DiskMonitor;

/// Initial back-off between attempts to reopen failed storage.
const MIN_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(15);
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(60);
/// Timeout for transferring leadership before failed storage is closed.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// The configuration and handles of a member that persist when its storage is reopened.
#[derive(Clone)]
pub(crate) struct RaftMemberContext {
    /// Configuration of the member.
    pub config: Config,
    /// Transport for the RPCs to other members.
    pub transport: Arc<dyn PeerTransport>,
    /// The storage backend: RocksDB or a simulated disk.
    pub storage: Arc<dyn StorageBackend>,
    /// Monitor of the member's disk.
    pub disk: Arc<DiskMonitor>,
    /// The channel on which leadership changes are published.
    pub leadership: Arc<watch::Sender<Leadership>>,
    /// Generator of proposal ids. An id must never repeat, because a repeated id gets the outcome of its first use.
    pub random: Arc<Mutex<StdRng>>,
}

base::thread_safe! {
    /// Holds the current Raft instance and replaces it when the storage is reopened after a failure.
    pub(crate) struct RaftSupervisor {
        current: ArcSwap<RaftInstance>,
        /// The applied state, which stays readable while the storage is closed.
        pub published: Arc<PublishedState>,
        /// Monitor of the member's disk.
        pub disk: Arc<DiskMonitor>,
        leadership: watch::Receiver<Leadership>,
        /// The reason why the storage is currently closed.
        storage_error: Mutex<Option<Problem>>,
        /// The reason why the storage will never be reopened.
        fatal_error: watch::Sender<Option<String>>,
        stopping: watch::Sender<bool>,
        /// Held while the storage is being opened or closed.
        opening: tokio::sync::Mutex<()>,
    }
}

impl RaftSupervisor {
    /// Opens the storage for the first time and starts supervising it.
    #[expect(
        clippy::disallowed_methods,
        reason = "these tasks end with the member, and their panic aborts the process"
    )]
    pub async fn open(context: RaftMemberContext) -> Result<Arc<Self>, Error> {
        let storage = context.storage.clone();
        let data_dir = context.config.data_dir.clone();
        let disk = context.disk.clone();
        let checked = context.storage.executor().call(move || {
            quarantine::check(storage.as_ref(), &data_dir)?;
            disk.check_free_space();
            Ok::<_, Error>(())
        });
        checked.await??;
        let inner = match open(context.clone(), None).await {
            Ok(inner) => inner,
            Err(error) => return Err(quarantine_if_corrupt(&context, error).await),
        };
        let supervisor = Arc::new(Self {
            published: inner.published.clone(),
            current: ArcSwap::new(inner),
            disk: context.disk.clone(),
            leadership: context.leadership.subscribe(),
            storage_error: Mutex::default(),
            fatal_error: watch::Sender::new(None),
            stopping: watch::Sender::new(false),
            opening: tokio::sync::Mutex::default(),
        });
        tokio::spawn(DiskMonitor::watch(Arc::downgrade(&context.disk)));
        tokio::spawn(reopen_on_failure(supervisor.clone(), context));
        Ok(supervisor)
    }

    /// Returns the current Raft instance.
    pub fn current(&self) -> Arc<RaftInstance> {
        self.current.load_full()
    }

    /// Returns the reason why the storage is closed, if it is.
    pub fn storage_error(&self) -> Option<Problem> {
        self.storage_error.lock().clone()
    }

    /// Returns the reason and the remedy if this member is quarantined.
    pub fn quarantined(&self) -> Option<Problem> {
        self.published.quarantined.get().cloned()
    }

    fn set_storage_error(&self, storage_error: Option<Problem>) {
        metrics::gauge!("hactl_disk_failed").set(f64::from(u8::from(storage_error.is_some())));
        *self.storage_error.lock() = storage_error;
    }

    fn set_fatal_error(&self, reason: &Error) {
        self.set_storage_error(Some(stopped_problem(reason)));
        self.fatal_error.send_replace(Some(reason.to_string()));
    }

    /// Waits until the storage has failed permanently, and returns the reason.
    pub async fn wait_fatal_error(&self) -> String {
        let mut fatal_error = self.fatal_error.subscribe();
        let reason = fatal_error.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());
        reason.unwrap_or_else(|| "stopped".into())
    }

    /// Prevents the storage from being reopened.
    pub fn begin_shutdown(&self) {
        self.stopping.send_replace(true);
    }

    /// Stops the current instance permanently.
    pub async fn stop(&self, flush: bool) {
        self.begin_shutdown();
        let _opening = self.opening.lock().await;
        self.current().close(flush).await;
    }

    fn is_stopping(&self) -> bool {
        *self.stopping.borrow()
    }
}

/// Returns the problem of a member whose Raft instance has stopped.
pub(crate) fn stopped_problem(reason: &dyn std::fmt::Display) -> Problem {
    let remedy = "Read its log with `journalctl -u hactl` on its machine";
    Problem::new(Code::MasterNotServing, format!("has stopped replicating: {reason}"), remedy)
}

fn failed_disk_problem(message: String) -> Problem {
    let remedy = "Check the device and the kernel log (`dmesg`); the master recovers when the disk does";
    Problem::new(Code::DiskFailed, message, remedy)
}

/// Quarantines the member if `error` reports corruption, and returns the error with the remedy added.
async fn quarantine_if_corrupt(context: &RaftMemberContext, error: Error) -> Error {
    let Error::Corrupt(reason) = error else { return error };
    let storage = context.storage.clone();
    let config = context.config.clone();
    let executor = storage.executor();
    let marked =
        executor.call(move || quarantine::mark(storage.as_ref(), &config.data_dir, &config.member, &reason)).await;
    marked.map_or_else(|error| error, Error::Corrupt)
}

/// Reopens the storage, with back-off, whenever it fails.
async fn reopen_on_failure(supervisor: Arc<RaftSupervisor>, context: RaftMemberContext) {
    let mut backoff = MIN_BACKOFF;
    loop {
        let opened = Instant::now();
        let reason = supervisor.current().failure().await;
        if supervisor.is_stopping() {
            return;
        }
        if let Some(reason) = supervisor.published.unsupported_version.get() {
            tracing::error!("{reason}");
            supervisor.set_storage_error(Some(stopped_problem(reason)));
            supervisor.fatal_error.send_replace(Some(reason.clone()));
            return;
        }
        tracing::error!("{reason}; closing and reopening the storage");
        supervisor.set_storage_error(Some(failed_disk_problem(format!("cannot write to its disk: {reason}"))));
        {
            let _opening = supervisor.opening.lock().await;
            let inner = supervisor.current();
            let _ = tokio::time::timeout(TRANSFER_TIMEOUT, inner.transfer_to_best_voter()).await;
            inner.close(true).await;
        }
        if opened.elapsed() > BACKOFF_RESET_AFTER {
            backoff = MIN_BACKOFF;
        }
        loop {
            let disk = supervisor.disk.clone();
            let _ = context.storage.executor().call(move || disk.release_reserve()).await;
            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
            let _opening = supervisor.opening.lock().await;
            if supervisor.is_stopping() {
                return;
            }
            let mut stopping = supervisor.stopping.subscribe();
            let opened = tokio::select! {
                opened = open(context.clone(), Some(supervisor.published.clone())) => opened,
                _ = stopping.wait_for(|stopping| *stopping) => return,
            };
            match opened {
                Ok(inner) => {
                    tracing::warn!("the disk is open again");
                    supervisor.current.store(inner);
                    supervisor.set_storage_error(None);
                    break;
                }
                Err(error @ (Error::Corrupt(_) | Error::Mismatch(_))) => {
                    let error = quarantine_if_corrupt(&context, error).await;
                    supervisor.set_fatal_error(&error);
                    return;
                }
                Err(error) => {
                    tracing::error!("failed to reopen the storage: {error}; retrying");
                    supervisor.set_storage_error(Some(failed_disk_problem(format!("cannot open its disk: {error}"))));
                }
            }
        }
    }
}

#[async_trait::async_trait]
impl Backend for RaftSupervisor {
    async fn propose(&self, command: Command) -> Result<CommandOutcome, replica::Error> {
        self.current().propose(command).await
    }

    async fn propose_as_leader(&self, term: Term, command: Command) -> Result<CommandOutcome, replica::Error> {
        self.current().propose_as_leader(term, command).await
    }

    async fn read(&self) -> Result<Arc<State>, replica::Error> {
        self.current().read().await
    }

    fn local_state(&self) -> Arc<State> {
        self.published.state.load_full()
    }

    fn applied(&self) -> watch::Receiver<Revision> {
        self.published.revision.subscribe()
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    fn hub(&self) -> &WatchNotificationHub {
        &self.published.hub
    }
}
