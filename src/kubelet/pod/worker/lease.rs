//! Registers an at-most-once pod with the guard, and keeps its [`LeaseState`] current.

use k8s_openapi::api::core::v1 as core;

use super::facts::PodFacts;
use super::{PodWorkerContext, mounts};
use crate::fencing::lease::needs_lease;
use crate::plan::LeaseState;
use crate::runtime::{Error, RuntimeContainer, SandboxStartHook};
use crate::spec::podspec;
use crate::store::history;

/// Takes the pod away from the guard after the leader has removed its fencing lease.
pub async fn release_if_unneeded(context: &PodWorkerContext, facts: &mut PodFacts, pod: &core::Pod) {
    if needs_lease(pod) || !context.leases.is_guarded(&facts.uid) {
        return;
    }
    // Only the guard knows of an expiry, and only until the pod is unregistered.
    mounts::latch_staleness(context, facts);
    facts.state.lease = LeaseState::Unguarded;
    if let Err(error) = context.leases.unregister_pod(&facts.uid).await {
        context.recorder.record_pod_event(pod, None, "Warning", "FailedGuard", &error.to_string());
    }
}

/// Keeps an at-most-once pod registered with the guard while any of its containers may run or its NFS writes may be
/// pending, and records whether it holds a lease.
pub async fn sync(context: &PodWorkerContext, facts: &mut PodFacts, pod: &core::Pod, containers: &[RuntimeContainer]) {
    if !needs_lease(pod) {
        return;
    }
    let leases = &context.leases;
    let uid = &facts.uid;
    let may_run = !facts.checkpoint.finished || containers.iter().any(RuntimeContainer::is_running);
    let is_guarded = may_run || leases.has_nfs_mounts(uid);
    let result = if is_guarded {
        let existing = Vec::from_iter(containers.iter().filter(|container| !history::is_record(container)).cloned());
        leases.register_pod(uid, &existing).await
    } else {
        leases.unregister_pod(uid).await
    };
    if let Err(error) = result {
        context.recorder.record_pod_event(pod, None, "Warning", "FailedGuard", &error.to_string());
    }

    let was_held = facts.state.lease == LeaseState::Held;
    facts.state.lease = if !is_guarded {
        LeaseState::Unguarded
    } else if leases.until_termination(uid).is_some() {
        LeaseState::Held
    } else if let Some(left) = leases.until_expiry(uid) {
        LeaseState::Expiring { left }
    } else {
        LeaseState::Missing
    };

    let is_interrupted = leases.take_late_renewal(uid) || facts.state.lease.is_lacking();
    if is_interrupted {
        facts.state.interrupt(containers);
    }
    if was_held && is_interrupted {
        let text =
            "The masters did not renew the fencing lease of this at-most-once pod in time; stopping its containers";
        tracing::warn!(pod = podspec::name(pod), "{text}");
        context.recorder.record_pod_event(pod, None, "Warning", "GrantExpired", text);
    }
}

/// Returns the hook that registers the sandbox of an at-most-once pod with the guard before it starts.
pub fn sandbox_hook(context: &PodWorkerContext, facts: &PodFacts) -> Option<SandboxStartHook<'static>> {
    if !facts.state.lease.is_guarded() {
        return None;
    }
    let leases = context.leases.clone();
    let uid = facts.uid.clone();
    Some(Box::new(move |id| {
        Box::pin(async move {
            leases.register_container(&uid, &id).await.map_err(|error| Error::Rejected(error.to_string()))
        })
    }))
}
