//! Makes sure that an image is there as its pull policy asks and that the pod may use it, and says so in events.
//!
//! Not here: whose credentials fit (`registry`), who may use what is there (`pulled`).

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::containment::truncated;
use crate::env::Source;
use crate::images::{self, Policy};
use crate::plan::ImageState;
use crate::pressure::Short;
use crate::pulled::{Pull, has_repository};
use crate::runtime::{Credentials, Image};
use crate::shared::Shared;
use crate::{blocking, image_reference, podspec, registry, unpack, volumes};

/// A pull says how far it is after this, and whenever it has taken twice as long: a pod has only so many events.
const PROGRESS_AFTER: std::time::Duration = std::time::Duration::from_secs(5);
/// The data of all of a pod's imagePullSecrets.
const SECRET_BYTES_MAX: usize = 4 << 20;
/// Credentials that are tried for one pull, the most specific first.
const CREDENTIALS_MAX: usize = 32;
/// A pull that has downloaded more than this is cancelled while the node is under disk pressure.
const PRESSURE_DOWNLOAD_BYTES_MAX: u64 = 1 << 30;
const CANCELLED: &str = "the pull was cancelled";

/// The pulls with credentials that are under way. Their images are on the engine a moment before `Pulled` records who
/// may use them.
#[derive(Default)]
pub struct PrivatePulls(Mutex<Vec<Weak<PrivatePull>>>);

struct PrivatePull {
    repository: String,
    /// The images that the engine had before.
    previous_ids: BTreeSet<String>,
}

impl PrivatePulls {
    /// Registers a pull until the result is dropped.
    fn begin(&self, repository: String, previous_ids: BTreeSet<String>) -> Arc<PrivatePull> {
        let pull = Arc::new(PrivatePull { repository, previous_ids });
        let mut all = self.lock();
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&pull));
        pull
    }

    /// Returns whether one of the pulls may just have brought this image.
    fn may_have_brought(&self, image: &Image) -> bool {
        let all = self.lock();
        let mut pulls = all.iter().filter_map(Weak::upgrade);
        pulls.any(|pull| !pull.previous_ids.contains(&image.id) && has_repository(image, &pull.repository))
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Weak<PrivatePull>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// An image that a pod waits for.
struct Need<'a> {
    shared: &'a Arc<Shared>,
    pod: &'a Arc<core::Pod>,
    container: Option<&'a str>,
    image: &'a str,
    tries: u32,
    cancel: &'a CancellationToken,
}

/// Provides the container's own image, then those whose files it mounts. Returns the id of the container's image.
///
/// The container must be created from that id: the pod's right to use the image was checked for it, not for the name.
///
/// # Errors
/// [`ImageState::Failed`], also after `cancel`.
pub async fn ensure(
    shared: &Arc<Shared>,
    pod: &Arc<core::Pod>,
    container: &core::Container,
    tries: u32,
    cancel: &CancellationToken,
) -> Result<String, ImageState> {
    let need = |image| Need { shared, pod, container: Some(&container.name), image, tries, cancel };
    let image = container.image.as_deref().unwrap_or_default();
    let own = need(image).meet(images::policy(container.image_pull_policy.as_deref(), image)).await?;
    let home = volumes::home(&shared.data_dir, pod);
    let mounted = BTreeSet::from_iter(container.volume_mounts.iter().flatten().map(|mount| mount.name.as_str()));
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    for (name, source) in volumes.filter_map(|volume| Some((volume.name.as_str(), volume.image.as_ref()?))) {
        if !mounted.contains(name) || unpack::is_there(&home, name) {
            continue;
        }
        let image = source.reference.as_deref().unwrap_or_default();
        let need = need(image);
        let id = need.meet(images::policy(source.pull_policy.as_deref(), image)).await?;
        if let Err(error) = unpack::volume(shared, pod, name, &id).await {
            let text = format!("Failed to unpack image \"{image}\" for volume \"{name}\": {error}");
            need.event("Warning", "Failed", &text);
            return Err(need.failed("ErrImagePull", &text));
        }
    }
    Ok(own)
}

/// Returns the credentials for `image` in the pod's imagePullSecrets, and the names of the Secrets that do not exist.
fn find_credentials(
    source: &dyn Source,
    pod: &core::Pod,
    image: &str,
) -> (Result<Vec<Credentials>, String>, Vec<String>) {
    let references = pod.spec.iter().flat_map(|spec| spec.image_pull_secrets.iter().flatten());
    let (mut names, mut found, mut missing, mut bytes) = (BTreeSet::new(), Vec::new(), Vec::new(), 0);
    for name in references.map(|reference| &reference.name).filter(|name| !name.is_empty() && names.insert(*name)) {
        let Some(secret) = source.secret(name) else {
            missing.push(name.clone());
            continue;
        };
        bytes += secret.data.iter().flatten().map(|(key, value)| key.len() + value.0.len()).sum::<usize>();
        if bytes > SECRET_BYTES_MAX {
            return (
                Err(format!("imagePullSecrets: their data exceeds the limit of {SECRET_BYTES_MAX} bytes")),
                missing,
            );
        }
        found.push(secret);
    }
    let credentials = registry::credentials(&found, image);
    (credentials.map(|all| all.into_iter().take(CREDENTIALS_MAX).collect()), missing)
}

impl Need<'_> {
    fn event(&self, kind: &str, reason: &str, text: &str) {
        self.shared.recorder.pod(self.pod, self.container, kind, reason, text);
    }

    fn failed(&self, reason: &'static str, message: &str) -> ImageState {
        self.event("Warning", "Failed", &format!("Error: {reason}"));
        let message = truncated(message).to_owned();
        ImageState::Failed { reason, message, at: Timestamp::now(), tries: self.tries + 1 }
    }

    fn inspect_failed(&self, reason: &'static str, message: &str) -> ImageState {
        self.event("Warning", "InspectFailed", message);
        self.failed(reason, message)
    }

    fn present(&self, id: String) -> String {
        let text = "already present on machine and can be accessed by the pod";
        self.event("Normal", "Pulled", &format!("Container image \"{}\" {text}", self.image));
        id
    }

    async fn inspect(&self) -> Result<Option<Image>, ImageState> {
        self.shared.runtime.image(self.image).await.map_err(|error| {
            self.inspect_failed("ImageInspectError", &format!("Failed to inspect image \"{}\": {error}", self.image))
        })
    }

    fn may_use(&self, found: &Image, credentials: &[Credentials]) -> bool {
        // In this order: a pull is recorded before it is unregistered.
        let is_arriving = self.shared.private_pulls.may_have_brought(found);
        let repository = registry::repository(self.image);
        self.shared.saved(|saved| {
            let is_recorded = saved.images.0.contains_key(&found.id);
            (is_recorded || !is_arriving) && saved.images.may_use(found, &repository, credentials)
        })
    }

    /// Returns the id of the image once it is present and the pod may use it.
    async fn meet(&self, policy: Policy) -> Result<String, ImageState> {
        let (shared, image) = (self.shared, self.image);
        if let Err(why) = image_reference::validate(image) {
            let text =
                format!("Failed to apply default image tag {image:?}: couldn't parse image name {image:?}: {why}");
            return Err(self.inspect_failed("InvalidImageName", &text));
        }
        let slot = shared.operations.acquire(podspec::namespace(self.pod)).await;
        if images::embedded(image) {
            let loaded = images::load(shared.runtime.as_ref(), image).await;
            return loaded.map(|id| self.present(id)).map_err(|error| self.failed("ErrImagePull", &error.to_string()));
        }
        if image_reference::is_sandbox(image) {
            return Err(self.failed("ErrImagePull", "the repository of the sandbox image is reserved"));
        }
        let there = self.inspect().await?;
        let (shared_in, pod, name) = (shared.clone(), self.pod.clone(), image.to_owned());
        let found = blocking::call(move || find_credentials(&shared_in.source(podspec::namespace(&pod)), &pod, &name));
        let (credentials, missing) = found.await.unwrap_or_else(|error| (Err(error.to_string()), Vec::new()));
        drop(slot);
        let usable = there.as_ref().filter(|there| self.may_use(there, credentials.as_deref().unwrap_or_default()));
        match (policy, usable) {
            (Policy::Never | Policy::IfNotPresent, Some(there)) => {
                shared.change(|saved, _| saved.images.note_use(&there.id, Timestamp::now().as_second()));
                Ok(self.present(there.id.clone()))
            }
            // The same words for an image that is there for others only: it is nobody's business.
            (Policy::Never, None) => {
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
                    Ok(credentials) => self.pull(there, credentials).await,
                    Err(why) => Err(why),
                };
                let outcome = if pulled.is_ok() { "pulled" } else { "failed" };
                metrics::counter!("hactl_kubelet_image_pulls_total", "outcome" => outcome).increment(1);
                pulled.map_err(|why| {
                    self.event("Warning", "Failed", &format!("Failed to pull image \"{image}\": {why}"));
                    self.failed("ErrImagePull", &why)
                })
            }
        }
    }

    /// Pulls the image, records who may use it, and returns its id.
    async fn pull(&self, before: Option<Image>, credentials: Vec<Credentials>) -> Result<String, String> {
        let (shared, image, repository) = (self.shared, self.image, registry::repository(self.image));
        let asked = Instant::now();
        let slot = self.cancel.run_until_cancelled(shared.pulls.acquire(podspec::namespace(self.pod)));
        let _slot = slot.await.ok_or(CANCELLED)?;
        shared.pull_turns.lock().await.tick().await;
        let began = Instant::now();
        let known = shared.runtime.images().await.map(|all| BTreeSet::from_iter(all.into_iter().map(|one| one.id)));
        // A pull with credentials must not take an image away from those who can use it already.
        let public_id = before.as_ref().filter(|before| self.may_use(before, &[])).map(|before| &before.id);
        let _private = (!credentials.is_empty())
            .then(|| shared.private_pulls.begin(repository.clone(), known.clone().unwrap_or_default()));
        let with = self.pull_with(credentials).await?;
        let now = shared.runtime.image(image).await.map_err(|error| error.to_string())?.ok_or("it is gone again")?;
        let was_there = before.as_ref().is_some_and(|before| before.id == now.id);
        // When that is not known, it is left to its owner.
        let was_known = known.ok().is_none_or(|known| known.contains(&now.id));
        let with = with.as_ref().filter(|_| public_id != Some(&now.id));
        let pull = Pull { id: &now.id, name: image, repository: &repository, with, was_there, was_known };
        shared.change(|saved, _| saved.images.add(&pull, Timestamp::now().as_second()));
        let (took, whole, size) = (began.elapsed().as_millis(), asked.elapsed().as_millis(), now.size);
        let text = format!(
            "Successfully pulled image \"{image}\" in {took}ms ({whole}ms including waiting). Image size: {size} bytes."
        );
        self.event("Normal", "Pulled", &text);
        Ok(now.id)
    }

    /// Tries all credentials that fit, or none where there are none; those that opened the registry.
    async fn pull_with(&self, credentials: Vec<Credentials>) -> Result<Option<Credentials>, String> {
        let mut ways: Vec<Option<Credentials>> = credentials.into_iter().map(Some).collect();
        if ways.is_empty() {
            ways.push(None);
        }
        let mut errors: Vec<String> = Vec::new();
        let (began, mut due) = (Instant::now(), PROGRESS_AFTER);
        let cancel = self.cancel.child_token();
        let mut progress = |done: u64, all: u64| {
            if done > PRESSURE_DOWNLOAD_BYTES_MAX && self.shared.pressures.borrow().contains(&Short::Disk) {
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
        for way in ways {
            match cancel.run_until_cancelled(self.shared.runtime.pull(self.image, way.clone(), &mut progress)).await {
                Some(Ok(())) => return Ok(way),
                Some(Err(error)) => errors.push(error.to_string()),
                None if self.cancel.is_cancelled() => return Err(CANCELLED.to_owned()),
                None => return Err(format!("{CANCELLED}: the node is under disk pressure")),
            }
        }
        errors.dedup();
        Err(if let [one] = errors.as_slice() { one.clone() } else { format!("[{}]", errors.join(", ")) })
    }
}
