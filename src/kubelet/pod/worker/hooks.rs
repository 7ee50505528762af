//! Runs the lifecycle hooks of a pod's containers in the background and records their results.

use base::task::catch_panic;
use objects::quarantine::Suspect;
use std::time::Duration;

use super::PodWorker;
use crate::plan::{ContainerKillReason, LifecycleHookState};
use crate::pod::hook::{self, LifecycleHookError, LifecycleHookKind};
use crate::runtime::{RuntimeContainer, label};
use crate::spec::podspec;
use crate::util::address::primary_ip;

/// Timeout for a postStart hook, which may run as long as its container.
pub const POST_START_TIMEOUT: Duration = Duration::MAX;

/// The result of running one lifecycle hook of a container.
pub struct LifecycleHookResult {
    container: RuntimeContainer,
    kind: LifecycleHookKind,
    result: Result<(), LifecycleHookError>,
}

impl PodWorker {
    pub(super) fn start_hook(
        &mut self,
        container: Option<&RuntimeContainer>,
        kind: LifecycleHookKind,
        timeout: Duration,
    ) {
        let Some(container) = container.cloned() else { return };
        self.set_hook_state(&container.id, kind, LifecycleHookState::Running);
        // Only a pod on the host's network may have the node call the node's own address.
        let on_host = self.desired.borrow().pod.as_deref().is_none_or(podspec::host_network);
        let address = self.checkpoint.address.map(|address| address.to_string());
        let address = address.or_else(|| on_host.then(|| primary_ip(&self.context.host_ips()))).unwrap_or_default();
        let context = self.context.clone();
        self.hooks.spawn(Suspect::current().attach(async move {
            let hook = hook::run(context.runtime.as_ref(), kind, &container, &address, timeout);
            let result =
                catch_panic("lifecycle_hook", &container.id, hook).await.unwrap_or_else(|panic| Err(panic.into()));
            LifecycleHookResult { container, kind, result }
        }));
    }

    fn set_hook_state(&mut self, id: &str, kind: LifecycleHookKind, hook: LifecycleHookState) {
        match kind {
            LifecycleHookKind::PostStart => {
                self.state.post_start.insert(id.to_owned(), hook);
            }
            LifecycleHookKind::PreStop => {
                if let Some(termination) = self.state.terminations.get_mut(id) {
                    termination.hook = hook;
                }
            }
        }
    }

    pub(super) async fn handle_hook_result(
        &mut self,
        LifecycleHookResult { container, kind, result }: LifecycleHookResult,
    ) {
        let name = container.label(label::CONTAINER);
        // The hook's output may contain secrets, so it appears only in the pod's status and not in Events.
        let event = |reason: &str, message: &str| {
            if let Some(pod) = &self.desired.borrow().pod {
                self.context.recorder.record_pod_event(pod, Some(name), "Warning", reason, message);
            }
        };
        match (kind, result) {
            (LifecycleHookKind::PostStart, Err(reason)) => {
                event("FailedPostStartHook", "PostStartHook failed");
                let message = self.redact(name, &reason.to_string()).await;
                self.record_failure(name, "PostStartHookError", message);
                self.state.unhealthy.insert(container.id.clone(), ContainerKillReason::PostStart);
            }
            (kind, result) => {
                if result.is_err() {
                    event("FailedPreStopHook", "PreStopHook failed");
                }
                self.set_hook_state(&container.id, kind, LifecycleHookState::Ended);
            }
        }
    }
}
