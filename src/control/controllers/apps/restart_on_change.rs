//! Implements `hactl.io/restart-on-change`: rolls out a workload again when the data of a ConfigMap or Secret that its
//! template references changes (Kubernetes issue 22368).
//!
//! **Invariant:** enabling the annotation, referencing another source, or a missing source never causes a restart.

use std::collections::BTreeMap;

use objects::kinds::apps::workload::{OBSERVED_DIGESTS, RESTART_ON_CHANGE, RESTARTED_FOR};
use objects::meta;
use serde_json::json;
use siphasher::sip::SipHasher;
use state::{Key, State};

use super::workload::WorkloadSync;
use crate::object::{emit, encryption, json, record};
use crate::{Controller, Plan, ReconcileContext};

const WATCHED: [(&str, &str); 5] =
    [("apps", "deployments"), ("apps", "statefulsets"), ("apps", "daemonsets"), ("", "configmaps"), ("", "secrets")];

/// The controller that restarts workloads when their ConfigMaps or Secrets change.
pub const CONTROLLER: Controller = Controller {
    name: "restart",
    watches: &WATCHED,
    keys: |root, event| match event.key.group.as_str() {
        "" => opted_in_workloads(root, Some(&event.key.namespace)),
        _ => Vec::from_iter(
            event.new.iter().filter(|one| emit::field(one, RESTART_ON_CHANGE) == "true").map(|_| event.key.clone()),
        ),
    },
    reconcile,
    resync: |root| opted_in_workloads(root, None),
};

fn opted_in_workloads(state: &State, namespace: Option<&str>) -> Vec<Key> {
    let all = WATCHED[..3].iter().flat_map(|(group, resource)| state.list(group, resource, namespace));
    all.filter(|(_, one)| emit::field(one, RESTART_ON_CHANGE) == "true").map(|(key, _)| key.clone()).collect()
}

/// Hashes the data of a ConfigMap or Secret. A Secret's hash is keyed with its UID, which only readers of the Secret
/// know, so nobody else can test passwords against the hash.
fn digest(state: &State, key: &Key, cx: &ReconcileContext) -> Option<String> {
    let current = state.get(key)?;
    let object = record::parse(&*encryption::decrypt_record(current, cx.settings.encryptor.as_deref()).ok()?);
    let salt = if key.resource == "secrets" { current.header.uid.as_str() } else { "" };
    let [low, high] = [0, 1].map(|half| SipHasher::new_with_keys(half, 0).hash(salt.as_bytes()));
    Some(format!(
        "{:016x}",
        SipHasher::new_with_keys(low, high)
            .hash(meta::canonical(json!([object["data"], object["binaryData"]])).as_bytes())
    ))
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Plan {
    let workload = WorkloadSync::read(state, key, "restart-controller", cx);
    let Some(mut workload) =
        workload.filter(|workload| workload.is_alive() && emit::field(workload.current, RESTART_ON_CHANGE) == "true")
    else {
        return Plan::default();
    };
    let mut template = workload.object["spec"]["template"].clone();
    json::remove(&mut template, "spec.imagePullSecrets");
    let named = objects::kinds::pod_references(&template);
    let before: BTreeMap<String, String> =
        serde_json::from_str(meta::annotation(&workload.object, OBSERVED_DIGESTS)).unwrap_or_default();
    let sources = named
        .config_maps
        .iter()
        .map(|name| ("configmaps", name))
        .chain(named.secrets.iter().map(|name| ("secrets", name)));
    let now = BTreeMap::from_iter(sources.map(|(resource, name)| {
        let source = format!("{resource}/{name}");
        let digest = digest(state, &Key::new("", resource, &key.namespace, name), workload.cx)
            .or_else(|| before.get(&source).cloned());
        (source, digest.unwrap_or_default())
    }));
    // A source that appears later matters only to pods that started without it.
    let has_ready_pods =
        json::count(&workload.object, "status.readyReplicas") + json::count(&workload.object, "status.numberReady") > 0;
    let changed = now.iter().filter(|(source, now)| {
        before.get(*source).is_some_and(|before| before != *now && (has_ready_pods || !before.is_empty()))
    });
    let (changed, digests) = (Vec::from_iter(changed.map(|(source, _)| source.as_str())), json!(now).to_string());
    json::set_entry(&mut workload.object, "metadata.annotations", OBSERVED_DIGESTS, digests.into());
    if changed.is_empty() {
        workload.plan.commands.extend(emit::update(key, workload.current, &workload.object));
        return workload.plan;
    }
    let message = format!("{} changed by revision {}", changed.join(", "), state.revision());
    json::set_entry(&mut workload.object, "spec.template.metadata.annotations", RESTARTED_FOR, message.as_str().into());
    if let Some(command) = emit::update_spec(key, workload.current, &mut workload.object) {
        workload.push(command, "RestartedOnChange", &message);
    }
    workload.plan
}
