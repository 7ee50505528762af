//! Runs the lifecycle hooks of a pod's containers in the background and records their progress.

use std::sync::Arc;
use std::time::Duration;

use base::task::catch_panic;
use k8s_openapi::api::core::v1 as core;
use objects::quarantine::Suspect;
use tokio::task::JoinSet;

use super::PodWorkerContext;
use super::facts::PodFacts;
use crate::plan::LifecycleHookState;
use crate::pod::hook::{self, LifecycleHookError, LifecycleHookKind};
use crate::runtime::RuntimeContainer;
use crate::spec::podspec;
use crate::util::address::primary_ip;

/// Timeout for a postStart hook, which may run as long as its container.
pub const POST_START_TIMEOUT: Duration = Duration::MAX;

/// The result of running one lifecycle hook of a container.
pub struct LifecycleHookResult {
    /// The container whose hook has run.
    pub container: RuntimeContainer,
    /// Which of its hooks has run.
    pub kind: LifecycleHookKind,
    /// The error may contain secrets.
    pub result: Result<(), LifecycleHookError>,
}

/// The running hooks of one pod. Dropping it cancels them.
#[derive(Default)]
pub struct Hooks {
    running: JoinSet<LifecycleHookResult>,
}

impl Hooks {
    /// Starts a hook of a container. `pod` is `None` for an orphan.
    pub fn start(
        &mut self,
        context: &Arc<PodWorkerContext>,
        facts: &mut PodFacts,
        pod: Option<&core::Pod>,
        container: &RuntimeContainer,
        kind: LifecycleHookKind,
        timeout: Duration,
    ) {
        record_start(facts, &container.id, kind);
        let address = match facts.checkpoint.address {
            Some(address) => address.to_string(),
            // Only a pod on the host's network may have the node call the node's own address.
            None if pod.is_none_or(podspec::host_network) => primary_ip(&context.host_ips()),
            None => String::new(),
        };

        let context = context.clone();
        let container = container.clone();
        self.running.spawn(Suspect::current().attach(async move {
            let hook = hook::run(context.runtime.as_ref(), kind, &container, &address, timeout);
            let result =
                catch_panic("lifecycle_hook", &container.id, hook).await.unwrap_or_else(|panic| Err(panic.into()));
            LifecycleHookResult { container, kind, result }
        }));
    }

    /// Waits for a hook to end. Returns `None` at once if none is running.
    pub async fn next_result(&mut self) -> Option<LifecycleHookResult> {
        // A task fails only if it is cancelled, because it catches its panics.
        self.running.join_next().await?.ok()
    }
}

fn record_start(facts: &mut PodFacts, id: &str, kind: LifecycleHookKind) {
    match kind {
        LifecycleHookKind::PostStart => {
            facts.state.post_starting.insert(id.to_owned());
        }
        LifecycleHookKind::PreStop => set_pre_stop(facts, id, LifecycleHookState::Running),
    }
}

/// Records that the container with this ID no longer waits for a hook.
pub fn record_end(facts: &mut PodFacts, id: &str, kind: LifecycleHookKind) {
    match kind {
        LifecycleHookKind::PostStart => {
            facts.state.post_starting.remove(id);
            facts.checkpoint.post_started.insert(id.to_owned());
        }
        LifecycleHookKind::PreStop => set_pre_stop(facts, id, LifecycleHookState::Ended),
    }
}

fn set_pre_stop(facts: &mut PodFacts, id: &str, hook: LifecycleHookState) {
    if let Some(termination) = facts.checkpoint.terminations.get_mut(id) {
        termination.hook = hook;
    }
}
