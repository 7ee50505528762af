//! Starts and cancels the image pulls of a pod, and remembers which image each container may use.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::task::catch_panic;
use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use objects::quarantine::Suspect;
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::PodWorkerContext;
use crate::plan::{self, ImagePullState};
use crate::runtime::RuntimeContainer;
use crate::spec::{podspec, roles, security};

/// What the plan and the status know about the pulls, by container name.
type PullStates = BTreeMap<String, ImagePullState>;

/// The latest request for a container's image.
struct ImagePullRequest {
    reference: String,
    /// ID of the image that the pod was authorized to use, once the pull has succeeded.
    id: Option<String>,
    /// Cancels the pull when the request is dropped.
    _cancel: DropGuard,
}

/// The outcome of a background image pull for one container: the image ID or the failure.
pub struct ImagePullResult {
    container: String,
    reference: String,
    id: Result<String, ImagePullState>,
}

/// The image pulls of one pod. Dropping it cancels them.
pub struct ImagePulls {
    /// The results are boxed, because a channel allocates room for 32 messages at once.
    sender: mpsc::Sender<Box<ImagePullResult>>,
    results: mpsc::Receiver<Box<ImagePullResult>>,
    /// The latest request of each container, by container name.
    requests: BTreeMap<String, ImagePullRequest>,
}

impl ImagePulls {
    /// Creates the state of a pod that has requested no image.
    pub fn new() -> ImagePulls {
        let (sender, results) = mpsc::channel(16);
        ImagePulls { sender, results, requests: BTreeMap::new() }
    }

    /// Returns the ID of the image that the named container may use, once its pull has succeeded.
    pub fn pulled_id(&self, container: &str) -> Option<&str> {
        self.requests.get(container)?.id.as_deref()
    }

    /// Requests the images that a pod without any containers needs as soon as its sandbox runs.
    pub fn start_first(&mut self, context: &Arc<PodWorkerContext>, states: &mut PullStates, pod: &Arc<core::Pod>) {
        if let Some(init) = roles::init_containers(pod).first() {
            self.start(context, states, pod, &[], &init.name);
            return;
        }
        for container in roles::main_containers(pod) {
            self.start(context, states, pod, &[], &container.name);
        }
    }

    /// Requests the image of the named container in the background.
    pub fn start(
        &mut self,
        context: &Arc<PodWorkerContext>,
        states: &mut PullStates,
        pod: &Arc<core::Pod>,
        containers: &[RuntimeContainer],
        container: &str,
    ) {
        let Some(spec) = podspec::find_container(pod, container) else { return };
        let reference = spec.image.clone().unwrap_or_default();
        let tries = match states.get(container) {
            Some(ImagePullState::Failed { tries, .. }) => *tries,
            Some(ImagePullState::Pulling | ImagePullState::Ready) | None => 0,
        };

        states.insert(container.to_owned(), ImagePullState::Pulling);
        let cancel = CancellationToken::new();
        let request = ImagePullRequest { reference: reference.clone(), id: None, _cancel: cancel.clone().drop_guard() };
        self.requests.insert(container.to_owned(), request);

        let previous = plan::latest(containers).remove(container).cloned();
        let context = context.clone();
        let pod = pod.clone();
        let results = self.sender.clone();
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
                if cancel.is_cancelled() {
                    return;
                }

                if matches!(id, Err(ImagePullState::Failed { reason: "ErrImagePull", .. })) {
                    let recorder = &context.recorder;
                    let text = format!("Back-off pulling image \"{reference}\"");
                    recorder.record_pod_event(&pod, Some(&container), "Normal", "BackOff", &text);
                    recorder.record_pod_event(&pod, Some(&container), "Warning", "Failed", "Error: ImagePullBackOff");
                }
                // If the worker has ended, the result is no longer needed.
                let _ = results.send(Box::new(ImagePullResult { container, reference, id })).await;
            }),
        );
    }

    /// Waits for a pull to end.
    pub async fn next_result(&mut self) -> Option<Box<ImagePullResult>> {
        self.results.recv().await
    }

    /// Records the results of all pulls that have ended.
    pub fn record_queued(&mut self, states: &mut PullStates) {
        while let Ok(result) = self.results.try_recv() {
            self.record(*result, states);
        }
    }

    /// Records the result of a pull, unless the container no longer requests that image.
    pub fn record(&mut self, result: ImagePullResult, states: &mut PullStates) {
        let Some(request) = self.requests.get_mut(&result.container) else { return };
        if request.reference != result.reference {
            return;
        }

        let mut state = match result.id {
            Ok(id) => {
                request.id = Some(id);
                ImagePullState::Ready
            }
            Err(state) => state,
        };
        if let ImagePullState::Failed { at, .. } = &mut state {
            // The result may have waited for a sandbox, and the status shows the error only briefly from this time.
            *at = Timestamp::now();
        }
        states.insert(result.container, state);
    }

    /// Cancels all pulls and forgets their results.
    pub fn cancel_all(&mut self, states: &mut PullStates) {
        self.requests.clear();
        states.clear();
    }

    /// Forgets requests for an image that the container no longer names, and cancels all pulls of a pod that ends.
    pub fn cancel_unneeded(&mut self, states: &mut PullStates, pod: &core::Pod, is_ending: bool) {
        let ephemeral = podspec::ephemeral(pod).iter().map(|one| (&one.name, &one.image));
        for (name, image) in security::containers(pod).map(|one| (&one.name, &one.image)).chain(ephemeral) {
            let Some(request) = self.requests.get(name) else { continue };
            let is_pulling = states.get(name) == Some(&ImagePullState::Pulling);
            if request.reference != image.as_deref().unwrap_or_default() || (is_ending && is_pulling) {
                self.requests.remove(name);
                states.remove(name);
            }
        }
    }
}
