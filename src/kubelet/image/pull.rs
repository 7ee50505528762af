//! Ensures that a container's image is present according to its pull policy and that the pod may use it, and records
//! Events.
//!
//! Other modules select the registry credentials and record which credentials were used for each image.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use base::limit::FairSemaphore;
use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::client::events::EventRecorder;
use crate::host::NodePressure;
use crate::image::unpack::ImageUnpacker;
use crate::plan::ImagePullState;
use crate::runtime::images::builtin::{self, ImagePullPolicy};
use crate::runtime::images::{reference, registry};
use crate::runtime::{self, ImageService, RegistryCredentials, RuntimeImage};
use crate::spec::env::ObjectSource;
use crate::spec::podspec;
use crate::store::Store;
use crate::store::pull_records::{CompletedImagePull, has_repository};
use crate::util::blocking;
use crate::util::message::truncated;

/// Delay before the first progress Event of a pull. Later ones follow at doubling times, because a pod's Events are
/// rate limited.
const FIRST_PROGRESS_DELAY: std::time::Duration = std::time::Duration::from_secs(5);
/// Maximum total size of the data of a pod's `imagePullSecrets`, in bytes.
const MAX_SECRET_BYTES: usize = 4 << 20;
/// Maximum number of credentials that are tried for one pull, the most specific first.
const MAX_CREDENTIALS: usize = 32;
/// A pull that has downloaded more than this is cancelled while the node is under disk pressure.
const MAX_DOWNLOAD_BYTES_UNDER_PRESSURE: u64 = 1 << 30;
/// Maximum number of concurrent image pulls on the node.
pub const MAX_PARALLEL_PULLS: usize = 16;
/// Maximum number of concurrent image pulls for one namespace: fewer than the three layers that the runtime downloads
/// at once.
const MAX_NAMESPACE_PULLS: usize = 2;
/// Minimum interval between the starts of two image pulls: five per second, like the kubelet's `registryPullQPS`.
const PULL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(200);
/// Maximum time for which a container waits for a pull that only serves to verify an unpacked image volume.
const REPAIR_PULL_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);

/// The reason why an image was not pulled.
#[derive(Debug, thiserror::Error)]
enum ImagePullError {
    /// The pod no longer needs the image.
    #[error("the pull was cancelled")]
    Cancelled,
    /// The image is too large for a node under disk pressure.
    #[error("the pull was cancelled: the node is under disk pressure")]
    DiskPressure,
    /// The pod's pull Secrets are too large.
    #[error("imagePullSecrets: their data exceeds the limit of {MAX_SECRET_BYTES} bytes")]
    SecretsTooLarge,
    /// A pull Secret cannot be parsed.
    #[error(transparent)]
    InvalidSecret(#[from] registry::InvalidPullSecret),
    /// A call to the container runtime failed.
    #[error(transparent)]
    Runtime(#[from] runtime::Error),
    /// The pull failed with each credential, with these different messages.
    #[error("[{}]", .0.join(", "))]
    AllCredentialsFailed(Vec<String>),
    /// Another program removed the image.
    #[error("the image was removed after the pull")]
    Removed,
    /// The search for credentials panicked.
    #[error(transparent)]
    Panicked(#[from] base::task::Panic),
}

/// Tracks in-flight image pulls that use credentials. Their images appear in the container runtime shortly before
/// `ImagePullRecords` records who may use them.
#[derive(Default)]
struct AuthenticatedPulls(Mutex<Vec<Weak<AuthenticatedPull>>>);

struct AuthenticatedPull {
    repository: String,
    /// IDs of the images that the container runtime had before the pull.
    previous_ids: BTreeSet<String>,
}

impl AuthenticatedPulls {
    /// Registers a pull until the result is dropped.
    fn begin(&self, repository: String, previous_ids: BTreeSet<String>) -> Arc<AuthenticatedPull> {
        let pull = Arc::new(AuthenticatedPull { repository, previous_ids });
        let mut all = self.lock();
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&pull));
        pull
    }

    /// Returns whether one of the in-flight pulls may just have fetched this image.
    fn may_have_fetched(&self, image: &RuntimeImage) -> bool {
        let all = self.lock();
        let mut pulls = all.iter().filter_map(Weak::upgrade);
        pulls.any(|pull| !pull.previous_ids.contains(&image.id) && has_repository(image, &pull.repository))
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Weak<AuthenticatedPull>>> {
        self.0.lock()
    }
}

/// Provides one image for a pod and records the pull's Events.
struct ImagePuller<'a> {
    manager: &'a ImageManager,
    pod: &'a Arc<core::Pod>,
    container: Option<&'a str>,
    image: &'a str,
    tries: u32,
    cancel: &'a CancellationToken,
}

/// Provides the images of this node's pods, like `pkg/kubelet/images`.
pub struct ImageManager {
    images: Arc<dyn ImageService>,
    store: Arc<Store>,
    recorder: Arc<EventRecorder>,
    unpacker: Arc<ImageUnpacker>,
    operations: Arc<FairSemaphore>,
    pressures: watch::Receiver<BTreeSet<NodePressure>>,
    /// Limits concurrent image pulls, in total and per namespace.
    pub pulls: FairSemaphore,
    private_pulls: AuthenticatedPulls,
    /// Ticks when another pull may start.
    pull_rate_limiter: tokio::sync::Mutex<tokio::time::Interval>,
}

impl ImageManager {
    /// Creates the manager. `operations` limits the calls to the container runtime other than pulls.
    pub fn new(
        images: Arc<dyn ImageService>,
        store: Arc<Store>,
        recorder: Arc<EventRecorder>,
        unpacker: Arc<ImageUnpacker>,
        operations: Arc<FairSemaphore>,
        pressures: watch::Receiver<BTreeSet<NodePressure>>,
    ) -> Self {
        let mut turns = tokio::time::interval(PULL_INTERVAL);
        turns.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        Self {
            images,
            store,
            recorder,
            unpacker,
            operations,
            pressures,
            pulls: FairSemaphore::new(MAX_PARALLEL_PULLS, MAX_NAMESPACE_PULLS),
            private_pulls: AuthenticatedPulls::default(),
            pull_rate_limiter: turns.into(),
        }
    }

    /// Provides the container's own image, then those whose files it mounts. Returns the id of the container's image.
    ///
    /// The container must be created from that id: the pod's right to use the image was checked for it, not for the
    /// name.
    ///
    /// # Errors
    /// [`ImagePullState::Failed`], also after `cancel`.
    pub async fn ensure(
        &self,
        pod: &Arc<core::Pod>,
        container: &core::Container,
        tries: u32,
        cancel: &CancellationToken,
    ) -> Result<String, ImagePullState> {
        let puller = |image| ImagePuller { manager: self, pod, container: Some(&container.name), image, tries, cancel };
        let image = container.image.as_deref().unwrap_or_default();
        let own = puller(image).ensure_image(builtin::policy(container.image_pull_policy.as_deref(), image)).await?;

        let mounted = BTreeSet::from_iter(container.volume_mounts.iter().flatten().map(|mount| mount.name.as_str()));
        let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        for (name, source) in volumes.filter_map(|volume| Some((volume.name.as_str(), volume.image.as_ref()?))) {
            if !mounted.contains(name) {
                continue;
            }
            let image = source.reference.as_deref().unwrap_or_default();
            puller(image).ensure_volume(name, builtin::policy(source.pull_policy.as_deref(), image)).await?;
        }
        Ok(own)
    }
}

/// Returns the credentials for `image` in the pod's imagePullSecrets, and the names of the Secrets that do not exist.
fn find_credentials(
    source: &dyn ObjectSource,
    pod: &core::Pod,
    image: &str,
) -> (Result<Vec<RegistryCredentials>, ImagePullError>, Vec<String>) {
    let references = pod.spec.iter().flat_map(|spec| spec.image_pull_secrets.iter().flatten());
    let mut names = BTreeSet::new();
    let mut found = Vec::new();
    let mut missing = Vec::new();
    let mut bytes = 0;
    for name in references.map(|reference| &reference.name).filter(|name| !name.is_empty() && names.insert(*name)) {
        let Some(secret) = source.secret(name) else {
            missing.push(name.clone());
            continue;
        };
        bytes += secret.data.iter().flatten().map(|(key, value)| key.len() + value.0.len()).sum::<usize>();
        if bytes > MAX_SECRET_BYTES {
            return (Err(ImagePullError::SecretsTooLarge), missing);
        }
        found.push(secret);
    }
    let credentials = registry::credentials(&found, image);
    (credentials.map(|all| all.into_iter().take(MAX_CREDENTIALS).collect()).map_err(ImagePullError::from), missing)
}

impl ImagePuller<'_> {
    fn event(&self, kind: &str, reason: &str, text: &str) {
        self.manager.recorder.record_pod_event(self.pod, self.container, kind, reason, text);
    }

    fn failed(&self, reason: &'static str, message: &str) -> ImagePullState {
        self.event("Warning", "Failed", &format!("Error: {reason}"));
        let message = truncated(message);
        ImagePullState::Failed { reason, message, at: Timestamp::now(), tries: self.tries + 1 }
    }

    fn inspect_failed(&self, reason: &'static str, message: &str) -> ImagePullState {
        self.event("Warning", "InspectFailed", message);
        self.failed(reason, message)
    }

    fn report_already_present(&self, id: String) -> String {
        let text = "already present on machine and can be accessed by the pod";
        self.event("Normal", "Pulled", &format!("Container image \"{}\" {text}", self.image));
        id
    }

    async fn inspect(&self) -> Result<Option<RuntimeImage>, ImagePullState> {
        self.manager.images.image_status(self.image).await.map_err(|error| {
            self.inspect_failed("ImageInspectError", &format!("Failed to inspect image \"{}\": {error}", self.image))
        })
    }

    fn may_use(&self, found: &RuntimeImage, credentials: &[RegistryCredentials]) -> bool {
        // In this order: a pull is recorded before it is unregistered.
        let is_arriving = self.manager.private_pulls.may_have_fetched(found);
        let repository = registry::repository(self.image);
        self.manager.store.read_checkpoint(|checkpoint| {
            let is_recorded = checkpoint.images.0.contains_key(&found.id);
            (is_recorded || !is_arriving) && checkpoint.images.may_use(found, &repository, credentials)
        })
    }

    /// Provides the image's files as the pod's volume `name`. Existing files that cannot be verified are used anyway.
    async fn ensure_volume(&self, name: &str, policy: ImagePullPolicy) -> Result<(), ImagePullState> {
        let unpacker = &self.manager.unpacker;
        let image = self.image;
        if !unpacker.is_unpacked(self.pod, name) {
            let id = self.ensure_image(policy).await?;
            if let Err(error) = unpacker.prepare_image_volume(self.pod, name, &id).await {
                let text = format!("Failed to unpack image \"{image}\" for volume \"{name}\": {error}");
                self.event("Warning", "Failed", &text);
                return Err(self.failed("ErrImagePull", &text));
            }
        }

        if let Err(error) = self.verify_volume(name, policy).await {
            let text = format!("Volume \"{name}\" may be incomplete; cannot compare it with \"{image}\": {error}");
            self.event("Warning", "ImageVolumeUnverified", &text);
        }
        Ok(())
    }

    /// Repairs the volume if it may be damaged. It keeps the files of its original image, even if the tag has moved.
    async fn verify_volume(&self, name: &str, policy: ImagePullPolicy) -> runtime::Result<()> {
        let unpacker = &self.manager.unpacker;
        let Some(dir) = unpacker.find_unverified(self.pod, name).await? else { return Ok(()) };

        let mut repaired = unpacker.repair(self.pod, &dir).await;
        if matches!(repaired, Err(runtime::Error::NotFound(_))) && self.pull_for_repair(policy).await {
            repaired = unpacker.repair(self.pod, &dir).await;
        }

        let is_interrupted = self.cancel.is_cancelled() || matches!(repaired, Err(runtime::Error::Unavailable(_)));
        if repaired.is_err() && !is_interrupted {
            unpacker.abandon_repair(dir);
        }
        repaired
    }

    /// Tries for a limited time to get the image. Returns whether it is present; a failure is recorded as an Event.
    async fn pull_for_repair(&self, policy: ImagePullPolicy) -> bool {
        let cancel = self.cancel.child_token();
        let puller = ImagePuller { cancel: &cancel, ..*self };
        let mut pull = Box::pin(puller.ensure_image(policy));
        if let Ok(result) = tokio::time::timeout(REPAIR_PULL_TIMEOUT, &mut pull).await {
            return result.is_ok();
        }

        // The pull is not dropped, because one that has just succeeded must still record who may use the image.
        cancel.cancel();
        pull.await.is_ok()
    }

    /// Loads the image and returns its ID if it is built into hactl.
    async fn load_builtin(&self) -> runtime::Result<Option<String>> {
        let images = &*self.manager.images;
        match builtin::sample(self.image) {
            Some(sample) => sample.load(images).await.map(Some),
            None if reference::is_sandbox(self.image) => images.sandbox_image(self.image).await,
            None => Ok(None),
        }
    }

    /// Returns the id of the image once it is present and the pod may use it.
    async fn ensure_image(&self, policy: ImagePullPolicy) -> Result<String, ImagePullState> {
        let manager = self.manager;
        let image = self.image;
        if let Err(reason) = reference::validate(image) {
            let text =
                format!("Failed to apply default image tag {image:?}: couldn't parse image name {image:?}: {reason}");
            return Err(self.inspect_failed("InvalidImageName", &text));
        }
        let slot = manager.operations.acquire(podspec::namespace(self.pod)).await;
        if let Some(loaded) = self.load_builtin().await.transpose() {
            return loaded
                .map(|id| self.report_already_present(id))
                .map_err(|error| self.failed("ErrImagePull", &error.to_string()));
        }
        if reference::is_sandbox(image) {
            return Err(self.failed("ErrImagePull", "the repository of the sandbox image is reserved"));
        }
        let existing = self.inspect().await?;
        let store = manager.store.clone();
        let pod = self.pod.clone();
        let name = image.to_owned();
        let found = blocking::call(move || find_credentials(&store.source(podspec::namespace(&pod)), &pod, &name));
        let (credentials, missing) = found.await.unwrap_or_else(|error| (Err(error.into()), Vec::new()));
        drop(slot);
        let usable =
            existing.as_ref().filter(|existing| self.may_use(existing, credentials.as_deref().unwrap_or_default()));
        match (policy, usable) {
            (ImagePullPolicy::Never | ImagePullPolicy::IfNotPresent, Some(existing)) => {
                manager.store.update_checkpoint(|checkpoint, _| {
                    checkpoint.images.record_use(&existing.id, Timestamp::now().as_second())
                });
                Ok(self.report_already_present(existing.id.clone()))
            }
            // Use the same message for an image that only other pods may use, so that its presence is not revealed.
            (ImagePullPolicy::Never, None) => {
                let message = format!("Container image \"{image}\" is not present with pull policy of Never");
                self.event("Warning", "ErrImageNeverPull", &message);
                Err(self.failed("ErrImageNeverPull", &message))
            }
            _ => {
                if !missing.is_empty() {
                    let names = missing.join(", ");
                    let text = format!(
                        "Unable to retrieve some image pull secrets ({names}); attempting to pull the image may not succeed."
                    );
                    self.event("Warning", "FailedToRetrieveImagePullSecret", &text);
                }
                self.event("Normal", "Pulling", &format!("Pulling image \"{image}\""));
                let pulled = match credentials {
                    Ok(credentials) => self.pull(existing, credentials).await,
                    Err(reason) => Err(reason),
                };
                let outcome = if pulled.is_ok() { "pulled" } else { "failed" };
                metrics::counter!("hactl_kubelet_image_pulls_total", "outcome" => outcome).increment(1);
                pulled.map_err(|reason| {
                    self.event("Warning", "Failed", &format!("Failed to pull image \"{image}\": {reason}"));
                    self.failed("ErrImagePull", &reason.to_string())
                })
            }
        }
    }

    /// Pulls the image, records who may use it, and returns its id.
    async fn pull(
        &self,
        before: Option<RuntimeImage>,
        credentials: Vec<RegistryCredentials>,
    ) -> Result<String, ImagePullError> {
        let manager = self.manager;
        let image = self.image;
        let repository = registry::repository(self.image);
        let requested_at = Instant::now();
        let slot = self.cancel.run_until_cancelled(manager.pulls.acquire(podspec::namespace(self.pod)));
        let _slot = slot.await.ok_or(ImagePullError::Cancelled)?;
        manager.pull_rate_limiter.lock().await.tick().await;
        let began = Instant::now();
        let known =
            manager.images.list_images().await.map(|all| BTreeSet::from_iter(all.into_iter().map(|one| one.id)));
        // A pull with credentials must not take an image away from those who can use it already.
        let public_id = before.as_ref().filter(|before| self.may_use(before, &[])).map(|before| &before.id);
        let _private = (!credentials.is_empty())
            .then(|| manager.private_pulls.begin(repository.clone(), known.clone().unwrap_or_default()));
        let used_credentials = self.pull_with(credentials).await?;
        let now = manager.images.image_status(image).await?.ok_or(ImagePullError::Removed)?;
        let was_there = before.as_ref().is_some_and(|before| before.id == now.id);
        // If the image list is unavailable, assume that the image existed, so that it is never garbage collected.
        let was_known = known.ok().is_none_or(|known| known.contains(&now.id));
        let used_credentials = used_credentials.as_ref().filter(|_| public_id != Some(&now.id));
        let pull = CompletedImagePull {
            id: &now.id,
            name: image,
            repository: &repository,
            credentials: used_credentials,
            name_existed: was_there,
            image_existed: was_known,
        };
        manager.store.update_checkpoint(|checkpoint, _| checkpoint.images.add(&pull, Timestamp::now().as_second()));
        let took = began.elapsed().as_millis();
        let whole = requested_at.elapsed().as_millis();
        let size = now.size;
        let text = format!(
            "Successfully pulled image \"{image}\" in {took}ms ({whole}ms including waiting). Image size: {size} bytes."
        );
        self.event("Normal", "Pulled", &text);
        Ok(now.id)
    }

    /// Tries each matching credential, or an anonymous pull if there are none. Returns the credential that succeeded.
    async fn pull_with(
        &self,
        credentials: Vec<RegistryCredentials>,
    ) -> Result<Option<RegistryCredentials>, ImagePullError> {
        let redactor = registry::redactor(&credentials);
        let mut candidates: Vec<Option<RegistryCredentials>> = credentials.into_iter().map(Some).collect();
        if candidates.is_empty() {
            candidates.push(None);
        }
        let mut errors: Vec<String> = Vec::new();
        let began = Instant::now();
        let mut due = FIRST_PROGRESS_DELAY;
        let cancel = self.cancel.child_token();
        let mut progress = |done: u64, all: u64| {
            if done > MAX_DOWNLOAD_BYTES_UNDER_PRESSURE && self.manager.pressures.borrow().contains(&NodePressure::Disk)
            {
                cancel.cancel();
            }
            if all > 0 && began.elapsed() >= due {
                due = began.elapsed() * 2;
                self.event(
                    "Normal",
                    "Pulling",
                    &format!("Pulling image \"{}\": {} of {} MiB", self.image, done >> 20, all.div_ceil(1 << 20)),
                );
            }
        };
        for candidate in candidates {
            match cancel
                .run_until_cancelled(self.manager.images.pull_image(self.image, candidate.clone(), &mut progress))
                .await
            {
                Some(Ok(())) => return Ok(candidate),
                Some(Err(error)) => errors.push(redactor.redact(&error.to_string()).await),
                None if self.cancel.is_cancelled() => return Err(ImagePullError::Cancelled),
                None => return Err(ImagePullError::DiskPressure),
            }
        }
        errors.dedup();
        Err(match errors.as_slice() {
            [one] => runtime::Error::Rejected(one.clone()).into(),
            all => ImagePullError::AllCredentialsFailed(all.to_vec()),
        })
    }
}
