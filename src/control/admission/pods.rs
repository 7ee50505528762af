//! Pod admission: the ServiceAccount and its token volume, and the default tolerations for failed nodes.

use std::sync::LazyLock;

use k8s_openapi::api::core::v1::ServiceAccount;
use objects::kinds::annotations::MIRROR;
use objects::typed::items;
use objects::{meta, names};
use serde_json::{Value, json};
use state::resource::SERVICE_ACCOUNTS;
use state::{Record, State};

use super::{AdmissionError, AdmissionRequest};
use crate::failover::health::taints::{NOT_READY, UNREACHABLE, added_toleration_seconds};
use crate::object::{pod_edit, quarantine, record};

/// The ServiceAccount that a controller creates in every namespace.
const DEFAULT_ACCOUNT: &str = "default";

/// The directory in which containers find the pod's ServiceAccount token and the cluster's CA certificate.
const TOKEN_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TOKEN_VOLUME_PREFIX: &str = "kube-api-access-";
/// The lifetime of an automounted token, in seconds. Kubernetes uses one hour plus 7 seconds to recognize such tokens.
const TOKEN_SECONDS: i64 = 3607;

/// The `ServiceAccount` plugin: sets the pod's ServiceAccount, copies its image pull secrets if the pod has none, and
/// mounts its token. The account `default` need not exist yet, so that a namespace and its pods can be applied
/// together.
pub(super) fn service_account(request: &mut AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let pod = &mut *request.object;
    if !meta::annotation(pod, MIRROR).is_empty() {
        return Ok(());
    }
    if meta::text(pod, &["spec", "serviceAccountName"]).is_empty() {
        meta::set(pod, &["spec", "serviceAccountName"], DEFAULT_ACCOUNT.into());
    }
    // The deprecated alias, which older clients read.
    let name = meta::text(pod, &["spec", "serviceAccountName"]).to_owned();
    meta::set(pod, &["spec", "serviceAccount"], name.as_str().into());
    let namespace = meta::namespace(pod);
    let key = SERVICE_ACCOUNTS.key(namespace, &name);
    quarantine::check(state, &key)?;
    let account = match state.get(&key) {
        Some(account) if may_affect_pods(account) => record::decode(account).map_err(AdmissionError::unreadable)?,
        Some(_) => ServiceAccount::default(),
        None if name == DEFAULT_ACCOUNT => ServiceAccount::default(),
        None => {
            return Err(AdmissionError::Forbidden(format!(
                "error looking up service account {namespace}/{name}: serviceaccount {name:?} not found"
            )));
        }
    };

    let secrets = items(&account.image_pull_secrets);
    if !secrets.is_empty() && meta::list(pod, &["spec", "imagePullSecrets"]).is_empty() {
        meta::set(pod, &["spec", "imagePullSecrets"], json!(secrets));
    }

    let of_pod = meta::at(pod, &["spec", "automountServiceAccountToken"]).and_then(Value::as_bool);
    let automount = of_pod.or(account.automount_service_account_token).unwrap_or(true);
    if automount && request.settings.mount_tokens {
        mount_token(pod, request.seed);
    }
    Ok(())
}

/// Returns false if a ServiceAccount has none of the fields that its pods inherit, as most have not. Stored names are
/// never escaped, so this needs no parsing.
fn may_affect_pods(account: &Record) -> bool {
    let Ok(body) = std::str::from_utf8(&account.body) else { return true };
    body.contains("imagePullSecrets") || body.contains("automountServiceAccountToken")
}

/// Mounts the ServiceAccount token into every container that has no other mount at that path.
fn mount_token(pod: &mut Value, seed: u64) {
    let volumes = meta::list(pod, &["spec", "volumes"]);
    // The name is copied into every container before the pod is validated, so an invalid one may be megabytes long.
    let is_token = |name: &&str| name.starts_with(TOKEN_VOLUME_PREFIX) && names::label(name).is_empty();
    let current = volumes.iter().map(|volume| meta::text(volume, &["name"])).find(is_token);
    let is_new = current.is_none();
    let name = current.map_or_else(|| format!("{TOKEN_VOLUME_PREFIX}{}", meta::suffix(seed)), str::to_owned);
    let mut used = false;
    for list in ["initContainers", "containers"] {
        for container in meta::list_mut(pod, &["spec", list]) {
            let mounts = meta::list(container, &["volumeMounts"]);
            if !mounts.iter().any(|mount| meta::text(mount, &["mountPath"]) == TOKEN_DIR) {
                meta::push(
                    container,
                    &["volumeMounts"],
                    json!({"name": name, "readOnly": true, "mountPath": TOKEN_DIR}),
                );
                used = true;
            }
        }
    }
    if used && is_new {
        meta::push(pod, &["spec", "volumes"], token_volume(&name));
    }
}

fn token_volume(name: &str) -> Value {
    static VOLUME: LazyLock<Value> = LazyLock::new(|| {
        json!({"name": "", "projected": {"defaultMode": 0o644, "sources": [
            {"serviceAccountToken": {"expirationSeconds": TOKEN_SECONDS, "path": "token"}},
            {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
            {"downwardAPI": {"items": [
                {"path": "namespace", "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"}},
            ]}},
        ]}})
    });
    let mut volume = VOLUME.clone();
    meta::set(&mut volume, &["name"], name.into());
    volume
}

/// The `DefaultTolerationSeconds` plugin: sets how long a pod stays on a not-ready or unreachable node, unless the pod
/// has its own toleration. An update gets them back if it omits them, as the pod's original manifest does.
pub(super) fn default_tolerations(request: &mut AdmissionRequest<'_>, _root: &State) -> Result<(), AdmissionError> {
    let current = meta::list(request.object, &["spec", "tolerations"]);
    let added: Vec<Value> = [NOT_READY, UNREACHABLE]
        .into_iter()
        .filter(|taint| !current.iter().any(|toleration| tolerates(toleration, taint)))
        .filter(|taint| {
            let before = request.old.map(|old| meta::list(old, &["spec", "tolerations"]));
            before.is_none_or(|before| before.iter().any(|toleration| tolerates(toleration, taint)))
        })
        .map(|taint| {
            json!({
                "key": taint, "operator": "Exists", "effect": "NoExecute",
                "tolerationSeconds": added_toleration_seconds(request.settings),
            })
        })
        .collect();
    for toleration in added {
        meta::push(request.object, &["spec", "tolerations"], toleration);
    }
    Ok(())
}

/// The `PodTopologyLabels` plugin, for a pod that is created with its node. Others get the labels when they are bound.
pub(super) fn topology_labels(request: &mut AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let node = meta::text(request.object, &["spec", "nodeName"]).to_owned();
    // A mirror pod has exactly the labels of its manifest.
    if !node.is_empty() && meta::annotation(request.object, MIRROR).is_empty() {
        pod_edit::copy_topology_labels(request.object, &node, state);
    }
    Ok(())
}

fn tolerates(toleration: &Value, taint: &str) -> bool {
    let is = |field, values: &[&str]| values.contains(&meta::text(toleration, &[field]));
    is("key", &[taint, ""]) && is("effect", &["NoExecute", ""])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_valid_volume_name_is_copied_into_the_containers() {
        for (suffix_bytes, copies) in [(5, 3), (1000, 1)] {
            let name = format!("{TOKEN_VOLUME_PREFIX}{}", "x".repeat(suffix_bytes));
            let mut pod = json!({"spec": {"volumes": [{"name": name}], "containers": [{"name": "a"}, {"name": "b"}]}});
            mount_token(&mut pod, 7);
            assert_eq!(pod.to_string().matches(name.as_str()).count(), copies);
        }
    }
}
