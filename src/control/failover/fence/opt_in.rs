//! Decides which pods run at most once: those with the annotation, and those with a claim whose StorageClass has it.
//!
//! [`apply`] decides for a pod, and `is_requested_by_workload` for its controller. The two must agree.
//!
//! **Invariant:** a pod gets its fencing lease when it is created or bound, and so before its kubelet sees it. The
//! leader could not rely on a later one, because a node that is cut off would not know of it.

use k8s_openapi::api::core::v1::PodTemplateSpec;
use objects::kinds::annotations::{AT_MOST_ONCE, FENCING_LEASE_SECONDS, FENCING_LEASE_SECONDS_RANGE, FENCING_OPT_IN};
use objects::meta;
use objects::typed::{self, items};
use serde::Deserialize;
use serde_json::Value;
use state::{Key, State};

use crate::object::header::{ClaimHeader, VolumeHeader};
use crate::object::json;
use crate::{Settings, storage};

const ANNOTATIONS: &str = "metadata.annotations";

/// Gives a pod that opts in the annotations of a fencing lease. The pod must be in the write that creates or binds it.
pub fn apply(pod: &mut Value, state: &State, settings: &Settings) {
    if json::entry(pod, ANNOTATIONS, AT_MOST_ONCE).is_none() && opts_in_implicitly(state, pod) {
        json::set_entry(pod, ANNOTATIONS, AT_MOST_ONCE, "true".into());
    }
    if meta::annotation(pod, AT_MOST_ONCE) != "true" {
        return;
    }

    if json::entry(pod, ANNOTATIONS, FENCING_LEASE_SECONDS).is_none() {
        let (min, max) = FENCING_LEASE_SECONDS_RANGE.into_inner();
        let seconds = settings.node_monitor_grace_period.as_secs().clamp(min, max);
        json::set_entry(pod, ANNOTATIONS, FENCING_LEASE_SECONDS, seconds.to_string().into());
    }
    json::set_entry(pod, ANNOTATIONS, FENCING_OPT_IN, "true".into());
}

/// Returns whether a pod without the at-most-once annotation runs at most once.
fn opts_in_implicitly(state: &State, pod: &Value) -> bool {
    let is_owned_by = |kind: &str| meta::controller(pod).is_some_and(|owner| owner.kind == kind);
    // For a stateful pod, setting only the lease duration counts as opting in.
    let by_duration = json::entry(pod, ANNOTATIONS, FENCING_LEASE_SECONDS).is_some()
        && (is_owned_by("StatefulSet") || !objects::kinds::pod_references(pod).claims.is_empty());
    // The pod of a DaemonSet never fails over.
    let by_class = is_requested_by_volumes(state, meta::namespace(pod), pod) && !is_owned_by("DaemonSet");
    by_duration || by_class
}

/// Returns whether the pods of a workload run at most once. Such a workload never exceeds its replica count, even
/// during a rollout: each new pod waits until an old one has stopped.
pub(crate) fn is_requested_by_workload(state: &State, workload: &Key, template: &PodTemplateSpec) -> bool {
    if let Some(value) = template.metadata.as_ref().and_then(|metadata| typed::annotation(metadata, AT_MOST_ONCE)) {
        return value == "true";
    }
    let volumes = template.spec.iter().flat_map(|spec| items(&spec.volumes));
    let mut claims = volumes.filter_map(|volume| volume.persistent_volume_claim.as_ref());
    workload.resource != "daemonsets"
        && claims.any(|claim| is_requested_by_claim(state, &workload.namespace, &claim.claim_name))
}

/// Returns whether a pod or pod template uses a claim whose class opts in. It runs for every new and every bound pod,
/// so it decodes only the names of the claims.
pub(crate) fn is_requested_by_volumes(state: &State, namespace: &str, pod: &Value) -> bool {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Volume<'a> {
        #[serde(borrow)]
        persistent_volume_claim: Option<ClaimSource<'a>>,
    }

    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct ClaimSource<'a> {
        claim_name: &'a str,
    }

    let volumes = json::items(pod, "spec.volumes").iter().filter_map(|volume| Volume::deserialize(volume).ok());
    let mut claims = volumes.filter_map(|volume| volume.persistent_volume_claim);
    claims.any(|claim| is_requested_by_claim(state, namespace, claim.claim_name))
}

fn is_requested_by_claim(state: &State, namespace: &str, name: &str) -> bool {
    let Some(claim) = state.get(&storage::claim_key(namespace, name)) else { return false };
    // A volume that was reserved for its claim may have another class.
    let class = match storage::volume_of(claim).and_then(|volume| state.get(&volume)) {
        Some(volume) => VolumeHeader::new(volume).storage_class(),
        None => ClaimHeader::new(claim).storage_class(),
    };
    is_requested_by_class(state, class)
}

/// Returns whether the named StorageClass opts in. One that is missing or damaged does not.
pub(crate) fn is_requested_by_class(state: &State, name: &str) -> bool {
    storage::class_of(state, name).is_ok_and(|class| typed::annotation(&class.metadata, AT_MOST_ONCE) == Some("true"))
}
