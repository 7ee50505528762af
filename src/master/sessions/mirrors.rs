//! Creates and deletes mirror pods, which represent a node's static pods in the API.
//!
//! **Invariant:** a node creates and deletes only mirror pods that are bound to it and carry its name, and gains no
//! access through them: they are admitted and validated like other pods, and may refer to no other object.

use control::ReconcileContext;
use control::admission::node_restriction;
use control::object::header::PodHeader;
use control::object::{budget, write};
use objects::kinds::annotations::MIRROR;
use objects::kinds::builtin;
use objects::meta;
use rpc::pb;
use serde_json::{Value, json};
use state::State;
use state::resource::PODS;

use super::writes::{NodeWriteDecision, WriteRejection, invalid, parse_object};

/// Maximum number of mirror pods of one node. Further static pods run without a mirror pod.
const MAX_MIRRORS_PER_NODE: usize = 256;
const MAX_MIRROR_BYTES_PER_NODE: usize = 8 << 20;

/// Takes one step towards the mirror pod that the node requests: deletes one that represents another static pod, or
/// creates a missing one.
pub fn reconcile_mirror_pod(
    state: &State,
    (node, uid): (&str, &str),
    requested: &pb::Mirror,
    cx: &mut ReconcileContext,
) -> NodeWriteDecision {
    let desired = if requested.pod_json.is_empty() { Value::Null } else { parse_object(&requested.pod_json)? };
    let key = PODS.key(&requested.namespace, &requested.name);
    let static_pod_hash = meta::annotation(&desired, MIRROR);
    match state.get(&key) {
        Some(current) if !PodHeader::new(current).is_mirror() || current.header.node != node => {
            return Err(WriteRejection(409, format!("{key} exists and is not a mirror pod of node {node}")));
        }
        Some(current)
            if PodHeader::new(current).uid_on_node() == static_pod_hash && current.header.deletion_ms == 0 =>
        {
            return Ok(None);
        }
        Some(current) => return Ok(Some(write::remove(&key, current))),
        None if static_pod_hash.is_empty() => return Ok(None),
        None if !requested.name.ends_with(&format!("-{node}")) => {
            return Err(WriteRejection(403, format!("{key}: the name of a mirror pod ends with that of its node")));
        }
        None => {}
    }
    let mirrors = state.on_node(node).filter_map(|key| state.get(key)).filter(|pod| PodHeader::new(pod).is_mirror());
    let sizes = Vec::from_iter(mirrors.map(|pod| pod.body.len()));
    let bytes = sizes.iter().sum::<usize>() + requested.pod_json.len();
    if sizes.len() >= MAX_MIRRORS_PER_NODE || bytes > MAX_MIRROR_BYTES_PER_NODE {
        let limit = format!("{MAX_MIRRORS_PER_NODE} mirror pods of together {} MiB", MAX_MIRROR_BYTES_PER_NODE >> 20);
        return Err(WriteRejection(403, format!("{key}: a node may have at most {limit}")));
    }
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": node, "uid": uid, "controller": true});
    let mut pod = json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": requested.name, "namespace": requested.namespace, "ownerReferences": [owner]}});
    for path in [&["metadata", "labels"][..], &["metadata", "annotations"], &["spec"]] {
        meta::copy(&mut pod, &desired, path);
    }
    if !node_restriction::allows_mirror_labels(state, &requested.namespace)
        && meta::remove(&mut pod, &["metadata", "labels"]).is_some()
    {
        let annotation = node_restriction::ALLOW_STATIC_POD_LABELS;
        tracing::info!(%key, "omitting the labels of a mirror pod, because its namespace lacks {annotation}=true");
    }
    meta::set(&mut pod, &["spec", "nodeName"], node.into());
    builtin::POD.decode(&mut pod).map_err(invalid)?;
    // Decoding can enlarge the pod, and admission must not work on more than a client could send.
    budget::check_size(&write::encode(&builtin::POD, &pod)?)?;
    Ok(Some(write::create(PODS, pod, cx)))
}
