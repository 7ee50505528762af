//! Pod admission: the ServiceAccount and its token volume, and the default tolerations for failed nodes.

use std::sync::LazyLock;

use k8s_openapi::api::core::v1::ServiceAccount;
use objects::kinds::annotations::MIRROR;
use objects::typed::items;
use objects::{meta, names};
use serde_json::{Value, json};
use state::resource::SERVICE_ACCOUNTS;
use state::{Record, State};

use super::views::{self, PodHost, PodOptions, PodTolerations};
use super::{AdmissionError, AdmissionRequest};
use crate::auth::tokens::AUTOMOUNT_EXPIRATION_SECONDS;
use crate::failover::health::taints::{NOT_READY, UNREACHABLE, added_toleration_seconds};
use crate::object::{json, pod_edit, quarantine, record};

/// The ServiceAccount that a controller creates in every namespace.
const DEFAULT_ACCOUNT: &str = "default";

/// The directory in which containers find the pod's ServiceAccount token and the cluster's CA certificate.
const TOKEN_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TOKEN_VOLUME_PREFIX: &str = "kube-api-access-";

/// The `ServiceAccount` plugin: sets the pod's ServiceAccount, copies its image pull secrets if the pod has none, and
/// mounts its token. The account `default` need not exist yet, so that a namespace and its pods can be applied
/// together.
pub(super) fn service_account(request: &mut AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let pod = &mut *request.object;
    if !meta::annotation(pod, MIRROR).is_empty() {
        return Ok(());
    }

    let options: PodOptions = views::pod_spec(pod)?;
    let name = match options.service_account_name {
        None | Some("") => DEFAULT_ACCOUNT.to_owned(),
        Some(name) => name.to_owned(),
    };
    let has_pull_secrets = !items(&options.image_pull_secrets).is_empty();
    let own_automount = options.automount_service_account_token;

    json::set(pod, "spec.serviceAccountName", name.as_str().into());
    // The deprecated alias, which older clients read.
    json::set(pod, "spec.serviceAccount", name.as_str().into());

    let namespace = meta::namespace(pod);
    let key = SERVICE_ACCOUNTS.key(namespace, &name);
    quarantine::check(state, &key)?;
    let account = match state.get(&key) {
        Some(account) if may_affect_pods(account) => record::decode(account).map_err(AdmissionError::unreadable)?,
        Some(_) => ServiceAccount::default(),
        None if name == DEFAULT_ACCOUNT => ServiceAccount::default(),
        None => {
            return Err(AdmissionError::ForbiddenBeforeNaming(format!(
                "error looking up service account {namespace}/{name}: serviceaccount {name:?} not found"
            )));
        }
    };

    let secrets = items(&account.image_pull_secrets);
    if !secrets.is_empty() && !has_pull_secrets {
        json::set(pod, "spec.imagePullSecrets", json!(secrets));
    }

    let automount = own_automount.or(account.automount_service_account_token).unwrap_or(true);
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
    // The name is copied into every container before the pod is validated, so an invalid one may be megabytes long.
    let is_token = |name: &&str| name.starts_with(TOKEN_VOLUME_PREFIX) && names::label(name).is_empty();
    let current = json::items(pod, "spec.volumes").iter().map(|volume| json::text(volume, "name")).find(is_token);
    let has_volume = current.is_some();
    let name = current.map_or_else(|| format!("{TOKEN_VOLUME_PREFIX}{}", meta::suffix(seed)), str::to_owned);

    let mut is_used = false;
    for path in ["spec.initContainers", "spec.containers"] {
        for container in json::items_mut(pod, path) {
            let mounts = json::list(container, "volumeMounts");
            if !mounts.iter().any(|mount| json::text(mount, "mountPath") == TOKEN_DIR) {
                mounts.push(json!({"name": name, "readOnly": true, "mountPath": TOKEN_DIR}));
                is_used = true;
            }
        }
    }
    if is_used && !has_volume {
        json::list(pod, "spec.volumes").push(token_volume(&name));
    }
}

fn token_volume(name: &str) -> Value {
    static VOLUME: LazyLock<Value> = LazyLock::new(|| {
        json!({"name": "", "projected": {"defaultMode": 0o644, "sources": [
            {"serviceAccountToken": {"expirationSeconds": AUTOMOUNT_EXPIRATION_SECONDS, "path": "token"}},
            {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
            {"downwardAPI": {"items": [
                {"path": "namespace", "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"}},
            ]}},
        ]}})
    });
    let mut volume = VOLUME.clone();
    json::set(&mut volume, "name", name.into());
    volume
}

/// The `DefaultTolerationSeconds` plugin: sets how long a pod stays on a not-ready or unreachable node, unless the pod
/// has its own toleration. An update gets them back if it omits them, as the pod's original manifest does.
pub(super) fn default_tolerations(request: &mut AdmissionRequest<'_>, _: &State) -> Result<(), AdmissionError> {
    let current: PodTolerations = views::pod_spec(request.object)?;
    let stored: Option<PodTolerations> = request.old.map(views::pod_spec).transpose()?;

    let mut added = Vec::new();
    for taint in [NOT_READY, UNREACHABLE] {
        let is_expected = stored.as_ref().is_none_or(|stored| stored.covers_no_execute(taint));
        if is_expected && !current.covers_no_execute(taint) {
            added.push(json!({
                "key": taint, "operator": "Exists", "effect": "NoExecute",
                "tolerationSeconds": added_toleration_seconds(request.settings),
            }));
        }
    }
    if !added.is_empty() {
        json::list(request.object, "spec.tolerations").extend(added);
    }
    Ok(())
}

/// The `PodTopologyLabels` plugin, for a pod that is created with its node. Others get the labels when they are bound.
pub(super) fn topology_labels(request: &mut AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let host: PodHost = views::pod_spec(request.object)?;
    let node = host.node_name.unwrap_or_default().to_owned();
    // A mirror pod has exactly the labels of its manifest.
    if !node.is_empty() && meta::annotation(request.object, MIRROR).is_empty() {
        pod_edit::copy_topology_labels(request.object, &node, state);
    }
    Ok(())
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
