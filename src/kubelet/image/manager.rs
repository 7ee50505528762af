//! Ensures that a container's image is present according to its pull policy and that the pod may use it, and records
//! Events.
//!
//! While a registry gives no verdict, a container may use the image that its workload already ran.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::limit::FairSemaphore;
use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use objects::kinds::pod_fields::STAND_IN_FOR;
use objects::workload_images::{self, RunningImage, TEMPLATE_LABEL, WorkloadImages};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::client::events::EventRecorder;
use crate::image::credentials::{self, Lookup};
use crate::image::puller::{Pull, PullError, PullRequest, Puller, Stage};
use crate::image::spare;
use crate::image::unpack::ImageUnpacker;
use crate::plan::ImagePullState;
use crate::runtime::images::builtin::{self, ImagePullPolicy};
use crate::runtime::images::failure::PullFailure;
use crate::runtime::images::{reference, registry};
use crate::runtime::{self, ImageService, RegistryCredentials, RuntimeContainer, RuntimeImage};
use crate::spec::podspec;
use crate::store::{Store, history};
use crate::util::message::truncated;

/// Delay before the first progress Event of a pull. Later delays double, because a pod's Events are rate limited.
const FIRST_PROGRESS_DELAY: Duration = Duration::from_secs(5);
const MAX_PROGRESS_DELAY: Duration = Duration::from_secs(120);
/// Interval at which a container that waits for a pull reads its stage.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time for which a container that could use its previous image waits for a silent registry.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The same for a stand-in, whose application may be down, and whose registry may have been on the failed machine.
const STAND_IN_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The same in a rollout, whose purpose may be to get a newer image under the same tag.
const ROLLOUT_RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
/// Time for which the further containers of a starting pod do not wait for a registry that it has found unreachable.
const OUTAGE_TTL: Duration = Duration::from_secs(60);
/// Maximum time for which a container waits for a pull that only serves to verify an unpacked image volume.
const REPAIR_PULL_TIMEOUT: Duration = Duration::from_secs(60);

/// Provides one image for a pod and records the pull's Events.
struct PodImage<'a> {
    manager: &'a ImageManager,
    pod: &'a Arc<core::Pod>,
    container: Option<&'a str>,
    image: &'a str,
    /// The container's previous instance in this pod.
    previous: Option<&'a RuntimeContainer>,
    tries: u32,
    cancel: &'a CancellationToken,
}

/// Provides the images of this node's pods, like `pkg/kubelet/images`.
pub struct ImageManager {
    /// Inspects and loads images.
    pub images: Arc<dyn ImageService>,
    /// Holds the pull Secrets and the records of the pulled images.
    pub store: Arc<Store>,
    /// Records the pods' Events.
    pub recorder: Arc<EventRecorder>,
    /// Provides the files of image volumes.
    pub unpacker: Arc<ImageUnpacker>,
    /// Limits the calls to the container runtime other than pulls.
    pub operations: Arc<FairSemaphore>,
    /// Runs the pulls.
    pub puller: Arc<Puller>,
    /// When and how pods have recently found a registry unreachable, by the pod's UID and the registry's host.
    pub outages: Mutex<BTreeMap<(String, String), (Instant, PullError)>>,
}

impl ImageManager {
    /// Provides the container's own image, then those whose files it mounts. Returns the id of the container's image.
    ///
    /// The container must be created from that id: the pod's right to use the image was checked for it, not for the
    /// name. `previous` is the container's latest instance in this pod.
    ///
    /// # Errors
    /// [`ImagePullState::Failed`], also after `cancel`.
    pub async fn ensure(
        &self,
        pod: &Arc<core::Pod>,
        container: &core::Container,
        previous: Option<&RuntimeContainer>,
        tries: u32,
        cancel: &CancellationToken,
    ) -> Result<String, ImagePullState> {
        let puller =
            |image| PodImage { manager: self, pod, container: Some(&container.name), image, previous, tries, cancel };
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

impl PodImage<'_> {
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

    async fn inspect(&self, name: &str) -> Result<Option<RuntimeImage>, ImagePullState> {
        self.manager.puller.inspect(name).await.map_err(|error| self.runtime_failed(&error))
    }

    fn runtime_failed(&self, error: &runtime::Error) -> ImagePullState {
        self.inspect_failed("ImageInspectError", &format!("Failed to inspect image \"{}\": {error}", self.image))
    }

    fn pull_secrets(&self) -> Vec<String> {
        let references = self.pod.spec.iter().flat_map(|spec| spec.image_pull_secrets.iter().flatten());
        references.map(|reference| reference.name.clone()).collect()
    }

    fn record_use(&self, id: &str, credentials: &[RegistryCredentials]) {
        let repository = registry::repository(self.image);
        let now = Timestamp::now().as_second();
        self.manager.store.update_checkpoint(|checkpoint, _| {
            checkpoint.images.record_use(id, now);
            checkpoint.images.add_sources(id, &repository, credentials);
        });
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
        let pull = Box::pin(self.ensure_image(policy));
        matches!(tokio::time::timeout(REPAIR_PULL_TIMEOUT, pull).await, Ok(Ok(_)))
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
        let existing = self.inspect(image).await?;
        let secrets = self.pull_secrets();
        let lookup = credentials::find(&manager.store, podspec::namespace(self.pod), secrets, image).await;
        let credentials = lookup.credentials.as_deref().unwrap_or_default();
        let previous = self.previous_image(credentials).await?;
        drop(slot);

        let usable = match existing {
            Some(existing) => manager.puller.may_use(&existing, image, credentials).then_some(existing),
            // A spare copy has no tag.
            None => previous.clone(),
        };
        match (policy, usable) {
            (ImagePullPolicy::Never | ImagePullPolicy::IfNotPresent, Some(existing)) => {
                self.record_use(&existing.id, credentials);
                Ok(self.report_already_present(existing.id))
            }
            // Use the same message for an image that only other pods may use, so that its presence is not revealed.
            (ImagePullPolicy::Never, None) => {
                let message = format!("Container image \"{image}\" is not present with pull policy of Never");
                self.event("Warning", "ErrImageNeverPull", &message);
                Err(self.failed("ErrImageNeverPull", &message))
            }
            _ => self.pull_or_reuse(lookup, policy, previous).await.map_err(|error| {
                self.event("Warning", "Failed", &format!("Failed to pull image \"{image}\": {error}"));
                self.failed("ErrImagePull", &error.message)
            }),
        }
    }

    /// Returns the ID of the pulled image, or that of the previous one if the registry gives no verdict.
    async fn pull_or_reuse(
        &self,
        lookup: Lookup,
        policy: ImagePullPolicy,
        previous: Option<RuntimeImage>,
    ) -> Result<String, PullError> {
        let image = self.image;
        if !lookup.missing.is_empty() {
            let names = lookup.missing.join(", ");
            let text = format!(
                "Unable to retrieve some image pull secrets ({names}); attempting to pull the image may not succeed."
            );
            self.event("Warning", "FailedToRetrieveImagePullSecret", &text);
        }
        self.event("Normal", "Pulling", &format!("Pulling image \"{image}\""));

        let namespace = podspec::namespace(self.pod).to_owned();
        let request = PullRequest { namespace, image: image.to_owned(), credentials: lookup.credentials? };
        let pulled = if previous.is_some() {
            self.cancel.run_until_cancelled(self.pull_if_reachable(&request, policy)).await
        } else {
            self.cancel.run_until_cancelled(self.pull(&request, policy, Duration::MAX)).await
        };
        let pulled = pulled.ok_or_else(|| PullError::rejected("the pull was cancelled"))?;

        match (pulled, previous) {
            (Err(error), Some(previous)) if error.kind != PullFailure::Rejected => {
                let name = previous.digest_for(image).unwrap_or(&previous.id);
                let text = format!("Using {name}, which the workload already ran, for image \"{image}\": {error}");
                self.event("Warning", "RegistryUnavailable", &text);
                self.record_use(&previous.id, &request.credentials);
                Ok(previous.id)
            }
            (pulled, _) => pulled,
        }
    }

    /// Calls [`Self::pull`] for a container that can do without. A starting pod waits only once for each registry.
    async fn pull_if_reachable(&self, request: &PullRequest, policy: ImagePullPolicy) -> Result<String, PullError> {
        let outages = &self.manager.outages;
        let key = (podspec::uid(self.pod).to_owned(), registry::host(self.image));
        outages.lock().retain(|_, (at, _)| at.elapsed() < OUTAGE_TTL);
        let known = outages.lock().get(&key).cloned();
        if self.previous.is_none()
            && let Some((_, error)) = known
        {
            return Err(error);
        }

        let pulled = self.pull(request, policy, self.response_timeout()).await;
        if let Err(error) = &pulled
            && error.kind == PullFailure::Unreachable
        {
            outages.lock().insert(key, (Instant::now(), error.clone()));
        }
        pulled
    }

    fn response_timeout(&self) -> Duration {
        let metadata = &self.pod.metadata;
        let template = metadata.labels.as_ref().and_then(|all| all.get(TEMPLATE_LABEL));
        if self.previous.is_some() {
            RESPONSE_TIMEOUT
        } else if metadata.annotations.as_ref().is_some_and(|all| all.contains_key(STAND_IN_FOR)) {
            STAND_IN_RESPONSE_TIMEOUT
        } else if self.workload().is_some_and(|workload| workload.template.as_ref() != template) {
            ROLLOUT_RESPONSE_TIMEOUT
        } else {
            RESPONSE_TIMEOUT
        }
    }

    /// Returns the image that the container, or else its workload, last ran under this name, if the node has it and
    /// the pod may use it.
    async fn previous_image(
        &self,
        credentials: &[RegistryCredentials],
    ) -> Result<Option<RuntimeImage>, ImagePullState> {
        let puller = &self.manager.puller;
        // A container that the runtime has is proof of the pod's right. A record may come from a forged status.
        if let Some(previous) = self.previous
            && previous.image == self.image
            && (!history::is_record(previous) || reference::validate(&previous.image_id).is_ok())
            && let Some(found) = self.inspect(&previous.image_id).await?
            && (!history::is_record(previous) || puller.may_use(&found, self.image, credentials))
        {
            return Ok(Some(found));
        }

        let Some(image) = self.workload_image() else { return Ok(None) };
        let found =
            spare::find(puller, &self.manager.store, &image).await.map_err(|error| self.runtime_failed(&error))?;
        Ok(found.filter(|found| puller.may_use(found, self.image, credentials)))
    }

    /// Returns what the pod's workload runs as this image, according to the node of its newest pod.
    fn workload_image(&self) -> Option<RunningImage> {
        self.workload()?.images.into_iter().find(|image| image.name == self.image)
    }

    fn workload(&self) -> Option<WorkloadImages> {
        let owner = self.pod.metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true))?;
        self.manager.store.parse(workload_images::RESOURCE, podspec::namespace(self.pod), &owner.uid)
    }

    /// Pulls the image and returns its ID. The registry has `timeout` to respond.
    async fn pull(
        &self,
        request: &PullRequest,
        policy: ImagePullPolicy,
        timeout: Duration,
    ) -> Result<String, PullError> {
        let began = Instant::now();
        let mut queued = Duration::ZERO;
        let pull = self.manager.puller.start(request.clone());
        let is_late = matches!(pull.stage(), Stage::Downloading { .. });
        let mut pulled = self.wait(pull, timeout, &mut queued).await?;
        // The tag may have moved between the start of a shared pull and this request.
        if is_late && policy == ImagePullPolicy::Always {
            pulled = self.wait(self.manager.puller.start(request.clone()), timeout, &mut queued).await?;
        }

        let image = self.image;
        let took = began.elapsed().saturating_sub(queued).as_millis();
        let whole = began.elapsed().as_millis();
        let size = pulled.size;
        let text = format!(
            "Successfully pulled image \"{image}\" in {took}ms ({whole}ms including waiting). Image size: {size} bytes."
        );
        self.event("Normal", "Pulled", &text);
        self.record_use(&pulled.id, &request.credentials);
        Ok(pulled.id.clone())
    }

    /// Waits for a pull, records its progress in Events, and adds the time that it waits for slots to `queued`.
    async fn wait(&self, pull: Pull, timeout: Duration, queued: &mut Duration) -> Result<Arc<RuntimeImage>, PullError> {
        let began = Instant::now();
        let mut due = FIRST_PROGRESS_DELAY;
        loop {
            if let Ok(result) = tokio::time::timeout(POLL_INTERVAL, pull.result()).await {
                return result;
            }

            let stage = pull.stage();
            let is_silent = match stage {
                Stage::Requesting { since } => since.elapsed() >= timeout,
                // The requests that the registry ignores may hold all slots.
                Stage::Queued => began.elapsed() >= timeout && self.manager.puller.is_silent(self.image, timeout),
                _ => false,
            };
            if is_silent {
                let message = format!("the registry did not respond within {} s", timeout.as_secs());
                return Err(PullError { kind: PullFailure::Unreachable, message });
            }
            if matches!(stage, Stage::Queued | Stage::Deferred) {
                *queued += POLL_INTERVAL;
            }
            if began.elapsed() >= due {
                due += due.min(MAX_PROGRESS_DELAY);
                self.event("Normal", "Pulling", &format!("Pulling image \"{}\": {}", self.image, describe(&stage)));
            }
        }
    }
}

/// Describes the progress of a pull, or what it waits for.
fn describe(stage: &Stage) -> String {
    match stage {
        Stage::Queued => "waiting for other pulls on the node to start".to_owned(),
        Stage::Requesting { .. } => "waiting for the registry to respond".to_owned(),
        Stage::Deferred => "waiting for other large downloads on the node to finish".to_owned(),
        Stage::Downloading { total: 0, .. } => "waiting for the container runtime to download its layers".to_owned(),
        Stage::Downloading { done, total, .. } => format!("{} of {} MiB", done >> 20, total.div_ceil(1 << 20)),
        Stage::Done(_) => "finishing".to_owned(),
    }
}
