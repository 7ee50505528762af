//! Creates the PersistentVolumeClaims of a pod's generic ephemeral volumes. The pod owns them, so the garbage collector
//! deletes them with it. Counterpart of `pkg/controller/volume/ephemeral`.

use std::time::Duration;

use objects::typed::DecodeError;
use serde_json::{Value, json};
use state::resource::{CLAIMS, PODS};
use state::{ChangeEvent, Key, Record, Resource, State};

use crate::object::{event, json, record};
use crate::storage::{self, may_have_ephemeral_volumes};
use crate::{Controller, ReconcileContext, ReconcilePlan};

/// Delay before a claim that was rejected, for example by a quota, is created again.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The controller that creates the claims of generic ephemeral volumes.
pub const CONTROLLER: Controller = Controller {
    name: "ephemeral-volume",
    watches: &[PODS, CLAIMS],
    keys,
    reconcile,
    resync: |state| {
        let pods = state.list(PODS, None).filter(|(_, pod)| may_have_ephemeral_volumes(pod));
        pods.map(|(key, _)| key.clone()).collect()
    },
};

/// Returns the pods to reconcile: a new pod, or those that may own a deleted claim.
fn keys(state: &State, ChangeEvent { key, old, new, .. }: &ChangeEvent) -> Vec<Key> {
    let pods = match (Resource::of(key), old, new) {
        (PODS, None, Some(_)) => vec![key.clone()],
        (CLAIMS, _, None) => {
            // The claim is named `<pod>-<volume>`, and both parts may contain hyphens.
            let names = key.name.match_indices('-').filter_map(|(end, _)| key.name.get(..end));
            names.map(|name| PODS.key(&key.namespace, name)).collect()
        }
        _ => Vec::new(),
    };
    pods.into_iter().filter(|key| state.get(key).is_some_and(|pod| may_have_ephemeral_volumes(pod))).collect()
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let Some(current) = state.get(key).filter(|pod| pod.header.deletion_ms == 0) else { return Ok(plan) };
    let pod = record::parse(current)?;

    for volume in storage::ephemeral_volumes(current)? {
        let problem = match (state.get(&volume.claim), cx.rejected_create(CLAIMS)) {
            (Some(claim), _) => match storage::check_ephemeral_owner(current, &volume.claim, claim) {
                Ok(()) => continue,
                Err(foreign) => foreign.to_string(),
            },
            (None, Some(rejected)) => {
                plan.requeue_after(RETRY_DELAY);
                format!("create PVC {}: {rejected}", volume.claim.name)
            }
            (None, None) => {
                let raw_volume = &json::items(&pod, "spec.volumes")[volume.index];
                let claim = new_claim(key, current, &volume.claim, raw_volume);
                plan.create(CLAIMS, claim, cx);
                continue;
            }
        };

        let message = format!("ephemeral volume {}: {problem}", volume.name);
        plan.writes.extend(event::warn_once(state, &pod, ("ephemeral_volume", "FailedBinding"), &message, cx));
        break;
    }
    Ok(plan)
}

/// Builds the claim of an ephemeral volume from the template in its JSON, with the pod as its owner.
fn new_claim(pod_key: &Key, pod: &Record, claim_key: &Key, volume: &Value) -> Value {
    let template = json::at(volume, "ephemeral.volumeClaimTemplate");
    let owner = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "name": pod_key.name,
        "uid": pod.header.uid,
        "controller": true,
        "blockOwnerDeletion": true,
    });
    let metadata = json!({"name": claim_key.name, "namespace": pod_key.namespace, "ownerReferences": [owner]});

    let mut claim = json!({"metadata": metadata, "spec": template["spec"]});
    json::copy(&mut claim, template, "metadata.labels");
    json::copy(&mut claim, template, "metadata.annotations");
    claim
}
