//! Follows the annotated Ingresses and Gateways, and runs an [`Issuer`] for each Secret that they ask for.
//!
//! **Invariant:** a Secret has at most one issuer, and only a new term or new settings interrupt a step.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::backoff::Backoff;
use base::task;
use control::network::{self, gateway};
use control::object::event::EventType;
use control::object::record;
use imbl::ordmap::DiffItem;
use replica::{Replica, Term};
use state::resource::{INGRESSES, SECRETS};
use state::{Key, Record, Resource, Revision, State};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};

use super::client::Client;
use super::issuer::{Issuer, NOT_ORDERED, Shared};
use super::requests::{OwnedHosts, Request, Requests, Source};
use super::store::Store;
use crate::config::AcmeConfig;
use crate::network::{FeedPublisher, FeedResults};
use crate::sessions::SessionManager;
use crate::storage::acme;

const SOURCES: [Resource<'static>; 2] = [INGRESSES, gateway::GATEWAYS];

/// Maximum number of concurrent steps in the cluster, and in one namespace.
const MAX_STEPS: usize = 16;
const MAX_NAMESPACE_STEPS: usize = 8;
/// Maximum number of a namespace's issuers that repeat their checks at once. They hold no slot of a step.
const MAX_NAMESPACE_CHECKS: usize = 2;
/// A step keeps its slot for at least this long, which limits the rate of requests to the authority.
const MIN_STEP_TIME: Duration = Duration::from_secs(1);
/// Interval at which ledgers are pruned, expired Events are recorded again, and a changed clock is noticed.
const RESYNC_INTERVAL: Duration = Duration::from_secs(600);
/// Delay of a warning about an object, within which a new one normally gets its address.
const WARNING_DELAY: Duration = Duration::from_secs(3);

/// The controller of automatic certificates.
#[derive(Clone)]
pub struct Controller {
    pub replica: Replica,
    pub sessions: SessionManager,
    pub feed: Arc<FeedPublisher>,
}

impl Controller {
    /// Obtains and renews certificates in `term`. Without a `config`, it only reports that they are off. A leader task.
    pub async fn run(self, config: Option<AcmeConfig>, term: Term) {
        let Self { replica, sessions, feed } = self;
        let mut applied = replica.applied_rate_limited();
        let directory = config.as_ref().map(AcmeConfig::directory_id).unwrap_or_default();
        let services = sessions.services().clone();
        let context = Arc::new(move || sessions.context());
        let store = Store { replica, term, directory, context, services, writing: Arc::default() };
        let mut dispatcher = Dispatcher::new(config, store, feed);

        let mut resync = tokio::time::interval(RESYNC_INTERVAL);
        resync.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            dispatcher.sync().await;
            let next_warning = dispatcher.warnings.first().map(|(due, _)| *due);
            tokio::select! {
                changed = applied.changed() => if changed.is_err() { return },
                Some(ended) = dispatcher.tasks.join_next() => match ended {
                    Ok(secret) => dispatcher.on_ended(&secret),
                    Err(error) => return tracing::error!(%error, "an ACME issuer failed; restarting all"),
                },
                () = tokio::time::sleep_until(next_warning.unwrap_or_else(Instant::now)), if next_warning.is_some() => {
                    dispatcher.record_warning().await;
                }
                _ = resync.tick() => dispatcher.resync().await,
            }
        }
    }
}

/// The annotated objects of one namespace, and their issuers.
#[derive(Default)]
struct Namespace {
    sources: BTreeMap<Key, Source>,
    requests: Requests,
    /// The running issuers, by Secret. One without a sender ends after its current step.
    issuers: BTreeMap<Key, Option<watch::Sender<Request>>>,
    slots: Arc<Slots>,
}

/// Limits the concurrent work of one namespace.
struct Slots {
    steps: Semaphore,
    checks: Semaphore,
}

impl Default for Slots {
    fn default() -> Self {
        Self { steps: Semaphore::new(MAX_NAMESPACE_STEPS), checks: Semaphore::new(MAX_NAMESPACE_CHECKS) }
    }
}

struct Dispatcher {
    store: Store,
    /// `None` while ACME is off.
    shared: Option<Arc<Shared>>,
    feed: Arc<FeedPublisher>,
    /// The revision and the feed that `namespaces` reflects.
    revision: Option<Revision>,
    results: FeedResults,
    namespaces: BTreeMap<String, Namespace>,
    /// The issuers, each of which returns the key of its Secret.
    tasks: JoinSet<Key>,
    slots: Arc<Semaphore>,
    /// The objects whose warning is to be recorded, by due time. `queued` has the same keys.
    warnings: BTreeSet<(Instant, Key)>,
    queued: BTreeSet<Key>,
}

impl Dispatcher {
    fn new(config: Option<AcmeConfig>, store: Store, feed: Arc<FeedPublisher>) -> Self {
        let client = config.map(|config| Client::new(config, store.clone()));
        Self {
            shared: client.map(|client| Arc::new(Shared { store: store.clone(), client, prober: Default::default() })),
            store,
            feed,
            revision: None,
            results: FeedResults::default(),
            namespaces: BTreeMap::new(),
            tasks: JoinSet::new(),
            slots: Arc::new(Semaphore::new(MAX_STEPS)),
            warnings: BTreeSet::new(),
            queued: BTreeSet::new(),
        }
    }

    /// Applies the changes of the state and of the ownership of hosts.
    async fn sync(&mut self) {
        let state = self.store.replica.local_state();
        let mut changed = self.read_events(&state);
        if self.shared.is_some() && !(changed.is_empty() && self.namespaces.is_empty()) {
            self.feed.wait_for(state.revision()).await;
            let results = self.feed.results();
            changed.extend(self.results.certificates.diff(&results.certificates).map(|change| match change {
                DiffItem::Add(key, _) | DiffItem::Remove(key, _) | DiffItem::Update { new: (key, _), .. } => {
                    key.clone()
                }
            }));
            self.results = results;
        }
        if changed.is_empty() {
            return;
        }

        let results = self.shared.as_ref().map(|_| self.results.clone());
        let read = move |key: Key| (read_source(&state, results.as_ref(), &key), key);
        let sources = task::blocking(move || Vec::from_iter(changed.into_iter().map(read))).await;

        let mut namespaces = BTreeSet::new();
        for (source, key) in sources {
            if self.namespaces.get(&key.namespace).and_then(|known| known.sources.get(&key)) == source.as_ref() {
                continue;
            }
            namespaces.insert(key.namespace.clone());
            let namespace = self.namespaces.entry(key.namespace.clone()).or_default();
            // A recreated object needs its own Event.
            namespace.requests.warnings.remove(&key);
            match source {
                Some(source) => namespace.sources.insert(key, source),
                None => namespace.sources.remove(&key),
            };
        }
        for name in namespaces {
            self.merge(&name);
            self.update_issuers(&name);
        }
    }

    /// Returns the Ingresses and Gateways that may have changed, and wakes the issuers whose Secret has.
    fn read_events(&mut self, state: &State) -> BTreeSet<Key> {
        let since = self.revision.replace(state.revision());
        let Some(events) = since.and_then(|since| state.events_after(since).ok()) else {
            self.namespaces.values().flat_map(|one| one.issuers.values().flatten()).for_each(wake);
            let known = self.namespaces.values().flat_map(|namespace| namespace.sources.keys());
            let stored = SOURCES.iter().flat_map(|&resource| state.list(resource, None));
            return stored.map(|(key, _)| key).chain(known).cloned().collect();
        };

        let mut changed = BTreeSet::new();
        for event in events {
            let key = &event.key;
            match Resource::of(key) {
                SECRETS => self.on_secret_changed(key, event.new.is_none()),
                resource if SOURCES.contains(&resource) => changed.extend([key.clone()]),
                _ => {}
            }
        }
        changed
    }

    fn on_secret_changed(&self, key: &Key, is_deleted: bool) {
        if let Some(Some(issuer)) = self.namespaces.get(&key.namespace).and_then(|one| one.issuers.get(key)) {
            wake(issuer);
        }
        // An administrator deletes a ledger to retry at once.
        if is_deleted && let Some(namespace) = acme::ledger_namespace(key).and_then(|name| self.namespaces.get(name)) {
            namespace.issuers.values().flatten().for_each(wake);
        }
    }

    fn merge(&mut self, name: &str) {
        let Some(namespace) = self.namespaces.get_mut(name) else { return };
        let old = std::mem::replace(&mut namespace.requests, Requests::merge(&namespace.sources));
        let new = namespace.requests.warnings.iter().filter(|(key, message)| old.warnings.get(*key) != Some(*message));
        let keys = new.map(|(key, _)| key.clone()).collect();
        self.queue_warnings(keys);
    }

    fn update_issuers(&mut self, name: &str) {
        let Some(namespace) = self.namespaces.get_mut(name) else { return };
        for (secret, issuer) in &mut namespace.issuers {
            match (namespace.requests.by_secret.get(secret), &*issuer) {
                (None, _) => *issuer = None,
                (Some(request), Some(sender)) if *sender.borrow() != *request => {
                    sender.send_replace(request.clone());
                }
                _ => {}
            }
        }

        for (secret, request) in &namespace.requests.by_secret {
            let Some(shared) = self.shared.as_ref().filter(|_| !namespace.issuers.contains_key(secret)) else {
                continue;
            };
            let (sender, requests) = watch::channel(request.clone());
            namespace.issuers.insert(secret.clone(), Some(sender));
            let issuer = Issuer::new(shared.clone(), secret.clone(), requests);
            self.tasks.spawn(drive(issuer, secret.clone(), namespace.slots.clone(), self.slots.clone()));
        }

        if namespace.sources.is_empty() && namespace.issuers.is_empty() {
            self.namespaces.remove(name);
        }
    }

    fn on_ended(&mut self, secret: &Key) {
        if let Some(namespace) = self.namespaces.get_mut(&secret.namespace) {
            namespace.issuers.remove(secret);
        }
        self.update_issuers(&secret.namespace);
    }

    fn queue_warnings(&mut self, keys: Vec<Key>) {
        for key in keys {
            if self.queued.insert(key.clone()) {
                self.warnings.insert((Instant::now() + WARNING_DELAY, key));
            }
        }
    }

    async fn record_warning(&mut self) {
        let Some((_, key)) = self.warnings.pop_first() else { return };
        self.queued.remove(&key);
        if let Some(message) = self.namespaces.get(&key.namespace).and_then(|one| one.requests.warnings.get(&key)) {
            self.store.record_event(&key, EventType::Warning, NOT_ORDERED, message.clone()).await;
        }
    }

    async fn resync(&mut self) {
        self.queue_warnings(self.namespaces.values().flat_map(|one| one.requests.warnings.keys()).cloned().collect());
        // The ledgers stay while ACME is off, so that turning it on again resets no budget.
        if self.shared.is_none() {
            return;
        }

        let namespaces = Vec::from_iter(acme::ledger_namespaces(&self.store.replica.local_state()).map(str::to_owned));
        for namespace in namespaces {
            if let Err(error) = self.store.update(&namespace, |_| {}).await {
                tracing::warn!(namespace, %error, "failed to prune ACME orders");
            }
        }
    }
}

fn wake(issuer: &watch::Sender<Request>) {
    issuer.send_modify(|_| {});
}

/// Reads what an object asks for. `results` is `None` while ACME is off.
fn read_source(state: &State, results: Option<&FeedResults>, key: &Key) -> Option<Source> {
    let may_be_annotated =
        |stored: &&Arc<Record>| str::from_utf8(&stored.body).is_ok_and(|all| all.contains(network::ACME_ANNOTATION));
    let stored = state.get(key).filter(may_be_annotated)?;
    // A damaged object is not served. Its own controller reports it.
    let object = record::parse(stored).ok()?;

    let nothing = OwnedHosts::new();
    let owned = results.map(|results| results.certificates.get(key).map_or(&nothing, |user| &user.secrets));
    Source::read(key, stored.created, &object, owned)
}

/// Takes the steps of an issuer until its Secret is no longer requested, and returns `secret`.
async fn drive(mut issuer: Issuer, secret: Key, namespace: Arc<Slots>, cluster: Arc<Semaphore>) -> Key {
    let mut backoff = Backoff::new(MIN_STEP_TIME, RESYNC_INTERVAL);
    let name = secret.to_string();
    loop {
        // The semaphores are never closed.
        let acquire = async { [namespace.steps.acquire().await, cluster.acquire().await] };
        let withdrawn = async { while issuer.requests.changed().await.is_ok() {} };
        let slots = tokio::select! {
            biased;
            () = withdrawn => return secret,
            slots = acquire => slots,
        };

        let started = Instant::now();
        let delay = match task::catch_panic("controller", &name, issuer.step()).await {
            Ok(Ok(delay_s)) => {
                backoff.reset();
                Duration::from_secs(delay_s.max(0).unsigned_abs())
            }
            Ok(Err(error)) => {
                tracing::warn!(%secret, %error, "failed to read or write ACME orders; will retry");
                issuer.warn(NOT_ORDERED, &error.to_string()).await;
                backoff.next_delay()
            }
            Err(_) => RESYNC_INTERVAL,
        };
        let next_step = tokio::time::sleep(delay.min(RESYNC_INTERVAL));
        tokio::time::sleep_until(started + MIN_STEP_TIME).await;
        drop(slots);

        tokio::select! {
            () = next_step => {}
            () = issuer.changed(&namespace.checks) => {}
        }
    }
}
