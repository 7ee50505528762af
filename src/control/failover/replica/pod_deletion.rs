//! Deletes pods whose kubelet cannot confirm that they have stopped. Counterpart of `pkg/controller/podgc`.
//!
//! An unreadable pod with finalizers is left alone, because its body cannot be changed. A client can delete it.

use objects::kinds::builtin;
use state::{Key, Record};

use crate::object::header::PodHeader;
use crate::object::{conditions, pod_edit, record, write};
use crate::{ReconcileContext, WriteBatch, eviction};

/// Completes the deletion of a terminating pod without its kubelet. A pod with finalizers fails and waits for those
/// alone.
pub(crate) fn force_delete(key: &Key, pod: &Record, cx: &ReconcileContext) -> Option<WriteBatch> {
    if pod.header.finalizers.is_empty() {
        return Some(write::remove(key, pod));
    }
    let mut object = record::parse_or_skip(pod)?;
    if !PodHeader::new(pod).is_finished() {
        pod_edit::set_failed(&mut object);
    }
    pod_edit::end_grace_period(&mut object);
    write::update_status(key, pod, &object, cx)
}

/// Returns the intent that removes a pod whose Node was deleted. A pod with finalizers fails and waits for those alone,
/// and is not deleted before its Job has counted it.
pub fn delete_orphaned_pod(key: &Key, pod: &Record, cx: &ReconcileContext) -> Option<WriteBatch> {
    if pod.header.finalizers.is_empty() {
        return Some(write::remove(key, pod));
    }
    let mut object = record::parse_or_skip(pod)?;
    if !PodHeader::new(pod).is_finished() {
        let condition = eviction::disruption_target("DeletionByPodGC", "PodGC: node no longer exists");
        conditions::set_observed_on_pod(&mut object, &condition, pod.header.generation, cx.now);
        objects::meta::set(&mut object, &["status", "observedGeneration"], pod.header.generation.into());
        pod_edit::set_failed(&mut object);
    }
    if pod.header.deletion_ms != 0 {
        pod_edit::end_grace_period(&mut object);
    } else if !PodHeader::new(pod).is_tracked_by_job() {
        builtin::POD.mark_deleted(&mut object, cx.now, None);
    }
    write::update_status(key, pod, &object, cx)
}

/// Returns whether a graceful node shutdown has ended or rejected a finished pod. An unreadable one gives no reason.
pub(crate) fn was_shut_down(pod: &Record) -> bool {
    let Some(pod) = record::decode_or_skip::<k8s_openapi::api::core::v1::Pod>(pod) else { return false };
    matches!(pod.status.and_then(|status| status.reason).as_deref(), Some("Terminated" | "NodeShutdown"))
}
