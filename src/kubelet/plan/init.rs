//! Plans a pod's init containers, which run one after the other, and its sidecars, each of which starts before the next
//! container.
//!
//! **Invariant:** the progress is derived from the containers alone. The last one created for the current sandbox
//! determines it, so earlier ones may be removed. A new sandbox starts from the first init container again.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1 as core;

use super::{PlanInputs, PodSyncAction, PodSyncPlan, reconcile_container};
use crate::runtime::{RuntimeContainer, RuntimeContainerState, label};
use crate::spec::roles;

/// Advances the init containers and keeps the sidecars running. Returns whether the main containers may start.
pub(super) fn reconcile_init_containers(
    inputs: &PlanInputs<'_>,
    pod: &core::Pod,
    sandbox: &RuntimeContainer,
    newest: &BTreeMap<&str, &RuntimeContainer>,
    plan: &mut PodSyncPlan,
) -> bool {
    let inits = roles::init_containers(pod);
    let current = |desired: &core::Container| newest.get(desired.name.as_str()).copied();
    let older = inits.iter().filter_map(current).filter(|init| !belongs_to_sandbox(init, sandbox));
    let older: Vec<&RuntimeContainer> = older.collect();
    if !older.is_empty() {
        older.iter().for_each(|init| plan.push(PodSyncAction::Remove { id: init.id.clone() }));
        return false;
    }
    let reached = next_init_index(inputs, pod, sandbox, newest);
    for (index, desired) in inits.iter().enumerate().take(reached + 1) {
        if index == reached || roles::is_sidecar(desired) {
            reconcile_container(inputs, pod, desired, current(desired), false, plan);
        }
    }
    reached == inits.len()
}

fn belongs_to_sandbox(container: &RuntimeContainer, sandbox: &RuntimeContainer) -> bool {
    container.label(label::SANDBOX_ID) == sandbox.id
}

/// Returns whether a main container has started in this sandbox. The pod is then initialized, even if its init
/// containers were removed.
pub fn has_initialized(
    pod: &core::Pod,
    sandbox: &RuntimeContainer,
    newest: &BTreeMap<&str, &RuntimeContainer>,
) -> bool {
    let begun = |main: &core::Container| {
        newest
            .get(main.name.as_str())
            .is_some_and(|c| c.state != RuntimeContainerState::Created && belongs_to_sandbox(c, sandbox))
    };
    roles::main_containers(pod).iter().any(begun)
}

/// Returns the index of the init container that must run next, or the number of init containers if all are done.
fn next_init_index(
    inputs: &PlanInputs<'_>,
    pod: &core::Pod,
    sandbox: &RuntimeContainer,
    newest: &BTreeMap<&str, &RuntimeContainer>,
) -> usize {
    let inits = roles::init_containers(pod);
    if has_initialized(pod, sandbox, newest) {
        return inits.len();
    }
    let begun = |(index, desired)| {
        let desired: &core::Container = desired;
        let init = newest.get(desired.name.as_str()).filter(|init| init.state != RuntimeContainerState::Created)?;
        let is_done = if roles::is_sidecar(desired) {
            init.state == RuntimeContainerState::Running && inputs.worker_state.started.contains(&init.id)
        } else {
            init.state == RuntimeContainerState::Exited && init.effective_exit_code() == 0
        };
        Some(index + usize::from(is_done))
    };
    inits.iter().enumerate().rev().find_map(begun).unwrap_or(0)
}
