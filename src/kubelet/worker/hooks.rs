//! Runs the hooks of a pod's containers beside everything else, and takes in how they ended.

use std::time::Duration;

use super::Worker;
use crate::containment::catch_panic;
use crate::hook::{self, Kind};
use crate::plan::{Hook, Why};
use crate::podspec;
use crate::runtime::{Container, label};

/// A postStart hook has as long as its container.
pub const POST_START_MAX: Duration = Duration::MAX;

/// How a hook ended.
pub struct Ran {
    container: Container,
    kind: Kind,
    result: Result<(), String>,
}

impl Worker {
    pub(super) fn hook(&mut self, container: Option<&Container>, kind: Kind, limit: Duration) {
        let Some(container) = container.cloned() else { return };
        self.note(&container.id, kind, Hook::Running);
        // Only a pod on the host's network may have the node call the node's own address.
        let on_host = self.wanted.borrow().pod.as_deref().is_none_or(podspec::host_network);
        let address = self.record.address.map(|address| address.to_string());
        let address = address.or_else(|| on_host.then(|| self.shared.host_ip())).unwrap_or_default();
        let shared = self.shared.clone();
        self.hooks.spawn(async move {
            let hook = hook::run(shared.runtime.as_ref(), kind, &container, &address, limit);
            let result = catch_panic("lifecycle_hook", &container.id, hook).await.flatten();
            Ran { container, kind, result }
        });
    }

    fn note(&mut self, id: &str, kind: Kind, hook: Hook) {
        match kind {
            Kind::PostStart => {
                self.memory.post_start.insert(id.to_owned(), hook);
            }
            Kind::PreStop => {
                if let Some(ending) = self.memory.endings.get_mut(id) {
                    ending.hook = hook;
                }
            }
        }
    }

    pub(super) fn hooked(&mut self, Ran { container, kind, result }: Ran) {
        let name = container.label(label::CONTAINER);
        // What the hook said may be secret: it stands in the pod's status, and nowhere else.
        let event = |reason: &str, message: &str| {
            if let Some(pod) = &self.wanted.borrow().pod {
                self.shared.recorder.pod(pod, Some(name), "Warning", reason, message);
            }
        };
        match (kind, result) {
            (Kind::PostStart, Err(why)) => {
                event("FailedPostStartHook", "PostStartHook failed");
                self.fail(name, "PostStartHookError", why);
                self.memory.ill.insert(container.id.clone(), Why::PostStart);
            }
            (kind, result) => {
                if result.is_err() {
                    event("FailedPreStopHook", "PreStopHook failed");
                }
                self.note(&container.id, kind, Hook::Ended);
            }
        }
    }
}
