//! The cluster's settings that are in effect on this master, as one watch channel that all consumers follow.
//!
//! ```text
//!   applied state ─▶ Channel ─┬─▶ consumers
//!                             └─▶ cache, for the next start and for commands that run without the API
//! ```
//! The channel starts with the cache, or else with the machine's own values. The leader creates a missing ConfigMap
//! from the channel.
//!
//! **Invariant:** a master starts with the ConfigMap of its own state if that has one, which needs no quorum. It skips
//! the former values through which it passes while it catches up after that start.

pub mod cache;
pub mod paths;
pub mod registries;
pub(crate) mod secrets;
pub(crate) mod seed;

use std::sync::Arc;

use ::settings::ClusterSettings;
use control::cluster_settings;
use control::object::record;
use replica::Replica;
use replica::watch::WatchFilter;
use state::State;
use tokio::sync::watch;

/// The user as which a master acts on its settings.
pub(crate) const USER: &str = "system:hactl:settings";
/// Interval at which the Secrets that belong to the settings are checked for changes.
const SECRET_CHECK_INTERVAL: std::time::Duration = std::time::Duration::from_secs(2);
/// Delay after a read that has found no leader.
const READ_RETRY_DELAY: std::time::Duration = std::time::Duration::from_millis(100);

/// The receiving end of a [`Channel`].
pub type Receiver = watch::Receiver<Arc<ClusterSettings>>;

/// The cluster's settings in effect. All clones share them. The default has the built-in values.
#[derive(Clone, Debug, Default)]
pub struct Channel(watch::Sender<Arc<ClusterSettings>>);

impl Channel {
    /// Creates a channel with the settings that apply until the state has the ConfigMap.
    pub fn new(initial: ClusterSettings) -> Self {
        Self(watch::Sender::new(Arc::new(initial)))
    }

    /// Returns the settings in effect.
    pub fn current(&self) -> Arc<ClusterSettings> {
        self.0.borrow().clone()
    }

    /// Returns a receiver that is notified whenever any setting changes.
    pub fn subscribe(&self) -> Receiver {
        self.0.subscribe()
    }

    /// Sets one value, even beyond its limits. If it is set before a cluster's first start, it is stored.
    #[cfg(test)]
    pub fn set(&self, name: &str, text: &str) {
        let mut texts = self.current().texts().clone();
        texts.insert(name.to_owned(), text.to_owned());
        let changed = ClusterSettings::from_stored(&texts);
        assert!(changed.ignored().is_empty(), "{:?}", changed.ignored());
        self.0.send_replace(Arc::new(changed));
    }

    /// Runs `start` with the result of `read`, and replaces its future whenever that result changes. `read` may also
    /// depend on Secrets. Returns when the future does.
    pub(crate) async fn restart_on_change<T, F>(self, read: impl Fn(&ClusterSettings) -> T, start: impl Fn(T) -> F)
    where
        T: Clone + PartialEq,
        F: Future<Output = ()>,
    {
        let mut changes = self.subscribe();
        loop {
            let used = read(&self.current());
            let mut running = Box::pin(start(used.clone()));
            while read(&self.current()) == used {
                tokio::select! {
                    () = &mut running => return,
                    Ok(()) = changes.changed() => {}
                    () = tokio::time::sleep(SECRET_CHECK_INTERVAL) => {}
                }
            }
        }
    }

    /// Notifies the receivers if the `stored` settings differ from those in effect.
    pub(crate) fn publish(&self, stored: ClusterSettings) {
        if stored == *self.current() {
            return;
        }
        for error in stored.ignored() {
            tracing::warn!(%error, "ignoring a cluster setting that this version cannot parse");
        }
        tracing::info!("cluster settings changed");
        self.0.send_replace(Arc::new(stored));
    }

    /// Keeps the settings in `sender` current. Its receivers, which resync all controllers, are notified only if one
    /// of those settings changes. Runs until the future is dropped.
    pub(crate) async fn forward(self, sender: watch::Sender<Arc<control::Settings>>) {
        let mut changes = self.subscribe();
        loop {
            let cluster = changes.borrow_and_update().clone();
            sender.send_if_modified(|current| {
                let new = current.with_cluster(&cluster);
                let differs = new != **current;
                if differs {
                    *current = Arc::new(new);
                }
                differs
            });
            metrics::gauge!("hactl_bound", "setting" => "event-ttl").set(cluster.event_ttl.as_secs_f64());

            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Publishes every change of the ConfigMap until the future is dropped.
    pub(crate) async fn follow(self, replica: Replica) {
        catch_up(&replica).await;
        let key = cluster_settings::key();
        loop {
            let state = replica.local_state();
            if let Some(stored) = read(&state) {
                self.publish(stored);
            }
            let revision = state.revision();
            drop(state);
            replica.changed(WatchFilter::object(&key), revision).await;
        }
    }
}

/// Waits until the applied state is as recent as the leader's. A new master replays the log from its start, and must
/// not trust an identity provider again that was removed long ago.
pub(crate) async fn catch_up(replica: &Replica) {
    while replica.read().await.is_err() {
        tokio::time::sleep(READ_RETRY_DELAY).await;
    }
}

/// Returns the settings in `state`, or `None` if the ConfigMap is missing or unreadable.
pub fn read(state: &State) -> Option<ClusterSettings> {
    match record::parse(state.get(&cluster_settings::key())?) {
        Ok(object) => Some(ClusterSettings::from_stored(&cluster_settings::texts(&object))),
        Err(error) => {
            tracing::error!(%error, "failed to read the cluster settings");
            None
        }
    }
}
