//! Keeps the aliases of the pod's volumes in step with its sandbox.
//!
//! **Invariant:** the pod does not need its aliases, so a failure is only logged, and retried at the next sync.

use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;

use super::PodWorkerContext;
use crate::plan::AliasGoal;

/// The result of the last update of the aliases.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    /// No update has succeeded, or a mount has failed since.
    #[default]
    Unknown,
    Mounted,
    Removed,
}

/// The aliases of one pod's volumes.
#[derive(Default)]
pub struct Aliases {
    state: State,
}

impl Aliases {
    /// Mounts or removes the aliases, unless that has been done.
    pub async fn sync(&mut self, context: &PodWorkerContext, uid: &str, pod: Option<&Arc<core::Pod>>, goal: AliasGoal) {
        match goal {
            AliasGoal::Unchanged => {}
            AliasGoal::Mounted => {
                if self.state != State::Mounted
                    && let Some(pod) = pod
                {
                    self.mount(context, uid, pod).await;
                }
            }
            AliasGoal::Removed => {
                if self.state != State::Removed {
                    self.remove(context, uid).await;
                }
            }
        }
    }

    /// Mounts the missing aliases. The pod's sandbox must be running.
    pub async fn mount(&mut self, context: &PodWorkerContext, uid: &str, pod: &Arc<core::Pod>) {
        self.state = State::Unknown;
        match context.volumes.mount_aliases(pod).await {
            Ok(()) => self.state = State::Mounted,
            Err(error) => tracing::warn!(pod = %uid, %error, "failed to mount the pod's volumes in root-dir"),
        }
    }

    async fn remove(&mut self, context: &PodWorkerContext, uid: &str) {
        match context.volumes.remove_runtime_aliases(uid).await {
            Ok(()) => self.state = State::Removed,
            Err(error) => tracing::warn!(pod = %uid, %error, "failed to unmount the pod's volumes in root-dir"),
        }
    }
}
