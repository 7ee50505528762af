//! `hactl.io/restart-on-change`: a workload is rolled out anew when the data of a ConfigMap or Secret that its template names
//! changes (kubernetes #22368).
//!
//! **Invariant:** asking for it, naming another source, and a source that is missing restart nothing.

use std::collections::BTreeMap;

use objects::kinds::workload::{RESTART_ON_CHANGE, RESTARTED_FOR, SEEN};
use objects::meta;
use serde_json::json;
use siphasher::sip::SipHasher;
use state::{Key, State};

use super::workload::Workload;
use crate::{Context, Plan, Row, emit, json, record, seal};

const WATCHED: [(&str, &str); 5] =
    [("apps", "deployments"), ("apps", "statefulsets"), ("apps", "daemonsets"), ("", "configmaps"), ("", "secrets")];

pub const ROW: Row = Row {
    name: "restart",
    watches: &WATCHED,
    keys: |root, event| match event.key.group.as_str() {
        "" => asking(root, Some(&event.key.namespace)),
        _ => Vec::from_iter(
            event.new.iter().filter(|one| emit::field(one, RESTART_ON_CHANGE) == "true").map(|_| event.key.clone()),
        ),
    },
    plan,
    resync: |root| asking(root, None),
};

fn asking(root: &State, namespace: Option<&str>) -> Vec<Key> {
    let all = WATCHED[..3].iter().flat_map(|(group, resource)| root.list(group, resource, namespace));
    all.filter(|(_, one)| emit::field(one, RESTART_ON_CHANGE) == "true").map(|(key, _)| key.clone()).collect()
}

/// A Secret's is keyed with its uid, which only those know who may read the data: nobody else can try passwords against it.
fn digest(root: &State, key: &Key, cx: &Context) -> Option<String> {
    let present = root.get(key)?;
    let object = record::parse(&*seal::open(present, cx.settings.sealer.as_deref()).ok()?);
    let salt = if key.resource == "secrets" { present.header.uid.as_str() } else { "" };
    let [low, high] = [0, 1].map(|half| SipHasher::new_with_keys(half, 0).hash(salt.as_bytes()));
    Some(format!(
        "{:016x}",
        SipHasher::new_with_keys(low, high)
            .hash(meta::canonical(json!([object["data"], object["binaryData"]])).as_bytes())
    ))
}

fn plan(root: &State, key: &Key, cx: &mut Context) -> Plan {
    let own = Workload::read(root, key, "restart-controller", cx);
    let Some(mut own) = own.filter(|own| own.is_alive() && emit::field(own.present, RESTART_ON_CHANGE) == "true")
    else {
        return Plan::default();
    };
    let mut template = own.object["spec"]["template"].clone();
    json::remove(&mut template, "spec.imagePullSecrets");
    let named = objects::kinds::pod_references(&template);
    let before: BTreeMap<String, String> =
        serde_json::from_str(meta::annotation(&own.object, SEEN)).unwrap_or_default();
    let sources = named
        .config_maps
        .iter()
        .map(|name| ("configmaps", name))
        .chain(named.secrets.iter().map(|name| ("secrets", name)));
    let now = BTreeMap::from_iter(sources.map(|(resource, name)| {
        let source = format!("{resource}/{name}");
        let digest = digest(root, &Key::new("", resource, &key.namespace, name), own.cx)
            .or_else(|| before.get(&source).cloned());
        (source, digest.unwrap_or_default())
    }));
    // One that comes late matters only to pods that began without it.
    let runs = json::count(&own.object, "status.readyReplicas") + json::count(&own.object, "status.numberReady") > 0;
    let changed = now.iter().filter(|(source, now)| {
        before.get(*source).is_some_and(|before| before != *now && (runs || !before.is_empty()))
    });
    let (changed, seen) = (Vec::from_iter(changed.map(|(source, _)| source.as_str())), json!(now).to_string());
    json::set_entry(&mut own.object, "metadata.annotations", SEEN, seen.into());
    if changed.is_empty() {
        own.plan.commands.extend(emit::update(key, own.present, &own.object));
        return own.plan;
    }
    let message = format!("{} changed by revision {}", changed.join(", "), root.revision());
    json::set_entry(&mut own.object, "spec.template.metadata.annotations", RESTARTED_FOR, message.as_str().into());
    if let Some(command) = emit::update_spec(key, own.present, &mut own.object) {
        own.push(command, "RestartedOnChange", &message);
    }
    own.plan
}
