//! Runs the image pulls of a node, and records who may use each image. It knows neither pods nor Events.
//!
//! ```text
//! Queued ─► Requesting ─► Downloading ─► after QUICK_PULL_TIME, it needs a download slot ─► Done
//!               ▲                                      │ none is free
//!               └──────────────── Deferred ◄───────────┘
//! ```
//!
//! The size of a pull is unknown until it runs, so each begins as a quick one. **Invariant:** a check or a small image
//! never waits for a download slot.
//!
//! Equal requests share a pull, which ends with its last handle. Requests of different namespaces or credentials do
//! not, because each needs the registry's own verdict and has its own slots. The runtime still fetches a layer once.
//!
//! A pull asks the mirrors, and then the registry. **Invariant:** a mirror gets only the node's logins for that mirror.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use base::backoff::delay_after;
use base::limit::{FairPermit, FairSemaphore};
use jiff::Timestamp;
use objects::quarantine::Suspect;
use objects::registries::Registries;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, Interval, MissedTickBehavior};

use crate::config::LoginSources;
use crate::host::NodePressure;
use crate::image::node_logins::NodeLogins;
use crate::runtime::images::failure::PullFailure;
use crate::runtime::images::registry;
use crate::runtime::{self, ImageService, RegistryCredentials, RuntimeImage};
use crate::store::Store;
use crate::store::pull_records::{CompletedImagePull, has_repository};
use crate::util::blocking;

/// Maximum number of concurrent long downloads on the node.
pub const MAX_DOWNLOADS: usize = 16;
/// Maximum number of concurrent long downloads for one namespace: fewer than the three layers that the runtime
/// downloads at once.
const MAX_NAMESPACE_DOWNLOADS: usize = 2;
/// Maximum number of concurrent quick pulls on the node, separately for images that it has and that it lacks.
const MAX_QUICK_PULLS: usize = 32;
/// The share of [`MAX_QUICK_PULLS`] that one namespace may use.
const MAX_NAMESPACE_QUICK_PULLS: usize = 8;
/// Time for which a pull may download without a download slot.
const QUICK_PULL_TIME: Duration = Duration::from_secs(10);
/// A pull of which no layer has begun to arrive after this long is taken to wait in the runtime's queue.
const BLOCKED_TIME: Duration = Duration::from_secs(3);
/// Minimum interval between the starts of two image pulls: five per second, like the kubelet's `registryPullQPS`.
const PULL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval at which a running pull is compared with the limits.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A pull that has downloaded more than this is cancelled while the node is under disk pressure.
const MAX_DOWNLOAD_BYTES_UNDER_PRESSURE: u64 = 1 << 30;
/// Time after which a pull leaves a silent mirror.
const MIRROR_RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum time for one request for the digest of a tag.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time without requests after the first status 429. Docker does not pass on the header `Retry-After`.
const FIRST_RATE_LIMIT_DELAY: Duration = Duration::from_secs(30);
const MAX_RATE_LIMIT_DELAY: Duration = Duration::from_secs(300);

/// The reason why an image was not pulled.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}")]
pub struct PullError {
    /// Whether the registry has decided anything.
    pub kind: PullFailure,
    /// The cause, without credentials.
    pub message: String,
}

impl PullError {
    /// Returns an error of the kind [`PullFailure::Rejected`].
    pub fn rejected(cause: impl std::fmt::Display) -> Self {
        Self { kind: PullFailure::Rejected, message: cause.to_string() }
    }
}

/// What to pull, and for whom.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PullRequest {
    /// The namespace whose slots the pull uses.
    pub namespace: String,
    /// A valid image reference.
    pub image: String,
    /// The credentials to try, in order, before the node's logins. Without either, the pull is anonymous.
    pub credentials: Vec<RegistryCredentials>,
}

/// How far a pull has come.
#[derive(Debug, Clone)]
pub enum Stage {
    /// It waits for its turn to contact the registry.
    Queued,
    /// The registry has not responded to the request that began at `since`.
    Requesting { since: Instant },
    /// The registry responded at `since`. `done` and `total` are bytes of the layers that have begun to arrive.
    Downloading { since: Instant, done: u64, total: u64 },
    /// It waits for a download slot.
    Deferred,
    /// It has ended.
    Done(Result<Arc<RuntimeImage>, PullError>),
}

/// A handle of a pull. The pull is cancelled when all of its handles are dropped.
pub struct Pull(Arc<watch::Receiver<Stage>>);

impl Pull {
    /// Returns the current stage.
    pub fn stage(&self) -> Stage {
        self.0.borrow().clone()
    }

    /// Waits for the image. Cancel safe.
    ///
    /// # Errors
    /// Fails if the pull fails.
    pub async fn result(&self) -> Result<Arc<RuntimeImage>, PullError> {
        let mut stages = watch::Receiver::clone(&self.0);
        loop {
            let stage = stages.borrow_and_update().clone();
            if let Stage::Done(result) = stage {
                return result;
            }
            stages.changed().await.map_err(|_closed| PullError::rejected("the pull ended with an internal error"))?;
        }
    }
}

/// A pull with credentials. Its image appears in the runtime shortly before a record says who may use it.
struct PrivatePull {
    repository: String,
    /// IDs of the images that the container runtime had before the pull.
    previous_ids: BTreeSet<String>,
}

/// Where an image came from.
enum Source {
    /// Its registry, with these of the request's credentials, or else with what every pod has.
    Registry(Option<RegistryCredentials>),
    /// A mirror, under this name.
    Mirror(String),
}

/// The pause after a status 429.
struct RateLimit {
    until: Instant,
    failures: u32,
}

/// Shares and limits the pulls of a node.
pub struct Puller {
    images: Arc<dyn ImageService>,
    store: Arc<Store>,
    pressures: watch::Receiver<BTreeSet<NodePressure>>,
    logins: NodeLogins,
    /// Slots for the quick pulls of images that the node has.
    checks: FairSemaphore,
    /// Slots for the quick pulls of other images.
    first_attempts: FairSemaphore,
    downloads: FairSemaphore,
    /// Ticks when another pull may start.
    turns: tokio::sync::Mutex<Interval>,
    pulls: Mutex<BTreeMap<PullRequest, Weak<watch::Receiver<Stage>>>>,
    private_pulls: Mutex<Vec<Weak<PrivatePull>>>,
    /// By repository and credentials, so that one account's exhausted quota does not stop the others.
    rate_limits: Mutex<BTreeMap<(String, Option<RegistryCredentials>), RateLimit>>,
}

impl Puller {
    /// Creates a puller that keeps its records in `store`.
    pub fn new(
        images: Arc<dyn ImageService>,
        store: Arc<Store>,
        pressures: watch::Receiver<BTreeSet<NodePressure>>,
        logins: LoginSources,
    ) -> Self {
        let mut turns = tokio::time::interval(PULL_INTERVAL);
        turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            images,
            store,
            pressures,
            logins: NodeLogins::new(logins),
            checks: FairSemaphore::new(MAX_QUICK_PULLS, MAX_NAMESPACE_QUICK_PULLS),
            first_attempts: FairSemaphore::new(MAX_QUICK_PULLS, MAX_NAMESPACE_QUICK_PULLS),
            downloads: FairSemaphore::new(MAX_DOWNLOADS, MAX_NAMESPACE_DOWNLOADS),
            turns: turns.into(),
            pulls: Mutex::default(),
            private_pulls: Mutex::default(),
            rate_limits: Mutex::default(),
        }
    }

    /// Inspects an image by name or ID. Unlike the runtime, it also finds a digest that a mirror delivered.
    ///
    /// # Errors
    /// Fails if a call to the container runtime fails.
    pub async fn inspect(&self, name: &str) -> runtime::Result<Option<RuntimeImage>> {
        if let Some(found) = self.images.image_status(name).await? {
            return Ok(Some(found));
        }
        let alias = registry::with_repository(name, &registry::repository(name));
        let Some(id) = self.store.read_checkpoint(|checkpoint| checkpoint.images.find_alias(&alias)) else {
            return Ok(None);
        };
        self.images.image_status(&id).await
    }

    /// Joins the running pull of an equal request, or starts one.
    pub fn start(self: &Arc<Self>, request: PullRequest) -> Pull {
        let mut pulls = self.pulls.lock();
        let is_running = |stages: Arc<watch::Receiver<Stage>>| !matches!(Pull(stages).stage(), Stage::Done(_));
        pulls.retain(|_, stages| stages.upgrade().is_some_and(is_running));
        if let Some(stages) = pulls.get(&request).and_then(Weak::upgrade) {
            return Pull(stages);
        }

        let (stage, stages) = watch::channel(Stage::Queued);
        let stages = Arc::new(stages);
        pulls.insert(request.clone(), Arc::downgrade(&stages));
        let repository = registry::repository(&request.image);
        let task = PullTask { puller: self.clone(), repository, request, stage, resolved: None };
        base::task::spawn("image-pull", Suspect::current().attach(task.run()));
        Pull(stages)
    }

    /// Returns the digest that a pull of the request's tag would get, such as `sha256:0a…`. It moves no tag.
    ///
    /// # Errors
    /// Fails like a pull.
    pub async fn resolve(self: &Arc<Self>, request: PullRequest) -> Result<String, PullError> {
        let repository = registry::repository(&request.image);
        let stage = watch::Sender::new(Stage::Queued);
        let task = PullTask { puller: self.clone(), repository, request, stage, resolved: Some(OnceLock::new()) };
        Box::pin(task.fetch()).await?;
        task.resolved.and_then(OnceLock::into_inner).ok_or_else(|| PullError::rejected("the tag has no digest"))
    }

    /// Returns whether a pull other than `except` has downloaded layers for `min_time`, or is kept from doing so.
    pub fn is_downloading(&self, except: Option<&Pull>, min_time: Duration) -> bool {
        let pulls = self.pulls.lock();
        let all = pulls.values().filter_map(Weak::upgrade);
        let mut others = all.filter(|stages| except.is_none_or(|own| !Arc::ptr_eq(&own.0, stages)));
        others.any(|stages| match Pull(stages).stage() {
            Stage::Downloading { since, total: 0, .. } => since.elapsed() >= min_time.min(BLOCKED_TIME),
            Stage::Downloading { since, .. } => since.elapsed() >= min_time,
            Stage::Deferred => true,
            _ => false,
        })
    }

    /// Returns whether a request to the image's registry has had no response for `timeout`.
    pub fn is_silent(&self, image: &str, timeout: Duration) -> bool {
        let host = registry::host(image);
        self.pulls.lock().iter().any(|(request, stages)| {
            let stage = stages.upgrade().map(|stages| Pull(stages).stage());
            matches!(stage, Some(Stage::Requesting { since }) if since.elapsed() >= timeout)
                && registry::host(&request.image) == host
        })
    }

    /// Returns whether the requests for any repository of the image's registry pause after a status 429.
    pub fn is_rate_limited(&self, image: &str) -> bool {
        let host = registry::host(image);
        let limits = self.rate_limits.lock();
        limits.iter().any(|((repository, _), limit)| Instant::now() < limit.until && registry::host(repository) == host)
    }

    /// Returns whether the holder of `credentials` may use the image `found` as `name` without asking the registry.
    pub fn may_use(&self, found: &RuntimeImage, name: &str, credentials: &[RegistryCredentials]) -> bool {
        // In this order: a pull is recorded before it is unregistered.
        let may_have_fetched =
            |pull: Arc<PrivatePull>| !pull.previous_ids.contains(&found.id) && has_repository(found, &pull.repository);
        let is_arriving = self.private_pulls.lock().iter().filter_map(Weak::upgrade).any(may_have_fetched);
        let repository = registry::repository(name);
        self.store.read_checkpoint(|checkpoint| {
            let is_recorded = checkpoint.images.0.contains_key(&found.id);
            (is_recorded || !is_arriving) && checkpoint.images.may_use(found, &repository, credentials)
        })
    }
}

/// Carries out one pull.
struct PullTask {
    puller: Arc<Puller>,
    request: PullRequest,
    repository: String,
    stage: watch::Sender<Stage>,
    /// Set if the task only asks for the digest of a tag, which it stores here.
    resolved: Option<OnceLock<String>>,
}

impl PullTask {
    async fn run(self) {
        let result = self.pull().await;
        let outcome = if result.is_ok() { "pulled" } else { "failed" };
        metrics::counter!("hactl_kubelet_image_pulls_total", "outcome" => outcome).increment(1);
        self.stage.send_replace(Stage::Done(result.map(Arc::new)));
    }

    fn stage(&self) -> Stage {
        self.stage.borrow().clone()
    }

    async fn inspect(&self, name: &str) -> Result<Option<RuntimeImage>, PullError> {
        self.puller.inspect(name).await.map_err(PullError::rejected)
    }

    /// Runs `work` until it ends, or until the last handle of the pull is dropped.
    async fn while_needed<T>(&self, work: impl Future<Output = T>) -> Result<T, PullError> {
        tokio::select! {
            biased;
            () = self.stage.closed() => Err(PullError::rejected("the pull was cancelled")),
            result = work => Ok(result),
        }
    }

    /// Pulls the image, and records who may use it.
    async fn pull(&self) -> Result<RuntimeImage, PullError> {
        let puller = &self.puller;
        let name = self.request.image.as_str();
        let before = self.inspect(name).await?;
        let slots = if before.is_some() { &puller.checks } else { &puller.first_attempts };
        let slot = self.while_needed(slots.acquire(&self.request.namespace)).await?;
        puller.turns.lock().await.tick().await;

        // With the containerd image store, the list can fail while other images or containers change.
        let listed = puller.images.list_images().await.ok();
        let known = listed.map(|all| BTreeSet::from_iter(all.into_iter().map(|one| one.id)));
        let was_public = before.as_ref().is_some_and(|before| puller.may_use(before, name, &[]));
        let _private = self.register_if_private(known.clone().unwrap_or_default());
        let fetched = self.while_needed(self.fetch_in_turn(slot)).await.flatten();
        // A download may have completed just as it was interrupted.
        let may_have_arrived = matches!(self.stage(), Stage::Downloading { .. } | Stage::Deferred);
        let fetched_name = if let Ok(Source::Mirror(mirrored)) = &fetched { mirrored.as_str() } else { name };
        let found = if fetched.is_ok() || may_have_arrived { self.inspect(fetched_name).await? } else { None };
        let Some(image) = found else {
            return Err(fetched.err().unwrap_or_else(|| PullError::rejected("the image was removed after the pull")));
        };

        let name_existed = before.is_some_and(|before| before.id == image.id);
        let has_other_name =
            image.tags.len() > 1 || image.tags.iter().any(|tag| registry::repository(tag) != self.repository);
        let image_existed = known.map_or(name_existed || has_other_name, |known| known.contains(&image.id));
        let credentials = match &fetched {
            // A pull with credentials must not take an image away from those who can use it already.
            Ok(Source::Registry(accepted)) if !(was_public && name_existed) => accepted.as_ref(),
            _ => None,
        };
        let repository = self.repository.as_str();
        let pull = CompletedImagePull { id: &image.id, name, repository, credentials, name_existed, image_existed };
        let now = Timestamp::now().as_second();
        let is_recorded = puller.store.read_checkpoint(|checkpoint| checkpoint.images.0.contains_key(&image.id));
        if let Ok(Source::Mirror(mirrored)) = &fetched {
            let digest = registry::digest(name).or_else(|| registry::digest(image.digest_for(mirrored)?));
            puller
                .store
                .update_checkpoint(|checkpoint, _| checkpoint.images.add_mirrored(&pull, mirrored, digest, now));
        } else if fetched.is_ok() {
            puller.store.update_checkpoint(|checkpoint, _| checkpoint.images.add(&pull, now));
        } else if !image_existed || (is_recorded && !name_existed) {
            // A name without a rule counts as one that the machine's users gave, which any pod may use.
            puller.store.update_checkpoint(|checkpoint, _| checkpoint.images.add_interrupted(&pull, now));
        }
        fetched.map(|_source| image)
    }

    /// Registers a pull that has credentials, until the result is dropped.
    fn register_if_private(&self, previous_ids: BTreeSet<String>) -> Option<Arc<PrivatePull>> {
        if self.request.credentials.is_empty() {
            return None;
        }
        let pull = Arc::new(PrivatePull { repository: self.repository.clone(), previous_ids });
        let mut all = self.puller.private_pulls.lock();
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&pull));
        Some(pull)
    }

    /// Calls [`Self::fetch`]. A download that turns out to be long continues in a download slot, or starts again when
    /// one is free.
    async fn fetch_in_turn(&self, quick_slot: FairPermit) -> Result<Source, PullError> {
        let mut fetch = Box::pin(self.fetch());
        let mut spent = Duration::ZERO;
        while spent < QUICK_PULL_TIME {
            if let Ok(result) = tokio::time::timeout(CHECK_INTERVAL, &mut fetch).await {
                return result;
            }
            // The time in the runtime's own queue says nothing about the image's size.
            if matches!(self.stage(), Stage::Downloading { total: 1.., .. }) {
                spent += CHECK_INTERVAL;
            }
        }

        let mut acquire = pin!(self.puller.downloads.acquire(&self.request.namespace));
        let free_slot = loop {
            tokio::select! {
                biased;
                result = &mut fetch => return result,
                slot = &mut acquire => break Some(slot),
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
            // Layers that only remain to be unpacked are in no other download's way.
            if !matches!(self.stage(), Stage::Downloading { done, total, .. } if total > 0 && done >= total) {
                break None;
            }
        };
        drop(quick_slot);
        if let Some(_slot) = free_slot {
            return fetch.await;
        }

        drop(fetch);
        self.stage.send_replace(Stage::Deferred);
        let _slot = acquire.await;
        Box::pin(self.fetch()).await
    }

    /// Tries each mirror, and then the registry, whose verdict alone gives a failure its kind.
    async fn fetch(&self) -> Result<Source, PullError> {
        let mut messages = Vec::new();
        for repository in self.configure(&mut messages).await {
            let mirrored = registry::with_repository(&self.request.image, &repository);
            let Err(error) = self.fetch_from_mirror(&mirrored).await else { return Ok(Source::Mirror(mirrored)) };
            if self.is_too_large() {
                return Err(error);
            }
            tracing::warn!(image = mirrored, %error, "failed to pull an image from a mirror");
            messages.push(format!("mirror {repository}: {error}"));
        }

        let fetched = self.fetch_as(&self.request.image, &self.request.credentials).await;
        fetched.map(Source::Registry).map_err(|error| {
            messages.insert(0, error.message);
            PullError { kind: error.kind, message: messages.join("; ") }
        })
    }

    /// Installs the cluster's CAs, and returns the mirrors' repositories. A failure is only added to `messages`,
    /// because the pull may need neither.
    async fn configure(&self, messages: &mut Vec<String>) -> Vec<String> {
        let text = self.puller.store.read_checkpoint(|checkpoint| checkpoint.registries.clone());
        let repository = self.repository.clone();
        let parsed = blocking::call(move || {
            let registries = Registries::parse(&text).map_err(PullError::rejected)?;
            let mirrors = registries.mirrors(&repository).map_err(PullError::rejected)?;
            Ok::<_, PullError>((mirrors, registries.certificate_authorities()))
        });

        let parsed = parsed.await.map_err(PullError::rejected).flatten();
        let (mirrors, result) = match parsed {
            Ok((mirrors, cas)) => {
                (mirrors, self.puller.images.set_registry_cas(cas).await.map_err(PullError::rejected))
            }
            Err(error) => (Vec::new(), Err(error)),
        };
        if let Err(error) = result {
            tracing::warn!(%error, "failed to apply the setting registries");
            messages.push(format!("the setting registries: {error}"));
        }
        mirrors
    }

    /// Pulls the image under its name at a mirror, and gives it the requested tag.
    async fn fetch_from_mirror(&self, mirrored: &str) -> Result<(), PullError> {
        self.fetch_as(mirrored, &[]).await?;
        if registry::digest(mirrored).is_some() || self.resolved.is_some() {
            return Ok(());
        }
        self.puller.images.tag_image(mirrored, &self.request.image).await.map_err(PullError::rejected)
    }

    /// Pulls `name` with each of the workload's `own` credentials and then with the node's, or anonymously if there
    /// are none. Returns the credential that succeeded, if it is one of `own`.
    async fn fetch_as(
        &self,
        name: &str,
        own: &[RegistryCredentials],
    ) -> Result<Option<RegistryCredentials>, PullError> {
        let mut errors = Vec::new();
        if let Some(accepted) = self.try_each(name, own, &mut errors).await {
            return Ok(Some(accepted));
        }

        if !self.is_futile(&errors) {
            // A container that has its previous image waits no longer for a plugin than for a registry.
            let reached = self.stage.send_replace(Stage::Requesting { since: Instant::now() });
            let cluster = self.puller.store.read_checkpoint(|checkpoint| checkpoint.registry_logins.clone());
            let shared = self.puller.logins.find(cluster, name).await;
            self.stage.send_replace(reached);

            if own.is_empty() && shared.credentials.is_empty() {
                let Err(error) = self.fetch_unless_limited(name, None).await else { return Ok(None) };
                errors.push(error);
            } else if self.try_each(name, &shared.credentials, &mut errors).await.is_some() {
                return Ok(None);
            }
            errors.extend(shared.errors);
        }

        // The pull is rejected only if every credential is.
        let kind = errors.iter().map(|error| error.kind).fold(PullFailure::Rejected, PullFailure::max);
        let mut messages = Vec::from_iter(errors.into_iter().map(|error| error.message));
        messages.dedup();
        let message = match messages.as_slice() {
            [one] => one.clone(),
            all => format!("[{}]", all.join(", ")),
        };
        Err(PullError { kind, message })
    }

    /// Returns the first of the credentials with which `name` is pulled, and adds the failures to `errors`.
    async fn try_each(
        &self,
        name: &str,
        credentials: &[RegistryCredentials],
        errors: &mut Vec<PullError>,
    ) -> Option<RegistryCredentials> {
        let redactor = registry::redactor(credentials);
        for one in credentials {
            let Err(error) = self.fetch_unless_limited(name, Some(one.clone())).await else { return Some(one.clone()) };
            errors.push(PullError { kind: error.kind, message: redactor.redact(&error.message).await });
            if self.is_futile(errors) {
                break;
            }
        }
        None
    }

    /// Returns whether other credentials cannot help after these failures.
    fn is_futile(&self, errors: &[PullError]) -> bool {
        errors.last().is_some_and(|error| error.kind == PullFailure::Unreachable || self.is_too_large())
    }

    /// Calls [`Self::download_with_verdict`], unless the registry has recently responded with the status 429.
    async fn fetch_unless_limited(
        &self,
        name: &str,
        credentials: Option<RegistryCredentials>,
    ) -> Result<(), PullError> {
        let account = credentials.clone().map(|one| RegistryCredentials { source: String::new(), ..one });
        let key = (registry::repository(name), account);
        let is_limited = self.puller.rate_limits.lock().get(&key).is_some_and(|limit| Instant::now() < limit.until);
        if is_limited {
            let message = "the registry responded with 429 Too Many Requests, so the node waits before it asks again";
            return Err(PullError { kind: PullFailure::RateLimited, message: message.to_owned() });
        }

        let Err(error) = self.download_with_verdict(name, credentials).await else { return Ok(()) };
        let kind = PullFailure::of(&error);
        if kind == PullFailure::RateLimited {
            let now = Instant::now();
            let mut limits = self.puller.rate_limits.lock();
            limits.retain(|_, limit| now < limit.until + MAX_RATE_LIMIT_DELAY);
            let limit = limits.entry(key).or_insert(RateLimit { until: now, failures: 0 });
            // Requests that were in flight together count once.
            if limit.until <= now {
                limit.failures += 1;
                limit.until = now + delay_after(limit.failures, FIRST_RATE_LIMIT_DELAY, MAX_RATE_LIMIT_DELAY);
            }
        }
        Err(PullError { kind, message: error.to_string() })
    }

    /// Calls [`Self::download`], and ensures that the registry has accepted credentials that gain a private image.
    ///
    /// Docker's classic image store completes the pull of a digest that it has without presenting the credentials.
    async fn download_with_verdict(&self, name: &str, credentials: Option<RegistryCredentials>) -> runtime::Result<()> {
        if let Some(resolved) = &self.resolved {
            let digest = self.request_digest(name, credentials).await?;
            resolved.get_or_init(|| digest);
            return Ok(());
        }

        self.download(name, credentials.clone()).await?;
        if registry::digest(name).is_none() {
            return Ok(());
        }

        let store = &self.puller.store;
        let has_access = self.puller.inspect(name).await?.is_some_and(|image| {
            store.read_checkpoint(|checkpoint| {
                checkpoint.images.may_use(&image, &self.repository, credentials.as_slice())
            })
        });
        if has_access {
            return Ok(());
        }
        self.puller.images.resolve_image(name, credentials).await.map(drop)
    }

    async fn request_digest(&self, name: &str, credentials: Option<RegistryCredentials>) -> runtime::Result<String> {
        let request = self.puller.images.resolve_image(name, credentials);
        tokio::time::timeout(RESOLVE_TIMEOUT, request).await.unwrap_or_else(|_elapsed| {
            Err(runtime::Error::Rejected(format!("the request made no progress for {} s", RESOLVE_TIMEOUT.as_secs())))
        })
    }

    /// Asks the runtime for the image once, and publishes the progress.
    async fn download(&self, name: &str, credentials: Option<RegistryCredentials>) -> runtime::Result<()> {
        self.stage.send_replace(Stage::Requesting { since: Instant::now() });
        let mut responded = None;
        let mut progress = |done: u64, total: u64| {
            let since = *responded.get_or_insert_with(Instant::now);
            self.stage.send_replace(Stage::Downloading { since, done, total });
        };

        let mut pull = self.puller.images.pull_image(name, credentials, &mut progress);
        while !self.is_too_large() {
            if let Ok(result) = tokio::time::timeout(CHECK_INTERVAL, &mut pull).await {
                return result;
            }
            let is_mirror = name != self.request.image;
            if is_mirror
                && matches!(self.stage(), Stage::Requesting { since } if since.elapsed() >= MIRROR_RESPONSE_TIMEOUT)
            {
                let seconds = MIRROR_RESPONSE_TIMEOUT.as_secs();
                return Err(runtime::Error::Rejected(format!("the pull made no progress for {seconds} s")));
            }
        }
        Err(runtime::Error::Rejected("the pull was cancelled: the node is under disk pressure".to_owned()))
    }

    fn is_too_large(&self) -> bool {
        matches!(self.stage(), Stage::Downloading { done, .. } if done > MAX_DOWNLOAD_BYTES_UNDER_PRESSURE)
            && self.puller.pressures.borrow().contains(&NodePressure::Disk)
    }
}
