//! Mirror pods: how the static pods of a node show in the API.
//!
//! **Invariant:** a node makes and removes only mirrors that are bound to it and carry its name, and gets at nothing through them:
//! they are admitted and validated like other pods, and name no other object.

use control::admission::nodes;
use control::{Context, emit, record};
use objects::kinds::annotations::MIRROR;
use objects::meta;
use rpc::pb;
use serde_json::{Value, json};
use state::{Key, State};

use super::writes::{Decision, Refused, invalid, kind, object};

/// The limits for the mirror pods of one node. Further static pods run without a mirror.
const MAX_MIRRORS_PER_NODE: usize = 256;
const MAX_MIRROR_BYTES_PER_NODE: usize = 8 << 20;

/// One step towards the mirror that the node asks for: one that stands for something else goes, a missing one is made.
pub fn mirror(root: &State, (node, uid): (&str, &str), asked: &pb::Mirror, cx: &mut Context) -> Decision {
    let given = if asked.pod_json.is_empty() { Value::Null } else { object(&asked.pod_json)? };
    let key = Key::new("", "pods", &asked.namespace, &asked.name);
    let stands_for = meta::annotation(&given, MIRROR);
    match root.get(&key) {
        Some(present) if !emit::is_mirror(present) || present.header.node != node => {
            return Err(Refused(409, format!("{key} exists and is no mirror pod of node {node}")));
        }
        Some(present) if emit::uid_on_node(present) == stands_for && present.header.deletion_ms == 0 => {
            return Ok(None);
        }
        Some(present) => return Ok(Some(emit::remove(&key, present))),
        None if stands_for.is_empty() => return Ok(None),
        None if !asked.name.ends_with(&format!("-{node}")) => {
            return Err(Refused(403, format!("{key}: the name of a mirror pod ends with that of its node")));
        }
        None => {}
    }
    let mirrors = root.on_node(node).filter_map(|key| root.get(key)).filter(|pod| emit::is_mirror(pod));
    let sizes = Vec::from_iter(mirrors.map(|pod| pod.body.len()));
    let bytes = sizes.iter().sum::<usize>() + asked.pod_json.len();
    if sizes.len() >= MAX_MIRRORS_PER_NODE || bytes > MAX_MIRROR_BYTES_PER_NODE {
        let limit = format!("{MAX_MIRRORS_PER_NODE} mirror pods of together {} MiB", MAX_MIRROR_BYTES_PER_NODE >> 20);
        return Err(Refused(403, format!("{key}: a node may have at most {limit}")));
    }
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": node, "uid": uid, "controller": true});
    let mut pod = json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": asked.name, "namespace": asked.namespace, "ownerReferences": [owner]}});
    for path in [&["metadata", "labels"][..], &["metadata", "annotations"], &["spec"]] {
        meta::copy(&mut pod, &given, path);
    }
    if !nodes::allows_mirror_labels(root, &asked.namespace) && meta::remove(&mut pod, &["metadata", "labels"]).is_some()
    {
        let annotation = nodes::ALLOW_STATIC_POD_LABELS;
        tracing::info!(%key, "omitting the labels of a mirror pod, because its namespace lacks {annotation}=true");
    }
    meta::set(&mut pod, &["spec", "nodeName"], node.into());
    let kind = kind("pods")?;
    kind.decode(&mut pod).map_err(invalid)?;
    record::check_size(&record::put(kind, &pod).map_err(invalid)?).map_err(|why| Refused(413, why))?;
    emit::create_as(&control::authz::User::node(node), root, ("", "pods"), pod, cx)
        .map(Some)
        .map_err(|why| Refused(403, why))
}
