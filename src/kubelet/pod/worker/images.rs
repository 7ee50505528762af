//! Starts and cancels the image pulls of a pod, and remembers which image each container may use.

use std::sync::Arc;

use base::task::catch_panic;
use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use objects::quarantine::Suspect;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{DesiredState, PodWorker};
use crate::plan::{self, ImagePullState, PodGoal};
use crate::runtime::RuntimeContainer;
use crate::spec::{podspec, roles, security};

/// The latest request for a container's image.
pub struct ImagePullRequest {
    reference: String,
    /// ID of the image that the pod was authorized to use, once the pull has succeeded.
    pub id: Option<String>,
    /// Cancels the pull when the request is dropped.
    _cancel: DropGuard,
}

/// The outcome of a background image pull for one container: the image ID or the failure.
pub struct ImagePullResult {
    container: String,
    reference: String,
    id: Result<String, ImagePullState>,
}

impl PodWorker {
    /// Requests the images that a pod without any containers needs as soon as its sandbox runs.
    pub(super) fn start_first_pulls(&mut self, pod: &Arc<core::Pod>) {
        if let Some(init) = roles::init_containers(pod).first() {
            self.start_pull(pod.clone(), &[], &init.name);
            return;
        }
        for container in roles::main_containers(pod) {
            self.start_pull(pod.clone(), &[], &container.name);
        }
    }

    pub(super) fn start_pull(&mut self, pod: Arc<core::Pod>, containers: &[RuntimeContainer], container: &str) {
        let Some(spec) = podspec::find_container(&pod, container) else { return };
        let reference = spec.image.clone().unwrap_or_default();
        let tries = match self.state.images.get(container) {
            Some(ImagePullState::Failed { reason: "InvalidImageName", tries, .. }) => *tries,
            Some(ImagePullState::Failed { tries, .. }) => {
                let text = format!("Back-off pulling image \"{reference}\"");
                self.context.recorder.record_pod_event(&pod, Some(container), "Normal", "BackOff", &text);
                self.context.recorder.record_pod_event(
                    &pod,
                    Some(container),
                    "Warning",
                    "Failed",
                    "Error: ImagePullBackOff",
                );
                *tries
            }
            _ => 0,
        };
        self.state.images.insert(container.to_owned(), ImagePullState::Pulling);
        let cancel = CancellationToken::new();
        let request = ImagePullRequest { reference: reference.clone(), id: None, _cancel: cancel.clone().drop_guard() };
        self.image_requests.insert(container.to_owned(), request);
        let previous = plan::latest(containers).remove(container).cloned();
        let context = self.context.clone();
        let results = self.pull_results.0.clone();
        let container = container.to_owned();
        base::task::spawn(
            "image-pull",
            Suspect::current().attach(async move {
                let ensure = context.image_manager.ensure(&pod, &spec, previous.as_ref(), tries, &cancel);
                let id = catch_panic("image_pull", podspec::uid(&pod), ensure).await.unwrap_or_else(|panic| {
                    let message = panic.to_string();
                    context.recorder.record_pod_event(&pod, Some(&container), "Warning", "InternalError", &message);
                    Err(ImagePullState::Failed {
                        reason: "ErrImagePull",
                        message,
                        at: Timestamp::now(),
                        tries: tries + 1,
                    })
                });
                if !cancel.is_cancelled() {
                    // If the worker has ended, the result is no longer needed.
                    let _ = results.send(Box::new(ImagePullResult { container, reference, id })).await;
                }
            }),
        );
    }

    pub(super) fn handle_pull_result(&mut self, ImagePullResult { container, reference, id }: ImagePullResult) {
        let request = self.image_requests.get_mut(&container).filter(|request| request.reference == reference);
        let Some(request) = request else { return };
        let mut state = id.map(|id| request.id = Some(id)).err().unwrap_or(ImagePullState::Ready);
        if let ImagePullState::Failed { at, .. } = &mut state {
            // The result may have waited for a sandbox, and the status shows the error only briefly from this time.
            *at = Timestamp::now();
        }
        self.state.images.insert(container, state);
    }

    /// Forgets requests for an image that the container no longer names, and cancels all pulls of a pod that ends.
    pub(super) fn cancel_unneeded_pulls(&mut self, desired: &DesiredState) {
        let Some(pod) = desired.pod.as_deref() else { return };
        let is_ending = self.state.finished || desired.desired_state != PodGoal::Run;
        let ephemeral = podspec::ephemeral(pod).iter().map(|one| (&one.name, &one.image));
        for (name, image) in security::containers(pod).map(|one| (&one.name, &one.image)).chain(ephemeral) {
            let Some(request) = self.image_requests.get(name) else { continue };
            let is_pulling = self.state.images.get(name) == Some(&ImagePullState::Pulling);
            if request.reference != image.as_deref().unwrap_or_default() || (is_ending && is_pulling) {
                self.image_requests.remove(name);
                self.state.images.remove(name);
            }
        }
    }
}
