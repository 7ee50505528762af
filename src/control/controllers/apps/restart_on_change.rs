//! Implements `hactl.io/restart-on-change`: rolls out a workload again when the data of a ConfigMap or Secret that its
//! template references changes (Kubernetes issue 22368).
//!
//! **Invariant:** enabling the annotation, referencing another source, or a missing source never causes a restart.

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use objects::kinds::apps::workload::{OBSERVED_DIGESTS, RESTARTED_FOR};
use objects::meta;
use objects::typed::{self, DecodeError, PartialObjectMetadata, TypedJson};
use serde_json::json;
use siphasher::sip::SipHasher;
use state::resource::{CONFIG_MAPS, DAEMON_SETS, DEPLOYMENTS, SECRETS, STATEFUL_SETS};
use state::{Key, Record, Resource, State};

use super::kinds::PodTemplateWorkload;
use super::workload::WorkloadReconciler;
use crate::object::header::WorkloadHeader;
use crate::object::{encryption, record, write};
use crate::{Controller, ReconcileContext, ReconcilePlan};

const WATCHED: [Resource<'static>; 5] = [DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS, CONFIG_MAPS, SECRETS];

/// The controller that restarts workloads when their ConfigMaps or Secrets change.
pub const CONTROLLER: Controller = Controller {
    name: "restart",
    watches: &WATCHED,
    keys: |state, event| match event.key.group.as_str() {
        "" => opted_in_workloads(state, Some(&event.key.namespace)),
        _ => Vec::from_iter(event.new.iter().filter(|workload| has_opted_in(workload)).map(|_| event.key.clone())),
    },
    reconcile,
    resync: |state| opted_in_workloads(state, None),
};

fn has_opted_in(workload: &Record) -> bool {
    WorkloadHeader::new(workload).restarts_on_change()
}

fn opted_in_workloads(state: &State, namespace: Option<&str>) -> Vec<Key> {
    let all = WATCHED[..3].iter().flat_map(|&resource| state.list(resource, namespace));
    all.filter(|(_, workload)| has_opted_in(workload)).map(|(key, _)| key.clone()).collect()
}

/// Hashes the stored data of a ConfigMap or Secret. A Secret's hash is keyed with its UID, which only readers of the
/// Secret know, so nobody else can test passwords against the hash.
///
/// Returns `None` if the source is missing or cannot be decrypted, neither of which may restart anything.
fn digest(state: &State, key: &Key, cx: &ReconcileContext) -> Result<Option<String>, DecodeError> {
    let decrypted = state.get(key).map(|current| encryption::decrypt_record(current, cx.encryptor.as_deref()));
    let Some(Ok(current)) = decrypted else { return Ok(None) };
    let object = record::read::<PartialObjectMetadata>(&current)?;
    let data = meta::canonical(json!([object.raw()["data"], object.raw()["binaryData"]]));
    let salt = if key.resource == "secrets" { current.header.uid.as_str() } else { "" };
    let [low, high] = [0, 1].map(|half| SipHasher::new_with_keys(half, 0).hash(salt.as_bytes()));
    Ok(Some(format!("{:016x}", SipHasher::new_with_keys(low, high).hash(data.as_bytes()))))
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    match key.resource.as_str() {
        "daemonsets" => restart::<DaemonSet>(
            state,
            key,
            cx,
            |status| Some(status.number_ready),
            |set| Some(&mut set.spec.as_mut()?.template),
        ),
        "statefulsets" => restart::<StatefulSet>(
            state,
            key,
            cx,
            |status| status.ready_replicas,
            |set| Some(&mut set.spec.as_mut()?.template),
        ),
        _ => restart::<Deployment>(
            state,
            key,
            cx,
            |status| status.ready_replicas,
            |deployment| Some(&mut deployment.spec.as_mut()?.template),
        ),
    }
}

/// Records the digests of a workload's sources, and annotates its template if one of them has changed.
fn restart<T: PodTemplateWorkload>(
    state: &State,
    key: &Key,
    cx: &mut ReconcileContext,
    ready_pods: fn(&T::Status) -> Option<i32>,
    template_mut: fn(&mut T) -> Option<&mut PodTemplateSpec>,
) -> Result<ReconcilePlan, DecodeError> {
    let workload = WorkloadReconciler::<T>::read(state, key, "restart-controller", cx)?;
    let Some(mut workload) = workload.filter(|workload| workload.is_alive() && has_opted_in(workload.current)) else {
        return Ok(ReconcilePlan::default());
    };
    let mut template = T::template(workload.spec()).cloned().unwrap_or_default();
    if let Some(spec) = &mut template.spec {
        spec.image_pull_secrets = None;
    }
    let named = objects::kinds::pod_references(&template.to_json());
    // A new workload may have been created with the annotation. A malformed one counts as absent and is written again.
    let observed = typed::annotation(workload.object.metadata(), OBSERVED_DIGESTS).unwrap_or_default();
    let before: BTreeMap<String, String> = serde_json::from_str(observed).unwrap_or_default();
    let mut now = BTreeMap::new();
    for (resource, names) in [(CONFIG_MAPS, &named.config_maps), (SECRETS, &named.secrets)] {
        for name in names {
            let source = format!("{}/{name}", resource.name);
            let digest = digest(state, &resource.key(&key.namespace, name), workload.cx)?;
            let digest = digest.or_else(|| before.get(&source).cloned()).unwrap_or_default();
            now.insert(source, digest);
        }
    }
    // A source that appears later matters only to pods that started without it.
    let has_ready_pods = ready_pods(&workload.status) > Some(0);
    let changed = now.iter().filter(|(source, now)| {
        before.get(*source).is_some_and(|before| before != *now && (has_ready_pods || !before.is_empty()))
    });
    let changed = Vec::from_iter(changed.map(|(source, _)| source.as_str()));
    typed::set_annotation(workload.object.edit().metadata_mut(), OBSERVED_DIGESTS, json!(now).to_string());
    if changed.is_empty() {
        workload.plan.update(key, workload.current, &workload.object.as_json(), workload.cx);
        return Ok(workload.plan);
    }
    let message = format!("{} changed by revision {}", changed.join(", "), state.revision());
    let template = template_mut(workload.object.edit()).ok_or_else(|| DecodeError::missing::<T>("spec.template"))?;
    typed::set_annotation(template.metadata.get_or_insert_default(), RESTARTED_FOR, &message);
    if let Some(update) = write::update_spec(key, workload.current, &mut workload.object.to_json(), workload.cx) {
        workload.push(update, "RestartedOnChange", &message);
    }
    Ok(workload.plan)
}
