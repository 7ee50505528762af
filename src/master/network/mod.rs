//! The network feed: the Services, endpoints, policies and routes that node proxies need. Each master compiles it
//! once, starting when it is first needed, and shares it between all proxies.
//!
//! ```text
//!   events ─▶ compile ─▶ items ─┬─ diff against the proxy's version ─▶ proxy
//!                │              └─ …                        traffic, problems ◀─ proxy
//!                └─▶ results ─▶ the leader's statuses and certificates
//! ```
//!
//! Updates are not queued for a slow proxy; its next diff is just larger. A proxy that comes from another master
//! resumes from the digests of its items.
//!
//! **Invariant:** a proxy is never sent an older state than it already has.

mod budget;
pub(crate) mod checks;
mod compile;
mod desired_status;
mod election_keys;
mod groups;
mod items;
mod keys;
mod parts;
mod policies;
mod results;
mod snapshot;
mod status_writer;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use base::task::{self, Supervisor};
use control::network::gateway;
use control::object::event::{self, EventSpec, EventType};
use control::object::record;
use control::{ReconcileContext, Settings, WriteBatch};
use replica::watch::WatchFilter;
use replica::{Replica, Term};
use rpc::pb;
use state::resource::INGRESSES;
use state::{Key, Revision, State};
use tokio::sync::{Mutex, mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::config::Config;
use crate::leader::LeaderContext;
use crate::server::request::require_node;
use crate::sessions::{CallAuditor, QuotaTier, SessionManager, WriteClass};
use crate::storage::records;
pub use compile::secrets::SecretChecks;
use compile::{FeedCompiler, FeedWarning};
pub(crate) use items::is_routable;
pub use results::FeedResults;
use snapshot::FeedSnapshot;

/// Maximum number of the feed compiler's Warning Events that wait to be written.
const MAX_QUEUED_WARNINGS: usize = 1024;
/// After an update, a proxy's next changes are collected for one millisecond per this many proxies. That limits a
/// master to about 5,000 updates a second, however many proxies it has.
const PROXIES_PER_PAUSE_MS: u64 = 5;
/// Maximum length of the reason and of the message of an Event that a proxy reports, in bytes.
const MAX_EVENT_TEXT_BYTES: usize = 1024;

#[derive(Default)]
struct CompiledFeed {
    revision: Revision,
    items: FeedSnapshot,
}

base::thread_safe! {
    /// Compiles the network feed on this master and streams it to the connected proxies.
    pub struct FeedPublisher {
        config: Arc<Config>,
        replica: Replica,
        sessions: SessionManager,
        settings: watch::Receiver<Arc<Settings>>,
        /// Becomes true when a proxy or a task first needs the compiler.
        is_needed: watch::Sender<bool>,
        results: watch::Sender<FeedResults>,
        /// The newest version of the feed. Watchers are notified only when items change.
        compiled: watch::Sender<CompiledFeed>,
        /// The store revision up to which the feed is compiled. Watchers are notified on every revision.
        progress: watch::Sender<Revision>,
    }
}

/// The gRPC service through which node proxies follow the network feed and run health checks.
pub struct FeedService {
    feed: Arc<FeedPublisher>,
    checker: checks::Checker,
}

impl FeedService {
    /// Creates the network service.
    pub fn new(feed: Arc<FeedPublisher>, checker: checks::Checker) -> Self {
        Self { feed, checker }
    }
}

#[tonic::async_trait]
impl pb::network_server::Network for FeedService {
    type FollowStream = ReceiverStream<Result<pb::FeedUpdate, Status>>;

    async fn follow(
        &self,
        request: Request<Streaming<pb::ProxyReport>>,
    ) -> Result<Response<Self::FollowStream>, Status> {
        let feed = self.feed.clone();
        let (node, uid) = require_node(&request, &feed.config.cluster_id)?;
        let sessions = feed.sessions.for_call(&request);
        let mut up = request.into_inner();
        let first = up.message().await?.unwrap_or_default();
        if first.resume.unwrap_or_default().epoch > feed.config.epoch {
            return Err(Status::failed_precondition("this master's epoch was superseded by a recovery"));
        }
        let disconnect = feed.sessions.disconnect_token();
        let state = feed.replica.read().await.map_err(|error| Status::unavailable(error.to_string()))?;
        crate::sessions::check_node(&state, &node, &uid)?;
        if feed.config.health.current().get(crate::check::Check::Quarantine).is_some() {
            return Err(Status::unavailable("this master's network feed may lack an object that it has quarantined"));
        }
        feed.is_needed.send_replace(true);
        let (down, updates) = mpsc::channel(1);
        let (min_revision, requested) = watch::channel(state.revision());
        let bytes_are_read = watch::Sender::new(feed.sessions.are_traffic_bytes_read());
        task::spawn("proxy-connection", async move {
            tokio::select! {
                () = disconnect.cancelled() => {}
                _ = feed.send(sessions.auditor(), first, requested, bytes_are_read.subscribe(), &down) => {}
                _ = feed.receive(&sessions, (&node, &uid), up, &min_revision, &bytes_are_read) => {}
            }
        });
        Ok(Response::new(ReceiverStream::new(updates)))
    }

    async fn check(&self, request: Request<pb::CheckRequest>) -> Result<Response<pb::CheckResponse>, Status> {
        let feed = &self.feed;
        let (node, uid) = require_node(&request, &feed.config.cluster_id)?;
        crate::sessions::check_node(&feed.replica.local_state(), &node, &uid)?;
        Ok(Response::new(self.checker.check(&node, request.into_inner()).await))
    }
}

impl FeedPublisher {
    /// Creates the publisher, whose tasks [`Self::spawn`] starts.
    pub fn new(
        config: Arc<Config>,
        replica: Replica,
        sessions: SessionManager,
        settings: watch::Receiver<Arc<Settings>>,
    ) -> Self {
        Self {
            config,
            replica,
            sessions,
            settings,
            is_needed: watch::Sender::default(),
            results: watch::Sender::default(),
            compiled: watch::Sender::default(),
            progress: watch::Sender::default(),
        }
    }

    /// Returns the latest results, which are empty if nothing has needed the compiler yet.
    pub fn results(&self) -> FeedResults {
        self.results.borrow().clone()
    }

    /// Starts the compiler, and returns a receiver that is notified of its first results and of every change.
    pub fn subscribe(&self) -> watch::Receiver<FeedResults> {
        self.is_needed.send_replace(true);
        self.results.subscribe()
    }

    /// Starts the compiler, and waits until its items and results reflect `revision`.
    pub async fn wait_for(&self, revision: Revision) {
        self.is_needed.send_replace(true);
        // The sender is part of `self`, so the channel stays open.
        let _ = self.progress.subscribe().wait_for(|compiled| *compiled >= revision).await;
    }

    /// Writes statuses and records of claims in `term`, once the cluster has Gateway API or an Ingress.
    pub async fn write_statuses(self: Arc<Self>, leader: LeaderContext, term: Term) {
        let definition = gateway::class::definition();
        let has_ingress = |state: &state::State| state.list(INGRESSES, None).next().is_some();
        let is_needed = |state: &state::State| state.get(&definition).is_some() || has_ingress(state);
        loop {
            let state = self.replica.local_state();
            if is_needed(&state) {
                break;
            }
            let revision = state.revision();
            drop(state);
            tokio::select! {
                () = self.replica.changed(WatchFilter::object(&definition), revision) => {}
                () = self.replica.changed(WatchFilter::resource(INGRESSES), revision) => {}
            }
        }

        // Earlier results could undo what the previous leader has written.
        let revision = self.replica.local_state().revision();
        self.wait_for(revision).await;
        status_writer::run(self.subscribe(), leader, term).await;
    }

    /// Starts the tasks of the compiler, which are idle until it is needed, and publishes the key for `virtual-ip`.
    pub fn spawn(self: &Arc<Self>, tasks: &Supervisor) {
        let (warnings, queued) = mpsc::channel(MAX_QUEUED_WARNINGS);
        let feed = self.clone();
        tasks.restarting("network-compiler", move || feed.clone().compile(warnings.clone()));

        // The queue outlives a restart of its reader.
        let queued = Arc::new(Mutex::new(queued));
        let feed = self.clone();
        tasks.restarting("network-events", move || feed.clone().write_events(queued.clone()));

        let feed = self.clone();
        tasks.restarting("network-election-key", move || feed.clone().publish_virtual_ip_key());
    }

    async fn publish_virtual_ip_key(self: Arc<Self>) {
        let encryptor = self.sessions.services().encryptor.as_deref();
        let mut applied = self.replica.applied_rate_limited();
        loop {
            let revision = self.replica.local_state().revision();
            let key = election_keys::for_virtual_ip(encryptor);
            let has_key = !key.is_empty();
            self.config.virtual_ip_key.send_replace(key);

            // A missing encryption key arrives without a change of its record, so every write is a reason to retry.
            if has_key {
                self.replica.changed(records::active_key_filter(), revision).await;
            } else if applied.changed().await.is_err() {
                return;
            }
        }
    }

    async fn compile(self: Arc<Self>, warnings: mpsc::Sender<FeedWarning>) {
        if self.is_needed.subscribe().wait_for(|is_needed| *is_needed).await.is_err() {
            return;
        }

        let mut applied = self.replica.applied_rate_limited();
        let mut changes = self.settings.clone();
        let mut cached_compiler: Option<FeedCompiler> = None;
        loop {
            let state = self.replica.local_state();
            let settings = changes.borrow_and_update().clone();
            match &mut cached_compiler {
                Some(compiler) if compiler.has_settings(&settings) && !compiler.is_outdated(&state) => {
                    compiler.revision = state.revision();
                }
                _ => {
                    let encryptor = self.sessions.services().encryptor.clone();
                    let work = task::blocking(move || {
                        let mut compiler =
                            cached_compiler.unwrap_or_else(|| FeedCompiler::new(&state, settings.clone(), encryptor));
                        compiler.update(&state);
                        compiler.set_settings(&state, settings);
                        compiler
                    });
                    cached_compiler = task::catch_panic("network", "compile", work)
                        .await
                        .inspect_err(|error| tracing::error!(%error, "network feed compiler failed; recompiling"))
                        .ok();
                }
            }
            if let Some(compiler) = &mut cached_compiler {
                self.publish(compiler);
                for warning in std::mem::take(&mut compiler.warnings).into_values().flatten() {
                    if let Err(error) = warnings.try_send(warning) {
                        tracing::warn!(warning = ?error.into_inner(), "too many Events of the network feed are queued");
                    }
                }
            }
            tokio::select! {
                changed = applied.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
                Ok(()) = changes.changed() => {}
            }
        }
    }

    /// Writes the compiler's warnings. Equal warnings of several masters become one Event.
    async fn write_events(self: Arc<Self>, warnings: Arc<Mutex<mpsc::Receiver<FeedWarning>>>) {
        let mut warnings = warnings.lock().await;
        while let Some(FeedWarning { key, reason, message }) = warnings.recv().await {
            let state = self.replica.local_state();
            let mut cx = self.sessions.context();
            let event = task::blocking(move || {
                let notice =
                    EventSpec { component: "hactl-proxy", event_type: EventType::Warning, reason, message: &message };
                event::record_event_once(&state, &record::parse(state.get(&key)?).ok()?, &notice, &mut cx)
            });
            if let Ok(Some(event)) = task::catch_panic("network", "event", event).await
                && let Err(error) = self.sessions.write_for_node(event, QuotaTier::Normal).await
            {
                tracing::warn!(%error, reason, "failed to write an Event of the network feed");
            }
        }
    }

    fn publish(&self, compiler: &FeedCompiler) {
        self.compiled.send_if_modified(|CompiledFeed { revision, items }| {
            *revision = compiler.revision;
            let changed = items.digest != compiler.items.digest;
            if changed {
                *items = compiler.items.clone();
            }
            changed
        });
        self.results.send_if_modified(|results| {
            let changed = compiler.results.differ_from(results);
            *results = FeedResults { revision: compiler.revision, ..compiler.results.clone() };
            changed
        });
        self.progress.send_replace(compiler.revision);
    }

    /// Sends feed updates to a proxy until it disconnects. `first` is its first report.
    async fn send(
        &self,
        auditor: &CallAuditor,
        first: pb::ProxyReport,
        mut min_revision: watch::Receiver<Revision>,
        mut bytes_are_read: watch::Receiver<bool>,
        down: &mpsc::Sender<Result<pb::FeedUpdate, Status>>,
    ) -> Option<()> {
        let mut connection = self.sessions.feeds().register();
        let mut compiled = self.compiled.subscribe();
        let mut progress = self.progress.subscribe();
        let confirmed = *min_revision.borrow();
        progress.wait_for(|revision| *revision >= confirmed).await.ok()?;

        let mut sent = None;
        let mut redirect = String::new();
        loop {
            // The newest version is chosen only once the proxy can take it.
            drop(down.reserve().await.ok()?);
            let (revision, items) = {
                let compiled = compiled.borrow_and_update();
                (compiled.revision, compiled.items.clone())
            };
            let update = match &sent {
                Some(sent) => items.update_from(sent),
                None => items.resume(&first),
            };
            if sent.is_none() {
                let kind = if update.full { "full" } else { "resumed" };
                metrics::counter!("hactl_node_connects_total", "stream" => "feed", "sync" => kind).increment(1);
            }
            let update = pb::FeedUpdate {
                position: Some(pb::FeedPosition { epoch: self.config.epoch, revision, digest: items.digest }),
                bytes_are_unread: !*bytes_are_read.borrow_and_update(),
                redirect: std::mem::take(&mut redirect),
                ..update
            };
            let delivered = update.entries.iter().filter(|entry| !entry.item.is_empty());
            auditor.record_route_secrets(delivered.filter_map(|entry| keys::to_secret(&entry.key)));
            for part in parts::split(update) {
                down.send(Ok(part)).await.ok()?;
            }
            sent = Some(items);

            let pause = Duration::from_millis(self.sessions.feeds().count() / PROXIES_PER_PAUSE_MS);
            // A starting pod waits for the revision that its proxy requests, so that is sent without a pause.
            let requested = async {
                let min_revision = *min_revision.wait_for(|min_revision| *min_revision > revision).await?;
                progress.wait_for(|revision| *revision >= min_revision).await.map(drop)
            };
            tokio::select! {
                changed = next_change(&mut compiled, pause) => changed?,
                Some(address) = connection.redirects.recv() => redirect = address,
                changed = bytes_are_read.changed() => changed.ok()?,
                reached = requested => reached.ok()?,
            }
        }
    }

    /// Receives a proxy's messages until it disconnects or must reconnect to register its WireGuard key.
    async fn receive(
        &self,
        sessions: &SessionManager,
        (node, uid): (&str, &str),
        mut up: Streaming<pb::ProxyReport>,
        min_revision: &watch::Sender<Revision>,
        bytes_are_read: &watch::Sender<bool>,
    ) -> Option<()> {
        let replica = &self.replica;
        // The proxy sends its key once. It is checked at every report, because the Node may not be able to have it yet.
        let mut wireguard_key = String::new();
        loop {
            let report = up.message().await.ok()??;
            min_revision.send_modify(|min_revision| *min_revision = report.wanted.max(*min_revision));
            if let Some(traffic) = report.traffic {
                sessions.record_traffic(node, uid, traffic);
                let are_read = sessions.are_traffic_bytes_read();
                bytes_are_read.send_if_modified(|known| std::mem::replace(known, are_read) != are_read);
            }
            let mut cx = sessions.context();
            let namespace_of =
                |event: &WriteBatch| event.keys().next().map_or_else(String::new, |key| key.namespace.clone());
            if let Some(event) =
                report.problem.and_then(|problem| problem_event(&replica.local_state(), node, &problem, &mut cx))
                && let namespace = namespace_of(&event)
                && sessions.try_charge(node, WriteClass::Event { namespace: &namespace }, event.bytes() as usize)
            {
                // Ignore errors: the proxy reports the problem again for as long as it lasts.
                let _ = sessions.write_for_node(event, QuotaTier::Normal).await;
            }
            if !report.wireguard_key.is_empty() {
                wireguard_key = report.wireguard_key;
            }
            if let Some(update) = sessions.record_wireguard_key(node, &wireguard_key) {
                sessions
                    .write_for_node(update, QuotaTier::Normal)
                    .await
                    .ok()
                    .filter(|outcome| outcome.rejection.is_none())?;
            }
        }
    }
}

/// Waits until the feed has changed and `pause` has passed since this call. Returns `None` at shutdown.
async fn next_change(compiled: &mut watch::Receiver<CompiledFeed>, pause: Duration) -> Option<()> {
    let earliest = Instant::now() + pause;
    compiled.changed().await.ok()?;
    if Instant::now() < earliest {
        tokio::time::sleep_until(earliest).await;
    }
    Some(())
}

/// Returns the intent to record a Warning Event for a proxy's problem. Identical problems from several nodes become
/// one Event.
fn problem_event(
    state: &State,
    node: &str,
    problem: &pb::ProxyWarning,
    cx: &mut ReconcileContext,
) -> Option<WriteBatch> {
    let key = keys::to_object(&problem.about).unwrap_or_else(|| Key::node(node));
    let [reason, message] =
        [&problem.reason, &problem.message].map(|text| &text[..text.floor_char_boundary(MAX_EVENT_TEXT_BYTES)]);
    let notice = EventSpec { component: "hactl-proxy", event_type: EventType::Warning, reason, message };
    event::record_event_once(state, &record::parse(state.get(&key)?).ok()?, &notice, cx)
}
