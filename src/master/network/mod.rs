//! The network feed: compiled once per master, from its first node on, and shared by all of them.
//!
//! ```text
//!   events ─▶ compile ─▶ Items ─┬─ difference to what this proxy holds ─▶ down
//!                               └─ …                        traffic, problems ◀─ up
//! ```
//!
//! A proxy that is slow has no queue: its next difference is larger. One that comes from another master is known by the digest of
//! what it holds.
//!
//! **Invariant:** no proxy is sent an older state than it holds.

mod budget;
mod checks;
mod compile;
mod groups;
mod hosts;
mod items;
mod policies;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::{Arc, Once};

use control::emit::{self, Notice};
use control::{Context, record};
use rpc::pb;
use state::{Command, Key, Revision, State};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use crate::service::{Shared, node::NodeService};
use crate::sessions::WriteClass;
use compile::{Compiler, Items, Warning};

/// The Events of the compiler that wait to be written.
const MAX_QUEUED_WARNINGS: usize = 1024;
/// Versions that a proxy can resume from.
const VERSIONS_MAX: usize = 64;
/// Of what a proxy has written into an object.
const TEXT_BYTES_MAX: usize = 1024;

#[derive(Default)]
struct Compiled {
    revision: Revision,
    /// The newest first.
    versions: VecDeque<Items>,
}

pub struct Feed {
    shared: Arc<Shared>,
    shutdown: CancellationToken,
    begun: Once,
    /// Wakes only when items changed.
    compiled: watch::Sender<Compiled>,
    /// Wakes with every revision.
    progress: watch::Sender<Revision>,
}

pub struct NetworkService(Arc<Feed>);

impl NetworkService {
    pub fn new(shared: Arc<Shared>, shutdown: CancellationToken) -> Self {
        let (compiled, progress) = Default::default();
        Self(Arc::new(Feed { shared, shutdown, begun: Once::new(), compiled, progress }))
    }
}

#[tonic::async_trait]
impl pb::network_server::Network for NetworkService {
    type FollowStream = ReceiverStream<Result<pb::FeedUpdate, Status>>;

    async fn follow(
        &self,
        request: Request<Streaming<pb::ProxyReport>>,
    ) -> Result<Response<Self::FollowStream>, Status> {
        let feed = self.0.clone();
        let (node, uid) = NodeService(feed.shared.clone()).node(&request)?;
        let mut up = request.into_inner();
        let held = up.message().await?.and_then(|first| first.resume).unwrap_or_default();
        if held.epoch > feed.shared.config.epoch {
            return Err(Status::failed_precondition("this master belongs to a state that was recovered from"));
        }
        let ended = feed.shared.sessions.dismissal();
        let root = feed.shared.replica.read().await.map_err(|error| Status::unavailable(error.to_string()))?;
        crate::sessions::check_node(&root, &node, &uid)?;
        feed.begun
            .call_once(|| drop(tokio::spawn(feed.shutdown.clone().run_until_cancelled_owned(feed.clone().compile()))));
        let (down, updates) = mpsc::channel(1);
        let (wanted, asked) = watch::channel(root.revision());
        tokio::spawn(async move {
            tokio::select! {
                () = ended.cancelled() => {}
                _ = feed.send(held.digest, asked, &down) => {}
                _ = feed.receive((&node, &uid), up, &wanted) => {}
            }
        });
        Ok(Response::new(ReceiverStream::new(updates)))
    }

    async fn check(&self, request: Request<pb::CheckRequest>) -> Result<Response<pb::CheckResponse>, Status> {
        let shared = &self.0.shared;
        let (node, uid) = NodeService(shared.clone()).node(&request)?;
        crate::sessions::check_node(&shared.replica.root(), &node, &uid)?;
        Ok(Response::new(checks::check(shared, &node, request.into_inner()).await))
    }
}

impl Feed {
    async fn compile(self: Arc<Self>) {
        let (mut applied, settings) = (self.shared.replica.applied(), Arc::new(self.shared.config.settings.clone()));
        let mut kept: Option<Compiler> = None;
        let (warnings, queued) = mpsc::channel(MAX_QUEUED_WARNINGS);
        tokio::spawn(self.shutdown.clone().run_until_cancelled_owned(self.clone().write_events(queued)));
        loop {
            let (root, settings) = (self.shared.replica.root(), settings.clone());
            let quiet = |since| root.events_after(since).is_ok_and(|mut all| !all.any(|one| compile::depends_on(one)));
            match &mut kept {
                Some(compiler) if quiet(compiler.revision) => compiler.revision = root.revision(),
                _ => {
                    let work = tokio::task::spawn_blocking(move || {
                        let mut compiler = kept.unwrap_or_else(|| Compiler::new(&root, settings));
                        compiler.follow(&root);
                        compiler
                    });
                    kept = work.await.inspect_err(|error| tracing::error!(%error, "the network feed begins anew")).ok();
                }
            }
            if let Some(compiler) = &mut kept {
                self.publish(compiler);
                for warning in std::mem::take(&mut compiler.warnings).into_values().flatten() {
                    if let Err(error) = warnings.try_send(warning) {
                        tracing::warn!(warning = ?error.into_inner(), "too many Events of the network feed are queued");
                    }
                }
            }
            if applied.changed().await.is_err() {
                return;
            }
        }
    }

    /// Writes the compiler's warnings. Equal warnings of several masters become one Event.
    async fn write_events(self: Arc<Self>, mut warnings: mpsc::Receiver<Warning>) {
        while let Some(Warning { key, reason, message }) = warnings.recv().await {
            let (root, mut cx) = (self.shared.replica.root(), self.shared.sessions.context());
            let event = tokio::task::spawn_blocking(move || {
                let notice = Notice { component: "hactl-proxy", kind: "Warning", reason, message: &message };
                let event = emit::first_notice(&root, &record::parse(root.get(&key)?), &notice, &mut cx)?;
                Some(Command { time_ms: cx.now_ms(), ..event })
            });
            if let Ok(Some(event)) = event.await
                && let Err(error) = self.shared.replica.propose(event).await
            {
                tracing::warn!(%error, reason, "failed to write an Event of the network feed");
            }
        }
    }

    fn publish(&self, compiler: &Compiler) {
        self.compiled.send_if_modified(|Compiled { revision, versions }| {
            *revision = compiler.revision;
            let changed = versions.front().is_none_or(|newest| newest.digest != compiler.items.digest);
            if changed {
                versions.push_front(compiler.items.clone());
                versions.truncate(VERSIONS_MAX);
            }
            changed
        });
        self.progress.send_replace(compiler.revision);
    }

    /// Until the proxy is gone.
    async fn send(
        &self,
        digest: u64,
        mut wanted: watch::Receiver<Revision>,
        down: &mpsc::Sender<Result<pb::FeedUpdate, Status>>,
    ) -> Option<()> {
        let (mut compiled, mut progress) = (self.compiled.subscribe(), self.progress.subscribe());
        let confirmed = *wanted.borrow();
        progress.wait_for(|revision| *revision >= confirmed).await.ok()?;
        let mut held = compiled.borrow().versions.iter().find(|version| version.digest == digest).cloned();
        loop {
            let room = down.reserve().await.ok()?;
            let (revision, items) = {
                let compiled = compiled.borrow_and_update();
                (compiled.revision, compiled.versions.front()?.clone())
            };
            let position = Some(pb::FeedPosition { epoch: self.shared.config.epoch, revision, digest: items.digest });
            room.send(Ok(pb::FeedUpdate {
                position,
                full: held.is_none(),
                entries: items.since(&held.unwrap_or_default()),
            }));
            held = Some(items);
            let asked = async {
                let wanted = *wanted.wait_for(|wanted| *wanted > revision).await?;
                progress.wait_for(|revision| *revision >= wanted).await.map(drop)
            };
            tokio::select! {
                changed = compiled.changed() => changed.ok()?,
                reached = asked => reached.ok()?,
            }
        }
    }

    /// Until the proxy is gone, or must come again with its key.
    async fn receive(
        &self,
        (node, uid): (&str, &str),
        mut up: Streaming<pb::ProxyReport>,
        wanted: &watch::Sender<Revision>,
    ) -> Option<()> {
        let Shared { replica, sessions, .. } = &*self.shared;
        // The proxy sends its key once. It is checked at every report, because the Node may not be able to have it yet.
        let mut wireguard_key = String::new();
        loop {
            let report = up.message().await.ok()??;
            wanted.send_modify(|wanted| *wanted = report.wanted.max(*wanted));
            if let Some(traffic) = report.traffic {
                sessions.keep_traffic(node, uid, traffic);
            }
            let mut cx = sessions.context();
            let time_ms = cx.now_ms();
            if let Some(event) = report.problem.and_then(|problem| event(&replica.root(), node, &problem, &mut cx))
                && sessions.try_charge(node, WriteClass::Event, prost::Message::encoded_len(&event))
            {
                // Said again while it lasts.
                let _ = replica.propose(Command { time_ms, ..event }).await;
            }
            if !report.wireguard_key.is_empty() {
                wireguard_key = report.wireguard_key;
            }
            if let Some(update) = sessions.record_wireguard_key(node, &wireguard_key) {
                replica
                    .propose(Command { time_ms, ..update })
                    .await
                    .ok()
                    .filter(|outcome| outcome.refusal.is_none())?;
            }
        }
    }
}

/// Runs the compilation of one object. Returns `None` if it panics.
fn contain<T>(key: &Key, work: impl FnOnce() -> T) -> Option<T> {
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
    if result.is_err() {
        tracing::error!(%key, "compiling an object for the network feed panicked");
        metrics::counter!("hactl_panics_total", "component" => "network").increment(1);
    }
    result.ok()
}

/// What all nodes say alike is one Event.
fn event(root: &State, node: &str, problem: &pb::Problem, cx: &mut Context) -> Option<Command> {
    let key = match Vec::from_iter(problem.about.split('/'))[..] {
        ["service", namespace, name] => Key::new("", "services", namespace, name),
        ["policy", namespace, name] => Key::new(control::network::GROUP, "networkpolicies", namespace, name),
        ["ingress", namespace, name] => Key::new(control::network::GROUP, "ingresses", namespace, name),
        _ => Key::node(node),
    };
    let [reason, message] =
        [&problem.reason, &problem.message].map(|text| &text[..text.floor_char_boundary(TEXT_BYTES_MAX)]);
    let notice = Notice { component: "hactl-proxy", kind: "Warning", reason, message };
    emit::first_notice(root, &record::parse(root.get(&key)?), &notice, cx)
}
