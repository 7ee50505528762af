//! Pods: the account they run as, with its token, whether they run at most once, and how long they tolerate a lost node.

use objects::kinds::annotations::{AT_MOST_ONCE, FENCING_OPT_IN, GRANT_SECONDS, GRANT_SECONDS_RANGE, MIRROR};
use objects::{meta, names};
use serde_json::{Value, json};
use state::{Key, State};

use super::{Denied, Request};
use crate::record;

const NOT_READY: &str = "node.kubernetes.io/not-ready";
const UNREACHABLE: &str = "node.kubernetes.io/unreachable";

/// The account that a controller makes in every namespace.
const DEFAULT_ACCOUNT: &str = "default";

/// Where programs look for the token of their pod, and for whom to trust with it.
const TOKEN_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TOKEN_VOLUME: &str = "kube-api-access-";
/// An hour, and as Kubernetes has it a few seconds by which such a token is known.
const TOKEN_SECONDS: i64 = 3607;

/// The first version of the state in which every master knows the volume of a token. Before, it would refuse pods that have it,
/// and so would the kubelets beside it.
const VERSION_TOKENS: u32 = 5;

/// Every pod runs as some ServiceAccount, and pulls with its secrets unless it names its own. The account `default` is on its
/// way wherever it is not there yet, so that a namespace and its pods may come in one file.
pub(super) fn service_account(request: &mut Request<'_>, root: &State) -> Result<(), Denied> {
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
    let account = match root.get(&Key::new("", "serviceaccounts", namespace, &name)) {
        Some(account) => record::parse(account),
        None if name == DEFAULT_ACCOUNT => Value::Null,
        None => {
            return Err(Denied::Forbidden(format!(
                "error looking up service account {namespace}/{name}: serviceaccount {name:?} not found"
            )));
        }
    };
    let secrets = meta::list(&account, &["imagePullSecrets"]);
    if !secrets.is_empty() && meta::list(pod, &["spec", "imagePullSecrets"]).is_empty() {
        meta::set(pod, &["spec", "imagePullSecrets"], secrets.to_vec().into());
    }
    let wish = |object: &Value, path: &[&str]| meta::at(object, path).and_then(Value::as_bool);
    let automount = wish(pod, &["spec", "automountServiceAccountToken"])
        .or_else(|| wish(&account, &["automountServiceAccountToken"]))
        .unwrap_or(true);
    if automount && request.settings.mount_tokens && root.version() >= VERSION_TOKENS {
        mount_token(pod, request.seed);
    }
    Ok(())
}

/// Gives every container the token of the pod's account, unless it has something else in that place.
fn mount_token(pod: &mut Value, seed: u64) {
    let volumes = meta::list(pod, &["spec", "volumes"]);
    // The name is copied into every container before the pod is validated, so an invalid one may be megabytes long.
    let is_token = |name: &&str| name.starts_with(TOKEN_VOLUME) && names::label(name).is_empty();
    let present = volumes.iter().map(|volume| meta::text(volume, &["name"])).find(is_token);
    let is_new = present.is_none();
    let name = present.map_or_else(|| format!("{TOKEN_VOLUME}{}", meta::suffix(seed)), str::to_owned);
    let mount = json!({"name": name, "readOnly": true, "mountPath": TOKEN_DIR});
    let mut used = false;
    for list in ["initContainers", "containers"] {
        let Some(Value::Array(containers)) = pod.pointer_mut(&format!("/spec/{list}")) else { continue };
        for container in containers {
            let mounts = meta::list(container, &["volumeMounts"]);
            if !mounts.iter().any(|mount| meta::text(mount, &["mountPath"]) == TOKEN_DIR) {
                let mounts = [mounts, std::slice::from_ref(&mount)].concat();
                meta::set(container, &["volumeMounts"], mounts.into());
                used = true;
            }
        }
    }
    if used && is_new {
        let volumes = [meta::list(pod, &["spec", "volumes"]), &[token_volume(&name)]].concat();
        meta::set(pod, &["spec", "volumes"], volumes.into());
    }
}

fn token_volume(name: &str) -> Value {
    json!({"name": name, "projected": {"defaultMode": 0o644, "sources": [
        {"serviceAccountToken": {"expirationSeconds": TOKEN_SECONDS, "path": "token"}},
        {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
        {"downwardAPI": {"items": [{"path": "namespace", "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"}}]}},
    ]}})
}

/// Gives a pod that opts in to fencing the default lease duration. An update that omits these annotations keeps them.
pub(super) fn at_most_once(request: &mut Request<'_>, _state: &State) -> Result<(), Denied> {
    let pod = &mut *request.object;
    let [once, seconds, opt_in] =
        [AT_MOST_ONCE, GRANT_SECONDS, FENCING_OPT_IN].map(|name| ["metadata", "annotations", name]);
    if let Some(old) = request.old {
        for (path, value) in [once, seconds, opt_in].iter().filter_map(|path| Some((path, meta::at(old, path)?))) {
            meta::set_absent(pod, path, value.clone());
        }
        // The lease was removed because the pod is pinned to its node. Its original manifest must still apply.
        if meta::text(old, &once) == "true" && meta::at(old, &seconds).is_none() {
            meta::remove(pod, &seconds);
        }
        return Ok(());
    }
    // Earlier builds fenced these pods by default, so their templates may set only the duration. That counts as opting in.
    if meta::at(pod, &seconds).is_some() && crate::grants::was_fenced_by_default(pod) {
        meta::set_absent(pod, &once, "true".into());
    }
    if meta::text(pod, &once) == "true" {
        let (least, most) = GRANT_SECONDS_RANGE.into_inner();
        meta::set_absent(pod, &seconds, request.settings.node_grace.as_secs().clamp(least, most).to_string().into());
        meta::set(pod, &opt_in, "true".into());
    }
    Ok(())
}

/// How long a pod stays on a node that is not ready or not heard of, unless it says so itself.
pub(super) fn default_tolerations(request: &mut Request<'_>, _root: &State) -> Result<(), Denied> {
    let present = meta::list(request.object, &["spec", "tolerations"]);
    let added: Vec<Value> = [NOT_READY, UNREACHABLE]
        .into_iter()
        .filter(|taint| !present.iter().any(|toleration| tolerates(toleration, taint)))
        .map(|taint| {
            json!({
                "key": taint, "operator": "Exists", "effect": "NoExecute",
                "tolerationSeconds": request.settings.toleration_s,
            })
        })
        .collect();
    if !added.is_empty() {
        let tolerations = [present, &added].concat();
        meta::set(request.object, &["spec", "tolerations"], tolerations.into());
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
            let name = format!("{TOKEN_VOLUME}{}", "x".repeat(suffix_bytes));
            let mut pod = json!({"spec": {"volumes": [{"name": name}], "containers": [{"name": "a"}, {"name": "b"}]}});
            mount_token(&mut pod, 7);
            assert_eq!(pod.to_string().matches(name.as_str()).count(), copies);
        }
    }
}
