//! Starts and cancels the image pulls of a pod, and remembers which image each container may use.

use jiff::Timestamp;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{Wanted, Worker};
use crate::containment::catch_panic;
use crate::plan::{ImageState, Order};
use crate::{podspec, security};

/// The latest request for a container's image.
pub struct ImageRequest {
    reference: String,
    /// The image that the pod was authorized to use, once that is known.
    pub id: Option<String>,
    /// Cancels the pull when the request is dropped.
    _cancel: DropGuard,
}

pub struct PullResult {
    container: String,
    reference: String,
    id: Result<String, ImageState>,
}

impl Worker {
    pub(super) fn pull(&mut self, wanted: &Wanted, container: &str) {
        let Some(pod) = wanted.pod.clone() else { return };
        let Some(spec) = podspec::find(&pod, container) else { return };
        let reference = spec.image.clone().unwrap_or_default();
        let tries = match self.memory.images.get(container) {
            Some(ImageState::Failed { reason: "InvalidImageName", tries, .. }) => *tries,
            Some(ImageState::Failed { tries, .. }) => {
                let text = format!("Back-off pulling image \"{reference}\"");
                self.shared.recorder.pod(&pod, Some(container), "Normal", "BackOff", &text);
                self.shared.recorder.pod(&pod, Some(container), "Warning", "Failed", "Error: ImagePullBackOff");
                *tries
            }
            _ => 0,
        };
        self.memory.images.insert(container.to_owned(), ImageState::Pulling);
        let cancel = CancellationToken::new();
        let request = ImageRequest { reference: reference.clone(), id: None, _cancel: cancel.clone().drop_guard() };
        self.image_requests.insert(container.to_owned(), request);
        let (shared, results, container) = (self.shared.clone(), self.pulled.0.clone(), container.to_owned());
        tokio::spawn(async move {
            let ensure = crate::pull::ensure(&shared, &pod, &spec, tries, &cancel);
            let id = catch_panic("image_pull", podspec::uid(&pod), ensure).await.unwrap_or_else(|message| {
                shared.recorder.pod(&pod, Some(&container), "Warning", "InternalError", &message);
                Err(ImageState::Failed { reason: "ErrImagePull", message, at: Timestamp::now(), tries: tries + 1 })
            });
            if !cancel.is_cancelled() {
                // If the worker has ended, nobody wants the image.
                let _ = results.send(PullResult { container, reference, id }).await;
            }
        });
    }

    pub(super) fn image(&mut self, PullResult { container, reference, id }: PullResult) {
        let request = self.image_requests.get_mut(&container).filter(|request| request.reference == reference);
        let Some(request) = request else { return };
        let state = id.map(|id| request.id = Some(id)).err().unwrap_or(ImageState::Ready);
        self.memory.images.insert(container, state);
    }

    /// Forgets requests for an image that the container no longer names, and cancels all pulls of a pod that ends.
    pub(super) fn cancel_unneeded_pulls(&mut self, wanted: &Wanted) {
        let Some(pod) = wanted.pod.as_deref() else { return };
        let is_ending = self.memory.finished || wanted.order != Order::Run;
        let ephemeral = podspec::ephemeral(pod).iter().map(|one| (&one.name, &one.image));
        for (name, image) in security::containers(pod).map(|one| (&one.name, &one.image)).chain(ephemeral) {
            let Some(request) = self.image_requests.get(name) else { continue };
            let is_pulling = self.memory.images.get(name) == Some(&ImageState::Pulling);
            if request.reference != image.as_deref().unwrap_or_default() || (is_ending && is_pulling) {
                self.image_requests.remove(name);
                self.memory.images.remove(name);
            }
        }
    }
}
