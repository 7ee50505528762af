//! Plans resource changes of running containers: in place, or by a restart if their `resizePolicy` requires one.

use k8s_openapi::api::core::v1 as core;

use super::{PlanInputs, PodProgress, PodSyncAction, PodSyncPlan, retry_at};
use crate::runtime::{RuntimeContainer, label};

impl PodProgress<'_> {
    /// Returns the resources that the container was created with or last resized to, or `None` if its label is
    /// unreadable.
    pub fn resources(&self, container: &RuntimeContainer) -> Option<core::ResourceRequirements> {
        self.resized
            .get(&container.id)
            .cloned()
            .or_else(|| serde_json::from_str(container.label(label::RESOURCES)).ok())
    }

    /// Returns whether the container's current resources differ from those in its spec.
    pub fn needs_resize(&self, desired: &core::Container, container: &RuntimeContainer) -> bool {
        self.resources(container).unwrap_or_default() != desired.resources.clone().unwrap_or_default()
    }
}

pub(super) fn needs_restart(progress: PodProgress<'_>, desired: &core::Container, current: &RuntimeContainer) -> bool {
    let mut policies =
        desired.resize_policy.iter().flatten().filter(|policy| policy.restart_policy == "RestartContainer");
    policies.any(|policy| {
        let of = |all: core::ResourceRequirements| {
            [all.requests, all.limits].map(|list| list?.remove(&policy.resource_name))
        };
        progress.resources(current).is_some_and(|has| of(has) != of(desired.resources.clone().unwrap_or_default()))
    })
}

pub(super) fn in_place(
    inputs: &PlanInputs<'_>,
    desired: &core::Container,
    current: &RuntimeContainer,
    plan: &mut PodSyncPlan,
) {
    if !inputs.progress.needs_resize(desired, current) {
        return;
    }
    match inputs.worker_state.failures.get(&current.id).map(retry_at).filter(|at| *at > inputs.now) {
        Some(at) => plan.requeue_by(at),
        None => plan.push(PodSyncAction::Resize { id: current.id.clone() }),
    }
}
